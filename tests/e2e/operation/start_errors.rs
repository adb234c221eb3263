//! Errors at the start of `chinthe run`: a clear message with a hint, and no change of the host.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use chinthe_lab::{Lab, Sandbox};
use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set};

use crate::support::cluster::{self, DEFAULT_CONFIG, WAIT_TIMEOUT, has_vip};
use crate::support::edit::{Edit, toml};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_file_that_is_not_there).long(),
    test_fn!(an_unknown_key),
    test_fn!(a_duplicate_name).long(),
    test_fn!(a_secret_that_is_not_there_or_others_can_read_or_is_short).long(),
    test_fn!(a_missing_interface).long(),
    test_fn!(an_address_of_another_machine).long(),
    test_fn!(an_address_that_has_not_arrived_yet).long(),
    test_fn!(a_vip_that_was_left_behind_is_not_the_address_of_the_node).long(),
    test_fn!(a_port_in_use),
    test_fn!(no_permission_to_change_the_network).long(),
    test_fn!(a_second_daemon_on_one_machine).long(),
];

/// The exit status for a refused file.
const FILE: i32 = 1;
/// The exit status for a problem of the host.
const HOST: i32 = 2;

/// A lab without running daemons.
fn start(sandbox: Sandbox) -> Result<Lab, chinthe_lab::LabError> {
    cluster::default_cluster(sandbox)
        .nodes(1)
        .without_daemons()
        .start()
}

/// Runs `chinthe run` on ha1. It must end with `status` and an error with a hint that contains all
/// `words`, and must not change the machine.
fn assert_refused(
    lab: &Lab,
    status: i32,
    words: &[&str],
    arrange: impl FnOnce(&mut Command),
) -> Outcome {
    let ha1 = lab.node("ha1")?;
    let ends = ended(lab)?;
    ha1.start_with(|command| {
        command
            .args(["run", "--node", "ha1", "--config"])
            .arg(ha1.config());
        arrange(command);
    })?;
    let exit = ha1.wait_exit(WAIT_TIMEOUT)?;
    // The log ends when both daemon and guard have ended.
    lab.wait_for("all its processes to end", WAIT_TIMEOUT, || {
        ended(lab).is_ok_and(|now| now > ends)
    })?;
    let text = ha1.log_text();
    let said = text.rsplit("--- started\n").next().unwrap_or_default();
    assert_eq!(exit.code(), Some(status), "{said}");
    assert!(
        said.contains("error: ") && said.contains("hint: "),
        "{said}"
    );
    for word in words {
        assert!(said.contains(word), "{word:?} is missing in:\n{said}");
    }
    assert!(!said.contains("panicked"), "{said}");
    assert!(!has_vip(ha1.machine()), "{said}");
    assert!(
        !ha1.machine().run_directory().join("admin.sock").exists(),
        "{said}"
    );
    Ok(())
}

fn ended(lab: &Lab) -> Result<usize, chinthe_lab::LabError> {
    Ok(lab.node("ha1")?.log_text().matches("--- ended").count())
}

/// Changes the configuration of ha1.
fn rewrite(lab: &Lab, text: String) -> Outcome {
    Ok(fs::write(lab.node("ha1")?.config(), text)?)
}

fn a_file_that_is_not_there(sandbox: Sandbox) -> Outcome {
    let lab = start(sandbox)?;
    fs::remove_file(lab.node("ha1")?.config())?;
    assert_refused(&lab, FILE, &["ha1.toml", "doesn't exist"], |_| {})
}

fn an_unknown_key(sandbox: Sandbox) -> Outcome {
    let lab = start(sandbox)?;
    rewrite(
        &lab,
        DEFAULT_CONFIG.renamed("vip.0.interface", "interfaces"),
    )?;
    assert_refused(
        &lab,
        FILE,
        &["`interfaces`", "did you mean", "`interface`", ":15:"],
        |_| {},
    )
}

fn a_duplicate_name(sandbox: Sandbox) -> Outcome {
    let lab = start(sandbox)?;
    rewrite(
        &lab,
        DEFAULT_CONFIG.with("service.0.backend.1.name", "web1"),
    )?;
    assert_refused(&lab, FILE, &["web1"], |_| {})
}

fn a_secret_that_is_not_there_or_others_can_read_or_is_short(sandbox: Sandbox) -> Outcome {
    let lab = start(sandbox)?;
    let directory = lab
        .node("ha1")?
        .config()
        .parent()
        .map(Path::to_owned)
        .ok_or("it is in a directory")?;
    let secret = |name: &str, mode: u32, text: &str| -> io::Result<PathBuf> {
        let path = directory.join(name);
        let mut file = fs::OpenOptions::new()
            .create_new(true)
            .write(true)
            .mode(mode)
            .open(&path)?;
        io::Write::write_all(&mut file, text.as_bytes())?;
        Ok(path)
    };
    let subdirectory = directory.join("directory");
    fs::DirBuilder::new().mode(0o700).create(&subdirectory)?;
    let long = "0123456789abcdef0123456789abcdef";
    for (path, words) in [
        (directory.join("nowhere"), &["nowhere", "can't read"][..]),
        (subdirectory, &["directory", "can't read"]),
        (secret("open", 0o640, long)?, &["open", "640", "chmod 600"]),
        (
            secret("short", 0o600, "\n  0123456789abcdef0123456789abcde \n\n")?,
            &["short", "31 bytes", "32"],
        ),
    ] {
        assert_refused(&lab, HOST, words, |command| {
            command.env("CHINTHE_SECRET_FILE", &path);
        })?;
    }
    Ok(())
}

