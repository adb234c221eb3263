//! The state that all VIPs of a node share. Their state machines read it, and only the core changes
//! it.

mod fence;
mod files;
mod input;
mod observation;
mod readiness;
mod results;
mod transfers;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use self::fence::FenceTimer;
pub(crate) use self::files::ConfigGenerations;
pub use self::input::NodeInput;
pub use self::observation::{ClusterObservation, NodeObservation};
pub(crate) use self::readiness::Readiness;
pub(crate) use self::results::{
    IndicatorResults, IndicatorSample, IndicatorStreak, REPETITION_TIME,
};

use self::readiness::ReadinessFacts;
use self::transfers::ConnectionSyncWait;
use crate::model::timing::Timing;
use crate::model::{
    AdminState, LoadReports, MemberId, Overrides, Resignation, ServiceSettings, Settings, Time,
    VipSettings, WriterReport, splitmix64,
};
use crate::output::{Effects, Output};
use crate::path_checks::PathCheckResults;
use crate::services::{Peers, Service, Services};
use chinthe_election::members::{Member, Members, NodeRecord, Roster};
use chinthe_election::quorum::Quorum;

/// The longest time that a stopping node waits for connections to end.
const LONGEST_STOP: Duration = Duration::from_secs(30);
/// Stop requests within this time after the first one count as the same request, because systemd's
/// signal arrives twice. A later request ends the wait for open connections.
const SIGNAL_TIME: Duration = Duration::from_millis(300);

/// The allowance for delay when this node decides whether a node of an incompatible version, whose
/// messages it can't read, still runs. It is added to five advertisement intervals.
const OTHER_VERSION_MARGIN: Duration = Duration::from_millis(250);

/// The read-only view that the decisions about one VIP get of everything else: the time, the state
/// of this node, and the other members.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) now: Time,
    pub(crate) node: &'a NodeState,
    /// A copy of this node's id. Like `members` it is part of `node`, but nearly every decision
    /// needs it.
    pub(crate) me: MemberId,
    pub(crate) members: &'a Members,
}

/// The times of a requested shutdown of this node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stop {
    pub(crate) since: Time,
    /// When a stopping node closes the connections that are still open.
    pub(crate) cuts_at: Time,
}

/// The state that all VIPs of this node share: its settings, services and readiness, and its view
/// of the other nodes.
#[derive(Debug, Clone)]
pub(crate) struct NodeState {
    /// The node's settings. Their list of VIPs is empty, because each VIP's record has its own
    /// settings.
    pub(crate) settings: Arc<Settings>,
    pub(crate) timing: Timing,
    pub(crate) vip_count: usize,
    pub(crate) started_at: Time,
    pub(crate) roster: Roster,
    pub(crate) members: Members,
    /// The state of the majority vote; `None` with `quorum = "none"`.
    pub(crate) quorum: Option<Quorum>,
    /// Whether this node took part in majority votes at its last decision. It doesn't for some time
    /// after its start (R14 of `PROTOCOL.md`), nor with `quorum = "none"`.
    pub(crate) can_vote: bool,
    pub(crate) overrides: Overrides,
    /// The administrative state that operators have set for this node, such as ready or drain.
    pub(crate) admin_state: AdminState,
    /// A hash of the backends that operators have taken out of use, which this node advertises; see
    /// [`Extension::drained_backends`](crate::Extension::drained_backends).
    pub(crate) drained_backends: u64,
    /// This node's connections and reservations at backends with a limit or with `leastconn`, as it
    /// advertises them; see [`Extension::backend_loads`](crate::Extension::backend_loads).
    pub(crate) backend_loads: LoadReports,
    /// What this node advertises about the services with a writer.
    pub(crate) writer_reports: Vec<WriterReport>,
    pub(crate) files: ConfigGenerations,
    pub(crate) services: Services,
    pub(crate) readiness: Readiness,
    pub(crate) transfers: ConnectionSyncWait,
    pub(crate) paths: PathCheckResults,
    pub(crate) results: IndicatorResults,
    /// The sequence number of the last advertisement.
    pub(crate) sequence: u64,
    pub(crate) fence: FenceTimer,
    /// A guard process has started and takes orders.
    pub(crate) guard_runs: bool,
    /// When this node last released a VIP.
    pub(crate) released_at: Option<Time>,
    pub(crate) stop: Option<Stop>,
    /// An upgrade is starting a new daemon that may hold no VIP, so this one hands its VIPs over;
    /// see [`NodeInput::BecomesWitness`](crate::NodeInput::BecomesWitness).
    pub(crate) becomes_witness: bool,
    /// Until when a node whose messages this version can't read counts as running.
    pub(crate) other_version_until: Time,
}

