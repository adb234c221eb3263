//! The table of gaps in `src/election/PROTOCOL.md`, and the time of P4. Each run ends with one more
//! fault of the holder, in a cluster that has converged. Another node has to answer in time.

use std::time::Duration;

use chinthe_core::ProbeMethod;
use chinthe_core::timing::claim_duration;

use crate::converged::candidates;
use crate::takeover::STEP;
use crate::world::World;
use crate::world::faults::Fault;
use crate::world::machine::Common;
use crate::world::random::Random;

/// What the table leaves out: the round trips, and the work of guard and kernel.
const ROUND_TRIPS: Duration = Duration::from_millis(20);
/// From the end of the old grants to the new hold: the next request, and the last probes.
const VOTE: Duration = Duration::from_millis(50);
/// The pause after a probe that a hung holder's kernel has still answered.
const AFTER_REPLY: Duration = Duration::from_millis(10);

/// A row of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Row {
    Stop,
    Crash,
    PowerOff,
    /// The holder's packets are lost.
    Mute,
    /// The holder receives nothing.
    Deaf,
    Hang,
    /// P4: a power-off while some directions between the nodes stay broken.
    LastingCuts,
}

impl Row {
    const ALL: [Self; 7] = [
        Self::Stop,
        Self::Crash,
        Self::PowerOff,
        Self::Mute,
        Self::Deaf,
        Self::Hang,
        Self::LastingCuts,
    ];

    /// The longest time until another node answers.
    pub(crate) fn limit(self, common: &Common) -> Duration {
        let timing = common.timing();
        let probes = timing.probe_interval() * 10;
        let has_probes = common.probe_method == ProbeMethod::Arp;
        let mut silence = common.dead_interval.unwrap_or(timing.interval * 3 / 2) + probes;
        if !has_probes {
            silence += timing.max_stale_address_time();
        }
        let votes = if common.majority {
            timing.vote_validity() + VOTE
        } else {
            Duration::ZERO
        };
        match self {
            Self::Stop | Self::Crash => timing.probe_interval() * 2,
            Self::PowerOff | Self::Mute | Self::Deaf => silence.max(votes),
            Self::Hang if common.fenced => silence
                .max(votes)
                .max(timing.fence_open_time() + AFTER_REPLY + probes),
            Self::Hang => silence.max(votes).max(timing.max_stale_address_time()),
            Self::LastingCuts => silence + votes * 2 + claim_duration(common.vips),
        }
    }

    fn faults(self, holder: usize, machines: usize) -> Vec<Fault> {
        let cut = |from, to| Fault::Cut {
            from,
            to,
            cut: true,
        };
        let machine = holder;
        match self {
            Self::Stop => vec![Fault::Terminate(holder)],
            Self::Crash => vec![Fault::Kill {
                machine,
                daemon: true,
                guard: false,
            }],
            Self::PowerOff | Self::LastingCuts => vec![Fault::PowerOff(holder)],
            Self::Mute => (0..machines).map(|other| cut(holder, other)).collect(),
            Self::Deaf => (0..machines).map(|other| cut(other, holder)).collect(),
            Self::Hang => vec![Fault::Stop {
                machine,
                daemon: true,
                guard: true,
            }],
        }
    }
}

