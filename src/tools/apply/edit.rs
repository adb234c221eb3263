//! `chinthe edit`: an editor in front of `apply`.
//!
//! No node is locked while the editor runs. Instead, the change is refused if a node has got another
//! file meanwhile.

use std::env;
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use super::arguments::RolloutArguments;
use super::change::Change;
use super::config_file::read_text;
use super::interruption::{catch_signals, forget_interruption, is_interrupted};
use super::login::Login;
use super::messages::Opening;
use super::nodes::Node;
use super::operator::ask;
use super::target::Target;
use crate::output::{print, print_error};
use chinthe_config::{self as config, ErrorReport, Failure};

/// After a longer wait for the operator's answer, the trial runs again. An applier waits twice as long.
const TRIAL_COUNTS_FOR: Duration = Duration::from_secs(60);

/// Why the edited text was not applied.
enum Setback {
    /// The operator can correct this error in the editor.
    Refused(ErrorReport),
    /// The operator wants to edit the text again.
    EditAgain,
    /// The command ends with this error.
    End(ErrorReport),
}

struct Edit<'a> {
    options: &'a RolloutArguments,
    login: Login,
    /// The node's file when the command began.
    original: String,
    began: Instant,
    /// The copy, in a directory that only the operator can read.
    copy: PathBuf,
}

pub(crate) fn run(options: &RolloutArguments) -> Result<(), ErrorReport> {
    catch_signals();
    let mut login = Login::default();
    let original = read_own_file(&options.config, &mut login)?;
    let copy = create_copy(&original).map_err(|error| {
        Failure::new(
            format!("can't create a copy of the file: {error}"),
            "set TMPDIR to a directory with free space",
        )
    })?;
    let mut edit = Edit {
        options,
        login,
        original,
        began: Instant::now(),
        copy,
    };
    let result = edit.edit_until_applied();
    if result.is_err() && edit.has_own_text() {
        let hint = format!("your text is kept in {}", edit.copy.display());
        return result.map_err(|error| error.with_hint(&hint));
    }
    // The editor may have left a backup beside the copy.
    let _ = edit.copy.parent().map(fs::remove_dir_all);
    result
}

/// Reads this node's file as root. A daemon's copy could be an attacker's text.
fn read_own_file(path: &Path, login: &mut Login) -> Result<String, ErrorReport> {
    if matches!(path.try_exists(), Ok(false)) {
        return Err(Failure::new(
            format!("this machine has no file `{}`", path.display()),
            "run `chinthe edit` on a node; on other machines use `chinthe apply FILE`",
        )
        .into());
    }
    let opening = Opening::Change {
        path: path.to_owned(),
        text: String::new(),
    };
    let description = Node::open(Target::this_machine(), login, &opening)?.close();
    let daemon = description.daemon.filter(|daemon| daemon.runs_its_file);
    if let Some(other) = daemon.as_ref().and_then(|one| one.newer_file_on.as_ref()) {
        let other = other.escape_debug();
        return Err(Failure::new(
            format!("this node's file is older than that of `{other}`, so an edit of it would undo later changes"),
            format!("run `chinthe edit` on `{other}`, or `{}` there to bring this node up to date", config::APPLY_COMMAND),
        )
        .into());
    }
    if daemon.is_none() {
        print(&format!(
            "note: no daemon runs with `{}` as it is now, so the list of changes can have more than your edits\n",
            path.display()
        ))?;
    }
    Ok(description.text)
}

fn create_copy(text: &str) -> io::Result<PathBuf> {
    // Unlike /tmp, /var/tmp outlasts a reboot.
    let parent = env::var_os("TMPDIR").filter(|path| !path.is_empty());
    let parent = PathBuf::from(parent.unwrap_or_else(|| "/var/tmp".into()));
    let directory = parent.join(format!(
        "chinthe-edit-{}",
        config::hex(&chinthe_wire::random::<6>())
    ));
    DirBuilder::new().mode(0o700).create(&directory)?;
    let path = std::path::absolute(directory.join("chinthe.toml"))?;
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path)?;
    file.write_all(text.as_bytes())?;
    Ok(path)
}

