//! Nodes on loopback addresses that exchange real datagrams. Each test uses its own addresses.

use std::net::{Ipv4Addr, UdpSocket};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::*;
use chinthe_core::PeerInput;
use chinthe_core::{Resignation, VipId};
use chinthe_wire::seal::Keyring;

const SECRET: &[u8] = b"0123456789abcdef0123456789abcdef";
const NOW: Time = Time::from_nanos(1_000_000_000_000);

fn identity(name: &str, address: IpAddr, random: u8, secret: &[u8], cluster: &str) -> Identity {
    Identity {
        name: name.into(),
        address: SocketAddr::new(address, PORT),
        cluster: cluster.into(),
        keyring: Keyring::new(secret, cluster),
        incarnation: Incarnation([random; 16]),
        cookies: [random; 32],
    }
}

fn open(name: &str, last: u8, secret: &[u8], cluster: &str) -> Peers {
    let identity = identity(name, address(last).ip(), last, secret, cluster);
    let socket = bind(identity.address).expect("no other test uses the address");
    Peers::open(&identity, &[], socket).expect("there are no interfaces")
}

fn address(last: u8) -> SocketAddr {
    (Ipv4Addr::new(127, 77, 80, last), PORT).into()
}

fn advertisement(name: &str, guard: u8) -> Advertisement {
    Advertisement {
        broadcast_sequence: None,
        sequence: 1,
        name: name.into(),
        version: "0".into(),
        config: [0; 8],
        interval: Duration::from_millis(100),
        wall_clock: 0,
        wall_clock_microseconds: 0,
        leaving: false,
        guard: Incarnation([guard; 16]),
        guard_runs: true,
        abilities: chinthe_core::PortReachability::default(),
        indicators: Vec::new(),
        findings: chinthe_core::PathCheckFindings::default(),
        hang_timeout: Duration::from_millis(250),
        vips: vec![],
        last_seen: vec![],
        voters: chinthe_core::Voters::default(),
        can_vote: false,
        extension: chinthe_core::Extension::default(),
    }
}

fn wait_and_receive(peers: &mut Peers) -> Received {
    loop {
        if let Some(received) = peers.receive(NOW) {
            return received;
        }
        wait_for_datagram(peers);
    }
}

fn wait_for_datagram(peers: &Peers) {
    let sockets: Vec<_> = peers.sockets().collect();
    let mut polled: Vec<_> = sockets
        .iter()
        .map(|socket| PollFd::new(socket, PollFlags::IN))
        .collect();
    let timeout = Timespec {
        tv_sec: 10,
        tv_nsec: 0,
    };
    assert!(
        poll(&mut polled, Some(&timeout)).expect("poll works") > 0,
        "no datagram has arrived"
    );
}

/// The next message and its sender.
fn receive_message(peers: &mut Peers) -> (MemberId, Message) {
    match wait_and_receive(peers) {
        Received::Input(
            Channel::Advertisement,
            Input::Peer(PeerInput::Received { from, message, .. }),
        ) => (from, message),
        other => panic!("{other:?}"),
    }
}

/// Lets `b` send its first advertisement to `a`, and prove that it has the secret.
fn handshake(a: &mut Peers, b: &mut Peers) {
    b.set_recipients(vec![a.own_address]);
    b.advertise(advertisement("b", 9), false);
    assert!(
        matches!(wait_and_receive(a), Received::Handshake),
        "a sends a challenge"
    );
    assert!(
        matches!(wait_and_receive(b), Received::Handshake),
        "b answers it"
    );
    assert!(
        matches!(wait_and_receive(a), Received::Proven(address) if address == b.own_address.ip())
    );
}

#[test]
fn a_node_that_has_proven_itself_is_received() {
    let mut a = open("a", 1, SECRET, "c");
    let mut b = open("b", 2, SECRET, "c");
    handshake(&mut a, &mut b);
    b.advertise(advertisement("b", 9), false);
    assert_eq!(
        receive_message(&mut a),
        (
            member_id("b"),
            Message::Advertisement(advertisement("b", 9))
        )
    );
    b.send(address(1).ip(), &Message::Query);
    assert_eq!(receive_message(&mut a), (member_id("b"), Message::Query));
}

#[test]
fn a_guard_s_resignation_counts_after_its_daemon_has_advertised_the_guard() {
    let mut a = open("a", 3, SECRET, "c");
    let mut b = open("b", 4, SECRET, "c");
    let resignation = Resignation {
        id: 0,
        vip: VipId(7),
        term: 3,
        successor: None,
    };
    let body = message::encode(&Message::Resignation(resignation));
    let mut guard =
        Keyring::new(SECRET, "c").sealer(Channel::Guard, member_id("b"), Incarnation([9; 16]));
    let socket = UdpSocket::bind((Ipv4Addr::new(127, 77, 80, 4), 0)).expect("any port");
    let route = Route {
        from: address(4).ip(),
        to: address(3).ip(),
    };
    socket
        .send_to(&guard.seal(&body, route).concat(), address(3))
        .expect("loopback works");
    assert!(
        matches!(wait_and_receive(&mut a), Received::Handshake),
        "an unknown guard gets a challenge"
    );
    handshake(&mut a, &mut b);
    b.advertise(advertisement("b", 9), false);
    receive_message(&mut a);
    socket
        .send_to(&guard.seal(&body, route).concat(), address(3))
        .expect("loopback works");
    let Received::Input(Channel::Guard, input) = wait_and_receive(&mut a) else {
        panic!("no input")
    };
    assert_eq!(
        input,
        Input::Peer(PeerInput::GuardResigned {
            of: member_id("b"),
            resignation
        })
    );
}

