//! Planned moves from a client's view, and everything that delays a failback.

use std::error::Error;
use std::time::{Duration, Instant};

use chinthe_lab::{Node, Sandbox, TARGET};

use crate::support::cluster::{self, Cluster, WAIT_TIMEOUT};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::reload::tell;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_command_returns_when_the_vip_has_moved_or_reports_why_it_cannot).long(),
    test_fn!(a_move_only_loses_requests_in_flight_and_can_be_ended),
    test_fn!(a_move_ends_after_its_time_or_if_the_node_cannot_hold_the_vip).long(),
    test_fn!(repeated_hand_backs_are_delayed_but_not_after_a_clean_restart).long(),
    test_fn!(a_wrong_name_in_a_move_changes_nothing).long(),
];

fn say(node: &Node, words: &[&str]) -> Result<(Option<i32>, String), Box<dyn Error>> {
    let output = node.command().args(words).output()?;
    Ok((
        output.status.code(),
        String::from_utf8([output.stdout, output.stderr].concat())?,
    ))
}

fn a_move_only_loses_requests_in_flight_and_can_be_ended(sandbox: Sandbox) -> Outcome {
    let mut cluster = cluster::start(sandbox)?;
    let (began, _) = cluster.moves_to("ha2", |lab| tell(lab, &["move", "vi_1", "ha2"]))?;
    let ha1 = cluster.node("ha1")?;
    assert!(
        ha1.log_text()
            .contains("from=\"active\" to=\"backup\" cause=\"moved\""),
        "{}",
        ha1.log_text()
    );
    let words = ha1.get("/api/v1/administration")?;
    assert!(
        words.contains("\"target\":{\"vip\":\"vi_1\"},\"holder\":\"ha2\""),
        "{words}"
    );
    cluster.parts.client.finish();
    cluster.assert_only_in_flight_failed(began);
    cluster.parts.client = cluster.lab.client(cluster::requests_to(TARGET))?;
    let (began, _) = cluster.moves_to("ha1", |lab| tell(lab, &["move", "vi_1", "--home"]))?;
    cluster.parts.client.finish();
    cluster.assert_only_in_flight_failed(began);
    cluster.assert_one_answerer();
    Ok(())
}

fn a_command_returns_when_the_vip_has_moved_or_reports_why_it_cannot(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(cluster::default_cluster(sandbox).nodes(3))?;
    // The commands run on a node that is neither the old nor the new holder.
    let ha3 = cluster.node("ha3")?;
    assert_eq!(
        say(ha3, &["drain", "--node", "ha3"])?,
        (
            Some(0),
            "node ha3: drain\nopen connections on ha3: 0\n".into()
        )
    );
    for (words, holder) in [
        (&["move", "vi_1", "ha2", "--for", "1h"][..], "ha2"),
        (&["drain", "--node", "ha2"], "ha1"),
        (&["ready", "--node", "ha2"], "ha2"),
        (&["move", "vi_1", "--home"], "ha1"),
        (&["maint", "--node", "ha1"], "ha2"),
    ] {
        let (status, printed) = say(ha3, words)?;
        assert!(
            status == Some(0) && printed.contains(&format!("\n{holder} now holds vi_1\n")),
            "{words:?}: {printed}"
        );
        assert!(
            cluster::has_address(cluster.lab.machine(holder)?, (*TARGET.ip()).into()),
            "{words:?}"
        );
    }

    assert_eq!(
        say(ha3, &["move", "vi_1", "ha2", "--for", "1h"])?.0,
        Some(0)
    );
    // A refused move leaves the earlier one in force.
    let (status, printed) = say(ha3, &["move", "vi_1", "ha1", "--for", "1h"])?;
    assert!(
        status == Some(1)
            && printed.contains("`vi_1` can't move to `ha1`: an operator has drained it"),
        "{printed}"
    );
    let until = ha3.status()?["overrides"][2]["until"]
        .as_str()
        .ok_or("no end")?
        .parse::<jiff::Timestamp>()?;
    let (_, table) = say(ha3, &["status"])?;
    let rows = table
        .lines()
        .skip_while(|line| !line.starts_with("OVERRIDE"))
        .skip(1)
        .take(3);
    let rows: Vec<String> = rows
        .map(|row| row.split_whitespace().collect::<Vec<_>>().join(" "))
        .map(|row| row.replace(" user 0 over the socket -", ""))
        .collect();
    let moved = format!("vi_1 moved to ha2 {until:.0} - ha3");
    assert_eq!(
        rows,
        [
            "node ha1 maint no end socket ha3",
            "node ha3 drain no end socket ha3",
            &moved
        ]
    );

    let (status, printed) = say(ha3, &["drain", "--node", "ha2"])?;
    assert!(
        status == Some(1) && printed.contains("would not be served without `ha2`"),
        "{printed}"
    );
    assert_eq!(cluster::holder(ha3).as_deref(), Some("ha2"));
    let (status, printed) = say(ha3, &["drain", "--node", "ha2", "--force"])?;
    assert!(
        status == Some(0) && printed.contains("note: no node holds `vi_1`"),
        "{printed}"
    );
    Ok(())
}

