//! The roster: the list of the nodes that belong to the cluster, whether they run or not. The
//! recipients of advertisements, the status, spare nodes, scrape targets, metrics and
//! `reload --cluster` are all derived from it.
//!
//! | a node that doesn't run | is expected until |
//! |---|---|
//! | is named in the file, in `[cluster.nodes]` or as a seed | the file drops it |
//! | is not named, and has stopped cleanly | never |
//! | is not named, and is silent | a day has passed, or `chinthe forget` |
//!
//! An address has one node: a new name at an address replaces the old one.
//!
//! The nodes exchange their records of absent nodes by gossip, so that a restart changes nothing. A
//! node that is no longer expected keeps a tombstone for the rest of its day. Otherwise a member that
//! has missed the stop or the `forget` would bring it back.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Member, MemberState, Members};
use chinthe_model::{ClusterSettings, MemberId, NamedNode, Time};

/// How long the record of a node that doesn't run is kept if the configuration file doesn't name
/// that node.
const RECORD_EXPIRY: Duration = Duration::from_secs(24 * 3600);
/// The most records that are kept of nodes that don't run and that the configuration file doesn't
/// name. The oldest records of nodes that are no longer expected are dropped first.
const MAX_UNNAMED: usize = 64;
/// How long this node sends advertisements to an address at which it has no member, after a sign
/// that a node runs there.
const CONTACT_EXPIRY: Duration = Duration::from_secs(5);
/// The most addresses that are stored at which a node seems to run that is no member yet. It is
/// twice the size of the largest cluster.
const MAX_CONTACTS: usize = 128;

/// The list of the other nodes that belong to the cluster, whether they run or not: those that the
/// configuration file names, and those that have advertised lately.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Roster {
    named: Vec<ConfiguredNode>,
    records: BTreeMap<MemberId, NodeRecord>,
    /// The addresses at which a node seems to run that is no member yet, each with its expiry.
    contacts: BTreeMap<IpAddr, Time>,
    /// The records of absent nodes that other members have sent, and that the next `update` merges
    /// into `records`.
    #[serde(skip)]
    reported: Vec<(MemberId, NodeRecord)>,
    #[serde(skip)]
    recipients: BTreeSet<IpAddr>,
    /// An input has changed the roster since the last update.
    #[serde(skip)]
    has_changed: bool,
}

/// A node that the configuration file names: one entry of `[cluster.nodes]` or `seeds`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ConfiguredNode {
    /// The node's name or address, as written in the configuration file.
    pub node: NamedNode,
    /// The entry's address, or the latest DNS result for its host name.
    pub addresses: Vec<IpAddr>,
    /// A reload has added this entry to the configuration, and no node has advertised from there
    /// since.
    pub is_new: bool,
    /// No known node matches this entry of the configuration, neither this node nor one that has
    /// advertised.
    is_missing: bool,
}

/// The record of a node whose advertisements this node or another member has received. It outlasts
/// that node's stop or failure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// The node's name.
    pub name: String,
    /// The address from which the node has last sent.
    pub address: IpAddr,
    /// The address of the node's admin server, if other machines can reach it.
    pub admin: Option<SocketAddr>,
    /// The configuration file names the node, in `[cluster.nodes]` or `seeds`.
    pub is_named: bool,
    /// Since when and why the node doesn't run; `None` while it runs.
    pub absence: Option<Absence>,
    /// When the record of an absent node expires, on the clock of the node that stores it.
    expires_at: Time,
}

/// Since when and why a node doesn't run. Of two reports about one node, the one that compares as
/// greater counts, so a later absence replaces an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Absence {
    /// The time on the absent node's own wall clock in its last advertisement, in milliseconds since
    /// the epoch.
    pub since_unix_ms: u64,
    /// An operator has removed the node from the cluster, by editing the configuration file or with
    /// `chinthe forget`.
    pub is_forgotten: bool,
    /// The node has stopped cleanly.
    pub has_stopped: bool,
}

impl NodeRecord {
    /// Whether the node should be running: the configuration file names it, or it has neither
    /// stopped cleanly nor been removed by an operator.
    pub fn is_expected_to_run(&self) -> bool {
        self.is_named || !(self.has_stopped() || self.is_removed_by_operator())
    }

    /// Whether the node has stopped cleanly.
    pub fn has_stopped(&self) -> bool {
        self.absence.is_some_and(|absence| absence.has_stopped)
    }

    /// Whether the node has fallen silent without a clean stop.
    pub fn is_dead(&self) -> bool {
        self.absence.is_some_and(|absence| !absence.has_stopped)
    }

    fn is_removed_by_operator(&self) -> bool {
        self.absence.is_some_and(|absence| absence.is_forgotten)
    }

    fn mark_removed_by_operator_if_absent(&mut self) {
        if let Some(absence) = &mut self.absence {
            absence.is_forgotten = true;
        }
    }

