//! This node's replica of all connections of the cluster.
//!
//! Each node has the conntrack entries of all connections, also of those that another node
//! forwards. So a takeover costs no time, however many there are: the kernel has an entry for each
//! packet that arrives. The exception are *young* connections. Many end within milliseconds, so a
//! holder sends a connection only after [`REPLICATION_AGE`], or when it releases the VIP.
//!
//! Conntrack checks the TCP window of a connection that has only ever passed this node, and so
//! refuses forged packets. A connection has *moved* once another node has held its VIP: its entry
//! may have missed packets, and has to accept any sequence number. So do all entries that the
//! forwarder adds.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use super::conntrack::{ConntrackEntry, EntryState, ForwardedEntry, KernelChange};
use super::protocol::{
    BackendConnectionCount, Connection, ConnectionChange, ConnectionKey, ReplicationMessage,
};
use super::stream::{ReplicationReceiver, ReplicationSender};
use chinthe_model::Transfers;

/// How long after a takeover the new holder sends a bulk sync. The last changes of the failed
/// holder may have reached only some nodes, and after this time none of them is on its way any
/// more.
pub(super) const RESYNC_DELAY: Duration = Duration::from_millis(500);
/// A holder replicates a connection only when it is this old. Many connections end sooner, and then
/// cost no messages.
const REPLICATION_AGE: Duration = Duration::from_millis(30);
/// A peer's bulk sync can lack connections that began within this time before it arrived: they were
/// still on their way to the peer, or its forwarder was being replaced.
const BULK_SYNC_LAG: Duration = Duration::from_secs(2);
/// For this time after its start, a holder's forwarder restores connections that its kernel lacks
/// from the replicas of the other nodes.
const RECOVERY_TIME: Duration = Duration::from_secs(5);

/// For this time after releasing a VIP, a node still reports the ends of its connections, because
/// it reads the last conntrack events late and the ring passes it some more packets. It also tells
/// peers that reconnect in this time that it has held the VIP.
const RELEASE_TIME: Duration = Duration::from_secs(5);

/// The kernel's default timeout after unacknowledged data, retransmissions or a zero window.
const SHORT_TIMEOUT: Duration = Duration::from_secs(300);
/// How much two dumps may differ about the time at which an idle entry expires.
const EXPIRY_TOLERANCE: Duration = Duration::from_secs(5);

/// The most clients of a frontend in one report to the daemon.
const SAMPLED_CLIENTS: usize = 16;

/// This node's table of all forwarded connections in the cluster, and the replication streams from
/// and to its peers.
#[derive(Default)]
pub struct ReplicatedConnections {
    open: HashMap<ConnectionKey, KnownConnection>,
    /// The connections that are too young to be replicated, with their start times, oldest first.
    /// Some of them may have ended already.
    young: VecDeque<(Instant, ConnectionKey)>,
    /// The numbers of connections by frontend and backend. `BackendConnectionCount::open` includes
    /// the replicas of other nodes' connections.
    counts: BTreeMap<(SocketAddr, SocketAddr), BackendConnectionCount>,
    /// Some clients of each frontend, until the daemon has got them.
    sample: BTreeMap<SocketAddr, BTreeSet<IpAddr>>,
    peers: BTreeMap<IpAddr, ReplicationPeer>,
    /// The VIPs and ports of the services that the kernel forwards.
    frontends: BTreeSet<SocketAddr>,
    /// The addresses of the VIPs that this node holds.
    held: BTreeSet<IpAddr>,
    /// The addresses of the VIPs that this node has released within [`RELEASE_TIME`], with the time
    /// of the release.
    released: BTreeMap<IpAddr, Instant>,
    /// When this node last took a VIP.
    taken_at: Option<Instant>,
    /// When this node sends a bulk sync of its connections to all peers, usually because it has
    /// taken a VIP.
    bulk_sync_at: Option<Instant>,
    /// This node is still receiving its first bulk sync from a holder. If it has to take a VIP now,
    /// the other nodes know connections that it doesn't.
    lacks_connections: bool,
    /// The first conntrack dump has been read. The connections in that dump don't count as new in
    /// the statistics, because an earlier forwarder has counted them.
    has_dump: bool,
    recovery: Option<Recovery>,
    /// A counter that rises whenever a bulk sync makes progress, so that the core can tell a slow
    /// one from a stuck one.
    progress: u64,
    kernel_changes: Vec<KernelChange>,
    /// Connections whose conntrack entry has to be added again. This queue and `moved` are the
    /// *backlog*: after a flush or a takeover every entry needs a change, which can take seconds,
    /// so the kernel gets some at a time. Missing entries come first, because their clients wait.
    missing: VecDeque<Connection>,
    /// Connections whose VIP has moved between nodes. Their entries have to be changed to accept
    /// any sequence number.
    moved: VecDeque<ConnectionKey>,
    replies: Vec<(IpAddr, ReplicationMessage)>,
}

/// The first seconds of a new forwarder on a holder. Another program may have deleted conntrack
/// entries while no forwarder ran, so these are restored from the peers.
struct Recovery {
    until: Instant,
    /// The connections that are known to have ended. They must not be restored, although the peers
    /// may still have them.
    ended: HashSet<ConnectionKey>,
}

/// An open connection in the forwarder's table, with its replication state.
#[derive(Clone, Copy)]
struct KnownConnection {
    connection: Connection,
    /// When this node's kernel has established the connection; `None` for a replica.
    began: Option<Instant>,
    /// The connection has not been sent to the other nodes yet.
    is_young: bool,
    /// The forwarder has restarted the timeout of the connection's conntrack entry, while this node
    /// held or had just held the connection's VIP.
    is_renewed: bool,
    /// For a connection whose VIP has moved between nodes: when its conntrack entry expires, by the
    /// last dump that showed more than `SHORT_TIMEOUT` left.
    expires_at: Option<Instant>,
}

fn add_to_sample(sample: &mut BTreeMap<SocketAddr, BTreeSet<IpAddr>>, key: ConnectionKey) {
    let clients = sample.entry(key.frontend).or_default();
    if clients.len() < SAMPLED_CLIENTS {
        clients.insert(key.client.ip());
    }
}

impl KnownConnection {
    fn new(connection: Connection, began: Option<Instant>) -> Self {
        Self {
            connection,
            began,
            is_young: false,
            is_renewed: false,
            expires_at: None,
        }
    }

    /// Whether this node's kernel has established the connection so recently that a bulk sync which
    /// began at `bulk_sync` may lack it.
    fn may_be_missing_from_bulk_sync(&self, bulk_sync: Instant) -> bool {
        self.began
            .is_some_and(|began| began + BULK_SYNC_LAG > bulk_sync)
    }
}

struct ReplicationPeer {
    /// The stream of this node's changes to the peer. `None` until the peer asks for one.
    outgoing: Option<ReplicationSender>,
    incoming: ReplicationReceiver,
    /// The addresses of the VIPs that the peer holds.
    held: BTreeSet<IpAddr>,
    /// While a bulk sync from the peer is arriving: when it began, and the connections that it has
    /// had so far.
    synced: Option<(Instant, BTreeSet<ConnectionKey>)>,
    /// A complete bulk sync from the peer has arrived.
    is_complete: bool,
}

