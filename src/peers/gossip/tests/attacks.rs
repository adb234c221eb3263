//! Nodes without the cluster's secret have no effect on gossip, and nodes with the secret have no
//! lasting effect.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::sleep;

use super::super::transport::Datagram;
use super::super::{Dropped, Report};
use super::forge::{self, Id};
use super::network::{CLUSTER, Network, Peer, SECRET, address, start_with, wait_until};
use super::{start_nodes, wait_until_all_are_live};
use chinthe_core::{Incarnation, Time};
use chinthe_wire::member_id;
use chinthe_wire::seal::{Channel, Envelope, Keyring, Opened, Reject, Route};

const NOW: Time = Time::from_nanos(1 << 50);

fn route_to(to: SocketAddr) -> Route {
    Route {
        from: address(66).ip(),
        to: to.ip(),
    }
}

/// A program at address 66 that sends its own messages.
struct Attacker {
    network: Arc<Network>,
    inbox: mpsc::Receiver<Datagram>,
    envelope: Envelope,
}

impl Attacker {
    fn new(network: &Arc<Network>, secret: &[u8], cluster: &str) -> Self {
        let keyring = Keyring::new(secret, cluster);
        let id = member_id("mallory");
        let envelope = Envelope::new(
            keyring,
            Channel::Gossip,
            id,
            Incarnation([66; 16]),
            [66; 32],
        );
        Self {
            network: Arc::clone(network),
            inbox: network.connect(66),
            envelope,
        }
    }

    fn send(&self, datagram: &[u8], to: SocketAddr) {
        self.network.send(address(66), to, datagram);
    }

    /// Answers the challenge that each new node gets.
    async fn prove(&mut self, to: SocketAddr) {
        self.seal_and_send(b"", to);
        loop {
            let Datagram { bytes, from } = self
                .inbox
                .recv()
                .await
                .expect("the network keeps the sender");
            if from == to
                && let Ok(Opened::Reply(proof)) = self.envelope.open(
                    &bytes,
                    Route {
                        from: to.ip(),
                        to: address(66).ip(),
                    },
                    NOW,
                )
            {
                self.send(&proof, to);
                return;
            }
        }
    }

    fn seal_and_send(&mut self, message: &[u8], to: SocketAddr) {
        for datagram in self.envelope.seal(message, route_to(to)) {
            self.send(&datagram, to);
        }
    }
}

/// The identity of `peer` in chitchat's messages, as `observer` sees it.
fn id(peer: &Peer, observer: &Peer, number: u8) -> Id {
    let generation = observer.directory().members[&peer.name].generation;
    Id {
        name: peer.name.clone(),
        generation,
        address: address(number),
    }
}

fn count_rejected(peer: &Peer, why: Reject) -> usize {
    peer.count_reports(|report| *report == Report::Rejected(why))
}

/// Three nodes, and an attacker that has their secret.
async fn start_with_insider() -> (Arc<Network>, Vec<Peer>, Attacker) {
    let network = Network::new();
    let peers = start_nodes(&network, 3);
    wait_until_all_are_live(&peers).await;
    let mut attacker = Attacker::new(&network, SECRET, CLUSTER);
    attacker.prove(address(1)).await;
    (network, peers, attacker)
}

async fn wait_until_gossip_has_restarted(peers: &[Peer]) {
    wait_until("chitchat fails", || {
        peers[0].has_reported(|report| matches!(report, Report::Died { restarts: 1 }))
    })
    .await;
    peers[0].publish("cfg", "after");
    wait_until("the others get old and new values", || {
        peers[1].value("node1", "cfg") == Some("after".into())
            && peers[1].value("node1", "orph") == Some("1".into())
    })
    .await;
    wait_until_all_are_live(peers).await;
}

