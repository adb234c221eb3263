//! Supervision of the guard process: its orders and reports, and a new guard when it has ended or hangs.
//!
//! The loss of a guard does not move a VIP. The kernel keeps the addresses for a while, and the new guard inherits the
//! holds. It removes all other VIPs.

mod replacement;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;

use self::replacement::{Replacement, guarded_vips};
use chinthe_config::{Config, Identity, Secret};
use chinthe_core::timing::HOLD_WITHOUT_GUARD;
use chinthe_core::{Cause, Core, Incarnation, Input, Mac, Members, Time, VipId};
use chinthe_privileged::guard::{
    Guard, GuardConfig, GuardError, GuardVip, InheritedHold, Instance, OldHolders, Report, SpareOwner,
    VipReport, clock,
};
use chinthe_privileged::launcher::Launcher;
use chinthe_report::telemetry::{Event, Metrics};
use chinthe_wire::seal::{Channel, Keyring, Sealer};
use chinthe_wire::{member_id, random};

/// A new guard sends its first report within this time.
const START_TIMEOUT: Duration = Duration::from_millis(900);
/// The time between two attempts to start a guard.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);

/// The guard process, and the state of the VIPs according to its reports.
pub(super) struct GuardSupervisor {
    launcher: Arc<Launcher>,
    /// `None` from the loss of a guard to the start of the next one.
    guard: Option<Guard>,
    /// In the order of the configuration. A witness has none.
    vips: Vec<GuardedVip>,
    replacement: Replacement,
    /// Why there is no fence. `None` while there is one.
    fence_missing: Option<String>,
    /// How long the guard may take for an answer. It needs microseconds, or reports that it waits for the kernel.
    answer_timeout: Duration,
    /// When the guard counts as hung, unless it sends a report before.
    answer_due: Option<Time>,
    /// When the guard was started; `None` unless it follows one that was lost.
    restarted_at: Option<Time>,
    /// When the next guard is started, if there is none.
    restart_at: Time,
    /// After the loss of a guard: when the core has to give up the holds.
    holds_end_at: Option<Time>,
    /// The link-layer addresses of the other nodes, as the guard knows them.
    nodes: BTreeSet<Mac>,
    /// The revision of the members from which they are.
    members_revision: Option<u64>,
    /// Whether a service has `forward = "kernel"`, as last sent to the guard.
    has_forwarder: Option<bool>,
    node: Identity,
    keyring: Keyring,
    instance: Instance,
    /// For the tables of planned moves.
    pub(super) spare_owner: Option<SpareOwner>,
    fence_timeout: Duration,
}

/// How long a VIP's address that another program has added counts as a problem.
const FOREIGN_ADDRESS_VALID: Duration = Duration::from_secs(3600);

/// The address of a VIP that another program has added to this machine.
struct ForeignAddress {
    /// The address and its interface.
    place: String,
    /// How often it was found.
    count: u32,
    found_at: Time,
    removed: bool,
}

struct GuardedVip {
    id: VipId,
    name: String,
    addresses: Vec<IpAddr>,
    subnets: Vec<(IpAddr, u8)>,
    is_owner: bool,
    interface: String,
    foreign_address: Option<ForeignAddress>,
    /// The kernel has the addresses.
    is_present: bool,
    /// Whether this node has a route to its subnet.
    knows_subnet: bool,
    /// The guard that is starting continues the hold.
    is_inherited: bool,
    /// This node has released it, but not its open connections.
    is_draining: bool,
}

impl GuardSupervisor {
    /// Starts the first guard, and waits until it has removed the addresses that an earlier process left behind.
    pub(super) fn start(&mut self, core: &mut Core) -> Result<(), GuardError> {
        let (config, incarnation) = self.next_config(&BTreeMap::new());
        self.guard = Some(Guard::start(Arc::clone(&self.launcher), config, self.spare_owner.as_ref())?);
        core.handle(Input::GuardIncarnation(incarnation), clock::now());
        Ok(())
    }