impl ReplicatedConnections {
    /// Sets the peers with which connections are replicated. `random` returns the id for a new
    /// incoming stream.
    pub fn set_peers(&mut self, peers: &BTreeSet<IpAddr>, random: impl Fn() -> u64) {
        self.peers.retain(|peer, _| peers.contains(peer));
        for peer in peers {
            self.peers.entry(*peer).or_insert_with(|| ReplicationPeer {
                outgoing: None,
                incoming: ReplicationReceiver::new(random()),
                held: BTreeSet::new(),
                synced: None,
                is_complete: false,
            });
        }
    }

    /// Sets the frontends: the VIPs and ports of the forwarded services. Returns whether they have
    /// changed, in which case the kernel may have connections that are not known yet. Connections
    /// through a removed frontend stay in the holder's kernel until they end, but the other nodes
    /// forget them.
    pub fn set_frontends(&mut self, frontends: BTreeSet<SocketAddr>) -> bool {
        if frontends == self.frontends {
            return false;
        }
        // Only the holder closes the connections of a removed frontend. Other nodes keep their
        // replicas, because the holder's configuration may still have the service.
        let is_removed = |key: &&ConnectionKey| {
            self.holds_vip_of(**key)
                && self.frontends.contains(&key.frontend)
                && !frontends.contains(&key.frontend)
        };
        let removed: Vec<ConnectionKey> = self.open.keys().filter(is_removed).copied().collect();
        for key in removed {
            self.close_everywhere(key);
        }
        self.frontends = frontends;
        true
    }

    /// Sets the addresses of the VIPs that this node holds.
    pub fn set_held_vips(&mut self, held: &BTreeSet<IpAddr>, now: Instant) {
        if *held == self.held {
            return;
        }
        let taken: BTreeSet<IpAddr> = held.difference(&self.held).copied().collect();
        if !taken.is_empty() {
            self.taken_at = Some(now);
            self.bulk_sync_at = Some(now + RESYNC_DELAY);
        }
        // This node releases a VIP, and the next holder also needs the newest connections.
        if !self.held.is_subset(held) {
            self.replicate_connections_begun_by(now);
        }
        self.released
            .extend(self.held.difference(held).map(|vip| (*vip, now)));
        self.held.clone_from(held);
        self.send_to_peers(&ConnectionChange::Held(held.clone()));
        self.moved.extend(
            self.open
                .keys()
                .filter(|key| taken.contains(&key.frontend.ip())),
        );
    }

    /// Handles a conntrack event.
    pub fn handle_conntrack_event(&mut self, entry: &ForwardedEntry, now: Instant) {
        let ForwardedEntry { connection, state } = *entry;
        let key = connection.key();
        let is_held = self.holds_vip_of(key);
        match state {
            EntryState::Open => {
                self.add_local_connection(
                    KnownConnection {
                        is_young: is_held,
                        ..KnownConnection::new(connection, Some(now))
                    },
                    true,
                );
            }
            _ if !self.has_connection(&connection) => {}
            // A new handshake on a known connection means that the client has reused its port,
            // before the former holder has reported the end of the old connection.
            EntryState::Opening if is_held => self.close_everywhere(key),
            EntryState::Opening => {}
            EntryState::Ended if is_held || self.was_forwarded_before_vip_release(key) => {
                self.close_connection_ended_in_kernel(key);
            }
            EntryState::Expired if is_held => self.close_connection_ended_in_kernel(key),
            // The connection continues, so add its entry again. Either another program has deleted
            // the entry, or it is a replica. A replica sees no real packets, so it expires by
            // itself, and only forged packets can end it.
            EntryState::Ended | EntryState::Expired | EntryState::Deleted => {
                self.missing.push_back(connection);
            }
        }
    }

    /// Whether this node has held the connection's VIP a moment ago, and had the connection then.
    pub(super) fn was_forwarded_before_vip_release(&self, key: ConnectionKey) -> bool {
        let is_own = |known: &KnownConnection| known.began.is_some() || known.is_renewed;
        self.released.contains_key(&key.frontend.ip()) && self.open.get(&key).is_some_and(is_own)
    }

    /// Ends a connection on all nodes, because it has ended in this node's kernel.
    fn close_connection_ended_in_kernel(&mut self, key: ConnectionKey) {
        // The forwarder may have renewed the entry after it had closed, because it reads the events
        // late. Shorten its timeout again, or it would occupy its source port for days.
        if self.open.get(&key).is_some_and(|known| known.is_renewed) {
            self.kernel_changes.push(KernelChange::Expire(key));
        }
        self.close_everywhere(key);
    }

    /// Whether the next conntrack dump has to include ended connections. Only a holder's first dump
    /// does, so that they are not restored from the peers' replicas.
    pub(super) fn needs_ended_entries_in_dump(&self) -> bool {
        !self.has_dump && !self.held.is_empty()
    }

    /// Handles a conntrack dump. Returns the known open connections that the dump lacks.
    ///
    /// The kernel may have sent an event with the reason meanwhile. So the caller handles the
    /// waiting events, and then each of these connections as expired or deleted.
    pub fn handle_dump_and_list_missing(
        &mut self,
        entries: &[ForwardedEntry],
        now: Instant,
    ) -> Vec<Connection> {
        let in_state = |state| entries.iter().filter(move |entry| entry.state == state);
        let keys = |state| -> HashSet<ConnectionKey> {
            in_state(state)
                .map(|entry| entry.connection.key())
                .collect()
        };
        if self.needs_ended_entries_in_dump() {
            self.recovery = Some(Recovery {
                until: now + RECOVERY_TIME,
                ended: keys(EntryState::Ended),
            });
        }
        let had_dump = std::mem::replace(&mut self.has_dump, true);
        for ForwardedEntry { connection, .. } in in_state(EntryState::Open) {
            // On a node without the VIP the entry is a replica, which an earlier forwarder has
            // added. So it has no start time.
            let began = self.holds_vip_of(connection.key()).then_some(now);
            self.add_local_connection(
                KnownConnection::new(*connection, began),
                had_dump && began.is_some(),
            );
        }
        let dumped = keys(EntryState::Open);
        self.open
            .iter()
            .filter(|(key, _)| !dumped.contains(key))
            .map(|(_, known)| known.connection)
            .collect()
    }

    /// Whether the table has exactly this connection as open, with the same backend and SNAT port.
    pub(super) fn has_connection(&self, connection: &Connection) -> bool {
        self.open
            .get(&connection.key())
            .is_some_and(|known| known.connection == *connection)
    }

    /// Whether this node holds the VIP of this connection, and doesn't have the connection.
    pub(super) fn is_unknown_at_held_vip(&self, key: ConnectionKey) -> bool {
        self.holds_vip_of(key) && !self.open.contains_key(&key)
    }

    /// Whether this holder can be sure to know all connections, so that it may reset unknown ones.
    /// A former holder that was paused can still send connections until its `lease` has ended.
    pub(super) fn knows_all_connections(&self, lease: Duration, now: Instant) -> bool {
        self.taken_at.is_some_and(|at| now >= at + lease)
            && !self.held.is_empty()
            && self.recovery.is_none()
            && self.peers.values().all(|peer| peer.synced.is_none())
    }

