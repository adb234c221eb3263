//! The guard's firewall tables, above all the [`fence`] and the [`ring`].
//!
//! The guard undoes what other programs do to them: a reload of the host's firewall removes them,
//! or loads a saved copy.

pub(crate) mod clients;
pub(crate) mod fence;
mod own_clients;
pub(crate) mod own_packets;
pub(crate) mod ring;
pub(crate) mod shared_ports;
pub(crate) mod spreading;

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use tokio::io::unix::AsyncFd;

use self::fence::{Fence, FenceTable, FencedVip, vip_numbers_in_table};
use self::own_clients::OwnClients;
use self::ring::{RingAddress, RingRuleInputs, RingRules};
use crate::clock::now;
use crate::forwarding::read_conntrack_sysctl;
use crate::guard::interfaces::Interfaces;
use crate::guard::nft_tables::GuardNftTables;
use crate::guard::part::{FollowUp, Part, Shared};
use crate::guard::protocol::GuardConfig;
use crate::guard::reporter::Reporter;
use crate::launcher::channel::register_with_tokio;
use crate::netlink::keeper::NftTableKeeper;
use crate::netlink::nf_tables::{
    Family, NftBatch, TableName, WatchedTable, open_nftables_event_socket, read_changes_by_others,
};
use chinthe_config::ServedPorts;
use chinthe_election::guard::{
    Guard, GuardEvent, GuardedVip, OptionalKernelFeature, Report, VipIndex, VipReport,
};
use chinthe_model::Time;
use chinthe_wire::beacon;

/// How often the guard tries to install the fence in a row. An attempt fails if an interface
/// disappears between the listing and the installation.
const INSTALL_ATTEMPTS: usize = 3;

/// Keeps the guard's nftables tables in force. They are missing if the kernel has no `nf_tables`.
pub(crate) struct Firewall {
    reporter: Reporter,
    table: TableName,
    pub(crate) fence: Fence,
    last_fence_report: Option<Report>,
    /// The name of an interface through which this node's multicast advertisements (beacons) don't
    /// leave. The fence depends on them, so it drops no packets of that interface's VIPs.
    without_beacons: Option<String>,
    pub(crate) ring_rules: RingRules,
    own_clients: OwnClients,
    changes: Option<AsyncFd<OwnedFd>>,
    /// The kernel has reported changes of its firewall rules on `changes`.
    has_unread_changes: bool,
    pub(crate) served_ports: Vec<ServedPorts>,
}

impl Firewall {
    /// Opens the netlink sockets for the guard's nftables tables. Nothing is changed in the kernel
    /// yet.
    pub(crate) fn open(config: &GuardConfig, tables: &GuardNftTables, reporter: Reporter) -> Self {
        let table = TableName::of_instance(config.instance);
        Self {
            reporter,
            fence: Fence::open(
                config.timing,
                table.clone(),
                tables.keeper.renewer.clone(),
                now(),
            ),
            served_ports: config.served_ports.clone(),
            last_fence_report: None,
            without_beacons: None,
            ring_rules: RingRules::new(table.clone(), config.timing.firewall_rule_lifetime()),
            own_clients: OwnClients::default(),
            table,
            changes: open_nftables_event_socket()
                .and_then(register_with_tokio)
                .ok(),
            has_unread_changes: true,
        }
    }

    /// Installs the [`Fence`]. It lets the packets of each held VIP pass until its hold expires.
    pub(crate) async fn install_fence(&mut self, vips: &[GuardedVip], interfaces: &Interfaces) {
        let suspended = vips
            .iter()
            .position(GuardedVip::is_fence_suspended)
            .map(VipIndex);
        let without_beacons = suspended.map(|vip| interfaces.interface_of_vip(vip).name.clone());
        if self.without_beacons != without_beacons {
            let describe =
                |name| format!("to send multicast advertisements on `{name}`, so the fence is off");
            let reason = without_beacons.as_ref().map(describe);
            self.reporter
                .queue_report(&Report::Rejected(OptionalKernelFeature::Beacons, reason));
            self.without_beacons = without_beacons;
        }
        for _ in 0..INSTALL_ATTEMPTS {
            if self.fence.is_permanently_off() {
                break;
            }
            let links = match self
                .reporter
                .await_with_heartbeats(interfaces.kernel.links())
                .await
            {
                Ok(links) => links,
                Err(error) => {
                    return self
                        .reporter
                        .report_trouble(format!("can't list the interfaces: {error}"));
                }
            };
            let fenced = fenced_vips(vips, interfaces);
            self.reporter
                .await_with_heartbeats(self.fence.install(&fenced, &links, now()))
                .await;
            if self.fence.is_installed() {
                self.reporter.queue_report(&Report::FenceInstalled);
                break;
            }
        }
        self.report_fence_status_if_changed();
    }

