//! The node: its threads and processes, from the start to the stop.
//!
//! ```text
//!   daemon  ──┬── thread "driver"        the control loop, the only caller of the core
//!             ├── threads "worker 0…n"   the proxy
//!             ├── thread "health"        health checks and check commands
//!             ├── thread "gossip"        the state that members share
//!             ├── thread "systemd"       readiness, status line and watchdog, if systemd asks for them
//!             └── thread "background"    admin server, signals, reading the configuration, resolving names
//! ```
//!
//! The process opens its listeners with the privileges of its launcher, and then gives them up.
//!
//! All threads report to the driver's inbox. The driver publishes snapshots for the admin server.

mod background;
mod cluster;
mod driver;
mod guard_supervisor;
mod report;
mod services;
mod setup;
mod start;
mod upgrade;

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures_util::stream;
use tokio::sync::{Semaphore, watch};
use tracing::level_filters::LevelFilter;

use chinthe_config::identity::{Host as _, ThisHost};
use chinthe_config::{self as config, Config, ErrorReport, Failure};
use chinthe_core::pacing::Pacing;
use chinthe_health::HealthChecks;
use chinthe_peers::gossip::Gossip;
use chinthe_privileged::guard::clock;
use chinthe_privileged::launcher::files::FilesDigest;
use chinthe_privileged::launcher::privileges::User;
use chinthe_privileged::launcher::{self, Launcher};
use chinthe_proxy::{Plan, Proxy};
use chinthe_report::admin;
use chinthe_report::telemetry::{self, Event, Metrics, log};

pub use self::cluster::gossip_keys::fuzz_gossip_values;
pub use self::start::core_settings;

use self::background::admin_daemon::AdminDaemon;
use self::background::inbox::Notification;
use self::background::{Background, Tasks};
use self::cluster::expected_nodes::ExpectedNodes;
use self::cluster::state::ClusterState;
use self::driver::upgrade::Upgrades;
use self::driver::{Driver, End};
use self::report::failovers::FailoverReport;
use self::report::incidents::Incidents;
use self::report::publisher::StatusPublisher;
use self::report::snapshot::StatusSource;
use self::report::systemd::Systemd;
use self::report::throttle::Throttle;
use self::services::draining::Draining;
use self::services::forwarding::Forwarding;
use self::services::worker_watch::WorkerWatch;
use self::start::Prepared;
use self::upgrade::{Inherited, Link, Message, OldDaemons};

/// How long open client connections may last after the node has handed over its VIPs.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const DRAIN_POLL: Duration = Duration::from_millis(20);

/// The options of `chinthe run`.
#[derive(Debug, Clone)]
pub struct RunOptions {
    /// The configuration file.
    pub config: PathBuf,
    /// This node's name. `None` to find it by the configuration and the host name.
    pub node: Option<String>,
    /// The format of the log.
    pub log: log::Format,
}

/// Why the daemon did not start, or ended early.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The configuration file can't be read, or has mistakes.
    #[error(transparent)]
    Config(ErrorReport),
    /// Any other reason.
    #[error(transparent)]
    Other(#[from] Failure),
}

impl From<RunError> for ErrorReport {
    fn from(error: RunError) -> Self {
        match error {
            RunError::Config(report) => report,
            RunError::Other(failure) => failure.into(),
        }
    }
}

/// Runs the daemon until it gets a signal to stop. Must be called before the process starts any thread.
pub fn run(options: &RunOptions) -> Result<(), RunError> {
    let (launcher, old_daemon) = Launcher::connect().map_err(|error| {
        Failure::new(format!("no connection to the launcher: {error}"), "start the daemon with `chinthe run`")
    })?;
    let mut old_daemon = old_daemon.map(Link::new);
    match (run_daemon(options, Arc::new(launcher), &mut old_daemon), old_daemon) {
        // The old daemon reports it to the operator.
        (Err(error), Some(link)) => link
            .send(&Message::Failed { report: ErrorReport::from(error).to_string() })
            .map_err(|error| upgrade::failure(&error).into()),
        (outcome, _) => outcome,
    }
}

