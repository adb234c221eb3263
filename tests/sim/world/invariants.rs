//! What must never happen, checked after every event. The truth is what the kernels answer, not
//! what the cores report.
//!
//! P1 to P4 are the promises of `src/election/PROTOCOL.md`, and A1 to A4 its assumptions. `converged`
//! checks P4.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use chinthe_core::guard::VipOrder;
use chinthe_core::timing::{GUARD_HEARTBEAT, claim_duration};
use chinthe_core::{
    AdminState, Backend, Cause, Core, EndpointId, ProbeMethod, Time, Transition, Verdict, VipId,
    VipState,
};

use crate::world::World;
use crate::world::kernel::Entry;
use crate::world::machine::{backend_address, node_name, vip_index};

/// How long a core keeps its VIPs at least when its guard has ended or hangs.
const WITHOUT_GUARD: Duration = Duration::from_secs(1);
/// The time that the guard's report of a lost address needs to reach the core.
const REPORT_DELAY: Duration = Duration::from_millis(10);
/// The largest number of outputs after one input, and the addition for each machine.
const MAX_OUTPUTS: usize = 16;
const MAX_OUTPUTS_PER_MACHINE: usize = 8;
/// The time for a few round trips and the kernel's work.
const ROUND_TRIPS: Duration = Duration::from_millis(20);

/// The invariants of one run, and the violations that were found.
#[derive(Debug, Clone, Default)]
pub(crate) struct Invariants {
    pub(crate) violations: Vec<(Time, String)>,
    /// Since when two kernels answer for a VIP, by the VIP and the two machines.
    doubles: BTreeMap<(usize, usize, usize), Time>,
    /// When any two last did.
    double_at: Option<Time>,
    /// The longest time during which two machines of one network answered for a VIP, exceptions
    /// included.
    pub(crate) longest_double: Duration,
    /// Since when both daemon and guard of a machine run.
    whole_since: Vec<Option<Time>>,
    transitions: Vec<Time>,
    /// The causes of all transitions.
    pub(crate) causes: BTreeSet<&'static str>,
}

impl Invariants {
    pub(crate) fn new(machines: usize) -> Self {
        Self {
            whole_since: vec![None; machines],
            ..Self::default()
        }
    }

    /// Records a violation, at most one per second.
    pub(crate) fn report(&mut self, now: Time, violation: String) {
        let last = self.violations.last().map(|(at, _)| *at);
        if self.violations.len() < 20
            && last.is_none_or(|at| now.since(at) > Duration::from_secs(1))
        {
            self.violations.push((now, violation));
        }
    }

    pub(crate) fn report_busy_loop(&mut self, now: Time, machine: usize) {
        self.report(
            now,
            format!(
                "n{} repeatedly asks for a deadline in the past",
                machine + 1
            ),
        );
    }

    pub(crate) fn record_transition(&mut self, now: Time, cause: Cause) {
        self.transitions.push(now);
        self.causes.insert(cause.as_str());
    }

    pub(crate) fn transitions_since(&self, since: Time) -> usize {
        self.transitions.iter().filter(|at| **at >= since).count()
    }

    /// A drained node and a witness order no new hold.
    pub(crate) fn check_order(&mut self, world: &World, index: usize, vip: VipId, order: VipOrder) {
        let (VipOrder::Hold { .. }, Some(daemon)) = (order, &world.machines[index].daemon) else {
            return;
        };
        if daemon
            .core
            .vips()
            .get(vip)
            .is_none_or(|vip| vip.state() == VipState::Active)
        {
            return;
        }
        if daemon
            .core
            .overrides()
            .node_state(&node_name(index), world.local(index))
            != AdminState::Ready
        {
            self.report(
                world.now,
                format!("n{} acquires a VIP although it is drained", index + 1),
            );
        }
        if world.common.witness == Some(index) {
            self.report(
                world.now,
                format!("n{} acquires a VIP although it is a witness", index + 1),
            );
        }
    }

    /// P3: a healthy holder that loses its VIP to another node keeps its connections. Its kernel
    /// still accepts their packets.
    pub(crate) fn check_transition(
        &mut self,
        world: &World,
        index: usize,
        transition: &Transition,
    ) {
        let is_replaced = transition.from == VipState::Active
            && matches!(
                transition.cause,
                Cause::Conflict
                    | Cause::Priority
                    | Cause::Moved
                    | Cause::PathFailed
                    | Cause::NoBackend
            );
        let healthy_since =
            self.whole_since[index].map(|since| since.max(world.machines[index].back_since));
        let is_healthy = healthy_since.is_some_and(|since| world.now.since(since) > WITHOUT_GUARD);
        if is_replaced
            && is_healthy
            && !world.machines[index]
                .kernel
                .has(vip_index(transition.vip), Entry::LoopbackAddress)
        {
            self.report(
                world.now,
                format!(
                    "n{} loses its connections: {}",
                    index + 1,
                    transition.cause.as_str()
                ),
            );
        }
    }

