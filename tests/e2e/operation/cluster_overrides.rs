//! Operator overrides on a cluster of three nodes: each one reaches all nodes.

use std::error::Error;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use chinthe_lab::{Lab, Node, Sandbox, TARGET};

use crate::support::cluster::{self, SEED, WAIT_TIMEOUT, backend, file, is_ready, members};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_drain_reaches_all_nodes_and_survives_their_restarts),
    test_fn!(an_override_ends_on_all_nodes_after_its_time).long(),
    test_fn!(of_two_opposite_overrides_the_same_one_wins_on_all_nodes).long(),
];

/// Requests per node, enough to reach both backends if both were used.
const REQUESTS: usize = 6;

fn three(sandbox: Sandbox) -> Result<Lab, Box<dyn Error>> {
    let text = file(&[SEED], "500ms", "");
    let lab = cluster::with_file(sandbox, text).nodes(3).start()?;
    await_all(&lab)?;
    Ok(lab)
}

fn await_all(lab: &Lab) -> Outcome {
    for node in lab.nodes() {
        let name = node.name();
        lab.wait_for(
            &format!("{name} to be ready and to know all three"),
            WAIT_TIMEOUT,
            || {
                is_ready(node)
                    && members(node)
                        .values()
                        .filter(|state| *state == "alive")
                        .count()
                        == 3
            },
        )?;
    }
    Ok(())
}

fn well(node: &Node, words: &[&str]) -> Outcome {
    node.command().args(words).succeed()?;
    Ok(())
}

fn all_show(lab: &Lab, web: &str, admin: &str) -> bool {
    lab.nodes()
        .iter()
        .all(|node| backend(node, web).is_ok_and(|backend| backend["admin"] == admin))
}

/// Sends a request to an address of the service. Returns the name of the web server.
fn ask(lab: &Lab, at: Ipv4Addr) -> Result<String, Box<dyn Error>> {
    let space = lab.machine("client")?.namespace();
    let mut stream = space.within(|| TcpStream::connect((at, TARGET.port())))?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let (_, body) = answer.split_once("\r\n\r\n").ok_or("no answer")?;
    Ok(body.trim().to_owned())
}

/// The web servers that answer requests through every node's own address.
fn met(lab: &Lab) -> Result<Vec<(String, String)>, Box<dyn Error>> {
    let mut met = Vec::new();
    for node in lab.nodes() {
        for _ in 0..REQUESTS {
            met.push((node.name().to_owned(), ask(lab, node.machine().address())?));
        }
    }
    Ok(met)
}

