//! Why each node holds a VIP, is a candidate for it, or can't hold it.
//!
//! This module puts into words what the nodes advertise. `core/policy` has the decisions and their
//! reasons.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use jiff::Timestamp;

use super::model::{self, Explanation};
use super::phrases::list;
use super::problems::describe_silent_network;
use super::snapshot::Snapshot;
use chinthe_config::{self as config, Config, Identity, Track, duration_text};
use chinthe_core::{
    BackendReach, CandidateObservation, Cause, CheckResult, Indicator, MemberId, MemberState,
    Observation, PriorityContribution, Rank, Reason, Tracked, VipAdvertisement, VipObservation,
    VipState, Weight,
};
use chinthe_wire::vip_id;

/// One node in the election of a VIP, as this node sees it.
struct CandidateView<'a> {
    id: MemberId,
    name: &'a str,
    state: MemberState,
    address: IpAddr,
    silent_for: Duration,
    advertised: VipAdvertisement,
    observed: &'a CandidateObservation,
    /// Whether this node's configuration has the candidate's priority and checks, so that the
    /// status can show how the candidate's priority adds up. False if the two configurations
    /// differ, or if this node is a witness.
    is_comparable: bool,
}

impl CandidateView<'_> {
    fn is_eligible(&self) -> bool {
        self.state <= MemberState::Suspect && self.advertised.state != VipState::Initialize
    }

    fn priority(&self) -> u8 {
        self.advertised.effective_priority
    }
}

/// A service or check that a VIP tracks, with its result on one candidate node and its effect on
/// that node's priority.
struct TrackResult<'a> {
    track: &'a Track,
    weight: Weight,
    result: CheckResult,
    reach: BackendReach,
    contribution: PriorityContribution,
}

impl TrackResult<'_> {
    /// The points that this tracked service or check adds to the node's priority, as the status
    /// shows them. `None` if it makes the node ineligible, or if it adds 0 points and unreachable
    /// backends are not the reason.
    fn to_status_contribution(&self) -> Option<model::Contribution> {
        let PriorityContribution::Points(points) = self.contribution else {
            return None;
        };
        let BackendReach { total, lost } = self.reach;
        let mut reach = None;
        if lost > 0 && self.weight.is_reduced_by_lost_backends(self.result) {
            let reached = total - lost;
            reach = Some(model::Reach { reached, total });
        }
        if points == 0 && reach.is_none() {
            return None;
        }
        Some(model::Contribution {
            name: self.track.name.clone(),
            points,
            reach,
        })
    }
}

/// The nodes of the cluster that have a VIP, by descending priority, each with its explanation.
pub(crate) fn candidates(
    snapshot: &Snapshot,
    vip: &config::Vip,
    observed: &VipObservation,
) -> Vec<model::Candidate> {
    let explainer = ElectionExplainer {
        snapshot,
        core: &snapshot.core,
        config: &snapshot.node.config,
        identity: &snapshot.node.identity,
    };
    let mut candidates = explainer.candidates(vip, observed);
    candidates.retain(|candidate| {
        let mut names = snapshot.core.cluster.roster.names();
        candidate.node == snapshot.node.identity.name || names.any(|name| name == candidate.node)
    });
    candidates
}

/// The data from which `chinthe explain` derives why each node holds a VIP or doesn't.
struct ElectionExplainer<'a> {
    snapshot: &'a Snapshot,
    core: &'a Observation,
    config: &'a Config,
    identity: &'a Identity,
}

