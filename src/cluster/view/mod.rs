//! [`ClusterView`]: the control loop's side of the protocol.

mod health;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use self::health::HealthViews;
use crate::ask::Subject;
use crate::endpoint::{Agreement, News, NodeState};
use crate::overrides::TurnRequest;
use crate::peer::{PROTOCOL_VERSION, Peer};
use crate::publish::{Directory, Pair, Values, keys};
use chinthe_config::is_name;
use chinthe_core::{
    CheckId, CheckResult, Core, Input, Member, MemberGossip, MemberId, NodeInput, NodeRecord,
    Output, OverrideStamp, Time,
};

/// With this many records in each slot, 64 absent nodes that the file names fit, and 64 others.
const RECORDS_PER_SLOT: usize = 24;

/// What this node knows of the others. It turns their values and the endpoint's news into inputs for the
/// core, and the core's state into values and a [`NodeState`].
///
/// A round of the control loop calls it in this order:
///
/// 1. [`set_directory`](Self::set_directory) and [`handle_news`](Self::handle_news), for what has arrived.
/// 2. For a command that needs the turn, [`request_turn`](Self::request_turn). In a later round that
///    [has the turn](Self::has_turn): [`record_command`](Self::record_command), then [`end_turn`](Self::end_turn).
/// 3. [`poll`](Self::poll), and [`handle_output`](Self::handle_output) for each output of the core.
/// 4. If it [has new overrides](Self::has_new_overrides), the proxy gets its pools. This comes before
///    [`take_state`](Self::take_state), because the endpoint confirms all that it is given.
#[derive(Debug, Clone)]
pub struct ClusterView {
    id_of: fn(&str) -> MemberId,
    directory: Arc<Directory>,
    health: HealthViews,
    agreement: Agreement,
    state: NodeState,
    /// The directory, the configuration or the roster has changed since the values were read.
    has_unread_values: bool,
    /// The directory or the core's overrides have changed since `state` was made.
    has_new_directory: bool,
    has_new_overrides: bool,
    has_new_turn: bool,
    /// The core waits for the turn, to choose a writer.
    awaits_turn_for_writer: bool,
    /// How many turns this daemon has requested.
    turns: u64,
    started: u64,
    is_synced: bool,
}

/// From the other nodes to the core.
impl ClusterView {
    /// `id_of` gives the id of a node's name. `wall_clock` is the cluster's start until a node publishes
    /// an earlier one.
    pub fn new(id_of: fn(&str) -> MemberId, wall_clock: u64) -> Self {
        Self {
            id_of,
            directory: Arc::default(),
            health: HealthViews::default(),
            agreement: Agreement::default(),
            state: NodeState::default(),
            has_unread_values: false,
            has_new_directory: true,
            has_new_overrides: true,
            has_new_turn: false,
            awaits_turn_for_writer: false,
            turns: 0,
            started: wall_clock,
            is_synced: false,
        }
    }

    /// Takes the other nodes' latest values.
    pub fn set_directory(&mut self, directory: Directory) {
        self.directory = Arc::new(directory);
        (self.has_unread_values, self.has_new_directory) = (true, true);
    }

    /// Takes the endpoint's news, and returns the inputs among them.
    pub fn handle_news(&mut self, news: News) -> Vec<Input> {
        self.agreement = news.agreement;
        news.inputs
    }

    /// Follows an output of the core.
    pub fn handle_output(&mut self, output: &Output) {
        match output {
            Output::OverridesChanged { .. } => self.has_new_overrides = true,
            // A node's values can arrive before its first advertisement adds it to the roster.
            Output::RosterChanged => self.has_unread_values = true,
            Output::MemberRemoved { member } => _ = self.health.backends.remove(member),
            _ => {}
        }
    }

    /// Follows a reload, in which the core drops the members' health views.
    pub fn handle_reload(&mut self) {
        self.health.backends.clear();
        self.has_unread_values = true;
    }

    /// The inputs that follow from all of the above. Call this in each round of the control loop.
    pub fn poll(&mut self, core: &Core, now: Time, wall_clock: u64) -> Vec<Input> {
        let mut inputs = Vec::new();
        if std::mem::take(&mut self.has_unread_values) {
            inputs = self.read_values(core, now, wall_clock);
        }
        inputs.extend(self.detect_first_sync(core, now));
        inputs.extend(self.choose_writer(core, now, wall_clock));
        inputs
    }

