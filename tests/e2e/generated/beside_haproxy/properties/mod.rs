//! The properties that are compared. Being better than haproxy is no difference.

mod choice;
mod connections;
mod waiting;

use std::fmt;

use super::plan::Plan;
use super::record::{Both, Phase, Record, Visit};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Property {
    /// The clients that haproxy serves are served.
    Served,
    /// Clients are not served much later.
    Delay,
    /// Waiting clients keep their order.
    Order,
    /// A sticky client keeps its server at one port.
    KeepsServer,
    /// A sticky client has one server at all ports.
    SameOnAllPorts,
    /// The servers get the same shares of the clients.
    Shares,
    /// In the last survey, round robin gives each server the share of its weight. haproxy's shares don't count.
    Weights,
    /// A backup, or a server out of service, gets clients only if haproxy's does.
    Backup,
    /// Servers are reached by the address family that the file asks for.
    Family,
    /// The same open connections are closed.
    Closed,
    /// No `maxconn` is exceeded.
    Limit,
    /// A server gets the PROXY header of its line, with the client's address.
    Header,
    /// A stream ends for its receiver as its sender has ended it.
    Ending,
    /// chinthe's counters of connections and bytes match what clients and servers have done.
    Counters,
}

/// Returns what each side did, if the property doesn't hold.
type Comparison = fn(&Sample<'_>) -> Option<String>;

const COMPARISONS: [(Property, Comparison); 15] = [
    (Property::Served, waiting::compare_failures),
    (Property::Delay, waiting::compare_delays),
    (Property::Order, waiting::compare_order),
    (Property::KeepsServer, choice::compare_at_one_port),
    (Property::SameOnAllPorts, choice::compare_across_ports),
    (Property::Shares, choice::compare_shares),
    (Property::Weights, choice::compare_with_weights),
    (Property::Backup, choice::compare_backups),
    (Property::Family, choice::compare_families),
    (Property::Closed, connections::compare_fates),
    (Property::Limit, connections::compare_peaks),
    (Property::Closed, connections::compare_survivors),
    (Property::Header, connections::compare_headers),
    (Property::Ending, connections::compare_endings),
    (Property::Counters, connections::find_wrong_counter),
];

/// The visits of one phase at one section, and the run that they belong to.
struct Sample<'a> {
    plan: &'a Plan,
    record: &'a Record,
    phase: Phase,
    visits: Both<Vec<Visit>>,
}

impl Sample<'_> {
    fn count(&self, is_counted: impl Fn(&Visit) -> bool) -> Both<usize> {
        self.visits
            .map(|visits| visits.iter().filter(|visit| is_counted(visit)).count())
    }
}

/// A property that doesn't hold for the clients of one phase.
pub(super) struct Difference {
    pub(super) property: Property,
    pub(super) phase: Phase,
    /// The first port of the section.
    pub(super) port: u16,
    seen: String,
}

impl Difference {
    pub(super) fn is_like(&self, other: &Self) -> bool {
        (self.property, self.phase, self.port) == (other.property, other.phase, other.port)
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:?} in {:?} at {}: {}",
            self.property, self.phase, self.port, self.seen
        )
    }
}

pub(super) fn compare(plan: &Plan, record: &Record) -> Vec<Difference> {
    let mut differences = Vec::new();
    for phase in Phase::ALL {
        let visits = record.select(|other| other == phase).map(|visits| {
            let is_own = |visit: &Visit| plan.own_ports.contains(&visit.client.port);
            visits.iter().copied().filter(is_own).collect()
        });
        let sample = Sample {
            plan,
            record,
            phase,
            visits,
        };
        for (property, comparison) in COMPARISONS {
            differences.extend(comparison(&sample).map(|seen| Difference {
                property,
                phase,
                port: plan.own_ports[0],
                seen,
            }));
        }
    }
    differences
}
