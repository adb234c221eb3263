//! A generator for the policy: which node holds a VIP during half an hour of faults that last,
//! repeat, and are repaired on only some nodes.
//!
//! For each seed `setup` draws a configuration, and `story` the faults and commands. In some seeds
//! backends fail by `chance`. `cluster`
//! plays them on real cores, and records the `facts` of the simulated world. `evidence` derives
//! what nodes can have measured, and `oracle` checks the holders against that. These two read no
//! state of a core.
//!
//! * `SIM_POLICY_SEEDS=20000 cargo test --release --test sim policy::` runs that many seeds.
//! * `SIM_FIRST=42` starts at that seed instead of 0.
//! * `SIM_LINES=100` prints that many lines of the timeline before a finding.

mod chance;
mod cluster;
mod evidence;
mod examples;
mod facts;
mod oracle;
mod setup;
mod story;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use chinthe_core::Time;

use self::cluster::Cluster;
use self::facts::Record;
use self::setup::Setup;
use self::story::Step;
use crate::sweep::{from_environment, on_all_processors};
use crate::world::random::Random;

const SEEDS: u64 = 40;
/// How many findings are printed with their timelines.
const DETAILED_FINDINGS: usize = 3;

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

const fn milliseconds(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// The result of one seed.
struct Outcome {
    /// A hash of all moves and their times.
    checksum: u64,
    /// The first finding, and the set-up with the timeline that leads to it.
    finding: Option<(String, String)>,
}

/// Plays a seed in a world that has chance, ineligible nodes and unequal delays, too.
fn run(seed: u64) -> Outcome {
    let mut random = Random::new(seed);
    let mut setup = Setup::draw(&mut random);
    setup.draw_irregularities(&mut random);
    let mut story = story::draw(&setup, &mut random);
    story::add_irregularities(&mut story, &setup, &mut random);
    // With numbers of its own, so that a story without such a loss is the same as before there was one.
    story::add_lasting_loss(&mut story, &setup, &mut Random::new(!seed));
    play(seed, &setup, story, random)
}

/// Plays a seed in a world without those.
fn run_regular(seed: u64) -> Outcome {
    let mut random = Random::new(seed);
    let setup = Setup::draw(&mut random);
    let story = story::draw(&setup, &mut random);
    play(seed, &setup, story, random)
}

fn play(seed: u64, setup: &Setup, story: Vec<(Time, Step)>, random: Random) -> Outcome {
    let record = Cluster::new(setup, random).play(story);
    let mut hasher = DefaultHasher::new();
    for (at, text) in &record.timeline {
        (at.as_nanos(), text).hash(&mut hasher);
    }
    Outcome {
        checksum: hasher.finish(),
        finding: describe_first_finding(seed, setup, &record),
    }
}

fn describe_first_finding(seed: u64, setup: &Setup, record: &Record) -> Option<(String, String)> {
    let (at, finding) = oracle::first_finding(setup, record)?;
    let end = record.timeline.partition_point(|(time, _)| *time <= at);
    let length = from_environment("SIM_LINES").unwrap_or(16) as usize;
    let lines = record.timeline[end.saturating_sub(length)..end].iter();
    let timeline: String = lines
        .map(|(at, text)| format!("  {at:?} {text}\n"))
        .collect();
    let summary = format!("seed {seed} at {at:?}: {finding}");
    Some((summary, format!("{setup}{timeline}{}", record.facts_at(at))))
}

#[test]
fn the_seeds_of_earlier_findings_pass() {
    for seed in [466, 1904, 2103, 5614, 7378, 9119, 9129, 14485, 14928] {
        assert_eq!(run_regular(seed).finding, None);
    }
    assert_eq!(run(100_482).finding, None);
}

#[test]
fn the_right_node_holds_each_vip_through_half_an_hour_of_faults() {
    let count = from_environment("SIM_POLICY_SEEDS").unwrap_or(SEEDS);
    let first = from_environment("SIM_FIRST").unwrap_or(0);
    let seeds: Vec<u64> = (first..first + count).collect();
    let results = on_all_processors(&seeds, |seed| run(*seed));
    // Two versions of the program with the same behaviour print the same number.
    let checksums = results.iter().map(|outcome| outcome.checksum);
    let traces = checksums.fold(0_u64, |all, checksum| all.rotate_left(7) ^ checksum);
    println!("{count} seeds of the policy: traces {traces:#018x}");
    let findings = results.into_iter().filter_map(|outcome| outcome.finding);
    let (at_onset, findings): (Vec<_>, Vec<_>) =
        findings.partition(|(summary, _)| summary.contains(oracle::ONSET));
    for (summary, _) in &at_onset {
        println!("{summary}");
    }
    for (index, (summary, details)) in findings.iter().enumerate() {
        println!("{summary}");
        if index < DETAILED_FINDINGS {
            println!("{details}");
        }
    }
    assert!(
        findings.is_empty(),
        "{} of {count} seeds failed",
        findings.len()
    );
    // Chance can't be ruled out when a shared fault begins.
    assert!(
        at_onset.len() as u64 <= count.div_ceil(100),
        "in {} of {count} seeds a VIP moves when backends become unreliable",
        at_onset.len()
    );
}
