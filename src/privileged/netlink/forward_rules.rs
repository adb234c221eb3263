//! Reads the rules that accept packets in the forward chains of the host's firewall. The numbers are
//! those of the kernel's `linux/netfilter/nf_tables.h`, `xt_conntrack.h` and `xt_tcpudp.h`.

use std::io;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::chains::{Chain, MAX_RULES, find_string_attribute, read_base_chains};
use super::nf_tables::{FORWARD, PREROUTING};
use super::uapi::*;
use super::{attribute_payloads, find_u32_attribute};

/// Limits for the search through a firewall's chains, because Kubernetes has tens of thousands of
/// rules. Rules beyond them are assumed to possibly accept any packet.
const MAX_VISITED_CHAINS: usize = 60;
const MAX_FOUND_RULES: usize = 400;

const NFTA_MATCH_INFO: u16 = 3;

/// The bits of nftables' `ct state` (established, new), and those of `ct status` for SNAT and DNAT.
pub(crate) const ESTABLISHED: u32 = 1 << 1;
pub(crate) const NEW: u32 = 1 << 3;
pub(crate) const TRANSLATED: u32 = 1 << 4 | 1 << 5;

/// A forward chain that drops all packets that no rule accepts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DroppingChain {
    /// Family, table and chain, as `nft` takes them.
    pub name: String,
    /// The table's address family: the kernel's number for `inet`, `ip` or `ip6`.
    pub(crate) family: u8,
    /// For each rule that accepts packets: the conditions of the jumps that lead to it, followed by
    /// its own.
    pub(crate) accepting: Vec<Vec<Condition>>,
}

/// One condition of a firewall rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Condition {
    /// The first bytes of a field, after applying `mask`, lie between `first` and `last`. With
    /// `is_negated` they lie outside.
    Range {
        field: Field,
        /// The bits to compare. An empty mask means all bits.
        mask: Vec<u8>,
        first: Vec<u8>,
        last: Vec<u8>,
        is_negated: bool,
    },
    Unknown,
}

/// A property of a packet, with the bytes that the kernel compares.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Field {
    InputName,
    OutputName,
    InputIndex,
    OutputIndex,
    Family,
    Protocol,
    /// The bytes of the IP header from this offset on.
    Header(u32),
    DestinationPort,
    State,
    Status,
}

/// What a rule does with the packets that meet its conditions.
#[derive(Debug, PartialEq, Eq)]
enum Action {
    Continue,
    Accept,
    Dnat,
    Drop,
    Return,
    Jump(String),
}

/// The forward chains of other programs that drop by their policy, or by a rule without conditions.
pub(crate) fn dropping_forward_chains() -> io::Result<Vec<DroppingChain>> {
    let mut dropping = Vec::new();
    for chain in read_base_chains("filter")? {
        if chain.hook != FORWARD || chain.table.starts_with("chinthe") {
            continue;
        }
        let mut search = FirewallRuleSearch::new(&chain, Action::Accept);
        let last_action = search.collect_rules_from_chain(&chain.name, &[])?;
        if chain.drops_by_default || last_action == Action::Drop {
            let family = match i32::from(chain.family) {
                libc::NFPROTO_IPV4 => "ip",
                libc::NFPROTO_IPV6 => "ip6",
                _ => "inet",
            };
            dropping.push(DroppingChain {
                name: format!("{family} {} {}", chain.table, chain.name),

                family: chain.family,
                accepting: search.found,
            });
        }
    }
    Ok(dropping)
}

/// The destination ports that other programs redirect with DNAT, as Docker does for a published
/// port. Rules with a set of ports, and those of iptables-legacy, are not found.
pub fn ports_with_foreign_dnat() -> io::Result<Vec<RangeInclusive<u16>>> {
    let mut conditions = Vec::new();
    for chain in read_base_chains("nat")? {
        if chain.hook == PREROUTING && !chain.table.starts_with("chinthe") {
            let mut search = FirewallRuleSearch::new(&chain, Action::Dnat);
            search.collect_rules_from_chain(&chain.name, &[])?;
            conditions.extend(search.found.into_iter().flatten());
        }
    }
    let port = |bytes: Vec<u8>| Some(u16::from_be_bytes(bytes.try_into().ok()?));
    let ranges = conditions
        .into_iter()
        .filter_map(|condition| match condition {
            Condition::Range {
                field: Field::DestinationPort,
                first,
                last,
                is_negated: false,
                ..
            } => Some(port(first)?..=port(last)?),
            _ => None,
        });
    Ok(ranges.collect())
}

/// A search for the rules with one action, in a base chain and in the chains that it jumps to.
struct FirewallRuleSearch<'a> {
    wanted: Action,
    base: &'a Chain,
    visited_chains: usize,
    /// The conditions of each firewall rule found so far that has the wanted action.
    found: Vec<Vec<Condition>>,
}

