//! `service.server_names`: services that share a listener, and are chosen by the TLS server name (SNI).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use chinthe_model::ServiceId;

/// A client that has sent no hello after this time gets the default service.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// The choice among the services of some listeners.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NameRoutes {
    /// The listeners with this choice, as in [`Service::listeners`](crate::Service::listeners).
    pub listeners: Vec<SocketAddr>,
    /// The service for each [`name_key`]. `None` for the name of a disabled service.
    pub names: BTreeMap<String, Option<ServiceId>>,
    /// The service for all other clients.
    pub default: Option<ServiceId>,
}

/// The key of an entry of `server_names` in the table of routes: `*.example.org` becomes `.example.org`.
pub fn name_key(entry: &str) -> &str {
    entry.trim_start_matches('*')
}

/// The keys that match a name in lower case, the most specific one first.
pub fn name_keys_for(name: &str) -> impl Iterator<Item = &str> {
    let suffixes = name.match_indices('.').map(|(at, _)| &name[at..]);
    std::iter::once(name).chain(suffixes)
}

/// The service for a client with this `name` in lower case, and the key that has chosen it. `find` looks
/// a key up as in [`NameRoutes::names`]. The key of the `default` service is empty.
pub fn choose_by_name<S>(
    name: Option<&str>,
    find: impl Fn(&str) -> Option<Option<S>>,
    default: Option<S>,
) -> (Option<S>, &str) {
    let mut keys = name.into_iter().flat_map(name_keys_for);
    keys.find_map(|key| Some((find(key)?, key)))
        .unwrap_or((default, ""))
}

/// Whether the entry `other` of `server_names` matches all names that `entry` matches.
pub fn is_name_covered(entry: &str, other: &str) -> bool {
    name_keys_for(name_key(entry)).any(|key| key == name_key(other))
}
