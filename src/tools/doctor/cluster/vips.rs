//! Whether each VIP is free, or held by the right machine.
//!
//! Without privileges, the kernel's own ARP or ND shows whether a machine has an address: this host
//! sends a datagram to it, and looks for the answer in the kernel's table.

use std::net::IpAddr;
use std::time::Duration;

use super::vrrp::{is_running, migration_hint};
use crate::tools::doctor::{Case, Finding, Topic, in_parallel};
use chinthe_config::{Active, Announce, Vip};
use chinthe_core::{Mac, VipState};
use chinthe_daemon::reload::{AddressUse, probe_address};
use chinthe_report::status::Problem;

/// A machine answers ARP within milliseconds. The kernel repeats its request after 1 s.
const TIMEOUT: Duration = Duration::from_millis(1200);

pub(in crate::tools::doctor) fn check(case: &Case) -> Vec<Finding> {
    let mut findings = in_parallel(case.vip_addresses(), |(vip, ip)| {
        check_address(case, vip, ip)
    });
    let routed = case
        .config
        .vips
        .iter()
        .find(|vip| vip.announce == Announce::Route);
    if let Some(vip) = routed
        && !["bird", "bgpd"].into_iter().any(is_running)
    {
        findings.push(Finding::warning(
            format!(
                "neither BIRD nor FRR runs, so perhaps no router learns the route to `{}`",
                vip.name
            ),
            "start one of them with a file of `config/recipes/bgp`",
        ));
    }
    findings
}

fn check_address(case: &Case, vip: &Vip, ip: IpAddr) -> Finding {
    let name = &vip.name;
    let holder = holder(case, vip);
    let here = case.interfaces.iter().find_map(|interface| {
        let own = interface.addresses.iter().find(|own| own.addr() == ip)?;
        Some((&interface.name, own.prefix_len()))
    });
    match (here, &holder) {
        (Some(_), Some(holder)) if *holder == case.identity.name => {
            return Finding::ok(format!("`{name}`: {ip} is held by this node"));
        }
        (Some(_), Some(holder)) if vip.active == Active::All && case.status.is_some() => {
            return Finding::ok(format!(
                "`{name}`: {ip} is held by node `{holder}`, and this node has it, too"
            ));
        }
        (Some(_), Some(holder)) if drains_here(case, vip) => {
            let text = format!(
                "`{name}`: {ip} is held by node `{holder}`; open connections continue on this one"
            );
            return Finding::ok(text);
        }
        (Some((interface, prefix)), _) => {
            return judge_unheld(case, vip, &format!("{ip}/{prefix}"), interface);
        }
        // No MAC address shows which machine answers behind a router.
        (None, Some(holder)) if vip.announce == Announce::Route => {
            return Finding::ok(format!("`{name}`: {ip} is held by node `{holder}`"));
        }
        (None, _) => {}
    }
    // With a running daemon the addresses of the other nodes are unknown here, but the status
    // shows conflicts.
    let lacks_member_macs = case.peers.iter().all(|peer| peer.advertisement.is_none());
    let is_expected =
        |mac| member_with(case, vip, mac).is_some() || holder.is_some() && lacks_member_macs;
    let AddressUse { mac, has_replied } = probe_address(ip, TIMEOUT, is_expected);
    let member = mac.and_then(|mac| member_with(case, vip, mac));
    let hint =
        "choose an address that is free, or stop the program that has it there, such as keepalived";
    match (mac, member, holder) {
        (_, Some(member), _) => Finding::ok(format!("`{name}`: {ip} is held by node `{member}`")),
        (_, None, Some(holder)) if lacks_member_macs => {
            Finding::ok(format!("`{name}`: {ip} is held by node `{holder}`"))
        }
        (_, None, None) if vip.vrrp.is_some() && (has_replied || mac.is_some()) => Finding::note(
            format!("`{name}`: {ip} is in use, probably by keepalived"),
            migration_hint(vip),
        ),
        // No node can report the holder to this host.
        (Some(_), None, None) if case.daemon_hangs => {
            Finding::ok(format!("`{name}`: {ip} is in use"))
        }
        (_, None, None) if !case.has_secret && (has_replied || mac.is_some()) => Finding::skipped(
            format!(
                "`{name}`: {ip} is in use, and without the secret it is unknown whether a node holds it"
            ),
            "run this command again when it can read the secret",
        ),
        (Some(mac), None, _) if has_replied => {
            let at_peer = case
                .peers
                .iter()
                .find(|peer| neighbour(peer.address.ip()) == Some(mac));
            if let Some(peer) = at_peer {
                let lost = Problem::MemberLost {
                    member: peer.name.clone(),
                    is_named: true,
                };
                return Finding::warning(
                    format!(
                        "`{name}`: {ip} is on the machine of node `{}`, but no message of that node confirms that chinthe holds it there",
                        peer.name
                    ),
                    "repair the connection to that node first; `chinthe status` there shows whether chinthe holds it",
                )
                .showing(lost, &case.identity.name);
            }
            Finding::error(
                format!("`{name}`: {ip} is used by another machine, {mac}"),
                hint,
            )
            .about(Topic::Stranger)
        }
        (None, None, _) if has_replied => {
            Finding::error(format!("`{name}`: {ip} is used by another machine"), hint)
                .about(Topic::Stranger)
        }
        _ => Finding::ok(format!("`{name}`: {ip} is free")),
    }
}

