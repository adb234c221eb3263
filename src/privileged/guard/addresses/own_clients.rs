//! Keeps the [`routes_to_holder`] in step with the VIPs that drain on this node.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use tokio::task::JoinHandle;

use crate::clock::now;
use crate::guard::kernel::routes_to_holder;
use crate::guard::part::{FollowUp, Part, Shared, poll_task};
use crate::guard::protocol::GuardConfig;
use crate::guard::reporter::Reporter;
use chinthe_election::guard::{Guard, GuardedVip};
use chinthe_model::Time;

/// How often the rules are compared with the kernel's. A network manager may remove foreign rules.
const INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct OwnClientRouting {
    reporter: Reporter,
    /// The addresses for which this guard or the previous one may have added rules.
    all: BTreeSet<IpAddr>,
    /// The addresses that have rules when the latest task has ended.
    routed: BTreeSet<IpAddr>,
    /// When the next task is due even without a change. `None` while there are no rules.
    due_at: Option<Time>,
    running: Option<JoinHandle<io::Result<()>>>,
    has_failed: bool,
}

impl OwnClientRouting {
    pub(crate) fn new(config: &GuardConfig, reporter: Reporter) -> Self {
        let configured = config.vips.iter().flat_map(|vip| &vip.addresses);
        Self {
            reporter,
            all: configured
                .chain(&config.former_addresses)
                .copied()
                .collect(),
            routed: BTreeSet::new(),
            due_at: Some(Time::ZERO),
            running: None,
            has_failed: false,
        }
    }

    /// Removes the rules that no longer apply, and waits for that. They would send the clients on a
    /// new holder to the network.
    pub(crate) async fn remove_outdated_rules(&mut self, guard: &Guard) {
        let wanted = wanted_addresses(guard);
        if !self.routed.is_subset(&wanted) {
            self.await_task().await;
            self.start_task(wanted);
            self.await_task().await;
        }
    }

    fn start_task(&mut self, wanted: BTreeSet<IpAddr>) {
        self.due_at = (!wanted.is_empty()).then(|| now() + INTERVAL);
        self.routed.clone_from(&wanted);
        let all = self.all.clone();
        let task = move || routes_to_holder::reconcile(&wanted, &all);
        self.running = Some(tokio::task::spawn_blocking(task));
    }

    async fn await_task(&mut self) {
        if self.running.is_some() {
            let reporter = self.reporter.clone();
            let result = poll_fn(|context| self.poll_result(context));
            reporter.await_with_heartbeats(result).await;
        }
    }

    fn poll_result(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let result = ready!(poll_task(&mut self.running, context));
        // A kernel without routing rules refuses even their list, which matters only if one is needed.
        let error = result.err().filter(|_| !self.routed.is_empty());
        if !std::mem::replace(&mut self.has_failed, error.is_some())
            && let Some(error) = error
        {
            self.reporter.report_trouble(format!(
                "programs on this node can't reach the VIP's new holder, because the kernel refuses a routing rule: {error}"
            ));
        }
        Poll::Ready(())
    }
}

#[async_trait(?Send)]
impl Part for OwnClientRouting {
    async fn work(&mut self, shared: &mut Shared) -> FollowUp {
        let wanted = wanted_addresses(&shared.guard);
        let is_due = wanted != self.routed || self.due_at.is_some_and(|at| now() >= at);
        if is_due && self.running.is_none() {
            self.start_task(wanted);
        }
        FollowUp::None
    }

    fn deadline(&self, shared: &Shared) -> Option<Time> {
        let has_changed = wanted_addresses(&shared.guard) != self.routed;
        (has_changed && self.running.is_none()).then(now)
    }

    fn poll_event(&mut self, context: &mut Context<'_>, _: &mut Shared) -> Poll<FollowUp> {
        self.poll_result(context).map(|()| FollowUp::None)
    }
}

fn wanted_addresses(guard: &Guard) -> BTreeSet<IpAddr> {
    let vips = guard.vips().iter();
    vips.flat_map(GuardedVip::addresses_routed_to_holder)
        .collect()
}
