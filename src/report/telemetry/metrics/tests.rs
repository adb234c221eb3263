//! What `/metrics` shows, read by a small parser of the text format.

mod values;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::*;
use crate::status::{
    Backend, Check, Excerpt, Grants, Majority, Member, Problem, ProblemKind, Proxy, Service, Track,
    Vip,
};
use crate::telemetry::process::{REVISION, VERSION};
use chinthe_core::{
    AdminState, Cause, FailureKind, MemberState, TakeoverPhases, Time, Verdict, VipId,
};
use chinthe_wire::backend_id;

/// The families and series of a text.
#[derive(Default)]
struct Scrape {
    kinds: BTreeMap<String, String>,
    helps: BTreeSet<String>,
    series: BTreeMap<String, f64>,
}

impl Scrape {
    /// Panics on text that Prometheus or `promtool check metrics` would refuse.
    fn parse(text: &str) -> Self {
        let mut scrape = Self::default();
        let mut family = String::new();
        assert!(text.ends_with('\n'), "the last line has no end");
        for line in text.lines() {
            if let Some(help) = line.strip_prefix("# HELP ") {
                let (name, sentence) = help.split_once(' ').expect("a help text");
                assert!(sentence.ends_with('.'), "no sentence: {line}");
                assert!(scrape.helps.insert(name.to_owned()), "twice: {line}");
            } else if let Some(kind) = line.strip_prefix("# TYPE ") {
                let (name, kind) = kind.split_once(' ').expect("a type");
                assert!(scrape.helps.contains(name), "no help before {line}");
                assert_eq!(name.ends_with("_total"), kind == "counter", "{line}");
                assert!(
                    scrape
                        .kinds
                        .insert(name.to_owned(), kind.to_owned())
                        .is_none(),
                    "twice: {line}"
                );
                name.clone_into(&mut family);
            } else {
                let (series, value) = line.rsplit_once(' ').expect("a value");
                let name = series.split('{').next().expect("a name");
                let own = match scrape.kinds[&family].as_str() {
                    "histogram" => ["_bucket", "_sum", "_count"]
                        .map(|end| format!("{family}{end}"))
                        .to_vec(),
                    _ => vec![family.clone()],
                };
                assert!(
                    own.iter().any(|own| own == name),
                    "`{name}` stands under `{family}`"
                );
                let value = value.parse().expect("a number");
                assert!(
                    scrape.series.insert(series.to_owned(), value).is_none(),
                    "twice: {series}"
                );
            }
        }
        scrape
    }

    fn value(&self, series: &str) -> f64 {
        *self
            .series
            .get(series)
            .unwrap_or_else(|| panic!("no {series}"))
    }

    fn of(&self, name: &str) -> Vec<&str> {
        let with_labels = format!("{name}{{");
        self.series
            .keys()
            .map(String::as_str)
            .filter(|s| s.starts_with(&with_labels) || *s == name)
            .collect()
    }
}

const CONFIG: &str = r#"
[cluster]
name = "myweb"
seeds = []

[[check]]
name = "chk_disk"
command = ["true"]

[[vip]]
name = "vi_1"
address = "192.0.2.69/24"
interface = "eth1"

[[vip]]
name = "vi_2"
address = "192.0.2.70/24"
interface = "eth1"

[[service]]
name = "myweb"
listen = ["*:80"]

[[service.backend]]
name = "web1"
address = "192.0.2.11:80"

[[service.backend]]
name = "web2"
address = "192.0.2.12:80"
"#;

fn config(text: &str) -> Config {
    config::parse(text, "test.toml")
        .unwrap_or_else(|problems| panic!("{problems}"))
        .0
}

fn metrics() -> Metrics {
    Metrics::new(&config(CONFIG), "5f2c")
}

/// The metrics with these options of `[metrics]`.
fn metrics_with(options: &str) -> Metrics {
    Metrics::new(
        &config(&format!("{CONFIG}\n[metrics]\n{options}\n")),
        "5f2c",
    )
}

/// The status of a node that has just started with [`CONFIG`].
fn status() -> Status {
    let vip = |name: &str| Vip {
        name: name.to_owned(),
        interface: "eth1".to_owned(),
        addresses: vec!["192.0.2.69/24".to_owned()],
        is_vacant: true,
        ..Vip::default()
    };
    let backend = |name: &str| Backend {
        name: name.to_owned(),
        ..Backend::default()
    };
    let service = Service {
        is_relayed: true,
        name: "myweb".to_owned(),
        enabled: true,
        backends: vec![backend("web1"), backend("web2")],
        ..Service::default()
    };
    let problems = [
        Problem::NodeNotReady { unmet: Vec::new() }.describe(""),
        Problem::VipWithoutHolder {
            vip: "vi_1".into(),
            reasons: Excerpt::default(),
            is_address_answered: false,
        }
        .describe(""),
    ];
    Status {
        problems: problems.into(),
        vips: vec![vip("vi_1"), vip("vi_2")],
        services: vec![service],
        checks: vec![Check {
            name: "chk_disk".to_owned(),
            health: Verdict::Unknown,
            reason: None,
        }],
        ..Status::default()
    }
}

fn member(name: &str, state: MemberState) -> Member {
    Member {
        name: name.to_owned(),
        address: "192.0.2.1".to_owned(),
        state,
        version: String::new(),
        config: String::new(),
        own: name == "ha1",
        witness: false,
        admin: None,
        last_seen: None,
        secret_ids: Vec::new(),
    }
}

fn scrape(metrics: &Metrics, status: &Status) -> Scrape {
    Scrape::parse(
        &metrics
            .render(MetricsFormat::Text, status, &DaemonCounters::default())
            .concat(),
    )
}