/// The finding for an address of a VIP that this host has, although the node doesn't hold the VIP.
fn judge_unheld(case: &Case, vip: &Vip, address: &str, interface: &str) -> Finding {
    let name = &vip.name;
    let message = format!(
        "`{name}`: {address} is on `{interface}` of this host, but chinthe doesn't hold it here"
    );
    if case.daemon_hangs || interface == "lo" && case.status.is_some() {
        Finding::note(
            message,
            "the daemon keeps it for open connections; see `chinthe status`",
        )
    } else if vip.vrrp.is_some() {
        Finding::note(message, migration_hint(vip))
    } else if interface == "lo" {
        Finding::warning(
            message,
            "leave it there while an LVS director sends clients here: see `config/recipes/lvs`",
        )
    } else if holder(case, vip).is_some() {
        Finding::error(
            message,
            format!(
                "another program has added it: remove it from the network configuration or keepalived, then `ip addr del {address} dev {interface}`"
            ),
        )
        .about(Topic::Stranger)
    } else {
        Finding::error(
            message,
            format!(
                "clients may use it. If keepalived has added it, set `vrrp` and move it with `chinthe adopt {name}`; otherwise take it out of the network configuration, and chinthe takes it over at its start"
            ),
        )
    }
}

/// Whether this host keeps an address for open connections, after another node has taken the VIP.
fn drains_here(case: &Case, vip: &Vip) -> bool {
    let known = case
        .status
        .iter()
        .flat_map(|status| &status.vips)
        .find(|known| known.name == vip.name);
    known.is_some_and(|known| known.draining_connections.is_some())
}

/// The node that holds a VIP, as the daemon of this host or the other nodes report it.
pub(in crate::tools::doctor) fn holder(case: &Case, vip: &Vip) -> Option<String> {
    if let Some(status) = &case.status {
        return status
            .vips
            .iter()
            .find(|known| known.name == vip.name)?
            .holder
            .clone();
    }
    advertised(case, vip)
        .find(|(_, part)| part.state == VipState::Active)
        .map(|(name, _)| name.to_owned())
}

fn member_with<'a>(case: &'a Case, vip: &Vip, mac: Mac) -> Option<&'a str> {
    advertised(case, vip)
        .find(|(_, part)| part.mac == mac)
        .map(|(name, _)| name)
}

fn advertised<'a>(
    case: &'a Case,
    vip: &Vip,
) -> impl Iterator<Item = (&'a str, &'a chinthe_core::VipAdvertisement)> {
    let id = vip.id;
    let all = case
        .peers
        .iter()
        .filter_map(|peer| peer.advertisement.as_ref());
    all.flat_map(move |sent| {
        sent.vips
            .iter()
            .filter(move |part| part.vip == id)
            .map(|part| (sent.name.as_str(), part))
    })
}

/// Makes the kernel ask for the address. Returns whether a machine with this address answers by IP.
pub(in crate::tools::doctor) fn send_and_connect(ip: IpAddr) -> bool {
    chinthe_daemon::reload::probe_discard_port(ip, TIMEOUT)
}

/// The MAC address that the kernel has learned for an address.
fn neighbour(ip: IpAddr) -> Option<Mac> {
    chinthe_privileged::probes::look_up_neighbour_entry(ip).map(|(mac, _)| mac)
}
