//! The clients of one proxy: one at a time, on a schedule, and in a pool that stays open.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::ledger::{Ledger, REPLY_BYTES};
use super::plan::{Family, Host};
use super::record::{Client, Fate, Reply, Visit};

/// How long a client usually waits for its first reply.
pub(super) const TIMEOUT: Duration = Duration::from_secs(4);

/// The time between two requests on a pool's connection that is not idle.
const POOL_INTERVAL: Duration = Duration::from_millis(400);

/// How long an open connection waits for its last reply, or for the end of the stream.
const LAST_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs each client when the one before has ended. A client that gets one of its hosts stays until
/// the last client has ended. Leaves out the rest after [`TIMEOUT`].
pub(super) async fn one_at_a_time(
    clients: Vec<(Client, Vec<Host>)>,
    ledger: Ledger,
) -> io::Result<Vec<Visit>> {
    let began = Instant::now();
    let mut visits = Vec::new();
    let mut staying = Vec::new();
    for (client, hosts) in clients {
        let (visit, stream) = open(client, &ledger).await?;
        match visit.host().zip(stream) {
            Some((host, stream)) if hosts.contains(&host) => staying.push(stream),
            Some((_, stream)) => leave(stream).await,
            None => {}
        }
        visits.push(visit);
        if began.elapsed() > TIMEOUT {
            break;
        }
    }
    for stream in staying {
        leave(stream).await;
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
pub(super) async fn on_schedule(arrivals: Vec<Arrival>, ledger: Ledger) -> io::Result<Vec<Visit>> {
    let mut tasks = Vec::new();
    for Arrival { client, at, stay } in arrivals {
        sleep_until(at).await;
        tasks.push(match stay {
            Stay::For(time) => tokio::spawn(visit(client, time, ledger.clone())),
            Stay::Until { end, is_idle } => {
                tokio::spawn(stay_open(client, end, is_idle, ledger.clone()))
            }
        });
    }
    let mut visits = Vec::new();
    for task in tasks {
        visits.push(task.await??);
    }
    Ok(visits)
}

async fn visit(client: Client, stay: Duration, ledger: Ledger) -> io::Result<Visit> {
    let (mut visit, stream) = open(client, &ledger).await?;
    if let Some(mut stream) = stream {
        if !stay.is_zero() {
            // Only the end of the stream can arrive.
            let _ = timeout(stay, stream.read_u8()).await;
        }
        visit.ended = Instant::now();
        leave(stream).await;
    }
    Ok(visit)
}

/// Ends a connection. The proxy has freed its place when it passes the server's end on.
async fn leave(mut stream: TcpStream) {
    let _ = stream.shutdown().await;
    let _ = timeout(LAST_TIMEOUT, stream.read_u8()).await;
}

async fn stay_open(
    client: Client,
    end: Instant,
    is_idle: bool,
    ledger: Ledger,
) -> io::Result<Visit> {
    let (mut visit, stream) = open(client, &ledger).await?;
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
            match timeout_at(end + LAST_TIMEOUT, request(&mut stream, &ledger)).await {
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
pub(super) async fn open(
    client: Client,
    ledger: &Ledger,
) -> io::Result<(Visit, Option<TcpStream>)> {
    let socket = TcpSocket::new_v4()?;
    let Client { source, port, .. } = client;
    if !client.sends_header {
        socket.bind((source, 0).into())?;
    }
    ledger.totals().connections += 1;
    let began = Instant::now();
    let exchange = async {
        let mut stream = socket.connect((Ipv4Addr::LOCALHOST, port).into()).await?;
        if client.sends_header {
            stream.set_nodelay(true)?;
            let header = format!("PROXY TCP4 {source} 127.0.0.1 1024 {port}\r\n");
            stream.write_all(header.as_bytes()).await?;
        }
        let reply = request(&mut stream, ledger).await?;
        io::Result::Ok((reply, stream))
    };
    let (fate, served) = match timeout(client.patience, exchange).await {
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

async fn request(stream: &mut TcpStream, ledger: &Ledger) -> io::Result<Reply> {
    ledger.totals().upload.sent += 1;
    stream.write_u8(b'?').await?;
    let [host, version, header, source] = stream.read_u32().await?.to_be_bytes();
    ledger.totals().download.received += REPLY_BYTES;
    let family = if version == 4 {
        Family::Ipv4
    } else {
        Family::Ipv6
    };
    let header = (header > 0).then_some((header, source));
    Ok(Reply {
        host,
        family,
        header,
    })
}
