//! Whether each VIP is free, or held by the right machine.
//!
//! Without privileges, the kernel's own ARP shows whether a machine has an IPv4 address: this host
//! sends a datagram to it, and looks for the answer in the kernel's table.

use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use super::vrrp::is_running;
use super::{Case, Finding, in_parallel};
use chinthe_config::{Active, Announce, Vip};
use chinthe_core::{Mac, VipState};

/// Nothing listens on the discard port (RFC 863), but a machine with the address refuses the
/// connection.
const DISCARD: u16 = 9;
/// A machine answers ARP within milliseconds. The kernel repeats its request after 1 s.
const TIMEOUT: Duration = Duration::from_millis(1200);

pub(super) fn check(case: &Case) -> Vec<Finding> {
    let mut findings = in_parallel(case.vip_addresses(), |(vip, ip)| {
        check_address(case, vip, ip)
    });
    let routed = case
        .config
        .vips
        .iter()
        .find(|vip| vip.announce == Announce::Route);
    findings.extend(
        routed
            .filter(|_| !["bird", "bgpd"].into_iter().any(is_running))
            .map(|vip| {
                Finding::warning(
                    format!(
                        "neither BIRD nor FRR runs, so perhaps no router learns the route to `{}`",
                        vip.name
                    ),
                    "start one of them with a file of `config/bgp`",
                )
            }),
    );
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
            return Finding::error(
                format!(
                    "`{name}`: {ip}/{prefix} is on `{interface}` of this host, but chinthe doesn't hold it here"
                ),
                format!(
                    "another program has added it: remove it from the network configuration or keepalived, then \
                     `ip addr del {ip}/{prefix} dev {interface}`"
                ),
            );
        }
        // No MAC address shows which machine answers behind a router.
        (None, Some(holder)) if vip.announce == Announce::Route => {
            return Finding::ok(format!("`{name}`: {ip} is held by node `{holder}`"));
        }
        (None, _) => {}
    }
    let known_before = neighbour(ip);
    let answers = send_and_connect(ip);
    let mac = neighbour(ip);
    let member = mac.and_then(|mac| member_with(case, vip, mac));
    let hint =
        "choose an address that is free, or stop the program that has it there, such as keepalived";
    match (mac, member, holder) {
        (_, Some(member), _) => Finding::ok(format!("`{name}`: {ip} is held by node `{member}`")),
        // With a running daemon the addresses of the other nodes are unknown here, but the status
        // shows conflicts.
        (_, None, Some(holder)) if case.peers.iter().all(|peer| peer.advertisement.is_none()) => {
            Finding::ok(format!("`{name}`: {ip} is held by node `{holder}`"))
        }
        (Some(mac), None, _) if answers || known_before.is_none() => {
            let at_peer = case
                .peers
                .iter()
                .find(|peer| neighbour(peer.address.ip()) == Some(mac));
            if let Some(peer) = at_peer {
                return Finding::warning(
                    format!(
                        "`{name}`: {ip} is on the machine of node `{}`, which this host can't ask",
                        peer.name
                    ),
                    "repair the connection to that node first; `chinthe status` there shows whether chinthe holds it",
                );
            }
            let mac = mac.0.map(|byte| format!("{byte:02x}")).join(":");
            Finding::error(
                format!("`{name}`: {ip} is used by another machine, {mac}"),
                hint,
            )
        }
        (None, None, _) if answers => {
            Finding::error(format!("`{name}`: {ip} is used by another machine"), hint)
        }
        _ => Finding::ok(format!("`{name}`: {ip} is free")),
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
pub(super) fn holder(case: &Case, vip: &Vip) -> Option<String> {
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
fn send_and_connect(ip: IpAddr) -> bool {
    let address = SocketAddr::new(ip, DISCARD);

    if let Ok(socket) = UdpSocket::bind((chinthe_wire::any_address(ip), 0)) {
        let _ = socket.send_to(&[], address);
    }
    match TcpStream::connect_timeout(&address, TIMEOUT) {
        Ok(_) => true,
        Err(error) => error.kind() == std::io::ErrorKind::ConnectionRefused,
    }
}

/// The MAC address that the kernel has learned for an IPv4 address.
pub(super) fn neighbour(ip: IpAddr) -> Option<Mac> {
    let table = std::fs::read_to_string("/proc/thread-self/net/arp").ok()?;
    find_neighbour(&table, ip)
}

fn find_neighbour(table: &str, ip: IpAddr) -> Option<Mac> {
    let line = table
        .lines()
        .skip(1)
        .find(|line| line.split_whitespace().next() == Some(&ip.to_string()))?;
    let mut mac = Mac::default();
    for (byte, digits) in mac
        .0
        .iter_mut()
        .zip(line.split_whitespace().nth(3)?.split(':'))
    {
        *byte = u8::from_str_radix(digits, 16).ok()?;
    }
    Some(mac).filter(|mac| *mac != Mac::default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_entry_of_the_arp_table_has_a_mac_address() {
        let table = "\
IP address       HW type     Flags       HW address            Mask     Device
192.168.56.22    0x1         0x2         02:00:c0:a8:38:16     *        eth1
192.168.56.69    0x1         0x0         00:00:00:00:00:00     *        eth1
";
        let find = |ip: [u8; 4]| find_neighbour(table, ip.into());
        assert_eq!(
            find([192, 168, 56, 22]),
            Some(Mac([2, 0, 0xc0, 0xa8, 0x38, 0x16]))
        );
        assert_eq!(find([192, 168, 56, 69]), None);
        assert_eq!(find([192, 168, 56, 2]), None);
    }
}
