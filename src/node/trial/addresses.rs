//! Whether a machine outside the cluster has an address that a file adds to a VIP. `doctor` probes
//! the addresses of all VIPs in the same way.
//!
//! The daemon can't send ARP or ND itself. So it sends packets to the address, and looks for the
//! reply to the kernel's own request in the neighbour table.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use super::baseline::Baseline;
use chinthe_config::{Announce, Config};
use chinthe_core::{Mac, ProbeMethod};
use chinthe_privileged::probes::neighbour;

/// Nothing listens on the discard port (RFC 863), but a machine with the address refuses the
/// connection.
const DISCARD: u16 = 9;
/// A machine answers ARP within milliseconds.
const TIMEOUT: Duration = Duration::from_millis(300);
/// The kernel verifies a stale entry 5 s after its use (`delay_first_probe_time`).
const STALE_TIMEOUT: Duration = Duration::from_secs(6);
/// The most addresses that one trial probes. Each takes a thread, and one of the 1,024 entries of
/// the neighbour table.
const MAX_PROBED: usize = 128;

/// A machine outside the cluster that has an address.
#[derive(Debug, Clone, Copy)]
pub(super) struct Owner {
    pub(super) mac: Mac,
    /// The machine has replied during the trial. Otherwise only the neighbour table names it.
    pub(super) has_replied: bool,
}

pub(super) type UsedAddresses = BTreeMap<IpAddr, Owner>;

/// Probes the addresses that `config` adds, while this thread does other `work`.
pub(super) fn probe_during<T>(
    config: &Config,
    baseline: &Baseline,
    work: impl FnOnce() -> T,
) -> (T, UsedAddresses) {
    let known: BTreeSet<_> = baseline
        .vips
        .iter()
        .flat_map(|vip| &vip.addresses)
        .collect();
    // With `vrrp` keepalived is meant to have the address. With `probe = "timeout"` the network
    // itself may answer for each address.
    let vips = config.vips.iter().filter(|vip| {
        vip.vrrp.is_none() && vip.announce == Announce::Arp && vip.probe == ProbeMethod::Arp
    });
    let added = vips
        .flat_map(chinthe_config::Vip::ips)
        .filter(|ip| !known.contains(ip));
    thread::scope(|scope| {
        let start = |ip| {
            thread::Builder::new()
                .spawn_scoped(scope, move || Some((ip, find_owner(ip, baseline)?)))
                .ok()
        };
        let probes: Vec<_> = added.take(MAX_PROBED).filter_map(start).collect();
        let result = work();
        let used = probes.into_iter().filter_map(|probe| probe.join().ok()?);
        (result, used.collect())
    })
}

fn find_owner(ip: IpAddr, baseline: &Baseline) -> Option<Owner> {
    // A node that has reloaded before this one may hold the address already.
    let is_member = |mac| baseline.member_macs.contains(&mac);
    let AddressUse { mac, has_replied } = probe_address(ip, TIMEOUT, is_member);
    let mac = mac.filter(|mac| !is_member(*mac))?;
    Some(Owner { mac, has_replied })
}

/// What the probe of an address has found.
#[derive(Debug, Clone, Copy)]
pub struct AddressUse {
    /// The MAC address that the neighbour table has for the address.
    pub mac: Option<Mac>,
    /// A machine with the address has replied during the probe, by IP, ARP or ND.
    pub has_replied: bool,
}

/// Finds out which machine has an address. Waits up to `timeout` for a reply by IP. If only an old
/// entry of the neighbour table names a machine, it waits up to 6 s for the kernel to verify that
/// entry, unless the machine `is_expected`.
pub fn probe_address(
    ip: IpAddr,
    timeout: Duration,
    is_expected: impl Fn(Mac) -> bool,
) -> AddressUse {
    let started_at = Instant::now();
    let answers = send_and_connect(ip, timeout);
    loop {
        let entry = neighbour(ip).filter(|(mac, _)| *mac != Mac([0; 6]));
        let Some((mac, age)) = entry else {
            return AddressUse {
                mac: None,
                has_replied: answers,
            };
        };
        let has_replied = answers || age <= started_at.elapsed() + TIMEOUT;
        if has_replied || is_expected(mac) || started_at.elapsed() > STALE_TIMEOUT {
            return AddressUse {
                mac: Some(mac),
                has_replied,
            };
        }
        thread::park_timeout(TIMEOUT);
    }
}

/// Makes the kernel ask for the address. Returns whether a machine with this address answers by IP.
pub fn send_and_connect(ip: IpAddr, timeout: Duration) -> bool {
    let address = SocketAddr::new(ip, DISCARD);
    if let Ok(socket) = UdpSocket::bind((chinthe_wire::any_address(ip), 0)) {
        let _ = socket.send_to(&[], address);
    }
    match TcpStream::connect_timeout(&address, timeout) {
        Ok(_) => true,
        Err(error) => error.kind() == ErrorKind::ConnectionRefused,
    }
}
