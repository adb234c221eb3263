//! The Markdown files: every command, configuration and link in them works, and their generated tables are up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};
use std::process::{Command, Stdio};

use strum::VariantArray;

use chinthe_config as config;
use chinthe_core::Cause;
use chinthe_report::status::{
    Backend, BackendTraffic, Check, DaemonCounters, Member, MemberState, ProblemKind, Service,
    ServiceTraffic, Status, Track, Verdict, Vip,
};
use chinthe_report::telemetry::{Metrics, MetricsFormat, VOCABULARY};

const README: &str = include_str!("../README.md");
const REFERENCE: &str = include_str!("../config/guide/reference.md");
const DASHBOARDS: &str = include_str!("../dashboards/README.md");

fn top() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The text of all Markdown files, by their path from the top folder. Folders of builds and of other programs are left out.
fn pages() -> BTreeMap<String, String> {
    let mut pages = BTreeMap::new();
    let mut folders = vec![top().to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).expect("the folder is readable") {
            let entry = entry.expect("the folder is readable");
            let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                let is_hidden = name.starts_with('.') && name != ".github";
                let is_built = name == "target" || path.join("CACHEDIR.TAG").exists();
                if !is_hidden && !is_built && name != "node_modules" {
                    folders.push(path);
                }
            } else if path.extension().is_some_and(|ending| ending == "md") {
                let name = path.strip_prefix(top()).expect("it is below the top").display().to_string();
                pages.insert(name, std::fs::read_to_string(&path).expect("the page is text"));
            }
        }
    }
    pages
}

/// The code blocks in this language, without their indentation.
fn blocks(text: &str, language: &str) -> Vec<String> {
    let mut blocks = Vec::new();
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        if let Some(found) = line.trim_start().strip_prefix("```") {
            let block: Vec<&str> = lines.by_ref().map(str::trim).take_while(|line| *line != "```").collect();
            if found == language {
                blocks.push(block.join("\n"));
            }
        }
    }
    blocks
}

/// The first cells of the table with this header, without quotes.
fn first_column(text: &str, header: &str) -> BTreeSet<String> {
    let rows = text.lines().skip_while(|line| !line.starts_with(header)).skip(2);
    let rows = rows.take_while(|line| line.starts_with('|'));
    let cells = rows.filter_map(|row| row.split('|').nth(1));
    let cells: BTreeSet<String> = cells.map(|cell| cell.trim().replace('`', "")).collect();
    assert!(!cells.is_empty(), "there is no table `{header}`");
    cells
}

fn help(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_chinthe"))
        .args(arguments)
        .arg("--help")
        .stdin(Stdio::null())
        .output()
        .expect("the program starts");
    assert!(output.status.success(), "`chinthe {}` doesn't exist", arguments.join(" "));
    String::from_utf8(output.stdout).expect("help is text")
}

/// Compares the generated part `name` of a file. If it is out of date, writes the new file beside the build.
fn assert_generated(path: &str, text: &str, name: &str, expected: &str) {
    let (begin, end) = (format!("<!-- {name}: generated"), format!("<!-- end of {name} -->"));
    let start = text.find(&begin).expect("the part has a begin");
    let start = start + text[start..].find('\n').expect("the comment ends") + 1;
    let stop = text.find(&end).expect("the part has an end");
    if text[start..stop] != *expected {
        let fresh = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(path.replace('/', "-"));
        let new = format!("{}{expected}{}", &text[..start], &text[stop..]);
        std::fs::write(&fresh, new).expect("the build's folder is writable");
        panic!("the {name} in {path} are out of date: cp {} {path}", fresh.display());
    }
}

#[test]
fn the_first_page_is_short_and_begins_with_the_two_commands() {
    assert!(README.lines().count() <= 200);
    let first: Vec<&str> = README.lines().take(45).collect();
    for command in ["cargo run -- lab --script demo", "tests/run"] {
        assert!(first.iter().any(|line| line.starts_with(command)), "`{command}`");
    }
}

#[test]
fn every_command_in_the_documentation_exists_with_its_options() {
    let mut count = 0;
    for (path, text) in &pages() {
        let blocks = blocks(text, "sh").join("\n");
        let commands = blocks
            .lines()
            .filter_map(|line| line.strip_prefix("chinthe ").or_else(|| line.strip_prefix("cargo run -- ")));
        for command in commands {
            let words: Vec<&str> = command.split_whitespace().take_while(|word| *word != "#").collect();
            let help = help(&words[..1]);
            for option in words.iter().filter(|word| word.starts_with("--")) {
                assert!(help.contains(option), "{path}: `chinthe {command}`: no `{option}`");
            }
            count += 1;
        }
    }
    assert!(count > 20, "only {count} found");
}

#[test]
fn the_operating_guide_has_the_exit_status_of_every_command() {
    let help = help(&[]);
    let listed = help.lines().skip_while(|line| !line.starts_with("Commands:")).skip(1);
    // A long description continues in lines with more indentation.
    let listed = listed.filter(|line| !line.starts_with("   "));
    let commands =
        listed.take_while(|line| !line.is_empty()).filter_map(|line| line.split_whitespace().next());
    let commands: BTreeSet<String> = commands.map(|command| format!("chinthe {command}")).collect();
    assert_eq!(first_column(REFERENCE, "| command | exit status"), commands);
}

#[test]
fn the_first_page_shows_the_configuration_that_the_import_writes() {
    let [shown] = &blocks(README, "toml")[..] else { panic!("the first page has one configuration") };
    let digest = |text: &str| {
        let (config, _) = config::parse(text, "it").expect("the configuration is valid");
        config::digest(&config)
    };
    assert_eq!(digest(shown), digest(include_str!("../config/post.toml")));
}

