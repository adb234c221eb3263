//! The addresses of the backends' names: a task for each backend follows the lookups of its name.
//!
//! Health checks never wait for a name server. A name keeps its last known addresses while its
//! lookups fail.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};

use tokio::sync::watch;

use super::lookups::{Lookups, Query, Subscriptions};
use super::name_servers::ServiceRecord;
use super::{HealthReport, Reporter, Task};
use chinthe_config::{AddressSource, Endpoint, Family};
use chinthe_model::{BackendId, MAX_GROUP_ADDRESSES, ResolvedAddress};

/// A backend uses no more addresses than this.
const MAX_ADDRESSES: usize = MAX_GROUP_ADDRESSES;
/// More than [`MAX_ADDRESSES`], because the host of an SRV record may have no address.
const MAX_RECORDS: usize = 2 * MAX_ADDRESSES;

/// The addresses of one backend. `None` until the first lookup has ended, which may have found
/// none.
pub(crate) type Known = Option<BTreeSet<SocketAddr>>;

/// For all backends whose address is in the configuration. A channel for each would take nearly a
/// kilobyte.
static NO_LOOKUPS: LazyLock<watch::Receiver<Known>> = LazyLock::new(|| watch::channel(None).1);

/// The result of a lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LookupResult {
    /// The backend with this name.
    pub backend: BackendId,
    /// The configured name, as [`Family::qualify`] writes it.
    pub name: String,
    /// The addresses, or the last known ones if the lookup failed.
    pub addresses: Vec<ResolvedAddress>,
    /// Why the lookup failed.
    pub failure: Option<String>,
    /// The previous lookup had another result.
    pub has_changed: bool,
}

/// The addresses of a backend, and the task that keeps them up to date.
pub(crate) struct Addresses {
    pub(crate) known: watch::Receiver<Known>,
    /// `None` if the configuration has the address.
    _lookups: Option<Task>,
    /// For a backend with `register`.
    registered: Option<watch::Sender<Known>>,
}

impl Addresses {
    pub(crate) fn set_registered(&self, addresses: BTreeSet<SocketAddr>) {
        if let Some(registered) = &self.registered {
            registered.send_replace(Some(addresses));
        }
    }

    pub(crate) fn of(
        source: &AddressSource,
        family: Family,
        backend: BackendId,
        lookups: &Lookups,
        report: &Reporter,
    ) -> Self {
        let AddressSource::Host(endpoint) = source else {
            let (sender, known) = watch::channel(Some(source.written().iter().copied().collect()));
            let registered = matches!(source, AddressSource::Registered(_)).then_some(sender);
            return Self {
                known,
                _lookups: None,
                registered,
            };
        };
        let name = match endpoint {
            Endpoint::Address(_) => {
                return Self {
                    known: NO_LOOKUPS.clone(),
                    _lookups: None,
                    registered: None,
                };
            }
            Endpoint::Name(host, port) => Name::of_host(host, *port),
            Endpoint::Service(name) => Name::of_service(name),
        };
        let (found, known) = watch::channel(None);
        let lookups = follow_lookups(
            name,
            Subscriptions::new(lookups),
            family,
            family.qualify(endpoint),
            backend,
            found,
            Arc::clone(report),
        );
        Self {
            known,
            _lookups: Some(Task::spawn(lookups)),
            registered: None,
        }
    }
}

/// The addresses that a backend has now; none if the lookup fails.
pub(crate) async fn look_up_once(
    source: &AddressSource,
    family: Family,
    lookups: &Lookups,
) -> Vec<SocketAddr> {
    let AddressSource::Host(endpoint) = source else {
        return source.written().to_vec();
    };
    let mut name = match endpoint {
        Endpoint::Address(address) => return vec![*address],
        Endpoint::Name(host, port) => Name::of_host(host, *port),
        Endpoint::Service(name) => Name::of_service(name),
    };
    // After an error, the other hosts of SRV records still have their addresses.
    let _ = name.look_up(family, &mut Subscriptions::new(lookups)).await;
    let resolved = name.addresses().into_iter().take(MAX_ADDRESSES);
    resolved.map(|resolved| resolved.address).collect()
}

async fn follow_lookups(
    mut name: Name,
    mut lookups: Subscriptions,
    family: Family,
    configured: String,
    backend: BackendId,
    known: watch::Sender<Known>,
    report: Reporter,
) {
    let mut last = None;
    loop {
        let failure = name.look_up(family, &mut lookups).await.err();
        let mut addresses = name.addresses();
        let result = Some((addresses.clone(), failure.clone()));
        let has_changed = last != result;
        last = result;
        if addresses.len() > MAX_ADDRESSES {
            if has_changed {
                tracing::warn!(
                    name = configured,
                    "only {MAX_ADDRESSES} of {} addresses are used",
                    addresses.len()
                );
            }
            addresses.truncate(MAX_ADDRESSES);
        }
        let current = Some(addresses.iter().map(|resolved| resolved.address).collect());
        // The core has to know the addresses before their first results arrive.
        report(HealthReport::Lookup(LookupResult {
            backend,
            name: configured.clone(),
            addresses,
            failure,
            has_changed,
        }));
        known.send_if_modified(|known| {
            let has_changed = *known != current;
            *known = current;
            has_changed
        });
        lookups.changed().await;
    }
}

