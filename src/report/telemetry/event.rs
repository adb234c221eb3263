//! All events that the daemon reports, in one table.
//!
//! Names and fields of events are a public interface: scripts and alerts depend on them. Other log messages are for
//! finding errors and may change at any time.

use std::time::Duration;

use tracing::Level;

use chinthe_core::{Phases, Transition, VipState};

/// The `tracing` target of events. `CHINTHE_LOG` can select it like a module.
pub(super) const EVENTS: &str = "chinthe::event";

/// The description of an event.
#[derive(Debug)]
pub struct EventDescription {
    /// `noun.verb`.
    pub name: &'static str,
    /// `WARN` and `ERROR` need an operator's attention.
    pub level: Level,
    /// The fields, in this order. A field without a value is left out.
    pub fields: &'static [&'static str],
    /// What has happened.
    pub meaning: &'static str,
}

macro_rules! events {
    ($($level:ident $name:literal $variant:ident($($field:ident: $type:ty),*) $meaning:literal;)*) => {
        /// The descriptions of all events.
        pub static VOCABULARY: &[EventDescription] = &[$(EventDescription {
            name: $name,
            level: Level::$level,
            fields: &[$(stringify!($field)),*],
            meaning: $meaning,
        }),*];

        /// An event with its fields.
        #[derive(Debug, Clone, Copy, PartialEq)]
        #[allow(missing_docs, reason = "fields of the same name have the same meaning in all events")]
        pub enum Event<'a> {
            $(#[doc = $meaning] $variant { $($field: $type),* },)*
        }

        impl Event<'_> {
            /// Writes the event to the log and to the event stream.
            pub fn emit(self) {
                match self {
                    $(Self::$variant { $($field),* } => {
                        tracing::event!(target: EVENTS, Level::$level, $($field,)* $name);
                    })*
                }
            }
        }
    };
}

