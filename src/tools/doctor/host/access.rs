//! Whether the node can use its files and commands. It has another user than this shell, and its
//! systemd unit hides directories.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::Group;
use rustix::fs::{Access, access, getxattr};
use rustix::process::geteuid;
use socket2::{Domain, Protocol, Socket, Type};

use super::unit::Unit;
use crate::tools::doctor::{Case, Finding};
use chinthe_config::{self as config, CheckKind, HealthCheckKind};
use chinthe_health::{is_script, writable_file};
use chinthe_privileged::launcher::privileges::User;

/// The mode bit of a program that runs as its owner.
const SET_USER_ID: u32 = 0o4000;

/// What the node does with a file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Use {
    Read,
    /// Reads the configuration, which the process must not own and others must not read.
    ReadConfiguration,
    /// Reads a file that others must not read.
    ReadPrivate,
    Run,
    /// Creates a file in a directory.
    Create,
}

/// The view of one of the node's processes.
struct View<'a> {
    unit: Option<&'a Unit>,
    /// `None` if the process has the rights of this shell, or if this shell can't change its user.
    user: Option<User>,
}

pub(in crate::tools::doctor) fn check(case: &Case) -> Vec<Finding> {
    let unit = case.unit.as_ref();
    let mut findings = Vec::new();
    let unit_user = match unit.and_then(|unit| Some((unit, unit.user()?))) {
        None => None,
        Some((unit, name)) if !geteuid().is_root() || unit.is_on("DynamicUser") => {
            let message =
                format!("file access was not tested as `{name}`, the user of the systemd unit");
            findings.push(Finding::skipped(
                message,
                "that needs root, and a unit without `DynamicUser`",
            ));
            None
        }
        Some((unit, name)) => {
            match User::from_systemd_unit_settings(
                name,
                unit.value("Group"),
                unit.words("SupplementaryGroups"),
            ) {
                Ok(user) => Some(user),
                Err(error) => {
                    let hint = format!(
                        "`{}` creates the user, `groupadd` a group",
                        user_command(name, case)
                    );
                    return vec![Finding::error(
                        format!("the systemd unit can't start: {error}"),
                        hint,
                    )];
                }
            }
        }
    };
    let daemon_user = match unit.and_then(Unit::user) {
        Some(_) => unit_user.clone(),
        None => User::find(case.config.user.as_deref())
            .ok()
            .filter(|user| user.ids().is_some()),
    };
    if let Some(unit) = unit {
        findings.extend(check_files(
            case,
            unit,
            &View {
                unit: Some(unit),
                user: unit_user,
            },
        ));
    }
    if daemon_user.as_ref().and_then(User::name) == Some("nobody") {
        findings.push(Finding::warning(
            "the daemon runs as `nobody`, which other services may use, too",
            format!("create a user for it: `{}`", user_command("chinthe", case)),
        ));
    }
    let daemon = View {
        unit,
        user: daemon_user,
    };
    for check in &case.config.checks {
        if let CheckKind::File(file) = &check.kind {
            findings.extend(daemon.try_use(
                &format!("the file of check `{}`", check.name),
                file,
                Use::Read,
            ));
        }
    }
    findings.extend(
        commands(case)
            .iter()
            .filter_map(|(owner, command)| daemon.try_command(owner, command)),
    );
    if findings.is_empty() && unit.is_some() {
        findings.push(Finding::ok(
            "the systemd unit can use all files and commands",
        ));
    }
    findings
}

/// The command that creates a user who can read the secret and the configuration.
fn user_command(name: &str, case: &Case) -> String {
    let (secret, file) = (case.secret_file.display(), case.file.display());
    format!(
        "useradd --system --user-group --no-create-home {name} && chown {name}: {secret} && chgrp {name} {file} && chmod 640 {file}"
    )
}