#[tokio::test(start_paused = true)]
async fn datagrams_of_strangers_have_no_effect_and_are_counted() {
    let network = Network::new();
    let peers = start_nodes(&network, 2);
    wait_until_all_are_live(&peers).await;
    let ghost = Id {
        name: "ghost".into(),
        generation: 1,
        address: address(66),
    };
    let message = forge::syn(CLUSTER, &[(ghost, 7)]);
    let mut wrong_secret = Attacker::new(&network, b"another secret of thirty-two byte", CLUSTER);
    let mut wrong_cluster = Attacker::new(&network, SECRET, "another cluster");
    for _ in 0..10 {
        // Without an envelope, with another secret, of another cluster, and with a changed byte.
        wrong_secret.send(
            &[&b"no envelope ".repeat(8), &*message].concat(),
            address(1),
        );
        wrong_secret.seal_and_send(&message, address(1));
        wrong_cluster.seal_and_send(&message, address(1));
        let mut changed = Attacker::new(&network, SECRET, CLUSTER)
            .envelope
            .seal(&message, route_to(address(1)))
            .concat();
        changed[50] ^= 1;
        wrong_secret.send(&changed, address(1));
        sleep(Duration::from_millis(100)).await;
    }
    for why in [
        Reject::Version,
        Reject::Key,
        Reject::Cluster,
        Reject::Forged,
    ] {
        assert!(count_rejected(&peers[0], why) >= 10, "{why:?}");
    }
    assert_eq!(peers[0].directory().members.len(), 1);
    assert!(!peers[0].has_died());
}

#[tokio::test(start_paused = true)]
async fn recorded_datagrams_are_refused() {
    let network = Network::new();
    let mut peers = start_nodes(&network, 3);
    network.start_recording();
    wait_until_all_are_live(&peers).await;
    sleep(Duration::from_secs(30)).await;
    let recorded = network.stop_recording(1);
    let before = count_rejected(&peers[0], Reject::Replayed);
    for (sender, datagram) in recorded.iter().rev().take(100) {
        // From the address of its sender, and from another one.
        network.send(*sender, address(1), datagram);
        network.send(address(66), address(1), datagram);
    }
    wait_until("all are refused", || {
        count_rejected(&peers[0], Reject::Replayed) >= before + 100
            && count_rejected(&peers[0], Reject::Route) >= 100
    })
    .await;
    // A node that has just started knows none of the senders.
    drop(peers.drain(..));
    for number in 1..=3 {
        network.disconnect(number);
    }
    let restarted = start_with(&network, 1, |settings, _clock| {
        settings.incarnation = Incarnation([77; 16]);
        settings.cookies = [77; 32];
    });
    sleep(Duration::from_secs(1)).await;
    for (sender, datagram) in &recorded[..100] {
        network.send(*sender, address(1), datagram);
    }
    sleep(Duration::from_secs(5)).await;
    assert_eq!(restarted.directory().members.len(), 0);
    assert!(
        count_rejected(&restarted, Reject::Unproven) + count_rejected(&restarted, Reject::Replayed)
            > 0
    );
}

#[tokio::test(start_paused = true)]
async fn gossip_recovers_from_a_contradictory_version() {
    let (_network, peers, mut attacker) = start_with_insider().await;
    let victim = id(&peers[1], &peers[0], 2);
    attacker.seal_and_send(
        &forge::ack(&victim, &[("cfg", "x", 10_000)], Some(5_000)),
        address(1),
    );
    wait_until_gossip_has_restarted(&peers).await;
}

