//! Start of the node: from the configuration file to open sockets and a running guard.
//!
//! Everything that can fail on a wrongly configured machine happens here. The guard comes last,
//! because it is the first to change the network.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use super::RunOptions;
use crate::guard_supervisor::GuardSupervisor;
use crate::reload::StartedWith;
use crate::setup::Node;
use crate::setup::errors::{RunError, launcher_config_read_error};
use crate::setup::instance::DaemonInstanceNumber;
use crate::setup::listeners::{self, ListenerFailures, OpenedListeners};
use crate::setup::validation::{NodeStateAtValidation, ValidatedConfig, validate_config_files};
use crate::upgrade::{AdminListeners, InheritedFromOldDaemon, SocketPurpose};
use chinthe_config::identity::ThisHost;
use chinthe_config::{self as config, Config, Failure, Identity, Secret, core_settings};
use chinthe_core::{Core, Incarnation};
use chinthe_peers::{self as peers, Peers};
use chinthe_privileged::clock;
use chinthe_privileged::guard::GuardError;
use chinthe_privileged::launcher::Launcher;
use chinthe_privileged::launcher::files::ConfigFiles;
use chinthe_privileged::launcher::privileges::{User, has_network_capabilities};
use chinthe_reload::{FileVerdict, Ports};
use chinthe_report::admin;
use chinthe_report::telemetry::Tracing;
use chinthe_wire::random;
use chinthe_wire::seal::Keyring;

/// What the fallible steps of the daemon's start have produced: the node's configuration, its open
/// sockets, and the handle for its guard process.
pub(super) struct PreparedStart {
    pub(super) node: Node,
    pub(super) digest: [u8; 32],
    pub(super) core: Core,
    pub(super) peers: Peers,
    pub(super) guard: GuardSupervisor,
    pub(super) opened: OpenedListeners,
    /// The listeners that could not be opened, each with its error. Only a restart after a crash
    /// continues with such failures.
    pub(super) failures: ListenerFailures,
    pub(super) admin: (AdminListeners, admin::Listeners),

    pub(super) gossip: peers::Identity,
    pub(super) tracing: Option<Tracing>,
}

/// Reads and validates the configuration files with which this daemon starts.
pub(super) fn load_start_configuration(
    options: &RunOptions,
    launcher: &Launcher,
    inherited: &mut InheritedFromOldDaemon,
) -> Result<(ValidatedConfig, StartedWith), RunError> {
    let of_upgrade = inherited
        .predecessor
        .as_mut()
        .map(|old| choose_files_for_upgrade(options, launcher, &mut old.file))
        .transpose()?;
    let (files, before, started) =
        if let Some((files, old)) = of_upgrade.zip(inherited.predecessor.as_ref()) {
            (
                files,
                NodeStateAtValidation::Running(&old.running),
                StartedWith::Ordinary,
            )
        } else if let Some(files) = launcher
            .last_applied_config_files()
            .map_err(|error| launcher_config_read_error(&error))?
        {
            let started = StartedWith::FilesOfCrashed(files.digest());
            (files, NodeStateAtValidation::Crashed, started)
        } else {
            let start = launcher.read_start_files();
            let start = start.map_err(|error| launcher_config_read_error(&error))?;
            let started = match start.refusal {
                refusal if start.is_copy => StartedWith::Copy(refusal),
                Some(refusal) if refusal.needs_force => StartedWith::RefusedFile(refusal.error),
                _ => StartedWith::Ordinary,
            };
            (start.files, NodeStateAtValidation::Stopped, started)
        };
    let valid = validate_config_files(
        &files,
        |config| identify_node(config, options.node.as_deref(), inherited),
        before,
    )?;
    Ok((valid, started))
}

/// The running files, unless the old daemon has accepted those on disk. Sets `verdict` to `Accepted`
/// if it returns those on disk.
fn choose_files_for_upgrade(
    options: &RunOptions,
    launcher: &Launcher,
    verdict: &mut FileVerdict,
) -> Result<ConfigFiles, Failure> {
    // Read the files here. The launcher may still be the earlier version, which might not
    // understand the new file.
    let on_disk = ConfigFiles::read(&options.config);
    if *verdict == FileVerdict::Accepted {
        return Ok(on_disk);
    }
    let running = launcher
        .last_applied_config_files()
        .map_err(|error| launcher_config_read_error(&error))?;
    // The operator may have edited the file because this version can't read the running one.
    let is_edited_for_this_version = |running: &ConfigFiles| {
        !matches!(verdict, FileVerdict::Refused(_)) && running.parse_config().is_err()
    };
    match running {
        Some(running) if running != on_disk && !is_edited_for_this_version(&running) => Ok(running),
        _ => {
            *verdict = FileVerdict::Accepted;
            Ok(on_disk)
        }
    }
}

