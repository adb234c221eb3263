//! The other nodes: whether they run, have the same secret, and exchange datagrams with this host
//! in both directions.
//!
//! ```text
//!   doctor, any port ── query ───────> 7780/udp of the node    the node receives datagrams from here
//!                    <── challenge ──                          it runs, and has the same secret
//!   doctor, 7780/udp <── advertisement ──                      this host receives datagrams from there
//! ```
//!
//! While the daemon runs, it has 7780/udp of this host. Then its status shows which nodes it
//! receives.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::names::resolve;
use crate::tools::doctor::{Case, Finding, Topic};
use chinthe_config::{Endpoint, Secret};
use chinthe_core::{Advertisement, Incarnation, MemberState, Message};
use chinthe_peers::PORT;
use chinthe_privileged::clock;
use chinthe_report::status::{self, Problem};
use chinthe_wire::seal::{Channel, Envelope, Keyring, MAX_DATAGRAM, Opened, Reject, Route};
use chinthe_wire::{member_id, message, random};

/// How long the nodes have for their answers.
const TIMEOUT: Duration = Duration::from_millis(1300);
const QUERY_INTERVAL: Duration = Duration::from_millis(250);
/// The longest wait for the next datagram.
const POLL_TIME: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 50_000_000,
};

/// Another node, and what has arrived from it.
#[derive(Debug)]
pub(in crate::tools::doctor) struct Peer {
    /// The node's name in the configuration, or its address.
    pub(in crate::tools::doctor) name: String,
    pub(in crate::tools::doctor) address: SocketAddr,
    /// The node answers queries.
    answers: bool,
    /// The machine reports that no program has opened its port.
    is_closed: bool,
    /// The node's datagrams arrive at this node's port.
    arrives: bool,
    /// Why its datagrams can't be read.
    rejected: Option<Reject>,
    /// How far its clock differs from this host's.
    clock_difference: Duration,
    /// The node's state.
    pub(in crate::tools::doctor) advertisement: Option<Advertisement>,
}

/// Sends queries to all other nodes that the configuration names, and collects what arrives.
pub(in crate::tools::doctor) fn contact(case: &Case, secret: Option<&Secret>) -> Vec<Peer> {
    let mut peers = named_peers(case);
    let Some(secret) = secret else {
        return Vec::new();
    };
    let keyring = Keyring::new(secret.as_bytes(), &case.config.cluster.name);
    // No node can have this name. The same id each time, because the nodes remember a limited
    // number of senders.
    let id = member_id(&format!("{}/doctor", case.identity.name));
    let own = case.identity.address;
    let mut envelope = Envelope::new(
        keyring,
        Channel::Advertisement,
        id,
        Incarnation(random()),
        random(),
    );
    // A connected socket also receives the error if the port is closed.
    let sockets: Vec<Option<UdpSocket>> = peers
        .iter()
        .map(|peer| connect(case.identity.address, peer))
        .collect();
    let inbox = UdpSocket::bind((case.identity.address, PORT)).ok();
    let inbox = inbox.filter(|inbox| inbox.set_nonblocking(true).is_ok());
    let query = message::encode(&Message::Query);
    let mut buffer = vec![0; MAX_DATAGRAM];
    let started = Instant::now();
    let mut next_query = Instant::now();
    while started.elapsed() < TIMEOUT && !peers.iter().all(|peer| peer.is_settled(inbox.is_some()))
    {
        if Instant::now() >= next_query {
            next_query += QUERY_INTERVAL;
            for (peer, socket) in peers.iter().zip(&sockets) {
                let route = Route {
                    from: own,
                    to: peer.address.ip(),
                };
                for datagram in envelope.seal(&query, route) {
                    let _ = socket.as_ref().map(|socket| socket.send(&datagram));
                }
            }
        }
        for (peer, socket) in peers.iter_mut().zip(&sockets) {
            let Some(socket) = socket else { continue };
            match socket.recv(&mut buffer) {
                Ok(length) => {
                    if let Some(reply) = peer.receive(&mut envelope, &buffer[..length], own) {
                        peer.answers = true;
                        let _ = socket.send(&reply);
                    }
                }
                Err(error) => peer.is_closed |= error.kind() == ErrorKind::ConnectionRefused,
            }
        }
        while let Some((length, from)) = inbox
            .as_ref()
            .and_then(|inbox| inbox.recv_from(&mut buffer).ok())
        {
            let Some(peer) = peers.iter_mut().find(|peer| peer.address.ip() == from.ip()) else {
                continue;
            };
            peer.arrives = true;
            if let Some(reply) = peer.receive(&mut envelope, &buffer[..length], own) {
                let _ = inbox.as_ref().map(|inbox| inbox.send_to(&reply, from));
            }
        }
        let opened = sockets.iter().flatten().chain(&inbox);
        let mut polled: Vec<PollFd<'_>> = opened
            .map(|socket| PollFd::new(socket, PollFlags::IN))
            .collect();
        let _ = poll(&mut polled, Some(&POLL_TIME));
    }
    if let Some(status) = &case.status {
        for peer in &mut peers {
            let mut members = status.members.iter();
            let address = peer.address.ip().to_string();
            peer.arrives |= members
                .any(|member| member.address == address && member.state == MemberState::Alive);
        }
    }
    peers
}

