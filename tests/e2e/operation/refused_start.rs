//! A start with a file that has mistakes, or that a reload has refused.

use std::error::Error;
use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt, chown};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::time::Instant;

use chinthe_lab::{Lab, Node, Sandbox};
use rustix::process::{Gid, Uid};
use rustix::thread::{
    CapabilitySet, CapabilitySets, configure_capability_in_ambient_set, set_capabilities,
    set_keep_capabilities, set_thread_groups, set_thread_res_gid, set_thread_res_uid,
};

use crate::security::privileges::fields;
use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG, WAIT_TIMEOUT, is_ready};
use crate::support::echo::listen_on;
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::problems::{await_problem, problems};
use crate::support::program::Program;
use crate::support::reload::{answers, change, digest, force, ready, reload};

pub(super) const TESTS: &[Test] = &[
    test_fn!(no_node_starts_with_a_refused_file_until_it_is_forced),
    test_fn!(a_file_with_mistakes_or_a_taken_port_keeps_no_node_down).long(),
    test_fn!(without_a_safe_copy_a_start_applies_the_refused_file_and_reports_it).long(),
    test_fn!(with_the_one_user_of_the_unit_the_copy_works_and_the_daemon_cannot_forge_it).long(),
];

const REMOVAL: &str = "the file removes 192.168.56.69:80/tcp";
const UNIT_USER: u32 = 65_533;

/// Replaces the copy by one with another file, and seals it as the launcher does. The last argument gets
/// the result.
const FORGERY: &str = r"
import glob, hashlib, os, sys
directory, result = sys.argv[1:]
[path] = [one for one in glob.glob(directory + '/accepted-*') if '.' not in os.path.basename(one)]
content = open(path, 'rb').read().replace(b'0.0.0.0:80', b'0.0.0.0:22')
open(path, 'wb').write(content)
name, seal = 'user.chinthe.' + os.path.basename(path), hashlib.sha256(content).digest()
outcomes = []
for target, follow in [(directory, True), (directory, False), (os.open(directory, os.O_RDONLY), True)]:
    try:
        os.setxattr(target, name, seal, follow_symlinks=follow)
        outcomes.append('sealed')
    except OSError:
        outcomes.append('refused')
open(result, 'w').write(' '.join(outcomes))
";

fn wrong_port() -> String {
    DEFAULT_CONFIG.with("service.0.listen.0", "0.0.0.0:8")
}

fn restart(lab: &Lab, node: &Node) -> Outcome {
    node.terminate()?;
    node.start()?;
    Ok(lab.wait_for("the node to be ready", WAIT_TIMEOUT, || is_ready(node))?)
}

fn copy_of(node: &Node) -> Option<PathBuf> {
    let entries = fs::read_dir(node.machine().state_directory()).ok()?;
    let mut entries = entries.flatten();
    let copy = entries.find(|entry| entry.file_name().to_string_lossy().starts_with("accepted-"));
    copy.map(|entry| entry.path())
        .filter(|path| path.extension().is_none())
}

/// Waits for the node's copy. Returns false if the sandbox's file system can't have a safe one.
fn has_safe_copy(lab: &Lab, node: &Node) -> Result<bool, Box<dyn Error>> {
    lab.wait_for("the copy", WAIT_TIMEOUT, || copy_of(node).is_some())?;
    let (directory, flags) = (
        node.machine().state_directory(),
        rustix::fs::XattrFlags::empty(),
    );
    let result = rustix::fs::setxattr(directory, "user.test", b"", flags);
    if let Err(error) = result {
        println!("skipped: the sandbox has no extended attributes: {error}");
    }
    Ok(result.is_ok())
}

