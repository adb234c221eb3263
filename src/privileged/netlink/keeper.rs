//! Keeps nftables tables in the kernel, although other programs change or remove them.
//!
//! The guard and the forwarder each have a keeper. Only the fence has code of its own, because its
//! content depends on the time at which it is written.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::net::netlink::NETFILTER;

use super::comparison::NftTableHashes;
use super::nf_tables::{
    NftBatch, TableName, WatchedTable, encode_as_one_transaction, open_nftables_event_socket,
    read_changes_by_others,
};
use super::renewal::NftSetRenewer;
use super::requests::{NetlinkRequestThread, PendingReply};
use super::{Reply, adopt_netfilter_socket, request};
use chinthe_election::guard::OptionalKernelFeature;

/// A group of nftables tables that are written together: the main tables of one feature, or their
/// [spare tables](TableName::spare_table_name), which survive `nft flush ruleset`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TableGroup {
    Main(OptionalKernelFeature),
    Spare(OptionalKernelFeature),
}

/// The desired content of a group of nftables tables, and the result of writing it to the kernel.
#[derive(Default)]
struct DesiredTables {
    /// For each table the batch that writes all of it, or removes it.
    tables: Arc<[NftBatch]>,
    digests: NftTableHashes,
    /// The kernel's pending reply to the latest write of these nftables tables. `None` once it is
    /// read.
    reply: Option<PendingReply>,
    /// The error with which the kernel has refused these nftables tables, by the latest reply that
    /// was read. `None` if it has accepted them.
    refusal: Option<io::ErrorKind>,
}

/// Keeps nftables tables in the kernel: it stores their desired content, writes them in the order
/// of the calls, and can write them again after other programs have changed them. Only
/// [`await_tables_written`](Self::await_tables_written) waits for the kernel.
pub(crate) struct NftTableKeeper {
    pub(crate) requests: NetlinkRequestThread,
    pub(crate) renewer: NftSetRenewer,
    /// The socket that receives the kernel's events about changed nftables rules. `None` if the
    /// kernel has no `nf_tables`.
    pub(crate) changes: Option<OwnedFd>,
    spare_owner: Option<Arc<OwnedFd>>,
    groups: BTreeMap<TableGroup, DesiredTables>,
    /// The kernel has dropped nftables events since the tables were last compared with the
    /// kernel's, so a change by another program may have been missed.
    has_lost_events: bool,
}

impl NftTableKeeper {
    /// Opens the netlink sockets for writing nftables tables and for their events. Nothing is
    /// changed in the kernel yet.
    pub(crate) fn open() -> Self {
        Self {
            renewer: NftSetRenewer::open(),
            requests: NetlinkRequestThread::start("tables", Some(NETFILTER)),
            changes: open_nftables_event_socket().ok(),
            spare_owner: None,
            groups: BTreeMap::new(),
            has_lost_events: false,
        }
    }

    /// Sets the daemon's netlink socket that owns the spare tables, the copies that survive
    /// `nft flush ruleset`. Without such a socket no spare tables are written.
    pub(crate) fn set_spare_table_owner(&mut self, socket: Option<OwnedFd>) {
        self.spare_owner = socket
            .and_then(|socket| adopt_netfilter_socket(socket).ok())
            .map(Arc::new);
    }

    /// Sets the desired nftables tables of a group, and writes what has changed in one transaction.
    /// A table whose rules stay the same only gets new set elements.
    pub(crate) fn set_desired_tables(&mut self, group: TableGroup, tables: Vec<NftBatch>) {
        let desired = self.groups.entry(group).or_default();
        let before = std::mem::replace(&mut desired.tables, tables.into());
        // After a refusal the kernel's state is unknown, so write the tables completely.
        if desired.refusal.is_some() {
            self.send_table_changes(group, &[]);
        } else if before != desired.tables {
            self.send_table_changes(group, &before);
        }
    }

