//! Small servers on the lab's machines, and their clients. The servers' threads end with the test.

use std::io::{self, Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use std::thread;
use std::time::Duration;

use chinthe_lab::{Machine, Sessions, Survivors};

pub(crate) fn listen_on(
    machine: &Machine,
    address: impl ToSocketAddrs + Send,
) -> io::Result<TcpListener> {
    machine.namespace().within(|| TcpListener::bind(address))
}

/// Handles each connection in a thread of its own. An error only ends that connection.
pub(crate) fn serve_each(
    listener: TcpListener,
    handle: impl FnOnce(TcpStream) -> io::Result<()> + Clone + Send + 'static,
) {
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let handle = handle.clone();
            thread::spawn(move || handle(stream));
        }
    });
}

/// Returns all bytes of each connection.
pub(crate) fn serve_echo(listener: TcpListener) {
    serve_each(listener, |stream| {
        io::copy(&mut &stream, &mut &stream).map(drop)
    });
}

/// Answers each byte with the number for the connection's peer.
pub(crate) fn serve_number(
    listener: TcpListener,
    number: impl Fn(IpAddr) -> u8 + Clone + Send + 'static,
) {
    serve_each(listener, move |mut stream| {
        let reply = [number(stream.peer_addr()?.ip().to_canonical())];
        loop {
            stream.read_exact(&mut [0])?;
            stream.write_all(&reply)?;
        }
    });
}

/// Answers each datagram. `reply` gets its first 1500 bytes.
pub(crate) fn serve_udp(socket: UdpSocket, reply: impl Fn(&[u8]) -> Vec<u8> + Send + 'static) {
    thread::spawn(move || {
        let mut buffer = [0; 1500];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            let _ = socket.send_to(&reply(&buffer[..length]), from);
        }
    });
}

/// Sends a byte, and returns the byte that comes back.
pub(crate) fn ask(mut stream: &TcpStream, byte: u8) -> io::Result<u8> {
    let mut reply = [0];
    stream.write_all(&[byte])?;
    stream.read_exact(&mut reply)?;
    Ok(reply[0])
}

/// Sets the stream's read timeout, sends `?`, and returns the byte that comes back.
pub(crate) fn ask_within(stream: &TcpStream, timeout: Duration) -> io::Result<u8> {
    stream.set_read_timeout(Some(timeout))?;
    ask(stream, b'?')
}

/// Closes the connections, and checks that none has ended before.
#[track_caller]
pub(crate) fn assert_all_survive(sessions: Sessions) -> Survivors {
    let survivors = sessions.finish();
    eprintln!("{survivors:?}");
    assert_eq!(survivors.survived, survivors.all);
    survivors
}
