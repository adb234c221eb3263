//! All events that the daemon reports, in one table.
//!
//! Names and fields of events are a public interface: scripts and alerts depend on them. Other log
//! messages are for finding errors and may change at any time.

use std::time::Duration;

use serde_json::{Map, Value};
use tracing::Level;

use chinthe_config::Confidential;
use chinthe_core::{TakeoverPhases, Transition, VipState};

/// The `tracing` target of events. `CHINTHE_LOG` can select it like a module.
pub(super) const EVENTS: &str = "chinthe::event";

/// The name of the event that reports a storm.
pub(super) const LEFT_OUT: &str = "events.left_out";

/// How the names of the events about blocks begin.
pub(super) const BLOCKS: &str = "client.";

/// The field with the name of an event's node. In the timeline each event has it.
pub(super) const NODE: &str = "node";
/// The field with the nodes that have reported an event alike. Only a line of the timeline has it.
pub(super) const NODES: &str = "nodes";

/// The field with the brief wording of an event's confidential field. No log and no reader shows it.
pub(super) const BRIEF: &str = "brief";

/// The type of an event's field. An event has one [`Confidential`] field at most.
trait Field<'a>: Copy {
    const IS_CONFIDENTIAL: bool = false;
    type Value;

    fn value(self) -> Self::Value;

    fn brief(self) -> Option<&'a str> {
        None
    }
}

macro_rules! public_fields {
    ($($type:ty),*) => {$(
        impl<'a> Field<'a> for $type {
            type Value = Self;

            fn value(self) -> Self {
                self
            }
        }
    )*};
}

public_fields!(&'a str, bool, u8, u32, u64, f64);

impl<'a> Field<'a> for &'a Confidential {
    const IS_CONFIDENTIAL: bool = true;
    type Value = &'a str;

    fn value(self) -> &'a str {
        self
    }

    fn brief(self) -> Option<&'a str> {
        Some(Confidential::brief(self))
    }
}

impl<'a, T: Field<'a>> Field<'a> for Option<T> {
    const IS_CONFIDENTIAL: bool = T::IS_CONFIDENTIAL;
    type Value = Option<T::Value>;

    fn value(self) -> Self::Value {
        self.map(T::value)
    }

    fn brief(self) -> Option<&'a str> {
        self.and_then(T::brief)
    }
}

/// The description of an event.
#[derive(Debug)]
pub struct EventDescription {
    /// The event's name, in the form `noun.verb`.
    pub name: &'static str,
    /// The log level. `WARN` and `ERROR` need an operator's attention.
    pub level: Level,
    /// The names of the event's fields, in their order in the log. A field without a value is left
    /// out.
    pub fields: &'static [&'static str],
    /// What has happened, for the documentation.
    pub meaning: &'static str,
    /// The template of the event's sentence in the log and on the status page. `{field}` is a
    /// field's value; a part in `[…]` is left out if its field has none. The timeline replaces
    /// `This node` at the beginning with the node's name.
    sentence: &'static str,
    /// Whether the field with this name is only for readers with the right `read`.
    pub(super) is_confidential: fn(&str) -> bool,
}

impl EventDescription {
    /// The description of the event called `name`. `None` for an event of a newer version.
    pub(super) fn of(name: &str) -> Option<&'static Self> {
        VOCABULARY.iter().find(|known| known.name == name)
    }

    /// The sentence for an event with these fields. Names are in backquotes.
    pub fn sentence(&self, fields: &Map<String, Value>) -> String {
        let fill = |part: &str| -> Option<String> {
            let piece = |(index, piece): (usize, &str)| match fields.get(piece) {
                _ if index % 2 == 0 => Some(piece.to_owned()),
                Some(Value::String(word))
                    if matches!(piece, "cause" | "reason") && !self.fields.contains(&"by") =>
                {
                    Some(in_words(word))
                }
                Some(Value::String(text)) => Some(text.clone()),
                other => other.map(Value::to_string),
            };
            part.split(['{', '}']).enumerate().map(piece).collect()
        };
        let template = if fields.contains_key(NODE) {
            self.sentence.replacen("This node", "`{node}`", 1)
        } else {
            self.sentence.to_owned()
        };
        template.split(['[', ']']).filter_map(fill).collect()
    }
}

