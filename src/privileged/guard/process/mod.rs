//! The guard process.
//!
//! One loop does everything, always in this order: carry out the daemon's orders, read what other machines say, end the
//! holds that are past their deadline, and only then renew leases and send announcements. When the daemon closes the
//! channel or dies, the process removes all addresses, resigns in the daemon's name, and ends.

mod draining;
mod fencing;
mod foreign;
mod holds;
mod interfaces;
mod network;
mod reachability;
mod start;
mod tables;
mod vip;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use tokio::io::unix::AsyncFd;

use crate::launcher::channel::{Channel, Received};
use crate::netlink::nf_tables::{Changes, TableName};
use chinthe_core::{Mac, Time};
use chinthe_wire::seal::Sealer;

use super::address::{Change, Kernel};
use super::clock::now;
use super::draining::MoveRules;
use super::fence::Fence;
use super::protocol::{OldHolders, Order, Report, VipOrder, VipReport};

use self::holds::{LeaseRenewal, NewHold};
use self::interfaces::Interface;
use self::reachability::ReachabilityWatch;
use self::vip::Vip;

pub(super) use self::start::main;

/// The longest sleep.
const MAX_SLEEP: Duration = Duration::from_secs(60);
/// How many reports of the kernel are handled together.
const MAX_CHANGES: usize = 256;

struct GuardProcess {
    channel: AsyncFd<Channel>,
    kernel: Kernel,
    interfaces: Vec<Interface>,
    /// The link-layer addresses of all interfaces of this machine. Linux also answers ARP requests for the addresses of
    /// other interfaces, so a second interface on the same network answers for a VIP.
    own_macs: BTreeMap<u32, Mac>,
    /// When the state of the interfaces is read again, although the kernel has reported no change.
    recheck_at: Option<Time>,
    /// When the guard looks for addresses of VIPs that other programs have added.
    foreign_check_at: Option<Time>,
    vips: Vec<Vip>,
    reachability: ReachabilityWatch,
    /// The holds that begin when all orders are read.
    new_holds: Vec<NewHold>,
    /// The VIPs that the daemon has released, and whose holds have not ended yet; with whether they drain.
    released: BTreeMap<usize, bool>,
    /// When the next lease renewal starts.
    renewal_due: Time,
    /// The lease renewal that the kernel has not finished yet.
    renewal: Option<LeaseRenewal>,
    /// The name of this daemon's firewall tables.
    table: TableName,
    /// `None` if the kernel has no `nf_tables`.
    rule_changes: Option<AsyncFd<Changes>>,
    /// Whether a service has `forward = "kernel"`. `None` until the daemon has sent that.
    has_forwarder: Option<bool>,
    /// `None` if the kernel has no `nf_tables`.
    fence: Option<Fence>,
    last_fence_report: Option<Report>,
    /// `None` if the kernel has no `nf_tables`.
    move_rules: Option<MoveRules>,
    /// The node's own address.
    address: IpAddr,
    /// Seals resignations.
    sealer: Sealer,
    /// Sends resignations.
    socket: UdpSocket,
    peers: Vec<SocketAddr>,
}

impl GuardProcess {
    /// Runs until the daemon is gone.
    async fn run(mut self, changes: impl Stream<Item = Change> + Unpin) -> io::Result<()> {
        let mut changes = changes.ready_chunks(MAX_CHANGES);
        let (mut network_readable, mut rules_changed) = (true, true);
        loop {
            if !self.read_orders().await? {
                self.clean_up_after_daemon().await;
                return Ok(());
            }
            let more = network_readable && self.read_answers();
            self.end_overdue_holds().await;
            self.recheck_interfaces().await;
            self.watch_reachability();
            self.remove_foreign_vips().await;
            self.maintain_tables(rules_changed).await;
            self.renew_leases();
            self.send_due_announcements();
            self.send_reports();
            let sleep = if more { Duration::ZERO } else { self.deadline().since(now()) };
            (network_readable, rules_changed) = (more, false);
            tokio::select! {
                biased;
                ready = self.channel.readable() => { ready?.clear_ready(); }
                results = holds::renewal_results(&mut self.renewal) => self.leases_renewed(results),
                () = network::any_readable(&self.interfaces) => network_readable = true,
                changes = changes.next() => match changes {
                    Some(changes) => self.handle_kernel_changes(changes).await,
                    None => return Err(io::Error::other("the kernel's stream of changes has ended")),
                },
                () = tables::rules_change(self.rule_changes.as_ref()) => rules_changed = true,
                () = tokio::time::sleep(sleep) => {}
            }
        }
    }

