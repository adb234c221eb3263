//! Single values: converts TOML's text and numbers into durations, addresses and names.

use std::fmt::{self, Display};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::LazyLock;
use std::time::Duration;

use ipnet::IpNet;
use jiff::SpanRelativeTo;
use jiff::fmt::friendly::SpanParser;
use toml::de::DeValue;

use crate::errors::{Failure, did_you_mean, shown};
use crate::model::{Destination, Endpoint, Ports, VipAddress};
use crate::options::{Absent, Kind, NEVER, SETTINGS, Setting};

/// The longest name: as long as a DNS label (RFC 1035).
const LONGEST_NAME: usize = 63;
/// `IFNAMSIZ` without the terminating zero.
const LONGEST_INTERFACE: usize = 15;
/// The longest host name (RFC 1035).
const LONGEST_HOST: usize = 253;

/// A value that its [`Kind`] accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Scalar {
    Text(String),
    Whole(i64),
    Flag(bool),
    Time(Duration),
    Ip(IpAddr),
    Vip(VipAddress),
    Network(IpNet),
    Destination(Destination),
    Socket(Option<SocketAddr>),
    Ports(Ports),
    Endpoint(Endpoint),
}

impl Display for Scalar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => f.write_str(text),
            Self::Whole(number) => number.fmt(f),
            Self::Flag(flag) => flag.fmt(f),
            Self::Time(duration) => f.write_str(&duration_text(*duration)),
            Self::Ip(ip) => ip.fmt(f),
            Self::Vip(VipAddress {
                ip,
                prefix: Some(prefix),
            }) => write!(f, "{ip}/{prefix}"),
            Self::Vip(VipAddress { ip, prefix: None }) => ip.fmt(f),
            Self::Network(network) | Self::Destination(Destination::Network(network)) => {
                network.fmt(f)
            }
            Self::Destination(Destination::Default) => f.write_str("default"),
            Self::Socket(Some(address)) => address.fmt(f),
            Self::Ports(ports) => ports.fmt(f),
            Self::Socket(None) => Ok(()),
            Self::Endpoint(endpoint) => endpoint.fmt(f),
        }
    }
}

/// Reads one value that is neither a list nor a table.
pub(crate) fn scalar(kind: Kind, value: &DeValue<'_>) -> Result<Scalar, Failure> {
    match kind {
        Kind::Name => name(text(kind, value)?).map(Scalar::Text),
        Kind::Interface => interface(text(kind, value)?).map(Scalar::Text),
        Kind::ServerName => server_name(text(kind, value)?).map(Scalar::Text),
        Kind::Text | Kind::Path => filled(text(kind, value)?).map(Scalar::Text),
        Kind::PathOrNone => plain(text(kind, value)?).map(Scalar::Text),
        Kind::Flag => value
            .as_bool()
            .map(Scalar::Flag)
            .ok_or_else(|| wrong_type(kind, value)),
        Kind::Integer(least, most) => whole(kind, value, least, most).map(Scalar::Whole),
        Kind::Duration(least, most) => {
            duration_within(text(kind, value)?, least, most).map(Scalar::Time)
        }
        Kind::OrOff(_) if value.as_str() == Some("off") => Ok(Scalar::Time(NEVER)),
        Kind::OrOff(kind) => scalar(*kind, value),
        Kind::Address => address(text(kind, value)?).map(Scalar::Ip),
        Kind::VipAddress => vip_address(text(kind, value)?).map(Scalar::Vip),
        Kind::Network => network(text(kind, value)?).map(Scalar::Network),
        Kind::Destination => match text(kind, value)? {
            "default" => Ok(Scalar::Destination(Destination::Default)),
            to => network(to).map(|network| Scalar::Destination(Destination::Network(network))),
        },
        Kind::Listen => ports(text(kind, value)?).map(Scalar::Ports),
        Kind::ListenOrNone => match text(kind, value)? {
            "" => Ok(Scalar::Socket(None)),
            at => listen(at).map(|at| Scalar::Socket(Some(at))),
        },
        Kind::Syslog => syslog(text(kind, value)?).map(|at| Scalar::Socket(Some(at))),
        Kind::Endpoint(port) => endpoint(text(kind, value)?, port).map(Scalar::Endpoint),
        Kind::Word(words) => word(text(kind, value)?, words).map(Scalar::Text),
        Kind::Table
        | Kind::Tables
        | Kind::Inline
        | Kind::Override(_)
        | Kind::Rows
        | Kind::List(_)
        | Kind::NonEmpty(_)
        | Kind::PerNode(_)
        | Kind::ByNode(_) => Err(wrong_type(kind, value)),
    }
}