impl ElectionExplainer<'_> {
    /// Every node that is configured for a VIP, by descending priority.
    fn candidates(&self, vip: &config::Vip, observed: &VipObservation) -> Vec<model::Candidate> {
        let holder = self
            .core
            .vip(vip_id(vip.elected_as()))
            .and_then(|leader| leader.holder);
        let mut views: Vec<_> = observed
            .candidates
            .iter()
            .map(|one| self.view(one))
            .collect();
        views.sort_by_key(|view| {
            let rank = Rank::from_advertisement(&view.advertised, view.address);
            Reverse((Some(view.id) == holder, view.is_eligible(), rank))
        });
        let holder = holder.and_then(|id| views.iter().find(|view| view.id == id));
        let rank =
            |view: &CandidateView<'_>| Rank::from_advertisement(&view.advertised, view.address);
        let best = views
            .iter()
            .filter(|view| view.is_eligible())
            .max_by_key(|view| rank(view));
        let better = best.filter(|best| {
            holder.is_some_and(|holder| {
                rank(best)
                    .compare_without_tie_breakers(rank(holder))
                    .is_gt()
            })
        });
        let better = better.map(|view| view.name);
        let mut candidates: Vec<model::Candidate> = views
            .iter()
            .enumerate()
            .map(|(place, view)| model::Candidate {
                node: view.name.to_owned(),
                effective_priority: view.priority(),
                eligible: view.is_eligible(),
                in_ring: view.advertised.in_ring && view.state <= MemberState::Suspect,
                draining_connections: view.advertised.draining_connections,
                explanation: Some(self.explain_candidate(vip, view, place, holder, better)),
            })
            .collect();
        candidates
            .sort_by(|a, b| (b.effective_priority, &a.node).cmp(&(a.effective_priority, &b.node)));
        candidates
    }

    fn view<'a>(&'a self, observed: &'a CandidateObservation) -> CandidateView<'a> {
        let own = CandidateView {
            id: observed.node,
            name: &self.identity.name,
            state: MemberState::Alive,
            address: self.identity.address,
            silent_for: Duration::ZERO,
            advertised: observed.advertised,
            observed,
            is_comparable: true,
        };
        let Some(member) = self.core.cluster.member(observed.node) else {
            return own;
        };
        CandidateView {
            name: member.name(),
            state: member.state,
            address: member.address,
            silent_for: self.snapshot.now.since(member.last_seen_at),
            // A witness doesn't have the priorities and checks of the others.
            is_comparable: config::hex(&member.advertisement.config) == self.snapshot.node.digest
                && !self.core.node.is_witness,
            ..own
        }
    }

    /// Whether the node `id` is missing from the list of voters of this node or of a running
    /// member. Nodes that don't use a majority quorum have no such list, and don't count.
    fn is_missing_from_voters(&self, id: MemberId) -> bool {
        let others = self
            .core
            .cluster
            .running_members()
            .map(|member| &member.advertisement.voters);
        let mut lists = others.chain(self.core.cluster.voters.iter().map(|(voters, _)| voters));
        lists.any(|voters| !voters.ids().is_empty() && !voters.contains(id))
    }

    /// The result of a tracked service or check on the node `id`, as far as this node knows it.
    fn tracked_result_on(&self, tracked: Tracked, id: MemberId) -> Option<CheckResult> {
        let is_own = id == self.core.node.id;
        match tracked {
            Tracked::Service(service) if is_own => {
                Some(self.core.service(service)?.is_healthy.into())
            }
            Tracked::Service(service) => Some(
                self.core
                    .service(service)?
                    .has_backend_up_for
                    .get(&id)
                    .copied()
                    .into(),
            ),
            Tracked::Check(check) if is_own => Some(self.core.checks.get(&check)?.result),
            Tracked::Check(check) => self
                .snapshot
                .others
                .check_results
                .get(&id)?
                .get(&check)
                .copied(),
        }
    }

    /// How many of a tracked service's backends the node `id` reaches. `None` if `tracked` is a
    /// check, or if another node has lost none.
    fn backend_reach_of(&self, tracked: Tracked, id: MemberId) -> Option<BackendReach> {
        let Tracked::Service(service) = tracked else {
            return None;
        };
        self.core.service(service)?.reach.get(&id).copied()
    }

    /// Each service and check that the VIP tracks, with its result on a candidate and its effect on
    /// that candidate's priority. Empty for a witness, and for a node with another configuration.
    fn track_results<'a>(
        &self,
        vip: &'a config::Vip,
        view: &CandidateView<'_>,
    ) -> Vec<TrackResult<'a>> {
        if !view.is_comparable || self.config.cluster.is_witness(view.name) {
            return Vec::new();
        }
        let evaluate = |track: &'a Track| {
            let result = self
                .tracked_result_on(track.what, view.id)
                .unwrap_or_default();
            let weight = Weight {
                weight: track.weight,
                reverse: track.reverse,
            };
            let reach = self
                .backend_reach_of(track.what, view.id)
                .unwrap_or_default();
            TrackResult {
                track,
                weight,
                result,
                reach,
                contribution: weight.contribution_with_lost_backends(result, reach),
            }
        };
        vip.track.iter().map(evaluate).collect()
    }

    /// Explains why the node `view` holds the VIP or doesn't, and how its priority adds up. `place`
    /// is its position in the ranking, from 0. `better` names the best node, if that outranks the
    /// holder.
    fn explain_candidate(
        &self,
        vip: &config::Vip,
        view: &CandidateView<'_>,
        place: usize,
        holder: Option<&CandidateView<'_>>,
        better: Option<&str>,
    ) -> Explanation {
        let fitness = view.advertised.fitness;
        let mut faults = describe_faults(&view.observed.faults, self.config);
        if fitness.faults_from_marks > 0 {
            faults.push("other nodes could not reach the services through it (`chinthe move` tries it again)".into());
        }
        let (mut reason, of_policy) = match self.why_not_eligible(vip, view) {
            Some(text) => (text, None),
            None => {
                let (reason, delay) = view
                    .observed
                    .reason
                    .unwrap_or((Reason::Pending, Duration::ZERO));
                (
                    describe_election_reason(reason, delay, vip, view, holder, better),
                    Some(reason),
                )
            }
        };
        let takes_over = of_policy.is_some_and(Reason::is_transient);

        if view.is_eligible() {
            reason += &list("; its faults: ", faults, ", ");
        }
        let base_priority = fitness.base_priority;
        let tracks = self.track_results(vip, view);
        if of_policy == Some(Reason::OlderFile) {
            // The reason already names the file.
        } else if let Some(newer) = self.node_with_newer_config(view.id) {
            reason = format!("{reason}; its configuration file is older than that of `{newer}`");
        } else if !view.is_comparable && of_policy != Some(Reason::OtherFile) {
            reason = format!(
                "{reason}; its configuration differs from that of `{}`",
                self.identity.name
            );
        }
        let contributions = tracks
            .iter()
            .filter_map(TrackResult::to_status_contribution);
        let mut contributions: Vec<_> = contributions.collect();
        let raise =
            (i32::from(view.priority()) - i32::from(base_priority)).saturating_sub(fitness.points);
        if fitness.is_destination && raise > 0 {
            contributions.push(model::Contribution {
                name: "move".into(),
                points: raise,
                reach: None,
            });
        }
        Explanation {
            place,
            faults: fitness.total_fault_count(),
            base_priority,
            contributions,
            reason,
            is_destination: fitness.is_destination,
            takes_over,
        }
    }

    /// The name of a running node whose configuration file is newer than that of the node `id`.
    fn node_with_newer_config(&self, id: MemberId) -> Option<&str> {
        let own = (self.core.node.id, &*self.identity.name);
        let members = self.core.cluster.running_members();
        let mut nodes = members
            .map(|member| (member.id, member.name()))
            .chain([own]);
        let (_, name) = nodes.find(|(other, _)| self.core.cluster.has_older_config(id, *other))?;
        Some(name)
    }

    fn why_not_eligible(&self, vip: &config::Vip, view: &CandidateView<'_>) -> Option<String> {
        let last_seen = Timestamp::now()
            .checked_sub(view.silent_for)
            .unwrap_or(Timestamp::MIN);
        Some(match view.state {
            MemberState::Left => "it has left the cluster, because chinthe was stopped there".to_owned(),
            MemberState::Dead => format!("it is dead or unreachable since {last_seen:.0}"),
            MemberState::Suspect => format!("it is silent since {last_seen:.0}"),
            MemberState::Alive if self.config.cluster.is_witness(view.name) => {
                "it is a witness, which votes but holds no VIP".to_owned()
            }
            MemberState::Alive if !view.is_eligible() && self.is_missing_from_voters(view.id) => {
                "it is not in `[cluster.nodes]` of all nodes, and with a majority only those nodes hold a VIP".to_owned()
            }
            MemberState::Alive => self.ineligibility_text(view.advertised.ineligibility?, vip, view),
        })
    }

    fn ineligibility_text(
        &self,
        cause: Cause,
        vip: &config::Vip,
        view: &CandidateView<'_>,
    ) -> String {
        let interface = vip.interface.on(view.name).map_or("", String::as_str);
        match cause {
            Cause::Ineligible => self.describe_unmet_track(vip, view).unwrap_or_else(|| {
                "it is not ready: it first has to open its ports, check its backends and receive the other nodes' state"
                    .to_owned()
            }),
            Cause::LinkDown => {
                format!("its interface `{interface}` is missing, is down, or has no carrier")
            }
            Cause::WithoutAddress => {
                format!("its interface `{interface}` has lost its own addresses")
            }
            Cause::AddressRefused => {
                "its kernel refuses the address, for example because IPv6 is switched off".to_owned()
            }
            Cause::ClientsUnreachable => {
                let is_alone = self.core.cluster.running_members().next().is_none();
                describe_silent_network(interface, is_alone)
            }
            Cause::Isolated => "it reaches neither other nodes nor backends".to_owned(),
            Cause::AddressRemoved => {
                "another program on it removes the address of the VIP, so it doesn't try to hold the VIP for 30 s".to_owned()
            }
            Cause::Drain => {
                format!("an operator has drained it (`chinthe ready --node {}` puts it back into service)", view.name)
            }
            Cause::OtherVersion => "a node with an incompatible version of chinthe runs, and may hold the VIP".to_owned(),
            Cause::Shutdown => "it is stopping".to_owned(),
            Cause::Group => "it can't hold another VIP of the same `group`".to_owned(),
            // These causes only explain transitions. No node advertises one of them as the reason
            // why it can't hold a VIP.
            Cause::Ready
            | Cause::NoMajority
            | Cause::Conflict
            | Cause::GuardLost
            | Cause::Vacant
            | Cause::HolderSilent
            | Cause::Resignation
            | Cause::Priority
            | Cause::Moved
            | Cause::PathFailed
            | Cause::GatewaySilent
            | Cause::NoDefaultRoute
            | Cause::NoListener
            | Cause::NoBackend
            | Cause::CheckFailed
            | Cause::AddressesReplaced
            | Cause::HoldExpired => format!("it can't hold the VIP now ({})", cause.as_str()),
        }
    }

    /// Describes the first tracked service or check that keeps the node `view` from holding the
    /// VIP. A failure has that effect if the VIP tracks it with weight 0.
    fn describe_unmet_track(&self, vip: &config::Vip, view: &CandidateView<'_>) -> Option<String> {
        let mut tracks = self.track_results(vip, view).into_iter();
        let TrackResult { track, result, .. } =
            tracks.find(|tracked| tracked.contribution == PriorityContribution::Ineligible)?;
        let name = &track.name;
        if let Some(number) = result.number {
            return Some(format!(
                "the file of `{name}` has the number {number}, with weight {}",
                track.weight
            ));
        }
        let state = match (track.what, result.verdict.is_up()) {
            (_, None) => format!("`{name}` has no result yet"),
            (Tracked::Check(_), Some(false)) => format!("the check `{name}` fails"),
            (Tracked::Service(_), Some(false)) => {
                format!("it reaches no usable backend of `{name}`")
            }
            (_, Some(true)) => format!("`{name}` is healthy, and `reverse = true`"),
        };
        Some(format!(
            "{state}; the VIP tracks that with weight 0, which forbids holding it"
        ))
    }
}

