//! How long connections continue on a former holder.

use super::*;
use crate::DrainLimit;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

fn with_timeout(timeout: Option<Duration>) -> Settings {
    let mut settings = settings(101, &["web1"], &[]);
    settings.vips[0].local_ports = vec![443];
    settings.vips[0].drain_timeout = timeout;
    settings.services[0].drain_timeout = timeout;
    settings
}

impl TestNode {
    /// Runs while another node holds the VIP, and this one has an open connection. Returns the cuts.
    fn drain_for(&mut self, time: Duration) -> Vec<(Option<ServiceId>, DrainLimit)> {
        let holder = VipAdvertisement {
            vip: VIP,
            state: VipState::Active,
            effective_priority: 200,
            held_for: MINUTE * 600,
            mac: Mac([4; 6]),
            ..VipAdvertisement::default()
        };
        let end = self.now + time;
        while self.now < end {
            self.receive_from(2, 2, |sent| sent.vips = vec![holder]);
            let connections = 1;
            self.handle(Input::Vip(
                VIP,
                VipInput::ConnectionsCounted { connections },
            ));
            self.run_for(Duration::from_millis(50));
        }
        let cuts = self.outputs.drain(..).filter_map(|output| match output {
            Output::DrainingOver { service, limit, .. } => Some((service, limit)),
            _ => None,
        });
        cuts.collect()
    }

    #[track_caller]
    fn assert_drains_for(&mut self, time: Duration) {
        assert_eq!(self.drain_for(time), []);
        assert_eq!(self.core.vips()[0].draining_connections(), Some(1));
    }

    /// Asserts that the connections are cut, once, between 1 s before and 1 s after `time`.
    #[track_caller]
    fn assert_cut_after(&mut self, time: Duration, limit: DrainLimit) {
        self.assert_drains_for(time.saturating_sub(SECOND));
        assert_eq!(
            self.drain_for(SECOND * 2),
            [(None, limit), (Some(WEB), limit)]
        );
        assert!(!self.core.vips()[0].has_addresses_hidden_from_arp());
    }

    fn set_own_state(&mut self, state: AdminState) {
        self.handle(Input::Override {
            target: OverrideTarget::Node { node: "ha1".into() },
            entry: Override::new(
                OverrideValue::State(state),
                OverrideStamp {
                    milliseconds: self.now.as_nanos() / 1_000_000,
                    writer: MemberId(1),
                },
            ),
        });
    }
}

#[test]
fn without_a_timeout_only_a_drain_that_lasts_for_5_minutes_ends_the_connections() {
    let mut node = TestNode::holding(with_timeout(None));
    node.assert_drains_for(MINUTE * 6);
    node.set_own_state(AdminState::Drain);
    node.assert_drains_for(MINUTE * 4);
    node.set_own_state(AdminState::Ready);
    node.assert_drains_for(MINUTE * 2);
    node.set_own_state(AdminState::Drain);
    node.assert_cut_after(MINUTE * 5, DrainLimit::DrainCommand);
}

#[test]
fn a_configured_timeout_counts_from_the_move_also_on_a_drained_node() {
    let mut node = TestNode::holding(with_timeout(Some(MINUTE * 7)));
    node.assert_drains_for(MINUTE);
    node.set_own_state(AdminState::Drain);
    node.assert_cut_after(MINUTE * 6, DrainLimit::DrainTimeout);
}

#[test]
fn a_stop_ends_the_connections_after_30_seconds() {
    let mut node = TestNode::holding(with_timeout(None));
    node.assert_drains_for(SECOND * 5);
    node.handle(Input::Node(NodeInput::Shutdown));
    node.assert_cut_after(SECOND * 30, DrainLimit::NodeStop);
}

#[test]
fn own_clients_that_miss_the_holder_end_the_connections_only_if_they_still_come_after_5_minutes() {
    let mut node = TestNode::holding(with_timeout(None));
    node.assert_drains_for(SECOND * 5);
    for _ in 0..2 {
        node.handle(Input::Vip(VIP, VipInput::OwnClientStayed));
        node.assert_drains_for(MINUTE * 3);
    }
    node.handle(Input::Vip(VIP, VipInput::OwnClientStayed));
    let limit = DrainLimit::OwnClients;
    assert_eq!(node.drain_for(SECOND), [(None, limit), (Some(WEB), limit)]);
}

#[test]
fn a_vip_without_local_ports_has_only_the_connections_of_its_services_cut() {
    let mut settings = with_timeout(Some(SECOND * 5));
    settings.vips[0].local_ports.clear();
    assert_eq!(
        TestNode::holding(settings).drain_for(SECOND * 6),
        [(Some(WEB), DrainLimit::DrainTimeout)]
    );
}

#[test]
fn the_draining_ends_when_the_kernel_refuses_to_pass_packets_on() {
    let mut node = TestNode::holding(with_timeout(None));
    node.assert_drains_for(SECOND * 5);
    node.handle(Input::Guard(GuardInput::RingRefused(true)));
    node.drain_for(SECOND);
    assert!(!node.core.vips()[0].has_addresses_hidden_from_arp());
}