fn a_missing_interface(sandbox: Sandbox) -> Outcome {
    let lab = start(sandbox)?;
    rewrite(&lab, DEFAULT_CONFIG.with("vip.0.interface", "eth7"))?;
    assert_refused(&lab, HOST, &["`eth7`", "ip link"], |_| {})?;
    rewrite(
        &lab,
        DEFAULT_CONFIG.with("vip.0.interface", toml("{ ha2 = 'eth1' }")),
    )?;
    assert_refused(
        &lab,
        HOST,
        &["`vi_1` has no interface on node `ha1`"],
        |_| {},
    )
}

fn an_address_of_another_machine(sandbox: Sandbox) -> Outcome {
    let lab = start(sandbox)?;
    rewrite(
        &lab,
        DEFAULT_CONFIG.with("cluster.nodes.ha1", "192.168.56.99"),
    )?;
    assert_refused(
        &lab,
        HOST,
        &["192.168.56.99 is not an address of this machine", "--node"],
        |_| {},
    )
}

fn an_address_that_has_not_arrived_yet(sandbox: Sandbox) -> Outcome {
    let lab = start(sandbox)?;
    let ha1 = lab.node("ha1")?;
    ha1.machine().remove_address(ha1.machine().address())?;
    assert_refused(
        &lab,
        HOST,
        &["192.168.56.21 is not an address of this machine", "DHCP"],
        |_| {},
    )?;
    // Without `--node` the name and the address of the node follow from its addresses.
    let text = ha1
        .command()
        .args(["run", "--config"])
        .arg(ha1.config())
        .exit_with(&[HOST])?;
    assert!(
        text.contains("no address from which it reaches the other nodes")
            && text.contains("hint: ")
    );
    ha1.machine().add_address(ha1.machine().address(), 24)?;
    ha1.start()?;
    lab.wait_for("the VIP", WAIT_TIMEOUT, || has_vip(ha1.machine()))?;
    Ok(())
}

fn a_vip_that_was_left_behind_is_not_the_address_of_the_node(sandbox: Sandbox) -> Outcome {
    let lab = start(sandbox)?;
    let ha1 = lab.node("ha1")?;
    let machine = ha1.machine();
    let address = ha1.machine().address();
    // The VIP is the first address of its subnet, and the kernel prefers it as the source of
    // packets.
    machine.remove_address(address)?;
    machine.add_address(cluster::VIP, 24)?;
    machine.add_address(address, 24)?;
    ha1.start_with(|command| {
        command.args(["run", "--config"]).arg(ha1.config());
    })?;
    let started = format!(
        "node.started node=\"ha1\" version=\"{}\" cluster=\"myweb\" address=\"{address}\"",
        env!("CARGO_PKG_VERSION")
    );
    lab.wait_for("ha1 to start with its own address", WAIT_TIMEOUT, || {
        ha1.log_text().contains(&started)
    })?;
    Ok(())
}

fn a_port_in_use(sandbox: Sandbox) -> Outcome {
    let lab = start(sandbox)?;
    let machine = lab.machine("ha1")?;
    let tcp = |port| {
        machine
            .namespace()
            .within(move || TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)))
    };
    let udp = |port| {
        machine
            .namespace()
            .within(move || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)))
    };
    {
        let _taken = tcp(80)?;
        assert_refused(&lab, HOST, &["0.0.0.0:80 is in use", "ss -ltnp"], |_| {})?;
    }
    {
        let _taken = tcp(7781)?;
        assert_refused(
            &lab,
            HOST,
            &["port 7781 of 127.0.0.1 is in use", "admin.listen"],
            |_| {},
        )?;
    }
    for port in [7780, 7781] {
        let _taken = udp(port)?;
        assert_refused(&lab, HOST, &[&format!(":{port}"), "in use"], |_| {})?;
    }
    // With free ports the daemon starts.
    let ha1 = lab.node("ha1")?;
    ha1.start()?;
    lab.wait_for("an answer", WAIT_TIMEOUT, || ha1.status().is_ok())?;
    Ok(())
}

#[allow(unsafe_code)]
fn no_permission_to_change_the_network(sandbox: Sandbox) -> Outcome {
    let lab = start(sandbox)?;
    for lost in [CapabilitySet::NET_ADMIN, CapabilitySet::NET_RAW] {
        assert_refused(&lab, HOST, &["not permitted", "CAP_NET_ADMIN"], |command| {
            // SAFETY: between fork and exec there is one prctl(2) call, and nothing is allocated or
            // locked.
            unsafe { command.pre_exec(move || Ok(remove_capability_from_bounding_set(lost)?)) };
        })?;
    }
    Ok(())
}

fn a_second_daemon_on_one_machine(sandbox: Sandbox) -> Outcome {
    let lab = start(sandbox)?;
    let ha1 = lab.node("ha1")?;
    ha1.start()?;
    lab.wait_for("ha1 to hold the VIP", WAIT_TIMEOUT, || {
        has_vip(ha1.machine())
    })?;
    let said = ha1
        .command()
        .args(["run", "--node", "ha1", "--config"])
        .arg(ha1.config())
        .exit_with(&[HOST])?;
    assert!(said.contains("in use") && said.contains("hint: "), "{said}");
    assert!(has_vip(ha1.machine()), "the first one's address stays");
    assert_eq!(ha1.get("/active?vip=vi_1")?, "active\n", "and its socket");
    Ok(())
}
