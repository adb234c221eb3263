//! The configuration file and the `/etc/hosts` of a plan.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use super::bystander;
use super::plan::{CHECKED_PORT, Check, FIRST_HOLDER, Interruption, Limit, Plan, Setup};
use super::server::HEALTH_PATH;

pub(super) const VIP_NAME: &str = "vi_1";
/// The name of the service, or of the local program's check.
pub(super) const PROGRAM_NAME: &str = "myapp";
/// The name of the local program in the list of processes.
pub(super) const PROCESS_NAME: &str = "myappd";
/// The name of the backend that has the addresses of all servers.
pub(super) const POOL_NAME: &str = "mypool";
pub(super) const BACKEND_PORT: u16 = 8000;
/// The `max_connections` of the proxy's service, or of the node. Clients that time out don't reach it.
const MAX_CONNECTIONS: usize = 200;
/// The `max_connections` of each backend. The test's open connections and its new clients don't reach it.
const BACKEND_CONNECTIONS: usize = 20;
/// The usual `fall` of a check.
pub(super) const FALL: u32 = 2;

/// This time and the advertisement interval are longer than the defaults, so that many clusters can
/// share a busy machine.
pub(super) const HANG_TIMEOUT: Duration = Duration::from_secs(3);
const ADVERTISEMENT_INTERVAL: &str = "500ms";

pub(super) fn configuration(plan: &Plan) -> String {
    without_bystander(plan) + &bystander::configuration(plan)
}

pub(super) fn without_bystander(plan: &Plan) -> String {
    let program = if plan.setup.is_service() {
        service(plan)
    } else {
        local_check(plan)
    };
    [cluster(plan), vip(plan), program].concat().join("\n") + "\n"
}

pub(super) fn hosts(plan: &Plan) -> String {
    let lines = servers(plan)
        .into_iter()
        .map(|(_, ip)| format!("{ip} pool.test\n"));
    format!("127.0.0.1 localhost\n{}", lines.collect::<String>())
}

fn cluster(plan: &Plan) -> Vec<String> {
    let mut lines = vec![
        "[cluster]\nname = 'shop'".into(),
        format!("hang_timeout = '{HANG_TIMEOUT:?}'"),
    ];
    if plan.has_majority {
        lines.push("quorum = 'majority'".into());
    }
    if let Some(witness) = plan.witness {
        lines.push(format!("witness = ['{witness}']"));
    }
    let addresses = (21..)
        .take(plan.members().len())
        .map(|host| format!("192.168.56.{host}"));
    if plan.lists_nodes {
        lines.push("[cluster.nodes]".into());
        lines.extend(
            plan.members()
                .iter()
                .zip(addresses)
                .map(|(name, ip)| format!("{name} = '{ip}'")),
        );
    } else {
        lines.push(format!("seeds = {}", array(addresses)));
    }
    lines
}

fn vip(plan: &Plan) -> Vec<String> {
    let preferred = if plan.is_moved {
        plan.nodes[1]
    } else {
        FIRST_HOLDER
    };
    let mut lines = vec![
        format!("[[vip]]\nname = '{VIP_NAME}'\ninterface = 'eth1'"),
        format!("addresses = {}", array(plan.vip_addresses())),
        format!("priority = {{ {preferred} = 101 }}"),
        timers(plan),
    ];
    if plan.is_active_all {
        lines.push("active = 'all'".into());
    }
    if plan.lists_local_ports {
        lines.push(format!("local_ports = {:?}", plan.setup.ports()));
    }
    if let Some(weight) = plan.track_weight {
        let key = if plan.setup.is_service() {
            "service"
        } else {
            "check"
        };
        lines.push(format!(
            "track = [{{ {key} = '{PROGRAM_NAME}', weight = {weight} }}]"
        ));
    }
    lines
}

/// The timers of each VIP.
pub(super) fn timers(plan: &Plan) -> String {
    let interval = format!("advertisement_interval = '{ADVERTISEMENT_INTERVAL}'");
    if plan.interruption == Some(Interruption::PauseWithinDeadInterval) {
        format!("{interval}\ndead_interval = '{HANG_TIMEOUT:?}'")
    } else {
        interval
    }
}

fn local_check(plan: &Plan) -> Vec<String> {
    let mut lines = vec![
        format!("[[check]]\nname = '{PROGRAM_NAME}'"),
        check_options(plan.check, FALL),
    ];
    if matches!(plan.check, Check::Tcp | Check::Http) {
        lines.push(format!("port = {CHECKED_PORT}"));
    }
    if plan.setup == Setup::Primary {
        lines.push("path = '/primary'\npasses_on = 'one'".into());
    }
    lines
}

