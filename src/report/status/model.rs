//! The status and its parts, as the JSON has them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::outage::Outage;
use super::phrases::list;
use super::problem_details::{Majority, MissingSpare, Peer};
use super::problem_text::ProblemText;
use super::problems::ProblemKind;
use super::schemas::{Counters, DateTime, Word};
use chinthe_config::Confidential;
use chinthe_core::{AdminState, MemberState, Verdict, VipState};
use chinthe_proxy::{BackendCounters, ServiceCounters};

/// A node's view of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct Status {
    /// The cluster's name.
    pub cluster: String,
    /// The name of the node that this status is from, "this node" in the descriptions below.
    pub node: String,
    /// Whether this node can serve, and with a majority also vote.
    pub ready: bool,
    /// Which nodes must agree before one holds a VIP: `none` or `majority`.
    pub quorum: String,
    /// The numbers of voters that are expected, needed and present; absent without `quorum =
    /// "majority"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub majority: Option<Majority>,
    /// All known members, this node included, by name.
    pub members: Vec<Member>,
    /// The VIPs, in the configuration's order.
    pub vips: Vec<Vip>,
    /// The services, in the configuration's order; those that are not enabled come last and have no
    /// backends.
    pub services: Vec<Service>,
    /// The commands of `[[check]]` on this node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<Check>,
    /// What operators have changed, as long as it has an effect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overrides: Vec<Override>,
    /// What is wrong: causes first, then their consequences.
    pub problems: Vec<ProblemText>,
    /// The age of this status: milliseconds since the control loop took the snapshot that it is
    /// built from.
    pub age_ms: u64,
    /// What the kernel forwards; absent without a service with `forward = "kernel"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forwarding: Option<Forwarding>,
    /// What this node needs to be ready, each with whether it is met.
    #[serde(default, skip_serializing_if = "is_default")]
    pub conditions: Vec<(String, bool)>,
    /// How many members the configuration names.
    #[serde(default, skip_serializing_if = "is_default")]
    pub expected_members: usize,
    /// Nodes that the configuration names, and from which nothing arrives.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_nodes: Vec<Peer>,
    /// The nodes that should run, by name, each with whether it is alive.
    #[serde(default, skip_serializing_if = "is_default")]
    pub nodes_up: BTreeMap<String, bool>,
    /// The configuration's nodes that have stopped in an orderly way, or have not run since a
    /// reload added them. They are not in `nodes_up`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub stopped_nodes: BTreeSet<String>,
    /// The nodes in drain or maint, also those that don't run.
    #[serde(default, skip_serializing_if = "is_default")]
    pub drained_nodes: BTreeSet<String>,
    /// The proxy's figures over all services.
    #[serde(default, skip_serializing_if = "is_default")]
    pub proxy: Proxy,
    /// The nodes whose traffic is not in the `last_minute` of the services and backends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub last_minute_missing: Vec<MissingNode>,
}

/// A node whose clients or traffic are left out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MissingNode {
    /// The node's name.
    pub node: String,
    /// Why, such as `it doesn't answer`.
    pub reason: String,
}

/// The traffic of a service or a backend in the last minute, through all nodes together.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LastMinute {
    /// New connections and UDP sessions.
    pub connections: u64,
    /// Clients that got no backend. Only a service has them.
    #[serde(skip_serializing_if = "is_default")]
    pub rejected: u64,
    /// Connects to a backend that have failed. The client may have got another backend.
    pub failed_connects: u64,
    /// TCP connections on which a backend has sent nothing back to a request.
    pub no_replies: u64,
    /// TCP connections that a backend has reset.
    pub resets: u64,
    /// Bytes from the clients.
    pub bytes_in: u64,
    /// Bytes to the clients.
    pub bytes_out: u64,
    /// The median time to a backend's first byte, to about 6 %; absent without a reply over TCP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_byte_median_microseconds: Option<u64>,
    /// The 99th percentile of that time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_byte_p99_microseconds: Option<u64>,
}

