//! The life of the daemon's process: it opens what the node needs, gives up its privileges, starts
//! the threads, and ends them.

mod panics;
mod prepare;

use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{fs, io};

use tokio::sync::watch;

use self::prepare::{PreparedStart, drop_privileges_error, open_sockets_and_start_guard};
use crate::adoption::KeepalivedAdoption;
use crate::background::admin_daemon::AdminDaemon;
use crate::background::inbox::{DriverNotification, driver_inbox_channel};
use crate::background::{BackgroundTaskInputs, BackgroundThread};
use crate::clients::ClusterClients;
use crate::driver::confirmations::PendingCommands;
use crate::driver::health::HealthThread;
use crate::driver::network::ClusterNetwork;
use crate::driver::silence::SilentBackends;
use crate::driver::upgrade::Inheritance;
use crate::driver::{Driver, DriverExit};
use crate::link;
use crate::reload::{ControlLoop, ReloadTask, StartedWith, reload_request_channel};
use crate::services::forwarding::KernelForwarding;
use crate::services::listeners::ProxyListeners;
use crate::services::{Services, connection_log};
use crate::setup::Node;
use crate::setup::errors::{RunError, out_of_resources_at_start_error};
use crate::setup::kernel::log_missing_features;
use crate::setup::validation::{check_congestion_control, find_user};
use crate::storage::{LastWrite, StateDirectory, Storage, StoredState};
use crate::traffic::TrafficExchange;
use crate::upgrade::{
    self, IncomingConnections, InheritedFromOldDaemon, UpgradeLink, UpgradeMessage,
};
use crate::wall_clock::ClockStepWatch;
use chinthe_config::identity::{Host as _, ThisHost};
use chinthe_config::{self as config, Failure};
use chinthe_core::round::ControlLoopRound;
use chinthe_health::HealthChecks;
use chinthe_peers::gossip::{self, Gossip};
use chinthe_privileged::clock;
use chinthe_privileged::launcher::{self, Launcher};
use chinthe_proxy::{Plan, Proxy, count_workers};
use chinthe_report::admin;
use chinthe_report::exchange::wall_clock_unix_ms;
use chinthe_report::reporter::{DecisionLog, Reporter, StatusObserver};
use chinthe_report::telemetry::{self, Event, Metrics, log};

/// How long a stopping node waits for its open client connections to end, after it has handed over
/// its VIPs.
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

/// Runs the daemon until it gets a signal to stop. Must be called before the process starts any
/// thread.
pub fn run(options: &RunOptions) -> Result<(), RunError> {
    panics::abort_on_panic();
    let (launcher, old_daemon) = Launcher::connect().map_err(|error| {
        Failure::new(
            format!("no connection to the launcher: {error}"),
            "start the daemon with `chinthe run`",
        )
    })?;
    let mut old_daemon = old_daemon.map(UpgradeLink::new);
    match (
        run_daemon(options, Arc::new(launcher), &mut old_daemon),
        old_daemon,
    ) {
        // During an upgrade, send the error to the old daemon, which reports it to the operator.
        (Err(error), Some(link)) => link
            .send(&UpgradeMessage::Failed {
                report: error.into(),
            })
            .map_err(|error| upgrade::upgrade_failure(&error).into()),
        (outcome, _) => outcome,
    }
}

