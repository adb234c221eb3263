//! Dashboards and rules on a real cluster: Prometheus finds it by service discovery and records a
//! failed and returning node and a failed backend. Then every query of every panel and rule must
//! have a result.

use std::collections::BTreeSet;
use std::error::Error;
use std::fs;
use std::io::{Read, Write};
use std::iter;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use chinthe_lab::{Lab, LabError, Node, Sandbox};
use serde_json::Value;

use crate::monitoring::public_dashboards;
use crate::support::cluster::{self, CHINTHE, Cluster, WAIT_TIMEOUT, file};
use crate::support::echo::listen_on;
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, is_installed, peers_are_required, test_fn};
use crate::support::program::Program;
use crate::support::prometheus::{ADMIN, Prometheus, QUICK};
use crate::support::reload::change;
use crate::support::shop::Behaviour;

pub(super) const TESTS: &[Test] = &[
    test_fn!(every_query_has_a_result),
    test_fn!(routine_changes_turn_no_tile_red_and_dead_nodes_leave_none_green).long(),
    test_fn!(the_library_of_grafana_shows_a_known_history_as_it_was).long(),
    test_fn!(every_member_lists_the_same_targets_also_dead_ones).long(),
];

/// Two seeds, of which only one exists.
const SEEDS: [&str; 2] = ["192.168.56.22", "192.168.56.29"];

/// Also exports the metrics for dashboards of other programs.
const COMPAT: &str = "\n[metrics]\nhaproxy_compat = true\nkeepalived_compat = true\n";

/// A check, so that the metric of checks exists.
const CHECK: &str = "\n[[check]]\nname = \"link\"\ninterface = \"eth1\"\n";

/// The values of the dashboards' variables. Job, cluster and instance are "All".
const VARIABLES: [(&str, &str); 11] = [
    ("$__interval", "5s"),
    ("$__rate_interval_ms", "10000"),
    ("$__rate_interval", "10s"),
    ("$__range", "3m"),
    ("$job", ".+"),
    ("$cluster", ".*"),
    ("$instance", ".+"),
    ("$service", "myweb|db"),
    ("$vip", "vi_1"),
    ("${datasource}", "prometheus"),
    ("$datasource", "prometheus"),
];

/// One metric exists only for such a service.
const WRITER: &str = "\n[[service]]\nname = 'db'\nlisten = ['0.0.0.0:5432']\nbalance = 'single'\n\
                      backend = [{ name = 'db1', address = '192.168.56.12:80' }]\n";

fn three(sandbox: Sandbox) -> Result<Lab, LabError> {
    let text = file(&SEEDS, "200ms", &format!("{ADMIN}{COMPAT}{CHECK}"));
    // Some metrics exist only for a backend with a limit.
    let text = text.with_options("service.0.backend.0", "max_connections = 1000");
    cluster::with_file(sandbox, text + WRITER).nodes(3).start()
}

fn targets(node: &Node) -> Result<Vec<Value>, LabError> {
    let text = node.get("/api/v1/prometheus/targets")?;
    Ok(serde_json::from_str(&text).unwrap_or_default())
}

fn every_member_lists_the_same_targets_also_dead_ones(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::watch(three(sandbox)?)?;
    let nodes = cluster.lab.nodes();
    let all_alike = |nodes: &[Node], count: usize| {
        let told: Vec<_> = nodes.iter().map(targets).collect();
        let first = told.first().and_then(|told| told.as_ref().ok());
        first.is_some_and(|first| first.len() == count)
            && told.iter().all(|told| told.as_ref().ok() == first)
    };
    cluster.wait_for("all to name all", || all_alike(nodes, 3))?;
    let labels: Vec<String> = targets(&nodes[0])?
        .iter()
        .map(|group| group["labels"].to_string())
        .collect();
    assert_eq!(
        labels[0], r#"{"cluster":"myweb","node":"ha1"}"#,
        "{labels:?}"
    );

    nodes[2].terminate()?;
    cluster.wait_for("who has left to be listed no more", || {
        all_alike(&nodes[..2], 2)
    })?;
    nodes[2].start()?;
    cluster.wait_for("ha3 to be listed again", || all_alike(nodes, 3))?;
    let is = |node: &Node, state: &str| {
        node.status()
            .is_ok_and(|status| status["members"][2]["state"] == state)
    };
    // Gossip may know the node before its first advertisement. Only a node that was received can be
    // reported as dead.
    cluster.wait_for("ha3 to be alive", || {
        nodes[..2].iter().all(|node| is(node, "alive"))
    })?;

    nodes[2].kill9_both()?;
    cluster.wait_for("ha3 to be dead", || {
        nodes[..2].iter().all(|node| is(node, "dead"))
    })?;
    assert!(all_alike(&nodes[..2], 3), "{:?}", targets(&nodes[0]));
    Ok(())
}

