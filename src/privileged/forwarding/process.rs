//! The forwarder's own process.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::netlink::NETFILTER;
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use rustix::net::{RecvFlags, recv};
use rustix::thread::CapabilitySet;

use crate::launcher::channel::{Channel, Received, decode, encode};
use crate::launcher::log;
use crate::launcher::privileges::limit_capabilities;
use crate::netlink::nf_tables::{Batch, Changes, TableName};
use crate::netlink::{MAX_PACKET, adopt_socket, discard_packets, messages, open_socket, port, request};
use chinthe_config::Transport;
use chinthe_wire::random;

use super::conntrack::{self, Entry, EntryState};
use super::protocol::{Connection, ForwarderReport, ForwarderState, Frontend, Message, Missing, Order, Task};
use super::replica::{KernelChange, Replica};
use super::settings::{dropping_chains, has_flowtables, missing_setting};
use super::table::{FAMILY, Table};

/// The multicast groups for new, changed and removed connections, as a bit mask.
const CONNECTION_REPORTS: u32 = 0b111;
/// Room for the reports of some 50,000 connections.
const REPORT_BUFFER: usize = 32 << 20;
/// After a report the process waits this long for more reports, which saves most of its work under load. So other nodes get a new
/// connection this much later.
const GATHERING_TIME: Duration = Duration::from_millis(2);
/// The longest sleep while a peer has not confirmed a message.
const SHORT_SLEEP: Duration = Duration::from_millis(5);
/// The longest sleep with nothing to do.
const LONG_SLEEP: Duration = Duration::from_millis(100);
/// The number of changes per request to the kernel.
const MAX_CHANGES: usize = 200;
/// How often the process checks whether the kernel still forwards, and tries to install missing rules.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The kernel removes the addresses of a dead node's VIPs within this time.
const MAX_LEASE: Duration = Duration::from_secs(4);
/// The shortest time between two reports that differ only in their numbers.
const COUNT_INTERVAL: Duration = Duration::from_millis(500);

/// Runs the process until the daemon closes `socket`.
pub(super) fn main(socket: OwnedFd) -> io::Result<()> {
    if let Err(error) = limit_capabilities(CapabilitySet::NET_ADMIN) {
        log::warn(format!("the forwarder keeps more privileges than it needs: {error}"));
    }
    Forwarder::open(Channel::new(socket))?.run()
}

/// Rewrites a table, or replaces it if the kernel refuses that.
fn write(socket: &OwnedFd, table: Batch) -> io::Result<()> {
    let send = |batch: &Batch| request(socket, &batch.encode())?.accepted().map(drop);
    send(&table).or_else(|_| send(&table.after_removal()))
}

/// The backends that `select` returns, each with the transport and the address of its frontend.
fn backends_of<'a, Backends: IntoIterator<Item = &'a SocketAddr>>(
    task: &'a Task,
    select: impl Fn(&'a Frontend) -> Backends,
) -> BTreeSet<(Transport, SocketAddr, SocketAddr)> {
    let of_one = |frontend: &'a Frontend| {
        select(frontend).into_iter().map(|backend| (frontend.transport, frontend.address, *backend))
    };
    task.frontends.iter().flat_map(of_one).collect()
}

struct Forwarder {
    channel: Channel,
    /// For requests to the kernel.
    requests: OwnedFd,
    /// The port of `requests`, which the kernel names in its reports.
    port: u32,
    /// The kernel's reports of connections.
    reports: OwnedFd,
    /// The kernel's reports of changed firewall rules.
    rule_changes: Changes,
    task: Task,
    replica: Replica,
    has_rules: bool,
    /// The socket for the spare table, from the daemon.
    spare_owner: Option<OwnedFd>,
    /// The forwarder of a crashed daemon has not ended yet, and still has the spare table.
    is_spare_due: bool,
    /// The flowtable is added at the next check and not with the rules, because the kernel may have to load modules for it.
    is_flowtable_due: bool,
    /// `None` until the kernel was asked.
    has_flowtables: Option<bool>,
    /// The kernel may have connections that are not known yet.
    is_list_due: bool,
    /// The kernel may have entries of closed connections through a VIP that this node does not hold any more.
    has_closed_connections: bool,
    /// The unsent requests that remove those entries.
    removals: Vec<Vec<u8>>,
    /// Why the kernel does not forward; `None` if it does.
    missing: Option<Missing>,
    dropping_chains: Vec<String>,
    /// When to check whether the kernel still forwards.
    check_at: Instant,
    last_state: Option<(ForwarderState, Instant)>,
    is_stopped: bool,
}

