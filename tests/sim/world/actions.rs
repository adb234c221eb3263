//! Carries out the outputs of the cores on the machines and the network.

use std::sync::Arc;
use std::time::Duration;

use chinthe_core::guard::{self, VipOrder};
use chinthe_core::path_checks::{PathCheckOutcome, Way};
use chinthe_core::{Advertisement, Input, MemberId, Message, Output, VipState};

use crate::world::machine::vip_index;
use crate::world::{Event, Payload, World};
use chinthe_core::PathInput;
use chinthe_core::VipInput;

/// The longest time from one process of a machine to another.
pub(crate) const CHANNEL_DELAY: Duration = Duration::from_micros(100);
/// The time from the plan of a path check to its first result.
const PATH_CHECK_TIME: Duration = Duration::from_millis(20);

impl World {
    /// Passes an input to a core. Its outputs follow in the control loop.
    pub(crate) fn record(&mut self, index: usize, input: Input) {
        let local = self.local(index);
        let Some(daemon) = &mut self.machines[index].daemon else {
            return;
        };
        self.trace.input(self.now, index, &input);
        daemon.core.record(input, local);
        daemon.work.0 += 1;
    }

    pub(crate) fn carry_out(&mut self, index: usize, output: Output) {
        let now = self.now;
        self.daemon_mut(index).work.1 += 1;
        self.daemon_mut(index).gossip.view.handle_output(&output);
        if self.common.has_one_writer
            && output == Output::PoolsChanged
            && let Some(daemon) = &self.machines[index].daemon
        {
            self.invariants.check_writer(now, index, &daemon.core);
        }
        if self.common.single.is_some() && output == Output::PoolsChanged {
            self.pass_pool_to_proxy(index, None);
        }
        match output {
            Output::Advertise(advertisement) => self.advertise(index, advertisement),
            Output::Send { to, message } => self.send_message(index, to, message),
            Output::Order(vip, order) => {
                self.with_invariants(|invariants, world| {
                    invariants.check_order(world, index, vip, order);
                });
                if let VipOrder::SetRing(ring) = order {
                    self.trace.note(now, || {
                        format!("n{} ring of vip{}: {ring:?}", index + 1, vip.0)
                    });
                }
                let local = self.local(index);
                self.daemon_mut(index).order(vip, order, local);
            }
            Output::SharesChanged { .. } | Output::MemberRemoved { .. } => {}
            Output::CountConnections { vip, reset } => {
                let local = self.local(index);
                let daemon = self.daemon_mut(index);
                daemon.order(vip, VipOrder::Reset(reset), local);
                let connections = u64::from(now < daemon.connections_until[vip_index(vip)]);
                daemon.inputs.push_back(Input::Vip(
                    vip,
                    VipInput::ConnectionsCounted { connections },
                ));
            }
            Output::CutConnections { vip, .. } | Output::DrainingOver { vip, .. } => {
                self.daemon_mut(index).connections_until[vip_index(vip)] = now;
            }
            Output::CheckPaths(checks) => {
                let running = &mut self.daemon_mut(index).path_checks;
                let with_results = checks.into_iter().map(|(number, check)| {
                    (
                        number,
                        (check, running.get(&number).and_then(|(_, result)| *result)),
                    )
                });
                *running = with_results.collect();
                self.schedule_in(PATH_CHECK_TIME, Event::CheckPaths(index));
            }
            Output::CheckBackend { backend } => self.check_backend_soon(index, backend.0 as usize),
            Output::RunCheck { check } => {
                let result = self.machines[index].run_check(check.0 as usize, true);
                self.daemon_mut(index).inputs.push_back(result);
            }
            Output::Transition(transition) => {
                self.invariants.record_transition(now, transition.cause);
                self.with_invariants(|invariants, world| {
                    invariants.check_transition(world, index, &transition);
                });
                self.daemon_mut(index).connections_until[vip_index(transition.vip)] =
                    now + self.common.drain_time;
                if transition.to == VipState::Active {
                    self.machines[index].holds[vip_index(transition.vip)] += 1;
                    let hold = (self.daemon_mut(index).incarnation, transition.vip);
                    self.machines[index]
                        .kernel
                        .record_hold(vip_index(transition.vip), Some(hold));
                }
                self.trace.transition(now, index, &transition);
            }
            Output::PoolsChanged
            | Output::RosterChanged
            | Output::CheckChanged { .. }
            | Output::TryNeighbour { .. }
            | Output::SuspectPort { .. }
            | Output::AddressesChanged { .. }
            | Output::AddressForgotten { .. }
            | Output::ResetClients(_)
            | Output::BackendChanged { .. }
            | Output::OverrideExpired { .. }
            | Output::OverrideEndedByFile { .. }
            | Output::OverridesChanged { .. } => {
                self.schedule_publication(index);
            }
            Output::PauseHealthChecks { backend, pause } => {
                self.schedule_publication(index);
                if !pause {
                    self.check_backend_soon(index, backend.0 as usize);
                }
            }
            // The backends have no limits here; see `limits`.
            Output::BackendSharesChanged
            | Output::CountBackendLoads
            | Output::ProbeConnections { .. } => {}
            Output::ConfirmPool { .. }
            | Output::CountWriterClients { .. }
            | Output::WriterChanged(_)
            | Output::WritersDiverged { .. } => self.carry_out_for_writer(index, output),
            Output::AttemptFailed { .. } => {}
            Output::Conflict { vip, by } => {
                self.trace.note(now, || {
                    format!("n{} conflict with {by:?} over vip{}", index + 1, vip.0)
                });
            }
        }
    }

