//! Accepts connections, and limits their number, the size of their requests, and their idle time.
//!
//! The server shares its thread with other work, so its cost must be bounded. It closes a
//! connection after some time without a complete request, or without an event taken by the client.
//! This covers idle clients, clients that send their request byte by byte, and clients that do not
//! read the reply. When a listener has its maximum of connections, a new one replaces the one that
//! was idle for longest. So no client can lock out the others.

use std::cell::Cell;
use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixDatagram;
use std::pin::pin;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::{Semaphore, watch};
use tokio::task::{AbortHandle, JoinSet, LocalSet};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::access::{ListenerLimit, Transport};
use super::bind::{SocketListener, bind_tcp};
use super::context::{Client, Context, RequestCounter};
use super::daemon::Sources;
use super::events::MAX_SUBSCRIBERS;
use super::routes;
use super::tls::Certificate;
use chinthe_config::{Access, Admin};

/// The listeners of the server. All are optional.
#[derive(Debug, Default)]
pub struct Listeners {
    /// The listener of `admin.listen`, from [`bind_tcp`].
    pub tcp: Option<std::net::TcpListener>,
    /// The listener of `admin.socket`, from [`bind_socket`](super::bind_socket). The server removes
    /// the socket's file when it ends.
    pub socket: Option<SocketListener>,
    /// The listener of `admin.node_port`. A reload or a new address of the node can change it, and
    /// the server follows.
    pub node: Option<watch::Receiver<Option<NodeListener>>>,
}

/// The listener on the node's own address.
#[derive(Debug, Clone)]
pub struct NodeListener {
    /// The node's address with `admin.node_port`.
    pub address: SocketAddr,
    /// The socket at `address`. The server opens it if it is missing. It stays open through reloads
    /// and upgrades, because another user could take a free port and get the operators' token.
    pub socket: Arc<OnceLock<std::net::TcpListener>>,
    access: Access,
    certificate: Option<Certificate>,
}

impl NodeListener {
    /// The listener of the node with this address, if the configuration has one.
    pub fn new(admin: &Admin, node: IpAddr, certificate: Option<Certificate>) -> Option<Self> {
        let configured = admin.node_port.as_ref()?;
        let address = SocketAddr::new(node, configured.port);
        Some(Self {
            address,
            socket: Arc::default(),
            access: admin.node_access,
            certificate,
        })
    }
}

/// The limits for the clients of one listener.
#[derive(Debug, Clone, Copy)]
struct Limits {
    connections: usize,
    idle_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        // The idle timeout keeps the connection of a Prometheus that scrapes every 15 s.
        Self {
            connections: 64,
            idle_timeout: Duration::from_secs(30),
        }
    }
}

/// The largest request head, in bytes. A usual one has a few hundred.
const MAX_HEAD: usize = 8 << 10;
const MAX_HEADERS: usize = 64;
/// The pause after a failed `accept`, which usually means that descriptors or memory are used up.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Answers requests until it is dropped. Then it closes all connections and removes the Unix
/// socket.
///
/// Needs a tokio runtime with I/O and time. It is not `Send`: use `block_on` or a `LocalSet`. Fails
/// only if a listener cannot be registered with the runtime.
pub async fn serve(listeners: Listeners, sources: Sources) -> io::Result<Infallible> {
    serve_with_limits(listeners, sources, Limits::default()).await
}

