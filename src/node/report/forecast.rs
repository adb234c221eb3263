//! Who would hold a VIP after a change: `chinthe explain vi_1 --if "ha1 down"`.
//!
//! ```text
//!   CHANGES = CHANGE [and CHANGE]…
//!   CHANGE  = NODE down | NODE up | NODE drained
//!           | SERVICE-or-CHECK fails [on NODE] | SERVICE-or-CHECK works [on NODE]
//! ```
//!
//! `down` and `up` may also be used for `fails` and `works`. Without `on NODE` the change is the
//! same on all nodes.
//!
//! The cores of all nodes start in the present situation and run on a virtual clock
//! ([`Rehearsal`]). Then the change happens. Delays are left out: the forecast shows the holder
//! after all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crate::cluster::state::CheckResults;
use crate::report::explanation::Explainer;
use crate::setup::settings::core_settings;
use crate::setup::validation::reduce_to_witness;
use chinthe_config::{self as config, Config, Identity, PerNode};
use chinthe_core::{
    AdminState, Cause, CheckResult, Core, Input, LinkState, Mac, Override, OverrideTarget,
    OverrideValue, Placement, Rehearsal, Stamp, Time, Tracked, Verdict, VipId,
};
use chinthe_report::status::{self, Explanation};
use chinthe_wire::{member_id, vip_id};

/// The nodes take up the present situation in this time.
const START_TIME: Duration = Duration::from_secs(8);
/// After the change the cluster settles in this time.
const SETTLE_TIME: Duration = Duration::from_secs(12);
const INTERVAL: Duration = Duration::from_millis(100);
/// All nodes of a forecast have the same configuration.
const DIGEST: &str = "0000000000000000";

/// A copy of a node's state, from which a forecast starts.
#[derive(Debug)]
pub(crate) struct ForecastInput {
    pub(crate) core: Core,
    pub(crate) config: Config,
    pub(crate) identity: Identity,
    /// The other members' results of `[[check]]`.
    pub(crate) check_results: CheckResults,
    pub(crate) now: Time,
}

/// One assumed change.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Change {
    /// A node starts or fails.
    Node { name: String, runs: bool },
    /// An operator drains this node.
    Drained(String),
    /// On one node, or on all.
    Tracked {
        what: Tracked,
        works: bool,
        node: Option<String>,
    },
}

/// The assumed state of one node.
#[derive(Debug, Clone)]
struct Node {
    address: IpAddr,
    is_running: bool,
    /// Why the node can't hold a VIP, apart from what the rehearsal finds out itself.
    obstacles: BTreeMap<VipId, Cause>,
    /// Whether the node reaches each backend, by service.
    backends: Vec<Vec<bool>>,
    /// The result of each check.
    checks: Vec<CheckResult>,
}

type Nodes = BTreeMap<String, Node>;

/// The assumed result of a check. A check that reads a file gets the number 0 if it works, and 1 if
/// it fails.
fn assumed(check: &config::Check, works: bool) -> CheckResult {
    let number = matches!(check.kind, config::CheckKind::File(_)).then_some((!works).into());
    CheckResult {
        verdict: if works { Verdict::Up } else { Verdict::Down },
        number,
    }
}

impl ForecastInput {
    /// The VIP with its holder and candidates after the changes, or why the request is invalid.
    pub(crate) fn forecast(mut self, vip: &str, changes: &str) -> Result<status::Vip, String> {
        let configured = self.config.vips.iter().find(|known| known.name == vip);
        let pin = configured.and_then(|vip| self.core.overrides().pin(vip.elected_as(), self.now));
        self.simplify_config(vip)?;
        let mut nodes = self.nodes();
        let changes = self.parse(changes, &nodes)?;
        let vip = vip_id(vip);
        let mut rehearsal = Rehearsal::new(self.now);
        for name in nodes
            .iter()
            .filter(|(_, node)| node.is_running)
            .map(|(name, _)| name)
        {
            self.start(&mut rehearsal, name, &nodes);
        }
        // The present holder comes first, also if another node would win an election.
        let present = self.core.holder(vip, self.now);
        self.set(
            &mut rehearsal,
            &self.vip_target(),
            OverrideValue::Holder(pin.or(present)),
            1,
        );
        self.apply(&mut rehearsal, &nodes);
        rehearsal.run_for(START_TIME);

        for change in &changes {
            self.change(&mut rehearsal, &mut nodes, change);
        }
        self.set(
            &mut rehearsal,
            &self.vip_target(),
            OverrideValue::Holder(pin),
            2,
        );
        self.apply(&mut rehearsal, &nodes);
        rehearsal.run_for(SETTLE_TIME);
        Ok(self.result(&rehearsal, &nodes))
    }

