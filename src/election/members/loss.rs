//! Packet loss between two nodes.
//!
//! Members number the advertisements that they broadcast. A number that never arrives is a loss.
//! Silence is not: the member may be dead, and the higher the assumed loss, the later its death
//! would be detected.

use serde::{Deserialize, Serialize};

/// The number of a member's latest advertisements over which packet loss is measured.
const LONG_WINDOW: u32 = 128;
/// Packet loss is also measured over only this many of a member's latest advertisements, because it
/// can begin suddenly.
const SHORT_WINDOW: u32 = 16;
/// A gap of more than this many advertisements in a member's sequence is an outage, and is not
/// counted as packet loss.
const OUTAGE: u64 = 16;
/// The highest packet loss that is assumed, per mille. The number of ARP or ND probes before a
/// takeover grows with the loss, so this limits that number.
pub(super) const MAX_LOSS: u32 = 500;

/// A measurement of the packet loss from one member: which of the latest advertisements that it has
/// sent to all nodes have arrived here.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PacketLossWindow {
    latest: u64,
    /// A bitmap in which bit n is set if the advertisement with sequence number `latest - n` has
    /// arrived.
    arrived: u128,
    /// How many bits of `arrived` are valid.
    count: u32,
}

impl PacketLossWindow {
    /// Records that the member's advertisement with this sequence number has arrived, even if it is
    /// late or repeated.
    pub(super) fn record_sequence_number(&mut self, number: u64) {
        if number <= self.latest {
            let behind = self.latest - number;
            if behind < u64::from(LONG_WINDOW) {
                self.arrived |= 1 << behind;
            }
            return;
        }
        let ahead = number - self.latest;
        if self.count == 0 || ahead > OUTAGE {
            *self = Self {
                latest: number,
                arrived: 1,
                count: 1,
            };
        } else {
            let count = (self.count + ahead as u32).min(LONG_WINDOW);
            *self = Self {
                latest: number,
                arrived: self.arrived << ahead | 1,
                count,
            };
        }
    }

    /// Whether the member has sent enough advertisements to measure the packet loss from it.
    pub(super) fn has_enough_samples(&self) -> bool {
        self.count >= SHORT_WINDOW
    }

    /// The packet loss from the member to this node, per mille.
    pub(super) fn per_mille(&self) -> u32 {
        if self.has_enough_samples() && self.arrived.trailing_ones() >= self.count {
            // Nothing was lost. This is the usual case, so skip the divisions.
            return 0;
        }
        if self.has_enough_samples() {
            self.count_lost_among_latest(SHORT_WINDOW) * 1000 / SHORT_WINDOW
        } else {
            // There are too few broadcasts for a measurement, and a few that have arrived don't
            // prove that all do. So estimate the loss with Laplace's rule of succession.
            (self.count_lost_among_latest(self.count) + 1) * 1000 / (self.count + 2)
        }
        .max(self.count_lost_among_latest(LONG_WINDOW) * 1000 / self.count.max(SHORT_WINDOW))
    }

    /// How many of the member's `latest` most recent advertisements have not arrived.
    fn count_lost_among_latest(&self, latest: u32) -> u32 {
        let count = self.count.min(latest);
        let mask = if count == LONG_WINDOW {
            u128::MAX
        } else {
            (1 << count) - 1
        };
        count - (self.arrived & mask).count_ones()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measured_loss(numbers: impl Iterator<Item = u64>) -> u32 {
        let mut losses = PacketLossWindow::default();
        numbers.for_each(|number| losses.record_sequence_number(number));
        losses.per_mille()
    }

    #[test]
    fn missing_numbers_count_as_loss() {
        assert_eq!(measured_loss(1..=1000), 0);
        assert_eq!(measured_loss((1..=1000).filter(|n| n % 4 != 0)), 250);
        assert_eq!(measured_loss(std::iter::empty()), 500);
    }

    #[test]
    fn loss_that_begins_suddenly_shows_after_a_few_broadcasts() {
        let loss = measured_loss((1..=1010).filter(|n| *n <= 1000 || n % 2 == 0));
        assert!((250..=400).contains(&loss), "{loss}");
    }

    #[test]
    fn late_and_repeated_broadcasts_are_not_lost() {
        let reordered = (1..=200).flat_map(|n| {
            if n % 2 == 0 {
                [n, n - 1]
            } else {
                [n.max(2) - 1; 2]
            }
        });
        assert_eq!(measured_loss(reordered), 0);
    }

    #[test]
    fn an_outage_is_not_counted_as_loss() {
        assert_eq!(measured_loss((1..=100).chain(500..=600)), 0);
    }

    #[test]
    fn a_few_broadcasts_that_have_arrived_do_not_prove_that_all_do() {
        assert_eq!(
            [1, 8, 15, 16].map(|count| measured_loss(1..=count)),
            [333, 100, 58, 0]
        );
        assert_eq!(measured_loss([1, 3, 4].into_iter()), 333);
    }
}
