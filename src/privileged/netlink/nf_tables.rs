//! The firewall `nf_tables`: changes as bytes, elements of sets, and the socket for the kernel's
//! events.
//!
//! nft(8) has to list all tables, and to read its own listing. So each rule has to be one that its
//! language can express, in version 1.0.6: what a map returns is never the key of another search,
//! and a set's key has the type of the expression that searches it.
//!
//! Each table and each chain has a comment that says why it is there, and so has each surprising
//! rule. Kernels before 5.10 keep only those of rules. `tests/e2e/network/rulesets` has the
//! resulting nft text.
//!
//! The constants have the names and values of the kernel's `linux/netfilter/nf_tables.h`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::net::netlink::NETFILTER;
use strum::VariantArray;

use super::attributes::{
    Attributes, NETFILTER_HEADER, attribute_payloads, encode_netfilter_message,
};
use super::rule::{ANONYMOUS_MAP, AnonymousMap, NftRule, data_value_attribute, jump_to};
use super::uapi::*;
use super::{
    IpVersion, NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, messages, octets, open_socket,
    read_events,
};

/// The upper byte of the type of each `nf_tables` message.
const NFNL_SUBSYS_NFTABLES: u16 = 10;
const NFNL_MSG_BATCH_BEGIN: u16 = 16;
const NFNL_MSG_BATCH_END: u16 = 17;
/// The multicast group with the events of all changes of `nf_tables`, as a bit mask.
const NFNLGRP_NFTABLES: u32 = 1 << 6;
const NFT_MSG_GETTABLE: u16 = 1;
const NFT_MSG_GETCHAIN: u16 = 4;
const NFT_MSG_GETRULE: u16 = 7;
const NFT_MSG_GETSETELEM: u16 = 13;
/// The type of the event that ends each nftables transaction. All other events are about one table.
const NFT_MSG_NEWGEN: u16 = 15;
/// The table flag `owner`: only the socket that has added the table can change it, and the table is
/// removed when that socket closes.
const NFT_TABLE_F_OWNER: u32 = 0x2;
/// The flags of an anonymous constant set, which is a part of one rule and never changes.
const NFT_SET_ANONYMOUS_CONSTANT: u32 = 0x3;
/// The flag of a set that is a map: its elements have a value.
const NFT_SET_MAP: u32 = 0x8;
/// The flag of a set whose elements expire.
const NFT_SET_TIMEOUT: u32 = 0x10;
/// The flag of a set to which rules add elements.
const NFT_SET_EVAL: u32 = 0x20;

/// The numbers that nft(8) uses for the types of elements. It needs them to show the sets.
const TYPE_INTEGER: u32 = 4;
pub(crate) const TYPE_IPV4: u32 = 7;
pub(crate) const TYPE_IPV6: u32 = 8;
pub(crate) const TYPE_MAC: u32 = 9;
pub(crate) const TYPE_PROTOCOL: u32 = 12;
pub(crate) const TYPE_PORT: u32 = 13;
pub(crate) const TYPE_MARK: u32 = 19;
pub(crate) const TYPE_INTERFACE_NAME: u32 = 41;
/// The numbers that nft(8) uses for byte orders.
const HOST_ORDER: u32 = 1;
const NETWORK_ORDER: u32 = 2;
/// The type and the length of a map's values that are verdicts.
pub(crate) const VERDICTS: (u32, u32) = (0xffff_ff00, 16);

/// The netfilter hook for incoming IP packets before the route lookup.
pub(crate) const PREROUTING: u32 = 0;
/// The netfilter hook for IP packets to this machine.
pub(crate) const INPUT: u32 = 1;
pub(crate) const FORWARD: u32 = 2;
/// The netfilter hook for IP packets from this machine.
pub(crate) const OUTPUT: u32 = 3;
/// The netfilter hook for outgoing IP packets after the route lookup.
pub(crate) const POSTROUTING: u32 = 4;
/// The netfilter hook for ARP packets to this machine.
pub(super) const ARP_INPUT: u32 = 0;
/// The hooks of the family `netdev`.
pub(crate) const INGRESS: u32 = 0;
pub(crate) const EGRESS: u32 = 1;

const SPARE_COMMENT: &str = "a second copy of chinthe's rules, which outlasts 'nft flush ruleset'";

