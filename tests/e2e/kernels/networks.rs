//! The networks of real servers: bonds, VLANs, bridges, VRFs, IPVS, and packets that overtake each
//! other.

use std::time::{Duration, Instant};

use chinthe_lab::{ClientPlan, ConfigSource, Lab, LabError, Machine, Node, Sandbox, Sessions};

use crate::support::cluster::{self, Cluster, FAILOVER, WAIT_TIMEOUT, has_vip, transitions};
use crate::support::echo::assert_all_survive;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::host;
use crate::support::program::Program;
use crate::support::racks::on_hub;
use crate::support::reload::tell;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_vip_on_a_vlan_on_a_bond_outlasts_a_slave_and_moves_to_a_bridge_and_back).long(),
    test_fn!(forwarded_connections_continue_beside_ipvs_with_delay_and_reordering).long(),
    test_fn!(a_vip_in_a_vrf_is_refused_by_the_start_and_by_doctor).long(),
];

/// Two of each kind: one for each IP version.
const CONNECTIONS: usize = 10;

/// Runs a script on a machine. `$MAC`, `$IPV4` and `$IPV6` are the machine's addresses.
fn run(machine: &Machine, script: &str) -> Result<String, LabError> {
    let mut shell = machine.command("sh");
    shell.env(
        "MAC",
        machine.mac().map(|byte| format!("{byte:02x}")).join(":"),
    );
    shell
        .env("IPV4", machine.address().to_string())
        .env("IPV6", machine.ipv6().to_string());
    shell.args(["-ec", script]).succeed()
}

/// Two nodes whose daemons don't run yet. `None` if the test is skipped, because the script `trial`
/// fails.
fn prepare(
    sandbox: Sandbox,
    config: ConfigSource,
    (feature, trial): (&str, &str),
) -> Result<Option<Lab>, LabError> {
    let lab = cluster::with_short_hang_timeout(sandbox)
        .config(config)
        .without_daemons()
        .start()?;
    if run(lab.machine("web2")?, trial).is_err() {
        println!("skipped: this kernel has no {feature}; `tests/run --kernels` runs the test");
        return Ok(None);
    }
    Ok(Some(lab))
}

/// Starts the daemons, and opens connections.
fn start(lab: Lab) -> Result<(Cluster, Sessions), LabError> {
    lab.nodes().iter().try_for_each(Node::start)?;
    let cluster = Cluster::watch(lab)?;
    let sessions = cluster.lab.sessions(CONNECTIONS)?;
    cluster.await_progress(&sessions)?;
    Ok((cluster, sessions))
}

fn await_replicas(cluster: &Cluster) -> Outcome {
    let ha2 = cluster.node("ha2")?;
    let replicas = || ha2.metric("chinthe_forwarding_copies").ok().flatten();
    Ok(cluster.wait_for("the replicas", || replicas() >= Some(CONNECTIONS as f64))?)
}

/// Gives a new `eth1` the addresses of its machine.
const ADDRESSES: &str = "
ip address add $IPV4/24 dev eth1
ip address add $IPV6/64 dev eth1 nodad
ip link set eth1 up
";

const VLAN_ON_BOND: &str = "
ip link add bond0 address $MAC up type bond mode active-backup miimon 10
for slave in first second; do ip link set $slave down; ip link set $slave master bond0; done
ip link add eth1 link bond0 type vlan id 1
";

const BRIDGE: &str = "
ip link set eth1 down
ip address flush dev eth1
ip link set eth1 name port
ip link add eth1 address $MAC type bridge
ip link set port master eth1 up
";

fn a_vip_on_a_vlan_on_a_bond_outlasts_a_slave_and_moves_to_a_bridge_and_back(
    sandbox: Sandbox,
) -> Outcome {
    let trial = "ip link add trial type bond; ip link add vlan link trial type vlan id 1";
    let Some(lab) = prepare(sandbox, ConfigSource::Proxied, ("bonds or VLANs", trial))? else {
        return Ok(());
    };
    let bonded = lab.machine("ha1")?;
    bonded.remove_interface()?;
    ["first", "second"]
        .into_iter()
        .try_for_each(|slave| bonded.add_interface(slave))?;
    // The other machines are in the same VLAN, without tags.
    on_hub(
        "ip link set switch type bridge vlan_filtering 1
         bridge vlan add dev ha1-first vid 1; bridge vlan add dev ha1-second vid 1",
    )?;
    run(bonded, &format!("{VLAN_ON_BOND}{ADDRESSES}"))?;
    run(lab.machine("ha2")?, &format!("{BRIDGE}{ADDRESSES}"))?;
    for node in lab.nodes() {
        node.machine().add_gateway()?;
    }
    let (cluster, sessions) = start(lab)?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    let has_active_slave = |name: &str| {
        let bond = run(ha1.machine(), "ip -details link show bond0").expect("ip works");
        bond.contains(&format!("active_slave {name}"))
    };
    let before = transitions(ha1)?;
    assert!(has_active_slave("first"));
    ha1.machine().set_carrier("first", false)?;
    cluster.wait_for("the second slave", || has_active_slave("second"))?;
    cluster.await_progress(&sessions)?;
    assert!(transitions(ha1)? <= before, "the VIP has moved");

    cluster.moves_to("ha2", |lab| tell(lab, &["move", "vi_1", "ha2"]))?;
    cluster.await_progress(&sessions)?;
    assert_all_survive(sessions);
    // Only the fence on the bridge lets ha1 take over before the lease ends.
    cluster.moves_within(FAILOVER, "ha1", |_| ha2.kill9_both())?;
    cluster.assert_one_answerer();
    Ok(())
}

