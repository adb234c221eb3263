//! The configurations of the contenders.

use crate::contender::{Contender, HANG_TIMEOUT, Kind, Quorum};
use crate::fault::Fault;

/// The files of keepalived and haproxy.
#[derive(Debug, Clone)]
pub(crate) struct Files {
    /// The `keepalived.conf` of a node.
    pub(crate) keepalived: String,
    /// The `haproxy.cfg`, the same on all nodes.
    pub(crate) haproxy: String,
}

const TUTORIAL_HA1: &str = include_str!("../../fixtures/tutorial/keepalived-ha1.conf");
const TUTORIAL_HA2: &str = include_str!("../../fixtures/tutorial/keepalived-ha2.conf");
const TUTORIAL_HAPROXY: &str = include_str!("../../fixtures/tutorial/haproxy.cfg");

/// Whether health checks and connections have the programs' usual times. Timeouts of 50 ms don't
/// suit stalled nodes, and the checks of 32 nodes every 100 ms would be most of the machine's load.
fn has_usual_checks(fault: Fault) -> bool {
    fault.is_overload() || fault == Fault::Scale
}

/// The files of a node, numbered from 0. `None` for chinthe.
pub(crate) fn files(contender: &Contender, fault: Fault, node: usize) -> Option<Files> {
    match contender.kind {
        Kind::Tutorial => {
            // With the typographic quotes of the original, keepalived doesn't find the command and
            // never checks haproxy.
            let keepalived = if node == 0 {
                TUTORIAL_HA1
            } else {
                TUTORIAL_HA2
            }
            .replace(['“', '”'], "\"");
            Some(Files {
                keepalived,
                haproxy: TUTORIAL_HAPROXY.into(),
            })
        }
        Kind::Expert => {
            let mut keepalived = expert(node, contender);
            let mut haproxy = EXPERT_HAPROXY.to_owned();
            if has_usual_checks(fault) {
                haproxy = haproxy.replace(" 50ms", " 5s").replace(
                    "inter 100ms fastinter 20ms downinter 100ms fall 2",
                    "inter 2s fall 3",
                );
            }
            if fault.is_overload() {
                // With it, keepalived would take a whole core from the other labs after a stall.
                keepalived = keepalived.replace("    vrrp_rt_priority 60\n", "");
            }
            Some(Files {
                keepalived,
                haproxy,
            })
        }
        Kind::Chinthe { .. } => None,
    }
}

/// A tuned keepalived: VRRP 3, real-time priority, no swapping, and an immediate reaction to a dead
/// haproxy.
fn expert(node: usize, contender: &Contender) -> String {
    let state = if node == 0 { "MASTER" } else { "BACKUP" };
    let name = node + 1;
    let priority = 254 - node;
    let seconds = contender.interval.as_secs_f64();
    let down_timer_adverts = contender.down_timer_adverts;
    format!(
        "global_defs {{
    router_id ha{name}
    vrrp_version 3
    script_user root
    enable_script_security
    vrrp_rt_priority 60
    vrrp_rlimit_rttime 1000000
    vrrp_no_swap
    vrrp_garp_master_delay 1
    vrrp_garp_master_repeat 3
    vrrp_garp_lower_prio_delay 0
    vrrp_garp_lower_prio_repeat 1
    vrrp_higher_prio_send_advert true
    vrrp_garp_master_refresh 5
}}
track_file haproxy_down {{
    file /run/haproxy.down
    weight 0
    init_file 0
}}
vrrp_instance vi_1 {{
    interface eth1
    state {state}
    priority {priority}
    advert_int {seconds}
    down_timer_adverts {down_timer_adverts}
    virtual_router_id 101
    virtual_ipaddress {{
        192.168.56.69/24
    }}
    track_file {{
        haproxy_down
    }}
}}
"
    )
}

const EXPERT_HAPROXY: &str = "global
    chroot /var/lib/haproxy
    stats socket /run/haproxy/admin.sock mode 660 level admin expose-fd listeners
    user haproxy
    group haproxy
    nbthread 2
    maxconn 8000
    spread-checks 0

defaults
    mode tcp
    timeout connect 50ms
    timeout client  50s
    timeout server  50s
    timeout check   50ms
    timeout queue   1s
    retries 3
    option redispatch 1
    option dontlognull

frontend myweb
    bind *:80
    default_backend web-servers

backend web-servers
    balance roundrobin
    option tcp-check
    default-server check inter 100ms fastinter 20ms downinter 100ms fall 2 rise 2 observe layer4 error-limit 1 on-error mark-down on-marked-down shutdown-sessions
    server web1 192.168.56.11:80
    server web2 192.168.56.12:80
";

const SHORT_TIMES: &str = r#"timeout = { connect = "50ms", client = "50s", server = "50s" }
check = { type = "tcp", interval = "100ms", timeout = "50ms", fall = 2, rise = 2 }"#;

/// The configuration of chinthe, with the same checks and timeouts as the expert's files.
pub(crate) fn chinthe(contender: &Contender, fault: Fault) -> String {
    let nodes = 1..=contender.nodes;
    let addresses: String = nodes
        .clone()
        .map(|node| format!("ha{node} = \"192.168.56.{}\"\n", 20 + node))
        .collect();
    let priorities: Vec<String> = nodes
        .map(|node| format!("ha{node} = {}", 106 - node))
        .collect();
    let quorum = match contender.quorum() {
        Quorum::None => "",
        Quorum::Majority => "quorum = \"majority\"\n",
    };
    let hang_timeout = match contender.hang_timeout {
        HANG_TIMEOUT => String::new(),
        other => format!("hang_timeout = \"{}ms\"\n", other.as_millis()),
    };
    let times = if has_usual_checks(fault) {
        ""
    } else {
        SHORT_TIMES
    };
    let (prefix, listen) = if contender.ipv6 {
        (64, "[::]")
    } else {
        (24, "0.0.0.0")
    };
    format!(
        "[cluster]
name = \"bench\"
seeds = [\"192.168.56.21\", \"192.168.56.22\"]
secret_file = \"/etc/chinthe/secret\"
{quorum}{hang_timeout}
[cluster.nodes]
{addresses}
[[vip]]
name = \"vi_1\"
address = \"{}/{prefix}\"
interface = \"eth1\"
priority = {{ {} }}
advertisement_interval = \"{}ms\"
track = [{{ service = \"myweb\", weight = 2 }}]

[[service]]
name = \"myweb\"
listen = [\"{listen}:80\"]
{times}

[[service.backend]]
name = \"web1\"
address = \"192.168.56.11:80\"

[[service.backend]]
name = \"web2\"
address = \"192.168.56.12:80\"
",
        contender.target().ip(),
        priorities.join(", "),
        contender.interval.as_millis(),
    )
}
