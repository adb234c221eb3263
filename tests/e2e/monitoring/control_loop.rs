//! A control loop that hangs while the rest of the daemon runs.

use std::fs;
use std::io;
use std::time::Duration;

use chinthe_lab::{Node, Sandbox};

use crate::support::cluster::{self, is_ready};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] =
    &[test_fn!(health_endpoints_and_status_report_within_2_s_that_it_hangs).heavy()];

const DETECTION: Duration = Duration::from_secs(2);

/// A thread that is stopped as by a debugger. It continues on drop.
struct StoppedThread(libc::pid_t);

impl StoppedThread {
    #[allow(unsafe_code)]
    fn attach(thread: libc::pid_t) -> io::Result<Self> {
        let mut status = 0;
        // SAFETY: both calls write nothing but `status`.
        let attached = unsafe {
            libc::ptrace(libc::PTRACE_ATTACH, thread, 0, 0) == 0
                && libc::waitpid(thread, &raw mut status, libc::__WALL) == thread
        };
        if attached {
            Ok(Self(thread))
        } else {
            Err(io::Error::last_os_error())
        }
    }
}

impl Drop for StoppedThread {
    #[allow(unsafe_code)]
    fn drop(&mut self) {
        // SAFETY: the call accesses no memory of this process.
        unsafe { libc::ptrace(libc::PTRACE_DETACH, self.0, 0, 0) };
    }
}

/// The thread that runs the control loop.
fn driver_thread(node: &Node) -> Result<libc::pid_t, Box<dyn std::error::Error>> {
    for thread in fs::read_dir(format!("/proc/{}/task", node.daemon()?.as_raw_nonzero()))? {
        let thread = thread?;
        if fs::read_to_string(thread.path().join("comm"))?.trim() == "driver" {
            return Ok(thread.file_name().to_string_lossy().parse()?);
        }
    }
    Err("there is no thread `driver`".into())
}

fn health_endpoints_and_status_report_within_2_s_that_it_hangs(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    cluster.wait_for("ha1 to be ready", || is_ready(ha1))?;
    let paths = ["/livez", "/readyz", "/active?vip=vi_1"];
    for path in paths {
        ha1.get(path)?;
    }

    let thread = StoppedThread::attach(driver_thread(ha1)?)?;
    let fails = |path: &str| {
        ha1.get(path)
            .is_err_and(|error| error.to_string().contains("status 503"))
    };
    cluster
        .lab
        .wait_for("all health endpoints to fail", DETECTION, || {
            paths.into_iter().all(fails)
        })?;
    let text = ha1.command().arg("status").exit_with(&[3])?;
    let first = text
        .lines()
        .find(|line| line.starts_with("degraded: "))
        .unwrap_or_default();
    assert!(
        first.starts_with("degraded: the control loop of `ha1` has not run for "),
        "{text}"
    );

    drop(thread);
    cluster.wait_for("the control loop to run again", || {
        ha1.get("/livez").is_ok()
    })?;
    Ok(())
}
