//! The messages and hints for the problems of VIPs.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::message::{RESTRICTIONS, RING_NEEDS, Wording};
use crate::status::phrases::{Excerpt, list, names};
use crate::status::problem_details::{InterfaceFault, MissingSpare, NoSparePlan};
use chinthe_config::interface_setting;
use chinthe_core::{Mac, Shortage};

pub(crate) fn vip_without_holder(
    _node: &str,
    vip: &str,
    reasons: &Excerpt<(String, String)>,
    is_address_answered: &bool,
) -> Wording {
    let reasons = reasons.text("; ", "; ", |(node, reason)| format!("`{node}`: {reason}"));
    let hint = if *is_address_answered {
        "a takeover would put the address on two machines. If a node is unreachable, it may still hold the VIP: allow 7780/udp between the nodes in both directions. In a migration from keepalived, run `chinthe adopt`. Otherwise find the machine that answers for the address, such as a copy of a virtual machine, and stop it or remove the address there"
    } else {
        "the message has the reason why each node doesn't take the VIP; repairing one node is enough. Other problems in the status may have details"
    };
    Wording::of_cluster(format!("no node holds `{vip}`{reasons}"), hint)
}

pub(crate) fn vip_conflict(_node: &str, vip: &str, holders: &BTreeSet<String>) -> Wording {
    let holders = names(": ", holders);
    let hint = "this is a split brain: make sure that the nodes reach each other on 7780/udp; all but one then release the VIP";
    Wording::of_cluster(format!("several nodes hold `{vip}`{holders}"), hint)
}

pub(crate) fn vip_used_elsewhere(_node: &str, vip: &str, mac: &Mac) -> Wording {
    let hint = "in a migration from keepalived, run `chinthe adopt`. Otherwise find the machine with this MAC address, for example on the switch, and remove the VIP from it; it may be an old host with keepalived, \
                or a node whose messages do not arrive";
    Wording::of_cluster(
        format!("a machine outside the cluster uses the address of `{vip}`: {mac}"),
        hint,
    )
}

pub(crate) fn clients_unreachable(
    node: &str,
    vip: &str,
    interface: &str,
    is_alone: &bool,
) -> Wording {
    let reason = describe_silent_network(interface, *is_alone);
    let hint = "look at the switch port, the VLAN and the cable of this interface";
    Wording::of_node(format!("`{node}` can't hold `{vip}`: {reason}"), hint)
}

pub(crate) fn vip_address_added(node: &str, vip: &str, address: &str) -> Wording {
    let hint = "remove the address from the configuration of keepalived, netplan or systemd-networkd there";
    Wording::of_node(
        format!("another program on `{node}` adds the address of `{vip}` again: {address}"),
        hint,
    )
}

pub(crate) fn address_pending(node: &str, vip: &str, address: &IpAddr) -> Wording {
    Wording::of_node(
        format!(
            "`{node}` holds `{vip}`, but has not acquired its new address {address}, which a reload has added to the VIP"
        ),
        "reload all nodes, because one may still have the address in another VIP; check that no other machine uses it",
    )
}

pub(crate) fn interface_unusable(
    node: &str,
    vip: &str,
    interface: &str,
    fault: &InterfaceFault,
) -> Wording {
    let what = if *fault == InterfaceFault::Partial {
        "all of "
    } else {
        ""
    };
    let (reason, hint) = describe_interface(interface, *fault);
    Wording::of_node(
        format!("`{node}` can't hold {what}`{vip}`: {reason}"),
        &hint,
    )
}

pub(crate) fn listen_address_unknown(_node: &str, vip: &str, address: &IpAddr) -> Wording {
    Wording::of_node(
        format!("no service listens at {address} of `{vip}`"),
        "add it to `listen` of a service: `0.0.0.0` covers only IPv4, and `[::]` only IPv6. If a local program serves it, set `local_ports`",
    )
}

pub(crate) fn draining_unavailable(node: &str, vip: &str, refusal: &Option<String>) -> Wording {
    let (cause, hint) = match refusal {
        Some(reason) => (format!("its kernel refuses {reason}"), RING_NEEDS),
        None => (
            "the next holder would have to pass their packets back to this node, but no test packet with a client's source address arrives from it".into(),
            "a port filter of the hypervisor or switch may drop such packets: allow foreign source addresses from the nodes. Or the other node has a smaller MTU, or its kernel or firewall has a problem of its own",
        ),
    };
    Wording::of_node(
        format!("a move of `{vip}` from `{node}` resets open connections: {cause}"),
        hint,
    )
}

