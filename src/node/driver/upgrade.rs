//! The driver's part in the replacement of the daemon, in the old daemon and in the new one. See [`crate::upgrade`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use jiff::Timestamp;
use rustix::process::{Signal, getpid, kill_process};
use serde::{Deserialize, Serialize};
use socket2::{Socket, Type};
use tokio::sync::{oneshot, watch};

use super::Driver;
use crate::cluster::gossip_keys::{self, Clocks};
use crate::services::pools::pools;
use crate::setup::validation::Running;
use crate::upgrade::{
    Inherited, Link, Message, NewDaemon, OldDaemons, PREPARE_TIMEOUT, Purpose, Replaced, Sockets, failure,
};
use chinthe_config::ErrorReport;
use chinthe_config::Failure;
use chinthe_core::{
    self as core, Incarnation, Input, MemberId, Override, SavedState, ServiceId, Time, VipId,
};
use chinthe_privileged::guard::{SpareOwner, clock};
use chinthe_privileged::launcher::Role;
use chinthe_privileged::launcher::files::FilesDigest;
use chinthe_proxy::{Forwarded, Listeners, Plan};
use chinthe_report::admin::{ReloadResult, Reloaded};
use chinthe_report::telemetry::{Event, VERSION};
use chinthe_wire::message;
use chinthe_wire::seal::SavedEnvelope;

/// The longest pause of the control loop while the new daemon reads the state. With short holds it is shorter.
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

/// What the driver stores for replacements.
pub(crate) struct Upgrades {
    pub(crate) old_daemons: OldDaemons,
    /// Copies of the admin server's listeners.
    admin_sockets: Sockets,
    /// Set while another daemon accepts the admin server's clients.
    pause_admin: watch::Sender<bool>,
    attempt: Option<Attempt>,
}

impl Upgrades {
    pub(crate) fn new(admin_sockets: Sockets, pause_admin: watch::Sender<bool>) -> Self {
        Self { old_daemons: OldDaemons::default(), admin_sockets, pause_admin, attempt: None }
    }
}

/// Why a new daemon starts.
pub(super) enum Reason {
    /// `changed` has the changes of a reload; `None` for an upgrade.
    Replace { changed: Option<Vec<String>>, by: String, answer: Option<oneshot::Sender<ReloadResult>> },
    /// Only to check that it can. The answer is the digest of its configuration.
    Trial(oneshot::Sender<Result<String, ErrorReport>>),
}

/// A new daemon is starting.
struct Attempt {
    reason: Reason,
    thread: JoinHandle<Result<NewDaemon, ErrorReport>>,
    deadline: Time,
    /// `SIGHUP` has arrived, perhaps after the new daemon has read the file.
    reload_again: bool,
}

/// What a new daemon has prepared, and uses only after it has taken over.
pub(crate) struct Prepared {
    pub(crate) link: Link,
    /// For each worker of the proxy.
    pub(crate) listeners: Vec<Vec<(ServiceId, Socket)>>,
    pub(crate) sockets: Sockets,
    pub(crate) files: FilesDigest,
}

/// The state of the old daemon. Times are nanoseconds of the monotonic clock.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct State {
    version: String,
    started_at: u64,
    core: SavedState,
    envelopes: Vec<SavedEnvelope>,
    members: Vec<Member>,
    /// As in gossip, each with the time at which it expires.
    overrides: Vec<(String, Option<u64>)>,
    /// The addresses of all VIPs, each with its interface.
    places: BTreeSet<(IpAddr, String)>,
    fence_missing: Option<String>,
    /// By the id of the VIP.
    changed_at: BTreeMap<u64, Timestamp>,
    draining_since: BTreeMap<u64, u64>,
    /// The cause of the transition whose `notify` has failed.
    failed_notify: BTreeMap<u64, String>,
    /// The addresses of the nodes that were stopped.
    left: BTreeSet<IpAddr>,
    reload_again: bool,
}

#[derive(Serialize, Deserialize)]
struct Member {
    id: u64,
    address: IpAddr,
    incarnation: [u8; 16],
    seen_at: u64,
    /// As on the network.
    advertisement: Vec<u8>,
}

