//! The validation and creation of the overrides that an operator sets on this node. An override is
//! a manual setting such as the drain of a backend or node, or the move of a VIP.

use chinthe_report::exchange::wall_clock_unix_ms;

use super::addresses;
use crate::setup::Node;
use crate::setup::errors::find_name;
use chinthe_config::{Failure, Vip};
use chinthe_core::{
    AdminState, Core, MemberId, MoveRefusal, OverrideCommand, OverrideTarget, OverrideValue, Time,
};
use chinthe_report::admin::{Operator, OverrideRefused, OverrideRequest, OverrideSetting};
use chinthe_report::status::{describe_faults, describe_shortage, list};
use chinthe_wire::{member_id, vip_id};

/// Checks that the names in an operator's request exist, and returns it in the terms of the core.
pub(super) fn resolve_command(
    core: &Core,
    node: &Node,
    request: &OverrideRequest,
    operator: &Operator,
) -> Result<OverrideCommand, OverrideRefused> {
    let mut command = new_command(request, operator);
    command.target = resolve_target(core, node, &request.target, &request.settings)?;
    for (target, weight) in &mut command.further_weights {
        *target = resolve_target(core, node, target, &[OverrideSetting::Weight(*weight)])?;
    }
    Ok(command)
}

/// Returns the backend, address, VIP, node or client that gets the `settings`. For a VIP in a group of
/// VIPs that move together, that is the group's leading VIP.
fn resolve_target(
    core: &Core,
    node: &Node,
    target: &OverrideTarget,
    settings: &[OverrideSetting],
) -> Result<OverrideTarget, OverrideRefused> {
    let is_registration = matches!(settings, [OverrideSetting::Registered(_)]);
    let mut target = target.clone();
    if let OverrideTarget::Address {
        service,
        backend,
        address,
    } = &mut target
        && (address.port() == 0 || is_registration)
    {
        let found = addresses::find_backend(core, service, backend);
        *address = found.map_or(Ok(*address), |one| {
            addresses::complete(one, *address, is_registration)
        })?;
    }
    // An override whose target only another node's file has can be ended here, too.
    let is_end = (settings.iter()).all(|setting| OverrideValue::from(setting).is_default());
    let mut rows = core.overrides().rows();
    let is_own_kind = |value| matches!(value, OverrideValue::Registered(_)) == is_registration;
    if !(is_end && rows.any(|(known, row)| *known == target && is_own_kind(row.value))) {
        check_target_exists(core, node, &target, is_registration)?;
    }
    for setting in settings {
        if let OverrideSetting::Holder(Some(holder)) = setting {
            check_node_can_hold_vips(core, node, holder)?;
        }
    }
    Ok(match &target {
        OverrideTarget::Vip { vip } => {
            let configured = node.config.vips.iter().find(|known| known.name == *vip);
            OverrideTarget::Vip {
                vip: configured.map_or(vip.as_str(), Vip::elected_as).to_owned(),
            }
        }
        other => other.clone(),
    })
}

/// The request of an `operator` in the terms of the core, with its targets as they are written.
pub(super) fn new_command(request: &OverrideRequest, operator: &Operator) -> OverrideCommand {
    let mut owner = operator.owner.clone();
    if let Some(label) = &request.owner {
        owner.label.clone_from(label);
    }
    OverrideCommand {
        target: request.target.clone(),
        further_weights: request.further_weights.clone(),
        values: request.settings.iter().map(OverrideValue::from).collect(),
        owner,
        duration: request.duration,
        close_after: request.close_after,
        force: request.force,
        author: operator.description.clone(),
        reason: request.reason.clone().unwrap_or_default(),
    }
}

/// Refuses a request to drain a node if a VIP would not be served without that node and the nodes
/// that are drained already, or if the ports of a remaining node are not checked yet. Other
/// requests and forced ones pass.
pub(super) fn check_drain_keeps_vips_served(
    core: &Core,
    node: &Node,
    request: &OverrideRequest,
    now: Time,
) -> Result<(), OverrideRefused> {
    let OverrideTarget::Node { node: name } = &request.target else {
        return Ok(());
    };
    if request.force || request.settings == [OverrideSetting::State(AdminState::Ready)] {
        return Ok(());
    }
    let drained = other_drained_nodes(core, node, name, now);
    let without: Vec<_> = drained
        .iter()
        .copied()
        .chain([&**name])
        .map(member_id)
        .collect();
    let spares = core.node_order(now);
    let refuse = |reason, may_pass| Err(OverrideRefused::Harmful { reason, may_pass });
    for vip in core.vips() {
        let is_served = core.holders().of(vip.id(), now).is_some()
            || spares.check_served_without(vip.id(), &[]).is_ok();
        if is_served && let Err(shortage) = spares.check_served_without(vip.id(), &without) {
            let drained = list(
                " and the drained ",
                drained.iter().map(|node| format!("`{node}`")),
                ", ",
            );
            let next = spares.next_holder(vip.id(), &without);
            let next = next.map(|id| format!(" (that is `{}`)", node_name(id, core, node)));
            let reason = format!(
                "`{}` would not be served without `{name}`{drained}: {}{}",
                vip.name(),
                describe_shortage(shortage),
                next.unwrap_or_default()
            );
            return refuse(
                reason,
                has_recently_undrained_node(core, |other| other != name)
                    || spares.has_starting_node(&without)
                    || spares.has_backup_awaiting_path_checks(&without),
            );
        }
    }
    if spares.has_backup_awaiting_path_checks(&without) {
        return refuse("the ports of another node are not checked yet".into(), true);
    }
    Ok(())
}

