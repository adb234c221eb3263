//! The renewal of nftables set elements by packets instead of transactions.
//!
//! After each transaction, all other programs have to begin their read of the ruleset again. With a
//! large ruleset and a transaction each second, nft(8) and iptables never finish. But a rule can
//! update a set without a transaction. So the guard sends a [packet](renewal)
//! through the loopback interface to a chain of its table, which updates the set and drops the packet.
//!
//! * The host's firewall doesn't get the packet: a packet socket bypasses the output chains, and
//!   the table's chain runs before conntrack and the usual chains.
//! * Local users need `CAP_NET_RAW` for such a packet. A route can lead another machine's IP packet
//!   through the loopback interface, but not one to the loopback address.
//! * The packet can still be lost, for example if the loopback interface has no IPv6. So the sender
//!   reads the set afterwards, and uses a transaction if the update is missing.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use socket2::{Domain, SockAddr, Socket, Type};

use super::nf_tables::{
    ARP_INPUT, Family, INGRESS, NftBatch, PREROUTING, TYPE_MARK, TableName, expiring_element,
    parse_element_expirations, set_elements_dump_request,
};
use super::rule::{Header, Meta, NftRule, padded_interface_name};
use super::uapi::NFTA_HOOK_DEV;
use super::{IpVersion, octets, request};
use chinthe_model::Mac;
use chinthe_model::timing::RULE_RENEWAL_TOLERANCE;
use chinthe_wire::renewal;

/// The index of the loopback interface in every network namespace.
const LOOPBACK: u32 = 1;
/// A chain priority before all that the kernel and common firewalls use.
pub(crate) const FIRST: i32 = -1000;
/// The name of the nftables chain that receives the packets with which a process renews the set
/// elements of its table.
const CHAIN: &str = "renewal";

/// The name of the nftables set whose only element, `ALIVE_KEY`, keeps a table with a
/// [lifetime](expire_rules_unless_renewed) in force. The table's rules stop applying when that
/// element expires.
const ALIVE: &str = "alive";
const ALIVE_KEY: u32 = 1;

/// Adds an nftables set of numbers, and the chain with which [`NftSetRenewer::renew_set_elements`]
/// can renew its elements for `lifetime` by sending packets. A table can have only one such set.
pub(crate) fn add_renewable_set(batch: &mut NftBatch, set: &str, lifetime: Duration) {
    batch.add_dynamic_set(set, (TYPE_MARK, 4), None);
    let hook = match batch.family {
        Family::Netdev => batch.hook(INGRESS, FIRST).name(NFTA_HOOK_DEV, "lo"),
        Family::Arp => batch.hook(ARP_INPUT, FIRST),
        _ => batch.hook(PREROUTING, FIRST),
    };
    let comment = "chinthe renews a set with packets, because transactions disturb other programs";
    batch.add_base_chain(CHAIN, "filter", &hook, comment);
    let packet = match_renewal_packet(batch);
    // A delayed packet must not bring back an element that a transaction has removed.
    let existing = packet.clone().load_meta(Meta::Mark, 0).in_set(set);
    let renewal = existing
        .load_meta(Meta::Mark, 0)
        .add_or_renew_in_set(set, lifetime);
    batch.add_rules(CHAIN, &[renewal, packet.drop()]);
}

/// A rule that matches the packets that a [`NftSetRenewer`] sends to the table of `batch`.
fn match_renewal_packet(batch: &NftBatch) -> NftRule {
    let to = |rule: NftRule, address| {
        let offset = IpVersion::of(address).destination_offset;
        rule.protocol_is(renewal::PROTOCOL)
            .bytes_are(Header::Network, offset, &octets(address))
    };
    let rule = NftRule::new();
    let rule = match batch.family {
        Family::Netdev => rule.meta_is(Meta::EtherType, &(libc::ETH_P_ARP as u16).to_be_bytes()),
        Family::Arp => rule,
        Family::Inet => to(
            IpVersion::IPV4.match_inet_packet(),
            Ipv4Addr::LOCALHOST.into(),
        ),
        Family::Ipv4 => to(rule, Ipv4Addr::LOCALHOST.into()),
        Family::Ipv6 => to(rule, Ipv6Addr::LOCALHOST.into()),
    };
    let local = rule.meta_is(Meta::InputInterface, &padded_interface_name("lo"));
    let id = batch.table.hash_of_family_and_name(batch.family);
    local.bytes_are(Header::Network, renewal::TABLE_OFFSET, &id)
}

/// Lets the base chains that are added afterwards apply only for `lifetime` after the last renewal.
/// So the table has no effect some seconds after its process has died or begun to hang.
pub(crate) fn expire_rules_unless_renewed(batch: &mut NftBatch, lifetime: Duration) {
    add_renewable_set(batch, ALIVE, lifetime);
    batch.empty_set(ALIVE);
    batch.add_elements(ALIVE, [expiring_element(ALIVE_KEY, lifetime)]);
    let expired = NftRule::new()
        .load_constant_as_set_key(ALIVE_KEY)
        .not_in_set(ALIVE)
        .accept();
    batch.first_rules = vec![expired.with_comment("chinthe no longer renews this table")];
    batch.lifetime = Some(lifetime);
}

