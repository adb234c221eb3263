//! HTTP/1 for health checks: the request, and a reader of answers that accepts what haproxy or keepalived accept.
//!
//! A library for clients refuses answers that real health endpoints send: before the request, with a wrong length, or without
//! an orderly end.

use std::task::Poll;

use chinthe_config::HttpCheck;

/// The part of the body that is compared, in bytes.
const LONGEST_BODY: usize = 64 * 1024;
/// The part of an answer that is read, in bytes.
pub(super) const LONGEST_ANSWER: usize = 2 * LONGEST_BODY;

/// The bytes of the request. `host` is the value of the `Host` header.
pub(super) fn request(HttpCheck { method, path, request, .. }: &HttpCheck, host: &str) -> Vec<u8> {
    let usual = || {
        format!(
            "{method} {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: chinthe\r\nConnection: close\r\n\r\n"
        )
    };
    request.clone().unwrap_or_else(usual).into_bytes()
}

/// The `Host` header for a backend: with brackets around an IPv6 address, and without the usual port.
pub(super) fn host(backend: &str, port: u16, tls: bool) -> String {
    let name = if backend.contains(':') { format!("[{backend}]") } else { backend.to_owned() };
    if port == if tls { 443 } else { 80 } { name } else { format!("{name}:{port}") }
}

pub(super) fn without_port(host: &str) -> &str {
    match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, _port)) => address,
        None => host.split_once(':').map_or(host, |(name, _port)| name),
    }
}

/// An answer whose header has arrived.
#[derive(Debug)]
pub(super) struct Answer<'a> {
    pub(super) status: u16,
    /// Names and values, without spaces around them.
    pub(super) headers: Vec<(&'a [u8], &'a [u8])>,
    /// As much of the body as has arrived, without the framing of chunks.
    pub(super) body: Vec<u8>,
    /// Whether the body has ended by its own framing.
    pub(super) is_whole: bool,
}

impl<'a> Answer<'a> {
    /// Reads the bytes that have arrived (RFC 9112). `None` if they are not HTTP. `is_head`: the request's method was `HEAD`.
    pub(super) fn read(bytes: &'a [u8], is_head: bool) -> Poll<Option<Self>> {
        let mut bytes = bytes.trim_ascii_start();
        if !b"HTTP/".starts_with(&bytes[..bytes.len().min(5)]) {
            return Poll::Ready(None);
        }
        let Some(first) = take_line(&mut bytes) else { return Poll::Pending };
        let code = first.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).nth(1);
        let Some(status @ 100..1000) = code.and_then(|code| number(code, 10)) else {
            return Poll::Ready(None);
        };
        let mut answer =
            Self { status: status as u16, headers: Vec::new(), body: Vec::new(), is_whole: true };
        loop {
            let Some(line) = take_line(&mut bytes) else { return Poll::Pending };
            if line.is_empty() {
                break;
            }
            let colon = line.iter().position(|byte| *byte == b':');
            answer.headers.extend(colon.map(|at| (line[..at].trim_ascii(), line[at + 1..].trim_ascii())));
        }
        // For haproxy's checks, an informational status is the answer, too.
        if !is_head && !matches!(status, ..200 | 204 | 304) {
            answer.read_body(bytes);
        }
        Poll::Ready(Some(answer))
    }

    fn read_body(&mut self, mut bytes: &[u8]) {
        let header = |wanted: &[u8]| {
            self.headers.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted)).map(|(_, value)| *value)
        };
        let length = header(b"content-length").and_then(|length| number(length, 10));
        if header(b"transfer-encoding")
            .is_some_and(|codings| codings.to_ascii_lowercase().ends_with(b"chunked"))
        {
            self.is_whole = loop {
                let Some(line) = take_line(&mut bytes) else { break false };
                let size = line.split(|byte| *byte == b';').next().and_then(|size| number(size, 16));
                let Some(size @ 1..) = size else { break true };
                let (chunk, rest) = bytes.split_at(size.min(bytes.len()));
                self.body.extend(chunk);
                bytes = rest;
                take_line(&mut bytes);
            };
        } else {
            self.is_whole = length.is_some_and(|length| length <= bytes.len());
            self.body.extend(&bytes[..length.unwrap_or(usize::MAX).min(bytes.len())]);
        }
        self.is_whole |= self.body.len() >= LONGEST_BODY;
        self.body.truncate(LONGEST_BODY);
    }
}

/// Removes the first line from `bytes`, if it has ended. A line feed alone ends a line, too.
fn take_line<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (line, rest) = bytes.split_at(bytes.iter().position(|byte| *byte == b'\n')?);
    *bytes = &rest[1..];
    Some(line.strip_suffix(b"\r").unwrap_or(line))
}

fn number(digits: &[u8], radix: u32) -> Option<usize> {
    usize::from_str_radix(str::from_utf8(digits).ok()?.trim(), radix).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_read_as_far_as_it_has_arrived() {
        for (bytes, expected) in [
            ("HTT", "pending"),
            ("SSH-2.0", "not HTTP"),
            ("HTTP/1.1 OK\r\n", "not HTTP"),
            ("HTTP/1.1 100 Continue\r\n\r\n", "100  true"),
            ("HTTP/1.0 200\n\nab", "200 ab false"),
            ("HTTP/1.1 204 x\r\n\r\n", "204  true"),
            ("HTTP/1.1 200 x\r\nContent-Length: 1\r\n\r\nab", "200 a true"),
            (
                "HTTP/1.1 200 x\r\nTransfer-Encoding: chunked\r\n\r\n1;x\r\na\r\nffffffffffffffff\r\nb",
                "200 ab false",
            ),
            ("HTTP/1.1 200 x\r\nTransfer-Encoding: Chunked\r\n\r\n1\r\na\r\n0\r\n", "200 a true"),
        ] {
            let found = match Answer::read(bytes.as_bytes(), false) {
                Poll::Pending => "pending".to_owned(),
                Poll::Ready(None) => "not HTTP".to_owned(),
                Poll::Ready(Some(Answer { status, body, is_whole, .. })) => {
                    format!("{status} {} {is_whole}", body.escape_ascii())
                }
            };
            assert_eq!(found, expected, "{bytes:?}");
        }
    }

    #[test]
    fn the_host_header_has_the_port_unless_it_is_the_usual_one() {
        for (backend, port, tls, expected, name) in [
            ("web1.example", 80, false, "web1.example", "web1.example"),
            ("web1.example", 443, false, "web1.example:443", "web1.example"),
            ("192.0.2.1", 8443, true, "192.0.2.1:8443", "192.0.2.1"),
            ("2001:db8::1", 443, true, "[2001:db8::1]", "2001:db8::1"),
            ("2001:db8::1", 8008, true, "[2001:db8::1]:8008", "2001:db8::1"),
        ] {
            let host = host(backend, port, tls);
            assert_eq!((host.as_str(), without_port(&host)), (expected, name));
        }
    }
}