fn backend_of<'m>(metrics: &'m Metrics, name: &str) -> &'m HealthCounters {
    metrics
        .backend(backend_id("myweb", name))
        .expect("it is configured")
}

fn trace() -> FailoverTrace {
    FailoverTrace::of("myweb", 0, "vi_2", 4)
}

fn transition(phases: Option<TakeoverPhases>) -> Transition {
    Transition {
        vip: VipId(1),
        from: VipState::Backup,
        to: VipState::Active,
        cause: Cause::HolderSilent,
        at: Time::ZERO,
        priority: 102,
        term: 4,
        phases,
    }
}

const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

const PHASES: TakeoverPhases = TakeoverPhases {
    detect: ms(150),
    elect: ms(25),
    assign: ms(2),
};

#[test]
fn every_documented_family_is_there_with_its_type() {
    let scrape = scrape(&metrics(), &status());
    let expected = [
        ("chinthe_build_info", "gauge"),
        ("chinthe_config_info", "gauge"),
        ("chinthe_config_reloads_total", "counter"),
        ("chinthe_config_last_reload_successful", "gauge"),
        (
            "chinthe_config_last_reload_success_timestamp_seconds",
            "gauge",
        ),
        ("chinthe_ready", "gauge"),
        ("chinthe_proxy_connections_active", "gauge"),
        ("chinthe_vip_vacant", "gauge"),
        ("chinthe_takeover_seconds", "gauge"),
        ("chinthe_problems", "gauge"),
        ("chinthe_node_problems", "gauge"),
        ("chinthe_node_admin_state", "gauge"),
        ("chinthe_driver_stalls_total", "counter"),
        ("chinthe_driver_lateness_seconds", "histogram"),
        ("chinthe_check_up", "gauge"),
        ("chinthe_log_lines_dropped_total", "counter"),
        ("chinthe_events_dropped_total", "counter"),
        ("chinthe_trace_spans_total", "counter"),
        ("chinthe_node_info", "gauge"),
        ("chinthe_cluster_members", "gauge"),
        ("chinthe_vip_damped_members", "gauge"),
        ("chinthe_vip_local_connections", "gauge"),
        ("chinthe_vip_share", "gauge"),
        ("chinthe_vip_draining", "gauge"),
        ("chinthe_vip_draining_connections", "gauge"),
        ("chinthe_cluster_expected_members", "gauge"),
        ("chinthe_member_transitions_total", "counter"),
        ("chinthe_vip_active", "gauge"),
        ("chinthe_vip_eligible", "gauge"),
        ("chinthe_vip_spare_missing", "gauge"),
        ("chinthe_outage", "gauge"),
        ("chinthe_vip_term", "gauge"),
        ("chinthe_vip_grants", "gauge"),
        ("chinthe_quorum_nodes", "gauge"),
        ("chinthe_vip_last_transition_timestamp_seconds", "gauge"),
        ("chinthe_vip_address_present", "gauge"),
        ("chinthe_vip_priority", "gauge"),
        ("chinthe_vip_transitions_total", "counter"),
        ("chinthe_vip_conflicts_total", "counter"),
        ("chinthe_vip_connections_cut_total", "counter"),
        ("chinthe_vip_announcements_total", "counter"),
        ("chinthe_vip_announcement_errors_total", "counter"),
        ("chinthe_vip_address_removals_total", "counter"),
        ("chinthe_failover_duration_seconds", "histogram"),
        ("chinthe_backend_up", "gauge"),
        ("chinthe_backend_check_up", "gauge"),
        ("chinthe_backend_unavailable", "gauge"),
        ("chinthe_backend_connections_closed_total", "counter"),
        ("chinthe_backend_first_byte_seconds", "histogram"),
        ("chinthe_service_first_byte_seconds", "histogram"),
        ("chinthe_service_limit_near", "gauge"),
        ("chinthe_backend_admin_state", "gauge"),
        ("chinthe_backend_views", "gauge"),
        ("chinthe_backend_lost", "gauge"),
        ("chinthe_backend_disagreement", "gauge"),
        ("chinthe_backend_weight", "gauge"),
        ("chinthe_backend_transitions_total", "counter"),
        ("chinthe_backend_last_transition_timestamp_seconds", "gauge"),
        ("chinthe_backend_downtime_seconds_total", "counter"),
        ("chinthe_backend_checks_total", "counter"),
        ("chinthe_backend_check_duration_seconds", "gauge"),
        ("chinthe_backend_connections_total", "counter"),
        ("chinthe_backend_connections_active", "gauge"),
        ("chinthe_backend_connect_failures_total", "counter"),
        ("chinthe_backend_bytes_total", "counter"),
        ("chinthe_backend_silent", "gauge"),
        ("chinthe_service_silent", "gauge"),
        ("chinthe_service_up", "gauge"),
        ("chinthe_service_backends", "gauge"),
        ("chinthe_proxy_connections_limit", "gauge"),
        ("chinthe_proxy_accept_pauses_total", "counter"),
        ("chinthe_service_connections_total", "counter"),
        ("chinthe_service_connections_active", "gauge"),
        ("chinthe_service_connections_waiting", "gauge"),
        ("chinthe_service_connections_limit", "gauge"),
        ("chinthe_service_connections_rejected_total", "counter"),
        ("chinthe_service_bytes_total", "counter"),
        ("chinthe_service_connect_duration_seconds", "histogram"),
        ("chinthe_service_connect_retries_total", "counter"),
        ("chinthe_service_send_failures_total", "counter"),
        ("chinthe_peer_send_failures_total", "counter"),
        ("chinthe_service_connection_duration_seconds", "histogram"),
        ("chinthe_forwarding_copies", "gauge"),
        ("chinthe_forwarding_delay_seconds", "gauge"),
        ("chinthe_forwarding_unconfirmed", "gauge"),
        ("chinthe_gossip_bytes_total", "counter"),
        ("chinthe_gossip_convergence_seconds", "histogram"),
        ("chinthe_peer_messages_total", "counter"),
        ("chinthe_peer_messages_rejected_total", "counter"),
    ];
    for (name, kind) in expected {
        assert_eq!(
            scrape.kinds.get(name).map(String::as_str),
            Some(kind),
            "{name}"
        );
    }
    let others = scrape
        .kinds
        .keys()
        .filter(|name| !expected.iter().any(|(known, _)| known == name));
    assert!(
        others.clone().all(|name| name.starts_with("process_")),
        "{:?}",
        others.collect::<Vec<_>>()
    );
}

