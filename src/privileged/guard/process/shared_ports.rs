//! The firewall rules for [`SharedPort`]s: they give the proxy the clients of a VIP's port that another program has at all addresses.
//!
//! The rules change no packet that arrives. So the host's firewall, the proxy and the rules for draining all see the VIP and its port.
//! Without the proxy's listener the rules have no effect, so those of a killed guard do no harm.

use std::io;

use rustix::net::netlink::NETFILTER;

use super::reporter::Reporter;
use crate::guard::requests::{PendingAnswer, Requests};
use crate::netlink::nf_tables::{Batch, Changes, Family, TableName};
use crate::netlink::rule::{Header, Meta, Rule, Verdict};
use crate::netlink::{Answer, octets};
use chinthe_config::{SharedPort, Transport};
use chinthe_core::guard::{Part, Report};

/// The kernel's hooks: before the search for a route, and packets from this machine.
const ARRIVAL: u32 = 0;
const OUTPUT: u32 = 3;
/// Before the rules for draining, which look for the proxy's listener, and before connection tracking.
const PRIORITY: i32 = -320;

/// The table with the rules. No method waits for the kernel, except [`remove`](Self::remove).
pub(super) struct SharedPorts {
    ports: Vec<SharedPort>,
    table: TableName,
    reporter: Reporter,
    /// `None` if the kernel has no `nf_tables`.
    kernel: Option<(Requests, Changes)>,
    installation: Option<PendingAnswer>,
}

impl SharedPorts {
    /// Installs the rules. Without `ports`, removes those of an earlier guard.
    pub(super) fn install(ports: Vec<SharedPort>, instance: u8, reporter: Reporter) -> Self {
        let table = TableName::of_instance(instance).with_suffix("ports");
        let mut rules = Self { ports, table, reporter, kernel: None, installation: None };
        match Changes::open().and_then(|changes| Ok((Requests::start("ports", Some(NETFILTER))?, changes))) {
            Ok(kernel) => rules.kernel = Some(kernel),
            Err(error) => rules.report(Some(error)),
        }
        rules.send();
        rules
    }

    /// Reports a refusal, and installs the rules again if another program has changed them. `rules_changed`: the kernel has reported
    /// changes of its firewall rules.
    pub(super) fn maintain(&mut self, rules_changed: bool) {
        if let Some(answer) = self.installation.as_mut().and_then(PendingAnswer::take) {
            self.installation = None;
            self.report(answer.and_then(Answer::accepted).err());
        }
        if let Some((requests, changes)) = self.kernel.as_ref().filter(|_| rules_changed)
            && changes.read(&self.table, &[requests.port()]).contains(&Family::Inet)
        {
            self.send();
        }
    }

    pub(super) async fn remove(&self) {
        if let Some((requests, _)) = self.kernel.as_ref().filter(|_| !self.ports.is_empty()) {
            let _ = requests.send(Batch::removal(Family::Inet, &self.table).encode()).wait().await;
        }
    }

    fn send(&mut self) {
        let Some((requests, _)) = &self.kernel else { return };
        let batch = if self.ports.is_empty() {
            Batch::removal(Family::Inet, &self.table)
        } else {
            table(&self.table, &self.ports)
        };
        self.installation = Some(requests.send(batch.encode()));
    }

    fn report(&self, error: Option<io::Error>) {
        if !self.ports.is_empty() {
            let reason = error.map(|error| format!("the rules for shared ports: {error}"));
            self.reporter.add(&Report::Rejected(Part::SharedPorts, reason));
        }
    }
}

fn table(name: &TableName, ports: &[SharedPort]) -> Batch {
    let mut batch = Batch::rewrite(Family::Inet, name);
    batch.add_base_chain("arrival", "filter", &batch.hook(ARRIVAL, PRIORITY));
    batch.add_base_chain("answers", "filter", &batch.hook(OUTPUT, PRIORITY));
    for port in ports {
        let (vip, listener) = (port.address, port.listener());
        let (family, source, target) = if vip.is_ipv4() { (2, 12, 16) } else { (10, 8, 24) };
        let with_vip_at = |offset| {
            let rule = Rule::new().meta_is(Meta::Family, &[family]);
            let rule = rule.bytes_are(Header::Network, offset, &octets(vip.ip()));
            rule.meta_is(Meta::IpProtocol, &[port.transport.number()])
        };
        // A node without the VIP may be a router on the way to its holder.
        let to_vip = with_vip_at(target)
            .bytes_are(Header::Transport, 2, &vip.port().to_be_bytes())
            .only_to_this_host();
        batch.add_rule("arrival", &to_vip.deliver_to(listener).verdict(Verdict::Accept));
        // An accepted TCP connection has the VIP's port by itself.
        if port.transport == Transport::Udp {
            let answer = with_vip_at(source).bytes_are(Header::Transport, 0, &listener.port().to_be_bytes());
            batch.add_rule("answers", &answer.set_udp_source_port(vip.port()));
        }
    }
    batch
}
