//! Requests and grants between a few nodes, without a network. A grant is valid for 500 ms, 450 ms
//! by its holder's clock.

use super::*;

const TIMING: Timing = Timing {
    interval: Duration::from_millis(100),
    hang_timeout: Duration::from_millis(250),
};
const VIP: VipId = VipId(1);
const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

fn at(milliseconds: u64) -> Time {
    Time::from_nanos((1000 + milliseconds) * 1_000_000)
}

fn list(nodes: impl IntoIterator<Item = u64>) -> Voters {
    nodes.into_iter().map(MemberId).collect()
}

/// A node that started long ago, and whose voters are the nodes 1 to `last_voter`.
fn node(number: u64, last_voter: u64) -> Quorum {
    let voters = list(1..=last_voter);
    Quorum::new(MemberId(number), voters, TIMING, Time::ZERO)
}

fn incarnation(number: u64) -> Incarnation {
    Incarnation([number as u8; 16])
}

/// A vote request for the test's VIP, in a cluster of three voters.
fn request_for(term: u32, requested_at: Time) -> VoteRequest {
    VoteRequest {
        requested_at: requested_at.as_nanos(),
        valid_for: Duration::from_millis(500),
        voters: list(1..=3),
        addresses: vec![RequestedAddress {
            address: ADDRESS,
            vip: VIP,
            term,
        }],
        unused: vec![],
    }
}

/// Whether `voter` grants the VIP to node `from`.
fn grants(voter: &mut Quorum, from: u64, term: u32, now: Time) -> bool {
    voter
        .answer_vote_request(
            MemberId(from),
            incarnation(from),
            &request_for(term, now),
            now,
        )
        .is_some()
}

/// Whether a majority grants the VIP to a node for another 300 ms.
fn has_majority(node: &Quorum, now: Time) -> bool {
    node.granted_until(&[ADDRESS]) >= now + Duration::from_millis(300)
}

/// The request that a node sends now.
fn next_request(node: &mut Quorum, now: Time) -> VoteRequest {
    node.take_due_vote_request(now, false)
        .expect("a request is due")
}

/// Sends the node's request to `voters` if one is due, and their grants back.
fn request_votes(node: &mut Quorum, voters: &mut [&mut Quorum], now: Time) {
    let Some(request) = node.take_due_vote_request(now, false) else {
        return;
    };
    for voter in voters {
        if let Some(grant) =
            voter.answer_vote_request(node.me, incarnation(node.me.0), &request, now)
        {
            node.record_grant(voter.me, &grant, now);
        }
    }
}

#[test]
fn the_grants_of_a_majority_allow_a_hold_until_they_expire() {
    let mut one = node(1, 3);
    let mut two = node(2, 3);
    one.set_vote_intent(&[ADDRESS], VoteIntent::Acquire, (VIP, 1), at(0));
    request_votes(&mut one, &mut [], at(0));
    assert!(!has_majority(&one, at(0)), "only its own vote");
    request_votes(&mut one, &mut [&mut two], at(20));
    assert_eq!(one.granted_until(&[ADDRESS]), at(470));
}

#[test]
fn a_promised_vip_is_granted_to_no_other_node_until_the_promise_expires() {
    let mut voter = node(3, 3);
    assert!(grants(&mut voter, 1, 1, at(0)));
    assert!(!grants(&mut voter, 2, 2, at(499)));
    assert_eq!(voter.promised_to(ADDRESS, at(499)), Some(MemberId(1)));
    assert!(grants(&mut voter, 2, 2, at(500)));
    assert!(!grants(&mut voter, 1, 1, at(510)));
}

#[test]
fn a_restarted_node_has_to_wait_for_the_promise_to_its_former_incarnation() {
    let mut voter = node(3, 3);
    assert!(grants(&mut voter, 1, 1, at(0)));
    let request = request_for(2, at(0));
    assert!(
        voter
            .answer_vote_request(MemberId(1), incarnation(99), &request, at(100))
            .is_none()
    );
    assert!(
        voter
            .answer_vote_request(MemberId(1), incarnation(99), &request, at(500))
            .is_some()
    );
}

#[test]
fn a_resignation_ends_the_promise_for_its_term_but_not_for_a_later_one() {
    let mut voter = node(3, 3);
    assert!(grants(&mut voter, 1, 4, at(0)));
    voter.record_resignation(MemberId(1), VIP, 3);
    assert!(!grants(&mut voter, 2, 5, at(1)));
    voter.record_resignation(MemberId(1), VIP, 4);
    assert!(grants(&mut voter, 2, 5, at(2)));
}

