//! The sealed envelope: encryption and authentication of every datagram between nodes.
//!
//! The envelope protects the cluster from machines that don't have the cluster's secret:
//!
//! * They can't read, change or forge a message. The body is encrypted, and body and header are
//!   authenticated.
//! * They can't record a message and send it again. Each datagram has a number, and a receiver
//!   accepts each number once.
//! * They can't pass a message on to another node, or from another address: the body begins with a
//!   hash of both addresses.
//! * They can't send messages of an earlier run of a node again. Each run is an *incarnation* with
//!   a random id. A receiver accepts messages of an incarnation only after its sender has answered
//!   a random challenge.
//! * They can't fill a receiver's memory: only senders with the secret are remembered, and at most
//!   128 of them.
//!
//! The envelope doesn't protect from a machine that has the secret, or that drops or delays
//! datagrams.
//!
//! ```text
//!   sender                               receiver
//!     │ ─── data, unknown incarnation ───> │  dropped
//!     │ <────────── challenge: a cookie ── │
//!     │ ── proof: the same cookie ───────> │  accepts this incarnation from now on
//!     │ ─── data ────────────────────────> │  accepted
//! ```
//!
//! One datagram, with the offsets in bytes:
//!
//! ```text
//!  0         1        2         3      4         8        16            32        40
//!  | version | key id | channel | kind | cluster | sender | incarnation | counter | encrypted route and body, tag 16 |
//! ```
//!
//! No datagram is longer than [`MAX_DATAGRAM`]. A longer message is sent in parts, and is lost if
//! one of them is lost.
//!
//! Several secrets can be valid at the same time, so that a cluster can change its secret while it
//! runs. Each node seals with one of them, whose key id is in the header.
//!
//! The cipher is XChaCha20-Poly1305. Its nonce is incarnation and counter: an incarnation is 16
//! random bytes and the counter only rises, so no nonce is used twice with the same key. Each
//! sender has one key per channel, derived from the secret with BLAKE3. A guard process gets only
//! the key with which it seals.

mod keyring;
mod parts;
mod reject;

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{XChaCha20Poly1305, XNonce};
use serde::{Deserialize, Serialize};
use strum::{FromRepr, IntoStaticStr};

use chinthe_model::{Incarnation, MemberId, Time};

pub use self::keyring::{Keyring, Sealer};
pub use self::reject::Reject;

use self::keyring::{Secret, Secrets};
use self::parts::Reassembly;

/// How many bytes longer a datagram is than its body.
pub const OVERHEAD: usize = HEADER + ROUTE + 16;
/// The longest datagram in bytes. With the headers of UDP and IPv6 it is a packet of 1200 bytes,
/// which passes tunnels and overlay networks without fragments (RFC 8899 section 5.1.2).
pub const MAX_DATAGRAM: usize = 1200 - 40 - 8;
/// The longest message in bytes.
pub const MAX_BODY: usize = 64 << 10;

const VERSION: u8 = 2;
const HEADER: usize = 40;
const ROUTE: usize = 8;
const CLUSTER: Range<usize> = 4..8;
const SENDER: Range<usize> = 8..16;
const INCARNATION: Range<usize> = 16..32;
const COUNTER: Range<usize> = 32..40;
const NONCE: Range<usize> = 16..40;

/// How many senders are remembered: the 64 nodes of the largest cluster, and as many for replaced
/// nodes and `chinthe doctor`.
const MAX_SENDERS: usize = 128;
/// A sender that was silent for this long can be replaced by a new one.
const FORGET_AFTER: Duration = Duration::from_secs(600);
/// The shortest time between two challenges of one sender, so that its datagrams don't each cause a
/// reply.
const CHALLENGE_INTERVAL: Duration = Duration::from_millis(50);
/// How far a datagram may arrive behind later ones, in datagrams.
const WINDOW: u64 = 128;

/// A kind of traffic between nodes. Each has its own keys, so a datagram of one can't be used in
/// another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, IntoStaticStr, FromRepr)]
#[repr(u8)]
#[strum(serialize_all = "snake_case")]
pub enum Channel {
    /// Messages between two daemons.
    Advertisement = 1,
    /// Multicast advertisements of a holder.
    Beacon = 2,
    /// Resignations that a guard sends for its dead daemon.
    Guard = 3,
    /// Gossip between two daemons.
    Gossip = 4,
    /// Copies of forwarded connections.
    Connections = 5,
}

