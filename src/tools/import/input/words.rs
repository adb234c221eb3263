//! Splits lines of both file formats into words.

use std::collections::HashMap;
use std::iter::Peekable;
use std::str::Chars;

use chinthe_config::Invisible;

/// How many characters of a line a remark repeats.
const MAX_QUOTE: usize = 70;

/// In a word of haproxy.cfg, these characters of private use are around the name of a variable.
pub(crate) const VARIABLE: [char; 2] = ['\u{f800}', '\u{f801}'];

/// A byte from `\x80` to `\xff` is stored as this character of private use plus its value. So it
/// differs from a letter.
const RAW_BYTES: u32 = 0xf700;

/// The byte that an escape such as `\xff` has named.
pub(crate) fn raw_byte(c: char) -> Option<u8> {
    u8::try_from(u32::from(c).checked_sub(RAW_BYTES)?).ok()
}

/// The bytes that a word stands for.
pub(crate) fn bytes(text: &str) -> Vec<u8> {
    text.chars()
        .flat_map(|c| raw_byte(c).map_or_else(|| c.to_string().into_bytes(), |byte| vec![byte]))
        .collect()
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Word {
    /// The text without its quotes.
    pub(crate) text: String,
    /// In a quoted word, a brace has no special meaning.
    pub(crate) is_quoted: bool,
    /// Whether the quotes are typographic ones, as copied from a web page.
    pub(crate) has_typographic_quotes: bool,
}

/// The rules for comments and backslashes. A double quote inside double quotes can always be
/// escaped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    /// A line of keepalived.conf. A backslash is an ordinary character.
    Keepalived,
    /// A command in keepalived.conf. After a backslash, the next character loses its special
    /// meaning.
    Command,
    /// A backslash escapes spaces, quotes and `#`, and `$` in double quotes. `\r`, `\n`, `\t` and
    /// `\x0a` are control characters. Other backslashes stay.
    Haproxy,
}

impl Format {
    /// Whether `c` starts a comment outside quotes.
    fn is_comment(self, c: char) -> bool {
        matches!(
            (self, c),
            (Self::Keepalived, '#' | '!') | (Self::Haproxy, '#')
        )
    }
}

/// Splits a line. A quoted text ends with the line if its closing quote is missing.
pub(crate) fn split_words(line: &str, format: Format) -> Vec<Word> {
    read_words(&mut line.chars().peekable(), format)
}

/// The line up to its comment.
pub(crate) fn without_comment(line: &str, format: Format) -> &str {
    let mut rest = line.chars().peekable();
    read_words(&mut rest, format);
    &line[..line.len() - rest.map(char::len_utf8).sum::<usize>()]
}

/// Reads up to a comment.
fn read_words(rest: &mut Peekable<Chars<'_>>, format: Format) -> Vec<Word> {
    let mut words = Vec::new();
    while let Some(&first) = rest.peek() {
        if first.is_whitespace() || Invisible::new(first).is_some() {
            rest.next();
            continue;
        }
        if format.is_comment(first) {
            break;
        }
        words.push(next_word(rest, format));
    }
    words
}

fn next_word(rest: &mut Peekable<Chars<'_>>, format: Format) -> Word {
    let mut word = Word {
        text: String::new(),
        is_quoted: false,
        has_typographic_quotes: false,
    };
    while let Some(c) = rest.next_if(|c| !c.is_whitespace() && !format.is_comment(*c)) {
        match c {
            '"' | '\'' => {
                word.is_quoted = true;
                read_quoted(rest, &mut word.text, c, |end| end == c, format);
            }
            // Inside a word it may be an apostrophe.
            _ if is_typographic_quote(c) && word.text.is_empty() => {
                word.is_quoted = true;
                word.has_typographic_quotes = true;
                let quote = if matches!(c, '‘' | '’' | '‚') {
                    '\''
                } else {
                    '"'
                };
                read_quoted(rest, &mut word.text, quote, is_typographic_quote, format);
            }
            '\\' if format != Format::Keepalived => read_escaped(rest, &mut word.text, format),
            _ => word.text.push(c),
        }
    }
    word
}

/// Reads up to the closing quote, by the rules for the straight `quote`.
fn read_quoted(
    rest: &mut Peekable<Chars<'_>>,
    text: &mut String,
    quote: char,
    is_end: impl Fn(char) -> bool,
    format: Format,
) {
    while let Some(c) = rest.next() {
        match c {
            _ if is_end(c) => return,
            '\\' if quote == '"'
                && format != Format::Keepalived
                && rest.next_if_eq(&'$').is_some() =>
            {
                text.push('$');
            }
            '\\' if quote == '"' && format != Format::Keepalived => {
                read_escaped(rest, text, format);
            }
            '\\' if quote == '"' && rest.peek() == Some(&quote) => text.extend(rest.next()),
            '$' if quote == '"' && format == Format::Haproxy => read_variable(rest, text),
            _ => text.push(c),
        }
    }
}

/// Reads what follows a dollar sign: `NAME` or `{NAME-default}`.
fn read_variable(rest: &mut Peekable<Chars<'_>>, text: &mut String) {
    let has_braces = rest.next_if_eq(&'{').is_some();
    let is_part = |c: &char| {
        if has_braces {
            *c != '}'
        } else {
            c.is_ascii_alphanumeric() || *c == '_'
        }
    };
    let name: String = std::iter::from_fn(|| rest.next_if(is_part)).collect();
    if has_braces {
        rest.next();
    }
    if name.is_empty() {
        text.push('$');
    } else {
        text.extend(
            [VARIABLE[0]]
                .into_iter()
                .chain(name.chars())
                .chain([VARIABLE[1]]),
        );
    }
}

