//! `chinthe reload --cluster`: all nodes check their files, and apply them only if no node refuses.
//!
//! ```text
//!   the operator's node                       every other node
//!   checks its files    ── Check ────────>    reads and checks its files, and stores them
//!                       <── Answer ───────
//!   no node refuses     ── Apply ────────>    applies the stored files
//!                       <── Answer ───────
//!   applies its files
//! ```
//!
//! A dead or stopped node counts as a refusal, unless the operator leaves it out or the new file
//! removes it. Each answer has the node's forecast, and the operator's node judges them together.
//!
//! This runs on the background thread.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep};

use crate::background::exchange::{ReloadExchange, daemon_unavailable_error};
use crate::background::inbox::DriverNotification;
use crate::background::reload::{ConfigReloader, HealthCheckTrialMode};
use crate::cluster::reload_messages::{
    ClusterReloadView, ReloadParticipant, ReloadRequestsByNode, ReloadStep, ReloadStepAnswer,
    ReloadStepOutcome, ReloadStepRequest,
};
use crate::upgrade::Requester;
use chinthe_config::{
    APPLY_COMMAND, Config, ErrorReport, Failure, Secret, admin_listeners_digest, diff_command,
};
use chinthe_privileged::launcher::files::ConfigFiles;
use chinthe_reload::{Forecast, judge_forecasts};
use chinthe_report::admin::{ReloadResult, Reloaded};
use chinthe_report::telemetry::Event;
use chinthe_wire::{random, secret_id};

/// How long `reload --cluster` waits for the other nodes to check their configuration files. It
/// includes the time in which they try out the health checks of those files.
const CHECK_TIMEOUT: Duration =
    chinthe_core::TRIAL_TIME_LIMIT.saturating_add(Duration::from_secs(6));
/// How long `reload --cluster` waits for the other nodes to report that they have applied their
/// configuration files.
const APPLY_TIMEOUT: Duration = Duration::from_secs(8);
/// How often configuration files that a reload has refused are read again, to see whether they have
/// become valid.
const VALIDITY_INTERVAL: Duration = Duration::from_secs(2);

/// Configuration files that this node has accepted in the first step of `reload --cluster` (check).
/// They are kept for the second step (apply).
struct CheckedFiles {
    files: ConfigFiles,
    node: String,
    config: Arc<Config>,
    forecast: Forecast,
    digest: String,
    secrets: Vec<Secret>,
    read_at: Instant,
}

/// The result of the first step of `reload --cluster`, if no node has refused its configuration
/// files.
struct AcceptedClusterFiles {
    own: CheckedFiles,
    /// The other nodes that take part in the cluster reload: each node's name, and the digest of
    /// the configuration that it has checked.
    expected: BTreeMap<String, String>,
    left_out: Vec<String>,
    warnings: Vec<Failure>,
}

impl CheckedFiles {
    fn secret_ids(&self) -> Vec<u32> {
        self.secrets
            .iter()
            .map(|secret| secret_id(secret.as_bytes()))
            .collect()
    }

    /// Whether the cluster secrets in these files and those of the node that has sent `answer` are
    /// incompatible, so that one node would reject the other's messages.
    fn has_secrets_incompatible_with(&self, answer: &ReloadStepAnswer) -> bool {
        let own = self.secret_ids();
        let theirs = &answer.secret_ids;
        own.first()
            .zip(theirs.first())
            .is_some_and(|(sent, received)| !theirs.contains(sent) || !own.contains(received))
    }
}

/// Both roles in `chinthe reload --cluster`: the node that sends the requests, and a node that
/// answers them.
pub(crate) struct ClusterReload<'a> {
    reloads: &'a ConfigReloader,
    exchange: ReloadExchange<'a>,
    /// When the configuration files of the latest reload were read. Checked files that were read
    /// before this time are stale, and are read again before they are applied.
    latest_read: Cell<Instant>,
    /// Notified when `reload --cluster` or `apply` has refused this node's configuration files. It
    /// wakes the task that reads them again until they are valid.
    refused: Notify,
}

impl<'a> ClusterReload<'a> {
    pub(crate) fn new(reloads: &'a ConfigReloader) -> Self {
        Self {
            reloads,
            exchange: ReloadExchange(&reloads.inbox),
            latest_read: Cell::new(Instant::now()),
            refused: Notify::new(),
        }
    }

    /// Marks the files that were checked for a cluster reload as stale, because a local reload is
    /// about to apply newer ones.
    pub(crate) fn discard_checked_files(&self) {
        self.latest_read.set(Instant::now());
    }

