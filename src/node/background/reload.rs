//! The reload of a running node, up to the point at which the driver applies it.
//!
//! This runs on the background thread, because reading the files and opening listeners wait for the
//! launcher.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::{Mutex, oneshot};
use tokio::task::spawn_blocking;

use crate::background::inbox::{InboxSender, Notification};
use crate::setup::Node;
use crate::setup::errors::launcher_error;
use crate::setup::listeners::{self, Listener, Opened};
use crate::setup::validation::{Before, Running, Valid, validate};
use crate::setup::voters::RunningVoters;
use crate::upgrade::{Requester, StartReason, check_node_port_is_free};
use chinthe_config::{self as config, Config, ErrorReport, Failure, Lint, Secret};
use chinthe_privileged::launcher::Launcher;
use chinthe_privileged::launcher::files::{Files, FilesDigest};
use chinthe_report::admin::{ReloadResult, Reloaded};

/// A configuration that the running node can apply.
#[derive(Debug)]
pub(crate) struct Checked {
    pub(crate) valid: Valid,
    /// What has changed, for the operator.
    pub(crate) changed: Vec<String>,
    pub(crate) method: Method,
}

/// How a running node applies a new configuration: in this daemon, with the listeners that were
/// opened for it, or by starting a new daemon.
#[derive(Debug)]
pub(crate) enum Method {
    InPlace(Opened),
    /// A new daemon has to replace this one.
    NewDaemon,
}

/// The running node with its listeners and voters, or why its configuration can't change now.
pub(crate) type Current = Result<(Node, BTreeSet<Listener>, Option<RunningVoters>), ErrorReport>;

/// Reads and checks the configuration files for a reload, and passes the result to the driver.
pub(crate) struct Reloads {
    launcher: Arc<Launcher>,
    pub(super) inbox: InboxSender,
    /// Allows one reload at a time. The result of a check is valid only for the configuration that
    /// was running during the check.
    turn: Mutex<()>,
}

impl Reloads {
    pub(crate) fn new(launcher: Arc<Launcher>, inbox: InboxSender) -> Self {
        Self {
            launcher,
            inbox,
            turn: Mutex::new(()),
        }
    }

    pub(crate) async fn read(&self) -> Result<Files, ErrorReport> {
        let launcher = Arc::clone(&self.launcher);
        let read = spawn_blocking(move || launcher.read_files())
            .await
            .map_err(|_| no_answer())?;
        read.map_err(|error| launcher_error(&error).into())
    }

    /// Checks the files, and passes the result to the driver, which applies them or reports why
    /// they are refused.
    pub(crate) async fn apply(&self, files: Result<Files, ErrorReport>, mut requester: Requester) {
        let _turn = self.turn.lock().await;
        let Some(current) = self.current(requester.answer.is_none()).await else {
            return;
        };
        let checked = match files {
            Ok(files) => self.check(files, current, false).await,
            Err(refused) => Err(refused),
        };
        if let Ok(checked) = &checked {
            requester.answer = requester
                .answer
                .map(|answer| with_warnings(answer, &checked.valid.lints));
        }
        self.inbox.send(Notification::Reload(checked, requester));
    }

    /// A dry run: makes all checks of a reload, and changes nothing. Returns the configuration, its
    /// digest and the secrets.
    pub(crate) async fn try_out(
        &self,
        files: Files,
    ) -> Result<(Config, String, Vec<Secret>), ErrorReport> {
        let _turn = self.turn.lock().await;
        let current = self.current(false).await.ok_or_else(no_answer)?;
        let Checked { valid, method, .. } = *self.check(files, current, true).await?;
        let digest = match method {
            Method::InPlace(_) => valid.node.digest,
            Method::NewDaemon => {
                let result = self
                    .inbox
                    .ask(|answer| Notification::StartNewDaemon(StartReason::Trial(answer)));
                result.await.map_err(|_| no_answer())??
            }
        };
        Ok((
            Arc::unwrap_or_clone(valid.node.config),
            digest,
            valid.secrets,
        ))
    }

    /// Reports to the driver whether the next start would refuse the files on disk. Returns true if
    /// they are known to be valid.
    pub(crate) async fn report_validity(&self) -> bool {
        let _turn = self.turn.lock().await;
        let Some(Ok((node, in_use, _))) = self.current(false).await else {
            return false;
        };
        let files = self.read().await;
        let check = move || -> Result<Valid, ErrorReport> {
            let running = Running::new(&node, in_use.iter().map(Listener::port).collect(), None);
            Ok(validate(
                &files?,
                |_| Ok(node.identity),
                Before::Running(&running),
            )?)
        };
        let error = spawn_blocking(check).await.ok().and_then(Result::err);
        self.inbox.send(Notification::InvalidFiles(
            error.as_ref().map(|error| error.first_message().to_owned()),
        ));
        error.is_none()
    }

    /// After a crash the daemon restarts with the last working files, whose digest is `restored`.
    /// If the files on disk differ from them, this reports a refused reload, so that the operator
    /// sees that they are not in force.
    pub(crate) async fn report_other_files(&self, restored: FilesDigest) {
        let _turn = self.turn.lock().await;
        let Some(files) = self
            .read()
            .await
            .ok()
            .filter(|files| files.digest() != restored)
        else {
            return;
        };
        let Some(current @ Ok(_)) = self.current(false).await else {
            return;
        };
        let refused = self.check(files, current, true).await.err().unwrap_or_else(|| {
            let message = "the files differ from those of the last reload, and the restart after a crash has not applied them";
            Failure::new(message, "`chinthe reload` applies them").into()
        });
        self.inbox.send(Notification::Reload(
            Err(refused),
            Requester {
                by: "restart".into(),
                answer: None,
            },
        ));
    }

