//! A network interface, read from the few attributes that the guard needs. Drivers and later kernels
//! add attributes, and the netlink library refuses a whole message for one that it can't parse.

use libc::{
    IFLA_ADDRESS, IFLA_AF_SPEC, IFLA_IFNAME, IFLA_INFO_KIND, IFLA_INFO_SLAVE_KIND, IFLA_LINKINFO,
    IFLA_MASTER, IFLA_MTU,
};
use rtnetlink::packet_core::{DecodeError, Parseable};

use crate::netlink::attribute_payloads;
use chinthe_model::Mac;

/// The size of `struct ifinfomsg`.
const HEADER: usize = 16;
/// The attribute with an interface's IPv6 settings, and the position of `disable_ipv6` among them.
const IFLA_INET6_CONF: u16 = 2;
const DEVCONF_DISABLE_IPV6: usize = 26;

/// A network interface.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct Link {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) mac: Mac,
    pub(crate) mtu: u16,
    /// The interface is up and has a carrier.
    pub(crate) up: bool,
    /// The interface can have IPv6 addresses.
    pub(crate) has_ipv6: bool,
    /// The fence, which blocks the VIPs of a hung node, has to filter this interface. False for the
    /// loopback interface and for ports of a bridge or a bond: the fence filters the bridge or bond
    /// itself.
    pub(crate) needs_fence: bool,
    pub(crate) is_bridge: bool,
}

impl Parseable<[u8]> for Link {
    fn parse(message: &[u8]) -> Result<Self, DecodeError> {
        let (header, attributes) = message
            .split_at_checked(HEADER)
            .ok_or("the message has no header")?;
        let find = |path: &[u16]| {
            path.iter().try_fold(attributes, |within, kind| {
                attribute_payloads(within, *kind).next()
            })
        };
        let text = |path: &[u16]| {
            find(path)
                .and_then(|bytes| bytes.split(|byte| *byte == 0).next())
                .unwrap_or_default()
        };
        let number = |bytes: &[u8], position: usize| {
            Some(u32::from_ne_bytes(
                *bytes.get(4 * position..)?.first_chunk()?,
            ))
        };
        let has_flags =
            |flags: i32| number(header, 2).is_some_and(|own| own & flags as u32 == flags as u32);
        // An interface in a VRF also has a controller, but is no port of a bridge or a bond.
        let is_port = find(&[IFLA_MASTER])
            .and_then(|bytes| number(bytes, 0))
            .is_some_and(|index| index != 0)
            && text(&[IFLA_LINKINFO, IFLA_INFO_SLAVE_KIND]) != b"vrf";
        // Without support for IPv6, the kernel reports nothing about it.
        let ipv6 = find(&[IFLA_AF_SPEC, libc::AF_INET6 as u16, IFLA_INET6_CONF]);
        let mtu = find(&[IFLA_MTU]).and_then(|bytes| number(bytes, 0));
        Ok(Self {
            index: number(header, 1).unwrap_or_default(),
            name: String::from_utf8_lossy(text(&[IFLA_IFNAME])).into_owned(),
            mac: find(&[IFLA_ADDRESS])
                .and_then(|bytes| bytes.try_into().ok())
                .map(Mac)
                .unwrap_or_default(),
            mtu: u16::try_from(mtu.unwrap_or(0)).unwrap_or(u16::MAX),
            up: has_flags(libc::IFF_UP | libc::IFF_LOWER_UP),
            has_ipv6: ipv6.and_then(|settings| number(settings, DEVCONF_DISABLE_IPV6)) == Some(0),
            needs_fence: !has_flags(libc::IFF_LOOPBACK) && !is_port,
            is_bridge: text(&[IFLA_LINKINFO, IFLA_INFO_KIND]) == b"bridge",
        })
    }
}
