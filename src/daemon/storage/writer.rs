//! The thread that writes to the state directory.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep_until};

use super::directory::StateDirectory;
use super::events::{self, EventFile};
use super::overrides;
use chinthe_core::{StoredOverrides, Time};
use chinthe_privileged::clock;
use chinthe_report::admin::EventLog;

/// New events wait this long for further ones, so that one write has them all.
const EVENT_DELAY: Duration = Duration::from_millis(300);
/// A failed write is repeated after this time.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// The latest overrides, with their revision.
pub(super) type OverridesToWrite = (u64, Arc<StoredOverrides>);

/// The progress of the thread.
#[derive(Debug, Clone, Default)]
pub(super) struct DiskState {
    /// The revision of the overrides that the disk has.
    pub(super) stored: u64,
    /// The revision of the last write, which may have failed.
    pub(super) tried: u64,
    /// Why the last write has failed.
    pub(super) error: Option<DiskError>,
    /// When the present write began.
    pub(super) busy_since: Option<Time>,
}

#[derive(Debug, Clone)]
pub(super) struct DiskError {
    pub(super) text: String,
    /// The host gives the node no directory in which it may write. That can be on purpose.
    pub(super) is_unprovided: bool,
}

pub(super) struct Writer {
    directory: StateDirectory,
    overrides: watch::Receiver<Option<OverridesToWrite>>,
    events: EventLog,
    event_file: EventFile,
    state: watch::Sender<DiskState>,
    lock: Option<File>,
}

impl Writer {
    pub(super) fn new(
        directory: StateDirectory,
        overrides: watch::Receiver<Option<OverridesToWrite>>,
        events: EventLog,
        state: watch::Sender<DiskState>,
    ) -> Self {
        Self {
            directory,
            overrides,
            events,
            event_file: EventFile::default(),
            state,
            lock: None,
        }
    }

    /// Writes each change, until the sender of `stopped` is dropped.
    pub(super) async fn run(mut self, mut stopped: oneshot::Receiver<()>, wake: impl Fn()) {
        let mut events = self.events.changes();
        let mut write_at = Some(Instant::now() + EVENT_DELAY);
        loop {
            tokio::select! {
                Ok(()) = self.overrides.changed() => {}
                () = events.next(), if write_at.is_none() => {
                    write_at = Some(Instant::now() + EVENT_DELAY);
                    continue;
                }
                () = sleep_until(write_at.unwrap_or_else(Instant::now)), if write_at.is_some() => {}
                _ = &mut stopped => {
                    self.write(&wake);
                    return;
                }
            }
            write_at = (!self.write(&wake)).then(|| Instant::now() + RETRY_DELAY);
        }
    }

    /// Brings both files up to date. Returns whether that has succeeded.
    fn write(&mut self, wake: impl Fn()) -> bool {
        self.state
            .send_modify(|state| state.busy_since = Some(clock::now()));
        let latest = self.overrides.borrow_and_update().clone();
        let unstored = latest.filter(|(revision, _)| *revision > self.state.borrow().stored);
        let mut result = self.lock();
        if let Some((revision, content)) = unstored {
            result = result.and_then(|()| overrides::write(&self.directory, &content));
            self.state.send_modify(|state| {
                state.tried = revision;
                match &result {
                    Ok(()) => state.stored = revision,
                    Err(error) => state.error = Some(error.into()),
                }
            });
            wake();
        }
        result = result.and_then(|()| self.event_file.update(&self.directory, &self.events));
        self.state.send_modify(|state| {
            state.error = result.as_ref().err().map(DiskError::from);
            state.busy_since = None;
        });
        result.is_ok()
    }

    fn lock(&mut self) -> io::Result<()> {
        if self.lock.is_none() {
            let lock = self.directory.lock()?;
            (self.directory).check_may_replace(overrides::FILE, overrides::FORMAT)?;
            (self.directory).check_may_replace(events::FILE, events::FORMAT)?;
            self.lock = Some(lock);
        }
        Ok(())
    }
}

impl From<&io::Error> for DiskError {
    fn from(error: &io::Error) -> Self {
        Self {
            text: error.to_string(),
            is_unprovided: matches!(
                error.kind(),
                ErrorKind::NotFound
                    | ErrorKind::NotADirectory
                    | ErrorKind::PermissionDenied
                    | ErrorKind::ReadOnlyFilesystem
            ),
        }
    }
}