/// Starts the daemon and runs it to its end. The link in `old_daemon` is taken out only when the
/// start can no longer fail, so that the caller can report an earlier error through it.
fn run_daemon(
    options: &RunOptions,
    launcher: Arc<Launcher>,
    old_daemon: &mut Option<UpgradeLink>,
) -> Result<(), RunError> {
    clock::limit_free_memory();
    chinthe_proxy::raise_open_files_limit();
    chinthe_proxy::grow_descriptor_table();
    let inherited = old_daemon
        .as_mut()
        .map(InheritedFromOldDaemon::receive_from_old_daemon)
        .transpose();
    let mut inherited = inherited
        .map_err(|error| upgrade::upgrade_failure(&error))?
        .unwrap_or_default();
    if let Some(old) = &inherited.predecessor {
        upgrade::check_same_peer_protocol_version(old.message_version)?;
    }
    let (valid, started) = prepare::load_start_configuration(options, &launcher, &mut inherited)?;
    let has_crashed = matches!(started, StartedWith::FilesOfCrashed(_));
    let config = &valid.node.config;
    let files = valid.files;
    if let Some(old) = &inherited.predecessor {
        upgrade::check_room_for_connections(old.sockets, config)?;
    }
    check_congestion_control(config)?;
    let user = find_user(config)?;
    let log = user.run_unprivileged(|| log::start(options.log));
    let (log, events) = log.map_err(|error| drop_privileges_error(&error))??;
    valid.log_warnings();
    if let Some(path) = user.find_owned_file_or_ancestor(&options.config) {
        let path = path.display();
        tracing::warn!(
            "the daemon's user can become root by changing the configuration; `chown root {path}` prevents that"
        );
    }
    // Probe the kernel's features only at the first start. The probes can load modules, which takes
    // too long for an upgrade or a restart after a crash.
    if old_daemon.is_none() && !has_crashed && !valid.interfaces.is_empty() {
        log_missing_features(config);
    }
    let directory =
        StateDirectory::from_environment(&valid.node.identity.name, &config.cluster.name);
    // The trial of a file with another `user` must not take the directory from the running daemon.
    let is_trial = (inherited.predecessor.as_ref()).is_some_and(|old| old.is_trial);
    if !is_trial && let Err(error) = directory.provide(user.ids()) {
        // The status has a note if the node can't write there.
        tracing::debug!(%error, "can't provide the state directory");
    }
    // A new daemon gets the overrides and the events from the old one.
    let stored = if old_daemon.is_none() {
        user.run_unprivileged(|| StoredState::read(&directory))
            .map_err(|error| drop_privileges_error(&error))?
    } else {
        StoredState::default()
    };
    let mut prepared =
        open_sockets_and_start_guard(valid, &launcher, &user, &mut inherited, has_crashed)?;
    if let Err(error) = clock::lock_memory() {
        tracing::debug!(%error, "can't lock the memory");
    }
    let (start_driver, driver) = mpsc::channel::<(Driver, _)>();
    let driver_user = user.clone();
    let thread = std::thread::Builder::new()
        .name("driver".into())
        .spawn(move || {
            if let Err(error) = clock::set_realtime_priority(clock::DRIVER_PRIORITY) {
                tracing::debug!(%error, "can't set a real-time priority");
            }
            driver_user
                .drop_privileges()
                .map_err(|error| drop_privileges_error(&error))?;
            // No driver arrives if the rest of the start has failed. `run_daemon` then returns that
            // error.
            Ok(driver
                .recv()
                .map_or(DriverExit::Unused, |(driver, inheritance)| {
                    driver.run_control_loop(inheritance)
                }))
        });
    let thread = thread.map_err(|error| out_of_resources_at_start_error(&error))?;
    launcher::drop_privileges(&user).map_err(|error| drop_privileges_error(&error))?;
    let name = prepared.node.identity.name.clone();
    let tracing = prepared.tracing.clone();
    if let Some(tracing) = &tracing {
        log.export_spans(tracing);
    }
    if old_daemon.is_none() {
        let Node {
            config,
            identity,
            digest,
        } = &prepared.node;
        let cluster = &config.cluster.name;
        let address = &identity.address.to_string();
        Event::NodeStarted {
            node: &name,
            version: telemetry::VERSION,
            cluster,
            address,
            config: digest,
        }
        .emit();
    }
    // During an upgrade, hold the listeners back: the proxy workers get them only when this daemon
    // takes over.
    let listeners = old_daemon
        .is_some()
        .then(|| std::mem::take(&mut prepared.opened));
    let (driver, background, last_write) = start_parts(
        prepared,
        options,
        (&log, events),
        (directory, stored),
        launcher,
        started,
    )
    .map_err(|error| out_of_resources_at_start_error(&error))?;
    clock::release_free_memory();
    let proxy = Arc::clone(&driver.services.proxy);
    if old_daemon.is_none() {
        driver.launcher.keep_config_files_for_restart(files);
    }
    let inheritance = old_daemon
        .take()
        .zip(listeners)
        .map(|(link, listeners)| Inheritance {
            link,
            sockets: inherited.sockets,
            listeners,
            files,
            verdict: inherited
                .predecessor
                .map(|old| old.file)
                .unwrap_or_default(),
        });
    // The send fails only if the driver's thread could not drop its privileges. It has then ended,
    // and `join` returns that error.
    let _ = start_driver.send((driver, inheritance));
    let end = thread.join().unwrap_or_else(|_| std::process::abort());
    let end = end.unwrap_or_else(|error| DriverExit::Stopped(Some(error), None));

    let has_stopped = matches!(end, DriverExit::Stopped(..));
    // A new daemon writes only when this one has ceased to.
    let last_write = if has_stopped {
        Some(last_write)
    } else {
        last_write.finish();
        None
    };
    let outcome = match end {
        DriverExit::Stopped(error, incoming) => {
            drain_connections(&proxy, incoming);
            error.map_or(Ok(()), Err)
        }
        DriverExit::Replaced(replaced) => replaced.move_connections(&proxy),
        DriverExit::Unused => Ok(()),
    };
    drop(background);
    if let Some(last_write) = last_write {
        last_write.finish();
    }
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

/// Closes the listeners, and waits up to `DRAIN_TIMEOUT` for the open connections to finish.
fn drain_connections(proxy: &Proxy, mut incoming: Option<IncomingConnections>) {
    proxy.close_listeners();
    let deadline = clock::now() + DRAIN_TIMEOUT;
    while clock::now() < deadline && (proxy.counters().proxied() > 0 || incoming.is_some()) {
        incoming.take_if(|incoming| incoming.poll(proxy, clock::now()));
        std::thread::park_timeout(DRAIN_POLL);
    }
}

/// Starts all threads of the daemon except that of the control loop, and builds the `Driver` that
/// will run the loop.
fn start_parts(
    prepared: PreparedStart,
    options: &RunOptions,
    (log, events): (&log::Log, log::Events),
    (directory, stored): (StateDirectory, StoredState),
    launcher: Arc<Launcher>,
    started: StartedWith,
) -> io::Result<(Driver, BackgroundThread, LastWrite)> {
    let PreparedStart {
        node,
        digest,
        mut core,
        peers,
        guard,
        opened,
        failures,
        admin,
        gossip,
        tracing,
    } = prepared;
    let Node {
        config, identity, ..
    } = &node;
    let (admin, admin_listeners) = admin;
    let (inbox_sender, inbox) = driver_inbox_channel()?;

    let sender = inbox_sender.clone();
    let report = move |report| sender.send(DriverNotification::Proxy(report));
    let connections = connection_log::start_connection_log_thread(
        config.syslog,
        config.facility,
        &identity.name,
        log.lines.clone(),
    )?;
    let log_connection = move |record| connections.add(record);
    let mut listeners = ProxyListeners::new(config, failures);
    let sockets = listeners
        .reconcile(opened, count_workers(&config.proxy), |_| false)
        .opened;
    let proxy = Proxy::start(
        Plan::new(config),
        sockets,
        config.count_listeners(),
        config.proxy.clone(),
        report,
        log_connection,
    )?;
    let forwarding = KernelForwarding::new(guard.instance.number());
    let services = Services::new(proxy, listeners, forwarding);

    let sender = inbox_sender.clone();
    let (messages, received) = link::message_queue();
    let report = Arc::new(move |news| match news {
        // A message that finds no room is lost, like one in the network.
        gossip::Report::Message {
            member,
            from,
            message,
        } => {
            drop(messages.try_send((member, from, message)));
        }
        news => sender.send(DriverNotification::Gossip(news)),
    });
    let gossip = Gossip::start(gossip, peers.gossip_sender(), report)?;
    let sender = inbox_sender.clone();
    let (link, link_control, timeline, run_link) = link::start(
        identity.name.clone(),
        events,
        (gossip.message_sender(), received),
        move |report| sender.send(DriverNotification::Link(report)),
    );
    if let Some(overrides) = stored.overrides {
        core.load_overrides(overrides, clock::now(), wall_clock_unix_ms());
    }
    timeline.log.load(stored.events);
    let sender = inbox_sender.clone();
    let wake = move || sender.send(DriverNotification::Stored);
    let (storage, last_write) =
        Storage::start(directory, timeline.log.clone(), stored.damaged, wake)?;
    let network = ClusterNetwork::new(peers, gossip, link_control, &node, options.node.is_some());

    let sender = inbox_sender.clone();
    let report = Arc::new(move |report| sender.send(DriverNotification::Health(report)));
    let health = HealthThread::new(HealthChecks::start(report)?, config);

    let metrics = Metrics::new(config, &config::hex(&digest));
    let summaries = watch::Sender::default();
    let report = Reporter::start(
        &node,
        metrics,
        timeline,
        tracing.clone(),
        summaries.subscribe(),
        guard.keyring.ids(),
    )?;
    let observer = Arc::new(StatusObserver::new(
        report.status.subscribe(),
        Arc::downgrade(&services.proxy),
        Arc::clone(&report.history),
    ));
    let clients = ClusterClients {
        observer: Arc::clone(&observer),
        link: link.clone(),
    };
    let traffic = TrafficExchange::new(Arc::clone(&observer), link.clone());
    let (reload_requests, requests) = reload_request_channel();
    let inbox_of_reloads = inbox_sender.clone();
    let reloads = ReloadTask {
        requests,
        link: link.clone(),
        launcher: Arc::clone(&launcher),
        control_loop: ControlLoop::new(move |request| {
            inbox_of_reloads.send(DriverNotification::Reload(request));
        }),
        started,
    };
    let daemon = AdminDaemon {
        launcher: Arc::clone(&launcher),
        pause: admin.pause.subscribe(),
        observer: Arc::clone(&observer),
        clients: clients.clone(),
        traffic: traffic.clone(),
        driver: inbox_sender.clone(),
        reload_requests: reload_requests.clone(),
        tracing,
        dropped: log.dropped.clone(),
        events: report.events.log.clone(),
    };
    let resolv_conf = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let names = admin::HostNames::new(&[&identity.name, &ThisHost.hostname()], &resolv_conf);
    let background = BackgroundThread::start(BackgroundTaskInputs {
        admin: admin_listeners,
        sources: admin::Sources {
            daemon: Box::new(daemon),
            events: report.events.log.clone(),
            names,
        },
        run_link: Box::pin(run_link),
        answer_questions: Box::pin(async {
            tokio::join!(clients.serve(), traffic.serve());
        }),
        observer,
        summaries,
        seed_names: network.seed_names.subscribe(),
        reload_requests,
        reloads,
        inbox: inbox_sender,
    })?;
    let driver = Driver {
        core,
        node,
        inbox,
        launcher,
        guard,
        network,
        services,
        health,
        admin,
        report,
        storage,
        silence: SilentBackends::default(),
        commands: PendingCommands::default(),
        wall_clock: ClockStepWatch::default(),
        adoption: KeepalivedAdoption::default(),
        decisions: DecisionLog::default(),
        upgrade: None,
        check_launcher_at: clock::now(),
        round: ControlLoopRound::default(),
        stop: None,
    };
    Ok((driver, background, last_write))
}
