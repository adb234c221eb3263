//! The services of all files.

use std::collections::{HashMap, HashSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use chinthe_config::options::{self as key, NEVER};

use super::options::Options;
use super::value::Value;
use crate::input::report::{Report, Severity};
use crate::input::words::Names;

/// The default port of chinthe's admin server.
const ADMIN_PORT: u16 = 7781;

/// A service with its backends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Service {
    /// Name of the `frontend` or `listen` section, or a made-up one.
    pub(crate) name: String,
    /// Position of the report on its files.
    pub(crate) file: usize,
    /// Line of the section.
    pub(crate) line: usize,
    /// The sections: `frontend myweb, backend web-servers`.
    pub(crate) origin: String,
    /// Never empty.
    pub(crate) listen: Vec<Listener>,
    /// All options of `[[service]]` except `name` and `listen`.
    pub(crate) options: Options,
    pub(crate) backends: Vec<Backend>,
    backend_names: Names,
    /// The service is disabled if there are any.
    pub(crate) decisions: Vec<Decision>,
}

/// Something that protects the service and can't be carried over.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Decision {
    pub(crate) line: usize,
    /// A quote of the file.
    pub(crate) subject: String,
    pub(crate) reason: String,
}

/// An address of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Listener {
    pub(crate) address: SocketAddr,
    /// Whether the address follows from an IPv6 address that also accepts IPv4. Another service may
    /// have it explicitly.
    pub(crate) is_implied: bool,
}

/// `server`, or `real_server`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Backend {
    pub(crate) name: String,
    pub(crate) is_checked: bool,
    /// The other options of `[[service.backend]]`, and those of its health check, with the paths of
    /// `service.check`.
    pub(crate) options: Options,
}

impl Backend {
    /// `None` for a backend with a host name.
    pub(crate) fn socket_address(&self) -> Option<SocketAddr> {
        self.options
            .text(key::SERVICE_BACKEND_ADDRESS)?
            .parse()
            .ok()
    }
}

impl Service {
    /// A service without addresses and backends. It has the defaults of haproxy for the options
    /// that are always written.
    pub(crate) fn new(file: usize, line: usize, origin: String) -> Self {
        let mut options = Options::default();
        options.set(key::SERVICE_BALANCE, "roundrobin");
        options.set(key::SERVICE_CHECK_TYPE, "tcp");
        options.set(key::SERVICE_CHECK_INTERVAL, "2s");
        options.set(key::SERVICE_CHECK_FALL, 3);
        options.set(key::SERVICE_CHECK_RISE, 2);
        let (name, listen, backends, decisions) = Default::default();
        Self {
            name,
            file,
            line,
            origin,
            listen,
            options,
            backends,
            backend_names: Names::default(),
            decisions,
        }
    }

    /// Adds a backend, with a valid name that no other one has.
    pub(crate) fn add_backend(&mut self, name: &str, is_checked: bool, options: Options) {
        self.backends.push(Backend {
            name: self.backend_names.take(name),
            is_checked,
            options,
        });
    }

    /// Sets the timeout to connect, and those of idle clients and backends. Without one, they stay
    /// connected.
    pub(crate) fn set_timeouts(
        &mut self,
        connect: Duration,
        client: Option<Duration>,
        server: Option<Duration>,
    ) {
        self.options.set(key::SERVICE_TIMEOUT_CONNECT, connect);
        self.options
            .set(key::SERVICE_TIMEOUT_CLIENT, client.unwrap_or(NEVER));
        self.options
            .set(key::SERVICE_TIMEOUT_SERVER, server.unwrap_or(NEVER));
    }

