//! This node's copy of all connections of the cluster.
//!
//! Each node has the kernel's entries of all connections, also of those that another node forwards. So a takeover costs no time,
//! however many there are: the kernel has an entry for each packet that arrives. The exception are *young* connections. Many end
//! within milliseconds, so a holder sends a connection only after [`COPY_AGE`], or when it releases the VIP.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use super::backlog::Backlog;
use super::conntrack::{Entry, EntryState};
use super::expiry::Step;
use super::protocol::{Change, Connection, Count, Key, Message};
use super::stream::{Incoming, Outgoing};
use super::table::PORT_RESERVATION;
use chinthe_config::Transport;
use chinthe_core::Transfers;

/// The last changes of a failed holder may have reached only some nodes. So its successor transfers all connections again, after this
/// time, when none of these changes is on its way any more.
pub(super) const SETTLE_TIME: Duration = Duration::from_millis(500);
/// The longest wait for a late forwarder: a taken VIP [settles](Replica::settle) after this time at the latest. Resolvers wait for 5 s.
pub(super) const LONGEST_WAIT: Duration = Duration::from_secs(2);
/// A holder sends a connection to the other nodes at this age.
const COPY_AGE: Duration = Duration::from_millis(30);
/// A peer's transfer can lack the connections of this time before its arrival: they were on their way, or the peer's forwarder was
/// being replaced.
const TRANSFER_LAG: Duration = Duration::from_secs(2);
/// For this time after its start, the forwarder of a holder accepts connections from the other nodes that its kernel lacks.
const RECOVERY_TIME: Duration = Duration::from_secs(5);
/// A new holder reserves the source ports of at most so many UDP sessions. That leaves half of the room to new ones.
const MAX_ADOPTED: usize = 32_768;

/// What the kernel has to change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KernelChange {
    /// Add the entry of this connection, in place of any other with the same key.
    Add(Connection),
    /// Add the entry of a UDP session that has had no answer yet.
    Begin(Connection),
    /// Add the entry of a UDP client on this host whose datagrams another node translates.
    AddUntranslated(Key),
    /// Accept any sequence number. The entry's timeout stays, because the connection may have ended meanwhile.
    AcceptAnySequence(Key),
    /// Accept any sequence number, and restart the entry's timeout.
    Renew(Key),
    /// Report the entry as it is.
    Report(Key),
    /// Keep the entry of an idle UDP session a moment longer, and report a datagram in that time.
    Extend(Key),
    /// Let the entry expire in a moment, and report a datagram until then. The other nodes have to remove their copies before a new
    /// session gets its source port.
    Expire(Key),
    /// Remove the entry.
    Remove(Key),
    /// Let the answers of a removed UDP session reach its client for a moment. The client's datagrams begin another session.
    PassLastAnswers(Connection),
}

impl KernelChange {
    /// The connection that changes.
    pub(super) fn key(&self) -> Key {
        match self {
            Self::Add(connection) | Self::Begin(connection) | Self::PassLastAnswers(connection) => {
                connection.key()
            }
            Self::AddUntranslated(key)
            | Self::AcceptAnySequence(key)
            | Self::Renew(key)
            | Self::Report(key)
            | Self::Extend(key)
            | Self::Expire(key)
            | Self::Remove(key) => *key,
        }
    }
}

/// The connections, and the streams of their changes from and to other nodes.
#[derive(Default)]
pub struct Replica {
    open: HashMap<Key, Known>,
    /// The young connections with their start, the oldest first. Some have ended.
    young: VecDeque<(Instant, Key)>,
    /// By frontend and backend. `open` includes the copies of other nodes' connections.
    counts: BTreeMap<(SocketAddr, SocketAddr), Count>,
    peers: BTreeMap<IpAddr, Peer>,
    /// Where clients connect to the services that the kernel forwards.
    frontends: BTreeSet<(Transport, SocketAddr)>,
    /// The addresses of the VIPs that this node holds.
    held: BTreeSet<IpAddr>,
    /// When this node has last released VIPs, and their addresses.
    released: Option<(Instant, BTreeSet<IpAddr>)>,
    /// See [`settle`](Self::settle).
    settled: BTreeSet<IpAddr>,
    /// When `settled` follows `held` without an answer, and the limit to which a late peer can postpone that.
    settle_at: Option<(Instant, Instant)>,
    /// The peers that have not answered the [request for their last connections](Self::ask_for_connections). `None` before it.
    asked: Option<BTreeSet<IpAddr>>,
    /// When this node transfers its connections again, because it has taken a VIP.
    transfer_at: Option<Instant>,
    /// A holder has begun its first transfer to this node, and no transfer has ended since. If this node has to take a VIP now,
    /// the other nodes have more connections.
    lacks_connections: bool,
    /// When the kernel's first list has arrived. An earlier forwarder has counted the connections in that one.
    listed_at: Option<Instant>,
    recovery: Option<Recovery>,
    /// Counts the steps of transfers.
    progress: u64,
    kernel_changes: Vec<KernelChange>,
    backlog: Backlog,
    /// See [`take_adopted`](Self::take_adopted).
    adopted: Vec<Connection>,
    replies: Vec<(IpAddr, Message)>,
}

/// The first seconds of a forwarder on a holder. No forwarder has seen whether another program removed entries before its start.
struct Recovery {
    until: Instant,
    /// The connections that are known to have ended. The other nodes may still have them.
    ended: HashSet<Key>,
}

/// An open connection.
#[derive(Clone, Copy)]
struct Known {
    connection: Connection,
    /// When this node's kernel has established it; `None` for a copy.
    began: Option<Instant>,
    /// The other nodes don't have it yet.
    is_young: bool,
    /// This node's kernel has reported it as a UDP stream.
    is_stream: bool,
    /// When this node has learned of it.
    stored_at: Instant,
}

impl Known {
    fn new(connection: Connection, began: Option<Instant>, now: Instant) -> Self {
        Self { connection, began, is_young: false, is_stream: false, stored_at: now }
    }

    /// Whether this node's kernel has established the connection so recently that a transfer of that time may lack it.
    fn is_newer_than(&self, transfer: Instant) -> bool {
        self.began.is_some_and(|began| began + TRANSFER_LAG > transfer)
    }
}

struct Peer {
    /// `None` until the peer asks for it.
    outgoing: Option<Outgoing>,
    incoming: Incoming,
    /// The addresses of the VIPs that the peer holds.
    held: BTreeSet<IpAddr>,
    /// When the arriving transfer began, and its connections.
    transferred: Option<(Instant, BTreeSet<Key>)>,
    /// A transfer has arrived.
    is_complete: bool,
    /// The peer waits for this node's last connections.
    has_asked: bool,
}

impl Replica {
    /// Sets the other nodes. `random` returns the ids of their streams.
    pub fn set_peers(&mut self, peers: &BTreeSet<IpAddr>, random: impl Fn() -> u64) {
        self.peers.retain(|peer, _| peers.contains(peer));
        for peer in peers {
            self.peers.entry(*peer).or_insert_with(|| Peer {
                outgoing: None,
                incoming: Incoming::new(random()),
                held: BTreeSet::new(),
                transferred: None,
                is_complete: false,
                has_asked: false,
            });
        }
    }

