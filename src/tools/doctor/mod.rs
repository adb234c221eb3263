//! `chinthe doctor`: compares this host and the cluster with the configuration. It changes nothing.
//!
//! | module | judges |
//! |---|---|
//! | `host/files` | the configuration, the secret, the token, an older installation |
//! | `host/passwords` | passwords in a configuration that all users can read |
//! | `host/access` | whether the node's user can use files and commands, with the restrictions of the systemd `unit` |
//! | `host/interfaces` | this node's address, the interfaces and subnets of the VIPs |
//! | `host/ports` | the ports of services, admin server and cluster |
//! | `host/programs` | programs that don't notice a VIP |
//! | `firewall` | whether the host's `ruleset` admits each `packet` to these ports |
//! | `cluster/names` | whether the names of the seeds resolve |
//! | `cluster/peers` | each other node: whether it runs, and whether datagrams pass in both directions |
//! | `cluster/beacons` | whether the multicast advertisements of a holder arrive |
//! | `cluster/vips` | whether each VIP is free, or held by the right machine |
//! | `cluster/vrrp` | VRRP routers such as keepalived that use the same addresses |
//! | `cluster/backends` | the results of all health checks and of `[[check]]` |
//! | `host/kernel` | the kernel's features, the fence, sysctls, limits, permissions and the clock |
//! | `firewall/forwarding` | whether the kernel and the firewall forward connections, and for which `sources`, by its `ruleset` |
//! | `cluster/daemon` | what a running daemon reports |
//!
//! `admission` follows a packet through the ruleset, for all questions about the firewall. `additions` asks them for a reload.
//!
//! Each module of the table has a function that takes the [`Case`] and returns its findings. Those that wait for the
//! network run at the same time, after `peers`, whose answers show which node holds a VIP. `ports` and
//! `backends` show the results of the node's own [`trial`].

mod additions;
mod cluster;
mod firewall;
mod host;

use std::fmt::{self, Display};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::thread;

use serde::Serialize;

use chinthe_config::interfaces::{Interface, find_defaults, set_defaults};
use chinthe_config::{self as config, Config, Failure, Identity};
use chinthe_daemon::reload::validate_config_on_host;
use chinthe_privileged::launcher::privileges::User;
use chinthe_reload::Baseline;
use chinthe_report::admin::{ServerAddress, fetch_baseline, fetch_status, fetch_status_of};
use chinthe_report::status::{Problem, ProblemText, Status};

pub(crate) use self::additions::{examine_additions, find_firewall_effects};
use self::cluster::names::HostWithLimit;
use self::cluster::peers::Peer;
use self::cluster::{backends, beacons, daemon, names, peers, vips, vrrp};
use self::firewall::forwarding;
use self::firewall::ruleset::Ruleset;
pub(crate) use self::host::passwords::find_private_content;
use self::host::unit::Unit;
use self::host::{access, files, interfaces, kernel, ports, programs};

/// How serious a finding is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Level {
    /// All is well.
    Ok,
    /// This user may not find out.
    Skipped,
    /// `doctor` can't tell whether something is as intended, or the status has it as a note.
    Note,
    /// The node works, but something is worth a look.
    Warning,
    /// The node can't start, or clients are not served.
    Error,
}

/// Where a finding sends the operator. The tests compare that with the fault that they have caused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Topic {
    /// A firewall of this host or of another node.
    Firewall,
    /// A machine or a program that is no part of the cluster.
    Stranger,
    /// A backend.
    Backend,
    /// The finding repeats a problem of the daemon's status.
    Status,
    /// This host, its files, or another node.
    Other,
}

/// What one check has found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    pub(crate) level: Level,
    topic: Topic,
    /// What was seen.
    pub(crate) message: String,
    /// What to do; empty if there is nothing to do.
    pub(crate) hint: String,
    /// Further findings that have the same cause. Their own `also` is empty.
    also: Vec<Finding>,
    /// The finding as problems of a status, each with the nodes that see it. They decide which findings
    /// have the same cause.
    #[serde(skip)]
    problems: Vec<(Problem, Vec<String>)>,
}

impl Finding {
    fn new(level: Level, message: impl Display, hint: impl Display) -> Self {
        Self {
            level,
            topic: Topic::Other,
            message: message.to_string(),
            hint: hint.to_string(),
            also: Vec::new(),
            problems: Vec::new(),
        }
    }

    fn ok(message: impl Display) -> Self {
        Self::new(Level::Ok, message, "")
    }

    fn skipped(message: impl Display, hint: impl Display) -> Self {
        Self::new(Level::Skipped, message, hint)
    }

