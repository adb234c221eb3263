//! The nodes whose connections count for the limits of a service, and which of them get new clients.

use std::collections::{BTreeMap, BTreeSet};

use super::account::TrafficRole;
use crate::local::Context;
use crate::model::{MemberId, ServiceId, VipState};
use crate::vip::VipInstance;
use chinthe_election::members::MemberWithVipEntry;

/// The nodes that share the connection limits of one service's backends, and this node's role among
/// them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct ServiceNodes {
    pub(super) role: TrafficRole,
    /// The other nodes that may have connections to the service's backends, each with whether it
    /// gets new clients.
    pub(super) members: Vec<(MemberId, bool)>,
}

/// Finds the nodes that share the limits of each of the `services`.
pub(super) fn nodes_by_service(
    services: impl Iterator<Item = ServiceId>,
    vips: &[VipInstance],
    context: &Context<'_>,
) -> BTreeMap<ServiceId, ServiceNodes> {
    let mut by_service: BTreeMap<ServiceId, Option<VipNodes>> =
        services.map(|service| (service, None)).collect();
    for vip in vips {
        let nodes = VipNodes::of_vip(vip, context);
        for service in &vip.settings().services {
            if let Some(all) = by_service.get_mut(service) {
                let all = all.get_or_insert_default();
                all.serving.extend(&nodes.serving);
                all.replaced.extend(&nodes.replaced);
                all.has_vacancy |= nodes.has_vacancy;
            }
        }
    }
    let services = by_service.into_iter();
    services
        .map(|(id, of_vips)| (id, ServiceNodes::new(of_vips.as_ref(), context)))
        .collect()
}

/// The nodes that get the clients of one or several VIPs, and the former holders whose connections
/// no longer count against the backends' limits.
#[derive(Debug, Default)]
struct VipNodes {
    /// The nodes that get new clients. This node can be one of them.
    serving: BTreeSet<MemberId>,
    /// The silent holders whose VIP another node has taken over.
    replaced: BTreeSet<MemberId>,
    /// A VIP has no holder, or a silent one. So another node can begin to serve at any moment.
    has_vacancy: bool,
}

impl VipNodes {
    fn of_vip(own: &VipInstance, context: &Context<'_>) -> Self {
        let Context { now, members, .. } = *context;
        let mut nodes = Self::default();
        let holds = own.state() == VipState::Active;
        if holds || own.gets_clients() {
            nodes.serving.insert(context.me);
        }
        let terms = members.holders(own.id()).map(|holder| holder.vip.term);
        let latest_term = terms.chain(holds.then(|| own.term())).max();
        let mut holders = members.holders(own.id());
        nodes.has_vacancy = !holds && !holders.any(|holder| holder.member.is_alive(now));
        for MemberWithVipEntry { id, member, vip } in members.advertising_vip(own.id()) {
            let holds = vip.state == VipState::Active;
            if holds && !member.is_alive(now) && Some(vip.term) < latest_term {
                nodes.replaced.insert(id);
            } else if holds || vip.serves {
                nodes.serving.insert(id);
            }
        }
        nodes
    }
}

impl ServiceNodes {
    /// Determines which nodes share the connection limits of a service. `of_vips` has the nodes
    /// that serve the service's VIPs. It is `None` for a service without a VIP, whose clients can
    /// arrive at any node.
    fn new(of_vips: Option<&VipNodes>, context: &Context<'_>) -> Self {
        let serves = |id, is_leaving: bool| match of_vips {
            Some(nodes) => nodes.serving.contains(&id),
            None => !is_leaving,
        };
        let mut members = Vec::new();
        for (id, member) in context.members.iter() {
            let is_replaced = of_vips.is_some_and(|nodes| nodes.replaced.contains(&id));
            if member.may_have_connections(context.now) && !is_replaced {
                members.push((id, serves(id, member.advertisement().leaving)));
            }
        }
        let role = if !context.node.readiness.is_gossip_synced() {
            TrafficRole::Starting
        } else if !serves(context.me, context.node.stop.is_some()) {
            TrafficRole::Standby
        } else if members.iter().any(|(_, serves)| *serves)
            || of_vips.is_some_and(|nodes| nodes.has_vacancy)
        {
            TrafficRole::OneOfSeveral
        } else {
            TrafficRole::Alone
        };
        Self { role, members }
    }
}
