//! Reads a `[[check]]`, and decides what it checks.

use std::time::Duration;

use chinthe_wire::check_id;

use super::health_check;
use crate::errors::Findings;
use crate::file::Section;
use crate::model::{Check, CheckKind, CheckType, PassesOn};
use crate::options::{self as key, Setting, shared_with};

/// How often interfaces and files are read.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);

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