const NODE_PORT: u16 = 30_080;

/// What kube-proxy sets up in its IPVS mode with `strictARP`, for a service with a cluster IP and
/// `NODE_PORT`.
const KUBE_PROXY: &str = "
ip link add kube-ipvs0 type dummy
ip address add 10.96.0.10/32 dev kube-ipvs0
for service in 10.96.0.10:80 $IPV4:30080; do
    echo -A -t $service -s rr
    echo -a -t $service -r 192.168.56.11:80 -m
done | ipvsadm --restore
cd /proc/sys/net/ipv4
echo 1 >vs/conntrack; echo 1 >vs/expire_nodest_conn; echo 0 >vs/conn_reuse_mode
echo 1 >conf/all/arp_ignore; echo 2 >conf/all/arp_announce
nft 'table ip kube {
    chain services { type nat hook prerouting priority dstnat; tcp dport 30080 meta mark set 0x4000; }
    chain postrouting { type nat hook postrouting priority srcnat; meta mark 0x4000 masquerade fully-random; }
}'
";

/// Each packet gets a delay of its own, from 4 to 30 ms.
const DELAY: &str = "tc qdisc add dev eth1 root netem delay 17ms 13ms";

fn forwarded_connections_continue_beside_ipvs_with_delay_and_reordering(
    sandbox: Sandbox,
) -> Outcome {
    let trial = "tc qdisc add dev lo root netem; test -e /proc/net/ip_vs || modprobe ip_vs";
    let Some(lab) = prepare(sandbox, ConfigSource::Kernel, ("netem or IPVS", trial))? else {
        return Ok(());
    };
    if !is_installed("ipvsadm", "ipvsadm") {
        return Ok(());
    }
    for node in lab.nodes() {
        host::open(node, &[format!("tcp dport {NODE_PORT}")])?;
        run(node.machine(), &format!("{KUBE_PROXY}{DELAY}"))?;
    }
    // ha2 is the backup first, and then the holder.
    let plan = ClientPlan::of((lab.machine("ha2")?.address(), NODE_PORT));
    let mut ipvs_client = lab.client(ClientPlan {
        interval: Duration::from_millis(200),
        timeout: WAIT_TIMEOUT,
        ..plan
    })?;
    let (cluster, sessions) = start(lab)?;
    await_replicas(&cluster)?;
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.power_off())?;
    let since = Instant::now();
    cluster.await_progress(&sessions)?;
    assert_all_survive(sessions);
    cluster.wait_for("an answer through IPVS", || {
        ipvs_client.answered_since(since)
    })?;
    ipvs_client.finish();
    assert_eq!(ipvs_client.total().failed(), 0, "{:?}", ipvs_client.total());
    cluster.assert_one_answerer();
    Ok(())
}

fn a_vip_in_a_vrf_is_refused_by_the_start_and_by_doctor(sandbox: Sandbox) -> Outcome {
    let vrf = "ip link add blue up type vrf table 10";
    let Some(lab) = prepare(sandbox, ConfigSource::Default, ("VRFs", vrf))? else {
        return Ok(());
    };
    let ha1 = lab.node("ha1")?;
    let ha2 = lab.node("ha2")?;
    run(
        ha1.machine(),
        &format!("{vrf}; ip link set eth1 master blue"),
    )?;
    for (command, status) in [("run", 2), ("doctor", 1)] {
        let mut chinthe = ha1.command();
        let printed = chinthe
            .args([command, "--node", "ha1", "--config"])
            .arg(ha1.config())
            .exit_with(&[status])?;
        let mut lines = printed
            .lines()
            .skip_while(|line| !line.contains("`eth1` is in a VRF"));
        assert!(
            lines.next().is_some_and(|line| line.starts_with("error")),
            "{printed}"
        );
        assert!(
            lines.next().is_some_and(|line| line.contains("hint: ")),
            "{printed}"
        );
    }

    // A VRF for management, beside the VIP's interface.
    ha2.machine().add_interface("eth2")?;
    run(
        ha2.machine(),
        &format!("{vrf}; ip link set eth2 master blue"),
    )?;
    ha2.start()?;
    Ok(lab.wait_for("ha2 to hold the VIP", WAIT_TIMEOUT, || {
        has_vip(ha2.machine())
    })?)
}