    /// Whether this record is up to date with the member's present state (running, dead or stopped)
    /// and address.
    fn matches_member_state(&self, member: &Member, now: Time) -> bool {
        match member.state(now) {
            MemberState::Alive | MemberState::Suspect => {
                self.absence.is_none() && self.address == member.address()
            }
            MemberState::Dead => self.absence.is_some(),
            MemberState::Left => self.has_stopped() || self.is_removed_by_operator(),
        }
    }
}

impl ConfiguredNode {
    /// Whether this entry of the configuration means the node with this name and address. A
    /// matching name is enough, because DNS can fail, and a node can move to another address.
    fn matches_name_or_address(&self, name: &str, address: IpAddr) -> bool {
        let has_name = match &self.node {
            NamedNode::Listed { name: listed, .. } => listed == name,
            NamedNode::SeedName(host) => host == name || host.split('.').next() == Some(name),
            NamedNode::SeedAddress(_) => false,
        };
        has_name || self.addresses.contains(&address)
    }

    fn is_in_cluster_nodes_table(&self) -> bool {
        matches!(self.node, NamedNode::Listed { .. })
    }

    /// Whether this entry is a seed's host name, and `address`, to which it resolves, is a loopback
    /// address. Such a name means this node, as in Debian's `/etc/hosts`.
    fn is_seed_resolving_to_loopback(&self, address: IpAddr) -> bool {
        matches!(self.node, NamedNode::SeedName(_)) && address.is_loopback()
    }
}

/// The methods that change the list of the cluster's nodes.
impl Roster {
    /// The list of the cluster's nodes at this node's start: only those that the configuration
    /// names.
    pub fn new(settings: ClusterSettings<'_>, now: Time) -> Self {
        let mut roster = Self::default();
        roster.reload_configured_nodes(settings);
        for named in &mut roster.named {
            named.is_new = false;
        }
        roster.update(&Members::default(), settings, now);
        roster
    }

    /// Replaces the nodes that the configuration file names. A node that doesn't run leaves the
    /// cluster at once if the new file drops or replaces it.
    pub fn reload_configured_nodes(&mut self, settings: ClusterSettings<'_>) {
        let before = std::mem::take(&mut self.named);
        let is_kept = |old: &&ConfiguredNode| {
            settings
                .named_nodes
                .iter()
                .any(|new| old.node.is_same_node(new))
        };
        let kept: Vec<_> = before.iter().filter(is_kept).collect();
        for record in self.records.values_mut().filter(|record| record.is_named) {
            if !kept
                .iter()
                .any(|named| named.matches_name_or_address(&record.name, record.address))
            {
                record.mark_removed_by_operator_if_absent();
            }
        }
        for node in settings.named_nodes {
            let known = before.iter().find(|named| named.node == *node);
            self.named
                .push(known.cloned().unwrap_or_else(|| ConfiguredNode {
                    node: node.clone(),
                    addresses: Vec::from_iter(node.address()),
                    is_new: true,
                    is_missing: false,
                }));
        }
        self.has_changed = true;
    }

    /// Stores the DNS result for a seed's host name.
    pub fn record_seed_dns_result(&mut self, host: &str, addresses: &[IpAddr]) {
        for named in &mut self.named {
            if named.node.is_seed_name(host) {
                named.addresses = addresses.to_vec();
                self.has_changed = true;
            }
        }
    }

    /// Records a sign that a node runs at an address that has no member, such as a query from
    /// there. The address then gets advertisements for `CONTACT_EXPIRY`.
    pub fn record_possible_node_at(&mut self, address: IpAddr, now: Time) {
        if self.contacts.len() < MAX_CONTACTS || self.contacts.contains_key(&address) {
            self.contacts.insert(address, now + CONTACT_EXPIRY);
            self.has_changed |= !self.recipients.contains(&address);
        }
    }

    /// Stores where a node's admin server listens.
    pub fn record_admin_address(&mut self, id: MemberId, admin: Option<SocketAddr>) {
        if let Some(record) = self.records.get_mut(&id) {
            record.admin = admin;
        }
    }

    /// Stores another member's record of an absent node. `wall_clock` is the time `now` in
    /// milliseconds since the epoch.
    pub fn record_absence_reported_by_peer(
        &mut self,
        id: MemberId,
        mut record: NodeRecord,
        wall_clock: u64,
        now: Time,
    ) {
        let is_news = |own: &NodeRecord| own.absence.is_some() && own.absence < record.absence;
        if let Some(absence) = record.absence
            && self.records.get(&id).is_none_or(is_news)
        {
            let age = Duration::from_millis(wall_clock.saturating_sub(absence.since_unix_ms));
            record.expires_at = now + RECORD_EXPIRY.saturating_sub(age);
            self.reported.push((id, record));
        }
    }

