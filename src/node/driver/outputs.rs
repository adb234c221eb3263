//! Outputs of the core, and how the driver carries them out.

use std::net::IpAddr;

use super::Driver;
use super::inputs::wall_clock;
use crate::report::snapshot::mac_text;
use crate::services::pools::pools;
use chinthe_config::Vip;
use chinthe_core::{
    BackendId, Claimant, Member, MemberId, Message, Output, Override, Verdict, VerdictChange, VipId,
    VipInstance,
};
use chinthe_privileged::guard::{OldHolders, clock};
use chinthe_report::telemetry::Event;
use chinthe_wire::member_id;

impl Driver {
    pub(super) fn carry_out_outputs(&mut self) {
        loop {
            while let Some(output) = self.core.poll_output() {
                self.carry_out(output);
            }
            self.guard.send_orders();
            // All together: the core advertises all VIPs and renews all holds after each call.
            let changes = self.draining.take_changes();
            if changes.is_empty() {
                return;
            }
            self.core.handle_all(changes, clock::now());
        }
    }

    fn carry_out(&mut self, output: Output) {
        match output {
            Output::Advertise(mut advertisement) => {
                advertisement.wall_clock = wall_clock();
                let beacon = self.core.may_beacon(clock::now());
                let (sent, beacons) = self.peers.advertise(advertisement, beacon);
                let messages = &self.metrics.counters.peer_messages;
                messages.with(["advertisement", "out"]).inc_by(sent);
                messages.with(["beacon", "out"]).inc_by(beacons);
            }
            Output::Reply { to, mut advertisement } => {
                advertisement.wall_clock = wall_clock();
                self.send(to, &Message::Advertisement(advertisement));
            }
            Output::QueryPeer { to } => self.send(to, &Message::Query),
            Output::Send { to, message } => self.send(to, &message),
            Output::Hold { vip, until, term } => {
                self.draining.end(vip);
                let old_holders = OldHolders::new(&self.core.members().draining(vip, clock::now()));
                self.guard.hold(vip, until, term, old_holders);
            }
            Output::Release { vip, planned } => {
                let now = clock::now();
                self.failovers.record_release_order(vip, now);
                let planned = planned && !self.config.services.is_empty();
                if planned {
                    self.draining.begin(vip, self.addresses_of(vip), now);
                }
                self.guard.release(vip, planned);
            }
            Output::Announce { vip, anew } => self.guard.announce(vip, anew),
            Output::ProbeAddress { vip, mac } => self.guard.probe(vip, mac),
            Output::TryNeighbour { vip, address } => self.guard.try_neighbour(vip, address),
            Output::PoolsChanged => {
                self.status.mark_changed();
                self.update_pools();
            }
            Output::BackendChanged { backend, change } => {
                self.status.mark_changed();
                self.report_verdict(backend, change);
            }
            Output::CheckBackend { backend } => self.health_checks.check_now(backend),
            Output::PauseHealthChecks { backend, pause } => self.health_checks.pause(backend, pause),
            Output::OverrideChanged { entry, .. } => {
                self.status.mark_changed();
                self.measure_convergence(entry);
            }
            Output::MemberRemoved { member, address } => {
                self.cluster.remove_member(member);
                self.peers.remove(address);
            }
            Output::Conflict { vip, by } => self.report_conflict(vip, by),
            Output::Transition(transition) => {
                self.status.mark_changed();
                self.notify(&transition);
                self.failovers.record_transition(transition, &self.metrics, clock::now());
            }
        }
    }

    /// The configuration of a VIP.
    pub(super) fn configured(&self, id: VipId) -> Option<&Vip> {
        let name = self.core.vip(id)?.name();
        self.config.vips.iter().find(|vip| vip.name == name)
    }

    pub(super) fn addresses_of(&self, id: VipId) -> Vec<IpAddr> {
        self.configured(id).into_iter().flat_map(|vip| &vip.addresses).map(|address| address.ip).collect()
    }

    fn send(&mut self, to: MemberId, message: &Message) {
        let Some(address) = self.core.members().get(to).map(Member::address) else { return };
        self.peers.send(address, message);
        self.metrics.counters.peer_messages.with(["advertisement", "out"]).inc();
    }

    /// Sends an advertisement outside the schedule, so that new peers learn of this node at once.
    pub(super) fn introduce(&mut self) {
        let advertisement = self.core.introduce(clock::now());
        self.carry_out(Output::Advertise(advertisement));
    }

    /// Passes the peers' addresses on to the guard and to gossip.
    pub(super) fn update_peers(&mut self) {
        let peers = self.peers.addresses();
        self.gossip.set_peers(peers.iter().copied());
        self.guard.set_peers(peers);
    }

    pub(super) fn update_pools(&mut self) {
        let pools = pools(&self.core, &self.config);
        self.upgrades.old_daemons.set_pools(&pools);
        self.proxy.set_pools(pools);
        self.forwarding.set_services(&self.core, &self.config, &self.identity.name);
    }

    fn report_verdict(&self, id: BackendId, change: VerdictChange) {
        let Some((service, backend)) = self.core.backend(id) else { return };
        let failure = self.incidents.backend_failure(backend);
        let (service, backend) = (service.name(), backend.name());
        self.metrics.backend_changed(service, backend, change.to);
        let from = change.from.as_str();
        match change.to {
            Verdict::Up => Event::BackendUp { service, backend, from }.emit(),
            Verdict::Down => {
                let reason = failure.map(ToString::to_string);
                Event::BackendDown { service, backend, from, reason: reason.as_deref() }.emit();
            }
            Verdict::Unknown => Event::BackendUnknown { service, backend, from }.emit(),
        }
    }

    /// Measures how long an override of another node took to arrive. A starting node receives old ones.
    fn measure_convergence(&self, entry: Override) {
        if entry.stamp.writer != member_id(&self.identity.name) && self.core.is_ready() {
            let age = wall_clock().saturating_sub(entry.stamp.milliseconds);
            self.metrics.counters.gossip_convergence.with([]).observe(age as f64 / 1000.0);
        }
    }

    fn report_conflict(&mut self, id: VipId, by: Claimant) {
        let Some(vip) = self.core.vip(id).map(VipInstance::name) else { return };
        let (source, by) = match by {
            Claimant::Address(mac) => {
                if !self.core.members().is_member_mac(id, mac) {
                    self.incidents.record_foreign_host(id, mac, clock::now());
                }
                ("arp", mac_text(mac))
            }
            Claimant::Member(id) => {
                let member = self.core.members().get(id);
                ("advertisement", member.map(|member| member.name().to_owned()).unwrap_or_default())
            }
        };
        self.metrics.counters.vip_conflicts.with([vip, source]).inc();
        if let Some(more) = self.throttle.admit(("conflict", source), clock::now()) {
            Event::VipConflict { vip, source, by: &by, more }.emit();
        }
    }
}