impl Channel {
    /// The label in metrics.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// The third byte of the header.
    pub const fn code(self) -> u8 {
        self as u8
    }
}

/// From where to where a datagram goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// The sender's own address.
    pub from: IpAddr,
    /// The recipient's own address.
    pub to: IpAddr,
}

impl Route {
    /// The route of beacons. Their source is any address of the interface.
    pub const BEACON: Self = Self {
        from: IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        to: IpAddr::V4(super::beacon::GROUP),
    };

    fn back(self) -> Self {
        Self {
            from: self.to,
            to: self.from,
        }
    }

    fn hash(self) -> [u8; ROUTE] {
        let mut hasher = blake3::Hasher::new();
        for ip in [self.from, self.to] {
            hasher.update(&crate::ip::to_ipv6(ip).octets());
        }
        array(hasher.finalize().as_bytes())
    }
}

/// The content of a valid datagram.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Opened {
    /// A message.
    Data {
        /// The node that sent it.
        sender: MemberId,
        /// The incarnation of that node.
        incarnation: Incarnation,
        /// The decrypted body.
        body: Vec<u8>,
    },
    /// A part of a message whose other parts have not all arrived.
    Incomplete,
    /// The sender and the beginning of a beacon whose incarnation is not proven. It can be a
    /// recording, also of an earlier run of this node. The handshake takes place by unicast.
    UnprovenBeacon(MemberId, Vec<u8>),
    /// Part of the handshake: send this datagram back to the sender's address.
    Reply(Vec<u8>),
    /// The sender has proven its incarnation. Its next messages are accepted.
    Proven(MemberId),
}

/// One node's end of one channel: seals its messages, and opens those of the other nodes.
pub struct Envelope {
    keyring: Keyring,
    /// The secrets of the keyring when it was last used.
    secrets: Secrets,
    channel: Channel,
    sealer: Sealer,
    /// The key of the cookies. Cookies are computed and not stored, so a flood of old datagrams
    /// can't displace one.
    cookie_key: [u8; 32],
    senders: HashMap<SenderKey, Sender>,
    /// The [`Sender::proofs`] of a new sender: more than any removed one has had.
    first_proofs: u64,
}

/// Identifies a sender. One incarnation is accepted for each key, so two nodes with the same key
/// displace each other.
///
/// On the gossip channel the key includes the source address. Two nodes with the same name are then
/// both heard, and each one finds the other's heartbeat in the gossip. The younger one stops
/// because of that. [`Envelope::save`], [`Envelope::accept_incarnation`] and
/// [`Envelope::remove_sender`] know no addresses, so they are for the other channels.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct SenderKey {
    id: MemberId,
    address: Option<IpAddr>,
}

impl From<MemberId> for SenderKey {
    fn from(id: MemberId) -> Self {
        Self { id, address: None }
    }
}

/// What is remembered of another node.
struct Sender {
    /// The secret with which it seals, and its key.
    cipher: (Secret, XChaCha20Poly1305),
    /// The incarnation that is accepted.
    incarnation: Option<Incarnation>,
    /// The highest counter received from that incarnation.
    highest: u64,
    /// The last [`WINDOW`] counters up to `highest`: bit 0 is `highest`, and a bit is set if it was
    /// received.
    received: u128,
    /// A number that rises with each accepted incarnation. It is part of the cookie, so an old proof
    /// is not valid again.
    proofs: u64,
    /// The last challenge.
    challenged: Option<(Incarnation, Time)>,
    last_seen: Time,
    reassembly: Reassembly,
}

#[derive(Clone, Copy, PartialEq, Eq, FromRepr)]
#[repr(u8)]
enum DatagramKind {
    Data = 0,
    /// The body is a cookie, followed by the incarnation that has to repeat it.
    Challenge = 1,
    /// The body is the cookie.
    Proof = 2,
    /// The body is one of the [`parts`] of a message.
    Part = 3,
}

