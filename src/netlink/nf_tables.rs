//! The firewall `nf_tables`: changes as bytes, elements of sets, and the socket for the kernel's reports.
//!
//! The constants have the names and values of the kernel's `linux/netfilter/nf_tables.h`.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use rustix::io::Errno;
use rustix::net::netlink::NETFILTER;
use rustix::net::{RecvFlags, recv};

use super::attributes::{Attributes, NETFILTER_HEADER, attributes, message};
use super::rule::Rule;
use super::{MAX_PACKET, NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, messages, open_socket};

/// The upper byte of the type of each `nf_tables` message.
const NFNL_SUBSYS_NFTABLES: u16 = 10;
const NFNL_MSG_BATCH_BEGIN: u16 = 16;
const NFNL_MSG_BATCH_END: u16 = 17;
/// The multicast group that reports all changes of `nf_tables`, as a bit mask.
const NFNLGRP_NFTABLES: u32 = 1 << 6;
const NFT_MSG_GETCHAIN: u16 = 4;
const NFT_MSG_GETSETELEM: u16 = 13;
/// The elements of the set have a value.
const NFT_SET_MAP: u32 = 0x8;
/// The types that report the removal of a table, chain, rule, set or element.
const NFT_MSG_DEL: [u16; 5] = [2, 5, 8, 11, 14];

/// The number of elements per change. The attribute with all of them can have 64 KiB.
const MAX_ELEMENTS: usize = 1000;

/// The packets that a table sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Family {
    /// IPv4 and IPv6, on their way through the machine.
    Inet,
    /// Only IPv4.
    Ipv4,
    /// Only IPv6.
    Ipv6,
    /// ARP from and to this machine.
    Arp,
    /// All packets of some network interfaces.
    Netdev,
}

impl Family {
    const fn header(self) -> [u8; NETFILTER_HEADER] {
        let family = match self {
            Self::Inet => 1,
            Self::Ipv4 => 2,
            Self::Arp => 3,
            Self::Netdev => 5,
            Self::Ipv6 => 10,
        };
        [family, 0, 0, 0]
    }
}

/// One change of `nf_tables`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Add a table. An existing one stays as it is.
    AddTable,
    /// Remove a table with all its content.
    RemoveTable,
    AddChain,
    /// Add a rule at the end of its chain.
    AddRule,
    /// Remove the rules of all chains.
    RemoveRules,
    AddSet,
    /// Add elements to a set. Existing ones stay as they are.
    AddElements,
    RemoveElements,
    /// Add something that rules refer to by its name.
    AddObject,
    AddFlowtable,
}

impl Operation {
    const fn kind(self) -> u16 {
        match self {
            Self::AddTable => 0,
            Self::RemoveTable => 2,
            Self::AddChain => 3,
            Self::AddRule => 6,
            Self::RemoveRules => 8,
            Self::AddSet => 9,
            Self::AddElements => 12,
            Self::RemoveElements => 14,
            Self::AddObject => 18,
            Self::AddFlowtable => 22,
        }
    }

    const fn flags(self) -> u16 {
        match self {
            Self::AddTable
            | Self::AddChain
            | Self::AddSet
            | Self::AddElements
            | Self::AddObject
            | Self::AddFlowtable => NLM_F_CREATE,
            Self::AddRule => NLM_F_CREATE | NLM_F_APPEND,
            Self::RemoveTable | Self::RemoveRules | Self::RemoveElements => 0,
        }
    }
}

/// Changes of one table that the kernel makes together or not at all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Batch {
    family: Family,
    table: String,
    changes: Vec<(Operation, Attributes)>,
}

impl Batch {
    pub(crate) fn new(family: Family, table: &str) -> Self {
        Self { family, table: table.to_owned(), changes: Vec::new() }
    }

    /// Removes the table, whether it exists or not.
    pub(crate) fn removal(family: Family, table: &str) -> Self {
        let mut batch = Self::new(family, table);
        batch.add(Operation::AddTable, &Attributes::new());
        batch.add(Operation::RemoveTable, &Attributes::new());
        batch
    }

    /// Replaces the table by an empty one.
    pub(crate) fn replacement(family: Family, table: &str) -> Self {
        let mut batch = Self::removal(family, table);
        batch.add(Operation::AddTable, &Attributes::new());
        batch
    }