/// The maximum number of set elements in one netlink message, because the attribute that contains
/// them is limited to 64 KiB.
const MAX_ELEMENTS: usize = 500;

/// The address family of an nftables table, which decides what packets it sees. The values are the
/// kernel's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub(crate) enum Family {
    /// IPv4 and IPv6, on their way through the machine.
    Inet = 1,
    Ipv4 = 2,
    Ipv6 = 10,
    /// ARP from and to this machine.
    Arp = 3,
    /// All packets of some network interfaces.
    Netdev = 5,
}

impl Family {
    const fn header(self) -> [u8; NETFILTER_HEADER] {
        [self as u8, 0, 0, 0]
    }
}

/// The name of an nftables table of this daemon. Tables of different address families can have the
/// same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TableName {
    text: String,
    is_spare: bool,
}

impl TableName {
    pub(crate) fn new(text: &str) -> Self {
        Self {
            text: text.to_owned(),
            is_spare: false,
        }
    }

    /// The table name of the daemon with this instance number: `chinthe`, `chinthe2`, and so on.
    pub(crate) fn of_instance(instance: u8) -> Self {
        if instance <= 1 {
            Self::new("chinthe")
        } else {
            Self::new(&format!("chinthe{instance}"))
        }
    }

    /// The name of the *spare table*, which does the work of this one after `nft flush ruleset`,
    /// until it is installed again.
    ///
    /// An ordinary table outlives its process, but not a flush. A spare table has the flag `owner`
    /// (Linux 5.12), so it outlives a flush, but not its socket.
    ///
    /// The kernel refuses a whole firewall file that names a table with an owner, and operators
    /// save `nft list ruleset` as such a file. So the name ends with a space, which nft(8) prints
    /// but does not read. The saved copy is another table then. Its owner is nft(8), so it ends at
    /// once.
    pub(crate) fn spare_table_name(&self) -> Self {
        Self {
            text: format!("{}_spare ", self.text),
            is_spare: true,
        }
    }

    /// The four bytes that identify this nftables table in the packets which the process sends to
    /// update the table's sets: the FNV-1a hash of family and name.
    pub(crate) fn hash_of_family_and_name(&self, family: Family) -> [u8; 4] {
        let bytes = std::iter::once(family as u8).chain(self.text.bytes());
        let step = |hash: u32, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
        bytes.fold(0x811c_9dc5, step).to_be_bytes()
    }

    /// This table name with `_` and `suffix` appended, for another nftables table of the same
    /// daemon.
    pub(crate) fn with_suffix(&self, suffix: &str) -> Self {
        Self::new(&format!("{}_{suffix}", self.text))
    }
}

/// The type of the keys of an anonymous nftables map, which is a part of one rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MapKeyType {
    /// The map's key is a 32-bit number in the host's byte order.
    Number,
    /// The map's key is this many raw bytes of a packet.
    Bytes(u32),
    /// The map's key is an address from the IP header, given by its nftables type and its length.
    Address(u32, u32),
}

/// The type of an `nf_tables` message that changes something. The values are the kernel's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Add a table. An existing one stays as it is.
    AddTable = 0,
    /// Remove a table with all its content.
    RemoveTable = 2,
    AddChain = 3,
    /// Add a rule at the end of its chain.
    AddRule = 6,
    /// Remove the rules of all chains.
    RemoveRules = 8,
    AddSet = 9,
    /// Add elements to a set. Existing ones stay as they are.
    AddElements = 12,
    RemoveElements = 14,
}

impl Operation {
    const fn flags(self) -> u16 {
        match self {
            Self::AddRule => NLM_F_CREATE | NLM_F_APPEND,
            Self::RemoveTable | Self::RemoveRules | Self::RemoveElements => 0,
            _ => NLM_F_CREATE,
        }
    }
}

/// An nftables transaction: changes of one table that the kernel makes together or not at all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NftBatch {
    pub(super) family: Family,
    pub(super) table: TableName,
    changes: Vec<(Operation, Attributes)>,
    /// How many sets the batch has added so far. It gives each new set its id.
    sets: u32,
    /// Rules that the [keeper](super::keeper) adds afterwards, and that old kernels may refuse.
    pub(crate) optional: Vec<NftBatch>,
    /// How long the table's rules apply without a renewal; `None` if they never expire.
    pub(super) lifetime: Option<Duration>,
    /// The rules that are put first into each base chain that is added to this batch from now on.
    pub(crate) first_rules: Vec<NftRule>,
}

