//! The guard process. It turns what arrives into events for the [`Guard`], and carries out its
//! actions.
//!
//! One loop does everything, always in this order: carry out the daemon's orders, read what other
//! machines have sent, do what is due, and undo the changes of other programs.

mod start;

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::io::unix::AsyncFd;

use crate::clock::now;
use crate::guard::addresses::foreign::ForeignVipAddressRemover;
use crate::guard::addresses::leases::AddressLeases;
use crate::guard::addresses::routing::Routing;
use crate::guard::addresses::tunnel::VxlanTunnel;
use crate::guard::connections::waiting_clients::WaitingClients;
use crate::guard::connections::{self, ConnectionResetter};
use crate::guard::firewall::Firewall;
use crate::guard::firewall::clients;
use crate::guard::firewall::fence::FenceTable;
use crate::guard::firewall::spreading::ClientSpreading;
use crate::guard::interfaces::Interfaces;
use crate::guard::kernel::InterfaceEvent;
use crate::guard::network::direct_requests::DirectArpNdRequests;
use crate::guard::network::{self, ResignationSender};
use crate::guard::protocol::Order;
use crate::guard::reporter::Reporter;
use crate::launcher::channel::{Channel, Received, register_with_tokio};
use crate::netlink::drops;
use crate::netlink::requests::await_optional_task;
use chinthe_core::Time;
use chinthe_core::guard::{
    AddressRange, Guard, GuardAction, GuardEvent, InterfaceIndex, Report, VipIndex,
};
use chinthe_core::timing::LEASE_RENEWAL;

pub(super) use self::start::main;

/// The maximum number of netlink notifications about interfaces and addresses that are handled as
/// one batch.
const MAX_CHANGES: usize = 256;

struct GuardProcess {
    guard: Guard,
    orders: AsyncFd<Channel>,
    reporter: Reporter,
    interfaces: Interfaces,
    leases: AddressLeases,
    firewall: Firewall,
    spreading: ClientSpreading,
    tunnel: VxlanTunnel,
    foreign: ForeignVipAddressRemover,
    routing: Routing,
    direct_requests: DirectArpNdRequests,
    connections: ConnectionResetter,
    waiting_clients: WaitingClients,
    peers: ResignationSender,
    has_ended: bool,
}

impl GuardProcess {
    /// Runs the guard's main loop until the daemon is gone. `changes` has the kernel's events about
    /// interfaces and addresses.
    async fn run(mut self, changes: impl Stream<Item = InterfaceEvent> + Unpin) -> io::Result<()> {
        let mut changes = changes.ready_chunks(MAX_CHANGES);
        let mut network_readable = true;
        let mut rules_changed = true;
        // A timer of tokio wakes the thread once for each level of its wheel.
        let flags = TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK;
        let timer = register_with_tokio(timerfd_create(TimerfdClockId::Monotonic, flags)?)?;
        loop {
            self.read_orders().await?;
            if self.has_ended {
                return Ok(());
            }
            let more = network_readable && self.handle_arp_nd_and_ping_packets();
            self.guard.handle(GuardEvent::Deadline, now());
            self.carry_out_actions().await;
            if self.interfaces.recheck_at.is_some_and(|at| now() >= at) {
                self.handle_interface_changes(None).await;
            }
            self.routing.start_table_read_if_due(&self.interfaces);
            self.connections.start_queued_resets(self.guard.vips());
            self.waiting_clients
                .list_or_report_connections(self.guard.vips(), &self.reporter);
            self.foreign
                .remove_if_due(self.guard.vips(), &self.interfaces, &self.peers.socket)
                .await;
            if self
                .tunnel
                .repair_and_update_peers(&self.interfaces, &mut self.firewall.tables)
                .await
            {
                self.handle_interface_changes(None).await;
            }
            if self.spreading.is_outdated {
                self.spreading.install_rules_if_changed(
                    &self.guard,
                    &self.interfaces,
                    &mut self.firewall.tables,
                );
            }
            self.firewall
                .repair_changed_or_refused_tables(rules_changed, &mut self.guard, &self.interfaces)
                .await;
            self.carry_out_actions().await;
            let due = [
                self.guard.next_deadline(),
                self.firewall.fence.next_installation_time(),
                self.interfaces.recheck_at,
                self.foreign.check_at,
                self.routing.early_table_read_deadline(),
                self.tunnel.retry_at,
                self.waiting_clients.deadline(),
            ];
            let deadline = due
                .into_iter()
                .flatten()
                .fold(now() + LEASE_RENEWAL, Ord::min);
            set_timer(timer.get_ref(), if more { now() } else { deadline })?;
            network_readable = more;
            rules_changed = false;
            tokio::select! {
                biased;
                ready = self.orders.readable() => { ready?.clear_ready(); }
                () = self.leases.await_renewal(&mut self.guard) => {}
                () = network::await_arp_or_nd_packet(&self.interfaces) => network_readable = true,
                changes = changes.next() => match changes {
                    Some(changes) => self.handle_interface_changes(Some(&changes)).await,
                    None => return Err(io::Error::other("the kernel's stream of changes has ended")),
                },
                () = self.firewall.await_nftables_event() => rules_changed = true,
                results = await_optional_task(&mut self.spreading.attempt) => {
                    for event in results {
                        self.guard.handle(event, now());
                    }
                }
                () = self.routing.await_table_read() => {}
                () = self.connections.await_and_report_counts(&self.reporter) => {}
                () = self.waiting_clients.await_listing(&self.reporter) => {}
                ready = timer.readable() => ready?.clear_ready(),
            }
        }
    }

