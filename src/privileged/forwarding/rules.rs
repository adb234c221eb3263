//! Keeps the forwarder's two [tables](super::table) in the kernel, although other programs change
//! or remove them.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::net::netlink::NETFILTER;

use crate::netlink::nf_tables::{
    Batch, TableName, dump_elements, element, keys, read_changes, watch_changes,
};
use crate::netlink::{Version, adopt_socket, open_socket, port, request};

use super::protocol::{DesiredState, Key, Missing};
use super::settings::missing_setting;
use super::table::{self, FAMILY, LONGEST_RETRANSMISSION};

/// The time between two checks whether the kernel still forwards, and between two attempts to
/// install missing rules.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Installs the forwarder's nftables rules, and watches them for changes by other programs.
pub(super) struct Rules {
    /// The netlink socket for requests to the kernel.
    requests: OwnedFd,
    /// The netlink port id of `requests`. Events carry the port id of their cause, so this process
    /// can ignore its own changes.
    port: u32,
    /// The kernel's events of changed firewall rules.
    changes: OwnedFd,
    /// The socket for the spare table, from the daemon.
    spare_owner: Option<OwnedFd>,
    /// The spare table has to be installed again later, because the forwarder of a crashed daemon
    /// has not ended yet and still owns it.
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

    /// Replaces the rules in the main table and in the spare table, and records in `missing` if
    /// that fails.
    pub(super) fn install(&mut self, desired: &DesiredState) {
        let installed = write(desired, &self.requests, &table_name(desired));
        self.install_spare(desired);
        self.are_installed = installed.is_ok();
        self.check_settings(desired);
        if let Err(error) = installed {
            let hint =
                "it needs nf_tables with NAT (Linux 5.2, the modules nft_nat and nft_numgen)";
            self.missing = Some(Missing {
                reason: format!("the kernel refused the rules: {error}"),
                hint: hint.into(),
            });
        }
    }

    /// Installs the rules again if another program has changed them, or if the kernel has refused
    /// them. Returns whether the periodic check was due.
    pub(super) fn maintain(&mut self, desired: &DesiredState) -> bool {
        let was_changed = self.take_foreign_change(desired);
        // Do nothing before the daemon's first order, because the table's name and content are
        // still unknown.
        if desired.frontends.is_empty() {
            return false;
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
        is_due
    }

    /// Reads the connections whose packets have fitted no conntrack entry. The next packet of each
    /// one that `is_lost` gets a reset.
    ///
    /// The rules can't decide that alone: after `conntrack -F` no packet fits an entry.
    pub(super) fn reset_lost(
        &self,
        desired: &DesiredState,
        is_lost: impl Fn(Key) -> bool,
    ) -> io::Result<()> {
        let name = table_name(desired);
        for version in Version::ALL {
            let set = version.named("unknown");
            let dump = request(&self.requests, &dump_elements(FAMILY, &name, &set))?.accepted()?;
            let mut unknown = dump.iter().flat_map(|part| keys(part)).peekable();
            if unknown.peek().is_some() {
                let lost = unknown.filter(|key| table::read_key(key).is_some_and(&is_lost));
                let mut batch = Batch::new(FAMILY, &name);
                batch.empty_set(&set);
                batch.add_expiring_elements(
                    &version.named("lost"),
                    lost.map(element),
                    LONGEST_RETRANSMISSION,
                );
                request(&self.requests, &batch.encode())?;
            }
        }
        Ok(())
    }

    /// Reads the queued nftables events. Returns whether another process has changed the
    /// forwarder's table since the last call.
    pub(super) fn take_foreign_change(&mut self, desired: &DesiredState) -> bool {
        read_changes(&self.changes, &[table_name(desired)], &[self.port]).contains(&FAMILY)
    }

    /// Removes the main table. The kernel removes the spare table when the last copy of its owner's
    /// socket is closed.
    pub(super) fn remove(&self, desired: &DesiredState) -> io::Result<()> {
        request(
            &self.requests,
            &Batch::removal(FAMILY, &table_name(desired)).encode(),
        )
        .map(drop)
    }

    /// Installs the spare table. A failure is not reported: old kernels refuse tables with an
    /// owner, and forwarding works without it.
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

/// The socket becomes readable when a program has changed nftables rules.
impl AsFd for Rules {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.changes.as_fd()
    }
}

/// Rewrites a table in place. If the kernel refuses that, removes the table and creates it again.
fn write(desired: &DesiredState, socket: &OwnedFd, name: &TableName) -> io::Result<()> {
    let table = table::install(name, &desired.frontends);
    let send = |batch: &Batch| request(socket, &batch.encode())?.accepted().map(drop);
    send(&table).or_else(|_| send(&table.after_removal()))?;
    for rules in table::optional_rules(name) {
        let _ = send(&rules);
    }
    Ok(())
}

fn table_name(desired: &DesiredState) -> TableName {
    TableName::of_instance(desired.instance)
}
