//! This node's share of the connection limit of one address of a backend, and how that share
//! changes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::division::{NodeDemand, divide_limit};
use crate::model::{BackendLoad, BackendShare, LoadReport, MemberId, ServiceId, Time};

/// How long a node has to advertise a reservation before its share of a backend's connection limit
/// may grow to that number. That is enough for two messages of 120 ms, and for the other node's
/// next count of its clients between them.
const NOTICE_TIME: Duration = Duration::from_millis(350);
/// How long a node keeps its share of a backend's connection limit while the limit is too low to
/// give each node with waiting clients one connection. The nodes then take turns.
const TURN_TIME: Duration = Duration::from_millis(500);
/// The longest time for which the waiting clients of a node that has stopped getting new ones get a
/// backend's free connections before those of other nodes. Without this bound, clients at the
/// node's own address could keep its queue from ending.
const PRECEDENCE_TIME: Duration = Duration::from_secs(30);

/// Another node that shares the connection limit of a backend's address with this node.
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
    /// This node and at least one other node get new clients of the service.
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
    /// This node's position in the queue of nodes that take turns at a limit that is too low for
    /// all of them, or 0 outside that queue; see [`LoadReport::turn`].
    turn: u32,
    /// Since when this node has had a share of the limit in its present turn, while nodes with
    /// waiting clients take turns at a limit that is too low for all of them.
    turn_began_at: Option<Time>,
    /// Until when this node's waiting clients go before those of other nodes, because it has just
    /// stopped getting new clients. [`LoadReport::has_oldest_clients`] is true meanwhile.
    precedence_until: Option<Time>,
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
            self.precedence_until = Some(now + PRECEDENCE_TIME);
        }
        if role.gets_new_clients() || self.load.waiting == 0 || self.precedence_until <= Some(now) {
            self.precedence_until = None;
        }
        let Some(own_limit) = self.own_limit else {
            self.limit = None;
            self.share.places = 0;
            let report = LoadReport {
                load: self.load,
                reserved: self.load.open,
                ..LoadReport::default()
            };
            return (!role.gets_new_clients() && self.load.open > 0).then_some(report);
        };
        let limits = peers.iter().map(|peer| peer.report.limit);
        let limit = limits.filter(|limit| *limit > 0).fold(own_limit, u32::min);
        self.limit = Some(limit);
        self.update_place_in_node_queue(me, peers, now);
        let target = self.target_share(limit, me, peers);
        let unreserved = limit.saturating_sub(saturating_sum(
            peers.iter().map(|peer| peer.report.reserved),
        ));
        let available = match role {
            TrafficRole::Starting => 0,
            // Each other node gives notice before it takes room, so one node needs none.
            TrafficRole::Alone => unreserved,
            TrafficRole::Standby | TrafficRole::OneOfSeveral => {
                unreserved.min(self.reservation_known_to_peers(now))
            }
        };
        // The others can have too many connections after a partition, or after the limit was
        // lowered.
        let room = limit.saturating_sub(self.share.elsewhere);
        self.share.places = self.share.places.max(available).min(target).min(room);
        self.ceiling = self.ceiling.max(self.share.places);
        let reserved = self.ceiling.max(target);
        let report = LoadReport {
            limit: own_limit,
            load: self.load,
            reserved,
            is_changing: reserved > self.share.places.max(self.load.open),
            has_oldest_clients: self.precedence_until.is_some(),
            turn: self.turn,
        };
        let is_asked = reserved > 0
            && peers
                .iter()
                .any(|peer| sender_needs_peer_load_reports(&peer.report));
        (sender_needs_peer_load_reports(&report) || is_asked).then_some(report)
    }

    /// Sets this node's share of the backend's connection limit to zero, so that other nodes can
    /// use it. The node has to reserve connections again before it gets a new share.
    pub(super) fn give_up_share(&mut self) {
        self.share.places = 0;
        self.ceiling = self.load.open;
    }

    /// The number of connections that this node should get in a fair division of the backend's
    /// `limit` among itself and its `peers`.
    fn target_share(&self, limit: u32, me: MemberId, peers: &[LimitPeer]) -> u32 {
        let serves = self.role.gets_new_clients();
        if self.role == TrafficRole::Starting || !serves && self.load.waiting == 0 {
            return 0;
        }
        let own = NodeDemand {
            load: self.load,
            serves,
            has_oldest_clients: self.precedence_until.is_some(),
        };
        let mut parties = vec![(queue_position(self.turn, me), own)];
        for LimitPeer { id, serves, report } in peers {
            let party = NodeDemand {
                load: report.load,
                serves: *serves,
                has_oldest_clients: report.has_oldest_clients,
            };
            parties.push((queue_position(report.turn, *id), party));
        }
        parties.sort_unstable_by_key(|(position, _)| *position);
        let own = parties.partition_point(|(other, _)| *other < queue_position(self.turn, me));
        let parties: Vec<_> = parties.into_iter().map(|(_, party)| party).collect();
        divide_limit(limit, &parties)[own]
    }

    /// Updates this node's position in the queue of nodes that take turns at a low connection
    /// limit. The node joins the queue when a client waits, and leaves it with its last client.
    /// After its turn it goes to the end, if a node behind it has waiting clients and no share at
    /// all.
    fn update_place_in_node_queue(&mut self, me: MemberId, peers: &[LimitPeer], now: Time) {
        if self.share.places == 0 || self.turn == 0 {
            self.turn_began_at = None;
        } else {
            self.turn_began_at.get_or_insert(now);
        }
        let starves = |peer: &LimitPeer| {
            let is_behind =
                queue_position(peer.report.turn, peer.id) > queue_position(self.turn, me);
            is_behind && peer.report.load.waiting > 0 && peer.report.reserved == 0
        };
        let has_had_turn = self.turn_began_at.is_some_and(|at| now >= at + TURN_TIME);
        let joins = self.turn == 0 && self.load.waiting > 0;
        if self.load.open_and_waiting() == 0 {
            self.turn = 0;
        } else if joins || has_had_turn && peers.iter().any(starves) {
            let last = peers.iter().map(|peer| peer.report.turn).max();
            self.turn = last.unwrap_or(0).saturating_add(1);
            self.turn_began_at = None;
        }
    }

    /// Whether the change of this node's report about the backend, from `before` to `now`, has to
    /// be advertised at once, and not with the next regular advertisement.
    pub(super) fn is_report_change_urgent(
        &self,
        before: Option<&LoadReport>,
        now: Option<&LoadReport>,
    ) -> bool {
        let reserved = |report: Option<&LoadReport>| report.map_or(0, |report| report.reserved);
        if before.is_none() {
            now.is_some()
        } else if self.own_limit.is_none() {
            false
        } else if reserved(now) > reserved(before) {
            self.role == TrafficRole::Alone || self.load.waiting > 0
        } else {
            reserved(now) < reserved(before) && self.role == TrafficRole::Standby
        }
    }
}

/// Whether the sender of a report about a backend needs the reservations of all other nodes: it has
/// open or waiting clients there, or its share of the limit is about to change.
fn sender_needs_peer_load_reports(report: &LoadReport) -> bool {
    report.load.open_and_waiting() > 0 || report.is_changing
}

/// The sort key of a node in the division of a connection limit. The nodes that queue for the limit
/// come first, in the order of their `turn`. Those with `turn` 0 follow.
fn queue_position(turn: u32, node: MemberId) -> (bool, u32, MemberId) {
    (turn == 0, turn, node)
}

fn saturating_sum(numbers: impl Iterator<Item = u32>) -> u32 {
    numbers.fold(0, u32::saturating_add)
}
