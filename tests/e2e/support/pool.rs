//! Numbered servers that come and go, and a steady client of their service.

use std::error::Error;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use chinthe_lab::Machine;
use socket2::SockRef;

use super::cluster::VIP;
use super::echo::{ask_within, listen_on};

const TIMEOUT: Duration = Duration::from_secs(5);

/// Answers each byte with its number. When it is dropped it takes no new clients.
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    listener: TcpListener,
}

impl Server {
    pub(crate) fn start(machine: &Machine, port: u16, number: u8) -> io::Result<Self> {
        let address = SocketAddr::from((machine.address(), port));
        let listener = listen_on(machine, address)?;
        let accepting = listener.try_clone()?;
        thread::spawn(move || {
            while let Ok((mut stream, _)) = accepting.accept() {
                thread::spawn(move || {
                    while stream.read_exact(&mut [0]).is_ok() && stream.write_all(&[number]).is_ok()
                    {
                    }
                });
            }
        });
        Ok(Self { address, listener })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = SockRef::from(&self.listener).shutdown(Shutdown::Both);
    }
}

/// Connects to the VIP. Returns the connection, and the number of its server.
pub(crate) fn connect(port: u16) -> io::Result<(TcpStream, u8)> {
    let stream = TcpStream::connect_timeout(&(VIP, port).into(), TIMEOUT)?;
    let number = ask_within(&stream, TIMEOUT)?;
    Ok((stream, number))
}

/// How many of `count` new clients get the server with this `number`.
pub(crate) fn share_of(port: u16, number: u8, count: usize) -> io::Result<usize> {
    (0..count).try_fold(
        0,
        |sum, _| Ok(sum + usize::from(connect(port)?.1 == number)),
    )
}

/// When a client began, and the number of its server.
pub(crate) type Visit = (Instant, io::Result<u8>);

/// Makes a new connection every 10 ms.
pub(crate) struct SteadyClient(mpsc::Sender<()>, JoinHandle<Vec<Visit>>);

impl SteadyClient {
    pub(crate) fn start(port: u16) -> Self {
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            let mut visits = Vec::new();
            while stopped.recv_timeout(Duration::from_millis(10)) == Err(RecvTimeoutError::Timeout)
            {
                visits.push((Instant::now(), connect(port).map(|(_, number)| number)));
            }
            visits
        });
        Self(stop, thread)
    }

    pub(crate) fn finish(self) -> Result<Vec<Visit>, Box<dyn Error>> {
        drop(self.0);
        Ok(self.1.join().map_err(|_| "the client has panicked")?)
    }
}