impl<'a> FirewallRuleSearch<'a> {
    fn new(base: &'a Chain, wanted: Action) -> Self {
        Self {
            wanted,
            base,
            visited_chains: 0,
            found: Vec::new(),
        }
    }

    /// Collects the wanted rules of the chain `name` and of the chains that it jumps to. `outer`
    /// has the conditions of the jumps that lead here. Returns the action of an unconditional rule
    /// that ends the chain, if there is one.
    fn collect_rules_from_chain(&mut self, name: &str, outer: &[Condition]) -> io::Result<Action> {
        let unread = [outer, &[Condition::Unknown]].concat();
        if self.visited_chains >= MAX_VISITED_CHAINS || self.found.len() >= MAX_FOUND_RULES {
            self.found.push(unread);
            return Ok(Action::Continue);
        }
        self.visited_chains += 1;
        let rules = self.base.read_rules_in_same_table(name)?;
        for rule in &rules {
            let (conditions, action) = read_rule(rule);
            match action {
                _ if action == self.wanted => self.found.push([outer, &conditions].concat()),
                Action::Jump(next) => {
                    let last_action =
                        self.collect_rules_from_chain(&next, &[outer, &conditions].concat())?;
                    if conditions.is_empty() && last_action == Action::Drop {
                        return Ok(last_action);
                    }
                }
                Action::Drop | Action::Return if conditions.is_empty() => return Ok(action),
                _ => {}
            }
        }
        if rules.len() >= MAX_RULES {
            self.found.push(unread);
        }
        Ok(Action::Continue)
    }
}

/// Parses a rule into its conditions and its action. Registers are not tracked, because `nft` and
/// `iptables` always load a field, optionally mask it, and compare it before they load the next
/// one.
fn read_rule(rule: &[u8]) -> (Vec<Condition>, Action) {
    let lists = attribute_payloads(rule.get(4..).unwrap_or_default(), NFTA_RULE_EXPRESSIONS);
    let mut conditions = Vec::new();
    let mut action = Action::Continue;
    let mut field = None;
    let mut mask = Vec::new();
    let mut has_set_of_states = false;
    for expression in lists.flat_map(|list| attribute_payloads(list, NFTA_LIST_ELEM)) {
        let data = attribute_payloads(expression, NFTA_EXPR_DATA)
            .next()
            .unwrap_or_default();
        let name = find_string_attribute(expression, NFTA_EXPR_NAME).unwrap_or_default();
        match name.as_str() {
            "counter" | "log" => {}
            "meta" | "payload" | "ct" => {
                field = parse_loaded_field(&name, data);
                mask.clear();
            }
            "bitwise" => mask = constant_bytes(data, NFTA_BITWISE_MASK).unwrap_or_default(),
            "cmp" | "range" => {
                let condition = field.and_then(|field| read_comparison(&name, data, field, &mask));
                conditions.push(condition.unwrap_or(Condition::Unknown));
            }
            "lookup" => {
                has_set_of_states = field == Some(Field::State);
                conditions.push(Condition::Unknown);
                // A lookup into register 0 is a verdict map. Its elements are not read, so assume
                // that it may accept.
                if find_u32_attribute(data, NFTA_LOOKUP_DREG) == Some(0) {
                    action = Action::Accept;
                }
            }
            "match" => {
                conditions.extend(parse_iptables_match(data).unwrap_or(vec![Condition::Unknown]));
            }
            "immediate" => action = read_verdict(data).unwrap_or(action),
            "reject" => action = Action::Drop,
            "nat" => action = Action::Dnat,
            "target" => match find_string_attribute(data, NFTA_TARGET_NAME).as_deref() {
                Some("REJECT") => action = Action::Drop,
                Some("DNAT") => action = Action::Dnat,
                _ => {}
            },
            _ => {
                field = None;
                conditions.push(Condition::Unknown);
            }
        }
    }
    // The elements of sets are not read, so guess: a lone `ct state { … } accept` is the usual rule
    // for established connections. A chain that drops by default would not accept all new ones.
    if has_set_of_states && conditions.len() == 1 {
        conditions = vec![ct_state_condition(ESTABLISHED, true)];
    }
    (conditions, action)
}

fn parse_loaded_field(expression: &str, data: &[u8]) -> Option<Field> {
    Some(match expression {
        "meta" => match find_u32_attribute(data, NFTA_META_KEY)? as i32 {
            libc::NFT_META_IIF => Field::InputIndex,
            libc::NFT_META_OIF => Field::OutputIndex,
            libc::NFT_META_IIFNAME => Field::InputName,
            libc::NFT_META_OIFNAME => Field::OutputName,
            libc::NFT_META_NFPROTO => Field::Family,
            libc::NFT_META_L4PROTO => Field::Protocol,
            _ => return None,
        },
        "ct" => match find_u32_attribute(data, NFTA_CT_KEY)? as i32 {
            libc::NFT_CT_STATE => Field::State,
            libc::NFT_CT_STATUS => Field::Status,
            _ => return None,
        },
        _ => match (
            find_u32_attribute(data, NFTA_PAYLOAD_BASE)? as i32,
            find_u32_attribute(data, NFTA_PAYLOAD_OFFSET)?,
        ) {
            (libc::NFT_PAYLOAD_NETWORK_HEADER, offset) => Field::Header(offset),
            (libc::NFT_PAYLOAD_TRANSPORT_HEADER, 2) => Field::DestinationPort,
            _ => return None,
        },
    })
}

