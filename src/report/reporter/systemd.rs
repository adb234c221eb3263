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

use crate::status::{ProblemKind, Summary, systemd_line};
use chinthe_core::Time;

/// The longest time between two reports to systemd. If a quarter of `WatchdogSec` is shorter, that
/// applies instead.
const LONGEST_SILENCE: Duration = Duration::from_secs(2);

/// The control loop's handle for the thread that reports to systemd.
pub struct SystemdNotifier {
    /// The channel that wakes the `systemd` thread. Each message carries whether the node is
    /// stopping. `None` if systemd expects no reports.
    ticks: Option<SyncSender<bool>>,
    summaries: watch::Receiver<Summary>,
    /// The longest time between two ticks.
    interval: Duration,
    tick_at: Time,
    was_stopping: bool,
}

impl SystemdNotifier {
    /// Starts the thread that notifies systemd, if that asks for it.
    pub fn start(summaries: watch::Receiver<Summary>) -> io::Result<Self> {
        // Read the variable directly, because `sd_notify::watchdog_enabled` works only in the main
        // process, which is the launcher.
        let watchdog = env::var("WATCHDOG_USEC")
            .ok()
            .and_then(|text| text.parse().ok())
            .map(Duration::from_micros);
        let silence = watchdog.map_or(LONGEST_SILENCE, |limit| LONGEST_SILENCE.min(limit / 4));
        let mut ticks = None;
        if env::var_os("NOTIFY_SOCKET").is_some() {
            let (sender, receiver) = sync_channel(1);
            let summaries = summaries.clone();
            std::thread::Builder::new()
                .name("systemd".into())
                .spawn(move || run_notify_thread(&receiver, &summaries, silence))?;
            ticks = Some(sender);
        }
        Ok(Self {
            ticks,
            summaries,
            interval: silence,
            tick_at: Time::ZERO,
            was_stopping: false,
        })
    }

    /// Wakes the `systemd` thread if it may have something to report. Never blocks.
    pub fn signal_liveness(&mut self, is_stopping: bool, now: Time) {
        if let Some(ticks) = &self.ticks
            && (now >= self.tick_at
                || is_stopping != self.was_stopping
                || self.summaries.has_changed().unwrap_or(false))
        {
            self.summaries.mark_unchanged();
            // The send fails while the thread is blocked on systemd's socket. The next tick makes
            // up for it.
            let _ = ticks.try_send(is_stopping);
            self.tick_at = now + self.interval;
            self.was_stopping = is_stopping;
        }
    }
}

fn run_notify_thread(
    ticks: &Receiver<bool>,
    summaries: &watch::Receiver<Summary>,
    silence: Duration,
) {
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
        // The next tick can be one `silence` away.
        if line == sent_line && sent_at.elapsed() < silence / 2 {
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
