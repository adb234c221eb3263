//! A machine with a chinthe daemon, and the failures that can be caused there.

use std::cell::{Cell, RefCell};
use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::error::LabError;
use crate::network::machine::Machine;
use crate::system::http;
use crate::system::logs::Log;
use crate::system::processes;
use crate::system::wait::{found_within, holds_within};
use chinthe_config::{self as config, Forward};

/// The daemon's Unix socket in the machine's run directory.
const SOCKET: &str = "admin.sock";

/// The name of the daemon's process and of its guard's.
const PROCESS_NAME: &str = "chinthe";

/// The time limit for a daemon that waits for open connections before it stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// A function that prepares a node's host. It runs at the start of the lab, and before each start
/// of the daemon.
pub type PrepareHost = fn(&Node) -> Result<(), LabError>;

/// The settings for starting a daemon.
#[derive(Debug, Clone)]
pub(crate) struct Launch {
    pub(crate) program: PathBuf,
    pub(crate) config: PathBuf,
    /// The file with the cluster's secret; overrides the configuration.
    pub(crate) secret: PathBuf,
    pub(crate) environment: Vec<(String, String)>,
    pub(crate) prepare_host: PrepareHost,
}

/// A node.
#[derive(Debug)]
pub struct Node {
    machine: Machine,
    launch: Launch,
    log: Log,
    process: RefCell<Option<Child>>,
    /// The daemon got `SIGTERM` and may still wait for open connections.
    stopping: Cell<bool>,
}

impl Node {
    pub(crate) fn new(machine: Machine, launch: Launch, log: Log) -> Self {
        Self {
            machine,
            launch,
            log,
            process: RefCell::new(None),
            stopping: Cell::new(false),
        }
    }

    /// The node's name.
    pub fn name(&self) -> &str {
        self.machine.name()
    }

    /// The node's machine.
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// The daemon's configuration file.
    pub fn config(&self) -> &Path {
        &self.launch.config
    }

    /// The file with the cluster's secret.
    pub fn secret(&self) -> &Path {
        &self.launch.secret
    }

    /// A command that runs the chinthe program on this machine, in the daemon's environment.
    pub fn command(&self) -> Command {
        let mut command = self.machine.command(&self.launch.program);
        command
            .env("CHINTHE_SECRET_FILE", &self.launch.secret)
            .envs(
                self.launch
                    .environment
                    .iter()
                    .map(|(name, value)| (name, value)),
            );
        command
    }

    /// Starts the daemon with `chinthe run --config FILE --node NAME`. Waits for a daemon that is
    /// stopping. An error if one already runs.
    pub fn start(&self) -> Result<(), LabError> {
        self.start_with(|command| {
            command
                .args([
                    "run".as_ref(),
                    "--config".as_ref(),
                    self.launch.config.as_os_str(),
                ])
                .args(["--node", self.name()]);
        })
    }

    /// Starts the daemon with a command that `arrange` completes.
    pub fn start_with(&self, arrange: impl FnOnce(&mut Command)) -> Result<(), LabError> {
        if self.stopping.replace(false) {
            self.wait_exit(STOP_TIMEOUT)?;
        }
        if self.launcher().is_ok() {
            return Err(LabError::Running {
                node: self.name().into(),
            });
        }
        let failed = |source: io::Error| LabError::System {
            doing: format!("start {}", self.name()),
            source,
        };
        (self.launch.prepare_host)(self)?;
        self.allow_forwarding().map_err(failed)?;
        let (reader, writer) = io::pipe().map_err(failed)?;
        let mut command = self.command();
        command
            .stdout(writer.try_clone().map_err(failed)?)
            .stderr(writer)
            // Ctrl-C in a terminal is for the lab, which ends its daemons itself.
            .process_group(0);
        arrange(&mut command);
        self.log.note("started");
        let child = command.spawn().map_err(failed)?;
        // The command has the pipe's writing end. Without it, the log ends when daemon and guard
        // end.
        drop(command);
        self.log.copy_from(reader)?;
        *self.process.borrow_mut() = Some(child);
        Ok(())
    }

    /// Does what the operator has to do for `forward = "kernel"`.
    fn allow_forwarding(&self) -> io::Result<()> {
        let Ok((config, _)) = config::load(&self.launch.config) else {
            return Ok(());
        };
        if config
            .services
            .iter()
            .all(|service| service.forward == Forward::Proxy)
        {
            return Ok(());
        }
        self.machine().namespace().within(|| {
            fs::write("/proc/sys/net/ipv4/ip_forward", "1")?;
            fs::write("/proc/sys/net/ipv6/conf/all/forwarding", "1")
        })
    }

