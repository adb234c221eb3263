//! A cluster behind a router whose nodes all serve the VIP, with an echo service.

use std::error::Error;
use std::fmt::Write as _;
use std::io;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Instant;

use chinthe_lab::{ConfigSource, Lab, Node, SESSIONS_PORT, Sandbox, TARGET_IPV6};

use crate::support::cluster::{Cluster, VIP, WAIT_TIMEOUT};
use crate::support::echo::{serve_echo, serve_udp};
use crate::support::firewall::await_spreading;
use crate::support::harness::Outcome;
use crate::support::program::Program;
use crate::support::racks::Speaker;
use crate::support::{cluster, racks};

/// The port at which the backend returns all bytes, by TCP and by UDP.
pub(crate) const ECHO_PORT: u16 = 9001;

/// A block needs many packets of the largest size.
pub(crate) const BLOCK: usize = 32 * 1024;

/// The parts of a cluster whose client is behind a router.
pub(crate) struct BehindRouter {
    pub(crate) vip: [IpAddr; 2],
    pub(crate) is_routed: bool,
}

impl Cluster<BehindRouter> {
    /// Starts everything except the daemons. `options` are lines of the VIP. `None` if the routing
    /// daemon is missing.
    pub(crate) fn behind_router(
        sandbox: Sandbox,
        nodes: usize,
        speaker: Option<Speaker>,
        mtu: u32,
        options: &str,
    ) -> Result<Option<Self>, Box<dyn Error>> {
        if speaker.is_some_and(|speaker| !speaker.is_usable(&sandbox)) {
            return Ok(None);
        }
        let vip = if speaker.is_some() {
            racks::VIP
        } else {
            [VIP.into(), TARGET_IPV6.into()]
        };
        let config = ConfigSource::Text(config(nodes, vip, speaker.is_some(), options));
        let lab = cluster::default_cluster(sandbox)
            .nodes(nodes)
            .config(config)
            .without_daemons()
            .start()?;
        racks::connect_client(&lab, mtu)?;
        if let Some(speaker) = speaker {
            racks::connect_racks(&lab, speaker)?;
        }
        serve_echoes(&lab)?;
        let is_routed = speaker.is_some();
        let parts = BehindRouter { vip, is_routed };
        Ok(Some(Self { parts, lab }))
    }

    /// Starts a cluster in which all nodes serve.
    pub(crate) fn start_active(
        sandbox: Sandbox,
        speaker: Option<Speaker>,
    ) -> Result<Option<Self>, Box<dyn Error>> {
        let Some(cluster) = Self::behind_router(sandbox, 3, speaker, 1500, "active = 'all'")?
        else {
            return Ok(None);
        };
        cluster.lab.nodes().iter().try_for_each(Node::start)?;
        cluster.await_holder(1)?;
        cluster.await_shares(&[1, 2, 3])?;
        Ok(Some(cluster))
    }

    /// The node with this number: 1 is ha1.
    pub(crate) fn ha(&self, number: usize) -> &Node {
        &self.lab.nodes()[number - 1]
    }

    /// A node's own IPv4 and IPv6 address on the network through which clients reach it.
    pub(crate) fn addresses(&self, number: usize) -> [IpAddr; 2] {
        let machine = self.ha(number).machine();
        if self.is_routed {
            [
                [10, 0, number as u8, 2].into(),
                [0xfd00, number as u16, 0, 0, 0, 0, 0, 2].into(),
            ]
        } else {
            [machine.address().into(), machine.ipv6().into()]
        }
    }

    pub(crate) fn targets(&self, port: u16) -> [SocketAddr; 2] {
        self.vip.map(|ip| (ip, port).into())
    }

    /// Runs a command of chinthe on a node.
    pub(crate) fn tell(&self, number: usize, words: &str) -> Result<String, chinthe_lab::LabError> {
        self.ha(number).command().args(words.split(' ')).succeed()
    }

    /// Waits until these nodes, and the router or the holder, give new connections to exactly
    /// these nodes.
    pub(crate) fn await_shares(&self, nodes: &[usize]) -> Outcome {
        let names: Vec<String> = nodes.iter().map(|number| format!("ha{number}")).collect();
        let agrees = |number: &usize| {
            let status = self.ha(*number).status().unwrap_or_default();
            status["vips"][0]["shares"]
                .as_object()
                .is_some_and(|shares| shares.keys().eq(&names))
        };
        self.wait_for(&format!("shares for {names:?}"), || {
            nodes.iter().all(agrees)
        })?;
        if self.is_routed {
            racks::await_routes(&self.lab, nodes)
        } else {
            await_spreading(&self.lab, &names)
        }
    }

    pub(crate) fn await_holder(&self, number: usize) -> Outcome {
        let node = self.ha(number);
        Ok(self.wait_for("the holder", || {
            cluster::holder(node).as_deref() == Some(node.name())
        })?)
    }

    pub(crate) fn await_well(&self) -> Outcome {
        let is_well = |node: &Node| node.command().arg("status").succeed().is_ok();
        if self.await_all("all to be well", is_well).is_err() {
            self.lab
                .nodes()
                .iter()
                .try_for_each(|node| node.command().arg("status").succeed().map(drop))?;
        }
        Ok(())
    }

    /// Waits until each node's status is degraded, with this text.
    pub(crate) fn await_problem(&self, text: &str) -> Outcome {
        let reports = |node: &Node| {
            node.command()
                .arg("status")
                .exit_with(&[3])
                .is_ok_and(|all| all.contains(text))
        };
        self.await_all(text, reports)
    }

