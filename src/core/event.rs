//! The core's inputs and outputs.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::connections::Transfers;
use super::ids::{BackendId, CheckId, MemberId, ServiceId, VipId};
use super::message::{Advertisement, Incarnation, Mac, Message, Resignation};
use super::overrides::{Override, OverrideTarget};
use super::services::{Advice, ResolvedAddress, VerdictChange};
use super::time::Time;
use super::transition::{Cause, Transition, Verdict};

/// An event for the core. Ids that the settings don't have are ignored: a reload may have removed them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// An authenticated message from another member.
    Received {
        /// The sender.
        from: MemberId,
        /// The sender's address.
        address: IpAddr,
        /// The sender's incarnation.
        incarnation: Incarnation,
        /// The message.
        message: Message,
    },
    /// The guard of a dead daemon resigned on its behalf.
    GuardResigned {
        /// The member whose daemon is dead.
        of: MemberId,
        /// What the guard released.
        resignation: Resignation,
    },
    /// The lookup of a backend's name has succeeded.
    Resolved {
        /// The backend.
        backend: BackendId,
        /// The configured name.
        name: String,
        /// All its addresses.
        addresses: Vec<ResolvedAddress>,
    },
    /// The result of a backend's health check.
    HealthChecked {
        /// The backend.
        backend: BackendId,
        /// The address that was checked; `None` if the backend's name has none yet.
        address: Option<SocketAddr>,
        /// Whether the check succeeded.
        success: bool,
    },
    /// The result of a `[[check]]` command.
    CommandChecked {
        /// The check.
        check: CheckId,
        /// Whether the command succeeded.
        success: bool,
    },
    /// The number in the file of a `[[check]]`.
    FileChecked {
        /// The check.
        check: CheckId,
        /// The number. The check succeeds with 0.
        number: i16,
    },
    /// Another member's verdicts on a service's backends.
    HealthViews {
        /// The other member.
        member: MemberId,
        /// The service.
        service: ServiceId,
        /// One verdict for each backend, in the file's order.
        verdicts: Vec<Verdict>,
    },
    /// An operator override, given on this node or on another one.
    Override {
        /// What the override applies to.
        target: OverrideTarget,
        /// The override.
        entry: Override,
    },
    /// This node has the state that its peers had before it started.
    Synced,
    /// The transfers of forwarded connections have changed. `None` without a service that the kernel forwards.
    Transfers(Option<Transfers>),
    /// A client's connection to a backend failed, or takes much longer than usual.
    ConnectFailed {
        /// The backend.
        backend: BackendId,
        /// The address of the backend that failed.
        address: SocketAddr,
    },
    /// The agent of a backend has said how the backend is.
    Advised {
        /// The backend.
        backend: BackendId,
        /// The address of the backend that the agent belongs to.
        address: SocketAddr,
        /// What it says.
        advice: Advice,
    },
    /// A service's listeners started or stopped accepting connections.
    Listening {
        /// The service.
        service: ServiceId,
        /// Whether they accept connections.
        listening: bool,
    },
    /// Whether clients are still connected to a VIP through this node, although another one holds it.
    Draining {
        /// The VIP.
        vip: VipId,
        /// Whether they are.
        draining: bool,
    },
    /// The number of open client connections of a service on this node.
    Connections {
        /// The service.
        service: ServiceId,
        /// Open connections.
        active: u64,
    },
    /// The guard holds a VIP.
    Held {
        /// The VIP.
        vip: VipId,
        /// When the guard removes the addresses unless the hold is renewed.
        until: Time,
    },
    /// The guard has removed a VIP's addresses after [`Output::Release`].
    Released {
        /// The VIP.
        vip: VipId,
    },
    /// The guard lost a VIP without an [`Output::Release`].
    HoldLost {
        /// The VIP.
        vip: VipId,
        /// Why.
        cause: Cause,
    },
    /// The guard has read all replies and sent one more ARP or ND probe.
    AddressProbed {
        /// The VIP.
        vip: VipId,
        /// The machines that have just sent such a probe for the VIP themselves: they are about to use the address.
        competitors: Vec<Mac>,
    },
    /// Another machine answered an ARP or ND probe for a VIP, or claimed the address.
    AddressAnswered {
        /// The VIP.
        vip: VipId,
        /// The other machine's link-layer address.
        mac: Mac,
        /// The address has also just answered by IP (ICMP echo).
        by_ip: bool,
    },
    /// The state of a VIP's interface.
    Link {
        /// The VIP.
        vip: VipId,
        /// Whether the interface can have the VIP.
        state: LinkState,
        /// The interface's link-layer address.
        mac: Mac,
    },
    /// Whether this node reaches other machines on a VIP's network. Not reported before the first result.
    Neighbour {
        /// The VIP.
        vip: VipId,
        /// A machine that isn't a member, and from which a packet has just arrived. `None` if no machine answers.
        address: Option<IpAddr>,
    },
    /// An operator moves a VIP here from a machine outside the cluster: acquire it although its address is in use. Ignored if a
    /// member may hold it, or if a majority has to agree.
    Adopt(VipId),
    /// While a VIP is offered, this node releases it when another machine announces the address, instead of defending it.
    Offer {
        /// The VIP.
        vip: VipId,
        /// `false` ends the offer.
        is_offered: bool,
    },
    /// This node has another address of its own.
    OwnAddress(IpAddr),
    /// The incarnation of the guard that may resign on this node's behalf from now on.
    GuardIncarnation(Incarnation),
    /// The guard has installed the fence, which is open only until the holds end. A beacon has to follow before.
    FenceInstalled,
    /// The control loop ran late by more than half an advertisement interval.
    Stalled,
    /// The node is stopping: hand over every VIP and acquire none.
    Shutdown,
    /// A deadline has passed, and everything that arrived before it has been handled.
    Deadline,
}