fn a_drain_reaches_all_nodes_and_survives_their_restarts(sandbox: Sandbox) -> Outcome {
    let lab = three(sandbox)?;
    // A request that started earlier, through another node than the one with the command.
    let space = lab.machine("client")?.namespace();
    let ha3 = lab.node("ha3")?.machine().address();
    let mut open = Vec::new();
    for _ in 0..4 {
        let mut stream = space.within(|| TcpStream::connect((ha3, TARGET.port())))?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        stream.write_all(b"GET / HTTP/1.0\r\n")?;
        open.push(stream);
    }
    lab.wait_for("web1 to have some of them", WAIT_TIMEOUT, || {
        lab.node("ha3").is_ok_and(|node| {
            backend(node, "web1").is_ok_and(|web| web["connections_active"].as_u64() >= Some(2))
        })
    })?;

    well(lab.node("ha2")?, &["drain", "myweb/web1"])?;
    lab.wait_for("all nodes to drain web1", WAIT_TIMEOUT, || {
        all_show(&lab, "web1", "drain")
    })?;
    for (node, heard) in [("ha1", 1.0), ("ha2", 0.0), ("ha3", 1.0)] {
        let node = lab.node(node)?;
        assert_eq!(
            node.metric("chinthe_gossip_convergence_seconds_count")?,
            Some(heard),
            "{}",
            node.name()
        );
        // Bytes are counted once per round of the worker, which may not be over yet.
        lab.wait_for(
            &format!("{} to have had bytes", node.name()),
            WAIT_TIMEOUT,
            || {
                let gossip = node.metric("chinthe_gossip_bytes_total{direction=\"in\"}");
                gossip.is_ok_and(|bytes| bytes > Some(1000.0))
            },
        )?;
    }
    let strays: Vec<_> = met(&lab)?
        .into_iter()
        .filter(|(_, web)| web != "web2")
        .collect();
    assert!(strays.is_empty(), "{strays:?}");
    let mut finished = Vec::new();
    for mut stream in open {
        stream.write_all(b"\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        finished.push(answer);
    }
    assert!(
        finished.iter().any(|answer| answer.ends_with("web1\n")),
        "open ones go on: {finished:?}"
    );

    // All nodes restart one after the other, also the one with the command.
    for node in lab.nodes() {
        node.terminate()?;
        node.wait_exit(WAIT_TIMEOUT)?;
        node.start()?;
        lab.wait_for(&format!("{} to be back", node.name()), WAIT_TIMEOUT, || {
            is_ready(node)
        })?;
        assert_eq!(
            backend(node, "web1")?["admin"],
            "drain",
            "{}, as soon as it serves",
            node.name()
        );
    }
    await_all(&lab)?;
    assert!(all_show(&lab, "web1", "drain"));
    let strays: Vec<_> = met(&lab)?
        .into_iter()
        .filter(|(_, web)| web != "web2")
        .collect();
    assert!(strays.is_empty(), "{strays:?}");
    Ok(())
}

fn an_override_ends_on_all_nodes_after_its_time(sandbox: Sandbox) -> Outcome {
    let lab = three(sandbox)?;
    let lasting = Duration::from_secs(3);
    let said = Instant::now();
    well(lab.node("ha2")?, &["drain", "*/web2", "--for", "3s"])?;
    lab.wait_for("all nodes to drain web2", WAIT_TIMEOUT, || {
        all_show(&lab, "web2", "drain")
    })?;
    lab.wait_for("all nodes to use web2 again", WAIT_TIMEOUT, || {
        all_show(&lab, "web2", "ready")
    })?;
    assert!(said.elapsed() >= lasting, "after {:?}", said.elapsed());
    let webs: Vec<String> = met(&lab)?.into_iter().map(|(_, web)| web).collect();
    assert!(webs.iter().any(|web| web == "web2"));
    Ok(())
}

fn of_two_opposite_overrides_the_same_one_wins_on_all_nodes(sandbox: Sandbox) -> Outcome {
    let lab = three(sandbox)?;
    let mut commands = [("ha1", "drain"), ("ha3", "ready")].map(|(node, word)| {
        lab.node(node).map(|node| {
            let mut command = node.command();
            command.args([word, "myweb/web1"]);
            command
        })
    });
    thread::scope(|scope| {
        let said: Vec<_> = commands
            .iter_mut()
            .map(|command| scope.spawn(|| command.as_mut().map(|c| c.succeed().is_ok())))
            .collect();
        said.into_iter()
            .all(|said| matches!(said.join(), Ok(Ok(true))))
    })
    .then_some(())
    .ok_or("a command failed")?;
    let states = || -> Vec<String> {
        let state = |node: &Node| {
            backend(node, "web1")
                .map(|web| web["admin"].to_string())
                .unwrap_or_default()
        };
        lab.nodes().iter().map(state).collect()
    };
    lab.wait_for("all nodes to agree", WAIT_TIMEOUT, || {
        let states = states();
        states
            .iter()
            .all(|state| *state == states[0] && !state.is_empty())
    })?;
    // This is stable: the same override has won on all nodes.
    let first = states();
    lab.wait_for("some rounds of gossip", WAIT_TIMEOUT, || {
        lab.nodes().iter().all(|node| {
            node.metric("chinthe_peer_messages_total{channel=\"gossip\",direction=\"in\"}")
                .is_ok_and(|count| count >= Some(50.0))
        })
    })?;
    assert_eq!(states(), first);
    Ok(())
}
