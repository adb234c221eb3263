//! The features that old kernels lack. Each test has an expectation for a kernel with the feature,
//! and one for a kernel without it.

use std::error::Error;
use std::net::TcpStream;
use std::process::Command;

use chinthe_lab::{ConfigSource, SESSIONS_PORT, Sandbox};
use rustix::process::{Signal, geteuid, kill_process};

use crate::support::cluster::{self, CHINTHE, Cluster, VIP, WAIT_TIMEOUT};
use crate::support::firewall::{await_table, nft};
use crate::support::forwarded;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::host;
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(doctor_and_the_log_name_exactly_the_features_that_the_kernel_lacks),
    test_fn!(a_forwarded_connection_continues_after_a_flush_of_the_ruleset_if_tables_have_owners)
        .long(),
    test_fn!(outside the_script_survive_keeps_all_connections_and_names_a_missing_fence).long(),
    test_fn!(outside without_root_the_script_scale_names_what_the_kernel_forbids).long(),
];

const EGRESS_HOOK: &str =
    "table netdev t { chain c { type filter hook egress device lo priority 0; }; }";
const TABLE_OWNER: &str = "table inet t { flags owner; }";
const RING: &str = "table ip t { chain c { tcp dport 1 socket transparent 1 tproxy to :1; fib daddr type local ip ttl set 9 dup to 192.0.2.1; }; }";

/// Whether the kernel accepts these rules from nft(8), in a network namespace of their own.
fn accepts(rules: &str) -> Result<bool, Box<dyn Error>> {
    let mut nft = Command::new("unshare");
    // A user namespace can change the answer, so root gets none, as in a lab.
    nft.args((!geteuid().is_root()).then_some("--map-root-user"));
    nft.args(["--net", "nft", "--check", rules]);
    Ok(nft.exit_with(&[0, 1])?.is_empty())
}

fn doctor_and_the_log_name_exactly_the_features_that_the_kernel_lacks(sandbox: Sandbox) -> Outcome {
    if !is_installed("nft", "nftables") {
        return Ok(());
    }
    let lab = cluster::default_cluster(sandbox)
        .nodes(1)
        .config(ConfigSource::Kernel)
        .start()?;
    let ha1 = lab.node("ha1")?;
    lab.wait_for("the start", WAIT_TIMEOUT, || {
        ha1.log_text().contains("node.started")
    })?;
    let mut doctor = ha1.command();
    doctor
        .args(["doctor", "--node", "ha1", "--config"])
        .arg(ha1.config());
    let doctor = doctor.exit_with(&[0, 1])?;
    let log = ha1.log_text();
    for (feature, is_present, cost) in [
        ("the egress hook", accepts(EGRESS_HOOK)?, "no fence"),
        (
            "nftables tables with an owner",
            accepts(TABLE_OWNER)?,
            "`nft flush ruleset`",
        ),
        (
            "the nftables expressions",
            accepts(RING)?,
            "a planned move ends",
        ),
    ] {
        assert_eq!(
            doctor.contains(&format!("the kernel has {feature}")),
            is_present,
            "{feature}:\n{doctor}"
        );
        for text in [&doctor, &log] {
            let lack = text
                .lines()
                .find(|line| line.contains(&format!("the kernel lacks {feature}")));
            assert_eq!(
                lack.map(|line| line.contains(cost)),
                (!is_present).then_some(true),
                "{feature}:\n{text}"
            );
        }
    }
    Ok(())
}

/// One node, and a connection that its kernel forwards to a server that echoes.
fn connect(sandbox: Sandbox) -> Result<(Cluster, TcpStream), Box<dyn Error>> {
    let mut cluster = Cluster::of(
        cluster::default_cluster(sandbox)
            .nodes(1)
            .config(ConfigSource::Kernel),
    )?;
    cluster.parts.client.finish();
    let stream = forwarded::connect(&cluster.lab, (VIP, SESSIONS_PORT).into())?;
    Ok((cluster, stream))
}

fn a_forwarded_connection_continues_after_a_flush_of_the_ruleset_if_tables_have_owners(
    sandbox: Sandbox,
) -> Outcome {
    if !is_installed("nft", "nftables") {
        return Ok(());
    }
    let (cluster, stream) = connect(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    // A stopped forwarder can't install its rules again.
    kill_process(ha1.forwarder()?, Signal::STOP)?;
    nft(ha1.machine(), &["flush", "ruleset"])?;
    host::load_firewall(ha1)?;
    let result = forwarded::query(&stream);
    assert_eq!(result.is_ok(), accepts(TABLE_OWNER)?, "{result:?}");
    kill_process(ha1.forwarder()?, Signal::CONT)?;
    await_table(&cluster, ha1, "inet chinthe\n")
}

fn the_script_survive_keeps_all_connections_and_names_a_missing_fence() -> Outcome {
    if !is_installed("nft", "nftables") {
        return Ok(());
    }
    let printed = Command::new(CHINTHE)
        .args(["lab", "--script", "survive"])
        .succeed()?;
    assert!(
        printed.contains("survive: 50 of 50 open connections continued"),
        "{printed}"
    );
    assert_eq!(
        printed.contains("has no fence"),
        !accepts(EGRESS_HOOK)?,
        "{printed}"
    );
    Ok(())
}

fn without_root_the_script_scale_names_what_the_kernel_forbids() -> Outcome {
    if !is_installed("nft", "nftables") {
        return Ok(());
    }
    let mut nft = Command::new("unshare");
    nft.args(["--map-root-user", "--net", "nft", "--check", RING])
        .env("LC_ALL", "C");
    if !nft
        .exit_with(&[0, 1])?
        .contains("Could not process rule: Operation not permitted")
    {
        println!(
            "skipped: this kernel doesn't forbid rules that rewrite packets in a user namespace"
        );
        return Ok(());
    }
    let mut lab = Command::new("unshare");
    lab.args([
        "--map-user=1000",
        "--map-group=1000",
        CHINTHE,
        "lab",
        "--script",
        "scale",
    ]);
    let printed = lab.exit_with(&[1])?;
    assert!(
        printed.contains("forbids them without root\nhint: run the lab with sudo"),
        "{printed}"
    );
    Ok(())
}
