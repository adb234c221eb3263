//! A cluster for incidents: three nodes, two VIPs and three services with clients, and backends
//! that fail on request.

use std::error::Error;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use chinthe_lab::{Client, ClientPlan, LabError, Node, Sandbox};
use socket2::SockRef;

use crate::support::cluster::{self, Cluster, VIP, WAIT_TIMEOUT, holder};
use crate::support::echo::listen_on;
use crate::support::harness::Outcome;
use crate::support::program::Program;

/// `web` has the lab's web servers. `app` has those of this file, and `db` takes one of them for a
/// replica.
pub(crate) const CONFIG: &str = r#"
[cluster]
name = "shop"
seeds = ["192.168.56.21", "192.168.56.22", "192.168.56.23"]
secret_file = "/etc/chinthe/secret"
nodes = { ha1 = "192.168.56.21", ha2 = "192.168.56.22", ha3 = "192.168.56.23" }

[admin]
listen = "0.0.0.0:7781"

[[vip]]
name = "vi_1"
address = "192.168.56.69/24"
interface = "eth1"
priority = { ha1 = 105, ha2 = 104 }
track = [{ service = "web", weight = 2 }]

[[vip]]
name = "vi_2"
address = "192.168.56.70/24"
interface = "eth1"
priority = { ha1 = 105, ha2 = 104 }

[[service]]
name = "web"
listen = ["192.168.56.69:80"]
max_connections = 50
deny = ["192.168.56.12"]
check = { interval = "200ms", timeout = "2s" }
backend = [{ name = "web1", address = "192.168.56.11:80" }, { name = "web2", address = "192.168.56.12:80" }]

[[service]]
name = "app"
listen = ["0.0.0.0:81"]
timeout = { server = "1s" }
check = { type = "http", path = "/health", interval = "200ms", timeout = "2s" }
backend = [{ name = "app1", address = "192.168.56.11:81" }, { name = "app2", address = "192.168.56.12:81" }]

[[service]]
name = "db"
listen = ["0.0.0.0:5432"]
check = { type = "http", path = "/health", tests_role = true, timeout = "2s" }
backend = [
  { name = "primary", address = "192.168.56.11:81" },
  { name = "replica", address = "192.168.56.11:82" },
]
"#;

/// How a backend behaves. Only `Unavailable` fails its health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Behaviour {
    Healthy,
    Unavailable,
    Hangs,
    Resets,
    /// It replies after 300 ms.
    Slow,
    /// It closes a connection without waiting for a request, as a web server does with an unused one.
    Closes,
    /// It resets a connection after the reply, as a server does that gets a TLS alert after its close.
    ResetsAfterReply,
    /// It sends a greeting, as a mail server does, and nothing after that.
    HangsAfterGreeting,
}

/// The clients and servers of [`CONFIG`].
pub(crate) struct Shop {
    _clients: [Client; 2],
    app2: Arc<Mutex<Behaviour>>,
    /// The server at 192.168.56.11:83, which no service of [`CONFIG`] has.
    spare: Arc<Mutex<Behaviour>>,
}

impl Cluster<Shop> {
    /// Returns when ha1 holds both VIPs and no node has a problem.
    pub(crate) fn start_shop(sandbox: Sandbox) -> Result<Self, Box<dyn Error>> {
        let lab = cluster::with_file(sandbox, CONFIG).nodes(3);
        let lab = lab.start()?;
        let listen = |machine: &str, port: u16, behaviour| -> Result<_, Box<dyn Error>> {
            let listener = listen_on(lab.machine(machine)?, ("0.0.0.0", port))?;
            let behaviour = Arc::new(Mutex::new(behaviour));
            let shared = Arc::clone(&behaviour);
            thread::spawn(move || {
                for stream in listener.incoming().flatten() {
                    let behaviour = *shared.lock().unwrap_or_else(PoisonError::into_inner);
                    thread::spawn(move || serve(stream, behaviour));
                }
            });
            Ok(behaviour)
        };
        listen("web1", 81, Behaviour::Healthy)?;
        listen("web1", 82, Behaviour::Unavailable)?;
        let app2 = listen("web2", 81, Behaviour::Healthy)?;
        let spare = listen("web1", 83, Behaviour::Healthy)?;
        let interval = Duration::from_millis(50);
        let timeout = Duration::from_secs(2);
        let client = |port| {
            lab.client(ClientPlan {
                target: (VIP, port).into(),
                interval,
                timeout,
            })
        };
        let parts = Shop {
            _clients: [client(80)?, client(81)?],
            app2,
            spare,
        };
        let cluster = Self { parts, lab };
        cluster.await_healthy()?;
        Ok(cluster)
    }

    /// Waits until ha1 holds `vi_1` and no node has a problem.
    pub(crate) fn await_healthy(&self) -> Result<(), LabError> {
        let is_healthy = |node: &Node| {
            holder(node).as_deref() == Some("ha1") && node.command().arg("status").succeed().is_ok()
        };
        self.lab
            .wait_for("a healthy cluster", 2 * WAIT_TIMEOUT, || {
                self.lab.nodes().iter().all(is_healthy)
            })
    }

    pub(crate) fn set_app2(&self, behaviour: Behaviour) {
        *self.app2.lock().unwrap_or_else(PoisonError::into_inner) = behaviour;
    }

    pub(crate) fn set_spare(&self, behaviour: Behaviour) {
        *self.spare.lock().unwrap_or_else(PoisonError::into_inner) = behaviour;
    }

    /// Runs a command of chinthe on ha2.
    pub(crate) fn operate(&self, words: &str) -> Outcome {
        self.lab
            .node("ha2")?
            .command()
            .args(words.split(' '))
            .succeed()?;
        Ok(())
    }

    /// Waits until a series of ha2 has this value.
    pub(crate) fn await_metric(&self, series: &str, wanted: f64) -> Outcome {
        let ha2 = self.lab.node("ha2")?;
        let has_value = || ha2.metric(series).is_ok_and(|value| value == Some(wanted));
        Ok(self.wait_for(&format!("{series} to be {wanted}"), has_value)?)
    }
}

fn serve(mut stream: TcpStream, behaviour: Behaviour) -> io::Result<()> {
    if behaviour == Behaviour::Closes {
        return Ok(());
    }
    if behaviour == Behaviour::HangsAfterGreeting {
        stream.write_all(b"220 ready\r\n")?;
        return io::copy(&mut stream, &mut io::sink()).map(drop);
    }
    let mut request = [0; 1024];
    let length = stream.peek(&mut request)?;
    let is_check = request.starts_with(b"GET /health");
    // The kernel resets a connection that is closed with unread data.
    if length == 0 || behaviour == Behaviour::Resets && !is_check {
        return Ok(());
    }
    stream.read_exact(&mut request[..length])?;
    match behaviour {
        Behaviour::Unavailable => return stream.write_all(b"HTTP/1.0 503 Unavailable\r\n\r\n"),
        Behaviour::Hangs if !is_check => return io::copy(&mut stream, &mut io::sink()).map(drop),
        #[expect(clippy::disallowed_methods, reason = "the server is slow on purpose")]
        Behaviour::Slow if !is_check => thread::sleep(Duration::from_millis(300)),
        Behaviour::ResetsAfterReply => SockRef::from(&stream).set_linger(Some(Duration::ZERO))?,
        _ => {}
    }
    stream.write_all(b"HTTP/1.0 200 OK\r\nContent-Length: 4\r\n\r\napp\n")
}
