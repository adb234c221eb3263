//! This node's share of the connection limit of one address of a backend, and how that share
//! changes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::division::{NodeDemand, has_waited_longer, needed_places};
use super::replies::Replies;
use crate::model::{BackendLoad, BackendShare, LoadReport, MemberId, ServiceId, Time};

/// How long a node has to advertise a reservation before its share of a backend's connection limit
/// may grow to that number. That is enough for two messages of 120 ms, and for the other node's
/// next count of its clients between them.
const NOTICE_TIME: Duration = Duration::from_millis(350);
/// How long a node keeps places that it has just got, while its own clients wait. A place is unused
/// while it moves, so a low limit would otherwise serve few clients.
const TURN_TIME: Duration = Duration::from_millis(500);
/// How long a node keeps places that it doesn't need, unless a client of another node waits for them.
const UNUSED_TIME: Duration = Duration::from_millis(1500);

/// Connections that count for the limit of a backend's address beside this node's share: those of
/// another node, or those that any node has opened under a former name of the backend.
#[derive(Debug, Clone, Copy)]
pub(super) struct LimitPeer {
    pub(super) id: MemberId,
    pub(super) serves: bool,
    /// The connections and the reservation that the other node advertises for the backend's
    /// address. All zero if it advertises nothing about it.
    pub(super) report: LoadReport,
}

/// Whether this node gets the new clients of a service, alone or together with other nodes. That
/// decides how fast it may take a share of the backends' connection limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) enum TrafficRole {
    /// The node has just started, and other nodes may run that it hasn't received yet.
    #[default]
    Starting,
    /// This node gets no new clients of the service.
    Standby,
    /// This node gets new clients of the service, and another node does so too, or may begin to.
    OneOfSeveral,
    /// Only this node gets new clients of the service.
    Alone,
}

impl TrafficRole {
    fn gets_new_clients(self) -> bool {
        matches!(self, Self::OneOfSeveral | Self::Alone)
    }
}

/// This node's connections, and its share of the cluster-wide limit, at one address of a backend
/// that has a connection limit or whose service uses `leastconn`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct EndpointLimitAccount {
    pub(super) service: ServiceId,
    /// The backend's connection limit according to this node: from its configuration file, or from
    /// the backend's agent check.
    pub(super) own_limit: Option<u32>,
    /// The connection limit in force: the lowest one of all nodes that use the backend's address.
    pub(super) limit: Option<u32>,
    /// This node's open connections and waiting clients at the backend's address, at the latest
    /// count.
    pub(super) load: BackendLoad,
    pub(super) share: BackendShare,
    /// The most connections that this node can have to the backend's address now. The proxy may
    /// have filled each share of the limit that it has had since the latest count.
    ceiling: u32,
    /// The history of this node's advertised reservations. An entry `(since, n)` means that it has
    /// reserved at least `n` connections ever since that time. Times and numbers both ascend.
    notices: Vec<(Time, u32)>,
    role: TrafficRole,
    /// See [`LoadReport::turn`].
    turn: u32,
    /// Since when this node has advertised the present `turn`.
    turn_advertised_at: Option<Time>,
    /// When this node's share has last grown.
    grown_at: Time,
    /// The most places that this node has needed lately, and when.
    recent_need: (u32, Time),
    /// Clients of another node wait.
    is_awaited: bool,
    /// The configuration no longer has this backend at this address. The account stays for as long
    /// as its connections do.
    pub(super) is_removed: bool,
    pub(super) replies: Replies,
}

impl EndpointLimitAccount {
    /// Records this node's open connections and waiting clients at the backend's address. The proxy
    /// has counted them while it had the present share of the limit.
    pub(super) fn record_load(&mut self, load: BackendLoad) {
        self.load = load;
        self.ceiling = load.open.max(self.share.places);
    }

    /// Records that this node has advertised that it reserves `reserved` connections of the
    /// backend's limit, which can be 0.
    pub(super) fn record_advertised_reservation(&mut self, reserved: u32, now: Time) {
        let kept = self.notices.partition_point(|(_, level)| *level < reserved);
        let since = self.notices.get(kept).map_or(now, |(since, _)| *since);
        self.notices.truncate(kept);
        self.notices.push((since, reserved));
        let due = self.count_reservations_known_to_peers(now);
        self.notices.drain(..due.saturating_sub(1));
        self.turn_advertised_at.get_or_insert(now);
    }

    fn count_reservations_known_to_peers(&self, now: Time) -> usize {
        self.notices
            .partition_point(|(since, _)| *since + NOTICE_TIME <= now)
    }