impl NftBatch {
    pub(crate) fn new(family: Family, table: &TableName) -> Self {
        Self {
            family,
            table: table.clone(),
            changes: Vec::new(),
            sets: 0,
            optional: Vec::new(),
            lifetime: None,
            first_rules: Vec::new(),
        }
    }

    /// A batch that removes an nftables table, whether it exists or not.
    pub(crate) fn removal(family: Family, table: &TableName) -> Self {
        let mut batch = Self::new(family, table);
        batch.add(Operation::AddTable, &Attributes::new());
        batch.add(Operation::RemoveTable, &Attributes::new());
        batch
    }

    /// Begins a batch that replaces an nftables table by an empty one, to which the caller adds
    /// chains and sets.
    pub(crate) fn replacement(family: Family, table: &TableName, comment: &str) -> Self {
        Self::rewrite_of_rules(family, table, comment).preceded_by_table_removal()
    }

    /// Begins a batch that removes the table's rules, but keeps its chains and sets for new rules.
    /// A packet then passes either the old rules or the new ones. During a
    /// [`replacement`](Self::replacement) it can miss both.
    pub(crate) fn rewrite_of_rules(family: Family, table: &TableName, comment: &str) -> Self {
        let mut batch = Self::new(family, table);
        // Always send the table's flags, even if they are 0, to clear a `dormant` flag that another
        // program may have set.
        let (flags, comment) = if table.is_spare {
            (NFT_TABLE_F_OWNER, SPARE_COMMENT)
        } else {
            (0, comment)
        };
        let flags = Attributes::new().number(NFTA_TABLE_FLAGS, flags);
        batch.add(
            Operation::AddTable,
            &flags.bytes(NFTA_TABLE_USERDATA, &encode_comment(comment)),
        );
        batch.add(Operation::RemoveRules, &Attributes::new());
        batch
    }

    /// Puts the removal of the table before this batch's changes, which turns a
    /// [`rewrite_of_rules`](Self::rewrite_of_rules) into a replacement of the whole table. The
    /// kernel refuses to rewrite a table with other chains or sets of the same names, which another
    /// version may have left.
    pub(crate) fn preceded_by_table_removal(self) -> Self {
        let mut batch = Self::removal(self.family, &self.table);
        batch.changes.extend(self.changes);
        batch
    }

    pub(super) fn is_removal(&self) -> bool {
        matches!(self.changes.last(), Some((Operation::RemoveTable, _)))
    }

    /// Whether both batches differ at most in the elements of named sets.
    pub(super) fn has_same_rules_as(&self, other: &Self) -> bool {
        let [own, other] = [self, other].map(|batch| {
            batch
                .changes
                .iter()
                .filter(|change| !changes_elements(change))
        });
        own.eq(other)
    }

    /// A batch with only those changes of this one that add or remove elements of named sets.
    /// `None` if there are none.
    pub(super) fn set_element_changes(&self) -> Option<Self> {
        let mut batch = Self::new(self.family, &self.table);
        batch.changes.extend(
            self.changes
                .iter()
                .filter(|change| changes_elements(change))
                .cloned(),
        );
        (!batch.changes.is_empty()).then_some(batch)
    }

    /// Whether the batch writes all rules of its table.
    pub(super) fn writes_all_rules(&self) -> bool {
        self.changes
            .iter()
            .any(|(operation, _)| *operation == Operation::RemoveRules)
    }

    /// The keys of the named sets that a batch for a whole table fills.
    pub(super) fn keys_by_set(&self) -> BTreeMap<&str, BTreeSet<&[u8]>> {
        let mut sets = BTreeMap::<_, BTreeSet<_>>::new();
        for (_, change) in self
            .changes
            .iter()
            .filter(|change| changes_elements(change))
        {
            let names = attribute_payloads(change.as_bytes(), NFTA_SET_ELEM_LIST_SET);
            for name in names.flat_map(str::from_utf8) {
                let keys = sets.entry(name.trim_end_matches('\0')).or_default();
                keys.extend(parse_set_elements(change.as_bytes()).filter_map(element_key));
            }
        }
        sets
    }

