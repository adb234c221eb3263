//! Commands, options and help texts.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::error::ErrorKind;
use clap::{ArgGroup, Args, Parser, Subcommand};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use strum::VariantNames;

use crate::tools::apply::{ApplyArguments, PROTOCOL, RolloutArguments};
use chinthe_config::{CONFIG_FILE, Right};
use chinthe_config::{options::NEVER, parse_duration};
use chinthe_report::telemetry::log::Format;

/// A high-availability load balancer with virtual IPs, in place of keepalived and HAProxy
#[derive(Debug, Parser)]
#[command(name = "chinthe", version, max_term_width = 80)]
#[command(after_help = "\
Exit status of all commands, unless their help says more: 0 done, 1 failed, 2 a wrong argument.

Examples:
  chinthe lab --script demo     # a failover on this machine, without root
  chinthe init --help           # set up a node
  chinthe doctor                # is this host ready?
  chinthe status                # the whole cluster, and what is wrong
  chinthe drain --node ha1      # move all VIPs away from a node
  chinthe help drain            # more about one command")]
pub(super) struct Arguments {
    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Write the first configuration and the secret of a node, and check the host
    #[command(after_help = "\
Run the same command on every node. Begin with the first `--node`: it creates the secret, unless standard input has one. The other nodes read the secret from a \
prompt or from standard input. No file is overwritten.
Exit status: 0 the files are written, even if the check of the host finds errors; 1 they are not.

Examples:
  sudo chinthe init --vip 192.0.2.69 --node ha1=192.0.2.21 --node ha2=192.0.2.22
  sudo chinthe init --vip 10.0.0.9 --node a=10.0.0.1 --listen 80 --backend web1
  sudo chinthe init --vip 10.0.0.9 --node a=10.0.0.1 --listen 80 --listen 443")]
    Init(InitArguments),
    /// Run the daemon
    #[command(after_help = "\
SIGHUP reloads the configuration. SIGTERM hands the VIPs over and stops the daemon.
Exit status: 0 after a clean stop, 1 the configuration is invalid, 2 the host can't run it: secret, interface, address, port or permission.

Examples:
  chinthe run
  chinthe run --config ./chinthe.toml --node ha1 --log json")]
    Run(RunArguments),
    /// Check a configuration file, without looking at this host or the secret
    #[command(after_help = "\
Exit status: 0 valid, 1 there are mistakes.

Examples:
  sudo chinthe check
  chinthe check ./chinthe.toml")]
    Check {
        /// Configuration file
        #[arg(value_name = "FILE", default_value = CONFIG_FILE)]
        file: PathBuf,
        /// The same as FILE, in the form that the other commands use
        #[arg(long, value_name = "FILE", conflicts_with = "file")]
        config: Option<PathBuf>,
    },
    /// Compare this host and the cluster with the configuration, before the first start or later
    #[command(after_help = "\
It changes nothing. As root it can check more.
Exit status: 0 no errors, 1 there are errors.

Examples:
  sudo chinthe doctor
  sudo chinthe doctor --config ./chinthe.toml --node ha2")]
    Doctor(DoctorArguments),
    /// Convert configuration files of keepalived and HAProxy
    #[command(after_help = "\
A report on standard error lists the repaired lines, and ends with what you have to do or decide.
Exit status: 0 everything was converted, 1 parts were left out or need a decision, 2 nothing was written.

Examples:
  chinthe import --keepalived ha1.conf ha2.conf --node ha1=192.0.2.21 --node ha2=192.0.2.22
  chinthe import --keepalived keepalived.conf --haproxy haproxy.cfg --output chinthe.toml")]
    Import(ImportArguments),
    /// Take a VIP over from running keepalived nodes
    #[command(after_help = "\
Exit status: 0 the VIP has moved, 1 it has not.

Examples:
  chinthe adopt vi_1            # this node takes the VIP
  chinthe adopt vi_1 --undo     # keepalived gets it back")]
    Adopt(AdoptArguments),
    /// Run a test cluster on this machine, without root
    #[command(after_help = "\
Exit status: 0 done, 1 something that the script expects didn't happen.

Examples:
  chinthe lab --script demo             # watch two failovers
  chinthe lab --nodes 3 --backends 4    # type commands; `quit` ends it")]
    Lab(LabArguments),
    /// Show nodes, VIPs, backends, overrides and problems
    #[command(after_help = "\
Exit status: 0 no problems, 1 no answer or unknown name, 3 there are problems.

Examples:
  chinthe status
  chinthe status myweb
  chinthe status --watch
  chinthe status --json --admin http://192.168.56.22:7781")]
    Status(StatusArguments),
    /// Show who uses the services, and who is refused
    #[command(after_help = "\
For each service it has the 20 addresses with the most open connections, the 20 with the most new ones in the last minute, and the 20 that were refused last, on all nodes.
Exit status: 0 also if another node is missing in the list; 1 no answer, or an unknown name.

Examples:
  chinthe clients
  chinthe clients myweb --json
  chinthe clients --client 192.0.2.7")]
    Clients(ClientsArguments),
    /// List the open connections of all nodes
    #[command(after_help = "\
The oldest come first, 20,000 at most. SEEN AS has the address and port from which the backend sees a connection. UDP sessions are listed, and connections that the kernel forwards are not.
Exit status: 0 also if another node is missing in the list; 1 no answer, or an unknown name.

Examples:
  chinthe connections
  chinthe connections myweb --backend web1 --json
  chinthe connections --client 192.0.2.0/24")]
    Connections(ConnectionsArguments),
    /// Refuse a client on all nodes, and end its connections
    #[command(after_help = "\
It acts in the proxy, and doesn't apply to `forward = \"kernel\"` and `local_ports`. With `accept_proxy`, the address in the header counts. \
A network needs `--force` if it has all present clients of a service, or is wider than /16, or /32 for IPv6.
Exit status: 0 done; 1 nothing was changed, or a node has not confirmed the change.

Examples:
  chinthe block 192.0.2.7 --for 1h --reason 'holds all places'
  chinthe block 192.0.2.0/24 myweb")]
    Block(BlockArguments),
    /// End a block
    #[command(after_help = "\
It ends the block of your owner, and names those that remain. Without a service, it also ends your blocks of that address or network in single services.
Exit status: 0 done; 1 nothing was changed, only other owners have a block, or a node has not confirmed the change.

Examples:
  chinthe unblock 192.0.2.7
  chinthe unblock 192.0.2.0/24 myweb")]
    Unblock(BlockArguments),
    /// Show for each node why it holds a VIP or doesn't
    #[command(after_help = "\
The holder comes first, then the other nodes in the order in which they would take over.

Examples:
  chinthe explain
  chinthe explain vi_1")]
    Explain(ExplainArguments),
    /// Show the latest events of all nodes
    #[command(after_help = "\
Each line has the nodes that report the event. All times are on the clock of the node that answers.
Exit status: 0 done; 1 no answer, or `--node` is unknown. With `--follow` it waits for a node that restarts.

Examples:
  chinthe events --follow
  chinthe events --node ha1
  chinthe events --since 1h --json")]
    Events(EventsArguments),
    /// Send no new connections to a backend, or move all VIPs away from a node
    #[command(after_help = "\
A backend: open connections and health checks continue. `--wait` counts the connections of all nodes, and has no time limit.
A node: other nodes take over its VIPs, and the command returns when they have. It prints how many connections \
continue on the drained node: those of services and at `local_ports`, for 5 minutes or their `drain_timeout`. The node holds no VIP, but continues to check the backends and to vote.

A backend needs `--force` if its service would have fewer usable servers than `min_backends`, by default one of several.
`chinthe ready` ends it.
Exit status: 0 done; 1 refused, a node has not confirmed the drain, or a VIP has not moved. Unless it was refused, the drain stays.

Examples:
  chinthe drain myweb/web1 --for 30m
  chinthe drain myweb/web1 --wait --close-after 2m
  chinthe drain --node ha1 --wait")]
    Drain(DrainArguments),
    /// Like drain, and stop the health checks of the backend
    #[command(after_help = "\
A backend: open TCP connections continue, unless the service has `when_backend_down = \"close\"`.
A node: the same as `chinthe drain --node`.

`chinthe ready` ends it.
Exit status: 0 done; 1 nothing was changed, a node has not confirmed the change, or a VIP has not moved.

Examples:
  chinthe maint myweb/web1 --for 30m
  chinthe maint --node ha1")]
    Maint(DrainArguments),
    /// End drain or maint
    #[command(after_help = "\
It ends the override of your owner, and names those that remain. For a node, the command returns when the node can hold VIPs again and has those that return to it.
Exit status: 0 done; 1 nothing was changed, only other owners have an override, one remains with `--wait`, a node has not confirmed the change, or a VIP has not moved.

Examples:
  chinthe ready myweb/web1
  chinthe ready --node ha1")]
    Ready(ReadyArguments),
    /// Change the share of new connections of one backend, or of several at once
    #[command(
        override_usage = "chinthe weight [OPTIONS] <SERVICE/BACKEND> <WEIGHT>\n                      [SERVICE/BACKEND WEIGHT]...",
        after_help = "\
Exit status: 0 done; 1 nothing was changed, or a node has not confirmed the change.

Examples:
  chinthe weight myweb/web1 5
  chinthe weight myweb/web1 default
  chinthe weight app/blue 95 app/green 5    # a canary
  chinthe weight app/blue 0 app/green 1     # a switch"
    )]
    Weight(WeightArguments),
    /// Add a server to a backend with `register`
    #[command(after_help = "\