#[test]
fn a_service_with_the_name_of_a_node_stays_the_subject_of_its_problem() {
    let problem = Problem::PortFull {
        service: "db".into(),
    };
    let status = Status {
        node: "ha1".into(),
        problems: vec![problem.describe_shared(vec!["db".into(), "ha1".into()], "ha1")],
        ..status()
    };
    assert_eq!(
        scrape(&metrics(), &status).of("chinthe_node_problems"),
        ["chinthe_node_problems{kind=\"port_full\",subject=\"db\"}"]
    );
}

#[test]
fn the_problems_of_a_node_have_their_subjects_and_leave_out_notes_and_other_nodes() {
    let lost = |member: &str, seen_by: &str| {
        let problem = Problem::MemberLost {
            is_named: true,
            member: member.into(),
        };
        problem.describe_shared(vec![seen_by.into()], "ha1")
    };
    let status = Status {
        node: "ha1".into(),
        problems: vec![
            lost("ha3", "ha1"),
            lost("ha4", "ha2"),
            Problem::NodeLate {
                has_lost_vip: false,
            }
            .describe("ha1"),
            Problem::OutOfResources {}.describe_shared(vec!["ha0".into(), "ha1".into()], "ha1"),
        ],
        ..status()
    };
    assert_eq!(
        scrape(&metrics(), &status).of("chinthe_node_problems"),
        [
            "chinthe_node_problems{kind=\"member_lost\",subject=\"ha3\"}",
            "chinthe_node_problems{kind=\"out_of_resources\",subject=\"ha1\"}"
        ]
    );
}

#[test]
fn a_scrape_in_the_middle_of_a_move_has_no_outage() {
    let mut status = status();
    status.vips[0].local_ports = vec![443];
    status.services[0].outage = Some(crate::status::Outage::NoHolder);
    let count_outages = |status: &Status| {
        let scrape = scrape(&metrics(), status);
        let series = scrape.of("chinthe_outage");
        series.iter().map(|one| scrape.value(one)).sum::<f64>() as usize
    };
    assert_eq!(count_outages(&status), 2);
    // During a move, the node reports neither the vacancy nor the service's outage.
    status.vips[0].is_vacant = false;
    status.services[0].outage = None;
    assert_eq!(count_outages(&status), 0);
}

#[test]
fn every_series_exists_from_the_start_at_zero() {
    let scrape = scrape(&metrics(), &status());
    for (name, series) in [
        ("chinthe_vip_transitions_total", 2 * 33),
        ("chinthe_vip_conflicts_total", 2 * 2),
        ("chinthe_vip_announcements_total", 2 * 2),
        ("chinthe_failover_duration_seconds_count", 2 * 5),
        ("chinthe_vip_priority", 2 * 2),
        ("chinthe_cluster_members", 4),
        ("chinthe_problems", ProblemKind::ALL.len()),
        ("chinthe_backend_admin_state", 2 * 3),
        ("chinthe_backend_views", 2 * 3),
        ("chinthe_backend_disagreement", 2),
        ("chinthe_backend_connect_failures_total", 2 * 7),
        ("chinthe_backend_bytes_total", 2 * 2),
        ("chinthe_service_connections_rejected_total", 8),
        (
            "chinthe_service_connect_duration_seconds_bucket",
            chinthe_proxy::CONNECT_DURATION_BOUNDS.len() + 1,
        ),
        ("chinthe_peer_messages_total", 4 * 2),
        ("chinthe_peer_messages_rejected_total", 4 * 16),
        ("chinthe_member_transitions_total", 4),
        ("chinthe_node_admin_state", 3),
        ("chinthe_service_backends", 6),
        ("chinthe_backend_transitions_total", 2 * 3),
        ("chinthe_backend_checks_total", 2 * 6),
        ("chinthe_config_reloads_total", 2),
    ] {
        assert_eq!(scrape.of(name).len(), series, "{name}");
    }
    // These series are not zero at the start. No operator has set a state, so the node is ready. No
    // backend has been checked. The configuration was loaded and the backends' verdicts began when
    // the daemon started.
    let already = [
        "chinthe_build_info",
        "chinthe_node_info{role=\"member\"}",
        "chinthe_config_info",
        "chinthe_config_last_reload_success",
        "chinthe_node_admin_state{state=\"ready\"}",
        "chinthe_problems{kind=\"node_not_ready\"}",
        "chinthe_problems{kind=\"vip_without_holder\"}",
        "chinthe_node_problems",
        "chinthe_vip_vacant",
        "chinthe_backend_admin_state{service=\"myweb\",backend=\"web1\",state=\"ready\"}",
        "chinthe_backend_admin_state{service=\"myweb\",backend=\"web2\",state=\"ready\"}",
        "chinthe_service_backends{service=\"myweb\",state=\"unknown\"}",
        "chinthe_backend_last_transition_timestamp_seconds",
    ];
    for (series, value) in &scrape.series {
        let expected = already.iter().any(|already| series.starts_with(already));
        if series.starts_with("chinthe_") {
            assert_eq!(*value > 0.0, expected, "{series} {value}");
        }
    }
    let build = format!("chinthe_build_info{{version=\"{VERSION}\",revision=\"{REVISION}\"}}");
    assert!((scrape.value(&build) - 1.0).abs() < f64::EPSILON);
}

