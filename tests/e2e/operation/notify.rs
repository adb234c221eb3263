//! The commands of `notify`.

use std::error::Error;
use std::fs::{self, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use chinthe_lab::{Node, Sandbox};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG, WAIT_TIMEOUT};
use crate::support::edit::Edit;
use crate::support::firewall::drop_packets;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::problems::{await_none, await_problem};
use crate::support::program::Program;
use crate::support::reload::{answers, term};

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_script_gets_keepaliveds_arguments_and_no_privileges_until_the_stop),
    test_fn!(a_script_that_hangs_delays_no_failover_and_makes_room_for_the_next).long(),
    test_fn!(a_script_that_others_can_write_is_refused_and_a_reload_repeats_it).long(),
    test_fn!(an_upgrade_waits_for_the_script_and_for_a_new_daemon_that_is_late).long(),
    test_fn!(only_the_command_that_has_failed_is_repeated_until_it_succeeds).long(),
    test_fn!(the_holder_runs_its_command_again_after_a_second_holder_and_for_a_failed_path).long(),
    test_fn!(a_node_that_starts_as_no_candidate_reports_fault).long(),
    test_fn!(a_program_that_never_listens_on_the_last_node_is_an_outage).long(),
];

fn file(node: &Node, name: &str) -> PathBuf {
    node.machine().run_directory().join(name)
}

/// Starts a cluster whose `notify` is a script with these lines and permissions. Its output goes to
/// the file `calls`.
fn start(
    sandbox: Sandbox,
    options: &str,
    lines: &str,
    mode: u32,
) -> Result<Cluster, Box<dyn Error>> {
    let text = DEFAULT_CONFIG
        .with_options("vip.0", "notify = ['/bin/sh', '/run/chinthe/script']")
        .with_options("vip.0", "dead_interval = '150ms'")
        .with_options("vip.0", options);
    let lab = cluster::with_file(sandbox, text)
        .without_daemons()
        .start()?;
    for node in lab.nodes() {
        let script = format!("#!/bin/sh\nexec >> /run/chinthe/calls\n{lines}\n");
        for (name, text, mode) in [("script", &*script, mode), ("calls", "", 0o666)] {
            fs::write(file(node, name), text)?;
            fs::set_permissions(file(node, name), Permissions::from_mode(mode))?;
        }
        node.start()?;
    }
    Ok(Cluster::watch(lab)?)
}

fn await_last_call(cluster: &Cluster, node: &str, line: &str) -> Outcome {
    let calls = file(cluster.node(node)?, "calls");
    let is_last =
        || fs::read_to_string(&calls).is_ok_and(|calls| calls.lines().last() == Some(line));
    Ok(cluster.wait_for(&format!("`{line}` on {node}"), is_last)?)
}

fn a_script_gets_keepaliveds_arguments_and_no_privileges_until_the_stop(
    sandbox: Sandbox,
) -> Outcome {
    // The daemon has to wait for the last call.
    let lines = "[ $CHINTHE_CAUSE = shutdown ] && sleep 0.7\n\
                 grep -q '^CapPrm:.0*$' /proc/self/status && echo $* $CHINTHE_NODE $CHINTHE_ADDRESSES";
    let on_stop = "notify_stop = ['/bin/sh', '-c', 'echo stop $# >> /run/chinthe/calls']";
    let cluster = start(sandbox, on_stop, lines, 0o755)?;
    await_last_call(
        &cluster,
        "ha1",
        "INSTANCE vi_1 MASTER 103 ha1 192.168.56.69",
    )?;
    await_last_call(
        &cluster,
        "ha2",
        "INSTANCE vi_1 BACKUP 102 ha2 192.168.56.69",
    )?;
    let ha1 = cluster.node("ha1")?;
    fs::write(file(ha1, "calls"), "")?;
    ha1.command().arg("upgrade").succeed()?;
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.terminate())?;
    await_last_call(
        &cluster,
        "ha2",
        "INSTANCE vi_1 MASTER 102 ha2 192.168.56.69",
    )?;
    await_last_call(&cluster, "ha1", "INSTANCE vi_1 FAULT 103 ha1 192.168.56.69")?;
    let calls = fs::read_to_string(file(ha1, "calls"))?;
    assert!(
        calls.starts_with("stop 0\nINSTANCE vi_1 FAULT"),
        "the upgrade must add no call: {calls}"
    );
    Ok(())
}

