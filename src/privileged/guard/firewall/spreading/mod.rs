//! Keeps the spreading [`table`] in force, and checks whether the packets that another node passes
//! on arrive.

mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use self::table::{Link, SpreadVip};
use super::tables::Tables;
use crate::clock::now;
use crate::guard::interfaces::{AttachedVip, Interfaces};
use crate::guard::protocol::GuardConfig;
use crate::guard::reporter::Reporter;
use crate::netlink::nf_tables::keys;
use crate::netlink::octets;
use crate::netlink::requests::PendingReply;
use chinthe_config::SpreadPorts;
use chinthe_core::guard::{Part, Report, Shares, VipReport};
use chinthe_core::timing::LEASE_RENEWAL;
use chinthe_core::{Time, VipId};

/// The check whether packets that are passed on reach a peer fails after this many rounds without a
/// reply.
const MISSES: u32 = 4;
/// How many test datagrams each round sends to the peer. At a packet loss of 20 % a check then
/// fails in one of ten million rounds.
const DATAGRAMS: usize = 4;
/// The pause between the steps of a check's round: sending, dumping the replies, and reading them.
const STEP: Duration = Duration::from_millis(50);

/// Installs the rules that spread each VIP's clients over the nodes, and checks that packets passed
/// to a peer arrive. No method waits for the kernel.
pub(crate) struct Spreading {
    ports: Vec<SpreadPorts>,
    rule_lifetime: Duration,
    checks: BTreeMap<VipId, Check>,
    /// A VIP has `active = "all"`, and the daemon has sent no shares yet. Until it does, the rules
    /// of an earlier guard stay.
    awaits_shares: bool,
    /// What the installed nftables table contains, so that it is replaced only after a change.
    installed: Vec<SpreadVip>,
    /// Shares or interfaces may have changed since the rules were last compared with them.
    pub(crate) is_outdated: bool,
    step: CheckStep,
    step_at: Time,
}

/// The next step in a round of the check: send the test datagrams, request the sets of answered
/// addresses, or read them.
enum CheckStep {
    Send,
    Dump,
    Read([PendingReply; 2]),
}

#[derive(Default)]
struct Check {
    shares: Shares,
    /// The addresses from which datagrams were sent to the peer in this round.
    sent_from: Vec<IpAddr>,
    misses: u32,
    reported: Option<bool>,
}

impl Spreading {
    pub(crate) fn new(config: &GuardConfig, tables: &mut Tables) -> Self {
        if config.vips.is_empty() {
            tables.set(Part::Spreading, None);
        }
        Self {
            ports: config.spread_ports.clone(),
            rule_lifetime: config.timing.rule_lifetime(),
            checks: config
                .vips
                .iter()
                .map(|vip| (vip.id, Check::default()))
                .collect(),
            awaits_shares: config.vips.iter().any(|vip| vip.is_all_active),
            installed: Vec::new(),
            is_outdated: true,
            step: CheckStep::Send,
            step_at: Time::ZERO,
        }
    }

    pub(crate) fn set_shares(&mut self, vip: VipId, shares: Shares) {
        self.awaits_shares = false;
        self.is_outdated = true;
        if let Some(check) = self.checks.get_mut(&vip) {
            if shares.peer != check.shares.peer {
                *check = Check::default();
            }
            check.shares = shares;
        }
    }

    /// When [`maintain`](Self::maintain) is due.
    pub(crate) fn deadline(&self) -> Option<Time> {
        (!self.installed.is_empty()).then_some(self.step_at)
    }

