//! Support for time-critical work: the monotonic clock, real-time priorities and locked memory for
//! the guard process and the daemon's control loop. It also returns free memory to the kernel.

use std::io;

use rustix::mm::{MlockAllFlags, mlockall};
use rustix::time::{ClockId, clock_gettime};

use chinthe_model::Time;

/// The real-time priority of the driver, the thread that runs the daemon's control loop: below the
/// kernel's interrupt threads (50), above all ordinary processes.
pub const DRIVER_PRIORITY: i32 = 10;
/// The real-time priority of the guard process. It is above that of the daemon's control loop,
/// because the guard has to remove a VIP's address on time even if that loop is busy.
pub(crate) const GUARD_PRIORITY: i32 = 11;

/// The time of the monotonic clock, which is the same in all processes.
pub fn now() -> Time {
    let now = clock_gettime(ClockId::Monotonic);
    Time::from_nanos(now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64)
}

/// Gives the calling thread a real-time priority. Needs `CAP_SYS_NICE` or `RLIMIT_RTPRIO`; the
/// program also works without.
#[allow(unsafe_code)]
pub fn set_realtime_priority(priority: i32) -> io::Result<()> {
    let parameter = libc::sched_param {
        sched_priority: priority,
    };
    // Threads and processes that this thread starts later don't inherit the real-time priority.
    let policy = libc::SCHED_RR | libc::SCHED_RESET_ON_FORK;
    // SAFETY: the call reads `parameter`, which lives long enough, and changes only the calling
    // thread.
    if unsafe { libc::sched_setscheduler(0, policy, &raw const parameter) } == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Locks the memory of this process, so that it never waits for a disk. Works only without a limit
/// on locked memory: with a limit, a later allocation could fail.
pub fn lock_memory() -> io::Result<()> {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Memlock);
    if limit.current.is_some() {
        return Err(io::Error::other("RLIMIT_MEMLOCK is set"));
    }
    Ok(mlockall(
        MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT,
    )?)
}

/// Lets the C library return large blocks to the kernel when they are freed. By default it keeps
/// as much as the largest answer has needed, which is tens of megabytes.
#[allow(unsafe_code)]
pub fn limit_free_memory() {
    // SAFETY: the calls only set numbers of the allocator.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 4 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 4 << 20);
    }
}

/// Returns the free pages of the heap to the kernel. Parsing a large configuration leaves more of
/// them than the process uses.
#[allow(unsafe_code)]
pub fn release_free_memory() {
    // SAFETY: the call changes only memory that is free. Other C libraries return it by themselves.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0);
    }
}