/// An nftables set from [`add_renewable_set`], whose elements are renewed by packets instead of
/// transactions.
pub(crate) struct RenewableSet<'a> {
    pub(crate) family: Family,
    pub(crate) table: &'a TableName,
    pub(crate) name: &'a str,
    pub(crate) lifetime: Duration,
}

/// The packet socket that renews nftables set elements by sending packets through the loopback
/// interface. It receives nothing. The threads of a process share one, because closing a packet
/// socket takes milliseconds.
#[derive(Clone)]
pub(crate) struct NftSetRenewer(Arc<Mutex<Option<Socket>>>);

impl NftSetRenewer {
    /// Opens the packet socket for renewing nftables set elements. Without `CAP_NET_RAW` that fails
    /// silently, and no packets are sent.
    pub(crate) fn open() -> Self {
        let socket = Socket::new(Domain::PACKET, Type::DGRAM.nonblocking(), None);
        Self(Arc::new(Mutex::new(socket.ok())))
    }

    /// Renews the [lifetime](expire_rules_unless_renewed) of an nftables table by a packet, if it
    /// has one. Returns false if that has failed, so that a transaction is needed. `kernel` is a
    /// netfilter socket.
    pub(super) fn renew_table(&self, kernel: &OwnedFd, table: &NftBatch) -> bool {
        let Some(lifetime) = table.lifetime else {
            return true;
        };
        let set = RenewableSet {
            family: table.family,
            table: &table.table,
            name: ALIVE,
            lifetime,
        };
        self.renew_set_elements(kernel, &set, &[ALIVE_KEY])
    }

    /// Renews the elements `keys` of an nftables set, by sending one packet for each. Returns false
    /// if one of them is missing afterwards, or lacks more than [`RULE_RENEWAL_TOLERANCE`] of its
    /// lifetime. `kernel` is a netfilter socket.
    pub(crate) fn renew_set_elements(
        &self,
        kernel: &OwnedFd,
        set: &RenewableSet<'_>,
        keys: &[u32],
    ) -> bool {
        let id = set.table.hash_of_family_and_name(set.family);
        let (ethertype, packet) = match set.family {
            Family::Netdev | Family::Arp => (libc::ETH_P_ARP, renewal::arp(id)),
            Family::Inet | Family::Ipv4 => (libc::ETH_P_IP, renewal::ipv4(id)),
            Family::Ipv6 => (libc::ETH_P_IPV6, renewal::ipv6(id)),
        };
        for &key in keys {
            self.send_renewal_packet(ethertype as u16, key, &packet);
        }
        let dump = set_elements_dump_request(set.family, set.table, set.name);
        let reply = request(kernel, &dump).unwrap_or_default();
        let elements = reply
            .content
            .iter()
            .flat_map(|part| parse_element_expirations(part));
        let fresh = elements.filter(|(_, rest)| *rest + RULE_RENEWAL_TOLERANCE >= set.lifetime);
        let fresh: BTreeSet<&[u8]> = fresh.map(|(key, _)| key).collect();
        keys.iter()
            .all(|key| fresh.contains(&key.to_ne_bytes()[..]))
    }

    /// Sends a packet through the loopback interface that renews the nftables set element with the
    /// key `mark`. Ignores errors, because the caller reads the set afterwards.
    fn send_renewal_packet(&self, ethertype: u16, mark: u32, packet: &[u8]) {
        let socket = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(socket) = &*socket
            && let Ok(loopback) = link_layer_socket_address(LOOPBACK, ethertype, Mac::default())
            && socket.set_mark(mark).is_ok()
        {
            let _ = socket.send_to(packet, &loopback);
        }
    }
}

/// The address of a packet socket, or of the recipient of its frame.
#[allow(unsafe_code)]
pub(crate) fn link_layer_socket_address(
    interface: u32,
    ethertype: u16,
    mac: Mac,
) -> io::Result<SockAddr> {
    // SAFETY: `sockaddr_ll` fits into the storage, which is zeroed, and `length` is set to its
    // size.
    let ((), address) = unsafe {
        SockAddr::try_init(|storage, length| {
            let address = &mut *storage.cast::<libc::sockaddr_ll>();
            address.sll_family = libc::AF_PACKET as u16;
            address.sll_protocol = ethertype.to_be();
            address.sll_ifindex = interface.cast_signed();
            address.sll_halen = 6;
            address.sll_addr[..6].copy_from_slice(&mac.0);
            *length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
            Ok(())
        })?
    };
    Ok(address)
}
