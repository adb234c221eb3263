//! Changes of the wall clock have no effect on a running cluster.
//!
//! Namespaces share the wall clock. `libfaketime` therefore changes it for single daemons: it adds
//! an offset from a file, per machine, and doesn't change the monotonic clocks.

use std::error::Error;
use std::fs;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use chinthe_lab::{LabError, Machine, Node, Sandbox, holds_within};

use crate::support::cluster::{self, Cluster, FAILOVER, backend, sum, transitions};
use crate::support::harness::{self, Outcome, Test, test_fn};
use crate::support::problems::await_problem;
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_step_of_an_hour_in_either_direction_moves_nothing),
    test_fn!(an_override_ends_on_all_nodes_although_their_clocks_differ).long(),
    test_fn!(wrong_clocks_put_no_effect_before_its_cause_in_the_events),
];

/// The file with a machine's clock offset, in its `/run/chinthe`.
const FILE: &str = "wall-clock";

/// The time after a step in which an effect would appear: longer than leases, timeouts and rounds
/// of gossip.
const A_WHILE: Duration = Duration::from_secs(4);

/// The tolerance when reading a clock on a busy machine.
const ABOUT: f64 = 60.0;

/// Sets a machine's wall clock ahead by so many seconds.
fn set(machine: &Machine, ahead: i32) -> Result<(), LabError> {
    let failed = |source| LabError::System {
        doing: "set a wall clock".into(),
        source,
    };
    let file = machine.run_directory().join(FILE);
    // By renaming, so that the daemon never reads an empty file.
    let fresh = file.with_extension("new");
    fs::write(&fresh, format!("{ahead:+}\n"))
        .and_then(|()| fs::rename(&fresh, &file))
        .map_err(failed)
}

/// The node's clock offset in seconds, from the time at which it last received `peer`.
fn ahead(node: &Node, peer: &str) -> Result<f64, LabError> {
    let label = format!("member=\"{peer}\"");
    let heard = sum(
        node,
        "chinthe_member_last_heard_timestamp_seconds",
        &[&label],
    )?;
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    Ok(heard - now.as_secs_f64())
}

/// The path of Debian's `libfaketime` for programs with threads.
pub(crate) fn library() -> Option<String> {
    let directories = fs::read_dir("/usr/lib").ok()?.flatten();
    let mut files =
        directories.map(|directory| directory.path().join("faketime/libfaketimeMT.so.1"));
    files
        .find(|file| file.exists())
        .map(|file| file.to_string_lossy().into_owned())
}

/// A running cluster whose nodes have clocks of their own. `None` if `libfaketime` is missing.
fn start(sandbox: Sandbox, ahead: [i32; 2]) -> Result<Option<Cluster>, Box<dyn Error>> {
    let Some(library) = library() else {
        if harness::peers_are_required() {
            return Err("libfaketime is missing".into());
        }
        println!("skipped: libfaketime is missing; `apt-get install faketime` has it");
        return Ok(None);
    };
    let lab = cluster::default_cluster(sandbox)
        .environment("LD_PRELOAD", &library)
        .environment("FAKETIME_DONT_FAKE_MONOTONIC", "1")
        .environment("FAKETIME_NO_CACHE", "1")
        .environment("FAKETIME_TIMESTAMP_FILE", &format!("/run/chinthe/{FILE}"))
        .without_daemons()
        .start()?;
    for (node, ahead) in lab.nodes().iter().zip(ahead) {
        set(node.machine(), ahead)?;
        node.start()?;
    }
    Ok(Some(Cluster::watch(lab)?))
}

fn an_override_ends_on_all_nodes_although_their_clocks_differ(sandbox: Sandbox) -> Outcome {
    let Some(cluster) = start(sandbox, [0, 3600])? else {
        return Ok(());
    };
    let parts = ["`ha1` and `ha2`", "differ by 60 min"];
    await_problem(&cluster.lab, "ha1", "clocks_differ", &parts)?;
    await_problem(&cluster.lab, "ha2", "clocks_differ", &parts)?;
    for node in cluster.lab.nodes() {
        let drain = ["drain", "myweb/web1", "--for", "4s"];
        node.command().args(drain).succeed()?;
        for (state, node) in ["drain", "ready"]
            .iter()
            .flat_map(|state| cluster.lab.nodes().iter().map(move |n| (state, n)))
        {
            let what = format!("web1 to be {state} on {}", node.name());
            cluster.wait_for(&what, || {
                backend(node, "web1").is_ok_and(|web1| web1["admin"] == **state)
            })?;
        }
    }
    Ok(())
}

fn wrong_clocks_put_no_effect_before_its_cause_in_the_events(sandbox: Sandbox) -> Outcome {
    let Some(cluster) = start(sandbox, [0, -3600])? else {
        return Ok(());
    };
    cluster.move_vip("ha2")?;
    set(cluster.node("ha1")?.machine(), -7200)?;
    cluster.move_vip("ha1")?;
    let story = [
        "ha1 override.set",
        "ha1 vip.released",
        "ha2 vip.acquired",
        "ha1 override.set",
        "ha2 vip.released",
        "ha1 vip.acquired",
    ];
    cluster.await_all("both moves in their order", |node| {
        let events = node.command().arg("events").succeed().unwrap_or_default();
        let node_and_name = |line: &str| {
            line.split_whitespace()
                .skip(2)
                .take(2)
                .collect::<Vec<_>>()
                .join(" ")
        };
        let mut found = events.lines().map(node_and_name).collect::<Vec<_>>();
        found.retain(|event| story.contains(&event.as_str()));
        found.ends_with(&story.map(str::to_owned))
    })
}

fn a_step_of_an_hour_in_either_direction_moves_nothing(sandbox: Sandbox) -> Outcome {
    let Some(cluster) = start(sandbox, [0, 0])? else {
        return Ok(());
    };
    let both = || {
        Ok::<_, LabError>(transitions(cluster.node("ha1")?)? + transitions(cluster.node("ha2")?)?)
    };
    let before = both()?;
    let began = Instant::now();
    // In both directions: on the holder, on the other node, and on both in opposite directions.
    for (ha1, ha2) in [
        (3600, 0),
        (-3600, 0),
        (0, 3600),
        (0, -3600),
        (3600, -3600),
        (0, 0),
    ] {
        set(cluster.lab.machine("ha1")?, ha1)?;
        set(cluster.lab.machine("ha2")?, ha2)?;
        for (node, peer, set) in [("ha1", "ha2", ha1), ("ha2", "ha1", ha2)] {
            let node = cluster.node(node)?;
            let stepped =
                || ahead(node, peer).is_ok_and(|seconds| (seconds - f64::from(set)).abs() < ABOUT);
            cluster.wait_for("the clock to be seen to have stepped", stepped)?;
        }
        holds_within(A_WHILE, || false);
        // All nodes still know each other and the holder.
        cluster.await_home()?;
    }
    let moved = both()? - before;
    assert!(moved.abs() < f64::EPSILON, "{moved} transitions");
    let failed = cluster
        .client
        .exchanges(began)
        .iter()
        .filter(|exchange| exchange.outcome.is_err())
        .count();
    let gap = cluster.client.gap(began);
    eprintln!("{failed} requests failed; the client was without an answer for {gap:?} at most");
    assert_eq!(failed, 0);
    assert!(gap < FAILOVER, "{gap:?}");
    cluster.assert_one_answerer();
    Ok(())
}
