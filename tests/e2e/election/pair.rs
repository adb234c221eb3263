//! Two nodes without any failure: the holder, the status, and the distribution of requests.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::TcpStream;

use chinthe_lab::{ConfigSource, Lab, Sandbox, TARGET};

use crate::support::cluster::{self, VIP, WAIT_TIMEOUT, backend, has_vip, holder, is_ready};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(the_first_node_holds_the_vip_at_priority_103),
    test_fn!(two_backends_get_half_of_the_requests_each),
    test_fn!(both_nodes_report_the_same_status),
    test_fn!(the_admin_server_answers_on_every_path),
    test_fn!(every_metric_is_there_from_the_start),
    test_fn!(status_prints_a_table_and_0_when_all_is_well).long(),
    test_fn!(daemon_and_guard_are_called_chinthe).long(),
    test_fn!(the_holder_alone_has_the_address_and_announces_it),
];

fn the_first_node_holds_the_vip_at_priority_103(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    let vip = &ha1.status()?["vips"][0];
    assert_eq!(
        (&vip["state"], &vip["holder"]),
        (&"active".into(), &"ha1".into()),
        "{vip}"
    );
    assert_eq!(
        (&vip["base_priority"], &vip["effective_priority"]),
        (&101.into(), &103.into()),
        "{vip}"
    );
    let series = |kind: &str| format!("chinthe_vip_priority{{vip=\"vi_1\",kind=\"{kind}\"}}");
    assert_eq!(ha1.metric(&series("base"))?, Some(101.0));
    assert_eq!(ha1.metric(&series("effective"))?, Some(103.0));
    assert_eq!(ha2.metric(&series("effective"))?, Some(102.0));
    let weights = ha1.metrics()?;
    let weights: Vec<&str> = weights
        .lines()
        .filter(|l| l.starts_with("chinthe_vip_track_weight{"))
        .collect();
    assert!(
        weights.len() == 1 && weights[0].ends_with(" 2"),
        "{weights:?}"
    );
    for (node, active) in [(ha1, 1.0), (ha2, 0.0)] {
        assert_eq!(
            node.metric("chinthe_vip_active{vip=\"vi_1\"}")?,
            Some(active),
            "{}",
            node.name()
        );
        assert_eq!(
            node.metric("chinthe_vip_address_present{vip=\"vi_1\"}")?,
            Some(active),
            "{}",
            node.name()
        );
    }
    cluster.assert_one_answerer();
    Ok(())
}

fn the_holder_alone_has_the_address_and_announces_it(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    assert!(has_vip(cluster.lab.machine("ha1")?));
    assert!(!has_vip(cluster.lab.machine("ha2")?));
    assert!(cluster.arp_monitor.announcements("ha1") > 0);
    assert_eq!(cluster.arp_monitor.announcements("ha2"), 0);
    Ok(())
}

fn two_backends_get_half_of_the_requests_each(sandbox: Sandbox) -> Outcome {
    // Without the usual client, because every request is counted.
    let lab = cluster::default_cluster(sandbox).start()?;
    let arp_monitor = lab.arp_monitor(VIP)?;
    let ha1 = lab.node("ha1")?;
    lab.wait_for("ha1 to hold the VIP", WAIT_TIMEOUT, || {
        arp_monitor.holder().as_deref() == Some("ha1")
    })?;
    for name in ["web1", "web2"] {
        lab.wait_for("the backends to be up", WAIT_TIMEOUT, || {
            backend(ha1, name).is_ok_and(|b| b["health"] == "up")
        })?;
    }
    let mut answers: BTreeMap<String, u32> = BTreeMap::new();
    for _ in 0..100 {
        *answers.entry(ask(&lab)?).or_default() += 1;
    }
    assert_eq!(
        answers,
        BTreeMap::from([("web1".into(), 50), ("web2".into(), 50)])
    );
    lab.wait_for("the counters to say so", WAIT_TIMEOUT, || {
        ["web1", "web2"].into_iter().all(|name| {
            let series = format!(
                "chinthe_backend_connections_total{{service=\"myweb\",backend=\"{name}\"}}"
            );
            ha1.metric(&series).is_ok_and(|value| value == Some(50.0))
        })
    })?;
    Ok(())
}