    /// Keeps the VIP, which comes first, and those that are distributed together with it. Shortens
    /// all times.
    fn simplify_config(&mut self, name: &str) -> Result<(), String> {
        let vips = &mut self.config.vips;
        let Some(index) = vips.iter().position(|vip| vip.name == name) else {
            return Err(format!("there is no VIP `{name}`"));
        };
        // The configuration has already given the VIP the priorities of its group.
        let chosen = config::Vip {
            leader: None,
            ..vips.remove(index)
        };
        let is_spread = chosen.placement == Placement::Spread;
        vips.retain(|vip| is_spread && vip.placement == Placement::Spread);
        vips.insert(0, chosen);
        for vip in vips {
            vip.advertisement_interval = INTERVAL;
            vip.preempt_delay = PerNode::all(Duration::ZERO);
            vip.preempt_damping = false;
        }
        for backend in self
            .config
            .services
            .iter_mut()
            .flat_map(|service| &mut service.backends)
        {
            let check = &mut backend.check;
            check.interval = INTERVAL;
            check.interval_down = INTERVAL;
            check.timeout = INTERVAL;
            check.interval_fast = INTERVAL;
            check.rise = 1;
            check.fall = 1;
        }
        for check in &mut self.config.checks {
            check.rise = 1;
            check.fall = 1;
        }
        Ok(())
    }

    fn nodes(&self) -> Nodes {
        let mut nodes: Nodes = self
            .config
            .cluster
            .nodes
            .iter()
            .map(|(name, address)| (name.clone(), self.node(name, *address, false)))
            .collect();
        for (_, member) in self.core.members().iter() {
            let is_running = member.is_present(self.now);
            nodes.insert(
                member.name().to_owned(),
                self.node(member.name(), member.address(), is_running),
            );
        }
        let Identity { name, address } = &self.identity;
        nodes.insert(name.clone(), self.node(name, *address, true));
        nodes
    }

    fn node(&self, name: &str, address: IpAddr, is_running: bool) -> Node {
        let id = member_id(name);
        let is_own = name == self.identity.name;
        let obstacles = self.config.vips.iter().filter_map(|vip| {
            let vip = vip.id;
            let cause = if is_own {
                self.core.obstacle_to(vip)
            } else {
                self.core
                    .members()
                    .get(id)
                    .and_then(|member| member.advertised(vip)?.obstacle)
            };
            // The rehearsal has the same overrides and results. A node that is starting will be
            // ready.
            let is_rehearsed = matches!(
                cause,
                Some(Cause::Drain | Cause::Ineligible | Cause::Shutdown)
            );
            Some((vip, cause.filter(|_| is_running && !is_rehearsed)?))
        });
        let backends = self.core.services().iter().map(|service| {
            let reaches = |backend: &chinthe_core::Backend| match backend.views().get(id) {
                verdict @ (Verdict::Up | Verdict::Down) if is_running => verdict == Verdict::Up,
                _ => backend.views().agreed() != Verdict::Down,
            };
            service.backends().iter().map(reaches).collect()
        });
        let checks = self.config.checks.iter().enumerate().map(|(index, check)| {
            let own = Some(self.core.check_result(check.id));
            let other = || {
                self.check_results
                    .get(&id)
                    .and_then(|results| results.get(index))
                    .copied()
            };
            let result = if is_own { own } else { other() };
            result
                .filter(|result| is_running && result.verdict == Verdict::Down)
                .unwrap_or(assumed(check, true))
        });
        let obstacles = obstacles.collect();
        let checks = checks.collect();
        Node {
            address,
            is_running,
            obstacles,
            backends: backends.collect(),
            checks,
        }
    }

