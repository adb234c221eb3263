//! The services that the proxy serves, with their options.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::record::LoggedService;
use super::source::SourceLimits;
use chinthe_config::{Config, ConnectionLog, IpNet, NameRoutes, Service, Timeouts};
use chinthe_model::{BackendId, ServiceId};

/// The services to proxy.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Plan {
    /// In any order.
    pub services: Vec<ServicePlan>,
    /// The listeners that several services share. Each one is opened for one of its services, which
    /// also counts the clients that get none.
    pub routes: Vec<NameRoutes>,
}

/// One service of a [`Plan`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePlan {
    /// The service's id.
    pub id: ServiceId,
    /// How many connections of the service may be open at once, over all workers. `None` means no
    /// limit.
    pub max_connections: Option<usize>,
    /// How many connections a client's address may have.
    pub source_limits: SourceLimits,
    /// Clients from other networks are refused; empty for none.
    pub allow: Arc<[IpNet]>,
    /// Clients from these networks are refused, also if `allow` has them.
    pub deny: Arc<[IpNet]>,
    /// Clients from these networks must send a PROXY header.
    pub accept_proxy: Arc<[IpNet]>,
    /// Whether backends get each client at the port that it has used.
    pub keep_port: bool,
    /// Whether the protocol has replies, so that a backend without any is faulty.
    pub replies: bool,
    /// Time without data until TCP looks for the other side. `None` if the timeouts end all
    /// connections before that.
    pub keepalive: Option<Duration>,
    /// Set if its finished connections are logged, for the names in the log.
    pub logged: Option<Arc<LoggedService>>,
    /// Timeouts of the service's connections.
    pub timeouts: Timeouts,
    /// Ids of the service's backends.
    pub backends: Vec<BackendId>,
}

impl Plan {
    /// The plan for the services of a configuration.
    pub fn new(config: &Config) -> Self {
        let plan = |service: &Service| ServicePlan {
            id: service.id,
            max_connections: service.max_connections,
            source_limits: SourceLimits {
                open: service.max_connections_per_source,
                rate: service.max_rate_per_source,
            },
            allow: service.allow.clone().into(),
            deny: service.deny.clone().into(),
            accept_proxy: service.accept_proxy.clone().into(),
            keep_port: service.keep_port,
            replies: service.replies,
            keepalive: Some(service.keepalive)
                .filter(|time| *time < service.timeout.client.max(service.timeout.server)),
            logged: (service.log != ConnectionLog::None).then(|| Arc::new(service.into())),
            timeouts: service.timeout,
            backends: service.backends.iter().map(|b| b.id).collect(),
        };
        Self {
            services: config.services.iter().map(plan).collect(),
            routes: config.name_routes.clone(),
        }
    }
}

/// The options that the connections of a service keep if the file of a new daemon lacks the service.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MovedService {
    pub(crate) id: ServiceId,
    /// See [`Pool::closes_lost`](chinthe_model::Pool::closes_lost).
    pub(crate) closes_lost: bool,
    keep_port: bool,
    keepalive: Option<Duration>,
    timeouts: Timeouts,
}

impl MovedService {
    pub(crate) fn new(plan: &ServicePlan, closes_lost: bool) -> Self {
        Self {
            id: plan.id,
            closes_lost,
            keep_port: plan.keep_port,
            keepalive: plan.keepalive,
            timeouts: plan.timeouts,
        }
    }

    /// The plan of a removed service, which gets no new clients.
    pub(crate) fn to_plan(&self) -> ServicePlan {
        ServicePlan {
            id: self.id,
            max_connections: None,
            source_limits: SourceLimits::NONE,
            allow: Arc::default(),
            deny: Arc::default(),
            accept_proxy: Arc::default(),
            keep_port: self.keep_port,
            replies: false,
            keepalive: self.keepalive,
            logged: None,
            timeouts: self.timeouts,
            backends: Vec::new(),
        }
    }
}

/// Position of a service in the table and in everything that a worker keeps per service. It stays
/// the same while the service is in the plan or has connections.
///
/// 32 bits keep connections small.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ServiceIndex(u32);

impl ServiceIndex {
    pub(crate) const fn at(position: usize) -> Self {
        Self(position as u32)
    }

    pub(crate) const fn position(self) -> usize {
        self.0 as usize
    }
}