/// The proxy's figures over all services.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct Proxy {
    /// Threads that relay connections.
    pub workers: u64,
    /// Clients' connections that may be open at once, over all services.
    pub connections_limit: u64,
    /// How often a worker stopped accepting for a while.
    pub accept_pauses: u64,
}

/// The part of the status that the health endpoints and systemd show. Unlike a [`Status`], it takes
/// no longer to build with many backends.
#[derive(Debug, Clone, Default)]
#[allow(missing_docs, reason = "`Status` describes the fields")]
pub struct Summary {
    pub cluster: String,
    pub node: String,
    pub is_witness: bool,
    pub admin: AdminState,
    pub conditions: Vec<(String, bool)>,
    /// The name of each VIP, and its state on this node.
    pub vips: Vec<(String, VipState)>,
    pub problems: Vec<ProblemText>,
}

/// An operator's change of a backend, a node or a VIP, or the block of a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Override {
    /// Such as `myweb/web1`, `node ha1`, `vi_1` or `client 192.0.2.7`.
    pub target: String,
    /// The only service that the target concerns.
    #[serde(skip)]
    pub service: Option<String>,
    /// Whether the target is a client. Its address and the reason need the right `read`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_block: bool,
    /// What the operator has set, such as `drain`, `weight 5` or `moved to ha2`.
    pub setting: String,
    /// When the override expires; `None` if it lasts until the next one.
    #[schemars(with = "Option<DateTime>")]
    pub until: Option<Timestamp>,
    /// The node on which the operator has set the override.
    pub by: String,
    /// The owner of a drain, a maintenance or a block, such as `socket:alice` or `token:deploy`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The operator, such as `alice (user 0 over the socket)`.
    #[serde(default)]
    pub author: Option<String>,
    /// Why the operator has set the override.
    #[serde(default)]
    pub reason: Option<String>,
}

/// The state of the replication of connections that the kernel forwards.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct Forwarding {
    /// Why this node's kernel does not forward.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing: Option<String>,
    /// The replicas on this node: open connections of other nodes that it would continue after a
    /// failover.
    pub replicas: u64,
    /// Changes of connections that another node has not confirmed. If this node died now, these
    /// connections would end.
    pub unconfirmed: u64,
    /// The time from sending a change of a connection until the slowest node confirms it.
    pub delay_microseconds: u64,
}

/// One node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Member {
    /// The name of the node.
    pub name: String,
    /// The address at which other nodes reach the member.
    pub address: String,
    /// Whether the member is alive.
    #[schemars(with = "Word<MemberState>")]
    pub state: MemberState,
    /// The member's version; empty while unknown.
    pub version: String,
    /// The digest of the member's configuration in hexadecimal digits; empty while unknown.
    pub config: String,
    /// Whether the member is this node.
    #[serde(rename = "self")]
    pub own: bool,
    /// Whether the member only votes and never holds a VIP.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// The state that operators have set.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<Word<AdminState>>")]
    pub admin: Option<AdminState>,
    /// The ids of the secrets that the member accepts; empty while unknown. It encrypts its own
    /// messages with the first one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secret_ids: Vec<u32>,
    /// When this node last received a message from the member; `None` for this node itself.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(with = "Option<DateTime>")]
    pub last_seen: Option<Timestamp>,
}

/// The state of a `[[check]]` on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Check {
    /// The name of the check.
    pub name: String,
    /// Whether the check succeeds.
    #[schemars(with = "Word<Verdict>")]
    pub health: Verdict,
    /// Why the check fails, such as `exit status 1`.
    #[serde(
        skip_serializing_if = "Option::is_none",
        serialize_with = "Confidential::serialize_as_text"
    )]
    #[schemars(with = "Option<String>")]
    pub reason: Option<Confidential>,
}

