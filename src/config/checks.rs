//! `[[check]]`: a command, an interface or a file that VIPs can track.

use std::path::PathBuf;
use std::time::Duration;

use chinthe_core::CheckId;
use chinthe_wire::check_id;

use super::file::Section;
use super::report::Findings;

/// How often interfaces and files are read.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);

/// `[[check]]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    /// The hash of the name.
    pub id: CheckId,
    /// The name that `track` refers to.
    pub name: String,
    /// What is checked.
    pub kind: CheckKind,
    /// From the end of one run to the start of the next.
    pub interval: Duration,
    /// The longest run.
    pub timeout: Duration,
    /// Successes in a row after which it succeeds again.
    pub rise: u32,
    /// Failures in a row after which it fails.
    pub fall: u32,
}

/// What a `[[check]]` checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckKind {
    /// Program and arguments; never empty. Succeeds with exit status 0.
    Command(Vec<String>),
    /// Succeeds while this interface is up and has a carrier.
    Interface(String),
    /// The number in this file multiplies the weight. Succeeds while it is 0.
    File(PathBuf),
}

pub(super) fn check(section: &Section, findings: &mut Findings<'_>) -> Check {
    let name: String = section.get("name").unwrap_or_default();
    let (key, kind) = if section.mentions("file") {
        ("file", CheckKind::File(section.get::<String>("file").unwrap_or_default().into()))
    } else if section.mentions("interface") {
        ("interface", CheckKind::Interface(section.get("interface").unwrap_or_default()))
    } else {
        return command_check(name, section, findings);
    };
    for other in ["command", "interface", "interval", "timeout", "fall", "rise"] {
        if other != key && section.mentions(other) {
            let hint =
                format!("remove `{other}`: the {key} is read ten times per second, and each change counts");
            findings.problem(
                &section.span_of(other),
                format!("`{key}` and `{other}` exclude each other"),
                hint,
            );
        }
    }
    Check {
        id: check_id(&name),
        name,
        kind,
        interval: WATCH_INTERVAL,
        timeout: WATCH_INTERVAL,
        rise: 1,
        fall: 1,
    }
}

fn command_check(name: String, section: &Section, findings: &mut Findings<'_>) -> Check {
    if !section.mentions("command") {
        let hint = "for example `command = [\"/usr/local/bin/disk-ok\"]`".to_owned();
        findings.absence(&section.span, "missing `command` in `check`".into(), hint);
    }
    let count = |key| section.get::<i64>(key).and_then(|count| u32::try_from(count).ok()).unwrap_or_default();
    let interval = section.get("interval").unwrap_or_default();
    Check {
        id: check_id(&name),
        name,
        kind: CheckKind::Command(section.list("command").into_iter().map(|at| at.value).collect()),
        interval,
        timeout: section.get("timeout").unwrap_or(interval),
        rise: count("rise"),
        fall: count("fall"),
    }
}
