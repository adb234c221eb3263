//! A node with keepalived and haproxy.

use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Stdio};

use chinthe_lab::{LabError, Machine};
use rustix::process::Signal;

use crate::cost::Cost;
use crate::init::{self, Answer, Order};
use crate::settings::Files;

/// A node.
pub(crate) struct Rival {
    node: String,
    files: Files,
    life: Life,
    keepalived_runs: bool,
    haproxy_runs: bool,
    /// The takeovers before the last boot, which started a new log.
    former_takeovers: u64,
}

const KEEPALIVED: &str = "keepalived";
const HAPROXY: &str = "haproxy";

impl Rival {
    /// Starts both on a machine.
    pub(crate) fn start_on(machine: &Machine, files: Files) -> Result<Self, LabError> {
        let life = Life::begin(machine, &files)?;
        let node = machine.name().to_owned();
        let mut rival = Self {
            node,
            files,
            life,
            keepalived_runs: false,
            haproxy_runs: false,
            former_takeovers: 0,
        };
        rival.start()?;
        Ok(rival)
    }

    /// Starts the programs that don't run.
    pub(crate) fn start(&mut self) -> Result<(), LabError> {
        let arguments = |words: &[&str]| {
            words
                .iter()
                .map(|&word| word.to_owned())
                .collect::<Vec<_>>()
        };
        if !self.haproxy_runs {
            let arguments = arguments(&["-db", "-f", "/run/haproxy.cfg"]);
            self.order(&Order::Start {
                program: HAPROXY.into(),
                arguments,
            })?;
            self.haproxy_runs = true;
        }
        if !self.keepalived_runs {
            let arguments = arguments(&[
                "--dont-fork",
                "--log-console",
                "--log-detail",
                "--use-file",
                "/run/keepalived.conf",
            ]);
            self.order(&Order::Start {
                program: KEEPALIVED.into(),
                arguments,
            })?;
            self.keepalived_runs = true;
        }
        Ok(())
    }

    /// Stops keepalived with `SIGTERM`.
    pub(crate) fn terminate(&mut self) -> Result<(), LabError> {
        self.keepalived_runs = false;
        self.signal(KEEPALIVED, Signal::TERM, false)
    }

    /// Kills keepalived, but not haproxy.
    pub(crate) fn kill_keepalived(&mut self) -> Result<(), LabError> {
        self.keepalived_runs = false;
        self.signal(KEEPALIVED, Signal::KILL, true)
    }

    /// Kills haproxy, but not keepalived.
    pub(crate) fn kill_haproxy(&mut self) -> Result<(), LabError> {
        self.haproxy_runs = false;
        self.signal(HAPROXY, Signal::KILL, true)
    }

    /// Stops keepalived with `SIGSTOP`.
    pub(crate) fn stop_keepalived(&mut self) -> Result<(), LabError> {
        self.signal(KEEPALIVED, Signal::STOP, true)
    }

    /// Stops both with `SIGSTOP`.
    pub(crate) fn stop_both(&mut self) -> Result<(), LabError> {
        self.stop_keepalived()?;
        self.signal(HAPROXY, Signal::STOP, true)
    }

    /// Continues both.
    pub(crate) fn cont(&mut self) -> Result<(), LabError> {
        self.signal(KEEPALIVED, Signal::CONT, true)?;
        self.signal(HAPROXY, Signal::CONT, true)
    }

    /// Switches the machine off.
    pub(crate) fn power_off(&mut self, machine: &Machine) -> Result<(), LabError> {
        machine.remove_interface()?;
        self.life.end();
        self.keepalived_runs = false;
        self.haproxy_runs = false;
        Ok(())
    }

    /// Switches the machine on and starts both.
    pub(crate) fn power_on(&mut self, machine: &Machine) -> Result<(), LabError> {
        self.former_takeovers = self.takeovers(machine);
        machine.boot()?;
        self.life = Life::begin(machine, &self.files)?;
        self.start()
    }

    /// The resources that both have used.
    pub(crate) fn cost(&mut self) -> Result<Cost, LabError> {
        match self.order(&Order::Cost {
            programs: vec![KEEPALIVED.into(), HAPROXY.into()],
        })? {
            Answer::Cost(cost) => Ok(cost),
            other @ (Answer::Done | Answer::Failed(_)) => Err(self.failed(format!("{other:?}"))),
        }
    }

    /// The number of keepalived's transitions to MASTER.
    pub(crate) fn takeovers(&self, machine: &Machine) -> u64 {
        let log = fs::read(machine.run_directory().join("keepalived.log")).unwrap_or_default();
        let latest = String::from_utf8_lossy(&log)
            .matches("Entering MASTER STATE")
            .count();
        self.former_takeovers + latest as u64
    }

    fn signal(&mut self, program: &str, signal: Signal, all: bool) -> Result<(), LabError> {
        self.order(&Order::Signal {
            program: program.into(),
            signal: signal.as_raw(),
            all,
        })
        .map(drop)
    }

    fn order(&mut self, order: &Order) -> Result<Answer, LabError> {
        match self.life.order(order) {
            Ok(Answer::Failed(problem)) => Err(self.failed(problem)),
            Ok(answer @ (Answer::Done | Answer::Cost(_))) => Ok(answer),
            Err(e) => Err(self.failed(format!("its first process: {e}"))),
        }
    }

    fn failed(&self, problem: String) -> LabError {
        LabError::Answer {
            node: self.node.clone(),
            problem,
        }
    }
}

/// The programs from a boot to the next power loss.
struct Life {
    first: Child,
    orders: ChildStdin,
    answers: BufReader<ChildStdout>,
}

impl Life {
    fn begin(machine: &Machine, files: &Files) -> Result<Self, LabError> {
        let failed = |source| LabError::System {
            doing: format!("start the programs of {}", machine.name()),
            source,
        };
        let directory = machine.run_directory();
        fs::write(directory.join("keepalived.conf"), &files.keepalived).map_err(failed)?;
        fs::write(directory.join("haproxy.cfg"), &files.haproxy).map_err(failed)?;
        let program = std::env::current_exe().map_err(failed)?;
        let mut first = machine
            .command("unshare")
            .args([
                "--pid",
                "--mount",
                "--fork",
                "--kill-child",
                "--mount-proc",
                "--",
            ])
            .arg(program)
            .arg(init::ARGUMENT)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(failed)?;
        match (first.stdin.take(), first.stdout.take()) {
            (Some(orders), Some(answers)) => Ok(Self {
                first,
                orders,
                answers: BufReader::new(answers),
            }),
            (None, _) | (_, None) => Err(failed(io::ErrorKind::BrokenPipe.into())),
        }
    }

    fn order(&mut self, order: &Order) -> io::Result<Answer> {
        writeln!(self.orders, "{}", serde_json::to_string(order)?)?;
        let mut line = String::new();
        self.answers.read_line(&mut line)?;
        Ok(serde_json::from_str(&line)?)
    }

    /// Kills the first process. The kernel then kills all others.
    fn end(&mut self) {
        // An error means that it has already ended.
        let _ = self.first.kill();
        let _ = self.first.wait();
    }
}

impl Drop for Life {
    fn drop(&mut self) {
        self.end();
    }
}
