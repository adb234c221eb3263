//! The latest advertisements of the other nodes. The [`Roster`] says which nodes belong to the
//! cluster, and outlasts their advertisements.
//!
//! The state of a member follows from the time since its last advertisement, in units of the
//! interval that it advertises:
//!
//! ```text
//!             1.5 intervals             hang_timeout           10 minutes
//!    Alive -----------------> Suspect ---------------> Dead --------------> removed
//!
//!    any state -- its guard resigns in its name ------> Dead
//!    any state -- it advertises that it is leaving ---> Left ----> removed after 5 seconds
//! ```
//!
//! A member is dead after four intervals at the earliest. An election waits no longer than that for
//! a silent member, even with a long `hang_timeout`: only a [responsive](Member::is_responsive)
//! member gets its turn to claim a VIP. A [quiet](Member::is_quiet) member has the times in `quiet`.
//!
//! With its next advertisement a member is `Alive` again. The guard resigns if the daemon is dead,
//! hangs or can't reach the network.

mod loss;
mod observation;
mod quiet;
mod roster;
mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

pub use self::observation::MemberObservation;
pub use self::quiet::QUIET_INTERVAL;
pub use self::roster::{Absence, ConfiguredNode, NodeRecord, Roster};
pub use self::state::MemberState;

pub use self::loss::PacketLossWindow;

use self::loss::MAX_LOSS;
use self::quiet::Queries;
use chinthe_model::timing::silence_until_suspect;
use chinthe_model::{
    Advertisement, Holder, Incarnation, LastSeen, Mac, MemberId, Time, Verdict, VipAdvertisement,
    VipId, VipState, Voters,
};

/// A member that has been silent for this many intervals is not responsive: elections no longer
/// wait for it.
pub const RESPONSIVE_INTERVALS: u32 = 4;
/// A member that advertises again after this many intervals of silence is treated as returning: it
/// may not have learned yet that another node has taken over its VIPs.
const RETURNING_INTERVALS: u32 = 5;
/// When two nodes compare which members they receive, a member counts as not received after this
/// many advertisement intervals of silence. The distance to [`RESPONSIVE_INTERVALS`] keeps them
/// from disagreeing about a member that has just died.
const MISSED_INTERVALS: u32 = RESPONSIVE_INTERVALS + 2;
/// The network path from one node to another counts as blocked when this many advertisements in a
/// row are missing.
pub const BLOCKED_INTERVALS: u32 = 10;
/// Packet loss is measured on the members seen within this time.
const LOSS_WINDOW: Duration = Duration::from_secs(10);

/// The advertisement of a member that has left is removed this long after it has fallen silent.
const LEFT_EXPIRY: Duration = Duration::from_secs(5);
/// The advertisement of a dead member is removed after this time. Until then the election considers
/// that its kernel may still answer for a VIP.
const DEAD_EXPIRY: Duration = Duration::from_secs(600);

/// A member, and what it advertises about one VIP.
#[derive(Debug, Clone, Copy)]
pub struct MemberWithVipEntry<'a> {
    /// The member's id.
    pub id: MemberId,
    /// This node's record of the member.
    pub member: &'a Member,
    /// The VIP's entry in the member's newest advertisement.
    pub vip: &'a VipAdvertisement,
}

/// All other nodes from which this node has received an advertisement.
#[derive(Debug, Clone, Default)]
pub struct Members {
    /// The members, sorted by id. Every input leads to several passes over them, which are much
    /// faster over a list than over a map.
    list: Vec<(MemberId, Member)>,
    /// A cache of what all members advertise about each VIP. Every decision needs it, and without
    /// the cache an idle node would do work for each pair of VIP and member.
    summaries: BTreeMap<VipId, VipSummary>,
    revision: u64,
}

/// What has changed since a member's previous advertisement, apart from the ages.
pub enum AdvertisementChanges {
    /// Only the entries of these VIPs have changed. Usually the list is empty.
    Vips(Vec<VipId>),
    /// The member is new, or something has changed that concerns all its VIPs.
    Member,
}

/// What all members together advertise about one VIP.
#[derive(Debug, Clone, Default)]
struct VipSummary {
    highest_term: u32,
    /// The indices in `Members::list` of the members that advertise the VIP as active.
    active: Vec<usize>,
    /// A member advertises that it is in the VIP's ring, the chain of nodes that have connections
    /// of the VIP. A holder does so only with `active = "all"`.
    has_ring: bool,
    /// A member reaches a machine on the VIP's network.
    has_neighbour: bool,
    /// A member's path checks (test connections to the VIP's service ports) succeed.
    has_working_path: bool,
    /// A member's path checks (test connections to the VIP's service ports) fail.
    has_failed_path: bool,
    /// A member reports that a path check (a test connection to a service port of the VIP) has
    /// passed at some time.
    has_answered: bool,
}

