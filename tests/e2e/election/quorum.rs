//! `quorum = "majority"` with three nodes: never two holders, and none without a majority.

use std::time::{Duration, Instant};

use chinthe_lab::{Lab, LabError, Sandbox, holds_within};

use crate::support::cluster::{
    self, BELOW_HANG_TIMEOUT, Cluster, LEASE, LONG_HANG_TIMEOUT, SEED, WAIT_TIMEOUT, file, has_vip,
    holder,
};
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::problems::problems;
use crate::support::program::Program;
use crate::support::reload;

pub(super) const TESTS: &[Test] = &[
    test_fn!(each_failure_of_the_holder_moves_the_vip_once).long(),
    test_fn!(a_holder_that_is_cut_off_releases_the_vip_before_another_takes_it),
    test_fn!(without_a_majority_no_node_holds_the_vip_and_the_status_reports_it),
    test_fn!(a_witness_votes_and_holds_nothing),
    test_fn!(the_first_line_on_a_witness_names_a_service_that_is_down).long(),
    test_fn!(a_daemon_killed_with_its_guard_is_waited_for).long(),
    test_fn!(reloads_to_another_hang_timeout_move_no_vip).heavy(),
];

/// The configuration of three nodes with a majority.
const MAJORITY: &str = r#"quorum = "majority"
nodes = { ha1 = "192.168.56.21", ha2 = "192.168.56.22", ha3 = "192.168.56.23" }
"#;

fn start(sandbox: Sandbox, more: &str) -> Result<Cluster, LabError> {
    let seeds = [SEED, "192.168.56.22", "192.168.56.23"];
    let text = file(&seeds, "500ms", &format!("{MAJORITY}{more}"));
    Cluster::of(cluster::with_file(sandbox, text).nodes(3))
}

/// Drops all unicast packets between ha1 and the other nodes, or restores them.
fn cut_ha1_off(lab: &Lab, cut: bool) -> Result<(), LabError> {
    for other in ["ha2", "ha3"] {
        for (from, to) in [("ha1", other), (other, "ha1")] {
            if cut {
                lab.cut(from, to)?;
            } else {
                lab.heal(from, to)?;
            }
        }
    }
    Ok(())
}

fn each_failure_of_the_holder_moves_the_vip_once(sandbox: Sandbox) -> Outcome {
    // Only after a power-off do the others wait until their grants have expired.
    let cluster = start(
        sandbox,
        &format!("hang_timeout = '{}s'\n", LONG_HANG_TIMEOUT.as_secs()),
    )?;
    let status = cluster.node("ha1")?.status()?;
    assert_eq!(status["quorum"], "majority", "{status}");
    assert_eq!(status["majority"]["needed"], 2, "{status}");
    let granted = status["vips"][0]["grants"]["granted_by"]
        .as_array()
        .map_or(0, Vec::len);
    assert!(granted >= 2, "{status}");
    cluster.moves_within(BELOW_HANG_TIMEOUT, "ha2", |lab| {
        lab.node("ha1")?.terminate()
    })?;
    cluster.moves_within(BELOW_HANG_TIMEOUT, "ha1", |lab| lab.node("ha1")?.start())?;
    cluster.await_home()?;
    cluster.moves_within(BELOW_HANG_TIMEOUT, "ha2", |lab| {
        lab.node("ha1")?.kill9_daemon()
    })?;
    cluster.moves_within(BELOW_HANG_TIMEOUT, "ha1", |lab| lab.node("ha1")?.start())?;
    cluster.await_home()?;
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.power_off())?;
    cluster.assert_one_answerer();
    Ok(())
}

fn a_holder_that_is_cut_off_releases_the_vip_before_another_takes_it(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox, "")?;
    let ha1 = cluster.node("ha1")?;
    cluster.moves_to("ha2", |lab| cut_ha1_off(lab, true))?;
    cluster::assert_released(&cluster.lab, ha1.machine())?;
    cluster.wait_for("ha1 to say why", || {
        ha1.log_text()
            .contains("from=\"active\" to=\"backup\" cause=\"no_majority\"")
    })?;
    // Beacons still arrive, so ha1 knows the holder, but it gets no grants.
    cluster.wait_for("ha1 to say that it doesn't hold it", || {
        holder(ha1).is_none_or(|name| name != "ha1")
            && ha1
                .metric("chinthe_vip_grants{vip=\"vi_1\"}")
                .is_ok_and(|grants| grants < Some(2.0))
    })?;
    cluster.moves_to("ha1", |lab| cut_ha1_off(lab, false))?;
    cluster.assert_one_answerer();
    Ok(())
}