/// One VIP.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct Vip {
    /// The name of the VIP.
    pub name: String,
    /// The VIP's addresses, as in the configuration.
    pub addresses: Vec<String>,
    /// The VIP's interface on this node.
    pub interface: String,
    /// The first VIP of this VIP's group, whose holder it follows; absent without a group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,
    /// The VIP's state on this node.
    #[schemars(with = "Word<VipState>")]
    pub state: VipState,
    /// The node that holds the VIP, as far as this node knows.
    pub holder: Option<String>,
    /// This node's configured priority.
    pub base_priority: u8,
    /// This node's priority with all weights added.
    pub effective_priority: u8,
    /// The number of the election that the holder won.
    pub term: u32,
    /// When the state on this node last changed.
    #[schemars(with = "DateTime")]
    pub since: Timestamp,
    /// Since when this node has seen the present holder, or no holder. Never before this node's
    /// start.
    #[schemars(with = "DateTime")]
    pub holder_since: Timestamp,
    /// Whether the kernel blocks the VIP when the daemon hangs.
    pub fence: Fence,
    /// Why the fence, which blocks the VIP when the daemon hangs, is off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fence_missing: Option<String>,
    /// Grants of the VIP; absent without `quorum = "majority"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grants: Option<Grants>,
    /// Members to which this node does not hand the VIP back yet (failback damping), with the
    /// seconds left.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub failback_delay_seconds: BTreeMap<String, u64>,
    /// The trace of the latest failover; absent until the holder has published it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traceparent: Option<String>,
    /// Open connections that continue on this node although another one holds the VIP; absent if it
    /// isn't draining here.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub draining_connections: Option<u64>,
    /// With `active = "all"`: the nodes that get new connections, by name, each with its share in
    /// percent.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub shares: BTreeMap<String, u8>,
    /// The nodes that run path checks through the VIP, by name, each with whether it reaches the
    /// services.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(with = "BTreeMap<String, Word<Verdict>>")]
    pub path_checks: BTreeMap<String, Verdict>,
    /// The results of this node's path checks, by the name of the service or local port.
    #[serde(default, skip_serializing_if = "is_default")]
    pub own_path_checks: BTreeMap<String, bool>,
    /// All members that are configured for the VIP, by descending priority.
    pub candidates: Vec<Candidate>,
    /// Absent if any one node may fail, or if the VIP isn't served.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing_spare: Option<MissingSpare>,
    /// Whether this node's kernel has all of the VIP's addresses.
    #[serde(default, skip_serializing_if = "is_default")]
    pub address_present: bool,
    /// Whether a `notify` command or a routing daemon takes part in a move, which can then take longer.
    #[serde(default, skip_serializing_if = "is_default")]
    pub moves_externally: bool,
    /// The TCP ports of local programs whose connections continue through a move.
    #[serde(default, skip_serializing_if = "is_default")]
    pub local_ports: Vec<u16>,
    /// Whether the VIP has had no holder for longer than a move takes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_vacant: bool,
    /// The outages of the services at this VIP, by their names. A witness lists no services, and has
    /// their outages only here.
    #[serde(default, skip_serializing_if = "is_default")]
    pub service_outages: BTreeMap<String, Outage>,
    /// The outages of local programs while the VIP has a holder, by the name of the port (`443/tcp`)
    /// or of the tracked check.
    #[serde(default, skip_serializing_if = "is_default")]
    pub outages: BTreeMap<String, Outage>,
    /// The open connections at `local_ports`, by the name of each node that has some. The nodes
    /// count them every 4 to 8 s.
    #[serde(default, skip_serializing_if = "is_default")]
    pub local_connections: BTreeMap<String, u64>,
    /// What the VIP tracks, with the effect on this node's priority.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tracks: Vec<Track>,
}

impl Vip {
    /// The nodes' shares of the new connections, such as `ha1 50 %, ha2 50 %`. `None` without
    /// `active = "all"`.
    pub fn shares_text(&self) -> Option<String> {
        let shares = self
            .shares
            .iter()
            .map(|(node, percent)| format!("{node} {percent} %"));
        Some(shares.collect::<Vec<_>>().join(", ")).filter(|text| !text.is_empty())
    }

    /// The open connections at `local_ports`, such as `ha1 12, ha2 9`, or `none`. `None` for a VIP
    /// without such ports.
    pub fn local_connections_text(&self) -> Option<String> {
        let counts = self.local_connections.iter();
        let counts = counts.map(|(node, open)| format!("{node} {open}"));
        let text = if self.local_connections.is_empty() {
            "none".into()
        } else {
            list("", counts, ", ")
        };
        (!self.local_ports.is_empty()).then_some(text)
    }

