//! `[[service.backend]]`: a server of a service, or a group of them.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chinthe_model::{BackendAddress, BackendId, BackendSettings, ProxyHeader, Registration};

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
    /// Where its addresses come from.
    pub address: AddressSource,
    /// Which addresses of a name are used.
    pub family: Family,
    /// The share of new connections, 0 to 256; 0 for none.
    pub weight: u16,
    /// Whether each address has the `weight`, instead of a part of it.
    pub weight_per_address: bool,
    /// Whether the backend is used only while no other backend is usable.
    pub backup: bool,
    /// Open connections from all nodes together; `None` for no limit.
    pub max_connections: Option<usize>,
    /// The header that tells the backend the client's address.
    pub proxy_header: Option<ProxyHeader>,
    /// The backend's health check. Most backends share that of their service.
    pub check: Arc<HealthCheck>,
}

/// Where the addresses of a backend come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddressSource {
    /// `address`: an IP address, or a name in DNS.
    Host(Endpoint),
    /// `addresses`
    List(Arc<[SocketAddr]>),
    /// `register`
    Registered(Arc<Registration>),
}

impl AddressSource {
    /// The IP address in `address`. `None` for a backend that can have several.
    pub fn known(&self) -> Option<SocketAddr> {
        match self {
            Self::Host(host) => host.known(),
            Self::List(_) | Self::Registered(_) => None,
        }
    }

    /// The IP addresses that the file has.
    pub fn written(&self) -> &[SocketAddr] {
        match self {
            Self::Host(Endpoint::Address(address)) => std::slice::from_ref(address),
            Self::List(addresses) => addresses,
            Self::Host(_) | Self::Registered(_) => &[],
        }
    }

    /// The name or the IP address in `address`, without the port.
    pub fn host(&self) -> Option<String> {
        match self {
            Self::Host(host) => Some(host.host()),
            Self::List(_) | Self::Registered(_) => None,
        }
    }

    /// Whether DNS has the addresses.
    pub fn is_name(&self) -> bool {
        matches!(self, Self::Host(host) if host.known().is_none())
    }
}

impl From<Endpoint> for AddressSource {
    fn from(host: Endpoint) -> Self {
        Self::Host(host)
    }
}

/// A short text, also for a long list.
impl fmt::Display for AddressSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fn first_of(list: &[impl fmt::Display]) -> String {
            match list {
                [] => String::new(),
                [only] => only.to_string(),
                [first, others @ ..] => format!("{first} and {} more", others.len()),
            }
        }
        match self {
            Self::Host(host) => host.fmt(f),
            Self::List(addresses) => f.write_str(&first_of(addresses)),
            Self::Registered(rules) => write!(f, "from {}", first_of(&rules.from)),
        }
    }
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
                AddressSource::Host(Endpoint::Address(address)) => BackendAddress::Fixed(*address),
                AddressSource::Host(name) => BackendAddress::Name(self.family.qualify(name)),
                AddressSource::List(addresses) => BackendAddress::List(Arc::clone(addresses)),
                AddressSource::Registered(rules) => BackendAddress::Registered(Arc::clone(rules)),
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
            tests_role: check.tests_role,
            has_indirect_check: checked_transport != Some(transport)
                || check.port.is_some()
                || check.address.is_some(),
            weight: self.weight,
            weight_per_address: self.weight_per_address,
            is_backup: self.backup,
            max_connections: self.max_connections,
            proxy_header: self.proxy_header,
        }
    }
}
