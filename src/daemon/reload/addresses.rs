//! Address conflict detection for a new configuration file: finds machines outside the cluster that
//! use an address which the file adds to a VIP. `doctor` probes the addresses of all VIPs in the
//! same way.
//!
//! The daemon can't send ARP or ND itself. So it sends packets to the address, and looks for the
//! reply to the kernel's own request in the neighbour table.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use chinthe_core::Mac;
use chinthe_privileged::probes::look_up_neighbour_entry;
use chinthe_reload::{Baseline, ForeignAddressOwner, Trial, UsedAddresses};

/// The discard port (RFC 863), to which the probes of an address are sent. Usually nothing listens
/// there, but a machine that has the address shows itself by refusing the connection.
const DISCARD: u16 = 9;
/// How long the probe of an address waits for a reply. A machine answers ARP within milliseconds.
const TIMEOUT: Duration = Duration::from_millis(300);
/// How long a probe waits for the kernel to verify a stale entry of the neighbour table. The kernel
/// does that 5 s after the entry's use (`delay_first_probe_time`).
const STALE_TIMEOUT: Duration = Duration::from_secs(6);

/// Probes the VIP addresses that a file adds, on other threads, while this thread runs `work`.
/// Returns the result of `work`, and the addresses that machines outside the cluster use.
pub(super) fn probe_new_vip_addresses_during<T>(
    trial: Trial<'_>,
    baseline: &Baseline,
    work: impl FnOnce() -> T,
) -> (T, UsedAddresses) {
    let added = trial.addresses_to_probe(baseline);
    thread::scope(|scope| {
        let start = |ip| {
            thread::Builder::new()
                .spawn_scoped(scope, move || Some((ip, find_foreign_owner(ip, baseline)?)))
                .ok()
        };
        let probes: Vec<_> = added.into_iter().filter_map(start).collect();
        let result = work();
        let used = probes.into_iter().filter_map(|probe| probe.join().ok()?);
        (result, used.collect())
    })
}

fn find_foreign_owner(ip: IpAddr, baseline: &Baseline) -> Option<ForeignAddressOwner> {
    // A node that has reloaded before this one may hold the address already.
    let is_member = |mac| baseline.member_macs.contains(&mac);
    let AddressUse { mac, has_replied } = probe_address(ip, TIMEOUT, is_member);
    let mac = mac.filter(|mac| !is_member(*mac))?;
    Some(ForeignAddressOwner { mac, has_replied })
}

/// The result of probing an IP address: whether a machine uses it, and which one.
#[derive(Debug, Clone, Copy)]
pub struct AddressUse {
    /// The MAC address that the neighbour table has for the address.
    pub mac: Option<Mac>,
    /// Whether a machine with the address has replied during the probe, by IP, ARP or ND.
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
    let answers = probe_discard_port(ip, timeout);
    loop {
        let entry = look_up_neighbour_entry(ip).filter(|(mac, _)| *mac != Mac([0; 6]));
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

/// Sends a UDP datagram and a TCP connect to the discard port of `ip`, which makes the kernel
/// resolve the address by ARP or ND. Returns whether a machine accepts or refuses the connection
/// within `timeout`.
pub fn probe_discard_port(ip: IpAddr, timeout: Duration) -> bool {
    let address = SocketAddr::new(ip, DISCARD);
    if let Ok(socket) = UdpSocket::bind((chinthe_wire::any_address(ip), 0)) {
        let _ = socket.send_to(&[], address);
    }
    match TcpStream::connect_timeout(&address, timeout) {
        Ok(_) => true,
        Err(error) => error.kind() == ErrorKind::ConnectionRefused,
    }
}
