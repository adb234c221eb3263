//! Reports of takeovers for the log, the metrics and the traces.
//!
//! The new holder reports how long each phase of its takeover took:
//!
//! ```text
//!   last message of    suspicion or     decision to     address in       first             first
//!   the old holder     resignation      take over       the kernel       announcement      client
//!         ├────── detect ────┼───── elect ────┼──── assign ───┼─── announce ───┼ first_connection ┤
//! ```
//!
//! The old holder reports its release if it is alive. Every other node reports when it sees the new
//! holder.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;

use crate::status::member_name;
use crate::telemetry::{Event, FailoverTrace, Metrics, Takeover, Tracing};
use chinthe_config::{Config, Identity};
use chinthe_core::{
    Holders, MemberId, MemberState, Roster, Time, Transition, VipId, VipInstance, VipState,
};
use chinthe_proxy::{ConnectWatch, Proxy};
use chinthe_wire::member_id;

/// How long after a takeover this node waits for the first client connection, to add it to the
/// failover's trace.
const FIRST_CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// For this long after a takeover, the durations of backend connects are recorded as part of the
/// failover. Clients retransmit their SYN after 1 and 3 s.
const AFTER_TAKEOVER: Duration = Duration::from_secs(5);

/// Reports the takeovers of all VIPs, as this node sees them, to the log, the metrics and the
/// traces.
pub struct FailoverReporter {
    cluster: String,
    /// When the cluster started, in milliseconds since the epoch. It is a part of each trace id.
    pub cluster_started: u64,
    node: Identity,
    vips: BTreeMap<VipId, VipHistory>,
    /// The exporter of traces. `None` if no collector for traces is configured.
    tracing: Option<Tracing>,
    /// Measures the proxy's connects to backends after this node's latest takeover.
    connects: Option<ConnectsAfterTakeover>,
    /// The core's counter of decisions, [`Vips::decision_count`](chinthe_core::Vips::decision_count), when this report last looked for
    /// new holders. While the counter is unchanged, no VIP has moved.
    reported_decisions: u64,
}

/// The last observed state, priority and holder of one VIP, and the progress of its takeover by
/// this node.
#[derive(Default)]
struct VipHistory {
    name: String,
    /// When the VIP's state on this node last changed.
    state_since: Timestamp,
    /// This node's effective priority for the VIP, as last seen while the node was eligible to hold
    /// it.
    priority: Option<u8>,
    /// The node that was last seen holding the VIP. It stays set while the VIP has no holder.
    holder: Option<MemberId>,
    /// When this node last saw the VIP get or lose a holder.
    holder_since: Timestamp,
    /// Since when the VIP has had no holder. `None` while it has one.
    vacant_since: Option<Time>,
    /// This node's takeover of the VIP, from the moment at which it has the address until its first
    /// announcement (gratuitous ARP or neighbour advertisement).
    acquired: Option<VipAcquisition>,
    /// When this node ordered its guard process to remove the VIP's address. The VIP's next change
    /// of state clears it.
    release_ordered_at: Option<Time>,
    /// The takeover whose trace still lacks the first client connection. Set from this node's
    /// takeover until a client connects or `FIRST_CLIENT_TIMEOUT` has passed.
    awaited_client: Option<AwaitedClient>,
}

struct VipAcquisition {
    transition: Transition,
    old_holder: Option<MemberId>,
    at: Time,
}

#[derive(Clone, Copy)]
struct AwaitedClient {
    term: u32,
    since: Time,
    /// How many connections this node had accepted at the takeover.
    connections: u64,
}

struct ConnectsAfterTakeover {
    trace: FailoverTrace,
    until: Time,
    watch: ConnectWatch,
}

/// A change of a VIP's holder, as this node has seen it.
#[derive(Debug, PartialEq, Eq)]
struct HolderChange {
    old_holder: Option<MemberId>,
    vacant_since: Option<Time>,
}

