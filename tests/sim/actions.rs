//! Carries out the outputs of the cores and the actions of the guards on the machines and the network.

use std::rc::Rc;
use std::time::Duration;

use chinthe_core::{Advertisement, Input, MemberId, Message, Output, Resignation};

use crate::guard::{Action, Order};
use crate::machine::{mac, vip_id, vip_index};
use crate::world::{Arp, Event, Payload, World};

/// The longest time from one process of a machine to another.
pub(crate) const CHANNEL_DELAY: Duration = Duration::from_micros(100);
/// The longest time that the kernel needs to add or remove an address.
const KERNEL_DELAY: Duration = Duration::from_micros(300);

/// Outputs of the cores.
impl World {
    /// Passes an input to a core and carries out its outputs.
    pub(crate) fn handle(&mut self, index: usize, input: Input) {
        let local = self.local(index);
        let Some(daemon) = &mut self.machines[index].daemon else { return };
        self.trace.input(self.now, index, &input);
        daemon.core.handle(input, local);
        self.carry_out_all(index);
    }

    pub(crate) fn carry_out_all(&mut self, index: usize) {
        let Some(daemon) = &mut self.machines[index].daemon else { return };
        let outputs: Vec<Output> = std::iter::from_fn(|| daemon.core.poll_output()).collect();
        self.invariants.check_outputs(self.now, index, outputs.len());
        for output in outputs {
            self.carry_out(index, output);
        }
    }

