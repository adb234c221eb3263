//! What the node's processes may do, and what a killed daemon means for them.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{DirBuilderExt, chown, symlink};
use std::os::unix::process::CommandExt;
use std::time::Instant;

use chinthe_lab::{ConfigSource, Node, Sandbox};
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set};

use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG, WAIT_TIMEOUT, is_ready};
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::host;
use crate::support::problems::await_listed;
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(only_launcher_and_guard_have_some_after_the_start),
    test_fn!(the_forwarder_can_only_administer_the_network).long(),
    test_fn!(the_status_names_each_process_that_could_not_be_confined).long(),
    test_fn!(no_process_of_the_same_user_opens_the_daemons_memory).long(),
    test_fn!(a_reload_reads_files_and_opens_ports_that_only_root_may).long(),
    test_fn!(root_follows_no_link_of_the_daemons_user).long(),
    test_fn!(no_port_is_free_during_an_upgrade_or_a_reload).long(),
    test_fn!(a_killed_daemon_is_replaced),
    test_fn!(a_node_stops_and_continues_with_its_launcher).long(),
];

/// `CAP_NET_ADMIN` and `CAP_NET_RAW`.
const GUARD_CAPABILITIES: u64 = NET_ADMIN | 1 << 13;
const NET_ADMIN: u64 = 1 << 12;
/// The bounding set of the systemd unit also has `CAP_NET_BIND_SERVICE`.
const UNIT_BOUNDS: u64 = GUARD_CAPABILITIES | 1 << 10;
/// The capabilities of a process, and those together with its bounding set.
const OWNED: &[&str] = &["CapPrm", "CapEff", "CapInh", "CapAmb"];
const ALL_SETS: &[&str] = &["CapPrm", "CapEff", "CapInh", "CapAmb", "CapBnd"];

/// The values of `field` of all threads of a process.
pub(crate) fn fields(process: Pid, field: &str) -> Result<Vec<String>, Box<dyn std::error::Error>> {
    let mut values = Vec::new();
    for thread in fs::read_dir(format!("/proc/{process}/task"))? {
        let status = fs::read_to_string(thread?.path().join("status"))?;
        let value = status
            .lines()
            .find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        values.push(value.unwrap_or_default().trim().to_owned());
    }
    Ok(values)
}

fn capabilities(process: Pid, sets: &[&str]) -> Result<Vec<u64>, Box<dyn std::error::Error>> {
    let mut all = Vec::new();
    for set in sets {
        for value in fields(process, set)? {
            all.push(u64::from_str_radix(&value, 16)?);
        }
    }
    Ok(all)
}

fn only_launcher_and_guard_have_some_after_the_start(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let daemon = ha1.daemon()?;
    let guard = ha1.guard()?;
    assert!(
        fields(daemon, "CapPrm")?.len() > 5,
        "the daemon has its threads"
    );
    assert!(
        capabilities(daemon, OWNED)?.iter().all(|set| *set == 0),
        "the daemon has capabilities"
    );
    assert!(
        capabilities(guard, ALL_SETS)?
            .iter()
            .all(|set| set & !GUARD_CAPABILITIES == 0),
        "the guard has too many"
    );
    assert_eq!(
        BTreeSet::from_iter(capabilities(daemon, &["CapBnd"])?),
        [UNIT_BOUNDS].into()
    );
    [daemon, guard].into_iter().try_for_each(assert_confined)
}

/// The process can't gain privileges, has a seccomp filter, and is not the host's root.
fn assert_confined(process: Pid) -> Outcome {
    assert!(
        fields(process, "NoNewPrivs")?
            .iter()
            .all(|value| value == "1")
    );
    assert!(fields(process, "Seccomp")?.iter().all(|value| value == "2"));
    // In a user namespace there is only root.
    if fs::read_to_string("/proc/self/uid_map")?.contains("4294967295") {
        assert!(
            fields(process, "Uid")?
                .iter()
                .all(|ids| !ids.split('\t').any(|id| id == "0")),
            "it is root"
        );
    }
    Ok(())
}