The server gets clients when it has passed a health check. All nodes store the address, and one that is off gets it later. Repeating the command does no harm.

Exit status: 0 done; 1 refused, a node has not confirmed the change, or with `--wait` the server isn't up after 5 minutes.

Examples:
  chinthe add app/pool/10.0.1.7:8080
  chinthe add app/pool/10.0.1.7 --admin ha1,ha2 --token-file token")]
    Add(AddressArguments),
    /// Remove a server from a backend with `register`
    #[command(after_help = "\
Its open connections continue, and its overrides end. `--wait` counts the connections of all nodes, and has no time limit. `min_backends` only causes a warning. Repeating the command does no harm.

Exit status: 0 done; 1 refused, or a node has not confirmed the change.

Examples:
  chinthe remove app/pool/10.0.1.7:8080 --wait")]
    Remove(AddressArguments),
    /// Make a backend the writer of a service with `balance = "single"`
    #[command(after_help = "\
All nodes reset their connections to the old writer, and then send all clients to this backend. New clients wait meanwhile. \
The backend has to be up and in service. It is no longer stale afterwards. chinthe doesn't promote a database: do that first.

Exit status: 0 all nodes use the backend; 1 refused, or a node has not confirmed the change.

Examples:
  chinthe switch db/db2 --reason 'upgrade of db1'")]
    Switch(SwitchArguments),
    /// Move a VIP to another node
    #[command(
        override_usage = "chinthe move [OPTIONS] <VIP> <NODE>\n       chinthe move [OPTIONS] <VIP> --home",
        after_help = "\
The node gets the highest configured priority and wins ties, for 10 minutes unless `--for` is given. Faults and the weights in `track` still count, \
so the command is refused if the node would not be the first in `chinthe explain`. The other VIPs of its group move with it. \
The command returns when the VIP has moved. Open connections continue on the old holder until they end, or until a configured `drain_timeout`.

