//! The table of options. The parser, `config/example.toml`, `config/guide/reference.md`, the
//! configuration digest and the report of a reload are all made from it. Code names an option by
//! its constant, a [`Key`].

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use chinthe_model::timing::{LONGEST_HANG_TIMEOUT, SHORTEST_HANG_TIMEOUT};
use chinthe_model::{Balance, Placement, ProbeMethod, ProxyHeader};
use ipnet::IpNet;

use crate::model::{
    Access, Active, Announce, CheckHeader, CheckType, ConnectionLog, Destination, Detail, Endpoint,
    Facility, Family, Forward, MAX_NODES, MysqlLogin, OpenConnections, PassesOn, PerNode, Ports,
    QuorumKind, Right, SpreadBy, Transport, VipAddress, VrrpMode, Word,
};

/// An option with the type of its value: `Option` if it has no default, `Vec` for a list.
#[derive(Debug, Clone)]
pub struct Key<T> {
    /// The option's row in the table.
    pub setting: &'static Setting,
    value: PhantomData<T>,
}

impl<T: Clone> Copy for Key<T> {}

impl<T> Key<T> {
    const fn new(setting: &'static Setting) -> Self {
        Self {
            setting,
            value: PhantomData,
        }
    }
}

impl<T> From<Key<T>> for &Setting {
    fn from(key: Key<T>) -> Self {
        key.setting
    }
}

/// The type of a key whose value is one table.
#[derive(Debug, Clone)]
pub struct Table;

/// The type of a key whose value is a list of tables.
#[derive(Debug, Clone)]
pub struct Tables;

/// One option of the configuration file.
#[derive(Debug, Eq)]
pub struct Setting {
    /// Where the option is: `vip.track.weight` is the key `weight` in an entry of `track` in a
    /// `[[vip]]`.
    pub path: &'static str,
    /// The values that it accepts.
    pub kind: Kind,
    /// What applies if the file doesn't have it.
    pub absent: Absent,
    /// How a running daemon handles a change.
    pub change: AppliedBy,
    /// What it is for, in one or two sentences.
    pub meaning: &'static str,
    /// The parts of the path before and behind its last dot. The reader asks for them very often.
    parts: (&'static str, &'static str),
    /// The position in [`SETTINGS`].
    pub(crate) position: usize,
}

impl PartialEq for Setting {
    fn eq(&self, other: &Self) -> bool {
        self.position == other.position
    }
}

/// How a running daemon handles a change of an option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppliedBy {
    /// A reload applies it.
    Reload,
    /// A reload replaces the daemon by a new one, as an upgrade does.
    Restart,
}