    /// Removes the table's rules, but keeps its chains and sets for new ones. A packet then passes the old rules or the new ones.
    /// During a [`replacement`](Self::replacement) it can miss both.
    pub(crate) fn rewrite(family: Family, table: &str) -> Self {
        let mut batch = Self::new(family, table);
        batch.add(Operation::AddTable, &Attributes::new());
        batch.add(Operation::RemoveRules, &Attributes::new());
        batch
    }

    /// Adds a change. Its first attribute, the table's name, is added here.
    pub(crate) fn add(&mut self, operation: Operation, attributes: &Attributes) {
        self.changes.push((operation, Attributes::new().name(1, &self.table).append(attributes)));
    }

    /// Adds a chain that only other chains use.
    pub(crate) fn add_chain(&mut self, name: &str) {
        self.add(Operation::AddChain, &Attributes::new().name(3, name));
    }

    /// Adds a chain that the kernel calls. `kind` is `filter` or `nat`. `hook` has the place in the way of a packet as attribute
    /// 1 and the priority as attribute 2.
    pub(crate) fn add_base_chain(&mut self, name: &str, kind: &str, hook: &Attributes) {
        self.add(Operation::AddChain, &Attributes::new().name(3, name).nested(4, hook).name(7, kind));
    }

    /// Adds a flowtable for packets that arrive on these interfaces. Chains with a priority below 100 come before it.
    pub(crate) fn add_flowtable(&mut self, name: &str, interfaces: &BTreeSet<String>) {
        let devices = interfaces.iter().fold(Attributes::new(), |all, interface| all.name(1, interface));
        let hook = Attributes::new().number(1, 0).number(2, 100).nested(3, &devices);
        self.add(Operation::AddFlowtable, &Attributes::new().name(2, name).nested(3, &hook));
    }

    /// Adds a set, or a map if its elements have a value. Key and value are given by type and length. An existing one is emptied.
    pub(crate) fn add_set(&mut self, name: &str, flags: u32, key: (u32, u32), value: Option<(u32, u32)>) {
        let flags = if value.is_some() { flags | NFT_SET_MAP } else { flags };
        let mut set = Attributes::new().name(2, name).number(3, flags).number(4, key.0).number(5, key.1);
        if let Some((kind, length)) = value {
            set = set.number(6, kind).number(7, length);
        }
        // The number only has to differ from those of the other sets in the batch.
        let number = self.changes.len() as u32;
        self.add(Operation::AddSet, &set.number(10, number));
        self.add(Operation::RemoveElements, &Attributes::new().name(2, name));
    }

    /// Adds elements to a set, or removes them.
    pub(crate) fn change_elements(&mut self, operation: Operation, set: &str, elements: &[Attributes]) {
        for elements in elements.chunks(MAX_ELEMENTS) {
            let elements = elements.iter().fold(Attributes::new(), |all, element| all.nested(1, element));
            self.add(operation, &Attributes::new().name(2, set).nested(3, &elements));
        }
    }

    /// Adds a rule at the end of a chain.
    pub(crate) fn add_rule(&mut self, chain: &str, rule: &Rule) {
        self.add(Operation::AddRule, &Attributes::new().name(2, chain).nested(4, rule.attributes()));
    }

    /// The batch as one request. The kernel acknowledges only the last change.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let border = |kind, sequence| {
            message(kind, 0, sequence, [0, 0, 0, NFNL_SUBSYS_NFTABLES as u8], &Attributes::new())
        };
        let mut bytes = border(NFNL_MSG_BATCH_BEGIN, 0);
        for (number, (operation, attributes)) in (1..).zip(&self.changes) {
            let acknowledge = if number == self.changes.len() { NLM_F_ACK } else { 0 };
            let kind = NFNL_SUBSYS_NFTABLES << 8 | operation.kind();
            let flags = operation.flags() | acknowledge;
            bytes.extend(message(kind, flags, number, self.family.header(), attributes));
        }
        bytes.extend(border(NFNL_MSG_BATCH_END, self.changes.len() + 1));
        bytes
    }
}

/// An element of a set.
pub(crate) fn element(key: &[u8]) -> Attributes {
    Attributes::new().nested(1, &Attributes::new().bytes(1, key))
}