    /// Sets the nftables tables of the feature `part` to what `build` returns for `name`. If
    /// possible, also sets their spare copies, which survive `nft flush ruleset`.
    pub(crate) fn set_tables_and_spare_copies(
        &mut self,
        part: OptionalKernelFeature,
        name: &TableName,
        build: impl Fn(&TableName) -> Vec<NftBatch>,
    ) {
        self.set_desired_tables(TableGroup::Main(part), build(name));
        if self.spare_owner.is_some() {
            self.set_desired_tables(TableGroup::Spare(part), build(&name.spare_table_name()));
        }
    }

    /// Renews the nftables tables of the feature `part` whose rules stop applying without a
    /// renewal. If possible, that happens by a packet instead of a transaction.
    pub(crate) fn renew_table_lifetimes(&mut self, part: OptionalKernelFeature) {
        for group in [TableGroup::Main(part), TableGroup::Spare(part)] {
            let owner = self.owner_socket_of(group);
            if let Some(desired) = self.groups.get_mut(&group)
                && desired.refusal.is_none()
                && desired.tables.iter().any(|table| table.lifetime.is_some())
            {
                let tables = Arc::clone(&desired.tables);
                let renewer = self.renewer.clone();
                let digests = desired.digests.clone();
                desired.reply = Some(self.requests.run_on_thread(move |own| {
                    if tables.iter().all(|table| renewer.renew_table(own, table)) {
                        return Ok(Reply::default());
                    }
                    let elements: Vec<_> = tables
                        .iter()
                        .filter_map(NftBatch::set_element_changes)
                        .collect();
                    apply_or_replace_tables(
                        owner.as_deref().unwrap_or(own),
                        &elements,
                        &tables,
                        &digests,
                    )
                }));
            }
        }
    }

    /// The netlink socket that owns a group of nftables tables, and so has to write them; `None` if
    /// any socket can.
    fn owner_socket_of(&self, group: TableGroup) -> Option<Arc<OwnedFd>> {
        match group {
            TableGroup::Main(_) => None,
            TableGroup::Spare(_) => self.spare_owner.clone(),
        }
    }

    /// Reads the queued nftables events. Returns the groups of tables that another program has
    /// changed.
    pub(crate) fn take_groups_changed_by_others(&mut self) -> Vec<TableGroup> {
        let Some(events) = &self.changes else {
            return Vec::new();
        };
        // Only their owner can change spare tables.
        let main = self
            .groups
            .iter()
            .filter(|(group, _)| matches!(group, TableGroup::Main(_)));
        let tables = main.flat_map(|(group, desired)| {
            desired.tables.iter().map(|batch| WatchedTable {
                key: *group,
                family: batch.family,
                name: &batch.table,
            })
        });
        let tables: Vec<_> = tables.collect();
        let (changed, has_lost) =
            read_changes_by_others(events, &tables, self.requests.netlink_port_id());
        self.has_lost_events |= has_lost;
        Vec::from_iter(changed)
    }

    /// If [`take_groups_changed_by_others`](Self::take_groups_changed_by_others) has missed
    /// nftables events, compares the desired tables with the kernel's, and writes those again that
    /// differ.
    pub(crate) fn repair_missed_changes(&mut self) {
        if !std::mem::take(&mut self.has_lost_events) {
            return;
        }
        for (group, desired) in &mut self.groups {
            if matches!(group, TableGroup::Spare(_)) || desired.refusal.is_some() {
                continue;
            }
            let tables = Arc::clone(&desired.tables);
            let digests = desired.digests.clone();
            desired.reply = Some(self.requests.run_on_thread(move |own| {
                let changed = tables
                    .iter()
                    .filter(|table| !digests.is_table_as_written(own, table));
                let changed: Vec<_> = changed.cloned().collect();
                if changed.is_empty() {
                    return Ok(Reply::default());
                }
                apply_or_replace_tables(own, &changed, &tables, &digests)
            }));
        }
    }

    /// Writes all desired nftables tables of a group to the kernel again, whatever the kernel has.
    pub(crate) fn rewrite_tables(&mut self, group: TableGroup) {
        self.send_table_changes(group, &[]);
    }

    /// The error with which the kernel has refused a group of nftables tables, by the latest reply
    /// that was read. `None` if there was no error.
    pub(crate) fn last_refusal(&self, group: TableGroup) -> Option<io::ErrorKind> {
        self.groups.get(&group)?.refusal
    }

