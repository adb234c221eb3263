//! One run: draws a cluster and its faults from a seed, injects the faults, heals them, and checks
//! the result.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::time::Duration;

use chinthe_core::{Placement, ProbeMethod};

use crate::converged::{converged, has_one_sided_loss_of_backends, may_be_backed_off};
use crate::gaps::check_gap;
use crate::world::World;
use crate::world::faults::{CLOCK_DIFFERENCE, Fault, Faults};
use crate::world::machine::{Common, Listens, Node};
use crate::world::random::Random;
use crate::world::trace::Trace;

/// The kind of the VIPs in a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Vips {
    Single,
    /// The VIPs are one group.
    Group,
    /// All nodes serve the VIPs.
    AllActive,
}

/// The result of a run.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) nodes: usize,
    pub(crate) hash: u64,
    /// The causes of all transitions.
    pub(crate) causes: BTreeSet<&'static str>,
    /// What went wrong, with the cluster and its faults.
    pub(crate) failure: Option<String>,
    /// The readable trace, if it was requested.
    pub(crate) lines: Vec<String>,
}

/// The time from the start until all nodes are ready and the first election is over.
const WARM_UP: Duration = Duration::from_millis(2500);
/// The time for readiness (one second for a single node), a claim and a start.
const SETTLE_TIME: Duration = Duration::from_millis(2500);
/// How long a node is no candidate after another program has removed its address repeatedly.
const HOLD_DOWN: Duration = Duration::from_secs(32);
/// How long a starting node waits for the cluster's state.
const SYNC_TIME: Duration = Duration::from_secs(2);
/// How long a holder can need to compare its backends with those of the other nodes.
const REACH_DELAY: Duration = Duration::from_secs(3);
/// The additional time for each further VIP that moves.
const MOVE_TIME: Duration = Duration::from_millis(200);
/// The time until all clients send to the holder.
const CLIENT_TIME: Duration = Duration::from_secs(2);
/// Nothing may move for this long at the end. Most runs check a shorter time.
const QUIET_TIME: Duration = Duration::from_secs(30);
const SHORT_QUIET_TIME: Duration = Duration::from_secs(2);

/// What is drawn from one seed.
struct Scenario {
    seed: u64,
    common: Common,
    nodes: Vec<Node>,
    faults: Faults,
    wall_clocks_ahead: Vec<i64>,
}

impl Scenario {
    /// `random` also provides the numbers for the run itself.
    fn draw(seed: u64, vips: Vips, random: &mut Random) -> Self {
        let (mut common, nodes) = draw_cluster(random);
        common.majority = random.below(3) == 0;
        common.fenced = random.below(4) > 0;
        common.probe_method = if random.below(8) == 0 {
            ProbeMethod::Timeout
        } else {
            ProbeMethod::Arp
        };
        common.hang_timeout =
            Duration::from_millis(random.pick(&[100, 250, 250, 1000, 2000, 2000]));
        let allows_wait = common.hang_timeout >= common.interval * 3 / 2;
        common.dead_interval = (seed % 5 == 2 && allows_wait).then_some(common.hang_timeout);
        common.drain_time = Duration::from_secs(random.pick(&[0, 1, 3]));
        common.crowd = random.pick(&[1, 2, 4, usize::MAX]);
        common.one_seed = random.below(3) == 0;
        common.watches_neighbours = random.below(3) == 0;
        common.path_checks =
            random.pick(&[None, None, Some(Listens::Everywhere), Some(Listens::OnVips)]);
        draw_gossip_features(random, nodes.len(), &mut common);
        if vips == Vips::Group {
            common.grouped = true;
            common.vips = common.vips.max(2);
            common.placement = Placement::Address;
        }
        common.versions_differ = seed % 7 == 3;
        common.has_one_writer = seed & 1 == 1;
        common.is_all_active = vips == Vips::AllActive;

        let mut faults = Faults::draw(random, &nodes, &common);
        faults.add_reloads(random, &nodes);
        faults.add_upgrades(random, nodes.len());
        let difference = random.pick(&[Duration::ZERO, CLOCK_DIFFERENCE / 10, CLOCK_DIFFERENCE]);
        let wall_clocks_ahead = nodes
            .iter()
            .map(|_| random.up_to(difference).as_millis() as i64)
            .collect();
        if common.gossip.is_some() {
            faults.add_gossip_faults(random, &nodes, &common);
        }
        if common.watches_neighbours {
            faults.add_dead_ports(random, nodes.len());
        }
        if common.path_checks.is_some() {
            faults.add_path_faults(random, nodes.len());
        }
        if random.coin() {
            common.addresses =
                random.pick(&[1, 1, 1, chinthe_config::MAX_VIP_ADDRESSES / common.vips]);
            faults.add_guard_faults(random, &nodes);
        }
        if random.coin() {
            faults.add_overload(random, nodes.len());
        }
        if common.majority && random.coin() {
            faults.add_changes_of_voters(random, nodes.len());
        }
        if common.majority && random.below(4) == 0 {
            faults.add_rolling_restart(random, nodes.len());
        }
        // Without a majority and a fence, only the probes protect an address that changes its VIP.
        if common.majority && common.fenced && vips == Vips::Single && random.coin() {
            common.vips = common.vips.max(2);
            common.addresses = 1;
            faults.add_changes_of_addresses(random, nodes.len(), common.vips);
        }
        Self {
            seed,
            common,
            nodes,
            faults,
            wall_clocks_ahead,
        }
    }

