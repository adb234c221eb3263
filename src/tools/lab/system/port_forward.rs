//! Forwards ports of the host to the VIP and to the status page, and ends the lab on a signal.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::background;

/// The largest number of forwarded connections; further ones wait.
const MOST_CONNECTIONS: usize = 256;
/// The time limit for a connect to the VIP: longer than any takeover.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts a thread that forwards connections from `listener` to `target`, and calls `end` on
/// `SIGTERM`, `SIGINT` or `SIGHUP`.
///
/// The listener was opened in the host's network namespace and stays there.
pub(crate) fn start(
    listener: Option<TcpListener>,
    target: SocketAddr,
    end: impl FnOnce() + Send + 'static,
) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    // Before the thread starts, so that no signal is lost.
    let mut requests = {
        let _context = runtime.enter();
        [
            SignalKind::terminate(),
            SignalKind::interrupt(),
            SignalKind::hangup(),
        ]
        .map(signal)
    };
    let worker = move || {
        runtime.block_on(async {
            if let Some(listener) = listener {
                tokio::spawn(forward(listener, move || TcpStream::connect(target)));
            }
            let waits = requests
                .iter_mut()
                .flatten()
                .map(|request| Box::pin(request.recv()));
            futures_util::future::select_all(waits).await;
            end();
        });
    };
    thread::Builder::new()
        .name("lab-forward".into())
        .spawn(worker)?;
    Ok(())
}

/// Starts a thread that forwards each connection from `listener` to the first one of the admin
/// sockets that accepts it.
pub(crate) fn start_page(
    listener: TcpListener,
    sockets: impl Fn() -> Vec<PathBuf> + Send + 'static,
) -> io::Result<()> {
    background::spawn(
        "lab-page",
        forward(listener, move || connect_to_first(sockets())),
    )
    .map(drop)
}

async fn connect_to_first(sockets: Vec<PathBuf>) -> io::Result<UnixStream> {
    for socket in sockets {
        if let Ok(stream) = UnixStream::connect(socket).await {
            return Ok(stream);
        }
    }
    Err(io::ErrorKind::ConnectionRefused.into())
}

async fn forward<S, F>(listener: TcpListener, connect: impl Fn() -> F)
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
    F: Future<Output = io::Result<S>> + Send + 'static,
{
    let listener = listener
        .set_nonblocking(true)
        .and_then(|()| tokio::net::TcpListener::from_std(listener));
    let listener = match listener {
        Ok(listener) => listener,
        Err(e) => return eprintln!("error: can't forward connections into the lab: {e}"),
    };
    let permits = Arc::new(Semaphore::new(MOST_CONNECTIONS));
    loop {
        let permit = Arc::clone(&permits)
            .acquire_owned()
            .await
            .expect("the semaphore is never closed");
        match listener.accept().await {
            Ok((mut near, _)) => {
                let connecting = connect();
                tokio::spawn(async move {
                    if let Ok(Ok(mut far)) = timeout(CONNECT_TIMEOUT, connecting).await {
                        // An error on one side closes both.
                        let _ = tokio::io::copy_bidirectional(&mut near, &mut far).await;
                    }
                    drop(permit);
                });
            }
            // Out of file descriptors, or the client is gone: try again when a connection may have
            // ended.
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}
