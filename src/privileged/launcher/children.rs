//! The launcher's child processes. They are stored as process ids, because `std::process::Child`
//! would not outlast the `exec` in an upgrade of the launcher.

use std::io;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, kill_process, waitpid};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::Role;

/// How long the launcher waits for a guard process to remove the VIPs of a dead daemon, before it
/// kills the guard.
const GUARD_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The id of a child process that has not been reaped yet. Until then no other process can get this
/// id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Child(u32);

impl Child {
    pub(super) fn start(command: &mut Command) -> io::Result<Self> {
        command.spawn().map(|child| Self(child.id()))
    }

    fn id(self) -> io::Result<Pid> {
        i32::try_from(self.0)
            .ok()
            .and_then(Pid::from_raw)
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    pub(super) fn signal(self, signal: Signal) {
        // The kill fails only if the process has ended.
        let _ = self.id().map(|id| kill_process(id, signal));
    }

    /// Reaps the child process and returns its exit status if it has ended. Doesn't block.
    pub(super) fn try_reap(self) -> io::Result<Option<WaitStatus>> {
        Ok(waitpid(Some(self.id()?), WaitOptions::NOHANG)?.map(|(_, status)| status))
    }
}

/// The launcher's child processes other than the current daemon: guards, forwarders, and new and
/// old daemons.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct HelperProcesses(Vec<(Role, Child)>);

impl HelperProcesses {
    pub(super) fn add(&mut self, role: Role, child: Child) {
        self.0.push((role, child));
    }

    /// Removes a process from the list. Returns false if it was not there, because it has ended.
    pub(super) fn remove(&mut self, child: Child) -> bool {
        self.0.extract_if(.., |(_, known)| *known == child).count() > 0
    }

    pub(super) fn count(&self, role: Role) -> usize {
        self.0.iter().filter(|(has, _)| *has == role).count()
    }

    pub(super) fn kill_all_with_role(&self, role: Role) {
        self.0
            .iter()
            .filter(|(has, _)| *has == role)
            .for_each(|(_, child)| child.signal(Signal::KILL));
    }

    pub(super) fn reap_ended(&mut self) {
        self.0
            .retain(|(_, child)| matches!(child.try_reap(), Ok(None)));
    }

    /// Cleans up after the daemon has ended. Kills the starting and the replaced daemons of an
    /// upgrade, which would keep its ports. Then waits up to `GUARD_TIMEOUT` for the guard
    /// processes to remove the VIPs and exit, and kills those that remain. A forwarder process
    /// exits by itself, and the next daemon need not wait for that.
    pub(super) async fn clean_up_after_daemon_exit(&mut self) {
        self.kill_all_with_role(Role::NewDaemon);
        self.kill_all_with_role(Role::OldDaemon);
        self.kill_all_with_role(Role::FirewallTrial);
        let deadline = Instant::now() + GUARD_TIMEOUT;
        let is_awaited = |(role, _): &(Role, Child)| {
            matches!(role, Role::Guard | Role::NewDaemon | Role::OldDaemon)
        };
        while self.0.iter().any(is_awaited) && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            self.reap_ended();
        }
        self.kill_all_with_role(Role::Guard);
    }
}