/// Describes up to four faults of a node, such as a silent gateway or a failed check, one text
/// each.
pub fn describe_faults(faults: &[Indicator], config: &Config) -> Vec<String> {
    const MOST_NAMED: usize = 4;
    let describe = |indicator: &Indicator| {
        Some(match *indicator {
            Indicator::Gateway(_) => "its gateway doesn't answer".to_owned(),
            Indicator::DefaultRoute(_) => "it has no default route".to_owned(),
            Indicator::Listener(address) => format!("no program listens at {address}"),
            Indicator::Port(_, address) => format!("port {} is closed", address.port()),
            Indicator::Service(id) => {
                let service = config.services.iter().find(|service| service.id == id)?;
                format!("`{}` has no usable backend", service.name)
            }
            Indicator::Check(id) => {
                let check = config.checks.iter().find(|check| check.id == id)?;
                format!("the check `{}` fails", check.name)
            }
        })
    };
    let texts: BTreeSet<String> = faults.iter().filter_map(describe).collect();
    texts.into_iter().take(MOST_NAMED).collect()
}

/// Describes in a sentence why the candidate `view` holds the VIP or doesn't, from the `reason`
/// that the core's policy gives. `delay` is how long the candidate still has to wait. `better`
/// names the best node, if that outranks the holder.
fn describe_election_reason(
    reason: Reason,
    delay: Duration,
    vip: &config::Vip,
    view: &CandidateView<'_>,
    holder: Option<&CandidateView<'_>>,
    better: Option<&str>,
) -> String {
    let (name, priority) = holder.map_or(("", 0), |holder| (holder.name, holder.priority()));
    let seconds = delay.as_secs();
    match reason {
        Reason::Holds => match better {
            Some(better) => format!("it keeps the VIP for now, although `{better}` is better; the line of that node has the reason"),
            None if view.advertised.fitness.is_destination => "an operator has moved the VIP to it".into(),
            None => "it has the highest priority among the nodes with the fewest faults".into(),
        },
        Reason::MoreFaults => format!("it has more faults than `{name}`"),
        Reason::Vacant => "it could hold the VIP, but has not won the election yet".into(),
        Reason::AddressAnswered => {
            "it waits, because another machine still answers for the address".into()
        }
        Reason::MovedElsewhere => format!("an operator has moved the VIP to `{name}`"),
        Reason::LowerPriority => format!("its priority is lower than that of `{name}`, {priority}"),
        Reason::EqualPriority => {
            format!("its priority is the same as that of `{name}`, which holds the VIP")
        }
        Reason::NoPreempt => {
            format!("`preempt = false`: it takes the VIP only when `{name}` can't hold it, or has more faults")
        }
        Reason::PreemptDelay => {
            let delay = duration_text(vip.preempt_delay.value_on(view.name));
            format!("it takes over in {seconds} s, when it has been better for {delay} (`preempt_delay`)")
        }
        Reason::OtherFile => {
            format!("its configuration differs from that of `{name}`, so it takes the VIP only if that node fails")
        }
        Reason::Recovering => {
            "its link has just returned, or it may be losing its network; it waits for a few health checks"
                .into()
        }
        Reason::CheckFailed => {
            format!("it fails a tracked check that `{name}` passes, so the priority decides between the two, and not the number of faults")
        }
        Reason::BackendsUnconfirmed => {
            format!(
                "it disagrees with `{name}` about which backends are up; it waits until further health checks confirm its view"
            )
        }
        Reason::TrackUnchecked => {
            "a service or check that the VIP tracks has no result on it yet".into()
        }
        Reason::HolderNotReceived => format!("it has not reported yet that it receives the messages of `{name}`"),
        Reason::GuardStarting => "its guard process, which adds and removes the VIP's addresses, is starting".into(),
        Reason::ConnectionSync => format!("it is still copying the conntrack entries of `{name}`, so that open connections survive the move"),
        Reason::NoMajority => {
            "it would get no majority: it reaches too few voting nodes, or these have just started".into()
        }
        Reason::AwaitsProof => format!("`{name}` has a fault, but keeps the VIP until a test shows that this node doesn't have the same fault"),
        Reason::Unsteady => format!("`{name}` has no usable backend, but health checks have failed or been late on this node, too, in the last 5 minutes; it takes over if the difference lasts for a minute"),
        Reason::FailedTry => format!("its path checks failed again when it last replaced `{name}`; it is tried again in {seconds} s"),
        Reason::OlderFile => format!("its configuration file is older than that of `{name}`, so it takes the VIP only if that node fails, and after the nodes with a current file"),
        Reason::NoProof => format!("it can't be tested for the fault of `{name}`, and may have it, too, so a move might not help"),
        Reason::PortUnchecked => "it waits until another node has tested that its ports are open".into(),
        Reason::BackOff => {
            format!("it takes over in {seconds} s; the failback is delayed because it has lost the VIP repeatedly")
        }
        Reason::BetterNodeExpected => {
            format!("`{name}` waits a moment for a still better node, which may be starting")
        }
        Reason::NotFirst => {
            format!("`{name}` keeps the VIP for now; another node is first in line for it")
        }
        Reason::Pending => format!("it has not exchanged its latest state with `{name}` yet"),
    }
}
