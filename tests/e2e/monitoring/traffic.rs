//! The last minute of all nodes in the status, their last 15 minutes, and the verdict that a backend is silent.

use std::error::Error;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use chinthe_lab::{Node, Sandbox};
use serde_json::Value;
use socket2::SockRef;

use crate::support::cluster::{self, Cluster, VIP, WAIT_TIMEOUT};
use crate::support::echo::{listen_on, serve_each};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;
use crate::support::reload::file;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_standby_shows_which_backend_is_slow_and_which_one_resets),
    test_fn!(the_history_keeps_the_traffic_of_a_dead_node_and_outlasts_an_upgrade),
    test_fn!(all_nodes_share_the_verdict_silent_and_an_upgrade_keeps_it).long(),
];

const SERVICE: &str = "
[[service]]
name = 'app'
listen = ['0.0.0.0:81']
path_check = false
backend = [
  { name = 'a', address = '192.168.56.11:9001' },
  { name = 'b', address = '192.168.56.11:9002' },
  { name = 'c', address = '192.168.56.11:9003' },
  { name = 'd', address = '192.168.56.11:9004' },
]
";

/// Starts the cluster with `app`. `reply` gets a backend's name and a connection with a request.
fn start(
    sandbox: Sandbox,
    reply: impl Fn(char, TcpStream) -> io::Result<()> + Clone + Send + 'static,
) -> Result<Cluster, Box<dyn Error>> {
    let lab = (cluster::default_cluster(sandbox).nodes(3).without_daemons()).start()?;
    for (name, port) in ('a'..='d').zip(9001..) {
        let listener = listen_on(lab.machine("web1")?, (Ipv4Addr::UNSPECIFIED, port))?;
        let reply = reply.clone();
        serve_each(listener, move |mut stream| {
            stream.read_exact(&mut [0])?;
            reply(name, stream)
        });
    }
    for node in lab.nodes() {
        fs::write(node.config(), file(node)? + SERVICE)?;
        node.start()?;
    }
    let cluster = Cluster::watch(lab)?;
    cluster.await_all("all nodes to be well", |node| say(node, "status").is_ok())?;
    cluster.await_home()?;
    Ok(cluster)
}

/// Runs a command that has to succeed. Returns all its output.
fn say(node: &Node, words: &str) -> Result<String, Box<dyn Error>> {
    Ok(node.command().args(words.split(' ')).exit_with(&[0])?)
}

/// Sends `count` requests to the VIP at once. Returns how many get a reply within 1.5 s.
fn count_replies(cluster: &Cluster, count: usize) -> Result<usize, Box<dyn Error>> {
    let send = || {
        let target = SocketAddr::from((VIP, 81));
        let mut stream = TcpStream::connect_timeout(&target, WAIT_TIMEOUT)?;
        stream.write_all(b"?").map(|()| stream)
    };
    let clients = cluster.lab.machine("client")?.namespace();
    let streams: Vec<_> =
        clients.within(|| (0..count).map(|_| send()).collect::<io::Result<_>>())?;
    let end = Instant::now() + Duration::from_millis(1500);
    let has_reply = |mut stream: &TcpStream| {
        let left = end.saturating_duration_since(Instant::now());
        let limit = stream.set_read_timeout(Some(left.max(Duration::from_millis(1))));
        limit.and_then(|()| stream.read_exact(&mut [0])).is_ok()
    };
    Ok(streams.iter().filter(|stream| has_reply(stream)).count())
}

