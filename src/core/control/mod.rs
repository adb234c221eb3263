//! [`Core`], the state machine of one node. It records each input in the part that it concerns, and
//! lets elections, policy and limits decide once in each round of the control loop.

mod advertise;
mod agenda;
mod ideal_guard;
pub mod notify;
mod receive;
pub mod round;
mod saved;
pub mod supervisor;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

pub use self::ideal_guard::ideal_guard_reply;
pub use self::saved::SavedState;

use self::advertise::Advertiser;
use self::agenda::{DecidedVip, VipDecisionAgenda};
use crate::election::quorum::Quorum;
use crate::election::{self, Election, ResignationOutbox};
use crate::event::{Effects, Input, Output};
use crate::guard::{GuardVip, InheritedVip, VipOrder};
use crate::limits::{ConnectionLimits, LimitUse};
use crate::local::{Context, IndicatorStreak, NodeState};
use crate::members::{Member, MemberState, Members, Roster};
use crate::model::timing::Timing;
use crate::model::{
    AdminState, Advertisement, BackendId, BackendShares, Cause, CheckId, CommandFailure, Holder,
    Indicator, LinkState, Mac, MemberId, Message, OverrideStamp, OverrideTarget, Overrides,
    Placement, Reason, ServiceId, Settings, Time, Tracked, Verdict, VipAdvertisement, VipId,
    VipState, splitmix64,
};
use crate::orphaned_overrides::{self, ARRIVAL_DELAY, OrphanedOverrides};
use crate::path_check_plan::{self, PathCheckPlan};
use crate::path_checks;
use crate::policy::{self, PriorityContribution, SuccessionOrder, VipIndicators, group, placement};
use crate::services::{Backend, BackendReach, CheckResult, CheckRun, Health, Pool, Pools, Service};
use crate::vip::VipInstance;
use crate::waiting_clients::PeerConnectionLists;

/// All state and decisions of one node. The driver (the daemon's control loop, which does all I/O)
/// records inputs, calls [`decide`](Self::decide), and carries out the outputs.
#[derive(Debug, Clone)]
pub struct Core {
    node: NodeState,
    /// The VIPs, in the configuration's order.
    pub(crate) vips: Vec<VipInstance>,
    vip_positions: BTreeMap<VipId, usize>,
    /// The highest term (number of a hold) of the VIPs that reloads have removed. The terms of a
    /// new VIP begin above it, so that a late resignation can't end a new hold (R24 of
    /// `PROTOCOL.md`).
    removed_term: u32,
    /// When the operator overrides (drain, maint, move) have to be applied next: at once after a
    /// change, or when one of them expires.
    apply_overrides_at: Option<Time>,
    orphans: OrphanedOverrides,
    advertiser: Advertiser,
    outbox: ResignationOutbox,
    /// The members that get a unicast advertisement after the next decision, for example as the
    /// reply to a query.
    awaiting_reply: BTreeSet<MemberId>,
    /// An input or a reload was recorded since the last call of `decide`, so the next one is due at
    /// once.
    has_news: bool,
    /// A VIP was removed or its addresses have changed, so the supervisor has to start a new guard.
    needs_new_guard: bool,
    decided_at: Time,
    agenda: VipDecisionAgenda,
    path_plan: PathCheckPlan,
    waiting_clients: PeerConnectionLists,
    limits: ConnectionLimits,
    effects: Effects,
}

impl Core {
    /// The state of a node that has just started.
    pub fn new(settings: Settings, now: Time) -> Self {
        let (node, vips) = NodeState::new(settings, now);
        let mut agenda = VipDecisionAgenda::default();
        agenda.reset(vips.len(), now);
        let mut core = Self {
            vip_positions: vips.iter().map(|vip| vip.id).zip(0..).collect(),
            vips: vips
                .into_iter()
                .map(|vip| VipInstance::new(vip, 0))
                .collect(),
            removed_term: 0,
            apply_overrides_at: None,
            orphans: OrphanedOverrides::default(),
            advertiser: Advertiser::new(node.timing.interval, now),
            outbox: ResignationOutbox::default(),
            awaiting_reply: BTreeSet::new(),
            has_news: false,
            needs_new_guard: false,
            decided_at: now,
            agenda,
            path_plan: PathCheckPlan::default(),
            waiting_clients: PeerConnectionLists::default(),
            limits: ConnectionLimits::new(),
            effects: Effects::default(),
            node,
        };
        core.derive_vip_indicators_from_settings(now);
        core
    }

    /// Derives from the configuration the indicators of each VIP: the things that each node
    /// measures about itself to compare it with the others, such as gateway, services and ports.
    fn derive_vip_indicators_from_settings(&mut self, now: Time) {
        let settings = || self.vips.iter().map(VipInstance::settings);
        let groups = VipIndicators::by_group(settings(), &self.node.settings.services);
        let faults = groups
            .values()
            .flat_map(|indicators| indicators.faults.values().copied());
        let tracked = settings()
            .flat_map(|vip| &vip.track)
            .map(|(tracked, _)| Indicator::from(*tracked));
        self.node.results.set_indicators(faults.chain(tracked), now);
        for vip in &mut self.vips {
            let indicators = &groups[&vip.settings().group_leader_or_self()];
            vip.candidate.set_indicators(Arc::clone(indicators));
        }
        self.effects.wakes_all_vips = true;
    }

    /// Applies new settings. The node's identity and `cluster.quorum` have to be the same, and a
    /// changed list of voters has to pass [`check_change`](crate::KnownVoterLists::check_change).
    ///
    /// VIPs keep their state, term and hold. The driver removes the addresses of VIPs that are
    /// gone. Services, backends and checks keep their state by id. New priorities, weights and
    /// preempt policies take effect with the next decision. The health of a backend with another
    /// address is unknown until the next check, like that of a new one.
    pub fn reload(&mut self, settings: Settings, now: Time) {
        let mut before: BTreeMap<_, _> = self.vips.drain(..).map(|vip| (vip.id(), vip)).collect();
        for settings in self.node.reload(settings, now) {
            self.vips.push(match before.remove(&settings.id) {
                Some(mut vip) => {
                    self.needs_new_guard |= vip.reload(settings, now);
                    vip
                }
                None => VipInstance::new(settings, self.removed_term),
            });
        }
        self.vip_positions = self.vips.iter().map(VipInstance::id).zip(0..).collect();
        self.agenda.reset(self.vips.len(), now);
        for removed in before.into_values() {
            self.removed_term = self.removed_term.max(removed.term());
            self.node.members.forget_resignations(removed.id());
            self.needs_new_guard = true;
        }
        self.derive_vip_indicators_from_settings(now);
        self.retire_votes_of_removed_addresses();
        self.limits.schedule_rebuild_of_accounts();
        self.orphans.refresh(&self.node, &self.vips, now);
        // Apply the overrides again: some may name backends or VIPs that this reload has added.
        self.apply_overrides_at = Some(Time::ZERO);
        self.apply_overrides(now);
        self.effects.publish_change();
        self.effects.push(Output::PoolsChanged);
        self.has_news = true;
    }

