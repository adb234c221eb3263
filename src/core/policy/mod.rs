//! Which node should hold a VIP. `POLICY.md` in this directory has the whole rule. Read it first.
//!
//! 1. Each node calculates whether it is eligible, its faults and its priority, and advertises them.
//! 2. A vacant VIP goes to the candidate with the highest rank: see `election`.
//! 3. The holder compares itself with each candidate. In [`decide`] it hands the VIP over, or
//!    advertises why it doesn't.
//!
//! | module | contents |
//! |---|---|
//! | `priority` | the weights of tracked services and checks |
//! | `faults` | which tests are faults of a VIP |
//! | `path` | the tests of ports and listeners, and the mark of a holder that has failed them |
//! | `comparison` | the tests in which two nodes differ, and whether that is proven |
//! | `back_off` | how long a node waits that has lost the VIP repeatedly |
//! | `neighbours` | whether this node is connected to the VIP's network |
//! | `candidate` | this node's eligibility and rank |
//! | `decision` | the holder's decision |
//! | `placement` | the distribution of VIPs over equal nodes |
//! | `group` | VIPs that are held by the same node |
//! | `order` | what the order means for operators: spares, `move` and `explain` |

mod back_off;
mod candidate;
mod comparison;
mod decision;
mod faults;
pub(crate) mod group;
mod neighbours;
mod order;
mod path;
pub(crate) mod placement;
mod priority;

pub(crate) use self::candidate::{Candidate, SavedCandidate};
pub(crate) use self::decision::{Decision, decide};
pub(crate) use self::faults::VipTests;
pub use self::order::{MoveRefusal, NodeOrder, Shortage};
pub(crate) use self::order::{ShareRank, reason_of};
pub(crate) use self::priority::contribution;
pub use self::priority::{Candidacy, Contribution};