    fn parse(&self, text: &str, nodes: &Nodes) -> Result<Vec<Change>, String> {
        let mut words = text.split_whitespace().peekable();
        let mut changes = Vec::new();
        loop {
            let (Some(name), Some(state)) = (words.next(), words.next()) else {
                return Err(format!("`{text}` is incomplete"));
            };
            let node = match words.next_if_eq(&"on") {
                Some(_) => Some(
                    words
                        .next()
                        .ok_or_else(|| format!("`{text}` is incomplete"))?,
                ),
                None => None,
            };
            changes.push(self.parse_change(name, state, node, nodes)?);
            match words.next() {
                None => return Ok(changes),
                Some("and") => {}
                Some(word) => {
                    return Err(format!("`{word}` is not expected after `{name} {state}`"));
                }
            }
        }
    }

    fn parse_change(
        &self,
        name: &str,
        state: &str,
        node: Option<&str>,
        nodes: &Nodes,
    ) -> Result<Change, String> {
        let list = |names: Vec<&str>| format!("`{}`", names.join("`, `"));
        let all_nodes = || list(nodes.keys().map(String::as_str).collect());
        let works = match state {
            "down" | "fails" => Some(false),
            "up" | "works" => Some(true),
            _ => None,
        };
        if node.is_none() && nodes.contains_key(name) {
            return match works {
                Some(runs) => Ok(Change::Node {
                    name: name.to_owned(),
                    runs,
                }),
                None if state == "drained" => Ok(Change::Drained(name.to_owned())),
                None => Err(format!(
                    "a node is `down`, `up` or `drained`, not `{state}`"
                )),
            };
        }
        let Config {
            services, checks, ..
        } = &self.config;
        let service = services
            .iter()
            .find(|service| service.name == name)
            .map(|service| Tracked::Service(service.id));
        let check = || {
            checks
                .iter()
                .find(|check| check.name == name)
                .map(|check| Tracked::Check(check.id))
        };
        let Some(what) = service.or_else(check) else {
            let mut known: BTreeSet<&str> = services
                .iter()
                .map(|service| service.name.as_str())
                .collect();
            known.extend(checks.iter().map(|check| check.name.as_str()));
            known.extend(nodes.keys().map(String::as_str));
            let known = list(known.into_iter().collect());
            return Err(format!(
                "there is no node, service or check `{name}`; known are {known}"
            ));
        };
        let works =
            works.ok_or_else(|| format!("a service or check `fails` or `works`, not `{state}`"))?;
        match node.filter(|node| !nodes.contains_key(*node)) {
            Some(unknown) => Err(format!(
                "there is no node `{unknown}`; known are {}",
                all_nodes()
            )),
            None => Ok(Change::Tracked {
                what,
                works,
                node: node.map(str::to_owned),
            }),
        }
    }

    fn change(&self, rehearsal: &mut Rehearsal, nodes: &mut Nodes, change: &Change) {
        match change {
            Change::Drained(name) => {
                let target = OverrideTarget::Node { node: name.clone() };
                self.set(
                    rehearsal,
                    &target,
                    OverrideValue::State(AdminState::Drain),
                    2,
                );
            }
            Change::Node { name, runs } => {
                let Some(node) = nodes.get_mut(name) else {
                    return;
                };
                let was_running = std::mem::replace(&mut node.is_running, *runs);
                node.obstacles.clear();
                match (was_running, node.is_running) {
                    (true, false) => rehearsal.kill(member_id(name)),
                    (false, true) => self.start(rehearsal, name, nodes),
                    (true, true) | (false, false) => {}
                }
            }
            Change::Tracked { what, works, node } => {
                let Some(index) = self.config.position(*what) else {
                    return;
                };
                let affected = nodes
                    .iter_mut()
                    .filter(|(name, _)| node.as_ref().is_none_or(|node| node == *name));
                for (_, node) in affected {
                    match what {
                        Tracked::Service(_) => node.backends[index].fill(*works),
                        Tracked::Check(_) => {
                            node.checks[index] = assumed(&self.config.checks[index], *works);
                        }
                    }
                }
            }
        }
    }