#[tokio::test(start_paused = true)]
async fn gossip_recovers_from_a_key_that_is_not_ascii() {
    let (_network, peers, mut attacker) = start_with_insider().await;
    let victim = id(&peers[1], &peers[0], 2);
    attacker.seal_and_send(
        &forge::ack(&victim, &[("été", "x", 10_000)], None),
        address(1),
    );
    wait_until_gossip_has_restarted(&peers).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_s_own_values_can_t_be_replaced_by_others() {
    let (_network, peers, mut attacker) = start_with_insider().await;
    let victim = id(&peers[0], &peers[1], 1);
    attacker.seal_and_send(
        &forge::ack(&victim, &[("orph", "254", 500)], None),
        address(1),
    );
    sleep(Duration::from_secs(2)).await;
    assert_eq!(peers[1].value("node1", "orph"), Some("1".into()));
    assert!(!peers[0].has_died());
    attacker.seal_and_send(
        &forge::ack(&victim, &[("orph", "254", u64::MAX)], None),
        address(1),
    );
    wait_until_gossip_has_restarted(&peers).await;
}

#[tokio::test(start_paused = true)]
async fn invented_nodes_do_not_displace_members_from_the_directory() {
    let (_network, peers, mut attacker) = start_with_insider().await;
    let ghosts = |heartbeat: u64| {
        (0..150_u64)
            .map(|n| {
                (
                    Id {
                        name: format!("a-ghost{n}"),
                        generation: 1,
                        address: address(67),
                    },
                    heartbeat,
                )
            })
            .collect::<Vec<_>>()
    };
    for heartbeat in 1..20 {
        attacker.seal_and_send(&forge::syn(CLUSTER, &ghosts(heartbeat)), address(1));
        sleep(Duration::from_millis(100)).await;
    }
    let directory = peers[0].directory();
    assert_eq!(directory.members.len(), super::super::limits::MAX_MEMBERS);
    assert!(directory.members["node2"].live && directory.members["node3"].live);
    assert!(peers[0].has_reported(|report| matches!(
        report,
        Report::Dropped {
            why: Dropped::Foreign,
            ..
        }
    )));
}

#[tokio::test(start_paused = true)]
async fn more_invented_nodes_than_fit_into_a_datagram_restart_gossip() {
    let (_network, peers, mut attacker) = start_with_insider().await;
    let ghosts: Vec<_> = (0..1_100_u64)
        .map(|n| {
            (
                Id {
                    name: format!("ghost{n}"),
                    generation: n,
                    address: address(67),
                },
                1,
            )
        })
        .collect();
    attacker.seal_and_send(&forge::syn(CLUSTER, &ghosts), address(1));
    wait_until("chitchat is stopped", || peers[0].has_died()).await;
}

#[tokio::test(start_paused = true)]
async fn authentic_datagrams_that_are_not_messages_are_counted() {
    let (_network, peers, mut attacker) = start_with_insider().await;
    let before = count_rejected(&peers[0], Reject::Malformed);
    attacker.seal_and_send(&forge::too_many_blocks(), address(1));
    attacker.seal_and_send(b"junk", address(1));
    attacker.seal_and_send(&forge::message(2, &[2, 1, 0, 9, 0]), address(1));
    wait_until("all are refused", || {
        count_rejected(&peers[0], Reject::Malformed) == before + 3
    })
    .await;
    assert!(!peers[0].has_died());
}

#[tokio::test(start_paused = true)]
async fn an_impossible_generation_is_ignored() {
    let (_network, peers, mut attacker) = start_with_insider().await;
    let mut victim = id(&peers[1], &peers[0], 2);
    victim.generation = u64::MAX;
    for heartbeat in 1..20 {
        attacker.seal_and_send(
            &forge::syn(CLUSTER, &[(victim.clone(), heartbeat)]),
            address(1),
        );
        sleep(Duration::from_millis(100)).await;
    }
    assert!(peers[0].directory().members["node2"].generation < u64::MAX);
}

#[tokio::test(start_paused = true)]
async fn only_the_65th_node_finds_the_cluster_full() {
    // Invented nodes need less time than real ones. The three real ones have started together, so
    // their names decide.
    let (_network, peers, mut attacker) = start_with_insider().await;
    attacker.prove(address(2)).await;
    attacker.prove(address(3)).await;
    for heartbeat in 1..20 {
        let earlier = (0..62).map(|n| Id {
            name: format!("earlier{n}"),
            generation: 1,
            address: address(67),
        });
        let message = forge::syn(
            CLUSTER,
            &earlier.map(|id| (id, heartbeat)).collect::<Vec<_>>(),
        );
        (1..=3).for_each(|node| attacker.seal_and_send(&message, address(node)));
        sleep(Duration::from_millis(100)).await;
    }
    let is_full = |peer: &Peer| peer.has_reported(|report| *report == Report::ClusterFull);
    assert_eq!(
        peers.iter().map(is_full).collect::<Vec<_>>(),
        [false, false, true]
    );
}
