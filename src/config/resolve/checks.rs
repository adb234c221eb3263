//! `[[check]]`: a command, a server, a process, an interface or a file that VIPs can track.

use std::path::PathBuf;
use std::time::Duration;

use chinthe_core::CheckId;
use chinthe_wire::check_id;

use super::file::Section;
use super::health_check::{self, HealthCheck};
use super::options::{self as key, Setting, shared_with};
use super::report::Findings;
use super::words::{CheckType, PassesOn};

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
    /// Successes in a row after which the check succeeds again.
    pub rise: u32,
    /// Failures in a row after which the check fails.
    pub fall: u32,
    /// Whether the check is meant to succeed on one node only.
    pub passes_on_one: bool,
}

impl Check {
    /// The port to which the check connects, if that is on the node itself.
    pub(crate) fn local_port(&self) -> Option<u16> {
        let CheckKind::Server(server) = &self.kind else {
            return None;
        };
        server
            .port
            .filter(|_| server.address.is_none_or(|ip| ip.is_loopback()))
    }
}

/// What a `[[check]]` checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckKind {
    /// Program and arguments; never empty. Succeeds with exit status 0.
    Command(Vec<String>),
    /// Succeeds as this health check of a backend does. Its times and counts are not used.
    Server(Box<HealthCheck>),
    /// Succeeds while a process has this name.
    Process(String),
    /// Succeeds while this interface is up and has a carrier.
    Interface(String),
    /// The number in this file multiplies the weight. Succeeds while it is 0.
    File(PathBuf),
}

pub(super) fn check(section: &Section, findings: &mut Findings<'_>) -> Check {
    let name = section.get(key::CHECK_NAME);
    let interval = section.get(key::CHECK_INTERVAL);
    let (key, kind) = kind(section, interval, findings);
    let check = Check {
        id: check_id(&name),
        name,
        kind,
        interval,
        timeout: section.get(key::CHECK_TIMEOUT).unwrap_or(interval),
        rise: section.get(key::CHECK_RISE),
        fall: section.get(key::CHECK_FALL),
        passes_on_one: section.get(key::SERVICE_CHECK_PASSES_ON) == Some(PassesOn::One),
    };
    let is_watched = matches!(check.kind, CheckKind::Interface(_) | CheckKind::File(_));
    let mut allowed = vec![
        key,
        key::CHECK_NAME.setting,
        key::SERVICE_CHECK_PASSES_ON.setting,
    ];
    if !is_watched {
        allowed.extend([
            key::CHECK_INTERVAL.setting,
            key::CHECK_TIMEOUT.setting,
            key::CHECK_RISE.setting,
            key::CHECK_FALL.setting,
        ]);
    }
    let table = key::CHECK.setting.path;
    match check.kind {
        CheckKind::Server(_) => allowed.extend(shared_with(table)),
        CheckKind::Command(_) => allowed.push(key::SERVICE_CHECK_TYPE.setting),
        _ => {}
    }
    for other in Setting::accepted_in(table) {
        if section.mentions(other) && !allowed.contains(&other) {
            let reason =
                format!(": the {key} is read ten times per second, and each change counts");
            let hint = format!("remove `{other}`{}", if is_watched { &reason } else { "" });
            findings.problem(
                &section.span_of(other),
                format!("`{key}` and `{other}` exclude each other"),
                hint,
            );
        }
    }
    if is_watched {
        Check {
            interval: WATCH_INTERVAL,
            timeout: WATCH_INTERVAL,
            rise: 1,
            fall: 1,
            ..check
        }
    } else {
        check
    }
}

/// What the check checks, and the option that decides it.
fn kind(
    section: &Section,
    interval: Duration,
    findings: &mut Findings<'_>,
) -> (&'static Setting, CheckKind) {
    let is_server = if section.mentions(key::SERVICE_CHECK_TYPE) {
        section.get(key::SERVICE_CHECK_TYPE) != CheckType::Exec
    } else {
        !section.mentions(key::CHECK_COMMAND)
            && (section.mentions(key::SERVICE_CHECK_PORT)
                || section.mentions(key::SERVICE_CHECK_ADDRESS))
    };
    if section.mentions(key::CHECK_FILE) {
        (
            key::CHECK_FILE.setting,
            CheckKind::File(section.get(key::CHECK_FILE).unwrap_or_default()),
        )
    } else if section.mentions(key::CHECK_INTERFACE) {
        (
            key::CHECK_INTERFACE.setting,
            CheckKind::Interface(section.get(key::CHECK_INTERFACE).unwrap_or_default()),
        )
    } else if section.mentions(key::CHECK_PROCESS) {
        (
            key::CHECK_PROCESS.setting,
            CheckKind::Process(section.get(key::CHECK_PROCESS).unwrap_or_default()),
        )
    } else if is_server {
        let check = health_check::of_server(section, interval, findings);
        (
            key::SERVICE_CHECK_TYPE.setting,
            CheckKind::Server(Box::new(check)),
        )
    } else {
        if !section.mentions(key::CHECK_COMMAND) {
            let hint = "for example `command = [\"/usr/local/bin/disk-ok\"]`";
            findings.absence(&section.span, "missing `command` in `check`", hint);
        }
        (
            key::CHECK_COMMAND.setting,
            CheckKind::Command(section.get(key::CHECK_COMMAND)),
        )
    }
}
