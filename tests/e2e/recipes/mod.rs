//! The recipes of `config/recipes`, each with its real software. A client works through the failure
//! of a backend and the power-off of a node. The tests print the interruptions that the recipes'
//! pages show.

mod autoscaling;
mod beside_haproxy;
mod client;
mod cloud;
mod consul;
mod dns;
mod galera;
mod http;
mod kubernetes;
mod lvs;
mod patroni;
mod postgresql;

use std::error::Error;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use chinthe_lab::{ConfigSource, Lab, Machine, Node, Sandbox};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::cluster::{CHINTHE, holder};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;
use crate::support::servers::run;

pub(crate) const TESTS: &[Test] = &[
    test_fn!(dns::answers_over_udp_and_tcp_through_each_fault)
        .long()
        .within(LIMIT),
    test_fn!(autoscaling::scales_and_deploys_without_a_failed_client)
        .long()
        .within(LIMIT),
    test_fn!(consul::spreads_the_clients_over_all_servers_and_deploys_without_a_failure)
        .long()
        .within(LIMIT),
    test_fn!(http::with_an_unchanged_haproxy_answers_through_each_fault)
        .rewrites_packets()
        .long()
        .within(LIMIT),
    test_fn!(http::with_an_unchanged_nginx_answers_through_each_fault)
        .rewrites_packets()
        .long()
        .within(LIMIT),
    test_fn!(lvs::keeps_connections_through_the_switch_and_new_clients_on_the_way_back)
        .rewrites_packets()
        .long()
        .within(LIMIT),
    test_fn!(cloud::routes_the_floating_address_to_each_new_holder)
        .long()
        .within(LIMIT),
    test_fn!(patroni::keeps_every_acknowledged_write_and_idle_sessions)
        .long()
        .within(LIMIT),
    test_fn!(postgresql::gives_the_former_primary_no_write_and_frees_the_locks_of_a_dead_node)
        .long()
        .within(LIMIT),
    test_fn!(galera::has_one_writer_and_keeps_every_acknowledged_write)
        .long()
        .within(LIMIT),
    test_fn!(patroni::has_one_writer_and_frees_sessions_as_early_as_haproxy)
        .long()
        .within(LIMIT),
    test_fn!(galera::has_one_writer_and_frees_sessions_as_early_as_haproxy)
        .long()
        .within(LIMIT),
    test_fn!(kubernetes::keeps_its_api_and_every_acknowledged_object)
        .long()
        .within(LIMIT),
];

/// The time limit for a whole recipe.
const LIMIT: Duration = Duration::from_secs(900);

/// The time limit for conditions. Databases start and elect slowly on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// The pause between two tests of a condition. Most of them start a program.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The directories that the recipes' files name. The machines share one disk, so each uses its own
/// `/run/chinthe` instead.
const DIRECTORIES: [&str; 6] = [
    "/etc/chinthe",
    "/etc/ssl/private",
    "/usr/local/bin",
    "/var/lib/etcd",
    "/var/lib/postgresql",
    "/var/run/postgresql",
];

/// The path of a file in `config/recipes`.
fn shipped(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("config/recipes")
        .join(file)
}

/// The text of a recipe's file, with the lab's directories.
fn read(file: &str) -> Result<String, Box<dyn Error>> {
    let text = fs::read_to_string(shipped(file))?;
    Ok(DIRECTORIES.iter().fold(text, |text, directory| {
        text.replace(directory, "/run/chinthe")
    }))
}

/// The text of a recipe's file, with the name and the address of a machine in place of the
/// placeholders.
fn read_for(machine: &Machine, file: &str) -> Result<String, Box<dyn Error>> {
    let address = machine.address().to_string();
    Ok(read(file)?
        .replace("THIS_NODE", machine.name())
        .replace("THIS_ADDRESS", &address))
}

/// Copies a recipe's file with its permissions into a machine's `/run/chinthe`.
fn install(machine: &Machine, file: &str) -> Outcome {
    let copy = machine
        .run_directory()
        .join(Path::new(file).file_name().ok_or("a file has a name")?);
    fs::write(&copy, read_for(machine, file)?)?;
    let is_program = fs::metadata(shipped(file))?.permissions().mode() & 0o100 != 0;
    Ok(fs::set_permissions(
        copy,
        fs::Permissions::from_mode(if is_program { 0o755 } else { 0o644 }),
    )?)
}

