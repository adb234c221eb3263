//! The messages between daemon and guard.
//!
//! Both processes run the same program, so the format has no versions. Orders are carried out one after the other.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use chinthe_core::{LinkState, Mac, Time, VipId};
use chinthe_wire::seal::Sealer;

/// The configuration of a guard. It gets it with its first order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuardConfig {
    /// The VIPs of this node.
    pub vips: Vec<GuardVip>,
    /// Addresses that the guard before had on another interface, or for a VIP that is gone.
    pub former_addresses: Vec<IpAddr>,
    /// The node's own address: the source of ARP probes and resignations.
    pub address: IpAddr,
    /// The number of the daemon in its network namespace.
    pub instance: u8,
    /// How long the fence stays open after each beacon of the holder.
    pub fence_timeout: Duration,
    /// Seals the resignations that the guard sends when the daemon is dead.
    pub sealer: Sealer,
}

/// One VIP of a [`GuardConfig`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuardVip {
    /// The VIP's id.
    #[serde(with = "VipIdFormat")]
    pub id: VipId,
    /// All addresses of the VIP. They are added and removed together.
    pub addresses: Vec<IpAddr>,
    /// Those of the addresses whose subnet is configured, with the prefix length. The holder needs a route there.
    pub subnets: Vec<(IpAddr, u8)>,
    /// The addresses are this node's own.
    pub is_owner: bool,
    /// The name of the interface that gets the addresses.
    pub interface: String,
    /// The hold of a lost guard that this one continues. Without it the guard removes the addresses at its start.
    pub inherited: Option<InheritedHold>,
}

/// A hold that one guard takes over from another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct InheritedHold {
    /// The deadline of the hold.
    #[serde(with = "time_format")]
    pub until: Time,
    /// The term of the election that the hold belongs to.
    pub term: u32,
    /// See [`VipOrder::Hold`].
    pub old_holders: OldHolders,
}

/// A message from the daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Order {
    /// The first order. The guard answers `Started` or `Refused`.
    Start(GuardConfig),
    /// The nodes that receive the resignations of a dead daemon, and this node's own address.
    SetPeers { address: IpAddr, peers: Vec<SocketAddr> },
    /// Seals resignations from now on.
    SetSealer(Sealer),
    /// The link-layer addresses of the cluster's nodes. The guard tells them from other machines on the networks.
    SetNodes(Vec<[u8; 6]>),
    /// Whether a service has `forward = "kernel"`. If not, the guard removes the rules for such services.
    SetForwarding(bool),
    /// An order for one VIP.
    Vip(#[serde(with = "VipIdFormat")] VipId, VipOrder),
}

/// An order for one VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum VipOrder {
    /// Hold the VIP until this time. The guard answers `Held` or `Expired`.
    Hold {
        #[serde(with = "time_format")]
        until: Time,
        term: u32,
        /// They get the packets of connections that this node does not have.
        old_holders: OldHolders,
    },
    /// Remove the addresses. The guard answers `Released`. With `drain`, open connections continue.
    Release { drain: bool },
    /// Announce the VIP again, if this node holds it. `anew` restarts a series of announcements that has just begun.
    Announce { anew: bool },
    /// Send an ARP or ND probe for each address to all machines on the network, and to the machine `mac`. The guard
    /// answers `Probed`, after it has reported all replies so far.
    Probe { mac: Option<[u8; 6]> },
    /// Try to reach this machine on the VIP's network, because another node reaches it.
    TryNeighbour { address: IpAddr },
}

/// The nodes that held a VIP before and still have open connections through it, by their link-layer addresses. Each one gets a copy
/// of the packets, so there are four at most.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldHolders([Option<[u8; 6]>; 4]);

impl OldHolders {
    /// The first four of these nodes.
    pub fn new(nodes: &[Mac]) -> Self {
        Self(std::array::from_fn(|index| nodes.get(index).map(|mac| mac.0)))
    }

    pub(super) fn macs(self) -> impl Iterator<Item = Mac> {
        self.0.into_iter().flatten().map(Mac)
    }
}

/// A message from the guard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    /// The guard is ready. Addresses that an earlier process left behind are removed.
    Started,
    /// The guard can't work on this machine, and ends.
    Refused {
        /// What failed, and why.
        error: String,
        /// The next step for the operator.
        hint: String,
    },
    /// A report about one VIP.
    Vip(#[serde(with = "VipIdFormat")] VipId, VipReport),
    /// The state of the fence: at the start, and after each change.
    Fence {
        /// Why there is no fence; `None` while there is one.
        missing: Option<String>,
    },
    /// The guard has replaced the whole fence.
    FenceInstalled,
    /// Interfaces or addresses of this machine have changed, VIPs excepted.
    NetworkChanged,
    /// Another program has added an address of a VIP to this machine, or has left it there.
    ForeignVip {
        /// The VIP.
        #[serde(with = "VipIdFormat")]
        vip: VipId,
        /// The address with its prefix length.
        address: String,
        /// The name of the interface.
        interface: String,
        /// The guard has removed the address.
        removed: bool,
    },
    /// The guard works, but waits for the kernel.
    Waiting,
    /// The kernel refused something.
    Trouble {
        /// What failed, and why.
        text: String,
    },
}

