//! The reachability check: whether the interfaces of the VIPs still reach other machines.
//!
//! A switch port can be dead although the link is up. The guard therefore sends an ARP or ND
//! request to one machine on each network, twice a second. Each such request with the wait for its
//! reply is an *attempt*. If no packet arrives, the guard asks all machines that it knows there in
//! quick succession, and reports after about a second that it reaches none. The daemon compares
//! this with the other nodes.
//!
//! The guard also asks the gateways on each interface once a second, and reports whether they
//! answer.
//!
//! The guard learns of machines from ARP packets, from the kernel's neighbour table and routes, and
//! from other nodes. The cluster's nodes don't count: if two nodes don't reach each other, neither
//! knows whose port is dead.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use super::GuardAction;
use super::index::{InterfaceIndex, VipIndex};
use super::protocol::{GuardVip, Report, VipReport};
use super::vip::GuardedVip;
use chinthe_model::{Mac, Time, VipId};

/// How long one attempt to reach a neighbour by ARP or ND lasts while no machine has answered and
/// the result is still open. Otherwise an attempt lasts until the guard's next periodic wake-up.
const QUICK_ATTEMPT_TIME: Duration = Duration::from_millis(50);
/// After this many attempts in a row without an ARP or ND packet from any neighbour, the guard
/// reports that the interface reaches no machine. With 30 % packet loss, a single machine's answers
/// are missing in so many attempts once in 800 cases.
const SILENT_ATTEMPTS: u32 = 10;
/// After this many unanswered attempts to reach a neighbour, the guard slows down from
/// `QUICK_ATTEMPT_TIME` to its normal interval. The daemon has decided by then whether to give up
/// its VIPs.
const QUICK_ATTEMPTS: u32 = 4 * SILENT_ATTEMPTS;
/// The neighbour to which the guard sends its regular ARP or ND requests is replaced by another one
/// after it has been silent for this many attempts.
const REPLACEMENT_ATTEMPTS: u32 = 2;
/// How often the guard sends an ARP or ND request to a gateway.
const GATEWAY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a gateway counts as reachable after its last ARP or ND packet.
const GATEWAY_TIMEOUT: Duration = Duration::from_secs(6);
/// How many machines the guard remembers for each interface.
const MAX_KNOWN: usize = 16;

/// The VIPs, gateways and neighbours of one interface that has a carrier, as read from the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Network {
    /// The guard process's number for the interface.
    pub interface: InterfaceIndex,
    /// The VIPs on the interface.
    pub vips: Vec<VipIndex>,
    /// The gateways of the interface's routes. `None` until the routes have been read.
    pub gateways: Option<Vec<IpAddr>>,
    /// The entries of the kernel's neighbour table.
    pub neighbours: Vec<(IpAddr, Option<Mac>)>,
}

/// Checks by ARP and ND whether each interface of the VIPs still reaches other machines and its
/// gateways.
#[derive(Debug, Clone, Default)]
pub struct ReachabilityWatch {
    interfaces: BTreeMap<InterfaceIndex, InterfaceReachability>,
    /// The MAC addresses of the cluster's nodes.
    nodes: BTreeSet<Mac>,
    /// What was last reported to the daemon about the gateways of each VIP.
    reported_gateways: BTreeMap<VipId, Option<bool>>,
    attempt_began_at: Time,
    /// When the current attempt to reach neighbours by ARP or ND ends. `None` if it lasts until the
    /// guard's next periodic wake-up.
    pub(super) attempt_ends_at: Option<Time>,
}

impl ReachabilityWatch {
    /// The MAC addresses of the cluster's other nodes.
    pub fn cluster_node_macs(&self) -> &BTreeSet<Mac> {
        &self.nodes
    }

    /// The machines on an interface from which packets have arrived, with their MAC addresses.
    pub fn known_neighbours(
        &self,
        interface: InterfaceIndex,
    ) -> impl Iterator<Item = (IpAddr, Option<Mac>)> {
        let interface = self.interfaces.get(&interface).into_iter();
        let known = interface.flat_map(|interface| &interface.known);
        known
            .filter(|known| known.mac.is_some())
            .map(|known| (known.address, known.mac))
    }

