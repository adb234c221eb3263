//! The control loop's steps in an upgrade, in which a new daemon process replaces the running one.
//! [`hand_over`] runs in the old daemon, and [`take_over`] in the new one. They only define the order:
//! each part saves and restores itself, and `crate::upgrade` has the protocol between the daemons.

mod hand_over;
mod take_over;

use std::collections::BTreeMap;
use std::net::IpAddr;

use rustix::process::{Signal, getpid, kill_process};
use serde::{Deserialize, Serialize};

use super::network::SavedClusterNetwork;
use crate::guard_supervisor::SavedGuard;
use chinthe_config::SampledClient;
use chinthe_core::{Cause, SavedSilences, SavedState, Time, VipId};
use chinthe_report::reporter::SavedReporter;

pub(super) use self::hand_over::{continue_upgrade, retire_old_daemon, start_new_daemon};
pub(crate) use self::take_over::Inheritance;
pub(super) use self::take_over::take_over_from_old_daemon;

/// The state that the old daemon passes to the new one in an upgrade.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct UpgradeState {
    version: String,
    core: SavedState,
    network: SavedClusterNetwork,
    guard: SavedGuard,
    report: SavedReporter,
    sampled_clients: Vec<(SampledClient, Time)>,
    silences: SavedSilences,
    /// The addresses of all VIPs in the old daemon's file.
    vip_addresses: Vec<IpAddr>,
    /// The VIPs whose `notify` commands the new daemon has to run again, each with the cause to
    /// report in that run.
    owed_notify: BTreeMap<VipId, Cause>,
    /// If a reload has caused the upgrade: the changed options, and who has requested the reload.
    /// The new daemon logs both.
    reloaded: Option<(String, String)>,
    reload_again: bool,
}

fn send_sighup_to_self() {
    // A process can always send itself a signal.
    let _ = kill_process(getpid(), Signal::HUP);
}
