//! Which node holds a VIP: membership, failover, planned moves, tracking and quorum.

mod broken_paths;
pub(crate) mod client_network;
mod dead_nodes;
mod discovery;
mod explain;
mod failover;
mod full_load;
mod groups;
mod handover;
mod health_views;
mod many_nodes;
mod membership;
mod pair;
mod path_checks;
mod quorum;
mod random;
mod spread;
mod tracking;
mod voters;
pub(crate) mod wall_clock;

use crate::support::harness::Test;

pub(crate) const TESTS: &[&[Test]] = &[
    random::TESTS,
    pair::TESTS,
    failover::TESTS,
    handover::TESTS,
    quorum::TESTS,
    voters::TESTS,
    tracking::TESTS,
    groups::TESTS,
    spread::TESTS,
    health_views::TESTS,
    explain::TESTS,
    membership::TESTS,
    dead_nodes::TESTS,
    discovery::TESTS,
    many_nodes::TESTS,
    client_network::TESTS,
    path_checks::TESTS,
    wall_clock::TESTS,
    full_load::TESTS,
];
