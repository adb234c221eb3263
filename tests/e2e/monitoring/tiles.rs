//! The values of the dashboards' tiles for given series, computed by promtool.

use std::fs;
use std::process::Command;

use chinthe_lab::Sandbox;
use serde_json::{Value, json};

use crate::monitoring::dashboards::{boards, panels};
use crate::support::cluster::{Cluster, WAIT_TIMEOUT};
use crate::support::firewall::drop_packets;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(outside the_slowest_takeover_is_one_of_the_range_shown).long(),
    test_fn!(a_service_is_down_if_only_its_holder_has_no_backend).long(),
    test_fn!(outside the_tiles_of_cluster_and_node_have_values_without_a_service).long(),
];

/// A dashboard shows the second half of the series, which have a sample each minute. Its range
/// begins between two samples, because only then does Prometheus extrapolate to the start.
const VARIABLES: [(&str, &str); 7] = [
    ("$__range", "10m"),
    ("$__interval", "1m"),
    ("$__rate_interval", "4m"),
    ("$job", ".+"),
    ("$cluster", ".+"),
    ("$instance", ".+"),
    ("$vip", "www"),
];

/// A series of a node. `values` is in promtool's notation: `1x20` is a 1, and 20 more of them.
fn series(node: &str, metric: &str, labels: &str, values: &str) -> Value {
    let target = format!("job='chinthe',cluster='shop',instance='{node}',node='{node}'");
    json!({ "series": format!("{metric}{{{target},{labels}}}"), "values": values })
}

/// Fails unless each tile with one of these titles shows its value.
fn assert_tiles(input: &[Value], expected: &[(&str, f64)]) -> Outcome {
    if !is_installed("promtool", "prometheus") {
        return Ok(());
    }
    let boards = boards()?;
    let mut checks = Vec::new();
    for (title, value) in expected {
        let query = boards
            .iter()
            .flat_map(|(_, board)| panels(board))
            .find(|panel| panel["title"] == *title)
            .and_then(|panel| panel["targets"][0]["expr"].as_str())
            .ok_or_else(|| format!("no panel is called {title}"))?;
        let query = VARIABLES
            .iter()
            .fold(query.to_owned(), |query, (variable, value)| {
                query.replace(variable, value)
            });
        let samples = json!([{ "labels": "{}", "value": value }]);
        checks.push(json!({ "expr": query, "eval_time": "20m30s", "exp_samples": samples }));
    }
    let test = json!({ "interval": "1m", "input_series": input, "promql_expr_test": checks });
    let file = tempfile::NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR"))?;
    fs::write(&file, json!({ "tests": [test] }).to_string())?;
    Command::new("promtool")
        .args(["test", "rules"])
        .arg(file.path())
        .succeed()?;
    Ok(())
}

fn the_slowest_takeover_is_one_of_the_range_shown() -> Outcome {
    // Each history has the takeovers of up to 20 ms, those of up to 500 ms, and the daemon's start.
    // It begins with an election of 400 ms, long before the range.
    let histories = [
        // A fast takeover follows.
        ("0x14 1x5", "1x14 2x5", "0x20", 0.02),
        // No takeover follows.
        ("0x20", "1x20", "0x20", 0.0),
        // The daemon restarts, and makes a fast takeover before its first scrape.
        ("1x20", "2x14 1x5", "0x14 890x5", 0.02),
        // A slow takeover follows, and then a restart resets the counters.
        ("0x20", "1x11 2x2 0x5", "0x14 890x5", 0.5),
        // The host reboots, and makes a slow takeover before its first scrape.
        (
            "0x7 stale _x6 0x5",
            "1x7 stale _x6 1x5",
            "0x7 stale _x6 890x5",
            0.5,
        ),
    ];
    for (fast, all, start, expected) in histories {
        let bucket = |bound: &str, values| {
            let metric = "chinthe_failover_duration_seconds_bucket";
            let labels = format!("vip='www',phase='total',le='{bound}'");
            series("ha1", metric, &labels, values)
        };
        let input = [
            bucket("0.02", fast),
            bucket("0.5", all),
            bucket("+Inf", all),
            series("ha1", "process_start_time_seconds", "", start),
            series("ha1", "chinthe_build_info", "", "1x20"),
            series("ha1", "chinthe_vip_active", "vip='www'", "1x20"),
        ];
        assert_tiles(&input, &[("Slowest takeover", expected)])?;
    }
    Ok(())
}

/// No VIP tracks `app` and `db`, so the VIPs stay on the node that has lost their backends.
fn a_service_is_down_if_only_its_holder_has_no_backend(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::start_shop(sandbox)?;
    let (lab, ha1) = (&cluster.lab, cluster.lab.node("ha1")?);
    // Otherwise the VIPs would move to a node that has backends.
    for name in ["ha2", "ha3"] {
        ha1.command()
            .args(["drain", "--node", name, "--force"])
            .succeed()?;
    }
    drop_packets(ha1.machine(), "output", "tcp dport 81")?;
    for service in ["app", "db"] {
        let problem = format!(
            r#"chinthe_node_problems{{kind="service_without_backend",subject="{service}"}}"#
        );
        lab.wait_for(&problem, 2 * WAIT_TIMEOUT, || {
            ha1.metric(&problem).is_ok_and(|value| value.is_some())
        })?;
    }
    cluster.await_metric(r#"chinthe_service_up{service="app"}"#, 1.0)?;
    let mut input = Vec::new();
    for node in lab.nodes() {
        let metrics = node.metrics()?;
        for line in metrics.lines().filter(|line| !line.starts_with('#')) {
            let (name, value) = line.rsplit_once(' ').ok_or("a sample without a value")?;
            let (metric, labels) = name.split_once('{').unwrap_or((name, ""));
            let values = format!("_x20 {value}");
            input.push(series(
                node.name(),
                metric,
                labels.trim_end_matches('}'),
                &values,
            ));
        }
    }
    assert_tiles(&input, &[("Services down", 2.0)])
}

/// The operator's own proxy has a local port and a check, and has died.
fn the_tiles_of_cluster_and_node_have_values_without_a_service() -> Outcome {
    let input = [
        ("chinthe_build_info", "", "1x20"),
        ("chinthe_member_up", "member='ha1'", "1x20"),
        ("chinthe_vip_active", "vip='www'", "1x20"),
        ("chinthe_vip_spare_missing", "vip='www'", "0x20"),
        ("chinthe_outage", "vip='www',service='port 80'", "1x20"),
        (
            "chinthe_node_problems",
            "kind='check_fails',subject='nginx'",
            "1x20",
        ),
    ]
    .map(|(metric, labels, values)| series("ha1", metric, labels, values));
    let expected = [
        ("VIPs in trouble", 0.0),
        ("Services down", 1.0),
        ("Nodes down", 0.0),
        ("Backends and checks down", 1.0),
        ("VIPs without a spare", 0.0),
        ("Problems", 1.0),
        ("Connection limit used", 0.0),
    ];
    assert_tiles(&input, &expected)
}
