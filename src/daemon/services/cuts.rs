//! Counts the connections that a former holder resets when their time for draining is over.

use std::collections::BTreeMap;

use chinthe_core::guard::VipReport;
use chinthe_core::{DrainLimit, ServiceId, VipId};
use chinthe_proxy::ConnectionCount;
use chinthe_report::reporter::Cut;

/// The cuts that are ordered, and not reported yet.
#[derive(Default)]
pub(crate) struct Cuts {
    /// The cuts that the proxy's workers still count.
    of_services: BTreeMap<(VipId, ServiceId), (DrainLimit, ConnectionCount)>,
    /// The cuts at `local_ports` that the guard has not confirmed.
    at_local_ports: BTreeMap<VipId, DrainLimit>,
    counted: Vec<Cut>,
}

impl Cuts {
    pub(super) fn await_proxy(
        &mut self,
        vip: VipId,
        service: ServiceId,
        limit: DrainLimit,
        count: ConnectionCount,
    ) {
        self.of_services.insert((vip, service), (limit, count));
    }

    pub(super) fn await_guard(&mut self, vip: VipId, limit: DrainLimit) {
        self.at_local_ports.insert(vip, limit);
    }

    pub(super) fn record_guard_report(&mut self, vip: VipId, report: &VipReport) {
        if let VipReport::LocalPortsReset(connections) = *report
            && let Some(limit) = self.at_local_ports.remove(&vip)
        {
            self.counted.push(Cut {
                vip,
                service: None,
                limit,
                connections,
            });
        }
    }

    /// The cuts that are counted by now, and have ended a connection.
    pub(crate) fn take_counted(&mut self) -> Vec<Cut> {
        let mut cuts = std::mem::take(&mut self.counted);
        self.of_services
            .retain(|&(vip, service), &mut (limit, ref count)| {
                let Some(connections) = count.result() else {
                    return true;
                };
                cuts.push(Cut {
                    vip,
                    service: Some(service),
                    limit,
                    connections,
                });
                false
            });
        cuts.retain(|cut| cut.connections > 0);
        cuts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cut_is_reported_once_and_only_if_it_has_ended_a_connection() {
        let mut cuts = Cuts::default();
        for (vip, connections) in [(VipId(1), 0), (VipId(2), 1)] {
            cuts.await_guard(vip, DrainLimit::DrainCommand);
            cuts.record_guard_report(vip, &VipReport::LocalPortsReset(connections));
        }
        let counted = cuts.take_counted();
        let counted: Vec<_> = counted
            .iter()
            .map(|cut| (cut.vip, cut.connections))
            .collect();
        assert_eq!(counted, [(VipId(2), 1)]);
        assert!(cuts.take_counted().is_empty());
    }
}
