//! Nodes that find each other through one seed, also if that dies, and network partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use chinthe_lab::{Builder, ConfigSource, Lab, LabError, Node, Sandbox};

use crate::support::cluster::{self, Cluster, SEED, VIP, WAIT_TIMEOUT, file, holder, members, sum};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::problems::await_problem;
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_node_joins_through_another_member_while_the_seed_is_dead),
    test_fn!(five_nodes_find_each_other_without_gossip).heavy(),
    test_fn!(a_failover_needs_no_gossip_and_gossip_comes_back).long(),
    test_fn!(a_partition_heals_without_a_restart).heavy(),
    test_fn!(after_a_restart_of_all_nodes_they_meet_although_their_seed_is_dead).long(),
    test_fn!(forget_removes_a_dead_node_everywhere_and_refuses_all_others),
    test_fn!(a_stopped_node_has_left_and_is_not_dead),
    test_fn!(a_backup_at_rest_is_quiet_and_its_death_is_noticed),
    test_fn!(the_younger_of_two_nodes_with_the_same_name_stops).long(),
];

/// More messages than a node receives from two others before it removes a silent one.
const ROUNDS: f64 = 50.0;

/// A lab with one seed, without running daemons.
fn by_one_seed(sandbox: Sandbox, nodes: usize) -> Builder {
    let text = file(&[SEED], "500ms", "");
    cluster::with_file(sandbox, text)
        .nodes(nodes)
        .without_daemons()
}

/// Starts the first `count` nodes and waits until each one knows all others.
fn start_first(count: usize, builder: Builder) -> Result<Cluster, LabError> {
    let lab = builder.start()?;
    let nodes = &lab.nodes()[..count];
    nodes.iter().try_for_each(Node::start)?;
    await_all(&lab, nodes)?;
    Cluster::watch(lab)
}

/// Waits until each of `nodes` sees exactly these nodes as alive, and the same holder.
fn await_all(lab: &Lab, nodes: &[Node]) -> Result<(), LabError> {
    let wanted: BTreeMap<String, String> = nodes
        .iter()
        .map(|node| (node.name().to_owned(), "alive".to_owned()))
        .collect();
    for node in nodes {
        let what = format!(
            "{} to see all members alive: {:?}",
            node.name(),
            members(node)
        );
        lab.wait_for(&what, WAIT_TIMEOUT, || members(node) == wanted)?;
    }
    lab.wait_for("one holder", WAIT_TIMEOUT, || {
        let holders: BTreeSet<_> = nodes.iter().map(holder).collect();
        holders.len() == 1 && !holders.contains(&None)
    })
}

/// Waits until `member` has this state in the status of `node`.
fn await_state(lab: &Lab, node: &Node, member: &str, state: &str) -> Result<(), LabError> {
    let what = format!("{} to see {member} {state}", node.name());
    lab.wait_for(&what, WAIT_TIMEOUT, || {
        members(node).get(member).is_some_and(|now| now == state)
    })
}

/// The number of gossip messages that `node` received.
fn gossip_heard(node: &Node) -> Result<f64, LabError> {
    sum(
        node,
        "chinthe_peer_messages_total",
        &["channel=\"gossip\"", "direction=\"in\""],
    )
}

/// Drops the gossip that arrives at `node`: the third byte of an envelope is its channel.
fn drop_gossip(node: &Node) -> Result<(), LabError> {
    let table = "add table inet no_gossip; add chain inet no_gossip input { type filter hook input priority 0; }; \
                 add rule inet no_gossip input udp dport 7780 @th,80,8 4 drop";
    node.machine().command("nft").arg(table).succeed().map(drop)
}