/// Sends a request to the VIP. Returns the name of the web server.
fn ask(lab: &Lab) -> Result<String, Box<dyn std::error::Error>> {
    let answer = lab.machine("client")?.namespace().within(|| {
        let mut stream = TcpStream::connect(TARGET)?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    })?;
    let body = answer
        .split_once("\r\n\r\n")
        .map(|(_, body)| body.trim().to_owned());
    Ok(body.ok_or_else(|| io::Error::other(answer))?)
}

fn both_nodes_report_the_same_status(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    // A node becomes a candidate after it has received its peers' state.
    let seen_ready = |status: &serde_json::Value| {
        let candidates = status["vips"][0]["candidates"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        candidates.len() == 2
            && candidates
                .iter()
                .all(|candidate| candidate["eligible"] == true)
    };
    for node in cluster.lab.nodes() {
        let name = node.name();
        cluster.wait_for(&format!("{name} to see both nodes ready"), || {
            node.status().is_ok_and(|status| seen_ready(&status))
        })?;
        cluster.wait_for(&format!("{name} to see both members alive"), || {
            node.status().is_ok_and(|status| {
                let members = status["members"].as_array().cloned().unwrap_or_default();
                members.len() == 2 && members.iter().all(|member| member["state"] == "alive")
            })
        })?;
        assert_eq!(
            node.metric("chinthe_cluster_members{state=\"alive\"}")?,
            Some(2.0),
            "{name}"
        );
        assert_eq!(holder(node).as_deref(), Some("ha1"), "{name}");
        let status = node.status()?;
        assert_eq!(
            (&status["cluster"], &status["node"]),
            (&"myweb".into(), &name.into())
        );
        let [one, other] = [0, 1].map(|member| status["members"][member]["config"].clone());
        assert!(one.is_string() && one == other, "{status}");
        assert!(seen_ready(&status), "{status}");
        for web in ["web1", "web2"] {
            let backend = backend(node, web)?;
            assert_eq!(
                (&backend["health"], &backend["admin"]),
                (&"up".into(), &"ready".into()),
                "{backend}"
            );
        }
    }
    let terms: Vec<_> = cluster
        .lab
        .nodes()
        .iter()
        .map(|node| Ok(node.status()?["vips"][0]["term"].clone()))
        .collect::<Result<_, chinthe_lab::LabError>>()?;
    assert_eq!(terms[0], terms[1]);
    Ok(())
}

fn the_admin_server_answers_on_every_path(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    for node in [ha1, ha2] {
        cluster.wait_for("the node to be ready", || is_ready(node))?;
        for path in ["/livez", "/readyz"] {
            assert_eq!(node.get(path)?, "ok\n");
        }
        let verbose = node.get("/readyz?verbose")?;
        assert!(
            verbose.ends_with("ready\n") && !verbose.contains("[-]"),
            "{verbose}"
        );
        assert_eq!(node.metric("chinthe_ready")?, Some(1.0));
    }
    assert_eq!(ha1.get("/active?vip=vi_1")?, "active\n");
    let refused = ha2
        .get("/active?vip=vi_1")
        .err()
        .map(|e| e.to_string())
        .unwrap_or_default();
    assert!(
        refused.contains("status 503") && refused.contains("backup"),
        "{refused}"
    );
    Ok(())
}

fn every_metric_is_there_from_the_start(sandbox: Sandbox) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .without_daemons()
        .start()?;
    let ha1 = lab.node("ha1")?;
    ha1.start()?;
    let mut text = String::new();
    lab.wait_for("an answer", WAIT_TIMEOUT, || {
        text = ha1.metrics().unwrap_or_default();
        !text.is_empty()
    })?;
    for series in [
        "chinthe_build_info{",
        "chinthe_config_info{",
        "chinthe_config_last_reload_successful 1",
        "chinthe_ready ",
        "chinthe_cluster_members{state=\"suspect\"} 0",
        "chinthe_vip_active{vip=\"vi_1\"} ",
        "chinthe_vip_address_present{vip=\"vi_1\"} ",
        "chinthe_vip_priority{vip=\"vi_1\",kind=\"effective\"} ",
        "chinthe_vip_transitions_total{vip=\"vi_1\",to=\"active\",cause=\"holder_silent\"} 0",
        "chinthe_vip_conflicts_total{vip=\"vi_1\",source=\"arp\"} 0",
        "chinthe_vip_announcements_total{vip=\"vi_1\",kind=\"garp\"} ",
        "chinthe_failover_duration_seconds_count{vip=\"vi_1\",phase=\"total\"} ",
        "chinthe_backend_up{service=\"myweb\",backend=\"web1\"} ",
        "chinthe_backend_check_up{service=\"myweb\",backend=\"web2\"} ",
        "chinthe_backend_views{service=\"myweb\",backend=\"web1\",verdict=\"up\"} ",
        "chinthe_backend_connections_total{service=\"myweb\",backend=\"web1\"} 0",
        "chinthe_backend_connections_active{service=\"myweb\",backend=\"web1\"} 0",
        "chinthe_backend_connect_failures_total{service=\"myweb\",backend=\"web1\",reason=\"refused\"} 0",
        "chinthe_backend_bytes_total{service=\"myweb\",backend=\"web1\",direction=\"in\"} 0",
        "chinthe_service_connections_total{service=\"myweb\"} 0",
        "chinthe_service_connections_active{service=\"myweb\"} 0",
        "chinthe_service_connections_rejected_total{service=\"myweb\",reason=\"no_backend\"} 0",
        "chinthe_service_bytes_total{service=\"myweb\",direction=\"out\"} 0",
        "chinthe_service_connect_duration_seconds_count{service=\"myweb\"} 0",
        "chinthe_peer_messages_total{channel=\"advertisement\",direction=\"in\"} 0",
        "chinthe_peer_messages_rejected_total{channel=\"advertisement\",reason=\"key\"} 0",
        "process_resident_memory_bytes ",
    ] {
        assert!(
            text.lines().any(|line| shows(line, series)),
            "{series} is missing in:\n{text}"
        );
    }
    Ok(())
}

