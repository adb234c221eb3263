//! Gossip over UDP on the loopback interface, with the real clock and threads.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use super::super::*;
use super::network;

/// A node on its own port. A thread takes the part of the driver and passes datagrams on.
struct Node {
    gossip: Arc<Gossip>,
    reports: mpsc::Receiver<Report>,
    socket: UdpSocket,
    driver: Option<thread::JoinHandle<()>>,
}

impl Node {
    fn start(number: u8) -> Self {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let settings = Identity {
            address: socket.local_addr().unwrap(),
            ..network::settings(number)
        };
        let (sender, reports) = mpsc::channel();
        let report: Reporter = Arc::new(move |report| drop(sender.send(report)));
        let sending = socket.try_clone().unwrap();
        let send = Box::new(move |datagram: &[u8], to, _| drop(sending.send_to(datagram, to)));
        let gossip = Arc::new(Gossip::start(settings, send, report).unwrap());
        gossip.publish([keys::STATE.write("running")]);
        let receiving = socket.try_clone().unwrap();
        let handle = Arc::clone(&gossip);
        let driver = thread::spawn(move || {
            let mut buffer = vec![0; 65_536];
            // An empty datagram stops the thread.
            while let Ok((length @ 1.., from)) = receiving.recv_from(&mut buffer) {
                handle.receive(buffer[..length].to_vec(), from);
            }
        });
        Self {
            gossip,
            reports,
            socket,
            driver: Some(driver),
        }
    }

    fn address(&self) -> SocketAddr {
        self.socket.local_addr().unwrap()
    }

    fn wait_for_directory(&self, condition: impl Fn(&Directory) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self
                .reports
                .recv_timeout(left)
                .expect("no directory fulfils the condition")
            {
                Report::Directory(directory) if condition(&directory) => return,
                _other => assert!(!left.is_zero(), "no directory fulfils the condition"),
            }
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.socket.send_to(&[], self.address()).unwrap();
        if let Some(driver) = self.driver.take() {
            driver.join().unwrap();
        }
    }
}

#[test]
fn three_nodes_find_each_other_and_learn_that_one_leaves() {
    let [first, second, third] = [1, 2, 3].map(Node::start);
    for node in [&first, &second, &third] {
        node.gossip
            .set_peers([&first, &second, &third].map(Node::address));
    }
    for node in [&first, &second, &third] {
        node.wait_for_directory(|directory| {
            directory
                .members
                .values()
                .filter(|entry| entry.live)
                .count()
                == 2
        });
    }
    third.gossip.publish([("cfg".into(), "7".into())]);
    second.wait_for_directory(|directory| {
        directory.members["node3"]
            .values
            .get("cfg")
            .is_some_and(|value| value == "7")
    });
    third.gossip.leave(Duration::from_secs(30));
    for node in [&first, &second] {
        node.wait_for_directory(|directory| directory.members["node3"].has_left());
    }
    let deadline = Instant::now() + Duration::from_secs(60);
    while !third.gossip.has_left() {
        assert!(Instant::now() < deadline, "gossip has not stopped");
        thread::yield_now();
    }
}
