//! Long connections through a VIP, whose bytes are verified: do they continue when a node dies?
//!
//! Some connections matter more than others for such a test. A client that sends notices a lost
//! connection soon, and its packets are repeated until they find a way. A client that only
//! receives, or is silent, notices nothing. So there are all kinds.

use std::io::{self, Read, Write};
use std::net::{Ipv6Addr, SocketAddr, TcpStream as BlockingStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::settings::{SESSIONS_PORT, TARGET, TARGET_IPV6};
use crate::error::LabError;
use crate::system::background;
use crate::system::emulation::is_emulated;

const BACKLOG: i32 = 1024;
/// The time between two numbers on up to [`FEW`] connections. With more of them, each is used less
/// often, so that two cores are enough.
const PAUSE: Duration = Duration::from_millis(20);
const FEW: u32 = 500;
/// A download gets each number this many times at once. Handling them one by one, thousands of
/// downloads would need a whole core.
const BLOCK: usize = 64;
/// A connection on which an expected answer does not arrive within this time is lost.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// The size of a download's buffers in bytes. Large ones would hide a short stall.
const BUFFER: usize = 4096;

/// What a client does with its connection. It sends this byte first, and then the time between two
/// numbers in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum Traffic {
    /// Sends numbers, which come back.
    Echo,
    /// Nothing until the end. Then as `Echo`.
    Idle,
    /// Receives many numbers.
    Download,
    /// Receives a number from time to time.
    Push,
    /// Sends numbers.
    Upload,
}

const KINDS: [Traffic; 5] = [
    Traffic::Echo,
    Traffic::Idle,
    Traffic::Download,
    Traffic::Push,
    Traffic::Upload,
];

/// Open connections of all kinds.
#[derive(Debug)]
pub struct Sessions {
    thread: JoinHandle<Vec<io::Result<Duration>>>,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    pause: Duration,
    is_over: AtomicBool,
    began: Instant,
    /// For each connection when it last made progress, in milliseconds since `began`; the largest
    /// number for idle ones.
    progress: Vec<AtomicU64>,
}

/// What has become of the connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Survivors {
    /// How many worked until the end.
    pub survived: usize,
    /// How many there were.
    pub all: usize,
    /// The longest time for which a client waited for its server.
    pub longest_stall: Duration,
}

impl Sessions {
    /// Opens connections from this thread's network namespace to the lab's VIP, over IPv4 and IPv6
    /// in turn.
    pub fn open(count: usize) -> io::Result<Self> {
        let targets = [
            (*TARGET.ip(), SESSIONS_PORT).into(),
            (TARGET_IPV6, SESSIONS_PORT).into(),
        ];
        let slowdown = if is_emulated() {
            20
        } else {
            (count as u32).div_ceil(FEW)
        };
        Self::open_to(&targets, count, PAUSE * slowdown)
    }

    /// Opens connections from this thread's network namespace to these addresses in turn. `pause`
    /// is the time between two numbers.
    pub fn open_to(targets: &[SocketAddr], count: usize, pause: Duration) -> io::Result<Self> {
        let streams = targets
            .iter()
            .cycle()
            .take(count)
            .map(BlockingStream::connect)
            .collect::<io::Result<Vec<_>>>()?;
        let idle = |index| KINDS[index % KINDS.len()] == Traffic::Idle;
        let progress =
            (0..count).map(|index| AtomicU64::new(if idle(index) { u64::MAX } else { 0 }));
        let shared = Arc::new(Shared {
            pause,
            is_over: AtomicBool::new(false),
            began: Instant::now(),
            progress: progress.collect(),
        });
        let thread = background::spawn("sessions", use_all(streams, Arc::clone(&shared)))?;
        Ok(Self { thread, shared })
    }

    /// Whether all connections that are in use have made progress since then.
    pub fn have_progressed_since(&self, since: Instant) -> bool {
        let since = since
            .saturating_duration_since(self.shared.began)
            .as_millis() as u64;
        self.shared
            .progress
            .iter()
            .all(|at| at.load(Ordering::Relaxed) > since)
    }

    /// Ends the connections.
    pub fn finish(self) -> Survivors {
        self.shared.is_over.store(true, Ordering::Relaxed);
        let outcomes = self.thread.join().unwrap_or_default();
        let mut survived = 0;
        let mut longest_stall = Duration::ZERO;
        for outcome in &outcomes {
            match outcome {
                Ok(stall) => {
                    survived += 1;
                    longest_stall = longest_stall.max(*stall);
                }
                Err(error) => eprintln!("a connection has ended: {error}"),
            }
        }
        Survivors {
            survived,
            all: self.shared.progress.len(),
            longest_stall,
        }
    }
}

async fn use_all(streams: Vec<BlockingStream>, shared: Arc<Shared>) -> Vec<io::Result<Duration>> {
    let use_one = |(index, stream): (usize, BlockingStream)| {
        let target = stream.peer_addr();
        let outcome = use_connection(stream, index, Arc::clone(&shared));
        async move {
            let target = target?;
            outcome
                .await
                .map_err(|error| io::Error::new(error.kind(), format!("{target}: {error}")))
        }
    };
    streams
        .into_iter()
        .enumerate()
        .map(use_one)
        .collect::<JoinSet<_>>()
        .join_all()
        .await
}

