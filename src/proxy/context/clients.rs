//! What depends on a client's address: blocks, rules and limits, and the record of who has come.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::WorkerContext;
use crate::limits::sources::SourcePermit;
use crate::model::plan::ServiceIndex;
use crate::model::record::CloseReason;
use crate::model::report::{ProxyReport, Rejection};
use crate::model::source::{Source, SourceLimits};
use chinthe_config::SampledClient;
use chinthe_model::EndpointId;

impl WorkerContext {
    /// Decides whether a new client is served, and counts it as new and for the limits per source.
    /// `Ok(None)` if the service has no such limit.
    #[inline]
    pub(crate) fn take_permit(
        &mut self,
        service: ServiceIndex,
        address: IpAddr,
        server_name: Option<&Arc<str>>,
    ) -> Result<Option<SourcePermit>, Rejection> {
        if let Some(reason) = self.refusal_by_address(service, address) {
            return Err(reason);
        }
        let permit = if self.limits_sources(service) {
            Some(self.take_source_permit(service, address.into())?)
        } else {
            None
        };
        let id = self.service_id(service);
        self.arrivals.record(id, address, server_name, self.now);
        Ok(permit)
    }

    /// Offers a client with this result of [`take_permit`](Self::take_permit) to the sample. One that the
    /// file refuses has nothing to lose by another file.
    pub(crate) fn sample<T>(
        &mut self,
        permit: &Result<T, Rejection>,
        facts: impl FnOnce() -> Option<SampledClient>,
    ) {
        if !matches!(permit, Err(Rejection::NotAllowed))
            && let Some(mut client) = facts()
        {
            client.was_blocked = matches!(permit, Err(Rejection::Blocked));
            self.sampler.offer(client, self.now);
        }
    }

    /// Why a service refuses each client with this address, if it does.
    #[inline]
    pub(crate) fn refusal_by_address(
        &self,
        service: ServiceIndex,
        address: IpAddr,
    ) -> Option<Rejection> {
        let plan = &self.plan.services[service.position()];
        if self.orders.is_blocked(plan.id, address) {
            return Some(Rejection::Blocked);
        }
        let has_lists = !plan.allow.is_empty() || !plan.deny.is_empty();
        (has_lists && !chinthe_config::is_admitted(address, &plan.allow, &plan.deny))
            .then_some(Rejection::NotAllowed)
    }

    fn take_source_permit(
        &mut self,
        service: ServiceIndex,
        source: Source,
    ) -> Result<SourcePermit, Rejection> {
        let limits = self.plan.services[service.position()].source_limits;
        let permit = self.plan.sources[service.position()].take_permit(source, limits, self.now);
        if permit.is_none() && self.source_limit_reports.is_due(self.now) {
            self.report(ProxyReport::SourceLimit {
                service: self.service_id(service),
                source,
            });
        }
        permit.ok_or(Rejection::SourceLimit)
    }

    /// Whether connections from this address must begin with a PROXY header.
    #[inline]
    pub(crate) fn needs_header(&self, service: ServiceIndex, address: IpAddr) -> bool {
        self.plan.services[service.position()]
            .accept_proxy
            .iter()
            .any(|network| network.contains(&address))
    }

    pub(crate) fn limits_sources(&self, service: ServiceIndex) -> bool {
        self.plan.services[service.position()].source_limits != SourceLimits::NONE
    }

    /// Counts a connection that is open already, also above the limit.
    pub(crate) fn add_permit(&self, service: ServiceIndex, source: Source) -> Option<SourcePermit> {
        self.plan.sources[service.position()].take_permit(source, SourceLimits::NONE, self.now)
    }

    /// Records the address of a client that gets no backend. Unless the client `is_logged` as a
    /// connection, the log gets a line for it, within a limit.
    #[cold]
    pub(crate) fn record_refusal(
        &self,
        service: ServiceIndex,
        client: SocketAddr,
        server_name: Option<&Arc<str>>,
        reason: Rejection,
        is_logged: bool,
    ) {
        let refusals = &self.plan.refusals[service.position()];
        let may_log = refusals.record(client.ip(), server_name, reason, self.now);
        if may_log
            && !is_logged
            && let Some(mut record) = self.begin_record(service, server_name, || Some(client))
        {
            record.end = CloseReason::Rejected(reason);
            (record.service_connections, record.node_connections) = self.open_connections(service);
            (self.config.log)(record);
        }
    }

    /// Why an operator's order ends the connection or session in `slot`, if it does.
    pub(crate) fn ordered_end(
        &self,
        service: ServiceIndex,
        client: Option<SocketAddr>,
        endpoint: Option<EndpointId>,
        slot: usize,
    ) -> Option<CloseReason> {
        self.orders.reason_to_end(
            self.service_id(service),
            client.map(|client| client.ip()),
            endpoint.map(|endpoint| (self.pools.backend_of(service, endpoint), endpoint.address)),
            (self.number as u64) << 32 | slot as u64,
        )
    }
}