    fn note(message: impl Display, hint: impl Display) -> Self {
        Self::new(Level::Note, message, hint)
    }

    fn warning(message: impl Display, hint: impl Display) -> Self {
        Self::new(Level::Warning, message, hint)
    }

    fn error(message: impl Display, hint: impl Display) -> Self {
        Self::new(Level::Error, message, hint)
    }

    fn about(mut self, topic: Topic) -> Self {
        self.topic = topic;
        for further in &mut self.also {
            further.topic = topic;
        }
        self
    }

    /// Adds a problem that this finding shows on `node`.
    fn showing(mut self, problem: Problem, node: &str) -> Self {
        self.problems.push((problem, vec![node.to_owned()]));
        self
    }

    /// Whether this is an error that `doctor` has found itself, and that explains a part of `other`.
    fn explains(&self, other: &Self, config: &Config) -> bool {
        // The daemon has grouped its own problems.
        if self.level != Level::Error || self.topic == Topic::Status {
            return false;
        }
        let parts = std::iter::once(other).chain(&other.also);
        parts
            .flat_map(|part| &part.problems)
            .any(|(problem, seen_by)| {
                self.problems.iter().any(|(cause, _)| {
                    cause.explains(problem, seen_by, |vip, port| config.has_port(vip, port))
                })
            })
    }

    /// Adds this finding to those of earlier checks, so that one cause has one entry.
    fn add_to(mut self, findings: &mut Vec<Self>, config: &Config) {
        if let Some(cause) = findings
            .iter_mut()
            .find(|earlier| earlier.explains(&self, config))
        {
            let further = std::mem::take(&mut self.also);
            cause.also.push(self);
            cause.also.extend(further);
        } else if self.level != Level::Error || !findings.contains(&self) {
            findings.push(self);
        }
    }
}

impl From<ProblemText> for Finding {
    fn from(problem: ProblemText) -> Self {
        let level = if problem.kind.degrades() {
            Level::Error
        } else {
            Level::Note
        };
        Self {
            problems: Vec::from_iter(problem.details.zip(Some(problem.nodes))),
            also: problem.also.into_iter().map(Self::from).collect(),
            ..Self::new(level, problem.message, problem.hint)
        }
    }
}

impl From<Failure> for Finding {
    fn from(failure: Failure) -> Self {
        Self::error(failure.message, failure.hint.unwrap_or_default())
    }
}

impl Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:8} {}", self.level, self.message)?;
        for further in &self.also {
            write!(f, "\n         also: {}", further.message)?;
        }
        if self.hint.is_empty() {
            Ok(())
        } else {
            write!(f, "\n         hint: {}", self.hint)
        }
    }
}

/// What all checks look at.
struct Case {
    file: PathBuf,
    secret_file: PathBuf,
    /// The systemd unit, if it starts the node with `file`.
    unit: Option<Unit>,
    /// Without services and checks on a witness.
    config: Config,
    identity: Identity,
    is_witness: bool,
    /// Of the daemon on this host, if it runs.
    status: Option<Status>,
    /// What the daemon on this host has and serves.
    baseline: Option<Baseline>,
    /// A daemon has the admin socket, and doesn't answer.
    daemon_hangs: bool,
    interfaces: Vec<Interface>,
    /// The secret is readable, so the other nodes were asked.
    has_secret: bool,
    peers: Vec<Peer>,
    /// The names of the nodes that the operator sets up after this one.
    later_nodes: Vec<String>,
    ruleset: OnceLock<Ruleset>,
}

/// A hint with commands to copy, each on a line of its own.
fn commands_hint(purpose: &str, commands: &[String]) -> String {
    let lines = commands
        .iter()
        .map(|command| format!("\n           {command}"));
    format!("{purpose}, run:{}", lines.collect::<String>())
}

impl Case {
    /// Without the answers of the peers.
    fn new(file: &Path, config: Config, node: Option<&str>) -> Result<Self, Failure> {
        let node = node.map(str::to_owned).or_else(|| running_name(&config));
        let mut case = Self::without_daemon(file, config, node.as_deref())?;
        let Self {
            config, identity, ..
        } = &case;
        let (status, daemon_hangs) = running_daemon(config, identity);
        case.baseline = status.as_ref().and_then(|_| {
            let mut baselines = admin_servers(config)
                .filter_map(|server| fetch_baseline::<Baseline>(&server.into()).ok());
            baselines.find(|baseline| baseline.node == identity.name)
        });
        Ok(Self {
            unit: unit_of(file),
            secret_file: secret_file(file, &case.config),
            status,
            daemon_hangs,
            ..case
        })
    }

