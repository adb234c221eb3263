//! The Markdown files: every command, configuration and link in them works, and their generated
//! tables are up to date.

mod markdown;
mod reference;
mod versions;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use strum::VariantArray;

use chinthe_config::{self as config, options::SETTINGS};
use chinthe_core::Cause;
use chinthe_report::status::{
    Backend, Check, Endpoint, Member, MemberState, Problem, ProblemKind, Service, Status, Track,
    Verdict, Vip,
};
use chinthe_report::telemetry::{DaemonCounters, Metrics, MetricsFormat, VOCABULARY};

use self::markdown::examples::Example;
use self::markdown::{Page, shell};
use self::reference::assert_generated;

const README: &str = include_str!("../README.md");

const SHELLS: [&str; 3] = ["sh", "bash", "shell"];

/// The first cells of the table with this header, without quotes.
fn first_column(text: &str, header: &str) -> BTreeSet<String> {
    let rows = text
        .lines()
        .skip_while(|line| !line.starts_with(header))
        .skip(2);
    let rows = rows.take_while(|line| line.starts_with('|'));
    let cells = rows.filter_map(|row| row.split('|').nth(1));
    let cells: BTreeSet<String> = cells.map(|cell| cell.trim().replace('`', "")).collect();
    assert!(!cells.is_empty(), "there is no table `{header}`");
    cells
}

/// The program and all commands that its help lists, each with the words that call it.
fn public_commands() -> Vec<(Vec<String>, clap::Command)> {
    fn collect(before: &[String], command: &clap::Command) -> Vec<(Vec<String>, clap::Command)> {
        let words = [before, &[command.get_name().to_owned()]].concat();
        let public = command
            .get_subcommands()
            .filter(|below| !below.is_hide_set());
        let below = public.flat_map(|below| collect(&words, below));
        [(words.clone(), command.clone())]
            .into_iter()
            .chain(below)
            .collect()
    }
    collect(&[], &chinthe::cli::definition())
}

/// The arguments of chinthe in a command, also behind programs such as `docker exec NAME`.
fn chinthe_arguments(words: &[String]) -> Option<&[String]> {
    let is_chinthe = |word: &str| word == "chinthe" || word.ends_with("/chinthe");
    if is_chinthe(&words[0]) {
        return Some(&words[1..]);
    }
    if words.starts_with(&["cargo", "run"].map(String::from)) {
        return words.splitn(2, |word| word == "--").nth(1);
    }
    let at = words.windows(2).position(|pair| {
        is_chinthe(&pair[0])
            && chinthe::cli::definition()
                .find_subcommand(&pair[1])
                .is_some()
    })?;
    Some(&words[at + 1..])
}

/// Gives the arguments to the program's own parser. A sentence may name a command or an option
/// without the values that it needs.
fn parse(arguments: &[String], is_in_sentence: bool) -> Result<(), String> {
    let words = std::iter::once("chinthe").chain(arguments.iter().map(String::as_str));
    let Err(error) = chinthe::cli::definition().try_get_matches_from(words) else {
        return Ok(());
    };
    let lacks_value =
        error.get(ContextKind::InvalidValue) == Some(&ContextValue::String(String::new()));
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => Ok(()),
        ErrorKind::MissingRequiredArgument if is_in_sentence => Ok(()),
        _ if is_in_sentence && (lacks_value || arguments.is_empty()) => Ok(()),
        _ => Err(format!("`chinthe {}`: {error}", arguments.join(" "))),
    }
}

/// Fails with the mistakes that `find` returns for all pages.
fn assert_no_mistakes(mut find: impl FnMut(&Page) -> Vec<String>) {
    let mut mistakes = String::new();
    for page in Page::all() {
        mistakes.extend(
            find(&page)
                .iter()
                .map(|mistake| format!("\n{}: {mistake}", page.path.display())),
        );
    }
    assert!(mistakes.is_empty(), "{mistakes}");
}

#[test]
fn the_first_page_has_the_two_commands_before_its_first_section() {
    let (first, _) = README.split_once("\n## ").expect("the page has sections");
    for command in ["\ncargo run -- lab --script demo", "\ntests/run"] {
        assert!(first.contains(command), "{command}");
    }
}

