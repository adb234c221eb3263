//! The forwarder's decisions about conntrack entries. This module has no socket and no clock.
//!
//! Conntrack events keep the [`ReplicatedConnections`] up to date. They can be lost, and they don't
//! show everything, so from time to time a *comparison* checks a dump of all entries against the
//! replica and the [`expected`](super::expected) entries.
//!
//! The *backlog* is the work that the replica spreads over several iterations of the forwarder's
//! loop, such as the entries of a flush.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crate::launcher::scope::Scope;

use super::conntrack::{ConntrackEntry, EntryState, ForwardedEntry, KernelChange};
use super::expected::ConntrackRepair;
use super::limits;
use super::protocol::{Connection, ConnectionChange, DesiredState, ReplicationMessage};
use super::replica::{RESYNC_DELAY, ReplicatedConnections};

/// The shortest and the longest interval of the periodic comparison with a conntrack dump. It has
/// to stay below the 60 s for which the kernel keeps a half-closed entry.
const COMPARE_INTERVAL: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(20));
/// The interval between two periodic conntrack dumps is this many times the duration of the last
/// one, within `COMPARE_INTERVAL`.
const COMPARE_FACTOR: u32 = 100;
/// After lost events or deleted entries, the next dump waits only this many times the duration of
/// the last one. The wait is needed because other programs can cause such events at any rate.
const URGENT_COMPARE_FACTOR: u32 = 5;

/// Decides which conntrack entries to change, from the known connections and the daemon's desired
/// state.
pub(super) struct ConntrackReconciler {
    pub(super) replica: ReplicatedConnections,
    /// The daemon's desired state. Change it only with [`set_desired`](Self::set_desired).
    pub(super) desired: DesiredState,
    /// The addresses of this host's interfaces, as read at the daemon's last order or the last
    /// conntrack dump.
    own_addresses: BTreeSet<IpAddr>,
    compare_at: Instant,
    /// When the next comparison with a conntrack dump is due if events were lost or entries were
    /// deleted. That is usually earlier than `compare_at`.
    urgent_compare_at: Instant,
    pub(super) findings: ConntrackAnomalies,
    /// A frontend whose connections another program's NAT rule had translated at the last
    /// comparison with a conntrack dump.
    overridden: Option<SocketAddr>,
    /// The kernel may have entries of closed connections through a VIP that this node does not hold
    /// any more.
    pub(super) has_closed_connections: bool,
    /// The connections whose conntrack entry the kernel has refused twice. Another client has got
    /// the source port, or a backend's packet has created an entry before the rules existed.
    pub(super) port_conflicts: Vec<Connection>,
    /// A backend that gets no new connections may have some that are not counted yet.
    may_have_uncounted: bool,
}

/// The irregularities that have been seen in conntrack since the last comparison with a dump, such
/// as lost events or deleted entries.
#[derive(Default)]
pub(super) struct ConntrackAnomalies {
    /// The kernel has dropped conntrack events because the socket's buffer was full.
    pub(super) has_lost_events: bool,
    /// Another program has deleted the entry of an open connection.
    has_deletions: bool,
    /// The entry of a closed connection through another node's VIP could not be removed yet,
    /// because its last ACK was still due.
    pub(super) has_unfinished_closes: bool,
    /// A frontend with connections that a NAT rule of another program has translated.
    overridden: Option<SocketAddr>,
}

/// A comparison with a conntrack dump that is half done: the events from the time of the dump still
/// have to be read.
pub(super) struct DumpComparison {
    began: Instant,
    findings: ConntrackAnomalies,
    /// The connections that the forwarder has as open, but that the conntrack dump lacks.
    missing: Vec<Connection>,
    has_late_handshake: bool,
}