    pub(crate) fn carry_out(&mut self, index: usize, output: Output) {
        let now = self.now;
        match output {
            Output::Advertise(advertisement) => self.advertise(index, advertisement),
            Output::Reply { to, advertisement } => {
                self.send_message(index, to, Message::Advertisement(advertisement));
            }
            Output::QueryPeer { to } => self.send_message(index, to, Message::Query),
            Output::Send { to, message } => self.send_message(index, to, message),
            Output::Hold { vip, until, term, .. } => {
                self.order_with_report(index, Order::Hold { vip: vip_index(vip), until, term });
            }
            Output::Release { vip, .. } => {
                self.order_with_report(index, Order::Release { vip: vip_index(vip) });
                let local = self.local(index);
                if let Some(daemon) = &mut self.machines[index].daemon {
                    daemon.start_missing_guard_at(local);
                }
            }
            Output::Announce { vip, anew } => {
                self.order(index, Order::Announce { vip: vip_index(vip), anew });
            }
            Output::ProbeAddress { vip, mac } => {
                self.order_with_report(index, Order::Probe { vip: vip_index(vip), mac });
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
        for (known, vip) in daemon.advertised.iter_mut().zip(&advertisement.vips) {
            if known.0 != vip.state {
                *known = (vip.state, now);
            }
        }
        // A beacon takes another path with its own losses, so it does not count for the measured packet loss.
        let beacon = Advertisement { broadcast_sequence: None, ..advertisement.clone() };
        let may_beacon = daemon.core.may_beacon(local);
        if may_beacon {
            self.machines[index].kernel.extend_fence(local + self.fence_time);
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

    /// Sends an order that the guard answers with a report.
    fn order_with_report(&mut self, index: usize, order: Order) {
        let local = self.local(index);
        if let Some(daemon) = &mut self.machines[index].daemon {
            daemon.expect_report(local);
        }
        self.order(index, order);
    }

    fn order(&mut self, index: usize, order: Order) {
        let at = (self.now + self.random.up_to(CHANNEL_DELAY)).max(self.machines[index].last_order_at);
        self.machines[index].last_order_at = at;
        let Some(guard) = self.machines[index].daemon.as_ref().and_then(|daemon| daemon.guard) else {
            return;
        };
        self.schedule_at(at, Event::Order { machine: index, guard, order });
    }
}

/// Actions of the guards.
impl World {
    /// Lets a guard handle everything that has arrived, and schedules its next wake-up.
    pub(crate) fn run_guard(&mut self, index: usize, id: u64) {
        if !self.machines[index].runs() {
            return;
        }
        let (now, local) = (self.now, self.local(index));
        let Some(guard) = self.guard_mut(index, id).filter(|guard| !guard.stopped) else { return };
        if guard.starts_at.is_some_and(|at| now < at) {
            return;
        }
        let actions = guard.run(local);
        let deadline = guard.deadline();
        for action in actions {
            self.act(index, id, action);
        }
        let Some(deadline) = deadline else { return };
        let delay = self.random.up_to(CHANNEL_DELAY);
        let at = self.machines[index].clock.global(deadline).max(now) + delay;
        let guard = self.guard_mut(index, id);
        if let Some(guard) = guard.filter(|g| g.wakes_at.is_none_or(|known| at < known || known <= now)) {
            guard.wakes_at = Some(at);
            self.schedule_at(at, Event::WakeGuard { machine: index, guard: id });
        }
    }

    fn act(&mut self, index: usize, id: u64, action: Action) {
        match action {
            Action::OpenFence(vip) => self.open_fence(index, vip, self.fence_time),
            Action::OpenFenceFor { vip, duration } => {
                self.open_fence(index, vip, duration.min(self.fence_time));
            }
            Action::AddAddress(vip) => {
                let local = self.local(index);
                let is_new = !self.machines[index].kernel.has_address(vip);
                let until = self.machines[index].kernel.add(vip, local, &mut self.random);
                let at = self.machines[index].clock.global(until);
                self.schedule_lease_check(index, at);
                if is_new {
                    self.trace.note(self.now, || format!("n{} kernel: vip{} added", index + 1, vip + 1));
                }
            }
            Action::CheckFence(vip) => {
                let is_open = self.machines[index].kernel.answers(vip);
                let guard = self.guard_mut(index, id);
                for action in guard.map(|guard| guard.record_fence(vip, is_open)).unwrap_or_default() {
                    self.act(index, id, action);
                }
            }
            Action::RemoveAddress(vip) => self.remove_address(index, vip, Some(id)),
            Action::Announce(vip) => {
                // A closed fence drops the announcement.
                if self.machines[index].answers(vip) {
                    for to in (0..self.machines.len() + self.clients.len()).filter(|to| *to != index) {
                        self.send_arp(index, to, vip, Arp::Announcement);
                    }
                }
            }
            Action::Probe(vip, known) => {
                if !self.machines[index].is_connected() {
                    return;
                }
                for to in (0..self.machines.len()).filter(|to| *to != index) {
                    self.send_arp(index, to, vip, Arp::Request);
                    if known == Some(mac(to)) {
                        self.send_arp(index, to, vip, Arp::Request);
                    }
                }
            }
            Action::ReportHold { vip, until, term } => {
                self.report(index, id, Input::Held { vip: vip_id(vip), until }, Some(term));
            }
            Action::Report(report) => self.report(index, id, report, None),
            Action::Resign(vip, term) => {
                let resignation = Resignation { id: 0, vip: vip_id(vip), term, successor: None };
                let payload = Rc::new(Payload::Guard { id, resignation });
                // Three times, because packets can be lost.
                for _ in 0..3 {
                    for to in 0..self.machines.len() {
                        self.send(index, to, 0, 0, &payload);
                    }
                }
            }
            Action::Exit => self.machines[index].guards.retain(|guard| guard.id != id),
        }
    }

    fn report(&mut self, index: usize, guard: u64, report: Input, term: Option<u32>) {
        let delay = self.random.up_to(CHANNEL_DELAY + KERNEL_DELAY);
        let at = (self.now + delay).max(self.machines[index].last_report_at);
        self.machines[index].last_report_at = at;
        self.schedule_at(at, Event::Report { machine: index, guard, report: Box::new(report), term });
    }

    fn open_fence(&mut self, index: usize, vip: usize, duration: Duration) {
        let until = self.local(index) + duration;
        self.machines[index].kernel.open_fence(vip, until);
        self.schedule_fence_check(index, until);
    }

    /// Removes an address. The kernel notifies all guards but the one that has removed it.
    pub(crate) fn remove_address(&mut self, index: usize, vip: usize, removed_by: Option<u64>) {
        if !self.machines[index].kernel.remove(vip, self.now) {
            return;
        }
        self.trace.note(self.now, || format!("n{} kernel: vip{} removed", index + 1, vip + 1));
        let mut notified = Vec::new();
        for guard in self.machines[index].guards.iter_mut().filter(|guard| Some(guard.id) != removed_by) {
            guard.report_removal(vip);
            notified.push(guard.id);
        }
        for guard in notified {
            self.schedule_in(CHANNEL_DELAY, Event::WakeGuard { machine: index, guard });
        }
    }
}
