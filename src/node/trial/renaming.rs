//! Finds the servers that would lose an operator's override because a new file renames them. An
//! override belongs to the names of a service and of its backend, not to the address.

use std::collections::BTreeSet;

use super::baseline::Baseline;
use chinthe_config::{Config, Failure};

/// The error for the first server that has an override now, and none under its new name.
pub(super) fn find_lost_override(config: &Config, baseline: &Baseline) -> Option<Failure> {
    let running: BTreeSet<_> = baseline.backends.iter().map(|(id, _)| *id).collect();
    let overridden: BTreeSet<_> = baseline.overridden.iter().map(|(id, _)| *id).collect();
    let backends = || {
        let services = config.services.iter();
        services.flat_map(|service| {
            service
                .backends
                .iter()
                .map(move |backend| (service, backend))
        })
    };
    baseline.overridden.iter().find_map(|(id, address)| {
        let namesake = backends().find(|(_, backend)| backend.id == *id);
        if namesake.is_some_and(|(_, backend)| backend.address.to_string() == *address) {
            return None;
        }
        let (service, backend) = backends().find(|(service, backend)| {
            // Two backends of a service can swap their names. In another service, a running
            // backend with this address has had clients all the time.
            let is_sibling = namesake.is_some_and(|(own, _)| own.id == service.id);
            (is_sibling || !running.contains(&backend.id))
                && !overridden.contains(&backend.id)
                && backend.address.to_string() == *address
        })?;
        let name = format!("{}/{}", service.name, backend.name);
        Some(Failure::new(
            format!("{address} has a drain, maint or weight now, and loses it under its new name `{name}`"),
            format!("keep the old name until the override has ended, or set it again for `{name}` after the change"),
        ))
    })
}
