//! Announces held VIPs on the network, sends probes, and reports machines that use a VIP's address.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::task::Poll;
use std::time::Duration;

use super::GuardProcess;
use super::interfaces::Interface;
use super::vip::Vip;
use crate::guard::clock::now;
use crate::guard::protocol::{Report, VipReport};
use chinthe_core::{Mac, Time};
use chinthe_wire::AddressUse;

/// The shortest time between two ICMP echo requests to a VIP.
const PING_INTERVAL: Duration = Duration::from_millis(100);
/// How long an echo reply counts. It covers some lost requests.
const PING_VALIDITY: Duration = Duration::from_millis(500);
const ADDRESSES_PER_REPORT: usize = 100;

impl GuardProcess {
    pub(super) fn send_due_announcements(&mut self) {
        for vip in 0..self.vips.len() {
            let now = now();
            if !self.vips[vip].is_held(now) {
                continue;
            }
            let Some(hold) = &mut self.vips[vip].hold else { continue };
            if now >= hold.announcements.next_at() {
                let first = hold.announcements.sent(now);
                let failed = self.announce(vip);
                self.report_vip(vip, VipReport::Announced { failed, first });
            }
        }
    }

    /// Announces all addresses of a VIP. Returns how many could not be announced: IPv4, IPv6.
    pub(super) fn announce(&self, vip: usize) -> [u32; 2] {
        let interface = &self.interfaces[self.vips[vip].interface];
        let mut failed = [0; 2];
        for address in &self.vips[vip].leased {
            let announced = match &interface.open {
                Some(open) => open.neighbours.announce(*address),
                None => Err(io::Error::from_raw_os_error(libc::ENODEV)),
            };
            if let Err(error) = announced {
                failed[usize::from(address.is_ipv6())] += 1;
                self.report_trouble(&format!("can't announce {address}: {error}"));
            }
        }
        failed
    }

    /// Asks all machines on the network, and `mac` in particular, whether they use the addresses of a VIP.
    pub(super) fn probe(&mut self, vip: usize, mac: Option<Mac>) {
        // `Probed` tells the daemon that it has got all replies so far.
        self.read_answers();
        let now = now();
        let known = &mut self.vips[vip];
        // The daemon knows when the interface is missing or down. Then there are no replies.
        if let Some(interface) = &self.interfaces[known.interface].open {
            if is_past(known.pinged_at, PING_INTERVAL, now) {
                known.pinged_at = Some(now);
                for address in self.addresses_with_reports(vip) {
                    interface.echo.send_request(*address);
                }
            }
            for address in self.addresses_with_reports(vip) {
                let _ = interface.neighbours.probe(*address, None);
                if mac.is_some() {
                    let _ = interface.neighbours.probe(*address, mac);
                }
            }
        }
        let competitors = self.vips[vip].take_competitors(now);
        self.report_vip(vip, VipReport::Probed { competitors });
    }

    /// The addresses of a VIP. Packets for hundreds of them take long, so the guard reports in between that it still works.
    fn addresses_with_reports(&self, vip: usize) -> impl Iterator<Item = &IpAddr> {
        self.vips[vip].addresses.chunks(ADDRESSES_PER_REPORT).enumerate().flat_map(|(number, addresses)| {
            if number > 0 {
                self.report(&Report::Waiting);
                self.send_reports();
            }
            addresses
        })
    }

    /// Reads what other machines have sent, and reports each machine that uses a VIP once. True if there may be more.
    pub(super) fn read_answers(&mut self) -> bool {
        let now = now();
        let (mut answers, mut more) = (BTreeSet::new(), false);
        for (index, interface) in self.interfaces.iter().enumerate() {
            let Some(interface) = &interface.open else { continue };
            let of = |vip: &Vip, address: &IpAddr| vip.interface == index && vip.addresses.contains(address);
            for address in interface.echo.read_replies() {
                for vip in self.vips.iter_mut().filter(|vip| of(vip, &address)) {
                    // A reply to an earlier question can have waited in the socket for long.
                    if !is_past(vip.pinged_at, PING_VALIDITY, now) {
                        vip.ping_answered_at = Some(now);
                    }
                }
            }
            let (packets, has_more) = interface.neighbours.read_packets();
            more |= has_more;
            let is_own = |mac: &Mac| self.own_macs.values().any(|own| own == mac);
            for (shown, mac) in packets.into_iter().filter(|(_, mac)| !is_own(mac)) {
                match shown {
                    AddressUse::Claimed(address) => {
                        let mut vips =
                            self.vips.iter().enumerate().filter(|(_, vip)| of(vip, &address)).peekable();
                        if vips.peek().is_none() {
                            self.reachability.record_packet(index, address, mac);
                        }
                        answers.extend(vips.map(|(vip, _)| (vip, mac)));
                    }
                    AddressUse::Probed(address) => {
                        let vips = self.vips.iter_mut().filter(|vip| of(vip, &address));
                        vips.for_each(|vip| vip.record_competitor(mac, now));
                    }
                }
            }
        }
        for (vip, mac) in answers {
            // While the VIP drains here, the kernel drops ICMP replies from it: their sender seems to be this machine.
            let by_ip =
                self.vips[vip].is_draining || !is_past(self.vips[vip].ping_answered_at, PING_VALIDITY, now);
            self.report_vip(vip, VipReport::Answered { mac, by_ip });
        }
        more
    }
}

/// Whether `time` is at least `period` ago, or never was.
fn is_past(time: Option<Time>, period: Duration, now: Time) -> bool {
    time.is_none_or(|time| now.since(time) >= period)
}

/// Waits until a packet has arrived on one of the interfaces.
pub(super) async fn any_readable(interfaces: &[Interface]) {
    poll_fn(|context| {
        let mut ready = false;
        for interface in interfaces.iter().filter_map(|interface| interface.open.as_ref()) {
            ready |= interface.neighbours.poll_readable(context).is_ready();
        }
        if ready { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}