    /// Keeps requesting the majority's votes for the addresses that a reload has removed from their
    /// VIPs, until a new guard has removed them from the kernel (R23 of `PROTOCOL.md`).
    fn retire_votes_of_removed_addresses(&mut self) {
        let of_vips = self.vips.iter().flat_map(|vip| {
            let addresses = vip.settings().addresses.iter();
            addresses.map(|address| (*address, vip.id()))
        });
        if let Some(quorum) = &mut self.node.quorum {
            quorum.retire_removed_addresses(&of_vips.collect());
        }
    }

    /// Records one input and decides at once. This is for callers that have no other input waiting,
    /// such as tests.
    pub fn handle(&mut self, input: Input, now: Time) {
        self.record(input, now);
        self.decide(now);
    }

    /// Stores an input in the part of the core that it concerns. Most consequences wait for
    /// [`decide`](Self::decide). `now` must not be earlier than in the previous call.
    pub fn record(&mut self, input: Input, now: Time) {
        self.has_news = true;
        self.effects.wakes_all_vips |= input.always_concerns_all_vips();
        let Self { node, effects, .. } = self;
        match input {
            Input::Received {
                from,
                address,
                incarnation,
                message,
                age,
            } => {
                self.receive_message(from, address, incarnation, message, now - age, now);
            }
            Input::OtherVersion => node.record_message_of_incompatible_version(now),
            Input::Contact(address) => node.roster.record_possible_node_at(address, now),
            Input::SeedResolved { host, addresses } => {
                node.roster.record_seed_dns_result(&host, &addresses);
            }
            Input::Gossip {
                member,
                values,
                wall_clock,
            } => {
                node.roster.record_admin_address(member, values.admin);
                for (id, record) in values.absent_nodes {
                    node.roster
                        .record_absence_reported_by_peer(id, record, wall_clock, now);
                }
                self.orphans
                    .reported
                    .insert(member, values.orphaned_overrides);
            }
            Input::Forget(member) => node.roster.forget_absent_node(member),
            Input::GuardResigned { of, resignation } => {
                self.receive_guard_resignation(of, resignation, now);
            }

            Input::Held { vip, until } => self.record_confirmed_hold(vip, until, now),
            Input::Released { vip } => {
                self.with_vip(vip, now, VipInstance::record_addresses_released);
            }
            Input::HoldLost { vip, cause } => {
                self.with_vip(vip, now, |vip, context| {
                    vip.record_hold_lost(cause, context);
                });
            }
            Input::AddressProbed {
                vip,
                requested_at,
                competitors,
            } => {
                self.with_vip(vip, now, |vip, context| {
                    vip.record_probe_sent(requested_at, &competitors, context);
                });
            }
            Input::AddressAnswered { vip, mac, by_ip } => {
                self.with_vip(vip, now, |vip, context| {
                    vip.record_address_in_use(mac, by_ip, context);
                });
            }
            Input::Addition { vip, report } => {
                self.with_vip(vip, now, |vip, context| {
                    vip.record_report_on_added_addresses(report, context);
                });
            }
            Input::Adopt(vip) => self.with_election(vip, now, Election::adopt_from_foreign_machine),
            Input::Offer { vip, is_offered } => {
                self.with_vip(vip, now, |vip, _| vip.is_offered = is_offered);
            }
            Input::ConnectionsCounted { vip, connections } => {
                effects.revision += 1;
                self.with_vip(vip, now, |vip, _| {
                    vip.resets.record_connection_count(connections);
                });
            }
            Input::ResetConfirmed { vip, reset } => {
                self.with_vip(vip, now, |vip, _| vip.resets.record_confirmation(reset));
            }
            Input::ConnectionsListed(list) => {
                for (to, _) in node.members.alive_or_suspect(now) {
                    let message = Message::Connections(list.clone());
                    effects.push(Output::Send { to, message });
                }
            }
            Input::Hidden { vip } => self.with_vip(vip, now, |vip, _| {
                vip.resets.record_addresses_were_missing();
            }),
            Input::NotDraining { vip } => {
                self.with_vip(vip, now, VipInstance::record_arp_hiding_refused);
            }
            Input::RingRefused(is_refused) => {
                for vip in &mut self.vips {
                    vip.ring_view.is_refused = is_refused;
                }
            }
            Input::Reached { vip, reached } => {
                effects.revision += 1;
                self.with_vip(vip, now, |vip, _| {
                    vip.ring_view.record_test_packet_result(reached);
                });
            }
            Input::Neighbour { vip, address } => {
                self.with_vip(vip, now, |vip, _| {
                    vip.candidate.neighbours.record_neighbour(address, now);
                });
            }
            Input::Gateway { vip, answers } => {
                effects.publish_change();
                self.with_vip(vip, now, |vip, _| vip.candidate.reaches_gateway = answers);
            }
            Input::Notified { vip, has_failed } => self.record_notify_result(vip, has_failed, now),
            Input::PathChecked { number, outcome } => {
                effects.revision += 1;
                node.paths.record_outcome(number, outcome);
            }
            Input::Host(host) => {
                if node.paths.host != host {
                    node.paths.host = host;
                    effects.publish_node_change();
                }
            }
            Input::Clients(clients) => {
                if node.paths.record_clients(&clients, now) {
                    effects.publish_node_change();
                }
            }
            Input::Link { vip, state, mac } => self.record_link_state(vip, state, mac, now),
            Input::Paused(late) => {
                for vip in &mut self.vips {
                    vip.ring_view.record_process_pause(late, &node.context(now));
                    vip.candidate.neighbours.record_process_pause(late, now);
                }
            }
            Input::OwnAddress(address) => {
                Arc::make_mut(&mut node.settings).address = address;
                node.roster.mark_changed();
                effects.publish_change();
            }
            Input::GuardIncarnation(guard) => {
                self.advertiser.guard = guard;
                effects.advertise_now = true;
            }
            Input::GuardRuns(runs) => {
                node.guard_runs = runs;
                effects.advertise_now = true;
                if runs {
                    for vip in &mut self.vips {
                        vip.resets.make_next_order_due();
                        // The repeated order makes a new guard renew hidden addresses at once.
                        if vip.has_addresses_hidden_from_arp() {
                            effects
                                .push(Output::Order(vip.id(), VipOrder::Release { drain: true }));
                        }
                    }
                }
            }
            Input::FenceInstalled => {
                let hold_ends = self.vips.iter().filter_map(VipInstance::hold_expires_at);
                node.fence_closes_at = hold_ends.fold(node.fence_closes_at, Time::min);
                self.advertiser.is_beacon_due = true;
            }

            Input::Resolved { .. }
            | Input::HealthChecked { .. }
            | Input::HealthRepeated { .. }
            | Input::Advised { .. }
            | Input::ConnectFailed { .. }
            | Input::ConnectOverdue { .. }
            | Input::ConnectSucceeded { .. }
            | Input::HealthViews { .. }
            | Input::Listening { .. }
            | Input::CommandChecked { .. }
            | Input::FileChecked { .. } => self.record_health_input(input, now),

            Input::Override { target, entry } => {
                if node.overrides.insert_if_newer(target, entry) == Ok(true) {
                    self.apply_overrides_at = Some(Time::ZERO);
                    effects.push(Output::OverrideChanged { entry });
                }
            }
            Input::BecomesWitness(becomes_witness) => {
                node.becomes_witness = becomes_witness;
                effects.wakes_all_vips = true;
            }
            Input::Transfers(transfers) => node.transfers.record_sync_state(transfers, now),
            Input::BackendLoads(loads) => self.limits.record_loads(&loads),
            Input::Synced => node.readiness.record_gossip_synced(),
            Input::Shutdown => {
                node.record_stop_request(now);
                // Advertise at once that this node is leaving. A witness or a drained node has no
                // transition that would cause that advertisement.
                effects.advertise_now = true;
            }
        }
    }