impl NodeState {
    /// Creates the state of a node that has just started. The settings of the VIPs are taken out,
    /// and returned separately.
    pub(crate) fn new(mut settings: Settings, now: Time) -> (Self, Vec<VipSettings>) {
        let timing = settings.timing();
        let services = Services::new(&settings);
        let vips = std::mem::take(&mut settings.vips);
        let mut files = ConfigGenerations::default();
        files.record_own_config(settings.config);
        let node = Self {
            timing,
            vip_count: vips.len(),
            started_at: now,
            roster: Roster::new(settings.cluster(), now),
            members: Members::default(),
            quorum: settings
                .voters
                .clone()
                .map(|voters| Quorum::new(settings.me, voters, timing, now)),
            can_vote: false,
            overrides: Overrides::default(),
            admin_state: AdminState::Ready,
            drained_backends: 0,
            backend_loads: LoadReports::new(),
            writer_reports: Vec::new(),
            files,
            services,
            readiness: Readiness::new(settings.expected_peers, timing, settings.sync_timeout, now),
            transfers: ConnectionSyncWait::default(),
            paths: PathCheckResults::default(),
            results: IndicatorResults::default(),
            sequence: 0,
            fence: FenceTimer::closing_at(now),
            guard_runs: true,
            released_at: None,
            stop: None,
            becomes_witness: false,
            other_version_until: Time::ZERO,
            settings: Arc::new(settings),
        };
        (node, vips)
    }

    /// Applies reloaded settings to the node. The settings of the VIPs are taken out and returned,
    /// because each VIP stores its own.
    pub(crate) fn reload(&mut self, mut settings: Settings, now: Time) -> Vec<VipSettings> {
        let timing = settings.timing();
        if timing != self.timing && !self.fence.is_closed(now) {
            // Other times need a new guard, which opens the fence for the new duration.
            self.fence.open_until(now + timing.fence_open_time());
        }
        if let Some((quorum, voters)) = self.quorum.as_mut().zip(settings.voters.clone()) {
            quorum.reload(voters, timing, now);
        }
        self.files.record_own_config(settings.config);
        self.roster.reload_configured_nodes(settings.cluster());
        self.services.reload(&settings);
        self.readiness.reload(settings.expected_peers, timing);
        self.vip_count = settings.vips.len();
        let vips = std::mem::take(&mut settings.vips);
        self.settings = Arc::new(settings);
        self.timing = timing;
        vips
    }

    /// Updates the [`Roster`] from the members' advertisements, and removes expired members.
    /// Returns whether the roster has changed.
    pub(crate) fn update_roster(&mut self, now: Time, effects: &mut Effects) -> bool {
        let recipients = self.roster.recipients().len();
        let has_changed = self
            .roster
            .update(&self.members, self.settings.cluster(), now);
        // A new recipient gets this node's state at once.
        effects.advertise_now |= self.roster.recipients().len() > recipients;
        for member in self.members.remove_expired(&self.roster, now) {
            self.services.remove_member_verdicts(member);
            self.roster.mark_changed();
            effects.push(Output::MemberRemoved { member });
            effects.wake_all_vips();
        }
        if has_changed {
            effects.push(Output::RosterChanged);
        }
        has_changed
    }