/// Lets the holder of the first VIP fail, and checks the gap if another node can take the VIP.
pub(crate) fn check_gap(world: &mut World, random: &mut Random) -> Result<(), String> {
    let machines = world.machines.len();
    let row = random.pick(&Row::ALL);
    // Without a majority, a holder that receives nothing is replaced by the policy, not by a rule.
    if row == Row::Deaf && !world.common.majority || world.has_lost_fence {
        return Ok(());
    }
    // The attacker's copies would pass the cuts.
    world.attacker.copied = 0;
    let mut wait = random.up_to(world.common.interval);
    if row == Row::LastingCuts {
        for _ in 0..=random.below(machines) {
            let (from, to) = (random.below(machines), random.below(machines));
            world.inject(&Fault::Cut {
                from,
                to,
                cut: true,
            });
        }
        wait = random.up_to(world.timing.vote_validity() * 2);
    }
    world.run_to(world.now + wait);
    let holder = (0..machines).find(|index| world.machines[*index].answers(0));
    let Some(holder) = holder.filter(|holder| has_successor(world, *holder)) else {
        return Ok(());
    };
    let is_resignation_outdated = row == Row::Stop && has_higher_term_than(world, holder);
    let timed_row = if is_resignation_outdated {
        Row::PowerOff
    } else {
        row
    };
    // A clock can be 3 % slow.
    let limit = (timed_row.limit(&world.common) + time_for_loss(world)) * 104 / 100 + ROUND_TRIPS;
    let began_at = world.now;
    for fault in row.faults(holder, machines) {
        world.inject(&fault);
    }
    while !(0..machines).any(|index| index != holder && world.machines[index].answers(0)) {
        if world.now.since(began_at) > limit {
            return Err(format!(
                "no holder {limit:?} after {row:?} of n{} at {began_at:?}",
                holder + 1
            ));
        }
        world.run_to(world.now + STEP);
    }
    Ok(())
}

/// Whether another node stays eligible without the holder, and exchanges messages with a majority.
fn has_successor(world: &World, holder: usize) -> bool {
    let machines = world.machines.len();
    let runs = |index: &usize| *index != holder && world.machines[*index].daemon_runs();
    let has_majority = |index: usize| {
        let voters = (0..machines).filter(runs);
        voters
            .filter(|voter| world.network.connects(index, *voter))
            .count()
            > machines / 2
    };
    // A node that loses its last peer, and lacks backends or neighbours, counts itself as isolated.
    let reaches_all = world
        .machines
        .iter()
        .all(|machine| machine.reaches_neighbours && !machine.reaches.contains(&false));
    let mut others = candidates(world, 0)
        .into_iter()
        .map(|(index, _)| index)
        .filter(runs);
    reaches_all
        && !world.backends.contains(&false)
        && others.any(|index| !world.common.majority || has_majority(index))
}

/// Whether the loser of a conflict has left a higher term behind. The holder advertises that term
/// after its release, and a resignation that this advertisement overtakes counts as an old one.
fn has_higher_term_than(world: &World, holder: usize) -> bool {
    let term = |index: usize| {
        let daemon = world.machines[index].daemon.as_ref();
        daemon.map(|daemon| daemon.core.vips()[0].term())
    };
    (0..world.machines.len()).any(|index| term(index) > term(holder))
}

/// R4: each 2 % of the packet loss that a node has measured add a probe.
fn time_for_loss(world: &World) -> Duration {
    let losses = world
        .machines
        .iter()
        .enumerate()
        .filter_map(|(index, machine)| {
            Some(
                machine
                    .daemon
                    .as_ref()?
                    .core
                    .members()
                    .packet_loss(world.local(index)),
            )
        });
    (world.timing.probe_interval() + STEP) * (losses.max().unwrap_or(0) / 20)
}

#[test]
fn the_protocol_states_the_limits_that_the_runs_check() {
    let protocol = include_str!("../../src/election/PROTOCOL.md");
    for (row, fault) in [
        (Row::Stop, "| hand-over, stop, crash of the daemon |"),
        (Row::Crash, "| hand-over, stop, crash of the daemon |"),
        (Row::PowerOff, "| power-off, cable,"),
        (Row::Mute, "| power-off, cable,"),
        (Row::Hang, "| daemon and guard hang |"),
        (
            Row::LastingCuts,
            "| power-off while other directions are broken",
        ),
    ] {
        let line = protocol
            .lines()
            .find(|line| line.starts_with(fault))
            .expect(fault);
        for (cell, majority) in line.split(" | ").skip(1).zip([false, true]) {
            let limit = format!("{} ms", row.limit(&Common::defaults(majority)).as_millis());
            assert!(cell.contains(&limit), "`{cell}` should have {limit}");
        }
    }
}
