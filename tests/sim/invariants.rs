//! What must never happen, checked after every event. The truth is what the kernels answer, not what the cores report.
//!
//! Most checks allow a state for a limited time after a fault. The design's fault table defines these exceptions.

use std::collections::BTreeSet;
use std::time::Duration;

use chinthe_core::timing::GUARD_HEARTBEAT;
use chinthe_core::{AdminState, Cause, Time, Transition, VipState};

use crate::machine::node_name;
use crate::world::World;

/// How long a core keeps its VIPs at least when its guard has ended or hangs.
const WITHOUT_GUARD: Duration = Duration::from_secs(1);
/// The time that the guard's report of a lost address needs to reach the core.
const REPORT_DELAY: Duration = Duration::from_millis(10);
/// The largest number of outputs after one input, and the addition for each machine.
const MAX_OUTPUTS: usize = 16;
const MAX_OUTPUTS_PER_MACHINE: usize = 8;
/// With packet loss, at least one of this many advertisements arrives. Each is sent over two paths.
const LOSSY_INTERVALS: u32 = 12;
/// The time for a few round trips and the kernel's work.
const ROUND_TRIPS: Duration = Duration::from_millis(20);

/// The invariants of one run, and the violations that were found.
#[derive(Debug, Default)]
pub(crate) struct Invariants {
    pub(crate) violations: Vec<(Time, String)>,
    /// By VIP and pair of machines.
    pairs: Vec<Pair>,
    /// The longest time during which two machines of one network answered for a VIP, exceptions included.
    pub(crate) longest_double: Duration,
    /// Since when both daemon and guard of a machine run.
    whole_since: Vec<Option<Time>>,
    /// One bit for each VIP for which several machines answered at the last check.
    doubles: u128,
    transitions: Vec<Time>,
    /// The causes of all transitions.
    pub(crate) causes: BTreeSet<&'static str>,
}

/// Since when both machines of a pair answer for a VIP.
#[derive(Debug, Clone, Copy, Default)]
struct Pair {
    /// While they reach each other.
    connected: Option<Time>,
    /// While they don't reach each other, but a third machine reaches both.
    relayed: Option<Time>,
    /// While they don't reach each other.
    separated: Option<Time>,
}

impl Invariants {
    pub(crate) fn new(machines: usize, vips: usize) -> Self {
        Self {
            pairs: vec![Pair::default(); vips * machines * machines],
            whole_since: vec![None; machines],
            ..Self::default()
        }
    }

    /// Records a violation, at most one per second.
    pub(crate) fn report(&mut self, now: Time, violation: String) {
        let last = self.violations.last().map(|(at, _)| *at);
        if self.violations.len() < 20 && last.is_none_or(|at| now.since(at) > Duration::from_secs(1)) {
            self.violations.push((now, violation));
        }
    }

    pub(crate) fn report_busy_loop(&mut self, now: Time, machine: usize) {
        self.report(now, format!("n{} repeatedly asks for a deadline in the past", machine + 1));
    }

    pub(crate) fn record_transition(&mut self, now: Time, cause: Cause) {
        self.transitions.push(now);
        self.causes.insert(cause.as_str());
    }

    pub(crate) fn transitions_since(&self, since: Time) -> usize {
        self.transitions.iter().filter(|at| **at >= since).count()
    }

    /// A drained node and a witness acquire no VIP.
    pub(crate) fn check_acquisition(&mut self, world: &World, index: usize, transition: &Transition) {
        if transition.to != VipState::Active {
            return;
        }
        let local = world.local(index);
        let is_drained = world.machines[index].daemon.as_ref().is_some_and(|daemon| {
            daemon.core.overrides().node(&node_name(index), local) != AdminState::Ready
        });
        if is_drained {
            self.report(world.now, format!("n{} acquires a VIP although it is drained", index + 1));
        }
        if world.common.witness == Some(index) {
            self.report(world.now, format!("n{} acquires a VIP although it is a witness", index + 1));
        }
    }

    /// One input has a limited number of outputs.
    pub(crate) fn check_outputs(&mut self, now: Time, machine: usize, outputs: usize) {
        if outputs > MAX_OUTPUTS + MAX_OUTPUTS_PER_MACHINE * self.whole_since.len() {
            self.report(now, format!("n{} has {outputs} outputs after one input", machine + 1));
        }
    }