    pub(crate) fn on_client<T: Send>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> Result<T, Box<dyn Error>> {
        Ok(self.lab.machine("client")?.namespace().within(work)?)
    }

    /// Opens connections to the echo service, over IPv4 and IPv6 in turn.
    pub(crate) fn connect(&self, count: usize) -> Result<Vec<TcpStream>, Box<dyn Error>> {
        let targets = self.targets(ECHO_PORT);
        let connect = |target| TcpStream::connect_timeout(target, WAIT_TIMEOUT);
        let open: Vec<TcpStream> =
            self.on_client(|| targets.iter().cycle().take(count).map(connect).collect())?;
        echo(&open)?;
        Ok(open)
    }

    /// A series of a service on each of these nodes.
    pub(crate) fn count(
        &self,
        metric: &str,
        service: &str,
        nodes: &[usize],
    ) -> Result<Vec<usize>, Box<dyn Error>> {
        let series = format!("chinthe_service_connections_{metric}{{service=\"{service}\"}}");
        nodes
            .iter()
            .map(|node| Ok(self.ha(*node).metric(&series)?.ok_or("no such series")? as usize))
            .collect()
    }

    /// Sends 10,000 requests on connections of their own. Each node has to get its share, within 20
    /// %.
    pub(crate) fn assert_even_shares(&self, nodes: &[usize]) -> Outcome {
        let before = self.count("total", "web", nodes)?;
        let targets = self.targets(80);
        let request_at_once = |count| -> io::Result<()> {
            let connect = |target| TcpStream::connect_timeout(target, WAIT_TIMEOUT);
            let open = targets
                .iter()
                .cycle()
                .take(count)
                .map(connect)
                .collect::<io::Result<Vec<_>>>()?;
            open.iter()
                .try_for_each(|mut stream| stream.write_all(b"GET / HTTP/1.0\r\n\r\n"))?;
            open.iter().try_for_each(|mut stream| {
                stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
                stream.read_to_end(&mut Vec::new()).map(drop)
            })
        };
        let began = Instant::now();
        self.on_client(|| (0..200).try_for_each(|_| request_at_once(50)))?;
        let shares: Vec<usize> = self
            .count("total", "web", nodes)?
            .iter()
            .zip(before)
            .map(|(now, before)| now - before)
            .collect();
        let mean = 10_000 / nodes.len();
        eprintln!("shares: {shares:?}, in {:?}", began.elapsed());
        assert!(
            shares.iter().all(|share| share.abs_diff(mean) <= mean / 5),
            "{shares:?}"
        );
        Ok(())
    }
}

pub(crate) fn config(nodes: usize, vip: [IpAddr; 2], is_routed: bool, options: &str) -> String {
    let mut text = String::from("[cluster]\nname = 'all'\nseeds = []\n");
    let mut add =
        |line: std::fmt::Arguments<'_>| writeln!(text, "{line}").expect("a String has no limit");
    for node in 1..=nodes {
        let address = if is_routed {
            format!("10.0.{node}.2")
        } else {
            format!("192.168.56.{}", 20 + node)
        };
        add(format_args!("nodes.ha{node} = '{address}'"));
    }
    add(format_args!(
        "[[vip]]\nname = 'vi_1'\naddresses = ['{}', '{}']\n{options}",
        vip[0], vip[1]
    ));
    add(format_args!(
        "priority = {{ ha1 = 102, ha2 = 101 }}\ntrack = [{{ service = 'web', weight = 5 }}]"
    ));
    add(format_args!(
        "{}",
        if is_routed {
            "announce = 'route'"
        } else {
            "interface = 'eth1'"
        }
    ));
    for (name, port, protocol) in [
        ("web", 80, "tcp"),
        ("sessions", SESSIONS_PORT, "tcp"),
        ("echo", ECHO_PORT, "tcp"),
        ("datagrams", ECHO_PORT, "udp"),
    ] {
        add(format_args!(
            "[[service]]\nname = '{name}'\nlisten = ['0.0.0.0:{port}', '[::]:{port}']"
        ));
        add(format_args!(
            "protocol = '{protocol}'\ncheck = {{ type = 'tcp' }}\ntimeout = {{ client = '5m', server = '5m' }}"
        ));
        add(format_args!(
            "backend = [{{ name = 'web1', address = '192.168.56.11:{port}' }}]"
        ));
    }
    text
}

/// Lets web1 return all bytes and datagrams. The threads end with the test.
pub(crate) fn serve_echoes(lab: &Lab) -> Outcome {
    let address = ("0.0.0.0", ECHO_PORT);
    let (listener, socket) = lab
        .machine("web1")?
        .namespace()
        .within(|| Ok((TcpListener::bind(address)?, UdpSocket::bind(address)?)))?;
    serve_echo(listener);
    serve_udp(socket, <[u8]>::to_vec);
    Ok(())
}

/// Sends a block on each connection, and compares what comes back.
pub(crate) fn echo(open: &[TcpStream]) -> Outcome {
    let block: Vec<u8> = (0..BLOCK).map(|at| (at % 251) as u8).collect();
    open.iter()
        .try_for_each(|mut stream| stream.write_all(&block))?;
    for mut stream in open {
        let mut received = vec![0; BLOCK];
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        stream
            .read_exact(&mut received)
            .map_err(|error| format!("{stream:?}: {error}"))?;
        assert!(received == block, "{stream:?} has changed the bytes");
    }
    Ok(())
}
