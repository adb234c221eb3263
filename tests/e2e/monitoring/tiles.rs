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
    test_fn!(outside each_takeover_of_the_range_shown_counts_once_with_its_duration).long(),
    test_fn!(a_service_is_down_if_only_its_holder_has_no_backend).long(),
    test_fn!(outside the_tiles_of_cluster_and_node_have_values_without_a_service).long(),
];

/// A dashboard shows the second half of the series, which have a sample each minute.
const VARIABLES: [(&str, &str); 6] = [
    ("$__range", "10m"),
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

fn each_takeover_of_the_range_shown_counts_once_with_its_duration() -> Outcome {
    // Each history has the series of its takeovers: the node that exports it, its trace, its values.
    let histories: [(&[_], _, _); 4] = [
        // The takeover is before the range, and its series reaches into it.
        (&[("ha1", "a", "_x8 0.4x4 stale")], 0.0, 0.0),
        // ha2 restarts after such a takeover, and gets it again.
        (
            &[
                ("ha1", "a", "_x8 0.4x4 stale"),
                ("ha2", "a", "_x12 0.4 stale"),
            ],
            0.0,
            0.0,
        ),
        // Both nodes export a takeover, and ha1 restarts meanwhile.
        (
            &[
                ("ha1", "a", "_x12 0.02 stale 0.02x2 stale"),
                ("ha2", "a", "_x12 0.02x4 stale"),
            ],
            1.0,
            0.02,
        ),
        // A takeover lasts longer than the last bucket of the histogram, and a fast one follows.
        (
            &[
                ("ha1", "a", "_x12 42.5x4 stale"),
                ("ha1", "b", "_x18 0.02x2"),
            ],
            2.0,
            42.5,
        ),
    ];
    for (takeovers, count, slowest) in histories {
        let metric = "chinthe_takeover_seconds";
        let mut input = vec![
            series("ha1", metric, "vip='www',cause='none'", "0x20"),
            series("ha1", "chinthe_ready", "", "1x20"),
        ];
        for (node, trace, values) in takeovers {
            let labels = format!("vip='www',cause='shutdown',trace_id='{trace}'");
            input.push(series(node, metric, &labels, values));
        }
        assert_tiles(
            &input,
            &[("Takeovers", count), ("Slowest takeover", slowest)],
        )?;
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
        ("chinthe_vip_vacant", "vip='www'", "0x20"),
        ("chinthe_proxy_connections_active", "", "0x20"),
        ("chinthe_proxy_connections_limit", "", "1000x20"),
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
