//! What a node stores, and what happens when its disk or the other nodes don't take an override.

use std::error::Error;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Child;
use std::time::{Duration, Instant, SystemTime};

use chinthe_lab::{Lab, Node, Sandbox, holds_within};

use super::history::events;
use crate::election::wall_clock;
use crate::support::cluster::{self, FAILOVER, WAIT_TIMEOUT, backend, is_ready};
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::problems::{await_listed, await_none, await_problem, problems};
use crate::support::program::Program;
use crate::support::strace::disturb_thread;

pub(super) const TESTS: &[Test] = &[
    test_fn!(overrides_and_events_outlast_a_power_cut_of_all_nodes),
    test_fn!(a_timed_override_ends_after_a_boot_with_a_right_or_a_wrong_clock).long(),
    test_fn!(a_kill_at_each_step_of_a_write_leaves_the_earlier_or_the_later_overrides).long(),
    test_fn!(a_disk_that_blocks_for_10_s_is_a_problem_and_delays_no_failover).long(),
    test_fn!(a_full_disk_is_a_problem_and_a_read_only_one_or_a_damaged_file_is_a_note).long(),
];

fn run(node: &Node, words: &[&str]) -> Result<String, Box<dyn Error>> {
    Ok(node.command().args(words).exit_with(&[0])?)
}

fn has_state(node: &Node, web: &str, state: &str) -> bool {
    backend(node, web).is_ok_and(|backend| backend["admin"] == state)
}

fn file(node: &Node, name: &str) -> PathBuf {
    let directory = node.machine().state_directory();
    directory.join(format!("{}@myweb.{name}", node.name()))
}

fn single_node(sandbox: Sandbox) -> Result<Lab, Box<dyn Error>> {
    let text = cluster::file(&[], "500ms", "");
    let lab = cluster::with_file(sandbox, text).nodes(1).start()?;
    await_none(&lab, &["ha1"])?;
    Ok(lab)
}

/// When the files of a node were last written.
fn written_at(node: &Node) -> [Option<SystemTime>; 2] {
    ["overrides.json", "events.jsonl"].map(|name| file(node, name).metadata().ok()?.modified().ok())
}

fn overrides_and_events_outlast_a_power_cut_of_all_nodes(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let [ha1, ha2] = [cluster.node("ha1")?, cluster.node("ha2")?];
    run(ha1, &["drain", "--node", "ha1"])?;
    cluster.wait_for("the node to write nothing for a while", || {
        let before = written_at(ha1);
        !holds_within(Duration::from_millis(1500), || written_at(ha1) != before)
    })?;
    let before = events(ha1);
    let mut maint = ha1.command();
    maint.args(["maint", "myweb/web2", "--reason", "Größe <b>"]);
    maint.env("SUDO_USER", "alice").succeed()?;
    assert!(has_state(ha2, "web2", "maint"));
    ha1.power_off()?;
    ha2.power_off()?;
    let mode = ha1
        .machine()
        .state_directory()
        .metadata()?
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o700);

    let began = Instant::now();
    ha1.power_on()?;
    cluster.await_home()?;
    await_listed(
        &cluster.lab,
        "ha1",
        "overrides_restored",
        &[" ago", "ignores its own drain"],
    )?;
    let output = run(ha1, &["weight", "myweb/web1", "2"])?;
    assert!(
        output.contains("warning: the override has not reached"),
        "{output}"
    );
    ha2.power_on()?;
    cluster.await_holder("ha2", WAIT_TIMEOUT)?;
    assert_eq!(cluster.client.tally(began).answers.get("web2"), None);
    for node in [ha1, ha2] {
        let status = node.command().arg("status").exit_with(&[0, 3])?;
        assert!(
            status.contains("alice (user ") && status.contains("Größe <b>"),
            "{status}"
        );
        assert!(!status.contains("has met no other node"), "{status}");
    }
    let after = events(ha1);
    // An early event of ha2 can arrive only now, and then has its place between the others.
    let kept = after.iter().filter(|event| before.contains(event));
    assert!(
        before.len() > 5 && kept.eq(&before),
        "{before:#?}\n{after:#?}"
    );
    let drains = after.iter().filter(|event| event["target"] == "node ha1");
    assert_eq!(drains.count(), 1);
    Ok(())
}

