//! [`Follower`]: how one node follows the choices of one service's writer.
//!
//! ```text
//!   another server is chosen ──> Closing ──> Closed <──> Cleared ──> Open
//!                                              ^                      │
//!                                              └── majority is lost ──┘
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::clients::ClientCount;
use super::input::BackendClients;
use super::nodes::Others;
use crate::model::{
    BackendId, OverrideStamp, ServerId, Time, Verdict, WriterCause, WriterChoice, WriterReport,
    WriterStage, WriterVote,
};
use crate::output::{Effects, Output, WriterChange};
use crate::services::{Admission, Backend, Service, WriterUse};

/// Several nodes write the result of one partition. Their rows arrive within this time.
const SAME_SPLIT: Duration = Duration::from_secs(5);

/// What is true of this node for all services.
#[derive(Debug, Clone, Copy)]
pub(super) struct Standing {
    /// The node has the cluster's state.
    pub(super) has_started: bool,
    pub(super) has_majority: bool,
    /// No silent node can have connections any more.
    pub(super) may_ignore_silent_nodes: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Follower {
    pub(super) choice: Option<(OverrideStamp, WriterChoice)>,
    pub(super) stage: WriterStage,
    /// When this node began to follow the service.
    pub(super) since: Time,
    /// Most nodes have found the writer down, and it has not been up here since.
    pub(super) has_failed: bool,
    /// While most nodes find the writer down: since when, and the backends that have passed a later check.
    pub(super) search: Option<(Time, BTreeSet<BackendId>)>,
    pub(super) clients: ClientCount,
    /// Before the first choice: the server with the most open connections, once the proxy has counted them.
    pub(super) busiest: Option<(Option<ServerId>, u32)>,
    closed: u32,
    /// The writer to which this node has last admitted clients, with its backend's name.
    opened: Option<(ServerId, Option<String>)>,
    split_reported_at: Option<Time>,
    /// The number of the request whose confirmation ends `Closing`. A new daemon asks its own proxy.
    #[serde(skip)]
    pub(super) request: Option<u64>,
}

/// The inputs.
impl Follower {
    pub(super) fn new(now: Time) -> Self {
        Self {
            since: now,
            ..Self::default()
        }
    }

    pub(super) fn server(&self) -> Option<ServerId> {
        self.choice.map(|(_, choice)| choice.server)
    }

    /// The writer, if it is stale once it is replaced. That holds if it has failed, and with a check for the
    /// role in any case: a server that passes it again is a second primary, and gets no later writes.
    pub(super) fn stale_when_replaced(&self, service: &Service) -> Option<ServerId> {
        let tests_role = (service.backends().iter()).any(|one| one.settings().tests_role);
        self.server().filter(|_| self.has_failed || tests_role)
    }

    /// Takes the table's choice. A new row for the same server disturbs no client.
    pub(super) fn follow(&mut self, choice: Option<(OverrideStamp, WriterChoice)>) {
        if choice.map(|(_, choice)| choice.server) != self.server() {
            *self = Self {
                since: self.since,
                opened: self.opened.take(),
                split_reported_at: self.split_reported_at,
                ..Self::default()
            };
        }
        self.choice = choice;
    }

    pub(super) fn record_confirmation(&mut self, request: u64, connections: u64) {
        if self.request.take_if(|own| *own == request).is_some() {
            self.stage = WriterStage::Closed;
            self.closed = u32::try_from(connections).unwrap_or(u32::MAX);
        }
    }

    pub(super) fn record_clients(&mut self, service: &Service, counts: &[BackendClients]) {
        if let Some(writer) = service.writer() {
            for count in counts.iter().filter(|one| one.backend == writer.id()) {
                self.clients.record(count.open, count.begun);
            }
        } else if self.choice.is_none() {
            let used = counts.iter().rev().filter(|count| count.open > 0);
            self.busiest = Some(match used.max_by_key(|count| count.open) {
                Some(count) => (
                    service.backend(count.backend).and_then(Backend::server),
                    u32::try_from(count.open).unwrap_or(u32::MAX),
                ),
                None => (service.former_server, 0),
            });
        }
    }
}

/// The decisions. `service` is `None` on a node whose file lacks it, or gives it another `balance`.
impl Follower {
    /// Moves on to the stage that the other nodes allow, and returns how the proxy has to treat the clients.
    pub(super) fn advance(
        &mut self,
        service: Option<&Service>,
        others: Others<'_>,
        standing: Standing,
    ) -> Option<WriterUse> {
        let (stamp, choice) = self.choice?;
        // The row of a later choice follows the advertisement with some delay.
        let is_overtaken = others.node.quorum.is_some()
            && (self.rivals(others)).any(|report| report.choice > Some(stamp));
        let is_cut_off = !standing.has_majority || is_overtaken;
        let stays = match self.stage {
            WriterStage::Closing => service.is_some(),
            WriterStage::Open => service.is_some() && !is_cut_off,
            WriterStage::Closed | WriterStage::Cleared => false,
        };
        if !stays {
            let have_all = |stage| others.before(stamp, stage).next().is_none();
            let may_admit = service.is_some() && standing.has_started && !is_cut_off;
            self.stage = if !standing.may_ignore_silent_nodes || !have_all(WriterStage::Closed) {
                WriterStage::Closed
            } else if may_admit && have_all(WriterStage::Cleared) {
                WriterStage::Open
            } else {
                WriterStage::Cleared
            };
        }
        let admission = match self.stage {
            WriterStage::Open => Admission::Open,
            _ if is_cut_off && self.opened.is_some() => Admission::CutOff,
            _ => Admission::Waiting,
        };
        Some(WriterUse { choice, admission })
    }

