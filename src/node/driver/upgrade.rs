//! The control loop's steps in an upgrade, in which a new daemon process replaces the running one:
//! the order in which the components pass their sockets and their state on. Each component saves
//! and restores itself, and `crate::upgrade` has the protocol between the daemons.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use rustix::process::{Signal, getpid, kill_process};
use serde::{Deserialize, Serialize};

use super::Driver;
use super::network::SavedClusterNetwork;
use crate::guard_supervisor::SavedGuard;
use crate::observe::SavedReporter;
use crate::setup::listeners::OpenedListeners;
use crate::setup::ports::Ports;
use crate::setup::validation::RunningNodeFacts;
use crate::trial::ClientHistory;
use crate::upgrade::{
    HandoverSockets, NewDaemon, NewDaemonReason, PREPARE_TIMEOUT, Predecessor, ReplacedDaemon,
    Requester, SocketPurpose, UpgradeAttempt, UpgradeLink, UpgradeMessage, upgrade_failure,
};
use chinthe_config::{ErrorReport, Failure, Transport};
use chinthe_core::{Cause, Input, SavedState, VipId};
use chinthe_peers::gossip::Directory;
use chinthe_privileged::clock;
use chinthe_privileged::launcher::Role;
use chinthe_privileged::launcher::files::FilesDigest;
use chinthe_proxy::Forwarded;
use chinthe_report::admin::Reloaded;
use chinthe_report::telemetry::{Event, VERSION};
use chinthe_wire::message;

/// The state that the old daemon passes to the new one in an upgrade.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct UpgradeState {
    version: String,
    core: SavedState,
    network: SavedClusterNetwork,
    guard: SavedGuard,
    report: SavedReporter,
    clients: ClientHistory,
    /// The VIPs whose `notify` commands the new daemon has to run again, each with the cause to
    /// report in that run.
    owed_notify: BTreeMap<VipId, Cause>,
    /// If a reload has caused the upgrade: the changed options, and who has requested the reload.
    /// The new daemon logs both.
    reloaded: Option<(String, String)>,
    reload_again: bool,
}

/// What a new daemon has received or opened during an upgrade, and uses only when it takes over
/// from the old one: the link to that daemon, sockets, listeners, and the digest of its
/// configuration files.
pub(crate) struct Inheritance {
    pub(crate) link: UpgradeLink,
    pub(crate) sockets: HandoverSockets,
    pub(crate) listeners: OpenedListeners,
    pub(crate) files: FilesDigest,
}

// In the old daemon.

/// Starts a new daemon process, for an upgrade, a reload, or a trial of the configuration. The
/// running daemon works as usual meanwhile. If no daemon can be started now, the requester gets the
/// error.
pub(super) fn start_new_daemon(driver: &mut Driver, reason: NewDaemonReason) {
    let is_signal = matches!(
        reason,
        NewDaemonReason::Replace {
            requester: Requester { answer: None, .. },
            ..
        }
    );
    if is_signal && driver.upgrade.is_some() {
        // This is no error: a signal that is sent to all processes arrives twice, once directly and
        // once through the launcher.
        return tracing::warn!("SIGUSR2 has no effect: a new daemon is starting");
    }
    let thread = driver.refuse_if_stopping_or_upgrading().and_then(|()| {
        if driver.services.old_daemons.has_reached_max_daemon_count() {
            let hint = "wait until one has ended, at most for `drain_timeout`, or restart chinthe";
            return Err(
                Failure::new("too many old daemons still have open connections", hint).into(),
            );
        }
        spawn_upgrade_thread(driver, &reason).map_err(|error| upgrade_failure(&error).into())
    });
    match thread {
        Ok(thread) => driver.upgrade = Some(UpgradeAttempt::new(reason, thread)),
        Err(refused) => report_failed_upgrade(driver, reason, refused),
    }
}

fn spawn_upgrade_thread(
    driver: &Driver,
    reason: &NewDaemonReason,
) -> io::Result<std::thread::JoinHandle<Result<NewDaemon, ErrorReport>>> {
    let mut sockets = driver.admin.copy_sockets()?;
    sockets.add_copy(
        SocketPurpose::Peers(driver.node.identity.address),
        driver.network.peers.own_socket(),
    )?;
    driver.guard.copy_sockets(&mut sockets)?;
    driver.services.forwarding.copy_sockets(&mut sockets)?;
    driver
        .services
        .old_daemons
        .copy_link_sockets(&mut sockets)?;
    let predecessor = Predecessor {
        message_version: message::VERSION,
        node: driver.node.identity.name.clone(),
        node_port: driver
            .node
            .config
            .admin
            .node_port
            .as_ref()
            .map(|listener| listener.port),
        is_trial: matches!(reason, NewDaemonReason::Trial(_)),
        running: RunningNodeFacts::new(&driver.node, Ports::new(), driver.running_voters()),
    };
    let upgrade = matches!(reason, NewDaemonReason::Replace { changed: None, .. });
    NewDaemon::start(
        Arc::clone(&driver.launcher),
        upgrade,
        predecessor,
        sockets,
        driver.services.proxy.copy_listeners(),
    )
}

