//! What `switch`, `ready` and `drain` mean for a writer.

use super::choice::{self, Rows};
use super::nodes::has_majority;
use super::{Writers, stamp_rows};
use crate::local::NodeState;
use crate::model::{
    AdminState, CommandRefusal, OverrideCommand, OverrideTarget, OverrideValue, SwitchRefusal,
    TargetedOverride, Time, Verdict, WriterCause,
};
use crate::services::{Backend, Service};

/// The backends with a `balance = "single"` that a target names as a whole.
fn named<'a>(
    node: &'a NodeState,
    target: &'a OverrideTarget,
) -> impl Iterator<Item = (&'a Service, &'a Backend)> {
    let is_whole = !matches!(target, OverrideTarget::Address { .. });
    let services = (node.services.iter()).filter(move |one| is_whole && one.is_single());
    services.flat_map(move |service| {
        let backends = service.backends().iter();
        let named = backends.filter(move |one| target.names_backend(service.name(), one.name()));
        named.map(move |backend| (service, backend))
    })
}

impl Writers {
    /// Judges `chinthe switch`. `earliest` is the least time for the stamps.
    pub(crate) fn plan_switch(
        &self,
        command: &OverrideCommand,
        node: &NodeState,
        now: Time,
        earliest: u64,
    ) -> Result<Vec<TargetedOverride>, CommandRefusal> {
        let refuse = |why| Err(CommandRefusal::Switch(why));
        let found = named(node, &command.target).next();
        let Some((service, backend, server)) =
            found.and_then(|(service, backend)| Some((service, backend, backend.server()?)))
        else {
            return refuse(SwitchRefusal::NotSingle);
        };
        // The backend's own state lacks the commands that this round has fetched.
        let (admin, weight) =
            (node.overrides).backend_state_and_weight(service.name(), backend.name(), now);
        if !has_majority(node, now) {
            return refuse(SwitchRefusal::NoMajority);
        } else if !self.has_started {
            return refuse(SwitchRefusal::Starting);
        } else if admin.max(backend.admin_state()) != AdminState::Ready
            || weight.unwrap_or(backend.settings().weight) == 0
            || backend.is_drained_by_agent()
        {
            return refuse(SwitchRefusal::OutOfService);
        } else if backend.verdict() != Verdict::Unknown && backend.last_checks_failed() {
            return refuse(SwitchRefusal::Down);
        } else if backend.verdict() != Verdict::Up {
            return refuse(SwitchRefusal::Unchecked);
        }
        let follower = self.followers.get(service.name());
        let stale = follower.and_then(|one| one.stale_when_replaced(service));
        let rows = choice::rows(service, server, WriterCause::Switch, stale);
        let mut entries = stamp_rows(rows, node, earliest);
        if let Some((_, entry)) = entries.last_mut() {
            entry.author.clone_from(&command.author);
            entry.reason.clone_from(&command.reason);
        }
        Ok(entries)
    }
}

/// Refuses the drain of a writer, and a weight of 0. Its connections would stay beside the next writer's.
pub(crate) fn check_drain(
    command: &OverrideCommand,
    node: &NodeState,
) -> Result<(), CommandRefusal> {
    let drains = command.changes().filter(|(_, value)| {
        matches!(
            value,
            OverrideValue::State(AdminState::Drain) | OverrideValue::Weight(Some(0))
        )
    });
    for (service, backend) in drains.flat_map(|(target, _)| named(node, target)) {
        let mut writers = node.overrides.writers();
        if writers.any(|(of, _, one)| of == service.name() && Some(one.server) == backend.server())
        {
            return Err(CommandRefusal::DrainsWriter {
                service: service.name().into(),
                backend: backend.name().into(),
            });
        }
    }
    Ok(())
}

/// The rows with which `ready` ends stale marks.
pub(crate) fn end_stale_marks(
    command: &OverrideCommand,
    node: &NodeState,
    earliest: u64,
) -> Vec<TargetedOverride> {
    let ready = (command.changes())
        .filter(|(_, value)| *value == OverrideValue::State(AdminState::Ready))
        .flat_map(|(target, _)| named(node, target));
    let rows: Rows = ready
        .filter_map(|(service, backend)| Some((service.name(), backend.server()?)))
        .filter(|(service, server)| node.overrides.is_stale(service, *server))
        .map(|(service, server)| OverrideTarget::of_writer(service, Some(server)))
        .map(|target| (target, OverrideValue::Stale(false)))
        .collect();
    if rows.is_empty() {
        return Vec::new();
    }
    stamp_rows(rows, node, earliest)
}
