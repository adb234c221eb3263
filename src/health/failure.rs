//! Why a health check failed.

use std::io;

use rustix::io::Errno;

use super::CommandFailure;

/// Why a health check failed. The text is for the status and for events.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum HealthCheckFailure {
    /// No program listens on the port.
    #[error("refused")]
    Refused,
    /// No answer within the check's `timeout`.
    #[error("timeout")]
    Timeout,
    /// No route, no neighbour, or a firewall that rejects the connection.
    #[error("unreachable")]
    Unreachable,
    /// The name has no address, or the lookup took longer than the check's `timeout`.
    #[error("resolve")]
    Resolve,
    /// This node has no file descriptor or memory left. The backend may be healthy.
    #[error("resources")]
    Resources,
    /// The backend closed the connection before its answer was complete.
    #[error("connection closed")]
    Closed,
    /// There was no TLS handshake.
    #[error("no TLS: {0}")]
    Tls(String),
    /// An HTTP status that is not accepted.
    #[error("HTTP status {0}")]
    Status(u16),
    /// The beginning of an answer that does not match.
    #[error("unexpected answer: {0}")]
    Answer(String),
    /// The command of an `exec` check.
    #[error("{0}")]
    Command(#[from] CommandFailure),
    /// The backend's agent reports it as down.
    #[error("its agent says: {0}")]
    Agent(String),
    /// Any other error.
    #[error("other")]
    Other,
}

impl HealthCheckFailure {
    /// The `reason` in the metrics.
    pub fn label(&self) -> &'static str {
        match self {
            Self::Command(CommandFailure::Timeout(_)) => "timeout",
            other => other.into(),
        }
    }

    /// Whether the backend runs, and has replied with something else than the check expects.
    pub fn is_reply(&self) -> bool {
        matches!(self.label(), "status" | "answer" | "command")
    }

    /// An answer that does not match. Its first line is kept if it is text, otherwise its first
    /// bytes.
    pub(super) fn answer(bytes: &[u8]) -> Self {
        /// Characters of a text that are shown.
        const TEXT_LENGTH: usize = 100;
        /// Bytes that are shown if there is no text.
        const BYTES_LENGTH: usize = 16;
        let text = String::from_utf8_lossy(bytes);
        let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let first = lines.next().unwrap_or("(empty)");
        let is_text = !first.contains(|c: char| c.is_control() || c == char::REPLACEMENT_CHARACTER);
        let first_bytes = bytes
            .iter()
            .take(BYTES_LENGTH)
            .map(|byte| format!("{byte:02x}"));
        Self::Answer(if is_text {
            first.chars().take(TEXT_LENGTH).collect()
        } else {
            first_bytes.collect::<Vec<_>>().join(" ")
        })
    }
}

impl From<io::Error> for HealthCheckFailure {
    fn from(error: io::Error) -> Self {
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::InvalidMessage(_)) => {
                return Self::Tls("the answer is not TLS".into());
            }
            Some(error) => return Self::Tls(error.to_string()),
            None => {}
        }
        match Errno::from_io_error(&error) {
            Some(Errno::CONNREFUSED) => Self::Refused,
            Some(Errno::CONNRESET | Errno::PIPE) => Self::Closed,
            Some(Errno::TIMEDOUT) => Self::Timeout,
            Some(
                Errno::HOSTUNREACH
                | Errno::NETUNREACH
                | Errno::HOSTDOWN
                | Errno::NETDOWN
                | Errno::ACCESS
                | Errno::PERM
                // A route of the type `blackhole`.
                | Errno::INVAL
                | Errno::AFNOSUPPORT,
            ) => Self::Unreachable,
            Some(Errno::MFILE | Errno::NFILE | Errno::NOBUFS | Errno::NOMEM | Errno::ADDRINUSE | Errno::ADDRNOTAVAIL) => {
                Self::Resources
            }
            None if error.kind() == io::ErrorKind::UnexpectedEof => Self::Closed,
            Some(_) | None => Self::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unexpected_answer_is_shown_as_text_if_it_is_one() {
        for (answer, shown) in [
            (
                &b"-NOAUTH Authentication required.\r\n"[..],
                "-NOAUTH Authentication required.",
            ),
            (b"\r\n<html>\r\n<head>", "<html>"),
            (b"", "(empty)"),
            (b"\x4a\x00\x00\x00\x0a5.5", "4a 00 00 00 0a 35 2e 35"),
        ] {
            assert_eq!(
                HealthCheckFailure::answer(answer).to_string(),
                format!("unexpected answer: {shown}")
            );
        }
    }
}
