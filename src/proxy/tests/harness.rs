//! A proxy with one service, scripted backends and clients.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};
use socket2::SockRef;

use crate::{
    BackendCounters, ConnectionRecord, Counters, LoggedService, Plan, Pool, PoolTarget, Pools,
    Proxy, ProxyReport, ServiceCounters, ServicePlan, SourceLimits, listen, listen_udp,
};
use chinthe_config::{self as config, IpNet, Timeouts};
use chinthe_model::{BackendId, ServiceId};

/// Longer than any step of a test that passes.
pub(super) const LONG: Duration = Duration::from_secs(20);

/// Clients do not wait for a backend.
pub(super) const LONG_TIMEOUTS: Timeouts = Timeouts {
    connect: LONG,
    client: LONG,
    server: LONG,
    client_before_data: None,
    server_before_data: None,
    queue: Duration::ZERO,
};

/// The id of the service in most tests.
pub(super) const SERVICE: ServiceId = ServiceId(7);

/// A proxy with the service [`SERVICE`].
pub(super) struct Service {
    pub(super) proxy: Proxy,
    pub(super) address: SocketAddr,
    pub(super) reports: Receiver<ProxyReport>,
    pub(super) log: Receiver<Box<ConnectionRecord>>,
}

#[derive(Clone)]
pub(super) struct Setup {
    pub(super) workers: usize,
    pub(super) is_udp: bool,
    pub(super) timeouts: Timeouts,
    pub(super) keepalive: Option<Duration>,
    pub(super) settings: config::Proxy,
    pub(super) service_max_connections: Option<usize>,
    pub(super) max_connections_per_source: Option<usize>,
    pub(super) allow: Vec<IpNet>,
    pub(super) deny: Vec<IpNet>,
    pub(super) accept_proxy: Vec<IpNet>,
    pub(super) logged: Option<Arc<LoggedService>>,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            workers: 1,
            is_udp: false,
            timeouts: LONG_TIMEOUTS,
            keepalive: None,
            settings: settings(),
            service_max_connections: None,
            max_connections_per_source: None,
            allow: Vec::new(),
            deny: Vec::new(),
            accept_proxy: Vec::new(),
            logged: None,
        }
    }
}

pub(super) fn settings() -> config::Proxy {
    config::Proxy {
        workers: None,
        max_connections: None,
        backlog: 4096,
        congestion_control: None,
    }
}

/// A service with a log of its connections.
pub(super) fn configured_service() -> config::Service {
    let text = "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 'web'\nlisten = ['127.0.0.1:80']\nlog = 'connections'";
    let (config, _) = config::parse(text, "test").expect("it is valid");
    config.services[0].clone()
}

pub(super) fn logged_service() -> Arc<LoggedService> {
    Arc::new((&configured_service()).into())
}

impl Setup {
    /// Starts the proxy with these addresses and weights of backends.
    pub(super) fn start(self, backends: &[(SocketAddr, u16)]) -> Service {
        let mut address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let mut listeners = Vec::new();
        for _ in 0..self.workers {
            let bind = |socket: &socket2::Socket, address: SocketAddr| socket.bind(&address.into());
            let listener = if self.is_udp {
                listen_udp(address, bind).unwrap()
            } else {
                listen(address, 4096, None, bind).unwrap()
            };
            address = listener.local_addr().unwrap().as_socket().unwrap();
            listeners.push(vec![(SERVICE, listener)]);
        }
        let targets = targets(backends);
        let service = self.start_proxy(self.plan(&targets), listeners, address);
        service.set_pool(&Pool {
            targets,
            ..Pool::default()
        });
        service
    }

    pub(super) fn plan(&self, targets: &[PoolTarget]) -> Plan {
        let service = ServicePlan {
            id: SERVICE,
            max_connections: self.service_max_connections,
            source_limits: SourceLimits {
                open: self.max_connections_per_source,
                rate: None,
            },
            allow: self.allow.clone().into(),
            deny: self.deny.clone().into(),
            accept_proxy: self.accept_proxy.clone().into(),
            keep_port: false,
            replies: true,
            keepalive: self.keepalive,
            logged: self.logged.clone(),
            timeouts: self.timeouts,
            backends: targets.iter().map(|target| target.backend).collect(),
        };
        Plan {
            services: vec![service],
            routes: Vec::new(),
        }
    }

