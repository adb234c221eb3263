//! The host's filter rules, read from the listings of `nft` and `iptables-save`.
//!
//! Only the conditions in [`KEYWORDS`] are read. Any other word marks its rule as not understood.

use std::collections::BTreeMap;
use std::process::Command;

/// What a condition compares.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::tools::doctor) enum Field {
    Source,
    Destination,
    Port,
    IcmpType,
    /// The destination and its port before DNAT.
    OriginalDestination,
    OriginalPort,
    /// The input and the output interface.
    Interface,
    Exit,
    /// A property with named values, such as the protocol `tcp` or the address type `local`.
    Property,
    /// The state, status or direction that conntrack assigns.
    Conntrack,
}

/// The words that come before a value. Those without a field are no conditions.
const KEYWORDS: [(Option<Field>, &str); 11] = [
    (
        Some(Field::Source),
        "ip saddr,ip6 saddr,ct original ip saddr,ct original ip6 saddr,ether saddr,-s,--src-range,--match-set",
    ),
    (Some(Field::Destination), "ip daddr,ip6 daddr,-d"),
    (
        Some(Field::Port),
        "tcp dport,udp dport,th dport,--dport,--dports",
    ),
    (
        Some(Field::OriginalDestination),
        "ct original ip daddr,ct original ip6 daddr,--ctorigdst",
    ),
    (
        Some(Field::OriginalPort),
        "ct original proto-dst,--ctorigdstport",
    ),
    (
        Some(Field::IcmpType),
        "icmp type,icmpv6 type,--icmp-type,--icmpv6-type",
    ),
    (Some(Field::Interface), "iif,iifname,-i"),
    (Some(Field::Exit), "oif,oifname,-o"),
    (
        Some(Field::Property),
        "meta nfproto,meta l4proto,ip protocol,ip6 nexthdr,-p,fib daddr type,--dst-type,meta pkttype,--pkt-type",
    ),
    (
        Some(Field::Conntrack),
        "ct state,ct status,ct direction,--ctstate,--state",
    ),
    (None, "prefix,flags,level,group,comment,--comment,-m"),
];

/// Whole conditions, each with the property that it tests. No ordinary packet is `forged`.
const PHRASES: [(&str, &str); 4] = [
    ("--tcp-flags FIN,SYN,RST,ACK SYN", "syn"),
    ("tcp flags syn / fin,syn,rst,ack", "syn"),
    // The default rules of ufw and firewalld for IPv6.
    ("--rt-type 0", "forged"),
    ("fib saddr . mark . iif oif missing", "forged"),
];
/// A condition on a header field of these protocols implies the protocol.
const PROTOCOLS: [&str; 8] = ["tcp", "udp", "icmp", "icmpv6", "igmp", "sctp", "esp", "ah"];
/// The statements of nftables that divert a packet, or change what later rules see.
const OPAQUE_STATEMENTS: [&str; 8] = [
    "dnat", "redirect", "tproxy", "queue", "fwd", "synproxy", "notrack", "xt",
];
/// The targets of iptables that change nothing that a [`Field`] reads.
const HARMLESS_TARGETS: [&str; 5] = ["LOG", "NFLOG", "MARK", "CONNMARK", "TCPMSS"];
/// A rule with one of these texts may depend on the client, even if it is not understood.
const CLIENT_TEXTS: [&str; 6] = ["ip saddr", "ip6 saddr", "mark", "src", "source", "@"];

/// The field has one of the values, or with `is_negated` none of them.
pub(in crate::tools::doctor) struct Condition {
    pub(in crate::tools::doctor) field: Field,
    pub(in crate::tools::doctor) values: Vec<String>,
    pub(in crate::tools::doctor) is_negated: bool,
}

/// What a rule does. A chain is named by its key in [`Ruleset::chains`].
#[derive(Debug, PartialEq, Eq)]
pub(in crate::tools::doctor) enum Verdict {
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

/// Where a rule is. Both numbers begin at 1.
#[derive(Clone, Default)]
pub(in crate::tools::doctor) struct Position {
    pub(in crate::tools::doctor) chain: String,
    /// The number of the rule in its chain.
    pub(in crate::tools::doctor) number: usize,
    /// The line in the listing or file.
    pub(in crate::tools::doctor) line: usize,
}

#[derive(Default)]
pub(in crate::tools::doctor) struct Rule {
    pub(in crate::tools::doctor) position: Position,
    pub(in crate::tools::doctor) conditions: Vec<Condition>,
    pub(in crate::tools::doctor) has_unknown_words: bool,
    /// The effect of the rule is not understood.
    pub(in crate::tools::doctor) is_opaque: bool,
    pub(in crate::tools::doctor) may_depend_on_client: bool,
    /// `None` for a rule that only logs or counts.
    pub(in crate::tools::doctor) verdict: Option<Verdict>,
}

impl Rule {
    fn require(&mut self, property: &str, is_negated: bool) {
        self.conditions.push(Condition {
            field: Field::Property,
            values: vec![property.into()],
            is_negated,
        });
    }

