//! Whether a ruleset admits a connection to this host or through it: yes, no or unknown.
//!
//! The packet passes the rules in the kernel's order. At a rule that may or may not apply, it takes
//! both ways. The answer is yes or no only if all ways agree.

use std::collections::BTreeMap;

use super::packet::{Answer, Packet, Protocol, Source, Step};
use super::ruleset::{Chain, Field, Position, Rule, Ruleset, Verdict};

/// A base chain that drops a packet, or may do so.
pub(super) struct Obstacle<'a> {
    pub(super) chain: &'a str,
    pub(super) packet: Packet<'a>,
    /// Whether the chain admits the packet: no or unknown.
    pub(super) answer: Answer,
    /// The first rule whose effect is unknown.
    pub(super) doubt: Option<&'a Position>,
}

/// What can happen to a packet in a chain or a rule.
#[derive(Clone, Copy, Default)]
pub(super) struct Outcomes<'a> {
    pub(super) accepts: bool,
    pub(super) drops: bool,
    /// The packet goes back to the calling chain, or gets the policy.
    pub(super) returns: bool,
    /// The packet reaches the next rule.
    continues: bool,
    /// A rule with an unknown effect may apply, such as DNAT.
    is_opaque: bool,
    doubt: Option<&'a Position>,
}

impl Outcomes<'_> {
    /// Whether a base chain with these outcomes admits the packet.
    pub(super) fn answer(&self, chain: &Chain) -> Answer {
        let may_drop = self.drops || self.returns && chain.drops_by_default;
        let may_pass = self.accepts || self.returns && !chain.drops_by_default;
        match (may_pass, may_drop) {
            _ if self.is_opaque => Answer::Unknown,
            (true, true) => Answer::Unknown,
            (true, false) => Answer::Yes,
            (false, _) => Answer::No,
        }
    }

    pub(super) fn always_drops(&self) -> bool {
        self.drops && !self.accepts && !self.returns && !self.continues
    }
}

/// The base chains that keep out a packet of the connection that `request` begins. None means yes.
pub(super) fn obstacles<'a>(ruleset: &'a Ruleset, request: &Packet<'a>) -> Vec<Obstacle<'a>> {
    let mut obstacles = Vec::new();
    let mut may_be_diverted = false;
    let passages = ruleset.chains.iter().flat_map(|(name, chain)| {
        let packets = packets_at(name, chain, request).into_iter();
        packets.map(move |packet| (name, chain, packet))
    });
    for (name, chain, packet) in passages {
        let outcomes = Walk::new(ruleset, packet).chain(name);
        let answer = outcomes.answer(chain);
        may_be_diverted |= outcomes.is_opaque;
        if answer != Answer::Yes {
            let is_certain = answer == Answer::No && !is_for_some_devices(name, chain);
            obstacles.push(Obstacle {
                chain: name,
                packet,
                answer: if is_certain {
                    Answer::No
                } else {
                    Answer::Unknown
                },
                doubt: outcomes.doubt,
            });
        }
    }
    if may_be_diverted {
        for obstacle in &mut obstacles {
            obstacle.answer = Answer::Unknown;
        }
    }
    obstacles
}

/// Whether there are packets, and the ruleset certainly stops the connection of each one.
pub(super) fn drops_all(ruleset: &Ruleset, packets: &[Packet<'_>]) -> bool {
    let is_dropped = |packet| {
        obstacles(ruleset, packet)
            .iter()
            .any(|one| one.answer == Answer::No)
    };
    !packets.is_empty() && packets.iter().all(is_dropped)
}

/// The packets of a connection that the kernel passes to a chain. Of a forwarded connection, only the
/// forward chains are judged.
pub(super) fn packets_at<'a>(name: &str, chain: &Chain, request: &Packet<'a>) -> Vec<Packet<'a>> {
    let other_family = if request.address().is_ipv4() {
        "ip6 "
    } else {
        "ip "
    };
    let later = Packet {
        step: Step::Later,
        ..*request
    };
    let mut packets = match chain.hook.as_deref() {
        _ if name.starts_with(other_family) || name.starts_with("arp ") => Vec::new(),
        Some("forward") if !request.is_local && !name.starts_with("bridge ") => {
            vec![*request, request.reply(), later]
        }
        _ if !request.is_local => Vec::new(),
        Some("ingress" | "prerouting" | "input") if request.protocol != Protocol::Tcp => {
            vec![*request]
        }
        Some("ingress" | "prerouting" | "input") => vec![*request, later],
        // Multicast has no reply, but this node sends the same packets.
        Some("output" | "postrouting" | "egress")
            if request.address().ip().is_multicast() && !chain.is_nat =>
        {
            vec![Packet {
                source: Source::Any,
                interface: None,
                exit: request.interface,
                ..*request
            }]
        }
        Some("output" | "postrouting" | "egress") => vec![request.reply()],
        _ => Vec::new(),
    };
    if chain.is_nat {
        packets.retain(|packet| packet.step == Step::First);
    }
    for packet in &mut packets {
        packet.is_before_conntrack = chain.is_before_conntrack;
        if is_for_some_devices(name, chain) {
            packet.interface = None;
            packet.exit = None;
            packet.is_before_conntrack = true;
        }
    }
    packets
}

/// Whether a base chain applies only to devices that a packet may not pass, such as a bond's slave.
fn is_for_some_devices(name: &str, chain: &Chain) -> bool {
    name.starts_with("bridge ") || matches!(chain.hook.as_deref(), Some("ingress" | "egress"))
}

