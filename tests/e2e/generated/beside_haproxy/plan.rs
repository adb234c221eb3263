//! The options, the clients and the event that a seed chooses.

use std::time::Duration;

/// A `maxconn` that the clients never reach.
pub(super) const HIGH_LIMIT: usize = 1000;

/// The interval of a health check that doesn't come again within a run.
pub(super) const SLOW_CHECK: Duration = Duration::from_secs(60);

/// The number of a backend's machine, from 1 on.
pub(super) type Host = u8;

/// Everything that a seed determines for one section. `None` leaves a line out of haproxy.cfg.
///
/// The sections of a file have the same event, layout, global options, traffic and hosts.
#[derive(Debug, Clone)]
pub(super) struct Plan {
    pub(super) event: Event,
    /// Whether chinthe is upgraded shortly before the event. haproxy keeps running.
    pub(super) upgrades: bool,
    /// The ports of this section.
    pub(super) own_ports: &'static [u16],
    /// Whether its clients send a PROXY header.
    pub(super) accepts_proxy: bool,
    pub(super) transfers: Vec<Transfer>,
    pub(super) balance: Balance,
    pub(super) layout: Layout,
    pub(super) naming: Naming,
    pub(super) threads: u8,
    pub(super) limits: Limits,
    pub(super) timeouts: Timeouts,
    pub(super) retries: Option<u8>,
    pub(super) redispatches: bool,
    pub(super) check: Option<Check>,
    pub(super) traffic: Traffic,
    /// The servers at the start. The event happens to the first one.
    pub(super) servers: Vec<Server>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    Nothing,
    /// The server's program ends.
    Refuses,
    /// The server's program ends, and listens again before a second health check can fail.
    Restarts,
    /// The server's machine answers nothing any more.
    Dies,
    /// The server's machine answers again before a second health check can fail.
    Pauses,
    /// The only server's machine answers nothing for this time. Its clients are patient.
    PausesFor(Duration),
    /// The SYN of one connection to the server is lost.
    LosesPacket,
    /// The server's program starts for the first time.
    Returns,
    /// Only the port of the health check closes, as when a database loses its role.
    FailsCheck,
    /// The port of the health check opens for the first time.
    PassesCheck,
    Drain,
    Reload(Change),
}

/// What a reload changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Nothing,
    Weight,
    AddsServer,
    RemovesServer,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Balance {
    RoundRobin,
    StaticRoundRobin,
    LeastConnections,
    First,
    Random,
    Source,
    ConsistentSource,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    Listen,
    FrontendAndBackend,
    /// One section has two ports, which lead to one port of the servers.
    TwoPorts,
    /// One section has two ports, and its servers have no port of their own.
    TwoKeptPorts,
    /// Two sections have the same servers, each with another port.
    TwoSections,
}

/// How haproxy.cfg refers to a server. A name has two IPv4 addresses and one IPv6 address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Naming {
    Address(Family),
    Name,
    /// A name behind `ipv4@` or `ipv6@`.
    Prefix(Family),
    /// A name with `resolve-prefer`.
    Preference(Family),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Family {
    Ipv4,
    Ipv6,
}

/// The values of `maxconn`, except those of servers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    pub(super) process: Option<usize>,
    pub(super) section: Option<usize>,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Timeouts {
    pub(super) connect: Duration,
    pub(super) queue: Option<Duration>,
    /// `timeout client` and `timeout server`.
    pub(super) idle: Duration,
}

/// The health check, and the options that depend on it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Check {
    pub(super) fall: u32,
    pub(super) rise: u32,
    /// Whether each `server` line has a `port` for its check alone.
    pub(super) has_own_port: bool,
    pub(super) slow_start: Option<Duration>,
    pub(super) closes_when_down: bool,
    pub(super) closes_backups: bool,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Traffic {
    pub(super) has_bursts: bool,
    /// The largest number of client addresses.
    pub(super) sources: usize,
    /// The number of connections that stay open through the event.
    pub(super) pool: usize,
    pub(super) is_pool_idle: bool,
}

/// A stream of bytes in one direction.
#[derive(Debug, Clone, Copy)]
pub(super) struct Transfer {
    pub(super) is_upload: bool,
    pub(super) bytes: usize,
    /// Whether the sender ends with a reset. Otherwise it half-closes, and waits for a receipt.
    pub(super) is_aborted: bool,
    /// Whether the receiver begins to read late.
    pub(super) is_read_slowly: bool,
}

/// A `server` line.
#[derive(Debug, Clone, Copy)]
pub(super) struct Server {
    /// Unique in a section, from 1 on.
    pub(super) id: u8,
    pub(super) host: Host,
    pub(super) weight: u16,
    pub(super) is_backup: bool,
    /// Whether the line's check asks for a role that the host never has.
    pub(super) lacks_role: bool,
    pub(super) limit: Option<usize>,
    /// The interval of its health check.
    pub(super) interval: Duration,
    pub(super) quick_fall: Option<QuickFall>,
    /// The version of the PROXY header that it gets.
    pub(super) header: Option<u8>,
}

/// An option that marks a server as down soon after one failed check. Only a server with a
/// [`SLOW_CHECK`] has one: otherwise luck would decide whose check meets a short event.
#[derive(Debug, Clone, Copy)]
pub(super) enum QuickFall {
    /// `fall 1`.
    AtOnce,
    /// A short `fastinter`.
    FastInterval,
}

/// The weights of a section are small numbers, or multiples of this one.
pub(super) const LARGE_WEIGHT: u16 = 20;

/// The `id` and the host of the server that the event happens to.
pub(super) const AFFECTED: u8 = 1;