impl Envelope {
    /// One node's end of one channel. `incarnation` and `cookie_key` have to be random, and new at
    /// every start.
    pub fn new(
        keyring: Keyring,
        channel: Channel,
        me: MemberId,
        incarnation: Incarnation,
        cookie_key: [u8; 32],
    ) -> Self {
        let sealer = keyring.sealer(channel, me, incarnation);
        Self {
            secrets: keyring.secrets(),
            keyring,
            channel,
            sealer,
            cookie_key,
            senders: HashMap::new(),
            first_proofs: 0,
        }
    }

    /// Seals a message. See [`Sealer::seal`].
    pub fn seal(&mut self, body: &[u8], route: Route) -> Vec<Vec<u8>> {
        self.follow_keyring();
        self.sealer.seal(body, route)
    }

    /// Seals with another secret if the keyring has one. The counter goes on: to the others this is
    /// the same sender.
    fn follow_keyring(&mut self) {
        let secrets = self.keyring.secrets();
        if !Arc::ptr_eq(&secrets, &self.secrets) {
            let incarnation = Incarnation(array(&self.sealer.header[INCARNATION]));
            let sealer = self
                .keyring
                .sealer(self.channel, self.sealer.sender(), incarnation);
            let counter = std::mem::replace(&mut self.sealer, sealer).counter;
            self.sealer.counter = counter;
            self.secrets = secrets;
        }
    }

    /// Accepts nothing more from a sender until it has proven its incarnation again.
    pub fn remove_sender(&mut self, sender: MemberId) {
        self.remove(sender.into());
    }

    fn remove(&mut self, sender: SenderKey) {
        if let Some(removed) = self.senders.remove(&sender) {
            self.first_proofs = self.first_proofs.max(removed.proofs + 1);
        }
    }

    /// Accepts an incarnation without a challenge, because it was proven on another channel. Each of
    /// its earlier datagrams is then accepted once, so the reader of the messages has to recognize
    /// outdated ones.
    pub fn accept_incarnation(&mut self, sender: MemberId, incarnation: Incarnation, now: Time) {
        let is_accepted = |known: &Sender| known.incarnation == Some(incarnation);
        if sender == self.sealer.sender()
            || self.senders.get(&sender.into()).is_some_and(is_accepted)
        {
            return;
        }
        if let Ok(known) = self.sender(sender.into(), now) {
            known.accept(incarnation);
        }
    }

    /// The state that a new daemon needs to continue with the same peers.
    pub fn save(&self) -> SavedEnvelope {
        let senders = self
            .senders
            .iter()
            .filter_map(|(key, known)| Some((key.id.0, known.incarnation?.0, known.highest)));
        SavedEnvelope {
            incarnation: array(&self.sealer.header[INCARNATION]),
            counter: self.sealer.counter,
            senders: senders.collect(),
        }
    }

    /// Continues as the same incarnation. The saved envelope must not seal anything more: it would
    /// use a nonce twice.
    pub fn restore(&mut self, saved: &SavedEnvelope, now: Time) {
        self.sealer = self.keyring.sealer(
            self.channel,
            self.sealer.sender(),
            Incarnation(saved.incarnation),
        );
        self.sealer.counter = saved.counter;
        for (id, incarnation, highest) in &saved.senders {
            if let Ok(known) = self.sender(MemberId(*id).into(), now) {
                known.accept(Incarnation(*incarnation));
                known.highest = *highest;
                known.received = u128::MAX;
            }
        }
    }