Exit status: 0 done, 1 refused, or the VIP has not moved.

Examples:
  chinthe move vi_1 ha2 --for 2h
  chinthe move vi_1 --home"
    )]
    Move(MoveArguments),
    /// Change the configuration of all nodes in your editor
    #[command(after_help = "\
Run it on a node, as your own user. It opens a copy of the node's file in $VISUAL or $EDITOR, shows the changes and the results of a trial, and asks before it applies the file as `chinthe apply` does. \
If the file is not applied, the output names the copy with your text.

Exit status: 0 applied, or unchanged; 1 not applied.

Examples:
  chinthe edit
  EDITOR=nano chinthe edit --without ha3")]
    Edit(RolloutArguments),
    /// Try a configuration file, copy it to all nodes, and reload all or none
    #[command(after_help = "\
Run it as your own user, on a node or on any other machine. It reaches the nodes with your `ssh`, and asks once for the password if `sudo` needs one. \
The variable CHINTHE_SSH replaces the command `ssh`. Each node keeps its previous file as /etc/chinthe/chinthe.toml.old.

Exit status: 0 applied, or the dry run has passed; 1 refused or interrupted.

Examples:
  chinthe apply chinthe.toml --dry-run
  chinthe apply chinthe.toml
  chinthe apply chinthe.toml --without ha3
  chinthe apply /etc/chinthe/chinthe.toml.old    # the way back")]
    Apply(ApplyArguments),
    /// Apply the configuration file again, without closing connections
    #[command(after_help = "\
This is for tools such as Ansible; by hand use `chinthe edit` or `chinthe apply`. It copies no file: each node reads its own. New and changed checks run once first. Nothing changes if a file has mistakes, if it cuts off clients of the last five minutes, if a service or a VIP would no longer be served, if it opens a port that the firewall limits, or if it renames a backend that has an override. A dead or stopped node prevents `--cluster`, unless `--without` names it, or the new file removes it or changes its address.
Exit status: 0 applied; 1 nothing was changed, or with `--cluster` a node has accepted the file and then failed to reload it.

Examples:
  chinthe reload                # this node
  chinthe reload --cluster      # all nodes, or none
  chinthe reload --cluster --without ha3")]
    Reload {
        /// Check the file on every node, then reload all nodes or none
        #[arg(long)]
        cluster: bool,
        /// Leave this node out; it needs the file and a reload of its own later
        #[arg(long, value_name = "NODE", requires = "cluster", value_delimiter = ',')]
        without: Vec<String>,
        /// Apply a valid file that would be refused, for example because it cuts clients off
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        node: TargetArguments,
    },
    /// Remove a dead node that the configuration file doesn't name
    #[command(after_help = "\
The command acts on all nodes. If the dead node starts again, it joins again.
Exit status: 0 the node is removed; 1 it still runs, is still in the configuration file, or is unknown.

Examples:
  sudo chinthe forget ha3")]
    Forget(ForgetArguments),
    /// Switch to the installed binary, without closing connections or moving VIPs
    #[command(after_help = "\
Install the new binary in the place of the old one first. Upgrade one node after the other. If `chinthe reload` would refuse the file, the new binary starts with the running configuration.
Exit status: 0 the new daemon runs, 1 it does not.

