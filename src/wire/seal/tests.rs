//! Tests of the sealed envelope.

use proptest::prelude::*;

use super::*;

const SECRET: &[u8] = b"0123456789abcdef0123456789abcdef";
/// All test nodes send on this route, so that it is its own way back.
const ROUTE: Route = Route {
    from: IpAddr::V4(Ipv4Addr::LOCALHOST),
    to: IpAddr::V4(Ipv4Addr::LOCALHOST),
};
const NOW: Time = Time::from_nanos(1_000_000_000_000);

/// One node's envelope on the advertisement channel.
struct Node {
    envelope: Envelope,
}

impl Node {
    fn new(id: u64, incarnation: u8) -> Self {
        Self::with(SECRET, "myweb", id, incarnation)
    }

    fn with(secret: &[u8], cluster: &str, id: u64, incarnation: u8) -> Self {
        let keyring = Keyring::new(secret, cluster);
        let (me, incarnation, cookie_key) = (
            MemberId(id),
            Incarnation([incarnation; 16]),
            [incarnation; 32],
        );
        Self {
            envelope: Envelope::new(keyring, Channel::Advertisement, me, incarnation, cookie_key),
        }
    }

    /// Seals a message that fits into one datagram.
    fn seal(&mut self, body: &[u8]) -> Vec<u8> {
        self.envelope.seal(body, ROUTE).concat()
    }

    fn open(&mut self, datagram: &[u8]) -> Result<Opened, Reject> {
        self.open_at(datagram, NOW)
    }

    fn open_at(&mut self, datagram: &[u8], now: Time) -> Result<Opened, Reject> {
        self.envelope.open(datagram, ROUTE, now)
    }

    /// Opens a datagram that has to be answered, and returns the answer.
    fn reply_to(&mut self, datagram: &[u8]) -> Vec<u8> {
        match self.open(datagram) {
            Ok(Opened::Reply(reply)) => reply,
            other => panic!("{other:?} instead of a reply"),
        }
    }

    /// Performs the handshake after which this node accepts messages of `other`.
    fn accept(&mut self, other: &mut Node) {
        let challenge = self.reply_to(&other.seal(b"hello"));
        let proof = other.reply_to(&challenge);
        assert_eq!(
            self.open(&proof),
            Ok(Opened::Proven(other.envelope.sealer.sender()))
        );
    }
}

#[allow(
    clippy::unnecessary_wraps,
    reason = "compared with the result of opening"
)]
fn data(body: &[u8], sender: u64, incarnation: u8) -> Result<Opened, Reject> {
    Ok(Opened::Data {
        sender: MemberId(sender),
        incarnation: Incarnation([incarnation; 16]),
        body: body.to_vec(),
    })
}

#[test]
fn the_gossip_of_two_nodes_with_the_same_name_is_accepted_in_turn() {
    let envelope = |id, incarnation| {
        let keyring = Keyring::new(SECRET, "myweb");
        Envelope::new(
            keyring,
            Channel::Gossip,
            MemberId(id),
            Incarnation([incarnation; 16]),
            [incarnation; 32],
        )
    };
    let mut third = envelope(1, 11);
    let mut namesakes = [22, 23].map(|host| {
        (
            host,
            envelope(2, host),
            Route {
                from: [192, 0, 2, host].into(),
                ..ROUTE
            },
        )
    });
    for (_, node, route) in &mut namesakes {
        let hello = node.seal(b"hello", *route).concat();
        let Ok(Opened::Reply(challenge)) = third.open(&hello, *route, NOW) else {
            panic!("no challenge")
        };
        let Ok(Opened::Reply(proof)) = node.open(&challenge, route.back(), NOW) else {
            panic!("no proof")
        };
        assert_eq!(
            third.open(&proof, *route, NOW),
            Ok(Opened::Proven(MemberId(2)))
        );
    }
    for (incarnation, node, route) in &mut namesakes {
        let sealed = node.seal(b"gossip", *route).concat();
        assert_eq!(
            third.open(&sealed, *route, NOW),
            data(b"gossip", 2, *incarnation)
        );
        assert_eq!(third.open(&sealed, *route, NOW), Err(Reject::Replayed));
    }
}

