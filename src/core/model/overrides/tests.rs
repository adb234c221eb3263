//! Tests of the table of overrides.

use std::collections::BTreeSet;
use std::time::Duration;

use proptest::prelude::*;

use super::AdminState::{Drain, Maint, Ready};
use super::*;

const NOW: Time = Time::ZERO;
const MINUTE: Duration = Duration::from_secs(60);

fn backend(name: &str) -> OverrideTarget {
    OverrideTarget::Backend {
        service: "myweb".into(),
        backend: name.into(),
    }
}

fn web1() -> OverrideTarget {
    backend("web1")
}

fn everywhere() -> OverrideTarget {
    web1().in_all_services().expect("it is a backend")
}

fn set_state(state: AdminState, milliseconds: u64, writer: u64) -> Override {
    let stamp = OverrideStamp {
        milliseconds,
        writer: MemberId(writer),
    };
    Override::new(OverrideValue::State(state), stamp)
}

fn timed(entry: Override, lasting: Duration) -> Override {
    Override {
        expires_at: Some(NOW + lasting),
        ..entry
    }
}

/// The table of a node that has written or received these overrides, in this order.
fn table(entries: impl IntoIterator<Item = (OverrideTarget, Override)>) -> Overrides {
    let mut overrides = Overrides::default();
    for (target, entry) in entries {
        let stamp = entry.stamp;
        overrides.insert_if_newer(target, entry);
        overrides.history.record_seen(stamp.milliseconds, stamp);
    }
    overrides
}

fn receive(own: &mut Overrides, theirs: &Overrides) {
    for (target, entry) in theirs.iter() {
        own.insert_if_newer(target.clone(), entry.clone());
    }
    let stamps: BTreeSet<_> = theirs.iter().map(|(_, entry)| entry.stamp).collect();
    own.merge_history(theirs.history(), &stamps);
}

fn state_of_web1(overrides: &Overrides) -> AdminState {
    overrides.backend_state_and_weight("myweb", "web1", NOW).0
}

#[test]
fn the_override_with_the_latest_stamp_applies_in_any_order_of_arrival() {
    for (early, late) in [((1, 9), (2, 1)), ((5, 1), (5, 2))] {
        let early = (web1(), set_state(Drain, early.0, early.1));
        let late = (web1(), set_state(Ready, late.0, late.1));
        assert_eq!(state_of_web1(&table([early.clone(), late.clone()])), Ready);
        assert_eq!(state_of_web1(&table([late, early])), Ready);
    }
}

#[test]
fn an_expired_override_restores_the_default() {
    let overrides = table([(web1(), timed(set_state(Drain, 1, 1), MINUTE))]);
    let end = NOW + MINUTE;
    assert_eq!(state_of_web1(&overrides), Drain);
    assert_eq!(overrides.deadline(NOW), Some(end));
    assert_eq!(
        overrides.backend_state_and_weight("myweb", "web1", end).0,
        Ready
    );
    assert_eq!(overrides.deadline(end), None);
}

#[test]
fn the_later_of_an_override_for_one_service_and_one_for_all_services_applies() {
    let weight = Override {
        value: OverrideValue::Weight(Some(2)),
        ..set_state(Ready, 1, 2)
    };
    let mut overrides = table([
        (web1(), weight),
        (everywhere(), set_state(Maint, 1, 1)),
        (web1(), set_state(Ready, 2, 1)),
    ]);
    assert_eq!(state_of_web1(&overrides), Ready);
    assert_eq!(
        overrides.backend_state_and_weight("other", "web1", NOW).0,
        Maint
    );
    overrides.insert_if_newer(everywhere(), set_state(Drain, 3, 1));
    assert_eq!(
        overrides.backend_state_and_weight("myweb", "web1", NOW),
        (Drain, Some(2))
    );
    assert!(!overrides.insert_if_newer(web1(), set_state(Ready, 2, 1)));
}

#[test]
fn a_new_stamp_is_later_than_all_known_ones_even_if_the_clock_was_set_back() {
    let mut overrides = table([(web1(), set_state(Ready, 1_000_000, 1))]);
    for kept in [1, 0] {
        overrides.evict_obsolete(kept, NOW);
        assert_eq!(overrides.next_stamp(5, MemberId(2)).milliseconds, 1_000_001);
        assert_eq!(
            overrides.next_stamp(2_000_000, MemberId(2)).milliseconds,
            2_000_000
        );
    }
}

fn anyone() -> Owner {
    Owner {
        caller: Caller::Socket,
        label: String::new(),
    }
}

fn drains(count: usize) -> Overrides {
    table((0..count).map(|n| (backend(&format!("b{n}")), set_state(Drain, n as u64 + 1, 1))))
}

