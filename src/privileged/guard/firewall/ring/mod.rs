//! The rules of the ring: a node passes a packet of a connection that it doesn't have to the next
//! node.
//!
//! So connections continue on the old holder after a planned move, and it doesn't matter which of
//! several serving nodes a packet reaches. The answers leave each node directly. On a node that
//! doesn't hold the VIP it is *hidden*: the kernel has the addresses on the loopback interface.
//!
//! ```text
//!             packets ┌──────┐ unknown ┌──────┐ unknown ┌──────┐
//!   client ─────────> │ node │ ──────> │ node │ ──────> │ node │ ──┐
//!      ^              └──────┘         └──┬───┘         └──────┘   │ full circle: a SYN cookie, or a reset
//!      └──────────── answers ─────────────┘    to the first node <─┘
//! ```
//!
//! Some kernels refuse the rules that pass packets on, for example in a user namespace. Then the
//! tables are *reduced*: they only hide the addresses, and hold resets back.
//!
//! There are tables for ARP, IPv4 and IPv6, each with a [spare table](crate::netlink::nf_tables::TableName::spare_table_name)
//! that has the same rules. If the guard dies, they stop applying after some seconds.
//!
//! | module | has the rules that |
//! |---|---|
//! | [`sorting`] | keep a packet or pass it on |
//! | [`copies`] | send it to the next node, and count its steps |
//! | [`hiding`] | keep a hidden VIP from answering ARP, ND and pings |
//! | [`closed_ports`] | refuse new clients of a hidden VIP |
//! | [`resets`] | hold back resets while the ring is in doubt |
//! | [`path_checks`] | let this node's own path checks out, and their replies in |
//! | [`bridges`] | leave the frames alone that only cross a bridge |
//!
//! [`table`] puts them together for the [`inputs`], and [`upkeep`] keeps the result in the kernel.

mod bridges;
mod closed_ports;
mod copies;
mod hiding;
mod inputs;
mod matches;
mod path_checks;
mod resets;
mod sorting;
mod table;
mod upkeep;

pub(crate) use self::copies::{TTL_RANGE, initial_ttl_for_ring_hops, synthetic_next_hop_address};
pub(crate) use self::inputs::{RingAddress, RingRuleInputs};
pub(crate) use self::table::example_ring_table;
pub(crate) use self::upkeep::RingRules;