    /// A database has one writer. A node sends its clients to the first backend that may get any, to
    /// no other one, and has closed the connections to those that are down or replaced.
    pub(crate) fn check_writer(&mut self, now: Time, index: usize, core: &Core) {
        for (id, pool) in core.services().pools() {
            let backends = core.services().get(id).expect("it has a pool").backends();
            let is_offered = |backend: &Backend| {
                backend.admin_state() == AdminState::Ready && backend.weight() > 0
            };
            let first = backends
                .iter()
                .position(|backend| is_offered(backend) && backend.verdict() != Verdict::Down);
            let has_writer = first.is_some_and(|first| backends[first].verdict() == Verdict::Up);
            for (position, backend) in backends.iter().enumerate() {
                let mut targets = pool.targets.iter().chain(&pool.fallback);
                let gets_clients = targets.any(|target| target.backend == backend.id());
                let is_closed = pool.closes_connections_in(
                    pool.endpoint_state(EndpointId::new(backend_address(position), backend.id())),
                );
                let must_close =
                    backend.verdict() == Verdict::Down || has_writer && Some(position) > first;
                if gets_clients != (has_writer && Some(position) == first)
                    || must_close && !is_closed
                {
                    self.report(
                        now,
                        format!("n{} has the wrong writer: {pool:?}", index + 1),
                    );
                }
            }
        }
    }

    /// One input has a limited number of outputs.
    pub(crate) fn check_outputs(&mut self, now: Time, machine: usize, outputs: usize) {
        if outputs > MAX_OUTPUTS + MAX_OUTPUTS_PER_MACHINE * self.whole_since.len() {
            self.report(
                now,
                format!("n{} has {outputs} outputs after one input", machine + 1),
            );
        }
    }

    /// A guard lets its kernel answer only while the daemon's order lasts, and only inside the
    /// fence. Otherwise a stall at this moment leaves two holders.
    pub(crate) fn check_first_answer(
        &mut self,
        now: Time,
        index: usize,
        is_ordered: bool,
        lacks_fence: bool,
    ) {
        if !is_ordered {
            self.report(
                now,
                format!(
                    "the guard of n{} lets its kernel answer after the end of the hold",
                    index + 1
                ),
            );
        } else if lacks_fence {
            self.report(
                now,
                format!(
                    "the guard of n{} lets its kernel answer without a fence",
                    index + 1
                ),
            );
        }
    }

    /// A guard that has run all the time does not count as hung, however slow its kernel or its
    /// machine is.
    pub(crate) fn check_hung_guard(&mut self, world: &World, index: usize) {
        let machine = &world.machines[index];
        if let Some(guard) = machine.guard.as_ref().filter(|guard| !guard.stopped)
            && world.now > guard.running_since.max(machine.back_since) + GUARD_HEARTBEAT * 3
        {
            self.report(
                world.now,
                format!("n{} takes its guard for hung although it works", index + 1),
            );
        }
    }

    /// Checks the current state of the world.
    pub(crate) fn check(&mut self, world: &World) {
        let mut answered = 0;
        let mut doubles = 0;
        for (index, machine) in world.machines.iter().enumerate() {
            if machine.runs() {
                doubles |= answered & machine.kernel.answering;
                answered |= machine.kernel.answering;
            }
            if machine.runs() && machine.kernel.answering != 0 && !machine.daemon_runs() {
                self.check_stale_address(world, index);
            }
            if machine.is_whole(world.now) {
                self.whole_since[index].get_or_insert(world.now);
            } else {
                self.whole_since[index] = None;
            }
            if machine
                .daemon
                .as_ref()
                .is_some_and(|daemon| daemon.advertised_active & !machine.kernel.answering != 0)
            {
                self.check_advertised_state(world, index);
            }
        }
        if doubles != 0 || !self.doubles.is_empty() {
            self.check_doubles(world, doubles);
        }
    }

    /// `vips` has one bit for each VIP for which several kernels answer.
    fn check_doubles(&mut self, world: &World, vips: u128) {
        let before = std::mem::take(&mut self.doubles);
        for vip in (0..=world.common.vips).filter(|vip| vips >> vip & 1 == 1) {
            let machines = world.machines.iter().enumerate();
            let answering = machines
                .filter(|(_, machine)| machine.runs() && machine.kernel.answers(vip))
                .map(|(index, _)| index);
            for (a, b) in answering.clone().flat_map(|a| {
                answering
                    .clone()
                    .filter(move |b| a < *b)
                    .map(move |b| (a, b))
            }) {
                let since = before.get(&(vip, a, b)).copied();
                if let Some(promise) = self.broken_promise(world, [a, b], since) {
                    self.report(
                        world.now,
                        format!("n{} and n{} both answer, against {promise}", a + 1, b + 1),
                    );
                }
                self.doubles.insert((vip, a, b), since.unwrap_or(world.now));
            }
        }
        for (&(_, a, b), since) in &before {
            if world.network.connects(a, b) && world.machines[a].link && world.machines[b].link {
                let reunited_at = world
                    .network
                    .connected_since(a, b)
                    .max(world.machines[a].back_since)
                    .max(world.machines[b].back_since);
                self.longest_double = self
                    .longest_double
                    .max(world.now.since(reunited_at.max(*since)));
            }
        }
        self.double_at = Some(world.now);
    }

