//! `chinthe apply FILE`: tries a file on all nodes, copies it to them, and reloads all or none.
//!
//! ```text
//!   apply                          the agent on each node
//!           ── Opening ──────>     locks the node's file; the first daemon names the other nodes
//!           ── Try ──────────>     runs the trial; a refusal and a dry run end here
//!           ── Install ──────>     replaces the file
//!           ── Reload ───────>     on one node: `reload --cluster`
//!           ── Finish ───────>     keeps the new file, or restores the old one
//! ```
//!
//! The agents have the operator's rights, from `ssh` and `sudo`. The daemons only read their own files.

mod agent;
mod config_file;
mod connection;
mod interruption;
mod messages;

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;
use std::process::{Command, Stdio};

use serde::de::DeserializeOwned;

use self::config_file::PREVIOUS;
use self::connection::Connection;
use self::interruption::{catch_signals, is_interrupted};
use self::messages::{Daemon, Description, FileState, Opening, Request, Tried};
use super::admin_target::DEFAULT_SOCKET;
use super::arguments::ApplyArguments;
use super::output::{print, print_error};
use super::reload::{left_out_note, warning_text};
use chinthe_config::identity::{Host, ThisHost};
use chinthe_config::{self as config, Config, ErrorReport, Failure, LARGEST_FILE};
use chinthe_core::NamedNode;
use chinthe_node::trial::judge;
use chinthe_report::admin::ReloadResult;

pub(super) use self::agent::run as run_agent;

/// A node with an agent.
struct Node {
    name: String,
    connection: Connection,
    description: Description,
}

struct Change<'a> {
    arguments: &'a ApplyArguments,
    config: Config,
    opening: Opening,
    /// The first one has a running daemon, which leads the reload.
    nodes: Vec<Node>,
    /// The warnings that the operator has seen.
    warnings: Vec<Failure>,
}

pub(super) fn run(arguments: &ApplyArguments) -> Result<(), ErrorReport> {
    let name = arguments.file.display().to_string();
    let text = read(&arguments.file).map_err(|error| {
        Failure::new(
            format!("can't read `{name}`: {error}"),
            "use the path of the new configuration file",
        )
    })?;
    let (config, lints) = config::parse(&text, &name)?;
    print_error(&config::warnings(&name, &lints));
    catch_signals();
    let opening = Opening {
        path: arguments.config.clone(),
        text,
    };
    let warnings = lints.iter().map(config::Lint::with_line).collect();
    let mut change = Change {
        arguments,
        config,
        opening,
        nodes: Vec::new(),
        warnings,
    };
    let tried = change.connect().and_then(|()| change.try_file());
    if tried.is_ok() && !arguments.dry_run {
        return change.install_and_reload();
    }
    // No file has changed, so a lost connection does no harm.
    change.finish(false);
    tried.map_err(|error| error.with_hint(&change.unchanged_hint()))?;
    print(&format!(
        "ok: the file can be applied on {}; nothing has changed\n",
        change.names()
    ))
}

/// Reads the new file. That can be one in /etc/chinthe, which needs `sudo`.
fn read(path: &Path) -> io::Result<String> {
    match File::open(path) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let output = Command::new("sudo")
                .args(["cat", "--"])
                .arg(path)
                .stderr(Stdio::inherit())
                .output();
            let output = output
                .ok()
                .filter(|output| output.status.success())
                .ok_or(error)?;
            String::from_utf8(output.stdout).map_err(io::Error::other)
        }
        file => io::read_to_string(file?.take(LARGEST_FILE as u64 + 1)),
    }
}