/// The line of `proc_pid_stat(5)` for each thread of a process. It begins with the id, the name in
/// brackets, and the state.
fn thread_states(process: Pid) -> impl Iterator<Item = String> {
    let threads = fs::read_dir(format!("/proc/{process}/task"))
        .into_iter()
        .flatten()
        .flatten();
    threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok())
}

fn an_upgrade_waits_for_the_script_and_for_a_new_daemon_that_is_late(sandbox: Sandbox) -> Outcome {
    let cluster = start(
        sandbox,
        "",
        "echo $3; until [ -e /run/chinthe/$3 ]; do sleep 0.05; done; echo done",
        0o755,
    )?;
    let ha1 = cluster.node("ha1")?;
    await_last_call(&cluster, "ha1", "MASTER")?;
    let old = ha1.daemon()?;
    let began = Instant::now();
    let first_term = term(ha1)?;
    kill_process(ha1.launcher()?, Signal::USR2)?;
    // This thread ends when the new daemon is ready. The script keeps the old one from offering its
    // state.
    let is_starting = || thread_states(old).any(|state| state.contains("(upgrade)"));
    cluster.wait_for("a new daemon", || {
        ha1.daemon().is_ok_and(|new| new != old) && !is_starting()
    })?;
    let new = ha1.daemon()?;
    kill_process(new, Signal::STOP)?;
    // The other threads run until the main thread has had the CPU time to handle the signal.
    let is_stopped = || thread_states(new).all(|state| state.contains(") T "));
    cluster.wait_for("the new daemon to stop", is_stopped)?;
    fs::write(file(ha1, "MASTER"), "")?;
    await_last_call(&cluster, "ha1", "done")?;
    // Longer than any offer of the state lasts.
    answers(&cluster, Instant::now() + Duration::from_secs(1), 1)?;
    kill_process(new, Signal::CONT)?;
    cluster.wait_for("the old daemon to end", || test_kill_process(old).is_err())?;
    answers(&cluster, began, 1)?;
    assert_eq!((ha1.daemon()?, term(ha1)?), (new, first_term));
    Ok(())
}

fn a_program_that_never_listens_on_the_last_node_is_an_outage(sandbox: Sandbox) -> Outcome {
    let text = DEFAULT_CONFIG.with_options(
        "vip.0",
        "notify = ['/bin/true']\ndead_interval = '150ms'\nlocal_ports = [5432]",
    );
    let lab = cluster::with_file(sandbox, text)
        .without_daemons()
        .start()?;
    let ha1 = lab.node("ha1")?;
    ha1.start()?;
    await_problem(&lab, "ha1", "path_fails", &["no program on `ha1`", ":5432"])?;
    let status = ha1.command().arg("status").exit_with(&[3])?;
    let first_line = status.lines().next().unwrap_or_default();
    assert!(first_line.contains("down: no program listens"), "{status}");

    let namespace = ha1.machine().namespace();
    let _program = namespace.within(|| TcpListener::bind("0.0.0.0:5432"))?;
    Ok(lab.wait_for("the end of the outage", WAIT_TIMEOUT, || {
        ha1.status()
            .is_ok_and(|status| status["vips"][0]["outages"].is_null())
    })?)
}

