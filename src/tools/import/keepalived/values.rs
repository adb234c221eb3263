//! Single values of keepalived.conf.

use std::net::IpAddr;
use std::time::Duration;

use chinthe_model::Weight;

use crate::input::line::Line;
use crate::input::words::Word;

pub(super) fn read_version(statement: &Line, default: u8) -> u8 {
    match statement.argument() {
        "2" => 2,
        "3" => 3,
        _ => default,
    }
}

/// Parses seconds such as `2` or `0.25`, rounded down to milliseconds. Zero is not valid.
pub(super) fn parse_seconds(text: &str) -> Option<Duration> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let is_number = |text: &str| text.bytes().all(|b| b.is_ascii_digit());
    if whole.is_empty() || !is_number(whole) || !is_number(fraction) {
        return None;
    }
    let milliseconds = format!("{:0<3}", fraction.get(..fraction.len().min(3))?)
        .parse::<u64>()
        .ok()?;
    let whole = whole
        .parse::<u64>()
        .ok()
        .filter(|whole| *whole <= 1_000_000)?;
    Some(Duration::from_millis(whole * 1000 + milliseconds)).filter(|duration| !duration.is_zero())
}

/// Parses the words after the keyword `weight`: `2`, `-2` or `2 reverse`.
pub(super) fn parse_weight(words: &[Word]) -> Option<Weight> {
    let weight = words
        .first()?
        .text
        .parse::<i16>()
        .ok()
        .filter(|weight| (-254..=254).contains(weight))?;
    let reverse = match &words[1..] {
        [] => false,
        [word] if matches!(&*word.text, "reverse" | "noreverse") => word.text == "reverse",
        _ => return None,
    };
    Some(Weight { weight, reverse })
}

/// Parses an address that a node can have.
pub(super) fn parse_host(text: &str) -> Option<IpAddr> {
    text.parse::<IpAddr>()
        .ok()
        .filter(|ip| !ip.is_unspecified() && !ip.is_multicast())
}

/// The address without its prefix length.
pub(crate) fn without_prefix(address: &str) -> &str {
    address.split('/').next().unwrap_or(address)
}
