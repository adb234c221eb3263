//! The life of the daemon's process: it opens what the node needs, gives up its privileges, starts
//! the threads, and ends them.
//!
//! | step | file |
//! |---|---|
//! | choose and validate the files, open the sockets, start the guard | `prepare.rs` |
//! | create the thread of the control loop, which needs the privileges for its priority | `driver_thread.rs` |
//! | without privileges, start the other threads and connect them | `parts.rs` |

mod driver_thread;
mod panics;
mod parts;
mod prepare;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use self::driver_thread::DriverThread;
use self::parts::start_parts;
use self::prepare::{drop_privileges_error, open_sockets_and_start_guard};
use crate::background::BackgroundThread;
use crate::driver::DriverExit;
use crate::driver::upgrade::Inheritance;
use crate::reload::StartedWith;
use crate::setup::Node;
use crate::setup::errors::{RunError, out_of_resources_at_start_error};
use crate::setup::kernel::log_missing_features;
use crate::setup::validation::{check_congestion_control, find_user};
use crate::storage::{LastWrite, StateDirectory, StoredState};
use crate::upgrade::{
    self, IncomingConnections, InheritedFromOldDaemon, Predecessor, UpgradeLink, UpgradeMessage,
};
use chinthe_config::Failure;
use chinthe_privileged::clock;
use chinthe_privileged::launcher::privileges::User;
use chinthe_privileged::launcher::{self, Launcher};
use chinthe_proxy::Proxy;
use chinthe_report::telemetry::{self, Event, log};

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
    let state = open_state_directory(&valid.node, &user, inherited.predecessor.as_ref())?;
    let mut prepared =
        open_sockets_and_start_guard(valid, &launcher, &user, &mut inherited, has_crashed)?;
    if let Err(error) = clock::lock_memory() {
        tracing::debug!(%error, "can't lock the memory");
    }
    let driver_thread = DriverThread::spawn(user.clone())?;
    launcher::drop_privileges(&user).map_err(|error| drop_privileges_error(&error))?;
    let name = prepared.node.identity.name.clone();
    let tracing = prepared.tracing.clone();
    if let Some(tracing) = &tracing {
        log.export_spans(tracing);
    }
    if old_daemon.is_none() {
        log_start(&prepared.node);
    }
    // During an upgrade, hold the listeners back: the proxy workers get them only when this daemon
    // takes over.
    let listeners = old_daemon
        .is_some()
        .then(|| std::mem::take(&mut prepared.opened));
    let (driver, background, last_write) =
        start_parts(prepared, options, (&log, events), state, launcher, started)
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
    let end = driver_thread.run(driver, inheritance);
    let has_stopped = matches!(end, DriverExit::Stopped(..));
    let outcome = wind_down(end, &proxy, background, last_write);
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

/// Provides the state directory, and reads it. A new daemon gets the overrides and the events from its
/// `predecessor` instead.
fn open_state_directory(
    node: &Node,
    user: &User,
    predecessor: Option<&Predecessor>,
) -> Result<(StateDirectory, StoredState), Failure> {
    let directory =
        StateDirectory::from_environment(&node.identity.name, &node.config.cluster.name);
    // The trial of a file with another `user` must not take the directory from the running daemon.
    let is_trial = predecessor.is_some_and(|old| old.is_trial);
    if !is_trial && let Err(error) = directory.provide(user.ids()) {
        // The status has a note if the node can't write there.
        tracing::debug!(%error, "can't provide the state directory");
    }
    let stored = match predecessor {
        Some(_) => StoredState::default(),
        None => (user.run_unprivileged(|| StoredState::read(&directory)))
            .map_err(|error| drop_privileges_error(&error))?,
    };
    Ok((directory, stored))
}

fn log_start(node: &Node) {
    Event::NodeStarted {
        node: &node.identity.name,
        version: telemetry::VERSION,
        cluster: &node.config.cluster.name,
        address: &node.identity.address.to_string(),
        config: &node.digest,
    }
    .emit();
}

/// Ends the connections, or moves them to a new daemon, and ends the other threads.
fn wind_down(
    end: DriverExit,
    proxy: &Proxy,
    background: BackgroundThread,
    last_write: LastWrite,
) -> Result<(), Failure> {
    match end {
        DriverExit::Stopped(error, incoming) => {
            drain_connections(proxy, incoming);
            drop(background);
            last_write.finish();
            error.map_or(Ok(()), Err)
        }
        DriverExit::Replaced(replaced) => {
            // The new daemon writes only when this one has ceased to.
            last_write.finish();
            let outcome = replaced.move_connections(proxy);
            background.finish();
            outcome
        }
        DriverExit::Unused => {
            last_write.finish();
            Ok(())
        }
    }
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