    pub(super) fn set_cluster_node_macs(&mut self, nodes: BTreeSet<Mac>, now: Time) {
        for interface in self.interfaces.values_mut() {
            interface.remove_cluster_nodes(&nodes);
        }
        self.nodes = nodes;
        self.attempt_ends_at = Some(now);
    }

    /// Adds a machine that another node reaches to those that get the guard's ARP or ND requests,
    /// and starts the next attempt to reach them at once.
    pub(super) fn add_neighbour_reported_by_peer(
        &mut self,
        interface: InterfaceIndex,
        address: IpAddr,
        now: Time,
    ) {
        self.interfaces
            .entry(interface)
            .or_default()
            .add_neighbour_reported_by_peer(address);
        self.attempt_ends_at = Some(now);
    }

    /// Records an ARP or ND packet from the machine at `address`, which is not a VIP.
    pub(super) fn record_arp_or_nd_packet(
        &mut self,
        interface: InterfaceIndex,
        address: IpAddr,
        mac: Mac,
        now: Time,
    ) {
        let interface = self.interfaces.entry(interface).or_default();
        if let Some(gateway) = interface.gateways.get_mut(&address) {
            gateway.answer = Some((now, mac));
        }
        if !address.is_unspecified() && !self.nodes.contains(&mac) {
            interface.record_packet(address, mac);
        }
    }

    /// Schedules the end of the current attempt to reach neighbours by ARP or ND: now, or as soon
    /// as they have had time to reply.
    pub(super) fn schedule_end_of_probe_attempt(&mut self, now: Time) {
        self.attempt_ends_at
            .get_or_insert(now.max(self.attempt_began_at + QUICK_ATTEMPT_TIME));
    }

    /// Ends one attempt to reach the neighbours and gateways of all interfaces by ARP or ND.
    /// Returns the reports to the daemon about what has changed, and the requests of the next
    /// attempt.
    pub(super) fn end_probe_attempt(
        &mut self,
        networks: &[Network],
        vips: &[GuardedVip],
        now: Time,
    ) -> Vec<GuardAction> {
        let is_vip = |address: &IpAddr| {
            vips.iter()
                .any(|vip| vip.config.addresses.contains(address))
        };
        let report = |vip: &GuardVip, report| GuardAction::Report(Report::Vip(vip.id, report));
        let reported_gateways = std::mem::take(&mut self.reported_gateways);
        let mut actions = Vec::new();
        let mut is_any_unclear = false;
        for network in networks {
            let interface = self.interfaces.entry(network.interface).or_default();
            let own = || network.vips.iter().map(|vip| &vips[*vip].config);
            let addresses: Vec<IpAddr> = own().flat_map(|vip| &vip.addresses).copied().collect();
            let gateways = network.gateways.iter().flatten().copied();
            let gateways = gateways.filter(|gateway| !is_vip(gateway));
            let mut requests =
                interface.take_gateways_due_for_request(gateways.clone(), &addresses, now);
            // Use quick attempts until a gateway has answered, because this node may preempt only
            // after that.
            is_any_unclear |=
                network.gateways.is_none() || requests.iter().any(|(_, mac)| mac.is_none());
            if network.gateways.is_some() {
                for vip in own() {
                    let answers = interface.reaches_gateway(&vip.addresses, now);
                    self.reported_gateways.insert(vip.id, answers);
                    if reported_gateways.get(&vip.id) != Some(&answers) {
                        actions.push(report(vip, VipReport::Gateway(answers)));
                    }
                }
            }
            if (1..=SILENT_ATTEMPTS).contains(&interface.silent) {
                let neighbours = network.neighbours.iter().copied();
                for (address, mac) in neighbours.chain(gateways.map(|gateway| (gateway, None))) {
                    let is_node = mac.is_some_and(|mac| self.nodes.contains(&mac));
                    if !is_node && !is_vip(&address) {
                        interface.add_unconfirmed_neighbour(address, mac);
                    }
                }
            }
            if let Some(AnsweringNeighbour(address)) = interface.end_probe_attempt() {
                actions.extend(own().map(|vip| report(vip, VipReport::Neighbour { address })));
            }
            if interface.silent == 1 {
                actions.push(GuardAction::ReadRoutes);
            }
            is_any_unclear |= interface.are_neighbours_newly_silent();
            requests.extend(interface.neighbours_to_probe());
            actions.push(GuardAction::Ask(network.interface, requests));
        }
        self.attempt_began_at = now;
        self.attempt_ends_at = is_any_unclear.then(|| now + QUICK_ATTEMPT_TIME);
        actions
    }
}