fn a_timed_override_ends_after_a_boot_with_a_right_or_a_wrong_clock(sandbox: Sandbox) -> Outcome {
    if !is_installed("faketime", "faketime") {
        return Ok(());
    }
    let library = wall_clock::library().ok_or("libfaketime is missing")?;
    let lab = single_node(sandbox)?;
    let ha1 = lab.node("ha1")?;
    let boot = |offset: &str| -> Outcome {
        ha1.power_off()?;
        ha1.machine().boot()?;
        ha1.start_with(|command| {
            command
                .args(["run", "--node", "ha1", "--config"])
                .arg(ha1.config());
            command.env("LD_PRELOAD", &library).env("FAKETIME", offset);
            command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        })?;
        Ok(lab.wait_for("the start", WAIT_TIMEOUT, || is_ready(ha1))?)
    };
    run(ha1, &["maint", "myweb/web1", "--for", "1h"])?;
    boot("+50m")?;
    assert!(has_state(ha1, "web1", "maint"));
    boot("+61m")?;
    assert!(has_state(ha1, "web1", "ready"));

    run(ha1, &["maint", "myweb/web2", "--for", "12s"])?;
    boot("-20y")?;
    assert!(has_state(ha1, "web2", "maint"));
    lab.wait_for("the end of the time", WAIT_TIMEOUT, || {
        let has_ended = |event: &serde_json::Value| {
            event["event"] == "override.expired" && event["target"] == "myweb/web2"
        };
        has_state(ha1, "web2", "ready") && events(ha1).iter().any(has_ended)
    })?;
    Ok(())
}

/// Lets strace `inject` a fault into the system calls with which a daemon replaces a file.
fn disturb_disk(lab: &Lab, node: &Node, inject: &str) -> Result<Child, Box<dyn Error>> {
    lab.wait_for("the first file", WAIT_TIMEOUT, || {
        let before = written_at(node);
        before[1].is_some() && !holds_within(Duration::from_secs(1), || written_at(node) != before)
    })?;
    disturb_thread((lab, node), "disk", inject, |strace| {
        strace.arg("-P").arg(file(node, "tmp"));
        strace.arg("-P").arg(node.machine().state_directory());
    })
}