Examples:
  sudo install -m 755 chinthe /usr/local/bin/ && sudo chinthe upgrade")]
    Upgrade {
        /// Only reload if the installed binary is the running one
        #[arg(long)]
        if_new: bool,
        #[command(flatten)]
        node: TargetArguments,
    },
    /// Print a new secret for the nodes of a cluster, or change to it
    #[command(after_help = "\
Examples:
  (umask 077; chinthe secret > new.secret)    # once
  chinthe secret rotate new.secret            # on all nodes, to change to it")]
    #[command(disable_help_subcommand = true)]
    Secret {
        #[command(subcommand)]
        command: Option<SecretCommand>,
    },
    /// Print a new token, and its table for the configuration file
    #[command(after_help = "\
The first line is the token, which is stored nowhere. The table has only its hash: add it with `chinthe edit`, and remove it to revoke the token.

Examples:
  chinthe token servers --may register --services app
  chinthe token pipeline --may backends,read")]
    Token(TokenArguments),
    /// Print a scrape configuration for Prometheus that finds all nodes
    #[command(after_help = "\
The nodes need `admin.node_port` in their configuration. Add the output to the configuration of Prometheus.
Exit status: 0 done; 1 Prometheus couldn't reach the nodes, one of the files has mistakes, or the job is there already.

Examples:
  sudo chinthe prometheus-config >> prometheus.yml")]
    PrometheusConfig {
        /// Configuration file
        #[arg(long, value_name = "FILE", default_value = CONFIG_FILE)]
        config: PathBuf,
    },
    /// Print the completions for a shell
    #[command(after_help = "\
Examples:
  source <(chinthe completions bash)
  chinthe completions fish > ~/.config/fish/completions/chinthe.fish")]
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Write the manual pages into a directory
    #[command(after_help = "\
Examples:
  chinthe man /usr/local/share/man")]
    Man {
        /// The directory in which `man1` and `man5` are created
        directory: PathBuf,
    },
    /// Print the JSON schema of the configuration file, for editors
    #[command(after_help = "\
Save it as chinthe.schema.json, and begin the configuration file with this line:
  #:schema ./chinthe.schema.json

Examples:
  chinthe schema > chinthe.schema.json")]
    Schema,
    /// Print the systemd unit, for an installation without a package
    #[command(after_help = "\
The unit starts this binary, so install that first. It needs the user `chinthe`.

Examples:
  chinthe systemd-unit | sudo tee /etc/systemd/system/chinthe.service")]
    SystemdUnit,
    /// Another spelling of `--version`
    #[command(hide = true)]
    Version,
    /// The process that does what `run` is for, without privileges. The launcher starts it.
    #[command(hide = true)]
    Daemon(RunArguments),
    /// The process that holds the addresses. The launcher starts it.
    #[command(hide = true)]
    Guard,
    /// The process for services that the kernel forwards. The launcher starts it.
    #[command(hide = true)]
    Forwarder,
    /// The process that compares the firewall with a new configuration. The launcher starts it.
    #[command(hide = true)]
    FirewallTrial(RunArguments),
    /// The part of `apply` that runs on each node. `apply` starts it with `ssh` and `sudo`.
    // Other versions of `apply` call it by this name.
    #[command(name = "apply-agent", hide = true)]
    Applier {
        /// The version of the messages that `apply` sends
        #[arg(long, value_parser = [PROTOCOL])]
        protocol: String,
    },
}

#[derive(Debug, Default, Args)]
pub(super) struct InitArguments {
    /// The virtual IP: a free address in the subnet of the nodes
    #[arg(long, value_name = "ADDRESS")]
    pub(super) vip: String,
    /// A load balancer node; once for each. The first one is the preferred holder of the VIP
    #[arg(long, value_name = "NAME=ADDRESS", required = true, value_parser = parse_node)]
    pub(super) node: Vec<(String, IpAddr)>,
    /// A TCP port for clients; once for each. Without `--backend`, it is that of a program on the nodes, which is then checked
    #[arg(long, value_name = "[ADDRESS:]PORT")]
    pub(super) listen: Vec<String>,
    /// A server that gets connections; once for each. The default port is that of `--listen`
    #[arg(long, value_name = "HOST[:PORT]", requires = "listen")]
    pub(super) backend: Vec<String>,
    /// Name of the cluster and of its service
    #[arg(long, value_name = "NAME", default_value = "myweb")]
    pub(super) name: String,
    /// Network interface for the VIP; by default the one in its subnet
    #[arg(long, value_name = "NAME")]
    pub(super) interface: Option<String>,
    /// Configuration file to create
    #[arg(long, value_name = "FILE", default_value = CONFIG_FILE)]
    pub(super) config: PathBuf,
}

fn parse_node(text: &str) -> Result<(String, IpAddr), &'static str> {
    let parts = text
        .split_once('=')
        .filter(|(name, _)| chinthe_config::is_name(name));
    let node = parts.and_then(|(name, address)| Some((name.to_owned(), address.parse().ok()?)));
    node.ok_or("write a name and an IP address, such as ha1=192.0.2.21")
}