    /// Lets the packets of the `chosen` VIPs pass the fence until this node's holds of them expire.
    /// `change` is [`FenceTable::build_unblocking_of_vips`] for new holds, and
    /// [`FenceTable::build_unblocked_time_extension`] for those that last longer now.
    pub(crate) async fn open_fence(
        &mut self,
        change: fn(&FenceTable, &[(u32, Duration)]) -> NftBatch,
        chosen: &[VipIndex],
        vips: &[GuardedVip],
        interfaces: &Interfaces,
    ) {
        let open = |table: &FenceTable| change(table, &fence_open_times(chosen, vips));
        if self.change_fence(open).await.is_err() {
            // The change fails if another program has removed the table, and the guard has not read
            // that event yet.
            self.install_fence(vips, interfaces).await;
        }
    }

    pub(crate) async fn close_fence(&self, vips: &[VipIndex]) {
        // This fails only if another program has removed the table. The guard then installs a new
        // one, in which these VIPs are closed.
        let _ = self
            .change_fence(|table| table.build_blocking_of_vips(&vip_numbers_in_table(vips)))
            .await;
    }

    /// Applies the batch that `change` builds to the fence's nftables table. Does nothing if that
    /// table is not installed.
    async fn change_fence(&self, change: impl FnOnce(&FenceTable) -> NftBatch) -> io::Result<()> {
        if self.fence.is_installed() {
            self.reporter
                .await_with_heartbeats(self.fence.apply_change(change))
                .await
        } else {
            Ok(())
        }
    }

    /// Removes the fence's nftables table when the guard process ends.
    pub(crate) async fn uninstall_fence(&mut self) {
        let reason = "the guard has ended".into();
        self.reporter
            .await_with_heartbeats(self.fence.uninstall_permanently(reason))
            .await;
        self.report_fence_status_if_changed();
    }

    /// Reports to the daemon whether the fence works, or why it doesn't, if that has changed.
    fn report_fence_status_if_changed(&mut self) {
        let group = beacon::GROUP;
        let port = beacon::PORT;
        let suspension = self.without_beacons.as_ref().map(|name| {
            format!(
                "beacons (UDP to {group} port {port}) do not leave through {name}: check the firewall rules"
            )
        });
        let report = Report::Fence {
            missing: self
                .fence
                .missing_reason()
                .map(str::to_owned)
                .or(suspension),
        };
        if self.last_fence_report.as_ref() != Some(&report) {
            self.reporter
                .queue_report(self.last_fence_report.insert(report));
        }
    }

    /// Renews the lifetimes of the rules of fence and ring. Also starts to check whether the fence
    /// lets the held VIPs among `leased` pass. Does not wait for the kernel.
    pub(crate) fn renew_rules(&mut self, leased: &[VipIndex], shared: &mut Shared) {
        let vips = shared.guard.vips();
        let held = leased.iter().copied().filter(|vip| vips[*vip].has_hold());
        self.fence
            .renew_held_and_query_unblocked(held.collect(), now());
        let inputs = self.desired_ring_rule_inputs(vips, &shared.interfaces);
        let keeper = &mut shared.tables.keeper;
        self.ring_rules.query_copies(&inputs, keeper);
        self.ring_rules.renew(inputs, keeper);
    }

    /// Begins to find out whether new clients of a hidden VIP have lately stayed on this node.
    pub(crate) fn query_own_clients(&mut self, vip: &GuardedVip, keeper: &NftTableKeeper) {
        if vip.is_hidden {
            self.own_clients.query(&vip.config, &self.table, keeper);
        }
    }

