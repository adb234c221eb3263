//! Reloads that add, change and remove VIPs while clients use another one.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use chinthe_lab::{ConfigSource, Node, Sandbox};

use crate::support::cluster::{self, Cluster, WAIT_TIMEOUT, has_address};
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::problems::{await_none, await_problem};
use crate::support::program::Program;
use crate::support::reload::{answers, change, file, force, ready, reload, term};

pub(super) const TESTS: &[Test] = &[
    test_fn!(vips_and_services_come_and_go_without_a_loss),
    test_fn!(a_hundred_reloads_of_vips_and_services_leak_nothing).long(),
    test_fn!(a_vip_gets_other_addresses_and_another_interface).long(),
    test_fn!(an_address_changes_its_vip_after_its_old_holder_has_reloaded).long(),
];

const SECOND: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 56, 70));
const THIRD: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 56, 71));

/// Adds a VIP that ha1 holds. It is the first one in the file, so that the other VIP gets another
/// position.
pub(crate) fn with_second_vip(config: &str) -> String {
    let vip = format!(
        "name = 'vi_2'\naddresses = ['{SECOND}']\ninterface = 'eth1'\npriority = {{ ha1 = 200 }}"
    );
    config.with_text("[[vip]]\n", &format!("[[vip]]\n{vip}\n[[vip]]\n"))
}

/// Memory and descriptors of the daemon. The number of its pipes depends on the load, so they don't
/// count.
fn resources(node: &Node) -> [f64; 2] {
    let memory = node
        .metric("process_resident_memory_bytes")
        .ok()
        .flatten()
        .expect("the node has the metric");
    let open = fs::read_dir(format!("/proc/{}/fd", node.daemon().expect("it runs")))
        .expect("its descriptors");
    let targets = open.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    [
        memory,
        targets
            .filter(|target| !target.to_string_lossy().starts_with("pipe:"))
            .count() as f64,
    ]
}

fn vips_and_services_come_and_go_without_a_loss(sandbox: Sandbox) -> Outcome {
    add_and_remove(sandbox, 8)
}

fn a_hundred_reloads_of_vips_and_services_leak_nothing(sandbox: Sandbox) -> Outcome {
    add_and_remove(sandbox, 100)
}

fn add_and_remove(sandbox: Sandbox, reloads: u32) -> Outcome {
    let cluster = Cluster::of(cluster::default_cluster(sandbox).config(ConfigSource::Proxied))?;
    ready(&cluster)?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    // A hundred reloads can take longer than the default timeouts, which would end the idle sessions.
    let timeouts = "timeout = { client = '10m', server = '10m' }";
    let original = file(ha1)?.with_options("service.1", timeouts);
    change(ha1, &original)?;
    change(ha2, &original)?;
    let service = "[[service]]\nname = 'more'\nlisten = ['*:81']\n[[service.backend]]\nname = 'web1'\naddress = '192.168.56.11:80'\n";
    let larger = with_second_vip(&original) + service;
    if reloads >= 100 {
        // The first reloads let the allocator reserve its memory.
        cluster
            .lab
            .wait_for("a thousand reloads", WAIT_TIMEOUT * 9, || {
                (0..8).for_each(|_| drop(ha1.reload().and_then(|()| ha1.get("/livez"))));
                cluster::sum(ha1, "chinthe_config_reloads_total", &[])
                    .is_ok_and(|count| count >= 1000.0)
            })?;
        cluster.wait_for("the last of these reloads", || {
            change(ha1, &original).is_ok()
        })?;
    }
    let sessions = cluster.lab.sessions(20)?;
    let began = Instant::now();
    let first_term = term(ha1)?;
    let mut before = [0.0; 2];
    for round in 0..reloads / 2 {
        assert!(
            change(ha1, &larger)?.contains("vip vi_2 added at 192.168.56.70, service more added")
        );
        change(ha2, &larger)?;
        cluster.wait_for("ha1 to hold the new VIP", || {
            has_address(ha1.machine(), SECOND)
        })?;
        let client = cluster.lab.client(cluster::requests_to((SECOND, 81)))?;
        cluster.wait_for("an answer through it", || client.first_answer().is_some())?;
        drop(client);
        force(ha2, &original)?;
        force(ha1, &original)?;
        // Its lease would last longer.
        cluster
            .lab
            .wait_for("its address to go", Duration::from_millis(1400), || {
                !has_address(ha1.machine(), SECOND)
            })?;
        if round == 2 {
            before = resources(ha1);
        }
    }
    let mut after = before;
    let answered = answers(&cluster, began, 50)?;
    // Requests in flight have descriptors, too.
    cluster.wait_for("no more descriptors than before", || {
        after = resources(ha1);
        after[1] <= before[1] + 2.0
    })?;
    eprintln!(
        "{reloads} reloads in {:?}, answers {answered:?}; memory and descriptors {before:?}, then {after:?}",
        began.elapsed()
    );
    // The stored events grow up to their limit. A node admits them too slowly to reach it here.
    let events = ha1.get("/api/v1/events")?.len() as f64;
    let most = before[0] + events + 1e6;
    assert!(after[0] < most, "{before:?}, then {after:?}");
    assert_eq!((sessions.finish().survived, term(ha1)?), (20, first_term));
    assert!(!ha1.metrics()?.contains("vi_2"));
    cluster.assert_one_answerer();
    Ok(())
}

