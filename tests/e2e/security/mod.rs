//! What an attacker can do on the network, as a local user, or inside the daemon.

mod admin_access;
mod forged_packets;
mod hostile_daemon;
mod open_connections;
pub(crate) mod privileges;
mod rights;
mod secrets;
mod strangers;

use crate::support::harness::Test;

pub(crate) const TESTS: &[&[Test]] = &[
    admin_access::TESTS,
    rights::TESTS,
    privileges::TESTS,
    hostile_daemon::TESTS,
    forged_packets::TESTS,
    open_connections::TESTS,
    strangers::TESTS,
    secrets::TESTS,
];