fn a_move_ends_after_its_time_or_if_the_node_cannot_hold_the_vip(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    cluster.moves_to("ha2", |lab| {
        tell(lab, &["move", "vi_1", "ha2", "--for", "15s"])
    })?;
    let pinned = Instant::now();
    cluster.moves_to("ha1", |lab| tell(lab, &["drain", "--node", "ha2"]))?;
    cluster.moves_to("ha2", |lab| tell(lab, &["ready", "--node", "ha2"]))?;
    // After the override has expired, the better node holds the VIP again.
    cluster.await_holder("ha1", WAIT_TIMEOUT)?;
    assert!(
        pinned.elapsed() > Duration::from_secs(10),
        "it ended too soon"
    );
    cluster.assert_one_answerer();
    Ok(())
}

fn repeated_hand_backs_are_delayed_but_not_after_a_clean_restart(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha2 = cluster.node("ha2")?;
    for _ in 0..3 {
        cluster.moves_to("ha2", |lab| lab.node("ha1")?.kill9_daemon())?;
        cluster.moves_to("ha1", |lab| lab.node("ha1")?.start())?;
        cluster.await_home()?;
    }
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.kill9_daemon())?;
    cluster.node("ha1")?.start()?;
    cluster.wait_for("ha2 to say that it waits", || {
        ha2.status().is_ok_and(|status| {
            status["vips"][0]["failback_delay_seconds"]["ha1"].as_u64() > Some(0)
        }) && ha2
            .metric("chinthe_vip_damped_members{vip=\"vi_1\"}")
            .is_ok_and(|value| value == Some(1.0))
    })?;
    let candidate = |status: &serde_json::Value| status["vips"][0]["candidates"][0].clone();
    cluster.wait_for("ha1 to be the better candidate", || {
        ha2.status().is_ok_and(|status| {
            let first = candidate(&status);
            first["node"] == "ha1"
                && first["effective_priority"] == 103
                && first["eligible"] == true
        })
    })?;
    assert_eq!(cluster::holder(ha2).as_deref(), Some("ha2"));
    // A clean restart doesn't count as a repeated failure.
    let ha1 = cluster.node("ha1")?;
    ha1.terminate()?;
    ha1.wait_exit(WAIT_TIMEOUT)?;
    cluster.moves_to("ha1", |lab| lab.node("ha1")?.start())?;
    cluster.assert_one_answerer();
    Ok(())
}

fn a_wrong_name_in_a_move_changes_nothing(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    for (words, part) in [
        (
            &["move", "vi_2", "ha2"][..],
            "there is no VIP called `vi_2`: did you mean `vi_1`?",
        ),
        (
            &["move", "vi_1", "ha3"],
            "there is no node called `ha3`: did you mean `ha1`?",
        ),
        (&["move", "vi_1", "ha2", "--for", "10"], "has no unit"),
    ] {
        let (status, said) = say(ha1, words)?;
        assert_eq!(status, Some(1), "{words:?}: {said}");
        assert!(
            said.starts_with("error: ") && said.contains(part) && said.contains("\nhint: "),
            "{said}"
        );
    }
    assert_eq!(ha1.get("/api/v1/administration")?, "{\"overrides\":[]}\n");
    cluster.await_home()?;
    Ok(())
}
