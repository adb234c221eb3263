//! The machine of a node: whether the operator's file names it, and how `ssh` and `sudo` start an
//! applier there.

use std::env;
use std::fmt;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use rustix::process::{geteuid, setsid};

use super::messages::PROTOCOL;
use chinthe_config::identity::{Host, ThisHost};
use chinthe_config::{Cluster, Failure, is_name};
use chinthe_core::NamedNode;

pub(super) const SSH_VARIABLE: &str = "CHINTHE_SSH";
const SSH: &str = "ssh -T -o ConnectTimeout=10 -o ServerAliveInterval=5";
/// What `sudo` prints to standard error before it reads a password from standard input.
pub(super) const PASSWORD_PROMPT: &str = "chinthe-sudo-prompt:";
/// The longest wait for `ssh -G`, which makes no connection.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(3);
/// A name for which the configuration of `ssh` has only its general settings.
const UNKNOWN_HOST: &str = "0-chinthe-unknown-0";

/// Where an applier runs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    /// The name of the node, or its address if the name is unknown.
    pub(super) name: String,
    /// The node's address, or its host name in `seeds`.
    pub(super) host: String,
    /// The arguments of `ssh` that select the machine; `None` for this machine.
    destination: Option<Vec<String>>,
    /// The operator has chosen this machine, by the file or by running the command on it. Otherwise
    /// only a daemon has reported it.
    pub(super) is_named: bool,
}

impl Target {
    pub(super) fn this_machine() -> Self {
        Self {
            name: "localhost".to_owned(),
            host: "127.0.0.1".to_owned(),
            destination: None,
            is_named: true,
        }
    }

    /// The machine at `host`. Name and host may come from a daemon; `cluster` is from the operator's file.
    pub(super) fn new(name: &str, host: &str, cluster: &Cluster) -> Result<Self, Failure> {
        // `ssh` must take neither for an option, and a prompt shows both.
        let is_host = |text: &str| {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || ".:-_".contains(c);
            !text.is_empty() && !text.starts_with('-') && text.chars().all(is_allowed)
        };
        if !is_host(host) || !(is_name(name) || name == host) {
            return Err(Failure::new(
                format!(
                    "the daemon reports a node with an invalid name or host: {name:?} at {host:?}"
                ),
                "`chinthe status` lists the nodes; stop one that doesn't belong to the cluster",
            ));
        }
        let entry = cluster.named_nodes().find(|entry| is_at(entry, host));
        let own_alias = match &entry {
            Some(NamedNode::Listed { name, .. } | NamedNode::SeedName(name)) => Some(name.as_str()),
            Some(NamedNode::SeedAddress(_)) | None => None,
        };
        let mut target = Self {
            name: name.to_owned(),
            host: host.to_owned(),
            destination: None,
            is_named: entry.is_some(),
        };
        if is_local(host) {
            return Ok(target);
        }
        // A seed's name can stand for several machines, and its entry for `ssh` only for one.
        let is_ambiguous =
            matches!(&entry, Some(NamedNode::SeedName(seed)) if resolve(seed).len() > 1);
        let alias = own_alias.filter(|_| !is_ambiguous).unwrap_or(name);
        let by_alias =
            (alias != host && is_host(alias)).then(|| configured_destination(alias, host));
        target.destination = Some(match by_alias.flatten() {
            Some(destination) => {
                // With a name of its choice, a daemon could select any entry of `~/.ssh/config`.
                target.is_named &= own_alias == Some(alias);
                destination
            }
            None => vec![host.to_owned()],
        });
        Ok(target)
    }

    pub(super) fn is_local(&self) -> bool {
        self.destination.is_none()
    }

    /// A command with which the operator can test the way to this machine.
    pub(super) fn test_command(&self) -> String {
        match &self.destination {
            Some(destination) => format!("ssh -t {} sudo chinthe --version", destination.join(" ")),
            None => "sudo chinthe --version".to_owned(),
        }
    }

