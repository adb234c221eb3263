//! What the reports of all nodes share: the published problems, counts of connections and
//! samples of traffic, and the replicated events.

mod clock_offsets;
pub mod connections;
mod events;
mod problems;
mod traffic;

pub use self::clock_offsets::{ClockOffsets, STEP, wall_clock_unix_ms};
pub use self::events::{EventRows, EventTable};
pub(crate) use self::problems::problem_values;
pub use self::problems::{parse_problems, problems_of_tables, update_member_values};
pub use self::traffic::ClusterHistory;
pub(crate) use self::traffic::OwnSamples;
