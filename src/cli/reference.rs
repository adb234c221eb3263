//! `chinthe completions`, `man`, `schema` and `systemd-unit`: the files that a package installs for
//! shells, `man`, editors and systemd.

use std::path::Path;
use std::{fs, io};

use clap::{Command, CommandFactory};
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, bold, roman};

use super::arguments::Arguments;
use crate::output::print;
use chinthe_config::options::{Absent, Kind, SETTINGS};
use chinthe_config::{self as config, ErrorReport, Failure};

pub(super) fn print_completions(shell: Shell) -> Result<(), ErrorReport> {
    // The library would also offer the hidden commands.
    let all = Arguments::command();
    let public = all
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
        .cloned();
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

pub(super) fn print_systemd_unit() -> Result<(), ErrorReport> {
    let binary = std::env::current_exe().map_err(|error| {
        Failure::new(
            format!("cannot find the path of this binary: {error}"),
            "mount /proc",
        )
    })?;
    let unit = include_str!("../../config/chinthe.service");
    print(&unit.replace("/usr/local/bin/chinthe", &binary.to_string_lossy()))
}

pub(super) fn write_manual(directory: &Path) -> Result<(), ErrorReport> {
    write_pages(directory).map_err(|error| {
        Failure::new(
            format!(
                "cannot write the manual pages to `{}`: {error}",
                directory.display()
            ),
            "name a directory in which you may create files",
        )
    })?;
    Ok(())
}

fn write_pages(directory: &Path) -> io::Result<()> {
    let commands = directory.join("man1");
    let files = directory.join("man5");
    fs::create_dir_all(&commands)?;
    fs::create_dir_all(&files)?;
    let mut program = Arguments::command().disable_help_subcommand(true);
    program.build();
    write_command_pages(&program, &commands)?;
    fs::write(files.join("chinthe.toml.5"), configuration_page())
}

/// Writes the pages of a command and of those below it. The end of its help becomes the description
/// and the examples.
fn write_command_pages(command: &Command, directory: &Path) -> io::Result<()> {
    for below in command
        .get_subcommands()
        .filter(|below| !below.is_hide_set())
    {
        write_command_pages(below, directory)?;
    }
    let [about, help] = [command.get_about(), command.get_after_help()]
        .map(|text| text.map(ToString::to_string).unwrap_or_default());
    let (details, examples) = help.split_once("Examples:\n").unwrap_or((&help, ""));
    // Each line of the help is a paragraph, or an indented item below one.
    let lines = details.lines().filter(|line| !line.is_empty());
    let details: String = lines
        .map(|line| {
            format!(
                "{}{line}",
                if line.starts_with(' ') { "\n" } else { "\n\n" }
            )
        })
        .collect();
    let start = Man::new(
        command
            .clone()
            .long_about(format!("{about}.{details}"))
            .after_help(None),
    )
    .source(concat!("chinthe ", env!("CARGO_PKG_VERSION")));
    let mut end = Roff::new();
    add_examples(&mut end, examples);
    end.control("SH", ["SEE ALSO"]).text([
        bold("chinthe"),
        roman("(1), "),
        bold("chinthe.toml"),
        roman("(5)"),
    ]);
    let mut file = fs::File::create(directory.join(start.get_filename()))?;
    start.render(&mut file)?;
    end.to_writer(&mut file)
}

fn add_examples(page: &mut Roff, examples: &str) {
    // Between `nf` and `fi` the lines stay as they are.
    page.control("SH", ["EXAMPLES"]).control("nf", []);
    for line in examples.lines() {
        page.text([roman(line.strip_prefix("  ").unwrap_or(line))]);
    }
    page.control("fi", []);
}

fn configuration_page() -> String {
    let mut page = Roff::new();
    page.control("TH", ["chinthe.toml", "5"]);
    page.control("SH", ["NAME"])
        .text([roman("chinthe.toml - the configuration file of chinthe")]);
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
            _ => page
                .control("TP", [])
                .text([bold(setting.path), roman(value)]),
        };
        page.text([roman(setting.meaning)]);
    }
    add_examples(&mut page, &super::init::example());
    page.control("SH", ["SEE ALSO"])
        .text([bold("chinthe"), roman("(1)")]);
    page.render()
}
