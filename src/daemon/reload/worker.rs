//! The work on the configuration files: trying them, and handing them to the control loop. The jobs
//! run one after the other, in their order.

use std::sync::{Arc, Mutex};

use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_blocking;

use super::preparation::{ReloadMethod, RunningNode, RunningNodeReply};
use super::requests::{ControlLoop, LoopRequest, daemon_unavailable_error};
use crate::setup::errors::launcher_config_read_error;
use crate::setup::validation::ValidatedConfig;
use crate::upgrade::{NewDaemonReason, Requester};
use chinthe_config::{ErrorReport, Failure, Lint, Secret, admin_listeners_digest};
use chinthe_privileged::launcher::Launcher;
use chinthe_privileged::launcher::accepted::Refusal;
use chinthe_privileged::launcher::files::{ConfigFiles, FilesDigest};
use chinthe_privileged::launcher::start::short_digest;
use chinthe_reload::{Candidate, Checked, Depth, Forecast, RoutingChange, TrialError};
use chinthe_report::admin::{ReloadResult, Reloaded};
use chinthe_wire::secret_id;

/// How the files of this daemon's start relate to those on disk.
pub(crate) enum StartedWith {
    /// They are the same, or the old daemon of an upgrade has judged those on disk.
    Ordinary,
    /// The daemon has the files with this digest, with which a crashed one ran.
    FilesOfCrashed(FilesDigest),
    /// It has the last accepted file. The one on disk has this refusal, or else mistakes.
    Copy(Option<Refusal>),
    /// It has the file on disk, although a reload has refused it with this error. There was no safe copy.
    RefusedFile(String),
}

/// Files that have passed a trial.
pub(super) struct TriedFiles {
    files: ConfigFiles,
    pub(super) secrets: Vec<Secret>,
    /// Set if the switch follows the trial at once, so that a large file is parsed only once.
    valid: Mutex<Option<ValidatedConfig>>,
}

pub(super) type TrialResult = Result<(Arc<TriedFiles>, Candidate), TrialError>;

/// Takes the result of a reload or an upgrade. After a signal there is none.
pub(super) type Reply = Option<Box<dyn FnOnce(ReloadResult) + Send>>;

pub(super) enum Job {
    Try {
        depth: Depth,
        is_signal: bool,
    },
    Apply {
        files: Arc<TriedFiles>,
        by: String,
        reply: Reply,
    },
}

#[derive(Clone)]
pub(super) struct Worker {
    pub(super) launcher: Arc<Launcher>,
    pub(super) control_loop: ControlLoop,
}

impl Worker {
    pub(super) async fn run(
        &self,
        mut jobs: mpsc::UnboundedReceiver<Job>,
        report_trial: impl Fn(TrialResult),
    ) {
        while let Some(job) = jobs.recv().await {
            match job {
                Job::Try { depth, is_signal } => {
                    report_trial(self.try_files(depth, is_signal).await);
                }
                Job::Apply { files, by, reply } => self.submit(files, by, reply).await,
            }
        }
    }

