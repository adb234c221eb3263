//! Whether `forward = "kernel"` admits sources that the firewall's input chains keep out.
//!
//! DNAT takes a client's packets past the hook `input`. So this module lists the sources that the
//! rules for a service's port name in `input` and in `forward`, and compares the lists. A difference
//! is a warning. If it depends on a rule that is not understood, it is a note.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::admission::{Walk, packets_at};
use super::packet::{Answer, Packet, Source, network};
use super::ruleset::{Condition, Field, Rule, Ruleset, Verdict};
use crate::tools::doctor::{Case, Finding, Level};
use chinthe_config::Service;
use chinthe_core::listening_addresses_at;
use chinthe_privileged::forwarding::output_interface_towards;

impl Packet<'_> {
    /// Whether a rule applies if the source fits, and its condition for the source. Another
    /// interface counts as a source in a rule for this port.
    fn meets_rule<'a>(&self, rule: &'a Rule) -> (Answer, Option<&'a Condition>) {
        let mut applies = if rule.has_unknown_words {
            Answer::Unknown
        } else {
            Answer::Yes
        };
        let mut source = None;
        for condition in &rule.conditions {
            let is_remote = || !condition.values.iter().all(|value| is_loopback(value));
            match (condition.field, self.meets(condition), condition.is_negated) {
                // The source is 0.0.0.0/0.
                (Field::Source, Answer::Yes, false) => {}
                (Field::Source, ..) if is_remote() => source = Some(condition),
                (Field::Interface, Answer::No, false) if rule.has_port() && is_remote() => {
                    source = source.or(Some(condition));
                }
                (_, answer, _) => applies = applies.min(answer),
            }
        }
        (applies, source)
    }
}

/// The sources that the chains of one hook name for a packet: networks, or the names of sets.
#[derive(Default)]
struct Sources<'a> {
    allowed: BTreeSet<&'a str>,
    blocked: BTreeSet<&'a str>,
    /// A rule that allows a source names the port, too.
    has_rule_for_port: bool,
    /// Whether the chains drop the sources that no rule names.
    drops_others: Answer,
    /// The last base chain that keeps a source out.
    chain: &'a str,
}

impl<'a> Sources<'a> {
    fn at_hook(ruleset: &'a Ruleset, hook: &str, packet: &Packet<'a>) -> Self {
        let mut sources = Self::default();
        for (name, chain) in &ruleset.chains {
            let is_passed =
                !packets_at(name, chain, packet).is_empty() && !name.starts_with("bridge ");
            if chain.hook.as_deref() != Some(hook) || !is_passed {
                continue;
            }
            let own = Self::of_chain(ruleset, name, packet);
            if own.drops_others != Answer::No || !own.blocked.is_empty() {
                sources.chain = name;
                sources.drops_others = sources.drops_others.max(own.drops_others);
                sources.has_rule_for_port |= own.has_rule_for_port;
                sources.allowed.extend(own.allowed);
                sources.blocked.extend(own.blocked);
            }
        }
        sources
    }

    /// The sources of the rules that a client reaches in a base chain, if no rule names that client.
    fn of_chain(ruleset: &'a Ruleset, name: &str, packet: &Packet<'a>) -> Self {
        let mut sources = Self::default();
        let mut walk = Walk::past_blocklists(ruleset, *packet);
        let answer = walk.chain(name).answer(&ruleset.chains[name]);
        if answer == Answer::No {
            sources.drops_others = Answer::Yes;
        }
        while let Some(rule) = walk.reached.pop() {
            let (applies, source) = packet.meets_rule(rule);
            if applies == Answer::No || rule.verdict.is_none() {
                continue;
            }
            let Some(source) = source else {
                // A rule that drops malformed packets, for example, is no limit of the sources.
                let may_select = rule.may_depend_on_client || rule.verdict != Some(Verdict::Drop);
                if answer == Answer::Unknown && applies == Answer::Unknown && may_select {
                    sources.drops_others = Answer::Unknown;
                }
                continue;
            };
            let effect = walk.effect(rule);
            let admits = effect.accepts || effect.returns;
            if !admits && !effect.always_drops() {
                continue;
            }
            let named = source.values.iter().map(String::as_str);
            if admits != source.is_negated {
                sources.allowed.extend(named);
                sources.has_rule_for_port |= rule.has_port();
            } else if applies == Answer::Yes {
                sources.blocked.extend(named);
            }
            if applies == Answer::Unknown && !admits {
                sources.drops_others = sources.drops_others.max(Answer::Unknown);
            }
        }
        sources
    }

