//! A router between the client and the nodes. It is the lab's hub, and can run BIRD with a subnet
//! for each node.
//!
//! ```text
//!   client 10.0.100.2 ── hub ──┬── 10.0.1.2 ha1 ──┬── switch ── web servers
//!                              └── 10.0.2.2 ha2 ──┘
//! ```

use std::fmt::Write;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd;
use std::process::Command;

use chinthe_lab::{Lab, Machine, Node};

use crate::support::cluster::WAIT_TIMEOUT;
use crate::support::harness::{Outcome, is_installed};
use crate::support::host;
use crate::support::program::Program;

/// The addresses of a VIP with a route.
pub(crate) const VIP: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(10, 99, 0, 1)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0x99, 0, 0, 0, 0, 0, 1)),
];

/// The number of the client's subnet.
const CLIENTS: usize = 100;

/// The router's file without its neighbours.
const ROUTER: &str = "
router id 10.0.0.1;
protocol device {}
protocol kernel { merge paths on; ipv4 { export all; }; }
protocol kernel { merge paths on; ipv6 { export all; }; }
protocol bfd { interface \"*\" { interval 100 ms; multiplier 3; }; }
template bgp node { local as 65000; bfd on; connect delay time 1; error wait time 1, 2; }
";

/// Starts the daemons of FRR in the mount namespace of a machine, with the file `$0`.
const START_FRR: &str = "
mkdir -p /run/frr
mount -t tmpfs -o mode=0777 none /run/frr
mount -t tmpfs none /var/tmp
for daemon in zebra bfdd bgpd; do /usr/lib/frr/$daemon --daemon --config_file /dev/null --vty_port 0 >/dev/null 2>&1; done
vtysh --inputfile \"$0\"
";

/// The routing daemon of the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Speaker {
    Bird,
    Frr,
}

impl Speaker {
    /// Whether the test can run. Otherwise the reason is printed.
    pub(crate) fn is_usable(self, sandbox: &chinthe_lab::Sandbox) -> bool {
        if self == Self::Frr && sandbox.user_namespace() {
            println!("skipped: FRR needs root, because it changes its user");
            return false;
        }
        is_installed("bird", "bird2") && (self == Self::Bird || is_installed("vtysh", "frr"))
    }
}

/// Runs lines of a shell on the hub.
pub(crate) fn on_hub(script: &str) -> Result<String, chinthe_lab::LabError> {
    Command::new("sh").args(["-ec", script]).succeed()
}

/// Connects a machine to the hub as `10.0.NUMBER.2` and `fd00:NUMBER::2`, with its default route.
fn connect(machine: &Machine, number: usize) -> Outcome {
    let namespace = machine
        .namespace()
        .within(|| fs::File::open("/proc/thread-self/ns/net"))?;
    let path = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
    let addresses = |name: &str, host| {
        format!(
            "ip address add 10.0.{number}.{host}/24 dev {name}; ip address add fd00:{number}::{host}/64 dev {name} nodad
             ip link set {name} up"
        )
    };
    let port = format!("rack{number}");
    on_hub(&format!(
        "ip link add {port} type veth peer name uplink netns {path}; {}",
        addresses(&port, 1)
    ))?;
    let routes = format!(
        "ip route add default via 10.0.{number}.1; ip route add default via fd00:{number}::1"
    );
    machine
        .command("sh")
        .args(["-ec", &format!("{}; {routes}", addresses("uplink", 2))])
        .succeed()?;
    Ok(())
}

/// Puts the client behind the router. Its network has this MTU, which the client itself doesn't
/// know.
pub(crate) fn connect_client(lab: &Lab, mtu: u32) -> Outcome {
    for name in ["ipv4/ip_forward", "ipv6/conf/all/forwarding"] {
        fs::write(format!("/proc/sys/net/{name}"), "1")?;
    }
    let client = lab.machine("client")?;
    client.remove_interface()?;
    connect(client, CLIENTS)?;
    on_hub(&format!(
        "ip route replace 10.0.{CLIENTS}.0/24 dev rack{CLIENTS} mtu lock {mtu}
         ip route replace fd00:{CLIENTS}::/64 dev rack{CLIENTS} metric 256 mtu lock {mtu}"
    ))?;
    Ok(())
}

