//! A status as plain text for `chinthe status`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use super::model::{Member, Status};
use super::table::Table;
use chinthe_config::printable;
use chinthe_core::{AdminState, MemberState, Verdict, VipState};
use chinthe_proxy::BackendCounters;

/// The text of `chinthe status`: the verdict, then problems and notes, then aligned tables that are
/// `width` characters wide at most. With an `earlier` status and the time since then, the traffic
/// is shown per second.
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
    // The live view shows only what fits on the screen, so its table of rates comes first.
    // Otherwise the totals come last.
    let (rates, totals) = match earlier {
        Some((earlier, elapsed)) => (Some(rates(status, earlier, elapsed)), None),
        None => (None, Some(totals(status))),
    };
    let tables = [
        vips(status),
        shares(status),
        members(status),
        services(status),
        checks(status),
        overrides(status),
    ];
    for table in rates.into_iter().chain(tables).chain(totals) {
        if !table.is_empty() {
            text.push('\n');
            table.write(&mut text, width);
        }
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
    let mut table = Table::new(["MEMBER", "ADDRESS", "STATE", "VERSION", "CONFIG"]);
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
        "PRIORITY",
        "TERM",
        "SINCE",
        "CANDIDATES",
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
            format!("{} (base {})", vip.effective_priority, vip.base_priority),
            vip.term.to_string(),
            format!("{:.0}", vip.holder_since),
            or_dash(&candidates.join(", ")),
        ]);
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
            let views: Vec<String> = backend
                .views
                .iter()
                .map(|(node, view)| {
                    if backend.lost_on.contains(node) {
                        format!("{node} {} (lost)", view.as_str())
                    } else {
                        format!("{node} {}", view.as_str())
                    }
                })
                .collect();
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
                or_dash(&views.join(", ")),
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
    table
}

/// The counters of a service, or of one of its backends.
struct Traffic {
    open: u64,
    connections: u64,
    /// The number of rejected clients in the row of a service; `None` in that of a backend.
    rejected: Option<u64>,
    backend: BackendCounters,
}

/// The rows of the traffic table: each backend that has had connections through this node, as
/// `service/backend`. A service that has rejected clients gets a row before its backends.
fn traffic(status: &Status) -> Vec<(String, Traffic)> {
    let mut rows = Vec::new();
    for service in &status.services {
        let rejected = service.traffic.turned_away();
        if rejected > 0 {
            let traffic = Traffic {
                open: service.connections_active,
                connections: service.connections_total.unwrap_or(0),
                rejected: Some(rejected),
                backend: BackendCounters {
                    bytes: service.traffic.bytes,
                    ..BackendCounters::default()
                },
            };
            rows.push((service.name.clone(), traffic));
        }
        for backend in &service.backends {
            if let Some(connections @ 1..) = backend.connections_total {
                let traffic = Traffic {
                    open: backend.connections_active,
                    connections,
                    rejected: None,
                    backend: backend.traffic(),
                };
                rows.push((format!("{}/{}", service.name, backend.name), traffic));
            }
        }
    }
    rows
}

fn totals(status: &Status) -> Table {
    let mut table = Table::new([
        "THROUGH THIS NODE",
        "CONNECTIONS",
        "REJECTED",
        "NO REPLY",
        "RESETS",
        "IN",
        "OUT",
        "FIRST BYTE",
    ]);
    for (
        name,
        Traffic {
            connections,
            rejected,
            backend,
            ..
        },
    ) in traffic(status)
    {
        let of_backend = |count: u64| rejected.map_or_else(|| count.to_string(), |_| "-".into());
        table.row([
            name,
            connections.to_string(),
            rejected.map_or_else(|| "-".into(), |count| count.to_string()),
            of_backend(backend.unanswered),
            of_backend(backend.resets()),
            bytes_text(backend.bytes.received),
            bytes_text(backend.bytes.sent),
            reply_time_text(backend.mean_reply_time()),
        ]);
    }
    table
}