#[test]
fn a_series_that_should_not_occur_appears_with_its_first_count() {
    let metrics = metrics();
    let series = [
        r#"chinthe_backend_checks_total{service="myweb",backend="web1",result="status"}"#,
        r#"chinthe_vip_transitions_total{vip="vi_1",to="active",cause="shutdown"}"#,
    ];
    let shown = || series.map(|series| scrape(&metrics, &status()).series.contains_key(series));
    assert_eq!(shown(), [false; 2]);
    backend_of(&metrics, "web1").count_check(Err(FailureKind::Status));
    metrics.transition(
        "vi_1",
        &Transition {
            cause: Cause::Shutdown,
            ..transition(None)
        },
        trace(),
    );
    assert_eq!(shown(), [true; 2]);
}

#[test]
fn a_service_that_is_not_proxied_tcp_has_no_series_of_replies_and_endings() {
    let mut status = status();
    let count = |status: &Status| {
        let series = scrape(&metrics(), status).series.into_keys();
        series
            .filter(|name| name.contains("first_byte") || name.contains("connections_closed"))
            .count()
    };
    assert!(count(&status) > 0);
    status.services[0].is_relayed = false;
    assert_eq!(count(&status), 0);
}

#[test]
fn a_node_without_vips_and_services_has_the_other_metrics() {
    let metrics = Metrics::new(&config("[cluster]\nname = 'myweb'\nseeds = []\n"), "5f2c");
    let scrape = scrape(&metrics, &Status::default());
    assert!(scrape.kinds.contains_key("chinthe_ready"));
    assert!(!scrape.kinds.contains_key("chinthe_vip_active"));
    assert!(!scrape.kinds.contains_key("chinthe_vip_transitions_total"));
}