/// The message for a value of another type.
pub(crate) fn wrong_type(kind: Kind, value: &DeValue<'_>) -> Failure {
    let found = match value {
        DeValue::String(_) => "text",
        DeValue::Integer(_) => "a whole number",
        DeValue::Float(_) => "a decimal number",
        DeValue::Boolean(_) => "true or false",
        DeValue::Datetime(_) => "a date",
        DeValue::Array(_) => "a list",
        DeValue::Table(_) => "a table",
    };
    Failure::without_hint(format!("expected {}, found {found}", expects(kind)))
}

/// The accepted values of a kind, for messages and the reference.
pub(crate) fn expects(kind: Kind) -> String {
    match kind {
        Kind::Table | Kind::Inline | Kind::Override(_) => "a table".into(),
        Kind::Tables | Kind::Rows => "a list of tables".into(),
        Kind::Name => "a name in quotes".into(),
        Kind::Interface => "the name of an interface in quotes".into(),
        Kind::ServerName => "a host name in quotes".into(),
        Kind::Text => "text in quotes".into(),
        Kind::Path | Kind::PathOrNone => "a path in quotes".into(),
        Kind::Flag => "true or false".into(),
        Kind::Integer(least, most) => format!("a whole number from {least} to {most}"),
        Kind::Duration(least, most) => {
            format!(
                "a duration in quotes, {} to {}",
                duration_text(least),
                duration_text(most)
            )
        }
        Kind::OrOff(kind) => format!("{}, or \"off\"", expects(*kind)),
        Kind::Address | Kind::VipAddress => "an address in quotes".into(),
        Kind::Network => "an address or a network in quotes".into(),
        Kind::Destination => "an address or a network in quotes, or \"default\"".into(),
        Kind::Listen | Kind::ListenOrNone => "an address with its port in quotes".into(),
        Kind::Syslog => "\"udp://ADDRESS\"".into(),
        Kind::Endpoint(_) => "a host in quotes".into(),
        Kind::Word([word]) => format!("\"{word}\""),
        Kind::Word(words) => format!("one of {}", quoted(words)),
        Kind::List(_) | Kind::NonEmpty(_) => "a list in brackets".into(),
        Kind::PerNode(inner) => format!("{}, or a table with a value per node", expects(*inner)),
        Kind::ByNode(_) => "a table with a value per node".into(),
    }
}

/// A duration in the file's notation, in the largest unit that gives a whole number.
pub fn duration_text(duration: Duration) -> String {
    let us = duration.as_micros();
    let ms = duration.as_millis();
    match ms {
        _ if us == 0 => "0s".into(),
        _ if duration == NEVER => "never".into(),
        _ if !us.is_multiple_of(1_000) => format!("{us}us"),
        _ if ms.is_multiple_of(3_600_000) => format!("{}h", ms / 3_600_000),
        _ if ms.is_multiple_of(60_000) => format!("{}m", ms / 60_000),
        _ if ms.is_multiple_of(1_000) => format!("{}s", ms / 1_000),
        _ => format!("{ms}ms"),
    }
}

/// Parses a duration from `least` to `most` in the file's notation. The error is a sentence.
pub fn parse_duration(text: &str, least: Duration, most: Duration) -> Result<Duration, String> {
    duration_within(text, least, most).map_err(|failure| match failure.hint {
        Some(hint) => format!("{}: {hint}", failure.message),
        None => failure.message,
    })
}

/// Whether `text` is a valid name: at most 63 letters, digits, `-`, `_` and `.`, with at least one
/// letter or digit.
pub fn is_name(text: &str) -> bool {
    name(text).is_ok()
}

/// Whether `text` is a valid name of a network interface.
pub fn is_interface(text: &str) -> bool {
    interface(text).is_ok()
}

/// Parses an address to listen on: `0.0.0.0:80`, `*:80`, `[::]:80`.
pub fn parse_listen(text: &str) -> Option<SocketAddr> {
    listen(text).ok()
}

/// Parses a host and port: `192.168.56.11:80`, `web1.example.net:80`. `default` is used if the port
/// is missing.
pub fn parse_endpoint(text: &str, default: Option<u16>) -> Option<Endpoint> {
    endpoint(text, default).ok()
}