    /// Removes a node that doesn't run from the cluster, for `chinthe forget`. Does nothing if the
    /// configuration file names the node.
    pub fn forget_absent_node(&mut self, id: MemberId) {
        if let Some(record) = self.records.get_mut(&id)
            && !record.is_named
        {
            record.mark_removed_by_operator_if_absent();
            self.has_changed = true;
        }
    }

    /// Makes the next `update` recalculate the list of nodes and the recipients of advertisements.
    pub fn mark_changed(&mut self) {
        self.has_changed = true;
    }

    /// Brings the list of the cluster's nodes up to date with the members' states, the
    /// configuration, other nodes' reports and the expiry times. Returns whether the list has
    /// changed.
    pub fn update(&mut self, members: &Members, settings: ClusterSettings<'_>, now: Time) -> bool {
        self.update_records_from_members(members, now);
        let is_expired = |record: &NodeRecord| {
            record.absence.is_some() && !record.is_named && now >= record.expires_at
        };
        let has_expiry =
            self.records.values().any(is_expired) || self.contacts.values().any(|at| now >= *at);
        if !self.has_changed && !has_expiry && self.reported.is_empty() {
            return false;
        }
        let records_before = self.records.clone();
        self.mark_nodes_named_in_config();
        self.merge_absences_reported_by_peers(settings.me);
        self.remove_nodes_with_reused_address(settings.address);
        self.records.retain(|_, record| !is_expired(record));
        self.remove_absent_nodes_over_limit();
        self.contacts.retain(|_, expires_at| now < *expires_at);
        self.mark_unseen_configured_nodes(settings);
        let recipients = self.find_recipients(members, settings.address);
        self.has_changed |= self.records != records_before || self.recipients != recipients;
        self.recipients = recipients;
        std::mem::take(&mut self.has_changed)
    }

    fn update_records_from_members(&mut self, members: &Members, now: Time) {
        for (id, member) in members.iter() {
            let known = self.records.get(&id);
            if known.is_some_and(|record| record.matches_member_state(member, now)) {
                continue;
            }
            let absence = Absence {
                since_unix_ms: member.advertisement().wall_clock,
                is_forgotten: false,
                has_stopped: member.state(now) == MemberState::Left,
            };
            let record = NodeRecord {
                name: member.name().to_owned(),
                address: member.address(),
                admin: known.and_then(|record| record.admin),
                is_named: known.is_some_and(|record| record.is_named),
                absence: (!member.is_alive_or_suspect(now)).then_some(absence),
                expires_at: member.last_seen_at() + RECORD_EXPIRY,
            };
            self.records.insert(id, record);
            self.has_changed = true;
        }
    }

    /// Sets `is_named` in the records of the nodes that the configuration file names. A node that
    /// doesn't run leaves the cluster when it is no longer named, also if a seed's host name has
    /// lost its address.
    fn mark_nodes_named_in_config(&mut self) {
        for record in self.records.values_mut() {
            let mut entries = self.named.iter();
            let is_named =
                entries.any(|named| named.matches_name_or_address(&record.name, record.address));
            if record.is_named && !is_named {
                record.mark_removed_by_operator_if_absent();
            }
            record.is_named = is_named && !record.is_removed_by_operator();
        }
    }

    fn merge_absences_reported_by_peers(&mut self, me: MemberId) {
        for (id, mut reported) in std::mem::take(&mut self.reported) {
            let is_named = self.config_entries_matching(&reported).next().is_some();
            // This node's own file decides about named nodes. Another file neither keeps nor removes one.
            let is_about_other_file = if is_named {
                reported.is_removed_by_operator()
            } else {
                reported.is_named
            };
            let is_news =
                |own: &NodeRecord| own.absence.is_some() && own.absence < reported.absence;
            if id != me && !is_about_other_file && self.records.get(&id).is_none_or(is_news) {
                reported.is_named = is_named;
                self.records.insert(id, reported);
            }
        }
    }

    /// Removes each absent node whose address another node has used since.
    fn remove_nodes_with_reused_address(&mut self, own_address: IpAddr) {
        let last_use = |record: &NodeRecord| {
            record
                .absence
                .map_or(u64::MAX, |absence| absence.since_unix_ms)
        };
        let mut last_uses = BTreeMap::from([(own_address, u64::MAX)]);
        for record in self.records.values() {
            let latest = last_uses.entry(record.address).or_default();
            *latest = last_use(record).max(*latest);
        }
        self.records
            .retain(|_, record| last_use(record) == last_uses[&record.address]);
    }

    fn remove_absent_nodes_over_limit(&mut self) {
        let unnamed = self
            .records
            .iter()
            .filter(|(_, record)| record.absence.is_some() && !record.is_named);
        let ranked: BTreeSet<_> = unnamed
            .map(|(id, record)| (record.is_expected_to_run(), record.absence, *id))
            .collect();
        for (.., id) in ranked.iter().rev().skip(MAX_UNNAMED) {
            self.records.remove(id);
        }
    }