#[derive(Debug, Args)]
pub(super) struct RunArguments {
    #[command(flatten)]
    pub(super) host: HostArguments,
    /// Format of the log; `auto` uses the variable `CHINTHE_LOG_FORMAT`, or else text
    #[arg(long, value_name = "FORMAT", default_value = "auto", value_parser = log_format())]
    pub(super) log: Format,
}

#[derive(Debug, Args)]
pub(super) struct DoctorArguments {
    #[command(flatten)]
    pub(super) host: HostArguments,
    /// Print the findings as JSON. This is for the tests, and can change with each version
    #[arg(long, hide = true)]
    pub(super) json: bool,
}

#[derive(Debug, Args)]
pub(super) struct HostArguments {
    /// Configuration file
    #[arg(long, value_name = "FILE", default_value = CONFIG_FILE)]
    pub(super) config: PathBuf,
    /// Name of this node; by default from `[cluster.nodes]`, or else the hostname
    #[arg(long, value_name = "NAME")]
    pub(super) node: Option<String>,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("files").required(true).multiple(true).args(["keepalived", "haproxy"]))]
pub(super) struct ImportArguments {
    /// keepalived's configuration files, of one node or of all nodes
    #[arg(long, value_name = "FILE", num_args = 1..)]
    pub(super) keepalived: Vec<PathBuf>,
    /// HAProxy's configuration files or directories, in the order of its `-f` options
    #[arg(long, value_name = "FILE", num_args = 1..)]
    pub(super) haproxy: Vec<PathBuf>,
    /// A load balancer node; once for each, in the order of keepalived's files
    #[arg(long, value_name = "NAME=ADDRESS", value_parser = parse_node)]
    pub(super) node: Vec<(String, IpAddr)>,
    /// Write the configuration to this new file instead of standard output
    #[arg(long, value_name = "FILE")]
    pub(super) output: Option<PathBuf>,
    /// Also report the lines that need no action
    #[arg(long)]
    pub(super) verbose: bool,
}

#[derive(Debug, Args)]
pub(super) struct LabArguments {
    /// Number of load balancers, at most 64
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..))]
    pub(super) nodes: u8,
    /// Number of web servers
    #[arg(long, value_name = "M", default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=32))]
    pub(super) backends: u8,
    /// Use these configuration files instead of the built-in one
    #[arg(long, value_name = "FILE", num_args = 1..)]
    pub(super) config: Vec<PathBuf>,
    /// Make the VIP reachable at `http://127.0.0.1:PORT`; the default is 8080
    #[arg(long, value_name = "PORT")]
    pub(super) port: Option<u16>,
    /// Run a script: `demo` (with at least 3 nodes), `survive`, `scale`, `views`, or a file with one
    /// step on each line
    #[arg(long, value_name = "NAME-or-FILE")]
    pub(super) script: Option<String>,
}

#[derive(Debug, Args)]
pub(super) struct StatusArguments {
    /// Only this service and its VIPs, also for the exit status
    #[arg(value_name = "SERVICE")]
    pub(super) service: Option<String>,
    /// Show the status with rates every second until Ctrl-C; with `--json` one line each time
    #[arg(long, short)]
    pub(super) watch: bool,
    /// Print the status as JSON
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) target: TargetArguments,
}

#[derive(Debug, Args)]
pub(super) struct ClientsArguments {
    /// Name of the service; all services without it
    #[arg(value_name = "SERVICE")]
    pub(super) service: Option<String>,
    /// Only the clients with this address, or from this network
    #[arg(long, value_name = "ADDRESS-or-NETWORK")]
    pub(super) client: Option<String>,
    /// Only the clients of this node
    #[arg(long, value_name = "NODE")]
    pub(super) node: Option<String>,
    /// Print the list as JSON
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) target: TargetArguments,
}

#[derive(Debug, Args)]
pub(super) struct ConnectionsArguments {
    /// Only the connections to the backends with this name
    #[arg(long, value_name = "BACKEND")]
    pub(super) backend: Option<String>,
    #[command(flatten)]
    pub(super) common: ClientsArguments,
}

const OWNER_HELP: &str = "Whose override this is, such as the name of a pipeline; at the admin socket, the user behind `sudo` by default";

#[derive(Debug, Args)]
pub(super) struct BlockArguments {
    /// The client's address, or a network such as `192.0.2.0/24`
    #[arg(value_name = "ADDRESS-or-NETWORK")]
    pub(super) client: String,
    /// Name of the service; all services without it
    #[arg(value_name = "SERVICE")]
    pub(super) service: Option<String>,
    #[arg(long, value_name = "NAME", help = OWNER_HELP)]
    pub(super) owner: Option<String>,
    #[command(flatten)]
    pub(super) common: OverrideArguments,
}