    /// Adapts the spreading rules to the shares and the interfaces, and takes the next step of the
    /// check. `drops_copies` says that the host's firewall drops the packets that this node passes
    /// on in a ring.
    pub(crate) fn maintain(
        &mut self,
        drops_copies: bool,
        interfaces: &Interfaces,
        tables: &mut Tables,
        reporter: &Reporter,
    ) {
        // Return early if nothing is due: the guard calls this at each wake-up, and comparing the
        // rules of hundreds of VIPs is costly.
        let is_idle = !self.is_outdated && self.deadline().is_some_and(|at| now() < at);
        if self.awaits_shares || is_idle {
            return;
        }
        self.is_outdated = false;
        // The test datagrams bypass the host's firewall, so they would succeed although real
        // packets are dropped. Leave such VIPs out, so that the check fails and an old holder
        // resets the connections that would otherwise hang.
        let vips = interfaces
            .vips
            .iter()
            .filter(|vip| vip.config.is_all_active || !drops_copies);
        let vips: Vec<&AttachedVip> = vips.collect();
        self.install(&vips, interfaces, tables);
        if self.installed.is_empty() || now() < self.step_at {
            return;
        }
        let name = tables.name(Part::Spreading);
        let pause = match &mut self.step {
            CheckStep::Send => {
                tables
                    .requests
                    .send(table::renewal(&name, &self.installed, self.rule_lifetime).encode());
                if self.send_checks(&vips, interfaces) {
                    self.step = CheckStep::Dump;
                    STEP
                } else {
                    LEASE_RENEWAL
                }
            }
            CheckStep::Dump => {
                self.step = CheckStep::Read(
                    table::dump_reached(&name).map(|dump| tables.requests.send(dump)),
                );
                STEP
            }
            // The IPv6 dump was requested last, and the kernel answers in order. So when it has
            // arrived, both have.
            CheckStep::Read([ipv4, ipv6]) => match ipv6.take() {
                None => STEP,
                Some(last) => {
                    let replies = ipv4.take().into_iter().chain([last]);
                    let parts: Vec<_> = replies.filter_map(Result::ok).flatten().collect();
                    let reached = parts.iter().flat_map(|part| keys(part)).collect();
                    for (vip, check) in &mut self.checks {
                        if let Some(is_reached) = check.end_round(&reached) {
                            reporter.add(&Report::Vip(*vip, VipReport::Reached(is_reached)));
                        }
                    }
                    self.step = CheckStep::Send;
                    LEASE_RENEWAL.saturating_sub(STEP * 2)
                }
            },
        };
        self.step_at = now() + pause;
    }

    /// Replaces the rules if their content has changed.
    fn install(&mut self, vips: &[&AttachedVip], interfaces: &Interfaces, tables: &mut Tables) {
        let vips = vips.iter().filter_map(|vip| {
            let link = &interfaces.all[vip.interface].open.as_ref()?.link;
            Some(SpreadVip {
                shares: Shares {
                    peer: None,
                    ..self.checks.get(&vip.config.id)?.shares.clone()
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
            let name = tables.name(Part::Spreading);
            let table = (!vips.is_empty())
                .then(|| table::table(&name, &vips, &self.ports, self.rule_lifetime));
            tables.set(Part::Spreading, table);
            self.installed = vips;
            // Discard the running round, because the new table has lost the replies that the old
            // one had recorded.
            for check in self.checks.values_mut() {
                check.sent_from.clear();
            }
        }
    }

    /// Sends the test datagrams of a round, and returns whether there were any. VIPs with the same
    /// interface and peer share one check for each IP version.
    fn send_checks(&mut self, vips: &[&AttachedVip], interfaces: &Interfaces) -> bool {
        let mut sources = BTreeMap::new();
        for vip in vips {
            let Some(check) = self.checks.get_mut(&vip.config.id) else {
                continue;
            };
            let Some((peer, open)) = check
                .shares
                .peer
                .zip(interfaces.all[vip.interface].open.as_ref())
            else {
                continue;
            };
            for address in &vip.config.addresses {
                let source = sources
                    .entry((vip.interface, peer, address.is_ipv4()))
                    .or_insert_with(|| {
                        for _ in 0..DATAGRAMS {
                            // A send error is ignored, and looks like a missing reply.
                            let _ = open.neighbours.send_spread_check(*address, peer);
                        }
                        *address
                    });
                check.sent_from.push(*source);
            }
        }
        !sources.is_empty()
    }
}

impl Check {
    /// Ends a round of the check. Returns whether the peer is reached, if that has changed.
    /// `reached` has the addresses that got a reply.
    fn end_round(&mut self, reached: &BTreeSet<&[u8]>) -> Option<bool> {
        let sources = std::mem::take(&mut self.sent_from).into_iter();
        let is_answered = sources
            .map(|source| reached.contains(&*octets(source)))
            .min()?;
        self.misses = if is_answered {
            0
        } else {
            self.misses.saturating_add(1)
        };
        let is_known = is_answered || self.misses >= MISSES;
        (is_known && self.reported.replace(is_answered) != Some(is_answered)).then_some(is_answered)
    }
}
