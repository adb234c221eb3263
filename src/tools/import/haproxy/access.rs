//! `tcp-request` rules about the addresses of clients. They become `allow`, `deny`, `accept_proxy`
//! and `max_connections_per_source`.

use std::collections::{HashMap, HashSet};
use std::net::{Ipv4Addr, Ipv6Addr};

use chinthe_config::IpNet;
use chinthe_config::options::{self as key, Key};

use crate::input::line::Line;
use crate::input::report::{Report, Severity};
use crate::model::services::Service;
use crate::model::value::{Value, list};

/// All addresses.
pub(super) const EVERYWHERE: [&str; 2] = ["0.0.0.0/0", "::/0"];

/// The clients to which a rule applies.
enum Clients<'s> {
    All,
    Within(Vec<&'s str>),
    Outside(Vec<&'s str>),
}

/// The `acl` lines of a section by their names.
type Acls<'s> = HashMap<&'s str, Vec<&'s Line>>;

/// Converts the rules of one section. Returns all other lines.
pub(super) fn read<'s>(
    lines: &[&'s Line],
    service: &mut Service,
    report: &mut Report,
) -> Vec<&'s Line> {
    let lines = &reachable(lines, report)[..];
    let rules = |phase: &'static str, actions: &'static [&str]| {
        lines.iter().copied().filter(move |line| {
            line.word(0) == "tcp-request"
                && line.word(1) == phase
                && actions.contains(&line.word(2))
        })
    };
    let mut acls = Acls::new();
    for &line in lines.iter().filter(|line| line.word(0) == "acl") {
        acls.entry(line.word(1)).or_default().push(line);
    }
    let mut converted = Vec::new();
    for rule in rules("connection", &["expect-proxy"]) {
        let senders = match clients(rule, 4, &acls) {
            Some(Clients::All) => EVERYWHERE.to_vec(),
            Some(Clients::Within(networks)) => networks,
            Some(Clients::Outside(_)) | None => continue,
        };
        if set_networks(key::SERVICE_ACCEPT_PROXY, &senders, service) {
            converted.push(rule);
        }
    }
    for phase in ["connection", "session", "content"] {
        let rules: Vec<&Line> = rules(phase, &["accept", "reject"]).collect();
        if phase == "connection" && service.options.get(key::SERVICE_ACCEPT_PROXY).is_some() {
            for rule in rules {
                let reason = "it concerns the sender of the PROXY header; chinthe's rules concern the client in the header";
                service.remark(rule.number, Severity::Decide, &rule.quote(), reason, report);
                converted.push(rule);
            }
            continue;
        }
        // A client that a rule accepts is exempt from the later ones.
        for rule in rules.iter().take_while(|rule| rule.word(2) == "reject") {
            let is_converted = match clients(rule, 3, &acls) {
                // The list can already have the networks of the frontend.
                Some(Clients::Within(networks)) => {
                    let networks = in_both_families(&networks, service);
                    service.options.append(key::SERVICE_DENY, &networks)
                }
                _ => {
                    phase == "connection"
                        && limit_per_client(rule, lines, service, report).is_some()
                }
            };
            if is_converted {
                converted.push(rule);
            }
        }
        if let Some((networks, used)) = allowed(&rules, &acls)
            && set_networks(key::SERVICE_ALLOW, &networks, service)
        {
            converted.extend(used);
        }
    }
    let converted: HashSet<usize> = converted.iter().map(|rule| rule.number).collect();
    lines
        .iter()
        .copied()
        .filter(|line| !converted.contains(&line.number))
        .collect()
}

/// The lines without the rules that follow an unconditional `accept` of their phase.
fn reachable<'s>(lines: &[&'s Line], report: &mut Report) -> Vec<&'s Line> {
    let mut ended = Vec::new();
    let mut lines = lines.to_vec();
    lines.retain(|&line| {
        let phase = (line.word(0), line.word(1));
        if ended.contains(&phase) {
            line.remark(Severity::Note, "has no effect below `accept`", report);
            return false;
        }
        if matches!(phase.0, "tcp-request" | "tcp-response") && line.after(2).eq(["accept"]) {
            ended.push(phase);
        }
        true
    });
    lines
}

