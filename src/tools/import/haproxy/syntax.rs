//! The syntax of haproxy.cfg: sections that consist of lines of words.

use std::collections::HashMap;

use crate::input::host::Host;
use crate::input::line::Line;
use crate::input::report::{Report, Severity, contains};
use crate::input::words::{Format, VARIABLE, Word, split_words};

const SECTIONS: &str = "global defaults frontend backend listen peers resolvers userlist mailers cache program \
                        http-errors ring log-forward log-profile fcgi-app crt-store traces acme healthcheck";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Section {
    /// The first line, such as `frontend myweb`.
    pub(super) header: Line,
    pub(super) lines: Vec<Line>,
}

fn words_of(line: &str) -> Vec<Word> {
    split_words(line, Format::Haproxy)
}

/// The kind and name of each proxy in a file, such as `frontend myweb`.
pub(super) fn proxy_titles(text: &str) -> Vec<String> {
    let title = |line| match &words_of(line)[..] {
        [kind, name, ..] if contains("frontend backend listen", &kind.text) => {
            Some(format!("{} {}", kind.text, name.text))
        }
        _ => None,
    };
    text.lines().filter_map(title).collect()
}

/// Reads all sections. Lines before the first section are reported.
pub(super) fn read<'t>(
    lines: impl Iterator<Item = &'t str>,
    host: Host<'_>,
    report: &mut Report,
) -> Vec<Section> {
    let mut variables = Variables {
        host,
        of_file: HashMap::new(),
    };
    let mut sections: Vec<Section> = Vec::new();
    for (index, line) in lines.enumerate() {
        let mut words = words_of(line);
        if words.is_empty() {
            continue;
        }
        // haproxy accepted these until version 2.1.
        let timeout = match words[0].text.as_str() {
            "contimeout" => Some("connect"),
            "clitimeout" => Some("client"),
            "srvtimeout" => Some("server"),
            _ => None,
        };
        if let Some(name) = timeout {
            words.splice(
                ..1,
                split_words(&format!("timeout {name}"), Format::Haproxy),
            );
        }
        let mut line = Line {
            number: index + 1,
            words,
            ..Line::default()
        };
        variables.resolve(&mut line, report);
        variables.define(&line);
        if line.words.iter().any(|word| word.has_typographic_quotes) {
            line.remark(
                Severity::Repaired,
                "replaced the typographic quotes",
                report,
            );
        }
        if line.word(0) == ".if" {
            line.remark(
                Severity::LeftOut,
                "the lines of all its branches are read",
                report,
            );
        }
        if contains(SECTIONS, line.word(0)) {
            sections.push(Section {
                header: line,
                lines: Vec::new(),
            });
        } else if let Some(section) = sections.last_mut() {
            section.lines.push(line);
        } else {
            line.remark(Severity::LeftOut, "it is before the first section", report);
        }
    }
    sections
}

/// The environment of haproxy at a line of the file.
struct Variables<'h> {
    host: Host<'h>,
    /// What the lines above have set, or removed.
    of_file: HashMap<String, Option<String>>,
}

impl Variables<'_> {
    fn define(&mut self, line: &Line) {
        let name = line.word(1).to_owned();
        let value = Some(line.word(2).to_owned());
        match line.word(0) {
            "setenv" => drop(self.of_file.insert(name, value)),
            "presetenv" if self.value(&name).is_none() => drop(self.of_file.insert(name, value)),
            "unsetenv" => self
                .of_file
                .extend(line.after(1).map(|name| (name.to_owned(), None))),
            "resetenv" => {
                self.of_file = line
                    .after(1)
                    .map(|name| (name.to_owned(), self.value(name)))
                    .collect();
                self.host.variable = |_| None;
            }
            _ => {}
        }
    }

    fn value(&self, name: &str) -> Option<String> {
        self.of_file
            .get(name)
            .cloned()
            .unwrap_or_else(|| (self.host.variable)(name))
    }

    /// Replaces the variables by their values. One without a value stays as it is.
    fn resolve(&self, line: &mut Line, report: &mut Report) {
        /// Variables that contain each other must not use up the memory.
        const LONGEST_WORD: usize = 16 * 1024;
        let address = match line.word(0) {
            "bind" | "log" | "dispatch" => line.words.get_mut(1),
            "server" => line.words.get_mut(2),
            _ => None,
        };
        // An address can have variables without quotes.
        if let Some(address) =
            address.filter(|address| !address.is_quoted && address.text.contains('$'))
        {
            address.text = split_words(&format!("\"{}\"", address.text), Format::Haproxy)
                .swap_remove(0)
                .text;
        }
        for word in line
            .words
            .iter_mut()
            .filter(|word| word.text.contains(VARIABLE))
        {
            let parts = std::mem::take(&mut word.text);
            for (index, part) in parts.split(VARIABLE).enumerate() {
                if index % 2 == 0 {
                    word.text.push_str(part);
                    continue;
                }
                let (name, default) = part
                    .split_once('-')
                    .map_or((part, None), |(name, default)| (name, Some(default)));
                let value = self.value(name).or(default.map(str::to_owned));
                if let Some(value) =
                    value.filter(|value| word.text.len() + value.len() <= LONGEST_WORD)
                {
                    word.text.push_str(&value);
                    if !self.of_file.contains_key(name) {
                        let text = "replaced by its value in the environment of this import, or by its default; verify the value";
                        report.for_operator(line.number, format!("`${{{name}}}`: {text}"));
                    }
                } else {
                    word.text.extend(["${", part, "}"]);
                    line.unknown_variable = Some(name.to_owned());
                    report.left_out(
                        line.number,
                        format!(
                            "`${{{name}}}`: set this variable as for haproxy, and import again"
                        ),
                    );
                }
            }
        }
    }
}
