//! Which part carries out each output of the core.

use super::{Driver, names};
use chinthe_core::guard::VipOrder;
use chinthe_core::{Claimant, Output, VipState};
use chinthe_privileged::clock;
use chinthe_privileged::guard::Order;
use chinthe_report::reporter::{
    log_check_change, log_diverged_writers, log_end_by_file, log_expiry, log_forgotten_address,
    log_writer_change,
};

/// The `match` has no wildcard, so a new output can't be forgotten.
pub(super) fn carry_out(driver: &mut Driver, output: Output) {
    let Driver {
        core,
        node,
        guard,
        network,
        services,
        health,
        storage,
        report,
        decisions,
        ..
    } = driver;
    decisions.log_output(&output, names(core));
    network.view.handle_output(&output);
    match output {
        // The other nodes.
        Output::Advertise(advertisement) => {
            let may_send_beacon = core.confirm_beacon_may_be_sent(clock::now());
            network.broadcast_advertisement(advertisement, may_send_beacon, report);
        }
        Output::Send { to, message } => network.send_to_member(to, message, core.members(), report),
        Output::MemberRemoved { member } => network.peers.remove_member(member),
        Output::RosterChanged => {
            network.mark_gossip_values_outdated();
            if network.update_peer_recipient_addresses(core.roster()) {
                driver.send_peer_addresses_to_guard();
            }
        }

        // The VIPs.
        Output::Order(vip, order) => {
            guard.queue_vip_order(vip, order);
            let is_active = || {
                core.vips()
                    .get(vip)
                    .is_some_and(|vip| vip.state() == VipState::Active)
            };
            if matches!(order, VipOrder::Release { .. }) && is_active() {
                report.failovers.record_release_order(vip, clock::now());
            }
        }
        Output::SharesChanged { vip } => {
            if let Some(vip) = core.vips().get(vip) {
                guard.queue_node_traffic_shares_order(vip);
            }
        }
        Output::TryNeighbour { vip, address } => {
            guard.queue_order(&Order::TryNeighbour(vip, address));
        }
        Output::Transition(transition) => {
            health.start_notify_commands(&transition, node);
            report.report_transition(transition);
        }
        Output::AttemptFailed { vip, failure } => {
            report.log_failed_attempt(vip, failure, core.vips());
        }
        Output::Conflict { vip, by } => {
            if let Claimant::Member(_) = by {
                health.notify.record_conflict(vip, clock::now());
            }
            report.report_vip_conflict(vip, by, core.holders());
        }

        // The clients' connections.
        Output::CountConnections { vip, reset } => {
            guard.queue_vip_order(vip, VipOrder::Reset(reset));
            services.start_counting_connections(vip, &node.addresses_of_vip(vip));
        }
        Output::CutConnections { vip, service } => {
            services.abandon_connections(service, &node.addresses_of_vip(vip));
        }
        Output::DrainingOver {
            vip,
            service,
            limit,
        } => services.end_draining(vip, service, limit, node),
        Output::ResetClients(list) => guard.queue_order(&Order::ResetClients(list)),
        Output::ProbeConnections { backend, except } => {
            let except = except.iter().flat_map(|vip| node.addresses_of_vip(*vip));
            (services.proxy).probe_connections(backend, &except.collect::<Vec<_>>());
        }

        // The backends.
        Output::PoolsChanged => {
            services.mark_pools_outdated();
            network.mark_gossip_values_outdated();
        }
        Output::BackendSharesChanged => services.mark_shares_outdated(),
        Output::CountBackendLoads => services.request_loads(),
        Output::BackendChanged { backend, change } => {
            report.report_backend_health_change(backend, change, core.services());
        }

        // The writers.
        Output::ConfirmPool { service, request } => {
            services.writers.request_confirmation(service, request);
        }
        Output::CountWriterClients { service } => services.writers.request_count(service),
        Output::WriterChanged(change) => log_writer_change(&change, core.services()),
        Output::WritersDiverged { service, writer } => {
            log_diverged_writers(service, writer.as_deref(), core.services());
        }

        // The checks.
        Output::AddressesChanged { backend } => health.update_addresses(backend, core.services()),
        Output::CheckBackend { backend } => health.checks.check_now(backend),
        Output::PauseHealthChecks { backend, pause } => health.checks.pause(backend, pause),
        Output::SuspectPort { backend, address } => {
            health.checks.report_closed_port(backend, address);
        }
        Output::RunCheck { check } => health.checks.run_now(check),
        Output::CheckPaths(planned) => health.check_paths(planned, &node.config),
        Output::CheckChanged { check, change } => {
            log_check_change(check, change.from, core.services(), &node.config);
            network.mark_gossip_values_outdated();
        }

        // The overrides.
        Output::OverridesChanged { command } => {
            storage.mark_overrides_outdated();
            network.mark_gossip_values_outdated();
            if let Some(stamp) = command {
                report.measure_override_propagation(stamp, core.node());
            }
        }
        Output::AddressForgotten { target } => log_forgotten_address(&target),
        Output::OverrideExpired {
            target,
            value,
            owner,
        } => log_expiry(&target, value, owner.as_ref()),
        Output::OverrideEndedByFile {
            target,
            value,
            owner,
        } => log_end_by_file(&target, value, owner.as_ref()),
    }
}
