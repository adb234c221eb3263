//! Detects that the test's process has got no CPU time. Its servers then fail their checks and its
//! clients time out, which is a second fault that the plan doesn't have.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_millis(100);

/// Runs `work`. Also returns the longest pause of this process in that time.
pub(super) fn measure<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let (stop, stopped) = mpsc::channel::<()>();
    let watcher = thread::spawn(move || {
        let mut longest = Duration::ZERO;
        let mut woke_at = Instant::now();
        while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
            longest = longest.max(woke_at.elapsed());
            woke_at = Instant::now();
        }
        longest
    });
    let result = work();
    drop(stop);
    (result, watcher.join().expect("the thread doesn't panic"))
}