/// The drained nodes, except the one with this `name`.
fn other_drained_nodes<'a>(core: &'a Core, node: &'a Node, name: &str, now: Time) -> Vec<&'a str> {
    let members = core.roster().nodes_expected_to_run();
    let names = members
        .map(|record| &*record.name)
        .chain([&*node.identity.name]);
    let is_drained = |other: &str| core.overrides().node_state(other, now) != AdminState::Ready;
    names
        .filter(|other| *other != name && is_drained(other))
        .collect()
}

/// The warning before the drain of a node, if a VIP then depends on a single node.
pub(super) fn warn_of_last_spare(
    core: &Core,
    node: &Node,
    request: &OverrideRequest,
    now: Time,
) -> Option<Failure> {
    let OverrideTarget::Node { node: name } = &request.target else {
        return None;
    };
    if request.settings == [OverrideSetting::State(AdminState::Ready)] {
        return None;
    }
    let drained = other_drained_nodes(core, node, name, now).into_iter();
    let without: Vec<_> = drained.chain([&**name]).map(member_id).collect();
    let order = core.node_order(now);
    let vip = core.vips().iter().find(|vip| {
        let also_next = without
            .iter()
            .copied()
            .chain(order.next_holder(vip.id(), &without));
        (order.check_served_without(vip.id(), &also_next.collect::<Vec<_>>())).is_err()
    })?;
    Some(Failure::new(
        format!("without `{name}`, `{}` has no spare node", vip.name()),
        "keep the drain short: the failure of another node would be an outage",
    ))
}

/// Refuses a request to move a VIP unless the destination node would then rank first among the
/// candidates for that VIP. Other requests pass. `target` is that of the
/// [resolved](resolve_command) command.
pub(super) fn check_vip_move_can_succeed(
    core: &Core,
    node: &Node,
    target: &OverrideTarget,
    request: &OverrideRequest,
    now: Time,
) -> Result<(), OverrideRefused> {
    let (OverrideTarget::Vip { vip }, Some(OverrideSetting::Holder(Some(name)))) =
        (target, request.settings.last())
    else {
        return Ok(());
    };
    let id = vip_id(vip);
    let destination = member_id(name);
    let Err(refusal) = core.node_order(now).check_move(id, destination) else {
        return Ok(());
    };
    let observed = core.observe(now);
    let is_running = observed.cluster.is_running(destination);
    let candidate = observed.vip(id).and_then(|vip| vip.candidate(destination));
    let reason = match refusal {
        MoveRefusal::NotEligible if !is_running => "it doesn't run".to_owned(),
        MoveRefusal::NotEligible if core.overrides().node_state(name, now) != AdminState::Ready => {
            format!("an operator has drained it; `chinthe ready --node {name}` ends that")
        }
        MoveRefusal::NotEligible => "it can't hold the VIP now".to_owned(),
        MoveRefusal::Unchecked => "its ports are not checked yet".to_owned(),
        MoveRefusal::MoreFaults(first) => {
            let faults = describe_faults(
                candidate.map_or(&[], |candidate| &candidate.faults),
                &node.config,
            );
            format!(
                "it has more faults than `{}`{}",
                node_name(first, core, node),
                list(": ", faults, "; ")
            )
        }
        MoveRefusal::LowerPriority(first) => format!(
            "`{}` would still have a higher priority, by the weights in `track` or as the address owner",
            node_name(first, core, node)
        ),
    };
    let is_starting =
        is_running && candidate.is_some_and(|candidate| candidate.advertised.starting);
    Err(OverrideRefused::Harmful {
        reason: format!("`{vip}` can't move to `{name}`: {reason}"),
        may_pass: refusal == MoveRefusal::Unchecked
            || is_starting
            || has_recently_undrained_node(core, |node| node == name),
    })
}

/// The name of the cluster member `id`. Any id that is not among the other members gives this
/// node's own name.
fn node_name<'a>(id: MemberId, core: &'a Core, node: &'a Node) -> &'a str {
    core.members()
        .get(id)
        .map_or(&node.identity.name, |member| member.name())
}

/// Whether an operator has ended the drain of a node within the last 20 s, among the nodes whose
/// names `is_relevant` accepts. Such a node's checks may still have results from the time of its
/// maintenance.
fn has_recently_undrained_node(core: &Core, is_relevant: impl Fn(&str) -> bool) -> bool {
    const RETURN_MILLISECONDS: u64 = 20_000;
    core.overrides().iter().any(|(target, entry)| {
        matches!(target, OverrideTarget::Node { node } if is_relevant(node))
            && entry.value == OverrideValue::State(AdminState::Ready)
            && !entry.is_tombstone()
            && wall_clock_unix_ms().abs_diff(entry.stamp.milliseconds) < RETURN_MILLISECONDS
    })
}