    /// A supervisor without a guard. `interfaces` are those of the VIPs on this node.
    pub(super) fn new(
        config: &Config,
        interfaces: Vec<String>,
        node: &Identity,
        keyring: Keyring,
        core: &Core,
        launcher: Arc<Launcher>,
        instance: Instance,
    ) -> Self {
        Self {
            launcher,
            guard: None,
            vips: guarded_vips(config, interfaces, node),
            replacement: Replacement::default(),
            fence_missing: Some("not set up yet".into()),
            answer_timeout: core.guard_timeout(),
            answer_due: None,
            restarted_at: None,
            restart_at: Time::ZERO,
            holds_end_at: None,
            nodes: BTreeSet::new(),
            members_revision: None,
            has_forwarder: None,
            node: node.clone(),
            keyring,
            instance,
            spare_owner: SpareOwner::open(),
            fence_timeout: core.fence_time(),
        }
    }

    /// The configuration of a new guard, which continues these holds. Each guard is an incarnation of its own.
    fn next_config(&self, holds: &BTreeMap<VipId, InheritedHold>) -> (GuardConfig, Incarnation) {
        let incarnation = Incarnation(random());
        let vips = self.vips.iter().map(|vip| GuardVip {
            id: vip.id,
            addresses: vip.addresses.clone(),
            subnets: vip.subnets.clone(),
            is_owner: vip.is_owner,
            interface: vip.interface.clone(),
            inherited: holds.get(&vip.id).copied(),
        });
        let config = GuardConfig {
            vips: vips.collect(),
            former_addresses: self.replacement.former_addresses(),
            address: self.node.address,
            instance: self.instance.number(),
            fence_timeout: self.fence_timeout,
            sealer: self.sealer(incarnation),
        };
        (config, incarnation)
    }

    /// `old_holders` still have open connections through the VIP.
    pub(super) fn hold(&mut self, vip: VipId, until: Time, term: u32, old_holders: OldHolders) {
        self.set_draining(vip, false);
        self.expect_answer(clock::now());
        self.order(|guard| guard.hold(vip, until, term, old_holders));
    }

    /// With `drain`, open connections continue until the next call.
    pub(super) fn release(&mut self, vip: VipId, drain: bool) {
        self.set_draining(vip, drain);
        self.expect_answer(clock::now());
        self.order(|guard| guard.release(vip, drain));
        if self.guard.is_none() {
            // The beacons for the other VIPs keep the fence of this one open, too. Only a new guard removes its addresses.
            self.restart_at = clock::now();
        }
    }

    fn set_draining(&mut self, vip: VipId, is_draining: bool) {
        if let Some(vip) = self.vips.iter_mut().find(|guarded| guarded.id == vip) {
            vip.is_draining = is_draining;
        }
    }

    pub(super) fn probe(&mut self, vip: VipId, mac: Option<Mac>) {
        self.expect_answer(clock::now());
        self.order(|guard| guard.probe(vip, mac));
    }

    pub(super) fn announce(&mut self, vip: VipId, anew: bool) {
        self.order(|guard| guard.announce(vip, anew));
    }

    /// Seals and opens messages with other secrets from now on. The first one seals.
    pub(super) fn replace_secrets(&mut self, secrets: &[Secret], core: &mut Core) {
        if self.keyring.replace(secrets.iter().map(Secret::as_bytes)) {
            let incarnation = Incarnation(random());
            let sealer = self.sealer(incarnation);
            self.order(|guard| guard.set_sealer(sealer));
            core.handle(Input::GuardIncarnation(incarnation), clock::now());
        }
    }

    /// The ids of the accepted secrets. The first one is that of the secret that seals.
    pub(super) fn secret_ids(&self) -> Vec<u32> {
        self.keyring.ids()
    }

    /// Seals the guard's resignations.
    fn sealer(&self, incarnation: Incarnation) -> Sealer {
        self.keyring.sealer(Channel::Guard, member_id(&self.node.name), incarnation)
    }

    /// Sets this node's own address. [`set_peers`](Self::set_peers) passes it on.
    pub(super) fn set_address(&mut self, address: IpAddr) {
        self.node.address = address;
    }

    pub(super) fn try_neighbour(&mut self, vip: VipId, address: IpAddr) {
        self.order(|guard| guard.try_neighbour(vip, address));
    }

    /// Sets the link-layer addresses of the cluster's nodes, if they have changed since the last call.
    pub(super) fn update_nodes(&mut self, members: &Members) {
        if self.members_revision == Some(members.revision()) {
            return;
        }
        self.members_revision = Some(members.revision());
        let vips = members.iter().flat_map(|(_, member)| &member.advertisement().vips);
        let nodes: BTreeSet<Mac> = vips.map(|vip| vip.mac).collect();
        if nodes != self.nodes {
            self.order(|guard| guard.set_nodes(&nodes));
            self.nodes = nodes;
        }
    }

