//! Smooth weighted round robin, as in nginx.
//!
//! A target with weight 3 does not get three connections in a row: its turns are spread over the
//! cycle. The cycle is computed when weights change. Workers then share one atomic counter and need
//! no lock.

/// The order in which connections use the targets, as indexes into `weights`.
///
/// Index `i` occurs `weights[i] / gcd(weights)` times. The cycle is empty if all weights are 0. The
/// computation takes (length of the cycle) × (number of weights) steps.
pub(super) fn cycle(weights: &[u16]) -> Vec<usize> {
    let divisor = weights
        .iter()
        .copied()
        .map(i64::from)
        .fold(0, greatest_common_divisor);
    if divisor == 0 {
        return Vec::new();
    }
    let weights: Vec<i64> = weights
        .iter()
        .map(|weight| i64::from(*weight) / divisor)
        .collect();
    let length: i64 = weights.iter().sum();
    let mut credits = vec![0; weights.len()];
    (0..length)
        .map(|_| next(&weights, &mut credits, length))
        .collect()
}

/// Adds each weight to its credit, then chooses the highest credit and subtracts the sum of all
/// weights from it.
fn next(weights: &[i64], credits: &mut [i64], sum: i64) -> usize {
    let mut highest = 0;
    for index in 0..weights.len() {
        credits[index] += weights[index];
        // Of equal credits the first one wins, so equal weights follow the order of the
        // configuration.
        if credits[index] > credits[highest] {
            highest = index;
        }
    }
    credits[highest] -= sum;
    highest
}

fn greatest_common_divisor(a: i64, b: i64) -> i64 {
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
        assert_eq!(cycle(&[5, 1, 1]), [0, 0, 1, 0, 2, 0, 0]);
        assert_eq!(cycle(&[1, 2, 3]), [2, 1, 0, 2, 1, 2]);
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
            let divisor = weights.iter().copied().map(i64::from).fold(0, greatest_common_divisor);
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