    /// Asks neither the daemon nor systemd.
    fn without_daemon(
        file: &Path,
        mut config: Config,
        node: Option<&str>,
    ) -> Result<Self, Failure> {
        let defaults = find_defaults(&config);
        set_defaults(&mut config, &defaults);
        let identity = config::identify(&config, node, &HostWithLimit)?;
        let mut case = Self {
            file: file.to_owned(),
            secret_file: config::secret_path(&config),
            unit: None,
            is_witness: config.cluster.witness.contains(&identity.name),
            baseline: None,
            status: None,
            daemon_hangs: false,
            interfaces: config::interfaces::list(),
            has_secret: false,
            peers: Vec::new(),
            later_nodes: Vec::new(),
            ruleset: OnceLock::new(),
            config,
            identity,
        };
        if case.is_witness {
            case.config.services.clear();
            case.config.vips.clear();
            case.config.checks.clear();
        }
        Ok(case)
    }

    /// Whether a daemon runs that doesn't report its baseline: it hangs, or is an earlier version.
    fn lacks_baseline(&self) -> bool {
        self.baseline.is_none() && (self.status.is_some() || self.daemon_hangs)
    }

    /// The finding for a problem that a running daemon would report, too.
    fn finding(&self, problem: &Problem) -> Finding {
        problem.describe(&self.identity.name).into()
    }

    /// The host's firewall rules, which are read at the first call.
    fn ruleset(&self) -> &Ruleset {
        self.ruleset.get_or_init(Ruleset::read)
    }

    /// The interface through which a VIP's clients arrive; unknown with `announce = "route"`.
    fn interface_of<'a>(&self, vip: &'a config::Vip) -> Option<&'a str> {
        match vip.announce {
            config::Announce::Arp => vip.interface.on(&self.identity.name).map(String::as_str),
            config::Announce::Route => None,
        }
    }

    /// The VIPs that clients find by ARP or neighbour discovery on an interface of this host.
    fn vips_on_networks(&self) -> impl Iterator<Item = &config::Vip> {
        self.config
            .vips
            .iter()
            .filter(|vip| vip.announce == config::Announce::Arp)
    }

    /// The addresses of all VIPs, each with its VIP.
    fn vip_addresses(&self) -> impl Iterator<Item = (&config::Vip, IpAddr)> {
        self.config
            .vips
            .iter()
            .flat_map(|vip| vip.ips().map(move |ip| (vip, ip)))
    }
}

/// Runs all checks for the node with this name, or for the one that the host determines. Takes up
/// to 8 s, or 15 s with slow health checks. It is no error if one of the `later_nodes` doesn't answer.
pub(crate) fn examine(
    file: &Path,
    config: Config,
    node: Option<&str>,
    later_nodes: Vec<String>,
) -> Result<Vec<Finding>, Failure> {
    let mut case = Case::new(file, config, node)?;
    case.later_nodes = later_nodes;
    let refusal = validate_config_on_host(
        &mut case.config.clone(),
        &case.identity,
        case.baseline.as_ref(),
    )
    .err();
    let secret = config::read_secret(&case.secret_file);
    case.has_secret = secret.is_ok();
    case.peers = peers::contact(&case, secret.as_ref().ok());
    let mut findings = [
        files::check(&case),
        access::check(&case),
        interfaces::check(&case),
        ports::check(&case),
        programs::check(&case),
    ]
    .concat();
    // The trial ends at its first error. The modules above describe the common ones in more detail.
    if !case.lacks_baseline() && findings.iter().all(|finding| finding.level != Level::Error) {
        findings.extend(refusal.map(Finding::from));
    }
    let checks: [fn(&Case) -> Vec<Finding>; 10] = [
        firewall::check,
        names::check,
        peers::check,
        beacons::check,
        vips::check,
        vrrp::check,
        backends::check,
        kernel::check,
        forwarding::check,
        daemon::check,
    ];
    for finding in in_parallel(checks, |check| check(&case)).concat() {
        finding.add_to(&mut findings, &case.config);
    }
    Ok(findings)
}

/// The systemd unit, if it starts the node with `file`.
fn unit_of(file: &Path) -> Option<Unit> {
    Unit::read().filter(|unit| unit.config_file().canonicalize().ok() == file.canonicalize().ok())
}

/// The secret file of the daemon that is started with `file`.
pub(crate) fn secret_file(file: &Path, config: &Config) -> PathBuf {
    match unit_of(file) {
        Some(unit) => unit
            .variable(config::SECRET_FILE_VARIABLE)
            .map_or_else(|| config.cluster.secret_file.clone(), PathBuf::from),
        None => config::secret_path(config),
    }
}

