//! The nodes' health views of the backends, and their influence on the holder of the VIP.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use chinthe_lab::{Lab, LabError, Node, Sandbox, TARGET};

use crate::support::edit::{Edit, toml};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::scene::{
    self, Cluster, SEED, VIP, WAIT_TIMEOUT, backend, file, holder, members, sum,
};

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_holder_keeps_the_vip_until_it_has_lost_its_last_backend),
    test_fn!(a_backend_that_no_node_reaches_changes_no_priority),
    test_fn!(health_views_of_dead_members_are_ignored).long(),
];

/// The health check interval in the configuration.
const INTERVAL: Duration = Duration::from_millis(500);
const INTERVAL_TEXT: &str = "500ms";

/// Starts nodes with one seed. Returns when `first` holds the VIP and all health views are known.
fn start(sandbox: Sandbox, nodes: usize, first: &str) -> Result<Cluster, LabError> {
    let priority = toml(&format!("{{ {first} = 110 }}"));
    let text = file(&[SEED], INTERVAL_TEXT, "").with("vip.0.priority", priority);
    let lab = scene::with_file(sandbox, text).nodes(nodes).start()?;
    let arp_monitor = lab.arp_monitor(VIP)?;
    let client = lab.client(scene::requests_to(TARGET))?;
    let scene = Cluster::observed(client, arp_monitor, lab);
    scene.await_holder(first, WAIT_TIMEOUT)?;
    for node in scene.lab.nodes() {
        for web in ["web1", "web2"] {
            await_views(&scene.lab, node, web, |view| view == "up", nodes)?;
        }
    }
    Ok(scene)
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

fn a_holder_keeps_the_vip_until_it_has_lost_its_last_backend(sandbox: Sandbox) -> Outcome {
    let scene = start(sandbox, 3, "ha3")?;
    let ha3 = scene.node("ha3")?;
    assert_eq!(priority(ha3)?, 112);
    scene.lab.cut("ha3", "web2")?;
    scene
        .lab
        .wait_for("ha3 to find web2 down", WAIT_TIMEOUT, || {
            backend(ha3, "web2").is_ok_and(|backend| backend["health"] == "down")
        })?;
    let found = Instant::now();
    for node in scene.lab.nodes() {
        let name = node.name();
        scene.lab.wait_for(
            &format!("{name} to show that ha3 sees web2 down"),
            WAIT_TIMEOUT,
            || {
                views(node, "web2")
                    .get("ha3")
                    .is_some_and(|view| view == "down")
            },
        )?;
        let series = "chinthe_backend_views{service=\"myweb\",backend=\"web2\",verdict=\"down\"}";
        let labels = ["service=\"myweb\"", "backend=\"web2\"", "verdict=\"down\""];
        scene
            .lab
            .wait_for(&format!("{series} on {name}"), WAIT_TIMEOUT, || {
                sum(node, "chinthe_backend_views", &labels)
                    .is_ok_and(|count| (count - 1.0).abs() < 0.1)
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
    scene.lab.wait_for("ten intervals", WAIT_TIMEOUT, || {
        assert_eq!(holder(ha3).as_deref(), Some("ha3"));
        settled.elapsed() > 10 * INTERVAL
    })?;
    assert_eq!(priority(ha3)?, 112);

    // The fault outweighs the priority, which is still the highest.
    scene.lab.cut("ha3", "web1")?;
    scene.await_holder("ha2", WAIT_TIMEOUT)?;
    scene
        .lab
        .wait_for("the cause in the log", WAIT_TIMEOUT, || {
            ha3.log_text().contains("cause=\"no_backend\"")
        })?;
    assert_eq!(priority(ha3)?, 110);
    let taken = sum(ha3, "chinthe_vip_transitions_total", &["to=\"active\""])?;
    assert!(
        (taken - 1.0).abs() < 0.1,
        "it took the VIP once, at the start: {taken}"
    );

    scene.lab.heal("ha3", "web2")?;
    scene.await_holder("ha3", WAIT_TIMEOUT)?;
    assert_eq!(priority(ha3)?, 112);
    for node in scene.lab.nodes() {
        await_views(&scene.lab, node, "web2", |view| view == "up", 3)?;
    }
    scene.assert_one_answerer();
    Ok(())
}

fn a_backend_that_no_node_reaches_changes_no_priority(sandbox: Sandbox) -> Outcome {
    let scene = start(sandbox, 3, "ha3")?;
    let nodes = scene.lab.nodes();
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
                scene.lab.cut(node.name(), "web2")?;
            } else {
                scene.lab.heal(node.name(), "web2")?;
            }
        }
        let view = if cut { "down" } else { "up" };
        let mut settled = None;
        scene.lab.wait_for(
            &format!("all nodes to see web2 {view}, and some intervals more"),
            WAIT_TIMEOUT,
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
    scene.assert_one_answerer();
    Ok(())
}

fn health_views_of_dead_members_are_ignored(sandbox: Sandbox) -> Outcome {
    let scene = start(sandbox, 3, "ha1")?;
    for name in ["ha2", "ha3"] {
        scene.node(name)?.power_off()?;
    }
    let rest = &scene.lab.nodes()[..1];
    for node in rest {
        scene.lab.wait_for(
            &format!("{} to miss two", node.name()),
            WAIT_TIMEOUT,
            || {
                members(node)
                    .values()
                    .filter(|state| *state == "dead")
                    .count()
                    == 2
            },
        )?;
    }
    for node in rest {
        scene.lab.cut(node.name(), "web2")?;
    }
    for node in rest {
        scene.lab.wait_for(
            &format!("{} to agree that web2 is down", node.name()),
            WAIT_TIMEOUT,
            || backend(node, "web2").is_ok_and(|backend| backend["agreed"] == "down"),
        )?;
        assert!(scene::is_ready(node));
    }
    Ok(())
}
