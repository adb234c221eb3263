//! A service with `balance = "single"`: which backend is the writer, and the pool that follows from it.
//! The part `writer` decides that.

use serde::{Deserialize, Serialize};

use super::pool::{build_pool_from_backends, time_to_mark_backends_down};
use super::{Backend, Service};
use crate::model::{
    AdminState, Balance, EndpointId, EndpointState, Pool, ServerId, ServiceSettings, Verdict,
    WriterChoice,
};

/// The writer of a service, and whether this node uses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterUse {
    /// The writer, and why it was chosen.
    pub choice: WriterChoice,
    /// What happens to this node's clients.
    pub admission: Admission,
}

/// What a node does with the clients of a service that has a writer. It never has any at another server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Admission {
    /// New clients wait until all nodes have left the other servers.
    Waiting,
    /// Clients go to the writer.
    Open,
    /// The other nodes may choose without this one, so it has no connections to the writer either.
    CutOff,
}

impl Backend {
    /// `None` for a group of addresses.
    pub(crate) fn server(&self) -> Option<ServerId> {
        ServerId::of(&self.settings().address)
    }

    /// Whether the service has a writer, and that is another server.
    pub fn is_standby(&self) -> bool {
        self.is_standby
    }

    /// Whether the backend has failed as the writer, and may lack the later writes.
    pub fn is_stale(&self) -> bool {
        self.is_stale
    }

    /// Whether operators, agents and stale marks let the backend become the writer.
    pub(crate) fn may_become_writer(&self) -> bool {
        self.admin_state() == AdminState::Ready
            && self.weight() > 0
            && !self.is_stale
            && !self.is_drained_by_agent()
    }

    /// Whether the backend is down by `fall` checks. At a node's start, a single one marks it as down.
    pub(crate) fn is_surely_down(&self) -> bool {
        self.verdict() == Verdict::Down
            && (self.has_full_rise_or_fall_streak() || self.settings().has_no_check)
    }
}

impl Service {
    /// Whether the service has `balance = "single"`.
    pub fn is_single(&self) -> bool {
        self.balance == Balance::Single
    }

    /// The first backend with this server.
    pub(crate) fn backend_at(&self, server: ServerId) -> Option<&Backend> {
        (self.backends.iter()).find(|backend| backend.server() == Some(server))
    }

    /// The backend that is the writer. `None` also if this node's file lacks it.
    pub fn writer(&self) -> Option<&Backend> {
        self.writer?;
        self.backends.iter().find(|backend| !backend.is_standby)
    }

    /// Returns whether anything has changed.
    pub(crate) fn set_writer(&mut self, writer: Option<WriterUse>) -> bool {
        let has_changed = std::mem::replace(&mut self.writer, writer) != writer;
        if has_changed {
            self.mark_standbys();
        }
        has_changed
    }

    pub(crate) fn mark_stale_backends(&mut self, is_stale: impl Fn(ServerId) -> bool) -> bool {
        let mut has_changed = false;
        for position in 0..self.backends.len() {
            let backend = &self.backends[position];
            let is_stale = backend.server().is_some_and(&is_stale);
            if is_stale != backend.is_stale {
                self.change_backend(position, |backend| backend.is_stale = is_stale);
                has_changed = true;
            }
        }
        has_changed
    }

    /// Follows a reload. The proxy gets the new pool before the next decision.
    pub(super) fn follow_balance(&mut self) {
        if self.is_single() {
            self.mark_standbys();
        } else if self.writer.take().is_some() {
            self.change_backends(|backend| (backend.is_standby, backend.is_stale) = (false, false));
        }
    }

    fn mark_standbys(&mut self) {
        let writer = self.writer.map(|writer| writer.choice.server);
        self.change_backends(|backend| {
            backend.is_standby = writer.is_some() && backend.server() != writer;
        });
    }

    /// The server that gets the new clients, if they all go to one.
    pub(super) fn only_server_in_use(&self) -> Option<ServerId> {
        let in_use = self.pool.get()?.backends_in_use();
        let only = in_use.first().filter(|_| in_use.len() == 1)?;
        self.backend(*only)?.server()
    }

    pub(super) fn build_pool_of_writer(&self, settings: &ServiceSettings) -> Pool {
        let admission = self.writer.map(|writer| writer.admission);
        let writer = self.writer();
        let mut candidates = self.backends.iter().filter(|one| one.may_become_writer());
        let is_down = candidates.all(|backend| backend.verdict() == Verdict::Down);
        let mut pool = match writer {
            Some(writer) if admission == Some(Admission::Open) => {
                build_pool_from_backends(&[writer], settings)
            }
            _ => Pool {
                balance: settings.balance,
                has_unchecked: !is_down && matches!(admission, None | Some(Admission::Waiting)),
                ..Pool::default()
            },
        };
        for backend in self.backends.iter() {
            for endpoint in backend.endpoints() {
                let has_failed = backend.admin_state().max(endpoint.admin) == AdminState::Maint
                    || endpoint.verdict() == Verdict::Down;
                let is_lost = backend.is_standby
                    || admission == Some(Admission::CutOff)
                    || has_failed && settings.closes_when_backend_down;
                let Some(address) = endpoint.address() else {
                    continue;
                };
                let id = EndpointId::new(address, backend.id());
                let state = if is_lost {
                    EndpointState::Lost
                } else {
                    EndpointState::Alive
                };
                pool.endpoints.insert(id, state);
                if endpoint.needs_report_of_next_connect() {
                    pool.avoided.insert(id);
                }
            }
        }
        // After a renaming, the writer's connections have to outlast the first lookup of its host name.
        let is_being_resolved = admission == Some(Admission::Open)
            && writer.is_some_and(|writer| writer.has_endpoint(None));
        Pool {
            verdict_time: time_to_mark_backends_down(&self.backends, &pool),
            is_down,
            closes_lost: admission.is_some() && !is_being_resolved,
            ..pool
        }
    }
}