impl VipSummary {
    fn add_member_entry(&mut self, position: usize, vip: &VipAdvertisement) {
        self.highest_term = self.highest_term.max(vip.term);
        if vip.state == VipState::Active {
            self.active.push(position);
        }
        self.has_answered |= vip.has_answered;
        self.has_ring |= vip.in_ring;
        self.has_neighbour |= vip.neighbour.is_some();
        self.has_working_path |= vip.path == Verdict::Up;
        self.has_failed_path |= vip.path == Verdict::Down;
    }
}

/// Another node of the cluster: its newest advertisement, and when this node last received one.
#[derive(Debug, Clone)]
pub struct Member {
    address: IpAddr,
    incarnation: Incarnation,
    /// When the member's latest advertisement or a repetition of it last arrived.
    last_seen_at: Time,
    /// When the member's failure is suspected if it stays silent. Like `unresponsive_at`, this
    /// follows from `last_seen_at`, and is stored because every decision reads it for each member.
    suspect_at: Time,
    unresponsive_at: Time,
    /// `Some` while the member is quiet.
    queries: Option<Queries>,
    /// The member's newest advertisement.
    advertisement: Advertisement,
    advertised_at: Time,
    /// When the member's last regular unicast advertisement arrived, or its daemon's first message.
    unicast_at: Time,
    losses: PacketLossWindow,
    /// The nodes that the member's newest advertisement lists as recently received, but that were
    /// no members here when it arrived. The list can include this node itself.
    unseen_nodes: Vec<MemberId>,
    /// When the member's newest advertisement arrived, a third node was received by only one of the
    /// two: by the member or by this node.
    disagrees: bool,
    /// For each VIP, the highest election term from which the member has resigned. An advertisement
    /// that arrives late may still show the member as the holder in that term, and has to be
    /// corrected.
    resigned: BTreeMap<VipId, u32>,
    /// Since the member's last advertisement, its guard process has resigned from VIPs on behalf of
    /// the daemon. So that daemon is dead, hangs or can't reach the network.
    confirmed_dead: bool,
}

impl Members {
    /// Stores an advertisement, and returns what is new in it. Returns `None` if the same or a
    /// newer one is stored already.
    pub fn record_advertisement(
        &mut self,
        id: MemberId,
        address: IpAddr,
        incarnation: Incarnation,
        mut advertisement: Advertisement,
        now: Time,
    ) -> Option<AdvertisementChanges> {
        let mut known = self
            .get_mut(id)
            .filter(|member| member.incarnation == incarnation);
        let mut losses = known
            .as_ref()
            .map_or_else(PacketLossWindow::default, |member| member.losses);
        if let Some(number) = advertisement.broadcast_sequence {
            losses.record_sequence_number(number);
        }
        let unicast_at = match &known {
            Some(member) if advertisement.broadcast_sequence.is_none() => member.unicast_at,
            _ => now,
        };
        if let Some(member) = &mut known
            && advertisement.sequence <= member.advertisement.sequence
        {
            // A multicast beacon repeats the latest advertisement, and so shows that the member is
            // alive. An older advertisement can be a replay, and shows nothing.
            if advertisement.sequence == member.advertisement.sequence {
                member.record_arrival(now);
            }
            member.losses = losses;
            member.unicast_at = unicast_at;
            return None;
        }
        let queries = known.as_ref().and_then(|member| member.queries);
        let is_quiet = quiet::is_sender_quiet(&advertisement);
        let resigned = known
            .map(|member| std::mem::take(&mut member.resigned))
            .unwrap_or_default();
        for vip in &mut advertisement.vips {
            // The member sent this advertisement before its resignation, which has overtaken it.
            // The hold has ended.
            if vip.state == VipState::Active
                && resigned.get(&vip.vip).is_some_and(|term| vip.term <= *term)
            {
                vip.state = VipState::Backup;
            }
            // A restarted node advertises no MAC address until its guard has started. Meanwhile its
            // kernel can still answer for the VIP, so keep the earlier address.
            if vip.mac == Mac::default() {
                vip.mac = self
                    .advertised_vip_entry(id, vip.vip)
                    .map_or(vip.mac, |before| before.mac);
            }
        }
        // Sorted for the binary search in `Member::advertised_vip_entry`.
        advertisement.vips.sort_unstable_by_key(|vip| vip.vip);
        let recent = advertisement
            .last_seen
            .iter()
            .filter(|seen| seen.age < advertisement.interval * RESPONSIVE_INTERVALS);
        let unseen_nodes = recent
            .map(|seen| seen.member)
            .filter(|id| self.get(*id).is_none())
            .collect();
        // Sorted for the binary search in `Advertisement::time_since_receipt_from`.
        advertisement
            .last_seen
            .sort_unstable_by_key(|seen| seen.member);
        let disagrees = self.iter().any(|(third, member)| {
            third != id
                && member.is_received_only_here_or_only_by_peer(
                    advertisement.time_since_receipt_from(third),
                    now,
                )
        });
        let mut member = Member {
            address,
            incarnation,
            last_seen_at: now,
            suspect_at: now,
            unresponsive_at: now,
            queries: is_quiet.then(|| queries.unwrap_or_else(|| Queries::after_arrival(now))),
            advertisement,
            advertised_at: now,
            unicast_at,
            losses,
            unseen_nodes,
            disagrees,
            resigned,
            confirmed_dead: false,
        };
        member.record_arrival(now);
        let news = self
            .get_mut(id)
            .map_or(AdvertisementChanges::Member, |before| {
                member.changes_since(before)
            });
        match self.position(id) {
            Ok(index) => self.list[index].1 = member,
            Err(index) => self.list.insert(index, (id, member)),
        }
        match &news {
            AdvertisementChanges::Member => self.rebuild_all_vip_summaries(),
            AdvertisementChanges::Vips(vips) => {
                for vip in vips {
                    self.rebuild_vip_summary(*vip);
                }
            }
        }
        Some(news)
    }

