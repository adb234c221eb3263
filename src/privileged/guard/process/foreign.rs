//! Removes addresses of VIPs that another program has left on this machine, or adds to it:
//! keepalived, netplan, an operator.
//!
//! The kernel answers for such an address whether this node holds the VIP or not, and keeps it
//! forever. So two nodes would answer.

use std::net::UdpSocket;
use std::time::Duration;

use super::interfaces::Interfaces;
use super::reporter::Reporter;
use crate::guard::address::Batch;
use crate::guard::clock::now;
use chinthe_core::Time;
use chinthe_core::guard::{GuardedVip, Report, count_recent};

/// If other programs add the addresses of a VIP this often within this time, the guard waits as
/// long before it removes them again.
const MAX_REMOVALS: usize = 3;
const REMOVAL_PERIOD: Duration = Duration::from_secs(10);

/// The search for such addresses.
pub(super) struct ForeignAddresses {
    reporter: Reporter,
    /// When the next search is due.
    pub(super) check_at: Option<Time>,
    /// For each VIP: when other programs added an address.
    additions: Vec<Vec<Time>>,
}

impl ForeignAddresses {
    pub(super) fn new(reporter: Reporter, vips: usize) -> Self {
        Self {
            reporter,
            check_at: Some(now()),
            additions: vec![Vec::new(); vips],
        }
    }

    /// `socket` is any socket. The kernel needs one to look up the name of an interface.
    pub(super) async fn remove_if_due(
        &mut self,
        vips: &[GuardedVip],
        interfaces: &Interfaces,
        socket: &UdpSocket,
    ) {
        if self.check_at.take_if(|at| now() >= *at).is_none() {
            return;
        }
        let all = match self
            .reporter
            .wait_for(interfaces.kernel.all_addresses())
            .await
        {
            Ok(all) => all,
            Err(error) => {
                return self
                    .reporter
                    .trouble(format!("can't list the addresses: {error}"));
            }
        };
        for address in all.iter().filter(|address| !address.is_lease) {
            let Some(vip) = interfaces
                .vip_with(address.ip)
                .filter(|vip| !vips[*vip].config.is_owner)
            else {
                continue;
            };
            if vips[vip].is_held(now())
                && address.is_single()
                && address.interface == interfaces.of(vip).index()
            {
                // The next renewal turns it into a lease.
                continue;
            }
            // If this node holds the VIP, it has the address a second time, and connections
            // continue.
            let removed =
                if count_recent(&mut self.additions[vip], REMOVAL_PERIOD, now()) > MAX_REMOVALS {
                    self.check_at.get_or_insert(now() + REMOVAL_PERIOD);
                    false
                } else {
                    let mut batch = Batch::default();
                    batch.remove_foreign(address, &all);
                    let refused = self.reporter.wait_for(interfaces.kernel.apply(batch)).await;
                    self.reporter.refused_addresses("remove", &refused);
                    refused.is_empty()
                };
            self.reporter.add(&Report::ForeignVip {
                vip: vips[vip].config.id,
                address: format!("{}/{}", address.ip, address.prefix),
                interface: rustix::net::netdevice::index_to_name(socket, address.interface)
                    .unwrap_or_default(),
                removed,
            });
        }
    }
}
