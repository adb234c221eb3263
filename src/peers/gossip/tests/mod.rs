//! Gossip on a simulated clock, in a network in memory. chitchat, its codec and the envelope are
//! the real ones.

mod attacks;
mod forge;
mod network;
mod udp;

use tokio::time::{Instant, sleep};

use super::*;
use chinthe_core::Incarnation;

use self::network::{Network, Peer, start, start_with, wait_until};

fn start_nodes(network: &Arc<Network>, count: u8) -> Vec<Peer> {
    (1..=count).map(|number| start(network, number)).collect()
}

async fn wait_until_all_are_live(peers: &[Peer]) {
    wait_until("each node regards all others as live", || {
        peers.iter().all(|peer| peer.live() == peers.len() - 1)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn five_nodes_find_each_other_within_two_seconds() {
    // chitchat chooses members at random, so one success proves little.
    for _ in 0..20 {
        let network = Network::new();
        let begun_at = Instant::now();
        let peers = start_nodes(&network, 5);
        wait_until_all_are_live(&peers).await;
        assert!(
            begun_at.elapsed() < Duration::from_secs(2),
            "{:?}",
            begun_at.elapsed()
        );
        assert_eq!(
            peers[4].directory().members["node1"].address,
            network::address(1)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn members_stay_live_when_a_third_of_all_datagrams_is_lost() {
    let network = Network::new();
    network.set_loss(33);
    let peers = start_nodes(&network, 5);
    wait_until_all_are_live(&peers).await;
    sleep(Duration::from_secs(20)).await;
    assert!(peers.iter().all(|peer| peer.live() == 4));
}

#[tokio::test(start_paused = true)]
async fn a_published_value_reaches_all_members_at_once() {
    let network = Network::new();
    let peers = start_nodes(&network, 5);
    wait_until_all_are_live(&peers).await;
    sleep(Duration::from_secs(1)).await;
    let begun_at = Instant::now();
    for value in ["1", "2", "3"] {
        peers[3].publish("cfg", value);
    }
    wait_until("all others have the last value", || {
        let mut others = peers.iter().filter(|peer| peer.name != "node4");
        others.all(|peer| peer.value("node4", "cfg") == Some("3".into()))
    })
    .await;
    assert!(
        begun_at.elapsed() <= Duration::from_millis(60),
        "{:?}",
        begun_at.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn at_rest_all_gossip_can_wait_but_a_new_value_still_arrives_at_once() {
    let network = Network::new();
    let peers = start_nodes(&network, 3);
    wait_until_all_are_live(&peers).await;
    sleep(Duration::from_secs(10)).await;
    let urgent = network.urgent();
    sleep(Duration::from_secs(20)).await;
    assert_eq!(network.urgent(), urgent);
    assert!(peers.iter().all(|peer| peer.live() == 2));

    let begun_at = Instant::now();
    peers[0].publish("cfg", "1");
    let has_value = |peer: &Peer| peer.value("node1", "cfg").is_some();
    wait_until("the value", || peers[1..].iter().all(has_value)).await;
    let waited = begun_at.elapsed();
    assert!(waited <= Duration::from_millis(60), "{waited:?}");
}

#[tokio::test(start_paused = true)]
async fn a_value_of_a_new_member_arrives_before_the_member_counts_as_live() {
    let network = Network::new();
    let peers = start_nodes(&network, 2);
    wait_until("the nodes have met", || {
        peers[1].directory().members.contains_key("node1")
    })
    .await;
    let begun_at = Instant::now();
    peers[0].publish("cfg", "1");
    wait_until("the value has arrived", || {
        peers[1].value("node1", "cfg") == Some("1".into())
    })
    .await;
    assert!(
        begun_at.elapsed() < Duration::from_millis(250),
        "{:?}",
        begun_at.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn all_members_learn_that_a_node_leaves_before_it_stops() {
    for loss in [0, 20] {
        let network = Network::new();
        let mut peers = start_nodes(&network, 5);
        wait_until_all_are_live(&peers).await;
        network.set_loss(loss);
        peers.remove(0).leave(Duration::from_secs(2)).await;
        network.disconnect(1);
        network.set_loss(0);
        wait_until("all know that it has left", || {
            peers.iter().all(|peer| peer.knows_that_left("node1"))
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn all_members_learn_that_a_node_leaves_shortly_after_its_start() {
    // The ages include the time before and after the node counts as live.
    for age in (0..=400).step_by(20) {
        let network = Network::new();
        let mut peers = start_nodes(&network, 3);
        wait_until("the new node knows the others", || {
            let directory = peers[2].directory();
            ["node1", "node2"]
                .iter()
                .all(|name| directory.members.contains_key(*name))
        })
        .await;
        sleep(Duration::from_millis(age)).await;
        peers.remove(2).leave(Duration::from_secs(2)).await;
        network.disconnect(3);
        wait_until("all know that it has left", || {
            peers.iter().all(|peer| peer.knows_that_left("node3"))
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_without_members_leaves_at_once() {
    let network = Network::new();
    let peer = start(&network, 1);
    sleep(Duration::from_secs(1)).await;
    let begun_at = Instant::now();
    peer.leave(Duration::from_secs(5)).await;
    assert!(begun_at.elapsed() < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn a_crashed_node_is_dead_after_five_seconds_and_stays_in_the_directory() {
    let network = Network::new();
    let mut peers = start_nodes(&network, 4);
    wait_until_all_are_live(&peers).await;
    drop(peers.remove(2));
    network.disconnect(3);
    let begun_at = Instant::now();
    wait_until("the others regard it as dead", || {
        peers.iter().all(|peer| peer.live() == 2)
    })
    .await;
    assert!(
        begun_at.elapsed() < Duration::from_secs(5),
        "{:?}",
        begun_at.elapsed()
    );
    assert!(
        peers
            .iter()
            .all(|peer| peer.directory().members.contains_key("node3"))
    );
}

#[tokio::test(start_paused = true)]
async fn separated_nodes_find_each_other_even_after_chitchat_has_removed_them() {
    let network = Network::new();
    let peers = start_nodes(&network, 3);
    wait_until_all_are_live(&peers).await;
    network.separate(&[1]);
    wait_until("both sides are alone", || {
        peers[0].live() == 0 && peers[1].live() == 1
    })
    .await;
    peers[0].publish("cfg", "new");
    sleep(Duration::from_mins(11)).await;
    assert!(
        peers[0].directory().members.is_empty(),
        "dead members are removed after a minute"
    );
    network.separate(&[]);
    let begun_at = Instant::now();
    wait_until_all_are_live(&peers).await;
    assert!(
        begun_at.elapsed() < Duration::from_secs(10),
        "{:?}",
        begun_at.elapsed()
    );
    wait_until("the value has arrived", || {
        peers[2].value("node1", "cfg") == Some("new".into())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_restarted_node_replaces_its_values_even_if_its_clock_was_set_back() {
    let network = Network::new();
    let mut peers = start_nodes(&network, 3);
    wait_until_all_are_live(&peers).await;
    peers[2].publish("cfg", "old");
    wait_until("the value has arrived", || {
        peers[0].value("node3", "cfg").is_some()
    })
    .await;
    let before = peers[0].directory().members["node3"].generation;
    drop(peers.pop());
    let _restarted = start_with(&network, 3, |settings, clock| {
        settings.incarnation = Incarnation([99; 16]);
        *clock -= 1_000_000;
    });
    wait_until("the others have the new values", || {
        let directory = peers[0].directory();
        let entry = &directory.members["node3"];
        entry.generation > before && entry.live && !entry.values.contains_key("cfg")
    })
    .await;
}

/// Without the rewriting of digests in `codec.rs`, the nodes pass each dead instance on for ever.
#[tokio::test(start_paused = true)]
async fn the_datagrams_do_not_grow_while_the_nodes_keep_restarting() {
    const INTERVAL: Duration = Duration::from_secs(10);
    let network = Network::new();
    let mut peers = start_nodes(&network, 3);
    let mut longest = Vec::new();
    for round in 0..60_u8 {
        let at = usize::from(round % 3);
        drop(peers.remove(at));
        let restarted = start_with(&network, round % 3 + 1, |settings, clock| {
            settings.incarnation = Incarnation([100 + round; 16]);
            *clock += u64::from(round + 1) * INTERVAL.as_millis() as u64;
        });
        peers.insert(at, restarted);
        network.start_recording();
        sleep(INTERVAL).await;
        let received = network.stop_recording(round % 3 + 1);
        longest.push(received.iter().map(|(_, bytes)| bytes.len()).max().unwrap());
    }
    let [early, late] = [&longest[..15], &longest[45..]].map(|some| *some.iter().max().unwrap());
    assert!(late < early * 5 / 4, "{longest:?}");
}

#[tokio::test(start_paused = true)]
async fn two_nodes_with_the_same_name_are_both_told() {
    let network = Network::new();
    let peers = start_nodes(&network, 3);
    wait_until_all_are_live(&peers).await;
    let second = start_with(&network, 9, |settings, clock| {
        settings.name = "node3".into();
        *clock += 1_000;
    });
    wait_until("the younger node is told", || {
        let expected = Report::NameTaken {
            address: network::address(3),
            younger: true,
        };
        second.has_reported(|report| *report == expected)
    })
    .await;
    wait_until("the older node is told", || {
        let expected = Report::NameTaken {
            address: network::address(9),
            younger: false,
        };
        peers[2].has_reported(|report| *report == expected)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_restarts_at_another_address_does_not_count_as_two() {
    let network = Network::new();
    let mut peers = start_nodes(&network, 3);
    wait_until_all_are_live(&peers).await;
    drop(peers.pop());
    network.disconnect(3);
    let moved = start_with(&network, 9, |settings, clock| {
        settings.name = "node3".into();
        *clock += 1_000;
    });
    wait_until("the others have the new address", || {
        peers
            .iter()
            .all(|peer| peer.directory().members["node3"].address == network::address(9))
    })
    .await;
    sleep(Duration::from_mins(1)).await;
    assert!(!moved.has_reported(|report| matches!(report, Report::NameTaken { .. })));
}

#[tokio::test(start_paused = true)]
async fn the_others_learn_the_new_address_of_a_running_node() {
    let network = Network::new();
    let peers = start_nodes(&network, 3);
    wait_until_all_are_live(&peers).await;
    peers[2].publish("cfg", "1");
    peers[2].move_to(&network, 9);
    wait_until("the others have the new address and the values", || {
        let others = &peers[..2];
        others
            .iter()
            .all(|peer| peer.directory().members["node3"].address == network::address(9))
            && others
                .iter()
                .all(|peer| peer.value("node3", "cfg") == Some("1".into()))
    })
    .await;
    sleep(Duration::from_mins(1)).await;
    wait_until_all_are_live(&peers).await;
    assert!(!peers[2].has_died());
    assert!(!peers[2].has_reported(|report| matches!(report, Report::NameTaken { .. })));
}

#[tokio::test(start_paused = true)]
async fn invalid_keys_and_values_are_not_published() {
    let network = Network::new();
    let peers = start_nodes(&network, 2);
    wait_until_all_are_live(&peers).await;
    peers[0].publish("été", "1");
    peers[0].publish("cfg", "1\n2");
    peers[0].publish("addr", "192.0.2.1:7781");
    wait_until("the valid value has arrived", || {
        peers[1].value("node1", "addr").is_some()
    })
    .await;
    assert_eq!(peers[1].value("node1", "cfg"), None);
    assert!(!peers.iter().any(Peer::has_died));
}

#[test]
fn datagrams_are_dropped_and_counted_when_the_queue_is_full() {
    // The supervisor does not run, so nothing takes datagrams from the queue.
    let send = Box::new(|_: &[u8], _, _| ());
    let (gossip, _supervisor) = assemble(
        network::settings(1),
        send,
        Arc::new(|_report| ()),
        Box::new(|| 1),
    );
    for _ in 0..INBOX_SIZE + 7 {
        gossip.receive(vec![0; 100], network::address(2));
    }
    assert_eq!(gossip.shared.busy.load(Ordering::Relaxed), 7);
}

#[tokio::test(start_paused = true)]
async fn the_values_of_the_largest_configuration_reach_the_other_nodes() {
    let network = Network::new();
    let peers = start_nodes(&network, 2);
    wait_until_all_are_live(&peers).await;
    // Digits that compress as badly as ids do.
    let digits = |seed: u64, length: usize| -> String {
        let parts = (0..).map(|part| {
            format!(
                "{:016x}",
                chinthe_wire::member_id(&format!("{seed} {part}")).0
            )
        });
        parts.take(length / 16).collect()
    };
    let mut values = vec![("h".to_owned(), "U".repeat(chinthe_config::MAX_BACKENDS))];
    values.push(("num".into(), "-32768,".repeat(chinthe_config::MAX_CHECKS)));
    for (prefix, count, length) in [("work", 16, 4260), ("off", 6, 4000), ("pb", 10, 512)] {
        values.extend((0..count).map(|slot| {
            (
                format!("{prefix}/{slot}"),
                digits(slot + length as u64, length),
            )
        }));
    }
    for (key, value) in &values {
        peers[0].publish(key, value);
    }
    wait_until("all values arrive", || {
        values
            .iter()
            .all(|(key, value)| peers[1].value("node1", key).as_ref() == Some(value))
    })
    .await;
}
