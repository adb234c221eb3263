//! A cluster in a sandbox: its machines and the programs on them.

pub(super) mod client;
pub(super) mod node;
pub(super) mod sandbox;
pub(super) mod sessions;
pub(super) mod settings;
pub(super) mod web;

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use self::client::{Client, ClientPlan};
use self::node::{Launch, Node};
use self::sandbox::{Sandbox, own_program};
use self::sessions::{IdleClients, Sessions};
use self::web::Web;
use crate::error::{LabError, MOST_BACKENDS, MOST_NODES};
use crate::network::arp_monitor::ArpMonitor;
use crate::network::machine::{Machine, Switch, address};
use crate::network::net::Mac;
use crate::system::logs::{LOGS, Log};
use crate::system::namespace::RUN;
use crate::system::wait::holds_within;
use chinthe_config as config;

/// The kernel's neighbour table has 1024 entries for all namespaces together, and is cleaned from
/// 512 on. Permanent entries don't count, so a lab that needs more than this number uses them.
const MOST_NEIGHBOUR_ENTRIES: usize = 256;

/// The last bytes of addresses in 192.168.56.0/24.
const CLIENT: u8 = 100;
const MONITOR: u8 = 101;
const HUB: u8 = 1;

/// The configuration of the daemons.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ConfigSource {
    /// The default cluster: one VIP and one service with all backends.
    #[default]
    Default,
    /// The default cluster with an additional IPv6 address and a second service. The kernel
    /// forwards the connections.
    Kernel,
    /// The cluster of `Kernel`, but the proxy relays the connections.
    Proxied,
    /// The cluster of `Proxied`, in which all nodes serve the VIP.
    AllActive,
    /// The cluster of `--script demo`.
    Demo,
    /// The cluster of `--script views`.
    Views,
    /// One text for all nodes.
    Text(String),
    /// One text per node, in order. Further nodes use the last one.
    Texts(Vec<String>),
    /// The default cluster, in which this token has all rights.
    WithToken(String),
}

/// The settings of a new lab; see [`Lab::builder`].
#[derive(Debug)]
pub struct Builder {
    sandbox: Sandbox,
    nodes: usize,
    backends: usize,
    config: ConfigSource,
    program: PathBuf,
    environment: Vec<(String, String)>,
    daemons: bool,
    hang_timeout: Option<Duration>,
}

/// One cluster in a sandbox.
#[derive(Debug)]
pub struct Lab {
    nodes: Vec<Node>,
    webs: Vec<(Machine, Web)>,
    client: Machine,
    arp_monitor: Machine,
    sandbox: Sandbox,
}

impl Builder {
    /// Sets the number of nodes; the default is 2.
    #[must_use]
    pub fn nodes(mut self, nodes: usize) -> Self {
        self.nodes = nodes;
        self
    }

    /// Sets the number of web servers; the default is 2.
    #[must_use]
    pub fn backends(mut self, backends: usize) -> Self {
        self.backends = backends;
        self
    }

    /// Sets the configuration of the daemons.
    #[must_use]
    pub fn config(mut self, config: ConfigSource) -> Self {
        self.config = config;
        self
    }

    /// Sets the daemon's program; the default is the running program.
    #[must_use]
    pub fn program(mut self, program: impl Into<PathBuf>) -> Self {
        self.program = program.into();
        self
    }

    /// Adds a variable to the daemons' environment.
    #[must_use]
    pub fn environment(mut self, name: &str, value: &str) -> Self {
        self.environment.push((name.into(), value.into()));
        self
    }

    /// Adds `cluster.hang_timeout` to the configuration.
    #[must_use]
    pub fn hang_timeout(mut self, timeout: Duration) -> Self {
        self.hang_timeout = Some(timeout);
        self
    }

    /// Doesn't start the daemons; the caller uses [`Node::start`].
    #[must_use]
    pub fn without_daemons(mut self) -> Self {
        self.daemons = false;
        self
    }

