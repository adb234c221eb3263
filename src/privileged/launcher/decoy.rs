//! The address of the decoy, which the launcher opens and the rules of the ring use.

use std::net::SocketAddr;

use crate::netlink::Version;
use chinthe_wire::spread_check;

/// A TCP port on which only the decoy listens. `tproxy` looks for a packet's connection, and then
/// for a listener. Given this port, it can't find a service's listener by mistake.
pub(crate) const UNUSED_PORT: u16 = 7780;

/// The address of the decoy: a listener that gets no packets, and only lets `tproxy` tell "no
/// connection" from "another program's connection". No machine has this address. The launcher opens
/// the decoy, so that it outlasts guards and daemons.
pub(crate) fn decoy_address(version: Version) -> SocketAddr {
    (
        spread_check::foreign_address(version.any_address()),
        UNUSED_PORT,
    )
        .into()
}
