//! `chinthe apply FILE`: tries a file on all nodes, copies it to them, and reloads all or none.
//! `chinthe edit` does the same with the result of an editor.
//!
//! ```text
//!   apply                          the applier on each node
//!           ── Opening ──────>     locks the node's file; the first daemon names the other nodes
//!           ── Try ──────────>     runs the trial; a refusal and a dry run end here
//!           ── Install ──────>     replaces the file
//!           ── Reload ───────>     on one node: `reload --cluster`, without a second trial
//!           ── Finish ───────>     keeps the new file, or restores the old one
//! ```
//!
//! The appliers have the operator's rights, from `ssh` and `sudo`. The daemons only read their own files,
//! and root doesn't trust them: see `nodes.rs`.

mod applier;
mod arguments;
mod change;
mod config_file;
mod connection;
mod edit;
mod interruption;
mod login;
mod messages;
mod nodes;
mod operator;
mod target;

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

use self::change::Change;
use self::config_file::read_text;
use self::connection::Connection;
use self::interruption::catch_signals;
use self::login::Login;
use self::messages::{Opening, Request};
use self::nodes::Node;
use self::target::Target;
use crate::output::print;
use chinthe_config::{ErrorReport, Failure};

pub(crate) use self::applier::run as run_applier;
pub(crate) use self::arguments::{ApplyArguments, RolloutArguments};
pub(crate) use self::edit::run as run_editor;
pub(crate) use self::messages::PROTOCOL;
pub(crate) use self::nodes::left_out_note;

pub(crate) fn run(arguments: &ApplyArguments) -> Result<(), ErrorReport> {
    let mut login = Login::default();
    let text = read(&arguments.file, &mut login)?;
    catch_signals();
    let name = arguments.file.display().to_string();
    let mut change = Change::new(text.clone(), &name, &arguments.rollout)
        .inspect_err(|error| report_invalid_file(arguments, text, error, &mut login))?;
    if let Err(error) = change.connect(&mut login).and_then(|()| change.try_file()) {
        return Err(change.refuse(error));
    }
    if !arguments.dry_run {
        return change.install_and_reload();
    }
    let names = change.names();
    change.cancel();
    print(&format!(
        "ok: the file can be applied on {names}; nothing has changed\n"
    ))
}

/// Reads the new file. That can be one in /etc/chinthe, which needs `sudo`.
fn read(path: &Path, login: &mut Login) -> Result<String, ErrorReport> {
    let unreadable = |error: &dyn std::fmt::Display| {
        Failure::new(
            format!("can't read `{}`: {error}", path.display()),
            "use the path of the new configuration file",
        )
    };
    match File::open(path).and_then(|file| read_text(&file)) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            // After Ctrl-C at the prompt, the terminal has to show its input again.
            catch_signals();
            let opening = Opening::Read(path.to_owned());
            let opened = Connection::open(&Target::this_machine(), login, &opening);
            let with_cause = |cause| {
                ErrorReport::from(unreadable(&error)).followed_by(&ErrorReport::from(cause))
            };
            opened.map(|(_, text)| text).map_err(with_cause)
        }
        text => Ok(text.map_err(|error| unreadable(&error))?),
    }
}

/// Lets this machine's daemon report an invalid text, if that is in its own file. Its next start
/// would fail.
fn report_invalid_file(
    arguments: &ApplyArguments,
    text: String,
    error: &ErrorReport,
    login: &mut Login,
) {
    let path = arguments.rollout.config.clone();
    let is_same_file = path
        .canonicalize()
        .is_ok_and(|own| arguments.file.canonicalize().is_ok_and(|new| new == own));
    let own = File::open(&path).and_then(|file| read_text(&file));
    if !is_same_file && !own.is_ok_and(|own| own == text) {
        return;
    }
    // The mistakes in the file matter more than an error of this report.
    if let Ok(mut node) = Node::open(
        Target::this_machine(),
        login,
        &Opening::Change { path, text },
    ) {
        let _ = node.request::<()>(&Request::Refuse {
            error: error.first_message().to_owned(),
            needs_force: false,
        });
        node.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_new_file_is_read_as_it_is_and_a_missing_one_is_named() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new.toml");
        let error = read(&path, &mut Login::default()).unwrap_err();
        let expected = format!("can't read `{}`", path.display());
        assert!(error.first_message().starts_with(&expected), "{error}");

        let text = "[cluster]\nname = 'a' # A comment.\n";
        std::fs::write(&path, text).unwrap();
        assert_eq!(read(&path, &mut Login::default()).unwrap(), text);
    }
}
