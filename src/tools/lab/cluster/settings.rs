//! The default configuration of a lab.

use std::fmt::Write;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};

use chinthe_config::{Token, hex};

use crate::network::machine::{INTERFACE, PREFIX, PREFIX_IPV6, ipv6};
use crate::system::namespace::RUN;

/// The port of the servers, on each web server's machine.
pub const SESSIONS_PORT: u16 = 9000;

/// The VIP of the default configuration with the port of its service.
pub const TARGET: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 168, 56, 69), 80);

/// The IPv6 address of the VIP, if the kernel forwards its connections.
pub const TARGET_IPV6: Ipv6Addr = Ipv6Addr::new(0xfd56, 0, 0, 0, 0, 0, 0, 0x69);

/// The priority of the first node. Each further node has one less.
const FIRST_PRIORITY: u8 = 101;

/// The text of the configuration for these nodes and backends, each with name and address.
pub(crate) fn default_cluster(
    nodes: &[(String, Ipv4Addr)],
    backends: &[(String, Ipv4Addr)],
) -> String {
    let seeds: Vec<String> = nodes
        .iter()
        .take(2)
        .map(|(_, address)| format!("\"{address}\""))
        .collect();
    let priorities: Vec<String> = nodes
        .iter()
        .zip(0..)
        .map(|((name, _), rank)| format!("{name} = {}", FIRST_PRIORITY.saturating_sub(rank)))
        .collect();
    let mut text = format!(
        "[cluster]\nname = \"myweb\"\nseeds = [{}]\n",
        seeds.join(", ")
    );
    let mut add =
        |line: std::fmt::Arguments<'_>| text.write_fmt(line).expect("a String takes everything");
    add(format_args!("\n[cluster.nodes]\n"));
    for (name, address) in nodes {
        add(format_args!("{name} = \"{address}\"\n"));
    }
    add(format_args!(
        "\n[[vip]]\nname = \"vi_1\"\naddress = \"{}/{PREFIX}\"\n",
        TARGET.ip()
    ));
    add(format_args!(
        "interface = \"{INTERFACE}\"\npriority = {{ {} }}\n",
        priorities.join(", ")
    ));
    add(format_args!(
        "track = [{{ service = \"myweb\", weight = 20 }}]\n"
    ));
    add(format_args!(
        "\n[[service]]\nname = \"myweb\"\nlisten = [\"0.0.0.0:{}\"]\n",
        TARGET.port()
    ));
    for (name, address) in backends {
        add(format_args!(
            "\n[[service.backend]]\nname = \"{name}\"\naddress = \"{address}:80\"\n"
        ));
    }
    text
}

/// The default cluster, in which `token` has all rights.
pub(crate) fn with_token(
    nodes: &[(String, Ipv4Addr)],
    backends: &[(String, Ipv4Addr)],
    token: &str,
) -> String {
    format!(
        "{}\n[[admin.token]]\nname = \"lab\"\nsha256 = \"{}\"\nmay = [\"all\"]\n",
        default_cluster(nodes, backends),
        hex(&Token::hash(token.as_bytes()))
    )
}

/// The file of the demo's check, in the run directory of a node. The check fails when the file has
/// the number 1.
pub(crate) const DEMO_CHECK_FILE: &str = "check";
pub(crate) const DEMO_WEIGHT: i8 = -10;

/// The default cluster with only the address of its first node, a `[[check]]`, and frequent health
/// checks.
pub(crate) fn demo(nodes: &[(String, Ipv4Addr)], backends: &[(String, Ipv4Addr)]) -> String {
    let text = default_cluster(nodes, backends);
    let vip_and_service = text.find("\n[[vip]]").map_or("", |start| &text[start..]);
    // On a busy machine the VIP can move more often than the demo intends, and has to return at
    // once.
    let track = format!("{{ check = \"demo\", weight = {DEMO_WEIGHT} }}]\npreempt_damping = false");
    let check = "check = { interval = \"250ms\", timeout = \"2s\" }\nlisten = ";
    let seed = nodes
        .first()
        .map(|(_, address)| format!("\"{address}\""))
        .unwrap_or_default();
    format!(
        "[cluster]\nname = \"myweb\"\nseeds = [{seed}]\n\n[[check]]\nname = \"demo\"\nfile = \"{RUN}/{DEMO_CHECK_FILE}\"\n{}",
        vip_and_service
            .replace("{ service = \"myweb\", weight = 20 }]", &track)
            .replace("listen = ", check)
    )
}

