//! Backends with several addresses from the file or from commands.

use std::sync::Arc;

use super::*;
use crate::model::{Caller, CommandRefusal, OverrideCommand, Owner, Registration};

fn server(number: usize) -> SocketAddr {
    ([10, 0, (number / 250) as u8, (number % 250) as u8], 80).into()
}

/// A node whose backend `a` is a group, beside the single server `b`.
fn with_group(address: BackendAddress, weight_per_address: bool) -> (TestNode, Settings) {
    let mut settings = settings(101, &["a", "b"], &[]);
    let mut node = TestNode::holding(settings.clone());
    let group = &mut settings.services[0].backends[0];
    (group.address, group.weight_per_address) = (address, weight_per_address);
    node.reload(settings.clone());
    (node, settings)
}

fn list(count: usize) -> BackendAddress {
    BackendAddress::List((0..count).map(server).collect())
}

fn registered(from: &str) -> BackendAddress {
    let from = vec![from.parse().unwrap()];
    BackendAddress::Registered(Arc::new(Registration {
        from,
        ..Registration::default()
    }))
}

fn pass(node: &mut TestNode, number: usize) {
    node.handle(Input::Health(HealthInput::HealthChecked {
        backend: backend("a"),
        address: Some(server(number)),
        failure: None,
        age: Duration::ZERO,
        is_extra: false,
    }));
}

fn add(node: &mut TestNode, number: usize) -> Result<(), CommandRefusal> {
    let service = node.core.services()[0].name().into();
    let target = OverrideTarget::Address {
        service,
        backend: "a".into(),
        address: server(number),
    };
    let owner = Owner {
        caller: Caller::Token,
        label: String::new(),
    };
    let command = OverrideCommand::new(target, OverrideValue::Registered(true), owner);
    for (target, entry) in node.core.plan_command(&command, node.now, 1)? {
        node.handle(Input::Command { target, entry });
    }
    Ok(())
}

/// How many clients the group gets for each one of the single server.
fn ratio(node: &TestNode) -> f64 {
    let pool = node.core.services().pools().into_values().next().unwrap();
    let weight = |name| -> f64 {
        let own = pool
            .targets
            .iter()
            .filter(|one| one.backend == backend(name));
        own.map(|one| f64::from(one.weight)).sum()
    };
    weight("a") / weight("b")
}

#[test]
fn the_addresses_share_their_weight_unless_each_has_it() {
    for (count, is_per_address, expected) in [(9, false, 1.0), (9, true, 9.0), (700, false, 1.0)] {
        let (mut node, _) = with_group(list(count), is_per_address);
        (0..count).for_each(|number| pass(&mut node, number));
        assert!(
            (ratio(&node) / expected - 1.0).abs() < 0.02,
            "{count}: {}",
            ratio(&node)
        );
    }
}

#[test]
fn a_longer_list_keeps_its_healthy_addresses_and_uses_a_new_one_after_one_check() {
    let (mut node, mut settings) = with_group(list(1), true);
    pass(&mut node, 0);
    settings.services[0].backends[0].address = list(2);
    node.reload(settings);
    assert_eq!(ratio(&node) as u8, 1);
    pass(&mut node, 1);
    assert_eq!(ratio(&node) as u8, 2);
}

#[test]
fn a_group_takes_a_thousand_addresses_and_a_wrong_file_loses_none() {
    let (mut node, mut settings) = with_group(registered("10.0.0.0/8"), false);
    for number in 0..1000 {
        assert_eq!(add(&mut node, number), Ok(()));
    }
    assert_eq!(add(&mut node, 1000), Err(CommandRefusal::GroupIsFull));
    assert_eq!(add(&mut node, 5), Ok(()));
    for (from, expected) in [("10.0.0.0/24", 250), ("10.0.0.0/8", 1000)] {
        settings.services[0].backends[0].address = registered(from);
        node.reload(settings.clone());
        node.run_for(Duration::from_secs(5));
        assert_eq!(
            node.core.services()[0].backends()[0].endpoints().len(),
            expected
        );
    }
}