/// Whether the interface of a VIP can have its addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum LinkState {
    /// It can.
    Up,
    /// It can have only the IPv4 or only the IPv6 addresses.
    Partial,
    /// The interface is missing, is down, or has no carrier.
    #[default]
    Down,
    /// The interface has lost its own addresses, and with them the route to the clients.
    WithoutAddress,
    /// The kernel refuses the addresses, for example because IPv6 is switched off.
    AddressRefused,
}

impl LinkState {
    /// Why this node can't hold the VIP; `None` if it can.
    pub(super) const fn obstacle(self) -> Option<Cause> {
        match self {
            Self::Up | Self::Partial => None,
            Self::Down => Some(Cause::LinkDown),
            Self::WithoutAddress => Some(Cause::WithoutAddress),
            Self::AddressRefused => Some(Cause::AddressRefused),
        }
    }
}

/// An action for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send the advertisement to every known member, and as a beacon over the VIPs' interfaces while this node holds any.
    Advertise(Advertisement),
    /// Answer a member's query.
    Reply {
        /// The member that asked.
        to: MemberId,
        /// The answer.
        advertisement: Advertisement,
    },
    /// Send a peer query: the member answers at once if it is alive.
    QueryPeer {
        /// The member.
        to: MemberId,
    },
    /// Send any other message.
    Send {
        /// The recipient.
        to: MemberId,
        /// The message.
        message: Message,
    },
    /// The guard should hold a VIP until `until`. Repeated as long as this node holds the VIP.
    Hold {
        /// The VIP.
        vip: VipId,
        /// When the guard removes the addresses unless the hold is renewed.
        until: Time,
        /// The term of the hold, for a resignation by the guard.
        term: u32,
    },
    /// The guard should remove a VIP's addresses.
    Release {
        /// The VIP.
        vip: VipId,
        /// Another node takes the VIP at once, and this one works. So open connections can continue here.
        planned: bool,
    },
    /// The guard should announce a VIP (gratuitous ARP, unsolicited neighbour advertisement).
    Announce {
        /// The VIP.
        vip: VipId,
        /// Restart a series of announcements that has just begun, because another holder has just released the VIP.
        anew: bool,
    },
    /// The guard should send an ARP or ND probe for a VIP.
    ProbeAddress {
        /// The VIP.
        vip: VipId,
        /// A link-layer address that is also probed by unicast.
        mac: Option<Mac>,
    },
    /// The guard should try to reach this machine on a VIP's network, because another node reaches it.
    TryNeighbour {
        /// The VIP.
        vip: VipId,
        /// The machine's address.
        address: IpAddr,
    },
    /// The usable addresses of the backends or their shares have changed.
    PoolsChanged,
    /// The verdict on a backend has changed.
    BackendChanged {
        /// The backend.
        backend: BackendId,
        /// The old and the new verdict.
        change: VerdictChange,
    },
    /// Pause a backend's health checks, or resume them at once.
    PauseHealthChecks {
        /// The backend.
        backend: BackendId,
        /// `true` to pause, `false` to resume.
        pause: bool,
    },
    /// An operator override was new to this node and has to reach all members.
    OverrideChanged {
        /// What the override applies to.
        target: OverrideTarget,
        /// The override.
        entry: Override,
    },
    /// A member was removed from the membership: send it nothing more.
    MemberRemoved {
        /// The member.
        member: MemberId,
        /// Its last address.
        address: IpAddr,
    },
    /// Check all addresses of a backend now.
    CheckBackend {
        /// The backend.
        backend: BackendId,
    },
    /// Another machine claims a VIP that this node holds.
    Conflict {
        /// The VIP.
        vip: VipId,
        /// The other machine.
        by: Claimant,
    },
    /// A VIP changed its state on this node.
    Transition(Transition),
}

/// Another machine that claims a VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claimant {
    /// A machine that answered an ARP or ND probe, announced the address, or is about to use it.
    Address(Mac),
    /// A member that advertises that it holds the VIP.
    Member(MemberId),
}

/// What the parts of the core have produced, and the core or the driver still has to act on.
#[derive(Debug, Clone, Default)]
pub(crate) struct Effects {
    pub(crate) outputs: VecDeque<Output>,
    /// Counts the changes that status and metrics have to show.
    pub(crate) revision: u64,
    /// An advertisement is due at once.
    pub(crate) advertise_now: bool,
}

impl Effects {
    pub(crate) fn push(&mut self, output: Output) {
        self.outputs.push_back(output);
    }

    /// Lets the status and the other nodes have a change at once.
    pub(crate) fn publish_change(&mut self) {
        self.revision += 1;
        self.advertise_now = true;
    }
}