    pub(crate) async fn update_ring_rules(&mut self, shared: &mut Shared) {
        self.report_kernel_support_for_ring();
        let inputs = self.desired_ring_rule_inputs(shared.guard.vips(), &shared.interfaces);
        let keeper = &mut shared.tables.keeper;
        let has_changed = self.ring_rules.install_if_changed(inputs, keeper);
        if has_changed
            && let Err(error) = self
                .reporter
                .await_with_heartbeats(keeper.await_tables_written(OptionalKernelFeature::Ring))
                .await
        {
            self.report_ring_nft_rules_refused(&error, &mut shared.guard);
        }
    }

    fn report_ring_nft_rules_refused(&self, error: &io::Error, guard: &mut Guard) {
        self.reporter.report_trouble(format!("open connections end when a VIP moves, because the kernel refuses the rules for them: {error}"));
        guard.handle(GuardEvent::RingRulesRefused, now());
    }

    /// Reports to the daemon whether the kernel supports the rules of the [`ring`]. Does nothing
    /// until the result of their dry run is known.
    fn report_kernel_support_for_ring(&mut self) {
        if let Some(result) = self.ring_rules.take_dry_run_result() {
            self.reporter.report_nftables_write_result(
                OptionalKernelFeature::Ring,
                "passing packets on",
                result.err(),
            );
        }
    }

    fn desired_ring_rule_inputs(
        &self,
        vips: &[GuardedVip],
        interfaces: &Interfaces,
    ) -> RingRuleInputs {
        let mut tables = collect_ring_rule_inputs(vips, interfaces);
        tables.is_reduced = self.ring_rules.is_reduced;
        // Many ports are many rules, which would only delay a takeover.
        if tables.addresses.iter().any(|address| address.is_closed) {
            tables.served_ports.clone_from(&self.served_ports);
        }
        tables
    }

    /// Reads what other programs have changed, and writes the keeper's tables again where needed.
    /// Returns whether they have changed the fence.
    fn undo_changes_by_others(&mut self, tables: &mut GuardNftTables) -> bool {
        let Some(socket) = &self.changes else {
            return false;
        };
        let fence = [WatchedTable {
            key: (),
            family: Family::Netdev,
            name: &self.table,
        }];
        let (changed, has_lost) =
            read_changes_by_others(socket.get_ref(), &fence, self.fence.netlink_port_id());
        if has_lost {
            self.fence.start_comparing_table_with_kernel();
        }
        for group in tables.keeper.take_groups_changed_by_others() {
            tables.keeper.rewrite_tables(group);
        }
        tables.keeper.repair_missed_changes();
        !changed.is_empty()
    }

    /// Passes the kernel's replies that have arrived to the state machine and the daemon.
    fn report_replies(&mut self, shared: &mut Shared) {
        let guard = &mut shared.guard;
        self.report_kernel_support_for_ring();
        self.ring_rules.report_if_passed_on_packets_went_out(guard);
        for vip in self.own_clients.take_vips(guard.vips()) {
            self.reporter
                .queue_report(&Report::Vip(vip, VipReport::OwnClientStayed));
        }
        if let Some(error) = shared.tables.report_refused_tables(&self.reporter) {
            self.report_ring_nft_rules_refused(&error, guard);
        }
        for (vip, is_open) in self.fence.take_whether_vips_are_unblocked() {
            guard.handle(GuardEvent::FenceChecked(vip, is_open), now());
        }
    }

    /// Installs the fence if that is due, or if another program has removed it.
    ///
    /// After such a removal the guard does not wait for the kernel: it is still busy with that
    /// program, and holds would end meanwhile.
    async fn repair_fence(&mut self, is_changed: bool, guard: &Guard, interfaces: &Interfaces) {
        let fence = &mut self.fence;
        let was_removed = fence.should_reinstall_after_removal(is_changed, now());
        let is_due = fence
            .next_installation_time()
            .is_some_and(|install_at| now() >= install_at);
        if was_removed
            && !is_due
            && let Ok(links) = self
                .reporter
                .await_with_heartbeats(interfaces.kernel.links())
                .await
        {
            // Open the restored fence for as long as a beacon would, not just for the rest of each
            // hold. The hold's renewal may still be unread, and the rest could end before the next
            // beacon.
            let mut fenced = fenced_vips(guard.vips(), interfaces);
            let open = fenced
                .iter_mut()
                .filter_map(|vip| vip.open_for.as_mut())
                .filter(|time| !time.is_zero());
            open.for_each(|time| *time = guard.timing().fence_open_time());
            fence.reinstall_without_waiting(&fenced, &links);
        } else if was_removed || is_due {
            self.install_fence(guard.vips(), interfaces).await;
        }
        if was_removed {
            self.reporter
                .report_trouble("another program removed the fence; it is installed again".into());
        }
        self.report_fence_status_if_changed();
    }
}