#[derive(Debug, Args)]
pub(super) struct ExplainArguments {
    /// Name of the VIP; all VIPs without it
    #[arg(value_name = "VIP")]
    pub(super) vip: Option<String>,
    #[command(flatten)]
    pub(super) target: TargetArguments,
}

#[derive(Debug, Args)]
pub(super) struct EventsArguments {
    /// Continue with new events until Ctrl-C
    #[arg(long, short)]
    pub(super) follow: bool,
    /// Only events of the last `30m` or `1h`, or from a date or time in UTC, such as `2026-11-22` or `2026-11-22T10:00`
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub(super) since: Option<Timestamp>,
    /// Only events before this time, which is written as for `--since`
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "follow")]
    pub(super) until: Option<Timestamp>,
    /// Only the events about this service, its backends and its overrides
    #[arg(long, value_name = "SERVICE")]
    pub(super) service: Option<String>,
    /// Only the events of this node
    #[arg(long, value_name = "NODE")]
    pub(super) node: Option<String>,
    /// Print each event as a JSON object, with its node and all its fields
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) target: TargetArguments,
}

/// The node that a client command asks.
#[derive(Debug, Args)]
pub(super) struct TargetArguments {
    /// Configuration file of this node, for the path of its admin socket
    #[arg(long, value_name = "FILE", default_value = CONFIG_FILE)]
    pub(super) config: PathBuf,
    /// Admin socket of this node, instead of the one in the configuration
    #[arg(long, value_name = "PATH", conflicts_with = "admin")]
    pub(super) socket: Option<PathBuf>,
    /// Ask another node, such as `http://192.0.2.1:7781`; several, separated by commas, are tried in turn. Default: the variable `CHINTHE_ADMIN`
    #[arg(long, value_name = "URL")]
    pub(super) admin: Vec<String>,
    /// Certificate authority for an `https` URL, instead of those of this host
    #[arg(long, value_name = "FILE", conflicts_with = "socket")]
    pub(super) ca_file: Option<PathBuf>,
    /// File with the token for `--admin`. Default: the token in the variable `CHINTHE_TOKEN`, or for changes `admin.token_file` of the configuration
    #[arg(long, value_name = "FILE")]
    pub(super) token_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("subject").required(true).args(["backend", "node"]))]
pub(super) struct StateArguments {
    /// One backend, `*/BACKEND` for the backends of this name in all services, or `SERVICE/BACKEND/ADDRESS` for one of its addresses
    #[arg(value_name = "SERVICE/BACKEND")]
    pub(super) backend: Option<String>,
    /// A node instead of a backend
    #[arg(long, value_name = "NODE")]
    pub(super) node: Option<String>,
    #[arg(long, value_name = "NAME", help = OWNER_HELP)]
    pub(super) owner: Option<String>,
    #[command(flatten)]
    pub(super) common: OverrideArguments,
}

#[derive(Debug, Args)]
pub(super) struct DrainArguments {
    #[command(flatten)]
    pub(super) state: StateArguments,
    /// Return only when the open connections of the backend or the node have ended
    #[arg(long)]
    pub(super) wait: bool,
    /// Reset the backend's remaining connections after this time, such as `2m`, within 3 seconds
    #[arg(long, value_name = "DURATION", conflicts_with = "node")]
    pub(super) close_after: Option<String>,
}

#[derive(Debug, Args)]
pub(super) struct ReadyArguments {
    #[command(flatten)]
    pub(super) state: StateArguments,
    /// Return only when the backend is up; fail after 5 minutes
    #[arg(long)]
    pub(super) wait: bool,
}

#[derive(Debug, Args)]
pub(super) struct WeightArguments {
    /// One backend, `*/BACKEND` for the backends of this name in all services, or `SERVICE/BACKEND/ADDRESS` for one of its addresses
    #[arg(value_name = "SERVICE/BACKEND")]
    pub(super) backend: String,
    /// 0 to 256, or `default` for the weight in the configuration
    #[arg(value_name = "WEIGHT", value_parser = parse_weight)]
    pub(super) weight: Weight,
    /// Further backends, each with its weight; all change at the same moment
    #[arg(value_name = "SERVICE/BACKEND WEIGHT")]
    further: Vec<String>,
    #[command(flatten)]
    pub(super) common: OverrideArguments,
}

impl WeightArguments {
    /// The pairs after the first one. Ends the process if they are wrong, like any other argument.
    pub(super) fn further_weights(&self) -> Vec<(&str, Weight)> {
        let pairs = self.further.chunks(2).map(|pair| match pair {
            [backend, weight] => parse_weight(weight)
                .map(|weight| (&**backend, weight))
                .map_err(|rule| format!("invalid weight '{weight}': {rule}\n")),
            _ => Err(format!("'{}' has no weight\n", pair.concat())),
        });
        let pairs: Result<_, _> = pairs.collect();
        pairs.unwrap_or_else(|error| clap::Error::raw(ErrorKind::InvalidValue, error).exit())
    }
}