/// Runs `action` without privileges. If this process is root, it runs as the user of the daemon that
/// is started with `file`, and sees the file system as that daemon's systemd unit does. Commands get
/// neither the operator's environment nor the terminal.
pub(crate) fn as_daemon<T: Send>(
    file: &Path,
    config: &Config,
    action: impl FnOnce() -> Result<T, Failure> + Send,
) -> Result<T, Failure> {
    chinthe_proxy::raise_open_files_limit();
    let unit = unit_of(file);
    let is_root = rustix::process::geteuid().is_root();
    chinthe_health::isolate_commands(match &unit {
        Some(unit) => unit.environment(),
        None => std::env::var_os("PATH")
            .map(|path| ("PATH".to_owned(), path))
            .into_iter()
            .collect(),
    });
    let of_unit = match &unit {
        Some(unit) if is_root => unit.user().and_then(|name| {
            User::from_systemd_unit_settings(
                name,
                unit.value("Group"),
                unit.words("SupplementaryGroups"),
            )
            .ok()
        }),
        _ => None,
    };
    let user = of_unit
        .filter(|user| user.name() != Some("root"))
        .map_or_else(|| User::find(config.user.as_deref()), Ok);
    let has_own_mounts = is_root && unit.is_some();
    let run = || {
        if has_own_mounts {
            // A stopped unit has no mounts. `access` then judges the paths by its settings.
            let _ = Unit::enter_mounts();
        }
        user?.run_unprivileged(action)
    };
    // A thread can't leave the unit's mounts again.
    let result = thread::scope(|scope| scope.spawn(run).join());
    result
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        .map_err(|error| {
            Failure::without_hint(format!(
                "can't run the checks as the daemon's user: {error}"
            ))
        })?
}

/// Whether a systemd unit for chinthe is installed, and not masked.
pub(crate) fn has_systemd_unit() -> bool {
    Unit::read().is_some()
}

/// Gives each item its own thread, because most checks wait for the network. The results are in the
/// order of the items.
fn in_parallel<T: Send, R: Send>(
    items: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    thread::scope(|scope| {
        let running: Vec<_> = items
            .into_iter()
            .map(|item| scope.spawn(|| work(item)))
            .collect();
        running
            .into_iter()
            .map(|thread| thread.join().expect("a check doesn't panic"))
            .collect()
    })
}

/// The addresses at which a daemon with this configuration answers on its host.
fn admin_servers(config: &Config) -> impl Iterator<Item = ServerAddress> + use<> {
    let socket = config.admin.socket.clone().map(ServerAddress::Socket);
    let tcp = config
        .admin
        .listen
        .map(|address| ServerAddress::Tcp(address.ip().to_string(), address.port()));
    [socket, tcp].into_iter().flatten()
}

/// The name of this host's daemon, if the file has no names. It may have got it from `--node`.
fn running_name(config: &Config) -> Option<String> {
    if !config.cluster.nodes.is_empty() {
        return None;
    }
    let socket = ServerAddress::Socket(config.admin.socket.clone()?);
    Some(fetch_status_of(&socket.into(), "").ok()?.node)
}

/// The status of the daemon that runs this node on this host.
fn running_daemon(config: &Config, identity: &Identity) -> (Option<Status>, bool) {
    let mut statuses = admin_servers(config)
        .filter_map(|target| fetch_status(&target.into()).ok())
        .peekable();
    let accepts = |path| std::os::unix::net::UnixStream::connect(path).is_ok();
    let hangs = statuses.peek().is_none() && config.admin.socket.as_ref().is_some_and(accepts);
    let own = statuses.find(|status| status.node == identity.name);
    (own, hangs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_symptoms_of_a_closed_port_become_a_part_of_its_finding() {
        let text = include_str!("../../../config/two-nodes.toml");
        let (config, _) = chinthe_config::parse(text, "two-nodes.toml").expect("it is valid");
        let closed = Problem::OneWayTraffic {
            member: "ha1".into(),
            sender: None,
        };
        let lost = Problem::MemberLost {
            member: "ha2".into(),
            is_named: true,
        };
        let mut findings = vec![Finding::error("closed", "open it").showing(closed, "ha1")];
        for (message, problem) in [("no node", lost), ("no client", Problem::OutOfResources {})] {
            Finding::error(message, "")
                .showing(problem, "ha1")
                .add_to(&mut findings, &config);
        }
        let texts: Vec<_> = findings.iter().map(Finding::to_string).collect();
        assert_eq!(
            texts,
            [
                "error    closed\n         also: no node\n         hint: open it",
                "error    no client"
            ]
        );
    }
}
