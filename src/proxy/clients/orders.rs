//! The core's orders for clients, prepared for a quick search.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use crate::model::record::CloseReason;
use chinthe_config::IpNet;
use chinthe_model::{BackendId, CLOSING_STEPS, ClientOrders, ServiceId, splitmix64};

/// The orders that all workers share.
#[derive(Debug, Default)]
pub(crate) struct OrderTable {
    pub(crate) orders: Arc<ClientOrders>,
    /// The blocked networks that are part of no other one, in ascending order. Each has the positions
    /// of the blocks within it.
    outermost: Vec<(IpNet, Vec<usize>)>,
    /// How many connections each block has ended.
    ended: Vec<Arc<AtomicU64>>,
}

impl OrderTable {
    /// The blocks that stay keep their counts.
    pub(crate) fn successor(&self, orders: Arc<ClientOrders>) -> Self {
        let stamps = self.orders.blocks.iter().map(|block| block.stamp);
        let counts: BTreeMap<_, _> = stamps.zip(&self.ended).collect();
        let count_of = |stamp| counts.get(&stamp).copied().cloned().unwrap_or_default();
        let mut outermost: Vec<(IpNet, Vec<usize>)> = Vec::new();
        for (position, block) in orders.blocks.iter().enumerate() {
            match outermost.last_mut() {
                Some((network, within)) if network.contains(&block.network) => {
                    within.push(position);
                }
                _ => outermost.push((block.network, vec![position])),
            }
        }
        Self {
            ended: orders
                .blocks
                .iter()
                .map(|block| count_of(block.stamp))
                .collect(),
            outermost,
            orders,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.outermost.is_empty() && self.orders.closing.is_empty()
    }

    #[inline]
    pub(crate) fn is_blocked(&self, service: ServiceId, client: IpAddr) -> bool {
        !self.outermost.is_empty() && self.find_block(service, client).is_some()
    }

    fn find_block(&self, service: ServiceId, client: IpAddr) -> Option<usize> {
        let after = (self.outermost).partition_point(|(network, _)| network.addr() <= client);
        let (network, within) = self.outermost[..after].last()?;
        let applies = |position: &usize| {
            let block = &self.orders.blocks[*position];
            block.network.contains(&client) && block.applies_to(service)
        };
        network
            .contains(&client)
            .then(|| within.iter().copied().find(applies))?
    }

    /// Why an open connection has to end, if so. A block counts it as ended. `number` has to be the
    /// same at each call, and selects the step in which the connection to a closing backend ends.
    pub(crate) fn reason_to_end(
        &self,
        service: ServiceId,
        client: Option<IpAddr>,
        backend: Option<(BackendId, SocketAddr)>,
        number: u64,
    ) -> Option<CloseReason> {
        if let Some(position) = client.and_then(|client| self.find_block(service, client)) {
            self.ended[position].fetch_add(1, Relaxed);
            return Some(CloseReason::Blocked);
        }
        let (backend, address) = backend?;
        let steps =
            [None, Some(address)].map(|address| self.orders.closing.get(&(backend, address)));
        let own_step = (splitmix64(number) % u64::from(CLOSING_STEPS)) as u8;
        (own_step < *steps.into_iter().max()??).then_some(CloseReason::Drained)
    }

    /// How many connections the latest block of this network and service has ended.
    pub(crate) fn count_ended(&self, network: IpNet, service: Option<ServiceId>) -> u64 {
        let blocks = self.orders.blocks.iter().zip(&self.ended);
        let own = blocks.filter(|(block, _)| (block.network, block.service) == (network, service));
        let latest = own.max_by_key(|(block, _)| block.stamp);
        latest.map_or(0, |(_, ended)| ended.load(Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use proptest::prelude::*;

    use super::*;
    use chinthe_model::{Block, MemberId, OverrideStamp};

    fn address((is_v6, bits): (bool, u8)) -> IpAddr {
        if is_v6 {
            Ipv6Addr::from_bits(bits.into()).into()
        } else {
            Ipv4Addr::from_bits(bits.into()).into()
        }
    }

    proptest! {
        #[test]
        fn a_client_is_blocked_if_any_block_of_its_service_has_its_address(
            drawn in prop::collection::vec((any::<(bool, u8)>(), 0..8u8, prop::option::of(0..3u64)), 0..20),
            client: (bool, u8),
        ) {
            let block = |(first, host_bits, service): (_, u8, Option<u64>)| {
                let prefix = IpNet::from(address(first)).max_prefix_len() - host_bits;
                Block {
                    network: IpNet::new_assert(address(first), prefix).trunc(),
                    service: service.map(ServiceId),
                    exceptions: Vec::new(),
                    stamp: OverrideStamp { milliseconds: 1, writer: MemberId(1) },
                }
            };
            let mut blocks: Vec<_> = drawn.into_iter().map(block).collect();
            blocks.sort_by_key(|block| block.network);
            let expected = blocks.iter().any(|block| {
                block.network.contains(&address(client)) && matches!(block.service, None | Some(ServiceId(0)))
            });
            let table = OrderTable::default().successor(Arc::new(ClientOrders { blocks, ..ClientOrders::default() }));
            prop_assert_eq!(table.is_blocked(ServiceId(0), address(client)), expected);
        }
    }
}
