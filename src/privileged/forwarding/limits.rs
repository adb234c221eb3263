//! Compares the daemon's orders and the peers' connections with the forwarder's [`Scope`].

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use crate::launcher::scope::{Named, Scope};
use crate::netlink::Version;
use chinthe_core::timing::SLOWEST;

use super::protocol::{Connection, DesiredState};

/// What the forwarder may forward.
#[derive(Clone, Copy)]
pub(super) struct Limits<'a> {
    pub(super) scope: &'a Scope,
    /// The addresses of this host.
    pub(super) own_addresses: &'a BTreeSet<IpAddr>,
}

impl Limits<'_> {
    /// Fails with a message for the operator if the configuration doesn't name a part of the desired state.
    pub(super) fn check(self, desired: &DesiredState) -> Result<(), String> {
        if desired.longest_lease > SLOWEST.longest_lease() {
            return Err("no configuration has such long leases".into());
        }
        self.scope.check(desired.interfaces.iter().cloned().map(Named::Interface))?;
        for frontend in &desired.frontends {
            let address = frontend.address;
            if !self.has_at(address, Named::Forwarded) {
                return Err(format!("the configuration has no forwarded service at {address}"));
            }
            let mut backends = frontend.backends.iter().chain(&frontend.all_backends);
            if let Some(backend) = backends.find(|backend| !self.has_backend(address, **backend)) {
                return Err(format!("the configuration has no backend {backend} for {address}"));
            }
        }
        Ok(())
    }

    /// Whether this node's own rules could have forwarded a peer's connection.
    pub(super) fn allows(self, connection: &Connection) -> bool {
        let Connection { client, frontend, backend, .. } = *connection;
        [client, backend].iter().all(|end| end.is_ipv4() == frontend.is_ipv4())
            && self.has_backend(frontend, backend)
    }

    /// Only the daemon resolves names. So any other machine can be such a backend, but this host can't.
    fn has_backend(self, frontend: SocketAddr, backend: SocketAddr) -> bool {
        let ip = backend.ip();
        let is_here = ip.is_loopback() || ip.is_unspecified() || self.own_addresses.contains(&ip);
        let has_name = |port| self.has_at(frontend, |listen| Named::DnsBackend(listen, port));
        self.has_at(frontend, |listen| Named::Backend(listen, backend))
            || !is_here && (has_name(Some(backend.port())) || has_name(None))
    }

    /// Whether `frontend` is at a VIP, and the scope has `named` for a `listen` address that includes it.
    fn has_at(self, frontend: SocketAddr, named: impl Fn(SocketAddr) -> Named) -> bool {
        let any = SocketAddr::new(Version::of(frontend.ip()).any_address(), frontend.port());
        self.scope.has(&Named::Vip(frontend.ip()))
            && [frontend, any].into_iter().any(|at| self.scope.has(&named(at)))
    }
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
        let (scope, own) = (Scope::of([&config].into_iter()), [IpAddr::from([192, 0, 2, 21])].into());
        let limits = Limits { scope: &scope, own_addresses: &own };
        for (frontend, backend, is_allowed) in [
            ("192.0.2.69:80", "192.0.2.11:8080", true),
            ("192.0.2.69:80", "192.0.2.12:8080", false),
            ("192.0.2.69:80", "192.0.2.11:22", false),
            ("192.0.2.69:80", "192.0.2.12:8081", false),
            ("192.0.2.21:80", "192.0.2.11:8080", false),
            ("192.0.2.69:22", "192.0.2.11:8080", false),
            ("192.0.2.69:82", "192.0.2.11:8080", false),
            ("192.0.2.69:81", "192.0.2.12:8081", true),
            ("192.0.2.69:81", "192.0.2.12:22", false),
            ("192.0.2.69:81", "192.0.2.21:8081", false),
            ("192.0.2.69:81", "127.0.0.2:8081", false),
        ] {
            let [frontend, backend] = [frontend, backend].map(|text| text.parse().expect("an address"));
            let desired =
                DesiredState { frontends: vec![Frontend::of(frontend, backend)], ..DesiredState::default() };
            let connection =
                Connection { client: ([192, 0, 2, 1], 5000).into(), frontend, backend, source_port: 5000 };
            let results = [limits.check(&desired).is_ok(), limits.allows(&connection)];
            assert_eq!(results, [is_allowed; 2], "{frontend} to {backend}");
        }
    }
}