    pub(in crate::tools::doctor) fn has_port(&self) -> bool {
        let is_port = |one: &Condition| matches!(one.field, Field::Port | Field::OriginalPort);
        self.conditions.iter().any(is_port)
    }
}

#[derive(Default)]
pub(in crate::tools::doctor) struct Chain {
    /// The hook of a base chain, such as `input`.
    pub(in crate::tools::doctor) hook: Option<String>,
    pub(in crate::tools::doctor) drops_by_default: bool,
    pub(in crate::tools::doctor) is_nat: bool,
    pub(in crate::tools::doctor) is_before_conntrack: bool,
    /// The variant of iptables that has listed the chain.
    pub(in crate::tools::doctor) iptables: Option<&'static str>,
    pub(in crate::tools::doctor) rules: Vec<Rule>,
}

#[derive(Default)]
pub(in crate::tools::doctor) struct Ruleset {
    /// By family, table and name, as `nft` takes them. For iptables-legacy, `legacy` follows the
    /// family.
    pub(in crate::tools::doctor) chains: BTreeMap<String, Chain>,
    /// False if no installed program has listed the rules.
    pub(in crate::tools::doctor) is_listed: bool,
    /// The elements of named sets and maps, by family, table and `@name`.
    sets: BTreeMap<String, String>,
}

impl Ruleset {
    /// Reads the rules of this host, as far as the programs that list them are installed.
    pub(in crate::tools::doctor) fn read() -> Self {
        let listing = run("nft", &["--stateless", "list", "ruleset"]);
        let mut ruleset = listing
            .as_deref()
            .map(Self::of_nftables)
            .unwrap_or_default();
        // nft(8) can't list all conditions of iptables, so these chains replace its versions.
        for (family, program) in [
            ("ip", "iptables-legacy"),
            ("ip6", "ip6tables-legacy"),
            ("ip", "iptables"),
            ("ip6", "ip6tables"),
        ] {
            let listing = run(&format!("{program}-save"), &[]).unwrap_or_default();
            ruleset.add_iptables(family, program, &listing);
        }
        ruleset
    }

    /// Reads a listing of nft(8), or a file with the same layout.
    pub(in crate::tools::doctor) fn of_nftables(text: &str) -> Self {
        let mut ruleset = Self {
            is_listed: true,
            ..Self::default()
        };
        let mut table = String::new();
        // The chain or set that the line belongs to.
        let mut block = String::new();
        let mut is_ignored = false;
        // The depth within chains that are a part of a rule. Such a rule jumps to an unknown chain.
        let mut depth = 0;
        for (number, line) in (1..).zip(text.lines()) {
            let words = split_words(line);
            match words[..] {
                [] => {}
                ["table", family, name, ..] => {
                    table = format!("{family} {name}");
                    is_ignored = name.starts_with("chinthe");
                }
                ["flags", flags] if flags.contains("dormant") => is_ignored = true,
                _ if is_ignored => {}
                [.., "jump" | "goto", "{"] => {
                    if depth == 0 {
                        ruleset.add_rule(&table, &block, number, &words);
                    }
                    depth += 1;
                }
                ["}", ..] if depth > 0 => depth -= 1,
                _ if depth > 0 => {}
                ["chain", name, ..] => {
                    block = format!("{table} {name}");
                    ruleset.chains.entry(block.clone()).or_default();
                }
                ["set" | "map", name, ..] => block = format!("{table} @{name}"),
                ["}"] => block.clear(),
                ["elements", "=", elements] => {
                    ruleset.sets.insert(block.clone(), elements.into());
                }
                ["type", kind, "hook", hook, ..] => {
                    let chain = ruleset.chains.entry(block.clone()).or_default();
                    chain.hook = Some(hook.into());
                    chain.drops_by_default = line.contains("policy drop");
                    chain.is_nat = kind == "nat";
                    let is_early = |priority: &&str| {
                        *priority == "raw"
                            || priority.parse().is_ok_and(|number: i32| number <= -200)
                    };
                    chain.is_before_conntrack = words.iter().any(is_early);
                }
                ["comment" | "policy", ..] => {}
                _ => match ruleset.sets.get_mut(&block) {
                    Some(elements) => elements.push_str(line),
                    None => ruleset.add_rule(&table, &block, number, &words),
                },
            }
        }
        ruleset
    }