    /// The measurements of packet loss, for the new daemon of an upgrade. Without them it would
    /// assume a high loss, and need more ARP or ND probes for a takeover than other nodes.
    pub fn export_packet_loss_history(&self) -> BTreeMap<MemberId, PacketLossWindow> {
        self.iter()
            .map(|(id, member)| (id, member.losses))
            .collect()
    }

    /// Takes over the counts of lost advertisements from the old daemon of an upgrade.
    pub fn restore_packet_loss_history(&mut self, saved: &BTreeMap<MemberId, PacketLossWindow>) {
        for (id, member) in &mut self.list {
            member.losses = saved.get(id).copied().unwrap_or(member.losses);
        }
    }

    /// Rebuilds the cache of what all members together advertise about each VIP, after a member was
    /// added, changed or removed.
    fn rebuild_all_vip_summaries(&mut self) {
        self.revision += 1;
        self.summaries.clear();
        for (position, (_, member)) in self.list.iter().enumerate() {
            for vip in &member.advertisement.vips {
                self.summaries
                    .entry(vip.vip)
                    .or_default()
                    .add_member_entry(position, vip);
            }
        }
    }

    /// Rebuilds the cache of what all members together advertise about one VIP, after a member's
    /// entry for it has changed.
    fn rebuild_vip_summary(&mut self, vip: VipId) {
        self.revision += 1;
        let mut summary = VipSummary::default();
        for (position, member) in self.values().enumerate() {
            member
                .advertised_vip_entry(vip)
                .into_iter()
                .for_each(|vip| summary.add_member_entry(position, vip));
        }
        self.summaries.insert(vip, summary);
    }

    /// Stores that a member has released a VIP. Returns `false` if it advertises a later term, or
    /// not this VIP.
    pub fn record_resignation(&mut self, id: MemberId, vip: VipId, term: u32) -> bool {
        let Some(member) = self.get_mut(id) else {
            return false;
        };
        let Some(advertised) = member.advertisement.vips.iter_mut().find(|v| v.vip == vip) else {
            return false;
        };
        // The resignation is late: the member has moved on to a later term since.
        if advertised.term > term {
            return false;
        }
        // Count the member as no candidate, because it may be stopping or dead. Count it as part
        // of the ring, because it may still have clients. Its next advertisement corrects both.
        advertised.state = VipState::Initialize;
        advertised.in_ring = true;
        let last = member.resigned.entry(vip).or_default();
        *last = term.max(*last);
        self.summaries.entry(vip).or_default().has_ring = true;
        self.revision += 1;
        true
    }

    /// Whether any member may be in the VIP's ring, the chain of nodes that have connections of the
    /// VIP. A holder counts only with `active = "all"`.
    pub fn has_member_in_ring(&self, vip: VipId) -> bool {
        self.summaries
            .get(&vip)
            .is_some_and(|summary| summary.has_ring)
    }

    /// Whether a member has already announced that it has released a VIP in this election term, or
    /// in a later one.
    pub fn has_resigned(&self, id: MemberId, vip: VipId, term: u32) -> bool {
        self.get(id)
            .and_then(|member| member.resigned.get(&vip))
            .is_some_and(|last| term <= *last)
    }

    /// Whether a member's newest advertisement shows that it no longer holds or claims the VIP in
    /// this election term.
    pub fn has_advertised_end_of_term(&self, id: MemberId, vip: VipId, term: u32) -> bool {
        self.advertised_vip_entry(id, vip).is_some_and(|theirs| {
            let may_hold = theirs.state == VipState::Active || theirs.claims;
            theirs.term > term || theirs.term == term && !may_hold
        })
    }

    /// Removes the stored resignations of all members from a VIP that a reload has removed, to free
    /// their memory.
    pub fn forget_resignations(&mut self, vip: VipId) {
        for (_, member) in &mut self.list {
            member.resigned.remove(&vip);
        }
    }

    /// Marks a member as dead, because its guard process has resigned from VIPs on behalf of the
    /// daemon.
    pub fn confirm_dead(&mut self, id: MemberId) {
        if let Some(member) = self.get_mut(id) {
            member.confirmed_dead = true;
            self.revision += 1;
        }
    }

