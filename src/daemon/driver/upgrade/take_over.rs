//! The new daemon's side of an upgrade: it gets the old daemon's state and sockets, and continues its work.

use std::io;
use std::mem::take;
use std::os::fd::{AsFd, OwnedFd};

use super::{UpgradeState, send_sighup_to_self};
use crate::driver::Driver;
use crate::setup::listeners::OpenedListeners;
use crate::upgrade::{
    HandoverSockets, IncomingConnections, PREPARE_TIMEOUT, UpgradeLink, UpgradeMessage,
};
use chinthe_config::{Failure, Transport};
use chinthe_core::Time;
use chinthe_privileged::clock;
use chinthe_privileged::launcher::Role;
use chinthe_privileged::launcher::files::FilesDigest;
use chinthe_proxy::HANDOVER_FORMAT;
use chinthe_reload::FileVerdict;
use chinthe_report::telemetry::{Event, VERSION};
use chinthe_wire::message;

/// What a new daemon has received or opened during an upgrade, and uses only when it takes over
/// from the old one: the link to that daemon, sockets, listeners, and the digest of its
/// configuration files.
pub(crate) struct Inheritance {
    pub(crate) link: UpgradeLink,
    pub(crate) sockets: HandoverSockets,
    pub(crate) listeners: OpenedListeners,
    pub(crate) files: FilesDigest,
    /// `Accepted` if this daemon has started with the files on disk.
    pub(crate) verdict: FileVerdict,
}

/// Waits for the state of the old daemon, and continues that daemon's work. Fails if the old daemon
/// has cancelled the upgrade and keeps running, or if the launcher is dead.
pub(in crate::driver) fn take_over_from_old_daemon(
    driver: &mut Driver,
    inheritance: Inheritance,
) -> io::Result<()> {
    let Inheritance {
        mut link,
        mut sockets,
        listeners,
        files,
        verdict,
    } = inheritance;
    let incoming = IncomingConnections::prepare(&driver.services.proxy)?;
    let mut state = await_state(&mut link, &driver.node.digest)?;

    // The old daemon has stopped its work, so there is no way back from here.
    driver.launcher.register_as_running_daemon()?;
    driver.guard.inherit_sockets(&mut sockets);
    driver.launcher.kill_processes_with_role(Role::Guard)?;
    restore_parts(driver, &mut state);
    start_guard(driver);
    start_listening(driver, listeners);
    let has_forwarder = replace_privileged_processes(driver, &mut sockets, files)?;
    report_upgrade(driver, &state, &verdict);
    driver.publish_snapshot();
    driver.admin.pause.send_replace(false);
    take_connections(driver, &link, incoming, has_forwarder);
    driver
        .services
        .abandon_connections_to_removed_vips(state.vip_addresses, &driver.node);
    if state.reload_again || matches!(verdict, FileVerdict::Invalid(_) | FileVerdict::Untried) {
        send_sighup_to_self();
    }
    Ok(())
}

/// Tells the old daemon that this one is ready with the configuration `digest`, until an offer of the
/// state arrives in time.
fn await_state(link: &mut UpgradeLink, digest: &str) -> io::Result<UpgradeState> {
    loop {
        link.send(&UpgradeMessage::Ready {
            message_version: message::VERSION,
            version: VERSION.into(),
            config: digest.to_owned(),
            handover_formats: vec![HANDOVER_FORMAT],
        })?;
        if let Some(state) = link.accept_state(clock::now() + PREPARE_TIMEOUT * 2)? {
            return Ok(state);
        }
    }
}

/// Moves the saved state of each part out of `state`.
fn restore_parts(driver: &mut Driver, state: &mut UpgradeState) {
    let now = clock::now();
    let inputs = driver.network.restore(take(&mut state.network), now);
    driver.core.restore(&state.core, inputs, now);
    // The old daemon may have had no state directory.
    driver.storage.mark_overrides_outdated();
    driver
        .network
        .update_peer_recipient_addresses(driver.core.roster());
    driver.report.restore(
        take(&mut state.report),
        driver.core.holders(),
        driver.core.services(),
        now,
    );
    for (client, at) in take(&mut state.sampled_clients) {
        driver.services.clients.record(client, at);
    }
    driver.silence.restore(take(&mut state.silences), now);
    driver.health.notify.restore(
        &state.owed_notify,
        driver.core.vips(),
        driver.core.members(),
        now,
    );
    driver
        .guard
        .restore(take(&mut state.guard), driver.core.vips());
}

/// Starts this daemon's guard, and gives it the orders for the restored VIPs.
fn start_guard(driver: &mut Driver) {
    while let Some(action) =
        driver
            .core
            .supervise_guard(&mut driver.guard.supervisor, clock::now(), clock::now())
    {
        driver.carry_out_supervisor_action(action);
    }
    driver.carry_out_core_outputs();
}

fn start_listening(driver: &mut Driver, listeners: OpenedListeners) {
    let streams = listeners
        .iter()
        .filter(|(listener, _)| listener.transport == Transport::Tcp);
    for socket in streams.flat_map(|(_, sockets)| sockets) {
        // On an inherited socket that is listening already, `listen` applies the new backlog.
        if let Err(error) = socket.listen(driver.node.config.proxy.backlog.into()) {
            tracing::error!(%error, "a proxy worker can't listen");
        }
    }
    driver.services.apply_config(
        listeners,
        driver.core.services(),
        &driver.node,
        clock::now(),
    );
}

/// Replaces the forwarder and the launcher with those of this daemon's binary. Returns whether it has
/// a forwarder.
fn replace_privileged_processes(
    driver: &mut Driver,
    sockets: &mut HandoverSockets,
    files: FilesDigest,
) -> io::Result<bool> {
    let has_forwarder = driver.services.forwarding.status().is_some();
    if has_forwarder {
        // The old forwarder's nftables rules stay in force until the new forwarder replaces them.
        driver.services.forwarding.inherit_sockets(sockets);
        driver.launcher.kill_processes_with_role(Role::Forwarder)?;
    }
    driver.launcher.request_launcher_upgrade()?;
    driver.launcher.keep_config_files_for_restart(files);
    if has_forwarder {
        // Start the new forwarder only after the launcher's upgrade, which would close the
        // launcher's channel to it.
        driver.poll_services();
    }
    Ok(has_forwarder)
}

fn report_upgrade(driver: &mut Driver, state: &UpgradeState, verdict: &FileVerdict) {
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
            changed: &changed.as_str().into(),
            by,
        }
        .emit();
        if let FileVerdict::Refused(error) | FileVerdict::Invalid(error) = verdict {
            let refusal = Err(Failure::without_hint(error).into());
            driver
                .report
                .report_reload(&refusal, driver.guard.keyring.ids(), by);
        }
    }
}

/// Tells the old daemon that this one runs, and so lets it send its connections.
fn take_connections(
    driver: &mut Driver,
    link: &UpgradeLink,
    (mut incoming, socket): (IncomingConnections, OwnedFd),
    has_forwarder: bool,
) {
    // The send fails only if the old daemon was killed.
    let _ = link.send_until(
        &UpgradeMessage::Running { has_forwarder },
        Some(socket.as_fd()),
        Time::ZERO,
    );
    incoming.restart_timeout(clock::now());
    driver.services.incoming = Some(incoming);
    driver.services.mark_pools_outdated();
    driver.services.mark_shares_outdated();
}