    async fn try_files(&self, depth: Depth, is_signal: bool) -> TrialResult {
        let running = self.running_node(is_signal).await.and_then(|reply| reply);
        let running = running.map_err(TrialError::Unavailable)?;
        let files = self.read_files().await.map_err(TrialError::Invalid)?;

        let validated = self.run_blocking(move |launcher| {
            let validate = || -> Result<_, ErrorReport> {
                let valid = running.validate_files(&files)?;
                if depth == Depth::Forecast {
                    return Ok((valid, false));
                }
                let prepared = running.prepare_reload(valid, launcher, true)?;
                let needs_new_daemon = matches!(prepared.method, ReloadMethod::NewDaemon);
                Ok((prepared.valid, needs_new_daemon))
            };
            let (valid, needs_new_daemon) = validate().inspect_err(|error| {
                // Only the watch over refused files has this depth, and it repeats its trial.
                if depth != Depth::Listeners {
                    store_refusal(launcher, &files, error.first_message(), false);
                }
            })?;
            Ok((running, files, valid, needs_new_daemon))
        });
        let (running, files, mut valid, needs_new_daemon) =
            validated.await.map_err(TrialError::Invalid)?;

        if needs_new_daemon && depth != Depth::Listeners {
            let start = |answer| LoopRequest::StartNewDaemon(NewDaemonReason::Trial(answer));
            let started = self.control_loop.ask(start).await;
            // The new daemon has read the disk itself, so its digest counts.
            valid.node.digest = started
                .map_err(TrialError::Unavailable)?
                .map_err(|error| TrialError::NoStart(valid.node.digest.clone(), error))?;
        }

        let measured = self.run_blocking(move |launcher| {
            let candidate = measure(running, &valid, depth, launcher)?;
            let tried = TriedFiles {
                files,
                secrets: valid.secrets.clone(),
                valid: Mutex::new((depth == Depth::Forecast).then_some(valid)),
            };
            Ok((Arc::new(tried), candidate))
        });
        measured.await.map_err(TrialError::Invalid)
    }

    /// Opens the new listeners, and passes all to the control loop. It doesn't wait for the result: a
    /// SIGHUP during the start of a new daemon has to reach the control loop, which passes it on.
    async fn submit(&self, tried: Arc<TriedFiles>, by: String, reply: Reply) {
        // Listeners and voters can have changed since the trial.
        let running = match self.running_node(reply.is_none()).await {
            Ok(running) => running,
            Err(error) => return reply.map_or((), |reply| reply(Err(error))),
        };
        let prepared = self.run_blocking(move |launcher| {
            let running = running?;
            let valid = match tried.valid.lock().ok().and_then(|mut valid| valid.take()) {
                Some(valid) => valid,
                None => running.validate_files(&tried.files)?,
            };
            let prepared = running.prepare_reload(valid, launcher, false);
            prepared.inspect_err(|error| {
                store_refusal(launcher, &tried.files, error.first_message(), false);
            })
        });
        let prepared = prepared.await.map(Box::new);
        let mut lints = Vec::new();
        if let Ok(prepared) = &prepared {
            prepared.valid.log_warnings();
            lints.extend(prepared.valid.lints.iter().map(Lint::with_line));
        }
        let requester = requester_with_warnings(by, reply, lints);
        self.control_loop
            .send(LoopRequest::Finish(prepared, requester));
    }

    /// Reports a refused reload if the start has not applied the files on disk, so that the operator sees
    /// that they are not in force.
    pub(super) async fn report_start(&self, started: StartedWith) {
        let refused = match started {
            StartedWith::Ordinary => return,
            StartedWith::RefusedFile(error) => {
                tracing::warn!("the node has started with a refused file: {error}");
                let request = LoopRequest::ShowAppliedRefusal(error);
                return self.control_loop.send(request);
            }
            StartedWith::Copy(Some(refusal)) => Failure::without_hint(refusal.error).into(),
            StartedWith::FilesOfCrashed(digest) if !self.has_other_files_on_disk(digest).await => {
                return;
            }
            StartedWith::FilesOfCrashed(_) | StartedWith::Copy(None) => {
                match self.try_files(Depth::Listeners, false).await {
                    Err(TrialError::Unavailable(_)) => return,
                    Err(error) => error.into_report(),
                    Ok(_) => Failure::new(
                        "the files differ from those of the last reload, and the restart after a crash has not applied them",
                        "`chinthe reload` applies them",
                    )
                    .into(),
                }
            }
        };
        let requester = Requester {
            by: "restart".into(),
            answer: None,
        };
        self.control_loop
            .send(LoopRequest::Finish(Err(refused), requester));
    }

    async fn has_other_files_on_disk(&self, running: FilesDigest) -> bool {
        let files = self.read_files().await;
        files.is_ok_and(|files| files.digest() != running)
    }

