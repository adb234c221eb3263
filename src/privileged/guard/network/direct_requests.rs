//! The ARP requests and neighbour solicitations from a VIP that follow its announcements.
//!
//! Some routers and firewalls ignore gratuitous ARP. But each machine stores the sender of a
//! request for its own address (RFC 826, RFC 4861 section 7.2.3). So the holder asks the gateways
//! and the machines that it knows, with the VIP as the sender.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use crate::clock::now;
use crate::guard::addresses::routing::Routing;
use crate::guard::interfaces::Interfaces;
use chinthe_election::guard::{InterfaceIndex, ReachabilityWatch};
use chinthe_model::{Mac, Time};

/// How many gateways of each IP version get a direct ARP or ND request with every announcement.
/// Further gateways take turns with the other machines.
const MAX_GATEWAYS: usize = 4;
/// The maximum number of direct ARP or ND requests to machines other than gateways in one
/// [`PERIOD`]. The next announcement continues with the machines that got none.
const MAX_REQUESTS: usize = 256;
const PERIOD: Duration = Duration::from_millis(50);

/// A machine's address, and its MAC address if it is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Recipient {
    address: IpAddr,
    mac: Option<Mac>,
}

/// Sends the direct ARP and ND requests that follow an announcement, with a rate limit.
#[derive(Default)]
pub(crate) struct DirectArpNdRequests {
    period_ends_at: Time,
    /// How many ARP and ND requests have gone to machines other than gateways in the current period
    /// of the rate limit. `sent` is the position in the list of machines at which the next
    /// announcement continues.
    sent_in_period: usize,
    sent: usize,
}

impl DirectArpNdRequests {
    /// Sends ARP or ND requests to the gateways and known machines on the interface `at`, with the
    /// just announced `vips` as the sender. That updates the caches of machines that ignore
    /// gratuitous ARP.
    pub(crate) fn send_after_announcement(
        &mut self,
        vips: &[IpAddr],
        at: InterfaceIndex,
        interfaces: &Interfaces,
        routing: &Routing,
        reachability: &ReachabilityWatch,
    ) {
        let Some(open) = &interfaces.all[at].open else {
            return;
        };
        let in_kernel = routing.neighbours(open.link.index);
        // Where both know a machine, the MAC address that the guard has received itself replaces
        // the kernel's, because it is more recent.
        let mut known: BTreeMap<IpAddr, Option<Mac>> =
            in_kernel.chain(reachability.known_neighbours(at)).collect();
        let gateways = routing.gateways(open.link.index).map(|address| Recipient {
            address,
            mac: known.remove(&address).flatten(),
        });
        let mut gateways: Vec<Recipient> = gateways.collect();
        // Skip machines without a known MAC address, and the cluster's own nodes, which accept
        // gratuitous ARP.
        known.retain(|_, mac| {
            mac.is_some_and(|mac| !reachability.cluster_node_macs().contains(&mac))
        });
        gateways.retain(|gateway| !vips.contains(&gateway.address));
        let others: Vec<_> = known
            .into_iter()
            .map(|(address, mac)| Recipient { address, mac })
            .collect();
        for (vip, Recipient { address, mac }) in
            self.choose_requests(vips, &gateways, &others, now())
        {
            // Ignore a send error: the announcement before it has already reported that the
            // interface can't send.
            let _ = open
                .neighbours
                .send_neighbour_request_from_vip(vip, address, mac);
        }
    }

    /// Chooses the requests to send now, each as (VIP, machine). The first gateways always get one,
    /// and the other machines take turns within the rate limit.
    fn choose_requests(
        &mut self,
        vips: &[IpAddr],
        gateways: &[Recipient],
        others: &[Recipient],
        now: Time,
    ) -> Vec<(IpAddr, Recipient)> {
        if now >= self.period_ends_at {
            self.period_ends_at = now + PERIOD;
            self.sent_in_period = 0;
        }
        let mut requests = Vec::new();
        for is_version in [IpAddr::is_ipv4, IpAddr::is_ipv6] {
            let vips: Vec<IpAddr> = vips.iter().copied().filter(is_version).collect();
            let mut gateways = gateways.iter().filter(|to| is_version(&to.address));
            for gateway in gateways.by_ref().take(MAX_GATEWAYS) {
                requests.extend(vips.iter().map(|vip| (*vip, *gateway)));
            }
            let others: Vec<&Recipient> = gateways
                .chain(others.iter().filter(|to| is_version(&to.address)))
                .collect();
            let pairs = vips.len() * others.len();
            // Use at most half of the limit, to leave some for the other IP version and for other
            // interfaces.
            let count = pairs
                .min(MAX_REQUESTS / 2)
                .min(MAX_REQUESTS - self.sent_in_period);
            let chosen = (0..count).map(|step| self.sent.wrapping_add(step) % pairs);
            requests
                .extend(chosen.map(|pair| (vips[pair % vips.len()], *others[pair / vips.len()])));
            self.sent_in_period += count;
            if count < pairs {
                self.sent = self.sent.wrapping_add(count);
            }
        }
        requests
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn gateways_get_every_request_and_other_machines_take_turns() {
        let vips: Vec<IpAddr> = (1..=20)
            .map(|host| IpAddr::from([192, 0, 2, host]))
            .collect();
        let recipient = |address| Recipient { address, mac: None };
        let others: Vec<Recipient> = (101..=130)
            .map(|host| recipient(IpAddr::from([192, 0, 2, host])))
            .collect();
        let gateways = [
            recipient(IpAddr::from([192, 0, 2, 254])),
            recipient("fe80::1".parse().expect("an address")),
        ];
        let mut requests = DirectArpNdRequests::default();
        let mut all = BTreeSet::new();
        for (after_ms, to_others) in [
            (0, 128),
            (10, 128),
            (20, 0),
            (100, 128),
            (1000, 128),
            (5000, 128),
        ] {
            let chosen = requests.choose_requests(
                &vips,
                &gateways,
                &others,
                Time::ZERO + Duration::from_millis(after_ms),
            );
            assert_eq!(
                chosen
                    .iter()
                    .filter(|(_, target)| *target == gateways[0])
                    .count(),
                vips.len()
            );
            assert_eq!(chosen.len(), vips.len() + to_others, "after {after_ms} ms");
            all.extend(chosen);
        }
        assert_eq!(all.len(), vips.len() * (others.len() + 1));
    }
}
