//! The check that refuses a VIP whose interface is in a VRF.
//!
//! After a planned move the old holder has the VIP on `lo`, which is outside the VRF, so the
//! service would stop.

use std::io;

use rtnetlink::packet_core::{NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::{InfoPortKind, LinkAttribute, LinkInfo, LinkMessage};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with,
};

use chinthe_config::Failure;

/// The size of the buffer for a netlink reply. The kernel sends no larger message.
const MAX_REPLY: usize = 32 * 1024;

/// Fails if the interface of a VIP is in a VRF. A missing interface passes.
pub fn check_outside_vrf(interface: &str) -> Result<(), Failure> {
    let is_vrf_port = |attribute: &LinkAttribute| match attribute {
        LinkAttribute::LinkInfo(infos) => infos.contains(&LinkInfo::PortKind(InfoPortKind::Vrf)),
        _ => false,
    };
    if !read_interface_attributes(interface)
        .is_ok_and(|link| link.attributes.iter().any(is_vrf_port))
    {
        return Ok(());
    }
    Err(Failure::new(
        format!("the interface `{interface}` is in a VRF, where chinthe can't hold a VIP"),
        format!(
            "take it out with `ip link set {interface} nomaster`, or use a network namespace instead of the VRF"
        ),
    ))
}

/// Reads an interface's attributes by netlink, because /sys can show the interfaces of another
/// network namespace.
fn read_interface_attributes(name: &str) -> io::Result<LinkMessage> {
    let mut link = LinkMessage::default();
    link.attributes.push(LinkAttribute::IfName(name.into()));
    let mut request = NetlinkMessage::from(RouteNetlinkMessage::GetLink(link));
    request.header.flags = NLM_F_REQUEST;
    request.finalize();
    let mut bytes = vec![0; MAX_REPLY];
    request.serialize(&mut bytes[..request.buffer_len()]);
    let socket = socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        None,
    )?;
    send(&socket, &bytes[..request.buffer_len()], SendFlags::empty())?;
    let (length, _) = recv(&socket, &mut *bytes, RecvFlags::DONTWAIT)?;
    match NetlinkMessage::deserialize(&bytes[..length])
        .map_err(io::Error::other)?
        .payload
    {
        NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewLink(link)) => Ok(link),
        _ => Err(io::ErrorKind::NotFound.into()),
    }
}
