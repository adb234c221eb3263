//! The effects of health checks, other nodes' health views and operator overrides on the backends.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::Core;
use super::event::{LinkState, Output};
use super::ids::{BackendId, MemberId, ServiceId, VipId};
use super::message::Mac;
use super::services::{AdminChange, Advice, Backend, ResolvedAddress, Service, VerdictChange};
use super::time::Time;
use super::transition::Verdict;

impl Core {
    pub(super) fn record_addresses(&mut self, id: BackendId, name: &str, addresses: &[ResolvedAddress]) {
        let me = self.settings.me;
        let change = self.backend_mut(id).and_then(|backend| backend.resolve(name, addresses, me));
        self.report_change(id, change);
    }

    pub(super) fn record_health_check(
        &mut self,
        id: BackendId,
        address: Option<SocketAddr>,
        success: bool,
        now: Time,
    ) {
        let me = self.settings.me;
        let Some(service) = self.services.iter_mut().find(|service| service.has_backend(id)) else { return };
        let change = service.record_check(id, address, success, me, now);
        let service = service.id();
        self.advertise_now |= success && self.is_lost_by_holder(service, now);
        self.report_change(id, change);
    }

    pub(super) fn record_advice(&mut self, id: BackendId, address: SocketAddr, advice: Advice) {
        let me = self.settings.me;
        let change = self.backend_mut(id).and_then(|backend| backend.advise(address, advice, me));
        self.report_change(id, change);
    }

    fn report_change(&mut self, backend: BackendId, change: Option<VerdictChange>) {
        let Some(change) = change else { return };
        self.advertise_now = true;
        self.outputs.push_back(Output::PoolsChanged);
        if change.from != change.to {
            self.outputs.push_back(Output::BackendChanged { backend, change });
        }
    }

    /// Ejects an address after a failed connection. A health check at once shows whether it is down.
    pub(super) fn record_connect_failure(&mut self, id: BackendId, address: SocketAddr) {
        if self.backend_mut(id).is_some_and(|backend| backend.eject(address)) {
            self.outputs.push_back(Output::PoolsChanged);
            self.outputs.push_back(Output::CheckBackend { backend: id });
        }
    }

    /// Continues the slow starts of addresses that are up again.
    pub(super) fn continue_slow_starts(&mut self, now: Time) {
        let backends = self.services.iter_mut().flat_map(Service::backends_mut);
        // All of them continue, also after the first change.
        let changes =
            backends.map(|backend| backend.continue_slow_start(now)).filter(|has_changed| *has_changed);
        if changes.count() > 0 {
            self.outputs.push_back(Output::PoolsChanged);
        }
    }

    pub(super) fn slow_start_deadline(&self) -> Option<Time> {
        self.services.iter().flat_map(Service::backends).filter_map(Backend::slow_start_deadline).min()
    }

    /// Records another member's verdicts. Where they differ from this node's, the backend is checked at once.
    pub(super) fn record_health_views(&mut self, member: MemberId, service: ServiceId, verdicts: &[Verdict]) {
        let Some(service) = self.service_mut(service) else { return };
        let differing = service.record_views(member, verdicts);
        self.revision += 1;
        self.outputs.extend(differing.into_iter().map(|backend| Output::CheckBackend { backend }));
    }

    pub(super) fn service_mut(&mut self, id: ServiceId) -> Option<&mut Service> {
        self.services.iter_mut().find(|service| service.id() == id)
    }

    fn backend_mut(&mut self, id: BackendId) -> Option<&mut Backend> {
        self.services.iter_mut().flat_map(Service::backends_mut).find(|backend| backend.id() == id)
    }

    pub(super) fn record_link(&mut self, vip: VipId, state: LinkState, mac: Mac, now: Time) {
        let Some(vip) = self.vip_index(vip) else { return };
        let had_link = self.has_link();
        let before = std::mem::replace(&mut self.links[vip], state);
        self.vips[vip].mac = mac;
        self.vips[vip].is_link_known = true;
        self.revision += 1;
        self.advertise_now = true;
        if before == state {
            return;
        }
        if had_link && self.has_link() {
            // During a round the node isn't ready anyway: it has just started, or all its links have returned together.
            if before.obstacle().is_some() && self.services.iter().all(Service::is_round_complete) {
                self.reach[vip].loss.suspect(now);
            }
            // The VIPs on other interfaces stay. Backends that this node no longer reaches are soon known.
            self.check_all_backends();
        } else {
            // The earlier results say nothing about the backends that this node reaches now.
            self.start_health_check_round();
        }
    }

    /// Whether an interface can have its VIP.
    fn has_link(&self) -> bool {
        self.links.iter().any(|link| link.obstacle().is_none())
    }

    /// Checks the backends of these services at once, because the holder of a VIP has lost its own.
    pub(super) fn recheck_services(&mut self, services: &BTreeSet<ServiceId>) {
        let services = self.services.iter().filter(|service| services.contains(&service.id()));
        let backends = services.flat_map(Service::backends);
        self.outputs.extend(backends.map(|backend| Output::CheckBackend { backend: backend.id() }));
    }

    /// Checks every backend at once. This node isn't ready before all results are there.
    pub(super) fn start_health_check_round(&mut self) {
        self.services.iter_mut().for_each(Service::start_round);
        self.check_all_backends();
    }

    fn check_all_backends(&mut self) {
        let backends = self.services.iter().flat_map(Service::backends);
        self.outputs.extend(backends.map(|backend| Output::CheckBackend { backend: backend.id() }));
    }

    /// Applies the operator overrides to this node and to the backends, if one of them is new or has expired.
    pub(super) fn apply_overrides(&mut self, now: Time) {
        if self.apply_overrides_at.is_none_or(|at| now < at) {
            return;
        }
        self.apply_overrides_at = self.overrides.deadline(now);
        self.admin_state = self.overrides.node(&self.settings.name, now);
        for service in &mut self.services {
            for (backend, change) in service.apply_overrides(&self.overrides, self.settings.me, now) {
                self.outputs.push_back(Output::PoolsChanged);
                let pause = match change {
                    AdminChange::Pools => continue,
                    AdminChange::PauseChecks => true,
                    AdminChange::ResumeChecks => false,
                };
                self.outputs.push_back(Output::PauseHealthChecks { backend, pause });
            }
        }
    }
}