/// The addresses of the service: wildcards, unless these would include the second VIP.
pub(super) fn listeners(plan: &Plan) -> Vec<SocketAddr> {
    let listen = plan.destinations().into_iter().map(|destination| {
        let ip: IpAddr = if destination.is_ipv4() == bystander::address(plan).is_ipv4() {
            destination.ip()
        } else if destination.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        SocketAddr::new(ip, destination.port())
    });
    listen.collect()
}

fn service(plan: &Plan) -> Vec<String> {
    let mut lines = vec![
        // The clients of a full proxy fill this backlog within seconds.
        "[proxy]\nworkers = 1\nbacklog = 32".into(),
    ];
    if plan.reached_limit == Some(Limit::Node) {
        lines.push(format!("max_connections = {MAX_CONNECTIONS}"));
    }
    lines.push(format!("[[service]]\nname = '{PROGRAM_NAME}'"));
    lines.push(format!("listen = {}", array(listeners(plan))));
    if plan.setup == Setup::Kernel {
        lines.push("forward = 'kernel'".into());
    } else if plan.is_udp() {
        lines.push("protocol = 'udp'".into());
    } else {
        // Clients that wait for a verdict or a backend would reach the limit, and that would be a second fault.
        if !plan.lacks_verdict && matches!(plan.reached_limit, None | Some(Limit::Service)) {
            lines.push(format!("max_connections = {MAX_CONNECTIONS}"));
        }
        lines.push("timeout = { client = '10m', server = '10m' }".into());
    }
    let fall = if plan.lacks_verdict { 1000 } else { FALL };
    lines.push(format!(
        "[service.check]\n{}",
        check_options(plan.check, fall)
    ));
    if plan.check == Check::Http {
        lines.push(format!("path = '{HEALTH_PATH}'"));
    }
    let backend = |name: &str, address: String| {
        let table = format!("[[service.backend]]\nname = '{name}'\naddress = '{address}'");
        if plan.reached_limit == Some(Limit::Backends) {
            format!("{table}\nmax_connections = {BACKEND_CONNECTIONS}")
        } else {
            table
        }
    };
    if plan.has_backend_name {
        lines.push(backend(POOL_NAME, format!("pool.test:{BACKEND_PORT}")));
    } else {
        for (position, (name, ip)) in servers(plan).into_iter().enumerate() {
            lines.push(backend(
                &name,
                SocketAddr::new(ip, BACKEND_PORT).to_string(),
            ));
            if plan.has_backups && position > 0 {
                lines.push("backup = true".into());
            }
        }
    }
    lines
}

/// How many idle clients of a node surely reach the plan's limit.
pub(super) fn connections_for_limit(plan: &Plan) -> usize {
    if plan.reached_limit == Some(Limit::Backends) {
        BACKEND_CONNECTIONS * servers(plan).len()
    } else {
        MAX_CONNECTIONS
    }
}

pub(super) fn check_options(check: Check, fall: u32) -> String {
    let kind = match check {
        Check::Tcp => "type = 'tcp'".into(),
        Check::Http => "type = 'http'".into(),
        Check::Udp => "type = 'udp'\nsteps = [{ send = '?' }, { expect = 'web' }]".into(),
        Check::Command => {
            format!("command = ['/bin/bash', '-c', ': </dev/tcp/127.0.0.1/{CHECKED_PORT}']")
        }
        Check::Process => format!("process = '{PROCESS_NAME}'"),
    };
    format!("{kind}\ninterval = '2s'\ntimeout = '1500ms'\nfall = {fall}\nrise = 2")
}

/// A name and the lab's address for each server, in each family of the VIP.
fn servers(plan: &Plan) -> Vec<(String, IpAddr)> {
    let mut servers = Vec::new();
    for vip in plan.vip_addresses() {
        for (name, number) in plan.setup.backends().iter().zip(1_u8..) {
            servers.push(if vip.is_ipv4() {
                (format!("{name}-v4"), [192, 168, 56, 10 + number].into())
            } else {
                (
                    format!("{name}-v6"),
                    [0xfd56, 0, 0, 0, 0, 0, 0, 0x10 + u16::from(number)].into(),
                )
            });
        }
    }
    servers
}

/// A TOML array of strings.
pub(super) fn array(items: impl IntoIterator<Item = impl ToString>) -> String {
    let texts: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    format!("{texts:?}")
}
