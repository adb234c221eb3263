//! The page of options: a section for each one, with its type, its default and an example.

use chinthe_config::duration_text;
use chinthe_config::options::{Absent, AppliedBy, Kind, SETTINGS, Setting};

use super::grouped;
use crate::markdown::anchor;

/// The options that only imitate HAProxy's health checks. The page lists them last.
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

/// The options below one heading of the page.
struct Group {
    title: String,
    introduction: &'static str,
    /// The path of the table that has the options.
    table: &'static str,
    settings: Vec<&'static Setting>,
}

/// The index of all options, and their sections.
pub(crate) fn page() -> String {
    let groups = groups();
    let rows = groups.iter().map(|group| {
        let links = group.settings.iter().map(|setting| {
            let name = setting.path.strip_prefix(group.table).unwrap_or_default();
            let name = name.trim_start_matches('.');
            format!("[`{name}`](#{})", anchor(setting.path))
        });
        let links = links.collect::<Vec<_>>().join(", ");
        format!("| {} | {links} |\n", group.title)
    });
    let sections = groups.iter().map(|group| {
        let options: String = group.settings.iter().copied().map(section).collect();
        format!("\n## {}\n\n{}\n{options}", group.title, group.introduction)
    });
    let parts: Vec<String> = rows.chain(sections).collect();
    format!("| table | options |\n|---|---|\n{}", parts.concat())
}

fn groups() -> Vec<Group> {
    let mut groups = vec![Group {
        title: "Top level".into(),
        introduction: "These options stand before the first table of the file.",
        table: "",
        settings: Vec::new(),
    }];
    let mut imitations = Vec::new();
    for &setting in SETTINGS {
        if let Some(header) = header(setting) {
            groups.push(Group {
                title: format!("`{header}`"),
                introduction: setting.meaning,
                table: setting.path,
                settings: Vec::new(),
            });
        } else if IMITATIONS.contains(&setting.path) {
            imitations.push(setting);
        } else if let Some(group) = groups.last_mut() {
            group.settings.push(setting);
        }
    }
    assert_eq!(imitations.len(), IMITATIONS.len());
    groups.push(Group {
        title: "For imported HAProxy checks".into(),
        introduction: "`chinthe import` writes these options to imitate HAProxy. A new configuration rarely needs them.",
        table: "service",
        settings: imitations,
    });
    groups
}

/// The line that begins this table in a file.
fn header(setting: &Setting) -> Option<String> {
    match setting.kind {
        Kind::Table => Some(format!("[{}]", setting.path)),
        Kind::Tables => Some(format!("[[{}]]", setting.path)),
        _ => None,
    }
}

fn section(setting: &Setting) -> String {
    let (meaning, described) = split_default(setting.meaning);
    let default = match (setting.absent, setting.kind) {
        (Absent::Optional(_), Kind::Inline) => "those of its options".to_owned(),
        (Absent::Default(text), _) => format!("`{text}`"),
        (Absent::Required(_), _) => "none; the option is required".to_owned(),
        _ => described.unwrap_or("not set").to_owned(),
    };
    let reload = match setting.change {
        AppliedBy::Restart => "* **Reload:** [replaces the daemon](#how-to-read-this-page)\n",
        AppliedBy::Reload => "",
    };
    format!(
        "\n### `{}`\n\n{meaning}\n\n* **Type:** {}\n* **Default:** {default}\n{reload}\n```toml\n{}\n```\n",
        setting.path,
        describe(setting.kind),
        example(setting)
    )
}

/// Takes the sentence `Default: …` out of the meaning of an option that has no fixed default.
fn split_default(meaning: &str) -> (String, Option<&str>) {
    let Some((before, rest)) = meaning.split_once(" Default: ") else {
        return (meaning.to_owned(), None);
    };
    match rest.split_once(". ") {
        Some((default, after)) => (format!("{before} {after}"), Some(default)),
        None => (before.to_owned(), rest.strip_suffix('.')),
    }
}

fn describe(kind: Kind) -> String {
    let number = |value: i64| usize::try_from(value).map_or_else(|_| value.to_string(), grouped);
    match kind {
        Kind::Table | Kind::Inline => "table".into(),
        Kind::Override(path) => format!("table with options of `{path}`"),
        Kind::Tables | Kind::Rows => "list of tables".into(),
        Kind::Name => "name".into(),
        Kind::Interface => "name of an interface".into(),
        Kind::ServerName => "host name, which may begin with `*.`".into(),
        Kind::Text => "string".into(),
        Kind::Path => "path".into(),
        Kind::PathOrNone => "path, or `\"\"`".into(),
        Kind::Flag => "`true` or `false`".into(),
        Kind::Integer(least, most) => format!("integer, {} to {}", number(least), number(most)),
        Kind::Duration(least, most) => {
            let [least, most] = [least, most].map(duration_text);
            format!("duration, `\"{least}\"` to `\"{most}\"`")
        }
        Kind::OrOff(inner) => format!("{}, or `\"off\"`", describe(*inner)),
        Kind::Address => "IP address".into(),
        Kind::VipAddress => "IP address with an optional prefix length".into(),
        Kind::Network => "IP address or network".into(),
        Kind::Destination => "IP address, network or `\"default\"`".into(),
        Kind::Listen => "IP address with a port or a range of ports".into(),
        Kind::ListenOrNone => "IP address with a port, or `\"\"`".into(),
        Kind::Syslog => "`\"udp://ADDRESS\"`".into(),
        Kind::Endpoint(None) => "host with a port".into(),
        Kind::Endpoint(Some(_)) => "host with an optional port".into(),
        Kind::Word(words) => format!("one of `\"{}\"`", words.join("\"`, `\"")),
        Kind::List(inner) | Kind::NonEmpty(inner) => {
            format!("list; each item: {}", describe(*inner))
        }
        Kind::PerNode(inner) => format!("{}; or a table with a value per node", describe(*inner)),
        Kind::ByNode(inner) => format!("table with a value per node: {}", describe(*inner)),
    }
}

/// The option with a value, and a comment that says where it stands.
fn example(setting: &Setting) -> String {
    let sample = setting.sample();
    let value = match (setting.absent, setting.kind) {
        (_, Kind::ByNode(_)) => return format!("[{}]\n{sample}", setting.path),
        // The default itself would show nothing new.
        (Absent::Default(_), Kind::Flag) => (sample == "false").to_string(),
        (Absent::Default(_), Kind::Word(words)) => {
            let mut values = words.iter().map(|word| format!("\"{word}\""));
            values.find(|value| *value != sample).unwrap_or_default()
        }
        _ => sample,
    };
    let line = format!("{} = {value}", setting.key());
    let Some(&outer) = SETTINGS.iter().find(|outer| outer.path == setting.table()) else {
        return line;
    };
    let place = header(outer).unwrap_or_else(|| match outer.kind {
        Kind::Rows => format!("{} = [{{ … }}]", outer.key()),
        _ => format!("{} = {{ … }}", outer.key()),
    });
    format!("{line}    # in {place}")
}
