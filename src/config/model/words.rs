//! The words that options accept, each with its variant of an enum.

use std::net::SocketAddr;

use chinthe_model::{Balance, Placement, ProbeMethod, ProxyHeader};
use serde::{Deserialize, Serialize};

use super::endpoint::Endpoint;

/// An enum whose variants are words in the file.
pub(crate) trait Word: Copy {
    /// In the order of the documentation.
    const WORDS: &[&str];

    fn word(self) -> &'static str;

    fn from_word(word: &str) -> Option<Self>;
}

macro_rules! words {
    ($($type:ty: $($word:literal => $variant:ident),*;)*) => {$(
        impl Word for $type {
            const WORDS: &[&str] = &[$($word),*];

            fn word(self) -> &'static str {
                match self { $(Self::$variant => $word),* }
            }

            fn from_word(word: &str) -> Option<Self> {
                match word { $($word => Some(Self::$variant),)* _ => None }
            }
        }
    )*};
}

words! {
    QuorumKind: "none" => None, "majority" => Majority;
    Access: "metrics" => Metrics, "read" => Read, "write" => Write;
    Right: "read" => Read, "register" => Register, "backends" => Backends, "block" => Block, "nodes" => Nodes, "all" => All;
    Detail: "full" => Full, "holder" => Holder, "aggregate" => Aggregate;
    Placement: "address" => Address, "spread" => Spread;
    Active: "holder" => Holder, "all" => All;
    SpreadBy: "connection" => Connection, "source" => Source;
    Announce: "arp" => Arp, "route" => Route;
    ProbeMethod: "address" => Arp, "none" => Timeout;
    VrrpMode: "multicast" => Multicast, "unicast" => Unicast;
    Transport: "tcp" => Tcp, "udp" => Udp;
    Forward: "proxy" => Proxy, "kernel" => Kernel;
    Balance: "roundrobin" => RoundRobin, "leastconn" => LeastConnections, "source" => Source, "first" => First, "random" => Random, "single" => Single;
    OpenConnections: "keep" => Keep, "close" => Close;
    ProxyHeader: "v1" => V1, "v2" => V2;
    ConnectionLog: "none" => None, "connections" => Connections, "tcplog" => Tcplog;
    CheckType: "tcp" => Tcp, "udp" => Udp, "http" => Http, "tls" => Tls, "tls-hello" => TlsHello, "redis" => Redis, "smtp" => Smtp, "mysql" => Mysql,
        "postgres" => Postgres, "exec" => Exec, "agent" => Agent, "none" => None;
    CheckHeader: "v1" => V1, "v2" => V2, "none" => None;
    MysqlLogin: "none" => None, "pre-41" => Pre41, "post-41" => Post41;
    PassesOn: "all" => All, "one" => One;
    Family: "any" => Any, "ipv4" => Ipv4, "ipv6" => Ipv6, "prefer-ipv4" => PreferIpv4, "prefer-ipv6" => PreferIpv6;
}

/// `cluster.quorum`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuorumKind {
    None,
    Majority,
}

/// `vip.active`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Active {
    /// The holder serves all clients.
    Holder,
    /// Each node that could hold the VIP serves a share of the clients.
    All,
}

/// `vip.spread_by`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpreadBy {
    /// A hash of the client's address and port selects the node.
    Connection,
    /// A hash of the client's whole address selects the node.
    Source,
}

/// `vip.announce`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Announce {
    /// The holder answers ARP and neighbour discovery.
    Arp,
    /// A routing daemon announces the addresses of the interface [`TUNNEL`](super::TUNNEL).
    Route,
}

/// `vip.vrrp.mode`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VrrpMode {
    Multicast,
    Unicast,
}

/// `service.when_backend_down` and `service.when_backend_returns`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenConnections {
    Keep,
    Close,
}

/// `service.check.type`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckType {
    Tcp,
    Udp,
    Http,
    Tls,
    TlsHello,
    Redis,
    Smtp,
    Mysql,
    Postgres,
    Exec,
    Agent,
    None,
}

/// `service.check.send_proxy`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckHeader {
    V1,
    V2,
    None,
}

/// `service.check.login`: the logins of `HAProxy`'s `mysql-check`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MysqlLogin {
    /// Nothing is sent.
    None,
    /// The protocol before version 4.1.
    Pre41,
    /// The protocol since version 4.1.
    Post41,
}

