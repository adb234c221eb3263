//! `min_backends`: whether a command leaves a service enough usable servers. A *server* is one address of
//! a backend.

use std::collections::BTreeSet;

use super::{Backend, Endpoint, Service};
use crate::model::{
    AdminState, CommandRefusal, EndpointId, MemberId, OverrideCommand, OverrideTarget,
    OverrideValue, Verdict,
};

/// Refuses a `command` that takes a usable server out, and leaves fewer than `configured`. `holders`
/// are the nodes that hold a VIP. A `silent` server doesn't count among those that are left.
pub(crate) fn check_min_backends(
    service: &Service,
    configured: Option<usize>,
    command: &OverrideCommand,
    holders: &[MemberId],
    silent: &BTreeSet<EndpointId>,
) -> Result<(), CommandRefusal> {
    let (mut servers, mut left, mut unchecked, mut takes_usable) = (0, 0, 0, false);
    for backend in service.backends() {
        let mut changes: Vec<_> = command.changes().collect();
        changes.retain(|(target, _)| target.names_backend(service.name(), backend.name()));
        servers += backend.endpoints().len().max(1);
        for endpoint in backend.endpoints() {
            let id = (endpoint.address()).map(|address| EndpointId::new(address, backend.id()));
            match health(backend, endpoint, holders) {
                Verdict::Down => {}
                _ if !is_in_service(backend, endpoint, &changes) => {
                    takes_usable |= is_in_service(backend, endpoint, &[]);
                }
                _ if id.is_some_and(|id| silent.contains(&id)) => {}
                Verdict::Up => left += 1,
                Verdict::Unknown => unchecked += 1,
            }
        }
    }
    let needed = configured.unwrap_or(usize::from(servers > 1));
    if !takes_usable || left >= needed {
        return Ok(());
    }
    Err(CommandRefusal::TooFewServers {
        service: service.name().into(),
        left,
        needed,
        may_pass: left + unchecked >= needed,
    })
}

/// Whether operators and agents let a server get clients, after these `changes` of its backend.
fn is_in_service(
    backend: &Backend,
    endpoint: &Endpoint,
    changes: &[(&OverrideTarget, OverrideValue)],
) -> bool {
    let (mut weight, mut share) = (backend.weight(), endpoint.share());
    for (target, value) in changes {
        let address = match target {
            OverrideTarget::Address { address, .. } => Some(*address),
            _ => None,
        };
        match *value {
            _ if address.is_some() && address != endpoint.address() => {}
            OverrideValue::Weight(own) if address.is_some() => share = endpoint.share_with(own),
            OverrideValue::Weight(own) => weight = own.unwrap_or(backend.settings().weight),
            OverrideValue::State(AdminState::Drain | AdminState::Maint)
            | OverrideValue::Registered(false) => return false,
            _ => {}
        }
    }
    backend.admin_state().max(endpoint.admin) == AdminState::Ready
        && endpoint.is_allowed_by_agent()
        && !backend.is_stale
        && weight.min(share) > 0
}

/// Whether a server would serve clients. `Unknown` until its next health check has shown that.
fn health(backend: &Backend, endpoint: &Endpoint, holders: &[MemberId]) -> Verdict {
    // The holders have the clients, so their verdicts count before this node's. The nodes exchange none
    // about single addresses.
    let holder_has = |verdict| {
        let views = backend.member_verdicts();
        backend.endpoints().len() == 1 && holders.iter().any(|one| views.get(*one) == verdict)
    };
    match endpoint.verdict() {
        Verdict::Unknown => Verdict::Unknown,
        Verdict::Up if !endpoint.is_up_and_not_ejected() => Verdict::Unknown,
        _ if holder_has(Verdict::Up) => Verdict::Up,
        _ if holder_has(Verdict::Down) => Verdict::Down,
        own => own,
    }
}