#[test]
fn the_limit_refuses_only_further_overrides_of_backends_and_never_half_a_command() {
    let drain = OverrideValue::State(Drain);
    let both = [drain, OverrideValue::Weight(Some(1))];
    let node = OverrideTarget::Node { node: "ha1".into() };
    let mut overrides = drains(MAX_OVERRIDES - 1);
    overrides.insert_if_newer(node, set_state(Drain, 5000, 1));
    overrides.insert_if_newer(backend("ended"), set_state(Ready, 5001, 1));
    assert!(overrides.fits(&web1(), &[drain]));
    assert!(!overrides.fits(&web1(), &both));

    let mut full = drains(MAX_OVERRIDES + 1);
    let owned = Override {
        owner: Some(anyone()),
        ..set_state(Drain, 5000, 1)
    };
    full.insert_if_newer(backend("b0"), owned);
    let node = OverrideTarget::Node { node: "ha2".into() };
    assert!(!full.fits(&web1(), &[drain]));
    assert!(full.fits(&web1(), &[OverrideValue::State(Ready)]));
    assert!(full.fits(&backend("b0"), &[OverrideValue::State(Maint)]));
    assert!(full.fits(&node, &[drain]));
}

#[test]
fn a_table_that_peers_have_filled_still_takes_the_drain_of_a_node_and_the_end_of_an_override() {
    let mut overrides = drains(2 * MAX_TABLE_ENTRIES);
    assert!(overrides.iter().count() < MAX_TABLE_ENTRIES / 2);
    let node = OverrideTarget::Node { node: "ha1".into() };
    assert!(overrides.insert_if_newer(node, set_state(Drain, 9000, 1)));
    assert!(overrides.insert_if_newer(backend("b0"), set_state(Ready, 9001, 1)));
}

fn client(number: usize) -> OverrideTarget {
    OverrideTarget::Client {
        network: std::net::IpAddr::from((number as u32).to_be_bytes()).into(),
        service: None,
    }
}

#[test]
fn blocks_and_the_overrides_of_backends_each_have_their_own_limit_and_room() {
    let (block, drain) = (OverrideValue::Blocked(true), OverrideValue::State(Drain));
    let add_blocks = |overrides: &mut Overrides, numbers: std::ops::Range<usize>| {
        for number in numbers {
            let entry = Override {
                value: block,
                ..set_state(Drain, number as u64 + 1, 2)
            };
            overrides.insert_if_newer(client(number), entry);
        }
    };
    let mut overrides = drains(MAX_TABLE_ENTRIES);
    add_blocks(&mut overrides, 0..MAX_OVERRIDES - 1);
    assert!(overrides.fits(&client(9999), &[block]));
    add_blocks(&mut overrides, MAX_OVERRIDES - 1..MAX_OVERRIDES);
    assert!(!overrides.fits(&client(9999), &[block]));

    let mut overrides = Overrides::default();
    add_blocks(&mut overrides, 0..MAX_TABLE_ENTRIES / 2 + 1);
    assert_eq!(overrides.iter().count(), MAX_TABLE_ENTRIES / 2);
    assert!(overrides.fits(&web1(), &[drain]));
    assert!(overrides.insert_if_newer(web1(), set_state(Drain, 9000, 1)));
}

#[test]
fn the_oldest_entries_without_an_effect_are_evicted() {
    let mut overrides = table([
        (everywhere(), set_state(Drain, 1, 1)),
        (web1(), set_state(Ready, 2, 1)),
        (
            backend("expired"),
            timed(set_state(Drain, 3, 1), Duration::ZERO),
        ),
        (backend("ended"), set_state(Ready, 4, 1)),
        (backend("latest"), set_state(Ready, 5, 1)),
    ]);
    assert!(overrides.evict_obsolete(1, NOW));
    assert!(!overrides.evict_obsolete(1, NOW));
    let kept: BTreeSet<_> = overrides.iter().map(|(target, _)| target.clone()).collect();
    assert_eq!(kept, [everywhere(), web1(), backend("latest")].into());
}

#[test]
fn an_override_whose_end_was_evicted_does_not_return_and_one_that_the_others_never_had_stays() {
    let maint = (web1(), set_state(Maint, 1, 1));
    let unseen = (backend("web2"), set_state(Maint, 2, 3));
    let was_off = table([maint.clone(), unseen]);
    let mut has_run = table([maint, (web1(), set_state(Ready, 3, 2))]);
    has_run.evict_obsolete(0, NOW);
    for (mut own, theirs) in [(was_off.clone(), &has_run), (has_run.clone(), &was_off)] {
        receive(&mut own, theirs);
        let targets: Vec<_> = own.iter().map(|(target, _)| target.clone()).collect();
        assert_eq!(targets, [backend("web2")]);
        assert!(
            !own.insert_if_newer(web1(), set_state(Maint, 1, 1)),
            "from a third node"
        );
    }
}