fn a_backup_at_rest_is_quiet_and_its_death_is_noticed(sandbox: Sandbox) -> Outcome {
    let cluster = start_first(2, by_one_seed(sandbox, 2))?;
    cluster.await_holder("ha1", WAIT_TIMEOUT)?;
    let (holder, backup) = (cluster.node("ha1")?, cluster.node("ha2")?);
    let received = |node| {
        let labels = ["channel=\"advertisement\"", "direction=\"in\""];
        sum(node, "chinthe_peer_messages_total", &labels).unwrap_or(f64::NAN)
    };
    // The counts since which the holder has received five advertisements at most.
    let mut since = (received(holder), received(backup));
    let what = "30 advertisements of the holder with five of the backup at most";
    cluster.lab.wait_for(what, WAIT_TIMEOUT, || {
        let now = (received(holder), received(backup));
        let is_quiet = now.0 - since.0 <= 5.0;
        if !is_quiet {
            since = now;
        }
        is_quiet && now.1 - since.1 >= 30.0
    })?;
    assert_eq!(members(holder)["ha2"], "alive");
    backup.power_off()?;
    Ok(await_state(&cluster.lab, holder, "ha2", "dead")?)
}

fn a_node_joins_through_another_member_while_the_seed_is_dead(sandbox: Sandbox) -> Outcome {
    let one = file(&[SEED], "500ms", "");
    let two = file(&[SEED, "192.168.56.23"], "500ms", "");
    let mut texts = vec![one; 3];
    texts.push(two);
    let builder = by_one_seed(sandbox, 4).config(ConfigSource::Texts(texts));
    let cluster = start_first(3, builder)?;
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.power_off())?;
    let rest = &cluster.lab.nodes()[1..3];
    let but_the_seed = |node: &Node| {
        let mut all = members(node);
        (all.remove("ha1"), all)
    };
    for node in rest {
        await_state(&cluster.lab, node, "ha1", "dead")?;
        let (_, others) = but_the_seed(node);
        assert_eq!(others.len(), 2, "{}: {others:?}", node.name());
        assert!(
            others.values().all(|state| state == "alive"),
            "{}: {others:?}",
            node.name()
        );
    }
    cluster.await_holder("ha2", WAIT_TIMEOUT)?;
    cluster.node("ha4")?.start()?;
    let began = Instant::now();
    for node in &cluster.lab.nodes()[1..] {
        cluster.wait_for(&format!("{} to see three alive", node.name()), || {
            let (_, others) = but_the_seed(node);
            others.len() == 3 && others.values().all(|state| state == "alive")
        })?;
    }
    eprintln!("the new node was known to all after {:?}", began.elapsed());
    // The seed returns and finds all nodes, because they contact it again and again.
    cluster.node("ha1")?.power_on()?;
    await_all(&cluster.lab, cluster.lab.nodes())?;
    cluster.await_home()?;
    cluster.assert_one_answerer();
    Ok(())
}

/// Members introduce the nodes that they know. Nodes that start together with one seed have to find
/// each other before one of them takes the VIP as vacant. Gossip alone would be too slow.
fn five_nodes_find_each_other_without_gossip(sandbox: Sandbox) -> Outcome {
    let lab = by_one_seed(sandbox, 5).start()?;
    for node in lab.nodes() {
        drop_gossip(node)?;
    }
    let nodes = lab.nodes();
    let arp_monitor = lab.arp_monitor(VIP)?;
    for _round in 0..3 {
        nodes.iter().try_for_each(Node::start)?;
        await_all(&lab, nodes)?;
        nodes.iter().try_for_each(Node::kill9_both)?;
    }
    assert_eq!(
        arp_monitor.double_answers(),
        0,
        "{:?}",
        arp_monitor.doubles()
    );
    Ok(())
}

