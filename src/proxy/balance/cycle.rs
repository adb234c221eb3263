//! Smooth weighted round robin.
//!
//! A target with weight 3 does not get three connections in a row: its turns are spread over the
//! cycle. The cycle is computed when weights change. Workers then share one atomic counter and need
//! no lock.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

/// The order in which connections use the targets, as indexes into `weights`.
///
/// Index `i` occurs `weights[i] / gcd(weights)` times. The cycle is empty if all weights are 0. The
/// control loop calls this, so it takes only (length of the cycle) × log(number of different
/// weights) steps.
///
/// Targets of equal weight form a *group*, whose turns they take in the order of the configuration.
/// The turns of each group are evenly spaced. If each target had its own spacing, the turns of
/// 1,000 equal ones would all fall together, and those of a heavy one in between.
pub(crate) fn cycle(weights: &[u16]) -> Vec<usize> {
    let divisor = weights.iter().copied().fold(0, greatest_common_divisor);
    let mut groups = BTreeMap::<u16, Vec<usize>>::new();
    for (index, weight) in weights
        .iter()
        .enumerate()
        .filter(|(_, weight)| **weight > 0)
    {
        groups.entry(weight / divisor).or_default().push(index);
    }
    let groups: Vec<_> = groups.into_iter().rev().collect();
    // The next turn of each group: its place in the cycle as a fraction of 2^32, the group, and the
    // number of the turn. Of equal places, the group with the highest weight comes first.
    let mut due: BinaryHeap<_> = (0..groups.len())
        .map(|group| Reverse((0, group, 0)))
        .collect();
    let mut cycle = Vec::new();
    while let Some(Reverse((_, group, turn))) = due.pop() {
        let (weight, targets) = &groups[group];
        cycle.push(targets[turn % targets.len()]);
        let turns = usize::from(*weight) * targets.len();
        let next = turn + 1;
        if next < turns {
            let place = ((next as u64) << 32) / turns as u64;
            due.push(Reverse((place, group, next)));
        }
    }
    cycle
}

fn greatest_common_divisor(a: u16, b: u16) -> u16 {
    if b == 0 {
        a
    } else {
        greatest_common_divisor(b, a % b)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn equal_weights_follow_the_order_of_the_configuration() {
        assert_eq!(cycle(&[7, 7, 7]), [0, 1, 2]);
    }

    #[test]
    fn the_turns_of_a_heavy_weight_are_spread_over_the_cycle() {
        assert_eq!(cycle(&[5, 1, 1]), [0, 1, 0, 0, 2, 0, 0]);
        assert_eq!(cycle(&[1, 2, 3]), [2, 1, 0, 2, 1, 2]);
    }

    #[test]
    fn a_heavy_target_is_spread_among_many_light_ones() {
        let mut weights = vec![1; 1000];
        weights[0] = 250;
        let cycle = cycle(&weights);
        let turns: Vec<usize> = (0..cycle.len()).filter(|turn| cycle[*turn] == 0).collect();
        assert!(
            turns
                .windows(2)
                .all(|pair| (4..=6).contains(&(pair[1] - pair[0])))
        );
    }

    /// With one pass over all targets for each turn, this would take ten billion steps.
    #[test]
    fn the_cycle_of_the_largest_service_has_all_turns() {
        let weights: Vec<u16> = (1..=250).cycle().take(10_000).collect();
        assert_eq!(cycle(&weights).len(), 1_255_000);
    }

    #[test]
    fn a_weight_of_zero_gets_no_turn() {
        assert_eq!(cycle(&[]), [0; 0]);
        assert_eq!(cycle(&[0, 0]), [0; 0]);
        assert_eq!(cycle(&[0, 256, 0]), [1]);
    }

    proptest! {
        #[test]
        fn the_number_of_turns_is_proportional_to_the_weight(
            weights in prop::collection::vec(0u16..=256, 0..12),
        ) {
            let cycle = cycle(&weights);
            let divisor = i64::from(weights.iter().copied().fold(0, greatest_common_divisor));
            for (index, weight) in weights.iter().enumerate() {
                let turns = cycle.iter().filter(|picked| **picked == index).count() as i64;
                prop_assert_eq!(turns * divisor, i64::from(*weight));
            }
        }

        #[test]
        fn no_target_is_ever_a_whole_turn_ahead_of_its_share(
            weights in prop::collection::vec(0u16..=256, 1..8),
        ) {
            let total: u64 = weights.iter().copied().map(u64::from).sum();
            let mut picked = vec![0u64; weights.len()];
            for (turn, index) in cycle(&weights).into_iter().enumerate() {
                picked[index] += 1;
                let share = (turn as u64 + 1) * u64::from(weights[index]);
                prop_assert!(picked[index] * total < share + total);
            }
        }

        #[test]
        fn of_two_targets_neither_is_ever_a_whole_turn_behind_its_share(a in 1u16..=256, b in 1u16..=256) {
            let total = i64::from(a) + i64::from(b);
            let mut picked = 0i64;
            for (turn, index) in cycle(&[a, b]).into_iter().enumerate() {
                picked += i64::from(index == 0);
                let share = (turn as i64 + 1) * i64::from(a);
                prop_assert!((picked * total - share).abs() < total);
            }
        }
    }
}