fn without_a_majority_no_node_holds_the_vip_and_the_status_reports_it(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox, "")?;
    let ha1 = cluster.node("ha1")?;
    cluster.node("ha2")?.power_off()?;
    cluster.await_holder("ha1", WAIT_TIMEOUT)?;
    cluster.node("ha3")?.power_off()?;
    cluster.wait_for("the last node to let go", || !has_vip(ha1.machine()))?;
    cluster.wait_for("status to say so", || {
        let output = ha1.command().arg("status").exit_with(&[3]);
        output.is_ok_and(|text| {
            text.contains(
                "degraded: no majority: 1 of 3 nodes are present, 2 are needed to hold a VIP",
            ) && text.contains("  also: no node holds `vi_1`")
        })
    })?;
    assert_eq!(
        ha1.metric("chinthe_quorum_nodes{kind=\"present\"}")?,
        Some(1.0)
    );
    assert_eq!(
        ha1.metric("chinthe_quorum_nodes{kind=\"needed\"}")?,
        Some(2.0)
    );
    assert!(!has_vip(ha1.machine()), "it stays so");
    cluster.node("ha3")?.power_on()?;
    cluster.await_holder("ha1", WAIT_TIMEOUT)?;
    assert_eq!(ha1.metric("chinthe_vip_grants{vip=\"vi_1\"}")?, Some(2.0));
    cluster.assert_one_answerer();
    Ok(())
}

fn a_witness_votes_and_holds_nothing(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox, "witness = [\"ha3\"]\n")?;
    let ha1 = cluster.node("ha1")?;
    let ha3 = cluster.node("ha3")?;
    let status = ha3.status()?;
    assert_eq!(status["vips"][0]["state"], "initialize", "{status}");
    assert_eq!(status["services"], serde_json::json!([]), "{status}");
    assert_eq!(status["members"][2]["witness"], true, "{status}");
    // A fault of the gateway would be proven after 2.5 s.
    let has_problem =
        || problems(ha3).is_ok_and(|found| found.iter().any(|(kind, _)| kind == "path_fails"));
    assert!(
        !holds_within(Duration::from_secs(4), has_problem),
        "{:?}",
        problems(ha3)
    );
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.power_off())?;
    let ha2 = cluster.node("ha2")?;
    let status = ha2.status()?;
    assert_eq!(
        status["vips"][0]["grants"]["granted_by"],
        serde_json::json!(["ha2", "ha3"]),
        "{status}"
    );
    ha2.power_off()?;
    cluster.wait_for("the witness to be alone", || {
        ha3.status()
            .is_ok_and(|status| status["majority"]["present"] == 1)
    })?;
    assert!(!has_vip(ha3.machine()));
    ha1.power_on()?;
    cluster.await_holder("ha1", WAIT_TIMEOUT)?;
    cluster.assert_one_answerer();
    Ok(())
}

fn the_first_line_on_a_witness_names_a_service_that_is_down(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox, "witness = [\"ha3\"]\n")?;
    let ha3 = cluster.node("ha3")?;
    for name in ["web1", "web2"] {
        cluster.lab.web(name)?.stop()?;
    }
    cluster.wait_for("the witness to name the outage", || {
        let printed = ha3.command().arg("status").exit_with(&[3]);
        printed.is_ok_and(|text| text.starts_with("`myweb` is down: there is no usable backend."))
    })?;
    Ok(())
}

fn a_daemon_killed_with_its_guard_is_waited_for(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox, "")?;
    cluster.moves_within(LEASE + Duration::from_secs(1), "ha2", |lab| {
        lab.node("ha1")?.kill9_both()
    })?;
    cluster.assert_one_answerer();
    Ok(())
}

/// Holder and voters disagree about the length of a grant until all have reloaded.
fn reloads_to_another_hang_timeout_move_no_vip(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox, "hang_timeout = \"250ms\"\n")?;
    let ha1 = cluster.node("ha1")?;
    let original = reload::file(ha1)?;
    let term = reload::term(ha1)?;
    for order in [
        ["ha1", "ha2", "ha3"],
        ["ha3", "ha2", "ha1"],
        ["ha2", "ha1", "ha3"],
    ] {
        for timeout in ["10s", "250ms"] {
            for name in order {
                let since = Instant::now();
                reload::change(
                    cluster.node(name)?,
                    &original.with("cluster.hang_timeout", timeout),
                )?;
                reload::answers(&cluster, since, 40)?;
                assert_eq!(reload::term(ha1)?, term, "{timeout} on {name}");
            }
        }
    }
    cluster.assert_one_answerer();
    Ok(())
}
