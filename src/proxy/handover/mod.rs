//! The move of all open connections and UDP sessions from one daemon to the next, in an upgrade.
//!
//! ```text
//!   old proxy                                              new proxy
//!   serves new clients                                     is paused: admits no client
//!   first pass: connections with a backend  ── batch ──▶   continues them
//!                                           ◀── done ───   … and so on
//!   closes its listeners, and pauses
//!   last pass: all that is left             ── batch ──▶   continues them, or queues them
//!   closes the stream                       ──────────▶    resumes
//! ```
//!
//! Only the connections of one batch stand still, so their stall doesn't grow with the number of
//! connections. New clients wait only during the last pass.
//!
//! **Each connection has one owner.** A worker removes it from its table and from epoll before it
//! enters a batch, and never takes it back. The move begins after the new daemon has taken over the
//! node, so a daemon that fails before that has had no connection.
//!
//! **Only one proxy admits clients.** A moved connection still counts in the limits of the old proxy,
//! and the new one resumes when it has counted all. Tickets keep their times, and so their order.
//!
//! **Later versions read the batches.** A batch is JSON, in which a new field needs a default, and no
//! name may change. That also holds for the proxy's own types in it, such as `Reply`. Any other change
//! needs a new [`HANDOVER_FORMAT`]. Both daemons have the same monotonic clock.

pub(crate) mod stream;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::control::Proxy;
use crate::limits::load::BackendPermit;
use crate::model::plan::MovedService;
use crate::socket::attachments::{Incoming, Outgoing};
use crate::socket::listener::ListenerId;
use crate::worker::Worker;
use crate::worker::handover::{Entries, Pass};

/// The version of the stream that this proxy writes. A new daemon has to read it.
pub const HANDOVER_FORMAT: u32 = 1;

/// What moves to the new daemon in one step.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Batch {
    /// The services of the entries. The new file may lack them.
    services: Vec<MovedService>,
    pub(crate) entries: Entries,
}

/// Moves all connections and sessions of `proxy` to the new daemon at the other end of `stream`, and
/// closes the listeners. Waits for that daemon without a time limit, and relays the remaining
/// connections meanwhile. Fails if the daemon has ended.
pub fn send_connections(proxy: &Proxy, stream: &UnixStream) -> io::Result<()> {
    send_pass(proxy, Pass::default(), stream)?;
    let backlogs = proxy.call_workers(Worker::export_listeners);
    proxy.set_paused(true);
    send_pass(proxy, Pass::last(), stream)?;
    for entries in backlogs {
        send_batch(proxy, entries, Outgoing::default(), stream)?;
    }
    Ok(())
}

fn send_pass(proxy: &Proxy, pass: Pass, stream: &UnixStream) -> io::Result<()> {
    let mut passes = vec![pass; proxy.count_workers()];
    // A worker that has finished still reads datagrams for sessions that have moved.
    while passes.iter().any(|pass| !pass.is_finished) {
        for (number, pass) in passes.iter_mut().enumerate() {
            let mut next = *pass;
            let export = move |worker: &mut Worker| (worker.export_batch(&mut next), next);
            let answer = proxy.call_worker(number, export).recv();
            let ((entries, attachments), next) = answer.map_err(io::Error::other)?;
            *pass = next;
            send_batch(proxy, entries, attachments, stream)?;
        }
    }
    Ok(())
}

fn send_batch(
    proxy: &Proxy,
    entries: Entries,
    attachments: Outgoing,
    stream: &UnixStream,
) -> io::Result<()> {
    if entries.is_empty() {
        return Ok(());
    }
    let ids: BTreeSet<_> = entries.iter().map(|(service, _)| *service).collect();
    let export = |id| proxy.service_table().export(id);
    let services = ids.into_iter().filter_map(export).collect();
    let text = serde_json::to_vec(&Batch { services, entries })?;
    stream::write(stream, &text, attachments)?;
    stream::await_confirmation(stream)
}

/// Lets `proxy` continue the connections and sessions that the old daemon sends, until that closes
/// `stream`. Calls `report_progress` after each batch. [`Proxy::pause`] has to precede.
pub fn receive_connections(
    proxy: &Proxy,
    stream: &UnixStream,
    report_progress: impl Fn(),
) -> io::Result<()> {
    let mut importer = None;
    while let Some((text, attachments)) = stream::read(stream)? {
        match serde_json::from_slice(&text) {
            // The workers have their listeners only when the first batch arrives.
            Ok(batch) => importer
                .get_or_insert_with(|| Importer::new(proxy))
                .import(batch, attachments),
            Err(error) => tracing::error!(%error, "connections of the old daemon are cut"),
        }
        report_progress();
        stream::confirm(stream)?;
    }
    Ok(())
}

/// Divides the entries of batches among the workers.
struct Importer<'a> {
    proxy: &'a Proxy,
    /// The number of the worker that has each listener.
    workers: BTreeMap<ListenerId, usize>,
    next_worker: usize,
}

impl<'a> Importer<'a> {
    fn new(proxy: &'a Proxy) -> Self {
        let listeners = proxy.call_workers(|worker| worker.listener_ids());
        let of_worker =
            |(number, ids): (usize, Vec<_>)| ids.into_iter().map(move |id| (id, number));
        Self {
            proxy,
            workers: listeners
                .into_iter()
                .enumerate()
                .flat_map(of_worker)
                .collect(),
            next_worker: 0,
        }
    }

    /// Returns when the workers have all entries of `batch`.
    fn import(&mut self, batch: Batch, attachments: Incoming) {
        let reserve = |service| self.proxy.reserve_service(service);
        let services: BTreeMap<_, _> = batch.services.iter().map(reserve).collect();
        let mut parts: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        let total = batch.entries.len();
        for (service, entry) in batch.entries {
            let Some(service) = services.get(&service) else {
                continue;
            };
            let permit = entry.endpoint().map_or(BackendPermit(None), |endpoint| {
                self.proxy
                    .service_table()
                    .take_place(service.index, endpoint)
            });
            let owner = entry.listener().and_then(|id| self.workers.get(&id));
            let number = owner.copied().unwrap_or_else(|| {
                self.next_worker = (self.next_worker + 1) % self.proxy.count_workers();
                self.next_worker
            });
            let part = parts.entry(number).or_default();
            part.push((service.index, entry, permit));
        }
        let attachments = Arc::new(attachments);
        let mut answers = Vec::new();
        for (number, part) in parts {
            let attachments = Arc::clone(&attachments);
            answers.push(self.proxy.call_worker(number, move |worker| {
                let import =
                    |(service, entry, permit)| worker.import(service, entry, permit, &attachments);
                part.into_iter().filter_map(import).count()
            }));
        }
        let imported: usize = answers.iter().filter_map(|count| count.recv().ok()).sum();
        if imported < total {
            let connections = total - imported;
            tracing::error!(
                connections,
                "incomplete connections of the old daemon are cut"
            );
        }
    }
}