/// Turns the value of a field `cause` or `reason`, such as `link_down`, into words for a sentence.
fn in_words(value: &str) -> String {
    match value {
        "drain_timeout" => "their `drain_timeout` is over".into(),
        "drain_command" => "an operator drained the node 5 minutes ago".into(),
        "own_clients" => "clients on the node could not reach the new holder for 5 minutes".into(),
        "node_stop" => "the node stops".into(),
        "resignation" => "the holder has handed it over".into(),
        "holder_silent" => "the holder has stopped answering".into(),
        "moved" => "an operator has moved it".into(),
        "drain" => "an operator drains the node".into(),
        "ineligible" => "the node is not ready, or something that the VIP tracks fails".into(),
        _ if value.contains(' ') => value.into(),
        _ => value.replace('_', " "),
    }
}

macro_rules! events {
    ($($level:ident $name:literal $variant:ident($($field:ident: $type:ty),*) $meaning:literal => $sentence:literal;)*) => {
        /// The descriptions of all events.
        pub static VOCABULARY: &[EventDescription] = &[$(EventDescription {
            name: $name,
            level: Level::$level,
            fields: &[$(stringify!($field)),*],
            meaning: $meaning,
            sentence: $sentence,
            is_confidential: {
                #[allow(unused, clippy::extra_unused_lifetimes, reason = "some events have no fields")]
                fn test<'a>(name: &str) -> bool {
                    $(name == stringify!($field) && <$type as Field<'a>>::IS_CONFIDENTIAL ||)* false
                }
                test
            },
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
                        let brief: Option<&str> = None$(.or(Field::brief($field)))*;
                        tracing::event!(target: EVENTS, Level::$level, $($field = Field::value($field),)* brief, $name);
                    })*
                }
            }
        }
    };
}

