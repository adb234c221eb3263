//! The reload of a running node, up to the point at which the driver applies it.
//!
//! This runs on the background thread, because reading the files and opening listeners wait for the launcher.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::{Mutex, oneshot};
use tokio::task::spawn_blocking;

use crate::background::inbox::{InboxSender, Notification};
use crate::setup::node_port;
use crate::setup::validation::{Before, Running, Valid, validate};
use crate::start;
use chinthe_config::{self as config, Config, ErrorReport, Failure, Identity};
use chinthe_core::ServiceId;
use chinthe_privileged::launcher::Launcher;
use chinthe_privileged::launcher::files::{Files, FilesDigest};
use chinthe_proxy::Listeners;
use chinthe_report::admin::ReloadResult;

/// A configuration that the running node can apply.
#[derive(Debug)]
pub(crate) struct Checked {
    pub(crate) valid: Valid,
    /// What has changed, for the operator.
    pub(crate) changed: Vec<String>,
    pub(crate) method: Method,
}

/// How a running node applies a configuration.
#[derive(Debug)]
pub(crate) enum Method {
    InPlace(Listeners),
    /// A new daemon has to replace this one.
    NewDaemon,
}

/// The running configuration and the node's identity, or why they can't change now.
pub(crate) type Current = Result<(Config, Identity), ErrorReport>;

/// Checks files, and passes the result to the driver.
pub(crate) struct Reloads {
    launcher: Arc<Launcher>,
    inbox: InboxSender,
    /// Locked during a check, whose result is valid only for the configuration that runs meanwhile.
    turn: Mutex<()>,
}

impl Reloads {
    pub(crate) fn new(launcher: Arc<Launcher>, inbox: InboxSender) -> Self {
        Self { launcher, inbox, turn: Mutex::new(()) }
    }

    pub(crate) async fn read(&self) -> Result<Files, ErrorReport> {
        let launcher = Arc::clone(&self.launcher);
        let read = spawn_blocking(move || launcher.read_files()).await.map_err(|_| no_answer())?;
        read.map_err(|error| start::launcher_error(&error).into())
    }

    /// Lets the driver apply the files, or report why they are refused. A signal has no `answer`.
    pub(crate) async fn apply(
        &self,
        files: Result<Files, ErrorReport>,
        by: String,
        answer: Option<oneshot::Sender<ReloadResult>>,
    ) {
        let _turn = self.turn.lock().await;
        let Some(current) = self.current(answer.is_none()).await else { return };
        let checked = match files {
            Ok(files) => self.check(files, current, false).await,
            Err(refused) => Err(refused),
        };
        self.inbox.send(Notification::Reload { checked, by, answer });
    }

    /// Makes all checks of a reload, and changes nothing. Returns the configuration and its digest.
    pub(crate) async fn try_out(&self, files: Files) -> Result<(Config, String), ErrorReport> {
        let _turn = self.turn.lock().await;
        let current = self.current(false).await.ok_or_else(no_answer)?;
        let Checked { valid, method, .. } = *self.check(files, current, true).await?;
        let digest = match method {
            Method::InPlace(_) => config::hex(&valid.digest)[..16].to_owned(),
            Method::NewDaemon => {
                let (answer, result) = oneshot::channel();
                self.inbox.send(Notification::TryNewDaemon(answer));
                result.await.map_err(|_| no_answer())??
            }
        };
        Ok((valid.config, digest))
    }

    /// Reports a refused reload if the disk has other files than those that were `restored` after a crash.
    pub(crate) async fn report_other_files(&self, restored: FilesDigest) {
        let _turn = self.turn.lock().await;
        let Some(files) = self.read().await.ok().filter(|files| files.digest() != restored) else { return };
        let Some(current @ Ok(_)) = self.current(false).await else { return };
        let refused = self.check(files, current, true).await.err().unwrap_or_else(|| {
            let message = "the files differ from those of the last reload, and the restart after a crash has not applied them";
            Failure::new(message, "`chinthe reload` applies them").into()
        });
        self.inbox.send(Notification::Reload { checked: Err(refused), by: "restart".into(), answer: None });
    }

    /// `None` if the driver is overloaded, or repeats the signal later.
    async fn current(&self, is_signal: bool) -> Option<Current> {
        let (answer, current) = oneshot::channel();
        self.inbox.send(Notification::BeginReload { is_signal, answer });
        current.await.ok()
    }

