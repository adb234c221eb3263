//! The state from which the ring's tables are built.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::guard::kernel::LOOPBACK;
use crate::netlink::nf_tables::Family;
use crate::netlink::rule::padded_interface_name;
use chinthe_config::ServedPorts;
use chinthe_election::guard::Ring;
use chinthe_model::Mac;

/// All that the ring's rules depend on. Equal inputs give equal tables.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RingRuleInputs {
    /// The IPv4 addresses of VIPs that this node has without holding them, each with the sender
    /// address that replaces it in ARP requests.
    pub(crate) draining: Vec<(Ipv4Addr, Ipv4Addr)>,
    pub(crate) addresses: Vec<RingAddress>,
    /// The ports of services and `local_ports`, at which this node accepts new clients even for a
    /// VIP that it doesn't hold. Empty unless an address has `is_closed`.
    pub(crate) served_ports: Vec<ServedPorts>,
    /// The MAC addresses of all interfaces of this machine.
    pub(crate) own_macs: BTreeSet<Mac>,
    /// The kernel refuses the rules that pass packets on, so the tables are [reduced](super).
    pub(crate) is_reduced: bool,
    /// The host uses conntrack. Otherwise no rule may read it, which would switch it on.
    pub(crate) has_conntrack: bool,
    /// The host has a bridge, and so probably containers or virtual machines.
    pub(crate) has_bridge: bool,
}

/// An address of a VIP that needs the ring's rules: this node passes its packets on to another
/// node, has the address without holding the VIP, or has just removed it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RingAddress {
    pub(crate) vip: IpAddr,
    pub(crate) ring: Ring,
    /// This node has the address without holding the VIP, so it must not answer ARP or ND for it.
    pub(crate) is_hidden: bool,
    /// This node accepts new clients only at [`RingRuleInputs::served_ports`].
    pub(crate) is_closed: bool,
    /// The index of the VIP's interface on this node.
    pub(crate) interface: u32,
    pub(crate) interface_name: [u8; 16],
}

/// VIP addresses with their interface indexes, grouped by the MAC address of the node that their
/// packets are passed on to, and by the number of hops in a full circle of the nodes.
pub(super) type AddressesByNextNode = BTreeMap<(Mac, u8), Vec<(IpAddr, u32)>>;

impl RingRuleInputs {
    /// A state whose tables contain all kinds of rules and match no packet, to test whether the
    /// kernel accepts them.
    pub(super) fn example_with_all_rules() -> Self {
        let nowhere = Ipv4Addr::UNSPECIFIED;
        let ring = Ring {
            next: Some(Mac::default()),
            steps: 2,
            is_in_doubt: true,
            shares_new_clients: false,
        };
        let addresses = [nowhere.into(), Ipv6Addr::UNSPECIFIED.into()];
        Self {
            draining: vec![(nowhere, nowhere)],
            addresses: addresses
                .map(|vip| RingAddress {
                    vip,
                    ring,
                    is_hidden: true,
                    is_closed: false,
                    interface: LOOPBACK,
                    interface_name: padded_interface_name("lo"),
                })
                .into(),
            ..Self::default()
        }
    }

    pub(super) fn addresses_of_family(&self, family: Family) -> impl Iterator<Item = &RingAddress> {
        self.addresses
            .iter()
            .filter(move |address| address.vip.is_ipv6() == (family == Family::Ipv6))
    }

    pub(super) fn needs_table(&self, family: Family) -> bool {
        if family == Family::Arp {
            !self.draining.is_empty()
        } else {
            self.addresses_of_family(family).next().is_some()
        }
    }

    /// Groups the addresses whose packets are passed on, by the next node and the number of hops in
    /// a full circle. Only a change of this result needs new nftables rules; everything else is in
    /// sets.
    pub(super) fn group_by_next_node(&self, family: Family) -> AddressesByNextNode {
        let mut rings = AddressesByNextNode::new();
        for address in self.addresses_of_family(family) {
            if let Some(next) = address.ring.next {
                rings
                    .entry((next, address.ring.steps))
                    .or_default()
                    .push((address.vip, address.interface));
            }
        }
        rings
    }
}