#[test]
fn messages_are_accepted_after_the_sender_has_answered_a_challenge() {
    let mut a = Node::new(1, 11);
    let mut b = Node::new(2, 22);
    a.accept(&mut b);
    assert_eq!(a.open(&b.seal(b"first")), data(b"first", 2, 22));
    let sealed = b.seal(b"second");
    assert_eq!(sealed.len(), b"second".len() + OVERHEAD);
    assert_eq!(a.open(&sealed), data(b"second", 2, 22));
}

#[test]
fn a_long_message_arrives_in_short_datagrams_in_any_order_and_only_with_all_of_them() {
    let mut a = Node::new(1, 11);
    let mut b = Node::new(2, 22);
    a.accept(&mut b);
    let whole = MAX_DATAGRAM - OVERHEAD;
    for (length, count) in [
        (0, 1),
        (whole - 1, 1),
        (whole, 2),
        (2 * (whole - 2), 3),
        (5000, 5),
        (MAX_BODY, 61),
    ] {
        let body: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
        let earlier = b.envelope.seal(&body, ROUTE);
        let later = b.envelope.seal(&body, ROUTE);
        assert_eq!(later.len(), count, "{length} bytes");
        let (last, full) = later.split_last().unwrap();
        assert!(
            last.len() < MAX_DATAGRAM && full.iter().all(|datagram| datagram.len() == MAX_DATAGRAM)
        );
        for datagram in later[1..].iter().rev().chain(&earlier[1..]) {
            assert_eq!(a.open(datagram), Ok(Opened::Incomplete));
            assert_eq!(a.open(datagram), Err(Reject::Replayed));
        }
        assert_eq!(a.open(&later[0]), data(&body, 2, 22), "{length} bytes");
    }
    assert!(b.envelope.seal(&vec![0; MAX_BODY + 1], ROUTE).is_empty());
}

#[test]
fn a_datagram_is_accepted_only_once() {
    let mut a = Node::new(1, 11);
    let mut b = Node::new(2, 22);
    a.accept(&mut b);
    let sealed = b.seal(b"once");
    assert!(a.open(&sealed).is_ok());
    assert_eq!(a.open(&sealed), Err(Reject::Replayed));
}

#[test]
fn a_datagram_is_accepted_only_on_its_route() {
    let mut a = Node::new(1, 11);
    let mut b = Node::new(2, 22);
    a.accept(&mut b);
    let other = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
    let sealed = b.seal(b"grant");
    for route in [
        Route { to: other, ..ROUTE },
        Route {
            from: other,
            ..ROUTE
        },
        Route::BEACON,
    ] {
        assert_eq!(a.envelope.open(&sealed, route, NOW), Err(Reject::Route));
    }
    assert!(
        a.open(&sealed).is_ok(),
        "a copy on another route does not use it up"
    );
}

#[test]
fn datagrams_from_before_the_proof_are_refused() {
    let mut a = Node::new(1, 11);
    let mut b = Node::new(2, 22);
    let recorded = b.seal(b"I hold it");
    a.accept(&mut b);
    assert_eq!(a.open(&recorded), Err(Reject::Replayed));
}

#[test]
fn datagrams_may_arrive_out_of_order_within_the_window() {
    let mut a = Node::new(1, 11);
    let mut b = Node::new(2, 22);
    a.accept(&mut b);
    let sealed: Vec<_> = (0..130u8).map(|n| b.seal(&[n])).collect();
    assert!(a.open(&sealed[129]).is_ok());
    assert!(a.open(&sealed[2]).is_ok(), "127 behind the latest");
    assert_eq!(a.open(&sealed[2]), Err(Reject::Replayed));
    assert_eq!(
        a.open(&sealed[1]),
        Err(Reject::Replayed),
        "128 behind the latest"
    );
}