fn every_query_has_a_result(sandbox: Sandbox) -> Outcome {
    if !is_installed("prometheus", "prometheus") {
        return Ok(());
    }
    let lab = three(sandbox)?;
    lab.wait_for("ha2 to name all", WAIT_TIMEOUT, || {
        lab.nodes()
            .get(1)
            .is_some_and(|ha2| targets(ha2).is_ok_and(|all| all.len() == 3))
    })?;
    let directory = lab.logs().with_file_name("prometheus");
    let rules = root().join("dashboards/rules.yml");
    let scrape = scrape_configuration(lab.node("ha2")?)?;
    let configuration = format!("{QUICK}rule_files: ['{}']\n{scrape}", rules.display());
    let prometheus = Prometheus::start(&directory, &configuration)?;
    let cluster = Cluster::watch(lab)?;
    let sees = |what: &str, query: &str, wanted: f64| {
        cluster.lab.wait_for(
            &format!("Prometheus to see {what}"),
            2 * WAIT_TIMEOUT,
            || Prometheus::number(query).is_some_and(|number| (number - wanted).abs() < 0.1),
        )
    };
    sees(
        "three nodes by one seed of two",
        "count(up{cluster=\"myweb\"} == 1)",
        3.0,
    )?;
    let began = Instant::now();

    cluster.moves_to("ha2", |lab| lab.node("ha1")?.kill9_daemon())?;
    sees("ha1 down", "up{node=\"ha1\"}", 0.0)?;
    cluster.moves_to("ha1", |lab| lab.node("ha1")?.start())?;
    sees("ha1 up again", "up{node=\"ha1\"}", 1.0)?;
    sees("ha1 holding", "chinthe_vip_active{node=\"ha1\"}", 1.0)?;
    cluster.lab.web("web1")?.stop()?;
    sees(
        "web1 down",
        "max(chinthe_backend_check_up{backend=\"web1\"})",
        0.0,
    )?;
    sees(
        "its alert",
        "count(ALERTS{alertname='ChintheBackendDown'})",
        1.0,
    )?;
    cluster.lab.web("web1")?.start()?;
    sees(
        "web1 up again",
        "min(chinthe_backend_check_up{backend=\"web1\"})",
        1.0,
    )?;
    sees(
        "the rules evaluated",
        "count(cluster_backend:chinthe_backend_drained:max)",
        3.0,
    )?;

    // The first takeover follows a crash, and the second one is the failback.
    for (holder, cause) in [("ha2", "resignation"), ("ha1", "priority")] {
        let series = format!("chinthe_takeover_seconds{{holder='{holder}', cause='{cause}'}}");
        sees(&series, &format!("count(group by (node) ({series}))"), 3.0)?;
    }

    let missing_seed = format!("ALERTS{{alertname='ChintheNodeDown', node='{}'}}", SEEDS[1]);
    sees("the missing seed", &format!("count({missing_seed})"), 1.0)?;
    let others = format!("ALERTS unless {missing_seed}");
    let alerts = || series(&others, true, began).unwrap_or_default();
    let quiet = cluster.wait_for("no other alert to be left", || alerts().is_empty());
    quiet.inspect_err(|_| eprintln!("{:?}", alerts()))?;
    let wrong: Vec<String> = boards()?
        .iter()
        .flat_map(|(name, board)| judge(name, board, began))
        .chain(judge_rules()?)
        .chain(public_dashboards::judge(began)?)
        .collect();
    assert!(wrong.is_empty(), "\n{}\n", wrong.join("\n"));

    for histogram in [
        "chinthe_failover_duration_seconds_bucket{phase=\"total\"}",
        "chinthe_service_connect_duration_seconds_bucket",
    ] {
        assert_eq!(exemplar(histogram, began)?.len(), 32, "{histogram}");
    }
    drop(prometheus);
    Ok(())
}

