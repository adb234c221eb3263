//! No process outlives a lab, however it ends. A variable in their environment marks the processes
//! of a lab.

use std::fs;
use std::io::{self, BufRead, BufReader};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use chinthe_lab::{LabError, enter, holds_within};
use rustix::process::{
    Pid, Signal, kill_process, kill_process_group, set_parent_process_death_signal,
};

use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(outside ctrl_c_ends_a_lab_with_success),
    test_fn!(outside a_process_with_several_threads_cannot_start_a_lab).long(),
    test_fn!(outside sigterm_ends_a_lab_with_success).long(),
    test_fn!(outside a_killed_outer_process_leaves_nothing).long(),
    test_fn!(outside a_killed_reaper_leaves_nothing).long(),
    test_fn!(outside a_killed_lab_leaves_nothing),
    test_fn!(outside two_labs_run_side_by_side).long(),
    test_fn!(outside a_port_in_use_is_an_error_with_a_hint).long(),
    test_fn!(outside a_mistake_in_a_script_is_reported_with_its_line),
];

const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The environment variable that marks all processes of a lab.
const MARK: &str = "CHINTHE_TEST_MARK";

/// A running `chinthe lab`.
struct Running {
    outer: Child,
    mark: String,
    port: u16,
}

impl Running {
    /// Starts a lab and waits until it prints its VIP. All machines are up then.
    fn start() -> io::Result<Self> {
        let port = free_port()?;
        let mark = format!("{}-{port}", std::process::id());
        let mut outer = command(&["lab", "--port", &port.to_string()])
            .env(MARK, &mark)
            // In its own process group, as a shell starts it.
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()?;
        let lines = outer
            .stdout
            // The pipe stays open, because the lab prints further lines.
            .as_mut()
            .map(BufReader::new)
            .into_iter()
            .flat_map(BufRead::lines);
        if lines
            .map_while(Result::ok)
            .any(|line| line.contains("VIP is"))
        {
            Ok(Self { outer, mark, port })
        } else {
            Err(io::Error::other("the lab ended before it had begun"))
        }
    }

    /// The processes of the lab. The outer one is first, because it has the lowest id.
    fn processes(&self) -> Vec<Pid> {
        let mark = format!("{MARK}={}", self.mark).into_bytes();
        let mut found: Vec<i32> = fs::read_dir("/proc")
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .filter(|pid| {
                let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
                environment
                    .split(|&byte| byte == 0)
                    .any(|variable| variable == mark)
            })
            .collect();
        found.sort_unstable();
        found.into_iter().filter_map(Pid::from_raw).collect()
    }

    /// The child process of `parent`.
    fn child_of(&self, parent: Pid) -> Result<Pid, io::Error> {
        let is_child = |pid: &Pid| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            status.lines().any(|line| {
                line.strip_prefix("PPid:")
                    .is_some_and(|id| id.trim() == parent.to_string())
            })
        };
        self.processes()
            .into_iter()
            .find(is_child)
            .ok_or_else(|| io::Error::other("it has no child"))
    }

    fn outer_pid(&self) -> Pid {
        Pid::from_child(&self.outer)
    }

    fn assert_success(mut self) -> Outcome {
        let mut status = None;
        holds_within(WAIT_TIMEOUT, || {
            status = self.outer.try_wait().ok().flatten();
            status.is_some()
        });
        let status = status.ok_or("it goes on")?;
        assert_eq!(status.code(), Some(0));
        self.assert_gone();
        Ok(())
    }

    fn assert_gone(mut self) {
        let reaped = holds_within(WAIT_TIMEOUT, || {
            self.outer.try_wait().is_ok_and(|status| status.is_some())
        });
        assert!(reaped, "the outer process goes on");
        assert!(
            holds_within(WAIT_TIMEOUT, || self.processes().is_empty()),
            "{:?} are left",
            self.processes()
        );
        assert!(
            holds_within(WAIT_TIMEOUT, || listen(self.port).is_ok()),
            "its port is still taken"
        );
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Cleans up after a failed test. An error means that the process has already ended.
        let _ = self.outer.kill();
        let _ = self.outer.wait();
    }
}

/// A command that runs the program. It dies with the test.
#[allow(unsafe_code)]
fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_chinthe"));
    command.args(arguments);
    // SAFETY: there is only a prctl(2) call between fork and exec, without allocations or locks.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
    command
}

fn listen(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))
}

fn free_port() -> io::Result<u16> {
    Ok(listen(0)?.local_addr()?.port())
}

fn sigterm_ends_a_lab_with_success() -> Outcome {
    let lab = Running::start()?;
    kill_process(lab.outer_pid(), Signal::TERM)?;
    lab.assert_success()
}

/// Like a terminal, which sends the signal to the foreground process group.
fn ctrl_c_ends_a_lab_with_success() -> Outcome {
    let lab = Running::start()?;
    kill_process_group(lab.outer_pid(), Signal::INT)?;
    lab.assert_success()
}

fn a_process_with_several_threads_cannot_start_a_lab() -> Outcome {
    let (end, ended) = std::sync::mpsc::channel::<()>();
    let second = std::thread::spawn(move || ended.recv());
    let outcome = enter(|_| 0);
    drop(end);
    assert!(second.join().is_ok());
    match outcome {
        Err(LabError::Threads) => Ok(()),
        other => Err(format!("{other:?}").into()),
    }
}

fn a_killed_outer_process_leaves_nothing() -> Outcome {
    let lab = Running::start()?;
    assert!(
        lab.processes().len() >= 3,
        "the mark doesn't reach the lab's processes"
    );
    kill_process(lab.outer_pid(), Signal::KILL)?;
    lab.assert_gone();
    Ok(())
}

fn a_killed_reaper_leaves_nothing() -> Outcome {
    let lab = Running::start()?;
    kill_process(lab.child_of(lab.outer_pid())?, Signal::KILL)?;
    lab.assert_gone();
    Ok(())
}

fn a_killed_lab_leaves_nothing() -> Outcome {
    let lab = Running::start()?;
    let reaper = lab.child_of(lab.outer_pid())?;
    kill_process(lab.child_of(reaper)?, Signal::KILL)?;
    lab.assert_gone();
    Ok(())
}

fn two_labs_run_side_by_side() -> Outcome {
    let one = Running::start()?;
    let other = Running::start()?;
    kill_process(one.outer_pid(), Signal::TERM)?;
    one.assert_gone();
    assert!(other.processes().len() >= 3, "the other lab went too");
    Ok(())
}

fn a_port_in_use_is_an_error_with_a_hint() -> Outcome {
    let taken = listen(0)?;
    let port = taken.local_addr()?.port().to_string();
    let said = command(&["lab", "--port", &port]).exit_with(&[1])?;

    assert!(said.contains(&port) && said.contains("--port"), "{said}");
    Ok(())
}

fn a_mistake_in_a_script_is_reported_with_its_line() -> Outcome {
    let said = command(&["lab", "--script", "/proc/self/comm"]).exit_with(&[1])?;

    assert!(said.contains("line 1: there is no action"), "{said}");
    Ok(())
}
