//! When connections are probed, and when waiting clients eject a backend.

use super::*;

const SECOND: Duration = Duration::from_secs(1);

impl TestNode {
    /// Runs for a second or two beside another node, and returns the probes.
    fn probes_beside(&mut self, state: VipState) -> Vec<(Option<BackendId>, Vec<VipId>)> {
        let theirs = VipAdvertisement {
            vip: VIP,
            state,
            effective_priority: 1,
            mac: Mac([4; 6]),
            ..VipAdvertisement::default()
        };
        for _ in 0..20 {
            self.receive_from(2, 2, |sent| sent.vips = vec![theirs]);
            self.run_for(SECOND / 20);
        }
        let probes = self.outputs.drain(..).filter_map(|output| match output {
            Output::ProbeConnections { backend, except } => Some((backend, except)),
            _ => None,
        });
        probes.collect()
    }

    fn count_waiting(&mut self, waiting: u32) {
        let load = BackendLoad {
            waiting,
            longest_wait: SECOND * waiting,
            ..BackendLoad::default()
        };
        let endpoint = EndpointId::new(address(1), backend("web1"));
        self.handle(Input::BackendLoads([(endpoint, load)].into()));
    }

    fn reaches_backend(&self) -> bool {
        self.core.services()[0].backends()[0].is_up_and_not_ejected()
    }
}

#[test]
fn after_a_cut_the_clients_of_a_vip_are_probed_only_when_no_other_node_holds_it() {
    let mut node = TestNode::holding(settings(101, &["web1"], &[]));
    assert_eq!(node.probes_beside(VipState::Backup), []);
    node.run_for(SECOND * 9);
    assert_eq!(node.probes_beside(VipState::Active), [(None, vec![VIP])]);
    assert_eq!(node.probes_beside(VipState::Backup), [(None, vec![])]);
    assert_eq!(node.probes_beside(VipState::Backup), []);
}

#[test]
fn the_connections_of_a_backend_are_probed_when_it_replies_again() {
    let mut node = TestNode::holding(settings(101, &["web1"], &[]));
    node.check_backend("web1", false);
    node.check_backend("web1", false);
    assert_eq!(node.probes_beside(VipState::Backup), []);
    node.check_backend("web1", true);
    node.check_backend("web1", true);
    assert_eq!(
        node.probes_beside(VipState::Backup),
        [(Some(backend("web1")), vec![])]
    );
}

#[test]
fn a_waiting_client_confirms_a_check_without_a_reply_until_a_client_is_connected() {
    let mut node = TestNode::holding(settings(101, &["web1"], &[]));
    node.count_waiting(1);
    node.check_backend("web1", false);
    node.count_waiting(0);
    assert!(node.reaches_backend());
    node.count_waiting(1);
    assert!(!node.reaches_backend());
    node.run_for(SECOND);
    node.handle(Input::Health(HealthInput::ConnectSucceeded {
        backend: backend("web1"),
        address: address(1),
    }));
    node.count_waiting(1);
    assert!(node.reaches_backend());
}

#[test]
fn the_connections_of_a_backend_are_probed_every_10_seconds_while_a_client_waits_for_a_place() {
    let mut settings = settings(101, &["web1"], &[]);
    settings.services[0].backends[0].max_connections = Some(1);
    let mut node = TestNode::holding(settings);
    let mut count_probes = |waiting, seconds| {
        let (end, mut count) = (node.now + SECOND * seconds, 0);
        while node.now < end {
            node.count_waiting(waiting);
            count += node.probes_beside(VipState::Backup).len();
        }
        count
    };
    assert_eq!(count_probes(0, 5), 0);
    assert_eq!(count_probes(1, 28), 3);
}

#[test]
fn only_a_former_holder_advertises_its_connections_for_leastconn() {
    let mut settings = settings(101, &["web1"], &[]);
    settings.services[0].balance = Balance::LeastConnections;
    let mut node = TestNode::holding(settings);
    let mut advertised_beside = |state| {
        let theirs = VipAdvertisement {
            vip: VIP,
            state,
            effective_priority: if state == VipState::Active { 200 } else { 1 },
            held_for: SECOND * 600,
            mac: Mac([4; 6]),
            ..VipAdvertisement::default()
        };
        let load = BackendLoad {
            open: 3,
            ..BackendLoad::default()
        };
        let endpoint = EndpointId::new(address(1), backend("web1"));
        for _ in 0..20 {
            node.receive_from(2, 2, |sent| sent.vips = vec![theirs]);
            node.handle(Input::BackendLoads([(endpoint, load)].into()));
            node.run_for(SECOND / 20);
        }
        let advertisement = node.core.build_extra_advertisement(node.now);
        let reports = advertisement.extension.backend_loads.into_values();
        reports.map(|report| report.load.open).sum::<u32>()
    };
    assert_eq!(advertised_beside(VipState::Backup), 0);
    assert_eq!(advertised_beside(VipState::Active), 3);
}
