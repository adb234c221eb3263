//! A TCP connection on its way to a new daemon.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::by_name::{ByName, Step};
use super::{Connecting, Connection, Delays, Keepalive, Origin, Queued, Stage};
use crate::balance::selection::BackendSelection;
use crate::context::WorkerContext;
use crate::limits::load::BackendPermit;
use crate::model::ending::{Exchange, Reply};
use crate::model::plan::ServiceIndex;
use crate::model::record::{CloseReason, MovedRecord};
use crate::socket::attachments::{Incoming, Outgoing};
use crate::socket::side::{MovedSide, Side};
use crate::socket::token::EventSource;
use crate::tcp::attempt::ConnectAttempt;
use crate::tcp::relay::{MovedRelay, Outcome, Relay};
use chinthe_config::RequestedName;
use chinthe_model::{EndpointId, PoolTarget, Time};

/// What a new daemon needs to continue a [`Connection`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MovedConnection {
    client: MovedSide,
    stage: MovedStage,
    accepted_at: Time,
    announced: Option<(SocketAddr, SocketAddr)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    server_name: Option<RequestedName>,
    record: Option<MovedRecord>,
    has_keepalive: bool,
    exchange: Exchange,
    reply: Reply,
}

/// A [`Stage`] without the backends that have failed for the client. The new daemon has new pools, in
/// which they may have returned.
#[derive(Debug, Serialize, Deserialize)]
enum MovedStage {
    ByName {
        step: Step,
        listener: SocketAddr,
        /// Orders the clients that were accepted at the same time.
        tag: u32,
    },
    /// The part of the PROXY header that has arrived is still in the socket.
    Accepted,
    Connecting {
        delays: Delays,
        target: PoolTarget,
        backend: MovedSide,
        started: Time,
        overdue_at: Option<Time>,
        times_out_at: Time,
    },
    Queued {
        delays: Delays,
        since: Time,
        /// Orders the clients that were accepted at the same time.
        tag: u32,
    },
    AwaitingVerdict {
        delays: Delays,
        retry_at: Time,
    },
    Relaying(MovedRelay),
}

impl MovedConnection {
    /// The backend at which the connection has a place.
    pub(crate) fn endpoint(&self) -> Option<EndpointId> {
        match &self.stage {
            MovedStage::Connecting { target, .. } => Some(target.endpoint()),
            MovedStage::Relaying(relay) => Some(relay.endpoint),
            MovedStage::ByName { .. }
            | MovedStage::Accepted
            | MovedStage::Queued { .. }
            | MovedStage::AwaitingVerdict { .. } => None,
        }
    }
}

impl Connection {
    pub(crate) fn is_relaying(&self) -> bool {
        matches!(self.stage, Stage::Relaying(_))
    }

    /// Gives the connection up for a new daemon. It keeps its places in the limits of this daemon,
    /// which still admits clients.
    pub(crate) fn export(
        mut self,
        out: &mut Outgoing,
        context: &mut WorkerContext,
    ) -> MovedConnection {
        self.end_probes(context);
        if let Stage::ByName(stage) = &self.stage {
            stage.leave(self.service, context);
        }
        let registry = &context.registry;
        let stage = match self.stage {
            Stage::ByName(stage) => MovedStage::ByName {
                step: stage.step,
                listener: stage.listener,
                tag: stage.ticket.tag,
            },
            Stage::Accepted => MovedStage::Accepted,
            Stage::Connecting(connecting) => match connecting.attempt {
                Some(attempt) => {
                    attempt.permit.keep();
                    MovedStage::Connecting {
                        delays: connecting.delays,
                        target: attempt.target,
                        backend: attempt.side.export(out, registry),
                        started: attempt.started,
                        overdue_at: attempt.overdue_at,
                        times_out_at: attempt.times_out_at,
                    }
                }
                None => MovedStage::AwaitingVerdict {
                    delays: connecting.delays,
                    retry_at: context.now,
                },
            },
            Stage::Queued(queued) => {
                let queue = context.backend_queue(self.service);
                queue.leave(queued.ticket, &queued.demand);
                MovedStage::Queued {
                    delays: queued.connecting.delays,
                    since: queued.since,
                    tag: queued.ticket.tag,
                }
            }
            Stage::AwaitingVerdict { retry_at, delays } => {
                MovedStage::AwaitingVerdict { delays, retry_at }
            }
            Stage::Relaying(relay) => MovedStage::Relaying(relay.export(out, registry)),
        };
        let origin = self.origin.unwrap_or_default();
        if let Some(permit) = origin.permit {
            permit.keep();
        }
        MovedConnection {
            client: self.client.export(out, registry),
            stage,
            accepted_at: self.accepted_at,
            announced: origin.announced,
            server_name: origin.server_name,
            record: self.record.map(|record| {
                let backend = record.served.map(|served| served.backend);
                record.export(backend)
            }),
            has_keepalive: self.keepalive == Keepalive::On,
            exchange: self.exchange,
            reply: self.reply,
        }
    }