/// Finds this node's name and address, and refuses a new name during an upgrade. `node` is the name
/// that the operator has chosen, if any.
fn identify_node(
    config: &Config,
    node: Option<&str>,
    inherited: &InheritedFromOldDaemon,
) -> Result<Identity, Failure> {
    let identity = config::identify(config, node, &ThisHost)?;
    match inherited
        .predecessor
        .as_ref()
        .map(|old| &old.node)
        .filter(|running| **running != identity.name)
    {
        None => Ok(identity),
        Some(running) => Err(Failure::new(
            format!(
                "the name of a running node cannot change: `{running}` would become `{}`",
                identity.name
            ),
            "restart chinthe on this node, or undo the change of `cluster.nodes` or of the host name",
        )),
    }
}

/// Opens the sockets that the node needs, and starts the guard, the privileged process that adds
/// and removes the VIPs. During an upgrade no guard is started yet, and nothing changes for
/// clients.
pub(super) fn open_sockets_and_start_guard(
    valid: ValidatedConfig,
    launcher: &Arc<Launcher>,
    user: &User,
    inherited: &mut InheritedFromOldDaemon,
    has_crashed: bool,
) -> Result<PreparedStart, Failure> {
    let ValidatedConfig {
        node,
        digest,
        secrets,
        certificate,
        interfaces,
        ..
    } = valid;
    let Node {
        config, identity, ..
    } = &node;
    let keyring = Keyring::new(secrets[0].as_bytes(), &config.cluster.name);
    keyring.replace(secrets.iter().map(Secret::as_bytes));
    // Create the trace exporter as the unprivileged user, because it starts threads that talk to
    // the collector.
    let tracing =
        user.run_unprivileged(|| Tracing::from_environment(&config.cluster.name, &identity.name));
    let tracing = tracing.map_err(|error| drop_privileges_error(&error))??;

    let own = peers::Identity {
        name: identity.name.clone(),
        address: SocketAddr::new(identity.address, peers::PORT),
        cluster: config.cluster.name.clone(),
        keyring: keyring.clone(),
        incarnation: Incarnation(random()),
        cookies: random(),
    };
    let socket = match inherited
        .sockets
        .take(&SocketPurpose::Peers(identity.address))
    {
        Some(socket) => socket,
        None => user
            .run_unprivileged(|| peers::bind(own.address))
            .map_err(|error| drop_privileges_error(&error))??,
    };
    let peers = Peers::open(&own, &interfaces, socket)?;
    let admin = AdminListeners::open(&node, certificate, user, inherited, has_crashed)?;

    let mut core = Core::new(core_settings(config, identity, &digest), clock::now());
    let instance = inherited
        .sockets
        .take(&SocketPurpose::Instance)
        .and_then(DaemonInstanceNumber::inherit)
        .unwrap_or_else(DaemonInstanceNumber::reserve_lowest_free);
    let needs_privileges = !interfaces.is_empty();
    let mut guard = GuardSupervisor::new(
        config,
        interfaces,
        identity,
        keyring,
        core.node().timing,
        Arc::clone(launcher),
        instance,
    );
    guard.invisible_in_secret = secrets[0].invisible_character();
    let (opened, mut failures) = if inherited.predecessor.is_none() {
        let started = guard
            .start_first_guard(core.vips())
            .map_err(guard_start_failure)?;
        core.record(started, clock::now());
        listeners::open_where_port_is_free(
            listeners::configured_listeners(config),
            &Ports::new(),
            &config.proxy,
            launcher,
        )
    } else if needs_privileges && !has_network_capabilities() {
        return Err(Failure::new(
            "the new daemon can't change addresses",
            "its program needs the capabilities CAP_NET_ADMIN and CAP_NET_RAW",
        ));
    } else {
        (
            inherited.take_or_open_service_listeners(config, launcher)?,
            ListenerFailures::new(),
        )
    };
    if !has_crashed && let Some((_, failure)) = failures.pop_first() {
        return Err(failure);
    }
    Ok(PreparedStart {
        node,
        digest,
        core,
        peers,
        guard,
        opened,
        failures,
        admin,
        gossip: own,
        tracing,
    })
}

/// The error for a daemon that could not give up its privileges.
pub(super) fn drop_privileges_error(error: &io::Error) -> Failure {
    Failure::new(
        format!("can't run without privileges: {error}"),
        "please report it, with the kernel's version",
    )
}

fn guard_start_failure(error: GuardError) -> Failure {
    match error {
        GuardError::Refused { error, hint } => Failure::new(error, hint),
        error @ (GuardError::Ended | GuardError::Hung | GuardError::Unreachable(_)) => {
            Failure::new(
                error,
                "run `chinthe` as root, and check that its program file is executable",
            )
        }
    }
}
