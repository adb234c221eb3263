//! Datagrams from and to the other nodes.
//!
//! | port | datagrams | from | to |
//! |---|---|---|---|
//! | 7780/udp | advertisements, peer queries, resignations, votes | daemon | each member |
//! | 7780/udp | the resignation for a dead daemon | its guard | each member |
//! | 7780/udp | gossip | gossip thread | members |
//! | 7781/udp | beacons: the advertisements of a node that holds a VIP or has its connections | daemon | multicast group 239.255.77.81 |
//!
//! Beacons use the interfaces of the VIPs, all other datagrams the node's own address. So a member
//! that can't receive the holder on one network can receive it on the other.
//!
//! The path of a received datagram:
//!
//! ```text
//!   socket ──> Peers::receive ──> Envelope::open ──┬──> message::decode ──> core::Input
//!                   │                              ├──> handshake with a new node: a reply, or nothing
//!                   └──> gossip, still sealed      └──> rejected, with the reason
//! ```
//!
//! No recorded message counts:
//!
//! | channel | what shows that a message is new |
//! |---|---|
//! | advertisements, replicas, gossip | it was sealed after the sender's answer to this node's challenge |
//! | beacons | its sequence number is not below that of the member's advertisements |
//! | the guard | the member has not advertised the end of that hold |
//!
//! The last two rest on the core's record of the member. So when the core removes that, the sender has to
//! answer a new challenge ([`Peers::remove_member`]).
//!
//! Only the driver's thread reads the sockets, and no call blocks.

mod identity;
mod sockets;

pub mod gossip;
pub mod vrrp;

mod sender;

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Duration;

use chinthe_config::Failure;
use chinthe_core::{Advertisement, Incarnation, Input, MemberId, Message, Time};
use chinthe_wire::seal::{Channel, Envelope, Opened, Reject, Route, SavedEnvelope};
use chinthe_wire::{member_id, message};

use self::sender::Sender;
use self::sockets::{BeaconSockets, Datagram, UnicastSocket};
use chinthe_core::PeerInput;

pub use self::identity::Identity;
pub use self::sockets::{PORT, bind};

/// More than fit into the usual buffer of a socket.
const MAX_QUEUED_BEACONS: usize = 1024;
/// The shortest time between two answers to refused datagrams.
const REFUSAL_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest time between two queries because of beacons, which a stranger can record and repeat.
const DISCOVERY_INTERVAL: Duration = Duration::from_millis(50);

/// The sockets and envelopes for the datagrams between nodes.
pub struct Peers {
    unicast: UnicastSocket,
    sender: Arc<Sender>,
    beacons: BeaconSockets,
    envelope: Envelope,
    beacon_envelope: Envelope,
    guard_envelope: Envelope,
    connections_envelope: Envelope,
    me: MemberId,
    own_address: SocketAddr,
    /// The roster's recipients, in ascending order.
    recipients: Vec<SocketAddr>,
    /// When this node last sent a query because of a beacon.
    discovery_sent_at: Time,
    /// When this node last answered a refused datagram.
    refusal_sent_at: Option<Time>,
}

/// What a datagram was.
#[derive(Debug)]
#[allow(
    clippy::large_enum_variant,
    reason = "nearly every datagram is an input"
)]
pub enum Received {
    /// A message for the core.
    Input(Channel, Input),
    /// The node at this address has proven that it has the secret. It lacks this node's state.
    Proven(IpAddr),
    /// Another part of the handshake. Nothing is left to do.
    Handshake,
    /// A part of a message whose other parts have not all arrived.
    Incomplete,
    /// The datagram from this address was refused.
    Rejected(Channel, Reject, SocketAddr),
    /// The node at this address runs and has the secret, and sends messages that this version can't read.
    OtherVersion(SocketAddr),
    /// A datagram for gossip, still sealed, and its sender's address.
    Gossip(Vec<u8>, SocketAddr),
    /// A message of the forwarder on the node with this address.
    Connections(IpAddr, Vec<u8>),
}