    fn start(&self, rehearsal: &mut Rehearsal, name: &str, nodes: &Nodes) {
        let Some(node) = nodes.get(name) else { return };
        let identity = Identity {
            name: name.to_owned(),
            address: node.address,
        };
        let mut config = self.config.clone();
        if config.cluster.witness.contains(&identity.name) {
            reduce_to_witness(&mut config);
        }
        rehearsal.start(core_settings(&config, &identity, &[0; 32]));
        let id = member_id(name);
        for (target, entry) in self.core.overrides().iter() {
            if entry.expires_at.is_none_or(|ends| self.now < ends) {
                let entry = Override {
                    expires_at: None,
                    ..*entry
                };
                rehearsal.handle(
                    id,
                    Input::Override {
                        target: target.clone(),
                        entry,
                    },
                );
            }
        }
    }

    /// Passes links and results of health checks to all running nodes.
    fn apply(&self, rehearsal: &mut Rehearsal, nodes: &Nodes) {
        let running = || {
            nodes
                .iter()
                .filter(|(_, node)| node.is_running)
                .map(|(name, node)| (member_id(name), node))
        };
        for (id, node) in running() {
            for (service, reached) in self.config.services.iter().zip(&node.backends) {
                rehearsal.handle(
                    id,
                    Input::Listening {
                        service: service.id,
                        listening: true,
                    },
                );
                for (backend, success) in service.backends.iter().zip(reached.iter().copied()) {
                    // A name has no address before it is resolved, and the rehearsal resolves none.
                    let address = backend.address.known();
                    let backend = backend.id;
                    rehearsal.handle(
                        id,
                        Input::HealthChecked {
                            backend,
                            address,
                            success,
                        },
                    );
                }
                let verdict = |reached: &bool| if *reached { Verdict::Up } else { Verdict::Down };
                let verdicts: Vec<Verdict> = reached.iter().map(verdict).collect();
                for (other, _) in running().filter(|(other, _)| *other != id) {
                    let verdicts = verdicts.clone();
                    rehearsal.handle(
                        other,
                        Input::HealthViews {
                            member: id,
                            service: service.id,
                            verdicts,
                        },
                    );
                }
            }
            for (check, result) in self.config.checks.iter().zip(&node.checks) {
                let check = check.id;
                let input = match result.number {
                    Some(number) => Input::FileChecked { check, number },
                    None => Input::CommandChecked {
                        check,
                        success: result.verdict == Verdict::Up,
                    },
                };
                rehearsal.handle(id, input);
            }
            for vip in self.config.vips.iter().map(|vip| vip.id) {
                let mut mac = Mac::default();
                mac.0.copy_from_slice(&id.0.to_be_bytes()[..6]);
                let is_up = !node.obstacles.contains_key(&vip);
                let state = if is_up {
                    LinkState::Up
                } else {
                    LinkState::Down
                };
                rehearsal.handle(id, Input::Link { vip, state, mac });
            }
            rehearsal.handle(id, Input::Synced);
        }
    }

    fn vip_target(&self) -> OverrideTarget {
        OverrideTarget::Vip {
            vip: self.config.vips[0].name.clone(),
        }
    }

    /// Sets an override on all nodes. A higher `step` replaces a lower one.
    fn set(
        &self,
        rehearsal: &mut Rehearsal,
        target: &OverrideTarget,
        value: OverrideValue,
        step: u64,
    ) {
        let writer = member_id(&self.identity.name);
        let Stamp { milliseconds, .. } = self.core.overrides().stamp(0, writer);
        let stamp = Stamp {
            milliseconds: milliseconds.saturating_add(step),
            writer,
        };
        let entry = Override {
            value,
            stamp,
            expires_unix_ms: None,
            expires_at: None,
        };
        for id in rehearsal.nodes() {
            rehearsal.handle(
                id,
                Input::Override {
                    target: target.clone(),
                    entry,
                },
            );
        }
    }

