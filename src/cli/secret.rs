//! `chinthe secret`: prints a new secret. `chinthe secret rotate`: the local node changes to the
//! secret in a file.
//!
//! A node uses the secret in its secret file, and also accepts the one in the second file, whose
//! name ends in `.new`.
//!
//! | step | secret file | second file | then wait until all nodes |
//! |---|---|---|---|
//! | 1 | old | new | accept the new secret |
//! | 2 | new | old | use the new secret |
//! | 3 | new | none | |
//!
//! The files have the whole state, so the daemon or this command can restart at each step. The
//! nodes don't send each other the new secret, because an attacker with the old one could read it.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::admin_target;
use super::arguments::RotateArguments;
use crate::output::print;
use chinthe_config::{self as config, ErrorReport, Failure, Secret, files, read_secret_from};
use chinthe_core::MemberState;
use chinthe_report::admin::{self, AdminServer};
use chinthe_report::status::{Member, Status};
use chinthe_wire::secret_id;

/// How long the command waits for the other nodes at each step.
const TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) fn create() -> Result<String, Failure> {
    config::new_secret()
        .map_err(|error| Failure::without_hint(format!("no random numbers: {error}")))
}

pub(super) fn print_new() -> Result<(), ErrorReport> {
    print(&format!("{}\n", create()?))
}

fn read(path: &Path) -> Result<Secret, Failure> {
    if path == Path::new("-") {
        read_secret_from(path, io::stdin())
    } else {
        config::read_secret(path)
    }
}

pub(super) fn rotate(arguments: &RotateArguments) -> Result<(), ErrorReport> {
    let (config, _) = config::load(&arguments.config).map_err(|_| {
        let path = arguments.config.display();
        Failure::new(
            format!("the configuration `{path}` is missing or has mistakes"),
            format!("`chinthe check {path}` has the details"),
        )
    })?;
    let path = config::secret_path(&config);
    let second = config::next_secret_path(&path);
    let current = read(&path)?;
    let new = read(&arguments.file)?;
    if new != current {
        new.refuse_invisible_characters()?;
    }
    let cannot_write = |error: io::Error| {
        Failure::new(
            format!("cannot change `{}`: {error}", second.display()),
            "run the command as root",
        )
    };
    let target = admin_target::local_with_token(&arguments.config)?;
    let reload = || admin::reload(&target, &admin::ReloadScope::Node { force: false });
    let id = secret_id(new.as_bytes());

    let status = admin::fetch_status(&target)?;
    let digest = config::hex(&config::digest(&config));
    if status
        .members
        .iter()
        .any(|member| member.own && !digest.starts_with(&member.config))
    {
        return Err(Failure::new(
            "the configuration has changes that this node has not applied",
            "first run `chinthe reload --cluster`",
        )
        .into());
    }
    // No file changes if the node can't reload.
    reload()?;
    if current != new {
        refuse_during_another_change(&status, [secret_id(current.as_bytes()), id])?;
        write_like(&path, &second, &new).map_err(cannot_write)?;
        reload()?;
        wait_for_all(&target, "accept", |ids| ids.contains(&id))?;
        change_directory_of(&path, exchange_with_next).map_err(cannot_write)?;
        reload()?;
    }
    wait_for_all(&target, "use", |ids| ids.first() == Some(&id))?;
    change_directory_of(&second, remove_if_present).map_err(cannot_write)?;
    reload()?;
    print(&format!(
        "all running nodes use the secret {id:08x}; this node accepts no other\n"
    ))
}

/// Step 1 replaces the second secret. That would cut off a node that still uses it.
fn refuse_during_another_change(status: &Status, accepted: [u32; 2]) -> Result<(), Failure> {
    let mut members = status.members.iter();
    match members.find(|member| {
        member
            .secret_ids
            .first()
            .is_some_and(|used| !accepted.contains(used))
    }) {
        None => Ok(()),
        Some(member) => Err(Failure::new(
            format!("`{}` uses neither the old nor the new secret", member.name),
            "finish the earlier change of the secret first",
        )),
    }
}

/// Writes a secret to `path`, for the owner of the file `model`. The daemon never sees a
/// half-written file.
fn write_like(model: &Path, path: &Path, secret: &Secret) -> io::Result<()> {
    let model = files::open(model)?.metadata()?;
    change_directory_of(path, |path| {
        let unfinished = path.with_extension("unfinished");
        remove_if_present(&unfinished)?;
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&unfinished)?;
        fchown(&file, Some(model.uid()), Some(model.gid()))?;
        file.write_all(&[secret.as_bytes(), b"\n"].concat())?;
        file.sync_all()?;
        fs::rename(unfinished, path)
    })
}

fn exchange_with_next(path: &Path) -> io::Result<()> {
    Ok(renameat_with(
        CWD,
        path,
        CWD,
        config::next_secret_path(path),
        RenameFlags::EXCHANGE,
    )?)
}

/// Calls `change` with a path of `file` that no other user can redirect. The other nodes rely on
/// each step, so the change is written to the disk.
fn change_directory_of(
    file: &Path,
    change: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let (directory, name) = files::Handle::directory_of(file)?;
    change(&directory.path().join(name))?;
    File::open(directory.path())?.sync_all()
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    fs::remove_file(path).or_else(|error| {
        if error.kind() == io::ErrorKind::NotFound {
            Ok(())
        } else {
            Err(error)
        }
    })
}

/// Waits until the ids of each node's secrets pass the test. Stopped and removed nodes don't count;
/// dead and missing ones do.
fn wait_for_all(
    target: &AdminServer,
    verb: &str,
    is_done: impl Fn(&[u32]) -> bool,
) -> Result<(), ErrorReport> {
    let began = Instant::now();
    let mut reported = String::new();
    while began.elapsed() < TIMEOUT {
        std::thread::park_timeout(POLL_INTERVAL);
        let status = admin::fetch_status(target)?;
        let members = status
            .members
            .iter()
            .filter(|member| member.state != MemberState::Left);
        let late = members
            .filter(|member| !is_done(&member.secret_ids))
            .map(|member| match member.state {
                MemberState::Dead => format!("`{}` (dead or unreachable)", member.name),
                _ => format!("`{}`", member.name),
            });
        let late: Vec<String> = late
            .chain(
                status
                    .missing_nodes
                    .iter()
                    .map(|node| format!("{node} (not running)")),
            )
            .collect();
        if late.is_empty() {
            return Ok(());
        }
        if late.join(", ") != reported {
            reported = late.join(", ");
            print(&format!(
                "waiting for {reported} to {verb} the new secret\n"
            ))?;
            let is_dead = |member: &Member| member.state == MemberState::Dead;
            if status.members.iter().any(is_dead) || !status.missing_nodes.is_empty() {
                print(
                    "hint: a new secret needs all nodes. Start the missing ones and run this command there, or remove them with `chinthe edit`. Ctrl-C does no harm\n",
                )?;
            }
        }
    }
    Err(Failure::new(
        format!("{reported} did not {verb} the new secret in time; this node still accepts both"),
        "start this command on all nodes, with the same secret",
    )
    .into())
}
