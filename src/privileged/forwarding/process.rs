//! The forwarder's own process.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::netlink::NETFILTER;
use rustix::net::sockopt::{set_socket_recv_buffer_size, set_socket_recv_buffer_size_force};
use rustix::thread::CapabilitySet;

use crate::launcher::channel::{Channel, Received, decode, encode, poll_for};
use crate::launcher::log;
use crate::launcher::privileges::limit_capabilities;
use crate::netlink::{drops, messages, only_of_firewall, open_socket, port, read_reports, request};
use chinthe_config::Transport;
use chinthe_config::identity::{Host, ThisHost};
use chinthe_wire::random;
use chinthe_wire::udp::Datagram;

use super::conntrack::{self, Entry, EntryState, KernelEntry};
use super::dropped::{DeletedSessions, DroppedDatagrams};
use super::expiry::{ExpiryTimes, Step};
use super::protocol::{Connection, ForwarderReport, ForwarderState, Key, Message, Order, Queue, Task};
use super::reconcile::{Expected, Repair};
use super::replica::{KernelChange, Replica, SETTLE_TIME};
use super::rules::Rules;
use super::session_limit::{Session, SessionLimit};
use super::settings::{max_entries, own_addresses};
use super::signs::Signs;
use super::table::{FIRST_ATTEMPT, LAST_ATTEMPT, Sign};
use super::unrestored::Unrestored;

/// The multicast groups for new, changed and removed connections, as a bit mask.
const CONNECTION_REPORTS: u32 = 0b111;
/// The room for one report in a socket, in bytes. The kernel doubles it.
const REPORT_SIZE: usize = 672;
/// Within these limits, a socket has room for as many reports as the kernel can have entries. `conntrack -F` causes them all at once.
const REPORT_COUNT: (usize, usize) = (50_000, 400_000);
/// After a report the process waits this long for more reports, which saves most of its work under load. So other nodes get a new
/// connection this much later.
const GATHERING_TIME: Duration = Duration::from_millis(5);
/// The longest sleep while a connection is young, or a peer has not confirmed a message.
const SHORT_SLEEP: Duration = Duration::from_millis(5);
/// The longest sleep with nothing to do.
const LONG_SLEEP: Duration = Duration::from_millis(100);
/// The number of changes per request to the kernel.
const MAX_CHANGES: usize = 200;
/// So many changes of the backlog, adopted sessions and idle ones are handled in one round. New connections wait meanwhile.
const BACKLOG_PER_ROUND: usize = 1000;
/// Any machine can forge answers, so at most so many dropped datagrams are handled at once.
const MAX_DATAGRAMS: usize = 200;
/// So many dropped datagrams are handled at once when their wait on a new holder ends.
const MAX_WAITING_DATAGRAMS: usize = 10_000;
/// So many datagrams can wait for a source port in a flush. Further ones are lost.
const MAX_POSTPONED: usize = 10_000;
/// So often an answer is sent again.
const MAX_ANSWER_ATTEMPTS: usize = 8;
/// So many source ports are tried for a session that the forwarder begins itself. The kernel tries about as many.
const MAX_PORT_CHOICES: usize = 256;
/// The time between two searches for the owners of source ports while there is a backlog. Each one reads all connections.
const OWNER_INTERVAL: Duration = Duration::from_millis(50);
/// After a failed search for a source port, the forwarder assumes for this time that none is free.
const FULL_TIME: Duration = Duration::from_millis(500);
/// New UDP sessions wait so long for the entries of a flush. Then they wait only if the forwarder finds no free source port.
const RESTORE_TIME: Duration = Duration::from_secs(1);
/// The shortest time between two reports that differ only in their numbers.
const COUNT_INTERVAL: Duration = Duration::from_millis(500);
/// The time between two signs of life.
const ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest and the longest time between two comparisons without a cause. The kernel keeps a half-closed entry for 60 s.
const COMPARE_INTERVAL: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(20));
/// Within these limits, the process compares for one of so many parts of its time.
const COMPARE_SHARE: u32 = 100;
/// The share of the time for comparisons after the kernel's reports, which other programs can cause at any rate.
const URGENT_COMPARE_SHARE: u32 = 5;

/// Runs the process until the daemon closes `socket`.
pub(super) fn main(socket: OwnedFd) -> io::Result<()> {
    let dropped = DroppedDatagrams::open(open_socket(Some(NETFILTER), 0)?);
    if let Err(error) = limit_capabilities(CapabilitySet::NET_ADMIN) {
        log::warn(format!("the forwarder keeps more privileges than it needs: {error}"));
    }
    Forwarder::open(Channel::new(socket), dropped)?.run()
}