/// The history that `tests/dashboards/panels.mjs` expects. With `CHINTHE_PICTURES=DIRECTORY`, it
/// also draws the README's pictures.
fn the_library_of_grafana_shows_a_known_history_as_it_was(sandbox: Sandbox) -> Outcome {
    if !is_installed("prometheus", "prometheus") || !is_installed("node", "nodejs") {
        return Ok(());
    }
    if !root().join("tests/dashboards/node_modules").exists() {
        assert!(!peers_are_required(), "the library of Grafana is missing");
        println!(
            "skipped: the library of Grafana is missing; `npm ci --prefix tests/dashboards` installs it"
        );
        return Ok(());
    }
    let cluster = Cluster::start_shop(sandbox)?;
    let (lab, [ha1, ha2, ha3]) = (&cluster.lab, cluster.lab.nodes()) else {
        return Err("three nodes".into());
    };
    lab.wait_for("ha2 to name all", WAIT_TIMEOUT, || {
        targets(ha2).is_ok_and(|all| all.len() == 3)
    })?;
    let scrape = scrape_configuration(ha2)?;
    // The alerts of this history fire after seconds.
    let rules = lab.logs().with_file_name("rules.yml");
    let text = fs::read_to_string(root().join("dashboards/rules.yml"))?;
    fs::write(
        &rules,
        text.with_text("for: 1m", "for: 1s")
            .with_text("for: 2m", "for: 2s"),
    )?;
    let _prometheus = Prometheus::start(
        &lab.logs().with_file_name("prometheus"),
        &format!("{QUICK}rule_files: ['{}']\n{scrape}", rules.display()),
    )?;
    // Each state lasts for six scrapes, which is longer than the window of a rate.
    let lasts = |query: &str| {
        let scrapes = format!("count_over_time(({query})[30s:1s])");
        lab.wait_for(query, 2 * WAIT_TIMEOUT, || {
            Prometheus::number(&scrapes) >= Some(6.0)
        })
    };
    lasts("sum(up) == 3")?;
    let began = Instant::now();
    cluster.set_app2(Behaviour::Slow);
    lab.web("web1")?.stop()?;
    lasts("max(chinthe_backend_check_up{backend='web1'}) == 0")?;
    ha1.power_off()?;
    lasts("up{node='ha1'} == 0")?;
    ha1.power_on()?;
    cluster.await_metric("chinthe_vip_active{vip=\"vi_1\"}", 0.0)?;
    cluster.set_app2(Behaviour::Resets);
    cluster.operate("drain --node ha2")?;
    lasts("chinthe_node_admin_state{state='drain'} == 1")?;
    ha3.power_off()?;
    lasts("up{node='ha3'} == 0")?;
    lasts("ALERTS{alertname='ChintheBackendSilent'}")?;
    let times = [began, Instant::now()].map(seconds_ago);
    Command::new("node")
        .arg(root().join("tests/dashboards/panels.mjs"))
        .args(times)
        .succeed()?;
    Ok(())
}

/// Targets of other programs: a dead one, and Prometheus itself, which has `process_*` metrics too.
const FOREIGN: &str = "  - job_name: other\n    static_configs:\n      - targets: ['127.0.0.1:1', '127.0.0.1:9090']\n";

/// A service with one usable backend. The check of the other one gets HTTP status 503, as from a
/// replica.
const DATABASE: &str = r#"
[[service]]
name = "db"
listen = ["0.0.0.0:5432"]
backend = [
  { name = "primary", address = "192.168.56.11:80" },
  { name = "replica", address = "192.168.56.12:80", check = { type = "http", address = "127.0.0.1:8008", tests_role = true, interval = "200ms" } },
]
"#;

const SECOND_VIP: &str =
    "\n[[vip]]\nname = \"vi_2\"\naddress = \"192.168.56.70/24\"\ninterface = \"eth1\"\n";

/// This tile depends on the load of the machine that runs the test.
const STALLS: &str = "node: Stalls";

