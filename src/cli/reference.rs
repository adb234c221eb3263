//! `chinthe completions`, `man` and `schema`: the commands and options, in the formats of shells, `man` and editors.

use std::path::Path;
use std::{fs, io};

use clap::{Command, CommandFactory};
use clap_complete::Shell;
use clap_mangen::roff::{Roff, bold, roman};

use super::arguments::Arguments;
use super::output::print;
use chinthe_config::options::{Absent, Kind, SETTINGS};
use chinthe_config::{self as config, ErrorReport, Failure};

pub(super) fn print_completions(shell: Shell) -> Result<(), ErrorReport> {
    // The library would also offer the hidden commands.
    let all = Arguments::command();
    let public = all.get_subcommands().filter(|command| !command.is_hide_set()).cloned();
    let mut command = Command::new("chinthe")
        .version(env!("CARGO_PKG_VERSION"))
        .disable_help_subcommand(true)
        .subcommands(public);
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "chinthe", &mut script);
    print(&String::from_utf8_lossy(&script))
}

pub(super) fn print_schema() -> Result<(), ErrorReport> {
    print(&format!("{:#}\n", config::schema()))
}

pub(super) fn write_manual(folder: &Path) -> Result<(), ErrorReport> {
    write_pages(folder).map_err(|error| {
        Failure::new(
            format!("cannot write the manual pages to `{}`: {error}", folder.display()),
            "name a folder in which you may create files",
        )
    })?;
    Ok(())
}

fn write_pages(folder: &Path) -> io::Result<()> {
    let (commands, files) = (folder.join("man1"), folder.join("man5"));
    fs::create_dir_all(&commands)?;
    fs::create_dir_all(&files)?;
    let command = Arguments::command().after_help("chinthe.toml(5) describes the configuration file.");
    clap_mangen::generate_to(command, commands)?;
    fs::write(files.join("chinthe.toml.5"), configuration_page())
}

fn configuration_page() -> String {
    let mut page = Roff::new();
    page.control("TH", ["chinthe.toml", "5"]);
    page.control("SH", ["NAME"]).text([roman("chinthe.toml - the configuration file of chinthe")]);
    page.control("SH", ["DESCRIPTION"]);
    page.text([roman(
        "All nodes have the same file, /etc/chinthe/chinthe.toml. `chinthe check` finds its mistakes.",
    )]);
    page.control("SH", ["OPTIONS"]);
    for setting in SETTINGS {
        let value = match setting.absent {
            Absent::Default(text) => format!(" (default: {text})"),
            Absent::Required(text) => format!(" (required, for example {text})"),
            Absent::Optional("") | Absent::Commented("") => String::new(),
            Absent::Optional(text) | Absent::Commented(text) => {
                format!(" (for example {text})").replace('\n', ", ")
            }
        };
        match setting.kind {
            Kind::Table => page.control("SS", [&*format!("[{}]", setting.path)]),
            Kind::Tables => page.control("SS", [&*format!("[[{}]]", setting.path)]),
            _ => page.control("TP", []).text([bold(setting.path), roman(value)]),
        };
        page.text([roman(setting.meaning)]);
    }
    page.control("SH", ["SEE ALSO"]).text([bold("chinthe"), roman("(1)")]);
    page.render()
}