/// A name with the last known results of its lookups.
#[derive(Clone)]
struct Name {
    /// The name of SRV records, if the configuration has one.
    service: Option<String>,
    /// The SRV records, or the only host.
    records: Vec<ServiceRecord>,
    hosts: BTreeMap<String, BTreeSet<IpAddr>>,
}

impl Name {
    fn of_host(host: &str, port: u16) -> Self {
        let record = ServiceRecord {
            priority: 0,
            weight: 1,
            host: host.to_owned(),
            port,
        };
        Self {
            service: None,
            records: vec![record],
            hosts: BTreeMap::new(),
        }
    }

    fn of_service(name: &str) -> Self {
        Self {
            service: Some(name.to_owned()),
            records: Vec::new(),
            hosts: BTreeMap::new(),
        }
    }

    /// Keeps the last known addresses if there is no other one.
    async fn look_up(&mut self, family: Family, lookups: &mut Subscriptions) -> Result<(), String> {
        let before = self.clone();
        let outcome = self.look_up_all(family, lookups).await;
        if self.addresses().is_empty() {
            *self = before;
        }
        outcome
    }

    async fn look_up_all(
        &mut self,
        family: Family,
        lookups: &mut Subscriptions,
    ) -> Result<(), String> {
        if let Some(service) = &self.service {
            self.records = lookups
                .result(&Query::Service(service.clone()))
                .await?
                .records;
        }
        // Each host has a task of its own.
        self.records
            .sort_by(|a, b| (a.priority, &a.host, a.port).cmp(&(b.priority, &b.host, b.port)));
        self.records.truncate(MAX_RECORDS);
        let hosts: BTreeSet<_> = self
            .records
            .iter()
            .map(|record| Query::Host(record.host.clone()))
            .collect();
        lookups.retain(|query| matches!(query, Query::Service(_)) || hosts.contains(query));
        // The hosts are looked up side by side.
        for host in &hosts {
            lookups.add(host);
        }
        let mut outcome = Ok(());
        let mut before = std::mem::take(&mut self.hosts);
        for ServiceRecord { host, .. } in &self.records {
            if self.hosts.contains_key(host) {
                continue;
            }
            let addresses = addresses_of_host(host, family, lookups)
                .await
                .unwrap_or_else(|failure| {
                    outcome = Err(failure);
                    before.remove(host).unwrap_or_default()
                });
            self.hosts.insert(host.clone(), addresses);
        }
        outcome
    }

    /// All addresses, the best first.
    fn addresses(&self) -> Vec<ResolvedAddress> {
        let mut addresses = Vec::new();
        for ServiceRecord {
            priority,
            weight,
            host,
            port,
        } in &self.records
        {
            for ip in self.hosts.get(host).into_iter().flatten() {
                let address = SocketAddr::new(*ip, *port);
                // Records with weight 0 get few connections (RFC 2782).
                addresses.push(ResolvedAddress {
                    priority: *priority,
                    address,
                    share: (*weight).max(1),
                });
            }
        }
        addresses.sort_unstable();
        let mut seen = BTreeSet::new();
        addresses.retain(|resolved| seen.insert(resolved.address));
        addresses
    }
}

async fn addresses_of_host(
    host: &str,
    family: Family,
    lookups: &mut Subscriptions,
) -> Result<BTreeSet<IpAddr>, String> {
    let found = lookups.result(&Query::Host(host.to_owned())).await?;
    let selected = family.select(
        host,
        found
            .addresses
            .into_iter()
            .map(|ip| (ip, 0).into())
            .collect(),
    )?;
    Ok(selected.iter().map(SocketAddr::ip).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(priority: u16, weight: u16, host: &str) -> ServiceRecord {
        ServiceRecord {
            priority,
            weight,
            host: host.into(),
            port: 80,
        }
    }

    #[tokio::test]
    async fn a_host_that_can_not_be_looked_up_keeps_its_last_known_addresses() {
        let lost: IpAddr = [192, 0, 2, 1].into();
        let lookups = &mut Subscriptions::new(&Lookups::default());
        let mut name = Name::of_host(&"x".repeat(300), 80);
        assert!(name.look_up(Family::Any, lookups).await.is_err());
        assert_eq!(name.addresses(), []);
        name.hosts = [("x".repeat(300), BTreeSet::from([lost]))].into();
        for _ in 0..2 {
            assert!(name.look_up(Family::Any, lookups).await.is_err());
            assert_eq!(name.addresses()[0].address, SocketAddr::new(lost, 80));
        }
    }

    #[test]
    fn the_addresses_of_service_records_are_sorted_by_priority_and_each_is_used_once() {
        let [one, two]: [IpAddr; 2] = [[192, 0, 2, 1].into(), [192, 0, 2, 2].into()];
        let name = Name {
            service: None,
            records: vec![record(20, 1, "a"), record(10, 0, "b")],
            hosts: [
                ("a".to_owned(), [one, two].into()),
                ("b".to_owned(), [two].into()),
            ]
            .into(),
        };
        let resolved = |priority, ip, share| ResolvedAddress {
            priority,
            address: SocketAddr::new(ip, 80),
            share,
        };
        assert_eq!(
            name.addresses(),
            [resolved(10, two, 1), resolved(20, one, 1)]
        );
    }
}
