//! The sentence and the hint of each problem.

use serde::{Deserialize, Serialize};

use super::phrases::{duration_text, list, names};
use super::problem_details::{
    Checked, CheckedPath, InterfaceFault, Majority, Mismatch, MissingSpare, NoSparePlan, PathError,
    PathFault, Unusable, local_port_name,
};
use super::problems::{Problem, ProblemKind};
use chinthe_config::{Failure, interface_setting};
use chinthe_core::guard::Part;
use chinthe_core::{CheckFailure, Shortage};

/// A hint on why a command can fail in the daemon although it works in a shell.
const RESTRICTIONS: &str = "commands run without privileges, and with the restrictions of the systemd unit (`systemctl cat chinthe`)";

const RING_NEEDS: &str = "the rules need the modules nft_fwd_netdev, nft_socket, nft_tproxy and nft_dup_ipv4, outside of a user namespace";

/// A problem with its message and hint, as the page, `chinthe status` and the JSON show it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProblemText {
    /// What kind of problem it is.
    pub kind: ProblemKind,
    /// The name of the node, VIP, service, backend (`service/backend`) or check that has the
    /// problem.
    pub subject: String,
    /// What is wrong, where and why. Names are in backquotes.
    pub message: String,
    /// What the operator can do about the problem.
    pub hint: String,
    /// The names of the nodes that report the problem.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// The node that a failed path check can't reach.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreachable: Option<String>,
}

impl Problem {
    /// The texts of a problem that `node` sees.
    pub fn describe(&self, node: &str) -> ProblemText {
        self.describe_with(node, "", "")
    }

    /// The texts of a problem that all these `nodes` report, for the status of the node `asked`.
    /// The message is worded for the first of the `nodes`, so that it is the same on every node.
    pub fn describe_shared(&self, nodes: Vec<String>, asked: &str) -> ProblemText {
        let remark = |prefix, nodes: &[String]| {
            let names = names(prefix, nodes);
            if names.is_empty() {
                names
            } else {
                format!(" ({names})")
            }
        };
        let (first, others) = nodes
            .split_first()
            .map_or((asked, &[][..]), |(first, others)| (first, others));
        let is_seen_here = nodes.iter().any(|node| node == asked);
        let seen_from = remark("seen from ", if is_seen_here { &[] } else { &nodes });
        let text = self.describe_with(first, &remark("the same on ", others), &seen_from);
        ProblemText { nodes, ..text }
    }

    fn unreachable_node(&self) -> Option<&String> {
        let Self::PathFails {
            fault: PathFault::Check { path, .. },
        } = self
        else {
            return None;
        };
        match path {
            CheckedPath::Vip { member, .. }
            | CheckedPath::Tunnel { member, .. }
            | CheckedPath::Node { member } => Some(member),
            CheckedPath::Router { .. } | CheckedPath::Backend { .. } => None,
        }
    }

