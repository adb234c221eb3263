//! The first steps of a client at a listener that several services share.
//!
//! ```text
//!   Header ──▶ Hello ──▶ Place ──▶ an ordinary connection of its service
//! ```
//!
//! The hello stays in the socket, so the backend gets every byte, and a client needs no buffer.
//! Meanwhile the client has a place at the node, but at no service. A client that each of the services
//! refuses by its address is closed without waiting for its hello.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};

use super::{CLIENT_GONE, Connection, NO_HEADER, Stage};
use crate::context::WorkerContext;
use crate::model::hello::{Hello, LONGEST_HELLO, read_hello};
use crate::model::plan::ServiceIndex;
use crate::model::record::CloseReason;
use crate::model::report::Rejection;
use crate::model::routes::Routes;
use crate::model::ticket::{Places, Ticket};
use crate::socket::listener::Listener;
use crate::tcp::relay::Outcome;
use chinthe_config::HELLO_TIMEOUT;
use chinthe_model::Time;

const NO_ROOM: Outcome = Outcome::Close(CloseReason::Rejected(Rejection::Resources));

/// What a client waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Step {
    /// The PROXY header of its sender.
    Header,
    /// Its TLS hello.
    Hello,
    /// A place at its service, in the accept queue.
    Place,
}

#[derive(Debug)]
pub(super) struct ByName {
    pub(super) step: Step,
    pub(super) listener: SocketAddr,
    pub(super) ticket: Ticket,
    routes: Arc<Routes>,
}

impl ByName {
    /// Continues a client of the old daemon, and counts it, also above the limits.
    pub(super) fn import(
        step: Step,
        listener: SocketAddr,
        ticket: Ticket,
        service: ServiceIndex,
        context: &mut WorkerContext,
    ) -> Self {
        let routes = context.routes_at(listener).unwrap_or_default();
        let stage = Self {
            step,
            listener,
            ticket,
            routes,
        };
        context.limits.connections.add_one();
        stage.join(service, context);
        stage
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        (self.step != Step::Place).then(|| self.ticket.arrived_at + HELLO_TIMEOUT)
    }

    /// Counts the client among those at its step.
    fn join(&self, service: ServiceIndex, context: &mut WorkerContext) {
        if self.step == Step::Place {
            context.limits.awaiting_place.add_one();
            context.counters(service).awaiting_place.add(1);
            context.join_accept_queue(Places::Service(service), self.ticket);
        } else {
            context.limits.undecided.add_one();
            context.undecided.insert(self.ticket);
        }
    }

    /// Undoes [`join`](Self::join).
    pub(super) fn leave(&self, service: ServiceIndex, context: &mut WorkerContext) {
        if self.step == Step::Place {
            context.limits.awaiting_place.remove_one();
            context.counters(service).awaiting_place.subtract_one();
            context.leave_accept_queue(Places::Service(service), self.ticket);
        } else {
            context.limits.undecided.remove_one();
            context.undecided.remove(&self.ticket);
        }
    }
}

impl Connection {
    /// Starts to wait for the server name of an accepted client. Until then the connection refers to
    /// the service of its listener.
    #[inline(never)]
    pub(crate) fn accept_undecided(
        client: TcpStream,
        sender: SocketAddr,
        listener: &Listener,
        slot: usize,
        context: &mut WorkerContext,
    ) -> Option<Self> {
        let service = listener.service;
        if context.shared.is_watched.load(Ordering::Relaxed) {
            context.note_client(service, &client);
        }
        let needs_header = context.needs_header(service, sender.ip());
        let Some(mut connection) = Self::register(client, service, slot, context) else {
            context.remove_client(Places::Node);
            return None;
        };
        let stage = Box::new(ByName {
            step: if needs_header {
                Step::Header
            } else {
                Step::Hello
            },
            listener: listener.address,
            ticket: context.ticket(context.now, connection.client.tag, slot),
            routes: listener.routes.clone().unwrap_or_default(),
        });
        stage.join(service, context);
        connection.stage = Stage::ByName(stage);
        Some(connection)
    }

    pub(super) fn is_undecided(&self) -> bool {
        matches!(&self.stage, Stage::ByName(stage) if stage.step != Step::Place)
    }

    /// The services among which the client's hello will choose. `None` at any other step.
    fn possible_services(&self) -> Option<impl Iterator<Item = ServiceIndex>> {
        match &self.stage {
            Stage::ByName(stage) if stage.step == Step::Hello => {
                Some(stage.routes.services.iter().copied())
            }
            _ => None,
        }
    }