    /// Checks and decrypts a datagram that has arrived on `route`.
    pub fn open(&mut self, datagram: &[u8], route: Route, now: Time) -> Result<Opened, Reject> {
        let header: &[u8; HEADER] = datagram.first_chunk().ok_or(Reject::Short)?;
        if datagram.len() < OVERHEAD {
            return Err(Reject::Short);
        }
        self.follow_keyring();
        let own = &self.sealer.header;
        if header[0] != VERSION {
            return Err(Reject::Version);
        }
        if header[CLUSTER] != own[CLUSTER] {
            return Err(Reject::Cluster);
        }
        if !self.secrets.iter().any(|secret| secret.key_id == header[1]) {
            return Err(Reject::Key);
        }
        if header[2] != own[2] {
            return Err(Reject::Channel);
        }
        let kind = DatagramKind::from_repr(header[3]).ok_or(Reject::Version)?;
        let has_own_name = header[SENDER] == own[SENDER];
        if has_own_name && header[INCARNATION] == own[INCARNATION] {
            return Err(Reject::Replayed);
        }
        let address = (self.channel == Channel::Gossip).then_some(route.from);
        let sender = SenderKey {
            id: sender_of(header),
            address,
        };
        // After this line the sender has the secret, but the datagram can still be a recording.
        let mut body = self
            .decrypt(sender, header, &datagram[HEADER..])
            .ok_or(Reject::Forged)?;
        if !body.starts_with(&route.hash()) {
            return Err(Reject::Route);
        }
        body.drain(..ROUTE);
        // A beacon has no route, so only its content tells a namesake from this node's earlier run.
        if has_own_name && self.channel != Channel::Beacon {
            return Err(Reject::Own);
        }
        let incarnation = Incarnation(array(&header[INCARNATION]));
        let counter = u64::from_be_bytes(array(&header[COUNTER]));
        match kind {
            DatagramKind::Data => self.open_data(sender, incarnation, counter, body, route, now),
            DatagramKind::Part => {
                match self.open_data(sender, incarnation, counter, body, route, now)? {
                    Opened::Data { body, .. } => {
                        let message = self.sender(sender, now)?.reassembly.add(counter, &body)?;
                        Ok(message.map_or(Opened::Incomplete, |body| Opened::Data {
                            sender: sender.id,
                            incarnation,
                            body,
                        }))
                    }
                    Opened::UnprovenBeacon(sender, part) => {
                        let beginning = parts::beginning(&part).ok_or(Reject::Unproven)?;
                        Ok(Opened::UnprovenBeacon(sender, beginning.to_vec()))
                    }
                    challenge => Ok(challenge),
                }
            }
            DatagramKind::Challenge => self.answer_challenge(&body, route),
            DatagramKind::Proof => self.check_proof(sender, incarnation, counter, &body, now),
        }
    }

    /// Tries the secrets that the header's key id can mean. `None` if the datagram is sealed with
    /// none of them.
    fn decrypt(
        &mut self,
        sender: SenderKey,
        header: &[u8; HEADER],
        sealed: &[u8],
    ) -> Option<Vec<u8>> {
        let payload = || Payload {
            msg: sealed,
            aad: header,
        };
        let mut known = self.senders.get_mut(&sender);
        for secret in self
            .secrets
            .iter()
            .filter(|secret| secret.key_id == header[1])
        {
            if let Some(known) = known.as_ref().filter(|known| known.cipher.0 == *secret) {
                if let Ok(body) = known.cipher.1.decrypt(&nonce(header), payload()) {
                    return Some(body);
                }
                continue;
            }
            let cipher = self.keyring.cipher(*secret, self.channel, sender.id);
            if let Ok(body) = cipher.decrypt(&nonce(header), payload()) {
                if let Some(known) = &mut known {
                    known.cipher = (*secret, cipher);
                }
                return Some(body);
            }
        }
        None
    }

    fn open_data(
        &mut self,
        sender: SenderKey,
        incarnation: Incarnation,
        counter: u64,
        body: Vec<u8>,
        route: Route,
        now: Time,
    ) -> Result<Opened, Reject> {
        let cookie_key = self.cookie_key;
        let is_beacon = self.channel == Channel::Beacon;
        let known = self.sender(sender, now)?;
        if known.incarnation == Some(incarnation) {
            if !known.is_new(counter) {
                return Err(Reject::Replayed);
            }
            known.last_seen = now;
            return Ok(Opened::Data {
                sender: sender.id,
                incarnation,
                body,
            });
        }
        if is_beacon {
            return Ok(Opened::UnprovenBeacon(sender.id, body));
        }
        if known.challenged.is_some_and(|(challenged, at)| {
            challenged == incarnation && now.since(at) < CHALLENGE_INTERVAL
        }) {
            return Err(Reject::Unproven);
        }
        known.challenged = Some((incarnation, now));
        let cookie = cookie(&cookie_key, sender.id, incarnation, known.proofs);
        // The challenge names the incarnation, so that a later run of the sender does not answer a
        // recorded one.
        let challenge = [cookie, incarnation.0].concat();
        Ok(Opened::Reply(self.sealer.seal_as(
            DatagramKind::Challenge,
            &challenge,
            route.back(),
        )))
    }

