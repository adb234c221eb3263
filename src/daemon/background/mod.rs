//! The background thread. It runs the admin server, the search for problems to show in the status,
//! the cluster's endpoint, the answers about clients, the signal handlers, the checks of a reload, and the DNS
//! lookups of the seeds (the configured addresses of other nodes).
//!
//! The driver never waits for this thread.

pub(super) mod admin_daemon;
pub(super) mod inbox;

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::process::Signal;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::background::inbox::{DriverNotification, InboxSender};
use crate::reload::{ReloadRequest, ReloadRequestSender, ReloadTask};
use crate::upgrade::Requester;
use chinthe_config::{Config, Endpoint};
use chinthe_privileged::launcher::Signals;
use chinthe_report::admin::{self, ReloadScope};
use chinthe_report::reporter::StatusObserver;
use chinthe_report::status::Summary;

/// How often the host names in `cluster.seeds` are resolved again, because their addresses can
/// change.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(10);
/// How often the seeds' host names are resolved while a lookup fails. The seed's machine or the
/// name server may start later than this node.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const MAX_ADDRESSES_PER_SEED: usize = 16;
/// How long a replaced daemon waits for the replies that its admin server still owes.
const LAST_REPLIES_TIMEOUT: Duration = Duration::from_secs(5);

/// The handle of the background thread. Dropping it stops the thread.
pub(super) struct BackgroundThread {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// The inputs of the tasks that the background thread runs.
pub(super) struct BackgroundTaskInputs {
    pub(super) admin: admin::Listeners,
    pub(super) sources: admin::Sources,
    pub(super) run_link: Pin<Box<dyn Future<Output = ()> + Send>>,
    pub(super) answer_questions: Pin<Box<dyn Future<Output = ()> + Send>>,
    pub(super) observer: Arc<StatusObserver>,
    /// Receives each new summary of the status, for the status line of systemd.
    pub(super) summaries: watch::Sender<Summary>,
    pub(super) seed_names: watch::Receiver<Vec<SeedName>>,
    /// For the signals.
    pub(super) reload_requests: ReloadRequestSender,
    pub(super) reloads: ReloadTask,
    pub(super) inbox: InboxSender,
}

impl BackgroundThread {
    pub(super) fn start(tasks: BackgroundTaskInputs) -> io::Result<Self> {
        let (stop, stopped) = oneshot::channel();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        // Install the signal handlers before the node runs, because a signal without a handler
        // would kill the process.
        let signals = {
            let _context = runtime.enter();
            Signals::new()?
        };
        let thread = std::thread::Builder::new()
            .name("background".into())
            .spawn(move || {
                runtime.block_on(async move {
                    let inbox = &tasks.inbox;
                    let owed_replies = tasks.sources.owed_replies.clone();
                    let end = async {
                        if stopped.await.is_ok() {
                            let _ = timeout(LAST_REPLIES_TIMEOUT, owed_replies.closed()).await;
                        }
                    };
                    let all = async {
                        tokio::join!(
                            tasks.run_link,
                            tasks.answer_questions,
                            serve_admin(tasks.admin, tasks.sources),
                            tasks
                                .observer
                                .run_problem_reporting(tasks.summaries, |values| inbox
                                    .send(DriverNotification::Publish(values))),
                            resolve_seeds(tasks.seed_names, inbox),
                            tasks.reloads.run(),
                            handle_signals(signals, &tasks.reload_requests, inbox),
                        )
                    };
                    tokio::select! {
                        _ = all => {}
                        () = end => {}
                    }
                });
                // The checks of a trial must not delay the end of the process.
                runtime.shutdown_timeout(Duration::from_millis(500));
            })?;
        Ok(Self {
            stop: Some(stop),
            thread: Some(thread),
        })
    }

    /// Stops the thread when the admin server has sent the replies that it owes.
    pub(super) fn finish(mut self) {
        if let Some(stop) = self.stop.take() {
            // The send fails only if the thread has ended.
            let _ = stop.send(());
        }
    }
}

impl Drop for BackgroundThread {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the background thread has panicked");
        }
    }
}

/// Runs the admin server. If it fails, the error is logged and the node continues without it.
async fn serve_admin(listeners: admin::Listeners, sources: admin::Sources) {
    let Err(error) = admin::serve(listeners, sources).await;
    tracing::error!(%error, "the admin server has ended");
}

/// The host name and the port of a seed: an entry of `cluster.seeds`, by which this node finds
/// other nodes.
#[derive(Clone)]
pub(super) struct SeedName {
    name: String,
    port: u16,
}

pub(super) fn seed_host_names(config: &Config) -> Vec<SeedName> {
    let name = |seed: &Endpoint| match seed {
        Endpoint::Name(name, port) => Some(SeedName {
            name: name.clone(),
            port: *port,
        }),
        Endpoint::Address(_) | Endpoint::Service(_) => None,
    };
    config.cluster.seeds.iter().filter_map(name).collect()
}

async fn resolve_seeds(mut seed_names: watch::Receiver<Vec<SeedName>>, inbox: &InboxSender) {
    loop {
        let mut lookups = JoinSet::new();
        for SeedName { name, port } in seed_names.borrow_and_update().iter().cloned() {
            let inbox = inbox.clone();
            lookups.spawn(async move {
                let found = tokio::net::lookup_host((name.as_str(), port)).await;
                let found = found.inspect_err(
                    |error| tracing::debug!(seed = name, %error, "can't resolve the seed's name"),
                );
                let addresses: Vec<SocketAddr> = found.ok()?.take(MAX_ADDRESSES_PER_SEED).collect();
                inbox.send(DriverNotification::Seed { name, addresses });
                Some(())
            });
        }
        let interval = if lookups.join_all().await.contains(&None) {
            RETRY_INTERVAL
        } else {
            RESOLVE_INTERVAL
        };
        if let Ok(Err(_driver_stopped)) = timeout(interval, seed_names.changed()).await {
            return;
        }
    }
}

/// Reloads on SIGHUP, upgrades on SIGUSR2, and stops on the other signals. The launcher forwards
/// its signals to the daemon, so a signal that systemd sends to all processes arrives twice.
async fn handle_signals(
    mut signals: Signals,
    reload_requests: &ReloadRequestSender,
    inbox: &InboxSender,
) {
    let by = |signal: &str| Requester {
        by: signal.into(),
        answer: None,
    };
    loop {
        match signals.next().await {
            Signal::HUP => {
                let scope = ReloadScope::Node { force: false };
                reload_requests.send(ReloadRequest::Reload(scope, by("SIGHUP")));
            }
            Signal::USR2 => reload_requests.send(ReloadRequest::Upgrade(by("SIGUSR2"))),
            _ => inbox.send(DriverNotification::Terminate),
        }
    }
}