/// The old daemon.
impl Driver {
    /// Fails if the configuration can't change now.
    pub(super) fn check_can_change(&self) -> Result<(), ErrorReport> {
        if self.stop.is_some() {
            return Err(Failure::new("the daemon is stopping", "it reads the file at its next start").into());
        }
        if self.upgrades.attempt.is_some() {
            return Err(Failure::new("a new daemon is starting", "try again in a few seconds").into());
        }
        Ok(())
    }

    /// Repeats a reload when the start of a new daemon is over. False if none is starting.
    pub(super) fn postpone_reload(&mut self) -> bool {
        self.upgrades.attempt.as_mut().map(|attempt| attempt.reload_again = true).is_some()
    }

    /// Starts a new daemon. This one works as usual meanwhile.
    pub(super) fn start_new_daemon(&mut self, reason: Reason) {
        if self.upgrades.attempt.is_some() && matches!(reason, Reason::Replace { answer: None, .. }) {
            // A signal to all processes arrives twice.
            return tracing::warn!("SIGUSR2 has no effect: a new daemon is starting");
        }
        let thread = self.check_can_change().and_then(|()| {
            if self.upgrades.old_daemons.is_full() {
                let hint = "wait until one has ended, at most for `drain_timeout`, or restart chinthe";
                return Err(Failure::new("too many old daemons still have open connections", hint).into());
            }
            self.start_thread(&reason).map_err(|error| failure(&error).into())
        });
        match thread {
            Ok(thread) => {
                let deadline = clock::now() + PREPARE_TIMEOUT;
                self.upgrades.attempt = Some(Attempt { reason, thread, deadline, reload_again: false });
            }
            Err(refused) => self.report_refusal(reason, refused),
        }
    }

    fn start_thread(&self, reason: &Reason) -> io::Result<JoinHandle<Result<NewDaemon, ErrorReport>>> {
        let mut sockets = Sockets::default();
        for (purpose, socket) in self.upgrades.admin_sockets.iter() {
            sockets.add_copy(purpose.clone(), socket)?;
        }
        self.node_port.copy_socket(&mut sockets)?;
        sockets.add_copy(Purpose::Peers(self.identity.address), self.peers.own_socket())?;
        if let Some(socket) = self.guard.instance_socket() {
            sockets.add_copy(Purpose::Instance, socket)?;
        }
        for (role, owner) in
            [(Role::Guard, &self.guard.spare_owner), (Role::Forwarder, &self.forwarding.spare_owner)]
        {
            if let Some(SpareOwner(socket)) = owner {
                sockets.add_copy(Purpose::SpareOwner(role), socket)?;
            }
        }
        self.upgrades.old_daemons.copy_links(&mut sockets)?;
        let inherited = Inherited {
            sockets,
            node: Some(self.identity.name.clone()),
            node_port: self.config.admin.node_port.as_ref().map(|listener| listener.port),
            is_trial: matches!(reason, Reason::Trial(_)),
            running: Running::new(&self.config, &self.identity.name),
        };
        let upgrade = matches!(reason, Reason::Replace { changed: None, .. });
        let (launcher, listeners) = (Arc::clone(&self.launcher), self.proxy.copy_listeners());
        thread::Builder::new()
            .name("upgrade".into())
            .spawn(move || NewDaemon::start(&launcher, upgrade, inherited, &listeners))
    }

    /// Passes the state to a new daemon that is ready. After `Some`, this daemon must send nothing to other nodes.
    pub(super) fn continue_upgrade(&mut self) -> Option<(NewDaemon, Reason)> {
        let now = clock::now();
        if self.upgrades.old_daemons.update(now) {
            self.count_other_connections();
        }
        let attempt = self.upgrades.attempt.as_ref().filter(|attempt| attempt.thread.is_finished())?;
        let is_notifying = !self.incidents.running_notify.is_empty();
        let is_at_rest = !is_notifying && self.core.can_save(now) && self.guard.is_at_rest();
        if !is_at_rest && now < attempt.deadline {
            return None;
        }
        let Attempt { reason, thread, reload_again, .. } = self.upgrades.attempt.take()?;
        let started =
            thread.join().unwrap_or_else(|_| Err(failure(&io::Error::other("a thread has panicked")).into()));
        let outcome = started.and_then(|mut new| {
            self.check_can_change()?;
            if is_notifying {
                return Err(
                    Failure::new("a command of `notify` still runs", "try again when it has ended").into()
                );
            }
            if !is_at_rest {
                return Err(failure(&io::Error::other("a VIP is moving, or the guard does not work")).into());
            }
            if matches!(reason, Reason::Replace { .. }) {
                let deadline = now + LONGEST_PAUSE.min(self.core.fence_time() / 2);
                let state = State { reload_again, ..self.save(now) };
                new.link.pass_state(&state, deadline).map_err(|error| failure(&error))?;
            }
            Ok(new)
        });
        match (outcome, reason) {
            (Ok(new), Reason::Trial(answer)) => drop(answer.send(Ok(new.config))),
            (Ok(new), reason) => return Some((new, reason)),
            (Err(refused), reason) => {
                // Fails if the launcher is dead. Then this process dies, too.
                let _ = self.launcher.kill(Role::NewDaemon);
                self.report_refusal(reason, refused);
            }
        }
        if reload_again {
            request_reload();
        }
        None
    }