    pub(super) fn start_proxy(
        &self,
        plan: Plan,
        listeners: Vec<Vec<(ServiceId, socket2::Socket)>>,
        address: SocketAddr,
    ) -> Service {
        let (sender, reports) = mpsc::sync_channel(1000);
        let report = move |report| {
            let _ = sender.try_send(report);
        };
        let (sender, log) = mpsc::channel();
        let write = move |record| {
            let _ = sender.send(record);
        };
        let settings = self.settings.clone();
        Service {
            proxy: Proxy::start(plan, listeners, 1, settings, report, write).unwrap(),
            address,
            reports,
            log,
        }
    }
}

/// Targets with these addresses and weights. Their backend ids are 0, 1, 2 and so on.
pub(super) fn targets(backends: &[(SocketAddr, u16)]) -> Vec<PoolTarget> {
    let target = |(id, (address, weight)): (u64, &(SocketAddr, u16))| {
        PoolTarget::new(BackendId(id), *address, *weight)
    };
    (0..).zip(backends).map(target).collect()
}

impl Service {
    pub(super) fn start(backends: &[(SocketAddr, u16)]) -> Self {
        Setup::default().start(backends)
    }

    /// Returns after every worker uses `pool`.
    pub(super) fn set_pool(&self, pool: &Pool) {
        self.apply(|proxy| proxy.set_pools(Pools::from([(SERVICE, pool.clone().into())])));
    }

    /// Calls `change` until every worker has applied it: the loop that was running and the next one
    /// are over.
    pub(super) fn apply(&self, change: impl Fn(&Proxy)) {
        let before = self.proxy.loop_counts();
        wait_until(|| {
            change(&self.proxy);
            self.proxy
                .loop_counts()
                .iter()
                .zip(&before)
                .all(|(now, before)| *now >= before + 2)
        });
    }

    pub(super) fn connect(&self) -> TcpStream {
        connect(self.address)
    }

    /// What the backend sends to a client that sends nothing.
    pub(super) fn greeting(&self) -> String {
        read_to_end(&mut self.connect())
    }

    /// With zeros for the backends that have had no client.
    pub(super) fn counters(&self) -> Counters {
        let mut counters = self.proxy.counters();
        let table = self.proxy.service_table();
        for id in (0..128).map(BackendId).filter(|id| table.has_backend(*id)) {
            counters.backends.entry(id).or_default();
        }
        counters
    }

    pub(super) fn service_counters(&self) -> ServiceCounters {
        self.counters().services.remove(&SERVICE).unwrap()
    }

    pub(super) fn backend_counters(&self, id: u64) -> BackendCounters {
        self.counters().backends.remove(&BackendId(id)).unwrap()
    }

    /// Connections established to each backend, ordered by id.
    pub(super) fn shares(&self) -> Vec<u64> {
        self.counters()
            .backends
            .values()
            .map(|backend| backend.connections)
            .collect()
    }

    pub(super) fn report(&self) -> ProxyReport {
        self.reports.recv_timeout(LONG).unwrap()
    }

    /// Waits until the proxy has closed all connections, and counts no client as waiting.
    pub(super) fn wait_until_idle(&self) {
        wait_until(|| {
            let counters = self.counters();
            counters
                .services
                .values()
                .all(|service| service.active == 0 && service.waiting == 0)
                && counters
                    .backends
                    .values()
                    .all(|backend| backend.active == 0)
        });
    }
}

pub(super) fn connect(address: SocketAddr) -> TcpStream {
    let client = TcpStream::connect(address).unwrap();
    client.set_read_timeout(Some(LONG)).unwrap();
    client.set_write_timeout(Some(LONG)).unwrap();
    client
}

pub(super) fn read_to_end(stream: &mut TcpStream) -> String {
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    text
}

/// Reads to the end. Returns the error if the connection did not end with an end of stream.
pub(super) fn read_error(stream: &mut TcpStream) -> Option<ErrorKind> {
    stream
        .read_to_end(&mut Vec::new())
        .err()
        .map(|error| error.kind())
}

/// Sends one byte and waits for the answer of an echoing backend.
pub(super) fn exchange_byte(client: &mut TcpStream) {
    client.write_all(b"a").unwrap();
    client.read_exact(&mut [0]).unwrap();
}