/// Continues a running upgrade, if there is one: passes this daemon's state to the new daemon once
/// that is ready. Returns `Some` if the new daemon has accepted the state; from then on this daemon
/// must send nothing to other nodes.
pub(super) fn continue_upgrade(driver: &mut Driver) -> Option<(NewDaemon, NewDaemonReason)> {
    let mut attempt = driver.upgrade.take()?;
    match (try_hand_over_state(driver, &mut attempt), attempt.reason) {
        (Ok(false), reason) => {
            attempt.reason = reason;
            driver.upgrade = Some(attempt);
            return None;
        }
        (Ok(true), NewDaemonReason::Trial(answer)) => drop(answer.send(Ok(attempt.new?.config))),
        (Ok(true), reason) => return Some((attempt.new?, reason)),
        (Err(refused), reason) => {
            // The kill fails only if the launcher is dead, and then this process dies too.
            let _ = driver.launcher.kill_processes_with_role(Role::NewDaemon);
            report_failed_upgrade(driver, reason, refused);
        }
    }
    if attempt.reload_again {
        send_sighup_to_self();
    }
    None
}

/// Offers this daemon's state to the new daemon when both are ready. Returns true if the new daemon
/// has accepted the state, or if it was started only to try a configuration and is ready. Returns
/// false if this has to be called again.
fn try_hand_over_state(
    driver: &mut Driver,
    attempt: &mut UpgradeAttempt,
) -> Result<bool, ErrorReport> {
    let UpgradeAttempt {
        deadline,
        reload_again,
        ..
    } = *attempt;
    let is_trial = matches!(attempt.reason, NewDaemonReason::Trial(_));
    let now = clock::now();
    let request = match &attempt.reason {
        NewDaemonReason::Replace { changed, requester } => {
            Some((changed.clone(), requester.by.clone()))
        }
        NewDaemonReason::Trial(_) => None,
    };
    let Some(new) = attempt.poll_ready_daemon(now)? else {
        return Ok(false);
    };
    driver.refuse_if_stopping_or_upgrading()?;
    let reason_to_wait = if driver.health.notify.has_running_commands() {
        Failure::new(
            "a command of `notify` still runs",
            "try again when it has ended",
        )
    } else if !driver.core.can_save_state_for_upgrade(now)
        || !driver.guard.supervisor.is_guard_up_to_date()
    {
        upgrade_failure(&io::Error::other(
            "a VIP is moving, or the guard does not work",
        ))
    } else if is_trial {
        return Ok(true);
    } else {
        let report = driver.report.save(&driver.core);
        driver.services.update_client_history(now);
        let clients = driver.services.clients.clone();
        let reloaded = request.map(|(changed, by)| (new.describe_changes(changed).join(", "), by));
        // Read the clock again. The offer's time limit must not include the time that saving the
        // events took.
        let now = clock::now();
        let core = driver.core.save(now);
        driver.carry_out_core_outputs();
        let state = UpgradeState {
            version: VERSION.into(),
            core,
            network: driver.network.save(&driver.core),
            guard: driver.guard.save(),
            report,
            clients,
            owed_notify: driver.health.notify.pending_runs().collect(),
            reloaded,
            reload_again,
        };
        // `core.save` has renewed the holds and the fence. Limit the offer to half a hold, so that
        // they can't expire while this daemon waits.
        return Ok(new
            .offer_state(&state, now, driver.core.timing().vip_hold_time() / 2)
            .map_err(|error| upgrade_failure(&error))?);
    };
    if now < deadline {
        Ok(false)
    } else {
        Err(reason_to_wait.into())
    }
}

fn report_failed_upgrade(driver: &mut Driver, reason: NewDaemonReason, refused: ErrorReport) {
    if driver.upgrade.is_none() {
        driver
            .core
            .record(Input::BecomesWitness(false), clock::now());
    }
    match reason {
        NewDaemonReason::Replace { requester, .. } => driver.report_reload(Err(refused), requester),
        NewDaemonReason::Trial(answer) => drop(answer.send(Err(refused))),
    }
}

