//! A configuration for any number of nodes, and the members that a node knows.

use std::collections::BTreeMap;

use chinthe_lab::Node;

/// The address of ha1.
pub(crate) const SEED: &str = "192.168.56.21";

/// The configuration of a cluster whose nodes get their names from `--node`. Priorities fall from
/// ha1 on.
pub(crate) fn file(seeds: &[&str], probe_interval: &str, more: &str) -> String {
    let seeds: Vec<String> = seeds.iter().map(|seed| format!("\"{seed}\"")).collect();
    format!(
        r#"
[cluster]
name = "myweb"
seeds = [{}]
secret_file = "/etc/chinthe/secret"
{more}
[[vip]]
name = "vi_1"
address = "192.168.56.69/24"
interface = "eth1"
priority = {{ ha1 = 105, ha2 = 104 }}
track = [{{ service = "myweb", weight = 2 }}]

[[service]]
name = "myweb"
listen = ["0.0.0.0:80"]
check = {{ type = "tcp", interval = "{probe_interval}", fall = 3, rise = 2 }}

[[service.backend]]
name = "web1"
address = "192.168.56.11:80"

[[service.backend]]
name = "web2"
address = "192.168.56.12:80"
"#,
        seeds.join(", ")
    )
}

/// The states of all members in the status of `node`. Empty while it doesn't answer.
pub(crate) fn members(node: &Node) -> BTreeMap<String, String> {
    let Ok(status) = node.status() else {
        return BTreeMap::new();
    };
    let members = status["members"].as_array().cloned().unwrap_or_default();
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    members
        .iter()
        .map(|member| (text(&member["name"]), text(&member["state"])))
        .collect()
}
