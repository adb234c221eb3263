//! Overloaded nodes: all their programs stall again and again, or have a small CPU quota.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use chinthe_lab::{Machine, holds_within};
use rustix::process::{Pid, Signal, getpid, kill_process};

/// The shortest and longest time in which a node runs, and in which it stalls, in milliseconds.
const RUNNING: (u64, u64) = (100, 600);
const STALLED: (u64, u64) = (200, 900);

/// The CPU time of a node in each period, in microseconds: 5 % of a core.
const QUOTA: u32 = 5_000;
const PERIOD: u32 = 100_000;

/// Stops and continues the programs of each node at random, until it is dropped.
pub(crate) struct Stalls {
    stop: Arc<AtomicBool>,
    longest_us: Arc<AtomicU64>,
    threads: Vec<JoinHandle<()>>,
}

impl Stalls {
    /// The same `seed` gives the same times.
    pub(crate) fn start(machines: &[&Machine], seed: u64) -> io::Result<Self> {
        let mut stalls = Self {
            stop: Arc::default(),
            longest_us: Arc::default(),
            threads: Vec::new(),
        };
        for (number, machine) in (1..).zip(machines) {
            let network = network_of(machine)?;
            let stop = Arc::clone(&stalls.stop);
            let longest_us = Arc::clone(&stalls.longest_us);
            let mut random = (seed << 8 | number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            // True if the stalls are over.
            let mut wait = move |(least, most): (u64, u64)| {
                random = random
                    .wrapping_mul(6_364_136_223_846_793_005)
                    .wrapping_add(1);
                let time = Duration::from_millis(least + (random >> 33) % (most - least));
                holds_within(time, || stop.load(Ordering::Relaxed))
            };
            stalls.threads.push(
                thread::Builder::new()
                    .name("stalls".into())
                    .spawn(move || {
                        while !wait(RUNNING) {
                            let processes = processes_in(&network);
                            let began = Instant::now();
                            send(&processes, Signal::STOP);
                            wait(STALLED);
                            send(&processes, Signal::CONT);
                            longest_us
                                .fetch_max(began.elapsed().as_micros() as u64, Ordering::Relaxed);
                        }
                    })?,
            );
        }
        Ok(stalls)
    }

    /// The longest stall so far.
    pub(crate) fn longest(&self) -> Duration {
        Duration::from_micros(self.longest_us.load(Ordering::Relaxed))
    }
}

impl Drop for Stalls {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            // The thread can't panic.
            let _ = thread.join();
        }
    }
}

fn send(processes: &[Pid], signal: Signal) {
    for process in processes {
        // An error means that the process has ended.
        let _ = kill_process(*process, signal);
    }
}

/// A control group for each node. They are removed when this is dropped.
pub(crate) struct Quota(Vec<PathBuf>);

impl Quota {
    /// The root of the control groups with the CPU controller, version 1 or 2. `None` if this
    /// process can't add a group there.
    pub(crate) fn root() -> Option<&'static Path> {
        let first = Path::new("/sys/fs/cgroup/cpu");
        let second = Path::new("/sys/fs/cgroup");
        let controllers =
            fs::read_to_string(second.join("cgroup.subtree_control")).unwrap_or_default();
        let root = if controllers.split_whitespace().any(|name| name == "cpu") {
            second
        } else {
            first
        };
        rustix::fs::access(root.join("cgroup.procs"), rustix::fs::Access::WRITE_OK)
            .is_ok()
            .then_some(root)
    }

    /// Limits the programs of each node, and ends their real-time priority: no quota applies to
    /// that.
    pub(crate) fn start(machines: &[&Machine]) -> io::Result<Self> {
        let root = Self::root().ok_or(io::ErrorKind::Unsupported)?;
        let mut quota = Self(Vec::new());
        for machine in machines {
            let network = network_of(machine)?;
            let number: String = network
                .to_string_lossy()
                .matches(char::is_numeric)
                .collect();
            let group = root.join(format!("chinthe-bench-{number}"));
            fs::create_dir_all(&group)?;
            quota.0.push(group.clone());
            if group.join("cpu.max").exists() {
                fs::write(group.join("cpu.max"), format!("{QUOTA} {PERIOD}"))?;
            } else {
                fs::write(group.join("cpu.cfs_period_us"), PERIOD.to_string())?;
                fs::write(group.join("cpu.cfs_quota_us"), QUOTA.to_string())?;
            }
            for process in processes_in(&network) {
                numbers_in(format!("/proc/{process}/task")).for_each(end_realtime_priority);
                fs::write(group.join("cgroup.procs"), process.to_string())?;
            }
        }
        Ok(quota)
    }
}

impl Drop for Quota {
    fn drop(&mut self) {
        for group in &self.0 {
            // Only an empty group can be removed. One that stays has no effect on other programs.
            for process in fs::read_to_string(group.join("cgroup.procs"))
                .unwrap_or_default()
                .lines()
            {
                let _ = fs::write(group.with_file_name("cgroup.procs"), process);
            }
            let _ = fs::remove_dir(group);
        }
    }
}

#[allow(unsafe_code)]
fn end_realtime_priority(thread: i32) {
    let parameter = libc::sched_param { sched_priority: 0 };
    // SAFETY: the call only reads `parameter`. It fails if the thread has ended.
    unsafe { libc::sched_setscheduler(thread, libc::SCHED_OTHER, &raw const parameter) };
}

/// The name of a machine's network namespace.
fn network_of(machine: &Machine) -> io::Result<PathBuf> {
    machine
        .namespace()
        .within(|| fs::read_link("/proc/thread-self/ns/net"))
}

/// The processes in a network namespace. The benchmark's own process enters it at times, and
/// doesn't count.
fn processes_in(network: &Path) -> Vec<Pid> {
    let is_there =
        |id: &i32| fs::read_link(format!("/proc/{id}/ns/net")).is_ok_and(|name| name == network);
    numbers_in("/proc")
        .filter(is_there)
        .filter_map(Pid::from_raw)
        .filter(|process| *process != getpid())
        .collect()
}

fn numbers_in(directory: impl AsRef<Path>) -> impl Iterator<Item = i32> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}
