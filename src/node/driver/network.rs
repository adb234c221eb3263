//! Changes of this machine's interfaces and addresses, as the guard reports them or a reload makes them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::Driver;
use chinthe_config::identity::{self, ThisHost};
use chinthe_config::{Config, Failure};
use chinthe_core::Input;
use chinthe_peers as peers;
use chinthe_privileged::guard::clock;
use chinthe_report::telemetry::Event;

/// How long the own address has to be missing before the node uses another one. A restart of the network or a new DHCP lease
/// removes an address for a moment.
const PATIENCE: Duration = Duration::from_secs(3);

impl Driver {
    pub(super) fn handle_network_change(&mut self) {
        if let Err(error) = self.peers.follow_interfaces() {
            tracing::warn!("{error}");
        }
        if !self.is_name_chosen
            && let Some(name) = identity::late_name(&self.config, &self.identity, &ThisHost)
        {
            let message = format!("this node is `{name}`: its address has arrived after the start");
            self.begin_stop(Some(Failure::new(message, "start chinthe again, as systemd does")));
        }
        let address = identity::current_address(&self.config, &self.identity, &ThisHost);
        self.check_address_at = if address == Some(self.identity.address) {
            None
        } else {
            self.check_address_at.or_else(|| Some(clock::now() + PATIENCE))
        };
        self.status.mark_changed();
        // Clients that wait because there was no route try again.
        self.update_pools();
    }

    /// Follows a reload, which can add, change and remove VIPs. `interfaces` are those of the new VIPs.
    pub(super) fn apply_vips(&mut self, before: &Config, interfaces: Vec<String>) {
        if let Err(error) = self.peers.set_interfaces(&interfaces) {
            tracing::warn!("{error}");
        }
        let addresses = |config: &Config| -> BTreeSet<IpAddr> {
            config.vips.iter().flat_map(|vip| &vip.addresses).map(|address| address.ip).collect()
        };
        let removed = Vec::from_iter(&addresses(before) - &addresses(&self.config));
        if !removed.is_empty() {
            self.proxy.abandon_connections(None, &removed);
            self.upgrades.old_daemons.abandon_connections(&removed);
        }
        for vip in before.vips.iter().map(|vip| vip.id) {
            if self.core.vip(vip).is_none() {
                self.draining.end(vip);
            }
        }
        self.failovers.reload(&self.config);
        self.guard.reload(&self.config, interfaces, &self.core);
    }

    /// Uses another address of this machine if the own one has been missing for a while, or the configured one is back.
    pub(super) fn check_address(&mut self) {
        let now = clock::now();
        if self.check_address_at.is_none_or(|at| now < at) {
            return;
        }
        self.check_address_at = Some(now + PATIENCE);
        match identity::current_address(&self.config, &self.identity, &ThisHost) {
            Some(address) if address == self.identity.address => self.check_address_at = None,
            Some(address) => self.move_to(address),
            None => {}
        }
    }

    fn move_to(&mut self, address: IpAddr) {
        if let Err(error) = self.peers.set_address(address) {
            return tracing::warn!("can't use another address: {error}");
        }
        let before = std::mem::replace(&mut self.identity.address, address);
        let (node, from, to) = (&self.identity.name, &before.to_string(), &address.to_string());
        Event::NodeMoved { node, from, to }.emit();
        self.check_address_at = None;
        self.core.handle(Input::OwnAddress(address), clock::now());
        self.guard.set_address(address);
        self.node_port.set_address(address);
        self.gossip.set_address(SocketAddr::new(address, peers::PORT));
        self.cluster.set_address(&self.config, &self.identity);
        self.status.mark_changed();
        self.update_peers();
        self.introduce();
    }
}
