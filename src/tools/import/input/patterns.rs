//! Converts texts and regular expressions of haproxy and keepalived into those of chinthe. Both
//! programs use PCRE on bytes.

use std::fmt::Write as _;

use chinthe_config::Pattern;

use super::words::raw_byte;

/// Makes `.` and classes match single bytes, also those that are not UTF-8.
const BYTES: &str = "(?-u)";

/// An expression that matches exactly `text`.
pub(crate) fn literal(text: &str) -> String {
    let escape = |c: char| {
        raw_byte(c).map_or_else(
            || Pattern::escape(&c.to_string()),
            |byte| format!(r"(?-u:\x{byte:02x})"),
        )
    };
    text.chars().map(escape).collect()
}

/// Converts an expression into chinthe's syntax. `None` if that is impossible, as for back
/// references.
pub(crate) fn from_pcre(text: &str) -> Option<String> {
    let mut out = String::new();
    let mut rest = text;
    let mut is_in_class = false;
    let mut needs_bytes = false;
    while let Some(c) = take_char(&mut rest) {
        needs_bytes |= matches!(c, '.' | '[') || raw_byte(c).is_some();
        match c {
            '\\' => match take_char(&mut rest)? {
                // These are the edges of a word in chinthe's syntax.
                c @ ('<' | '>') => out.push(c),
                // All vertical spaces in PCRE, and only one of them in chinthe's syntax.
                'v' => return None,
                c => {
                    needs_bytes |= c.is_ascii_alphabetic() && !"rnt".contains(c);
                    out.extend(['\\', c]);
                }
            },
            '[' if is_in_class && rest.starts_with(':') => {
                let (name, after) = rest.split_once(']')?;
                write!(out, "[{name}]").ok()?;
                rest = after;
            }
            '[' | '&' | '~' if is_in_class => out.extend(['\\', c]),
            '[' => {
                // A bracket at the start of a class is an ordinary character.
                let start = ["^]", "]"]
                    .into_iter()
                    .find(|start| rest.starts_with(start))
                    .unwrap_or_default();
                write!(out, "[{start}").ok()?;
                rest = &rest[start.len()..];
                is_in_class = true;
            }
            ']' if is_in_class => {
                out.push(c);
                is_in_class = false;
            }
            // In PCRE it also matches before a line break at the end.
            '$' if !is_in_class => out.push_str(r"\n?$"),
            '{' if !is_in_class && !is_repetition(rest) => out.push_str(r"\{"),
            _ => match raw_byte(c) {
                Some(byte) => write!(out, r"\x{byte:02x}").ok()?,
                None => out.push(c),
            },
        }
    }
    let out = if needs_bytes {
        format!("{BYTES}{out}")
    } else {
        out
    };
    Pattern::new(&out).is_ok().then_some(out)
}

fn take_char(text: &mut &str) -> Option<char> {
    let c = text.chars().next()?;
    *text = &text[c.len_utf8()..];
    Some(c)
}

/// Whether the text after an opening brace is like `2}` or `2,5}`.
fn is_repetition(text: &str) -> bool {
    let inner = text.split_once('}').map_or("", |(inner, _)| inner);
    inner.starts_with(|c: char| c.is_ascii_digit())
        && inner.chars().all(|c| c.is_ascii_digit() || c == ',')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expression_matches_what_it_matches_in_pcre() {
        for (pcre, text) in [
            ("^ok$", &b"ok\n"[..]),
            ("^a.b", b"a\xffb"),
            (r#"{"up":[0-9]{2}}"#, br#"{"up":12}"#),
            (r"\<b\>", b"<b>"),
            ("^[[:alpha:][]+[]&&]$", b"a[&"),
        ] {
            assert!(
                Pattern::new(&from_pcre(pcre).unwrap())
                    .unwrap()
                    .is_match(text),
                "{pcre}"
            );
        }
        assert_eq!(from_pcre(r"(a)\1"), None);
    }
}
