//! Finds the servers and services that would lose an operator's override because a new file renames them. An
//! override belongs to the names of a service and of its backend, not to the address.

use std::collections::BTreeSet;

use super::baseline::Baseline;
use chinthe_config::{Config, Failure, Forward};

/// The error for the first service that has a block of its own, which wouldn't apply any more: another
/// name takes its port, or the kernel forwards its clients.
pub(super) fn find_lost_block(config: &Config, baseline: &Baseline) -> Option<Failure> {
    let mut with_blocks = baseline.services.iter().filter(|old| old.has_own_block);
    with_blocks.find_map(|old| {
        if let Some(kept) = config.services.iter().find(|new| new.id == old.id) {
            return (kept.forward == Forward::Kernel).then(|| {
                Failure::new(
                    format!("`{}` has blocked clients now, and loses these blocks with `forward = \"kernel\"`", kept.name),
                    "keep the proxy until the blocks have ended, or drop these clients in the firewall",
                )
            });
        }
        let renamed = config.services.iter().find(|new| {
            baseline.services.iter().all(|running| running.id != new.id)
                && new.transport == old.transport
                && new.listen.iter().any(|address| old.listen.contains(address))
        })?;
        let name = &renamed.name;
        Some(Failure::new(
            format!("a service has blocked clients now, and loses these blocks under its new name `{name}`"),
            format!("keep the old name until the blocks have ended, or set them again for `{name}` after the change"),
        ))
    })
}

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
