//! The fence: firewall rules that block a held VIP when its node stops sending beacons.
//!
//! A node that holds a VIP sends multicast advertisements, the *beacons*. Each beacon that leaves
//! the machine keeps the fence open for a little longer than `hang_timeout`. If daemon and guard
//! both hang or die, no beacons leave, and the kernel drops all packets from and to the VIP. So the
//! VIP is silent long before the kernel removes its addresses.
//!
//! The rules are one `nf_tables` table, written over netlink without nft(8). They need Linux 5.16.
//! Without them the lease of the addresses still ends the hold, a few seconds later.
//!
//! The guard does not wait for the kernel while it renews the fence: the kernel answers only after
//! it has finished the changes of other programs.
//!
//! Each daemon in a network namespace has a table of its own: `chinthe`, `chinthe2`, and so on.

mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use rustix::net::netlink::NETFILTER;

use crate::netlink::comparison::NftTableHashes;
use crate::netlink::nf_tables::{NftBatch, TableName};
use chinthe_election::guard::{VipIndex, record_and_count_recent};
use chinthe_model::Time;
use chinthe_model::timing::Timing;

use crate::guard::kernel::{InterfaceEvent, Link};
use crate::netlink::renewal::NftSetRenewer;
use crate::netlink::requests::{NetlinkRequestThread, PendingReply};
use crate::netlink::{Reply, request};

pub(crate) use self::table::{FenceTable, FencedVip};

/// The pause before another attempt to install the fence's nftables table.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// If other programs remove the fence `MAX_REMOVALS` times within `REMOVAL_PERIOD`, the guard waits
/// for `RETRY_INTERVAL` before it installs the fence again.
const MAX_REMOVALS: usize = 3;
const REMOVAL_PERIOD: Duration = Duration::from_secs(10);
/// After a new interface has appeared, the guard waits this long before it extends the fence, so
/// that one installation covers several new interfaces.
const SETTLE_TIME: Duration = Duration::from_millis(200);

/// The fence of this node: an nftables table that drops the packets of held VIPs when the node
/// hangs and so stops sending its multicast advertisements. VIPs are given by their index in the
/// guard's list.
pub(crate) struct Fence {
    table: FenceTable,
    /// Why the fence's nftables table is not installed, or why a part of it may be missing. `None`
    /// if it is complete.
    missing: Option<String>,
    /// When the guard next installs the fence's nftables table, for the first time or again.
    install_at: Option<Time>,
    requests: NetlinkRequestThread,
    renewer: NftSetRenewer,
    /// The names of the interfaces whose packets the fence filters, by interface index.
    interfaces: BTreeMap<u32, String>,
    /// The recent times at which other programs have removed the fence's nftables table.
    removals: Vec<Time>,
    /// The pending query that asks the kernel for which VIPs the fence lets packets pass, with the
    /// VIPs to check.
    check: Option<(Vec<VipIndex>, PendingReply)>,
    /// The request that installs the fence after another program has removed it.
    restoration: Option<PendingReply>,
    digests: NftTableHashes,
    /// The pending comparison of the fence's table in the kernel with what the guard has written.
    /// It runs after nftables events were lost, and fails if the table has changed.
    comparison: Option<PendingReply>,
    /// When the guard last renewed the held VIPs' elements in the fence's nftables set `held`.
    renewed_at: Time,
    /// The last query has found that the fence's table does not exist.
    is_gone: bool,
}

impl Fence {
    /// Opens the netlink connection for the fence's nftables table, and schedules its installation.
    /// Nothing is changed in the kernel yet.
    pub(crate) fn open(timing: Timing, name: TableName, renewer: NftSetRenewer, now: Time) -> Self {
        let requests = NetlinkRequestThread::start("fence", Some(NETFILTER));
        let unreachable = requests
            .start_error()
            .map(|error| format!("no connection to nf_tables: {error}"));
        Self {
            table: FenceTable { name, timing },
            install_at: unreachable.is_none().then_some(now),
            missing: unreachable.or(Some("not installed yet".into())),
            requests,
            renewer,
            interfaces: BTreeMap::new(),
            removals: Vec::new(),
            check: None,
            restoration: None,
            digests: NftTableHashes::default(),
            comparison: None,
            renewed_at: Time::ZERO,
            is_gone: false,
        }
    }

    pub(crate) fn is_installed(&self) -> bool {
        self.missing.is_none()
    }

    /// Why the fence's nftables table is not installed; `None` if it is.
    pub(crate) fn missing_reason(&self) -> Option<&str> {
        self.missing.as_deref()
    }

