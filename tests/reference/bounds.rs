//! The page of ports and bounds. Most of these constants are private to their modules, so their
//! values come from the source text.

use std::fs;
use std::path::Path;

use super::grouped;

/// A constant: a file or directory below `src` that defines it once, and its name.
type Constant = (&'static str, &'static str);

const COUNTS: [(&str, Constant); 24] = [
    ("nodes, witnesses included", ("config", "MAX_NODES")),
    ("VIPs", ("config", "MAX_VIPS")),
    ("addresses of all VIPs", ("config", "MAX_VIP_ADDRESSES")),
    ("`routes` of all VIPs", ("config", "MAX_ROUTES")),
    ("`local_ports` of all VIPs", ("config", "MAX_LOCAL_PORTS")),
    ("ports with `share_port`", ("config", "MAX_SHARED_PORTS")),
    (
        "ports in all ranges of `listen`",
        ("config", "MAX_RANGE_PORTS"),
    ),
    ("backends of all services", ("config", "MAX_BACKENDS")),
    (
        "services with `balance = \"single\"`",
        ("model", "MAX_SINGLE_SERVICES"),
    ),
    (
        "addresses of backends whose `max_connections` or `leastconn` counts for the whole cluster; further ones count on each node alone",
        ("core/limits", "MOST_SHARED"),
    ),
    ("`[[check]]` tables", ("config", "MAX_CHECKS")),
    (
        "overrides of backends at a time, and as many blocks; drains of nodes and moves don't count",
        ("core", "MAX_OVERRIDES"),
    ),
    ("addresses of one backend", ("model", "MAX_GROUP_ADDRESSES")),
    (
        "addresses of all backends",
        ("model", "MAX_CLUSTER_ADDRESSES"),
    ),
    ("events that a node stores", ("report", "MAX_EVENTS")),
    (
        "events about blocks, on top of these",
        ("report", "MAX_BLOCK_EVENTS"),
    ),
    (
        "refused addresses that a node remembers for a service",
        ("proxy/clients", "MAX_ADDRESSES"),
    ),
    ("characters of a name", ("config/file", "LONGEST_NAME")),
    ("characters of a token", ("report", "MAX_TOKEN")),
    ("characters of a `--reason`", ("core", "MAX_OVERRIDE_TEXT")),
    (
        "words, signs and spaces in the configuration file",
        ("config", "MAX_TOKENS"),
    ),
    (
        "mistakes that `chinthe check` reports",
        ("config", "MOST_MISTAKES"),
    ),
    (
        "lines of a file for `import`",
        ("tools/import", "MOST_LINES"),
    ),
    (
        "words of a file for `import`",
        ("tools/import", "MOST_WORDS"),
    ),
];

const SIZES: [(&str, Constant); 6] = [
    (
        "the configuration file, a file for `import`, or a script of the lab",
        ("config", "LARGEST_FILE"),
    ),
    ("the secret", ("config", "LONGEST_SECRET")),
    (
        "a file with certificates or a key",
        ("config", "LARGEST_PEM_FILE"),
    ),
    (
        "the headers of a request to the HTTP API",
        ("report", "MAX_HEAD"),
    ),
    ("the body of such a request", ("report", "MAX_BODY")),
    (
        "the rest of a reply that a health check reads after its result, before it resets the connection",
        ("health", "LONGEST_REST"),
    ),
];

/// The tables of ports, counts and sizes.
pub(crate) fn page() -> String {
    let peers = value(("config", "PEER_PORT"));
    let multicast = value(("wire/beacon.rs", "PORT"));
    let tunnel = value(("wire/tunnel.rs", "PORT"));
    let counts = COUNTS.map(|(what, at)| format!("| {what} | {} |\n", grouped(value(at))));
    let sizes = SIZES.map(|(what, at)| match value(at) >> 10 {
        kib @ ..1024 => format!("| {what} | {kib} KiB |\n"),
        kib => format!("| {what} | {} MiB |\n", kib >> 10),
    });
    let (counts, sizes) = (counts.concat(), sizes.concat());
    format!(
        "## Ports

| let in | from | for |
|---|---|---|
| {peers}/udp | the other nodes | the messages between the nodes |
| {multicast}/udp to 239.255.77.81 | the VIP's network | the multicast advertisements of the nodes that serve a VIP |
| {tunnel}/udp | the other nodes | the VXLAN tunnel of `announce = \"route\"`. The Ansible role also opens it for `active = \"all\"` |
| each port in `listen` and in `local_ports` | the clients and the other nodes | your services, and the nodes' path checks |
| ping (ICMP echo) | the other nodes | testing that a VIP is free before a node takes it |
| the TCP port `admin.node_port` | Prometheus | metrics and the HTTP API, if you set this option |

## Counts

| what | at most |
|---|---|
{counts}
## Sizes

| what | at most |
|---|---|
{sizes}"
    )
}

/// The value of a constant that is a number, a product of numbers, or a shift.
fn value((place, name): Constant) -> usize {
    let source = read_sources(&Path::new("src").join(place));
    let definitions: Vec<&str> = source.split(&format!("const {name}: ")).skip(1).collect();
    let [definition] = definitions[..] else {
        panic!("src/{place} has to define `{name}` once")
    };
    let expression = definition.split(['=', ';']).nth(1).unwrap_or_default();
    let (product, shift) = expression.split_once("<<").unwrap_or((expression, "0"));
    let number = |text: &str| {
        let number = text.trim().replace('_', "").parse::<usize>();
        number.unwrap_or_else(|_| panic!("`{name}` is no plain number:{expression}"))
    };
    product.split('*').map(number).product::<usize>() << number(shift)
}

fn read_sources(path: &Path) -> String {
    if let Ok(entries) = fs::read_dir(path) {
        let paths = entries.map(|entry| entry.expect("the directory is readable").path());
        paths.map(|path| read_sources(&path)).collect()
    } else if path.extension().is_some_and(|ending| ending == "rs") {
        fs::read_to_string(path).expect("the source is text")
    } else {
        String::new()
    }
}