#[async_trait(?Send)]
impl Part for Firewall {
    async fn work(&mut self, shared: &mut Shared) -> FollowUp {
        let is_fence_changed = std::mem::take(&mut self.has_unread_changes)
            && self.undo_changes_by_others(&mut shared.tables);
        self.report_replies(shared);
        self.repair_fence(is_fence_changed, &shared.guard, &shared.interfaces)
            .await;
        FollowUp::None
    }

    fn deadline(&self, _: &Shared) -> Option<Time> {
        self.fence.next_installation_time()
    }

    fn poll_event(&mut self, context: &mut Context<'_>, _: &mut Shared) -> Poll<FollowUp> {
        let Some(changes) = &self.changes else {
            return Poll::Pending;
        };
        if let Ok(mut readiness) = ready!(changes.poll_read_ready(context)) {
            readiness.clear_ready();
        }
        self.has_unread_changes = true;
        Poll::Ready(FollowUp::None)
    }
}

fn fenced_vips(vips: &[GuardedVip], interfaces: &Interfaces) -> Vec<FencedVip> {
    let fenced = VipIndex::enumerate(vips).map(|(at, vip)| FencedVip {
        addresses: vip.config.addresses.clone(),
        interface: interfaces.interface_of_vip(at).name_for_nftables(),
        mac: interfaces.interface_of_vip(at).mac(),
        open_for: vip.fence_open_for(now()),
        is_suspended: vip.is_fence_suspended(),
    });
    fenced.collect()
}

/// Collects the state from which the ring's nftables rules are built: the VIPs that this node has
/// without holding them, and those whose packets it passes on to another node.
fn collect_ring_rule_inputs(vips: &[GuardedVip], interfaces: &Interfaces) -> RingRuleInputs {
    let mut tables = RingRuleInputs::default();
    for (at, vip) in VipIndex::enumerate(vips) {
        let addresses = vip.config.addresses.iter();
        let interface = interfaces.interface_of_vip(at);
        if vip.needs_hiding_from_arp() {
            tables
                .draining
                .extend(addresses.clone().filter_map(|address| match address {
                    IpAddr::V4(address) => Some((*address, interface.arp_sender_for(*address))),
                    IpAddr::V6(_) => None,
                }));
        }
        if vip.needs_rules_to_pass_on_packets() {
            // A router spreads the clients of all ports.
            let is_closed = vip.is_hidden && !(vip.config.is_all_active && vip.config.is_routed);
            tables
                .addresses
                .extend(addresses.map(|address| RingAddress {
                    vip: *address,
                    ring: vip.place_in_packet_passing_ring(),
                    is_hidden: vip.needs_hiding_from_arp(),
                    is_closed,
                    interface: interface.index(),
                    interface_name: interface.name_for_nftables(),
                }));
        }
    }
    if !tables.addresses.is_empty() {
        tables.has_conntrack = read_conntrack_sysctl("nf_conntrack_count") > Some(0);
        for link in interfaces.links.values() {
            tables.own_macs.insert(link.mac);
            tables.has_bridge |= link.is_bridge;
        }
    }
    tables
}

/// For each of the `chosen` VIPs: its number in the fence's table, and how long the fence has to
/// let its packets pass.
fn fence_open_times(chosen: &[VipIndex], vips: &[GuardedVip]) -> Vec<(u32, Duration)> {
    chosen
        .iter()
        .filter_map(|vip| Some((vip.0 as u32, vips[*vip].fence_open_for(now())?)))
        .collect()
}