async fn serve_with_limits(
    listeners: Listeners,
    sources: Sources,
    limits: Limits,
) -> io::Result<Infallible> {
    let tcp = listeners.tcp.map(TcpListener::from_std).transpose()?;
    let (socket, _removal) = listeners
        .socket
        .map(|socket| (socket.listener, socket.removal))
        .unzip();
    let socket = socket.map(UnixListener::from_std).transpose()?;
    let Sources {
        daemon,
        names,
        events,
        owed_replies,
    } = sources;
    let requests = RequestCounter::new(routes::PATHS.into_iter());
    let context = Rc::new(Context {
        daemon,
        names,
        events,
        requests,
        owed_replies,
    });
    let serve_tcp = async {
        let Some(tcp) = tcp else {
            return pending().await;
        };
        let next = async || {
            let (stream, from) = accept_tcp(&tcp, limits).await?;
            let limit = ListenerLimit::at_listen(from.ip(), stream.local_addr()?.ip());
            Ok((stream, Transport::Tcp(from), limit))
        };
        accept(next, || None, &context, limits).await
    };
    let serve_socket = async {
        let Some(socket) = socket else {
            return pending().await;
        };
        let next = async || {
            let (stream, _) = socket.accept().await?;
            // `doctor` finds the daemon by `SO_PEERCRED`, which names the last process that has
            // called `listen`. After an upgrade that would be the old daemon. Only the daemon that
            // accepts clients may repeat the call, because a new one can still fail to start.
            let _ = SockRef::from(&socket).listen(super::bind::BACKLOG);
            let uid = stream.peer_cred().ok().map(|peer| peer.uid());
            Ok((
                stream,
                Transport::Socket(uid),
                ListenerLimit::UpTo(Access::Write),
            ))
        };
        accept(next, || None, &context, limits).await
    };
    // A `LocalSet` is needed because the connections' tasks share values that are not `Send`.
    LocalSet::new()
        .run_until(async {
            tokio::select! {
                never = serve_tcp => never,
                never = serve_node(listeners.node, &context, limits) => never,
                never = serve_socket => never,
            }
        })
        .await
}

/// Serves `admin.node_port` on the node's own address. Open connections continue after a renewal of
/// the certificate, and end after other changes of the listener.
async fn serve_node(
    settings: Option<watch::Receiver<Option<NodeListener>>>,
    context: &Rc<Context>,
    limits: Limits,
) -> io::Result<Infallible> {
    let Some(settings) = settings else {
        return pending().await;
    };
    let mut changes = settings.clone();
    let summary = |node: &NodeListener| {
        (
            Arc::as_ptr(&node.socket),
            node.access,
            node.certificate.is_some(),
        )
    };
    loop {
        let current = settings.borrow().clone();
        let serve = async {
            let Some(node) = &current else {
                return pending().await;
            };
            let tcp = bind_when_possible(node).await;
            let certificate = || {
                let renewed = settings
                    .borrow()
                    .as_ref()
                    .and_then(|latest| latest.certificate.clone());
                // A reload that removes the certificate restarts the listener. Until then keep the
                // old certificate, so that no client gets a connection without TLS.
                renewed.or_else(|| node.certificate.clone())
            };
            let next = async || {
                let (stream, from) = accept_tcp(&tcp, limits).await?;
                Ok((
                    stream,
                    Transport::Tcp(from),
                    ListenerLimit::UpTo(node.access),
                ))
            };
            accept(next, certificate, context, limits).await
        };
        tokio::select! {
            never = serve => return never,
            Ok(_) = changes.wait_for(|new| new.as_ref().map(summary) != current.as_ref().map(summary)) => {}
        }
    }
}

/// Opens the listener of `admin.node_port`, and retries until that works. The port was free when
/// the configuration was checked, but the node's address can have changed since.
async fn bind_when_possible(
    NodeListener {
        address, socket, ..
    }: &NodeListener,
) -> TcpListener {
    const REPORTED_ATTEMPT: u64 = 20;
    let open = || {
        let listener = match socket.get() {
            Some(listener) => listener,
            None => bind_tcp(*address).map(|new| socket.get_or_init(|| new))?,
        };
        TcpListener::from_std(listener.try_clone()?)
    };
    let mut attempt = 0;
    loop {
        attempt += 1;
        match open() {
            Ok(listener) => return listener,
            Err(error) if attempt == REPORTED_ATTEMPT => {
                tracing::warn!(%address, %error, "cannot listen on `admin.node_port`; trying again");
            }
            Err(_) => sleep(ACCEPT_PAUSE).await,
        }
    }
}

async fn accept_tcp(listener: &TcpListener, limits: Limits) -> io::Result<(TcpStream, SocketAddr)> {
    let (stream, from) = listener.accept().await?;
    // Without this timeout, the kernel would keep a reply that the client doesn't read for minutes
    // after the connection was closed.
    SockRef::from(&stream).set_tcp_user_timeout(Some(limits.idle_timeout))?;
    Ok((stream, from))
}

