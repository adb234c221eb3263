//! `tcp-request` rules about the addresses of clients. They become `allow`, `deny` and `accept_proxy`.

use super::super::report::{FileReport, Severity};
use super::super::services::Service;
use super::super::toml_text::list;
use super::syntax::Line;
use chinthe_config::IpNet;
use chinthe_config::options::{self as key, Key};

/// All addresses.
pub(super) const EVERYWHERE: [&str; 2] = ["0.0.0.0/0", "::/0"];

/// The clients to which a rule applies.
enum Clients<'s> {
    All,
    Within(Vec<&'s str>),
    Outside(Vec<&'s str>),
}

/// Converts the rules of one section. Returns all other lines.
pub(super) fn read<'s>(
    lines: &[&'s Line],
    service: &mut Service,
    report: &mut FileReport<'_>,
) -> Vec<&'s Line> {
    let rules = |phase: &'static str, actions: &'static [&str]| {
        lines.iter().copied().filter(move |line| {
            line.word(0) == "tcp-request" && line.word(1) == phase && actions.contains(&line.word(2))
        })
    };
    let mut converted = Vec::new();
    for rule in rules("connection", &["expect-proxy"]) {
        let senders = match clients(rule, 4, lines) {
            Some(Clients::All) => EVERYWHERE.to_vec(),
            Some(Clients::Within(networks)) => networks,
            Some(Clients::Outside(_)) | None => continue,
        };
        if set_networks(key::SERVICE_ACCEPT_PROXY, &senders, service) {
            converted.push(rule);
        }
    }
    let mut denied = Vec::new();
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
            if let Some(Clients::Within(networks)) = clients(rule, 3, lines)
                && service.options.set(key::SERVICE_DENY, list(denied.iter().chain(&networks)))
            {
                denied.extend(networks);
                converted.push(rule);
            }
        }
        if let Some((networks, used)) = allowed(&rules, lines)
            && set_networks(key::SERVICE_ALLOW, &networks, service)
        {
            converted.extend(used);
        }
    }
    lines.iter().copied().filter(|line| converted.iter().all(|rule| rule.number != line.number)).collect()
}

/// Sets a list of networks, unless another rule has set the option: the second list must not replace the first one.
pub(super) fn set_networks(option: Key<Vec<IpNet>>, networks: &[&str], service: &mut Service) -> bool {
    service.options.get(option).is_none() && service.options.set(option, list(networks))
}

/// The networks that the rules of one phase let pass, and the rules that name them.
fn allowed<'s>(rules: &[&'s Line], lines: &[&'s Line]) -> Option<(Vec<&'s str>, Vec<&'s Line>)> {
    let (mut networks, mut used) = (Vec::new(), Vec::new());
    for (index, rule) in rules.iter().enumerate() {
        match (rule.word(2), clients(rule, 3, lines)) {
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

/// Reads the condition behind the first `start` words. `None` if it tests more than the client's address.
fn clients<'s>(rule: &'s Line, start: usize, lines: &[&'s Line]) -> Option<Clients<'s>> {
    let mut words: Vec<&str> = Vec::new();
    for word in rule.after(start) {
        words.extend(word.strip_prefix('!').map_or(["", word], |rest| ["!", rest]));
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
            let acls: Vec<&Line> =
                lines.iter().copied().filter(|line| line.word(0) == "acl" && line.word(1) == *name).collect();
            if acls.is_empty() || acls.iter().any(|acl| acl.word(2) != "src") {
                return None;
            }
            acls.into_iter().flat_map(|acl| acl.after(3)).collect()
        }
        _ => return None,
    };
    Some(if is_within { Clients::Within(networks) } else { Clients::Outside(networks) })
}
