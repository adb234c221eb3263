//! Health checks of the backends, path checks, and the commands of `[[check]]` and `notify`.
//!
//! They have their own threads, so that they wait neither for the control loop nor for a scrape of
//! the metrics:
//!
//! ```text
//!                                         ┌── a task for each name of a backend ─────┐
//!   driver ── Order ──> thread "health" ──┼── a task for each address of a backend ──┼── HealthReport ──> driver
//!                                         └── a task for each command ───────────────┘
//! ```
//!
//! A task runs its check, reports the result and waits for `interval`. The core decides by `rise`
//! and `fall` what the results mean.
//!
//! Path checks run in the thread "paths". The kernel completes a handshake that isn't reset within
//! 200 ms, and a check could wait that long behind those of thousands of backends.

// Each module imports only from those before it.
mod transport;

mod probes;

mod commands;

mod tasks;

mod thread;

pub mod trial;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedReceiver;

pub use self::commands::{is_script, isolate_commands, writable_file};
pub use self::probes::agent::AgentReport;
pub use self::probes::protocols::fuzz;
pub use self::tasks::HealthReport;
pub use self::tasks::backends::HealthCheckResult;
pub use self::tasks::name_servers::look_up_blocking;
pub use self::tasks::names::LookupResult;
pub use self::tasks::notify::{Commands, NotifyFailure, StateChange};
pub use self::tasks::path_checks::{PathCheck, PathOutcome, PathSource};
pub use self::tasks::tracked::find_programs_awaiting_quiet_addresses;
pub use self::transport::tls::read_tls_files;

use self::tasks::backends::{BackendCheck, CheckedBackend, Down};
use self::tasks::{Reporter, Task, backends, notify, path_checks, tracked};
use self::thread::TaskThread;
use chinthe_config::{Check, OwnPorts, Service};
use chinthe_model::{BackendId, CheckId};

/// Controls both threads. Dropping it stops all checks and kills their commands, after a short
/// wait for those of `notify`.
#[derive(Debug)]
pub struct HealthChecks {
    paths: TaskThread<BTreeMap<u64, PathCheck>>,
    health: TaskThread<Order>,
}

#[derive(Debug)]
enum Order {
    Replace {
        backends: Vec<CheckedBackend>,
        commands: Vec<Check>,
    },
    SetOwnPorts(OwnPorts),
    SetRegistered(BackendId, BTreeSet<SocketAddr>),
    CheckNow(BackendId),
    RunNow(CheckId),
    SetDown(BackendId, Down),
    PortClosed(BackendId, SocketAddr),
    Pause {
        backend: BackendId,
        pause: bool,
    },
    Notify(Arc<StateChange>),
}

impl HealthChecks {
    /// Starts the threads. They have nothing to check until [`replace`](Self::replace) is called.
    pub fn start(report: Reporter) -> io::Result<Self> {
        let report_path = Arc::clone(&report);
        Ok(Self {
            paths: TaskThread::start("paths", |lists| path_checks::run(lists, report_path))?,
            health: TaskThread::start("health", |orders| run(orders, report))?,
        })
    }

    /// Replaces the backends and the commands. Those with the same settings as before keep their
    /// schedule, the others are checked at once.
    pub fn replace(&self, services: &[Service], checks: &[Check]) {
        self.order(Order::Replace {
            backends: backends::targets(services),
            commands: checks.to_vec(),
        });
    }

    /// Sets where the proxy listens. A backend fails its check there.
    pub fn set_own_ports(&self, ports: OwnPorts) {
        self.order(Order::SetOwnPorts(ports));
    }

    /// Sets the addresses of a backend with `register`. New ones are checked at once.
    pub fn set_registered(&self, backend: BackendId, addresses: BTreeSet<SocketAddr>) {
        self.order(Order::SetRegistered(backend, addresses));
    }

    /// Checks a backend now instead of after its interval, but at most once in 20 ms. Does nothing
    /// if the backend is paused or unknown.
    pub fn check_now(&self, backend: BackendId) {
        self.order(Order::CheckNow(backend));
    }