#[test]
fn a_started_node_grants_nothing_while_its_earlier_promises_may_be_valid() {
    let mut voter = Quorum::new(MemberId(3), list(1..=3), TIMING, at(0));
    assert!(!grants(&mut voter, 1, 1, at(499)));
    assert!(grants(&mut voter, 1, 1, at(500)));

    let mut alone = Quorum::new(MemberId(1), list([1]), TIMING, at(0));
    alone.set_vote_intent(&[ADDRESS], VoteIntent::Acquire, (VIP, 1), at(10));
    request_votes(&mut alone, &mut [], at(10));
    assert!(
        !has_majority(&alone, at(10)),
        "it does not vote for itself either"
    );
}

#[test]
fn an_unused_grant_is_given_back_and_does_not_count_if_it_arrives_later() {
    let mut one = node(1, 3);
    let mut voter = node(3, 3);
    one.set_vote_intent(&[ADDRESS], VoteIntent::Acquire, (VIP, 1), at(0));
    let request = next_request(&mut one, at(0));
    let late_grant = voter
        .answer_vote_request(MemberId(1), incarnation(1), &request, at(0))
        .expect("the VIP is free");
    one.set_vote_intent(&[ADDRESS], VoteIntent::None, (VIP, 1), at(10));
    let request = next_request(&mut one, at(10));
    assert_eq!(
        (&request.unused[..], &request.addresses[..]),
        (&[ADDRESS][..], &[][..])
    );
    assert!(
        voter
            .answer_vote_request(MemberId(1), incarnation(1), &request, at(10))
            .is_none()
    );
    assert!(grants(&mut voter, 2, 1, at(10)), "the VIP is free again");

    one.set_vote_intent(&[ADDRESS], VoteIntent::Acquire, (VIP, 1), at(20));
    one.take_due_vote_request(at(20), false);
    one.record_grant(MemberId(3), &late_grant, at(20));
    assert!(!has_majority(&one, at(20)));
}

#[test]
fn a_late_request_that_gives_a_grant_back_does_not_end_a_newer_promise() {
    let mut one = node(1, 3);
    let mut voter = node(3, 3);
    one.set_vote_intent(&[ADDRESS], VoteIntent::Acquire, (VIP, 1), at(0));
    one.take_due_vote_request(at(0), false);
    one.set_vote_intent(&[ADDRESS], VoteIntent::None, (VIP, 1), at(10));
    let giving_back = next_request(&mut one, at(10));
    one.set_vote_intent(&[ADDRESS], VoteIntent::Acquire, (VIP, 1), at(20));
    let newer = next_request(&mut one, at(20));
    assert!(
        voter
            .answer_vote_request(MemberId(1), incarnation(1), &newer, at(21))
            .is_some()
    );
    assert!(
        voter
            .answer_vote_request(MemberId(1), incarnation(1), &giving_back, at(22))
            .is_none()
    );
    assert!(!grants(&mut voter, 2, 1, at(23)));
}

#[test]
fn grants_are_not_given_back_after_a_hold() {
    let mut one = node(1, 3);
    one.set_vote_intent(&[ADDRESS], VoteIntent::Hold, (VIP, 1), at(0));
    one.take_due_vote_request(at(0), false);
    one.set_vote_intent(&[ADDRESS], VoteIntent::None, (VIP, 1), at(10));
    assert_eq!(
        one.request_due_at(at(10)),
        None,
        "the guard may still have the addresses"
    );
}

/// Whether a node gets a majority from its own vote and those of `voters`.
fn is_elected(mut node: Quorum, voters: &mut [&mut Quorum], now: Time) -> bool {
    node.set_vote_intent(&[ADDRESS], VoteIntent::Acquire, (VIP, 1), now);
    request_votes(&mut node, voters, now);
    has_majority(&node, now)
}

#[test]
fn the_vote_of_a_node_outside_the_list_does_not_count() {
    assert!(!is_elected(node(1, 3), &mut [&mut node(4, 3)], at(0)));
    assert!(is_elected(node(1, 3), &mut [&mut node(3, 3)], at(0)));
}

#[test]
fn a_node_whose_list_differs_by_two_nodes_promises_nothing_and_stops_no_other() {
    let mut other = node(2, 5);
    let voters = &mut [&mut other, &mut node(3, 3)];
    assert!(is_elected(node(1, 3), voters, at(0)));
    assert_eq!(other.promised_to(ADDRESS, at(0)), None);
}