fn routine_changes_turn_no_tile_red_and_dead_nodes_leave_none_green(sandbox: Sandbox) -> Outcome {
    if !is_installed("prometheus", "prometheus") {
        return Ok(());
    }
    let addresses = ["192.168.56.21", "192.168.56.22", "192.168.56.23"];
    let [two, three] = [2, 3].map(|nodes| file(&addresses[..nodes], "200ms", ADMIN) + DATABASE);
    let lab = cluster::with_file(sandbox, three.clone()).nodes(3);
    let lab = lab.without_daemons().start()?;
    // Prometheus keeps the last list of a node that no longer answers. So ha3 stays a target after
    // its end.
    let scrape = scrape_configuration(lab.node("ha3")?)?
        .replace("targets\n", "targets\n        refresh_interval: 1s\n");
    let rules = root().join("dashboards/rules.yml");
    let configuration = format!(
        "{QUICK}rule_files: ['{}']\n{scrape}{FOREIGN}",
        rules.display()
    );
    let _prometheus = Prometheus::start(&lab.logs().with_file_name("prometheus"), &configuration)?;
    for node in lab.nodes() {
        let replica = listen_on(node.machine(), "127.0.0.1:8008")?;
        thread::spawn(move || replica.incoming().flatten().for_each(answer_as_replica));
    }
    for node in &lab.nodes()[..2] {
        fs::write(node.config(), &two)?;
        node.start()?;
    }
    let cluster = Cluster::watch(lab)?;
    let (lab, [ha1, ha2, ha3]) = (&cluster.lab, cluster.lab.nodes()) else {
        return Err("three nodes".into());
    };
    // Also waits for a later scrape of each node, so that Prometheus records every state of the
    // routine.
    let sees = |query: &str, wanted: f64| {
        let is_seen =
            || Prometheus::number(query).is_some_and(|number| (number - wanted).abs() < 0.1);
        lab.wait_for(
            &format!("{query} to be {wanted}"),
            2 * WAIT_TIMEOUT,
            is_seen,
        )?;
        let since: f64 = seconds_ago(Instant::now()).parse().unwrap_or_default();
        let scraped = || Prometheus::number("min(timestamp(up{job='chinthe'}))");
        lab.wait_for("the next scrapes", WAIT_TIMEOUT, || {
            scraped().is_some_and(|at| at > since)
        })
    };
    let reload = |text: &str| {
        [ha1, ha2]
            .into_iter()
            .try_for_each(|node| change(node, text).map(drop))
    };
    let operate = |node: &Node, words: &[&str]| node.command().args(words).succeed().map(drop);
    let await_tiles = |wanted: &[(&str, &str)]| {
        let mut last = Vec::new();
        let result = lab.wait_for(&format!("the tiles {wanted:?}"), WAIT_TIMEOUT, || {
            last = tiles(None).unwrap_or_default();
            wanted.iter().all(|(title, colour)| {
                last.iter()
                    .any(|tile| tile.0 == *title && tile.1 == *colour)
            })
        });
        result.inspect_err(|_| eprintln!("{last:?}"))
    };
    let well = [
        "VIPs in trouble",
        "Services down",
        "Nodes down",
        "Backends and checks down",
        "Problems",
    ];
    let well = well.map(|title| format!("cluster: {title}"));
    let mut well: Vec<_> = well.iter().map(|title| (title.as_str(), "green")).collect();
    well.push(("service: Backends up", "green"));
    sees("sum(chinthe_ready)", 2.0)?;
    sees("count(up{job='other'})", 2.0)?;
    sees(
        "max(chinthe_service_backends{service='db', state='unavailable'})",
        1.0,
    )?;
    await_tiles(&well)?;
    let began = Instant::now();

    reload(&two.with_options("service.0.backend.0", "weight = 2"))?;
    sees("max(chinthe_backend_weight)", 2.0)?;
    for node in [ha1, ha2] {
        operate(node, &["upgrade"])?;
    }
    for (words, query, wanted) in [
        (
            &["drain", "myweb/web1"][..],
            "max(chinthe_service_backends{state='drain'})",
            1.0,
        ),
        (
            &["ready", "myweb/web1"],
            "max(chinthe_service_backends{state='drain'})",
            0.0,
        ),
        (
            &["drain", "--node", "ha1"],
            "chinthe_vip_active{node='ha2'}",
            1.0,
        ),
        (
            &["ready", "--node", "ha1"],
            "chinthe_vip_active{node='ha1'}",
            1.0,
        ),
        (
            &["move", "vi_1", "ha2"],
            "chinthe_vip_active{node='ha2'}",
            1.0,
        ),
        (
            &["move", "vi_1", "ha1"],
            "chinthe_vip_active{node='ha1'}",
            1.0,
        ),
    ] {
        operate(ha1, words)?;
        sees(query, wanted)?;
    }
    reload(&format!("{two}{SECOND_VIP}"))?;
    sees("sum(chinthe_vip_active)", 2.0)?;
    reload(&three)?;
    sees("min(chinthe_cluster_expected_members)", 3.0)?;
    ha3.start()?;
    sees("sum(chinthe_ready)", 3.0)?;
    ha3.terminate()?;
    sees("up{node='ha3'}", 0.0)?;
    ha3.wait_exit(WAIT_TIMEOUT)?;
    reload(&two)?;
    await_tiles(&well)?;
    // An alert that is pending now would fire later.
    let alerts = |selector: &str, instant| series(&format!("ALERTS{{{selector}}}"), instant, began);
    let quiet = lab.wait_for("no alert to be pending", WAIT_TIMEOUT, || {
        alerts("", true) == Ok(Vec::new())
    });
    quiet.inspect_err(|_| eprintln!("{:?}", alerts("", true)))?;
    assert_eq!(alerts("alertstate='firing'", false)?, [Value::Null; 0]);
    let mut red = tiles(Some(began))?;
    red.retain(|(title, colour)| colour == "red" && title != STALLS);
    assert_eq!(red, []);

    // A dead node is down until the operator removes it.
    reload(&three)?;
    ha3.start()?;
    sees("sum(chinthe_member_up{member='ha3'})", 3.0)?;
    ha3.kill9_both()?;
    await_tiles(&[("cluster: Nodes down", "red")])?;
    sees("count(ALERTS{alertname='ChintheNodeDown'})", 1.0)?;
    reload(&two)?;
    await_tiles(&well)?;
    sees("absent(ALERTS{alertname='ChintheNodeDown'})", 1.0)?;
    assert_eq!(targets(ha1)?.len(), 2);

    [ha1, ha2].into_iter().try_for_each(Node::kill9_both)?;
    sees("sum(up{job='chinthe'})", 0.0)?;
    let mut tiles = tiles(None)?;
    tiles.retain(|(_, colour)| colour != "gray");
    assert_eq!(
        tiles,
        [("cluster: Nodes down".to_owned(), "red".to_owned())]
    );
    Ok(())
}

