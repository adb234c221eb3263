//! How many connections each address has begun in the last minute, on one worker.
//!
//! Each few seconds have a table of their own, in which an address belongs to one small set. A full
//! set follows the Space-Saving algorithm (Metwally and others, 2005). So an address with more than
//! one in [`WAYS`] of its set's connections stays, however many others arrive. No count is too high.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use chinthe_model::{ServiceId, Time};

const WINDOW: Duration = Duration::from_secs(60);
/// The time of one table.
const PERIOD: Duration = Duration::from_secs(5);
const SETS: usize = 256;
const WAYS: usize = 8;

/// The tables of the last minute, the oldest first. They have 1.5 MB at most, and 7 MB of server names.
#[derive(Debug, Default)]
pub(crate) struct Arrivals(VecDeque<Table>);

#[derive(Debug)]
struct Table {
    began_at: Time,
    full_at: Time,
    sets: Box<[Vec<ArrivalCount>; SETS]>,
}

/// The new connections of one address at one service, within a few seconds.
#[derive(Debug, Clone)]
pub struct ArrivalCount {
    /// The service that has admitted them.
    pub service: ServiceId,
    /// The client's address, from the PROXY header if there was one.
    pub address: IpAddr,
    /// The TLS server name of the first one.
    pub server_name: Option<Arc<str>>,
    /// Their number.
    pub count: u32,
    /// The connections of the addresses that had this row before.
    inherited: u32,
}

impl Arrivals {
    #[inline]
    pub(crate) fn record(
        &mut self,
        service: ServiceId,
        address: IpAddr,
        server_name: Option<&Arc<str>>,
        now: Time,
    ) {
        let table = match self.0.back_mut() {
            Some(table) if now < table.full_at => table,
            _ => self.begin_table(now),
        };
        let set = &mut table.sets[set_of(service, address)];
        match set
            .iter_mut()
            .find(|row| row.address == address && row.service == service)
        {
            Some(row) => row.count += 1,
            None => add(set, service, address, server_name),
        }
    }

    #[cold]
    fn begin_table(&mut self, now: Time) -> &mut Table {
        self.0.retain(|table| now < table.began_at + WINDOW);
        self.0.push_back(Table {
            began_at: now,
            full_at: now + PERIOD,
            sets: Box::new([const { Vec::new() }; SETS]),
        });
        self.0.back_mut().expect("a table was added")
    }

    /// The counts of the last minute. An address can have several.
    pub(crate) fn counts(&self, now: Time) -> Vec<ArrivalCount> {
        let tables = self.0.iter().filter(|table| now < table.began_at + WINDOW);
        let rows = tables.flat_map(|table| table.sets.iter().flatten());
        rows.cloned().collect()
    }
}

#[inline(never)]
fn add(
    set: &mut Vec<ArrivalCount>,
    service: ServiceId,
    address: IpAddr,
    server_name: Option<&Arc<str>>,
) {
    let row = |inherited| ArrivalCount {
        service,
        address,
        server_name: server_name.cloned(),
        count: 1,
        inherited,
    };
    if set.len() < WAYS {
        set.push(row(0));
    } else if let Some(least) = set.iter_mut().min_by_key(|row| row.inherited + row.count) {
        *least = row(least.inherited + least.count);
    }
}

/// Fibonacci hashing. Addresses that are chosen to collide only fill one set.
#[inline]
fn set_of(service: ServiceId, address: IpAddr) -> usize {
    let bits = match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => (address.to_bits() >> 64) as u64 ^ address.to_bits() as u64,
    };
    ((bits ^ service.0).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - SETS.ilog2())) as usize
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const WEB: ServiceId = ServiceId(1);

    fn address(number: u32) -> IpAddr {
        Ipv4Addr::from_bits(0x0a00_0000 + number).into()
    }

    fn count_of(arrivals: &Arrivals, service: ServiceId, number: u32, now: Time) -> u32 {
        let counts = arrivals.counts(now).into_iter();
        let own = counts.filter(|row| (row.service, row.address) == (service, address(number)));
        own.map(|row| row.count).sum()
    }

    #[test]
    fn the_clients_of_a_network_are_counted_exactly_for_each_service() {
        let (mut arrivals, now) = (Arrivals::default(), Time::ZERO);
        for number in 0..500 {
            for _ in 0..=number % 7 {
                arrivals.record(WEB, address(number), None, now);
            }
            arrivals.record(ServiceId(2), address(number), None, now);
        }
        for number in 0..500 {
            assert_eq!(count_of(&arrivals, WEB, number, now), 1 + number % 7);
            assert_eq!(count_of(&arrivals, ServiceId(2), number, now), 1);
        }
    }

    #[test]
    fn a_connection_counts_for_a_minute() {
        let mut arrivals = Arrivals::default();
        let at = |seconds| Time::ZERO + Duration::from_secs(seconds);
        for second in 0..200 {
            arrivals.record(WEB, address(1), None, at(second));
        }
        assert_eq!(count_of(&arrivals, WEB, 1, at(199)), 60);
        assert_eq!(count_of(&arrivals, WEB, 1, at(230)), 25);
        assert_eq!(count_of(&arrivals, WEB, 1, at(260)), 0);
        assert_eq!(arrivals.0.len(), 12);
    }

    #[test]
    fn a_million_addresses_need_no_more_memory_and_hide_no_busy_client() {
        let (mut arrivals, now) = (Arrivals::default(), Time::ZERO);
        for number in 0..1_000_000 {
            // Each address connects twice, and so outweighs a newcomer that inherits nothing.
            arrivals.record(WEB, address(100 + number), None, now);
            arrivals.record(WEB, address(100 + number), None, now);
            if number >= 500_000 && number % 250 == 0 {
                arrivals.record(WEB, address(1), None, now);
            }
        }
        assert_eq!(arrivals.counts(now).len(), SETS * WAYS);
        assert_eq!(count_of(&arrivals, WEB, 1, now), 2000);
        let others = arrivals
            .counts(now)
            .into_iter()
            .filter(|row| row.address != address(1));
        assert_eq!(others.map(|row| row.count).max(), Some(2));
    }
}
