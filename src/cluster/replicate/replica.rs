//! This node's copy of one table, with its fetches and pushes.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::source::Source;
use super::table::{Merged, Table};
use crate::ask::{Answer, Asker, Header, Outbox, Subject, to_json};
use crate::peer::{Peer, Peers};
use crate::publish::{Json, Pair};
use chinthe_core::{MemberId, Time};

/// Most nodes have the same rows, so a node fetches from one at a time. It turns to the next one if a
/// fetch takes longer than this.
const SLOW_FETCH: Duration = Duration::from_millis(250);
/// After a fetch, the table gets this time to show its new fingerprint.
const MERGE_TIME: Duration = Duration::from_millis(20);
/// Enough for the largest table on a slow link.
const FETCH_TIMEOUT: Duration = Duration::from_secs(120);
/// A table that never settles publishes its fingerprint after this many of its settling times.
const MAX_SETTLING_TIMES: u32 = 10;
/// The shortest time between two pushes.
const PUSH_INTERVAL: Duration = Duration::from_millis(100);
/// In a large cluster the time between two pushes is this much for each peer. So a node receives at most
/// 50 pushes per second. The same goes for the fetches of a table that can wait.
const INTERVAL_PER_PEER: Duration = Duration::from_millis(20);

#[derive(Debug, Clone)]
pub(crate) struct Replica<T> {
    pub(crate) table: T,
    subject: Subject,
    sources: BTreeMap<MemberId, Source>,
    fingerprint: u64,
    published: Option<u64>,
    /// When the fingerprint last changed, and when it first differed from the published one.
    changed_at: Time,
    unpublished_since: Time,
    may_fetch_at: Time,
    may_push_at: Time,
}

impl<T: Table> Replica<T> {
    pub(crate) fn new(subject: Subject, table: T) -> Self {
        Self {
            fingerprint: table.fingerprint(),
            table,
            subject,
            sources: BTreeMap::new(),
            published: None,
            changed_at: Time::ZERO,
            unpublished_since: Time::ZERO,
            may_fetch_at: Time::ZERO,
            may_push_at: Time::ZERO,
        }
    }

    /// Compares the table with the fingerprints that the `peers` publish under `key`. Returns the own
    /// one if it has to be published.
    pub(crate) fn compare(&mut self, key: &Json<u64>, peers: &Peers, now: Time) -> Option<Pair> {
        let own = self.table.fingerprint();
        if own != self.fingerprint {
            if self.published == Some(self.fingerprint) {
                self.unpublished_since = now;
            }
            (self.fingerprint, self.changed_at) = (own, now);
        }
        self.sources.retain(|id, _| peers.contains_key(id));
        for (id, peer) in peers {
            let published = peer.entry().and_then(|entry| key.read(&entry.values));
            let source = self.sources.entry(*id).or_default();
            source.compare(own, published, now);
        }
        let is_due = self.publish_at().is_some_and(|at| now >= at);
        is_due.then(|| key.write(self.published.insert(own)))
    }

    fn publish_at(&self) -> Option<Time> {
        let settled_at = self.changed_at + T::SETTLING_TIME;
        let latest = self.unpublished_since + T::SETTLING_TIME * MAX_SETTLING_TIMES;
        match self.published {
            None => Some(Time::ZERO),
            Some(published) => (published != self.fingerprint).then_some(settled_at.min(latest)),
        }
    }

    /// Fetches from `node` before all others, because an operator waits for its rows.
    pub(crate) fn fetch_at_once(&mut self, node: MemberId) {
        self.sources.entry(node).or_default().has_more = true;
        self.may_fetch_at = Time::ZERO;
    }

    pub(crate) fn begin_due_fetch(&mut self, asker: &mut Asker, now: Time) {
        let is_due = |source: &Source| source.fetch_at().is_some_and(|at| now >= at);
        let due = self.sources.iter_mut().filter(|(_, source)| is_due(source));
        let next = due.min_by_key(|(_, source)| (!source.has_more, source.tried_at));
        if let Some((node, source)) = next.filter(|_| now >= self.may_fetch_at) {
            source.begin_fetch(now);
            let summary = to_json(&self.table.summary());
            asker.ask(self.subject, summary, [*node], now + FETCH_TIMEOUT);
            self.may_fetch_at = now + SLOW_FETCH.max(self.fetch_pause());
        }
    }

