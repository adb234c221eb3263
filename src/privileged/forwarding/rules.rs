//! Keeps the forwarder's two [tables](super::table) in the kernel, although other programs change or remove them.
//!
//! Both have the rules that forward. Only the spare table has the timeouts of UDP sessions, their reserved ports, and their wait on a new holder.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::net::netlink::NETFILTER;

use crate::netlink::nf_tables::{Batch, TableName, keys, read_changes, watch_changes};
use crate::netlink::{Answer, adopt_socket, octets, open_socket, port, request};

use super::protocol::{Connection, Missing, Task};
use super::settings::{has_flowtables, missing_setting, udp_timeout};
use super::table::{self, FAMILY};

/// The time between two checks whether the kernel still forwards, and between two attempts to install missing rules.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The errors with which a kernel refuses a rule that it doesn't know, for example because it lacks a module.
const UNKNOWN_RULE: [i32; 3] = [libc::ENOENT, libc::EOPNOTSUPP, libc::EINVAL];

/// The rules in the kernel.
pub(super) struct Rules {
    /// For requests to the kernel.
    requests: OwnedFd,
    /// The port of `requests`, which the kernel names in its reports.
    port: u32,
    /// The kernel's reports of changed firewall rules.
    changes: OwnedFd,
    /// The socket for the spare table, from the daemon.
    spare_owner: Option<OwnedFd>,
    /// The log group for [dropped datagrams](super::dropped).
    group: Option<u16>,
    /// The forwarder of a crashed daemon has not ended yet, and still has the spare table.
    is_spare_due: bool,
    /// The flowtable is added at the next check and not with the rules, because the kernel may have to load modules for it.
    is_flowtable_due: bool,
    /// `None` until the kernel was asked.
    has_flowtables: Option<bool>,
    check_at: Instant,
    pub(super) are_installed: bool,
    /// The spare table has the rules for UDP datagrams that wait.
    pub(super) can_hold_back: bool,
    /// The [settled](super::Replica::settle) VIPs that the rules have got.
    pub(super) settled: BTreeSet<IpAddr>,
    /// The kernel's timeout of UDP sessions when the rules were installed.
    pub(super) udp_timeout: Option<Duration>,
    /// Why the kernel does not forward; `None` if it does.
    pub(super) missing: Option<Missing>,
}

impl Rules {
    pub(super) fn open() -> io::Result<Self> {
        let requests = open_socket(Some(NETFILTER), 0)?;
        Ok(Self {
            port: port(&requests)?,
            requests,
            changes: watch_changes()?,
            spare_owner: None,
            group: None,
            is_spare_due: false,
            is_flowtable_due: false,
            has_flowtables: None,
            check_at: Instant::now(),
            are_installed: false,
            can_hold_back: false,
            settled: BTreeSet::new(),
            udp_timeout: None,
            missing: Some(Missing::starting()),
        })
    }

    pub(super) fn use_spare_owner(&mut self, socket: Option<OwnedFd>) {
        self.spare_owner = socket.and_then(|socket| adopt_socket(socket).ok());
    }

    /// Replaces the rules. They copy dropped UDP datagrams to the log `group`.
    pub(super) fn install(&mut self, task: &Task, group: Option<u16>) {
        (self.udp_timeout, self.group) = (udp_timeout(), group);
        let installed = self.write(task, &self.requests, &table_name(task), group);
        self.install_spare(task);
        self.are_installed = installed.is_ok();
        self.is_flowtable_due = self.are_installed;
        self.check_settings(task);
        if let Err(error) = installed {
            let hint = "it needs nf_tables with address translation (Linux 5.2, the modules nft_nat, nft_numgen and nft_reject_inet)";
            let reason = format!("the kernel refused the rules: {error}");
            self.missing = Some(Missing { reason, hint: hint.into() });
        }
    }

    /// Installs the rules again if another program has changed them or a setting that they follow, or if the kernel has refused them.
    /// Returns whether it was time for the periodic check.
    pub(super) fn maintain(&mut self, task: &Task) -> bool {
        let was_changed = self.take_foreign_change(task);
        // Before the first task, the name of the table and its content are unknown.
        if task.frontends.is_empty() {
            return false;
        }
        let is_due = Instant::now() >= self.check_at;
        let is_outdated = || task.udp_frontends().next().is_some() && self.udp_timeout != udp_timeout();
        if was_changed || (is_due && (!self.are_installed || is_outdated())) {
            self.install(task, self.group);
        } else if is_due {
            self.check_settings(task);
            self.install_flowtable(task);
        }
        if self.is_spare_due {
            self.install_spare(task);
        }
        is_due
    }

