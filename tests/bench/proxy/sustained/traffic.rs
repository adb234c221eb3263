//! The clients and the backend of the sustained benchmark. They use HTTP, so that nginx can be the
//! backend, too. A client that is not served is counted, and the next one follows.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::net::RecvFlags;
use socket2::SockRef;

use crate::load::Seen;

const KEEP_ALIVE: &[u8] = b"GET / HTTP/1.1\r\nHost: bench\r\n\r\n";
const CLOSE: &[u8] = b"GET / HTTP/1.1\r\nHost: bench\r\nConnection: close\r\n\r\n";
const DOWNLOAD: &[u8] = b"GET /endless HTTP/1.1\r\nHost: bench\r\n\r\n";
pub(super) const BODY: &str = "done";
const REPLY: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ndone";

/// A client has failed after this time without a reply.
const TIMEOUT: Duration = Duration::from_secs(5);
/// A slow download reads this many bytes ten times per second.
const SLOW_PIECE: usize = 10_000;
/// A download at 1 Gbit/s reads this many bytes in each millisecond.
const GIGABIT_PIECE: usize = 125_000;
/// The backend's threads. Each one serves one connection at a time.
const SERVERS: usize = 300;

/// What one client does again and again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Client {
    /// A connection with one request, which the client closes.
    ClosesFirst,
    /// A connection with one request, which the backend closes.
    ClosesLast,
    /// A request on a connection that stays open.
    StaysOpen,
    /// A datagram from a new port, and its reply.
    Datagram,
    FastDownload,
    /// A download at 1 Gbit/s. Four of them fill neither the proxy's core nor that of the load.
    GigabitDownload,
    /// A download at 100 kB/s.
    SlowDownload,
}

/// The results since they were last taken.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) seen: Seen,
    pub(super) failures: u64,
    pub(super) last_error: Option<io::Error>,
}

#[derive(Default)]
struct Shared {
    tally: Mutex<Tally>,
    is_stopping: AtomicBool,
}

impl Shared {
    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Running clients, each in a thread. They end on drop.
#[derive(Default)]
pub(super) struct Clients {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Clients {
    /// Starts clients in the network namespace of this thread. Together they begin at most `rate`
    /// exchanges per second.
    pub(super) fn add(
        &mut self,
        client: Client,
        count: u32,
        rate: Option<u32>,
        target: SocketAddr,
    ) {
        let step = rate.map_or(Duration::ZERO, |rate| Duration::from_secs(1) / rate);
        let began = Instant::now();
        for number in 0..count {
            let shared = Arc::clone(&self.shared);
            self.threads.push(thread::spawn(move || {
                let mut due = began + step * number;
                let mut open = None;
                while !shared.is_stopping.load(Relaxed) {
                    pause(due.saturating_duration_since(Instant::now()));
                    due += step * count;
                    let started = Instant::now();
                    let result = client.run(target, &mut open, &shared);
                    let took = started.elapsed();
                    let mut tally = shared.tally();
                    match result {
                        Ok(()) => tally.seen.add_exchange(took),
                        Err(error) => {
                            tally.failures += 1;
                            tally.last_error = Some(error);
                        }
                    }
                }
            }));
        }
    }