fn read_comparison(expression: &str, data: &[u8], field: Field, mask: &[u8]) -> Option<Condition> {
    let (first, last, is_negated) = if expression == "range" {
        let is_negated = find_u32_attribute(data, NFTA_RANGE_OP)? as i32 == libc::NFT_CMP_NEQ;
        (
            constant_bytes(data, NFTA_RANGE_FROM_DATA)?,
            constant_bytes(data, NFTA_RANGE_TO_DATA)?,
            is_negated,
        )
    } else {
        let bytes = constant_bytes(data, NFTA_CMP_DATA)?;
        let filled = |byte| vec![byte; bytes.len()];
        match find_u32_attribute(data, NFTA_CMP_OP)? as i32 {
            libc::NFT_CMP_EQ => (bytes.clone(), bytes, false),
            libc::NFT_CMP_NEQ => (bytes.clone(), bytes, true),
            libc::NFT_CMP_LTE => (filled(0), bytes, false),
            libc::NFT_CMP_GTE => (bytes.clone(), filled(u8::MAX), false),
            _ => return None,
        }
    };
    Some(Condition::Range {
        field,
        mask: mask.into(),
        first,
        last,
        is_negated,
    })
}

/// The conditions of an iptables match extension: `comment`, `conntrack` or `tcp`. `None` for one
/// that can't be evaluated.
fn parse_iptables_match(data: &[u8]) -> Option<Vec<Condition>> {
    let info = attribute_payloads(data, NFTA_MATCH_INFO).next()?;
    let word = |offset: usize| Some(u16::from_ne_bytes(*info.get(offset..)?.first_chunk()?));
    match find_string_attribute(data, NFTA_TARGET_NAME)?.as_str() {
        "comment" => Some(Vec::new()),
        // The offsets are those of `struct xt_conntrack_mtinfo3`.
        "conntrack" => {
            const MATCHES_STATE: u16 = 1;
            const IS_CALLED_STATE: u16 = 1 << 13;
            const DNAT: u16 = 1 << 7;
            let (flags, negated, states) = (word(146)?, word(148)?, word(150)?);
            if flags & !IS_CALLED_STATE != MATCHES_STATE {
                return None;
            }
            let states = if states & DNAT == 0 {
                states.into()
            } else {
                u32::MAX
            };
            Some(vec![ct_state_condition(
                states,
                negated & MATCHES_STATE == 0,
            )])
        }
        // A `struct xt_tcp` that tests only the destination port: it allows all source ports, and
        // has no options, flags or negations.
        "tcp" if (word(0)?, word(2)?, word(8)?, word(10)?) == (0, u16::MAX, 0, 0) => {
            Some(vec![Condition::Range {
                field: Field::DestinationPort,
                mask: Vec::new(),
                first: word(4)?.to_be_bytes().into(),
                last: word(6)?.to_be_bytes().into(),
                is_negated: false,
            }])
        }
        _ => None,
    }
}

/// The condition that the connection has one of these conntrack `states`, or with `has_one` false,
/// none of them.
fn ct_state_condition(states: u32, has_one: bool) -> Condition {
    Condition::Range {
        field: Field::State,
        mask: states.to_ne_bytes().into(),
        first: vec![0; 4],
        last: vec![0; 4],
        is_negated: has_one,
    }
}

fn read_verdict(data: &[u8]) -> Option<Action> {
    let value = attribute_payloads(data, NFTA_IMMEDIATE_DATA).next()?;
    let verdict = attribute_payloads(value, NFTA_DATA_VERDICT).next()?;
    Some(
        match find_u32_attribute(verdict, NFTA_VERDICT_CODE)? as i32 {
            libc::NF_ACCEPT => Action::Accept,
            libc::NF_DROP => Action::Drop,
            libc::NFT_RETURN => Action::Return,
            libc::NFT_JUMP | libc::NFT_GOTO => {
                Action::Jump(find_string_attribute(verdict, NFTA_VERDICT_CHAIN)?)
            }
            _ => Action::Continue,
        },
    )
}

/// The bytes of the constant in the attribute `kind` of an expression.
fn constant_bytes(data: &[u8], kind: u16) -> Option<Vec<u8>> {
    let constant = attribute_payloads(data, kind).next()?;
    Some(attribute_payloads(constant, NFTA_DATA_VALUE).next()?.into())
}

/// Whether a rule drops or rejects packets.
pub(super) fn is_dropping_rule(rule: &[u8]) -> bool {
    read_rule(rule).1 == Action::Drop
}