    /// Whether the connection is to one of the services, and this node does not hold its VIP.
    pub(super) fn is_vip_held_elsewhere(&self, connection: &Connection) -> bool {
        !self.holds_vip_of(connection.key()) && self.frontends.contains(&connection.frontend)
    }

    /// For the [SNAT source port](Connection::reply_key) of each of these connections, the
    /// connection that may keep it. Two can have the same port, because a new client can get it
    /// while an entry is missing.
    ///
    /// The newest connection keeps the port, because a backend accepts it only if the older one has
    /// ended.
    pub(super) fn snat_port_owners(
        &self,
        connections: &[Connection],
    ) -> HashMap<ConnectionKey, ConnectionKey> {
        let ports: HashSet<ConnectionKey> = connections.iter().map(Connection::reply_key).collect();
        let mut all: Vec<&KnownConnection> = self
            .open
            .values()
            .filter(|known| ports.contains(&known.connection.reply_key()))
            .collect();
        all.sort_unstable_by_key(|known| (known.began, known.connection));
        all.iter()
            .map(|known| (known.connection.reply_key(), known.connection.key()))
            .collect()
    }

    /// Stores a connection from this node's kernel, unless it is known already, and schedules its
    /// replication. With `is_new` it counts as a new connection in the statistics, because no node
    /// has counted it yet.
    fn add_local_connection(&mut self, known: KnownConnection, is_new: bool) {
        let connection = known.connection;
        let key = connection.key();
        // Ignore connections to other addresses than the frontends: other software on this host
        // uses NAT too.
        if self.has_connection(&connection) || !self.frontends.contains(&key.frontend) {
            return;
        }
        self.close_everywhere(key);
        self.insert(known);
        self.counters_mut(&connection).begun += u64::from(is_new);
        let young_since = if known.is_young { known.began } else { None };
        match young_since {
            Some(began) => self.young.push_back((began, key)),
            None => self.replicate_connection(connection),
        }
    }

    /// Sends the connections to the peers that are not replicated yet and began at or before
    /// `until`.
    fn replicate_connections_begun_by(&mut self, until: Instant) {
        while let Some((began, key)) = self
            .young
            .front()
            .copied()
            .filter(|(began, _)| *began <= until)
        {
            self.young.pop_front();
            if let Some(known) = self
                .open
                .get_mut(&key)
                .filter(|known| known.is_young && known.began == Some(began))
            {
                known.is_young = false;
                let connection = known.connection;
                self.replicate_connection(connection);
            }
        }
    }

    fn replicate_connection(&mut self, connection: Connection) {
        // Without the VIP this node's entry misses packets, so it has to accept any sequence
        // number.
        if !self.holds_vip_of(connection.key()) {
            self.moved.push_back(connection.key());
        }
        self.send_to_peers(&ConnectionChange::Open(connection));
    }

    /// Handles a message of another node's forwarder.
    pub fn handle_message(&mut self, from: IpAddr, message: ReplicationMessage, now: Instant) {
        let Some(peer) = self.peers.get_mut(&from) else {
            return;
        };
        match message {
            ReplicationMessage::Start { stream } => {
                if peer
                    .outgoing
                    .as_ref()
                    .is_none_or(|outgoing| outgoing.stream != stream)
                {
                    // Begin the stream with the VIPs that this node has just released. After a
                    // split brain this node has yielded before the stream begins, and the remaining
                    // holder still has to learn that its connections have moved.
                    let mut changes = vec![ConnectionChange::Held(
                        self.released.keys().copied().collect(),
                    )];
                    changes.extend(bulk_sync_changes(&self.held, &self.open));
                    peer.outgoing = Some(ReplicationSender::new(stream, changes));
                    // A peer that asks for a new stream has probably restarted, and has lost its
                    // stream to this node too. Confirm at once, so that this node learns of that
                    // and asks for a new one.
                    peer.incoming.make_confirmation_due();
                }
            }
            ReplicationMessage::Next { stream, number } => {
                match peer.outgoing.as_mut().filter(|own| own.stream == stream) {
                    Some(outgoing) => {
                        self.progress += u64::from(outgoing.handle_confirmation(number, now));
                    }
                    None => self
                        .replies
                        .push((from, ReplicationMessage::Unknown { stream })),
                }
            }
            ReplicationMessage::Unknown { stream } => {
                peer.incoming.restart_if_unknown_to_sender(stream);
            }
            ReplicationMessage::Changes {
                stream,
                number,
                changes,
            } => {
                let changes = peer.incoming.receive(stream, number, changes);
                self.progress += u64::from(!peer.is_complete && !changes.is_empty());
                for change in changes {
                    self.apply_peer_change(from, change, now);
                }
            }
        }
    }

    /// Whether the VIP's holder has provided its connections, which are authoritative. The holder
    /// is this node, or a peer whose bulk sync is complete.
    fn has_connections_from_holder(&self, vip: IpAddr) -> bool {
        self.held.contains(&vip) && !self.lacks_connections
            || self
                .peers
                .values()
                .any(|peer| peer.is_complete && peer.held.contains(&vip))
    }

    fn apply_peer_change(&mut self, from: IpAddr, change: ConnectionChange, now: Instant) {
        let Some(peer) = self.peers.get_mut(&from) else {
            return;
        };
        match change {
            ConnectionChange::Held(held) => {
                let taken = &held - &peer.held;
                let moved = self.open.iter().filter(|(key, known)| {
                    known.began.is_some() && taken.contains(&key.frontend.ip())
                });
                self.moved.extend(moved.map(|(key, _)| key));
                peer.held = held;
            }
            ConnectionChange::Begin => {
                peer.synced = Some((now, BTreeSet::new()));
                self.lacks_connections |=
                    !peer.is_complete && !peer.held.is_empty() && self.held.is_empty();
            }
            ConnectionChange::Open(connection) => {
                let key = connection.key();
                let vip = connection.frontend.ip();
                let bulk_sync = peer.synced.as_mut().map(|(began, keys)| {
                    keys.insert(key);
                    *began
                });
                // Don't trust a bulk sync from a node that doesn't hold the VIP, except during
                // recovery. The connection may have ended while that peer's forwarder was not
                // running.
                if bulk_sync.is_some()
                    && !peer.held.contains(&vip)
                    && self.has_connections_from_holder(vip)
                {
                    return self.restore_from_peer_replica(connection);
                }
                let is_held = self.holds_vip_of(key);
                let stays = |known: &KnownConnection| {
                    known.connection == connection
                        || bulk_sync
                            .or(is_held.then_some(now))
                            .is_some_and(|at| known.may_be_missing_from_bulk_sync(at))
                };
                if !self.open.get(&key).is_some_and(stays) {
                    self.add_replica(connection);
                    if is_held && bulk_sync.is_none() {
                        // This holder has learned of the connection late. Its last bulk sync lacked
                        // it, and so may have removed it from a third node. Schedule another one.
                        self.bulk_sync_at.get_or_insert(now + RESYNC_DELAY);
                    }
                }
            }
            ConnectionChange::Closed(key) => {
                // Ignore the close if this holder has only just established the connection: the
                // former holder then means an earlier connection from the same client port.
                let began = self.open.get(&key).and_then(|known| known.began);
                if !(self.holds_vip_of(key)
                    && began.is_some_and(|began| now < began + RESYNC_DELAY))
                {
                    self.remove_replica(key);
                }
            }
            ConnectionChange::Complete => {
                let Some((began, synced)) = peer.synced.take() else {
                    return;
                };
                peer.is_complete = true;
                if std::mem::take(&mut self.lacks_connections) && !self.held.is_empty() {
                    // This node took the VIP before it had all connections, so its earlier bulk
                    // syncs have removed the missing ones from the other nodes. Send a complete one
                    // now.
                    self.bulk_sync_at.get_or_insert(now);
                }
                let is_absent = |known: &KnownConnection| {
                    let key = known.connection.key();
                    let ip = key.frontend.ip();
                    peer.held.contains(&ip) && !self.held.contains(&ip) && !synced.contains(&key)
                };
                let mut absent: Vec<KnownConnection> =
                    self.open.values().copied().filter(is_absent).collect();
                // Sort, because the order of a `HashMap` is random and the simulator has to be
                // deterministic.
                absent.sort_unstable_by_key(|known| known.connection);
                for known in absent {
                    if known.may_be_missing_from_bulk_sync(began) {
                        self.send_to_peers(&ConnectionChange::Open(known.connection));
                    } else {
                        self.remove_replica(known.connection.key());
                    }
                }
            }
        }
    }

