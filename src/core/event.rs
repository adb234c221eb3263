//! The core's inputs and outputs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::guard::{Reached, Reset, VipOrder, VipReport};
use crate::members::NodeRecord;
use crate::model::{
    Advertisement, Advice, BackendId, BackendLoads, Cause, CheckFailure, CheckId, CommandFailure,
    ConnectionList, Incarnation, LinkState, Mac, MemberId, Message, Override, OverrideTarget,
    Resignation, ResolvedAddress, ServiceId, Stamp, Time, Transition, Verdict, VerdictChange,
    VipId,
};
use crate::path_checks;

/// An event for the core. Ids that the settings don't have are ignored: a reload may have removed
/// them.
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
    /// A node at this address has proven that it has the secret.
    Contact(IpAddr),
    /// The DNS result for a host name in `seeds`. It has at least one address.
    SeedResolved {
        host: String,
        addresses: Vec<IpAddr>,
    },
    /// What a running member has published by gossip. `wall_clock` is this node's, in milliseconds since
    /// the epoch.
    Gossip {
        member: MemberId,
        values: MemberGossip,
        wall_clock: u64,
    },
    /// An operator removes an absent node that the file doesn't name.
    Forget(MemberId),
    /// The guard of a member's dead daemon resigned on its behalf.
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
        /// `None` if the check has succeeded.
        failure: Option<CheckFailure>,
        /// How long ago the check began.
        age: Duration,
        /// The check ran between two regular ones, so a failure doesn't count for `fall`.
        is_extra: bool,
    },
    /// A health check has had the same result as several times before. Such a result doesn't wake
    /// the control loop, so `at` tells when the check began.
    HealthRepeated {
        backend: BackendId,
        address: Option<SocketAddr>,
        /// `None` if the check has succeeded.
        failure: Option<CheckFailure>,
        at: Time,
        /// How long the check took.
        duration: Duration,
    },
    /// The result of a `[[check]]` command.
    CommandChecked {
        check: CheckId,
        failure: Option<CommandFailure>,
        /// How long ago the run began.
        age: Duration,
        /// [`Output::RunCheck`] has caused the run, so it doesn't count for `rise` and `fall`.
        is_extra: bool,
    },
    /// The number that a `[[check]]` has read from its file. The check succeeds with 0.
    FileChecked { check: CheckId, number: i16 },
    /// Another member's verdicts on a service's backends.
    HealthViews {
        member: MemberId,
        service: ServiceId,
        /// One verdict for each backend, in the file's order.
        verdicts: Vec<Verdict>,
    },
    /// An operator override, given on this node or on another one.
    Override {
        target: OverrideTarget,
        entry: Override,
    },
    /// This starting node has received its peers' gossip state, such as operator overrides.
    Synced,
    /// The bulk syncs of kernel-forwarded connections have changed their state. `None` without a
    /// service that the kernel forwards.
    Transfers(Option<Transfers>),
    /// The `notify` commands for the present state of a VIP have ended.
    Notified { vip: VipId, has_failed: bool },
    /// A client's connect to a backend takes much longer than usual.
    ConnectOverdue {
        backend: BackendId,
        address: SocketAddr,
    },
    /// A client has been connected to an address of [`Pool::avoided`](crate::Pool::avoided).
    ConnectSucceeded {
        backend: BackendId,
        address: SocketAddr,
    },
    /// A client's connection to a backend was refused, or has reached `timeout.connect`.
    ConnectFailed {
        backend: BackendId,
        address: SocketAddr,
    },
    /// The report of the agent at one address of a backend.
    Advised {
        backend: BackendId,
        address: SocketAddr,
        advice: Advice,
        /// Set if the agent reports the address as down.
        failure: Option<CheckFailure>,
    },
    /// A service's listeners started or stopped accepting connections.
    Listening { service: ServiceId, listening: bool },
    /// The result of [`Output::CountConnections`].
    ConnectionsCounted { vip: VipId, connections: u64 },
    /// The guard has carried out these resets of [`Output::CountConnections`].
    ResetConfirmed { vip: VipId, reset: Reset },
    /// The guard has listed some of this node's connections, for the other members.
    ConnectionsListed(ConnectionList),
    /// See [`VipReport::Hidden`].
    Hidden { vip: VipId },
    /// The kernel refuses what a VIP needs to drain, so its open connections have ended.
    NotDraining { vip: VipId },
    /// Whether the kernel refuses the rules that pass packets to other nodes.
    RingRefused(bool),
    /// The verdict of the spread check; see [`VipOrder::SetPeer`].
    Reached { vip: VipId, reached: Reached },
    /// The guard holds a VIP, and removes its addresses at `until` unless the hold is renewed.
    Held { vip: VipId, until: Time },
    /// The guard has removed a VIP's addresses after [`VipOrder::Release`].
    Released { vip: VipId },
    /// The guard lost a VIP without a [`VipOrder::Release`].
    HoldLost { vip: VipId, cause: Cause },
    /// The guard has read all replies and sent one more ARP or ND probe.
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
        /// The address has also just answered by IP (ICMP echo).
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
        /// A machine that isn't a member, and from which a packet has just arrived. `None` if no
        /// machine answers.
        address: Option<IpAddr>,
    },
    /// Whether a gateway on a VIP's interface answers. `None` if it has none.
    Gateway { vip: VipId, answers: Option<bool> },
    /// A new result of the path check that has this number in [`Output::CheckPaths`].
    PathChecked {
        number: u64,
        outcome: path_checks::Outcome,
    },
    /// The state of this machine's routes and of its conntrack table. It arrives about once a
    /// second.
    Host(path_checks::Host),
    /// The proxy's report about its clients. It arrives about once a second, and in each round
    /// while a path check fails.
    Clients(path_checks::Clients),
    /// An operator moves a VIP here from a machine outside the cluster: acquire it although its
    /// address is in use. Ignored if a member holds or claims it.
    Adopt(VipId),
    /// The guard's report about the addresses that a reload has added to a VIP.
    Addition { vip: VipId, report: VipReport },
    /// An operator offers a VIP to a machine outside the cluster, such as keepalived, or withdraws
    /// the offer. Meanwhile this node releases the VIP when another machine announces the address,
    /// instead of defending it.
    Offer { vip: VipId, is_offered: bool },
    /// This node's own IP address has changed.
    OwnAddress(IpAddr),
    /// The incarnation of the guard that may resign on this node's behalf from now on.
    GuardIncarnation(Incarnation),
    /// Whether a guard has started and takes orders.
    GuardRuns(bool),
    /// The guard has installed the fence, which stays open only until the present holds end. The
    /// core has to send a beacon before then.
    FenceInstalled,
    /// The daemon's process has not run for about this time.
    Paused(Duration),
    /// The node is stopping: hand over every VIP and acquire none. A second request ends the
    /// draining.
    Shutdown,
    /// Whether a new daemon is starting that will be a witness. This one hands its VIPs over first.
    BecomesWitness(bool),
    /// The result of [`Output::CountBackendLoads`].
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

