//! Reads the text files that people write.

use std::io::{self, Read};

use thiserror::Error;
use toml_parser::Source;
use toml_parser::lexer::TokenKind;

/// The content of a text file, without its byte order mark.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Text {
    /// U+FFFD stands for invalid bytes.
    pub text: String,
    pub(super) has_invalid_bytes: bool,
}

/// The position of invalid bytes in a configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("the text in line {line}, column {column} is not UTF-8; save the file as UTF-8")]
pub struct InvalidBytes {
    pub(super) line: usize,
    pub(super) column: usize,
}

impl Text {
    /// Decodes UTF-8, or UTF-16 after its byte order mark.
    pub fn decode(bytes: &[u8]) -> Self {
        let (text, _, has_invalid_bytes) = encoding_rs::UTF_8.decode(bytes);
        Self {
            text: text.into_owned(),
            has_invalid_bytes,
        }
    }

    /// Reads and decodes a file of at most `limit` bytes.
    pub fn read(file: impl Read, limit: usize) -> io::Result<Self> {
        let decoded = Self::decode(&read_at_most(file, limit)?);
        if decoded.text.contains('\0') {
            let message =
                "it has zero bytes, like a binary file or UTF-16 without a byte order mark";
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        Ok(decoded)
    }

    /// The text of a TOML file. Only its comments may have invalid bytes.
    pub fn into_toml(self) -> Result<String, InvalidBytes> {
        if !self.has_invalid_bytes {
            return Ok(self.text);
        }
        let tokens = Source::new(&self.text).lex();
        let invalid = tokens
            .filter(|token| token.kind() != TokenKind::Comment)
            .find_map(|token| {
                let span = token.span();
                let text = self.text.get(span.start()..span.end())?;
                Some(span.start() + text.find(char::REPLACEMENT_CHARACTER)?)
            });
        let Some(offset) = invalid else {
            return Ok(self.text);
        };
        let before = &self.text[..offset];
        Err(InvalidBytes {
            line: before.matches('\n').count() + 1,
            column: before.chars().rev().take_while(|c| *c != '\n').count() + 1,
        })
    }
}

/// Fails after one byte more than `limit`, so an endless file costs no more than that.
pub(super) fn read_at_most(file: impl Read, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > limit {
        let message = format!("it is too large: it has more than {limit} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_chooses_the_encoding_and_is_no_part_of_the_text() {
        for bytes in [
            &b"a\xc3\xbc"[..],
            b"\xef\xbb\xbfa\xc3\xbc",
            b"\xff\xfea\0\xfc\0",
            b"\xfe\xff\0a\0\xfc",
        ] {
            assert_eq!(Text::read(bytes, 6).unwrap().text, "aü");
        }
        let error = Text::read(&b"a\0b\0"[..], 6).unwrap_err();
        assert!(error.to_string().contains("UTF-16 without"), "{error}");
    }

    #[test]
    fn an_endless_file_is_refused_at_the_limit() {
        let error = Text::read(io::repeat(b'a'), 9).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
    }

    #[test]
    fn invalid_bytes_are_an_error_unless_they_are_in_a_comment() {
        let position = |bytes: &[u8]| {
            let error = Text::decode(bytes).into_toml().err()?;
            Some((error.line, error.column))
        };
        assert_eq!(position(b"# Z\xfcrich\na = 'b' # \xfc"), None);
        assert_eq!(position(b"# Z\xfcrich\na = '# \xfc'"), Some((2, 8)));
        assert_eq!(position("a = '\u{fffd}'".as_bytes()), None);
    }
}