impl Peers {
    /// `interfaces` are those of the VIPs. `socket` is the result of [`bind`], in this daemon or in
    /// the one that it replaces.
    pub fn open(
        identity: &Identity,
        interfaces: &[String],
        socket: UdpSocket,
    ) -> Result<Self, Failure> {
        let socket = Arc::new(socket);
        Ok(Self {
            sender: Arc::new(Sender::new(Arc::clone(&socket))),
            unicast: UnicastSocket::new(socket),
            beacons: BeaconSockets::open(interfaces)?,
            envelope: identity.envelope(Channel::Advertisement),
            beacon_envelope: identity.envelope(Channel::Beacon),
            guard_envelope: identity.envelope(Channel::Guard),
            connections_envelope: identity.envelope(Channel::Connections),
            me: member_id(&identity.name),
            own_address: identity.address,
            recipients: Vec::new(),
            discovery_sent_at: Time::ZERO,
            refusal_sent_at: None,
        })
    }

    /// The socket that a new daemon inherits.
    pub fn own_socket(&self) -> BorrowedFd<'_> {
        self.unicast.as_fd()
    }

    /// The state of each channel, for a new daemon.
    pub fn save(&self) -> Vec<SavedEnvelope> {
        [
            &self.envelope,
            &self.beacon_envelope,
            &self.guard_envelope,
            &self.connections_envelope,
        ]
        .map(Envelope::save)
        .into()
    }

    /// Continues the old daemon's incarnation, so that the other nodes need no handshake and their
    /// grants stay valid.
    pub fn restore(&mut self, saved: &[SavedEnvelope], now: Time) {
        self.envelopes_mut()
            .into_iter()
            .zip(saved)
            .for_each(|(envelope, saved)| envelope.restore(saved, now));
        // The old daemon has received the same beacons. They would count as repeated ones.
        for _ in 0..MAX_QUEUED_BEACONS {
            if self.beacons.receive().is_none() {
                break;
            }
        }
    }

    /// Accepts no message of a former member until it has answered a new challenge.
    pub fn remove_member(&mut self, member: MemberId) {
        for envelope in self.envelopes_mut() {
            envelope.remove_sender(member);
        }
    }

    /// The envelopes, in the order of [`save`](Self::save).
    fn envelopes_mut(&mut self) -> [&mut Envelope; 4] {
        [
            &mut self.envelope,
            &mut self.beacon_envelope,
            &mut self.guard_envelope,
            &mut self.connections_envelope,
        ]
    }

    /// Sends and receives with another own address from now on.
    pub fn set_address(&mut self, address: IpAddr) -> Result<(), Failure> {
        let own_address = SocketAddr::new(address, PORT);
        let socket = Arc::new(bind(own_address)?);
        self.sender.set_source(Arc::clone(&socket));
        self.unicast = UnicastSocket::new(socket);
        self.own_address = own_address;
        Ok(())
    }

    /// Opens the sockets for beacons again on interfaces that were replaced.
    pub fn follow_interfaces(&mut self) -> Result<(), Failure> {
        self.beacons.follow_interfaces()
    }

    /// Sends and receives beacons on these interfaces from now on.
    pub fn set_interfaces(&mut self, interfaces: &[String]) -> Result<(), Failure> {
        self.beacons.set_interfaces(interfaces)
    }

    /// Replaces the addresses that get this node's advertisements. They have to be in ascending order.
    pub fn set_recipients(&mut self, recipients: Vec<SocketAddr>) {
        self.recipients = recipients;
    }

    /// The addresses that get this node's advertisements.
    pub fn recipients(&self) -> &[SocketAddr] {
        &self.recipients
    }

    /// Sends an advertisement to all addresses, and `with_beacon` also by multicast.
    /// Returns the number of unicast messages and of beacons.
    pub fn advertise(&mut self, advertisement: Advertisement, with_beacon: bool) -> (u64, u64) {
        let mut beacons = 0;
        if with_beacon {
            // First, because the kernel renews the fence's lease when it sees the beacon leave.
            let beacon = Advertisement {
                broadcast_sequence: None,
                ..advertisement.clone()
            };
            let body = message::encode_beacon(self.own_address.ip(), beacon);
            let datagrams = self.beacon_envelope.seal(&body, Route::BEACON);
            beacons = datagrams
                .iter()
                .map(|datagram| self.beacons.send(datagram))
                .min()
                .unwrap_or(0);
        }
        let interval = advertisement.interval;
        let body = message::encode(&Message::Advertisement(advertisement));
        self.sender.set_recipients(&self.recipients);
        for address in &self.recipients {
            let route = self.route_to(address.ip());
            self.sender
                .send(&self.envelope.seal(&body, route), *address);
        }
        self.sender.send_waiting_gossip(interval);
        (self.recipients.len() as u64, beacons)
    }

    /// Sends a message to one member.
    pub fn send(&mut self, to: IpAddr, message: &Message) {
        let datagrams = self
            .envelope
            .seal(&message::encode(message), self.route_to(to));
        self.sender.send(&datagrams, SocketAddr::new(to, PORT));
    }

    /// Sends a message of this node's forwarder to that of the node with this address.
    pub fn send_connections(&mut self, to: IpAddr, message: &[u8]) {
        let datagrams = self.connections_envelope.seal(message, self.route_to(to));
        self.sender.send(&datagrams, SocketAddr::new(to, PORT));
    }

    fn route_to(&self, to: IpAddr) -> Route {
        Route {
            from: self.own_address.ip(),
            to,
        }
    }

    /// For gossip, which uses the same port. It repeats what is lost.
    pub fn gossip_sender(&self) -> gossip::SendDatagram {
        let sender = Arc::clone(&self.sender);
        Box::new(move |datagram, to, urgency| sender.send_gossip(datagram, to, urgency))
    }

    /// How many unicast datagrams the kernel has refused to send since the last call.
    pub fn take_send_failures(&self) -> u64 {
        self.sender.take_failures()
    }

    /// The sockets to wait for before [`receive`](Self::receive).
    pub fn sockets(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        std::iter::once(self.unicast.as_fd()).chain(self.beacons.as_fds())
    }

    /// Takes the next unicast datagram only if it is for gossip. It is still sealed.
    pub fn receive_gossip(&mut self) -> Option<(Vec<u8>, SocketAddr)> {
        if channel_of(self.unicast.peek()?) != Some(Channel::Gossip) {
            return None;
        }
        let Datagram { bytes, from, .. } = self.unicast.receive()?;
        Some((bytes.to_vec(), from))
    }

    /// Handles the next datagram. `None` if there is none.
    pub fn receive(&mut self, now: Time) -> Option<Received> {
        let mut length = 0;
        let (channel, opened, from, age) =
            if let Some(Datagram { bytes, from, age }) = self.unicast.receive() {
                length = bytes.len();
                let (channel, envelope) = match channel_of(bytes) {
                    Some(Channel::Gossip) => return Some(Received::Gossip(bytes.to_vec(), from)),
                    Some(Channel::Guard) => (Channel::Guard, &mut self.guard_envelope),
                    Some(Channel::Connections) => {
                        (Channel::Connections, &mut self.connections_envelope)
                    }
                    _ => (Channel::Advertisement, &mut self.envelope),
                };
                let route = Route {
                    from: from.ip(),
                    to: self.own_address.ip(),
                };
                (channel, envelope.open(bytes, route, now), from, age)
            } else {
                let Datagram { bytes, from, age } = self.beacons.receive()?;
                let opened = self.beacon_envelope.open(bytes, Route::BEACON, now);
                (Channel::Beacon, opened, from, age)
            };
        Some(match opened {
            Ok(Opened::Data { body, .. }) if channel == Channel::Connections => {
                Received::Connections(from.ip(), body)
            }
            Ok(Opened::Data {
                sender,
                incarnation,
                body,
            }) => match self.input(channel, (sender, incarnation), from.ip(), &body, age, now) {
                Ok(input) => Received::Input(channel, input),
                Err(Reject::Version) if channel == Channel::Advertisement => {
                    Received::OtherVersion(from)
                }
                // Without its sequence number or term, the message can be a recording.
                Err(Reject::Version) => Received::Rejected(channel, Reject::Unproven, from),
                Err(reject) => Received::Rejected(channel, reject, from),
            },
            Ok(Opened::Incomplete) => Received::Incomplete,
            Ok(Opened::Reply(reply)) => {
                self.sender.send(&[reply], from);
                Received::Handshake
            }
            Ok(Opened::Proven(_)) if channel == Channel::Advertisement => {
                Received::Proven(from.ip())
            }
            Ok(Opened::Proven(_)) => Received::Handshake,
            Ok(Opened::UnprovenBeacon(sender, body)) => {
                let address =
                    message::split_beacon(&body).map_or(from.ip(), |(address, _)| address);
                let reject = if sender != self.me {
                    self.contact_sender(address, now);
                    Reject::Unproven
                } else if address == self.own_address.ip() {
                    Reject::Replayed
                } else {
                    Reject::Own
                };
                Received::Rejected(channel, reject, from)
            }
            Err(reject) => {
                self.answer_refused(reject, length, from, now);
                Received::Rejected(channel, reject, from)
            }
        })
    }

    /// Begins the handshake with the sender of a beacon. So a node finds its cluster without a seed
    /// that runs. The query is shorter than the beacon, so a recording does not multiply traffic.
    fn contact_sender(&mut self, address: IpAddr, now: Time) {
        let is_recipient = self.recipients.contains(&(address, PORT).into());
        if !is_recipient && now.since(self.discovery_sent_at) >= DISCOVERY_INTERVAL {
            self.discovery_sent_at = now;
            self.send(address, &Message::Query);
        }
    }

    /// A node with another secret, cluster name or version, or with this node's name, may be
    /// unknown here. Then it would receive nothing, and could not report why. Any datagram of this
    /// node shows it the difference.
    ///
    /// The answer is shorter than the datagram. So two nodes do not answer each other again and
    /// again, and a forged sender address does not multiply traffic.
    fn answer_refused(&mut self, reject: Reject, length: usize, from: SocketAddr, now: Time) {
        let is_node = matches!(
            reject,
            Reject::Key | Reject::Forged | Reject::Cluster | Reject::Version | Reject::Own
        );
        let is_due = self
            .refusal_sent_at
            .is_none_or(|at| now.since(at) >= REFUSAL_INTERVAL);
        if is_node && is_due && !self.recipients.contains(&from) {
            let answer = self
                .envelope
                .seal(&message::encode(&Message::Query), self.route_to(from.ip()));
            if answer.concat().len() < length {
                self.refusal_sent_at = Some(now);
                self.sender.send(&answer, from);
            }
        }
    }

    fn input(
        &mut self,
        channel: Channel,
        (sender, incarnation): (MemberId, Incarnation),
        address: IpAddr,
        body: &[u8],
        age: Duration,
        now: Time,
    ) -> Result<Input, Reject> {
        let (address, body) = if channel == Channel::Beacon {
            message::split_beacon(body)?
        } else {
            (address, body)
        };
        let message = message::decode(body)?;
        if channel == Channel::Guard {
            return match message {
                Message::Resignation(resignation) => Ok(Input::Peer(PeerInput::GuardResigned {
                    of: sender,
                    resignation,
                })),
                _not_for_guards => Err(Reject::Malformed),
            };
        }
        if let Message::Advertisement(advertisement) = &message {
            if member_id(&advertisement.name) != sender {
                return Err(Reject::Name);
            }
            // Neither a multicast nor a guard can answer a challenge. A beacon doesn't vouch for the
            // guard: it can be a recording that names an earlier one.
            if channel == Channel::Advertisement {
                self.beacon_envelope
                    .accept_incarnation(sender, incarnation, now);
                self.guard_envelope
                    .accept_incarnation(sender, advertisement.guard, now);
            }
        }
        Ok(Input::Peer(PeerInput::Received {
            from: sender,
            address,
            incarnation,
            message,
            age,
        }))
    }
}

/// The third byte of an envelope is its channel.
fn channel_of(datagram: &[u8]) -> Option<Channel> {
    Channel::from_repr(*datagram.get(2)?)
}

#[cfg(test)]
mod tests;