/// The `max_connections` of the database in [`views`].
pub(crate) const DATABASE_LIMIT: usize = 12;

/// The default cluster with frequent health checks, and a second service with a limit. Its only backend
/// is the second web server.
pub(crate) fn views(nodes: &[(String, Ipv4Addr)], backends: &[(String, Ipv4Addr)]) -> String {
    let check = "check = { interval = \"500ms\", timeout = \"1s\" }\nlisten = ";
    let text = default_cluster(nodes, backends).replace("listen = ", check);
    let Some((name, address)) = backends.get(1) else {
        return text;
    };
    format!(
        "{text}\n[[service]]\nname = \"database\"\nlisten = [\"0.0.0.0:{SESSIONS_PORT}\"]\ntimeout = {{ queue = \"20s\" }}\n\
         \n[[service.backend]]\nname = \"{name}\"\naddress = \"{address}:{SESSIONS_PORT}\"\nmax_connections = {DATABASE_LIMIT}\n"
    )
}

/// The default cluster with an IPv4 and an IPv6 address. A second service is for
/// [`Sessions`](crate::Sessions). `forward` is `kernel` or `proxy`.
pub(crate) fn with_sessions(
    nodes: &[(String, Ipv4Addr)],
    backends: &[(String, Ipv4Addr)],
    forward: &str,
) -> String {
    let address = format!("address = \"{}/{PREFIX}\"", TARGET.ip());
    let addresses = format!(
        "addresses = [\"{}/{PREFIX}\", \"{TARGET_IPV6}/{PREFIX_IPV6}\"]",
        TARGET.ip()
    );
    let listen = format!("listen = [\"0.0.0.0:{}\"]", TARGET.port());
    let mut text = default_cluster(nodes, backends)
        .replace(&address, &addresses)
        .replace(&listen, &format!("{listen}\nforward = \"{forward}\""));
    let mut add =
        |line: std::fmt::Arguments<'_>| text.write_fmt(line).expect("a String takes everything");
    add(format_args!(
        "\n[[service]]\nname = \"sessions\"\nforward = \"{forward}\"\n"
    ));
    add(format_args!(
        "listen = [\"0.0.0.0:{SESSIONS_PORT}\", \"[::]:{SESSIONS_PORT}\"]\n"
    ));
    for (name, address) in backends {
        add(format_args!(
            "\n[[service.backend]]\nname = \"{name}\"\naddress = \"{address}:{SESSIONS_PORT}\"\n"
        ));
        let address = ipv6(*address);
        add(format_args!(
            "\n[[service.backend]]\nname = \"{name}-ipv6\"\naddress = \"[{address}]:{SESSIONS_PORT}\"\n"
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::machine::address;

    #[test]
    fn the_default_has_two_nodes_and_two_backends() {
        let text = default_cluster(
            &[("ha1".into(), address(21)), ("ha2".into(), address(22))],
            &[("web1".into(), address(11)), ("web2".into(), address(12))],
        );
        for line in [
            "seeds = [\"192.168.56.21\", \"192.168.56.22\"]",
            "address = \"192.168.56.69/24\"",
            "priority = { ha1 = 101, ha2 = 100 }",
            "listen = [\"0.0.0.0:80\"]",
            "address = \"192.168.56.12:80\"",
        ] {
            assert!(
                text.lines().any(|l| l == line),
                "{line} is missing in:\n{text}"
            );
        }
    }
}