impl Peer {
    fn is_settled(&self, has_inbox: bool) -> bool {
        self.answers && (!has_inbox || self.advertisement.is_some())
    }

    /// Handles a datagram. Returns the reply that the handshake needs.
    fn receive(
        &mut self,
        envelope: &mut Envelope,
        datagram: &[u8],
        own: IpAddr,
    ) -> Option<Vec<u8>> {
        match envelope.open(
            datagram,
            Route {
                from: self.address.ip(),
                to: own,
            },
            clock::now(),
        ) {
            Ok(Opened::Reply(reply)) => return Some(reply),
            Ok(Opened::Data { body, .. }) => match message::decode(&body) {
                Ok(Message::Advertisement(advertisement)) => {
                    self.clock_difference = difference_to_now(advertisement.wall_clock);
                    self.advertisement = Some(advertisement);
                }
                Err(Reject::Version) => self.rejected = Some(Reject::Version),
                Ok(_) | Err(_) => {}
            },
            Err(reject @ (Reject::Cluster | Reject::Key | Reject::Forged | Reject::Version)) => {
                self.rejected = Some(reject);
            }
            Ok(Opened::Incomplete | Opened::UnprovenBeacon(..) | Opened::Proven(_)) | Err(_) => {}
        }
        None
    }

    fn judge(&self, case: &Case) -> Finding {
        let Self { name, address, .. } = self;
        let node = if *name == address.ip().to_string() {
            format!("node {name}")
        } else {
            format!("node `{name}`, {}", address.ip())
        };
        let own = case.identity.address;
        let open_firewall =
            "open 7780/udp on both nodes: `sudo chinthe doctor` on each one prints the commands";
        let own_name = &case.identity.name;
        let one_way = |receiver: &String, message: String| {
            let problem = Problem::OneWayTraffic {
                member: receiver.clone(),
                sender: None,
            };
            Finding::error(message, open_firewall)
                .about(Topic::Firewall)
                .showing(problem, own_name)
        };
        let has_own_name = self
            .advertisement
            .as_ref()
            .is_some_and(|other| other.name == case.identity.name);
        let reject = if has_own_name {
            Some(Reject::Own)
        } else if self.answers {
            None
        } else {
            self.rejected
        };
        let ip = address.ip().to_string();
        let peer = status::Peer {
            name: name.clone(),
            address: (*name != ip).then_some(ip),
        };
        if let Some(problem) = reject.and_then(|reject| Problem::of_refused(peer.clone(), reject)) {
            return case.finding(&problem);
        }
        match (self.answers, self.arrives) {
            (true, true) => Finding::ok(format!(
                "{node}: runs, has the same secret, and datagrams pass in both directions"
            )),
            (true, false) if case.daemon_hangs => {
                Finding::ok(format!("{node}: runs, and has the same secret"))
            }
            (true, false) => one_way(
                own_name,
                format!(
                    "{node}: runs and receives datagrams from here, but none of its own arrive at {own}:{PORT}/udp"
                ),
            ),
            (false, true) => one_way(
                name,
                format!(
                    "{node}: its datagrams arrive here, but it doesn't answer: {address}/udp is blocked in that direction"
                ),
            ),
            (false, false) if case.later_nodes.contains(name) => Finding::note(
                format!("{node}: doesn't answer, which is normal until chinthe runs there"),
                "",
            ),
            (false, false)
                if self.is_closed
                    || case
                        .status
                        .as_ref()
                        .is_some_and(|status| status.stopped_nodes.contains(name)) =>
            {
                Finding::warning(
                    format!("{node}: chinthe doesn't run there"),
                    "start it, and run `chinthe doctor` again",
                )
            }
            (false, false) if self.is_switched_on() => Finding::error(
                format!("{node}: the machine runs, but nothing answers at {address}/udp"),
                "chinthe may be stopped or hang there, or have another secret, or a firewall drops the datagrams: `sudo chinthe doctor` on that node shows which, and prints the commands",
            )
            .showing(Problem::MemberMissing { peer }, own_name),
            (false, false) => Finding::warning(
                format!("{node}: no answer from the machine"),
                "it may be off, or not reachable from here; if it runs, see `sudo chinthe doctor` there",
            ),
        }
    }