/// A server that calls `serve` in a new thread for each connection. Dropping it stops the server.
pub(super) struct Backend {
    pub(super) address: SocketAddr,
    stopping: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Backend {
    pub(super) fn new(serve: impl Fn(TcpStream) + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let stopping = Arc::new(AtomicBool::new(false));
        let stop = Arc::clone(&stopping);
        let serve = Arc::new(serve);
        let thread = std::thread::spawn(move || {
            loop {
                // A blocked `accept` would reserve a file descriptor, and some tests need the last
                // one.
                let _ = poll(&mut [PollFd::new(&listener, PollFlags::IN)], None);
                let Ok((stream, _)) = listener.accept() else {
                    continue;
                };
                if stop.load(Ordering::SeqCst) {
                    return;
                }
                stream.set_read_timeout(Some(LONG)).unwrap();
                stream.set_write_timeout(Some(LONG)).unwrap();
                let serve = Arc::clone(&serve);
                std::thread::spawn(move || serve(stream));
            }
        });
        Self {
            address,
            stopping,
            thread: Some(thread),
        }
    }

    /// Sends `greeting` and closes the connection.
    pub(super) fn greeting(greeting: &'static str) -> Self {
        Self::new(move |mut stream| stream.write_all(greeting.as_bytes()).unwrap())
    }

    /// Sends back everything it receives.
    pub(super) fn echo() -> Self {
        Self::new(|mut stream| {
            let mut buffer = [0; 4096];
            while let Ok(count) = stream.read(&mut buffer) {
                if count == 0 || stream.write_all(&buffer[..count]).is_err() {
                    return;
                }
            }
        })
    }

    /// Passes its connections to the test.
    pub(super) fn manual() -> (Self, Receiver<TcpStream>) {
        let (sender, connections) = mpsc::sync_channel(100);
        (
            Self::new(move |stream| sender.send(stream).unwrap()),
            connections,
        )
    }
}

impl Drop for Backend {
    fn drop(&mut self) {
        self.stopping.store(true, Ordering::SeqCst);
        let _ = TcpStream::connect(self.address);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// An address that refuses connections. The socket reserves it.
pub(super) fn refusing() -> (SocketAddr, socket2::Socket) {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    socket
        .bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())
        .unwrap();
    (socket.local_addr().unwrap().as_socket().unwrap(), socket)
}

/// A listener that answers no SYN because its queue is full.
pub(super) struct SilentBackend {
    pub(super) address: SocketAddr,
    listener: TcpListener,
    queued: Vec<TcpStream>,
}

impl SilentBackend {
    pub(super) fn new() -> Self {
        let socket =
            socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        socket
            .bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())
            .unwrap();
        socket.listen(0).unwrap();
        let listener = TcpListener::from(socket);
        let address = listener.local_addr().unwrap();
        let mut queued = Vec::new();
        // On the loopback interface an answer arrives immediately. A timeout means that the queue
        // is full.
        while let Ok(client) = TcpStream::connect_timeout(&address, Duration::from_millis(300)) {
            queued.push(client);
        }
        Self {
            address,
            listener,
            queued,
        }
    }

    /// Empties the queue and accepts the next connection.
    pub(super) fn accept(&mut self) -> TcpStream {
        for _ in 0..self.queued.len() {
            self.listener.accept().unwrap();
        }
        self.listener.accept().unwrap().0
    }
}

/// Closes `stream` with a reset.
pub(super) fn reset(stream: TcpStream) {
    SockRef::from(&stream)
        .set_linger(Some(Duration::ZERO))
        .unwrap();
    drop(stream);
}

/// Runs `body` in a new process of this test program that runs only the test with this name.
pub(super) fn in_own_process(test: &str, body: impl FnOnce()) {
    const IS_OWN_PROCESS: &str = "CHINTHE_TEST_IN_ITS_OWN_PROCESS";
    if std::env::var_os(IS_OWN_PROCESS).is_some() {
        return body();
    }
    let program = std::env::current_exe().unwrap();
    let output = Command::new(program)
        .args(["--include-ignored", "--exact", test])
        .env(IS_OWN_PROCESS, "1")
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && stdout.contains("1 passed"),
        "{stdout}"
    );
}

pub(super) fn wait_until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + LONG;
    while !condition() {
        assert!(
            Instant::now() < deadline,
            "the condition did not become true within {LONG:?}"
        );
        #[expect(clippy::disallowed_methods, reason = "polling needs a pause")]
        std::thread::sleep(Duration::from_millis(1));
    }
}