    /// Reloads the configuration on all nodes except those in `without`, or on none if one refuses
    /// its files. `by` names the operator, and `force` reloads in spite of a predicted outage.
    /// `is_tried` means that `chinthe apply` has already tried out the files' health checks, so
    /// they don't run again.
    pub(crate) async fn reload_all_nodes(
        &self,
        by: String,
        without: &[String],
        force: bool,
        is_tried: bool,
    ) -> ReloadResult {
        let check = ReloadStepRequest {
            id: u64::from_ne_bytes(random()),
            step: ReloadStep::Check,
            is_tried,
            question: None,
            by: Some(by.clone()),
        };
        let AcceptedClusterFiles {
            mut own,
            expected,
            left_out,
            warnings,
        } = self
            .check_files_on_all_nodes(&check, without, force)
            .await
            .inspect_err(|refused| {
                self.exchange.withdraw_request();
                Event::ConfigReloadFailed {
                    error: refused.first_message(),
                    by: &by,
                }
                .emit();
            })?;
        let by = format!("{by} on {}", own.node);
        let other_admin_listeners = self.nodes_with_other_admin_listeners(&own.config).await?;
        self.reloads
            .inbox
            .send(DriverNotification::AcceptSecrets(std::mem::take(
                &mut own.secrets,
            )));
        let mut applied = self
            .exchange
            .request_step_from_nodes(
                &ReloadStepRequest {
                    step: ReloadStep::Apply,
                    ..check
                },
                expected.keys(),
                Instant::now() + APPLY_TIMEOUT,
            )
            .await?;
        // Without all answers the request stays in gossip, for nodes that receive it late.
        if applied.values().all(Result::is_ok) {
            self.exchange.withdraw_request();
        }
        for (name, outcome) in &mut applied {
            if outcome
                .as_ref()
                .is_ok_and(|digest| Some(digest) != expected.get(name))
            {
                *outcome = Err("its configuration file has changed after the check".into());
            }
        }
        let hint =
            "the other nodes have reloaded; `chinthe status` shows the configuration of each node";
        let mut reloaded = self
            .apply_checked_files(own, by)
            .await
            .map_err(|report| report.with_hint(hint))?;
        reloaded.warnings.extend(warnings);
        Ok(Reloaded {
            left_out,
            others: collect_digests_or_errors(applied, hint)?,
            other_admin_listeners,
            ..reloaded
        })
    }

    /// The names of the nodes whose new configuration has another `admin.listen` or `admin.socket`
    /// than `config`. That is allowed, but can be a mistake.
    async fn nodes_with_other_admin_listeners(
        &self,
        config: &Config,
    ) -> Result<Vec<String>, ErrorReport> {
        let own = admin_listeners_digest(config);
        let members = self
            .exchange
            .fetch_cluster_view()
            .await?
            .members
            .into_iter();
        Ok(members
            .filter_map(|(name, member)| (member.answer?.admin_listeners? != own).then_some(name))
            .collect())
    }

