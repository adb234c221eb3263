//! Operator overrides that are set on this node: checks, and how they reach the core.

use std::collections::BTreeSet;

use jiff::Timestamp;

use crate::report::snapshot;
use chinthe_config::{Config, Identity, did_you_mean, duration_text};
use chinthe_core::{Core, Input, Override, OverrideTarget, Time};
use chinthe_report::admin::{
    Operator, OverrideRefused, OverrideRequest, OverrideResult, OverrideSetting, target_text,
};
use chinthe_report::telemetry::Event;
use chinthe_wire::member_id;

/// Gives an override to the core. Returns all overrides of the same target that are then in force.
pub(super) fn apply(
    core: &mut Core,
    config: &Config,
    identity: &Identity,
    request: &OverrideRequest,
    operator: Operator,
    now: Time,
) -> OverrideResult {
    check_target(core, config, identity, &request.target)?;
    let mut request = request.clone();
    if let OverrideTarget::Vip { vip } = &mut request.target
        && let Some(configured) = config.vips.iter().find(|known| known.name == *vip)
    {
        configured.elected_as().clone_into(vip);
    }
    let wall_clock = u64::try_from(Timestamp::now().as_millisecond()).unwrap_or_default();
    for setting in &request.settings {
        if let OverrideSetting::Holder(Some(node)) = setting {
            check_holder(core, config, identity, node)?;
        }
        let expires = request.duration.map(|duration| wall_clock.saturating_add(duration.as_millis() as u64));
        let entry = Override {
            value: setting.into(),
            stamp: core.overrides().stamp(wall_clock, member_id(&identity.name)),
            expires_unix_ms: expires,
            expires_at: request.duration.map(|duration| now + duration),
        };
        core.handle(Input::Override { target: request.target.clone(), entry }, now);
        if !core.overrides().iter().any(|known| known == (&request.target, &entry)) {
            return Err(OverrideRefused::TooMany);
        }
        Event::OperatorSaid {
            of: &target_text(&request.target),
            says: &setting.to_string(),
            lasting: &request.duration.map_or_else(|| "until changed".into(), duration_text),
            by: &operator.to_string(),
        }
        .emit();
    }
    let mut overrides = snapshot::overrides(core, identity, now);
    overrides.entries.retain(|entry| entry.target == request.target);
    Ok(overrides)
}

/// An override needs an existing target: it would have no effect because of a typing error.
fn check_target(
    core: &Core,
    config: &Config,
    identity: &Identity,
    target: &OverrideTarget,
) -> Result<(), OverrideRefused> {
    let services = &config.services;
    match target {
        OverrideTarget::Backend { service, backend } => {
            let Some(found) = services.iter().find(|known| known.name == *service) else {
                return check_name("service", service, services.iter().map(|service| &*service.name));
            };
            let backends = found.backends.iter().map(|backend| &*backend.name);
            check_name(&format!("backend of `{service}`"), backend, backends)
        }
        OverrideTarget::Everywhere { backend } => {
            let backends = services.iter().flat_map(|service| &service.backends);
            check_name("backend", backend, backends.map(|backend| &*backend.name))
        }
        OverrideTarget::Vip { vip } => check_name("VIP", vip, config.vips.iter().map(|vip| &*vip.name)),
        OverrideTarget::Node { node } => {
            let members = core.members().iter().map(|(_, member)| member.name());
            let configured = config.cluster.nodes.keys().map(String::as_str);
            check_name("node", node, members.chain(configured).chain([&*identity.name]))
        }
    }
}

fn check_holder(
    core: &Core,
    config: &Config,
    identity: &Identity,
    node: &str,
) -> Result<(), OverrideRefused> {
    check_target(core, config, identity, &OverrideTarget::Node { node: node.into() })?;
    if config.cluster.witness.iter().any(|witness| witness == node) {
        return Err(OverrideRefused::UnknownTarget(format!("`{node}` is a witness: it can't hold a VIP")));
    }
    Ok(())
}

fn check_name<'n>(
    kind: &str,
    name: &str,
    known: impl Iterator<Item = &'n str>,
) -> Result<(), OverrideRefused> {
    let known: BTreeSet<&str> = known.collect();
    if known.contains(name) {
        return Ok(());
    }
    let similar = did_you_mean(name, known).map(|similar| format!(": did you mean `{similar}`?"));
    Err(OverrideRefused::UnknownTarget(format!(
        "there is no {kind} called `{name}`{}",
        similar.unwrap_or_default()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::start::example;
    use chinthe_core::AdminState;
    use chinthe_report::admin::OverrideList;

    fn drain(target: OverrideTarget) -> Result<OverrideList, String> {
        let (config, identity, mut core) = example::node();
        let settings = vec![OverrideSetting::State(AdminState::Drain)];
        let request = OverrideRequest { target, settings, duration: None };
        let operator = Operator::Socket { uid: None };
        let outcome = apply(&mut core, &config, &identity, &request, operator, Time::ZERO);
        outcome.map_err(|refusal| refusal.to_string())
    }

    #[test]
    fn an_override_is_in_force_at_once() {
        let overrides = drain(OverrideTarget::Node { node: "ha1".into() }).expect("the node exists").entries;
        assert_eq!(overrides.len(), 1);
        assert_eq!(overrides[0].by, "ha1");
    }

    #[test]
    fn a_wrong_name_is_refused_with_a_similar_one() {
        let node = |node: &str| OverrideTarget::Node { node: node.into() };
        let refused = |target| drain(target).expect_err("the name is wrong");
        assert_eq!(refused(node("ha9")), "there is no node called `ha9`: did you mean `ha1`?");
        assert_eq!(refused(node("web9")), "there is no node called `web9`");
        let backend = OverrideTarget::Backend { service: "myweb".into(), backend: "wbe1".into() };
        assert_eq!(refused(backend), "there is no backend of `myweb` called `wbe1`: did you mean `web1`?");
    }
}