/// Gives each node a subnet and a routing daemon with the file of `config/recipes/bgp`. Returns when all
/// sessions are up.
pub(crate) fn connect_racks(lab: &Lab, speaker: Speaker) -> Outcome {
    for version in ["ipv4", "ipv6"] {
        // Addresses and ports (Linux 5.14). The policy 1 would use the sender's own hash on a
        // virtual cable.
        fs::write(
            format!("/proc/sys/net/{version}/fib_multipath_hash_policy"),
            "3",
        )?;
        fs::write(
            format!("/proc/sys/net/{version}/fib_multipath_hash_fields"),
            "55",
        )?;
    }
    let mut router = ROUTER.to_owned();
    for (number, node) in (1..).zip(lab.nodes()) {
        node.machine().remove_gateway()?;
        connect(node.machine(), number)?;
        host::open(node, &["tcp dport 179".into(), "udp dport 3784".into()])?;
        for (family, address) in [
            ("ipv4", format!("10.0.{number}.2")),
            ("ipv6", format!("fd00:{number}::2")),
        ] {
            let channel = format!("{family} {{ import all; export none; }}");
            writeln!(
                router,
                "protocol bgp from node {{ neighbor {address} as 65001; {channel}; }}"
            )?;
        }
    }
    fs::write("/run/router.conf", router)?;
    on_hub("bird -c /run/router.conf -s /run/router.ctl >/dev/null 2>&1")?;
    (1..)
        .zip(lab.nodes())
        .try_for_each(|(number, node)| start_speaker(node, number, speaker))?;
    let count = |what: &str, state: &str| {
        on_hub(&format!("birdc -s /run/router.ctl show {what}"))
            .map_or(0, |text| text.matches(state).count())
    };
    let sessions = 2 * lab.nodes().len();
    let are_up = || {
        count("protocols", "Established") == sessions && count("bfd sessions", " Up ") == sessions
    };
    Ok(lab.wait_for("the sessions of BGP and BFD", 2 * WAIT_TIMEOUT, are_up)?)
}

fn start_speaker(node: &Node, number: usize, speaker: Speaker) -> Outcome {
    let (text, script) = match speaker {
        Speaker::Bird => (
            include_str!("../../../config/recipes/bgp/bird.conf"),
            "bird -c \"$0\" -s /run/chinthe/bird.ctl >/dev/null 2>&1",
        ),
        Speaker::Frr => (
            include_str!("../../../config/recipes/bgp/frr.conf"),
            START_FRR,
        ),
    };
    let file = node.config().with_extension("bgp");
    fs::write(
        &file,
        text.replace("10.0.1.", &format!("10.0.{number}."))
            .replace("fd00:1:", &format!("fd00:{number}:")),
    )?;
    node.machine()
        .command("sh")
        .args(["-ec", script])
        .arg(file)
        .succeed()?;
    Ok(())
}

/// Waits until the router sends both addresses of the VIP to exactly the nodes with these numbers.
pub(crate) fn await_routes(lab: &Lab, nodes: &[usize]) -> Outcome {
    let has_routes = |vip: &IpAddr| {
        let version = if vip.is_ipv4() { 4 } else { 6 };
        let routes = on_hub(&format!("ip -{version} route show {vip}")).expect("ip works");
        let mut found: Vec<usize> = routes
            .split_whitespace()
            .filter_map(|word| word.strip_prefix("rack")?.parse().ok())
            .collect();
        found.sort_unstable();
        found == nodes
    };
    Ok(lab.wait_for(
        &format!("routes to the nodes {nodes:?}"),
        WAIT_TIMEOUT,
        || VIP.iter().all(has_routes),
    )?)
}

/// From now on nothing arrives from a node, although the router's link stays up.
pub(crate) fn silence(number: usize) -> Outcome {
    let chain = format!("type filter hook ingress device rack{number} priority 0; policy drop;");
    on_hub(&format!(
        "nft 'table netdev silence {{ chain rack {{ {chain} }}; }}'"
    ))?;
    Ok(())
}
