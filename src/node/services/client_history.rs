//! When clients have last used each address and port of this node's services.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::setup::ports::Ports;
use crate::trial::IN_USE_FOR;
use chinthe_config::Transport;
use chinthe_core::Time;

/// A listener for all addresses can get clients at any number of them.
const MAX_ENTRIES: usize = 65_536;

/// The time of the last client, by protocol and address. It outlasts an upgrade.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ClientHistory {
    tcp: BTreeMap<SocketAddr, Time>,
    udp: BTreeMap<SocketAddr, Time>,
}

impl ClientHistory {
    pub(crate) fn record(&mut self, transport: Transport, address: SocketAddr, now: Time) {
        let times = match transport {
            Transport::Tcp => &mut self.tcp,
            Transport::Udp => &mut self.udp,
        };
        if times.len() < MAX_ENTRIES || times.contains_key(&address) {
            // The scope of a link-local address is not a part of the configuration.
            times.insert(SocketAddr::new(address.ip(), address.port()), now);
        }
    }

    pub(crate) fn remove_expired(&mut self, now: Time) {
        for times in [&mut self.tcp, &mut self.udp] {
            times.retain(|_, at| now.since(*at) < IN_USE_FOR);
        }
    }

    pub(crate) fn used(&self) -> Ports {
        let tcp = self.tcp.keys().map(|address| (Transport::Tcp, *address));
        let udp = self.udp.keys().map(|address| (Transport::Udp, *address));
        tcp.chain(udp).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_port_is_used_until_five_minutes_after_its_last_client() {
        let address = "192.0.2.69:53".parse().unwrap();
        let at = |seconds| Time::ZERO + Duration::from_secs(seconds);
        let mut history = ClientHistory::default();
        history.record(Transport::Tcp, address, at(0));
        history.record(Transport::Udp, address, at(0));
        history.record(Transport::Udp, address, at(100));
        history.remove_expired(at(399));
        assert_eq!(history.used(), [(Transport::Udp, address)].into());
        history.remove_expired(at(400));
        assert!(history.used().is_empty());
    }
}