    /// The process id of the launcher: the process that was started. An error if it doesn't run.
    pub fn launcher(&self) -> Result<Pid, LabError> {
        let mut process = self.process.borrow_mut();
        match process
            .as_mut()
            .map(|child| (child.try_wait(), Pid::from_child(child)))
        {
            Some((Ok(None), pid)) => Ok(pid),
            Some((Ok(Some(_)) | Err(_), _)) | None => Err(self.not_running()),
        }
    }

    /// The daemon's process id. An error if it doesn't run.
    pub fn daemon(&self) -> Result<Pid, LabError> {
        self.child("daemon")
    }

    /// The guard's process id. An error if it doesn't run.
    pub fn guard(&self) -> Result<Pid, LabError> {
        self.child("guard")
    }

    /// The forwarder's process id. An error if it doesn't run.
    pub fn forwarder(&self) -> Result<Pid, LabError> {
        self.child("forwarder")
    }

    /// All processes on the machine with this role (`run`, `daemon`, `guard`, `forwarder`), also
    /// those without a launcher.
    pub fn processes(&self, role: &str) -> Vec<Pid> {
        let all = processes::in_network(&self.machine.namespace());
        all.into_iter()
            .filter(|process| processes::has_argument(*process, role))
            .collect()
    }

    /// The launcher's youngest child process with this role. It can take a moment until it is
    /// started.
    fn child(&self, role: &str) -> Result<Pid, LabError> {
        let launcher = self.launcher()?;
        let found = found_within(Duration::from_secs(1), || {
            processes::children(launcher)
                .into_iter()
                .rfind(|child| processes::has_argument(*child, role))
        });
        found.ok_or_else(|| LabError::Other(format!("the {role} of {} doesn't run", self.name())))
    }

    /// Stops the daemon with `SIGTERM`.
    pub fn terminate(&self) -> Result<(), LabError> {
        self.signal(self.launcher()?, Signal::TERM)?;
        self.stopping.set(true);
        Ok(())
    }

    /// Reloads the daemon's configuration with `SIGHUP`.
    pub fn reload(&self) -> Result<(), LabError> {
        self.signal(self.launcher()?, Signal::HUP)
    }

    /// Kills the daemon and its launcher, but not the guard.
    pub fn kill9_daemon(&self) -> Result<(), LabError> {
        let daemon = self.daemon()?;
        // The kernel kills the daemon with its launcher.
        self.signal(self.launcher()?, Signal::KILL)?;
        self.await_end(daemon)
    }

    /// Kills only the daemon. The launcher starts another one.
    pub fn crash(&self) -> Result<(), LabError> {
        self.signal(self.daemon()?, Signal::KILL)
    }

    /// Kills all processes of the node so that none can react to the others' death.
    pub fn kill9_both(&self) -> Result<(), LabError> {
        let daemon = self.daemon()?;
        let guard = self.guard()?;
        let launcher = self.launcher()?;
        // A stopped process doesn't run again before its SIGKILL.
        for signal in [Signal::STOP, Signal::KILL] {
            for process in [guard, daemon, launcher] {
                self.signal(process, signal)?;
            }
        }
        self.await_end(daemon)
    }

    /// Waits until the launcher has ended, and the daemon with it.
    fn await_end(&self, daemon: Pid) -> Result<(), LabError> {
        let limit = Duration::from_secs(5);
        self.wait_exit(limit)?;
        if holds_within(limit, || !processes::is_running(daemon)) {
            return Ok(());
        }
        Err(LabError::timed_out(
            &format!("the daemon of {} to end", self.name()),
            limit,
        ))
    }

    /// Stops the daemon with `SIGSTOP`, as if it hangs.
    pub fn stop_daemon(&self) -> Result<(), LabError> {
        self.signal(self.daemon()?, Signal::STOP)
    }

    /// Stops daemon and guard with `SIGSTOP`. The kernel still answers.
    pub fn stop_both(&self) -> Result<(), LabError> {
        let daemon = self.daemon()?;
        let guard = self.guard()?;
        self.signal(guard, Signal::STOP)?;
        self.signal(daemon, Signal::STOP)
    }

    /// Continues daemon and guard with `SIGCONT`.
    pub fn cont(&self) -> Result<(), LabError> {
        for process in processes::children(self.launcher()?) {
            self.signal(process, Signal::CONT)?;
        }
        Ok(())
    }

    /// Pauses the whole machine for `time`, as a hypervisor does for a snapshot: its processes stop,
    /// and no packet passes. The link stays up, and the clock runs.
    pub fn pause(&self, time: Duration) -> Result<(), LabError> {
        let paused = processes::in_network(&self.machine.namespace());
        let signal_all = |signal| {
            for process in &paused {
                // An error means that the process has ended.
                let _ = kill_process(*process, signal);
            }
        };
        let ends_at = Instant::now() + time;
        self.machine.cut_off(true)?;
        signal_all(Signal::STOP);
        self.log.note("paused");
        holds_within(ends_at.saturating_duration_since(Instant::now()), || false);
        let connected = self.machine.cut_off(false);
        signal_all(Signal::CONT);
        connected
    }

