//! Nodes and packets from outside the cluster change nothing and are counted.

use std::env;
use std::fs;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4, UdpSocket};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use chinthe_lab::{LabError, Node, Sandbox, holds_within};
use chinthe_wire::secret_id;

use crate::support::cluster::{
    self, Cluster, DEFAULT_CONFIG, VIP, WAIT_TIMEOUT, has_vip, is_ready, sum,
};
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;
use crate::support::sniffer::Sniffer;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_node_with_a_wrong_secret_changes_nothing),
    test_fn!(a_node_of_another_cluster_changes_nothing).long(),
    test_fn!(a_node_with_a_wrong_secret_does_not_take_an_address_that_answers).long(),
    test_fn!(of_two_nodes_without_communication_one_takes_the_vip).long(),
    test_fn!(of_two_nodes_without_communication_one_takes_an_ipv6_vip).long(),
    test_fn!(a_second_node_of_the_holders_name_changes_nothing).long(),
    test_fn!(a_second_node_of_the_backups_name_changes_nothing).long(),
    test_fn!(random_datagrams_change_nothing).long(),
    test_fn!(replayed_datagrams_change_nothing),
    test_fn!(recorded_beacons_of_a_former_member_change_nothing).long(),
    test_fn!(a_flood_of_false_datagrams_does_not_delay_a_takeover).heavy(),
    test_fn!(a_forged_claim_is_counted_and_answered).long(),
];

/// The ports between the nodes.
const ADVERTISEMENTS: u16 = 7780;
const BEACONS: u16 = 7781;
/// The multicast group of beacons.
const GROUP: Ipv4Addr = Ipv4Addr::new(239, 255, 77, 81);

/// How often two nodes start together. Without a rule for this case, both take the VIP in three of
/// ten starts.
const ROUNDS: usize = 10;

/// False datagrams per second, if `CHINTHE_FLOOD` sets no other number.
const FLOOD: u32 = 2000;
/// For how long, if `CHINTHE_FLOOD_SECONDS` sets no other number.
const FLOOD_SECONDS: u32 = 4;
/// Different false datagrams.
const FORGED: usize = 10_000;
/// The number of datagrams of each kind.
const MANY: u64 = 200;

/// The default cluster with a third machine whose daemon isn't started.
fn start_with_a_third(sandbox: Sandbox) -> Result<Cluster, LabError> {
    let lab = cluster::default_cluster(sandbox)
        .nodes(3)
        .without_daemons()
        .start()?;
    for name in ["ha1", "ha2"] {
        lab.node(name)?.start()?;
    }
    Cluster::watch(lab)
}

/// Values that must not change: each node's transitions and members.
fn account(cluster: &Cluster) -> Result<Vec<(f64, f64, String)>, LabError> {
    let account = |name: &str| {
        let node = cluster.node(name)?;
        let transitions = sum(node, "chinthe_vip_transitions_total", &[])?;
        let alive = sum(node, "chinthe_cluster_members", &["state=\"alive\""])?;
        let status = node.status()?;
        let members = status["members"].as_array().cloned().unwrap_or_default();
        let members: Vec<String> = members
            .iter()
            .map(|m| format!("{} at {}", m["name"], m["address"]))
            .collect();
        Ok((transitions, alive, members.join(", ")))
    };
    ["ha1", "ha2"].into_iter().map(account).collect()
}

/// The number of datagrams that a node rejected for `reason`.
fn rejected(node: &Node, reason: &str) -> f64 {
    sum(
        node,
        "chinthe_peer_messages_rejected_total",
        &[&format!("reason=\"{reason}\"")],
    )
    .unwrap_or_default()
}

/// Waits until ha1 and ha2 have each rejected at least `some` datagrams, and checks that nothing
/// else has changed.
fn assert_refused(
    cluster: &Cluster,
    reason: &str,
    some: f64,
    deed: impl FnOnce() -> Outcome,
) -> Outcome {
    let before = account(cluster)?;
    let nodes = [cluster.node("ha1")?, cluster.node("ha2")?];
    let counted = nodes.map(|node| rejected(node, reason));
    let began = Instant::now();
    deed()?;
    for (node, before) in nodes.into_iter().zip(counted) {
        let what = format!("{} to refuse it: {reason}", node.name());
        cluster.wait_for(&what, || rejected(node, reason) >= before + some)?;
    }
    assert_eq!(account(cluster)?, before);
    assert_eq!(cluster.arp_monitor.holder().as_deref(), Some("ha1"));
    assert_eq!(cluster.client.tally(began).failed(), 0);
    cluster.assert_one_answerer();
    Ok(())
}

