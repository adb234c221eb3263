//! Compares the daemon's orders and the peers' connections with the forwarder's [`Scope`].

use std::net::SocketAddr;

use crate::launcher::scope::{Scope, ScopeEntry};
use crate::netlink::rule::FIRST_SOURCE_PORT;
use chinthe_config::identity::{Host, ThisHost};
use chinthe_model::timing::SLOWEST;

use super::protocol::{Connection, DesiredState};

/// Checks the daemon's desired state against `scope`, which is what the launcher's copy of the
/// configuration allows. Fails with a message for the operator if an interface, a frontend, a
/// backend or the lease time exceeds it.
pub(super) fn check_desired_state_in_scope(
    scope: &Scope,
    desired: &DesiredState,
) -> Result<(), String> {
    if desired.longest_lease > SLOWEST.max_address_lifetime() {
        return Err("no configuration has such long leases".into());
    }
    scope.require_all_allowed(
        desired
            .interfaces
            .iter()
            .cloned()
            .map(ScopeEntry::Interface),
    )?;
    for frontend in &desired.frontends {
        let address = frontend.address;
        if !has_scope_entry_for_frontend(scope, address, ScopeEntry::Forwarded) {
            return Err(format!(
                "the configuration has no forwarded service at {address}"
            ));
        }
        let mut backends = frontend.backends.iter().chain(&frontend.all_backends);
        if let Some(backend) =
            backends.find(|backend| !is_backend_in_scope(scope, address, **backend))
        {
            return Err(format!(
                "the configuration has no backend {backend} for {address}"
            ));
        }
    }
    Ok(())
}

/// Whether a peer's connection may get a conntrack entry. Its backend can be any other machine: a
/// reload may have removed it before this node started.
pub(super) fn is_connection_in_scope(scope: &Scope, connection: &Connection) -> bool {
    let Connection {
        client,
        frontend,
        backend,
        source_port,
    } = *connection;
    [client, backend]
        .iter()
        .all(|end| end.is_ipv4() == frontend.is_ipv4())
        && source_port >= FIRST_SOURCE_PORT
        && has_scope_entry_for_frontend(scope, frontend, ScopeEntry::Forwarded)
        && (is_backend_in_scope(scope, frontend, backend) || !ThisHost.is_local(backend.ip()))
}

/// Whether the configuration allows `backend` for `frontend`. The forwarder can't resolve names, so
/// for a backend with a DNS name it accepts any address that is not on this host.
fn is_backend_in_scope(scope: &Scope, frontend: SocketAddr, backend: SocketAddr) -> bool {
    let has_name = |port| {
        has_scope_entry_for_frontend(scope, frontend, |listen| {
            ScopeEntry::DnsBackend(listen, port)
        })
    };
    has_scope_entry_for_frontend(scope, frontend, |listen| {
        ScopeEntry::Backend(listen, backend)
    }) || (has_name(Some(backend.port())) || has_name(None)) && !ThisHost.is_local(backend.ip())
}

/// Whether `frontend` is at a configured VIP, and the scope contains `named(listen)`, where
/// `listen` is `frontend` itself or the wildcard address with its port.
fn has_scope_entry_for_frontend(
    scope: &Scope,
    frontend: SocketAddr,
    named: impl Fn(SocketAddr) -> ScopeEntry,
) -> bool {
    let any = SocketAddr::new(chinthe_wire::any_address(frontend.ip()), frontend.port());
    scope.allows(&ScopeEntry::Vip(frontend.ip()))
        && [frontend, any]
            .into_iter()
            .any(|at| scope.allows(&named(at)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::forwarding::Frontend;

    #[test]
    fn only_the_ports_and_backends_of_the_configuration_are_forwarded() {
        let text = "[cluster]\nname = 'a'\nseeds = []\n[[vip]]\nname = 'v'\naddress = '192.0.2.69'\ninterface = 'eth1'\n\
            [[service]]\nname = 'fixed'\nlisten = ['0.0.0.0:80']\nforward = 'kernel'\n\
            backend = [{ name = 'a', address = '192.0.2.11:8080' }]\n\
            [[service]]\nname = 'named'\nlisten = ['192.0.2.69:81']\nforward = 'kernel'\n\
            backend = [{ name = 'a', address = 'web.example:8081' }]\n\
            [[service]]\nname = 'proxied'\nlisten = ['0.0.0.0:82']\nbackend = [{ name = 'a', address = '192.0.2.11:8080' }]\n";
        let (config, _) = chinthe_config::parse(text, "F").expect("it is valid");
        let scope = Scope::from_configs([&config].into_iter());
        // `expected`: whether the daemon may order this backend, and whether a connection
        // replicated from a peer may use it.
        for (frontend, backend, expected) in [
            ("192.0.2.69:80", "192.0.2.11:8080", [true, true]),
            ("192.0.2.69:80", "198.51.100.12:8080", [false, true]),
            ("192.0.2.69:80", "192.0.2.11:22", [false, true]),
            ("192.0.2.69:80", "198.51.100.12:8081", [false, true]),
            ("192.0.2.21:80", "192.0.2.11:8080", [false, false]),
            ("192.0.2.69:22", "192.0.2.11:8080", [false, false]),
            ("192.0.2.69:82", "192.0.2.11:8080", [false, false]),
            ("192.0.2.69:81", "198.51.100.12:8081", [true, true]),
            ("192.0.2.69:81", "198.51.100.12:22", [false, true]),
            ("192.0.2.69:81", "0.0.0.0:8081", [false, false]),
            ("192.0.2.69:81", "127.0.0.2:8081", [false, false]),
        ] {
            let [frontend, backend] =
                [frontend, backend].map(|text| text.parse().expect("an address"));
            let desired = DesiredState {
                frontends: vec![Frontend::of(frontend, backend)],
                ..DesiredState::default()
            };
            let connection = Connection {
                client: ([192, 0, 2, 1], 5000).into(),
                frontend,
                backend,
                source_port: 5000,
            };
            let results = [
                check_desired_state_in_scope(&scope, &desired).is_ok(),
                is_connection_in_scope(&scope, &connection),
            ];
            assert_eq!(results, expected, "{frontend} to {backend}");
            assert!(!is_connection_in_scope(
                &scope,
                &Connection {
                    source_port: 443,
                    ..connection
                }
            ));
        }
    }
}