    /// Reads the kernel's reports. Returns whether another process has changed the table since the last call.
    pub(super) fn take_foreign_change(&mut self, task: &Task) -> bool {
        read_changes(&self.changes, &[table_name(task)], &[self.port]).contains(&FAMILY)
    }

    /// Sets the settled VIPs. Returns whether datagrams may have waited for that.
    pub(super) fn settle(&mut self, task: &Task, settled: &BTreeSet<IpAddr>) -> bool {
        if *settled == self.settled {
            return false;
        }
        self.settled.clone_from(settled);
        let Some(owner) = self.spare_owner.as_ref().filter(|_| self.can_hold_back) else { return false };
        // Only the sets change: new rules would begin with the first backend again.
        let mut batch = Batch::new(FAMILY, &table_name(task).spare());
        table::set_settled(&mut batch, &task.frontends, settled);
        // The rules end the wait by themselves, too.
        let _ = request(owner, &batch.encode());
        true
    }

    /// Whether the dropped datagrams for this address have to wait until it is settled.
    pub(super) fn has_to_wait(&self, task: &Task, vip: IpAddr) -> bool {
        // The task names a VIP only some milliseconds after the guard has added its address.
        let has_wait_begun = || {
            let list = table::list_waiting(&table_name(task).spare(), vip);
            let parts = request(&self.requests, &list).and_then(Answer::accepted).unwrap_or_default();
            parts.iter().flat_map(|part| keys(part)).any(|key| key == octets(vip))
        };
        !self.settled.contains(&vip) && (task.held.contains(&vip) || has_wait_begun())
    }

    /// Reserves the source ports of UDP sessions that this node has taken over.
    pub(super) fn reserve_ports(&mut self, task: &Task, sessions: &[Connection]) {
        let Some(owner) = &self.spare_owner else { return };
        let spare = table_name(task).spare();
        let batch = table::reserve_adopted_ports(&spare, sessions, &task.frontends, self.udp_timeout);
        // The sessions work without it. An old kernel has no such sets, and they can be full.
        let _ = request(owner, &batch.encode());
        // The kernel reports each element, which would soon leave no room for the report of another program's change.
        self.are_installed &= !self.take_foreign_change(task);
    }

    /// Removes the rules. The spare table ends with the last copy of its socket.
    pub(super) fn remove(&self, task: &Task) -> io::Result<()> {
        request(&self.requests, &Batch::removal(FAMILY, &table_name(task)).encode()).map(drop)
    }

    /// Rewrites a table, or replaces it if the kernel refuses that. If the kernel can't copy packets to a `group`, the rules do without.
    fn write(&self, task: &Task, socket: &OwnedFd, name: &TableName, group: Option<u16>) -> io::Result<()> {
        let table = table::install(name, &task.frontends, &self.settled, group, udp_timeout());
        let send = |batch: &Batch| request(socket, &batch.encode())?.accepted().map(drop);
        match send(&table).or_else(|_| send(&table.after_removal())) {
            Err(error)
                if group.is_some()
                    && error.raw_os_error().is_some_and(|code| UNKNOWN_RULE.contains(&code)) =>
            {
                self.write(task, socket, name, None)
            }
            result => result,
        }
    }

    /// The rules work without the spare table, which an old kernel refuses.
    fn install_spare(&mut self, task: &Task) {
        let Some(owner) = &self.spare_owner else { return };
        let installed = self.write(task, owner, &table_name(task).spare(), self.group);
        self.can_hold_back = installed.is_ok() && self.group.is_some();
        self.is_spare_due = installed.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied);
    }

    fn install_flowtable(&mut self, task: &Task) {
        if std::mem::take(&mut self.is_flowtable_due)
            && *self.has_flowtables.get_or_insert_with(|| has_flowtables().unwrap_or(false))
        {
            // If the kernel refuses this, it forwards all packets in the ordinary way.
            let flowtable = table::add_flowtable(&table_name(task), &task.interfaces);
            let _ = request(&self.requests, &flowtable.encode());
        }
    }

    fn check_settings(&mut self, task: &Task) {
        let frontends = task.frontends.iter().map(|frontend| &frontend.address);
        self.missing = missing_setting(&task.interfaces, frontends);
        self.check_at = Instant::now() + CHECK_INTERVAL;
    }
}

/// Readable when a program has changed firewall rules.
impl AsFd for Rules {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.changes.as_fd()
    }
}

fn table_name(task: &Task) -> TableName {
    TableName::of_instance(task.instance)
}