    /// Runs the first step of a cluster reload: all nodes except those in `without` check their
    /// configuration files. Fails if a node refuses its files, doesn't answer, or has other files
    /// than this node.
    async fn check_files_on_all_nodes(
        &self,
        request: &ReloadStepRequest,
        without: &[String],
        force: bool,
    ) -> Result<AcceptedClusterFiles, ErrorReport> {
        let ClusterReloadView {
            mut members,
            names,
            cluster,
            ..
        } = self.exchange.fetch_cluster_view().await?;
        // A node has one request at a time, so this question can't follow the check step.
        let of_left_out = if force || without.is_empty() {
            Vec::new()
        } else {
            self.reloads.find_cutoffs_on(without).await
        };
        self.exchange.leave_out(without);
        // All nodes run their checks at the same time.
        self.exchange.publish_request(request);
        let deadline = Instant::now() + CHECK_TIMEOUT;
        let own = self.read_and_check_files(request.is_tried).await;
        if own.is_err() {
            // The other nodes probably have a copy of the file, and have to report it, too.
            self.exchange
                .request_step_from_nodes(
                    request,
                    members.keys().filter(|name| !without.contains(name)),
                    deadline,
                )
                .await?;
        }
        let own = own?;
        let is_known = |name: &&String| {
            members.contains_key(*name)
                || names.contains(*name)
                || own.config.cluster.nodes.contains_key(*name)
        };
        if let Some(name) = without.iter().find(|name| !is_known(name)) {
            let message = format!("`--without`: no other node is called `{name}`");
            return Err(Failure::new(message, "`chinthe status` lists the nodes").into());
        }
        let mut left_out: BTreeSet<String> =
            names.into_iter().chain(members.keys().cloned()).collect();
        members.retain(|name, member| {
            !without.contains(name) && !member.node.is_removed_by(&own.config)
        });
        left_out.retain(|name| *name != own.node && !members.contains_key(name));
        // The nodes with the new name could no longer answer. `apply` asks each one through `ssh`.
        if own.config.cluster.name != cluster && !members.is_empty() && !request.is_tried {
            return Err(Failure::new(
                "`reload --cluster` can't change `cluster.name`",
                "no node has reloaded; `chinthe apply FILE` can change it",
            )
            .into());
        }
        let mut checked = self
            .exchange
            .request_step_from_nodes(request, members.keys(), deadline)
            .await?;
        let members = self.exchange.fetch_cluster_view().await?.members;
        let mut forecasts = vec![(own.node.as_str(), &own.forecast)];
        forecasts.extend(
            of_left_out
                .iter()
                .map(|(name, forecast)| (name.as_str(), forecast)),
        );
        let mut hints = vec!["no node has reloaded".to_owned()];
        let mut absent = Vec::new();
        let mut differing = None;
        for (name, member) in &members {
            let Some(outcome) = checked.get_mut(name) else {
                continue;
            };
            match (&outcome, &member.answer) {
                (Ok(_), Some(answer)) if own.has_secrets_incompatible_with(answer) => {
                    *outcome = Err("its secret file differs from that of this node".into());
                }
                (Ok(digest), _) if *digest != own.digest => {
                    *outcome = Err("its configuration file differs from that of this node".into());
                    differing.get_or_insert(&member.node.host);
                }
                (Ok(_), Some(answer)) => forecasts.push((name, &answer.forecast)),
                (Err(_), _) if member.node.is_absent => {
                    absent.push(name.as_str());
                    hints.push(hint_to_remove_dead_node(name, member));
                }
                _ => {}
            }
        }
        if let Some(host) = differing {
            hints.push(format!(
                "`{}` shows the differences, and `{APPLY_COMMAND}` gives this node's file to all",
                diff_command(host)
            ));
        }
        if !absent.is_empty() {
            hints.insert(
                1,
                format!(
                    "`chinthe reload --cluster --without {}` reloads the others",
                    absent.join(",")
                ),
            );
        }
        if let [_] = hints[..] {
            hints.push("every node needs the same valid file".into());
        }
        let expected = collect_digests_or_errors(checked, &hints.join("; "))?;
        let warnings = judge_forecasts(&forecasts, force).map_err(|refused| {
            self.reloads.store_refusal(&own.digest, &refused);
            self.refused.notify_one();
            refused.with_hint("no node has reloaded")
        })?;
        Ok(AcceptedClusterFiles {
            own,
            expected,
            left_out: left_out.into_iter().collect(),
            warnings,
        })
    }

    /// Answers the `reload --cluster` requests of other nodes until the control loop ends.
    pub(crate) async fn answer_requests(&self, requests: watch::Receiver<ReloadRequestsByNode>) {
        tokio::select! {
                    () = self.answer_step_requests(requests) => {}
                    () = self.watch_refused_config_files() => {}
        }
    }

    /// Records that `chinthe apply` has refused the configuration files on disk with `error`. The
    /// status then shows them as a problem until they are valid.
    pub(crate) async fn record_config_refusal(&self, error: &str) {
        if let Some(digest) = self.reloads.digest_of_config_on_disk().await {
            self.reloads
                .store_refusal(&digest, &Failure::without_hint(error).into());
        }
        self.refused.notify_one();
    }

    /// After each refusal of the configuration files, reads them again periodically until they are
    /// valid. Until then the status reports them as a problem, because the next start would fail.
    async fn watch_refused_config_files(&self) {
        loop {
            self.refused.notified().await;
            while !self.reloads.recheck_refused_files().await {
                sleep(VALIDITY_INTERVAL).await;
            }
        }
    }