fn answer_as_replica(mut check: TcpStream) {
    // The next check follows one that has failed.
    let _ = check
        .read(&mut [0; 1024])
        .and_then(|_| check.write_all(b"HTTP/1.0 503 Replica\r\n\r\n"));
}

/// The colours that the tiles of all dashboards have now, or have had `since` then. Each has its
/// dashboard and title.
fn tiles(since: Option<Instant>) -> Result<Vec<(String, String)>, Box<dyn Error>> {
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let mut tiles = BTreeSet::new();
    for (name, board) in boards()? {
        for panel in panels(&board).filter(|panel| panel["type"] == "stat") {
            let query = panel["targets"][0]["expr"].as_str().unwrap_or_default();
            // All scrapes can fail together if the machine that runs the test stalls.
            let scraped = since.map_or("", |_| " and on () up{job='chinthe'} == 1");
            let all = series(
                &format!("({query}){scraped}"),
                since.is_none(),
                since.unwrap_or_else(Instant::now),
            )?;
            let points = all.iter().flat_map(|one| {
                list(&one["values"])
                    .into_iter()
                    .chain([one["value"].clone()])
            });
            let mut values: Vec<f64> = points
                .filter_map(|point| point[1].as_str()?.parse().ok())
                .collect();
            values.extend(values.is_empty().then_some(f64::NAN));
            let steps = list(&panel["fieldConfig"]["defaults"]["thresholds"]["steps"]);
            for value in values {
                // As in Grafana, a tile without a value has the colour of the first step.
                let step = steps
                    .iter()
                    .rfind(|step| step["value"].as_f64().is_none_or(|from| value >= from));
                let colour = step
                    .and_then(|step| step["color"].as_str())
                    .ok_or("no threshold")?;
                tiles.insert((
                    format!("{name}: {}", panel["title"].as_str().unwrap_or_default()),
                    colour.to_owned(),
                ));
            }
        }
    }
    Ok(tiles.into_iter().collect())
}

