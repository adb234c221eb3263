//! A status as plain text for `chinthe status`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use super::model::{Backend, LastMinute, Member, Status};
use super::table::Table;
use chinthe_config::printable;
use chinthe_core::{AdminState, MemberState, Verdict, VipState};

/// The text of `chinthe status`: the verdict, then problems and notes, then aligned tables that are
/// `width` characters wide at most. With an `earlier` status and the time since then, the traffic
/// also has the new connections per second. Columns that say nothing are left out.
pub fn render(status: &Status, earlier: Option<(&Status, Duration)>, width: usize) -> String {
    let mut text = printable(&status.verdict().1) + "\n";
    // Print the problems that degrade the cluster first, and then the notes.
    for degrades in [true, false] {
        for problem in status
            .problems
            .iter()
            .filter(|problem| problem.kind.degrades() == degrades)
        {
            let word = if degrades { "degraded" } else { "note" };
            writeln!(text, "{word}: {}", printable(&problem.message)).expect("a String takes all");
            for entry in &problem.also {
                writeln!(text, "  also: {}", printable(&entry.message))
                    .expect("a String takes all");
            }
            writeln!(text, "  hint: {}", printable(&problem.hint)).expect("a String takes all");
        }
    }
    let ready = if status.ready { "ready" } else { "not ready" };
    let cluster = printable(&status.cluster);
    let node = printable(&status.node);
    let quorum = printable(&status.quorum);
    writeln!(
        text,
        "\ncluster {cluster}, seen from {node} ({ready}), quorum {quorum}"
    )
    .expect("a String takes all");
    // The live view shows only what fits on the screen, so its traffic comes first.
    if earlier.is_some() {
        write_last_minute(&mut text, status, earlier, width);
    }
    let tables = [
        vips(status),
        shares(status),
        members(status),
        services(status),
        checks(status),
        overrides(status),
    ];
    for table in tables {
        if !table.is_empty() {
            text.push('\n');
            table.write(&mut text, width);
        }
    }
    if earlier.is_none() {
        write_last_minute(&mut text, status, None, width);
    }
    if let Some(forwarding) = &status.forwarding {
        let copies = forwarding.replicas;
        let unconfirmed = forwarding.unconfirmed;
        let delay = forwarding.delay_microseconds as f64 / 1000.0;
        writeln!(
            text,
            "\nconntrack replication: {copies} connections of other nodes copied to this one, {unconfirmed} changes unconfirmed, delay {delay:.1} ms"
        )
        .expect("a String takes all");
    }
    text
}

fn members(status: &Status) -> Table {
    let mut table = Table::new(["NODE", "ADDRESS", "STATE", "VERSION", "CONFIG"]);
    for member in &status.members {
        let own = if member.own { " (self)" } else { "" };
        let digest: String = member.config.chars().take(8).collect();
        table.row([
            format!("{}{own}", member.name),
            member.address.clone(),
            state(member),
            or_dash(&member.version),
            or_dash(&digest),
        ]);
    }
    table
}

fn state(member: &Member) -> String {
    // JSON and metrics call this state `dead`. But a node can't tell a dead member from one that it
    // doesn't reach, so the text names both.
    let state = if member.state == MemberState::Dead {
        "unreachable or dead"
    } else {
        member.state.as_str()
    };
    if member.witness {
        return format!("{state} (witness)");
    }
    match member.admin {
        Some(admin @ (AdminState::Drain | AdminState::Maint)) => {
            format!("{state} ({})", admin.as_str())
        }
        Some(AdminState::Ready) | None => state.to_owned(),
    }
}

/// A member's state for the page. It says "unreachable" instead of "dead", because a silent member
/// may still run on the other side of a network split.
pub(crate) fn state_text(state: MemberState) -> &'static str {
    if state == MemberState::Dead {
        "unreachable"
    } else {
        state.as_str()
    }
}

/// A VIP's state on a node. The name `initialize` is that of VRRP, and users of keepalived know
/// this state as FAULT.
pub(crate) fn vip_state_text(state: VipState) -> &'static str {
    if state == VipState::Initialize {
        "initialize (FAULT)"
    } else {
        state.as_str()
    }
}

