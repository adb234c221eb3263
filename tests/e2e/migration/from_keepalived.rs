//! The migration from keepalived + haproxy to chinthe and back, as the documentation describes it.

use std::error::Error;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use chinthe_import::import;
use chinthe_lab::{ClientPlan, Lab, Sandbox, TARGET, holds_within};
use chinthe_wire::vrrp::{Advertisement, PROTOCOL};
use rustix::process::{Pid, Signal, kill_process};
use socket2::{Domain, Socket, Type};

use crate::support::cluster::{self, Cluster, FAILOVER, WAIT_TIMEOUT, has_address, is_ready};
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(with_the_tutorials_files_at_most_two_requests_fail_each_way),
    test_fn!(with_version_3_and_multicast_at_most_two_requests_fail_each_way).long(),
    test_fn!(with_ipv6_at_most_two_requests_fail_each_way).long(),
    test_fn!(with_ipv6_and_unicast_at_most_two_requests_fail_each_way).long(),
    test_fn!(another_password_moves_nothing_and_a_stop_of_keepalived_is_a_short_gap).long(),
    test_fn!(a_node_that_is_no_peer_of_keepalived_adopts_and_keeps_it_backup).long(),
];

const KEEPALIVED: [(&str, &str); 2] = [
    (
        "ha1",
        include_str!("../../fixtures/tutorial/keepalived-ha1.conf"),
    ),
    (
        "ha2",
        include_str!("../../fixtures/tutorial/keepalived-ha2.conf"),
    ),
];
const HAPROXY: &str = include_str!("../../fixtures/tutorial/haproxy.cfg");

/// keepalived and haproxy on one machine.
struct OldPair([Child; 2]);

impl OldPair {
    /// Returns when haproxy listens and keepalived is BACKUP.
    fn start(lab: &Lab, name: &str) -> Result<Self, Box<dyn Error>> {
        let machine = lab.machine(name)?;
        let file = |name: &str| machine.run_directory().join(name);
        let haproxy = machine
            .command("haproxy")
            .args(["-db", "-f"])
            .arg(file("haproxy.cfg"))
            .stderr(Stdio::null())
            .spawn()?;
        let address = (machine.address(), 80);
        let connect = || std::net::TcpStream::connect(address);
        lab.wait_for("haproxy to listen", WAIT_TIMEOUT, || {
            machine.namespace().within(connect).is_ok()
        })?;
        let mut keepalived = machine.command("keepalived");
        keepalived
            .args(["--dont-fork", "--log-console", "--use-file"])
            .arg(file("keepalived.conf"));
        for option in ["--pid", "--vrrp_pid", "--checkers_pid"] {
            keepalived
                .arg(option)
                .arg(file(&format!("keepalived{option}")));
        }
        let keepalived = keepalived
            .stderr(File::create(file("keepalived.log"))?)
            .spawn()?;
        let is_backup = || {
            fs::read_to_string(file("keepalived.log")).is_ok_and(|log| log.contains("BACKUP STATE"))
        };
        lab.wait_for("keepalived to start", WAIT_TIMEOUT, is_backup)?;
        Ok(Self([keepalived, haproxy]))
    }

    /// `systemctl stop`, without systemd.
    fn stop(self) -> Outcome {
        for mut program in self.0 {
            kill_process(Pid::from_child(&program), Signal::TERM)?;
            let status = program.wait()?;
            // haproxy ends by the signal, or with 128 and its number.
            assert!(
                matches!(status.code(), Some(0 | 143)) || status.signal() == Some(libc::SIGTERM),
                "{status}"
            );
        }
        Ok(())
    }
}

/// Starts the old programs with changes to the tutorial's files, and a client with 10 requests per
/// second. chinthe has the imported file with the same changes, but does not run yet.
fn with_old_pair(
    sandbox: Sandbox,
    changes: &[(&str, &str)],
    target: SocketAddr,
    steps: impl FnOnce(&Cluster, [OldPair; 2]) -> Outcome,
) -> Outcome {
    if ["keepalived", "haproxy"]
        .iter()
        .any(|program| !is_installed(program, program))
    {
        return Ok(());
    }
    let change = |(name, text): (&str, &str)| {
        (
            name.to_owned(),
            changes
                .iter()
                .fold(text.to_owned(), |text, (from, to)| text.replace(from, to)),
        )
    };
    let keepalived = KEEPALIVED.map(change);
    let haproxy = [change(("haproxy.cfg", HAPROXY))];
    let (_, text) = change((
        "",
        &import(&keepalived, &haproxy, "ha1")?
            .toml
            .with_text("# vrrp", "vrrp"),
    ));
    let lab = cluster::with_file(sandbox, text)
        .nodes(3)
        .without_daemons()
        .start()?;
    // The section `global` needs users and directories of the host.
    let proxies = &haproxy[0].1[HAPROXY.find("\ndefaults").ok_or("no defaults")?..];
    for (name, text) in &keepalived {
        let directory = lab.machine(name)?.run_directory();
        fs::write(directory.join("keepalived.conf"), text)?;
        fs::write(
            directory.join("haproxy.cfg"),
            format!("{}\n", proxies.replace("errorfile", "#")),
        )?;
    }
    let old = [OldPair::start(&lab, "ha1")?, OldPair::start(&lab, "ha2")?];
    let arp_monitor = lab.arp_monitor(target.ip())?;
    lab.wait_for("keepalived's election", WAIT_TIMEOUT, || {
        arp_monitor.holder().as_deref() == Some("ha1")
    })?;
    let client = lab.client(ClientPlan {
        interval: Duration::from_millis(100),
        ..ClientPlan::of(target)
    })?;
    lab.wait_for("the client to be served", WAIT_TIMEOUT, || {
        client.first_answer().is_some()
    })?;
    steps(&Cluster::observed(client, arp_monitor, lab), old)
}