    fn mark_unseen_configured_nodes(&mut self, settings: ClusterSettings<'_>) {
        let listed = self
            .named
            .iter()
            .filter(|named| named.is_in_cluster_nodes_table());
        let listed: BTreeSet<IpAddr> = listed.filter_map(|named| named.node.address()).collect();
        for named in &mut self.named {
            let is_this_node = named.matches_name_or_address(settings.name, settings.address)
                || named
                    .addresses
                    .iter()
                    .any(|address| named.is_seed_resolving_to_loopback(*address));
            let repeats_listed_node = !named.is_in_cluster_nodes_table()
                && named
                    .addresses
                    .iter()
                    .any(|address| listed.contains(address));
            let mut records = self.records.values();
            let has_record = records.any(|record| {
                record.is_named && named.matches_name_or_address(&record.name, record.address)
            });
            named.is_missing = !is_this_node && !repeats_listed_node && !has_record;
            named.is_new &= named.is_missing;
        }
    }

    fn find_recipients(&self, members: &Members, own_address: IpAddr) -> BTreeSet<IpAddr> {
        let mut recipients: BTreeSet<IpAddr> = self.contacts.keys().copied().collect();
        for named in &self.named {
            let addresses = named.addresses.iter();
            recipients.extend(
                addresses.filter(|address| !named.is_seed_resolving_to_loopback(**address)),
            );
        }
        for (id, record) in self.nodes() {
            // A stopping node needs advertisements until its last connection has ended.
            if record.is_dead() || members.get(id).is_some() {
                recipients.insert(record.address);
            }
        }
        recipients.remove(&own_address);
        recipients
    }
}

/// The queries of the list of the cluster's nodes. This node itself is in none of the results.
impl Roster {
    /// The addresses that get this node's advertisements and gossip.
    pub fn recipients(&self) -> &BTreeSet<IpAddr> {
        &self.recipients
    }

    /// The other nodes that have advertised, and that no operator has removed. A node that the
    /// configuration file doesn't name stays among them for a day after a clean stop, so that its
    /// drain outlasts a reboot.
    pub fn nodes(&self) -> impl Iterator<Item = (MemberId, &NodeRecord)> {
        let records = self.records.iter().map(|(id, record)| (*id, record));
        records.filter(|(_, record)| !record.is_removed_by_operator())
    }

    /// The record of the node with this id, if it is one of [`nodes`](Self::nodes): it has
    /// advertised, and no operator has removed it.
    pub fn get(&self, id: MemberId) -> Option<&NodeRecord> {
        self.records
            .get(&id)
            .filter(|record| !record.is_removed_by_operator())
    }

    /// The other nodes that have advertised at some time, and that should be running now.
    pub fn nodes_expected_to_run(&self) -> impl Iterator<Item = &NodeRecord> {
        self.records
            .values()
            .filter(|record| record.is_expected_to_run())
    }

    /// The entries of `[cluster.nodes]` and `seeds` from which no node is known to have advertised.
    pub fn unseen_configured_nodes(&self) -> impl Iterator<Item = &ConfiguredNode> {
        self.named.iter().filter(|named| named.is_missing)
    }

    /// The names of the other nodes that an operator's command can refer to. A name can occur
    /// twice.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        let listed = self.named.iter().filter_map(|named| match &named.node {
            NamedNode::Listed { name, .. } => Some(name.as_str()),
            NamedNode::SeedAddress(_) | NamedNode::SeedName(_) => None,
        });
        listed.chain(self.nodes().map(|(_, record)| record.name.as_str()))
    }

    /// The nodes that the configuration file names: the entries of `[cluster.nodes]`, and then
    /// those of `seeds`.
    pub fn configured_nodes(&self) -> &[ConfiguredNode] {
        &self.named
    }

    /// The entries of `[cluster.nodes]` and `seeds` that match the name or address of the node in
    /// `record`.
    pub fn config_entries_matching(
        &self,
        record: &NodeRecord,
    ) -> impl Iterator<Item = &ConfiguredNode> {
        self.named
            .iter()
            .filter(|named| named.matches_name_or_address(&record.name, record.address))
    }

    /// The records of all nodes that don't run, to be sent by gossip. They include the tombstones:
    /// the records of nodes that are no longer expected.
    pub fn absent_node_records(&self) -> impl Iterator<Item = &NodeRecord> {
        self.records
            .values()
            .filter(|record| record.absence.is_some())
    }

    /// The record of the node with this id, even if an operator has removed that node.
    pub(super) fn get_including_removed_nodes(&self, id: MemberId) -> Option<&NodeRecord> {
        self.records.get(&id)
    }
}
