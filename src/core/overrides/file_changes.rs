//! The overrides that a change of this node's configuration ends.
//!
//! A new weight in the file is the operator's latest word, so it ends the override of that weight,
//! unless the cluster had that file before the override was set. A backend
//! that was removed and returns with another address is another server, so its drain ends.

use std::collections::BTreeMap;

use crate::model::{
    AdminState, ConfiguredBackend, OverrideKind, OverrideTarget, Overrides, ServiceSettings,
    TargetedOverride, Time,
};

/// Updates [`Overrides::configured`] from the `services`. Returns whether that has changed, and the
/// overrides that have to end. Each has the target for one service, also if it is one for all.
pub(super) fn follow_file(
    overrides: &mut Overrides,
    services: &[ServiceSettings],
    now: Time,
) -> (bool, Vec<TargetedOverride>) {
    let mut all = BTreeMap::new();
    let named = overrides.named_backends();
    for service in services {
        let is_named = named.in_service(&service.name);
        for backend in service.backends.iter().filter(|one| is_named(&one.name)) {
            let present = ConfiguredBackend {
                service: service.name.clone(),
                backend: backend.name.clone(),
                address: backend.address.clone(),
                weight: backend.weight,
                is_removed: false,
            };
            all.insert((&*service.name, &*backend.name), present);
        }
    }
    let mut ended = Vec::new();
    for before in &overrides.configured {
        let key = (&*before.service, &*before.backend);
        let present = all.entry(key).or_insert_with(|| ConfiguredBackend {
            is_removed: true,
            ..before.clone()
        });
        let kinds = [
            (present.weight != before.weight).then_some(OverrideKind::Weight),
            (before.is_removed && present.address != before.address).then_some(OverrideKind::State),
        ];
        for kind in kinds.into_iter().flatten() {
            let target = OverrideTarget::Backend {
                service: before.service.clone(),
                backend: before.backend.clone(),
            };
            let applying = (overrides.applying(&target, kind, now).into_iter())
                .filter(|(_, entry)| entry.weight_in_file != Some(present.weight));
            ended.extend(applying.map(|(_, entry)| (target.clone(), entry.clone())));
        }
    }
    let has_override = |one: &ConfiguredBackend| {
        overrides.backend_state_and_weight(&one.service, &one.backend, now)
            != (AdminState::Ready, None)
    };
    let configured: Vec<_> = all.into_values().filter(has_override).collect();
    let has_changed = configured != overrides.configured;
    overrides.configured = configured;
    (has_changed, ended)
}