/// Takes `old_daemon` when nothing can fail any more.
fn run_daemon(
    options: &RunOptions,
    launcher: Arc<Launcher>,
    old_daemon: &mut Option<Link>,
) -> Result<(), RunError> {
    let inherited = old_daemon.as_mut().map(Inherited::receive).transpose();
    let mut inherited = inherited.map_err(|error| upgrade::failure(&error))?.unwrap_or_default();
    let (valid, has_crashed) = start::read(options, &launcher, &inherited)?;
    let (config, files) = (&valid.config, valid.files);
    let user = User::find(config.user.as_deref()).map_err(|error| user_error(config, &error))?;
    let log = user.run(|| log::start(options.log, LevelFilter::INFO));
    let mut log = log.map_err(|error| start::privileges_error(&error))??;
    valid.log_warnings();
    if let Some(path) = user.owned_part_of(&options.config) {
        let path = path.display();
        tracing::warn!(
            "the daemon's user can become root by changing the configuration; `chown root {path}` prevents that"
        );
    }
    let mut prepared = start::prepare(valid, &launcher, &user, &mut inherited, has_crashed)?;
    // The workers of a new daemon get their listeners when it takes over.
    let listeners = old_daemon.is_some().then(|| prepared.listeners.iter_mut().map(std::mem::take).collect());
    if let Err(error) = clock::lock_memory() {
        tracing::debug!(%error, "can't lock the memory");
    }
    let (start_driver, driver) = mpsc::channel::<(Driver, _)>();
    let driver_user = user.clone();
    let thread = std::thread::Builder::new().name("driver".into()).spawn(move || {
        if let Err(error) = clock::set_realtime_priority(clock::DRIVER_PRIORITY) {
            tracing::debug!(%error, "can't set a real-time priority");
        }
        driver_user.drop_privileges().map_err(|error| start::privileges_error(&error))?;
        // Without a driver another thread could not start, and `run` returns the error.
        Ok(driver.recv().map_or(End::Unused, |(driver, prepared)| driver.run(prepared)))
    });
    let thread = thread.map_err(|error| thread_error(&error))?;
    launcher::drop_privileges(&user).map_err(|error| start::privileges_error(&error))?;
    let (name, tracing) = (prepared.identity.name.clone(), prepared.tracing.clone());
    if let Some(tracing) = &tracing {
        log.export_spans(tracing);
    }
    let restored = has_crashed.then_some(files);
    let (driver, background) =
        assemble(prepared, options, &mut log, launcher, old_daemon.is_some(), restored)
            .map_err(|error| thread_error(&error))?;
    let proxy = Arc::clone(&driver.proxy);
    if old_daemon.is_none() {
        driver.launcher.keep_files(files);
    }
    let prepared = old_daemon.take().zip(listeners).map(|(link, listeners)| driver::upgrade::Prepared {
        link,
        listeners,
        sockets: inherited.sockets,
        files,
    });
    // Fails if the thread has kept its privileges. Then it has ended with that error.
    let _ = start_driver.send((driver, prepared));
    // A panic of the control loop is a crash: the guard removes the VIPs, and the launcher starts another daemon.
    let end = thread.join().unwrap_or_else(|_| std::process::abort());
    let end = end.unwrap_or_else(|error| End::Stopped(Some(error), OldDaemons::default()));

    let has_stopped = matches!(end, End::Stopped(..));
    let outcome = match end {
        End::Stopped(error, old_daemons) => {
            drain(&proxy, old_daemons);
            drop(background);
            error.map_or(Ok(()), Err)
        }
        End::Replaced(replaced) => replaced.finish_connections(&proxy, background).map_err(|_| {
            Failure::new(
                "an old daemon cuts its connections, because the new one has ended",
                "the log shows why",
            )
        }),
        End::Unused => Ok(()),
    };
    drop(proxy);
    if let Some(tracing) = tracing {
        tracing.finish();
    }
    if has_stopped {
        Event::NodeStopped { node: &name }.emit();
    }
    drop(log);
    Ok(outcome?)
}

fn user_error(config: &Config, error: &io::Error) -> Failure {
    let name = config.user.as_deref().unwrap_or("nobody");
    let message = format!("`user`: can't find the user `{name}`: {error}");
    Failure::new(message, format!("`useradd --system --no-create-home {name}` creates it"))
}

fn thread_error(error: &io::Error) -> Failure {
    Failure::new(format!("can't start: {error}"), "see `ulimit -n` and `ulimit -u`")
}

fn name_taken(other: SocketAddr) -> Failure {
    let message = format!("another node at {} has the same name, and was there first", other.ip());
    Failure::new(message, "give each node its own name: `--node NAME`, or the host name")
}

/// Lets the remaining connections finish.
fn drain(proxy: &Proxy, mut old_daemons: OldDaemons) {
    proxy.close_listeners();
    let deadline = clock::now() + DRAIN_TIMEOUT;
    while clock::now() < deadline && proxy.counters().proxied + old_daemons.connections() > 0 {
        old_daemons.update(clock::now());
        std::thread::park_timeout(DRAIN_POLL);
    }
}