impl Forwarder {
    fn open(channel: Channel) -> io::Result<Self> {
        let requests = open_socket(Some(NETFILTER), 0)?;
        let reports = open_socket(Some(NETFILTER), CONNECTION_REPORTS)?;
        // In a user namespace the kernel does not allow a large buffer.
        let _ = set_socket_recv_buffer_size_force(&reports, REPORT_BUFFER);
        Ok(Self {
            channel,
            port: port(&requests)?,
            requests,
            reports,
            rule_changes: Changes::open()?,
            has_rules: false,
            spare_owner: None,
            is_spare_due: false,
            is_flowtable_due: false,
            has_flowtables: None,
            is_list_due: false,
            has_closed_connections: false,
            removals: Vec::new(),
            task: Task::default(),
            replica: Replica::default(),
            missing: Some(Missing::starting()),
            dropping_chains: dropping_chains().unwrap_or_default(),
            check_at: Instant::now(),
            last_state: None,
            is_stopped: false,
        })
    }

    fn run(mut self) -> io::Result<()> {
        loop {
            let has_daemon = self.read_orders()?;
            if self.is_stopped {
                return self.clean_up();
            }
            if !has_daemon {
                return self.clean_up_after_lease();
            }
            self.read_reports()?;
            self.maintain_rules();
            self.change_kernel()?;
            self.send();
            self.remove_closed_connections()?;
            self.wait()?;
        }
    }

