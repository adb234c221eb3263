//! The signals that would end `apply` or an applier between two steps of a change.

use std::sync::atomic::{AtomicBool, Ordering};

use chinthe_config::Failure;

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

/// Fails after a signal.
pub(super) fn check_interruption() -> Result<(), Failure> {
    if is_interrupted() {
        return Err(Failure::without_hint("interrupted"));
    }
    Ok(())
}

/// Ignores the signals so far. Ctrl-C in an editor also reaches this process.
pub(super) fn forget_interruption() {
    IS_INTERRUPTED.store(false, Ordering::Relaxed);
}
