//! The problems of a cluster: what is wrong, where, why, and what to do about it.
//!
//! The life of a [`Problem`]:
//!
//! | step | where |
//! |---|---|
//! | It is found in each snapshot, for as long as it lasts. | the file of its subject in `status/search/` |
//! | Or only a part of the control loop can see it, such as a failed `notify`. | that part's `problems()` |
//! | It is reported after the time in its row, so that a planned move or a start is no problem. | `observe/problem_watch.rs` |
//! | If its row says `Gossiped`, it goes to the other nodes. Equal problems are shown as one, so it must not contain values that change all the time. | `observe/problem_watch.rs` |
//! | It may make an outage of a service. | `observe/outages.rs` |
//! | It gets a message and a hint. | the file of its subject in this directory |
//! | It is listed below the problem that causes it. | `status/causes.rs` |
//!
//! This file has one table of all kinds, because its order is their urgency. The function that a
//! row names gets the name of the reporting node, and then the row's fields in their order.

#![allow(
    clippy::ref_option,
    clippy::trivially_copy_pass_by_ref,
    reason = "the table of problems passes each field by reference"
)]

mod conceal;
mod message;

mod backend;
mod cluster;
mod node;
mod path_checks;
mod service;
mod storage;
mod vip;
mod writer;

mod check;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::backend::TLS_REFUSED_HINT;
pub use self::check::HIDDEN_PROCESS_HINT;
pub use self::node::describe_program_missing_addresses;
pub use self::vip::{describe_shortage, describe_silent_network};

use self::conceal::Conceal;
use self::message::Wording;
use super::phrases::Excerpt;
use super::problem_details::{
    BackendName, Checked, FullBackends, InterfaceFault, Majority, Mismatch, MissingSpare,
    PathFault, Peer, Unusable, WrongEntry,
};
use super::subject::{Subject, SubjectKind};
use chinthe_config::{Confidential, Failure, Invisible};
use chinthe_core::guard::OptionalKernelFeature;
use chinthe_core::{CheckFailure, CommandFailure, Mac};
use chinthe_wire::seal::Reject;

/// Clocks that differ by less than this are no problem: messages take some time, and time servers
/// need some to adjust them.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_secs(5);

/// How much a problem matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Severity {
    /// Clients are not served, or something is missing: the exit status of `chinthe status` is 3.
    Degraded,
    /// The problem is only a note, and doesn't change the exit status.
    Note,
}

/// Whether a node tells the others of a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// Every node finds the problem by itself, or it concerns only the node that was asked.
    Kept,
    /// Perhaps only one node sees the problem, so that node sends it to the others.
    Gossiped,
}

