//! The VIPs and their candidates as plain values, for reports.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::{VipInstance, Vips};
use crate::local::{Context, IndicatorStreak};
use crate::model::{
    Cause, Holder, Indicator, LinkState, MemberId, PriorityContribution, Reason, Time, Verdict,
    VipAdvertisement, VipId, VipState,
};
use crate::policy::{self, Shortage, SuccessionOrder};

/// A VIP at one moment, as this node sees it.
#[derive(Debug, Clone)]
pub struct VipObservation {
    /// The VIP's id.
    pub id: VipId,
    /// The VIP's state on this node.
    pub state: VipState,
    /// The term of this node's hold, or else the highest one that a node has advertised.
    pub term: u32,
    /// The node that holds the VIP.
    pub holder: Option<MemberId>,
    /// The living members that advertise a hold. Any besides `holder` mean split brain.
    pub active_members: Vec<MemberId>,
    /// This node, and then each member that has the VIP.
    pub candidates: Vec<CandidateObservation>,
    /// The nodes without which the VIP would not be served, each with the reason.
    pub needed_nodes: Vec<(MemberId, Shortage)>,
    /// The nodes whose failback waits for a back-off, each with its end.
    pub backed_off: Vec<(MemberId, Time)>,
    /// The nodes that get new connections. Empty without `active = "all"`.
    pub serving_nodes: Vec<MemberId>,
    /// New clients of the VIP reach this node.
    pub gets_clients: bool,
    /// The connections that continue on this node after a move.
    pub draining_connections: Option<u64>,
    /// The addresses that this node has while it holds the VIP.
    pub addresses: Vec<IpAddr>,
    /// The addresses that a reload has added, and that are still acquired separately.
    pub added_addresses: Vec<IpAddr>,
    /// The nodes whose votes this node has, and the one that has its vote. `None` with
    /// `quorum = "none"`.
    pub grants: Option<(Vec<MemberId>, Option<MemberId>)>,
    /// This node's effective priority.
    pub priority: u8,
    /// What each entry of `track` contributes to that priority.
    pub contributions: Vec<PriorityContribution>,
    /// Why this node may not hold the VIP.
    pub ineligibility: Option<Cause>,
    /// The state of the VIP's interface.
    pub link: LinkState,
    /// This backup is *marked*: it failed the path checks when it last held the VIP.
    pub is_marked: bool,
    /// The ports that failed those checks, and aren't known to answer again.
    pub unanswered_ports: Vec<SocketAddr>,
    /// The indicators that fail on this node and pass on another one.
    pub own_failures: Vec<Indicator>,
    /// The addresses of `local_ports` without a listener, where no comparison can show that.
    pub missing_listeners: BTreeSet<SocketAddr>,
    /// This node gets no clients despite `active = "all"`, because the holder's packets don't arrive.
    pub misses_spread_packets: bool,
    /// This node's MTU, if only the test packets of that size don't arrive.
    pub blocked_mtu: Option<u16>,
}

/// One node in the election of a VIP.
#[derive(Debug, Clone)]
pub struct CandidateObservation {
    /// The node's id.
    pub node: MemberId,
    /// What the node advertises about the VIP.
    pub advertised: VipAdvertisement,
    /// Why the node holds the VIP or doesn't, if it is eligible, and how long it still has to wait.
    /// For a VIP in a group, this is the reason for the group's leader.
    pub reason: Option<(Reason, Duration)>,
    /// The indicators of this node's configuration that fail on the node.
    pub faults: Vec<Indicator>,
}

impl VipObservation {
    /// The node with this id, if it has the VIP.
    pub fn candidate(&self, node: MemberId) -> Option<&CandidateObservation> {
        self.candidates
            .iter()
            .find(|candidate| candidate.node == node)
    }
}

impl Vips {
    /// Describes each VIP, in the order of the configuration file.
    pub(crate) fn observe(
        &self,
        order: &SuccessionOrder<'_>,
        context: &Context<'_>,
    ) -> Vec<VipObservation> {
        let observe = |vip: &VipInstance| {
            let leader = self.get(vip.settings().group_leader_or_self());
            observe_vip(vip, leader.unwrap_or(vip), order, context)
        };
        self.iter().map(observe).collect()
    }
}

