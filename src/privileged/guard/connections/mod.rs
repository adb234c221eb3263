//! Carries out the orders to count and reset connections. A thread of its own does that, because
//! many connections take long.

pub(crate) mod sockets;
pub(super) mod waiting_clients;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::task::{Context, Poll, ready};

use async_trait::async_trait;
use tokio::task::JoinHandle;

use self::sockets::VipSocketSnapshot;
use crate::guard::part::{FollowUp, Part, Shared, poll_task};
use chinthe_election::guard::{
    ConnectionsToReset, GuardVip, GuardedVip, Report, VipIndex, VipReport,
};

/// The result of counting and resetting TCP connections: a report with the count for each VIP, and
/// the first error.
struct ConnectionCountResult {
    reports: Vec<Report>,
    result: io::Result<()>,
}

#[derive(Default)]
pub(crate) struct ConnectionResetter {
    /// For each VIP, which of its TCP connections have to be reset. These orders wait for the
    /// worker thread, which reads the kernel's sockets once for all of them.
    ordered: BTreeMap<VipIndex, ConnectionsToReset>,
    pub(super) daemon_user: Option<u32>,
    running: Option<JoinHandle<ConnectionCountResult>>,
    /// An error in counting or resetting connections was reported already. Later ones are not,
    /// because the same error would repeat each second.
    has_failed: bool,
}

impl ConnectionResetter {
    pub(crate) fn queue_count_and_reset(&mut self, vip: VipIndex, reset: ConnectionsToReset) {
        *self.ordered.entry(vip).or_default() |= reset;
    }
}

#[async_trait(?Send)]
impl Part for ConnectionResetter {
    /// Starts the thread for the queued orders.
    async fn work(&mut self, shared: &mut Shared) -> FollowUp {
        let vips = shared.guard.vips();
        if self.running.is_none() && !self.ordered.is_empty() {
            let ordered = std::mem::take(&mut self.ordered);
            let daemon_user = self.daemon_user;
            let with_route = vips
                .iter()
                .flat_map(GuardedVip::addresses_routed_to_holder)
                .collect();
            let orders = ordered
                .into_iter()
                .map(|(at, reset)| (vips[at].config.clone(), vips[at].applicable_resets(reset)));
            let orders: Vec<_> = orders.collect();
            self.running = Some(tokio::task::spawn_blocking(move || {
                count_and_reset_connections(&orders, &with_route, daemon_user)
            }));
        }
        FollowUp::None
    }

    /// Reports the counts of the thread that has ended.
    fn poll_event(&mut self, context: &mut Context<'_>, shared: &mut Shared) -> Poll<FollowUp> {
        let ConnectionCountResult { reports, result } =
            ready!(poll_task(&mut self.running, context));
        for report in &reports {
            shared.reporter.queue_report(report);
        }
        if let Err(error) = result
            && !std::mem::replace(&mut self.has_failed, true)
        {
            shared.reporter.report_trouble(format!(
                "can't count or reset the connections of other programs: {error}"
            ));
        }
        Poll::Ready(FollowUp::None)
    }
}

/// Resets the connections of all programs at some VIPs, also those of the proxy, and waits for that.
pub(crate) fn reset_all_connections(chosen: &[VipIndex], vips: &[GuardedVip]) {
    let orders = chosen
        .iter()
        .map(|vip| (vips[*vip].config.clone(), ConnectionsToReset::PROGRAMS));
    // Ignore an error: either the daemon has ended, or its next order for resets reports the same
    // error.
    drop(count_and_reset_connections(
        &orders.collect::<Vec<_>>(),
        &BTreeSet::new(),
        None,
    ));
}

/// At the addresses `with_route` this node's clients reach the holder, so none is stranded.
fn count_and_reset_connections(
    orders: &[(GuardVip, ConnectionsToReset)],
    with_route: &BTreeSet<IpAddr>,
    daemon_user: Option<u32>,
) -> ConnectionCountResult {
    let addresses = orders.iter().flat_map(|(vip, _)| &vip.addresses);
    let sockets = VipSocketSnapshot::read(&addresses.copied().collect());
    let count = |vip, reset| {
        sockets.as_ref().map_or(0, |sockets| {
            sockets.count_remaining_after_reset(vip, reset, daemon_user)
        })
    };
    let mut reports = Vec::new();
    for (vip, reset) in orders {
        if reset.local_ports
            && let Ok(sockets) = &sockets
        {
            let cut = sockets.count_at_local_ports(vip, daemon_user);
            reports.push(Report::Vip(vip.id, VipReport::LocalPortsReset(cut)));
        }
        let remaining = VipReport::Connections(*reset, count(vip, *reset));
        reports.push(Report::Vip(vip.id, remaining));
    }
    let reset = |sockets: VipSocketSnapshot| {
        orders.iter().try_for_each(|(vip, reset)| {
            sockets.reset_connections(vip, *reset, with_route, daemon_user)
        })
    };
    let result = sockets.and_then(reset);
    ConnectionCountResult { reports, result }
}
