//! The requests that the task of reloads gets, and those that it sends to the control loop.

use std::sync::Arc;

use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::sync::oneshot;

use super::baseline::RawClients;
use super::preparation::{PreparedReload, RunningNodeReply};
use crate::upgrade::{NewDaemonReason, Requester};
use chinthe_config::{ErrorReport, Failure, Secret};
use chinthe_reload::{Baseline, Membership};
use chinthe_report::admin::ReloadScope;

/// How many requests can wait for the task. Further ones are refused.
const MAX_RELOAD_REQUESTS: usize = 8;

/// What the admin server and the signals ask for.
pub(crate) enum ReloadRequest {
    Reload(ReloadScope, Requester),
    Upgrade(Requester),
    /// `chinthe apply` has refused the configuration file on disk with this error.
    Refused {
        error: String,
        needs_force: bool,
    },
}

#[derive(Clone)]
pub(crate) struct ReloadRequestSender(Sender<ReloadRequest>);

pub(crate) fn reload_request_channel() -> (ReloadRequestSender, Receiver<ReloadRequest>) {
    let (sender, requests) = channel(MAX_RELOAD_REQUESTS);
    (ReloadRequestSender(sender), requests)
}

impl ReloadRequestSender {
    /// Never blocks: if the queue is full, the request is dropped together with its reply channel.
    pub(crate) fn send(&self, request: ReloadRequest) {
        let _ = self.0.try_send(request);
    }
}

/// What a reload needs from the control loop.
#[derive(Debug)]
pub(crate) enum LoopRequest {
    /// Asks for the running node, to check new files against it.
    Begin {
        /// Whether SIGHUP has caused the reload. While a new daemon is starting, the control loop
        /// postpones such a reload and drops `answer`.
        is_signal: bool,
        answer: oneshot::Sender<RunningNodeReply>,
    },
    /// Asks for what this node has and serves, also while its configuration can't change.
    Baseline(oneshot::Sender<(Baseline, RawClients)>),
    View(oneshot::Sender<Membership>),
    /// Also accept messages that are encrypted with these secrets.
    AcceptSecrets(Vec<Secret>),
    /// The first error in the files on disk, for the status. `None` if they are valid again.
    ShowFileError(Option<chinthe_config::Confidential>),
    /// The node has started with a file that a reload had refused with this error.
    ShowAppliedRefusal(String),
    StartNewDaemon(NewDaemonReason),
    /// Apply the new configuration, or report the error.
    Finish(Result<Box<PreparedReload>, ErrorReport>, Requester),
}

/// The way into the inbox of the control loop.
#[derive(Clone)]
pub(crate) struct ControlLoop(Arc<dyn Fn(LoopRequest) + Send + Sync>);

impl ControlLoop {
    pub(crate) fn new(send: impl Fn(LoopRequest) + Send + Sync + 'static) -> Self {
        Self(Arc::new(send))
    }

    pub(super) fn send(&self, request: LoopRequest) {
        self.0(request);
    }

    /// Sends the request that `build` makes around a reply channel, and waits for the reply.
    pub(super) async fn ask<T>(
        &self,
        build: impl FnOnce(oneshot::Sender<T>) -> LoopRequest,
    ) -> Result<T, ErrorReport> {
        let (answer, reply) = oneshot::channel();
        self.send(build(answer));
        reply.await.map_err(|_| daemon_unavailable_error())
    }
}

pub(super) fn daemon_unavailable_error() -> ErrorReport {
    let hint = "`chinthe status` shows the configuration of each node";
    Failure::new("the daemon is stopping or overloaded", hint).into()
}
