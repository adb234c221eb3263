//! VRRP advertisements to and from the keepalived nodes of one virtual router. No call blocks.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::net::netdevice::name_to_index;
use socket2::{Domain, InterfaceIndexOrAddress, Socket, Type};

use chinthe_config::Vrrp;
use chinthe_wire::vrrp::{Advertisement, GROUP, GROUP_IPV6};

/// The priority that makes all other routers BACKUP.
pub const HIGHEST: u8 = 255;
/// A MASTER answers this priority at once. Without that answer, a BACKUP takes over (RFC 9568
/// section 6.4).
pub const RESIGNED: u8 = 0;

/// Routers drop advertisements with another TTL.
const HOPS: u32 = 255;
/// More packets than the socket's buffer usually holds.
const READ_LIMIT: usize = 512;

/// A raw socket for the VRRP advertisements of one VIP.
pub struct VrrpSocket {
    socket: Socket,
    interface: String,
    vrrp: Vrrp,
}

impl VrrpSocket {
    /// `raw` is a new raw socket for VRRP.
    pub fn new(raw: OwnedFd, vrrp: &Vrrp, interface: &str) -> io::Result<Self> {
        let socket = Socket::from(raw);
        let index = name_to_index(&socket, interface)?;
        socket.bind_device(Some(interface.as_bytes()))?;
        if vrrp.is_ipv6() {
            socket.set_unicast_hops_v6(HOPS)?;
            socket.set_multicast_hops_v6(HOPS)?;
            socket.set_multicast_loop_v6(false)?;
            socket.join_multicast_v6(&GROUP_IPV6, index)?;
        } else {
            socket.set_ttl_v4(HOPS)?;
            socket.set_multicast_ttl_v4(HOPS)?;
            socket.set_multicast_loop_v4(false)?;
            socket.join_multicast_v4_n(&GROUP, &InterfaceIndexOrAddress::Index(index))?;
        }
        Ok(Self {
            socket,
            interface: interface.to_owned(),
            vrrp: vrrp.clone(),
        })
    }

    /// Whether the socket was opened with these settings.
    pub fn is_for(&self, vrrp: &Vrrp, interface: &str) -> bool {
        self.vrrp == *vrrp && self.interface == interface
    }

    /// The time between two of this node's advertisements. It is at most keepalived's interval: a
    /// BACKUP of version 3 uses the interval of the last advertisement that it has received (RFC
    /// 9568 section 6.4.2), and the old MASTER's last one can cross this node's first.
    pub fn interval(&self) -> Duration {
        self.advertised_interval().min(self.vrrp.interval)
    }

    /// The interval in this node's advertisements. Routers of version 3 accept any: it is long
    /// enough for a failover between chinthe nodes, and short enough for a quick way back.
    fn advertised_interval(&self) -> Duration {
        if self.vrrp.version == 2 {
            self.vrrp.interval
        } else {
            Duration::from_secs(1)
        }
    }

    /// Sends an advertisement to all routers. Fails if it can be sent to none.
    pub fn send(&self, priority: u8) -> io::Result<()> {
        let Vrrp {
            version,
            vrid,
            password,
            addresses,
            mut peers,
            ..
        } = self.vrrp.clone();
        let advertisement = Advertisement {
            version,
            vrid,
            priority,
            interval: self.advertised_interval(),
            password,
            addresses,
        };
        if peers.is_empty() {
            peers.push(if self.vrrp.is_ipv6() {
                GROUP_IPV6.into()
            } else {
                GROUP.into()
            });
        }
        let mut results = Vec::new();
        for to in peers {
            results.push(match self.source_towards(to) {
                Ok(from) if from == to => continue,
                Ok(from) => self
                    .socket
                    .send_to(
                        &advertisement.encode(from, to),
                        &SocketAddr::new(to, 0).into(),
                    )
                    .map(drop),
                Err(error) => Err(error),
            });
        }
        results.into_iter().reduce(Result::or).unwrap_or(Ok(()))
    }

    /// The checksum covers the source address, which the kernel chooses.
    fn source_towards(&self, to: IpAddr) -> io::Result<IpAddr> {
        let to = SocketAddr::new(to, crate::sockets::PORT);
        let socket = Socket::new(Domain::for_address(to), Type::DGRAM, None)?;
        socket.bind_device(Some(self.interface.as_bytes()))?;
        socket.connect(&to.into())?;
        Ok(std::net::UdpSocket::from(socket).local_addr()?.ip())
    }

    /// Reads what has arrived. If a MASTER has advertised one of the addresses: whether it yields
    /// to this node's advertisements, or why it may not.
    pub fn receive(&self) -> Option<Result<(), &'static str>> {
        let mut buffer = [0; 4200];
        let mut latest = None;
        for _ in 0..READ_LIMIT {
            let Ok(length) = (&self.socket).read(&mut buffer) else {
                break;
            };
            let read = if self.vrrp.is_ipv6() {
                Advertisement::decode(&buffer[..length], true)
            } else {
                Advertisement::decode_ipv4_packet(&buffer[..length]).map(|(_, read)| read)
            };
            let is_own = |address| self.vrrp.addresses.contains(address);
            if let Some(read) = &read
                && read.priority != RESIGNED
                && read.addresses.iter().any(is_own)
            {
                latest = Some(self.compare(read));
            }
        }
        latest
    }

    fn compare(&self, read: &Advertisement) -> Result<(), &'static str> {
        let own = &self.vrrp;
        let set = |addresses: &[IpAddr]| addresses.iter().copied().collect::<BTreeSet<_>>();
        let differences = [
            (read.vrid != own.vrid, "it has another `vrid`"),
            (read.version != own.version, "it has another `version`"),
            (read.password != own.password, "it has another `auth_pass`"),
            (
                own.version == 2 && read.interval != own.interval,
                "it has another `advertisement_interval`",
            ),
            (
                set(&read.addresses) != set(&own.addresses),
                "it has other `addresses`",
            ),
            (
                read.priority == HIGHEST,
                "it has priority 255, and needs a lower one",
            ),
        ];
        differences
            .into_iter()
            .find(|(differs, _)| *differs)
            .map_or(Ok(()), |(_, reason)| Err(reason))
    }
}