    /// The main invariant. The kernels of two machines answer for the same VIP; `since` is `None`
    /// if that has just begun.
    fn broken_promise(
        &self,
        world: &World,
        pair: [usize; 2],
        since: Option<Time>,
    ) -> Option<&'static str> {
        let is_recent =
            |at: Option<Time>| at.is_some_and(|at| world.now < at + time_to_effect(world));
        let Some(since) = since else {
            if pair
                .iter()
                .any(|index| is_recent(assumption_broken_at(world, *index)))
            {
                return None;
            }
            if world.common.majority && has_fence(world) {
                return Some("P1");
            }
            // A conflict that a loss has caused can pass to a third node with a hand-over.
            return (!is_recent(world.lost_at) && !is_recent(self.double_at)).then_some("P2");
        };
        let in_contact_since = self.in_contact_since(world, pair)?.max(since);
        (world.now > in_contact_since + time_to_yield(world)).then_some("P3")
    }

    /// Since when the processes of two machines run, and exchange all their messages.
    fn in_contact_since(&self, world: &World, [a, b]: [usize; 2]) -> Option<Time> {
        let network = &world.network;
        let loses_nothing =
            network.quality.loss == 0 && network.quality.reordered == 0 && !network.drops_messages;
        let has_same_vips = world.machines[a].addresses == world.machines[b].addresses;
        let working_since = |index: usize| {
            let machine = Some(&world.machines[index]).filter(|machine| machine.link)?;
            Some(
                self.whole_since[index]?
                    .max(machine.back_since)
                    .max(machine.hindered_until(world.now)),
            )
        };
        let connected_since = network.connected_since(a, b).max(network.healed_at);
        Some(
            connected_since
                .max(working_since(a)?)
                .max(working_since(b)?),
        )
        .filter(|_| loses_nothing && has_same_vips && network.connects(a, b))
    }

    /// P3: the kernel of a daemon that is dead or hangs stops answering with the fence; without
    /// one, with the address lifetime.
    fn check_stale_address(&mut self, world: &World, index: usize) {
        let machine = &world.machines[index];
        let since = machine
            .daemon_ran_at
            .max(machine.hindered_until(world.now))
            .max(machine.back_since);
        let limit = if has_fence(world) {
            world.timing.fence_open_time()
        } else {
            world.timing.max_stale_address_time()
        };
        if world.now > since + limit * 11 / 10 {
            self.report(
                world.now,
                format!("n{} answers without a daemon since {since:?}", index + 1),
            );
        }
    }

    /// A core that advertises a VIP as active has the address in its kernel.
    fn check_advertised_state(&mut self, world: &World, index: usize) {
        let machine = &world.machines[index];
        let Some(daemon) = machine.daemon.as_ref().filter(|_| machine.daemon_runs()) else {
            return;
        };
        for (vip, advertised_since) in daemon.advertised_since.iter().enumerate() {
            if daemon.advertised_active >> vip & 1 == 0 || machine.kernel.answers(vip) {
                continue;
            }
            let since = machine
                .kernel
                .silent_since(vip)
                .max(*advertised_since)
                .max(daemon.running_since)
                .max(machine.back_since)
                .max(machine.hindered_until(world.now))
                // A new guard reports at once which addresses are missing.
                .max(self.whole_since[index].unwrap_or(Time::ZERO));
            let guard = if machine.is_whole(world.now) {
                Duration::ZERO
            } else {
                WITHOUT_GUARD.max(world.timing.vip_hold_time())
            };
            // When grants are about to expire, no beacon is sent, so the fence closes before the
            // hold ends.
            let grants = if world.common.majority {
                world.common.interval
            } else {
                Duration::ZERO
            };
            if world.now.since(since) > REPORT_DELAY + guard + grants + world.wake_up_delay {
                let text = format!(
                    "n{} advertises a VIP as active, but its kernel does not answer since {since:?}",
                    index + 1
                );
                self.report(world.now, text);
            }
        }
    }
}

fn has_fence(world: &World) -> bool {
    world.common.fenced && !world.has_lost_fence
}

/// How long after a loss the second holder can appear: within the claim. Without probes, the
/// silence before the claim counts, too.
fn time_to_effect(world: &World) -> Duration {
    let silence = if world.common.probe_method == ProbeMethod::Timeout {
        world.timing.max_stale_address_time()
    } else {
        Duration::ZERO
    };
    (silence + claim_duration(world.common.vips)) * 11 / 10
}

/// The bound of P3: one interval of a backup, and two round trips.
fn time_to_yield(world: &World) -> Duration {
    world.common.interval * 11 / 10 + ROUND_TRIPS + world.wake_up_delay
}

/// When a machine's clock has last stood still (A3), or its kernel has not done in time what the
/// guard requested (A4).
fn assumption_broken_at(world: &World, index: usize) -> Option<Time> {
    let machine = &world.machines[index];
    let refused_at = machine.kernel.refuses.map_or(Time::ZERO, |_| world.now);
    Some(
        machine
            .clock_stood_until
            .max(machine.answered_late_at)
            .max(refused_at),
    )
    .filter(|at| *at != Time::ZERO)
}
