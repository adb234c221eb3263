//! Installs and renews the ring's tables, and checks that their copies leave the host.

use std::io;
use std::time::Duration;

use super::inputs::RingRuleInputs;
use super::table::{build_ring_rules_dry_run, build_table};
use crate::clock::now;
use crate::netlink::keeper::{NftTableKeeper, TableGroup};
use crate::netlink::nf_tables::{
    Family, TableName, encode_as_one_transaction, parse_element_keys, set_elements_dump_request,
};
use crate::netlink::requests::PendingReply;
use chinthe_election::guard::{Guard, GuardEvent, OptionalKernelFeature};

/// The nftables families that have a table of the ring.
const FAMILIES: [Family; 3] = [Family::Arp, Family::Ipv4, Family::Ipv6];

/// The ring's tables in the kernel, and the pending requests about them.
pub(crate) struct RingRules {
    table: TableName,
    /// How long the ring's nftables rules apply without a renewal.
    lifetime: Duration,
    /// The state from which the ring's nftables tables were last built.
    installed: Option<RingRuleInputs>,
    /// The pending dumps of the sets `copied` and `sent`, which show whether copies of packets were
    /// made and whether any left the host.
    dumps: Vec<(Family, [PendingReply; 2])>,
    /// The kernel's pending reply to [`start_dry_run`](Self::start_dry_run), which shows whether it
    /// supports the ring's rules. `None` once it is read.
    dry_run: Option<PendingReply>,
    /// The dry run has shown that the kernel refuses the rules that pass packets on.
    pub(crate) is_reduced: bool,
}

impl RingRules {
    pub(crate) fn new(table: TableName, lifetime: Duration) -> Self {
        Self {
            table,
            lifetime,
            installed: None,
            dumps: Vec::new(),
            dry_run: None,
            is_reduced: false,
        }
    }

    /// Starts a dry run of the ring's rules, to see whether the kernel supports them.
    /// Does not wait. It runs at the guard's start, because loading the modules later would delay a
    /// takeover.
    pub(crate) fn start_dry_run(&mut self, keeper: &NftTableKeeper) {
        // Try IPv6 separately and ignore the result: a kernel without IPv6 can still drain the IPv4
        // addresses.
        keeper
            .requests
            .send(build_ring_rules_dry_run(Family::Ipv6).encode());
        let needed =
            encode_as_one_transaction(&[Family::Arp, Family::Ipv4].map(build_ring_rules_dry_run));
        self.dry_run = Some(keeper.requests.send(needed));
    }

    /// Whether the kernel has accepted the ring's nftables rules in the dry run. `None` until it
    /// has replied, and after the result was returned once.
    pub(crate) fn take_dry_run_result(&mut self) -> Option<io::Result<()>> {
        let result = self.dry_run.as_mut()?.take_if_ready()?;
        self.dry_run = None;
        self.is_reduced = result.is_err();
        Some(result.map(drop))
    }

    /// Builds the ring's nftables tables from `inputs`, and lets `keeper` write them to the kernel.
    /// Returns false if the kernel has them already.
    pub(crate) fn install_if_changed(
        &mut self,
        inputs: RingRuleInputs,
        keeper: &mut NftTableKeeper,
    ) -> bool {
        let is_refused = keeper
            .last_refusal(TableGroup::Main(OptionalKernelFeature::Ring))
            .is_some();
        let is_needed = FAMILIES
            .into_iter()
            .any(|family| inputs.needs_table(family));
        // Unchanged rules are written again only if the kernel has refused them and they are
        // needed.
        if self.installed.as_ref() == Some(&inputs) && !(is_refused && is_needed) {
            return false;
        }
        keeper.set_tables_and_spare_copies(OptionalKernelFeature::Ring, &self.table, |name| {
            FAMILIES
                .map(|family| build_table(&inputs, name, family, self.lifetime))
                .into()
        });
        self.installed = Some(inputs);
        true
    }

    /// Renews the lifetime of the ring's tables, or replaces them if `inputs` have changed. Does not
    /// wait for the kernel.
    pub(crate) fn renew(&mut self, inputs: RingRuleInputs, keeper: &mut NftTableKeeper) {
        if !self.install_if_changed(inputs, keeper) {
            keeper.renew_table_lifetimes(OptionalKernelFeature::Ring);
        }
    }

    /// Starts the dumps of the sets `copied` and `sent`. Does not wait for the kernel.
    pub(crate) fn query_copies(&mut self, inputs: &RingRuleInputs, keeper: &NftTableKeeper) {
        for family in [Family::Ipv4, Family::Ipv6] {
            if inputs
                .addresses_of_family(family)
                .any(|address| address.ring.next.is_some())
            {
                let dump = |set| {
                    keeper
                        .requests
                        .send(set_elements_dump_request(family, &self.table, set))
                };
                self.dumps.push((family, ["copied", "sent"].map(dump)));
            }
        }
    }

    /// Reads the finished dumps of the nftables sets `copied` and `sent`, and reports to the
    /// guard's state machine whether the packets that were copied for the next node have left the
    /// host.
    pub(crate) fn report_if_passed_on_packets_went_out(&mut self, guard: &mut Guard) {
        let has_elements = |reply: io::Result<Vec<Vec<u8>>>| {
            Some(
                reply
                    .ok()?
                    .iter()
                    .any(|part| parse_element_keys(part).next().is_some()),
            )
        };
        self.dumps.retain_mut(|(family, [copied, sent])| {
            // `sent` was requested last, and the kernel answers in order. So when it has arrived,
            // both have.
            let Some(sent) = sent.take_if_ready() else {
                return true;
            };
            let has_copied = copied.take_if_ready().and_then(has_elements) == Some(true);
            if let Some(have_left) = has_elements(sent).filter(|left| *left || has_copied) {
                let is_ipv6 = *family == Family::Ipv6;
                guard.handle(GuardEvent::PassedOn { is_ipv6, have_left }, now());
            }
            false
        });
    }
}
