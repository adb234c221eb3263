//! The lab's web servers, which answer each request with their name.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::sessions::{self, OpenSessions};
use crate::error::LabError;
use crate::system::background::{self, JoinOnDrop};
use crate::system::namespace::Namespace;

const PORT: u16 = 80;

/// The length of the accept queue, long enough for a burst of clients.
const BACKLOG: i32 = 1024;
/// The largest number of simultaneous connections; further ones wait in the accept queue.
const MOST_CONNECTIONS: usize = 1024;
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);
/// The longest request head in bytes; a longer one ends the connection.
const LONGEST_HEAD: usize = 8 * 1024;

/// A web server with its own thread in its machine's network namespace.
#[derive(Debug)]
pub struct Web {
    name: String,
    counts: Arc<Counts>,
    /// The thread stops when this is dropped.
    orders: mpsc::Sender<Order>,
    _thread: JoinOnDrop,
}

#[derive(Debug, Default)]
struct Counts {
    accepted: AtomicU64,
    answered: AtomicU64,
    sessions: Arc<OpenSessions>,
}

enum Order {
    Start(SyncSender<io::Result<()>>),
    Stop(SyncSender<io::Result<()>>),
}

impl Web {
    /// Starts a web server. It accepts connections when this returns.
    pub(crate) fn start_in(space: &Namespace, name: &str) -> Result<Self, LabError> {
        let counts = Arc::new(Counts::default());
        let (orders, received) = mpsc::channel(1);
        let server = serve(name.into(), Arc::clone(&counts), received);
        let thread = space
            .within(|| background::spawn(name, server))
            .map_err(LabError::system(&format!("start a thread for {name}")))?;
        let web = Self {
            name: name.into(),
            counts,
            orders,
            _thread: JoinOnDrop(Some(thread)),
        };
        web.start()?;
        Ok(web)
    }

    /// The name, which is also the answer.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Starts listening, if it doesn't already.
    pub fn start(&self) -> Result<(), LabError> {
        self.order(Order::Start)
    }

    /// Closes the listener and all connections, as if the server's process died.
    pub fn stop(&self) -> Result<(), LabError> {
        self.order(Order::Stop)
    }

    /// The number of accepted connections. TCP health checks are not among them, because they reset
    /// before `accept`.
    pub fn accepted(&self) -> u64 {
        self.counts.accepted.load(Ordering::Relaxed)
    }

    /// The number of answered requests.
    pub fn answered(&self) -> u64 {
        self.counts.answered.load(Ordering::Relaxed)
    }

    /// The most long connections that this machine's server has had at once.
    pub(crate) fn most_sessions(&self) -> usize {
        self.counts.sessions.most.load(Ordering::Relaxed)
    }

    fn order(&self, order: fn(SyncSender<io::Result<()>>) -> Order) -> Result<(), LabError> {
        let (done, outcome) = sync_channel(1);
        // If the thread has ended, the order is dropped with `done`, and `recv` fails.
        let _ = self.orders.blocking_send(order(done));
        let outcome = outcome
            .recv()
            .unwrap_or_else(|_| Err(io::ErrorKind::BrokenPipe.into()));
        outcome.map_err(LabError::system(&format!(
            "reach the web server {}",
            self.name
        )))
    }
}

/// The server's thread.
async fn serve(name: String, counts: Arc<Counts>, mut orders: mpsc::Receiver<Order>) {
    let length = name.len() + 1;
    let answer = format!(
        "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{name}\n"
    );
    let answer: Arc<str> = answer.into();
    let open = Arc::clone(&counts.sessions);
    tokio::spawn(async {
        if let Err(error) = sessions::serve(open).await {
            tracing::error!(%error, "no server for long connections");
        }
    });
    let mut listener: Option<TcpListener> = None;
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            order = orders.recv() => match order {
                Some(Order::Start(done)) => {
                    let outcome = if listener.is_some() { Ok(()) } else { listen().map(|l| listener = Some(l)) };
                    let _ = done.send(outcome);
                }
                Some(Order::Stop(done)) => {
                    listener = None;
                    connections.shutdown().await;
                    let _ = done.send(Ok(()));
                }
                None => return,
            },
            Some(stream) = accept(listener.as_ref()), if connections.len() < MOST_CONNECTIONS => {
                counts.accepted.fetch_add(1, Ordering::Relaxed);
                let answer = Arc::clone(&answer);
                let counts = Arc::clone(&counts);
                connections.spawn(async move {
                    if let Ok(Ok(())) = timeout(EXCHANGE_TIMEOUT, exchange(stream, &answer)).await {
                        counts.answered.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

/// Accepts the next connection; `None` while the server doesn't listen.
async fn accept(listener: Option<&TcpListener>) -> Option<TcpStream> {
    let listener = listener?;
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return Some(stream),
            // The client is gone, or there is no free file descriptor.
            Err(_) => sleep(ACCEPT_PAUSE).await,
        }
    }
}

async fn exchange(mut stream: TcpStream, answer: &str) -> io::Result<()> {
    let mut head = Vec::with_capacity(512);
    while !head.windows(4).any(|end| end == b"\r\n\r\n") {
        if head.len() >= LONGEST_HEAD {
            return Err(io::ErrorKind::InvalidData.into());
        }
        if stream.read_buf(&mut head).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    stream.write_all(answer.as_bytes()).await?;
    stream.shutdown().await
}

fn listen() -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM.nonblocking().cloexec(), None)?;
    // Connections from before a stop may still be in TIME_WAIT.
    socket.set_reuse_address(true)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, PORT)).into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}
