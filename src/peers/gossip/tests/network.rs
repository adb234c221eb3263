//! A network in memory that can lose datagrams and separate nodes, and the nodes on it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::super::transport::{Datagram, lock};
use super::super::{Directory, Gossip, Report, Reporter, Urgency, assemble};
use crate::Identity;
use chinthe_core::Incarnation;
use chinthe_wire::seal::Keyring;

pub(super) const SECRET: &[u8] = b"0123456789abcdef0123456789abcdef";
pub(super) const CLUSTER: &str = "web";

#[derive(Default)]
pub(super) struct Network(Mutex<State>);

/// A datagram with its sender and its recipient.
struct Recorded {
    from: SocketAddr,
    to: SocketAddr,
    bytes: Vec<u8>,
}

#[derive(Default)]
struct State {
    inboxes: BTreeMap<SocketAddr, mpsc::Sender<Datagram>>,
    /// Datagrams between these nodes and the others are lost.
    separated: BTreeSet<SocketAddr>,
    loss_percent: u64,
    /// Of the random numbers that decide which datagrams are lost.
    random: u64,
    recorded: Option<Vec<Recorded>>,
    urgent: usize,
}

impl Network {
    pub(super) fn new() -> Arc<Self> {
        Arc::default()
    }

    /// Returns the datagrams that are sent to an address without a node.
    pub(super) fn connect(&self, number: u8) -> mpsc::Receiver<Datagram> {
        let (inbox, datagrams) = mpsc::channel(1024);
        lock(&self.0).inboxes.insert(address(number), inbox);
        datagrams
    }

    pub(super) fn disconnect(&self, number: u8) {
        lock(&self.0).inboxes.remove(&address(number));
    }

    /// How many datagrams have had news.
    pub(super) fn urgent(&self) -> usize {
        lock(&self.0).urgent
    }

    pub(super) fn set_loss(&self, percent: u64) {
        lock(&self.0).loss_percent = percent;
    }

    /// Separates these nodes from all others.
    pub(super) fn separate(&self, numbers: &[u8]) {
        lock(&self.0).separated = numbers.iter().map(|number| address(*number)).collect();
    }

    pub(super) fn start_recording(&self) {
        lock(&self.0).recorded = Some(Vec::new());
    }

    /// The datagrams that were sent to a node since the recording started, each with its sender.
    pub(super) fn stop_recording(&self, number: u8) -> Vec<(SocketAddr, Vec<u8>)> {
        let recorded = lock(&self.0).recorded.take().unwrap_or_default();
        let received = recorded
            .into_iter()
            .filter(|datagram| datagram.to == address(number));
        received
            .map(|datagram| (datagram.from, datagram.bytes))
            .collect()
    }

    pub(super) fn send(&self, from: SocketAddr, to: SocketAddr, datagram: &[u8]) {
        let mut state = lock(&self.0);
        if let Some(recorded) = &mut state.recorded {
            recorded.push(Recorded {
                from,
                to,
                bytes: datagram.to_vec(),
            });
        }
        state.random = state
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        let is_lost = (state.random >> 33) % 100 < state.loss_percent;
        if is_lost || state.separated.contains(&from) != state.separated.contains(&to) {
            return;
        }
        if let Some(inbox) = state.inboxes.get(&to) {
            let _ = inbox.try_send(Datagram {
                bytes: datagram.to_vec(),
                from,
            });
        }
    }
}

/// A node, and what its gossip has reported.
pub(super) struct Peer {
    pub(super) name: String,
    address: Arc<Mutex<SocketAddr>>,
    gossip: Gossip,
    reports: Arc<Mutex<Reports>>,
}

#[derive(Default)]
struct Reports {
    directory: Directory,
    others: Vec<Report>,
}

impl Peer {
    pub(super) fn directory(&self) -> Directory {
        lock(&self.reports).directory.clone()
    }

    /// How many members this node regards as live.
    pub(super) fn live(&self) -> usize {
        self.directory()
            .members
            .values()
            .filter(|entry| entry.live)
            .count()
    }

    pub(super) fn value(&self, of: &str, key: &str) -> Option<String> {
        self.directory().members.get(of)?.values.get(key).cloned()
    }