/// What the guard knows of the machines on one interface's network.
#[derive(Debug, Clone, Default)]
struct InterfaceReachability {
    /// The known machines. The one from which a packet arrived last comes first.
    known: Vec<Neighbour>,
    /// The neighbour that gets the guard's regular ARP or ND requests, and that it reports to the
    /// daemon as reachable.
    chosen: Option<IpAddr>,
    /// How many probes in a row the chosen neighbour has left unanswered.
    chosen_silent: u32,
    /// In how many attempts in a row no machine on this network has answered the guard's ARP or ND
    /// requests.
    silent: u32,
    /// The result that was last reported to the daemon.
    reported: Option<AnsweringNeighbour>,
    gateways: BTreeMap<IpAddr, Gateway>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Gateway {
    due_at: Time,
    /// When the gateway last answered, and from which MAC address.
    answer: Option<(Time, Mac)>,
}

impl Gateway {
    /// The gateway's MAC address, if it has answered within the last `time`.
    fn mac_if_answered_within(&self, time: Duration, now: Time) -> Option<Mac> {
        self.answer
            .filter(|(at, _)| now.since(*at) < time)
            .map(|(_, mac)| mac)
    }
}

/// The result for an interface: the address of a machine that answers, or `None` if none does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct AnsweringNeighbour(Option<IpAddr>);

/// A machine on the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Neighbour {
    address: IpAddr,
    /// `None` if only the address is known.
    mac: Option<Mac>,
    /// An ARP or ND packet has arrived from this machine during the current attempt to reach
    /// neighbours.
    heard: bool,
}

impl InterfaceReachability {
    fn record_packet(&mut self, address: IpAddr, mac: Mac) {
        self.known.retain(|known| known.address != address);
        self.evict_oldest_neighbour_if_full();
        self.known.insert(
            0,
            Neighbour {
                address,
                mac: Some(mac),
                heard: true,
            },
        );
    }

    /// Updates the list of gateways to those `present` in the routes, and returns the ones whose
    /// next ARP or ND request is due. Only gateways of the IP versions of `vips` are kept.
    fn take_gateways_due_for_request(
        &mut self,
        present: impl Iterator<Item = IpAddr>,
        vips: &[IpAddr],
        now: Time,
    ) -> Vec<(IpAddr, Option<Mac>)> {
        let present =
            present.filter(|gateway| vips.iter().any(|vip| vip.is_ipv4() == gateway.is_ipv4()));
        let known = |address| {
            (
                address,
                self.gateways.get(&address).copied().unwrap_or_default(),
            )
        };
        self.gateways = present.take(MAX_KNOWN).map(known).collect();
        let due = self
            .gateways
            .iter_mut()
            .filter(|(_, gateway)| now >= gateway.due_at);
        let ask = |(address, gateway): (&IpAddr, &mut Gateway)| {
            gateway.due_at = now + GATEWAY_INTERVAL;
            // Ask by broadcast if the gateway has been silent for a while, because its MAC address
            // may have changed.
            (
                *address,
                gateway.mac_if_answered_within(GATEWAY_TIMEOUT / 3, now),
            )
        };
        due.map(ask).collect()
    }

    /// Whether a gateway answers for each IP version of a VIP that has gateways. `None` if there is
    /// no gateway. See [`VipReport::Gateway`].
    fn reaches_gateway(&self, vip: &[IpAddr], now: Time) -> Option<bool> {
        let versions = [true, false]
            .into_iter()
            .filter(|is_ipv4| vip.iter().any(|ip| ip.is_ipv4() == *is_ipv4));
        let answers = versions.filter_map(|is_ipv4| {
            let gateways = self
                .gateways
                .iter()
                .filter(|(address, _)| address.is_ipv4() == is_ipv4);
            gateways
                .map(|(_, gateway)| {
                    gateway
                        .mac_if_answered_within(GATEWAY_TIMEOUT, now)
                        .is_some()
                })
                .max()
        });
        answers.min()
    }