    /// Reads and carries out all orders that have arrived from the daemon.
    async fn read_orders(&mut self) -> io::Result<()> {
        loop {
            self.carry_out_actions().await;
            if self.has_ended {
                return Ok(());
            }
            let event = match self.orders.get_mut().receive()? {
                Received::Messages(orders, _) => self.apply_settings_and_return_vip_orders(orders),
                Received::Nothing => return Ok(()),
                Received::Closed => GuardEvent::DaemonEnded,
            };
            self.guard.handle(event, now());
        }
    }

    /// Applies the orders that only change settings of this process. Returns the orders for single
    /// VIPs as an event for the guard's state machine.
    fn apply_settings_and_return_vip_orders(&mut self, orders: Vec<Order>) -> GuardEvent {
        let mut for_vips = Vec::new();
        for order in orders {
            match order {
                Order::Start(_) => self
                    .reporter
                    .report_trouble("the guard was started twice".into()),
                Order::SetPeers(address, peers) => {
                    self.interfaces.node = address;
                    self.tunnel.set_peers(
                        address,
                        peers.iter().map(SocketAddr::ip),
                        &mut self.firewall.tables,
                    );
                    if let Err(error) = self.peers.set_address_and_recipients(address, peers) {
                        self.reporter
                            .report_trouble(format!("can't open a socket: {error}"));
                    }
                }
                Order::SetSealer(sealer) => self.peers.sealer = sealer,
                Order::SetNodes(macs) => {
                    self.guard.handle(GuardEvent::Nodes(macs), now());
                    self.spreading.is_outdated = true;
                }
                Order::SetServedPorts(ports) => {
                    self.firewall.served_ports = ports;
                    self.firewall.renew_fence_and_ring_rules(
                        &[],
                        self.guard.vips(),
                        &self.interfaces,
                    );
                }
                Order::SetForwarding(has_forwarder) => {
                    self.firewall
                        .tables
                        .remove_forwarding_table_if_unused(has_forwarder);
                }
                Order::SetShares(id, shares) => self.spreading.set_shares(id, shares),
                Order::TryNeighbour(id, address) => {
                    if let Some(vip) = self.interfaces.vips.iter().find(|vip| vip.config.id == id) {
                        self.guard
                            .handle(GuardEvent::TryNeighbour(vip.interface, address), now());
                    }
                }
                Order::SetDaemonUser(user) => self.connections.daemon_user = Some(user),
                Order::ResetClients(list) => self
                    .waiting_clients
                    .send_syn_acks_to_clients(&list, self.guard.vips()),
                Order::RequestHeartbeat => self.reporter.queue_report(&Report::Waiting),
                // Report an empty list if reading fails: a kernel without a firewall has no such
                // chains.
                Order::ListDroppingChains => {
                    self.reporter.queue_report(&Report::DroppingChains(
                        drops::dropping_chain_names().unwrap_or_default(),
                    ));
                }
                Order::WatchClients(is_on) => {
                    let served = clients::watch_client_handshakes(
                        is_on,
                        self.guard.vips(),
                        &mut self.firewall.tables,
                    );
                    self.reporter.queue_report(&Report::ServedPorts(served));
                }
                Order::Vip(id, order) => for_vips.push((id, order)),
            }
        }
        GuardEvent::Orders(for_vips)
    }

