//! The forwarder's two [tables](super::table) in the kernel.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use socket2::{Domain, Socket, Type};

use crate::netlink::IpVersion;
use crate::netlink::keeper::{NftTableKeeper, TableGroup};
use crate::netlink::nf_tables::{
    NftBatch, TableName, parse_element_keys, set_element, set_elements_dump_request,
};
use chinthe_election::guard::OptionalKernelFeature;

use super::protocol::{ConnectionKey, DesiredState, ForwardingObstacle};
use super::settings::missing_forwarding_sysctl;
use super::table::{self, FAMILY, LONGEST_RETRANSMISSION};

/// The time between two checks whether the kernel still forwards, and between two attempts to
/// install missing rules.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The shortest time between two nftables transactions that handle packets of unknown connections.
/// The limit exists because any stranger can send such packets, and each transaction disturbs other
/// programs that read the ruleset.
const TRANSACTION_INTERVAL: Duration = Duration::from_secs(10);

const MAIN: TableGroup = TableGroup::Main(OptionalKernelFeature::Forwarding);
const SPARE: TableGroup = TableGroup::Spare(OptionalKernelFeature::Forwarding);

/// Installs the forwarder's nftables rules, and checks whether the kernel forwards.
pub(super) struct ForwardingRules {
    pub(super) keeper: NftTableKeeper,
    /// A duplicate of the keeper's socket for nftables events, on which the forwarder's loop waits.
    changes: OwnedFd,
    check_at: Instant,
    /// The earliest time at which [`reset_lost_connections`](Self::reset_lost_connections) may use
    /// another nftables transaction.
    transaction_at: Instant,
    /// Why the kernel does not forward; `None` if it does.
    pub(super) missing: Option<ForwardingObstacle>,
}

impl ForwardingRules {
    pub(super) fn open() -> io::Result<Self> {
        let keeper = NftTableKeeper::open();
        let changes = keeper.changes.as_ref();
        let changes = changes.ok_or_else(|| io::Error::other("the kernel has no nf_tables"))?;
        Ok(Self {
            changes: changes.try_clone()?,
            keeper,
            check_at: Instant::now(),
            transaction_at: Instant::now(),
            missing: Some(ForwardingObstacle::forwarder_still_starting()),
        })
    }

    /// Replaces the forwarder's NAT rules, in the main nftables table and in its spare copy that
    /// survives `nft flush ruleset`.
    pub(super) fn install(&mut self, desired: &DesiredState) {
        self.keeper.set_tables_and_spare_copies(
            OptionalKernelFeature::Forwarding,
            &table_name(desired),
            |name| {
                let mut table = table::build_nat_table(name, &desired.frontends);
                table::add_node_path_check_rules(
                    &mut table,
                    &desired.frontends,
                    &desired.interfaces,
                );
                table.optional = table::build_rules_some_kernels_refuse(name).into();
                vec![table]
            },
        );
        self.await_rules_and_record_obstacle(desired);
    }

    /// Installs the rules again if another program has changed them, or if the kernel has refused
    /// them. Returns whether the periodic check was due.
    pub(super) fn restore_if_changed_or_refused(&mut self, desired: &DesiredState) -> bool {
        let was_changed = self.take_change_by_other_process();
        // Do nothing before the daemon's first order, because the table's name and content are
        // still unknown.
        if desired.frontends.is_empty() {
            return false;
        }
        let is_due = Instant::now() >= self.check_at;
        let is_refused = self.keeper.last_refusal(MAIN).is_some();
        if was_changed || is_due && is_refused {
            self.keeper.rewrite_tables(MAIN);
        }
        self.keeper.repair_missed_changes();
        // The forwarder of a crashed daemon owns the spare table until it ends.
        let is_spare_due =
            !is_refused && self.keeper.last_refusal(SPARE) == Some(io::ErrorKind::PermissionDenied);
        if is_spare_due {
            self.keeper.rewrite_tables(SPARE);
        }
        if was_changed || is_due || is_spare_due {
            self.await_rules_and_record_obstacle(desired);
        }
        is_due
    }