#[allow(unsafe_code)]
fn the_status_names_each_process_that_could_not_be_confined(sandbox: Sandbox) -> Outcome {
    if sandbox.user_namespace() {
        println!("skipped: in a user namespace no process changes its user");
        return Ok(());
    }
    let builder = cluster::default_cluster(sandbox).config(ConfigSource::Kernel);
    let lab = builder.without_daemons().start()?;
    let ha1 = lab.node("ha1")?;
    fs::write(
        ha1.config(),
        format!("user = 'root'\n{}", fs::read_to_string(ha1.config())?),
    )?;
    ha1.start_with(|command| {
        command
            .args(["run", "--node", "ha1", "--config"])
            .arg(ha1.config());
        // SAFETY: between fork and exec there is one prctl(2) call, and nothing is allocated or
        // locked.
        unsafe {
            command.pre_exec(|| Ok(remove_capability_from_bounding_set(CapabilitySet::SETUID)?))
        };
    })?;
    for process in ["guard process", "forwarder process"] {
        await_listed(&lab, "ha1", "process_unconfined", &[process])?;
    }
    Ok(())
}

fn the_forwarder_can_only_administer_the_network(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(cluster::default_cluster(sandbox).config(ConfigSource::Kernel))?;
    let forwarder = cluster.node("ha1")?.forwarder()?;
    assert!(
        capabilities(forwarder, ALL_SETS)?
            .iter()
            .all(|set| set & !NET_ADMIN == 0),
        "it has too many"
    );
    assert_confined(forwarder)?;
    let raw_sockets = cluster
        .node("ha1")?
        .machine()
        .command("ss")
        .args(["--raw", "--packet", "-ap"])
        .succeed()?;
    assert!(
        !raw_sockets.contains(&format!("pid={forwarder},")),
        "{raw_sockets}"
    );
    // The kernel continues without it, and another one starts.
    let began = Instant::now();
    kill_process(forwarder, Signal::KILL)?;
    let is_new = || {
        cluster
            .node("ha1")
            .and_then(Node::forwarder)
            .is_ok_and(|other| other != forwarder)
    };
    cluster.wait_for("another forwarder", is_new)?;
    let since = Instant::now();
    cluster.wait_for("the client to be served", || {
        cluster.client.answered_since(since)
    })?;
    assert_eq!(cluster.client.tally(began).failed(), 0);
    assert_eq!(cluster.arp_monitor.holder().as_deref(), Some("ha1"));
    Ok(())
}

/// As with the systemd unit, the daemon keeps the user that it starts with.
fn no_process_of_the_same_user_opens_the_daemons_memory(sandbox: Sandbox) -> Outcome {
    // A user namespace has no other user, and forbids the change of groups that `user` causes.
    let user = if sandbox.user_namespace() {
        ""
    } else {
        "user = 'root'"
    };
    let config = ConfigSource::Text(format!("{user}\n{DEFAULT_CONFIG}"));
    let cluster = Cluster::of(cluster::default_cluster(sandbox).nodes(1).config(config))?;
    let ha1 = cluster.node("ha1")?;
    let mut reader = ha1.machine().command("setpriv");
    reader.args([
        "--bounding-set=-all",
        "--inh-caps=-all",
        "head",
        "--bytes=0",
    ]);
    let refusal = reader
        .arg(format!("/proc/{}/mem", ha1.daemon()?))
        .env("LC_ALL", "C")
        .exit_with(&[1])?;
    assert!(refusal.contains("Permission denied"), "{refusal}");
    Ok(())
}

fn a_reload_reads_files_and_opens_ports_that_only_root_may(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    fs::write(
        ha1.config(),
        DEFAULT_CONFIG.with_item("service.0.listen.1", "0.0.0.0:81"),
    )?;
    fs::set_permissions(
        ha1.config(),
        std::os::unix::fs::PermissionsExt::from_mode(0o600),
    )?;
    host::prepare(ha1)?;
    ha1.command()
        .args(["reload", "--config"])
        .arg(ha1.config())
        .succeed()?;
    let address = (ha1.machine().address(), 81);
    let client = cluster.lab.machine("client")?.namespace();
    let connect = || {
        client
            .within(|| std::net::TcpStream::connect(address))
            .is_ok()
    };
    Ok(cluster.wait_for("port 81 to be open", connect)?)
}