pub(crate) fn notify_failed(node: &str, vip: &str, reason: &str) -> Wording {
    let hint = format!(
        "chinthe repeats the notify command until it succeeds, and `chinthe reload` repeats it at once; {RESTRICTIONS}"
    );
    Wording::of_node(
        format!("`notify` of `{vip}` has failed on `{node}`: {reason}"),
        &hint,
    )
}

pub(crate) fn subnet_unknown(node: &str, vip: &str, interface: &str) -> Wording {
    let cause = format!("`{interface}` of `{node}` has no address in the subnet of `{vip}`");
    let hint = "write the VIP with its prefix length, such as 192.168.56.69/24";
    Wording::of_node(format!("{cause}: hosts of this subnet get no answer"), hint)
}

pub(crate) fn failback_delayed(_node: &str, vip: &str, member: &str) -> Wording {
    let message =
        format!("`{vip}` does not return to `{member}` yet: `{member}` has lost it repeatedly");
    Wording::of_cluster(
        message,
        &format!(
            "`chinthe move {vip} {member}` moves it at once; otherwise the failback happens by itself after a delay, which prevents flapping"
        ),
    )
}

pub(crate) fn no_spare(_node: &str, vips: &Excerpt<String>, missing: &MissingSpare) -> Wording {
    let first = vips.first.first().map_or("", String::as_str);
    let vips = vips.text("", ", ", |vip| format!("`{vip}`"));
    let hint = match missing.plan {
        None => &format!(
            "there is no redundancy, so don't stop or reboot a working node now. First start or repair the node that can't take over; `chinthe explain {first}` shows the state of each node"
        ),
        Some(NoSparePlan::SingleNode) => {
            "only one node of this cluster can hold VIPs; add a second one for high availability"
        }
        Some(NoSparePlan::TwoVoters) => {
            "a majority of two nodes needs both: add a third node, for example a `witness` that only votes, or use `quorum = \"none\"`"
        }
        Some(NoSparePlan::Primary) => {
            "this is as configured: the VIP belongs on the node with the primary server, such as a database. Another node can serve only after its replica is promoted"
        }
        Some(NoSparePlan::Drain) => {
            "don't stop or reboot another node until the drained node runs, and `chinthe ready --node NODE` has put it back into service"
        }
    };
    Wording::of_cluster(
        format!("no spare node for {vips}: {}", missing.text()),
        hint,
    )
}

impl MissingSpare {
    /// What the failure of a needed node would cause, as the end of a sentence.
    pub fn text(&self) -> String {
        let nodes = self.needed_nodes.iter().map(|node| format!("`{node}`"));
        format!(
            "if {} fails, {}",
            list("", nodes, " or "),
            describe_shortage(self.shortage)
        )
    }
}

/// Why a VIP would not be served, as the end of a sentence.
pub fn describe_shortage(shortage: Shortage) -> &'static str {
    match shortage {
        Shortage::NoEligibleNode => "no node could hold the VIP",
        Shortage::OnlyWorseNodes => {
            "the VIP would move to a node that has a fault, fails a tracked check or is full"
        }
        Shortage::OtherFile => "the VIP would move to a node that has another configuration file",
        Shortage::NoMajority => "no node would get a majority, which it needs to hold the VIP",
    }
}

/// The reason in words why a node counts as cut off from the clients. `is_alone` is true if it
/// receives no other node.
pub fn describe_silent_network(interface: &str, is_alone: bool) -> String {
    if is_alone {
        format!(
            "it has lost the other nodes, and no machine answers its ARP or ND requests on `{interface}` any more"
        )
    } else {
        format!("it reaches no other machine on its interface `{interface}`, but another node does")
    }
}

/// What is wrong with an interface, and what to do.
pub(super) fn describe_interface(interface: &str, fault: InterfaceFault) -> (String, String) {
    let ipv6 = interface_setting("ipv6", interface, "disable_ipv6");
    match fault {
        InterfaceFault::Down => (
            format!("its interface `{interface}` is missing, is down, or has no carrier"),
            format!(
                "`ip link show {interface}` shows the state; look at cable, switch and network configuration"
            ),
        ),
        InterfaceFault::WithoutAddress => (
            format!("its interface `{interface}` has lost its own addresses"),
            format!(
                "`ip address show {interface}` lists the addresses; restart the network configuration of the machine"
            ),
        ),
        InterfaceFault::AddressRefused => (
            format!("the kernel refuses an address on `{interface}`"),
            format!("an IPv6 address needs `sysctl {ipv6}=0`; the log has other reasons"),
        ),
        InterfaceFault::Partial => (
            format!(
                "its interface `{interface}` can have only some of the addresses, because IPv4 or IPv6 doesn't work there"
            ),
            format!(
                "IPv6 needs `sysctl {ipv6}=0`, and the node needs an address of its own for each IP version of the VIP"
            ),
        ),
    }
}