/// Checks a name.
pub(crate) fn name(text: &str) -> Result<String, Failure> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if text.is_empty() {
        return Err(Failure::new(
            "a name must not be empty",
            "use letters, digits, `-`, `_` and `.`",
        ));
    }
    if !text.chars().all(allowed) {
        let message = format!("{} is not a valid name", shown(text));
        return Err(Failure::new(
            message,
            "use only letters, digits, `-`, `_` and `.`",
        ));
    }
    if !text.contains(|c: char| c.is_ascii_alphanumeric()) {
        let message = format!("the name {} has no letter or digit", shown(text));
        return Err(Failure::new(
            message,
            "use letters, digits, `-`, `_` and `.`",
        ));
    }
    if text.len() > LONGEST_NAME {
        let message = format!("the name {} has {} characters", shown(text), text.len());
        return Err(Failure::new(message, format!("use at most {LONGEST_NAME}")));
    }
    Ok(text.to_owned())
}

fn text<'v>(kind: Kind, value: &'v DeValue<'_>) -> Result<&'v str, Failure> {
    value.as_str().ok_or_else(|| wrong_type(kind, value))
}

fn interface(text: &str) -> Result<String, Failure> {
    let bad = |c: char| c == '/' || c == ':' || c.is_whitespace() || c.is_control();
    if text.is_empty() {
        return Err(Failure::without_hint("must not be empty"));
    }
    if text == "." || text == ".." || text.contains(bad) {
        let message = format!("{} is not a valid interface name", shown(text));
        return Err(Failure::new(
            message,
            "`ip link` lists this machine's interfaces",
        ));
    }
    if text.len() > LONGEST_INTERFACE {
        let message = format!("{} is too long for an interface name", shown(text));
        return Err(Failure::new(
            message,
            format!("Linux allows {LONGEST_INTERFACE} bytes"),
        ));
    }
    Ok(text.to_owned())
}

/// Returns the name in lower case, and without a final dot.
fn server_name(text: &str) -> Result<String, Failure> {
    let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let host = name.strip_prefix("*.").unwrap_or(&name);
    let is_label = |label: &str| {
        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        (1..=LONGEST_NAME).contains(&label.len()) && label.chars().all(allowed)
    };
    let hint = if host.parse::<IpAddr>().is_ok() || host == "*" {
        "the service without `server_names` gets the clients that send no known name"
    } else if !host.is_ascii() {
        "write an international name as clients send it, with `xn--`"
    } else if host.len() > LONGEST_HOST || !host.split('.').all(is_label) {
        "write a host name without a port, such as \"git.example.org\"; `*.` may stand only at its beginning"
    } else {
        return Ok(name);
    };
    let message = format!("{} is not a valid server name", shown(text));
    Err(Failure::new(message, hint))
}

fn filled(text: &str) -> Result<String, Failure> {
    if text.trim().is_empty() {
        Err(Failure::without_hint("must not be empty"))
    } else {
        plain(text)
    }
}

/// Text without zero bytes, which paths and arguments can't contain.
fn plain(text: &str) -> Result<String, Failure> {
    if text.contains('\0') {
        return Err(Failure::without_hint("must not contain a zero byte"));
    }
    Ok(text.to_owned())
}

fn whole(kind: Kind, value: &DeValue<'_>, least: i64, most: i64) -> Result<i64, Failure> {
    let integer = value.as_integer().ok_or_else(|| wrong_type(kind, value))?;
    // A number that doesn't fit into 64 bits is out of every range.
    match i64::from_str_radix(integer.as_str(), integer.radix()) {
        Ok(number) if (least..=most).contains(&number) => Ok(number),
        _ => {
            let message = format!("{} is out of range", shown(&integer.to_string()));
            Err(Failure::new(
                message,
                format!("use a whole number from {least} to {most}"),
            ))
        }
    }
}

fn duration_within(written: &str, least: Duration, most: Duration) -> Result<Duration, Failure> {
    if written == "never" && most == NEVER {
        return Ok(NEVER);
    }
    let units = "write a number with us, ms, s, m, h or d: \"100ms\", \"2s\", \"1h30m\"";
    let found = read_duration(written);
    if found.is_none() {
        // With single digits, a duration that is only too long for the library can be read.
        let mut shape: Vec<_> = written.chars().collect();
        shape.dedup_by(|next, first| next.is_ascii_digit() && first.is_ascii_digit());
        let shape = String::from_iter(shape);
        if read_duration(&shape).is_none() {
            let lacks_unit = read_duration(&format!("{shape}s")).is_some()
                && shape.ends_with(|last: char| last.is_ascii_digit());
            let mistake = if lacks_unit {
                "has no unit"
            } else {
                "is not a duration"
            };
            return Err(Failure::new(format!("{} {mistake}", shown(written)), units));
        }
    }
    let range = || format!("use {} to {}", duration_text(least), duration_text(most));
    match found {
        Some(found) if found < least => Err(Failure::new(
            format!("{} is too short", shown(written)),
            range(),
        )),
        Some(found) if found <= most => Ok(found),
        _ => Err(Failure::new(
            format!("{} is too long", shown(written)),
            range(),
        )),
    }
}