    /// The part of the new connections that a node gets, 0 to 1.
    pub fn share_of(&self, node: &str) -> f64 {
        let has_share = self.shares.contains_key(node)
            || self.shares.is_empty() && self.holder.as_deref() == Some(node);
        f64::from(u8::from(has_share)) / self.shares.len().max(1) as f64
    }

    /// The results of the path checks, such as `succeeds from ha2, fails from ha3`. `None` without
    /// a result.
    pub fn path_text(&self) -> Option<String> {
        let results = self.path_checks.iter().map(|(node, verdict)| {
            format!(
                "{} from {node}",
                if *verdict == Verdict::Up {
                    "succeeds"
                } else {
                    "fails"
                }
            )
        });
        Some(list("", results, ", ")).filter(|text| !text.is_empty())
    }
}

/// Which members agree that a node holds a VIP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Grants {
    /// Members that grant the VIP to this node now.
    pub granted_by: Vec<String>,
    /// The member to which this node has granted the VIP.
    pub promised_to: Option<String>,
}

/// Whether the kernel blocks the VIP when the daemon hangs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Fence {
    /// If the daemon hangs, a packet filter blocks the VIP soon after `hang_timeout`.
    On,
    /// The kernel does not block the VIP. The address disappears when its lifetime ends, after a
    /// few seconds.
    #[default]
    Off,
}

/// A member that is configured for a VIP.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct Candidate {
    /// The name of the candidate.
    pub node: String,
    /// The candidate's priority with all weights added.
    pub effective_priority: u8,
    /// Whether the candidate can hold the VIP now.
    pub eligible: bool,
    /// Whether clients may be connected through the candidate although it doesn't hold the VIP.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_ring: bool,
    /// The candidate's connections that are still open from before a move; absent until they are
    /// counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub draining_connections: Option<u32>,
    /// Why the candidate has its role and its priority, for `chinthe explain`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub explanation: Option<Explanation>,
}

/// Why a node has its role and its priority for a VIP, for `chinthe explain`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct Explanation {
    /// The number of the VIP's faults on the node, such as a closed port. The fewest go first.
    pub faults: u8,
    /// The node's configured priority.
    pub base_priority: u8,
    /// What the tracked services and checks add to the node's priority now. Those that add nothing
    /// are left out, unless lost backends are the reason.
    pub contributions: Vec<Contribution>,
    /// How many nodes come before this one: the holder, and the candidates that would take over
    /// earlier.
    pub place: usize,
    /// Why the node holds the VIP or doesn't, as a sentence.
    pub reason: String,
    /// An operator has moved the VIP to the node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_destination: bool,
    /// The holder is about to hand the VIP to the node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takes_over: bool,
}

/// What a tracked service or check adds to a node's priority.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Contribution {
    /// The name of the service or check.
    pub name: String,
    /// The points that are added to the priority. They can be negative.
    pub points: i32,
    /// The part of a service's backends that the node reaches; absent if it has lost none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reach: Option<Reach>,
}

/// How many of a service's backends a node reaches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Reach {
    /// The backends among `total` that the node hasn't lost.
    pub reached: u32,
    /// The backends that would get clients on some node.
    pub total: u32,
}

/// A service or check that a VIP tracks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct Track {
    /// What is tracked: `service` or `check`.
    pub kind: String,
    /// The name of the service or check.
    pub name: String,
    /// What the service or check adds to this node's priority now; 0 if it only decides whether the
    /// node is eligible.
    pub weight: i32,
}

