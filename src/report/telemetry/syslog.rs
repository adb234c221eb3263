//! Records for a syslog server.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use chinthe_config::Facility;

use super::record::Record;

/// Sends records to a syslog server by UDP: one datagram per record (RFC 5426 section 3.1).
#[derive(Debug)]
pub struct Syslog {
    socket: UdpSocket,
    server: SocketAddr,
    facility: Facility,
    node: String,
}

impl Syslog {
    /// Opens the socket. `node` is the host name that the messages carry.
    pub fn new(server: SocketAddr, facility: Facility, node: &str) -> io::Result<Self> {
        let any = if server.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let socket = UdpSocket::bind(SocketAddr::new(any, 0))?;
        socket.set_nonblocking(true)?;
        Ok(Self {
            socket,
            server,
            facility,
            node: node.to_owned(),
        })
    }

    /// Sends a record. Never blocks, and drops the record if it can't be sent.
    pub fn send(&self, record: &Record) {
        let _ = self
            .socket
            .send_to(self.message(record).as_bytes(), self.server);
    }

    /// The message format of RFC 5424 section 6, without structured data.
    fn message(&self, record: &Record) -> String {
        let node = &self.node;
        let priority = self.facility.0 * 8 + INFORMATIONAL;
        format!(
            "<{priority}>1 {:.6} {node} chinthe {} - - {}",
            record.at,
            std::process::id(),
            record.summary()
        )
    }
}

/// The severity of all messages (RFC 5424 section 6.2.1).
const INFORMATIONAL: u8 = 6;

#[cfg(test)]
mod tests {
    use serde_json::Map;

    use super::*;

    #[test]
    fn a_record_reaches_the_server_in_the_format_of_rfc_5424() {
        let server = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a socket");
        let syslog = Syslog::new(
            server.local_addr().expect("an address"),
            Facility(18),
            "ha1",
        )
        .expect("a socket");
        let mut record = Record::message(
            "connection",
            Map::from_iter([("retries".to_owned(), 1.into())]),
        );
        record.at = "2026-12-23T04:05:06.5Z".parse().expect("a time");
        syslog.send(&record);
        let mut message = [0; 200];
        let length = server.recv(&mut message).expect("a datagram");
        let expected = format!(
            "<150>1 2026-12-23T04:05:06.500000Z ha1 chinthe {} - - connection retries=1",
            std::process::id()
        );
        assert_eq!(String::from_utf8_lossy(&message[..length]), expected);
    }
}