    /// Reads from the nftables sets `unknown4` and `unknown6` the connections whose packets have
    /// fitted no conntrack entry. If `is_lost` is true for one, the rules reply to its next packet
    /// with a TCP reset.
    ///
    /// The rules can't decide that alone: after `conntrack -F` no packet fits an entry.
    pub(super) fn reset_lost_connections(
        &mut self,
        desired: &DesiredState,
        is_lost: impl Fn(ConnectionKey) -> bool,
    ) -> io::Result<()> {
        let name = table_name(desired);
        let request = |bytes| self.keeper.requests.send(bytes).wait_blocking();
        let may_commit = Instant::now() >= self.transaction_at;
        for version in IpVersion::ALL {
            let set = version.name_with_version_suffix("unknown");
            let dump = request(set_elements_dump_request(FAMILY, &name, &set))?.into_result()?;
            let mut remaining = Vec::new();
            for element in dump.iter().flat_map(|part| parse_element_keys(part)) {
                if let Some(key) = table::parse_connection_key(element)
                    && tell_nftables_if_connection_lost(
                        key,
                        table::lost_connection_signal_mark(&name, is_lost(key)),
                    )
                    .is_err()
                {
                    remaining.push(element);
                }
            }
            if may_commit && !remaining.is_empty() {
                self.transaction_at = Instant::now() + TRANSACTION_INTERVAL;
                let lost = remaining
                    .into_iter()
                    .filter(|key| table::parse_connection_key(key).is_some_and(&is_lost));
                let mut batch = NftBatch::new(FAMILY, &name);
                batch.empty_set(&set);
                batch.add_expiring_elements(
                    &version.name_with_version_suffix("lost"),
                    lost.map(set_element),
                    LONGEST_RETRANSMISSION,
                );
                request(batch.encode())?;
            }
        }
        Ok(())
    }

    /// Reads the queued nftables events. Returns whether another process has changed the
    /// forwarder's table since the last call.
    pub(super) fn take_change_by_other_process(&mut self) -> bool {
        !self.keeper.take_groups_changed_by_others().is_empty()
    }

    /// Removes the main table. The kernel removes the spare table when the last copy of its owner's
    /// socket is closed.
    pub(super) fn remove(&mut self, desired: &DesiredState) -> io::Result<()> {
        self.keeper
            .set_desired_tables(MAIN, vec![NftBatch::removal(FAMILY, &table_name(desired))]);
        self.keeper.request_barrier().wait_blocking()
    }

    /// Waits until the kernel has the rules, and records in `missing` why it doesn't forward.
    fn await_rules_and_record_obstacle(&mut self, desired: &DesiredState) {
        let _ = self.keeper.request_barrier().wait_blocking();
        let frontends = desired.frontends.iter().map(|frontend| &frontend.address);
        self.missing = match self.keeper.take_write_results().pop() {
            Some((_, Some(error))) => Some(ForwardingObstacle {
                reason: format!("the kernel refused the rules: {error}"),
                hint: "it needs nf_tables with NAT (Linux 5.2, the modules nft_nat and nft_numgen)"
                    .into(),
            }),
            _ => missing_forwarding_sysctl(&desired.interfaces, frontends),
        };
        self.check_at = Instant::now() + CHECK_INTERVAL;
    }
}

/// The socket becomes readable when a program has changed nftables rules.
impl AsFd for ForwardingRules {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.changes.as_fd()
    }
}

/// Passes to the nftables rules whether a connection without a conntrack entry is lost and gets a
/// reset. It sends an empty datagram with the connection's addresses and ports, and the verdict as
/// its `mark`. That avoids a transaction, which would [disturb other
/// programs](crate::netlink::renewal). It fails if the client's port is privileged or in use here.
fn tell_nftables_if_connection_lost(key: ConnectionKey, mark: u32) -> io::Result<()> {
    let socket = Socket::new(
        Domain::for_address(key.client),
        Type::DGRAM.nonblocking(),
        None,
    )?;
    // This option applies to both IP versions.
    socket.set_ip_transparent_v4(true)?;
    socket.set_mark(mark)?;
    socket.bind(&key.client.into())?;
    if socket.local_addr()?.as_socket() != Some(key.client) {
        // The kernel has replaced the port 0.
        return Err(io::ErrorKind::AddrNotAvailable.into());
    }
    match socket.send_to(&[], &key.frontend.into()) {
        // The rule drops the datagram after it has updated the sets.
        Err(error) if error.raw_os_error() == Some(libc::EPERM) => Ok(()),
        Err(error) => Err(error),
        Ok(_) => Err(io::ErrorKind::NotFound.into()),
    }
}

fn table_name(desired: &DesiredState) -> TableName {
    TableName::of_instance(desired.instance)
}
