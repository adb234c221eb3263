//! The TCP sockets of all programs at the addresses of VIPs: the guard counts them and resets them
//! with `sock_diag(7)`, as `ss --kill` does.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::net::netlink::{SOCK_DIAG, SocketAddrNetlink};
use rustix::net::{RecvFlags, SendFlags, recv, sendto};

use crate::netlink::{
    Attributes, NLM_F_ACK, NLM_F_DUMP, attribute_payloads, encode_netfilter_message, messages,
    open_socket, read_events, request,
};
use chinthe_election::guard::{ConnectionsToReset, GuardVip};
use chinthe_model::TcpConnection;
use chinthe_wire::path_check;

/// The netlink message types that list and destroy sockets, from `linux/sock_diag.h`.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
/// The attribute with a socket's options, and the bit of `IP_TRANSPARENT` in its first byte
/// (`linux/inet_diag.h`, Linux 5.10).
const INET_DIAG_SOCKOPT: u16 = 22;
const TRANSPARENT: u8 = 1 << 5;
/// The attribute with the option `IPV6_V6ONLY` of a listener.
const INET_DIAG_SKV6ONLY: u16 = 11;
/// The attribute with a socket's `tcp_info`.
const INET_DIAG_INFO: u16 = 2;
/// The byte of a request that selects its attributes: `idiag_ext`, after the netlink header.
const EXTENSIONS_OFFSET: usize = 18;
/// How many netlink packets of a socket dump [`time_since_last_client_data`] reads for each IP
/// version, which is some thousands of sockets. The limit exists because the control loop waits for
/// the result.
const SAMPLE_PACKETS: usize = 64;
const PACKET_LENGTH: usize = 32 << 10;
/// The lengths of `inet_diag_sockid` and of `inet_diag_msg`.
const ID_LENGTH: usize = 48;
const MESSAGE_LENGTH: usize = 72;

/// The states of TCP, with the kernel's numbers.
const ESTABLISHED: u8 = 1;
const SYN_SENT: u8 = 2;
const SYN_RECEIVED: u8 = 3;
const TIME_WAIT: u8 = 6;
const CLOSED: u8 = 7;
const LISTEN: u8 = 10;
const CLOSING: u8 = 11;
/// The TCP states that a dump of sockets includes, as a bit mask: all except `TIME_WAIT` and
/// `CLOSED`.
const STATES: u32 = ((2 << CLOSING) - 1) & !(1 << TIME_WAIT | 1 << CLOSED);

/// A TCP socket of any program, as `sock_diag` describes it.
#[derive(Debug, Clone)]
struct TcpSocketInfo {
    family: u8,
    state: u8,
    /// The `inet_diag_sockid`, by which a request to destroy the socket identifies it.
    id: [u8; ID_LENGTH],
    local: SocketAddr,
    remote: SocketAddr,
    user: u32,
    is_transparent: bool,
    /// No program has a descriptor for the socket: it isn't accepted yet, or it is closed. Its user
    /// is then unknown.
    is_orphan: bool,
    /// The socket's program has closed it, and the other side has acknowledged all data.
    is_finished: bool,
    /// For a listener: its accept queue has reached the backlog.
    is_full: bool,
    /// For an IPv6 listener: it also accepts IPv4 clients.
    is_dual_stack: bool,
}

/// A listening TCP socket of any program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TcpListenerState {
    /// The address and port of the listener. A socket for both IP versions has an entry for each.
    pub address: SocketAddr,
    /// The listener's accept queue is full, so the kernel drops the SYNs of new clients.
    pub is_full: bool,
}

