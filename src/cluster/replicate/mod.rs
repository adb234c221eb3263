//! *Replicate*: a table that becomes equal on all nodes, by anti-entropy.
//!
//! Each node publishes a fingerprint of its table. A node that sees another fingerprint than its own
//! asks that node for the rows that it lacks. This one mechanism repairs lost messages and partitions,
//! fills the table of a new node, and passes rows on through third nodes. At rest it sends nothing.

mod replica;
mod source;
mod table;

pub(crate) use self::replica::Replica;
pub use self::table::{Merged, Table};
