//! The program that manages a chain, and its commands that open ports.

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::ops::RangeInclusive;

use super::admission::{Obstacle, Walk};
use super::packet::{Protocol, Step};
use super::ruleset::{Ruleset, Verdict, run};

/// Consecutive ports of one protocol.
struct Ports {
    /// The protocol's name in nftables.
    protocol: &'static str,
    ports: RangeInclusive<u16>,
}

/// What an operator uses to change a base chain.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tool<'a> {
    Ufw,
    Firewalld,
    Iptables { program: &'a str, chain: &'a str },
    Nftables { chain: &'a str },
}

impl Display for Tool<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ufw => write!(f, "ufw"),
            Self::Firewalld => write!(f, "firewalld"),
            Self::Iptables { program, chain } => write!(f, "{program} (chain `{chain}`)"),
            Self::Nftables { chain } => write!(f, "nftables (chain `{chain}`)"),
        }
    }
}

/// The front ends that are active on this host.
#[derive(Default)]
pub(super) struct FrontEnds {
    /// The output of `ufw status verbose`.
    pub(super) ufw_status: Option<String>,
    /// The default zone of firewalld.
    pub(super) default_zone: Option<String>,
}

impl FrontEnds {
    pub(super) fn find() -> Self {
        Self {
            ufw_status: run("ufw", &["status", "verbose"]),
            default_zone: run("firewall-cmd", &["--get-default-zone"]),
        }
    }

    pub(super) fn tool_for_chain<'a>(&self, ruleset: &'a Ruleset, chain: &'a str) -> Tool<'a> {
        let is_input = ruleset.chains[chain].hook.as_deref() == Some("input");
        let has_zones = ruleset.chains.contains_key(&sibling(chain, "INPUT_ZONES"));
        let is_of_firewalld = has_zones || chain.starts_with("inet firewalld ");
        if is_input && self.ufw_status.is_some() && ruleset.chains.contains_key(&ufw_chain(chain)) {
            Tool::Ufw
        } else if is_input && self.default_zone.is_some() && is_of_firewalld {
            Tool::Firewalld
        } else {
            plain_tool(ruleset, chain)
        }
    }

    /// The tool that can remove an obstacle. ufw can't override a rule that precedes its chains, and has
    /// no command for ping.
    pub(super) fn tool_for<'a>(&self, ruleset: &'a Ruleset, obstacle: &Obstacle<'a>) -> Tool<'a> {
        let tool = self.tool_for_chain(ruleset, obstacle.chain);
        if tool != Tool::Ufw {
            return tool;
        }
        if obstacle.packet.protocol == Protocol::Ping {
            return plain_tool(ruleset, obstacle.chain);
        }
        let mut walk = Walk::past_blocklists(ruleset, obstacle.packet);
        let (_, rest) = walk.split_rules(&ruleset.chains[obstacle.chain]);
        match rest.first().and_then(|rule| rule.verdict.as_ref()) {
            None => tool,
            Some(Verdict::Jump(next)) if next.contains(" ufw") => tool,
            Some(_) => plain_tool(ruleset, obstacle.chain),
        }
    }