impl VipHistory {
    fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            state_since: Timestamp::now(),
            holder_since: Timestamp::now(),
            ..Self::default()
        }
    }

    /// Logs a change of this node's effective priority for the VIP. Nothing is logged while the
    /// node is starting or is ineligible, because its priority then has no effect.
    fn report_priority_change(&mut self, vip: &VipInstance) {
        if vip.state() == VipState::Initialize {
            return;
        }
        let to = vip.candidacy().effective_priority;
        if let Some(from) = self.priority.replace(to)
            && from != to
        {
            let vip = vip.name();
            Event::VipPriority { vip, from, to }.emit();
        }
    }

    /// Records the VIP's current holder. Returns a move if that is another node than the last
    /// holder. Losing the holder (`None`) is no move, because the VIP is vacant for a moment in
    /// every takeover.
    fn update_holder(&mut self, holder: Option<MemberId>, now: Time) -> Option<HolderChange> {
        let before = if self.vacant_since.is_some() {
            None
        } else {
            self.holder
        };
        if holder != before {
            self.holder_since = Timestamp::now();
        }
        let Some(holder) = holder else {
            self.vacant_since.get_or_insert(now);
            return None;
        };
        let old_holder = self.holder.replace(holder);
        let vacant_since = self.vacant_since.take();
        (old_holder != Some(holder)).then_some(HolderChange {
            old_holder,
            vacant_since,
        })
    }
}

impl FailoverReporter {
    pub(crate) fn new(config: &Config, node: &Identity, tracing: Option<Tracing>) -> Self {
        Self {
            cluster: config.cluster.name.clone(),
            cluster_started: 0,
            node: node.clone(),
            vips: config
                .vips
                .iter()
                .map(|vip| (vip.id, VipHistory::new(&vip.name)))
                .collect(),
            tracing,
            connects: None,
            reported_decisions: 0,
        }
    }

    /// Adds and removes histories to match the VIPs of a reloaded configuration.
    pub fn reload(&mut self, config: &Config) {
        let mut before = std::mem::take(&mut self.vips);
        for vip in &config.vips {
            let id = vip.id;
            self.vips.insert(
                id,
                before
                    .remove(&id)
                    .unwrap_or_else(|| VipHistory::new(&vip.name)),
            );
        }
    }

    /// Restores a VIP's holder and the time of its last change of state after an upgrade, so that
    /// the new daemon doesn't log the existing holder as a move.
    pub(crate) fn restore_vip_history(
        &mut self,
        vip: VipId,
        state_since: Timestamp,
        holder: Option<MemberId>,
    ) {
        if let Some(vip) = self.vips.get_mut(&vip) {
            vip.state_since = state_since;
            vip.holder = holder;
        }
    }

    pub(crate) fn restore_holder_since(&mut self, vip: VipId, since: Timestamp) {
        if let Some(vip) = self.vips.get_mut(&vip) {
            vip.holder_since = since;
        }
    }

    /// Records that this node has ordered its guard to release a VIP that it holds.
    pub fn record_release_order(&mut self, vip: VipId, now: Time) {
        if let Some(vip) = self.vips.get_mut(&vip) {
            vip.release_ordered_at.get_or_insert(now);
        }
    }

    pub(crate) fn record_transition(
        &mut self,
        transition: Transition,
        metrics: &Metrics,
        now: Time,
    ) {
        let Some(vip) = self.vips.get_mut(&transition.vip) else {
            return;
        };
        let trace = FailoverTrace::of(
            &self.cluster,
            self.cluster_started,
            &vip.name,
            transition.term,
        );
        metrics.transition(&vip.name, &transition, trace);
        vip.state_since = Timestamp::now();
        Event::of_transition(&vip.name, &transition).emit();
        let release_ordered_at = vip.release_ordered_at.take();
        if transition.to == VipState::Active {
            vip.acquired = Some(VipAcquisition {
                transition,
                old_holder: vip.holder,
                at: now,
            });
        } else if transition.from == VipState::Active {
            vip.acquired = None;
            vip.awaited_client = None;
            if let Some(tracing) = &self.tracing {
                // The release belongs to the trace of the next takeover, whose term is one higher.
                let term = transition.term.saturating_add(1);
                let takeover = Takeover {
                    cluster_started: self.cluster_started,
                    vip: &vip.name,
                    term,
                    from: Some(&self.node.name),
                    to: None,
                };
                let duration = release_ordered_at.map_or(Duration::ZERO, |at| now.since(at));
                tracing.release(&takeover, &transition, duration);
            }
        }
    }