macro_rules! problems {
    ($($kind:ident($($(#[$attribute:meta])* $field:ident: $type:ty),*)
        $name:literal $severity:ident $scope:ident after $seconds:literal s: $meaning:literal
        => $file:ident::$function:ident;)*) => {
        /// Something that an operator should repair, or at least know.
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[allow(missing_docs)]
        pub enum Problem {
            $(#[doc = $meaning] #[serde(rename = $name)] $kind { $($(#[$attribute])* $field: $type),* },)*
            /// Another node has sent a problem of this kind, which only newer versions can read.
            Other(String),
        }

        impl Problem {
            /// The problem without its details.
            pub const fn kind(&self) -> ProblemKind {
                match self {
                    $(Self::$kind { .. } => ProblemKind::$kind,)*
                    Self::Other(_) => ProblemKind::Other,
                }
            }

            /// Removes from each field what only readers with the right `read` get.
            pub(super) fn conceal(&mut self) {
                match self {
                    $(Self::$kind { $($field),* } => { $(Conceal::conceal($field);)* })*
                    Self::Other(_) => {}
                }
            }

            /// The message and the hint of the problem if `node` reports it.
            pub(super) fn wording(&self, node: &str) -> Wording {
                match self {
                    $(Self::$kind { $($field),* } => $file::$function(node, $($field),*),)*
                    Self::Other(kind) => node::unknown_kind(node, kind),
                }
            }
        }

        /// The kinds of problems, the most urgent first.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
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
                match self { $(Self::$kind => matches!(Scope::$scope, Scope::Gossiped),)* Self::Other => false }
            }

            /// How long a problem has to last before it is reported.
            pub const fn delay(self) -> Duration {
                Duration::from_secs(match self { $(Self::$kind => $seconds,)* Self::Other => 0 })
            }
        }
    };
}

// Each row has the variant with its fields, its name in JSON and metrics, its `Severity`, its
// `Scope`, the time after which it is reported, its meaning, and the function for its sentences.
// The most urgent kinds come first. A new field needs `#[serde(default)]`, because nodes of the
// previous version send the problem without it.
problems! {
    ControlLoopHangs(age: Duration) "control_loop_hangs" Degraded Kept after 0 s:
        "The control loop of the node that was asked hangs."
        => node::control_loop_hangs;
    NodeStarting() "node_starting" Degraded Kept after 0 s:
        "The node that was asked has just started, and can't tell yet whether all is well."
        => node::node_starting;
    NodeNotReady(unmet: Vec<String>) "node_not_ready" Degraded Gossiped after 0 s:
        "A node can't serve."
        => node::node_not_ready;
    VipWithoutHolder(vip: String, reasons: Excerpt<(String, String)>, is_address_answered: bool) "vip_without_holder" Degraded Kept after 1 s:
        "No node holds a VIP."
        => vip::vip_without_holder;
    VipConflict(vip: String, holders: BTreeSet<String>) "vip_conflict" Degraded Kept after 1 s:
        "Several nodes hold a VIP."
        => vip::vip_conflict;
    VipUsedElsewhere(vip: String, mac: Mac) "vip_used_elsewhere" Degraded Gossiped after 0 s:
        "A machine outside the cluster uses the address of a VIP."
        => vip::vip_used_elsewhere;
    ClientsUnreachable(vip: String, interface: String, is_alone: bool) "clients_unreachable" Degraded Gossiped after 1 s:
        "A node does not reach the network of a VIP. Another node does, or the node has lost all others at the same time."
        => vip::clients_unreachable;
    ConnectionTableFull(size: u64) "connection_table_full" Degraded Gossiped after 0 s:
        "The kernel's table of tracked connections is full, so it drops the packets of new ones."
        => node::connection_table_full;
    PathFails(fault: PathFault) "path_fails" Degraded Gossiped after 0 s:
        "A node can't connect to a service as a client does: through a VIP, at another node, or from a VIP to a backend."
        => path_checks::path_fails;
    VipAddressAdded(vip: String, address: String) "vip_address_added" Degraded Gossiped after 0 s:
        "Another program adds the address of a VIP to a node."
        => vip::vip_address_added;
    AddressPending(vip: String, address: IpAddr) "address_pending" Degraded Gossiped after 1 s:
        "The holder of a VIP has not acquired an address that a reload has added."
        => vip::address_pending;
    ServiceWithoutBackend(service: String, backends: Excerpt<(String, Unusable)>, is_silent: bool) "service_without_backend" Degraded Gossiped after 0 s:
        "No backend of a service is usable, or all that get clients send no reply to them, or to repeated health checks at their port."
        => service::service_without_backend;
    SeveralPrimaries(service: String, backends: Excerpt<String>) "several_primaries" Degraded Gossiped after 2 s:
        "Several servers of a service with `balance = \"single\"` pass a check with `tests_role`."
        => writer::several_primaries;
    NoMajority(cluster: String, majority: Majority) "no_majority" Degraded Kept after 0 s:
        "Too few nodes are present to hold a VIP."
        => cluster::no_majority;
    VotersDiffer(member: String, is_listed: bool) "voters_differ" Degraded Kept after 0 s:
        "The vote of a running node doesn't count: it is not in `[cluster.nodes]`, or its list there differs by more than one node."
        => cluster::voters_differ;
    VoterStarting(member: String) "voter_starting" Degraded Kept after 0 s:
        "Another node doesn't vote yet, because it has just started or turned the quorum on."
        => cluster::voter_starting;
    PeerRefused(peer: Peer, mismatch: Mismatch) "peer_refused" Degraded Gossiped after 0 s:
        "A node has another secret, another cluster name, an incompatible version, or the same name as the node that refuses it."
        => cluster::peer_refused;
    MemberLost(member: String, is_named: bool) "member_lost" Degraded Gossiped after 1 s:
        "A node is unreachable."
        => cluster::member_lost;
    MemberMissing(peer: Peer) "member_missing" Degraded Gossiped after 5 s:
        "Nothing arrives from a node that the configuration names."
        => cluster::member_missing;
    OneWayTraffic(member: String, sender: Option<String>) "one_way_traffic" Degraded Gossiped after 3 s:
        "A node receives another one's messages, but not the other way round."
        => cluster::one_way_traffic;
    InterfaceUnusable(vip: String, interface: String, fault: InterfaceFault) "interface_unusable" Degraded Gossiped after 3 s:
        "A node can't hold a VIP because of the VIP's interface."
        => vip::interface_unusable;
    ListenerMissing(service: String, failure: Failure) "listener_missing" Degraded Gossiped after 0 s:
        "A service listens only at addresses that neither a VIP nor the node has, or a node could not open its port again after a crash."
        => service::listener_missing;
    ForwardingMissing(failure: Failure) "forwarding_missing" Degraded Gossiped after 3 s:
        "The kernel of a node does not forward the connections of a service with `forward = \"kernel\"`."
        => node::forwarding_missing;
    ForwardingBlocked(service: String, chain: String) "forwarding_blocked" Degraded Gossiped after 3 s:
        "The firewall of a node has no rule that admits the clients of a service with `forward = \"kernel\"`."
        => service::forwarding_blocked;
    ForwardingOverridden(address: SocketAddr) "forwarding_overridden" Degraded Gossiped after 0 s:
        "A NAT rule of another program translates connections of a service with `forward = \"kernel\"`. They end with their node."
        => node::forwarding_overridden;
    BackendOnNode(backend: BackendName, address: IpAddr) "backend_on_node" Degraded Gossiped after 0 s:
        "A backend of a service with `forward = \"kernel\"` has an address of a node. It gets no clients."
        => backend::backend_on_node;
    FewSourcePorts(backend: BackendName, vip: Option<IpAddr>) "few_source_ports" Degraded Gossiped after 1 s:
        "The proxy has found no source port for a backend. With `forward = \"kernel\"`: a backend has 40,000 connections through one VIP that are open, or have closed in the last two minutes."
        => backend::few_source_ports;
    DrainingBlocked() "draining_blocked" Degraded Gossiped after 0 s:
        "The firewall of a new holder drops the packets of connections that are still open on the old holder."
        => node::draining_blocked;
    ProcessUnconfined(process: String, error: String) "process_unconfined" Degraded Gossiped after 0 s:
        "The guard or the forwarder of a node could not change its user, drop capabilities, or install its seccomp filter."
        => node::process_unconfined;
    KernelRefuses(part: OptionalKernelFeature, error: String) "kernel_refuses" Degraded Gossiped after 1 s:
        "The kernel of a node refuses a part of a VIP: one of its `routes`, its tunnel, its multicast advertisements, or the rules for `share_port` or `active = \"all\"`."
        => node::kernel_refuses;
    OutOfResources() "out_of_resources" Degraded Gossiped after 0 s:
        "A node has no file descriptor or memory left."
        => node::out_of_resources;
    ConnectionLimit(service: String, main_source: Option<Confidential>, is_own_limit: bool, #[serde(default)] full_backends: Option<FullBackends>) "connection_limit" Degraded Gossiped after 1 s:
        "A service or a node has as many connections as it may have, or backends at their `max_connections` have turned a client away."
        => service::connection_limit;
    PortFull(service: String) "port_full" Degraded Gossiped after 4 s:
        "A service or a port of `local_ports` is full on a node, and its new clients get no reply there."
        => service::port_full;
    BackendRefuses(backend: BackendName, only_at: Option<SocketAddr>, is_silent: bool) "backend_refuses" Degraded Gossiped after 0 s:
        "A backend counts as up, but has served no client for 10 s: all connects have failed, or ten clients in a row, on any nodes, have sent something and got no byte."
        => backend::backend_refuses;
    NotifyFailed(vip: String, reason: Confidential) "notify_failed" Degraded Gossiped after 0 s:
        "A command of `notify` has failed for the present state of its VIP, and has not succeeded since."
        => vip::notify_failed;
    CheckFails(check: String, checked: Checked, failure: Option<CommandFailure>, passes_only_on_holder: bool) "check_fails" Degraded Gossiped after 0 s:
        "A `[[check]]` fails."
        => check::check_fails;
    NumberMissing(check: String, is_empty: bool) "check_without_number" Degraded Gossiped after 1 s:
        "The file of a `[[check]]` has text instead of a number, or has been empty for a minute."
        => check::number_missing;
    BackendDown(backend: BackendName, address: String, failure: Option<CheckFailure>, is_reached_elsewhere: bool, has_other_role: bool, only_at: Option<SocketAddr>) "backend_down" Degraded Gossiped after 0 s:
        "A backend is down, or one of the addresses of its name is."
        => backend::backend_down;
    LookupFails(backend: BackendName, name: String, reason: String) "lookup_fails" Degraded Gossiped after 5 s:
        "The name of a backend does not resolve. Its last addresses stay in use until the daemon restarts."
        => backend::lookup_fails;
    ReloadRefused(error: Confidential, #[serde(default)] is_applied: bool) "reload_refused" Degraded Gossiped after 0 s:
        "A node has refused its new configuration and uses the old one. Without a copy of the old one, a start has applied it."
        => node::reload_refused;
    StateNotStored(directory: String, error: Option<String>) "state_not_stored" Degraded Gossiped after 0 s:
        "A node can't store overrides and events, because its disk is full, slow or broken, or has the files of a later version."
        => storage::state_not_stored;
    ConfigurationDiffers(member: String, address: IpAddr, older: Option<String>) "configuration_differs" Degraded Kept after 5 s:
        "A node has another configuration."
        => cluster::configuration_differs;
    WriterPending(service: String) "writer_pending" Degraded Gossiped after 5 s:
        "The clients of a service with `balance = \"single\"` wait, because not all nodes have confirmed its writer."
        => writer::writer_pending;
    TablesDiffer(member: String, table: String) "tables_differ" Degraded Gossiped after 0 s:
        "Two nodes of one version have kept different overrides or events for half a minute."
        => storage::tables_differ;
    ClocksDiffer(member: String, difference: Duration) "clocks_differ" Degraded Kept after 3 s:
        "The clocks of two nodes differ."
        => cluster::clocks_differ;
    PathAvoided(vip: String) "path_avoided" Note Gossiped after 0 s:
        "A node doesn't take a VIP back, because other nodes could not reach the services through it."
        => path_checks::path_avoided;
    NoSpare(vips: Excerpt<String>, missing: MissingSpare) "no_spare" Degraded Kept after 1 s:
        "The failure of one more node would end the service of a VIP."
        => vip::no_spare;
    NoSparePlanned(vips: Excerpt<String>, missing: MissingSpare) "no_spare_planned" Note Kept after 0 s:
        "A VIP has no spare node because of a drain, or because the configuration provides for none."
        => vip::no_spare;
    NodeStopped(member: String) "node_stopped" Note Kept after 0 s:
        "A node that the configuration names has stopped cleanly, and has not started again."
        => cluster::node_stopped;
    Drained(targets: Excerpt<Subject>) "drained" Note Kept after 0 s:
        "An operator has set nodes or backends to drain or maint."
        => cluster::drained;
    OverridesRestored(stored_unix_ms: u64, is_drain_suspended: bool) "overrides_restored" Note Kept after 0 s:
        "The node that was asked applies the overrides from its disk, and has met no other node since its start."
        => storage::overrides_restored;
    StateDamaged(file: String, error: String) "state_damaged" Note Gossiped after 0 s:
        "A node could not read a file of its state directory at its start, and has set it aside."
        => storage::state_damaged;
    StateDirectoryMissing(directory: String, error: String) "state_directory_missing" Note Gossiped after 0 s:
        "A node has no state directory in which it may write, so it stores no overrides and events."
        => storage::state_directory_missing;
    LimitNear(service: Option<String>, #[serde(default)] backends: Excerpt<String>) "limit_near" Note Gossiped after 30 s:
        "A backend, a service or a node has more than 80 % of the connections that it may have."
        => service::limit_near;
    ReplicaSilent(check: String, failure: CheckFailure) "replica_silent" Note Gossiped after 0 s:
        "A check with `passes_on = \"one\"` passes on another node, and gets no reply on this one."
        => check::replica_silent;
    NodeEntryWrong(name: String, entry: WrongEntry) "node_entry_wrong" Note Kept after 5 s:
        "The configuration has a wrong address for a node, or a value for a name that no node has."
        => cluster::node_entry_wrong;
    WritersDiverged(service: String) "writers_diverged" Note Kept after 0 s:
        "Two writers of a service have had clients during a partition."
        => writer::writers_diverged;
    BackendStale(backend: BackendName) "backend_stale" Note Kept after 0 s:
        "A writer has failed and was replaced. It is chosen again only after `chinthe switch` or `chinthe ready`."
        => writer::backend_stale;
    BackendUnavailable(backend: BackendName, failure: CheckFailure) "backend_unavailable" Note Gossiped after 0 s:
        "A backend has another role than a check with `tests_role` asks for, and another one serves."
        => backend::backend_unavailable;
    ListenAddressUnknown(vip: String, address: IpAddr) "listen_address_unknown" Note Kept after 0 s:
        "No service listens at an address of a VIP that tracks a service, or has one at another address."
        => vip::listen_address_unknown;
    SubnetUnknown(vip: String, interface: String) "subnet_unknown" Note Gossiped after 3 s:
        "A node has no route to the subnet of a VIP."
        => vip::subnet_unknown;
    PathCheckBlocked(service: String, address: SocketAddr, are_clients_seen: bool) "path_check_blocked" Note Gossiped after 3 s:
        "A path check fails at a port where clients arrive, or at the own address of every node."
        => path_checks::path_check_blocked;
    ForwardingUncertain(service: String, chain: String) "forwarding_uncertain" Note Gossiped after 3 s:
        "The firewall of a node drops forwarded packets by default. It has a rule that may or may not admit the clients of a service with `forward = \"kernel\"`."
        => service::forwarding_uncertain;
    DrainingUnavailable(vip: String, refusal: Option<String>) "draining_unavailable" Note Gossiped after 0 s:
        "A planned move resets the connections of the proxy and at `local_ports`, because the nodes can't pass packets to each other."
        => vip::draining_unavailable;
    NodeLate(has_lost_vip: bool) "node_late" Note Gossiped after 0 s:
        "In the last five minutes, a daemon got no CPU time for more than a quarter of `hang_timeout`, or a pause of its machine has moved a VIP."
        => node::node_late;
    ProgramMissesAddresses(program: String) "program_misses_addresses" Note Gossiped after 0 s:
        "A holder runs a program that waits for the addresses to stop changing, such as ntpd. It doesn't notice the VIPs."
        => node::program_misses_addresses;
    SecretHasInvisible(character: Invisible) "secret_has_invisible_character" Note Gossiped after 0 s:
        "The secret of a node has a character that `cat` doesn't show, such as a byte order mark."
        => node::secret_has_invisible;
    SecretRotating(used: u32, others: Vec<u32>) "secret_rotating" Note Gossiped after 0 s:
        "A node accepts two secrets, because the cluster's secret is being changed."
        => node::secret_rotating;
    FailbackDelayed(vip: String, member: String) "failback_delayed" Note Gossiped after 1 s:
        "A VIP does not return to its usual node yet, because that node has lost it repeatedly."
        => vip::failback_delayed;
}

impl ProblemKind {
    /// Whether the status lists problems of this kind after the others, however urgent they are. Their
    /// hints mostly refer to those others.
    pub const fn is_listed_last(self) -> bool {
        matches!(
            self,
            Self::NodeNotReady
                | Self::VipWithoutHolder
                | Self::VipConflict
                | Self::VipUsedElsewhere
                | Self::ServiceWithoutBackend
                | Self::PathAvoided
                | Self::NoSpare
                | Self::NoSparePlanned
        )
    }
}

impl Problem {
    /// What the problem is about if `node` reports it.
    pub fn subject(&self, node: &str) -> Subject {
        match self {
            Self::LimitNear { service: None, .. }
            | Self::Other(_)
            | Self::ControlLoopHangs { .. }
            | Self::NodeStarting {}
            | Self::NodeNotReady { .. }
            | Self::ConnectionTableFull { .. }
            | Self::ForwardingMissing { .. }
            | Self::KernelRefuses { .. }
            | Self::ForwardingOverridden { .. }
            | Self::NodeLate { .. }
            | Self::DrainingBlocked {}
            | Self::OutOfResources {}
            | Self::ReloadRefused { .. }
            | Self::StateNotStored { .. }
            | Self::StateDirectoryMissing { .. }
            | Self::StateDamaged { .. }
            | Self::OverridesRestored { .. }
            | Self::ProgramMissesAddresses { .. }
            | Self::SecretHasInvisible { .. }
            | Self::SecretRotating { .. } => SubjectKind::Node.named(node),
            Self::NoMajority { cluster, .. } => SubjectKind::Cluster.named(cluster),
            Self::ProcessUnconfined { process, .. } => SubjectKind::Process.named(process),
            Self::VotersDiffer { member, .. }
            | Self::VoterStarting { member }
            | Self::MemberLost { member, .. }
            | Self::OneWayTraffic { member, .. }
            | Self::ConfigurationDiffers { member, .. }
            | Self::ClocksDiffer { member, .. }
            | Self::TablesDiffer { member, .. }
            | Self::NodeStopped { member } => SubjectKind::Member.named(member),
            Self::VipWithoutHolder { vip, .. }
            | Self::VipConflict { vip, .. }
            | Self::VipUsedElsewhere { vip, .. }
            | Self::ClientsUnreachable { vip, .. }
            | Self::VipAddressAdded { vip, .. }
            | Self::AddressPending { vip, .. }
            | Self::InterfaceUnusable { vip, .. }
            | Self::NotifyFailed { vip, .. }
            | Self::PathAvoided { vip }
            | Self::ListenAddressUnknown { vip, .. }
            | Self::SubnetUnknown { vip, .. }
            | Self::DrainingUnavailable { vip, .. }
            | Self::FailbackDelayed { vip, .. } => SubjectKind::Vip.named(vip),
            Self::LimitNear {
                service: Some(service),
                ..
            }
            | Self::ServiceWithoutBackend { service, .. }
            | Self::ListenerMissing { service, .. }
            | Self::ForwardingBlocked { service, .. }
            | Self::ConnectionLimit { service, .. }
            | Self::PortFull { service }
            | Self::SeveralPrimaries { service, .. }
            | Self::WriterPending { service }
            | Self::WritersDiverged { service }
            | Self::PathCheckBlocked { service, .. }
            | Self::ForwardingUncertain { service, .. } => SubjectKind::Service.named(service),
            Self::CheckFails { check, .. }
            | Self::NumberMissing { check, .. }
            | Self::ReplicaSilent { check, .. } => SubjectKind::Check.named(check),
            Self::BackendOnNode { backend, .. }
            | Self::FewSourcePorts { backend, .. }
            | Self::BackendDown { backend, .. }
            | Self::LookupFails { backend, .. }
            | Self::BackendRefuses { backend, .. }
            | Self::BackendStale { backend }
            | Self::BackendUnavailable { backend, .. } => backend.into(),
            Self::PeerRefused { peer, .. } | Self::MemberMissing { peer } => {
                SubjectKind::Member.named(&peer.name)
            }
            Self::NodeEntryWrong { name, .. } => SubjectKind::Member.named(name),
            Self::NoSpare { vips, .. } | Self::NoSparePlanned { vips, .. } => {
                SubjectKind::Vip.named(vips.first.first().map_or("", String::as_str))
            }
            Self::Drained { targets } => match targets.first.first() {
                Some(target) => target.clone(),
                None => SubjectKind::Node.named(node),
            },
            Self::PathFails { fault } => match fault {
                PathFault::Check { service, .. } => SubjectKind::Service.named(service),
                PathFault::NoListener { vip, .. }
                | PathFault::Unanswered { vip, .. }
                | PathFault::Spreading { vip, .. }
                | PathFault::DefaultRoute { vip }
                | PathFault::Gateway { vip } => SubjectKind::Vip.named(vip),
                PathFault::Firewall { .. } => SubjectKind::Node.named(node),
            },
        }
    }

    /// The problem of a peer whose messages are refused, if an operator can remove the reason.
    pub fn of_refused(peer: Peer, reject: Reject) -> Option<Self> {
        let mismatch = match reject {
            Reject::Own => Mismatch::SameName,
            Reject::Cluster => Mismatch::Cluster,
            Reject::Version => Mismatch::Version,
            // A message names its secret by a single byte. If two secrets have the same byte, the
            // other node's messages seem forged.
            Reject::Key | Reject::Forged => Mismatch::Secret,
            _ => return None,
        };
        Some(Self::PeerRefused { peer, mismatch })
    }

    /// The problem of a member whose clock differs from this node's by this much; `None` if the
    /// difference is tolerable.
    pub fn of_clock(member: &str, difference: Duration) -> Option<Self> {
        (difference >= MAX_CLOCK_DIFFERENCE).then(|| Self::ClocksDiffer {
            member: member.into(),
            difference,
        })
    }
}
