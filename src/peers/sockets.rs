//! The sockets for datagrams between nodes. None of them blocks.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, SocketAddrV4, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::net::netdevice::name_to_index;
use rustix::time::{ClockId, clock_gettime};
use socket2::{Domain, InterfaceIndexOrAddress, Protocol, Socket, Type};

use chinthe_config::Failure;
use chinthe_wire::beacon;
use chinthe_wire::seal::MAX_DATAGRAM;

/// The port of all datagrams except beacons.
pub const PORT: u16 = 7780;

/// Bytes for datagrams that are not read yet. The kernel's default is too small for the
/// resignations from 300 VIPs.
const RECEIVE_BUFFER: usize = 512 << 10;

/// The request for the arrival time of the last datagram, as a `timespec`: socket(7).
const SIOCGSTAMPNS: libc::Ioctl = 0x8907;

/// A received datagram.
pub(super) struct Datagram<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) from: SocketAddr,
    /// How long the datagram has waited in the socket.
    pub(super) age: Duration,
}

/// Opens port 7780/udp on the node's own address. Call this as the user that the daemon runs as,
/// because only sockets of one user can share a port.
pub fn bind(address: SocketAddr) -> Result<UdpSocket, Failure> {
    let open = || -> io::Result<UdpSocket> {
        let socket = socket(address)?;
        socket.set_recv_buffer_size(RECEIVE_BUFFER)?;
        socket.bind(&address.into())?;
        // Set after the bind, so that the bind fails if another chinthe has the port.
        socket.set_reuse_port(true)?;
        Ok(socket.into())
    };
    open().map_err(|source| match source.kind() {
        io::ErrorKind::AddrInUse => in_use(address),
        io::ErrorKind::AddrNotAvailable => Failure::new(
            format!("{} is not an address of this machine", address.ip()),
            "if it arrives later, for example by DHCP, start chinthe again, as systemd does; else correct \
             `[cluster.nodes]`, or choose the node with `--node NAME`",
        ),
        _ => failure(&format!("{address}/udp can't be opened"), &source),
    })
}

/// The receiving side of port 7780/udp.
pub(super) struct UnicastSocket {
    socket: Arc<UdpSocket>,
    buffer: Vec<u8>,
    /// When the socket last had no datagram.
    empty_at: Instant,
}

impl UnicastSocket {
    pub(super) fn new(socket: Arc<UdpSocket>) -> Self {
        Self {
            socket,
            buffer: vec![0; MAX_DATAGRAM],
            empty_at: Instant::now(),
        }
    }

    pub(super) fn receive(&mut self) -> Option<Datagram<'_>> {
        let Ok((length, from)) = self.socket.recv_from(&mut self.buffer) else {
            self.empty_at = Instant::now();
            return None;
        };
        Some(Datagram {
            bytes: &self.buffer[..length],
            from,
            age: age_of_last(&self.socket, self.empty_at),
        })
    }

    /// The next datagram, which stays in the socket.
    pub(super) fn peek(&mut self) -> Option<&[u8]> {
        let length = self.socket.peek(&mut self.buffer).ok()?;
        Some(&self.buffer[..length])
    }

    pub(super) fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Port 7781/udp in the multicast group, on each interface with a VIP.
pub(super) struct BeaconSockets {
    /// By name: the kernel's number of the interface, and its socket. `None` while the interface is
    /// missing.
    interfaces: BTreeMap<String, Option<(u32, UdpSocket)>>,
    buffer: Vec<u8>,
    /// When no socket had a datagram.
    empty_at: Instant,
}

const GROUP: SocketAddrV4 = SocketAddrV4::new(beacon::GROUP, beacon::PORT);

impl BeaconSockets {
    pub(super) fn open(interfaces: &[String]) -> Result<Self, Failure> {
        let mut sockets = Self {
            interfaces: BTreeMap::new(),
            buffer: vec![0; MAX_DATAGRAM],
            empty_at: Instant::now(),
        };
        sockets.set_interfaces(interfaces)?;
        Ok(sockets)
    }

    /// Replaces the list of interfaces. Those that stay keep their sockets.
    pub(super) fn set_interfaces(&mut self, names: &[String]) -> Result<(), Failure> {
        self.interfaces.retain(|name, _| names.contains(name));
        for name in names {
            self.interfaces.entry(name.clone()).or_default();
        }
        self.follow_interfaces()
    }

