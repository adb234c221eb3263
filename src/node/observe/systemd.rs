//! Reports to systemd: the end of the start, the status line, and the keep-alive messages for its
//! watchdog. See `sd_notify(3)`.
//!
//! A thread sends them, because the socket blocks while systemd is busy. It sends only after a tick
//! of the control loop, so the watchdog expires when that loop hangs. After an upgrade or a crash,
//! the control loop of the next daemon continues.

use std::env;
use std::io;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use sd_notify::NotifyState;
use tokio::sync::watch;

use chinthe_core::Time;
use chinthe_report::status::{ProblemKind, Summary, systemd_line};

/// How often the control loop signals the `systemd` thread. The status line follows a change within
/// this time.
const TICK: Duration = Duration::from_millis(200);
/// The longest time between two reports to systemd. If a quarter of `WatchdogSec` is shorter, that
/// applies instead.
const LONGEST_SILENCE: Duration = Duration::from_secs(2);

/// The control loop's handle for the thread that reports to systemd.
pub(crate) struct SystemdNotifier {
    /// The channel that wakes the `systemd` thread. Each message carries whether the node is
    /// stopping. `None` if systemd expects no reports.
    ticks: Option<SyncSender<bool>>,
    tick_at: Time,
    was_stopping: bool,
}

impl SystemdNotifier {
    pub(crate) fn start(summaries: watch::Receiver<Summary>) -> io::Result<Self> {
        let mut ticks = None;
        if env::var_os("NOTIFY_SOCKET").is_some() {
            let (sender, receiver) = sync_channel(1);
            std::thread::Builder::new()
                .name("systemd".into())
                .spawn(move || run_notify_thread(&receiver, &summaries))?;
            ticks = Some(sender);
        }
        Ok(Self {
            ticks,
            tick_at: Time::ZERO,
            was_stopping: false,
        })
    }

    /// Signals to the `systemd` thread that the control loop is running. Never blocks.
    pub(crate) fn signal_liveness(&mut self, is_stopping: bool, now: Time) {
        if let Some(ticks) = &self.ticks
            && (now >= self.tick_at || is_stopping != self.was_stopping)
        {
            // The send fails while the thread is blocked on systemd's socket. The next tick makes
            // up for it.
            let _ = ticks.try_send(is_stopping);
            self.tick_at = now + TICK;
            self.was_stopping = is_stopping;
        }
    }
}

fn run_notify_thread(ticks: &Receiver<bool>, summaries: &watch::Receiver<Summary>) {
    // Read the variable directly, because `sd_notify::watchdog_enabled` works only in the main
    // process, which is the launcher.
    let watchdog = env::var("WATCHDOG_USEC")
        .ok()
        .and_then(|text| text.parse().ok())
        .map(Duration::from_micros);
    let silence = watchdog.map_or(LONGEST_SILENCE, |limit| LONGEST_SILENCE.min(limit / 4));
    let mut sent_line = String::new();
    let mut sent_at = Instant::now();
    let mut has_failed = false;
    for is_stopping in ticks {
        let status = summaries.borrow();
        let (line, fields): (String, &[NotifyState<'_>]) = if is_stopping {
            // Switch the watchdog off, because the last steps of a stop run without the control
            // loop. `TimeoutStopSec` limits them instead.
            (
                "stopping".into(),
                &[
                    NotifyState::Stopping,
                    NotifyState::WatchdogUsec(0),
                    NotifyState::Watchdog,
                ],
            )
        } else if status.node.is_empty() || status.problem(ProblemKind::NodeStarting).is_some() {
            ("starting".into(), &[NotifyState::Watchdog])
        } else {
            (
                systemd_line(&status),
                &[NotifyState::Ready, NotifyState::Watchdog],
            )
        };
        drop(status);
        if line == sent_line && sent_at.elapsed() < silence {
            continue;
        }
        if let Err(error) = sd_notify::notify(&[&[NotifyState::Status(&line)], fields].concat())
            && !std::mem::replace(&mut has_failed, true)
        {
            tracing::warn!(%error, "can't report to systemd");
        }
        sent_line = line;
        sent_at = Instant::now();
    }
}