/// The files of the start. `files` judges their content, and reports those that are missing.
fn check_files(case: &Case, unit: &Unit, view: &View<'_>) -> Vec<Finding> {
    let admin = &case.config.admin;
    let next_secret = config::next_secret_path(&case.secret_file);
    let tls = admin
        .node_port
        .as_ref()
        .and_then(|port| port.tls_files.as_ref());
    let files = [
        (
            "the binary",
            unit.program().filter(|program| program.is_absolute()),
            Use::Run,
        ),
        (
            "the configuration",
            Some(unit.config_file()),
            Use::ReadConfiguration,
        ),
        (
            "the secret",
            Some(case.secret_file.as_path()),
            Use::ReadPrivate,
        ),
        (
            "the next secret",
            Some(next_secret.as_path()),
            Use::ReadPrivate,
        ),
        ("the token", admin.token_file.as_deref(), Use::ReadPrivate),
        (
            "the certificate",
            tls.map(|[certificate, _]| certificate.as_path()),
            Use::Read,
        ),
        (
            "the certificate's key",
            tls.map(|[_, key]| key.as_path()),
            Use::ReadPrivate,
        ),
    ];
    let mut findings: Vec<Finding> = files
        .into_iter()
        .filter_map(|(what, path, purpose)| view.try_use(what, path?, purpose))
        .collect();
    let mut config = case.config.clone();
    let mut of_checks = BTreeMap::new();
    for tls in config.tls_of_checks() {
        of_checks.extend(tls.files().map(|file| (file.clone(), Use::Read)));
        let key = tls.certificate.as_ref().map(|own| own.files[1].clone());
        of_checks.extend(key.map(|file| (file, Use::ReadPrivate)));
    }
    findings.extend(
        of_checks
            .iter()
            .filter_map(|(file, purpose)| view.try_use("a TLS file of a check", file, *purpose)),
    );
    if let Some(directory) = admin
        .socket
        .as_deref()
        .and_then(Path::parent)
        .filter(|directory| !unit.provides(directory))
    {
        let what = "the directory of `admin.socket`";
        findings.extend(if unit.protects(directory) {
            let message = format!("{what}, `{}`, is read-only in the systemd unit", directory.display());
            Some(Finding::error(
                message,
                "use /run/chinthe, or add the directory to `ReadWritePaths` with `systemctl edit chinthe`",
            ))
        } else {
            view.try_use(what, directory, Use::Create)
        });
    }
    findings
}

/// All commands of the configuration, each with the part that has it.
fn commands(case: &Case) -> BTreeSet<(String, &[String])> {
    let mut commands = BTreeSet::new();
    for check in &case.config.checks {
        if let CheckKind::Command(command) = &check.kind {
            commands.insert((format!("check `{}`", check.name), &command[..]));
        }
    }
    for service in &case.config.services {
        for backend in &service.backends {
            if let HealthCheckKind::Exec(command) = &backend.check.kind {
                commands.insert((
                    format!("the health check of `{}`", service.name),
                    &command[..],
                ));
            }
        }
    }
    for vip in &case.config.vips {
        let config::Notify {
            always,
            master,
            backup,
            fault,
            stop,
            ..
        } = &vip.notify;
        commands.extend(
            [always, master, backup, fault, stop]
                .map(|command| (format!("`notify` of `{}`", vip.name), &command[..])),
        );
    }
    commands
}