    fn report_refusal(&mut self, reason: Reason, refused: ErrorReport) {
        match reason {
            Reason::Replace { by, answer, .. } => self.report_reload(Err(refused), &by, answer),
            Reason::Trial(answer) => drop(answer.send(Err(refused))),
        }
    }

    fn save(&mut self, now: Time) -> State {
        let core = self.core.save(now);
        self.carry_out_outputs();
        let members = self.core.members().iter().map(|(id, member)| Member {
            id: id.0,
            address: member.address(),
            incarnation: member.incarnation().0,
            seen_at: member.last_seen_at().as_nanos(),
            advertisement: message::encode(&core::Message::Advertisement(member.advertisement().clone())),
        });
        let overrides = self.core.overrides().iter().map(|(target, entry)| {
            (gossip_keys::override_value(target, entry), entry.expires_at.map(Time::as_nanos))
        });
        let vips = || self.core.vips().iter().map(core::VipInstance::id);
        let failed_notify = self.incidents.notify_failures.iter();
        State {
            version: VERSION.into(),
            started_at: self.started_at.as_nanos(),
            core,
            envelopes: self.peers.save(),
            members: members.collect(),
            overrides: overrides.collect(),
            places: self.guard.places(),
            fence_missing: self.guard.fence_missing().map(str::to_owned),
            changed_at: vips().map(|vip| (vip.0, self.failovers.state_since(vip))).collect(),
            draining_since: vips()
                .filter_map(|vip| Some((vip.0, self.draining.since(vip)?.as_nanos())))
                .collect(),
            failed_notify: failed_notify
                .map(|(vip, (transition, _))| (vip.0, transition.cause.as_str().into()))
                .collect(),
            left: self.expected_nodes.left.clone(),
            reload_again: false,
        }
    }

    /// Ends everything except the open connections, after the new daemon has accepted the state.
    pub(super) fn retire(self, new: NewDaemon, reason: Reason) -> Replaced {
        let NewDaemon { mut link, version, config } = new;
        self.upgrades.pause_admin.send_replace(true);
        drop(self.gossip);
        let running = link.receive(clock::now() + PREPARE_TIMEOUT);
        self.proxy.close_listeners();
        self.proxy.set_forwarded(Forwarded::default());
        if let Ok((Message::Running { has_forwarder: false }, _)) = running {
            self.forwarding.stop();
        }
        if let Reason::Replace { changed, by, answer } = reason {
            let changed = changed.unwrap_or_else(|| vec![format!("version {VERSION} to {version}")]);
            let outcome = match running {
                Ok(_) => {
                    Event::ConfigReloaded { config: &config, changed: &changed.join(", "), by: &by }.emit();
                    Ok(Reloaded { config, changed, ..Reloaded::default() })
                }
                Err(error) => Err(Failure::new(
                    format!("the new daemon has failed after it took over: {error}"),
                    "see `chinthe status` and the log",
                )
                .into()),
            };
            // Fails if the client has closed its connection.
            let _ = answer.map(|answer| answer.send(outcome));
        }
        Replaced {
            link,
            pools: pools(&self.core, &self.config),
            services: self.config.services,
            guard: self.guard.into_guard(),
        }
    }
}

