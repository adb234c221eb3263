//! `src/core/vip/STATES.md`: the guard and the kernel follow the core's state of each VIP, also
//! after a process has ended.

use std::time::Duration;

use chinthe_core::guard::GuardedVip;
use chinthe_core::{Time, VipState};

use crate::takeover::cluster_with;
use crate::world::World;
use crate::world::faults::Fault;
use crate::world::kernel::Entry;
use crate::world::machine::{Common, member, vip_index};

/// How long a guard that works may lag behind its daemon.
const LAG: Duration = Duration::from_millis(1500);

/// How a machine differs from the state of its core.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Difference {
    Hold,
    Hidden,
    Ring,
    StrandedClients,
    OtherPorts,
}

/// A difference, the number of the core's transitions so far, and since when both are as they are.
pub(crate) type Lag = Option<(Difference, usize, Time)>;

impl World {
    /// Reports a VIP that has differed from its core's state for too long.
    pub(crate) fn check_state(&mut self, index: usize, guarded: &GuardedVip, lag: &mut Lag) {
        let Some(difference) = self.find_difference(index, guarded) else {
            *lag = None;
            return;
        };
        let transitions = self.invariants.transitions_since(Time::ZERO);
        lag.take_if(|(known, count, _)| (*known, *count) != (difference, transitions));
        let (.., since) = *lag.get_or_insert((difference, transitions, self.now));
        let machine = &self.machines[index];
        // A stopped daemon can't read the guard's reports.
        let running_since = machine
            .daemon
            .as_ref()
            .map_or(since, |daemon| daemon.running_since);
        let since = since
            .max(running_since)
            .max(machine.hindered_until(self.now))
            .max(machine.back_since);
        let limit = match difference {
            // A node resets nothing while its network may only pause.
            Difference::OtherPorts => LAG * 2 + self.timing.hang_timeout * 2,
            _ => LAG,
        };
        if self.now.since(since) > limit {
            let text = format!(
                "the guard of n{} doesn't follow its core: {difference:?}",
                index + 1
            );
            self.invariants.report(self.now, text);
        }
    }

    fn find_difference(&self, index: usize, guarded: &GuardedVip) -> Option<Difference> {
        let machine = &self.machines[index];
        let daemon = machine.daemon.as_ref().filter(|_| machine.daemon_runs())?;
        let id = guarded.config.id;
        let vip = daemon.core.vips().get(id)?;
        let address = vip_index(id);
        let kernel = &machine.kernel;
        let is_active = vip.state() == VipState::Active;
        let is_settled = is_active && !vip.place_in_packet_passing_ring().is_in_doubt;
        let has_share = !is_active && vip.serving_nodes().contains(&member(index));
        let has_moved = !is_active && daemon.core.holders().of(id, self.local(index)).is_some();
        if guarded.has_hold() != is_active {
            Some(Difference::Hold)
        } else if guarded.is_hidden != vip.has_addresses_hidden_from_arp()
            || vip.has_addresses_hidden_from_arp() && !kernel.has(address, Entry::LoopbackAddress)
        {
            Some(Difference::Hidden)
        } else if guarded.place_in_packet_passing_ring() != vip.place_in_packet_passing_ring() {
            Some(Difference::Ring)
        } else if (is_settled || has_share) && kernel.has_stranded_clients(address) {
            Some(Difference::StrandedClients)
        } else {
            let has_connections = kernel.has_connections_of(address, (daemon.incarnation, id));
            (has_moved && has_connections).then_some(Difference::OtherPorts)
        }
    }
}

#[test]
fn a_reset_outlasts_the_guard_that_got_its_order() {
    let mut world = cluster_with(2, 1, &Common::defaults(false));
    world.common.is_all_active = true;
    world.reload(0);
    world.inject(&Fault::Stop {
        machine: 1,
        daemon: false,
        guard: true,
    });
    world.inject_for(&Fault::Reload(1), LAG * 4);
    assert!(world.machines[1].kernel.has(0, Entry::LoopbackAddress));
    assert!(!world.machines[1].kernel.has_stranded_clients(0));
    assert_eq!(world.invariants.violations, []);
}
