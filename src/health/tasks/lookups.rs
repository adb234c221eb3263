//! One task for each DNS name, which looks it up again and again for all backends that have it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, ToSocketAddrs};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::Task;
use super::name_servers::{ServiceRecord, look_up_addresses, look_up_records};

/// From the end of one lookup to the start of the next.
const INTERVAL: Duration = Duration::from_secs(2);

/// A reply with this many addresses may be a part of them: Consul's `udp_answer_limit` is 3 by default,
/// and 8 at most.
const CUT_REPLY: RangeInclusive<usize> = 3..=8;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Query {
    Host(String),
    Service(String),
}

/// The result of a [`Query`]. The field for the other kind of query is empty.
#[derive(Debug, Clone, Default)]
pub(super) struct Found {
    pub(super) addresses: BTreeSet<IpAddr>,
    pub(super) records: Vec<ServiceRecord>,
}

/// `None` until the first lookup has ended.
type Latest = watch::Receiver<Option<Result<Found, String>>>;

/// The running lookups. Each one ends when no backend needs it any more.
#[derive(Clone, Default)]
pub(crate) struct Lookups(Arc<Mutex<BTreeMap<Query, Weak<Lookup>>>>);

struct Lookup {
    query: Query,
    latest: Latest,
    all: Lookups,
    _task: Task,
}

impl Drop for Lookup {
    fn drop(&mut self) {
        let mut all = self.all.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.remove(&self.query);
    }
}

/// The lookups that one backend needs.
pub(super) struct Subscriptions {
    all: Lookups,
    own: BTreeMap<Query, (Arc<Lookup>, Latest)>,
}

impl Subscriptions {
    pub(super) fn new(all: &Lookups) -> Self {
        Self {
            all: all.clone(),
            own: BTreeMap::new(),
        }
    }

    /// Starts the lookups of `query` unless they run.
    pub(super) fn add(&mut self, query: &Query) -> &mut Latest {
        let (_, latest) = self.own.entry(query.clone()).or_insert_with(|| {
            let mut all = self.all.0.lock().unwrap_or_else(PoisonError::into_inner);
            let lookup = all.get(query).and_then(Weak::upgrade).unwrap_or_else(|| {
                let (results, latest) = watch::channel(None);
                Arc::new(Lookup {
                    query: query.clone(),
                    latest,
                    all: self.all.clone(),
                    _task: Task::spawn(look_up_repeatedly(query.clone(), results)),
                })
            });
            all.insert(query.clone(), Arc::downgrade(&lookup));
            let latest = lookup.latest.clone();
            (lookup, latest)
        });
        latest
    }

    pub(super) fn retain(&mut self, is_needed: impl Fn(&Query) -> bool) {
        self.own.retain(|query, _| is_needed(query));
    }

    /// The latest result. Waits only for the first one.
    pub(super) async fn result(&mut self, query: &Query) -> Result<Found, String> {
        let latest = self.add(query).wait_for(Option::is_some).await;
        latest
            .ok()
            .and_then(|latest| latest.clone())
            .unwrap_or_else(|| Err("the lookup has stopped".into()))
    }

    /// Waits until one of the lookups has a result that [`result`](Self::result) has not returned yet.
    pub(super) async fn changed(&mut self) {
        let changes = self
            .own
            .values_mut()
            .map(|(_, latest)| Box::pin(latest.changed()));
        let _ = futures_util::future::select_all(changes).await;
    }
}

async fn look_up_repeatedly(query: Query, results: watch::Sender<Option<Result<Found, String>>>) {
    let mut known = Found::default();
    loop {
        let result = match &query {
            Query::Host(host) => look_up_host(host, &known.addresses)
                .await
                .map(|found| known.addresses = found),
            Query::Service(name) => look_up_records(name)
                .await
                .map(|found| known.records = found),
        };
        results.send_replace(Some(result.map(|()| known.clone())));
        sleep(INTERVAL).await;
    }
}

/// Asks the system's resolver, which also reads `/etc/hosts`. It uses no EDNS by default, so a reply
/// that may be cut, and that differs from the `known` addresses, is completed by a second query.
async fn look_up_host(host: &str, known: &BTreeSet<IpAddr>) -> Result<BTreeSet<IpAddr>, String> {
    let query = (host.to_owned(), 0);
    let lookup = spawn_blocking(move || query.to_socket_addrs()).await;
    let found = lookup
        .map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())?;
    let (ipv4, ipv6): (BTreeSet<_>, _) =
        found.map(|address| address.ip()).partition(IpAddr::is_ipv4);
    let mut addresses = BTreeSet::new();
    for (is_ipv4, mut found) in [(true, ipv4), (false, ipv6)] {
        let before = known.iter().filter(|address| address.is_ipv4() == is_ipv4);
        if CUT_REPLY.contains(&found.len()) && !before.eq(&found) {
            let all = look_up_addresses(host, is_ipv4, found.len()).await;
            // Otherwise the query has failed, or the host's addresses are not from DNS.
            if !all.is_disjoint(&found) {
                found = all;
            }
        }
        addresses.append(&mut found);
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_backends_of_a_name_share_one_lookup_that_ends_with_the_last_one() {
        let all = Lookups::default();
        let query = Query::Host("127.0.0.1".into());
        let [mut one, mut other] = [(); 2].map(|()| Subscriptions::new(&all));
        for backend in [&mut one, &mut other] {
            assert_eq!(backend.result(&query).await.unwrap().addresses.len(), 1);
        }
        assert!(one.add(&query).same_channel(other.add(&query)));
        drop(one);
        assert_eq!(all.0.lock().unwrap().len(), 1);
        other.retain(|_| false);
        assert!(all.0.lock().unwrap().is_empty());
    }
}
