//! Selects the seeds and the program. Each seed is a test of its own, so seeds run side by side.
//!
//! A test makes its choices with [`Random`](crate::support::random_numbers::Random).

use std::env;
use std::ops::RangeInclusive;
use std::time::Duration;

use chinthe_lab::Sandbox;

use crate::support::cluster::CHINTHE;
use crate::support::harness::{Outcome, Test};

/// The variable that replaces the fixed seeds: numbers and inclusive ranges, such as `7 100-399`.
const SEEDS: &str = "CHINTHE_GENERATED_SEEDS";

/// Enough for the test of age with 80 rounds.
const TIMEOUT: Duration = Duration::from_secs(1200);

/// A test that takes a seed.
pub(super) struct Generator {
    /// Its `module_path!()`. The test of the seed 7 is called `PATH::seed_7`.
    pub(super) path: &'static str,
    /// The seeds of `tests/run --long`.
    pub(super) fixed_seeds: &'static [u64],
    /// Those of them that are also in the quick run.
    pub(super) quick_seeds: &'static [u64],
    pub(super) body: fn(Sandbox, u64) -> Outcome,
}

impl Generator {
    /// One test for each selected seed.
    pub(super) fn tests(&self) -> Vec<Test> {
        let seeds = match env::var(SEEDS) {
            Ok(list) => list.split_whitespace().flat_map(parse_range).collect(),
            Err(_) => self.fixed_seeds.to_vec(),
        };
        let test = |seed| {
            let test = Test::seeded(self.path, self.body, seed).within(TIMEOUT);
            if self.quick_seeds.contains(&seed) {
                test
            } else {
                test.long()
            }
        };
        seeds.into_iter().map(test).collect()
    }
}

fn parse_range(word: &str) -> RangeInclusive<u64> {
    let (first, last) = word.split_once('-').unwrap_or((word, word));
    match (first.parse(), last.parse()) {
        (Ok(first), Ok(last)) if first <= last => first..=last,
        _ => panic!("{SEEDS} has `{word}`, expected a number or a range such as 100-399"),
    }
}

/// The program under test: the absolute path in `CHINTHE_PROGRAM`, or the program of this build.
pub(super) fn program() -> String {
    env::var("CHINTHE_PROGRAM").unwrap_or_else(|_| CHINTHE.into())
}

/// Whether known failures fail a test, too: `CHINTHE_STRICT=1`.
pub(super) fn is_strict() -> bool {
    env::var("CHINTHE_STRICT").is_ok_and(|value| value == "1")
}