    /// The reports of the nodes that admit clients to another writer.
    pub(super) fn rivals<'a>(
        &self,
        others: Others<'a>,
    ) -> impl Iterator<Item = &'a WriterReport> + use<'a> {
        let own = self.server();
        (others.reports()).filter(move |one| one.stage == WriterStage::Open && one.server != own)
    }

    /// Asks the proxy to confirm the pool, which has to be ordered before. `requests` counts these.
    pub(super) fn request_confirmation(
        &mut self,
        service: &Service,
        requests: &mut u64,
        effects: &mut Effects,
    ) {
        if self.choice.is_some() && self.stage == WriterStage::Closing && self.request.is_none() {
            *requests += 1;
            effects.push(Output::ConfirmPool {
                service: service.id(),
                request: *self.request.insert(*requests),
            });
        }
    }

    /// When most nodes find the writer down, all servers are checked at once. They may have failed together.
    pub(super) fn watch_writer(
        &mut self,
        service: &Service,
        others: Others<'_>,
        effects: &mut Effects,
    ) {
        let Some((stamp, choice)) = self.choice else {
            return;
        };
        let vote = self.vote(Some(service), others);
        if !others.count_votes(stamp, vote).is_down() {
            self.search = None;
            self.has_failed &= (service.writer()).is_none_or(|one| one.verdict() != Verdict::Up);
        } else if self.search.is_none() {
            (self.search, self.has_failed) = (Some((others.now, BTreeSet::new())), true);
            effects.request_health_checks(service.backends().iter().map(Backend::id));
        }
        let side = (others.reports())
            .filter(|one| one.stage == WriterStage::Open && one.server == Some(choice.server));
        self.clients.add_side(side.map(|report| report.clients));
    }

    /// Reports a change when this node begins to admit clients, because all nodes have their counts by then.
    pub(super) fn report_change(
        &mut self,
        service: &Service,
        others: Others<'_>,
        effects: &mut Effects,
    ) {
        let Some((stamp, choice)) = self.choice.filter(|_| self.stage == WriterStage::Open) else {
            return;
        };
        let name = service.writer().map(|writer| writer.name().to_owned());
        let before = self.opened.take();
        // The event needs the name of a writer that has left the file.
        let same = before.clone().filter(|(old, _)| *old == choice.server);
        let known = name.clone().or(same.and_then(|(_, name)| name));
        self.opened = Some((choice.server, known));
        let is_new = (before.as_ref()).map_or(self.closed > 0, |(old, _)| *old != choice.server);
        if is_new {
            let current = others.reports().filter(|one| one.choice == Some(stamp));
            let closed = current.map(|report| report.closed).chain([self.closed]);
            effects.push(Output::WriterChanged(WriterChange {
                service: service.id(),
                from: before.as_ref().and_then(|(_, name)| name.clone()),
                to: name,
                cause: choice.cause,
                closed: closed.map(u64::from).sum(),
            }));
        }
    }

    /// Reports that both sides of a partition had clients. Call this for each new row.
    pub(super) fn report_split(&mut self, service: &Service, now: Time, effects: &mut Effects) {
        let is_split = (self.choice).is_some_and(|(_, one)| one.cause == WriterCause::SplitBrain);
        let is_known = (self.split_reported_at).is_some_and(|at| now.since(at) < SAME_SPLIT);
        if is_split && !is_known && self.opened.is_some() {
            self.split_reported_at = Some(now);
            let writer = self.server().and_then(|server| service.backend_at(server));
            effects.push(Output::WritersDiverged {
                service: service.id(),
                writer: writer.map(|writer| writer.name().to_owned()),
            });
        }
    }

    /// Here `service` can have any `balance`, because its checks count with any file.
    pub(super) fn vote(&self, service: Option<&Service>, others: Others<'_>) -> WriterVote {
        if others.node.settings.witness {
            return WriterVote::Abstain;
        }
        let Some((service, server)) = service.zip(self.server()) else {
            return WriterVote::Keep;
        };
        let writer = if service.is_single() {
            service.writer()
        } else {
            service.backend_at(server)
        };
        match writer {
            Some(writer) if writer.is_surely_down() => WriterVote::Down,
            None if service.is_single() => WriterVote::Absent,
            Some(_) | None => WriterVote::Keep,
        }
    }

    /// `None` until the proxy has counted the clients of a service without a choice.
    pub(super) fn report(
        &self,
        service: Option<&Service>,
        others: Others<'_>,
    ) -> Option<WriterReport> {
        let (server, clients, side_clients) = match self.choice {
            Some(_) => (self.server(), self.clients.own(), self.clients.side()),
            None => (self.busiest).map(|(server, open)| (server, open, open))?,
        };
        Some(WriterReport {
            service: others.service,
            choice: self.choice.map(|(stamp, _)| stamp),
            server,
            stage: self.stage,
            vote: self.vote(service, others),
            closed: self.closed,
            side_clients,
            clients,
        })
    }
}