impl Edit<'_> {
    fn edit_until_applied(&mut self) -> Result<(), ErrorReport> {
        loop {
            self.run_editor()?;
            let applied = match self.read_copy() {
                Ok(text) if text == self.original => {
                    return print("the file is unchanged, so nothing was applied\n");
                }
                Ok(text) => self.apply(&text),
                Err(error) => Err(Setback::Refused(error.into())),
            };
            match applied {
                Ok(()) => return Ok(()),
                Err(Setback::End(error)) => return Err(error),
                Err(Setback::Refused(error)) if is_interrupted() => return Err(error),
                Err(Setback::Refused(error)) => {
                    print_error(&format!("{error}\n"));
                    let answer = ask("Edit the file again? [Y/n] ");
                    if !matches!(answer.as_deref(), Some("" | "y" | "yes" | "e")) {
                        return Err(not_applied());
                    }
                }
                Err(Setback::EditAgain) => {}
            }
        }
    }

    /// Whether the operator has written anything. An editor that is killed leaves unsaved text in a
    /// second file.
    fn has_own_text(&self) -> bool {
        let files = self
            .copy
            .parent()
            .and_then(|directory| fs::read_dir(directory).ok());
        files.is_some_and(|files| files.count() > 1)
            || self.read_copy().as_ref() != Ok(&self.original)
    }

    fn read_copy(&self) -> Result<String, Failure> {
        let text = File::open(&self.copy).and_then(|file| read_text(&file));
        text.map_err(|error| {
            Failure::without_hint(format!("can't read `{}`: {error}", self.copy.display()))
        })
    }

    fn run_editor(&self) -> Result<(), Failure> {
        let variables = ["VISUAL", "EDITOR"].into_iter().filter_map(env::var_os);
        let chosen = variables.into_iter().find(|editor| !editor.is_empty());
        // Debian has `editor`, and not always `vi`.
        let editor = chosen.unwrap_or_else(|| "$(command -v editor || echo vi)".into());
        // A shell runs it, because the variable can have arguments.
        let mut script = OsString::from("exec ");
        script.extend([editor, r#" "$1""#.into()]);
        let status = Command::new("sh")
            .arg("-c")
            .arg(script)
            .arg("sh")
            .arg(&self.copy)
            .status();
        forget_interruption();
        let cause = match status {
            Ok(status) if status.success() => return Ok(()),
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        };
        Err(Failure::new(
            format!("the editor has failed ({cause}), so nothing was applied"),
            "VISUAL or EDITOR names the editor",
        ))
    }

    /// Tries the text, asks the operator, and applies it.
    fn apply(&mut self, text: &str) -> Result<(), Setback> {
        loop {
            let name = self.copy.display().to_string();
            let mut change =
                Change::new(text.to_owned(), &name, self.options).map_err(Setback::Refused)?;
            let connected = change.connect(&mut self.login);
            if let Err(conflict) = self.check_conflict(&change.nodes) {
                change.cancel();
                return Err(Setback::End(conflict.into()));
            }
            if let Err(error) = connected.and_then(|()| change.try_file()) {
                return Err(Setback::Refused(change.refuse(error)));
            }
            let tried_at = Instant::now();
            let answer = ask(&format!(
                "Apply the file on {}? [y/N, or e to edit it again] ",
                change.names()
            ));
            let is_confirmed = matches!(answer.as_deref(), Some("y" | "yes"));
            if is_confirmed && tried_at.elapsed() < TRIAL_COUNTS_FOR {
                return change.install_and_reload().map_err(Setback::Refused);
            }
            change.cancel();
            match answer.as_deref() {
                _ if is_confirmed => {
                    print_error("note: the trial is more than a minute old, and runs again\n");
                }
                Some("e") => return Err(Setback::EditAgain),
                _ => return Err(Setback::End(not_applied())),
            }
        }
    }

    /// Fails if a node has got another file since the copy was made. The nodes are locked.
    fn check_conflict(&self, nodes: &[Node]) -> Result<(), Failure> {
        // Another node may have had a different file before.
        let is_changed = |node: &&Node| {
            node.description.text != self.original
                && (node.target.is_local() || node.description.age < self.began.elapsed())
        };
        match nodes.iter().find(is_changed) {
            None => Ok(()),
            Some(node) => Err(Failure::new(
                format!(
                    "another change was applied on `{}` while you edited the file, and yours would undo it",
                    node.name()
                ),
                "run `chinthe edit` again, and repeat your changes there",
            )),
        }
    }
}

fn not_applied() -> ErrorReport {
    Failure::without_hint("the file was not applied").into()
}