    /// The commands of `tool` that remove its `obstacles`.
    pub(super) fn commands(
        &self,
        ruleset: &Ruleset,
        tool: Tool<'_>,
        obstacles: &[Obstacle<'_>],
    ) -> Vec<String> {
        match tool {
            Tool::Ufw => ufw_commands(ruleset, obstacles),
            Tool::Firewalld => self.firewalld_commands(ruleset, obstacles),
            Tool::Iptables { chain, .. } | Tool::Nftables { chain } => {
                rule_commands(ruleset, chain, obstacles)
            }
        }
    }

    fn firewalld_commands(&self, ruleset: &Ruleset, obstacles: &[Obstacle<'_>]) -> Vec<String> {
        let interfaces: BTreeSet<_> = obstacles.iter().map(|one| one.packet.interface).collect();
        let mut commands = Vec::new();
        for interface in interfaces {
            let ask = |name| run("firewall-cmd", &["--get-zone-of-interface", name]);
            let zone = interface
                .and_then(ask)
                .or(self.default_zone.clone())
                .unwrap_or_default();
            let zone = zone.trim();
            let change = format!("sudo firewall-cmd --permanent --zone={zone}");
            let early_chains =
                ["pre", "deny"].map(|part| format!("inet firewalld filter_IN_{zone}_{part}"));
            let in_zone = obstacles
                .iter()
                .filter(|one| one.packet.interface == interface);
            let (pings, ports): (Vec<_>, Vec<_>) =
                in_zone.partition(|one| one.packet.protocol == Protocol::Ping);
            if !pings.is_empty() {
                commands.push(format!(
                    "{change} --add-rich-rule='rule priority=-1 icmp-type name=echo-request accept'"
                ));
            }
            let (denied, unnamed): (Vec<_>, Vec<_>) = ports.into_iter().partition(|one| {
                early_chains
                    .iter()
                    .any(|chain| is_denied(ruleset, chain, one))
            });
            for Ports { protocol, ports } in port_ranges(unnamed) {
                commands.push(format!(
                    "{change} --add-port={}/{protocol}",
                    range(&ports, '-')
                ));
            }
            for Ports { protocol, ports } in port_ranges(denied) {
                let ports = range(&ports, '-');
                commands.push(OVERRIDE.into());
                commands.push(format!("{change} --add-rich-rule='rule priority=-32768 port port={ports} protocol={protocol} accept'"));
            }
        }
        commands.push("sudo firewall-cmd --reload".into());
        commands
    }
}

const OVERRIDE: &str = "# A rule denies the next port. Remove that rule, or override all rules:";

fn plain_tool<'a>(ruleset: &'a Ruleset, chain: &'a str) -> Tool<'a> {
    match ruleset.chains[chain].iptables {
        Some(program) => Tool::Iptables { program, chain },
        None => Tool::Nftables { chain },
    }
}

/// The key of another chain in the table of `chain`.
fn sibling(chain: &str, name: &str) -> String {
    let (table, _) = chain.rsplit_once(' ').unwrap_or_default();
    format!("{table} {name}")
}

/// The chain in which ufw has the operator's rules for an input chain.
fn ufw_chain(input: &str) -> String {
    let version = if input.starts_with("ip6 ") { "6" } else { "" };
    sibling(input, &format!("ufw{version}-user-input"))
}

/// Whether a rule of `chain` surely drops the packet, so that an appended rule would be too late.
fn is_denied(ruleset: &Ruleset, chain: &str, obstacle: &Obstacle<'_>) -> bool {
    let outcomes = Walk::past_blocklists(ruleset, obstacle.packet).chain(chain);
    outcomes.always_drops()
}

fn ufw_commands(ruleset: &Ruleset, obstacles: &[Obstacle<'_>]) -> Vec<String> {
    let allow = |Ports { protocol, ports }| format!("allow {}/{protocol}", range(&ports, ':'));
    let (denied, unnamed): (Vec<_>, Vec<_>) = obstacles
        .iter()
        .partition(|one| is_denied(ruleset, &ufw_chain(one.chain), one));
    let mut commands = Vec::new();
    for rule in port_ranges(unnamed).into_iter().map(allow) {
        commands.push(format!("sudo ufw {rule}"));
    }
    for rule in port_ranges(denied).into_iter().map(allow) {
        commands.push(OVERRIDE.into());
        // ufw skips `prepend` if any rule has the same ports. So replace that rule, and delete it.
        commands.extend(["", "delete ", "prepend "].map(|verb| format!("sudo ufw {verb}{rule}")));
    }
    commands
}

/// The commands of nft or iptables that insert rules into the base chain `name`.
fn rule_commands(ruleset: &Ruleset, name: &str, obstacles: &[Obstacle<'_>]) -> Vec<String> {
    let chain = &ruleset.chains[name];
    let walks = obstacles
        .iter()
        .map(|one| Walk::past_blocklists(ruleset, one.packet));
    let ahead = walks
        .map(|mut walk| walk.rules_to_keep_ahead(chain))
        .min()
        .unwrap_or(0);
    let (replies, requests): (Vec<_>, Vec<_>) = obstacles
        .iter()
        .partition(|one| one.packet.step == Step::Reply);
    let mut conditions = Vec::new();
    for (obstacles, field, echo) in [
        (requests, "dport", "echo-request"),
        (replies, "sport", "echo-reply"),
    ] {
        for Ports { protocol, ports } in port_ranges(obstacles) {
            conditions.push(match (chain.iptables, protocol) {
                (Some(_), "tcp" | "udp") => {
                    format!("-p {protocol} --{field} {}", range(&ports, ':'))
                }
                (Some(_), _) => format!("-p {protocol} --{protocol}-type {echo}"),
                (None, "tcp" | "udp") => format!("{protocol} {field} {}", range(&ports, '-')),
                (None, _) => format!("{protocol} type {echo}"),
            });
        }
    }
    let mut commands = Vec::new();
    for condition in conditions {
        commands.push(if let Some(program) = chain.iptables {
            let mut words = name.rsplit(' ');
            let chain = words.next().unwrap_or_default();
            let table = words.next().unwrap_or_default();
            format!(
                "sudo {program} -t {table} -I {chain} {} {condition} -j ACCEPT",
                ahead + 1
            )
        } else {
            let position = match ahead.checked_sub(1) {
                Some(index) => format!("add rule {name} index {index}"),
                None => format!("insert rule {name}"),
            };
            format!("sudo nft {position} {condition} accept")
        });
    }
    let file = chain
        .iptables
        .map_or("/etc/nftables.conf", |_| "your firewall's file");
    commands.push(format!(
        "# Add the same rules to {file}, for the next boot."
    ));
    commands
}

/// The ports of the obstacles, such as `80/tcp, 7780-7781/udp`.
pub(super) fn list_ports(obstacles: &[Obstacle<'_>]) -> String {
    let describe = |Ports { protocol, ports }| match protocol {
        "tcp" | "udp" => format!("{}/{protocol}", range(&ports, '-')),
        _ => format!("ping ({protocol})"),
    };
    let all: Vec<_> = port_ranges(obstacles).into_iter().map(describe).collect();
    all.join(", ")
}

fn port_ranges<'a>(obstacles: impl IntoIterator<Item = &'a Obstacle<'a>>) -> Vec<Ports> {
    let sorted: BTreeSet<_> = obstacles.into_iter().map(|one| one.packet.port()).collect();
    let mut ranges: Vec<Ports> = Vec::new();
    for (protocol, port) in sorted {
        match ranges.last_mut() {
            Some(last) if last.protocol == protocol && *last.ports.end() == port - 1 => {
                last.ports = *last.ports.start()..=port;
            }
            _ => ranges.push(Ports {
                protocol,
                ports: port..=port,
            }),
        }
    }
    ranges
}

fn range(ports: &RangeInclusive<u16>, separator: char) -> String {
    let first = ports.start();
    let last = ports.end();
    if first == last {
        first.to_string()
    } else {
        format!("{first}{separator}{last}")
    }
}
