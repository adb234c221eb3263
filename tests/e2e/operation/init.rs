//! `chinthe init`: from one command on each node to a cluster that serves.

use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use chinthe_lab::{Node, Sandbox};
use chinthe_privileged::launcher::privileges::User;

use crate::support::cluster::{self, WAIT_TIMEOUT, has_vip};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(the_same_command_on_each_node_gives_a_cluster_with_one_secret),
    test_fn!(a_wrong_argument_is_named_and_no_file_is_written).long(),
    test_fn!(the_first_node_uses_a_given_secret_and_keeps_no_other_one).long(),
    test_fn!(ports_without_backends_are_checked_and_looked_for_in_the_firewall).long(),
];

const ARGUMENTS: &str = "--vip 192.168.56.69 --node ha1=192.168.56.21 --node ha2=192.168.56.22 --listen 80 \
                         --backend 192.168.56.11 --backend 192.168.56.12:80";

/// The files that `init` writes: configuration and secret. Their directory doesn't exist before.
fn files(node: &Node) -> [PathBuf; 2] {
    ["chinthe.toml", "secret"].map(|name| {
        node.config()
            .with_file_name(format!("init-{}/{name}", node.name()))
    })
}

fn init(node: &Node, arguments: &str) -> Command {
    let [config, secret] = files(node);
    let mut command = node.command();
    command
        .arg("init")
        .args(arguments.split(' '))
        .arg("--config")
        .arg(config)
        .env("CHINTHE_SECRET_FILE", secret);
    command
}

fn the_same_command_on_each_node_gives_a_cluster_with_one_secret(sandbox: Sandbox) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .without_daemons()
        .start()?;
    let ha1 = lab.node("ha1")?;
    let ha2 = lab.node("ha2")?;
    let [config, secret] = files(ha1);
    let nft = |rules: &str| ha2.machine().command("nft").arg(rules).succeed();
    nft("table inet fresh { chain input { type filter hook input priority 0; policy drop; }; }")?;
    let printed = init(ha1, ARGUMENTS).succeed()?;
    nft("delete table inet fresh")?;
    let about_ha2 = printed.lines().find(|line| line.contains("node `ha2`"));
    assert!(
        about_ha2.is_some_and(|line| line.starts_with("note ")),
        "{printed}"
    );
    assert!(
        printed.contains("192.168.56.69 is in the network of `eth1`"),
        "{printed}"
    );
    assert!(
        printed.contains(&format!("\n  sudo chinthe init {ARGUMENTS} ")),
        "{printed}"
    );
    assert!(!printed.contains(fs::read_to_string(&secret)?.trim()));
    assert_eq!(fs::metadata(&secret)?.permissions().mode() & 0o777, 0o600);
    let file = fs::metadata(&config)?;
    assert_eq!(
        file.mode() & 0o777,
        if file.gid() == 0 { 0o600 } else { 0o640 }
    );
    let nobody = nix::unistd::User::from_name("nobody")?.map(|user| user.uid.as_raw());
    assert_ne!(Some(fs::metadata(&secret)?.uid()), nobody);

    init(ha2, ARGUMENTS).stdin(File::open(&secret)?).succeed()?;
    assert!(
        init(ha1, "--vip 192.168.56.70 --node a=192.168.56.21")
            .exit_with(&[1])?
            .contains("exists already")
    );
    for (first, second) in files(ha1).iter().zip(files(ha2)) {
        assert_eq!(fs::read(first)?, fs::read(second)?);
    }

    // The file has neither `seeds` nor `interface`.
    for node in [ha1, ha2] {
        fs::copy(&config, node.config())?;
        node.start()?;
    }
    let is_healthy = |node: &Node| node.command().arg("status").succeed().is_ok();
    lab.wait_for("the admin socket", WAIT_TIMEOUT, || cluster::is_ready(ha1))?;
    let socket = fs::metadata(ha1.machine().run_directory().join("admin.sock"))?;
    assert_ne!(Some(socket.uid()), nobody);
    let runs_as_nobody = User::find(None)?.name() == Some("nobody");
    assert!(
        !runs_as_nobody || printed.contains("useradd --system"),
        "{printed}"
    );
    lab.wait_for("ha1 to hold the VIP", WAIT_TIMEOUT, || {
        has_vip(ha1.machine()) && is_healthy(ha1) && is_healthy(ha2)
    })?;
    // A new daemon finds the interface, too, although the VIP is on it now.
    ha1.command().arg("upgrade").succeed()?;
    assert_eq!(ha1.status()?["vips"][0]["interface"], "eth1");
    ha1.power_off()?;
    Ok(lab.wait_for("ha2 to hold the VIP", WAIT_TIMEOUT, || {
        has_vip(ha2.machine())
    })?)
}

