//! The state directory, in which a node keeps the overrides and the cluster's events.
//!
//! ```text
//!   control loop ── latest overrides ──┐                  ┌── NODE@CLUSTER.overrides.json
//!                                      ├── thread "disk" ─┤
//!   timeline ────── new events ────────┘        │         └── NODE@CLUSTER.events.jsonl
//!                                               └── DiskState ──> control loop
//! ```
//!
//! Only the start reads the files. Afterwards nothing waits for the disk, except the reply to a command.

mod directory;
mod events;
mod overrides;
mod writer;

use std::io;
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::Duration;

use tokio::sync::{oneshot, watch};

pub(crate) use self::directory::StateDirectory;

use self::writer::{DiskState, OverridesToWrite, Writer};
use chinthe_core::{Overrides, StoredOverrides, Time};
use chinthe_report::admin::EventLog;
use chinthe_report::exchange::wall_clock_unix_ms;
use chinthe_report::status::Problem;
use chinthe_report::telemetry::{Event, Record};

/// A write that takes longer than this is a problem, and a command doesn't wait for it.
pub(crate) const SLOW_WRITE: Duration = Duration::from_secs(3);
/// How long a daemon that ends waits for its last write.
const LAST_WRITE: Duration = Duration::from_secs(1);

/// What a node has found in its state directory at its start.
#[derive(Default)]
pub(crate) struct StoredState {
    pub(crate) overrides: Option<StoredOverrides>,
    pub(crate) events: Vec<Record>,
    pub(crate) damaged: Vec<Problem>,
}

impl StoredState {
    /// Reads the files, and sets the damaged ones aside.
    pub(crate) fn read(directory: &StateDirectory) -> Self {
        let mut state = Self::default();
        match overrides::read(directory) {
            Ok(overrides) => state.overrides = overrides,
            Err(error) => state.set_aside(directory, overrides::FILE, &error),
        }
        if let Err(error) = events::read(directory, &mut state.events) {
            state.set_aside(directory, events::FILE, &error);
        }
        state
    }

    fn set_aside(&mut self, directory: &StateDirectory, name: &str, error: &io::Error) {
        let file = directory.set_aside(name).display().to_string();
        let error = error.to_string();
        Event::StateDamaged {
            file: &file,
            error: &error,
        }
        .emit();
        self.damaged.push(Problem::StateDamaged { file, error });
    }
}

/// The control loop's handle for the thread that writes.
pub(crate) struct Storage {
    path: PathBuf,
    overrides: watch::Sender<Option<OverridesToWrite>>,
    state: watch::Receiver<DiskState>,
    /// Counts the changes of the overrides.
    revision: u64,
    submitted: u64,
    /// Lets the thread begin.
    begin: Option<oneshot::Sender<()>>,
    damaged: Vec<Problem>,
}

/// Keeps the thread running after the control loop has ended, for the last events of a stop.
pub(crate) struct LastWrite {
    stop: oneshot::Sender<()>,
    ended: mpsc::Receiver<()>,
}

/// Whether a state of the overrides has reached the disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Durability {
    Pending,
    Stored,
    /// The node has no state directory, or the write has failed.
    Failed(String),
}

impl Storage {
    /// Starts the thread. It writes nothing before [`begin`](Self::begin), and calls `wake` after each
    /// write of the overrides.
    pub(crate) fn start(
        directory: StateDirectory,
        events: EventLog,
        damaged: Vec<Problem>,
        wake: impl Fn() + Send + 'static,
    ) -> io::Result<(Self, LastWrite)> {
        let (overrides, to_write) = watch::channel(None);
        let (report, state) = watch::channel(DiskState::default());
        let (begin, may_begin) = oneshot::channel();
        let (stop, stopped) = oneshot::channel();
        let (end, ended) = mpsc::channel();
        let storage = Self {
            path: directory.path().to_owned(),
            overrides,
            state,
            revision: 0,
            submitted: 0,
            begin: Some(begin),
            damaged,
        };
        let writer = Writer::new(directory, to_write, events, report);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()?;
        std::thread::Builder::new()
            .name("disk".into())
            .spawn(move || {
                if may_begin.blocking_recv().is_ok() {
                    runtime.block_on(writer.run(stopped, wake));
                }
                drop(end);
            })?;
        let last_write = LastWrite { stop, ended };
        Ok((storage, last_write))
    }

    /// Lets the thread write. A new daemon calls this only when it has taken over.
    pub(crate) fn begin(&mut self) {
        // The send fails only if the thread has panicked, which ends the daemon.
        let _ = self.begin.take().map(|begin| begin.send(()));
    }

    pub(crate) const fn mark_overrides_outdated(&mut self) {
        self.revision += 1;
    }

    /// Passes the overrides to the thread if they have changed. Returns their revision.
    pub(crate) fn store(&mut self, overrides: &Overrides, now: Time) -> u64 {
        if std::mem::replace(&mut self.submitted, self.revision) != self.revision {
            let content = StoredOverrides::new(overrides, now, wall_clock_unix_ms());
            (self.overrides).send_replace(Some((self.revision, content.into())));
        }
        self.revision
    }

    /// Whether this `revision` of the overrides, or a later one, is on the disk.
    pub(crate) fn durability(&self, revision: u64) -> Durability {
        let state = self.state.borrow();
        match &state.error {
            _ if state.stored >= revision => Durability::Stored,
            Some(error) if state.tried >= revision => {
                Durability::Failed(format!("{}: {}", self.path.display(), error.text))
            }
            _ => Durability::Pending,
        }
    }

    pub(crate) fn problems(&self, now: Time) -> impl Iterator<Item = Problem> {
        let DiskState {
            error, busy_since, ..
        } = self.state.borrow().clone();
        let directory = self.path.display().to_string();
        let problem = match error {
            _ if busy_since.is_some_and(|since| now.since(since) >= SLOW_WRITE) => {
                let error = None;
                Some(Problem::StateNotStored { directory, error })
            }
            Some(error) if error.is_unprovided => {
                let error = error.text;
                Some(Problem::StateDirectoryMissing { directory, error })
            }
            Some(error) => {
                let error = Some(error.text);
                Some(Problem::StateNotStored { directory, error })
            }
            None => None,
        };
        problem.into_iter().chain(self.damaged.iter().cloned())
    }
}

impl LastWrite {
    /// Lets the thread write the last events, and waits for that, but not for a slow disk.
    pub(crate) fn finish(self) {
        drop(self.stop);
        let _ = self.ended.recv_timeout(LAST_WRITE);
    }
}

#[cfg(test)]
mod tests;
