//! The names of the guard's nftables tables, and the reports of those that the kernel refuses.

use std::io;
use std::os::fd::OwnedFd;

use crate::guard::reporter::Reporter;
use crate::netlink::keeper::{Group, Keeper};
use crate::netlink::nf_tables::{Batch, Family, TableName};
use chinthe_core::guard::Part;

/// The guard's features that have one nftables table each: the feature, the table's family, the
/// suffix of its name, and what an error message calls its rules.
#[rustfmt::skip]
const PARTS: [(Part, Family, &str, &str); 5] = [
    (Part::Clients, Family::Inet, "clients", "finding the clients of local ports"),
    (Part::SharedPorts, Family::Inet, "ports", "shared ports"),
    (Part::TunnelRules, Family::Inet, "tunnel", "the tunnel"),
    (Part::OwnPackets, Family::Inet, "messages", "the messages between the nodes"),
    (Part::Spreading, Family::Netdev, "spread", "passing packets on"),
];

/// All nftables tables of the guard except the fence.
pub(crate) struct Tables {
    instance: TableName,
    pub(crate) keeper: Keeper,
}

fn describe(part: Part) -> Option<(Part, Family, &'static str, &'static str)> {
    PARTS.into_iter().find(|(known, ..)| *known == part)
}

impl Tables {
    /// Opens the netlink connection for the guard's nftables tables. Nothing is changed in the
    /// kernel yet.
    pub(crate) fn open(instance: u8, spare_owner: Option<OwnedFd>) -> Self {
        let mut keeper = Keeper::open();
        keeper.use_spare_owner(spare_owner);
        Self {
            instance: TableName::of_instance(instance),
            keeper,
        }
    }

    pub(crate) fn name(&self, part: Part) -> TableName {
        match describe(part) {
            Some((.., suffix, _)) => self.instance.with_suffix(suffix),
            None => self.instance.clone(),
        }
    }

    /// Installs `content` as the nftables table of the feature `part`. `None` removes the table,
    /// even one that an earlier guard has left.
    pub(crate) fn set(&mut self, part: Part, content: Option<Batch>) {
        let family = describe(part).map_or(Family::Inet, |(_, family, ..)| family);
        let table = content.unwrap_or_else(|| Batch::removal(family, &self.name(part)));
        self.keeper.set(Group::Main(part), vec![table]);
    }

    /// Keeps the forwarder's table out of the kernel if no service has `forward = "kernel"`. Such a
    /// table is left from a killed process or from a saved ruleset, and would divert the clients of
    /// a proxied service.
    pub(crate) fn set_forwarding(&mut self, has_forwarder: bool) {
        if has_forwarder {
            self.keeper.set(Group::Main(Part::Forwarding), Vec::new());
        } else {
            self.set(Part::Forwarding, None);
        }
    }

    /// Reports to the daemon which nftables tables the kernel has refused or accepts again. A
    /// refusal of the ring's rules, which pass packets on to other nodes, is returned instead.
    pub(super) fn report_results(&mut self, reporter: &Reporter) -> Option<io::Error> {
        let mut ring_error = None;
        for (part, error) in self.keeper.take_results() {
            match describe(part) {
                // Most hosts don't need this table, and the missing fence shows already that the
                // kernel has no `nf_tables`.
                Some((Part::OwnPackets, ..)) if self.keeper.changes.is_none() => {}
                Some((.., purpose)) => reporter.rejected(part, purpose, error),
                None => ring_error = error,
            }
        }
        ring_error
    }

    /// Removes the guard's nftables tables except those of the ring. These may still have to
    /// suppress ARP and ND replies for a VIP's address.
    pub(crate) async fn remove(&mut self) {
        for (part, ..) in PARTS {
            self.set(part, None);
        }
        let _ = self.keeper.flush().wait().await;
    }
}
