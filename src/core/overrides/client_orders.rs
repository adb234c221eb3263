//! Derives the orders for the proxy from the overrides: which clients it blocks, and when it closes the
//! connections of a drained backend.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::{
    BackendId, Block, CLOSING_STEPS, ClientOrders, OverrideKind, OverrideStamp, OverrideTarget,
    Overrides, ServiceSettings, Time,
};

/// The time from one of the [`CLOSING_STEPS`] to the next.
const STEP: Duration = Duration::from_millis(200);

/// When each override with `close_after` begins to close connections, in the order of the stamps.
///
/// The time counts from the override's arrival at this node. So it depends on no wall clock, and a
/// node that was cut off closes late, never early. A node that restarts has nothing to close.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct ClosingTimes(Vec<(OverrideStamp, Time)>);

impl ClosingTimes {
    pub(super) fn update(&mut self, overrides: &Overrides, now: Time) {
        let in_force = overrides.iter().filter(|(_, entry)| entry.is_in_force(now));
        let times = in_force.filter_map(|(_, entry)| {
            let new = now + entry.close_after?;
            Some((entry.stamp, self.begin_of(entry.stamp).unwrap_or(new)))
        });
        self.0 = times.collect();
        self.0.sort_unstable();
    }

    fn begin_of(&self, stamp: OverrideStamp) -> Option<Time> {
        let position = self.0.binary_search_by_key(&stamp, |(stamp, _)| *stamp);
        Some(self.0[position.ok()?].1)
    }

    /// When the next step begins.
    pub(super) fn deadline(&self, now: Time) -> Option<Time> {
        let next_steps = self.0.iter().filter_map(|(_, begin)| {
            let steps = steps_since(*begin, now);
            (steps < CLOSING_STEPS).then(|| *begin + STEP * steps.into())
        });
        next_steps.min()
    }

    /// The most steps that have begun for an override of `target`, if there are any.
    fn steps_of(&self, target: &OverrideTarget, overrides: &Overrides, now: Time) -> Option<u8> {
        let applying = overrides.applying(target, OverrideKind::State, now);
        let begins = applying
            .iter()
            .filter_map(|(_, entry)| self.begin_of(entry.stamp));
        Some(steps_since(begins.min()?, now)).filter(|steps| *steps > 0)
    }
}

fn steps_since(begin: Time, now: Time) -> u8 {
    if now < begin {
        return 0;
    }
    (1 + now.since(begin).as_nanos() / STEP.as_nanos()).min(CLOSING_STEPS.into()) as u8
}

pub(super) fn client_orders(
    overrides: &Overrides,
    times: &ClosingTimes,
    services: &[ServiceSettings],
    now: Time,
) -> ClientOrders {
    let by_name = services.iter().map(|one| (&*one.name, one)).collect();
    ClientOrders {
        blocks: blocks(overrides, &by_name, now),
        closing: if times.0.is_empty() {
            BTreeMap::new()
        } else {
            closing(overrides, times, &by_name, now)
        },
    }
}

type ServicesByName<'a> = BTreeMap<&'a str, &'a ServiceSettings>;

fn blocks(overrides: &Overrides, services: &ServicesByName<'_>, now: Time) -> Vec<Block> {
    let id_of = |name: &str| Some(services.get(name)?.id);
    let in_force = overrides.iter().filter(|(_, entry)| entry.is_in_force(now));
    let blocks = in_force.filter_map(|(target, entry)| {
        let OverrideTarget::Client { network, service } = target else {
            return None;
        };
        Some(Block {
            network: *network,
            service: match service {
                Some(name) => Some(id_of(name)?),
                None => None,
            },
            exceptions: overrides
                .services_excepted_from(target, entry)
                .into_iter()
                .filter_map(id_of)
                .collect(),
            stamp: entry.stamp,
        })
    });
    blocks.collect()
}

fn closing(
    overrides: &Overrides,
    times: &ClosingTimes,
    services: &ServicesByName<'_>,
    now: Time,
) -> BTreeMap<(BackendId, Option<SocketAddr>), u8> {
    let of_backends = services.values().flat_map(|service| {
        service.backends.iter().filter_map(|backend| {
            let target = OverrideTarget::Backend {
                service: service.name.clone(),
                backend: backend.name.clone(),
            };
            Some(((backend.id, None), times.steps_of(&target, overrides, now)?))
        })
    });
    let of_addresses = overrides.iter().filter_map(|(target, _)| {
        let OverrideTarget::Address {
            service,
            backend,
            address,
        } = target
        else {
            return None;
        };
        let steps = times.steps_of(target, overrides, now)?;
        let mut backends = services.get(&**service)?.backends.iter();
        let backend = backends.find(|known| known.name == *backend)?;
        Some(((backend.id, Some(*address)), steps))
    });
    of_backends.chain(of_addresses).collect()
}