impl View<'_> {
    /// The first reason why the command would not run as it does in a shell.
    fn try_command(&self, owner: &str, command: &[String]) -> Option<Finding> {
        let (name, arguments) = command.split_first()?;
        let Some(program) = self.find_program(name) else {
            let hint = "install it, or write its whole path: the daemon may have another `PATH` than this shell";
            return Some(Finding::error(
                format!("the command of {owner}, `{name}`, doesn't exist"),
                hint,
            ));
        };
        let files: Vec<&Path> = arguments
            .iter()
            .map(Path::new)
            .filter(|file| file.is_absolute() && file.is_file())
            .collect();
        let is_code = |file: &&Path| {
            is_script(file)
                || file
                    .extension()
                    .is_some_and(|ending| ending == "sh" || ending == "py")
        };
        let mut scripts = files
            .iter()
            .copied()
            .chain([program.as_path()])
            .filter(is_code);
        let what = format!("the command of {owner}");
        self.try_use(&what, &program, Use::Run)
            .or_else(|| scripts.find_map(|script| self.try_use(&what, script, Use::Read)))
            .or_else(|| {
                let words = [program.as_path()].into_iter().chain(files.iter().copied());
                let file = writable_file(&words.map(|word| word.display().to_string()).collect::<Vec<_>>())?;
                let file = file.display();
                Some(Finding::error(format!("{what} is refused, because others can write `{file}`"), format!("`chmod go-w {file}`")))
            })
            .or_else(|| {
                // The command may only test whether the file exists.
                let what = format!("an argument of {owner}");
                let found = files.iter().find_map(|file| self.try_use(&what, file, Use::Read))?;
                Some(Finding::warning(found.message, found.hint))
            })
            .or_else(|| {
                let message = format!("{what}, `{}`, runs without the privileges that its file grants (setuid or capabilities)", program.display());
                let hint = "use a command that needs none; `ping` needs none if net.ipv4.ping_group_range has the daemon's group";
                let lacks_privileges = grants_privileges(&program) && !self.is_permitted_ping(&program);
                lacks_privileges.then(|| Finding::warning(message, hint))
            })
    }

    /// Whether the program is ping, and the user may open its socket without privileges.
    fn is_permitted_ping(&self, program: &Path) -> bool {
        let can_open = || Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::ICMPV4)).is_ok();
        let is_ping = ["ping", "ping4", "ping6"]
            .iter()
            .any(|name| program.ends_with(name));
        is_ping
            && match &self.user {
                Some(user) => user.run_unprivileged(can_open).unwrap_or(false),
                None => can_open(),
            }
    }

    fn find_program(&self, name: &str) -> Option<PathBuf> {
        if name.contains('/') {
            // Another user than root may not see the file.
            return Some(self.absolute(Path::new(name)))
                .filter(|file| !matches!(file.try_exists(), Ok(false)));
        }
        let directories = self
            .unit
            .map(Unit::search_path)
            .or_else(|| env::var("PATH").ok())?;
        env::split_paths(&directories)
            .map(|directory| directory.join(name))
            .find(|file| file.is_file())
    }

    fn absolute(&self, path: &Path) -> PathBuf {
        self.unit
            .map_or_else(|| path.to_owned(), |unit| unit.absolute(path))
    }

    /// Why the process can't use the file. Of the missing files, only a program is reported.
    fn try_use(&self, what: &str, path: &Path, purpose: Use) -> Option<Finding> {
        let file = self.absolute(path);
        let shown = file.display();
        if !file.exists() && (path.exists() || purpose == Use::Run) {
            return Some(Finding::error(
                format!("{what}, `{shown}`, doesn't exist"),
                "install it, or write its whole path",
            ));
        }
        if purpose == Use::ReadPrivate && !file.exists() {
            return None;
        }
        if let Some(setting) = self.unit.and_then(|unit| unit.setting_that_hides(&file)) {
            let hint = format!(
                "move it, for example to /etc/chinthe, or change `{setting}` with `systemctl edit chinthe`"
            );
            return Some(Finding::error(
                format!("{what}, `{shown}`, is hidden by the systemd unit"),
                hint,
            ));
        }
        let user = self.user.as_ref()?;
        let name = user.name()?;
        let (rights, verb, repair) = match purpose {
            Use::Read => (Access::READ_OK, "read", "chmod a+r".to_owned()),
            Use::ReadConfiguration => {
                let (_, group) = user.ids()?;
                let named = Group::from_gid(group.into()).ok().flatten();
                let group = named.map_or(group.to_string(), |named| named.name);
                (
                    Access::READ_OK,
                    "read",
                    format!("chgrp {group} {shown} && chmod 640"),
                )
            }
            Use::ReadPrivate => (Access::READ_OK, "read", format!("chown {name}")),
            Use::Run => (Access::EXEC_OK, "run", "chmod a+rx".to_owned()),
            Use::Create => (
                Access::WRITE_OK | Access::EXEC_OK,
                "write to",
                format!("install -d -o {name}"),
            ),
        };
        let is_denied = |path: &Path, rights| {
            let tried = user.run_unprivileged(|| access(path, rights).map_err(io::Error::from));
            matches!(tried, Ok(Err(error)) if error.kind() == io::ErrorKind::PermissionDenied)
        };
        let tried = if purpose == Use::Create {
            file.ancestors().find(|directory| directory.exists())?
        } else {
            &file
        };
        if !is_denied(tried, rights) {
            return None;
        }
        let target = file.canonicalize().unwrap_or_default();
        let closed = [&file, &target].into_iter().find_map(|path| {
            path.ancestors()
                .skip(1)
                .filter(|directory| is_denied(directory, Access::EXEC_OK))
                .last()
        });
        let hint = match closed {
            Some(directory) => {
                format!(
                    "the user can't enter a directory above it: `chmod a+x {}`",
                    directory.display()
                )
            }
            None => format!("`{repair} {shown}`"),
        };
        Some(Finding::error(
            format!("the daemon's user `{name}` can't {verb} {what}, `{shown}`"),
            hint,
        ))
    }
}

/// Whether the program gets another user or capabilities at its start. The daemon's commands get
/// neither.
fn grants_privileges(program: &Path) -> bool {
    program
        .metadata()
        .is_ok_and(|file| file.mode() & SET_USER_ID != 0)
        || getxattr(program, "security.capability", &mut [0; 32][..]).is_ok()
}
