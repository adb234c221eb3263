//! `config/example.toml`, made from the table of options.

use crate::options::{Absent, Kind, Setting};

/// The width of comments in characters.
const WIDTH: usize = 100;

const HEAD: &str = "\
# The configuration of chinthe with every option. All nodes use the same file.
# Options with their default value can be left out. A key in a comment has no default; the value is an example.
#
# A node's name is the value of `--node`, else the name in [cluster.nodes] whose address is local, else the hostname.
# `chinthe check FILE` validates a file.
";

/// The text of `config/example.toml`.
pub fn example() -> String {
    let mut out = String::from(HEAD);
    for setting in Setting::below("") {
        match setting.kind {
            Kind::Table | Kind::Tables => write_table(&mut out, setting),
            _ => {
                out.push('\n');
                write_key(&mut out, setting);
            }
        }
    }
    out
}

fn write_table(out: &mut String, setting: &Setting) {
    out.push('\n');
    write_comment(out, "", setting.meaning);
    match setting.kind {
        Kind::Tables => write_line(out, &format!("[[{}]]", setting.path)),
        _ => write_line(out, &format!("[{}]", setting.path)),
    }
    let has_header =
        |setting: &&Setting| matches!(setting.kind, Kind::Table | Kind::Tables | Kind::ByNode(_));
    for setting in Setting::below(setting.path).filter(|setting| !has_header(setting)) {
        write_key(out, setting);
    }
    // Tables with a header come last, because TOML can't return to the table before them.
    for setting in Setting::below(setting.path).filter(has_header) {
        match (setting.kind, setting.absent) {
            (Kind::ByNode(_), Absent::Optional(text)) => {
                out.push('\n');
                write_comment(out, "", setting.meaning);
                write_line(out, &format!("[{}]\n{text}", setting.path));
            }
            (Kind::Tables, Absent::Commented(_)) => write_commented_table(out, setting),
            _ => write_table(out, setting),
        }
    }
}

/// A table that a copy of the example must not have in force.
fn write_commented_table(out: &mut String, setting: &Setting) {
    let mut table = String::new();
    write_table(&mut table, setting);
    for line in table.lines() {
        let is_setting = !line.is_empty() && !line.starts_with('#');
        write_line(
            out,
            &format!("{}{line}", if is_setting { "# " } else { "" }),
        );
    }
}

fn write_key(out: &mut String, setting: &Setting) {
    write_comment(out, "", setting.meaning);
    for inner in Setting::below(setting.path) {
        write_comment(out, &format!("  {}: ", inner.key()), inner.meaning);
        for innermost in Setting::below(inner.path) {
            write_comment(
                out,
                &format!("    {}: ", innermost.key()),
                innermost.meaning,
            );
        }
    }
    let mark = if matches!(setting.absent, Absent::Commented(_)) {
        "# "
    } else {
        ""
    };
    write_line(
        out,
        &format!("{mark}{} = {}", setting.key(), setting.sample()),
    );
}

/// Writes a wrapped comment. Text after `lead` is indented on further lines.
fn write_comment(out: &mut String, lead: &str, text: &str) {
    let mut line = format!("# {lead}");
    let depth = lead.len() - lead.trim_start().len();
    let indent = format!("# {:1$}", "", 2 * depth);
    let mut is_empty = true;
    for word in text.split(' ') {
        if !is_empty && line.chars().count() + 1 + word.chars().count() > WIDTH {
            write_line(out, &line);
            line.clone_from(&indent);
            is_empty = true;
        }
        if !is_empty {
            line.push(' ');
        }
        line.push_str(word);
        is_empty = false;
    }
    write_line(out, &line);
}

fn write_line(out: &mut String, text: &str) {
    out.extend([text, "\n"]);
}