#[test]
#[expect(clippy::float_cmp, reason = "small whole numbers are exact")]
fn what_the_driver_reports_is_counted() {
    let metrics = metrics();
    metrics.transition("vi_2", &transition(Some(PHASES)), trace());
    metrics.failover_phase("vi_2", "announce", ms(1), trace());
    metrics.failover_phase("vi_2", "total", ms(178), trace());
    backend_of(&metrics, "web2").count_transition(Verdict::Down);
    backend_of(&metrics, "web2").count_check(Ok(ms(3)));
    backend_of(&metrics, "web2").count_check(Err(FailureKind::Timeout));
    let counters = &metrics.counters;
    counters.vip_conflicts.with(["vi_1", "arp"]).inc();
    counters.gossip_convergence.with([]).observe(0.02);
    counters
        .peer_messages_rejected
        .with(["gossip", "busy"])
        .inc_by(2000);
    counters.driver_lateness.with([]).observe(0.02);
    let scrape = scrape(&metrics, &status());
    let is = |series: &str, value: f64| assert_eq!(scrape.value(series), value, "{series}");
    is(
        r#"chinthe_vip_transitions_total{vip="vi_2",to="active",cause="holder_silent"}"#,
        1.0,
    );
    is(
        r#"chinthe_failover_duration_seconds_bucket{vip="vi_2",phase="detect",le="0.1"}"#,
        0.0,
    );
    is(
        r#"chinthe_failover_duration_seconds_bucket{vip="vi_2",phase="detect",le="0.2"}"#,
        1.0,
    );
    is(
        r#"chinthe_failover_duration_seconds_sum{vip="vi_2",phase="total"}"#,
        0.178,
    );
    is(
        r#"chinthe_failover_duration_seconds_count{vip="vi_2",phase="assign"}"#,
        1.0,
    );
    is(
        r#"chinthe_failover_duration_seconds_count{vip="vi_1",phase="announce"}"#,
        0.0,
    );
    is(
        r#"chinthe_vip_conflicts_total{vip="vi_1",source="arp"}"#,
        1.0,
    );
    is(
        r#"chinthe_gossip_convergence_seconds_bucket{le="0.01"}"#,
        0.0,
    );
    is(
        r#"chinthe_gossip_convergence_seconds_bucket{le="0.025"}"#,
        1.0,
    );
    is(
        r#"chinthe_peer_messages_rejected_total{channel="gossip",reason="busy"}"#,
        2000.0,
    );
    is(
        r#"chinthe_backend_transitions_total{service="myweb",backend="web2",to="down"}"#,
        1.0,
    );
    is(
        r#"chinthe_backend_check_duration_seconds{service="myweb",backend="web2"}"#,
        0.003,
    );
    is(
        r#"chinthe_backend_checks_total{service="myweb",backend="web2",result="success"}"#,
        1.0,
    );
    is(
        r#"chinthe_backend_checks_total{service="myweb",backend="web2",result="timeout"}"#,
        1.0,
    );
    is(r#"chinthe_driver_lateness_seconds_bucket{le="0.015"}"#, 0.0);
    is(r#"chinthe_driver_lateness_seconds_bucket{le="0.05"}"#, 1.0);
}

#[test]
fn an_observation_at_a_bound_counts_in_that_bucket_and_one_above_all_bounds_in_none() {
    let metrics = metrics();
    for seconds in [0.01, 11.0] {
        metrics
            .counters
            .gossip_convergence
            .with([])
            .observe(seconds);
    }
    let scrape = scrape(&metrics, &status());
    let bucket = |le| {
        scrape.value(&format!(
            "chinthe_gossip_convergence_seconds_bucket{{le=\"{le}\"}}"
        )) as u64
    };
    assert_eq!(["0.005", "0.01", "10.0", "+Inf"].map(bucket), [0, 1, 1, 2]);
}

#[test]
fn a_reload_removes_the_counted_series_of_a_removed_vip() {
    let before = metrics();
    for vip in ["vi_1", "vi_2"] {
        before.counters.vip_address_removals.with([vip]).inc();
    }
    let after = before.with_config(&config(&CONFIG.replace("vi_1", "vi_3")), "07");
    assert_eq!(
        scrape(&after, &status()).of("chinthe_vip_address_removals_total"),
        ["vi_2", "vi_3"].map(|vip| format!("chinthe_vip_address_removals_total{{vip=\"{vip}\"}}"))
    );
}

#[test]
fn downtime_grows_while_a_backend_is_down() {
    let metrics = metrics();
    let downtime = |backend: &str| {
        let series = format!(
            "chinthe_backend_downtime_seconds_total{{service=\"myweb\",backend=\"{backend}\"}}"
        );
        scrape(&metrics, &status()).value(&series)
    };
    let next_above = |seconds: f64| {
        let scrapes = (0..1_000_000).map(|_| downtime("web2"));
        scrapes
            .into_iter()
            .find(|downtime| *downtime > seconds)
            .expect("the downtime grows")
    };
    backend_of(&metrics, "web2").count_transition(Verdict::Down);
    let first = next_above(0.0);
    let second = next_above(first);
    backend_of(&metrics, "web2").count_transition(Verdict::Up);
    let end = downtime("web2");
    assert!(end >= second, "{second} {end}");
    assert_eq!(
        (downtime("web2").to_bits(), downtime("web1")),
        (end.to_bits(), 0.0)
    );
}

#[test]
#[expect(clippy::float_cmp, reason = "small whole numbers are exact")]
fn a_service_without_a_limit_shows_that_of_the_proxy() {
    let mut status = status();
    status.proxy = Proxy {
        connections_limit: 9744,
        ..Proxy::default()
    };
    for (limit, shown) in [(Some(100), 100.0), (None, 9744.0)] {
        status.services[0].connections_limit = limit;
        let series = "chinthe_service_connections_limit{service=\"myweb\"}";
        assert_eq!(scrape(&metrics(), &status).value(series), shown);
    }
}

#[test]
fn a_service_that_the_kernel_forwards_has_no_limit() {
    let mut status = status();
    status.services[0].is_forwarded = true;
    let series = scrape(&metrics(), &status).series;
    assert!(series.contains_key("chinthe_service_connections_active{service=\"myweb\"}"));
    assert!(!series.contains_key("chinthe_service_connections_limit{service=\"myweb\"}"));
}

#[test]
fn a_witness_has_the_role_witness() {
    let mut status = status();
    status.members = vec![Member {
        witness: true,
        ..member("ha1", MemberState::Alive)
    }];
    assert_eq!(
        scrape(&metrics(), &status).of("chinthe_node_info"),
        ["chinthe_node_info{role=\"witness\"}"]
    );
}

#[test]
#[expect(clippy::float_cmp, reason = "small whole numbers are exact")]
fn the_status_is_shown_as_it_is() {
    let mut status = status();
    status.ready = true;
    let daemon = DaemonCounters {
        admin_requests: vec![("/metrics", 200, 9)],
        spans_ended: 8,
        spans_delivered: 7,
        log_lines_dropped: 7,
        events_dropped: 3,
        events: Vec::new(),
    };
    status.majority = Some(Majority {
        expected_nodes: 3,
        needed: 2,
        present: 3,
    });
    status.members = vec![
        member("ha1", MemberState::Alive),
        Member {
            last_seen: Timestamp::from_millisecond(1_700_000_000_250).ok(),
            ..member("ha2", MemberState::Alive)
        },
        member("ha3", MemberState::Dead),
    ];
    let vip = &mut status.vips[0];
    vip.state = VipState::Active;
    vip.holder = Some("ha1".to_owned());
    vip.effective_priority = 103;
    vip.tracks = vec![Track {
        kind: "check".into(),
        name: "haproxy".to_owned(),
        weight: -2,
    }];
    vip.grants = Some(Grants {
        granted_by: vec!["ha1".to_owned(), "ha2".to_owned()],
        promised_to: None,
    });
    let service = &mut status.services[0];
    let traffic = &mut service.traffic;
    traffic.rejected[chinthe_proxy::Rejection::NoBackend as usize] = 3;
    traffic.bytes.sent = 9_007_199_254_740_991;
    traffic.retries = 4;
    let histogram = |buckets: &[u64], sum| chinthe_proxy::Histogram {
        buckets: buckets.into(),
        sum,
    };
    traffic.connect_duration = histogram(&[0, 90, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 1], ms(1500));
    traffic.connection_duration = histogram(&[5, 0, 0, 0, 0, 0, 0, 1], Duration::from_secs(7200));
    service.backends[0].admin = AdminState::Drain;
    service.backends[0].lost_on.insert("ha3".into());
    service.backends[1].lost_on.insert(status.node.clone());
    service.backends[0].views = [
        ("ha1", Verdict::Up),
        ("ha2", Verdict::Up),
        ("ha3", Verdict::Down),
    ]
    .map(|(n, v)| (n.into(), v))
    .into();
    let scrape = Scrape::parse(
        &metrics()
            .render(MetricsFormat::Text, &status, &daemon)
            .concat(),
    );
    let is = |series: &str, value: f64| assert_eq!(scrape.value(series), value, "{series}");
    is("chinthe_ready", 1.0);
    is("chinthe_log_lines_dropped_total", 7.0);
    is("chinthe_events_dropped_total", 3.0);
    is(r#"chinthe_cluster_members{state="alive"}"#, 2.0);
    is(r#"chinthe_cluster_members{state="suspect"}"#, 0.0);
    is(
        r#"chinthe_vip_priority{vip="vi_1",kind="effective"}"#,
        103.0,
    );
    is(
        r#"chinthe_vip_track_weight{vip="vi_1",kind="check",tracked="haproxy"}"#,
        -2.0,
    );
    is(r#"chinthe_vip_active{vip="vi_1"}"#, 1.0);
    is(r#"chinthe_vip_active{vip="vi_2"}"#, 0.0);
    is(r#"chinthe_vip_holder_info{vip="vi_1",holder="ha1"}"#, 1.0);
    is(
        r#"chinthe_member_last_heard_timestamp_seconds{member="ha2"}"#,
        1_700_000_000.25,
    );
    is(
        r#"chinthe_service_backends{service="myweb",state="drain"}"#,
        1.0,
    );
    is(
        r#"chinthe_service_backends{service="myweb",state="unknown"}"#,
        1.0,
    );
    is(r#"chinthe_vip_grants{vip="vi_1"}"#, 2.0);
    is(r#"chinthe_quorum_nodes{kind="needed"}"#, 2.0);
    is(
        r#"chinthe_service_connections_rejected_total{service="myweb",reason="no_backend"}"#,
        3.0,
    );
    is(
        r#"chinthe_service_connections_rejected_total{service="myweb",reason="resources"}"#,
        0.0,
    );
    is(
        r#"chinthe_service_bytes_total{service="myweb",direction="out"}"#,
        9_007_199_254_740_991.0,
    );
    is(
        r#"chinthe_service_connect_duration_seconds_bucket{service="myweb",le="1.0"}"#,
        99.0,
    );
    is(
        r#"chinthe_service_connect_duration_seconds_bucket{service="myweb",le="+Inf"}"#,
        100.0,
    );
    is(
        r#"chinthe_service_connect_retries_total{service="myweb"}"#,
        4.0,
    );
    is(
        r#"chinthe_service_connection_duration_seconds_bucket{service="myweb",le="3600.0"}"#,
        5.0,
    );
    is(
        r#"chinthe_service_connection_duration_seconds_count{service="myweb"}"#,
        6.0,
    );
    is(
        r#"chinthe_service_connection_duration_seconds_sum{service="myweb"}"#,
        7200.0,
    );
    is(
        r#"chinthe_admin_requests_total{path="/metrics",code="200"}"#,
        9.0,
    );
    is(r#"chinthe_trace_spans_total{stage="ended"}"#, 8.0);
    is(r#"chinthe_trace_spans_total{stage="delivered"}"#, 7.0);
    is(
        r#"chinthe_backend_admin_state{service="myweb",backend="web1",state="drain"}"#,
        1.0,
    );
    is(
        r#"chinthe_backend_admin_state{service="myweb",backend="web1",state="ready"}"#,
        0.0,
    );
    is(
        r#"chinthe_backend_views{service="myweb",backend="web1",verdict="up"}"#,
        2.0,
    );
    is(r#"chinthe_backend_up{service="myweb",backend="web2"}"#, 0.0);
    for (backend, is_lost) in [("web1", 0.0), ("web2", 1.0)] {
        let labels = format!(r#"service="myweb",backend="{backend}""#);
        is(&format!("chinthe_backend_lost{{{labels}}}"), is_lost);
    }
}

/// The names of the metric families about backends.
fn backend_families(scrape: &Scrape) -> BTreeSet<&str> {
    scrape
        .kinds
        .keys()
        .map(String::as_str)
        .filter(|family| family.starts_with("chinthe_backend_"))
        .collect()
}

#[test]
fn detail_limits_backend_metrics_to_the_holder_or_removes_them() {
    let backup = status();
    let mut holder = status();
    holder.vips[1].state = VipState::Active;

    let full = scrape(&metrics(), &backup);
    assert!(backend_families(&full).len() > 10);
    let all = scrape(&metrics_with("detail = 'holder'"), &holder);
    assert_eq!(backend_families(&all), backend_families(&full));
    let health_checks = scrape(&metrics_with("detail = 'holder'"), &backup);
    assert_eq!(
        backend_families(&health_checks),
        BTreeSet::from([
            "chinthe_backend_check_up",
            "chinthe_backend_disagreement",
            "chinthe_backend_up"
        ])
    );
    let none = scrape(&metrics_with("detail = 'aggregate'"), &holder);
    assert!(backend_families(&none).is_empty());
    for some in [&health_checks, &none] {
        assert_eq!(some.of("chinthe_service_backends").len(), 6);
        assert_eq!(some.of("chinthe_vip_active").len(), 2);
    }
}

#[test]
fn a_recent_takeover_of_any_node_has_its_duration_and_the_cause_of_the_former_holder() {
    let event = |age: i64, name: &str, term: u32, cause: &str| {
        let at = Timestamp::now() - jiff::SignedDuration::from_secs(age);
        let document = serde_json::json!({
            "timestamp": at.to_string(), "level": "INFO", "event": name, "node": "ha2", "vip": "vi_1",
            "term": term, "cause": cause, "total_ms": 42_500.0, "trace_id": term.to_string(),
        });
        let record = crate::telemetry::Record::read(serde_json::from_value(document).unwrap());
        record.unwrap()
    };
    let daemon = DaemonCounters {
        events: vec![
            event(400, "failover.complete", 1, "vacant"),
            event(30, "vip.released", 1, "shutdown"),
            event(30, "failover.complete", 2, "resignation"),
            event(20, "failover.complete", 3, "resignation"),
            // The former holder's event may still arrive.
            event(3, "failover.complete", 4, "resignation"),
        ],
        ..DaemonCounters::default()
    };
    let text = metrics()
        .render(MetricsFormat::Text, &status(), &daemon)
        .concat();
    let prefix = r#"chinthe_takeover_seconds{vip="vi_1",holder="ha2","#;
    assert_eq!(
        text.lines()
            .filter_map(|line| line.strip_prefix(prefix))
            .collect::<Vec<_>>(),
        [
            r#"cause="resignation",trace_id="3"} 42.5"#,
            r#"cause="shutdown",trace_id="2"} 42.5"#
        ]
    );
}

#[test]
fn a_takeover_is_an_exemplar_with_its_trace() {
    let metrics = metrics();
    metrics.transition("vi_2", &transition(Some(PHASES)), trace());
    metrics.failover_phase("vi_2", "announce", ms(1), trace());
    metrics.failover_phase("vi_2", "total", ms(178), trace());
    let id = trace().trace.to_string();
    let text = metrics
        .render(
            MetricsFormat::OpenMetrics,
            &status(),
            &DaemonCounters::default(),
        )
        .concat();
    let exemplars: Vec<&str> = text.lines().filter(|line| line.contains(&id)).collect();
    assert_eq!(exemplars.len(), 5, "{exemplars:?}");
    let total = r#"chinthe_failover_duration_seconds_bucket{vip="vi_2",phase="total",le="0.2"} 1 # {trace_id=""#;
    assert!(
        exemplars.iter().any(|line| line.starts_with(total)),
        "{exemplars:?}"
    );
    assert!(text.ends_with("# EOF\n"));
    assert!(
        !metrics
            .render(MetricsFormat::Text, &status(), &DaemonCounters::default())
            .concat()
            .contains(&id)
    );
}

#[test]
fn a_connect_after_a_takeover_is_an_exemplar_with_the_takeovers_trace() {
    let metrics = metrics();
    metrics.connected_after_failover("myweb", Duration::from_micros(300), trace());
    let mut status = status();
    status.services[0].traffic.connect_duration = chinthe_proxy::Histogram {
        buckets: vec![0, 1],
        sum: Duration::from_micros(300),
    };
    let text = metrics
        .render(
            MetricsFormat::OpenMetrics,
            &status,
            &DaemonCounters::default(),
        )
        .concat();
    let wanted = format!(
        "chinthe_service_connect_duration_seconds_bucket{{service=\"myweb\",le=\"0.0005\"}} 1 \
         # {{trace_id=\"{}\",span_id=\"{}\"}} 0.0003 ",
        trace().trace,
        trace().root
    );
    let exemplars: Vec<&str> = text.lines().filter(|line| line.contains(" # {")).collect();
    assert!(
        exemplars.len() == 1 && exemplars[0].starts_with(&wanted),
        "{exemplars:?}"
    );
}

#[test]
#[expect(clippy::float_cmp, reason = "small whole numbers are exact")]
fn metrics_for_dashboards_of_haproxy_and_keepalived_are_an_option() {
    let metrics = metrics_with("haproxy_compat = true\nkeepalived_compat = true");
    metrics.transition("vi_2", &transition(None), trace());
    let released = Transition {
        from: VipState::Active,
        to: VipState::Backup,
        ..transition(None)
    };
    metrics.transition("vi_1", &released, trace());
    backend_of(&metrics, "web1").count_check(Err(FailureKind::Refused));
    let mut status = status();
    status.ready = true;
    status.vips[1].state = VipState::Active;
    let service = &mut status.services[0];
    service.connections_total = Some(7);
    service.traffic.rejected[chinthe_proxy::Rejection::NoBackend as usize] = 2;
    service.backends[0].usable = true;
    service.backends[0].weight = 3;
    service.backends[1].health = Verdict::Down;
    let scrape = scrape(&metrics, &status);
    let is = |series: &str, value: f64| assert_eq!(scrape.value(series), value, "{series}");
    is(r#"haproxy_frontend_sessions_total{proxy="myweb"}"#, 7.0);
    is(
        r#"haproxy_backend_connection_errors_total{proxy="myweb"}"#,
        2.0,
    );
    is(
        r#"haproxy_server_status{proxy="myweb",server="web1",state="UP"}"#,
        1.0,
    );
    is(
        r#"haproxy_server_status{proxy="myweb",server="web2",state="UP"}"#,
        0.0,
    );
    is(
        r#"haproxy_server_status{proxy="myweb",server="web2",state="DOWN"}"#,
        1.0,
    );
    is(
        r#"haproxy_server_check_failures_total{proxy="myweb",server="web1"}"#,
        1.0,
    );
    is(r#"haproxy_backend_weight{proxy="myweb"}"#, 3.0);
    let vip =
        |name: &str| format!(r#"{{iname="{name}",intf="eth1",vrid="0",ip_address="192.0.2.69"}}"#);
    is(&format!("keepalived_vrrp_state{}", vip("vi_1")), 3.0);
    is(&format!("keepalived_vrrp_state{}", vip("vi_2")), 2.0);
    is(
        r#"keepalived_become_master_total{iname="vi_2",intf="eth1",vrid="0"}"#,
        1.0,
    );
    is(
        r#"keepalived_release_master_total{iname="vi_2",intf="eth1",vrid="0"}"#,
        0.0,
    );
    is(
        r#"keepalived_release_master_total{iname="vi_1",intf="eth1",vrid="0"}"#,
        1.0,
    );

    let families = |scrape: &Scrape, of: &str| {
        scrape
            .kinds
            .keys()
            .filter(|name| name.starts_with(of))
            .count()
    };
    assert_eq!(
        (
            families(&scrape, "haproxy_"),
            families(&scrape, "keepalived_")
        ),
        (53, 9)
    );
    let plain = self::scrape(&self::metrics(), &status);
    assert_eq!(
        (
            families(&plain, "haproxy_"),
            families(&plain, "keepalived_")
        ),
        (0, 0)
    );
}

/// The cluster has 100 members, 20 services with 10 backends each, and 10 VIPs.
#[test]
fn the_metrics_of_a_large_cluster_are_smaller_than_a_mebibyte() {
    use std::fmt::Write as _;

    let mut text =
        "[cluster]\nname = 'large'\nseeds = []\n[metrics]\ndetail = 'holder'\n".to_owned();
    let mut large = Status::default();
    for vip in 0..10 {
        write!(
            text,
            "[[vip]]\nname = 'vip-{vip}'\naddress = '192.0.2.{vip}'\ninterface = 'eth1'\n"
        )
        .expect("a String accepts all text");
        let name = format!("vip-{vip}");
        large.vips.push(Vip {
            name,
            state: VipState::Active,
            ..Vip::default()
        });
    }
    for service in 0..20 {
        write!(
            text,
            "[[service]]\nname = 'service-{service}'\nlisten = ['*:{}']\n",
            8000 + service
        )
        .expect("a String accepts all text");
        let mut known = status().services.remove(0);
        known.name = format!("service-{service}");
        let backend = known.backends.remove(0);
        known.backends.clear();
        for number in 0..10 {
            let name = format!("backend-{number}");
            write!(
                text,
                "[[service.backend]]\nname = '{name}'\naddress = '192.0.2.{number}:80'\n"
            )
            .expect("a String accepts all text");
            known.backends.push(Backend {
                name,
                ..backend.clone()
            });
        }
        large.services.push(known);
    }
    large.members = (0..100)
        .map(|number| Member {
            last_seen: Some(Timestamp::now()),
            ..member(&format!("node-{number}"), MemberState::Alive)
        })
        .collect();
    let metrics = Metrics::new(&config(&text), "5f2c");
    let began = Instant::now();
    let text = metrics
        .render(
            MetricsFormat::OpenMetrics,
            &large,
            &DaemonCounters::default(),
        )
        .concat();
    eprintln!(
        "{} series, {} bytes in {:?}",
        text.lines().filter(|line| !line.starts_with('#')).count(),
        text.len(),
        began.elapsed()
    );
    assert!(text.len() < 1 << 20, "{} bytes", text.len());
    for vip in &mut large.vips {
        vip.state = VipState::Backup;
    }
    assert!(
        metrics
            .render(
                MetricsFormat::OpenMetrics,
                &large,
                &DaemonCounters::default()
            )
            .concat()
            .len()
            < text.len() / 2
    );
}

#[test]
#[expect(clippy::float_cmp, reason = "small whole numbers are exact")]
fn counters_continue_after_a_reload_if_their_names_are_still_configured() {
    let before = metrics();
    before.counters.driver_stalls.with([]).inc();
    before.transition("vi_2", &transition(None), trace());
    backend_of(&before, "web1").count_transition(Verdict::Down);
    for backend in ["web1", "web2"] {
        backend_of(&before, backend).count_check(Err(FailureKind::Refused));
    }
    let after = before.with_config(&config(&CONFIG.replace("web1", "web3")), "07");
    backend_of(&after, "web2").count_check(Err(FailureKind::Refused));
    after.reloaded(true);
    after.reloaded(false);
    let scrape = scrape(&after, &Status::default());
    assert_eq!(scrape.value("chinthe_driver_stalls_total"), 1.0);
    assert_eq!(
        scrape.value(
            r#"chinthe_vip_transitions_total{vip="vi_2",to="active",cause="holder_silent"}"#
        ),
        1.0
    );
    let refused = |backend: &str| {
        let labels = format!(r#"service="myweb",backend="{backend}",result="refused""#);
        scrape
            .series
            .get(&format!("chinthe_backend_checks_total{{{labels}}}"))
            .copied()
    };
    assert_eq!(
        (refused("web1"), refused("web2"), refused("web3")),
        (None, Some(2.0), Some(0.0))
    );
    assert!(scrape.series.keys().all(|series| !series.contains("web1")));
    assert_eq!(
        scrape.of("chinthe_config_info"),
        [r#"chinthe_config_info{sha256="07"}"#]
    );
    let reloads = |result: &str| {
        scrape.value(&format!(
            "chinthe_config_reloads_total{{result=\"{result}\"}}"
        ))
    };
    assert_eq!((reloads("success"), reloads("failure")), (1.0, 1.0));
    assert_eq!(scrape.value("chinthe_config_last_reload_successful"), 0.0);
}

#[test]
fn a_scrape_with_the_status_before_a_reload_does_not_restore_removed_series() {
    let before = metrics_with("haproxy_compat = true\nkeepalived_compat = true");
    let after = before.with_config(
        &config(&CONFIG.replace("web1", "web3").replace("vi_1", "vi_3")),
        "07",
    );
    before
        .render(MetricsFormat::Text, &status(), &DaemonCounters::default())
        .concat();
    let scrape = scrape(&after, &Status::default());
    let removed = ["web1", "vi_1"];
    assert!(
        scrape
            .series
            .keys()
            .all(|series| !removed.iter().any(|name| series.contains(name)))
    );
}