    /// Starts the lab. When it returns, all machines are up, the web servers accept, and the
    /// daemons were started.
    pub fn start(self) -> Result<Lab, LabError> {
        if self.nodes > MOST_NODES || self.backends > MOST_BACKENDS {
            return Err(LabError::TooMany {
                nodes: self.nodes,
                backends: self.backends,
            });
        }
        let directory = self.sandbox.directory();
        let failed = LabError::system("prepare the lab's directory");
        let machines = directory.join("machines");
        for path in [
            machines.as_path(),
            &directory.join("config"),
            Path::new(LOGS),
            Path::new(RUN),
        ] {
            fs::create_dir(path).map_err(failed)?;
        }
        let secret_text = config::new_secret().map_err(failed)?;

        let mut permanent = Vec::new();
        if self.nodes * (self.nodes + 2 * self.backends) > MOST_NEIGHBOUR_ENTRIES {
            let machines = node_names(self.nodes)
                .into_iter()
                .chain(backends(self.backends));
            permanent.extend(machines.map(|(_, address)| address));
        }
        let switch = Rc::new(Switch::create(address(HUB), permanent)?);
        let machine = |name: &str, address| Machine::create(name, address, &machines, &switch);
        let mut webs = Vec::new();
        for (name, address) in backends(self.backends) {
            let machine = machine(&name, address)?;
            let web = Web::start_in(&machine.namespace(), &name)?;
            webs.push((machine, web));
        }
        let mut nodes = Vec::new();
        for (index, (name, address)) in node_names(self.nodes).into_iter().enumerate() {
            let config = directory.join("config").join(format!("{name}.toml"));
            fs::write(&config, self.config_text(index)).map_err(failed)?;
            let secret = directory.join(format!("{name}.secret"));
            write_secret(&secret, &secret_text).map_err(failed)?;
            let launch = Launch {
                program: self.program.clone(),
                config,
                secret,
                environment: self.environment.clone(),
                prepare_host: self.sandbox.prepare_host,
            };
            let log = Log::new(&name);
            let machine = machine(&name, address)?;
            machine.add_gateway()?;
            nodes.push(Node::new(machine, launch, log));
        }
        let lab = Lab {
            nodes,
            webs,
            client: machine("client", address(CLIENT))?,
            arp_monitor: machine("monitor", address(MONITOR))?,
            sandbox: self.sandbox,
        };
        // All hosts first, so that the daemons start together.
        lab.nodes.iter().try_for_each(lab.sandbox.prepare_host)?;
        if self.daemons {
            lab.nodes.iter().try_for_each(Node::start)?;
        }
        Ok(lab)
    }

    fn config_text(&self, node: usize) -> String {
        let nodes = node_names(self.nodes);
        let backends = backends(self.backends);
        let text = match &self.config {
            ConfigSource::Default => settings::default_cluster(&nodes, &backends),
            ConfigSource::WithToken(token) => settings::with_token(&nodes, &backends, token),
            ConfigSource::Kernel => settings::with_sessions(&nodes, &backends, "kernel"),
            ConfigSource::Proxied => settings::with_sessions(&nodes, &backends, "proxy"),
            ConfigSource::AllActive => settings::with_sessions(&nodes, &backends, "proxy")
                .replace("[[vip]]\n", "[[vip]]\nactive = \"all\"\n"),
            ConfigSource::Demo => settings::demo(&nodes, &backends),
            ConfigSource::Views => settings::views(&nodes, &backends),
            ConfigSource::Text(text) => text.clone(),
            ConfigSource::Texts(texts) => texts
                .get(node)
                .or(texts.last())
                .cloned()
                .unwrap_or_default(),
        };
        let Some(timeout) = self.hang_timeout.map(config::duration_text) else {
            return text;
        };
        text.replacen(
            "[cluster]\n",
            &format!("[cluster]\nhang_timeout = \"{timeout}\"\n"),
            1,
        )
    }
}

impl Lab {
    /// A lab with two nodes, two web servers and a client, to be changed before it starts.
    pub fn builder(sandbox: Sandbox) -> Builder {
        Builder {
            sandbox,
            nodes: 2,
            backends: 2,
            config: ConfigSource::Default,
            program: own_program(),
            environment: Vec::new(),
            daemons: true,
            hang_timeout: None,
        }
    }

    /// The node `name`: `ha1`, `ha2`, …
    pub fn node(&self, name: &str) -> Result<&Node, LabError> {
        let found = self.nodes.iter().find(|node| node.name() == name);
        found.ok_or_else(|| LabError::Other(format!("there is no node `{name}`")))
    }

    /// All nodes, in order.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// The web server `name`: `web1`, `web2`, …
    pub fn web(&self, name: &str) -> Result<&Web, LabError> {
        let found = self
            .webs
            .iter()
            .map(|(_, web)| web)
            .find(|web| web.name() == name);
        found.ok_or_else(|| LabError::Other(format!("there is no web server `{name}`")))
    }