    /// The highest number of connections that this node has advertised as reserved during the whole
    /// last `NOTICE_TIME`. The other nodes have had time to learn of that reservation.
    fn reservation_known_to_peers(&self, now: Time) -> u32 {
        let due = &self.notices[..self.count_reservations_known_to_peers(now)];
        due.last().map_or(0, |(_, level)| *level)
    }

    /// Calculates this node's share of the backend's connection limit from its own load and the
    /// reports of its `peers`. Returns the report that this node has to advertise, if any.
    pub(super) fn update_share(
        &mut self,
        me: MemberId,
        role: TrafficRole,
        peers: &[LimitPeer],
        now: Time,
    ) -> Option<LoadReport> {
        let open = |peer: &LimitPeer| peer.report.load.open;
        self.share.elsewhere = saturating_sum(peers.iter().map(open));
        self.share.draining = saturating_sum(peers.iter().filter(|peer| !peer.serves).map(open));
        if std::mem::replace(&mut self.role, role).gets_new_clients() && !role.gets_new_clients() {
            // A share that was never advertised belongs to the next holder at once.
            self.share.places = 0;
        }
        let Some(own_limit) = self.own_limit else {
            self.limit = None;
            self.share.places = 0;
            let report = self.report_without_share();
            return (!role.gets_new_clients() && report.reserved > 0).then_some(report);
        };
        let limits = peers.iter().map(|peer| peer.report.limit);
        let limit = limits.filter(|limit| *limit > 0).fold(own_limit, u32::min);
        self.limit = Some(limit);
        self.is_awaited = peers.iter().any(|peer| peer.report.load.waiting > 0);
        self.update_turn(me, peers);
        let needed = self.needed_places(limit, me, peers);
        let room = self.room_after_older_clients(limit, peers, now);
        let before = self.share.places;
        let available = self.available_places(limit, me, peers, now);
        let kept = before.min(self.update_recent_need(needed, peers, now));
        self.share.places = kept.max(available.min(needed)).min(room);
        if self.share.places > before {
            self.grown_at = now;
        }
        self.ceiling = self.ceiling.max(self.share.places);
        let reserved = self.ceiling.max(needed);
        let report = LoadReport {
            limit: own_limit,
            load: self.load,
            reserved,
            is_changing: reserved > self.share.places.min(needed).max(self.load.open),
            requested: reserved - self.ceiling,
            turn: self.turn,
            ..LoadReport::default()
        };
        let is_asked = reserved > 0
            && peers
                .iter()
                .any(|peer| sender_needs_peer_load_reports(&peer.report));
        (sender_needs_peer_load_reports(&report) || is_asked).then_some(report)
    }

    /// Whether the connections count for a limit, or may do so under another name of the backend.
    pub(super) fn is_limited(&self) -> bool {
        self.own_limit.is_some() || self.is_removed
    }

    /// The report about connections for which this node needs no further places.
    pub(super) fn report_without_share(&self) -> LoadReport {
        LoadReport {
            load: self.load,
            reserved: self.ceiling,
            ..LoadReport::default()
        }
    }

    /// The number of connections that this node should have; see [`needed_places`].
    fn needed_places(&self, limit: u32, me: MemberId, peers: &[LimitPeer]) -> u32 {
        let serves = self.role.gets_new_clients();
        if self.role == TrafficRole::Starting || !serves && self.load.waiting == 0 {
            return 0;
        }
        let position = queue_position(self.turn, me);
        let mut others = peers.to_vec();
        others.sort_unstable_by_key(LimitPeer::position);
        let own = others.partition_point(|peer| peer.position() < position);
        let demand = |peer: &LimitPeer| NodeDemand {
            load: peer.report.load,
            serves: peer.serves,
        };
        let mut nodes: Vec<_> = others.iter().map(demand).collect();
        let load = self.load;
        nodes.insert(own, NodeDemand { load, serves });
        needed_places(limit, &nodes, own)
    }

    /// Returns the most places that this node has needed lately. Beside other serving nodes it keeps
    /// these: the need changes with each client, and to get a place back takes `NOTICE_TIME`.
    fn update_recent_need(&mut self, needed: u32, peers: &[LimitPeer], now: Time) -> u32 {
        let (most, at) = self.recent_need;
        let goes_first = |peer: &LimitPeer| has_waited_longer(peer.report.load, self.load);
        let keeps_unused = self.role == TrafficRole::OneOfSeveral
            && now < at + UNUSED_TIME
            && !peers.iter().any(goes_first);
        if needed >= most || !keeps_unused {
            self.recent_need = (needed, now);
        }
        self.recent_need.0
    }