    /// A guard lets its kernel answer only while the daemon's order lasts, and only inside the fence. Otherwise a stall at this
    /// moment leaves two holders.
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
                format!("the guard of n{} lets its kernel answer after the end of the hold", index + 1),
            );
        } else if lacks_fence {
            self.report(now, format!("the guard of n{} lets its kernel answer without a fence", index + 1));
        }
    }

    /// A guard that has run all the time does not count as hung, however slow its kernel or its machine is.
    pub(crate) fn check_hung_guard(&mut self, world: &World, index: usize) {
        let machine = &world.machines[index];
        if let Some(guard) = machine.guard.as_ref().filter(|guard| !guard.stopped)
            && world.now > guard.running_since.max(machine.back_since) + GUARD_HEARTBEAT * 3
        {
            self.report(world.now, format!("n{} takes its guard for hung although it works", index + 1));
        }
    }

    /// Checks the current state of the world.
    pub(crate) fn check(&mut self, world: &World) {
        let (mut answered, mut doubles) = (0, 0);
        for (index, machine) in world.machines.iter().enumerate() {
            if machine.is_connected() {
                doubles |= answered & machine.kernel.answering;
                answered |= machine.kernel.answering;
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
        let concerned = std::mem::replace(&mut self.doubles, doubles) | doubles;
        if concerned != 0 {
            (0..world.common.vips)
                .filter(|vip| concerned >> vip & 1 == 1)
                .for_each(|vip| self.check_pairs(world, vip));
        }
    }

    /// A core that advertises a VIP as active has the address in its kernel.
    fn check_advertised_state(&mut self, world: &World, index: usize) {
        let machine = &world.machines[index];
        let Some(daemon) = machine.daemon.as_ref().filter(|_| machine.daemon_runs()) else { return };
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
                WITHOUT_GUARD.max(world.timing.hold())
            };
            // When grants are about to expire, no beacon is sent, so the fence closes before the hold ends.
            let grants = if world.common.majority { world.common.interval } else { Duration::ZERO };
            if world.now.since(since) > REPORT_DELAY + guard + grants + world.wake_up_delay {
                let text = format!(
                    "n{} advertises a VIP as active, but its kernel does not answer since {since:?}",
                    index + 1
                );
                self.report(world.now, text);
            }
        }
    }

    /// Two machines don't answer for the same VIP.
    fn check_pairs(&mut self, world: &World, vip: usize) {
        let machines = world.machines.len();
        for a in 0..machines {
            for b in a + 1..machines {
                let both = world.machines[a].answers(vip) && world.machines[b].answers(vip);
                let connected = world.network.connects(a, b);
                let relayed = both && !connected && (0..machines).any(|c| relays(world, a, c, b));
                let pair = &mut self.pairs[(vip * machines + a) * machines + b];
                pair.connected = (both && connected).then(|| pair.connected.unwrap_or(world.now));
                pair.relayed = relayed.then(|| pair.relayed.unwrap_or(world.now));
                pair.separated = (both && !connected).then(|| pair.separated.unwrap_or(world.now));
                let Pair { connected, relayed, separated } = *pair;
                if let Some(since) = connected {
                    self.longest_double = self.longest_double.max(world.now.since(since));
                    self.check_connected_pair(world, a, b, since);
                }
                if let Some(since) = relayed {
                    self.check_relayed_pair(world, a, b, since);
                }
                if let (true, Some(since)) = (world.common.majority, separated) {
                    self.check_separated_pair(world, a, b, since);
                }
            }
        }
    }

    /// Two machines that reach each other answer at the same time only after a fault, and not for long.
    fn check_connected_pair(&mut self, world: &World, a: usize, b: usize, since: Time) {
        let others = || (0..world.machines.len()).filter(|c| *c != a && *c != b);
        let back_since =
            [a, b].map(|index| world.machines[index].back_since.max(world.machines[index].answered_late_at));
        let back_since = back_since[0].max(back_since[1]);
        let connected_since = world.network.connected_since(a, b);
        let mut reunited = connected_since.max(back_since).max(world.network.healed_at);
        let is_whole = |index: usize| self.whole_since[index].is_some_and(|since| since <= reunited);
        let late = u32::from(!is_whole(a)) + u32::from(!is_whole(b));
        let allowed = if late == 0 {
            // After a network split the worse holder releases the VIP when it receives the better one.
            advertisement_time(world) + ROUND_TRIPS + world.wake_up_delay
        } else {
            // One of the two is a leftover: its machine was paused, or its daemon or guard has died or hangs. The address
            // answers until the fence closes or the lease expires. A daemon whose guard hangs keeps the fence open until
            // it receives the other holder.
            for c in others() {
                // The other holder may have received the VIP from a machine that was connected later, or came back later.
                let connected = world.network.connected_since(a, c).max(world.network.connected_since(b, c));
                reunited = reunited.max(connected).max(world.machines[c].back_since);
            }
            // A node that has just started does not know of a leftover. If a machine that can't reach the leftover hands
            // the VIP to it, both answer.
            let is_new = |index: usize| {
                self.whole_since[index].is_some_and(|since| world.now.since(since) < leftover_time(world))
            };
            let is_cut_off = |c: usize| !(world.network.connects(a, c) && world.network.connects(b, c));
            if (is_new(a) || is_new(b)) && others().any(is_cut_off) {
                reunited = since;
            }
            // Each of the two can be late once: the better one before it advertises, and the worse one before it releases the VIP.
            advertisement_time(world) + leftover_time(world) * late + ROUND_TRIPS + world.wake_up_delay
        };
        // A hindered guard ends later what a fault has begun.
        if since <= reunited + allowed {
            reunited = reunited.max(hindered_until(world, a, b));
        }
        if world.now > reunited + allowed {
            let (a, b) = (a + 1, b + 1);
            let text = format!("n{a} and n{b} both answer since {since:?}, connected since {reunited:?}");
            self.report(world.now, text);
        }
    }

    /// If a third machine reaches both holders, it reports the better one, and the other one releases the VIP.
    fn check_relayed_pair(&mut self, world: &World, a: usize, b: usize, since: Time) {
        let is_whole = |index: usize| self.whole_since[index].is_some_and(|whole| whole <= since);
        let late = u32::from(!is_whole(a)) + u32::from(!is_whole(b));
        let for_report = advertisement_time(world) * 2 + world.wake_up_delay;
        // As with two that reach each other, each one can be late once. A late one needs the report, too.
        let allowed = for_report.max(leftover_time(world) * late) + ROUND_TRIPS + world.wake_up_delay;
        if world.now > since.max(hindered_until(world, a, b)) + allowed {
            let (a, b) = (a + 1, b + 1);
            self.report(
                world.now,
                format!("n{a} and n{b} both answer since {since:?}, and a third node sees both"),
            );
        }
    }

    /// With a majority's grants there is one holder, also in a split network. Only a leftover's lease can last longer than
    /// the promises of the voters. A machine whose clock stood still can't know that they have expired.
    fn check_separated_pair(&mut self, world: &World, a: usize, b: usize, since: Time) {
        let leftover = leftover_time(world) + ROUND_TRIPS + world.wake_up_delay;
        let is_whole = |index: usize| self.whole_since[index].is_some_and(|whole| whole + leftover <= since);
        let clock_stood_until = world.machines[a].clock_stood_until.max(world.machines[b].clock_stood_until);
        let allowed_until = (since.max(hindered_until(world, a, b)) + leftover)
            .max(clock_stood_until + world.timing.grant() + ROUND_TRIPS);
        if is_whole(a) && is_whole(b) || world.now > allowed_until {
            let (a, b) = (a + 1, b + 1);
            self.report(
                world.now,
                format!("n{a} and n{b} both answer since {since:?} in spite of the quorum"),
            );
        }
    }
}

fn hindered_until(world: &World, a: usize, b: usize) -> Time {
    world.machines[a].hindered_until(world.now).max(world.machines[b].hindered_until(world.now))
}

/// How long a kernel answers after daemon and guard have died or hang, or after the machine was paused.
fn leftover_time(world: &World) -> Duration {
    if world.common.fenced && !world.has_lost_fence {
        world.timing.fence()
    } else {
        world.timing.longest_lease()
    }
}

/// The time within which an advertisement arrives.
fn advertisement_time(world: &World) -> Duration {
    let is_lossy = world.network.quality.loss > 0 || world.network.quality.reordered > 0;
    world.common.interval * if is_lossy { LOSSY_INTERVALS } else { 1 }
}

/// Whether a third machine exchanges advertisements with both machines.
fn relays(world: &World, a: usize, third: usize, b: usize) -> bool {
    let machine = &world.machines[third];
    let connects_both = world.network.connects(a, third) && world.network.connects(third, b);
    // The others ignore the reports of a node that leaves.
    let stays = machine.daemon.as_ref().is_some_and(|daemon| !daemon.is_stopping());
    third != a && third != b && connects_both && stays && machine.daemon_runs() && machine.is_connected()
}