    /// When the guard should install the fence's nftables table, for the first time or again.
    /// `None` if no installation is scheduled.
    pub(crate) fn next_installation_time(&self) -> Option<Time> {
        self.install_at
    }

    /// Schedules a new installation of the fence if an interface was added or renamed. It waits
    /// `SETTLE_TIME` for further ones.
    pub(crate) fn schedule_install_if_new_interface(&mut self, change: &InterfaceEvent, now: Time) {
        match change {
            InterfaceEvent::Link(link) => {
                let is_outdated =
                    self.interfaces.get(&link.index) != link.needs_fence.then_some(&link.name);
                if is_outdated && self.is_installed() {
                    self.install_at.get_or_insert(now + SETTLE_TIME);
                }
            }
            // The kernel removes the fence's hooks together with the interface, so only the record
            // has to go.
            InterfaceEvent::LinkRemoved { interface } => drop(self.interfaces.remove(interface)),
            InterfaceEvent::Address { .. } | InterfaceEvent::Unknown => {}
        }
    }

    /// Writes the fence's whole nftables table for these VIPs and interfaces, and waits for the
    /// kernel. If the kernel refuses it, another attempt is scheduled.
    pub(crate) async fn install(&mut self, vips: &[FencedVip], links: &[Link], now: Time) {
        let table = self.prepare_installation(vips, links);
        match self.apply_change(|_| table).await {
            Ok(()) => {
                self.record_installed_table_hash();
                self.missing = None;
                self.install_at = None;
            }
            Err(error) => {
                self.missing = Some(describe_install_error(&error));
                self.install_at = Some(now + RETRY_INTERVAL);
            }
        }
    }

    /// Writes the fence's nftables table again after another program has removed it. It doesn't
    /// wait for the kernel, which is still busy with that program's changes: this node could lose
    /// its VIPs meanwhile. If the kernel refuses, [`Self::next_installation_time`] is due.
    pub(crate) fn reinstall_without_waiting(&mut self, vips: &[FencedVip], links: &[Link]) {
        let table = self.prepare_installation(vips, links);
        self.restoration = Some(self.requests.send(table.encode()));
        self.record_installed_table_hash();
    }

    fn record_installed_table_hash(&self) {
        let digests = self.digests.clone();
        let name = self.table.name.clone();
        self.requests.run_on_thread(move |kernel| {
            digests.record_table_hash(kernel, table::FAMILY, &name);
            Ok(())
        });
    }

    /// Starts to compare the fence's table in the kernel with what the guard has written.
    /// [`should_reinstall_after_removal`](Self::should_reinstall_after_removal) reads the result.
    pub(crate) fn start_comparing_table_with_kernel(&mut self) {
        let digests = self.digests.clone();
        let name = self.table.name.clone();
        self.comparison = Some(self.requests.run_on_thread(move |kernel| {
            if digests.has_same_rules(kernel, table::FAMILY, &name) {
                Ok(Reply::default())
            } else {
                Err(io::ErrorKind::NotFound.into())
            }
        }));
    }

    fn prepare_installation(&mut self, vips: &[FencedVip], links: &[Link]) -> NftBatch {
        self.check = None;
        self.comparison = None;
        self.restoration = None;
        let covered = links.iter().filter(|link| link.needs_fence);
        self.interfaces = covered
            .map(|link| (link.index, link.name.clone()))
            .collect();
        let names: Vec<String> = self.interfaces.values().cloned().collect();
        self.table.build_installation(vips, &names)
    }

    /// Stops filtering the packets of VIPs that this node does not hold any more. Does not wait for
    /// the kernel.
    pub(crate) fn stop_fencing_vips(&mut self, vips: &[VipIndex]) {
        if let Some((checked, _)) = &mut self.check {
            checked.retain(|checked| !vips.contains(checked));
        }
        self.requests.send(
            self.table
                .build_removal_from_held_set(&vip_numbers_in_table(vips))
                .encode(),
        );
    }

    /// Renews these VIPs in the fence's nftables set `held` if that is due, and asks the kernel for
    /// which of them the fence lets packets pass. Does not wait for the reply.
    pub(crate) fn renew_held_and_query_unblocked(&mut self, vips: Vec<VipIndex>, now: Time) {
        if !self.is_installed() || vips.is_empty() || self.check.is_some() {
            return;
        }
        if now.since(self.renewed_at) >= table::HELD_RENEWAL {
            self.renewed_at = now;
            let table = self.table.clone();
            let renewer = self.renewer.clone();
            let held = vip_numbers_in_table(&vips);
            self.requests.run_on_thread(move |kernel| {
                if !renewer.renew_set_elements(kernel, &table.held_set(), &held) {
                    request(kernel, &table.build_held_set_renewal(&held).encode())?;
                }
                Ok(())
            });
        }
        self.check = Some((
            vips,
            self.requests.send(self.table.unblocked_vips_request()),
        ));
    }

