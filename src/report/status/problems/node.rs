//! The messages and hints for the problems of the node that reports them.

use std::net::SocketAddr;
use std::time::Duration;

use super::message::{RING_NEEDS, Wording};
use crate::status::phrases::list;
use chinthe_config::{Failure, Invisible};
use chinthe_core::guard::OptionalKernelFeature;

pub(crate) fn control_loop_hangs(node: &str, age: &Duration) -> Wording {
    Wording::of_node(
        format!(
            "the control loop of `{node}` has not run for {:.0} s",
            age.as_secs_f64()
        ),
        "the daemon hangs, so this status is out of date; `journalctl -u chinthe` may show the cause, and `systemctl restart chinthe` ends the hang",
    )
}

pub(crate) fn node_starting(node: &str) -> Wording {
    let message =
        format!("`{node}` has just started, and does not know the state of the cluster yet");
    Wording::of_node(message, "ask again in a few seconds")
}

pub(crate) fn node_not_ready(node: &str, unmet: &[String]) -> Wording {
    // Every other node that is not ready waits for something.
    if unmet.is_empty() {
        return Wording::of_node(
            format!("`{node}` is not ready, because it is shutting down"),
            "it hands its VIPs over, and waits a short time for its open connections to end",
        );
    }
    let hint = "a node holds no VIP until it has opened the ports of its services (listeners), checked each backend once (health checks), and received the state of the other nodes (cluster state). With a majority quorum it also waits for `cluster.hang_timeout` (voting). If it lasts, see the other problems and the node's log";
    Wording::of_node(
        format!(
            "`{node}` is not ready{}",
            list("; it still waits for: ", unmet, ", ")
        ),
        hint,
    )
}

pub(crate) fn connection_table_full(node: &str, size: &u64) -> Wording {
    Wording::of_node(
        format!(
            "the kernel of `{node}` drops new connections: its table of tracked connections (conntrack) has reached its limit of {size} entries"
        ),
        "raise `net.netfilter.nf_conntrack_max`; `conntrack -L` shows what fills the table",
    )
}

pub(crate) fn forwarding_missing(node: &str, failure: &Failure) -> Wording {
    let Failure { message, hint } = failure;
    Wording::of_node(
        format!("the kernel of `{node}` does not forward connections: {message}"),
        hint.as_deref().unwrap_or_default(),
    )
}

pub(crate) fn process_unconfined(node: &str, process: &str, error: &str) -> Wording {
    Wording::of_node(
        format!(
            "chinthe's {process} process on `{node}` keeps more privileges than it needs: {error}"
        ),
        "a start as root needs CAP_SETUID and CAP_SETGID, and the kernel needs seccomp; correct the unit or the container, and restart chinthe",
    )
}

pub(crate) fn kernel_refuses(node: &str, part: &OptionalKernelFeature, error: &str) -> Wording {
    let hint = match part {
        OptionalKernelFeature::Routes => {
            "the gateway of a route has to be in the subnet of the VIP, or of another address of the node; write the VIP with its prefix length"
        }
        OptionalKernelFeature::SharedPorts => {
            "the kernel needs the module nft_tproxy; `share_port = false` works without it"
        }
        OptionalKernelFeature::Spreading => {
            "the kernel needs the modules nft_fwd_netdev and nft_hash, and chinthe must not run in a user namespace; `active = \"holder\"` works without them"
        }
        OptionalKernelFeature::Forwarding => "the kernel needs nf_tables with NAT",
        OptionalKernelFeature::Clients => {
            "the kernel needs nf_tables; otherwise open `local_ports` for the other nodes in the firewall, or set `path_check = false` for the VIP"
        }
        OptionalKernelFeature::Ring => RING_NEEDS,
        OptionalKernelFeature::Beacons => {
            "allow outgoing UDP to 239.255.77.81 port 7781 in the firewall. Until then the fence is off, which is the packet filter that silences the VIPs of a hung node"
        }
        OptionalKernelFeature::Tunnel => "the kernel needs the module vxlan, and port 7782/udp",
        OptionalKernelFeature::OwnPackets => {
            "the kernel needs the module nft_ct; without the rules, keep 7780/udp and 7781/udp out of the host's NAT"
        }
        OptionalKernelFeature::TunnelRules => {
            "the kernel needs nf_tables; without the rules, other machines can send into the tunnel"
        }
    };
    Wording::of_node(format!("the kernel of `{node}` refuses {error}"), hint)
}