/// The gossip values of a member that the roster and the end of overrides depend on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberGossip {
    /// The address of the member's admin server, if other machines can reach it.
    pub admin: Option<SocketAddr>,
    /// The member's [`Roster::absent`](crate::Roster::absent).
    pub absent_nodes: Vec<(MemberId, NodeRecord)>,
    /// The member's [`Core::orphaned_overrides`](crate::Core::orphaned_overrides).
    pub orphaned_overrides: BTreeSet<Stamp>,
}

/// The state of the bulk syncs in which nodes send each other their kernel-forwarded connections.
/// Nodes are given by their addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfers {
    /// The nodes whose connections have all arrived on this node.
    pub received: BTreeSet<IpAddr>,
    /// The nodes that have acknowledged all of this node's connections. A node that falls behind
    /// leaves this set again.
    pub confirmed: BTreeSet<IpAddr>,
    /// A counter that increases while a bulk sync makes progress.
    pub progress: u64,
}

/// An action for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(
    missing_docs,
    reason = "the description of a variant covers its obvious fields"
)]
pub enum Output {
    /// Send the advertisement to the roster's recipients, and as a beacon over the VIPs' interfaces
    /// while this node holds any.
    Advertise(Advertisement),
    /// Send a message to one member.
    Send { to: MemberId, message: Message },
    /// An order for the guard.
    Order(VipId, VipOrder),
    /// The guard needs the new [`shares`](crate::VipInstance::shares) of a VIP.
    SharesChanged { vip: VipId },
    /// Count the open connections to the addresses of a VIP, and then reset those that `reset`
    /// selects. [`Input::ConnectionsCounted`] returns the number.
    CountConnections { vip: VipId, reset: Reset },
    /// Close the connections to the addresses of a draining VIP: those of one service, or with
    /// `None` those of all services.
    CutConnections {
        vip: VipId,
        service: Option<ServiceId>,
    },
    /// Let the guard send a SYN-ACK to these clients of a dead node, so that they get a reset.
    ResetClients(ConnectionList),
    /// Run exactly these path checks from now on. A running check whose number is in the map
    /// continues undisturbed.
    CheckPaths(BTreeMap<u64, path_checks::Check>),
    /// The guard should try to reach this machine on a VIP's network, because another node reaches
    /// it.
    TryNeighbour { vip: VipId, address: IpAddr },
    /// The usable addresses of the backends or their shares have changed.
    PoolsChanged,
    /// The proxy needs the new [`backend_shares`](crate::Core::backend_shares).
    BackendSharesChanged,
    /// Count this node's clients at each backend, after the proxy has got the latest shares.
    /// [`Input::BackendLoads`] returns the numbers.
    CountBackendLoads,
    /// The verdict on a backend has changed.
    BackendChanged {
        backend: BackendId,
        change: VerdictChange,
    },
    /// Pause a backend's health checks, or resume them at once.
    PauseHealthChecks { backend: BackendId, pause: bool },
    /// An operator override was new to this node and has to reach all members.
    OverrideChanged { entry: Override },
    /// A member's advertisement and its health views were removed.
    MemberRemoved { member: MemberId },
    /// The [roster](crate::Roster) has changed, and perhaps its recipients.
    RosterChanged,
    /// Check all addresses of a backend now.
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

/// The side effects that the parts of the core collect during a round: outputs for the driver, and
/// requests to the core itself.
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
    pub(crate) fn check_backends(&mut self, backends: impl IntoIterator<Item = BackendId>) {
        for backend in backends {
            self.push(Output::CheckBackend { backend });
        }
    }

    /// Marks a change that the status has to show, and that is advertised to the other nodes at
    /// once.
    pub(crate) fn publish_change(&mut self) {
        self.revision += 1;
        self.advertise_now = true;
    }

    /// Marks a change as [`publish_change`](Self::publish_change) does, and lets all VIPs be
    /// decided again.
    pub(crate) fn publish_node_change(&mut self) {
        self.publish_change();
        self.wakes_all_vips = true;
    }
}