/// Shuts down the old daemon's work, except its open connections, after the new daemon has accepted
/// its state. Replies to the operator who has requested the upgrade.
pub(super) fn retire_old_daemon(
    mut driver: Driver,
    mut new: NewDaemon,
    reason: NewDaemonReason,
) -> ReplacedDaemon {
    driver.admin.pause.send_replace(true);
    driver.services.proxy.set_forwarded(Forwarded::default());
    let reported = driver.services.proxy.counters();
    drop(driver.network.gossip);
    // Only the new daemon may send on the channel of gossip from now on.
    driver.report.events.set_peers(&Directory::default());
    let running = new.link.receive(clock::now() + PREPARE_TIMEOUT);
    driver.services.proxy.pass_listeners_on();
    if let Ok((
        UpgradeMessage::Running {
            has_forwarder: false,
        },
        _,
    )) = running
    {
        driver.services.forwarding.stop();
    }
    if let NewDaemonReason::Replace {
        changed,
        requester: Requester { answer, .. },
    } = reason
    {
        let outcome = match running {
            Ok(_) => Ok(Reloaded {
                changed: new.describe_changes(changed),
                config: new.config,
                ..Reloaded::default()
            }),
            Err(error) => Err(Failure::new(
                format!("the new daemon has failed after it took over: {error}"),
                "see `chinthe status` and the log",
            )
            .into()),
        };
        // The send fails only if the admin client has disconnected.
        if let Some(answer) = answer {
            let _ = answer.send(outcome);
        }
    }
    ReplacedDaemon {
        link: new.link,
        pools: driver.core.pools(),
        reported,
        services: driver.node.config.services.clone(),
        guard: driver.guard.into_guard(),
    }
}

// In the new daemon.

/// In a new daemon: waits for the state of the old daemon, and continues that daemon's work. Fails
/// if the old daemon has cancelled the upgrade and keeps running.
pub(super) fn take_over_from_old_daemon(
    driver: &mut Driver,
    inheritance: Inheritance,
) -> io::Result<()> {
    let Inheritance {
        mut link,
        mut sockets,
        listeners,
        files,
    } = inheritance;
    let state: UpgradeState = loop {
        link.send(&UpgradeMessage::Ready {
            message_version: message::VERSION,
            version: VERSION.into(),
            config: driver.node.digest.clone(),
        })?;
        if let Some(state) = link.accept_state(clock::now() + PREPARE_TIMEOUT * 2)? {
            break state;
        }
    };
    driver.launcher.register_as_running_daemon()?;
    driver.guard.inherit_sockets(&mut sockets);
    driver.launcher.kill_processes_with_role(Role::Guard)?;
    let now = clock::now();
    let inputs = driver.network.restore(state.network, now);
    driver.core.restore(&state.core, inputs, now);
    driver.network.update_peer_recipient_addresses(&driver.core);
    driver.report.restore(state.report, &driver.core, now);
    driver.services.clients = state.clients;
    driver
        .health
        .notify
        .restore(&state.owed_notify, &driver.core, now);
    driver.guard.restore(state.guard, &driver.core);
    while let Some(action) =
        driver
            .guard
            .supervisor
            .next_action(&mut driver.core, clock::now(), clock::now())
    {
        driver.carry_out_supervisor_action(action);
    }
    driver.carry_out_core_outputs();

    let streams = listeners
        .iter()
        .filter(|(listener, _)| listener.transport == Transport::Tcp);
    for socket in streams.flat_map(|(_, sockets)| sockets) {
        // On an inherited socket that is listening already, `listen` applies the new backlog.
        if let Err(error) = socket.listen(driver.node.config.proxy.backlog.into()) {
            tracing::error!(%error, "a proxy worker can't listen");
        }
    }
    driver
        .services
        .apply_config(listeners, &driver.core, &driver.node, clock::now());
    let has_forwarder = driver.services.forwarding.status().is_some();
    if has_forwarder {
        // The old forwarder's nftables rules stay in force until the new forwarder replaces them.
        driver.services.forwarding.inherit_sockets(&mut sockets);
        driver.launcher.kill_processes_with_role(Role::Forwarder)?;
    }
    driver.launcher.request_launcher_upgrade()?;
    driver.launcher.keep_config_files_for_restart(files);
    if has_forwarder {
        // Start the new forwarder only after the launcher's upgrade, which would close the
        // launcher's channel to it.
        driver.poll_and_supervise_services();
    }
    Event::NodeUpgraded {
        node: &driver.node.identity.name,
        from: &state.version,
        to: VERSION,
    }
    .emit();
    if let Some((changed, by)) = &state.reloaded {
        driver.report.metrics.reloaded(true);
        Event::ConfigReloaded {
            config: &driver.node.digest,
            changed,
            by,
        }
        .emit();
    }
    driver.publish_snapshot();
    driver.admin.pause.send_replace(false);
    // The send fails only if the old daemon was killed.
    let _ = link.send(&UpgradeMessage::Running { has_forwarder });
    driver.services.old_daemons.add(link);
    while let Some(socket) = sockets.take(&SocketPurpose::OldDaemon) {
        driver.services.old_daemons.add(UpgradeLink::new(socket));
    }
    driver.services.has_outdated_pools = true;
    if sockets
        .iter()
        .any(|(purpose, _)| matches!(purpose, SocketPurpose::Service(Transport::Udp, _)))
    {
        driver.services.old_daemons.close_udp_listeners();
    }
    if state.reload_again {
        send_sighup_to_self();
    }
    Ok(())
}

fn send_sighup_to_self() {
    // A process can always send itself a signal.
    let _ = kill_process(getpid(), Signal::HUP);
}
