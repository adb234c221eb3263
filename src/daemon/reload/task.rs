//! The task that passes events to the [`Reloader`], and carries out its outputs.

use std::future::pending;
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

use super::requests::{ControlLoop, LoopRequest, ReloadRequest};
use super::trial::read_kernel_connections;
use super::worker::{
    Job, Reply, StartedWith, TrialResult, TriedFiles, Worker, requester_with_warnings,
};
use crate::cluster_link::{ClusterLink, Question};
use crate::upgrade::{NewDaemonReason, Replacement, Requester};
use chinthe_cluster::Subject;
use chinthe_config::{ErrorReport, Failure};
use chinthe_privileged::clock;
use chinthe_privileged::launcher::Launcher;
use chinthe_privileged::launcher::accepted;
use chinthe_reload::{
    Answer, Answers, Ask, Command, Conclusion, FileVerdict, NoAnswer, Output, Refusal, ReloadId,
    Reloader, Scope, Summary,
};
use chinthe_report::admin::{ReloadResult, ReloadScope, Reloaded};
use chinthe_report::telemetry::Event;
use chinthe_wire::random;

/// What the task needs to run.
pub(crate) struct ReloadTask {
    pub(crate) requests: mpsc::Receiver<ReloadRequest>,
    pub(crate) link: ClusterLink,
    pub(crate) launcher: Arc<Launcher>,
    pub(crate) control_loop: ControlLoop,
    pub(crate) started: StartedWith,
}

/// The result of work that the machine has ordered. The machine bounds the number of these, and of jobs.
enum Done {
    Trial(Box<TrialResult>),
    Ask(Answers),
}

/// The origin of the command that runs now.
struct Origin {
    requester: Requester,
    is_for_cluster: bool,
    is_sighup: bool,
}

struct Host {
    machine: Reloader<Arc<TriedFiles>, Question>,
    origin: Option<Origin>,
    link: ClusterLink,
    worker: Worker,
    jobs: mpsc::UnboundedSender<Job>,
    done: mpsc::UnboundedSender<Done>,
}

impl ReloadTask {
    pub(crate) async fn run(self) {
        let worker = Worker {
            launcher: self.launcher,
            control_loop: self.control_loop,
        };
        let (jobs, queued_jobs) = mpsc::unbounded_channel();
        let (done, results) = mpsc::unbounded_channel();
        let mut machine = Reloader::default();
        if let StartedWith::Copy(Some(stored)) = &self.started
            && stored.needs_force
        {
            let accepted::Refusal { digest, error, .. } = stored.clone();
            machine.handle_refusal_before_start(Refusal { digest, error });
        }
        let host = Host {
            machine,
            origin: None,
            link: self.link,
            worker: worker.clone(),
            jobs,
            done: done.clone(),
        };
        let work = async {
            worker.report_start(self.started).await;
            let report = |result| drop(done.send(Done::Trial(Box::new(result))));
            worker.run(queued_jobs, report).await;
        };
        tokio::join!(work, host.run(self.requests, results));
    }
}