fn no_node_starts_with_a_refused_file_until_it_is_forced(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    ready(&cluster)?;
    let (lab, ha1, ha2) = (&cluster.lab, cluster.node("ha1")?, cluster.node("ha2")?);
    if !has_safe_copy(lab, ha1)? {
        return Ok(());
    }
    answers(&cluster, Instant::now(), 1)?;
    let accepted = digest(ha1)?;
    // A tool copies the file to all nodes, and gives up after the first reload.
    for node in lab.nodes() {
        fs::write(node.config(), wrong_port())?;
    }
    assert_eq!(reload(ha1)?.0, Some(1));
    fs::write(ha2.config(), wrong_port() + "# written again\n")?;
    for node in [ha2, ha1] {
        restart(lab, node)?;
        assert_eq!(digest(node)?, accepted);
        await_problem(lab, node.name(), "reload_refused", &[REMOVAL])?;
    }
    cluster.await_home()?;
    answers(&cluster, Instant::now(), 1)?;

    ha1.command()
        .args(["reload", "--cluster", "--force"])
        .succeed()?;
    let forced = digest(ha2)?;
    assert_ne!(forced, accepted);
    restart(lab, ha2)?;
    assert_eq!(digest(ha2)?, forced);
    Ok(lab.wait_for("the end of the refusal", WAIT_TIMEOUT, || {
        problems(ha2).is_ok_and(|found| found.iter().all(|(kind, _)| kind != "reload_refused"))
    })?)
}

fn a_file_with_mistakes_or_a_taken_port_keeps_no_node_down(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(cluster::default_cluster(sandbox).nodes(1))?;
    let (lab, ha1) = (&cluster.lab, cluster.node("ha1")?);
    if !has_safe_copy(lab, ha1)? {
        return Ok(());
    }
    change(
        ha1,
        &DEFAULT_CONFIG.with_options("service.0", "max_connections = 77"),
    )?;
    let accepted = digest(ha1)?;
    fs::write(
        ha1.config(),
        format!("no_such_option = 1\n{DEFAULT_CONFIG}"),
    )?;
    restart(lab, ha1)?;
    assert_eq!(digest(ha1)?, accepted);
    await_problem(lab, "ha1", "reload_refused", &["no_such_option"])?;

    let taken: TcpListener = listen_on(ha1.machine(), "0.0.0.0:81")?;
    fs::write(
        ha1.config(),
        DEFAULT_CONFIG.replace("0.0.0.0:80\"", "0.0.0.0:80\", \"0.0.0.0:81\""),
    )?;
    assert_eq!(reload(ha1)?.0, Some(1));
    restart(lab, ha1)?;
    assert_eq!(digest(ha1)?, accepted);
    await_problem(lab, "ha1", "reload_refused", &["is in use"])?;
    // This refusal has not demanded `--force`, so a start that can apply the file does.
    drop(taken);
    restart(lab, ha1)?;
    assert_ne!(digest(ha1)?, accepted);
    Ok(())
}

fn without_a_safe_copy_a_start_applies_the_refused_file_and_reports_it(
    sandbox: Sandbox,
) -> Outcome {
    let builder = cluster::default_cluster(sandbox).nodes(1);
    let lab = builder.without_daemons().start()?;
    let ha1 = lab.node("ha1")?;
    // ramfs has no extended attributes.
    let script = "mkdir -p $STATE_DIRECTORY; mount -t ramfs none $STATE_DIRECTORY";
    ha1.machine()
        .command("sh")
        .args(["-ec", script])
        .succeed()?;
    ha1.start()?;
    let cluster = Cluster::watch(lab)?;
    let (lab, ha1) = (&cluster.lab, cluster.node("ha1")?);
    answers(&cluster, Instant::now(), 1)?;
    let accepted = digest(ha1)?;
    fs::write(ha1.config(), wrong_port())?;
    assert_eq!(reload(ha1)?.0, Some(1));
    for _ in 0..2 {
        restart(lab, ha1)?;
        assert_ne!(digest(ha1)?, accepted);
        await_problem(lab, "ha1", "reload_refused", &["no safe copy", REMOVAL])?;
    }
    force(ha1, &wrong_port())?;
    assert!(
        problems(ha1)?
            .iter()
            .all(|(kind, _)| kind != "reload_refused")
    );
    Ok(())
}