#[test]
fn a_vote_from_a_node_with_another_list_counts_only_with_a_majority_of_that_list() {
    assert!(!is_elected(node(1, 3), &mut [&mut node(2, 4)], at(0)));
    let with_new_node = &mut [&mut node(2, 4), &mut node(4, 4)];
    assert!(is_elected(node(1, 3), with_new_node, at(0)));
    let with_old_list = &mut [&mut node(2, 4), &mut node(3, 3)];
    assert!(is_elected(node(1, 3), with_old_list, at(0)));
}

#[test]
fn a_former_list_needs_a_majority_for_one_grant_time() {
    let mut one = node(1, 2);
    one.reload(list([1]), TIMING, at(0));
    assert!(!is_elected(one.clone(), &mut [], at(499)));
    assert!(is_elected(one, &mut [], at(500)));
}

#[test]
fn a_holder_keeps_its_grants_through_a_change_of_its_list_also_in_a_new_daemon() {
    let mut one = node(1, 3);
    one.set_vote_intent(&[ADDRESS], VoteIntent::Hold, (VIP, 1), at(0));
    request_votes(&mut one, &mut [&mut node(2, 3), &mut node(3, 3)], at(0));
    let mut new_daemon = node(1, 4);
    new_daemon.restore(one.save(), at(10));
    one.reload(list(1..=4), TIMING, at(10));
    for holder in [one, new_daemon] {
        assert_eq!(holder.granted_until(&[ADDRESS]), at(450));
        assert_eq!(
            holder.lists.lists_other_than(holder.voters(), at(10)),
            [list(1..=3)]
        );
    }
}

#[test]
fn the_list_changes_by_one_node_when_a_majority_has_the_present_list_or_the_new_one() {
    // Node 1 has the voters 1 to 4. `others` has the last voter of each other node's list, and
    // `new` that of the list to which node 1 changes.
    let change = |others: &[u64], new: u64| {
        let lists = [4].iter().chain(others).map(|last| list(1..=*last));
        let known = KnownVoterLists {
            own: list(1..=4),
            starting: BTreeSet::new(),
            by_node: (1..).map(MemberId).zip(lists).collect(),
        };
        known.check_change(&list(1..=new))
    };
    assert_eq!(change(&[4, 4, 4, 5], 5), Ok(()));
    assert_eq!(
        change(&[4, 4, 4], 5),
        Err(VoterChangeError::NewVoterAbsent(MemberId(5)))
    );
    assert_eq!(change(&[5, 5, 5], 5), Ok(()), "a node follows the majority");
    assert_eq!(change(&[3, 3], 3), Ok(()), "a change can be undone");
    assert_eq!(change(&[], 4), Ok(()), "the list stays");
    assert_eq!(change(&[4, 4, 4], 6), Err(VoterChangeError::TooLarge));
    let lagging = vec![MemberId(3), MemberId(4)];
    assert_eq!(
        change(&[4, 3], 5),
        Err(VoterChangeError::Unfinished { lagging })
    );
}

#[test]
fn a_member_has_one_vote_however_often_it_grants() {
    let mut one = node(1, 5);
    let mut two = node(2, 5);
    one.set_vote_intent(&[ADDRESS], VoteIntent::Acquire, (VIP, 1), at(0));
    for n in 0..5 {
        request_votes(&mut one, &mut [&mut two], at(20 * n));
    }
    assert_eq!(one.granted_by(ADDRESS, at(80)).count(), 2);
    assert!(!has_majority(&one, at(80)));
}

#[test]
fn requests_are_repeated_soon_for_a_limited_time_while_a_majority_has_not_answered() {
    let mut one = node(1, 3);
    one.set_vote_intent(&[ADDRESS], VoteIntent::Acquire, (VIP, 1), at(0));
    assert_eq!(one.request_due_at(at(0)), Some(at(0)));
    for (requested, due) in [(0, 2), (2, 6), (6, 14), (14, 30), (30, 50)] {
        request_votes(&mut one, &mut [], at(requested));
        assert_eq!(one.request_due_at(at(requested)), Some(at(due)));
    }

    let mut one = node(1, 3);
    let mut two = node(2, 3);
    one.set_vote_intent(&[ADDRESS], VoteIntent::Acquire, (VIP, 1), at(0));
    request_votes(&mut one, &mut [], at(0));
    request_votes(&mut one, &mut [&mut two], at(20));
    assert_eq!(
        one.request_due_at(at(20)),
        Some(at(145)),
        "a majority has answered"
    );
    for n in 0..60 {
        request_votes(&mut one, &mut [], at(120 + 20 * n));
    }
    let last = one
        .request_due_at(at(2000))
        .expect("the VIP is still requested");
    request_votes(&mut one, &mut [], last);
    assert_eq!(
        one.request_due_at(last),
        Some(last + TIMING.interval * 5 / 4),
        "no majority has answered for long"
    );
}