    fn add_iptables(&mut self, family: &str, program: &'static str, listing: &str) {
        let variant = if listing.contains("(nf_tables)") {
            ""
        } else {
            " legacy"
        };
        let mut table = String::new();
        for (number, line) in (1..).zip(listing.lines()) {
            if let Some(name) = line.strip_prefix('*') {
                table = format!("{family}{variant} {name}");
                self.is_listed = true;
            }
            match &split_words(line.trim_start_matches(':'))[..] {
                ["-A", name, words @ ..] => {
                    self.add_rule(&table, &format!("{table} {name}"), number, words);
                }
                [name, policy, _counters] => {
                    let chain = Chain {
                        hook: (*policy != "-").then(|| name.to_lowercase()),
                        drops_by_default: *policy == "DROP",
                        is_nat: table.ends_with(" nat"),
                        is_before_conntrack: table.ends_with(" raw"),
                        iptables: Some(program),
                        rules: Vec::new(),
                    };
                    self.chains.insert(format!("{table} {name}"), chain);
                }
                _ => {}
            }
        }
    }

    /// Appends a rule to a chain. A verdict map becomes one rule for each element.
    fn add_rule(&mut self, table: &str, name: &str, line: usize, words: &[&str]) {
        let mut rules = Vec::new();
        if let Some(at) = words.windows(2).position(|pair| pair[0] == "vmap") {
            for element in self.elements(table, words[at + 1]) {
                let words = [&words[..at], &split_words(element)].concat();
                rules.push(self.parse_rule(table, &words));
            }
        } else {
            rules.push(self.parse_rule(table, words));
        }
        let Some(chain) = self.chains.get_mut(name) else {
            return;
        };
        let position = Position {
            chain: name.into(),
            number: chain
                .rules
                .last()
                .map_or(1, |last| last.position.number + 1),
            line,
        };
        for mut rule in rules {
            rule.position = position.clone();
            chain.rules.push(rule);
        }
    }

    fn parse_rule<'a>(&self, table: &str, mut words: &'a [&'a str]) -> Rule {
        let text = words.join(" ");
        let is_of_iptables = text.starts_with(['-', '!']);
        // A keyword is no condition within a concatenation, or after `set`.
        let mut has_conditions = !words.contains(&".");
        let mut rule = Rule {
            may_depend_on_client: CLIENT_TEXTS.iter().any(|part| text.contains(part)),
            ..Rule::default()
        };
        while let [word, rest @ ..] = words {
            if let Some(property) = implied_property(words)
                && !is_of_iptables
            {
                rule.require(property, false);
            }
            let is_target = ["-j", "-g"].contains(word);
            if is_target || !is_of_iptables {
                rule.verdict = parse_verdict(table, words);
            }
            if is_target || rule.verdict.is_some() {
                break;
            }
            rule.is_opaque |= matches!(words, [_, "daddr" | "dport", "set", ..]);
            has_conditions &= *word != "set";
            if let Some((phrase, rest)) = parse_phrase(words) {
                rule.require(phrase.property, phrase.is_negated);
                words = rest;
            } else if has_conditions
                && let Some((condition, rest)) = self.parse_condition(table, words)
            {
                // A module of iptables without options, such as `socket`, is a condition itself.
                let has_options = strip_negation(rest)
                    .1
                    .first()
                    .is_some_and(|next| next.starts_with("--"));
                rule.has_unknown_words |=
                    *word == "-m" && !has_options && !PROTOCOLS.contains(&words[1]);
                rule.conditions.extend(condition);
                words = rest;
            } else {
                rule.is_opaque |= OPAQUE_STATEMENTS.contains(word);
                rule.has_unknown_words |= !["counter", "log", ":", "src"].contains(word);
                // A negated value implies no protocol.
                words = rest.get(usize::from(*word == "!=")..).unwrap_or_default();
            }
        }
        rule
    }