    /// Continues the slow starts, and finds the backends that only other nodes reach.
    pub(crate) fn update_services(&mut self, now: Time, effects: &mut Effects) {
        self.services.update(now, effects);
        let peers = Peers {
            members: &self.members,
            file: self.settings.config,
            now,
        };
        self.services.update_lost_backends(peers, effects);
    }

    /// Decides whether this node is ready, and whether it may vote.
    pub(crate) fn update_readiness(&mut self, now: Time, effects: &mut Effects) {
        let Self {
            members,
            services,
            transfers,
            ..
        } = self;
        transfers.update_pending_members(members, now);
        let facts = ReadinessFacts {
            listening: services.are_listening(),
            sweep_complete: services.is_sweep_complete(),
            is_receiving: transfers.awaits_connections_of_holder(members, now),
            peers_seen: members.iter().len(),
            peers_ready: if self.readiness.has_just_started(now) {
                members.count_eligible_for_any_vip()
            } else {
                0
            },
            peers_gone: members.are_all_unresponsive(now),
            peers_lost: members.are_all_gone_and_any_fell_silent(now),
            backends_reached: services.reaches_any_backend(),
            backends_failed: services.has_failed_backend(),
        };
        let was_ready = self.is_ready();
        let ineligibility = self.readiness.ineligibility();
        if self.readiness.update(&facts, now) {
            self.services.start_sweep(effects);
        }
        effects.revision += u64::from(was_ready != self.is_ready());
        effects.wake_all_vips_if(ineligibility != self.readiness.ineligibility());
        let can_vote = self.voting_begins_at().is_some_and(|at| now >= at);
        if std::mem::replace(&mut self.can_vote, can_vote) != can_vote {
            effects.publish_node_change();
        }
    }

    /// Records that the guard has installed the fence, which closes at the first of `hold_ends`.
    pub(crate) fn record_fence_installed(&mut self, hold_ends: impl Iterator<Item = Time>) {
        hold_ends.for_each(|end| self.fence.close_by(end));
    }

    pub(crate) fn record_guard_runs(&mut self, runs: bool, effects: &mut Effects) {
        self.guard_runs = runs;
        effects.advertise_now = true;
    }

    /// Applies the operators' overrides to this node and its backends.
    pub(crate) fn apply_overrides(&mut self, now: Time, effects: &mut Effects) {
        self.admin_state = self.overrides.node_state(&self.settings.name, now);
        let is_starting = !self.is_ready();
        (self.services).apply_registered_addresses(&self.overrides, is_starting, effects);
        self.services.apply_overrides(&self.overrides, now, effects);
        let backends = self.services.iter().flat_map(Service::backends);
        let drained = backends.filter(|backend| backend.admin_state() != AdminState::Ready);
        let sum = drained.fold(0, |sum, backend| sum ^ splitmix64(backend.id().0));
        effects.advertise_now |= std::mem::replace(&mut self.drained_backends, sum) != sum;
    }

    /// The nodes that should run, and have fallen silent. They are dead, or beyond a partition.
    pub(crate) fn count_silent_nodes(&self) -> usize {
        let expected = self.roster.nodes_expected_to_run();
        expected.filter(|record| record.is_dead()).count()
    }

    /// Whether more nodes run, this one included, than are silent.
    pub(crate) fn is_on_larger_side_of_partition(&self, now: Time) -> bool {
        1 + self.members.alive_or_suspect(now).count() > self.count_silent_nodes()
    }

    /// Records what a member's gossip says about the cluster's nodes.
    pub(crate) fn record_gossip(
        &mut self,
        member: MemberId,
        admin: Option<SocketAddr>,
        absent: Vec<(MemberId, NodeRecord)>,
        wall_clock: u64,
        now: Time,
    ) {
        self.roster.record_admin_address(member, admin);
        for (id, record) in absent {
            self.roster
                .record_absence_reported_by_peer(id, record, wall_clock, now);
        }
    }

    /// Records that a node of an incompatible version has sent a message that this version can't
    /// read. That node counts as running for a little more than five advertisement intervals, the
    /// longest pause between its messages.
    fn record_message_of_incompatible_version(&mut self, now: Time) {
        self.other_version_until = now + self.timing.interval * 5 + OTHER_VERSION_MARGIN;
    }

