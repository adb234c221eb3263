//! Removes addresses of VIPs that another program has left on this machine, or adds to it:
//! keepalived, netplan, an operator.
//!
//! The kernel answers for such an address whether this node holds the VIP or not, and keeps it
//! forever. So two nodes would answer.

use std::io;
use std::time::Duration;

use async_trait::async_trait;
use socket2::{Domain, Socket, Type};

use crate::clock::now;
use crate::guard::interfaces::Interfaces;
use crate::guard::kernel::RtnetlinkBatch;
use crate::guard::part::{FollowUp, Part, Shared};
use crate::guard::reporter::Reporter;
use chinthe_election::guard::{GuardedVip, Report, record_and_count_recent};
use chinthe_model::Time;

/// If other programs add a VIP's address more than `MAX_REMOVALS` times within `REMOVAL_PERIOD`,
/// the guard waits for that period before it removes the address again.
const MAX_REMOVALS: usize = 3;
const REMOVAL_PERIOD: Duration = Duration::from_secs(10);

/// Finds and removes VIP addresses that other programs have added on this machine.
pub(crate) struct ForeignVipAddressRemover {
    reporter: Reporter,
    /// When the guard next searches for VIP addresses that other programs have added.
    check_at: Option<Time>,
    /// For each VIP, the recent times at which another program has added one of its addresses.
    additions: Vec<Vec<Time>>,
}

impl ForeignVipAddressRemover {
    pub(crate) fn new(reporter: Reporter, vips: usize) -> Self {
        Self {
            reporter,
            check_at: Some(now()),
            additions: vec![Vec::new(); vips],
        }
    }

    /// Lets the next round search for such addresses.
    pub(crate) fn schedule_search(&mut self) {
        self.check_at = Some(now());
    }

    async fn remove_foreign_addresses(&mut self, vips: &[GuardedVip], interfaces: &Interfaces) {
        let all = match self
            .reporter
            .await_with_heartbeats(interfaces.kernel.all_addresses())
            .await
        {
            Ok(all) => all,
            Err(error) => {
                return self
                    .reporter
                    .report_trouble(format!("can't list the addresses: {error}"));
            }
        };
        for address in all.iter().filter(|address| !address.is_lease) {
            // Skip a VIP whose address owner (priority 255) is this node: the address is its own.
            let Some(vip) = interfaces
                .vip_with_address(address.ip)
                .filter(|vip| !vips[*vip].config.is_owner)
            else {
                continue;
            };
            if vips[vip].is_held(now())
                && address.has_host_prefix()
                && address.interface == interfaces.interface_of_vip(vip).index()
            {
                // Keep a /32 or /128 of a held VIP on its own interface: the next renewal turns it
                // into a lease.
                continue;
            }
            // Removing the foreign address is safe even on the holder: the guard's own copy of the
            // address stays, so connections continue.
            let removed =
                if record_and_count_recent(&mut self.additions[vip], REMOVAL_PERIOD, now())
                    > MAX_REMOVALS
                {
                    self.check_at.get_or_insert(now() + REMOVAL_PERIOD);
                    false
                } else {
                    let mut batch = RtnetlinkBatch::default();
                    batch.remove_foreign_address(address, &all);
                    let refused = self
                        .reporter
                        .await_with_heartbeats(interfaces.kernel.apply(batch))
                        .await;
                    self.reporter.report_refused_addresses("remove", &refused);
                    refused.is_empty()
                };
            self.reporter.queue_report(&Report::ForeignVip {
                vip: vips[vip].config.id,
                address: format!("{}/{}", address.ip, address.prefix),
                interface: interface_name(address.interface).unwrap_or_default(),
                removed,
            });
        }
    }
}

#[async_trait(?Send)]
impl Part for ForeignVipAddressRemover {
    async fn work(&mut self, shared: &mut Shared) -> FollowUp {
        if self.check_at.take_if(|at| now() >= *at).is_some() {
            self.remove_foreign_addresses(shared.guard.vips(), &shared.interfaces)
                .await;
        }
        FollowUp::None
    }

    fn deadline(&self, _: &Shared) -> Option<Time> {
        self.check_at
    }
}

fn interface_name(index: u32) -> io::Result<String> {
    // The request works on any socket.
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    Ok(rustix::net::netdevice::index_to_name(socket, index)?)
}