    /// Moves what all health checks have in common from the backends to the service. Other backends
    /// stay without a check.
    pub(crate) fn share_checks(&mut self) {
        let mut checks = Vec::new();
        for backend in &mut self.backends {
            let mut check = backend.options.take(key::SERVICE_CHECK);
            if !backend.is_checked {
                check = Options::default();
                check.set(key::SERVICE_CHECK_TYPE, "none");
            }
            if tests_role(&check) {
                check.set(key::SERVICE_CHECK_TESTS_ROLE, true);
            }
            checks.push(check);
        }
        let kind = |check: &Options| check.get(key::SERVICE_CHECK_TYPE).cloned();
        // Most options belong to one type. A backend of the type `none` gets none of them.
        let is_none = |check: &Options| check.is(key::SERVICE_CHECK_TYPE, "none");
        let first = checks
            .iter()
            .find(|check| !is_none(check))
            .or(checks.first())
            .cloned()
            .unwrap_or_default();
        if is_none(&first) {
            // Without any check, the intervals have no effect.
            self.options.take(key::SERVICE_CHECK);
        }
        let alike = || {
            checks
                .iter()
                .filter(|check| is_none(&first) || !is_none(check))
        };
        if alike().all(|check| kind(check) == kind(&first)) {
            self.options
                .extend(alike().fold(first.clone(), Options::common));
        }
        for (backend, check) in self.backends.iter_mut().zip(&checks) {
            let mut own = check.clone().without(&self.options);
            if own.get(key::SERVICE_CHECK_TYPE).is_some() {
                // With another type, it doesn't inherit them.
                own = check.clone();
            }
            backend.options.extend(own);
        }
    }

    /// Gives the service one writer, with the backups last. Returns `false` if a backend is not one server.
    pub(crate) fn use_one_writer(&mut self) -> bool {
        self.options.set(key::SERVICE_BALANCE, "single");
        // haproxy also chooses a server again that has failed before.
        self.options.set(key::SERVICE_REJOIN, true);
        self.backends
            .sort_by_key(|backend| backend.options.get(key::SERVICE_BACKEND_BACKUP).is_some());
        for backend in &mut self.backends {
            backend.options.remove(key::SERVICE_BACKEND_BACKUP);
        }
        self.backends.iter().all(|backend| {
            let address = backend.options.text(key::SERVICE_BACKEND_ADDRESS);
            address.is_some_and(|address| !address.starts_with('_'))
        })
    }

    pub(crate) fn is_udp(&self) -> bool {
        self.options.get(key::SERVICE_PROTOCOL).is_some()
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.decisions.is_empty() && !self.options.is(key::SERVICE_ENABLED, false)
    }

    /// Reports that `subject` is not carried over. [`Severity::Decide`] disables the service.
    pub(crate) fn remark(
        &mut self,
        line: usize,
        severity: Severity,
        subject: &str,
        reason: &str,
        report: &mut Report,
    ) {
        report.add(line, severity, format!("{subject}: {reason}"));
        let decision = Decision {
            line,
            subject: subject.to_owned(),
            reason: reason.to_owned(),
        };
        if severity == Severity::Decide {
            self.decisions.push(decision);
        }
    }

    /// Disables the service for a reason that concerns no single line.
    pub(crate) fn disable(&mut self, reason: &str, report: &mut Report) {
        let origin = self.origin.clone();
        self.remark(self.line, Severity::Decide, &origin, reason, report);
    }
}

/// Whether a health check asks for the role of a server in a well-known way. haproxy and keepalived
/// have no option for that.
fn tests_role(check: &Options) -> bool {
    /// Of Patroni's API, and of similar agents for databases.
    const PATHS: &str = "/primary /master /leader /standby-leader /read-write /replica /slave /sync /synchronous \
                         /async /asynchronous";
    /// Patroni's API treats `/` like `/primary`.
    const PATRONI_PORT: u16 = 8008;
    let is_patroni = check.is(key::SERVICE_CHECK_PORT, PATRONI_PORT);
    let texts = [
        key::SERVICE_CHECK_PATH.setting,
        key::SERVICE_CHECK_REQUEST.setting,
        key::SERVICE_CHECK_STEPS.setting,
    ];
    let mut words = texts
        .into_iter()
        .filter_map(|text| check.get(text))
        .flat_map(Value::texts)
        .flat_map(|text| text.split(['"', ' ', '?']));
    // `role:` begins a line of Redis' `INFO`.
    words.any(|word| {
        PATHS.split(' ').any(|path| path == word)
            || is_patroni && word == "/"
            || word.starts_with("role:")
    })
}