/// One service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct Service {
    /// The name of the service.
    pub name: String,
    /// False for a service with `enabled = false` in the configuration. JSON has the field only
    /// then.
    #[serde(default = "enabled", skip_serializing_if = "Clone::clone")]
    pub enabled: bool,
    /// Clients' connections that are open on this node.
    pub connections_active: u64,
    /// Clients' connections that this node has accepted since its start; absent while the proxy has
    /// no counters for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections_total: Option<u64>,
    /// Clients' connections that are open on the other nodes. This number is about two seconds old.
    #[serde(default, skip_serializing_if = "is_default")]
    pub connections_elsewhere: u64,
    /// Clients' connections that the other nodes have accepted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub total_elsewhere: u64,
    /// The TLS server names of the service's clients. Absent if it gets any client.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub server_names: Vec<String>,
    /// The service's backends, in the configuration's order.
    pub backends: Vec<Backend>,
    /// Whether this node can serve clients of the service: it listens, and a backend is usable.
    #[serde(default, skip_serializing_if = "is_default")]
    pub up: bool,
    /// Where the service listens, with consecutive ports as ranges.
    #[serde(default, skip_serializing_if = "is_default")]
    pub listen: Vec<Ports>,
    /// Why the service's clients are not served, as far as the problems of all nodes show that. Of
    /// several VIPs, this is the first cause in the order of [`Outage`].
    #[serde(skip_serializing_if = "is_default")]
    pub outage: Option<Outage>,
    /// Whether all backends that get the service's clients on this node are silent.
    #[serde(default, skip_serializing_if = "is_default")]
    pub silent: bool,
    /// Whether the kernel forwards the service's connections: `forward = "kernel"`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_forwarded: bool,
    /// Whether the proxy relays the service's TCP connections. Only then does it count their
    /// replies, and how they end.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_relayed: bool,
    /// The names of the VIPs at which the service listens.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vips: Vec<String>,
    /// How many connections the service may have open on a node, if it has a limit of its own.
    #[serde(skip_serializing_if = "is_default")]
    pub connections_limit: Option<u64>,
    /// The service's traffic through this node.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "Counters")]
    pub traffic: ServiceCounters,
    /// The last minute of all nodes; absent without traffic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_minute: Option<Box<LastMinute>>,
}

/// One backend of a service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct Backend {
    /// The name of the backend.
    pub name: String,
    /// The backend's address or name, as in the configuration.
    pub address: String,
    /// The addresses from DNS, from `addresses` or from `chinthe add`; absent with a single fixed address.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub endpoints: Vec<Endpoint>,
    /// Why the DNS lookup of the backend's name fails. The last known addresses stay in use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lookup_failure: Option<String>,
    /// The verdict of this node's own health checks, which decides where this node sends
    /// connections.
    #[schemars(with = "Word<Verdict>")]
    pub health: Verdict,
    /// Why this node's latest health check failed, while the backend is down: `refused`, `timeout`,
    /// `HTTP status 503`, … If it is up: why it gets no new connections, although no operator has
    /// drained it.
    #[serde(
        skip_serializing_if = "Option::is_none",
        serialize_with = "Confidential::serialize_as_text"
    )]
    #[schemars(with = "Option<String>")]
    pub reason: Option<Confidential>,
    /// Since when this daemon has seen the backend down; absent while it is not down.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<DateTime>")]
    pub down_since: Option<Timestamp>,
    /// Whether the backend is down only because it has another role than its check asks for, such
    /// as a database replica. See `tests_role`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_other_role: bool,
    /// The state that operators have set.
    #[schemars(with = "Word<AdminState>")]
    pub admin: AdminState,
    /// The verdict of the majority of the members.
    #[schemars(with = "Word<Verdict>")]
    pub agreed: Verdict,
    /// Each member's verdict, by the member's name.
    #[schemars(with = "BTreeMap<String, Word<Verdict>>")]
    pub views: BTreeMap<String, Verdict>,
    /// The names of the nodes that have lost the backend: its checks have failed there for 15 s, while
    /// they passed on another node.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub lost_on: BTreeSet<String>,
    /// The backend's share of new connections: as configured, or as operators have set it.
    pub weight: u16,
    /// The open connections from this node to the backend.
    pub connections_active: u64,
    /// The connections from this node to the backend since this node's start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections_total: Option<u64>,
    /// The open connections from the other nodes to the backend; absent at 0. This number is about two
    /// seconds old, so a script asks `/api/v1/usage` before it stops a server.
    #[serde(default, skip_serializing_if = "is_default")]
    pub connections_elsewhere: u64,
    /// The connections from the other running nodes to the backend since their start.
    #[serde(default, skip_serializing_if = "is_default")]
    pub total_elsewhere: u64,
    /// How many connections all nodes together may have to the backend, summed over its addresses;
    /// absent without a limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections_limit: Option<u64>,
    /// The connections of all nodes that count against `connections_limit`. This number is a
    /// fraction of a second old.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections_limit_used: Option<u64>,
    /// Whether the backend is used only while no other one is usable.
    #[serde(default, rename = "backup", skip_serializing_if = "is_default")]
    pub is_backup: bool,
    /// With `balance = "single"`: whether the backend is the writer. Missing in other services, and before
    /// the first choice.
    #[serde(default, rename = "writer", skip_serializing_if = "Option::is_none")]
    pub is_writer: Option<bool>,
    /// Whether the backend has failed as the writer, and is chosen again only after `switch` or `ready`.
    #[serde(default, rename = "stale", skip_serializing_if = "is_default")]
    pub is_stale: bool,
    /// For the metrics: the part of its weight that the backend's agent or check allows, in percent.
    /// `None` for all of it.
    #[serde(skip)]
    pub agent_percent: Option<u16>,
    /// For the metrics: whether the backend has an agent check.
    #[serde(skip)]
    pub has_agent: bool,
    /// Whether the backend gets new connections.
    #[serde(default, skip_serializing_if = "is_default")]
    pub usable: bool,
    /// Whether the backend has failed this node's latest health check, even if it still counts as up.
    #[serde(default, skip_serializing_if = "is_default")]
    pub last_check_failed: bool,
    /// The longest time between two results of the health check, in milliseconds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub check_period_ms: u64,
    /// Whether the backend has sent no reply to its last clients, on whichever node.
    #[serde(default, skip_serializing_if = "is_default")]
    pub silent: bool,
    /// The backend's traffic through this node; see [`traffic`](Self::traffic()).
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(with = "Option<Counters>")]
    pub traffic: Option<BackendCounters>,
    /// The last minute of all nodes; absent without traffic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_minute: Option<Box<LastMinute>>,
}