/// The TCP listeners in this network namespace. That needs no privileges, and takes no longer with
/// many connections. The list is empty if the kernel lacks the module `tcp_diag`.
pub fn tcp_listeners() -> io::Result<Vec<TcpListenerState>> {
    let mut listeners = Vec::new();
    dump_tcp_sockets(1 << LISTEN, |socket| {
        let has_ipv4 = socket.is_dual_stack && socket.local.ip().is_unspecified();
        let ipv4 = has_ipv4.then(|| SocketAddr::from(([0; 4], socket.local.port())));
        for address in ipv4.into_iter().chain([socket.local]) {
            listeners.push(TcpListenerState {
                address,
                is_full: socket.is_full,
            });
        }
    })?;
    Ok(listeners)
}

/// The local addresses of the open TCP connections that any program has accepted. That needs no
/// privileges, and takes long with many connections.
pub fn addresses_with_connections() -> io::Result<BTreeSet<SocketAddr>> {
    let mut listening = BTreeSet::new();
    let mut connected = BTreeSet::new();
    dump_tcp_sockets(STATES, |socket| {
        if socket.state == LISTEN {
            listening.insert(socket.local.port());
        } else if socket.is_connected() {
            connected.insert((socket.local, socket.is_transparent));
        }
    })?;
    // With `share_port` the proxy's listener has another port than its transparent sockets.
    connected
        .retain(|(local, is_transparent)| *is_transparent || listening.contains(&local.port()));
    Ok(connected.into_iter().map(|(local, _)| local).collect())
}

/// How long ago an open TCP connection of any program at each of these addresses has last exchanged
/// data with a client that `is_remote` accepts. That needs no privileges. An address without such a
/// connection has no entry.
pub fn time_since_last_client_data(
    addresses: &BTreeSet<IpAddr>,
    is_remote: impl Fn(IpAddr) -> bool,
) -> io::Result<BTreeMap<IpAddr, Duration>> {
    let mut ages = BTreeMap::new();
    let mut packet = vec![0; PACKET_LENGTH];
    for family in [libc::AF_INET, libc::AF_INET6] {
        let kernel = open_socket(Some(SOCK_DIAG), 0)?;
        let mut dump = encode_sock_diag_request(
            SOCK_DIAG_BY_FAMILY,
            NLM_F_DUMP,
            family as u8,
            1 << ESTABLISHED,
            &[0; ID_LENGTH],
        );
        dump[EXTENSIONS_OFFSET] = 1 << (INET_DIAG_INFO - 1);
        sendto(
            &kernel,
            &dump,
            SendFlags::empty(),
            &SocketAddrNetlink::new(0, 0),
        )?;
        for _ in 0..SAMPLE_PACKETS {
            let Ok((length, _)) = recv(&kernel, &mut *packet, RecvFlags::DONTWAIT) else {
                break;
            };
            let found =
                messages(&packet[..length]).filter(|message| message.kind == SOCK_DIAG_BY_FAMILY);
            for (socket, age) in found.filter_map(|message| {
                TcpSocketInfo::read(message.body).zip(idle_time(message.body))
            }) {
                let ip = socket.local.ip();
                let is_latest = ages.get(&ip).is_none_or(|known| age < *known);
                if addresses.contains(&ip)
                    && !socket.is_orphan
                    && is_latest
                    && is_remote(socket.remote.ip())
                {
                    ages.insert(ip, age);
                }
            }
        }
    }
    Ok(ages)
}

/// How long ago the socket of an `inet_diag_msg` has received data, or has sent some and got an
/// acknowledgement. `None` while its data doesn't arrive. The offsets are those of `tcp_info`.
fn idle_time(message: &[u8]) -> Option<Duration> {
    let info = attribute_payloads(message.get(MESSAGE_LENGTH..)?, INET_DIAG_INFO).next()?;
    let number = |at: usize| Some(u32::from_ne_bytes(*info.get(at..)?.first_chunk()?));
    let retransmissions = *info.get(2)?;
    let [sent, received, acknowledged] = [number(44)?, number(52)?, number(56)?];
    let milliseconds = received.min(sent.max(acknowledged));
    (retransmissions == 0).then(|| Duration::from_millis(milliseconds.into()))
}

