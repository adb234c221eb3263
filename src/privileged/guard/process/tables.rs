//! The firewall tables that the guard only has to keep in the kernel: those for shared ports, the tunnel and spreading.

use std::collections::BTreeMap;
use std::io;

use rustix::net::netlink::NETFILTER;

use super::reporter::Reporter;
use crate::guard::requests::{PendingAnswer, Requests};
use crate::netlink::nf_tables::{Batch, Changes, Family, TableName};
use chinthe_core::guard::{Part, Report};

/// One table for each part. No method waits for the kernel, except [`remove`](Self::remove).
pub(super) struct Tables {
    instance: TableName,
    reporter: Reporter,
    /// Fails if the kernel has no `nf_tables`.
    kernel: io::Result<(Requests, Changes)>,
    by_part: BTreeMap<Part, Table>,
}

struct Table {
    /// `None` if the table must not exist.
    content: Option<Batch>,
    installation: Option<PendingAnswer>,
}

/// The family, the end of the name, and what an error message calls the rules.
fn describe(part: Part) -> (Family, &'static str, &'static str) {
    match part {
        Part::SharedPorts | Part::Routes => (Family::Inet, "ports", "shared ports"),
        Part::Tunnel | Part::TunnelRules => (Family::Inet, "tunnel", "the tunnel"),
        Part::Spreading => (Family::Netdev, "spread", "spreading"),
    }
}

impl Tables {
    /// Opens the connection to the kernel. Nothing is changed yet.
    pub(super) fn open(instance: u8, reporter: Reporter) -> Self {
        let kernel =
            Changes::open().and_then(|changes| Ok((Requests::start("tables", Some(NETFILTER))?, changes)));
        Self { instance: TableName::of_instance(instance), reporter, kernel, by_part: BTreeMap::new() }
    }

    pub(super) fn name(&self, part: Part) -> TableName {
        self.instance.with_suffix(describe(part).1)
    }

    /// Installs a table if it has changed. `None` removes it, also one of an earlier guard.
    pub(super) fn set(&mut self, part: Part, content: Option<Batch>) {
        if self.by_part.get(&part).is_none_or(|table| table.content != content) {
            self.by_part.insert(part, Table { content, installation: None });
            self.install(part);
        }
    }

    /// Sends a request after the installations so far.
    pub(super) fn request(&self, request: Vec<u8>) -> Option<PendingAnswer> {
        self.kernel.as_ref().ok().map(|(requests, _)| requests.send(request))
    }

    /// Reports refusals, and installs tables again that another program has changed. `rules_changed`: the kernel has reported changes
    /// of its firewall rules.
    pub(super) fn maintain(&mut self, rules_changed: bool) {
        let parts: Vec<Part> = self.by_part.keys().copied().collect();
        for part in &parts {
            let Some(table) = self.by_part.get_mut(part) else { continue };
            if let Some(answer) = table.installation.as_mut().and_then(PendingAnswer::take) {
                table.installation = None;
                self.report(*part, answer.err().as_ref());
            }
        }
        let Some((requests, changes)) = self.kernel.as_ref().ok().filter(|_| rules_changed) else { return };
        let names: Vec<TableName> = parts.iter().map(|part| self.name(*part)).collect();
        let families = changes.read(&names, &[requests.port()]);
        for part in parts.into_iter().filter(|part| families.contains(&describe(*part).0)) {
            self.install(part);
        }
    }

    pub(super) async fn remove(&self) {
        for (part, _) in self.by_part.iter().filter(|(_, table)| table.content.is_some()) {
            if let Some(removal) = self.request(self.removal(*part).encode()) {
                let _ = removal.wait().await;
            }
        }
    }

    fn removal(&self, part: Part) -> Batch {
        Batch::removal(describe(part).0, &self.name(part))
    }

    fn install(&mut self, part: Part) {
        if let Err(error) = &self.kernel {
            return self.report(part, Some(error));
        }
        let content = self.by_part.get(&part).and_then(|table| table.content.as_ref());
        let installation = self.request(content.map_or_else(|| self.removal(part).encode(), Batch::encode));
        self.by_part.entry(part).and_modify(|table| table.installation = installation);
    }

    fn report(&self, part: Part, error: Option<&io::Error>) {
        if self.by_part.get(&part).is_some_and(|table| table.content.is_some()) {
            let reason = error.map(|error| format!("the rules for {}: {error}", describe(part).2));
            self.reporter.add(&Report::Rejected(part, reason));
        }
    }
}