fn start_chinthe(cluster: &Cluster, name: &str) -> Outcome {
    let node = cluster.node(name)?;
    node.start()?;
    Ok(cluster.wait_for("chinthe to be ready", || is_ready(node))?)
}

fn stop_chinthe(cluster: &Cluster, name: &str) -> Outcome {
    cluster.node(name)?.terminate()?;
    Ok(cluster.node(name)?.wait_exit(WAIT_TIMEOUT).map(drop)?)
}

/// Runs `chinthe adopt vi_1`, and checks its exit status and a part of its output.
fn adopt(cluster: &Cluster, node: &str, options: &[&str], status: i32, part: &str) -> Outcome {
    let text = cluster
        .node(node)?
        .command()
        .args(["adopt", "vi_1"])
        .args(options)
        .exit_with(&[status])?;
    assert!(text.contains(part), "{text}");
    Ok(())
}

/// The failed requests since `began`, after all that have started until now have had their time.
fn count_failed(cluster: &Cluster, began: Instant) -> Result<u64, Box<dyn Error>> {
    let over_at = Instant::now() + Duration::from_millis(1100);
    cluster.wait_for("the client to be served", || {
        cluster.client.answered_since(over_at)
    })?;
    let tally = cluster.client.tally(began);
    eprintln!("{tally:?}, longest gap {:?}", cluster.client.gap(began));
    assert!(cluster.client.gap(began) < FAILOVER);
    Ok(tally.failed())
}

/// Requests that are open while the address changes between the two programs can't be saved. More
/// would fail if one program waited for the other's advertisements to time out.
fn there_and_back(sandbox: Sandbox, changes: &[(&str, &str)], target: SocketAddr) -> Outcome {
    with_old_pair(sandbox, changes, target, |cluster, old| {
        let began = Instant::now();
        migrate(cluster, old, target)?;
        assert!(count_failed(cluster, began)? <= 2, "on the way there");
        let began = Instant::now();
        migrate_back(cluster, target)?;
        assert!(count_failed(cluster, began)? <= 2, "on the way back");
        Ok(())
    })
}

fn migrate(cluster: &Cluster, [first, second]: [OldPair; 2], target: SocketAddr) -> Outcome {
    second.stop()?;
    start_chinthe(cluster, "ha2")?;
    await_only_on(cluster, "ha1", target)?;
    adopt(cluster, "ha2", &[], 0, "chinthe holds `vi_1`; ")?;
    await_only_on(cluster, "ha2", target)?;
    first.stop()?;
    start_chinthe(cluster, "ha1")?;
    Ok(cluster.await_home()?)
}

fn migrate_back(cluster: &Cluster, target: SocketAddr) -> Outcome {
    adopt(
        cluster,
        "ha1",
        &["--undo"],
        1,
        "`ha2` would take `vi_1` again",
    )?;
    stop_chinthe(cluster, "ha1")?;
    OldPair::start(&cluster.lab, "ha1")?;
    await_only_on(cluster, "ha2", target)?;
    adopt(cluster, "ha2", &["--undo"], 0, "keepalived holds")?;
    await_only_on(cluster, "ha1", target)?;
    stop_chinthe(cluster, "ha2")?;
    OldPair::start(&cluster.lab, "ha2")?;
    await_only_on(cluster, "ha1", target)
}

fn await_only_on(cluster: &Cluster, name: &str, target: SocketAddr) -> Outcome {
    let is_right = || {
        cluster
            .lab
            .machines()
            .all(|one| has_address(one, target.ip()) == (one.name() == name))
    };
    Ok(cluster.wait_for(&format!("only {name} to have the address"), is_right)?)
}

const VERSION_3: (&str, &str) = ("advert_int 2", "advert_int 0.2\nversion 3");
const MULTICAST: [(&str, &str); 4] = [
    VERSION_3,
    ("unicast_src_ip", "#"),
    ("unicast_peer {\n        192.168.56.21\n    }", ""),
    ("unicast_peer {\n        192.168.56.22\n    }", ""),
];

