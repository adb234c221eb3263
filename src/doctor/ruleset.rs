//! The host's filter rules, read from the listings of `nft` and `iptables-save`.
//!
//! Only the conditions in [`KEYWORDS`] are read. Any other word marks its rule as not understood.

use std::collections::BTreeMap;

use super::firewall::run;

/// What a condition compares.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Field {
    Source,
    Destination,
    Port,
    /// The destination and its port before DNAT.
    OriginalDestination,
    OriginalPort,
    /// The input and the output interface.
    Interface,
    Exit,
    /// A property with named values, such as the protocol `tcp` or the conntrack state `new`.
    Property,
}

/// The words that come before a value. Those without a field are no conditions.
const KEYWORDS: [(Option<Field>, &str); 10] = [
    (
        Some(Field::Source),
        "ip saddr,ip6 saddr,ct original ip saddr,ct original ip6 saddr,ether saddr,-s,--src-range,--match-set",
    ),
    (Some(Field::Destination), "ip daddr,ip6 daddr,-d"),
    (Some(Field::Port), "tcp dport,th dport,--dport,--dports"),
    (
        Some(Field::OriginalDestination),
        "ct original ip daddr,ct original ip6 daddr,--ctorigdst",
    ),
    (
        Some(Field::OriginalPort),
        "ct original proto-dst,--ctorigdstport",
    ),
    (Some(Field::Interface), "iif,iifname,-i"),
    (Some(Field::Exit), "oif,oifname,-o"),
    (
        Some(Field::Property),
        "meta nfproto,meta l4proto,ip protocol,ip6 nexthdr,-p,fib daddr type,--dst-type",
    ),
    (
        Some(Field::Property),
        "ct state,ct status,ct direction,--ctstate,--state,meta pkttype,--pkt-type",
    ),
    (None, "prefix,flags,level,group,comment,--comment,-m"),
];

/// The header fields of these protocols occur in no TCP packet.
const OTHER_PROTOCOLS: [&str; 7] = ["udp", "icmp", "icmpv6", "igmp", "sctp", "esp", "ah"];
/// A rule with one of these texts may depend on the client, even if it is not understood.
const CLIENT_TEXTS: [&str; 6] = ["ip saddr", "ip6 saddr", "mark", "src", "source", "@"];

/// The field has one of the values, or with `is_negated` none of them.
pub(super) struct Condition {
    pub(super) field: Field,
    pub(super) values: Vec<String>,
    pub(super) is_negated: bool,
}

/// What a rule does. A chain is named by its key in [`Ruleset::chains`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

/// Where a rule is. Both numbers begin at 1.
#[derive(Clone, Default)]
pub(super) struct Position {
    pub(super) chain: String,
    /// The number of the rule in its chain.
    pub(super) number: usize,
    /// The line in the listing or file.
    pub(super) line: usize,
}

#[derive(Default)]
pub(super) struct Rule {
    pub(super) position: Position,
    pub(super) conditions: Vec<Condition>,
    pub(super) has_unknown_words: bool,
    pub(super) may_depend_on_client: bool,
    /// `None` for a rule that only logs or counts.
    pub(super) verdict: Option<Verdict>,
}

impl Rule {
    pub(super) fn has_port(&self) -> bool {
        let is_port = |one: &Condition| matches!(one.field, Field::Port | Field::OriginalPort);
        self.conditions.iter().any(is_port)
    }
}

#[derive(Default)]
pub(super) struct Chain {
    /// The hook of a base chain, such as `input`.
    pub(super) hook: Option<String>,
    pub(super) drops_by_default: bool,
    is_of_iptables: bool,
    pub(super) rules: Vec<Rule>,
}

#[derive(Default)]
pub(super) struct Ruleset {
    /// By family, table and name, as `nft` takes them.
    pub(super) chains: BTreeMap<String, Chain>,
    /// False if no installed program has listed the rules.
    pub(super) is_listed: bool,
    /// The elements of named sets and maps, by family, table and `@name`.
    sets: BTreeMap<String, String>,
}

impl Ruleset {
    /// Reads the rules of this host, as far as the programs that list them are installed.
    pub(super) fn read() -> Self {
        let listing = run("nft", &["--stateless", "list", "ruleset"]);
        let mut ruleset = listing
            .as_deref()
            .map(Self::of_nftables)
            .unwrap_or_default();
        // nft(8) can't list all conditions of iptables, so these chains replace its versions.
        for (program, table) in [
            ("iptables-save", "ip filter"),
            ("ip6tables-save", "ip6 filter"),
        ] {
            ruleset.add_iptables(table, &run(program, &[]).unwrap_or_default());
        }
        ruleset
    }