    /// Builds the message and the hint of a problem that `node` reports. A message that names
    /// `node` (`of_node`) ends with the remark `same_on`, which lists other nodes with the same
    /// problem. Any other message (`of_cluster`) ends with `seen_from`.
    fn describe_with(&self, node: &str, same_on: &str, seen_from: &str) -> ProblemText {
        let build = |subject: &str, message, hint: &str| ProblemText {
            kind: self.kind(),
            subject: subject.to_owned(),
            message,
            hint: hint.to_owned(),
            nodes: Vec::new(),
            unreachable: self.unreachable_node().cloned(),
        };
        let of_node =
            |subject: &str, message: String, hint: &str| build(subject, message + same_on, hint);
        let of_cluster =
            |subject: &str, message: String, hint: &str| build(subject, message + seen_from, hint);
        match self {
            Self::ControlLoopHangs { age } => of_node(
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
                of_node(node, message, "ask again in a few seconds")
            }
            Self::NodeNotReady { unmet } => {
                let hint = "it has to listen, to check its backends once, and to receive the other nodes' state; with a majority it votes only `hang_timeout` after its start or the quorum's; see its log";
                of_node(
                    node,
                    format!("`{node}` is not ready{}", list(": ", unmet, ", ")),
                    hint,
                )
            }
            Self::VipWithoutHolder {
                vip,
                reasons,
                is_address_answered,
            } => {
                let reasons =
                    reasons.text("; ", "; ", |(node, reason)| format!("`{node}`: {reason}"));
                let hint = if *is_address_answered {
                    "in a migration from keepalived, run `chinthe adopt`. Otherwise find the machine that answers for the address, and stop it or remove the address there; it may be a holder \
                     whose messages do not arrive, or a copy of its virtual machine"
                } else {
                    "remove the cause on one of the nodes; the other problems may show it"
                };
                of_cluster(vip, format!("no node holds `{vip}`{reasons}"), hint)
            }
            Self::VipConflict { vip, holders } => {
                let holders = names(": ", holders);
                let hint = "make sure that the nodes reach each other on 7780/udp";
                of_cluster(vip, format!("several nodes hold `{vip}`{holders}"), hint)
            }
            Self::VipUsedElsewhere { vip, mac } => {
                let hint = "in a migration from keepalived, run `chinthe adopt`. Otherwise find this MAC address on the switch, and remove the VIP there; it may be an old host with keepalived, \
                            or a node whose messages do not arrive";
                of_cluster(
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
                let reason = describe_silent_network(interface, *is_alone);
                let hint = "look at the switch port, the VLAN and the cable of this interface";
                of_node(vip, format!("`{node}` can't hold `{vip}`: {reason}"), hint)
            }
            Self::ConnectionTableFull { size } => of_node(
                node,
                format!(
                    "the kernel of `{node}` drops new connections: its table of tracked connections (conntrack) has its limit of {size} entries"
                ),
                "raise `net.netfilter.nf_conntrack_max`; `conntrack -L` shows what fills the table",
            ),
            Self::PathFails { fault } => {
                let (subject, message, hint) = describe_path(fault, node);
                of_node(subject, message, hint)
            }
            Self::PathCheckBlocked {
                service,
                address,
                are_clients_seen: true,
            } => of_node(
                service,
                format!(
                    "the path check of `{service}` from `{node}` to {address} fails, although clients arrive there"
                ),
                "let that firewall admit the nodes' addresses without a rate limit; or set `path_check = false` for the service, or for the VIP of a local port",
            ),
            Self::PathCheckBlocked {
                service,
                address,
                are_clients_seen: false,
            } => of_node(
                service,
                format!(
                    "`{node}` can't reach `{service}` at {address}, and finds that port open on no other node either"
                ),
                "`sudo chinthe doctor` on that node prints the commands that open it; until then, the nodes can't check this port for each other",
            ),
            Self::ForwardingBlocked { service, chain } => of_node(
                service,
                format!(
                    "the firewall of `{node}` drops the forwarded clients of `{service}`: no rule of `{chain}` admits them"
                ),
                "`sudo chinthe doctor` on that node prints the commands that add a rule",
            ),
            Self::ForwardingUncertain { service, chain } => of_node(
                service,
                format!(
                    "the firewall of `{node}` may drop the forwarded clients of `{service}`: that depends on the rules of `{chain}`"
                ),
                "unless you have limited the sources on purpose, run `sudo chinthe doctor` on that node",
            ),
            Self::PathAvoided { vip } => of_node(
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
                of_node(
                    vip,
                    format!(
                        "another program on `{node}` adds the address of `{vip}` again: {address}"
                    ),
                    hint,
                )
            }
            Self::ServiceWithoutBackend { service, backends } => {
                let mut reasons = backends.text("", ", ", |(backend, why)| {
                    format!("`{backend}` {}", describe_unusable(*why).0)
                });
                let mut hints = Vec::new();
                for (_, why) in &backends.first {
                    let hint = describe_unusable(*why).1;
                    if !hints.contains(&hint) {
                        hints.push(hint);
                    }
                }
                if hints.is_empty() {
                    "it has none".clone_into(&mut reasons);
                    hints.push("add a `[[service.backend]]`");
                }
                // Two hints are enough: the operator has to make only one backend usable.
                hints.truncate(2);
                let has = |wanted| backends.first.iter().any(|(_, why)| *why == wanted);
                let for_whom = if has(Unusable::Full) && has(Unusable::NotTried) {
                    " for some clients"
                } else {
                    ""
                };
                of_cluster(
                    service,
                    format!("no backend of `{service}` is usable{for_whom}: {reasons}"),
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
                of_cluster(
                    cluster,
                    format!("no majority: {numbers} to hold a VIP"),
                    "start the missing nodes",
                )
            }
            Self::VotersDiffer { member } => of_node(
                member,
                format!(
                    "`[cluster.nodes]` of `{member}` and `{node}` differ by more than one node: they give each other no votes"
                ),
                "give the node with the wrong list the file that most nodes have, and restart it",
            ),
            Self::NodeUnlisted { member } => of_node(
                member,
                format!(
                    "`{member}` is not in `[cluster.nodes]` of `{node}`: its vote doesn't count"
                ),
                "add it there on all nodes and run `chinthe reload --cluster`, or stop it",
            ),
            Self::VoterStarting { member } => of_cluster(
                member,
                format!("`{member}` doesn't vote yet"),
                "it votes a little more than `hang_timeout` after its start, or after the reload that turns the quorum on; stop no other node until then",
            ),
            Self::NameTaken { peer } => {
                let hint =
                    "give each machine its own host name, or name the nodes in `[cluster.nodes]`";
                of_node(
                    node,
                    format!(
                        "{peer} has the same name as `{node}`: they refuse each other's messages"
                    ),
                    hint,
                )
            }
            Self::PeerRefused { peer, mismatch } => {
                let (reason, hint) = match mismatch {
                    Mismatch::Cluster => (
                        "its `cluster.name` differs",
                        "use the same name in the files of both nodes, or remove the other cluster's node from `seeds`",
                    ),
                    Mismatch::Version => (
                        "its version of chinthe is incompatible",
                        "this node takes no VIP while the other version runs; install the same version on all nodes, and restart them as the changelog describes",
                    ),
                    Mismatch::Secret => (
                        "it has another secret",
                        "copy the cluster's secret file to the node that has another one, and restart that node",
                    ),
                };
                of_node(
                    &peer.name,
                    format!("`{node}` refuses the messages of {peer}: {reason}"),
                    hint,
                )
            }
            Self::MemberLost { member, is_named } => {
                let removal = if *is_named {
                    "remove it from `[cluster.nodes]` and `seeds`".to_owned()
                } else {
                    format!("run `chinthe forget {member}`")
                };
                let hint = format!(
                    "look at the network between the nodes, and whether its host and its daemon run; if it is gone for good, {removal}"
                );
                of_cluster(member, format!("`{member}` is unreachable"), &hint)
            }
            Self::MemberMissing { peer } => {
                let hint = "start chinthe there, and allow 7780/udp between the nodes in both directions; `chinthe doctor` tests the \
                            way; if the node is gone for good, remove it from `[cluster.nodes]` and `seeds`";
                of_cluster(
                    &peer.name,
                    format!("{peer} is missing: nothing arrives from it"),
                    hint,
                )
            }
            Self::OneWayTraffic {
                member,
                sender: Some(sender),
            } => of_cluster(
                member,
                format!("`{member}` receives only the multicast messages of `{sender}`"),
                "allow 7780/udp between the nodes in both directions",
            ),
            Self::OneWayTraffic {
                member,
                sender: None,
            } => {
                let message = format!(
                    "`{member}` receives nothing from `{node}`, although `{node}` receives its messages"
                );
                of_node(
                    member,
                    message,
                    "allow 7780/udp between the nodes in both directions",
                )
            }
            Self::AddressPending { vip, address } => of_node(
                vip,
                format!("`{node}` holds `{vip}`, but has not acquired its new address {address}"),
                "reload all nodes, because one may still have the address in another VIP; check that no other machine uses it",
            ),
            Self::InterfaceUnusable {
                vip,
                interface,
                fault,
            } => {
                let what = if *fault == InterfaceFault::Partial {
                    "all of "
                } else {
                    ""
                };
                let (reason, hint) = describe_interface(interface, *fault);
                of_node(
                    vip,
                    format!("`{node}` can't hold {what}`{vip}`: {reason}"),
                    &hint,
                )
            }
            Self::ListenerMissing {
                service,
                failure: Failure { message, hint },
            } => of_node(
                service,
                format!("`{node}` can't serve `{service}`: {message}"),
                hint.as_deref().unwrap_or_default(),
            ),
            Self::ListenAddressUnknown { vip, address } => of_node(
                vip,
                format!("no service listens at {address} of `{vip}`"),
                "add it to `listen` of a service: `0.0.0.0` covers only IPv4, and `[::]` only IPv6. If a local program serves it, set `local_ports`",
            ),
            Self::ForwardingMissing {
                failure: Failure { message, hint },
            } => of_node(
                node,
                format!("the kernel of `{node}` does not forward connections: {message}"),
                hint.as_deref().unwrap_or_default(),
            ),
            Self::ProcessUnconfined { process, error } => of_node(
                process,
                format!("the {process} of `{node}` keeps more privileges than it needs: {error}"),
                "a start as root needs CAP_SETUID and CAP_SETGID, and the kernel needs seccomp; correct the unit or the container, and restart chinthe",
            ),
            Self::KernelRefuses { part, error } => {
                let hint = match part {
                    Part::Routes => {
                        "the gateway has to be in the subnet of the VIP, written with its prefix length, or of another address"
                    }
                    Part::SharedPorts => {
                        "it needs the module nft_tproxy; `share_port = false` works without it"
                    }
                    Part::Spreading => {
                        "it needs the modules nft_fwd_netdev and nft_hash, outside of a user namespace; `active = \"holder\"` works without them"
                    }
                    Part::Forwarding => "it needs nf_tables with NAT",
                    Part::Clients => {
                        "it needs nf_tables; without the rules, admit the nodes at `local_ports`, or set `path_check = false` for the VIP"
                    }
                    Part::Ring => RING_NEEDS,
                    Part::Beacons => {
                        "let UDP to 239.255.77.81 port 7781 out in the firewall; the fence then returns by itself"
                    }
                    Part::Tunnel => "it needs the module vxlan, and port 7782/udp",
                    Part::OwnPackets => {
                        "it needs the module nft_ct; without the rules, keep 7780/udp and 7781/udp out of the host's NAT"
                    }
                    Part::TunnelRules => {
                        "it needs nf_tables; without the rules, other machines can send into the tunnel"
                    }
                };
                of_node(
                    node,
                    format!("the kernel of `{node}` refuses {error}"),
                    hint,
                )
            }
            Self::ForwardingOverridden { address } => of_node(
                node,
                format!(
                    "a NAT rule of another program on `{node}` has translated connections to {address}; no other node can continue them"
                ),
                "find the rule with `nft list ruleset`, and give its chain a priority above -198",
            ),
            Self::BackendOnNode { backend, address } => of_cluster(
                &backend.to_string(),
                format!(
                    "`{backend}` gets no clients: {address} is on a node, whose kernel can't have both its connections and their copies"
                ),
                "move the backend to another machine, or use `forward = \"proxy\"`",
            ),
            Self::FewSourcePorts { backend, vip } => of_node(
                &backend.to_string(),
                format!(
                    "the source ports of {vip} for `{backend}` run out on `{node}`; new clients may get no answer"
                ),
                "add backend addresses or VIPs; for UDP, a shorter `timeout.client` helps, too",
            ),
            Self::NodeLate {} => of_node(
                node,
                format!(
                    "`{node}` has lately got no CPU time for more than a quarter of `hang_timeout`"
                ),
                "its VIPs move if that lasts for all of `cluster.hang_timeout`; give the daemon more CPU time, or raise the option; \
                 `chinthe_driver_lateness_seconds` has the times",
            ),
            Self::DrainingUnavailable { vip, refusal } => {
                let (cause, hint) = match refusal {
                    Some(reason) => (format!("its kernel refuses {reason}"), RING_NEEDS),
                    None => (
                        "no test packet with a client's source address arrives from the next holder".into(),
                        "a port filter of the hypervisor or switch may drop such packets: allow foreign source addresses from the nodes. Or the other node has a smaller MTU, or its kernel or firewall has a problem of its own",
                    ),
                };
                of_node(
                    vip,
                    format!("a move of `{vip}` from `{node}` resets open connections: {cause}"),
                    hint,
                )
            }
            Self::DrainingBlocked {} => of_node(
                node,
                format!(
                    "connections from before a planned move can't continue, because the firewall of `{node}` drops their packets"
                ),
                "add `ct state untracked accept` to the output chain on all nodes",
            ),
            Self::OutOfResources {} => {
                let hint = "raise `LimitNOFILE` in the unit; each connection needs two descriptors";
                of_node(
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
                    "`{service}` is full: it has as many connections on `{node}` as it may have{source}"
                );
                let limit = if *is_own_limit {
                    "the service's `max_connections`"
                } else {
                    "`proxy.max_connections` and `LimitNOFILE` in the unit"
                };
                let hint = format!(
                    "further clients wait; raise {limit}, or limit single clients with `max_connections_per_source`"
                );
                of_node(service, message, &hint)
            }
            Self::PortFull { service } => of_node(
                service,
                format!("`{service}` is full on `{node}`: new clients get no reply there"),
                "the program is at its limit of connections, or hangs; `ss -ltn` on that node shows the waiting clients as Recv-Q",
            ),
            Self::NotifyFailed { vip, reason } => {
                let hint = format!(
                    "it runs again until it succeeds, at once after `chinthe reload`; {RESTRICTIONS}"
                );
                of_node(
                    vip,
                    format!("`notify` of `{vip}` has failed on `{node}`: {reason}"),
                    &hint,
                )
            }
            Self::CheckFails {
                check,
                checked,
                failure,
            } => {
                let hint = match checked {
                    Checked::Command => {
                        format!("try its command on that node; {RESTRICTIONS}")
                    }
                    Checked::Server => {
                        "look at the server that it checks, and try it from that node; without `address` that is 127.0.0.1, so a program must not listen only at the VIP".to_owned()
                    }
                    Checked::ProgramAtVip => {
                        "the program listens only at the VIP, and the check connects to the loopback address; let it listen on all addresses".to_owned()
                    }
                    Checked::Process(process) => format!("start `{process}` on that node"),
                    Checked::Interface(interface) => {
                        describe_interface(interface, InterfaceFault::Down).1
                    }
                    Checked::File => {
                        "it succeeds while its file has the number 0; look at what writes the file"
                            .to_owned()
                    }
                };
                of_node(
                    check,
                    format!(
                        "check `{check}` fails on `{node}`{}",
                        list(": ", failure, "")
                    ),
                    &hint,
                )
            }
            Self::BackendSilent { backend, only_at } => of_node(
                &backend.to_string(),
                format!(
                    "`{backend}`{} has sent no reply to the last 10 clients of `{node}`",
                    list(" at ", only_at, ", ")
                ),
                &format!(
                    "look at the backend and its log; `chinthe drain {backend}` takes it out, and a `check` that sends a request does that by itself; \
                          port scanners can cause this if there are no other clients; for a protocol without replies, set `replies = false`"
                ),
            ),
            Self::ServiceSilent { service } => of_node(
                service,
                format!("no backend of `{service}` replies to the clients of `{node}`"),
                "look at the backends, and at whether they expect the header of `send_proxy`; for a protocol without replies, set `replies = false`",
            ),
            Self::BackendUnavailable { backend, failure } => of_cluster(
                &backend.to_string(),
                format!("`{backend}` has another role: {failure}"),
                "it gets clients when it passes the check",
            ),
            Self::BackendDown {
                backend,
                address,
                failure,
                is_reached_elsewhere,
            } => {
                let (reason, hint) = describe_failure(failure.as_ref(), *is_reached_elsewhere);
                let subject = backend.to_string();
                let down = format!("`{backend}` ({address}) is down");
                if *is_reached_elsewhere {
                    of_node(&subject, format!("{down} for `{node}`{reason}"), &hint)
                } else {
                    of_cluster(&subject, down + &reason, &hint)
                }
            }
            Self::BackendAddressDown {
                backend,
                address,
                failure,
            } => {
                let (reason, hint) = describe_failure(Some(failure), false);
                let message = format!("{address} of `{backend}` is down for `{node}`{reason}");
                of_node(&backend.to_string(), message, &hint)
            }
            Self::LookupFails {
                backend,
                name,
                reason,
            } => of_node(
                &backend.to_string(),
                format!("`{node}` can't resolve the name of `{backend}` ({name}): {reason}"),
                "look at the name and the name server; the last addresses stay in use, but only until the daemon restarts",
            ),
            Self::ReloadRefused { error } => {
                let message = format!(
                    "`{node}` has refused its new configuration and uses the old one: {error}"
                );
                of_node(
                    node,
                    message,
                    "a restart would use that file; `chinthe doctor` on the node lists its errors. Correct them, then `chinthe reload`",
                )
            }
            Self::ConfigurationDiffers { member, address } => {
                let diff = diff_command(&address.to_string());
                let hint = &format!(
                    "on `{node}`, `{diff}` shows the differences; run `{APPLY_COMMAND}` on the node that has the right file"
                );
                of_node(
                    member,
                    format!("the configuration of `{member}` differs from that of `{node}`"),
                    hint,
                )
            }
            Self::ClocksDiffer { member, difference } => {
                let first = node.min(member);
                let second = node.max(member);
                let difference = duration_text(difference.as_secs_f64().round() as u64);
                let hint = "set up time synchronisation on both, for example chrony; `timedatectl` shows its state";
                of_node(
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
                of_cluster(
                    member,
                    message,
                    "correct the configuration on all nodes, or give the node its address back",
                )
            }
            Self::NodeUnknown { name, option } => of_cluster(
                name,
                format!("no node is called `{name}`, so its entry in {option} has no effect"),
                "use the names of the members there, or give the nodes their names in `[cluster.nodes]`",
            ),
            Self::SubnetUnknown { vip, interface } => {
                let cause =
                    format!("`{interface}` of `{node}` has no address in the subnet of `{vip}`");
                let hint = "write the VIP with its prefix length, such as 192.168.56.69/24";
                of_node(
                    vip,
                    format!("{cause}: hosts of this subnet get no answer"),
                    hint,
                )
            }
            Self::SecretChanges { used, others } => {
                let others = list("", others.iter().map(|id| format!("{id:08x}")), ", ");
                let hint = "this ends when `chinthe secret rotate` has finished on all nodes";
                of_node(
                    node,
                    format!("`{node}` uses the secret {used:08x}, and also accepts {others}"),
                    hint,
                )
            }
            Self::HandBackDelayed { vip, member } => {
                let message = format!(
                    "`{vip}` does not return to `{member}` yet: `{member}` has lost it repeatedly"
                );
                of_cluster(
                    vip,
                    message,
                    &format!("`chinthe move {vip} {member}` moves it at once"),
                )
            }
            Self::NoSpare { vips, missing } | Self::NoSparePlanned { vips, missing } => {
                let first = vips.first.first().map_or("", String::as_str);
                let vips = vips.text("", ", ", |vip| format!("`{vip}`"));
                let hint = match missing.plan {
                    None => &format!(
                        "switch no node off; start or repair the missing one. `chinthe explain {first}` lists the nodes"
                    ),
                    Some(NoSparePlan::SingleNode) => "a second node gives high availability",
                    Some(NoSparePlan::TwoVoters) => {
                        "add a third node, for example a `witness`, or use `quorum = \"none\"`"
                    }
                    Some(NoSparePlan::Primary) => {
                        "the VIP follows a primary, so another node can serve only after its promotion"
                    }
                    Some(NoSparePlan::Drain) => {
                        "switch no other node off until the drained one is back and `ready`"
                    }
                };
                of_cluster(
                    first,
                    format!("no spare node for {vips}: {}", missing.text()),
                    hint,
                )
            }
            Self::NodeStopped { member } => of_cluster(
                member,
                format!("`{member}` has stopped"),
                "start chinthe there; if it is gone for good, remove it from `[cluster.nodes]` and `seeds`",
            ),
            Self::Drained { targets } => of_cluster(
                targets.first.first().map_or("", String::as_str),
                targets.text("in drain or maint: ", ", ", |target| format!("`{target}`")),
                "`chinthe ready` ends that",
            ),
            Self::LimitNear { service } => of_node(
                service.as_deref().unwrap_or(node),
                format!(
                    "`{node}` has over 80 % of the connections that it may have{}",
                    names(" for ", service)
                ),
                "at the limit new clients wait; raise `max_connections`",
            ),
            Self::BackendRefuses { backend } => of_node(
                &backend.to_string(),
                format!(
                    "connections of `{node}` to `{backend}` fail, although it passes its health check"
                ),
                describe_unusable(Unusable::Refuses).1,
            ),
            Self::ReplicaSilent { check, failure } => of_node(
                check,
                format!("check `{check}` gets no reply on `{node}`: {failure}"),
                "if a replica should run there, start it; otherwise it can't become the primary",
            ),
            Self::Other(kind) => of_node(
                node,
                format!("`{node}` has a problem that this version doesn't know: {kind}"),
                "run `chinthe status` on that node",
            ),
        }
    }
}

/// The subject, the message and the hint of a fault that the path checks of `node` have found.
fn describe_path<'a>(fault: &'a PathFault, node: &'a str) -> (&'a str, String, &'static str) {
    match fault {
        PathFault::Check {
            service,
            address,
            path,
            error,
        } => {
            let (destination, hint) = match path {
                CheckedPath::Vip { vip, member } => (
                    format!("`{service}` through `{vip}` ({address}) on `{member}`"),
                    "`sudo chinthe doctor` on that node prints the commands that open the port; look at its routes, too",
                ),
                CheckedPath::Tunnel { vip, member } => (
                    format!("`{service}` through the tunnel of `{vip}` ({address}) on `{member}`"),
                    "open connections need it: that node's firewall has to admit clients on `chinthe0`, without a strict check of the reverse path",
                ),
                CheckedPath::Router { vip } => (
                    format!("`{service}` through `{vip}` ({address}) by way of its router"),
                    "look at the nodes' BGP sessions and firewalls, and at the router's routes to the VIP; the check follows the default route",
                ),
                CheckedPath::Node { member } => (
                    format!("`{service}` on `{member}` ({address})"),
                    "open the port in that node's firewall before a failover; `sudo chinthe doctor` there prints the commands",
                ),
                CheckedPath::Backend { source } => (
                    format!("the backend {address} of `{service}` from {source}"),
                    "with `forward = \"kernel\"` a backend sees the VIP as its client: it needs a route to that address, and its firewall has to admit it",
                ),
            };
            let is_local_port = *service == local_port_name(address.port());
            let hint = if is_local_port && *error == PathError::Refused {
                "start the program on that node; `ss -ltn` shows whether it listens at this port and IP version. `path_check = false` of the VIP turns the check off"
            } else if is_local_port {
                "`sudo chinthe doctor` on that node prints the commands that open the port; if its firewall may admit only clients, set `path_check = false` for the VIP"
            } else {
                hint
            };
            let reason = match error {
                PathError::Refused => "the connection is refused",
                PathError::Unreachable => "there is no way to it",
                PathError::Silent => "there is no answer",
                PathError::Lossy => {
                    "a part of the attempts fails, perhaps those to one of its backends"
                }
                PathError::NoBackend => "its backends accept no connections",
            };
            (
                service,
                format!("`{node}` can't reach {destination}: {reason}"),
                hint,
            )
        }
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
        PathFault::NoListener { vip, address } => (
            vip,
            format!(
                "no program on `{node}` listens at {address}, which is in `local_ports` of `{vip}`"
            ),
            "start the program there; `ss -ltn` shows the addresses at which it listens",
        ),
        PathFault::Spreading {
            vip,
            mtu: Some(mtu),
        } => (
            vip,
            format!(
                "`{node}` gets no share of `{vip}`: packets of its MTU, {mtu} bytes, don't pass the holder, but small ones do"
            ),
            "give the VIP's interface the same MTU on all nodes and on their switch ports; `ip link` shows it",
        ),
        PathFault::Spreading { vip, mtu: None } => (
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
                chains.text(" in ", ", ", String::clone),
                ports.text("; the checks need ", ", ", String::clone)
            ),
            "`sudo chinthe doctor` on that node prints the commands for ufw, firewalld or nftables",
        ),
    }
}

impl MissingSpare {
    /// What the failure of a needed node would cause, as the end of a sentence.
    pub fn text(&self) -> String {
        let nodes = self.needed_nodes.iter().map(|node| format!("`{node}`"));
        format!(
            "without {}, {}",
            list("", nodes, " or "),
            describe_shortage(self.shortage)
        )
    }
}

/// Why a VIP would not be served, as the end of a sentence.
pub fn describe_shortage(shortage: Shortage) -> &'static str {
    match shortage {
        Shortage::NoEligibleNode => "no node could hold the VIP",
        Shortage::OnlyWorseNodes => "the next node has a fault, or fails a tracked check",
        Shortage::OtherFile => "the next node has another configuration file",
        Shortage::NoMajority => "no node would get a majority",
    }
}