/// Starts all threads except the driver's. `restored` are the files with which the daemon starts after a crash.
fn assemble(
    prepared: Prepared,
    options: &RunOptions,
    log: &mut log::Log,
    launcher: Arc<Launcher>,
    has_old_daemon: bool,
    restored: Option<FilesDigest>,
) -> io::Result<(Driver, Background)> {
    let Prepared {
        config,
        digest,
        identity,
        core,
        peers,
        guard,
        listeners,
        admin,
        admin_sockets,
        node_port,
        token,
        gossip,
        tracing,
    } = prepared;
    let digest = config::hex(&digest);
    let metrics = Arc::new(Metrics::new(&config, &digest));
    let digest = digest[..16].to_owned();
    if !has_old_daemon {
        Event::NodeStarted {
            node: &identity.name,
            version: telemetry::VERSION,
            cluster: &config.cluster.name,
            address: &identity.address.to_string(),
            config: &digest,
        }
        .emit();
    }

    let (inbox_sender, inbox) = background::inbox::inbox()?;
    let sender = inbox_sender.clone();
    let report = move |report| sender.send(Notification::Proxy(report));
    let plan = Plan::new(&config.services);
    let connections = services::connection_log::start(config.syslog, &identity.name, log.lines())?;
    let log_connection = move |record| connections.add(record);
    let proxy = Proxy::start(plan, listeners, config.proxy.clone(), report, log_connection)?;
    let proxy = Arc::new(proxy);
    let sender = inbox_sender.clone();
    let report = Arc::new(move |news| sender.send(Notification::Gossip(news)));
    let gossip = Gossip::start(gossip, peers.gossip_sender(), report)?;
    let sender = inbox_sender.clone();
    let report = Arc::new(move |report| sender.send(Notification::Health(report)));
    let health_checks = HealthChecks::start(report)?;
    health_checks.replace(&config.services, &config.checks);
    let (seed_names, seed_names_receiver) = watch::channel(background::seed_names(&config));
    let (reload_requests, reload_receiver) = background::reload_requests();
    let (cluster_requests, cluster_receiver) = watch::channel(background::cluster_reload::Requests::new());

    let failovers = FailoverReport::new(&config, &identity, tracing.clone());
    let cluster = ClusterState::new(&config, &identity);
    let incidents = Incidents::default();
    let expected_nodes = ExpectedNodes::default();
    let forwarding = Forwarding::new(Arc::clone(&launcher), guard.instance());
    let source = StatusSource {
        core: &core,
        config: &config,
        identity: &identity,
        digest: &digest,
        guard: &guard,
        cluster: &cluster,
        expected_nodes: &expected_nodes,
        forwarding: &forwarding,
        draining: &Draining::default(),
        failovers: &failovers,
        incidents: &incidents,
        started_at: clock::now(),
        now: clock::now(),
    };
    let status = StatusPublisher::new(source.snapshot(&metrics));
    let (pause_admin, pause) = watch::channel(has_old_daemon);
    let daemon = AdminDaemon {
        launcher: Arc::clone(&launcher),
        pause,
        snapshots: status.subscribe(),
        proxy: Arc::downgrade(&proxy),
        driver: inbox_sender.clone(),
        reload_requests: reload_requests.clone(),
        forecasts: Arc::new(Semaphore::new(1)),
        tracing,
        dropped: log.dropped(),
    };
    let events = stream::unfold(log.take_events(), |mut events| async {
        let record = events.as_mut()?.recv().await?;
        Some((admin::NewEvent { time: record.at, fields: record.document() }, events))
    });
    let resolv_conf = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let names = admin::HostNames::new(&[&identity.name, &ThisHost.hostname()], &resolv_conf);
    let background = Background::start(Tasks {
        restored,
        admin,
        sources: admin::Sources { daemon: Box::new(daemon), events: Box::pin(events), token, names },
        seed_names: seed_names_receiver,
        reload_requests: (reload_requests, reload_receiver),
        cluster_requests: cluster_receiver,
        inbox: inbox_sender,
        launcher: Arc::clone(&launcher),
    })?;
    let driver = Driver {
        cluster,
        core,
        draining: Draining::default(),
        identity,
        is_name_chosen: options.node.is_some(),
        config,
        digest,
        metrics,
        inbox,
        launcher,
        check_launcher_at: clock::now(),
        guard,
        forwarding,
        peers,
        gossip,
        proxy,
        health_checks,
        seed_names,
        reload_requests: cluster_requests,
        node_port,
        adoption: cluster::adoption::Adoption::default(),
        workers: WorkerWatch::default(),
        failovers,
        systemd: Systemd::start(status.subscribe())?,
        status,
        incidents,
        expected_nodes,
        started_at: clock::now(),
        throttle: Throttle::default(),
        check_address_at: None,
        pacing: Pacing::default(),
        stop: None,
        upgrades: Upgrades::new(admin_sockets, pause_admin),
    };
    Ok((driver, background))
}
