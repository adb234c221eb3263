//! The clients of one proxy: one at a time, on a schedule, and in a pool that stays open.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::plan::Family;
use super::record::{Client, Fate, Reply, Visit};

/// How long a client waits for its first reply.
pub(super) const TIMEOUT: Duration = Duration::from_secs(4);

/// The time between two requests on a pool's connection that is not idle.
const POOL_INTERVAL: Duration = Duration::from_millis(400);

/// How long an open connection waits for its last reply, or for the end of the stream.
const LAST_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs each client when the one before has ended. Leaves out the rest after [`TIMEOUT`].
pub(super) async fn one_at_a_time(clients: Vec<Client>) -> io::Result<Vec<Visit>> {
    let began = Instant::now();
    let mut visits = Vec::new();
    for client in clients {
        visits.push(visit(client, Duration::ZERO).await?);
        if began.elapsed() > TIMEOUT {
            break;
        }
    }
    Ok(visits)
}

/// When a client comes, and how long it stays.
#[derive(Clone, Copy)]
pub(super) struct Arrival {
    pub(super) client: Client,
    pub(super) at: Instant,
    pub(super) stay: Stay,
}

#[derive(Clone, Copy)]
pub(super) enum Stay {
    /// The client leaves this long after its reply.
    For(Duration),
    /// The connection belongs to the pool.
    Until { end: Instant, is_idle: bool },
}

/// Runs each client at its time, whether or not the earlier ones are served.
pub(super) async fn on_schedule(arrivals: Vec<Arrival>) -> io::Result<Vec<Visit>> {
    let mut tasks = Vec::new();
    for Arrival { client, at, stay } in arrivals {
        sleep_until(at).await;
        tasks.push(match stay {
            Stay::For(time) => tokio::spawn(visit(client, time)),
            Stay::Until { end, is_idle } => tokio::spawn(stay_open(client, end, is_idle)),
        });
    }
    let mut visits = Vec::new();
    for task in tasks {
        visits.push(task.await??);
    }
    Ok(visits)
}

async fn visit(client: Client, stay: Duration) -> io::Result<Visit> {
    let (mut visit, stream) = open(client).await?;
    if let Some(mut stream) = stream {
        if !stay.is_zero() {
            // Only the end of the stream can arrive.
            let _ = timeout(stay, stream.read_u8()).await;
        }
        visit.ended = Instant::now();
        // The proxy has freed the place when it passes the server's end on.
        let _ = stream.shutdown().await;
        let _ = timeout(LAST_TIMEOUT, stream.read_u8()).await;
    }
    Ok(visit)
}

async fn stay_open(client: Client, end: Instant, is_idle: bool) -> io::Result<Visit> {
    let (mut visit, stream) = open(client).await?;
    let Some(mut stream) = stream else {
        return Ok(visit);
    };
    while visit.fate == Fate::Works && Instant::now() < end {
        let next = if is_idle {
            end
        } else {
            end.min(Instant::now() + POOL_INTERVAL)
        };
        let has_ended = timeout_at(next, stream.read_u8()).await.is_ok();
        visit.fate = if has_ended {
            Fate::Closed
        } else {
            match timeout_at(end + LAST_TIMEOUT, request(&mut stream)).await {
                Ok(Ok(_)) => Fate::Works,
                Ok(Err(_)) => Fate::Closed,
                Err(_) => Fate::Hangs,
            }
        };
    }
    visit.ended = Instant::now();
    Ok(visit)
}

/// Connects and waits for the first reply. Returns the connection if the client is served.
async fn open(client: Client) -> io::Result<(Visit, Option<TcpStream>)> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((client.source, 0).into())?;
    let began = Instant::now();
    let exchange = async {
        let mut stream = socket
            .connect((Ipv4Addr::LOCALHOST, client.port).into())
            .await?;
        let reply = request(&mut stream).await?;
        io::Result::Ok((reply, stream))
    };
    let (fate, served) = match timeout(TIMEOUT, exchange).await {
        Ok(Ok(served)) => (Fate::Works, Some(served)),
        Ok(Err(_)) => (Fate::Closed, None),
        Err(_) => (Fate::Hangs, None),
    };
    let (reply, stream) = served.unzip();
    let ended = Instant::now();
    let visit = Visit {
        client,
        began,
        waited: ended - began,
        ended,
        reply,
        fate,
    };
    Ok((visit, stream))
}

async fn request(stream: &mut TcpStream) -> io::Result<Reply> {
    stream.write_u8(b'?').await?;
    let [host, version] = stream.read_u16().await?.to_be_bytes();
    let family = if version == 4 {
        Family::Ipv4
    } else {
        Family::Ipv6
    };
    Ok(Reply { host, family })
}
