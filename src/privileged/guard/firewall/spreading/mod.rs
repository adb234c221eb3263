//! Keeps the spreading [`table`] in force, and sends the datagrams of the spread check.

mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use tokio::task::JoinHandle;

use self::table::{SpreadVip, VipInterface};
use crate::clock::now;
use crate::guard::interfaces::Interfaces;
use crate::guard::nft_tables::GuardNftTables;
use crate::guard::part::{FollowUp, Part, Shared, poll_task};
use crate::guard::protocol::GuardConfig;
use crate::netlink::nf_tables::parse_element_keys;
use crate::netlink::{Reply, octets, request};
use chinthe_config::ServedPorts;
use chinthe_election::guard::{
    ConnectionShares, Guard, GuardEvent, OptionalKernelFeature, SpreadCheckResult, VipIndex,
};
use chinthe_model::{Mac, VipId};
use chinthe_wire::spread_check::SMALL;

/// How many large test datagrams each attempt of the spread check sends to the peer. That check
/// tests whether two nodes can pass a VIP's packets to each other. At a packet loss of 20 % it then
/// fails in one of ten million attempts.
const DATAGRAMS: usize = 4;

/// Installs the nftables rules that spread each VIP's clients over the nodes. Also runs the spread
/// check, which tests with datagrams whether the nodes can pass packets to each other. No method
/// waits for the kernel.
pub(crate) struct ClientSpreading {
    ports: Vec<ServedPorts>,
    rule_lifetime: Duration,
    shares: BTreeMap<VipId, ConnectionShares>,
    /// A VIP has `active = "all"`, and the daemon has not yet sent the nodes' shares of the
    /// clients. Until it does, the rules of an earlier guard stay.
    awaits_shares: bool,
    /// The VIPs from which the installed nftables table was built, so that it is built again only
    /// after a change.
    installed: Vec<SpreadVip>,
    installed_nodes: BTreeSet<Mac>,
    /// The nodes' shares of the clients, the nodes or the interfaces may have changed, so the
    /// spreading rules may have to be rebuilt.
    is_outdated: bool,
    /// The task that reads which test datagrams have come back, for the latest attempt of the
    /// spread check.
    attempt: Option<JoinHandle<Vec<GuardEvent>>>,
}

impl ClientSpreading {
    pub(crate) fn new(config: &GuardConfig, tables: &mut GuardNftTables) -> Self {
        if config.vips.is_empty() {
            tables.install_or_remove(OptionalKernelFeature::Spreading, None);
        }
        Self {
            ports: config.spread_ports.clone(),
            rule_lifetime: config.timing.firewall_rule_lifetime(),
            shares: config
                .vips
                .iter()
                .map(|vip| (vip.id, ConnectionShares::default()))
                .collect(),
            awaits_shares: config.vips.iter().any(|vip| vip.is_all_active),
            installed: Vec::new(),
            installed_nodes: BTreeSet::new(),
            is_outdated: true,
            attempt: None,
        }
    }

    /// Lets the next round compare the rules with the nodes and the interfaces.
    pub(crate) fn schedule_update(&mut self) {
        self.is_outdated = true;
    }

    pub(crate) fn set_shares(&mut self, vip: VipId, shares: ConnectionShares) {
        self.awaits_shares = false;
        self.is_outdated = true;
        self.shares.entry(vip).and_modify(|known| *known = shares);
    }

    /// Replaces the nftables rules that spread clients over the nodes, if the VIPs, their shares or
    /// the nodes have changed.
    fn install_rules_if_changed(
        &mut self,
        guard: &Guard,
        interfaces: &Interfaces,
        tables: &mut GuardNftTables,
    ) {
        if self.awaits_shares {
            return;
        }
        self.is_outdated = false;
        let vips = VipIndex::all(guard.vips()).filter(|vip| guard.takes_part_in_spread_check(*vip));
        let vips = vips.filter_map(|vip| {
            let config = &guard.vips()[vip].config;
            let link = &interfaces.interface_of_vip(vip).open.as_ref()?.link;
            Some(SpreadVip {
                shares: self.shares.get(&config.id)?.clone(),
                addresses: config.addresses.clone(),
                interface: VipInterface {
                    index: link.index,
                    name: link.name.clone(),
                    mac: link.mac,
                },
            })
        });
        let vips: Vec<SpreadVip> = vips.collect();
        let nodes = guard.reachability().cluster_node_macs();
        if vips != self.installed || *nodes != self.installed_nodes {
            let name = tables.table_name(OptionalKernelFeature::Spreading);
            let table = (!vips.is_empty()).then(|| {
                table::build_spreading_table(&name, &vips, nodes, &self.ports, self.rule_lifetime)
            });
            tables.install_or_remove(OptionalKernelFeature::Spreading, table);
            self.installed = vips;
            self.installed_nodes.clone_from(nodes);
        }
    }

