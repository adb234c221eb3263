//! The first part of a configuration reload: reading and checking the files, up to the point at
//! which the control loop applies them.
//!
//! This runs on the background thread, because reading the files and opening listeners wait for the
//! launcher.

use std::cell::RefCell;
use std::sync::Arc;

use tokio::sync::{Mutex, oneshot};
use tokio::task::spawn_blocking;

use crate::background::advice::{Advisers, ask_for_advice};
use crate::background::exchange::{ReloadExchange, daemon_unavailable_error};
use crate::background::inbox::{DriverNotification, InboxSender};
use crate::background::preparation::{ReloadMethod, RunningNode, RunningNodeReply};
use crate::cluster::reload_messages::{ReloadStepAnswer, ReloadStepRequest};
use crate::reload::find_clients;
use crate::setup::errors::launcher_config_read_error;
use crate::setup::validation::ValidatedConfig;
use crate::upgrade::{FileVerdict, NewDaemonReason, Requester};
use chinthe_config::{self as config, ErrorReport, Failure};
use chinthe_privileged::launcher::Launcher;
use chinthe_privileged::launcher::files::{ConfigFiles, FilesDigest};
use chinthe_reload::{Forecast, judge_forecasts};
use chinthe_report::admin::{ReloadResult, Reloaded};

/// Whether a reload tries out the new and changed health checks before it applies the
/// configuration.
#[derive(Clone, Copy)]
pub(crate) enum HealthCheckTrialMode {
    /// With `force`, each finding is only a warning.
    Run { force: bool },
    /// Don't run the health checks, because the first step of `reload --cluster` has already run
    /// them.
    Skip,
}

/// A stored refusal of a configuration, whose cause is too costly to test periodically: a health
/// check has failed in the trial, or a new daemon could not start with it.
#[derive(Clone)]
struct ConfigRefusal {
    /// The digest of the refused configuration.
    digest: String,
    error: String,
}

/// The result of validating new configuration files against this host and trying to open their
/// listeners. No health checks have run for it.
struct HostTrial {
    running: RunningNode,
    valid: ValidatedConfig,
    needs_new_daemon: bool,
}

/// Reads and checks the configuration files for a reload, and passes the result to the control
/// loop.
pub(crate) struct ConfigReloader {
    launcher: Arc<Launcher>,
    pub(super) inbox: InboxSender,
    /// Allows one reload at a time. The result of a check is valid only for the configuration that
    /// was running during the check.
    turn: Mutex<()>,
    refusal: RefCell<Option<ConfigRefusal>>,
}

impl ConfigReloader {
    pub(crate) fn new(launcher: Arc<Launcher>, inbox: InboxSender) -> Self {
        Self {
            launcher,
            inbox,
            turn: Mutex::new(()),
            refusal: RefCell::new(None),
        }
    }

    pub(crate) async fn read_files(&self) -> Result<ConfigFiles, ErrorReport> {
        let launcher = Arc::clone(&self.launcher);
        let read = spawn_blocking(move || launcher.read_config_files())
            .await
            .map_err(|_| daemon_unavailable_error())?;
        read.map_err(|error| launcher_config_read_error(&error).into())
    }

    /// Checks the configuration files of a reload, and passes the result to the control loop, which
    /// applies them or reports why they are refused.
    pub(crate) async fn check_and_submit_files(
        &self,
        files: Result<ConfigFiles, ErrorReport>,
        checks: HealthCheckTrialMode,
        mut requester: Requester,
    ) {
        let _turn = self.turn.lock().await;
        let is_signal = requester.answer.is_none();
        let Some(current) = self.fetch_running_node(is_signal).await else {
            return;
        };
        let tried = async {
            let (valid, running) = validate(files?, current?).await?;
            valid.log_warnings();
            let mut warnings: Vec<_> = valid.lints.iter().map(config::Lint::with_line).collect();
            match checks {
                HealthCheckTrialMode::Run { force } if valid.node.config != running.node.config => {
                    let (running, valid, own) = self.forecast(running, valid).await?;
                    warnings.extend(self.judge(&running, &valid, &own, force).await?);
                    Ok((valid, warnings))
                }
                _ => Ok((valid, warnings)),
            }
        };
        let tried = tried.await;
        // The checks can take seconds, in which listeners and voters can change.
        let Some(current) = self.fetch_running_node(is_signal).await else {
            return;
        };
        let checked = match tried {
            Ok((valid, warnings)) => {
                requester.answer = requester
                    .answer
                    .map(|answer| wrap_sender_to_add_warnings(answer, warnings));
                let launcher = Arc::clone(&self.launcher);
                run_blocking(move || current?.prepare_reload(valid, &launcher, false)).await
            }
            Err(refused) => Err(refused),
        };
        self.inbox
            .send(DriverNotification::Reload(checked.map(Box::new), requester));
    }