    /// The additional time that an election can take because of this cluster's settings.
    fn extra_time(&self) -> Duration {
        let common = &self.common;
        let mut time = common.preempt_delay + common.dead_interval.unwrap_or_default();
        if common.majority {
            time += common.timing().vote_validity() * 6;
        }
        if common.probe_method == ProbeMethod::Timeout {
            // Two nodes whose claims cross may both have to start again.
            time += common.timing().max_stale_address_time() * 2;
        }
        if common.gossip.is_some() {
            time += SYNC_TIME;
        }
        // Spread VIPs move one after the other.
        time + (common.interval * 4 + MOVE_TIME) * (common.vips as u32 - 1)
    }

    /// Lets the [`extra_time`](Self::extra_time) pass, as far as the cluster needs it.
    fn wait_for_election(&self, world: &mut World) {
        let end = world.now + self.extra_time();
        while world.now < end {
            let is_at_rest = world.invariants.transitions_since(world.now - WARM_UP / 2) == 0;
            if is_at_rest && converged(world).is_ok() {
                return;
            }
            world.run_to(end.min(world.now + MOVE_TIME));
        }
    }

    /// A description of the run for a failure.
    fn describe(&self, failure: &str) -> String {
        let Self {
            seed,
            common,
            nodes,
            faults,
            ..
        } = self;
        let mut text = format!(
            "{failure}\n  {} nodes, {common:?}\n  {:?}, wake-ups late by {:?}",
            nodes.len(),
            faults.network,
            faults.wake_up_delay
        );
        for (at, fault) in &faults.events {
            let _ = write!(text, "\n  {at:?} {fault:?}");
        }
        let _ = write!(
            text,
            "\n  healed at {:?}, stay off: {:?}",
            faults.heal_at, faults.stay_off
        );
        let _ = write!(
            text,
            "\n  replay: SIM_SEED={seed:#x} cargo test --test sim replay -- --nocapture"
        );
        text
    }
}

/// Runs a seed.
pub(crate) fn run(seed: u64, vips: Vips, trace: Trace) -> Outcome {
    let mut random = Random::new(seed);
    let scenario = Scenario::draw(seed, vips, &mut random);
    let Scenario {
        common,
        nodes,
        faults,
        ..
    } = &scenario;
    let mut world = World::new(random.next(), nodes, common, &faults.clock_rates, trace);
    for (machine, ahead) in world.machines.iter_mut().zip(&scenario.wall_clocks_ahead) {
        machine.wall_clock_ahead = *ahead;
    }
    world.attacker.begin();
    world.checks_skipped_vips = seed.is_multiple_of(10);
    let text = || {
        format!(
            "-- {common:?} {nodes:?} {:?} {:?}",
            faults.network, faults.wake_up_delay
        )
    };
    world.trace.note(world.now, text);

    let failure = run_scenario(&scenario, &mut random, &mut world)
        .err()
        .or_else(|| {
            let (at, violation) = world.invariants.violations.first()?;
            Some(format!("at {at:?}: {violation}"))
        });
    Outcome {
        nodes: nodes.len(),
        hash: world.trace.hash(),
        causes: world.invariants.causes.clone(),
        failure: failure.map(|failure| scenario.describe(&failure)),
        lines: world.trace.lines().to_vec(),
    }
}