    /// Sets where clients connect. Returns whether that has changed: the kernel may have connections that are not known yet.
    /// Connections through a removed frontend stay in the holder's kernel until they end, but the other nodes forget them.
    pub fn set_frontends(&mut self, frontends: BTreeSet<(Transport, SocketAddr)>) -> bool {
        if frontends == self.frontends {
            return false;
        }
        // Copies stay until the holder ends them, because its configuration may still have the service.
        let is_removed = |key: &&Key| {
            let frontend = (key.transport, key.frontend);
            self.held.contains(&key.frontend.ip())
                && self.frontends.contains(&frontend)
                && !frontends.contains(&frontend)
        };
        let removed: Vec<Key> = self.open.keys().filter(is_removed).copied().collect();
        for key in removed {
            self.close_everywhere(key);
        }
        self.frontends = frontends;
        true
    }

    /// Sets the addresses of the VIPs that this node holds.
    pub fn set_held(&mut self, held: &BTreeSet<IpAddr>, now: Instant) {
        if *held == self.held {
            return;
        }
        let taken: BTreeSet<IpAddr> = held.difference(&self.held).copied().collect();
        if !taken.is_empty() {
            self.transfer_at = Some(now + SETTLE_TIME);
        }
        if !self.held.is_subset(held) {
            self.send_young(now);
            self.released = Some((now, &self.held - held));
        }
        self.settled.extend(self.held.difference(held));
        self.held.clone_from(held);
        (self.settle_at, self.asked) = (Some((now + SETTLE_TIME, now + LONGEST_WAIT)), None);
        // An earlier forwarder has taken the VIPs of the first task.
        self.settled = if self.listed_at.is_some() { &self.settled - &taken } else { held.clone() };
        self.send_to_peers(&Change::Held(held.clone()));
        // Entries of silent connections have aged while another node forwarded them.
        let taken = self.open.values().filter(|known| taken.contains(&known.connection.frontend.ip()));
        self.backlog.aged.extend(taken.clone().map(|known| known.connection.key()));
        let is_recent = |known: &&Known| now < known.stored_at + PORT_RESERVATION;
        let mut sessions: Vec<&Known> =
            taken.filter(|known| known.connection.transport == Transport::Udp).filter(is_recent).collect();
        sessions.sort_unstable_by_key(|known| known.stored_at);
        self.adopted.extend(sessions.iter().map(|known| known.connection));
        self.adopted.drain(..self.adopted.len().saturating_sub(MAX_ADOPTED));
    }

    /// Asks the peers for their last connections, once after a takeover. The caller has seen a packet for a taken VIP, so the former
    /// holder begins no further connections.
    ///
    /// A peer without a stream probably forwards nothing, unless this forwarder has just started.
    pub(super) fn ask_for_connections(&mut self, now: Instant) {
        if self.asked.is_none() {
            let has_just_started = self.listed_at.is_some_and(|at| now < at + LONGEST_WAIT);
            let peers = self.peers.iter().filter(|(_, peer)| has_just_started || peer.outgoing.is_some());
            self.asked = Some(peers.map(|(address, _)| *address).collect());
            self.send_to_peers(&Change::Held(self.held.clone()));
        }
    }

    /// Returns the *settled* VIPs: those for which this node knows all source ports in use.
    ///
    /// A taken VIP settles when all peers except the `suspects` have [answered](Self::ask_for_connections), or after [`SETTLE_TIME`]. That
    /// time begins when the former holder's forwarder has noticed the move: a flush can block it, and only it knows its young connections.
    ///
    /// A released VIP is settled for that time, or until a peer holds it: its address can still be on this node's interface.
    pub(super) fn settle(&mut self, suspects: &BTreeSet<IpAddr>, now: Instant) -> &BTreeSet<IpAddr> {
        let is_awaited = |peer| self.peers.contains_key(peer) && !suspects.contains(peer);
        if self.asked.as_ref().is_some_and(|asked| !asked.iter().any(is_awaited)) {
            self.settled.extend(&self.held);
        }
        // A suspect may have crashed while it held the VIP.
        let peers = self.peers.iter().filter(|(address, _)| is_awaited(address));
        let claimed: BTreeSet<IpAddr> = peers.flat_map(|(_, peer)| &peer.held).copied().collect();
        self.settled.retain(|vip| self.held.contains(vip) || !claimed.contains(vip));
        if let Some((at, latest)) = &mut self.settle_at
            && !claimed.is_disjoint(&(&self.held - &self.settled))
        {
            *at = (now + SETTLE_TIME).min(*latest);
        }
        if self.settle_at.take_if(|(at, _)| now >= *at).is_some() {
            self.settled.clone_from(&self.held);
        }
        &self.settled
    }

    /// Whether a new holder waits for this node's last connections. The [next messages](Self::due_messages) answer it.
    pub(super) fn is_asked(&self) -> bool {
        self.peers.values().any(|peer| peer.has_asked)
    }

    /// Whether the backlog has deleted entries of UDP sessions.
    pub(super) fn lacks_udp_entries(&self) -> bool {
        !self.backlog.deleted_sessions.is_empty()
    }

    /// Handles the kernel's report of a connection.
    pub fn handle_entry(&mut self, entry: &Entry, now: Instant) {
        let Entry { connection, state } = *entry;
        let key = connection.key();
        let is_held = self.held.contains(&key.frontend.ip());
        match state {
            EntryState::Opening => {}
            EntryState::Open => {
                self.begin(Known { is_young: is_held, ..Known::new(connection, Some(now), now) }, true);
            }
            // The kernel has guessed a backend for a packet that came before the copy.
            _ if !self.has(&connection) => {}
            EntryState::Ended => self.close_everywhere(key),
            // A copy sees no packets, so it expires although its connection continues.
            EntryState::Expired if is_held || self.is_just_released(key, now) => self.close_everywhere(key),
            EntryState::Deleted if key.transport == Transport::Udp => {
                self.backlog.deleted_sessions.push(connection);
            }
            EntryState::Expired | EntryState::Deleted => self.backlog.missing.push_back(connection),
        }
    }

    /// Whether this is a UDP session whose datagrams can still arrive, although this node has released its VIP.
    fn is_just_released(&self, key: Key, now: Instant) -> bool {
        let is_recent = |(at, vips): &(Instant, BTreeSet<IpAddr>)| {
            now < *at + SETTLE_TIME && vips.contains(&key.frontend.ip())
        };
        key.transport == Transport::Udp && self.released.iter().any(is_recent)
    }

    /// Handles the kernel's report of a UDP session that is a stream.
    ///
    /// An unknown one has continued after this node had ended it, and needs copies again. But until the VIP is settled, it can be
    /// a copy that the former holder has just ended.
    pub(super) fn handle_stream(&mut self, entry: &Entry, now: Instant) {
        let vip = entry.connection.frontend.ip();
        let is_own = self.held.contains(&vip) && self.settled.contains(&vip);
        if entry.state != EntryState::Open || is_own || self.is_just_released(entry.connection.key(), now) {
            self.handle_entry(entry, now);
        }
        self.record_stream(&entry.connection);
    }

    /// Whether the next list has to include the connections that have ended.
    pub(super) fn needs_ended(&self) -> bool {
        self.listed_at.is_none() && !self.held.is_empty()
    }