    /// Sets whether a service has `forward = "kernel"`, if that has changed since the last call.
    pub(super) fn update_forwarding(&mut self, has_forwarder: bool) {
        if self.has_forwarder.replace(has_forwarder) != Some(has_forwarder) {
            self.order(|guard| guard.set_forwarding(has_forwarder));
        }
    }

    /// Sets the nodes that receive the guard's resignations when this daemon is dead.
    pub(super) fn set_peers(&mut self, peers: Vec<SocketAddr>) {
        let address = self.node.address;
        self.order(|guard| guard.set_peers(address, peers));
    }

    /// Orders to a guard that is lost are dropped: the core repeats what matters.
    fn order(&mut self, order: impl FnOnce(&Guard) -> Result<(), GuardError>) {
        if let Some(guard) = &self.guard
            && let Err(error) = order(guard)
        {
            self.lose(&error);
        }
    }

    fn expect_answer(&mut self, now: Time) {
        self.answer_due.get_or_insert(now + self.answer_timeout);
    }

    /// Gives the guard more time for its answer: the driver was late, and so the guard may have been late, too.
    pub(super) fn extend_answer_time(&mut self, now: Time) {
        self.answer_due = self.answer_due.map(|due| due.max(now + self.answer_timeout));
    }

    /// Sends the orders since the last call. Those that the guard has no room for follow with the next call.
    pub(super) fn send_orders(&mut self) {
        self.order(Guard::send_orders);
    }

    /// The next reports, if some have arrived.
    pub(super) fn receive(&mut self) -> Vec<Report> {
        match self.guard.as_mut().map(Guard::receive) {
            Some(Ok(reports)) => {
                if !reports.is_empty() {
                    self.answer_due = None;
                }
                reports
            }
            Some(Err(error)) => {
                self.lose(&error);
                Vec::new()
            }
            None => Vec::new(),
        }
    }

    /// Stores what a report says, and returns what the core has to handle.
    pub(super) fn handle_report(&mut self, report: Report, core: &Core, metrics: &Metrics) -> Vec<Input> {
        match report {
            Report::Vip(vip, report) => {
                return self.handle_vip_report(vip, report, core, metrics).into_iter().collect();
            }
            Report::Started => return self.handle_start(),
            Report::FenceInstalled => return vec![Input::FenceInstalled],
            Report::Refused { error, hint } => self.lose(&GuardError::Refused { error, hint }),
            Report::Fence { missing } => {
                match &missing {
                    None => Event::FenceUp {}.emit(),
                    Some(reason) => Event::FenceMissing { reason }.emit(),
                }
                self.fence_missing = missing;
            }
            Report::ForeignVip { vip, address, interface, removed } => {
                if let Some(vip) = self.vips.iter_mut().find(|guarded| guarded.id == vip) {
                    vip.record_foreign_address(&address, &interface, removed);
                }
            }
            Report::Trouble { text } => Event::GuardTrouble { error: &text }.emit(),
            Report::Waiting | Report::NetworkChanged => {}
        }
        Vec::new()
    }

    fn handle_vip_report(
        &mut self,
        vip: VipId,
        report: VipReport,
        core: &Core,
        metrics: &Metrics,
    ) -> Option<Input> {
        let guarded = self.vips.iter_mut().find(|guarded| guarded.id == vip)?;
        let GuardedVip { name, is_present, .. } = &mut *guarded;
        let input = match report {
            // The answer to an order of an earlier term. The answer to the latest order follows.
            VipReport::Held { term, .. } if term != core.vip(vip)?.term() => return None,
            VipReport::Held { until, term: _ } => {
                *is_present = true;
                Input::Held { vip, until }
            }
            VipReport::Released => {
                *is_present = false;
                Input::Released { vip }
            }
            VipReport::Expired => {
                *is_present = false;
                Input::HoldLost { vip, cause: Cause::HoldExpired }
            }
            VipReport::Refused => {
                *is_present = false;
                Input::HoldLost { vip, cause: Cause::AddressRefused }
            }
            VipReport::Removed => {
                *is_present = false;
                metrics.counters.vip_address_removals.with([name]).inc();
                Event::VipAddressRemoved { vip: name }.emit();
                Input::HoldLost { vip, cause: Cause::AddressRemoved }
            }
            VipReport::Probed { competitors } => {
                Input::AddressProbed { vip, competitors: competitors.into_iter().map(Mac).collect() }
            }
            VipReport::Answered { mac, by_ip } => Input::AddressAnswered { vip, mac, by_ip },
            VipReport::NotDraining => {
                guarded.is_draining = false;
                return None;
            }
            VipReport::Link { state, mac, knows_subnet } => {
                guarded.knows_subnet = knows_subnet;
                Input::Link { vip, state, mac }
            }
            VipReport::Neighbour { address } => Input::Neighbour { vip, address },
            VipReport::Announced { .. } => return None,
        };
        Some(input)
    }