#[test]
fn a_request_joins_an_advertisement_unless_the_last_request_was_sent_just_before() {
    let mut one = node(1, 3);
    let mut two = node(2, 3);
    assert_eq!(
        one.take_due_vote_request(at(0), true),
        None,
        "it needs no votes"
    );
    one.set_vote_intent(&[ADDRESS], VoteIntent::Hold, (VIP, 1), at(0));
    request_votes(&mut one, &mut [&mut two], at(0));
    assert_eq!(one.take_due_vote_request(at(49), true), None);
    assert_eq!(
        one.take_due_vote_request(at(60), false),
        None,
        "there is no advertisement"
    );
    assert!(one.take_due_vote_request(at(60), true).is_some());
    assert!(
        one.take_due_vote_request(at(64), false).is_some(),
        "no member has answered"
    );
}

#[test]
fn a_grant_with_an_impossible_time_does_not_count() {
    let mut one = node(1, 3);
    one.set_vote_intent(&[ADDRESS], VoteIntent::Acquire, (VIP, 1), at(0));
    let grant = |requested_at: Time| Grant {
        requested_at: requested_at.as_nanos(),
        valid_for: Duration::from_secs(1000),
        other_lists: Vec::new(),
        addresses: vec![ADDRESS],
    };
    request_votes(&mut one, &mut [], at(0));
    one.record_grant(MemberId(2), &grant(at(5000)), at(0));
    assert!(!has_majority(&one, at(0)), "the request is in the future");
    one.record_grant(MemberId(2), &grant(at(0)), at(1));
    assert_eq!(
        one.granted_until(&[ADDRESS]),
        at(450),
        "a grant is valid no longer than requested"
    );
}

#[test]
fn a_grant_for_an_ended_term_does_not_count_for_a_request_of_the_same_moment() {
    let mut one = node(1, 3);
    let mut voter = node(3, 3);
    one.set_vote_intent(&[ADDRESS], VoteIntent::Hold, (VIP, 1), at(0));
    let old = next_request(&mut one, at(0));
    one.record_resignation(MemberId(1), VIP, 1);
    one.set_vote_intent(&[ADDRESS], VoteIntent::Acquire, (VIP, 2), at(0));
    let new = next_request(&mut one, at(0));
    for (request, counts) in [(old, false), (new, true)] {
        let grant = voter
            .answer_vote_request(MemberId(1), incarnation(1), &request, at(1))
            .expect("the VIP is free");
        one.record_grant(MemberId(3), &grant, at(1));
        assert_eq!(has_majority(&one, at(1)), counts);
    }
}

#[test]
fn the_resignation_of_another_vip_ends_no_promise() {
    let mut voter = node(3, 3);
    assert!(grants(&mut voter, 1, 1, at(0)));
    voter.record_resignation(MemberId(1), VipId(2), 1);
    assert!(!grants(&mut voter, 2, 1, at(1)));
}

#[test]
fn an_address_that_has_left_its_vip_is_requested_until_its_votes_are_returned() {
    let mut one = node(1, 3);
    let mut two = node(2, 3);
    one.set_vote_intent(&[ADDRESS], VoteIntent::Hold, (VIP, 1), at(0));
    request_votes(&mut one, &mut [&mut two], at(0));
    one.retire_removed_addresses(&[(ADDRESS, VipId(2))].into());
    one.set_vote_intent(&[ADDRESS], VoteIntent::None, (VipId(2), 0), at(1));
    request_votes(&mut one, &mut [&mut two], at(400));
    assert!(
        !has_majority(&one, at(400)),
        "its new VIP can't use these votes"
    );
    assert!(!grants(&mut two, 3, 1, at(600)));
    one.give_back_votes_of_removed_addresses();
    request_votes(&mut one, &mut [&mut two], at(600));
    assert!(grants(&mut two, 3, 1, at(600)));
}

#[test]
fn a_member_that_requests_ever_new_addresses_fills_no_memory() {
    let mut one = node(1, 3);
    let mut voter = node(3, 3);
    for batch in 0..20 {
        let numbers = batch * 1000..(batch + 1) * 1000;
        let addresses: Vec<IpAddr> = numbers.map(|n: u32| n.to_be_bytes().into()).collect();
        one.set_vote_intent(&addresses, VoteIntent::Acquire, (VIP, 1), at(0));
        request_votes(&mut one, &mut [&mut voter], at(0));
        one.set_vote_intent(&addresses, VoteIntent::None, (VIP, 1), at(0));
        assert!(voter.addresses.len() <= MAX_ADDRESSES);
    }
    assert!(grants(&mut voter, 2, 1, at(600)));
}