    /// Restores a connection from a peer's replica, if its entry was deleted from this holder's
    /// kernel before the forwarder started.
    fn restore_from_peer_replica(&mut self, connection: Connection) {
        let key = connection.key();
        let may_be_open = self
            .recovery
            .as_ref()
            .is_some_and(|recovery| !recovery.ended.contains(&key));
        if may_be_open && self.is_unknown_at_held_vip(key) {
            self.add_replica(connection);
            // Send the connection to all peers, because this node's bulk sync lacked it and may
            // have removed it there.
            self.send_to_peers(&ConnectionChange::Open(connection));
        }
    }

    /// The replication messages that are due now, each with the address of its recipient.
    pub fn take_due_messages(&mut self, now: Instant) -> Vec<(IpAddr, ReplicationMessage)> {
        self.recovery.take_if(|recovery| now >= recovery.until);
        self.released.retain(|_, at| now < *at + RELEASE_TIME);
        if let Some(until) = now.checked_sub(REPLICATION_AGE) {
            self.replicate_connections_begun_by(until);
        }
        if self.bulk_sync_at.take_if(|at| now >= *at).is_some() && !self.held.is_empty() {
            let changes = bulk_sync_changes(&self.held, &self.open);
            for outgoing in self.outgoing_streams_mut() {
                outgoing.add_bulk_sync(&changes);
            }
        }
        let mut messages = std::mem::take(&mut self.replies);
        for (address, peer) in &mut self.peers {
            messages.extend(
                peer.incoming
                    .take_due_confirmation(now)
                    .map(|message| (*address, message)),
            );
            if let Some(outgoing) = &mut peer.outgoing {
                messages.extend(
                    outgoing
                        .take_due_messages(now)
                        .into_iter()
                        .map(|message| (*address, message)),
                );
            }
            // Drop the stream to a peer that is too far behind. The peer then asks for a new
            // stream, which begins with a bulk sync.
            peer.outgoing
                .take_if(|outgoing| outgoing.is_recipient_too_far_behind());
        }
        messages
    }

    /// Takes the conntrack changes that have come up since the last call, and up to `count` of the
    /// bulk changes that a flush or a takeover has queued.
    pub fn take_kernel_changes(&mut self, count: usize) -> Vec<KernelChange> {
        let mut changes = std::mem::take(&mut self.kernel_changes);
        let missing = std::iter::from_fn(|| self.missing.pop_front()).map(KernelChange::Add);
        let moved =
            std::iter::from_fn(|| self.moved.pop_front()).map(KernelChange::AcceptAnySequence);
        let waiting: Vec<KernelChange> = missing.chain(moved).take(count).collect();
        // Don't expire or remove an entry whose client has meanwhile reused its port for a new
        // connection.
        changes.retain(|change| match change {
            KernelChange::Expire(key) => self.open.get(key).is_none_or(|known| known.is_renewed),
            KernelChange::Remove(key) => !self.open.get(key).is_some_and(|known| known.is_young),
            _ => true,
        });
        for change in waiting {
            // Skip a change from the backlog if its connection has ended meanwhile.
            match (change, self.open.get_mut(&change.key())) {
                (KernelChange::Add(connection), Some(known)) if known.connection == connection => {}
                (KernelChange::AcceptAnySequence(_), Some(known)) => known.is_renewed = true,
                _ => continue,
            }
            changes.push(change);
        }
        changes
    }

    /// Whether conntrack changes are left for later calls of `take_kernel_changes`.
    pub(super) fn has_kernel_change_backlog(&self) -> bool {
        !self.missing.is_empty() || !self.moved.is_empty()
    }

    /// The state of the bulk syncs: from which peers one has arrived, and which peers have
    /// confirmed this node's connections.
    pub fn bulk_sync_state(&self, now: Instant) -> Transfers {
        let select = |is_selected: &dyn Fn(&ReplicationPeer) -> bool| {
            self.peers
                .iter()
                .filter(|(_, peer)| is_selected(peer))
                .map(|(address, _)| *address)
                .collect()
        };
        Transfers {
            received: select(&|peer| peer.is_complete),
            confirmed: select(&|peer| {
                peer.outgoing
                    .as_ref()
                    .is_some_and(|stream| stream.is_up_to_date(now))
            }),
            progress: self.progress,
        }
    }

    /// The replication delay: the time until the slowest peer confirms a change of a connection.
    pub(super) fn replication_delay(&self, now: Instant) -> Duration {
        self.outgoing_streams()
            .map(|stream| stream.replication_delay(now))
            .max()
            .unwrap_or_default()
    }

    /// Removes all connections from this node's kernel. The other nodes keep them.
    pub(super) fn remove_all_from_local_kernel(&mut self) {
        // Overwrite the pending changes instead of appending, because they could add entries again.
        self.kernel_changes = self
            .open
            .drain()
            .map(|(key, _)| KernelChange::Remove(key))
            .collect();
        self.counts.clear();
    }

    /// The number of changes that the slowest peer has not confirmed.
    pub(super) fn unconfirmed_change_count(&self) -> usize {
        self.outgoing_streams()
            .map(ReplicationSender::unconfirmed_change_count)
            .max()
            .unwrap_or(0)
    }

    /// Whether some connections may still wait for their replication, because they are younger than
    /// `REPLICATION_AGE`.
    pub(super) fn has_unreplicated_connections(&self) -> bool {
        !self.young.is_empty()
    }

    pub(super) fn counts_by_backend(&self) -> Vec<BackendConnectionCount> {
        self.counts.values().copied().collect()
    }

    /// Sets the counters of new connections to zero, after the daemon has got the
    /// [counts](Self::counts_by_backend). Backends without open connections are dropped, because a
    /// DNS name can keep resolving to new addresses.
    pub(super) fn reset_new_connection_counts(&mut self) {
        self.counts.retain(|_, count| count.open > 0);
        self.counts.values_mut().for_each(|count| count.begun = 0);
    }