/// The trace id of an exemplar of a histogram.
fn exemplar(histogram: &str, began: Instant) -> Result<String, Box<dyn Error>> {
    let start = seconds_ago(began);
    let end = seconds_ago(Instant::now());
    let exemplars = Prometheus::api(
        "query_exemplars",
        &[("query", histogram), ("start", &start), ("end", &end)],
    )?;
    Ok(exemplars[0]["exemplars"][0]["labels"]["trace_id"]
        .as_str()
        .unwrap_or_default()
        .to_owned())
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The output of `chinthe prometheus-config` on a node.
fn scrape_configuration(node: &Node) -> Result<String, Box<dyn Error>> {
    Ok(Command::new(CHINTHE)
        .args(["prometheus-config", "--config"])
        .arg(node.config())
        .succeed()?)
}

/// All dashboards by file name.
pub(super) fn boards() -> Result<Vec<(String, Value)>, Box<dyn Error>> {
    let mut boards = Vec::new();
    for entry in fs::read_dir(root().join("dashboards"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|ending| ending == "json") {
            let name = path
                .file_stem()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            boards.push((name, serde_json::from_str(&fs::read_to_string(&path)?)?));
        }
    }
    assert!(boards.len() >= 4, "there are {} boards", boards.len());
    Ok(boards)
}

/// The rows and panels of a dashboard, also the panels in collapsed rows.
pub(super) fn panels(board: &Value) -> impl Iterator<Item = &Value> {
    fn children(parent: &Value) -> impl Iterator<Item = &Value> {
        parent["panels"].as_array().into_iter().flatten()
    }
    children(board).flat_map(|panel| iter::once(panel).chain(children(panel)))
}

/// Replaces the variables in a query.
fn filled(query: &str) -> String {
    VARIABLES
        .iter()
        .fold(query.to_owned(), |query, (name, value)| {
            query.replace(name, value)
        })
}

/// A time in the format of Prometheus' API.
fn seconds_ago(moment: Instant) -> String {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    format!(
        "{:.3}",
        since.saturating_sub(moment.elapsed()).as_secs_f64()
    )
}

/// The series of a query since `began`, or now.
pub(crate) fn series(query: &str, instant: bool, began: Instant) -> Result<Vec<Value>, String> {
    let query = filled(query);
    let start = seconds_ago(began);
    let end = seconds_ago(Instant::now());
    let answer = if instant {
        Prometheus::api("query", &[("query", &query)])
    } else {
        Prometheus::api(
            "query_range",
            &[
                ("query", &query),
                ("start", &start),
                ("end", &end),
                ("step", "1"),
            ],
        )
    };
    let answer = answer.map_err(|error| format!("{query}: {error}"))?;
    Ok(answer["result"].as_array().cloned().unwrap_or_default())
}

/// Whether a series has a value.
pub(crate) fn has_number(series: &Value) -> bool {
    let values = series["values"]
        .as_array()
        .cloned()
        .unwrap_or_else(|| vec![series["value"].clone()]);
    values
        .iter()
        .any(|value| value[1].as_str().is_some_and(|number| number != "NaN"))
}

/// The errors in a dashboard's queries.
fn judge(name: &str, board: &Value, began: Instant) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut queries = 0;
    for panel in panels(board) {
        let title = panel["title"].as_str().unwrap_or_default();
        for target in panel["targets"].as_array().into_iter().flatten() {
            let query = target["expr"].as_str().unwrap_or_default();
            queries += 1;
            // A panel that hides zeros is empty while nothing happens.
            let may_be_empty =
                panel["fieldConfig"]["defaults"]["noValue"] == "nothing in this range";
            let query = query
                .strip_suffix(" > 0")
                .filter(|_| may_be_empty)
                .unwrap_or(query);
            // No fault of this test lasts until its alert fires.
            let pending = query.replace("alertstate=\"firing\"", "alertstate=\"pending\"");
            match series(
                &pending,
                target["instant"] == true && pending == query,
                began,
            ) {
                Err(error) => wrong.push(format!("{name}: {title}: {error}")),
                Ok(all) if !all.iter().any(has_number) => {
                    wrong.push(format!("{name}: {title}: nothing: {}", filled(query)));
                }
                Ok(all) => {
                    for label in labels(target["legendFormat"].as_str().unwrap_or_default()) {
                        if all.iter().any(|one| one["metric"][&label].is_null()) {
                            wrong.push(format!(
                                "{name}: {title}: no label `{label}` on {}",
                                all[0]["metric"]
                            ));
                        }
                    }
                }
            }
        }
    }
    for annotation in board["annotations"]["list"]
        .as_array()
        .into_iter()
        .flatten()
    {
        let Some(query) = annotation["expr"].as_str() else {
            continue;
        };
        let texts = [&annotation["titleFormat"], &annotation["textFormat"]];
        match series(query, false, began) {
            Err(error) => wrong.push(format!("{name}: {error}")),
            Ok(all) if all.is_empty() => {
                wrong.push(format!("{name}: {}: nothing", annotation["name"]));
            }
            Ok(all) => {
                for label in texts
                    .iter()
                    .flat_map(|text| labels(text.as_str().unwrap_or_default()))
                {
                    if all[0]["metric"][&label].is_null() {
                        wrong.push(format!(
                            "{name}: {}: no label `{label}`",
                            annotation["name"]
                        ));
                    }
                }
            }
        }
    }
    for variable in board["templating"]["list"].as_array().into_iter().flatten() {
        let Some(query) = variable["query"]["query"].as_str() else {
            continue;
        };
        let inside = query
            .strip_prefix("label_values(")
            .and_then(|rest| rest.strip_suffix(')'));
        let (metric, label) = inside
            .and_then(|inside| inside.rsplit_once(", "))
            .unwrap_or_default();
        match series(&format!("group by ({label}) ({metric})"), true, began) {
            Ok(all) if all.iter().any(|one| !one["metric"][label].is_null()) => {}
            other => wrong.push(format!("{name}: variable {}: {other:?}", variable["name"])),
        }
    }
    eprintln!("{name}: {queries} queries");
    wrong
}

