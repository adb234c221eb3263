//! One port of a backend or of a local program, which can hang, fail or be full.
//!
//! The server replies with its machine's name: to an HTTP request, and to each [`PING`] of a
//! connection that stays open. It replies to each UDP datagram, too.

use std::io;
use std::net::{Ipv4Addr, Shutdown, SocketAddr};
use std::thread::{self, JoinHandle};

use chinthe_lab::Machine;
use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{mpsc, watch};

use super::plan::FIRST_HOLDER;

pub(super) const PING: &[u8] = b"?";

/// The path that the HTTP check of a backend requests.
pub(super) const HEALTH_PATH: &str = "/health";

const BACKLOG: i32 = 1024;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Serves,
    Hangs,
    /// Each HTTP request gets the status 503.
    Fails,
    /// Only the requests for [`HEALTH_PATH`] get the status 503.
    FailsCheck,
    /// The server accepts nothing, and its queue is full. Its open connections continue.
    Full,
    /// The port is closed for good. The open connections continue.
    Closed,
}

pub(super) struct Server {
    orders: mpsc::UnboundedSender<State>,
    thread: JoinHandle<io::Result<()>>,
}

impl Server {
    /// Listens at an address that the machine need not have. `[::]` includes IPv4.
    pub(super) fn start(machine: &Machine, address: SocketAddr) -> io::Result<Self> {
        let name = machine.name().to_owned();
        machine.namespace().within(|| {
            let bind = |kind: Type| {
                let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
                socket.set_reuse_address(true)?;
                // This option applies to both IP versions.
                socket.set_freebind_v4(true)?;
                socket.bind(&address.into()).map(|()| socket)
            };
            let socket = bind(Type::STREAM)?;
            let datagrams = bind(Type::DGRAM)?;
            socket.listen(BACKLOG)?;
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_io()
                .build()?;
            let (orders, receiver) = mpsc::unbounded_channel();
            let thread =
                thread::spawn(move || runtime.block_on(accept(socket, datagrams, name, receiver)));
            Ok(Self { orders, thread })
        })
    }

    pub(super) fn set(&self, state: State) {
        self.orders.send(state).expect("the server runs");
    }

    /// Closes the port and all connections.
    pub(super) fn stop(self) -> io::Result<()> {
        drop(self.orders);
        self.thread.join().expect("the server doesn't panic")
    }
}

async fn accept(
    socket: Socket,
    datagrams: Socket,
    name: String,
    mut orders: mpsc::UnboundedReceiver<State>,
) -> io::Result<()> {
    let listener = TcpListener::from_std(socket.try_clone()?.into())?;
    let port = listener.local_addr()?.port();
    let state = watch::Sender::new(State::Serves);
    let datagrams = UdpSocket::from_std(datagrams.into())?;
    let udp_server = tokio::spawn(reply_to_datagrams(
        datagrams,
        name.clone(),
        state.subscribe(),
    ));
    loop {
        let accepts = !matches!(*state.borrow(), State::Full | State::Closed);
        tokio::select! {
            Ok((stream, _)) = listener.accept(), if accepts => {
                tokio::spawn(reply(stream, name.clone(), state.subscribe()));
            }
            order = orders.recv() => {
                let Some(order) = order else { return Ok(()) };
                state.send_replace(order);
                if order == State::Full {
                    socket.listen(1)?;
                    // Linux queues one connection more than the backlog.
                    for _ in 0..2 {
                        tokio::spawn(TcpStream::connect((Ipv4Addr::LOCALHOST, port)));
                    }
                } else if order == State::Closed {
                    udp_server.abort();
                    socket.shutdown(Shutdown::Read)?;
                } else {
                    socket.listen(BACKLOG)?;
                }
            }
        }
    }
}

async fn reply_to_datagrams(socket: UdpSocket, name: String, state: watch::Receiver<State>) {
    while let Ok((_, client)) = socket.recv_from(&mut [0; 64]).await {
        if *state.borrow() != State::Hangs {
            // The client may be off.
            let _ = socket.send_to(name.as_bytes(), client).await;
        }
    }
}

async fn reply(
    mut stream: TcpStream,
    name: String,
    state: watch::Receiver<State>,
) -> io::Result<()> {
    let mut request = [0; 1024];
    while stream.read(&mut request).await? > 0 {
        if *state.borrow() == State::Hangs {
            continue;
        }
        if request.starts_with(PING) {
            stream.write_all(name.as_bytes()).await?;
            continue;
        }
        let is_replica = request.starts_with(b"GET /primary") && name != FIRST_HOLDER;
        let is_unavailable = match *state.borrow() {
            State::Fails => true,
            State::FailsCheck => request.starts_with(format!("GET {HEALTH_PATH}").as_bytes()),
            _ => is_replica,
        };
        let status = if is_unavailable {
            "503 Service Unavailable"
        } else {
            "200 OK"
        };
        let response = format!("HTTP/1.1 {status}\r\nConnection: close\r\n\r\n{name}\n");
        return stream.write_all(response.as_bytes()).await;
    }
    Ok(())
}
