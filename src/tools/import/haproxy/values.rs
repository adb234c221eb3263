//! Single values of haproxy.cfg: durations and addresses.

use std::time::Duration;

use chinthe_config::{Endpoint, parse_endpoint};

/// Parses a duration: a number with a unit, or in milliseconds.
pub(super) fn parse_duration(text: &str) -> Option<Duration> {
    let digits = text.trim_end_matches(|c: char| !c.is_ascii_digit());
    if !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let number = digits.parse::<u64>().ok()?;
    let milliseconds = match &text[digits.len()..] {
        "us" => return Some(Duration::from_millis(number / 1000)),
        "" | "ms" => 1,
        "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return None,
    };
    number.checked_mul(milliseconds).map(Duration::from_millis)
}

/// Splits `host:port`. `2001:db8::11:80` is the port 80 at `2001:db8::11`.
pub(super) fn split_port(text: &str) -> (&str, Option<&str>) {
    match text.rsplit_once(':') {
        Some((host, port)) if !port.is_empty() && !port.contains(']') => (host, Some(port)),
        Some((host, _)) if !text.ends_with(']') => (host, None),
        _ => (text, None),
    }
}

/// Splits a prefix such as `ipv4@` from an address. Returns the `family` that the prefix requires,
/// and the rest.
pub(super) fn split_family(text: &str) -> (Option<&'static str>, &str) {
    match text.split_once('@') {
        Some(("ipv4" | "tcp4", rest)) => (Some("ipv4"), rest),
        Some(("ipv6" | "tcp6", rest)) => (Some("ipv6"), rest),
        Some(("tcp", rest)) => (None, rest),
        _ => (None, text),
    }
}

/// Converts an address from haproxy's format into a host and a port.
pub(super) fn parse_address(text: &str, listener: u16) -> Option<(String, u16)> {
    let (_, text) = split_family(text);
    let (host, port) = split_port(text);
    let port = match port {
        None => listener,
        Some(offset) if offset.starts_with(['+', '-']) => {
            listener.checked_add_signed(offset.parse().ok()?)?
        }
        Some(port) => port.parse().ok()?,
    };
    let host = if host.contains(':') && !host.starts_with('[') {
        format!("[{host}]")
    } else {
        host.to_owned()
    };
    // With an unspecified address, haproxy connects to the address that the client has used.
    let is_usable = |endpoint: &Endpoint| !matches!(endpoint, Endpoint::Address(at) if at.ip().is_unspecified());
    parse_endpoint(&format!("{host}:{port}"), None)
        .filter(is_usable)
        .map(|_| (host, port))
}