    /// Reads one of the [`KEYWORDS`] with its value. Returns the remaining words, too.
    fn parse_condition<'a>(
        &self,
        table: &str,
        words: &'a [&'a str],
    ) -> Option<(Option<Condition>, &'a [&'a str])> {
        // iptables negates before the keyword, and nftables after it.
        let (is_negated_before, words) = strip_negation(words);
        let (field, words) = KEYWORDS.iter().find_map(|(field, keywords)| {
            let rest = keywords
                .split(',')
                .find_map(|keyword| strip_words(words, keyword))?;
            Some((*field, rest))
        })?;
        let (is_negated_after, words) = strip_negation(words);
        let (value, rest) = words.split_first()?;
        // The keyword is a part of a longer expression, such as one with a mask.
        if value.starts_with(['&', '|', '^', '<', '>'])
            || ["set", "map"].contains(value)
            || rest.first().is_some_and(|next| ["/", "|"].contains(next))
        {
            return None;
        }
        // A timeout or a comment can follow an element.
        let values = self
            .elements(table, value)
            .filter_map(|element| element.split(' ').next());
        let condition = field.map(|field| Condition {
            field,
            values: values.map(|value| value.replace('"', "")).collect(),
            is_negated: is_negated_before || is_negated_after,
        });
        Some((condition, rest))
    }

    /// The elements of `a,b`, `{ a, b }` or `@name`. An empty set has its name as its only element,
    /// because a program such as fail2ban may fill it later.
    fn elements<'a>(
        &'a self,
        table: &str,
        value: &'a str,
    ) -> impl Iterator<Item = &'a str> + use<'a> {
        let named = self.sets.get(&format!("{table} {value}"));
        let list = named.map_or(value, String::as_str);
        list.trim_matches(['{', '}']).split(',').map(str::trim)
    }
}

/// The condition that nft(8) leaves out of its listing, because the next words imply it.
fn implied_property<'a>(words: &[&'a str]) -> Option<&'a str> {
    match words {
        ["ip", ..] | ["ct", _, "ip", ..] | ["reject", "with", "icmp", ..] => Some("ipv4"),
        ["ip6", ..] | ["ct", _, "ip6", ..] | ["reject", "with", "icmpv6", ..] => Some("ipv6"),
        ["reject", "with", "tcp", ..] => Some("tcp"),
        _ => words
            .first()
            .copied()
            .filter(|word| PROTOCOLS.contains(word)),
    }
}

/// One of the [`PHRASES`] in a rule.
struct Phrase {
    property: &'static str,
    is_negated: bool,
}

/// Reads one of the [`PHRASES`]. Returns it and the remaining words.
fn parse_phrase<'a>(words: &'a [&'a str]) -> Option<(Phrase, &'a [&'a str])> {
    let (is_negated, words) = strip_negation(words);
    PHRASES.iter().find_map(|&(text, property)| {
        let phrase = Phrase {
            property,
            is_negated,
        };
        Some((phrase, strip_words(words, text)?))
    })
}

/// The words after those of `prefix`, if they begin with these.
fn strip_words<'a>(words: &'a [&'a str], prefix: &'a str) -> Option<&'a [&'a str]> {
    prefix
        .split(' ')
        .try_fold(words, |rest, word| rest.strip_prefix(&[word]))
}

fn parse_verdict(table: &str, words: &[&str]) -> Option<Verdict> {
    Some(match words {
        ["accept", ..] | ["-j", "ACCEPT", ..] => Verdict::Accept,
        ["drop" | "reject", ..] | ["-j", "DROP" | "REJECT", ..] => Verdict::Drop,
        ["return", ..] | ["-j", "RETURN", ..] => Verdict::Return,
        ["jump" | "-j", chain, ..] if !HARMLESS_TARGETS.contains(chain) => {
            Verdict::Jump(format!("{table} {chain}"))
        }
        ["goto" | "-g", chain, ..] => Verdict::Goto(format!("{table} {chain}")),
        _ => return None,
    })
}

fn strip_negation<'a>(words: &'a [&'a str]) -> (bool, &'a [&'a str]) {
    match words {
        ["!" | "!=", rest @ ..] => (true, rest),
        _ => (false, words),
    }
}

/// The words of a line before its comment. A text in quotes or braces is one word.
fn split_words(line: &str) -> Vec<&str> {
    let mut closing = None;
    let is_separator = |character: char| {
        closing = match (closing, character) {
            (None, '"') => Some('"'),
            (None, '{') => Some('}'),
            _ => closing.filter(|end| *end != character),
        };
        closing.is_none() && (character.is_whitespace() || character == ';')
    };
    let words = line.split(is_separator).filter(|word| !word.is_empty());
    words.take_while(|word| !word.starts_with('#')).collect()
}

/// The output of a command that exists and succeeds.
pub(in crate::tools::doctor) fn run(program: &str, arguments: &[&str]) -> Option<String> {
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
