//! Less traffic in an emulated machine, where one request takes the host tens of milliseconds.

use std::env;
use std::sync::LazyLock;
use std::time::Duration;

/// Whether the lab runs in an emulated machine. The scripts in `tests/kernels` set this variable.
pub fn is_emulated() -> bool {
    static IS_SET: LazyLock<bool> = LazyLock::new(|| env::var_os("CHINTHE_LAB_EMULATED").is_some());
    *IS_SET
}

/// The time between two requests or polls on this machine: at least 100 ms in an emulated one.
pub(crate) fn paced(interval: Duration) -> Duration {
    if is_emulated() {
        interval.max(Duration::from_millis(100))
    } else {
        interval
    }
}
