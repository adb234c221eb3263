//! The signals that would end `apply` or an agent between two steps of a change.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// From now on, `SIGINT`, `SIGTERM` and `SIGHUP` only set a flag.
#[allow(unsafe_code)]
pub(super) fn catch_signals() {
    extern "C" fn set_flag(_signal: libc::c_int) {
        IS_INTERRUPTED.store(true, Ordering::Relaxed);
    }
    for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGHUP] {
        // SAFETY: the handler only writes an atomic value.
        unsafe { libc::signal(signal, set_flag as *const () as libc::sighandler_t) };
    }
}

pub(super) fn is_interrupted() -> bool {
    IS_INTERRUPTED.load(Ordering::Relaxed)
}
