//! Waiting for signals in the lab's two processes without a runtime: the outer process and pid 1.

use std::io;
use std::mem::MaybeUninit;

use rustix::process::{Pid, Signal, WaitOptions, WaitStatus};

/// The signals that end a lab.
const END: [libc::c_int; 3] = [libc::SIGTERM, libc::SIGINT, libc::SIGHUP];

/// The signals that end a lab and `SIGCHLD`, blocked so that they can be waited for.
pub(crate) struct Signals {
    awaited: libc::sigset_t,
    before: libc::sigset_t,
}

impl Signals {
    /// Blocks the signals in this thread and its child processes.
    #[allow(unsafe_code)]
    pub(crate) fn block() -> io::Result<Self> {
        let mut awaited = MaybeUninit::uninit();
        let mut before = MaybeUninit::uninit();
        // SAFETY: sigemptyset initialises the set before anything reads it; pthread_sigmask fills
        // `before` when it returns 0, and neither set is used otherwise.
        unsafe {
            libc::sigemptyset(awaited.as_mut_ptr());
            for signal in END.into_iter().chain([libc::SIGCHLD]) {
                libc::sigaddset(awaited.as_mut_ptr(), signal);
            }
            match libc::pthread_sigmask(libc::SIG_BLOCK, awaited.as_ptr(), before.as_mut_ptr()) {
                0 => Ok(Self {
                    awaited: awaited.assume_init(),
                    before: before.assume_init(),
                }),
                error => Err(io::Error::from_raw_os_error(error)),
            }
        }
    }

    /// Undoes [`block`](Self::block), for the lab and the programs that it starts.
    #[allow(unsafe_code)]
    pub(crate) fn restore(&self) {
        // SAFETY: pthread_sigmask filled the set. It can only fail for an unknown `how`.
        unsafe {
            libc::pthread_sigmask(
                libc::SIG_SETMASK,
                &raw const self.before,
                std::ptr::null_mut(),
            )
        };
    }

    /// Waits until `child` ends. Forwards signals to it and reaps all other processes.
    pub(crate) fn wait_for(&self, child: Pid) -> WaitStatus {
        loop {
            // One SIGCHLD can stand for several children.
            while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
                if pid == child {
                    return status;
                }
            }
            if self.next_is_end() {
                // An error means that it has already ended.
                let _ = rustix::process::kill_process(child, Signal::TERM);
            }
        }
    }

    /// Waits for the next signal. Returns true if the lab should end, false if a child process
    /// changed its state.
    #[allow(unsafe_code)]
    fn next_is_end(&self) -> bool {
        let mut signal = 0;
        // SAFETY: both pointers are to live values of the right type.
        let failed = unsafe { libc::sigwait(&raw const self.awaited, &raw mut signal) } != 0;
        !failed && END.contains(&signal)
    }
}
