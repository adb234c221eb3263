//! Whether the host's firewall admits the clients that the kernel forwards: the estimate of a running
//! node, which may not start the programs that list the rules.
//!
//! This is no interpreter of rulesets. It takes each forward chain that drops by default, and looks
//! for one rule that accepts a client's first packet, and one that accepts the backend's reply. It
//! knows the conditions of the rules that `chinthe doctor` prints, and of those that ufw, firewalld
//! and Docker begin with. It ignores the order of the rules, and all rules that drop only some
//! packets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use crate::netlink::forward_rules::{
    Condition, DroppingChain, ESTABLISHED, Field, NEW, TRANSLATED,
};
use crate::netlink::octets;
use chinthe_config::identity::{Host, ThisHost};
use chinthe_config::interfaces::{self, Interface};
use chinthe_config::{Announce, Config, Service};
use chinthe_model::listening_addresses_at;

/// Whether a firewall lets clients through.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Admission {
    /// No rule accepts the clients' packets.
    Dropped,
    /// A rule may accept the clients' packets, but has a condition that can't be evaluated here,
    /// such as the source address.
    Uncertain,
    /// A rule accepts the clients' packets.
    Admitted,
}

/// An imagined packet of a forwarded connection, against which the firewall's rules are evaluated.
struct SimulatedPacket<'a> {
    /// The names of the input and the output interface, if they are known.
    input: Option<&'a str>,
    output: Option<&'a str>,
    backend: SocketAddr,
    is_reply: bool,
}

impl SimulatedPacket<'_> {
    fn family(&self) -> u8 {
        (if self.backend.is_ipv4() {
            libc::NFPROTO_IPV4
        } else {
            libc::NFPROTO_IPV6
        }) as u8
    }

    /// The bytes of a field in this packet. `None` if they are unknown, or differ between clients.
    fn field(&self, field: Field) -> Option<Vec<u8>> {
        let index = |name: &str| nix::net::if_::if_nametoindex(name).ok();
        let name = |name: &str| [name.as_bytes(), &[0; libc::IFNAMSIZ]].concat();
        let to_backend = (!self.is_reply).then_some(self.backend);
        // The offsets are those of RFC 791 section 3.1 and RFC 8200 section 3.
        Some(match (field, self.backend.is_ipv4()) {
            (Field::InputName, _) => name(self.input?),
            (Field::OutputName, _) => name(self.output?),
            (Field::InputIndex, _) => index(self.input?)?.to_ne_bytes().into(),
            (Field::OutputIndex, _) => index(self.output?)?.to_ne_bytes().into(),
            (Field::Family, _) => vec![self.family()],
            (Field::Protocol, _) | (Field::Header(9), true) | (Field::Header(6), false) => {
                vec![libc::IPPROTO_TCP as u8]
            }
            (Field::Header(16), true) | (Field::Header(24), false) => octets(to_backend?.ip()),
            (Field::Header(_), _) => return None,
            (Field::DestinationPort, _) => to_backend?.port().to_be_bytes().into(),
            (Field::State, _) => (if self.is_reply { ESTABLISHED } else { NEW })
                .to_ne_bytes()
                .into(),
            (Field::Status, _) => TRANSLATED.to_ne_bytes().into(),
        })
    }

    fn evaluate_condition(&self, condition: &Condition) -> Admission {
        let Condition::Range {
            field,
            mask,
            first,
            last,
            is_negated,
        } = condition
        else {
            return Admission::Uncertain;
        };
        let Some(mut bytes) = self
            .field(*field)
            .filter(|bytes| bytes.len() >= first.len())
        else {
            return Admission::Uncertain;
        };
        bytes.truncate(first.len());
        for (byte, mask) in bytes.iter_mut().zip(mask) {
            *byte &= mask;
        }
        if (first..=last).contains(&&bytes) == *is_negated {
            Admission::Dropped
        } else {
            Admission::Admitted
        }
    }

    /// Whether the chain admits this packet, judged by its most permissive rule. A chain of the
    /// other IP version admits everything.
    fn admission_by_chain(&self, chain: &DroppingChain) -> Admission {
        if ![libc::NFPROTO_INET as u8, self.family()].contains(&chain.family) {
            return Admission::Admitted;
        }
        let by_rule = |conditions: &Vec<Condition>| {
            let results = conditions
                .iter()
                .map(|condition| self.evaluate_condition(condition));
            results.min().unwrap_or(Admission::Admitted)
        };
        chain
            .accepting
            .iter()
            .map(by_rule)
            .max()
            .unwrap_or(Admission::Dropped)
    }
}

/// A firewall chain that drops, or may drop, the forwarded packets to some backends.
#[derive(Debug)]
pub struct Obstruction<'a> {
    /// The forward chain of the host's firewall that drops, or may drop, the packets.
    pub chain: &'a DroppingChain,
    /// Whether the chain certainly or only possibly drops the packets: the worst result among the
    /// affected backends.
    pub admission: Admission,
}

