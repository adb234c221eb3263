//! The largest cluster, with real nodes. `tests/run --scale` runs this test with a release build.

use std::error::Error;
use std::time::{Duration, Instant};
use std::{env, fs};

use chinthe_lab::{INTERFACE, Lab, MOST_NODES, Node, Sandbox};
use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set};

use crate::support::cluster::{VIP, holder, members};
use crate::support::harness::{Outcome, Test, test_fn};

pub(super) const TESTS: &[Test] =
    &[test_fn!(sixty_four_nodes_converge_send_few_packets_and_fail_over).heavy()];

/// All nodes share the cores of one machine, so the waits are long.
const TIMEOUT: Duration = Duration::from_secs(120);
const HANG_TIMEOUT: Duration = Duration::from_secs(10);

/// The packets are counted for this time.
const COUNTED: Duration = Duration::from_secs(10);

/// The most packets per second of the holder, which sends each node ten advertisements per second.
/// With so many members an advertisement needs two packets.
const MOST_OF_HOLDER: f64 = 25.0 * MOST_NODES as f64;
/// The most packets per second of another node. It must not advertise to all nodes that often.
const MOST_OF_BACKUP: f64 = 6.0 * MOST_NODES as f64;

fn sixty_four_nodes_converge_send_few_packets_and_fail_over(sandbox: Sandbox) -> Outcome {
    let Ok(program) = env::var("CHINTHE_RELEASE_BUILD") else {
        // In a debug build, so many daemons need more than two cores.
        println!("skipped: 64 nodes need a release build: tests/run --scale");
        return Ok(());
    };
    // With a real-time priority, the control loops of the first nodes take both cores, and the other
    // nodes never finish their start. Real nodes have cores of their own.
    remove_capability_from_bounding_set(CapabilitySet::SYS_NICE)?;
    let began = Instant::now();
    let builder = Lab::builder(sandbox).program(program).nodes(MOST_NODES);
    let lab = builder.hang_timeout(HANG_TIMEOUT).start()?;
    for node in lab.nodes() {
        let what = format!("{} to see all members alive", node.name());
        lab.wait_for(&what, TIMEOUT, || {
            let members = members(node);
            members.len() == MOST_NODES && members.values().all(|state| state == "alive")
        })?;
    }
    await_holder(&lab, lab.nodes(), "ha1")?;
    println!("the nodes have converged after {:?}", began.elapsed());

    let arp_monitor = lab.arp_monitor(VIP)?;
    let since = Instant::now();
    let before = sent_packets(&lab)?;
    lab.wait_for("the end of the count", TIMEOUT, || {
        since.elapsed() >= COUNTED
    })?;
    let after = sent_packets(&lab)?;
    let seconds = since.elapsed().as_secs_f64();
    let counts = after.iter().zip(before);
    let rates: Vec<f64> = counts
        .map(|(after, before)| ((after - before) as f64 / seconds).round())
        .collect();
    println!("packets per second of each node: {rates:?}");
    assert!(rates[0] <= MOST_OF_HOLDER);
    assert!(rates[1..].iter().all(|rate| *rate <= MOST_OF_BACKUP));

    lab.node("ha1")?.power_off()?;
    await_holder(&lab, &lab.nodes()[1..], "ha2")?;
    lab.wait_for("ha2 to answer ARP", TIMEOUT, || {
        arp_monitor.holder().as_deref() == Some("ha2")
    })?;
    assert_eq!(
        arp_monitor.double_answers(),
        0,
        "{:?}",
        arp_monitor.doubles()
    );
    Ok(())
}

fn await_holder(lab: &Lab, observers: &[Node], name: &str) -> Outcome {
    for node in observers {
        let what = format!("{} to see {name} hold the VIP", node.name());
        lab.wait_for(&what, TIMEOUT, || holder(node).as_deref() == Some(name))?;
    }
    Ok(())
}

/// The number of packets that each node's interface has sent.
fn sent_packets(lab: &Lab) -> Result<Vec<u64>, Box<dyn Error>> {
    let mut counts = Vec::new();
    for node in lab.nodes() {
        let namespace = node.machine().namespace();
        let table = namespace.within(|| fs::read_to_string("/proc/thread-self/net/dev"))?;
        // After the name follow eight numbers for received packets, and the sent bytes.
        let row = table.split_once(&format!("{INTERFACE}:"));
        let count = row.and_then(|(_, row)| row.split_whitespace().nth(9));
        counts.push(count.ok_or("no counters of the interface")?.parse()?);
    }
    Ok(counts)
}
