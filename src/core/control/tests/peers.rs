//! What a holder does for the other nodes, and for its guard.

use super::*;

fn backup() -> VipAdvertisement {
    VipAdvertisement {
        vip: VIP,
        state: VipState::Backup,
        effective_priority: 1,
        mac: Mac([4; 6]),
        ..VipAdvertisement::default()
    }
}

impl TestNode {
    /// Runs while another node advertises this entry.
    fn run_beside(&mut self, other: VipAdvertisement, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.receive_from(2, 2, |sent| sent.vips = vec![other]);
            self.run_for(Duration::from_millis(50));
        }
    }
}

#[test]
fn a_holder_checks_the_ports_of_a_backup_but_not_those_of_a_node_that_is_no_candidate() {
    let checks_port = |other| {
        let mut settings = settings(101, &["web1"], &[]);
        settings.services[0].path_check = Some(PathCheckSettings {
            listen: vec![address(100)],
            listeners: vec![(Ipv4Addr::UNSPECIFIED, 80).into()],
            is_forwarded: false,
        });
        let mut node = TestNode::holding(settings);
        node.run_beside(other, Duration::from_secs(3));
        node.outputs.iter().any(|output| match output {
            Output::CheckPaths(checks) => {
                (checks.values()).any(|check| check.path.address == address(2))
            }
            _ => false,
        })
    };
    assert!(checks_port(backup()));
    assert!(!checks_port(VipAdvertisement {
        state: VipState::Initialize,
        ineligibility: Some(Cause::Ineligible),
        ..backup()
    }));
}

#[test]
fn a_reload_needs_a_new_guard_if_it_removes_a_vip_but_not_for_a_priority() {
    let mut settings = settings(101, &["web1"], &[]);
    settings.vips.push(VipSettings {
        id: VipId(2),
        name: "vi_2".into(),
        addresses: vec![address(101).ip()],
        ..settings.vips[0].clone()
    });
    let mut node = TestNode::holding(settings.clone());
    settings.vips[0].base_priority = 90;
    node.reload(settings.clone());
    assert!(!node.core.vips.take_needs_new_guard());
    settings.vips.pop();
    node.reload(settings);
    assert!(node.core.vips.take_needs_new_guard());
}

#[test]
fn a_stored_drain_applies_once_another_node_can_hold_this_very_vip() {
    let of_other_vip = VipAdvertisement {
        vip: VipId(2),
        ..backup()
    };
    let ineligible = VipAdvertisement {
        state: VipState::Initialize,
        ineligibility: Some(Cause::Ineligible),
        ..backup()
    };
    for (other, state) in [
        (of_other_vip, AdminState::Ready),
        (ineligible, AdminState::Ready),
        (backup(), AdminState::Drain),
    ] {
        let start = || TestNode::holding(settings(101, &["web1"], &[]));
        let (mut earlier, mut node) = (start(), start());
        let own = OverrideTarget::Node { node: "ha1".into() };
        let drain = commands::command("", own, OverrideValue::State(AdminState::Drain));
        earlier.give(&drain.forced()).unwrap();
        let disk = crate::StoredOverrides::new(earlier.core.overrides(), earlier.now, 1);
        node.core.load_overrides(disk, node.now, 1);
        node.run_beside(other, Duration::from_secs(1));
        node.handle(Input::Node(NodeInput::Synced));
        node.run_beside(other, Duration::from_secs(1));
        let applied = node.core.overrides().node_state("ha1", node.now);
        assert_eq!(applied, state, "{other:?}");
    }
}