/// The new daemon.
impl Driver {
    /// Waits for the state of the old daemon, and continues its work. Fails if the old daemon continues itself.
    pub(super) fn take_over(&mut self, prepared: Prepared) -> io::Result<()> {
        let Prepared { mut link, listeners, mut sockets, files } = prepared;
        link.send(&Message::Ready { version: VERSION.into(), config: self.digest.clone() })?;
        let state: State = link.accept_state(clock::now() + PREPARE_TIMEOUT * 2)?;
        self.launcher.take_over()?;
        if let Some(socket) = sockets.take(&Purpose::SpareOwner(Role::Guard)) {
            self.guard.spare_owner = Some(SpareOwner(socket));
        }
        self.launcher.kill(Role::Guard)?;
        self.restore(&state, clock::now());
        self.supervise_guard(clock::now());

        for (_, listener) in listeners.iter().flatten() {
            // This also changes the length of an inherited queue.
            if listener.r#type().ok() == Some(Type::STREAM)
                && let Err(error) = listener.listen(self.config.proxy.backlog.into())
            {
                tracing::error!(%error, "a proxy worker can't listen");
            }
        }
        let listeners = Listeners { opened: listeners, closed: Vec::new() };
        self.proxy.replan(Plan::new(&self.config.services), pools(&self.core, &self.config), listeners);
        let has_forwarder = self.forwarding.status().is_some();
        if has_forwarder {
            // Its rules stay until the new forwarder replaces them.
            self.forwarding.spare_owner = sockets.take(&Purpose::SpareOwner(Role::Forwarder)).map(SpareOwner);
            self.launcher.kill(Role::Forwarder)?;
            self.read_forwarder();
        }
        self.launcher.upgrade()?;
        self.launcher.keep_files(files);
        Event::NodeUpgraded { node: &self.identity.name, from: &state.version, to: VERSION }.emit();
        self.status.mark_changed();
        self.publish_status();
        self.upgrades.pause_admin.send_replace(false);
        // Fails if the old daemon was killed.
        let _ = link.send(&Message::Running { has_forwarder });
        self.upgrades.old_daemons.add(link);
        while let Some(socket) = sockets.take(&Purpose::OldDaemon) {
            self.upgrades.old_daemons.add(Link::new(socket));
        }
        if state.reload_again {
            request_reload();
        }
        Ok(())
    }

    fn restore(&mut self, state: &State, now: Time) {
        let senders = state.members.iter().map(|member| (MemberId(member.id), member.address));
        self.peers.restore(&state.envelopes, senders.collect(), now);
        let members = state.members.iter().filter_map(|member| {
            let input = Input::Received {
                from: MemberId(member.id),
                address: member.address,
                incarnation: Incarnation(member.incarnation),
                message: message::decode(&member.advertisement).ok()?,
            };
            Some((input, Time::from_nanos(member.seen_at)))
        });
        let overrides = state.overrides.iter().filter_map(|(text, expires_at)| {
            let (target, entry) =
                gossip_keys::parse_override(text, Clocks { wall: 0, now, ahead: &BTreeMap::new() })?;
            let entry = Override { expires_at: expires_at.map(Time::from_nanos), ..entry };
            Some((Input::Override { target, entry }, now))
        });
        self.core.restore(&state.core, members.chain(overrides).collect(), now);
        self.started_at = Time::from_nanos(state.started_at);
        self.expected_nodes.left.clone_from(&state.left);
        for (vip, cause) in &state.failed_notify {
            self.repeat_inherited_notify(VipId(*vip), cause, now);
        }
        for (vip, since) in &state.changed_at {
            self.failovers.restore(VipId(*vip), *since, self.core.holder(VipId(*vip), now));
        }
        self.guard.restore(&state.places, state.fence_missing.clone(), &self.core);
        for (vip, since) in
            state.draining_since.iter().map(|(vip, since)| (VipId(*vip), Time::from_nanos(*since)))
        {
            if self.core.vip(vip).is_some() {
                self.draining.begin(vip, self.addresses_of(vip), since);
                self.guard.release(vip, true);
            }
        }
    }

    /// Lets status and metrics include the connections of the kernel and of old daemons.
    pub(super) fn count_other_connections(&self) {
        self.proxy.set_forwarded(self.upgrades.old_daemons.add_connections(self.forwarding.counts()));
    }
}

fn request_reload() {
    // A process can always send itself a signal.
    let _ = kill_process(getpid(), Signal::HUP);
}