    /// Records an input about a service, a backend or a `[[check]]`.
    fn record_health_input(&mut self, input: Input, now: Time) {
        let Self { node, effects, .. } = self;
        match input {
            Input::Resolved {
                backend,
                name,
                addresses,
                failure,
            } => {
                node.services
                    .record_dns_lookup(backend, &name, &addresses, failure, effects);
            }
            Input::HealthChecked {
                backend,
                address,
                failure,
                age,
                is_extra,
            } => {
                let run = CheckRun {
                    address,
                    failure: failure.as_ref(),
                    time: now - age..now,
                    is_extra,
                };
                node.services.record_health_check(backend, &run, effects);
            }
            Input::HealthRepeated {
                backend,
                address,
                failure,
                at,
                duration,
            } => {
                let run = CheckRun {
                    address,
                    failure: failure.as_ref(),
                    time: at..now.min(at + duration),
                    is_extra: false,
                };
                node.services.record_health_check(backend, &run, effects);
            }
            Input::Advised {
                backend,
                address,
                advice,
                failure,
            } => {
                node.services.record_agent_report(
                    backend,
                    address,
                    advice,
                    failure.as_ref(),
                    effects,
                );
            }
            Input::ConnectFailed { backend, address } => {
                node.services
                    .eject_after_failed_connect(backend, address, now, effects);
            }
            Input::ConnectOverdue { backend, address } => {
                node.services
                    .record_overdue_connect(backend, address, effects);
            }
            Input::ConnectSucceeded { backend, address } => {
                node.services
                    .record_successful_connect(backend, address, now, effects);
            }
            Input::HealthViews {
                member,
                service,
                verdicts,
            } => {
                node.services
                    .record_member_verdicts(member, service, &verdicts, effects);
            }
            Input::Listening { service, listening } => {
                effects.revision += 1;
                if let Some(service) = node.services.get_mut(service) {
                    service.set_listening(listening);
                }
            }
            Input::CommandChecked {
                check,
                failure,
                age,
                is_extra,
            } => {
                let passes = failure.is_none();
                if !is_extra {
                    node.services
                        .record_check_result(check, failure, None, effects);
                }
                node.services
                    .record_check_run(check, passes, now - age, effects);
            }
            Input::FileChecked { check, number } => {
                node.services.record_check_result(
                    check,
                    (number != 0).then_some(CommandFailure::Number(number)),
                    Some(number),
                    effects,
                );
                node.services
                    .record_check_run(check, number == 0, now, effects);
            }
            other => debug_assert!(false, "{other:?} is not about health"),
        }
    }

    /// Records whether the `notify` commands of `vip` have failed. For a VIP in a group the result
    /// is stored at the group's leader, which keeps the results of all VIPs in the group.
    fn record_notify_result(&mut self, vip: VipId, has_failed: bool, now: Time) {
        if let Some(leader) = self
            .vip(vip)
            .map(|vip| vip.settings().group_leader_or_self())
        {
            self.with_vip(leader, now, |leader, _| {
                leader.candidate.path.record_notify_result(vip, has_failed);
            });
        }
    }

    fn record_confirmed_hold(&mut self, vip: VipId, until: Time, now: Time) {
        let Some(index) = self.vip_index(vip) else {
            return;
        };
        // The confirmation of a renewal only moves a deadline into the future, so it doesn't wake
        // the VIP for a decision.
        if !self.vips[index].election.extend_hold(until) {
            self.with_election(vip, now, |election, situation| {
                election.handle_hold_confirmed(until, situation);
            });
        }
    }

