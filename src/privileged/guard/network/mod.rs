//! The guard's packets: announcements, probes and resignations.

pub(super) mod direct_requests;
pub(super) mod packet_reader;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use crate::clock::now;
use crate::guard::addresses::routing::Routing;
use crate::guard::interfaces::{Interface, Interfaces};
use crate::guard::reporter::Reporter;
use chinthe_election::guard::{Guard, GuardEvent, InterfaceIndex, Network, ProbeTarget, VipReport};
use chinthe_model::{Mac, Message, Resignation};
use chinthe_wire::message;
use chinthe_wire::seal::{Route, Sealer};

/// Sends resignations to the other nodes: the messages with which the guard gives up VIPs in the
/// name of a dead or hung daemon.
pub(crate) struct ResignationSender {
    /// This node's own address.
    address: IpAddr,
    socket: UdpSocket,
    pub(crate) sealer: Sealer,
    recipients: Vec<SocketAddr>,
}

impl ResignationSender {
    pub(crate) fn open(address: IpAddr, sealer: Sealer) -> io::Result<Self> {
        Ok(Self {
            address,
            socket: open_socket(address)?,
            sealer,
            recipients: Vec::new(),
        })
    }

    pub(crate) fn set_address_and_recipients(
        &mut self,
        address: IpAddr,
        peers: Vec<SocketAddr>,
    ) -> io::Result<()> {
        self.recipients = peers;
        if std::mem::replace(&mut self.address, address) != address {
            self.socket = open_socket(address)?;
        }
        Ok(())
    }

    /// Sends each resignation, a message that gives up a VIP, to all other nodes. Returns how many
    /// datagrams the kernel has refused to send.
    pub(crate) fn send_resignations(&mut self, resignations: Vec<Resignation>) -> u64 {
        let mut failures = 0;
        // Each recipient gets a socket of its own. Datagrams for a machine that is off wait for ARP or
        // ND, and would fill a common send buffer.
        let open = |peer| (peer, open_socket(self.address).ok());
        let recipients: Vec<_> = self.recipients.iter().map(open).collect();
        for resignation in resignations {
            let message = message::encode(&Message::Resignation(resignation));
            for (peer, socket) in &recipients {
                let socket = socket.as_ref().unwrap_or(&self.socket);
                let route = Route {
                    from: self.address,
                    to: peer.ip(),
                };
                for datagram in self.sealer.seal(&message, route) {
                    failures += u64::from(socket.send_to(&datagram, peer).is_err());
                }
            }
        }
        failures
    }
}

/// Opens a UDP socket for messages to the other nodes, bound to this node's own address if
/// possible.
fn open_socket(address: IpAddr) -> io::Result<UdpSocket> {
    let socket =
        UdpSocket::bind((address, 0)).or_else(|_| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Announces the addresses of a VIP by gratuitous ARP or ND. Returns the report for the daemon,
/// with the number of failures.
pub(crate) fn announce(
    addresses: &[IpAddr],
    first: bool,
    interface: &Interface,
    reporter: &Reporter,
) -> VipReport {
    let mut failed = [0; 2];
    for address in addresses {
        let announced = match &interface.open {
            Some(open) => open.neighbours.announce(*address),
            None => Err(io::Error::from_raw_os_error(libc::ENODEV)),
        };
        if let Err(error) = announced {
            failed[usize::from(address.is_ipv6())] += 1;
            reporter.report_trouble(format!("can't announce {address}: {error}"));
        }
    }
    VipReport::Announced { failed, first }
}

pub(crate) fn ping(addresses: &[IpAddr], interface: &Interface) {
    if let Some(open) = &interface.open {
        for address in addresses {
            open.echo.send_request(*address);
        }
    }
}

/// Sends ARP or ND probes for the addresses: as a broadcast, to one MAC address, or both, as
/// `target` says.
pub(crate) fn send_conflict_probes(
    addresses: &[IpAddr],
    target: ProbeTarget,
    interface: &Interface,
) {
    // A missing interface needs no error here, because the guard reports its state to the daemon
    // separately.
    let Some(open) = &interface.open else { return };
    for address in addresses {
        for recipient in target
            .is_broadcast
            .then_some(None)
            .into_iter()
            .chain(target.mac.map(Some))
        {
            let _ = open.neighbours.send_conflict_probe(*address, recipient);
        }
    }
}

/// Sends ARP or ND requests to machines. A send error looks like a missing reply.
pub(crate) fn send_neighbour_requests(machines: Vec<(IpAddr, Option<Mac>)>, interface: &Interface) {
    let Some(open) = &interface.open else { return };
    for (address, mac) in machines {
        let _ = open.neighbours.send_neighbour_request(address, mac);
    }
}

/// Passes to the guard's state machine which other machines are on each interface's network: the
/// senders of recent ARP packets, and the kernel's gateways and neighbours.
pub(crate) fn pass_neighbours_to_guard(
    interfaces: &Interfaces,
    routing: &Routing,
    guard: &mut Guard,
) {
    let mut networks = Vec::new();
    for (at, interface) in InterfaceIndex::enumerate(&interfaces.all) {
        let Some(open) = &interface.open else {
            continue;
        };
        for (address, mac) in open.neighbours.read_arp_senders() {
            if interfaces.vip_with_address(address).is_none() {
                guard.handle(GuardEvent::Heard(at, address, mac), now());
            }
        }
        // The link's own report shows a missing carrier.
        if open.link.up {
            let index = open.link.index;
            networks.push(Network {
                interface: at,
                vips: interfaces.vips_on(at).collect(),
                gateways: routing
                    .has_read_tables()
                    .then(|| routing.gateways(index).collect()),
                neighbours: routing.neighbours(index).collect(),
            });
        }
    }
    guard.handle(GuardEvent::Networks(networks), now());
}