/// Writes another secret beside the configuration of `node`.
fn wrong_secret(node: &Node) -> io::Result<PathBuf> {
    // The lab's secret is random. A datagram names its secret by one byte, and counts as forged if
    // that byte is the right one.
    let key_id = |secret: &str| secret_id(secret.trim().as_bytes()).to_be_bytes()[0];
    let right = key_id(&fs::read_to_string(node.secret())?);
    let mut secrets =
        (0..10).map(|number| format!("secret {number} of another cluster, and a long one"));
    let wrong = secrets
        .find(|secret| key_id(secret) != right)
        .expect("these secrets have different ids");
    let path = node.config().with_extension("secret");
    let mut file = fs::OpenOptions::new()
        .create_new(true)
        .write(true)
        .mode(0o600)
        .open(&path)?;
    file.write_all(wrong.as_bytes())?;
    Ok(path)
}

fn start_with_wrong_secret(node: &Node) -> Outcome {
    start_with_secret(node, &wrong_secret(node)?)
}

fn start_with_secret(node: &Node, secret: &Path) -> Outcome {
    node.start_with(|command| {
        command
            .env("CHINTHE_SECRET_FILE", secret)
            .args(["run", "--node", node.name(), "--config"])
            .arg(node.config());
    })?;
    Ok(())
}

fn a_node_with_a_wrong_secret_changes_nothing(sandbox: Sandbox) -> Outcome {
    let cluster = start_with_a_third(sandbox)?;
    let ha3 = cluster.node("ha3")?;
    assert_refused(&cluster, "key", 20.0, || start_with_wrong_secret(ha3))
}

