//! `keepalived_*`: metrics for dashboards and alerts that were made for keepalived's usual
//! exporter.
//!
//! The exporter's labels are `iname` (the VIP's name), `intf`, `vrid` and, for the state,
//! `ip_address`. A VIP has no virtual router id here, so `vrid` is 0. Metrics of VRRP packets (TTL,
//! address lists, priority 0, interval) are left out.

use prometheus::IntCounterVec;

use super::counters::Counters;
use super::families::Families;
use crate::status::Status;
use chinthe_core::{Verdict, VipState};

pub(super) fn add(
    families: &mut Families<'_>,
    status: &Status,
    counters: &Counters,
    holds: &IntCounterVec,
) {
    let messages = |direction| -> u64 {
        let count = |channel| counters.peer_messages.with([channel, direction]).get();
        count("advertisement") + count("beacon")
    };
    let rejected = |reasons: &[&str]| -> u64 {
        let series = |reason| {
            counters
                .peer_messages_rejected
                .with(["advertisement", reason])
        };
        reasons.iter().map(|reason| series(reason).get()).sum()
    };
    let sent = messages("out");
    let received = messages("in");
    let malformed = rejected(&["short", "malformed"]);
    let unauthentic = rejected(&["key", "forged", "replayed"]);

    families.add(
        "keepalived_up",
        &[],
        1,
        "Whether the daemon runs; always 1.",
    );
    for vip in &status.vips {
        let labels = [
            ("iname", vip.name.as_str()),
            ("intf", &vip.interface),
            ("vrid", "0"),
        ];
        let state = match vip.state {
            VipState::Active => 2,
            VipState::Backup => 1,
            VipState::Initialize if status.ready => 3,
            VipState::Initialize => 0,
        };
        for address in &vip.addresses {
            let address = address.split('/').next().unwrap_or_default();
            families.add(
                "keepalived_vrrp_state",
                &[labels[0], labels[1], labels[2], ("ip_address", address)],
                state,
                "State of the VIP: 0 starting, 1 backup, 2 master, 3 fault.",
            );
        }
        let [acquired, released] = ["acquired", "released"]
            .map(|change| holds.with_label_values(&[vip.name.as_str(), change]).get());
        families.add_all(
            &labels,
            &[
                (
                    "keepalived_become_master_total",
                    &acquired,
                    "Times that this node became the holder.",
                ),
                (
                    "keepalived_release_master_total",
                    &released,
                    "Times that this node released the VIP.",
                ),
                (
                    "keepalived_advertisements_sent_total",
                    &sent,
                    "Advertisements sent. Each one is for all VIPs.",
                ),
                (
                    "keepalived_advertisements_received_total",
                    &received,
                    "Advertisements received. Each one is for all VIPs.",
                ),
                (
                    "keepalived_packet_length_errors_total",
                    &malformed,
                    "Advertisements that were too short or malformed.",
                ),
                (
                    "keepalived_authentication_failure_total",
                    &unauthentic,
                    "Advertisements that were encrypted with another secret, forged or replayed.",
                ),
            ],
        );
    }
    for check in &status.checks {
        families.add(
            "keepalived_script_status",
            &[("name", &check.name)],
            check.health == Verdict::Up,
            "Whether the command of a check succeeds.",
        );
    }
}