    /// A new guard has removed the addresses that it did not inherit.
    fn handle_start(&mut self) -> Vec<Input> {
        if !self.replacement.complete() {
            Event::GuardStarted {}.emit();
        }
        let mut inputs = Vec::new();
        for vip in &mut self.vips {
            if !std::mem::take(&mut vip.is_inherited) {
                vip.is_present = false;
                inputs.push(Input::HoldLost { vip: vip.id, cause: Cause::GuardLost });
            }
        }
        let draining = self.vips.iter().filter(|vip| vip.is_draining).map(|vip| vip.id);
        for vip in draining.collect::<Vec<_>>() {
            self.order(|guard| guard.release(vip, true));
        }
        inputs
    }

    fn lose(&mut self, error: &GuardError) {
        Event::GuardLost { error: &error.to_string() }.emit();
        if let Some(guard) = self.guard.take() {
            guard.kill();
        }
        self.schedule_restart(clock::now());
    }

    /// The next guard starts at once, except after one that was lost right after its start.
    fn schedule_restart(&mut self, now: Time) {
        self.answer_due = None;
        let at_once = self.restarted_at.is_none_or(|at| now.since(at) >= RESTART_INTERVAL);
        self.restart_at = if at_once { now } else { now + RESTART_INTERVAL };
        self.holds_end_at = at_once.then(|| now + HOLD_WITHOUT_GUARD);
    }

    /// Replaces a guard that has ended, or that owed an answer at `now` and still does after all reports have been
    /// read. True if a new one has started.
    pub(super) fn supervise(&mut self, core: &mut Core, now: Time) -> bool {
        if self.guard.is_some() && self.is_hung(now) {
            self.lose(&GuardError::Hung);
        }
        self.end_outdated_guard();
        if self.guard.is_some() || clock::now() < self.restart_at {
            return false;
        }
        let now = clock::now();
        let holds = self.inherited_holds(core, now);
        let (config, incarnation) = self.next_config(&holds);
        self.restarted_at = (!self.replacement.begin()).then_some(now);
        match Guard::start_in_background(Arc::clone(&self.launcher), config, self.spare_owner.as_ref()) {
            Ok(guard) => {
                self.guard = Some(guard);
                self.answer_due = Some(now + START_TIMEOUT);
                (self.nodes, self.members_revision) = (BTreeSet::new(), None);
                self.has_forwarder = None;
                for vip in &mut self.vips {
                    vip.is_inherited = holds.contains_key(&vip.id);
                }
                core.handle(Input::GuardIncarnation(incarnation), clock::now());
                true
            }
            Err(error) => {
                Event::GuardTrouble { error: &format!("no new guard: {error}") }.emit();
                self.restart_at = now + RESTART_INTERVAL;
                false
            }
        }
    }

    fn is_hung(&self, now: Time) -> bool {
        self.answer_due.is_some_and(|due| now >= due)
    }

    /// The core's holds. Right after the loss of a guard the core continues them without one.
    fn inherited_holds(&mut self, core: &mut Core, now: Time) -> BTreeMap<VipId, InheritedHold> {
        if let Some(until) = self.holds_end_at.take() {
            let held = core.vips().iter().filter(|vip| vip.hold_until().is_some());
            let renewals: Vec<Input> = held.map(|vip| Input::Held { vip: vip.id(), until }).collect();
            core.handle_all(renewals, now);
        }
        let holds = core.vips().iter().filter_map(|vip| {
            let until = vip.hold_until().filter(|until| now < *until)?;
            let old_holders = OldHolders::new(&core.members().draining(vip.id(), now));
            Some((vip.id(), InheritedHold { until, term: vip.term(), old_holders }))
        });
        holds.collect()
    }

