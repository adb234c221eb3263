//! Whether beacons arrive: the advertisements that the holder of a VIP also sends by multicast on
//! the VIP's network.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read};
use std::net::SocketAddrV4;
use std::time::Duration;

use rustix::net::netdevice::name_to_index;
use socket2::{Domain, InterfaceIndexOrAddress, Socket, Type};

use super::vips::holder;
use crate::tools::doctor::{Case, Finding, in_parallel};
use chinthe_wire::beacon;

/// The longest wait. With longer advertisement intervals a beacon may not arrive in this time.
const TIMEOUT: Duration = Duration::from_secs(2);

pub(in crate::tools::doctor) fn check(case: &Case) -> Vec<Finding> {
    // One VIP that another node holds, for each interface.
    let held_elsewhere = case.vips_on_networks().filter_map(|vip| {
        let holder = holder(case, vip).filter(|holder| *holder != case.identity.name)?;
        let timeout = vip.advertisement_interval * 4;
        (timeout <= TIMEOUT).then_some((vip.interface.on(&case.identity.name)?, (holder, timeout)))
    });
    let held_elsewhere: BTreeMap<_, _> = held_elsewhere.collect();
    let findings = in_parallel(held_elsewhere, |(interface, (holder, timeout))| {
        judge(interface, &holder, timeout)
    });
    findings.into_iter().flatten().collect()
}

fn judge(interface: &str, holder: &str, timeout: Duration) -> Option<Finding> {
    match receive(interface, timeout) {
        Ok(()) => Some(Finding::ok(format!(
            "multicast advertisements of `{holder}` arrive on `{interface}`"
        ))),
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
            Some(Finding::warning(
                format!("no multicast advertisements of `{holder}` arrive on `{interface}`"),
                format!(
                    "let multicast to {}, {}/udp, pass; without it the nodes depend on unicast alone",
                    beacon::GROUP,
                    beacon::PORT
                ),
            ))
        }
        // The interface is missing, or another program has the port: other checks report that.
        Err(_) => None,
    }
}

/// Waits for any beacon. The daemon still receives it, too.
fn receive(interface: &str, timeout: Duration) -> io::Result<()> {
    let mut socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind_device(Some(interface.as_bytes()))?;
    socket.bind(&SocketAddrV4::new(beacon::GROUP, beacon::PORT).into())?;
    let index = name_to_index(&socket, interface)?;
    socket.join_multicast_v4_n(&beacon::GROUP, &InterfaceIndexOrAddress::Index(index))?;
    socket.set_read_timeout(Some(timeout))?;
    socket.read(&mut [0; 64]).map(drop)
}
