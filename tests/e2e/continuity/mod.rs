//! Open connections continue when a VIP moves or a node dies: draining, local programs, kernel
//! forwarding and `active = "all"`.

mod active_all;
mod active_programs;
mod draining;
mod forward_modes;
mod hosts;
mod idle_connections;
mod kernel_forwarding;
mod local_programs;
mod real_programs;
mod states;
mod waiting_clients;

use crate::support::harness::Test;

pub(crate) const TESTS: &[&[Test]] = &[
    active_all::TESTS,
    active_programs::TESTS,
    draining::TESTS,
    kernel_forwarding::TESTS,
    forward_modes::TESTS,
    hosts::TESTS,
    idle_connections::TESTS,
    local_programs::TESTS,
    real_programs::TESTS,
    states::TESTS,
    waiting_clients::TESTS,
];
