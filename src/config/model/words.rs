//! The words that options accept, each with its variant of an enum.

use chinthe_core::{Placement, ProbeMethod};

use super::file::FromScalar;
use super::values::Scalar;
use super::{Access, Balance, ConnectionLog, Detail, Family, Forward, ProxyHeader, Transport};

/// An enum whose variants are words in the file.
pub(super) trait Word {
    /// In the order of the documentation.
    const WORDS: &[&str];

    fn word(self) -> &'static str;
}

macro_rules! words {
    ($($type:ty: $($word:literal => $variant:ident),*;)*) => {$(
        impl Word for $type {
            const WORDS: &[&str] = &[$($word),*];

            fn word(self) -> &'static str {
                match self { $(Self::$variant => $word),* }
            }
        }

        impl FromScalar for $type {
            fn from_scalar(scalar: &Scalar) -> Option<Self> {
                match scalar { $(Scalar::Text(text) if text == $word => Some(Self::$variant),)* _ => None }
            }
        }
    )*};
}

words! {
    QuorumKind: "none" => None, "majority" => Majority;
    Access: "metrics" => Metrics, "read" => Read, "write" => Write;
    Detail: "full" => Full, "holder" => Holder, "aggregate" => Aggregate;
    Placement: "address" => Address, "spread" => Spread;
    Active: "holder" => Holder, "all" => All;
    SpreadBy: "connection" => Connection, "source" => Source;
    Announce: "arp" => Arp, "route" => Route;
    ProbeMethod: "address" => Arp, "none" => Timeout;
    VrrpMode: "multicast" => Multicast, "unicast" => Unicast;
    Transport: "tcp" => Tcp, "udp" => Udp;
    Forward: "proxy" => Proxy, "kernel" => Kernel;
    Balance: "roundrobin" => RoundRobin, "leastconn" => LeastConnections, "source" => Source, "first" => First, "random" => Random;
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
}

impl FromScalar for Facility {
    fn from_scalar(scalar: &Scalar) -> Option<Self> {
        let Scalar::Text(text) = scalar else {
            return None;
        };
        Self::WORDS
            .iter()
            .position(|word| word == text)
            .map(|number| Self(number as u8))
    }
}
