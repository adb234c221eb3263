//! The haproxy.cfg of a plan.

use std::time::Duration;

use super::backends;
use super::plan::{Balance, Family, Layout, Naming, Plan, QuickFall, Server};

/// The address of haproxy's runtime API.
pub(super) const ADMIN: &str = "127.0.0.1:7999";

/// The configuration with the `server` lines that `servers` returns for each section.
pub(super) fn text(sections: &[Plan], servers: fn(&Plan) -> Vec<Server>) -> String {
    let plan = &sections[0];
    let maxconn = |limit| format!("  maxconn {limit}");
    let timeout = |name, time: Duration| format!("  timeout {name} {}ms", time.as_millis());
    let mut lines = vec![
        "global".to_owned(),
        format!("  stats socket {ADMIN} level admin"),
        format!("  nbthread {}", plan.threads),
        // Otherwise the first run of a slow check comes at any time within its interval.
        "  max-spread-checks 200ms".to_owned(),
    ];
    lines.extend(plan.limits.process.map(maxconn));
    if matches!(plan.naming, Naming::Preference(_)) {
        lines.push("resolvers dns\n  parse-resolv-conf".into());
    }
    for plan in sections {
        // haproxy's default backlog is `maxconn`. It would lose the SYNs of a burst, and be easy to beat.
        lines.push("defaults\n  mode tcp\n  backlog 1024".into());
        lines.push(timeout("connect", plan.timeouts.connect));
        lines.push(timeout("client", plan.timeouts.idle));
        lines.push(timeout("server", plan.timeouts.idle));
        lines.extend(plan.timeouts.queue.map(|time| timeout("queue", time)));
        lines.extend(plan.retries.map(|count| format!("  retries {count}")));
        lines.extend(plan.redispatches.then(|| "  option redispatch".into()));
        let ports = plan.own_ports;
        let name = section_name(ports);
        let is_split = plan.layout == Layout::FrontendAndBackend;
        let kind = if is_split { "frontend" } else { "listen" };
        lines.push(format!("{kind} {name}"));
        lines.extend(ports.iter().map(|port| format!("  bind 127.0.0.1:{port}")));
        lines.extend(plan.limits.section.map(maxconn));
        if plan.accepts_proxy {
            lines.push("  tcp-request connection expect-proxy layer4 if { src 127.0.0.1 }".into());
        }
        lines.extend(is_split.then(|| format!("  default_backend {name}\nbackend {name}")));
        lines.push(format!("  balance {}", algorithm(plan.balance)));
        lines.extend(
            servers(plan)
                .iter()
                .map(|server| server_line(plan, *server, ports[0])),
        );
    }
    lines.join("\n") + "\n"
}

pub(super) fn section_name(ports: &[u16]) -> String {
    format!("port{}", ports[0])
}

fn algorithm(balance: Balance) -> &'static str {
    match balance {
        Balance::RoundRobin => "roundrobin",
        Balance::StaticRoundRobin => "static-rr",
        Balance::LeastConnections => "leastconn",
        Balance::First => "first",
        Balance::Random => "random",
        Balance::Source => "source",
        Balance::ConsistentSource => "source\n  hash-type consistent",
    }
}

fn keyword(family: Family) -> &'static str {
    match family {
        Family::Ipv4 => "ipv4",
        Family::Ipv6 => "ipv6",
    }
}

fn server_line(plan: &Plan, server: Server, port: u16) -> String {
    let [ipv4, _, ipv6] = backends::addresses(server.host);
    let name = backends::name(server.host);
    let host = match plan.naming {
        Naming::Address(Family::Ipv4) => ipv4.to_string(),
        Naming::Address(Family::Ipv6) => format!("[{ipv6}]"),
        Naming::Name | Naming::Preference(_) => name,
        Naming::Prefix(family) => format!("{}@{name}", keyword(family)),
    };
    let address = if plan.layout == Layout::TwoKeptPorts {
        host
    } else {
        format!("{host}:{port}")
    };
    let mut words = vec![format!(
        "  server s{} {address} weight {}",
        server.id, server.weight
    )];
    words.extend(server.is_backup.then(|| "backup".into()));
    words.extend(server.limit.map(|limit| format!("maxconn {limit}")));
    match server.header {
        Some(1) => words.push("send-proxy".into()),
        Some(_) => words.push("send-proxy-v2".into()),
        None => {}
    }
    if let Naming::Preference(family) = plan.naming {
        words.push("resolvers dns resolve-opts allow-dup-ip".into());
        words.push(format!("resolve-prefer {}", keyword(family)));
    }
    if let Some(check) = plan.check {
        words.push(format!("check inter {}ms", server.interval.as_millis()));
        words.push(match server.quick_fall {
            None => format!("fall {}", check.fall),
            Some(QuickFall::AtOnce) => "fall 1".into(),
            Some(QuickFall::FastInterval) => format!("fall {} fastinter 50ms", check.fall),
        });
        words.push(format!("rise {}", check.rise));
        words.extend(
            check
                .has_own_port
                .then(|| format!("port {}", backends::check_port(server.id))),
        );
        words.extend(
            check
                .slow_start
                .map(|time| format!("slowstart {}s", time.as_secs())),
        );
        words.extend(
            check
                .closes_when_down
                .then(|| "on-marked-down shutdown-sessions".into()),
        );
        // With several backups, `import` reports this parameter as changed.
        let backups = plan.servers.iter().filter(|server| server.is_backup);
        if check.closes_backups && backups.count() <= 1 {
            words.push("on-marked-up shutdown-backup-sessions".into());
        }
    }
    words.join(" ")
}