events! {
    INFO "node.started" NodeStarted(node: &'a str, version: &'a str, cluster: &'a str, address: &'a str, config: &'a str)
        "The daemon has started.";
    INFO "node.ready" NodeReady(node: &'a str)
        "The node can serve: it listens, has checked all backends and has received its peers' state.";
    WARN "node.not_ready" NodeNotReady(node: &'a str)
        "The node can't serve any more.";
    WARN "node.moved" NodeMoved(node: &'a str, from: &'a str, to: &'a str)
        "The machine has lost the node's address, or has it again: the node uses another one.";
    WARN "node.late" NodeLate(late_ms: f64, more: u64)
        "The control loop woke up late: the host did not let the daemon run in time.";
    INFO "node.upgraded" NodeUpgraded(node: &'a str, from: &'a str, to: &'a str)
        "A new daemon has replaced the old one, which finishes its open connections.";
    INFO "node.stopping" NodeStopping(node: &'a str)
        "The node was asked to stop and hands over its VIPs.";
    INFO "node.stopped" NodeStopped(node: &'a str)
        "The node has stopped and has removed its addresses and rules.";

    INFO "config.reloaded" ConfigReloaded(config: &'a str, changed: &'a str, by: &'a str)
        "The daemon has read its configuration again and uses it.";
    ERROR "config.reload_failed" ConfigReloadFailed(error: &'a str, by: &'a str)
        "The new configuration has errors, or a new daemon has failed. The old one stays in use.";

    INFO "vip.candidate" VipCandidate(vip: &'a str, from: &'a str, to: &'a str, cause: &'a str, priority: u8, term: u32)
        "This node can hold the VIP now.";
    INFO "vip.withdrawn" VipWithdrawn(vip: &'a str, from: &'a str, to: &'a str, cause: &'a str, priority: u8, term: u32)
        "This node can't hold the VIP any more.";
    INFO "vip.acquired" VipAcquired(vip: &'a str, from: &'a str, to: &'a str, cause: &'a str, priority: u8, term: u32, detect_ms: Option<f64>, elect_ms: Option<f64>, assign_ms: Option<f64>)
        "This node holds the VIP: the kernel has the address.";
    INFO "failover.complete" FailoverComplete(vip: &'a str, cause: &'a str, term: u32, detect_ms: f64, elect_ms: f64, assign_ms: f64, announce_ms: f64, total_ms: f64, trace_id: &'a str)
        "This node has announced a VIP that it took over. The total begins with the old holder's last message.";
    INFO "vip.released" VipReleased(vip: &'a str, from: &'a str, to: &'a str, cause: &'a str, priority: u8, term: u32)
        "This node has released the VIP: the address is removed.";
    INFO "vip.moved" VipMoved(vip: &'a str, from: Option<&'a str>, to: &'a str, term: u32, trace_id: &'a str)
        "The VIP has another holder than before. Every node logs this.";
    WARN "vip.conflict" VipConflict(vip: &'a str, source: &'a str, by: &'a str, more: u64)
        "Another node or host uses a VIP that this node holds, detected by ARP or by an advertisement.";
    WARN "vip.address_removed" VipAddressRemoved(vip: &'a str)
        "Another program removed an address of the VIP from the interface. This node adds it again unless that happens repeatedly.";
    WARN "vip.foreign_address" VipForeignAddress(vip: &'a str, address: &'a str, interface: &'a str, removed: bool)
        "Another program, for example keepalived or netplan, has added a VIP's address to this machine or left it there; `removed` is true if this node has removed it.";

    INFO "member.joined" MemberJoined(member: &'a str, address: &'a str, state: &'a str)
        "This node has received the first message from a new member.";
    INFO "member.returned" MemberReturned(member: &'a str, from: &'a str)
        "A member that was dead or had left sends messages again.";
    WARN "member.dead" MemberDead(member: &'a str)
        "A member has been silent for too long, or its guard has reported its end.";
    INFO "member.left" MemberLeft(member: &'a str)
        "A member has stopped in an orderly way.";

    INFO "backend.up" BackendUp(service: &'a str, backend: &'a str, from: &'a str)
        "This node's health checks of the backend succeed.";
    WARN "backend.down" BackendDown(service: &'a str, backend: &'a str, from: &'a str, reason: Option<&'a str>)
        "This node's health checks of the backend fail.";
    INFO "backend.unknown" BackendUnknown(service: &'a str, backend: &'a str, from: &'a str)
        "An operator has stopped the health checks of the backend.";
    INFO "backend.resolved" BackendResolved(service: &'a str, backend: &'a str, name: &'a str, addresses: &'a str)
        "The lookup of the backend's name has found these addresses: for the first time, other ones than before, or again after it had failed.";
    WARN "backend.lookup_failed" BackendLookupFailed(service: &'a str, backend: &'a str, name: &'a str, reason: &'a str)
        "The lookup of the backend's name fails. The last known addresses stay in use.";
    WARN "backend.passed_over" BackendPassedOver(service: &'a str, backend: &'a str, reason: &'a str, more: u64)
        "A connection to the backend failed. The backend gets no others until a health check succeeds.";
    WARN "backend.no_local_port" BackendNoLocalPort(service: &'a str, backend: &'a str, more: u64)
        "All local ports for connections to the backend are in use, so the client gets the next backend. See `net.ipv4.ip_local_port_range`.";
    WARN "service.no_backend" ServiceNoBackend(service: &'a str, more: u64)
        "A client's connection was closed because no backend is usable.";
    WARN "service.full" ServiceFull(service: &'a str, source: Option<&'a str>)
        "The service or the node has as many connections as it may have: further clients wait. `source` is the address that has most of them, if there is one.";
    WARN "service.source_limit" ServiceSourceLimit(service: &'a str, source: &'a str)
        "A client was refused because its address has reached `max_connections_per_source` or `max_rate_per_source`.";

    INFO "check.up" CheckUp(check: &'a str, from: &'a str)
        "A `[[check]]` succeeds.";
    WARN "check.down" CheckDown(check: &'a str, from: &'a str, reason: &'a str)
        "A `[[check]]` fails.";
    WARN "notify.failed" NotifyFailed(vip: &'a str, state: &'a str, reason: &'a str)
        "A command of `notify` has failed, was refused, or was killed.";

    INFO "operator.said" OperatorSaid(of: &'a str, says: &'a str, lasting: &'a str, by: &'a str)
        "An operator has set an override on this node.";
    INFO "operator.adopt" OperatorAdopt(vip: &'a str, undo: bool, by: &'a str)
        "An operator has asked this node to take a VIP from keepalived, or to give it back.";

    ERROR "guard.lost" GuardLost(error: &'a str)
        "The guard has died or hangs. The daemon starts another one.";
    WARN "guard.started" GuardStarted()
        "Another guard has started.";
    WARN "guard.trouble" GuardTrouble(error: &'a str)
        "The guard could not carry out an order, or there is no guard.";
    INFO "fence.up" FenceUp()
        "The fence is on: the kernel blocks the VIPs if the daemon hangs.";
    WARN "fence.missing" FenceMissing(reason: &'a str)
        "The fence is off. If daemon and guard hang together, a VIP ends only with its lease, after a few seconds.";
    INFO "forwarding.up" ForwardingUp()
        "The kernel forwards the connections of services with `forward = \"kernel\"`.";
    WARN "forwarding.missing" ForwardingMissing(reason: &'a str)
        "The kernel does not forward them. This node can't serve.";
    WARN "forwarding.filtered" ForwardingFiltered(chain: &'a str)
        "A chain of the host's firewall drops forwarded packets unless a rule accepts them. `chinthe doctor` shows such a rule.";
    WARN "forwarder.lost" ForwarderLost(error: &'a str)
        "The forwarder has died. The kernel continues to forward, and the daemon starts another forwarder.";
    ERROR "worker.stuck" WorkerStuck()
        "A worker of the proxy hangs. This node can't serve.";
    INFO "worker.turns" WorkerTurns()
        "The worker runs again.";
    WARN "peer.refused" PeerRefused(channel: &'a str, reason: &'a str, from: Option<&'a str>, more: u64)
        "A datagram was dropped: it is forged, replayed or from another cluster.";
    ERROR "peer.name_taken" PeerNameTaken(node: &'a str, address: &'a str, younger: bool)
        "Another node has the same name as this one. The node that started later stops.";
    WARN "gossip.died" GossipDied(restarts: u64)
        "Gossip has failed and is started again. Failovers work without it.";
}

impl<'a> Event<'a> {
    /// The event of a transition of the VIP called `vip`.
    pub fn of_transition(vip: &'a str, transition: &Transition) -> Self {
        let Transition { priority, term, phases, .. } = *transition;
        let (from, to, cause) = (transition.from.as_str(), transition.to.as_str(), transition.cause.as_str());
        match (transition.from, transition.to) {
            (_, VipState::Active) => Self::VipAcquired {
                vip,
                from,
                to,
                cause,
                priority,
                term,
                detect_ms: phases.map(|phases| milliseconds(phases.detect)),
                elect_ms: phases.map(|phases| milliseconds(phases.elect)),
                assign_ms: phases.map(|phases| milliseconds(phases.assign)),
            },
            (VipState::Active, _) => Self::VipReleased { vip, from, to, cause, priority, term },
            (_, VipState::Backup) => Self::VipCandidate { vip, from, to, cause, priority, term },
            (_, VipState::Initialize) => Self::VipWithdrawn { vip, from, to, cause, priority, term },
        }
    }

    /// The event of a complete takeover. `announce` is the time from the kernel's acknowledgement of the address to the
    /// first announcement.
    pub fn of_takeover(
        vip: &'a str,
        transition: &Transition,
        phases: Phases,
        announce: Duration,
        trace_id: &'a str,
    ) -> Self {
        Self::FailoverComplete {
            vip,
            cause: transition.cause.as_str(),
            term: transition.term,
            detect_ms: milliseconds(phases.detect),
            elect_ms: milliseconds(phases.elect),
            assign_ms: milliseconds(phases.assign),
            announce_ms: milliseconds(announce),
            total_ms: milliseconds(phases.detect + phases.elect + phases.assign + announce),
            trace_id,
        }
    }
}

/// A duration in milliseconds, to the microsecond.
pub fn milliseconds(duration: Duration) -> f64 {
    duration.as_micros() as f64 / 1000.0
}
