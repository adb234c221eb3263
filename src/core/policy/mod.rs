//! Which node should hold a VIP. The policy can be wrong without a second holder: `election`
//! doesn't depend on it.
//!
//! 1. Each node calculates whether it is eligible, its priority, and whether it would replace a
//!    living holder. It advertises all that.
//! 2. A vacant VIP goes to the candidate with the highest rank: see `election`.
//! 3. The holder compares the advertisements in [`decide`], and hands the VIP over or advertises
//!    why it doesn't.
//!
//! | module | contents |
//! |---|---|
//! | `candidate` | this node's eligibility, priority and rank |
//! | `decision` | the holder's decision, and its reason |
//! | `priority` | the weights of tracked services and checks |
//! | `comparison` | whether this node serves clients worse than another |
//! | `reach` | the tracked backends and the neighbours that this node reaches, and when a difference is certain |
//! | `path` | what follows when other nodes don't reach the services through the VIP |
//! | `placement` | the distribution of VIPs over nodes of equal priority |
//! | `group` | VIPs that are held by the same node |
//! | `failback` | the delay of repeated failbacks to the same node |

mod candidate;
mod comparison;
mod decision;
mod failback;
pub(crate) mod group;
mod path;
pub(crate) mod placement;
mod priority;
pub(crate) mod reach;
mod spares;

pub(crate) use self::candidate::{Candidate, SavedCandidate, contribution};
pub(crate) use self::decision::{Decision, decide, reason_of};
pub use self::failback::Damping;
pub use self::priority::{Candidacy, Contribution};
pub use self::spares::{Shortage, Spares};
