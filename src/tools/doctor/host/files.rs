//! The files that a node reads: configuration, secret and token.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;

use super::passwords;
use super::unit::Unit;
use crate::tools::doctor::{Case, Finding};
use chinthe_config as config;
use chinthe_report::admin::{Certificate, read_token};

/// Group and others may write.
const WRITABLE_BY_OTHERS: u32 = 0o022;

/// A file of an installation from the source, and the file of the package that it hides.
const HIDING: [(&str, &str); 2] = [
    ("/usr/local/bin/chinthe", "/usr/bin/chinthe"),
    (
        "/etc/systemd/system/chinthe.service",
        "/usr/lib/systemd/system/chinthe.service",
    ),
];

pub(in crate::tools::doctor) fn check(case: &Case) -> Vec<Finding> {
    let mut findings = vec![check_configuration(case), check_secret(case)];
    findings.extend(passwords::check(&case.file, &case.config));
    if let Some(file) = &case.config.admin.token_file {
        findings.push(match read_token(file, chinthe_config::files::open(file)) {
            Ok(_) => Finding::ok(format!("token `{}`: valid", file.display())),
            Err(error) => error.into(),
        });
    }
    match Certificate::read(&case.config.admin, |path| std::fs::File::open(path)) {
        Ok(None) => {}
        Ok(Some(_)) => findings.push(Finding::ok("the certificate and its key belong together")),
        Err(error) => findings.push(error.into()),
    }
    findings.extend(HIDING.into_iter().filter_map(check_older_installation));
    if case.unit.is_some() && !Unit::is_enabled() {
        findings.push(unit_not_enabled(case));
    }
    findings
}

fn unit_not_enabled(case: &Case) -> Finding {
    let message = "the systemd unit is not enabled, so chinthe doesn't start at boot";
    if case.status.is_some() {
        Finding::warning(message, "`systemctl enable chinthe` enables it")
    } else {
        // That is the usual state before the first start.
        Finding::note(
            message,
            "`systemctl enable --now chinthe` enables and starts it",
        )
    }
}

fn check_older_installation((older, packaged): (&str, &str)) -> Option<Finding> {
    // A link leads to the package's file, or masks the unit on purpose.
    let is_file = |path| std::fs::symlink_metadata(path).is_ok_and(|file| file.is_file());
    (is_file(older) && is_file(packaged)).then(|| {
        Finding::warning(
            format!("`{older}` hides the package's `{packaged}`"),
            "remove it, then run `systemctl daemon-reload` and `systemctl try-restart chinthe`",
        )
    })
}

fn check_configuration(case: &Case) -> Finding {
    let file = case.file.display();
    match std::fs::metadata(&case.file) {
        Ok(metadata) if metadata.mode() & WRITABLE_BY_OTHERS != 0 => Finding::warning(
            format!(
                "`{file}` can be changed by other users (mode {:03o})",
                metadata.mode() & 0o777
            ),
            format!("`chmod go-w {file}`: its checks are commands that the daemon runs"),
        ),
        _ => Finding::ok(format!("`{file}` is valid")),
    }
}

fn check_secret(case: &Case) -> Finding {
    let path = &case.secret_file;
    if case.unit.is_some() && path.to_string_lossy().contains('%') {
        let message = format!(
            "secret `{}`: only systemd can resolve this path",
            path.display()
        );
        return Finding::skipped(
            message,
            "`journalctl -u chinthe` shows whether the node can read it",
        );
    }
    let is_forbidden =
        config::files::open(path).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
    match config::read_secret(path) {
        Ok(secret) => match secret.invisible_character() {
            Some(character) => Finding::warning(
                format!("secret `{}` has {character}", path.display()),
                config::Invisible::IN_SECRET,
            ),
            None => Finding::ok(format!(
                "secret `{}`: {} bytes",
                path.display(),
                secret.as_bytes().len()
            )),
        },
        Err(failure) if is_forbidden => Finding::skipped(
            format!("{failure}, so the other nodes were not asked"),
            "run this command as root",
        ),
        Err(failure) => failure.into(),
    }
}
