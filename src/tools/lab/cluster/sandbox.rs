//! Enters a sandbox: new namespaces for this process and its children, with or without root.
//!
//! ```text
//!   outer     in the host's pid namespace: waits, forwards SIGTERM and Ctrl-C, ends with the lab's exit status
//!    └ pid 1  reaps orphaned processes; when it dies, the kernel kills everything in the sandbox
//!       └ pid 2  the lab: the closure given to [`enter`]
//! ```
//!
//! Pid 1 dies with the outer process, however that ends, and with pid 1 all processes, network
//! namespaces and mounts of the sandbox. So no cleanup code is needed.

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use chinthe_privileged::probes::supports_ring_nftables_rules;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
use rustix::process::{Pid, Signal, WaitStatus};
use rustix::thread::UnshareFlags;

use super::node::PrepareHost;
use crate::error::LabError;
use crate::system::namespace::unshare;
use crate::system::preflight::{UNSHARE, explain};
use crate::system::signals::Signals;

/// The directory of the sandbox's files, in a file system in memory that only the sandbox sees.
const DIRECTORY: &str = "/run/lab";

/// The mount options of that file system. 256 MB are enough for the logs of some dozens of nodes.
const MOUNT_OPTIONS: &std::ffi::CStr = c"mode=0755,size=256m";

/// The exit status after a panic, as in every Rust program.
const PANICKED: u8 = 101;

/// A sandbox, for one [`Lab`](crate::Lab).
#[derive(Debug)]
pub struct Sandbox {
    /// The lab's process id on the host, for `nsenter -t`, if known.
    pub(crate) host_pid: Option<u32>,
    user_namespace: bool,
    pub(crate) prepare_host: PrepareHost,
}

/// Creates a sandbox, runs `inside` in it and returns its exit status.
///
/// Call this while the process has one thread. The calling process becomes the outer process and
/// should end afterwards, also on an error. Sockets that `inside` owns stay in the host's network.
///
/// The status is 128 + signal for a killed lab, as in a shell, and 101 after a panic.
pub fn enter(inside: impl FnOnce(Sandbox) -> u8) -> Result<ExitCode, LabError> {
    if fs::read_dir("/proc/self/task").is_ok_and(|tasks| tasks.count() > 1) {
        return Err(LabError::Threads);
    }
    let user_namespace = create_namespaces()?;
    mount_files()?;

    // Blocked from here on in all three processes, so that no signal is lost.
    let signals = Signals::block().map_err(LabError::system("block signals"))?;
    // Only the outer process keeps the writing end, so pid 1 can see whether that process is alive.
    let (outer_pipe, lifeline) = io::pipe().map_err(LabError::system("make a pipe"))?;
    let host_proc = fs::File::open("/proc").map_err(LabError::system("open /proc"))?;

    if let Some(first) = fork().map_err(LabError::system("fork"))? {
        // This also closes the outer process's copies of the sockets that `inside` owns.
        drop((inside, outer_pipe));
        let status = signals.wait_for(first);
        drop(lifeline);
        Ok(ExitCode::from(status_code(status)))
    } else {
        drop(lifeline);
        let status = run_as_pid_1(&signals, &outer_pipe.into(), || {
            let host_pid = rustix::fs::readlinkat(&host_proc, "self", Vec::new());
            let host_pid = host_pid
                .ok()
                .and_then(|link| link.to_str().ok()?.parse().ok());
            inside(Sandbox {
                host_pid,
                user_namespace,
                prepare_host: |_| Ok(()),
            })
        });
        std::process::exit(status.into());
    }
}

impl Sandbox {
    /// Sets the function that prepares a node's host, for example with a firewall. Without one,
    /// hosts have the kernel's defaults.
    pub fn prepare_hosts_with(&mut self, prepare: PrepareHost) {
        self.prepare_host = prepare;
    }

    /// Whether the sandbox has its own user namespace: not if root created it.
    pub fn user_namespace(&self) -> bool {
        self.user_namespace
    }

    /// Whether the sandbox has its own user namespace, and the kernel refuses the rules of the ring
    /// there.
    ///
    /// Some kernels forbid each nftables rule that rewrites a packet, such as `ip ttl set`, in a
    /// user namespace. Draining, `active = "all"` and `share_port` for UDP need such rules.
    pub fn forbids_packet_rewriting(&self) -> bool {
        self.user_namespace && matches!(supports_ring_nftables_rules(), Ok(false))
    }

