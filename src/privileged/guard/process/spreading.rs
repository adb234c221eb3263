//! Keeps the [`spreading`] rules in force, and checks whether the holder's packets arrive.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::interfaces::Interfaces;
use super::reporter::Reporter;
use super::tables::Tables;
use crate::guard::clock::now;
use crate::guard::requests::PendingReply;
use crate::guard::spreading::{self, Link, SpreadVip};
use crate::netlink::nf_tables::keys;
use crate::netlink::octets;
use chinthe_config::SpreadPorts;
use chinthe_core::guard::{Part, Report, Shares, VipReport};
use chinthe_core::timing::LEASE_RENEWAL;
use chinthe_core::{Time, VipId};

/// A check fails after this many rounds without a reply.
const MISSES: u32 = 4;
/// Each round sends this many datagrams. At a packet loss of 20 % a check then fails in one of ten
/// million rounds.
const DATAGRAMS: usize = 4;
/// The pauses between the steps of a round.
const STEP: Duration = Duration::from_millis(50);

/// The VIPs that all nodes serve. No method waits for the kernel.
pub(super) struct Spreading {
    ports: Vec<SpreadPorts>,
    rule_lifetime: Duration,
    /// `None` until the daemon has sent any. Meanwhile the rules of an earlier guard stay.
    vips: Option<BTreeMap<VipId, Check>>,
    /// The content of the rules.
    installed: Vec<SpreadVip>,
    step: Step,
    step_at: Time,
}

/// What is next in a round.
enum Step {
    Send,
    Dump,
    Read([PendingReply; 2]),
}

#[derive(Default)]
struct Check {
    shares: Shares,
    /// A datagram was sent to the holder in this round.
    is_sent: bool,
    misses: u32,
    reported: Option<bool>,
}

impl Spreading {
    pub(super) fn new(
        ports: Vec<SpreadPorts>,
        rule_lifetime: Duration,
        tables: &mut Tables,
    ) -> Self {
        if ports.is_empty() {
            tables.set(Part::Spreading, None);
        }
        Self {
            ports,
            rule_lifetime,
            vips: None,
            installed: Vec::new(),
            step: Step::Send,
            step_at: Time::ZERO,
        }
    }

    /// `None` for a VIP that only its holder serves.
    pub(super) fn set_shares(&mut self, vip: VipId, shares: Option<Shares>) {
        let vips = self.vips.get_or_insert_default();
        let Some(shares) = shares else {
            return drop(vips.remove(&vip));
        };
        let check = vips.entry(vip).or_default();
        if shares.holder != check.shares.holder {
            *check = Check::default();
        }
        check.shares = shares;
    }

    /// When [`maintain`](Self::maintain) is due.
    pub(super) fn deadline(&self) -> Option<Time> {
        (!self.installed.is_empty()).then_some(self.step_at)
    }

    /// Adapts the rules to the shares and the interfaces, and takes the next step of the round.
    pub(super) fn maintain(
        &mut self,
        interfaces: &Interfaces,
        tables: &mut Tables,
        reporter: &Reporter,
    ) {
        let Some(checks) = &mut self.vips else { return };
        let name = tables.name(Part::Spreading);
        // A VIP with a route needs only the check, which shows that the tunnel works.
        let vips = interfaces.vips.iter().filter_map(|vip| {
            let link = &interfaces.all[vip.interface].open.as_ref()?.link;
            Some(SpreadVip {
                shares: Shares {
                    holder: None,
                    ..checks.get(&vip.config.id)?.shares.clone()
                },
                addresses: vip.config.addresses.clone(),
                interface: Link {
                    index: link.index,
                    name: link.name.clone(),
                    mac: link.mac,
                },
            })
        });
        let vips: Vec<SpreadVip> = vips.collect();
        if vips != self.installed {
            let table = (!vips.is_empty())
                .then(|| spreading::table(&name, &vips, &self.ports, self.rule_lifetime));
            tables.set(Part::Spreading, table);
            self.installed = vips;
            // The new table has forgotten the replies.
            for check in checks.values_mut() {
                check.is_sent = false;
            }
        }
        if self.installed.is_empty() || now() < self.step_at {
            return;
        }
        let checked = interfaces
            .vips
            .iter()
            .filter_map(|vip| Some((vip, *vip.config.addresses.first()?)));
        self.step_at = now() + STEP;
        match &mut self.step {
            Step::Send => {
                tables
                    .requests
                    .send(spreading::renewal(&name, &self.installed, self.rule_lifetime).encode());
                for (vip, address) in checked {
                    let Some(check) = checks.get_mut(&vip.config.id) else {
                        continue;
                    };
                    let target = check
                        .shares
                        .holder
                        .zip(interfaces.all[vip.interface].open.as_ref());
                    check.is_sent = target.is_some();
                    for (holder, open) in std::iter::repeat_n(target, DATAGRAMS).flatten() {
                        // A datagram that can't be sent has no answer either.
                        let _ = open.neighbours.send_spread_check(address, holder);
                    }
                }
                self.step = Step::Dump;
            }
            Step::Dump => {
                self.step = Step::Read(
                    spreading::dump_reached(&name).map(|dump| tables.requests.send(dump)),
                );
            }
            Step::Read([ipv4, ipv6]) => {
                // The kernel answers in the order of the requests.
                let Some(last) = ipv6.take() else { return };
                let replies = ipv4.take().into_iter().chain([last]);
                let parts: Vec<_> = replies.filter_map(Result::ok).flatten().collect();
                let reached: BTreeSet<&[u8]> = parts.iter().flat_map(|part| keys(part)).collect();
                for (vip, address) in checked {
                    let check = checks.get_mut(&vip.config.id);
                    if let Some(is_reached) =
                        check.and_then(|check| check.end_round(reached.contains(&*octets(address))))
                    {
                        reporter.add(&Report::Vip(vip.config.id, VipReport::Reached(is_reached)));
                    }
                }
                self.step = Step::Send;
                self.step_at = now() + LEASE_RENEWAL.saturating_sub(STEP * 2);
            }
        }
    }
}

impl Check {
    /// Returns the result if it has changed.
    fn end_round(&mut self, is_answered: bool) -> Option<bool> {
        if !std::mem::take(&mut self.is_sent) {
            return None;
        }
        self.misses = if is_answered {
            0
        } else {
            self.misses.saturating_add(1)
        };
        let is_known = is_answered || self.misses >= MISSES;
        (is_known && self.reported.replace(is_answered) != Some(is_answered)).then_some(is_answered)
    }
}