#[test]
fn a_replica_counts_only_after_a_challenge_on_its_own_channel() {
    let mut a = open("a", 12, SECRET, "c");
    let mut b = open("b", 13, SECRET, "c");
    handshake(&mut a, &mut b);
    b.advertise(advertisement("b", 9), false);
    receive_message(&mut a);
    b.send_connections(address(12).ip(), b"perhaps recorded");
    assert!(matches!(wait_and_receive(&mut a), Received::Handshake));
    assert!(matches!(wait_and_receive(&mut b), Received::Handshake));
    assert!(matches!(wait_and_receive(&mut a), Received::Handshake));
    b.send_connections(address(12).ip(), b"new");
    assert!(matches!(wait_and_receive(&mut a), Received::Connections(_, body) if body == b"new"));
}

#[test]
fn datagrams_of_strangers_are_rejected_with_the_reason() {
    let mut a = open("a", 5, SECRET, "c");
    let mut wrong_secret = open("b", 6, b"another secret of thirty-two bytes", "c");
    let mut wrong_cluster = open("b", 7, SECRET, "other");
    let mut same_name = open("a", 8, SECRET, "c");
    for (stranger, expected) in [
        (&mut wrong_secret, Reject::Key),
        (&mut wrong_cluster, Reject::Cluster),
        (&mut same_name, Reject::Own),
    ] {
        stranger.set_recipients(vec![address(5)]);
        stranger.advertise(advertisement("b", 9), false);
        match wait_and_receive(&mut a) {
            Received::Rejected(Channel::Advertisement, reason, _) => assert_eq!(reason, expected),
            other => panic!("{other:?} instead of {expected:?}"),
        }
    }
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("any port");
    socket
        .send_to(b"hello", address(5))
        .expect("loopback works");
    assert!(matches!(
        wait_and_receive(&mut a),
        Received::Rejected(_, Reject::Short, _)
    ));
}

#[test]
fn a_stranger_learns_once_a_second_that_it_is_refused() {
    let mut a = open("a", 20, SECRET, "c");
    let mut stranger = open("b", 21, b"another secret of thirty-two bytes", "c");
    stranger.set_recipients(vec![address(20)]);
    for _ in 0..2 {
        stranger.advertise(advertisement("b", 9), false);
        assert!(matches!(
            wait_and_receive(&mut a),
            Received::Rejected(_, Reject::Key, _)
        ));
    }
    let Received::Rejected(_, Reject::Key, from) = wait_and_receive(&mut stranger) else {
        panic!("no refusal")
    };
    assert_eq!(from, address(20));
    assert!(
        stranger.receive(NOW).is_none() && a.receive(NOW).is_none(),
        "there is one answer, and none to that"
    );
}

#[test]
fn an_advertisement_under_another_node_s_name_is_rejected() {
    let mut a = open("a", 9, SECRET, "c");
    let mut b = open("b", 10, SECRET, "c");
    handshake(&mut a, &mut b);
    b.advertise(advertisement("a", 9), false);
    assert!(matches!(
        wait_and_receive(&mut a),
        Received::Rejected(Channel::Advertisement, Reject::Name, _)
    ));
}

#[test]
fn the_error_says_whether_the_port_is_in_use_or_the_address_is_wrong() {
    let _first = open("a", 11, SECRET, "c");
    let error = |address: IpAddr| bind((address, PORT).into()).unwrap_err().message;
    assert!(error(address(11).ip()).ends_with("is in use"));
    assert_eq!(
        error(Ipv4Addr::new(192, 0, 2, 1).into()),
        "192.0.2.1 is not an address of this machine"
    );
}

#[test]
fn routine_gossip_leaves_with_the_next_advertisement() {
    let mut peers = open("a", 201, SECRET, "web");
    let other = bind(address(202)).unwrap();
    let send = peers.gossip_sender();
    // A stall of this test lets the advertisement become overdue.
    let waits = (0..10).any(|_| {
        peers.advertise(advertisement("a", 1), false);
        send(b"x", address(202), gossip::Urgency::Routine);
        other.recv(&mut [0]).is_err()
    });
    assert!(waits);
    peers.advertise(advertisement("a", 1), false);
    other.set_nonblocking(false).unwrap();
    let timeout = Some(Duration::from_secs(20));
    other.set_read_timeout(timeout).unwrap();
    assert_eq!(other.recv(&mut [0]).unwrap(), 1);
}

#[test]
fn gossip_is_taken_only_up_to_the_next_message_for_the_core() {
    let mut a = open("a", 211, SECRET, "c");
    let mut b = open("b", 212, SECRET, "c");
    handshake(&mut a, &mut b);
    let gossip = vec![0, 0, Channel::Gossip as u8];
    b.gossip_sender()(&gossip, a.own_address, gossip::Urgency::News);
    b.send(a.own_address.ip(), &Message::Query);
    wait_for_datagram(&a);
    assert_eq!(a.receive_gossip(), Some((gossip, b.own_address)));
    wait_for_datagram(&a);
    assert_eq!(a.receive_gossip(), None);
    assert_eq!(receive_message(&mut a), (member_id("b"), Message::Query));
}