    /// Runs a `[[check]]` once more, as soon as no other run of it is in progress. Its schedule stays.
    pub fn run_now(&self, check: CheckId) {
        self.order(Order::RunNow(check));
    }

    /// Sets the addresses of a backend that the core counts as down. The pace of their checks
    /// depends on that, so this has to follow each urgent result.
    pub fn set_down(&self, backend: BackendId, addresses: Down) {
        self.order(Order::SetDown(backend, addresses));
    }

    /// Reports that the UDP port of a backend has refused a client. Its checks fail until the port
    /// is open again.
    pub fn report_closed_port(&self, backend: BackendId, address: SocketAddr) {
        self.order(Order::PortClosed(backend, address));
    }

    /// Pauses a backend's health checks, or starts them again at once. A check that is interrupted is
    /// not reported.
    pub fn pause(&self, backend: BackendId, pause: bool) {
        self.order(Order::Pause { backend, pause });
    }

    /// Runs the commands of `notify` for a transition.
    pub fn notify(&self, change: StateChange) {
        self.order(Order::Notify(Arc::new(change)));
    }

    /// Replaces the path checks. Those with the same number as before continue, so a changed check
    /// needs a new number.
    pub fn check_paths(&self, checks: BTreeMap<u64, PathCheck>) {
        self.paths.send(checks);
    }

    fn order(&self, order: Order) {
        self.health.send(order);
    }
}

/// Carries out orders until the channel is closed.
async fn run(mut orders: UnboundedReceiver<Order>, report: Reporter) {
    let mut backends: BTreeMap<BackendId, BackendCheck> = BTreeMap::new();
    let mut commands: BTreeMap<CheckId, (Check, Arc<Notify>, Task)> = BTreeMap::new();
    let lookups = tasks::lookups::Lookups::default();
    let loops = tasks::loops::Loops::default();
    let mut notifier = notify::Notifier::default();
    while let Some(order) = orders.recv().await {
        match order {
            Order::Replace {
                backends: targets,
                commands: checks,
            } => {
                let mut before = std::mem::take(&mut backends);
                let mut started = 0;
                for target in targets {
                    let check = match before.remove(&target.id) {
                        Some(unchanged) if *unchanged.target == target => unchanged,
                        before => {
                            started += 1;
                            BackendCheck::start(
                                target,
                                started - 1,
                                before,
                                &lookups,
                                &loops,
                                &report,
                            )
                        }
                    };
                    backends.insert(check.target.id, check);
                }
                let mut before = std::mem::take(&mut commands);
                for check in checks {
                    let id = check.id;
                    let unchanged = before.remove(&id).filter(|(running, ..)| *running == check);
                    let command = unchanged.unwrap_or_else(|| {
                        let request = Arc::new(Notify::new());
                        let task = Task::spawn(tracked::run_repeatedly(
                            check.clone(),
                            Arc::clone(&request),
                            Arc::clone(&report),
                        ));
                        (check, request, task)
                    });
                    commands.insert(id, command);
                }
            }
            Order::SetOwnPorts(ports) => loops.set_ports(ports),
            Order::SetRegistered(backend, addresses) => {
                if let Some(check) = backends.get(&backend) {
                    check.set_registered(addresses);
                }
            }
            Order::CheckNow(backend) => {
                if let Some(check) = backends.get(&backend) {
                    check.check_now();
                }
            }
            Order::RunNow(check) => {
                if let Some((_, request, _)) = commands.get(&check) {
                    request.notify_one();
                }
            }
            Order::SetDown(backend, addresses) => {
                if let Some(check) = backends.get(&backend) {
                    check.set_down(addresses);
                }
            }
            Order::PortClosed(backend, address) => {
                if let Some(check) = backends.get(&backend) {
                    check.closed_ports.add(address);
                }
            }
            Order::Pause { backend, pause } => {
                if let Some(check) = backends.get_mut(&backend) {
                    check.set_paused(pause, &report);
                }
            }
            Order::Notify(change) => notifier.add(change, &report),
        }
    }
    drop((backends, commands));
    notifier.finish().await;
}

#[cfg(test)]
mod tests;
