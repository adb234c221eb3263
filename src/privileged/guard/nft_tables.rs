//! The names of the guard's nftables tables, and the reports of those that the kernel refuses.

use std::io;
use std::os::fd::OwnedFd;

use crate::guard::reporter::Reporter;
use crate::netlink::keeper::{NftTableKeeper, TableGroup};
use crate::netlink::nf_tables::{Family, NftBatch, TableName};
use chinthe_election::guard::OptionalKernelFeature;

/// The guard's features that have one nftables table each: the feature, the table's family, the
/// suffix of its name, and what an error message calls its rules.
#[rustfmt::skip]
const FEATURES: [(OptionalKernelFeature, Family, &str, &str); 5] = [
    (OptionalKernelFeature::Clients, Family::Inet, "clients", "finding the clients of local ports"),
    (OptionalKernelFeature::SharedPorts, Family::Inet, "ports", "shared ports"),
    (OptionalKernelFeature::TunnelRules, Family::Inet, "tunnel", "the tunnel"),
    (OptionalKernelFeature::OwnPackets, Family::Inet, "messages", "the messages between the nodes"),
    (OptionalKernelFeature::Spreading, Family::Netdev, "spread", "passing packets on"),
];

/// All nftables tables of the guard except the fence.
pub(crate) struct GuardNftTables {
    instance: TableName,
    pub(crate) keeper: NftTableKeeper,
}

fn table_description(
    feature: OptionalKernelFeature,
) -> Option<(OptionalKernelFeature, Family, &'static str, &'static str)> {
    FEATURES.into_iter().find(|(known, ..)| *known == feature)
}

impl GuardNftTables {
    /// Opens the netlink connection for the guard's nftables tables. Nothing is changed in the
    /// kernel yet.
    pub(crate) fn open(instance: u8, spare_owner: Option<OwnedFd>) -> Self {
        let mut keeper = NftTableKeeper::open();
        keeper.set_spare_table_owner(spare_owner);
        Self {
            instance: TableName::of_instance(instance),
            keeper,
        }
    }

    pub(crate) fn table_name(&self, feature: OptionalKernelFeature) -> TableName {
        match table_description(feature) {
            Some((.., suffix, _)) => self.instance.with_suffix(suffix),
            None => self.instance.clone(),
        }
    }

    /// Installs `content` as the nftables table of `feature`. `None` removes the table,
    /// even one that an earlier guard has left.
    pub(crate) fn install_or_remove(
        &mut self,
        feature: OptionalKernelFeature,
        content: Option<NftBatch>,
    ) {
        let family = table_description(feature).map_or(Family::Inet, |(_, family, ..)| family);
        let table = content.unwrap_or_else(|| NftBatch::removal(family, &self.table_name(feature)));
        self.keeper
            .set_desired_tables(TableGroup::Main(feature), vec![table]);
    }

    /// Keeps the forwarder's table out of the kernel if no service has `forward = "kernel"`. Such a
    /// table is left from a killed process or from a saved ruleset, and would divert the clients of
    /// a proxied service.
    pub(crate) fn remove_forwarding_table_if_unused(&mut self, has_forwarder: bool) {
        if has_forwarder {
            self.keeper.set_desired_tables(
                TableGroup::Main(OptionalKernelFeature::Forwarding),
                Vec::new(),
            );
        } else {
            self.install_or_remove(OptionalKernelFeature::Forwarding, None);
        }
    }

    /// Reports to the daemon which nftables tables the kernel has refused or accepts again. A
    /// refusal of the ring's rules, which pass packets on to other nodes, is returned instead.
    pub(crate) fn report_refused_tables(&mut self, reporter: &Reporter) -> Option<io::Error> {
        let mut ring_error = None;
        for (feature, error) in self.keeper.take_write_results() {
            match table_description(feature) {
                // Most hosts don't need this table, and the missing fence shows already that the
                // kernel has no `nf_tables`.
                Some((OptionalKernelFeature::OwnPackets, ..)) if self.keeper.changes.is_none() => {}
                Some((.., purpose)) => {
                    reporter.report_nftables_write_result(feature, purpose, error);
                }
                None => ring_error = error,
            }
        }
        ring_error
    }

    /// Removes the guard's nftables tables except those of the ring. These may still have to
    /// suppress ARP and ND replies for a VIP's address.
    pub(crate) async fn remove_all_except_ring(&mut self) {
        for (feature, ..) in FEATURES {
            self.install_or_remove(feature, None);
        }
        let _ = self.keeper.request_barrier().wait().await;
    }
}
