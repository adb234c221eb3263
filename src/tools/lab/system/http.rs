//! A minimal HTTP client: one GET request over a Unix socket.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

/// The time limit for each read and write.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The longest answer in bytes: several times the metrics of 10,000 backends.
const LONGEST_ANSWER: u64 = 128 * 1024 * 1024;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    pub(crate) body: String,
}

/// Requests `path` from the server that listens on `socket`.
pub(crate) fn get(socket: &Path, path: &str) -> io::Result<Answer> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    // With HTTP/1.0 the response ends with the connection and isn't chunked.
    let request = format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    let answer = io::read_to_string(stream.take(LONGEST_ANSWER))?;
    parse(&answer).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "not an HTTP response"))
}

fn parse(answer: &str) -> Option<Answer> {
    let (head, body) = answer.strip_prefix("HTTP/1.")?.split_once("\r\n\r\n")?;
    let status = head.split_whitespace().nth(1)?.parse().ok()?;
    Some(Answer {
        status,
        body: body.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_has_a_status_and_a_body() {
        let answer = parse("HTTP/1.1 503 Service Unavailable\r\nA: b\r\n\r\n{}\r\n\r\n").unwrap();
        assert_eq!(
            answer,
            Answer {
                status: 503,
                body: "{}\r\n\r\n".into()
            }
        );
    }

    #[test]
    fn an_invalid_response_is_refused() {
        for text in [
            "",
            "HTTP/1.1 200 OK\r\n",
            "\r\n\r\n",
            "FTP/1.1 200 OK\r\n\r\n",
            "HTTP/1.0 x\r\n\r\n",
        ] {
            assert_eq!(parse(text), None, "{text:?}");
        }
    }
}