    /// Makes a query due to each quiet member, before a hand-over (R26 of `PROTOCOL.md`). One that
    /// doesn't answer becomes suspect.
    pub fn ask_quiet_members(&mut self, now: Time) {
        for (_, member) in &mut self.list {
            if let Some(queries) = &mut member.queries {
                queries.begin(now);
                member.suspect_at = queries.suspect_at();
            }
        }
    }

    /// Returns the quiet members that get a query now, and schedules their next ones.
    pub fn take_due_queries(&mut self, now: Time) -> Vec<MemberId> {
        let mut due = Vec::new();
        for (id, member) in &mut self.list {
            if member.queries.as_mut().is_some_and(|one| one.take_due(now))
                && member.is_alive_or_suspect(now)
            {
                due.push(*id);
            }
        }
        due
    }

    /// When the next query to a quiet member is due.
    pub fn next_query_at(&self) -> Option<Time> {
        let times = self.values().filter_map(|member| {
            Some(member.queries?.next_at).filter(|at| member.is_alive_or_suspect(*at))
        });
        times.min()
    }

    /// Removes the dead or departed members whose last advertisement is too old, or that no longer
    /// belong to the cluster according to `roster`. Returns their ids.
    pub fn remove_expired(&mut self, roster: &Roster, now: Time) -> Vec<MemberId> {
        let is_expired = |(id, member): &mut (MemberId, Member)| match member.state(now) {
            MemberState::Alive | MemberState::Suspect => false,
            MemberState::Dead => {
                now.since(member.last_seen_at) > DEAD_EXPIRY
                    || !roster.get(*id).is_some_and(NodeRecord::is_expected_to_run)
            }
            MemberState::Left => {
                now.since(member.unresponsive_at) > LEFT_EXPIRY
                    || roster.get_including_removed_nodes(*id).is_none()
            }
        };
        let removed = self.list.extract_if(.., is_expired);
        let removed: Vec<_> = removed.map(|(id, _)| id).collect();
        if !removed.is_empty() {
            self.rebuild_all_vip_summaries();
        }
        removed
    }