fn a_standby_shows_which_backend_is_slow_and_which_one_resets(sandbox: Sandbox) -> Outcome {
    let clients_of_c = Arc::new(AtomicUsize::new(0));
    let cluster = start(sandbox, move |name, mut stream| {
        if name == 'b' {
            #[expect(clippy::disallowed_methods, reason = "this makes the backend slow")]
            thread::sleep(Duration::from_millis(600));
        }
        if name == 'c' && clients_of_c.fetch_add(1, Relaxed) % 3 == 2 {
            return SockRef::from(&stream).set_linger(Some(Duration::ZERO));
        }
        stream.write_all(b"!")
    })?;
    assert_eq!(count_replies(&cluster, 36)?, 33);

    let (ha2, ha3) = (cluster.node("ha2")?, cluster.node("ha3")?);
    let mut text = String::new();
    cluster.wait_for("the answers of all nodes", || {
        text = say(ha2, "status app").unwrap_or_default();
        text.contains("RESETS") && !text.contains("is without")
    })?;
    assert!(text.lines().all(|line| line.len() <= 100), "{text}");
    assert!(!text.contains("myweb/"), "{text}");
    for name in ['a', 'b', 'c', 'd'] {
        let mut rows = text.lines();
        let row = rows.find(|line| line.starts_with(&format!("app/{name} ")));
        let cells: Vec<_> = row.ok_or(&*text)?.split_whitespace().collect();
        let [_, new, _no_reply, resets, .., median, "ms", _p99, "ms"] = cells[..] else {
            return Err(text.as_str().into());
        };
        let expected = ("9", if name == 'c' { "3" } else { "0" });
        assert_eq!((new, resets), expected, "{text}");
        assert_eq!(median.parse::<f64>()? > 500.0, name == 'b', "{text}");
    }
    assert!(ha2.get("/")?.contains(r#""Resets (1 min)">3<"#));
    let refusal = ha2.command().args(["status", "ap"]).exit_with(&[1])?;
    assert!(refusal.contains("no service called `ap`"), "{refusal}");

    // Two nodes are left for the VIP, so the service has no problem.
    ha3.power_off()?;
    let status = ha2.status()?;
    assert_eq!(status["last_minute_missing"][0]["node"], "ha3");
    cluster.wait_for("the loss of ha3", || say(ha2, "status").is_err())?;
    let text = say(ha2, "status app")?;
    assert!(text.contains("is without `ha3`: it is dead"), "{text}");
    Ok(())
}

fn the_history_keeps_the_traffic_of_a_dead_node_and_outlasts_an_upgrade(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = start(sandbox, |name, mut stream| match name {
        'c' => SockRef::from(&stream).set_linger(Some(Duration::ZERO)),
        _ => stream.write_all(b"!"),
    })?;
    let history = |node: &Node| {
        let json = node.get("/api/v1/history?service=app").unwrap_or_default();
        serde_json::from_str::<Value>(&json).unwrap_or_default()["services"][0].clone()
    };
    let total = |node: &Node, field: &str| -> u64 {
        let history = history(node);
        history[field]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_u64)
            .sum()
    };
    let (ha2, ha3) = (cluster.node("ha2")?, cluster.node("ha3")?);
    assert_eq!(count_replies(&cluster, 12)?, 9);
    cluster.await_all("the traffic of ha1", |node| {
        total(node, "connections") == 12 && total(node, "bytes_out") == 9
    })?;

    // ha1 still publishes its samples, so the new daemon must not count them again.
    say(ha3, "upgrade")?;
    cluster.node("ha1")?.power_off()?;
    cluster.wait_for("the failover", || {
        cluster::holder(ha3).is_some_and(|holder| holder != "ha1")
    })?;
    assert_eq!(count_replies(&cluster, 8)?, 6);
    for node in [ha2, ha3] {
        cluster.wait_for("the traffic of both holders", || {
            total(node, "connections") == 20 && total(node, "bytes_out") == 15
        })?;
        assert!(
            total(node, "failures") >= 5 && total(node, "first_byte_p99_microseconds") > 0,
            "{}",
            history(node)
        );
        assert!(
            history(node)["marks"]
                .to_string()
                .contains("`vi_1` has moved from `ha1`")
        );
    }
    Ok(())
}

fn all_nodes_share_the_verdict_silent_and_an_upgrade_keeps_it(sandbox: Sandbox) -> Outcome {
    let hangs = Arc::new(AtomicBool::new(true));
    let d_hangs = Arc::clone(&hangs);
    let cluster = start(sandbox, move |name, mut stream| {
        if name == 'd' && d_hangs.load(Relaxed) {
            return io::copy(&mut stream, &mut io::sink()).map(drop);
        }
        stream.write_all(b"!")
    })?;
    let series = "chinthe_backend_silent{service=\"app\",backend=\"d\"}";
    let all_have = |value: f64| {
        let has = |node: &Node| node.metric(series).is_ok_and(|own| own == Some(value));
        cluster.lab.nodes().iter().all(has)
    };
    let serve_until = |value| {
        let is_reached = || count_replies(&cluster, 8).is_ok() && all_have(value);
        (cluster.lab).wait_for("the verdict of all nodes", 2 * WAIT_TIMEOUT, is_reached)
    };
    serve_until(1.0)?;

    let ha1 = cluster.node("ha1")?;
    say(ha1, "upgrade")?;
    let problems: Value = ha1.status()?["problems"].take();
    assert!(problems.to_string().contains("`app/d` has sent no reply"));
    count_replies(&cluster, 4)?;
    assert!(count_replies(&cluster, 40)? >= 36);

    hangs.store(false, Relaxed);
    Ok(serve_until(0.0)?)
}
