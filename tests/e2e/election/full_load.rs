//! A holder with a fully loaded proxy keeps its VIP.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use chinthe_lab::{ConfigSource, Lab, Sandbox};

use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG, VIP, sum};
use crate::support::harness::{Outcome, Test, endurance, test_fn};

pub(super) const TESTS: &[Test] = &[test_fn!(a_holder_at_full_load_misses_no_advertisement)
    .within(Duration::from_secs(900))
    .heavy()];

/// The port and the number of parallel streams.
const PORT: u16 = 81;
const STREAMS: usize = 4;

fn a_holder_at_full_load_misses_no_advertisement(sandbox: Sandbox) -> Outcome {
    let seconds = endurance()?.as_secs();
    let service = "\n[[service]]\nname = \"flood\"\nlisten = [\"0.0.0.0:81\"]\n\
                   [[service.backend]]\nname = \"web1\"\naddress = \"192.168.56.11:81\"\n";
    let config = ConfigSource::Text(format!("{DEFAULT_CONFIG}{service}"));
    let lab = cluster::default_cluster(sandbox)
        .config(config)
        .without_daemons()
        .start()?;
    let ending = Arc::new(AtomicBool::new(false));
    serve_flood(&lab, &ending)?;
    for node in lab.nodes() {
        node.start()?;
    }
    let cluster = Cluster::watch(lab)?;
    let before = transitions(&cluster)?;

    let received = Arc::new(AtomicU64::new(0));
    let space = cluster.lab.machine("client")?.namespace();
    let sinks: Vec<_> = (0..STREAMS)
        .map(|_| {
            let stream = space.within(|| TcpStream::connect((VIP, PORT)))?;
            let received = Arc::clone(&received);
            let ending = Arc::clone(&ending);
            Ok(std::thread::spawn(move || sink(stream, &received, &ending)))
        })
        .collect::<io::Result<_>>()?;
    let end = Instant::now() + Duration::from_secs(seconds);
    while Instant::now() < end {
        #[expect(clippy::disallowed_methods, reason = "the load runs for a fixed time")]
        std::thread::sleep(Duration::from_millis(100));
    }
    ending.store(true, Ordering::SeqCst);
    for sink in sinks {
        sink.join().map_err(|_| "a reader panicked")?;
    }
    let received = received.load(Ordering::SeqCst);
    eprintln!("{received} bytes in {seconds} s");
    assert!(received > 0, "the flood went through");
    assert_eq!(
        transitions(&cluster)?,
        before,
        "a VIP moved, or was about to"
    );
    cluster.assert_one_answerer();
    Ok(())
}

/// The number of transitions of the VIP on each node.
fn transitions(cluster: &Cluster) -> Result<Vec<f64>, Box<dyn std::error::Error>> {
    let of = |node| Ok(sum(node, "chinthe_vip_transitions_total", &[])?);
    cluster.lab.nodes().iter().map(of).collect()
}

/// Sends data to each client of web1 without end.
fn serve_flood(lab: &Lab, ending: &Arc<AtomicBool>) -> Result<(), Box<dyn std::error::Error>> {
    let bind = || TcpListener::bind(SocketAddr::from((Ipv4Addr::UNSPECIFIED, PORT)));
    let listener = lab.machine("web1")?.namespace().within(bind)?;
    let ending = Arc::clone(ending);
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let ending = Arc::clone(&ending);
            std::thread::spawn(move || source(stream, &ending));
        }
    });
    Ok(())
}

fn source(mut stream: TcpStream, ending: &AtomicBool) {
    let chunk = vec![b'.'; 128 * 1024];
    while !ending.load(Ordering::Relaxed) && stream.write_all(&chunk).is_ok() {}
}

fn sink(mut stream: TcpStream, received: &AtomicU64, ending: &AtomicBool) {
    let mut buffer = vec![0; 256 * 1024];
    while !ending.load(Ordering::Relaxed) {
        match stream.read(&mut buffer) {
            Ok(count) if count > 0 => {
                received.fetch_add(count as u64, Ordering::Relaxed);
            }
            Ok(_) | Err(_) => return,
        }
    }
}
