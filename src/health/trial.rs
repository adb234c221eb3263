//! One run of checks that are not in force, for the trial of a configuration file.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::probes::agent::{self, Agent};
use crate::probes::steps::Passed;
use crate::tasks::backends::{self, CheckedBackend, GROUP_DISTANCE, GROUP_SIZE};
use crate::tasks::lookups::Lookups;
use crate::tasks::loops::Loops;
use crate::tasks::{names, tracked};
use chinthe_config::{Check, HealthCheckKind, OwnPorts, Service};
use chinthe_model::{CheckFailure, CommandFailure, LastLines, TRIAL_TIME_LIMIT, TrialResults};

/// The shortest time between the start of a check and that of its repetition.
const PAUSE: Duration = Duration::from_millis(200);
/// How long a check may outlast its timeout. A command that ignores `SIGTERM` is killed then.
const GRACE: Duration = Duration::from_millis(500);

/// One address that passes is enough, so only this many of a backend are tried.
const TRIED_ADDRESSES: usize = 64;

/// Runs `checks` and the health checks of `services` side by side, with the privileges of the
/// calling thread. Each failed one is repeated once. Blocks for up to [`TRIAL_TIME_LIMIT`].
pub fn run(services: &[Service], checks: Vec<Check>, ports: OwnPorts) -> io::Result<TrialResults> {
    let loops = Loops::default();
    loops.set_ports(ports);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let results = runtime.block_on(async {
        let deadline = Instant::now() + TRIAL_TIME_LIMIT;
        let mut of_backends = JoinSet::new();
        let lookups = Lookups::default();
        for (number, backend) in backends::targets(services).into_iter().enumerate() {
            let (backend, lookups, loops) = (Arc::new(backend), lookups.clone(), loops.clone());
            of_backends.spawn(async move {
                sleep(GROUP_DISTANCE * (number / GROUP_SIZE) as u32).await;
                let result =
                    repeat_if_failed(deadline, || check_backend(&backend, &lookups, &loops)).await;
                (
                    backend.id,
                    result.filter(|result| *result != Err(CheckFailure::Resources)),
                )
            });
        }
        let mut of_checks = JoinSet::new();
        for check in checks {
            of_checks.spawn(async move {
                let run = || async {
                    match tracked::run_once(&check, &mut Agent::default()).await {
                        Ok(outcome) => Some(outcome),
                        Err(tracked::NoNumber { is_empty }) => (!is_empty).then_some(Ok(())),
                    }
                };
                let result = repeat_if_failed(deadline, run).await;
                (
                    check.id,
                    result.filter(|result| *result != Err(CommandFailure::Resources)),
                )
            });
        }
        TrialResults {
            backends: of_backends.join_all().await.into_iter().collect(),
            checks: of_checks.join_all().await.into_iter().collect(),
        }
    });
    // A lookup of a name can't be cancelled.
    runtime.shutdown_background();
    Ok(results)
}

/// The first failure counts if the repetition has no result before `deadline`.
async fn repeat_if_failed<E, F>(deadline: Instant, run: impl Fn() -> F) -> Option<Result<(), E>>
where
    F: Future<Output = Option<Result<(), E>>>,
{
    let pause = sleep(PAUSE);
    let first = timeout_at(deadline, run()).await.ok()??;
    if first.is_ok() {
        return Some(first);
    }
    pause.await;
    let second = timeout_at(deadline, run()).await;
    second.ok().flatten().or(Some(first))
}

async fn check_backend(
    backend: &Arc<CheckedBackend>,
    lookups: &Lookups,
    loops: &Loops,
) -> Option<Result<(), CheckFailure>> {
    let lookup = names::look_up_once(&backend.source, backend.family, lookups);
    let addresses = timeout(backend.check.timeout + GRACE, lookup).await;
    let mut checks = JoinSet::new();
    let mut result = Err(if backend.source.is_name() {
        CheckFailure::Resolve
    } else {
        CheckFailure::NoAddress
    });
    for address in addresses
        .unwrap_or_default()
        .into_iter()
        .take(TRIED_ADDRESSES)
    {
        if loops.contains(backend.service, address) {
            result = Err(CheckFailure::Loop);
            continue;
        }
        let backend = Arc::clone(backend);
        checks.spawn(async move {
            tokio::try_join!(
                check_address(&backend, address),
                ask_agent(&backend, address)
            )
            .map(drop)
        });
    }

    while result.is_err()
        && let Some(next) = checks.join_next().await
    {
        result = next.ok()?;
    }
    Some(result)
}

async fn check_address(backend: &CheckedBackend, address: SocketAddr) -> Result<(), CheckFailure> {
    let check = &backend.check;
    let run = backend.run_check(address, check.drain_status);
    let passed = if let HealthCheckKind::Exec(_) = check.kind {
        let killed = CheckFailure::Command(CommandFailure::Timeout(LastLines::default()));
        timeout(check.timeout + GRACE, run)
            .await
            .unwrap_or(Err(killed))?
    } else {
        run.await?
    };
    match (passed, check.drain_status) {
        (Passed::Drained, Some(status)) => Err(CheckFailure::Status(status)),
        _ => Ok(()),
    }
}

/// An agent that can't be reached changes nothing, as in a running node.
async fn ask_agent(backend: &CheckedBackend, address: SocketAddr) -> Result<(), CheckFailure> {
    let mut agent = Agent::default();
    if let Some(options) = &backend.check.agent
        && let Ok(Ok(line)) = timeout(
            backend.check.timeout,
            agent::read_line(options, address.ip()),
        )
        .await
    {
        agent.apply(&line);
    }
    agent
        .down
        .map_or(Ok(()), |reason| Err(CheckFailure::Agent(reason)))
}