fn a_failover_needs_no_gossip_and_gossip_comes_back(sandbox: Sandbox) -> Outcome {
    let cluster = start_first(3, by_one_seed(sandbox, 4))?;
    let first_three = &cluster.lab.nodes()[..3];
    for node in cluster.lab.nodes() {
        drop_gossip(node)?;
    }
    for node in first_three {
        // No message for several intervals after the rule was added.
        let mut before = f64::NAN;
        let mut still = Instant::now();
        cluster.wait_for(&format!("gossip to die on {}", node.name()), || {
            let now = gossip_heard(node).unwrap_or(f64::NAN);
            if now.to_bits() != before.to_bits() {
                before = now;
                still = Instant::now();
            }
            still.elapsed() > Duration::from_secs(2)
        })?;
    }
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.kill9_daemon())?;
    cluster.moves_to("ha1", |lab| lab.node("ha1")?.start())?;
    cluster.await_home()?;
    let before: Vec<f64> = first_three
        .iter()
        .map(gossip_heard)
        .collect::<Result<_, _>>()?;
    for node in cluster.lab.nodes() {
        node.machine()
            .command("nft")
            .arg("delete table inet no_gossip")
            .succeed()?;
    }
    for (node, before) in first_three.iter().zip(before) {
        cluster.wait_for(&format!("gossip to come back on {}", node.name()), || {
            gossip_heard(node).is_ok_and(|now| now > before + 5.0)
        })?;
    }
    cluster.node("ha4")?.start()?;
    await_all(&cluster.lab, cluster.lab.nodes())?;
    cluster.assert_one_answerer();
    Ok(())
}

fn a_partition_heals_without_a_restart(sandbox: Sandbox) -> Outcome {
    let cluster = start_first(5, by_one_seed(sandbox, 5))?;
    let (ones, others) = cluster.lab.nodes().split_at(3);
    let cut_off = |cut_off: bool| {
        others
            .iter()
            .try_for_each(|node| node.machine().cut_off(cut_off))
    };
    let view = |node: &Node, web: &str, of: &str| -> Option<String> {
        cluster::backend(node, web).ok()?["views"][of]
            .as_str()
            .map(str::to_owned)
    };
    // Changes that only one side of the partition can see.
    let lessons = [("ha3", "web2"), ("ha2", "web2")];
    for (learner, web) in lessons {
        cut_off(true)?;
        cluster.lab.cut(learner, web)?;
        for (here, there) in [(ones, others), (others, ones)] {
            for node in here {
                for gone in there {
                    await_state(&cluster.lab, node, gone.name(), "dead")?;
                }
                for near in here {
                    await_state(&cluster.lab, node, near.name(), "alive")?;
                }
            }
        }
        // With `quorum = "none"` each side has a holder.
        for node in others {
            cluster.wait_for("a holder beyond the cut", || {
                holder(node).is_some_and(|name| name == "ha4" || name == "ha5")
            })?;
        }
        for node in ones {
            assert_eq!(holder(node).as_deref(), Some("ha1"), "{}", node.name());
        }
        for node in others {
            for beyond in others {
                cluster.wait_for("gossip to go on beyond the cut", || {
                    view(node, "web1", beyond.name()).is_some_and(|view| view == "down")
                })?;
            }
        }
        // Long enough for gossip to mark the other side as dead.
        let heard = gossip_heard(&ones[0])?;
        cluster.wait_for("many rounds of gossip", || {
            gossip_heard(&ones[0]).is_ok_and(|now| now > heard + ROUNDS)
        })?;
        cut_off(false)?;
        await_all(&cluster.lab, cluster.lab.nodes())?;
        cluster.await_home()?;
        for node in cluster.lab.nodes() {
            for seen_by in cluster.lab.nodes() {
                let what = format!("{} to hear what {} sees", node.name(), seen_by.name());
                let web2 = if seen_by.name() == learner {
                    "down"
                } else {
                    "up"
                };
                cluster.wait_for(&what, || {
                    view(node, "web1", seen_by.name()).is_some_and(|view| view == "up")
                        && view(node, "web2", seen_by.name()).is_some_and(|view| view == web2)
                })?;
            }
        }
        cluster.lab.heal(learner, web)?;
    }
    Ok(())
}

