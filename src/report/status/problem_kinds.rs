//! The kinds of problems, with their names, meanings and delays.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// How much a problem matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Severity {
    /// Clients are not served, or something is missing: the exit status of `chinthe status` is 3.
    Degraded,
    /// Good to know.
    Note,
}

/// Which nodes see a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// Every node finds it by itself.
    Cluster,
    /// Perhaps only one node. It sends the problem to the others.
    Node,
}

macro_rules! kinds {
    ($($kind:ident $name:literal $severity:ident $scope:ident after $seconds:literal s: $meaning:literal;)*) => {
        /// The kinds of problems, the most urgent first.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum ProblemKind {
            $(#[doc = $meaning] #[serde(rename = $name)] $kind,)*
            /// A kind that only newer versions know.
            #[serde(other, rename = "other")]
            Other,
        }

        impl ProblemKind {
            /// All kinds that this version finds.
            pub const ALL: [Self; <[&str]>::len(&[$($name),*])] = [$(Self::$kind),*];

            /// The name in JSON and metrics.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$kind => $name,)* Self::Other => "other" }
            }

            /// What the kind means, in one sentence.
            pub const fn meaning(self) -> &'static str {
                match self { $(Self::$kind => $meaning,)* Self::Other => "A kind that only newer versions know." }
            }

            /// Whether the cluster is degraded. Otherwise the problem is only a note.
            pub const fn degrades(self) -> bool {
                match self { $(Self::$kind => matches!(Severity::$severity, Severity::Degraded),)* Self::Other => true }
            }

            /// Whether a node that sees the problem sends it to the others.
            pub const fn is_shared(self) -> bool {
                match self { $(Self::$kind => matches!(Scope::$scope, Scope::Node),)* Self::Other => false }
            }

            /// How long a problem has to last before it is reported.
            pub const fn delay(self) -> Duration {
                Duration::from_secs(match self { $(Self::$kind => $seconds,)* Self::Other => 0 })
            }
        }
    };
}

kinds! {
    ControlLoopHangs "control_loop_hangs" Degraded Cluster after 0 s:
        "The control loop of the node that was asked hangs.";
    NodeStarting "node_starting" Degraded Cluster after 0 s:
        "The node that was asked has just started, and can't tell yet whether all is well.";
    NodeNotReady "node_not_ready" Degraded Node after 0 s:
        "A node can't serve.";
    VipWithoutHolder "vip_without_holder" Degraded Cluster after 1 s:
        "No node holds a VIP.";
    VipConflict "vip_conflict" Degraded Cluster after 1 s:
        "Several nodes hold a VIP.";
    VipUsedElsewhere "vip_used_elsewhere" Degraded Node after 0 s:
        "A machine outside the cluster uses the address of a VIP.";
    ClientsUnreachable "clients_unreachable" Degraded Node after 1 s:
        "A node does not reach the network of a VIP, but another node does.";
    VipAddressAdded "vip_address_added" Degraded Node after 0 s:
        "Another program adds the address of a VIP to a node.";
    ServiceWithoutBackend "service_without_backend" Degraded Node after 0 s:
        "No backend of a service is usable.";
    NoMajority "no_majority" Degraded Cluster after 0 s:
        "Too few nodes are present to hold a VIP.";
    NameTaken "name_taken" Degraded Node after 0 s:
        "Two nodes have the same name.";
    PeerRefused "peer_refused" Degraded Node after 0 s:
        "A node has another secret, another cluster name or an incompatible version.";
    MemberLost "member_lost" Degraded Node after 1 s:
        "A member is silent.";
    MemberMissing "member_missing" Degraded Node after 5 s:
        "Nothing arrives from a node that the configuration names.";
    OneWayTraffic "one_way_traffic" Degraded Node after 3 s:
        "A node receives another one's messages, but not the other way round.";
    InterfaceUnusable "interface_unusable" Degraded Node after 3 s:
        "A node can't hold a VIP because of the VIP's interface.";
    ForwardingMissing "forwarding_missing" Degraded Node after 3 s:
        "The kernel of a node does not forward the connections of a service with `forward = \"kernel\"`.";
    OutOfResources "out_of_resources" Degraded Node after 0 s:
        "A node has no file descriptor or memory left.";
    ConnectionLimit "connection_limit" Degraded Node after 1 s:
        "A service or a node has as many connections as it may have.";
    NotifyFailed "notify_failed" Degraded Node after 0 s:
        "A command of `notify` has failed at the latest transition of its VIP.";
    CheckFails "check_fails" Degraded Node after 0 s:
        "A `[[check]]` fails.";
    BackendDown "backend_down" Degraded Node after 0 s:
        "A backend is down.";
    ReloadRefused "reload_refused" Degraded Node after 0 s:
        "A node has refused its new configuration and uses the old one.";
    ConfigurationDiffers "configuration_differs" Degraded Cluster after 5 s:
        "A member has another configuration.";
    ClocksDiffer "clocks_differ" Degraded Cluster after 3 s:
        "The clocks of two nodes differ.";
    AddressDiffers "address_differs" Note Cluster after 3 s:
        "A node has another address than `[cluster.nodes]` says.";
    BackendUnavailable "backend_unavailable" Note Node after 0 s:
        "A backend answers health checks with HTTP status 503, and another one serves.";
    SubnetUnknown "subnet_unknown" Note Node after 3 s:
        "A node has no route to the subnet of a VIP.";
    SecretChanges "secret_changes" Note Node after 0 s:
        "A node accepts two secrets, because the cluster's secret is being changed.";
    HandBackDelayed "hand_back_delayed" Note Node after 1 s:
        "A VIP does not return to its usual node yet, because that node has lost it repeatedly.";
}