    pub(super) fn knows_that_left(&self, name: &str) -> bool {
        self.directory()
            .members
            .get(name)
            .is_some_and(chinthe_cluster::publish::Entry::has_left)
    }

    pub(super) fn has_reported(&self, condition: impl Fn(&Report) -> bool) -> bool {
        self.count_reports(condition) > 0
    }

    pub(super) fn has_died(&self) -> bool {
        self.has_reported(|report| matches!(report, Report::Died { .. }))
    }

    pub(super) fn count_reports(&self, condition: impl Fn(&Report) -> bool) -> usize {
        lock(&self.reports)
            .others
            .iter()
            .filter(|report| condition(report))
            .count()
    }

    pub(super) fn publish(&self, key: &str, value: &str) {
        self.gossip.publish([(key.into(), value.into())]);
    }

    /// Gives the node another address.
    pub(super) fn move_to(&self, network: &Network, number: u8) {
        let mut own = lock(&self.address);
        let mut state = lock(&network.0);
        state.inboxes.remove(&own);
        *own = address(number);
        state.inboxes.insert(*own, self.gossip.inbox.clone());
        self.gossip.set_address(*own);
    }

    pub(super) async fn leave(self, timeout: Duration) {
        self.gossip.leave(timeout);
        let deadline = Instant::now() + timeout + Duration::from_millis(100);
        while !self.gossip.has_left() {
            assert!(Instant::now() < deadline, "gossip has not stopped");
            sleep(Duration::from_millis(1)).await;
        }
    }
}

pub(super) fn address(number: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, number], 7780))
}

pub(super) fn settings(number: u8) -> Identity {
    let name = format!("node{number}");
    Identity {
        name,
        address: address(number),
        cluster: CLUSTER.into(),
        keyring: Keyring::new(SECRET, CLUSTER),
        incarnation: Incarnation([number; 16]),
        cookies: [number; 32],
    }
}

/// Starts a node whose roster has the addresses 1 to 9. It publishes its number as `orph`.
pub(super) fn start(network: &Arc<Network>, number: u8) -> Peer {
    start_with(network, number, |_settings, _clock| ())
}

/// Starts a node after `change` has changed its settings or its clock.
pub(super) fn start_with(
    network: &Arc<Network>,
    number: u8,
    change: impl FnOnce(&mut Identity, &mut u64),
) -> Peer {
    let mut settings = settings(number);
    let mut clock = 1_800_000_000_000;
    change(&mut settings, &mut clock);
    let name = settings.name.clone();
    let reports = Arc::new(Mutex::new(Reports::default()));
    let kept = Arc::clone(&reports);
    let reporter: Reporter = Arc::new(move |report| match report {
        Report::Directory(directory) => lock(&kept).directory = directory,
        other => lock(&kept).others.push(other),
    });
    let own = Arc::new(Mutex::new(settings.address));
    let wire = Arc::clone(network);
    let from = Arc::clone(&own);
    let send = Box::new(move |datagram: &[u8], to, urgency| {
        let from = *lock(&from);
        if urgency == Urgency::News {
            lock(&wire.0).urgent += 1;
            return wire.send(from, to, datagram);
        }
        // It waits for the next advertisement.
        let (wire, datagram) = (Arc::clone(&wire), datagram.to_vec());
        tokio::spawn(async move {
            sleep(Duration::from_millis(100)).await;
            wire.send(from, to, &datagram);
        });
    });
    let (gossip, supervisor) = assemble(settings, send, reporter, Box::new(move || clock));
    gossip.set_peers((1..=9).map(address));
    gossip.publish([("orph".into(), number.to_string())]);
    lock(&network.0)
        .inboxes
        .insert(address(number), gossip.inbox.clone());
    tokio::spawn(supervisor);
    Peer {
        name,
        address: own,
        gossip,
        reports,
    }
}

/// Waits for a condition, for two minutes of the test's clock.
pub(super) async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_mins(2);
    while !condition() {
        assert!(Instant::now() < deadline, "this never happened: {what}");
        sleep(Duration::from_millis(5)).await;
    }
}