    /// The core's choice of a writer spreads as an operator's command does.
    fn choose_writer(&mut self, core: &Core, now: Time, wall_clock: u64) -> Vec<Input> {
        let was_waiting = std::mem::take(&mut self.awaits_turn_for_writer);
        let entries = match core.plan_writer(now, wall_clock) {
            Some(plan) if plan.entries.is_empty() || plan.needs_turn && !self.has_turn() => {
                self.awaits_turn_for_writer = true;
                self.request_turn(core);
                return Vec::new();
            }
            Some(plan) => plan.entries,
            None => Vec::new(),
        };
        if let Some((_, last)) = entries.last() {
            self.record_command(last.stamp);
        }
        // An operator's command that still waits requests the turn again.
        if was_waiting {
            self.end_turn();
        }
        let command = |(target, entry)| Input::Command { target, entry };
        entries.into_iter().map(command).collect()
    }

    fn read_values(&mut self, core: &Core, now: Time, wall_clock: u64) -> Vec<Input> {
        let mut inputs = Vec::new();
        self.health.check_results.clear();
        for (name, entry) in &self.directory.members {
            let (member, values) = ((self.id_of)(name), &*entry.values);
            let started = keys::CLUSTER_START.read(values);
            self.started = started.into_iter().fold(self.started, u64::min);
            if entry.has_left() {
                continue;
            }
            self.health.read_checks(member, values, core);
            if core.members().is_running(member, now) {
                inputs.extend(self.health.read_backends(member, values, core));
                if entry.has_values() {
                    let values = read_member(values, self.id_of);
                    inputs.push(Input::Gossip {
                        member,
                        values,
                        wall_clock,
                    });
                }
            }
        }
        inputs
    }

    /// Returns [`NodeInput::Synced`] once: when the values and overrides of all live members have arrived.
    /// A starting node waits for that before it takes a VIP.
    fn detect_first_sync(&mut self, core: &Core, now: Time) -> Option<Input> {
        if self.is_synced {
            return None;
        }
        let has_arrived = |(id, member): (MemberId, &Member)| match self.peer(member) {
            Peer::Unknown => false,
            Peer::OtherVersion => true,
            Peer::SameVersion(_) => self.agreement.covered.contains(&id),
        };
        let mut live = core.members().alive(now).peekable();
        self.is_synced = live.peek().is_some() && live.all(has_arrived);
        self.is_synced.then_some(Input::Node(NodeInput::Synced))
    }

    fn peer(&self, member: &Member) -> Peer {
        Peer::new(self.directory.members.get(member.name()))
    }
}

/// From the core to the other nodes.
impl ClusterView {
    /// The values that follow from the core's state. `admin` is the address of this node's admin server,
    /// if other machines can reach it.
    pub fn own_values(&self, core: &Core, admin: Option<SocketAddr>) -> Vec<Pair> {
        let mut values = vec![
            keys::STATE.write("running"),
            keys::PROTOCOL.write(&PROTOCOL_VERSION),
            keys::ADMIN_ADDRESS.write(admin.map(|at| at.to_string()).unwrap_or_default()),
            keys::CLUSTER_START.write(&self.started),
            keys::ORPHANS.write(&core.orphaned_overrides()),
            keys::DEAD_ADDRESSES.write(&core.dead_addresses()),
        ];
        let absent: Vec<_> = core.roster().absent_node_records().cloned().collect();
        values.extend(keys::ABSENT_NODES.write(absent.chunks(RECORDS_PER_SLOT).map(<[_]>::to_vec)));
        values.extend(self.health.own_values(core));
        values
    }

    /// Records that an operator has set an override on this node, which the others have to confirm.
    pub fn record_command(&mut self, stamp: OverrideStamp) {
        (self.state.command, self.has_new_overrides) = (Some(stamp), true);
    }

    /// Requests the turn, unless this node waits for it already.
    pub fn request_turn(&mut self, core: &Core) {
        if self.state.turn.is_none() {
            self.turns += 1;
            let (number, node) = (self.turns, core.settings().me);
            (self.state.turn, self.has_new_turn) = (Some(TurnRequest { number, node }), true);
        }
    }