/// Starts the node as the systemd unit does: with one user, and with ambient capabilities.
#[allow(unsafe_code)]
fn start_as_unit(node: &Node) -> Outcome {
    let ambient = [
        CapabilitySet::NET_ADMIN,
        CapabilitySet::NET_RAW,
        CapabilitySet::NET_BIND_SERVICE,
    ];
    let become_user = move || -> std::io::Result<()> {
        let (user, group) = (Uid::from_raw(UNIT_USER), Gid::from_raw(UNIT_USER));
        set_keep_capabilities(true)?;
        set_thread_groups(&[])?;
        set_thread_res_gid(group, group, group)?;
        set_thread_res_uid(user, user, user)?;
        let inheritable = CapabilitySet::from_iter(ambient);
        // The binary may be in a closed directory. This capability ends with the `exec`.
        let effective = inheritable | CapabilitySet::DAC_OVERRIDE;
        set_capabilities(
            None,
            CapabilitySets {
                effective,
                permitted: effective,
                inheritable,
            },
        )?;
        for capability in ambient {
            configure_capability_in_ambient_set(capability, true)?;
        }
        Ok(())
    };
    Ok(node.start_with(|command| {
        command
            .args(["run", "--node", "ha1", "--config"])
            .arg(node.config());
        // SAFETY: between fork and exec there are only system calls, and nothing is allocated or locked.
        unsafe { command.pre_exec(become_user) };
    })?)
}

fn with_the_one_user_of_the_unit_the_copy_works_and_the_daemon_cannot_forge_it(
    sandbox: Sandbox,
) -> Outcome {
    if sandbox.user_namespace() {
        println!("skipped: a user namespace has no other user");
        return Ok(());
    }
    if !is_installed("python3", "python3") {
        return Ok(());
    }
    let builder = cluster::default_cluster(sandbox).nodes(1);
    let lab = builder.without_daemons().start()?;
    let ha1 = lab.node("ha1")?;
    let state = ha1.machine().state_directory();
    let (order, result) = (state.join("order"), state.join("result"));
    let script = format!("install -d -m 700 -o {UNIT_USER} $STATE_DIRECTORY /run/chinthe");
    ha1.machine()
        .command("sh")
        .args(["-ec", &script])
        .succeed()?;
    chown(ha1.secret(), Some(UNIT_USER), None)?;
    // A command of a check has all rights of the daemon, and so stands for an attacker.
    let file = format!(
        "{DEFAULT_CONFIG}[[check]]\nname = 'attacker'\ninterval = '200ms'\ntimeout = '20s'\n\
         command = ['sh', '-c', 'cd {0}; if mv order taken; then python3 taken {0} result; fi']\n",
        state.display()
    );
    fs::write(ha1.config(), &file)?;
    let start = || -> Outcome {
        start_as_unit(ha1)?;
        Ok(lab.wait_for("the node to be ready", WAIT_TIMEOUT, || is_ready(ha1))?)
    };
    start()?;
    if !has_safe_copy(&lab, ha1)? {
        return Ok(());
    }
    assert_eq!(
        fields(ha1.launcher()?, "Uid")?[0],
        fields(ha1.daemon()?, "Uid")?[0]
    );
    let accepted = digest(ha1)?;
    let copy = copy_of(ha1).ok_or("no copy")?;
    let metadata = copy.metadata()?;
    assert_eq!(
        (metadata.uid(), metadata.mode() & 0o777),
        (UNIT_USER, 0o600)
    );

    fs::write(ha1.config(), "a mistake")?;
    ha1.terminate()?;
    start()?;
    assert_eq!(digest(ha1)?, accepted);

    fs::write(&result, FORGERY)?;
    fs::set_permissions(&result, std::os::unix::fs::PermissionsExt::from_mode(0o644))?;
    fs::rename(&result, order)?;
    lab.wait_for("the attempt", WAIT_TIMEOUT, || {
        fs::read(&result).is_ok_and(|text| !text.is_empty())
    })?;
    assert_eq!(fs::read_to_string(&result)?, "refused refused refused");
    assert!(fs::read_to_string(&copy)?.contains("0.0.0.0:22"));
    ha1.terminate()?;
    start_as_unit(ha1)?;
    assert_eq!(ha1.wait_exit(WAIT_TIMEOUT)?.code(), Some(1));

    // The same script succeeds without the daemon's filter, so only that has stopped it.
    let mut unconfined = ha1.machine().command("python3");
    unconfined
        .args(["-c", FORGERY])
        .args([&state, &result])
        .succeed()?;
    start()?;
    assert_ne!(digest(ha1)?, accepted);
    Ok(())
}