/// Gives a socket room for `count` reports.
fn make_room(socket: &OwnedFd, count: usize) -> io::Result<()> {
    let size = REPORT_SIZE * count.clamp(REPORT_COUNT.0, REPORT_COUNT.1);
    if set_socket_recv_buffer_size_force(socket, size).is_err() {
        // In a user namespace the kernel reduces the size to `net.core.rmem_max`.
        set_socket_recv_buffer_size(socket, size)?;
    }
    Ok(())
}

/// The changes that add each connection after the removal of the entries with these keys.
fn replacements(connections: &[Connection], keys: &[fn(&Connection) -> Key]) -> Vec<KernelChange> {
    let mut changes = Vec::new();
    for connection in connections {
        changes.extend(keys.iter().map(|key| KernelChange::Remove(key(connection))));
        changes.push(KernelChange::Add(*connection));
    }
    changes
}

/// When a client's dropped datagram is sent.
enum Turn {
    Now,
    /// It stays in the queue, and so do those behind it.
    Soon,
    /// When all deleted entries are back.
    AfterFlush,
}

/// What the kernel has shown since the last comparison.
#[derive(Default)]
struct Findings {
    /// There were too many reports, and some are lost.
    has_lost_reports: bool,
    /// Another program has removed the entry of an open connection.
    has_deletions: bool,
    /// A connection through another node's VIP was still waiting for its last acknowledgement.
    has_closing_connections: bool,
    /// See [`ForwarderState::overridden`].
    overridden: Option<SocketAddr>,
}

struct Forwarder {
    channel: Channel,
    /// For requests to the kernel.
    requests: OwnedFd,
    /// The port of `requests`, which the kernel names in its reports.
    port: u32,
    /// The kernel's reports of connections.
    reports: Rc<OwnedFd>,
    rules: Rules,
    task: Task,
    replica: Replica,
    dropped: DroppedDatagrams,
    deleted_sessions: DeletedSessions,
    /// The TCP connections of a flush that the earlier forwarder has not restored. `None` after the first task.
    unrestored: Option<Unrestored>,
    /// `None` until the rules have a log group.
    signs: Option<Arc<Signs>>,
    /// When this process has noticed that entries of UDP sessions are missing. `None` if the kernel has got them again.
    missing_since: Option<Instant>,
    /// The entries that `task` allows.
    expected: Expected,
    /// When to compare the kernel's entries with those.
    compare_at: Instant,
    /// The time instead of that if the findings are urgent.
    urgent_compare_at: Instant,
    findings: Findings,
    session_limit: SessionLimit,
    expiry_times: ExpiryTimes,
    /// The frontends for which the forwarder has lately found no free source port on any backend, each with the end of [`FULL_TIME`].
    full_until: BTreeMap<SocketAddr, Instant>,
    /// The datagrams that have found no free source port in a flush. They wait here, so that they don't block the queue of all services.
    postponed: Vec<(Key, Datagram)>,
    /// The overridden frontend at the last comparison.
    overridden: Option<SocketAddr>,
    /// The kernel may have entries of closed connections through a VIP that this node does not hold any more.
    has_closed_connections: bool,
    /// The unsent requests that remove those entries.
    removals: Vec<Vec<u8>>,
    /// The connections that the kernel has refused because another entry has their source port.
    without_port: Vec<Connection>,
    /// When to look for the owners of their ports, even if there is a backlog.
    owners_at: Instant,
    dropping_chains: Vec<String>,
    last_state: Option<(ForwarderState, Instant)>,
    /// When the next sign of life is due.
    alive_at: Instant,
    is_stopped: bool,
}

impl Forwarder {
    fn open(channel: Channel, dropped: DroppedDatagrams) -> io::Result<Self> {
        let requests = open_socket(Some(NETFILTER), 0)?;
        let reports = open_socket(Some(NETFILTER), CONNECTION_REPORTS)?;
        make_room(&reports, REPORT_COUNT.0)?;
        Ok(Self {
            channel,
            port: port(&requests)?,
            requests,
            reports: Rc::new(reports),
            rules: Rules::open()?,
            expected: Expected::default(),
            compare_at: Instant::now(),
            urgent_compare_at: Instant::now(),
            findings: Findings::default(),
            session_limit: SessionLimit::default(),
            expiry_times: ExpiryTimes::default(),
            full_until: BTreeMap::new(),
            postponed: Vec::new(),
            overridden: None,
            has_closed_connections: false,
            removals: Vec::new(),
            without_port: Vec::new(),
            owners_at: Instant::now(),
            task: Task::default(),
            replica: Replica::default(),
            dropped,
            deleted_sessions: DeletedSessions::default(),
            unrestored: None,
            signs: None,
            missing_since: None,
            dropping_chains: drops::dropping_forwarded().unwrap_or_default(),
            last_state: None,
            alive_at: Instant::now(),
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
                // The next forwarder knows only what the kernel and the other nodes have.
                self.change_kernel(usize::MAX)?;
                return self.clean_up_after_lease();
            }
            self.read_reports()?;
            if !self.replica.has_backlog() && !self.findings.has_lost_reports {
                // Right after the reports: later in the round, the queue could have deletions that are not restored yet.
                self.deleted_sessions.empty_queue(Instant::now())?;
            }
            self.end_surplus_sessions()?;
            self.end_idle_sessions()?;
            if self.rules.maintain(&self.task) {
                self.make_room_for_reports();
            }
            self.reserve_ports();
            self.change_kernel(BACKLOG_PER_ROUND)?;
            self.send_dropped()?;
            self.settle()?;
            self.send();
            if self.is_comparison_due() {
                self.compare()?;
            }
            self.remove_closed_connections()?;
            if !self.replica.has_backlog() {
                self.wait()?;
            }
        }
    }