    fn answer_challenge(&mut self, body: &[u8], route: Route) -> Result<Opened, Reject> {
        match body.split_first_chunk::<16>() {
            Some((cookie, incarnation)) if *incarnation == self.sealer.header[INCARNATION] => Ok(
                Opened::Reply(
                    self.sealer
                        .seal_as(DatagramKind::Proof, cookie, route.back()),
                ),
            ),
            Some(_) | None => Err(Reject::Replayed),
        }
    }

    fn check_proof(
        &mut self,
        sender: SenderKey,
        incarnation: Incarnation,
        counter: u64,
        body: &[u8],
        now: Time,
    ) -> Result<Opened, Reject> {
        let known = self.senders.get_mut(&sender).ok_or(Reject::Replayed)?;
        if known.incarnation == Some(incarnation)
            || body != cookie(&self.cookie_key, sender.id, incarnation, known.proofs)
        {
            return Err(Reject::Replayed);
        }
        known.accept(incarnation);
        // Everything that was sent before the proof can be a recording.
        known.highest = counter;
        known.received = u128::MAX;
        known.last_seen = now;
        Ok(Opened::Proven(sender.id))
    }

    /// The entry of a sender. A new sender replaces the one that was silent for longest, if the
    /// table is full.
    fn sender(&mut self, sender: SenderKey, now: Time) -> Result<&mut Sender, Reject> {
        if !self.senders.contains_key(&sender) && self.senders.len() >= MAX_SENDERS {
            let longest_silent = self
                .senders
                .iter()
                .min_by_key(|(id, known)| (known.last_seen, **id));
            match longest_silent.map(|(id, known)| (*id, known.last_seen)) {
                Some((id, last_seen)) if now.since(last_seen) > FORGET_AFTER => {
                    self.remove(id);
                }
                Some(_) | None => return Err(Reject::Full),
            }
        }
        Ok(self.senders.entry(sender).or_insert_with(|| Sender {
            cipher: (
                self.secrets[0],
                self.keyring
                    .cipher(self.secrets[0], self.channel, sender.id),
            ),
            incarnation: None,
            highest: 0,
            received: 0,
            proofs: self.first_proofs,
            challenged: None,
            last_seen: now,
            reassembly: Reassembly::default(),
        }))
    }
}

/// The state of an [`Envelope`] for a new daemon. It contains no keys.
#[derive(Serialize, Deserialize)]
pub struct SavedEnvelope {
    incarnation: [u8; 16],
    counter: u64,
    /// Id, incarnation and highest counter of each accepted sender.
    senders: Vec<(u64, [u8; 16], u64)>,
}

impl Sender {
    fn accept(&mut self, incarnation: Incarnation) {
        self.incarnation = Some(incarnation);
        self.highest = 0;
        self.received = 0;
        self.proofs += 1;
        self.reassembly = Reassembly::default();
    }

    /// Whether the datagram with this counter is received for the first time, and within the
    /// window. Marks it as received.
    fn is_new(&mut self, counter: u64) -> bool {
        if counter > self.highest {
            let ahead = counter - self.highest;
            self.received = if ahead < WINDOW {
                self.received << ahead | 1
            } else {
                1
            };
            self.highest = counter;
            return true;
        }
        let behind = self.highest - counter;
        if behind >= WINDOW || self.received >> behind & 1 == 1 {
            return false;
        }
        self.received |= 1 << behind;
        true
    }
}

/// What a sender has to repeat to prove that `incarnation` is alive. Only this node can compute it.
fn cookie(key: &[u8; 32], sender: MemberId, incarnation: Incarnation, proofs: u64) -> [u8; 16] {
    let mut hasher = blake3::Hasher::new_keyed(key);
    hasher
        .update(&sender.0.to_be_bytes())
        .update(&incarnation.0)
        .update(&proofs.to_be_bytes());
    array(&hasher.finalize().as_bytes()[..16])
}

fn nonce(header: &[u8]) -> XNonce {
    XNonce::from(array::<24>(&header[NONCE]))
}

fn sender_of(header: &[u8]) -> MemberId {
    MemberId(u64::from_be_bytes(array(&header[SENDER])))
}

/// The first `N` of at least `N` bytes.
fn array<const N: usize>(bytes: &[u8]) -> [u8; N] {
    std::array::from_fn(|i| bytes[i])
}

#[cfg(test)]
mod tests;