    /// Handles the kernel's list of all connections that have not ended. Returns the connections that it lacks.
    ///
    /// The kernel may have reported the reason meanwhile. So the caller handles the waiting reports, and then each of these
    /// connections as expired or deleted.
    pub fn handle_list(&mut self, entries: &[Entry], now: Instant) -> Vec<Connection> {
        let open = || entries.iter().filter(|entry| entry.state == EntryState::Open);
        if self.needs_ended() {
            let ended = entries.iter().filter(|entry| entry.state == EntryState::Ended);
            let ended = ended.map(|entry| entry.connection.key()).collect();
            self.recovery = Some(Recovery { until: now + RECOVERY_TIME, ended });
        }
        let has_listed = self.listed_at.is_some();
        self.listed_at.get_or_insert(now);
        for Entry { connection, .. } in open() {
            // On a node without the VIP, an earlier forwarder has added the entry.
            let began = self.held.contains(&connection.frontend.ip()).then_some(now);
            self.begin(Known::new(*connection, began, now), has_listed && began.is_some());
        }
        let listed: HashSet<Key> = open().map(|entry| entry.connection.key()).collect();
        self.open.iter().filter(|(key, _)| !listed.contains(key)).map(|(_, known)| known.connection).collect()
    }

    /// Whether this connection is open.
    pub(super) fn has(&self, connection: &Connection) -> bool {
        self.get(connection.key()) == Some(*connection)
    }

    /// The open connection with this key.
    pub(super) fn get(&self, key: Key) -> Option<Connection> {
        self.open.get(&key).map(|known| known.connection)
    }

    /// The number of open connections.
    pub(super) fn open_count(&self) -> usize {
        self.open.len()
    }

    /// All open connections, in no order.
    pub(super) fn connections(&self) -> impl Iterator<Item = Connection> {
        self.open.values().map(|known| known.connection)
    }

    /// Whether the kernel's guess of a connection's backend and source port has to be ignored: the connection is known with other ones, or
    /// a peer may still send its copy to this new forwarder.
    pub(super) fn doubts_guess(&self, connection: &Connection) -> bool {
        match self.open.get(&connection.key()) {
            Some(known) => known.connection != *connection,
            None => self.needs_ended() || self.recovery.is_some(),
        }
    }

    /// Records that a connection is a UDP stream.
    pub(super) fn record_stream(&mut self, connection: &Connection) {
        if let Some(known) = self.open.get_mut(&connection.key()) {
            known.is_stream |= known.connection == *connection;
        }
    }

    /// When this node has learned of a connection, and whether its kernel has ever reported it as a UDP stream.
    pub(super) fn history(&self, key: Key) -> Option<(Instant, bool)> {
        self.open.get(&key).map(|known| (known.stored_at, known.is_stream))
    }

    /// The connection that may use the [source port](Connection::reply_key) of each of these. While an entry is missing, a new client can get its port.
    ///
    /// The newest one keeps it. A TCP backend accepts it only if the older connection has ended, and a new UDP client waits for its
    /// answer. But a UDP stream gets its port back, or the new client would receive the rest of it.
    ///
    /// A holder ends the other UDP sessions of these ports, because the other nodes would add their copies again.
    pub(super) fn choose_port_owners(&mut self, connections: &[Connection]) -> HashMap<Key, Key> {
        let ports: HashSet<Key> = connections.iter().map(Connection::reply_key).collect();
        let mut all: Vec<Known> = self
            .open
            .values()
            .filter(|known| ports.contains(&known.connection.reply_key()))
            .copied()
            .collect();
        all.sort_unstable_by_key(|known| (known.is_stream, known.began, known.stored_at, known.connection));
        let mut owners = HashMap::new();
        for Known { connection, .. } in all {
            let loser = owners.insert(connection.reply_key(), connection.key());
            if let Some(key) =
                loser.filter(|key| key.transport == Transport::Udp && self.held.contains(&key.frontend.ip()))
            {
                self.close_everywhere(key);
            }
        }
        owners
    }

    /// Stores a connection of this node's kernel, unless it is known. `is_new`: no node has counted it yet.
    fn begin(&mut self, known: Known, is_new: bool) {
        let (connection, key) = (known.connection, known.connection.key());
        // Other software on this host translates addresses, too.
        if self.has(&connection) || !self.frontends.contains(&(key.transport, key.frontend)) {
            return;
        }
        self.close_everywhere(key);
        self.insert(known);
        self.count(&connection).begun += u64::from(is_new);
        match known.began.filter(|_| known.is_young) {
            Some(began) => self.young.push_back((began, key)),
            None => self.send_connection(connection),
        }
    }

    /// Sends the young connections that have begun until then.
    fn send_young(&mut self, until: Instant) {
        while let Some((began, key)) = self.young.front().copied().filter(|(began, _)| *began <= until) {
            self.young.pop_front();
            if let Some(known) =
                self.open.get_mut(&key).filter(|known| known.is_young && known.began == Some(began))
            {
                known.is_young = false;
                let connection = known.connection;
                self.send_connection(connection);
            }
        }
    }

    fn send_connection(&mut self, connection: Connection) {
        // The entry misses packets while another node holds the VIP.
        if connection.transport == Transport::Tcp {
            self.kernel_changes.push(KernelChange::AcceptAnySequence(connection.key()));
        }
        self.send_to_peers(&Change::Open(connection));
    }

    /// Handles a message of another node's forwarder.
    pub fn handle_message(&mut self, from: IpAddr, message: Message, now: Instant) {
        match message {
            Message::Start { stream } => self.start_stream(from, stream),
            Message::Next { stream, number } => {
                let Some(peer) = self.peers.get_mut(&from) else { return };
                match peer.outgoing.as_mut().filter(|outgoing| outgoing.stream() == stream) {
                    Some(outgoing) => self.progress += u64::from(outgoing.confirm(number, now)),
                    None => self.replies.push((from, Message::Unknown { stream })),
                }
            }
            Message::Unknown { stream } => {
                if let Some(peer) = self.peers.get_mut(&from) {
                    peer.incoming.restart(stream);
                }
            }
            Message::Changes { stream, number, changes } => {
                let Some(peer) = self.peers.get_mut(&from) else { return };
                let changes = peer.incoming.receive(stream, number, changes);
                self.progress += u64::from(!peer.is_complete && !changes.is_empty());
                for change in changes {
                    self.apply(from, change, now);
                }
            }
        }
    }

    /// Begins a stream to a peer with a transfer.
    fn start_stream(&mut self, to: IpAddr, stream: u64) {
        let Some(peer) = self.peers.get_mut(&to) else { return };
        if peer.outgoing.as_ref().is_none_or(|outgoing| outgoing.stream() != stream) {
            let outgoing = peer.outgoing.insert(Outgoing::new(stream, transfer(&self.held, &self.open)));
            if self.asked.as_ref().is_some_and(|asked| asked.contains(&to)) {
                outgoing.add(Change::Held(self.held.clone()));
            }
            // The peer has probably started again. It sends no connection until this node has asked for a new stream.
            peer.incoming.confirm_now();
        }
    }

    /// Whether this node or a peer that has sent its connections holds the VIP with this address. The holder's list counts.
    fn is_known_by_holder(&self, vip: IpAddr) -> bool {
        self.held.contains(&vip) && !self.lacks_connections
            || self.peers.values().any(|peer| peer.is_complete && peer.held.contains(&vip))
    }

