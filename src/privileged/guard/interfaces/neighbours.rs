//! Announcements and probes on one interface: ARP for IPv4, neighbour discovery (ND) for IPv6.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsRawFd, RawFd};
use std::task::{Context, Poll};

use rustix::io::Errno;
use rustix::net::{RecvFlags, SocketAddrAny, recvfrom};
use socket2::{Domain, SockFilter, Socket, Type};
use tokio::io::unix::AsyncFd;

use super::filter::{self, MAX_PACKET};
use crate::launcher::channel::register_with_tokio;
use crate::netlink::IpVersion;
use crate::netlink::renewal::link_layer_socket_address;
use chinthe_model::Mac;
use chinthe_wire::{AddressUse, arp, ndp, spread_check};

/// How many packets are read at once from each socket. The daemon's orders come first, even if
/// packets flood the network.
const MAX_READS: usize = 256;

const BROADCAST: Mac = Mac([0xff; 6]);
const ETHERTYPE_ARP: u16 = 0x0806;
const ETHERTYPE_IPV6: u16 = 0x86dd;

/// The sockets for ARP and ND on one interface.
pub(crate) struct ArpNdSockets {
    /// The MAC address of the interface.
    mac: Mac,
    arp: AsyncFd<PacketSocket>,
    /// Receives all ARP packets, from which the guard learns the machines on the network. It is
    /// read from time to time, and doesn't wake the guard.
    all_arp: PacketSocket,
    /// The source address in requests to neighbours. Unspecified if the interface has none.
    own_ipv4: Ipv4Addr,
    own_ipv6: Ipv6Addr,
    /// The socket for neighbour discovery. `None` if the interface has no IPv6 VIP.
    ndp: Option<AsyncFd<PacketSocket>>,
    /// A socket that receives nothing. It only keeps the interface in the solicited-node multicast
    /// groups of the IPv6 VIPs, to which other machines send their probes.
    _groups: Option<Socket>,
}

impl ArpNdSockets {
    /// Opens the ARP and ND sockets for these VIPs on the interface with this index. Needs a tokio
    /// runtime. Call [`set_source_addresses`](Self::set_source_addresses) before sending.
    pub(crate) fn open(interface: u32, vips: &[IpAddr]) -> io::Result<Self> {
        let arp = PacketSocket::open(
            interface,
            ETHERTYPE_ARP,
            &filter::arp_filter_for_addresses(vips),
        )?;
        let ndp = if vips.iter().any(IpAddr::is_ipv6) {
            let socket = PacketSocket::open(
                interface,
                ETHERTYPE_IPV6,
                &filter::neighbour_discovery_filter(),
            )?;
            Some(register_with_tokio(socket)?)
        } else {
            None
        };
        Ok(Self {
            mac: Mac::default(),
            arp: register_with_tokio(arp)?,
            all_arp: PacketSocket::open(interface, ETHERTYPE_ARP, &[])?,
            own_ipv4: Ipv4Addr::UNSPECIFIED,
            ndp,
            own_ipv6: Ipv6Addr::UNSPECIFIED,
            _groups: join_solicited_node_groups(interface, vips),
        })
    }

    /// Sets the MAC address and the own addresses of the interface, the preferred one first.
    pub(crate) fn set_source_addresses(&mut self, mac: Mac, own: &[IpAddr]) {
        self.mac = mac;
        let ipv4 = own.iter().find_map(|address| match address {
            IpAddr::V4(address) => Some(*address),
            IpAddr::V6(_) => None,
        });
        let ipv6 = own.iter().filter_map(|address| match address {
            IpAddr::V4(_) => None,
            IpAddr::V6(address) => Some(*address),
        });
        self.own_ipv4 = ipv4.unwrap_or(Ipv4Addr::UNSPECIFIED);
        // Prefer a link-local source address, because all neighbours can reply to it without a
        // route.
        let ipv6 = ipv6.min_by_key(|address| !address.is_unicast_link_local());
        self.own_ipv6 = ipv6.unwrap_or(Ipv6Addr::UNSPECIFIED);
    }

    /// Announces that this interface has `address`, by gratuitous ARP or an unsolicited neighbour
    /// advertisement.
    pub(crate) fn announce(&self, address: IpAddr) -> io::Result<()> {
        match address {
            IpAddr::V4(address) => self.send_arp(&arp::announcement(address, self.mac), None),
            IpAddr::V6(address) => {
                self.send_ndp(&ndp::announcement(address, self.mac), ndp::ALL_NODES_MAC)
            }
        }
    }

