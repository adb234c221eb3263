//! The problems of a cluster: what is wrong, where, why, and what to do about it.
//!
//! The part of the node that sees a problem returns a [`Problem`] for as long as it lasts. The
//! daemon reports it after the time in the table, so that a planned move or a start is no problem.
//! A text must not contain values that change all the time: nodes send each other the kinds that
//! only one node can see.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use chinthe_config::{CheckKind, interface_setting};
use chinthe_wire::seal::Reject;

use super::text::duration_text;
use super::{AdminState, Backend, Check, Majority, Peer, Service, Verdict, Vip};

/// Why a command can fail although it works in a shell.
const RESTRICTIONS: &str = "commands run without privileges, and with the restrictions of the systemd unit (`systemctl cat chinthe`)";

/// A problem as page, `chinthe status`, JSON and gossip have it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProblemText {
    /// What kind of problem it is.
    pub kind: ProblemKind,
    /// The name of the node, VIP, service, backend (`service/backend`) or check that has the
    /// problem.
    pub subject: String,
    /// What is wrong, where and why. Names are in backquotes.
    pub message: String,
    /// What to do.
    pub hint: String,
    /// The nodes that see it, by name. Empty in gossip.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
}

/// What is wrong with the interface of a VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InterfaceFault {
    /// The interface is missing, is down, or has no carrier.
    Down,
    /// The interface has lost its own addresses.
    WithoutAddress,
    /// The kernel refuses an address of the VIP.
    AddressRefused,
    /// The interface can have only the IPv4 or only the IPv6 addresses.
    Partial,
}