    fn apply(&mut self, from: IpAddr, change: Change, now: Instant) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        match change {
            Change::Held(held) => {
                peer.has_asked |= !held.is_empty() && held == peer.held;
                peer.held = held;
            }
            Change::Begin => {
                peer.transferred = Some((now, BTreeSet::new()));
                self.lacks_connections |= !peer.is_complete && !peer.held.is_empty() && self.held.is_empty();
            }
            Change::Open(connection) => {
                let (key, vip) = (connection.key(), connection.frontend.ip());
                let transfer = peer.transferred.as_mut().map(|(began, keys)| {
                    keys.insert(key);
                    *began
                });
                // The connection may have ended while the peer's forwarder did not run.
                if transfer.is_some() && !peer.held.contains(&vip) && self.is_known_by_holder(vip) {
                    return self.recover(connection, now);
                }
                let is_held = self.held.contains(&vip);
                let stays = |known: &Known| {
                    known.connection == connection
                        || transfer.or(is_held.then_some(now)).is_some_and(|at| known.is_newer_than(at))
                };
                if !self.open.get(&key).is_some_and(stays) {
                    self.insert(Known::new(connection, None, now));
                    self.kernel_changes.push(KernelChange::Add(connection));
                    if is_held && key.transport == Transport::Udp && self.adopted.len() < MAX_ADOPTED {
                        self.adopted.push(connection);
                    }
                    if is_held && transfer.is_none() {
                        // This node's last transfer may have removed the connection from a third node.
                        self.transfer_at.get_or_insert(now + SETTLE_TIME);
                    }
                }
            }
            Change::Closed(key) => self.remove_copy(key),
            Change::Complete => {
                let Some((began, transferred)) = peer.transferred.take() else {
                    return self.asked.iter_mut().for_each(|asked| _ = asked.remove(&from));
                };
                peer.is_complete = true;
                if std::mem::take(&mut self.lacks_connections) && !self.held.is_empty() {
                    // Its earlier transfers have removed the missing connections from the other nodes.
                    self.transfer_at.get_or_insert(now);
                }
                let is_absent = |key: &Key| {
                    let ip = key.frontend.ip();
                    peer.held.contains(&ip) && !self.held.contains(&ip) && !transferred.contains(key)
                };
                let mut absent: Vec<Known> =
                    self.open.iter().filter(|(key, _)| is_absent(key)).map(|(_, known)| *known).collect();
                // The simulator needs the same order in each run.
                absent.sort_unstable_by_key(|known| known.connection);
                for known in absent {
                    if known.is_newer_than(began) {
                        self.send_to_peers(&Change::Open(known.connection));
                    } else {
                        self.remove_copy(known.connection.key());
                    }
                }
            }
        }
    }

    /// Adds a connection that was lost in this holder's kernel before the forwarder started.
    pub(super) fn recover(&mut self, connection: Connection, now: Instant) {
        let key = connection.key();
        let is_lost = self.recovery.as_ref().is_some_and(|recovery| !recovery.ended.contains(&key));
        if is_lost && self.held.contains(&key.frontend.ip()) && !self.open.contains_key(&key) {
            self.insert(Known::new(connection, None, now));
            self.kernel_changes.push(KernelChange::Add(connection));
            // This node's transfer may have removed it from the other nodes.
            self.send_to_peers(&Change::Open(connection));
        }
    }

    /// Adds a connection whose entry was deleted before the first list, as if that list had it. No peer has got a transfer yet.
    pub(super) fn restore(&mut self, connection: Connection, now: Instant) {
        let key = connection.key();
        let has_ended = self.recovery.as_ref().is_some_and(|recovery| recovery.ended.contains(&key));
        if !has_ended
            && !self.open.contains_key(&key)
            && self.frontends.contains(&(key.transport, key.frontend))
        {
            self.insert(Known::new(connection, self.held.contains(&key.frontend.ip()).then_some(now), now));
            self.backlog.missing.push_back(connection);
        }
    }

    /// The messages to send now.
    pub fn due_messages(&mut self, now: Instant) -> Vec<(IpAddr, Message)> {
        self.recovery.take_if(|recovery| now >= recovery.until);
        if let Some(until) = now.checked_sub(if self.is_asked() { Duration::ZERO } else { COPY_AGE }) {
            self.send_young(until);
        }
        if self.transfer_at.take_if(|at| now >= *at).is_some() && !self.held.is_empty() {
            let changes = transfer(&self.held, &self.open);
            for outgoing in self.peers.values_mut().filter_map(|peer| peer.outgoing.as_mut()) {
                outgoing.add_transfer(&changes);
            }
        }
        let mut messages = std::mem::take(&mut self.replies);
        for (address, peer) in &mut self.peers {
            messages.extend(peer.incoming.due(now).map(|message| (*address, message)));
            let has_asked = std::mem::take(&mut peer.has_asked);
            if let Some(outgoing) = &mut peer.outgoing {
                if has_asked {
                    outgoing.add(Change::Complete);
                }
                messages.extend(outgoing.due(now).into_iter().map(|message| (*address, message)));
            }
            // The peer gets a transfer instead.
            if peer.outgoing.as_ref().is_some_and(Outgoing::is_too_long) {
                peer.outgoing = None;
            }
        }
        messages
    }

    /// What the kernel has to change since the last call, and up to `count` changes of the backlog.
    pub fn take_kernel_changes(&mut self, count: usize) -> Vec<KernelChange> {
        let mut changes = std::mem::take(&mut self.kernel_changes);
        let waiting = self.backlog.take(count);
        // The connection may have ended meanwhile.
        changes.extend(waiting.into_iter().filter(|change| match change {
            KernelChange::Add(connection) => self.has(connection),
            other => self.open.contains_key(&other.key()),
        }));
        changes
    }

    /// Whether changes or adopted sessions are left for later calls.
    pub(super) fn has_backlog(&self) -> bool {
        !self.backlog.is_empty() || !self.adopted.is_empty()
    }

    /// Up to `count` UDP sessions that this node has taken over from another holder. The first calls return the newest ones, which most
    /// likely wait for an answer.
    pub(super) fn take_adopted(&mut self, count: usize) -> Vec<Connection> {
        self.adopted.split_off(self.adopted.len().saturating_sub(count))
    }

    /// With which peers all connections are exchanged.
    pub fn transfers(&self, now: Instant) -> Transfers {
        let select = |is_selected: &dyn Fn(&Peer) -> bool| {
            self.peers.iter().filter(|(_, peer)| is_selected(peer)).map(|(address, _)| *address).collect()
        };
        Transfers {
            received: select(&|peer| peer.is_complete),
            confirmed: select(&|peer| peer.outgoing.as_ref().is_some_and(|stream| stream.is_up_to_date(now))),
            progress: self.progress,
        }
    }

    /// The time until the slowest peer confirms a change.
    pub(super) fn delay(&self, now: Instant) -> Duration {
        let streams = self.peers.values().filter_map(|peer| peer.outgoing.as_ref());
        streams.map(|stream| stream.delay(now)).max().unwrap_or_default()
    }

    /// Removes all connections from this node's kernel. The other nodes keep them.
    pub(super) fn remove_all(&mut self) {
        // This replaces the waiting changes, which could add entries again.
        self.kernel_changes = self.open.drain().map(|(key, _)| KernelChange::Remove(key)).collect();
        self.counts.clear();
    }

    /// The number of changes that the slowest peer has not confirmed.
    pub(super) fn unconfirmed(&self) -> usize {
        let peers = self.peers.values().filter_map(|peer| peer.outgoing.as_ref());
        peers.map(Outgoing::unconfirmed).max().unwrap_or(0)
    }

    /// Whether a connection may still be young.
    pub(super) fn has_young(&self) -> bool {
        !self.young.is_empty()
    }

    pub(super) fn counts(&self) -> Vec<Count> {
        self.counts.values().copied().collect()
    }

    /// The daemon has got the [`counts`](Self::counts). Only those with open connections stay, because a backend's name can have
    /// new addresses again and again.
    pub(super) fn restart_counts(&mut self) {
        self.counts.retain(|_, count| count.open > 0);
        self.counts.values_mut().for_each(|count| count.begun = 0);
    }

    /// Replaces the connection with the same client and frontend.
    fn insert(&mut self, known: Known) {
        if let Some(before) = self.open.insert(known.connection.key(), known) {
            self.count(&before.connection).open -= 1;
        }
        self.count(&known.connection).open += 1;
    }

    /// Removes an entry from the kernel, and ends its connection on all nodes. `forwarded` is the entry's connection, if it has one.
    pub(super) fn end(&mut self, key: Key, forwarded: Option<Connection>) {
        self.kernel_changes.push(KernelChange::Remove(key));
        let session = forwarded.filter(|_| key.transport == Transport::Udp);
        self.kernel_changes.extend(session.map(KernelChange::PassLastAnswers));
        self.close_everywhere(key);
    }

    /// Carries out a step towards the end of an idle UDP session.
    pub(super) fn take_step(&mut self, key: Key, step: Step) {
        match step {
            Step::Extend => {
                self.kernel_changes.extend([KernelChange::Report(key), KernelChange::Extend(key)]);
            }
            Step::Renew => self.renew(key),
            Step::End => self.close_everywhere(key),
        }
    }

    /// Restarts the timeout of an open connection's entry.
    pub(super) fn renew(&mut self, key: Key) {
        if self.open.contains_key(&key) {
            self.kernel_changes.push(KernelChange::Renew(key));
        }
    }

    /// A connection of this node has ended.
    fn close_everywhere(&mut self, key: Key) {
        if let Some(known) = self.open.remove(&key) {
            self.count(&known.connection).open -= 1;
            if !known.is_young {
                self.recovery.iter_mut().for_each(|recovery| _ = recovery.ended.insert(key));
                self.send_to_peers(&Change::Closed(key));
            }
        }
    }

    /// A connection of another node has ended. If the client's port has a young one here, that is a later connection.
    fn remove_copy(&mut self, key: Key) {
        if let Some(known) = self.open.get(&key).copied().filter(|known| !known.is_young) {
            self.open.remove(&key);
            self.count(&known.connection).open -= 1;
            self.kernel_changes.push(KernelChange::Remove(key));
        }
    }

    fn count(&mut self, &Connection { frontend, backend, .. }: &Connection) -> &mut Count {
        self.counts.entry((frontend, backend)).or_insert(Count { frontend, backend, open: 0, begun: 0 })
    }

    fn send_to_peers(&mut self, change: &Change) {
        for outgoing in self.peers.values_mut().filter_map(|peer| peer.outgoing.as_mut()) {
            outgoing.add(change.clone());
        }
    }
}