/// One address of a backend that can have several.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct Endpoint {
    /// Address and port.
    pub address: String,
    /// The verdict of this node's health checks.
    #[schemars(with = "Word<Verdict>")]
    pub health: Verdict,
    /// Why the latest health check failed, while the address is down.
    #[serde(
        skip_serializing_if = "Option::is_none",
        serialize_with = "Confidential::serialize_as_text"
    )]
    #[schemars(with = "Option<String>")]
    pub reason: Option<Confidential>,
    /// The address's part of the backend's new connections.
    pub percent: u8,
    /// The state that operators have set for this address alone.
    #[serde(default)]
    #[schemars(with = "Word<AdminState>")]
    pub admin: AdminState,
    /// The backend no longer has this address, so it gets no new connections.
    #[serde(default, rename = "removed", skip_serializing_if = "is_default")]
    pub is_removed: bool,
    /// The open connections from this node to the address.
    #[serde(default)]
    pub connections_active: u64,
    /// The connections that this node's proxy has made to the address.
    #[serde(default)]
    pub connections_total: u64,
    /// The open connections from the other nodes. This number is about two seconds old.
    #[serde(default, skip_serializing_if = "is_default")]
    pub connections_elsewhere: u64,
    /// The connections that the proxies of the other running nodes have made.
    #[serde(default, skip_serializing_if = "is_default")]
    pub total_elsewhere: u64,
}

impl Endpoint {
    /// The open connections from all nodes to the address.
    pub fn cluster_connections(&self) -> u64 {
        self.connections_active
            .saturating_add(self.connections_elsewhere)
    }
}