/// Sets a list of networks, unless another rule has set the option: the second list must not
/// replace the first one.
pub(super) fn set_networks(
    option: Key<Vec<IpNet>>,
    networks: &[&str],
    service: &mut Service,
) -> bool {
    let networks = in_both_families(networks, service);
    service.options.get(option).is_none() && service.options.set(option, list(networks))
}

/// Adds the clients of the other address family that the networks match in haproxy.
fn in_both_families(networks: &[&str], service: &Service) -> Vec<String> {
    // A PROXY header can name a client of any family.
    let has_ipv6_clients = service
        .listen
        .iter()
        .any(|listener| listener.address.is_ipv6())
        || service.options.get(key::SERVICE_ACCEPT_PROXY).is_some();
    let lacks_ipv6 = has_ipv6_clients && !networks.contains(&"::/0");
    let incomplete = if lacks_ipv6 { networks } else { &[] };
    let ipv6 = incomplete
        .iter()
        .filter_map(|network| ipv6_parts(network))
        .flatten();
    let added = networks
        .iter()
        .filter_map(|network| ipv4_part(network))
        .chain(ipv6);
    let written: HashSet<&str> = networks.iter().copied().collect();
    let added = added.filter(|network| !written.contains(network.as_str()));
    networks
        .iter()
        .map(|network| (*network).to_owned())
        .chain(added)
        .collect()
}

/// The IPv6 clients that an IPv4 network contains: haproxy 2.6 compares `::a.b.c.d` and 6to4
/// addresses (RFC 3056) as IPv4.
fn ipv6_parts(network: &str) -> Option<[String; 2]> {
    let (address, length) = network.split_once('/').unwrap_or((network, "32"));
    let address = address.parse::<Ipv4Addr>().ok()?;
    let length = u32::from(length.parse::<u8>().ok()?);
    let six_to_four = Ipv6Addr::from_bits(0x2002 << 112 | u128::from(address.to_bits()) << 80);
    Some([
        format!("{}/{}", address.to_ipv6_compatible(), 96 + length),
        format!("{six_to_four}/{}", 16 + length),
    ])
}

/// The IPv4 clients that an IPv6 network contains: haproxy compares such a client as
/// `::ffff:a.b.c.d`. chinthe itself does that only for networks of such addresses.
fn ipv4_part(network: &str) -> Option<String> {
    let mapped = Ipv4Addr::UNSPECIFIED.to_ipv6_mapped().to_bits();
    let (address, length) = network.split_once('/').unwrap_or((network, "128"));
    let address = address.parse::<Ipv6Addr>().ok()?;
    let length = length.parse::<u32>().ok()?;
    let has_all = length < 96 && (address.to_bits() ^ mapped).leading_zeros() >= length;
    has_all.then(|| EVERYWHERE[0].to_owned())
}