    /// A counter that increases with every change of the members. It doesn't increase when a silent
    /// member turns suspect or dead, which only depends on the time.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// All members, in the order of their ids.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (MemberId, &Member)> {
        self.list.iter().map(|(id, member)| (*id, member))
    }

    /// The member with this id.
    pub fn get(&self, id: MemberId) -> Option<&Member> {
        self.position(id).ok().map(|index| &self.list[index].1)
    }

    fn get_mut(&mut self, id: MemberId) -> Option<&mut Member> {
        self.position(id).ok().map(|index| &mut self.list[index].1)
    }

    fn position(&self, id: MemberId) -> Result<usize, usize> {
        self.list.binary_search_by_key(&id, |(id, _)| *id)
    }

    fn values(&self) -> impl Iterator<Item = &Member> {
        self.list.iter().map(|(_, member)| member)
    }

    /// The members in state `Alive`, in the order of their ids.
    pub fn alive(&self, now: Time) -> impl Iterator<Item = (MemberId, &Member)> {
        self.iter().filter(move |(_, member)| member.is_alive(now))
    }

    /// The members in state `Alive` or `Suspect`, in the order of their ids.
    pub fn alive_or_suspect(&self, now: Time) -> impl Iterator<Item = (MemberId, &Member)> {
        self.iter()
            .filter(move |(_, member)| member.is_alive_or_suspect(now))
    }

    /// The [responsive](Member::is_responsive) members, in the order of their ids. These are
    /// running, and have advertised within four of their intervals.
    pub fn responsive(&self, now: Time) -> impl Iterator<Item = (MemberId, &Member)> {
        self.iter()
            .filter(move |(_, member)| member.is_responsive(now))
    }

    /// How many members are candidates for a VIP or hold one, by their last advertisements.
    pub fn count_eligible_for_any_vip(&self) -> usize {
        let is_ready = |member: &&Member| {
            member
                .advertisement
                .vips
                .iter()
                .any(|vip| vip.state != VipState::Initialize)
        };
        self.values().filter(is_ready).count()
    }

    /// When this node last received each member's advertisement, for its own advertisement. The
    /// recipients judge the ages by this node's interval. So a backup whose interval is longer
    /// than `configured` counts as just received until its next advertisement is due.
    pub fn last_seen_entries(&self, configured: Duration, now: Time) -> Vec<LastSeen> {
        self.iter()
            .map(|(id, member)| LastSeen {
                member: id,
                address: member.address,
                age: now.since(
                    member.last_seen_at + member.longer_interval(configured).unwrap_or_default(),
                ),
            })
            .collect()
    }

    /// The members whose multicast advertisements arrive, while their unicast ones don't.
    pub fn received_only_by_multicast(
        &self,
        now: Time,
    ) -> impl Iterator<Item = (MemberId, &Member)> {
        self.responsive(now)
            .filter(|(_, member)| member.is_received_only_by_multicast())
    }

    /// All members that advertise a VIP, and what they advertise about it.
    pub fn advertising_vip(&self, vip: VipId) -> impl Iterator<Item = MemberWithVipEntry<'_>> {
        // Members with the same configuration have the VIP at the same position.
        let mut position = 0;
        self.iter().filter_map(move |(id, member)| {
            let vips = &member.advertisement.vips;
            if vips.get(position).is_none_or(|found| found.vip != vip) {
                position = vips
                    .binary_search_by_key(&vip, |advertised| advertised.vip)
                    .ok()?;
            }
            let vip = &vips[position];
            Some(MemberWithVipEntry { id, member, vip })
        })
    }

    /// The members whose last advertisement says that they hold a VIP, also dead ones.
    pub fn holders(&self, vip: VipId) -> impl Iterator<Item = MemberWithVipEntry<'_>> {
        let positions = self
            .summaries
            .get(&vip)
            .into_iter()
            .flat_map(|summary| &summary.active);
        positions.filter_map(move |position| {
            let (id, member) = self.list.get(*position)?;
            // A resignation may have arrived since the advertisement.
            let vip = member.advertised_vip_entry(vip)?;
            let holder = MemberWithVipEntry {
                id: *id,
                member,
                vip,
            };
            (vip.state == VipState::Active).then_some(holder)
        })
    }

    /// The address of a machine on the VIP's network that another node reaches by ARP or ND. Only
    /// alive members that hold the VIP or are candidates for it count.
    pub fn neighbour_reached_by_any_member(&self, vip: VipId, now: Time) -> Option<IpAddr> {
        self.summaries
            .get(&vip)
            .filter(|summary| summary.has_neighbour)?;
        self.alive_and_eligible(vip, now)
            .find_map(|other| other.vip.neighbour)
    }

    /// Whether any member reports that a path check (a test connection to a service port of the
    /// VIP) has passed at some time.
    pub fn has_path_check_ever_passed(&self, vip: VipId) -> bool {
        self.summaries
            .get(&vip)
            .is_some_and(|summary| summary.has_answered)
    }

    /// The combined result of the members' path checks (test connections to the VIP's service
    /// ports) while `holder` has the VIP. It is `Up` if any member's checks succeed, else `Down` if
    /// any member's fail, else `Unknown`.
    pub fn combined_path_check_result(&self, vip: VipId, holder: Holder, now: Time) -> Verdict {
        let has = |verdict| {
            self.advertising_vip(vip).any(|other| {
                (other.vip.path, other.vip.reported_holder) == (verdict, Some(holder))
                    && other.member.is_responsive(now)
            })
        };
        match self.summaries.get(&vip) {
            Some(summary) if summary.has_working_path && has(Verdict::Up) => Verdict::Up,
            Some(summary) if summary.has_failed_path && has(Verdict::Down) => Verdict::Down,
            _ => Verdict::Unknown,
        }
    }

    /// Until when the reports of other members show that the VIP has a running holder other than
    /// `me`. Meanwhile this node must not claim the VIP (R5 of `PROTOCOL.md`). Each member reports
    /// when it last received the holder, and that counts for 1.5 of the holder's advertisement
    /// intervals. A holder that was quiet when this node last received it has `own_interval`.
    pub(crate) fn holder_seen_by_peers_valid_until(
        &self,
        vip: VipId,
        me: MemberId,
        own_interval: Duration,
    ) -> Option<Time> {
        let ends = self.advertising_vip(vip).filter_map(|other| {
            let member = other.member;
            let Holder { member: id, term } = other.vip.reported_holder?;
            let holder = self.get(id).unwrap_or(member);
            let interval = if holder.is_quiet() {
                own_interval
            } else {
                holder.advertisement.interval
            };
            let seen_at = member.last_receipt_from(id)?;
            if id == me || self.has_resigned(id, vip, term) {
                return None;
            }
            Some(seen_at + silence_until_suspect(interval))
        });
        ends.max()
    }

    /// One member with what it advertises about a VIP.
    pub fn member_with_vip_entry(
        &self,
        id: MemberId,
        vip: VipId,
    ) -> Option<MemberWithVipEntry<'_>> {
        let member = self.get(id)?;
        let vip = member.advertised_vip_entry(vip)?;
        Some(MemberWithVipEntry { id, member, vip })
    }

    /// What a member's newest advertisement contains about a VIP.
    pub fn advertised_vip_entry(&self, id: MemberId, vip: VipId) -> Option<&VipAdvertisement> {
        self.get(id)?.advertised_vip_entry(vip)
    }

    /// The alive members that hold the VIP or are candidates for it.
    pub fn alive_and_eligible(
        &self,
        vip: VipId,
        now: Time,
    ) -> impl Iterator<Item = MemberWithVipEntry<'_>> {
        self.advertising_vip(vip).filter(move |other| {
            other.vip.state != VipState::Initialize && other.member.is_alive(now)
        })
    }

    /// The members that hold the VIP or are candidates for it, until they count as dead.
    pub fn eligible_until_dead(
        &self,
        vip: VipId,
        now: Time,
    ) -> impl Iterator<Item = MemberWithVipEntry<'_>> {
        self.advertising_vip(vip).filter(move |other| {
            other.vip.state != VipState::Initialize && other.member.is_alive_or_suspect(now)
        })
    }

    /// The members that could take the VIP over: responsive, and candidates for it.
    pub fn responsive_backups(
        &self,
        vip: VipId,
        now: Time,
    ) -> impl Iterator<Item = MemberWithVipEntry<'_>> {
        self.advertising_vip(vip).filter(move |other| {
            other.vip.state == VipState::Backup && other.member.is_responsive(now)
        })
    }

    /// The members that advertise for this VIP that they are starting, until they have been silent
    /// long enough to count as dead. That includes members whose guard process has resigned on
    /// their behalf.
    pub fn members_starting_up(
        &self,
        vip: VipId,
        now: Time,
    ) -> impl Iterator<Item = MemberWithVipEntry<'_>> {
        self.advertising_vip(vip).filter(move |other| {
            other.vip.starting
                && now < other.member.dead_at()
                && !other.member.advertisement.leaving
        })
    }

    /// The addresses of the nodes with which this one exchanges replicas of forwarded connections.
    /// A node that has just left is included, because it still sends its last ones.
    pub fn replication_peers(&self, now: Time) -> BTreeSet<IpAddr> {
        let is_running = |member: &&Member| match member.state(now) {
            MemberState::Alive | MemberState::Suspect => true,
            MemberState::Left => now < member.suspect_at(),
            MemberState::Dead => false,
        };
        self.iter()
            .map(|(_, member)| member)
            .filter(is_running)
            .map(Member::address)
            .collect()
    }

    /// Whether the member `id` has neither left nor been silent for long enough to count as dead.
    pub fn is_running(&self, id: MemberId, now: Time) -> bool {
        self.get(id)
            .is_some_and(|member| member.is_alive_or_suspect(now))
    }

    /// The highest term of the VIP that any member has advertised.
    pub fn highest_term(&self, vip: VipId) -> u32 {
        self.summaries
            .get(&vip)
            .map_or(0, |summary| summary.highest_term)
    }

    /// Whether `mac` is the MAC address with which a member answers for the VIP.
    pub fn is_member_mac(&self, vip: VipId, mac: Mac) -> bool {
        self.advertising_vip(vip).any(|other| other.vip.mac == mac)
    }

    /// Whether `mac` is the MAC address with which a member answers for the VIP, and the member is
    /// neither silent nor quiet. A quiet member uses no address, so its claim has not arrived here.
    pub fn is_responsive_member_mac(&self, vip: VipId, mac: Mac, now: Time) -> bool {
        self.advertising_vip(vip).any(|other| {
            other.vip.mac == mac && other.member.is_responsive(now) && !other.member.is_quiet()
        })
    }

    /// The alive members that exchange unicast advertisements with `member` in both directions, by
    /// their latest reports. Votes need that path, because multicast advertisements don't carry
    /// them.
    pub fn members_with_two_way_unicast_to(
        &self,
        id: MemberId,
        member: &Member,
        now: Time,
    ) -> impl Iterator<Item = (MemberId, &Member)> {
        let receives = |receiver: &Member, sender_id: MemberId, sender: &Member| {
            let max_age = silence_until_suspect(sender.advertisement.interval);
            receiver
                .advertisement
                .receives_unicast_from(sender_id, max_age)
        };
        self.alive(now).filter(move |(other_id, other)| {
            receives(member, *other_id, other) && receives(other, id, member)
        })
    }

    /// The alive or suspect members that exchange unicast advertisements with this node, `me`. Each
    /// had received this node within `time` when it last advertised. Advertisements that arrived
    /// before `since` don't count.
    pub(crate) fn exchanging_unicast_with_me(
        &self,
        me: MemberId,
        time: Duration,
        since: Time,
        now: Time,
    ) -> impl Iterator<Item = (MemberId, &Member)> {
        self.alive_or_suspect(now).filter(move |(_, member)| {
            member.unicast_at >= since
                && !member.is_received_only_by_multicast()
                && member.advertisement.receives_unicast_from(me, time)
        })
    }

    /// The highest packet loss from any member to this node, per mille. Right after the start it is
    /// an estimate. If this node has received no member lately, the result is `MAX_LOSS`.
    ///
    /// The measurement of a quiet member covers minutes, so it counts only if there is no other.
    pub fn packet_loss(&self, now: Time) -> u32 {
        let recent = self
            .values()
            .filter(|member| now.since(member.last_seen_at) < LOSS_WINDOW);
        let losses = recent.map(|member| {
            (
                member.losses.has_enough_samples(),
                !member.is_quiet(),
                member.losses.per_mille(),
            )
        });
        losses
            .max()
            .map_or(MAX_LOSS, |(_, _, loss)| loss.min(MAX_LOSS))
    }

    /// Whether the cluster has a running node that this node hasn't received yet. Members list the
    /// nodes that they have recently received, so a starting node can tell that it doesn't know all
    /// of them.
    pub fn has_unseen_node(&self, me: MemberId) -> bool {
        self.values()
            .flat_map(|member| &member.unseen_nodes)
            .any(|id| *id != me && self.get(*id).is_none())
    }

    /// Whether this node has members, and each of them has been silent for four advertisement
    /// intervals, is known to be dead, or is leaving.
    pub fn are_all_unresponsive(&self, now: Time) -> bool {
        !self.list.is_empty() && self.values().all(|member| !member.is_responsive(now))
    }

    /// Whether all members are dead or have left, and at least one of them fell silent without a
    /// resignation. This node may then be the one that has lost its network.
    pub fn are_all_gone_and_any_fell_silent(&self, now: Time) -> bool {
        let is_lost =
            |member: &Member| member.state(now) == MemberState::Dead && !member.confirmed_dead;
        self.alive_or_suspect(now).next().is_none() && self.values().any(is_lost)
    }
}