/// Uses a connection until the end. Returns the longest time for which the client waited for the
/// server.
async fn use_connection(
    stream: BlockingStream,
    index: usize,
    shared: Arc<Shared>,
) -> io::Result<Duration> {
    let kind = KINDS[index % KINDS.len()];
    stream.set_nonblocking(true)?;
    let mut stream = TcpStream::from_std(stream)?;
    let pause = shared.pause;
    stream.write_u8(kind as u8).await?;
    stream.write_u32(pause.as_millis() as u32).await?;
    let mut longest = Duration::ZERO;
    for number in 0.. {
        let is_last = shared.is_over.load(Ordering::Relaxed);
        let asked_at = Instant::now();
        match kind {
            Traffic::Idle if !is_last => {}
            Traffic::Echo | Traffic::Idle => {
                stream.write_u32(number).await?;
                expect(&mut stream, number, 1).await?;
            }
            Traffic::Download => expect(&mut stream, number, BLOCK).await?,
            Traffic::Push => expect(&mut stream, number, 1).await?,
            Traffic::Upload if is_last => {
                stream.write_u32(u32::MAX).await?;
                expect(&mut stream, number, 1).await?;
            }
            Traffic::Upload => stream.write_u32(number).await?,
        }
        longest = longest.max(asked_at.elapsed());
        if is_last {
            break;
        }
        if kind != Traffic::Idle {
            shared.progress[index]
                .store(shared.began.elapsed().as_millis() as u64, Ordering::Relaxed);
        }
        // A receiver that pauses would read from its buffer long after the connection is lost.
        if !matches!(kind, Traffic::Download | Traffic::Push) {
            sleep(pause).await;
        }
    }
    Ok(longest)
}

/// Reads `count` copies of a number.
async fn expect(stream: &mut TcpStream, number: u32, count: usize) -> io::Result<()> {
    let expected = number.to_be_bytes().repeat(count);
    let mut received = vec![0; expected.len()];
    timeout(ANSWER_TIMEOUT, stream.read_exact(&mut received)).await??;
    if received == expected {
        Ok(())
    } else {
        Err(io::Error::other(format!(
            "received {received:?} instead of {number}"
        )))
    }
}

/// Connections that each send one request, and stay open until this is dropped.
#[derive(Debug)]
pub(crate) struct IdleClients(Vec<BlockingStream>);

impl IdleClients {
    /// Opens connections from this thread's network namespace to the lab's VIP.
    pub(super) fn open(count: usize) -> io::Result<Self> {
        let mut streams = Vec::new();
        for _ in 0..count {
            let mut stream = BlockingStream::connect((*TARGET.ip(), SESSIONS_PORT))?;
            stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
            stream.write_all(&[Traffic::Echo as u8])?;
            // No pause, and the first number.
            stream.write_all(&[0; 8])?;
            streams.push(stream);
        }
        Ok(Self(streams))
    }

    /// Waits until the server has answered each request.
    pub(crate) fn await_replies(&mut self) -> Result<(), LabError> {
        let mut streams = self.0.iter_mut();
        let outcome = streams.try_for_each(|stream| stream.read_exact(&mut [0; 4]));
        outcome.map_err(LabError::system("read the server's reply"))
    }
}

/// The connections of one server. A health check sends nothing, and doesn't count.
#[derive(Debug, Default)]
pub(super) struct OpenSessions {
    now: AtomicUsize,
    /// The most that were open at once.
    pub(super) most: AtomicUsize,
}

/// Serves the other ends, over IPv4 and IPv6, until the runtime ends.
pub(super) async fn serve(open: Arc<OpenSessions>) -> io::Result<()> {
    let socket = Socket::new(Domain::IPV6, Type::STREAM.nonblocking().cloexec(), None)?;
    socket.set_only_v6(false)?;
    socket.set_reuse_address(true)?;
    socket.set_send_buffer_size(BUFFER)?;
    socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, SESSIONS_PORT)).into())?;
    socket.listen(BACKLOG)?;
    let listener = TcpListener::from_std(socket.into())?;
    loop {
        let (mut stream, _) = listener.accept().await?;
        let open = Arc::clone(&open);
        tokio::spawn(async move {
            let Ok(kind) = stream.read_u8().await else {
                return;
            };
            let before = open.now.fetch_add(1, Ordering::Relaxed);
            open.most.fetch_max(before + 1, Ordering::Relaxed);
            // The client notices a broken connection.
            drop(serve_one(&mut stream, kind).await);
            open.now.fetch_sub(1, Ordering::Relaxed);
        });
    }
}

async fn serve_one(stream: &mut TcpStream, kind: u8) -> io::Result<()> {
    let pause = Duration::from_millis(stream.read_u32().await?.into());
    if kind == Traffic::Download as u8 || kind == Traffic::Push as u8 {
        let count = if kind == Traffic::Push as u8 {
            1
        } else {
            BLOCK
        };
        for number in 0_u32.. {
            stream
                .write_all(&number.to_be_bytes().repeat(count))
                .await?;
            sleep(pause).await;
        }
    }
    for number in 0.. {
        match (stream.read_u32().await?, kind == Traffic::Upload as u8) {
            (u32::MAX, true) => return stream.write_u32(number).await,
            (received, true) if received == number => {}
            (received, true) => {
                return Err(io::Error::other(format!(
                    "received {received} instead of {number}"
                )));
            }
            (received, false) => stream.write_u32(received).await?,
        }
    }
    Ok(())
}
