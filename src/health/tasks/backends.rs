//! Health checks of the backends: a task for each address of a backend connects to it again and
//! again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::net::TcpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::closed_udp_ports::ClosedPorts;
use super::lookups::Lookups;
use super::loops::Loops;
use super::names::{Addresses, Known};
use super::schedule::Schedule;
use super::{HealthReport, Reporter, Task};
use crate::commands;
use crate::probes::agent::{self, Agent, AgentReport};
use crate::probes::probe::Probe;
use crate::probes::steps::Passed;
use crate::transport::failure::of_io_error;
use chinthe_config::{AddressSource, Family, HealthCheck, HealthCheckKind, Service};
use chinthe_model::{AgentAdvice, BackendId, CheckFailure, CommandFailure, ServiceId};

/// Checks begin in groups. The thread wakes once for a group, and has few sockets open at a time.
pub(crate) const GROUP_SIZE: usize = 100;
/// The time between the first checks of two groups: 5,000 backends take a second. Later checks keep
/// the distance.
pub(crate) const GROUP_DISTANCE: Duration = Duration::from_millis(20);

/// A backend with the settings of its health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CheckedBackend {
    pub(crate) id: BackendId,
    /// The names of the service and of the backend.
    pub(crate) name: [String; 2],
    pub(crate) service: ServiceId,
    pub(crate) source: AddressSource,
    pub(crate) family: Family,
    pub(crate) check: Arc<HealthCheck>,
    /// The backend's weight, if its agent's share is rounded. Otherwise a new weight doesn't
    /// restart the checks.
    pub(crate) strict_weight: Option<u16>,
}

pub(crate) fn targets(services: &[Service]) -> Vec<CheckedBackend> {
    let mut targets = Vec::new();
    for service in services {
        for backend in &service.backends {
            targets.push(CheckedBackend {
                id: backend.id,
                name: [service.name.clone(), backend.name.clone()],
                service: service.id,
                source: backend.address.clone(),
                family: backend.family,
                check: Arc::clone(&backend.check),
                strict_weight: (backend.check.is_strict && backend.check.agent.is_some())
                    .then_some(backend.weight),
            });
        }
    }
    targets
}

/// The result of one health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthCheckResult {
    /// The backend that was checked.
    pub backend: BackendId,
    /// The address that was checked; `None` if the backend's name has no address.
    pub address: Option<SocketAddr>,
    /// How long the check took.
    pub outcome: Result<Duration, CheckFailure>,
    /// When the check began.
    pub began_at: std::time::Instant,
    /// The result is not urgent: the check was not requested, and has only repeated the result before
    /// it and the core's verdict.
    pub is_repeated: bool,
    /// The check ran between two regular ones, so a failure doesn't count for `fall`.
    pub is_extra: bool,
}

/// The addresses of a backend that are down. `None` stands for a name without an address.
pub(crate) type Down = Vec<Option<SocketAddr>>;

/// What the control loop has passed to the checks of one backend.
#[derive(Default)]
struct Orders {
    /// Counts the requests for a check at once.
    requests: u64,
    /// Sorted, because the task of each address looks for its own after each change.
    down: Down,
}

/// The running or paused health checks of one backend.
pub(crate) struct BackendCheck {
    pub(crate) target: Arc<CheckedBackend>,
    addresses: Addresses,
    orders: watch::Sender<Orders>,
    pub(crate) closed_ports: ClosedPorts,
    loops: Loops,
    /// `None` while paused.
    task: Option<Task>,
}

impl BackendCheck {
    /// `before` are the checks of the same backend with other settings. The addresses of its name
    /// stay known. `number` counts the checks that start together.
    pub(crate) fn start(
        target: CheckedBackend,
        number: usize,
        before: Option<Self>,
        lookups: &Lookups,
        loops: &Loops,
        report: &Reporter,
    ) -> Self {
        let before = before.filter(|before| {
            before.target.source == target.source && before.target.family == target.family
        });
        let addresses = match before {
            Some(before) => before.addresses,
            None => Addresses::of(&target.source, target.family, target.id, lookups, report),
        };
        let mut check = Self {
            target: Arc::new(target),
            addresses,
            orders: watch::Sender::default(),
            closed_ports: ClosedPorts::default(),
            loops: loops.clone(),
            task: None,
        };
        check.spawn(GROUP_DISTANCE * (number / GROUP_SIZE) as u32, report);
        check
    }

    pub(crate) fn check_now(&self) {
        self.orders.send_modify(|orders| orders.requests += 1);
    }