    /// Starts an attempt of the spread check, which tests whether packets can be passed to another
    /// node: sends the test datagrams of VIPs to their `peers`, and starts to read the replies.
    /// Also renews the lifetime of the spreading rules. VIPs with the same interface and peer share
    /// the datagrams of each IP version.
    pub(crate) fn start_spread_check_attempt(
        &mut self,
        peers: &[(VipIndex, Mac)],
        guard: &Guard,
        interfaces: &Interfaces,
        tables: &mut GuardNftTables,
    ) {
        self.install_rules_if_changed(guard, interfaces, tables);
        if self.installed.is_empty() {
            return;
        }
        let mut sources = BTreeMap::new();
        let mut checks = Vec::new();
        for &(vip, peer) in peers {
            let Some(open) = &interfaces.interface_of_vip(vip).open else {
                continue;
            };
            let config = &guard.vips()[vip].config;
            // The rules of the tunnel limit the segments instead.
            let mtu = if config.is_routed {
                SMALL
            } else {
                open.link.mtu
            };
            let mut sent_from = BTreeSet::new();
            for address in &config.addresses {
                let path = (open.link.index, peer, address.is_ipv4());
                let source = sources.entry(path).or_insert_with(|| {
                    for size in [mtu; DATAGRAMS].into_iter().chain([SMALL]) {
                        // A send error looks like a missing reply.
                        let _ = open
                            .neighbours
                            .send_spread_check_datagram(*address, size, peer);
                    }
                    *address
                });
                sent_from.insert(*source);
            }
            checks.push((vip, peer, mtu, sent_from));
        }
        let name = tables.table_name(OptionalKernelFeature::Spreading);
        if !checks.is_empty() {
            let requests = table::spread_check_result_requests(&name);
            let dump = tables.keeper.requests.run_on_thread(move |socket| {
                let replies = requests
                    .iter()
                    .flat_map(|dump| request(socket, dump).and_then(Reply::into_result));
                Ok(replies.flatten().collect::<Vec<_>>())
            });
            self.attempt = Some(tokio::spawn(async move {
                let parts = dump.wait().await.unwrap_or_default();
                let replies: BTreeSet<&[u8]> = parts
                    .iter()
                    .flat_map(|part| parse_element_keys(part))
                    .collect();
                let results = checks.into_iter().map(|(vip, peer, mtu, sent_from)| {
                    let has_returned = |size: u16| {
                        sent_from.iter().all(|source| {
                            replies.contains(
                                &*[&octets(*source)[..], &size.to_be_bytes(), &[0; 2]].concat(),
                            )
                        })
                    };
                    let reached = match (has_returned(mtu), has_returned(SMALL)) {
                        (true, _) => SpreadCheckResult::ByAll,
                        (false, true) => SpreadCheckResult::BySmall(mtu),
                        (false, false) => SpreadCheckResult::ByNone,
                    };
                    GuardEvent::SpreadingChecked(vip, peer, reached)
                });
                results.collect()
            }));
        }
        tables
            .keeper
            .renew_table_lifetimes(OptionalKernelFeature::Spreading);
    }
}

#[async_trait(?Send)]
impl Part for ClientSpreading {
    async fn work(&mut self, shared: &mut Shared) -> FollowUp {
        if self.is_outdated {
            self.install_rules_if_changed(&shared.guard, &shared.interfaces, &mut shared.tables);
        }
        FollowUp::None
    }

    /// Passes the results of an attempt of the spread check to the state machine.
    fn poll_event(&mut self, context: &mut Context<'_>, shared: &mut Shared) -> Poll<FollowUp> {
        for event in ready!(poll_task(&mut self.attempt, context)) {
            shared.guard.handle(event, now());
        }
        Poll::Ready(FollowUp::None)
    }
}
