//! What chinthe does to its host: addresses, routes, interfaces and firewall rules.

mod at_rest;
mod fence;
mod firewall;
mod foreign_addresses;
mod guard;
mod interfaces;
mod ipv6;
mod many_addresses;
mod neighbours;
mod routes;
mod rulesets;

use crate::support::harness::Test;

pub(crate) const TESTS: &[&[Test]] = &[
    fence::TESTS,
    guard::TESTS,
    interfaces::TESTS,
    ipv6::TESTS,
    foreign_addresses::TESTS,
    routes::TESTS,
    neighbours::TESTS,
    many_addresses::TESTS,
    firewall::TESTS,
    at_rest::TESTS,
    rulesets::TESTS,
];