    /// Takes the result of the last query of the fence: each checked VIP, with whether the fence
    /// lets its packets pass. Empty until the kernel has replied.
    pub(crate) fn take_whether_vips_are_unblocked(&mut self) -> Vec<(VipIndex, bool)> {
        let (Some((vips, reply)), None) = (&mut self.check, &self.missing) else {
            return Vec::new();
        };
        let Some(reply) = reply.take_if_ready() else {
            return Vec::new();
        };
        let vips = std::mem::take(vips);
        self.check = None;
        match reply {
            Ok(open) => {
                let open: BTreeSet<u32> = table::parse_vips_unblocked_by_fence(&open).collect();
                vips.into_iter()
                    .map(|vip| (vip, open.contains(&(vip.0 as u32))))
                    .collect()
            }
            Err(error) => {
                self.is_gone = error.raw_os_error() == Some(libc::ENOENT);
                Vec::new()
            }
        }
    }

    pub(crate) fn is_permanently_off(&self) -> bool {
        self.missing.is_some() && self.install_at.is_none()
    }

    /// Removes the fence permanently, and reports `reason` for its absence. If there is no
    /// connection to nftables, that remains the reported reason.
    pub(crate) async fn uninstall_permanently(&mut self, reason: String) {
        if self.requests.start_error().is_some() {
            return;
        }
        // If the removal fails, the fence stops blocking some seconds later, when its `held` set
        // expires.
        let _ = self.apply_change(FenceTable::build_removal).await;
        self.missing = Some(reason);
        self.install_at = None;
    }

    /// The netlink port id of the fence's socket. nftables events carry it, so the guard can ignore
    /// its own changes.
    pub(crate) fn netlink_port_id(&self) -> u32 {
        self.requests.netlink_port_id()
    }

    /// Whether another program has removed or changed the fence, so that the guard should install
    /// it again now. If that happens too often, this returns false and schedules a later
    /// installation. `is_reported` says that an nftables event has shown such a change.
    pub(crate) fn should_reinstall_after_removal(&mut self, is_reported: bool, now: Time) -> bool {
        if let Some(reply) = self
            .restoration
            .as_mut()
            .and_then(PendingReply::take_if_ready)
        {
            self.restoration = None;
            if reply.is_err() {
                self.install_at = Some(now);
            }
        }
        if let Some(result) = self
            .comparison
            .as_mut()
            .and_then(PendingReply::take_if_ready)
        {
            self.comparison = None;
            self.is_gone |= result.is_err();
        }
        let is_gone = std::mem::take(&mut self.is_gone);
        if !(is_gone || is_reported) || !self.is_installed() {
            return false;
        }
        if record_and_count_recent(&mut self.removals, REMOVAL_PERIOD, now) < MAX_REMOVALS {
            return true;
        }
        // Remove what is left of the table. The other program may have loaded a saved copy of
        // the fence, which would block the VIPs that were held when it was saved.
        self.requests.send(self.table.build_removal().encode());
        let reason = "another program removes the table again and again".into();
        self.missing = Some(reason);
        self.install_at = Some(now + RETRY_INTERVAL);
        false
    }

    /// Applies the batch that `change` builds to the fence's nftables table, and waits for the
    /// kernel. Fails if another program has removed the table.
    pub(crate) async fn apply_change(
        &self,
        change: impl FnOnce(&FenceTable) -> NftBatch,
    ) -> io::Result<()> {
        self.requests
            .send(change(&self.table).encode())
            .wait()
            .await?
            .into_result()
            .map(drop)
    }
}

/// Converts indexes of VIPs into the numbers that identify them in the fence's table.
pub(crate) fn vip_numbers_in_table(vips: &[VipIndex]) -> Vec<u32> {
    vips.iter().map(|vip| vip.0 as u32).collect()
}

fn describe_install_error(error: &io::Error) -> String {
    match error.raw_os_error() {
        Some(libc::EOPNOTSUPP | libc::ENOENT | libc::EPROTONOSUPPORT | libc::EAFNOSUPPORT) => {
            format!(
                "the kernel has no egress hook for nf_tables (Linux 5.16, CONFIG_NETFILTER_EGRESS): {error}"
            )
        }
        _ => format!("the kernel refused the rules: {error}"),
    }
}