/// A report about one VIP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VipReport {
    /// The state of the VIP's interface: at the start, and after each change.
    Link {
        /// Whether the interface can have the VIP.
        #[serde(with = "LinkStateFormat")]
        state: LinkState,
        /// The interface's own link-layer address.
        #[serde(with = "MacFormat")]
        mac: Mac,
        /// Whether this node has a route to the VIP's subnet, or would add one.
        knows_subnet: bool,
    },
    /// The kernel has the addresses. The guard removes them at `until` unless the hold is renewed.
    Held {
        /// The deadline.
        #[serde(with = "time_format")]
        until: Time,
        /// The term of the order that this answers.
        term: u32,
    },
    /// The addresses are removed, as ordered.
    Released,
    /// The VIP should have drained, but the kernel does not allow it. Its open connections have ended.
    NotDraining,
    /// The addresses are removed, because the hold was not renewed in time.
    Expired,
    /// The kernel refused an address, and the state of the interface does not explain it.
    Refused,
    /// The addresses are removed, because another program removed one of them.
    Removed,
    /// The probes are sent, and all replies so far are reported.
    Probed {
        /// The link-layer addresses of machines that have just probed the VIP themselves.
        competitors: Vec<[u8; 6]>,
    },
    /// Another machine uses an address of the VIP: it answered a probe, or announced itself.
    Answered {
        /// The machine's link-layer address.
        #[serde(with = "MacFormat")]
        mac: Mac,
        /// The address has answered an ICMP echo request within the last half second, as a machine that really uses it.
        by_ip: bool,
    },
    /// Whether the VIP's interface reaches other machines: as soon as it is known, and after each change.
    Neighbour {
        /// A machine that answers and is no node of the cluster. `None` if there is none.
        address: Option<IpAddr>,
    },
    /// The guard has announced the VIP.
    Announced {
        /// How many addresses could not be announced: IPv4, IPv6.
        failed: [u32; 2],
        /// This is the first announcement since this node took the VIP: the takeover is complete.
        first: bool,
    },
}

// The core uses std alone, so serde learns the format of its types here.

#[derive(Serialize, Deserialize)]
#[serde(remote = "VipId")]
struct VipIdFormat(u64);

#[derive(Serialize, Deserialize)]
#[serde(remote = "Mac")]
struct MacFormat([u8; 6]);

#[derive(Serialize, Deserialize)]
#[serde(remote = "LinkState")]
enum LinkStateFormat {
    Up,
    Partial,
    Down,
    WithoutAddress,
    AddressRefused,
}

mod time_format {
    use super::{Deserialize, Deserializer, Serializer, Time};

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    pub(super) fn serialize<S: Serializer>(time: &Time, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(time.as_nanos())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Time, D::Error> {
        u64::deserialize(deserializer).map(Time::from_nanos)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::launcher::channel::Channel;
    use chinthe_config as config;
    use chinthe_core::{Incarnation, MemberId};
    use chinthe_wire::seal::{self, Keyring};

    #[test]
    fn the_largest_configuration_fits_into_a_packet() {
        let (vips, addresses) = (config::MAX_VIPS, config::MAX_VIP_ADDRESSES);
        let address = IpAddr::from([0xff; 16]);
        let vip = GuardVip {
            id: VipId(u64::MAX),
            addresses: vec![address; addresses / vips],
            subnets: vec![(address, 64); addresses / vips],
            is_owner: false,
            interface: "x".repeat(15),
            inherited: Some(InheritedHold {
                until: Time::from_nanos(u64::MAX),
                term: u32::MAX,
                old_holders: OldHolders::new(&[Mac::default(); 4]),
            }),
        };
        let keyring = Keyring::new(&[7; 32], "c");
        let config = GuardConfig {
            vips: vec![vip; vips],
            former_addresses: vec![address; addresses],
            address,
            instance: 1,
            fence_timeout: Duration::MAX,
            sealer: keyring.sealer(seal::Channel::Guard, MemberId(1), Incarnation::default()),
        };
        let (daemon, _guard) = Channel::pair().expect("a socket pair");
        daemon.send(&Order::Start(config), None).expect("it fits");
    }
}