impl Change<'_> {
    /// Starts an agent on each node that the cluster expects. They start one after the other,
    /// because `ssh` may ask for a password.
    fn connect(&mut self) -> Result<(), ErrorReport> {
        let first = self.connect_first()?;
        let without = &self.arguments.without;
        let listed = &self.config.cluster.nodes;
        let is_member = |name: &String| *name == first.node || first.expected.contains_key(name);
        if let Some(name) = without
            .iter()
            .find(|name| !is_member(name) && !listed.contains_key(*name))
        {
            return Err(Failure::new(
                format!("`--without`: no node is called `{name}`"),
                "`chinthe status` lists the nodes",
            )
            .into());
        }
        for name in listed.keys().filter(|name| !is_member(name)) {
            print(&format!(
                "note: `{name}` is left out, because it is not in the cluster yet; it needs this file and the secret\n"
            ))?;
        }
        let mut errors = Vec::new();
        let mut unreachable = Vec::new();
        for (name, expected) in &first.expected {
            check_interruption()?;
            if expected.is_removed_by(&self.config) {
                print(&format!(
                    "note: `{name}` is left out, because it doesn't run and the file no longer has it at {}\n",
                    expected.host
                ))?;
            } else if without.contains(name) {
                print(&left_out_note(name))?;
            } else {
                match self.open(&expected.host) {
                    Ok((_, Description { daemon: None, .. })) if !expected.is_absent => {
                        errors.push(ErrorReport::from(agent::no_daemon()).of_node(name));
                        unreachable.push(name.as_str());
                    }
                    Ok((connection, description)) => self.nodes.push(Node {
                        name: name.clone(),
                        connection,
                        description,
                    }),
                    Err(error) => {
                        errors.push(error.of_node(name));
                        unreachable.push(name.as_str());
                    }
                }
            }
        }
        join(errors).map_err(|error| {
            error.with_hint(&format!(
                "`--without {}` changes only the other nodes",
                unreachable.join(",")
            ))
        })
    }

    /// Finds a running node: this machine, or else one that the file names.
    fn connect_first(&mut self) -> Result<Daemon, ErrorReport> {
        let without = &self.arguments.without;
        let socket = self
            .config
            .admin
            .socket
            .as_deref()
            .unwrap_or(Path::new(DEFAULT_SOCKET));
        let mut hosts = Vec::new();
        if !matches!(socket.try_exists(), Ok(false)) {
            hosts.push(("localhost".to_owned(), "127.0.0.1".to_owned()));
        }
        hosts.extend(self.config.cluster.named_nodes().map(|named| match named {
            NamedNode::Listed { name, address } => (name, address.to_string()),
            NamedNode::SeedAddress(address) => (address.to_string(), address.to_string()),
            NamedNode::SeedName(name) => (name.clone(), name),
        }));
        let mut errors = ErrorReport::from(Failure::new(
            "found no running node",
            "`apply` changes a running cluster; `chinthe init` sets up a new one",
        ));
        for (name, host) in hosts.iter().filter(|(name, _)| !without.contains(name)) {
            check_interruption()?;
            match self.open(host) {
                Ok((connection, description)) => {
                    let daemon = description
                        .daemon
                        .clone()
                        .filter(|daemon| !without.contains(&daemon.node));
                    let name = daemon.as_ref().map_or(name, |daemon| &daemon.node).clone();
                    self.nodes.push(Node {
                        name,
                        connection,
                        description,
                    });
                    if let Some(daemon) = daemon {
                        return Ok(daemon);
                    }
                    self.finish(false);
                    self.nodes.clear();
                }
                // Another node would only lead back to this one.
                Err(error) if is_local(host) => return Err(error),
                Err(error) => errors = errors.followed_by(&error.of_node(name)),
            }
        }
        Err(errors)
    }

    fn open(&self, host: &str) -> Result<(Connection, Description), ErrorReport> {
        Connection::open((!is_local(host)).then_some(host), &self.opening)
    }

    /// Runs the trial on all nodes, and prints the changes and the findings.
    fn try_file(&mut self) -> Result<(), ErrorReport> {
        for node in &self.nodes {
            let name = node
                .description
                .daemon
                .as_ref()
                .map_or(&node.name, |daemon| &daemon.node)
                .clone();
            node.connection.send(&Request::Try {
                name,
                running_text: self.running_text(node),
            });
        }
        let results: Vec<Tried> = self.receive_all()?;
        let names = || self.nodes.iter().map(|node| node.name.as_str());
        for (nodes, changes) in group(names().zip(results.iter().map(|tried| &tried.changes))) {
            print(&match changes.as_deref() {
                None => format!(
                    "the changes on {nodes} are unknown, because no node has the running file any more\n"
                ),
                Some([]) => format!("no changes on {nodes}\n"),
                Some(changes) => format!("changes on {nodes}:\n  {}\n", changes.join("\n  ")),
            })?;
        }
        for (nodes, findings) in group(names().zip(results.iter().map(|tried| &tried.findings))) {
            if !findings.is_empty() {
                print(&format!(
                    "the firewall on {nodes}:\n{}\n",
                    findings.join("\n")
                ))?;
            }
        }
        for name in self.stopped_nodes() {
            print(&format!(
                "note: chinthe doesn't run on `{name}`, which only gets the file for its next start\n"
            ))?;
        }
        let forecasts: Vec<_> = names()
            .zip(results.iter().map(|tried| &tried.forecast))
            .collect();
        let mut warnings = judge(&forecasts, self.arguments.force)?;
        if results.iter().any(|tried| !tried.findings.is_empty()) {
            warnings.push(Failure::new(
                "the findings about the firewall don't stop this change",
                "clients can't use a new port until the firewall admits it on each node",
            ));
        }
        self.print_new_warnings(warnings)?;
        check_interruption()
    }

    /// The file that the daemon of `node` runs with. If the operator has edited it in place, another
    /// node has a copy.
    fn running_text(&self, node: &Node) -> Option<String> {
        let digest = &node.description.daemon.as_ref()?.digest;
        let mut descriptions = [node]
            .into_iter()
            .chain(&self.nodes)
            .map(|node| &node.description);
        let has_it = |daemon: &Daemon| daemon.runs_its_file && daemon.digest == *digest;
        let found =
            descriptions.find(|description| description.daemon.as_ref().is_some_and(has_it))?;
        Some(found.text.clone())
    }

    fn install_and_reload(&mut self) -> Result<(), ErrorReport> {
        for node in &self.nodes {
            node.connection.send(&Request::Install);
        }
        let reloaded = match self.receive_all::<()>().and_then(|_| check_interruption()) {
            // Without a result the connections are closed, and each agent follows its daemon.
            Ok(()) => self.reload()?,
            Err(error) => Err(error),
        };
        let states = self.finish(reloaded.is_ok());
        let has_previous = states.contains(&Ok(FileState::Replaced));
        let previous = format!("{}{PREVIOUS}", self.opening.path.display());
        let mut errors = Vec::new();
        for (node, state) in self.nodes.iter().zip(states) {
            let name = &node.name;
            match state {
                Ok(FileState::Replaced) if reloaded.is_err() => errors.push(Failure::new(
                    format!("`{name}` has reloaded, and keeps the new file"),
                    format!("repeat the command, or run `chinthe apply {previous}` there"),
                ).into()),
                Ok(_) => {}
                Err(error) => errors.push(Failure::new(
                    format!("`{name}` may have the old file or the new one: {}", error.first_message()),
                    "after a lost connection, a node that still runs returns to the file that its daemon uses; repeat the command to be sure",
                ).into()),
            }
        }
        let reloaded = match (reloaded, join(errors)) {
            (Err(refused), Ok(())) => return Err(refused.with_hint(&self.unchanged_hint())),
            (Err(refused), Err(errors)) => {
                return Err(refused
                    .followed_by(&errors)
                    .with_hint("the other nodes keep their old files"));
            }
            (Ok(_), Err(errors)) => {
                return Err(errors
                    .with_hint("the reload has succeeded, and the other nodes have the new file"));
            }
            (Ok(reloaded), Ok(())) => reloaded,
        };
        self.print_new_warnings(reloaded.warnings)?;
        print(&format!(
            "applied on {} (config {:.8})\n",
            self.names(),
            reloaded.config
        ))?;
        if has_previous {
            print(&format!(
                "each changed node keeps its previous file; to go back, run there: chinthe apply {previous}\n"
            ))?;
        }
        Ok(())
    }

    /// Reloads the cluster. Fails if the result is unknown.
    fn reload(&mut self) -> Result<ReloadResult, ErrorReport> {
        let without = self
            .arguments
            .without
            .iter()
            .chain(self.stopped_nodes())
            .cloned()
            .collect();
        let hint = format!(
            "{} may have reloaded; each keeps the file that its daemon uses. Repeat the command to be sure",
            self.names()
        );
        let first = &mut self.nodes[0];
        first.connection.send(&Request::Reload {
            without,
            force: self.arguments.force,
        });
        let result: ReloadResult = first
            .connection
            .receive()
            .map_err(|error| error.of_node(&first.name).with_hint(&hint))?;
        let digest = config::hex(&config::digest(&self.config));
        if result
            .as_ref()
            .is_ok_and(|reloaded| !digest.starts_with(&reloaded.config))
        {
            let message = format!("the daemons don't read `{}`", self.opening.path.display());
            return Ok(Err(Failure::new(
                message,
                "name their file with `--config`",
            )
            .into()));
        }
        Ok(result)
    }

    /// Ends the agents. Returns the state of each node's file.
    fn finish(&mut self, is_applied: bool) -> Vec<Result<FileState, ErrorReport>> {
        for node in &self.nodes {
            node.connection.send(&Request::Finish { is_applied });
        }
        self.nodes
            .iter_mut()
            .map(|node| node.connection.receive())
            .collect()
    }

    /// Waits for the reply of each node, also after an error.
    fn receive_all<T: DeserializeOwned>(&mut self) -> Result<Vec<T>, ErrorReport> {
        let mut replies = Vec::new();
        let mut errors = Vec::new();
        for node in &mut self.nodes {
            match node.connection.receive() {
                Ok(reply) => replies.push(reply),
                Err(error) => errors.push(error.of_node(&node.name)),
            }
        }
        join(errors).map(|()| replies)
    }

    fn print_new_warnings(&mut self, warnings: Vec<Failure>) -> Result<(), ErrorReport> {
        for warning in warnings {
            if !self.warnings.contains(&warning) {
                print(&warning_text(&warning))?;
                self.warnings.push(warning);
            }
        }
        Ok(())
    }

    fn unchanged_hint(&self) -> String {
        let is_edited = |node: &&Node| {
            node.description.text == self.opening.text
                && node
                    .description
                    .daemon
                    .as_ref()
                    .is_some_and(|daemon| !daemon.runs_its_file)
        };
        let edited: Vec<_> = self
            .nodes
            .iter()
            .filter(is_edited)
            .map(|node| node.name.as_str())
            .collect();
        if edited.is_empty() {
            return "nothing has changed: each node keeps its old file".to_owned();
        }
        format!(
            "nothing has changed, but the file was edited in place on {}, and a restart there would use it",
            edited.join(", ")
        )
    }

    fn stopped_nodes(&self) -> impl Iterator<Item = &String> {
        let stopped = self
            .nodes
            .iter()
            .filter(|node| node.description.daemon.is_none());
        stopped.map(|node| &node.name)
    }

    fn names(&self) -> String {
        let names: Vec<_> = self.nodes.iter().map(|node| node.name.as_str()).collect();
        names.join(", ")
    }
}

fn is_local(host: &str) -> bool {
    host.parse()
        .is_ok_and(|ip: std::net::IpAddr| ip.is_loopback() || ThisHost.is_local(ip))
}

fn check_interruption() -> Result<(), ErrorReport> {
    if is_interrupted() {
        return Err(Failure::without_hint("interrupted").into());
    }
    Ok(())
}

/// Fails with all of these errors, if there is one.
fn join(errors: Vec<ErrorReport>) -> Result<(), ErrorReport> {
    let joined = errors
        .into_iter()
        .reduce(|first, next| first.followed_by(&next));
    joined.map_or(Ok(()), Err)
}

/// Each distinct value, with the names of the nodes that have it.
fn group<'a, T: PartialEq>(values: impl Iterator<Item = (&'a str, T)>) -> Vec<(String, T)> {
    let mut groups: Vec<(String, T)> = Vec::new();
    for (name, value) in values {
        match groups.iter_mut().find(|(_, known)| *known == value) {
            Some((names, _)) => names.extend([", ", name]),
            None => groups.push((name.to_owned(), value)),
        }
    }
    groups
}
