//! Static checks of dashboards and rules: the rules of dashboard-linter, and that everything they
//! refer to exists. The tests in `tests/e2e/monitoring/dashboards.rs` run their queries.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::iter;
use std::path::{Path, PathBuf};

use serde_json::Value;

const RULES: &str = include_str!("../dashboards/rules.yml");
const RULE_TESTS: &str = include_str!("../dashboards/rules-test.yml");
const ALERTMANAGER: &str = include_str!("../dashboards/alertmanager.yml");
const RUNBOOK: &str = include_str!("../dashboards/RUNBOOK.md");
const EXCEPTIONS: &str = include_str!("../dashboards/.lint");

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("dashboards")
}

/// All dashboards by file name.
fn boards() -> BTreeMap<String, Value> {
    let files = fs::read_dir(directory())
        .expect("the directory is there")
        .flatten()
        .map(|entry| entry.path());
    let boards = files
        .filter(|path| path.extension().is_some_and(|ending| ending == "json"))
        .map(|path| {
            let text = fs::read_to_string(&path).expect("it can be read");
            let name = path
                .file_stem()
                .expect("it has a name")
                .to_string_lossy()
                .into_owned();
            (name, serde_json::from_str(&text).expect("it is JSON"))
        });
    boards.collect()
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The panels except rows, also those in collapsed rows.
fn panels(board: &Value) -> impl Iterator<Item = &Value> {
    list(&board["panels"])
        .flat_map(|panel| iter::once(panel).chain(list(&panel["panels"])))
        .filter(|panel| panel["type"] != "row")
}

fn rows(board: &Value) -> impl Iterator<Item = &Value> {
    list(&board["panels"]).filter(|panel| panel["type"] == "row")
}

/// Whether `.lint` has an exception for a panel, with its reason.
fn is_excepted(rule: &str, panel: &str) -> bool {
    let after = EXCEPTIONS
        .split(&format!("\n  {rule}:\n"))
        .nth(1)
        .unwrap_or_default();
    let section = after
        .lines()
        .take_while(|line| line.starts_with("    "))
        .collect::<Vec<_>>();
    let has_reason = section
        .iter()
        .any(|line| line.trim().starts_with("reason: "));
    has_reason
        && section
            .iter()
            .any(|line| line.trim() == format!("panel: {panel}"))
}

#[test]
fn there_are_four_dashboards_with_stable_ids() {
    let ids: BTreeMap<String, String> = boards()
        .iter()
        .map(|(file, board)| (file.clone(), text(&board["uid"]).to_owned()))
        .collect();
    for name in ["cluster", "service", "node", "failover"] {
        assert_eq!(ids.get(name), Some(&format!("chinthe-{name}")));
    }
    for (file, board) in boards() {
        assert_eq!(
            (&board["schemaVersion"], &board["editable"]),
            (&42.into(), &false.into()),
            "{file}"
        );
        assert!(list(&board["tags"]).any(|tag| tag == "chinthe"), "{file}");
        let links: BTreeSet<&str> = list(&board["links"])
            .map(|link| text(&link["type"]))
            .collect();
        assert_eq!(links, BTreeSet::from(["dashboards"]), "{file}");
        let document = board.to_string();
        for target in document.split("/d/").skip(1) {
            let id: String = target
                .chars()
                .take_while(|c| c.is_alphanumeric() || *c == '-')
                .collect();
            assert!(
                ids.values().any(|known| *known == id),
                "{file}: no board is called {id}"
            );
        }
    }
}

#[test]
fn all_dashboards_together_have_at_most_60_panels_and_rows() {
    let count: usize = boards()
        .values()
        .map(|board| panels(board).chain(rows(board)).count())
        .sum();
    assert!(count <= 60, "there are {count}");
}

#[test]
fn each_dashboard_fits_on_one_screen_and_has_its_details_in_collapsed_rows() {
    // A unit of Grafana's grid is 38 pixels high, and a browser has about 900 for the panels.
    const SCREEN: u64 = 24;
    for (file, board) in boards() {
        assert!(rows(&board).count() > 0, "{file}: no row");
        for row in rows(&board) {
            assert_eq!(row["collapsed"], true, "{file}: {}", row["title"]);
        }
        for panel in list(&board["panels"]) {
            let place = &panel["gridPos"];
            let extent = place["y"].as_u64().zip(place["h"].as_u64());
            assert!(
                extent.is_some_and(|(y, h)| y + h <= SCREEN),
                "{file}: {} is below the first screen",
                panel["title"]
            );
        }
    }
}

#[test]
fn a_query_has_at_most_300_characters_and_needs_no_recording_rule() {
    for (file, board) in boards() {
        let targets = panels(&board).flat_map(|panel| list(&panel["targets"]));
        for target in targets.chain(list(&board["annotations"]["list"])) {
            let query = text(&target["expr"]);
            assert!(query.len() <= 300, "{file}: {}: {query}", query.len());
            assert!(!query.contains(":chinthe_"), "{file}: {query}");
        }
    }
}

#[test]
fn the_first_dashboard_shows_traffic_holders_and_health_views_without_a_click() {
    let board = &boards()["cluster"];
    let targets = list(&board["panels"]).flat_map(|panel| list(&panel["targets"]));
    let queries: Vec<&str> = targets.map(|target| text(&target["expr"])).collect();
    let has = |parts: &[&str]| {
        let mut queries = queries.iter();
        queries.any(|query| parts.iter().all(|part| query.contains(part)))
    };
    for metric in [
        "chinthe_service_connections_total",
        "chinthe_service_connections_active",
        "chinthe_service_bytes_total",
        "chinthe_backend_connect_failures_total",
    ] {
        assert!(
            has(&[metric, "by (service)"]) && has(&[metric, "by (node)"]),
            "{metric}"
        );
    }
    assert!(has(&["chinthe_vip_holder_info"]) && has(&["chinthe_backend_state_info"]));
}

#[test]
fn no_two_panels_have_the_same_title_or_query() {
    let mut owners = BTreeMap::new();
    let mut repeats = Vec::new();
    for (file, board) in boards() {
        for panel in panels(&board) {
            let title = text(&panel["title"]);
            // A query that only adds the dashboard's own variable is still the same one.
            let queries = list(&panel["targets"]).map(|target| {
                text(&target["expr"])
                    .replace(", service=~\"$service\"", "")
                    .replace(", vip=~\"$vip\"", "")
            });
            for key in queries.chain([title.to_owned()]) {
                let name = format!("{file}: {title}");
                let earlier = owners.insert(key, name.clone());
                repeats.extend(earlier.map(|earlier| format!("{name} repeats {earlier}")));
            }
        }
    }
    assert_eq!(repeats, [""; 0]);
}

#[test]
fn the_dashboards_have_the_variables_that_the_linter_requires() {
    for (file, board) in boards() {
        let variables: BTreeMap<&str, &Value> = list(&board["templating"]["list"])
            .map(|v| (text(&v["name"]), v))
            .collect();
        let source = variables["datasource"];
        assert_eq!(
            (&source["query"], &source["label"]),
            (&"prometheus".into(), &"Data source".into()),
            "{file}"
        );
        for (name, label) in [("job", "Job"), ("instance", "Instance")] {
            let variable = variables[name];
            let is = (
                &variable["type"],
                &variable["label"],
                &variable["multi"],
                &variable["allValue"],
            );
            assert_eq!(
                is,
                (&"query".into(), &label.into(), &true.into(), &".+".into()),
                "{file}: {name}"
            );
        }
        for (name, variable) in variables
            .iter()
            .filter(|(_, variable)| variable["type"] == "query")
        {
            assert_eq!(
                variable["datasource"]["uid"], "${datasource}",
                "{file}: {name}"
            );
            // 2 means: update the choices when the time range changes.
            assert_eq!(variable["refresh"], 2, "{file}: {name}");
            assert_eq!(
                variable["definition"], variable["query"]["query"],
                "{file}: {name}"
            );
        }
    }
}

#[test]
fn every_panel_has_a_title_a_description_and_a_data_source() {
    for (file, board) in boards() {
        let mut numbers = BTreeSet::new();
        for panel in panels(&board) {
            let title = format!("{file}: {}", panel["title"]);
            assert!(
                numbers.insert(panel["id"].to_string()),
                "{title}: its number is another's"
            );
            assert!(
                !text(&panel["title"]).is_empty() && text(&panel["description"]).ends_with('.'),
                "{title}"
            );
            assert_eq!(panel["datasource"]["uid"], "${datasource}", "{title}");
            assert!(
                !text(&panel["fieldConfig"]["defaults"]["unit"]).is_empty(),
                "{title}: no unit"
            );
            assert!(
                list(&panel["fieldConfig"]["defaults"]["thresholds"]["steps"]).count() > 0,
                "{title}"
            );
            assert!(list(&panel["targets"]).count() > 0, "{title}: no query");
            let width = panel["gridPos"]["x"]
                .as_u64()
                .zip(panel["gridPos"]["w"].as_u64());
            assert!(
                width.is_some_and(|(x, w)| x + w <= 24),
                "{title}: it hangs over the edge"
            );
        }
    }
}

#[test]
fn every_query_selects_job_and_instance_and_uses_the_rate_interval() {
    for (file, board) in boards() {
        for panel in panels(&board) {
            for target in list(&panel["targets"]) {
                let title = text(&panel["title"]);
                let query = text(&target["expr"]);
                assert_eq!(
                    target["datasource"]["uid"], "${datasource}",
                    "{file}: {title}"
                );
                let selectors = query
                    .split('{')
                    .skip(1)
                    .filter_map(|rest| rest.split('}').next());
                for selector in selectors {
                    for label in ["job", "cluster", "instance"] {
                        let matcher = format!("{label}=~\"${label}");
                        assert!(
                            selector.contains(&matcher)
                                || is_excepted(&format!("target-{label}-rule"), title),
                            "{file}: {title}: no {matcher} in {query}"
                        );
                    }
                }
                let ranges = query
                    .split('[')
                    .skip(1)
                    .filter_map(|rest| rest.split(']').next());
                for range in ranges.filter(|range| *range != "$__rate_interval") {
                    let excepted = is_excepted("target-rate-interval-rule", title);
                    assert!(range == "$__range" && excepted, "{file}: {title}: {range}");
                }
                // A counter is only useful with a rate.
                for (at, _) in query.match_indices("_total{") {
                    let start = query[..at]
                        .rfind(|c: char| !(c.is_alphanumeric() || c == '_'))
                        .unwrap_or(0);
                    let before = &query[..=start];
                    let counts = ["rate(", "increase(", "changes("]
                        .iter()
                        .any(|f| before.ends_with(f));
                    let counts = counts || is_excepted("target-counter-agg-rule", title);
                    assert!(counts, "{file}: {title}: a bare counter in {query}");
                }
            }
        }
    }
}

#[test]
fn every_exception_from_the_linter_is_needed_and_has_a_reason() {
    let boards = boards();
    let titles: BTreeSet<&str> = boards
        .values()
        .flat_map(panels)
        .map(|panel| text(&panel["title"]))
        .collect();
    let excepted = EXCEPTIONS
        .lines()
        .filter_map(|line| line.trim().strip_prefix("panel: "));
    let excepted: Vec<&str> = excepted.collect();
    assert!(!excepted.is_empty());
    for panel in excepted {
        assert!(titles.contains(panel), "no panel is called {panel}");
    }
    let rules = EXCEPTIONS
        .lines()
        .filter(|line| line.starts_with("  ") && line.ends_with("-rule:"))
        .count();
    assert_eq!(EXCEPTIONS.matches("reason: ").count(), rules);
}

/// The alerts in rules.yml by name.
fn alerts() -> BTreeMap<&'static str, &'static str> {
    let blocks = RULES.split("- alert: ").skip(1).map(|block| {
        let (name, rest) = block
            .split_once('\n')
            .expect("a block has more than a line");
        (name, rest)
    });
    blocks.collect()
}

#[test]
fn every_alert_has_a_description_and_a_runbook() {
    let headings = RUNBOOK.lines().filter_map(|line| line.strip_prefix("## "));
    let headings: BTreeSet<String> = headings.map(str::to_owned).collect();
    let mut used = BTreeSet::new();
    for (alert, block) in alerts() {
        for key in [
            "severity: ",
            "summary: ",
            "description: ",
            "dashboard_url: /d/chinthe-",
        ] {
            assert!(block.contains(key), "{alert}: no `{key}`");
        }
        let link = block
            .lines()
            .find_map(|line| line.trim().strip_prefix("runbook_url: RUNBOOK.md#"));
        let link = link.unwrap_or_else(|| panic!("{alert}: no paragraph"));
        assert!(
            RUNBOOK.contains(&format!("<a id=\"{link}\"></a>\n\n## {alert}\n")),
            "{alert}: RUNBOOK.md has no paragraph for it"
        );
        used.insert(alert.to_owned());
    }
    assert_eq!(used, headings, "a paragraph for an alert that isn't there");
    assert!(
        alerts().len() <= 30,
        "an operator on call has to know all of them"
    );
}

#[test]
fn the_summary_of_an_alert_is_constant_and_its_description_has_the_labels() {
    let mut summaries = BTreeSet::new();
    for (alert, block) in alerts() {
        let between = |start: &str, end: &str| {
            let (_, rest) = block.split_once(start).expect("the annotation is there");
            let (value, _) = rest.split_once(end).expect("another one follows");
            value
        };
        let summary = between("summary: ", "description: ");
        assert!(!summary.contains("{{"), "{alert}: {summary}");
        assert!(summaries.insert(summary), "{alert}: another one's summary");
        let description = between("description: ", "runbook_url: ");
        assert!(description.contains("$labels."), "{alert}: {description}");
    }
}

#[test]
fn every_alert_fires_in_a_test() {
    for alert in alerts().keys() {
        assert!(
            RULE_TESTS.contains(&format!("{{alertname=\"{alert}\"")),
            "{alert}"
        );
    }
}

#[test]
fn no_tile_is_green_without_data() {
    for (file, board) in boards() {
        for panel in panels(&board).filter(|panel| panel["type"] == "stat") {
            let title = format!("{file}: {}", panel["title"]);
            let defaults = &panel["fieldConfig"]["defaults"];
            // Grafana gives a tile without data the colour of the first step.
            assert_eq!(
                defaults["thresholds"]["steps"][0]["color"], "gray",
                "{title}"
            );
            assert_eq!(defaults["noValue"], "no data", "{title}");
            for target in list(&panel["targets"]) {
                assert_eq!(
                    target["instant"], true,
                    "{title}: it would show the last value of a dead node"
                );
                assert!(
                    !text(&target["expr"]).contains("vector("),
                    "{title}: it has a value without data"
                );
            }
        }
    }
}

/// Each trap is in code that the npm package of Grafana doesn't have. The comments name its files.
#[test]
fn no_panel_falls_into_a_trap_of_the_code_that_draws_it() {
    let mut traps = Vec::new();
    for (file, board) in boards() {
        for panel in panels(&board) {
            let defaults = &panel["fieldConfig"]["defaults"];
            let kind = text(&panel["type"]);
            let targets = || list(&panel["targets"]);
            let mut check = |is_trapped: bool, trap: &str| {
                traps.extend(is_trapped.then(|| format!("{file}: {}: {trap}", panel["title"])));
            };
            // pkg/promlib/models/query.go
            let has_step = !panel["interval"].is_null()
                || targets().any(|target| !target["interval"].is_null());
            check(
                has_step,
                "a minimum step can equal the window, and then events between two windows are lost",
            );
            // TimelineChart/utils.ts
            let by_thresholds =
                kind == "state-timeline" && defaults["color"]["mode"] == "thresholds";
            check(by_thresholds, "thresholds replace the states of a timeline");
            // TimelineChart/utils.ts, timeseries/utils.ts
            let fills_gaps = defaults["custom"]["spanNulls"] == true
                || text(&defaults["noValue"]).parse::<f64>().is_ok();
            check(fills_gaps, "a dead node keeps a value");
            // heatmap/fields.ts, result_transformer.ts
            let lacks_format =
                kind == "heatmap" && targets().any(|target| target["format"] != "heatmap");
            check(lacks_format, "the buckets stay cumulative");
            check(
                kind == "heatmap" && panel["options"]["yAxis"]["unit"].is_null(),
                "the axis has no unit",
            );
        }
    }
    assert_eq!(traps, [""; 0]);
}

#[test]
fn metrics_that_other_programs_have_too_are_limited_to_the_targets_of_chinthe() {
    for (file, board) in boards() {
        let targets = panels(&board).flat_map(|panel| list(&panel["targets"]));
        for query in targets
            .chain(list(&board["annotations"]["list"]))
            .map(|target| text(&target["expr"]))
        {
            // An operation between two such metrics keeps their targets, so one filter is enough.
            let is_shared = ["process_", "(up{", " up{"]
                .iter()
                .any(|start| query.contains(start));
            assert_eq!(
                usize::from(is_shared),
                query.matches(" and on (job, ").count(),
                "{file}: {query}"
            );
        }
    }
}

#[test]
fn graphs_hide_series_that_are_always_zero() {
    for (file, board) in boards() {
        for panel in panels(&board).filter(|panel| panel["type"] == "timeseries") {
            let is_filtered =
                list(&panel["targets"]).all(|target| text(&target["expr"]).ends_with(" > 0"));
            let mut overrides = list(&panel["fieldConfig"]["overrides"]);
            let is_hidden =
                overrides.any(|entry| entry["matcher"]["options"]["reducer"] == "allIsZero");
            assert!(is_filtered || is_hidden, "{file}: {}", panel["title"]);
        }
    }
}

#[test]
fn links_pass_only_variables_that_their_dashboard_has() {
    let boards = boards();
    for document in boards
        .values()
        .map(Value::to_string)
        .chain([RULES.to_owned()])
    {
        for link in document
            .split("/d/chinthe-")
            .skip(1)
            .filter_map(|rest| rest.split(['"', '\n']).next())
        {
            let (board, parameters) = link.split_once('?').unwrap_or((link, ""));
            for parameter in parameters.split('&') {
                let set = parameter
                    .strip_prefix("var-")
                    .and_then(|rest| rest.split('=').next());
                let Some(name) =
                    set.or_else(|| parameter.strip_prefix("${")?.strip_suffix(":queryparam}"))
                else {
                    continue;
                };
                assert!(
                    list(&boards[board]["templating"]["list"]).any(|known| known["name"] == name),
                    "{link}"
                );
            }
        }
    }
}

/// `chinthe_node_problems` has no notes, and `chinthe_problems` has.
#[test]
fn notes_fire_no_alert_and_colour_no_tile() {
    assert!(!RULES.contains("chinthe_problems"));
    let boards = boards();
    let tile = panels(&boards["cluster"])
        .find(|panel| panel["title"] == "Problems")
        .expect("it is there");
    let query = text(&tile["targets"][0]["expr"]);
    let (count, _) = query.split_once(" or 0 * ").expect("it has a default");
    assert!(!count.contains("chinthe_problems"), "{query}");
}

#[test]
fn no_rule_reads_an_alert() {
    assert!(!RULES.contains("ALERTS"));
}

#[test]
fn every_inhibition_names_known_alerts_and_is_limited_to_one_object() {
    let (_, inhibitions) = ALERTMANAGER
        .split_once("\ninhibit_rules:")
        .expect("it has some");
    for inhibition in inhibitions.split("- source_matchers:").skip(1) {
        let objects = ["service", "vip", "node"].map(|label| format!("equal: [cluster, {label}"));
        assert!(
            objects.iter().any(|equal| inhibition.contains(equal)),
            "{inhibition}"
        );
        for pattern in inhibition.split("Chinthe").skip(1) {
            let names = pattern.split([')', ']', ',']).next().unwrap_or_default();
            for name in names.trim_start_matches('(').split('|') {
                assert!(alerts().contains_key(&*format!("Chinthe{name}")), "{name}");
            }
        }
    }
}
