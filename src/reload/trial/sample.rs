//! A node's bounded sample of its open connections, and of its clients of the last minutes.
//!
//! A *way* is an address and port with the key of `server_names` that has chosen the service. The file
//! bounds the keys, so each way keeps a client, whatever names and addresses others invent.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use chinthe_config::{IpNet, SampledClient, Transport};
use chinthe_model::Time;

/// A client stays in the sample for this long after it was last seen.
pub const IN_USE_FOR: Duration = Duration::from_secs(300);
/// A wildcard listener can get clients at any number of addresses.
const MAX_WAYS: usize = 16_384;
const NAMES_PER_WAY: usize = 256;
/// For the clients without a name, and for those of a name that the file has exactly.
const CLIENTS_PER_NAME: usize = 64;
/// For a name that a pattern or the default service gets.
const CLIENTS_PER_OTHER_NAME: usize = 16;
/// The most clients beyond the first one of each way.
const MAX_FURTHER: usize = 8192;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Way {
    transport: Transport,
    frontend: SocketAddr,
    key: Option<String>,
    /// Blocked clients have their own ways, so that they displace no served one.
    is_blocked: bool,
}

/// The clients of each name, with the time at which they were last seen.
type Names = BTreeMap<Option<Arc<str>>, Vec<(SampledClient, Time)>>;

/// The sample. A new daemon inherits its clients in an upgrade.
#[derive(Debug, Default)]
pub struct ClientSample {
    ways: BTreeMap<Way, Names>,
    count: usize,
}

impl ClientSample {
    /// Adds a client that was seen `at` this time, or renews its entry.
    pub fn record(&mut self, mut client: SampledClient, at: Time) {
        // The scope of a link-local address is not a part of the configuration.
        client.frontend = SocketAddr::new(client.frontend.ip(), client.frontend.port());
        let requested = client.server_name.as_ref();
        let way = Way {
            transport: client.transport,
            frontend: client.frontend,
            key: requested.map(|name| name.key().to_owned()),
            is_blocked: client.was_blocked,
        };
        let name = requested.map(|name| Arc::clone(&name.text));
        let most = if name.as_deref() == way.key.as_deref() {
            CLIENTS_PER_NAME
        } else {
            CLIENTS_PER_OTHER_NAME
        };
        let ways = self.ways.len();
        let has_room = self.count - ways < MAX_FURTHER;
        let Some(names) = self.ways.get_mut(&way) else {
            // A local user can connect to any address of 127.0.0.0/8, and must not take all ways.
            let is_local = way.frontend.ip().is_loopback();
            if ways < if is_local { MAX_WAYS / 2 } else { MAX_WAYS } {
                self.ways.insert(way, [(name, vec![(client, at)])].into());
                self.count += 1;
            }
            return;
        };
        let Some(clients) = names.get_mut(&name) else {
            if has_room && names.len() < NAMES_PER_WAY {
                names.insert(name, vec![(client, at)]);
                self.count += 1;
            }
            return;
        };
        if let Some(known) = clients.iter_mut().find(|(known, _)| *known == client) {
            known.1 = at;
        } else if has_room && clients.len() < most {
            clients.push((client, at));
            self.count += 1;
        } else {
            // The oldest client of the same network gives way, so that one network hides no other.
            let network = network_of(client.address);
            let rank =
                |entry: &&mut (SampledClient, Time)| (!network.contains(&entry.0.address), entry.1);
            if let Some(replaced) = clients.iter_mut().min_by_key(rank) {
                *replaced = (client, at);
            }
        }
    }

    /// Removes the clients that were not seen for [`IN_USE_FOR`].
    pub fn remove_expired(&mut self, now: Time) {
        self.ways.retain(|_, names| {
            names.retain(|_, clients| {
                clients.retain(|(_, at)| now.since(*at) < IN_USE_FOR);
                !clients.is_empty()
            });
            !names.is_empty()
        });
        let lists = self.ways.values().flat_map(Names::values);
        self.count = lists.map(Vec::len).sum();
    }

    /// The clients, each with the time at which it was last seen.
    pub fn clients(&self) -> impl Iterator<Item = &(SampledClient, Time)> {
        self.ways.values().flat_map(Names::values).flatten()
    }
}

fn network_of(address: IpAddr) -> IpNet {
    IpNet::new_assert(address, if address.is_ipv4() { 24 } else { 48 })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use chinthe_config::RequestedName;

    fn client(host: u32, name: &str, key: &str) -> SampledClient {
        SampledClient {
            transport: Transport::Tcp,
            frontend: ([192, 0, 2, 69], 443).into(),
            server_name: Some(RequestedName::new(name, key)),
            address: Ipv4Addr::from_bits(host).into(),
            proxy: None,
            was_blocked: false,
        }
    }

    fn has(sample: &ClientSample, client: &SampledClient) -> bool {
        sample.clients().any(|(known, _)| known == client)
    }

    #[test]
    fn a_client_stays_until_five_minutes_after_it_was_last_seen() {
        let at = |seconds| Time::ZERO + Duration::from_secs(seconds);
        let [early, late] = [1, 2].map(|host| client(host, "a.org", "a.org"));
        let mut sample = ClientSample::default();
        for (client, seconds) in [(&early, 0), (&late, 0), (&late, 100)] {
            sample.record(client.clone(), at(seconds));
        }
        sample.remove_expired(at(399));
        assert!(has(&sample, &late) && !has(&sample, &early));
        sample.remove_expired(at(400));
        assert!(sample.ways.is_empty() && sample.count == 0);
    }

    #[test]
    fn invented_names_and_addresses_are_bounded_and_hide_no_other_way() {
        let mut sample = ClientSample::default();
        let earlier = client(1, "real.0.org", ".0.org");
        sample.record(earlier.clone(), Time::ZERO);
        for number in 0..100_000 {
            let key = format!(".{}.org", number % 50);
            sample.record(client(number, &format!("{number}{key}"), &key), Time::ZERO);
            let mut local = client(1, "a.org", "a.org");
            local.frontend = (Ipv4Addr::from_bits(0x7f00_0000 + number), 443).into();
            sample.record(local, Time::ZERO);
        }
        let later = client(1, "b.org", "b.org");
        sample.record(later.clone(), Time::ZERO);
        assert!(has(&sample, &earlier) && has(&sample, &later));
        assert_eq!(sample.clients().count(), MAX_WAYS / 2 + 1 + MAX_FURTHER);
    }

    #[test]
    fn a_busy_network_and_blocked_clients_displace_no_client_of_another_network() {
        let mut sample = ClientSample::default();
        let office = client(0x0a00_0001, "a.org", "a.org");
        sample.record(office.clone(), Time::ZERO);
        let later = Time::ZERO + Duration::from_secs(1);
        for number in 0..250 {
            sample.record(client(0x0b00_0000 + number, "a.org", "a.org"), later);
            let mut blocked = client(number << 8, "a.org", "a.org");
            blocked.was_blocked = true;
            sample.record(blocked, later);
        }
        assert!(has(&sample, &office));
        assert_eq!(sample.clients().count(), 2 * CLIENTS_PER_NAME);
    }
}
