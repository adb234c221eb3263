//! Why each node holds a VIP, is a candidate for it, or can't hold it.
//!
//! This module puts into words what the nodes advertise. `core/policy` has the decisions and their
//! reasons.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::time::Duration;

use jiff::Timestamp;

use crate::cluster::state::CheckResults;
use chinthe_config::{self as config, Config, Identity, Track, duration_text};
use chinthe_core::{
    Candidacy, Cause, CheckResult, Contribution, Core, MemberId, MemberState, Quorum, Rank, Reason,
    Time, Tracked, VipAdvertisement, VipState, Weight,
};
use chinthe_report::status::{self, Explanation};
use chinthe_wire::{member_id, vip_id};

/// One node in the election of a VIP, as this node sees it.
struct CandidateView<'a> {
    id: MemberId,
    name: &'a str,
    state: MemberState,
    address: IpAddr,
    silent_for: Duration,
    advertised: VipAdvertisement,
    /// Whether this node's configuration has the candidate's priority and checks, so that the parts
    /// of its priority can be shown.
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

/// The data from which `chinthe explain` derives why each node holds a VIP or doesn't.
pub(super) struct Explainer<'a> {
    pub(super) core: &'a Core,
    pub(super) config: &'a Config,
    pub(super) identity: &'a Identity,
    pub(super) digest: &'a str,
    /// The other members' results of `[[check]]`.
    pub(super) check_results: &'a CheckResults,
    pub(super) now: Time,
}