    /// Appends an nftables message to the batch. The table's name is put before `attributes`.
    pub(crate) fn add(&mut self, operation: Operation, attributes: &Attributes) {
        self.sets += u32::from(operation == Operation::AddSet);
        self.changes.push((
            operation,
            Attributes::new()
                .name(NFTA_TABLE_NAME, &self.table.text)
                .append(attributes),
        ));
    }

    /// Adds a regular chain, which is reached only by jumps from other chains.
    pub(crate) fn add_chain(&mut self, name: &str, comment: &str) {
        self.add(Operation::AddChain, &chain_attributes(name, comment));
    }

    /// Adds a base chain, which the kernel calls at `hook`. `kind` is `filter` or `nat`.
    pub(crate) fn add_base_chain(
        &mut self,
        name: &str,
        kind: &str,
        hook: &Attributes,
        comment: &str,
    ) {
        let chain = chain_attributes(name, comment)
            .nested(NFTA_CHAIN_HOOK, hook)
            .name(NFTA_CHAIN_TYPE, kind);
        self.add(Operation::AddChain, &chain);
        self.add_rules(name, &self.first_rules.clone());
    }

    /// Adds a base chain of the kind `filter`.
    pub(crate) fn add_filter_chain(&mut self, name: &str, hook: u32, priority: i32, comment: &str) {
        self.add_base_chain(name, "filter", &self.hook(hook, priority), comment);
    }

    /// The hook attributes for a base chain. A spare table's chains run after those of the main
    /// table, because it is updated later, so its rules can be outdated for a moment.
    pub(crate) fn hook(&self, hook: u32, priority: i32) -> Attributes {
        let priority = priority + i32::from(self.table.is_spare);
        Attributes::new()
            .number(NFTA_HOOK_HOOKNUM, hook)
            .number(NFTA_HOOK_PRIORITY, priority.cast_unsigned())
    }

    /// Adds a set, or a map if its elements have a value. Key and value are given by type and
    /// length. An existing one is emptied.
    pub(crate) fn add_set(&mut self, name: &str, key: (u32, u32), value: Option<(u32, u32)>) {
        let set = set_definition_attributes(name, 0, key, value)
            .number(NFTA_SET_ID, self.next_set_number());
        self.add(Operation::AddSet, &set);
        self.empty_set(name);
    }

    /// Removes all elements of a set.
    pub(crate) fn empty_set(&mut self, name: &str) {
        self.add(Operation::RemoveElements, &set_name_attribute(name));
    }

    /// Adds a set that rules fill with elements that expire. An existing one keeps its elements.
    /// Without a `size`, rules can add 65,535 elements.
    pub(crate) fn add_dynamic_set(&mut self, name: &str, key: (u32, u32), size: Option<u32>) {
        let size = Attributes::new().number(NFTA_SET_DESC_SIZE, size.unwrap_or(0));
        let set = set_definition_attributes(name, NFT_SET_TIMEOUT | NFT_SET_EVAL, key, None)
            .nested(NFTA_SET_DESC, &size);
        self.add(
            Operation::AddSet,
            &set.number(NFTA_SET_ID, self.next_set_number()),
        );
    }

    /// Adds a set whose elements don't expire. If the set exists, its elements are replaced.
    pub(crate) fn add_non_expiring_set(
        &mut self,
        name: &str,
        key: (u32, u32),
        elements: impl Iterator<Item = Attributes>,
    ) {
        self.add_set(name, key, None);
        self.add_elements(name, elements);
    }

    /// Adds elements that expire to an existing set.
    pub(crate) fn add_expiring_elements(
        &mut self,
        name: &str,
        elements: impl Iterator<Item = Attributes>,
        lifetime: Duration,
    ) {
        self.add_elements(
            name,
            elements.map(|element| element.duration(NFTA_SET_ELEM_TIMEOUT, lifetime)),
        );
    }

    /// An id for a new set that is unique within the request. It includes the family, because one
    /// request can have a table of each family.
    fn next_set_number(&self) -> u32 {
        (self.family as u32) << 24 | self.sets
    }

