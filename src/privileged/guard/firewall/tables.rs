//! The firewall tables that the guard only has to keep in the kernel: those for shared ports, the
//! tunnel, spreading, and its own packets.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;

use rustix::net::netlink::NETFILTER;

use crate::guard::reporter::Reporter;
use crate::netlink::nf_tables::{Batch, Family, TableName, read_changes, watch_changes};
use crate::netlink::requests::{PendingReply, Requests};
use chinthe_core::guard::Part;

/// The guard's nftables tables other than those of the fence and the ring, one for each `Part`. No
/// method waits for the kernel, except [`remove`](Self::remove).
pub(crate) struct Tables {
    instance: TableName,
    reporter: Reporter,
    pub(crate) requests: Requests,
    /// The kernel's events of changed rules. `None` if it has no `nf_tables`.
    changes: Option<OwnedFd>,
    by_part: BTreeMap<Part, Table>,
}

struct Table {
    /// The batch that installs the table. `None` if the table must not exist.
    content: Option<Batch>,
    installation: Option<PendingReply>,
}

/// For the table of a part: its family, the suffix of its name, and what an error message calls its
/// rules.
fn describe(part: Part) -> (Family, &'static str, &'static str) {
    match part {
        Part::SharedPorts | Part::Routes => (Family::Inet, "ports", "shared ports"),
        Part::Tunnel | Part::TunnelRules => (Family::Inet, "tunnel", "the tunnel"),
        Part::OwnPackets => (Family::Inet, "messages", "the messages between the nodes"),
        Part::Spreading | Part::Ring => (Family::Netdev, "spread", "passing packets on"),
    }
}

impl Tables {
    /// Opens the connection to the kernel. Nothing is changed yet.
    pub(crate) fn open(instance: u8, reporter: Reporter) -> Self {
        let requests = Requests::start("tables", Some(NETFILTER));
        let changes = watch_changes().ok();
        Self {
            instance: TableName::of_instance(instance),
            reporter,
            requests,
            changes,
            by_part: BTreeMap::new(),
        }
    }

    pub(crate) fn name(&self, part: Part) -> TableName {
        self.instance.with_suffix(describe(part).1)
    }

    /// Installs the table of a part if its content has changed. `None` removes the table, even one
    /// that an earlier guard has left.
    pub(crate) fn set(&mut self, part: Part, content: Option<Batch>) {
        if self
            .by_part
            .get(&part)
            .is_none_or(|table| table.content != content)
        {
            self.install(part, content);
        }
    }

    /// Reports refusals, and installs tables again that another program has changed.
    /// `rules_changed`: the kernel has reported changes of its firewall rules.
    pub(crate) fn maintain(&mut self, rules_changed: bool) {
        for (part, table) in &mut self.by_part {
            let Some(reply) = table.installation.as_mut().and_then(PendingReply::take) else {
                continue;
            };
            table.installation = None;
            // On a kernel without `nf_tables`, don't report the table for the nodes' own messages.
            // Most hosts don't need it, and the missing fence is reported already.
            if table.content.is_some() && (*part != Part::OwnPackets || self.changes.is_some()) {
                self.reporter
                    .rejected(*part, describe(*part).2, reply.err());
            }
        }
        let Some(changes) = self.changes.as_ref().filter(|_| rules_changed) else {
            return;
        };
        let parts: Vec<Part> = self.by_part.keys().copied().collect();
        let names: Vec<TableName> = parts.iter().map(|part| self.name(*part)).collect();
        let families = read_changes(changes, &names, &[self.requests.port()]);
        for part in parts
            .into_iter()
            .filter(|part| families.contains(&describe(*part).0))
        {
            self.install(part, self.by_part[&part].content.clone());
        }
    }

    pub(crate) async fn remove(&self) {
        for (part, _) in self
            .by_part
            .iter()
            .filter(|(_, table)| table.content.is_some())
        {
            let _ = self.requests.send(self.removal(*part)).wait().await;
        }
    }

    fn removal(&self, part: Part) -> Vec<u8> {
        Batch::removal(describe(part).0, &self.name(part)).encode()
    }

    fn install(&mut self, part: Part, content: Option<Batch>) {
        let request = content
            .as_ref()
            .map_or_else(|| self.removal(part), Batch::encode);
        self.by_part.insert(
            part,
            Table {
                content,
                installation: Some(self.requests.send(request)),
            },
        );
    }
}