    /// Stores a connection, in place of any other with the same client and frontend.
    fn insert(&mut self, known: KnownConnection) {
        self.remove_from_table(known.connection.key());
        self.open.insert(known.connection.key(), known);
        self.counters_mut(&known.connection).open += 1;
        let may_be_check =
            chinthe_wire::path_check::PORTS.contains(&known.connection.key().client.port());
        if self.frontends.contains(&known.connection.frontend) && !may_be_check {
            add_to_sample(&mut self.sample, known.connection.key());
        }
    }

    /// Adds clients of the open connections to the sample.
    pub(super) fn sample_open_connections(&mut self) {
        for key in self.open.keys() {
            add_to_sample(&mut self.sample, *key);
        }
    }

    /// Some clients since the last call, each after its frontend: at least one for each frontend that
    /// has had any.
    pub(super) fn take_sample(&mut self) -> Vec<(SocketAddr, IpAddr)> {
        let sample = std::mem::take(&mut self.sample).into_iter();
        sample
            .flat_map(|(frontend, clients)| clients.into_iter().map(move |one| (frontend, one)))
            .collect()
    }

    fn remove_from_table(&mut self, key: ConnectionKey) -> Option<KnownConnection> {
        let known = self.open.remove(&key)?;
        self.counters_mut(&known.connection).open -= 1;
        Some(known)
    }

    /// Removes a connection's conntrack entry from the kernel, and ends the connection on all
    /// nodes.
    pub(super) fn remove_entry_and_close_everywhere(&mut self, key: ConnectionKey) {
        self.remove_local_conntrack_entry(key);
        self.close_everywhere(key);
    }

    /// Removes a conntrack entry from this node's kernel, without ending the connection on other
    /// nodes.
    pub(super) fn remove_local_conntrack_entry(&mut self, key: ConnectionKey) {
        self.kernel_changes.push(KernelChange::Remove(key));
    }

    /// Restarts the timeout of an open connection's entry.
    pub(super) fn renew_entry_timeout(&mut self, key: ConnectionKey) {
        let is_held = self.holds_vip_of(key);
        if let Some(known) = self.open.get_mut(&key) {
            known.is_renewed |= is_held;
            self.kernel_changes.push(KernelChange::Renew(key));
        }
    }

    /// On the holder, corrects the timeout of a dumped conntrack entry whose VIP has moved between
    /// nodes.
    ///
    /// Such an entry lets packets outside its window pass, but doesn't record them. If the last
    /// recorded packet has caused the [`SHORT_TIMEOUT`], each later one does so, too.
    pub(super) fn correct_timeout_after_vip_move(&mut self, entry: &ConntrackEntry, now: Instant) {
        let is_held = self.holds_vip_of(entry.key);
        let known = if is_held {
            self.open.get_mut(&entry.key)
        } else {
            None
        };
        let Some((known, time_left)) = known.zip(entry.time_left) else {
            return;
        };
        let long_time_left = known.expires_at.map(|at| at.duration_since(now));
        let is_long_timeout_ending =
            long_time_left.is_some_and(|left| left.abs_diff(time_left) < EXPIRY_TOLERANCE);
        match (time_left > SHORT_TIMEOUT, entry.has_client_ended) {
            (true, false) => known.expires_at = Some(now + time_left),
            (false, false) if !is_long_timeout_ending => self.moved.push_back(entry.key),
            // A client's reset outside the window only shortens the timeout, and causes no event.
            // A renewal just after that reset would keep the source port for days.
            (true, true) => self.kernel_changes.push(KernelChange::Expire(entry.key)),
            (false, _) => {}
        }
    }

    /// Forgets a connection that has ended on this node, and tells the peers if it was replicated.
    fn close_everywhere(&mut self, key: ConnectionKey) {
        if self
            .remove_from_table(key)
            .is_some_and(|known| !known.is_young)
        {
            if let Some(recovery) = &mut self.recovery {
                recovery.ended.insert(key);
            }
            self.send_to_peers(&ConnectionChange::Closed(key));
        }
    }

    /// Forgets a connection that has ended on another node, and removes its entry from this kernel.
    fn remove_replica(&mut self, key: ConnectionKey) {
        if self.remove_from_table(key).is_some() {
            self.remove_local_conntrack_entry(key);
        }
    }

    fn counters_mut(
        &mut self,
        &Connection {
            frontend, backend, ..
        }: &Connection,
    ) -> &mut BackendConnectionCount {
        self.counts
            .entry((frontend, backend))
            .or_insert(BackendConnectionCount {
                frontend,
                backend,
                open: 0,
                begun: 0,
            })
    }

    fn outgoing_streams(&self) -> impl Iterator<Item = &ReplicationSender> {
        self.peers
            .values()
            .filter_map(|peer| peer.outgoing.as_ref())
    }

    fn outgoing_streams_mut(&mut self) -> impl Iterator<Item = &mut ReplicationSender> {
        self.peers
            .values_mut()
            .filter_map(|peer| peer.outgoing.as_mut())
    }

    /// Whether this node holds the VIP of a connection.
    fn holds_vip_of(&self, key: ConnectionKey) -> bool {
        self.held.contains(&key.frontend.ip())
    }

    /// Stores a connection of another node, and adds it to the kernel.
    fn add_replica(&mut self, connection: Connection) {
        self.insert(KnownConnection::new(connection, None));
        self.kernel_changes.push(KernelChange::Add(connection));
    }

    fn send_to_peers(&mut self, change: &ConnectionChange) {
        for outgoing in self.outgoing_streams_mut() {
            outgoing.add(change.clone());
        }
    }
}