    /// Reads a listing of nft(8), or a file with the same layout.
    pub(super) fn of_nftables(text: &str) -> Self {
        let mut ruleset = Self {
            is_listed: true,
            ..Self::default()
        };
        let mut table = String::new();
        // The chain or set that the line belongs to.
        let mut block = String::new();
        for (number, line) in (1..).zip(text.lines()) {
            let words = split_words(line);
            match words[..] {
                [] => {}
                ["table", family, name, ..] => table = format!("{family} {name}"),
                _ if table.contains(" chinthe") => {}
                ["chain", name, ..] => {
                    block = format!("{table} {name}");
                    ruleset.chains.entry(block.clone()).or_default();
                }
                ["set" | "map", name, ..] => block = format!("{table} @{name}"),
                ["}"] => block.clear(),
                ["elements", "=", elements] => {
                    ruleset.sets.insert(block.clone(), elements.into());
                }
                ["type", _, "hook", hook, ..] => {
                    let chain = ruleset.chains.entry(block.clone()).or_default();
                    chain.hook = Some(hook.into());
                    chain.drops_by_default = line.contains("policy drop");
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

    /// Whether `iptables-save` has listed the chain with this name.
    pub(super) fn is_of_iptables(&self, name: &str) -> bool {
        let chain = self.chains.get(name);
        chain.is_some_and(|chain| chain.is_of_iptables)
    }

    fn add_iptables(&mut self, table: &str, listing: &str) {
        let lines = (1..).zip(listing.lines());
        for (number, line) in lines.skip_while(|(_, line)| *line != "*filter") {
            match &split_words(line.trim_start_matches(':'))[..] {
                ["*filter"] => self.is_listed = true,
                ["COMMIT"] => break,
                ["-A", name, words @ ..] => {
                    self.add_rule(table, &format!("{table} {name}"), number, words);
                }
                [name, policy, _counters] => {
                    let chain = Chain {
                        hook: (*policy != "-").then(|| name.to_lowercase()),
                        drops_by_default: *policy == "DROP",
                        is_of_iptables: true,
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
        let has_concatenation = words.contains(&".");
        let mut rule = Rule {
            may_depend_on_client: CLIENT_TEXTS.iter().any(|part| text.contains(part)),
            ..Rule::default()
        };
        while let [word, rest @ ..] = words {
            rule.verdict = parse_verdict(table, words);
            if rule.verdict.is_some() {
                break;
            }
            // The usual test for a first packet.
            if let ["--tcp-flags", "FIN,SYN,RST,ACK", "SYN", rest @ ..]
            | ["tcp", "flags", "syn", "/", "fin,syn,rst,ack", rest @ ..] = words
            {
                words = rest;
                continue;
            }
            let implied = match words {
                ["ip", ..] | ["ct", _, "ip", ..] => Some("ipv4"),
                ["ip6", ..] | ["ct", _, "ip6", ..] => Some("ipv6"),
                _ => OTHER_PROTOCOLS.contains(word).then_some(*word),
            };
            rule.conditions.extend(implied.map(|value| Condition {
                field: Field::Property,
                values: vec![value.into()],
                is_negated: false,
            }));
            let parsed = self.parse_condition(table, words);
            if let Some((condition, rest)) = parsed.filter(|_| !has_concatenation) {
                rule.conditions.extend(condition);
                words = rest;
            } else {
                rule.has_unknown_words |= !["counter", "log", ":", "src"].contains(word);
                words = rest;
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
            let is_next = |keyword: &Vec<&str>| words.starts_with(keyword);
            let keyword = keywords.split(',').map(split_words).find(is_next)?;
            Some((*field, &words[keyword.len()..]))
        })?;
        let (is_negated_after, words) = strip_negation(words);
        let (value, rest) = words.split_first()?;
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

fn parse_verdict(table: &str, words: &[&str]) -> Option<Verdict> {
    Some(match words {
        ["accept", ..] | ["-j", "ACCEPT", ..] => Verdict::Accept,
        ["drop" | "reject", ..] | ["-j", "DROP" | "REJECT", ..] => Verdict::Drop,
        ["return", ..] | ["-j", "RETURN", ..] => Verdict::Return,
        ["jump" | "-j", chain, ..] if !["LOG", "NFLOG"].contains(chain) => {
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