/// Combines the services of all files.
pub(crate) fn merge_services(services: Vec<Service>, reports: &mut [Report]) -> Vec<Service> {
    let mut merged: Vec<Service> = Vec::new();
    let mut positions = HashMap::new();
    for service in services {
        let position = *positions
            .entry(service.name.clone())
            .or_insert(merged.len());
        let Some(known) = merged.get_mut(position) else {
            merged.push(service);
            continue;
        };
        // The file of another node. A node can listen on addresses of other nodes.
        let file = known.file;
        let line = known.line;
        let listen = known.listen.clone();
        let protection = |service: &Service| {
            let rules = [key::SERVICE_ALLOW, key::SERVICE_DENY]
                .map(|key| service.options.get(key).cloned());
            (rules, service.is_enabled())
        };
        if known.is_enabled() && protection(known) != protection(&service) {
            let reason = "another node's file has other access rules, or something else to decide";
            known.remark(
                line,
                Severity::Decide,
                &service.origin,
                reason,
                &mut reports[file],
            );
        } else if (Service {
            file,
            line,
            listen,
            ..service.clone()
        }) != *known
        {
            let text = format!(
                "{}: the first file has other settings for it, which are used",
                service.origin
            );
            reports[service.file].left_out(service.line, text);
        }
        let mut addresses: HashSet<_> = known.listen.iter().map(|at| at.address).collect();
        let further = service.listen.into_iter();
        known
            .listen
            .extend(further.filter(|listener| addresses.insert(listener.address)));
    }
    let explicit: HashSet<SocketAddr> = merged
        .iter()
        .filter(|service| service.is_enabled() && !service.is_udp())
        .flat_map(|service| &service.listen)
        .filter_map(|listener| (!listener.is_implied).then_some(listener.address))
        .collect();
    let mut taken = HashMap::new();
    for service in merged.iter_mut().filter(|service| service.is_enabled()) {
        remove_taken_addresses(service, &explicit, &mut taken, &mut reports[service.file]);
    }
    merged
}

/// Removes addresses on which another service or the admin server listens. If none is left, the
/// service is disabled. `taken` has the file and the line of the section that has each address.
fn remove_taken_addresses(
    service: &mut Service,
    explicit: &HashSet<SocketAddr>,
    taken: &mut HashMap<(bool, SocketAddr), (usize, usize)>,
    report: &mut Report,
) {
    let all = std::mem::take(&mut service.listen);
    for listener in &all {
        let address = listener.address;
        let is_admin = address.port() == ADMIN_PORT
            && (address.ip().is_loopback() || address.ip() == Ipv4Addr::UNSPECIFIED);
        if listener.is_implied && explicit.contains(&address) {
            continue;
        }
        let section = (service.file, service.line);
        let owner = taken.insert((service.is_udp(), address), section);
        // The services of one frontend share its addresses by their server names.
        let is_shared =
            owner == Some(section) && service.options.get(key::SERVICE_SERVER_NAMES).is_some();
        taken.extend(owner.map(|owner| ((service.is_udp(), address), owner)));
        if !is_admin
            && (owner.is_none() || is_shared)
            && !service
                .listen
                .iter()
                .any(|at| is_shared && at.address == address)
        {
            service.listen.push(*listener);
            continue;
        }
        let user = if is_admin {
            "chinthe's admin server"
        } else {
            "another service"
        };
        let text = format!("{}: {user} already listens on {address}", service.origin);
        report.left_out(service.line, text);
    }
    if service.listen.is_empty() {
        service.listen = all;
        service.disable("there is no free address to listen on", report);
    }
}