    async fn answer_step_requests(&self, mut requests: watch::Receiver<ReloadRequestsByNode>) {
        let mut answers: BTreeMap<String, ReloadStepAnswer> = BTreeMap::new();
        let mut stored: BTreeMap<u64, CheckedFiles> = BTreeMap::new();
        while requests.changed().await.is_ok() {
            let current = requests.borrow_and_update().clone();
            stored.retain(|id, _| current.values().any(|request| request.id == *id));
            if answers.keys().any(|name| !current.contains_key(name)) {
                answers.retain(|name, _| current.contains_key(name));
                self.exchange.publish_answers_by_gossip(&answers);
            }
            for (name, request) in current {
                if answers
                    .get(&name)
                    .is_some_and(|answer| answer.is_answer_to(&request))
                {
                    continue;
                }
                if request.question.is_some() {
                    answers.insert(name, self.reloads.give_advice(request).await);
                    self.exchange.publish_answers_by_gossip(&answers);
                    continue;
                }
                let outcome = match (request.step, stored.remove(&request.id)) {
                    (ReloadStep::Check, _) => self
                        .read_and_check_files(request.is_tried)
                        .await
                        .map(|checked| stored.entry(request.id).or_insert(checked).digest.clone()),
                    (ReloadStep::Apply, Some(checked)) => self
                        .apply_checked_files(
                            checked,
                            format!("{} on {name}", request.by.as_deref().unwrap_or("operator")),
                        )
                        .await
                        .map(|reloaded| reloaded.config),
                    // No checked files are stored, so this daemon has started after the check step.
                    // It has read its files at that start.
                    (ReloadStep::Apply, None) => self
                        .exchange
                        .fetch_cluster_view()
                        .await
                        .map(|view| view.digest),
                };
                let outcome = outcome.map_err(|refused| refused.first_message().to_owned());
                let admin_listeners = stored
                    .get(&request.id)
                    .map(|checked| admin_listeners_digest(&checked.config));
                let answer = ReloadStepAnswer {
                    outcome,
                    clients: None,
                    admin_listeners,
                    forecast: stored
                        .get(&request.id)
                        .map(|checked| checked.forecast.clone())
                        .unwrap_or_default(),
                    secret_ids: stored
                        .get(&request.id)
                        .map(CheckedFiles::secret_ids)
                        .unwrap_or_default(),
                    request,
                };
                answers.insert(name, answer);
                self.exchange.publish_answers_by_gossip(&answers);
            }
        }
    }

    async fn read_and_check_files(&self, is_tried: bool) -> Result<CheckedFiles, ErrorReport> {
        let read_at = Instant::now();
        let watch = |_: &ErrorReport| self.refused.notify_one();
        let files = self.reloads.read_files().await.inspect_err(watch)?;
        let (_, valid, forecast) = self
            .reloads
            .dry_run_reload(files.clone(), is_tried)
            .await
            .inspect_err(watch)?;
        Ok(CheckedFiles {
            files,
            node: valid.node.identity.name,
            config: valid.node.config,
            forecast,
            digest: valid.node.digest,
            secrets: valid.secrets,
            read_at,
        })
    }

    async fn apply_checked_files(&self, mut checked: CheckedFiles, by: String) -> ReloadResult {
        if checked.read_at < self.latest_read.get() {
            let accepted = checked.digest;
            checked = self.read_and_check_files(false).await?;
            if checked.digest != accepted {
                judge_forecasts(&[(&checked.node, &checked.forecast)], false)?;
            }
        }
        self.latest_read.set(checked.read_at);
        let (answer, result) = oneshot::channel();
        self.reloads
            .check_and_submit_files(
                Ok(checked.files),
                HealthCheckTrialMode::Skip,
                Requester {
                    by,
                    answer: Some(answer),
                },
            )
            .await;
        result.await.map_err(|_| daemon_unavailable_error())?
    }
}

fn hint_to_remove_dead_node(name: &str, member: &ReloadParticipant) -> String {
    if member.node.entries.is_empty() {
        format!("if `{name}` is gone for good, run `chinthe forget {name}`")
    } else {
        format!("if `{name}` is gone for good, remove it from `[cluster.nodes]` and `seeds`")
    }
}

/// Returns the configuration digest of each node or, if any node has failed, a report with all
/// errors.
fn collect_digests_or_errors(
    outcomes: BTreeMap<String, ReloadStepOutcome>,
    hint: &str,
) -> Result<BTreeMap<String, String>, ErrorReport> {
    let mut digests = BTreeMap::new();
    let mut errors = Vec::new();
    for (name, outcome) in outcomes {
        match outcome {
            Ok(digest) => drop(digests.insert(name, digest)),
            Err(error) => errors.push(Failure::without_hint(format!("node `{name}`: {error}"))),
        }
    }
    if errors.is_empty() {
        Ok(digests)
    } else {
        Err(ErrorReport::from_iter(errors).with_hint(hint))
    }
}
