//! HTTP/1 for health checks: the request, and a reader of answers that accepts what haproxy or
//! keepalived accept.
//!
//! A library for clients refuses answers that real health endpoints send: before the request, with
//! a wrong length, or without an orderly end. keepalived reads only the status, and haproxy refuses
//! malformed answers. So the reader accepts and marks those.

use std::task::Poll;

use chinthe_config::HttpCheck;

/// The part of an answer that is compared by default, in bytes.
pub(crate) const LONGEST_ANSWER: usize = 64 * 1024;

/// The bytes of the request. `host` is the value of the `Host` header.
pub(crate) fn request(
    HttpCheck {
        method,
        path,
        request,
        ..
    }: &HttpCheck,
    host: &str,
) -> Vec<u8> {
    let usual = || {
        format!(
            "{method} {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: chinthe\r\nConnection: close\r\n\r\n"
        )
    };
    request.clone().unwrap_or_else(usual).into_bytes()
}

/// The `Host` header for a backend: with brackets around an IPv6 address, and without the usual
/// port.
pub(crate) fn host(backend: &str, port: u16, tls: bool) -> String {
    let name = if backend.contains(':') {
        format!("[{backend}]")
    } else {
        backend.to_owned()
    };
    if port == if tls { 443 } else { 80 } {
        name
    } else {
        format!("{name}:{port}")
    }
}

pub(crate) fn without_port(host: &str) -> &str {
    match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, _port)) => address,
        None => host.split_once(':').map_or(host, |(name, _port)| name),
    }
}

/// An answer whose header has arrived.
#[derive(Debug)]
pub(crate) struct Answer<'a> {
    pub(crate) status: u16,
    /// Names and values, without spaces around them.
    pub(crate) headers: Vec<(&'a [u8], Vec<u8>)>,
    /// As much of the body as has arrived, without the framing of chunks.
    pub(crate) body: Vec<u8>,
    /// Whether the body has ended by its own framing.
    pub(crate) is_whole: bool,
    /// The first part for which haproxy refuses the answer.
    pub(crate) malformed: Option<&'static str>,
}

impl<'a> Answer<'a> {
    /// Reads the bytes that have arrived (RFC 9112). `None` if they are not HTTP. `is_head`: the
    /// request's method was `HEAD`.
    pub(crate) fn read(all: &'a [u8], is_head: bool) -> Poll<Option<Self>> {
        let mut bytes = all.trim_ascii_start();
        let has_leading_space = all[..all.len() - bytes.len()]
            .iter()
            .any(|byte| !b"\r\n".contains(byte));
        // Media servers are checked with the same requests.
        if ![b"HTTP/", b"RTSP/"]
            .iter()
            .any(|name| name.starts_with(&bytes[..bytes.len().min(5)]))
        {
            return Poll::Ready(None);
        }
        let Some(first) = take_line(&mut bytes) else {
            return Poll::Pending;
        };
        let mut words = first
            .split(u8::is_ascii_whitespace)
            .filter(|word| !word.is_empty());
        let version = words.next().unwrap_or_default();
        let code = words.next().unwrap_or_default();
        let Some(status @ 100..1000) = number(code, 10) else {
            return Poll::Ready(None);
        };
        let headers = Vec::new();
        let body = Vec::new();
        let mut answer = Self {
            status: status as u16,
            headers,
            body,
            is_whole: true,
            malformed: None,
        };
        let is_version = matches!(version, [_, _, _, _, b'/', b'0'..=b'9', b'.', b'0'..=b'9']);
        answer.require(
            is_version && !has_leading_space && !first.contains(&b'\r'),
            "status line",
        );
        loop {
            match take_line(&mut bytes) {
                None => return Poll::Pending,
                Some([]) => break,
                Some(line) => answer.add_header(line),
            }
        }
        let framing = answer.read_framing();
        // For haproxy's checks, an informational status is the answer, too.
        if !is_head && !matches!(status, ..200 | 204 | 304) {
            answer.read_body(framing, bytes);
        }
        Poll::Ready(Some(answer))
    }

    fn require(&mut self, is_valid: bool, part: &'static str) {
        self.malformed = self.malformed.or((!is_valid).then_some(part));
    }

