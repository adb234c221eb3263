//! Queries of the kernel's routing and neighbour tables (rtnetlink(7)): whether a datagram would have
//! to wait for ARP or ND.

use std::io::Read;
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Socket, Type};

use chinthe_wire::octets;

/// The length of `nlmsghdr`.
const HEADER: usize = 16;
/// The length of both `rtmsg` and `ndmsg`. Their attributes follow.
const FIXED_PART: usize = 12;
/// The offsets of `rtm_type`, `ndm_ifindex` and `ndm_state`.
const ROUTE_TYPE_AT: usize = 7;
const INTERFACE_AT: usize = 4;
const STATE_AT: usize = 8;

/// What the kernel has stored about the next machine on the way to a client.
pub(super) enum NextHop {
    /// The kernel has the MAC address, or needs none.
    Resolved,
    /// The machine has not answered ARP or ND.
    Silent,
    /// The kernel has no entry, or the query has failed.
    Unknown,
}

/// The state of the next hop from the local address `source` to `client`.
pub(super) fn next_hop(source: IpAddr, client: SocketAddr) -> NextHop {
    match neighbour_state(source, client) {
        Some(libc::NUD_INCOMPLETE | libc::NUD_FAILED) => NextHop::Silent,
        Some(libc::NUD_NONE) | None => NextHop::Unknown,
        Some(_) => NextHop::Resolved,
    }
}

fn neighbour_state(source: IpAddr, client: SocketAddr) -> Option<u16> {
    let socket = Socket::new(libc::AF_NETLINK.into(), Type::RAW.nonblocking(), None).ok()?;
    let family = i32::from(Domain::for_address(client)) as u8;
    let source = octets(source);
    let client = octets(client.ip());
    let prefix = 8 * client.len() as u8;

    let mut request = vec![family, prefix, prefix];
    request.resize(FIXED_PART, 0);
    add_attribute(&mut request, libc::RTA_DST, &client);
    add_attribute(&mut request, libc::RTA_SRC, &source);
    let route = query(&socket, libc::RTM_GETROUTE, &request)?;
    if *route.get(ROUTE_TYPE_AT)? == libc::RTN_LOCAL {
        return Some(libc::NUD_NOARP);
    }
    let next_hop = find_attribute(&route, libc::RTA_GATEWAY).unwrap_or(&client);

    let mut request = vec![family];
    request.resize(INTERFACE_AT, 0);
    request.extend(find_attribute(&route, libc::RTA_OIF)?);
    request.resize(FIXED_PART, 0);
    add_attribute(&mut request, libc::NDA_DST, next_hop);
    let neighbour = query(&socket, libc::RTM_GETNEIGH, &request)?;
    read_u16(&neighbour, STATE_AT)
}

/// Sends a request, and returns the reply without its header. `None` if the reply is an error.
fn query(mut socket: &Socket, kind: u16, request: &[u8]) -> Option<Vec<u8>> {
    let length = (HEADER + request.len()) as u32;
    let mut message = length.to_ne_bytes().to_vec();
    message.extend(kind.to_ne_bytes());
    message.extend((libc::NLM_F_REQUEST as u16).to_ne_bytes());
    message.resize(HEADER, 0);
    message.extend(request);
    socket.send(&message).ok()?;
    let mut reply = [0; 1024];
    let length = socket.read(&mut reply).ok()?;
    let kind = read_u16(&reply, size_of::<u32>())?;
    if i32::from(kind) == libc::NLMSG_ERROR {
        return None;
    }
    reply.get(HEADER..length).map(<[u8]>::to_vec)
}

/// The length of `value` has to be a multiple of four.
fn add_attribute(message: &mut Vec<u8>, kind: u16, value: &[u8]) {
    let length = 4 + value.len() as u16;
    message.extend(length.to_ne_bytes());
    message.extend(kind.to_ne_bytes());
    message.extend(value);
}

fn find_attribute(message: &[u8], kind: u16) -> Option<&[u8]> {
    let mut rest = message.get(FIXED_PART..)?;
    loop {
        let length = usize::from(read_u16(rest, 0)?);
        let value = rest.get(4..length)?;
        if read_u16(rest, 2)? == kind {
            return Some(value);
        }
        rest = rest.get(length.next_multiple_of(4)..)?;
    }
}

fn read_u16(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}