fn with_the_tutorials_files_at_most_two_requests_fail_each_way(sandbox: Sandbox) -> Outcome {
    there_and_back(sandbox, &[], TARGET.into())
}

/// The files name no node, so the chinthe nodes have to find each other by multicast, too.
fn with_version_3_and_multicast_at_most_two_requests_fail_each_way(sandbox: Sandbox) -> Outcome {
    there_and_back(sandbox, &MULTICAST, TARGET.into())
}

fn with_ipv6_at_most_two_requests_fail_each_way(sandbox: Sandbox) -> Outcome {
    let ipv6 = [
        ("192.168.56.69", "fe80::69/64\nfd56::69/64"),
        ("*:80", ":::80"),
    ];
    let seeds = ("seeds = []", "seeds = ['192.168.56.21', '192.168.56.22']");
    there_and_back(
        sandbox,
        &[&MULTICAST[..], &ipv6, &[seeds]].concat(),
        "[fd56::69]:80".parse()?,
    )
}

fn with_ipv6_and_unicast_at_most_two_requests_fail_each_way(sandbox: Sandbox) -> Outcome {
    let changes = [
        VERSION_3,
        ("192.168.56.69", "fd56::69/64"),
        ("192.168.56.2", "fd56::2"),
        ("*:80", ":::80"),
    ];
    there_and_back(sandbox, &changes, "[fd56::69]:80".parse()?)
}

fn another_password_moves_nothing_and_a_stop_of_keepalived_is_a_short_gap(
    sandbox: Sandbox,
) -> Outcome {
    let changes = [
        ("advert_int 2", "advert_int 1"),
        ("\"mylittle\"", "\"another\""),
    ];
    with_old_pair(
        sandbox,
        &changes,
        TARGET.into(),
        |cluster, [first, second]| {
            let began = Instant::now();
            second.stop()?;
            start_chinthe(cluster, "ha2")?;
            adopt(
                cluster,
                "ha2",
                &[],
                1,
                "keepalived keeps `vi_1`: it has another `auth_pass`",
            )?;
            assert_eq!(cluster.client.tally(began).failed(), 0);
            assert!(!cluster.arp_monitor.answerers(began).contains("ha2"));

            first.stop()?;
            cluster.await_holder("ha2", WAIT_TIMEOUT)?;
            adopt(
                cluster,
                "ha2",
                &["--undo"],
                1,
                "keepalived has not taken `vi_1`",
            )?;
            adopt(cluster, "ha2", &[], 0, "already")?;
            assert!(cluster.client.gap(began) < FAILOVER);
            Ok(())
        },
    )
}

fn a_node_that_is_no_peer_of_keepalived_adopts_and_keeps_it_backup(sandbox: Sandbox) -> Outcome {
    // After chinthe's resignation, the skew times of the priorities 101 and 100 differ by 4 ms. If both
    // keepaliveds become MASTER, the loser's gratuitous ARP can come last, and counts for 5 s.
    let changes = [VERSION_3, ("priority 100", "priority 20")];
    with_old_pair(sandbox, &changes, TARGET.into(), |cluster, _| {
        let began = Instant::now();
        start_chinthe(cluster, "ha3")?;
        adopt(cluster, "ha3", &[], 0, "after a short gap")?;
        send_last_advertisement_of_ha1(cluster)?;
        cluster.await_holder("ha3", WAIT_TIMEOUT)?;
        // Without advertisements, keepalived takes over after 3.6 s.
        let since = Instant::now();
        assert!(!holds_within(Duration::from_secs(4), || cluster
            .arp_monitor
            .answerers(since)
            .len()
            > 1));
        eprintln!("longest gap {:?}", cluster.client.gap(began));
        assert!(cluster.client.gap(began) < FAILOVER);
        cluster.moves_within(FAILOVER * 2, "ha1", |lab| lab.node("ha3")?.terminate())?;
        Ok(())
    })
}

/// It can cross chinthe's first advertisement. The BACKUP then expects the next one after
/// keepalived's interval (RFC 9568 section 6.4.2).
fn send_last_advertisement_of_ha1(cluster: &Cluster) -> Outcome {
    let ha1 = cluster.lab.machine("ha1")?;
    let ha2 = cluster.lab.machine("ha2")?;
    let advertisement = Advertisement {
        version: 3,
        vrid: 101,
        priority: 200,
        interval: Duration::from_millis(200),
        password: None,
        addresses: vec![cluster::VIP.into()],
    };
    let open = || Socket::new(Domain::IPV4, Type::RAW, Some(i32::from(PROTOCOL).into()));
    let socket = ha1.namespace().within(open)?;
    socket.set_ttl_v4(255)?;
    let message = advertisement.encode(ha1.address().into(), ha2.address().into());
    socket.send_to(&message, &SocketAddr::from((ha2.address(), 0)).into())?;
    Ok(())
}
