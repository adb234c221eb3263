//! The watch over files that a command on another node, or for the cluster, has refused. They stay on the
//! disk, so the status shows their error until they are corrected.
//!
//! ```text
//!   Off ── a refusal ──> Due ── its time ──> Trying ── the files are good ──> Off
//!                         ^────── they are not ──┘
//! ```

use std::time::Duration;

use super::host::{Candidate, TrialError};
use chinthe_config::Confidential;
use chinthe_model::Time;

/// How often refused files are tried again.
const INTERVAL: Duration = Duration::from_secs(2);
/// Other nodes also report the refusals of files that this node doesn't have.
const MAX_REMEMBERED: usize = 8;

#[derive(Debug, Default)]
pub(super) struct RefusalWatch {
    state: State,
    /// The latest one first.
    remembered: Vec<Remembered>,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Off,
    Due(Time),
    Trying,
}

/// A refusal whose cause is too costly to test every [`INTERVAL`], such as a failed health check.
/// It stands for as long as the configuration on disk has this digest.
#[derive(Debug)]
struct Remembered {
    /// `None` until the next trial, if `apply` has refused the files on disk.
    digest: Option<String>,
    error: Confidential,
}

impl RefusalWatch {
    pub(super) fn start(&mut self, now: Time) {
        if !matches!(self.state, State::Trying) {
            self.state = State::Due(now);
        }
    }

    pub(super) fn remember(&mut self, digest: Option<String>, error: Confidential) {
        self.remembered.insert(0, Remembered { digest, error });
        self.remembered.truncate(MAX_REMEMBERED);
    }

    pub(super) fn forget(&mut self) {
        self.remembered.clear();
    }

    pub(super) fn due_at(&self) -> Option<Time> {
        match self.state {
            State::Due(at) => Some(at),
            State::Off | State::Trying => None,
        }
    }

    /// Returns whether the caller has to start a trial now.
    pub(super) fn begin_trial_if_due(&mut self, now: Time) -> bool {
        let is_due = self.due_at().is_some_and(|at| at <= now);
        if is_due {
            self.state = State::Trying;
        }
        is_due
    }

    /// Returns the error that the files have now. The watch ends if they have none.
    pub(super) fn end_trial(
        &mut self,
        result: Result<Candidate, TrialError>,
        now: Time,
    ) -> Option<Confidential> {
        let error = match result {
            Ok(candidate) => self.remembered_error_of(&candidate),
            Err(error) => {
                self.remembered.retain(|refusal| refusal.digest.is_some());
                Some(error.into_report().cause())
            }
        };
        match error {
            Some(_) => self.postpone(now),
            None => self.state = State::Off,
        }
        error
    }

    pub(super) fn postpone(&mut self, now: Time) {
        self.state = State::Due(now + INTERVAL);
    }

    fn remembered_error_of(&mut self, candidate: &Candidate) -> Option<Confidential> {
        let on_disk = &candidate.checked.digest;
        for refusal in &mut self.remembered {
            refusal.digest.get_or_insert_with(|| on_disk.clone());
        }
        let mut all = self.remembered.iter();
        let refusal = all.find(|refusal| refusal.digest.as_ref() == Some(on_disk))?;
        // With `--force`, the refused configuration can be the running one by now.
        (*on_disk != candidate.running_digest).then(|| refusal.error.clone())
    }
}
