//! Recent faults that the status reports as problems, and that no other part of the node stores.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;

use chinthe_config::Confidential;
use chinthe_core::{BackendId, Mac, ServiceId, Services, Time, Verdict, VipId, Vips};
use chinthe_proxy::Source;
use chinthe_wire::seal::Reject;

/// How long the status reports a fault whose end can't be observed, counted from its last
/// occurrence.
pub(super) const RECENT: Duration = Duration::from_secs(10);
/// How long the status reports that a service has closed a client for lack of a backend. This is
/// shorter than `RECENT`, because waiting clients are still closed some seconds after the repair.
pub(super) const TURNED_AWAY: Duration = Duration::from_secs(5);
/// Full backends keep turning clients away if they have done so to this number of clients, over at
/// least `OVERLOAD_TIME`, and without a pause of `OVERLOAD_PAUSE`. A single burst is no outage.
const OVERLOAD_CLIENTS: u32 = 3;
const OVERLOAD_TIME: Duration = Duration::from_secs(10);
const OVERLOAD_PAUSE: Duration = Duration::from_secs(30);
/// For this long after a backend has come up, closed clients are not counted as a problem. The
/// proxy needs that time to get the new pool and to report the clients that it closed before.
const PROXY_DELAY: Duration = Duration::from_millis(250);
/// If a second holder of a VIP appears within this time after a pause of this node's control loop,
/// that node is assumed to have taken the VIP during the pause.
const AFTER_PAUSE: Duration = Duration::from_secs(1);
/// The interval of the ARP or ND probes with which a holder looks for other machines that use its
/// VIPs.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Rejected messages from a peer, such as those with a wrong secret, become a problem only if they
/// keep arriving for this long. A single datagram proves little.
const REPEATED: Duration = Duration::from_secs(2);
/// The maximum number of source addresses whose refused messages are tracked. It needs a limit
/// because source addresses can be forged.
const MAX_REFUSED: usize = 16;

/// The recent faults of this node. The control loop records them.
#[derive(Debug, Clone, Default)]
pub struct Incidents {
    refused: BTreeMap<IpAddr, RejectionPeriod>,
    /// For each service that has reached a connection limit: the client address that had most of
    /// the connections, if there was one.
    main_sources: BTreeMap<ServiceId, Option<Source>>,
    /// When a client of each service was last closed because no backend served it.
    turned_away: BTreeMap<ServiceId, Time>,
    /// The latest clients of each service that were closed because its backends were full.
    without_place: BTreeMap<ServiceId, ClientsWithoutPlace>,
    /// Since when each backend is down that is so. A snapshot shares the map.
    down_since: Arc<BTreeMap<BackendId, Timestamp>>,
    /// When a backend of each service last went from down to up.
    risen: BTreeMap<ServiceId, Time>,
    /// For each VIP, the last machine outside the cluster that has answered ARP or ND for it, and
    /// when.
    foreign_hosts: BTreeMap<VipId, (Mac, Time)>,
    /// When a member last advertised each MAC address.
    member_macs: BTreeMap<Mac, Time>,
    /// When this node last probed for other machines that use each VIP that it holds.
    probed: BTreeMap<VipId, Time>,
    /// When a check last failed for lack of file descriptors or memory.
    pub(super) out_of_resources: Option<Time>,
    /// When the firewall last dropped packets that this node passes on to a VIP's old holder.
    pub copies_dropped_at: Option<Time>,
    /// When the control loop was last late by more than a quarter of `hang_timeout`.
    pub(super) late_at: Option<Time>,
    /// When the control loop last continued after a pause of any length.
    resumed_at: Option<Time>,
    /// When this node last found that another node had taken one of its VIPs while its control loop
    /// was paused.
    pub(super) replaced_at: Option<Time>,
    /// The error of the latest reload of the configuration. `None` if it succeeded.
    pub reload_error: Option<Confidential>,
    /// Whether `reload_error` is that of the running file, which a start has applied.
    pub runs_refused_file: bool,
    /// Why this node's configuration files on disk are invalid, as found by the check step of a
    /// cluster-wide reload.
    pub file_error: Option<Confidential>,
}

