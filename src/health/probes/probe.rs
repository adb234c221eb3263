//! One run of a health check over the network, for a backend or for a `[[check]]`.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::time::Instant;

use super::protocols;
use super::steps::{Outcome, Passed};
use crate::transport::connection::{self, Session};
use crate::transport::stream::until;
use crate::transport::{datagrams, http};
use chinthe_config::{HealthCheck, HealthCheckKind, HttpCheck, Protocol};
use chinthe_model::CheckFailure;

/// A check, and the server that it asks.
pub(crate) struct Probe<'c> {
    pub(crate) check: &'c HealthCheck,
    /// The server's address, unless the check has its own address or port.
    pub(crate) address: SocketAddr,
    /// The server's name, or its IP address.
    pub(crate) host: &'c str,
    pub(crate) timeout: Duration,
    /// The check's `drain_status`, unless the backend is down.
    pub(crate) drain_status: Option<u16>,
}

/// Whether this node has no source address for packets to `address`, for example because IPv6 is
/// switched off.
fn lacks_source(address: SocketAddr) -> bool {
    let socket = std::net::UdpSocket::bind((chinthe_wire::any_address(address.ip()), 0));
    socket.is_ok_and(|socket| socket.connect(address).is_err())
}

impl Probe<'_> {
    /// Commands are not run here: they pass.
    pub(crate) async fn run(&self) -> Outcome {
        let ip: IpAddr = self.check.address.unwrap_or(self.address.ip());
        let address = SocketAddr::new(ip, self.check.port.unwrap_or(self.address.port()));
        // `EADDRNOTAVAIL` means that clients have used up the source ports, or that this node has
        // no source address. Only the second is a reason to mark the backend as down.
        match self.ask(address).await {
            Err(CheckFailure::Resources) if lacks_source(address) => Err(CheckFailure::Unreachable),
            outcome => outcome,
        }
    }

    async fn ask(&self, address: SocketAddr) -> Outcome {
        let started_at = Instant::now();
        match &self.check.kind {
            HealthCheckKind::Connect => {
                let limit = self.check.connect_timeout.unwrap_or(self.timeout);
                until(started_at + limit, connection::handshake(address)).await?;
            }
            HealthCheckKind::Udp(steps) => {
                until(
                    started_at + self.timeout,
                    datagrams::exchange(address, steps, self.timeout),
                )
                .await?;
            }
            HealthCheckKind::Talk { tls, protocol } => {
                // In a box, because it is several times as large as the other checks.
                return Box::pin(self.talk(address, *tls, protocol, started_at)).await;
            }
            HealthCheckKind::Exec(_) | HealthCheckKind::None => {}
        }
        Ok(Passed::Up)
    }

    async fn talk(
        &self,
        address: SocketAddr,
        tls: bool,
        protocol: &Protocol,
        started_at: Instant,
    ) -> Outcome {
        let host = match protocol {
            Protocol::Http(HttpCheck {
                host: Some(host), ..
            }) => host.clone(),
            _ => http::host(self.host, address.port(), tls),
        };
        let session = Session {
            check: self.check,
            address: address.ip(),
            host: &host,
            drain_status: self.drain_status,
            started_at,
            timeout: self.timeout,
        };
        let asks_for_tls = matches!(protocol, Protocol::Mysql { .. } | Protocol::Postgres { .. });
        let mut conversation = session.open(address.port(), tls && !asks_for_tls).await?;
        let outcome = protocols::run(protocol, tls, &session, &mut conversation).await;
        conversation.close();
        outcome
    }
}