fn run_scenario(scenario: &Scenario, random: &mut Random, world: &mut World) -> Result<(), String> {
    let Scenario {
        seed,
        common,
        nodes,
        faults,
        ..
    } = scenario;
    let start = world.now;
    let mut starts: Vec<(Duration, usize)> = (0..nodes.len())
        .map(|index| (random.up_to(Duration::from_millis(600)), index))
        .collect();
    starts.sort_unstable();
    for (at, index) in starts {
        world.run_to(start + at);
        world.start(index);
    }
    world.run_to(start + WARM_UP + common.interval * 6);
    scenario.wait_for_election(world);
    if converged(world).is_err() {
        // The first holder waits for `hang_timeout` after the last start, and the warm-up includes
        // only a second of that.
        world.run_to(world.now + common.hang_timeout.saturating_sub(Duration::from_secs(1)));
    }
    let begin = world.now;
    converged(world).map_err(|error| format!("before any fault: {error}"))?;

    world.network.quality = faults.network;
    world.wake_up_delay = faults.wake_up_delay;
    for (at, fault) in &faults.events {
        world.run_to(begin + *at);
        world.inject(fault);
    }
    world.run_to(begin + faults.heal_at);
    world.heal(&faults.stay_off);
    if faults.stay_off.iter().filter(|off| !**off).count() == 1 {
        // A single node that reaches no backend can't know whether it is isolated, so both results
        // would be right.
        world.backends.fill(true);
        world
            .machines
            .iter_mut()
            .for_each(|machine| machine.reaches.fill(true));
        // Nor can one that reaches no other machine.
        (0..nodes.len()).for_each(|machine| {
            world.inject(&Fault::Neighbours {
                machine,
                reached: true,
            });
        });
    }

    let holders = wait_for_convergence(scenario, world)?;
    let settled_at = world.now;
    world.run_to(settled_at + CLIENT_TIME);
    check_clients(world, &holders)?;
    if is_any_hand_back_delayed(world, &holders) {
        // A VIP may still move, but only after minutes.
        return Ok(());
    }
    let quiet_time = if seed.is_multiple_of(16) {
        QUIET_TIME
    } else {
        SHORT_QUIET_TIME
    };
    world.run_to(settled_at + quiet_time.max(CLIENT_TIME));
    let transitions = world.invariants.transitions_since(settled_at);
    if transitions > 0 {
        return Err(format!(
            "{transitions} transitions after the cluster had converged"
        ));
    }
    converged(world)?;
    check_gap(world, random)
}

/// Waits for as long as the cluster may need after the healing. Returns the holder of each VIP.
fn wait_for_convergence(
    scenario: &Scenario,
    world: &mut World,
) -> Result<Vec<Option<usize>>, String> {
    let Scenario { common, faults, .. } = scenario;
    let checks = common.check_interval.unwrap_or_default() * (common.rise.max(common.fall) + 1);
    let limit = world.timing.max_address_lifetime() + SETTLE_TIME + common.interval * 10 + checks;
    let is_any_held_down =
        |world: &World| (0..world.machines.len()).any(|machine| world.is_held_down(machine));
    let was_any_held_down = is_any_held_down(world);
    world.run_to(world.now + faults.overrides_expire_after());
    if common.backends > 0 {
        world.run_to(world.now + REACH_DELAY);
    }
    world.run_to(world.now + limit);
    scenario.wait_for_election(world);
    // A stalled node notices the last removal only after the healing.
    if was_any_held_down || is_any_held_down(world) {
        world.run_to(world.now + HOLD_DOWN + limit + scenario.extra_time());
    }
    if has_one_sided_loss_of_backends(world) && converged(world).is_err() {
        // After failed health checks on the better node, such a difference has to last for a minute.
        world.run_to(world.now + Duration::from_secs(60));
    }
    if common.damped && converged(world).is_err() {
        // A delayed failback may be due at this very moment.
        world.run_to(world.now + MOVE_TIME);
    }
    converged(world).map_err(|error| format!("after the healing: {error}"))
}

