//! Whether the kernel and the firewall forward connections, for services with `forward = "kernel"`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use super::admission::{Obstacle, Walk, drops_all, obstacles};
use super::packet::Answer;
use super::ruleset::{Position, Ruleset, run};
use super::sources::{self, Limit};
use crate::tools::doctor::cluster::backends;
use crate::tools::doctor::{Case, Finding, Level, commands_hint};
use chinthe_config::{Failure, Service};
use chinthe_privileged::forwarding::missing_sysctl_for_config;
use chinthe_report::status::Problem;

/// The rule that admits both directions of all connections with DNAT.
const NFTABLES_RULE: &str = "ct status dnat accept";
const IPTABLES_RULE: &str = "-m conntrack --ctstate DNAT -j ACCEPT";
/// The files that Debian and Red Hat load at a boot.
const NFTABLES_FILES: [&str; 2] = ["/etc/nftables.conf", "/etc/sysconfig/nftables.conf"];
const SAVE_BY_HAND: &str = "# Add the same rule to your firewall's file, for the next boot.";

pub(in crate::tools::doctor) fn check(case: &Case) -> Vec<Finding> {
    let forwarded: Vec<_> = case.config.forwarded_services().collect();
    if forwarded.is_empty() {
        return Vec::new();
    }
    let mut findings = vec![
        match missing_sysctl_for_config(&case.config, &case.identity.name) {
            None => Finding::ok("the kernel forwards packets"),
            Some(missing) => case.finding(&Problem::ForwardingMissing {
                failure: Failure::new(missing.reason, missing.hint),
            }),
        },
    ];
    findings.extend(super::about_firewall(check_firewall(case, &forwarded)));
    findings
}

/// Whether the firewall's forward chains admit the clients of these services, and no others.
pub(in crate::tools::doctor) fn check_firewall(case: &Case, services: &[&Service]) -> Vec<Finding> {
    if services.is_empty() {
        return Vec::new();
    }
    if !rustix::process::geteuid().is_root() {
        return vec![Finding::skipped(
            "only root can read the firewall's rules for forwarded packets",
            "run `sudo chinthe doctor`",
        )];
    }
    let ruleset = case.ruleset();
    let mut findings = Vec::new();
    let mut is_obstructed = false;
    for service in services {
        let paths = paths_of(case, service);
        findings.extend(sources::check(ruleset, &service.name, &paths));
        for (name, obstruction) in obstructions(ruleset, &paths) {
            is_obstructed = true;
            let service = service.name.clone();
            let chain = name.to_owned();
            let mut affected = paths
                .iter()
                .filter(|path| obstruction.backends.contains(&path.backend));
            let problem = match obstruction.obstacles.iter().map(|one| one.answer).min() {
                Some(Answer::No) => Problem::ForwardingBlocked { service, chain },
                // A rule that admits all clients would undo the operator's limit.
                _ if affected.all(sources::Path::is_limited_on_purpose) => {
                    findings.push(Finding::note(
                        format!("`{chain}` admits the forwarded clients of `{service}` only from some sources"),
                        "repeat the clients' rule for the other nodes, whose path checks have to pass; so do the backends' replies",
                    ));
                    continue;
                }
                _ => Problem::ForwardingUncertain { service, chain },
            };
            findings.push(Finding {
                hint: commands_hint(
                    "to admit them from all sources",
                    &commands(ruleset, name, &obstruction),
                ),
                ..case.finding(&problem)
            });
        }
    }
    if !is_obstructed && ruleset.is_listed {
        findings.push(Finding::ok(
            "no forward chain of the firewall drops the forwarded clients",
        ));
    }
    findings
}

/// Whether the forward chains certainly drop each client of a service.
pub(in crate::tools::doctor) fn drops_all_clients(case: &Case, service: &Service) -> bool {
    let requests: Vec<_> = paths_of(case, service)
        .iter()
        .map(|path| path.request)
        .collect();
    drops_all(case.ruleset(), &requests)
}