#[test]
fn every_example_that_a_test_takes_from_a_page_exists() {
    let examples = Example::all();
    assert!(examples.len() > 40, "only {} found", examples.len());
    let missing: Vec<_> = examples.iter().filter(|one| !one.exists()).collect();
    assert!(missing.is_empty(), "{missing:#?}");
}

#[test]
fn the_parser_accepts_every_command_of_chinthe_in_the_documentation() {
    let mut count = 0;
    assert_no_mistakes(|page| {
        let outputs = page
            .blocks(&["text", "console"])
            .into_iter()
            .flat_map(str::lines);
        let prompts = outputs.filter_map(|line| line.strip_prefix("$ "));
        let scripts = page
            .blocks(&SHELLS)
            .into_iter()
            .chain(prompts)
            .map(|script| (script.to_owned(), false));
        let mut mistakes = Vec::new();
        for (script, is_in_sentence) in scripts.chain(page.inline_code().map(|code| (code, true))) {
            for words in shell::commands(&script.replace('…', "")) {
                if let Some(arguments) = chinthe_arguments(&words) {
                    count += 1;
                    mistakes.extend(parse(arguments, is_in_sentence).err());
                }
            }
        }
        mistakes
    });
    assert!(count > 100, "only {count} found");
}

#[test]
fn every_block_of_commands_is_a_valid_script_and_its_programs_from_this_repository_exist() {
    assert_no_mistakes(|page| {
        let mut mistakes = Vec::new();
        for script in page.blocks(&SHELLS) {
            let syntax = Command::new("bash")
                .args(["-n", "-c", script])
                .output()
                .expect("bash starts");
            if !syntax.status.success() {
                mistakes.push(String::from_utf8_lossy(&syntax.stderr).into_owned());
            }
            for words in shell::commands(script) {
                let program = Path::new(&words[0]);
                let is_ours = [".ci", "config", "tests"]
                    .iter()
                    .any(|directory| program.starts_with(directory));
                if is_ours && !program.exists() {
                    mistakes.push(format!("there is no `{}`", words[0]));
                }
            }
        }
        mistakes
    });
}

#[test]
fn every_whole_configuration_is_valid_and_every_excerpt_has_known_options() {
    assert_no_mistakes(|page| {
        let mut mistakes = Vec::new();
        for text in page.blocks(&["toml"]) {
            let has_seeds = text.contains("[cluster]") && text.contains("\nseeds = ");
            if has_seeds || text.contains("[cluster]\nname = ") {
                mistakes.extend(
                    config::parse(text, "block")
                        .err()
                        .map(|errors| format!("{errors:?}")),
                );
                continue;
            }
            // The keys below `[cluster.nodes]` are names of nodes.
            let lines = text
                .lines()
                .take_while(|line| !line.starts_with("[cluster.nodes]"));
            let keys = lines.filter_map(|line| Some(line.split_once(" = ")?.0));
            let keys = keys.filter(|key| key.chars().all(|c| c.is_alphanumeric() || c == '_'));
            let unknown = keys.filter(|key| !SETTINGS.iter().any(|setting| setting.key() == *key));
            mistakes.extend(unknown.map(|key| format!("there is no option `{key}`")));
        }
        mistakes
    });
}

#[test]
fn the_added_backend_and_service_fit_the_configuration_of_the_first_page() {
    let guide = include_str!("../config/guide/services.md");
    let (guide, _) = guide
        .split_once("## Choose how")
        .expect("the page has this section after the two examples");
    let page = Page::new(Path::new("both"), &[README, guide].concat());
    let text = page.blocks(&["toml"]).join("\n");
    let (config, _) = config::parse(&text, "it").expect("the configuration is valid");
    let backends = config.services.iter().map(|service| service.backends.len());
    assert_eq!(backends.collect::<Vec<_>>(), [3, 1]);
}

/// Writes the manual pages into a temporary directory. Returns a function that reads the
/// examples of one page.
fn manual_examples() -> impl Fn(&str) -> String {
    let directory = tempfile::tempdir().expect("a temporary directory can be created");
    let written = Command::new(env!("CARGO_BIN_EXE_chinthe"))
        .arg("man")
        .arg(directory.path())
        .status();
    assert!(written.expect("the program starts").success());
    move |file| {
        let page = fs::read_to_string(directory.path().join(file)).expect("the page exists");
        let section = page
            .split_once(".SH EXAMPLES\n.nf\n")
            .and_then(|(_, rest)| rest.split_once(".fi\n"));
        let (section, _) = section.unwrap_or_else(|| panic!("{file} has no examples"));
        section
            .replace("\\-", "-")
            .replace("\\*(Aq", "'")
            .replace("\\\\", "\\")
    }
}