impl Member {
    /// The member's name.
    pub fn name(&self) -> &str {
        &self.advertisement.name
    }

    /// The random number that the member's daemon has drawn at its start. A new number shows a
    /// restart.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// The address from which the member sends.
    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// When an advertisement of the member last arrived, even a repeated one.
    pub fn last_seen_at(&self) -> Time {
        self.last_seen_at
    }

    /// When the member's newest advertisement first arrived.
    pub fn advertised_at(&self) -> Time {
        self.advertised_at
    }

    /// The member's newest advertisement.
    pub fn advertisement(&self) -> &Advertisement {
        &self.advertisement
    }

    /// Whether the advertisement with this sequence number, or a later one, has arrived already
    /// from the daemon process that `incarnation` identifies.
    pub fn has_received_advertisement(&self, incarnation: Incarnation, sequence: u64) -> bool {
        self.incarnation == incarnation && sequence <= self.advertisement.sequence
    }

    /// The nodes that may vote according to the member's configuration. Empty unless it has
    /// `quorum = "majority"`.
    pub fn voters(&self) -> &Voters {
        &self.advertisement.voters
    }

    /// What the member's newest advertisement contains about a VIP.
    pub fn advertised_vip_entry(&self, vip: VipId) -> Option<&VipAdvertisement> {
        let vips = &self.advertisement.vips;
        vips.binary_search_by_key(&vip, |advertised| advertised.vip)
            .ok()
            .map(|at| &vips[at])
    }

