//! The host's ephemeral ports, and the part of them that the proxy binds by number.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::ops::RangeInclusive;

/// The kernel's default of `net.ipv4.ip_local_port_range`.
const DEFAULT_RANGE: RangeInclusive<u16> = 32_768..=60_999;

/// The kernel's settings for ephemeral ports. They apply to IPv6, too.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PortRange {
    /// `net.ipv4.ip_local_port_range`.
    all: RangeInclusive<u16>,
    /// `net.ipv4.ip_local_reserved_ports`.
    reserved: Vec<RangeInclusive<u16>>,
}

impl Default for PortRange {
    fn default() -> Self {
        Self::parse("", "")
    }
}

impl PortRange {
    /// Reads the settings of this network namespace. `None` if `/proc` is hidden, or no file
    /// descriptor is free.
    pub(crate) fn read() -> Option<Self> {
        let read = |name| fs::read_to_string(format!("/proc/sys/net/ipv4/{name}")).ok();
        Some(Self::parse(
            &read("ip_local_port_range")?,
            &read("ip_local_reserved_ports")?,
        ))
    }

    /// `all` has the form `32768 60999`, and `reserved` the form `8080,9000-9009`.
    pub(super) fn parse(all: &str, reserved: &str) -> Self {
        let ports = |text: &str| {
            let mut ends = text.split(['-', ' ', '\t']).map(str::parse::<u16>);
            let first = ends.next()?.ok()?;
            let last = ends.next().unwrap_or(Ok(first)).ok()?;
            Some(first..=last)
        };
        Self {
            all: ports(all.trim()).unwrap_or(DEFAULT_RANGE),
            reserved: reserved.trim().split(',').filter_map(ports).collect(),
        }
    }

    /// The ports that are not reserved.
    pub(crate) fn usable(&self) -> impl Iterator<Item = u16> {
        let is_reserved = |port: &u16| self.reserved.iter().any(|ports| ports.contains(port));
        self.all.clone().filter(move |port| !is_reserved(port))
    }

    /// Whether `connect` chooses this port only after it has found all ports of the other parity in
    /// use (`__inet_hash_connect` in Linux). With the default range that search takes 2 ms.
    pub(super) fn is_searched_last(&self, port: u16) -> bool {
        port % 2 != self.all.start() % 2
    }
}

/// The ports that the proxy binds by number, for all backends and workers together.
///
/// While a bound port is in use or in `TIME_WAIT`, the kernel chooses it for no `connect` of any
/// program. So the set has only ports that the kernel searches last, and at most half of all.
#[derive(Debug)]
pub(super) struct PortSet {
    pub(super) range: PortRange,
    /// The number of ports in the range that are not reserved.
    pub(super) usable: usize,
    /// In a random order, which makes them hard to guess (RFC 6056). All backends begin with the
    /// first one, so that few different ports are bound.
    pub(super) ports: Vec<u16>,
}

impl PortSet {
    pub(super) fn new(range: PortRange) -> Self {
        let mut ports: Vec<u16> = range.usable().collect();
        let usable = ports.len();
        ports.retain(|port| range.is_searched_last(*port));
        ports.truncate(usable / 2);
        let random = RandomState::new();
        for last in 1..ports.len() {
            ports.swap(last, random.hash_one(last) as usize % (last + 1));
        }
        Self {
            range,
            usable,
            ports,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bound_ports(all: &str, reserved: &str) -> Vec<u16> {
        let mut ports = PortSet::new(PortRange::parse(all, reserved)).ports;
        ports.sort_unstable();
        ports
    }

    #[test]
    fn the_set_has_at_most_half_of_the_usable_ports_and_no_reserved_one() {
        assert_eq!(bound_ports("2000\t2007\n", "\n"), [2001, 2003, 2005, 2007]);
        assert_eq!(bound_ports("2001\t2005\n", "\n"), [2002, 2004]);
        assert_eq!(
            bound_ports("2000\t2009\n", "80,2001,2004-2007\n"),
            [2003, 2009]
        );
        assert_eq!(bound_ports("2000\t2005\n", "2000,2002\n"), [2001, 2003]);
        assert!(bound_ports("2000\t2000\n", "\n").is_empty());
        assert_eq!(bound_ports("", "").len(), 14_116);
    }
}