fn vips(status: &Status) -> Table {
    let mut table = Table::new([
        "VIP",
        "ADDRESS",
        "INTERFACE",
        "HOLDER",
        "HERE",
        "SINCE",
        "PRIORITIES",
    ]);
    for vip in &status.vips {
        let candidates: Vec<String> = vip
            .candidates
            .iter()
            .map(|candidate| {
                let note = if candidate.eligible {
                    ""
                } else {
                    " (ineligible)"
                };
                format!("{} {}{note}", candidate.node, candidate.effective_priority)
            })
            .collect();
        table.row([
            vip.name.clone(),
            vip.addresses.join(" "),
            vip.interface.clone(),
            vip.holder.clone().unwrap_or_else(|| "none".to_owned()),
            match vip.draining_connections {
                Some(connections) => format!(
                    "{}, {connections} connections still open",
                    vip_state_text(vip.state)
                ),
                None => vip_state_text(vip.state).to_owned(),
            },
            format!("{:.0}", vip.holder_since),
            or_dash(&candidates.join(", ")),
        ]);
    }
    if let Some(first) = status.vips.first() {
        table.omit_if_all("INTERFACE", &first.interface);
    }
    table
}

fn shares(status: &Status) -> Table {
    let mut table = Table::new(["VIP", "SHARES", "CONNECTIONS AT LOCAL PORTS"]);
    for vip in &status.vips {
        if let Some(shares) = vip.shares_text() {
            let connections = vip.local_connections_text();
            table.row([
                vip.name.clone(),
                shares,
                connections.unwrap_or_else(|| "-".into()),
            ]);
        }
    }
    table
}

fn services(status: &Status) -> Table {
    let mut table = Table::new([
        "SERVICE", "ADDRESS", "HEALTH", "AGREED", "ADMIN", "WEIGHT", "ACTIVE", "TOTAL", "VIEWS",
    ]);
    for service in &status.services {
        let mut cells = [const { String::new() }; 9];
        cells[0].clone_from(&service.name);
        if !service.enabled {
            "not enabled".clone_into(&mut cells[1]);
            table.row(cells);
            continue;
        }
        cells[1] = service.listen_text();
        cells[6] = service.cluster_connections().to_string();
        cells[7] = service.cluster_total().to_string();
        table.row(cells);
        for backend in &service.backends {
            table.row([
                format!(
                    "  {}{}",
                    backend.name,
                    backend
                        .role()
                        .map(|role| format!(" ({role})"))
                        .unwrap_or_default()
                ),
                backend.address_text(),
                health(backend.health, backend.reason.as_deref()),
                backend.agreed.as_str().to_owned(),
                backend.admin.as_str().to_owned(),
                backend.weight.to_string(),
                backend.connections_text(),
                backend.cluster_total().to_string(),
                views(backend),
            ]);
            for endpoint in &backend.endpoints {
                let mut cells = [const { String::new() }; 9];
                cells[1] = format!("  {}", endpoint.address);
                cells[2] = if endpoint.is_removed {
                    "removed".into()
                } else {
                    health(endpoint.health, endpoint.reason.as_deref())
                };
                endpoint.admin.as_str().clone_into(&mut cells[4]);
                cells[5] = format!("{} %", endpoint.percent);
                cells[6] = endpoint.cluster_connections().to_string();
                cells[7] = endpoint
                    .connections_total
                    .saturating_add(endpoint.total_elsewhere)
                    .to_string();
                table.row(cells);
            }
        }
    }
    let mut backends = status.services.iter().flat_map(|service| &service.backends);
    if backends.all(|backend| backend.agreed == backend.health) {
        table.omit("AGREED");
    }
    table.omit_if_all("ADMIN", AdminState::Ready.as_str());
    table.omit_if_all("WEIGHT", "1");
    table
}

/// Each node's verdict on a backend. More than three equal ones are only counted.
fn views(backend: &Backend) -> String {
    let count = backend.views.len();
    let is_unanimous = backend.views.values().all(|view| *view == backend.agreed);
    if count > 3 && is_unanimous && backend.lost_on.is_empty() {
        return format!("all {count} {}", backend.agreed.as_str());
    }
    let views = backend.views.iter().map(|(node, view)| {
        let lost = if backend.lost_on.contains(node) {
            " (lost)"
        } else {
            ""
        };
        format!("{node} {}{lost}", view.as_str())
    });
    or_dash(&views.collect::<Vec<_>>().join(", "))
}