fn a_kill_at_each_step_of_a_write_leaves_the_earlier_or_the_later_overrides(
    sandbox: Sandbox,
) -> Outcome {
    if !is_installed("strace", "strace") {
        return Ok(());
    }
    let lab = single_node(sandbox)?;
    let ha1 = lab.node("ha1")?;
    let mut stored = 10;
    run(ha1, &["weight", "myweb/web1", "10"])?;
    // The call before which the daemon dies, which of its kind it is, and whether the file is new then.
    let steps = [
        ("openat", 1, false),
        ("write", 1, false),
        ("fsync", 1, false),
        ("/^rename", 1, false),
        ("openat", 2, true),
        ("fsync", 2, true),
    ];
    for ((call, number, is_written), weight) in steps.into_iter().zip(11..) {
        let daemon = ha1.daemon()?;
        let mut strace = disturb_disk(&lab, ha1, &format!("{call}:signal=KILL:when={number}"))?;
        // A command would send its request again, to the next daemon.
        let body = format!(r#"{{"target":{{"backend":"myweb/web1"}},"weight":{weight}}}"#);
        let mut curl = ha1.machine().command("curl");
        curl.args(["--unix-socket", "/run/chinthe/admin.sock", "--data", &body])
            .args(["--header", "Content-Type: application/json"])
            .arg("http://localhost/api/v1/administration");
        // curl's exit status for an empty reply, and for a reset.
        curl.exit_with(&[52, 56])?;
        strace.wait()?;
        lab.wait_for("the next daemon", WAIT_TIMEOUT, || {
            ha1.daemon().is_ok_and(|next| next != daemon) && is_ready(ha1)
        })?;
        stored = if is_written { weight } else { stored };
        assert_eq!(backend(ha1, "web1")?["weight"], stored, "{call} {number}");
        assert!(!ha1.log_text().contains("state.damaged"));
    }
    Ok(())
}

fn a_disk_that_blocks_for_10_s_is_a_problem_and_delays_no_failover(sandbox: Sandbox) -> Outcome {
    if !is_installed("strace", "strace") {
        return Ok(());
    }
    let cluster = cluster::start(sandbox)?;
    let ha2 = cluster.node("ha2")?;
    let mut strace = disturb_disk(&cluster.lab, ha2, "fsync:delay_enter=10s:when=1")?;
    let output = run(ha2, &["maint", "myweb/web2"])?;
    assert!(
        output.contains("warning: the override applies, but is not stored on `ha2`"),
        "{output}"
    );
    let (began, _) = cluster.moves_within(FAILOVER, "ha2", |lab| lab.node("ha1")?.power_off())?;
    assert!(
        !file(ha2, "overrides.json").exists(),
        "the disk still blocks"
    );
    await_problem(
        &cluster.lab,
        "ha2",
        "state_not_stored",
        &["has not finished a write"],
    )?;
    cluster.wait_for("the end of the write", || {
        problems(ha2).is_ok_and(|all| all.iter().all(|(kind, _)| kind != "state_not_stored"))
    })?;
    assert!(fs::read_to_string(file(ha2, "overrides.json"))?.contains("maint"));
    assert_eq!(cluster.client.tally(began).answers.get("web2"), None);
    strace.kill()?;
    strace.wait()?;
    Ok(())
}

fn a_full_disk_is_a_problem_and_a_read_only_one_or_a_damaged_file_is_a_note(
    sandbox: Sandbox,
) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .without_daemons()
        .start()?;
    let [ha1, ha2] = [lab.node("ha1")?, lab.node("ha2")?];
    let shell = |node: &Node, script: &str| {
        let script = format!("mkdir -p $STATE_DIRECTORY; {script}");
        node.machine()
            .command("sh")
            .args(["-ec", &script])
            .succeed()
    };
    shell(ha1, "mount -t tmpfs -o size=256k none $STATE_DIRECTORY")?;
    shell(ha2, "mount -t tmpfs -o ro none $STATE_DIRECTORY")?;
    ha1.start()?;
    ha2.start()?;
    await_listed(
        &lab,
        "ha1",
        "state_directory_missing",
        &["`ha2`", "Read-only"],
    )?;
    await_none(&lab, &["ha1", "ha2"])?;
    assert!(run(ha2, &["weight", "myweb/web1", "3"])?.contains("is not stored on `ha2`"));

    shell(ha1, "! cat /dev/zero >$STATE_DIRECTORY/filler")?;
    let output = run(ha1, &["maint", "myweb/web2"])?;
    assert!(
        output.contains("is not stored on `ha1`") && output.contains("No space"),
        "{output}"
    );
    assert!(has_state(ha2, "web2", "maint"));
    await_problem(&lab, "ha2", "state_not_stored", &["`ha1`", "No space"])?;
    shell(ha1, "rm $STATE_DIRECTORY/filler")?;
    await_none(&lab, &["ha1", "ha2"])?;
    shell(ha1, "cd $STATE_DIRECTORY; grep maint *.overrides.json")?;

    ha1.terminate()?;
    ha1.wait_exit(WAIT_TIMEOUT)?;
    shell(ha1, "truncate --size 50 $STATE_DIRECTORY/*.overrides.json")?;
    ha1.start()?;
    await_listed(&lab, "ha2", "state_damaged", &["overrides.json.damaged"])?;
    await_none(&lab, &["ha1", "ha2"])?;
    assert!(has_state(ha1, "web2", "maint"));
    Ok(())
}