fn observe_vip(
    vip: &VipInstance,
    leader: &VipInstance,
    order: &SuccessionOrder<'_>,
    context: &Context<'_>,
) -> VipObservation {
    let Context {
        now, node, members, ..
    } = *context;
    let id = vip.id();
    let others = members.alive_and_eligible(id, now);
    let active = others.filter(|other| other.vip.state == VipState::Active);
    let delayed = vip.candidate.delayed_failbacks(context);
    let backed_off = delayed.filter(|delay| delay.reason == Reason::BackOff);
    // Votes are requested for all addresses of a VIP together, so the first one stands for all.
    let votes = node.quorum.as_ref().zip(vip.addresses().first());
    let tracks = vip.settings().track.iter();
    VipObservation {
        id,
        state: vip.state(),
        term: vip.term(),
        holder: vip.holder(context),
        active_members: active.map(|other| other.id).collect(),
        candidates: observe_candidates(vip, leader, context),
        needed_nodes: order.single_points_of_failure(id).into_iter().collect(),
        backed_off: backed_off
            .map(|delay| (delay.member, delay.until))
            .collect(),
        serving_nodes: vip.serving_nodes().to_vec(),
        gets_clients: vip.gets_clients(),
        draining_connections: vip.draining_connections(),
        addresses: vip.addresses().to_vec(),
        added_addresses: vip.added_addresses().to_vec(),
        grants: votes.map(|(quorum, first)| {
            (
                quorum.granted_by(*first, now).collect(),
                quorum.promised_to(*first, now),
            )
        }),
        priority: vip.candidacy().effective_priority,
        contributions: tracks
            .map(|(tracked, weight)| {
                policy::current_contribution(*tracked, *weight, &node.services)
            })
            .collect(),
        ineligibility: vip.ineligibility(),
        link: vip.link(),
        is_marked: vip.has_failed_in_last_hold(),
        unanswered_ports: if vip.has_failed_in_last_hold() {
            let candidate = &vip.candidate;
            candidate
                .path
                .failed_ports_without_answer(&candidate.indicators, context)
        } else {
            Vec::new()
        },
        own_failures: vip.failures_that_peers_lack().to_vec(),
        missing_listeners: missing_listeners(vip, leader, context),
        misses_spread_packets: vip.misses_active_active_packets(),
        blocked_mtu: vip.mtu_at_which_test_packets_fail(),
    }
}

fn observe_candidates(
    vip: &VipInstance,
    leader: &VipInstance,
    context: &Context<'_>,
) -> Vec<CandidateObservation> {
    let Context {
        now,
        node,
        members,
        me,
    } = *context;
    let own_at_leader = leader.advertisement(context);
    let at_leader = |id| {
        if id == me {
            return Some((own_at_leader, node.settings.config));
        }
        let member = members.get(id)?;
        Some((
            *member.advertised_vip_entry(leader.id())?,
            member.advertisement().config,
        ))
    };
    let holder = leader.holder(context);
    let reason_of = |id| {
        let (own, own_file) = at_leader(id)?;
        let (reason, seconds) = match holder.and_then(at_leader) {
            Some(_) if holder == Some(id) => (Reason::Holds, 0),
            Some((theirs, file)) => {
                let allows_failback = own_file == file || node.files.is_older(file, own_file);
                policy::why_not_holder(id, &own, &theirs, allows_failback)
            }
            None if own.address_answered => (Reason::AddressAnswered, 0),
            None => (Reason::Vacant, 0),
        };
        Some((reason, Duration::from_secs(seconds.into())))
    };
    let failing: Vec<_> = vip
        .candidate
        .indicators
        .failing_on_any_node(context)
        .collect();
    let faults_of = |id| {
        let fails = |indicator| match members.get(id) {
            Some(member) => IndicatorStreak::advertised_by(member, indicator)
                .is_some_and(IndicatorStreak::fails),
            None => node.results.get(indicator, now).fails(),
        };
        let faults = failing.iter().filter(|(indicator, _)| fails(*indicator));
        faults.map(|(_, indicator)| *indicator).collect()
    };
    let others = members
        .iter()
        .filter_map(|(id, member)| Some((id, *member.advertised_vip_entry(vip.id())?)));
    let all = [(me, vip.advertisement(context))].into_iter().chain(others);
    let candidates = all.map(|(node, advertised)| CandidateObservation {
        node,
        advertised,
        reason: reason_of(node),
        faults: faults_of(node),
    });
    candidates.collect()
}

/// The addresses of `local_ports` at which no program listens: on a backup since its last hold, and
/// on a holder whose paths no other node has a verdict on.
fn missing_listeners(
    vip: &VipInstance,
    leader: &VipInstance,
    context: &Context<'_>,
) -> BTreeSet<SocketAddr> {
    let mut missing = BTreeSet::from_iter(vip.listeners_missing_since_last_hold());
    let hold = Holder {
        member: context.me,
        term: leader.term(),
    };
    let verdict = || {
        context
            .members
            .combined_path_check_result(leader.id(), hold, context.now)
    };
    if vip.is_holding() && verdict() == Verdict::Unknown {
        missing.extend(vip.candidate.indicators.missing_listeners(context));
    }
    missing
}