    /// Adds an anonymous nftables map with these elements, for use in the next rule. `value` is the
    /// type and the length of the map's values.
    pub(crate) fn add_anonymous_map(
        &mut self,
        key: MapKeyType,
        value: (u32, u32),
        elements: &[Attributes],
    ) -> AnonymousMap {
        let (kind, length, byte_order) = match key {
            MapKeyType::Number => (TYPE_INTEGER, 4, HOST_ORDER),
            MapKeyType::Bytes(length) => (TYPE_INTEGER, length, NETWORK_ORDER),
            MapKeyType::Address(kind, length) => (kind, length, NETWORK_ORDER),
        };
        // User data for nft(8), each item with its type and length: the byte order of the key, and
        // that of the value if it is a number.
        let mut note = [&[0, 4][..], &byte_order.to_ne_bytes()].concat();
        if value.0 == TYPE_INTEGER {
            note.extend([&[1, 4][..], &HOST_ORDER.to_ne_bytes()].concat());
        }
        let number = self.next_set_number();
        let size = Attributes::new().number(NFTA_SET_DESC_SIZE, elements.len() as u32);
        let map = set_definition_attributes(
            ANONYMOUS_MAP,
            NFT_SET_ANONYMOUS_CONSTANT,
            (kind, length),
            Some(value),
        );
        let map = map
            .nested(NFTA_SET_DESC, &size)
            .number(NFTA_SET_ID, number)
            .bytes(NFTA_SET_USERDATA, &note);
        self.add(Operation::AddSet, &map);

        self.change_elements(
            Operation::AddElements,
            &set_name_attribute(ANONYMOUS_MAP).number(NFTA_SET_ELEM_LIST_SET_ID, number),
            elements,
        );
        AnonymousMap(number)
    }

    /// Adds a map from addresses to interface indexes, for the next rule. With a constant index in
    /// the rule instead, nft(8) would list the interface's name, and could not load that listing
    /// before the interface exists.
    pub(crate) fn add_interface_map(
        &mut self,
        version: IpVersion,
        interfaces: impl Iterator<Item = (IpAddr, u32)>,
    ) -> AnonymousMap {
        let elements: Vec<_> = interfaces
            .map(|(address, index)| map_element(&octets(address), &index.to_ne_bytes()))
            .collect();
        let (kind, length) = version.address;
        self.add_anonymous_map(
            MapKeyType::Address(kind, length),
            (TYPE_INTEGER, 4),
            &elements,
        )
    }

    /// Adds elements to a set. Existing ones stay as they are.
    pub(crate) fn add_elements(
        &mut self,
        set: &str,
        elements: impl IntoIterator<Item = Attributes>,
    ) {
        self.change_elements(
            Operation::AddElements,
            &set_name_attribute(set),
            &Vec::from_iter(elements),
        );
    }

    /// Removes elements from a set. The kernel refuses that if one of them is missing.
    pub(crate) fn remove_elements(&mut self, set: &str, elements: &[Attributes]) {
        self.change_elements(
            Operation::RemoveElements,
            &set_name_attribute(set),
            elements,
        );
    }

    fn change_elements(&mut self, operation: Operation, set: &Attributes, elements: &[Attributes]) {
        for elements in elements.chunks(MAX_ELEMENTS) {
            let elements = elements.iter().fold(Attributes::new(), |all, element| {
                all.nested(NFTA_LIST_ELEM, element)
            });
            self.add(
                operation,
                &set.clone().nested(NFTA_SET_ELEM_LIST_ELEMENTS, &elements),
            );
        }
    }

    /// Adds a rule at the end of a chain.
    pub(crate) fn add_rule(&mut self, chain: &str, rule: &NftRule) {
        let mut added = Attributes::new()
            .name(NFTA_RULE_CHAIN, chain)
            .nested(NFTA_RULE_EXPRESSIONS, &rule.expressions);
        if let Some(comment) = rule.comment {
            added = added.bytes(NFTA_RULE_USERDATA, &encode_comment(comment));
        }
        self.add(Operation::AddRule, &added);
    }

    /// Adds rules at the end of a chain.
    pub(crate) fn add_rules(&mut self, chain: &str, rules: &[NftRule]) {
        for rule in rules {
            self.add_rule(chain, rule);
        }
    }