    /// Reports this node's takeover of a VIP to the log, the metrics and the traces. Call this when
    /// the guard process has sent the first gratuitous ARP or neighbour advertisement for it.
    /// `connections_of` describes the connections of a node, if it has died.
    pub(crate) fn report_completed_takeover(
        &mut self,
        vip: VipId,
        connections_of: impl FnOnce(MemberId) -> Option<String>,
        roster: &Roster,
        metrics: &Metrics,
        proxy: &Proxy,
        now: Time,
    ) {
        let Some(history) = self.vips.get_mut(&vip) else {
            return;
        };
        let Some(VipAcquisition {
            transition,
            old_holder,
            at,
        }) = history.acquired.take()
        else {
            return;
        };
        let Some(phases) = transition.phases else {
            return;
        };
        let term = transition.term;
        let announce = now.since(at);
        let trace = FailoverTrace::of(&self.cluster, self.cluster_started, &history.name, term);
        let total = phases.detect + phases.elect + phases.assign + announce;
        metrics.failover_phase(&history.name, "announce", announce, trace);
        metrics.failover_phase(&history.name, "total", total, trace);
        let watch = ConnectWatch::new(proxy);
        self.connects = Some(ConnectsAfterTakeover {
            trace,
            until: now + AFTER_TAKEOVER,
            watch,
        });
        let trace_id = &trace.trace.to_string();
        let lost = old_holder.and_then(connections_of);
        Event::of_takeover(
            &history.name,
            &transition,
            phases,
            announce,
            trace_id,
            lost.as_deref(),
        )
        .emit();
        if let Some(tracing) = &self.tracing {
            let from = old_holder.map(|id| member_name(roster, &self.node, id));
            let takeover = Takeover {
                cluster_started: self.cluster_started,
                vip: &history.name,
                term,
                from: from.as_deref(),
                to: Some(&self.node.name),
            };
            tracing.failover(&takeover, &transition, announce);
            let connections = accepted_connections(proxy);
            history.awaited_client = Some(AwaitedClient {
                term,
                since: now,
                connections,
            });
        }
    }

    /// Logs each VIP whose holder, or whose priority on this node, has changed since the last call.
    /// Returns whether any VIP has moved to another node.
    pub fn report_changes(&mut self, holders: Holders<'_>, roster: &Roster, now: Time) -> bool {
        if std::mem::replace(&mut self.reported_decisions, holders.vips.decision_count())
            == holders.vips.decision_count()
        {
            return false;
        }
        let me = member_id(&self.node.name);
        let mut has_moved = false;
        for vip in holders.vips {
            let Some(history) = self.vips.get_mut(&vip.id()) else {
                continue;
            };
            history.report_priority_change(vip);
            let holder = holders.of(vip.id(), now);
            let Some((moved, holder)) = history.update_holder(holder, now).zip(holder) else {
                continue;
            };
            has_moved = true;
            // The first holder that a node learns of has not got the VIP from another one.
            let Some(old_holder) = moved.old_holder else {
                continue;
            };
            let name = |id| member_name(roster, &self.node, id);
            let from = &name(old_holder);
            let to = name(holder);
            let (vip, term) = (vip.name(), vip.term());
            let trace_id = &FailoverTrace::of(&self.cluster, self.cluster_started, vip, term)
                .trace
                .to_string();
            Event::VipMoved {
                vip,
                from,
                to: &to,
                term,
                trace_id,
            }
            .emit();
            if let Some(tracing) = &self.tracing
                && holder != me
                && old_holder != me
            {
                let since = match holders.members.get(old_holder) {
                    Some(member) if member.state(now) > MemberState::Alive => member.last_seen_at(),
                    Some(_) | None => moved.vacant_since.unwrap_or(now),
                };
                tracing.observe(
                    &Takeover {
                        cluster_started: self.cluster_started,
                        vip,
                        term,
                        from: Some(from),
                        to: Some(&to),
                    },
                    now.since(since),
                );
            }
        }
        has_moved
    }

