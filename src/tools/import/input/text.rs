//! Finds what an editor, a web page or a failed copy has done to a file.

use chinthe_config::{Failure, Invisible, LARGEST_FILE};

use super::report::{Report, ReportLine, Severity};
use super::words::{Format, without_comment};

/// Each line and each word costs time and memory, however short it is.
const MOST_LINES: usize = 250_000;
const MOST_WORDS: usize = 1_000_000;

/// Refuses a file that no configuration can be made of.
pub(crate) fn check(file: &str, text: &str, format: Format) -> Result<(), Failure> {
    if text.len() > LARGEST_FILE
        || text.lines().nth(MOST_LINES).is_some()
        || text.split_whitespace().nth(MOST_WORDS).is_some()
    {
        let message = format!(
            "{file} is too large: the limits are {LARGEST_FILE} bytes, {MOST_WORDS} words and {MOST_LINES} lines"
        );
        return Err(Failure::new(message, "check that this is the right file"));
    }
    for (line, number) in text.lines().zip(1..) {
        if let Some(found) = find_placeholder(line) {
            return Err(Failure::new(
                format!(
                    "{file}:{number} has a placeholder, `{found}`: this is a template, not a configuration"
                ),
                "import the file that is made from it, as it is on a node",
            ));
        }
        if !line.is_ascii() && without_comment(line, format).contains(char::REPLACEMENT_CHARACTER) {
            let hint = match format {
                Format::Haproxy => {
                    "save the file as UTF-8; if a health check needs a byte of Latin-1, write it like `\\xfc`"
                }
                Format::Keepalived | Format::Command => "save the file as UTF-8",
            };
            return Err(Failure::new(
                format!("{file}:{number}: the text is not UTF-8"),
                hint,
            ));
        }
    }
    Ok(())
}

/// Finds the placeholders of Jinja, Go templates, ERB and similar engines.
fn find_placeholder(line: &str) -> Option<&str> {
    let engines = [("{{", "}}"), ("{%", "%}"), ("<%", "%>"), ("<--", "-->")];
    let line = line.split(['#', '!']).next().unwrap_or(line);
    engines.iter().find_map(|(start, end)| {
        let from = line.find(start)?;
        let length = line[from..].find(end)? + end.len();
        Some(&line[from..from + length])
    })
}

/// Reports files without content, and lines that the original program reads in another way than
/// a person does.
pub(crate) fn report_damage(files: &[(String, String)], format: Format, report: &mut Report) {
    let program = if format == Format::Haproxy {
        "haproxy"
    } else {
        "keepalived"
    };
    for (file, text) in files {
        let mut add = |line, severity, text| {
            let file = file.clone();
            report.lines.insert(ReportLine {
                file,
                line,
                severity,
                text,
            });
        };
        if text.trim().is_empty() {
            add(
                0,
                Severity::Decide,
                "the file is empty; copy it again, or import without it".into(),
            );
        } else if text
            .split(['\n', '\r'])
            .all(|line| without_comment(line, format).trim().is_empty())
        {
            add(
                0,
                Severity::ToDo,
                "the file has only comments; verify that it is the right one".into(),
            );
        }
        for (line, number) in text.lines().zip(1..) {
            if let Some(character) = find_invisible(line, format) {
                let text = format!(
                    "has {character}, which {program} takes for neither a space nor the end of a line, so it may have ignored or misread this line; correct or remove the line, and import again"
                );
                add(number, Severity::Decide, text);
            }
        }
    }
}

fn find_invisible(line: &str, format: Format) -> Option<Invisible> {
    let line = line.trim_ascii_end();
    // With the line ends of old Macs, the first comment would hide the rest of the file.
    if line.contains('\r') {
        return Invisible::new('\r');
    }
    // Both programs take these two for spaces.
    let find = |text: &str| text.split(['\x0b', '\x0c']).find_map(Invisible::find);
    find(line).and_then(|_| find(without_comment(line, format)))
}