    /// Starts a new daemon with the installed binary. If a reload would refuse the files, that
    /// daemon gets the running configuration; with the same binary, none starts.
    pub(crate) async fn check_files_and_upgrade(&self, mut requester: Requester) {
        let (file, tried) = self.judge_files_for_upgrade().await;
        let launcher = Arc::clone(&self.launcher);
        let is_new = run_blocking(move || Ok(launcher.has_new_binary_installed())).await;
        let warnings = match tried {
            Ok(warnings) => warnings,
            Err(refused) if is_new == Ok(true) => vec![Failure::new(
                format!(
                    "the new binary has started with the running configuration, because the file is refused: {}",
                    refused.first_message()
                ),
                "`chinthe reload` shows all reasons, and applies the file once it is corrected",
            )],
            Err(refused) => {
                let refusal = DriverNotification::Reload(Err(refused), requester);
                return self.inbox.send(refusal);
            }
        };
        requester.answer = requester
            .answer
            .map(|answer| wrap_sender_to_add_warnings(answer, warnings));
        let reason = NewDaemonReason::Replace {
            changed: None,
            file,
            requester,
        };
        self.inbox.send(DriverNotification::StartNewDaemon(reason));
    }

    /// The verdict on the files on disk, with their warnings or errors.
    async fn judge_files_for_upgrade(&self) -> (FileVerdict, Result<Vec<Failure>, ErrorReport>) {
        let (Some(Ok(_)), Ok(files)) = (
            self.fetch_running_node(false).await,
            self.read_files().await,
        ) else {
            // The control loop reports why no new daemon can start.
            return (FileVerdict::Untried, Ok(Vec::new()));
        };
        let launcher = Arc::clone(&self.launcher);
        let applied = run_blocking(move || Ok(launcher.last_applied_config_files())).await;
        if matches!(applied, Ok(Ok(Some(applied))) if applied == files) {
            return (FileVerdict::Accepted, Ok(Vec::new()));
        }
        match self.dry_run_reload(files, false).await {
            Err(error) => (FileVerdict::Invalid(excerpt(&error)), Err(error)),
            Ok((running, valid, _)) if valid.node.config == running.node.config => {
                (FileVerdict::Accepted, Ok(Vec::new()))
            }
            Ok((running, valid, own)) => match self.judge(&running, &valid, &own, false).await {
                Err(error) => (FileVerdict::Refused(excerpt(&error)), Err(error)),
                warnings => (FileVerdict::Accepted, warnings),
            },
        }
    }

    /// Gives the verdict on a file that only this node is to apply, by its `own` forecast and the
    /// advice of the other nodes. Returns the warnings, which it also logs.
    async fn judge(
        &self,
        running: &RunningNode,
        valid: &ValidatedConfig,
        own: &Forecast,
        force: bool,
    ) -> Result<Vec<Failure>, ErrorReport> {
        let mut forecasts = vec![(running.baseline.node.as_str(), own)];
        // The other nodes are no replacement for this one, so they can only add reasons to refuse.
        let warnings = judge_forecasts(&forecasts, force)?;
        if !force {
            let exchange = ReloadExchange(&self.inbox);
            let advice =
                ask_for_advice(exchange, Advisers::AllOthers(own), &valid.node, running).await?;
            forecasts.extend(advice.iter().map(|(name, theirs)| (name.as_str(), theirs)));
            judge_forecasts(&forecasts, force)?;
        }
        for warning in &warnings {
            tracing::warn!("{warning}");
        }
        Ok(warnings)
    }