    async fn carry_out_actions(&mut self) {
        while !self.has_ended
            && let Some(action) = self.guard.next_action(now())
        {
            self.carry_out(action).await;
        }
        self.reporter.flush_reports();
    }

    async fn carry_out(&mut self, action: GuardAction) {
        let Self {
            guard,
            reporter,
            interfaces,
            leases,
            firewall,
            ..
        } = self;
        match action {
            GuardAction::Report(report) => reporter.queue_report(&report),
            GuardAction::SendReports => reporter.flush_reports(),
            GuardAction::ReportInterfaces => {
                // Report a change in any case, because changes while no guard was running went
                // unnoticed.
                reporter.queue_report(&Report::NetworkChanged);
                interfaces.report_link_states();
                interfaces.report_unknown_subnets();
            }
            GuardAction::ReadInterfaces => {
                self.handle_interface_changes(None).await;
                let unusable = VipIndex::all(&self.interfaces.vips)
                    .filter(|vip| !self.interfaces.is_usable_for(*vip));
                self.guard
                    .handle(GuardEvent::Finished(unusable.collect()), now());
            }

            GuardAction::RemoveLeftovers(vips) => {
                if let Err(refusal) = leases
                    .remove_stale_addresses(&vips, guard, interfaces)
                    .await
                {
                    reporter.report_start_failure(&refusal);
                    self.has_ended = true;
                }
            }
            GuardAction::AddAddresses(vips) => leases.add_addresses(&vips, guard, interfaces).await,
            GuardAction::RemoveAddresses(vips) => {
                leases.remove_addresses(&vips, guard, interfaces).await;
            }
            GuardAction::RemoveFromLoopback(vips) => {
                leases.remove_from_loopback(&vips, guard, interfaces).await;
            }
            GuardAction::Renew(vips) => {
                leases.add_new_next_hops(guard, interfaces).await;
                firewall.renew_fence_and_ring_rules(&vips, guard.vips(), interfaces);
                leases.start_renewal(&vips, guard, interfaces);
            }
            GuardAction::AwaitRenewal => {
                reporter
                    .await_with_heartbeats(leases.await_renewal(guard))
                    .await;
            }
            GuardAction::UpdateRingRules => {
                leases.add_new_next_hops(guard, interfaces).await;
                firewall.update_ring_rules(guard, interfaces).await;
            }
            GuardAction::CountConnections(vip, reset) => {
                self.connections.queue_count_and_reset(vip, reset);
            }
            GuardAction::ResetConnections(vips) => {
                connections::reset_all_connections(&vips, guard.vips());
            }

            GuardAction::InstallFence => firewall.install_fence(guard.vips(), interfaces).await,
            GuardAction::OpenFence(vips) => {
                firewall
                    .open_fence(
                        FenceTable::build_unblocking_of_vips,
                        &vips,
                        guard.vips(),
                        interfaces,
                    )
                    .await;
            }
            GuardAction::ExtendFence(vips) => {
                firewall
                    .open_fence(
                        FenceTable::build_unblocked_time_extension,
                        &vips,
                        guard.vips(),
                        interfaces,
                    )
                    .await;
            }
            GuardAction::CloseFence(vips) => firewall.close_fence(&vips).await,
            GuardAction::RemoveFence(vips) => firewall.fence.stop_fencing_vips(&vips),
            GuardAction::UninstallFence => firewall.uninstall_fence().await,

            GuardAction::Announce(vips) => self.announce(&vips),
            GuardAction::ReadAnswers => _ = self.handle_arp_nd_and_ping_packets(),
            GuardAction::Ping(vip, AddressRange(range)) => {
                network::ping(
                    &guard.vips()[vip].config.addresses[range],
                    interfaces.interface_of_vip(vip),
                );
            }
            GuardAction::Probe(vip, AddressRange(range), target) => {
                network::send_conflict_probes(
                    &guard.vips()[vip].config.addresses[range],
                    target,
                    interfaces.interface_of_vip(vip),
                );
            }
            GuardAction::ReadNetworks => {
                network::pass_neighbours_to_guard(interfaces, &self.routing, guard);
            }
            GuardAction::ReadRoutes => self.routing.schedule_early_table_read(),
            GuardAction::Ask(at, machines) => {
                network::send_neighbour_requests(machines, &interfaces.all[at]);
            }
            GuardAction::CheckSpreading(peers) => {
                self.spreading.start_spread_check_attempt(
                    &peers,
                    guard,
                    interfaces,
                    &mut firewall.tables,
                );
            }
            GuardAction::Resign(resignations) => {
                let failures = self.peers.send_resignations(resignations);
                if failures > 0 {
                    reporter.queue_report(&Report::SendsFailed(failures));
                }
            }
            GuardAction::Pause(time) => tokio::time::sleep(time).await,
            GuardAction::Exit => {
                self.tunnel.remove(&interfaces.kernel).await;
                firewall.tables.remove_all_except_ring().await;
                self.routing
                    .remove_source_routing_at_exit(interfaces.kernel.clone())
                    .await;
                self.has_ended = true;
            }
        }
    }