fn a_node_of_another_cluster_changes_nothing(sandbox: Sandbox) -> Outcome {
    let cluster = start_with_a_third(sandbox)?;
    let ha3 = cluster.node("ha3")?;
    // A node without a VIP sends no beacons.
    let own_vip = "[[vip]]\nname = 'own'\naddress = '192.168.56.70'\ninterface = 'eth1'\n";
    fs::write(
        ha3.config(),
        DEFAULT_CONFIG.with("cluster.name", "yourweb") + own_vip,
    )?;
    assert_refused(&cluster, "cluster", 20.0, || Ok(ha3.start()?))?;

    // So many beacons take longer than the pause between two equal log lines.
    let ha1 = cluster.node("ha1")?;
    let series = r#"chinthe_peer_messages_rejected_total{channel="beacon",reason="cluster"}"#;
    let has_enough = || ha1.metric(series).is_ok_and(|count| count > Some(130.0));
    cluster
        .lab
        .wait_for("130 refused beacons", 3 * WAIT_TIMEOUT, has_enough)?;
    assert_eq!(ha1.log_text().matches(r#"channel="beacon""#).count(), 1);
    Ok(())
}

/// The node doesn't know the others, but the address answers for longer than any lease.
fn a_node_with_a_wrong_secret_does_not_take_an_address_that_answers(sandbox: Sandbox) -> Outcome {
    let cluster = start_with_a_third(sandbox)?;
    let ha3 = cluster.node("ha3")?;
    assert_refused(&cluster, "key", 80.0, || start_with_wrong_secret(ha3))?;
    assert_ne!(ha3.status()?["vips"][0]["state"], "active");
    assert!(!has_vip(ha3.machine()));
    Ok(())
}

fn of_two_nodes_without_communication_one_takes_the_vip(sandbox: Sandbox) -> Outcome {
    of_two_strangers_one_takes(sandbox, VIP.into())
}

fn of_two_nodes_without_communication_one_takes_an_ipv6_vip(sandbox: Sandbox) -> Outcome {
    of_two_strangers_one_takes(
        sandbox,
        Ipv6Addr::new(0xfd56, 0, 0, 0, 0, 0, 0, 0x69).into(),
    )
}

/// Two nodes with different secrets start together, again and again. They only notice each other's
/// ARP or ND packets.
fn of_two_strangers_one_takes(sandbox: Sandbox, vip: IpAddr) -> Outcome {
    let text = DEFAULT_CONFIG.with("vip.0.address", vip.to_string());
    let lab = cluster::with_file(sandbox, text)
        .without_daemons()
        .start()?;
    let ha1 = lab.node("ha1")?;
    let ha2 = lab.node("ha2")?;
    let secret = wrong_secret(ha2)?;
    let monitor = lab.arp_monitor(vip)?;
    for _ in 0..ROUNDS {
        ha1.start()?;
        start_with_secret(ha2, &secret)?;
        lab.wait_for("both to be ready", WAIT_TIMEOUT, || {
            is_ready(ha1) && is_ready(ha2)
        })?;
        lab.wait_for("a node to answer", WAIT_TIMEOUT, || {
            monitor.holder().is_some()
        })?;
        // If the other one takes the VIP as well, it does so within a few milliseconds.
        let requests = monitor.requests();
        lab.wait_for("further requests", WAIT_TIMEOUT, || {
            monitor.requests() >= requests + 20
        })?;
        assert_eq!(monitor.double_answers(), 0, "{:?}", monitor.doubles());
        for node in [ha1, ha2] {
            node.terminate()?;
            node.wait_exit(WAIT_TIMEOUT)?;
        }
    }
    Ok(())
}

/// A third machine with the name of an existing node changes nothing.
fn impostor(sandbox: Sandbox, name: &str) -> Outcome {
    let cluster = start_with_a_third(sandbox)?;
    let ha3 = cluster.node("ha3")?;
    let text = DEFAULT_CONFIG.with(&format!("cluster.nodes.{name}"), "192.168.56.23");
    fs::write(ha3.config(), text)?;
    let transitions = |name: &str| sum(cluster.node(name)?, "chinthe_vip_transitions_total", &[]);
    let before = (transitions("ha1")?, transitions("ha2")?);
    let began = Instant::now();
    ha3.start_with(|command| {
        command
            .args(["run", "--node", name, "--config"])
            .arg(ha3.config());
    })?;
    let real = cluster.node(name)?;
    let what = format!("{name} to refuse its own name");
    cluster.wait_for(&what, || rejected(real, "own") >= 20.0)?;
    assert_eq!((transitions("ha1")?, transitions("ha2")?), before);
    assert_eq!(cluster.arp_monitor.holder().as_deref(), Some("ha1"));
    assert_eq!(cluster.client.tally(began).failed(), 0);
    cluster.assert_one_answerer();
    Ok(())
}

fn a_second_node_of_the_holders_name_changes_nothing(sandbox: Sandbox) -> Outcome {
    impostor(sandbox, "ha1")
}

fn a_second_node_of_the_backups_name_changes_nothing(sandbox: Sandbox) -> Outcome {
    impostor(sandbox, "ha2")
}

fn random_datagrams_change_nothing(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let client = cluster.lab.machine("client")?;
    let socket = client
        .namespace()
        .within(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))?;
    let targets = |cluster: &Cluster| -> Result<Vec<SocketAddrV4>, LabError> {
        let mut targets = vec![SocketAddrV4::new(GROUP, BEACONS)];
        for name in ["ha1", "ha2"] {
            let address = cluster.lab.machine(name)?.address();
            targets.extend([ADVERTISEMENTS, BEACONS].map(|port| SocketAddrV4::new(address, port)));
        }
        Ok(targets)
    };
    let targets = targets(&cluster)?;
    let mut random = Random(0x9e37_79b9_7f4a_7c15);
    let mut send = |make: &mut dyn FnMut(&mut Random) -> Vec<u8>| -> Outcome {
        for _ in 0..MANY {
            let datagram = make(&mut random);
            for target in &targets {
                // Datagrams that don't fit into a buffer may get lost.
                let _ = socket.send_to(&datagram, target);
            }
        }
        Ok(())
    };
    assert_refused(&cluster, "short", 50.0, || {
        send(&mut |random| random.bytes(30))
    })?;
    assert_refused(&cluster, "version", 50.0, || {
        send(&mut |random| {
            let mut bytes = random.bytes(1200);
            bytes.resize(bytes.len().max(100), 0);
            bytes[0] = 0;
            bytes
        })
    })?;
    Ok(())
}

fn replayed_datagrams_change_nothing(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    // Captured on both nodes: advertisements in both directions, and the holder's beacons.
    let mut recorded = Vec::new();
    let mut sniffers = [
        Sniffer::at(cluster.lab.machine("ha1")?)?,
        Sniffer::at(cluster.lab.machine("ha2")?)?,
    ];
    cluster.wait_for("datagrams on each channel", || {
        for sniffer in &mut sniffers {
            recorded.extend(
                sniffer
                    .heard()
                    .into_iter()
                    .filter(|packet| !packet.payload.is_empty()),
            );
        }
        [ADVERTISEMENTS, BEACONS]
            .iter()
            .all(|port| recorded.iter().filter(|p| p.port == *port).count() > 20)
    })?;
    let client = cluster.lab.machine("client")?;
    let socket = client
        .namespace()
        .within(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))?;
    // The client sends them from its own address.
    assert_refused(&cluster, "route", 10.0, || {
        for _ in 0..5 {
            for packet in &recorded {
                let _ = socket.send_to(&packet.payload, (packet.to, packet.port));
            }
        }
        Ok(())
    })?;
    // The same with a new daemon, which hasn't received any of them before.
    let ha2 = cluster.node("ha2")?;
    ha2.kill9_daemon()?;
    ha2.start()?;
    cluster.await_home()?;
    assert_refused(&cluster, "route", 10.0, || {
        for packet in &recorded {
            let _ = socket.send_to(&packet.payload, (packet.to, packet.port));
        }
        Ok(())
    })?;
    cluster.await_home()?;
    Ok(())
}