pub(crate) fn forwarding_overridden(node: &str, address: &SocketAddr) -> Wording {
    Wording::of_node(
        format!(
            "a NAT rule of another program on `{node}` has translated connections to {address}; these connections would not survive a failover"
        ),
        "find the rule with `nft list ruleset`, and give its chain a priority above -198, so that chinthe's NAT rules come first",
    )
}

pub(crate) fn node_late(node: &str, has_lost_vip: &bool) -> Wording {
    if *has_lost_vip {
        return Wording::of_node(
            format!(
                "within the last five minutes, the machine of `{node}` was paused, and another node took over a VIP meanwhile"
            ),
            "snapshots and live migrations pause a virtual machine; to keep a VIP in place, set its `dead_interval` to more than the pause, such as \"3s\"; \
                the event `node.late` has the length of the pause",
        );
    }
    Wording::of_node(
        format!(
            "within the last five minutes, chinthe on `{node}` was paused or got no CPU time for more than a quarter of `hang_timeout`"
        ),
        "if only the daemon is late, its VIPs move after `cluster.hang_timeout`: give it more CPU time, or raise that option; \
                if the whole machine pauses, as for a snapshot, they move after `vip.dead_interval`: raise that one; \
                `chinthe_driver_lateness_seconds` has the times",
    )
}

pub(crate) fn draining_blocked(node: &str) -> Wording {
    Wording::of_node(
        format!(
            "connections from before a planned move can't continue, because the firewall of `{node}` drops their packets"
        ),
        "add `ct state untracked accept` to the output chain on all nodes",
    )
}

pub(crate) fn out_of_resources(node: &str) -> Wording {
    let hint = "raise `LimitNOFILE` in the systemd unit; each connection needs two descriptors";
    Wording::of_node(
        format!("`{node}` has no file descriptor or memory left: clients have to wait"),
        hint,
    )
}

pub(crate) fn reload_refused(node: &str, error: &str, is_applied: &bool) -> Wording {
    if *is_applied {
        return Wording::of_node(
            format!(
                "`{node}` has started with a refused configuration, because it has no safe copy of the old one: {error}"
            ),
            "correct the file with `chinthe edit`, or confirm it with `chinthe reload --force`",
        );
    }
    let message =
        format!("`{node}` has refused its new configuration and uses the old one: {error}");
    Wording::of_node(
        message,
        "the refused file is still on disk; correct it on that node with `chinthe edit`, or restore it and run `chinthe reload`",
    )
}

pub(crate) fn program_misses_addresses(node: &str, program: &str) -> Wording {
    let (message, hint) = describe_program_missing_addresses(node, program);
    Wording::of_node(message, &hint)
}

/// The message and the hint for a program that waits for the host's addresses to stop changing.
pub fn describe_program_missing_addresses(node: &str, program: &str) -> (String, String) {
    (
        format!(
            "`{program}` on `{node}` notices no new address while that node holds a VIP, because the VIP is renewed twice a second"
        ),
        format!(
            "that matters only if `{program}` has to use a VIP, or the node's addresses change. Then restart it from the VIP's `notify`; as a time server, chrony needs no restart"
        ),
    )
}

pub(crate) fn secret_has_invisible(node: &str, character: &Invisible) -> Wording {
    Wording::of_node(
        format!("the secret of `{node}` has {character}"),
        Invisible::IN_SECRET,
    )
}

pub(crate) fn secret_rotating(node: &str, used: &u32, others: &[u32]) -> Wording {
    let others = list("", others.iter().map(|id| format!("{id:08x}")), ", ");
    let hint = "the numbers only identify the secrets; this note ends when `chinthe secret rotate` has finished on all nodes";
    Wording::of_node(
        format!(
            "the cluster's shared secret is being changed: `{node}` uses the secret {used:08x}, and also accepts {others}"
        ),
        hint,
    )
}

pub(crate) fn unknown_kind(node: &str, kind: &str) -> Wording {
    Wording::of_node(
        format!("`{node}` has a problem that this version doesn't know: {kind}"),
        "run `chinthe status` on that node",
    )
}
