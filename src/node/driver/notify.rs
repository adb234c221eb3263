//! Orders for the commands of `notify`, and their results.

use super::Driver;
use chinthe_core::{Cause, Time, Transition, VipId};
use chinthe_health::StateChange;
use chinthe_report::telemetry::Event;

impl Driver {
    /// Starts the commands of a transition. Does not wait for them.
    pub(super) fn notify(&mut self, transition: &Transition) {
        self.incidents.notify_failures.remove(&transition.vip);
        if let Some(vip) = self.configured(transition.vip).filter(|vip| !vip.notify.is_empty()).cloned() {
            self.incidents.running_notify.insert(transition.vip, transition.clone());
            let node = self.identity.name.clone();
            self.health_checks.notify(StateChange { vip, node, transition: transition.clone() });
        }
    }

    pub(super) fn handle_notified(&mut self, change: &StateChange, failure: Option<String>) {
        let (vip, state, transition) = (&change.vip.name, change.state(), &change.transition);
        self.incidents.running_notify.retain(|_, latest| latest != transition);
        self.status.mark_changed();
        self.incidents.notify_failures.remove(&transition.vip);
        let Some(reason) = failure else { return };
        Event::NotifyFailed { vip, state, reason: &reason }.emit();
        if self.core.vip(transition.vip).is_some_and(|vip| vip.state() == transition.to) {
            self.incidents.notify_failures.insert(transition.vip, (transition.clone(), reason));
        }
    }

    /// Runs the commands for the present state of a VIP, after they have failed in the old daemon.
    pub(super) fn repeat_inherited_notify(&mut self, vip: VipId, cause: &str, now: Time) {
        let Some(instance) = self.core.vip(vip) else { return };
        self.notify(&Transition {
            vip,
            from: instance.state(),
            to: instance.state(),
            cause: cause.parse().unwrap_or(Cause::Ready),
            at: now,
            priority: instance.candidacy().effective_priority,
            term: instance.term(),
            phases: None,
        });
    }

    /// Runs the commands that have failed for the present state of their VIP again, as they are configured now.
    pub(super) fn repeat_failed_notify(&mut self) {
        for (transition, _) in std::mem::take(&mut self.incidents.notify_failures).values() {
            self.notify(transition);
        }
    }
}