    /// If the list of known neighbours is full, removes the one that has been silent longest, but
    /// never the one that gets the guard's regular requests.
    fn evict_oldest_neighbour_if_full(&mut self) {
        if self.known.len() >= MAX_KNOWN {
            let oldest = self
                .known
                .iter()
                .rposition(|known| Some(known.address) != self.chosen);
            oldest.map(|oldest| self.known.remove(oldest));
        }
    }

    /// Adds a machine that may be on the network to the known neighbours, unless it is known
    /// already or the list is full.
    fn add_unconfirmed_neighbour(&mut self, address: IpAddr, mac: Option<Mac>) {
        if self.known.len() < MAX_KNOWN && self.known.iter().all(|known| known.address != address) {
            self.known.push(Neighbour {
                address,
                mac,
                heard: false,
            });
        }
    }

    fn add_neighbour_reported_by_peer(&mut self, address: IpAddr) {
        self.evict_oldest_neighbour_if_full();
        self.add_unconfirmed_neighbour(address, None);
        self.silent = self.silent.min(SILENT_ATTEMPTS);
    }

    /// Removes the neighbours with these MAC addresses, which have turned out to be nodes of the
    /// cluster.
    fn remove_cluster_nodes(&mut self, macs: &BTreeSet<Mac>) {
        self.known
            .retain(|known| known.mac.is_none_or(|mac| !macs.contains(&mac)));
        self.chosen = self
            .chosen
            .filter(|chosen| self.known.iter().any(|known| known.address == *chosen));
    }

    /// Ends one attempt to reach this interface's neighbours by ARP or ND. Returns the result for
    /// the daemon if it has changed.
    fn end_probe_attempt(&mut self) -> Option<AnsweringNeighbour> {
        let heard = |address: Option<IpAddr>| {
            self.known
                .iter()
                .any(|n| n.heard && Some(n.address) == address)
        };
        self.chosen_silent = if heard(self.chosen) {
            0
        } else {
            self.chosen_silent + 1
        };
        match self.known.iter().find(|neighbour| neighbour.heard) {
            Some(latest) => {
                self.silent = 0;
                if self.chosen.is_none() || self.chosen_silent >= REPLACEMENT_ATTEMPTS {
                    self.chosen = Some(latest.address);
                    self.chosen_silent = 0;
                }
            }
            None => self.silent = self.silent.saturating_add(1),
        }
        self.known
            .iter_mut()
            .for_each(|neighbour| neighbour.heard = false);
        if self.silent >= SILENT_ATTEMPTS {
            self.chosen = None;
        }
        // At the start, the daemon gets no result until all machines had time to answer.
        let is_known =
            self.chosen.is_some() || self.silent >= SILENT_ATTEMPTS || self.reported.is_some();
        let answering = AnsweringNeighbour(self.chosen);
        (is_known && self.reported != Some(answering)).then(|| *self.reported.insert(answering))
    }

    /// The neighbours that get an ARP or ND request in the next attempt, each with its MAC address
    /// if the request should go by unicast.
    fn neighbours_to_probe(&self) -> impl Iterator<Item = (IpAddr, Option<Mac>)> {
        let is_silent = self.silent > 0;
        let chosen = self.chosen;
        // Ask by broadcast in every second silent attempt, because a machine's MAC address may have
        // changed.
        let by_broadcast = self.silent % 2 == 1;
        self.known
            .iter()
            .filter(move |neighbour| is_silent || Some(neighbour.address) == chosen)
            .map(move |neighbour| {
                let mac = if by_broadcast { None } else { neighbour.mac };
                (neighbour.address, mac)
            })
    }