impl Backend {
    /// `writer` or `stale`, for the mark behind the name.
    pub fn role(&self) -> Option<&'static str> {
        let writer = (self.is_writer == Some(true)).then_some("writer");
        writer.or(self.is_stale.then_some("stale"))
    }

    /// The backend's traffic through this node. All zero if the node has not reported any.
    pub fn traffic(&self) -> BackendCounters {
        self.traffic.clone().unwrap_or_default()
    }
    /// The open connections from all nodes to the backend.
    pub fn cluster_connections(&self) -> u64 {
        self.connections_active
            .saturating_add(self.connections_elsewhere)
    }

    /// The connections to the backend of all running nodes, each counted since its daemon started.
    pub fn cluster_total(&self) -> u64 {
        let own = self.connections_total.unwrap_or(0);
        own.saturating_add(self.total_elsewhere)
    }

    /// The open connections from all nodes, and the limit if there is one: `7` or `7 of 30`.
    pub(crate) fn connections_text(&self) -> String {
        match self.connections_limit_used.zip(self.connections_limit) {
            Some((used, limit)) => format!("{used} of {limit}"),
            None => self.cluster_connections().to_string(),
        }
    }

    /// The backend's address, with a note if its name can't be looked up.
    pub(crate) fn address_text(&self) -> String {
        let note = if self.lookup_failure.is_some() {
            " (lookup fails)"
        } else {
            ""
        };
        format!("{}{note}", self.address)
    }

    /// Whether this node's verdict differs from that of the majority. An unknown verdict does not
    /// differ.
    pub fn is_disputed(&self) -> bool {
        self.health != self.agreed
            && self.health != Verdict::Unknown
            && self.agreed != Verdict::Unknown
    }
}

/// Consecutive ports of an address, at which a service listens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Ports {
    /// The address; `0.0.0.0` or `::` for all addresses.
    pub address: IpAddr,
    /// `tcp` or `udp`.
    pub protocol: String,
    /// The first port and the last one.
    pub ports: RangeInclusive<u16>,
}

/// Writes the ports as `80/tcp` if they are on all addresses, or else like `192.0.2.1
/// 8000-8099/udp`.
impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.address.is_unspecified() {
            write!(f, "{} ", self.address)?;
        }
        write!(f, "{}", self.ports.start())?;
        if self.ports.len() > 1 {
            write!(f, "-{}", self.ports.end())?;
        }
        write!(f, "/{}", self.protocol)
    }
}

impl Service {
    /// Where the service listens, such as `80/tcp, 443/tcp`. Ports that it has for IPv4 and IPv6
    /// appear once.
    pub fn listen_text(&self) -> String {
        let texts: BTreeSet<_> = self.listen.iter().map(ToString::to_string).collect();
        list("", texts, ", ") + &list(" for ", &self.server_names, ", ")
    }

    /// Clients' connections that are open on all nodes.
    pub fn cluster_connections(&self) -> u64 {
        self.connections_active
            .saturating_add(self.connections_elsewhere)
    }

    /// Clients' connections of all running nodes, each counted since its daemon started.
    pub fn cluster_total(&self) -> u64 {
        let own = self.connections_total.unwrap_or(0);
        own.saturating_add(self.total_elsewhere)
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn enabled() -> bool {
    true
}

impl Status {
    /// Whether any problem is more than a note. Exit status, page and alerts depend on that.
    pub fn is_degraded(&self) -> bool {
        self.problems.iter().any(|problem| problem.kind.degrades())
    }

    /// All reports of all problems. Metrics count these, because alerts select them by kind.
    pub fn reports(&self) -> impl Iterator<Item = &ProblemText> {
        self.problems.iter().flat_map(ProblemText::reports)
    }

    /// The entry of the node that this status is from.
    pub fn own_member(&self) -> Option<&Member> {
        self.members.iter().find(|member| member.own)
    }
}

impl Summary {
    /// The first problem of a kind.
    pub fn problem(&self, kind: ProblemKind) -> Option<&ProblemText> {
        self.problems.iter().find(|problem| problem.kind == kind)
    }
}

impl From<Status> for Summary {
    fn from(status: Status) -> Self {
        let own = status.own_member();
        Self {
            is_witness: own.is_some_and(|own| own.witness),
            admin: own.and_then(|own| own.admin).unwrap_or_default(),
            vips: status
                .vips
                .into_iter()
                .map(|vip| (vip.name, vip.state))
                .collect(),
            cluster: status.cluster,
            node: status.node,
            conditions: status.conditions,
            problems: status.problems,
        }
    }
}