#[test]
fn every_manual_page_has_examples_that_the_parser_accepts() {
    let examples = manual_examples();
    for (words, _) in public_commands() {
        let commands = shell::commands(&examples(&format!("man1/{}.1", words.join("-"))));
        assert!(
            commands.iter().any(|command| command.starts_with(&words)),
            "{words:?}: {commands:?}"
        );
        for arguments in commands
            .iter()
            .filter_map(|command| chinthe_arguments(command))
        {
            assert_eq!(parse(arguments, false), Ok(()));
        }
    }
    config::parse(&examples("man5/chinthe.toml.5"), "example").expect("the example is valid");
}

/// The options by which a command reaches a node. The page of commands describes them once.
const NODE_OPTIONS: [&str; 5] = [
    "--config",
    "--socket",
    "--admin",
    "--ca-file",
    "--token-file",
];

/// The help of a command.
fn help(words: &[String]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_chinthe"))
        .args(&words[1..])
        .arg("--help")
        // Variables can set the width and the colours.
        .env_clear()
        .output()
        .expect("the program starts");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Splits a help into the lines that describe [`NODE_OPTIONS`], and the others.
fn split_node_options(help: &str) -> (String, String) {
    let reaches_node = help.contains("--admin <URL>");
    let mut is_shared = false;
    help.split_inclusive('\n').partition(|line| {
        let continues_option = line.starts_with("        ");
        if !continues_option {
            let option = line.split_whitespace().next().unwrap_or_default();
            is_shared = reaches_node && NODE_OPTIONS.contains(&option);
        }
        is_shared
    })
}

#[test]
fn the_page_of_commands_has_the_help_of_every_command() {
    let (shared, _) = split_node_options(&help(&["chinthe", "reload"].map(String::from)));
    let first = format!("\n## Options that choose the node\n\n```text\n{shared}```\n");
    let section = |(words, _): (Vec<String>, clap::Command)| {
        let (shared, own) = split_node_options(&help(&words));
        let link =
            "\nIt also has [the options that choose the node](#options-that-choose-the-node)";
        let note = if shared.is_empty() {
            String::new()
        } else if shared.contains("--token-file") {
            format!("{link}.\n")
        } else {
            format!("{link}, except `--token-file`.\n")
        };
        format!("\n## {}\n\n```text\n{own}```\n{note}", words.join(" "))
    };
    let sections: String = public_commands().into_iter().map(section).collect();
    let statuses = exit_statuses();
    let page = format!("{statuses}{first}{sections}");
    assert_generated("commands.md", "commands", &page);
}

/// The table of commands, each with the exit status that its help describes.
fn exit_statuses() -> String {
    let rows = public_commands().into_iter().map(|(words, command)| {
        let help = command.get_after_help().map(ToString::to_string);
        let help = help.unwrap_or_default();
        let mut lines = help.lines();
        let status = lines.find_map(|line| line.strip_prefix("Exit status: "));
        format!(
            "| [`{}`](#{}) | {} |\n",
            words.join(" "),
            words.join("-"),
            status.unwrap_or("As for all commands.")
        )
    });
    let rows: String = rows.collect();
    format!("## Exit status\n\n| command | exit status |\n|---|---|\n{rows}")
}

#[test]
fn every_command_exits_with_2_after_a_wrong_argument() {
    for (words, _) in public_commands() {
        let mut command = Command::new(env!("CARGO_BIN_EXE_chinthe"));
        let output = command.args(&words[1..]).arg("--no-such-option").output();
        let status = output.expect("the program starts").status;
        assert_eq!(status.code(), Some(2), "{words:?}");
    }
}

#[test]
fn the_first_page_shows_the_configuration_that_init_writes() {
    let page = Page::new(Path::new("README.md"), README);
    let [shown] = page.blocks(&["toml"])[..] else {
        panic!("the first page has one configuration")
    };
    let digest = |text: &str| {
        let (config, _) = config::parse(text, "it").expect("the configuration is valid");
        config::digest(&config)
    };
    // The manual page has the output of `init`, in another subnet.
    let written = manual_examples()("man5/chinthe.toml.5");
    assert_eq!(
        digest(shown),
        digest(&written.replace("192.0.2.", "192.168.56."))
    );
}

#[test]
fn the_reference_has_all_options() {
    assert_generated("reference.md", "options", &reference::options::page());
}

#[test]
fn the_ports_and_bounds_are_those_of_the_code() {
    assert_generated("bounds.md", "bounds", &reference::bounds::page());
}

/// The words of a text that can be names of metrics.
fn metric_words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| !letter.is_alphanumeric() && letter != '_')
}

