//! Whether the host's firewall has the node's ports open: ufw, firewalld or plain nftables.
//!
//! A host can't send itself a packet from outside. So this module reads the firewall's own listing.
//! A port counts as open if a rule accepts it from any source; the path checks of a running cluster
//! find the remaining faults.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::process::Command;

use super::ruleset::Ruleset;
use super::sources::last_blocking_rule;
use super::{Case, Finding, Level, commands_hint, in_parallel};
use chinthe_config::{Announce, CheckKind, Forward, HealthCheckKind};
use chinthe_report::status::Status;
use chinthe_wire::{beacon, tunnel};

const PROTOCOLS: [&str; 2] = ["tcp", "udp"];

/// One of [`PROTOCOLS`], and consecutive ports.
type Ports = (&'static str, RangeInclusive<u16>);

#[derive(Debug, PartialEq, Eq)]
enum Kind {
    Ufw,
    Firewalld {
        zone: String,
    },
    /// `chain` is family, table and name of an input chain.
    Nftables {
        chain: String,
        /// The index, from 0, of the chain's last rule that drops particular sources.
        blocklist_end: Option<usize>,
    },
}

/// A firewall that drops incoming packets unless a rule accepts them.
#[derive(Debug)]
struct Firewall {
    kind: Kind,
    open: Vec<Ports>,
    /// A rule accepts packets by something else than a list of ports, such as their source.
    has_other_rules: bool,
}

pub(super) fn check(case: &Case) -> Vec<Finding> {
    let needed = needed_ports(case);
    let mut findings = check_ports(case, &needed);
    // The commands that open a port do that for both IP versions.
    if findings.iter().all(|finding| finding.level == Level::Ok) {
        findings.extend(check_other_version(case));
    }
    findings.extend(check_rules_for_nodes(case));
    let checked = &checked_ports(case) - &needed;
    if !checked.is_empty() {
        let closed = check_ports(case, &checked)
            .into_iter()
            .filter(|finding| finding.level >= Level::Warning);
        findings.extend(closed.map(|finding| {
            let message = format!(
                "{}; a `[[check]]` tests it, so clients may need it",
                finding.message
            );
            Finding::warning(message, finding.hint)
        }));
    }
    findings
}

/// The closed ports of the VIPs' addresses whose IP version is not that of this node's address.
fn check_other_version(case: &Case) -> Vec<Finding> {
    let is_ipv6 = !case.identity.address.is_ipv6();
    let has_version = |ip: IpAddr| ip.is_ipv6() == is_ipv6;
    let mut needed = BTreeSet::new();
    for vip in &case.config.vips {
        if vip.ips().any(has_version) {
            needed.extend(vip.local_ports.iter().map(|port| ("tcp", *port)));
            needed.extend(proxied_ports(case, has_version));
        }
    }
    if needed.is_empty() {
        return Vec::new();
    }
    let version = if is_ipv6 { "IPv6" } else { "IPv4" };
    let firewalls = find_firewalls(case, is_ipv6);
    let findings = firewalls.iter().map(|firewall| firewall.judge(&needed));
    let closed = findings.filter(|finding| finding.level != Level::Ok);
    closed
        .map(|finding| Finding {
            message: format!("for {version}, {}", finding.message),
            ..finding
        })
        .collect()
}

/// Warns if ufw admits all packets of other nodes. Their path checks then pass at a port that is
/// closed for clients.
fn check_rules_for_nodes(case: &Case) -> Option<Finding> {
    // keepalived's packets may need such a rule until the migration has ended.
    let vips = &case.config.vips;
    if vips.is_empty() || vips.iter().any(|vip| vip.vrrp.is_some()) {
        return None;
    }
    let nodes = case.config.cluster.nodes.values();
    let others = nodes.filter(|address| **address != case.identity.address);
    let status = run("ufw", &["status", "verbose"])?;
    judge_rules_for_nodes(&status, &others.collect::<Vec<_>>())
}

fn judge_rules_for_nodes(ufw_status: &str, nodes: &[&IpAddr]) -> Option<Finding> {
    let mut commands = Vec::new();
    for line in ufw_status.lines() {
        let words = line.split_whitespace().filter(|word| *word != "(v6)");
        if let ["Anywhere", "ALLOW", "IN", source, ..] = words.collect::<Vec<_>>()[..]
            && source.parse().is_ok_and(|ip: IpAddr| nodes.contains(&&ip))
        {
            commands.push(format!("sudo ufw delete allow from {source}"));
        }
    }
    let message = "ufw admits all packets of another node, so its path checks miss a port that is closed for clients";
    let hint = commands_hint(
        "open the ports that the nodes need, also SSH. Then",
        &commands,
    );
    (!commands.is_empty()).then(|| Finding::warning(message, hint))
}

/// The ports of this host to which a `[[check]]` only connects, if there is no service. `init` writes
/// such checks for a program on the nodes. But the port of a check need not be one for clients.
fn checked_ports(case: &Case) -> BTreeSet<(&'static str, u16)> {
    let checks = case
        .config
        .checks
        .iter()
        .filter(|_| case.config.services.is_empty());
    let ports = checks.filter_map(|check| match &check.kind {
        CheckKind::Server(server)
            if server.kind == HealthCheckKind::Connect
                && server.address.is_none_or(|ip| ip.is_loopback()) =>
        {
            server.port
        }
        _ => None,
    });
    ports.map(|port| ("tcp", port)).collect()
}

/// Whether these ports are open.
pub(super) fn check_ports(case: &Case, needed: &BTreeSet<(&'static str, u16)>) -> Vec<Finding> {
    if !rustix::process::geteuid().is_root() {
        return vec![Finding::skipped(
            "only root can read the firewall",
            "run `sudo chinthe doctor`",
        )];
    }
    find_firewalls(case, case.identity.address.is_ipv6())
        .iter()
        .map(|firewall| firewall.judge(needed))
        .collect()
}

/// The firewalls that filter the incoming packets of one IP version.
fn find_firewalls(case: &Case, is_ipv6: bool) -> Vec<Firewall> {
    let ufw = run("ufw", &["status", "verbose"]).and_then(|status| read_ufw(&status, is_ipv6));
    if let Some(firewall) = ufw.or_else(|| find_firewalld(case)) {
        return vec![firewall];
    }
    let ruleset = run("nft", &["--numeric", "--terse", "list", "ruleset"]).unwrap_or_default();
    read_nftables(&ruleset, if is_ipv6 { "ip6" } else { "ip" })
}

/// The ports at which packets from other machines arrive. Those of `forward = "kernel"` pass the
/// forward chain instead.
pub(super) fn needed_ports(case: &Case) -> BTreeSet<(&'static str, u16)> {
    let config = &case.config;
    let mut ports = BTreeSet::from([("udp", chinthe_peers::PORT)]);
    ports.extend(config.vips.iter().map(|vip| match vip.announce {
        Announce::Arp => ("udp", beacon::PORT),
        Announce::Route => ("udp", tunnel::PORT),
    }));
    let local_ports = config.vips.iter().flat_map(|vip| &vip.local_ports);
    ports.extend(local_ports.map(|port| ("tcp", *port)));
    ports.extend(
        config
            .admin
            .node_port
            .as_ref()
            .map(|node| ("tcp", node.port)),
    );
    ports.extend(proxied_ports(case, |_| true));
    ports
}

/// The ports at which the proxy listens on one of the selected addresses, without the loopback.
fn proxied_ports(case: &Case, is_selected: impl Fn(IpAddr) -> bool) -> Vec<(&'static str, u16)> {
    let mut ports = Vec::new();
    let services = case.config.services.iter();
    for service in services.filter(|service| service.forward == Forward::Proxy) {
        let protocol = service.transport.as_str();
        let public = service
            .listen
            .iter()
            .filter(|address| !address.ip().is_loopback() && is_selected(address.ip()));
        ports.extend(public.map(|address| (protocol, address.port())));
    }
    ports
}

/// Whether a node with this status needs a port. The ports of the cluster itself count as needed.
pub(super) fn was_needed(status: &Status, protocol: &str, port: u16) -> bool {
    let proxied = status
        .services
        .iter()
        .filter(|service| !service.is_forwarded);
    let mut listen = proxied.flat_map(|service| &service.listen);
    let is_of_cluster = [chinthe_peers::PORT, beacon::PORT, tunnel::PORT].contains(&port);
    let is_local = protocol == "tcp"
        && status
            .vips
            .iter()
            .any(|vip| vip.local_ports.contains(&port));
    is_of_cluster
        || is_local
        || listen.any(|known| known.protocol == protocol && known.ports.contains(&port))
}

impl Firewall {
    fn judge(&self, needed: &BTreeSet<(&'static str, u16)>) -> Finding {
        let name = match &self.kind {
            Kind::Ufw => "ufw".to_owned(),
            Kind::Firewalld { zone } => format!("firewalld (zone `{zone}`)"),
            Kind::Nftables { chain, .. } => format!("nftables (chain `{chain}`)"),
        };
        let mut closed: Vec<Ports> = Vec::new();
        for &(protocol, port) in needed {
            match closed.last_mut() {
                _ if self
                    .open
                    .iter()
                    .any(|(open, ports)| *open == protocol && ports.contains(&port)) => {}
                Some((last, ports)) if *last == protocol && *ports.end() == port - 1 => {
                    *ports = *ports.start()..=port;
                }
                _ => closed.push((protocol, port..=port)),
            }
        }
        if closed.is_empty() {
            return Finding::ok(format!("{name} has a rule for each port of this node"));
        }
        let listed: Vec<String> = closed
            .iter()
            .map(|(protocol, ports)| format!("{}/{protocol}", range(ports, '-')))
            .collect();
        let mut commands: Vec<String> = closed
            .iter()
            .map(|ports| self.command_to_open(ports))
            .collect();
        commands.extend(match self.kind {
            Kind::Ufw => None,
            Kind::Firewalld { .. } => Some("sudo firewall-cmd --reload".into()),
            Kind::Nftables { .. } => {
                Some("# Add the same rules to /etc/nftables.conf, for the next boot.".into())
            }
        });
        let hint = commands_hint("to open the ports", &commands);
        if self.has_other_rules {
            return Finding::warning(
                format!(
                    "{name} may block {}: no rule names the port",
                    listed.join(", ")
                ),
                hint,
            );
        }
        Finding::error(format!("{name} blocks {}", listed.join(", ")), hint)
    }

    fn command_to_open(&self, (protocol, ports): &Ports) -> String {
        match &self.kind {
            Kind::Ufw => format!("sudo ufw allow {}/{protocol}", range(ports, ':')),
            Kind::Firewalld { zone } => {
                format!(
                    "sudo firewall-cmd --permanent --zone={zone} --add-port={}/{protocol}",
                    range(ports, '-')
                )
            }
            Kind::Nftables {
                chain,
                blocklist_end,
            } => {
                let position = match blocklist_end {
                    Some(index) => format!("add rule {chain} index {index}"),
                    None => format!("insert rule {chain}"),
                };
                format!(
                    "sudo nft {position} {protocol} dport {} accept",
                    range(ports, '-')
                )
            }
        }
    }

    fn add_nftables_rule(&mut self, rule: &str) {
        let has = |words: &[&str]| words.iter().any(|word| rule.contains(word));
        if !has(&["accept", "vmap", "jump", "goto"]) || has(&[" hook ", "icmp", "\"lo\""]) {
            return;
        }
        let Some((before, after)) = rule.split_once(" dport ") else {
            self.has_other_rules |= has(&["addr ", "iif", "xt "]);
            return;
        };
        let list = after.replace(", ", ",").replace("{ ", "");
        let protocol = PROTOCOLS
            .into_iter()
            .find(|protocol| before.ends_with(protocol))
            .unwrap_or_default();
        let ports = parse_ports(&format!(
            "{}/{protocol}",
            list.split(' ').next().unwrap_or_default()
        ));
        // A named set or a map has the ports.
        self.has_other_rules |= ports.is_empty();
        self.open.extend(ports);
    }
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

/// Reads `80`, `80,443/tcp`, `8000:8099/udp` or `8000-8099/udp`. Other words have no ports.
fn parse_ports(word: &str) -> Vec<Ports> {
    let (numbers, protocol) = word.split_once('/').unwrap_or((word, ""));
    let ranges = numbers.split(',').filter_map(|item| {
        let (first, last) = item.split_once([':', '-']).unwrap_or((item, item));
        Some(first.parse().ok()?..=last.parse().ok()?)
    });
    let protocols = PROTOCOLS
        .into_iter()
        .filter(|known| protocol.is_empty() || *known == protocol);
    protocols
        .flat_map(|protocol| ranges.clone().map(move |ports| (protocol, ports)))
        .collect()
}

/// The output of a command that exists and succeeds.
pub(super) fn run(program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program)
        .args(arguments)
        .env("LC_ALL", "C")
        .output()
        .ok()?;
    output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Reads the rules of one IP version from the output of `ufw status verbose`. `None` if ufw is
/// inactive, or allows incoming packets by default.
fn read_ufw(status: &str, is_ipv6: bool) -> Option<Firewall> {
    let is_ipv6_word = |word: &str| {
        let address = word.split('/').next().unwrap_or_default();
        word == "(v6)" || address.parse::<Ipv6Addr>().is_ok()
    };
    let destinations = status
        .lines()
        .filter(|line| line.split(' ').any(is_ipv6_word) == is_ipv6)
        .filter_map(|line| line.split_once("ALLOW IN").or(line.split_once("LIMIT IN")));
    let rules: Vec<Vec<Ports>> = destinations
        .map(|(to, _)| to.split(' ').flat_map(parse_ports).collect())
        .collect();
    let has_other_rules = rules.iter().any(Vec::is_empty);
    let drops = status.contains("Status: active") && !status.contains("allow (incoming)");
    drops.then(|| Firewall {
        kind: Kind::Ufw,
        open: rules.concat(),
        has_other_rules,
    })
}

/// The zone of the first VIP's interface, or else the default zone.
fn find_firewalld(case: &Case) -> Option<Firewall> {
    let ask = |option: String| run("firewall-cmd", &[&option]);
    let default = ask("--get-default-zone".into())?;
    let interface = case
        .vips_on_networks()
        .find_map(|vip| vip.interface.on(&case.identity.name));
    let zone = interface
        .and_then(|name| ask(format!("--get-zone-of-interface={name}")))
        .unwrap_or(default);
    let listing = ask(format!("--info-zone={}", zone.trim()))?;
    let services = in_parallel(values(&listing, "services:"), |name| {
        ask(format!("--info-service={name}"))
    });
    // Such a zone takes the packets of its sources from the zone of the interface.
    let has_other_rules = ask("--get-active-zones".into())?.contains("sources:");
    let listing = services
        .into_iter()
        .flatten()
        .fold(listing.clone(), |all, service| all + &service);
    Some(read_firewalld(zone.trim(), &listing, has_other_rules))
}

/// Reads the listings of a zone and of its services.
fn read_firewalld(zone: &str, listing: &str, mut has_other_rules: bool) -> Firewall {
    let mut open: Vec<Ports> = values(listing, "ports:").flat_map(parse_ports).collect();
    if values(listing, "target:").any(|target| target == "ACCEPT") {
        open.extend(parse_ports("1-65535"));
    }
    for rule in listing
        .lines()
        .filter(|line| line.trim_start().starts_with("rule ") && line.contains(" accept"))
    {
        let value = |key: &str| rule.split_once(key)?.1.split('"').next();
        match value("port port=\"").zip(value("protocol=\"")) {
            Some((ports, protocol)) => open.extend(parse_ports(&format!("{ports}/{protocol}"))),
            None => has_other_rules = true,
        }
    }
    Firewall {
        kind: Kind::Firewalld { zone: zone.into() },
        open,
        has_other_rules,
    }
}

/// The words of all lines that begin with `key`.
fn values<'a>(listing: &'a str, key: &'a str) -> impl Iterator<Item = &'a str> {
    listing
        .lines()
        .filter_map(move |line| line.trim_start().strip_prefix(key))
        .flat_map(str::split_whitespace)
}

/// Reads the output of `nft list ruleset`: one firewall for each table of `family` or `inet` whose
/// input chain drops by default.
fn read_nftables(ruleset: &str, family: &str) -> Vec<Firewall> {
    let rules = Ruleset::of_nftables(ruleset);
    let read_table = |table: &str| {
        let (name, _) = table.strip_prefix("table ")?.split_once(" {")?;
        name.split(' ')
            .next()
            .filter(|own| [family, "inet"].contains(own))?;
        let chains = || table.split("\tchain ").skip(1);
        let drops = |line: &str| {
            let mut words = line.split_whitespace().skip_while(|word| {
                ["counter", "packets", "bytes"].contains(word) || word.parse::<u64>().is_ok()
            });
            line.contains("policy drop") || matches!(words.next(), Some("drop" | "reject"))
        };
        let input =
            chains().find(|chain| chain.contains("hook input") && chain.lines().any(drops))?;
        let chain = format!("{name} {}", input.split(' ').next()?);
        let blocklist_end = last_blocking_rule(&rules, &chain).map(|rule| rule.number - 1);
        let mut firewall = Firewall {
            kind: Kind::Nftables {
                chain,
                blocklist_end,
            },
            open: Vec::new(),
            has_other_rules: false,
        };
        // The input chain can jump to each chain without a hook.
        let reached = chains()
            .filter(|chain| !chain.contains(" hook "))
            .chain([input]);
        reached
            .flat_map(str::lines)
            .for_each(|rule| firewall.add_nftables_rule(rule));
        Some(firewall)
    };
    ruleset.split("\n}\n").filter_map(read_table).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What `doctor` prints for a node with these ports, with single spaces.
    fn report(firewall: &Firewall) -> String {
        let needed = [
            ("tcp", 80),
            ("tcp", 443),
            ("tcp", 8001),
            ("udp", 53),
            ("udp", 7780),
            ("udp", 7781),
        ];
        firewall
            .judge(&needed.into())
            .to_string()
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn ufw_has_profiles_ranges_and_rules_without_a_protocol() {
        let status = "Status: active\nDefault: deny (incoming), allow (outgoing), disabled (routed)\n\n\
            80,443/tcp (Nginx Full)    ALLOW IN    Anywhere\n\
            192.0.2.9 8000:8099/tcp    LIMIT IN    192.0.2.0/24\n\
            53 on eth1                 ALLOW IN    Anywhere\n\
            7780/tcp                   ALLOW IN    Anywhere\n\
            7781/udp                   DENY IN     Anywhere\n";
        assert_eq!(
            report(&read_ufw(status, false).unwrap()),
            "error ufw blocks 7780-7781/udp hint: to open the ports, run: sudo ufw allow 7780:7781/udp"
        );
        let with_subnet = format!("{status}Anywhere  ALLOW IN  192.0.2.0/24\n");
        assert!(
            report(&read_ufw(&with_subnet, false).unwrap())
                .starts_with("warning ufw may block 7780-7781/udp")
        );
        assert!(read_ufw("Status: inactive\n", false).is_none());
        assert!(read_ufw(&status.replace("deny (", "allow ("), false).is_none());
    }

    #[test]
    fn a_rule_of_ufw_opens_its_port_for_one_ip_version() {
        let status = "Status: active\nDefault: deny (incoming)\n\n\
            80,443,8001/tcp           ALLOW IN    Anywhere\n\
            7780:7781/udp             ALLOW IN    Anywhere\n\
            80/tcp (Nginx HTTP (v6))  ALLOW IN    Anywhere (v6)\n\
            8001/tcp (v6)             ALLOW IN    Anywhere (v6)\n\
            53,7780:7781/udp          ALLOW IN    2001:db8::/64\n";
        let verdict = |is_ipv6| report(&read_ufw(status, is_ipv6).unwrap());
        assert!(verdict(false).starts_with("error ufw blocks 53/udp hint"));
        assert!(verdict(true).starts_with("error ufw blocks 443/tcp hint"));
    }

    #[test]
    fn a_rule_of_ufw_that_admits_all_packets_of_a_node_is_a_warning() {
        let narrow = "7780:7781/udp  ALLOW IN  192.0.2.2\nAnywhere  ALLOW IN  192.0.2.9\n";
        let node = IpAddr::from([192, 0, 2, 2]);
        assert_eq!(judge_rules_for_nodes(narrow, &[&node]), None);
        let wide = format!("{narrow}Anywhere  ALLOW IN  192.0.2.2  # keepalived\n");
        let finding = judge_rules_for_nodes(&wide, &[&node]).unwrap();
        assert_eq!(finding.level, Level::Warning);
        assert!(
            finding
                .hint
                .ends_with("sudo ufw delete allow from 192.0.2.2")
        );
    }

    #[test]
    fn firewalld_has_ports_services_and_rich_rules() {
        let listing = "public\n  target: default\n  ports: 8000-8099/tcp 53/udp\n  source-ports: 443/tcp\n  rich rules: \n\
            \trule priority=\"7780\" family=\"ipv4\" source address=\"192.0.2.2\" port port=\"7780\" protocol=\"udp\" accept\n\
            http\n  ports: 80/tcp\n";
        assert_eq!(
            report(&read_firewalld("public", listing, false)),
            "error firewalld (zone `public`) blocks 443/tcp, 7781/udp hint: to open the ports, run: \
             sudo firewall-cmd --permanent --zone=public --add-port=443/tcp \
             sudo firewall-cmd --permanent --zone=public --add-port=7781/udp sudo firewall-cmd --reload"
        );
        assert!(
            report(&read_firewalld(
                "trusted",
                "trusted\n  target: ACCEPT\n",
                false
            ))
            .starts_with("ok")
        );
    }

    #[test]
    fn nftables_drops_by_a_policy_or_by_a_last_rule() {
        let table = |policy: &str, last: &str| {
            let ruleset = format!(
                "table ip6 other {{\n\tchain in {{\n\t\ttype filter hook input priority 0; policy drop;\n\t}}\n}}\n\
                 table inet filter {{\n\tchain input {{\n\t\ttype filter hook input priority 0; policy {policy};\n\
                 \t\tiif \"lo\" accept\n\t\tct state 0x1 drop\n\t\ttcp dport {{ 80, 8000-8099 }} accept\n\t\tjump more\n\t\t{last}\n\t}}\n\n\
                 \tchain more {{\n\t\tmeta l4proto {{ 6, 17 }} th dport 53 accept\n\t\tudp dport 7780-7781 accept\n\t}}\n\n\
                 \tchain output {{\n\t\ttype filter hook output priority 0; policy drop;\n\t\ttcp dport 443 accept\n\t}}\n}}\n"
            );
            read_nftables(&ruleset, "ip")
                .iter()
                .map(report)
                .collect::<String>()
        };
        for report in [
            table("drop", ""),
            table("accept", "counter packets 1 bytes 60 reject"),
        ] {
            assert!(
                report
                    .starts_with("error nftables (chain `inet filter input`) blocks 443/tcp hint"),
                "{report}"
            );
            assert!(
                report.contains("sudo nft insert rule inet filter input tcp dport 443 accept"),
                "{report}"
            );
        }
        assert!(table("drop", "tcp dport @web accept").starts_with("warning"));
        assert!(table("drop", "tcp dport 443 accept").starts_with("ok"));
        assert_eq!(table("accept", ""), "");
    }
}
