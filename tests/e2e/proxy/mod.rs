//! The proxy and the health checks of its backends.

mod backend_names;
mod backends;
mod clients;
mod cluster_limit;
mod connections;
mod dns;
mod health_checks;
mod one_writer;
mod postgres_switchover;
mod server_names;
mod shared_ports;
mod single;
mod sustained;
mod udp;

use crate::support::harness::Test;

pub(crate) const TESTS: &[&[Test]] = &[
    backends::TESTS,
    health_checks::TESTS,
    backend_names::TESTS,
    connections::TESTS,
    clients::TESTS,
    cluster_limit::TESTS,
    sustained::TESTS,
    udp::TESTS,
    dns::TESTS,
    server_names::TESTS,
    shared_ports::TESTS,
    postgres_switchover::TESTS,
    one_writer::TESTS,
    single::TESTS,
];