fn recorded_beacons_of_a_former_member_change_nothing(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    let mut sniffer = Sniffer::at(ha2.machine())?;
    let mut beacons = Vec::new();
    cluster.wait_for("beacons", || {
        let packets = sniffer.heard().into_iter();
        beacons.extend(packets.filter(|packet| packet.port == BEACONS));
        beacons.len() >= 10
    })?;
    ha1.command().args(["drain", "--node", "ha1"]).succeed()?;
    // The new daemon of ha2 gets to know the running ha1, but has received none of these beacons.
    ha2.terminate()?;
    ha2.start()?;
    cluster.await_holder("ha2", WAIT_TIMEOUT)?;
    ha1.terminate()?;
    ha1.wait_exit(WAIT_TIMEOUT)?;
    // Nothing shows when ha2 removes the last advertisement of ha1, which takes 5.4 s.
    holds_within(Duration::from_secs(6), || false);

    let before = cluster::transitions(ha2)?;
    let client = cluster.lab.machine("client")?;
    client.add_gateway()?;
    let socket = client
        .namespace()
        .within(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))?;
    let expected = rejected(ha2, "unproven") + beacons.len() as f64;
    for beacon in &beacons {
        socket.send_to(&beacon.payload, (GROUP, BEACONS))?;
    }
    cluster.wait_for("ha2 to refuse them", || {
        rejected(ha2, "unproven") >= expected
    })?;
    assert!(cluster::transitions(ha2)? <= before);
    Ok(())
}

