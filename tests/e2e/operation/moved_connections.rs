//! An upgrade moves each open connection to the new daemon.

use std::error::Error;
use std::fs;
use std::io::Read;
use std::net::TcpStream;
use std::process::Stdio;
use std::thread;
use std::time::{Duration, Instant};

use chinthe_lab::{Node, Sandbox};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG, VIP, WAIT_TIMEOUT};
use crate::support::echo::listen_on;
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::mixed_traffic::{FEW, Traffic, await_connections};
use crate::support::program::Program;
use crate::support::reload::{answers, change, file, ready};

pub(super) const TESTS: &[Test] = &[
    test_fn!(connections_of_each_kind_keep_each_byte_through_five_upgrades),
    test_fn!(a_new_daemon_that_is_killed_before_it_takes_over_costs_no_connection).long(),
    test_fn!(a_new_daemon_with_too_few_descriptors_does_not_take_over).long(),
    test_fn!(a_new_daemon_ends_the_connections_to_a_vip_that_its_file_lacks).long(),
];

fn start(sandbox: Sandbox, config: &str) -> Result<Cluster, Box<dyn Error>> {
    let services = Traffic::services();
    let cluster = Cluster::of(cluster::with_file(sandbox, [config, &services].concat()))?;
    ready(&cluster)?;
    Ok(cluster)
}

/// The descriptors of the daemon, without the pipes, which come and go with fast transfers.
fn count_descriptors(node: &Node) -> Result<usize, Box<dyn Error>> {
    let entries = fs::read_dir(format!("/proc/{}/fd", node.daemon()?))?.flatten();
    let files = entries.filter_map(|entry| fs::read_link(entry.path()).ok());
    Ok(files
        .filter(|file| !file.to_string_lossy().starts_with("pipe:"))
        .count())
}

fn connections_of_each_kind_keep_each_byte_through_five_upgrades(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox, DEFAULT_CONFIG)?;
    let ha1 = cluster.node("ha1")?;
    let traffic = Traffic::start(&cluster.lab, FEW)?;
    let began = Instant::now();
    answers(&cluster, began, 20)?;
    // Requests and health checks have descriptors for a moment.
    let counts: Result<Vec<_>, _> = (0..10).map(|_| count_descriptors(ha1)).collect();
    let descriptors = counts?.into_iter().min().ok_or("no count")?;
    for _ in 0..5 {
        ha1.command().arg("upgrade").succeed()?;
        cluster.wait_for("the old daemon to end", || {
            ha1.processes("daemon").len() == 1
        })?;
    }
    await_connections(&cluster.lab, FEW)?;
    cluster.wait_for("as many descriptors as at the start", || {
        count_descriptors(ha1).is_ok_and(|count| count <= descriptors)
    })?;
    answers(&cluster, began, 40)?;
    eprintln!("longest echo: {:?}", traffic.take_longest_echo());

    let smaller = file(ha1)? + "[proxy]\nworkers = 1\nmax_connections = 50\n";
    change(ha1, &smaller)?;
    await_connections(&cluster.lab, FEW)?;
    Ok(traffic.finish(&cluster.lab)?)
}