/// Reads `7d`, `1h30m`, `30min` or `1.5s`. A day has 24 hours, and parts of a microsecond are dropped.
fn read_duration(written: &str) -> Option<Duration> {
    /// The library takes no longer fraction, but a program can print one.
    const MAX_FRACTION: usize = 9;
    // The library also takes signs and `1:30:00`, and would read `1,500ms` as 1.5 ms.
    let is_plain = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'z' | b'.' | b' ');
    if !written.bytes().all(is_plain) {
        return None;
    }
    let mut text = written.to_owned();
    if let Some(point) = text.find('.') {
        let digits = text[point + 1..]
            .bytes()
            .take_while(u8::is_ascii_digit)
            .count();
        text.drain(point + 1 + digits.min(MAX_FRACTION)..point + 1 + digits);
    }
    let span = SpanParser::new().parse_span(&text).ok()?;
    let duration = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    Some(Duration::from_micros(duration.as_micros().try_into().ok()?))
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit())
}

fn address(text: &str) -> Result<IpAddr, Failure> {
    match text.parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() || ip.is_multicast() => Err(Failure::new(
            format!("{} is not the address of a single machine", shown(text)),
            "use the node's own address",
        )),
        Ok(ip) => Ok(ip),
        Err(_) => Err(no_address(
            text,
            "write it like 192.168.56.21, without port or prefix",
        )),
    }
}

fn no_address(text: &str, hint: &str) -> Failure {
    Failure::new(format!("{} is not an address", shown(text)), hint)
}

/// An address, and its prefix length if the text has one. `least` is the shortest accepted one.
fn with_prefix(text: &str, least: u8, hint: &str) -> Result<(IpAddr, Option<u8>), Failure> {
    let (host, prefix) = text
        .split_once('/')
        .map_or((text, None), |(host, prefix)| (host, Some(prefix)));
    let ip: IpAddr = host.parse().map_err(|_| no_address(text, hint))?;
    let longest = IpNet::from(ip).max_prefix_len();
    match prefix.map(str::parse::<u8>) {
        None => Ok((ip, None)),
        Some(Ok(bits)) if (least..=longest).contains(&bits) => Ok((ip, Some(bits))),
        Some(_) => {
            let message = format!("the prefix length of {} is out of range", shown(text));
            Err(Failure::new(
                message,
                format!("use /{least} to /{longest}, or no prefix length"),
            ))
        }
    }
}

/// Reads a client's address, or a network such as `10.0.0.0/8`. The result has no host bits. An address
/// may have its port or brackets, as in a log.
pub fn parse_network(text: &str) -> Result<IpNet, Failure> {
    let in_brackets = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    let found = match text.parse::<SocketAddr>() {
        Ok(with_port) => with_port.ip().into(),
        Err(_) => network(in_brackets.unwrap_or(text))?,
    };
    Ok(crate::model::canonical_network(found).trunc())
}

fn network(text: &str) -> Result<IpNet, Failure> {
    let (ip, prefix) = with_prefix(text, 0, "write it like 10.0.0.0/8 or 192.168.56.21")?;
    Ok(prefix.map_or(ip.into(), |prefix| IpNet::new_assert(ip, prefix)))
}

fn vip_address(text: &str) -> Result<VipAddress, Failure> {
    let (ip, prefix) = with_prefix(text, 1, "write it like 192.168.56.69/24 or 192.168.56.69")?;
    if let Some(reason) = why_no_vip(ip, prefix) {
        let message = format!("{} can't be a virtual IP: {reason}", shown(text));
        return Err(Failure::new(
            message,
            "use a free address in the clients' network",
        ));
    }
    Ok(VipAddress { ip, prefix })
}