    /// The time between two fetches. While many nodes push rows, all fingerprints differ, and a fetch
    /// mostly gets what the next pushes would bring.
    fn fetch_pause(&self) -> Duration {
        let pause = INTERVAL_PER_PEER * self.sources.len() as u32;
        pause.min(T::SETTLING_TIME).max(MERGE_TIME)
    }

    /// The answer to another node's fetch.
    pub(crate) fn rows_for(&self, summary: &[u8], now: Time) -> Vec<u8> {
        let summary = serde_json::from_slice(summary).ok();
        let rows = summary.map(|summary| self.table.rows_missing_from(&summary, now));
        to_json(&rows)
    }

    pub(crate) fn end_fetch(&mut self, from: MemberId, answer: Option<Answer>, now: Time) {
        let asked_at = self.sources.get(&from).and_then(Source::fetching_since);
        let is_whole = answer.is_some_and(|Answer { bytes, made_at }| {
            self.merge(
                from,
                &bytes,
                asked_at.unwrap_or(made_at).min(made_at)..=made_at,
            )
        });
        if let Some(source) = self.sources.get_mut(&from) {
            source.end_fetch(is_whole, now);
        }
        // If each failure began the next fetch, an overloaded node would soon fetch from all nodes at
        // once, and stay overloaded.
        if is_whole {
            self.may_fetch_at = self.may_fetch_at.min(now + self.fetch_pause());
        }
    }

    pub(crate) fn push_if_due(&mut self, peers: &Peers, outbox: &mut Outbox, now: Time) {
        if now >= self.may_push_at {
            self.push(peers, outbox, now);
        }
    }

    /// Sends the next new rows to all peers.
    pub(crate) fn push(&mut self, peers: &Peers, outbox: &mut Outbox, now: Time) {
        if let Some(rows) = self.table.take_news(now) {
            let (subject, rows) = (self.subject, to_json(&rows));
            for address in peers.values().filter_map(Peer::address) {
                outbox.send(address, Header::Push { subject }, &rows);
            }
            self.may_push_at = now + PUSH_INTERVAL.max(INTERVAL_PER_PEER * peers.len() as u32);
        }
    }

    pub(crate) fn handle_push(&mut self, from: MemberId, rows: &[u8], now: Time) {
        if !self.merge(from, rows, now..=now) {
            self.sources.entry(from).or_default().has_more = true;
        }
    }

    fn merge(&mut self, from: MemberId, rows: &[u8], made: RangeInclusive<Time>) -> bool {
        let rows = serde_json::from_slice(rows);
        rows.is_ok_and(|rows| self.table.merge(from, rows, made) == Merged::Whole)
    }

    /// The nodes that publish the fingerprint of this node's table.
    pub(crate) fn equal_nodes(&self) -> impl Iterator<Item = MemberId> {
        self.nodes_where(Source::is_equal)
    }

    /// The nodes whose rows this node has had at some time.
    pub(crate) fn covered_nodes(&self) -> impl Iterator<Item = MemberId> {
        self.nodes_where(Source::has_been_covered)
    }

    /// The nodes whose table should have become equal long ago.
    pub(crate) fn differing_nodes(&self, now: Time) -> impl Iterator<Item = MemberId> {
        self.nodes_where(move |source| source.keeps_differing(T::BECOMES_EQUAL, now))
    }

    fn nodes_where(&self, test: impl Fn(&Source) -> bool) -> impl Iterator<Item = MemberId> {
        let selected = self.sources.iter().filter(move |(_, source)| test(source));
        selected.map(|(node, _)| *node)
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        let fetch_at = self.sources.values().filter_map(Source::fetch_at).min();
        let fetch_at = fetch_at.map(|at| at.max(self.may_fetch_at));
        let push_at = self.table.has_news().then_some(self.may_push_at);
        [fetch_at, push_at, self.publish_at()]
            .into_iter()
            .flatten()
            .min()
    }
}