/// What the path checks have found. A `reason` says how the attempts to connect to `address` end.
#[derive(Debug, Clone, Copy)]
#[allow(
    missing_docs,
    reason = "the description of a variant covers its obvious fields"
)]
pub enum PathFault<'a> {
    /// This node doesn't reach a service through a VIP that another node holds or serves.
    Vip {
        service: &'a str,
        address: SocketAddr,
        vip: &'a str,
        member: &'a str,
        reason: &'a str,
    },
    /// This node doesn't reach a service on another one through the tunnel of a VIP with a route.
    Tunnel {
        service: &'a str,
        address: SocketAddr,
        vip: &'a str,
        member: &'a str,
        reason: &'a str,
    },
    /// This node doesn't reach a service through the router, which should have routes to a VIP that
    /// all serve.
    Router {
        service: &'a str,
        address: SocketAddr,
        vip: &'a str,
        reason: &'a str,
    },
    /// This node doesn't reach a service at the address of another one.
    Node {
        service: &'a str,
        address: SocketAddr,
        member: &'a str,
        reason: &'a str,
    },
    /// This holder doesn't reach a backend from the address of a VIP.
    Backend {
        service: &'a str,
        address: SocketAddr,
        source: IpAddr,
        reason: &'a str,
    },
    /// This node has handed a VIP over, and no check has succeeded since.
    Unresolved { vip: &'a str },
    /// The packets that the holder of a VIP passes on don't arrive on this node.
    Spreading { vip: &'a str },
    /// This node lacks a default route that other nodes which serve a VIP have.
    DefaultRoute { vip: &'a str },
    /// The gateway of this node doesn't answer, and that of another candidate for a VIP does.
    Gateway { vip: &'a str },
    /// A check from or to this node fails, and these chains of its firewall drop packets. `ports`
    /// are those of the checked services.
    Firewall {
        chains: &'a [String],
        ports: &'a BTreeSet<String>,
    },
}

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

macro_rules! problems {
    ($($kind:ident($($field:ident: $type:ty),*)
        $name:literal $severity:ident $scope:ident after $seconds:literal s: $meaning:literal;)*) => {
        /// Something that an operator should repair, or at least know.
        #[derive(Debug)]
        #[allow(missing_docs)]
        pub enum Problem<'a> {
            $(#[doc = $meaning] $kind { $($field: $type),* },)*
        }

        impl From<&Problem<'_>> for ProblemKind {
            fn from(problem: &Problem<'_>) -> Self {
                match problem { $(Problem::$kind { .. } => Self::$kind,)* }
            }
        }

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

problems! {
    ControlLoopHangs(age: Duration) "control_loop_hangs" Degraded Cluster after 0 s:
        "The control loop of the node that was asked hangs.";
    NodeStarting() "node_starting" Degraded Cluster after 0 s:
        "The node that was asked has just started, and can't tell yet whether all is well.";
    NodeNotReady(unmet: Vec<&'a str>) "node_not_ready" Degraded Node after 0 s:
        "A node can't serve.";
    VipWithoutHolder(vip: &'a Vip) "vip_without_holder" Degraded Cluster after 1 s:
        "No node holds a VIP.";
    VipConflict(vip: &'a str, holders: BTreeSet<&'a str>) "vip_conflict" Degraded Cluster after 1 s:
        "Several nodes hold a VIP.";
    VipUsedElsewhere(vip: &'a str, mac: String) "vip_used_elsewhere" Degraded Node after 0 s:
        "A machine outside the cluster uses the address of a VIP.";
    ClientsUnreachable(vip: &'a str, interface: &'a str, is_alone: bool) "clients_unreachable" Degraded Node after 1 s:
        "A node does not reach the network of a VIP. Another node does, or the node has lost all others at the same time.";
    ConnectionTableFull(size: u64) "connection_table_full" Degraded Node after 0 s:
        "The kernel's table of tracked connections is full, so it drops the packets of new ones.";
    PathFails(fault: PathFault<'a>) "path_fails" Degraded Node after 0 s:
        "A node can't connect to a service as a client does: through a VIP, at another node, or from a VIP to a backend.";
    VipAddressAdded(vip: &'a str, address: &'a str) "vip_address_added" Degraded Node after 0 s:
        "Another program adds the address of a VIP to a node.";
    AddressPending(vip: &'a str, address: IpAddr) "address_pending" Degraded Node after 1 s:
        "The holder of a VIP has not acquired an address that a reload has added.";
    ServiceWithoutBackend(service: &'a Service) "service_without_backend" Degraded Node after 0 s:
        "No backend of a service is usable, or none has passed its last health check.";
    NoMajority(cluster: &'a str, majority: &'a Majority) "no_majority" Degraded Cluster after 0 s:
        "Too few nodes are present to hold a VIP.";
    VotersDiffer(member: &'a str) "voters_differ" Degraded Cluster after 0 s:
        "The lists of voters of two nodes differ by more than one node, so these nodes give each other no votes.";
    NodeUnlisted(member: &'a str) "node_unlisted" Degraded Cluster after 0 s:
        "A majority is needed, and a running node is not in `[cluster.nodes]`. Its vote doesn't count.";
    VoterStarting(member: &'a str) "voter_starting" Degraded Cluster after 0 s:
        "Another node has just started, and doesn't vote yet.";
    NameTaken(peer: Peer) "name_taken" Degraded Node after 0 s:
        "Two nodes have the same name.";
    PeerRefused(peer: Peer, reject: Reject) "peer_refused" Degraded Node after 0 s:
        "A node has another secret, another cluster name or an incompatible version.";
    MemberLost(member: &'a str) "member_lost" Degraded Node after 1 s:
        "A member is silent.";
    MemberMissing(peer: &'a Peer) "member_missing" Degraded Node after 5 s:
        "Nothing arrives from a node that the configuration names.";
    OneWayTraffic(member: &'a str) "one_way_traffic" Degraded Node after 3 s:
        "A node receives another one's messages, but not the other way round.";
    InterfaceUnusable(vip: &'a str, interface: &'a str, fault: InterfaceFault) "interface_unusable" Degraded Node after 3 s:
        "A node can't hold a VIP because of the VIP's interface.";
    ListenerMissing(service: &'a str, reason: &'a str, hint: &'a str) "listener_missing" Degraded Node after 0 s:
        "A node could not open a port of a service again after a crash. It holds no VIP until the port is free.";
    ForwardingMissing(reason: &'a str, hint: &'a str) "forwarding_missing" Degraded Node after 3 s:
        "The kernel of a node does not forward the connections of a service with `forward = \"kernel\"`.";
    ForwardingOverridden(address: std::net::SocketAddr) "forwarding_overridden" Degraded Node after 0 s:
        "A NAT rule of another program translates connections of a service with `forward = \"kernel\"`. They end with their node.";
    BackendOnNode(service: &'a str, backend: &'a str, address: std::net::IpAddr) "backend_on_node" Degraded Node after 0 s:
        "A backend of a service with `forward = \"kernel\"` has an address of a node. It gets no clients.";
    FewSourcePorts(service: &'a str, backend: &'a str, vip: std::net::IpAddr) "few_source_ports" Degraded Node after 1 s:
        "A backend of a service with `forward = \"kernel\"` has 40,000 connections through one VIP. The kernel may find no source port for new ones.";
    DrainingBlocked() "draining_blocked" Degraded Node after 0 s:
        "The firewall of a new holder drops the packets of connections that are still open on the old holder.";
    KernelRefuses(reason: &'a str, hint: &'a str) "kernel_refuses" Degraded Node after 1 s:
        "The kernel of a node refuses a part of a VIP: one of its `routes`, its tunnel, or the rules for `share_port` or `active = \"all\"`.";
    OutOfResources() "out_of_resources" Degraded Node after 0 s:
        "A node has no file descriptor or memory left.";
    ConnectionLimit(service: &'a str, main_source: Option<String>, is_own_limit: bool) "connection_limit" Degraded Node after 1 s:
        "A service or a node has as many connections as it may have.";
    ConnectionsFail(service: &'a str, backend: &'a str) "connections_fail" Degraded Node after 15 s:
        "A backend accepts connections, but resets more than a tenth of them or leaves them without a reply.";
    NotifyFailed(vip: &'a str, reason: &'a str) "notify_failed" Degraded Node after 0 s:
        "A command of `notify` has failed for the present state of its VIP, and has not succeeded since.";
    CheckFails(check: &'a Check, kind: &'a CheckKind) "check_fails" Degraded Node after 0 s:
        "A `[[check]]` fails.";
    BackendDown(service: &'a str, backend: &'a Backend, has_command: bool) "backend_down" Degraded Node after 0 s:
        "A backend is down.";
    ReloadRefused(error: &'a str) "reload_refused" Degraded Node after 0 s:
        "A node has refused its new configuration and uses the old one.";
    ConfigurationDiffers(member: &'a str) "configuration_differs" Degraded Cluster after 5 s:
        "A member has another configuration.";
    ClocksDiffer(member: &'a str, difference: Duration) "clocks_differ" Degraded Cluster after 3 s:
        "The clocks of two nodes differ.";
    PathAvoided(vip: &'a str) "path_avoided" Degraded Node after 0 s:
        "A node doesn't take a VIP back, because other nodes could not reach the services through it.";
    AddressDiffers(member: &'a str, address: IpAddr, configured: IpAddr) "address_differs" Note Cluster after 3 s:
        "A node has another address than `[cluster.nodes]` says.";
    NodeUnknown(name: &'a str, option: String) "node_unknown" Note Cluster after 5 s:
        "An option has a value for a name that no node has, and a node has no value of its own.";
    BackendUnavailable(service: &'a str, backend: &'a Backend) "backend_unavailable" Note Node after 0 s:
        "A backend has another role than a check with `tests_role` asks for, and another one serves.";
    SubnetUnknown(vip: &'a str, interface: &'a str) "subnet_unknown" Note Node after 3 s:
        "A node has no route to the subnet of a VIP.";
    PathCheckBlocked(service: &'a str, address: SocketAddr) "path_check_blocked" Note Node after 3 s:
        "A path check fails where clients are served, or at the own address of every node.";
    DrainingUnavailable(vip: &'a str, refusal: Option<&'a str>) "draining_unavailable" Note Node after 0 s:
        "A planned move resets the connections of the proxy and at `local_ports`, because the nodes can't pass packets to each other.";
    NodeLate() "node_late" Note Node after 0 s:
        "In the last five minutes, a daemon got no CPU time for more than a quarter of `hang_timeout`.";
    SecretChanges(used: u32, others: &'a [u32]) "secret_changes" Note Node after 0 s:
        "A node accepts two secrets, because the cluster's secret is being changed.";
    HandBackDelayed(vip: &'a str, member: &'a str) "hand_back_delayed" Note Node after 1 s:
        "A VIP does not return to its usual node yet, because that node has lost it repeatedly.";
}

impl ProblemKind {
    /// Whether such a problem usually follows from another one.
    pub const fn is_consequence(self) -> bool {
        matches!(
            self,
            Self::NodeNotReady
                | Self::VipWithoutHolder
                | Self::VipConflict
                | Self::VipUsedElsewhere
                | Self::ServiceWithoutBackend
                | Self::PathAvoided
        )
    }
}

impl Problem<'_> {
    /// The texts of a problem that `node` sees.
    pub fn describe(self, node: &str) -> ProblemText {
        let kind = ProblemKind::from(&self);
        let text = |subject: &str, message: String, hint: &str| ProblemText {
            kind,
            subject: subject.to_owned(),
            message,
            hint: hint.to_owned(),
            nodes: Vec::new(),
        };
        match self {
            Self::ControlLoopHangs { age } => text(
                node,
                format!(
                    "the control loop of `{node}` has not run for {:.0} s",
                    age.as_secs_f64()
                ),
                "the log may show the cause; a restart of the daemon helps at once",
            ),
            Self::NodeStarting {} => {
                let message = format!(
                    "`{node}` has just started, and does not know the state of the cluster yet"
                );
                text(node, message, "ask again in a few seconds")
            }
            Self::NodeNotReady { unmet } => {
                let hint = "it has to listen, to check its backends once, and to receive the other nodes' state; with a majority it votes only `hang_timeout` after its start; see its log";
                text(
                    node,
                    format!("`{node}` is not ready{}", list(": ", unmet, ", ")),
                    hint,
                )
            }
            Self::VipWithoutHolder { vip } => {
                let reasons = vip.candidates.iter().filter_map(|candidate| {
                    Some(format!(
                        "`{}`: {}",
                        candidate.node,
                        candidate.explanation.as_ref()?.reason
                    ))
                });
                let message = format!("no node holds `{}`{}", vip.name, list("; ", reasons, "; "));
                let mut explanations = vip
                    .candidates
                    .iter()
                    .filter_map(|candidate| candidate.explanation.as_ref());
                let hint = if explanations.any(|explanation| explanation.is_address_answered) {
                    "find the machine that answers for the address, and stop it or remove the address there; it may be a holder \
                     whose messages do not arrive, or a copy of its virtual machine"
                } else {
                    "remove the cause on one of the nodes; the other problems may show it"
                };
                text(&vip.name, message, hint)
            }
            Self::VipConflict { vip, holders } => {
                let holders = list(
                    ": ",
                    holders.iter().map(|holder| format!("`{holder}`")),
                    ", ",
                );
                let hint = "make sure that the nodes reach each other on 7780/udp";
                text(vip, format!("several nodes hold `{vip}`{holders}"), hint)
            }
            Self::VipUsedElsewhere { vip, mac } => {
                let hint = "find this MAC address on the switch, and remove the VIP there; it may be an old host with keepalived, \
                            or a node whose messages do not arrive";
                text(
                    vip,
                    format!("a machine outside the cluster uses the address of `{vip}`: {mac}"),
                    hint,
                )
            }
            Self::ClientsUnreachable {
                vip,
                interface,
                is_alone,
            } => {
                let reason = describe_silent_network(interface, is_alone);
                let hint = "look at the switch port, the VLAN and the cable of this interface";
                text(vip, format!("`{node}` can't hold `{vip}`: {reason}"), hint)
            }
            Self::ConnectionTableFull { size } => text(
                node,
                format!(
                    "the kernel of `{node}` drops new connections: its table of tracked connections (conntrack) has its limit of {size} entries"
                ),
                "raise `net.netfilter.nf_conntrack_max`; `conntrack -L` shows what fills the table",
            ),
            Self::PathFails { fault } => {
                let (subject, message, hint) = describe_path(fault, node);
                text(subject, message, hint)
            }
            Self::PathCheckBlocked { service, address } => text(
                service,
                format!(
                    "a firewall seems to block the path checks of `{service}` from `{node}` to {address}, but not its clients"
                ),
                "admit the nodes' addresses without a rate limit, or set `path_check = false` for the service",
            ),
            Self::PathAvoided { vip } => text(
                vip,
                format!(
                    "`{vip}` does not return to `{node}`: other nodes could not reach its services there"
                ),
                &format!(
                    "the log has the failed checks; after the repair, `chinthe move {vip} {node}` tries the node again"
                ),
            ),
            Self::VipAddressAdded { vip, address } => {
                let hint = "remove the address from the configuration of keepalived, netplan or systemd-networkd there";
                text(
                    vip,
                    format!(
                        "another program on `{node}` adds the address of `{vip}` again: {address}"
                    ),
                    hint,
                )
            }
            Self::ServiceWithoutBackend {
                service: Service { name, backends, .. },
            } => {
                let mut reasons = Vec::new();
                let mut hints = Vec::new();
                for backend in backends {
                    let (reason, hint) = reason_against_use(backend);
                    reasons.push(format!("`{}` {reason}", backend.name));
                    hints.extend((!hints.contains(&hint)).then_some(hint));
                }
                if backends.is_empty() {
                    reasons = vec!["it has none".to_owned()];
                    hints = vec!["add a `[[service.backend]]`"];
                }
                // One usable backend is enough, and gossip has little room.
                hints.truncate(2);
                text(
                    name,
                    format!(
                        "no backend of `{name}` is usable{}",
                        list(": ", reasons, ", ")
                    ),
                    &hints.join("; "),
                )
            }
            Self::NoMajority {
                cluster,
                majority:
                    Majority {
                        present,
                        expected_nodes,
                        needed,
                    },
            } => {
                let numbers =
                    format!("{present} of {expected_nodes} nodes are present, {needed} are needed");
                text(
                    cluster,
                    format!("no majority: {numbers} to hold a VIP"),
                    "start the missing nodes",
                )
            }
            Self::VotersDiffer { member } => text(
                member,
                format!(
                    "`[cluster.nodes]` of `{member}` and `{node}` differ by more than one node: they give each other no votes"
                ),
                "give the node with the wrong list the file that most nodes have, and restart it",
            ),
            Self::NodeUnlisted { member } => text(
                member,
                format!(
                    "`{member}` is not in `[cluster.nodes]` of `{node}`: its vote doesn't count"
                ),
                "add it there on all nodes and run `chinthe reload --cluster`, or stop it",
            ),
            Self::VoterStarting { member } => text(
                member,
                format!("`{member}` has just started, and doesn't vote yet"),
                "it votes a little more than `hang_timeout` after its start; stop no other node until then",
            ),
            Self::NameTaken { peer } => {
                let hint =
                    "give each machine its own host name, or name the nodes in `[cluster.nodes]`";
                text(
                    node,
                    format!(
                        "{peer} has the same name as `{node}`: they refuse each other's messages"
                    ),
                    hint,
                )
            }
            Self::PeerRefused { peer, reject } => {
                let (reason, hint) = match reject {
                    Reject::Cluster => (
                        "its `cluster.name` differs",
                        "use the same name in the files of both nodes, or remove the other cluster's node from `seeds`",
                    ),
                    Reject::Version => (
                        "its version of chinthe is incompatible",
                        "install the same version on both nodes",
                    ),
                    // Secrets are told apart by a single byte. If that is the same, the message
                    // seems forged.
                    _ => (
                        "it has another secret",
                        "copy the cluster's secret file to the node that has another one, and restart that node",
                    ),
                };
                text(
                    &peer.name,
                    format!("`{node}` refuses the messages of {peer}: {reason}"),
                    hint,
                )
            }
            Self::MemberLost { member } => text(
                member,
                format!("`{member}` is unreachable"),
                "look at the network between the nodes, and whether its host and its daemon run; if it is gone for good, remove it from `[cluster.nodes]` and `seeds`",
            ),
            Self::MemberMissing { peer } => {
                let hint = "start chinthe there, and allow 7780/udp between the nodes in both directions; `chinthe doctor` tests the \
                            way; if the node is gone for good, remove it from `[cluster.nodes]` and `seeds`";
                text(
                    &peer.name,
                    format!("{peer} is missing: nothing arrives from it"),
                    hint,
                )
            }
            Self::OneWayTraffic { member } => {
                let message = format!(
                    "`{member}` receives nothing from `{node}`, although `{node}` receives its messages"
                );
                text(
                    member,
                    message,
                    "allow 7780/udp between the nodes in both directions",
                )
            }
            Self::AddressPending { vip, address } => text(
                vip,
                format!("`{node}` holds `{vip}`, but has not acquired its new address {address}"),
                "reload all nodes, because one may still have the address in another VIP; check that no other machine uses it",
            ),
            Self::InterfaceUnusable {
                vip,
                interface,
                fault,
            } => {
                let what = if fault == InterfaceFault::Partial {
                    "all of "
                } else {
                    ""
                };
                let (reason, hint) = describe_interface(interface, fault);
                text(
                    vip,
                    format!("`{node}` can't hold {what}`{vip}`: {reason}"),
                    &hint,
                )
            }
            Self::ListenerMissing {
                service,
                reason,
                hint,
            } => text(
                service,
                format!("`{node}` can't serve `{service}`: {reason}"),
                hint,
            ),
            Self::ForwardingMissing { reason, hint } => text(
                node,
                format!("the kernel of `{node}` does not forward connections: {reason}"),
                hint,
            ),
            Self::KernelRefuses { reason, hint } => text(
                node,
                format!("the kernel of `{node}` refuses {reason}"),
                hint,
            ),
            Self::ForwardingOverridden { address } => text(
                node,
                format!(
                    "a NAT rule of another program on `{node}` has translated connections to {address}; no other node can continue them"
                ),
                "find the rule with `nft list ruleset`, and give its chain a priority above -198",
            ),
            Self::BackendOnNode {
                service,
                backend,
                address,
            } => text(
                &format!("{service}/{backend}"),
                format!(
                    "`{service}/{backend}` gets no clients: {address} is on a node, whose kernel can't have both its connections and their copies"
                ),
                "move the backend to another machine, or use `forward = \"proxy\"`",
            ),
            Self::FewSourcePorts {
                service,
                backend,
                vip,
            } => text(
                &format!("{service}/{backend}"),
                format!(
                    "the source ports of {vip} for `{service}/{backend}` run out on `{node}`; new clients may get no answer"
                ),
                "add backend addresses or VIPs; for UDP, a shorter `timeout.client` helps, too",
            ),
            Self::NodeLate {} => text(
                node,
                format!(
                    "`{node}` has lately got no CPU time for more than a quarter of `hang_timeout`"
                ),
                "its VIPs move if that lasts for all of `cluster.hang_timeout`; give the daemon more CPU time, or raise the option; \
                 `chinthe_driver_lateness_seconds` has the times",
            ),
            Self::DrainingUnavailable { vip, refusal } => {
                let (cause, hint) = match refusal {
                    Some(reason) => (
                        format!("its kernel refuses {reason}"),
                        "the rules need the modules nft_fwd_netdev, nft_socket, nft_tproxy and nft_dup_ipv4, outside of a user namespace",
                    ),
                    None => (
                        "no test packet with a client's source address arrives from the next holder".into(),
                        "a port filter of the hypervisor or switch may drop such packets: allow foreign source addresses from the nodes. Or the other node's kernel or firewall has a problem of its own",
                    ),
                };
                text(
                    vip,
                    format!("a move of `{vip}` from `{node}` resets open connections: {cause}"),
                    hint,
                )
            }
            Self::DrainingBlocked {} => text(
                node,
                format!(
                    "connections from before a planned move can't continue, because the firewall of `{node}` drops their packets"
                ),
                "add `ct state untracked accept` to the output chain on all nodes",
            ),
            Self::OutOfResources {} => {
                let hint = "raise `LimitNOFILE` in the unit; each connection needs two descriptors";
                text(
                    node,
                    format!("`{node}` has no file descriptor or memory left: clients have to wait"),
                    hint,
                )
            }
            Self::ConnectionLimit {
                service,
                main_source,
                is_own_limit,
            } => {
                let source = list(", most of them from ", main_source, "");
                let message = format!(
                    "`{service}` has as many connections on `{node}` as it may have{source}"
                );
                let limit = if is_own_limit {
                    "the service's `max_connections`"
                } else {
                    "`proxy.max_connections` and `LimitNOFILE` in the unit"
                };
                let hint = format!(
                    "further clients wait; raise {limit}, or limit single clients with `max_connections_per_source`"
                );
                text(service, message, &hint)
            }
            Self::NotifyFailed { vip, reason } => {
                let hint = format!(
                    "it runs again until it succeeds, at once after `chinthe reload`; {RESTRICTIONS}"
                );
                text(
                    vip,
                    format!("`notify` of `{vip}` has failed on `{node}`: {reason}"),
                    &hint,
                )
            }
            Self::CheckFails {
                check: Check { name, reason, .. },
                kind,
            } => {
                let hint = match kind {
                    CheckKind::Command(_) => {
                        format!("try its command on that node; {RESTRICTIONS}")
                    }
                    CheckKind::Server(_) => {
                        "look at the server that it checks, and try it from that node".to_owned()
                    }
                    CheckKind::Process(process) => format!("start `{process}` on that node"),
                    CheckKind::Interface(interface) => {
                        describe_interface(interface, InterfaceFault::Down).1
                    }
                    CheckKind::File(_) => {
                        "it succeeds while its file has the number 0; look at what writes the file"
                            .to_owned()
                    }
                };
                text(
                    name,
                    format!("check `{name}` fails on `{node}`{}", list(": ", reason, "")),
                    &hint,
                )
            }
            Self::ConnectionsFail { service, backend } => text(
                &format!("{service}/{backend}"),
                format!(
                    "`{service}/{backend}` resets connections from `{node}`, or leaves them without a reply"
                ),
                &format!(
                    "look at the backend and its log; `chinthe drain {service}/{backend}` takes it out, and a `check` that sends a request does that by itself"
                ),
            ),
            Self::BackendUnavailable { service, backend } => {
                let subject = format!("{service}/{}", backend.name);
                let message = format!(
                    "`{subject}` has another role{}",
                    list(": ", &backend.reason, "")
                );
                text(
                    &subject,
                    message,
                    "it gets clients when it passes the check",
                )
            }
            Self::BackendDown {
                service,
                backend,
                has_command,
            } => {
                let subject = format!("{service}/{}", backend.name);
                // The others' views show whether only this node has the problem.
                let is_reached = backend.views.values().any(|view| *view == Verdict::Up);
                let location = if is_reached {
                    format!(" for `{node}`")
                } else {
                    String::new()
                };
                let (reason, hint) = describe_backend(backend, has_command, is_reached);
                let reason = list(": ", reason, "");
                text(
                    &subject,
                    format!(
                        "`{subject}` ({}) is down{location}{reason}",
                        backend.address
                    ),
                    &hint,
                )
            }
            Self::ReloadRefused { error } => {
                let message = format!(
                    "`{node}` has refused its new configuration and uses the old one: {error}"
                );
                text(
                    node,
                    message,
                    "`chinthe check FILE` lists all errors; correct them, then `chinthe reload`",
                )
            }
            Self::ConfigurationDiffers { member } => {
                let hint = "copy the same file to all nodes, then `chinthe reload --cluster`";
                text(
                    member,
                    format!("the configuration of `{member}` differs from that of `{node}`"),
                    hint,
                )
            }
            Self::ClocksDiffer { member, difference } => {
                let first = member.min(node);
                let second = member.max(node);
                let difference = duration_text(difference.as_secs_f64().round() as u64);
                let hint = "set up time synchronisation on both, for example chrony; `timedatectl` shows its state";
                text(
                    member,
                    format!("the clocks of `{first}` and `{second}` differ by {difference}"),
                    hint,
                )
            }
            Self::AddressDiffers {
                member,
                address,
                configured,
            } => {
                let message = format!(
                    "`{member}` has the address {address}, but `[cluster.nodes]` says {configured}"
                );
                text(
                    member,
                    message,
                    "correct the configuration on all nodes, or give the node its address back",
                )
            }
            Self::NodeUnknown { name, option } => text(
                name,
                format!("no node is called `{name}`, so its entry in {option} has no effect"),
                "use the names of the members there, or give the nodes their names in `[cluster.nodes]`",
            ),
            Self::SubnetUnknown { vip, interface } => {
                let cause =
                    format!("`{interface}` of `{node}` has no address in the subnet of `{vip}`");
                let hint = "write the VIP with its prefix length, such as 192.168.56.69/24";
                text(
                    vip,
                    format!("{cause}: hosts of this subnet get no answer"),
                    hint,
                )
            }
            Self::SecretChanges { used, others } => {
                let others = list("", others.iter().map(|id| format!("{id:08x}")), ", ");
                let hint = "this ends when `chinthe secret rotate` has finished on all nodes";
                text(
                    node,
                    format!("`{node}` uses the secret {used:08x}, and also accepts {others}"),
                    hint,
                )
            }
            Self::HandBackDelayed { vip, member } => {
                let message = format!(
                    "`{vip}` does not return to `{member}` yet: `{member}` has lost it repeatedly"
                );
                text(
                    vip,
                    message,
                    &format!("`chinthe move {vip} {member}` moves it at once"),
                )
            }
        }
    }
}

/// The subject, the message and the hint of a fault that `node` sees.
fn describe_path<'a>(fault: PathFault<'a>, node: &'a str) -> (&'a str, String, &'static str) {
    match fault {
        PathFault::Vip {
            service,
            address,
            vip,
            member,
            reason,
        } => (
            service,
            format!(
                "`{node}` can't reach `{service}` through `{vip}` ({address}) on `{member}`: {reason}"
            ),
            "look at that node's firewall and routes; if they admit clients but not nodes, set `path_check = false` for the service",
        ),
        PathFault::Tunnel {
            service,
            address,
            vip,
            member,
            reason,
        } => (
            service,
            format!(
                "`{node}` can't reach `{service}` through the tunnel of `{vip}` ({address}) on `{member}`: {reason}"
            ),
            "open connections need it: that node's firewall has to admit clients on `chinthe0`, without a strict check of the reverse path",
        ),
        PathFault::Router {
            service,
            address,
            vip,
            reason,
        } => (
            service,
            format!(
                "`{node}` can't reach `{service}` through `{vip}` ({address}) by way of its router: {reason}"
            ),
            "look at the nodes' BGP sessions and firewalls, and at the router's routes to the VIP; the check follows the default route",
        ),
        PathFault::DefaultRoute { vip } => (
            vip,
            format!(
                "`{node}` lacks a default route that other nodes have, so it can't answer all clients of `{vip}`"
            ),
            "compare `ip route` and `ip -6 route` on the nodes; meanwhile the others serve the clients",
        ),
        PathFault::Gateway { vip } => (
            vip,
            format!(
                "the gateway of `{node}` doesn't answer, so that node can't serve clients of `{vip}` in other networks"
            ),
            "compare `ip route` and `ip -6 route` on the nodes; meanwhile the others serve the clients",
        ),
        PathFault::Node {
            service,
            address,
            member,
            reason,
        } => (
            service,
            format!("`{node}` can't reach `{service}` on `{member}` ({address}): {reason}"),
            "open the port in that node's firewall before a failover; if it admits clients but not nodes, set `path_check = false` for the service",
        ),
        PathFault::Backend {
            service,
            address,
            source,
            reason,
        } => (
            service,
            format!(
                "`{node}` can't reach the backend {address} of `{service}` from {source}: {reason}"
            ),
            "with `forward = \"kernel\"` a backend sees the VIP as its client: it needs a route to that address, and its firewall has to admit it",
        ),
        PathFault::Unresolved { vip } => (
            vip,
            format!(
                "`{node}` has handed `{vip}` over because its services could not be reached, and no path check has succeeded since"
            ),
            "try the VIP as a client; a node can't check forwarded services while connections from before the move continue on it",
        ),
        PathFault::Spreading { vip } => (
            vip,
            format!(
                "`{node}` gets no share of `{vip}`: the network drops the packets that the holder passes on, or the answers"
            ),
            "the switch or hypervisor has to accept foreign source addresses from the nodes; a route needs port 7782/udp between them",
        ),
        PathFault::Firewall { chains, ports } => (
            node,
            format!(
                "a path check fails, and the firewall of `{node}` drops packets{}{}",
                // IPv4 and IPv6 have chains with the same names.
                list(" in ", BTreeSet::from_iter(chains), ", "),
                list("; the services need ", ports, ", ")
            ),
            "`sudo chinthe doctor` on that node prints the commands for ufw, firewalld or nftables; a proxied service needs `input` and `output`, one in the kernel needs `forward`",
        ),
    }
}

/// Why a backend is down, and what to do. `is_reached`: the backend is up for another node.
fn describe_backend(
    backend: &Backend,
    has_command: bool,
    is_reached: bool,
) -> (Option<&str>, String) {
    let command_hint =
        format!("look at the backend, and try the command of its check; {RESTRICTIONS}");
    let connect_hint = |hint| {
        if is_reached {
            "other nodes reach it: look at this node's routes, and at the firewalls on the way"
        } else {
            hint
        }
    };
    let (reason, hint) = match backend.reason.as_deref() {
        Some("resolve") => (
            "its name has no address",
            "look at the name and the name server",
        ),
        Some(reason) if has_command => (reason, command_hint.as_str()),
        Some("refused") => (
            "it refuses connections",
            connect_hint("start the program that should listen there"),
        ),
        Some("timeout") => (
            "it does not answer",
            connect_hint("look at the host, its load, and firewalls"),
        ),
        Some("unreachable") => (
            "there is no way to it",
            connect_hint("look at the host, the routes, and firewalls"),
        ),
        Some(reason)
            if reason.starts_with("HTTP status") || reason.starts_with("unexpected answer") =>
        {
            (
                reason,
                "look at the backend's log; if the answer is right, correct the `check`, or set its `tests_role` for replicas",
            )
        }
        Some(reason) if reason.starts_with("no TLS") => (
            reason,
            "look at the backend's TLS settings, and at `port` and `server_name` of the `check`",
        ),
        other => return (other, "look at the backend and its log".to_owned()),
    };
    (Some(reason), hint.to_owned())
}

/// Why a backend gets no new connections, and what to do.
fn reason_against_use(backend: &Backend) -> (String, &'static str) {
    const END_OVERRIDE: &str = "`chinthe ready SERVICE/BACKEND` ends a drain or maint";
    let (reason, hint) = match (backend.admin, backend.health, &backend.reason) {
        (AdminState::Drain, ..) => ("is drained", END_OVERRIDE),
        (AdminState::Maint, ..) => ("is in maintenance", END_OVERRIDE),
        (AdminState::Ready, Verdict::Down, _) => (
            "is down",
            "repair a backend that is down; its own problem has the reason",
        ),
        (AdminState::Ready, Verdict::Unknown, _) => (
            "has not been checked yet",
            "wait for the first health check",
        ),
        (AdminState::Ready, Verdict::Up, _) if backend.weight == 0 => (
            "has the weight 0",
            "raise the weight in the configuration, or with `chinthe weight`",
        ),
        (AdminState::Ready, Verdict::Up, Some(drained)) => {
            return (
                format!("is {drained}"),
                "the backend asks for this drain; end it there",
            );
        }
        (AdminState::Ready, Verdict::Up, None) if backend.has_failed_check => (
            "has failed its last health check",
            "look at the backend, and at the firewalls on the way to it",
        ),
        (AdminState::Ready, Verdict::Up, None) if backend.was_full => (
            "has as many connections as its `max_connections` allows",
            "raise the backend's `max_connections`, or add a backend",
        ),
        (AdminState::Ready, Verdict::Up, None) => (
            "does not accept connections",
            "its health check succeeds: look at the port that the clients get",
        ),
    };
    (reason.to_owned(), hint)
}

/// Why a node counts as cut off from the clients. `is_alone`: it receives no other node.
pub fn describe_silent_network(interface: &str, is_alone: bool) -> String {
    if is_alone {
        format!(
            "it has lost the other nodes, and no machine answers its ARP or ND requests on `{interface}` any more"
        )
    } else {
        format!("it reaches no other machine on its interface `{interface}`, but another node does")
    }
}

/// What is wrong with an interface, and what to do.
fn describe_interface(interface: &str, fault: InterfaceFault) -> (String, String) {
    let ipv6 = interface_setting("ipv6", interface, "disable_ipv6");
    match fault {
        InterfaceFault::Down => (
            format!("its interface `{interface}` is missing, is down, or has no carrier"),
            format!(
                "`ip link show {interface}` shows the state; look at cable, switch and network configuration"
            ),
        ),
        InterfaceFault::WithoutAddress => (
            format!("its interface `{interface}` has lost its own addresses"),
            format!(
                "`ip address show {interface}` lists the addresses; restart the network configuration of the machine"
            ),
        ),
        InterfaceFault::AddressRefused => (
            format!("the kernel refuses an address on `{interface}`"),
            format!("an IPv6 address needs `sysctl {ipv6}=0`; the log has other reasons"),
        ),
        InterfaceFault::Partial => (
            format!("its interface `{interface}` can have only some of the addresses"),
            format!("IPv6 needs `sysctl {ipv6}=0`, and each IP version an address of the node"),
        ),
    }
}

/// `prefix` and the first entries, with `separator` between them. Empty if there are no entries.
pub fn list(
    prefix: &str,
    entries: impl IntoIterator<Item = impl Into<String>>,
    separator: &str,
) -> String {
    const MOST: usize = 5;
    let entries: Vec<String> = entries.into_iter().map(Into::into).collect();
    match entries.len() {
        0 => String::new(),
        1..=MOST => format!("{prefix}{}", entries.join(separator)),
        count => format!(
            "{prefix}{} and {} more",
            entries[..MOST].join(separator),
            count - MOST
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::Status;
    use crate::status::tests::{pair, report};

    #[test]
    fn a_clock_difference_is_rounded() {
        // The clocks are compared by a message that was on its way for 20 ms.
        assert_eq!(
            [3599, 125, 100_000].map(duration_text),
            ["60 min", "2 min", "28 h"]
        );
    }

    #[test]
    fn a_full_service_names_the_address_that_has_most_connections() {
        let message = |main_source| {
            Problem::ConnectionLimit {
                service: "myweb",
                main_source,
                is_own_limit: true,
            }
            .describe("ha1")
            .message
        };
        assert_eq!(
            message(None),
            "`myweb` has as many connections on `ha1` as it may have"
        );
        assert_eq!(
            message(Some("192.0.2.7".into())),
            "`myweb` has as many connections on `ha1` as it may have, most of them from 192.0.2.7"
        );
    }

    #[test]
    fn the_hint_fits_the_cause() {
        let hint = |problem: Problem<'_>| problem.describe("ha1").hint;
        let mut status = pair();
        let service = &mut status.services[0];
        service.backends[0].was_full = true;
        assert!(hint(Problem::ServiceWithoutBackend { service }).contains("`max_connections`"));
        (service.backends[0].health, service.backends[0].reason) =
            (Verdict::Down, Some("refused".into()));
        assert!(hint(Problem::ServiceWithoutBackend { service }).starts_with("repair"));
        let backend = &mut service.backends[0];
        assert!(
            hint(Problem::BackendDown {
                service: "myweb",
                backend,
                has_command: false
            })
            .contains("routes")
        );
        backend.views.clear();
        assert!(
            hint(Problem::BackendDown {
                service: "myweb",
                backend,
                has_command: false
            })
            .starts_with("start")
        );
        let check = &Check {
            name: "proxy".into(),
            health: Verdict::Down,
            reason: None,
        };
        let kind = &CheckKind::Process("nginx".into());
        assert_eq!(
            hint(Problem::CheckFails { check, kind }),
            "start `nginx` on that node"
        );
        let limit = Problem::ConnectionLimit {
            service: "myweb",
            main_source: None,
            is_own_limit: false,
        };
        assert!(hint(limit).contains("`proxy.max_connections`"));
    }

    #[test]
    fn addresses_that_differ_from_the_configuration_are_notes() {
        let [address, configured] = [22, 32].map(|host| IpAddr::from([192, 168, 56, host]));
        let mut status = pair();
        report(
            &mut status,
            [
                Problem::AddressDiffers {
                    member: "ha2",
                    address,
                    configured,
                },
                Problem::SubnetUnknown {
                    vip: "vi_1",
                    interface: "eth1",
                },
            ],
        );
        assert_eq!(
            status
                .problems
                .iter()
                .map(|problem| &problem.message)
                .collect::<Vec<_>>(),
            [
                "`ha2` has the address 192.168.56.22, but `[cluster.nodes]` says 192.168.56.32",
                "`eth1` of `ha1` has no address in the subnet of `vi_1`: hosts of this subnet get no answer",
            ]
        );
        assert!(!status.is_degraded());
    }

    #[test]
    fn problems_are_sent_as_json_and_unknown_kinds_are_accepted() {
        let mut status = pair();
        report(&mut status, [Problem::NodeNotReady { unmet: Vec::new() }]);
        let json = serde_json::to_string(&status).expect("it can be written");
        let newer = json.replace("node_not_ready", "moon_is_full");
        let status: Status = serde_json::from_str(&newer).expect("it is a status");
        assert!(status.is_degraded());
        assert_eq!(status.problems[0].kind, ProblemKind::Other);
    }
}