    /// The share that this node may have without a risk for the limit.
    ///
    /// Two nodes can request the same place. It goes to the one with the earlier turn, once the other
    /// has had time to learn of that turn. This is Lamport's bakery algorithm.
    fn available_places(&self, limit: u32, me: MemberId, peers: &[LimitPeer], now: Time) -> u32 {
        let is_turn_known = self
            .turn_advertised_at
            .is_some_and(|at| at + NOTICE_TIME <= now);
        let in_the_way = |peer: &LimitPeer| {
            if is_turn_known && peer.position() > queue_position(self.turn, me) {
                held_places(&peer.report)
            } else {
                peer.report.reserved
            }
        };
        let after_notice =
            places_left(limit, peers, in_the_way).min(self.reservation_known_to_peers(now));
        match self.role {
            TrafficRole::Starting => 0,
            // Each other node gives notice before it takes room, so one node needs none.
            TrafficRole::Alone => {
                after_notice.max(places_left(limit, peers, |peer| peer.report.reserved))
            }
            TrafficRole::Standby | TrafficRole::OneOfSeveral => after_notice,
        }
    }

    /// The share that this node may keep. If that is less than it has open, its next free places go
    /// to clients of other nodes. The others can also have too many connections, after a partition
    /// or after the limit was lowered.
    fn room_after_older_clients(&self, limit: u32, peers: &[LimitPeer], now: Time) -> u32 {
        let keeps_places = self.load.waiting > 0 && now < self.grown_at + TURN_TIME;
        let goes_first =
            |peer: &LimitPeer| !keeps_places && has_waited_longer(peer.report.load, self.load);
        let open = |peer: &LimitPeer| peer.report.load.open;
        let taken = |peer: &LimitPeer| {
            if goes_first(peer) {
                peer.report.reserved
            } else {
                open(peer)
            }
        };
        let left = places_left(limit, peers, taken);
        // If each node gave all the missing places, most of them would stay unused.
        let others = peers
            .iter()
            .filter(|peer| !goes_first(peer) && open(peer) > 0);
        let missing = self.load.open.saturating_sub(left);
        let own_part = missing.div_ceil(others.count() as u32 + 1);
        left.max(self.load.open - own_part)
            .min(places_left(limit, peers, open))
    }

    /// Takes the last turn when a client begins to wait, and again when a client of a node with a
    /// later turn has waited longer.
    fn update_turn(&mut self, me: MemberId, peers: &[LimitPeer]) {
        let goes_first = |peer: &LimitPeer| {
            peer.position() > queue_position(self.turn, me)
                && has_waited_longer(peer.report.load, self.load)
        };
        let turn = if self.load.waiting == 0 {
            0
        } else if self.turn == 0 || peers.iter().any(goes_first) {
            let last = peers.iter().map(|peer| peer.report.turn).max();
            last.unwrap_or(0).saturating_add(1)
        } else {
            self.turn
        };
        if std::mem::replace(&mut self.turn, turn) != turn {
            self.turn_advertised_at = None;
        }
    }

    /// Whether the change of this node's report about the backend, from `before` to `now`, has to
    /// be advertised at once, and not with the next regular advertisement.
    pub(super) fn is_report_change_urgent(
        &self,
        before: Option<&LoadReport>,
        now: Option<&LoadReport>,
    ) -> bool {
        let Some(before) = before else {
            return now.is_some();
        };
        let now = now.copied().unwrap_or_default();
        let has_given_up = held_places(&now) < held_places(before);
        // A node with an earlier turn doesn't wait for this node's requests, so it has to learn of
        // each place that this node takes.
        self.is_limited()
            && (held_places(&now) > held_places(before)
                || now.reserved > before.reserved && self.load.waiting > 0
                || has_given_up
                    && (self.role == TrafficRole::Standby || self.is_awaited || self.is_removed))
    }
}

impl LimitPeer {
    fn position(&self) -> (bool, u32, MemberId) {
        queue_position(self.report.turn, self.id)
    }
}

/// The most connections that the sender of a report can have.
fn held_places(report: &LoadReport) -> u32 {
    report.reserved.saturating_sub(report.requested)
}

fn places_left(limit: u32, peers: &[LimitPeer], taken: impl Fn(&LimitPeer) -> u32) -> u32 {
    limit.saturating_sub(saturating_sum(peers.iter().map(taken)))
}

/// Whether the sender of a report about a backend needs the reservations of all other nodes: it has
/// open or waiting clients there, or its share of the limit is about to change.
fn sender_needs_peer_load_reports(report: &LoadReport) -> bool {
    report.load.open_and_waiting() > 0 || report.is_changing
}

/// The sort key of a node in the division of a connection limit. The nodes with waiting clients
/// come first, in the order of their `turn`. Those with `turn` 0 follow.
fn queue_position(turn: u32, node: MemberId) -> (bool, u32, MemberId) {
    (turn == 0, turn, node)
}

fn saturating_sum(numbers: impl Iterator<Item = u32>) -> u32 {
    numbers.fold(0, u32::saturating_add)
}
