//! The core's inputs and outputs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::guard::{ConnectionsToReset, SpreadCheckResult, VipOrder, VipReport};
use crate::members::NodeRecord;
use crate::model::{
    Advertisement, AgentAdvice, BackendId, BackendLoads, Cause, CheckFailure, CheckId,
    CommandFailure, ConnectionList, Incarnation, LinkState, Mac, MemberId, Message, Override,
    OverrideStamp, OverrideTarget, Resignation, ResolvedAddress, ServiceId, Time, Transition,
    Verdict, VerdictChange, VipId,
};
use crate::path_checks;

/// An event that the daemon passes to the core, such as a message, a check result or a report of
/// the guard. An input about an unknown VIP, service or backend is ignored: a reload may have
/// removed it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(
    missing_docs,
    reason = "the description of a variant covers its obvious fields"
)]
#[derive(strum::EnumDiscriminants)]
#[strum_discriminants(
    name(InputKind),
    derive(strum::VariantArray),
    doc = "An [`Input`] without its values."
)]
#[allow(clippy::large_enum_variant, reason = "most inputs are advertisements")]
pub enum Input {
    /// An authenticated message from another member. `age` is how long it has waited in the socket.
    Received {
        from: MemberId,
        address: IpAddr,
        incarnation: Incarnation,
        message: Message,
        age: Duration,
    },
    /// An authenticated message has a format that this version can't read. Its sender may hold any
    /// VIP.
    OtherVersion,
    /// A node at this address has proven that it has the cluster's secret, so it should get this
    /// node's advertisements.
    Contact(IpAddr),
    /// The DNS result for a host name in `seeds`. It has at least one address.
    SeedResolved {
        host: String,
        addresses: Vec<IpAddr>,
    },
    /// The values that a running member has published by gossip. `wall_clock` is this node's
    /// present time, in milliseconds since the Unix epoch.
    Gossip {
        member: MemberId,
        values: MemberGossip,
        wall_clock: u64,
    },
    /// An operator removes a node from the roster of the cluster's nodes. That applies to a node
    /// that doesn't run, and that the configuration file doesn't name.
    Forget(MemberId),
    /// The guard process of member `of` has given up a VIP on that member's behalf, because the
    /// member's daemon has died or hangs.
    GuardResigned {
        of: MemberId,
        resignation: Resignation,
    },
    /// The lookup of a backend's configured name has found these addresses.
    Resolved {
        backend: BackendId,
        name: String,
        addresses: Vec<ResolvedAddress>,
        /// Why the lookup has failed, if it has.
        failure: Option<String>,
    },
    /// The result of a backend's health check.
    HealthChecked {
        backend: BackendId,
        /// The address that was checked; `None` if the backend's name has none yet.
        address: Option<SocketAddr>,
        /// Why the health check has failed; `None` if it has succeeded.
        failure: Option<CheckFailure>,
        /// How long ago the check began.
        age: Duration,
        /// The health check ran between two regular ones, so a failure doesn't count towards
        /// `fall`, the number of failures after which a backend is down.
        is_extra: bool,
    },
    /// A health check has had the same result as several times before. Such a result doesn't wake
    /// the control loop, so `at` tells when the check began.
    HealthRepeated {
        backend: BackendId,
        address: Option<SocketAddr>,
        /// Why the health check has failed; `None` if it has succeeded.
        failure: Option<CheckFailure>,
        at: Time,
        /// How long the check took.
        duration: Duration,
    },
    /// The result of a `[[check]]` command.
    CommandChecked {
        check: CheckId,
        failure: Option<CommandFailure>,
        /// How long ago the `[[check]]` command was started.
        age: Duration,
        /// [`Output::RunCheck`] has caused this run outside the schedule. So it doesn't count
        /// towards `rise` and `fall`, the numbers of equal results that change the check's verdict.
        is_extra: bool,
    },
    /// The number that a `[[check]]` has read from its file. The check succeeds with 0.
    FileChecked { check: CheckId, number: i16 },
    /// The verdicts (up, down or unknown) of another member's health checks on the backends of a
    /// service.
    HealthViews {
        member: MemberId,
        service: ServiceId,
        /// One health verdict for each backend of the service, in the order of the configuration
        /// file.
        verdicts: Vec<Verdict>,
    },
    /// An operator override, such as the drain of a backend or the move of a VIP, given on this
    /// node or on another one.
    Override {
        target: OverrideTarget,
        entry: Override,
    },
    /// This starting node has received its peers' gossip state, such as operator overrides.
    Synced,
    /// The new state of the bulk syncs in which the nodes send each other their kernel-forwarded
    /// connections. `None` without a service that the kernel forwards.
    Transfers(Option<Transfers>),
    /// The `notify` commands for the present state of a VIP have ended.
    Notified { vip: VipId, has_failed: bool },
    /// A client's connect to a backend takes much longer than usual.
    ConnectOverdue {
        backend: BackendId,
        address: SocketAddr,
    },
    /// A client has been connected to a backend's address in
    /// [`Pool::avoided`](crate::Pool::avoided), that is, one at which an earlier connect had failed
    /// or was overdue.
    ConnectSucceeded {
        backend: BackendId,
        address: SocketAddr,
    },
    /// A client's connection to a backend was refused, or has reached `timeout.connect`.
    ConnectFailed {
        backend: BackendId,
        address: SocketAddr,
    },
    /// The result of an agent check (as in HAProxy) at one address of a backend.
    Advised {
        backend: BackendId,
        address: SocketAddr,
        advice: AgentAdvice,
        /// Set if the agent check (as in HAProxy) reports the backend's address as down.
        failure: Option<CheckFailure>,
    },
    /// A service's listeners started or stopped accepting connections.
    Listening { service: ServiceId, listening: bool },
    /// The number of this node's open connections to a VIP, in reply to
    /// [`Output::CountConnections`].
    ConnectionsCounted { vip: VipId, connections: u64 },
    /// The guard has reset the TCP connections of a VIP that `reset` selects, as
    /// [`Output::CountConnections`] has ordered.
    ResetConfirmed {
        vip: VipId,
        reset: ConnectionsToReset,
    },
    /// The guard has listed some of this node's TCP connections. The core sends the list to the
    /// other members, which reset these clients if this node dies.
    ConnectionsListed(ConnectionList),
    /// The kernel has a VIP's addresses without answering ARP or ND for them, and may have lacked
    /// them for a while before; see [`VipReport::Hidden`].
    Hidden { vip: VipId },
    /// A released VIP should have kept its open connections (drained), but the kernel doesn't allow
    /// that. So those connections have ended.
    NotDraining { vip: VipId },
    /// Whether the kernel refuses the rules that pass the packets of unknown connections on to the
    /// next node.
    RingRefused(bool),
    /// The verdict of the spread check, which tests with datagrams whether the packets that another
    /// node passes on for a VIP reach this node; see [`VipOrder::SetPeer`].
    Reached {
        vip: VipId,
        reached: SpreadCheckResult,
    },
    /// The guard holds a VIP, and removes its addresses at `until` unless the hold is renewed.
    Held { vip: VipId, until: Time },
    /// The guard has removed a VIP's addresses after [`VipOrder::Release`].
    Released { vip: VipId },
    /// This node has lost the addresses of a VIP without a [`VipOrder::Release`], for example
    /// because the hold has expired or another program has removed them.
    HoldLost { vip: VipId, cause: Cause },
    /// The guard has read all replies to earlier probes, and has sent one more ARP or ND probe that
    /// tests whether another machine uses a VIP's address.
    AddressProbed {
        vip: VipId,
        /// Repeats the time in the probe's order, so that the core can match the two.
        requested_at: Time,
        /// The other machines that have just probed the VIP themselves: they are about to use the
        /// address.
        competitors: Vec<Mac>,
    },
    /// Another machine answered an ARP or ND probe for a VIP, or claimed the address.
    AddressAnswered {
        vip: VipId,
        mac: Mac,
        /// The address has also just answered an ICMP echo request, which confirms that it is in
        /// use.
        by_ip: bool,
    },
    /// The state of a VIP's interface.
    Link {
        vip: VipId,
        state: LinkState,
        mac: Mac,
    },
    /// Whether this node reaches other machines on a VIP's network. Not reported before the first
    /// result.
    Neighbour {
        vip: VipId,
        /// A machine on the VIP's network that isn't a member of the cluster, and from which a
        /// packet has just arrived. `None` if no machine answers.
        address: Option<IpAddr>,
    },
    /// Whether a gateway on a VIP's interface answers. `None` if it has none.
    Gateway { vip: VipId, answers: Option<bool> },
    /// A new result of the path check that has this number in [`Output::CheckPaths`].
    PathChecked {
        number: u64,
        outcome: path_checks::PathCheckOutcome,
    },
    /// The facts about this machine that the path checks need, such as its routes, listeners and
    /// the state of its conntrack table. They arrive about once a second.
    Host(path_checks::Host),
    /// The proxy's report about its clients, which can confirm or contradict a failed path check.
    /// It arrives about once a second, and in each round of the control loop while a path check
    /// fails.
    Clients(path_checks::ClientActivity),
    /// An operator moves a VIP here from a machine outside the cluster: acquire it although its
    /// address is in use. Ignored if a member holds or claims it.
    Adopt(VipId),
    /// The guard's report about the addresses that a reload has added to a VIP. They are acquired
    /// separately, like a new VIP, before they become part of its hold.
    Addition { vip: VipId, report: VipReport },
    /// An operator offers a VIP to a machine outside the cluster, such as keepalived, or withdraws
    /// the offer. Meanwhile this node releases the VIP when another machine announces the address,
    /// instead of defending it.
    Offer { vip: VipId, is_offered: bool },
    /// This node's own IP address has changed.
    OwnAddress(IpAddr),
    /// The id of the run of the guard process that may resign from VIPs on this node's behalf from
    /// now on.
    GuardIncarnation(Incarnation),
    /// Whether a guard, the privileged process that adds and removes addresses, has started and
    /// takes orders.
    GuardRuns(bool),
    /// The guard has installed the fence, the packet filter that silences a hung node's VIPs. It
    /// lets packets pass only until the present holds end, so the core has to extend that by a
    /// beacon (multicast advertisement) before then.
    FenceInstalled,
    /// The daemon's process has not run for about this time.
    Paused(Duration),
    /// The node is stopping: hand over every VIP and acquire none. A second request ends the wait
    /// for open connections.
    Shutdown,
    /// Whether an upgrade is starting a new daemon that will be a witness, a node that holds no
    /// VIP. The present daemon then hands its VIPs over first.
    BecomesWitness(bool),
    /// This node's open connections and waiting clients at each backend, in reply to
    /// [`Output::CountBackendLoads`].
    BackendLoads(BackendLoads),
}

