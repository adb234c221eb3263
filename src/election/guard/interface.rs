//! What the guard's process tells its state machine, and what it is told to do.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

#[cfg(doc)]
use super::{GuardedVip, VipReport};

use super::index::{AddressRange, InterfaceIndex, VipIndex};
use super::protocol::{ConnectionsToReset, ProbeTarget, Report, SpreadCheckResult, VipOrder};
use super::reachability::Network;
use chinthe_model::{Mac, Resignation, VipId};

/// An input of the guard's state machine: an order of the daemon, a timer, a result from the
/// kernel, or a packet from the network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GuardEvent {
    /// The daemon's orders from one packet have arrived.
    Orders(Vec<(VipId, VipOrder)>),
    /// The daemon has closed the channel, or has died.
    DaemonEnded,
    /// The guard has read all orders and packets, and can now do the work whose time has come.
    Deadline,
    /// The kernel has finished the last action. The list has the VIPs for which it failed.
    Finished(Vec<VipIndex>),
    /// The kernel has finished [`GuardAction::Renew`]. The list has the VIPs for which it failed.
    Renewed(Vec<VipIndex>),
    /// The kernel refuses the firewall rules for hidden VIPs. These are VIPs that this node keeps
    /// on the loopback interface for its open connections, without answering ARP or ND for them.
    RingRulesRefused,
    /// A check has found the fence of a VIP open (true) or closed.
    FenceChecked(VipIndex, bool),
    /// The previous guard process has left this VIP on the loopback interface, where it was kept
    /// for draining connections.
    WasDraining(VipIndex),
    /// The interface of a VIP lacks one of its addresses.
    AddressMissing(VipIndex),
    /// A VIP has to be announced again: its interface has another MAC address, or can now have more
    /// of the VIP's addresses, for example because IPv6 was switched on.
    InterfaceChanged(VipIndex),
    /// The machine with this MAC address has announced a VIP's address by ARP or ND, or has
    /// answered a probe for it.
    Claimed(VipIndex, Mac),
    /// The machine with this MAC address has sent an ARP or ND probe for a VIP's address, so it may
    /// be about to take that address.
    Probed(VipIndex, Mac),
    /// An address of a VIP has answered an ICMP echo request.
    EchoReply(VipIndex),

    /// The daemon has sent the MAC addresses of the other nodes.
    Nodes(BTreeSet<Mac>),
    /// Another node reaches the machine with this IP address on the network of an interface. The
    /// guard tests whether this node reaches that machine, too.
    TryNeighbour(InterfaceIndex, IpAddr),
    /// An ARP or ND packet has arrived on an interface, from an address that is not a VIP.
    Heard(InterfaceIndex, IpAddr, Mac),
    /// The result of [`GuardAction::ReadNetworks`]: the gateways and neighbours of the VIPs'
    /// interfaces.
    Networks(Vec<Network>),
    /// The result of [`GuardAction::CheckSpreading`] for a VIP: which test datagrams have come back
    /// from the node with this MAC address.
    SpreadingChecked(VipIndex, Mac, SpreadCheckResult),
    /// Since the last renewal of the firewall rules, this node has passed packets of a VIP on to
    /// another node, because it doesn't have their connections.
    PassedOn {
        /// The packets that were passed on are IPv6 (true) or IPv4.
        is_ipv6: bool,
        /// The host's firewall has let at least one of the passed-on packets out.
        have_left: bool,
    },
}

