//! What an operator sees: status, page, logs, metrics, dashboards and traces.

mod control_loop;
mod dashboards;
mod firewalls;
mod first_page;
mod healthy_traffic;
mod host_programs;
mod incidents;
mod large_page;
mod logs;
mod page;
mod problems;
mod prometheus;
mod public_dashboards;
mod same_metrics;
mod tiles;
mod timeline;
mod traces;
mod traffic;
mod without_prometheus;

use crate::support::harness::Test;

pub(crate) const TESTS: &[&[Test]] = &[
    problems::TESTS,
    firewalls::TESTS,
    host_programs::TESTS,
    healthy_traffic::TESTS,
    traffic::TESTS,
    prometheus::TESTS,
    same_metrics::TESTS,
    dashboards::TESTS,
    incidents::TESTS,
    first_page::TESTS,
    page::TESTS,
    large_page::TESTS,
    tiles::TESTS,
    traces::TESTS,
    logs::TESTS,
    timeline::TESTS,
    control_loop::TESTS,
    without_prometheus::TESTS,
];