impl Explainer<'_> {
    /// Every node that is configured for a VIP, by descending priority.
    pub(super) fn candidates(&self, vip: &config::Vip) -> Vec<status::Candidate> {
        let holder = self.core.holder(vip_id(vip.elected_as()), self.now);
        let mut views = self.views(vip);
        views.sort_by_key(|view| {
            let rank = Rank::advertised(&view.advertised, view.address);
            Reverse((Some(view.id) == holder, view.is_eligible(), rank))
        });
        let holder = holder.and_then(|id| views.iter().find(|view| view.id == id));
        let best = views
            .iter()
            .filter(|view| view.is_eligible())
            .min_by_key(|view| Reverse(view.priority()));
        let best = best.map_or("", |view| view.name);
        let mut candidates: Vec<status::Candidate> = views
            .iter()
            .enumerate()
            .map(|(place, view)| status::Candidate {
                node: view.name.to_owned(),
                effective_priority: view.priority(),
                eligible: view.is_eligible(),
                in_ring: view.advertised.in_ring && view.state <= MemberState::Suspect,
                draining_connections: view.advertised.draining_connections,
                explanation: Some(self.explain(vip, view, place, holder, best)),
            })
            .collect();
        candidates
            .sort_by(|a, b| (b.effective_priority, &a.node).cmp(&(a.effective_priority, &b.node)));
        candidates
    }

    fn views(&self, vip: &config::Vip) -> Vec<CandidateView<'_>> {
        let own = self
            .core
            .advertised(vip.id, self.now)
            .map(|advertised| CandidateView {
                id: member_id(&self.identity.name),
                name: &self.identity.name,
                state: MemberState::Alive,
                address: self.identity.address,
                silent_for: Duration::ZERO,
                advertised,
                is_comparable: true,
            });
        let others = self.core.members().iter().filter_map(|(id, member)| {
            Some(CandidateView {
                id,
                name: member.name(),
                state: member.state(self.now),
                address: member.address(),
                silent_for: self.now.since(member.last_seen_at()),
                advertised: *member.advertised(vip.id)?,
                // A witness doesn't have the priorities and checks of the others.
                is_comparable: config::hex(&member.advertisement().config) == self.digest
                    && !self.config.cluster.is_witness(&self.identity.name),
            })
        });
        own.into_iter().chain(others).collect()
    }

    /// Whether the node `id` uses a majority quorum but is missing from a list of voters.
    fn is_unlisted(&self, id: MemberId) -> bool {
        let others = self
            .core
            .members()
            .alive_or_suspect(self.now)
            .map(|(_, member)| member.voters());
        let mut lists = others.chain(self.core.quorum().map(Quorum::voters));
        lists.any(|voters| !voters.ids().is_empty() && !voters.contains(id))
    }

    /// The result of a tracked service or check on the node `id`, as far as this node knows it.
    fn result(&self, tracked: Tracked, id: MemberId) -> Option<CheckResult> {
        let is_own = id == member_id(&self.identity.name);
        match tracked {
            Tracked::Service(service) if is_own => {
                Some(self.core.service(service)?.is_healthy().into())
            }
            Tracked::Service(service) => Some(self.core.service(service)?.is_reached_by(id).into()),
            Tracked::Check(check) if is_own => Some(self.core.check_result(check)),
            Tracked::Check(check) => self.check_results.get(&id)?.get(&check).copied(),
        }
    }

    /// Each service and check that the VIP tracks, with its result on a candidate and its effect on
    /// that candidate's priority. Empty for a witness, and for a node with another configuration.
    fn tracks<'a>(
        &self,
        vip: &'a config::Vip,
        view: &CandidateView<'_>,
    ) -> Vec<(&'a Track, CheckResult, Contribution)> {
        let tracks = vip
            .track
            .iter()
            .filter(|_| view.is_comparable && !self.config.cluster.is_witness(view.name));
        let evaluate = |track: &'a Track| {
            let result = self.result(track.what, view.id).unwrap_or_default();
            (
                track,
                result,
                Weight {
                    weight: track.weight,
                    reverse: track.reverse,
                }
                .apply(result),
            )
        };
        tracks.map(evaluate).collect()
    }

    /// Why a node holds the VIP or doesn't, and the parts of its priority.
    fn explain(
        &self,
        vip: &config::Vip,
        view: &CandidateView<'_>,
        place: usize,
        holder: Option<&CandidateView<'_>>,
        best: &str,
    ) -> Explanation {
        let (mut reason, of_policy) = match self.why_not_eligible(vip, view) {
            Some(text) => (text, None),
            None => {
                let (reason, delay) = self
                    .core
                    .reason(vip.id, view.id, self.now)
                    .unwrap_or((Reason::Pending, Duration::ZERO));
                (
                    reason_text(reason, delay, vip, view, holder, best),
                    Some(reason),
                )
            }
        };
        let takes_over = of_policy.is_some_and(Reason::is_brief);

        let base_priority = if !view.is_comparable {
            view.priority()
        } else if self.config.cluster.is_witness(view.name) {
            1
        } else {
            vip.priority.value_on(view.name)
        };
        let tracks = self.tracks(vip, view);
        let expected = Candidacy::new(
            base_priority,
            tracks.iter().map(|(_, _, contribution)| *contribution),
        );
        if !view.is_comparable {
            reason = format!(
                "{reason}; its configuration differs from that of `{}`",
                self.identity.name
            );
        } else if view.is_eligible() && view.priority() < expected.effective_priority {
            reason += "; it reaches fewer backends than another node, which lowers its priority";
        }
        if self.core.suspended_move(vip.id) == Some(view.id) {
            reason += "; the move to it is suspended because of a fault there";
        }
        let contributions = tracks.into_iter().filter_map(|(track, _, contribution)| {
            let Contribution::Points(points @ (..=-1 | 1..)) = contribution else {
                return None;
            };
            Some(status::Contribution {
                name: track.name.clone(),
                points,
            })
        });
        Explanation {
            place,
            base_priority,
            contributions: contributions.collect(),
            reason,
            takes_over,
        }
    }

    fn why_not_eligible(&self, vip: &config::Vip, view: &CandidateView<'_>) -> Option<String> {
        let last_seen = Timestamp::now()
            .checked_sub(view.silent_for)
            .unwrap_or(Timestamp::MIN);
        Some(match view.state {
            MemberState::Left => "it has left the cluster".to_owned(),
            MemberState::Dead => format!("it is dead since {last_seen:.0}"),
            MemberState::Suspect => format!("it is silent since {last_seen:.0}"),
            MemberState::Alive if self.config.cluster.is_witness(view.name) => {
                "it is a witness, which votes but holds no VIP".to_owned()
            }
            MemberState::Alive if !view.is_eligible() && self.is_unlisted(view.id) => {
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
            Cause::Ineligible => self.unmet_condition(vip, view).unwrap_or_else(|| {
                "it is not ready: it has to listen, check its backends and receive the other nodes' state"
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
                let is_alone = self.core.members().alive_or_suspect(self.now).next().is_none();
                status::describe_silent_network(interface, is_alone)
            }
            Cause::Isolated => "it reaches neither other nodes nor backends".to_owned(),
            Cause::AddressRemoved => {
                "another program on it removes the address; it pauses for 30 s".to_owned()
            }
            Cause::Drain => {
                format!("an operator drains it; `chinthe ready --node {}` ends that", view.name)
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
            | Cause::AddressesReplaced
            | Cause::HoldExpired => format!("it can't hold the VIP now ({})", cause.as_str()),
        }
    }

    /// The first service or check with weight 0 that keeps a node from holding the VIP.
    fn unmet_condition(&self, vip: &config::Vip, view: &CandidateView<'_>) -> Option<String> {
        let mut tracks = self.tracks(vip, view).into_iter();
        let (track, result, _) =
            tracks.find(|(_, _, contribution)| *contribution == Contribution::Ineligible)?;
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
        Some(format!("{state}; weight 0 makes this a condition"))
    }
}

/// Puts the policy's `reason` for a candidate into words. `delay` is the remaining time of a
/// failback delay. `best` is the name of the eligible node with the highest priority.
fn reason_text(
    reason: Reason,
    delay: Duration,
    vip: &config::Vip,
    view: &CandidateView<'_>,
    holder: Option<&CandidateView<'_>>,
    best: &str,
) -> String {
    let (name, priority) = holder.map_or(("", 0), |holder| (holder.name, holder.priority()));
    match reason {
        Reason::Holds => "no other node that can hold the VIP has a higher priority".into(),
        Reason::HoldsOutranked => {
            format!("it keeps the VIP for now, although `{best}` has a higher priority")
        }
        Reason::HoldsPinned => "an operator has moved the VIP to it".into(),
        Reason::Vacant => "it is a candidate, and the election is not over".into(),
        Reason::AddressAnswered => {
            "it waits, because another machine still answers for the address".into()
        }
        Reason::PinnedElsewhere => format!("an operator has moved the VIP to `{name}`"),
        Reason::LowerPriority => format!("its priority is lower than that of `{name}`, {priority}"),
        Reason::EqualPriority => {
            format!("its priority is the same as that of `{name}`, which holds the VIP")
        }
        Reason::NoPreempt => {
            format!("`preempt = false`: it takes the VIP only when `{name}` can't hold it")
        }
        Reason::PreemptDelay => {
            let delay = duration_text(vip.preempt_delay.value_on(view.name));
            format!("it takes over when it has been a candidate for {delay} (`preempt_delay`)")
        }
        Reason::PathFailed => {
            "other nodes could not reach the services through it; `chinthe move` tries it again"
                .into()
        }
        Reason::Recovering => {
            "it has just recovered, or may be losing its network; it waits for a few health checks"
                .into()
        }
        Reason::FewerServices => "it has backends for fewer services than another node".into(),
        Reason::GatewaySilent => {
            "its gateway doesn't answer, and that of another node does; check its routes".into()
        }
        Reason::NoDefaultRoute => "it has no default route, and another node has one".into(),
        Reason::CheckFailed => "a tracked check fails there, and passes on another node".into(),
        Reason::BackendsUnconfirmed => {
            format!(
                "it would use other backends than `{name}`; it waits for `rise` or `fall` health checks"
            )
        }
        Reason::TrackUnchecked => {
            "a service or check that the VIP tracks has no result on it yet".into()
        }
        Reason::HolderNotReceived => format!("it has not reported yet that it receives `{name}`"),
        Reason::GuardStarting => "its guard process is starting".into(),
        Reason::ConnectionSync => format!("it is receiving the forwarded connections of `{name}`"),
        Reason::NoMajority => {
            "it would get no majority: it reaches too few voters, or these have just started".into()
        }
        Reason::BackendsCompared => {
            format!(
                "`{name}` has lost its backends, and waits for proof that this node reaches them"
            )
        }
        Reason::PortClosed => {
            "a port is closed on it, and open on another node; check its firewall and its program"
                .into()
        }
        Reason::PortUnchecked => "another node is checking its ports".into(),
        Reason::FailbackDelayed => {
            let until = Timestamp::now()
                .checked_add(delay)
                .unwrap_or(Timestamp::MAX);
            format!(
                "the failback is delayed until {until:.0}, because this node has lost the VIP repeatedly"
            )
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
