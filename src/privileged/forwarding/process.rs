//! The forwarder's own process. It passes orders and conntrack events to the
//! [`ConntrackReconciler`], and carries out the changes that result.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};

use crate::launcher::channel::{Channel, Received, decode, poll_with_timeout};
use crate::launcher::scope::{OUT_OF_SCOPE, Scope};
use chinthe_wire::random;

use super::conntrack::{Conntrack, MAX_CHANGES};
use super::limits;
use super::protocol::{DesiredState, ForwardingObstacle, Order};
use super::reconciler::ConntrackReconciler;
use super::reporter::Reporter;
use super::rules::ForwardingRules;
use super::settings::own_addresses;

/// After a conntrack event the forwarder waits this long for more, to handle them as a batch. That
/// saves most of its work under load, and delays the replication of a new connection by this time.
const GATHERING_TIME: Duration = Duration::from_millis(5);
/// The poll timeout while work is pending: a connection is too young to be replicated, a peer has
/// not confirmed a message, or removals are queued.
const SHORT_SLEEP: Duration = Duration::from_millis(5);
/// The poll timeout while the forwarder is idle.
const LONG_SLEEP: Duration = Duration::from_millis(100);
/// How many queued conntrack changes (the backlog after a flush or a takeover) go to the kernel in
/// one iteration of the forwarder's loop. The replication of new connections waits meanwhile.
const BACKLOG_PER_ITERATION: usize = 1000;

/// Runs the process until the daemon closes `socket`.
pub(super) fn main(
    socket: OwnedFd,
    scope: Scope,
    launcher: Channel,
    unconfined: Option<String>,
) -> io::Result<()> {
    let process = ForwarderProcess {
        channel: Channel::new(socket),
        launcher,
        scope,
        refusal: None,
        conntrack: Conntrack::open()?,
        rules: ForwardingRules::open()?,
        reconciler: ConntrackReconciler::new(Instant::now()),
        reporter: Reporter::new(unconfined, Instant::now()),
        is_stopped: false,
    };
    process.run()
}

struct ForwarderProcess {
    channel: Channel,
    /// The channel on which the launcher sends the new scope after each reload: the interfaces,
    /// services and backends that the configuration allows.
    launcher: Channel,
    scope: Scope,
    /// Why the daemon's latest desired state was refused: it names something that the launcher's
    /// copy of the configuration doesn't allow.
    refusal: Option<ForwardingObstacle>,
    conntrack: Conntrack,
    rules: ForwardingRules,
    reconciler: ConntrackReconciler,
    reporter: Reporter,
    is_stopped: bool,
}

impl ForwarderProcess {
    fn run(mut self) -> io::Result<()> {
        loop {
            let has_daemon = self.read_orders()?;
            if self.is_stopped {
                return self.remove_rules_and_conntrack_entries();
            }
            if !has_daemon {
                // The daemon is gone. Write all pending entries to the kernel, because the next
                // forwarder finds only what the kernel and the other nodes have.
                self.apply_conntrack_changes(usize::MAX)?;
                return self.clean_up_after_vips_expire();
            }
            self.read_conntrack_events()?;
            let ConntrackReconciler {
                replica, desired, ..
            } = &self.reconciler;
            if self.rules.restore_if_changed_or_refused(desired)
                && replica.knows_all_connections(desired.longest_lease, Instant::now())
            {
                // This fails while the nftables table is missing. It is tried again later, because
                // the clients retransmit their packets.
                let _ = self
                    .rules
                    .reset_lost_connections(desired, |key| replica.is_unknown_at_held_vip(key));
            }
            self.apply_conntrack_changes(BACKLOG_PER_ITERATION)?;
            self.send_due_reports();
            if self.reconciler.is_comparison_due(Instant::now()) {
                self.reconcile_with_conntrack_dump()?;
                self.send_due_reports();
            }
            self.remove_closed_connections()?;
            if !self.reconciler.replica.has_kernel_change_backlog() {
                self.wait_for_events()?;
            }
        }
    }