    /// Asks the driver for the running configuration. `None` if the driver's inbox is full, or if
    /// the driver postpones a SIGHUP because a new daemon is starting.
    async fn current(&self, is_signal: bool) -> Option<Current> {
        self.inbox
            .ask(|answer| Notification::BeginReload { is_signal, answer })
            .await
            .ok()
    }

    async fn check(
        &self,
        files: Files,
        current: Current,
        is_trial: bool,
    ) -> Result<Box<Checked>, ErrorReport> {
        let (node, in_use, voters) = current?;
        let launcher = Arc::clone(&self.launcher);
        let check = move || {
            let ports = in_use.iter().map(Listener::port).collect();
            let running = Running::new(&node, ports, voters);
            // Keep the running identity. If the node's entry in `cluster.nodes` has changed, the
            // reload starts a new daemon, which identifies the node again.
            let valid = validate(&files, |_| Ok(node.identity), Before::Running(&running))?;
            valid.log_warnings();
            Ok(Box::new(prepare(
                &node.config,
                &in_use,
                &running,
                valid,
                &launcher,
                is_trial,
            )?))
        };
        spawn_blocking(check).await.map_err(|_| no_answer())?
    }
}

/// Returns a sender that adds the warnings of the new file to a result, and sends it to `answer`.
fn with_warnings(
    answer: oneshot::Sender<ReloadResult>,
    lints: &[Lint],
) -> oneshot::Sender<ReloadResult> {
    let describe = |lint: &Lint| Failure {
        message: format!("line {}: {}", lint.line, lint.message),
        hint: lint.hint.clone(),
    };
    let warnings = lints.iter().map(describe).collect();
    let (sender, result) = oneshot::channel::<ReloadResult>();
    tokio::spawn(async move {
        if let Ok(result) = result.await {
            let _ = answer.send(result.map(|reloaded| Reloaded {
                warnings,
                ..reloaded
            }));
        }
    });
    sender
}

pub(crate) fn no_answer() -> ErrorReport {
    let hint = "`chinthe status` shows the configuration of each node";
    Failure::new("the daemon is stopping or overloaded", hint).into()
}

/// Decides whether a reload needs a new daemon. If not, opens the listeners that are not `in_use`
/// yet. With `is_trial` the new listeners accept no clients.
fn prepare(
    current: &Config,
    in_use: &BTreeSet<Listener>,
    running: &Running,
    valid: Valid,
    launcher: &Launcher,
    is_trial: bool,
) -> Result<Checked, Failure> {
    let Node {
        config, identity, ..
    } = &valid.node;
    let difference = config::difference(current, config, identity);
    if !difference.needs_restart.is_empty() {
        let options = difference
            .needs_restart
            .iter()
            .map(|option| option.replace('`', ""));
        let changed = options.chain(difference.changed).collect();
        return Ok(Checked {
            valid,
            changed,
            method: Method::NewDaemon,
        });
    }
    check_node_port_is_free(&current.admin, &config.admin, identity.address)?;
    let configured: BTreeSet<Listener> = listeners::configured(config).collect();
    let new = configured
        .difference(in_use)
        .filter(|new| !(is_trial && running.loses_datagrams_to(**new)));
    // Whether a listener that the reload closes has a successor on the same port, for example
    // because a service now listens at one address instead of all.
    let keeps_port = |closed: &Listener| {
        configured
            .iter()
            .any(|other| other.address.port() == closed.address.port())
    };
    let method = match new
        .map(|new| Ok((*new, new.open(&config.proxy, launcher, !is_trial)?)))
        .collect::<Result<_, Failure>>()
    {
        // The old listener still occupies the port, and only sockets of the same user can share a
        // port. A new daemon can open the successor, because it does so before it changes its user,
        // as this daemon did for the old listener.
        Err(_) if in_use.difference(&configured).any(keeps_port) => Method::NewDaemon,
        opened => Method::InPlace(opened?),
    };
    Ok(Checked {
        valid,
        changed: difference.changed,
        method,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::example;
    use chinthe_config::Identity;

    fn check(current: &Config, config: Config, identity: Identity) -> Result<Checked, Failure> {
        let in_use = listeners::configured(current).collect();
        let valid = Valid {
            node: Node {
                config: config.into(),
                identity,
                digest: String::new(),
            },
            digest: [0; 32],
            files: [0; 32],
            lints: Vec::new(),
            secrets: Vec::new(),
            token: None,
            certificate: None,
            interfaces: Vec::new(),
        };
        prepare(
            current,
            &in_use,
            &Running::default(),
            valid,
            &Launcher::missing(),
            false,
        )
    }

    #[test]
    fn a_reload_that_closes_a_listener_opens_none() {
        let two_listeners =
            config::example().replace("[\"0.0.0.0:80\"]", "[\"0.0.0.0:80\", \"0.0.0.0:81\"]");
        let (before, identity, _) = example::started(&two_listeners);
        let (after, ..) = example::started(&config::example());
        let Ok(Checked {
            method: Method::InPlace(opened),
            ..
        }) = check(&before, after, identity)
        else {
            panic!("it is not applied in place")
        };
        assert!(opened.is_empty());
    }

    #[test]
    fn another_name_of_the_cluster_needs_a_new_daemon() {
        let (before, identity, _) = example::started(&config::example());
        let (after, ..) = example::started(&config::example().replacen(
            "name = \"myweb\"",
            "name = \"other\"",
            1,
        ));
        let checked = check(&before, after, identity);
        assert!(
            matches!(checked, Ok(Checked { method: Method::NewDaemon, changed, .. }) if changed == ["cluster.name"])
        );
    }
}