/// Refuses an override whose service, backend, VIP or node doesn't exist. Otherwise a typing error
/// would be accepted and have no effect.
fn check_target_exists(
    core: &Core,
    node: &Node,
    target: &OverrideTarget,
    is_registration: bool,
) -> Result<(), OverrideRefused> {
    let Node {
        config, identity, ..
    } = node;
    let services = &config.services;
    match target {
        OverrideTarget::Backend { service, backend } => {
            let Some(found) = services.iter().find(|known| known.name == *service) else {
                return check_name_is_known(
                    "service",
                    service,
                    services.iter().map(|service| &*service.name),
                );
            };
            let backends = found.backends.iter().map(|backend| &*backend.name);
            check_name_is_known(&format!("backend of `{service}`"), backend, backends)
        }
        OverrideTarget::Address {
            service,
            backend,
            address,
        } => {
            let of_backend = OverrideTarget::Backend {
                service: service.clone(),
                backend: backend.clone(),
            };
            check_target_exists(core, node, &of_backend, false)?;
            addresses::find_backend(core, service, backend).map_or(Ok(()), |found| {
                if is_registration {
                    addresses::check_admitted(found, *address)
                } else {
                    addresses::check_exists(found, *address)
                }
            })
        }
        OverrideTarget::Everywhere { backend } => {
            let backends = services.iter().flat_map(|service| &service.backends);
            check_name_is_known("backend", backend, backends.map(|backend| &*backend.name))
        }
        OverrideTarget::Client { service, .. } => service.as_ref().map_or(Ok(()), |name| {
            check_name_is_known(
                "service",
                name,
                services.iter().map(|service| &*service.name),
            )
        }),
        OverrideTarget::Writer { service, .. } => check_name_is_known(
            "service",
            service,
            services.iter().map(|service| &*service.name),
        ),
        OverrideTarget::Vip { vip } => {
            check_name_is_known("VIP", vip, config.vips.iter().map(|vip| &*vip.name))
        }
        OverrideTarget::Node { node } => {
            check_name_is_known("node", node, core.roster().names().chain([&*identity.name]))
        }
    }
}

fn check_node_can_hold_vips(core: &Core, node: &Node, holder: &str) -> Result<(), OverrideRefused> {
    check_target_exists(
        core,
        node,
        &OverrideTarget::Node {
            node: holder.into(),
        },
        false,
    )?;
    if node.config.cluster.is_witness(holder) {
        return Err(OverrideRefused::UnknownTarget(format!(
            "`{holder}` is a witness: it can't hold a VIP"
        )));
    }
    Ok(())
}

fn check_name_is_known<'n>(
    kind: &str,
    name: &str,
    known: impl Iterator<Item = &'n str>,
) -> Result<(), OverrideRefused> {
    find_name(kind, name, known).map_err(OverrideRefused::UnknownTarget)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::example;
    use chinthe_core::{Caller, Owner};
    use chinthe_report::admin::OverrideList;

    fn drain(target: OverrideTarget) -> Result<OverrideList, String> {
        let (config, identity, mut core) = example::node();
        let node = Node {
            config: config.into(),
            identity,
            digest: String::new(),
        };
        let settings = vec![OverrideSetting::State(AdminState::Drain)];
        let request = OverrideRequest {
            further_weights: Vec::new(),
            wait: false,
            dry_run: false,
            close_after: None,
            force: false,
            owner: None,
            target,
            settings,
            duration: None,
            reason: None,
        };

        let operator = Operator {
            description: "alice".into(),
            owner: Owner {
                caller: Caller::Socket,
                label: String::new(),
            },
        };
        let command = resolve_command(&core, &node, &request, &operator)
            .map_err(|refusal| refusal.to_string())?;
        for (target, entry) in core.plan_command(&command, Time::ZERO, 1).unwrap() {
            core.handle(chinthe_core::Input::Command { target, entry }, Time::ZERO);
        }
        Ok(chinthe_report::observe::list_overrides(
            core.overrides(),
            core.roster(),
            &node.identity,
            Time::ZERO,
        ))
    }

    #[test]
    fn an_override_is_in_force_at_once() {
        let overrides = drain(OverrideTarget::Node { node: "ha1".into() })
            .expect("the node exists")
            .entries;
        assert_eq!(overrides.len(), 1);
        assert_eq!(overrides[0].by, "ha1");
    }

    #[test]
    fn a_wrong_name_is_refused_with_a_similar_one() {
        let node = |node: &str| OverrideTarget::Node { node: node.into() };
        let refused = |target| drain(target).expect_err("the name is wrong");
        assert_eq!(
            refused(node("ha9")),
            "there is no node called `ha9`: did you mean `ha1`?"
        );
        assert_eq!(refused(node("web9")), "there is no node called `web9`");
        let backend = OverrideTarget::Backend {
            service: "myweb".into(),
            backend: "wbe1".into(),
        };
        assert_eq!(
            refused(backend),
            "there is no backend of `myweb` called `wbe1`: did you mean `web1`?"
        );
    }
}
