//! Undoes what other programs do to this daemon's firewall tables: a reload of the host's firewall removes them, or loads a saved copy.

use std::collections::BTreeSet;

use tokio::io::unix::AsyncFd;

use super::GuardProcess;
use crate::guard::draining::{self, MoveRules};
use crate::guard::fence::Fence;
use crate::netlink::nf_tables::{Changes, Family};

impl GuardProcess {
    /// `rules_changed`: the kernel has reported changes of its firewall rules, which are read now.
    pub(super) async fn maintain_tables(&mut self, rules_changed: bool) {
        let changed = if rules_changed { self.read_table_changes() } else { BTreeSet::new() };
        if changed.contains(&Family::Inet) {
            self.remove_unused_forwarding();
        }
        self.maintain_move_rules(draining::FAMILIES.iter().any(|family| changed.contains(family))).await;
        self.maintain_fence(changed.contains(&Family::Netdev)).await;
    }

    /// Removes the forwarder's rules if no service needs them. They are those of a killed process or a saved copy, and would take the
    /// clients of a service.
    pub(super) fn remove_unused_forwarding(&self) {
        if let Some(rules) = self.move_rules.as_ref().filter(|_| self.has_forwarder == Some(false)) {
            rules.remove_forwarding();
        }
    }

    fn read_table_changes(&self) -> BTreeSet<Family> {
        let ports = [self.fence.as_ref().map(Fence::port), self.move_rules.as_ref().map(MoveRules::port)];
        let ports: Vec<u32> = ports.into_iter().flatten().collect();
        self.rule_changes
            .as_ref()
            .map(|changes| changes.get_ref().read(&self.table, &ports))
            .unwrap_or_default()
    }
}

/// Waits until the kernel reports a change of its firewall rules; forever if it has no `nf_tables`.
pub(super) async fn rules_change(changes: Option<&AsyncFd<Changes>>) {
    match changes {
        Some(changes) => drop(changes.readable().await.map(|mut ready| ready.clear_ready())),
        None => std::future::pending().await,
    }
}
