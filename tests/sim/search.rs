//! A complete search on the code that ships: every placement of one and of two faults in a start, a
//! takeover and a planned move.
//!
//! A run without faults lists the [steps](crate::steps). Each fault that is possible at a step
//! gives another run, with other steps after it, and each of those gets the second fault. Every run
//! has to keep the invariants, and to end with the right holder.
//!
//! `cargo sim search -- --include-ignored --nocapture` prints the numbers of runs.

use std::time::Duration;

use chinthe_core::timing::claim_duration;

use crate::converged::converged;
use crate::sweep::{from_environment, on_all_processors};
use crate::takeover::cluster_with;
use crate::world::World;
use crate::world::faults::Fault;
use crate::world::machine::{Common, Node};
use crate::world::steps::{Effect, Place, Step, Trigger};
use crate::world::trace::Trace;

/// Longer than the silence of a holder, and shorter than the first half of a claim.
const SHORT_PAUSE: Duration = Duration::from_millis(170);
/// Longer than a hold, a grant and a claim.
const LONG_PAUSE: Duration = claim_duration(1).saturating_add(Duration::from_millis(100));
/// How long a cluster may need after the last fault.
const RECOVERY: Duration = Duration::from_secs(6);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Situation {
    Start,
    Takeover,
    PlannedMove,
}

/// A cluster at the moment at which the situation begins.
fn begin(situation: Situation, nodes: usize, majority: bool) -> World {
    let common = Common {
        majority,
        fenced: true,
        ..Common::plain(Duration::from_millis(100))
    };
    let mut world = if situation == Situation::Start {
        let settings: Vec<Node> = (0..nodes)
            .map(|index| Node::plain(200 - index as u8))
            .collect();
        World::new(1, &settings, &common, &vec![0; nodes], Trace::silent())
    } else {
        cluster_with(nodes, 1, &common)
    };
    let faults = match situation {
        Situation::Start => (0..nodes).map(Fault::Start).collect(),
        Situation::Takeover => vec![Fault::PowerOff(0)],
        Situation::PlannedMove => {
            vec![
                Fault::Configure {
                    machine: 0,
                    node: Node::plain(1),
                    config: 0,
                },
                Fault::Reload(0),
            ]
        }
    };
    world.traps.steps = Some(Vec::new());
    for fault in faults {
        world.schedule_fault(fault);
    }
    world
}

/// Runs until the cluster has the right holder, or none if it can't have one. Returns the steps.
fn run(start: &World, faults: &[(usize, Effect)]) -> Result<Vec<Step>, String> {
    let mut world = start.clone();
    world.traps.set = faults
        .iter()
        .map(|(number, effect)| (Trigger::Number(*number), *effect))
        .collect();
    // The lost holder is noticed within this time.
    world.run_to(world.now + Duration::from_millis(200));
    let result = loop {
        world.run_to(world.now + Duration::from_millis(50));
        let result = converged(&world);
        let is_over = result.is_ok() && world.now > world.last_trap_ends_at;
        if is_over || world.now > world.last_trap_ends_at.max(start.now) + RECOVERY {
            break result;
        }
    };
    let steps = world.traps.steps.take().unwrap_or_default();
    let error = world
        .invariants
        .violations
        .first()
        .map(|(_, text)| text.clone())
        .or(result.err());
    let placed = faults
        .iter()
        .map(|(number, effect)| (number, effect, steps.get(*number)));
    error.map_or(Ok(steps.clone()), |error| {
        Err(format!("{error}, after {:?}", placed.collect::<Vec<_>>()))
    })
}

fn effects_at(step: Step) -> &'static [Effect] {
    match (step.place, step.what) {
        (Place::Packet(_), _) => &[Effect::Lose],
        // A crash during the sleep is the same as one before the next step.
        (Place::Daemon, "sleep") => &[Effect::Pause(SHORT_PAUSE), Effect::Freeze(LONG_PAUSE)],
        (Place::Daemon, _) => &[Effect::Pause(LONG_PAUSE), Effect::Crash, Effect::Restart],
        (Place::Guard, _) => &[Effect::Freeze(LONG_PAUSE), Effect::Crash],
    }
}

/// Every fault at every step from `first` on.
fn placements(steps: &[Step], first: usize) -> Vec<(usize, Effect)> {
    let steps = steps.iter().enumerate().skip(first);
    steps
        .flat_map(|(number, step)| {
            effects_at(*step)
                .iter()
                .map(move |effect| (number, *effect))
        })
        .collect()
}

/// Leaves out the middle of a long series of equal steps, such as probes or repeated requests. The
/// first one stays, and the last three.
fn without_repetitions(
    mut placements: Vec<(usize, Effect)>,
    steps: &[Step],
) -> Vec<(usize, Effect)> {
    let count = |part: &[Step], step: Step| part.iter().filter(|other| **other == step).count();
    placements.retain(|(number, _)| {
        count(&steps[..*number], steps[*number]) == 0
            || count(&steps[*number..], steps[*number]) <= 3
    });
    placements
}

/// Calls `search` for each cluster and situation. It returns the results of its runs.
fn search_all(faults: &str, search: impl Fn(&(Situation, usize, bool)) -> Vec<Result<(), String>>) {
    let mut runs = 0;
    let mut failures = Vec::new();
    for situation in [
        Situation::Start,
        Situation::Takeover,
        Situation::PlannedMove,
    ] {
        for (nodes, majority) in [(2, false), (2, true), (3, false), (3, true)] {
            let results = search(&(situation, nodes, majority));
            println!(
                "{situation:?}, {nodes} nodes, majority: {majority}: {} runs",
                results.len()
            );
            runs += results.len();
            failures.extend(
                results
                    .into_iter()
                    .filter_map(Result::err)
                    .map(|error| format!("{situation:?}, {nodes}, {majority}: {error}")),
            );
        }
    }
    println!("{runs} runs with {faults}, {} failed", failures.len());
    assert!(
        failures.is_empty(),
        "{}",
        failures[..failures.len().min(30)].join("\n")
    );
}

#[test]
fn one_fault_at_any_step_breaks_no_promise() {
    search_all("one fault", |&(situation, nodes, majority)| {
        let start = begin(situation, nodes, majority);
        let steps = run(&start, &[]).expect("there is no fault");
        on_all_processors(&placements(&steps, 0), |fault| {
            run(&start, &[*fault]).map(drop)
        })
    });
}

#[test]
#[ignore = "it takes minutes: tests/run --search"]
fn two_faults_at_any_steps_break_no_promise() {
    let stride = from_environment("SIM_SEARCH_STRIDE").unwrap_or(1) as usize;
    search_all("two faults", |&(situation, nodes, majority)| {
        let start = begin(situation, nodes, majority);
        let steps = run(&start, &[]).expect("there is no fault");
        let firsts = without_repetitions(placements(&steps, 0), &steps);
        let firsts: Vec<_> = firsts.into_iter().step_by(stride).collect();
        let results = on_all_processors(&firsts, |first| {
            let steps = run(&start, &[*first]).unwrap_or_default();
            let seconds = without_repetitions(placements(&steps, first.0 + 1), &steps);
            seconds
                .into_iter()
                .map(|second| run(&start, &[*first, second]).map(drop))
                .collect::<Vec<_>>()
        });
        results.into_iter().flatten().collect()
    });
}
