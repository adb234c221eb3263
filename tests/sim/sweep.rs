//! Runs many seeds.
//!
//! A seed changes its course with every change of the messages. So a fault that one has found gets
//! a script in `scenarios/`.
//!
//! * `cargo test --test sim` runs 1,000 seeds.
//! * `SIM_SEED=0x2a cargo test --test sim replay -- --nocapture` prints the trace of one seed.
//! * `SIM_SEEDS=1000000 cargo test --release --test sim sweep -- --nocapture` runs a million seeds.
//! * `SIM_FIRST=1000000` starts at that seed instead of 0.
//! * `SIM_RING_SEEDS=5000` runs that many seeds with `active = "all"`. With `SIM_SEED`, it replays
//!   such a seed. `SIM_GROUP_SEEDS` is the same for groups.

use std::sync::atomic::{AtomicUsize, Ordering};

use strum::VariantArray;

use chinthe_core::Cause;

use crate::run::{Outcome, Vips, moves_by_loss, run};
use crate::world::trace::Trace;

const SEEDS: u64 = 1000;

#[test]
fn sweep() {
    let seeds = from_environment("SIM_SEEDS").unwrap_or(SEEDS);
    let first = from_environment("SIM_FIRST").unwrap_or(0);
    let outcomes = on_all_processors(&(first..first + seeds).collect::<Vec<_>>(), |seed| {
        (*seed, run(*seed, Vips::Single, Trace::silent()))
    });
    let failures: Vec<&(u64, Outcome)> = outcomes
        .iter()
        .filter(|(_, o)| o.failure.is_some())
        .collect();
    // Two versions of the program with the same behaviour print the same number.
    let traces = outcomes
        .iter()
        .fold(0_u64, |all, (_, outcome)| all.rotate_left(7) ^ outcome.hash);
    println!(
        "{seeds} seeds: {} failed; traces {traces:#018x}",
        failures.len()
    );
    for (seed, outcome) in failures.iter().take(40) {
        let failure = outcome.failure.as_deref().unwrap_or_default();
        println!("seed {seed:#x} ({} nodes): {failure}\n", outcome.nodes);
    }
    let listed: Vec<String> = failures
        .iter()
        .map(|(seed, _)| format!("{seed:#x}"))
        .take(40)
        .collect();
    assert!(
        failures.is_empty(),
        "{} seeds failed: {}",
        failures.len(),
        listed.join(" ")
    );
    if seeds >= SEEDS {
        // A cause that never occurs is not tested. A lost guard alone moves no VIP, because the
        // next guard continues its holds. For the core, an interface without addresses is the same
        // as one that is down. Groups have their own test, and so has a VIP that
        // loses all its addresses. All simulated nodes have the same version, their gateways,
        // routes and listeners work, and no router spreads their clients.
        let exceptions = [
            Cause::GuardLost,
            Cause::WithoutAddress,
            Cause::AddressRefused,
            Cause::Group,
            Cause::AddressesReplaced,
            Cause::OtherVersion,
            Cause::GatewaySilent,
            Cause::NoDefaultRoute,
            Cause::NoListener,
            Cause::CheckFailed,
        ];
        for cause in Cause::VARIANTS
            .iter()
            .filter(|cause| !exceptions.contains(cause))
        {
            let occurs = outcomes
                .iter()
                .any(|(_, outcome)| outcome.causes.contains(cause.as_str()));
            assert!(occurs, "no transition has the cause {}", cause.as_str());
        }
    }
}

#[test]
fn the_vips_of_a_group_are_on_one_node_after_all_faults() {
    let mut has_followed = false;
    for seed in 0..from_environment("SIM_GROUP_SEEDS").unwrap_or(60) {
        let outcome = run(seed, Vips::Group, Trace::silent());
        assert_eq!(outcome.failure, None, "seed {seed:#x}");
        has_followed |= outcome.causes.contains(Cause::Group.as_str());
    }
    assert!(has_followed);
}

#[test]
fn the_nodes_that_serve_a_vip_are_one_ring_after_all_faults() {
    let seeds = 0..from_environment("SIM_RING_SEEDS").unwrap_or(200);
    let failures =
        seeds.filter_map(|seed| Some((seed, run(seed, Vips::AllActive, Trace::silent()).failure?)));
    let failures: Vec<String> = failures
        .map(|(seed, failure)| format!("seed {seed:#x}: {failure}"))
        .collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    for seed in [1, 2, 3] {
        let hash = run(seed, Vips::Single, Trace::silent()).hash;
        assert_eq!(run(seed, Vips::Single, Trace::readable()).hash, hash);
        assert_ne!(run(seed + 1, Vips::Single, Trace::silent()).hash, hash);
    }
}

#[test]
fn replay() {
    let Some(seed) = from_environment("SIM_SEED") else {
        return;
    };
    let vips = [
        ("SIM_RING_SEEDS", Vips::AllActive),
        ("SIM_GROUP_SEEDS", Vips::Group),
    ]
    .into_iter()
    .find(|(name, _)| from_environment(name).is_some());
    let vips = vips.map_or(Vips::Single, |(_, vips)| vips);
    let outcome = run(seed, vips, Trace::readable());
    let lines = from_environment("SIM_LINES").unwrap_or(100_000) as usize;
    let skipped = outcome.lines.len().saturating_sub(lines);
    outcome
        .lines
        .iter()
        .skip(skipped)
        .for_each(|line| println!("{line}"));
    if let Some(failure) = outcome.failure {
        panic!("{failure}");
    }
}

#[test]
fn packet_loss_up_to_20_percent_moves_no_vip() {
    let moved = |loss, runs| (0..runs).filter(|seed| moves_by_loss(*seed, loss)).count();
    assert_eq!(moved(200, 40), 0);
    for loss in [300, 400] {
        println!(
            "{} % packet loss: a VIP moved in {} of 20 clusters within 10 s",
            loss / 10,
            moved(loss, 20)
        );
    }
}

/// Does the work for each item, on all processors. Returns the results in the order of the items.
pub(crate) fn on_all_processors<T: Sync, R: Send>(
    items: &[T],
    work: impl Fn(&T) -> R + Sync,
) -> Vec<R> {
    let next = AtomicUsize::new(0);
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let do_some = || {
        let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        numbers
            .map_while(|number| Some((number, work(items.get(number)?))))
            .collect::<Vec<_>>()
    };
    let mut results: Vec<(usize, R)> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..processors).map(|_| scope.spawn(do_some)).collect();
        threads
            .into_iter()
            .flat_map(|thread| thread.join().expect("a run panicked"))
            .collect()
    });
    results.sort_by_key(|(number, _)| *number);
    results.into_iter().map(|(_, result)| result).collect()
}

/// A decimal or hexadecimal number from an environment variable.
pub(crate) fn from_environment(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    let number = match text.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16),
        None => text.parse(),
    };
    Some(number.unwrap_or_else(|_| panic!("{name} has to be a number, not {text:?}")))
}