    /// Continues a connection of the old daemon, and counts it, also above the limits. `permit` is
    /// its place at [`MovedConnection::endpoint`]. `None` if an attachment is missing.
    pub(crate) fn import(
        moved: MovedConnection,
        service: ServiceIndex,
        permit: BackendPermit,
        slot: usize,
        attachments: &Incoming,
        context: &mut WorkerContext,
    ) -> Option<(Self, Outcome)> {
        let has_origin = moved.announced.is_some() || moved.server_name.is_some();
        let server_name = moved.server_name.as_ref().map(|name| name.text.clone());
        let origin = has_origin.then(|| Origin {
            announced: moved.announced,
            server_name: moved.server_name,
            ..Origin::default()
        });
        let mut connection = Self {
            service,
            client: Side::import(&moved.client, attachments, context.next_tag())?,
            stage: Stage::Accepted,
            accepted_at: moved.accepted_at,
            origin: origin.map(Box::new),
            record: moved
                .record
                .map(|record| record.import(context.logged(service), server_name)),
            is_runnable: false,
            keepalive: if moved.has_keepalive {
                Keepalive::On
            } else {
                Keepalive::Off
            },
            exchange: moved.exchange,
            reply: moved.reply.after_upgrade(),
        };
        let Some(stage) = connection.import_stage(moved.stage, permit, slot, attachments, context)
        else {
            connection.client.reset();
            return None;
        };
        connection.stage = stage;
        if !matches!(connection.stage, Stage::ByName(_)) {
            context.add_moved_connection(service);
        }
        connection.take_missing_permit(context);
        let backend = match &connection.stage {
            Stage::Connecting(connecting) => connecting.attempt.as_ref().map(|one| &one.side),
            Stage::Relaying(relay) => Some(&relay.backend),
            Stage::ByName(_)
            | Stage::Accepted
            | Stage::Queued(_)
            | Stage::AwaitingVerdict { .. } => None,
        };
        let register = |side: &Side| {
            let tag = side.tag;
            side.register(
                &context.registry,
                EventSource::Connection { slot, tag }.token(),
            )
        };
        let mut sides = std::iter::once(&connection.client).chain(backend);
        let outcome = match sides.try_for_each(register) {
            // Out of memory. Without events the connection would hang.
            Err(_) => Outcome::Close(CloseReason::Cut),
            // The new file may have removed the backend.
            Ok(()) => match connection.follow_pools(slot, context) {
                close @ Outcome::Close(_) => close,
                // The old daemon may have ended the connection's turn while it could continue.
                Outcome::Wait | Outcome::Continue => Outcome::Continue,
            },
        };
        Some((connection, outcome))
    }

    fn import_stage(
        &self,
        stage: MovedStage,
        permit: BackendPermit,
        slot: usize,
        attachments: &Incoming,
        context: &mut WorkerContext,
    ) -> Option<Stage> {
        let service = self.service;
        let connecting = |delays, attempt, context: &WorkerContext| {
            let needs_address = context.pools.needs_address(service);
            let client = needs_address.then(|| self.client_address()).flatten();
            Box::new(Connecting {
                selection: BackendSelection::new(service, 0, client.map(|client| client.ip())),
                attempt,
                pools_version: context.pools.version,
                delays,
                prefers_fresh_port: false,
            })
        };
        Some(match stage {
            MovedStage::ByName {
                step,
                listener,
                tag,
            } => {
                let ticket = context.ticket(self.accepted_at, tag, slot);
                Stage::ByName(Box::new(ByName::import(
                    step, listener, ticket, service, context,
                )))
            }
            MovedStage::Accepted => Stage::Accepted,
            MovedStage::Connecting {
                delays,
                target,
                backend,
                started,
                overdue_at,
                times_out_at,
            } => {
                let attempt = ConnectAttempt {
                    target,
                    permit,
                    side: Side::import(&backend, attachments, context.next_tag())?,
                    source_port: None,
                    started,
                    overdue_at,
                    times_out_at,
                };
                Stage::Connecting(connecting(delays, Some(attempt), context))
            }
            MovedStage::Queued { delays, since, tag } => {
                let connecting = connecting(delays, None, context);
                let ticket = context.ticket(self.accepted_at, tag, slot);
                let demand = connecting.selection.demand(&context.pools);
                context.backend_queue(service).join(ticket, demand.clone());
                context.counters(service).waiting.add(1);
                context.serve_backend_queue(service);
                Stage::Queued(Box::new(Queued {
                    connecting,
                    since,
                    ticket,
                    demand,
                }))
            }
            MovedStage::AwaitingVerdict { delays, retry_at } => {
                context.counters(service).waiting.add(1);
                context.has_retrying_clients = true;
                Stage::AwaitingVerdict { retry_at, delays }
            }
            MovedStage::Relaying(relay) => {
                Stage::Relaying(Relay::import(&relay, permit, attachments, context)?)
            }
        })
    }
}