/// What applies if the file doesn't have an option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Absent {
    /// This default, as TOML text.
    Default(&'static str),
    /// An error. The text is an example.
    Required(&'static str),
    /// The option has no default and may be missing. The text is an example that fits into the
    /// example file.
    Optional(&'static str),
    /// Like `Optional`, but the example file shows the option as a comment, because it replaces
    /// another option or changes the behaviour by being there.
    Commented(&'static str),
}

/// The values that an option accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// `[table]`, at most once.
    Table,
    /// `[[table]]`, any number.
    Tables,
    /// `key = { … }` on one line.
    Inline,
    /// `key = { … }` with options of another table. They replace those that are set there.
    Override(&'static str),
    /// `key = [{ … }, { … }]`.
    Rows,
    /// A name that is used in labels and paths: letters, digits, `-`, `_`, `.`.
    Name,
    /// The name of a network interface.
    Interface,
    /// A TLS server name, which may begin with `*.`.
    ServerName,
    /// Any text except the empty one.
    Text,
    /// The path of a file.
    Path,
    /// The path of a file, or `""` for none.
    PathOrNone,
    /// `true` or `false`.
    Flag,
    /// A whole number in this range, both ends included.
    Integer(i64, i64),
    /// A number with its unit in this range, both ends included.
    Duration(Duration, Duration),
    /// Such a duration, or `"off"`.
    OrOff(&'static Kind),
    /// An IP address.
    Address,
    /// A virtual IP address, with or without a prefix length.
    VipAddress,
    /// An IP address, or a network with its prefix length.
    Network,
    /// Such a network, or `"default"`.
    Destination,
    /// An address to listen on, with a port or a range of ports.
    Listen,
    /// An address and port to listen on, or `""` for none.
    ListenOrNone,
    /// The address of a syslog server.
    Syslog,
    /// A host and port; the port may be missing if there is a default one.
    Endpoint(Option<u16>),
    /// One of these words.
    Word(&'static [&'static str]),
    /// A list of such values.
    List(&'static Kind),
    /// A list of at least one such value.
    NonEmpty(&'static Kind),
    /// One value for all nodes, or a table with a value for each named node.
    PerNode(&'static Kind),
    /// A table with a value for each named node.
    ByNode(&'static Kind),
}

impl Setting {
    /// The key as it is written in the file: the last part of the path.
    pub fn key(&self) -> &'static str {
        self.parts.1
    }

    /// The path of the table that has the option; `""` is the file itself.
    pub fn table(&self) -> &'static str {
        self.parts.0
    }

    /// An accepted value as TOML text: the default if there is one. Empty for tables with a header.
    pub fn sample(&self) -> String {
        let (Absent::Default(text)
        | Absent::Required(text)
        | Absent::Optional(text)
        | Absent::Commented(text)) = self.absent;
        match self.kind {
            Kind::Inline => {
                let keys = Self::below(self.path)
                    .filter(|key| !matches!(key.absent, Absent::Commented(_)));
                let pairs: Vec<String> = keys
                    .map(|key| format!("{} = {}", key.key(), key.sample()))
                    .collect();
                format!("{{ {} }}", pairs.join(", "))
            }
            _ => text.to_owned(),
        }
    }

    /// The options directly inside the table `path`, in the table's order; `""` is the file itself.
    pub fn below(path: &str) -> impl Iterator<Item = &'static Setting> + use<'_> {
        static BY_TABLE: LazyLock<BTreeMap<&str, Vec<&Setting>>> = LazyLock::new(|| {
            let mut tables = BTreeMap::<_, Vec<_>>::new();
            for &setting in SETTINGS {
                tables.entry(setting.table()).or_default().push(setting);
            }
            tables
        });
        BY_TABLE.get(path).into_iter().flatten().copied()
    }

    /// The options that the table `path` accepts: its own, and those that it shares with another
    /// table.
    pub(crate) fn accepted_in(path: &str) -> impl Iterator<Item = &'static Setting> + use<'_> {
        Self::below(path).chain(shared_with(path))
    }
}

const fn split_at_last_dot(path: &str) -> (&str, &str) {
    let mut end = path.len();
    while end > 0 && path.as_bytes()[end - 1] != b'.' {
        end -= 1;
    }
    (path.split_at(end.saturating_sub(1)).0, path.split_at(end).1)
}

/// The options of `service.check` that a `[[check]]` has, too. It has rows of its own for the
/// command and the times.
pub fn shared_with(table: &str) -> impl Iterator<Item = &'static Setting> + use<'_> {
    let only_for_backends = [
        SERVICE_CHECK_INTERVAL_DOWN.setting,
        SERVICE_CHECK_INTERVAL_FAST.setting,
        SERVICE_CHECK_SLOW_START.setting,
        SERVICE_CHECK_DRAIN_STATUS.setting,
        SERVICE_CHECK_TESTS_ROLE.setting,
    ];
    Setting::below(SERVICE_CHECK.setting.path).filter(move |shared| {
        table == CHECK.setting.path
            && !only_for_backends.contains(shared)
            && Setting::below(table).all(|own| own.key() != shared.key())
    })
}

/// Shows the key as it is written in the file.
impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.key())
    }
}

/// The value of `"never"`: a hundred years.
pub const NEVER: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// The UDP port of gossip and advertisements.
pub const PEER_PORT: u16 = 7780;

/// Options of earlier versions, each with what applies now. A file that has one loads with a
/// warning.
pub const REMOVED: [(&str, &str); 3] = [
    (
        "proxy.spin",
        "a busy worker decides by itself when it polls",
    ),
    ("proxy.splice", "large transfers always use splice(2)"),
    (
        "vip.preempt_when_connections_below",
        "open connections survive a failback",
    ),
];

const MILLISECOND: Duration = Duration::from_millis(1);
/// Below this, the timers of a loaded machine are too inexact.
const SHORTEST_ADVERTISEMENT: Duration = Duration::from_millis(10);
/// The longest interval in VRRP's 12 bits of centiseconds, rounded down (RFC 9568 section 5.2.7).
const LONGEST_ADVERTISEMENT: Duration = Duration::from_secs(40);
const SHORTEST_INTERVAL: Duration = Duration::from_millis(10);
const LONGEST_INTERVAL: Duration = Duration::from_secs(3600);
const CONNECTIONS: Kind = Kind::Integer(1, 10_000_000);
const COUNT: Kind = Kind::Integer(1, 1000);
const INTERVAL: Kind = Kind::Duration(SHORTEST_INTERVAL, LONGEST_INTERVAL);
const TIMEOUT: Kind = Kind::Duration(MILLISECOND, NEVER);

use Absent::{Commented, Default, Optional, Required};
use AppliedBy::{Reload, Restart};

/// Each row has the name and type of the constant, then the fields of its [`Setting`].
macro_rules! settings {
    ($($name:ident: $type:ty = $path:literal, $kind:expr, $absent:expr, $change:expr, $meaning:literal;)*) => {
        $(#[doc = concat!("`", $path, "`")]
        pub const $name: Key<$type> =
            Key::new(&Setting { path: $path, kind: $kind, absent: $absent, change: $change, meaning: $meaning, parts: split_at_last_dot($path), position: Position::$name as usize });)*

        #[allow(non_camel_case_types, clippy::upper_case_acronyms, reason = "they are the names of the keys")]
        enum Position { $($name),* }

        /// Every option, in the order of the example file.
        pub static SETTINGS: &[&Setting] = &[$($name.setting),*];

        /// Calls a generic function with each key.
        #[cfg(test)]
        macro_rules! for_each_key {
            ($function:ident) => { $($function($crate::options::$name);)* };
        }
        #[cfg(test)]
        pub(crate) use for_each_key;
    };
}

settings! {
    USER: Option<String> = "user", Kind::Text, Commented("\"chinthe\""), Restart,
        "The user that the daemon becomes after its start, if root starts it. Commands of health checks run as this user, too. Default: chinthe if there is such a user, else nobody.";

    CLUSTER: Table = "cluster", Kind::Table, Required(""), Reload,
        "The nodes that work together, and how they find and authenticate each other.";
    CLUSTER_NAME: String = "cluster.name", Kind::Name, Required("\"myweb\""), Restart,
        "The cluster's name. Nodes ignore messages from clusters with other names.";
    CLUSTER_SEEDS: Vec<Endpoint> = "cluster.seeds", Kind::List(&Kind::Endpoint(Some(PEER_PORT))),
        Optional("[\"192.168.56.21\", \"192.168.56.22\"]"), Reload,
        "Addresses or names of nodes to contact first. Default: the addresses in `[cluster.nodes]`. One reachable seed is enough; the node itself may be in the list. The default port is 7780/udp. With [], nodes find each other by multicast, and need an IPv4 address on the interface of a virtual IP to start; a node that never starts is then not reported.";
    CLUSTER_SECRET_FILE: PathBuf = "cluster.secret_file", Kind::Path, Default("\"/etc/chinthe/secret\""), Reload,
        "The file with the shared secret: at least 32 bytes, the same on every node, readable by its owner only. The environment variable CHINTHE_SECRET_FILE overrides it.";
    CLUSTER_QUORUM: QuorumKind = "cluster.quorum", Kind::Word(QuorumKind::WORDS), Default("\"none\""), Restart,
        "When a node may hold a virtual IP. none: always; if the network splits, each side has a holder (split brain). majority: only with the votes of more than half of the nodes in `[cluster.nodes]`; the smaller side has no holder.";
    CLUSTER_EXPECTED_NODES: Option<u16> = "cluster.expected_nodes", Kind::Integer(1, MAX_NODES as i64), Commented("3"), Reload,
        "You can leave this option out. If it is set with `quorum = \"majority\"`, it has to be the number of nodes in `[cluster.nodes]`.";
    CLUSTER_WITNESS: Vec<String> = "cluster.witness", Kind::List(&Kind::Name), Commented("[\"ha3\"]"), Restart,
        "Nodes that only vote. They hold no virtual IP, proxy nothing and need no `interface`.";
    CLUSTER_HANG_TIMEOUT: Duration = "cluster.hang_timeout", Kind::Duration(SHORTEST_HANG_TIMEOUT, LONGEST_HANG_TIMEOUT), Default("\"2s\""), Reload,
        "How long a daemon may hang on a machine that still answers on the network, before its virtual IPs move. It can't be shorter than a `vip.dead_interval`, and the default rises to the longest one. A killed daemon is replaced at once, and a dead machine after `vip.dead_interval`. With `quorum = \"majority\"` this is also about how long a vote stays valid, so a dead machine is replaced only after this time.";
    CLUSTER_NODES: PerNode<IpAddr> = "cluster.nodes", Kind::ByNode(&Kind::Address), Optional("ha1 = \"192.168.56.21\"\nha2 = \"192.168.56.22\""), Restart,
        "Names and addresses of nodes. A node that is not listed may join, too, and has its hostname as its name. With `quorum = \"majority\"` only the listed nodes vote and hold virtual IPs, and the list changes by one node at a time.";

    ADMIN: Table = "admin", Kind::Table, Optional(""), Reload,
        "The HTTP server for metrics, status and commands.";
    ADMIN_LISTEN: Option<SocketAddr> = "admin.listen", Kind::ListenOrNone, Default("\"127.0.0.1:7781\""), Restart,
        "The TCP address of the HTTP server; \"\" for none. Other machines get only what `node_access` allows, unless they send a token.";
    ADMIN_SOCKET: Option<PathBuf> = "admin.socket", Kind::PathOrNone, Default("\"/run/chinthe/admin.sock\""), Restart,
        "The Unix socket of the HTTP server, which local commands use; \"\" for none. The directory is created.";
    ADMIN_TOKEN_FILE: Option<PathBuf> = "admin.token_file", Kind::Path, Commented("\"/etc/chinthe/token\""), Reload,
        "The file with a token that has all rights: at least 16 characters, readable only by its owner and its group. Each reload reads the file again. Without it and without `[[admin.token]]`, changes are accepted on the Unix socket only.";
    ADMIN_NODE_PORT: Option<u16> = "admin.node_port", Kind::Integer(1024, 65_535), Commented("7781"), Reload,
        "Also listen on this port of each node's own address, for Prometheus and other machines. Unlike 0.0.0.0 in `listen`, it doesn't open the port on the virtual IPs.";
    ADMIN_NODE_ACCESS: Access = "admin.node_access", Kind::Word(Access::WORDS), Default("\"metrics\""), Reload,
        "What clients of `node_port` may do, and other machines that use `listen` without a token. metrics: get metrics, scrape targets, /livez, /readyz and /active. read: also see page, status and events. write: also make the changes that their token allows.";
    ADMIN_CERTIFICATE_FILE: Option<PathBuf> = "admin.certificate_file", Kind::Path, Commented("\"/etc/chinthe/certificate.pem\""), Reload,
        "Use TLS on `node_port`, with the certificate and its chain in this PEM file. Each reload reads the file again.";
    ADMIN_KEY_FILE: Option<PathBuf> = "admin.key_file", Kind::Path, Commented("\"/etc/chinthe/key.pem\""), Reload,
        "The PEM file with the certificate's private key. Default: `certificate_file`.";
    ADMIN_TOKEN: Tables = "admin.token", Kind::Tables, Commented(""), Reload,
        "A token with a name and rights, for a program or a person on another machine. `chinthe token NAME` makes one. Remove its table to revoke it.";
    ADMIN_TOKEN_NAME: String = "admin.token.name", Kind::Name, Required("\"pipeline\""), Reload,
        "The name in events, and in the owners of its overrides.";
    ADMIN_TOKEN_SHA256: String = "admin.token.sha256", Kind::Text, Required("\"4f1c0b6a9d2e8735c1a0f6b3d8e2947a5c3b1e0f9d8a7c6b5e4f3a2d1c0b9e8f\""), Reload,
        "The SHA-256 hash of the token's text, in hexadecimal.";
    ADMIN_TOKEN_MAY: Vec<Right> = "admin.token.may", Kind::NonEmpty(&Kind::Word(Right::WORDS)), Required("[\"backends\"]"), Reload,
        "Its rights. read: clients, connections, and the addresses and outputs in status and events. register: add and remove. backends: drain, maint, ready and weight of backends, and switch. block: block and unblock. nodes: drain, maint and ready of nodes, and move. all: everything, also reload, upgrade and `--force`.";
    ADMIN_TOKEN_SERVICES: Vec<String> = "admin.token.services", Kind::NonEmpty(&Kind::Name), Commented("[\"myweb\"]"), Reload,
        "Limits all rights but \"nodes\" and \"all\" to these services. Default: all services.";

    METRICS: Table = "metrics", Kind::Table, Optional(""), Reload,
        "What `/metrics` contains.";
    METRICS_DETAIL: Detail = "metrics.detail", Kind::Word(Detail::WORDS), Default("\"full\""), Reload,
        "Which nodes export series for each single backend. full: on every node. holder: on nodes that hold a virtual IP; other nodes only export their health checks. aggregate: on no node.";
    METRICS_HAPROXY_COMPAT: bool = "metrics.haproxy_compat", Kind::Flag, Default("false"), Reload,
        "Also export haproxy_* metrics, for dashboards and alerts made for HAProxy.";
    METRICS_KEEPALIVED_COMPAT: bool = "metrics.keepalived_compat", Kind::Flag, Default("false"), Reload,
        "Also export keepalived_* metrics, for dashboards and alerts made for keepalived.";

    LOG: Table = "log", Kind::Table, Optional(""), Reload,
        "Where the connection logs of the services go.";
    LOG_SYSLOG: Option<SocketAddr> = "log.syslog", Kind::Syslog, Commented("\"udp://10.0.0.9:514\""), Restart,
        "A syslog server that gets the connection logs (RFC 5424). Default: the daemon's log.";
    LOG_FACILITY: Facility = "log.facility", Kind::Word(Facility::WORDS), Default("\"local0\""), Restart,
        "The facility of the messages to `syslog`.";

    PROXY: Table = "proxy", Kind::Table, Optional(""), Reload,
        "Resources of the proxy, for all services together.";
    PROXY_WORKERS: Option<usize> = "proxy.workers", Kind::Integer(1, 256), Commented("2"), Restart,
        "The number of proxy threads. Default: one per core.";
    PROXY_MAX_CONNECTIONS: Option<usize> = "proxy.max_connections", CONNECTIONS, Commented("50000"), Restart,
        "The number of client connections that may be open at the same time. Further clients wait in the kernel's queue, and are served in the order of their arrival. Default: as many as the limit of open files allows; each needs two.";
    PROXY_BACKLOG: u16 = "proxy.backlog", Kind::Integer(1, 65_535), Default("4096"), Restart,
        "The number of clients that may wait to be accepted, per listener and worker. The kernel's limit is net.core.somaxconn.";
    PROXY_CONGESTION_CONTROL: Option<String> = "proxy.congestion_control", Kind::Text, Commented("\"cubic\""), Restart,
        "The TCP congestion control of the proxy's sockets. Connections to backends have it only if net.ipv4.tcp_allowed_congestion_control lists it. Default: the kernel's.";

    CHECK: Tables = "check", Kind::Tables, Optional(""), Reload,
        "A test that each node runs for itself, and that a virtual IP can list in `track`. It runs a command repeatedly (exit status 0 is success), or watches a process, an interface or a file, or sends a request to a server. For a request, set `type` and its options as in `service.check`; the request goes to 127.0.0.1 unless you set `address`. Each kind can have `passes_on`. keepalived: `vrrp_script`, `track_process`, `track_interface`, `track_file`.";
    CHECK_NAME: String = "check.name", Kind::Name, Required("\"chk_disk\""), Reload,
        "The name that `track` refers to.";
    CHECK_COMMAND: Vec<String> = "check.command", Kind::NonEmpty(&Kind::Text), Optional("[\"/usr/local/bin/disk-ok\"]"), Reload,
        "The program and its arguments. No shell is involved.";
    CHECK_PROCESS: Option<String> = "check.process", Kind::Text, Commented("\"patroni\""), Reload,
        "Instead of `command`: the check succeeds while a program or script of this name runs. The kernel stores the first 15 bytes of a name.";
    CHECK_INTERFACE: Option<String> = "check.interface", Kind::Interface, Commented("\"eth2\""), Reload,
        "Instead of `command`, and without options such as `interval`: the check succeeds while this interface is up and has a carrier.";
    CHECK_FILE: Option<PathBuf> = "check.file", Kind::Path, Commented("\"/etc/chinthe/priority\""), Reload,
        "Instead of `command`, and without options such as `interval`: the number in this file, multiplied by the weight in `track`, is added to the priority. The node can't hold the virtual IP if the product is -254 or less, or if the weight is 0 and the number is not 0. A missing file counts as 0.";
    CHECK_INTERVAL: Duration = "check.interval", INTERVAL, Default("\"2s\""), Reload,
        "The time from the end of one run to the start of the next.";
    CHECK_TIMEOUT: Option<Duration> = "check.timeout", INTERVAL, Commented("\"2s\""), Reload,
        "A run that takes longer has failed. Default: `interval`.";
    CHECK_FALL: u32 = "check.fall", COUNT, Default("3"), Reload,
        "The check fails after this many failures in a row.";
    CHECK_RISE: u32 = "check.rise", COUNT, Default("2"), Reload,
        "A failed check succeeds again after this many successes in a row.";

    VIP: Tables = "vip", Kind::Tables, Optional(""), Reload,
        "A virtual IP. The node with the highest priority among those that can serve holds it. keepalived: `vrrp_instance`.";
    VIP_NAME: String = "vip.name", Kind::Name, Required("\"vi_1\""), Reload,
        "The name in logs, metrics and commands.";
    VIP_ADDRESS: Option<VipAddress> = "vip.address", Kind::VipAddress, Optional("\"192.168.56.69/24\""), Reload,
        "The address. The prefix length of its subnet is optional.";
    VIP_ADDRESSES: Vec<VipAddress> = "vip.addresses", Kind::NonEmpty(&Kind::VipAddress), Commented("[\"192.168.56.69/24\", \"192.168.56.70/24\"]"), Reload,
        "Instead of `address`: several addresses that always move together.";
    VIP_INTERFACE: PerNode<String> = "vip.interface", Kind::PerNode(&Kind::Interface), Optional("\"eth1\""), Reload,
        "The network interface that gets the address: one name for all nodes, or one per node: { ha1 = \"eth1\", ha2 = \"ens3\" }. Default: the interface that has an address in the subnet of the first virtual IP address.";
    VIP_ACTIVE: Active = "vip.active", Kind::Word(Active::WORDS), Default("\"holder\""), Reload,
        "Which nodes serve clients. holder (active/passive): the node that holds the virtual IP. all (active/active): each node that could hold it gets an equal share of the new connections to services and to `local_ports`.";
    VIP_SPREAD_BY: SpreadBy = "vip.spread_by", Kind::Word(SpreadBy::WORDS), Default("\"connection\""), Reload,
        "What selects the node with `active = \"all\"`. connection: the client's address and port. source: its address alone, so that one node sees all connections of a client.";
    VIP_ANNOUNCE: Announce = "vip.announce", Kind::Word(Announce::WORDS), Default("\"arp\""), Reload,
        "How clients find the virtual IP. arp: by ARP or neighbour discovery on `interface`. route: each node that serves the virtual IP adds it to the interface chinthe0, and BIRD or FRR announces it. The nodes may then be in different subnets, and need port 7782/udp.";
    VIP_PRIORITY: PerNode<u8> = "vip.priority", Kind::PerNode(&Kind::Integer(1, 255)), Default("100"), Reload,
        "The base priority, 1 to 254: for all nodes, or per node: { ha1 = 101 }; other nodes have 100. 255 is for the node whose own address this is (VRRP's address owner).";
    VIP_ADVERTISEMENT_INTERVAL: Duration = "vip.advertisement_interval", Kind::Duration(SHORTEST_ADVERTISEMENT, LONGEST_ADVERTISEMENT), Default("\"100ms\""), Reload,
        "How often a holder sends its state to the others, 10ms to 40s. After 1.5 intervals of silence the others suspect that it has failed. A backup at rest can wait for a second.";
    VIP_DEAD_INTERVAL: Option<Duration> = "vip.dead_interval", Kind::Duration(SHORTEST_ADVERTISEMENT, LONGEST_HANG_TIMEOUT), Commented("\"2s\""), Reload,
        "How long the other nodes wait for a holder whose machine is silent, up to 10s. A pause of the machine, as for a snapshot, moves nothing if it is shorter than this by `advertisement_interval` and 100ms. A failover after a power loss takes this long; stops, crashes and planned moves don't wait. The longest value in a `group` applies to the whole group. The minimum is 1.5 times `advertisement_interval`. Default: the minimum, usually 150ms; with a notify command 3s, or `cluster.hang_timeout` if the file sets a shorter one.";
    VIP_PREEMPT: PerNode<bool> = "vip.preempt", Kind::PerNode(&Kind::Flag), Default("true"), Reload,
        "Whether a node takes the virtual IP from a running holder with a lower priority: for all nodes, or per node: { ha2 = false }.";
    VIP_PREEMPT_DELAY: PerNode<Duration> = "vip.preempt_delay", Kind::PerNode(&Kind::Duration(MILLISECOND, LONGEST_INTERVAL)), Commented("\"30s\""), Reload,
        "How long a node has to be better than a working holder before it takes the virtual IP: for all nodes, or per node: { ha1 = \"30s\" }. Default: no delay.";
    VIP_PREEMPT_DAMPING: bool = "vip.preempt_damping", Kind::Flag, Default("true"), Reload,
        "Delay repeated failbacks to the same node: the fourth one by 30 s, then twice as long each time, up to 10 minutes.";
    VIP_PLACEMENT: Placement = "vip.placement", Kind::Word(Placement::WORDS), Default("\"address\""), Reload,
        "Which node holds the virtual IP if several have the same priority. address: the one with the highest address. spread: virtual IPs are distributed evenly among these nodes.";
    VIP_PROBE: ProbeMethod = "vip.probe", Kind::Word(ProbeMethod::WORDS), Default("\"address\""), Reload,
        "How a node makes sure that the address of a silent holder is free. address: by ARP or neighbour discovery. none: by waiting until the address's lifetime on the holder must have expired, which takes 6.55 s with the default `cluster.hang_timeout` and 4.85 s with 250ms. Use none on networks that don't answer ARP.";
    VIP_GROUP: Option<String> = "vip.group", Kind::Name, Commented("\"web\""), Reload,
        "Virtual IPs of the same group are held by the same node. An entry in the `track` of one of them applies to all. The whole group uses the `priority` and the preemption options of the virtual IP whose name sorts first. keepalived: `vrrp_sync_group`.";
    VIP_TRACK: Tables = "vip.track", Kind::Rows, Optional("[{ service = \"myweb\", weight = 20 }, { check = \"chk_disk\", weight = -10 }]"), Reload,
        "Services and checks that change the priority.";
    VIP_TRACK_SERVICE: Option<String> = "vip.track.service", Kind::Name, Optional("\"myweb\""), Reload,
        "A `[[service]]`. It is healthy while it listens and at least one backend is up. Its weight counts by the part of its backends that the node reaches, compared with the other nodes.";
    VIP_TRACK_CHECK: Option<String> = "vip.track.check", Kind::Name, Commented("\"chk_disk\""), Reload,
        "Instead of `service`: a `[[check]]`. It is healthy while it succeeds.";
    VIP_TRACK_WEIGHT: i16 = "vip.track.weight", Kind::Integer(-254, 254), Default("0"), Reload,
        "Above 0: added to the priority while healthy. Below 0: subtracted while not healthy. 0: a node on which the tracked service or check is not healthy can't hold the virtual IP.";
    VIP_TRACK_REVERSE: bool = "vip.track.reverse", Kind::Flag, Default("false"), Reload,
        "Invert the result: the tracked service or check counts as healthy while it fails.";
    VIP_LOCAL_PORTS: Vec<u16> = "vip.local_ports", Kind::List(&Kind::Integer(1, 65535)), Commented("[80, 443]"), Reload,
        "TCP ports of programs on the nodes that may serve on several nodes at once, such as nginx or haproxy. Their connections continue on the old node after a planned move. Those of all other local programs get a reset. Never list a broker or a database.";
    VIP_PATH_CHECK: bool = "vip.path_check", Kind::Flag, Default("true"), Reload,
        "Other nodes connect to `local_ports` as clients do. A node that they don't reach hands the virtual IP over, or with `active = \"all\"` gets no new clients. Set it to false if a firewall admits clients but not nodes.";
    VIP_DRAIN_TIMEOUT: Option<Duration> = "vip.drain_timeout", Kind::Duration(Duration::ZERO, NEVER), Commented("\"1h\""), Reload,
        "How long the connections at `local_ports` continue on the old node after a planned move. A service has its own `drain_timeout`. Default: the same as for `service.drain_timeout`.";
    VIP_ROUTES: Tables = "vip.routes", Kind::Rows, Commented("[{ to = \"default\", via = \"192.168.56.1\" }]"), Reload,
        "Routes that a node has while it has the virtual IP. An IPv4 route has the virtual IP as its source address. keepalived: `virtual_routes`.";
    VIP_ROUTES_TO: Destination = "vip.routes.to", Kind::Destination, Required("\"default\""), Reload,
        "The destination: a network, an address, or \"default\".";
    VIP_ROUTES_VIA: Option<IpAddr> = "vip.routes.via", Kind::Address, Optional("\"192.168.56.1\""), Reload,
        "The gateway. Default: none; the destination is on the `interface` of the virtual IP.";
    VIP_ROUTES_METRIC: Option<u32> = "vip.routes.metric", Kind::Integer(1, u32::MAX as i64), Commented("100"), Reload,
        "Of several routes to the same destination, the kernel uses that with the lowest metric. Default: 0 for IPv4, 1024 for IPv6.";
    VIP_NOTIFY: Vec<String> = "vip.notify", Kind::NonEmpty(&Kind::Text), Commented("[\"/usr/local/bin/on-change\"]"), Reload,
        "A program with its arguments that runs when the state of the virtual IP changes on this node. It gets four more arguments, as from keepalived: INSTANCE, the name, MASTER or BACKUP or FAULT, and the priority.";
    VIP_NOTIFY_MASTER: Vec<String> = "vip.notify_master", Kind::NonEmpty(&Kind::Text), Commented("[\"/usr/local/bin/attach-address\"]"), Reload,
        "A command that runs when this node has acquired the virtual IP. Unlike with `notify`, no arguments are appended. The same holds for `notify_backup`, `notify_fault` and `notify_stop`.";
    VIP_NOTIFY_BACKUP: Vec<String> = "vip.notify_backup", Kind::NonEmpty(&Kind::Text), Commented("[\"/usr/local/bin/on-backup\"]"), Reload,
        "A command that runs when this node becomes a backup.";
    VIP_NOTIFY_FAULT: Vec<String> = "vip.notify_fault", Kind::NonEmpty(&Kind::Text), Commented("[\"/usr/local/bin/on-fault\"]"), Reload,
        "A command that runs when this node can't hold the virtual IP any more.";
    VIP_NOTIFY_STOP: Vec<String> = "vip.notify_stop", Kind::NonEmpty(&Kind::Text), Commented("[\"/usr/local/bin/on-stop\"]"), Reload,
        "A command that runs instead of `notify_fault` when a holder or backup stops.";
    VIP_NOTIFY_TIMEOUT: Duration = "vip.notify_timeout", INTERVAL, Default("\"60s\""), Reload,
        "Each notify command is killed after this time. A program that it starts has as long to listen at `local_ports`.";
    VIP_VRRP: Table = "vip.vrrp", Kind::Inline, Commented(""), Reload,
        "For a migration with `chinthe adopt`: the virtual router of keepalived that has this address. The holder sends VRRP advertisements with priority 255 for it, so that keepalived stays BACKUP. Remove it when keepalived is stopped on all nodes.";
    VIP_VRRP_VRID: u8 = "vip.vrrp.vrid", Kind::Integer(1, 255), Required("101"), Reload,
        "keepalived's `virtual_router_id`.";
    VIP_VRRP_VERSION: u8 = "vip.vrrp.version", Kind::Integer(2, 3), Default("2"), Reload,
        "The version of VRRP. IPv6 always uses 3.";
    VIP_VRRP_AUTH_PASS: Option<String> = "vip.vrrp.auth_pass", Kind::Text, Commented("\"mylittle\""), Reload,
        "Version 2: the password of `auth_type PASS`. Its first 8 bytes count.";
    VIP_VRRP_MODE: VrrpMode = "vip.vrrp.mode", Kind::Word(VrrpMode::WORDS), Default("\"multicast\""), Reload,
        "How advertisements are sent.";
    VIP_VRRP_PEERS: Vec<IpAddr> = "vip.vrrp.peers", Kind::NonEmpty(&Kind::Address), Commented("[\"192.168.56.21\", \"192.168.56.22\"]"), Reload,
        "With `mode = \"unicast\"`: the addresses of all keepalived nodes.";
    VIP_VRRP_ADVERTISEMENT_INTERVAL: Duration = "vip.vrrp.advertisement_interval", Kind::Duration(SHORTEST_ADVERTISEMENT, Duration::from_secs(255)), Default("\"1s\""), Reload,
        "keepalived's `advert_int`.";
    VIP_VRRP_ADDRESSES: Vec<IpAddr> = "vip.vrrp.addresses", Kind::NonEmpty(&Kind::Address), Commented("[\"fe80::69\", \"2001:db8::69\"]"), Reload,
        "keepalived's `virtual_ipaddress`. Default: the addresses of the virtual IP that have the IP version of its first one.";
    VIP_VRRP_INTERFACE: Option<String> = "vip.vrrp.interface", Kind::Interface, Commented("\"eth0\""), Reload,
        "The interface for the advertisements. Default: that of the virtual IP.";

    SERVICE: Tables = "service", Kind::Tables, Optional(""), Reload,
        "A TCP or UDP service: listeners, and the backends that share their connections. HAProxy: `listen`, or `frontend` with its `backend`.";
    SERVICE_NAME: String = "service.name", Kind::Name, Required("\"myweb\""), Reload,
        "The name in `track`, metrics and commands.";
    SERVICE_ENABLED: bool = "service.enabled", Kind::Flag, Default("true"), Reload,
        "Whether clients are served. With false, the status shows only the name, and entries of `track` for the service have no effect.";
    SERVICE_LISTEN: Vec<Ports> = "service.listen", Kind::NonEmpty(&Kind::Listen), Required("[\"0.0.0.0:80\"]"), Reload,
        "Addresses and ports for clients, or ranges of ports: \"0.0.0.0:8000-8099\". A port alone, such as \"80\", stands for \"0.0.0.0:80\". Every node listens on them, also while it holds no virtual IP.";
    SERVICE_SERVER_NAMES: Vec<String> = "service.server_names", Kind::NonEmpty(&Kind::ServerName), Commented("[\"git.example.org\", \"*.apps.example.org\"]"), Reload,
        "The service gets only the TLS clients that ask for one of these names (SNI), and can share its `listen` addresses with other services. `*.` stands for any number of labels, and the most specific name wins. The service without this option gets all other clients of the address. Nothing is decrypted.";
    SERVICE_KEEP_PORT: bool = "service.keep_port", Kind::Flag, Default("false"), Reload,
        "Send each client to the same port of the backend that it has used in `listen`. The port in the backend's `address` is then only for health checks.";
    SERVICE_SHARE_PORT: Option<bool> = "service.share_port", Kind::Flag, Commented("true"), Reload,
        "Serve the port at the virtual IPs only, and leave it to another program at all other addresses. That program may listen on 0.0.0.0. Default: true if a backend with the same port has the address or the name of a node.";
    SERVICE_PATH_CHECK: bool = "service.path_check", Kind::Flag, Default("true"), Reload,
        "Other nodes connect to the service as clients do: through each virtual IP, and at the backups' own addresses. A holder that they don't reach hands its virtual IP over. Set it to false if a firewall admits clients but not nodes.";
    SERVICE_REPLIES: bool = "service.replies", Kind::Flag, Default("true"), Reload,
        "Whether the backends reply to their clients. The status reports a backend that has sent nothing to the last 10 clients, and that backend loses its share to those that reply. Set it to false for a protocol without replies, such as syslog.";
    SERVICE_PROTOCOL: Transport = "service.protocol", Kind::Word(Transport::WORDS), Default("\"tcp\""), Reload,
        "What clients speak. udp: the datagrams of one client address and port are a session, which counts as a connection. It ends when no datagram has passed for `timeout.client` or `timeout.server`.";
    SERVICE_FORWARD: Forward = "service.forward", Kind::Word(Forward::WORDS), Default("\"proxy\""), Reload,
        "Who forwards the connections. proxy: chinthe's own proxy. kernel: the kernel, only for TCP. Then connections through a virtual IP continue when a node dies, and backends see the virtual IP as their client. A change ends the service's open connections.";
    SERVICE_BALANCE: Balance = "service.balance", Kind::Word(Balance::WORDS), Default("\"roundrobin\""), Reload,
        "How connections are distributed. roundrobin: in turn, by weight. leastconn: to the backend with the fewest open connections for its weight, with those on nodes that get no new clients; each address of a backend's host name counts separately. source: those of one client address to the same backend, on every node. first: to the first backend in the file that is up and has not reached its `max_connections`, also if it has just refused a connection. random: to the less busy one of two random backends. single: all nodes send all clients to one server, the writer, until it is down for most nodes, enters maintenance or leaves the file, or until `chinthe switch`.";
    SERVICE_REJOIN: bool = "service.rejoin", Kind::Flag, Default("false"), Reload,
        "With `balance = \"single\"`: a writer that has failed and was replaced may be chosen again without `chinthe ready`. For servers that catch up by themselves, as in Galera. Its return alone changes nothing.";
    SERVICE_MAX_CONNECTIONS: Option<usize> = "service.max_connections", CONNECTIONS, Commented("10000"), Reload,
        "The number of client connections of this service that may be open on a node at the same time. Further clients wait.";
    SERVICE_MAX_CONNECTIONS_PER_SOURCE: Option<usize> = "service.max_connections_per_source", CONNECTIONS, Commented("100"), Reload,
        "The number of open connections to this service that one IPv4 address or one IPv6 /64 network may have. Further ones are reset. Default: no limit.";
    SERVICE_MAX_RATE_PER_SOURCE: Option<usize> = "service.max_rate_per_source", CONNECTIONS, Commented("50"), Reload,
        "The number of new client connections per second from one IPv4 address or one IPv6 /64 network. Further ones are refused.";
    SERVICE_MIN_BACKENDS: Option<usize> = "service.min_backends", Kind::Integer(0, 10_000), Commented("2"), Reload,
        "The number of usable servers that `drain`, `maint` and `weight 0` have to leave, unless they have `--force`. Each address of a backend's host name is a server. Default: 1 if the service has more than one server, otherwise 0.";
    SERVICE_WHEN_BACKEND_DOWN: OpenConnections = "service.when_backend_down", Kind::Word(OpenConnections::WORDS), Default("\"keep\""), Reload,
        "What happens to open connections when their backend goes down or into maintenance, or when a reload or a DNS lookup removes its address. keep: they continue as long as they can. close: they are closed, for databases whose primary changes.";
    SERVICE_WHEN_BACKEND_RETURNS: OpenConnections = "service.when_backend_returns", Kind::Word(OpenConnections::WORDS), Default("\"keep\""), Reload,
        "What happens to open connections to a `backup` server when a backend that is preferred to it is up again. keep: they continue. close: they are closed. For a database with one writer, use `balance = \"single\"`.";
    SERVICE_ALLOW: Vec<IpNet> = "service.allow", Kind::NonEmpty(&Kind::Network), Commented("[\"10.0.0.0/8\", \"192.0.2.7\"]"), Reload,
        "The addresses and networks of the clients that are served. Others are refused. Default: all clients.";
    SERVICE_DENY: Vec<IpNet> = "service.deny", Kind::NonEmpty(&Kind::Network), Commented("[\"10.9.0.0/16\"]"), Reload,
        "The addresses and networks of clients that are refused, also if `allow` has them.";
    SERVICE_ACCEPT_PROXY: Vec<IpNet> = "service.accept_proxy", Kind::NonEmpty(&Kind::Network), Commented("[\"10.0.0.5\"]"), Reload,
        "The addresses and networks of proxies in front of this service. Their connections must begin with a header of the PROXY protocol, v1 or v2. The client's address in the header is used for access rules, limits, balancing and logs. Headers of other senders are not read.";
    SERVICE_SEND_PROXY: Option<ProxyHeader> = "service.send_proxy", Kind::Word(ProxyHeader::WORDS), Commented("\"v2\""), Reload,
        "Begin each connection to a backend with a header of the PROXY protocol, so that the backend learns the client's address. The backend has to expect it. Health checks that send data also begin with the header, unless they have a `port` of their own. v1: text. v2: binary.";
    SERVICE_KEEPALIVE: Duration = "service.keepalive", Kind::OrOff(&Kind::Duration(Duration::from_secs(1), NEVER)), Default("\"60s\""), Reload,
        "After this time without data, TCP keepalive probes are sent to the client and the backend. After twice this time, the connections of those that have disappeared are closed. Has no effect where `timeout` is shorter.";
    SERVICE_DRAIN_TIMEOUT: Option<Duration> = "service.drain_timeout", Kind::Duration(Duration::ZERO, NEVER), Commented("\"1h\""), Reload,
        "When a virtual IP moves to another node as planned, its open connections continue on the old node for this time. Default: for as long as they live, but for 5 minutes once that node is drained, or has clients of its own that can't reach the new holder. If that node stops: for 30 s at most.";
    SERVICE_LOG: ConnectionLog = "service.log", Kind::Word(ConnectionLog::WORDS), Default("\"none\""), Reload,
        "Log each finished connection. connections: client, backend, times, bytes, retries and how it ended, as named fields. tcplog: the same in HAProxy's format, for tools that read it.";
    SERVICE_TIMEOUT: Table = "service.timeout", Kind::Inline, Optional(""), Reload,
        "Timeouts, with HAProxy's meaning. With `forward = \"kernel\"`, the longer one of `client` and `server` ends half-closed connections; if both are 50s, an hour applies.";
    SERVICE_TIMEOUT_CONNECT: Duration = "service.timeout.connect", TIMEOUT, Default("\"5s\""), Reload,
        "The timeout of one attempt to connect to a backend. A client without another backend gets four attempts. If the backends refuse the connection, the proxy retries for at least this time in total. If another backend, such as a `backup`, could replace them, the proxy retries until the health check has had the time to mark them as down.";
    SERVICE_TIMEOUT_CLIENT: Option<Duration> = "service.timeout.client", TIMEOUT, Commented("\"1h\""), Reload,
        "How long a connection may be idle while the proxy waits for the client. Default: 1h, but 50s for UDP and for a connection on which no byte has passed yet.";
    SERVICE_TIMEOUT_SERVER: Option<Duration> = "service.timeout.server", TIMEOUT, Commented("\"1h\""), Reload,
        "How long a connection may be idle while the proxy waits for the backend. Default: the same as for `client`.";
    SERVICE_TIMEOUT_QUEUE: Duration = "service.timeout.queue", TIMEOUT, Default("\"5s\""), Reload,
        "How long clients wait while the backends are full, drained or not checked yet. A service closes new clients at once if all its backends are down, or if it has had no usable one for this time.";
    SERVICE_TIMEOUT_CHECK: Option<Duration> = "service.timeout.check", INTERVAL, Commented("\"2s\""), Reload,
        "The timeout of a health check that has no `timeout` of its own. Default: the check's `interval`.";
    SERVICE_CHECK: Table = "service.check", Kind::Inline, Optional(""), Reload,
        "The health check of the backends.";
    SERVICE_CHECK_TYPE: CheckType = "service.check.type", Kind::Word(CheckType::WORDS), Default("\"tcp\""), Reload,
        "tcp: the backend accepts a TCP connection. The connection is reset at once, so the backend's program doesn't notice it. udp: it answers the datagrams of `steps`; without `expect`, its host does not report a closed port. http: it answers a request. tls: it completes a TLS handshake. tls-hello: it answers a hello of SSL 3.0 with a handshake or an alert. redis, smtp, mysql, postgres: it answers in this protocol. exec: `command` succeeds. agent: as tcp, and a program on `port` says how the backend is. none: backends are never checked and count as up.";
    SERVICE_CHECK_ADDRESS: Option<Endpoint> = "service.check.address", Kind::Endpoint(Some(0)), Commented("\"192.168.57.11\""), Reload,
        "The IP address that is checked, with or without a port. Default: the backend's own.";
    SERVICE_CHECK_PORT: Option<u16> = "service.check.port", Kind::Integer(1, 65_535), Commented("8008"), Reload,
        "The port that is checked; with agent, that of the agent. Default: the backend's own.";
    SERVICE_CHECK_METHOD: Option<String> = "service.check.method", Kind::Text, Commented("\"GET\""), Reload,
        "http: the method. Default: GET.";
    SERVICE_CHECK_PATH: Option<String> = "service.check.path", Kind::Text, Commented("\"/healthz\""), Reload,
        "http: the path with its query. Default: /.";
    SERVICE_CHECK_HOST: Option<String> = "service.check.host", Kind::Text, Commented("\"www.example.net\""), Reload,
        "http: the `Host` header. Default: the backend's host.";
    SERVICE_CHECK_REQUEST: Option<String> = "service.check.request", Kind::Text, Commented("\"GET / HTTP/1.0\\r\\nAuthorization: Bearer abc\\r\\n\\r\\n\""), Reload,
        "http: the whole request, instead of `method`, `path` and `host`. For other headers, a body, or HTTP/1.0.";
    SERVICE_CHECK_STATUS: Option<String> = "service.check.status", Kind::Text, Commented("\"200-399\""), Reload,
        "http: the accepted status codes, as numbers and ranges: \"200,204\". Default: 200-399.";
    SERVICE_CHECK_DRAIN_STATUS: Option<u16> = "service.check.drain_status", Kind::Integer(100, 999), Commented("404"), Reload,
        "http: a backend that answers with this status stays up, and gets no new connections. One that is down stays down.";
    SERVICE_CHECK_BODY: Option<String> = "service.check.body", Kind::Text, Commented("\"ready\""), Reload,
        "http: a regular expression that must match a part of the answer's body.";
    SERVICE_CHECK_MAX_BYTES: Option<usize> = "service.check.max_bytes", Kind::Integer(1024, 16_777_216), Commented("1048576"), Reload,
        "tcp, http: how many bytes of an answer are compared, including the HTTP headers. Default: 65536 for HTTP without `strict`, else 16384.";
    SERVICE_CHECK_STRICT: Option<bool> = "service.check.strict", Kind::Flag, Commented("true"), Reload,
        "Read answers as HAProxy does. Malformed HTTP fails the check. A percentage that an agent reports is rounded down to a whole weight of at most 256, so 50% of the weight 1 is 0. Default: false.";
    SERVICE_CHECK_TLS: Option<bool> = "service.check.tls", Kind::Flag, Commented("true"), Reload,
        "Speak TLS 1.2 or 1.3: from the first byte, or with mysql and postgres after their request for it. Only `ca_file` makes the check verify the server's certificate. Default: false.";
    SERVICE_CHECK_SERVER_NAME: Option<String> = "service.check.server_name", Kind::Text, Commented("\"www.example.net\""), Reload,
        "With TLS: the name of the server (SNI), or off. Default: `host`, else the backend's host name.";
    SERVICE_CHECK_CA_FILE: Option<PathBuf> = "service.check.ca_file", Kind::Path, Commented("\"/etc/chinthe/ca.pem\""), Reload,
        "With TLS: the PEM file with the trusted certificate authorities. The check fails unless the server's certificate is from one of them, has not expired, and has `server_name` in its subjectAltName. If that is off, or defaults to an IP address, any name passes. Each reload reads the file again.";
    SERVICE_CHECK_ALPN: Vec<String> = "service.check.alpn", Kind::NonEmpty(&Kind::Text), Commented("[\"http/1.1\"]"), Reload,
        "With TLS: the protocols that the handshake offers (ALPN). Default: none.";
    SERVICE_CHECK_CERTIFICATE_FILE: Option<PathBuf> = "service.check.certificate_file", Kind::Path, Commented("\"/etc/chinthe/client.pem\""), Reload,
        "With TLS: the PEM file with a client certificate and its chain. Each reload reads the file again.";
    SERVICE_CHECK_KEY_FILE: Option<PathBuf> = "service.check.key_file", Kind::Path, Commented("\"/etc/chinthe/client-key.pem\""), Reload,
        "The PEM file with the private key of the client certificate. Default: `certificate_file`.";
    SERVICE_CHECK_SEND_PROXY: Option<CheckHeader> = "service.check.send_proxy", Kind::Word(CheckHeader::WORDS), Commented("\"v1\""), Reload,
        "The PROXY header with which the check begins. Default: the same header as for the backend's clients, if the check is more than a TCP handshake and has no `address` or `port`.";
    SERVICE_CHECK_STEPS: Tables = "service.check.steps", Kind::Rows, Commented("[{ expect = \"^220 \" }, { send = \"QUIT\\r\\n\" }]"), Reload,
        "Data to send and replies to expect, in this order, like HAProxy's `tcp-check`. With the types tcp and udp, the steps are the whole check. With http, they run after the request and the test of `status`.";
    SERVICE_CHECK_STEPS_CONNECT: Option<u16> = "service.check.steps.connect", Kind::Integer(1, 65_535), Commented("8443"), Reload,
        "Close the connection, and open one to this port.";
    SERVICE_CHECK_STEPS_TLS: Option<bool> = "service.check.steps.tls", Kind::Flag, Commented("true"), Reload,
        "In a step with `connect`: speak TLS on the new connection. Default: false.";
    SERVICE_CHECK_STEPS_SEND: Option<String> = "service.check.steps.send", Kind::Text, Commented("\"PING\\r\\n\""), Reload,
        "Send this text.";
    SERVICE_CHECK_STEPS_SEND_HEX: Option<String> = "service.check.steps.send_hex", Kind::Text, Commented("\"0a 00 ff\""), Reload,
        "Send these bytes.";
    SERVICE_CHECK_STEPS_EXPECT: Option<String> = "service.check.steps.expect", Kind::Text, Commented("\"PONG\""), Reload,
        "Wait until this regular expression matches what the backend has sent since the latest `send`.";
    SERVICE_CHECK_STEPS_EXPECT_HEX: Option<String> = "service.check.steps.expect_hex", Kind::Text, Commented("\"4a 00\""), Reload,
        "Wait until the backend has sent these bytes.";
    SERVICE_CHECK_STEPS_EXPECT_STATUS: Option<String> = "service.check.steps.expect_status", Kind::Text, Commented("\"200,204\""), Reload,
        "Expect an HTTP response with one of these status codes.";
    SERVICE_CHECK_STEPS_EXPECT_HEADER: Option<String> = "service.check.steps.expect_header", Kind::Text, Commented("\"X-Role\""), Reload,
        "Expect an HTTP response with a header whose whole name matches this regular expression, ignoring case.";
    SERVICE_CHECK_STEPS_VALUE: Option<String> = "service.check.steps.value", Kind::Text, Commented("\"^primary$\""), Reload,
        "In a step with `expect_header`: a regular expression that must match a part of the header's value.";
    SERVICE_CHECK_STEPS_LIST: Option<bool> = "service.check.steps.list", Kind::Flag, Commented("true"), Reload,
        "In a step with `value`: the header is a list with commas, and one of its items must match. Default: false.";
    SERVICE_CHECK_STEPS_EXPECT_BODY: Option<String> = "service.check.steps.expect_body", Kind::Text, Commented("\"ready\""), Reload,
        "Expect an HTTP response in whose body this regular expression finds a match.";
    SERVICE_CHECK_STEPS_NEGATE: Option<bool> = "service.check.steps.negate", Kind::Flag, Commented("true"), Reload,
        "In a step that expects something: the check fails if the reply matches. Without `min_bytes`, the check waits for the end of the body, or else of the connection. Default: false.";
    SERVICE_CHECK_STEPS_MIN_BYTES: Option<usize> = "service.check.steps.min_bytes", Kind::Integer(1, 16_384), Commented("4"), Reload,
        "In a step with `expect`, `expect_hex` or `expect_body`: decide as soon as this many bytes have arrived, and not before.";
    SERVICE_CHECK_USER: Option<String> = "service.check.user", Kind::Text, Commented("\"chinthe\""), Reload,
        "mysql, postgres: log in as this user, without a password. Default: `postgres`; a mysql check without a user also succeeds if the server refuses the login.";
    SERVICE_CHECK_DATABASE: Option<String> = "service.check.database", Kind::Text, Commented("\"shop\""), Reload,
        "mysql, postgres: the database that a server must open if it accepts the user. Default: none.";
    SERVICE_CHECK_LOGIN: Option<MysqlLogin> = "service.check.login", Kind::Word(MysqlLogin::WORDS), Commented("\"post-41\""), Reload,
        "mysql: the login of HAProxy's `mysql-check` instead of a complete one. none: the greeting is enough. pre-41, post-41: every answer but an error is enough. A server can block the node after many such checks (`max_connect_errors`).";
    SERVICE_CHECK_COMMAND: Vec<String> = "service.check.command", Kind::NonEmpty(&Kind::Text), Commented("[\"/usr/local/bin/backend-ok\"]"), Reload,
        "exec: the program and its arguments. The environment has CHINTHE_SERVICE, CHINTHE_BACKEND, CHINTHE_ADDRESS and CHINTHE_PORT, and the same values as HAPROXY_PROXY_NAME, HAPROXY_SERVER_NAME, HAPROXY_SERVER_ADDR and HAPROXY_SERVER_PORT.";
    SERVICE_CHECK_AGENT_PORT: Option<u16> = "service.check.agent_port", Kind::Integer(1, 65_535), Commented("8009"), Reload,
        "The port of an agent, as for HAProxy's `agent-check`. The agent is asked for the backend's state in addition to a check of any type.";
    SERVICE_CHECK_AGENT_ADDRESS: Option<IpAddr> = "service.check.agent_address", Kind::Address, Commented("\"192.168.57.11\""), Reload,
        "The agent's address. Default: the backend's own.";
    SERVICE_CHECK_AGENT_SEND: Option<String> = "service.check.agent_send", Kind::Text, Commented("\"web1\\n\""), Reload,
        "A text that the agent gets before it answers.";
    SERVICE_CHECK_AGENT_INTERVAL: Option<Duration> = "service.check.agent_interval", INTERVAL, Commented("\"5s\""), Reload,
        "The time between two requests to the agent, and its time to answer. Default: `interval`.";
    SERVICE_CHECK_PASSES_ON: Option<PassesOn> = "service.check.passes_on", Kind::Word(PassesOn::WORDS), Commented("\"one\""), Reload,
        "On which nodes the check is meant to succeed. one: a failure is no problem in the status while another node passes the check, as for a local primary database. Default: all.";
    SERVICE_CHECK_TESTS_ROLE: Option<bool> = "service.check.tests_role", Kind::Flag, Commented("true"), Reload,
        "The check asks for a role, such as the primary of a database, so some backends are meant to fail it. A backend that replies with another role is no problem and fires no alert, while another backend serves. Default: false.";
    SERVICE_CHECK_INTERVAL: Duration = "service.check.interval", INTERVAL, Default("\"2s\""), Reload,
        "The time from the end of one check to the start of the next.";
    SERVICE_CHECK_INTERVAL_DOWN: Option<Duration> = "service.check.interval_down", INTERVAL, Commented("\"5s\""), Reload,
        "The `interval` while the backend is down. Default: `interval`.";
    SERVICE_CHECK_INTERVAL_FAST: Option<Duration> = "service.check.interval_fast", INTERVAL, Commented("\"500ms\""), Reload,
        "The `interval` after a result that differs from the backend's state, until `fall` or `rise` is reached. Default: `interval`.";
    SERVICE_CHECK_TIMEOUT: Option<Duration> = "service.check.timeout", Kind::Duration(MILLISECOND, LONGEST_INTERVAL), Commented("\"2s\""), Reload,
        "A check that takes longer has failed. With `connect_timeout`, this time begins when the check has connected. Default: `interval`.";
    SERVICE_CHECK_CONNECT_TIMEOUT: Option<Duration> = "service.check.connect_timeout", Kind::Duration(MILLISECOND, LONGEST_INTERVAL), Commented("\"1s\""), Reload,
        "The time for each connect of the check, with a TLS handshake that follows at once. A dead machine is then noticed early, while a slow one has all of `timeout` for its answer. Default: the connect is a part of `timeout`.";
    SERVICE_CHECK_FALL: u32 = "service.check.fall", COUNT, Default("3"), Reload,
        "A backend is down after this many failures in a row.";
    SERVICE_CHECK_RISE: u32 = "service.check.rise", COUNT, Default("2"), Reload,
        "A backend is up again after this many successes in a row.";
    SERVICE_CHECK_SLOW_START: Option<Duration> = "service.check.slow_start", INTERVAL, Commented("\"30s\""), Reload,
        "A backend that is up again gets few connections at first, and its full share after this time. Default: its full share at once.";
    SERVICE_BACKEND: Tables = "service.backend", Kind::Tables, Optional(""), Reload,
        "A server that gets connections of this service. HAProxy: `server`.";
    SERVICE_BACKEND_NAME: String = "service.backend.name", Kind::Name, Required("\"web1\""), Reload,
        "The name, unique within the service.";
    SERVICE_BACKEND_ADDRESS: Option<Endpoint> = "service.backend.address", Kind::Endpoint(None), Optional("\"192.168.56.11:80\""), Reload,
        "Host and port. Up to 1,000 addresses of a host name are used. A name that begins with `_` and has no port is that of SRV records: \"_postgresql._tcp.example.net\". The daemon starts even if the lookup fails.";
    SERVICE_BACKEND_ADDRESSES: Vec<Endpoint> = "service.backend.addresses", Kind::NonEmpty(&Kind::Endpoint(None)), Commented("[\"192.168.56.11:80\", \"192.168.56.12:80\"]"), Reload,
        "Instead of `address`: a group of up to 1,000 IP addresses, each with its port.";
    SERVICE_BACKEND_REGISTER: Table = "service.backend.register", Kind::Inline, Commented(""), Reload,
        "Instead of `address`: a group of up to 1,000 addresses, which `chinthe add` and `chinthe remove` change.";
    SERVICE_BACKEND_REGISTER_FROM: Vec<IpNet> = "service.backend.register.from", Kind::NonEmpty(&Kind::Network), Required("[\"192.168.57.0/24\"]"), Reload,
        "The networks from which addresses can be added.";
    SERVICE_BACKEND_REGISTER_PORT: Option<u16> = "service.backend.register.port", Kind::Integer(1, 65_535), Commented("8080"), Reload,
        "The port of all addresses, which commands can then leave out. Default: any port.";
    SERVICE_BACKEND_REGISTER_FORGET_AFTER: Option<Duration> = "service.backend.register.forget_after", Kind::Duration(Duration::from_secs(1), Duration::from_secs(366 * 24 * 3600)), Commented("\"10m\""), Reload,
        "Remove an address that has been down on all running nodes for this time, while another one was up. Default: never.";
    SERVICE_BACKEND_FAMILY: Family = "service.backend.family", Kind::Word(Family::WORDS), Default("\"any\""), Reload,
        "Use only the \"ipv4\" or only the \"ipv6\" addresses of the backend's host name. With \"prefer-ipv4\" or \"prefer-ipv6\", the addresses of the other IP version are used if the name has none of the preferred one. HAProxy: `ipv4@`, `resolve-prefer`.";
    SERVICE_BACKEND_WEIGHT: u16 = "service.backend.weight", Kind::Integer(0, 256), Default("1"), Reload,
        "The backend's share of new connections relative to the other weights. 0: none. Its addresses divide it among them.";
    SERVICE_BACKEND_WEIGHT_PER_ADDRESS: bool = "service.backend.weight_per_address", Kind::Flag, Default("false"), Reload,
        "Give each address the whole `weight`, so that a larger group gets more connections. HAProxy: `server-template`.";
    SERVICE_BACKEND_BACKUP: bool = "service.backend.backup", Kind::Flag, Default("false"), Reload,
        "Use this backend only while all other backends are down or take no new connections, as after `drain`. A failed connection to another backend is not enough: its health check has to mark it as down. Of several such backends, the first one in the file is used.";
    SERVICE_BACKEND_MAX_CONNECTIONS: Option<usize> = "service.backend.max_connections", CONNECTIONS, Commented("100"), Reload,
        "The number of connections that all nodes together may have open to the backend; with several addresses, to each of them. When all backends that a client may get have reached their limits, the client waits for up to `timeout.queue`. Default: no limit.";
    SERVICE_BACKEND_SEND_PROXY: Option<ProxyHeader> = "service.backend.send_proxy", Kind::Word(ProxyHeader::WORDS), Commented("\"v1\""), Reload,
        "The service's `send_proxy` for this backend alone.";
    SERVICE_BACKEND_CHECK: Table = "service.backend.check", Kind::Override("service.check"), Commented("{ port = 8008 }"), Reload,
        "Values of the service's `check` that differ for this backend.";
}
