//! The Markdown files: every command, configuration and link in them works, and their generated
//! tables are up to date.

mod markdown;
mod versions;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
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

use self::markdown::{Page, shell};

const README: &str = include_str!("../README.md");
const REFERENCE: &str = include_str!("../config/guide/reference.md");
const DASHBOARDS: &str = include_str!("../dashboards/README.md");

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

/// Compares the generated part `name` of a file. If it is out of date, writes the new file beside
/// the build.
fn assert_generated(path: &str, text: &str, name: &str, expected: &str) {
    let begin = format!("<!-- {name}: generated");
    let end = format!("<!-- end of {name} -->");
    let start = text.find(&begin).expect("the part has a begin");
    let start = start + text[start..].find('\n').expect("the comment ends") + 1;
    let stop = text.find(&end).expect("the part has an end");
    if text[start..stop] != *expected {
        let fresh = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(path.replace('/', "-"));
        let new = format!("{}{expected}{}", &text[..start], &text[stop..]);
        fs::write(&fresh, new).expect("the build's directory is writable");
        panic!(
            "the {name} in {path} are out of date: cp {} {path}",
            fresh.display()
        );
    }
}

#[test]
fn the_first_page_is_short_and_begins_with_the_two_commands() {
    assert!(README.lines().count() < 160);
    let first: Vec<&str> = README.lines().take(25).collect();
    for command in ["cargo run -- lab --script demo", "tests/run"] {
        assert!(
            first.iter().any(|line| line.starts_with(command)),
            "`{command}`"
        );
    }
}

#[test]
fn the_page_of_limits_has_at_most_15_items() {
    let lines = include_str!("../config/guide/limits.md").lines();
    let items =
        lines.filter(|line| line.starts_with(|first: char| first.is_ascii_digit() || first == '*'));
    assert!((1..=15).contains(&items.count()));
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
    let guide = include_str!("../config/guide/adding-a-service.md");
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

/// The help of a command, without the exit status, which the reference has.
fn help(words: &[String]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_chinthe"))
        .args(&words[1..])
        .arg("--help")
        // Variables can set the width and the colours.
        .env_clear()
        .output()
        .expect("the program starts");
    assert!(output.status.success(), "{output:?}");
    let help = String::from_utf8_lossy(&output.stdout);
    let paragraphs = help.split("\n\n").filter_map(|paragraph| {
        let text = paragraph.split("Exit status:").next()?.trim_end();
        (!text.is_empty()).then_some(text)
    });
    paragraphs.collect::<Vec<_>>().join("\n\n") + "\n"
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
    let path = "config/guide/commands.md";
    let page = fs::read_to_string(path).expect("the page exists");
    assert_generated(path, &page, "commands", &format!("{first}{sections}\n"));
}

#[test]
fn the_operating_guide_has_the_exit_status_of_every_command() {
    let commands = public_commands()
        .into_iter()
        .filter(|(words, _)| words.len() == 2);
    let commands: BTreeSet<String> = commands.map(|(words, _)| words.join(" ")).collect();
    let rows = first_column(REFERENCE, "| command | exit status");
    let listed = rows.iter().flat_map(|row| row.split(", "));
    assert_eq!(listed.map(String::from).collect::<BTreeSet<_>>(), commands);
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

/// The options that only imitate HAProxy's health checks. The reference lists them last.
const IMITATIONS: [&str; 16] = [
    "service.timeout.check",
    "service.check.request",
    "service.check.drain_status",
    "service.check.max_bytes",
    "service.check.strict",
    "service.check.steps.connect",
    "service.check.steps.tls",
    "service.check.steps.expect_status",
    "service.check.steps.list",
    "service.check.steps.min_bytes",
    "service.check.login",
    "service.check.agent_address",
    "service.check.agent_send",
    "service.check.agent_interval",
    "service.check.interval_down",
    "service.check.interval_fast",
];

#[test]
fn the_operating_guide_has_all_options() {
    let table = config::reference();
    let (imitations, others): (Vec<&str>, Vec<&str>) =
        table.split_inclusive('\n').partition(|row| {
            let is_about = |path: &&str| row.starts_with(&format!("| `{path}` |"));
            IMITATIONS.iter().any(is_about)
        });
    assert_eq!(imitations.len(), IMITATIONS.len());
    let path = "config/guide/reference.md";
    assert_generated(path, REFERENCE, "options", &others.concat());
    let header = others[..2].concat();
    let last_table = header + &imitations.concat();
    assert_generated(path, REFERENCE, "imitations", &last_table);
}

#[test]
fn the_reference_begins_with_twenty_options_that_exist() {
    let common = first_column(REFERENCE, "| option | sets |");
    let known = SETTINGS
        .iter()
        .filter(|setting| common.contains(setting.path));
    assert_eq!((common.len(), known.count()), (20, 20));
}

#[test]
fn the_list_of_metrics_is_complete() {
    let scrape = example_scrape();
    let rows = metrics(&scrape).into_iter();
    let rows =
        rows.map(|(name, help, labels)| format!("| `{name}` | {} | {help} |\n", labels.join(", ")));
    let table = format!(
        "| metric | labels | meaning |\n|---|---|---|\n{}",
        rows.collect::<String>()
    );
    assert_generated("dashboards/README.md", DASHBOARDS, "metrics", &table);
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
    assert_generated("dashboards/README.md", DASHBOARDS, "events", &table);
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
    assert_generated("dashboards/README.md", DASHBOARDS, "problems", &table);
}

#[test]
fn the_list_of_causes_is_complete() {
    let causes: BTreeSet<String> = Cause::VARIANTS
        .iter()
        .map(|cause| cause.as_str().to_owned())
        .collect();
    assert_eq!(first_column(DASHBOARDS, "| cause |"), causes);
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