    /// Whether the member is a backup at rest, which advertises only once a second (R25 of
    /// `PROTOCOL.md`).
    pub fn is_quiet(&self) -> bool {
        self.queries.is_some()
    }

    /// Whether the member is quiet, and has not just answered a query. So it may have died a
    /// second ago.
    pub fn needs_query(&self, now: Time) -> bool {
        self.queries.is_some_and(|one| !one.are_answered(now))
    }

    /// The member's interval, if it is a backup and that is longer than the `configured` one.
    fn longer_interval(&self, configured: Duration) -> Option<Duration> {
        let interval = self.advertisement.interval;
        (interval > configured && quiet::may_sender_be_quiet(&self.advertisement))
            .then_some(interval)
    }

    /// Whether the member has been cut off long enough that another node may have taken over its
    /// VIPs, or it those of another. Call this before its `new` advertisement is stored.
    pub fn is_returning_after_silence(&self, new: &Advertisement, now: Time) -> bool {
        let silence = now.since(self.last_seen_at);
        if self.is_quiet() {
            // A quiet member that holds a VIP has claimed it, and that has not arrived.
            silence >= silence_until_suspect(QUIET_INTERVAL)
                || new.has_vip_in_state(VipState::Active)
        } else {
            silence >= self.advertisement.interval * RETURNING_INTERVALS
        }
    }

    /// When the member last received an advertisement from `other`.
    pub fn last_receipt_from(&self, other: MemberId) -> Option<Time> {
        Some(self.advertised_at - self.advertisement.time_since_receipt_from(other)?)
    }

    /// Whether the member and this node, `me`, receive each other and the same other nodes.
    pub fn receives_same_nodes(&self, me: MemberId) -> bool {
        !self.disagrees && self.unseen_nodes == [me]
    }

    /// Whether only one of two nodes, this one and another one, receives this member's
    /// advertisements. `their_age` is the time since the other node received one; `None` if it
    /// never has.
    fn is_received_only_here_or_only_by_peer(
        &self,
        their_age: Option<Duration>,
        now: Time,
    ) -> bool {
        let interval = self.advertisement.interval;
        let own_age = now.since(self.last_seen_at);
        let their_age = their_age.unwrap_or(Duration::MAX);
        own_age.min(their_age) < interval * RESPONSIVE_INTERVALS
            && own_age.max(their_age) >= interval * MISSED_INTERVALS
    }