    /// When [`supervise`](Self::supervise) has something to do.
    pub(super) fn deadline(&self) -> Option<Time> {
        if self.guard.is_some() { self.answer_due } else { Some(self.restart_at) }
    }

    /// The number of this daemon in its network namespace.
    pub(super) fn instance(&self) -> u8 {
        self.instance.number()
    }

    /// Readable when a report has arrived or the guard has ended.
    pub(super) fn socket(&self) -> Option<BorrowedFd<'_>> {
        self.guard.as_ref().map(AsFd::as_fd)
    }

    /// Whether the kernel has the VIP's addresses.
    pub(super) fn is_present(&self, vip: VipId) -> bool {
        self.vips.iter().any(|guarded| guarded.id == vip && guarded.is_present)
    }

    /// Whether this node has a route to the VIP's subnet, as far as the guard has reported.
    pub(super) fn knows_subnet(&self, vip: VipId) -> bool {
        self.vips.iter().all(|guarded| guarded.id != vip || guarded.knows_subnet)
    }

    /// The address of a VIP, with its interface, that another program adds to this machine although it was removed.
    pub(super) fn foreign_address(&self, vip: VipId) -> Option<&str> {
        let vip = self.vips.iter().find(|guarded| guarded.id == vip)?;
        let foreign = vip.foreign_address.as_ref()?;
        let is_problem = foreign.count > 1 || !foreign.removed;
        let is_recent = clock::now().since(foreign.found_at) < FOREIGN_ADDRESS_VALID;
        (is_problem && is_recent).then_some(&foreign.place)
    }

    /// Why the kernel does not fence the VIPs; `None` if it does.
    pub(super) fn fence_missing(&self) -> Option<&str> {
        self.fence_missing.as_deref()
    }

    /// Ends the guard, and waits until it has released all VIPs.
    pub(super) fn stop(self) {
        if let Some(guard) = self.guard {
            guard.stop();
        }
    }
}

