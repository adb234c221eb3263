//! The address of the decoy: a dummy TCP listener that the launcher opens. The `tproxy` rules that
//! pass packets of unknown connections to other nodes need it.

use std::net::SocketAddr;

use crate::netlink::IpVersion;
use chinthe_wire::spread_check;

/// The TCP port of the decoy, a dummy listener for the `tproxy` rules. No service uses this port.
/// `tproxy` looks for a packet's connection, and then for a listener. Given this port, it can't
/// find a service's listener by mistake.
pub(crate) const UNUSED_PORT: u16 = 7780;

/// The address of the decoy: a TCP listener that gets no packets. It only lets a `tproxy` rule
/// distinguish a packet without a local connection from one of another program's connection. No
/// machine has this address. The launcher opens the decoy, so that it outlasts guard and daemon
/// processes.
pub(crate) fn tproxy_decoy_address(version: IpVersion) -> SocketAddr {
    (
        spread_check::foreign_address(version.any_address()),
        UNUSED_PORT,
    )
        .into()
}