    fn has_allowlist(&self) -> bool {
        self.drops_others == Answer::Yes && !self.allowed.is_empty()
    }
}

/// The two ways to limit the sources.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Limit {
    Allowlist,
    Blocklist,
}

/// A limit of an input chain that the forward chains lack or may lack.
struct MissingLimit {
    level: Level,
    limit: Limit,
    /// What the input chain does, such as `keeps 192.0.2.7 from 192.0.2.69:80`.
    text: String,
}

/// The sources of the clients from one frontend to one backend.
pub(super) struct Path<'a> {
    frontend: SocketAddr,
    pub(super) backend: SocketAddr,
    /// The first packet of any client, after DNAT.
    pub(super) request: Packet<'a>,
    input: Sources<'a>,
    forward: Sources<'a>,
}

impl<'a> Path<'a> {
    fn new(
        ruleset: &'a Ruleset,
        interface: Option<&'a str>,
        exit: Option<&'a str>,
        frontend: SocketAddr,
        backend: SocketAddr,
    ) -> Self {
        let packet_to = |destination| Packet {
            interface,
            exit,
            frontend: Some(frontend),
            destination: Some(destination),
            is_local: destination == frontend,
            ..Packet::default()
        };
        Self {
            frontend,
            backend,
            request: Packet {
                source: Source::Any,
                ..packet_to(backend)
            },
            input: Sources::at_hook(ruleset, "input", &packet_to(frontend)),
            forward: Sources::at_hook(ruleset, "forward", &packet_to(backend)),
        }
    }

    /// Whether `forward` has only a blocklist, or allows sources for this service, and not only for
    /// others, such as a VPN.
    pub(super) fn is_limited_on_purpose(&self) -> bool {
        let is_repeated = |source: &&str| covers(&self.input.allowed, source);
        let has_only_blocklist =
            self.forward.drops_others == Answer::No && !self.forward.blocked.is_empty();
        has_only_blocklist
            || self.forward.has_rule_for_port
            || self.forward.allowed.iter().any(is_repeated)
    }

    /// The limit of `input` that `forward` lacks or may lack, with its description. `is_private`:
    /// `input` has an allowlist for some frontend of the service.
    fn missing_limit(&self, is_private: bool) -> Option<MissingLimit> {
        let Self {
            frontend,
            input,
            forward,
            ..
        } = self;
        let may_limit = forward.drops_others == Answer::Unknown;
        let level = |is_certain: bool| {
            if is_certain && !may_limit {
                Level::Warning
            } else {
                Level::Note
            }
        };
        if input.drops_others == Answer::Yes && is_private && !forward.has_allowlist() {
            let text = format!("admits only some sources to {frontend}");
            return Some(MissingLimit {
                level: level(true),
                limit: Limit::Allowlist,
                text,
            });
        }
        let passes_forward = |source: &&&str| {
            let may_be_allowed = network(source).is_none() || covers(&forward.allowed, source);
            !covers(&forward.blocked, source) && (may_be_allowed || !forward.has_allowlist())
        };
        if let Some(source) = input.blocked.iter().find(passes_forward) {
            let mut others = forward.blocked.difference(&input.blocked);
            let is_certain = others.all(|other| network(other).is_some());
            let text = format!("keeps {source} from {frontend}");
            return Some(MissingLimit {
                level: level(is_certain),
                limit: Limit::Blocklist,
                text,
            });
        }
        let is_known = |source: &&str| !is_private || covers(&input.allowed, source);
        let is_repeated = forward.has_allowlist() && forward.allowed.iter().all(is_known);
        let text = format!("may keep some sources from {frontend}");
        (input.drops_others != Answer::No && !is_repeated).then_some(MissingLimit {
            level: Level::Note,
            limit: Limit::Allowlist,
            text,
        })
    }
}