    /// Removes the rules some time after the daemon's death. Until the VIPs have left this node, the kernel needs the rules: without
    /// them it would reset the connections. The forwarder of the next daemon replaces them.
    fn clean_up_after_lease(mut self) -> io::Result<()> {
        let end = Instant::now() + self.task.longest_lease;
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            if self.rules.take_foreign_change(&self.task) {
                return Ok(());
            }
            let timeout = Timespec::try_from(left).ok();
            poll(&mut [PollFd::new(&self.rules, PollFlags::IN)], timeout.as_ref())?;
        }
        self.clean_up()
    }

    /// Removes the rules and the connections from the kernel.
    fn clean_up(mut self) -> io::Result<()> {
        self.rules.remove(&self.task)?;
        self.replica.remove_all();
        self.change_kernel(usize::MAX)
    }

    fn wait(&self) -> io::Result<()> {
        let is_busy = self.replica.unconfirmed() > 0
            || self.replica.has_young()
            || !self.removals.is_empty()
            || self.session_limit.has_surplus()
            || self.expiry_times.has_due();
        let sockets = [self.channel.as_fd(), self.rules.as_fd(), self.reports.as_fd(), self.dropped.as_fd()];
        let mut polled = sockets.map(|socket| PollFd::from_borrowed_fd(socket, PollFlags::IN));
        poll_for(&mut polled, if is_busy { SHORT_SLEEP } else { LONG_SLEEP })?;
        if polled[2..].iter().any(|socket| !socket.revents().is_empty()) {
            poll_for(&mut polled[..2], GATHERING_TIME)?;
        }
        Ok(())
    }

    /// Carries out all orders that have arrived. False if the daemon is gone.
    fn read_orders(&mut self) -> io::Result<bool> {
        loop {
            match self.channel.receive()? {
                Received::Messages(orders, mut attached) => {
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
            Order::SetTask(task) => self.set_task(task)?,
            Order::Stop => self.is_stopped = true,
            Order::UseSpareOwner => self.rules.use_spare_owner(attached),
            Order::UseQueue(queue) => {
                let socket = only_of_firewall(attached.ok_or(io::ErrorKind::InvalidData)?)?;
                make_room(&socket, REPORT_COUNT.0)?;
                match queue {
                    Queue::Datagrams => self.dropped.use_queue(socket),
                    Queue::Removals => {
                        self.unrestored = Unrestored::begin(&socket, self.port);
                        self.deleted_sessions.inherit(socket, &mut self.unrestored, Instant::now())?;
                    }
                }
            }
            Order::Deliver { from, message } => {
                // A node with another version can send something else.
                for message in decode::<Message>(&message).unwrap_or_default() {
                    self.replica.handle_message(from, message, Instant::now());
                }
            }
        }
        Ok(())
    }

    fn set_task(&mut self, task: Task) -> io::Result<()> {
        self.replica.set_peers(&task.peers, || u64::from_ne_bytes(random()));
        let frontends = task.frontends.iter().map(|frontend| (frontend.transport, frontend.address));
        let has_other_frontends = self.replica.set_frontends(frontends.collect());
        self.replica.set_held(&task.held, Instant::now());
        let before = std::mem::replace(&mut self.task, task);
        let is_first = before.frontends.is_empty();
        if is_first {
            self.rules.settle(&self.task, &self.task.held);
        }
        if before.frontends != self.task.frontends || !self.rules.are_installed {
            self.install_rules();
        }
        let has_released = !before.held.is_subset(&self.task.held);
        self.has_closed_connections |= has_released;
        let expected_before = std::mem::replace(&mut self.expected, Expected::new(&self.task));
        if has_other_frontends {
            // Before the next order: another node may ask for all connections.
            self.compare()?;
        } else if has_released {
            // The entries are copies now, but have the timeouts of their last datagrams. Some more of those are on their way.
            self.compare_at = Instant::now() + SETTLE_TIME;
        } else if self.expected != expected_before && !self.expected.is_standby() {
            self.compare_at = Instant::now();
        }
        if is_first {
            for connection in self.unrestored.take().into_iter().flat_map(|unrestored| unrestored.connections)
            {
                self.replica.restore(connection, Instant::now());
            }
            // The peers have no copies of the latest ones.
            self.deleted_sessions.all().for_each(|session| self.replica.recover(session, Instant::now()));
        }
        Ok(())
    }

    fn read_reports(&mut self) -> io::Result<()> {
        let (socket, own_port, now) = (Rc::clone(&self.reports), self.port, Instant::now());
        let has_lost = read_reports(&socket, |packet| {
            for report in messages(packet) {
                let is_foreign = report.port != own_port;
                if let Some(unrestored) = self.unrestored.as_mut().filter(|_| is_foreign) {
                    unrestored.record(&report);
                }
                // A holder's own changes count for the answers: it deletes an entry that is in the way of an older one.
                let is_needed = is_foreign || !self.expected.is_standby();
                let Some(entry) = is_needed.then(|| KernelEntry::of_report(&report)).flatten() else {
                    continue;
                };
                if let Some(forwarded) = entry.forwarded() {
                    self.deleted_sessions.record(forwarded, now);
                }
                if is_foreign {
                    self.handle_report(&entry, now);
                } else {
                    self.handle_own_report(&entry, now);
                }
            }
        })?;
        if has_lost && !self.findings.has_lost_reports {
            // Any entry may have been deleted.
            for connection in self.replica.connections() {
                self.deleted_sessions.record(Entry { connection, state: EntryState::Deleted }, now);
            }
        }
        self.findings.has_lost_reports |= has_lost;
        if self.replica.lacks_udp_entries() {
            self.missing_since.get_or_insert(now);
        }
        Ok(())
    }

    /// Whether the kernel has guessed the addresses, and the entry of the right connection will probably replace this one.
    fn is_wrong_guess(&self, entry: &KernelEntry) -> bool {
        entry.is_guessed
            && entry.forwarded().is_some_and(|entry| self.replica.doubts_guess(&entry.connection))
    }

    /// Whether the entry is left from a session that this node has ended.
    fn is_left_over(&self, entry: &KernelEntry) -> bool {
        entry.time_left.is_some_and(|left| left < conntrack::EXPIRY_TIME)
            && entry.forwarded().is_some_and(|entry| !self.replica.has(&entry.connection))
    }

    /// The time until the entry expires, if it is that of an open UDP session through a VIP of this node.
    fn time_left(&self, entry: &KernelEntry) -> Option<Duration> {
        let is_own =
            entry.key.transport == Transport::Udp && self.task.held.contains(&entry.key.frontend.ip());
        let is_open = |entry: Entry| entry.state == EntryState::Open && self.replica.has(&entry.connection);
        entry.time_left.filter(|_| is_own && entry.forwarded().is_some_and(is_open))
    }

    /// Handles the report of a change that this process has requested, such as a look at an idle session.
    fn handle_own_report(&mut self, entry: &KernelEntry, now: Instant) {
        let Some(left) = self.time_left(entry) else { return };
        if self.session_limit.ending.remove(&entry.key) {
            let may_end = self.session(entry, now).is_some_and(|session| session.may_end());
            self.replica.take_step(entry.key, if may_end { Step::End } else { Step::Renew });
        } else if let Some(step) = self.expiry_times.decide(entry.key, left, entry.is_expiring, now) {
            self.replica.take_step(entry.key, step);
        }
    }

    fn handle_report(&mut self, reported: &KernelEntry, now: Instant) {
        if self.is_wrong_guess(reported) {
            return;
        }
        let Some(entry) = reported.forwarded() else {
            if self.expected.is_overridden(reported) {
                self.findings.overridden = Some(reported.key.frontend);
            }
            return;
        };
        if entry.state == EntryState::Deleted && self.replica.has(&entry.connection) {
            self.findings.has_deletions = true;
        }
        if reported.is_stream {
            self.replica.handle_stream(&entry, now);
        } else {
            self.replica.handle_entry(&entry, now);
        }
        if let Some(left) = self.time_left(reported) {
            self.expiry_times.record(reported.key, left, now);
        }
        self.has_closed_connections |=
            entry.state == EntryState::Ended && self.is_held_elsewhere(&entry.connection);
    }

    /// Sends the UDP datagrams again that were dropped because entries were missing.
    fn send_dropped(&mut self) -> io::Result<()> {
        self.send_sign_of_life();
        self.send_datagrams(MAX_DATAGRAMS)
    }

    fn send_sign_of_life(&self) {
        if let Some(signs) = self.signs.as_ref().filter(|_| self.rules.can_hold_back) {
            signs.send(if self.missing_since.is_some() { Sign::MissingEntries } else { Sign::Life });
        }
    }

    /// Handles up to `count` dropped datagrams, and stops at one that has to wait.
    fn send_datagrams(&mut self, count: usize) -> io::Result<()> {
        // Those of an earlier forwarder wait for the first task.
        let count = if self.task.frontends.is_empty() { 0 } else { count };
        for _ in 0..count {
            let Some(datagrams) = self.dropped.peek() else { break };
            // The kernel has reported each deletion before it dropped the answer.
            self.read_reports()?;
            for datagram in datagrams {
                let target = datagram.target();
                if self.rules.has_to_wait(&self.task, target.ip()) {
                    if self.task.held.contains(&target.ip()) {
                        self.replica.ask_for_connections(Instant::now());
                    }
                    return Ok(());
                }
                let is_answer = self.deleted_sessions.find(&datagram, Instant::now()).is_some();
                if !is_answer && self.task.udp_frontends().any(|frontend| frontend == target) {
                    let key = Key { transport: Transport::Udp, client: datagram.source(), frontend: target };
                    match self.prepare_in_flush(key)? {
                        Turn::Now => self.send_to_backend(key, datagram)?,
                        Turn::Soon => return Ok(()),
                        Turn::AfterFlush if self.postponed.len() < MAX_POSTPONED => {
                            self.postponed.push((key, datagram));
                        }
                        Turn::AfterFlush => {}
                    }
                } else {
                    self.send_to_client(datagram)?;
                }
            }
            self.dropped.remove_first();
            // If the VIP has left meanwhile, the next holder waits for this session.
            self.read_reports()?;
        }
        Ok(())
    }

    /// Sends a backend's answer. A flush that is still running can remove its entry again.
    fn send_to_client(&mut self, mut answer: Datagram) -> io::Result<()> {
        answer.hop_limit = FIRST_ATTEMPT;
        for attempt in 0..MAX_ANSWER_ATTEMPTS {
            let session = self.deleted_sessions.find(&answer, Instant::now());
            // An open session gets its entry back. Only the answers pass if it has ended, or if its client has begun another one.
            let entry = session.map(|session| {
                if attempt == 0 && self.replica.has(&session) {
                    KernelChange::Add(session)
                } else {
                    KernelChange::PassLastAnswers(session)
                }
            });
            self.apply(entry.as_slice())?;
            if session.is_none() && attempt > 0 || self.dropped.send(&answer) {
                break;
            }
            self.read_reports()?;
        }
        Ok(())
    }

    /// Gives a client's datagram an entry if others are missing, because the kernel could choose one of their source ports. At first it
    /// waits for these entries instead: only a session that the kernel begins gets the service's timeout and the next backend.
    fn prepare_in_flush(&mut self, key: Key) -> io::Result<Turn> {
        let Some(since) = self.missing_since else { return Ok(Turn::Now) };
        if let Some(connection) = self.replica.get(key) {
            self.apply(&[KernelChange::Add(connection)])?;
        } else if self.task.held.contains(&key.frontend.ip()) && since.elapsed() < RESTORE_TIME {
            return Ok(Turn::Soon);
        } else if self.is_full(key.frontend)
            || self.begin_session(key)?.is_none() && self.is_full(key.frontend)
        {
            // No port is free, so the kernel would most likely choose that of a missing entry.
            return Ok(Turn::AfterFlush);
        }
        Ok(Turn::Now)
    }

    /// Sends a client's datagram, until the kernel chooses a source port that is not reserved.
    fn send_to_backend(&mut self, key: Key, mut datagram: Datagram) -> io::Result<()> {
        // Without free ports, more attempts would only delay the other datagrams.
        let is_full = self.is_full(key.frontend);
        for hop_limit in (LAST_ATTEMPT..=if is_full { LAST_ATTEMPT } else { FIRST_ATTEMPT }).rev() {
            datagram.hop_limit = hop_limit;
            if self.dropped.send(&datagram) {
                return Ok(());
            }
        }
        if is_full {
            return Ok(());
        }
        // The host's firewall may have dropped the last attempt. The datagram has passed its `forward` chain, but now counts as outgoing.
        // A stateful firewall treats a replaced entry as established.
        let session = self.begin_session(key)?;
        self.apply(&replacements(session.as_slice(), &[Connection::key]))?;
        self.dropped.send(&datagram);
        Ok(())
    }

    /// Whether a search for a source port has failed lately.
    fn is_full(&mut self, frontend: SocketAddr) -> bool {
        self.full_until.retain(|_, until| Instant::now() < *until);
        self.full_until.contains_key(&frontend)
    }

    /// Returns the session with this key, and begins it if there is none. `None` without a backend or a free source port.
    fn begin_session(&mut self, key: Key) -> io::Result<Option<Connection>> {
        // This request blocks until a running flush has ended. Only then are all ports of deleted sessions known.
        self.apply(&[KernelChange::Report(key)])?;
        for _ in 0..MAX_PORT_CHOICES {
            // A later datagram of the client may have begun the session.
            self.read_reports()?;
            if let Some(connection) = self.replica.get(key) {
                return Ok(Some(connection));
            }
            let Some(connection) = self.task.random_connection(key) else { return Ok(None) };
            if !self.deleted_sessions.has_port(&connection)
                && self.apply(&[KernelChange::Begin(connection)])?.is_empty()
            {
                self.replica.handle_entry(&Entry { connection, state: EntryState::Open }, Instant::now());
                return Ok(Some(connection));
            }
        }
        self.full_until.insert(key.frontend, Instant::now() + FULL_TIME);
        Ok(None)
    }

    /// Whether no UDP session has to wait because of a takeover.
    fn is_settled(&self) -> bool {
        !self.rules.can_hold_back || self.task.held.is_subset(&self.rules.settled)
    }

    fn is_comparison_due(&self) -> bool {
        let now = Instant::now();
        if self.replica.has_backlog() {
            // The backlog need not end: another program can flush again and again.
            return now >= self.compare_at + COMPARE_INTERVAL.0;
        }
        // A long comparison would delay the sessions that wait on a new holder.
        let is_settled = self.is_settled();
        let has_grown =
            is_settled && !self.expected.is_standby() && self.session_limit.is_due(self.replica.open_count());
        let is_urgent = self.findings.has_lost_reports || self.findings.has_deletions || has_grown;
        !self.task.frontends.is_empty()
            && (is_settled && now >= self.compare_at || is_urgent && now >= self.urgent_compare_at)
    }

    /// Compares the kernel's entries with the open connections and with the task, and repairs the difference.
    fn compare(&mut self) -> io::Result<()> {
        let began = Instant::now();
        self.read_reports()?;
        // The list must not lack the entries of the backlog, which would count as expired.
        self.change_kernel(usize::MAX)?;
        self.deleted_sessions.remove_old(began);
        let mut findings = std::mem::take(&mut self.findings);
        let mut entries = Vec::new();
        for list in
            conntrack::list_open().into_iter().chain(self.replica.needs_ended().then(conntrack::list_ended))
        {
            let answer = request(&self.requests, &list)?.accepted()?;
            self.send_sign_of_life();
            entries.extend(answer.iter().filter_map(|entry| KernelEntry::read(entry)));
        }
        entries.retain(|entry| !self.is_wrong_guess(entry));
        let lasting = entries.iter().filter(|entry| !self.is_left_over(entry));
        let forwarded: Vec<Entry> = lasting.filter_map(KernelEntry::forwarded).collect();
        let missing = self.replica.handle_list(&forwarded, began);
        // The report of a stream's deletion can be lost.
        for stream in entries.iter().filter(|entry| entry.is_stream).filter_map(KernelEntry::forwarded) {
            self.replica.record_stream(&stream.connection);
        }
        for entry in entries.iter().filter(|entry| entry.state != EntryState::Ended) {
            if self.expected.is_overridden(entry) {
                findings.overridden = Some(entry.key.frontend);
            }
            match self.expected.repair(entry) {
                Some(Repair::Remove) => {
                    self.replica.end(entry.key, entry.forwarded().map(|entry| entry.connection));
                }
                Some(Repair::Renew) => self.replica.renew(entry.key),
                None => {}
            }
            if let Some(left) = self.time_left(entry) {
                self.expiry_times.record(entry.key, left, began);
            }
        }
        self.expiry_times.retain(|key| self.replica.get(key).is_some());
        self.untranslate_local_clients(&forwarded)?;
        let now = Instant::now();
        let sessions = entries.iter().filter_map(|entry| self.session(entry, now)).collect();
        self.session_limit.find_surplus(sessions, self.replica.open_count());
        self.change_kernel(0)?;
        self.read_reports()?;
        // The reports of the other missing entries are lost.
        let has_deletions = findings.has_deletions || self.findings.has_deletions;
        let state = if has_deletions { EntryState::Deleted } else { EntryState::Expired };
        for connection in missing {
            self.replica.handle_entry(&Entry { connection, state }, began);
        }
        self.overridden = findings.overridden;
        self.has_closed_connections |= findings.has_closing_connections;
        let time = began.elapsed();
        self.urgent_compare_at = began + time * URGENT_COMPARE_SHARE;
        let interval = (time * COMPARE_SHARE).clamp(COMPARE_INTERVAL.0, COMPARE_INTERVAL.1);
        self.compare_at = began + if self.session_limit.is_crowded { COMPARE_INTERVAL.0 } else { interval };
        self.change_kernel(0)
    }

    /// Removes the translation for this host's own clients whose VIP has left. Their packets have to reach the holder as they are.
    fn untranslate_local_clients(&self, entries: &[Entry]) -> io::Result<()> {
        let (own, mut changes) = (own_addresses(), Vec::new());
        for Entry { connection, .. } in entries {
            if own.contains(&connection.client.ip()) && self.is_held_elsewhere(connection) {
                let key = connection.key();
                // The new holder's answers can have begun a second entry, which got another port because of the first one.
                changes.extend([key, key.reversed()].map(KernelChange::Remove));
                // A stateful firewall needs an entry, and a client that only receives would begin none.
                changes
                    .extend((key.transport == Transport::Udp).then_some(KernelChange::AddUntranslated(key)));
            }
        }
        changes.chunks(MAX_CHANGES).try_for_each(|changes| self.apply(changes).map(drop))
    }

    /// The UDP session of an entry, if this node holds its VIP.
    fn session(&self, entry: &KernelEntry, now: Instant) -> Option<Session> {
        let (stored_at, is_stream) = self.replica.history(entry.key)?;
        let idle = self.expected.idle_time(entry, now - stored_at, self.rules.udp_timeout)?;
        Some(Session { connection: entry.forwarded()?.connection, idle, is_stream })
    }

    /// Lets some entries expire early. A look in the same request shows whether their sessions are still idle.
    fn end_surplus_sessions(&mut self) -> io::Result<()> {
        let mut surplus = self.session_limit.take_surplus(self.replica.open_count());
        surplus.retain(|session| self.replica.has(session) && !self.is_held_elsewhere(session));
        for sessions in surplus.chunks(MAX_CHANGES / 2) {
            // Earlier reports must not pass for these looks.
            self.read_reports()?;
            let keys = sessions.iter().map(Connection::key);
            self.session_limit.ending = keys.clone().collect();
            let changes = keys.flat_map(|key| [KernelChange::Report(key), KernelChange::Expire(key)]);
            self.apply(&changes.collect::<Vec<_>>())?;
            self.read_reports()?;
            self.session_limit.ending.clear();
        }
        Ok(())
    }

    /// Looks at the entries that may be about to expire.
    fn end_idle_sessions(&mut self) -> io::Result<()> {
        let mut due = self.expiry_times.take_due(BACKLOG_PER_ROUND, Instant::now());
        due.retain(|key| self.task.held.contains(&key.frontend.ip()) && self.replica.get(*key).is_some());
        for keys in due.chunks(MAX_CHANGES) {
            self.apply(&keys.iter().copied().map(KernelChange::Report).collect::<Vec<_>>())?;
            self.read_reports()?;
            self.change_kernel(0)?;
        }
        Ok(())
    }

    /// Lets the rules follow the settled VIPs, and sends the datagrams whose wait has ended.
    fn settle(&mut self) -> io::Result<()> {
        if self.missing_since.is_some() {
            // The flush may have deleted more entries.
            self.read_reports()?;
        }
        let has_restored = !self.replica.lacks_udp_entries() && self.missing_since.take().is_some();
        if has_restored {
            for (key, datagram) in std::mem::take(&mut self.postponed) {
                // If the VIP has left, the next holder chooses the source ports by now.
                if self.task.held.contains(&key.frontend.ip()) {
                    self.send_to_backend(key, datagram)?;
                }
            }
        }
        let settled = self.replica.settle(&self.task.suspects, Instant::now());
        // The answer to a new holder has to include the sessions of all datagrams that have arrived here.
        if self.rules.settle(&self.task, settled) || has_restored || self.replica.is_asked() {
            self.send_datagrams(MAX_WAITING_DATAGRAMS)?;
        }
        Ok(())
    }

    fn install_rules(&mut self) {
        let has_udp = self.task.udp_frontends().next().is_some();
        let group = has_udp.then(|| self.dropped.group()).flatten();
        // Only the next forwarder needs these reports.
        let _ = self.deleted_sessions.subscribe();
        if let Some(group) = group {
            self.signs.get_or_insert_with(|| Signs::start(self.dropped.sender(), group, self.port));
        }
        self.rules.install(&self.task, group);
        self.make_room_for_reports();
    }

    /// The kernel's limit of entries exists only once it has loaded connection tracking, and operators raise it when the table is full.
    fn make_room_for_reports(&self) {
        if let Some(count) = max_entries() {
            for socket in [&*self.reports].into_iter().chain(self.deleted_sessions.queue()) {
                let _ = make_room(socket, count);
            }
        }
    }

    /// Removes closed connections through VIPs that have moved away. Their clients may use the same ports again on the new holder.
    /// If the VIP returned before such a connection is replicated, the old entry would send its packets to the wrong backend.
    fn remove_closed_connections(&mut self) -> io::Result<()> {
        if self.removals.is_empty() && std::mem::take(&mut self.has_closed_connections) {
            let mut entries = request(&self.requests, &conntrack::list_ended())?.accepted()?;
            entries.retain(|entry| {
                let entry = KernelEntry::read(entry).and_then(|entry| entry.forwarded());
                entry.is_some_and(|entry| self.is_held_elsewhere(&entry.connection))
            });
            self.removals = entries.iter().filter_map(|entry| conntrack::remove_if_closed(entry)).collect();
            self.findings.has_closing_connections |= self.removals.len() < entries.len();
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

    /// Carries out what other nodes have reported, and up to `count` changes of the backlog.
    fn change_kernel(&mut self, count: usize) -> io::Result<()> {
        let (mut changes, mut is_local) = (self.replica.take_kernel_changes(count), BTreeMap::new());
        // The packets of a client on this host have to reach the holder as they are. A copy would translate them here.
        changes.retain(|change| {
            let KernelChange::Add(connection) = change else { return true };
            let client = connection.client.ip();
            !self.is_held_elsewhere(connection)
                || !*is_local.entry(client).or_insert_with(|| ThisHost.is_local(client))
        });
        let is_complete = count == usize::MAX || !self.replica.has_backlog();
        for changes in changes.chunks(MAX_CHANGES) {
            // The kernel has an entry of an earlier connection, or has guessed a backend for a packet that came before the copy.
            let mut refused = self.apply(changes)?;
            if !refused.is_empty() {
                // The client may have begun a newer connection, which must stay.
                self.read_reports()?;
                refused.retain(|connection| self.replica.has(connection));
            }
            let refused = self.apply(&replacements(&refused, &[Connection::key]))?;
            self.without_port.extend(refused);
            // All entries can take seconds, and clients wait for these datagrams.
            self.send_dropped()?;
        }
        if self.without_port.is_empty() || !is_complete && Instant::now() < self.owners_at {
            return Ok(());
        }
        // Another client has got the source port. Or a backend's packet has begun an entry, before the rules existed.
        self.read_reports()?;
        let mut without_port = std::mem::take(&mut self.without_port);
        let owners = self.replica.choose_port_owners(&without_port);
        without_port.retain(|connection| {
            let owner = owners.get(&connection.reply_key());
            self.replica.has(connection)
                && (owner == Some(&connection.key()) || self.is_held_elsewhere(connection))
        });
        for connections in without_port.chunks(MAX_CHANGES) {
            // A packet can begin another entry between the removal and the addition.
            let refused =
                self.apply(&replacements(connections, &[Connection::reply_key, Connection::key]))?;
            self.without_port.extend(refused);
        }
        self.owners_at = Instant::now() + OWNER_INTERVAL;
        Ok(())
    }

    /// Reserves the source ports of some adopted UDP sessions. The requests are short, because the guard's own have to wait for them.
    fn reserve_ports(&mut self) {
        for sessions in self.replica.take_adopted(BACKLOG_PER_ROUND).rchunks(MAX_CHANGES) {
            self.rules.reserve_ports(&self.task, sessions);
        }
    }

    /// Sends changes to the kernel. Returns the connections that it has not added because another entry is in the way.
    fn apply(&self, changes: &[KernelChange]) -> io::Result<Vec<Connection>> {
        if changes.is_empty() {
            return Ok(Vec::new());
        }
        let refused = request(&self.requests, &conntrack::encode(changes))?.refused;
        // With any other refusal the connection has ended meanwhile.
        let existing = refused.into_iter().filter(|(_, error)| *error == libc::EEXIST);
        let connections = existing.filter_map(|(index, _)| match changes.get(index as usize..)? {
            [KernelChange::Add(connection) | KernelChange::Begin(connection), later @ ..] => {
                (!later.contains(&KernelChange::Remove(connection.key()))).then_some(*connection)
            }
            _ => None,
        });
        Ok(connections.collect())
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
            missing: self.rules.missing.clone(),
            dropping_chains: self.dropping_chains.clone(),
            overridden: self.findings.overridden.or(self.overridden),
            is_catching_up: self.replica.has_backlog()
                || self.unrestored.is_some()
                || self.findings.has_lost_reports
                || !self.is_settled(),
            transfers: self.replica.transfers(now),
            delay: self.replica.delay(now),
            unconfirmed: self.replica.unconfirmed() as u64,
            counts: self.replica.counts(),
        };
        let is_due = self.last_state.as_ref().is_none_or(|(last, sent_at)| {
            let is_urgent = last.missing != state.missing
                || last.is_catching_up != state.is_catching_up
                || last.transfers.received != state.transfers.received
                || last.transfers.confirmed != state.transfers.confirmed;
            is_urgent || (*last != state && now.duration_since(*sent_at) >= COUNT_INTERVAL)
        });
        if is_due && self.channel.add(&ForwarderReport::State(state.clone())).is_ok() {
            self.replica.restart_counts();
            self.last_state = Some((ForwarderState { counts: self.replica.counts(), ..state }, now));
        }
        if now >= self.alive_at && self.channel.add(&ForwarderReport::Alive).is_ok() {
            self.alive_at = now + ALIVE_INTERVAL;
        }
        let _ = self.channel.flush();
    }
}