events! {
    INFO "node.started" NodeStarted(node: &'a str, version: &'a str, cluster: &'a str, address: &'a str, config: &'a str)
        "The daemon has started."
        => "`{node}` has started with version {version}.";
    INFO "node.ready" NodeReady(node: &'a str)
        "The node can serve: it listens, has checked all backends and has received its peers' state."
        => "`{node}` can serve.";
    WARN "node.not_ready" NodeNotReady(node: &'a str)
        "The node can't serve any more."
        => "`{node}` can't serve any more.";
    WARN "node.address_changed" NodeAddressChanged(node: &'a str, from: &'a str, to: &'a str)
        "The machine has lost the node's address, or has it again: the node uses another one."
        => "`{node}` uses the address {to} instead of {from}.";
    WARN "node.late" NodeLate(late_ms: f64, suppressed: u64)
        "The control loop woke up late: the host did not let the daemon run in time."
        => "The control loop woke up {late_ms} ms late.";
    INFO "node.upgraded" NodeUpgraded(node: &'a str, from: &'a str, to: &'a str)
        "A new daemon has replaced the old one, and takes its open connections over."
        => "A new daemon of `{node}` has taken over, with version {to}.";
    INFO "node.stopping" NodeStopping(node: &'a str)
        "The node was asked to stop and hands over its VIPs."
        => "`{node}` stops and hands over its VIPs.";
    INFO "node.stopped" NodeStopped(node: &'a str)
        "The node has stopped and has removed its addresses and rules."
        => "`{node}` has stopped.";

    INFO "config.reloaded" ConfigReloaded(config: &'a str, changed: &'a Confidential, by: &'a str)
        "The daemon has read its configuration again and uses it."
        => "The configuration was read again. Changes: {changed} (by {by}).";
    INFO "secret.changed" SecretChanged(uses: &'a str, accepts: Option<&'a str>, by: &'a str)
        "A reload has changed the secrets, as each of the three steps of a rotation does. The values only identify the secrets."
        => "The secret {uses} is in use[ on {nodes}][, and {accepts} is accepted] (by {by}).";
    ERROR "config.reload_failed" ConfigReloadFailed(error: &'a Confidential, by: &'a str)
        "The new configuration has errors, or a new daemon has failed. The old one stays in use."
        => "A reload has failed: {error}.";

    INFO "vip.candidate" VipCandidate(vip: &'a str, from: &'a str, to: &'a str, cause: &'a str, priority: u8, term: u32)
        "This node can hold the VIP now."
        => "This node can hold `{vip}`.";
    INFO "vip.withdrawn" VipWithdrawn(vip: &'a str, from: &'a str, to: &'a str, cause: &'a str, priority: u8, term: u32)
        "This node can't hold the VIP any more."
        => "This node can't hold `{vip}` any more (cause: {cause}).";
    INFO "vip.priority" VipPriority(vip: &'a str, from: u8, to: u8)
        "This node's effective priority for the VIP has changed, for example because a tracked check fails."
        => "The priority for `{vip}`[ on {nodes}] has changed from {from} to {to}.";
    INFO "vip.acquired" VipAcquired(vip: &'a str, from: &'a str, to: &'a str, cause: &'a str, priority: u8, term: u32, detect_ms: Option<f64>, elect_ms: Option<f64>, assign_ms: Option<f64>)
        "This node holds the VIP: the kernel has the address."
        => "This node holds `{vip}` (cause: {cause}).";
    INFO "failover.complete" FailoverComplete(vip: &'a str, cause: &'a str, term: u32, detect_ms: f64, elect_ms: f64, assign_ms: f64, announce_ms: f64, total_ms: f64, trace_id: &'a str, lost_connections: Option<&'a str>)
        "This node has announced a VIP that it took over. The total begins with the old holder's last message. If that node has died, `lost_connections` has its last count of open connections for each service."
        => "The takeover of `{vip}` took {total_ms} ms.[ Open connections of the dead node: {lost_connections}.]";
    INFO "vip.released" VipReleased(vip: &'a str, from: &'a str, to: &'a str, cause: &'a str, priority: u8, term: u32)
        "This node has released the VIP: the address is removed."
        => "This node has released `{vip}` (cause: {cause}).";
    INFO "vip.moved" VipMoved(vip: &'a str, from: &'a str, to: &'a str, term: u32, trace_id: &'a str)
        "The VIP has another holder than before. Every node logs this."
        => "`{vip}` has moved[ from `{from}`] to `{to}`.";
    WARN "vip.conflict" VipConflict(vip: &'a str, source: &'a str, by: &'a str, suppressed: u64)
        "Another node or host uses a VIP that this node holds, detected by ARP or by an advertisement."
        => "`{by}` also uses `{vip}`.";
    WARN "vip.connections_cut" VipConnectionsCut(vip: &'a str, service: Option<&'a str>, connections: u64, reason: &'a str)
        "The time for draining is over, so this former holder has reset the connections of a service, or else those at `local_ports`. `reason` is `drain_timeout`, `drain_command`, `own_clients` or `node_stop`."
        => "This node has reset the connections that remained at `{vip}`[ for `{service}`], {connections} in all: {reason}.";
    WARN "vip.address_removed" VipAddressRemoved(vip: &'a str)
        "Another program removed an address of the VIP from the interface. This node adds it again unless that happens repeatedly."
        => "Another program has removed an address of `{vip}`.";
    WARN "vip.foreign_address" VipForeignAddress(vip: &'a str, address: &'a str, interface: &'a str, removed: bool)
        "Another program, for example keepalived or netplan, has added a VIP's address to this machine or left it there; `removed` is true if this node has removed it."
        => "Another program has put {address} of `{vip}` on `{interface}`.";

    INFO "member.joined" MemberJoined(member: &'a str, address: &'a str, state: &'a str)
        "This node has received the first message from a node that has started after it."
        => "`{member}` ({address}) has joined.";
    INFO "member.returned" MemberReturned(member: &'a str, from: &'a str)
        "A node that was dead or had left sends messages again."
        => "`{member}` has returned.";
    INFO "member.restarted" MemberRestarted(member: &'a str)
        "A node has a new daemon, although it has neither left nor been silent for long: after a crash, or after an upgrade."
        => "`{member}` has a new daemon.";
    WARN "member.dead" MemberDead(member: &'a str)
        "A node has been silent for too long, or its guard has reported its end."
        => "`{member}` is unreachable.";
    INFO "member.left" MemberLeft(member: &'a str)
        "A node has stopped in an orderly way."
        => "`{member}` has left.";

    INFO "backend.up" BackendUp(service: &'a str, backend: &'a str, from: &'a str)
        "This node's health checks of the backend succeed."
        => "`{service}/{backend}` is up[ on {nodes}].";
    WARN "backend.down" BackendDown(service: &'a str, backend: &'a str, from: &'a str, reason: Option<&'a Confidential>)
        "This node's health checks of the backend fail."
        => "`{service}/{backend}` is down[ on {nodes}][: {reason}].";
    INFO "backend.unknown" BackendUnknown(service: &'a str, backend: &'a str, from: &'a str)
        "An operator has stopped the health checks of the backend."
        => "`{service}/{backend}` is not checked any more.";
    WARN "backend.address_down" BackendAddressDown(service: &'a str, backend: &'a str, address: &'a str, reason: &'a Confidential)
        "This node's health checks fail for an address of the backend, while another one is up."
        => "{address} of `{service}/{backend}` is down: {reason}.";
    INFO "backend.address_up" BackendAddressUp(service: &'a str, backend: &'a str, address: &'a str)
        "An address of the backend is up again."
        => "{address} of `{service}/{backend}` is up.";
    INFO "backend.address_added" BackendAddressAdded(service: &'a str, backend: &'a str, address: &'a str, by: &'a str, reason: Option<&'a str>)
        "`chinthe add` on this node has added an address to a backend."
        => "{address} was added to `{service}/{backend}` (by {by})[: {reason}].";
    INFO "backend.address_removed" BackendAddressRemoved(service: &'a str, backend: &'a str, address: &'a str, by: &'a str, reason: Option<&'a str>)
        "`chinthe remove` on this node has removed an address from a backend."
        => "{address} was removed from `{service}/{backend}` (by {by})[: {reason}].";
    WARN "backend.address_forgotten" BackendAddressForgotten(service: &'a str, backend: &'a str, address: &'a str)
        "An address has been down on all running nodes for its backend's `register.forget_after`, and is removed."
        => "{address} of `{service}/{backend}` has been down for too long, and is forgotten.";
    WARN "service.writer_changed" WriterChanged(service: &'a str, backend: &'a str, from: Option<&'a str>, cause: &'a str, reason: &'a str, closed: u64)
        "A service with `balance = \"single\"` has another writer. `cause` is `down`, `maint`, `removed`, `switch`, `partition`, `split_brain`, `first` or `renamed`. `closed` counts the connections of all nodes."
        => "The writer of `{service}` is `{backend}`[ instead of `{from}`]: {reason}. Connections closed: {closed}.";
    WARN "service.writers_diverged" WritersDiverged(service: &'a str, backend: &'a str)
        "Each side of a partition has sent clients to another writer. The one with more clients stays."
        => "Two writers of `{service}` have had clients during a partition. `{backend}` stays the writer.";
    WARN "service.backup_used" BackupUsed(service: &'a str, backend: &'a str, from: &'a str, cause: &'a str, closed: u64)
        "This node sends a service's new clients to a `backup`. `cause` is `down`, `drain`, `maint` or `removed` for the former backend, or `returned` for an earlier backup. `closed` counts this node's connections."
        => "The clients of `{service}` go to the backup `{backend}` instead of `{from}` ({cause})[ on {nodes}]. Connections closed: {closed}.";
    WARN "service.backup_left" BackupLeft(service: &'a str, backend: &'a str, from: &'a str, cause: &'a str, closed: u64)
        "This node sends a service's new clients to a regular backend again. `cause` and `closed` are as in `service.backup_used`."
        => "The clients of `{service}` leave the backup `{from}` for `{backend}` ({cause})[ on {nodes}]. Connections closed: {closed}.";
    INFO "backend.resolved" BackendResolved(service: &'a str, backend: &'a str, name: &'a str, addresses: &'a str)
        "The lookup of the backend's name has found these addresses: for the first time, other ones than before, or again after it had failed."
        => "The name of `{service}/{backend}` leads to {addresses}.";
    WARN "backend.lookup_failed" BackendLookupFailed(service: &'a str, backend: &'a str, name: &'a str, reason: &'a str)
        "The lookup of the backend's name fails. The last known addresses stay in use."
        => "The lookup of {name} for `{service}/{backend}` fails: {reason}.";
    WARN "backend.connect_failed" BackendConnectFailed(service: &'a str, backend: &'a str, reason: &'a str, suppressed: u64)
        "A connection to the backend failed. The backend gets no others until a health check succeeds."
        => "A connection to `{service}/{backend}` has failed: {reason}.";
    WARN "backend.no_local_port" BackendNoLocalPort(service: &'a str, backend: &'a str, suppressed: u64)
        "All local ports for connections to the backend are in use, so the client gets the next backend. See `net.ipv4.ip_local_port_range`."
        => "No local port is free for connections to `{service}/{backend}`.";
    WARN "service.no_backend" ServiceNoBackend(service: &'a str, suppressed: u64)
        "A client's connection was closed because no backend is usable."
        => "A client of `{service}` was closed, because no backend is usable.";
    WARN "service.backends_full" ServiceBackendsFull(service: &'a str, suppressed: u64)
        "A client was closed because its backends are usable, but had no free place within their `max_connections` until `timeout.queue` was over."
        => "A client of `{service}` was closed, because its backends are at their `max_connections`.";
    WARN "service.full" ServiceFull(service: &'a str, source: Option<&'a str>)
        "The service or the node has as many connections as it may have: further clients wait. `source` is the address that has most of them, if there is one."
        => "`{service}` has as many connections as it may have[, most of them from {source}].";
    WARN "service.source_limit" ServiceSourceLimit(service: &'a str, source: &'a str)
        "A client was refused because its address has reached `max_connections_per_source` or `max_rate_per_source`."
        => "A client of `{service}` was refused, because {source} has reached its limit.";

    INFO "check.up" CheckUp(check: &'a str, from: &'a str)
        "A `[[check]]` succeeds."
        => "The check `{check}` succeeds[ on {nodes}].";
    WARN "check.down" CheckDown(check: &'a str, from: &'a str, reason: &'a Confidential)
        "A `[[check]]` fails."
        => "The check `{check}` fails[ on {nodes}]: {reason}.";
    WARN "notify.failed" NotifyFailed(vip: &'a str, state: &'a str, reason: &'a Confidential)
        "A command of `notify` has failed, was refused, or was killed."
        => "`notify` of `{vip}` has failed for {state}: {reason}.";

    INFO "override.set" OverrideSet(target: &'a str, value: &'a str, duration: &'a str, by: &'a str, reason: Option<&'a str>, owner: Option<&'a str>)
        "An operator has set an override on this node. `reason` is the text of `--reason`."
        => "An operator has set `{target}` to {value} ({duration}, by {by}[, owner {owner}])[: {reason}].";
    INFO "override.expired" OverrideExpired(target: &'a str, value: &'a str, owner: Option<&'a str>)
        "The time of `--for` is over, so the override has ended."
        => "The time of `{target}` ({value}[, owner {owner}]) is over.";
    INFO "override.ended" OverrideEnded(target: &'a str, value: &'a str, owner: Option<&'a str>)
        "The configuration file has another weight for a backend, or a removed backend has returned with another address. That has ended its override."
        => "A change of the file has ended the override of `{target}` ({value}[, owner {owner}]).";
    INFO "client.blocked" ClientBlocked(client: &'a str, service: Option<&'a str>, duration: &'a str, by: &'a str, reason: Option<&'a str>, owner: Option<&'a str>)
        "An operator has blocked a client on this node. Only the log and readers with the right `read` get `client` and `reason`."
        => "An operator has blocked `{client}`[ in `{service}`] ({duration}, by {by}[, owner {owner}])[: {reason}].";
    INFO "client.unblocked" ClientUnblocked(client: &'a str, service: Option<&'a str>, by: Option<&'a str>, reason: Option<&'a str>, owner: Option<&'a str>)
        "An operator has ended a block on this node. Without `by`, the time of `--for` is over."
        => "`{client}` is unblocked[ in `{service}`][ for the owner {owner}][, by {by}][: {reason}].";
    ERROR "state.damaged" StateDamaged(file: &'a str, error: &'a str)
        "The node can't read a file of its state directory, and has set it aside."
        => "This node has set a damaged file aside as {file}: {error}.";
    INFO "member.forgotten" MemberForgotten(member: &'a str, by: &'a str)
        "An operator has removed a dead node from the cluster with `chinthe forget`."
        => "An operator has removed `{member}` from the cluster.";
    INFO "vip.adopt_requested" VipAdoptRequested(vip: &'a str, undo: bool, by: &'a str)
        "An operator has asked this node to take a VIP from keepalived, or to give it back."
        => "An operator has asked to move `{vip}` between keepalived and this node.";

    ERROR "guard.lost" GuardLost(error: &'a str)
        "The guard has died or hangs. The daemon starts another one."
        => "The guard has died or hangs: {error}.";
    WARN "guard.started" GuardStarted()
        "Another guard has started."
        => "Another guard has started.";
    WARN "guard.error" GuardError(error: &'a str)
        "The guard could not carry out an order, or there is no guard."
        => "The guard could not carry out an order: {error}.";
    INFO "fence.up" FenceUp()
        "The fence is on: the kernel blocks the VIPs if the daemon hangs."
        => "The fence is on: if the daemon hangs, the kernel blocks its VIPs.";
    WARN "fence.missing" FenceMissing(reason: &'a str)
        "The fence is off. If daemon and guard hang together, a VIP ends only with its lease, after a few seconds."
        => "The fence, which blocks the VIPs of a hung node, is off: {reason}.";
    INFO "forwarding.up" ForwardingUp()
        "The kernel forwards the connections of services with `forward = \"kernel\"`."
        => "The kernel forwards connections.";
    WARN "forwarding.missing" ForwardingMissing(reason: &'a str)
        "The kernel does not forward them. This node can't serve."
        => "The kernel does not forward connections: {reason}.";
    WARN "forwarding.blocked" ForwardingBlocked(chain: &'a str)
        "A chain of the host's firewall drops forwarded packets by default, and no rule admits the clients. `chinthe doctor` shows such a rule."
        => "The firewall drops forwarded clients in `{chain}`.";
    WARN "forwarder.lost" ForwarderLost(error: &'a str)
        "The forwarder has died or hangs. The kernel continues to forward, and the daemon starts another forwarder."
        => "The forwarder is replaced: {error}.";
    ERROR "worker.stuck" WorkerStuck()
        "A worker of the proxy hangs. This node can't serve."
        => "A worker of the proxy hangs.";
    INFO "worker.resumed" WorkerResumed()
        "The worker runs again."
        => "The worker of the proxy runs again.";
    WARN "peer.refused" PeerRefused(channel: &'a str, reason: &'a str, from: Option<&'a str>, suppressed: u64)
        "A datagram was dropped: it is forged, has another secret, or is from another cluster."
        => "A message[ from {from}] was refused (reason: {reason}).";
    ERROR "peer.name_taken" PeerNameTaken(node: &'a str, address: &'a str, started_later: bool)
        "Another node has the same name as this one. The node that started later stops."
        => "The node at {address} is also called `{node}`.";
    WARN "gossip.failed" GossipFailed(restarts: u64)
        "Gossip has failed and is started again. Failovers work without it."
        => "Gossip has failed and starts again.";
    INFO "events.left_out" EventsLeftOut(kind: &'a str, count: u64)
        "The node had too many events of one kind, and the timeline lacks `count` of them. The node's log has them all."
        => "This node had {count} more events `{kind}`, which are only in its log.";
}

impl<'a> Event<'a> {
    /// The event of a transition of the VIP called `vip`.
    pub fn of_transition(vip: &'a str, transition: &Transition) -> Self {
        let Transition {
            priority,
            term,
            phases,
            ..
        } = *transition;
        let from = transition.from.as_str();
        let to = transition.to.as_str();
        let cause = transition.cause.as_str();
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
            (VipState::Active, _) => Self::VipReleased {
                vip,
                from,
                to,
                cause,
                priority,
                term,
            },
            (_, VipState::Backup) => Self::VipCandidate {
                vip,
                from,
                to,
                cause,
                priority,
                term,
            },
            (_, VipState::Initialize) => Self::VipWithdrawn {
                vip,
                from,
                to,
                cause,
                priority,
                term,
            },
        }
    }

    /// The event of a complete takeover. `announce` is the time from the kernel's acknowledgement
    /// of the address to the first announcement.
    pub fn of_takeover(
        vip: &'a str,
        transition: &Transition,
        phases: TakeoverPhases,
        announce: Duration,
        trace_id: &'a str,
        lost_connections: Option<&'a str>,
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
            lost_connections,
        }
    }
}

/// A duration in milliseconds, to the microsecond.
pub fn milliseconds(duration: Duration) -> f64 {
    duration.as_micros() as f64 / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_sentence_uses_only_the_fields_of_its_event() {
        for event in VOCABULARY {
            let mut used = event.sentence.split(['{', '}']).skip(1).step_by(2);
            assert!(
                used.all(|field| event.fields.contains(&field) || field == NODES),
                "{}",
                event.name
            );
        }
    }
}