    /// Opens sockets on interfaces that are new, and closes those of interfaces that are gone.
    /// Returns the first error.
    pub(super) fn follow_interfaces(&mut self) -> Result<(), Failure> {
        let mut result = Ok(());
        for (name, open) in &mut self.interfaces {
            let followed = follow(name, open).map_err(|source| match source.kind() {
                io::ErrorKind::AddrInUse => in_use(GROUP.into()),
                _ => failure(&format!("can't receive beacons on `{name}`"), &source),
            });
            result = result.and(followed);
        }
        result
    }

    /// Sends a beacon on all interfaces, and returns on how many it succeeded.
    pub(super) fn send(&self, datagram: &[u8]) -> u64 {
        self.sockets()
            .filter(|socket| socket.send_to(datagram, GROUP).is_ok())
            .count() as u64
    }

    pub(super) fn receive(&mut self) -> Option<Datagram<'_>> {
        for (_, socket) in self.interfaces.values().flatten() {
            if let Ok((length, from)) = socket.recv_from(&mut self.buffer) {
                return Some(Datagram {
                    bytes: &self.buffer[..length],
                    from,
                    age: age_of_last(socket, self.empty_at),
                });
            }
        }
        self.empty_at = Instant::now();
        None
    }

    pub(super) fn as_fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.sockets().map(AsFd::as_fd)
    }

    fn sockets(&self) -> impl Iterator<Item = &UdpSocket> {
        self.interfaces.values().flatten().map(|(_, socket)| socket)
    }
}

/// A socket belongs to one interface for good, so another interface with the same name needs a new
/// one.
fn follow(name: &str, open: &mut Option<(u32, UdpSocket)>) -> io::Result<()> {
    let socket = socket(GROUP.into())?;
    let index = match name_to_index(&socket, name) {
        Ok(index) => Some(index),
        Err(Errno::NODEV) => None,
        Err(error) => return Err(error.into()),
    };
    if open.as_ref().map(|(index, _)| *index) != index {
        *open = None;
        let opened = index
            .map(|index| open_on(socket, name, index))
            .transpose()?;
        *open = index.zip(opened);
    }
    Ok(())
}

/// How long ago the datagram arrived that was read last. A daemon that has stalled must not take
/// old advertisements for new ones.
#[allow(unsafe_code)]
fn age_of_last(socket: &UdpSocket, empty_at: Instant) -> Duration {
    let mut stamp = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the kernel writes one `timespec`. The first call turns the time stamps on.
    if unsafe { libc::ioctl(socket.as_raw_fd(), SIOCGSTAMPNS, &raw mut stamp) } != 0 {
        return Duration::ZERO;
    }
    let now = Duration::try_from(clock_gettime(ClockId::Realtime)).unwrap_or_default();
    let age = now.saturating_sub(Duration::new(stamp.tv_sec as u64, stamp.tv_nsec as u32));
    // The stamp is by the wall clock, which can jump.
    age.min(empty_at.elapsed())
}

fn open_on(socket: Socket, interface: &str, index: u32) -> io::Result<UdpSocket> {
    // Several nodes on one machine receive the same beacons.
    socket.set_reuse_address(true)?;
    socket.set_recv_buffer_size(RECEIVE_BUFFER)?;
    socket.bind_device(Some(interface.as_bytes()))?;
    socket.bind(&GROUP.into())?;
    socket.join_multicast_v4_n(GROUP.ip(), &InterfaceIndexOrAddress::Index(index))?;
    socket.set_multicast_loop_v4(false)?;
    socket.set_multicast_ttl_v4(1)?;
    Ok(socket.into())
}

pub(super) fn socket(address: SocketAddr) -> io::Result<Socket> {
    Socket::new(
        Domain::for_address(address),
        Type::DGRAM.nonblocking().cloexec(),
        Some(Protocol::UDP),
    )
}

fn in_use(address: SocketAddr) -> Failure {
    let hint = format!(
        "`ss -lunp 'sport = :{}'` shows the program, perhaps another chinthe",
        address.port()
    );
    Failure::new(format!("{address} is in use"), hint)
}

/// A system call has failed in `step`.
fn failure(step: &str, error: &io::Error) -> Failure {
    Failure::new(
        format!("{step}: {error}"),
        "`ip addr` shows the addresses of this machine",
    )
}