    /// Sends an ARP request or neighbour solicitation for `address`, to see whether that machine is
    /// reachable. With `mac` it goes only to that MAC address.
    pub(crate) fn send_neighbour_request(
        &self,
        address: IpAddr,
        mac: Option<Mac>,
    ) -> io::Result<()> {
        match address {
            IpAddr::V4(address) => {
                self.send_arp(&arp::request(address, self.own_ipv4, self.mac), mac)
            }
            IpAddr::V6(address) => {
                let packet = ndp::solicitation(address, self.own_ipv6, self.mac);
                self.send_ndp(&packet, mac.unwrap_or(ndp::solicited_node_mac(address)))
            }
        }
    }

    /// Sends an ARP request or neighbour solicitation for `address` with `vip` as the sender, so
    /// that the machine learns the VIP's MAC address. With `mac` it goes only to that MAC address.
    pub(crate) fn send_neighbour_request_from_vip(
        &self,
        vip: IpAddr,
        address: IpAddr,
        mac: Option<Mac>,
    ) -> io::Result<()> {
        match (vip, address, mac) {
            (IpAddr::V4(vip), IpAddr::V4(address), _) => {
                self.send_arp(&arp::request(address, vip, self.mac), mac)
            }
            (IpAddr::V6(vip), IpAddr::V6(address), Some(mac)) => {
                self.send_ndp(&ndp::unicast_solicitation(address, vip, self.mac), mac)
            }
            (IpAddr::V6(vip), IpAddr::V6(address), None) => self.send_ndp(
                &ndp::solicitation(address, vip, self.mac),
                ndp::solicited_node_mac(address),
            ),
            _ => Err(io::ErrorKind::InvalidInput.into()),
        }
    }

    /// Sends an ARP or ND probe, to find out whether another machine uses `address`. With `mac` it
    /// goes only to that MAC address.
    pub(crate) fn send_conflict_probe(&self, address: IpAddr, mac: Option<Mac>) -> io::Result<()> {
        match address {
            IpAddr::V4(address) => self.send_arp(&arp::probe(address, self.mac), mac),
            IpAddr::V6(address) => self.send_ndp(
                &ndp::probe(address),
                mac.unwrap_or(ndp::solicited_node_mac(address)),
            ),
        }
    }

    /// Sends a test datagram of the [`spread_check`] to the node with the MAC address `peer`, to
    /// see whether the two nodes can pass a VIP's packets to each other.
    pub(crate) fn send_spread_check_datagram(
        &self,
        vip: IpAddr,
        size: u16,
        peer: Mac,
    ) -> io::Result<()> {
        let ethertype = u16::from_be_bytes(IpVersion::of(vip).ether_type);
        self.arp
            .get_ref()
            .send(ethertype, &spread_check::packet(vip, size), peer)
    }

    /// Reads the queued ARP and ND packets. Returns which MAC addresses claim or probe which IP
    /// addresses, and whether more packets may be queued.
    pub(crate) fn read_packets(&self) -> (BTreeSet<(AddressUse, Mac)>, bool) {
        let mut packets = BTreeSet::new();
        let mut more = false;
        for socket in std::iter::once(&self.arp).chain(&self.ndp) {
            more |= socket.get_ref().read_packets(&mut packets);
        }
        packets.retain(|(_, mac)| *mac != self.mac);
        (packets, more)
    }

    /// Reads the queued ARP packets of all other machines. Returns the IP and MAC address of each
    /// sender.
    pub(crate) fn read_arp_senders(&self) -> BTreeSet<(IpAddr, Mac)> {
        let mut packets = BTreeSet::new();
        self.all_arp.read_packets(&mut packets);
        let others = packets.into_iter().filter(|(_, mac)| *mac != self.mac);
        let claims = others.filter_map(|(shown, mac)| match shown {
            AddressUse::Claimed(address) => Some((address, mac)),
            AddressUse::Probed(_) => None,
        });
        claims.collect()
    }

    /// Polls the ARP and ND sockets. Ready if a packet has arrived on one of them.
    pub(crate) fn poll_readable(&self, context: &mut Context<'_>) -> Poll<()> {
        for socket in std::iter::once(&self.arp).chain(&self.ndp) {
            if let Poll::Ready(ready) = socket.poll_read_ready(context) {
                if let Ok(mut ready) = ready {
                    ready.clear_ready();
                }
                return Poll::Ready(());
            }
        }
        Poll::Pending
    }

