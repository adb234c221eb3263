//! What an operator does: start, stop, reload, upgrade, overrides and diagnosis.

mod apply;
mod cluster_overrides;
mod cluster_reload;
mod command_line;
mod doctor;
mod history;
mod host_faults;
mod init;
mod moved_connections;
mod notify;
mod overrides;
mod pipelines;
mod refused_start;
mod registration;
mod reload;
mod reload_vips;
mod restart;
mod start_errors;
mod state_directory;
mod systemd;
mod trial;
mod upgrade;

use crate::support::harness::Test;

pub(crate) const TESTS: &[&[Test]] = &[
    overrides::TESTS,
    cluster_overrides::TESTS,
    pipelines::TESTS,
    registration::TESTS,
    state_directory::TESTS,
    history::TESTS,
    reload::TESTS,
    reload_vips::TESTS,
    cluster_reload::TESTS,
    apply::TESTS,
    trial::TESTS,
    upgrade::TESTS,
    moved_connections::TESTS,
    restart::TESTS,
    refused_start::TESTS,
    start_errors::TESTS,
    host_faults::TESTS,
    notify::TESTS,
    systemd::TESTS,
    init::TESTS,
    doctor::TESTS,
    command_line::TESTS,
];