    /// Whether the machine has answered this host just now, by ARP, ND or TCP. The kernel keeps the
    /// MAC address of a machine that has been switched off.
    fn is_switched_on(&self) -> bool {
        let ip = self.address.ip();
        let entry = chinthe_privileged::probes::look_up_neighbour_entry(ip);
        entry.is_some_and(|(_, age)| age < TIMEOUT * 2 || super::vips::send_and_connect(ip))
    }
}

fn connect(own: IpAddr, peer: &Peer) -> Option<UdpSocket> {
    let socket = UdpSocket::bind((own, 0)).ok()?;
    socket.connect(peer.address).ok()?;
    socket.set_nonblocking(true).ok()?;
    Some(socket)
}

fn named_peers(case: &Case) -> Vec<Peer> {
    let cluster = &case.config.cluster;
    let nodes = cluster
        .nodes
        .iter()
        .map(|(name, ip)| (name.clone(), SocketAddr::new(*ip, PORT)));
    let seeds = cluster.seeds.iter().flat_map(|seed| match seed {
        Endpoint::Address(address) => vec![(address.ip().to_string(), *address)],
        Endpoint::Name(name, port) => {
            let addresses = resolve(name, *port).unwrap_or_default().into_iter();
            // A name with a loopback address means this node.
            let others = addresses.filter(|address| !address.ip().is_loopback());
            others.map(|address| (name.clone(), address)).collect()
        }
        Endpoint::Service(_) => Vec::new(),
    });
    let mut peers: Vec<Peer> = Vec::new();
    for (name, address) in nodes.chain(seeds) {
        let is_known = peers.iter().any(|peer| peer.address.ip() == address.ip());
        if address.ip() != case.identity.address && !is_known {
            peers.push(Peer {
                name,
                address,
                answers: false,
                is_closed: false,
                arrives: false,
                rejected: None,
                clock_difference: Duration::ZERO,
                advertisement: None,
            });
        }
    }
    peers
}

pub(in crate::tools::doctor) fn check(case: &Case) -> Vec<Finding> {
    let judge = |peer: &Peer| {
        [
            Some(peer.judge(case)),
            Problem::of_clock(&peer.name, peer.clock_difference)
                .map(|problem| case.finding(&problem)),
        ]
    };
    case.peers.iter().flat_map(judge).flatten().collect()
}

/// The difference between a time in milliseconds since the epoch and now.
fn difference_to_now(milliseconds: u64) -> Duration {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    now.abs_diff(Duration::from_millis(milliseconds))
}