impl GuardedVip {
    fn record_foreign_address(&mut self, address: &str, interface: &str, removed: bool) {
        Event::VipForeignAddress { vip: &self.name, address, interface, removed }.emit();
        let count = self.foreign_address.as_ref().map_or(0, |foreign| foreign.count) + 1;
        let place = format!("{address} on `{interface}`");
        self.foreign_address = Some(ForeignAddress { place, count, found_at: clock::now(), removed });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::example;
    use chinthe_core::{Output, VipState};

    /// A supervisor without a guard process, for a node that holds its VIP.
    fn supervisor() -> (GuardSupervisor, Core, Time) {
        let (config, identity, core, now) = example::holder();
        let keyring = Keyring::new(&[7; 32], "myweb");
        let launcher = Arc::new(Launcher::missing());
        let interfaces = vec!["eth1".into()];
        (
            GuardSupervisor::new(&config, interfaces, &identity, keyring, &core, launcher, Instance::claim()),
            core,
            now,
        )
    }

    fn report(supervisor: &mut GuardSupervisor, core: &Core, report: VipReport) -> Vec<Input> {
        let id = core.vips()[0].id();
        let (config, ..) = example::node();
        supervisor.handle_report(Report::Vip(id, report), core, &Metrics::new(&config, ""))
    }

    #[test]
    fn a_foreign_address_is_a_problem_only_if_it_comes_back_or_stays() {
        let (mut supervisor, core, _) = supervisor();
        let vip = core.vips()[0].id();
        supervisor.vips[0].record_foreign_address("10.0.0.1/24", "eth1", true);
        assert_eq!(supervisor.foreign_address(vip), None);
        supervisor.vips[0].record_foreign_address("10.0.0.1/24", "eth1", true);
        assert_eq!(supervisor.foreign_address(vip), Some("10.0.0.1/24 on `eth1`"));
        supervisor.vips[0].foreign_address = None;
        supervisor.vips[0].record_foreign_address("10.0.0.1/24", "eth1", false);
        assert!(supervisor.foreign_address(vip).is_some());
    }

    #[test]
    fn a_guard_hangs_if_it_does_not_answer_in_time() {
        let (mut supervisor, _, now) = supervisor();
        let timeout = supervisor.answer_timeout;
        assert!(!supervisor.is_hung(now + timeout), "it owes no answer");
        supervisor.expect_answer(now);
        supervisor.expect_answer(now + timeout / 2);
        assert!(!supervisor.is_hung(now + timeout / 2));
        assert!(supervisor.is_hung(now + timeout), "the first order counts");
        supervisor.extend_answer_time(now + timeout);
        assert!(!supervisor.is_hung(now + timeout) && supervisor.is_hung(now + timeout * 2));
    }

    #[test]
    fn a_lost_guard_is_replaced_at_once_unless_it_has_just_started() {
        let (mut supervisor, _, now) = supervisor();
        supervisor.schedule_restart(now);
        assert_eq!(supervisor.deadline(), Some(now));
        supervisor.restarted_at = Some(now);
        supervisor.schedule_restart(now + RESTART_INTERVAL / 2);
        assert_eq!(supervisor.deadline(), Some(now + RESTART_INTERVAL * 3 / 2));
        supervisor.schedule_restart(now + RESTART_INTERVAL);
        assert_eq!(supervisor.deadline(), Some(now + RESTART_INTERVAL));
    }

    #[test]
    fn a_vip_that_has_to_be_released_does_not_wait_for_the_next_guard() {
        let (mut supervisor, core, _) = supervisor();
        let now = clock::now();
        supervisor.restarted_at = Some(now);
        supervisor.schedule_restart(now);
        supervisor.release(core.vips()[0].id(), false);
        assert!(supervisor.deadline().is_some_and(|at| at <= clock::now()));
    }

    #[test]
    fn the_holds_of_a_lost_guard_continue_with_the_next_one() {
        let (mut supervisor, mut core, now) = supervisor();
        supervisor.schedule_restart(now);
        let holds = supervisor.inherited_holds(&mut core, now);
        let until = now + HOLD_WITHOUT_GUARD;
        let hold = InheritedHold { until, term: core.vips()[0].term(), old_holders: OldHolders::default() };
        assert_eq!(holds, [(core.vips()[0].id(), hold)].into());
        assert_eq!(core.vips()[0].hold_until(), Some(hold.until));
        assert!(supervisor.inherited_holds(&mut core, hold.until).is_empty(), "the hold has expired");
    }

    #[test]
    fn a_vip_that_a_new_guard_does_not_inherit_is_lost() {
        let (mut supervisor, core, now) = supervisor();
        let held = VipReport::Held { until: now, term: core.vips()[0].term() };
        let vip = core.vips()[0].id();
        let lost = Input::HoldLost { vip, cause: Cause::GuardLost };
        report(&mut supervisor, &core, held);
        supervisor.vips[0].is_inherited = true;
        assert_eq!(supervisor.handle_start(), []);
        assert!(supervisor.is_present(vip));
        assert_eq!(supervisor.handle_start(), [lost]);
        assert!(!supervisor.is_present(vip));
    }

    #[test]
    fn the_answer_to_an_order_of_an_earlier_term_is_ignored() {
        let (mut supervisor, core, until) = supervisor();
        let (vip, term) = (core.vips()[0].id(), core.vips()[0].term());
        assert_eq!(report(&mut supervisor, &core, VipReport::Held { until, term: term - 1 }), []);
        assert!(!supervisor.is_present(vip));
        let input = Input::Held { vip, until };
        assert_eq!(report(&mut supervisor, &core, VipReport::Held { until, term }), [input]);
        assert!(supervisor.is_present(vip));
    }

    #[test]
    fn a_node_is_no_candidate_for_a_while_if_the_kernel_refuses_an_address() {
        let (mut supervisor, mut core, mut now) = supervisor();
        let vip = core.vips()[0].id();
        // The node loses the VIP and acquires it again.
        core.handle(Input::HoldLost { vip, cause: Cause::GuardLost }, now);
        while !std::iter::from_fn(|| core.poll_output()).any(|output| matches!(output, Output::Hold { .. })) {
            now = core.next_deadline(now).max(now + Duration::from_millis(1));
            core.handle(Input::AddressProbed { vip, competitors: Vec::new() }, now);
            core.handle(Input::Deadline, now);
        }
        for input in report(&mut supervisor, &core, VipReport::Refused) {
            core.handle(input, now);
        }
        assert_eq!(core.vips()[0].state(), VipState::Initialize);
        core.handle(Input::Deadline, now + Duration::from_secs(29));
        assert_eq!(core.vips()[0].state(), VipState::Initialize);
        core.handle(Input::Deadline, now + Duration::from_secs(30));
        assert_eq!(core.vips()[0].state(), VipState::Backup);
    }
}