#[test]
fn the_list_of_metrics_is_complete() {
    let users = [
        "rules.yml",
        "cluster.json",
        "service.json",
        "node.json",
        "failover.json",
    ]
    .map(|file| fs::read_to_string(format!("dashboards/{file}")).expect("the file exists"))
    .concat();
    let used: BTreeSet<&str> = metric_words(&users).collect();
    let scrape = example_scrape();
    let mut tables = ["Metrics of the dashboards and alerts", "Further metrics"].map(|title| {
        format!("\n## {title}\n\n| metric | type | labels | meaning |\n|---|---|---|---|\n")
    });
    for (name, help, labels) in metrics(&scrape) {
        let declaration = format!("# TYPE {name} ");
        let mut lines = scrape.lines();
        let kind = lines.find_map(|line| line.strip_prefix(&declaration));
        let kind = kind.expect("the metric has a type");
        let series = ["", "_bucket", "_sum", "_count"].map(|end| format!("{name}{end}"));
        let is_used = series.iter().any(|series| used.contains(&**series));
        let row = format!("| `{name}` | {kind} | {} | {help} |\n", labels.join(", "));
        tables[usize::from(!is_used)].push_str(&row);
    }
    let table = tables.concat();
    assert_generated("metrics.md", "metrics", &table);
    // A metric is in the scrape only if the example has a value for it.
    let sources = ["counters", "metrics", "status_metrics"]
        .map(|file| format!("src/report/telemetry/{file}.rs"));
    for source in sources.map(|path| fs::read_to_string(path).expect("the file exists")) {
        for name in source
            .split('"')
            .filter(|text| text.starts_with("chinthe_") && !text.ends_with('_'))
        {
            assert!(
                table.contains(&format!("| `{name}` |")),
                "the example has no `{name}`"
            );
        }
    }
}

/// A scrape with a series of each metric.
fn example_scrape() -> String {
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
        problems: vec![Problem::OutOfResources {}.describe("e")],
        vips: vec![Vip {
            holder: Some("e".into()),
            tracks: vec![Track::default()],
            own_path_checks: [("c".into(), true)].into(),
            ..Vip::default()
        }],
        services: vec![Service {
            enabled: true,
            is_relayed: true,
            backends: vec![Backend {
                endpoints: vec![Endpoint::default()],
                has_other_role: true,
                is_writer: Some(true),
                connections_limit: Some(1),
                connections_limit_used: Some(0),
                ..Backend::default()
            }],
            ..Service::default()
        }],
        checks: vec![Check {
            name: "g".into(),
            health: Verdict::Unknown,
            reason: None,
        }],
        ..Status::default()
    };
    let daemon = DaemonCounters {
        admin_requests: vec![("/", 200, 0)],
        ..DaemonCounters::default()
    };
    Metrics::new(&config, "")
        .render(MetricsFormat::Text, &status, &daemon)
        .concat()
}

/// The metrics in a scrape: name, help and labels.
fn metrics(scrape: &str) -> Vec<(&str, &str, Vec<&str>)> {
    let mut metrics: Vec<(&str, &str, Vec<&str>)> = Vec::new();
    for line in scrape.lines() {
        if let Some((name, help)) = line
            .strip_prefix("# HELP ")
            .and_then(|rest| rest.split_once(' '))
        {
            metrics.push((name, help, Vec::new()));
        } else if let (Some((_, labels)), Some((_, _, known))) =
            (line.split_once('{'), metrics.last_mut())
        {
            let names = labels
                .split("\",")
                .filter_map(|pair| pair.split_once('='))
                .map(|(name, _)| name);
            for name in names.filter(|name| *name != "le") {
                if !known.contains(&name) {
                    known.push(name);
                }
            }
        }
    }
    metrics
}

