//! Routes the actions of the state machine to the parts that carry them out.

use super::GuardProcess;
use super::parts::Parts;
use crate::clock::now;
use crate::guard::connections;
use crate::guard::firewall::fence::FenceTable;
use crate::guard::network;
use crate::guard::network::packet_reader::pass_packets_to_guard;
use crate::guard::part::Shared;
use chinthe_election::guard::{
    AddressRange, GuardAction, GuardEvent, InterfaceIndex, Report, VipIndex,
};

impl GuardProcess {
    pub(super) async fn carry_out_actions(&mut self) {
        while !self.has_ended
            && let Some(action) = self.shared.guard.next_action(now())
        {
            self.carry_out(action).await;
        }
        self.shared.reporter.flush_reports();
    }

    async fn carry_out(&mut self, action: GuardAction) {
        let Shared {
            guard,
            interfaces,
            tables,
            reporter,
        } = &mut self.shared;
        let Parts {
            leases,
            routing,
            own_clients,
            connections: resetter,
            tunnel,
            spreading,
            firewall,
            ..
        } = &mut self.parts;
        match action {
            GuardAction::Report(report) => reporter.queue_report(&report),
            GuardAction::SendReports => reporter.flush_reports(),
            GuardAction::ReportInterfaces => {
                // Report a change in any case, because changes while no guard was running went
                // unnoticed.
                reporter.queue_report(&Report::NetworkChanged);
                interfaces.report_link_states();
                interfaces.report_unknown_subnets();
            }
            GuardAction::ReadInterfaces => {
                self.handle_interface_changes(None).await;
                let unusable = VipIndex::all(&self.shared.interfaces.vips)
                    .filter(|vip| !self.shared.interfaces.is_usable_for(*vip));
                self.shared
                    .guard
                    .handle(GuardEvent::Finished(unusable.collect()), now());
            }

            GuardAction::RemoveLeftovers(vips) => {
                if let Err(refusal) = leases
                    .remove_stale_addresses(&vips, guard, interfaces)
                    .await
                {
                    reporter.report_start_failure(&refusal);
                    self.has_ended = true;
                }
            }
            GuardAction::AddAddresses(vips) => leases.add_addresses(&vips, guard, interfaces).await,
            GuardAction::RemoveAddresses(vips) => {
                leases.remove_addresses(&vips, guard, interfaces).await;
            }
            GuardAction::RemoveFromLoopback(vips) => {
                leases.remove_from_loopback(&vips, guard, interfaces).await;
            }
            GuardAction::Renew(vips) => {
                leases.add_new_next_hops(guard, interfaces).await;
                firewall.renew_rules(&vips, &mut self.shared);
                leases.start_renewal(&vips, &mut self.shared.guard, &self.shared.interfaces);
            }
            GuardAction::AwaitRenewal => {
                reporter
                    .await_with_heartbeats(leases.await_renewal(guard))
                    .await;
            }
            GuardAction::UpdateRingRules => {
                leases.add_new_next_hops(guard, interfaces).await;
                firewall.update_ring_rules(&mut self.shared).await;
                // This comes last: the ring's rules may just have lost their next hop with an address.
                own_clients.remove_outdated_rules(&self.shared.guard).await;
            }
            GuardAction::CountConnections(vip, reset) => {
                firewall.query_own_clients(&guard.vips()[vip], &tables.keeper);
                resetter.queue_count_and_reset(vip, reset);
            }
            GuardAction::ResetConnections(vips) => {
                connections::reset_all_connections(&vips, guard.vips());
            }

            GuardAction::InstallFence => firewall.install_fence(guard.vips(), interfaces).await,
            GuardAction::OpenFence(vips) => {
                firewall
                    .open_fence(
                        FenceTable::build_unblocking_of_vips,
                        &vips,
                        guard.vips(),
                        interfaces,
                    )
                    .await;
            }
            GuardAction::ExtendFence(vips) => {
                firewall
                    .open_fence(
                        FenceTable::build_unblocked_time_extension,
                        &vips,
                        guard.vips(),
                        interfaces,
                    )
                    .await;
            }
            GuardAction::CloseFence(vips) => firewall.close_fence(&vips).await,
            GuardAction::RemoveFence(vips) => firewall.fence.stop_fencing_vips(&vips),
            GuardAction::UninstallFence => firewall.uninstall_fence().await,

            GuardAction::Announce(vips) => self.announce(&vips),
            GuardAction::ReadAnswers => _ = pass_packets_to_guard(&mut self.shared),
            GuardAction::Ping(vip, AddressRange(range)) => {
                network::ping(
                    &guard.vips()[vip].config.addresses[range],
                    interfaces.interface_of_vip(vip),
                );
            }
            GuardAction::Probe(vip, AddressRange(range), target) => {
                network::send_conflict_probes(
                    &guard.vips()[vip].config.addresses[range],
                    target,
                    interfaces.interface_of_vip(vip),
                );
            }
            GuardAction::ReadNetworks => {
                network::pass_neighbours_to_guard(interfaces, routing, guard);
            }
            GuardAction::ReadRoutes => routing.schedule_early_table_read(),
            GuardAction::Ask(at, machines) => {
                network::send_neighbour_requests(machines, &interfaces.all[at]);
            }
            GuardAction::CheckSpreading(peers) => {
                spreading.start_spread_check_attempt(&peers, guard, interfaces, tables);
            }
            GuardAction::Resign(resignations) => {
                let failures = self.peers.send_resignations(resignations);
                if failures > 0 {
                    reporter.queue_report(&Report::SendsFailed(failures));
                }
            }
            GuardAction::Pause(time) => tokio::time::sleep(time).await,
            GuardAction::Exit => {
                tunnel.remove(&interfaces.kernel).await;
                leases.close(interfaces).await;
                tables.remove_all_except_ring().await;
                routing
                    .remove_source_routing_at_exit(interfaces.kernel.clone())
                    .await;
                self.has_ended = true;
            }
        }
    }

    /// Announces VIPs by broadcast, and then by direct requests to single machines. Each VIP comes
    /// with whether this is the first announcement since this node has taken it.
    fn announce(&mut self, vips: &[(VipIndex, bool)]) {
        let Shared {
            guard,
            interfaces,
            reporter,
            ..
        } = &self.shared;
        let Parts {
            leases, routing, ..
        } = &mut self.parts;
        let mut announced = vec![Vec::new(); interfaces.all.len()];
        for &(vip, first) in vips {
            let report = network::announce(
                leases.leased_addresses(vip),
                first,
                interfaces.interface_of_vip(vip),
                reporter,
            );
            reporter.queue_report(&Report::Vip(guard.vips()[vip].config.id, report));
            announced[interfaces.vips[vip].interface].extend(leases.leased_addresses(vip));
            if first {
                routing.schedule_early_table_read();
            }
        }
        for (at, addresses) in
            InterfaceIndex::enumerate(&announced).filter(|(_, addresses)| !addresses.is_empty())
        {
            self.direct_requests.send_after_announcement(
                addresses,
                at,
                interfaces,
                routing,
                guard.reachability(),
            );
        }
    }
}