fn a_vip_gets_other_addresses_and_another_interface(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    ready(&cluster)?;
    let ha1 = cluster.node("ha1")?;
    let began = Instant::now();
    let config = with_second_vip(&file(ha1)?);
    let has = |address| has_address(ha1.machine(), address);
    change(ha1, &config)?;
    cluster.wait_for("the first address", || has(SECOND))?;
    let config = config
        .with("vip.0.addresses.0", THIRD.to_string())
        .with_options("vip.0", "advertisement_interval = '90ms'");
    change(ha1, &config)?;
    cluster.wait_for("the other address", || has(THIRD))?;
    assert!(!has(SECOND));

    let config = config.with("vip.0.interface", "eth2");
    fs::write(ha1.config(), &config)?;
    let (status, output) = reload(ha1)?;
    assert!(
        status == Some(1)
            && output.starts_with("error: this machine has no interface `eth2`\nhint: "),
        "{output}"
    );
    ha1.machine()
        .add_second_network("eth2", Ipv4Addr::new(10, 9, 0, 21))?;
    change(ha1, &config)?;
    let is_on = |interface: &str| {
        let output = ha1
            .machine()
            .command("ip")
            .args(["address", "show", "dev", interface])
            .succeed();
        output.expect("ip works").contains(&THIRD.to_string())
    };
    cluster.wait_for("the other interface", || is_on("eth2"))?;
    assert!(!is_on("eth1"));
    answers(&cluster, began, 50)?;
    Ok(())
}

fn an_address_changes_its_vip_after_its_old_holder_has_reloaded(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    ready(&cluster)?;
    let lab = &cluster.lab;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    let has = |node: &Node, address| has_address(node.machine(), address);
    let third_vip = format!(
        "[[vip]]\nname = 'vi_3'\naddresses = ['192.168.56.72', '{THIRD}']\ninterface = 'eth1'\npriority = {{ ha2 = 200 }}\n"
    );
    let before = with_second_vip(&file(ha1)?) + &third_vip;
    change(ha1, &before)?;
    change(ha2, &before)?;
    lab.wait_for("both holders", WAIT_TIMEOUT, || {
        has(ha1, SECOND) && has(ha2, THIRD)
    })?;

    let after = before
        .without("vip.2.addresses.1")
        .with_item("vip.0.addresses.1", THIRD.to_string());
    change(ha1, &after)?;
    await_problem(
        lab,
        "ha1",
        "address_pending",
        &["`vi_2`", &THIRD.to_string()],
    )?;
    assert_eq!(
        [has(ha1, SECOND), has(ha1, THIRD), has(ha2, THIRD)],
        [true, false, true]
    );

    change(ha2, &after)?;
    await_none(lab, &["ha1", "ha2"])?;
    assert_eq!(
        [has(ha1, SECOND), has(ha1, THIRD), has(ha2, THIRD)],
        [true, true, false]
    );
    Ok(())
}