    fn send_due_reports(&mut self) {
        let missing = self.refusal.as_ref().or(self.rules.missing.as_ref());
        self.reporter.send_due_reports(
            &self.channel,
            &mut self.reconciler,
            missing,
            Instant::now(),
        );
    }

    /// After the daemon's death, waits for the longest lifetime of the VIPs' addresses, and then
    /// removes the NAT rules. Until the VIPs have left this node, the kernel would reset the
    /// connections without the rules. Returns early if another process, such as the next forwarder,
    /// changes the table.
    fn clean_up_after_vips_expire(mut self) -> io::Result<()> {
        let end = Instant::now() + self.reconciler.desired.longest_lease;
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            if self.rules.take_change_by_other_process() {
                return Ok(());
            }
            poll_with_timeout(&mut [PollFd::new(&self.rules, PollFlags::IN)], left)?;
        }
        self.remove_rules_and_conntrack_entries()
    }

    /// Removes the forwarder's NAT rules and the conntrack entries of its connections from the
    /// kernel.
    fn remove_rules_and_conntrack_entries(mut self) -> io::Result<()> {
        self.rules.remove(&self.reconciler.desired)?;
        self.reconciler.replica.remove_all_from_local_kernel();
        self.apply_conntrack_changes(usize::MAX)
    }

    fn wait_for_events(&self) -> io::Result<()> {
        let replica = &self.reconciler.replica;
        let is_busy = replica.unconfirmed_change_count() > 0
            || replica.has_unreplicated_connections()
            || self.conntrack.has_queued_removals();
        let sockets = [
            self.channel.as_fd(),
            self.rules.as_fd(),
            self.conntrack.as_fd(),
        ];
        let mut polled = sockets.map(|socket| PollFd::from_borrowed_fd(socket, PollFlags::IN));
        poll_with_timeout(&mut polled, if is_busy { SHORT_SLEEP } else { LONG_SLEEP })?;
        let [others @ .., events] = &mut polled;
        if !events.revents().is_empty() {
            poll_with_timeout(others, GATHERING_TIME)?;
        }
        Ok(())
    }

    /// Carries out all orders that have arrived. False if the daemon is gone.
    fn read_orders(&mut self) -> io::Result<bool> {
        loop {
            match self.channel.receive()? {
                Received::Messages(orders, mut attached) => {
                    // Read the launcher's latest scope before checking the orders. The launcher
                    // sends a reload's scope before the daemon gets the files, so it is here by
                    // now.
                    self.scope
                        .receive_additions_from_launcher(&mut self.launcher)?;
                    for order in orders {
                        self.carry_out(order, attached.take())?;
                    }
                }
                Received::Nothing => return Ok(true),
                Received::Closed => return Ok(false),
            }
        }
    }

    fn carry_out(&mut self, order: Order, attached: Option<OwnedFd>) -> io::Result<()> {
        match order {
            Order::SetDesiredState(desired) => self.set_desired(desired)?,
            Order::Stop => self.is_stopped = true,
            Order::UseSpareOwner => self.rules.keeper.set_spare_table_owner(attached),
            Order::Deliver { from, message } => {
                // Ignore messages that can't be decoded: the peer may run another version.
                for message in decode(&message).unwrap_or_default() {
                    self.reconciler
                        .handle_message(from, message, &self.scope, Instant::now());
                }
            }
        }
        Ok(())
    }

    fn set_desired(&mut self, desired: DesiredState) -> io::Result<()> {
        let refusal = limits::check_desired_state_in_scope(&self.scope, &desired).err();
        self.refusal = refusal.map(|reason| ForwardingObstacle {
            reason,
            hint: OUT_OF_SCOPE.into(),
        });
        if self.refusal.is_some() {
            return Ok(());
        }
        let before = &self.reconciler.desired;
        if desired.frontends != before.frontends
            || desired.interfaces != before.interfaces
            || self.rules.missing.is_some()
        {
            self.rules.install(&desired);
        }
        self.reconciler
            .replica
            .set_peers(&desired.peers, || u64::from_ne_bytes(random()));
        if self
            .reconciler
            .set_desired(desired, own_addresses(), Instant::now())
        {
            // The frontends have changed, so read the kernel's connections before the next order.
            // That order may be a peer's request for a bulk sync.
            self.reconcile_with_conntrack_dump()?;
        }
        Ok(())
    }

    fn read_conntrack_events(&mut self) -> io::Result<()> {
        let now = Instant::now();
        let has_lost = self
            .conntrack
            .read_events(|entry| self.reconciler.handle_event(&entry, now))?;
        self.reconciler.findings.has_lost_events |= has_lost;
        Ok(())
    }

    /// Compares a conntrack dump with the open connections and the desired state, and repairs the
    /// difference.
    fn reconcile_with_conntrack_dump(&mut self) -> io::Result<()> {
        let began = Instant::now();
        self.conntrack.resize_event_buffer();
        self.read_conntrack_events()?;
        // Write the whole backlog to the kernel first. Entries that the dump lacks would count as
        // expired.
        self.apply_conntrack_changes(usize::MAX)?;
        let dump = self
            .conntrack
            .dump(self.reconciler.replica.needs_ended_entries_in_dump())?;
        let comparison = self
            .reconciler
            .begin_comparison(&dump, own_addresses(), began);
        self.apply_conntrack_changes(0)?;
        self.read_conntrack_events()?;
        self.reconciler
            .finish_comparison(comparison, Instant::now());
        self.apply_conntrack_changes(0)
    }

    /// Removes closed connections through VIPs that have moved away. Their clients may use the same
    /// ports again on the new holder. If the VIP returned before such a connection is replicated,
    /// the old entry would send its packets to the wrong backend.
    fn remove_closed_connections(&mut self) -> io::Result<()> {
        if !self.conntrack.has_queued_removals()
            && std::mem::take(&mut self.reconciler.has_closed_connections)
        {
            let are_all = self.conntrack.queue_removal_of_closed(|closed| {
                self.reconciler.replica.is_vip_held_elsewhere(closed)
            })?;
            // Entries that still wait for their last ACK are removed after the next comparison.
            self.reconciler.findings.has_unfinished_closes |= !are_all;
        }
        self.conntrack.send_some_queued_removals()
    }

    /// Sends the pending conntrack changes to the kernel, and up to `count` of the bulk changes
    /// that a flush or a takeover has queued.
    fn apply_conntrack_changes(&mut self, count: usize) -> io::Result<()> {
        for changes in self.reconciler.take_changes(count).chunks(MAX_CHANGES) {
            let refused = self.conntrack.apply_and_return_conflicts(changes)?;
            if !refused.is_empty() {
                // Read the events before replacing the entries that are in the way. The client may
                // have begun a newer connection, whose entry must stay.
                self.read_conntrack_events()?;
                let refused = self.conntrack.apply_and_return_conflicts(
                    &self.reconciler.changes_replacing_refused_entries(&refused),
                )?;
                self.reconciler.port_conflicts.extend(refused);
            }
        }
        if !self.reconciler.port_conflicts.is_empty()
            && !self.reconciler.replica.has_kernel_change_backlog()
        {
            self.read_conntrack_events()?;
            for changes in self.reconciler.resolve_port_conflicts().chunks(MAX_CHANGES) {
                // Even this can be refused, because a packet can create another entry between the
                // removal and the addition. The next iteration tries again.
                let refused = self
                    .conntrack
                    .apply_and_return_conflicts(changes.as_flattened())?;
                self.reconciler.port_conflicts.extend(refused);
            }
        }
        Ok(())
    }
}