#[derive(Debug, Clone, Copy)]
struct RejectionPeriod {
    reject: Reject,
    since: Time,
    last: Time,
}

/// A series of clients that were closed because their backends were full.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClientsWithoutPlace {
    count: u32,
    first_at: Time,
    pub(super) last_at: Time,
}

impl ClientsWithoutPlace {
    /// Whether the series is long enough for an outage, and has not ended.
    pub(super) fn is_lasting(self, now: Time) -> bool {
        self.count >= OVERLOAD_CLIENTS
            && self.last_at.since(self.first_at) >= OVERLOAD_TIME
            && now.since(self.last_at) < OVERLOAD_PAUSE
    }
}

impl Incidents {
    /// Records that the control loop ran `late` by this duration. By itself that is a problem only
    /// if it exceeds a quarter of `hang_timeout`.
    pub fn record_control_loop_pause(&mut self, late: Duration, hang_timeout: Duration, now: Time) {
        self.resumed_at = Some(now);
        if late > hang_timeout / 4 {
            self.late_at = Some(now);
        }
    }

    /// Records that another member also holds a VIP that this node holds. Just after a pause of the
    /// control loop, this shows that the whole machine was paused: no node takes over an address
    /// for which the kernel still answers.
    pub fn record_split_brain_after_pause(&mut self, now: Time) {
        if self
            .resumed_at
            .is_some_and(|at| now.since(at) < AFTER_PAUSE)
        {
            self.replaced_at = Some(now);
        }
    }

    /// Removes the incidents of VIPs, services and backends that no longer exist.
    pub fn remove_unconfigured(&mut self, vips: &Vips, services: &Services) {
        self.foreign_hosts.retain(|id, _| vips.get(*id).is_some());
        self.probed.retain(|id, _| vips.get(*id).is_some());
        self.main_sources
            .retain(|id, _| services.get(*id).is_some());
        self.turned_away.retain(|id, _| services.get(*id).is_some());
        self.without_place
            .retain(|id, _| services.get(*id).is_some());
        self.risen.retain(|id, _| services.get(*id).is_some());
        Arc::make_mut(&mut self.down_since).retain(|id, _| services.backend(*id).is_some());
    }

    /// Records that a backend has got a new verdict.
    pub fn record_verdict(&mut self, backend: BackendId, verdict: Verdict, at: Timestamp) {
        if verdict == Verdict::Down {
            Arc::make_mut(&mut self.down_since).insert(backend, at);
        } else if self.down_since.contains_key(&backend) {
            Arc::make_mut(&mut self.down_since).remove(&backend);
        }
    }

    pub(crate) fn down_since(&self, backend: BackendId) -> Option<Timestamp> {
        self.down_since.get(&backend).copied()
    }

    /// Records that a backend of the service has gone from down to up.
    pub fn record_backend_up(&mut self, service: ServiceId, now: Time) {
        self.risen.insert(service, now);
    }

    /// Records that a client was closed because no backend served it: all backends refuse
    /// connections. Ignored for `PROXY_DELAY` after a backend has come up.
    pub fn record_unserved_client(&mut self, service: ServiceId, now: Time) {
        if self
            .risen
            .get(&service)
            .is_none_or(|at| now.since(*at) >= PROXY_DELAY)
        {
            self.turned_away.insert(service, now);
        }
    }

    /// Records that a client was closed because the service's backends were full.
    pub fn record_client_without_place(&mut self, service: ServiceId, now: Time) {
        let before = self.clients_without_place(service);
        let before = before.filter(|clients| now.since(clients.last_at) < OVERLOAD_PAUSE);
        let clients = ClientsWithoutPlace {
            count: before.map_or(1, |clients| clients.count.saturating_add(1)),
            first_at: before.map_or(now, |clients| clients.first_at),
            last_at: now,
        };
        self.without_place.insert(service, clients);
    }