#[test]
fn a_writer_that_has_lost_a_command_in_a_power_cut_does_not_end_it_on_another_node() {
    let earlier = (backend("web3"), set_state(Ready, 1, 1));
    let mut was_off = table([earlier.clone(), (web1(), set_state(Maint, 2, 1))]);
    let mut writer = table([earlier, (backend("web2"), set_state(Ready, 3, 1))]);
    writer.evict_obsolete(0, NOW);
    receive(&mut was_off, &writer);
    assert_eq!(state_of_web1(&was_off), Maint);
}

#[test]
fn the_history_of_many_daemons_stays_small_and_forgets_no_stamp() {
    let stamps =
        (1..1000).map(|n| set_state(Ready, 1_800_000_000_000 + n * 10, u64::MAX - n % 3).stamp);
    let mut history = OverrideHistory::default();
    for stamp in stamps.clone() {
        history.record_seen(stamp.milliseconds, stamp);
    }
    assert!(serde_json::to_string(&history).unwrap().len() < 9000);
    assert!(stamps.clone().all(|stamp| history.has_seen(stamp)));
    let mut in_gap = stamps.max().unwrap();
    in_gap.milliseconds -= 1;
    assert!(!history.has_seen(in_gap));
}

#[test]
fn a_copy_lasts_until_its_time_and_never_longer_than_it_had_left() {
    const WALL: u64 = 1_800_000_000_000;
    let copy = PortableOverride::new(&web1(), &timed(set_state(Drain, 1, 1), MINUTE), NOW, WALL);
    let boot = NOW + MINUTE * 7;
    for (wall_clock, left) in [(WALL + 20_000, 40), (WALL + 61_000, 0), (0, 60)] {
        let (_, entry) = copy.clone().resume(boot, wall_clock, false);
        assert_eq!(entry.expires_at, Some(boot + Duration::from_secs(left)));
        assert!(entry.is_expiry_estimated);
    }
    assert!(!copy.resume(boot, WALL, true).1.is_expiry_estimated);
}

#[test]
fn an_override_that_only_a_wall_clock_shows_as_over_is_evicted_after_a_later_command() {
    let entry = Override {
        expires_unix_ms: Some(60_000),
        is_expiry_estimated: true,
        ..timed(set_state(Maint, 1, 1), Duration::ZERO)
    };
    for (last_command, is_evicted) in [(59_999, false), (60_000, true)] {
        let later = (backend("web2"), set_state(Drain, last_command, 1));
        let mut overrides = table([(web1(), entry.clone()), later]);
        assert_eq!(overrides.evict_obsolete(0, NOW), is_evicted);
    }
}

#[test]
fn an_exact_expiry_corrects_an_estimate_and_another_estimate_does_not() {
    let entry = |(seconds, is_expiry_estimated)| Override {
        is_expiry_estimated,
        ..timed(set_state(Drain, 1, 1), Duration::from_secs(seconds))
    };
    for (own, theirs, result) in [
        ((10, true), (20, false), (20, false)),
        ((20, false), (10, true), (20, false)),
        ((20, false), (10, false), (20, false)),
        ((20, true), (10, true), (20, true)),
        ((10, true), (20, true), (10, true)),
    ] {
        let mut overrides = table([(web1(), entry(own))]);
        assert_eq!(
            overrides.insert_if_newer(web1(), entry(theirs)),
            own != result
        );
        assert_eq!(overrides, table([(web1(), entry(result))]));
    }
}

proptest! {
    #[test]
    fn nodes_that_have_received_the_same_overrides_agree(
        parameters in prop::collection::vec((0u64..4, 1u64..4, 0usize..3, any::<[bool; 2]>()), 1..12),
        start in any::<prop::sample::Index>(),
    ) {
        // Every stamp is unique, because a writer never uses one twice.
        let entries: Vec<_> = (parameters.iter().zip(0..))
            .map(|((ms, writer, state, [is_for_all, has_owner]), n)| {
                let target = if *is_for_all { everywhere() } else { web1() };
                let entry = set_state(AdminState::VARIANTS[*state], ms * 100 + n, *writer);
                (target, Override { owner: has_owner.then(anyone), ..entry })
            })
            .collect();
        let mut rotated = entries.clone();
        rotated.rotate_left(start.index(entries.len()));
        prop_assert_eq!(table(entries), table(rotated));
    }
}

impl Overrides {
    fn fits(&self, target: &OverrideTarget, values: &[OverrideValue]) -> bool {
        let changes = values.iter().map(|value| (target, *value));
        self.has_room_for(target, changes, &anyone(), NOW)
    }
}