/// Passes each TCP socket in one of these `states` to `visit`. Returns the connection to the kernel.
fn dump_tcp_sockets(states: u32, mut visit: impl FnMut(TcpSocketInfo)) -> io::Result<OwnedFd> {
    let kernel = open_socket(Some(SOCK_DIAG), 0)?;
    for family in [libc::AF_INET, libc::AF_INET6] {
        let dump = encode_sock_diag_request(
            SOCK_DIAG_BY_FAMILY,
            NLM_F_DUMP,
            family as u8,
            states,
            &[0; ID_LENGTH],
        );
        sendto(
            &kernel,
            &dump,
            SendFlags::empty(),
            &SocketAddrNetlink::new(0, 0),
        )?;
        read_events(&kernel, |packet| {
            let found = messages(packet).filter(|message| message.kind == SOCK_DIAG_BY_FAMILY);
            found
                .filter_map(|message| TcpSocketInfo::read(message.body))
                .for_each(&mut visit);
        })?;
    }
    Ok(kernel)
}

impl TcpSocketInfo {
    /// Reads an `inet_diag_msg` with its attributes.
    fn read(bytes: &[u8]) -> Option<Self> {
        let &[family, state, ..] = bytes.first_chunk::<4>()?;
        let id = *bytes.get(4..)?.first_chunk::<ID_LENGTH>()?;
        let number = |at: usize| Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?));
        let end = |port: usize, address: usize| {
            let ip = match i32::from(family) {
                libc::AF_INET => IpAddr::from(*id[address..].first_chunk::<4>()?),
                // A listener for both IP versions has its IPv4 clients as mapped addresses.
                _ => IpAddr::from(*id[address..].first_chunk::<16>()?).to_canonical(),
            };
            Some(SocketAddr::new(
                ip,
                u16::from_be_bytes([id[port], id[port + 1]]),
            ))
        };
        let unacknowledged = number(60)?;
        let user = number(64)?;
        let inode = number(68)?;
        let options = attribute_payloads(bytes.get(MESSAGE_LENGTH..)?, INET_DIAG_SOCKOPT)
            .next()
            .and_then(<[u8]>::first);
        Some(Self {
            family,
            state,
            id,
            local: end(0, 4)?,
            remote: end(2, 20)?,
            user,
            is_transparent: options.is_some_and(|options| options & TRANSPARENT != 0),
            is_orphan: inode == 0,
            // A connection that waits to be accepted has no inode either, but is established. One
            // unacknowledged byte is allowed, because the FIN counts as one.
            is_finished: inode == 0 && state != ESTABLISHED && unacknowledged <= 1,
            // A listener has the length of its queue and its backlog in place of the two byte counts.
            is_full: number(56)? >= number(60)?.max(1),
            is_dual_stack: attribute_payloads(bytes.get(MESSAGE_LENGTH..)?, INET_DIAG_SKV6ONLY)
                .next()
                == Some(&[0]),
        })
    }

    /// Whether the order `reset` selects this connection, which depends on whether its port is one
    /// of the VIP's `local_ports`. A transparent socket without an owner may be the proxy's, so it
    /// is treated like those at `local_ports`.
    fn is_selected_by(&self, reset: ConnectionsToReset, vip: &GuardVip) -> bool {
        let may_be_proxy = self.is_transparent && self.is_orphan;
        if may_be_proxy || vip.local_ports.contains(&self.local.port()) {
            reset.local_ports
        } else {
            reset.other_ports
        }
    }

    fn is_connected(&self) -> bool {
        ![SYN_SENT, SYN_RECEIVED, LISTEN].contains(&self.state) && !self.is_finished
    }
}

/// A snapshot of the host's TCP sockets whose local or remote address is a VIP.
pub(super) struct VipSocketSnapshot {
    kernel: OwnedFd,
    all: Vec<TcpSocketInfo>,
    /// The ports of all TCP listeners on this host.
    listening: BTreeSet<u16>,
}