#[test]
fn the_operating_guide_has_all_options() {
    assert_generated("config/guide/reference.md", REFERENCE, "options", &config::reference());
}

#[test]
fn the_list_of_metrics_is_complete() {
    let text = "[cluster]\nname = 'a'\nseeds = []\n\
        [[vip]]\nname = 'b'\naddress = '192.0.2.1'\ninterface = 'eth1'\n\
        [[service]]\nname = 'c'\nlisten = ['*:80']\n[[service.backend]]\nname = 'd'\naddress = '192.0.2.2:80'\n";
    let (config, _) = config::parse(text, "it").expect("it is valid");
    let status = Status {
        members: vec![Member {
            name: "e".into(),
            address: "192.0.2.3".into(),
            state: MemberState::Alive,
            version: String::new(),
            config: String::new(),
            own: false,
            witness: false,
            admin: None,
            last_seen: Some(jiff::Timestamp::now()),
            secret_ids: Vec::new(),
        }],
        nodes_up: [("e".into(), true)].into(),
        vips: vec![Vip { holder: Some("e".into()), tracks: vec![Track::default()], ..Vip::default() }],
        services: vec![Service {
            enabled: true,
            traffic: ServiceTraffic { rejected: vec![("f", 0)], ..ServiceTraffic::default() },
            backends: vec![Backend {
                traffic: BackendTraffic { connect_failures: vec![("f", 0)], ..BackendTraffic::default() },
                ..Backend::default()
            }],
            ..Service::default()
        }],
        checks: vec![Check { name: "g".into(), health: Verdict::Unknown, reason: None }],
        daemon: DaemonCounters { admin_requests: vec![("/", 200, 0)], ..DaemonCounters::default() },
        ..Status::default()
    };
    let scrape = Metrics::new(&config, "").render(MetricsFormat::Text, &status);
    assert_generated("dashboards/README.md", DASHBOARDS, "metrics", &metrics_table(&scrape));
}

/// A table of the metrics in a scrape: name, labels and help.
fn metrics_table(scrape: &str) -> String {
    let mut metrics: Vec<(&str, &str, Vec<&str>)> = Vec::new();
    for line in scrape.lines() {
        if let Some((name, help)) = line.strip_prefix("# HELP ").and_then(|rest| rest.split_once(' ')) {
            metrics.push((name, help, Vec::new()));
        } else if let (Some((_, labels)), Some((_, _, known))) = (line.split_once('{'), metrics.last_mut()) {
            let names = labels.split("\",").filter_map(|pair| pair.split_once('=')).map(|(name, _)| name);
            for name in names.filter(|name| *name != "le") {
                if !known.contains(&name) {
                    known.push(name);
                }
            }
        }
    }
    let rows =
        metrics.iter().map(|(name, help, labels)| format!("| `{name}` | {} | {help} |\n", labels.join(", ")));
    format!("| metric | labels | meaning |\n|---|---|---|\n{}", rows.collect::<String>())
}

#[test]
fn the_list_of_events_is_complete() {
    let rows = VOCABULARY.iter().map(|event| {
        let level = event.level.as_str().to_lowercase();
        format!("| `{}` | {level} | {} | {} |\n", event.name, event.fields.join(", "), event.meaning)
    });
    let table =
        format!("| event | level | fields | meaning |\n|---|---|---|---|\n{}", rows.collect::<String>());
    assert_generated("dashboards/README.md", DASHBOARDS, "events", &table);
}

#[test]
fn the_list_of_problems_is_complete() {
    let rows = ProblemKind::ALL.map(|kind| {
        let severity = if kind.degrades() { "degraded" } else { "note" };
        format!("| `{}` | {severity} | {} |\n", kind.as_str(), kind.meaning())
    });
    let table = format!("| kind | shown as | meaning |\n|---|---|---|\n{}", rows.concat());
    assert_generated("dashboards/README.md", DASHBOARDS, "problems", &table);
}

#[test]
fn the_list_of_causes_is_complete() {
    let causes: BTreeSet<String> = Cause::VARIANTS.iter().map(|cause| cause.as_str().to_owned()).collect();
    assert_eq!(first_column(DASHBOARDS, "| cause |"), causes);
}

#[test]
fn every_link_leads_to_a_file_and_a_heading() {
    let mut headings: BTreeMap<PathBuf, String> = BTreeMap::new();
    for (path, text) in &pages() {
        headings.insert(path.into(), text.lines().filter(|line| line.starts_with('#')).map(anchor).collect());
    }
    for (path, text) in &pages() {
        let folder = Path::new(path).parent().expect("a file is in a folder");
        for link in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            if link.starts_with("http") {
                continue;
            }
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { path.into() } else { normalized(&folder.join(file)) };
            assert!(top().join(&target).exists(), "{path}: {link}");
            if let (false, Some(known)) = (heading.is_empty(), headings.get(&target)) {
                assert!(known.contains(&format!("#{heading}\n")), "{path}: {link} has no such heading");
            }
        }
    }
}

/// The anchor of a heading, as GitHub makes it.
fn anchor(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    let text: String = text.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect();
    format!("#{text}\n")
}

/// A path without `..`.
fn normalized(path: &Path) -> PathBuf {
    let mut normalized = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir {
            normalized.pop();
        } else {
            normalized.push(part);
        }
    }
    normalized
}