    /// What the files on disk would do to the clients of the nodes that a reload of the cluster
    /// leaves out. Empty if the files are invalid.
    pub(crate) async fn find_cutoffs_on(&self, nodes: &[String]) -> Vec<(String, Forecast)> {
        let ask = async {
            let (valid, running) = self.validate_files_on_disk().await?;
            let exchange = ReloadExchange(&self.inbox);
            ask_for_advice(exchange, Advisers::LeftOut(nodes), &valid.node, &running).await
        };
        ask.await.unwrap_or_default()
    }

    /// Answers the question of a node that is about to reload. This doesn't wait for its turn,
    /// because a reload of this node may be waiting for the answer of that one.
    pub(crate) async fn give_advice(&self, request: ReloadStepRequest) -> ReloadStepAnswer {
        let mut answer = ReloadStepAnswer {
            outcome: Err("it has not tried its file".into()),
            admin_listeners: None,
            secret_ids: Vec::new(),
            forecast: Forecast::default(),
            clients: None,
            request,
        };
        let Some(question) = answer.request.question.take() else {
            return answer;
        };
        if let Ok(baseline) = self.inbox.send_request(DriverNotification::Baseline).await {
            let find = move || Ok(find_clients(&question.removals, &baseline));
            answer.clients = run_blocking(find).await.ok();
        }
        if question.wants_forecast
            && let Ok((valid, running)) = self.validate_files_on_disk().await
            && valid.node.config != running.node.config
            && let Ok((_, valid, forecast)) = self.forecast(running, valid).await
        {
            answer.outcome = Ok(valid.node.digest);
            answer.forecast = forecast;
        }
        answer
    }

    /// Tries a reload with `files` without applying it. Returns the running node, the validated
    /// configuration, and the forecast for it. With `is_tried`, `chinthe apply` has
    /// already run the health checks, so they are skipped and the forecast is empty.
    pub(crate) async fn dry_run_reload(
        &self,
        files: ConfigFiles,
        is_tried: bool,
    ) -> Result<(RunningNode, ValidatedConfig, Forecast), ErrorReport> {
        let _turn = self.turn.lock().await;
        self.refusal.take();
        let running = self
            .fetch_running_node(false)
            .await
            .ok_or_else(daemon_unavailable_error)??;
        let HostTrial {
            running,
            mut valid,
            needs_new_daemon,
        } = self.try_files_on_host(files, running).await?;
        if needs_new_daemon {
            let result = self.inbox.send_request(|answer| {
                DriverNotification::StartNewDaemon(NewDaemonReason::Trial(answer))
            });
            let result = result.await.map_err(|_| daemon_unavailable_error())?;
            valid.node.digest =
                result.inspect_err(|error| self.store_refusal(&valid.node.digest, error))?;
        }
        if is_tried {
            return Ok((running, valid, Forecast::default()));
        }
        self.forecast(running, valid).await
    }

    /// Runs the trial of `valid`, and returns both arguments with its forecast.
    async fn forecast(
        &self,
        running: RunningNode,
        valid: ValidatedConfig,
    ) -> Result<(RunningNode, ValidatedConfig, Forecast), ErrorReport> {
        let launcher = Arc::clone(&self.launcher);
        run_blocking(move || {
            let forecast = running.forecast_reload(&valid, &launcher)?;
            Ok((running, valid, forecast))
        })
        .await
    }

    async fn validate_files_on_disk(&self) -> Result<(ValidatedConfig, RunningNode), ErrorReport> {
        let files = self.read_files().await?;
        let running = self.fetch_running_node(false).await;
        validate(files, running.ok_or_else(daemon_unavailable_error)??).await
    }

    /// The digest of the configuration on disk; `None` if it is invalid.
    pub(crate) async fn digest_of_config_on_disk(&self) -> Option<String> {
        let (valid, _) = self.validate_files_on_disk().await.ok()?;
        Some(valid.node.digest)
    }