    /// Sends an ARP packet to the MAC address `to`, or as a broadcast.
    fn send_arp(&self, packet: &[u8], to: Option<Mac>) -> io::Result<()> {
        self.arp
            .get_ref()
            .send(ETHERTYPE_ARP, packet, to.unwrap_or(BROADCAST))
    }

    fn send_ndp(&self, packet: &[u8], to: Mac) -> io::Result<()> {
        match &self.ndp {
            Some(socket) => socket.get_ref().send(ETHERTYPE_IPV6, packet, to),
            None => Err(io::ErrorKind::Unsupported.into()),
        }
    }
}

/// A packet socket for one protocol on one interface. Needs `CAP_NET_RAW`.
struct PacketSocket {
    socket: Socket,
    interface: u32,
    ethertype: u16,
}

impl PacketSocket {
    /// Opens a socket that receives the packets that `filter` accepts; all packets if it is empty.
    fn open(interface: u32, ethertype: u16, filter: &[SockFilter]) -> io::Result<Self> {
        // Create the socket without a protocol, so that it receives nothing until the filter is
        // attached. The bind sets the protocol.
        let socket = Socket::new(Domain::PACKET, Type::DGRAM.nonblocking(), None)?;
        if !filter.is_empty() {
            socket.attach_filter(filter)?;
        }
        socket.bind(&link_layer_socket_address(
            interface,
            ethertype,
            Mac::default(),
        )?)?;
        Ok(Self {
            socket,
            interface,
            ethertype,
        })
    }

    fn send(&self, ethertype: u16, packet: &[u8], to: Mac) -> io::Result<()> {
        let to = link_layer_socket_address(self.interface, ethertype, to)?;
        let sent = match self.socket.send_to(packet, &to) {
            // After the link was down, the first send only returns that stale error, so send again.
            Err(error) if error.raw_os_error() == Some(libc::ENETDOWN) => {
                self.socket.send_to(packet, &to)
            }
            other => other,
        };
        sent.map(drop)
    }

    /// Reads up to [`MAX_READS`] packets, and adds the addresses that they claim or probe to
    /// `packets`. Returns true if more may be queued.
    fn read_packets(&self, packets: &mut BTreeSet<(AddressUse, Mac)>) -> bool {
        (0..MAX_READS).all(|_| self.read_packet(packets))
    }

    /// Reads one packet, and adds the address that it claims or probes to `packets`. Returns false
    /// if no packet is queued.
    fn read_packet(&self, packets: &mut BTreeSet<(AddressUse, Mac)>) -> bool {
        let mut buffer = [0; MAX_PACKET];
        loop {
            match recvfrom(&self.socket, &mut buffer[..], RecvFlags::empty()) {
                Ok((length, _, sender)) => {
                    let packet = &buffer[..length];
                    packets.extend(if self.ethertype == ETHERTYPE_ARP {
                        arp::read(packet)
                    } else {
                        ndp::read(packet, sender.as_ref().map(sender_mac).unwrap_or_default())
                    });
                    return true;
                }
                // `ENETDOWN` only says that the link is or was down. Try again, because earlier
                // packets can still be queued.
                Err(Errno::INTR | Errno::NETDOWN) => {}
                Err(_would_block) => return false,
            }
        }
    }
}

/// Joins the solicited-node multicast group of each IPv6 VIP, so that switches and this machine's
/// interface let other machines' probes for it pass.
fn join_solicited_node_groups(interface: u32, vips: &[IpAddr]) -> Option<Socket> {
    let socket = Socket::new(Domain::IPV6, Type::DGRAM, None).ok()?;
    for vip in vips {
        if let IpAddr::V6(vip) = vip {
            // The join fails if the interface has no IPv6. That does no harm, because the node
            // can't hold the VIP then.
            let _ = socket.join_multicast_v6(&ndp::solicited_node(*vip), interface);
        }
    }
    Some(socket)
}

impl AsRawFd for PacketSocket {
    fn as_raw_fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }
}

/// The MAC address in the address of a packet socket's sender.
#[allow(unsafe_code)]
fn sender_mac(sender: &SocketAddrAny) -> Mac {
    if sender.addr_len() as usize != size_of::<libc::sockaddr_ll>() {
        return Mac::default();
    }
    // SAFETY: the kernel has written a `sockaddr_ll`, as the length shows.
    let address = unsafe { sender.as_ptr().cast::<libc::sockaddr_ll>().read_unaligned() };
    Mac(std::array::from_fn(|byte| address.sll_addr[byte]))
}