impl Input {
    /// Whether every VIP has to be decided again after this input. That is false for the frequent
    /// inputs: the code that records one of them wakes only the VIPs that it concerns.
    pub(crate) fn always_concerns_all_vips(&self) -> bool {
        !matches!(
            self,
            Self::Held { .. }
                | Self::Released { .. }
                | Self::HoldLost { .. }
                | Self::AddressProbed { .. }
                | Self::AddressAnswered { .. }
                | Self::Addition { .. }
                | Self::ConnectionsCounted { .. }
                | Self::ResetConfirmed { .. }
                | Self::Hidden { .. }
                | Self::ConnectionsListed(_)
                | Self::Received { .. }
                | Self::Contact(_)
                | Self::Gossip { .. }
                | Self::HealthChecked { .. }
                | Self::HealthRepeated { .. }
                | Self::ConnectOverdue { .. }
                | Self::ConnectSucceeded { .. }
                | Self::CommandChecked { .. }
                | Self::FileChecked { .. }
                | Self::PathChecked { .. }
                | Self::Host(_)
                | Self::Clients(_)
                | Self::BackendLoads(_)
        )
    }
}

/// The values that a member publishes by gossip and that the core needs, to maintain the list of
/// the cluster's nodes and to end operator overrides whose target is gone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberGossip {
    /// The address of the member's admin server, if other machines can reach it.
    pub admin: Option<SocketAddr>,
    /// The nodes that the member has on record but that don't run: its
    /// [`Roster::absent_node_records`](crate::Roster::absent_node_records).
    pub absent_nodes: Vec<(MemberId, NodeRecord)>,
    /// The stamps of the operator overrides whose backend, VIP or node the member doesn't have: its
    /// [`Core::orphaned_overrides`](crate::Core::orphaned_overrides).
    pub orphaned_overrides: BTreeSet<OverrideStamp>,
}