impl Host {
    async fn run(
        mut self,
        mut requests: mpsc::Receiver<ReloadRequest>,
        mut results: mpsc::UnboundedReceiver<Done>,
    ) {
        let mut questions = self.link.questions(Subject::Reload);
        loop {
            while let Some(output) = self.machine.poll_output() {
                self.carry_out(output);
            }
            let timeout = self.machine.poll_timeout();
            let timer = async {
                match timeout {
                    Some(at) => sleep(at.since(clock::now())).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                // One command after the other, so that the last one reads the latest files.
                Some(request) = requests.recv(), if self.origin.is_none() => {
                    self.handle_request(request).await;
                }
                Some(question) = questions.recv() => self.handle_question(question).await,
                Some(done) = results.recv() => match done {
                    Done::Trial(result) => self.machine.handle_trial(*result, clock::now()),
                    Done::Ask(answers) => self.machine.handle_answers(answers, clock::now()),
                },
                () = timer => self.machine.handle_timeout(clock::now()),
            }
        }
    }

    async fn handle_request(&mut self, request: ReloadRequest) {
        match request {
            ReloadRequest::Refused { error, needs_force } => {
                self.machine.handle_refusal_by_apply(&error, clock::now());
                if needs_force && let Err(error) = self.worker.store_refusal_by_apply(error).await {
                    tracing::warn!(
                        "the next start would apply the refused file: {}",
                        error.first_message()
                    );
                }
            }
            ReloadRequest::Reload(ReloadScope::Node { force }, requester) => {
                self.start(Scope::Node, force, requester).await;
            }
            ReloadRequest::Reload(
                ReloadScope::Cluster {
                    without,
                    force,
                    is_tried,
                },
                requester,
            ) => {
                // No operator would see which nodes have failed.
                if (requester.answer.as_ref()).is_none_or(oneshot::Sender::is_closed) {
                    return;
                }
                let scope = Scope::Cluster {
                    id: ReloadId(u64::from_ne_bytes(random())),
                    without,
                    is_tried,
                };
                self.start(scope, force, requester).await;
            }
            ReloadRequest::Upgrade(requester) => match self.worker.runs_files_on_disk().await {
                Ok(true) => self.upgrade(FileVerdict::Accepted, Vec::new(), requester),
                Err(_) => self.upgrade(FileVerdict::Untried, Vec::new(), requester),
                Ok(false) => {
                    let is_new = |launcher: &Launcher| Ok(launcher.has_new_binary_installed());
                    let has_new_binary = self.worker.run_blocking(is_new).await == Ok(true);
                    self.start(Scope::Upgrade { has_new_binary }, false, requester)
                        .await;
                }
            },
        }
    }

    async fn start(&mut self, scope: Scope, force: bool, requester: Requester) {
        // Dropping the requester tells its client that the daemon is overloaded.
        let Ok(view) = self.worker.control_loop.ask(LoopRequest::View).await else {
            return;
        };
        let by = requester.by.clone();
        self.origin = Some(Origin {
            is_for_cluster: matches!(scope, Scope::Cluster { .. }),
            is_sighup: matches!(scope, Scope::Node) && requester.answer.is_none(),
            requester,
        });
        self.machine
            .start(Command { by, force, scope }, view, clock::now());
    }

    async fn handle_question(&mut self, asked: Question) {
        let Some(question) = asked.read() else {
            return asked.answer(&Answer::Refused("it doesn't know the request".into()));
        };
        match self.worker.control_loop.ask(LoopRequest::View).await {
            Ok(view) => {
                let from = asked.from.clone();
                (self.machine).handle_question(&from, question, asked, &view.digest);
            }
            Err(error) => asked.answer(&refusal(&error)),
        }
    }

    fn carry_out(&mut self, output: Output<Arc<TriedFiles>, Question>) {
        let control_loop = &self.worker.control_loop;
        match output {
            Output::Try {
                depth,
                is_for_command,
            } => {
                let origin = self.origin.as_ref();
                let is_signal = is_for_command && origin.is_some_and(|origin| origin.is_sighup);
                self.add_job(Job::Try { depth, is_signal });
            }
            Output::Ask(ask) => self.ask(ask),
            Output::Answer(asker, answer) => asker.answer(&answer),
            Output::FindClients { asker, of_programs } => {
                self.answer_with_clients(asker, of_programs);
            }
            Output::StoreRefusal(Refusal { digest, error }) => {
                self.worker.launcher.store_refusal(accepted::Refusal {
                    digest,
                    error,
                    needs_force: true,
                });
            }
            Output::Apply { files, by, asker } => {
                let reply: Reply = Some(Box::new(move |result: ReloadResult| {
                    asker.answer(&match result {
                        Ok(reloaded) => Answer::Running(reloaded.config),
                        Err(error) => refusal(&error),
                    });
                }));
                self.add_job(Job::Apply { files, by, reply });
            }
            Output::AcceptSecrets(files) => {
                control_loop.send(LoopRequest::AcceptSecrets(files.secrets.clone()));
            }
            Output::ShowFileError(error) => control_loop.send(LoopRequest::ShowFileError(error)),
            Output::Conclude(conclusion) => {
                if let Some(origin) = self.origin.take() {
                    self.conclude(conclusion, origin);
                }
            }
        }
    }

    fn add_job(&self, job: Job) {
        // The worker ends only together with this task.
        let _ = self.jobs.send(job);
    }

    fn ask(&self, ask: Ask) {
        let (link, done) = (self.link.clone(), self.done.clone());
        tokio::spawn(async move {
            let asked = link.ask(Subject::Reload, &ask.question, ask.nodes, ask.timeout);
            let answers = asked.await.into_iter();
            let answers = answers.map(|(node, answer)| (node, answer.map_err(reason_for_reload)));
            let _ = done.send(Done::Ask(answers.collect()));
        });
    }

    fn answer_with_clients(&self, asker: Question, of_programs: bool) {
        let worker = self.worker.clone();
        tokio::spawn(async move {
            let answer = async {
                let (_, mut clients) = worker.control_loop.ask(LoopRequest::Baseline).await?;
                let find = move |_: &Launcher| {
                    Ok(Answer::Clients(
                        clients.describe(),
                        read_kernel_connections(of_programs),
                    ))
                };
                worker.run_blocking(find).await
            };
            let answer = answer.await.unwrap_or_else(|error| refusal(&error));
            asker.answer(&answer);
        });
    }

    fn conclude(&self, conclusion: Conclusion<Arc<TriedFiles>>, origin: Origin) {
        let Origin {
            requester,
            is_for_cluster,
            ..
        } = origin;
        match conclusion {
            Conclusion::Apply(files, summary) => {
                if !is_for_cluster {
                    log_warnings(&summary.warnings);
                }
                let by = summary.by.clone();
                let reply = reply_to(requester.answer, move |own| summarize(own, summary));
                self.add_job(Job::Apply { files, by, reply });
            }
            Conclusion::Upgrade(verdict, warnings) => self.upgrade(verdict, warnings, requester),
            // Another node may be the cause, so this node's status gets no refused reload.
            Conclusion::Refuse(error) if is_for_cluster => {
                Event::ConfigReloadFailed {
                    error: &error.cause(),
                    by: &requester.by,
                }
                .emit();
                if let Some(answer) = requester.answer {
                    // The send fails only if the admin client has disconnected.
                    let _ = answer.send(Err(error));
                }
            }
            Conclusion::Refuse(error) => {
                let refusal = LoopRequest::Finish(Err(error), requester);
                self.worker.control_loop.send(refusal);
            }
        }
    }

    fn upgrade(&self, file: FileVerdict, warnings: Vec<Failure>, requester: Requester) {
        if file == FileVerdict::Accepted {
            log_warnings(&warnings);
        }
        let reply = reply_to(requester.answer, |result| result);
        let requester = requester_with_warnings(requester.by, reply, warnings);
        let reason = NewDaemonReason::Replace(Replacement::Binary(file), requester);
        self.worker
            .control_loop
            .send(LoopRequest::StartNewDaemon(reason));
    }
}

/// Sends a result to the operator's client, after `complete` has added to it.
fn reply_to(
    client: Option<oneshot::Sender<ReloadResult>>,
    complete: impl FnOnce(ReloadResult) -> ReloadResult + Send + 'static,
) -> Reply {
    let client = client?;
    Some(Box::new(move |result| drop(client.send(complete(result)))))
}

fn summarize(own: ReloadResult, summary: Summary) -> ReloadResult {
    let own = summary.result(own)?;
    Ok(Reloaded {
        warnings: [own.warnings, summary.warnings].concat(),
        others: summary.others,
        left_out: summary.left_out,
        other_admin_listeners: summary.other_admin_listeners,
        ..own
    })
}

fn log_warnings(warnings: &[Failure]) {
    for warning in warnings {
        tracing::warn!("{warning}");
    }
}

fn refusal(error: &ErrorReport) -> Answer {
    Answer::Refused(error.first_message().to_owned())
}

fn reason_for_reload(reason: chinthe_cluster::NoAnswer) -> NoAnswer {
    use chinthe_cluster::NoAnswer as Reason;
    match reason {
        Reason::Unreachable | Reason::Silent => NoAnswer::Unreachable,
        Reason::Late => NoAnswer::Late,
        Reason::OtherVersion => NoAnswer::OtherVersion,
        Reason::TooLarge | Reason::Unreadable => NoAnswer::Unreadable,
    }
}
