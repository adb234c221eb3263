//! A machine's network and mount namespace, kept open by file descriptors.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::thread;

use rustix::mount::{MountFlags, mount, mount_bind};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space};

/// The directory of the daemon's socket. Every machine sees its own directory at this path.
pub(crate) const RUN: &str = "/run/chinthe";

/// A network and a mount namespace.
#[derive(Debug)]
pub struct Namespace {
    pub(crate) network: OwnedFd,
    pub(crate) mounts: OwnedFd,
}

impl Namespace {
    /// The namespaces of the calling thread.
    pub(crate) fn current() -> io::Result<Self> {
        // `thread-self`, since namespaces belong to threads.
        let open =
            |kind: &str| File::open(format!("/proc/thread-self/ns/{kind}")).map(OwnedFd::from);
        Ok(Self {
            network: open("net")?,
            mounts: open("mnt")?,
        })
    }

    /// New namespaces, in which the directory `run` is mounted at [`RUN`].
    pub(crate) fn create(run: &Path) -> io::Result<Self> {
        in_own_thread(|| {
            unshare(UnshareFlags::NEWNET | UnshareFlags::NEWNS)?;
            mount_bind(run, RUN)?;
            // So that /sys/class/net shows this machine's links. Some containers forbid it; the lab
            // doesn't read /sys.
            if let Err(e) = mount(
                "sysfs",
                "/sys",
                "sysfs",
                MountFlags::NOSUID | MountFlags::NOEXEC,
                None,
            ) {
                tracing::debug!(error = %e, "no fresh /sys for a machine");
            }
            for (setting, value) in SETTINGS {
                if let Err(e) = fs::write(format!("/proc/sys/{setting}"), value) {
                    tracing::debug!(setting, error = %e, "not set");
                }
            }
            Self::current()
        })
    }

    /// Runs `inside` on a new thread in this network namespace. Sockets created there stay in it.
    pub fn within<T: Send>(&self, inside: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        in_own_thread(|| {
            self.enter_network()?;
            inside()
        })
    }

    /// Moves the calling thread into this network namespace.
    fn enter_network(&self) -> io::Result<()> {
        Ok(move_into_link_name_space(
            self.network.as_fd(),
            Some(LinkNameSpaceType::Network),
        )?)
    }

    /// Moves the calling process into both namespaces. Makes only system calls, so it is safe
    /// between fork and exec.
    pub(crate) fn enter(&self) -> io::Result<()> {
        self.enter_network()?;
        Ok(move_into_link_name_space(
            self.mounts.as_fd(),
            Some(LinkNameSpaceType::Mount),
        )?)
    }
}

/// Settings of a machine's network: no wait for duplicate address detection, and low ports without
/// privileges.
const SETTINGS: [(&str, &str); 2] = [
    ("net/ipv6/conf/default/accept_dad", "0"),
    ("net/ipv4/ip_unprivileged_port_start", "0"),
];

#[allow(unsafe_code)]
pub(crate) fn unshare(spaces: UnshareFlags) -> io::Result<()> {
    // SAFETY: only UnshareFlags::FILES endangers file descriptors that others hold, and no caller
    // passes it.
    unsafe { rustix::thread::unshare_unsafe(spaces) }.map_err(io::Error::from)
}

/// Runs `work` on a new thread, because the calling thread could not return to its namespace.
fn in_own_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let thread = thread::Builder::new()
            .name("lab-space".into())
            .spawn_scoped(scope, work)?;
        thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