/// The state of the bulk syncs in which nodes send each other their kernel-forwarded connections.
/// Nodes are given by their addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfers {
    /// The nodes whose kernel-forwarded connections have all been replicated to this node.
    pub received: BTreeSet<IpAddr>,
    /// The nodes that have acknowledged all of this node's connections. A node that falls behind
    /// leaves this set again.
    pub confirmed: BTreeSet<IpAddr>,
    /// A counter that increases while a bulk sync makes progress.
    pub progress: u64,
}

/// An action that the core asks the daemon to carry out, because the core does no I/O itself.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(
    missing_docs,
    reason = "the description of a variant covers its obvious fields"
)]
pub enum Output {
    /// Send this node's advertisement to all known nodes by unicast. While this node holds a VIP,
    /// also send it by multicast over the VIPs' interfaces, as a beacon.
    Advertise(Advertisement),
    /// Send a message to one member.
    Send { to: MemberId, message: Message },
    /// Send the guard process an order about a VIP, such as to probe, hold or release its
    /// addresses.
    Order(VipId, VipOrder),
    /// Send the guard the new [shares](crate::VipInstance::connection_shares) of a VIP, which determine how
    /// it spreads new connections over the nodes.
    SharesChanged { vip: VipId },
    /// Count the open connections to the addresses of a VIP, and then reset those that `reset`
    /// selects. [`Input::ConnectionsCounted`] returns the number.
    CountConnections {
        vip: VipId,
        reset: ConnectionsToReset,
    },
    /// Close the connections to the addresses of a draining VIP: those of one service, or with
    /// `None` those of all services.
    CutConnections {
        vip: VipId,
        service: Option<ServiceId>,
    },
    /// Let the guard send a SYN-ACK to these clients of a dead node, so that they get a reset.
    ResetClients(ConnectionList),
    /// Run exactly these path checks (test connections) from now on. The key is the number that
    /// identifies a check's results. A running check whose number is in the map continues
    /// undisturbed.
    CheckPaths(BTreeMap<u64, path_checks::PlannedPathCheck>),
    /// Let the guard test by ARP or ND whether it reaches this machine on a VIP's network. Another
    /// node reaches it, so it is a useful test of this node's connectivity.
    TryNeighbour { vip: VipId, address: IpAddr },
    /// The usable addresses of the backends, or their weights in the load balancing, have changed.
    /// So the proxy needs the new pools.
    PoolsChanged,
    /// This node's shares of the backends' cluster-wide `max_connections` have changed. The proxy
    /// needs the new [`backend_shares`](crate::Core::backend_shares).
    BackendSharesChanged,
    /// Count this node's open connections and waiting clients at each backend, after the proxy has
    /// got its latest shares of the connection limits. [`Input::BackendLoads`] returns the numbers.
    CountBackendLoads,
    /// The health verdict (up, down or unknown) on a backend has changed.
    BackendChanged {
        backend: BackendId,
        change: VerdictChange,
    },
    /// Pause a backend's health checks, or resume them at once.
    PauseHealthChecks { backend: BackendId, pause: bool },
    /// An operator override was new to this node and has to reach all members.
    OverrideChanged { entry: Override },
    /// A member has expired, so this node has removed its advertisement and its verdicts on
    /// backends.
    MemberRemoved { member: MemberId },
    /// The [roster](crate::Roster), the list of the cluster's nodes, has changed. The addresses to
    /// which advertisements go may have changed with it.
    RosterChanged,
    /// Run the health check of all addresses of a backend now.
    CheckBackend { backend: BackendId },
    /// Run a `[[check]]` once now, without a change of its schedule.
    RunCheck { check: CheckId },
    /// Let the next health check of a UDP backend also test whether the clients' port is closed.
    SuspectPort {
        backend: BackendId,
        address: SocketAddr,
    },
    /// Another machine claims a VIP that this node holds.
    Conflict { vip: VipId, by: Claimant },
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

/// The side effects that the parts of the core collect during a round of the control loop: outputs
/// for the daemon to carry out, and requests to the core itself.
#[derive(Debug, Clone, Default)]
pub(crate) struct Effects {
    pub(crate) outputs: VecDeque<Output>,
    /// Counts the changes that status and metrics have to show.
    pub(crate) revision: u64,
    /// An advertisement is due at once.
    pub(crate) advertise_now: bool,
    /// Something has changed that all VIPs depend on, so each has to be decided again.
    pub(crate) wakes_all_vips: bool,
    /// The addresses or the limits of backends may have changed.
    pub(crate) has_other_pools: bool,
}

impl Effects {
    pub(crate) fn push(&mut self, output: Output) {
        self.has_other_pools |= matches!(output, Output::PoolsChanged);
        self.outputs.push_back(output);
    }

    /// Orders a health check of these backends at once.
    pub(crate) fn request_health_checks(&mut self, backends: impl IntoIterator<Item = BackendId>) {
        for backend in backends {
            self.push(Output::CheckBackend { backend });
        }
    }

    /// Records a change of this node's state that the status has to show, and that is advertised to
    /// the other nodes at once.
    pub(crate) fn publish_change(&mut self) {
        self.revision += 1;
        self.advertise_now = true;
    }

    /// Records a change that concerns the whole node. It is shown and advertised as with
    /// [`publish_change`](Self::publish_change), and all VIPs are decided again.
    pub(crate) fn publish_node_change(&mut self) {
        self.publish_change();
        self.wakes_all_vips = true;
    }
}