#[derive(Debug, Args)]
pub(super) struct SwitchArguments {
    /// The next writer
    #[arg(value_name = "SERVICE/BACKEND")]
    pub(super) backend: String,
    /// Why you make the change; the event has it
    #[arg(long, value_name = "TEXT")]
    pub(super) reason: Option<String>,
    /// Print the reply as JSON, and all other text to standard error
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) node: TargetArguments,
}

#[derive(Debug, Args)]
pub(super) struct AddressArguments {
    /// An address of a backend with `register`; the port can be left out if the file has it
    #[arg(value_name = "SERVICE/BACKEND/ADDRESS")]
    pub(super) address: String,
    /// Return only when an added server is up, or when a removed one has no connections
    #[arg(long)]
    pub(super) wait: bool,
    /// Why you make the change; the event has it
    #[arg(long, value_name = "TEXT")]
    pub(super) reason: Option<String>,
    /// Print the reply as JSON, and all other text to standard error
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) node: TargetArguments,
}

#[derive(Debug, Args)]
pub(super) struct TokenArguments {
    /// Name of the token, such as that of the pipeline
    #[arg(value_name = "NAME", value_parser = parse_name)]
    pub(super) name: String,
    /// Its rights, separated by commas
    #[arg(
        long,
        value_name = "RIGHT",
        value_delimiter = ',',
        default_value = "read"
    )]
    #[arg(value_parser = Right::ALL.map(Right::as_str))]
    pub(super) may: Vec<String>,
    /// Limit its rights to these services, separated by commas
    #[arg(long, value_name = "SERVICE", value_delimiter = ',', value_parser = parse_name)]
    pub(super) services: Vec<String>,
}

fn parse_name(text: &str) -> Result<String, &'static str> {
    let name = chinthe_config::is_name(text).then(|| text.to_owned());
    name.ok_or("a name has only letters, digits, `-`, `_` and `.`")
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("where").required(true).args(["node", "home"]))]
pub(super) struct MoveArguments {
    /// Name of the VIP
    #[arg(value_name = "VIP")]
    pub(super) vip: String,
    /// The node that takes over the VIP
    #[arg(value_name = "NODE")]
    pub(super) node: Option<String>,
    /// End a move: priorities and `preempt` decide again
    #[arg(long)]
    pub(super) home: bool,
    #[command(flatten)]
    pub(super) common: OverrideArguments,
}

#[derive(Debug, Subcommand)]
pub(super) enum SecretCommand {
    /// Change the cluster's secret without an interruption
    #[command(after_help = "\
Start it on all nodes with the same secret. Each waits for the others.
After an interruption, start it again.

Examples:
  chinthe secret rotate /root/new.secret
  ssh ha1 chinthe secret rotate - < new.secret")]
    Rotate(RotateArguments),
}

#[derive(Debug, Args)]
pub(super) struct RotateArguments {
    /// File with the new secret, from `chinthe secret`; `-` for standard input
    pub(super) file: PathBuf,
    /// Configuration file
    #[arg(long, value_name = "FILE", default_value = CONFIG_FILE)]
    pub(super) config: PathBuf,
}

/// A weight; `None` is the one in the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Weight(pub(super) Option<u16>);

fn parse_weight(text: &str) -> Result<Weight, &'static str> {
    match text {
        "default" => Ok(Weight(None)),
        number => match number.parse() {
            Ok(weight @ 0..=256) => Ok(Weight(Some(weight))),
            Ok(_) | Err(_) => Err("use 0 to 256, or `default`"),
        },
    }
}

/// The options of all commands that set an override.
#[derive(Debug, Args)]
pub(super) struct OverrideArguments {
    // `help.rs` has each command's text for this and for `--force`.
    #[arg(long = "for", value_name = "DURATION")]
    pub(super) duration: Option<String>,
    /// Why you make the change; status, page and events show it
    #[arg(long, value_name = "TEXT")]
    pub(super) reason: Option<String>,
    #[arg(long)]
    pub(super) force: bool,
    /// Print the overrides of the backend, node, VIP or client as JSON, and all other text to standard error
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) node: TargetArguments,
}

fn log_format() -> impl TypedValueParser<Value = Format> {
    PossibleValuesParser::new(Format::VARIANTS).try_map(|word| word.parse::<Format>())
}

#[derive(Debug, Args)]
pub(super) struct AdoptArguments {
    /// Name of a VIP with the option `vrrp`
    pub(super) vip: String,
    /// Give the VIP back to keepalived
    #[arg(long)]
    pub(super) undo: bool,
    #[command(flatten)]
    pub(super) node: TargetArguments,
}

#[derive(Debug, Args)]
pub(super) struct ForgetArguments {
    /// Name of the dead node
    #[arg(value_name = "NODE")]
    pub(super) name: String,
    #[command(flatten)]
    pub(super) node: TargetArguments,
}