/// Reads what follows a backslash.
fn read_escaped(rest: &mut Peekable<Chars<'_>>, text: &mut String, format: Format) {
    let Some(c) = rest.next() else { return };
    match c {
        _ if format == Format::Command => text.push(c),
        'r' => text.push('\r'),
        'n' => text.push('\n'),
        't' => text.push('\t'),
        'x' => {
            let digits: String = rest
                .clone()
                .take(2)
                .filter(char::is_ascii_hexdigit)
                .collect();
            match u8::from_str_radix(&digits, 16) {
                Ok(byte) if digits.len() == 2 => {
                    text.extend(char::from_u32(
                        u32::from(byte) + if byte.is_ascii() { 0 } else { RAW_BYTES },
                    ));
                    rest.nth(1);
                }
                _ => text.push_str("\\x"),
            }
        }
        ' ' | '\t' | '\\' | '#' | '"' | '\'' => text.push(c),
        _ => text.extend(['\\', c]),
    }
}

fn is_typographic_quote(c: char) -> bool {
    matches!(c, '“' | '”' | '„' | '‟' | '‘' | '’' | '‚' | '«' | '»')
}

/// The words as a remark quotes them, shortened if necessary.
pub(crate) fn quote(words: &[Word]) -> String {
    let text = words
        .iter()
        .map(|word| word.text.as_str())
        .collect::<Vec<_>>()
        .join(" ");
    let text = text
        .replace('\r', "\\r")
        .replace('\n', "\\n")
        .replace('\t', "\\t");
    let mut quote: String = text.chars().take(MAX_QUOTE).collect();
    if quote.len() < text.len() {
        quote.push('…');
    }
    format!("`{quote}`")
}

/// A valid name for the configuration: other characters become `-`.
pub(crate) fn valid_name(text: &str) -> String {
    let replace = |c: char| {
        if c.is_ascii_alphanumeric() || matches!(c, '_' | '.') {
            c
        } else {
            '-'
        }
    };
    let name: String = text.chars().map(replace).take(63).collect();
    if chinthe_config::is_name(&name) {
        name
    } else {
        "unnamed".to_owned()
    }
}

/// The names that are taken, each with the last number that was appended to it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Names(HashMap<String, usize>);

impl Names {
    /// Takes a valid name for `text`, with a number if that name is taken.
    pub(crate) fn take(&mut self, text: &str) -> String {
        let name = valid_name(text);
        let mut unique = name.clone();
        while self.0.contains_key(&unique) {
            let number = self.0.entry(name.clone()).or_default();
            *number += 1;
            unique = format!("{name:.50}-{number}");
        }
        self.0.insert(unique.clone(), 1);
        unique
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(line: &str, format: Format) -> Vec<String> {
        split_words(line, format)
            .into_iter()
            .map(|word| word.text)
            .collect()
    }

    #[test]
    fn a_quoted_text_is_one_word_and_a_comment_ends_the_line() {
        assert_eq!(
            texts("  script \"killall -0 haproxy\" # why", Format::Keepalived),
            ["script", "killall -0 haproxy"]
        );
        assert_eq!(
            texts("! all of it", Format::Keepalived),
            Vec::<String>::new()
        );
        assert_eq!(texts("a 'b # c' d#e", Format::Haproxy), ["a", "b # c", "d"]);
    }

    #[test]
    fn typographic_quotes_count_as_quotes_and_are_marked() {
        let words = split_words("    script “killall -0 haproxy”", Format::Keepalived);
        let text = "killall -0 haproxy".into();
        assert_eq!(
            words[1],
            Word {
                text,
                is_quoted: true,
                has_typographic_quotes: true
            }
        );
        assert!(!words[0].has_typographic_quotes);
    }

    #[test]
    fn a_backslash_between_typographic_quotes_means_the_same_as_between_straight_ones() {
        assert_eq!(
            texts(r"send “PING\r\n” ‘a\n’", Format::Haproxy),
            texts(r#"send "PING\r\n" 'a\n'"#, Format::Haproxy)
        );
    }

    #[test]
    fn a_backslash_escapes_a_character_in_haproxy_files_only() {
        assert_eq!(
            texts(r"stats realm Haproxy\ Statistics", Format::Haproxy),
            ["stats", "realm", "Haproxy Statistics"]
        );
        assert_eq!(
            texts(r"auth_pass a\b", Format::Keepalived),
            ["auth_pass", r"a\b"]
        );
    }

    #[test]
    fn haproxy_files_have_control_characters_and_regular_expressions() {
        assert_eq!(
            texts(r#"send PING\r\n "a\tb" 'c\n' \x00\xff"#, Format::Haproxy),
            ["send", "PING\r\n", "a\tb", r"c\n", "\0\u{f7ff}"]
        );
        assert_eq!(
            texts(r"rstring ^a\.b\d\x1 \", Format::Haproxy),
            ["rstring", r"^a\.b\d\x1", ""]
        );
    }

    #[test]
    fn characters_that_a_name_cannot_have_are_replaced() {
        assert_eq!(valid_name("web-servers"), "web-servers");
        assert_eq!(valid_name("my web:80"), "my-web-80");
        assert_eq!(valid_name("轮询"), "unnamed");
    }
}
