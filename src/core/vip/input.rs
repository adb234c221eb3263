//! The inputs about one VIP.

use std::net::IpAddr;

use crate::model::{Cause, LinkState, Mac, Time};
use chinthe_election::guard::{ConnectionsToReset, SpreadCheckResult, VipReport};

/// An event that concerns one VIP. Most are reports of the guard.
#[derive(Debug, Clone, PartialEq, Eq, strum::EnumCount)]
#[allow(
    missing_docs,
    reason = "the description of a variant covers its obvious fields"
)]
pub enum VipInput {
    /// The guard holds the VIP, and removes its addresses at `until` unless the hold is renewed.
    Held { until: Time },
    /// The guard has removed the VIP's addresses after [`VipOrder::Release`](crate::guard::VipOrder::Release).
    Released,
    /// This node has lost the addresses of the VIP without a [`VipOrder::Release`](crate::guard::VipOrder::Release), for example
    /// because the hold has expired or another program has removed them.
    HoldLost { cause: Cause },
    /// The guard has read all replies to earlier probes, and has sent one more ARP or ND probe that
    /// tests whether another machine uses the VIP's address.
    AddressProbed {
        /// Repeats the time in the probe's order, so that the core can match the two.
        requested_at: Time,
        /// The other machines that have just probed the VIP themselves: they are about to use the
        /// address.
        competitors: Vec<Mac>,
    },
    /// Another machine answered an ARP or ND probe for the VIP, or claimed the address.
    AddressAnswered {
        mac: Mac,
        /// The address has also just answered an ICMP echo request, which confirms that it is in
        /// use.
        by_ip: bool,
    },
    /// The guard's report about the addresses that a reload has added to the VIP. They are acquired
    /// separately, like a new VIP, before they become part of its hold.
    AddedAddresses { report: VipReport },
    /// An operator moves the VIP here from a machine outside the cluster: acquire it although its
    /// address is in use. Ignored if a member holds or claims it.
    Adopt,
    /// An operator offers the VIP to a machine outside the cluster, such as keepalived, or withdraws
    /// the offer. Meanwhile this node releases the VIP when another machine announces the address,
    /// instead of defending it.
    Offered { is_offered: bool },
    /// The state of the VIP's interface.
    Link { state: LinkState, mac: Mac },
    /// Whether this node reaches other machines on the VIP's network. Not reported before the first
    /// result.
    Neighbour {
        /// A machine on the VIP's network that isn't a member of the cluster, and from which a
        /// packet has just arrived. `None` if no machine answers.
        address: Option<IpAddr>,
    },
    /// Whether a gateway on the VIP's interface answers. `None` if it has none.
    Gateway { answers: Option<bool> },
    /// The verdict of the spread check, which tests with datagrams whether the packets that another
    /// node passes on for the VIP reach this node; see [`VipOrder::SetPeer`](crate::guard::VipOrder::SetPeer).
    SpreadChecked { reached: SpreadCheckResult },
    /// The kernel has the VIP's addresses without answering ARP or ND for them, and may have lacked
    /// them for a while before; see [`VipReport::Hidden`].
    HiddenFromArp,
    /// The released VIP should have kept its open connections (drained), but the kernel doesn't allow
    /// that. So those connections have ended.
    NotDraining,
    /// The number of this node's open connections to the VIP, in reply to
    /// [`Output::CountConnections`](crate::Output::CountConnections).
    ConnectionsCounted { connections: u64 },
    /// The guard has reset the TCP connections of the VIP that `reset` selects, as
    /// [`Output::CountConnections`](crate::Output::CountConnections) has ordered.
    ResetConfirmed { reset: ConnectionsToReset },
    /// A client on this node has opened a connection to the hidden VIP, and has not reached the holder.
    OwnClientStayed,
    /// The `notify` commands for the present state of the VIP have ended.
    Notified { has_failed: bool },
}

impl VipInput {
    /// Whether the input can change the decisions about other VIPs, such as those of a group.
    pub(super) fn concerns_other_vips(&self) -> bool {
        matches!(
            self,
            Self::Adopt
                | Self::Offered { .. }
                | Self::Link { .. }
                | Self::Neighbour { .. }
                | Self::Gateway { .. }
                | Self::SpreadChecked { .. }
                | Self::NotDraining
                | Self::Notified { .. }
        )
    }
}
