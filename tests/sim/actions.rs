//! Carries out the outputs of the cores on the machines and the network.

use std::rc::Rc;
use std::time::Duration;

use chinthe_core::guard::{self, VipOrder};
use chinthe_core::{Advertisement, Input, MemberId, Message, Output, VipState};

use crate::world::{Event, Payload, World};

/// The longest time from one process of a machine to another.
pub(crate) const CHANNEL_DELAY: Duration = Duration::from_micros(100);

impl World {
    /// Passes an input to a core and carries out its outputs.
    pub(crate) fn handle(&mut self, index: usize, input: Input) {
        let local = self.local(index);
        let Some(daemon) = &mut self.machines[index].daemon else { return };
        self.trace.input(self.now, index, &input);
        daemon.core.handle(input, local);
        self.carry_out_all(index, 1);
    }

    /// Passes inputs that have arrived together to a core, and carries out its outputs.
    pub(crate) fn handle_all(&mut self, index: usize, inputs: Vec<Input>) {
        let count = inputs.len();
        if count > 0 {
            let local = self.local(index);
            for input in &inputs {
                self.trace.input(self.now, index, input);
            }
            self.daemon_mut(index).core.handle_all(inputs, local);
            self.carry_out_all(index, count);
        }
    }

    /// Carries out the outputs that follow from this many inputs, until the daemon stalls.
    pub(crate) fn carry_out_all(&mut self, index: usize, inputs: usize) {
        let mut outputs: usize = 0;
        while let Some(output) = self.daemon_mut(index).core.poll_output() {
            let is_transition =
                matches!(output, Output::Transition(_) | Output::Release { .. } | Output::Send { .. });
            self.carry_out(index, output);
            outputs += 1;
            if self.take_stall(index, false, is_transition).is_some() {
                return;
            }
        }
        // The limit is for up to four VIPs.
        self.invariants.check_outputs(
            self.now,
            index,
            outputs.div_ceil(inputs).div_ceil(self.common.vips.div_ceil(4)),
        );
        self.send_orders(index);
    }

    pub(crate) fn carry_out(&mut self, index: usize, output: Output) {
        let now = self.now;
        match output {
            Output::Advertise(advertisement) => self.advertise(index, advertisement),
            Output::Send { to, message } => self.send_message(index, to, message),
            Output::Hold { vip, until, term, opens_fence } => {
                let (local, daemon) = (self.local(index), self.daemon_mut(index));
                daemon.set_draining(vip, None);
                daemon.order(vip, VipOrder::Hold { until, term, opens_fence }, local);
            }
            Output::Release { vip, planned } => {
                let drain_time = self.common.drain_time().filter(|_| planned);
                let (local, daemon) = (self.local(index), self.daemon_mut(index));
                if let Some(time) = drain_time {
                    daemon.set_draining(vip, Some(local + time));
                }
                daemon.order(vip, VipOrder::Release { drain: drain_time.is_some() }, local);
            }
            Output::Ring { vip, ring } => {
                self.trace.note(now, || format!("n{} ring of vip{}: {ring:?}", index + 1, vip.0));
                let local = self.local(index);
                self.daemon_mut(index).order(vip, VipOrder::SetRing(ring), local);
            }
            Output::SharesChanged { .. } => {}
            Output::Route { vip, until } => {
                let local = self.local(index);
                self.daemon_mut(index).order(vip, VipOrder::Route { until }, local);
            }
            Output::Announce { vip, restart } => {
                let local = self.local(index);
                self.daemon_mut(index).order(vip, VipOrder::Announce { restart }, local);
            }
            Output::ProbeAddress { vip, target } => {
                let local = self.local(index);
                self.daemon_mut(index).order(vip, VipOrder::Probe(target), local);
            }
            Output::CheckBackend { backend } => self.check_backend_soon(index, backend.0 as usize),
            Output::Transition(transition) => {
                self.invariants.record_transition(now, transition.cause);
                self.with_invariants(|invariants, world| {
                    invariants.check_acquisition(world, index, &transition);
                });
                self.trace.transition(now, index, &transition);
            }
            Output::PoolsChanged
            | Output::TryNeighbour { .. }
            | Output::BackendChanged { .. }
            | Output::OverrideChanged { .. } => {
                self.schedule_publication(index);
            }
            Output::PauseHealthChecks { backend, pause } => {
                self.schedule_publication(index);
                if !pause {
                    self.check_backend_soon(index, backend.0 as usize);
                }
            }
            Output::MemberRemoved { member, .. } => self.forget_views(index, member),
            Output::Conflict { vip, by } => {
                self.trace.note(now, || format!("n{} conflict with {by:?} over vip{}", index + 1, vip.0));
            }
        }
    }

    fn advertise(&mut self, index: usize, advertisement: Advertisement) {
        let (now, local) = (self.now, self.local(index));
        let Some(daemon) = &mut self.machines[index].daemon else { return };
        for (vip, advertised) in advertisement.vips.iter().enumerate() {
            if (daemon.advertised_active >> vip & 1 == 1) != (advertised.state == VipState::Active) {
                daemon.advertised_active ^= 1 << vip;
                daemon.advertised_since[vip] = now;
            }
        }
        // A beacon takes another path with its own losses, so it does not count for the measured packet loss.
        let beacon = Advertisement { broadcast_sequence: None, ..advertisement.clone() };
        let may_beacon = daemon.core.take_beacon(local);
        if may_beacon {
            self.machines[index].kernel.record_beacon(local + self.timing.fence());
        }
        for advertisement in may_beacon.then_some(beacon).into_iter().chain([advertisement]) {
            let payload = Rc::new(Payload::Message(Message::Advertisement(advertisement)));
            let Some((incarnation, counter)) = self.next_counter(index) else { return };
            for to in 0..self.machines.len() {
                self.send(index, to, incarnation, counter, &payload);
            }
        }
    }

    fn send_message(&mut self, index: usize, to: MemberId, message: Message) {
        let Some((incarnation, counter)) = self.next_counter(index) else { return };
        self.send(index, to.0 as usize, incarnation, counter, &Rc::new(Payload::Message(message)));
    }

    /// The daemon's incarnation and the counter of its next datagram.
    pub(crate) fn next_counter(&mut self, index: usize) -> Option<(u64, u64)> {
        let daemon = self.machines[index].daemon.as_mut()?;
        daemon.counter += 1;
        Some((daemon.incarnation, daemon.counter))
    }

    fn check_backend_soon(&mut self, index: usize, backend: usize) {
        let Some(daemon) = &self.machines[index].daemon else { return };
        let incarnation = daemon.incarnation;
        let delay = self.random.between(Duration::from_millis(1), Duration::from_millis(5));
        self.schedule_in(delay, Event::HealthCheck { machine: index, incarnation, backend, repeat: false });
    }

    fn send_orders(&mut self, index: usize) {
        let local = self.local(index);
        let daemon = self.daemon_mut(index);
        daemon.supervisor.record_orders_sent(local);
        let orders = std::mem::take(&mut daemon.orders);
        let is_asking = std::mem::take(&mut daemon.is_asking);
        let Some(guard) = daemon.guard.filter(|_| is_asking || !orders.is_empty()) else { return };
        let at = (self.now + self.random.up_to(CHANNEL_DELAY)).max(self.machines[index].last_order_at);
        self.machines[index].last_order_at = at;
        self.schedule_at(at, Event::Channel { machine: index, guard, event: guard::Event::Orders(orders) });
    }
}
