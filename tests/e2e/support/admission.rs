//! Decides when the next test may start.
//!
//! Most tests wait more than they work, so several run at once. But nodes that get no CPU time miss
//! their deadlines, as they would in production. A test therefore starts only while the cores have
//! time to spare, or when no other test runs. On a slow or busy machine fewer tests run at once,
//! down to one.

use std::fs;
use std::sync::{Mutex, PoisonError, RwLock};
use std::thread;
use std::time::Duration;

use rustix::process::getpriority_process;
use rustix::thread::sched_getaffinity;

/// The upper limit, for tests that only wait.
const TESTS_PER_CORE: usize = 3;

/// The share of all cores' time that has to be free for another test.
const SPARE: f64 = 0.35;

/// The time over which that share is measured. It is also the shortest time between two starts, so
/// the load of the previous start is part of the measurement.
const SAMPLE: Duration = Duration::from_millis(400);

/// Only one test at a time waits for its start.
static QUEUE: Mutex<()> = Mutex::new(());

/// Each running test holds this lock: for writing if it needs the machine alone.
static MACHINE: RwLock<()> = RwLock::new(());

/// The largest number of tests at once.
pub(super) fn most_at_once() -> usize {
    TESTS_PER_CORE * thread::available_parallelism().map_or(1, usize::from)
}

/// Runs `test` when no other test runs, and starts none until it ends.
pub(super) fn alone<T>(test: impl FnOnce() -> T) -> T {
    let _queue = QUEUE.lock().unwrap_or_else(PoisonError::into_inner);
    let _machine = MACHINE.write();
    test()
}

/// Runs `test` as soon as there is CPU time for it.
pub(super) fn beside_others<T>(test: impl FnOnce() -> T) -> T {
    let queue = QUEUE.lock().unwrap_or_else(PoisonError::into_inner);
    while MACHINE.try_write().is_err() && !has_spare_time() {}
    let _machine = MACHINE.read();
    drop(queue);
    test()
}

#[expect(
    clippy::disallowed_methods,
    reason = "a load is measured over a fixed time"
)]
fn has_spare_time() -> bool {
    let (free_before, all_before) = cpu_ticks();
    thread::sleep(SAMPLE);
    let (free, all) = cpu_ticks();
    free - free_before > SPARE * (all - all_before)
}

/// The free and the total time of the cores that this process may use, from `/proc/stat`; see
/// `proc_stat(5)`.
fn cpu_ticks() -> (f64, f64) {
    let usable = sched_getaffinity(None).expect("a process can read its own affinity");
    // A process with a lower priority makes room for the tests, unless they have a low one
    // themselves.
    let outranks_nice = getpriority_process(None).is_ok_and(|niceness| niceness <= 0);
    let mut free = 0.0;
    let mut all = 0.0;
    for line in fs::read_to_string("/proc/stat").unwrap_or_default().lines() {
        let mut words = line.split_whitespace();
        let core = words
            .next()
            .and_then(|name| name.strip_prefix("cpu")?.parse().ok());
        let ticks: Vec<f64> = words.filter_map(|word| word.parse().ok()).collect();
        if let [user, nice, system, idle, iowait, irq, softirq, steal, ..] = ticks[..]
            && core.is_some_and(|core| usable.is_set(core))
        {
            free += idle + iowait + if outranks_nice { nice } else { 0.0 };
            all += user + nice + system + idle + iowait + irq + softirq + steal;
        }
    }
    (free, all)
}
