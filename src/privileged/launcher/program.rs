//! The binary of this program: the running one, and the installed one, which an upgrade starts.

use std::env;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The environment variable in which the launcher passes its child processes across the `exec` of
/// its upgrade.
pub(super) const CHILDREN: &str = "CHINTHE_LAUNCHER_CHILDREN";
/// The environment variable with the file descriptor in which the launcher passes its copies of the
/// configuration across the `exec` of its upgrade.
pub(super) const FILES: &str = "CHINTHE_LAUNCHER_FILES";
/// The environment variable in which the launcher passes the file descriptors of its decoys (dummy
/// listeners for the `tproxy` rules) across the `exec` of its upgrade.
pub(super) const DECOYS: &str = "CHINTHE_LAUNCHER_DECOYS";

/// The binary from which the launcher starts processes. It stays the same even if a package update
/// replaces the installed file.
pub(super) enum Program {
    /// The launcher's own binary.
    Running,
    Opened(File),
}

/// The path at which package updates install this program's binary: the path by which the launcher
/// was started. Links are not resolved, because an update can point them elsewhere.
pub(super) fn installed_binary_path() -> io::Result<PathBuf> {
    let started_as = env::args_os().next().map(PathBuf::from);
    match started_as.filter(|path| path.components().count() > 1 && path.is_file()) {
        Some(path) => std::path::absolute(path),
        None => env::current_exe(),
    }
}

impl Program {
    fn path(&self) -> PathBuf {
        match self {
            Self::Running => "/proc/self/exe".into(),
            Self::Opened(file) => format!("/proc/self/fd/{}", file.as_raw_fd()).into(),
        }
    }

    pub(super) fn is_same_file_as(&self, path: &Path) -> bool {
        let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
        identity(&self.path()) == identity(path)
    }

    /// Builds the command that runs this binary with the subcommand `role`, and with `socket` as
    /// its standard input.
    pub(super) fn command(&self, role: &str, socket: OwnedFd) -> Command {
        let mut command = Command::new(self.path());
        // Discard standard output: libraries print some errors there, and would block or panic if
        // the log can't be written.
        command
            .arg0("chinthe")
            .arg(role)
            .stdin(socket)
            .stdout(Stdio::null())
            .env_remove(CHILDREN)
            .env_remove(DECOYS)
            .env_remove(FILES);
        command
    }
}

/// Blocks or unblocks `SIGTERM`, `SIGINT`, `SIGHUP` and `SIGUSR2`. During the `exec` of an upgrade
/// the launcher has no handlers, and these signals would kill it. Blocked signals stay pending.
#[allow(unsafe_code)]
pub(super) fn set_signals_blocked(is_blocked: bool) {
    let change = if is_blocked {
        libc::SIG_BLOCK
    } else {
        libc::SIG_UNBLOCK
    };
    // SAFETY: zeros are a valid, empty set. It lives as long as the calls, which access nothing
    // else.
    unsafe {
        let mut set: libc::sigset_t = std::mem::zeroed();
        for signal in [libc::SIGTERM, libc::SIGINT, libc::SIGHUP, libc::SIGUSR2] {
            libc::sigaddset(&raw mut set, signal);
        }
        libc::pthread_sigmask(change, &raw const set, std::ptr::null_mut());
    }
}