    fn add_header(&mut self, line: &'a [u8]) {
        /// haproxy's limits.
        const MOST_HEADERS: usize = 100;
        const LONGEST_NAME: usize = 255;
        let is_token =
            |byte: &u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte);
        let is_valid = match (
            line,
            self.headers.last_mut(),
            line.iter().position(|byte| *byte == b':'),
        ) {
            // The line continues the previous one (RFC 9112 section 5.2).
            ([b' ' | b'\t', ..], Some((_, value)), _) => {
                *value = [&value[..], b"  ", line].concat().trim_ascii().to_vec();
                true
            }
            (_, _, Some(colon)) => {
                self.headers.push((
                    line[..colon].trim_ascii(),
                    line[colon + 1..].trim_ascii().to_vec(),
                ));
                (1..=LONGEST_NAME).contains(&colon) && line[..colon].iter().all(is_token)
            }
            (_, _, None) => false,
        };
        self.require(
            is_valid && !line.contains(&b'\r') && self.headers.len() <= MOST_HEADERS,
            "header",
        );
    }

    /// The items between the commas of all headers with this name.
    fn items(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        let named = self
            .headers
            .iter()
            .filter(move |(found, _)| found.eq_ignore_ascii_case(name.as_bytes()));
        named
            .flat_map(|(_, value)| value.split(|byte| *byte == b','))
            .map(<[u8]>::trim_ascii)
    }

    fn read_framing(&mut self) -> Framing {
        let lengths: Vec<_> = self
            .items("content-length")
            .map(|length| number(length, 10))
            .collect();
        let codings = self
            .items("transfer-encoding")
            .filter(|coding| !coding.is_empty());
        let chunked: Vec<bool> = codings
            .map(|coding| coding.eq_ignore_ascii_case(b"chunked"))
            .collect();
        self.require(
            lengths
                .iter()
                .all(|length| length.is_some() && *length == lengths[0]),
            "Content-Length",
        );
        self.require(matches!(chunked[..], [] | [true]), "Transfer-Encoding");
        match (&chunked[..], &lengths[..]) {
            ([.., true], _) => Framing::Chunks,
            (_, [Some(length), ..]) => Framing::Length(*length),
            _ => Framing::Length(usize::MAX),
        }
    }

    fn read_body(&mut self, framing: Framing, mut bytes: &[u8]) {
        self.is_whole = match framing {
            Framing::Length(length) => {
                self.body.extend(&bytes[..length.min(bytes.len())]);
                length <= bytes.len()
            }
            Framing::Chunks => loop {
                let Some(line) = take_line(&mut bytes) else {
                    break false;
                };
                let size = line
                    .split(|byte| *byte == b';')
                    .next()
                    .and_then(|size| number(size, 16));
                self.require(size.is_some(), "chunk");
                let Some(size @ 1..) = size else { break true };
                let (chunk, rest) = bytes.split_at(size.min(bytes.len()));
                self.body.extend(chunk);
                bytes = rest;
                self.require(take_line(&mut bytes).is_none_or(<[u8]>::is_empty), "chunk");
            },
        };
    }
}

/// Where a body ends.
#[derive(Clone, Copy)]
enum Framing {
    Chunks,
    /// After this many bytes, or with the connection.
    Length(usize),
}

/// Removes the first line from `bytes`, if it has ended. A line feed alone ends a line, too.
fn take_line<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (line, rest) = bytes.split_at(bytes.iter().position(|byte| *byte == b'\n')?);
    *bytes = &rest[1..];
    Some(line.strip_suffix(b"\r").unwrap_or(line))
}

fn number(digits: &[u8], radix: u32) -> Option<usize> {
    let digits = str::from_utf8(digits).ok()?.trim();
    if digits.starts_with('+') {
        None
    } else {
        usize::from_str_radix(digits, radix).ok()
    }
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
            (
                "HTTP/1.1 200 x\r\nContent-Length: 1\r\n\r\nab",
                "200 a true",
            ),
            (
                "HTTP/1.1 200 x\r\nTransfer-Encoding: chunked\r\n\r\n1;x\r\na\r\nffffffffffffffff\r\nb",
                "200 ab false",
            ),
            (
                "HTTP/1.1 200 x\r\nTransfer-Encoding: Chunked\r\n\r\n1\r\na\r\n0\r\n",
                "200 a true",
            ),
        ] {
            let found = match Answer::read(bytes.as_bytes(), false) {
                Poll::Pending => "pending".to_owned(),
                Poll::Ready(None) => "not HTTP".to_owned(),
                Poll::Ready(Some(Answer {
                    status,
                    body,
                    is_whole,
                    ..
                })) => {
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
            (
                "web1.example",
                443,
                false,
                "web1.example:443",
                "web1.example",
            ),
            ("192.0.2.1", 8443, true, "192.0.2.1:8443", "192.0.2.1"),
            ("2001:db8::1", 443, true, "[2001:db8::1]", "2001:db8::1"),
            (
                "2001:db8::1",
                8008,
                true,
                "[2001:db8::1]:8008",
                "2001:db8::1",
            ),
        ] {
            let host = host(backend, port, tls);
            assert_eq!((host.as_str(), without_port(&host)), (expected, name));
        }
    }
}
