//! The old daemon's side of an upgrade: it starts the new daemon, offers it the state, and retires.

use std::io;
use std::sync::Arc;

use super::{UpgradeState, send_sighup_to_self};
use crate::driver::Driver;
use crate::setup::validation::running_node_facts;
use crate::upgrade::{
    NewDaemon, NewDaemonReason, Predecessor, ReplacedDaemon, Replacement, Requester, SocketPurpose,
    UpgradeAttempt, await_running, upgrade_failure,
};
use chinthe_config::{ErrorReport, Failure};
use chinthe_core::{Input, NodeInput, Time};
use chinthe_privileged::clock;
use chinthe_privileged::launcher::Role;
use chinthe_proxy::Forwarded;
use chinthe_reload::{FileVerdict, Ports};
use chinthe_report::admin::Reloaded;
use chinthe_report::telemetry::VERSION;
use chinthe_wire::message;

/// How far an upgrade has come.
enum Progress {
    /// One of the daemons isn't ready. A later round tries again.
    Waiting,
    /// The new daemon has accepted the state, or was only a trial of the file and could start.
    Done,
}

/// A new daemon that has accepted the state.
pub(in crate::driver) struct Successor {
    daemon: NewDaemon,
    replacement: Replacement,
    requester: Requester,
}

/// Starts a new daemon process, for an upgrade, a reload, or a trial of the configuration. The
/// running daemon works as usual meanwhile. If no daemon can be started now, the requester gets the
/// error.
pub(in crate::driver) fn start_new_daemon(driver: &mut Driver, reason: NewDaemonReason) {
    let is_signal =
        matches!(&reason, NewDaemonReason::Replace(_, requester) if !requester.has_client());
    if is_signal && driver.upgrade.is_some() {
        // This is no error: a signal that is sent to all processes arrives twice, once directly and
        // once through the launcher.
        return tracing::warn!("SIGUSR2 has no effect: a new daemon is starting");
    }
    let thread = driver.refuse_if_stopping_or_upgrading().and_then(|()| {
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
        running: running_node_facts(&driver.node, Ports::new(), driver.running_voters()),
        sockets: driver.services.proxy.count_sockets(),
        file: match reason {
            NewDaemonReason::Replace(Replacement::Binary(verdict), _) => verdict.clone(),
            NewDaemonReason::Replace(Replacement::Config { .. }, _) | NewDaemonReason::Trial(_) => {
                FileVerdict::Accepted
            }
        },
    };
    let upgrade = matches!(reason, NewDaemonReason::Replace(Replacement::Binary(_), _));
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
pub(in crate::driver) fn continue_upgrade(driver: &mut Driver) -> Option<Successor> {
    let mut attempt = driver.upgrade.take()?;
    match (try_hand_over_state(driver, &mut attempt), attempt.reason) {
        (Ok(Progress::Waiting), reason) => {
            attempt.reason = reason;
            driver.upgrade = Some(attempt);
            return None;
        }
        (Ok(Progress::Done), NewDaemonReason::Trial(answer)) => {
            drop(answer.send(Ok(attempt.start.ready?.config)));
        }
        (Ok(Progress::Done), NewDaemonReason::Replace(replacement, requester)) => {
            return Some(Successor {
                daemon: attempt.start.ready?,
                replacement,
                requester,
            });
        }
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

/// Offers this daemon's state to the new daemon when both are ready.
fn try_hand_over_state(
    driver: &mut Driver,
    attempt: &mut UpgradeAttempt,
) -> Result<Progress, ErrorReport> {
    let (now, deadline) = (clock::now(), attempt.start.deadline);
    let Some(new) = attempt.start.poll_ready_daemon(now)? else {
        return Ok(Progress::Waiting);
    };
    driver.refuse_if_stopping_or_upgrading()?;
    match reason_to_wait(driver, now) {
        Some(_) if now < deadline => return Ok(Progress::Waiting),
        Some(reason) => return Err(reason.into()),
        None => {}
    }
    // A trial needs no state.
    let NewDaemonReason::Replace(replacement, requester) = &attempt.reason else {
        return Ok(Progress::Done);
    };
    replacement.check_config(&new.config)?;
    let changes = replacement.describe(&new.version).join(", ");
    let reloaded = (changes, requester.by.clone());
    let (state, saved_at) = save_state(driver, reloaded, attempt.reload_again);
    // Saving has renewed the holds and the fence. Limit the offer to half a hold, so that they can't
    // expire while this daemon waits.
    let limit = driver.core.node().timing.vip_hold_time() / 2;
    match new.offer_state(&state, saved_at, limit) {
        Ok(true) => Ok(Progress::Done),
        Ok(false) => Ok(Progress::Waiting),
        Err(error) => Err(upgrade_failure(&error).into()),
    }
}

/// What this daemon still does that a new one couldn't continue.
fn reason_to_wait(driver: &Driver, now: Time) -> Option<Failure> {
    if driver.health.notify.has_running_commands() {
        Some(Failure::new(
            "a command of `notify` still runs",
            "try again when it has ended",
        ))
    } else if !driver.commands.is_empty() {
        Some(Failure::new(
            "a command still waits until all nodes have its override",
            "try again when it has ended",
        ))
    } else if driver.services.incoming.is_some() {
        Some(Failure::new(
            "the connections of the last upgrade are still moving",
            "try again when its old daemon has ended",
        ))
    } else if !driver.core.can_save_state_for_upgrade(now)
        || !driver.guard.supervisor.is_guard_up_to_date()
    {
        Some(upgrade_failure(&io::Error::other(
            "a VIP is moving, or the guard does not work",
        )))
    } else {
        None
    }
}

/// Returns the state of all parts, and the time at which the core's was saved.
fn save_state(
    driver: &mut Driver,
    reloaded: (String, String),
    reload_again: bool,
) -> (UpgradeState, Time) {
    let report = driver.report.save(driver.core.vips());
    driver.services.update_client_sample(clock::now());
    let sampled_clients = driver.services.clients.clients().cloned().collect();
    // The core comes after the slow parts, because the offer's time limit counts from here.
    let now = clock::now();
    let core = driver.core.save(now);
    driver.carry_out_core_outputs();
    let state = UpgradeState {
        version: VERSION.into(),
        core,
        network: driver
            .network
            .save(driver.core.members(), driver.core.overrides()),
        guard: driver.guard.save(),
        report,
        sampled_clients,
        silences: driver.silence.evidence.save(),
        vip_addresses: driver.node.config.vip_addresses(),
        owed_notify: driver.health.notify.pending_runs().collect(),
        reloaded: Some(reloaded),
        reload_again,
    };
    (state, now)
}

fn report_failed_upgrade(driver: &mut Driver, reason: NewDaemonReason, refused: ErrorReport) {
    if driver.upgrade.is_none() {
        driver.record_input_in_core(Input::Node(NodeInput::BecomesWitness(false)), clock::now());
    }
    match reason {
        NewDaemonReason::Replace(_, requester) => driver.report_reload(Err(refused), requester),
        NewDaemonReason::Trial(answer) => drop(answer.send(Err(refused))),
    }
}

/// Ends this daemon's work after the new daemon has accepted its state. Only the proxy continues,
/// until the caller has moved its connections.
pub(in crate::driver) fn retire_old_daemon(
    mut driver: Driver,
    successor: Successor,
) -> ReplacedDaemon {
    let mut new = successor.daemon;
    driver.admin.pause.send_replace(true);
    driver.services.proxy.set_forwarded(Forwarded::default());
    driver.network.link.retire();
    drop(driver.network.gossip);
    let running = await_running(&mut new.link);
    if let Ok((false, _)) = running {
        driver.services.forwarding.stop();
    }
    ReplacedDaemon {
        reloaded: Reloaded {
            changed: successor.replacement.describe(&new.version),
            config: new.config,
            ..Reloaded::default()
        },
        link: new.link,
        socket: running.map(|(_, socket)| socket),
        answer: successor.requester.answer,
        _guard: driver.guard.into_guard(),
    }
}
