//! The part of a trial that asks what the host's firewall would do with `forward = "kernel"`. The
//! daemon may not read the rules, so the launcher starts a process for that.

use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::Instant;

use chinthe_core::TRIAL_TIME_LIMIT;
use chinthe_privileged::launcher::Launcher;
use chinthe_privileged::launcher::files::FilesDigest;
use chinthe_reload::FirewallEffects;

/// A running process that finds the [`FirewallEffects`].
pub(super) struct FirewallTrial {
    output: UnixStream,
    started_at: Instant,
}

impl FirewallTrial {
    /// Starts the process for the files that the launcher has read with this digest.
    pub(super) fn start(launcher: &Launcher, files: FilesDigest) -> io::Result<Self> {
        let (output, theirs) = UnixStream::pair()?;
        launcher.start_firewall_trial(files, theirs.as_fd())?;
        Ok(Self {
            output,
            started_at: Instant::now(),
        })
    }

    /// Waits for the result, as long as the trial's checks may take.
    pub(super) fn finish(mut self) -> io::Result<FirewallEffects> {
        // The timeout must not be zero.
        let left = TRIAL_TIME_LIMIT.saturating_sub(self.started_at.elapsed());
        self.output
            .set_read_timeout(Some(left.max(TRIAL_TIME_LIMIT / 12)))?;
        let mut json = Vec::new();
        self.output.read_to_end(&mut json)?;
        Ok(serde_json::from_slice(&json)?)
    }
}
