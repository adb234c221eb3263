//! The failures of health checks that follow from errors and from wrong answers.

use std::io;

use rustix::io::Errno;
use rustls::AlertDescription;

use super::certificate_errors::explain;
use chinthe_config::Step;
use chinthe_model::CheckFailure;

/// Characters of a TLS error that are shown.
const TLS_ERROR_LENGTH: usize = 200;

/// An answer that does not match. Its first line is kept if it is text, otherwise its first
/// bytes.
pub(crate) fn wrong_answer(bytes: &[u8]) -> CheckFailure {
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
    CheckFailure::Answer(if is_text {
        first.chars().take(TEXT_LENGTH).collect()
    } else {
        first_bytes.collect::<Vec<_>>().join(" ")
    })
}

/// Hides what a wrong answer repeats of the words that `steps` send after a command. Redis repeats
/// the password of an `AUTH` that it doesn't know, and all local users can read the answer.
pub(crate) fn without_sent_arguments(failure: CheckFailure, steps: &[Step]) -> CheckFailure {
    /// Shorter words occur in any text.
    const SHORTEST: usize = 4;
    let CheckFailure::Answer(mut text) = failure else {
        return failure;
    };
    for step in steps {
        let Step::Send(bytes) = step else { continue };
        let sent = String::from_utf8_lossy(bytes);
        let arguments = sent.split_whitespace().skip(1);
        for word in arguments.filter(|word| word.len() >= SHORTEST && !word.starts_with("HTTP/")) {
            text = text.replace(word, "…");
            // The text may be cut off inside the word.
            let lengths = (SHORTEST..word.len().min(text.len() + 1)).rev();
            let mut starts = lengths.filter_map(|length| word.get(..length));
            if let Some(before) = starts.find_map(|start| text.strip_suffix(start)) {
                text = format!("{before}…");
            }
        }
    }
    CheckFailure::Answer(text)
}

/// The failure that an error of a socket or of TLS stands for.
#[expect(
    clippy::needless_pass_by_value,
    reason = "`map_err` passes the error by value"
)]
pub(crate) fn of_io_error(error: io::Error) -> CheckFailure {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidMessage(_)) => {
            return CheckFailure::Tls("the answer is not TLS".into());
        }
        Some(
            rustls::Error::AlertReceived(
                AlertDescription::HandshakeFailure
                | AlertDescription::InsufficientSecurity
                | AlertDescription::ProtocolVersion,
            )
            | rustls::Error::PeerIncompatible(_),
        ) => return CheckFailure::TlsRefused,
        Some(rustls::Error::InvalidCertificate(error)) => return CheckFailure::Tls(explain(error)),
        Some(error) => {
            return CheckFailure::Tls(error.to_string().chars().take(TLS_ERROR_LENGTH).collect());
        }
        None => {}
    }
    match Errno::from_io_error(&error) {
            Some(Errno::CONNREFUSED) => CheckFailure::Refused,
            Some(Errno::CONNRESET | Errno::PIPE) => CheckFailure::Closed,
            Some(Errno::TIMEDOUT) => CheckFailure::Timeout,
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
            ) => CheckFailure::Unreachable,
            Some(Errno::MFILE | Errno::NFILE | Errno::NOBUFS | Errno::NOMEM | Errno::ADDRINUSE | Errno::ADDRNOTAVAIL) => {
                CheckFailure::Resources
            }
            None if error.kind() == io::ErrorKind::UnexpectedEof => CheckFailure::Closed,
            Some(_) | None => CheckFailure::Other,
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_does_not_show_the_password_that_the_check_has_sent() {
        let steps = [Step::Send(b"AUTH is wonderland\r\n"[..].into())];
        for (answer, shown) in [
            ("'AUTH' is unknown: 'wonderland'", "'AUTH' is unknown: '…'"),
            ("cut off: 'wonderl", "cut off: '…"),
            ("no wonder here", "no wonder here"),
        ] {
            assert_eq!(
                without_sent_arguments(wrong_answer(answer.as_bytes()), &steps),
                CheckFailure::Answer(shown.into())
            );
        }
    }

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
                wrong_answer(answer).to_string(),
                format!("unexpected answer: {shown}")
            );
        }
    }
}
