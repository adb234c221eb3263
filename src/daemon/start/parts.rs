//! Starts the threads, and connects each one to the inbox of the control loop.

use std::sync::Arc;
use std::{fs, io};

use tokio::sync::watch;

use super::RunOptions;
use super::prepare::PreparedStart;
use crate::adoption::KeepalivedAdoption;
use crate::background::admin_daemon::AdminDaemon;
use crate::background::inbox::{DriverNotification, driver_inbox_channel};
use crate::background::{BackgroundTaskInputs, BackgroundThread};
use crate::clients::ClusterClients;
use crate::cluster_link;
use crate::driver::Driver;
use crate::driver::confirmations::PendingCommands;
use crate::driver::health::HealthThread;
use crate::driver::network::ClusterNetwork;
use crate::driver::silence::SilentBackends;
use crate::reload::{ControlLoop, ReloadTask, StartedWith, reload_request_channel};
use crate::services::forwarding::KernelForwarding;
use crate::services::listeners::ProxyListeners;
use crate::services::{Services, connection_log};
use crate::setup::Node;
use crate::storage::{LastWrite, StateDirectory, Storage, StoredState};
use crate::traffic::TrafficExchange;
use crate::wall_clock::ClockStepWatch;
use chinthe_config as config;
use chinthe_config::identity::{Host as _, ThisHost};
use chinthe_core::round::ControlLoopRound;
use chinthe_health::HealthChecks;
use chinthe_peers::gossip::{self, Gossip};
use chinthe_privileged::clock;
use chinthe_privileged::launcher::Launcher;
use chinthe_proxy::{Plan, Proxy, count_workers};
use chinthe_report::admin;
use chinthe_report::exchange::wall_clock_unix_ms;
use chinthe_report::reporter::{DecisionLog, Reporter, StatusObserver};
use chinthe_report::telemetry::{Metrics, log};

/// Starts all threads of the daemon except that of the control loop, and builds the `Driver` that
/// will run the loop.
pub(super) fn start_parts(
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
    let (messages, received) = cluster_link::message_queue();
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
    let (link, link_control, timeline, run_link) = cluster_link::start(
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
            owed_replies: watch::Sender::default(),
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