/// The value of `--since` and `--until`: a time, a date, or a duration before now. Without an offset it is
/// in UTC, like the events.
fn parse_time(text: &str) -> Result<Timestamp, &'static str> {
    let ago = || {
        Timestamp::now()
            .checked_sub(parse_duration(text, Duration::ZERO, NEVER).ok()?)
            .ok()
    };
    let in_utc = || TimeZone::UTC.to_timestamp(text.parse().ok()?).ok();
    text.parse().ok().or_else(in_utc).or_else(ago).ok_or(
        "use a duration such as `90s`, `30m` or `2d`, a date such as `2026-11-22`, or a time such as `2026-11-22T10:00:00Z`",
    )
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use clap::error::ErrorKind;

    use super::*;

    fn parse(line: &str) -> Result<Command, ErrorKind> {
        Arguments::try_parse_from(line.split(' '))
            .map(|all| all.command)
            .map_err(|error| error.kind())
    }

    #[test]
    fn the_definitions_are_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn run_has_defaults() {
        let Ok(Command::Run(run)) = parse("chinthe run") else {
            panic!("a valid command")
        };
        assert_eq!(run.host.config, PathBuf::from("/etc/chinthe/chinthe.toml"));
        assert_eq!((run.host.node, run.log), (None, Format::Auto));
    }

    #[test]
    fn import_accepts_several_files_after_one_option() {
        let line = "chinthe import --keepalived a b --haproxy c --output d";
        let Ok(Command::Import(import)) = parse(line) else {
            panic!("a valid command")
        };
        assert_eq!(import.keepalived, [PathBuf::from("a"), PathBuf::from("b")]);
        assert_eq!(import.haproxy, [PathBuf::from("c")]);
        assert_eq!(import.output, Some(PathBuf::from("d")));
    }

    #[test]
    fn import_needs_at_least_one_file() {
        assert_eq!(
            parse("chinthe import").err(),
            Some(ErrorKind::MissingRequiredArgument)
        );
        assert!(parse("chinthe import --haproxy c").is_ok());
    }

    #[test]
    fn drain_maint_and_ready_need_either_a_backend_or_a_node() {
        let Ok(Command::Drain(drain)) = parse("chinthe drain myweb/web1 --for 30m") else {
            panic!("a valid command")
        };
        assert_eq!(drain.state.backend.as_deref(), Some("myweb/web1"));
        assert_eq!(drain.state.common.duration.as_deref(), Some("30m"));
        assert!(parse("chinthe maint --node ha1 --admin http://ha2:7781 --token-file t").is_ok());
        assert_eq!(
            parse("chinthe ready").err(),
            Some(ErrorKind::MissingRequiredArgument)
        );
        assert_eq!(
            parse("chinthe ready myweb/web1 --node ha1").err(),
            Some(ErrorKind::ArgumentConflict)
        );
    }

    #[test]
    fn a_weight_is_0_to_256_or_the_default() {
        for (text, expected) in [("0", Some(0)), ("256", Some(256)), ("default", None)] {
            let Ok(Command::Weight(weight)) = parse(&format!("chinthe weight */web1 {text}"))
            else {
                panic!("a valid command")
            };
            assert_eq!(weight.weight, Weight(expected));
        }
        for text in ["257", "-1", "x", "1.5"] {
            assert!(
                parse(&format!("chinthe weight a/b {text}")).is_err(),
                "{text}"
            );
        }
    }

    #[test]
    fn move_needs_either_a_node_or_home() {
        let Ok(Command::Move(there)) = parse("chinthe move vi_1 ha2 --for 1h") else {
            panic!("a valid command")
        };
        assert_eq!(
            (there.vip.as_str(), there.node.as_deref()),
            ("vi_1", Some("ha2"))
        );
        assert!(parse("chinthe move vi_1 --home").is_ok());
        assert_eq!(
            parse("chinthe move vi_1").err(),
            Some(ErrorKind::MissingRequiredArgument)
        );
        assert_eq!(
            parse("chinthe move vi_1 ha2 --home").err(),
            Some(ErrorKind::ArgumentConflict)
        );
    }

    #[test]
    fn a_time_can_be_a_date_and_is_in_utc_without_an_offset() {
        for (text, expected) in [
            ("2026-11-22", "2026-11-22T00:00:00Z"),
            ("2026-11-22 10:30", "2026-11-22T10:30:00Z"),
            ("2026-11-22T10:30:00+01:00", "2026-11-22T09:30:00Z"),
        ] {
            assert_eq!(parse_time(text).ok(), expected.parse().ok(), "{text}");
        }
        assert!(parse_time("1d").is_ok() && parse_time("2026-13-01").is_err());
    }

    #[test]
    fn an_unknown_log_format_is_an_error() {
        assert_eq!(
            parse("chinthe run --log xml").err(),
            Some(ErrorKind::InvalidValue)
        );
        let Ok(Command::Run(run)) = parse("chinthe run --log json") else {
            panic!("a valid command")
        };
        assert_eq!(run.log, Format::Json);
    }
}