    /// Removes the rules some time after the daemon's death. Until the VIPs have left this node, the kernel needs the rules: without
    /// them it would reset the connections. The forwarder of the next daemon replaces them.
    fn clean_up_after_lease(self) -> io::Result<()> {
        let end = Instant::now() + MAX_LEASE;
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            if self.has_foreign_change() {
                return Ok(());
            }
            let timeout = Timespec::try_from(left).ok();
            poll(&mut [PollFd::new(&self.rule_changes, PollFlags::IN)], timeout.as_ref())?;
        }
        self.clean_up()
    }

    /// Removes the rules and the connections from the kernel. The spare table ends with the last copy of its socket.
    fn clean_up(mut self) -> io::Result<()> {
        request(&self.requests, &self.table().remove().encode())?;
        self.replica.remove_all();
        self.change_kernel()
    }

    fn wait(&self) -> io::Result<()> {
        let sleep = if self.replica.unconfirmed() > 0 || !self.removals.is_empty() {
            SHORT_SLEEP
        } else {
            LONG_SLEEP
        };
        let timeout = Timespec { tv_sec: 0, tv_nsec: sleep.subsec_nanos().into() };
        let sockets = [self.channel.as_fd(), self.reports.as_fd(), self.rule_changes.as_fd()];
        let mut polled = sockets.map(|socket| PollFd::from_borrowed_fd(socket, PollFlags::IN));
        match poll(&mut polled, Some(&timeout)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        if !polled[1].revents().is_empty() {
            std::thread::park_timeout(GATHERING_TIME);
        }
        Ok(())
    }

    /// Carries out all orders that have arrived. False if the daemon is gone.
    fn read_orders(&mut self) -> io::Result<bool> {
        loop {
            match self.channel.receive()? {
                Received::Messages(orders, attached) => {
                    if let Some(socket) = attached {
                        self.spare_owner = adopt_socket(socket).ok();
                    }
                    for order in orders {
                        self.carry_out(order);
                        // Before the next order: another node may ask for all connections.
                        if std::mem::take(&mut self.is_list_due) {
                            self.change_kernel()?;
                            self.read_list()?;
                        }
                    }
                }
                Received::Nothing => return Ok(true),
                Received::Closed => return Ok(false),
            }
        }
    }

    fn carry_out(&mut self, order: Order) {
        match order {
            Order::SetTask(task) => {
                self.replica.set_peers(&task.peers, || u64::from_ne_bytes(random()));
                let frontends = task.frontends.iter().map(|frontend| (frontend.transport, frontend.address));
                self.is_list_due |= self.replica.set_frontends(frontends.collect());
                self.replica.set_held(&task.held, Instant::now());
                let before = std::mem::replace(&mut self.task, task);
                if before.frontends != self.task.frontends || !self.has_rules {
                    self.install_rules();
                }
                self.end_unusable(&before);
                self.has_closed_connections |= !before.held.is_subset(&self.task.held);
            }
            Order::Stop => self.is_stopped = true,
            Order::UseSpareOwner => {}
            Order::Deliver { from, message } => {
                // A node with another version can send something else.
                for message in decode::<Message>(&message).unwrap_or_default() {
                    self.replica.handle_message(from, message, Instant::now());
                }
            }
        }
    }

    fn read_reports(&mut self) -> io::Result<()> {
        let mut packet = vec![0; MAX_PACKET];
        loop {
            match recv(&self.reports, &mut *packet, RecvFlags::DONTWAIT) {
                Ok((length, _)) => {
                    // Not what this process has changed itself.
                    let reports = messages(&packet[..length.min(MAX_PACKET)]);
                    let foreign = reports.filter(|report| report.port != self.port);
                    for entry in foreign.filter_map(|report| conntrack::read(&report)) {
                        self.replica.handle_entry(&entry);
                        self.has_closed_connections |=
                            entry.state == EntryState::Ended && self.is_held_elsewhere(&entry.connection);
                    }
                }
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => return Ok(()),
                // There were too many, and some are lost.
                Err(Errno::NOBUFS) => {
                    // The list below is newer than the remaining reports.
                    discard_packets(&self.reports)?;
                    self.change_kernel()?;
                    self.read_list()?;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn read_list(&mut self) -> io::Result<()> {
        let entries = self.list()?;
        self.replica.handle_list(&entries);
        Ok(())
    }

    /// All forwarded connections that the kernel knows.
    fn list(&self) -> io::Result<Vec<Entry>> {
        let entries = request(&self.requests, &conntrack::list())?.accepted()?;
        Ok(entries.iter().filter_map(|entry| conntrack::read_entry(entry)).collect())
    }

    fn table(&self) -> Table {
        Table(TableName::of_instance(self.task.instance))
    }

    /// Whether another process has changed the table since the last call.
    fn has_foreign_change(&self) -> bool {
        self.rule_changes.read(&self.table().0, &[self.port]).contains(&FAMILY)
    }

    /// Installs the rules again if another program has changed them, or if the kernel has refused them.
    fn maintain_rules(&mut self) {
        let was_changed = self.has_foreign_change();
        // Before the first task, the name of the table and its content are unknown.
        if self.task.frontends.is_empty() {
            return;
        }
        let is_due = Instant::now() >= self.check_at;
        if was_changed || (is_due && !self.has_rules) {
            self.install_rules();
        } else if is_due {
            self.check_settings();
            self.install_flowtable();
        }
        if self.is_spare_due {
            self.install_spare();
        }
    }

    fn install_flowtable(&mut self) {
        if std::mem::take(&mut self.is_flowtable_due)
            && *self.has_flowtables.get_or_insert_with(|| has_flowtables().unwrap_or(false))
        {
            // If the kernel refuses this, it forwards all packets in the ordinary way.
            let _ = request(&self.requests, &self.table().add_flowtable(&self.task.interfaces).encode());
        }
    }

    fn install_rules(&mut self) {
        let installed = write(&self.requests, self.table().install(&self.task.frontends));
        self.install_spare();
        self.has_rules = installed.is_ok();
        self.is_flowtable_due = self.has_rules;
        self.check_settings();
        if let Err(error) = installed {
            let hint =
                "it needs nf_tables with address translation (Linux 5.2, the modules nft_nat and nft_numgen)";
            let reason = format!("the kernel refused the rules: {error}");
            self.missing = Some(Missing { reason, hint: hint.into() });
        }
    }

    /// The rules work without the spare table, which an old kernel refuses.
    fn install_spare(&mut self) {
        let Some(owner) = &self.spare_owner else { return };
        let installed = write(owner, self.table().spare().install(&self.task.frontends));
        self.is_spare_due = installed.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied);
    }

    fn check_settings(&mut self) {
        let frontends = self.task.frontends.iter().map(|frontend| &frontend.address);
        self.missing = missing_setting(&self.task.interfaces, frontends);
        self.check_at = Instant::now() + CHECK_INTERVAL;
    }

    /// Lets clients try another backend if theirs is not used any more. The kernel would send all their packets to the same one:
    /// while a TCP client repeats its first packet, and for as long as a UDP client sends.
    fn end_unusable(&mut self, before: &Task) {
        let in_use = |task| backends_of(task, |frontend| &frontend.backends);
        let unused = &in_use(before) - &in_use(&self.task);
        let down_before = backends_of(before, |frontend| &frontend.down);
        let mut down = backends_of(&self.task, |frontend| &frontend.down);
        // The earlier holder of a VIP may have reached a backend that is down here.
        let is_taken = |vip| self.task.held.contains(&vip) && !before.held.contains(&vip);
        down.retain(|backend @ (transport, frontend, _)| {
            *transport == Transport::Udp && (!down_before.contains(backend) || is_taken(frontend.ip()))
        });
        if unused.is_empty() && down.is_empty() {
            return;
        }
        for entry in self.list().unwrap_or_default() {
            let Connection { transport, frontend, backend, .. } = entry.connection;
            let backend = (transport, frontend, backend);
            let is_attempt = entry.state == EntryState::Opening && unused.contains(&backend);
            if is_attempt || down.contains(&backend) {
                self.replica.end(entry.connection.key());
            }
        }
    }

    /// Removes closed connections through VIPs that have moved away. Their clients may use the same ports again on the new holder.
    /// If the VIP returned before such a connection is replicated, the old entry would send its packets to the wrong backend.
    fn remove_closed_connections(&mut self) -> io::Result<()> {
        if self.removals.is_empty() && std::mem::take(&mut self.has_closed_connections) {
            let mut entries = request(&self.requests, &conntrack::list_ended())?.accepted()?;
            entries.retain(|entry| {
                conntrack::read_entry(entry).is_some_and(|entry| self.is_held_elsewhere(&entry.connection))
            });
            self.removals = entries.iter().filter_map(|entry| conntrack::remove_if_closed(entry)).collect();
        }
        // Only some at a time, because the replication is more urgent.
        for removal in self.removals.split_off(self.removals.len().saturating_sub(MAX_CHANGES)) {
            request(&self.requests, &removal)?;
        }
        Ok(())
    }

    /// Whether the connection is to one of the services, and this node does not hold its VIP.
    fn is_held_elsewhere(&self, connection: &Connection) -> bool {
        !self.task.held.contains(&connection.frontend.ip())
            && self.task.frontends.iter().any(|frontend| frontend.address == connection.frontend)
    }

    /// Carries out what other nodes have reported.
    fn change_kernel(&mut self) -> io::Result<()> {
        for changes in self.replica.take_kernel_changes().chunks(MAX_CHANGES) {
            // Only `EEXIST` matters. With any other refusal the connection has ended meanwhile.
            let mut refused = request(&self.requests, &conntrack::encode(changes))?.refused;
            refused.retain(|_, error| *error == libc::EEXIST);
            // The kernel has an entry of an earlier connection, or has guessed a backend for a packet that came before the copy.
            let mut replacements = Vec::new();
            for index in refused.into_keys() {
                if let Some([add, later @ ..]) = changes.get(index as usize..)
                    && !later.contains(&KernelChange::Remove(add.key()))
                {
                    replacements.extend([KernelChange::Remove(add.key()), *add]);
                }
            }
            if !replacements.is_empty() {
                request(&self.requests, &conntrack::encode(&replacements))?;
            }
        }
        Ok(())
    }

    /// Sends the messages for other nodes, and the state if it has changed.
    fn send(&mut self) {
        let now = Instant::now();
        for (to, message) in self.replica.due_messages(now) {
            // If the daemon is slow, the message is lost and repeated.
            let _ =
                encode(&message).and_then(|message| self.channel.add(&ForwarderReport::Send { to, message }));
        }
        let state = ForwarderState {
            missing: self.missing.clone(),
            dropping_chains: self.dropping_chains.clone(),
            transfers: self.replica.transfers(now),
            delay: self.replica.delay(now),
            copies: self.replica.copies(),
            unconfirmed: self.replica.unconfirmed() as u64,
            counts: self.replica.counts(),
        };
        let is_due = self.last_state.as_ref().is_none_or(|(last, sent_at)| {
            let is_urgent = last.missing != state.missing
                || last.transfers.received != state.transfers.received
                || last.transfers.confirmed != state.transfers.confirmed;
            is_urgent || (*last != state && now.duration_since(*sent_at) >= COUNT_INTERVAL)
        });
        if is_due && self.channel.add(&ForwarderReport::State(state.clone())).is_ok() {
            self.last_state = Some((state, now));
        }
        let _ = self.channel.flush();
    }
}
