//! Carries out the orders to count and reset connections. A thread of its own does that, because
//! many connections take long.

mod sockets;
pub(super) mod waiting_clients;

use std::collections::BTreeMap;
use std::io;

use tokio::task::JoinHandle;

use self::sockets::Sockets;
use crate::guard::reporter::Reporter;
use crate::netlink::requests::task_result;
use chinthe_core::VipId;
use chinthe_core::guard::{GuardVip, GuardedVip, Report, Reset, VipReport};

/// The number of connections of each VIP, and the first error.
type Counts = (Vec<(VipId, u64)>, io::Result<()>);

#[derive(Default)]
pub(crate) struct Connections {
    /// The resets that wait for the thread, by VIP. The thread reads the sockets once for all of
    /// them.
    ordered: BTreeMap<VipId, Reset>,
    daemon_user: Option<u32>,
    running: Option<JoinHandle<Counts>>,
    /// An error was reported already. Later ones are not, because the same error would repeat each
    /// second.
    has_failed: bool,
}

impl Connections {
    pub(crate) fn order(&mut self, vip: VipId, reset: Reset, daemon_user: u32) {
        *self.ordered.entry(vip).or_default() |= reset;
        self.daemon_user = Some(daemon_user);
    }

    pub(crate) fn start_if_ordered(&mut self, vips: &[GuardedVip]) {
        if self.running.is_none() && !self.ordered.is_empty() {
            let ordered = std::mem::take(&mut self.ordered);
            let daemon_user = self.daemon_user;
            let orders = vips.iter().filter_map(|vip| {
                let mut reset = *ordered.get(&vip.config.id)?;
                // Reset stranded clients only while this node has the VIP's addresses. Without
                // them, every working connection from this node to the holder would look stranded.
                reset.stranded &= vip.has_hold() || vip.is_hidden;
                // Don't reset programs' connections if the node holds the VIP again: the order is
                // from before it got the VIP back.
                reset.local_ports &= !vip.has_hold();
                reset.other_ports &= !vip.has_hold();
                Some((vip.config.clone(), reset))
            });
            let orders: Vec<_> = orders.collect();
            self.running = Some(tokio::task::spawn_blocking(move || {
                carry_out(&orders, daemon_user)
            }));
        }
    }

    /// Waits for the thread that counts and resets connections, and reports its counts. Never
    /// returns if it isn't running.
    pub(crate) async fn await_result(&mut self, reporter: &Reporter) {
        let (counts, result) = task_result(&mut self.running).await;
        for (vip, count) in counts {
            reporter.add(&Report::Vip(vip, VipReport::Connections(count)));
        }
        if let Err(error) = result
            && !std::mem::replace(&mut self.has_failed, true)
        {
            reporter.trouble(format!(
                "can't count or reset the connections of other programs: {error}"
            ));
        }
    }
}

/// Resets the connections of all programs at some VIPs, also those of the proxy, and waits for that.
pub(crate) fn reset_all(chosen: &[usize], vips: &[GuardedVip]) {
    let orders = chosen
        .iter()
        .map(|vip| (vips[*vip].config.clone(), Reset::PROGRAMS));
    // Ignore an error: either the daemon has ended, or its next order for resets reports the same
    // error.
    drop(carry_out(&orders.collect::<Vec<_>>(), None));
}

fn carry_out(orders: &[(GuardVip, Reset)], daemon_user: Option<u32>) -> Counts {
    let addresses = orders.iter().flat_map(|(vip, _)| &vip.addresses);
    let sockets = Sockets::read(&addresses.copied().collect());
    let count = |vip, reset| {
        sockets
            .as_ref()
            .map_or(0, |sockets| sockets.count(vip, reset, daemon_user))
    };
    let counts = orders
        .iter()
        .map(|(vip, reset)| (vip.id, count(vip, *reset)))
        .collect();
    let reset = |sockets: Sockets| {
        orders
            .iter()
            .try_for_each(|(vip, reset)| sockets.reset(vip, *reset, daemon_user))
    };
    (counts, sockets.and_then(reset))
}