    fn record_link_state(&mut self, vip: VipId, state: LinkState, mac: Mac, now: Time) {
        let Some(index) = self.vip_index(vip) else {
            return;
        };
        let any_link = |vips: &[VipInstance]| {
            vips.iter()
                .any(|vip| vip.link().ineligibility_cause().is_none())
        };
        let had_link = any_link(&self.vips);
        let before = self.vips[index].link();
        self.vips[index].candidate.link = Some(state);
        self.vips[index].candidate.mac = mac;
        self.effects.publish_change();
        if before == state {
            return;
        }
        let services = &mut self.node.services;
        if had_link && any_link(&self.vips) {
            // This link has just returned, and the node may not reach its backends yet. That needs
            // no note during a sweep of health checks, because the node isn't ready then anyway: it
            // has just started, or all its links have returned together.
            if before.ineligibility_cause().is_some() && services.is_sweep_complete() {
                self.vips[index].candidate.link_returned_at = Some(now);
            }
            // The node stays ready, so that the VIPs on other interfaces don't move. Check the
            // backends at once, to find those that it no longer reaches.
            services.request_check_of_all_backends();
        } else {
            // All links are down, or the first one has returned. The earlier health checks say
            // nothing about now, so the node isn't ready until all backends are checked again.
            services.start_sweep(&mut self.effects);
        }
    }