/// The end of the message for a backend that is down, and what to do.
fn describe_failure(
    failure: Option<&CheckFailure>,
    is_reached_elsewhere: bool,
) -> (String, String) {
    const LOOK: &str = "look at the backend and its log";
    let Some(failure) = failure else {
        return (String::new(), LOOK.into());
    };
    let connect_hint = |hint| {
        if is_reached_elsewhere {
            "other nodes reach it: look at this node's routes, at the firewalls on the way, and at whether the backend is overloaded"
        } else {
            hint
        }
    };
    let command_hint =
        format!("look at the backend, and try the command of its check; {RESTRICTIONS}");
    let plain = &*failure.to_string();
    let (reason, hint) = match failure {
        CheckFailure::Resolve => (
            "its name has no address",
            "look at the name and the name server",
        ),
        CheckFailure::Command(_) => (plain, &*command_hint),
        CheckFailure::Refused => (
            "it refuses connections",
            connect_hint("start the program that should listen there"),
        ),
        CheckFailure::Timeout => (
            "it does not answer",
            connect_hint("look at the host, its load, and firewalls"),
        ),
        CheckFailure::Unreachable => (
            "there is no way to it",
            connect_hint("look at the host, the routes, and firewalls"),
        ),
        CheckFailure::Status(_) | CheckFailure::Answer(_) => (
            plain,
            "look at the backend's log; if the answer is right, correct the `check`, or set its `tests_role` for replicas",
        ),
        CheckFailure::Tls(_) => (
            plain,
            "look at the backend's TLS settings, and at `port` and `server_name` of the `check`",
        ),
        CheckFailure::Resources
        | CheckFailure::Closed
        | CheckFailure::Agent(_)
        | CheckFailure::Other => (plain, LOOK),
    };
    (format!(": {reason}"), hint.to_owned())
}