fn a_new_daemon_that_is_killed_before_it_takes_over_costs_no_connection(
    sandbox: Sandbox,
) -> Outcome {
    // While this command runs, the old daemon doesn't offer its state.
    let script = "notify = ['/bin/sh', '-c', '[ $2 != MASTER ] || until [ -e /run/offer ]; do sleep 0.05; done']\n\
                  notify_timeout = '1h'";
    let cluster = start(sandbox, &DEFAULT_CONFIG.with_options("vip.0", script))?;
    let ha1 = cluster.node("ha1")?;
    let traffic = Traffic::start(&cluster.lab, FEW)?;
    let began = Instant::now();
    let old = ha1.daemon()?;
    let fail_upgrade = |kill: &dyn Fn(Pid) -> Outcome| -> Result<String, Box<dyn Error>> {
        let mut command = ha1.command();
        let upgrade = command.arg("upgrade").stderr(Stdio::piped()).spawn()?;
        let deadline = Instant::now() + WAIT_TIMEOUT;
        // A pause between the attempts would miss the first steps.
        let new = std::iter::repeat_with(|| ha1.daemon().ok().filter(|new| *new != old))
            .take_while(|_| Instant::now() < deadline)
            .flatten()
            .next()
            .ok_or("no new daemon")?;
        kill(new)?;
        let output = upgrade.wait_with_output()?;
        assert_eq!(output.status.code(), Some(1));
        cluster.wait_for("the new daemon to end", || test_kill_process(new).is_err())?;
        Ok(String::from_utf8(output.stderr)?)
    };
    // Each daemon lives longer than the last one, until one is ready.
    let mut lifetime = Duration::ZERO;
    loop {
        let error = fail_upgrade(&|new| {
            thread::park_timeout(lifetime);
            Ok(kill_process(new, Signal::KILL)?)
        })?;
        eprint!("killed after {lifetime:?}: {error}");
        if error.contains("`notify` still runs") {
            break;
        }
        assert!(error.contains("has not taken over"), "{error}");
        lifetime += lifetime / 4 + Duration::from_millis(2);
    }
    let error = fail_upgrade(&|new| {
        let threads = |process| {
            fs::read_dir(format!("/proc/{process}/task"))
                .into_iter()
                .flatten()
        };
        let states = |process| {
            let stat = |thread: fs::DirEntry| fs::read_to_string(thread.path().join("stat")).ok();
            threads(process).flatten().filter_map(stat)
        };
        cluster.wait_for("the new daemon to be ready", || {
            !states(old).any(|state| state.contains("(upgrade)"))
        })?;
        kill_process(new, Signal::STOP)?;
        cluster.wait_for("the new daemon to stop", || {
            states(new).all(|state| state.contains(") T "))
        })?;
        fs::write("/run/offer", "")?;
        // The old daemon offers its state meanwhile.
        answers(&cluster, Instant::now() + Duration::from_secs(1), 1)?;
        Ok(kill_process(new, Signal::KILL)?)
    })?;
    assert!(error.contains("has not taken over"), "{error}");
    assert_eq!(ha1.daemon()?, old);
    ha1.command().arg("upgrade").succeed()?;
    answers(&cluster, began, 1)?;
    Ok(traffic.finish(&cluster.lab)?)
}

fn a_new_daemon_with_too_few_descriptors_does_not_take_over(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox, DEFAULT_CONFIG)?;
    let ha1 = cluster.node("ha1")?;
    let traffic = Traffic::start(&cluster.lab, FEW)?;
    let limit = rustix::process::Rlimit {
        current: Some(600),
        maximum: Some(600),
    };
    rustix::process::prlimit(
        Some(ha1.launcher()?),
        rustix::process::Resource::Nofile,
        limit,
    )?;
    let error = ha1.command().arg("upgrade").exit_with(&[1])?;
    assert!(error.contains("may open only 600 files"), "{error}");
    Ok(traffic.finish(&cluster.lab)?)
}

/// The client can't learn of that any more, but the backend gets its place back.
fn a_new_daemon_ends_the_connections_to_a_vip_that_its_file_lacks(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox, DEFAULT_CONFIG)?;
    let ha1 = cluster.node("ha1")?;
    let server = listen_on(cluster.lab.machine("web1")?, "0.0.0.0:9100")?;
    let namespace = cluster.lab.machine("client")?.namespace();
    let _client = namespace.within(|| TcpStream::connect((VIP, 9100)))?;
    let (mut at_backend, _) = server.accept()?;
    let text = file(ha1)?.with("vip.0.address", "192.168.56.70") + "[proxy]\nworkers = 1\n";
    fs::write(ha1.config(), text)?;
    let old = ha1.daemon()?;
    ha1.command().args(["reload", "--force"]).succeed()?;
    assert_ne!(ha1.daemon()?, old);
    at_backend.set_read_timeout(Some(WAIT_TIMEOUT))?;
    let end = at_backend.read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(end, Err(std::io::ErrorKind::ConnectionReset));
    Ok(())
}
