//! The routing rules that let the programs on a former holder reach the holder.
//!
//! The kernel still has the VIP for its old connections, so it would deliver all packets for that
//! address to itself. Two rules send those of new clients to the network, like on any backup:
//!
//! ```text
//!   0: from VIP to VIP lookup local    clients from the time of the hold have the VIP as their source
//!   0: to VIP iif lo lookup main       all other packets of this host
//!   0: from all lookup local           the kernel's own rule
//! ```
//!
//! The second rule also lets the holder's replies in, which would otherwise have a forbidden source.
//!
//! No priority comes before 0, and a new rule goes behind those with its priority. So the kernel's
//! rule is added a second time, and then its first copy is removed.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::RouteNetlinkMessage::{DelRule, GetRule, NewRule};
use rtnetlink::packet_route::route::RouteProtocol;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};

use super::{MAIN_TABLE, PROTOCOL, encode, query};
use crate::netlink;

/// The routing table with the host's own addresses.
const LOCAL_TABLE: u32 = 255;
/// How many rules are read. The kernel lists them by priority, so these come first.
const MAX_RULES: usize = 4096;

/// A rule with the priority 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    FromVip(IpAddr),
    ToHolder(IpAddr),
    OfKernel,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    Append(Rule),
    RemoveFirst(Rule),
}

/// Makes the kernel have the rules for the `wanted` addresses, and none for the others of `all`.
/// This can block while another program changes the network.
pub(crate) fn reconcile(wanted: &BTreeSet<IpAddr>, all: &BTreeSet<IpAddr>) -> io::Result<()> {
    let mut request = RuleMessage::default();
    request.header.family = AddressFamily::Inet;
    let listing = netlink::open_socket(None, 0)?;
    let present: Vec<RuleMessage> = query(&listing, GetRule(request), NLM_F_DUMP, MAX_RULES)?;
    let present: Vec<Rule> = present.iter().filter_map(Rule::parse).collect();
    let kernel = netlink::open_socket(None, 0)?;
    // Stop at the first error: the kernel's rule may be removed only after its copy is there.
    for change in plan_changes(&present, wanted, all) {
        let request = match change {
            Change::Append(rule) => encode(NewRule(rule.message()), NLM_F_ACK | NLM_F_CREATE, 0),
            Change::RemoveFirst(rule) => encode(DelRule(rule.message()), NLM_F_ACK, 0),
        };
        netlink::request(&kernel, &request)?.into_result()?;
    }
    Ok(())
}

fn plan_changes(
    present: &[Rule],
    wanted: &BTreeSet<IpAddr>,
    all: &BTreeSet<IpAddr>,
) -> Vec<Change> {
    let mut changes = Vec::new();
    let mut behind_kernel = present.iter().skip_while(|rule| **rule != Rule::OfKernel);
    let mut needs_reordering =
        behind_kernel.any(|rule| matches!(rule, Rule::ToHolder(vip) if wanted.contains(vip)));
    for vip in all {
        let pair = [Rule::FromVip(*vip), Rule::ToHolder(*vip)];
        let found: Vec<Rule> = present
            .iter()
            .copied()
            .filter(|rule| pair.contains(rule))
            .collect();
        let needed = if wanted.contains(vip) { &pair[..] } else { &[] };
        if found != needed {
            // The second rule alone would take the packets of old connections, so it goes first.
            changes.extend(found.into_iter().rev().map(Change::RemoveFirst));
            changes.extend(needed.iter().copied().map(Change::Append));
            needs_reordering |= !needed.is_empty();
        }
    }
    // A host with VRFs has moved the kernel's rule to a later priority already.
    if needs_reordering && present.contains(&Rule::OfKernel) {
        changes.extend([Change::Append, Change::RemoveFirst].map(|change| change(Rule::OfKernel)));
    }
    changes
}

impl Rule {
    fn parse(message: &RuleMessage) -> Option<Self> {
        let (mut vip, mut table, mut protocol) = (None, None, None);
        for attribute in &message.attributes {
            match attribute {
                RuleAttribute::Priority(1..) => return None,
                RuleAttribute::Destination(address) => vip = Some(*address),
                RuleAttribute::Table(number) => table = Some(*number),
                RuleAttribute::Protocol(number) => protocol = Some(*number),
                _ => {}
            }
        }
        match (protocol?, table?, vip) {
            (RouteProtocol::Kernel, LOCAL_TABLE, None) => Some(Self::OfKernel),
            (RouteProtocol::Other(PROTOCOL), LOCAL_TABLE, Some(vip)) => Some(Self::FromVip(vip)),
            (RouteProtocol::Other(PROTOCOL), MAIN_TABLE, Some(vip)) => Some(Self::ToHolder(vip)),
            _ => None,
        }
    }

    fn message(self) -> RuleMessage {
        use RuleAttribute::{Destination, Iifname, Priority, Protocol, Source, Table};
        let own = Protocol(RouteProtocol::Other(PROTOCOL));
        let mut message = RuleMessage::default();
        message.header.family = AddressFamily::Inet;
        message.header.action = RuleAction::ToTable;
        message.attributes = match self {
            Self::FromVip(vip) => {
                message.header.src_len = 32;
                message.header.dst_len = 32;
                vec![Source(vip), Destination(vip), Table(LOCAL_TABLE), own]
            }
            Self::ToHolder(vip) => {
                message.header.dst_len = 32;
                vec![
                    Destination(vip),
                    Iifname("lo".into()),
                    Table(MAIN_TABLE),
                    own,
                ]
            }
            Self::OfKernel => vec![Table(LOCAL_TABLE), Protocol(RouteProtocol::Kernel)],
        };
        message.attributes.push(Priority(0));
        message
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::Rule::{FromVip, OfKernel, ToHolder};
    use super::*;

    const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
    const OF_OTHER_DAEMON: Rule = ToHolder(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2)));

    /// The rules after the planned changes. The host must never lack the kernel's rule.
    fn after(present: &[Rule], wanted: &[IpAddr]) -> Vec<Rule> {
        let mut rules = present.to_vec();
        for change in plan_changes(present, &wanted.iter().copied().collect(), &[VIP].into()) {
            match change {
                Change::Append(rule) => rules.push(rule),
                Change::RemoveFirst(rule) => {
                    rules.remove(rules.iter().position(|found| *found == rule).unwrap());
                }
            }
            assert_eq!(rules.contains(&OfKernel), present.contains(&OfKernel));
        }
        rules
    }

    #[test]
    fn the_rules_end_up_before_that_of_the_kernel_from_any_state() {
        let right = [FromVip(VIP), ToHolder(VIP), OfKernel];
        for present in [
            &[OfKernel][..],
            &[ToHolder(VIP), OfKernel],
            &[OfKernel, FromVip(VIP)],
            &[OfKernel, FromVip(VIP), ToHolder(VIP)],
            &[ToHolder(VIP), FromVip(VIP), OfKernel],
        ] {
            assert_eq!(after(present, &[VIP]), right, "{present:?}");
            assert_eq!(after(present, &[]), [OfKernel], "{present:?}");
        }
        assert_eq!(plan_changes(&right, &[VIP].into(), &[VIP].into()), []);
    }

    #[test]
    fn a_moved_rule_of_the_kernel_and_those_of_another_daemon_stay() {
        assert_eq!(after(&[], &[VIP]), [FromVip(VIP), ToHolder(VIP)]);
        let foreign = [OF_OTHER_DAEMON, OfKernel];
        assert_eq!(after(&foreign, &[]), foreign);
    }
}
