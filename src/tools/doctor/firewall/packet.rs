//! A packet, and whether it meets the conditions of a firewall rule.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::IpNet;

use super::ruleset::{Condition, Field, Rule};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Answer {
    #[default]
    No,
    Unknown,
    Yes,
}

/// The source address of a packet.
#[derive(Debug, Clone, Copy, Default)]
pub(super) enum Source {
    /// A machine that no rule names.
    #[default]
    Unlisted,
    /// Any other machine. A rule for some sources may apply.
    Any,
    Address(IpAddr),
}

/// The place of a packet in its connection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Step {
    #[default]
    First,
    Reply,
    /// A TCP segment of the client after the reply.
    Later,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Protocol {
    #[default]
    Tcp,
    Udp,
    /// The echo request and reply of ICMP, for both IP versions. Their port is 0.
    Ping,
}

/// A packet of a client's connection. `None` stands for an unknown value.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Packet<'a> {
    pub(super) source: Source,
    /// The input and the output interface.
    pub(super) interface: Option<&'a str>,
    pub(super) exit: Option<&'a str>,
    /// The address that the client has used.
    pub(super) frontend: Option<SocketAddr>,
    pub(super) destination: Option<SocketAddr>,
    /// The connection is for a program on this host, and so has no DNAT.
    pub(super) is_local: bool,
    pub(super) protocol: Protocol,
    pub(super) step: Step,
    pub(super) is_before_conntrack: bool,
}

impl<'a> Packet<'a> {
    /// The first packet from any machine to a program on this host. `protocol` is `tcp`, `udp` or `ping`.
    pub(super) fn to_host(protocol: &str, address: SocketAddr, interface: Option<&'a str>) -> Self {
        Self {
            source: Source::Any,
            interface,
            frontend: Some(address),
            destination: Some(address),
            is_local: true,
            protocol: match protocol {
                "udp" => Protocol::Udp,
                "ping" => Protocol::Ping,
                _ => Protocol::Tcp,
            },
            ..Self::default()
        }
    }

    pub(super) fn reply(&self) -> Self {
        Self {
            source: Source::Address(self.destination.unwrap_or(self.address()).ip()),
            interface: self.exit,
            exit: self.interface,
            destination: None,
            step: Step::Reply,
            ..*self
        }
    }

    /// The address that the client has used; unspecified if it is unknown.
    pub(super) fn address(&self) -> SocketAddr {
        self.frontend.unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into())
    }

    /// The protocol and the port that the client has used.
    pub(super) fn port(&self) -> (&'static str, u16) {
        let protocol = match self.protocol {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
            Protocol::Ping if self.address().is_ipv4() => "icmp",
            Protocol::Ping => "icmpv6",
        };
        (protocol, self.address().port())
    }

    /// Whether the packet meets all conditions of a rule.
    pub(super) fn matches(&self, rule: &Rule) -> Answer {
        let best = if rule.has_unknown_words {
            Answer::Unknown
        } else {
            Answer::Yes
        };
        let answers = rule
            .conditions
            .iter()
            .map(|condition| self.meets(condition));
        answers.fold(best, Ord::min)
    }

    pub(super) fn meets(&self, condition: &Condition) -> Answer {
        let mut has_value = Some(false);
        for value in &condition.values {
            match self.has(condition.field, value) {
                Some(true) => {
                    has_value = Some(true);
                    break;
                }
                Some(false) => {}
                // Don't read the rest of a long blocklist.
                None if condition.field == Field::Source && matches!(self.source, Source::Any) => {
                    return Answer::Unknown;
                }
                None => has_value = None,
            }
        }
        match has_value {
            None => Answer::Unknown,
            Some(has_value) if has_value == condition.is_negated => Answer::No,
            Some(_) => Answer::Yes,
        }
    }

    /// Whether a field has this value; `None` if that is unknown.
    fn has(&self, field: Field, value: &str) -> Option<bool> {
        let has_port = |address: SocketAddr| {
            let (first, last) = value.split_once(['-', ':']).unwrap_or((value, value));
            let ports = first.parse::<u16>().ok()?..=last.parse().ok()?;
            Some(ports.contains(&address.port()))
        };
        let has_name = |interface: &str| match value.strip_suffix(['*', '+']) {
            Some(prefix) => interface.starts_with(prefix),
            None => interface == value,
        };
        Some(match field {
            Field::Source => self.has_source(network(value))?,
            Field::Destination => network(value)?.contains(&self.destination?.ip()),
            Field::OriginalDestination => network(value)?.contains(&self.frontend?.ip()),
            Field::IcmpType => match (value, self.address().is_ipv4()) {
                ("echo-request", _) | ("8" | "8/0", true) | ("128" | "128/0", false) => {
                    self.step != Step::Reply
                }
                ("echo-reply", _) | ("0" | "0/0", true) | ("129" | "129/0", false) => {
                    self.step == Step::Reply
                }
                ("any", _) => true,
                // nft(8) lists a range with numbers.
                _ if value.contains('-')
                    && value.starts_with(|first: char| first.is_ascii_digit()) =>
                {
                    return None;
                }
                _ => false,
            },
            Field::Port | Field::OriginalPort if self.protocol == Protocol::Ping => return None,
            Field::Port => has_port(self.destination?)?,
            Field::OriginalPort => has_port(self.frontend?)?,
            Field::Interface => value != "lo" && has_name(self.interface?),
            Field::Exit => has_name(self.exit?),
            Field::Property => self.has_property(&value.to_lowercase())?,
            Field::Conntrack if self.is_before_conntrack => return None,
            Field::Conntrack => match value.to_lowercase().as_str() {
                "new" => self.step == Step::First,
                "established" => self.step != Step::First,
                "original" => self.step != Step::Reply,
                "reply" => self.step == Step::Reply,
                "dnat" => !self.is_local,
                "snat" => !self.is_local && self.step != Step::First,
                "related" | "invalid" | "untracked" => false,
                _ => return None,
            },
        })
    }

    /// `network` is `None` for another kind of value, such as the name of an ipset.
    fn has_source(&self, network: Option<IpNet>) -> Option<bool> {
        match self.source {
            Source::Address(address) => Some(network?.contains(&address)),
            _ if network.is_some_and(|network| network.prefix_len() == 0) => Some(true),
            Source::Unlisted => Some(false),
            Source::Any => network?.addr().is_loopback().then_some(false),
        }
    }

    fn has_property(&self, name: &str) -> Option<bool> {
        let is_multicast = self.address().ip().is_multicast();
        let is_for_own_address = self.is_local && self.step != Step::Reply && !is_multicast;
        Some(match name {
            "tcp" | "6" => self.protocol == Protocol::Tcp,
            "udp" | "17" => self.protocol == Protocol::Udp,
            "icmp" | "1" => self.port().0 == "icmp",
            "icmpv6" | "ipv6-icmp" | "58" => self.port().0 == "icmpv6",
            "syn" => self.protocol == Protocol::Tcp && self.step == Step::First,
            "ipv4" => self.frontend?.is_ipv4(),
            "ipv6" => self.frontend?.is_ipv6(),
            "local" => is_for_own_address,
            "multicast" => is_multicast,
            // Such a packet has the packet type `unicast`, but not the address type `unicast`.
            "unicast" if is_for_own_address => return None,
            "host" | "unicast" => !is_multicast,
            _ => false,
        })
    }
}

/// Reads an address, or a network with its prefix length.
pub(super) fn network(text: &str) -> Option<IpNet> {
    let address = text.parse::<IpAddr>().map(IpNet::from);
    address.ok().or_else(|| text.parse().ok())
}