    /// Stores that `apply` has demanded `--force` for the files on disk.
    pub(super) async fn store_refusal_by_apply(&self, error: String) -> Result<(), ErrorReport> {
        let files = self.read_files().await?;
        let store = move |launcher: &Launcher| {
            store_refusal(launcher, &files, &error, true);
            Ok(())
        };
        self.run_blocking(store).await
    }

    /// Whether the files on disk are byte for byte those that the daemon runs with. Fails if the
    /// launcher doesn't read them.
    pub(super) async fn runs_files_on_disk(&self) -> Result<bool, ErrorReport> {
        let files = self.read_files().await?;
        let applied = self.run_blocking(|launcher| Ok(launcher.last_applied_config_files()));
        Ok(matches!(applied.await?, Ok(Some(applied)) if applied == files))
    }

    async fn read_files(&self) -> Result<ConfigFiles, ErrorReport> {
        let read = |launcher: &Launcher| {
            let files = launcher.read_config_files();
            files.map_err(|error| launcher_config_read_error(&error).into())
        };
        self.run_blocking(read).await
    }

    /// Fails if the control loop gives no reply: its inbox is full, or it postpones the signal.
    async fn running_node(&self, is_signal: bool) -> Result<RunningNodeReply, ErrorReport> {
        let begin = |answer| LoopRequest::Begin { is_signal, answer };
        self.control_loop.ask(begin).await
    }

    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Launcher) -> Result<T, ErrorReport> + Send + 'static,
    ) -> Result<T, ErrorReport> {
        let launcher = Arc::clone(&self.launcher);
        let done = spawn_blocking(move || work(&launcher)).await;
        done.map_err(|_| daemon_unavailable_error())?
    }
}

/// Lets the launcher store a refusal of `files`. It finds their mistakes by itself.
fn store_refusal(launcher: &Launcher, files: &ConfigFiles, error: &str, needs_force: bool) {
    if let Ok((config, _)) = files.parse_config() {
        launcher.store_refusal(Refusal {
            digest: short_digest(&config),
            error: error.to_owned(),
            needs_force,
        });
    }
}

/// Describes the `valid` files, with a forecast if the `depth` has one.
fn measure(
    mut running: RunningNode,
    valid: &ValidatedConfig,
    depth: Depth,
    launcher: &Launcher,
) -> Result<Candidate, Failure> {
    let config = &valid.node.config;
    let is_changed = *config != running.node.config;
    let has_forecast = depth == Depth::StartAndForecast || depth == Depth::Forecast && is_changed;
    let forecast = if has_forecast {
        running.baseline.clients = running.clients.describe();
        running.forecast_reload(valid, launcher)?
    } else {
        Forecast::default()
    };
    let secrets = valid.secrets.iter();
    Ok(Candidate {
        config: Arc::clone(config),
        is_changed,
        running_digest: running.node.digest.clone(),
        change: RoutingChange::between(&running.node.config, config),
        checked: Checked {
            digest: valid.node.digest.clone(),
            admin_listeners: admin_listeners_digest(config),
            secret_ids: secrets.map(|secret| secret_id(secret.as_bytes())).collect(),
            forecast,
        },
    })
}

/// A requester for the control loop, whose result goes to `reply`. A success gets these `warnings`.
pub(super) fn requester_with_warnings(
    by: String,
    reply: Reply,
    warnings: Vec<Failure>,
) -> Requester {
    let answer = reply.map(|reply| {
        let (answer, result) = oneshot::channel::<ReloadResult>();
        tokio::spawn(async move {
            let result = result.await;
            let result = result.unwrap_or_else(|_| Err(daemon_unavailable_error()));
            reply(result.map(|reloaded| Reloaded {
                warnings,
                ..reloaded
            }));
        });
        answer
    });
    Requester { by, answer }
}
