//! Lasting connections of all kinds through the VIP, of which each byte is verified.

use std::io;
use std::net::{Ipv4Addr, Shutdown};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, LazyLock, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use chinthe_lab::{Lab, TARGET};
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// What a connection does until the end of the test. Each kind has a service of its own.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Kind {
    /// An echo at the start, and one at the end.
    Idle,
    /// An echo from time to time.
    Echo,
    /// An echo every millisecond.
    BusyEcho,
    /// The client reads slowly.
    SlowDownload,
    /// The client reads quickly.
    FastDownload,
    /// The client sends.
    Upload,
    /// The client has ended its stream, and downloads.
    HalfClosed,
    /// Like `Idle`, at a backend that has one place.
    Queued,
}

impl Kind {
    fn port(self) -> u16 {
        9100 + self as u16
    }

    fn service(self) -> String {
        let port = self.port();
        let limit = if self == Self::Queued {
            ", max_connections = 1"
        } else {
            ""
        };
        format!(
            "[[service]]\nname = 's{port}'\nlisten = ['0.0.0.0:{port}']\ncheck = {{ type = 'none' }}\n\
             timeout = {{ queue = '10m' }}\n\
             backend = [{{ name = 'b', address = '192.168.56.11:{port}'{limit} }}]\n"
        )
    }
}

/// The number of connections of each kind.
pub type Mix = [(Kind, usize); 8];

/// A small number of each kind.
pub const FEW: Mix = [
    (Kind::Idle, 300),
    (Kind::Echo, 10),
    (Kind::BusyEcho, 1),
    (Kind::SlowDownload, 10),
    (Kind::FastDownload, 1),
    (Kind::Upload, 10),
    (Kind::HalfClosed, 10),
    (Kind::Queued, 10),
];

/// The period of all streams. It is a prime, so that a lost or repeated piece shifts what follows.
const PERIOD: usize = 65_521;

/// Two periods, so that a piece can begin at any offset.
static PATTERN: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let byte = |at: usize| (at % PERIOD * 7 + at % PERIOD / 251) as u8;
    (0..2 * PERIOD).map(byte).collect()
});

/// The time between two pieces of a connection that is not fast.
const PAUSE: Duration = Duration::from_millis(500);

/// The same for a fast download. Only the benchmark has the machine to itself, and sets no limit.
const FAST_PAUSE: Duration = Duration::from_millis(if cfg!(debug_assertions) { 2 } else { 0 });

/// What clients and backends share.
#[derive(Default)]
pub struct Traffic {
    is_over: watch::Sender<bool>,
    /// The clients that have not finished.
    clients: AtomicUsize,
    sent: AtomicU64,
    received: AtomicU64,
    longest_echo: Mutex<Duration>,
    errors: Mutex<Vec<String>>,
}

impl Traffic {
    /// The services that the node's file needs.
    pub fn services() -> String {
        FEW.map(|(kind, _)| kind.service()).concat()
    }