/// Why an address can't move between nodes, if so.
fn why_no_vip(ip: IpAddr, prefix: Option<u8>) -> Option<&'static str> {
    match ip {
        IpAddr::V4(ip) => {
            // RFC 3021: the two addresses of a /31 both belong to hosts.
            let host_bits = prefix
                .filter(|prefix| *prefix < 31)
                .map(|prefix| u32::MAX >> prefix);
            match host_bits {
                _ if ip.octets()[0] == 0 => Some("no machine can have this address"),
                _ if ip.is_loopback() => {
                    Some("it is a loopback address, which clients can't reach")
                }
                _ if ip.is_multicast() => Some("it is a multicast address"),
                _ if ip.is_broadcast() => Some("it is a broadcast address"),
                Some(bits) if ip.to_bits() & bits == 0 => {
                    Some("it is the address of the subnet itself")
                }
                Some(bits) if ip.to_bits() & bits == bits => {
                    Some("it is the subnet's broadcast address")
                }
                _ => None,
            }
        }
        IpAddr::V6(ip) => {
            // RFC 6164: the two addresses of a /127 both belong to hosts.
            let host_bits = prefix
                .filter(|prefix| *prefix < 127)
                .map(|prefix| u128::MAX >> prefix);
            match host_bits {
                _ if ip.is_unspecified() => Some("no machine can have this address"),
                _ if ip.is_loopback() => {
                    Some("it is the loopback address, which clients can't reach")
                }
                _ if ip.is_multicast() => Some("it is a multicast address"),
                _ if ip.is_unicast_link_local() => {
                    Some("it is link-local, so no router forwards to it")
                }
                _ if ip.to_ipv4_mapped().is_some() => {
                    Some("it is an IPv4 address in IPv6 notation")
                }
                // RFC 4291 section 2.6.1.
                Some(bits) if ip.to_bits() & bits == 0 => {
                    Some("it belongs to all routers of the subnet")
                }
                _ => None,
            }
        }
    }
}

fn endpoint(text: &str, default: Option<u16>) -> Result<Endpoint, Failure> {
    let hint = match default {
        Some(_) => "write it like 192.168.56.21, 192.168.56.21:7780 or ha1.example.net",
        None => "write it like 192.168.56.11:80, [2001:db8::11]:80 or web1.example.net:80",
    };
    if text.contains("://") {
        return Err(without_port(text, hint));
    }
    // The last colon of an IPv6 address without brackets doesn't separate a port.
    if let (Ok(ip), Some(port)) = (text.parse::<Ipv6Addr>(), default) {
        return Ok(Endpoint::Address(SocketAddr::new(ip.into(), port)));
    }
    let (host, port) = match (split_port(text), default) {
        (Some((host, port)), _) => (host, self::port(text, port)?),
        (None, Some(port)) => (text, port),
        (None, None) if text.starts_with('_') && is_host_name(text) => {
            return Ok(Endpoint::Service(text.to_owned()));
        }
        (None, None) => return Err(without_port(text, hint)),
    };
    if let Ok(ip) = bare(host).parse::<IpAddr>()
        && (ip.is_ipv4() || host.starts_with('['))
    {
        if ip.is_unspecified() || ip.is_multicast() {
            let message = format!("{} is not the address of a single machine", shown(text));
            return Err(Failure {
                message,
                hint: None,
            });
        }
        return Ok(Endpoint::Address(SocketAddr::new(ip, port)));
    }
    if is_host_name(host) {
        return Ok(Endpoint::Name(host.to_owned(), port));
    }
    Err(Failure::new(
        format!("{} is neither an address nor a host name", shown(text)),
        hint,
    ))
}

/// Says why `text` can't be split into a host and a port.
fn without_port(text: &str, hint: &str) -> Failure {
    let is_ipv6 = |text: &str| text.parse::<Ipv6Addr>().is_ok();
    let reason = if text.contains("://") {
        "is a URL"
    } else if is_number(text) {
        "has no address"
    } else if is_ipv6(text) || text.rsplit_once(':').is_some_and(|(ip, _)| is_ipv6(ip)) {
        "has an IPv6 address without brackets"
    } else if bare(text).parse::<IpAddr>().is_ok() || is_host_name(text) {
        "has no port"
    } else {
        "is not an address with a port"
    };
    Failure::new(format!("{} {reason}", shown(text)), hint)
}

/// `udp://` with an address. The default port is that of RFC 5426 section 3.3.
fn syslog(text: &str) -> Result<SocketAddr, Failure> {
    match text
        .strip_prefix("udp://")
        .map(|host| endpoint(host, Some(514)))
    {
        Some(Ok(Endpoint::Address(server))) => Ok(server),
        _ => Err(no_address(text, "write it like udp://10.0.0.9:514")),
    }
}