/// A request for all elements of a set.
pub(crate) fn list_elements(family: Family, table: &str, set: &str) -> Vec<u8> {
    let kind = NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_GETSETELEM;
    let set = Attributes::new().name(1, table).name(2, set);
    message(kind, NLM_F_DUMP, 0, family.header(), &set)
}

/// A request for all chains of all tables.
pub(crate) fn list_chains() -> Vec<u8> {
    message(NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_GETCHAIN, NLM_F_DUMP, 0, [0; 4], &Attributes::new())
}

/// The keys in a part of the answer to [`list_elements`].
pub(crate) fn keys(answer: &[u8]) -> impl Iterator<Item = &[u8]> {
    let elements = attributes(answer.get(NETFILTER_HEADER..).unwrap_or_default(), 3);
    let elements = elements.flat_map(|elements| attributes(elements, 1));
    elements.flat_map(|element| attributes(element, 1)).flat_map(|key| attributes(key, 1))
}

/// The socket for the kernel's reports of changes.
pub(crate) struct Changes(OwnedFd);

impl Changes {
    pub(crate) fn open() -> io::Result<Self> {
        open_socket(Some(NETFILTER), NFNLGRP_NFTABLES).map(Self)
    }

    /// Reads all reports. True if a socket other than `port` has removed a part of the table. The kernel drops reports
    /// if there are too many.
    pub(crate) fn has_removal(&self, family: Family, table: &str, port: u32) -> bool {
        let mut packet = vec![0; MAX_PACKET];
        let mut removed = false;
        loop {
            match recv(&self.0, &mut *packet, RecvFlags::DONTWAIT) {
                Ok((length, _)) => {
                    removed |= reports_removal(&packet[..length.min(MAX_PACKET)], family, table, port);
                }
                Err(Errno::INTR | Errno::NOBUFS) => {}
                Err(_would_block) => return removed,
            }
        }
    }
}

impl AsFd for Changes {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl AsRawFd for Changes {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

/// Whether a packet reports that a socket other than `port` removed something from the table.
fn reports_removal(packet: &[u8], family: Family, table: &str, port: u32) -> bool {
    // The first attribute of each message is the table's name.
    let name = Attributes::new().name(1, table);
    messages(packet).any(|message| {
        NFT_MSG_DEL.iter().any(|kind| NFNL_SUBSYS_NFTABLES << 8 | kind == message.kind)
            && message.port != port
            && message.body.first() == family.header().first()
            && message.body.get(NETFILTER_HEADER..).is_some_and(|rest| rest.starts_with(name.as_bytes()))
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::netlink::from_kernel;

    #[test]
    fn only_the_last_change_of_a_batch_is_acknowledged() {
        let batch = Batch::removal(Family::Netdev, "t");
        let (mut acknowledged, mut sequence) = (Vec::new(), Vec::new());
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
        let elements = Attributes::new().nested(1, &element(7)).nested(1, &element(8));
        let set = Attributes::new().name(1, "t").name(2, "s").nested(3, &elements);
        let answer = [&Family::Netdev.header(), set.as_bytes()].concat();
        assert_eq!(keys(&answer).collect::<Vec<_>>(), [[0, 0, 0, 7], [0, 0, 0, 8]]);
    }

    #[test]
    fn only_removals_from_the_table_by_other_programs_count() {
        let body = |family: Family, table: &str| {
            [&family.header()[..], Attributes::new().name(1, table).as_bytes()].concat()
        };
        let removed = NFNL_SUBSYS_NFTABLES << 8 | 8;
        let added = NFNL_SUBSYS_NFTABLES << 8 | 6;
        let ours = body(Family::Netdev, "chinthe");
        let is_removal = |kind, port, body: &[u8]| {
            reports_removal(&from_kernel(kind, 0, port, body), Family::Netdev, "chinthe", 5)
        };
        assert!(is_removal(removed, 7, &ours));
        assert!(!is_removal(removed, 5, &ours), "by the guard itself");
        assert!(!is_removal(added, 7, &ours), "something was added");
        assert!(!is_removal(removed, 7, &body(Family::Netdev, "chinthes")), "another table");
        assert!(!is_removal(removed, 7, &body(Family::Inet, "chinthe")), "another family");
    }

    proptest! {
        #[test]
        fn random_packets_are_read_without_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = keys(&bytes).count();
            let _ = reports_removal(&bytes, Family::Netdev, "chinthe", 1);
        }
    }
}