    /// Whether the interface's known neighbours have fallen silent only recently, so that the guard
    /// keeps sending them ARP or ND requests in quick succession.
    fn are_neighbours_newly_silent(&self) -> bool {
        !self.known.is_empty() && (1..QUICK_ATTEMPTS).contains(&self.silent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GATEWAY: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
    const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 50));
    const MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);

    /// Ends a number of attempts in which these machines answer if they are asked. Returns all
    /// reports.
    fn run_attempts(
        interface: &mut InterfaceReachability,
        count: u32,
        answering: &[IpAddr],
    ) -> Vec<Option<IpAddr>> {
        let mut reports = Vec::new();
        for _ in 0..count {
            let asked: Vec<IpAddr> = interface
                .neighbours_to_probe()
                .map(|(address, _)| address)
                .collect();
            for address in asked.iter().filter(|address| answering.contains(address)) {
                interface.record_packet(*address, MAC);
            }
            reports.extend(
                interface
                    .end_probe_attempt()
                    .map(|AnsweringNeighbour(neighbour)| neighbour),
            );
        }
        reports
    }

    #[test]
    fn an_interface_reaches_a_machine_as_long_as_it_answers() {
        let mut interface = InterfaceReachability::default();
        interface.record_packet(CLIENT, MAC);
        assert_eq!(run_attempts(&mut interface, 1, &[]), [Some(CLIENT)]);
        assert_eq!(run_attempts(&mut interface, 100, &[CLIENT]), []);
        assert!(!interface.are_neighbours_newly_silent());
        assert_eq!(run_attempts(&mut interface, SILENT_ATTEMPTS - 1, &[]), []);
        assert!(interface.are_neighbours_newly_silent());
        assert_eq!(run_attempts(&mut interface, 1, &[]), [None]);
        assert_eq!(run_attempts(&mut interface, QUICK_ATTEMPTS, &[]), []);
        assert!(
            !interface.are_neighbours_newly_silent(),
            "the attempts slow down"
        );
        assert_eq!(run_attempts(&mut interface, 2, &[CLIENT]), [Some(CLIENT)]);
    }

    #[test]
    fn when_the_chosen_machine_is_switched_off_another_one_takes_its_place() {
        let mut interface = InterfaceReachability::default();
        interface.record_packet(CLIENT, MAC);
        interface.add_unconfirmed_neighbour(GATEWAY, None);
        assert_eq!(
            run_attempts(&mut interface, 10, &[CLIENT, GATEWAY]),
            [Some(CLIENT)]
        );
        assert_eq!(
            run_attempts(&mut interface, 10, &[GATEWAY]),
            [Some(GATEWAY)]
        );
    }

    #[test]
    fn a_machine_that_another_node_reaches_is_asked_at_once() {
        let mut interface = InterfaceReachability::default();
        assert_eq!(
            run_attempts(&mut interface, QUICK_ATTEMPTS, &[GATEWAY]),
            [None],
            "it knows no machine"
        );
        interface.add_neighbour_reported_by_peer(GATEWAY);
        assert!(interface.are_neighbours_newly_silent());
        assert_eq!(run_attempts(&mut interface, 1, &[GATEWAY]), [Some(GATEWAY)]);
    }

    #[test]
    fn nodes_of_the_cluster_do_not_count() {
        let mut watch = ReachabilityWatch::default();
        watch.record_arp_or_nd_packet(InterfaceIndex(0), CLIENT, MAC, Time::ZERO);
        watch.set_cluster_node_macs([MAC].into(), Time::ZERO);
        watch.record_arp_or_nd_packet(InterfaceIndex(0), GATEWAY, MAC, Time::ZERO);
        assert!(watch.interfaces[&InterfaceIndex(0)].known.is_empty());
    }

    #[test]
    fn a_machine_that_turns_out_to_be_a_node_is_reported_no_longer() {
        let mut interface = InterfaceReachability::default();
        interface.record_packet(CLIENT, MAC);
        assert_eq!(run_attempts(&mut interface, 1, &[]), [Some(CLIENT)]);
        interface.remove_cluster_nodes(&[MAC].into());
        assert_eq!(run_attempts(&mut interface, 1, &[]), [None]);
    }

    #[test]
    fn the_number_of_known_machines_is_limited() {
        let mut interface = InterfaceReachability::default();
        for host in 0..=255 {
            interface.record_packet(IpAddr::from([192, 0, 2, host]), MAC);
        }
        interface.add_neighbour_reported_by_peer(IpAddr::from([198, 51, 100, 1]));
        assert_eq!(interface.known.len(), MAX_KNOWN);
        assert_eq!(
            run_attempts(&mut interface, 2, &[]).len(),
            1,
            "it reaches the latest one"
        );
        assert!(
            interface
                .neighbours_to_probe()
                .any(|(address, _)| address == IpAddr::from([198, 51, 100, 1]))
        );
    }
}
