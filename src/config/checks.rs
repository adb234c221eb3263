//! `[[check]]`: a command, an interface or a file that VIPs can track.

use std::path::PathBuf;
use std::time::Duration;

use chinthe_core::CheckId;
use chinthe_wire::check_id;

use super::file::Section;
use super::options::{self as key, Setting};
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
    let name = section.get(key::CHECK_NAME);
    let id = check_id(&name);
    let (key, kind) = if section.mentions(key::CHECK_FILE) {
        (key::CHECK_FILE.setting, CheckKind::File(section.get(key::CHECK_FILE).unwrap_or_default()))
    } else if section.mentions(key::CHECK_INTERFACE) {
        (
            key::CHECK_INTERFACE.setting,
            CheckKind::Interface(section.get(key::CHECK_INTERFACE).unwrap_or_default()),
        )
    } else {
        return command_check(id, name, section, findings);
    };
    let others = Setting::below(key.table()).filter(|other| ![key, key::CHECK_NAME.setting].contains(other));
    for other in others.filter(|other| section.mentions(*other)) {
        let hint =
            format!("remove `{other}`: the {key} is read ten times per second, and each change counts");
        findings.problem(&section.span_of(other), format!("`{key}` and `{other}` exclude each other"), hint);
    }
    Check { id, name, kind, interval: WATCH_INTERVAL, timeout: WATCH_INTERVAL, rise: 1, fall: 1 }
}

fn command_check(id: CheckId, name: String, section: &Section, findings: &mut Findings<'_>) -> Check {
    if !section.mentions(key::CHECK_COMMAND) {
        let hint = "for example `command = [\"/usr/local/bin/disk-ok\"]`";
        findings.absence(&section.span, "missing `command` in `check`", hint);
    }
    let interval = section.get(key::CHECK_INTERVAL);
    Check {
        id,
        name,
        kind: CheckKind::Command(section.get(key::CHECK_COMMAND)),
        interval,
        timeout: section.get(key::CHECK_TIMEOUT).unwrap_or(interval),
        rise: section.get(key::CHECK_RISE),
        fall: section.get(key::CHECK_FALL),
    }
}