/// The forward chains of this host that drop by default.
#[derive(Debug, Default)]
pub struct ForwardFirewall {
    chains: Vec<DroppingChain>,
    interfaces: Vec<Interface>,
    /// A cache of each chain's verdict, by the clients' interface and the backend, because
    /// computing one takes several system calls.
    results: BTreeMap<(Option<String>, SocketAddr), Vec<Admission>>,
}

impl ForwardFirewall {
    /// Builds the firewall's model from chains that the forwarder has reported.
    pub fn new(chains: Vec<DroppingChain>) -> Self {
        let mut firewall = Self {
            chains,
            ..Self::default()
        };
        firewall.clear_cache_and_reread_interfaces();
        firewall
    }

    /// Clears the cached verdicts and reads the interfaces again. Call this when the host's
    /// addresses have changed.
    pub fn clear_cache_and_reread_interfaces(&mut self) {
        self.results.clear();
        if !self.chains.is_empty() {
            self.interfaces = interfaces::list();
        }
    }

    /// The chains on this host that drop, or may drop, a service's packets to `backends`. `node` is
    /// this host's node name.
    pub fn obstructing_chains(
        &mut self,
        config: &Config,
        node: &str,
        service: &Service,
        backends: impl IntoIterator<Item = SocketAddr>,
    ) -> Vec<Obstruction<'_>> {
        /// The cache of verdicts is cleared at this size. It would otherwise grow without bound,
        /// because backends with DNS names can keep changing their addresses.
        const MAX_RESULTS: usize = 100_000;

        if self.chains.is_empty() {
            return Vec::new();
        }
        if self.results.len() > MAX_RESULTS {
            self.results.clear();
        }
        let entrances = client_input_interfaces(config, node, service);
        let mut found = BTreeMap::new();
        for backend in backends {
            // Only clients of the backend's IP version count, because the kernel has no NAT between
            // IPv4 and IPv6.
            for (input, _) in entrances
                .iter()
                .filter(|(_, is_ipv4)| *is_ipv4 == backend.is_ipv4())
            {
                let judge = || {
                    admission_by_each_chain(
                        &self.chains,
                        input.as_deref(),
                        output_interface_towards(&self.interfaces, backend.ip()),
                        backend,
                    )
                };
                let results = self
                    .results
                    .entry((input.clone(), backend))
                    .or_insert_with(judge);
                for (index, &admission) in results.iter().enumerate() {
                    if admission == Admission::Admitted {
                        continue;
                    }
                    let obstruction = found.entry(index).or_insert(Obstruction {
                        chain: &self.chains[index],
                        admission,
                    });
                    obstruction.admission = obstruction.admission.min(admission);
                }
            }
        }
        found.into_values().collect()
    }
}

/// For each firewall chain, whether it admits both the request and the reply between a client on
/// the interface `input` and a backend on `output`.
fn admission_by_each_chain(
    chains: &[DroppingChain],
    input: Option<&str>,
    output: Option<&str>,
    backend: SocketAddr,
) -> Vec<Admission> {
    let request = SimulatedPacket {
        input,
        output,
        backend,
        is_reply: false,
    };
    let reply = SimulatedPacket {
        input: output,
        output: input,
        backend,
        is_reply: true,
    };
    chains
        .iter()
        .map(|chain| {
            request
                .admission_by_chain(chain)
                .min(reply.admission_by_chain(chain))
        })
        .collect()
}

/// The interfaces on which the clients of a service arrive, each with whether those clients use
/// IPv4. The interface is `None` for a VIP with `announce = "route"`.
fn client_input_interfaces(
    config: &Config,
    node: &str,
    service: &Service,
) -> BTreeSet<(Option<String>, bool)> {
    let mut entrances = BTreeSet::new();
    for vip in &config.vips {
        let interface = if vip.announce == Announce::Arp {
            vip.interface.on(node)
        } else {
            None
        };
        for address in &vip.addresses {
            if listening_addresses_at(address.ip, &service.listen)
                .next()
                .is_some()
            {
                entrances.insert((interface.cloned(), address.ip.is_ipv4()));
            }
        }
    }
    entrances
}

/// The interface toward `destination`: the one that has the source address of its route.
pub fn output_interface_towards(interfaces: &[Interface], destination: IpAddr) -> Option<&str> {
    // The route lookup sends nothing, so any port will do.
    let source = ThisHost.source_towards(SocketAddr::new(destination, 9))?;
    let has_source =
        |interface: &&Interface| interface.addresses.iter().any(|own| own.addr() == source);
    // If the source address is on `lo`, the real interface is unknown. That happens on a former
    // holder, which keeps the VIP there.
    let interface = interfaces
        .iter()
        .find(has_source)
        .filter(|interface| interface.name != "lo")?;
    interface.name.split(':').next()
}