    fn advertise(&mut self, index: usize, advertisement: Advertisement) {
        let now = self.now;
        let local = self.local(index);
        let Some(daemon) = &mut self.machines[index].daemon else {
            return;
        };
        for (vip, advertised) in advertisement.vips.iter().enumerate() {
            if (daemon.advertised_active >> vip & 1 == 1) != (advertised.state == VipState::Active)
            {
                daemon.advertised_active ^= 1 << vip;
                daemon.advertised_since[vip] = now;
            }
        }
        let advertised = advertisement.vips.iter().map(|vip| (vip.state, vip.claims));
        let is_routine = advertised.clone().eq(daemon.advertised.iter().copied())
            && !advertised.clone().any(|(_, claims)| claims);
        if !is_routine {
            daemon.advertised = advertised.collect();
            self.trace.note(now, || {
                format!(
                    "n{} advertises (state, claim): {:?}",
                    index + 1,
                    daemon.advertised
                )
            });
        }
        // A beacon takes another path with its own losses, so it does not count for the measured
        // packet loss.
        let beacon = Advertisement {
            broadcast_sequence: None,
            ..advertisement.clone()
        };
        let may_beacon = daemon.core.confirm_beacon_may_be_sent(local);
        if may_beacon {
            self.machines[index]
                .kernel
                .record_beacon(local + self.timing.fence_open_time());
        }
        for advertisement in may_beacon
            .then_some(beacon)
            .into_iter()
            .chain([advertisement])
        {
            let is_unicast = advertisement.broadcast_sequence.is_some();
            let blocked = self.network.closed_port.filter(|_| is_unicast);
            let payload = Arc::new(Payload::Message(Message::Advertisement(advertisement)));
            let Some((incarnation, counter)) = self.next_counter(index) else {
                return;
            };
            for to in (0..self.machines.len()).filter(|to| blocked != Some(*to)) {
                self.send_as(is_routine, index, to, (incarnation, counter), &payload);
            }
        }
    }

    fn send_message(&mut self, index: usize, to: MemberId, message: Message) {
        let Some((incarnation, counter)) = self.next_counter(index) else {
            return;
        };
        self.send(
            index,
            to.0 as usize,
            incarnation,
            counter,
            &Arc::new(Payload::Message(message)),
        );
    }

    /// The daemon's incarnation and the counter of its next datagram.
    pub(crate) fn next_counter(&mut self, index: usize) -> Option<(u64, u64)> {
        let daemon = self.machines[index].daemon.as_mut()?;
        daemon.counter += 1;
        Some((daemon.incarnation, daemon.counter))
    }

    /// Reports the results of a daemon's path checks that have changed. Only
    /// [`PathFaults`](crate::world::machine::PathFaults) fail them.
    pub(crate) fn check_paths(&mut self, index: usize) {
        let faults: Vec<_> = self
            .machines
            .iter()
            .map(|machine| machine.path_faults)
            .collect();
        let Some(daemon) = &mut self.machines[index].daemon else {
            return;
        };
        let mut failed_holders = Vec::new();
        for (number, (check, last)) in &mut daemon.path_checks {
            let fails = match check.path.way {
                Way::Vip { holder, .. } if faults[holder.member.0 as usize].has_no_results => {
                    continue;
                }
                Way::Vip { holder, .. } => {
                    faults[holder.member.0 as usize].as_holder || faults[index].as_checker
                }
                Way::Node { member, .. } | Way::Ring { member, .. } => {
                    faults[member.0 as usize].ports
                }
                Way::Router { .. } | Way::Backend { .. } => false,
            };
            if let (true, Way::Vip { holder, .. }) = (fails, check.path.way) {
                failed_holders.push(holder.member.0 as usize);
            }
            let outcome = if fails {
                PathCheckOutcome::Fails(chinthe_core::FailureKind::Timeout)
            } else {
                PathCheckOutcome::Works
            };
            if last.replace(outcome) != Some(outcome) {
                daemon.inputs.push_back(Input::Path(PathInput::Checked {
                    number: *number,
                    outcome,
                }));
            }
        }
        for holder in failed_holders {
            self.machines[holder].has_failed_path_check = true;
        }
        self.run_daemon(index);
    }

    fn check_backend_soon(&mut self, index: usize, backend: usize) {
        let Some(daemon) = &self.machines[index].daemon else {
            return;
        };
        let incarnation = daemon.incarnation;
        let delay = self
            .random
            .between(Duration::from_millis(1), Duration::from_millis(5));
        self.schedule_in(
            delay,
            Event::HealthCheck {
                machine: index,
                incarnation,
                backend,
                repeat: false,
            },
        );
    }

    pub(crate) fn send_orders(&mut self, index: usize) {
        let local = self.local(index);
        let daemon = self.daemon_mut(index);
        daemon.supervisor.record_orders_sent(local);
        let orders = std::mem::take(&mut daemon.orders);
        let is_asking = std::mem::take(&mut daemon.is_asking);
        let Some(guard) = daemon.guard.filter(|_| is_asking || !orders.is_empty()) else {
            return;
        };
        let at =
            (self.now + self.random.up_to(CHANNEL_DELAY)).max(self.machines[index].last_order_at);
        self.machines[index].last_order_at = at;
        self.schedule_at(
            at,
            Event::Channel {
                machine: index,
                guard,
                event: guard::GuardEvent::Orders(orders),
            },
        );
    }
}