    /// Whether the member's multicast advertisements arrive here, while its unicast ones don't.
    fn is_received_only_by_multicast(&self) -> bool {
        let gap = self.last_seen_at.since(self.unicast_at);
        gap > self.advertisement.interval * RESPONSIVE_INTERVALS
    }

    /// Whether unicast works in both directions between the member and this node, `me`: neither of
    /// them receives only the other one's multicast advertisements.
    pub fn has_unicast_with(&self, me: MemberId) -> bool {
        !self.is_received_only_by_multicast() && !self.advertisement.lacks_unicast_from(me)
    }

    /// When the member becomes suspect if it stays silent.
    pub fn suspect_at(&self) -> Time {
        self.suspect_at
    }

    fn record_arrival(&mut self, at: Time) {
        self.last_seen_at = self.last_seen_at.max(at);
        let (at, interval) = (self.last_seen_at, self.advertisement.interval);
        if let Some(queries) = &mut self.queries {
            queries.record_arrival(at);
            self.suspect_at = queries.suspect_at();
            self.unresponsive_at = at + quiet::UNRESPONSIVE;
        } else {
            self.suspect_at = at + silence_until_suspect(interval);
            self.unresponsive_at = at + interval * RESPONSIVE_INTERVALS;
        }
    }

    /// Whether the member's daemon is known to have failed: since its last advertisement, its guard
    /// process has resigned from VIPs on its behalf.
    pub fn is_confirmed_dead(&self) -> bool {
        self.confirmed_dead
    }

    /// Whether the member's state is `Alive`: it is running, and has advertised within one and a
    /// half of its intervals.
    pub fn is_alive(&self, now: Time) -> bool {
        now < self.suspect_at && self.is_responsive(now)
    }

    /// Whether the member's state is `Alive` or `Suspect`: it has not left, and doesn't count as
    /// dead yet.
    pub fn is_alive_or_suspect(&self, now: Time) -> bool {
        self.state(now) <= MemberState::Suspect
    }

    /// Whether the member may have open client connections: it is alive or suspect, or it is
    /// leaving and still advertises. A stopping node does that while its connections drain.
    pub fn may_have_connections(&self, now: Time) -> bool {
        self.is_alive_or_suspect(now) || self.advertisement.leaving && now < self.unresponsive_at
    }

    /// Whether the member runs, and has advertised within four of its intervals.
    pub fn is_responsive(&self, now: Time) -> bool {
        now < self.unresponsive_at && !self.confirmed_dead && !self.advertisement.leaving
    }

    /// When the member counts as dead if it stays silent.
    fn dead_at(&self) -> Time {
        let earliest = match self.queries {
            Some(_) => self.last_seen_at + quiet::DEAD,
            None => self.unresponsive_at,
        };
        earliest.max(self.last_seen_at + self.advertisement.hang_timeout)
    }

    /// When the member becomes suspect, unresponsive and dead if it stays silent.
    pub fn silence_deadlines(&self) -> [Time; 3] {
        [self.suspect_at, self.unresponsive_at, self.dead_at()]
    }

    /// The member's state.
    pub fn state(&self, now: Time) -> MemberState {
        if self.advertisement.leaving {
            MemberState::Left
        } else if self.confirmed_dead {
            MemberState::Dead
        } else if now < self.suspect_at() {
            MemberState::Alive
        } else if now < self.dead_at() {
            MemberState::Suspect
        } else {
            MemberState::Dead
        }
    }

    fn changes_since(&self, before: &Self) -> AdvertisementChanges {
        let new = &self.advertisement;
        let old = &before.advertisement;
        let has_changed = (self.incarnation, self.address, self.confirmed_dead)
            != (before.incarnation, before.address, before.confirmed_dead)
            || (self.disagrees, &self.unseen_nodes) != (before.disagrees, &before.unseen_nodes)
            || (new.leaving, new.config) != (old.leaving, old.config)
            || new.guard_runs != old.guard_runs
            || new.has_news_for_policy(old)
            || (&new.voters, new.can_vote) != (&old.voters, old.can_vote)
            || (&new.name, &new.version) != (&old.name, &old.version)
            || !new
                .vips
                .iter()
                .map(|vip| vip.vip)
                .eq(old.vips.iter().map(|vip| vip.vip));
        if has_changed {
            return AdvertisementChanges::Member;
        }
        let changed = new
            .vips
            .iter()
            .zip(&old.vips)
            .filter(|(new, old)| without_ages(new) != without_ages(old));
        AdvertisementChanges::Vips(changed.map(|(new, _)| new.vip).collect())
    }
}

/// A copy of a VIP's entry with its ages set to zero, so that a comparison finds only real changes.
fn without_ages(vip: &VipAdvertisement) -> VipAdvertisement {
    VipAdvertisement {
        held_for: Duration::ZERO,
        ..*vip
    }
}