struct Connection {
    task: AbortHandle,
    last_active: Rc<Cell<Instant>>,
}

/// Accepts the connections of one listener, and starts a task for each.
async fn accept<S>(
    mut next: impl AsyncFnMut() -> io::Result<(S, Transport, ListenerLimit)>,
    certificate: impl Fn() -> Option<Certificate>,
    context: &Rc<Context>,
    limits: Limits,
) -> io::Result<Infallible>
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
{
    let mut tasks = JoinSet::new();
    let subscribers = Arc::new(Semaphore::new(MAX_SUBSCRIBERS));
    let mut connections: Vec<Connection> = Vec::with_capacity(limits.connections);
    // A spare file descriptor. It is closed when `accept` fails, so that an operator can still get
    // the status when the process has run out of descriptors.
    let mut spare_descriptor = UnixDatagram::unbound().ok();
    let mut pause = context.daemon.pause();
    loop {
        let is_paused = *pause.borrow_and_update();
        let accepted = tokio::select! {
            Ok(()) = pause.changed() => continue,
            accepted = next(), if !is_paused => accepted,
            Some(ended) = tasks.join_next() => {
                if ended.is_err_and(|error| error.is_panic()) {
                    tracing::error!("an admin request failed because of a bug in chinthe");
                }
                spare_descriptor = spare_descriptor.or_else(|| UnixDatagram::unbound().ok());
                continue;
            }
            else => return pending().await,
        };
        let (stream, transport, limit) = match accepted {
            Ok(accepted) => accepted,
            Err(_) if spare_descriptor.take().is_some() => continue,
            Err(error) => {
                tracing::debug!(%error, "cannot accept an admin connection");
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        connections.retain(|connection| !connection.task.is_finished());
        if connections.len() >= limits.connections {
            let idlest = connections
                .iter()
                .enumerate()
                .min_by_key(|(_, connection)| connection.last_active.get());
            if let Some((index, _)) = idlest {
                connections.swap_remove(index).task.abort();
            }
        }
        let last_active = Rc::new(Cell::new(Instant::now()));
        let certificate = certificate();
        let context = Rc::clone(context);
        let transport = match transport {
            Transport::Tcp(from) if certificate.is_some() => Transport::Tls(from),
            other => other,
        };
        let client = Client {
            transport,
            limit,
            subscribers: Arc::clone(&subscribers),
            last_active: Rc::clone(&last_active),
            idle_timeout: limits.idle_timeout,
        };
        let task = tasks.spawn_local(async move {
            let Some(certificate) = certificate else {
                return serve_connection(stream, client, context).await;
            };
            match timeout(limits.idle_timeout, certificate.accept(stream)).await {
                Ok(Ok(stream)) => serve_connection(Box::new(stream), client, context).await,
                Ok(Err(error)) => {
                    tracing::debug!(%error, "the TLS handshake of an admin connection failed");
                }
                Err(_idle) => {}
            }
        });
        connections.push(Connection { task, last_active });
    }
}

/// Answers the requests of one connection until it ends or is idle for too long.
async fn serve_connection<S>(stream: S, client: Client, context: Rc<Context>)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let last_active = Rc::clone(&client.last_active);
    let idle_timeout = client.idle_timeout;
    let service = service_fn(|request| {
        last_active.set(Instant::now());
        let context = Rc::clone(&context);
        let client = client.clone();
        async move { Ok::<_, Infallible>(routes::answer(request, &client, &context).await) }
    });
    let connection = http1::Builder::new()
        .max_buf_size(MAX_HEAD)
        .max_headers(MAX_HEADERS)
        // Hyper's own timeout isn't needed: the idle timeout below covers a slow request head.
        .header_read_timeout(None)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);
    loop {
        tokio::select! {
            ended = &mut connection => {
                if let Err(error) = ended {
                    tracing::debug!(%error, "an admin connection ended early");
                }
                return;
            }
            () = sleep_until(last_active.get() + idle_timeout) => {
                // The client may have been active during the sleep, which moves the deadline.
                if last_active.get().elapsed() >= idle_timeout {
                    return;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