/// The paths from each frontend of a service to each of its `backends` with the same IP version.
pub(super) fn paths<'a>(
    case: &'a Case,
    ruleset: &'a Ruleset,
    service: &Service,
    backends: &[SocketAddr],
) -> Vec<Path<'a>> {
    let mut paths = Vec::new();
    for (vip, ip) in case.vip_addresses() {
        let interface = case.interface_of(vip);
        for frontend in listening_addresses_at(ip, &service.listen) {
            let usable = backends
                .iter()
                .filter(|backend| backend.is_ipv4() == ip.is_ipv4());
            for backend in usable {
                let exit = output_interface_towards(&case.interfaces, backend.ip());
                paths.push(Path::new(ruleset, interface, exit, frontend, *backend));
            }
        }
    }
    paths
}

/// The most serious difference between `input` and `forward` on the paths of a service.
pub(super) fn check(ruleset: &Ruleset, service: &str, paths: &[Path<'_>]) -> Option<Finding> {
    if !ruleset.is_listed {
        return Some(Finding::note(
            format!(
                "the firewall's input rules don't apply to `{service}`, which has `forward = \"kernel\"`"
            ),
            "install nftables, so that `doctor` can find the sources that these rules keep out",
        ));
    }
    let is_private = paths.iter().any(|path| path.input.has_allowlist());
    let findings = paths.iter().filter_map(|path| {
        let MissingLimit { level, limit, text } = path.missing_limit(is_private)?;
        let chain = path.input.chain;
        let advice = match limit {
            Limit::Allowlist => "if the service is public, open its port in that chain; otherwise limit the sources in a forward chain",
            Limit::Blocklist => "drop the same sources in a forward chain",
        };
        let mut hint = vec![format!("{advice}, for each backend:")];
        hint.extend(example(ruleset, chain, path.backend, limit));
        Some(Finding::new(level,format!(
                "the firewall's chain `{chain}` {text}, but input rules don't apply to `{service}`, which has `forward = \"kernel\"`"
            ),
            hint.join("\n           "),))
    });
    findings.rev().max_by_key(|finding| finding.level)
}

/// Shell comments with the commands that limit a backend's sources, for the firewall of `chain`.
pub(super) fn example(
    ruleset: &Ruleset,
    chain: &str,
    backend: SocketAddr,
    limit: Limit,
) -> Vec<String> {
    let ip = backend.ip();
    let port = backend.port();
    let iptables = ruleset.chains.get(chain).and_then(|chain| chain.iptables);
    let table = if chain.contains(" legacy ") {
        "ip legacy filter"
    } else {
        "ip filter"
    };
    let filter_chain = |name| ruleset.chains.get(&format!("{table} {name}"));
    let is_of_ufw = iptables.is_some() && filter_chain("ufw-user-forward").is_some();
    let is_allowlist = limit == Limit::Allowlist;
    let mut lines = Vec::new();
    if is_of_ufw {
        let to = format!("to {ip} port {port} proto tcp");
        if is_allowlist {
            lines.push(format!("sudo ufw route delete allow {to}"));
            lines.push(format!("sudo ufw route allow from NETWORK {to}"));
            if filter_chain("FORWARD").is_some_and(|forward| !forward.drops_by_default) {
                lines.push(format!("sudo ufw route deny {to}"));
            }
        } else {
            lines.push(format!("sudo ufw route prepend deny from NETWORK {to}"));
        }
    } else if let Some(iptables) = iptables {
        let insert = format!("sudo {iptables} -I FORWARD -d {ip} -p tcp --dport {port}");
        if is_allowlist {
            // iptables can't negate a list of networks.
            let own = format!("sources-{port}");
            lines.push(format!(
                "sudo {iptables} -N {own} && sudo {iptables} -A {own} -j DROP"
            ));
            lines.push(format!("sudo {iptables} -I {own} -s NETWORK -j RETURN"));
            lines.push(format!("{insert} -j {own}"));
        } else {
            lines.push(format!("{insert} -s NETWORK -j DROP"));
        }
    } else {
        // A table of its own also works beside firewalld, which accepts all packets with DNAT.
        let family = if ip.is_ipv4() { "ip" } else { "ip6" };
        let negation = if is_allowlist { "!= " } else { "" };
        lines.push("sudo nft 'add table inet sources; add chain inet sources forward { type filter hook forward priority 0; }'".into());
        lines.push(format!(
            "sudo nft 'add rule inet sources forward {family} daddr {ip} tcp dport {port} {family} saddr {negation}{{ NETWORK }} drop'"
        ));
    }
    if is_allowlist {
        lines.push("Admit the other nodes, too, for their path checks.".into());
    }
    if !is_of_ufw {
        lines.push("Add this limit to your firewall's file, or it ends at the next boot.".into());
    }
    lines.iter().map(|line| format!("#   {line}")).collect()
}

/// Whether `source` is one of `sources`, or a part of one.
fn covers(sources: &BTreeSet<&str>, source: &str) -> bool {
    let mut networks = sources.iter().copied().filter_map(network);
    sources.contains(source)
        || network(source).is_some_and(|inner| networks.any(|outer| outer.contains(&inner)))
}

fn is_loopback(source: &str) -> bool {
    source == "lo" || network(source).is_some_and(|network| network.addr().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected level, and the rules of `input` and of `forward`.
    const ROWS: &str = "\
        none | tcp dport { 80, 5432 } accept; ip saddr 10.8.0.0/24 accept; drop |
        none | ip saddr 10.7.0.2 tcp dport 22 drop; ip saddr 127.0.0.0/8 drop; ip6 saddr fd07::2 drop |
        none | iifname \"eth1\" tcp dport 5000-6000 counter accept comment \"no drop\"; drop |
        warning | ct state established accept; ip saddr @apps tcp dport 5432 accept; drop |
        warning | tcp dport vmap { 22 : accept, 5432 : jump limited } | ct state invalid drop
        warning | iifname \"wg0\" tcp dport 5432 accept; drop |
        warning | ip saddr != 10.8.0.0/24 reject | ip saddr != 10.8.0.0/24 tcp dport 5432 drop
        none | ip saddr != 10.8.0.0/24 reject | ip saddr != 10.8.0.0/24 tcp dport 9000 drop
        none | jump limited | ct original proto-dst 5432 ip saddr 10.9.0.1 accept; drop
        note | jump limited | ip saddr 10.0.0.0/8 accept; drop
        warning | jump limited | ct status dnat accept; jump limited
        warning | jump limited | drop
        warning | ip saddr @banned drop | ip saddr 10.6.0.2 drop
        none | ip saddr 10.7.0.2 drop | ip saddr 10.7.0.0/24 drop
        note | meta mark 0x1 accept; drop |
        note | ip saddr . tcp dport { 10.8.0.2 . 5432 } accept; drop |";

    #[test]
    fn a_limit_that_only_input_has_is_a_warning_and_an_unknown_rule_is_a_note() {
        let frontend = ([10, 9, 0, 100], 5432).into();
        let backend = ([10, 9, 0, 11], 9000).into();
        for row in ROWS.lines() {
            let columns: Vec<_> = row.split('|').map(str::trim).collect();
            let listing = format!(
                "table inet host {{; set apps {{; elements = {{ 10.8.0.0/24,; 10.9.0.0/24 }}; }}
                 chain limited {{; ip saddr @apps return; drop; }}
                 chain input {{; type filter hook input priority 0; {}; }}
                 chain forward {{; type filter hook forward priority 0; {}; }}; }}",
                columns[1], columns[2]
            );
            let ruleset = Ruleset::of_nftables(&listing.replace(';', "\n"));
            let path = Path::new(&ruleset, Some("eth1"), None, frontend, backend);
            let level = check(&ruleset, "db", &[path]).map(|finding| finding.level.to_string());
            assert_eq!(level.as_deref().unwrap_or("none"), columns[0], "{row}");
        }
    }
}
