//! The file of this program: the running one, and the installed one, which an upgrade starts.

use std::env;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The variable in which a launcher passes its child processes to the program that it becomes.
pub(super) const CHILDREN: &str = "CHINTHE_LAUNCHER_CHILDREN";
/// The variable with the number of the descriptor in which it passes its copies of the
/// configuration.
pub(super) const FILES: &str = "CHINTHE_LAUNCHER_FILES";
/// The variable with the numbers of the decoys' descriptors.
pub(super) const DECOYS: &str = "CHINTHE_LAUNCHER_DECOYS";

/// The file from which processes are started. It stays the same even if an update replaces the
/// installed one.
pub(super) enum Program {
    /// The launcher's own program.
    Running,
    Opened(File),
}

/// Where updates install the program: the path by which it was started. That can be a link that
/// leads elsewhere later.
pub(super) fn installed_path() -> io::Result<PathBuf> {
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

    pub(super) fn is_at(&self, path: &Path) -> bool {
        let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
        identity(&self.path()) == identity(path)
    }

    /// A command for a process whose standard input is `socket`.
    pub(super) fn command(&self, role: &str, socket: OwnedFd) -> Command {
        let mut command = Command::new(self.path());
        // Libraries print some errors to standard output, and would block or panic with a log that
        // can't be written.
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

/// While the launcher becomes another program it has no handlers, and these signals would kill it.
/// Blocked ones wait.
#[allow(unsafe_code)]
pub(super) fn block_signals(is_blocked: bool) {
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