    pub(crate) fn set_registered(&self, addresses: BTreeSet<SocketAddr>) {
        self.addresses.set_registered(addresses);
    }

    pub(crate) fn set_down(&self, mut down: Down) {
        down.sort_unstable();
        self.orders
            .send_if_modified(|orders| std::mem::replace(&mut orders.down, down) != orders.down);
    }

    pub(crate) fn set_paused(&mut self, paused: bool, report: &Reporter) {
        if paused {
            self.task = None;
        } else {
            self.spawn(Duration::ZERO, report);
        }
    }

    fn spawn(&mut self, delay: Duration, report: &Reporter) {
        let check = AddressCheck {
            target: Arc::clone(&self.target),
            address: self.target.source.known(),
            known: self.addresses.known.clone(),
            orders: self.orders.subscribe(),
            closed_ports: self.closed_ports.clone(),
            loops: self.loops.clone(),
            report: Arc::clone(report),
            first_at: Instant::now() + delay,
        };
        self.task = Some(match check.address {
            Some(_) => Task::spawn(check.run_repeatedly()),
            None => Task::spawn(check_all_addresses(check)),
        });
    }
}

/// Runs a task for each address of a name or a group.
async fn check_all_addresses(mut check: AddressCheck) {
    let mut tasks = BTreeMap::new();
    loop {
        let known = check.known.borrow_and_update().clone().unwrap_or_default();
        let mut addresses: BTreeSet<Option<SocketAddr>> = known.into_iter().map(Some).collect();
        if addresses.is_empty() && check.target.source.is_name() {
            addresses.insert(None);
        }
        tasks.retain(|address, _| addresses.contains(address));
        addresses.retain(|address| !tasks.contains_key(address));
        let first_at = check.first_at.max(Instant::now());
        for (number, address) in addresses.into_iter().enumerate() {
            let check = AddressCheck {
                address,
                first_at: first_at + GROUP_DISTANCE * (number / GROUP_SIZE) as u32,
                ..check.clone()
            };
            tasks.insert(address, Task::spawn(check.run_repeatedly()));
        }
        // A list from the file never changes.
        if check.known.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// The health check of one address.
#[derive(Clone)]
struct AddressCheck {
    target: Arc<CheckedBackend>,
    /// `None` while the backend's name has no address.
    address: Option<SocketAddr>,
    known: watch::Receiver<Known>,
    orders: watch::Receiver<Orders>,
    closed_ports: ClosedPorts,
    loops: Loops,
    report: Reporter,
    first_at: Instant,
}

impl AddressCheck {
    async fn run_repeatedly(mut self) {
        let backend = self.target.id;
        let address = self.address;
        sleep_until(self.first_at).await;
        // An earlier request is met by the first check, which begins now.
        let mut requests = self.orders.borrow().requests;
        let advisers = Arc::new(Mutex::new(Advisers::default()));
        let _agent = self.start_agent(&advisers);
        let target = Arc::clone(&self.target);
        let mut schedule = Schedule::new(&target.check, Instant::now());
        // The latest result, unless a check was requested since.
        let mut last = None;
        loop {
            let started_at = Instant::now();
            let drain_status = if self.is_down() {
                None
            } else {
                self.target.check.drain_status
            };
            // In a box, so that a task that waits for its interval is small.
            let outcome = Box::pin(self.run(drain_status)).await;
            if let Ok(passed) = outcome
                && self.target.check.drain_status.is_some()
            {
                self.advise(&advisers, |advisers| {
                    advisers.is_drained = passed == Passed::Drained;
                });
            }
            let outcome = outcome.map(|_| started_at.elapsed());
            let success = outcome.is_ok();
            let run = started_at..Instant::now();
            let is_extra = schedule.record(run, success, self.is_down());
            let is_repeated = last.replace(success) == Some(success) && success != self.is_down();
            (self.report)(HealthReport::Backend(HealthCheckResult {
                backend,
                address,
                outcome,
                began_at: started_at.into_std(),
                is_repeated: is_repeated && !is_extra,
                is_extra,
            }));

            // The core's verdict on this result arrives during the pause, and can change its length.
            loop {
                let latest_request = self.orders.borrow_and_update().requests;
                if std::mem::replace(&mut requests, latest_request) != latest_request {
                    schedule.request(Instant::now());
                    last = None;
                }
                let due_at = schedule.next_check_at(self.is_down());
                // A timer for a time that has passed can still take a millisecond.
                if due_at <= Instant::now() {
                    break;
                }
                tokio::select! {
                    () = sleep_until(due_at) => {}
                    Ok(()) = self.orders.changed() => {}
                }
            }
        }
    }

    fn is_down(&self) -> bool {
        (self.orders.borrow().down.binary_search(&self.address)).is_ok()
    }

    /// Starts the task that asks the agent, if there is one. While the agent can't be reached,
    /// nothing changes.
    fn start_agent(&self, advisers: &Arc<Mutex<Advisers>>) -> Option<Task> {
        let agent = self.target.check.agent.clone()?;
        let address = self.address?;
        let check = self.clone();
        let advisers = Arc::clone(advisers);
        Some(Task::spawn(async move {
            loop {
                if let Ok(line) = agent::read_line(&agent, address.ip()).await {
                    check.advise(&advisers, |advisers| advisers.agent.apply(&line));
                }
                sleep(agent.interval).await;
            }
        }))
    }

    /// Applies a change, and reports the result.
    fn advise(&self, advisers: &Mutex<Advisers>, change: impl FnOnce(&mut Advisers)) {
        let Some(address) = self.address else { return };
        let mut advisers = advisers.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut advisers);
        let Advisers { agent, is_drained } = &*advisers;
        let percent = if *is_drained {
            0
        } else {
            agent.advice().percent
        };
        let percent = self
            .target
            .strict_weight
            .map_or(percent, |weight| agent::whole_percent(percent, weight));
        (self.report)(HealthReport::Agent(AgentReport {
            backend: self.target.id,
            address,
            advice: AgentAdvice {
                percent,
                ..agent.advice()
            },
            reason: agent.down.clone(),
        }));
    }

    async fn run(&mut self, drain_status: Option<u16>) -> Result<Passed, CheckFailure> {
        if let Some(address) = self.address {
            if self.loops.contains(self.target.service, address) {
                return Err(CheckFailure::Loop);
            }
            self.closed_ports.check(address).await?;
        }
        let timeout = self.target.check.timeout;
        let Some(address) = self.address else {
            // If the first lookup finds addresses, their tasks replace this one.
            let has_none = |known: &Known| known.as_ref().is_some_and(BTreeSet::is_empty);
            let _ = tokio::time::timeout(timeout, self.known.wait_for(has_none)).await;
            // The lookup needs a socket, too.
            return match TcpSocket::new_v4().map_err(of_io_error) {
                Err(CheckFailure::Resources) => Err(CheckFailure::Resources),
                _ => Err(CheckFailure::Resolve),
            };
        };
        self.target.run_check(address, drain_status).await
    }
}

impl CheckedBackend {
    /// Runs the health check of one address once.
    pub(crate) async fn run_check(
        &self,
        address: SocketAddr,
        drain_status: Option<u16>,
    ) -> Result<Passed, CheckFailure> {
        let check = &self.check;
        match &check.kind {
            // It has a time limit of its own, and some time to end afterwards.
            HealthCheckKind::Exec(command) => Box::pin(run_command(self, command, address))
                .await
                .map(|()| Passed::Up),
            _ => {
                Probe {
                    check,
                    address,
                    host: &self
                        .source
                        .host()
                        .unwrap_or_else(|| address.ip().to_string()),
                    timeout: check.timeout,
                    drain_status,
                }
                .run()
                .await
            }
        }
    }
}

/// What the agent and the check's `drain_status` ask for. The core gets one advice from both.
#[derive(Default)]
struct Advisers {
    agent: Agent,
    is_drained: bool,
}

async fn run_command(
    target: &CheckedBackend,
    command: &[String],
    address: SocketAddr,
) -> Result<(), CheckFailure> {
    let [service, backend] = &target.name;
    let environment = [
        ("CHINTHE_SERVICE", service.clone()),
        ("CHINTHE_BACKEND", backend.clone()),
        ("CHINTHE_ADDRESS", address.ip().to_string()),
        ("CHINTHE_PORT", address.port().to_string()),
        ("HAPROXY_PROXY_NAME", service.clone()),
        ("HAPROXY_SERVER_NAME", backend.clone()),
        ("HAPROXY_SERVER_ADDR", address.ip().to_string()),
        ("HAPROXY_SERVER_PORT", address.port().to_string()),
    ];
    match commands::run(command, &environment, target.check.timeout).await {
        Err(CommandFailure::Resources) => Err(CheckFailure::Resources),
        outcome => outcome.map_err(CheckFailure::Command),
    }
}