/// The name of a row of the last minute, its traffic, and its open and total connections.
type TrafficRow<'a> = (String, &'a LastMinute, u64, u64);

/// Each backend that has had traffic, as `service/backend`. A service that has rejected clients gets a
/// row before its backends.
fn traffic_rows(status: &Status) -> Vec<TrafficRow<'_>> {
    let mut rows = Vec::new();
    for service in &status.services {
        if let Some(minute) = service
            .last_minute
            .as_deref()
            .filter(|all| all.rejected > 0)
        {
            let (open, total) = (service.cluster_connections(), service.cluster_total());
            rows.push((service.name.clone(), minute, open, total));
        }
        for backend in &service.backends {
            if let Some(minute) = backend.last_minute.as_deref() {
                let name = format!("{}/{}", service.name, backend.name);
                let (open, total) = (backend.cluster_connections(), backend.cluster_total());
                rows.push((name, minute, open, total));
            }
        }
    }
    rows
}

/// Appends the table of the last minute, and names the nodes that it lacks.
fn write_last_minute(
    text: &mut String,
    status: &Status,
    earlier: Option<(&Status, Duration)>,
    width: usize,
) {
    let mut table = Table::new([
        "LAST MINUTE",
        "OPEN",
        "NEW/S",
        "NEW",
        "REJECTED",
        "FAILED",
        "NO REPLY",
        "RESETS",
        "IN",
        "OUT",
        "FIRST BYTE",
        "P99",
    ]);
    let totals: BTreeMap<_, _> = (earlier.iter())
        .flat_map(|(status, _)| traffic_rows(status))
        .map(|(name, _, _, total)| (name, total))
        .collect();
    for (name, minute, open, total) in traffic_rows(status) {
        let rate = earlier.map(|(_, elapsed)| {
            // The subtraction saturates, because the counters of a restarted node begin again at 0.
            let new = (totals.get(&name))
                .map_or(minute.connections, |before| total.saturating_sub(*before));
            format!("{:.1}", new as f64 / elapsed.as_secs_f64())
        });
        let [
            new,
            failed,
            no_replies,
            resets,
            bytes_in,
            bytes_out,
            median,
            p99,
        ] = last_minute_cells(minute);
        table.row([
            name,
            earlier.map(|_| open.to_string()).unwrap_or_default(),
            rate.unwrap_or_default(),
            new,
            minute.rejected.to_string(),
            failed,
            no_replies,
            resets,
            bytes_in,
            bytes_out,
            median,
            p99,
        ]);
    }
    for title in ["OPEN", "NEW/S", "FIRST BYTE", "P99"] {
        table.omit_if_all(title, "");
    }
    for title in ["REJECTED", "FAILED", "NO REPLY", "RESETS"] {
        table.omit_if_all(title, "0");
    }
    if !table.is_empty() || !status.last_minute_missing.is_empty() {
        text.push('\n');
    }
    if !table.is_empty() {
        table.write(text, width);
    }
    for missing in &status.last_minute_missing {
        let (node, reason) = (printable(&missing.node), printable(&missing.reason));
        writeln!(text, "The last minute is without `{node}`: {reason}.")
            .expect("a String takes all");
    }
}

/// New connections, failed connects, no replies, resets, bytes in and out, and the median and the 99th
/// percentile of the time to the first byte.
pub(crate) fn last_minute_cells(minute: &LastMinute) -> [String; 8] {
    [
        minute.connections.to_string(),
        minute.failed_connects.to_string(),
        minute.no_replies.to_string(),
        minute.resets.to_string(),
        bytes_text(minute.bytes_in),
        bytes_text(minute.bytes_out),
        reply_time_text(minute.first_byte_median_microseconds),
        reply_time_text(minute.first_byte_p99_microseconds),
    ]
}