    /// Reads the kernel's replies to the writes of nftables tables. Returns each feature whose
    /// tables it has refused with the error, and each one that it accepts again with `None`. Spare
    /// tables are left out: old kernels refuse them, and everything works without them.
    pub(crate) fn take_write_results(&mut self) -> Vec<(OptionalKernelFeature, Option<io::Error>)> {
        let mut results = Vec::new();
        for (group, desired) in &mut self.groups {
            let Some(result) = desired.reply.as_mut().and_then(PendingReply::take_if_ready) else {
                continue;
            };
            let is_news = result.is_err() || desired.refusal.is_some();
            desired.reply = None;
            desired.refusal = result.as_ref().err().map(io::Error::kind);
            if let TableGroup::Main(part) = *group
                && is_news
            {
                results.push((part, result.err()));
            }
        }
        results
    }

    /// Waits for the kernel's reply to the latest write of the main nftables tables of the feature
    /// `part`. Fails if the kernel has refused them.
    pub(crate) async fn await_tables_written(
        &mut self,
        part: OptionalKernelFeature,
    ) -> io::Result<()> {
        let desired = self.groups.entry(TableGroup::Main(part)).or_default();
        let Some(reply) = desired.reply.take() else {
            return Ok(());
        };
        let result = reply.wait().await;
        desired.refusal = result.as_ref().err().map(io::Error::kind);
        result.map(drop)
    }

    /// A reply that arrives when the kernel has carried out all requests so far.
    pub(crate) fn request_barrier(&self) -> PendingReply<()> {
        self.requests.run_on_thread(|_| Ok(()))
    }

    /// Sends the changes that turn a group's `installed` nftables tables into the desired ones.
    /// `installed` is empty if the kernel's state is unknown.
    fn send_table_changes(&mut self, group: TableGroup, installed: &[NftBatch]) {
        let owner = self.owner_socket_of(group);
        let desired = self.groups.entry(group).or_default();
        let mut changes = Vec::new();
        let mut leftovers = Vec::new();
        for (position, table) in desired.tables.iter().enumerate() {
            match installed.get(position) {
                Some(old) if old.has_same_rules_as(table) => {
                    changes.extend(table.set_element_changes());
                }
                None if table.is_removal() => leftovers.push(table.encode()),
                _ => changes.push(table.clone()),
            }
        }
        if !changes.is_empty() {
            let tables = Arc::clone(&desired.tables);
            let owner = owner.clone();
            let digests = desired.digests.clone();
            let job = move |own: &OwnedFd| {
                apply_or_replace_tables(
                    owner.as_deref().unwrap_or(own),
                    &changes,
                    &tables,
                    &digests,
                )
            };
            desired.reply = Some(self.requests.run_on_thread(job));
        }
        // These removals fail if the kernel lacks the table's family, so each is a request of its own.
        for removal in leftovers {
            let owner = owner.clone();
            self.requests
                .run_on_thread(move |own| request(owner.as_deref().unwrap_or(own), &removal));
        }
    }
}

/// Applies `changes` to nftables tables. If the kernel refuses them, as it does for a table that is
/// missing or that another version has left, replaces the whole `tables`.
fn apply_or_replace_tables(
    socket: &OwnedFd,
    changes: &[NftBatch],
    tables: &[NftBatch],
    digests: &NftTableHashes,
) -> io::Result<Reply> {
    let send = |bytes: Vec<u8>| request(socket, &bytes)?.into_result();
    let mut written = changes;
    if send(encode_as_one_transaction(changes)).is_err() {
        written = tables;
        for table in tables {
            let result = send(table.clone().preceded_by_table_removal().encode());
            if !table.is_removal() {
                result?;
            }
        }
    }
    for rules in written.iter().flat_map(|batch| &batch.optional) {
        let _ = send(rules.encode());
    }
    for batch in written.iter().filter(|batch| batch.writes_all_rules()) {
        digests.record_table_hash(socket, batch.family, &batch.table);
    }
    Ok(Reply::default())
}