/// Whether a line of the text has this series. The order of labels doesn't matter.
fn shows(line: &str, series: &str) -> bool {
    let parts =
        |text: &str| -> Vec<String> { text.split(['{', ',', '}']).map(str::to_owned).collect() };
    let has = parts(line);
    let wanted = parts(series);
    line.starts_with(&wanted[0])
        && wanted
            .iter()
            .all(|part| has.iter().any(|one| one.starts_with(part)))
}

fn status_prints_a_table_and_0_when_all_is_well(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha2 = cluster.node("ha2")?;
    let mut said = String::new();
    cluster.wait_for("status 0", || {
        let Ok(output) = ha2.command().arg("status").output() else {
            return false;
        };
        said = String::from_utf8_lossy(&output.stdout).into_owned();
        output.status.code() == Some(0)
    })?;
    for word in [
        "vi_1",
        "ha1",
        "ha2",
        "myweb",
        "web1",
        "web2",
        "192.168.56.69",
        "103",
    ] {
        assert!(said.contains(word), "{word} is missing in:\n{said}");
    }
    let json = ha2.command().args(["status", "--json"]).succeed()?;
    let json: serde_json::Value = serde_json::from_str(&json)?;
    assert_eq!(json["vips"][0]["holder"], "ha1");
    cluster.node("ha1")?.power_off()?;
    cluster.wait_for("status 3 of a cluster that misses a node", || {
        ha2.command().arg("status").exit_with(&[3]).is_ok()
    })?;
    Ok(())
}

fn daemon_and_guard_are_called_chinthe(sandbox: Sandbox) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .config(ConfigSource::Default)
        .start()?;
    let ha1 = lab.node("ha1")?;
    lab.wait_for("both names", WAIT_TIMEOUT, || {
        ha1.is_named().unwrap_or(false)
    })?;
    Ok(())
}