    /// The VIP as its holder sees it, or any node if there is no holder.
    fn result(&self, rehearsal: &Rehearsal, nodes: &Nodes) -> status::Vip {
        let name = &self.config.vips[0].name;
        let vip = vip_id(name);
        let holder = rehearsal.holder(vip);
        let is_source = |name: &&String| holder.is_none_or(|id| id == member_id(name));
        let running = || {
            nodes
                .iter()
                .filter(|(_, node)| node.is_running)
                .map(|(name, _)| name)
        };
        let check_results = nodes
            .iter()
            .map(|(name, node)| (member_id(name), node.checks.clone()));
        let mut result = status::Vip {
            name: name.clone(),
            ..status::Vip::default()
        };
        let source = running()
            .find(is_source)
            .and_then(|name| Some((name, rehearsal.core(member_id(name))?)));
        if let Some((name, core)) = source {
            let source = Explainer {
                core,
                config: &self.config,
                identity: &Identity {
                    name: name.clone(),
                    address: nodes[name].address,
                },
                digest: DIGEST,
                check_results: &check_results.collect(),
                now: rehearsal.now(),
            };
            result.holder = holder.map(|_| name.clone());
            result.candidates = source.candidates(&self.config.vips[0]);
        }
        result.candidates.retain(|candidate| {
            nodes
                .get(&candidate.node)
                .is_some_and(|node| node.is_running)
        });
        let original = |name: &str| nodes.get(name).and_then(|node| node.obstacles.get(&vip));
        for candidate in &mut result.candidates {
            // The rehearsal knows every other obstacle only as an interface that is down.
            if let (Some(cause), Some(explanation)) =
                (original(&candidate.node), &mut candidate.explanation)
                && *cause != Cause::LinkDown
            {
                explanation.reason = format!("it can't hold the VIP now ({})", cause.as_str());
            }
        }
        for name in nodes
            .iter()
            .filter(|(_, node)| !node.is_running)
            .map(|(name, _)| name)
        {
            let base_priority = self.config.vips[0].priority.value_on(name);
            let reason = "it is down".to_owned();
            result.candidates.push(status::Candidate {
                node: name.clone(),
                effective_priority: base_priority,
                eligible: false,
                explanation: Some(Explanation {
                    base_priority,
                    reason,
                    ..Explanation::default()
                }),
            });
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::example;
    use chinthe_core::{Advertisement, Incarnation, Message, Output};

    const FILE: &str = r#"
[cluster]
name = "myweb"
seeds = []
nodes = { ha1 = "192.168.56.21", ha2 = "192.168.56.22", ha3 = "192.168.56.23" }

[[check]]
name = "disk"
command = ["/bin/true"]

[[vip]]
name = "vi_1"
address = "192.168.56.69"
interface = "eth1"
priority = { ha1 = 101, ha2 = 100, ha3 = 99 }
preempt = { ha1 = true, ha2 = true, ha3 = false }
track = [{ service = "myweb", weight = 2 }, { check = "disk", weight = -10 }]

[[service]]
name = "myweb"
listen = ["0.0.0.0:80"]

[[service.backend]]
name = "web1"
address = "192.168.56.11:80"
"#;

    /// `ha1` in a cluster in which only `ha1` and `ha2` run. `ha1` doesn't hold the VIP yet.
    fn situation() -> ForecastInput {
        let (config, identity, mut core) = example::started(FILE);
        let other = Identity {
            name: "ha2".into(),
            address: "192.168.56.22".parse().expect("an address"),
        };
        let mut ha2 = Core::new(core_settings(&config, &other, &[0; 32]), Time::ZERO);
        let link = Input::Link {
            vip: vip_id("vi_1"),
            state: LinkState::Up,
            mac: Mac([2; 6]),
        };
        core.handle(link.clone(), Time::ZERO);
        ha2.handle(link, Time::ZERO);
        let advertisement: Advertisement = std::iter::from_fn(|| ha2.poll_output())
            .find_map(|output| {
                if let Output::Advertise(sent) = output {
                    Some(sent)
                } else {
                    None
                }
            })
            .expect("it advertises at once");
        let message = Message::Advertisement(advertisement);
        let from = member_id("ha2");
        let incarnation = Incarnation([2; 16]);
        core.handle(
            Input::Received {
                from,
                address: other.address,
                incarnation,
                message,
                age: Duration::ZERO,
            },
            Time::ZERO,
        );
        ForecastInput {
            core,
            config,
            identity,
            check_results: CheckResults::new(),
            now: Time::ZERO,
        }
    }

    fn holder_if(changes: &str) -> Option<String> {
        situation()
            .forecast("vi_1", changes)
            .expect("valid changes")
            .holder
    }

    #[test]
    fn the_forecast_names_the_holder_after_the_changes() {
        for (changes, holder) in [
            ("ha1 up", Some("ha1")),
            ("ha1 down", Some("ha2")),
            ("ha1 drained", Some("ha2")),
            ("ha3 up", Some("ha1")),
            ("ha1 down and ha2 down", None),
            ("ha1 down and ha2 down and ha3 up", Some("ha3")),
            ("myweb down on ha1", Some("ha2")),
            ("disk fails on ha1", Some("ha2")),
            ("disk fails", Some("ha1")),
            ("disk fails on ha1 and disk fails on ha2", Some("ha1")),
        ] {
            assert_eq!(holder_if(changes).as_deref(), holder, "{changes}");
        }
    }

    #[test]
    fn every_node_has_a_reason() {
        let vip = situation()
            .forecast("vi_1", "disk fails on ha1")
            .expect("valid changes");
        let reasons: Vec<String> = vip
            .candidates
            .into_iter()
            .map(|candidate| {
                let explanation = candidate.explanation.expect("it is new");
                format!(
                    "{} {}: {}",
                    candidate.node, candidate.effective_priority, explanation.reason
                )
            })
            .collect();
        assert_eq!(
            reasons,
            [
                "ha2 102: no other node that can hold the VIP has a higher priority",
                "ha1 93: its priority is lower than that of `ha2`, 102",
                "ha3 99: it is down",
            ]
        );
    }

    #[test]
    fn a_node_that_does_not_preempt_leaves_the_vip_where_it_is() {
        let vip =
            situation().forecast("vi_1", "ha3 up and disk fails on ha1 and disk fails on ha2");
        let vip = vip.expect("valid changes");
        assert_eq!(vip.holder.as_deref(), Some("ha1"));
        let reason = |name: &str| {
            let candidate = vip
                .candidates
                .iter()
                .find(|candidate| candidate.node == name)?;
            candidate
                .explanation
                .as_ref()
                .map(|explanation| explanation.reason.as_str())
        };
        assert_eq!(
            reason("ha3"),
            Some("`preempt = false`: it takes the VIP only when `ha1` can't hold it")
        );
        assert_eq!(
            reason("ha1"),
            Some("it keeps the VIP for now, although `ha3` has a higher priority")
        );
    }

    #[test]
    fn invalid_changes_are_refused_with_what_is_known() {
        for (changes, error) in [
            ("", "`` is incomplete"),
            ("ha1", "`ha1` is incomplete"),
            ("disk fails on", "`disk fails on` is incomplete"),
            (
                "ha1 asleep",
                "a node is `down`, `up` or `drained`, not `asleep`",
            ),
            (
                "ha1 down or ha2 down",
                "`or` is not expected after `ha1 down`",
            ),
            (
                "moon down",
                "there is no node, service or check `moon`; known are `disk`, `ha1`, `ha2`, `ha3`, `myweb`",
            ),
            (
                "disk fails on moon",
                "there is no node `moon`; known are `ha1`, `ha2`, `ha3`",
            ),
        ] {
            assert_eq!(situation().forecast("vi_1", changes), Err(error.to_owned()));
        }
        assert_eq!(
            situation().forecast("vi_9", "ha1 down"),
            Err("there is no VIP `vi_9`".to_owned())
        );
    }
}
