//! The servers behind one proxy. Each answers a byte with its host's number, the IP version, and
//! what the PROXY header had.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};

use super::ledger::{Ledger, REPLY_BYTES};
use super::plan::{AFFECTED, Host, Plan};
use crate::support::servers::DROP_ALL;

/// The state of the ports that the event affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Serving,
    /// The ports refuse, and their connections have ended.
    Closed,
    /// The ports drop each SYN, and their connections get no reply.
    Silent,
}

/// The request after which a server passes its end of the connection to [`Shared::hand_over`].
pub(super) const HAND_OVER: u8 = b'T';

/// What all servers of one proxy share.
#[derive(Clone)]
pub(super) struct Shared {
    pub(super) ledger: Ledger,
    pub(super) hand_over: mpsc::UnboundedSender<TcpStream>,
}

/// Two IPv4 addresses and an IPv6 address.
pub(super) fn addresses(host: Host) -> [IpAddr; 3] {
    let ipv6 = Ipv6Addr::new(0xfd99, 0, 0, 0, 0, 0, 0, host.into());
    [
        [127, 0, 1, host].into(),
        [127, 0, 2, host].into(),
        ipv6.into(),
    ]
}

/// The DNS name of all [`addresses`] of a host.
pub(super) fn name(host: Host) -> String {
    format!("host{host}.test")
}

/// The port that only the health check of the server with this `id` uses.
pub(super) fn check_port(id: u8) -> u16 {
    9000 + u16::from(id)
}

/// The hosts of all servers, before and after the event.
pub(super) fn hosts(plan: &Plan) -> BTreeSet<Host> {
    let servers = plan.servers.iter().map(|server| server.host);
    servers.chain([plan.changed_host()]).collect()
}

/// Starts all servers as tasks. Those that the event affects follow `affected`.
pub(super) async fn start(
    plan: Plan,
    affected: watch::Receiver<State>,
    shared: Shared,
) -> io::Result<()> {
    let mut ports = BTreeSet::new();
    for server in plan.servers.iter().chain(&plan.servers_after()) {
        if !server.lacks_role {
            ports.insert((server.host, check_port(server.id)));
        }
        ports.extend(plan.ports().iter().map(|port| (server.host, *port)));
    }
    let (_, intact) = watch::channel(State::Serving);
    for (host, port) in ports {
        let is_affected = if plan.event.is_only_for_check() {
            port == check_port(AFFECTED)
        } else {
            host == AFFECTED
        };
        let state = if is_affected { &affected } else { &intact };
        for ip in addresses(host) {
            let address = SocketAddr::new(ip, port);
            let listener = TcpListener::bind(address).await?;
            let port = serve_port(listener, host, state.clone(), shared.clone());
            tokio::spawn(async move {
                if let Err(error) = port.await {
                    // Both proxies would fail alike, and the test would pass.
                    eprintln!("error: the server at {address}: {error}");
                    std::process::exit(1);
                }
            });
        }
    }
    Ok(())
}

async fn serve_port(
    mut listener: TcpListener,
    host: Host,
    mut state: watch::Receiver<State>,
    shared: Shared,
) -> io::Result<()> {
    let address = listener.local_addr()?;
    let reply = [host, if address.is_ipv4() { 4 } else { 6 }, 0, 0];
    loop {
        let current = *state.borrow_and_update();
        match current {
            State::Serving => tokio::select! {
                () = wait_for(&mut state, |state| state != State::Serving) => {}
                accepted = listener.accept() => {
                    tokio::spawn(serve_connection(accepted?.0, reply, state.clone(), shared.clone()));
                }
            },
            State::Closed => {
                drop(listener);
                wait_for(&mut state, |state| state != State::Closed).await;
                listener = TcpListener::bind(address).await?;
            }
            State::Silent => {
                SockRef::from(&listener).attach_filter(&DROP_ALL)?;
                wait_for(&mut state, |state| state != State::Silent).await;
                SockRef::from(&listener).detach_filter()?;
            }
        }
    }
}

async fn serve_connection(
    mut stream: TcpStream,
    mut reply: [u8; REPLY_BYTES],
    mut state: watch::Receiver<State>,
    shared: Shared,
) -> io::Result<()> {
    loop {
        let request = tokio::select! {
            () = wait_for(&mut state, |state| state == State::Closed) => return Ok(()),
            request = stream.read_u8() => request,
        };
        // A silent server doesn't answer the end of the stream either.
        wait_for(&mut state, |state| state != State::Silent).await;
        match request? {
            b'P' => [reply[2], reply[3]] = [1, read_text_header(&mut stream).await?],
            b'\r' => [reply[2], reply[3]] = [2, read_binary_header(&mut stream).await?],
            HAND_OVER => {
                shared.ledger.totals().upload.received += 1;
                return shared.hand_over.send(stream).map_err(io::Error::other);
            }
            _ => {
                shared.ledger.totals().upload.received += 1;
                shared.ledger.totals().download.sent += REPLY_BYTES;
                stream.write_all(&reply).await?;
            }
        }
    }
}

/// Reads a PROXY header of version 1 from its second byte on. Returns the last byte of its IPv4 source, or 0.
async fn read_text_header(stream: &mut TcpStream) -> io::Result<u8> {
    let mut line = String::new();
    while !line.ends_with("\r\n") {
        line.push(stream.read_u8().await?.into());
    }
    let source = line
        .split(' ')
        .nth(2)
        .and_then(|word| word.parse::<Ipv4Addr>().ok());
    Ok(source.map_or(0, |source| source.octets()[3]))
}

/// Like [`read_text_header`], for version 2.
async fn read_binary_header(stream: &mut TcpStream) -> io::Result<u8> {
    // The rest of the signature, the command and the family.
    stream.read_exact(&mut [0; 13]).await?;
    let mut addresses = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut addresses).await?;
    Ok(addresses.get(3).copied().unwrap_or(0))
}

/// Waits for a state, and forever if the state can't change any more.
async fn wait_for(state: &mut watch::Receiver<State>, is_wanted: fn(State) -> bool) {
    let is_final = state.wait_for(|state| is_wanted(*state)).await.is_err();
    if is_final {
        std::future::pending::<()>().await;
    }
}