    /// Starts the backends, and returns when the node has all clients.
    pub fn start(lab: &Lab, mix: Mix) -> Result<Arc<Self>> {
        chinthe_proxy::raise_open_files_limit();
        let traffic = Arc::new(Self::default());
        for (kind, count) in mix {
            let bind = || std::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, kind.port()));
            let listener = lab.machine("web1")?.namespace().within(bind)?;
            listener.set_nonblocking(true)?;
            SockRef::from(&listener).listen(4096)?;
            if kind == Kind::SlowDownload {
                // Each buffer would grow to megabytes.
                SockRef::from(&listener).set_send_buffer_size(32 << 10)?;
            }
            let shared = Arc::clone(&traffic);
            run_in_thread(async move {
                let listener = TcpListener::from_std(listener).expect("a runtime");
                while let Ok((stream, _)) = listener.accept().await {
                    let shared = Arc::clone(&shared);
                    tokio::spawn(
                        async move { shared.note(kind, shared.serve(kind, stream).await) },
                    );
                }
            })?;
            let connect = |_| {
                let client = std::net::TcpStream::connect((*TARGET.ip(), kind.port()))?;
                client.set_nonblocking(true).map(|()| client)
            };
            let namespace = lab.machine("client")?.namespace();
            let clients: Vec<_> = namespace.within(|| (0..count).map(connect).collect())?;
            traffic.clients.fetch_add(count, SeqCst);
            let shared = Arc::clone(&traffic);
            run_in_thread(async move {
                let mut tasks = tokio::task::JoinSet::new();
                for (number, client) in clients.into_iter().enumerate() {
                    let shared = Arc::clone(&shared);
                    tasks.spawn(async move {
                        sleep(PAUSE * number as u32 / count as u32).await;
                        let client = TcpStream::from_std(client).expect("a runtime");
                        shared.note(kind, shared.act(kind, client).await);
                        shared.clients.fetch_sub(1, SeqCst);
                    });
                }
                tasks.join_all().await;
            })?;
        }
        await_connections(lab, mix)?;
        Ok(traffic)
    }

    async fn act(&self, kind: Kind, mut stream: TcpStream) -> io::Result<()> {
        match kind {
            Kind::Idle | Kind::Queued => {
                echo(&mut stream, 0).await?;
                self.pause(Duration::MAX).await;
                echo(&mut stream, 1).await
            }
            Kind::Echo | Kind::BusyEcho => {
                let pause = if kind == Kind::Echo {
                    PAUSE
                } else {
                    Duration::from_millis(1)
                };
                for number in (0..).take_while(|_| !self.is_over()) {
                    let began = Instant::now();
                    echo(&mut stream, number).await?;
                    self.record_echo(began.elapsed());
                    self.pause(pause).await;
                }
                Ok(())
            }
            Kind::SlowDownload => self.receive(&mut stream, 4096, PAUSE).await,
            Kind::FastDownload => self.receive(&mut stream, PERIOD, Duration::ZERO).await,
            Kind::Upload => {
                self.send(&mut stream, 1000, PAUSE).await?;
                self.receive(&mut stream, 1, Duration::ZERO).await
            }
            Kind::HalfClosed => {
                SockRef::from(&stream).shutdown(Shutdown::Write)?;
                self.receive(&mut stream, 4096, Duration::ZERO).await
            }
        }
    }

    async fn serve(&self, kind: Kind, mut stream: TcpStream) -> io::Result<()> {
        match kind {
            Kind::Idle | Kind::Echo | Kind::BusyEcho | Kind::Queued => {
                let (mut from, mut to) = stream.split();
                tokio::io::copy(&mut from, &mut to).await.map(drop)
            }
            Kind::SlowDownload => self.send(&mut stream, PERIOD, Duration::ZERO).await,
            Kind::FastDownload => self.send(&mut stream, PERIOD, FAST_PAUSE).await,
            Kind::Upload => self.receive(&mut stream, 4096, Duration::ZERO).await,
            Kind::HalfClosed => {
                stream.read_to_end(&mut Vec::new()).await?;
                self.send(&mut stream, 100, PAUSE).await
            }
        }
    }

    /// Sends the pattern until the test is over, and then ends the stream.
    async fn send(&self, stream: &mut TcpStream, piece: usize, pause: Duration) -> io::Result<()> {
        let mut offset = 0;
        while !self.is_over() {
            stream.write_all(&PATTERN[offset..][..piece]).await?;
            self.sent.fetch_add(piece as u64, SeqCst);
            offset = (offset + piece) % PERIOD;
            self.pause(pause).await;
        }
        stream.shutdown().await
    }

    /// Compares a stream with the pattern. It must not end before the test.
    async fn receive(
        &self,
        stream: &mut TcpStream,
        piece: usize,
        pause: Duration,
    ) -> io::Result<()> {
        let mut buffer = vec![0; piece];
        let mut offset = 0;
        loop {
            let count = stream.read(&mut buffer).await?;
            if count == 0 && self.is_over() {
                return Ok(());
            }
            if count == 0 || buffer[..count] != PATTERN[offset..][..count] {
                return Err(io::Error::other(format!("{count} wrong bytes")));
            }
            self.received.fetch_add(count as u64, SeqCst);
            offset = (offset + count) % PERIOD;
            self.pause(pause).await;
        }
    }

    fn is_over(&self) -> bool {
        *self.is_over.borrow()
    }

    /// Waits for `time`, or until the test is over.
    async fn pause(&self, time: Duration) {
        if !time.is_zero() {
            let _ = timeout(time, self.is_over.subscribe().wait_for(|is_over| *is_over)).await;
        }
    }

    fn record_echo(&self, time: Duration) {
        let mut longest = self.longest_echo.lock().expect("no panic");
        *longest = time.max(*longest);
    }

    /// The longest time that an echo has taken since the last call.
    pub fn take_longest_echo(&self) -> Duration {
        std::mem::take(&mut self.longest_echo.lock().expect("no panic"))
    }

    fn note(&self, kind: Kind, result: io::Result<()>) {
        let error = result.err().map(|error| format!("{kind:?}: {error}"));
        self.errors.lock().expect("no panic").extend(error);
    }

    /// Ends all connections, and checks that each byte has arrived.
    pub fn finish(&self, lab: &Lab) -> Result<()> {
        self.is_over.send_replace(true);
        let ended = lab.wait_for("the clients to finish", WAIT_TIMEOUT * 3, || {
            self.clients.load(SeqCst) == 0
        });
        assert_eq!(*self.errors.lock().expect("no panic"), [""; 0]);
        ended?;
        assert_eq!(self.received.load(SeqCst), self.sent.load(SeqCst));
        eprintln!("{} MB verified", self.sent.load(SeqCst) / 1_000_000);
        Ok(())
    }
}

async fn echo(stream: &mut TcpStream, number: u64) -> io::Result<()> {
    stream.write_u64(number).await?;
    if stream.read_u64().await? == number {
        Ok(())
    } else {
        Err(io::Error::other("a wrong echo"))
    }
}

/// Each kind has threads of its own, so that the downloads delay no echo in this program.
fn run_in_thread(work: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    thread::spawn(move || runtime.block_on(work));
    Ok(())
}

/// Waits until ha1 counts the connections of `mix`, and the waiting ones among them.
pub fn await_connections(lab: &Lab, mix: Mix) -> Result<()> {
    let ha1 = lab.node("ha1")?;
    for (kind, count) in mix {
        let waiting = if kind == Kind::Queued { count - 1 } else { 0 };
        let metric = |name| {
            let port = kind.port();
            let series = format!("chinthe_service_connections_{name}{{service=\"s{port}\"}}");
            ha1.metric(&series).ok()?.map(|value| value as usize)
        };
        lab.wait_for(
            &format!("{count} connections: {kind:?}"),
            WAIT_TIMEOUT,
            || [metric("active"), metric("waiting")] == [Some(count), Some(waiting)],
        )?;
    }
    Ok(())
}
