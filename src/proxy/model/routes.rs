//! The choice among the services of a listener, by a client's TLS server name.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use super::plan::ServiceIndex;
use chinthe_config::{NameRoutes, RequestedName, choose_by_name};
use chinthe_model::ServiceId;

/// [`NameRoutes`] for the workers. A client keeps those of its arrival.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    names: HashMap<String, Option<ServiceIndex>>,
    default: Option<ServiceIndex>,
    /// Each service that a client can reach.
    pub(crate) services: BTreeSet<ServiceIndex>,
    /// Keeps the indexes from being given to other services.
    _accepting: Vec<Arc<()>>,
}

impl Routes {
    pub(crate) fn new(
        routes: &NameRoutes,
        index_of: impl Fn(ServiceId) -> Option<ServiceIndex>,
        accepting: Vec<Arc<()>>,
    ) -> Self {
        let names = routes.names.iter();
        let ids = routes.names.values().chain([&routes.default]);
        Self {
            services: ids.filter_map(|id| id.and_then(&index_of)).collect(),
            names: names
                .map(|(name, id)| (name.clone(), id.and_then(&index_of)))
                .collect(),
            default: routes.default.and_then(&index_of),
            _accepting: accepting,
        }
    }

    /// The service for a client with this name in lower case, or `None` if the client gets a reset. The
    /// second value is the name for lists and logs.
    pub(crate) fn choose(
        &self,
        name: Option<&str>,
    ) -> (Option<ServiceIndex>, Option<RequestedName>) {
        let (service, key) = choose_by_name(name, |key| self.names.get(key).copied(), self.default);
        (service, name.map(|name| RequestedName::new(name, key)))
    }
}