/// The `id` and the host of the server that a reload adds.
const ADDED: u8 = 9;

impl Plan {
    /// The ports of all sections.
    pub(super) fn ports(&self) -> &'static [u16] {
        match self.layout {
            Layout::Listen | Layout::FrontendAndBackend => &[8000],
            Layout::TwoPorts | Layout::TwoKeptPorts | Layout::TwoSections => &[8000, 8001],
        }
    }

    pub(super) fn has_low_server_limit(&self) -> bool {
        self.servers.iter().any(|server| is_low(server.limit))
    }

    /// Whether clients can have to wait in the kernel's accept queue.
    pub(super) fn has_low_accept_limit(&self) -> bool {
        is_low(self.limits.process) || is_low(self.limits.section)
    }

    pub(super) fn has_low_limit(&self) -> bool {
        self.has_low_accept_limit() || self.has_low_server_limit()
    }

    /// Whether the affected server is checked again in time for a verdict.
    pub(super) fn gets_verdict(&self) -> bool {
        self.check.is_some() && self.servers[0].interval < SLOW_CHECK
    }

    /// The hosts that clients can fill while each further client still gets a server at once.
    pub(super) fn hosts_to_fill(&self) -> Vec<Host> {
        let is_small = |host: &Host| {
            self.servers
                .iter()
                .any(|server| server.host == *host && is_low(server.limit))
        };
        let (small, large): (Vec<_>, Vec<_>) =
            self.regular_hosts_before().into_iter().partition(is_small);
        // haproxy's `random` queues a client that has drawn a full server.
        let may_wait = self.balance.is_sticky()
            || self.balance == Balance::Random
            || large.is_empty()
            || self.has_low_accept_limit();
        if may_wait { Vec::new() } else { small }
    }

    /// The `server` lines after the event.
    pub(super) fn servers_after(&self) -> Vec<Server> {
        let mut servers = self.servers.clone();
        match self.event {
            Event::Reload(Change::Weight) => servers[0].weight *= 3,
            Event::Reload(Change::AddsServer) => servers.push(Server {
                id: ADDED,
                host: ADDED,
                ..servers[0]
            }),
            Event::Reload(Change::RemovesServer) => servers.retain(|server| server.id != AFFECTED),
            _ => {}
        }
        servers
    }

    /// The host that gains or loses clients through the event.
    pub(super) fn changed_host(&self) -> Host {
        if self.event == Event::Reload(Change::AddsServer) {
            ADDED
        } else {
            AFFECTED
        }
    }

    /// The host of each server that is in service and no backup, before the event.
    pub(super) fn regular_hosts_before(&self) -> Vec<Host> {
        let servers = regular_servers(&self.servers, self.event.brings_server_back());
        servers.iter().map(|server| server.host).collect()
    }

    /// The host of each server that is in service and no backup, after the event.
    pub(super) fn regular_hosts_after(&self) -> Vec<Host> {
        let servers = self.regular_servers_after();
        servers.iter().map(|server| server.host).collect()
    }

    /// The servers that are in service and no backups, after the event.
    pub(super) fn regular_servers_after(&self) -> Vec<Server> {
        regular_servers(&self.servers_after(), self.event.takes_server_out())
    }

    /// Whether a server is in its slow start after the event.
    pub(super) fn has_slow_start(&self) -> bool {
        self.event.brings_server_back()
            && self.check.is_some_and(|check| check.slow_start.is_some())
    }
}

fn regular_servers(servers: &[Server], is_affected_out: bool) -> Vec<Server> {
    servers
        .iter()
        .filter(|server| !server.is_backup && !server.lacks_role && server.weight > 0)
        .filter(|server| !is_affected_out || server.id != AFFECTED)
        .copied()
        .collect()
}

impl Event {
    pub(super) fn takes_server_out(self) -> bool {
        matches!(
            self,
            Self::Refuses
                | Self::Dies
                | Self::FailsCheck
                | Self::Drain
                | Self::Reload(Change::RemovesServer)
        )
    }

    pub(super) fn brings_server_back(self) -> bool {
        matches!(self, Self::Returns | Self::PassesCheck)
    }

    /// Whether the servers or their weights differ afterwards.
    pub(super) fn changes_servers(self) -> bool {
        self.takes_server_out()
            || self.brings_server_back()
            || matches!(self, Self::Reload(Change::Weight | Change::AddsServer))
    }

    /// How much longer than usual the clients wait for their first reply.
    pub(super) fn extra_patience(self) -> Duration {
        match self {
            Self::PausesFor(pause) => pause,
            _ => Duration::ZERO,
        }
    }

    pub(super) fn is_only_for_check(self) -> bool {
        matches!(self, Self::FailsCheck | Self::PassesCheck)
    }

    /// Whether some connects to the server fail or take long.
    pub(super) fn disturbs_connects(self) -> bool {
        matches!(
            self,
            Self::Refuses
                | Self::Restarts
                | Self::Dies
                | Self::Pauses
                | Self::PausesFor(_)
                | Self::LosesPacket
        )
    }
}

impl Balance {
    pub(super) fn is_sticky(self) -> bool {
        matches!(self, Self::Source | Self::ConsistentSource)
    }
}

/// The section that has this port.
pub(super) fn section_at(sections: &[Plan], port: u16) -> &Plan {
    let found = sections.iter().find(|plan| plan.own_ports.contains(&port));
    found.expect("each port has a section")
}

/// Whether the clients can reach this limit.
pub(super) fn is_low(limit: Option<usize>) -> bool {
    limit.is_some_and(|limit| limit < HIGH_LIMIT)
}