/// Whether the forward chains certainly admit sources that the input chains keep from the service.
pub(in crate::tools::doctor) fn bypasses_source_limit(case: &Case, service: &Service) -> bool {
    sources::check(case.ruleset(), &service.name, &paths_of(case, service))
        .is_some_and(|finding| finding.level >= Level::Warning)
}

fn paths_of<'a>(case: &'a Case, service: &Service) -> Vec<sources::Path<'a>> {
    // The check of the backends reports the names that don't resolve.
    let resolved = service.backends.iter().flat_map(backends::addresses);
    let addresses: Vec<_> = resolved.flatten().collect();
    sources::paths(case, case.ruleset(), service, &addresses)
}

/// The packets that one forward chain drops or may drop, and their backends.
#[derive(Default)]
struct Obstruction<'a> {
    obstacles: Vec<Obstacle<'a>>,
    backends: BTreeSet<SocketAddr>,
}

impl<'a> Obstruction<'a> {
    /// The rule before which a new rule has to be; `None` if it can be the last one of the chain.
    fn final_rule(&self, ruleset: &'a Ruleset) -> Option<&'a Position> {
        let rules = self
            .obstacles
            .iter()
            .filter_map(|one| Walk::past_blocklists(ruleset, one.packet).final_rule(one.chain));
        rules.min_by_key(|rule| rule.line)
    }
}

/// The obstructions on the paths, by the name of their chain.
fn obstructions<'a>(
    ruleset: &'a Ruleset,
    paths: &[sources::Path<'a>],
) -> BTreeMap<&'a str, Obstruction<'a>> {
    let mut by_chain = BTreeMap::<_, Obstruction<'_>>::new();
    for path in paths {
        for obstacle in obstacles(ruleset, &path.request) {
            let obstruction = by_chain.entry(obstacle.chain).or_default();
            obstruction.obstacles.push(obstacle);
            obstruction.backends.insert(path.backend);
        }
    }
    by_chain
}

/// The commands for permanent rules that admit the clients, and a comment on how to limit them.
fn commands(ruleset: &Ruleset, chain: &str, obstruction: &Obstruction<'_>) -> Vec<String> {
    let Some(&example) = obstruction.backends.first() else {
        return Vec::new();
    };
    let final_rule = obstruction.final_rule(ruleset);
    let (table, _) = chain.rsplit_once(' ').unwrap_or_default();
    let has_chains_of = |program| {
        let prefix = format!("{table} {program}");
        ruleset.chains.keys().any(|name| name.starts_with(&prefix))
    };
    let mut commands = match ruleset.chains[chain].iptables {
        Some(_) if has_chains_of("ufw") => ufw_commands(&obstruction.backends),
        Some(program) if has_chains_of("DOCKER") && final_rule.is_none() => {
            docker_commands(program)
        }
        Some(program) => iptables_commands(program, table, final_rule),
        None if table.ends_with(" firewalld") => firewalld_commands(&obstruction.backends),
        None => nftables_commands(chain, obstruction, final_rule),
    };
    commands.push("# To limit the sources, for each backend:".into());
    commands.extend(sources::example(ruleset, chain, example, Limit::Allowlist));
    commands
}

fn ufw_commands(backends: &BTreeSet<SocketAddr>) -> Vec<String> {
    let status = run("ufw", &["status", "numbered"]).unwrap_or_default();
    let allow = |backend: &SocketAddr| {
        let all = if backend.is_ipv4() {
            "Anywhere"
        } else {
            "Anywhere(v6)"
        };
        let final_rules = ["DENY", "REJECT"].map(|action| format!("{all}{action}FWD{all}"));
        let position = status.lines().find_map(|line| {
            let (_, rule) = line.split('#').next()?.split_once(']')?;
            // The command looks the number up itself, because each new rule changes it.
            let words: Vec<_> = rule.split_whitespace().collect();
            let pattern = words.join(" *");
            let number = format!("sudo ufw status numbered | grep -m1 '] {pattern} *\\(#\\|$\\)' | tr -d '[ ' | cut -d] -f1");
            final_rules.contains(&words.concat()).then(|| format!("insert $({number}) "))
        });
        let position = position.unwrap_or_default();
        format!(
            "sudo ufw route {position}allow to {} port {} proto tcp",
            backend.ip(),
            backend.port()
        )
    };
    backends.iter().map(allow).collect()
}

fn firewalld_commands(backends: &BTreeSet<SocketAddr>) -> Vec<String> {
    let policy = "sudo firewall-cmd --permanent --policy=chinthe";
    let mut commands = vec![
        "sudo firewall-cmd --permanent --new-policy=chinthe || true".to_owned(),
        format!("{policy} --add-ingress-zone=ANY --add-egress-zone=ANY"),
    ];
    commands.extend(backends.iter().map(|backend| {
        let family = if backend.is_ipv4() { "ipv4" } else { "ipv6" };
        let (address, port) = (backend.ip(), backend.port());
        format!("{policy} --add-rich-rule='rule family={family} destination address={address} port port={port} protocol=tcp accept'")
    }));
    commands.push("sudo firewall-cmd --reload".into());
    commands
}

/// The rule comes after Docker's own ones, so it opens no published port that these close.
fn docker_commands(iptables: &str) -> Vec<String> {
    let append = format!("{iptables} -A FORWARD {IPTABLES_RULE}");
    vec![
        format!("sudo {append}"),
        "sudo mkdir -p /etc/systemd/system/docker.service.d".into(),
        format!(
            "printf '[Service]\\nExecStartPost={append}\\n' | sudo tee /etc/systemd/system/docker.service.d/chinthe-{iptables}.conf"
        ),
    ]
}

fn iptables_commands(iptables: &str, table: &str, final_rule: Option<&Position>) -> Vec<String> {
    let table = table.rsplit(' ').next().unwrap_or_default();
    let position = match final_rule {
        Some(Position { chain, number, .. }) => {
            let name = chain.rsplit(' ').next().unwrap_or_default();
            format!("-I {name} {number}")
        }
        None => "-A FORWARD".into(),
    };
    let save = if Path::new("/usr/sbin/netfilter-persistent").exists() {
        "sudo netfilter-persistent save".into()
    } else if Path::new("/etc/sysconfig").join(iptables).exists() {
        format!("sudo service {iptables} save")
    } else {
        SAVE_BY_HAND.into()
    };
    vec![
        format!("sudo {iptables} -t {table} {position} {IPTABLES_RULE}"),
        save,
    ]
}

fn nftables_commands(
    chain: &str,
    obstruction: &Obstruction<'_>,
    final_rule: Option<&Position>,
) -> Vec<String> {
    let command = match final_rule {
        Some(Position { chain, number, .. }) => {
            format!("insert rule {chain} index {} {NFTABLES_RULE}", number - 1)
        }
        None => format!("add rule {chain} {NFTABLES_RULE}"),
    };
    // A command for a chain that the file lacks would keep the whole firewall from loading.
    let save_in = |file: &str| {
        let saved = Ruleset::of_nftables(&fs::read_to_string(file).ok()?);
        saved.chains.get(chain)?;
        match (final_rule, obstruction.final_rule(&saved)) {
            (None, None) => Some(format!("echo '{command}' | sudo tee -a {file}")),
            // A new line would change the line numbers in the commands for other chains.
            (Some(_), Some(Position { line, .. })) => Some(format!(
                "sudo sed -i '{line}s/[a-z]/{NFTABLES_RULE}; &/' {file}"
            )),
            _ => None,
        }
    };
    let save = NFTABLES_FILES.into_iter().find_map(save_in);
    vec![
        format!("sudo nft {command}"),
        save.unwrap_or_else(|| SAVE_BY_HAND.into()),
    ]
}