/// The nodes' own addresses are IPv6 ones, so the source of a beacon is none of them.
fn after_a_restart_of_all_nodes_they_meet_although_their_seed_is_dead(sandbox: Sandbox) -> Outcome {
    let text = file(&["fd56::99"], "500ms", "");
    start_first(3, by_one_seed(sandbox, 3).config(ConfigSource::Text(text)))?;
    Ok(())
}

fn forget_removes_a_dead_node_everywhere_and_refuses_all_others(sandbox: Sandbox) -> Outcome {
    let cluster = start_first(4, by_one_seed(sandbox, 4))?;
    let [ha1, ha2, ha3, ha4] = cluster.lab.nodes() else {
        return Err("the lab has four nodes".into());
    };
    ha1.power_off()?;
    ha4.power_off()?;
    cluster.await_holder("ha2", WAIT_TIMEOUT)?;
    // A restarted node learns of both from the others.
    ha3.terminate()?;
    ha3.start()?;
    await_state(&cluster.lab, ha3, "ha1", "dead")?;
    await_problem(&cluster.lab, "ha3", "member_lost", &["`ha4`"])?;
    let status = ha3.command().arg("status").exit_with(&[3])?;
    assert!(
        status.contains("`chinthe forget ha4`") && !status.contains("forget ha1"),
        "{status}"
    );
    for (name, reason) in [
        ("ha1", "`seeds`"),
        ("ha2", "still runs"),
        ("ha9", "no node"),
    ] {
        let refusal = ha3.command().args(["forget", name]).exit_with(&[1])?;
        assert!(refusal.contains(reason), "{refusal}");
    }
    ha3.command().args(["forget", "ha4"]).succeed()?;
    for node in [ha2, ha3] {
        cluster.wait_for("ha4 to be gone", || {
            members(node).keys().eq(["ha1", "ha2", "ha3"])
        })?;
    }
    Ok(())
}

fn a_stopped_node_has_left_and_is_not_dead(sandbox: Sandbox) -> Outcome {
    let cluster = start_first(3, by_one_seed(sandbox, 3))?;
    for name in ["ha3", "ha1"] {
        let node = cluster.node(name)?;
        node.terminate()?;
        await_state(&cluster.lab, cluster.node("ha2")?, name, "left")?;
        assert_eq!(node.wait_exit(WAIT_TIMEOUT)?.code(), Some(0));
    }
    cluster.await_holder("ha2", WAIT_TIMEOUT)?;
    for name in ["ha3", "ha1"] {
        cluster.node(name)?.start()?;
    }
    await_all(&cluster.lab, cluster.lab.nodes())?;
    cluster.await_home()?;
    cluster.assert_one_answerer();
    Ok(())
}

fn the_younger_of_two_nodes_with_the_same_name_stops(sandbox: Sandbox) -> Outcome {
    let cluster = start_first(3, by_one_seed(sandbox, 4))?;
    let older = cluster.node("ha3")?;
    let younger = cluster.node("ha4")?;
    let before = older.daemon()?;
    younger.start_with(|command| {
        command
            .args(["run", "--node", "ha3", "--config"])
            .arg(younger.config());
    })?;
    let began = Instant::now();
    assert_eq!(
        younger.wait_exit(WAIT_TIMEOUT)?.code(),
        Some(2),
        "the host won't have it"
    );
    eprintln!("the younger gave up after {:?}", began.elapsed());
    cluster.wait_for("the reason to be in the log", || {
        let said = younger.log_text();
        said.contains("error: another node at 192.168.56.23 has the same name")
            && said.contains("hint: ")
    })?;
    assert_eq!(older.daemon()?, before, "the older goes on");
    assert!(
        older.log_text().contains("peer.name_taken"),
        "{}",
        older.log_text()
    );
    let first_three = &cluster.lab.nodes()[..3];
    await_all(&cluster.lab, first_three)?;
    cluster.await_home()?;
    cluster.assert_one_answerer();
    Ok(())
}
