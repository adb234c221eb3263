//! The nodes of a change: how `apply` finds them, and on which machines it may write.
//!
//! The first daemon reports the other nodes, and may be compromised. So the password goes only to
//! machines that the operator has named or confirmed, and root's own files on each machine have to
//! show that it belongs to the cluster.

use std::path::Path;

use serde::de::DeserializeOwned;

use super::applier::no_daemon;
use super::connection::{Connection, OpenError};
use super::login::Login;
use super::messages::{Daemon, Description, FileState, Opening, Request};
use super::target::{Target, is_local};
use crate::output::print;
use chinthe_config::{APPLY_COMMAND, Config, ErrorReport, Failure};
use chinthe_core::NamedNode;
use chinthe_report::admin::DEFAULT_SOCKET;

/// A node with an applier.
pub(super) struct Node {
    pub(super) target: Target,
    pub(super) connection: Connection,
    pub(super) description: Description,
}

impl Node {
    pub(super) fn open(
        target: Target,
        login: &mut Login,
        opening: &Opening,
    ) -> Result<Self, OpenError> {
        let (connection, description) = Connection::open(&target, login, opening)?;
        Ok(Self {
            target,
            connection,
            description,
        })
    }

    pub(super) fn name(&self) -> &str {
        &self.target.name
    }

    /// Sends a request, and waits for its reply.
    pub(super) fn request<T: DeserializeOwned>(
        &mut self,
        request: &Request,
    ) -> Result<T, ErrorReport> {
        self.connection.send(request);
        self.connection.receive()
    }

    /// Ends an applier that has changed nothing, and waits until it has released its lock.
    pub(super) fn close(mut self) -> Description {
        let _ = self.request::<FileState>(&Request::Finish { is_applied: false });
        self.description
    }
}

/// What the search for the nodes needs.
pub(super) struct Search<'a> {
    /// The operator's file.
    pub(super) config: &'a Config,
    pub(super) opening: Opening,
    pub(super) without: &'a [String],
    pub(super) login: &'a mut Login,
}

