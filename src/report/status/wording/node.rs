//! The messages and hints for problems of the node that reports them.

use std::net::SocketAddr;
use std::time::Duration;

use super::message::{RING_NEEDS, Wording};
use crate::status::phrases::list;
use chinthe_config::Failure;
use chinthe_core::guard::Part;

pub(crate) fn control_loop_hangs(node: &str, age: &Duration) -> Wording {
    Wording::of_node(
        format!(
            "the control loop of `{node}` has not run for {:.0} s",
            age.as_secs_f64()
        ),
        "the log may show the cause; a restart of the daemon helps at once",
    )
}

pub(crate) fn node_starting(node: &str) -> Wording {
    let message =
        format!("`{node}` has just started, and does not know the state of the cluster yet");
    Wording::of_node(message, "ask again in a few seconds")
}

pub(crate) fn node_not_ready(node: &str, unmet: &[String]) -> Wording {
    let hint = "it has to listen, to check its backends once, and to receive the other nodes' state; with a majority it votes only `hang_timeout` after its start or the quorum's; see its log";
    Wording::of_node(
        format!("`{node}` is not ready{}", list(": ", unmet, ", ")),
        hint,
    )
}

pub(crate) fn connection_table_full(node: &str, size: &u64) -> Wording {
    Wording::of_node(
        format!(
            "the kernel of `{node}` drops new connections: its table of tracked connections (conntrack) has its limit of {size} entries"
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
        format!("the {process} of `{node}` keeps more privileges than it needs: {error}"),
        "a start as root needs CAP_SETUID and CAP_SETGID, and the kernel needs seccomp; correct the unit or the container, and restart chinthe",
    )
}

pub(crate) fn kernel_refuses(node: &str, part: &Part, error: &str) -> Wording {
    let hint = match part {
        Part::Routes => {
            "the gateway has to be in the subnet of the VIP, written with its prefix length, or of another address"
        }
        Part::SharedPorts => {
            "it needs the module nft_tproxy; `share_port = false` works without it"
        }
        Part::Spreading => {
            "it needs the modules nft_fwd_netdev and nft_hash, outside of a user namespace; `active = \"holder\"` works without them"
        }
        Part::Forwarding => "it needs nf_tables with NAT",
        Part::Clients => {
            "it needs nf_tables; without the rules, admit the nodes at `local_ports`, or set `path_check = false` for the VIP"
        }
        Part::Ring => RING_NEEDS,
        Part::Beacons => {
            "let UDP to 239.255.77.81 port 7781 out in the firewall; the fence then returns by itself"
        }
        Part::Tunnel => "it needs the module vxlan, and port 7782/udp",
        Part::OwnPackets => {
            "it needs the module nft_ct; without the rules, keep 7780/udp and 7781/udp out of the host's NAT"
        }
        Part::TunnelRules => {
            "it needs nf_tables; without the rules, other machines can send into the tunnel"
        }
    };
    Wording::of_node(format!("the kernel of `{node}` refuses {error}"), hint)
}

pub(crate) fn forwarding_overridden(node: &str, address: &SocketAddr) -> Wording {
    Wording::of_node(
        format!(
            "a NAT rule of another program on `{node}` has translated connections to {address}; no other node can continue them"
        ),
        "find the rule with `nft list ruleset`, and give its chain a priority above -198",
    )
}

pub(crate) fn node_late(node: &str) -> Wording {
    Wording::of_node(
        format!("`{node}` has lately got no CPU time for more than a quarter of `hang_timeout`"),
        "its VIPs move if that lasts for all of `cluster.hang_timeout`; give the daemon more CPU time, or raise the option; \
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
    let hint = "raise `LimitNOFILE` in the unit; each connection needs two descriptors";
    Wording::of_node(
        format!("`{node}` has no file descriptor or memory left: clients have to wait"),
        hint,
    )
}

pub(crate) fn reload_refused(node: &str, error: &str) -> Wording {
    let message =
        format!("`{node}` has refused its new configuration and uses the old one: {error}");
    Wording::of_node(
        message,
        "a restart would use that file; `chinthe doctor` on the node lists its errors. Correct them, then `chinthe reload`",
    )
}

pub(crate) fn secret_rotating(node: &str, used: &u32, others: &[u32]) -> Wording {
    let others = list("", others.iter().map(|id| format!("{id:08x}")), ", ");
    let hint = "this ends when `chinthe secret rotate` has finished on all nodes";
    Wording::of_node(
        format!("`{node}` uses the secret {used:08x}, and also accepts {others}"),
        hint,
    )
}

pub(crate) fn unknown_kind(node: &str, kind: &str) -> Wording {
    Wording::of_node(
        format!("`{node}` has a problem that this version doesn't know: {kind}"),
        "run `chinthe status` on that node",
    )
}
