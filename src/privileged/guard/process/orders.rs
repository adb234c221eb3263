//! Routes the daemon's orders to the parts and to the state machine.

use std::io;
use std::net::SocketAddr;

use super::GuardProcess;
use crate::clock::now;
use crate::guard::firewall::clients;
use crate::guard::protocol::Order;
use crate::launcher::channel::Received;
use crate::netlink::drops;
use chinthe_election::guard::{GuardEvent, Report, VipOrder};
use chinthe_model::VipId;

impl GuardProcess {
    /// Reads and carries out all orders that have arrived from the daemon.
    pub(super) async fn read_orders(&mut self) -> io::Result<()> {
        loop {
            self.carry_out_actions().await;
            if self.has_ended {
                return Ok(());
            }
            let event = match self.orders.get_mut().receive()? {
                Received::Messages(orders, _) => {
                    let for_vips = orders
                        .into_iter()
                        .filter_map(|order| self.route_order(order));
                    GuardEvent::Orders(for_vips.collect())
                }
                Received::Nothing => return Ok(()),
                Received::Closed => GuardEvent::DaemonEnded,
            };
            self.shared.guard.handle(event, now());
        }
    }

    /// Passes an order to the part that it concerns. An order for a single VIP is returned, because
    /// the state machine takes those of one message together.
    fn route_order(&mut self, order: Order) -> Option<(VipId, VipOrder)> {
        match order {
            Order::Start(_) => self
                .shared
                .reporter
                .report_trouble("the guard was started twice".into()),
            Order::SetPeers(address, peers) => {
                self.shared.interfaces.node = address;
                self.parts.tunnel.set_peers(
                    address,
                    peers.iter().map(SocketAddr::ip),
                    &mut self.shared.tables,
                );
                if let Err(error) = self.peers.set_address_and_recipients(address, peers) {
                    self.shared
                        .reporter
                        .report_trouble(format!("can't open a socket: {error}"));
                }
            }
            Order::SetSealer(sealer) => self.peers.sealer = sealer,
            Order::SetNodes(macs) => {
                self.shared.guard.handle(GuardEvent::Nodes(macs), now());
                self.parts.spreading.schedule_update();
            }
            Order::SetServedPorts(ports) => {
                self.parts.firewall.served_ports = ports;
                self.parts.firewall.renew_rules(&[], &mut self.shared);
            }
            Order::SetForwarding(has_forwarder) => {
                self.shared
                    .tables
                    .remove_forwarding_table_if_unused(has_forwarder);
            }
            Order::SetShares(id, shares) => self.parts.spreading.set_shares(id, shares),
            Order::TryNeighbour(id, address) => {
                if let Some(vip) = self
                    .shared
                    .interfaces
                    .vips
                    .iter()
                    .find(|vip| vip.config.id == id)
                {
                    self.shared
                        .guard
                        .handle(GuardEvent::TryNeighbour(vip.interface, address), now());
                }
            }
            Order::SetDaemonUser(user) => self.parts.connections.daemon_user = Some(user),
            Order::ResetClients(list) => self
                .parts
                .waiting_clients
                .send_syn_acks_to_clients(&list, self.shared.guard.vips()),
            Order::RequestHeartbeat => self.shared.reporter.queue_report(&Report::Waiting),
            // Report an empty list if reading fails: a kernel without a firewall has no such
            // chains.
            Order::ListDroppingChains => {
                self.shared.reporter.queue_report(&Report::DroppingChains(
                    drops::dropping_chain_names().unwrap_or_default(),
                ));
            }
            Order::WatchClients(is_on) => {
                let served = clients::watch_client_handshakes(
                    is_on,
                    self.shared.guard.vips(),
                    &mut self.shared.tables,
                );
                self.shared
                    .reporter
                    .queue_report(&Report::ServedPorts(served));
            }
            Order::Vip(id, order) => return Some((id, order)),
        }
        None
    }
}