/// Bytes with a decimal prefix, such as `1.5 MB`.
pub(crate) fn bytes_text(bytes: u64) -> String {
    let units = [(1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB")];
    match units.into_iter().find(|(size, _)| bytes as f64 >= *size) {
        Some((size, unit)) => format!("{:.1} {unit}", bytes as f64 / size),
        None => format!("{bytes} B"),
    }
}

fn reply_time_text(microseconds: Option<u64>) -> String {
    match microseconds {
        None => "-".to_owned(),
        Some(time @ ..10_000) => format!("{:.1} ms", time as f64 / 1000.0),
        Some(time) => format!("{} ms", time / 1000),
    }
}

fn checks(status: &Status) -> Table {
    let mut table = Table::new(["CHECK", "HEALTH"]);
    for check in &status.checks {
        table.row([
            check.name.clone(),
            health(check.health, check.reason.as_deref()),
        ]);
    }
    table
}

fn overrides(status: &Status) -> Table {
    let mut table = Table::new([
        "OVERRIDE", "SETTING", "UNTIL", "OWNER", "SET ON", "BY", "REASON",
    ]);
    for entry in &status.overrides {
        let until = entry
            .until
            .map_or_else(|| "no end".to_owned(), |until| format!("{until:.0}"));
        table.row([
            entry.target.clone(),
            entry.setting.clone(),
            until,
            (entry.owner.as_deref()).map_or_else(|| "-".to_owned(), printable),
            entry.by.clone(),
            entry
                .author
                .as_deref()
                .map_or_else(|| "-".to_owned(), printable),
            entry
                .reason
                .as_deref()
                .map_or_else(|| "-".to_owned(), printable),
        ]);
    }
    table
}

fn health(health: Verdict, reason: Option<&str>) -> String {
    let reason = reason
        .map(|reason| format!(" ({reason})"))
        .unwrap_or_default();
    format!("{}{reason}", health.as_str())
}

fn or_dash(value: &str) -> String {
    if value.is_empty() {
        "-".to_owned()
    } else {
        value.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::Problem;
    use crate::status::tests::{pair, report};

    fn render(status: &Status) -> String {
        super::render(status, None, usize::MAX)
    }

    #[test]
    fn columns_that_do_not_fit_move_below_their_row() {
        let text = super::render(&pair(), None, 56);
        assert!(text.lines().all(|line| line.len() <= 56), "{text}");
        assert!(
            text.contains("  active\n    since: 2026-11-22T10:00:00Z\n    priorities: ha1 103\n"),
            "{text}"
        );
    }

    #[test]
    fn the_views_name_the_nodes_that_have_lost_a_backend() {
        let mut status = pair();
        let backend = &mut status.services[0].backends[0];
        backend.views.insert("ha2".into(), Verdict::Down);
        backend.lost_on.insert("ha2".into());
        let text = render(&status);
        assert!(text.contains("ha1 up, ha2 down (lost)"), "{text}");
    }

    #[test]
    fn a_healthy_cluster_is_shown_as_three_tables() {
        assert_eq!(
            render(&pair()),
            "\
`ha1` holds `vi_1`. No problems are known.

cluster myweb, seen from ha1 (ready), quorum none

VIP   ADDRESS           HOLDER  HERE    SINCE                 PRIORITIES
vi_1  192.168.56.69/24  ha1     active  2026-11-22T10:00:00Z  ha1 103

NODE        ADDRESS        STATE  VERSION  CONFIG
ha1 (self)  192.168.56.21  alive  0.1.0    5f2c
ha2         192.168.56.22  alive  0.1.0    5f2c

SERVICE  ADDRESS           HEALTH  ACTIVE  TOTAL  VIEWS
myweb                              3       0
  web1   192.168.56.11:80  up      2       0      ha1 up, ha2 up
"
        );
        assert_eq!(pair().problems, []);
    }

    #[test]
    fn problems_follow_the_verdict_with_their_hints_and_notes_after_degradations() {
        let mut status = pair();
        report(
            &mut status,
            [
                Problem::FailbackDelayed {
                    vip: "vi_1".into(),
                    member: "ha2".into(),
                },
                Problem::NodeNotReady { unmet: Vec::new() },
                Problem::BackendDown {
                    backend: crate::status::BackendName {
                        service: "myweb".into(),
                        backend: "web1".into(),
                    },
                    address: "192.168.56.11:80".into(),
                    failure: None,
                    is_reached_elsewhere: true,
                    has_other_role: false,
                    only_at: None,
                },
            ],
        );
        let text = render(&status);
        let (_, problems) = text
            .split_once("2 problems.\ndegraded: ")
            .expect("there are problems");
        let problems = problems.lines().take_while(|line| !line.is_empty());
        let lines: Vec<&str> = problems
            .filter(|line| !line.starts_with("  hint: "))
            .collect();
        assert_eq!(
            lines,
            [
                "`ha1` is not ready, because it is shutting down",
                "degraded: `myweb/web1` (192.168.56.11:80) is down for `ha1`",
                "note: `vi_1` does not return to `ha2` yet: `ha2` has lost it repeatedly"
            ]
        );
        assert_eq!(text.matches("\n  hint: ").count(), 3);
    }

    #[test]
    fn a_service_that_is_not_enabled_is_marked() {
        let mut status = pair();
        status.services[0].enabled = false;
        status.services[0].backends.clear();
        let text = render(&status);
        assert!(text.contains("\nmyweb    not enabled"), "{text}");
    }

    #[test]
    fn a_column_appears_when_it_has_something_to_say() {
        let mut status = pair();
        let backend = &mut status.services[0].backends[0];
        (backend.agreed, backend.admin, backend.weight) = (Verdict::Down, AdminState::Drain, 5);
        let mut second = status.vips[0].clone();
        second.interface = "eth2".into();
        status.vips.push(second);
        let text = render(&status);
        assert!(text.contains("HEALTH  AGREED  ADMIN  WEIGHT"), "{text}");
        assert!(text.contains("INTERFACE"), "{text}");
    }

    #[test]
    fn the_last_minute_fits_into_100_characters_and_names_the_nodes_that_it_lacks() {
        let with_total = |total: u64| {
            let mut status = pair();
            let backend = &mut status.services[0].backends[0];
            backend.views = (1..=8).map(|n| (format!("ha{n}"), Verdict::Up)).collect();
            backend.total_elsewhere = total;
            backend.last_minute = Some(Box::new(LastMinute {
                connections: 120_000,
                rejected: 0,
                failed_connects: 5,
                no_replies: 6,
                resets: 14,
                bytes_in: 800_000,
                bytes_out: 600_000_000,
                first_byte_median_microseconds: Some(2000),
                first_byte_p99_microseconds: Some(1_500_000),
            }));
            status.services[0].last_minute = Some(Box::new(LastMinute {
                rejected: 140,
                ..LastMinute::default()
            }));
            status.last_minute_missing = vec![crate::status::MissingNode {
                node: "ha2".into(),
                reason: "no answer in time".into(),
            }];
            status
        };
        let rows = |text: &str| -> Vec<String> {
            let table = text
                .lines()
                .skip_while(|line| !line.starts_with("LAST MINUTE"));
            let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
            table.skip(1).take(3).map(words).collect()
        };
        let text = render(&with_total(20));
        assert_eq!(
            rows(&text),
            [
                "myweb 0 140 0 0 0 0 B 0 B - -",
                "myweb/web1 120000 0 5 6 14 800.0 kB 600.0 MB 2.0 ms 1500 ms",
                "The last minute is without `ha2`: no answer in time."
            ]
        );
        assert!(text.lines().all(|line| line.len() <= 100), "{text}");
        assert!(text.contains("  all 8 up\n"), "{text}");
        let since = (&with_total(10), Duration::from_secs(2));
        let live = super::render(&with_total(20), Some(since), 200);
        assert!(
            rows(&live)[1].starts_with("myweb/web1 2 5.0 120000 "),
            "{live}"
        );
    }

    #[test]
    fn a_drained_node_is_marked() {
        let mut status = pair();
        status.members[0].admin = Some(AdminState::Drain);
        status.members[1].admin = Some(AdminState::Ready);
        let text = render(&status);
        assert!(
            text.contains("ha1 (self)  192.168.56.21  alive (drain)  0.1.0"),
            "{text}"
        );
        assert!(
            text.contains("ha2         192.168.56.22  alive          0.1.0"),
            "{text}"
        );
        assert!(!status.is_degraded());
    }

    #[test]
    fn control_characters_in_a_name_are_replaced() {
        let mut status = pair();
        status.members[1].name = "\u{1b}[2Jha2\n".to_owned();
        report(
            &mut status,
            [Problem::MemberLost {
                is_named: true,
                member: "\u{1b}[2Jha2\n".into(),
            }],
        );
        let text = render(&status);
        assert!(!text.contains('\u{1b}'));
        assert!(
            text.contains("degraded: `\\u001b[2Jha2\\u000a` is unreachable\n"),
            "{text}"
        );
    }
}
