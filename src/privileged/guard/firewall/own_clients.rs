//! Finds the hidden VIPs that have clients on this node which don't reach the holder.
//!
//! The daemon limits the draining for such clients. A refused one leaves no socket behind. So the
//! ring's rules record the destination of each one in a set, which this module reads.

use std::collections::BTreeMap;

use crate::netlink::keeper::NftTableKeeper;
use crate::netlink::nf_tables::{Family, TableName, parse_element_keys, set_elements_dump_request};
use crate::netlink::octets;
use crate::netlink::requests::PendingReply;
use chinthe_election::guard::{GuardVip, GuardedVip};
use chinthe_model::VipId;

/// The name of the set in the ring's tables.
pub(super) const SET: &str = "asked_here";

/// The pending dumps of [`SET`], one for each IP version at most.
#[derive(Default)]
pub(crate) struct OwnClients(BTreeMap<bool, PendingReply>);

impl OwnClients {
    /// Asks the kernel for the sets that may have an address of `vip`. Does not wait.
    pub(super) fn query(&mut self, vip: &GuardVip, table: &TableName, keeper: &NftTableKeeper) {
        for address in &vip.addresses {
            let is_ipv6 = address.is_ipv6();
            let family = if is_ipv6 { Family::Ipv6 } else { Family::Ipv4 };
            self.0.entry(is_ipv6).or_insert_with(|| {
                keeper
                    .requests
                    .send(set_elements_dump_request(family, table, SET))
            });
        }
    }

    /// The VIPs with own clients, by the dumps that have arrived. A missing table has none.
    pub(super) fn take_vips(&mut self, vips: &[GuardedVip]) -> Vec<VipId> {
        let mut parts = Vec::new();
        self.0.retain(|_, dump| {
            let reply = dump.take_if_ready();
            reply
                .map(|reply| parts.extend(reply.unwrap_or_default()))
                .is_none()
        });
        let mut found = Vec::new();
        for key in parts.iter().flat_map(|part| parse_element_keys(part)) {
            let has_it = |vip: &&GuardedVip| {
                let mut addresses = vip.config.addresses.iter();
                addresses.any(|address| octets(*address) == key)
            };
            found.extend(vips.iter().find(has_it).map(|vip| vip.config.id));
        }
        found
    }
}