    /// Announces VIPs by broadcast, and then by direct requests to single machines. Each VIP comes
    /// with whether this is the first announcement since this node has taken it.
    fn announce(&mut self, vips: &[(VipIndex, bool)]) {
        let Self {
            guard,
            reporter,
            interfaces,
            leases,
            routing,
            ..
        } = self;
        let mut announced = vec![Vec::new(); interfaces.all.len()];
        for &(vip, first) in vips {
            let report = network::announce(
                leases.leased_addresses(vip),
                first,
                interfaces.interface_of_vip(vip),
                reporter,
            );
            reporter.queue_report(&Report::Vip(guard.vips()[vip].config.id, report));
            announced[interfaces.vips[vip].interface].extend(leases.leased_addresses(vip));
            if first {
                routing.schedule_early_table_read();
            }
        }
        for (at, addresses) in
            InterfaceIndex::enumerate(&announced).filter(|(_, addresses)| !addresses.is_empty())
        {
            self.direct_requests.send_after_announcement(
                addresses,
                at,
                interfaces,
                routing,
                guard.reachability(),
            );
        }
    }

    /// Reads the ARP, ND and ICMP packets of other machines, and passes them to the guard. Returns
    /// true if more may be queued.
    fn handle_arp_nd_and_ping_packets(&mut self) -> bool {
        let (events, more) = network::read_arp_nd_and_ping_packets(&self.interfaces);
        for event in events {
            self.guard.handle(event, now());
        }
        more
    }

    /// Reads the state of the interfaces that `changes` concern, or with `None` of all VIPs'
    /// interfaces. Updates the VIPs' addresses and the fence accordingly, and reports the state to
    /// the daemon.
    async fn handle_interface_changes(&mut self, changes: Option<&[InterfaceEvent]>) {
        let affected = match changes {
            Some(changes) => self.interfaces.apply_events_and_list_affected(changes),
            None => InterfaceIndex::all(&self.interfaces.all).collect(),
        };
        self.spreading.is_outdated |= !affected.is_empty();
        let changes = changes.unwrap_or_default();
        for change in changes {
            self.firewall
                .fence
                .schedule_install_if_new_interface(change, now());
            self.routing.schedule_early_table_read();
        }
        let mut is_replaced = changes.contains(&InterfaceEvent::Unknown);
        let mut newly_usable = Vec::new();
        for at in affected {
            let Some(update) = self.interfaces.reread_interface(at).await else {
                continue;
            };
            self.leases
                .handle_interface_update(at, &update, &mut self.guard, &self.interfaces)
                .await;
            is_replaced |= update.is_replaced;
            if update.is_replaced || update.comes_up {
                newly_usable.push(at);
            }
        }
        if is_replaced {
            self.firewall
                .install_fence(self.guard.vips(), &self.interfaces)
                .await;
        }
        for at in newly_usable {
            self.interfaces.remove_unresolved_neighbours(at).await;
        }
        // Report the changed network before the links, so that the daemon opens its sockets on the
        // interface before it takes a VIP there.
        if is_replaced
            || changes
                .iter()
                .any(|change| matches!(change, InterfaceEvent::Address { .. }))
        {
            self.foreign.check_at = Some(now());
            self.reporter.queue_report(&Report::NetworkChanged);
        }
        self.interfaces.report_link_states();
    }
}

/// Lets the timer expire at `deadline`, but not within the next millisecond. So a deadline that
/// stays in the past can't make this real-time thread spin.
fn set_timer(timer: &OwnedFd, deadline: Time) -> io::Result<()> {
    let time = deadline.since(now()).max(Duration::from_millis(1));
    let once = Itimerspec {
        it_interval: Timespec::default(),
        it_value: time.try_into().map_err(io::Error::other)?,
    };
    timerfd_settime(timer, TimerfdTimerFlags::empty(), &once)?;
    Ok(())
}