/// Recorded datagrams of all channels: repeated, to another node, back to their sender, and with
/// changed bits.
fn a_flood_of_false_datagrams_does_not_delay_a_takeover(sandbox: Sandbox) -> Outcome {
    let number = |name| env::var(name).ok().and_then(|number| number.parse().ok());
    let rate = number("CHINTHE_FLOOD").unwrap_or(FLOOD);
    let seconds = f64::from(number("CHINTHE_FLOOD_SECONDS").unwrap_or(FLOOD_SECONDS));
    let cluster = start_with_a_third(sandbox)?;
    cluster.await_home()?;
    let mut sniffers = [
        Sniffer::at(cluster.lab.machine("ha1")?)?,
        Sniffer::at(cluster.lab.machine("ha2")?)?,
    ];
    let mut recorded = Vec::new();
    cluster.wait_for("datagrams on each channel", || {
        recorded.extend(
            sniffers
                .iter_mut()
                .flat_map(Sniffer::heard)
                .filter(|packet| !packet.payload.is_empty()),
        );
        [ADVERTISEMENTS, BEACONS]
            .iter()
            .all(|port| recorded.iter().filter(|p| p.port == *port).count() > 50)
    })?;
    let attacker = cluster.lab.machine("ha3")?;
    let socket = attacker
        .namespace()
        .within(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))?;
    let nodes = [
        cluster.lab.machine("ha1")?.address(),
        cluster.lab.machine("ha2")?.address(),
    ];
    let before = account(&cluster)?[1].0;
    // Made before the flood, so that it is as fast as the network.
    let mut random = Random(0x9e37_79b9_7f4a_7c15);
    let forged: Vec<(Vec<u8>, (Ipv4Addr, u16))> = (0..FORGED)
        .map(|_| {
            let packet = &recorded[random.next() as usize % recorded.len()];
            let mut payload = packet.payload.clone();
            if random.next().is_multiple_of(2) {
                let bit = random.next() as usize % (payload.len() * 8);
                payload[bit / 8] ^= 1 << (bit % 8);
            }
            let to = if packet.port == BEACONS {
                packet.to
            } else {
                nodes[random.next() as usize % 2]
            };
            (payload, (to, packet.port))
        })
        .collect();
    let is_over = AtomicBool::new(false);
    let sent = AtomicU32::new(0);
    thread::scope(|scope| -> Outcome {
        for half in forged.chunks(FORGED / 2) {
            let is_over = &is_over;
            let sent = &sent;
            let socket = &socket;
            scope.spawn(move || {
                let started = Instant::now();
                for (payload, to) in half.iter().cycle() {
                    while f64::from(sent.load(Ordering::Relaxed))
                        > started.elapsed().as_secs_f64() * f64::from(rate)
                        && !is_over.load(Ordering::Relaxed)
                    {
                        #[expect(
                            clippy::disallowed_methods,
                            reason = "this limits the rate of the flood"
                        )]
                        thread::sleep(Duration::from_millis(1));
                    }
                    if is_over.load(Ordering::Relaxed) {
                        break;
                    }
                    let _ = socket.send_to(payload, *to);
                    sent.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let outcome = (|| {
            holds_within(Duration::from_secs_f64(seconds / 2.0), || false);
            cluster.moves_within(cluster::FAILOVER, "ha2", |lab| lab.node("ha1")?.power_off())?;
            holds_within(Duration::from_secs_f64(seconds / 2.0), || false);
            Ok::<_, Box<dyn std::error::Error>>(())
        })();
        is_over.store(true, Ordering::Relaxed);
        outcome
    })?;
    let rate = f64::from(sent.into_inner()) / seconds;
    eprintln!("{rate:.0} false datagrams per second");
    let after = sum(cluster.node("ha2")?, "chinthe_vip_transitions_total", &[])?;
    assert!(
        (after - before - 1.0).abs() < f64::EPSILON,
        "{} transitions of ha2",
        after - before
    );
    cluster.assert_one_answerer();
    Ok(())
}

fn a_forged_claim_is_counted_and_answered(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let before = account(&cluster)?;
    let announced = cluster.arp_monitor.announcements("ha1");
    let began = Instant::now();
    let conflicts =
        || sum(ha1, "chinthe_vip_conflicts_total", &["source=\"arp\""]).unwrap_or_default();
    for claim in 1..=3 {
        cluster.lab.claim("web1", VIP)?;
        cluster.wait_for("the claim to be counted", || {
            conflicts() >= f64::from(claim)
        })?;
    }
    cluster.wait_for("ha1 to announce it", || {
        cluster.arp_monitor.announcements("ha1") > announced
    })?;
    // The client uses the latest announcement, which is again that of ha1.
    let since = Instant::now();
    cluster.wait_for("the client to be served", || {
        cluster.client.answered_since(since)
    })?;
    assert!(
        cluster.client.gap(began) < cluster::FAILOVER,
        "{:?}",
        cluster.client.gap(began)
    );
    assert_eq!(account(&cluster)?, before);
    cluster.wait_for("the event in the log", || {
        ha1.log_text().contains("vip.conflict")
    })?;
    cluster.assert_one_answerer();
    Ok(())
}

/// Pseudo-random bytes, the same in every run (xorshift64*).
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    /// Fewer than `most` bytes.
    fn bytes(&mut self, most: u64) -> Vec<u8> {
        let length = self.next() % most;
        (0..length).map(|_| self.next().to_le_bytes()[0]).collect()
    }
}