    /// Encodes the batch as one netlink request.
    pub(crate) fn encode(&self) -> Vec<u8> {
        encode_as_one_transaction(std::slice::from_ref(self))
    }
}

/// Whether a change is about the elements of a named set. Those of an anonymous map are a part of
/// its rule.
fn changes_elements((operation, change): &(Operation, Attributes)) -> bool {
    let mut anonymous = attribute_payloads(change.as_bytes(), NFTA_SET_ELEM_LIST_SET_ID);
    matches!(
        operation,
        Operation::AddElements | Operation::RemoveElements
    ) && anonymous.next().is_none()
}

/// Encodes the names of the interfaces to which a `netdev` base chain is attached.
pub(crate) fn hook_device_list<'a>(names: impl IntoIterator<Item = &'a String>) -> Attributes {
    names.into_iter().fold(Attributes::new(), |all, name| {
        all.name(NFTA_DEVICE_NAME, name)
    })
}

/// The description of a set, or of a map if its elements have a value. Key and value are given by
/// type and length.
fn set_definition_attributes(
    name: &str,
    flags: u32,
    key: (u32, u32),
    value: Option<(u32, u32)>,
) -> Attributes {
    let set = Attributes::from_numbers(&[(NFTA_SET_KEY_TYPE, key.0), (NFTA_SET_KEY_LEN, key.1)])
        .name(NFTA_SET_NAME, name);
    let Some((kind, length)) = value else {
        return set.number(NFTA_SET_FLAGS, flags);
    };
    set.number(NFTA_SET_FLAGS, flags | NFT_SET_MAP)
        .number(NFTA_SET_DATA_TYPE, kind)
        .number(NFTA_SET_DATA_LEN, length)
}

/// The attribute that names the set in a request that changes or dumps its elements.
fn set_name_attribute(name: &str) -> Attributes {
    Attributes::new().name(NFTA_SET_ELEM_LIST_SET, name)
}

fn chain_attributes(name: &str, comment: &str) -> Attributes {
    Attributes::new()
        .name(NFTA_CHAIN_NAME, name)
        .bytes(NFTA_CHAIN_USERDATA, &encode_comment(comment))
}

/// A comment as nft(8) stores it: the kind 0, the length, and the text with a final zero.
fn encode_comment(comment: &str) -> Vec<u8> {
    [&[0, comment.len() as u8 + 1], comment.as_bytes(), &[0]].concat()
}

/// Batches of different families as one request, which the kernel carries out completely or not at
/// all. That is faster than several requests. The kernel acknowledges only the last change.
pub(crate) fn encode_as_one_transaction(batches: &[NftBatch]) -> Vec<u8> {
    let border = |kind, sequence| {
        encode_netfilter_message(
            kind,
            0,
            sequence,
            [0, 0, 0, NFNL_SUBSYS_NFTABLES as u8],
            &Attributes::new(),
        )
    };
    let count: usize = batches.iter().map(|batch| batch.changes.len()).sum();
    let changes = batches
        .iter()
        .flat_map(|batch| batch.changes.iter().map(|change| (batch.family, change)));
    let mut bytes = border(NFNL_MSG_BATCH_BEGIN, 0);
    for (number, (family, (operation, attributes))) in (1..).zip(changes) {
        let acknowledge = if number == count { NLM_F_ACK } else { 0 };
        let kind = NFNL_SUBSYS_NFTABLES << 8 | *operation as u16;
        bytes.extend(encode_netfilter_message(
            kind,
            operation.flags() | acknowledge,
            number,
            family.header(),
            attributes,
        ));
    }
    bytes.extend(border(NFNL_MSG_BATCH_END, count + 1));
    bytes
}

/// Encodes an element of an nftables set with this key.
pub(crate) fn set_element(key: &[u8]) -> Attributes {
    Attributes::new().nested(NFTA_SET_ELEM_KEY, &data_value_attribute(key))
}

/// A set element for a number that expires after `lifetime`.
pub(crate) fn expiring_element(number: u32, lifetime: Duration) -> Attributes {
    // Use at least 1 ms: with a timeout of zero, the kernel would keep the element forever.
    set_element(&number.to_ne_bytes()).duration(
        NFTA_SET_ELEM_TIMEOUT,
        lifetime.max(Duration::from_millis(1)),
    )
}