    /// Removes and returns the oldest queued action that the caller has to carry out, such as
    /// sending a message. `None` if the queue is empty.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.effects.outputs.pop_front()
    }

    /// Builds an advertisement to all members outside the regular schedule, for example for a node
    /// that has just appeared. The caller sends it at once.
    pub fn build_extra_advertisement(&mut self, now: Time) -> Advertisement {
        self.advertiser
            .next_broadcast(&mut self.node, &self.vips, now)
    }

    /// When [`decide`](Self::decide) is due at the latest. Every input can change it.
    pub fn next_deadline(&self, now: Time) -> Time {
        if self.has_news {
            return now;
        }
        let deadlines = [
            self.agenda.deadline(),
            self.node.next_deadline_for_all_vips(self.decided_at),
            self.outbox.deadline(),
            self.node.readiness.deadline(),
            self.apply_overrides_at,
            self.waiting_clients.deadline,
            self.limits.deadline(),
            self.node.services.next_slow_start_step_at(),
            self.quorum().and_then(|quorum| quorum.request_due_at(now)),
        ];
        deadlines
            .into_iter()
            .flatten()
            .fold(self.advertiser.deadline(), Time::min)
    }

    /// Derives the consequences of everything that is recorded, as of `now`. Each step uses the
    /// results of the steps before it.
    ///
    /// All messages and reports that had arrived by `now` have to be recorded (R1 of
    /// `PROTOCOL.md`). So the caller takes this time *before* it reads them, and it can be earlier
    /// than that of the last input.
    pub fn decide(&mut self, now: Time) {
        self.has_news = false;
        let previous = std::mem::replace(&mut self.decided_at, now);
        self.effects.wakes_all_vips |= self
            .node
            .next_deadline_for_all_vips(previous)
            .is_some_and(|at| now >= at);
        if self.node.update_roster(now, &mut self.effects) {
            self.orphans
                .refresh(&self.node, &self.vips, now + ARRIVAL_DELAY);
        }
        for (target, entry) in self.orphans.tombstones_to_apply(&self.node, now) {
            self.record(Input::Override { target, entry }, now);
        }
        self.apply_overrides(now);
        self.node
            .update_services_and_readiness(now, &mut self.effects);
        self.update_path_checks(now);
        let wakes_all = std::mem::take(&mut self.effects.wakes_all_vips);
        if wakes_all {
            self.agenda.make_all_vips_due(now);
        }
        let due = self.add_vips_of_same_groups(self.agenda.due_vips(now));
        self.update_indicator_results(&due, wakes_all, now);
        let has_other_nodes = wakes_all || !due.is_empty();
        if !due.is_empty() {
            self.decide_vips(due, now);
        }
        self.limits.update(
            &self.node,
            &self.vips,
            has_other_nodes,
            now,
            &mut self.effects,
        );
        self.request_votes(now);
        self.send_resignations(now);
        self.advertiser.advertise_and_renew_if_due(
            &mut self.node,
            &self.vips,
            &mut self.limits,
            now,
            &mut self.effects,
        );
        self.send_requested_advertisements(now);
        self.reset_clients_of_dead_nodes(now);
    }

    /// Orders the guard to provoke TCP resets for the clients of dead nodes, at the VIPs that this
    /// node holds. A VIP is skipped while its ring (the nodes that pass its packets on) may be
    /// incomplete, because the kernel then drops the clients' replies instead of resetting them.
    fn reset_clients_of_dead_nodes(&mut self, now: Time) {
        let resets = |id| {
            let vip = self.vip_positions.get(&id).map(|at| &self.vips[*at]);
            vip.is_some_and(|vip| {
                vip.is_holding() && !vip.place_in_packet_passing_ring().is_in_doubt
            })
        };
        for list in self
            .waiting_clients
            .take_clients_to_reset(&self.node.members, resets, now)
        {
            self.effects.push(Output::ResetClients(list));
        }
    }

    /// Extends `due`, a sorted list of positions in `self.vips`, by all VIPs that are in a group
    /// with one of the listed VIPs.
    fn add_vips_of_same_groups(&self, mut due: Vec<usize>) -> Vec<usize> {
        let leader = |at: &usize| self.vips[*at].settings().leader;
        let leaders: BTreeSet<VipId> = due.iter().filter_map(leader).collect();
        if !leaders.is_empty() {
            let is_due = |at: &usize| leader(at).is_some_and(|id| leaders.contains(&id));
            due.extend((0..self.vips.len()).filter(is_due));
            due.sort_unstable();
            due.dedup();
        }
        due
    }

    /// Updates this node's results of the indicators (gateway, services, checks, ports), before the
    /// VIPs at the positions `due` compare them with those of other nodes. Without `has_news`, no
    /// verdict has changed on any node.
    fn update_indicator_results(&mut self, due: &[usize], has_news: bool, now: Time) {
        for index in due {
            let mut samples = Vec::new();
            self.with_vip_at(*index, now, |vip, context| {
                samples = vip.measure_indicators(context);
            });
            for sample in samples {
                self.node.results.record(sample, now);
            }
        }
        let NodeState {
            results,
            services,
            members,
            ..
        } = &mut self.node;
        results.update(has_news, services, members, now, &mut self.effects);
    }

    /// Runs election and policy for the VIPs at the sorted positions `due`. A VIP with
    /// `placement = "spread"` that has to move to balance the nodes is decided, too.
    fn decide_vips(&mut self, mut due: Vec<usize>, now: Time) {
        let context = self.node.context(now);
        let mut grouped = Vec::new();
        for (index, vip) in self.vips.iter_mut().enumerate() {
            if vip.settings().leader.is_some() && due.binary_search(&index).is_ok() {
                let holder = vip.holder(&context);
                grouped.push((&mut vip.candidate, holder));
            }
        }
        group::update_group_states(grouped, &context);
        let is_spread =
            |vip: &&VipInstance| vip.settings().preempt_policy.placement == Placement::Spread;
        let mut rebalance = None;
        if due.iter().any(|at| is_spread(&&self.vips[*at])) {
            let spread = self
                .vips
                .iter()
                .filter(is_spread)
                .map(|vip| placement::VipToRebalance {
                    candidate: &vip.candidate,
                    election: &vip.election,
                });
            rebalance = placement::next_rebalancing_move(&spread.collect::<Vec<_>>(), &context);
            due.extend(rebalance.and_then(|(vip, _)| self.vip_index(vip)));
        }
        due.sort_unstable();
        due.dedup();
        for index in &due {
            self.with_vip_at(*index, now, |vip, context| {
                vip.update(
                    rebalance
                        .filter(|(id, _)| *id == vip.id())
                        .map(|(_, target)| target),
                    context,
                );
            });
            if let Some(quorum) = &mut self.node.quorum {
                self.vips[*index].update_votes(quorum, now);
            }
        }
        let context = self.node.context(now);
        let decided = due.into_iter().map(|at| DecidedVip {
            vip: at,
            rests_until: self.vips[at].may_skip_updates_until(&context),
            deadline: self.vips[at].deadline(&context),
        });
        self.agenda.schedule_decided_vips(decided, now);
    }

    /// Plans the path checks (test connections to other nodes) for the present holders of the VIPs,
    /// and passes their latest results to each VIP's policy.
    fn update_path_checks(&mut self, now: Time) {
        let revision = self.revision();
        let context = self.node.context(now);
        let Some(checks) = self.path_plan.replan_if_due(&self.vips, revision, &context) else {
            return;
        };
        let own = path_check_plan::own_role_in_path_checks(&self.vips, &context);
        let NodeState { paths, members, .. } = &mut self.node;
        let changed_checks = paths.replace_checks(checks, self.path_plan.has_repair);
        if paths.update_advertised_results(own, members, now) {
            self.effects.publish_node_change();
        }
        let results = paths.results_by_vip(own);
        self.effects
            .outputs
            .extend(changed_checks.map(Output::CheckPaths));
        for (index, vip) in self.vips.iter_mut().enumerate() {
            let view = results.get(&vip.id()).copied();
            if std::mem::replace(&mut vip.candidate.path.view, view) != view {
                self.effects.publish_change();
                self.agenda.make_vip_due(index, now);
            }
        }
    }

    /// Applies the operator overrides to this node, its VIPs and its backends, if one of them is
    /// new or has expired.
    fn apply_overrides(&mut self, now: Time) {
        if self.apply_overrides_at.is_none_or(|at| now < at) {
            return;
        }
        self.orphans
            .refresh(&self.node, &self.vips, now + ARRIVAL_DELAY);
        let NodeState {
            overrides,
            admin_state,
            drained_backends,
            services,
            settings,
            ..
        } = &mut self.node;
        self.apply_overrides_at = overrides.deadline(now);
        self.effects.wakes_all_vips = true;
        *admin_state = overrides.node_state(&settings.name, now);
        services.apply_overrides(overrides, now, &mut self.effects);
        let backends = services.list.iter().flat_map(Service::backends);
        let drained = backends.filter(|backend| backend.admin_state() != AdminState::Ready);
        let sum = drained.fold(0, |sum, backend| sum ^ splitmix64(backend.id().0));
        self.effects.advertise_now |= std::mem::replace(drained_backends, sum) != sum;
        let context = self.node.context(now);
        for index in 0..self.vips.len() {
            let leader = self
                .vip_positions
                .get(&self.vips[index].settings().group_leader_or_self());
            let name = self.vips[*leader.unwrap_or(&index)].name();
            let destination = self.node.overrides.pinned_holder(name, now);
            let stamp = self.node.overrides.latest_move_stamp(name);
            self.vips[index]
                .candidate
                .record_operator_move(destination, stamp, &context);
        }
    }

    fn with_election(
        &mut self,
        vip: VipId,
        now: Time,
        step: impl FnOnce(&mut Election, &election::ElectionSituation<'_>),
    ) {
        self.with_vip(vip, now, |vip, context| {
            vip.run_election_step(context, step);
        });
    }

    /// Runs `step` on the state of a VIP, queues the outputs that follow, and makes the next round
    /// decide that VIP. Does nothing if the VIP isn't configured.
    fn with_vip(
        &mut self,
        vip: VipId,
        now: Time,
        step: impl FnOnce(&mut VipInstance, &Context<'_>),
    ) {
        if let Some(index) = self.vip_index(vip) {
            self.agenda.make_vip_due(index, now);
            self.with_vip_at(index, now, step);
        }
    }

    fn with_vip_at(
        &mut self,
        index: usize,
        now: Time,
        step: impl FnOnce(&mut VipInstance, &Context<'_>),
    ) {
        let vip = &mut self.vips[index];
        let summary = vip.urgent_advertisement_fields();
        let was_holding = vip.is_holding();
        let had_addition = vip.addition.is_some();
        step(vip, &self.node.context(now));
        // While added addresses were acquired separately, the guard had them as a VIP of their own.
        // The VIPs of a guard never change, so the end of that needs a new guard.
        self.needs_new_guard |= had_addition && vip.addition.is_none();
        if vip.urgent_advertisement_fields() != summary {
            self.effects.publish_change();
            self.agenda.make_vip_due(index, now);
        }
        let new_hold_end = if was_holding {
            None
        } else {
            vip.hold_expires_at()
        };
        for output in vip.outputs.drain(..) {
            // Send a member only one query, even if several VIPs ask for it: one reply has the
            // state of all VIPs.
            let is_query = matches!(
                output,
                Output::Send {
                    message: Message::Query,
                    ..
                }
            );
            if !is_query || !self.effects.outputs.contains(&output) {
                self.effects.push(output);
            }
        }
        if let Some(resignation) = vip.resignation.take() {
            self.node.record_release(resignation, now);
            self.outbox
                .queue_for_all_members(resignation, &self.node.members);
        }
        if let Some(end) = new_hold_end.filter(|end| now < *end) {
            // A hold has begun, and the guard has opened its fence until `end`. Track the earliest
            // time at which the fence of any held VIP closes. A hold that has already expired is
            // left out, so that it doesn't end the other VIPs' holds.
            let holds_others = self
                .vips
                .iter()
                .filter(|vip| vip.is_holding())
                .nth(1)
                .is_some();
            self.node.fence_closes_at = if holds_others {
                self.node.fence_closes_at.min(end)
            } else {
                end
            };
        }
    }

    fn vip_index(&self, id: VipId) -> Option<usize> {
        self.vip_positions.get(&id).copied()
    }
}

/// The methods by which the driver, the status report and tests query the state of the core.
impl Core {
    /// Whether this node may hold VIPs: it can serve clients and isn't stopping.
    pub fn is_ready(&self) -> bool {
        self.node.is_ready()
    }

    /// Whether a VIP has just begun to drain, and its connections are not counted yet. A status
    /// should wait for that number. This is true for some milliseconds, and 300 ms at most.
    pub fn awaits_count_of_draining_connections(&self, now: Time) -> bool {
        self.vips
            .iter()
            .any(|vip| vip.awaits_count_of_draining_connections(now))
    }

    /// Whether this node needs a majority, and doesn't vote yet because it has just started (R14 of
    /// `PROTOCOL.md`). Meanwhile it can hold a VIP with the votes of the others.
    pub fn is_in_voting_delay_after_start(&self) -> bool {
        self.quorum().is_some() && !self.node.can_vote
    }

    /// Whether a requested stop is complete, so that the process can end: every VIP is released,
    /// and the running members have acknowledged the resignations.
    pub fn is_stopped(&self) -> bool {
        let has_released = self
            .vips
            .iter()
            .all(|vip| vip.state() == VipState::Initialize);
        let mut recipients = self
            .outbox
            .recipients()
            .filter_map(|id| self.members().get(id));
        let is_awaited = |member: &Member| member.is_alive_or_suspect(self.decided_at);
        self.node.stop.is_some() && has_released && !recipients.any(is_awaited)
    }

    /// Returns whether the advertisement that leaves now also goes out as a beacon. A beacon is a
    /// multicast copy that keeps the fence (the packet filter that silences a hung node's VIPs)
    /// open. Call this right before sending, because a process pause can void a planned beacon.
    pub fn confirm_beacon_may_be_sent(&mut self, now: Time) -> bool {
        self.advertiser
            .confirm_beacon_may_be_sent(&mut self.node, &self.vips, now)
    }

    /// The node that holds a VIP, which can be this one. `None` if no holder is known, or the last
    /// one has resigned or counts as dead.
    pub fn holder(&self, vip: VipId, now: Time) -> Option<MemberId> {
        self.vip(vip)?.holder(&self.node.context(now))
    }

    /// Why this node is no candidate for a VIP; `None` if it is one.
    pub fn ineligibility(&self, vip: VipId) -> Option<Cause> {
        self.vip(vip)?.candidate.ineligibility
    }

    /// Whether this node's interface can have only the IPv4 or only the IPv6 addresses of a VIP.
    pub fn lacks_ip_version(&self, vip: VipId) -> bool {
        self.vip(vip)
            .is_some_and(|vip| vip.link() == LinkState::Partial)
    }

    /// Whether this node would take a VIP over, but another machine still answers for the address.
    pub fn is_address_answered_by_other_host(&self, vip: VipId) -> bool {
        self.vip(vip)
            .is_some_and(|vip| vip.election.is_address_answered_by_other_host())
    }

    /// Whether the `notify` commands of a VIP should run again: this node holds the VIP, other
    /// nodes' path checks of the VIP or its group fail, and no program that is still starting
    /// explains that.
    pub(crate) fn needs_repeated_notify(&self, vip: VipId, now: Time) -> bool {
        let leader = self
            .vip(vip)
            .filter(|vip| vip.is_holding())
            .map(|own| own.settings().leader.unwrap_or(vip));
        leader
            .and_then(|leader| self.vip(leader))
            .is_some_and(|vip| vip.candidate.path.needs_repeated_notify(now))
    }

    /// The addresses of a VIP's `local_ports` at which no local program has listened for some
    /// seconds. Empty unless this node holds the VIP and no other node has a path check verdict on
    /// it, because such a verdict would already show the fault.
    pub fn missing_listeners_no_peer_checks(&self, vip: &VipInstance) -> Vec<SocketAddr> {
        let Some(leader) = self.vip(vip.settings().group_leader_or_self()) else {
            return Vec::new();
        };
        let hold = Holder {
            member: self.node.settings.me,
            term: leader.term(),
        };
        let now = self.decided_at;
        if !vip.is_holding()
            || self
                .members()
                .combined_path_check_result(leader.id(), hold, now)
                != Verdict::Unknown
        {
            return Vec::new();
        }
        let indicators = &vip.candidate.indicators;
        indicators.missing_listeners(&self.node.context(now))
    }

    /// This node's path checks (test connections to VIPs, other nodes and backends), with their
    /// latest results.
    pub fn path_checks(&self) -> &path_checks::PathCheckResults {
        &self.node.paths
    }

    /// The addresses of the VIPs that this node holds and at which no port answers the path checks
    /// of other nodes. The driver reports whether real clients are served there all the same.
    pub fn unreachable_held_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let candidates = self.vips.iter().map(|vip| &vip.candidate);
        let silent = candidates.filter(|own| own.path.answers_no_path_check());
        silent.flat_map(|own| own.indicators.addresses.iter().copied())
    }

    /// Why the eligible `node` holds a VIP or doesn't, with the time that it still has to wait for
    /// the VIP, or zero. `None` if the node doesn't advertise the VIP. For a VIP in a group, this
    /// is the reason for the group's leader.
    pub fn placement_reason(
        &self,
        vip: VipId,
        node: MemberId,
        now: Time,
    ) -> Option<(Reason, Duration)> {
        let vip = self.vip(vip)?.settings().group_leader_or_self();
        let advertised = |id| {
            if id == self.node.settings.me {
                return Some((
                    self.own_vip_advertisement(vip, now)?,
                    self.node.settings.config,
                ));
            }
            let member = self.members().get(id)?;
            Some((
                *member.advertised_vip_entry(vip)?,
                member.advertisement().config,
            ))
        };
        let (own, own_file) = advertised(node)?;
        let holder = self.holder(vip, now);
        let (reason, seconds) = match holder.and_then(advertised) {
            Some(_) if holder == Some(node) => (Reason::Holds, 0),
            Some((theirs, file)) => {
                let allows_return = own_file == file || self.node.files.is_older(file, own_file);
                policy::why_not_holder(node, &own, &theirs, allows_return)
            }
            None if own.address_answered => (Reason::AddressAnswered, 0),
            None => (Reason::Vacant, 0),
        };
        Some((reason, Duration::from_secs(seconds.into())))
    }

    /// Whether the configuration file of `node` is older than that of `other`. Either can be this
    /// node. False if the age of a file is unknown.
    pub fn has_older_config(&self, node: MemberId, other: MemberId) -> bool {
        let file_of = |id| {
            if id == self.node.settings.me {
                return Some(self.node.settings.config);
            }
            Some(self.members().get(id)?.advertisement().config)
        };
        match (file_of(node), file_of(other)) {
            (Some(file), Some(other)) => self.node.files.is_older(file, other),
            _ => false,
        }
    }

    /// The faults that count against `node` as a holder of a VIP: the indicators (gateway, service,
    /// listener, port and so on) that fail there. Only those that this node's configuration has for
    /// the VIP are listed.
    pub fn failing_indicators_of_node(
        &self,
        vip: VipId,
        node: MemberId,
        now: Time,
    ) -> Vec<Indicator> {
        let context = self.node.context(now);
        let fails = |id| match self.members().get(node) {
            Some(member) => {
                IndicatorStreak::advertised_by(member, id).is_some_and(IndicatorStreak::fails)
            }
            None => self.node.results.get(id, now).fails(),
        };
        let vips = self.vip(vip).into_iter();
        let indicators =
            vips.flat_map(|vip| vip.candidate.indicators.failing_on_any_node(&context));
        indicators
            .filter(|(id, _)| fails(*id))
            .map(|(_, indicator)| indicator)
            .collect()
    }

    /// The nodes to which this holder would hand a VIP back, but which wait out a back-off because
    /// they have lost it too often. Each comes with the time at which its back-off ends.
    pub fn nodes_in_back_off(&self, vip: VipId, now: Time) -> Vec<(MemberId, Time)> {
        let context = self.node.context(now);
        let vips = self.vip(vip).into_iter();
        let delayed = vips.flat_map(|vip| vip.candidate.delayed_failbacks(&context));
        let backed_off = delayed.filter(|delay| delay.reason == Reason::BackOff);
        backed_off
            .map(|delay| (delay.member, delay.until))
            .collect()
    }

    /// Whether the path checks (test connections) of other nodes suggest that clients can't reach a
    /// port of this node, for example because of its firewall.
    pub fn seems_unreachable_for_clients(&self) -> bool {
        let paths = &self.node.paths;
        let has_closed_port = paths.abilities.count_closed_ports() > 0;
        self.vips.iter().any(|vip| {
            let mut failed = vip.failures_that_peers_lack().iter();
            vip.candidate.path.fails_path_checks()
                || !vip.serving_nodes().is_empty()
                    && paths.needs_served_ports_report()
                    && has_closed_port
                || vip.has_failed_in_last_hold() && has_closed_port
                || failed.any(|indicator| matches!(indicator, Indicator::Port(..)))
        })
    }

    /// What this node's advertisements contain about a VIP.
    pub fn own_vip_advertisement(&self, vip: VipId, now: Time) -> Option<VipAdvertisement> {
        Some(self.vip(vip)?.advertisement(&self.node.context(now)))
    }

    /// What a tracked service or check contributes to this node's priority or eligibility for a
    /// VIP. `None` if the VIP doesn't track it.
    pub fn tracked_contribution(
        &self,
        vip: VipId,
        tracked: Tracked,
    ) -> Option<PriorityContribution> {
        let track = &self.vip(vip)?.settings().track;
        let (_, weight) = track.iter().find(|(known, _)| *known == tracked)?;
        Some(policy::current_contribution(
            tracked,
            *weight,
            &self.node.services,
        ))
    }

    /// How many of a service's backends count, and how many of them `node` has lost although
    /// another node reaches them. `node` can be this node or a member.
    pub fn backend_reach(&self, service: &Service, node: MemberId, now: Time) -> BackendReach {
        if node == self.node.settings.me {
            return service.backend_reach();
        }
        service.backend_reach_of(node, self.node.peers(now))
    }

    /// The running nodes that have [lost](Backend::is_down_here_but_up_on_peer) a backend: their
    /// checks of it keep failing while another node reaches it. `position` is the backend's index
    /// in `service`. This node can be one of them.
    pub fn nodes_cut_off_from_backend(
        &self,
        service: &Service,
        position: usize,
        now: Time,
    ) -> Vec<MemberId> {
        let peers = self.node.peers(now);
        let running = self.members().alive_or_suspect(now).map(|(id, _)| id);
        let mut nodes: Vec<_> = running
            .filter(|id| peers.has_member_lost_backend(*id, service, position))
            .collect();
        let own = service.backends().get(position);
        if own.is_some_and(Backend::is_down_here_but_up_on_peer) {
            nodes.push(self.node.settings.me);
        }
        nodes
    }

    /// A snapshot that ranks the running nodes for each VIP, by their advertisements. It shows
    /// which node could take a VIP over, and whether an operator's move is possible.
    pub fn node_order(&self, now: Time) -> SuccessionOrder<'_> {
        let mut own = self
            .advertiser
            .current_advertisement(&self.node, &self.vips, now);
        own.vips.sort_unstable_by_key(|vip| vip.vip);
        let others = self
            .members()
            .alive_or_suspect(now)
            .map(|(id, member)| (id, member.advertisement().clone()));
        let nodes = others.chain([(self.node.settings.me, own)]).collect();
        let addresses = self
            .members()
            .iter()
            .map(|(id, member)| (id, member.address()));
        let addresses = addresses.chain([(self.node.settings.me, self.node.settings.address)]);
        SuccessionOrder::new(
            nodes,
            addresses.collect(),
            self.vips.iter().map(VipInstance::settings),
        )
    }

    /// Whether `node` is this node, or a member that is alive or suspect: it has neither left nor
    /// been silent for long enough to count as dead.
    pub fn is_node_running(&self, node: MemberId, now: Time) -> bool {
        node == self.node.settings.me
            || self
                .members()
                .get(node)
                .is_some_and(|member| member.is_alive_or_suspect(now))
    }

    /// The nodes that belong to the cluster, as of the last decision.
    pub fn roster(&self) -> &Roster {
        &self.node.roster
    }

    /// The latest advertisements of the other nodes.
    pub fn members(&self) -> &Members {
        &self.node.members
    }

    /// The addresses of the nodes with which this one exchanges replicas of forwarded connections.
    /// A node that has just left is included, because it still sends its last ones.
    pub fn replication_peers(&self, now: Time) -> BTreeSet<IpAddr> {
        let is_running = |member: &&Member| match member.state(now) {
            MemberState::Alive | MemberState::Suspect => true,
            MemberState::Left => now < member.suspect_at(),
            MemberState::Dead => false,
        };
        self.members()
            .iter()
            .map(|(_, member)| member)
            .filter(is_running)
            .map(Member::address)
            .collect()
    }

    /// The state of the majority vote; `None` with `quorum = "none"`.
    pub fn quorum(&self) -> Option<&Quorum> {
        self.node.quorum.as_ref()
    }

    /// The state of each VIP on this node, in the order of the configuration file.
    pub fn vips(&self) -> &[VipInstance] {
        &self.vips
    }

    /// Adapts the configured VIPs for a new guard. Addresses that a reload has added to a VIP, and
    /// that are still acquired separately, become a VIP of their own at the end of the list.
    pub fn vips_for_new_guard(&self, mut vips: Vec<GuardVip>) -> Vec<GuardVip> {
        let mut additions = Vec::new();
        for vip in &mut vips {
            let added = self
                .vip(vip.id)
                .map_or(&[][..], VipInstance::added_addresses);
            if added.is_empty() {
                continue;
            }
            vip.addresses.retain(|address| !added.contains(address));
            let subnets = vip
                .subnets
                .extract_if(.., |(address, _)| added.contains(address));
            additions.push(GuardVip {
                id: vip.id.id_for_added_addresses(),
                addresses: added.to_vec(),
                subnets: subnets.collect(),
                inherited: InheritedVip::default(),
                ..vip.clone()
            });
        }
        vips.append(&mut additions);
        vips
    }

    /// The VIP with this id.
    pub fn vip(&self, id: VipId) -> Option<&VipInstance> {
        self.vips.get(self.vip_index(id)?)
    }

    /// The state of each `[[check]]` on this node.
    pub fn checks(&self) -> &BTreeMap<CheckId, Health> {
        &self.node.services.checks
    }

    /// The state of a check on this node.
    pub fn check_result(&self, id: CheckId) -> CheckResult {
        self.node.services.check_result(id)
    }

    /// The state of each service on this node, in the order of the configuration file.
    pub fn services(&self) -> &[Service] {
        &self.node.services.list
    }

    /// The backends that get the new clients of each service.
    pub fn pools(&self) -> Pools {
        let services = self.node.configured_services();
        services
            .map(|(settings, service)| (settings.id, service.build_pool(settings)))
            .collect()
    }

    /// The backends that get the new clients of one service.
    pub fn pool(&self, id: ServiceId) -> Option<Pool> {
        let mut services = self.node.configured_services();
        let (settings, service) = services.find(|(settings, _)| settings.id == id)?;
        Some(service.build_pool(settings))
    }

    /// This node's share of each backend's cluster-wide `max_connections`. A share covers the
    /// running daemon and the old daemons that still serve connections after an upgrade.
    pub fn backend_shares(&self) -> &BackendShares {
        &self.limits.shares
    }

    /// How much of a backend's limit the cluster uses; `None` if the backend has no limit.
    pub fn limit_use(&self, backend: BackendId) -> Option<LimitUse> {
        self.limits.usage_of(self.backend(backend)?.1)
    }

    /// The service with this id.
    pub fn service(&self, id: ServiceId) -> Option<&Service> {
        self.node.services.get(id)
    }

    /// A backend, and its service.
    pub fn backend(&self, id: BackendId) -> Option<(&Service, &Backend)> {
        self.node.services.backend(id)
    }

    /// The overrides that operators have set on any node, such as the drain of a backend or the
    /// move of a VIP.
    pub fn overrides(&self) -> &Overrides {
        &self.node.overrides
    }

    /// Whether this node knows the target of an operator override: a backend or VIP in its
    /// configuration, or a node in its roster of the cluster's nodes.
    pub fn has_override_target(&self, target: &OverrideTarget) -> bool {
        orphaned_overrides::is_target_known(&self.node, &self.vips, target)
    }

    /// The stamps (unique ids) of the operator overrides in force whose backend, VIP or node is
    /// unknown to this node. An override ends when that is so on all running nodes.
    pub fn orphaned_overrides(&self) -> BTreeSet<OverrideStamp> {
        self.orphans.stamps().collect()
    }

    /// A counter that increases whenever the state from which path checks are planned, or which
    /// gossip publishes, may have changed. It misses only changes that come with time alone, such
    /// as a silent member that counts as dead.
    pub fn revision(&self) -> u64 {
        self.effects.revision + self.members().revision()
    }

    /// How often the core has run the decision for a VIP so far, summed over all VIPs. While the
    /// number stays the same, no VIP has got another holder.
    pub fn vip_decision_count(&self) -> u64 {
        self.agenda.decisions
    }

    /// The time between two advertisements of a holder.
    pub fn advertisement_interval(&self) -> Duration {
        self.node.timing.interval
    }

    /// The advertisement interval and `hang_timeout`, from which the other timeouts follow: how
    /// long a hold of a VIP, the lifetime of an address and the fence last without a renewal.
    pub fn timing(&self) -> Timing {
        self.node.timing
    }
}

#[cfg(test)]
mod tests;