#[test]
fn the_list_of_events_is_complete() {
    let rows = VOCABULARY.iter().map(|event| {
        let level = event.level.as_str().to_lowercase();
        format!(
            "| `{}` | {level} | {} | {} |\n",
            event.name,
            event.fields.join(", "),
            event.meaning
        )
    });
    let table = format!(
        "| event | level | fields | meaning |\n|---|---|---|---|\n{}",
        rows.collect::<String>()
    );
    assert_generated("events.md", "events", &table);
}

#[test]
fn the_list_of_problems_is_complete() {
    let rows = ProblemKind::ALL.map(|kind| {
        let severity = if kind.degrades() { "degraded" } else { "note" };
        format!(
            "| `{}` | {severity} | {} |\n",
            kind.as_str(),
            kind.meaning()
        )
    });
    let table = format!(
        "| kind | shown as | meaning |\n|---|---|---|\n{}",
        rows.concat()
    );
    assert_generated("problems.md", "problems", &table);
}

#[test]
fn the_list_of_causes_is_complete() {
    let causes: BTreeSet<String> = Cause::VARIANTS
        .iter()
        .map(|cause| cause.as_str().to_owned())
        .collect();
    let page = include_str!("../config/guide/events.md");
    assert_eq!(first_column(page, "| cause |"), causes);
}

#[test]
fn the_paragraph_of_each_alert_names_problems_events_and_metrics_that_exist() {
    let scrape = example_scrape();
    let mut metrics: Vec<&str> = metrics(&scrape).iter().map(|metric| metric.0).collect();
    // Prometheus has these itself.
    metrics.extend(["up", "prometheus_sd_discovered_targets"]);
    let problems = ProblemKind::ALL.map(ProblemKind::as_str).to_vec();
    let events: Vec<&str> = VOCABULARY.iter().map(|event| event.name).collect();
    let lists = [
        ("Problem", problems),
        ("Event", events),
        ("Metric", metrics),
    ];
    for paragraph in include_str!("../dashboards/RUNBOOK.md")
        .split("\n## ")
        .skip(1)
    {
        let alert = paragraph.lines().next().unwrap_or_default();
        for (label, known) in &lists {
            let line = paragraph.split_once(&format!("\n* {label}: "));
            let (_, rest) = line.unwrap_or_else(|| panic!("{alert} has no line `{label}`"));
            let line = rest.lines().next().unwrap_or_default();
            for name in line.split('`').skip(1).step_by(2) {
                assert!(known.contains(&name), "{alert}: there is no `{name}`");
            }
        }
    }
}

#[test]
fn every_link_leads_to_a_file_and_a_heading() {
    let pages = Page::all();
    assert_no_mistakes(|page| {
        let is_valid = |link: &str| {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() {
                page.path.clone()
            } else {
                page.path.with_file_name(file)
            };
            // GitHub shows the README.md of a directory.
            let shown = if target.is_dir() {
                target.join("README.md")
            } else {
                target.clone()
            };
            let shown = shown.canonicalize().ok();
            let mut same = pages
                .iter()
                .filter(|other| other.path.canonicalize().ok() == shown);
            target.exists()
                && (anchor.is_empty() || same.any(|other| other.anchors().contains(anchor)))
        };
        let links = page
            .links()
            .into_iter()
            .filter(|link| !link.contains("://"));
        links
            .filter(|link| !is_valid(link))
            .map(|link| format!("{link} leads nowhere"))
            .collect()
    });
}

#[test]
fn the_index_links_every_page_of_the_operating_guide() {
    let links = Page::new(
        Path::new("config/README.md"),
        include_str!("../config/README.md"),
    )
    .links();
    assert_no_mistakes(|page| {
        let Ok(name) = page.path.strip_prefix("config") else {
            return Vec::new();
        };
        let is_missing =
            name.starts_with("guide") && !links.iter().any(|link| Path::new(link) == name);
        Vec::from_iter(is_missing.then(|| "config/README.md has no link to it".to_owned()))
    });
}