/// The labels in a legend.
fn labels(legend: &str) -> Vec<String> {
    legend
        .split("{{")
        .skip(1)
        .filter_map(|rest| rest.split("}}").next())
        .map(|name| name.trim().to_owned())
        .collect()
}

/// The errors in the rules: a rule that Prometheus can't evaluate, a recording rule without series,
/// or an alert with an unknown metric.
fn judge_rules() -> Result<Vec<String>, Box<dyn Error>> {
    let names = names()?;
    let mut wrong = Vec::new();
    let mut count = 0;
    let groups = Prometheus::api("rules", &[])?;
    for rule in groups["groups"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|g| g["rules"].as_array())
        .flatten()
    {
        count += 1;
        let name = rule["name"].as_str().unwrap_or_default();
        if rule["health"] != "ok" {
            wrong.push(format!("{name}: {} {}", rule["health"], rule["lastError"]));
        }
        if rule["type"] == "recording" && !names.contains(name) {
            wrong.push(format!("{name}: no series"));
        }
        let query = rule["query"].as_str().unwrap_or_default();
        let words = query.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_' || c == ':'));
        let metrics = words.filter(|word| {
            ["chinthe_", "process_", ":chinthe_"]
                .iter()
                .any(|p| word.contains(p))
        });
        wrong.extend(
            metrics
                .filter(|metric| !names.contains(*metric))
                .map(|metric| format!("{name}: no {metric}")),
        );
    }
    assert!(count > 30, "{count} rules");
    Ok(wrong)
}

/// The names of all metrics in Prometheus.
pub(crate) fn names() -> Result<BTreeSet<String>, Box<dyn Error>> {
    let names = Prometheus::api("label/__name__/values", &[])?;
    Ok(names
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect())
}
