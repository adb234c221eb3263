//! A record of recent clients: when each address and port of this node's services was last used,
//! and from which client addresses. It shows whether a new configuration file would cut clients
//! off.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::ports::Ports;
use chinthe_config::Transport;
use chinthe_model::{ServiceId, Time};

/// An address and port of a service counts as in use for this long after its last client.
pub const IN_USE_FOR: Duration = Duration::from_secs(300);
/// The maximum number of local addresses with ports whose last use is stored, for each protocol. A
/// limit is needed because a wildcard listener can get clients at any number of addresses.
const MAX_ENTRIES: usize = 65_536;
/// The maximum number of client addresses that are stored for each service. The oldest is dropped
/// first.
const MAX_CLIENTS: usize = 64;

/// When a client last used each address and port of this node's services, and some recent client
/// addresses of each service. A new daemon inherits it in an upgrade.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ClientHistory {
    tcp: BTreeMap<SocketAddr, Time>,
    udp: BTreeMap<SocketAddr, Time>,
    /// The addresses of each service's latest clients, each with the time of its last arrival.
    clients: BTreeMap<ServiceId, BTreeMap<IpAddr, Time>>,
}

impl ClientHistory {
    /// Records that a client has used this local address.
    pub fn record_port_use(&mut self, transport: Transport, address: SocketAddr, now: Time) {
        let times = match transport {
            Transport::Tcp => &mut self.tcp,
            Transport::Udp => &mut self.udp,
        };
        if times.len() < MAX_ENTRIES || times.contains_key(&address) {
            // The scope of a link-local address is not a part of the configuration.
            times.insert(SocketAddr::new(address.ip(), address.port()), now);
        }
    }

    /// Records that the client at `address` has used a service.
    pub fn record_client(&mut self, service: ServiceId, address: IpAddr, now: Time) {
        let times = self.clients.entry(service).or_default();
        times.insert(address, now);
        if times.len() > MAX_CLIENTS
            && let Some((&oldest, _)) = times.iter().min_by_key(|(_, at)| **at)
        {
            times.remove(&oldest);
        }
    }

    /// Removes all records that are older than [`IN_USE_FOR`].
    pub fn remove_expired(&mut self, now: Time) {
        for times in [&mut self.tcp, &mut self.udp] {
            times.retain(|_, at| now.since(*at) < IN_USE_FOR);
        }
        self.clients.retain(|_, times| {
            times.retain(|_, at| now.since(*at) < IN_USE_FOR);
            !times.is_empty()
        });
    }

    /// The addresses of some of the latest clients of a service.
    pub fn recent_clients(&self, service: ServiceId) -> impl Iterator<Item = IpAddr> {
        let times = self.clients.get(&service).into_iter();
        times.flat_map(|times| times.keys().copied())
    }

    /// The local addresses that clients have used.
    pub fn service_ports_with_recent_clients(&self) -> Ports {
        let tcp = self.tcp.keys().map(|address| (Transport::Tcp, *address));
        let udp = self.udp.keys().map(|address| (Transport::Udp, *address));
        tcp.chain(udp).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_used_until_five_minutes_after_its_last_client() {
        let address = "192.0.2.69:53".parse().unwrap();
        let at = |seconds| Time::ZERO + Duration::from_secs(seconds);
        let mut history = ClientHistory::default();
        history.record_port_use(Transport::Tcp, address, at(0));
        history.record_port_use(Transport::Udp, address, at(0));
        history.record_port_use(Transport::Udp, address, at(100));
        history.remove_expired(at(399));
        assert_eq!(
            history.service_ports_with_recent_clients(),
            [(Transport::Udp, address)].into()
        );
        history.remove_expired(at(400));
        assert!(history.service_ports_with_recent_clients().is_empty());
    }
}
