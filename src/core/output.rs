//! The core's outputs, and the side effects that its parts collect during a round.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};

use crate::model::{
    Advertisement, BackendId, CheckId, ConnectionList, Mac, MemberId, Message, OverrideStamp,
    OverrideTarget, OverrideValue, Owner, ServiceId, Transition, VerdictChange, VipId, WriterCause,
};
use crate::path_checks;
use chinthe_election::AttemptFailure;
use chinthe_election::guard::{ConnectionsToReset, VipOrder};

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
    /// selects. [`VipInput::ConnectionsCounted`](crate::VipInput::ConnectionsCounted) returns the number.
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
    /// The time for draining is over: close the connections of `service` to the VIP, and report how
    /// many they were. `None` stands for those at `local_ports`, which the next
    /// [`CountConnections`](Self::CountConnections) resets.
    DrainingOver {
        vip: VipId,
        service: Option<ServiceId>,
        limit: DrainLimit,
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
    /// The usable addresses of the backends, or their weights in the load balancing, have changed,
    /// or the [orders for clients](crate::Services::client_orders). So the proxy needs the new ones.
    PoolsChanged,
    /// This node's shares of the backends' cluster-wide `max_connections` have changed. The proxy
    /// needs the new [`backend_shares`](crate::Core::backend_shares).
    BackendSharesChanged,
    /// Count this node's open connections and waiting clients at each backend, after the proxy has
    /// got its latest shares of the connection limits. [`Input::BackendLoads`](crate::Input::BackendLoads) returns the numbers.
    CountBackendLoads,
    /// Let TCP probe both sides of the open connections, so that dead ones get a reset and end: those
    /// to one backend, or all. The connections at the VIPs in `except` are left out, because the
    /// clients' answers would not arrive.
    ProbeConnections {
        backend: Option<BackendId>,
        except: Vec<VipId>,
    },
    /// Wait until all of the proxy's workers follow the present pool of a service with a writer.
    /// [`WriterInput::PoolConfirmed`](crate::WriterInput::PoolConfirmed) returns the number `request`.
    ConfirmPool { service: ServiceId, request: u64 },
    /// Count this node's connections to each backend of a service with a writer.
    /// [`WriterInput::ClientsCounted`](crate::WriterInput::ClientsCounted) returns the numbers.
    CountWriterClients { service: ServiceId },
    /// This node admits clients to another writer.
    WriterChanged(WriterChange),
    /// Two writers have had clients during a partition. `writer` is the name of the one that stays.
    WritersDiverged {
        service: ServiceId,
        writer: Option<String>,
    },
    /// The health verdict (up, down or unknown) on a backend has changed.
    BackendChanged {
        backend: BackendId,
        change: VerdictChange,
    },
    /// A backend with `register` has other addresses, which the health checks need.
    AddressesChanged { backend: BackendId },
    /// A registered address has been down for its backend's `forget_after`, and is removed.
    AddressForgotten { target: OverrideTarget },
    /// The verdict of a `[[check]]` has changed.
    CheckChanged {
        check: CheckId,
        change: VerdictChange,
    },
    /// Pause a backend's health checks, or start them again at once. Either ends a running check.
    PauseHealthChecks { backend: BackendId, pause: bool },
    /// The table of overrides has changed, and has to reach the disk and all members. `command` is the
    /// stamp of an operator's override that was new to this node.
    OverridesChanged { command: Option<OverrideStamp> },
    /// The time of an override is over.
    OverrideExpired {
        target: OverrideTarget,
        value: OverrideValue,
        owner: Option<Owner>,
    },
    /// A change of this node's configuration has ended an override.
    OverrideEndedByFile {
        target: OverrideTarget,
        value: OverrideValue,
        owner: Option<Owner>,
    },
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
    /// An attempt of this node to take a VIP over has failed.
    AttemptFailed { vip: VipId, failure: AttemptFailure },
    /// A VIP changed its state on this node.
    Transition(Transition),
}

/// A change of a service's writer. A name is `None` if this node's file lacks that server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriterChange {
    /// The service.
    pub service: ServiceId,
    /// The name of the former writer.
    pub from: Option<String>,
    /// The name of the new one.
    pub to: Option<String>,
    /// Why the writer has changed.
    pub cause: WriterCause,
    /// The connections that all nodes together have closed.
    pub closed: u64,
}

/// What ends the time in which connections continue on a former holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum DrainLimit {
    /// The `drain_timeout` of the configuration file, which counts from the move.
    DrainTimeout,
    /// An operator has drained the node 5 minutes ago.
    DrainCommand,
    /// Clients on the node that can't reach the holder have connected to the VIP for 5 minutes.
    OwnClients,
    /// The node stops, and waits no longer.
    NodeStop,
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
    wakes_all_vips: bool,
    /// The addresses or the limits of backends may have changed.
    pub(crate) has_other_pools: bool,
    /// The backends whose connections may be dead: they reply again after a silence, or clients wait
    /// for their places.
    pub(crate) backends_to_probe: Vec<BackendId>,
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

    /// Makes the next decision cover all VIPs. Call this after each change of something that any VIP
    /// may read. Without it, a VIP notices the change up to a second late.
    pub(crate) fn wake_all_vips(&mut self) {
        self.wakes_all_vips = true;
    }

    pub(crate) fn wake_all_vips_if(&mut self, has_changed: bool) {
        self.wakes_all_vips |= has_changed;
    }

    pub(crate) fn take_wake_of_all_vips(&mut self) -> bool {
        std::mem::take(&mut self.wakes_all_vips)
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