impl ConntrackReconciler {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            replica: ReplicatedConnections::default(),
            desired: DesiredState::default(),
            own_addresses: BTreeSet::new(),
            compare_at: now,
            urgent_compare_at: now,
            findings: ConntrackAnomalies::default(),
            overridden: None,
            has_closed_connections: false,
            port_conflicts: Vec::new(),
            may_have_uncounted: true,
        }
    }

    /// See [`ForwarderState::counted_revision`](super::ForwarderState::counted_revision).
    pub(super) fn counted_revision(&self) -> Option<u64> {
        (!self.may_have_uncounted).then_some(self.desired.revision)
    }

    /// A frontend with connections that a rule of another program has translated.
    pub(super) fn frontend_with_foreign_nat(&self) -> Option<SocketAddr> {
        self.findings.overridden.or(self.overridden)
    }

    /// Replaces the desired state. Returns whether a comparison with a conntrack dump has to follow
    /// at once, because the kernel may have connections through a new frontend.
    pub(super) fn set_desired(
        &mut self,
        desired: DesiredState,
        own_addresses: BTreeSet<IpAddr>,
        now: Instant,
    ) -> bool {
        let frontends = desired.frontends.iter().map(|frontend| frontend.address);
        let has_other_frontends = self.replica.set_frontends(frontends.collect());
        self.replica.set_held_vips(&desired.held, now);

        let has_other_rules = !desired.held_frontends().eq(self.desired.held_frontends());
        self.may_have_uncounted |= has_other_rules;
        if !self.desired.held.is_subset(&desired.held) {
            // This node has released a VIP. Its entries are replicas now, but still have the
            // timeouts that their last packets set. Compare after a delay, because more packets are
            // on their way.
            self.has_closed_connections = true;
            self.compare_at = now + RESYNC_DELAY;
        } else if has_other_rules {
            self.compare_at = now;
        }
        self.desired = desired;
        self.own_addresses = own_addresses;
        has_other_frontends
    }

    /// Handles a message of another node's forwarder. The daemon could have forged it, so new
    /// connections count only if the configuration (`scope`) allows them.
    pub(super) fn handle_message(
        &mut self,
        from: IpAddr,
        mut message: ReplicationMessage,
        scope: &Scope,
        now: Instant,
    ) {
        if let ReplicationMessage::Changes { changes, .. } = &mut message {
            changes.retain(|change| match change {
                ConnectionChange::Open(connection) => {
                    self.replica.has_connection(connection)
                        || limits::is_connection_in_scope(scope, connection)
                }
                _ => true,
            });
        }
        self.replica.handle_message(from, message, now);
    }

    /// Handles a conntrack event that this process has not caused.
    pub(super) fn handle_event(&mut self, event: &ConntrackEntry, now: Instant) {
        let Some(entry) = event.as_forwarded_entry() else {
            if self.desired.is_translated_by_other_program(event) {
                self.findings.overridden = Some(event.key.frontend);
            }
            return;
        };
        self.findings.has_deletions |=
            entry.state == EntryState::Deleted && self.replica.has_connection(&entry.connection);
        self.has_closed_connections |= entry.state == EntryState::Ended
            && self.replica.is_vip_held_elsewhere(&entry.connection);
        self.replica.handle_conntrack_event(&entry, now);
    }

    pub(super) fn is_comparison_due(&self, now: Instant) -> bool {
        if self.replica.has_kernel_change_backlog() {
            // Postpone the comparison while there is a backlog, but not for ever: another program
            // can flush conntrack again and again.
            return now >= self.compare_at + COMPARE_INTERVAL.0;
        }
        let is_urgent = self.findings.has_lost_events || self.findings.has_deletions;
        !self.desired.frontends.is_empty()
            && (now >= self.compare_at || is_urgent && now >= self.urgent_compare_at)
    }

    /// Queues the repairs for the entries of a conntrack dump that contradict the desired state.
    /// The caller then handles the waiting events, which may explain why an entry is missing, and
    /// [finishes](Self::finish_comparison) the comparison.
    pub(super) fn begin_comparison(
        &mut self,
        dump: &[ConntrackEntry],
        own_addresses: BTreeSet<IpAddr>,
        began: Instant,
    ) -> DumpComparison {
        self.own_addresses = own_addresses;
        let mut findings = std::mem::take(&mut self.findings);
        let forwarded: Vec<ForwardedEntry> = dump
            .iter()
            .filter_map(ConntrackEntry::as_forwarded_entry)
            .collect();
        let missing = self.replica.handle_dump_and_list_missing(&forwarded, began);
        for entry in dump.iter().filter(|entry| entry.state != EntryState::Ended) {
            if self.desired.is_translated_by_other_program(entry) {
                findings.overridden = Some(entry.key.frontend);
            }
            match self.desired.needed_repair(entry) {
                Some(ConntrackRepair::Remove) => {
                    self.replica.remove_entry_and_close_everywhere(entry.key);
                }
                // A client's reset outside the window has shortened this timeout, without an event.
                // The new holder has not seen the reset, and would keep the source port for days.
                Some(ConntrackRepair::Renew)
                    if entry.is_liberal
                        && entry.has_client_ended
                        && self.replica.was_forwarded_before_vip_release(entry.key) =>
                {
                    self.replica.remove_entry_and_close_everywhere(entry.key);
                }
                Some(ConntrackRepair::Renew) => self.replica.renew_entry_timeout(entry.key),
                None if entry.is_liberal => {
                    self.replica.correct_timeout_after_vip_move(entry, began);
                }
                None => {}
            }
        }
        for ForwardedEntry { connection, .. } in &forwarded {
            if self.is_local_client_of_another_holder(connection) {
                // Remove the entry in both directions. The holder's replies can have created a
                // second entry, which got another port because the first one existed.
                self.replica.remove_local_conntrack_entry(connection.key());
                self.replica
                    .remove_local_conntrack_entry(connection.key().reversed());
            }
        }
        DumpComparison {
            began,
            findings,
            missing,
            has_late_handshake: dump.iter().any(|one| self.desired.is_late_handshake(one)),
        }
    }

    /// Finishes a comparison with a conntrack dump: treats the open connections that the dump
    /// lacked as expired or deleted, and schedules the next comparison.
    pub(super) fn finish_comparison(&mut self, comparison: DumpComparison, now: Instant) {
        let DumpComparison {
            began,
            findings,
            missing,
            has_late_handshake,
        } = comparison;
        self.may_have_uncounted = has_late_handshake;
        // No event has explained why these entries are missing. If another program has deleted
        // entries, assume that it has deleted these too, so that they are added again. Otherwise
        // they have expired.
        let has_deletions = findings.has_deletions || self.findings.has_deletions;
        let state = if has_deletions {
            EntryState::Deleted
        } else {
            EntryState::Expired
        };
        for connection in missing {
            self.replica
                .handle_conntrack_event(&ForwardedEntry { connection, state }, began);
        }
        self.overridden = findings.overridden;
        self.has_closed_connections |= findings.has_unfinished_closes;
        let time = now.duration_since(began);
        self.urgent_compare_at = began + time * URGENT_COMPARE_FACTOR;
        self.compare_at =
            began + (time * COMPARE_FACTOR).clamp(COMPARE_INTERVAL.0, COMPARE_INTERVAL.1);
    }

    /// Whether the client runs on this host while another node holds the VIP. Its packets have to
    /// reach the holder untranslated, so this host must have no NAT entry for the connection.
    fn is_local_client_of_another_holder(&self, connection: &Connection) -> bool {
        self.own_addresses.contains(&connection.client.ip())
            && self.replica.is_vip_held_elsewhere(connection)
    }

    /// Takes the pending conntrack changes, and up to `count` of the bulk changes that a flush or a
    /// takeover has queued.
    pub(super) fn take_changes(&mut self, count: usize) -> Vec<KernelChange> {
        let mut changes = self.replica.take_kernel_changes(count);
        changes.retain(|change| match change {
            KernelChange::Add(connection) => !self.is_local_client_of_another_holder(connection),
            _ => true,
        });
        changes
    }

    /// The second attempt for connections whose entry the kernel has refused: remove the entry that
    /// is in the way, then add again. That entry is of an earlier connection, or forged packets
    /// have closed it.
    pub(super) fn changes_replacing_refused_entries(
        &self,
        refused: &[Connection],
    ) -> Vec<KernelChange> {
        let open = refused
            .iter()
            .filter(|connection| self.replica.has_connection(connection));
        open.flat_map(|connection| {
            [
                KernelChange::Remove(connection.key()),
                KernelChange::Add(*connection),
            ]
        })
        .collect()
    }

    /// Resolves conflicts over SNAT source ports. For each connection that may keep its port,
    /// returns the changes that remove the entries in the way and add its own. This scans all
    /// connections.
    pub(super) fn resolve_port_conflicts(&mut self) -> Vec<[KernelChange; 3]> {
        let mut conflicts = std::mem::take(&mut self.port_conflicts);
        let owners = self.replica.snat_port_owners(&conflicts);
        conflicts.retain(|connection| {
            let is_owner = owners.get(&connection.reply_key()) == Some(&connection.key());
            self.replica.has_connection(connection)
                && (is_owner || self.replica.is_vip_held_elsewhere(connection))
        });
        let replace = |connection: Connection| {
            let [reply, original] =
                [connection.reply_key(), connection.key()].map(KernelChange::Remove);
            [reply, original, KernelChange::Add(connection)]
        };
        conflicts.into_iter().map(replace).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::forwarding::Frontend;
    use KernelChange::{Add, Remove};

    const SECOND: Duration = Duration::from_secs(1);

    fn address(host: u8, port: u16) -> SocketAddr {
        ([192, 0, 2, host], port).into()
    }

    /// A connection of the client with this host number. All these connections have the same SNAT
    /// source port.
    fn connection(client: u8) -> Connection {
        let frontend = address(69, 80);
        let backend = address(11, 80);
        Connection {
            client: address(client, 40_000),
            frontend,
            backend,
            source_port: 40_000,
        }
    }

    fn entry(connection: Connection, state: EntryState) -> ConntrackEntry {
        ConntrackEntry {
            state,
            ..ConntrackEntry::of(connection)
        }
    }

    fn desired(is_holder: bool) -> DesiredState {
        let Connection {
            frontend, backend, ..
        } = connection(1);
        let held = is_holder.then_some(frontend.ip()).into_iter().collect();
        DesiredState {
            frontends: vec![Frontend::of(frontend, backend)],
            held,
            ..DesiredState::default()
        }
    }

    fn own_addresses() -> BTreeSet<IpAddr> {
        [address(21, 0).ip()].into()
    }

    fn compare(reconciler: &mut ConntrackReconciler, open: &[Connection], now: Instant) {
        let dump: Vec<_> = open
            .iter()
            .map(|connection| entry(*connection, EntryState::Open))
            .collect();
        let comparison = reconciler.begin_comparison(&dump, own_addresses(), now);
        reconciler.finish_comparison(comparison, now + Duration::from_millis(10));
    }

    /// A forwarder whose first dump had these connections, and which has no changes left.
    fn started(is_holder: bool, open: &[Connection]) -> (ConntrackReconciler, Instant) {
        let now = Instant::now();
        let mut reconciler = ConntrackReconciler::new(now);
        assert!(reconciler.set_desired(desired(is_holder), own_addresses(), now));
        compare(&mut reconciler, open, now);
        reconciler.take_changes(usize::MAX);
        (reconciler, now)
    }

    #[test]
    fn a_moved_connection_gets_the_long_timeout_until_it_is_reset_or_has_been_idle_that_long() {
        let key = connection(1).key();
        let renewal = Some(KernelChange::AcceptAnySequence(key));
        let expiry = Some(KernelChange::Expire(key));
        let (mut reconciler, start) = started(true, &[connection(1)]);
        for (name, at, left, is_liberal, has_client_ended, expected) in [
            ("not moved", 0, 299, false, false, None),
            ("moved", 5, 299, true, false, renewal),
            ("renewed", 10, 431_995, true, false, None),
            ("idle for days", 431_905, 100, true, false, None),
            ("used again", 431_910, 299, true, false, renewal),
            ("reset", 431_915, 9, true, true, None),
            ("renewed too late", 431_920, 431_995, true, true, expiry),
        ] {
            let dump = [ConntrackEntry {
                is_liberal,
                has_client_ended,
                time_left: Some(left * SECOND),
                ..ConntrackEntry::of(connection(1))
            }];
            reconciler.begin_comparison(&dump, own_addresses(), start + at * SECOND);
            let changes = reconciler.take_changes(usize::MAX);
            assert_eq!(changes, expected.as_slice(), "{name}");
        }
    }

    #[test]
    fn a_former_holder_ends_a_moved_connection_whose_last_packet_was_a_reset() {
        for (left, is_open) in [(9, false), (299, true)] {
            let (mut reconciler, now) = started(true, &[connection(1)]);
            reconciler.set_desired(desired(false), own_addresses(), now);
            let dump = [ConntrackEntry {
                is_liberal: true,
                has_client_ended: true,
                time_left: Some(left * SECOND),
                ..ConntrackEntry::of(connection(1))
            }];
            reconciler.begin_comparison(&dump, own_addresses(), now);
            assert_eq!(reconciler.replica.has_connection(&connection(1)), is_open);
        }
    }

    #[test]
    fn a_deletion_or_lost_events_bring_the_next_comparison_forward() {
        let (mut reconciler, now) = started(true, &[connection(1)]);
        assert!(!reconciler.is_comparison_due(now + 4 * SECOND));
        assert!(reconciler.is_comparison_due(now + 5 * SECOND));
        reconciler.handle_event(&entry(connection(1), EntryState::Deleted), now);
        assert!(
            !reconciler.is_comparison_due(now + SECOND),
            "the backlog comes first"
        );
        assert_eq!(reconciler.take_changes(usize::MAX), [Add(connection(1))]);
        assert!(
            !reconciler.is_comparison_due(now),
            "comparisons get a fifth of the time at most"
        );
        assert!(reconciler.is_comparison_due(now + SECOND));

        let (mut reconciler, now) = started(true, &[]);
        reconciler.findings.has_lost_events = true;
        assert!(reconciler.is_comparison_due(now + SECOND));
    }

    #[test]
    fn other_backends_cause_a_comparison_only_on_the_holder() {
        for is_holder in [true, false] {
            let (mut reconciler, now) = started(is_holder, &[]);
            let mut changed = desired(is_holder);
            changed.frontends[0].backends.clear();
            assert!(!reconciler.set_desired(changed, own_addresses(), now));
            assert_eq!(reconciler.is_comparison_due(now), is_holder);
        }
    }

    #[test]
    fn the_counts_of_a_drained_backend_are_complete_when_a_dump_has_no_handshake_with_it() {
        let handshake = |is_replied| ConntrackEntry {
            is_replied,
            ..entry(connection(1), EntryState::Opening)
        };
        let counted_after = |reconciler: &mut ConntrackReconciler, dump: ConntrackEntry| {
            let now = Instant::now();
            let comparison = reconciler.begin_comparison(&[dump], own_addresses(), now);
            reconciler.finish_comparison(comparison, now);
            reconciler.counted_revision()
        };
        let drained = |is_holder| {
            let mut drained = desired(is_holder);
            drained.frontends[0].backends.clear();
            drained.revision = 1;
            drained
        };
        let (mut holder, now) = started(true, &[]);
        assert_eq!(counted_after(&mut holder, handshake(true)), Some(0));
        holder.set_desired(drained(true), own_addresses(), now);
        assert_eq!(holder.counted_revision(), None);
        assert_eq!(counted_after(&mut holder, handshake(true)), None);
        assert_eq!(counted_after(&mut holder, handshake(false)), Some(1));
        let open = ConntrackEntry::of(connection(1));
        assert_eq!(counted_after(&mut holder, open), Some(1));

        let (mut backup, now) = started(false, &[]);
        backup.set_desired(drained(false), own_addresses(), now);
        assert_eq!(backup.counted_revision(), Some(1));
        assert_eq!(ConntrackReconciler::new(now).counted_revision(), None);
    }

    #[test]
    fn a_holder_adds_a_missing_entry_again_only_if_another_program_has_deleted_entries() {
        let deleted = connection(1);
        let missing = connection(2);
        for has_deletions in [true, false] {
            let (mut reconciler, now) = started(true, &[deleted, missing]);
            if has_deletions {
                reconciler.handle_event(&entry(deleted, EntryState::Deleted), now);
                reconciler.take_changes(usize::MAX);
            }
            compare(&mut reconciler, &[deleted], now);
            assert_eq!(
                reconciler.take_changes(usize::MAX).contains(&Add(missing)),
                has_deletions
            );
            assert_eq!(reconciler.replica.has_connection(&missing), has_deletions);
        }
    }

    #[test]
    fn an_unknown_connection_is_lost_only_on_a_holder_whose_predecessor_cannot_return() {
        let (mut reconciler, now) = started(false, &[connection(1)]);
        let unknown = connection(2).key();
        let lease = 6 * SECOND;
        assert!(
            !reconciler
                .replica
                .knows_all_connections(lease, now + 60 * SECOND)
        );
        assert!(!reconciler.replica.is_unknown_at_held_vip(unknown));

        reconciler.set_desired(desired(true), own_addresses(), now + 60 * SECOND);
        assert!(
            !reconciler
                .replica
                .knows_all_connections(lease, now + 65 * SECOND)
        );
        assert!(
            reconciler
                .replica
                .knows_all_connections(lease, now + 66 * SECOND)
        );
        assert!(reconciler.replica.is_unknown_at_held_vip(unknown));
        // After `conntrack -F` the kernel doesn't know this connection, but the forwarder does, so
        // it must not count as lost.
        reconciler.handle_event(&entry(connection(1), EntryState::Deleted), now);
        assert!(
            !reconciler
                .replica
                .is_unknown_at_held_vip(connection(1).key())
        );
    }

    #[test]
    fn a_client_on_this_host_has_no_nat_entry_after_its_vip_has_left() {
        let local = connection(21);
        let remote = connection(1);
        let (mut reconciler, now) = started(true, &[local, remote]);
        reconciler.set_desired(desired(false), own_addresses(), now);
        assert!(
            reconciler.has_closed_connections && reconciler.is_comparison_due(now + RESYNC_DELAY)
        );
        compare(&mut reconciler, &[local, remote], now);
        assert_eq!(
            reconciler.take_changes(usize::MAX),
            [Remove(local.key()), Remove(local.key().reversed())]
        );
        compare(&mut reconciler, &[], now);
        assert_eq!(reconciler.take_changes(usize::MAX), [Add(remote)]);
    }

    #[test]
    fn the_newest_connection_of_a_holder_gets_a_contested_source_port() {
        let older = connection(1);
        let newer = connection(2);
        let ended = connection(3);
        let (mut reconciler, now) = started(true, &[older]);
        reconciler.handle_event(&ConntrackEntry::of(newer), now + SECOND);
        assert_eq!(
            reconciler.changes_replacing_refused_entries(&[older, ended]),
            [Remove(older.key()), Add(older)]
        );
        reconciler.port_conflicts = vec![older, newer, ended];
        let expected = [Remove(newer.reply_key()), Remove(newer.key()), Add(newer)];
        assert_eq!(reconciler.resolve_port_conflicts(), [expected]);
        assert_eq!(reconciler.port_conflicts, []);
    }
}