    /// The directory for the lab's files.
    pub fn directory(&self) -> &'static Path {
        Path::new(DIRECTORY)
    }
}

/// The path of the running program: its own path, or the kernel's link to it if the file was
/// replaced.
pub(crate) fn own_program() -> PathBuf {
    let link = PathBuf::from("/proc/self/exe");
    match fs::read_link(&link) {
        Ok(path) if path.is_file() => path,
        Ok(_) | Err(_) => link,
    }
}

/// Moves the process into new namespaces. Returns whether this needed a user namespace.
fn create_namespaces() -> Result<bool, LabError> {
    let spaces = UnshareFlags::NEWNET | UnshareFlags::NEWNS | UnshareFlags::NEWPID;
    let uid = rustix::process::geteuid();
    let gid = rustix::process::getegid();
    // Root needs no user namespace, except in some containers.
    if uid.is_root() && unshare(spaces).is_ok() {
        return Ok(false);
    }
    unshare(spaces | UnshareFlags::NEWUSER).map_err(|e| explain(UNSHARE, &e))?;
    let write = |file: &str, text: String| {
        fs::write(file, text).map_err(|e| explain(&format!("write {file}"), &e))
    };
    // Without privileges, the kernel only accepts a gid_map after setgroups is denied.
    write("/proc/self/setgroups", "deny".into())?;
    write("/proc/self/uid_map", format!("0 {} 1", uid.as_raw()))?;
    write("/proc/self/gid_map", format!("0 {} 1", gid.as_raw()))?;
    Ok(true)
}

/// Mounts a file system in memory over `/run`, which also hides the host's daemons.
fn mount_files() -> Result<(), LabError> {
    let failed = |doing| move |e: rustix::io::Errno| LabError::system(doing)(e.into());
    mount_change(
        "/",
        MountPropagationFlags::PRIVATE | MountPropagationFlags::REC,
    )
    .map_err(failed("make the mounts private"))?;
    mount(
        "lab",
        "/run",
        "tmpfs",
        MountFlags::NOSUID | MountFlags::NODEV,
        MOUNT_OPTIONS,
    )
    .map_err(failed("mount a tmpfs on /run"))?;
    fs::create_dir(DIRECTORY).map_err(LabError::system("create the lab's directory"))
}

#[allow(unsafe_code)]
fn fork() -> io::Result<Option<Pid>> {
    // SAFETY: the process has one thread (`enter` checks it), so the child finds no lock held by
    // another.
    match unsafe { libc::fork() } {
        -1 => Err(io::Error::last_os_error()),
        pid => Ok(Pid::from_raw(pid)),
    }
}

/// Runs as pid 1: starts the lab, reaps orphaned processes, and ends with the lab.
fn run_as_pid_1(signals: &Signals, outer_pipe: &OwnedFd, lab: impl FnOnce() -> u8) -> u8 {
    let tied = rustix::process::set_parent_process_death_signal(Some(Signal::KILL));
    // The outer process may have died before this call.
    if tied.is_err() || is_closed(outer_pipe) {
        return 1;
    }
    // Shows the pids of the new namespace. Some containers forbid it; `processes` then translates
    // the host's pids.
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    if let Err(e) = mount("proc", "/proc", "proc", flags, None) {
        tracing::debug!(error = %e, "no fresh /proc in the sandbox");
    }
    match fork() {
        Ok(Some(lab)) => status_code(signals.wait_for(lab)),
        Ok(None) => {
            signals.restore();
            catch_unwind(AssertUnwindSafe(lab)).unwrap_or(PANICKED)
        }
        Err(e) => {
            eprintln!("error: fork: {e}");
            1
        }
    }
}

/// Whether the writing end of a pipe is closed.
fn is_closed(reader: &OwnedFd) -> bool {
    let mut polled = [PollFd::from_borrowed_fd(reader.as_fd(), PollFlags::IN)];
    let at_once = Timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    !matches!(poll(&mut polled, Some(&at_once)), Ok(0))
}

fn status_code(status: WaitStatus) -> u8 {
    let signalled = status.terminating_signal().map(|signal| 128 + signal);
    status
        .exit_status()
        .or(signalled)
        .and_then(|code| u8::try_from(code).ok())
        .unwrap_or(1)
}