    /// When this node begins to grant votes; `None` with `quorum = "none"`.
    fn voting_begins_at(&self) -> Option<Time> {
        self.quorum.as_ref().map(Quorum::voting_begins_at)
    }

    /// Whether a majority is needed, and the lists of voters keep this node from holding a VIP.
    pub(crate) fn is_excluded_by_voter_lists(&self, now: Time) -> bool {
        self.quorum
            .as_ref()
            .is_some_and(|quorum| quorum.is_excluded_by_voter_lists(&self.members, now))
    }

    /// The first moment after `time` at which all VIPs need a decision without an input. For
    /// example, a member has been silent for too long, the fence closes, a measured result counts
    /// as confirmed, or this node begins to vote or may rebalance again.
    pub(crate) fn next_deadline_for_all_vips(&self, time: Time) -> Option<Time> {
        let timeouts = self
            .members
            .iter()
            .flat_map(|(_, member)| member.silence_deadlines());
        timeouts
            .chain([self.fence.closes_at(), self.other_version_until])
            .chain(self.voting_begins_at())
            .chain(self.results.deadlines())
            .chain(self.earliest_rebalance_time())
            .filter(|at| time < *at)
            .min()
    }

    /// When this node may next give a VIP away to balance `placement = "spread"`. After a release
    /// it waits until the members' advertisements show the new numbers of VIPs.
    pub(crate) fn earliest_rebalance_time(&self) -> Option<Time> {
        Some(self.released_at? + self.timing.interval * 2)
    }

    /// Records that the guard has removed the addresses of a VIP.
    pub(crate) fn record_release(&mut self, resignation: Resignation, now: Time) {
        self.released_at = Some(now);
        if let Some(quorum) = &mut self.quorum {
            quorum.record_resignation(self.settings.me, resignation.vip, resignation.term);
        }
    }

    /// Whether as many other nodes run as the configuration names.
    pub(crate) fn do_all_peers_run(&self, now: Time) -> bool {
        self.members.alive_or_suspect(now).count() >= self.settings.expected_peers
    }

    pub(crate) fn has_same_config(&self, member: &Member) -> bool {
        member.advertisement().config == self.settings.config
    }

    /// Whether a member's configuration file is known to be newer than this node's.
    pub(crate) fn has_older_config_than(&self, member: &Member) -> bool {
        self.files
            .is_older(self.settings.config, member.advertisement().config)
    }

    /// Whether only one of this node and a member has learned of a backend's drain, or of its end.
    /// Their backends can't be compared meanwhile.
    pub(crate) fn drained_backends_differ_from(&self, member: &Member) -> bool {
        let theirs = member.advertisement();
        self.has_same_config(member) && theirs.extension.drained_backends != self.drained_backends
    }

    /// The settings and the state of each service, in the order of the configuration file.
    pub(crate) fn configured_services(&self) -> impl Iterator<Item = (&ServiceSettings, &Service)> {
        let all = self.settings.services.iter();
        all.filter_map(|settings| Some((settings, self.services.get(settings.id)?)))
    }

    pub(crate) fn peers(&self, now: Time) -> Peers<'_> {
        Peers {
            members: &self.members,
            file: self.settings.config,
            now,
        }
    }

    pub(crate) fn context(&self, now: Time) -> Context<'_> {
        Context {
            now,
            node: self,
            me: self.settings.me,
            members: &self.members,
        }
    }

    /// Records a signal to stop. A second signal ends the wait for draining connections at once.
    fn record_stop_request(&mut self, now: Time) {
        let stop = self.stop.get_or_insert(Stop {
            since: now,
            cuts_at: now + LONGEST_STOP,
        });
        if now.since(stop.since) > SIGNAL_TIME {
            stop.cuts_at = Time::ZERO;
        }
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.readiness.ineligibility().is_none() && self.stop.is_none()
    }
}
