//! One run of a health check over the network, for a backend or for a `[[check]]`.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::connection::{self, Session};
use super::conversation::Conversation;
use super::steps::{Outcome, Passed};
use super::{HealthCheckFailure, datagrams, http, protocols};
use chinthe_config::{HealthCheck, HealthCheckKind, HttpCheck, Protocol};

/// A check, and the server that it asks.
pub(super) struct Probe<'c> {
    pub(super) check: &'c HealthCheck,
    /// The server's address, unless the check has its own address or port.
    pub(super) address: SocketAddr,
    /// The server's name, or its IP address.
    pub(super) host: &'c str,
    pub(super) timeout: Duration,
    /// The check's `drain_status`, unless the backend is down.
    pub(super) drain_status: Option<u16>,
}

impl Probe<'_> {
    /// Commands are not run here: they pass.
    pub(super) async fn run(&self) -> Outcome {
        let deadline = Instant::now() + self.timeout;
        timeout_at(deadline, self.ask(deadline)).await.unwrap_or(Err(HealthCheckFailure::Timeout))
    }

    async fn ask(&self, deadline: Instant) -> Outcome {
        let ip: IpAddr = self.check.address.unwrap_or(self.address.ip());
        let address = SocketAddr::new(ip, self.check.port.unwrap_or(self.address.port()));
        match &self.check.kind {
            HealthCheckKind::Connect => connection::handshake(address).await?,
            HealthCheckKind::Udp(steps) => datagrams::exchange(address, steps, self.timeout).await?,
            HealthCheckKind::Talk { tls, protocol } => {
                return self.talk(address, *tls, protocol, deadline).await;
            }
            HealthCheckKind::Exec(_) | HealthCheckKind::None => {}
        }
        Ok(Passed::Up)
    }

    async fn talk(&self, address: SocketAddr, tls: bool, protocol: &Protocol, deadline: Instant) -> Outcome {
        let host = match protocol {
            Protocol::Http(HttpCheck { host: Some(host), .. }) => host.clone(),
            _ => http::host(self.host, address.port(), tls),
        };
        let session = Session {
            check: self.check,
            address: address.ip(),
            host: &host,
            drain_status: self.drain_status,
        };
        let asks_for_tls = matches!(protocol, Protocol::Mysql { .. } | Protocol::Postgres { .. });
        let mut conversation =
            Conversation::new(session.open(address.port(), tls && !asks_for_tls).await?, deadline);
        let outcome = protocols::run(protocol, tls, &session, &mut conversation).await;
        conversation.close();
        outcome
    }
}