    async fn check(
        &self,
        files: Files,
        current: Current,
        is_trial: bool,
    ) -> Result<Box<Checked>, ErrorReport> {
        let ((current, identity), launcher) = (current?, Arc::clone(&self.launcher));
        let check = move || {
            let running = Running::new(&current, &identity.name);
            // A change of the node's entry in `cluster.nodes` needs a new daemon, which identifies the node again.
            let valid = validate(&files, |_| Ok(identity), Before::Running(&running))?;
            valid.log_warnings();
            Ok(Box::new(prepare(&current, &running, valid, &launcher, is_trial)?))
        };
        spawn_blocking(check).await.map_err(|_| no_answer())?
    }
}

pub(crate) fn no_answer() -> ErrorReport {
    let hint = "`chinthe status` shows the configuration of each node";
    Failure::new("the daemon is stopping or overloaded", hint).into()
}

/// Decides how the node applies a configuration, and opens the new listeners. Those of a trial are not for use.
fn prepare(
    current: &Config,
    running: &Running,
    valid: Valid,
    launcher: &Launcher,
    is_trial: bool,
) -> Result<Checked, Failure> {
    let Valid { config, identity, .. } = &valid;
    let difference = config::difference(current, config, identity);
    if !difference.needs_restart.is_empty() {
        let options = difference.needs_restart.iter().map(|option| option.replace('`', ""));
        let changed = options.chain(difference.changed).collect();
        return Ok(Checked { valid, changed, method: Method::NewDaemon });
    }
    node_port::check_is_free(&current.admin, &config.admin, identity.address)?;
    let method = match start::open_new_listeners(current, running, config, launcher, is_trial) {
        // Only sockets of one user can share a port. A new daemon opens them before it changes its user, as this one has.
        Err(_) if is_port_taken_over(current, config) => Method::NewDaemon,
        opened => Method::InPlace(Listeners { opened: opened?, closed: listeners_only_in(current, config) }),
    };
    Ok(Checked { valid, changed: difference.changed, method })
}

/// Whether the port of a closed listener stays in use, for example at one address instead of all.
fn is_port_taken_over(before: &Config, after: &Config) -> bool {
    let ports: BTreeSet<u16> =
        after.services.iter().flat_map(config::Service::listeners).map(SocketAddr::port).collect();
    listeners_only_in(before, after).iter().any(|(_, address)| ports.contains(&address.port()))
}

/// The addresses on which services listen with the first configuration, but not with the second.
fn listeners_only_in(before: &Config, after: &Config) -> Vec<(ServiceId, SocketAddr)> {
    let mut closed = Vec::new();
    for service in &before.services {
        let after = after.services.iter().find(|after| after.name == service.name);
        for address in service.listeners() {
            if after.is_none_or(|after| !after.has_listener(service.transport, address)) {
                closed.push((service.id, *address));
            }
        }
    }
    closed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::start::example;

    fn check(current: &Config, config: Config, identity: Identity) -> Result<Checked, Failure> {
        let running = Running::new(current, &identity.name);
        let valid = Valid {
            config,
            digest: [0; 32],
            files: [0; 32],
            lints: Vec::new(),
            identity,
            secrets: Vec::new(),
            token: None,
            certificate: None,
            interfaces: Vec::new(),
        };
        prepare(current, &running, valid, &Launcher::missing(), false)
    }

    #[test]
    fn a_reload_finds_closed_listeners() {
        let two_listeners = config::example().replace("[\"0.0.0.0:80\"]", "[\"0.0.0.0:80\", \"0.0.0.0:81\"]");
        let (before, identity, _) = example::started(&two_listeners);
        let (after, ..) = example::started(&config::example());
        let Ok(Checked { method: Method::InPlace(listeners), .. }) = check(&before, after, identity) else {
            panic!("it is not applied in place")
        };
        let service = before.services[0].id;
        assert_eq!(listeners.closed, [(service, "0.0.0.0:81".parse().expect("an address"))]);
        assert!(listeners.opened.iter().all(Vec::is_empty));
    }

    #[test]
    fn another_name_of_the_cluster_needs_a_new_daemon() {
        let (before, identity, _) = example::started(&config::example());
        let (after, ..) =
            example::started(&config::example().replacen("name = \"myweb\"", "name = \"other\"", 1));
        let checked = check(&before, after, identity);
        assert!(
            matches!(checked, Ok(Checked { method: Method::NewDaemon, changed, .. }) if changed == ["cluster.name"])
        );
    }
}