#[test]
fn a_restarted_node_refuses_recorded_datagrams() {
    let mut a = Node::new(1, 11);
    let mut b = Node::new(2, 22);
    a.accept(&mut b);
    let recorded = b.seal(b"resign");
    assert!(a.open(&recorded).is_ok());
    let mut restarted = Node::new(1, 12);
    // It sends a challenge, which an attacker without the secret can't answer.
    restarted.reply_to(&recorded);
    assert_eq!(restarted.open(&recorded), Err(Reject::Unproven));
}

#[test]
fn a_proof_is_accepted_only_as_the_answer_to_its_challenge() {
    let mut a = Node::new(1, 11);
    let mut b = Node::new(2, 22);
    let challenge = a.reply_to(&b.seal(b""));
    let proof = b.reply_to(&challenge);
    assert!(a.open(&proof).is_ok());
    assert_eq!(a.open(&proof), Err(Reject::Replayed), "the second time");
    let mut c = Node::new(3, 33);
    assert_eq!(c.open(&proof), Err(Reject::Replayed), "without a challenge");
}

#[test]
fn a_recorded_proof_does_not_bring_back_an_earlier_incarnation() {
    let mut a = Node::new(1, 11);
    let mut b = Node::new(2, 22);
    let recorded = b.seal(b"I hold it");
    let challenge = a.reply_to(&recorded);
    let proof = b.reply_to(&challenge);
    assert!(a.open(&proof).is_ok());
    a.accept(&mut Node::new(2, 23));
    assert_eq!(a.open(&proof), Err(Reject::Replayed));
    // The earlier incarnation would have to answer a new challenge.
    a.reply_to(&recorded);
}

#[test]
fn recorded_datagrams_do_not_invalidate_the_challenge_of_a_new_incarnation() {
    let mut a = Node::new(1, 11);
    let mut old = Node::new(2, 22);
    let mut new = Node::new(2, 23);
    let challenge = a.reply_to(&new.seal(b""));
    a.reply_to(&old.seal(b""));
    let proof = new.reply_to(&challenge);
    assert_eq!(a.open(&proof), Ok(Opened::Proven(MemberId(2))));
}

#[test]
fn a_node_does_not_answer_a_challenge_for_its_earlier_incarnation() {
    let mut a = Node::new(1, 11);
    let mut b = Node::new(2, 22);
    let challenge = a.reply_to(&b.seal(b""));
    let mut restarted = Node::new(2, 23);
    assert_eq!(restarted.open(&challenge), Err(Reject::Replayed));
}

#[test]
fn a_sender_is_challenged_at_most_every_50_ms() {
    let mut a = Node::new(1, 11);
    let mut b = Node::new(2, 22);
    a.reply_to(&b.seal(b""));
    assert_eq!(a.open(&b.seal(b"")), Err(Reject::Unproven));
    let later = NOW + CHALLENGE_INTERVAL;
    assert!(matches!(
        a.open_at(&b.seal(b""), later),
        Ok(Opened::Reply(_))
    ));
}

#[test]
fn each_refusal_has_its_own_reason() {
    let mut a = Node::new(1, 11);
    let valid = Node::new(2, 22).seal(b"x");
    let altered = |at: usize| {
        let mut bytes = valid.clone();
        bytes[at] ^= 1;
        bytes
    };
    assert_eq!(a.open(&valid[..OVERHEAD - 1]), Err(Reject::Short));
    assert_eq!(a.open(&[]), Err(Reject::Short));
    assert_eq!(a.open(&altered(0)), Err(Reject::Version));
    assert_eq!(a.open(&altered(1)), Err(Reject::Key));
    assert_eq!(a.open(&altered(2)), Err(Reject::Channel));
    assert_eq!(a.open(&altered(4)), Err(Reject::Cluster));
    for at in [3, 8, 16, 32, HEADER, valid.len() - 1] {
        assert_eq!(a.open(&altered(at)), Err(Reject::Forged), "byte {at}");
    }
    assert_eq!(
        a.open(&Node::with(SECRET, "other", 2, 22).seal(b"x")),
        Err(Reject::Cluster)
    );
    let another_secret = b"another secret that is long enough";
    assert_eq!(
        a.open(&Node::with(another_secret, "myweb", 2, 22).seal(b"x")),
        Err(Reject::Key)
    );
    assert_eq!(
        a.open(&Node::new(1, 99).seal(b"x")),
        Err(Reject::Own),
        "another node uses this node's name"
    );
    let own = a.seal(b"x");
    assert_eq!(
        a.open(&own),
        Err(Reject::Replayed),
        "the node receives its own datagram"
    );
}