impl VipSocketSnapshot {
    /// Reads from the kernel the TCP sockets that have one of `vips` at either end. That takes some
    /// milliseconds, and longer with many connections.
    pub(super) fn read(vips: &BTreeSet<IpAddr>) -> io::Result<Self> {
        let mut all = Vec::new();
        let mut listening = BTreeSet::new();
        let kernel = dump_tcp_sockets(STATES, |socket| {
            if socket.state == LISTEN {
                listening.insert(socket.local.port());
            } else if vips.contains(&socket.local.ip()) || vips.contains(&socket.remote.ip()) {
                all.push(socket);
            }
        })?;
        // The launcher's decoy always listens, so a dump without any listener means that the kernel
        // can't list TCP sockets.
        if listening.is_empty() {
            return Err(io::Error::other(
                "the kernel lists no sockets; it needs the module tcp_diag",
            ));
        }
        Ok(Self {
            kernel,
            all,
            listening,
        })
    }

    /// The connections of local programs at these addresses, without those of the daemon. A socket
    /// is the daemon's if it has `daemon_user` and is transparent or outgoing.
    fn connections_of_other_programs(
        &self,
        vip: &[IpAddr],
        daemon_user: Option<u32>,
    ) -> impl Iterator<Item = &TcpSocketInfo> {
        self.all.iter().filter(move |socket| {
            let is_outgoing = !self.listening.contains(&socket.local.port());
            let is_daemon =
                Some(socket.user) == daemon_user && (socket.is_transparent || is_outgoing);
            // A connection from a client on this node to the VIP has both its sockets here. Count
            // only the server's.
            let is_local_client = is_outgoing
                && socket.remote.ip() == socket.local.ip()
                && self.listening.contains(&socket.remote.port());
            socket.is_connected()
                && vip.contains(&socket.local.ip())
                && !is_daemon
                && !is_local_client
        })
    }

    /// The open connections of all programs at these addresses of a VIP, also those of the proxy.
    pub(super) fn connections(&self, vip: &[IpAddr]) -> impl Iterator<Item = TcpConnection> {
        let open = self
            .all
            .iter()
            .filter(|socket| socket.is_connected() && vip.contains(&socket.local.ip()));
        open.map(|socket| TcpConnection {
            server: (socket.local.ip(), socket.local.port()),
            client: (socket.remote.ip(), socket.remote.port()),
        })
    }

    /// The connections of clients on this node that began while another node had the VIP, and that
    /// can't continue now that the address is local: see [`ConnectionsToReset::stranded`]. A client
    /// that connects while this node has the VIP is not one of them: its source is the VIP, or its
    /// server's socket is here too.
    fn local_clients_of_previous_holder(
        &self,
        vip: &[IpAddr],
    ) -> impl Iterator<Item = &TcpSocketInfo> {
        let servers = self
            .all
            .iter()
            .filter(|socket| vip.contains(&socket.local.ip()));
        let served: BTreeSet<_> = servers
            .map(|server| (server.remote, server.local))
            .collect();
        self.all.iter().filter(move |socket| {
            socket.is_connected()
                && vip.contains(&socket.remote.ip())
                && !vip.contains(&socket.local.ip())
                && !served.contains(&(socket.local, socket.remote))
                // Path checks are not stranded, because the rules of the ring let their replies in.
                && !path_check::PORTS.contains(&socket.local.port())
        })
    }

    /// The connections of local programs that `reset` ends. A proxy's connections from the VIP to
    /// its backends last as long as those of its clients. The kernel doesn't name a socket's
    /// process, so the user stands for the program.
    fn sockets_to_reset(
        &self,
        vip: &GuardVip,
        reset: ConnectionsToReset,
        daemon_user: Option<u32>,
    ) -> Vec<&TcpSocketInfo> {
        let all = self.connections_of_other_programs(&vip.addresses, daemon_user);
        let (mut ended, kept): (Vec<_>, Vec<_>) =
            all.partition(|socket| socket.is_selected_by(reset, vip));
        let accepted = kept.iter().filter(|socket| !socket.is_orphan);
        let users: BTreeSet<u32> = accepted.map(|socket| socket.user).collect();
        ended.retain(|socket| {
            self.listening.contains(&socket.local.port()) || !users.contains(&socket.user)
        });
        ended
    }

