//! Regular expressions of the configuration.

use regex::bytes::{Regex, RegexBuilder};

/// The largest compiled expression in bytes.
const SIZE_LIMIT: usize = 1 << 20;

/// A regular expression that is searched in bytes. Two are equal if they have the same text.
#[derive(Debug, Clone)]
pub struct Pattern(Regex);

impl Pattern {
    /// Compiles an expression. The error is a sentence.
    pub fn new(text: &str) -> Result<Self, String> {
        let compiled = RegexBuilder::new(text).size_limit(SIZE_LIMIT).build();
        compiled.map(Self).map_err(|error| match error {
            regex::Error::CompiledTooBig(_) => "the expression is too large".into(),
            // The last line of the report has the reason; the lines before it show the place.
            error => error
                .to_string()
                .lines()
                .last()
                .unwrap_or_default()
                .replace("error: ", ""),
        })
    }

    /// An expression that matches exactly these bytes anywhere.
    pub fn exactly(bytes: &[u8]) -> Self {
        let escaped: String = bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect();
        Self(Regex::new(&format!("(?-u){escaped}")).expect("hexadecimal escapes are valid"))
    }

    /// The text of an expression that matches exactly `text`.
    pub fn escape(text: &str) -> String {
        regex::escape(text)
    }

    /// The text of the expression.
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }

    /// Whether a part of `bytes` matches.
    pub fn is_match(&self, bytes: &[u8]) -> bool {
        self.0.is_match(bytes)
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Eq for Pattern {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_of_bytes_matches_them_anywhere() {
        let pattern = Pattern::exactly(b"\x00\xff.");
        assert!(pattern.is_match(b"ab\x00\xff."));
        assert!(!pattern.is_match(b"ab\x00\xffc"));
    }

    #[test]
    fn an_invalid_expression_is_explained_in_one_sentence() {
        assert_eq!(Pattern::new("a(b").unwrap_err(), "unclosed group");
        assert_eq!(
            Pattern::new("(a{1000}){1000}").unwrap_err(),
            "the expression is too large"
        );
    }
}