    #[allow(unsafe_code)]
    pub(super) fn applier_command(&self) -> io::Result<Command> {
        let program = env::current_exe()?;
        let arguments = format!("apply-agent --protocol {PROTOCOL}");
        let sudo = format!("sudo -S -p {PASSWORD_PROMPT}");
        let Some(destination) = &self.destination else {
            let mut words = if geteuid().is_root() { "env" } else { &sudo }.split(' ');
            let mut command = Command::new(words.next().unwrap_or_default());
            command.args(words).arg(program).args(arguments.split(' '));
            // With a terminal, `sudo` could read what the operator types for a later question.
            // SAFETY: between fork and exec this makes one system call, and allocates nothing.
            unsafe { command.pre_exec(|| Ok(setsid().map(drop)?)) };
            return Ok(command);
        };
        // The `PATH` of `sudo` lacks /usr/local/bin on some distributions.
        let script = format!(
            r#"program=$(command -v chinthe || echo "$0"); [ "$(id -u)" = 0 ] || exec {sudo} "$program" {arguments}; exec "$program" {arguments}"#
        );
        let own_path = program.to_string_lossy().replace('\'', r"'\''");
        let mut command = ssh();
        command
            .args(destination)
            .arg(format!("sh -c '{script}' '{own_path}'"));
        Ok(command)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.name, self.host)?;
        match &self.destination {
            Some(destination) if *destination != [self.host.as_str()] => {
                write!(f, ", by `ssh {}`", destination.join(" "))
            }
            _ => Ok(()),
        }
    }
}

pub(super) fn is_local(host: &str) -> bool {
    host.parse()
        .is_ok_and(|ip: IpAddr| ip.is_loopback() || ThisHost.is_local(ip))
}

/// Whether an entry of the file means the machine at `host`.
fn is_at(entry: &NamedNode, host: &str) -> bool {
    match (entry, host.parse::<IpAddr>()) {
        (NamedNode::SeedName(name), Ok(ip)) => resolve(name).contains(&ip),
        (_, Ok(ip)) => entry.address() == Some(ip),
        (_, Err(_)) => entry.is_seed_name(host),
    }
}

fn resolve(name: &str) -> Vec<IpAddr> {
    let addresses = (name, 0).to_socket_addrs().into_iter().flatten();
    addresses.map(|address| address.ip()).collect()
}

/// The arguments of `ssh` for a machine that has its own settings under the name `alias`, as with
/// `Host ha3`. `None` without such settings, so that those for the address apply.
fn configured_destination(alias: &str, host: &str) -> Option<Vec<String>> {
    let own = settings(alias)?;
    let host_name = own
        .lines()
        .find_map(|line| line.strip_prefix("hostname "))?;
    if !host_name.eq_ignore_ascii_case(alias) {
        return Some(vec![alias.to_owned()]);
    }
    // These settings contain the name, or a hash of it.
    let is_general = |line: &&str| {
        let key = line.split(' ').next().unwrap_or_default();
        !["host", "hostname", "controlpath"].contains(&key)
    };
    let general = settings(UNKNOWN_HOST)?;
    let has_own_settings = own
        .lines()
        .filter(is_general)
        .ne(general.lines().filter(is_general));
    has_own_settings.then(|| {
        vec![
            "-o".to_owned(),
            format!("HostName={host}"),
            alias.to_owned(),
        ]
    })
}

/// The settings that `ssh` has for a name. `None` if its replacement can't print them.
fn settings(name: &str) -> Option<String> {
    let mut child = ssh()
        .args(["-G", name, "true"])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .ok()?;
    let output = child.stdout.take()?;
    let (sender, text) = mpsc::channel();
    thread::spawn(move || sender.send(io::read_to_string(output)));
    let text = text.recv_timeout(SETTINGS_TIMEOUT);
    let _ = child.kill();
    let _ = child.wait();
    text.ok()?.ok()
}

fn ssh() -> Command {
    let replacement = env::var(SSH_VARIABLE).ok().filter(|ssh| !ssh.is_empty());
    let ssh = replacement.as_deref().unwrap_or(SSH);
    let mut command = Command::new("sh");
    // Ctrl-C reaches `ssh`, too, and the connection is needed to restore the files.
    command.args(["-c", &format!(r#"trap "" INT; exec {ssh} "$@""#), "ssh"]);
    // Under `sudo`, the keys are those of the user who has called it.
    let id = |name| env::var(name).ok()?.parse::<u32>().ok();
    if let Some((user, group)) = id("SUDO_UID").zip(id("SUDO_GID"))
        && geteuid().is_root()
        && replacement.is_none()
    {
        command.uid(user).gid(group);
    }
    command
}