#[test]
fn a_new_sender_replaces_only_one_that_was_silent_for_ten_minutes() {
    let mut a = Node::new(1, 11);
    for id in 2..2 + MAX_SENDERS as u64 {
        assert!(a.open(&Node::new(id, 1).seal(b"")).is_ok());
    }
    let mut late = Node::new(1000, 1);
    assert_eq!(a.open(&late.seal(b"")), Err(Reject::Full));
    let later = NOW + FORGET_AFTER + Duration::from_secs(1);
    assert!(a.open_at(&late.seal(b""), later).is_ok());
    assert_eq!(a.envelope.senders.len(), MAX_SENDERS);
}

#[test]
fn a_removed_sender_is_not_accepted_again_by_a_recording_of_its_handshake() {
    let mut a = Node::new(1, 11);
    let mut b = Node::new(2, 22);
    let challenge = a.reply_to(&b.seal(b"hello"));
    let proof = b.reply_to(&challenge);
    assert_eq!(a.open(&proof), Ok(Opened::Proven(MemberId(2))));
    let message = b.seal(b"recorded");
    a.envelope.remove_sender(MemberId(2));
    let challenge = a.reply_to(&message);
    assert_eq!(a.open(&proof), Err(Reject::Replayed));
    let proof = b.reply_to(&challenge);
    assert_eq!(a.open(&proof), Ok(Opened::Proven(MemberId(2))));
    assert_eq!(a.open(&message), Err(Reject::Replayed));
}

#[test]
fn the_resignation_of_a_guard_is_accepted_if_its_incarnation_was_announced() {
    let keyring = Keyring::new(SECRET, "myweb");
    let mut guard = keyring.sealer(Channel::Guard, MemberId(2), Incarnation([5; 16]));
    let mut receiver = Envelope::new(
        keyring,
        Channel::Guard,
        MemberId(1),
        Incarnation([1; 16]),
        [1; 32],
    );
    receiver.accept_incarnation(MemberId(2), Incarnation([5; 16]), NOW);
    let sealed = guard.seal(b"resigned", ROUTE).concat();
    assert_eq!(receiver.open(&sealed, ROUTE, NOW), data(b"resigned", 2, 5));
    assert_eq!(receiver.open(&sealed, ROUTE, NOW), Err(Reject::Replayed));
    receiver.accept_incarnation(MemberId(2), Incarnation([6; 16]), NOW);
    assert!(
        matches!(
            receiver.open(&guard.seal(b"late", ROUTE).concat(), ROUTE, NOW),
            Ok(Opened::Reply(_))
        ),
        "an earlier guard is not accepted any more"
    );
}

proptest! {
    #[test]
    fn random_datagrams_are_refused(bytes in prop::collection::vec(any::<u8>(), 0..256)) {
        prop_assert!(Node::new(1, 11).open(&bytes).is_err());
    }

    #[test]
    fn a_datagram_with_one_changed_bit_is_refused(at in 0usize..60, bit in 0u8..8) {
        let mut a = Node::new(1, 11);
        let mut b = Node::new(2, 22);
        a.accept(&mut b);
        let mut sealed = b.seal(b"abcd");
        sealed[at] ^= 1 << bit;
        prop_assert!(a.open(&sealed).is_err());
    }
}
