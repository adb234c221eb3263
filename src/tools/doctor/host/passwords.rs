//! Passwords in a configuration file that all users can read.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::tools::doctor::Finding;
use chinthe_config::{CheckKind, Config, HealthCheck, HealthCheckKind, Protocol, Step};

const OTHERS_READ: u32 = 0o004;
const OTHERS_ENTER: u32 = 0o001;

/// Reports the file, and the previous version that `apply` has left beside it.
pub(super) fn check(file: &Path, config: &Config) -> Vec<Finding> {
    let Some(content) = find_private_content(config) else {
        return Vec::new();
    };
    let mut previous = file.as_os_str().to_owned();
    previous.push(".old");
    [file.to_owned(), PathBuf::from(previous)]
        .iter()
        .filter(|file| is_public(file))
        .map(|file| {
            let file = file.display();
            Finding::warning(
                format!("all users can read `{file}`, and {content}"),
                format!("`chgrp chinthe {file} && chmod 640 {file}`, or `chmod 600 {file}` if there is no such group"),
            )
        })
        .collect()
}

fn is_public(file: &Path) -> bool {
    let allows = |path: &Path, bit| path.metadata().is_ok_and(|file| file.mode() & bit != 0);
    file.canonicalize().is_ok_and(|file| {
        let mut directories = file.ancestors().skip(1);
        allows(&file, OTHERS_READ) && directories.all(|directory| allows(directory, OTHERS_ENTER))
    })
}

/// The first part of the configuration that has a password, or may have one.
pub(crate) fn find_private_content(config: &Config) -> Option<String> {
    let of_vips = config.vips.iter().filter_map(|vip| {
        vip.vrrp.as_ref()?.password?;
        Some(format!("`vrrp` of `{}` has a password", vip.name))
    });
    let of_notify = config.vips.iter().filter_map(|vip| {
        let notify = &vip.notify;
        let commands = [
            &notify.always,
            &notify.master,
            &notify.backup,
            &notify.fault,
            &notify.stop,
        ];
        let reason = commands.into_iter().find_map(|one| describe_command(one))?;
        Some(format!("`notify` of `{}` {reason}", vip.name))
    });
    let of_checks = config.checks.iter().filter_map(|check| {
        let reason = match &check.kind {
            CheckKind::Server(server) => describe(server),
            CheckKind::Command(command) => describe_command(command),
            _ => None,
        };
        Some(format!("check `{}` {}", check.name, reason?))
    });
    let of_services = config.services.iter().filter_map(|service| {
        let mut backends = service.backends.iter();
        let reason = backends.find_map(|backend| describe(&backend.check))?;
        Some(format!("the health check of `{}` {reason}", service.name))
    });
    of_vips
        .chain(of_notify)
        .chain(of_checks)
        .chain(of_services)
        .next()
}

fn describe(check: &HealthCheck) -> Option<&'static str> {
    let sends = |steps: &[Step]| steps.iter().any(|step| matches!(step, Step::Send(_)));
    let sends_data = match &check.kind {
        HealthCheckKind::Exec(command) if names_password(command) => {
            return describe_command(command);
        }
        HealthCheckKind::Udp(steps)
        | HealthCheckKind::Talk {
            protocol: Protocol::Steps(steps),
            ..
        } => sends(steps),
        HealthCheckKind::Talk {
            protocol: Protocol::Http(http),
            ..
        } => http.request.is_some() || http.path.contains('?') || sends(&http.steps),
        _ => false,
    };
    let asks_agent = check
        .agent
        .as_ref()
        .is_some_and(|agent| !agent.send.is_empty());
    (sends_data || asks_agent).then_some("sends data, which may be a password")
}

fn describe_command(command: &[String]) -> Option<&'static str> {
    names_password(command).then_some("has a password in its command")
}

/// Whether an argument is like `--password=…` or `PGPASSWORD=…`.
fn names_password(command: &[String]) -> bool {
    let mut words = command.iter().skip(1);
    words.any(|word| word.to_lowercase().contains("password"))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_public_file_is_reported_if_it_has_a_password_or_a_check_sends_data() {
        let file = PathBuf::from(format!("/tmp/chinthe-passwords-{}", std::process::id()));
        let server = "[[check]]\nname = 'c'\nport = 1\n";
        let vip = "[[vip]]\nname = 'v'\naddress = '192.0.2.1'\ninterface = 'eth0'\n";
        for (start, rest, is_private) in [
            (server, "type = 'http'\npath = '/health'", false),
            (server, "type = 'http'\npath = '/health?key=a'", true),
            (server, "type = 'http'\nrequest = 'GET /'", true),
            (server, "type = 'tcp'\nsteps = [{ expect = 'a' }]", false),
            (server, "type = 'tcp'\nsteps = [{ send = 'AUTH a' }]", true),
            (
                "[[check]]\nname = 'c'\n",
                "command = ['ok', '--password=a']",
                true,
            ),
            (vip, "notify_master = ['promote', '--password=a']", true),
            (vip, "vrrp = { vrid = 1 }", false),
            (
                vip,
                "vrrp = { vrid = 1, version = 2, auth_pass = 'a' }",
                true,
            ),
        ] {
            let text = format!("[cluster]\nname = 'a'\nseeds = []\n{start}{rest}\n");
            let (config, _) =
                chinthe_config::parse(&text, "F").unwrap_or_else(|all| panic!("{all}"));
            fs::write(&file, &text).unwrap();
            let counts = [0o644, 0o640].map(|mode| {
                fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
                check(&file, &config).len()
            });
            fs::remove_file(&file).unwrap();
            assert_eq!(counts, [usize::from(is_private), 0], "{rest}");
        }
    }
}