/// Converts `reject if { src_conn_cur ge 100 }`. `None` if the rule is another one.
///
/// chinthe counts the connections of each client address in one service. haproxy does that only
/// with one `track-sc` rule for `src`, and a table that stores the count.
fn limit_per_client(
    rule: &Line,
    lines: &[&Line],
    service: &mut Service,
    report: &mut Report,
) -> Option<()> {
    let words: Vec<&str> = rule.after(3).collect();
    let ["if", "{", counter, operator @ ("ge" | "gt"), number, "}"] = words[..] else {
        return None;
    };
    let (name, arguments) = counter
        .trim_end_matches(')')
        .split_once('(')
        .unwrap_or((counter, ""));
    let (slot, table) = match name {
        "src_conn_cur" => (None, arguments),
        "sc0_conn_cur" | "sc1_conn_cur" | "sc2_conn_cur" => (Some(&name[2..3]), arguments),
        "sc_conn_cur" => {
            let (slot, table) = arguments.split_once(',').unwrap_or((arguments, ""));
            (Some(slot), table)
        }
        _ => return None,
    };
    let is_tracking =
        |line: &&Line| line.word(0) == "tcp-request" && line.word(2).starts_with("track-sc");
    let tracking: Vec<&Line> = lines.iter().copied().filter(is_tracking).collect();
    let is_tracked_before = tracking.iter().any(|line| {
        let is_same_slot =
            slot.is_none_or(|slot| line.word(2).strip_prefix("track-sc") == Some(slot));
        line.word(1) == "connection" && line.number < rule.number && is_same_slot
    });
    let includes_new = is_tracked_before || slot.is_some();
    let limit = number
        .parse::<u32>()
        .ok()?
        .saturating_add((operator == "gt").into());
    let limit = limit.saturating_sub(includes_new.into());
    // Of several rules, the lowest limit counts.
    let known = service.options.get(key::SERVICE_MAX_CONNECTIONS_PER_SOURCE);
    let limit = match known {
        Some(Value::Integer(known)) => Value::Integer(i128::from(limit).min(*known)),
        _ => limit.into(),
    };
    service
        .options
        .set(key::SERVICE_MAX_CONNECTIONS_PER_SOURCE, limit)
        .then_some(())?;
    let stores_count = |line: &&Line| {
        line.word(0) == "stick-table"
            && line
                .after(1)
                .flat_map(|word| word.split(','))
                .any(|stored| stored == "conn_cur")
    };
    let difference = if !table.is_empty()
        || !matches!(tracking[..], [only] if only.after(3).eq(["src"]))
    {
        "the limit per client counts all connections of an address to this service, unlike its `track-sc` rules"
    } else if slot.is_some() && !is_tracked_before {
        "the limit now applies; in haproxy it doesn't, because no `track-sc` rule fills this counter before"
    } else if !lines.iter().any(stores_count) {
        "the limit now applies; in haproxy it doesn't, because no `stick-table` has `store conn_cur`"
    } else {
        return Some(());
    };
    rule.remark(Severity::LeftOut, difference, report);
    Some(())
}

/// The networks that the rules of one phase let pass, and the rules that name them.
fn allowed<'s>(rules: &[&'s Line], acls: &Acls<'s>) -> Option<(Vec<&'s str>, Vec<&'s Line>)> {
    let mut networks = Vec::new();
    let mut used = Vec::new();
    for (index, rule) in rules.iter().enumerate() {
        match (rule.word(2), clients(rule, 3, acls)) {
            ("accept", Some(Clients::Within(more))) => {
                networks.extend(more);
                used.push(*rule);
                continue;
            }
            ("reject", Some(Clients::Outside(more))) => networks.extend(more),
            ("reject", Some(Clients::All)) => {}
            ("reject", _) if used.is_empty() => continue,
            _ => return None,
        }
        // Accepted clients are exempt from later rules, which `allow` can't express.
        let has_exemptions = !used.is_empty() && index + 1 < rules.len();
        used.push(rule);
        return (!has_exemptions).then_some((networks, used));
    }
    None
}

/// Reads the condition behind the first `start` words. `None` if it tests more than the client's
/// address.
fn clients<'s>(rule: &'s Line, start: usize, acls: &Acls<'s>) -> Option<Clients<'s>> {
    let mut words: Vec<&str> = Vec::new();
    for word in rule.after(start) {
        words.extend(
            word.strip_prefix('!')
                .map_or(["", word], |rest| ["!", rest]),
        );
    }
    words.retain(|word| !word.is_empty());
    let (is_within, test) = match &words[..] {
        [] => return Some(Clients::All),
        [word @ ("if" | "unless"), "!", test @ ..] => (*word == "unless", test),
        [word @ ("if" | "unless"), test @ ..] => (*word == "if", test),
        _ => return None,
    };
    let networks = match test {
        ["{", "src", networks @ .., "}"] => networks.to_vec(),
        [name] => {
            let acls = acls.get(*name)?;
            if acls.iter().any(|acl| acl.word(2) != "src") {
                return None;
            }
            acls.iter().flat_map(|acl| acl.after(3)).collect()
        }
        _ => return None,
    };
    Some(if is_within {
        Clients::Within(networks)
    } else {
        Clients::Outside(networks)
    })
}