    /// Stores that the configuration with this `digest` was refused with `error`. Files with this
    /// digest are reported as invalid until the next dry run of a reload.
    pub(crate) fn store_refusal(&self, digest: &str, error: &ErrorReport) {
        self.refusal.replace(Some(ConfigRefusal {
            digest: digest.to_owned(),
            error: error.first_message().to_owned(),
        }));
    }

    /// Checks the configuration files on disk again, and reports to the control loop whether they
    /// are still refused. Returns true if they are known to be valid.
    pub(crate) async fn recheck_refused_files(&self) -> bool {
        let _turn = self.turn.lock().await;
        let Some(Ok(running)) = self.fetch_running_node(false).await else {
            return false;
        };
        let tried = async {
            self.try_files_on_host(self.read_files().await?, running)
                .await
        };
        let error = match tried.await {
            Ok(HostTrial { running, valid, .. }) => {
                let is_pending = |refusal: &ConfigRefusal| {
                    refusal.digest == valid.node.digest && refusal.digest != running.node.digest
                };
                self.refusal
                    .borrow()
                    .clone()
                    .filter(is_pending)
                    .map(|refusal| refusal.error)
            }
            Err(refused) => Some(refused.first_message().to_owned()),
        };
        let is_valid = error.is_none();
        self.inbox.send(DriverNotification::InvalidFiles(error));
        is_valid
    }

    /// After a crash the daemon restarts with the last working files, whose digest is `restored`.
    /// If the files on disk differ from them, this reports a refused reload, so that the operator
    /// sees that they are not in force.
    pub(crate) async fn report_unapplied_files(&self, restored: FilesDigest) {
        let _turn = self.turn.lock().await;
        let Some(files) = self
            .read_files()
            .await
            .ok()
            .filter(|files| files.digest() != restored)
        else {
            return;
        };
        let Some(Ok(running)) = self.fetch_running_node(false).await else {
            return;
        };
        let refused = self.try_files_on_host(files, running).await.err().unwrap_or_else(|| {
            let message = "the files differ from those of the last reload, and the restart after a crash has not applied them";
            Failure::new(message, "`chinthe reload` applies them").into()
        });
        self.inbox.send(DriverNotification::Reload(
            Err(refused),
            Requester {
                by: "restart".into(),
                answer: None,
            },
        ));
    }

    /// Asks the control loop for the state of the running node. `None` if the loop's inbox is full,
    /// or if the loop postpones a reload by SIGHUP (`is_signal`) because a new daemon is starting.
    async fn fetch_running_node(&self, is_signal: bool) -> Option<RunningNodeReply> {
        self.inbox
            .send_request(|answer| DriverNotification::BeginReload { is_signal, answer })
            .await
            .ok()
    }

    /// Validates `files` against this host, and tests whether their new listeners can be opened.
    /// Runs no health checks, and applies nothing.
    async fn try_files_on_host(
        &self,
        files: ConfigFiles,
        running: RunningNode,
    ) -> Result<HostTrial, ErrorReport> {
        let launcher = Arc::clone(&self.launcher);
        run_blocking(move || {
            let checked =
                running.prepare_reload(running.validate_files(&files)?, &launcher, true)?;
            Ok(HostTrial {
                running,
                valid: checked.valid,
                needs_new_daemon: matches!(checked.method, ReloadMethod::NewDaemon),
            })
        })
        .await
    }
}

/// The start of the first error, which fits into a message to a new daemon.
fn excerpt(error: &ErrorReport) -> String {
    error.first_message().chars().take(1000).collect()
}

async fn validate(
    files: ConfigFiles,
    running: RunningNode,
) -> Result<(ValidatedConfig, RunningNode), ErrorReport> {
    run_blocking(move || Ok((running.validate_files(&files)?, running))).await
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ErrorReport> + Send + 'static,
) -> Result<T, ErrorReport> {
    spawn_blocking(work)
        .await
        .map_err(|_| daemon_unavailable_error())?
}

/// Wraps the reply channel `answer` of a reload: the returned sender adds `warnings` to a
/// successful result, and passes the result on to `answer`.
fn wrap_sender_to_add_warnings(
    answer: oneshot::Sender<ReloadResult>,
    warnings: Vec<Failure>,
) -> oneshot::Sender<ReloadResult> {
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
