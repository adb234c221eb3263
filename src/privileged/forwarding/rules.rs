//! Keeps the forwarder's two [tables](super::table) in the kernel, although other programs change
//! or remove them.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::net::netlink::NETFILTER;

use crate::netlink::nf_tables::{Batch, TableName, read_changes, watch_changes};
use crate::netlink::{adopt_socket, open_socket, port, request};

use super::protocol::{DesiredState, Missing};
use super::settings::missing_setting;
use super::table::{self, FAMILY};

/// The time between two checks whether the kernel still forwards, and between two attempts to
/// install missing rules.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The rules in the kernel.
pub(super) struct Rules {
    /// For requests to the kernel.
    requests: OwnedFd,
    /// The port of `requests`, which the kernel names in its events.
    port: u32,
    /// The kernel's events of changed firewall rules.
    changes: OwnedFd,
    /// The socket for the spare table, from the daemon.
    spare_owner: Option<OwnedFd>,
    /// The forwarder of a crashed daemon has not ended yet, and still has the spare table.
    is_spare_due: bool,
    check_at: Instant,
    pub(super) are_installed: bool,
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
            is_spare_due: false,
            check_at: Instant::now(),
            are_installed: false,
            missing: Some(Missing::starting()),
        })
    }

    pub(super) fn use_spare_owner(&mut self, socket: Option<OwnedFd>) {
        self.spare_owner = socket.and_then(|socket| adopt_socket(socket).ok());
    }

    /// Replaces the rules.
    pub(super) fn install(&mut self, desired: &DesiredState) {
        let installed = write(desired, &self.requests, &table_name(desired));
        self.install_spare(desired);
        self.are_installed = installed.is_ok();
        self.check_settings(desired);
        if let Err(error) = installed {
            let hint =
                "it needs nf_tables with NAT (Linux 5.2, the modules nft_nat and nft_numgen)";
            let reason = format!("the kernel refused the rules: {error}");
            self.missing = Some(Missing {
                reason,
                hint: hint.into(),
            });
        }
    }

    /// Installs the rules again if another program has changed them, or if the kernel has refused
    /// them.
    pub(super) fn maintain(&mut self, desired: &DesiredState) {
        let was_changed = self.take_foreign_change(desired);
        // Before the first order, the name of the table and its content are unknown.
        if desired.frontends.is_empty() {
            return;
        }
        let is_due = Instant::now() >= self.check_at;
        if was_changed || (is_due && !self.are_installed) {
            self.install(desired);
        } else if is_due {
            self.check_settings(desired);
        }
        if self.is_spare_due {
            self.install_spare(desired);
        }
    }

    /// Reads the kernel's events. Returns whether another process has changed the table since the
    /// last call.
    pub(super) fn take_foreign_change(&mut self, desired: &DesiredState) -> bool {
        read_changes(&self.changes, &[table_name(desired)], &[self.port]).contains(&FAMILY)
    }

    /// Removes the rules. The spare table ends with the last copy of its socket.
    pub(super) fn remove(&self, desired: &DesiredState) -> io::Result<()> {
        request(
            &self.requests,
            &Batch::removal(FAMILY, &table_name(desired)).encode(),
        )
        .map(drop)
    }

    /// The rules work without the spare table, which an old kernel refuses.
    fn install_spare(&mut self, desired: &DesiredState) {
        let Some(owner) = &self.spare_owner else {
            return;
        };
        let installed = write(desired, owner, &table_name(desired).spare());
        self.is_spare_due =
            installed.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied);
    }

    fn check_settings(&mut self, desired: &DesiredState) {
        let frontends = desired.frontends.iter().map(|frontend| &frontend.address);
        self.missing = missing_setting(&desired.interfaces, frontends);
        self.check_at = Instant::now() + CHECK_INTERVAL;
    }
}

/// Readable when a program has changed firewall rules.
impl AsFd for Rules {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.changes.as_fd()
    }
}

/// Rewrites a table, or replaces it if the kernel refuses that.
fn write(desired: &DesiredState, socket: &OwnedFd, name: &TableName) -> io::Result<()> {
    let table = table::install(name, &desired.frontends);
    let send = |batch: &Batch| request(socket, &batch.encode())?.accepted().map(drop);
    send(&table).or_else(|_| send(&table.after_removal()))
}

fn table_name(desired: &DesiredState) -> TableName {
    TableName::of_instance(desired.instance)
}
