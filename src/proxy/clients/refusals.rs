//! The addresses that a service has refused last, on all workers.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::model::report::{Rejection, ReportLimiter};
use crate::model::source::Source;
use chinthe_model::Time;

const MAX_ADDRESSES: usize = 256;
/// One host can use any address of its IPv6 network, and must not displace the other clients.
const MAX_OF_ONE_SOURCE: usize = 64;

/// The refusals of one address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The client's address, from the PROXY header if there was one.
    pub address: IpAddr,
    /// The TLS server name of the last refused connection.
    pub server_name: Option<Arc<str>>,
    /// How often it was refused since it has been among the latest addresses.
    pub count: u64,
    /// The reason of the last refusal.
    pub reason: Rejection,
    /// The time of the last refusal.
    pub at: Time,
}

/// The latest address comes first.
#[derive(Debug, Default)]
pub(crate) struct Refusals(Mutex<Vec<Row>>);

#[derive(Debug)]
struct Row {
    refusal: Refusal,
    /// It stays when the row gets another address, so the rows also limit the lines of a flood.
    log_lines: ReportLimiter,
}

impl Refusals {
    /// Returns whether the refusal may have a line in the log: once per second for each address.
    pub(crate) fn record(
        &self,
        address: IpAddr,
        server_name: Option<&Arc<str>>,
        reason: Rejection,
        now: Time,
    ) -> bool {
        let mut rows = self.lock();
        let mut refusal = Refusal {
            address,
            server_name: server_name.cloned(),
            count: 1,
            reason,
            at: now,
        };
        let position = match rows.iter().position(|row| row.refusal.address == address) {
            Some(known) => {
                refusal.count += rows[known].refusal.count;
                known
            }
            None => row_to_replace(&rows, address.into()).unwrap_or_else(|| {
                let log_lines = ReportLimiter::default();
                rows.push(Row {
                    refusal: refusal.clone(),
                    log_lines,
                });
                rows.len() - 1
            }),
        };
        rows[..=position].rotate_right(1);
        rows[0].refusal = refusal;
        rows[0].log_lines.is_due(now)
    }

    pub(crate) fn list(&self) -> Vec<Refusal> {
        self.lock().iter().map(|row| row.refusal.clone()).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Row>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// `None` if there is room for a further address of `source`.
fn row_to_replace(rows: &[Row], source: Source) -> Option<usize> {
    let mut own = (0..rows.len()).filter(|at| source == rows[*at].refusal.address.into());
    own.nth(MAX_OF_ONE_SOURCE - 1)
        .or_else(|| (rows.len() == MAX_ADDRESSES).then(|| rows.len() - 1))
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};
    use std::time::Duration;

    use super::*;

    const VICTIM: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 50));

    /// Refuses `VICTIM` and then each address. Returns the number of their lines in the log.
    fn flood(refusals: &Refusals, addresses: impl Iterator<Item = IpAddr>) -> usize {
        assert!(refusals.record(VICTIM, None, Rejection::SourceLimit, Time::ZERO));
        let is_logged =
            |address: &IpAddr| refusals.record(*address, None, Rejection::NotAllowed, Time::ZERO);
        addresses.filter(is_logged).count()
    }

    #[test]
    fn the_flood_of_one_address_has_one_row_and_one_line_per_second() {
        let (refusals, flooder) = (Refusals::default(), IpAddr::from([192, 0, 2, 99]));
        assert_eq!(flood(&refusals, std::iter::repeat_n(flooder, 1000)), 1);
        let later = Time::ZERO + Duration::from_secs(1);
        assert!(refusals.record(flooder, None, Rejection::Blocked, later));
        let rows = refusals.list().into_iter();
        assert_eq!(
            rows.map(|one| (one.address, one.count, one.reason, one.at))
                .collect::<Vec<_>>(),
            [
                (flooder, 1001, Rejection::Blocked, later),
                (VICTIM, 1, Rejection::SourceLimit, Time::ZERO)
            ]
        );
    }

    #[test]
    fn the_flood_of_one_ipv6_network_hides_no_other_client() {
        let refusals = Refusals::default();
        let hosts = (0..5000).map(|host| Ipv6Addr::from_bits(0x2001_0db8 << 96 | host).into());
        assert_eq!(flood(&refusals, hosts), MAX_OF_ONE_SOURCE);
        assert_eq!(refusals.list().last().unwrap().address, VICTIM);
    }

    #[test]
    fn of_many_addresses_the_latest_stay_and_the_lines_are_limited() {
        let refusals = Refusals::default();
        let address = |number| IpAddr::from(Ipv4Addr::from_bits(number));
        assert_eq!(flood(&refusals, (0..5000).map(address)), MAX_ADDRESSES - 1);
        let kept = refusals
            .list()
            .into_iter()
            .map(|one| (one.address, one.count));
        assert!(
            kept.eq((0..5000)
                .rev()
                .take(MAX_ADDRESSES)
                .map(|number| (address(number), 1)))
        );
    }
}