    /// Whether no other node has the turn, and the core has the commands of all earlier turns.
    pub fn has_turn(&self) -> bool {
        self.state.turn.is_some() && self.state.turn == self.agreement.turn
    }

    /// Ends the turn or the wait for it, unless the core needs it too. Its
    /// commands have to be [recorded](Self::record_command) before.
    pub fn end_turn(&mut self) {
        if !self.awaits_turn_for_writer {
            self.has_new_turn |= self.state.turn.take().is_some();
        }
    }

    /// Whether the next state has other overrides, which the proxy has to apply before.
    pub fn has_new_overrides(&self) -> bool {
        self.has_new_overrides
    }

    /// The state for the endpoint, if it has changed.
    pub fn take_state(&mut self, core: &Core, now: Time) -> Option<NodeState> {
        // A stopping node may still have clients, and commands that wait.
        let running =
            || (core.members().iter()).filter(move |(_, one)| one.may_have_connections(now));
        let has_new_peers = std::mem::take(&mut self.has_new_directory)
            || running()
                .map(|(id, _)| id)
                .ne(self.state.peers.keys().copied());
        if has_new_peers {
            self.state.peers = running()
                .map(|(id, member)| (id, self.peer(member)))
                .collect();
        }
        let has_new_overrides = std::mem::take(&mut self.has_new_overrides);
        if has_new_overrides {
            self.state.overrides = Arc::new(core.overrides().clone());
        }
        let has_new_turn = std::mem::take(&mut self.has_new_turn);
        (has_new_peers || has_new_overrides || has_new_turn).then(|| self.state.clone())
    }

    /// Updates [`passed_on_several`](Self::passed_on_several). Returns whether that has changed, and with
    /// it this node's values.
    pub fn update_passed_on_several(&mut self, core: &Core, now: Time) -> bool {
        (self.health).update_passed_on_several(&self.directory, core, now)
    }
}

/// For commands and reports.
impl ClusterView {
    /// The running members that have not confirmed a command of this daemon.
    pub fn members_without<'a>(
        &'a self,
        command: OverrideStamp,
        core: &'a Core,
        now: Time,
    ) -> impl Iterator<Item = &'a Member> {
        let running = core.members().alive_or_suspect(now);
        let lacking =
            running.filter(move |(id, _)| self.agreement.confirmed.get(id) < Some(&command));
        lacking.map(|(_, member)| member)
    }

    /// Whether this member speaks another version of the protocol, and so can confirm nothing.
    pub fn has_other_version(&self, member: &Member) -> bool {
        self.peer(member) == Peer::OtherVersion
    }

    /// Each node and table that should have become equal to this node's long ago.
    pub fn differing_tables(&self) -> impl Iterator<Item = (MemberId, Subject)> {
        self.agreement.differing.iter().copied()
    }

    /// The other nodes' values.
    pub fn directory(&self) -> &Arc<Directory> {
        &self.directory
    }

    /// When the first node started since all were last stopped, in milliseconds since the epoch. Each
    /// node publishes the earliest time that it knows, so all have the same.
    pub fn started(&self) -> u64 {
        self.started
    }

    /// Each member's result of each `[[check]]`. Members with another configuration are missing.
    pub fn check_results(&self) -> &BTreeMap<MemberId, BTreeMap<CheckId, CheckResult>> {
        &self.health.check_results
    }

    /// The checks that have ever passed on two nodes at once.
    pub fn passed_on_several(&self) -> &BTreeSet<CheckId> {
        &self.health.passed_on_several
    }
}

fn read_member(values: &Values, id_of: fn(&str) -> MemberId) -> MemberGossip {
    let admin = keys::ADMIN_ADDRESS.read(values);
    let admin = admin.and_then(|text| text.parse::<SocketAddr>().ok());
    let records = keys::ABSENT_NODES.read(values).into_iter().flatten();
    let with_id = |record: NodeRecord| is_name(&record.name).then(|| (id_of(&record.name), record));
    MemberGossip {
        admin: admin.filter(|address| address.port() != 0),
        absent_nodes: records.filter_map(with_id).collect(),
        orphaned_overrides: keys::ORPHANS.read(values).unwrap_or_default(),
        dead_addresses: keys::DEAD_ADDRESSES
            .read(values)
            .unwrap_or(Some(BTreeSet::new())),
    }
}