/// Encodes an element of an nftables map, with its key and its value.
pub(crate) fn map_element(key: &[u8], data: &[u8]) -> Attributes {
    set_element(key).nested(NFTA_SET_ELEM_DATA, &data_value_attribute(data))
}

/// An element of a map of [`VERDICTS`] that jumps to a chain.
pub(crate) fn jump_map_element(key: &[u8], chain: &str) -> Attributes {
    set_element(key).nested(NFTA_SET_ELEM_DATA, &jump_to(chain))
}

/// A request for a dump of all elements of a set.
pub(crate) fn set_elements_dump_request(family: Family, table: &TableName, set: &str) -> Vec<u8> {
    encode_dump_request(
        NFT_MSG_GETSETELEM,
        family as u8,
        &set_name_attribute(set).name(NFTA_TABLE_NAME, &table.text),
    )
}

/// The requests for a table's own attributes, and for all its rules.
pub(super) fn table_and_rules_requests(family: Family, table: &TableName) -> [Vec<u8>; 2] {
    let name = Attributes::new().name(NFTA_TABLE_NAME, &table.text);
    let get_table = NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_GETTABLE;
    [
        encode_netfilter_message(get_table, NLM_F_ACK, 0, family.header(), &name),
        encode_dump_request(NFT_MSG_GETRULE, family as u8, &name),
    ]
}

/// A request for a dump of all chains of all tables.
pub(crate) fn chains_dump_request() -> Vec<u8> {
    encode_dump_request(NFT_MSG_GETCHAIN, 0, &Attributes::new())
}

/// A request for a dump of the rules of a chain. `family` is the kernel's number.
pub(crate) fn rules_dump_request(family: u8, table: &str, chain: &str) -> Vec<u8> {
    let chain = Attributes::new()
        .name(NFTA_TABLE_NAME, table)
        .name(NFTA_RULE_CHAIN, chain);
    encode_dump_request(NFT_MSG_GETRULE, family, &chain)
}

fn encode_dump_request(kind: u16, family: u8, what: &Attributes) -> Vec<u8> {
    encode_netfilter_message(
        NFNL_SUBSYS_NFTABLES << 8 | kind,
        NLM_F_DUMP,
        0,
        [family, 0, 0, 0],
        what,
    )
}

/// The keys in a part of the answer to [`set_elements_dump_request`].
pub(crate) fn parse_element_keys(reply: &[u8]) -> impl Iterator<Item = &[u8]> {
    parse_set_elements(reply.get(NETFILTER_HEADER..).unwrap_or_default()).filter_map(element_key)
}

/// The keys in a part of the answer to [`set_elements_dump_request`], each with the time until it
/// expires.
pub(super) fn parse_element_expirations(reply: &[u8]) -> impl Iterator<Item = (&[u8], Duration)> {
    parse_set_elements(reply.get(NETFILTER_HEADER..).unwrap_or_default()).filter_map(|element| {
        let expiration = attribute_payloads(element, NFTA_SET_ELEM_EXPIRATION).next()?;
        let milliseconds = u64::from_be_bytes(*expiration.first_chunk()?);
        Some((element_key(element)?, Duration::from_millis(milliseconds)))
    })
}

fn parse_set_elements(set: &[u8]) -> impl Iterator<Item = &[u8]> {
    attribute_payloads(set, NFTA_SET_ELEM_LIST_ELEMENTS)
        .flat_map(|list| attribute_payloads(list, NFTA_LIST_ELEM))
}

fn element_key(element: &[u8]) -> Option<&[u8]> {
    let key = attribute_payloads(element, NFTA_SET_ELEM_KEY).next()?;
    attribute_payloads(key, NFTA_DATA_VALUE).next()
}

/// Opens a netlink socket that receives an event for each change of the nftables ruleset.
pub(crate) fn open_nftables_event_socket() -> io::Result<OwnedFd> {
    open_socket(Some(NETFILTER), NFNLGRP_NFTABLES)
}

/// A table whose changes [`read_changes_by_others`] reports under `key`.
pub(crate) struct WatchedTable<'a, K> {
    pub(crate) key: K,
    pub(crate) family: Family,
    pub(crate) name: &'a TableName,
}