/// Every client sends to the holder, unless it has missed all of the holder's announcements. Then
/// its entry only changes when it expires, which is after the end of the run.
fn check_clients(world: &World, holders: &[Option<usize>]) -> Result<(), String> {
    for (vip, holder) in holders.iter().enumerate() {
        let Some(holder) = *holder else { continue };
        for (client, entries) in world.clients.iter().enumerate() {
            let entry = &entries[vip];
            if let Some(known) = entry.holder().filter(|known| *known != holder)
                && entry.has_announcement_of(holder)
            {
                return Err(format!(
                    "client {client} sends to n{}, not to n{}",
                    known + 1,
                    holder + 1
                ));
            }
        }
    }
    Ok(())
}

fn is_any_hand_back_delayed(world: &World, holders: &[Option<usize>]) -> bool {
    holders.iter().enumerate().any(|(vip, holder)| {
        let mut others = 0..world.machines.len();
        holder.is_some_and(|holder| {
            others.any(|to| to != holder && may_be_backed_off(world, vip, to))
        })
    })
}

/// Draws gossip, several VIPs, delays of failbacks, and a witness.
fn draw_gossip_features(random: &mut Random, nodes: usize, common: &mut Common) {
    if random.below(4) > 0 {
        common.gossip = Some(Duration::from_millis(random.pick(&[100, 200, 500])));
    }
    if random.below(5) == 0 {
        common.placement = Placement::Spread;
        common.vips = 1 + random.below(4);
    }
    common.damped = random.below(3) == 0;
    if random.below(5) == 0 {
        common.preempt_delay = Duration::from_millis(random.pick(&[100, 1000, 3000]));
    }
    if common.majority && nodes > 2 && random.below(3) == 0 {
        common.witness = Some(random.below(nodes));
    }
}

/// Draws a cluster of 2 to 9 nodes. Small ones are more frequent because they run faster.
fn draw_cluster(random: &mut Random) -> (Common, Vec<Node>) {
    let size = random.pick(&[2, 2, 3, 3, 3, 3, 3, 5, 5, 9]);
    let interval = match size {
        2 | 3 => random.pick(&[100, 100, 100, 20, 1000]),
        5 => random.pick(&[100, 300, 1000]),
        _ => random.pick(&[300, 1000]),
    };
    let common = Common {
        backends: random.pick(&[0, 1, 2, 2]),
        rise: random.pick(&[1, 2]),
        fall: random.pick(&[1, 3]),
        check_interval: Some(Duration::from_millis(random.pick(&[200, 500, 1000]))),
        ..Common::plain(Duration::from_millis(interval))
    };
    let has_equals = random.below(3) == 0;
    let all_preempt = random.below(4) > 0;
    let has_address_owner = random.below(8) == 0;
    let service = random
        .pick(&[None, Some(0), Some(-30), Some(20)])
        .filter(|_| common.backends > 0);
    let check = random.pick(&[None, Some(0), Some(-15), Some(7)]);
    let nodes = (0..size).map(|index| Node {
        base_priority: match index {
            0 if has_address_owner => 255,
            _ if has_equals => 100,
            _ => 90 + random.below(20) as u8,
        },
        preempt: all_preempt || random.coin(),
        service,
        checks: check.iter().map(|weight| (*weight, false)).collect(),
    });
    let nodes = nodes.collect();
    (common, nodes)
}

impl World {
    /// Whether a node is no candidate because another program has removed its address repeatedly.
    fn is_held_down(&self, machine: usize) -> bool {
        let local = self.local(machine);
        let daemon = self.machines[machine].daemon.as_ref();
        daemon.is_some_and(|daemon| daemon.core.vips().iter().any(|vip| vip.is_held_down(local)))
    }
}

/// Whether a VIP moves within 10 s because of packet loss alone, per mille.
pub(crate) fn moves_by_loss(seed: u64, loss: u32) -> bool {
    let mut random = Random::new(seed ^ 0x1055);
    let common = Common {
        check_interval: Some(Duration::from_secs(1)),
        ..Common::plain(Duration::from_millis(100))
    };
    let nodes: Vec<Node> = (0..random.pick(&[2, 3]))
        .map(|index| Node::plain(100 + index))
        .collect();
    let mut world = World::new(
        random.next(),
        &nodes,
        &common,
        &vec![0; nodes.len()],
        Trace::silent(),
    );
    (0..nodes.len()).for_each(|index| world.start(index));
    world.run_to(world.now + WARM_UP);
    world.network.quality.loss = loss;
    let begin = world.now;
    world.run_to(begin + Duration::from_secs(10));
    world.invariants.transitions_since(begin) > 0
}