fn root_follows_no_link_of_the_daemons_user(sandbox: Sandbox) -> Outcome {
    const NOBODY: u32 = 65534;
    let theirs = sandbox.directory().join("theirs");
    let private = sandbox.directory().join("private");
    fs::create_dir(&theirs)?;
    fs::DirBuilder::new().mode(0o700).create(&private)?;
    if chown(&theirs, Some(NOBODY), None).is_err() {
        println!("skipped: only root can give a directory to another user");
        return Ok(());
    }
    let lab = cluster::default_cluster(sandbox)
        .nodes(1)
        .without_daemons()
        .start()?;
    let ha1 = lab.node("ha1")?;
    fs::copy(ha1.secret(), theirs.join("secret"))?;
    fs::copy(ha1.secret(), private.join("file"))?;
    symlink(&private, theirs.join("link"))?;
    ha1.start_with(|command| {
        command.env("CHINTHE_SECRET_FILE", theirs.join("secret"));
        command
            .args(["run", "--node", "ha1", "--config"])
            .arg(ha1.config());
    })?;
    lab.wait_for("ha1 to be ready", WAIT_TIMEOUT, || is_ready(ha1))?;
    let assert_refused = |command: &str| -> Outcome {
        let output = ha1.command().arg(command).output()?;
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(is_ready(ha1));
        Ok(())
    };

    symlink(private.join("file"), theirs.join("secret.new"))?;
    assert_refused("reload")?;
    assert_refused("upgrade")?;
    fs::remove_file(theirs.join("secret.new"))?;
    for option in [
        "token_file = '{}/link/file'",
        "socket = '{}/link/new/admin.sock'",
    ] {
        let option = option.replace("{}", &theirs.to_string_lossy());
        fs::write(
            ha1.config(),
            format!("{DEFAULT_CONFIG}\n[admin]\n{option}\n"),
        )?;
        assert_refused("upgrade")?;
    }
    symlink(
        ha1.machine().run_directory().join("admin.sock"),
        theirs.join("admin.sock"),
    )?;
    let refusal = ha1
        .command()
        .args(["status", "--socket"])
        .arg(theirs.join("admin.sock"))
        .exit_with(&[1])?;
    assert!(refusal.contains("root does not follow"), "{refusal}");
    assert_eq!(
        fs::read_dir(&private)?.count(),
        1,
        "root has created a file behind the link"
    );
    Ok(())
}

fn no_port_is_free_during_an_upgrade_or_a_reload(sandbox: Sandbox) -> Outcome {
    let file = |access: &str| {
        format!("{DEFAULT_CONFIG}\n[admin]\nnode_port = 7782\nnode_access = '{access}'\n")
    };
    let cluster = Cluster::of(cluster::with_file(sandbox, file("read")).nodes(1))?;
    let ha1 = cluster.node("ha1")?;
    // A socket that keeps its inode was never closed. The beacons' port is open to all users
    // anyway.
    let sockets = || -> Result<BTreeSet<String>, Box<dyn std::error::Error>> {
        let listing = ha1.machine().command("ss").arg("-Hltune").succeed()?;
        let own = listing.lines().filter(|line| {
            [":80 ", ":7780 ", ":7782 ", "127.0.0.1:7781 "]
                .iter()
                .any(|port| line.contains(port))
        });
        Ok(own
            .filter_map(|line| line.split(' ').find(|word| word.starts_with("ino:")))
            .map(str::to_owned)
            .collect())
    };
    let before = sockets()?;
    assert!(before.len() >= 4, "{before:?}");
    for (command, access) in [
        ("upgrade", "read"),
        ("reload", "metrics"),
        ("upgrade", "read"),
    ] {
        fs::write(ha1.config(), file(access))?;
        ha1.command().arg(command).succeed()?;
        assert_eq!(sockets()?, before, "{command}");
    }
    let address = format!("{}:7782", ha1.machine().address());
    ha1.command()
        .args(["events", "--admin", &address])
        .succeed()?;
    Ok(())
}

fn a_node_stops_and_continues_with_its_launcher(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let launcher = cluster.node("ha1")?.launcher()?;
    cluster.moves_within(cluster::HANG, "ha2", |_| {
        kill_process(launcher, Signal::STOP).expect("it runs");
        Ok(())
    })?;
    kill_process(launcher, Signal::CONT)?;
    Ok(cluster.await_home()?)
}

fn a_killed_daemon_is_replaced(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let launcher = ha1.launcher()?;
    let daemon = ha1.daemon()?;
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.crash())?;
    cluster.wait_for("another daemon", || {
        ha1.daemon().is_ok_and(|other| other != daemon)
    })?;
    cluster.wait_for("it to be ready", || is_ready(ha1))?;
    assert_eq!(ha1.launcher()?, launcher);
    Ok(cluster.await_home()?)
}