/// The changes that give a peer all connections.
fn transfer(held: &BTreeSet<IpAddr>, open: &HashMap<Key, Known>) -> Vec<Change> {
    let mut connections: Vec<Connection> =
        open.values().filter(|known| !known.is_young).map(|known| known.connection).collect();
    // The simulator needs the same order in each run.
    connections.sort_unstable();
    let connections = connections.into_iter().map(Change::Open);
    [Change::Held(held.clone()), Change::Begin]
        .into_iter()
        .chain(connections)
        .chain([Change::Complete])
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
            transport: Transport::Tcp,
            client: address(1, port),
            frontend: SocketAddr::new(VIP, 80),
            backend: address(backend, 80),
            source_port: port,
        }
    }

    /// Some nodes, whose messages all arrive.
    struct Cluster {
        nodes: BTreeMap<IpAddr, Replica>,
        now: Instant,
    }

    impl Cluster {
        /// Nodes with these last bytes of their addresses. The first one holds the VIP.
        fn new(hosts: &[u8]) -> Self {
            let mut cluster = Self { nodes: BTreeMap::new(), now: Instant::now() };
            for host in hosts {
                cluster.start(*host);
            }
            cluster.hold(hosts[0], &[VIP]);
            cluster.settle();
            cluster
        }

        fn start(&mut self, host: u8) {
            let mut node = Replica::default();
            node.set_frontends(
                [Transport::Tcp, Transport::Udp].map(|kind| (kind, SocketAddr::new(VIP, 80))).into(),
            );
            self.nodes.insert(address(host, 0).ip(), node);
            let all: BTreeSet<IpAddr> = self.nodes.keys().copied().collect();
            for (ip, node) in &mut self.nodes {
                let others = all.iter().filter(|other| *other != ip).copied().collect();
                node.set_peers(&others, || rand_id(host));
            }
        }

        fn node(&mut self, host: u8) -> &mut Replica {
            self.nodes.get_mut(&address(host, 0).ip()).expect("the node runs")
        }

        fn report(&mut self, host: u8, entry: Entry) {
            let now = self.now;
            self.node(host).handle_entry(&entry, now);
        }

        fn hold(&mut self, host: u8, vips: &[IpAddr]) {
            let now = self.now;
            self.node(host).set_held(&vips.iter().copied().collect(), now);
        }

        fn settle(&mut self) {
            self.exchange(500);
        }

        fn exchange(&mut self, rounds: usize) {
            for _ in 0..rounds {
                self.now += Duration::from_millis(5);
                let mut messages = Vec::new();
                for (from, node) in &mut self.nodes {
                    let due = node.due_messages(self.now).into_iter();
                    messages.extend(due.map(|(to, message)| (*from, to, message)));
                }
                for (from, to, message) in messages {
                    if let Some(node) = self.nodes.get_mut(&to) {
                        node.handle_message(from, message, self.now);
                    }
                }
            }
        }

        /// What the node tells its kernel, in an order of its own.
        fn kernel_changes(&mut self, host: u8) -> Vec<KernelChange> {
            self.settle();
            let mut changes = self.node(host).take_kernel_changes(usize::MAX);
            changes.sort_by_key(|change| format!("{change:?}"));
            changes
        }
    }

    /// Differs between the starts of one node.
    fn rand_id(host: u8) -> u64 {
        use std::sync::atomic::{AtomicU64, Ordering};
        static NEXT: AtomicU64 = AtomicU64::new(0);
        NEXT.fetch_add(256, Ordering::Relaxed) + u64::from(host)
    }

    fn open(connection: Connection) -> Entry {
        Entry { connection, state: EntryState::Open }
    }

    #[test]
    fn each_node_has_the_entries_of_all_open_connections() {
        let mut cluster = Cluster::new(&[21, 22, 23]);
        let (one, two) = (connection(1, 11), connection(2, 12));
        cluster.report(21, open(one));
        cluster.report(21, open(two));
        for other in [22, 23] {
            assert_eq!(cluster.kernel_changes(other), [KernelChange::Add(one), KernelChange::Add(two)]);
        }
        cluster.report(21, Entry { state: EntryState::Ended, ..open(one) });
        assert_eq!(cluster.kernel_changes(22), [KernelChange::Remove(one.key())]);
        cluster.start(24);
        assert_eq!(cluster.node(24).transfers(Instant::now()).received.len(), 0);
        assert_eq!(cluster.kernel_changes(24), [KernelChange::Add(two)]);
        assert_eq!(cluster.node(24).transfers(Instant::now()).received.len(), 3);
    }

    #[test]
    fn a_new_holder_adopts_the_latest_udp_sessions_newest_first_and_also_those_that_arrive_late() {
        let mut cluster = Cluster::new(&[21, 22]);
        let all: Vec<Connection> = (1..=20)
            .rev()
            .map(|port| Connection { transport: Transport::Udp, ..connection(port, 11) })
            .collect();
        cluster.report(21, open(connection(1, 11)));
        cluster.report(21, open(Connection { transport: Transport::Udp, ..connection(100, 11) }));
        cluster.settle();
        cluster.now += PORT_RESERVATION;
        for connection in &all[..19] {
            cluster.report(21, open(*connection));
            cluster.exchange(1);
        }
        cluster.settle();
        assert_eq!(cluster.node(22).take_adopted(15), []);
        cluster.report(21, open(all[19]));
        cluster.hold(21, &[]);
        cluster.hold(22, &[VIP]);
        cluster.settle();
        assert_eq!(cluster.node(22).take_adopted(15), all[5..]);
        assert_eq!(cluster.node(22).take_adopted(15), all[..5]);
    }

    #[test]
    fn a_taken_vip_settles_with_the_former_holders_last_connection_unless_that_node_is_suspect_or_too_late() {
        let (mut cluster, late) = (Cluster::new(&[21, 22, 23]), connection(1, 11));
        let (none, former) = (BTreeSet::new(), BTreeSet::from([address(21, 0).ip()]));
        cluster.node(22).handle_list(&[], Instant::now());
        let take = |cluster: &mut Cluster| {
            cluster.hold(22, &[]);
            cluster.hold(22, &[VIP]);
            cluster.exchange(3);
            cluster.now
        };
        cluster.hold(21, &[]);
        let now = take(&mut cluster);
        cluster.node(22).ask_for_connections(now);
        cluster.exchange(1);
        cluster.report(21, open(late));
        assert_eq!(cluster.node(22).settle(&none, now).len(), 0);
        cluster.exchange(1);
        assert!(cluster.node(22).settle(&none, now).contains(&VIP) && cluster.node(22).has(&late));

        cluster.hold(22, &[]);
        assert!(cluster.node(22).settle(&none, now).contains(&VIP));
        cluster.hold(23, &[VIP]);
        cluster.exchange(2);
        assert_eq!(cluster.node(22).settle(&none, now).len(), 0);
        cluster.hold(23, &[]);

        cluster.nodes.remove(&address(21, 0).ip());
        for (suspects, wait) in [(&former, Duration::ZERO), (&none, SETTLE_TIME)] {
            let now = take(&mut cluster);
            cluster.node(22).ask_for_connections(now);
            cluster.exchange(2);
            assert_eq!(cluster.node(22).settle(&none, now).len(), 0);
            assert!(cluster.node(22).settle(suspects, now + wait).contains(&VIP));
        }
    }

    #[test]
    fn a_new_holder_waits_longer_for_a_former_holder_whose_forwarder_has_not_noticed_the_move() {
        let (none, former) = (BTreeSet::new(), BTreeSet::from([address(21, 0).ip()]));
        let tenth = Duration::from_millis(100);
        for (suspects, release, expected) in
            [(&none, 0, 5), (&none, 8, 12), (&none, 18, 20), (&none, 30, 20), (&former, 30, 5)]
        {
            let mut cluster = Cluster::new(&[21, 22]);
            cluster.node(22).handle_list(&[], Instant::now());
            cluster.hold(22, &[VIP]);
            let start = cluster.now;
            let settled_after = (0..30).find(|tenths| {
                if *tenths == release {
                    cluster.hold(21, &[]);
                    cluster.exchange(2);
                }
                cluster.node(22).settle(suspects, start + tenth * *tenths).contains(&VIP)
            });
            assert_eq!(settled_after, Some(expected), "released after {release} tenths of a second");
        }
    }

    #[test]
    fn a_released_vip_stays_settled_although_a_crashed_peer_has_held_it() {
        let mut cluster = Cluster::new(&[21, 22]);
        let crashed = BTreeSet::from([address(21, 0).ip()]);
        cluster.node(22).handle_list(&[], Instant::now());
        cluster.hold(22, &[VIP]);
        cluster.hold(22, &[]);
        let now = cluster.now;
        assert!(cluster.node(22).settle(&crashed, now).contains(&VIP));
        assert!(cluster.node(22).settle(&BTreeSet::new(), now).is_empty());
    }

    #[test]
    fn a_forwarder_that_has_just_started_waits_for_the_connections_that_it_has_missed() {
        let (mut cluster, missed, none) = (Cluster::new(&[21, 22]), connection(1, 11), BTreeSet::new());
        cluster.start(22);
        cluster.report(21, open(missed));
        cluster.hold(21, &[]);
        let now = cluster.now;
        cluster.node(22).handle_list(&[], now);
        cluster.hold(22, &[VIP]);
        cluster.node(22).ask_for_connections(now);
        let has_settled = (0..10).any(|_| {
            cluster.exchange(1);
            cluster.node(22).settle(&none, now).contains(&VIP)
        });
        assert!(has_settled && cluster.node(22).has(&missed));
    }

    #[test]
    fn deleted_entries_return_some_at_a_time_unless_their_connections_have_ended() {
        let mut cluster = Cluster::new(&[21, 22]);
        let all = [1, 2, 3, 4, 5].map(|port| connection(port, 11));
        for connection in all {
            cluster.report(21, open(connection));
        }
        cluster.kernel_changes(22);
        for connection in all {
            cluster.report(22, Entry { connection, state: EntryState::Deleted });
        }
        let new = connection(6, 11);
        cluster.report(21, open(new));
        cluster.report(21, Entry { state: EntryState::Ended, ..open(all[0]) });
        cluster.settle();
        let (add, remove) = (KernelChange::Add, KernelChange::Remove(all[0].key()));
        assert_eq!(cluster.node(22).take_kernel_changes(2), [remove, add(new), add(all[1])]);
        assert_eq!(cluster.node(22).take_kernel_changes(3), [add(all[2]), add(all[3]), add(all[4])]);
        assert!(!cluster.node(22).has_backlog());
    }

    #[test]
    fn deleted_entries_of_udp_and_tcp_return_in_turn_and_before_a_takeover_renews_any() {
        let mut cluster = Cluster::new(&[21, 22]);
        let tcp = [1, 2].map(|port| connection(port, 11));
        let udp = [3, 4, 5].map(|port| Connection { transport: Transport::Udp, ..connection(port, 11) });
        let all = [&tcp[..], &udp].concat();
        for connection in &all {
            cluster.report(21, open(*connection));
        }
        cluster.kernel_changes(22);
        cluster.hold(22, &[VIP]);
        for connection in all {
            cluster.report(22, Entry { connection, state: EntryState::Deleted });
        }
        let node = cluster.node(22);
        assert_eq!(node.take_kernel_changes(4), [udp[2], tcp[0], udp[1], tcp[1]].map(KernelChange::Add));
        assert!(node.lacks_udp_entries());
        assert_eq!(node.take_kernel_changes(1), [KernelChange::Add(udp[0])]);
        assert!(!node.lacks_udp_entries() && node.has_backlog());
    }

    #[test]
    fn a_udp_session_that_has_lost_its_source_port_ends_on_all_nodes() {
        let mut cluster = Cluster::new(&[21, 22]);
        let [idle, new] = [1, 2].map(|port| Connection {
            transport: Transport::Udp,
            source_port: 1,
            ..connection(port, 11)
        });
        for session in [idle, new] {
            cluster.report(21, open(session));
            cluster.settle();
        }
        for (host, is_kept) in [(22, true), (21, false)] {
            assert_eq!(cluster.node(host).choose_port_owners(&[idle])[&idle.reply_key()], new.key());
            cluster.settle();
            assert_eq!([idle, new].map(|session| cluster.node(22).has(&session)), [is_kept, true]);
        }
    }

    #[test]
    fn an_entry_ends_on_the_holder_and_is_kept_on_the_other_nodes() {
        let mut cluster = Cluster::new(&[21, 22]);
        let one = connection(1, 11);
        cluster.report(21, open(one));
        assert_eq!(cluster.kernel_changes(22), [KernelChange::Add(one)]);
        cluster.report(22, Entry { state: EntryState::Expired, ..open(one) });
        assert_eq!(cluster.kernel_changes(22), [KernelChange::Add(one)]);
        cluster.report(21, Entry { state: EntryState::Expired, ..open(one) });
        assert_eq!(cluster.kernel_changes(22), [KernelChange::Remove(one.key())]);
    }

    #[test]
    fn a_udp_session_that_expires_right_after_the_release_ends_but_no_later_one() {
        let mut cluster = Cluster::new(&[21, 22]);
        let [early, late] =
            [1, 2].map(|port| Connection { transport: Transport::Udp, ..connection(port, 11) });
        cluster.report(21, open(early));
        cluster.report(21, open(late));
        cluster.settle();
        cluster.hold(21, &[]);
        cluster.hold(22, &[VIP]);
        for session in [early, late] {
            cluster.report(21, Entry { state: EntryState::Expired, ..open(session) });
            cluster.settle();
        }
        for host in [21, 22] {
            assert_eq!([early, late].map(|session| cluster.node(host).has(&session)), [false, true]);
        }
    }

    #[test]
    fn a_session_that_continues_after_its_early_end_gets_copies_again_but_an_outdated_copy_does_not() {
        let mut cluster = Cluster::new(&[21, 22]);
        let session = Connection { transport: Transport::Udp, ..connection(1, 11) };
        let is_known_after_report = |cluster: &mut Cluster, host| {
            let now = cluster.now;
            cluster.node(host).handle_stream(&open(session), now);
            cluster.settle();
            [21, 22].map(|host| cluster.node(host).has(&session))
        };
        cluster.report(21, open(session));
        cluster.settle();
        let now = cluster.now;
        cluster.node(22).handle_list(&[open(session)], now);
        cluster.node(21).take_step(session.key(), Step::End);
        assert_eq!(is_known_after_report(&mut cluster, 21), [true; 2]);

        cluster.report(21, Entry { state: EntryState::Expired, ..open(session) });
        cluster.hold(21, &[]);
        cluster.hold(22, &[VIP]);
        cluster.exchange(2);
        assert_eq!(is_known_after_report(&mut cluster, 22), [false; 2]);

        // The datagram has passed the former holder just before the move.
        cluster.hold(22, &[]);
        cluster.hold(21, &[VIP]);
        cluster.exchange(2);
        assert_eq!(is_known_after_report(&mut cluster, 22), [true; 2]);
    }

    #[test]
    fn connections_that_the_holder_has_closed_meanwhile_are_removed_by_its_transfer() {
        let mut cluster = Cluster::new(&[21, 22]);
        let (one, two) = (connection(1, 11), connection(2, 12));
        cluster.report(21, open(one));
        assert_eq!(cluster.kernel_changes(22), [KernelChange::Add(one)]);
        // The holder's forwarder starts again. Its kernel has another connection now.
        cluster.start(21);
        cluster.hold(21, &[VIP]);
        cluster.report(21, open(two));
        let changes = cluster.kernel_changes(22);
        assert_eq!(changes, [KernelChange::Add(two), KernelChange::Remove(one.key())]);
        assert_eq!(cluster.kernel_changes(21), [KernelChange::AcceptAnySequence(two.key())]);
    }

    #[test]
    fn a_new_forwarder_of_the_holder_gets_the_connections_back_that_were_deleted_before_its_start() {
        let mut cluster = Cluster::new(&[21, 22, 23]);
        let [deleted, ended, ends_later] = [1, 2, 3].map(|port| connection(port, 11));
        for connection in [deleted, ended, ends_later] {
            cluster.report(21, open(connection));
        }
        cluster.settle();
        cluster.start(21);
        cluster.hold(21, &[VIP]);
        let (list, now) =
            ([Entry { state: EntryState::Ended, ..open(ended) }, open(ends_later)], cluster.now);
        cluster.node(21).handle_list(&list, now);
        cluster.report(21, Entry { state: EntryState::Ended, ..open(ends_later) });
        assert!(cluster.kernel_changes(21).contains(&KernelChange::Add(deleted)));
        for host in [21, 22, 23] {
            let has = [deleted, ended, ends_later].map(|connection| cluster.node(host).has(&connection));
            assert_eq!(has, [true, false, false], "node {host}");
        }
    }

    #[test]
    fn a_new_forwarder_sends_its_connections_without_a_wait_for_the_next_confirmation() {
        let mut cluster = Cluster::new(&[21, 22]);
        // The other node has just confirmed a change.
        cluster.report(21, open(connection(1, 11)));
        cluster.exchange(8);
        cluster.start(21);
        cluster.hold(21, &[VIP]);
        cluster.report(21, open(connection(2, 11)));
        cluster.exchange(8);
        assert!(cluster.node(22).has(&connection(2, 11)));
    }

    #[test]
    fn connections_that_other_software_translates_are_ignored_also_after_a_reload() {
        let mut cluster = Cluster::new(&[21, 22]);
        let (own, other) = (connection(1, 11), Connection { frontend: address(69, 81), ..connection(2, 11) });
        cluster.report(21, open(own));
        cluster.report(21, open(other));
        assert_eq!(cluster.kernel_changes(22), [KernelChange::Add(own)]);
        // From now on the kernel forwards only the other one.
        let frontends = || [(other.transport, other.frontend)].into();
        assert!(cluster.node(22).set_frontends(frontends()) && !cluster.node(22).set_frontends(frontends()));
        assert_eq!(cluster.kernel_changes(22), []);
        cluster.node(21).set_frontends(frontends());
        assert_eq!(cluster.kernel_changes(22), [KernelChange::Remove(own.key())]);
    }

    #[test]
    fn a_standby_that_starts_again_does_not_bring_back_closed_connections() {
        let mut cluster = Cluster::new(&[21, 22, 23]);
        let one = connection(1, 11);
        cluster.report(21, open(one));
        assert_eq!(cluster.kernel_changes(23), [KernelChange::Add(one)]);
        cluster.report(21, Entry { state: EntryState::Ended, ..open(one) });
        assert_eq!(cluster.kernel_changes(23), [KernelChange::Remove(one.key())]);
        // The forwarder of this node did not run when the connection ended.
        cluster.start(22);
        cluster.node(22).handle_list(&[open(one)], Instant::now());
        assert_eq!(cluster.kernel_changes(23), []);
        assert!(cluster.kernel_changes(22).contains(&KernelChange::Remove(one.key())));
        assert_eq!(cluster.node(21).counts()[0].open, 0);
    }

    #[test]
    fn a_holder_sends_a_young_connection_only_when_it_releases_the_vip() {
        let mut cluster = Cluster::new(&[21, 22]);
        let (short, young) = (connection(1, 11), connection(2, 12));
        cluster.report(21, open(short));
        cluster.report(21, open(young));
        cluster.exchange(2);
        cluster.report(21, Entry { state: EntryState::Ended, ..open(short) });
        assert_eq!(cluster.node(22).take_kernel_changes(usize::MAX), []);
        cluster.hold(21, &[]);
        cluster.exchange(1);
        assert_eq!(cluster.node(22).take_kernel_changes(usize::MAX), [KernelChange::Add(young)]);
        assert_eq!(cluster.node(21).counts().iter().map(|count| count.begun).sum::<u64>(), 2);
    }

    #[test]
    fn a_holder_adds_an_entry_again_that_another_program_has_deleted() {
        let mut cluster = Cluster::new(&[21, 22]);
        let one = connection(1, 11);
        cluster.report(21, open(one));
        assert_eq!(cluster.kernel_changes(22), [KernelChange::Add(one)]);
        // The report is lost, and the kernel has guessed a backend for the client's next packet.
        let guessed = Entry { connection: connection(1, 12), state: EntryState::Opening };
        assert_eq!(cluster.node(21).handle_list(&[guessed], Instant::now()), [one]);
        cluster.report(21, Entry { state: EntryState::Deleted, ..open(one) });
        assert!(cluster.kernel_changes(21).contains(&KernelChange::Add(one)));
        assert_eq!(cluster.kernel_changes(22), []);
    }

    #[test]
    fn the_transfer_of_a_new_holder_erases_no_connection_that_it_has_missed() {
        let mut cluster = Cluster::new(&[21, 22, 23]);
        let missed = connection(1, 11);
        // The next forwarder of this node starts after the connection, and takes the VIP before its first transfer.
        cluster.nodes.remove(&address(22, 0).ip());
        cluster.report(21, open(missed));
        cluster.hold(21, &[]);
        cluster.exchange(2);
        cluster.start(22);
        cluster.hold(22, &[VIP]);
        assert_eq!(cluster.kernel_changes(21), [KernelChange::AcceptAnySequence(missed.key())]);
        assert_eq!(cluster.kernel_changes(22), [KernelChange::Add(missed)]);
        assert!(cluster.node(23).has(&missed));
    }

    #[test]
    fn a_second_holder_does_not_replace_a_new_connection_of_the_same_client_port() {
        let mut cluster = Cluster::new(&[21, 22]);
        let (earlier, live) = (connection(1, 11), connection(1, 12));
        cluster.hold(22, &[VIP]);
        cluster.report(21, open(earlier));
        cluster.report(22, open(live));
        cluster.hold(21, &[]);
        assert_eq!(cluster.kernel_changes(22), [KernelChange::AcceptAnySequence(live.key())]);
        assert!(cluster.node(21).has(&live));
    }

    #[test]
    fn the_end_of_an_entry_with_a_guessed_backend_does_not_end_the_connection() {
        let mut cluster = Cluster::new(&[21, 22]);
        let (real, guessed) = (connection(1, 11), connection(1, 12));
        cluster.report(22, open(real));
        assert_eq!(cluster.kernel_changes(21), [KernelChange::Add(real)]);
        for state in [EntryState::Ended, EntryState::Expired] {
            cluster.report(21, Entry { connection: guessed, state });
        }
        assert_eq!(cluster.kernel_changes(22), [KernelChange::AcceptAnySequence(real.key())]);
    }

    #[test]
    fn a_node_that_takes_a_vip_during_its_first_transfer_gets_the_rest_when_the_old_holder_continues() {
        let mut cluster = Cluster::new(&[21]);
        (1..=5000).for_each(|port| cluster.report(21, open(connection(port, 11))));
        cluster.settle();
        cluster.start(22);
        cluster.exchange(2);
        assert!((1..5000).contains(&cluster.node(22).open_count()));
        let now = cluster.now;
        cluster.node(22).set_peers(&BTreeSet::new(), || 0);
        cluster.node(22).set_held(&[VIP].into(), now);
        cluster.node(21).set_held(&BTreeSet::new(), now);
        cluster.node(22).set_peers(&[address(21, 0).ip()].into(), || rand_id(22));
        cluster.settle();
        assert_eq!((cluster.node(22).counts()[0].open, cluster.node(21).open_count()), (5000, 5000));
    }

    #[test]
    fn open_connections_are_counted_by_backend() {
        let mut cluster = Cluster::new(&[21, 22]);
        for port in 1..=3 {
            cluster.report(21, open(connection(port, 11 + (port % 2) as u8)));
        }
        // The client uses its port again.
        cluster.report(21, open(connection(1, 11)));
        cluster.settle();
        let counts = |node: &Replica| -> Vec<(u64, u64)> {
            node.counts().iter().map(|count| (count.open, count.begun)).collect()
        };
        assert_eq!(counts(cluster.node(21)), [(2, 2), (1, 2)]);
        assert_eq!(counts(cluster.node(22)), [(2, 0), (1, 0)]);
        assert_eq!(cluster.node(21).unconfirmed(), 0);
    }

    #[test]
    fn a_connection_is_reported_as_begun_once_and_a_backend_without_connections_is_forgotten() {
        let mut cluster = Cluster::new(&[21]);
        cluster.report(21, open(connection(1, 11)));
        // The client uses its port again, for another backend.
        cluster.report(21, open(connection(1, 12)));
        let node = cluster.node(21);
        assert_eq!(node.counts().len(), 2);
        node.restart_counts();
        let Connection { frontend, backend, .. } = connection(1, 12);
        assert_eq!(node.counts(), [Count { frontend, backend, open: 1, begun: 0 }]);
    }

    #[test]
    fn a_new_forwarder_does_not_count_the_connections_of_the_one_before_it() {
        let mut cluster = Cluster::new(&[21]);
        let entries = [1, 2, 3].map(|port| open(connection(port, 11)));
        cluster.node(21).handle_list(&entries[..2], Instant::now());
        // The kernel's report of the third one was lost.
        cluster.node(21).handle_list(&entries, Instant::now());
        let count = cluster.node(21).counts()[0];
        assert_eq!((count.open, count.begun), (3, 1));
    }
}
