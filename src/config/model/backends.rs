//! `[[service.backend]]`: a server of a service.

use std::sync::Arc;
use std::time::Duration;

use chinthe_model::{BackendAddress, BackendId, BackendSettings, ProxyHeader};

use super::endpoint::Endpoint;
use super::health_check::{HealthCheck, HealthCheckKind};
use super::words::{Family, Transport};

/// `[[service.backend]]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backend {
    /// The hash of the service's name and the backend's.
    pub id: BackendId,
    /// The name, unique within the service.
    pub name: String,
    /// Host and port.
    pub address: Endpoint,
    /// Which addresses of a name are used.
    pub family: Family,
    /// The share of new connections, 0 to 256; 0 for none.
    pub weight: u16,
    /// Whether the backend is used only while no other backend is usable.
    pub backup: bool,
    /// Open connections from all nodes together; `None` for no limit.
    pub max_connections: Option<usize>,
    /// The header that tells the backend the client's address.
    pub proxy_header: Option<ProxyHeader>,
    /// The backend's health check. Most backends share that of their service.
    pub check: Arc<HealthCheck>,
}

impl Backend {
    /// What the core needs. `transport` is that of the backend's service.
    pub fn settings(&self, transport: Transport) -> BackendSettings {
        let check = &self.check;
        let checked_transport = match check.kind {
            HealthCheckKind::Connect | HealthCheckKind::Talk { .. } => Some(Transport::Tcp),
            HealthCheckKind::Udp(_) => Some(Transport::Udp),
            HealthCheckKind::None | HealthCheckKind::Exec(_) => None,
        };
        BackendSettings {
            id: self.id,
            name: self.name.clone(),
            address: match &self.address {
                Endpoint::Address(address) => BackendAddress::Fixed(*address),
                name @ (Endpoint::Name(..) | Endpoint::Service(_)) => {
                    BackendAddress::Name(self.family.qualify(name))
                }
            },
            check_interval: check
                .interval
                .max(check.interval_down)
                .max(check.interval_fast)
                + check.connect_timeout.unwrap_or_default()
                + check.timeout,
            verdict_time: if check.kind == HealthCheckKind::None {
                Duration::ZERO
            } else {
                let pause = check.interval.max(check.interval_fast);
                (pause + check.connect_timeout.unwrap_or(check.timeout)) * check.fall
            },
            rise: check.rise,
            fall: check.fall,
            slow_start: check.slow_start,
            has_agent: check.agent.is_some() || check.drain_status.is_some(),
            has_no_check: check.kind == HealthCheckKind::None,
            has_indirect_check: checked_transport != Some(transport)
                || check.port.is_some()
                || check.address.is_some(),
            weight: self.weight,
            is_backup: self.backup,
            max_connections: self.max_connections,
            proxy_header: self.proxy_header,
        }
    }
}