/// Reads all queued nftables events. Returns the keys of the `tables` that a socket other than
/// `own_port` has changed, and whether events were lost.
pub(crate) fn read_changes_by_others<K: Ord + Copy>(
    events: &OwnedFd,
    tables: &[WatchedTable<'_, K>],
    own_port: u32,
) -> (BTreeSet<K>, bool) {
    let mut changed = BTreeSet::new();
    let has_lost = read_events(events, |packet| {
        for WatchedTable { key, family, name } in tables {
            if families_changed_by_others(packet, name, &[own_port]).contains(family) {
                changed.insert(*key);
            }
        }
    });
    (changed, has_lost.unwrap_or(true))
}

/// The families in which a packet of events shows a change of `table` by a socket other than those
/// in `own_ports`.
fn families_changed_by_others(packet: &[u8], table: &TableName, own_ports: &[u32]) -> Vec<Family> {
    // The first attribute of each message is the table's name.
    let name = Attributes::new().name(NFTA_TABLE_NAME, &table.text);
    let changes = messages(packet).filter(|message| {
        message.kind != NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_NEWGEN
            && !own_ports.contains(&message.port)
            && message
                .body
                .get(NETFILTER_HEADER..)
                .is_some_and(|rest| rest.starts_with(name.as_bytes()))
    });
    let family = |body: &[u8]| {
        Family::VARIANTS
            .iter()
            .copied()
            .find(|family| body.first() == family.header().first())
    };
    changes.filter_map(|message| family(message.body)).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::netlink::from_kernel;

    #[test]
    fn only_the_last_change_of_a_batch_is_acknowledged() {
        let batch = NftBatch::removal(Family::Netdev, &TableName::new("t"));
        let mut acknowledged = Vec::new();
        let mut sequence = Vec::new();
        let mut rest = &*batch.encode();
        while let Some(length) = rest.first_chunk().map(|length| u32::from_ne_bytes(*length)) {
            let (message, after) = rest.split_at(length as usize);
            acknowledged.push(u16::from_ne_bytes([message[6], message[7]]) & NLM_F_ACK != 0);
            sequence.push(message[8]);
            rest = after;
        }
        assert_eq!(acknowledged, [false, false, true, false]);
        assert_eq!(sequence, [0, 1, 2, 3]);
    }

    #[test]
    fn the_keys_of_all_elements_are_read() {
        let element = |key: u32| {
            let key = Attributes::new().nested(1, &Attributes::new().number(1, key));
            key.duration(4, Duration::from_secs(5))
        };
        let elements = Attributes::new()
            .nested(1, &element(7))
            .nested(1, &element(8));
        let set = Attributes::new()
            .name(1, "t")
            .name(2, "s")
            .nested(3, &elements);
        let reply = [&Family::Netdev.header(), set.as_bytes()].concat();
        assert_eq!(
            parse_element_keys(&reply).collect::<Vec<_>>(),
            [[0, 0, 0, 7], [0, 0, 0, 8]]
        );
    }

    #[test]
    fn only_changes_of_the_table_by_other_programs_count() {
        let body = |family: Family, table: &str| {
            [
                &family.header()[..],
                Attributes::new().name(1, table).as_bytes(),
            ]
            .concat()
        };
        let removed = NFNL_SUBSYS_NFTABLES << 8 | 8;
        let added = NFNL_SUBSYS_NFTABLES << 8 | 6;
        let ours = body(Family::Netdev, "chinthe");
        let changed = |kind, port, body: &[u8]| {
            families_changed_by_others(
                &from_kernel(kind, 0, port, body),
                &TableName::of_instance(1),
                &[4, 5],
            )
        };
        assert_eq!(changed(removed, 7, &ours), [Family::Netdev]);
        assert_eq!(
            changed(added, 7, &body(Family::Inet, "chinthe")),
            [Family::Inet]
        );
        assert_eq!(changed(removed, 5, &ours), [], "by the guard itself");
        assert_eq!(
            changed(removed, 7, &body(Family::Netdev, "chinthes")),
            [],
            "another table"
        );
    }

    proptest! {
        #[test]
        fn random_packets_are_read_without_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = parse_element_keys(&bytes).count();
            let _ = families_changed_by_others(&bytes, &TableName::of_instance(1), &[1]);
        }
    }
}