/// An action that the guard's state machine asks the guard process to carry out. The process
/// finishes each action before it asks for the next one, except for `Renew`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GuardAction {
    /// Queues a report for the daemon. The process sends the queue before it waits, and when no
    /// action is left.
    Report(Report),
    /// Sends the queued reports to the daemon at once.
    SendReports,
    /// Reports the state of all interfaces to the daemon.
    ReportInterfaces,
    /// Reads the state of the interfaces. [`GuardEvent::Finished`] has the VIPs whose interfaces
    /// can't have them.
    ReadInterfaces,

    /// Removes the stale addresses of an earlier guard: these VIPs from their interfaces, and all
    /// VIPs that don't drain from the loopback interface. The process exits if the kernel refuses
    /// that. [`GuardEvent::AddressMissing`] follows for each VIP that was taken over from the
    /// earlier guard, but whose addresses are gone.
    RemoveLeftovers(Vec<VipIndex>),
    /// Adds the addresses of VIPs to their interfaces, or to the loopback interface if they drain.
    /// [`GuardEvent::Finished`] follows.
    AddAddresses(Vec<VipIndex>),
    /// Removes VIPs from their interfaces. [`GuardEvent::Finished`] follows.
    RemoveAddresses(Vec<VipIndex>),
    /// Removes VIPs from the loopback interface. [`GuardEvent::Finished`] follows.
    RemoveFromLoopback(Vec<VipIndex>),
    /// Starts to renew what would expire in the kernel: the firewall rules for VIPs that drain on
    /// the loopback interface, and for these VIPs the address lifetimes and the fence. Unless the list is empty, [`GuardEvent::Renewed`]
    /// follows, and [`GuardEvent::FenceChecked`] for each held VIP.
    Renew(Vec<VipIndex>),
    /// Waits until the kernel has finished the running renewal of addresses and rules, which
    /// [`GuardEvent::Renewed`] reports.
    AwaitRenewal,
    /// Updates the firewall rules that hide draining VIPs from ARP and ND, and that pass packets of
    /// unknown connections to the next node. [`GuardedVip::needs_hiding_from_arp`] and
    /// [`GuardedVip::needs_rules_to_pass_on_packets`] select the VIPs.
    UpdateRingRules,
    /// Resets the TCP connections of all programs at the addresses of VIPs.
    ResetConnections(Vec<VipIndex>),
    /// Starts to reset the ordered kinds of a VIP's TCP connections, as far as
    /// [`GuardedVip::applicable_resets`] allows. Then reports the number of remaining connections
    /// with [`VipReport::Connections`].
    CountConnections(VipIndex, ConnectionsToReset),

    /// Replaces all rules of the fence,
    /// according to [`GuardedVip::fence_open_for`] and [`GuardedVip::is_fence_suspended`].
    InstallFence,
    /// Adds VIPs to the fence, and lets their packets
    /// pass for [`GuardedVip::fence_open_for`].
    OpenFence(Vec<VipIndex>),
    /// Makes the fence pass the packets of VIPs for
    /// at least [`GuardedVip::fence_open_for`], even if it has closed. This must never shorten the
    /// time: the daemon's multicast advertisements extend it too, and the guard may not have seen
    /// the latest ones.
    ExtendFence(Vec<VipIndex>),
    /// Lets the kernel drop all packets from and to VIPs.
    CloseFence(Vec<VipIndex>),
    /// Removes VIPs whose addresses are gone from the fence.
    RemoveFence(Vec<VipIndex>),
    /// Removes all rules of the fence, before the
    /// guard exits.
    UninstallFence,

    /// Announces VIPs by gratuitous ARP or ND, and reports [`VipReport::Announced`] for each. The
    /// flag is true for the first announcement since this node took the VIP.
    Announce(Vec<(VipIndex, bool)>),
    /// Reads the ARP, ND and ICMP packets of other machines, and passes them to the guard as
    /// events.
    ReadAnswers,
    /// Sends ICMP echo requests to a range of a VIP's addresses.
    Ping(VipIndex, AddressRange),
    /// Sends ARP or ND probes for a range of a VIP's addresses.
    Probe(VipIndex, AddressRange, ProbeTarget),
    /// Reads the ARP packets of other machines and passes them to the guard as events. Then reports
    /// the gateways and neighbours of the VIPs' interfaces with [`GuardEvent::Networks`].
    ReadNetworks,
    /// Starts to read the kernel's routes and neighbours again.
    ReadRoutes,
    /// Sends ARP or ND requests for these addresses on an interface. A request goes by unicast if
    /// its entry has a MAC address.
    Ask(InterfaceIndex, Vec<(IpAddr, Option<Mac>)>),
    /// Runs one attempt of the spread check, which tests whether a VIP's packets arrive here when
    /// another node passes them on. Renews the rules that spread clients over the nodes, and sends
    /// test datagrams for each VIP to the given MAC address. [`GuardEvent::SpreadingChecked`]
    /// follows, with the replies since the previous attempt.
    CheckSpreading(Vec<(VipIndex, Mac)>),
    /// Announces to the other nodes that this node has released VIPs, on behalf of a daemon that is
    /// dead or hangs.
    Resign(Vec<Resignation>),
    /// Waits for this time.
    Pause(Duration),
    /// Ends the process.
    Exit,
}