    pub(super) fn clients_without_place(&self, service: ServiceId) -> Option<ClientsWithoutPlace> {
        self.without_place.get(&service).copied()
    }

    pub(super) fn has_recent_unserved_client(&self, service: ServiceId, now: Time) -> bool {
        self.turned_away
            .get(&service)
            .is_some_and(|at| now.since(*at) < TURNED_AWAY)
    }

    /// Records that a service has reached a connection limit. `source` is the client address that
    /// had most of the connections, if there was one.
    pub fn record_top_client_at_limit(&mut self, service: ServiceId, source: Option<Source>) {
        self.main_sources.insert(service, source);
    }

    /// The client address that had most of the connections when the service last reached a
    /// connection limit.
    pub fn top_client_at_limit(&self, service: ServiceId) -> Option<Source> {
        self.main_sources.get(&service).copied().flatten()
    }

    /// Records a refused datagram, if the reason is one that an operator can fix, such as another
    /// secret or cluster name.
    pub fn record_rejected_datagram(&mut self, from: SocketAddr, reject: Reject, now: Time) {
        if !matches!(
            reject,
            Reject::Key | Reject::Forged | Reject::Cluster | Reject::Version | Reject::Own
        ) {
            return;
        }
        self.refused
            .retain(|_, refused| now.since(refused.last) < RECENT);
        if self.refused.len() < MAX_REFUSED || self.refused.contains_key(&from.ip()) {
            let refused = self.refused.entry(from.ip()).or_insert(RejectionPeriod {
                reject,
                since: now,
                last: now,
            });
            refused.reject = reject;
            refused.last = now;
        }
    }

    /// The source addresses whose messages this node has been rejecting for at least `REPEATED`,
    /// each with the latest reason.
    pub(super) fn repeatedly_rejected_senders(
        &self,
        now: Time,
    ) -> impl Iterator<Item = (IpAddr, Reject)> {
        let recent = self.refused.iter().filter(move |(_, refused)| {
            now.since(refused.last) < RECENT && refused.last.since(refused.since) >= REPEATED
        });
        recent.map(|(address, refused)| (*address, refused.reject))
    }

    /// Records the MAC addresses that the members advertise now.
    pub fn record_member_macs(&mut self, macs: impl Iterator<Item = Mac>, now: Time) {
        self.member_macs.retain(|_, at| now.since(*at) < RECENT);
        self.member_macs.extend(macs.map(|mac| (mac, now)));
    }

    /// Whether a member has advertised this MAC address lately, for any VIP.
    pub fn was_member_mac(&self, mac: Mac) -> bool {
        self.member_macs.contains_key(&mac)
    }

    /// Records that a machine outside the cluster has answered ARP or ND for a VIP's address.
    pub fn record_foreign_host(&mut self, vip: VipId, mac: Mac, now: Time) {
        self.foreign_hosts.insert(vip, (mac, now));
    }

    pub(super) fn conflicting_host_mac(&self, vip: VipId, now: Time) -> Option<Mac> {
        let (mac, at) = self.foreign_hosts.get(&vip)?;
        // While this node holds the VIP, the foreign machine is reported until it fails to answer a
        // probe.
        (now.since(*at) < RECENT || self.probed.contains_key(&vip)).then_some(*mac)
    }

    /// Chooses the VIP to probe now for other machines that use its address. One probe is sent per
    /// second, and the `held` VIPs take turns.
    pub fn next_vip_to_probe_for_conflict(
        &mut self,
        held: impl Iterator<Item = VipId>,
        now: Time,
    ) -> Option<VipId> {
        if self
            .probed
            .values()
            .any(|at| now.since(*at) < PROBE_INTERVAL)
        {
            return None;
        }
        let held: BTreeSet<VipId> = held.collect();
        self.probed.retain(|vip, _| held.contains(vip));
        let vip = *held.iter().min_by_key(|vip| self.probed.get(vip))?;
        let before = self.probed.insert(vip, now);
        if self
            .foreign_hosts
            .get(&vip)
            .is_some_and(|(_, answered_at)| Some(*answered_at) < before)
        {
            self.foreign_hosts.remove(&vip);
        }
        Some(vip)
    }