    /// Why the client with this address is refused with any server name, if it is.
    pub(crate) fn refusal_of_any_name(
        &self,
        address: IpAddr,
        context: &WorkerContext,
    ) -> Option<CloseReason> {
        let services = self.possible_services()?;
        let mut reasons = services.map(|service| context.refusal_by_address(service, address));
        let first = reasons.next()??;
        reasons
            .all(|reason| reason.is_some())
            .then_some(CloseReason::Rejected(first))
    }

    /// Whether the client with this address is blocked at one of the services that it may ask for.
    pub(crate) fn is_blocked_for_a_name(&self, address: IpAddr, context: &WorkerContext) -> bool {
        let mut services = self.possible_services().into_iter().flatten();
        !context.orders.is_empty()
            && services.any(|one| context.orders.is_blocked(context.service_id(one), address))
    }

    /// Takes the steps that the client's bytes and the time allow.
    #[inline(never)]
    pub(super) fn advance_by_name(&mut self, slot: usize, context: &mut WorkerContext) -> Outcome {
        let Stage::ByName(stage) = &self.stage else {
            return Outcome::Wait;
        };
        let is_late = stage
            .deadline()
            .is_some_and(|deadline| context.now >= deadline);
        let is_address_new = stage.step == Step::Header;
        match stage.step {
            Step::Place if self.client.has_left() => return CLIENT_GONE,
            Step::Place => return Outcome::Wait,
            Step::Header => match self.read_header() {
                Err(Outcome::Wait) if is_late => return NO_HEADER,
                Err(outcome) => return outcome,
                Ok(()) => {}
            },
            Step::Hello => {}
        }
        let Stage::ByName(stage) = &mut self.stage else {
            return Outcome::Wait;
        };
        stage.step = Step::Hello;
        let bytes = &mut context.buffers.scratch()[..LONGEST_HELLO];
        let count = match self.client.socket().peek(bytes) {
            Ok(count) if !self.client.has_error => count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => 0,
            Ok(_) | Err(_) => return CLIENT_GONE,
        };
        let (service, name) = match read_hello(&bytes[..count]) {
            Hello::Named(name) => stage.routes.choose(Some(&name)),
            Hello::Incomplete if !is_late && !self.client.has_ended() => {
                let end = is_address_new
                    .then(|| self.refusal_of_any_name(self.client_address()?.ip(), context));
                return end.flatten().map_or(Outcome::Wait, Outcome::Close);
            }
            Hello::Incomplete | Hello::Other => stage.routes.choose(None),
        };
        if name.is_some() {
            self.origin.get_or_insert_default().server_name = name;
        }
        match service {
            Some(service) => self.ask_for_place(service, slot, context),
            // A check of the port is no client with a wrong name.
            None if count == 0 && self.client.has_ended() => CLIENT_GONE,
            None => Outcome::Close(CloseReason::Rejected(Rejection::ServerName)),
        }
    }

    /// Ends the client unless its hello has arrived since the last event.
    pub(crate) fn decide_or_give_way(
        &mut self,
        slot: usize,
        context: &mut WorkerContext,
    ) -> Outcome {
        match self.advance_by_name(slot, context) {
            Outcome::Wait if self.is_undecided() => {
                Outcome::Close(CloseReason::Rejected(Rejection::ServerName))
            }
            outcome => outcome,
        }
    }

    fn ask_for_place(
        &mut self,
        service: ServiceIndex,
        slot: usize,
        context: &mut WorkerContext,
    ) -> Outcome {
        self.service = service;
        if let Err(outcome) = self.apply_rules(context) {
            return outcome;
        }
        if !context.is_paused() && context.add_client(Places::Service(service)) {
            return self.enter_service(slot, context);
        }
        if context.limits.awaiting_place.open() >= context.limits.max_unserved() {
            return NO_ROOM;
        }
        if let Stage::ByName(stage) = &mut self.stage {
            stage.leave(service, context);
            stage.step = Step::Place;
            stage.join(service, context);
        }
        Outcome::Wait
    }

    /// Continues with a place at the client's service.
    pub(crate) fn enter_service(&mut self, slot: usize, context: &mut WorkerContext) -> Outcome {
        if let Stage::ByName(stage) = std::mem::replace(&mut self.stage, Stage::Accepted) {
            stage.leave(self.service, context);
        }
        let counters = context.counters(self.service);
        counters.connections.add(1);
        counters.active.add(1);
        self.accepted_at = context.now;
        self.admit(slot, context)
    }

    pub(super) fn close_by_name(self, context: &mut WorkerContext) {
        if let Stage::ByName(stage) = &self.stage {
            stage.leave(self.service, context);
        }
        context.counters(self.service).connections.add(1);
        context.remove_client(Places::Node);
        self.client.reset();
    }
}
