//! The operator's password for `sudo`, and the machines that may get it.

use std::collections::BTreeSet;

use super::interruption::check_interruption;
use super::operator::{Password, Terminal};
use super::target::Target;
use chinthe_config::Failure;

#[derive(Default)]
pub(super) struct Login {
    password: Option<Password>,
    /// The machines that a daemon has reported, and that the operator's file doesn't name.
    pub(super) unnamed: Vec<Target>,
    confirmed: BTreeSet<Target>,
}

impl Login {
    /// The password for a machine whose `sudo` has asked for it.
    pub(super) fn password_for(&mut self, target: &Target) -> Result<&Password, Failure> {
        let Some(mut terminal) = Terminal::open() else {
            return Err(Failure::new(
                format!(
                    "`sudo` on `{}` needs a password, and there is no terminal to ask for it",
                    target.name
                ),
                "run the command in a terminal, for example with `ssh -t`. A script has to log in as root, or needs a rule with `NOPASSWD` for `chinthe` in sudoers",
            ));
        };
        self.confirm(
            target,
            "If you confirm them, they get your `sudo` password.",
        )?;
        if self.password.is_none() {
            self.password = terminal.read_password("[sudo] password for the nodes: ");
        }
        check_interruption()?;
        self.password
            .as_ref()
            .ok_or_else(|| Failure::without_hint("no password was given"))
    }

    pub(super) fn is_password(&self, text: &[u8]) -> bool {
        let password = self.password.as_ref();
        password.is_some_and(|password| password.as_bytes().trim_ascii() == text)
    }

    /// Discards a password that `sudo` has refused, so that it is tried on no further machine.
    pub(super) fn forget_password(&mut self) {
        self.password = None;
    }

    /// Fails unless the operator's file names `target`, or the operator confirms it. `consequence`
    /// is a sentence for the question.
    pub(super) fn confirm(&mut self, target: &Target, consequence: &str) -> Result<(), Failure> {
        if target.is_named || self.confirmed.contains(target) {
            return Ok(());
        }
        let mut listed: BTreeSet<_> = self.unnamed.iter().chain([target]).cloned().collect();
        let lines: String = listed.iter().map(|one| format!("  {one}\n")).collect();
        let question = format!(
            "A daemon reports these nodes, which the file doesn't name:\n{lines}{consequence}\nAre all of them your machines? [y/N] "
        );
        if Terminal::open().is_some_and(|mut terminal| terminal.confirm(&question)) {
            self.confirmed.append(&mut listed);
            return Ok(());
        }
        check_interruption()?;
        Err(Failure::new(
            format!("the file doesn't name {target}, and you have not confirmed that machine"),
            "if it is yours, add it to `[cluster.nodes]`, or confirm it in a terminal. Otherwise a node or the secret may be compromised",
        ))
    }
}