    /// Carries out all orders that have arrived. False if the daemon is gone.
    async fn read_orders(&mut self) -> io::Result<bool> {
        loop {
            match self.channel.get_mut().receive()? {
                Received::Messages(orders, _) => {
                    for order in orders {
                        self.carry_out(order);
                    }
                    self.release_vips().await;
                    self.start_holds().await;
                }
                Received::Nothing => return Ok(true),
                Received::Closed => return Ok(false),
            }
        }
    }

    fn carry_out(&mut self, order: Order) {
        match order {
            Order::Start(_) => self.report_trouble("the guard was started twice"),
            Order::SetPeers { address, peers } => self.set_peers(address, peers),
            Order::SetSealer(sealer) => self.sealer = sealer,
            Order::SetNodes(macs) => self.reachability.set_nodes(macs.into_iter().map(Mac).collect()),
            Order::SetForwarding(has_forwarder) => {
                self.has_forwarder = Some(has_forwarder);
                self.remove_unused_forwarding();
            }
            Order::Vip(id, order) => match self.vips.iter().position(|vip| vip.id == id) {
                Some(vip) => self.carry_out_for_vip(vip, order),
                None => self.report_trouble("the guard got an order for an unknown VIP"),
            },
        }
    }

    fn set_peers(&mut self, address: IpAddr, peers: Vec<SocketAddr>) {
        self.peers = peers;
        if address != self.address {
            self.address = address;
            match start::open_socket(address) {
                Ok(socket) => self.socket = socket,
                Err(error) => self.report_trouble(&format!("can't open a socket: {error}")),
            }
        }
    }

    fn carry_out_for_vip(&mut self, vip: usize, order: VipOrder) {
        match order {
            VipOrder::Hold { until, term, old_holders } => {
                let before = std::mem::replace(&mut self.vips[vip].old_holders, old_holders);
                if before != old_holders && self.vips[vip].hold.is_some() {
                    // The renewal adapts rules and routes. An old holder drops the copies only for a moment after its draining.
                    self.renewal_due = now();
                }
                self.hold(vip, until, term);
            }
            VipOrder::Release { drain } => {
                if !drain {
                    self.vips[vip].old_holders = OldHolders::default();
                }
                self.release(vip, drain);
            }
            VipOrder::Announce { anew } => {
                if let Some(hold) = &mut self.vips[vip].hold {
                    hold.announcements.repeat(anew, now());
                }
            }
            VipOrder::Probe { mac } => self.probe(vip, mac.map(Mac)),
            VipOrder::TryNeighbour { address } => {
                self.reachability.try_neighbour(self.vips[vip].interface, address);
            }
        }
    }

    /// When there is something to do, even if nothing arrives.
    fn deadline(&self) -> Time {
        let mut deadline = self.reachability.deadline().min(now() + MAX_SLEEP);
        for hold in self.vips.iter().filter_map(|vip| vip.hold.as_ref()) {
            deadline = deadline.min(hold.until()).min(hold.announcements.next_at());
        }
        if self.renewal.is_none() && self.vips.iter().any(|vip| vip.has_addresses() || vip.left_at.is_some())
        {
            deadline = deadline.min(self.renewal_due);
        }
        let install_at = self.fence.as_ref().and_then(Fence::install_at);
        [install_at, self.recheck_at, self.foreign_check_at].into_iter().flatten().fold(deadline, Time::min)
    }

    fn report_vip(&self, vip: usize, report: VipReport) {
        self.report(&Report::Vip(self.vips[vip].id, report));
    }

    fn report_trouble(&self, text: &str) {
        self.report(&Report::Trouble { text: text.to_owned() });
    }

    /// Adds a report to those for the daemon.
    fn report(&self, report: &Report) {
        // This fails if the daemon is dead, or hangs and has left too many reports unread. The deadlines of its holds
        // cover both cases.
        let _ = self.channel.get_ref().add(report);
    }

    /// Sends the reports to the daemon.
    fn send_reports(&self) {
        let _ = self.channel.get_ref().flush();
    }
}
