//! The policy that decides which node should hold a VIP. `POLICY.md` in this directory has the
//! whole rule, and defines *indicator*, *fault*, *mark* and *proof*. Read it first.
//!
//! 1. Each node calculates whether it is eligible, its faults and its priority, and advertises them.
//! 2. A vacant VIP goes to the candidate with the highest rank: see `election`.
//! 3. The holder compares itself with each candidate. In [`decide_hand_over`] it hands the VIP
//!    over, or advertises why it doesn't.
//!
//! | module | contents |
//! |---|---|
//! | `priority` | the weights of tracked services and checks |
//! | `faults` | which indicators are faults of a VIP |
//! | `ports` | the indicators *listener* and *port* |
//! | `marks` | the marks of a node that has failed the path checks through the VIP |
//! | `program_start` | whether a program that `notify` runs is still starting |
//! | `path_checks` | the path checks through the VIP: the holder's grace, and when marks begin and end |
//! | `comparison` | the indicators in which two nodes differ, and the proof |
//! | `back_off` | how long a node waits that has lost the VIP repeatedly |
//! | `neighbours` | whether this node is connected to the VIP's network |
//! | `lead` | whether another candidate is behind the holder or ahead of it |
//! | `candidate` | this node's faults, priority and rank |
//! | `eligibility` | whether this node is eligible, and ready to be a successor |
//! | `standings` | which candidates are better than the holder, and the delay of a failback |
//! | `decision` | the holder's moves: escape, speculative move and failback |
//! | `placement` | the distribution of VIPs over equal nodes |
//! | `group` | VIPs that are held by the same node |
//! | `order` | what the order means for operators: spares, `move` and `explain` |

mod back_off;
mod candidate;
mod comparison;
mod decision;
mod eligibility;
mod faults;
pub(crate) mod group;
mod lead;
mod marks;
mod neighbours;
mod order;
mod path_checks;
pub(crate) mod placement;
mod ports;
mod priority;
mod program_start;
mod standings;
#[cfg(test)]
mod tests;

pub(crate) use self::candidate::{Candidate, SavedCandidate};
pub(crate) use self::decision::{Decision, decide_hand_over};
pub(crate) use self::faults::VipIndicators;
pub(crate) use self::order::{ActiveActiveRank, why_not_holder};
pub use self::order::{MoveRefusal, Shortage, SuccessionOrder};
pub(crate) use self::priority::current_contribution;