impl Search<'_> {
    /// Starts an applier on each node that the cluster expects. They start one after the other,
    /// because `ssh` and `sudo` may ask for a password. The first of `nodes` has a running daemon.
    pub(super) fn connect(&mut self, nodes: &mut Vec<Node>) -> Result<(), ErrorReport> {
        let (node, first) = self.connect_first()?;
        nodes.push(node);
        let targets = self.other_targets(&first)?;
        self.login.unnamed = targets
            .iter()
            .filter(|target| !target.is_named)
            .cloned()
            .collect();
        let mut errors = Vec::new();
        let mut absent = Vec::new();
        for target in targets {
            let name = target.name.clone();
            let is_absent = first.expected[&name].is_absent;
            let opened = Node::open(target, self.login, &self.opening).and_then(|node| match self
                .check_node(&node, &nodes[0].description, is_absent)
            {
                Ok(()) => Ok(node),
                Err(error) => {
                    node.close();
                    Err(error)
                }
            });
            match opened {
                Ok(node) => nodes.push(node),
                Err(OpenError::Fatal(failure)) => return Err(failure.into()),
                Err(OpenError::Refused(error)) => errors.push(error.of_node(&name)),
                Err(OpenError::NoConnection(error)) => {
                    errors.push(error.of_node(&name));
                    // Without a running node, a VIP would lose its spare.
                    absent.extend(is_absent.then_some(name));
                }
            }
        }
        match join(errors) {
            Err(error) if !absent.is_empty() => Err(error.with_hint(&format!(
                "`--without {}` changes only the other nodes",
                absent.join(",")
            ))),
            Err(error) => Err(error),
            Ok(()) => Ok(self.check_cluster(nodes)?),
        }
    }

    /// Finds a running node: this machine, or else one that the file names.
    fn connect_first(&mut self) -> Result<(Node, Daemon), ErrorReport> {
        let config = self.config;
        let socket = config
            .admin
            .socket
            .as_deref()
            .unwrap_or(Path::new(DEFAULT_SOCKET));
        let here = (!matches!(socket.try_exists(), Ok(false))).then(|| Ok(Target::this_machine()));
        let named = config.cluster.named_nodes().map(|named| match named {
            NamedNode::Listed { name, address } => (name, address.to_string()),
            NamedNode::SeedAddress(address) => (address.to_string(), address.to_string()),
            NamedNode::SeedName(name) => (name.clone(), name),
        });
        let without = self.without;
        let named = named
            .filter(|(name, _)| !without.contains(name))
            .map(|(name, host)| Target::new(&name, &host, &config.cluster));
        let mut errors = ErrorReport::from(Failure::new(
            "found no running node",
            "`apply` changes a running cluster; `chinthe init` sets up a new one",
        ));
        for target in here.into_iter().chain(named) {
            let target = target?;
            match Node::open(target.clone(), self.login, &self.opening) {
                Ok(mut node) => match node.description.daemon.clone() {
                    Some(daemon) if !without.contains(&daemon.node) => {
                        node.target.name = daemon.node.escape_debug().to_string();
                        return Ok((node, daemon));
                    }
                    _ => drop(node.close()),
                },
                Err(OpenError::NoConnection(error)) if !target.is_local() => {
                    errors = errors.followed_by(&error.of_node(&target.name));
                }
                // Another node would only lead back to this machine.
                Err(error) if target.is_local() => return Err(error.into()),
                Err(OpenError::Fatal(failure)) => return Err(failure.into()),
                Err(error) => {
                    errors = errors.followed_by(&ErrorReport::from(error).of_node(&target.name));
                }
            }
        }
        Err(errors)
    }

    /// The machines of the other nodes that take part. Prints a note for each node that is left out.
    fn other_targets(&self, first: &Daemon) -> Result<Vec<Target>, ErrorReport> {
        let listed = &self.config.cluster.nodes;
        let is_member = |name: &String| *name == first.node || first.expected.contains_key(name);
        let is_unknown = |name: &&String| !is_member(name) && !listed.contains_key(*name);
        if let Some(name) = self.without.iter().find(is_unknown) {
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
        let mut targets = Vec::new();
        for (name, expected) in &first.expected {
            if expected.is_removed_by(self.config) {
                print(&format!(
                    "note: `{}` is left out, because it doesn't run and the file no longer has it at {}\n",
                    name.escape_debug(),
                    expected.host.escape_debug()
                ))?;
            } else if self.without.contains(name) {
                print(&left_out_note(name))?;
            } else {
                targets.push(Target::new(name, &expected.host, &self.config.cluster)?);
            }
        }
        Ok(targets)
    }

    /// Fails unless `node` belongs to the cluster of the `first` node, and has a daemon if it should.
    fn check_node(
        &mut self,
        node: &Node,
        first: &Description,
        is_absent: bool,
    ) -> Result<(), OpenError> {
        let own = &node.description;
        let foreign = |difference: String| {
            let message = format!(
                "the machine at {} is not in this cluster: {difference}",
                node.target.host
            );
            let hint = "if it should be, copy the configuration file and the secret to it. Otherwise correct its address, and see why `chinthe status` lists it";
            // For the change that is the same as a node that can't be reached.
            Err(OpenError::NoConnection(Failure::new(message, hint).into()))
        };
        if let Some(name) = &own.cluster
            && own.cluster != first.cluster
            && *name != self.config.cluster.name
        {
            return foreign(format!("its `cluster.name` is `{name}`"));
        }
        // `chinthe init` gives all clusters the same name.
        let shares_secret = own
            .secrets
            .iter()
            .any(|secret| first.secrets.contains(secret));
        if !shares_secret && !own.secrets.is_empty() && !first.secrets.is_empty() {
            return foreign("it has another secret".to_owned());
        }
        if !shares_secret || own.cluster.is_none() {
            let consequence = "Their files don't prove that they belong to this cluster. If you confirm them, they get the new file.";
            self.login
                .confirm(&node.target, consequence)
                .map_err(OpenError::Fatal)?;
        }
        if own.daemon.is_none() && !is_absent {
            return Err(OpenError::Refused(no_daemon().into()));
        }
        Ok(())
    }

    /// Fails if the file lists only other machines, because the command runs on a node of another cluster.
    fn check_cluster(&self, nodes: &[Node]) -> Result<(), Failure> {
        let listed = &self.config.cluster.nodes;
        let is_listed = |node: &Node| {
            let is_here = |host: String| {
                host == node.target.host || node.target.is_local() && is_local(&host)
            };
            listed.contains_key(node.name())
                || listed.values().map(ToString::to_string).any(is_here)
        };
        if listed.is_empty() || nodes.iter().any(is_listed) {
            return Ok(());
        }
        Err(Failure::new(
            format!(
                "`[cluster.nodes]` lists no node of the cluster of `{}`",
                nodes[0].name()
            ),
            "if the file is for another cluster, run the command on one of its nodes, or on a machine that is no node",
        ))
    }
}

/// Fails with all of these errors, if there is one.
pub(super) fn join(errors: Vec<ErrorReport>) -> Result<(), ErrorReport> {
    let joined = errors
        .into_iter()
        .reduce(|first, next| first.followed_by(&next));
    joined.map_or(Ok(()), Err)
}

pub(crate) fn left_out_note(node: &str) -> String {
    format!(
        "note: `{node}` is left out, and keeps its old configuration; when it is back, run `{APPLY_COMMAND}` on a node that has the new file. \
         Until then a failover can give it a VIP, which it serves with the old configuration\n"
    )
}