/// Why a backend gets no new connections, and what to do.
fn describe_unusable(why: Unusable) -> (&'static str, &'static str) {
    const END_OVERRIDE: &str = "`chinthe ready SERVICE/BACKEND` ends a drain or maint";
    const END_DRAIN: &str = "the backend asks for this drain; end it there";
    match why {
        Unusable::Drained => ("is drained", END_OVERRIDE),
        Unusable::Maintenance => ("is in maintenance", END_OVERRIDE),
        Unusable::Down => (
            "is down",
            "repair a backend that is down; its own problem has the reason",
        ),
        Unusable::Unchecked => (
            "has not been checked yet",
            "wait for the first health check",
        ),
        Unusable::ZeroWeight => (
            "has the weight 0",
            "raise the weight in the configuration, or with `chinthe weight`",
        ),
        Unusable::DrainedByAgent => ("is drained by its agent", END_DRAIN),
        Unusable::DrainedByCheck => ("is drained by its health check", END_DRAIN),
        Unusable::FailedCheck => (
            "has failed its last health check",
            "look at the backend, and at the firewalls on the way to it",
        ),
        Unusable::Full => (
            "has as many connections as its `max_connections` allows",
            "raise the backend's `max_connections`, or add a backend",
        ),
        Unusable::Refuses => (
            "does not accept connections",
            "start the program at the port that the clients get; a `check` of that port lets the others replace it",
        ),
        Unusable::NotTried => (
            "was not tried",
            "a client of a primary, or a sticky one, gets another backend when its own is down or drained",
        ),
    }
}