/// Creates the machines of a recipe. The test starts the daemons.
fn machines(sandbox: Sandbox, recipe: &str, backends: usize) -> Result<Lab, Box<dyn Error>> {
    // The files of three databases don't fit into the sandbox's default size.
    Command::new("mount")
        .args(["--options-mode=ignore", "-o", "remount,size=2g", "/run"])
        .succeed()?;
    let text = read(&format!("{recipe}/chinthe.toml"))?;
    let findings = Command::new(CHINTHE)
        .arg("check")
        .arg(shipped(recipe).join("chinthe.toml"))
        .exit_with(&[0])?;
    // The machine of the tests may lack the user `chinthe`, which is no part of a recipe.
    let is_warning = |line: &str| line.contains("warning") && !line.contains("runs as `nobody`");
    assert!(!findings.lines().any(is_warning), "{findings}");
    let nodes = text.lines().filter(|line| line.starts_with("ha")).count();
    let builder = Lab::builder(sandbox)
        .program(CHINTHE)
        .nodes(nodes)
        .backends(backends);
    Ok(builder
        .config(ConfigSource::Text(text))
        .without_daemons()
        .start()?)
}

/// Whether root has created the sandbox. Databases and containers need further users.
pub(crate) fn is_root(sandbox: &Sandbox) -> bool {
    if sandbox.user_namespace() {
        println!("skipped: the recipe needs a second user, which only root can provide");
    }
    !sandbox.user_namespace()
}

/// Starts a server. A test that fails prints the end of its log.
fn serve(
    lab: &Lab,
    node: &Node,
    name: &str,
    command: &mut Command,
) -> Result<Child, Box<dyn Error>> {
    run(
        command,
        &lab.logs().join(format!("{}-{name}.log", node.name())),
    )
}

/// Starts keepalived with this configuration.
fn start_keepalived(
    lab: &Lab,
    machine: &Machine,
    configuration: &str,
) -> Result<Child, Box<dyn Error>> {
    fs::write(
        machine.run_directory().join("keepalived.conf"),
        configuration,
    )?;
    let mut keepalived = machine.command("keepalived");
    keepalived.args(["--dont-fork", "--log-console"]);
    for (option, file) in [
        ("-f", "keepalived.conf"),
        ("-p", "main.pid"),
        ("-r", "vrrp.pid"),
        ("-c", "checkers.pid"),
    ] {
        keepalived
            .arg(option)
            .arg(machine.run_directory().join(file));
    }
    run(
        &mut keepalived,
        &lab.logs()
            .join(format!("{}-keepalived.log", machine.name())),
    )
}

/// Stops keepalived, which removes its addresses.
fn stop_keepalived(mut keepalived: Child) -> Outcome {
    kill_process(Pid::from_child(&keepalived), Signal::TERM)?;
    keepalived.wait()?;
    Ok(())
}

/// Starts a node's member of the etcd cluster.
fn start_etcd(lab: &Lab, node: &Node) -> Result<Child, Box<dyn Error>> {
    let settings = read_for(node.machine(), "patroni/etcd.env")?;
    let settings = settings
        .lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| line.split_once('='));
    serve(
        lab,
        node,
        "etcd",
        node.machine().command("etcd").envs(settings),
    )
}

/// Repeats `attempt` until it succeeds. After the time limit, returns its last error.
fn wait_for<T>(
    what: &str,
    mut attempt: impl FnMut() -> Result<T, Box<dyn Error>>,
) -> Result<T, Box<dyn Error>> {
    let end = Instant::now() + WAIT_TIMEOUT;
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(e) if Instant::now() > end => {
                return Err(format!("waited {WAIT_TIMEOUT:?} for {what}: {e}").into());
            }
            #[expect(clippy::disallowed_methods, reason = "polling needs a pause")]
            Err(_) => thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Waits until `chinthe status` reports no problem on any node, and all report the same holder.
/// Returns the holder.
fn await_well(lab: &Lab) -> Result<&Node, Box<dyn Error>> {
    wait_for("a cluster without problems", || {
        let name = holder(&lab.nodes()[0]).ok_or("no holder")?;
        for node in lab.nodes() {
            node.command().arg("status").succeed()?;
            if holder(node).as_ref() != Some(&name) {
                return Err("the nodes report different holders".into());
            }
        }
        Ok(lab.node(&name)?)
    })
}

/// Makes a node the holder, so that its power-off ends both the VIP and a backend.
fn move_vip(lab: &Lab, vip: &str, node: &Node) -> Outcome {
    await_well(lab)?;
    node.command().args(["move", vip, node.name()]).succeed()?;
    wait_for("the move", || {
        (await_well(lab)?.name() == node.name())
            .then_some(())
            .ok_or("another holder".into())
    })
}
