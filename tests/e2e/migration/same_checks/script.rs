//! A server that follows a script for each client, and records what it receives.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use chinthe_lab::Machine;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};
use socket2::SockRef;

use crate::support::echo::listen_on;

/// What the server does next on a connection. After the last act it reads until the client closes
/// the connection.
#[derive(Debug, Clone, Copy)]
pub(super) enum Act {
    /// Waits for some bytes.
    Read,
    Send(&'static [u8]),
    /// Sends the bytes so many times.
    Repeat(usize, &'static [u8]),
    /// Waits for 100 ms, so that the next bytes arrive on their own.
    Pause,
    /// Ends its side of the TCP connection, without a `close_notify` of TLS.
    Close,
    Reset,
    /// A handshake of TLS. The record has the name of the server, the protocol, and whether the
    /// client has a certificate.
    Tls,
}

/// The acts of one connection after the other. Further connections get no answer and no record, so
/// the verdict stays.
pub(super) type Script = &'static [&'static [Act]];

pub(super) struct Server {
    script: Script,
    tls: Arc<ServerConfig>,
    /// For each client, the record of each connection; `None` while it is open.
    records: Mutex<BTreeMap<IpAddr, Vec<Option<String>>>>,
}

/// The settings of TLS with the key and the certificate in one file. The certificate is also the
/// authority for clients.
#[expect(deprecated, reason = "the tests need no post-quantum algorithms")]
pub(super) fn tls_config(file: &Path) -> Result<Arc<ServerConfig>, Box<dyn Error>> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let certificate = CertificateDer::from_pem_file(file)?;
    let mut roots = RootCertStore::empty();
    roots.add(certificate.clone())?;
    let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider))
        .allow_unauthenticated();
    let builder =
        ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let mut config = builder
        .with_client_cert_verifier(clients.build()?)
        .with_single_cert(vec![certificate], PrivateKeyDer::from_pem_file(file)?)?;
    config.alpn_protocols = vec![b"http/1.1".to_vec(), b"other".to_vec()];
    Ok(Arc::new(config))
}

impl Server {
    /// Listens on TCP at each place, and on UDP at the first one.
    pub(super) fn start(
        script: Script,
        tls: &Arc<ServerConfig>,
        places: [(&Machine, u16); 3],
    ) -> io::Result<Arc<Self>> {
        let server = Arc::new(Self {
            script,
            tls: Arc::clone(tls),
            records: Mutex::default(),
        });
        for (machine, port) in places {
            let listener = listen_on(machine, (Ipv4Addr::UNSPECIFIED, port))?;
            let server = Arc::clone(&server);
            thread::spawn(move || {
                while let Ok((stream, client)) = listener.accept() {
                    let (server, number) = (Arc::clone(&server), server.begin(client.ip()));
                    thread::spawn(move || {
                        let record = server.talk(&stream, client, number);
                        server.finish(client.ip(), number, record);
                    });
                }
            });
        }
        let (machine, port) = places[0];
        let socket = machine
            .namespace()
            .within(move || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)))?;
        let own = Arc::clone(&server);
        thread::spawn(move || {
            let mut datagram = [0; 1024];
            while let Ok((length, client)) = socket.recv_from(&mut datagram) {
                let number = own.begin(client.ip());
                if let Some([Act::Send(answer)]) = own.script.get(number) {
                    let _ = socket.send_to(answer, client);
                }
                own.finish(
                    client.ip(),
                    number,
                    datagram[..length].escape_ascii().to_string(),
                );
            }
        });
        Ok(server)
    }

    /// What a client has sent on each connection of the script. `None` until all of them have
    /// ended.
    pub(super) fn records(&self, client: &Machine) -> Option<Vec<String>> {
        let all = self
            .lock()
            .get(&client.address().into())
            .cloned()
            .unwrap_or_default();
        all.get(..self.script.len())?.iter().cloned().collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<IpAddr, Vec<Option<String>>>> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of the client's new connection.
    fn begin(&self, client: IpAddr) -> usize {
        let mut all = self.lock();
        let records = all.entry(client).or_default();
        records.push(None);
        records.len() - 1
    }

    fn finish(&self, client: IpAddr, number: usize, record: String) {
        self.lock().entry(client).or_default()[number] = Some(record);
    }

    fn talk(&self, socket: &TcpStream, client: SocketAddr, number: usize) -> String {
        let mut handshake = String::new();
        let mut received = Vec::new();
        // The client can end the connection at any time, also with a reset.
        let _ = self.act(
            socket,
            self.script.get(number).copied().unwrap_or_default(),
            &mut handshake,
            &mut received,
        );
        // The random bytes of a hello of SSL 3.0.
        if received.starts_with(&[22, 3, 0]) && received.len() > 43 {
            received[11..43].fill(0);
        }
        let text = received.escape_ascii().to_string();
        let Ok(own) = socket.local_addr() else {
            return text;
        };
        let text = text.replace(
            &format!("{} {} {} ", client.ip(), own.ip(), client.port()),
            "CLIENT SERVER PORT ",
        );
        format!("{own} {handshake}{text}")
    }

    fn act(
        &self,
        socket: &TcpStream,
        acts: &[Act],
        handshake: &mut String,
        received: &mut Vec<u8>,
    ) -> Result<(), Box<dyn Error>> {
        trait Stream: Read + Write {}
        impl<T: Read + Write> Stream for T {}
        socket.set_nodelay(true)?;
        let mut stream: Box<dyn Stream> = Box::new(socket);
        for act in acts {
            match act {
                Act::Read => {
                    let mut bytes = [0; 4096];
                    let length = stream.read(&mut bytes)?;
                    received.extend(&bytes[..length]);
                }
                // After a failure, the bytes of the client can still be read.
                Act::Send(bytes) => drop(stream.write_all(bytes)),
                Act::Repeat(count, bytes) => drop(stream.write_all(&bytes.repeat(*count))),
                #[expect(clippy::disallowed_methods, reason = "the server is slow on purpose")]
                Act::Pause => thread::sleep(Duration::from_millis(100)),
                Act::Close => drop(socket.shutdown(Shutdown::Write)),
                Act::Reset => return Ok(SockRef::from(socket).set_linger(Some(Duration::ZERO))?),
                Act::Tls => {
                    let mut tls =
                        StreamOwned::new(ServerConnection::new(Arc::clone(&self.tls))?, socket);
                    let outcome = tls.conn.complete_io(&mut tls.sock);
                    let name = tls.conn.server_name();
                    let protocol = tls.conn.alpn_protocol().map(String::from_utf8_lossy);
                    *handshake = format!(
                        "TLS {name:?} {protocol:?} {} ",
                        tls.conn.peer_certificates().is_some()
                    );
                    outcome?;
                    stream = Box::new(tls);
                }
            }
        }
        stream.read_to_end(received)?;
        Ok(())
    }
}
