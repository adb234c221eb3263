//! The election that keeps a virtual IP (VIP) on one node of a cluster.
//!
//! It does the job of VRRP, and differs in three ways. A node probes the address before it takes
//! it. No node takes a VIP from a living holder. And a holder has the address only for a limited
//! time, the *hold*, which a second process enforces: the [`guard`]. `PROTOCOL.md` beside this file
//! has the rules and the promises, and `spin/` has the models that check them.
//!
//! The crate has no clock, socket, thread or randomness. The caller passes in the time and the
//! messages, and carries out the actions. The caller also says how good each node is: that is the
//! policy, which can be wrong without giving a VIP two holders.
//!
//! # Three nodes on a virtual clock
//!
//! Each node has an [`Election`], and the latest advertisements of the others in its
//! [`Members`](members::Members). Here the network loses nothing, and the guards obey at once.
//!
//! ```
//! use std::net::IpAddr;
//! use std::time::Duration;
//!
//! use chinthe_election::guard::VipOrder;
//! use chinthe_election::members::Members;
//! use chinthe_election::{Election, ElectionAction, ElectionSituation, OwnCandidacy, Rank};
//! use chinthe_model::{timing::Timing, *};
//!
//! const VIP: VipId = VipId(1);
//! const TIMING: Timing = Timing {
//!     interval: Duration::from_millis(100),
//!     hang_timeout: Duration::from_secs(2),
//! };
//!
//! #[derive(Default)]
//! struct Node {
//!     priority: u8,
//!     election: Election,
//!     members: Members,
//! }
//!
//! impl Node {
//!     fn id(&self) -> MemberId {
//!         MemberId(self.priority.into())
//!     }
//!
//!     fn address(&self) -> IpAddr {
//!         [192, 0, 2, self.priority].into()
//!     }
//!
//!     /// What the node tells the others.
//!     fn advertisement(&self, now: Time) -> Advertisement {
//!         Advertisement {
//!             sequence: now.as_nanos(),
//!             interval: TIMING.interval,
//!             hang_timeout: TIMING.hang_timeout,
//!             guard_runs: true,
//!             vips: vec![VipAdvertisement {
//!                 vip: VIP,
//!                 state: self.election.advertised_state(now),
//!                 claims: self.election.advertises_claim(),
//!                 term: self.election.term(),
//!                 effective_priority: self.priority,
//!                 ..VipAdvertisement::default()
//!             }],
//!             ..Advertisement::default()
//!         }
//!     }
//!
//!     /// Lets the election decide, and plays the guard's part.
//!     fn decide(&mut self, now: Time) {
//!         let situation = ElectionSituation {
//!             now,
//!             vip: VIP,
//!             addresses: [[192, 0, 2, 200].into()].into(),
//!             me: self.id(),
//!             own: OwnCandidacy {
//!                 ineligibility: None,
//!                 wants_vip: true,
//!                 rank: Rank::from_advertisement(&self.advertisement(now).vips[0], self.address()),
//!                 preempts: true,
//!                 mac: Mac([2, 0, 0, 0, 0, self.priority]),
//!                 probe_method: ProbeMethod::Arp,
//!             },
//!             members: &self.members,
//!             quorum: None,
//!             timing: TIMING,
//!             dead_interval: None,
//!             vips: 1,
//!             started_at: Time::ZERO,
//!             fence_closes_at: now + TIMING.hang_timeout,
//!             lost_majority_at: Time::ZERO,
//!         };
//!         // A holder keeps renewing its hold. With a real guard it sends `VipOrder::Hold`, and
//!         // calls this with the time that the guard confirms.
//!         self.election.extend_hold(situation.end_of_new_hold());
//!         self.election.update(&situation);
//!         for action in self.election.take_actions() {
//!             match action {
//!                 ElectionAction::Order(VipOrder::Probe(_, ordered_at)) => {
//!                     self.election.handle_probe_confirmed(ordered_at, &situation);
//!                 }
//!                 ElectionAction::Order(VipOrder::Hold { until, .. }) => {
//!                     self.election.handle_hold_confirmed(until, &situation);
//!                 }
//!                 _ => {}
//!             }
//!         }
//!     }
//! }
//!
//! /// Runs the nodes in steps of a millisecond. Returns the priority of the holder at the end.
//! fn run(nodes: &mut [Node], now: &mut Time, milliseconds: u32) -> Option<u8> {
//!     let mut holders = Vec::new();
//!     for _ in 0..milliseconds {
//!         *now = *now + Duration::from_millis(1);
//!         for sender in 0..nodes.len() {
//!             nodes[sender].decide(*now);
//!             let (id, address) = (nodes[sender].id(), nodes[sender].address());
//!             let advertisement = nodes[sender].advertisement(*now);
//!             for other in nodes.iter_mut().filter(|other| other.id() != id) {
//!                 let daemon = Incarnation::default();
//!                 other.members.record_advertisement(id, address, daemon, advertisement.clone(), *now);
//!             }
//!         }
//!         let active = nodes.iter().filter(|node| node.election.vrrp_state() == VipState::Active);
//!         holders = active.map(|node| node.priority).collect();
//!         assert!(holders.len() <= 1, "split brain");
//!     }
//!     holders.pop()
//! }
//!
//! let mut now = Time::ZERO;
//! let mut nodes = [103, 102, 101].map(|priority| Node { priority, ..Node::default() });
//! assert_eq!(run(&mut nodes, &mut now, 5000), Some(103));
//!
//! // The holder is switched off. The others wait for 1.5 intervals. Then the better one probes, and takes over.
//! assert_eq!(run(&mut nodes[1..], &mut now, 140), None);
//! assert_eq!(run(&mut nodes[1..], &mut now, 200), Some(102));
//! ```
//!
//! # Modules
//!
//! A module imports only from those above it in this table.
//!
//! | module | has |
//! |---|---|
//! | [`guard`] | the decisions of the guard process: when the kernel has an address, and may answer for it |
//! | [`members`] | the other nodes, and their latest advertisements |
//! | [`quorum`] | the votes of a majority |
//! | `rank` | [`Rank`], the one order of nodes |
//! | `resignations` | [`ResignationOutbox`], which repeats a resignation until it is acknowledged |
//! | `situation` | [`ElectionSituation`]: the holders, claims and ranks that one decision reads |
//! | `vacancy` | when a backup may claim the VIP, and which probes it still needs |
//! | `state_machine` | [`Election`] |

pub mod guard;

pub mod members;

pub mod quorum;

mod rank;

mod resignations;

mod situation;

mod vacancy;

mod state_machine;

pub use self::rank::{Rank, best_living_holder};
pub use self::resignations::ResignationOutbox;
pub use self::situation::{ElectionSituation, OwnCandidacy};
pub use self::state_machine::{AttemptFailure, Election, ElectionAction, SavedElection};
