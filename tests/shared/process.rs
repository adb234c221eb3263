//! Measures the CPU time, memory and system calls of processes, and sets their cores.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::fs::{Mode, OFlags};
use rustix::thread::{CpuSet, sched_setaffinity};

/// A process with its descendants.
#[derive(Debug, Clone)]
pub struct Family(Vec<u32>);

impl Family {
    /// The current processes.
    pub fn of(parent: u32) -> Self {
        let mut all = vec![parent];
        let mut next = 0;
        while let Some(id) = all.get(next).copied() {
            next += 1;
            let tasks = fs::read_dir(format!("/proc/{id}/task"))
                .into_iter()
                .flatten()
                .flatten();
            for task in tasks {
                let children = fs::read_to_string(task.path().join("children")).unwrap_or_default();
                all.extend(
                    children
                        .split_whitespace()
                        .filter_map(|child| child.parse::<u32>().ok()),
                );
            }
        }
        Self(all)
    }

    /// The CPU time so far. It doesn't depend on other programs.
    pub fn cpu(&self) -> Result<Duration> {
        self.0.iter().map(|id| cpu_clock(*id)).sum()
    }

    /// The CPU time so far of each process that still runs.
    pub fn cpu_by_process(&self) -> BTreeMap<u32, Duration> {
        let times = self
            .0
            .iter()
            .filter_map(|id| Some((*id, cpu_clock(*id).ok()?)));
        times.collect()
    }

    /// The bytes that wait in the processes' pipes.
    pub fn bytes_in_pipes(&self) -> u64 {
        let measure = |path: &Path| {
            let pipe = fs::metadata(path)
                .ok()
                .filter(|file| file.file_type().is_fifo())?;
            let end = rustix::fs::open(path, OFlags::RDONLY | OFlags::NONBLOCK, Mode::empty());
            Some((pipe.ino(), rustix::io::ioctl_fionread(end.ok()?).ok()?))
        };
        let directories = self
            .0
            .iter()
            .flat_map(|id| fs::read_dir(format!("/proc/{id}/fd")));
        let descriptors = directories.flatten().flatten();
        // Both ends of a pipe have the same inode.
        let pipes: BTreeMap<u64, u64> = descriptors
            .filter_map(|entry| measure(&entry.path()))
            .collect();
        pipes.values().sum()
    }

    /// The proportional memory (PSS) in bytes.
    pub fn memory(&self) -> Result<u64> {
        let mut sum = 0;
        for id in &self.0 {
            let text = fs::read_to_string(format!("/proc/{id}/smaps_rollup"))?;
            let line = text
                .lines()
                .find_map(|line| line.strip_prefix("Pss:"))
                .context("no Pss")?;
            let kilobytes: u64 = line.trim().trim_end_matches(" kB").parse()?;
            sum += kilobytes * 1024;
        }
        Ok(sum)
    }

    /// Counts the system calls by name while `deed` runs.
    pub fn system_calls(
        &self,
        directory: &Path,
        deed: impl FnOnce() -> Result<()>,
    ) -> Result<Vec<(String, u64)>> {
        let file = directory.join("strace");
        let mut strace = Command::new("strace");
        strace
            .args(["-f", "-c", "-U", "name,calls", "-o"])
            .arg(&file);
        for id in &self.0 {
            strace.arg("-p").arg(id.to_string());
        }
        let mut strace = strace
            .stdin(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .context("strace")?;
        // strace prints this line for each process.
        // The pipe stays open, because strace also writes to it at its end.
        let mut words = BufReader::new(strace.stderr.take().context("strace's words")?);
        let lines = words.by_ref().lines();
        let attached = lines
            .map_while(Result::ok)
            .filter(|line| line.contains("attached"))
            .take(self.0.len());
        if attached.count() < self.0.len() {
            bail!("strace can't attach");
        }
        let done = deed();
        let id = rustix::process::Pid::from_child(&strace);
        rustix::process::kill_process(id, rustix::process::Signal::INT)?;
        let status = strace.wait()?;
        if !status.success() && status.signal() != Some(libc::SIGINT) {
            bail!("strace: {status}");
        }
        done?;
        let text = fs::read_to_string(&file)?;
        let counted = text.lines().filter_map(|line| {
            let (name, calls) = line.trim().split_once(char::is_whitespace)?;
            Some((name.to_owned(), calls.trim().parse().ok()?))
        });
        Ok(counted.filter(|(name, _)| name != "total").collect())
    }
}

/// Binds this thread and its children to one core, or to all with `None`.
pub fn pin(core: Option<usize>) -> Result<()> {
    let mut set = CpuSet::new();
    match core {
        Some(core) => set.set(core),
        None => (0..CpuSet::MAX_CPU).for_each(|core| set.set(core)),
    }
    Ok(sched_setaffinity(None, &set)?)
}

#[allow(unsafe_code)]
fn cpu_clock(id: u32) -> Result<Duration> {
    let mut clock: libc::clockid_t = 0;
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: both calls write one value through a valid pointer.
    let failed = unsafe {
        libc::clock_getcpuclockid(id.cast_signed(), &raw mut clock) != 0
            || libc::clock_gettime(clock, &raw mut time) != 0
    };
    if failed {
        bail!("the CPU clock of process {id} can't be read");
    }
    Ok(Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}
