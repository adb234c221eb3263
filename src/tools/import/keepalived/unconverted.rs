//! The keywords in a `virtual_server` that are not converted, and the remarks on them.

use crate::input::line::{Line, Unconverted};
use crate::input::report::Severity::{Decide, LeftOut, Note};
use crate::input::report::{Report, contains};
use crate::model::services::Service;

pub(super) const SETTINGS: &Unconverted = &[
    (
        Note,
        "chinthe relays connections itself",
        "lb_kind lvs_method",
    ),
    (
        LeftOut,
        "only single client addresses keep their backend",
        "persistence_engine persistence_granularity",
    ),
    (
        LeftOut,
        "all datagrams of a client's port get the same backend",
        "ops",
    ),
    (
        LeftOut,
        "not supported; see `chinthe events` and the metrics",
        "notify_up notify_down quorum_up quorum_down smtp_alert",
    ),
    (LeftOut, "not supported", "quorum hysteresis"),
    (
        Decide,
        "included files, conditions and variables are not read",
        "include* @* $* ~*",
    ),
    (
        LeftOut,
        "health checks have the node's own address, and no mark",
        "bindto bind_if bind_port fwmark",
    ),
    (Note, "checks run as the daemon's user", "user"),
    (Note, "keepalived ignores it, too", "nat_mask net_mask"),
    (
        Note,
        "not needed",
        "alpha omega ha_suspend no_ha_suspend inhibit_on_failure sorry_server_inhibit sorry_server_lvs_method warmup \
         log_all_failures no_smtp_alert snmp_name fast_recovery regex_stack",
    ),
];

pub(super) fn remark(
    statement: &Line,
    table: &Unconverted,
    service: &mut Service,
    report: &mut Report,
) {
    let row = table
        .iter()
        .chain(SETTINGS)
        .find(|(_, _, keywords)| contains(keywords, statement.keyword()));
    // keepalived logs a keyword that it doesn't know, and serves all the same.
    let (severity, reason) = row.map_or((LeftOut, "unknown keyword"), |(severity, reason, _)| {
        (*severity, *reason)
    });
    service.remark(
        statement.number,
        severity,
        &statement.quote(),
        reason,
        report,
    );
}