/// `service.check.passes_on`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PassesOn {
    All,
    One,
}

/// `log.facility`, as its number: 0 to 23 (RFC 5424 section 6.2.1)
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Facility(pub u8);

impl Word for Facility {
    const WORDS: &[&str] = &[
        "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron", "auth2",
        "ftp", "ntp", "audit", "alert", "cron2", "local0", "local1", "local2", "local3", "local4",
        "local5", "local6", "local7",
    ];

    fn word(self) -> &'static str {
        Self::WORDS[usize::from(self.0)]
    }

    fn from_word(word: &str) -> Option<Self> {
        let number = Self::WORDS.iter().position(|known| *known == word)?;
        Some(Self(number as u8))
    }
}

/// `metrics.detail`
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Detail {
    /// All series on every node.
    #[default]
    Full,
    /// All series on nodes that hold a VIP; only health checks on the others.
    Holder,
    /// No series per backend.
    Aggregate,
}

/// What clients of the admin server may do. Each level includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// Get metrics and health.
    Metrics,
    /// See everything.
    Read,
    /// Make changes.
    Write,
}

/// An entry of `admin.token.may`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Right {
    /// `clients`, `connections`, and the addresses and outputs in status and events.
    Read,
    /// `add` and `remove`.
    Register,
    /// `drain`, `maint`, `ready` and `weight` of backends.
    Backends,
    /// `block` and `unblock`.
    Block,
    /// `drain`, `maint` and `ready` of nodes, and `move`.
    Nodes,
    /// Everything.
    All,
}

impl Right {
    /// All rights, in the order of the documentation.
    pub const ALL: [Self; 6] = [
        Self::Read,
        Self::Register,
        Self::Backends,
        Self::Block,
        Self::Nodes,
        Self::All,
    ];

    /// The word in the file.
    pub fn as_str(self) -> &'static str {
        self.word()
    }
}

/// `service.backend.family`: which addresses of a host name are used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    /// All addresses.
    Any,
    /// Only the IPv4 addresses.
    Ipv4,
    /// Only the IPv6 addresses.
    Ipv6,
    /// The IPv4 addresses, or the IPv6 addresses of a host that has no others.
    PreferIpv4,
    /// The IPv6 addresses, or the IPv4 addresses of a host that has no others.
    PreferIpv6,
}

impl Family {
    /// Selects among the addresses that a lookup of `host` has `found`. Fails, with a sentence for
    /// the operator, if the host has no address of a required family.
    pub fn select(self, host: &str, found: Vec<SocketAddr>) -> Result<Vec<SocketAddr>, String> {
        let (matching, others): (Vec<_>, Vec<_>) = match self {
            Self::Any => return Ok(found),
            Self::Ipv4 | Self::PreferIpv4 => found.into_iter().partition(SocketAddr::is_ipv4),
            Self::Ipv6 | Self::PreferIpv6 => found.into_iter().partition(SocketAddr::is_ipv6),
        };
        match self {
            _ if !matching.is_empty() => Ok(matching),
            Self::PreferIpv4 | Self::PreferIpv6 => Ok(others),
            _ => Err(format!(
                "`{host}` has no address of the family {}",
                self.word()
            )),
        }
    }

    /// The text that identifies the lookups of `name`: `db:5432`, or `db:5432 (ipv4)`. A reload to
    /// another family thus drops the known addresses, as one to another name does.
    pub fn qualify(self, name: &Endpoint) -> String {
        match self {
            Self::Any => name.to_string(),
            _ => format!("{name} ({})", self.word()),
        }
    }
}

/// `service.protocol`
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Transport {
    /// Connections.
    Tcp,
    /// Datagrams. Those of one client address and port go to the same backend.
    Udp,
}

impl Transport {
    /// The word in the file.
    pub fn as_str(self) -> &'static str {
        self.word()
    }

    /// The number in IP packets.
    pub const fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
        }
    }
}

/// `service.forward`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Forward {
    /// The proxy in this program.
    Proxy,
    /// The kernel, only for TCP. Other nodes continue the connections.
    Kernel,
}

/// `service.log`
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum ConnectionLog {
    /// No lines.
    #[default]
    None,
    /// A line with named fields for each finished connection.
    Connections,
    /// A line for each finished connection in `HAProxy`'s format.
    Tcplog,
}
