//! The nodes' health views of the backends, and their influence on the holder of the VIP.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use chinthe_lab::{Lab, LabError, Node, Sandbox, TARGET};

use crate::support::cluster::{
    self, Cluster, SEED, VIP, WAIT_TIMEOUT, backend, file, holder, members, sum,
};
use crate::support::edit::{Edit, toml};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_holder_with_a_high_priority_keeps_the_vip_until_its_last_backend_fails),
    test_fn!(a_backend_that_no_node_reaches_changes_no_priority),
    test_fn!(outside in_the_lab_a_lost_backend_moves_the_vip_and_a_limit_holds).long(),
    test_fn!(dead_backends_without_a_health_check_move_no_vip).long(),
    test_fn!(health_views_of_dead_members_are_ignored).long(),
    test_fn!(the_log_shows_each_step_of_a_failover_and_no_secret).long(),
];

/// The health check interval in the configuration.
const INTERVAL: Duration = Duration::from_millis(500);
const INTERVAL_TEXT: &str = "500ms";

/// Starts nodes with one seed. Returns when `first` holds the VIP and all health views are known.
fn start(sandbox: Sandbox, nodes: usize, first: &str) -> Result<Cluster, LabError> {
    let priority = toml(&format!("{{ {first} = 110 }}"));
    let text = file(&[SEED], INTERVAL_TEXT, "").with("vip.0.priority", priority);
    let lab = cluster::with_file(sandbox, text).nodes(nodes).start()?;
    let arp_monitor = lab.arp_monitor(VIP)?;
    let client = lab.client(cluster::requests_to(TARGET))?;
    let cluster = Cluster::observed(client, arp_monitor, lab);
    cluster.await_holder(first, WAIT_TIMEOUT)?;
    for node in cluster.lab.nodes() {
        for web in ["web1", "web2"] {
            await_views(&cluster.lab, node, web, |view| view == "up", nodes)?;
        }
    }
    Ok(cluster)
}

/// The health views of a backend in the status of `node`.
fn views(node: &Node, web: &str) -> BTreeMap<String, String> {
    let Ok(backend) = backend(node, web) else {
        return BTreeMap::new();
    };
    let views = backend["views"].as_object().cloned().unwrap_or_default();
    views
        .into_iter()
        .map(|(name, view)| (name, view.as_str().unwrap_or_default().to_owned()))
        .collect()
}

/// Waits until `node` has exactly `number` views with this verdict.
fn await_views(
    lab: &Lab,
    node: &Node,
    web: &str,
    kind: impl Fn(&str) -> bool,
    number: usize,
) -> Result<(), LabError> {
    let what = format!("{} to show {number} such views of {web}", node.name());
    lab.wait_for(&what, WAIT_TIMEOUT, || {
        views(node, web).values().filter(|view| kind(view)).count() == number
    })
}

/// A node's effective priority.
fn priority(node: &Node) -> Result<i64, LabError> {
    Ok(node.status()?["vips"][0]["effective_priority"]
        .as_i64()
        .unwrap_or(-1))
}

fn a_holder_with_a_high_priority_keeps_the_vip_until_its_last_backend_fails(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = start(sandbox, 3, "ha3")?;
    let ha3 = cluster.node("ha3")?;
    assert_eq!(priority(ha3)?, 112);
    cluster.lab.cut("ha3", "web2")?;
    cluster.wait_for("ha3 to find web2 down", || {
        backend(ha3, "web2").is_ok_and(|backend| backend["health"] == "down")
    })?;
    let found = Instant::now();
    for node in cluster.lab.nodes() {
        let name = node.name();
        cluster.wait_for(&format!("{name} to show that ha3 sees web2 down"), || {
            views(node, "web2")
                .get("ha3")
                .is_some_and(|view| view == "down")
        })?;
        let series = "chinthe_backend_views{service=\"myweb\",backend=\"web2\",verdict=\"down\"}";
        let labels = ["service=\"myweb\"", "backend=\"web2\"", "verdict=\"down\""];
        cluster.wait_for(&format!("{series} on {name}"), || {
            sum(node, "chinthe_backend_views", &labels).is_ok_and(|count| (count - 1.0).abs() < 0.1)
        })?;
        let backend = backend(node, "web2")?;
        assert_eq!(backend["agreed"], "up", "{name}: {backend}");
        let own = if name == "ha3" { "down" } else { "up" };
        assert_eq!(backend["health"], own, "{name}: {backend}");
        let disagrees =
            node.metric("chinthe_backend_disagreement{service=\"myweb\",backend=\"web2\"}")?;
        assert_eq!(
            disagrees,
            Some(if name == "ha3" { 1.0 } else { 0.0 }),
            "{name}"
        );
    }
    eprintln!("all nodes showed ha3's view after {:?}", found.elapsed());

    let settled = Instant::now();
    cluster.wait_for("ten intervals", || {
        assert_eq!(holder(ha3).as_deref(), Some("ha3"));
        settled.elapsed() > 10 * INTERVAL
    })?;
    assert_eq!(priority(ha3)?, 112);

    // The fault outweighs the priority, which is still the highest.
    cluster.lab.cut("ha3", "web1")?;
    cluster.await_holder("ha2", WAIT_TIMEOUT)?;
    cluster.wait_for("the cause in the log", || {
        ha3.log_text().contains("cause=\"no_backend\"")
    })?;
    assert_eq!(priority(ha3)?, 110);
    let taken = sum(ha3, "chinthe_vip_transitions_total", &["to=\"active\""])?;
    assert!(
        (taken - 1.0).abs() < 0.1,
        "it took the VIP once, at the start: {taken}"
    );

    cluster.lab.heal("ha3", "web2")?;
    cluster.await_holder("ha3", WAIT_TIMEOUT)?;
    assert_eq!(priority(ha3)?, 112);
    for node in cluster.lab.nodes() {
        await_views(&cluster.lab, node, "web2", |view| view == "up", 3)?;
    }
    cluster.assert_one_answerer();
    Ok(())
}