    /// Records that this node had no file descriptor or memory left.
    pub fn record_resource_shortage(&mut self, now: Time) {
        self.out_of_resources = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time::from_nanos(seconds * 1_000_000_000)
    }

    #[test]
    fn a_peer_is_refused_while_its_messages_arrive_with_another_secret() {
        let peer = "192.0.2.1:7780".parse().unwrap();
        let mut incidents = Incidents::default();
        incidents.record_rejected_datagram(peer, Reject::Key, at(1));
        assert_eq!(
            incidents.repeatedly_rejected_senders(at(2)).count(),
            0,
            "one datagram proves nothing"
        );
        incidents.record_rejected_datagram(peer, Reject::Unproven, at(3));
        assert_eq!(
            incidents.repeatedly_rejected_senders(at(3)).count(),
            0,
            "a first contact is no refusal"
        );
        incidents.record_rejected_datagram(peer, Reject::Key, at(4));
        assert_eq!(
            incidents
                .repeatedly_rejected_senders(at(4))
                .collect::<Vec<_>>(),
            [(peer.ip(), Reject::Key)]
        );
        assert_eq!(
            incidents.repeatedly_rejected_senders(at(14)).count(),
            0,
            "it has stopped"
        );
    }

    #[test]
    fn refused_messages_from_many_addresses_use_little_memory() {
        let mut incidents = Incidents::default();
        for host in 0..=u8::MAX {
            let from = SocketAddr::from(([192, 0, 2, host], 7780));
            incidents.record_rejected_datagram(from, Reject::Cluster, at(1));
            incidents.record_rejected_datagram(from, Reject::Cluster, at(4));
        }
        assert_eq!(
            incidents.repeatedly_rejected_senders(at(4)).count(),
            MAX_REFUSED
        );
    }

    #[test]
    fn a_foreign_host_counts_until_it_no_longer_answers() {
        let vips = [VipId(1), VipId(2)];
        let mac = Mac([2; 6]);
        let mut incidents = Incidents::default();
        let probed: Vec<_> = (1..=4)
            .map(|second| incidents.next_vip_to_probe_for_conflict(vips.into_iter(), at(second)))
            .collect();
        assert_eq!(
            probed,
            [
                Some(VipId(1)),
                Some(VipId(2)),
                Some(VipId(1)),
                Some(VipId(2))
            ]
        );
        assert_eq!(
            incidents.next_vip_to_probe_for_conflict(vips.into_iter(), at(4)),
            None,
            "one question per second"
        );
        incidents.record_foreign_host(VipId(1), mac, at(4));
        incidents.next_vip_to_probe_for_conflict(vips.into_iter(), at(5));
        assert_eq!(incidents.conflicting_host_mac(VipId(1), at(30)), Some(mac));
        incidents.next_vip_to_probe_for_conflict(vips.into_iter(), at(31));
        incidents.next_vip_to_probe_for_conflict(vips.into_iter(), at(32));
        assert_eq!(
            incidents.conflicting_host_mac(VipId(1), at(32)),
            None,
            "it has not answered the last question"
        );
    }

    #[test]
    fn a_mac_address_stays_a_members_for_ten_seconds() {
        let mac = Mac([2; 6]);
        let mut incidents = Incidents::default();
        incidents.record_member_macs([mac].into_iter(), at(1));
        let is_known = [10, 11].map(|second| {
            incidents.record_member_macs([].into_iter(), at(second));
            incidents.was_member_mac(mac)
        });
        assert_eq!(is_known, [true, false]);
    }

    #[test]
    fn a_client_that_was_closed_just_before_a_backend_returned_does_not_prolong_the_problem() {
        let service = ServiceId(1);
        let mut incidents = Incidents::default();
        incidents.record_backend_up(service, at(1));
        let counts = [1, 2].map(|second| {
            incidents.record_unserved_client(service, at(second));
            incidents.has_recent_unserved_client(service, at(second))
        });
        assert_eq!(counts, [false, true]);
    }
}