    /// The number of local programs' connections at a VIP that `reset` leaves open.
    pub(super) fn count_remaining_after_reset(
        &self,
        vip: &GuardVip,
        reset: ConnectionsToReset,
        daemon_user: Option<u32>,
    ) -> u64 {
        let all = self.connections_of_other_programs(&vip.addresses, daemon_user);
        all.filter(|socket| !socket.is_selected_by(reset, vip))
            .count() as u64
    }

    /// The number of local programs' connections at a VIP's `local_ports`.
    pub(super) fn count_at_local_ports(&self, vip: &GuardVip, daemon_user: Option<u32>) -> u64 {
        let all = self.connections_of_other_programs(&vip.addresses, daemon_user);
        all.filter(|socket| vip.local_ports.contains(&socket.local.port()))
            .count() as u64
    }

    /// Destroys the sockets that `reset` selects. Their programs get an error, and their peers a
    /// TCP reset. This node's clients of the addresses `with_route` still reach the holder.
    pub(super) fn reset_connections(
        &self,
        vip: &GuardVip,
        reset: ConnectionsToReset,
        with_route: &BTreeSet<IpAddr>,
        daemon_user: Option<u32>,
    ) -> io::Result<()> {
        let stranded = self
            .local_clients_of_previous_holder(&vip.addresses)
            .filter(|socket| reset.stranded && !with_route.contains(&socket.remote.ip()));
        let of_programs = self.sockets_to_reset(vip, reset, daemon_user);
        for socket in stranded.chain(of_programs) {
            let reply = request(
                &self.kernel,
                &encode_sock_diag_request(
                    SOCK_DESTROY,
                    NLM_F_ACK,
                    socket.family,
                    STATES,
                    &socket.id,
                ),
            )?;
            match reply.into_result() {
                // The connection has ended meanwhile.
                Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESTALE)) => {
                }
                Err(error) => {
                    return Err(io::Error::other(format!(
                        "{error}; the kernel needs CONFIG_INET_DIAG_DESTROY"
                    )));
                }
                Ok(_) => {}
            }
        }
        Ok(())
    }
}

/// Encodes a `sock_diag` request for TCP sockets (`inet_diag_req_v2`).
fn encode_sock_diag_request(
    kind: u16,
    flags: u16,
    family: u8,
    states: u32,
    id: &[u8; ID_LENGTH],
) -> Vec<u8> {
    let rest = Attributes::starting_with_struct(&[&states.to_ne_bytes()[..], id].concat());
    encode_netfilter_message(
        kind,
        flags,
        0,
        [family, libc::IPPROTO_TCP as u8, 0, 0],
        &rest,
    )
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_connection_of_a_client_on_the_node_counts_once_and_is_not_stranded() {
        // A loopback address derived from the process id, so that no other test uses it.
        let vip = [IpAddr::from(Ipv4Addr::from_bits(
            0x7f40_0000 | std::process::id(),
        ))];
        let listener = TcpListener::bind((vip[0], 0)).unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let _server = listener.accept().unwrap();
        let mut sockets = VipSocketSnapshot::read(&vip.into()).unwrap();
        assert_eq!(
            sockets
                .connections_of_other_programs(&vip, Some(rustix::process::geteuid().as_raw()))
                .count(),
            1
        );
        assert_eq!(sockets.local_clients_of_previous_holder(&vip).count(), 0);
        sockets.all.retain(|socket| socket.local.ip() != vip[0]);
        assert_eq!(
            sockets.local_clients_of_previous_holder(&vip).count(),
            1,
            "without its server"
        );
    }
}