    /// After a takeover by this node, adds the first client connection to the trace, and records in
    /// the metrics how long the first connects to the backends take.
    pub(crate) fn report_connections_after_takeover(
        &mut self,
        proxy: &Proxy,
        config: &Config,
        metrics: &Metrics,
        now: Time,
    ) {
        if let Some(tracing) = &self.tracing {
            for VipHistory {
                name,
                awaited_client,
                ..
            } in self.vips.values_mut()
            {
                let Some(AwaitedClient {
                    term,
                    since,
                    connections,
                }) = *awaited_client
                else {
                    continue;
                };
                let has_client = accepted_connections(proxy) > connections;
                if has_client {
                    let takeover = Takeover {
                        cluster_started: self.cluster_started,
                        vip: name,
                        term,
                        from: None,
                        to: Some(&self.node.name),
                    };
                    tracing.first_connection(&takeover, now.since(since));
                }
                if has_client || now.since(since) > FIRST_CLIENT_TIMEOUT {
                    *awaited_client = None;
                }
            }
        }
        if let Some(ConnectsAfterTakeover {
            trace,
            until,
            watch,
        }) = &mut self.connects
        {
            for (id, duration) in watch.new_connects(proxy) {
                if let Some(service) = config.services.iter().find(|service| service.id == id) {
                    metrics.connected_after_failover(&service.name, duration, *trace);
                }
            }
            if now > *until {
                self.connects = None;
            }
        }
    }

    /// When the VIP's state on this node last changed.
    pub fn state_since(&self, vip: VipId) -> Timestamp {
        self.vips[&vip].state_since
    }

    /// When this node last saw the VIP get or lose a holder.
    pub fn holder_since(&self, vip: VipId) -> Timestamp {
        self.vips[&vip].holder_since
    }
}

/// The number of client connections that this node has accepted since its start, over all services.
fn accepted_connections(proxy: &Proxy) -> u64 {
    proxy
        .service_counters()
        .values()
        .map(|service| service.connections)
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reporter::example;
    use chinthe_core::{Cause, TakeoverPhases};
    use chinthe_proxy::Plan;

    #[test]
    fn a_takeover_is_complete_when_the_vip_is_announced() {
        let (config, node, core, now) = example::holder();
        let metrics = Metrics::new(&config, "");
        let proxy = Proxy::start(
            Plan::default(),
            Vec::new(),
            0,
            config.proxy.clone(),
            |_| {},
            |_| {},
        );
        let proxy = proxy.expect("a proxy");
        let mut report = FailoverReporter::new(&config, &node, None);
        let phase = Duration::from_millis(1);
        let vip = &core.vips()[0];
        let term = vip.term();
        let transition = Transition {
            vip: vip.id(),
            from: VipState::Backup,
            to: VipState::Active,
            cause: Cause::Vacant,
            at: now,
            priority: 100,
            term,
            phases: Some(TakeoverPhases {
                detect: phase,
                elect: phase,
                assign: phase,
            }),
        };
        report.record_transition(transition, &metrics, now);
        let completed = || {
            metrics
                .counters
                .failover_duration
                .with(["vi_1", "total"])
                .get_sample_count()
        };
        assert_eq!(completed(), 0);
        report.report_completed_takeover(vip.id(), |_| None, core.roster(), &metrics, &proxy, now);
        assert_eq!(completed(), 1);
    }

    fn at(seconds: u64) -> Time {
        Time::from_nanos(seconds * 1_000_000_000)
    }

    #[test]
    fn the_time_of_the_holder_changes_with_the_holder_and_not_otherwise() {
        let mut vip = VipHistory::new("vi_1");
        let changes = [Some(1), Some(1), Some(2), None, None, Some(2)].map(|holder| {
            vip.holder_since = Timestamp::UNIX_EPOCH;
            vip.update_holder(holder.map(MemberId), at(1));
            vip.holder_since != Timestamp::UNIX_EPOCH
        });
        assert_eq!(changes, [true, false, true, true, false, true]);
    }

    #[test]
    fn a_vip_moves_when_another_holder_is_seen_and_not_while_it_is_vacant() {
        let ha1 = Some(MemberId(1));
        let ha2 = Some(MemberId(2));
        let mut vip = VipHistory::new("vi_1");
        assert_eq!(
            vip.update_holder(ha1, at(1)),
            Some(HolderChange {
                old_holder: None,
                vacant_since: None
            })
        );
        assert_eq!(vip.update_holder(ha1, at(2)), None);
        assert_eq!(vip.update_holder(None, at(3)), None);
        assert_eq!(vip.update_holder(None, at(4)), None);
        let moved = HolderChange {
            old_holder: ha1,
            vacant_since: Some(at(3)),
        };
        assert_eq!(vip.update_holder(ha2, at(5)), Some(moved));
        assert_eq!(vip.update_holder(None, at(6)), None);
        assert_eq!(
            vip.update_holder(ha2, at(7)),
            None,
            "the same holder is back"
        );
    }
}