    pub(super) fn take_tally(&self) -> Tally {
        let mut tally = std::mem::take(&mut *self.shared.tally());
        tally.seen.latencies.sort_unstable();
        tally
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl Client {
    /// Whether `target` serves a request of this kind of client.
    pub(super) fn is_served(self, target: SocketAddr) -> bool {
        let client = match self {
            Self::Datagram => Self::Datagram,
            _ => Self::ClosesLast,
        };
        client.run(target, &mut None, &Shared::default()).is_ok()
    }

    /// One exchange, or a download until the end of the run.
    fn run(
        self,
        target: SocketAddr,
        open: &mut Option<TcpStream>,
        shared: &Shared,
    ) -> io::Result<()> {
        match self {
            Self::ClosesFirst => ask(&connect(target)?, KEEP_ALIVE),
            Self::ClosesLast => {
                let mut stream = connect(target)?;
                ask(&stream, CLOSE)?;
                stream.read(&mut [0]).map(drop)
            }
            Self::StaysOpen => {
                let stream = open.take().map_or_else(|| connect(target), Ok)?;
                ask(open.insert(stream), KEEP_ALIVE).inspect_err(|_| *open = None)
            }
            Self::Datagram => {
                let socket = UdpSocket::bind("0.0.0.0:0")?;
                socket.set_read_timeout(Some(TIMEOUT / 5))?;
                socket.connect(target)?;
                socket.send(KEEP_ALIVE)?;
                socket.recv(&mut [0; 100]).map(drop)
            }
            Self::FastDownload => {
                in_idle_time(|| download(target, 1 << 20, Duration::ZERO, shared))
            }
            Self::GigabitDownload => {
                download(target, GIGABIT_PIECE, Duration::from_millis(1), shared)
            }
            Self::SlowDownload => download(target, SLOW_PIECE, Duration::from_millis(100), shared),
        }
    }
}

fn connect(target: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&target, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

fn ask(mut stream: &TcpStream, request: &[u8]) -> io::Result<()> {
    stream.write_all(request)?;
    let mut reply = [0; 512];
    let mut length = 0;
    while !reply[..length].ends_with(BODY.as_bytes()) {
        match stream.read(&mut reply[length..])? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => length += count,
        }
    }
    Ok(())
}

/// Runs `work` in a thread that any other one preempts. The downloads share a core with the small
/// requests, whose times would otherwise measure that core instead of the proxy.
#[allow(unsafe_code)]
fn in_idle_time(work: impl FnOnce() -> io::Result<()> + Send) -> io::Result<()> {
    let run = || {
        let parameter = libc::sched_param { sched_priority: 0 };
        // SAFETY: the call only reads `parameter`, and changes only this thread.
        match unsafe { libc::sched_setscheduler(0, libc::SCHED_IDLE, &raw const parameter) } {
            0 => work(),
            _ => Err(io::Error::last_os_error()),
        }
    };
    thread::scope(|scope| scope.spawn(run).join().expect("a transfer doesn't panic"))
}

/// Reads `piece` bytes per `wait` on average.
fn download(target: SocketAddr, piece: usize, wait: Duration, shared: &Shared) -> io::Result<()> {
    let mut stream = connect(target)?;
    stream.write_all(DOWNLOAD)?;
    let mut buffer = vec![0_u8; piece];
    let mut due = Instant::now();
    while !shared.is_stopping.load(Relaxed) {
        let (_, count) = rustix::net::recv(&stream, &mut buffer[..], RecvFlags::TRUNC)?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        shared.tally().seen.bytes += count as u64;
        due += wait.mul_f64(count as f64 / piece as f64);
        pause(due.saturating_duration_since(Instant::now()));
    }
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "the load follows a timetable")]
pub(super) fn pause(time: Duration) {
    thread::sleep(time);
}

/// Starts the backend for TCP and UDP in the network namespace of this thread. It ends with the
/// process.
pub(super) fn serve(port: u16) -> io::Result<()> {
    let listener = Arc::new(TcpListener::bind(("0.0.0.0", port))?);
    SockRef::from(&*listener).listen(4096)?;
    // `sendfile` needs no copy, so the backend is faster than any proxy.
    let mut file = tempfile::tempfile()?;
    file.write_all(&vec![b'.'; 1 << 20])?;
    let file = Arc::new(file);
    for _ in 0..SERVERS {
        let (listener, file) = (Arc::clone(&listener), Arc::clone(&file));
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // An error only ends this connection.
                let _ = reply(&stream, &file);
            }
        });
    }
    let socket = UdpSocket::bind(("0.0.0.0", port))?;
    thread::spawn(move || {
        while let Ok((_, from)) = socket.recv_from(&mut [0; 100]) {
            let _ = socket.send_to(REPLY, from);
        }
    });
    Ok(())
}

fn reply(mut stream: &TcpStream, file: &std::fs::File) -> io::Result<()> {
    let mut request = [0; 100];
    loop {
        let length = stream.read(&mut request)?;
        match &request[..length] {
            KEEP_ALIVE => stream.write_all(REPLY)?,
            CLOSE => return stream.write_all(REPLY),
            DOWNLOAD => {
                return in_idle_time(|| {
                    loop {
                        rustix::fs::sendfile(stream, file, Some(&mut 0), 1 << 20)?;
                    }
                });
            }
            _ => return Ok(()),
        }
    }
}