    /// Waits until the launcher has ended. Usually the daemon has ended before.
    pub fn wait_exit(&self, timeout: Duration) -> Result<ExitStatus, LabError> {
        let mut process = self.process.borrow_mut();
        let child = process.as_mut().ok_or_else(|| self.not_running())?;
        let status = found_within(timeout, || child.try_wait().ok().flatten());
        status.ok_or_else(|| LabError::timed_out(&format!("{} to end", self.name()), timeout))
    }

    /// Whether daemon and guard have the process name `chinthe`.
    pub fn is_named(&self) -> Result<bool, LabError> {
        let name = |pid: Pid| fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        let pids = [self.daemon()?, self.guard()?];
        Ok(pids
            .into_iter()
            .all(|pid| name(pid).trim_end() == PROCESS_NAME))
    }

    /// The daemon's status as JSON.
    pub fn status(&self) -> Result<serde_json::Value, LabError> {
        let body = self.get("/api/v1/status")?;
        serde_json::from_str(&body).map_err(|e| LabError::Answer {
            node: self.name().into(),
            problem: format!("the status is not JSON: {e}"),
        })
    }

    /// The daemon's metrics as text.
    pub fn metrics(&self) -> Result<String, LabError> {
        self.get("/metrics")
    }

    /// The value of a series, written as in the text: `chinthe_vip_active{vip="vi_1"}`. `None` if
    /// it doesn't exist.
    pub fn metric(&self, series: &str) -> Result<Option<f64>, LabError> {
        let text = self.metrics()?;
        let value = text
            .lines()
            .find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        Ok(value.and_then(|value| value.trim().parse().ok()))
    }

    /// The path of the daemon's admin socket, outside of its machine.
    pub(crate) fn admin_socket(&self) -> PathBuf {
        self.machine.run_directory().join(SOCKET)
    }

    /// The body of the daemon's answer to `GET path`. An error if the status is not 200.
    pub fn get(&self, path: &str) -> Result<String, LabError> {
        let refused = |problem| LabError::Answer {
            node: self.name().into(),
            problem,
        };
        let answer = http::get(&self.admin_socket(), path)
            .map_err(|e| refused(format!("GET {path}: {e}")))?;
        if answer.status == 200 {
            Ok(answer.body)
        } else {
            Err(refused(format!(
                "GET {path}: status {}: {}",
                answer.status, answer.body
            )))
        }
    }

    /// Switches the machine off: removes its interface and kills its processes. An error if it is
    /// already off.
    pub fn power_off(&self) -> Result<(), LabError> {
        self.machine.remove_interface()?;
        // First the launcher, or it would start another daemon.
        if let Ok(launcher) = self.launcher() {
            self.signal(launcher, Signal::KILL)?;
        }
        for process in processes::in_network(&self.machine.namespace()) {
            // An error means that the process has already ended.
            let _ = kill_process(process, Signal::KILL);
        }
        self.log.note("power off");
        let started = self.process.borrow().is_some();
        if started {
            self.wait_exit(Duration::from_secs(5)).map(drop)
        } else {
            Ok(())
        }
    }

    /// Switches the machine on and starts the daemon.
    pub fn power_on(&self) -> Result<(), LabError> {
        self.machine.boot()?;
        self.start()
    }

    /// Stops the daemon in an orderly way, and switches the machine off and on.
    pub(crate) fn reboot(&self) -> Result<(), LabError> {
        if self.terminate().is_ok() {
            // As with systemd, a daemon that doesn't stop in time is killed.
            let _ = self.wait_exit(STOP_TIMEOUT);
        }
        self.power_off()?;
        self.power_on()
    }

    /// The path of the daemon's log.
    pub fn log(&self) -> &Path {
        &self.log.path
    }

    /// The text of the daemon's log. The oldest part may be missing.
    pub fn log_text(&self) -> String {
        fs::read(&self.log.path)
            .map(|text| String::from_utf8_lossy(&text).into_owned())
            .unwrap_or_default()
    }

    fn signal(&self, process: Pid, signal: Signal) -> Result<(), LabError> {
        kill_process(process, signal).map_err(|e| LabError::System {
            doing: format!("send {signal:?} to {} ({process})", self.name()),
            source: e.into(),
        })
    }

    fn not_running(&self) -> LabError {
        LabError::Other(format!("{} doesn't run", self.name()))
    }
}
