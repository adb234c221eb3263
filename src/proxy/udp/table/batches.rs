//! The turns in which a worker reads datagrams, and passes them on in batches.
//!
//! A socket's turn ends when the socket is empty or the batch is full, so one stream starves no other
//! session. A batch has only what had arrived by then, and leaves in the same loop of the worker.

use super::{Sessions, find_listener};
use crate::context::WorkerContext;
use crate::model::record::CloseReason;
use crate::socket::datagram::{Batch, Message, Route};
use crate::socket::listener::Listener;
use crate::socket::replies;
use crate::udp::session::Client;
use chinthe_wire::path_check;

impl Sessions {
    /// Passes one batch of the listener at `port` on.
    #[inline(never)]
    pub(crate) fn receive_datagrams(
        &mut self,
        listener: &mut Listener,
        port: u16,
        context: &mut WorkerContext,
    ) {
        let mut batch = self.batch.take().unwrap_or_else(Batch::new);
        listener.is_ready = batch.fill(&listener.socket).is_ok() && batch.is_full();
        let messages: Vec<_> = batch.messages().collect();
        for of_client in messages.chunk_by(|one, next| one.route == next.route) {
            if let Some(route) = of_client[0].route {
                let client = Client {
                    address: route.peer,
                    frontend: (route.local, port).into(),
                    listener: listener.number,
                };
                self.pass_on_all(client, of_client, listener, context);
            }
        }
        batch.clear();
        self.batch = Some(batch);
    }

    /// Passes on consecutive messages of one client. Without a session each datagram is handled
    /// singly, because it may begin one, wait, or count as refused.
    fn pass_on_all(
        &mut self,
        client: Client,
        mut messages: &[Message],
        listener: &Listener,
        context: &mut WorkerContext,
    ) {
        let mut datagrams = messages.iter().flat_map(|message| message.split());
        let has_question = datagrams.any(|datagram| datagram.bytes == path_check::QUESTION);
        while let [first, rest @ ..] = messages {
            if !has_question && let Some(slot) = self.by_client.get(&client).copied() {
                self.send(slot, &mut messages, context);
                continue;
            }
            for Message { bytes, route, .. } in first.split() {
                if bytes == path_check::QUESTION {
                    // If the answer is dropped, the other node repeats its question.
                    let answer = Message::single(path_check::ANSWER, route);
                    replies::send(&listener.socket, &[answer]);
                } else {
                    self.pass_on(listener.service, client, context.now, bytes, context);
                }
            }
            messages = rest;
        }
    }

    /// Gives the sessions in `slots` a turn for their backends' datagrams. A stale event does no harm:
    /// the slot is empty, or its new session has nothing to read.
    #[inline(never)]
    pub(crate) fn relay_answers(
        &mut self,
        slots: impl Iterator<Item = usize>,
        listeners: &[Listener],
        context: &WorkerContext,
    ) {
        let mut batch = self.batch.take().unwrap_or_else(Batch::new);
        // The slot and the client of each message in the batch.
        let mut owners = Vec::new();
        for slot in slots {
            let Some(Some(session)) = self.slots.get_mut(slot) else {
                continue;
            };
            let result = session.receive_answers(&mut batch);
            owners.resize(batch.messages().len(), (slot, session.client));
            // An error can end the session, or give it another backend.
            if batch.is_full() || result.is_err() {
                self.send_answers(&batch, &owners, listeners, context);
                batch.clear();
                owners.clear();
            }
            if let Err(error) = result
                && let Some(session) = &mut self.slots[slot]
                && let Err(rejection) = session.handle_receive_error(&error, context)
            {
                self.end(slot, CloseReason::Rejected(rejection), context);
            }
        }
        self.send_answers(&batch, &owners, listeners, context);
        batch.clear();
        self.batch = Some(batch);
    }

    fn send_answers(
        &mut self,
        batch: &Batch,
        owners: &[(usize, Client)],
        listeners: &[Listener],
        context: &WorkerContext,
    ) {
        let mut messages = batch.messages();
        for owners in owners.chunk_by(|(_, one), (_, next)| one.listener == next.listener) {
            let answers = owners.iter().zip(&mut messages).map(|((_, client), one)| {
                let route = Some(Route {
                    local: client.frontend.ip(),
                    peer: client.address,
                });
                Message { route, ..one }
            });
            let answers: Vec<_> = answers.collect();
            let Some(listener) = find_listener(listeners, owners[0].1.listener) else {
                continue;
            };
            let deliveries = replies::send(&listener.socket, &answers);
            for ((slot, _), delivery) in owners.iter().zip(deliveries) {
                if let Some(session) = &mut self.slots[*slot] {
                    session.count_answer(delivery, context);
                }
            }
        }
    }
}