fn a_script_that_hangs_delays_no_failover_and_makes_room_for_the_next(sandbox: Sandbox) -> Outcome {
    let options = "notify_timeout = '1h'";
    let cluster = start(
        sandbox,
        options,
        "echo $3; [ $3 = MASTER ] || sleep 100",
        0o755,
    )?;
    await_last_call(&cluster, "ha2", "BACKUP")?;
    let upgrade = cluster
        .node("ha2")?
        .command()
        .arg("upgrade")
        .exit_with(&[1])?;
    assert!(
        upgrade.starts_with("error: a command of `notify` still runs"),
        "{upgrade:?}"
    );
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.power_off())?;
    await_last_call(&cluster, "ha2", "MASTER")?;

    let ha2 = cluster.node("ha2")?;
    fs::write(
        ha2.config(),
        fs::read_to_string(ha2.config())?.with("vip.0.notify_timeout", "200ms"),
    )?;
    ha2.command().arg("reload").succeed()?;
    fs::copy(ha2.config(), cluster.node("ha1")?.config())?;
    cluster.node("ha1")?.power_on()?;
    await_problem(
        &cluster.lab,
        "ha2",
        "notify_failed",
        &["killed after 200ms"],
    )
}

fn a_script_that_others_can_write_is_refused_and_a_reload_repeats_it(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox, "", "echo $3", 0o757)?;
    for node in cluster.lab.nodes() {
        await_problem(
            &cluster.lab,
            node.name(),
            "notify_failed",
            &[node.name(), "others can write"],
        )?;
        node.command().arg("upgrade").succeed()?;
        await_problem(
            &cluster.lab,
            node.name(),
            "notify_failed",
            &[node.name(), "others can write"],
        )?;
        assert_eq!(fs::read_to_string(file(node, "calls"))?, "");
        fs::set_permissions(file(node, "script"), Permissions::from_mode(0o755))?;
        node.reload()?;
    }
    await_last_call(&cluster, "ha1", "MASTER")?;
    await_none(&cluster.lab, &["ha1", "ha2"])
}

fn only_the_command_that_has_failed_is_repeated_until_it_succeeds(sandbox: Sandbox) -> Outcome {
    let on_master = "notify_master = ['/bin/sh', '-c', 'echo master >> /run/chinthe/calls; test -e /run/chinthe/works']";
    let cluster = start(sandbox, on_master, "echo $3", 0o755)?;
    let ha1 = cluster.node("ha1")?;
    let count = |line| {
        fs::read_to_string(file(ha1, "calls")).map_or(0, |calls| calls.matches(line).count())
    };
    cluster.wait_for("two repetitions", || count("master") >= 3)?;
    await_problem(
        &cluster.lab,
        "ha2",
        "notify_failed",
        &["ha1", "exit status 1"],
    )?;
    fs::write(file(ha1, "works"), "")?;
    await_none(&cluster.lab, &["ha1", "ha2"])?;
    assert_eq!(count("MASTER"), 1);
    Ok(())
}

fn the_holder_runs_its_command_again_after_a_second_holder_and_for_a_failed_path(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = start(sandbox, "", "echo $3 $CHINTHE_CAUSE", 0o755)?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    ha2.machine().cut_off(true)?;
    await_last_call(&cluster, "ha2", "MASTER holder_silent")?;
    ha2.machine().cut_off(false)?;
    await_last_call(&cluster, "ha1", "MASTER conflict")?;
    cluster.await_home()?;
    drop_packets(ha1.machine(), "input", "tcp dport 80")?;
    let has_repeated = || {
        fs::read_to_string(file(ha1, "calls"))
            .is_ok_and(|calls| calls.contains("MASTER path_failed"))
    };
    Ok(cluster.wait_for("the command for the failed path", has_repeated)?)
}

fn a_node_that_starts_as_no_candidate_reports_fault(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox, "", "echo $3 $CHINTHE_CAUSE", 0o755)?;
    let ha2 = cluster.node("ha2")?;
    ha2.command().args(["drain", "--node", "ha2"]).succeed()?;
    await_last_call(&cluster, "ha2", "FAULT drain")?;
    cluster.wait_for("ha1 to have the override", || {
        cluster
            .node("ha1")
            .and_then(Node::status)
            .is_ok_and(|status| status["overrides"].is_array())
    })?;
    ha2.terminate()?;
    ha2.wait_exit(WAIT_TIMEOUT)?;
    fs::write(file(ha2, "calls"), "")?;
    ha2.start()?;
    await_last_call(&cluster, "ha2", "FAULT drain")
}
