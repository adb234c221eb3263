//! Colour and line width for terminals. Files and pipes get plain text with whole lines, so that
//! `grep` finds them.

use std::env;
use std::io::IsTerminal;
use std::os::fd::AsFd;

use chinthe_config::printable_lines;
use clap::builder::styling::AnsiColor;

/// For terminals that don't report their size.
const USUAL_WIDTH: usize = 80;
const MIN_WIDTH: usize = 40;

/// The first words of lines that have a colour.
const LABELS: [(&str, AnsiColor); 7] = [
    ("error", AnsiColor::Red),
    ("degraded", AnsiColor::Red),
    ("warning", AnsiColor::Yellow),
    ("skipped", AnsiColor::Yellow),
    ("note", AnsiColor::Yellow),
    ("hint", AnsiColor::Cyan),
    ("ok", AnsiColor::Green),
];

/// What standard output or standard error can show.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Screen {
    /// In characters.
    pub(crate) width: usize,
    /// In lines.
    pub(crate) height: usize,
    /// The terminal understands escape sequences.
    pub(crate) can_redraw: bool,
    pub(crate) has_colour: bool,
}

impl Screen {
    const PLAIN: Self = Self {
        width: usize::MAX,
        height: usize::MAX,
        can_redraw: false,
        has_colour: false,
    };

    pub(crate) fn of(stream: &(impl AsFd + IsTerminal)) -> Self {
        if !stream.is_terminal() {
            return Self::PLAIN;
        }
        let size =
            rustix::termios::tcgetwinsize(stream).map_or([0; 2], |size| [size.ws_col, size.ws_row]);
        let [width, height] = size.map(usize::from);
        let can_redraw = env::var_os("TERM").is_none_or(|name| name != "dumb");
        Self {
            width: if width == 0 {
                USUAL_WIDTH
            } else {
                width.max(MIN_WIDTH)
            },
            height: if height == 0 { usize::MAX } else { height },
            can_redraw,
            has_colour: can_redraw && env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()),
        }
    }

    /// Escapes control characters, breaks long lines between words, and colours labels such as `error:`.
    pub(crate) fn format(self, text: &str) -> String {
        printable_lines(text)
            .split('\n')
            .map(|line| self.colour(self.wrap(line)))
            .collect::<Vec<_>>()
            .join("\n")
    }

    fn wrap(self, line: &str) -> String {
        // The operator copies such a command.
        if line.trim_start().starts_with("sudo ") {
            return line.to_owned();
        }
        let indent = line.len() - line.trim_start().len() + 2;
        let mut wrapped = String::new();
        let mut column = 0;
        for word in line.split_inclusive(' ') {
            let length = word.trim_end().chars().count();
            if length > 0 && column > indent && column + length > self.width {
                wrapped.truncate(wrapped.trim_end().len());
                wrapped.extend(["\n", &" ".repeat(indent)]);
                column = indent;
            }
            wrapped.push_str(word);
            column += word.chars().count();
        }
        wrapped
    }

    fn colour(self, line: String) -> String {
        let first = line.trim_start().split([':', ' ']).next();
        match LABELS
            .iter()
            .find(|(label, _)| self.has_colour && first == Some(label))
        {
            Some((label, colour)) => {
                let style = colour.on_default().bold();
                line.replacen(label, &format!("{style}{label}{style:#}"), 1)
            }
            None => line,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_only_escape_sequences_are_those_of_the_labels() {
        let screen = Screen {
            has_colour: true,
            ..Screen::PLAIN
        };
        assert_eq!(
            screen.format("ok: \x1b[2J\u{202e}\n"),
            "\x1b[1m\x1b[32mok\x1b[0m: \\u001b[2J\\u202e\n"
        );
    }

    #[test]
    fn long_lines_break_between_words_on_terminals_only() {
        let text = "  hint: öne two three /a/very/long/path/stays\nA  B\n";
        assert_eq!(Screen::PLAIN.format(text), text);
        let narrow = Screen {
            width: 15,
            ..Screen::PLAIN
        };
        assert_eq!(
            narrow.format(text),
            "  hint: öne two\n    three\n    /a/very/long/path/stays\nA  B\n"
        );
        assert_eq!(
            narrow.format("  sudo ufw allow 80/tcp"),
            "  sudo ufw allow 80/tcp"
        );
    }
}