/// The command that gives this host's configuration file to all nodes.
pub const APPLY_COMMAND: &str = "chinthe apply /etc/chinthe/chinthe.toml";

/// The command that compares this host's configuration file with that of `host`.
pub fn diff_command(host: &str) -> String {
    format!("ssh {host} sudo cat /etc/chinthe/chinthe.toml | diff /etc/chinthe/chinthe.toml -")
}

/// The reason in words why a node counts as cut off from the clients. `is_alone` is true if it
/// receives no other node.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::tests::{pair, report};
    use crate::status::{BackendName, Excerpt, Status};
    use std::net::IpAddr;

    #[test]
    fn a_clock_difference_is_rounded() {
        // The measured difference is a little too low, because the message that compares the clocks
        // takes time.
        assert_eq!(
            [3599, 125, 100_000].map(duration_text),
            ["60 min", "2 min", "28 h"]
        );
    }

    #[test]
    fn a_full_service_names_the_address_that_has_most_connections() {
        let message = |main_source| {
            Problem::ConnectionLimit {
                service: "myweb".into(),
                main_source,
                is_own_limit: true,
            }
            .describe("ha1")
            .message
        };
        assert_eq!(
            message(None),
            "`myweb` is full: it has as many connections on `ha1` as it may have"
        );
        assert_eq!(
            message(Some("192.0.2.7".into())),
            "`myweb` is full: it has as many connections on `ha1` as it may have, most of them from 192.0.2.7"
        );
    }

    #[test]
    fn the_hint_fits_the_cause() {
        let hint = |problem: Problem| problem.describe("ha1").hint;
        let unserved = |why| Problem::ServiceWithoutBackend {
            service: "myweb".into(),
            backends: Excerpt::from_iter([("web1".into(), why)]),
        };
        assert!(hint(unserved(Unusable::Full)).contains("`max_connections`"));
        assert!(hint(unserved(Unusable::Down)).starts_with("repair"));
        let down = |is_reached_elsewhere| Problem::BackendDown {
            backend: BackendName {
                service: "myweb".into(),
                backend: "web1".into(),
            },
            address: String::new(),
            failure: Some(CheckFailure::Refused),
            is_reached_elsewhere,
        };
        assert!(hint(down(true)).contains("routes"));
        assert!(hint(down(false)).starts_with("start"));
        let fails = Problem::CheckFails {
            check: "proxy".into(),
            checked: Checked::Process("nginx".into()),
            failure: None,
        };
        assert_eq!(hint(fails), "start `nginx` on that node");
        let limit = Problem::ConnectionLimit {
            service: "myweb".into(),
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
                    member: "ha2".into(),
                    address,
                    configured,
                },
                Problem::SubnetUnknown {
                    vip: "vi_1".into(),
                    interface: "eth1".into(),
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