fn a_wrong_argument_is_named_and_no_file_is_written(sandbox: Sandbox) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .without_daemons()
        .start()?;
    let ha2 = lab.node("ha2")?;
    for (right, wrong, expected) in [
        ("56.69", "56.699", "`192.168.56.699`"),
        ("56.69", "56.21", "it is the own address of node `ha1`"),
        ("56.69", "57.69", "eth1\nhint: `--interface NAME` sets it"),
        ("56.22", "56.23", "exactly one `--node`"),
        ("--listen 80", "--listen http", "no valid port"),
        ("56.12:80", "56.12:0", "`service.backend.address`"),
        ("", "", "standard input has no secret"),
    ] {
        let errors = init(ha2, &ARGUMENTS.replacen(right, wrong, 1))
            .stdin(File::open("/dev/null")?)
            .exit_with(&[1])?;
        assert!(errors.contains(expected), "{errors}");
        assert!(!files(ha2).iter().any(|file| file.exists()), "{errors}");
    }
    Ok(())
}

fn the_first_node_uses_a_given_secret_and_keeps_no_other_one(sandbox: Sandbox) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .without_daemons()
        .start()?;
    let ha1 = lab.node("ha1")?;
    let [config, secret] = files(ha1);
    let given = lab.logs().join("given");
    fs::write(&given, "a".repeat(40) + "\n")?;
    init(ha1, &format!("{ARGUMENTS} --listen 443").replace(":80", ""))
        .stdin(File::open(&given)?)
        .succeed()?;
    assert_eq!(fs::read(&secret)?, fs::read(&given)?);
    assert!(fs::read_to_string(&config)?.contains("keep_port = true"));

    fs::remove_file(&config)?;
    fs::write(&given, "b".repeat(40))?;
    let errors = init(ha1, ARGUMENTS)
        .stdin(File::open(&given)?)
        .exit_with(&[1])?;
    assert!(
        errors.contains("has another secret than standard input") && !config.exists(),
        "{errors}"
    );
    Ok(())
}

fn ports_without_backends_are_checked_and_looked_for_in_the_firewall(sandbox: Sandbox) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .without_daemons()
        .start()?;
    let ha1 = lab.node("ha1")?;
    let rules = "table inet host { chain input { type filter hook input priority 0; policy drop; \
                 udp dport 7780 accept; tcp dport 8080 accept; }; }";
    ha1.machine().command("nft").arg(rules).succeed()?;
    let printed = init(
        ha1,
        "--vip 192.168.56.69 --node ha1=192.168.56.21 --listen 8080 --listen 8443",
    )
    .succeed()?;
    assert!(
        printed.contains("blocks 8443/tcp") && printed.contains("\nRepair the errors above"),
        "{printed}"
    );
    ha1.machine()
        .command("nft")
        .arg("delete table inet host")
        .succeed()?;

    let [config, _] = files(ha1);
    assert!(fs::read_to_string(&config)?.contains("\n# local_ports = [8080, 8443]\n"));
    fs::copy(config, ha1.config())?;
    let listen = |port| {
        ha1.machine()
            .namespace()
            .within(|| TcpListener::bind(("0.0.0.0", port)))
    };
    let (_first, second) = (listen(8080)?, listen(8443)?);
    ha1.start()?;
    lab.wait_for("ha1 to hold the VIP", WAIT_TIMEOUT, || {
        has_vip(ha1.machine())
    })?;
    drop(second);
    // Three checks at the default interval would take at least 4 s.
    let limit = Duration::from_millis(3500);
    Ok(lab.wait_for("ha1 to give it up", limit, || !has_vip(ha1.machine()))?)
}