fn in_the_lab_a_lost_backend_moves_the_vip_and_a_limit_holds() -> Outcome {
    let printed = std::process::Command::new(cluster::CHINTHE)
        .args(["lab", "--script", "views"])
        .succeed()?;
    for part in [
        "111 = 101 + 10 (myweb: reaches 1 of 2 backends)",
        "the database had 12 connections at most",
    ] {
        assert!(printed.contains(part), "{part} is missing in:\n{printed}");
    }
    Ok(())
}

fn a_backend_that_no_node_reaches_changes_no_priority(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox, 3, "ha3")?;
    let nodes = cluster.lab.nodes();
    let priorities = || nodes.iter().map(priority).collect::<Result<Vec<_>, _>>();
    let before = priorities()?;
    assert_eq!(before, [102, 102, 112]);
    let transitions = || -> Result<f64, LabError> {
        nodes
            .iter()
            .map(|node| sum(node, "chinthe_vip_transitions_total", &[]))
            .sum()
    };
    let moved = transitions()?;
    for cut in [true, false] {
        for node in nodes {
            if cut {
                cluster.lab.cut(node.name(), "web2")?;
            } else {
                cluster.lab.heal(node.name(), "web2")?;
            }
        }
        let view = if cut { "down" } else { "up" };
        let mut settled = None;
        cluster.wait_for(
            &format!("all nodes to see web2 {view}, and some intervals more"),
            || {
                let now = priorities().unwrap_or_default();
                assert_eq!(now, before);
                if nodes
                    .iter()
                    .all(|node| views(node, "web2").values().filter(|v| *v == view).count() == 3)
                {
                    settled.get_or_insert_with(Instant::now);
                }
                settled.is_some_and(|since| since.elapsed() > 4 * INTERVAL)
            },
        )?;
        for node in nodes {
            assert_eq!(backend(node, "web2")?["agreed"], view, "{}", node.name());
        }
    }
    assert!(
        (transitions()? - moved).abs() < 0.1,
        "the VIP has stayed where it was"
    );
    cluster.assert_one_answerer();
    Ok(())
}

fn health_views_of_dead_members_are_ignored(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox, 3, "ha1")?;
    for name in ["ha2", "ha3"] {
        cluster.node(name)?.power_off()?;
    }
    let rest = &cluster.lab.nodes()[..1];
    for node in rest {
        cluster.wait_for(&format!("{} to miss two", node.name()), || {
            members(node)
                .values()
                .filter(|state| *state == "dead")
                .count()
                == 2
        })?;
    }
    for node in rest {
        cluster.lab.cut(node.name(), "web2")?;
    }
    for node in rest {
        cluster.wait_for(
            &format!("{} to agree that web2 is down", node.name()),
            || backend(node, "web2").is_ok_and(|backend| backend["agreed"] == "down"),
        )?;
        assert!(cluster::is_ready(node));
    }
    Ok(())
}

fn the_log_shows_each_step_of_a_failover_and_no_secret(sandbox: Sandbox) -> Outcome {
    let cluster =
        Cluster::of(cluster::default_cluster(sandbox).environment("CHINTHE_LOG", "trace"))?;
    let ha2 = cluster.node("ha2")?;
    let await_line = |words| cluster.wait_for(words, || ha2.log_text().contains(words));
    await_line("`ha2` in the order of `vi_1`: place 2, faults 0, priority 102")?;
    cluster.node("ha1")?.power_off()?;
    for words in [
        "`ha2` advertises `vi_1`: claims it",
        "the guard has probed the address",
        "order to the guard for the address of `vi_1`: hold it",
        "`ha1` is dead",
        "input of the core",
        "output of the core",
    ] {
        await_line(words)?;
    }
    let secret = std::fs::read_to_string(ha2.secret())?;
    assert!(!ha2.log_text().contains(secret.trim()));
    Ok(())
}

fn dead_backends_without_a_health_check_move_no_vip(sandbox: Sandbox) -> Outcome {
    let text = cluster::DEFAULT_CONFIG.with("service.0.check", toml("{ type = 'none' }"));
    let cluster = Cluster::of(cluster::with_file(sandbox, text))?;
    let ha1 = cluster.node("ha1")?;
    let before = cluster::transitions(ha1)?;
    for web in ["web1", "web2"] {
        cluster.lab.web(web)?.stop()?;
    }
    let stopped = Instant::now();
    cluster.wait_for("three seconds of failing clients", || {
        let failures = sum(ha1, "chinthe_backend_connect_failures_total", &[]);
        failures.is_ok_and(|count| count >= 2.0) && stopped.elapsed() > Duration::from_secs(3)
    })?;
    let moves = cluster::transitions(ha1)? - before;
    assert!(moves < 1.0, "{moves} moves");
    Ok(())
}
