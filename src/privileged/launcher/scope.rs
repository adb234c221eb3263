//! The allowlist of the addresses, interfaces, routes and ports that the guard and forwarder
//! processes may put into the kernel. It has only what the configuration names.
//!
//! The daemon reads data from the network, so an attacker may have taken it over. Guard and
//! forwarder compare its orders with a *scope*, which they get from the launcher on a socket that
//! the daemon doesn't have.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::Reply;
use super::channel::{Channel, Received};
use super::files::from_memory_file;
use chinthe_config::{AddressSource, Config, Endpoint, Forward, Route, ServedPorts, SharedPort};

/// One entry of the allowlist for the guard and forwarder processes: an address, interface, route
/// or port that a configuration names, and that they may therefore put into the kernel. Don't
/// remove or rename variants: during an upgrade the launcher that sends them is an older version.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum ScopeEntry {
    /// The interface of a VIP, on any node.
    Interface(String),
    Vip(IpAddr),
    VipOnInterface(IpAddr, String),
    /// A VIP's address with its prefix length.
    Subnet(IpAddr, u8),
    Route(Route),
    SharedPort(SharedPort),
    SpreadPorts(ServedPorts),
    /// A `listen` address of a service with `forward = "kernel"`.
    Forwarded(SocketAddr),
    /// A `listen` address of a forwarded service, and the address of one of its backends.
    Backend(SocketAddr, SocketAddr),
    /// A `listen` address of a forwarded service, and the port of a backend with a DNS name. The
    /// port is `None` for an SRV record, which can have any port.
    DnsBackend(SocketAddr, Option<u16>),
}

/// The allowlist against which the guard and forwarder processes check the daemon's orders: all
/// addresses, interfaces, routes and ports that the launcher's configurations name. It only grows,
/// because open connections outlast a reload.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Scope(BTreeSet<ScopeEntry>);

impl Scope {
    pub(crate) fn from_configs<'a>(configs: impl Iterator<Item = &'a Config>) -> Self {
        let mut scope = Self::default();
        configs.for_each(|config| scope.allow_all_named_in(config));
        scope
    }

    fn allow_all_named_in(&mut self, config: &Config) {
        for vip in &config.vips {
            for interface in vip
                .interface
                .default
                .iter()
                .chain(vip.interface.nodes.values())
            {
                self.0.insert(ScopeEntry::Interface(interface.clone()));
                self.0.extend(
                    vip.ips()
                        .map(|address| ScopeEntry::VipOnInterface(address, interface.clone())),
                );
            }
            self.0.extend(vip.ips().map(ScopeEntry::Vip));
            let subnets = vip
                .addresses
                .iter()
                .filter_map(chinthe_config::VipAddress::subnet);
            self.0
                .extend(subnets.map(|(address, prefix)| ScopeEntry::Subnet(address, prefix)));
            self.0
                .extend(vip.routes.iter().copied().map(ScopeEntry::Route));
        }
        self.0.extend(
            config
                .spread_ports()
                .into_iter()
                .map(ScopeEntry::SpreadPorts),
        );
        for service in &config.services {
            self.0.extend(
                service
                    .shared_ports
                    .iter()
                    .copied()
                    .map(ScopeEntry::SharedPort),
            );
            if service.forward == Forward::Kernel {
                for &listen in &service.listen {
                    self.0.insert(ScopeEntry::Forwarded(listen));
                    for backend in &service.backends {
                        let written = backend.address.written().iter();
                        self.0
                            .extend(written.map(|address| ScopeEntry::Backend(listen, *address)));
                        self.0.extend(match backend.address {
                            AddressSource::Host(Endpoint::Name(_, port)) => {
                                Some(ScopeEntry::DnsBackend(listen, Some(port)))
                            }
                            AddressSource::Host(Endpoint::Service(_)) => {
                                Some(ScopeEntry::DnsBackend(listen, None))
                            }
                            _ => None,
                        });
                    }
                }
            }
        }
    }

    /// Adds to this allowlist the entries that the launcher has sent since the last call.
    pub(crate) fn receive_additions_from_launcher(
        &mut self,
        launcher: &mut Channel,
    ) -> io::Result<()> {
        while let Received::Messages(_, Some(file)) = launcher.receive::<Reply>()? {
            self.0.append(&mut from_memory_file::<Self>(file.into())?.0);
        }
        Ok(())
    }

    pub(crate) fn allows(&self, named: &ScopeEntry) -> bool {
        self.0.contains(named)
    }

    /// Checks that this allowlist has all `needed` entries. The error is a message for the operator
    /// that names the first missing one.
    pub(crate) fn require_all_allowed(
        &self,
        needed: impl IntoIterator<Item = ScopeEntry>,
    ) -> Result<(), String> {
        let missing = needed.into_iter().find(|named| !self.allows(named));
        missing.map_or(Ok(()), |named| {
            Err(format!("the configuration does not name {named:?}"))
        })
    }
}

/// The hint for the operator when guard or forwarder refuses an order of the daemon, because the
/// configuration doesn't name its address, interface or port.
pub(crate) const OUT_OF_SCOPE: &str =
    "`chinthe reload` reads the file again; if that doesn't help, restart chinthe";