fn rates(status: &Status, earlier: &Status, elapsed: Duration) -> Table {
    let mut table = Table::new([
        "THROUGH THIS NODE",
        "OPEN",
        "NEW/S",
        "REJECTED/S",
        "NO REPLY/S",
        "IN/S",
        "OUT/S",
        "FIRST BYTE",
    ]);
    let earlier = BTreeMap::from_iter(traffic(earlier));
    for (name, now) in traffic(status) {
        // The subtraction saturates, because the counters of a restarted node begin again at 0.
        let increase = |count: fn(&Traffic) -> u64| {
            count(&now).saturating_sub(earlier.get(&name).map_or(0, count))
        };
        let rate = |count| increase(count) as f64 / elapsed.as_secs_f64();
        let rate_if = |applies: bool, count| {
            if applies {
                format!("{:.1}", rate(count))
            } else {
                "-".into()
            }
        };
        let replies = increase(|traffic| traffic.backend.replies);
        let reply_time =
            increase(|traffic| traffic.backend.reply_microseconds).checked_div(replies);
        table.row([
            name.clone(),
            now.open.to_string(),
            rate_if(true, |traffic| traffic.connections),
            rate_if(now.rejected.is_some(), |traffic| {
                traffic.rejected.unwrap_or(0)
            }),
            rate_if(now.rejected.is_none(), |traffic| traffic.backend.unanswered),
            bytes_text(rate(|traffic| traffic.backend.bytes.received) as u64),
            bytes_text(rate(|traffic| traffic.backend.bytes.sent) as u64),
            reply_time_text(reply_time.map(Duration::from_micros)),
        ]);
    }
    table
}

/// Bytes with a decimal prefix, such as `1.5 MB`.
pub(crate) fn bytes_text(bytes: u64) -> String {
    let units = [(1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB")];
    match units.into_iter().find(|(size, _)| bytes as f64 >= *size) {
        Some((size, unit)) => format!("{:.1} {unit}", bytes as f64 / size),
        None => format!("{bytes} B"),
    }
}

pub(crate) fn reply_time_text(time: Option<Duration>) -> String {
    time.map_or_else(
        || "-".to_owned(),
        |time| format!("{:.1} ms", time.as_secs_f64() * 1000.0),
    )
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
        let text = super::render(&pair(), None, 80);
        assert!(text.lines().all(|line| line.len() <= 80), "{text}");
        assert!(
            text.contains("  4\n    since: 2026-11-22T10:00:00Z\n    candidates: ha1 103\n"),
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

VIP   ADDRESS           INTERFACE  HOLDER  HERE    PRIORITY        TERM  SINCE                 CANDIDATES
vi_1  192.168.56.69/24  eth1       ha1     active  103 (base 101)  4     2026-11-22T10:00:00Z  ha1 103

MEMBER      ADDRESS        STATE  VERSION  CONFIG
ha1 (self)  192.168.56.21  alive  0.1.0    5f2c
ha2         192.168.56.22  alive  0.1.0    5f2c

SERVICE  ADDRESS           HEALTH  AGREED  ADMIN  WEIGHT  ACTIVE  TOTAL  VIEWS
myweb                                                     3       0
  web1   192.168.56.11:80  up      up      ready  1       2       0      ha1 up, ha2 up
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
    fn traffic_is_shown_as_totals_and_in_the_live_view_per_second() {
        let with_traffic = |times: u64| {
            let mut status = pair();
            let backend = &mut status.services[0].backends[0];
            backend.connections_total = Some(10 * times);
            let traffic = backend.traffic.get_or_insert_default();
            traffic.endings[chinthe_proxy::Ending::BackendReset as usize] = 7 * times;
            traffic.unanswered = 3 * times;
            traffic.bytes.received = 400 * times;
            traffic.bytes.sent = 3_000_000 * times;
            traffic.replies = times;
            traffic.reply_microseconds = 1000 * times * times;
            status.services[0].traffic.rejected[chinthe_proxy::Rejection::NoBackend as usize] =
                70 * times;
            status
        };
        let rows = |text: String| -> Vec<String> {
            let table = text
                .lines()
                .skip_while(|line| !line.starts_with("THROUGH THIS NODE"));
            table
                .skip(1)
                .take(2)
                .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
                .collect()
        };
        assert_eq!(
            rows(render(&with_traffic(2))),
            [
                "myweb 0 140 - - 0 B 0 B -",
                "myweb/web1 20 - 6 14 800 B 6.0 MB 2.0 ms"
            ]
        );
        let live = super::render(
            &with_traffic(2),
            Some((&with_traffic(1), Duration::from_secs(2))),
            200,
        );
        assert_eq!(
            rows(live),
            [
                "myweb 3 0.0 35.0 - 0 B 0 B -",
                "myweb/web1 2 5.0 - 1.5 200 B 1.5 MB 3.0 ms"
            ]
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