/// Splits host and port, unless the last colon is part of an IPv6 address.
fn split_port(text: &str) -> Option<(&str, &str)> {
    let (host, port) = text.rsplit_once(':')?;
    (host.ends_with(']') || !host.contains(':')).then_some((host, port))
}

fn bare(host: &str) -> &str {
    host.strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
        .unwrap_or(host)
}

fn port(whole: &str, text: &str) -> Result<u16, Failure> {
    match text.parse::<u16>() {
        Ok(0) => Err(Failure::new(
            format!("{} has the port 0", shown(whole)),
            "use a port from 1 to 65535",
        )),
        // `parse` also accepts a plus sign.
        Ok(port) if is_number(text) => Ok(port),
        _ => Err(Failure::new(
            format!("{} is not a port in {}", shown(text), shown(whole)),
            "use a port from 1 to 65535",
        )),
    }
}

/// Whether `host` consists of labels with letters, digits, `-` and `_` (which container names use).
/// A numeric last label is refused, because it would be a mistyped address.
fn is_host_name(host: &str) -> bool {
    let label = |label: &str| {
        !label.is_empty()
            && label.len() <= 63
            && label
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
            && !label.starts_with('-')
    };
    let host = host.strip_suffix('.').unwrap_or(host);
    let numeric = host
        .rsplit('.')
        .next()
        .is_some_and(|last| last.bytes().all(|b| b.is_ascii_digit()));
    host.len() <= LONGEST_HOST && !numeric && host.split('.').all(label)
}

fn word(text: &str, words: &[&str]) -> Result<String, Failure> {
    if words.contains(&text) {
        return Ok(text.to_owned());
    }
    let hint = match did_you_mean(text, words.iter().copied()) {
        Some(word) => format!("did you mean \"{word}\"?"),
        None => format!("use {}", quoted(words)),
    };
    Err(Failure::new(
        format!("{} is not an accepted value", shown(text)),
        hint,
    ))
}

fn quoted(words: &[&str]) -> String {
    words
        .iter()
        .map(|word| format!("\"{word}\""))
        .collect::<Vec<_>>()
        .join(", ")
}

fn ports(text: &str) -> Result<Ports, Failure> {
    // A port alone stands for all IPv4 addresses, as in nginx.
    let listen = |first: &str| {
        if is_number(first) {
            Ok(SocketAddr::new(
                Ipv4Addr::UNSPECIFIED.into(),
                port(text, first)?,
            ))
        } else {
            listen(first)
        }
    };
    let range = text
        .rsplit_once('-')
        .and_then(|(first, last)| Some((listen(first).ok()?, last)));
    let Some((first, last)) = range else {
        return listen(text).map(|first| Ports {
            first,
            last: first.port(),
        });
    };
    let last = port(text, last)?;
    if last < first.port() {
        return Err(Failure::new(
            format!("the range {} is empty", shown(text)),
            "write the lower port first",
        ));
    }
    Ok(Ports { first, last })
}

fn listen(text: &str) -> Result<SocketAddr, Failure> {
    let hint = "write it like 0.0.0.0:80 or [::]:80";
    let Some((host, port)) = split_port(text).filter(|_| !text.contains("://")) else {
        return Err(without_port(text, hint));
    };
    let ip = match host {
        "*" => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        "[*]" | "" => return Err(no_address(text, hint)),
        host => match bare(host).parse::<IpAddr>() {
            Ok(ip) if ip.is_ipv4() || host.starts_with('[') => ip,
            _ => return Err(no_address(text, hint)),
        },
    };
    Ok(SocketAddr::new(ip, self::port(text, port)?))
}

/// Reads a value of the table of options.
pub(crate) fn parse_scalar(kind: Kind, text: &str) -> Option<Scalar> {
    scalar(kind, DeValue::parse(text).ok()?.get_ref()).ok()
}

/// The default of an option, for all nodes if it has a value per node. A test checks that every
/// default can be read.
pub(crate) fn default_scalar(setting: &Setting) -> Option<Scalar> {
    // Each of 10,000 backends has several defaults.
    static DEFAULTS: LazyLock<Vec<Option<Scalar>>> = LazyLock::new(|| {
        let read = |setting: &&Setting| match (setting.absent, setting.kind) {
            (Absent::Default(text), Kind::PerNode(&kind) | kind) => parse_scalar(kind, text),
            (Absent::Required(_) | Absent::Optional(_) | Absent::Commented(_), _) => None,
        };
        SETTINGS.iter().map(read).collect()
    });
    DEFAULTS[setting.position].clone()
}