/// The changes of a bulk sync: the held VIPs, and all connections that are old enough to be
/// replicated.
fn bulk_sync_changes(
    held: &BTreeSet<IpAddr>,
    open: &HashMap<ConnectionKey, KnownConnection>,
) -> Vec<ConnectionChange> {
    let mut connections: Vec<Connection> = open
        .values()
        .filter(|known| !known.is_young)
        .map(|known| known.connection)
        .collect();
    // Sort, because the order of a `HashMap` is random and the simulator has to be deterministic.
    connections.sort_unstable();
    let connections = connections.into_iter().map(ConnectionChange::Open);
    [
        ConnectionChange::Held(held.clone()),
        ConnectionChange::Begin,
    ]
    .into_iter()
    .chain(connections)
    .chain([ConnectionChange::Complete])
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 69));

    fn address(host: u8, port: u16) -> SocketAddr {
        ([192, 0, 2, host], port).into()
    }

    fn connection(port: u16, backend: u8) -> Connection {
        Connection {
            client: address(1, port),
            frontend: SocketAddr::new(VIP, 80),
            backend: address(backend, 80),
            source_port: port,
        }
    }

    /// The replicas of several nodes, on a network that loses no messages.
    struct Cluster {
        nodes: BTreeMap<IpAddr, ReplicatedConnections>,
        now: Instant,
    }

    impl Cluster {
        /// Nodes with these last bytes of their addresses. The first one holds the VIP.
        fn new(hosts: &[u8]) -> Self {
            let mut cluster = Self {
                nodes: BTreeMap::new(),
                now: Instant::now(),
            };
            for host in hosts {
                cluster.start(*host);
            }
            cluster.hold(hosts[0], &[VIP]);
            cluster.settle();
            cluster
        }

        fn start(&mut self, host: u8) {
            let mut node = ReplicatedConnections::default();
            node.set_frontends([SocketAddr::new(VIP, 80)].into());
            self.nodes.insert(address(host, 0).ip(), node);
            let all: BTreeSet<IpAddr> = self.nodes.keys().copied().collect();
            for (ip, node) in &mut self.nodes {
                let others = all.iter().filter(|other| *other != ip).copied().collect();
                node.set_peers(&others, || rand_id(host));
            }
        }

        fn node(&mut self, host: u8) -> &mut ReplicatedConnections {
            self.nodes
                .get_mut(&address(host, 0).ip())
                .expect("the node runs")
        }

        fn event(&mut self, host: u8, entry: ForwardedEntry) {
            let now = self.now;
            self.node(host).handle_conntrack_event(&entry, now);
        }

        fn hold(&mut self, host: u8, vips: &[IpAddr]) {
            let now = self.now;
            self.node(host)
                .set_held_vips(&vips.iter().copied().collect(), now);
        }

        fn settle(&mut self) {
            self.exchange(500);
        }

        fn exchange(&mut self, count: usize) {
            for _ in 0..count {
                self.now += Duration::from_millis(5);
                let mut messages = Vec::new();
                for (from, node) in &mut self.nodes {
                    let due = node.take_due_messages(self.now).into_iter();
                    messages.extend(due.map(|(to, message)| (*from, to, message)));
                }
                for (from, to, message) in messages {
                    if let Some(node) = self.nodes.get_mut(&to) {
                        node.handle_message(from, message, self.now);
                    }
                }
            }
        }

        /// Lets the cluster settle, and returns a node's conntrack changes, sorted for comparison.
        fn kernel_changes(&mut self, host: u8) -> Vec<KernelChange> {
            self.settle();
            let mut changes = self.node(host).take_kernel_changes(usize::MAX);
            changes.sort_by_key(|change| format!("{change:?}"));
            changes
        }
    }

    /// A stream id that differs between the starts of one node.
    fn rand_id(host: u8) -> u64 {
        use std::sync::atomic::{AtomicU64, Ordering};
        static NEXT: AtomicU64 = AtomicU64::new(0);
        NEXT.fetch_add(256, Ordering::Relaxed) + u64::from(host)
    }

    fn open(connection: Connection) -> ForwardedEntry {
        ForwardedEntry {
            connection,
            state: EntryState::Open,
        }
    }

    #[test]
    fn each_node_has_the_entries_of_all_open_connections() {
        let mut cluster = Cluster::new(&[21, 22, 23]);
        let one = connection(1, 11);
        let two = connection(2, 12);
        cluster.event(21, open(one));
        cluster.event(21, open(two));
        for other in [22, 23] {
            assert_eq!(
                cluster.kernel_changes(other),
                [KernelChange::Add(one), KernelChange::Add(two)]
            );
        }
        cluster.event(
            21,
            ForwardedEntry {
                state: EntryState::Ended,
                ..open(one)
            },
        );
        assert_eq!(
            cluster.kernel_changes(22),
            [KernelChange::Remove(one.key())]
        );
        cluster.start(24);
        assert_eq!(
            cluster
                .node(24)
                .bulk_sync_state(Instant::now())
                .received
                .len(),
            0
        );
        assert_eq!(cluster.kernel_changes(24), [KernelChange::Add(two)]);
        assert_eq!(
            cluster
                .node(24)
                .bulk_sync_state(Instant::now())
                .received
                .len(),
            3
        );
    }

    #[test]
    fn deleted_entries_return_some_at_a_time_unless_their_connections_have_ended() {
        let mut cluster = Cluster::new(&[21, 22]);
        let all = [1, 2, 3, 4, 5].map(|port| connection(port, 11));
        for connection in all {
            cluster.event(21, open(connection));
        }
        cluster.kernel_changes(22);
        for connection in all {
            cluster.event(
                22,
                ForwardedEntry {
                    connection,
                    state: EntryState::Deleted,
                },
            );
        }
        let new = connection(6, 11);
        cluster.event(21, open(new));
        cluster.event(
            21,
            ForwardedEntry {
                state: EntryState::Ended,
                ..open(all[0])
            },
        );
        cluster.settle();
        let add = KernelChange::Add;
        let remove = KernelChange::Remove(all[0].key());
        assert_eq!(
            cluster.node(22).take_kernel_changes(2),
            [remove, add(new), add(all[1])]
        );
        assert_eq!(
            cluster.node(22).take_kernel_changes(3),
            [add(all[2]), add(all[3]), add(all[4])]
        );
        assert!(!cluster.node(22).has_kernel_change_backlog());
    }

    #[test]
    fn deleted_entries_return_before_a_takeover_renews_any() {
        let mut cluster = Cluster::new(&[21, 22]);
        let one = connection(1, 11);
        cluster.event(21, open(one));
        cluster.kernel_changes(22);
        cluster.hold(22, &[VIP]);
        cluster.event(
            22,
            ForwardedEntry {
                connection: one,
                state: EntryState::Deleted,
            },
        );
        let expected = [
            KernelChange::Add(one),
            KernelChange::AcceptAnySequence(one.key()),
        ];
        assert_eq!(cluster.node(22).take_kernel_changes(2), expected);
    }

    #[test]
    fn an_entry_ends_on_the_holder_and_is_kept_on_the_other_nodes() {
        let mut cluster = Cluster::new(&[21, 22]);
        let one = connection(1, 11);
        cluster.event(21, open(one));
        assert_eq!(cluster.kernel_changes(22), [KernelChange::Add(one)]);
        cluster.event(
            22,
            ForwardedEntry {
                state: EntryState::Expired,
                ..open(one)
            },
        );
        assert_eq!(cluster.kernel_changes(22), [KernelChange::Add(one)]);
        cluster.event(
            21,
            ForwardedEntry {
                state: EntryState::Expired,
                ..open(one)
            },
        );
        assert_eq!(
            cluster.kernel_changes(22),
            [KernelChange::Remove(one.key())]
        );
    }

    #[test]
    fn connections_that_the_holder_has_closed_meanwhile_are_removed_by_its_bulk_sync() {
        let mut cluster = Cluster::new(&[21, 22]);
        let one = connection(1, 11);
        let two = connection(2, 12);
        cluster.event(21, open(one));
        assert_eq!(cluster.kernel_changes(22), [KernelChange::Add(one)]);
        // The holder's forwarder starts again. Its kernel has another connection now.
        cluster.start(21);
        cluster.hold(21, &[VIP]);
        cluster.event(21, open(two));
        let changes = cluster.kernel_changes(22);
        assert_eq!(
            changes,
            [KernelChange::Add(two), KernelChange::Remove(one.key())]
        );
        assert_eq!(cluster.kernel_changes(21), []);
    }

    #[test]
    fn a_new_forwarder_of_the_holder_gets_the_connections_back_that_were_deleted_before_its_start()
    {
        let mut cluster = Cluster::new(&[21, 22, 23]);
        let [deleted, ended, ends_later] = [1, 2, 3].map(|port| connection(port, 11));
        for connection in [deleted, ended, ends_later] {
            cluster.event(21, open(connection));
        }
        cluster.settle();
        cluster.start(21);
        cluster.hold(21, &[VIP]);
        let dump = [
            ForwardedEntry {
                state: EntryState::Ended,
                ..open(ended)
            },
            open(ends_later),
        ];
        let now = cluster.now;
        cluster.node(21).handle_dump_and_list_missing(&dump, now);
        cluster.event(
            21,
            ForwardedEntry {
                state: EntryState::Ended,
                ..open(ends_later)
            },
        );
        assert!(
            cluster
                .kernel_changes(21)
                .contains(&KernelChange::Add(deleted))
        );
        for host in [21, 22, 23] {
            let has = [deleted, ended, ends_later]
                .map(|connection| cluster.node(host).has_connection(&connection));
            assert_eq!(has, [true, false, false], "node {host}");
        }
    }

    #[test]
    fn a_new_forwarder_sends_its_connections_without_a_wait_for_the_next_confirmation() {
        let mut cluster = Cluster::new(&[21, 22]);
        // The other node has just confirmed a change.
        cluster.event(21, open(connection(1, 11)));
        cluster.exchange(8);
        cluster.start(21);
        cluster.hold(21, &[VIP]);
        cluster.event(21, open(connection(2, 11)));
        cluster.exchange(8);
        assert!(cluster.node(22).has_connection(&connection(2, 11)));
    }

    #[test]
    fn connections_that_other_software_translates_are_ignored_also_after_a_reload() {
        let mut cluster = Cluster::new(&[21, 22]);
        let own = connection(1, 11);
        let other = Connection {
            frontend: address(69, 81),
            ..connection(2, 11)
        };
        cluster.event(21, open(own));
        cluster.event(21, open(other));
        assert_eq!(cluster.kernel_changes(22), [KernelChange::Add(own)]);
        // After this reload the only frontend is that of `other`.
        let frontends = || [other.frontend].into();
        assert!(
            cluster.node(22).set_frontends(frontends())
                && !cluster.node(22).set_frontends(frontends())
        );
        assert_eq!(cluster.kernel_changes(22), []);
        cluster.node(21).set_frontends(frontends());
        assert_eq!(
            cluster.kernel_changes(22),
            [KernelChange::Remove(own.key())]
        );
    }

    #[test]
    fn a_standby_that_starts_again_does_not_bring_back_closed_connections() {
        let mut cluster = Cluster::new(&[21, 22, 23]);
        let one = connection(1, 11);
        cluster.event(21, open(one));
        assert_eq!(cluster.kernel_changes(23), [KernelChange::Add(one)]);
        cluster.event(
            21,
            ForwardedEntry {
                state: EntryState::Ended,
                ..open(one)
            },
        );
        assert_eq!(
            cluster.kernel_changes(23),
            [KernelChange::Remove(one.key())]
        );
        // The forwarder of this node did not run when the connection ended.
        cluster.start(22);
        cluster
            .node(22)
            .handle_dump_and_list_missing(&[open(one)], Instant::now());
        assert_eq!(cluster.kernel_changes(23), []);
        assert!(
            cluster
                .kernel_changes(22)
                .contains(&KernelChange::Remove(one.key()))
        );
        assert_eq!(cluster.node(21).counts_by_backend()[0].open, 0);
    }

    #[test]
    fn a_holder_sends_a_young_connection_only_when_it_releases_the_vip() {
        let mut cluster = Cluster::new(&[21, 22]);
        let short = connection(1, 11);
        let young = connection(2, 12);
        cluster.event(21, open(short));
        cluster.event(21, open(young));
        cluster.exchange(2);
        cluster.event(
            21,
            ForwardedEntry {
                state: EntryState::Ended,
                ..open(short)
            },
        );
        assert_eq!(cluster.node(22).take_kernel_changes(usize::MAX), []);
        cluster.hold(21, &[]);
        cluster.exchange(1);
        assert_eq!(
            cluster.node(22).take_kernel_changes(usize::MAX),
            [KernelChange::Add(young)]
        );
        assert_eq!(
            cluster
                .node(21)
                .counts_by_backend()
                .iter()
                .map(|count| count.begun)
                .sum::<u64>(),
            2
        );
    }

    #[test]
    fn a_holder_adds_an_entry_again_that_another_program_has_deleted() {
        let mut cluster = Cluster::new(&[21, 22]);
        let one = connection(1, 11);
        cluster.event(21, open(one));
        assert_eq!(cluster.kernel_changes(22), [KernelChange::Add(one)]);
        // The event of the deletion is lost, and the client has sent another SYN.
        let opening = ForwardedEntry {
            connection: connection(1, 12),
            state: EntryState::Opening,
        };
        assert_eq!(
            cluster
                .node(21)
                .handle_dump_and_list_missing(&[opening], Instant::now()),
            [one]
        );
        cluster.event(
            21,
            ForwardedEntry {
                state: EntryState::Deleted,
                ..open(one)
            },
        );
        assert!(cluster.kernel_changes(21).contains(&KernelChange::Add(one)));
        assert_eq!(cluster.kernel_changes(22), []);
    }

    #[test]
    fn the_bulk_sync_of_a_new_holder_erases_no_connection_that_it_has_missed() {
        let mut cluster = Cluster::new(&[21, 22, 23]);
        let missed = connection(1, 11);
        // The next forwarder of this node starts after the connection, and takes the VIP before its
        // first bulk sync.
        cluster.nodes.remove(&address(22, 0).ip());
        cluster.event(21, open(missed));
        cluster.hold(21, &[]);
        cluster.exchange(2);
        cluster.start(22);
        cluster.hold(22, &[VIP]);
        let changes = cluster.kernel_changes(21);
        assert!(
            changes
                .iter()
                .all(|change| *change == KernelChange::AcceptAnySequence(missed.key()))
        );
        assert!(!changes.is_empty());
        assert_eq!(cluster.kernel_changes(22), [KernelChange::Add(missed)]);
        assert!(cluster.node(23).has_connection(&missed));
    }

    #[test]
    fn a_second_holder_does_not_replace_a_new_connection_of_the_same_client_port() {
        let mut cluster = Cluster::new(&[21, 22]);
        let earlier = connection(1, 11);
        let live = connection(1, 12);
        cluster.hold(22, &[VIP]);
        cluster.event(21, open(earlier));
        cluster.event(22, open(live));
        cluster.hold(21, &[]);
        assert_eq!(cluster.kernel_changes(22), []);
        assert!(cluster.node(21).has_connection(&live));
    }

    fn ended(connection: Connection) -> ForwardedEntry {
        ForwardedEntry {
            connection,
            state: EntryState::Ended,
        }
    }

    #[test]
    fn the_end_of_another_entry_with_the_same_client_port_does_not_end_the_connection() {
        let mut cluster = Cluster::new(&[21, 22]);
        let real = connection(1, 11);
        cluster.event(21, open(real));
        assert_eq!(cluster.kernel_changes(22), [KernelChange::Add(real)]);
        for state in [EntryState::Ended, EntryState::Expired] {
            let connection = connection(1, 12);
            cluster.event(21, ForwardedEntry { connection, state });
        }
        assert_eq!(cluster.kernel_changes(22), []);
    }

    #[test]
    fn an_entry_checks_sequence_numbers_until_another_node_has_held_its_vip() {
        let mut cluster = Cluster::new(&[21, 22]);
        let one = connection(1, 11);
        cluster.event(21, open(one));
        cluster.start(23);
        assert_eq!(cluster.kernel_changes(21), []);
        cluster.hold(22, &[VIP]);
        assert_eq!(
            cluster.kernel_changes(21),
            [KernelChange::AcceptAnySequence(one.key())]
        );
    }

    #[test]
    fn a_holder_learns_of_a_second_one_that_has_yielded_before_their_replication_resumes() {
        let mut cluster = Cluster::new(&[21, 22]);
        let one = connection(1, 11);
        cluster.event(21, open(one));
        cluster.settle();
        for host in [21, 22] {
            cluster.node(host).set_peers(&BTreeSet::new(), || 0);
        }
        cluster.hold(22, &[VIP]);
        assert_eq!(cluster.kernel_changes(21), []);
        cluster.hold(22, &[]);
        for (host, peer) in [(21, 22), (22, 21)] {
            cluster
                .node(host)
                .set_peers(&[address(peer, 0).ip()].into(), || rand_id(host));
        }
        assert_eq!(
            cluster.kernel_changes(21),
            [KernelChange::AcceptAnySequence(one.key())]
        );
    }

    #[test]
    fn only_the_holder_ends_a_connection_and_a_former_one_for_a_moment() {
        let mut cluster = Cluster::new(&[21, 22]);
        let [at_rest, after_move, later, new] = [1, 2, 3, 4].map(|port| connection(port, 11));
        for connection in [at_rest, after_move, later] {
            cluster.event(21, open(connection));
        }
        cluster.kernel_changes(22);
        cluster.event(22, ended(at_rest));
        assert_eq!(cluster.kernel_changes(22), [KernelChange::Add(at_rest)]);
        cluster.hold(21, &[]);
        cluster.hold(22, &[VIP]);
        cluster.event(22, open(new));
        cluster.settle();
        cluster.event(21, ended(after_move));
        cluster.event(21, ended(new));
        cluster.exchange(1000);
        cluster.event(21, ended(later));
        cluster.settle();
        let stay =
            [at_rest, after_move, later, new].map(|one| cluster.node(22).has_connection(&one));
        assert_eq!(stay, [true, false, true, true]);
    }

    #[test]
    fn a_renewed_entry_expires_soon_after_its_end_unless_the_client_uses_its_port_again() {
        let mut cluster = Cluster::new(&[21]);
        let [renewed, used_again, plain] = [1, 2, 3].map(|port| connection(port, 11));
        for connection in [renewed, used_again, plain] {
            cluster.event(21, open(connection));
        }
        cluster.node(21).renew_entry_timeout(renewed.key());
        cluster.node(21).renew_entry_timeout(used_again.key());
        cluster.kernel_changes(21);
        for connection in [renewed, used_again, plain] {
            cluster.event(21, ended(connection));
        }
        cluster.event(21, open(used_again));
        assert_eq!(
            cluster.kernel_changes(21),
            [KernelChange::Expire(renewed.key())]
        );
    }

    #[test]
    fn the_late_end_of_a_connection_leaves_the_next_one_of_its_port_to_the_new_holder() {
        let reused = connection(1, 11);
        let opening = ForwardedEntry {
            state: EntryState::Opening,
            ..open(reused)
        };
        // Test both orders: the new holder reads the kernel's events before the former holder's
        // message, or after it.
        for are_events_first in [true, false] {
            let mut cluster = Cluster::new(&[21, 22]);
            cluster.event(21, open(reused));
            cluster.kernel_changes(22);
            cluster.hold(21, &[]);
            cluster.hold(22, &[VIP]);
            cluster.node(22).take_kernel_changes(usize::MAX);

            let arrives = |cluster: &mut Cluster| {
                let now = cluster.now;
                cluster.node(22).apply_peer_change(
                    address(21, 0).ip(),
                    ConnectionChange::Closed(reused.key()),
                    now,
                );
            };

            if !are_events_first {
                arrives(&mut cluster);
            }
            cluster.event(22, opening);
            cluster.event(22, open(reused));
            if are_events_first {
                cluster.exchange(20);
                arrives(&mut cluster);
            }
            assert_eq!(cluster.node(22).take_kernel_changes(usize::MAX), []);
            assert!(cluster.node(22).has_connection(&reused));
        }
    }

    #[test]
    fn a_node_that_takes_a_vip_during_its_first_bulk_sync_gets_the_rest_when_the_old_holder_continues()
     {
        let mut cluster = Cluster::new(&[21]);
        (1..=5000).for_each(|port| cluster.event(21, open(connection(port, 11))));
        cluster.settle();
        cluster.start(22);
        cluster.exchange(2);
        assert!((1..5000).contains(&cluster.node(22).open.len()));
        let now = cluster.now;
        cluster.node(22).set_peers(&BTreeSet::new(), || 0);
        cluster.node(22).set_held_vips(&[VIP].into(), now);
        cluster.node(21).set_held_vips(&BTreeSet::new(), now);
        cluster
            .node(22)
            .set_peers(&[address(21, 0).ip()].into(), || rand_id(22));
        cluster.settle();
        assert_eq!(
            (
                cluster.node(22).counts_by_backend()[0].open,
                cluster.node(21).open.len()
            ),
            (5000, 5000)
        );
    }

    #[test]
    fn open_connections_are_counted_by_backend() {
        let mut cluster = Cluster::new(&[21, 22]);
        for port in 1..=3 {
            cluster.event(21, open(connection(port, 11 + (port % 2) as u8)));
        }
        // The client reuses its port for a new connection.
        cluster.event(21, open(connection(1, 11)));
        cluster.settle();
        let counts = |node: &ReplicatedConnections| -> Vec<(u64, u64)> {
            node.counts_by_backend()
                .iter()
                .map(|count| (count.open, count.begun))
                .collect()
        };
        assert_eq!(counts(cluster.node(21)), [(2, 2), (1, 2)]);
        assert_eq!(counts(cluster.node(22)), [(2, 0), (1, 0)]);
        assert_eq!(cluster.node(21).unconfirmed_change_count(), 0);
    }

    #[test]
    fn a_connection_is_reported_as_begun_once_and_a_backend_without_connections_is_forgotten() {
        let mut cluster = Cluster::new(&[21]);
        cluster.event(21, open(connection(1, 11)));
        // The client reuses its port, for another backend.
        cluster.event(21, open(connection(1, 12)));
        let node = cluster.node(21);
        assert_eq!(node.counts_by_backend().len(), 2);
        node.reset_new_connection_counts();
        let Connection {
            frontend, backend, ..
        } = connection(1, 12);
        assert_eq!(
            node.counts_by_backend(),
            [BackendConnectionCount {
                frontend,
                backend,
                open: 1,
                begun: 0
            }]
        );
    }

    #[test]
    fn a_new_forwarder_does_not_count_the_connections_of_the_one_before_it() {
        let mut cluster = Cluster::new(&[21]);
        let entries = [1, 2, 3].map(|port| open(connection(port, 11)));
        cluster
            .node(21)
            .handle_dump_and_list_missing(&entries[..2], Instant::now());
        // The second dump has a third connection, whose event was lost.
        cluster
            .node(21)
            .handle_dump_and_list_missing(&entries, Instant::now());
        let count = cluster.node(21).counts_by_backend()[0];
        assert_eq!((count.open, count.begun), (3, 1));
    }
}
