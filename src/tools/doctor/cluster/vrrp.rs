//! Other VRRP routers, such as keepalived, that use the same addresses. They and chinthe would both
//! hold a VIP.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use rustix::net::netdevice::name_to_index;
use socket2::{Domain, InterfaceIndexOrAddress, Protocol, Socket, Type};

use crate::tools::doctor::{Case, Finding};
use chinthe_config::Vip;
use chinthe_wire::vrrp::{Advertisement, GROUP, PROTOCOL};

/// Two advertisement intervals of the default, 1 s, and a little more.
const TIMEOUT: Duration = Duration::from_millis(2200);

pub(in crate::tools::doctor) fn check(case: &Case) -> Vec<Finding> {
    let mut findings = Vec::new();
    if is_running("keepalived") {
        let migrating = case.config.vips.iter().find(|vip| vip.vrrp.is_some());
        let message = "keepalived runs on this host";
        findings.push(match migrating {
Some(vip) => Finding::note(message, migration_hint(vip)),
None => Finding::warning(message, "if it has the same addresses, move them with `vrrp` and `chinthe adopt`, and disable it afterwards"),
});
    }
    if case.config.vips.is_empty() {
        return findings;
    }
    match listen(case) {
        Ok(routers) => findings.extend(judge(case, &routers)),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            findings.push(Finding::skipped(
                "only root can see the advertisements of other VRRP routers",
                "run this command as root",
            ));
        }
        Err(error) => findings.push(Finding::warning(
            format!("can't receive the advertisements of other VRRP routers: {error}"),
            "`tcpdump -n proto 112` may show them",
        )),
    }
    findings
}

fn judge(case: &Case, routers: &BTreeMap<IpAddr, Advertisement>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (
        from,
        Advertisement {
            vrid: router,
            addresses,
            ..
        },
    ) in routers
    {
        for (vip, ip) in case
            .vip_addresses()
            .filter(|(_, ip)| addresses.contains(ip))
        {
            let name = &vip.name;
            if vip.vrrp.as_ref().is_some_and(|vrrp| vrrp.vrid == *router) {
                findings.push(Finding::ok(format!(
                    "`{name}`: the virtual router of `vrrp` has {ip} at {from}"
                )));
                continue;
            }
            findings.push(Finding::error(
                format!(
                    "`{name}`: a VRRP router at {from} also has {ip} (virtual router id {router})"
                ),
                "two programs would hold the address: set `vrrp` and move it with `chinthe adopt`, or stop keepalived there before chinthe starts",
            ));
        }
    }
    if findings.is_empty() {
        findings.push(Finding::ok(match routers.len() {
            0 => "no other VRRP router on the VIPs' networks".to_owned(),
            count => {
                format!("{count} VRRP routers on the VIPs' networks, none with the same addresses")
            }
        }));
    }
    findings
}

/// Collects the advertisements on the interfaces of the VIPs, by sender.
fn listen(case: &Case) -> std::io::Result<BTreeMap<IpAddr, Advertisement>> {
    let mut socket = Socket::new(
        Domain::IPV4,
        Type::RAW,
        Some(Protocol::from(i32::from(PROTOCOL))),
    )?;
    for vip in &case.config.vips {
        // An interface that is missing or has joined already is no error here.
        let interface = vip.interface.on(&case.identity.name);
        if let Some(index) = interface.and_then(|name| name_to_index(&socket, name).ok()) {
            let _ = socket.join_multicast_v4_n(&GROUP, &InterfaceIndexOrAddress::Index(index));
        }
    }
    let started = Instant::now();
    let mut routers = BTreeMap::new();
    let mut buffer = [0; 2048];
    loop {
        let left = TIMEOUT.saturating_sub(started.elapsed());
        if left.is_zero() {
            return Ok(routers);
        }
        // A timeout of zero would be none.
        socket.set_read_timeout(Some(left.max(Duration::from_millis(1))))?;
        if let Ok(length) = socket.read(&mut buffer)
            && let Some((from, advertisement)) =
                Advertisement::decode_ipv4_packet(&buffer[..length])
        {
            routers.insert(from, advertisement);
        }
    }
}

/// Whether a process with this name runs on this host.
pub(in crate::tools::doctor) fn is_running(name: &str) -> bool {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let names =
        processes.filter_map(|process| std::fs::read_to_string(process.path().join("comm")).ok());
    names.into_iter().any(|running| running.trim_end() == name)
}

/// What to do about keepalived while a VIP has `vrrp`.
pub(in crate::tools::doctor) fn migration_hint(vip: &Vip) -> String {
    format!(
        "leave keepalived running on the MASTER until `chinthe adopt {}` on another node has moved the VIP",
        vip.name
    )
}
