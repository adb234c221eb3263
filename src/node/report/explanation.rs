//! Why each node holds a VIP, is a candidate for it, or can't hold it.

use std::fmt::Write as _;
use std::time::Duration;

use jiff::Timestamp;

use crate::cluster::state::CheckResults;
use chinthe_config::{self as config, Config, Identity, Track, duration_text};
use chinthe_core::{
    Candidacy, Cause, CheckResult, Contribution, Core, MemberId, MemberState, Time, Tracked, Verdict,
    VipInstance, VipState, Weight,
};
use chinthe_report::status::{self, Explanation};
use chinthe_wire::{member_id, vip_id};

/// One node's part in the election of a VIP, as far as this node knows.
struct Part<'a> {
    id: MemberId,
    name: &'a str,
    state: MemberState,
    silent_for: Duration,
    is_eligible: bool,
    effective_priority: u8,
    obstacle: Option<Cause>,
    /// It would take the VIP over, but another machine still answers for the address.
    address_answered: bool,
    /// The configured priority, and what each tracked service and check contributes. `None` if the node has another
    /// configuration.
    composition: Option<(u8, Vec<Contribution>)>,
}

/// What the explanations follow from.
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
    /// Whether a member has sent something lately. This node always counts.
    pub(super) fn is_present(&self, id: MemberId) -> bool {
        id == member_id(&self.identity.name)
            || self
                .core
                .members()
                .get(id)
                .is_some_and(|member| member.state(self.now) <= MemberState::Suspect)
    }

    /// Every node that is configured for a VIP, by descending priority.
    pub(super) fn candidates(&self, index: usize) -> Vec<status::Candidate> {
        let (vip, election) = (&self.config.vips[index], &self.core.vips()[index]);
        let parts = self.parts(vip, election);
        let holder = self.core.holder(election.id(), self.now);
        let holder = holder.and_then(|id| parts.iter().find(|part| part.id == id));
        let mut candidates: Vec<status::Candidate> = parts
            .iter()
            .map(|part| status::Candidate {
                node: part.name.to_owned(),
                effective_priority: part.effective_priority,
                eligible: part.is_eligible,
                explanation: Some(self.explain(vip, part, holder, &parts)),
            })
            .collect();
        candidates.sort_by(|a, b| (b.effective_priority, &a.node).cmp(&(a.effective_priority, &b.node)));
        candidates
    }

    fn parts(&self, vip: &config::Vip, election: &VipInstance) -> Vec<Part<'_>> {
        let (me, now) = (member_id(&self.identity.name), self.now);
        let mut parts = vec![Part {
            id: me,
            name: &self.identity.name,
            state: MemberState::Alive,
            silent_for: Duration::ZERO,
            is_eligible: election.state() != VipState::Initialize,
            effective_priority: election.candidacy().effective_priority,
            obstacle: self.core.obstacle_to(election.id(), now),
            address_answered: self.core.is_address_answered(election.id(), now),
            composition: Some(self.composition(vip, me, &self.identity.name)),
        }];
        for (id, member) in self.core.members().iter() {
            let Some(advertised) = member.advertised(election.id()) else { continue };
            // A witness doesn't have the priorities and checks of the others.
            let has_same_file = config::hex(&member.advertisement().config) == self.digest;
            let is_comparable = has_same_file && !self.is_witness(&self.identity.name);
            parts.push(Part {
                id,
                name: member.name(),
                state: member.state(now),
                silent_for: now.since(member.last_seen_at()),
                is_eligible: self.is_present(id) && advertised.state != VipState::Initialize,
                effective_priority: advertised.effective_priority,
                obstacle: advertised.obstacle,
                address_answered: advertised.address_answered,
                composition: is_comparable.then(|| self.composition(vip, id, member.name())),
            });
        }
        parts
    }

    pub(super) fn is_witness(&self, name: &str) -> bool {
        self.config.cluster.witness.iter().any(|witness| witness == name)
    }

    fn composition(&self, vip: &config::Vip, id: MemberId, name: &str) -> (u8, Vec<Contribution>) {
        if self.is_witness(name) {
            return (1, Vec::new());
        }
        let contributions = vip.track.iter().map(|track| {
            let weight = Weight { weight: track.weight, reverse: track.reverse };
            match self.check_result(track, id).and_then(|result| result.number) {
                Some(number) => weight.multiplied_by(number),
                None => weight.contribution(self.is_healthy(track, id)),
            }
        });
        (vip.priority.on(name).copied().unwrap_or(100), contributions.collect())
    }

    /// Whether a tracked service or check is healthy on a node. `None` while there is no result.
    fn is_healthy(&self, track: &Track, id: MemberId) -> Option<bool> {
        let is_own = id == member_id(&self.identity.name);
        let verdict = match track.what {
            Tracked::Service(_) => {
                let service = self.core.services().get(self.config.position(track.what)?)?;
                if is_own {
                    return service.is_healthy();
                }
                return service.is_reached_by(id);
            }
            Tracked::Check(_) => self.check_result(track, id)?.verdict,
        };
        match verdict {
            Verdict::Unknown => None,
            Verdict::Up => Some(true),
            Verdict::Down => Some(false),
        }
    }

    fn check_result(&self, track: &Track, id: MemberId) -> Option<CheckResult> {
        let Tracked::Check(check) = track.what else { return None };
        if id == member_id(&self.identity.name) {
            return Some(self.core.check_result(check));
        }
        self.check_results.get(&id)?.get(self.config.position(track.what)?).copied()
    }

    fn explain(
        &self,
        vip: &config::Vip,
        part: &Part<'_>,
        holder: Option<&Part<'_>>,
        all: &[Part<'_>],
    ) -> Explanation {
        let mut reason = self.reason(vip, part, holder, all);
        let Some((base_priority, contributions)) = &part.composition else {
            write!(reason, "; its configuration differs from that of `{}`", self.identity.name)
                .expect("a String takes all");
            let base_priority = part.effective_priority;
            return Explanation { base_priority, contributions: Vec::new(), reason };
        };
        let expected = Candidacy::new(*base_priority, contributions.iter().copied());
        if part.is_eligible && part.effective_priority < expected.effective_priority {
            reason += "; it reaches fewer backends than another node, which lowers its priority";
        }
        let contributions = vip.track.iter().zip(contributions).filter_map(|(track, contribution)| {
            let Contribution::Points(points @ (..=-1 | 1..)) = *contribution else { return None };
            Some(status::Contribution { name: track.name.clone(), points })
        });
        Explanation { base_priority: *base_priority, contributions: contributions.collect(), reason }
    }

    fn reason(
        &self,
        vip: &config::Vip,
        part: &Part<'_>,
        holder: Option<&Part<'_>>,
        all: &[Part<'_>],
    ) -> String {
        let last_seen = Timestamp::now().checked_sub(part.silent_for).unwrap_or(Timestamp::MIN);
        match part.state {
            MemberState::Left => return "it has left the cluster".to_owned(),
            MemberState::Dead => return format!("it is dead since {last_seen:.0}"),
            MemberState::Suspect => return format!("it is silent since {last_seen:.0}"),
            MemberState::Alive => {}
        }
        if self.is_witness(part.name) {
            return "it is a witness, which votes but holds no VIP".to_owned();
        }
        if let Some(cause) = part.obstacle {
            return self.obstacle_text(cause, vip, part);
        }
        let pinned_to = self.core.overrides().pin(vip.elected_as(), self.now);
        let Some(holder) = holder else {
            if part.address_answered {
                return "it waits, because another machine still answers for the address".to_owned();
            }
            return "it is a candidate, and the election is not over".to_owned();
        };
        if holder.id != part.id {
            return self.reason_to_follow(vip, part, holder, pinned_to);
        }
        let is_better = |other: &&Part<'_>| {
            other.is_eligible && other.effective_priority > part.effective_priority && other.id != part.id
        };
        match all.iter().find(is_better) {
            _ if pinned_to == Some(part.id) => "an operator has moved the VIP to it".to_owned(),
            Some(better) => {
                format!("it keeps the VIP for now, although `{}` has a higher priority", better.name)
            }
            None => "no other node that can hold the VIP has a higher priority".to_owned(),
        }
    }

    /// Why a candidate doesn't replace the holder.
    fn reason_to_follow(
        &self,
        vip: &config::Vip,
        part: &Part<'_>,
        holder: &Part<'_>,
        pinned_to: Option<MemberId>,
    ) -> String {
        let (name, priority) = (holder.name, holder.effective_priority);
        if pinned_to == Some(holder.id) {
            return format!("an operator has moved the VIP to `{name}`");
        }
        if pinned_to != Some(part.id) {
            if part.effective_priority < priority {
                return format!("its priority is lower than that of `{name}`, {priority}");
            }
            if part.effective_priority == priority {
                return format!("its priority is the same as that of `{name}`, which holds the VIP");
            }
            if vip.preempt.on(part.name) == Some(&false) {
                return format!("`preempt = false`: it takes the VIP only when `{name}` can't hold it");
            }
            if let Some(left) = self.delay_of_hand_back(vip, holder.id, part.id) {
                let until = Timestamp::now().checked_add(left).unwrap_or(Timestamp::MAX);
                return format!(
                    "the hand-back is delayed until {until:.0}, because this node has lost the VIP repeatedly"
                );
            }
            if let Some(limit) = vip.preempt_when_connections_below {
                return format!(
                    "it takes over when `{name}` has fewer than {limit} client connections \
                     (`preempt_when_connections_below`)"
                );
            }
            if let Some(delay) = vip.preempt_delay.on(part.name).filter(|delay| !delay.is_zero()) {
                return format!(
                    "it takes over when it has been a candidate for {} (`preempt_delay`)",
                    duration_text(*delay)
                );
            }
        }
        Explanation::TAKES_OVER.to_owned()
    }

    fn delay_of_hand_back(&self, vip: &config::Vip, holder: MemberId, to: MemberId) -> Option<Duration> {
        let vip = vip_id(vip.elected_as());
        if holder == member_id(&self.identity.name) {
            let until = self.core.vip(vip)?.damping().delayed_until(to, self.now)?;
            return Some(until.since(self.now));
        }
        let advertised = self.core.members().get(holder)?.advertised(vip)?;
        let delayed = advertised.delayed_hand_back.filter(|delayed| delayed.to == to)?;
        Some(Duration::from_secs(delayed.seconds.into()))
    }

    fn obstacle_text(&self, cause: Cause, vip: &config::Vip, part: &Part<'_>) -> String {
        match cause {
            Cause::Ineligible => self.unmet_condition(vip, part).unwrap_or_else(|| {
                "it is not ready: it has to listen, check its backends and receive the other nodes' state"
                    .to_owned()
            }),
            Cause::LinkDown => {
                let interface = vip.interface.on(part.name).map_or("", String::as_str);
                format!("its interface `{interface}` is missing, is down, or has no carrier")
            }
            Cause::WithoutAddress => {
                let interface = vip.interface.on(part.name).map_or("", String::as_str);
                format!("its interface `{interface}` has lost its own addresses")
            }
            Cause::AddressRefused => {
                "its kernel refuses the address, for example because IPv6 is switched off".to_owned()
            }
            Cause::ClientsUnreachable => {
                let interface = vip.interface.on(part.name).map_or("", String::as_str);
                format!("it reaches no other machine on its interface `{interface}`, but another node does")
            }
            Cause::Isolated => "it reaches neither other nodes nor backends".to_owned(),
            Cause::AddressRemoved => {
                "another program on it removes the address; it pauses for 30 s".to_owned()
            }
            Cause::Drain => {
                format!("an operator drains it; `chinthe ready --node {}` ends that", part.name)
            }
            Cause::Shutdown => "it is stopping".to_owned(),
            Cause::Group => "it can't hold another VIP of the same `group`".to_owned(),
            Cause::NoMajority => "it has no majority of votes".to_owned(),
            Cause::Conflict => "another machine uses the address".to_owned(),
            Cause::GuardLost => {
                "its guard process could not add the address; its log has the error".to_owned()
            }
            Cause::Ready
            | Cause::Vacant
            | Cause::HolderSilent
            | Cause::Resignation
            | Cause::Priority
            | Cause::Moved
            | Cause::HoldExpired => format!("it can't hold the VIP now ({})", cause.as_str()),
        }
    }

    /// The first service or check with weight 0 that keeps a node from holding the VIP.
    fn unmet_condition(&self, vip: &config::Vip, part: &Part<'_>) -> Option<String> {
        let (_, contributions) = part.composition.as_ref()?;
        let mut tracks = vip.track.iter().zip(contributions);
        let (track, _) = tracks.find(|(_, contribution)| **contribution == Contribution::Ineligible)?;
        let name = &track.name;
        if let Some(number) = self.check_result(track, part.id).and_then(|result| result.number) {
            return Some(format!(
                "the file of `{name}` has the number {number}, with weight {}",
                track.weight
            ));
        }
        let state = match (track.what, self.is_healthy(track, part.id)) {
            (_, None) => format!("`{name}` has no result yet"),
            (Tracked::Check(_), Some(false)) => format!("the check `{name}` fails"),
            (Tracked::Service(_), Some(false)) => format!("it reaches no usable backend of `{name}`"),
            (_, Some(true)) => format!("`{name}` is healthy, and `reverse = true`"),
        };
        Some(format!("{state}; weight 0 makes this a condition"))
    }
}
