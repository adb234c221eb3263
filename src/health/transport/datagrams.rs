//! Health checks by UDP.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::failure::{of_io_error, without_sent_arguments, wrong_answer};
use chinthe_config::{Expect, Expected, Step};
use chinthe_model::CheckFailure;
use chinthe_wire::{any_address, path_check};

/// The longest part of an answer that is compared, in bytes.
const LONGEST_ANSWER: usize = 4096;

/// A host reports a closed port within one round trip.
const REFUSAL_TIME: Duration = Duration::from_millis(200);

/// Sends a datagram for each `send`, or an empty one, and compares the answers. `limit` is the
/// check's timeout.
pub(crate) async fn exchange(
    address: SocketAddr,
    steps: &[Step],
    limit: Duration,
) -> Result<(), CheckFailure> {
    let socket = connect(address).await?;
    // A UDP server sends nothing before a first datagram, and only a datagram shows a closed port.
    if !matches!(steps.first(), Some(Step::Send(_))) {
        socket.send(&[]).await.map_err(of_io_error)?;
    }
    let mut answer = None;
    for step in steps {
        match step {
            Step::Send(bytes) => {
                socket.send(bytes).await.map_err(of_io_error)?;
                answer = None;
            }
            Step::Expect(Expect {
                expected: Expected::Bytes(pattern),
                is_negated,
                min_bytes,
            }) => {
                let bytes = match answer {
                    Some(bytes) => bytes,
                    None => receive(&socket).await.map_err(of_io_error)?,
                };
                if pattern.is_match(&bytes) == *is_negated
                    || min_bytes.is_some_and(|least| bytes.len() < least)
                {
                    return Err(without_sent_arguments(wrong_answer(&bytes), steps));
                }
                answer = Some(bytes);
            }
            // The configuration has no other steps for datagrams.
            Step::Expect(_) | Step::Connect { .. } => {}
        }
    }
    // No answer is expected. Silence counts as success, but a refusal by ICMP needs time to arrive.
    if answer.is_none()
        && let Ok(Err(error)) = timeout(REFUSAL_TIME.min(limit / 2), receive(&socket)).await
    {
        return Err(of_io_error(error));
    }
    Ok(())
}

/// Sends an empty datagram. Returns whether an answer arrives within `time`. Fails if the host
/// refuses the datagram.
pub(crate) async fn probe(address: SocketAddr, time: Duration) -> Result<bool, CheckFailure> {
    let socket = connect(address).await?;
    socket.send(&[]).await.map_err(of_io_error)?;
    timeout(time, receive(&socket))
        .await
        .map_or(Ok(false), |answer| {
            answer.map(|_| true).map_err(of_io_error)
        })
}

/// Sends the datagram of a path check, and waits for the reply of the proxy.
pub(crate) async fn check_path(socket: UdpSocket, address: SocketAddr) -> Result<(), CheckFailure> {
    socket.connect(address).await.map_err(of_io_error)?;
    socket
        .send(path_check::QUESTION)
        .await
        .map_err(of_io_error)?;
    receive(&socket).await.map(drop).map_err(of_io_error)
}

async fn connect(address: SocketAddr) -> Result<UdpSocket, CheckFailure> {
    let socket = UdpSocket::bind((any_address(address.ip()), 0))
        .await
        .map_err(of_io_error)?;
    socket.connect(address).await.map_err(of_io_error)?;
    Ok(socket)
}

async fn receive(socket: &UdpSocket) -> io::Result<Vec<u8>> {
    socket.ready(Interest::READABLE | Interest::ERROR).await?;
    if let Some(error) = socket.take_error()? {
        return Err(error);
    }
    let mut answer = Vec::with_capacity(LONGEST_ANSWER);
    socket.recv_buf(&mut answer).await?;
    Ok(answer)
}
