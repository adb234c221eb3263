//! The network between machines and clients: which stations reach each other, and what happens to a
//! packet.
//!
//! Stations are numbered: first the machines, then the clients.

use std::collections::BTreeMap;
use std::time::Duration;

use chinthe_core::Time;

use crate::world::random::Random;

/// How well the network transports packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Quality {
    /// Lost packets, per mille.
    pub(crate) loss: u32,
    /// Packets that arrive twice, per mille.
    pub(crate) duplicates: u32,
    /// Packets that later ones overtake, per mille.
    pub(crate) reordered: u32,
    /// The shortest time from one station to another.
    pub(crate) delay: Duration,
    /// The largest additional time.
    pub(crate) jitter: Duration,
}

impl Quality {
    /// A network without faults.
    pub(crate) const PERFECT: Self = Self {
        loss: 0,
        duplicates: 0,
        reordered: 0,
        delay: Duration::from_micros(150),
        jitter: Duration::from_micros(100),
    };
}

/// The largest additional delay of a packet that is overtaken.
const REORDER_DELAY: Duration = Duration::from_millis(60);

/// The connections between all stations.
#[derive(Debug, Clone)]
pub(crate) struct Network {
    pub(crate) quality: Quality,
    pub(crate) stations: usize,
    /// `cut[from * stations + to]`: no packet gets from one to the other.
    cut: Vec<bool>,
    /// Since when packets pass in both directions, for each pair.
    connected_since: Vec<Time>,
    /// Firewalls on the machines drop the messages of other nodes. ARP passes.
    pub(crate) drops_messages: bool,
    /// The machine whose firewall drops all unicast messages to it. Beacons pass.
    pub(crate) closed_port: Option<usize>,
    /// When all its faults ended.
    pub(crate) healed_at: Time,
}

impl Network {
    pub(crate) fn new(stations: usize) -> Self {
        Self {
            quality: Quality::PERFECT,
            stations,
            cut: vec![false; stations * stations],
            connected_since: vec![Time::ZERO; stations * stations],
            drops_messages: false,
            closed_port: None,
            healed_at: Time::ZERO,
        }
    }

    fn passes(&self, from: usize, to: usize) -> bool {
        !self.cut[from * self.stations + to]
    }

    /// Whether packets pass in both directions.
    pub(crate) fn connects(&self, a: usize, b: usize) -> bool {
        self.passes(a, b) && self.passes(b, a)
    }

    /// Since when packets pass in both directions.
    pub(crate) fn connected_since(&self, a: usize, b: usize) -> Time {
        self.connected_since[a * self.stations + b]
    }

    /// Cuts or restores the direction from one station to another.
    pub(crate) fn set_cut(&mut self, from: usize, to: usize, cut: bool, now: Time) {
        if from == to {
            return;
        }
        let was_connected = self.connects(from, to);
        self.cut[from * self.stations + to] = cut;
        if !was_connected && self.connects(from, to) {
            self.connected_since[from * self.stations + to] = now;
            self.connected_since[to * self.stations + from] = now;
        }
    }

    /// Connects only the stations of the same group.
    pub(crate) fn partition(&mut self, groups: &[u8], now: Time) {
        for from in 0..self.stations {
            for to in 0..self.stations {
                self.set_cut(from, to, groups[from] != groups[to], now);
            }
        }
    }

    /// Connects all stations.
    pub(crate) fn heal(&mut self, now: Time) {
        self.partition(&vec![0; self.stations], now);
    }

    /// The delays after which a packet arrives: none if it is lost, two if it is duplicated.
    pub(crate) fn transport(
        &self,
        from: usize,
        to: usize,
        random: &mut Random,
    ) -> [Option<Duration>; 2] {
        if !self.passes(from, to) || random.per_mille(self.quality.loss) {
            return [None, None];
        }
        let mut delay = || {
            let reordered = random.per_mille(self.quality.reordered);
            let extra = if reordered {
                REORDER_DELAY
            } else {
                Duration::ZERO
            };
            self.quality.delay + random.up_to(self.quality.jitter + extra)
        };
        let first = delay();
        let second = delay();
        [
            Some(first),
            random.per_mille(self.quality.duplicates).then_some(second),
        ]
    }
}

/// Datagrams with a counter this far behind the latest one are refused.
const REPLAY_WINDOW: u64 = 128;

/// A node's replay protection: it accepts every datagram once, and only from a sender's proven
/// incarnation.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReplayFilter {
    senders: BTreeMap<usize, Sender>,
}

#[derive(Debug, Clone)]
struct Sender {
    incarnation: u64,
    guard: u64,
    highest: u64,
    /// Bit n: the datagram with counter `highest - n` has arrived.
    seen: u128,
}

/// The decision on a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Accepted,
    /// The sender has to prove first that this is its current incarnation.
    Unproven,
    Refused,
}

impl ReplayFilter {
    pub(crate) fn check(&mut self, from: usize, incarnation: u64, counter: u64) -> Verdict {
        let Some(sender) = self
            .senders
            .get_mut(&from)
            .filter(|s| s.incarnation == incarnation)
        else {
            return Verdict::Unproven;
        };
        if counter > sender.highest {
            let ahead = counter - sender.highest;
            sender.seen = if ahead < REPLAY_WINDOW {
                sender.seen << ahead | 1
            } else {
                1
            };
            sender.highest = counter;
            return Verdict::Accepted;
        }
        let behind = sender.highest - counter;
        if behind >= REPLAY_WINDOW || sender.seen >> behind & 1 == 1 {
            return Verdict::Refused;
        }
        sender.seen |= 1 << behind;
        Verdict::Accepted
    }

    /// Records that a sender has answered a challenge. Returns whether the incarnation is new.
    /// Everything that was sent before the proof can be a recording.
    pub(crate) fn record_proof(&mut self, from: usize, incarnation: u64, counter: u64) -> bool {
        if self
            .senders
            .get(&from)
            .is_some_and(|sender| sender.incarnation >= incarnation)
        {
            return false;
        }
        self.senders.insert(
            from,
            Sender {
                incarnation,
                guard: 0,
                highest: counter,
                seen: u128::MAX,
            },
        );
        true
    }

    /// Records the guard that a member's advertisement names.
    pub(crate) fn record_guard(&mut self, from: usize, guard: u64) {
        if let Some(sender) = self.senders.get_mut(&from) {
            sender.guard = guard;
        }
    }

    /// Whether a guard may resign on behalf of a member.
    pub(crate) fn accepts_guard(&self, from: usize, guard: u64) -> bool {
        self.senders
            .get(&from)
            .is_some_and(|sender| sender.guard == guard)
    }
}