/// The ways of one packet through the chains.
pub(super) struct Walk<'a> {
    ruleset: &'a Ruleset,
    packet: Packet<'a>,
    visited: BTreeMap<&'a str, Outcomes<'a>>,
    /// The rules that the packet may have reached so far.
    pub(super) reached: Vec<&'a Rule>,
}

impl<'a> Walk<'a> {
    fn new(ruleset: &'a Ruleset, packet: Packet<'a>) -> Self {
        Self {
            ruleset,
            packet,
            visited: BTreeMap::new(),
            reached: Vec::new(),
        }
    }

    /// The ways of a packet that a new rule has to admit: not those of clients on a blocklist.
    pub(super) fn past_blocklists(ruleset: &'a Ruleset, mut packet: Packet<'a>) -> Self {
        if matches!(packet.source, Source::Any) {
            packet.source = Source::Unlisted;
        }
        Self::new(ruleset, packet)
    }

    pub(super) fn chain(&mut self, name: &str) -> Outcomes<'a> {
        let opaque = Outcomes {
            is_opaque: true,
            returns: true,
            ..Outcomes::default()
        };
        // A target of iptables, such as DNAT, looks like a chain.
        let Some((name, chain)) = self.ruleset.chains.get_key_value(name) else {
            return opaque;
        };
        if let Some(known) = self.visited.get(name.as_str()) {
            return *known;
        }
        // The kernel refuses loops, but the ruleset can change between the listings.
        self.visited.insert(name, opaque);
        let mut all = Outcomes {
            continues: true,
            ..Outcomes::default()
        };
        for rule in &chain.rules {
            self.reached.push(rule);
            let one = self.rule(rule);
            all.accepts |= one.accepts;
            all.drops |= one.drops;
            all.returns |= one.returns;
            all.is_opaque |= one.is_opaque;
            all.doubt = all.doubt.or(one.doubt);
            all.continues = one.continues;
            if !all.continues {
                break;
            }
        }
        all.returns |= std::mem::take(&mut all.continues);
        self.visited.insert(name, all);
        all
    }

    /// What a rule does with the packet if its conditions are met.
    pub(super) fn effect(&mut self, rule: &'a Rule) -> Outcomes<'a> {
        let mut outcomes = Outcomes::default();
        match &rule.verdict {
            None => outcomes.continues = true,
            Some(Verdict::Accept) => outcomes.accepts = true,
            Some(Verdict::Drop) => outcomes.drops = true,
            Some(Verdict::Return) => outcomes.returns = true,
            Some(Verdict::Goto(next)) => outcomes = self.chain(next),
            Some(Verdict::Jump(next)) => {
                outcomes = self.chain(next);
                outcomes.continues = std::mem::take(&mut outcomes.returns);
            }
        }
        outcomes
    }

    fn rule(&mut self, rule: &'a Rule) -> Outcomes<'a> {
        let applies = self.packet.matches(rule);
        let mut outcomes = if applies == Answer::No {
            Outcomes::default()
        } else {
            self.effect(rule)
        };
        outcomes.continues |= applies != Answer::Yes;
        outcomes.is_opaque |= rule.is_opaque && applies != Answer::No;
        let decides = outcomes.accepts || outcomes.drops || outcomes.returns;
        if outcomes.is_opaque || applies == Answer::Unknown && decides {
            outcomes.doubt.get_or_insert(&rule.position);
        }
        outcomes
    }

    /// The rule that the packet never gets past, in a chain or in those that it jumps to. Rules that
    /// only log belong to the rule after them. `None` if the packet can reach the end of the chain.
    pub(super) fn final_rule(&mut self, name: &str) -> Option<&'a Position> {
        let rules = &self.ruleset.chains.get(name)?.rules;
        let index = rules.iter().position(|rule| !self.rule(rule).continues)?;
        if let Some(Verdict::Jump(next) | Verdict::Goto(next)) = &rules[index].verdict
            && !self.chain(next).returns
            && !self.chain(next).is_opaque
        {
            return self.final_rule(next);
        }
        let logging = rules[..index]
            .iter()
            .rev()
            .take_while(|rule| rule.verdict.is_none());
        Some(&rules[index - logging.count()].position)
    }

    /// Splits the rules of a chain before the first one that may keep the packet out.
    pub(super) fn split_rules(&mut self, chain: &'a Chain) -> (&'a [Rule], &'a [Rule]) {
        let harmless = chain.rules.iter().take_while(|rule| {
            let outcomes = self.rule(rule);
            !outcomes.drops && !outcomes.returns
        });
        chain.rules.split_at(harmless.count())
    }

    /// After how many rules of a chain a new one admits the packet, and leaves blocklists in force.
    pub(super) fn rules_to_keep_ahead(&mut self, chain: &'a Chain) -> usize {
        let (harmless, rest) = self.split_rules(chain);
        let drops_sources = |rule: &Rule| {
            let mut fields = rule.conditions.iter().map(|condition| condition.field);
            rule.verdict == Some(Verdict::Drop) && fields.any(|field| field == Field::Source)
        };
        let is_blocklist = |rule: &&Rule| match &rule.verdict {
            Some(Verdict::Jump(name)) => {
                let next = self.ruleset.chains.get(name);
                next.is_some_and(|next| next.rules.iter().any(drops_sources))
            }
            _ => drops_sources(rule),
        };
        let last_blocklist = harmless.iter().rfind(is_blocklist);
        // All elements of a verdict map have the same number.
        let limit = rest
            .first()
            .map_or(usize::MAX, |rule| rule.position.number - 1);
        last_blocklist
            .map_or(0, |rule| rule.position.number)
            .min(limit)
    }
}