    /// Any machine: a node, a web server, `client` or `monitor`.
    pub fn machine(&self, name: &str) -> Result<&Machine, LabError> {
        let found = self.machines().find(|machine| machine.name() == name);
        found.ok_or_else(|| LabError::Other(format!("there is no machine `{name}`")))
    }

    /// All machines.
    pub fn machines(&self) -> impl Iterator<Item = &Machine> {
        let webs = self.webs.iter().map(|(machine, _)| machine);
        let nodes = self.nodes.iter().map(Node::machine);
        webs.chain(nodes).chain([&self.client, &self.arp_monitor])
    }

    /// Starts a client.
    pub fn client(&self, plan: ClientPlan) -> Result<Client, LabError> {
        Client::start(&self.client.namespace(), plan)
    }

    /// Opens long connections through the VIP, over IPv4 and IPv6. Needs [`ConfigSource::Kernel`]
    /// or [`ConfigSource::Proxied`].
    pub fn sessions(&self, count: usize) -> Result<Sessions, LabError> {
        let sessions = self.client.namespace().within(|| Sessions::open(count));
        sessions.map_err(LabError::system("open connections"))
    }

    /// Opens connections through the VIP that each send one request, and then stay open. Needs
    /// [`ConfigSource::Views`].
    pub(crate) fn idle_clients(&self, count: usize) -> Result<IdleClients, LabError> {
        let clients = self.client.namespace().within(|| IdleClients::open(count));
        clients.map_err(LabError::system("open connections"))
    }

    /// Starts recording which machines answer for `vip`.
    pub fn arp_monitor(&self, vip: impl Into<IpAddr>) -> Result<ArpMonitor, LabError> {
        let names: BTreeMap<Mac, String> = self
            .machines()
            .map(|machine| (machine.mac(), machine.name().to_owned()))
            .collect();
        ArpMonitor::start(&self.arp_monitor, vip.into(), names)
    }

    /// Drops unicast packets from `from` to `to`, in this direction only. [`Machine::isolate`] also
    /// stops broadcast and multicast.
    pub fn cut(&self, from: &str, to: &str) -> Result<(), LabError> {
        self.machine(from)?.drop_packets_to(self.machine(to)?)
    }

    /// Undoes [`cut`](Self::cut).
    pub fn heal(&self, from: &str, to: &str) -> Result<(), LabError> {
        self.machine(from)?.restore_packets_to(self.machine(to)?)
    }

    /// Sends a false ARP announcement of `address` from `machine`.
    pub fn claim(&self, machine: &str, address: Ipv4Addr) -> Result<(), LabError> {
        ArpMonitor::claim(self.machine(machine)?, address)
    }

    /// Waits until `condition` is true. `what` is the condition's name in the error after
    /// `timeout`.
    pub fn wait_for(
        &self,
        what: &str,
        timeout: Duration,
        condition: impl FnMut() -> bool,
    ) -> Result<(), LabError> {
        if holds_within(timeout, condition) {
            Ok(())
        } else {
            Err(LabError::timed_out(what, timeout))
        }
    }

    /// The directory of the daemons' logs.
    pub fn logs(&self) -> PathBuf {
        LOGS.into()
    }

    /// For each machine its name and the command that enters it from the host. Empty if the host's
    /// process id is unknown.
    pub(super) fn how_to_enter(&self) -> Vec<(String, String)> {
        let Some(pid) = self.sandbox.host_pid else {
            return Vec::new();
        };
        let user = self.sandbox.user_namespace();
        self.machines()
            .map(|machine| (machine.name().into(), machine.how_to_enter(pid, user)))
            .collect()
    }
}

fn node_names(nodes: usize) -> Vec<(String, Ipv4Addr)> {
    let addresses = (21..)
        .map(address)
        .filter(|address| address != settings::TARGET.ip());
    (1..)
        .zip(addresses)
        .take(nodes)
        .map(|(number, address)| (format!("ha{number}"), address))
        .collect()
}

fn backends(backends: usize) -> Vec<(String, Ipv4Addr)> {
    (1..)
        .zip((11..21).chain(111..))
        .take(backends)
        .map(|(n, host)| (format!("web{n}"), address(host)))
        .collect()
}

/// Writes a secret, readable by its owner only.
fn write_secret(path: &Path, text: &str) -> io::Result<()> {
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(text.as_bytes())
}
