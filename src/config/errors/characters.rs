//! Characters that control a terminal, and those that a reader can't see.

use std::fmt::{self, Display, Write as _};

use serde::{Deserialize, Serialize};

/// `text` for one line of a terminal or a log: each control character is written like `\u001b`.
///
/// Strings of JSON and TOML have the same notation, so they keep their meaning.
pub fn printable(text: &str) -> String {
    escape(text, is_control)
}

/// Like [`printable`], but line feeds and tabs stay.
pub fn printable_lines(text: &str) -> String {
    // A large status is one line of ASCII.
    let plain = text.bytes().take_while(|byte| matches!(byte, b' '..=b'~'));
    let (plain, rest) = text.split_at(plain.count());
    [
        plain,
        &escape(rest, |c| is_control(c) && !matches!(c, '\n' | '\t')),
    ]
    .concat()
}

pub(super) fn escape(text: &str, is_escaped: impl Fn(char) -> bool) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if is_escaped(c) {
            write!(escaped, "\\u{:04x}", u32::from(c)).expect("a String accepts all text");
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// Whether a character controls a terminal instead of showing something. That includes Unicode's
/// separators of lines, and its controls of the direction (UAX 9, section 2).
pub fn is_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// A character that looks like a space or like nothing, and is no space, tab or line feed. Web pages
/// and editors add such characters.
///
/// It is displayed as `the invisible character U+00A0 (no-break space)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "u32", try_from = "u32")]
pub struct Invisible(char);

impl Invisible {
    pub(crate) const BYTE_ORDER_MARK: Self = Self('\u{feff}');

    /// The hint for a stored secret that has such a character.
    pub const IN_SECRET: &str = "it counts as part of the secret; if the other nodes don't have it, copy their secret file to this node and reload it, and otherwise change the secret with `chinthe secret rotate`";

    /// `None` for an ordinary character.
    pub fn new(c: char) -> Option<Self> {
        let has_no_width = matches!(c, '\u{ad}' | '\u{180e}' | '\u{200b}'..='\u{200d}' | '\u{2060}'..='\u{2064}' | '\u{feff}');
        let is_invisible = has_no_width || c.is_whitespace() || is_control(c);
        (is_invisible && !matches!(c, ' ' | '\t' | '\n')).then_some(Self(c))
    }

    /// The first invisible character of `text`.
    pub fn find(text: &str) -> Option<Self> {
        text.chars().find_map(Self::new)
    }

    /// The hint for a file that has this character by mistake.
    pub(crate) fn hint(self) -> String {
        match self.0 {
            '\r' => "save the file with the line ends of Linux (LF) or Windows (CRLF)".to_owned(),
            c if c.is_whitespace() => {
                format!("remove {self}, or replace it with an ordinary space")
            }
            _ => format!("remove {self}"),
        }
    }
}

impl From<Invisible> for u32 {
    fn from(invisible: Invisible) -> Self {
        invisible.0.into()
    }
}

impl TryFrom<u32> for Invisible {
    type Error = std::char::CharTryFromError;

    fn try_from(code: u32) -> Result<Self, Self::Error> {
        char::try_from(code).map(Self)
    }
}

impl Display for Invisible {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self.0 {
            '\r' => "carriage return",
            '\u{1b}' => "escape",
            '\u{a0}' | '\u{2007}' | '\u{202f}' => "no-break space",
            '\u{ad}' => "soft hyphen",
            '\u{feff}' => "byte order mark",
            c if is_control(c) => "control character",
            c if c.is_whitespace() => "typographic space",
            _ => "zero width",
        };
        let code = u32::from(self.0);
        write!(f, "the invisible character U+{code:04X} ({name})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_and_letters_stay() {
        let text = "ü 轮\u{1b}[2J\u{9b}\u{202e}\u{2028}\u{2066}\r\t\n";
        let escaped = r"ü 轮\u001b[2J\u009b\u202e\u2028\u2066\u000d";
        assert_eq!(printable(text), format!(r"{escaped}\u0009\u000a"));
        assert_eq!(printable_lines(text), format!("{escaped}\t\n"));
    }

    #[test]
    fn printable_json_has_the_same_value() {
        let value = serde_json::json!({ "a\u{7f}": ["\\\u{202e}\u{85}\n"] });
        let json = printable_lines(&format!("{value:#}"));
        assert!(json.is_ascii(), "{json}");
        assert_eq!(json.parse::<serde_json::Value>().unwrap(), value);
    }
}
