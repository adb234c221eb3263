//! One change of the cluster's file, from the trial to the reload.

use serde::de::DeserializeOwned;

use super::arguments::RolloutArguments;
use super::config_file::PREVIOUS;
use super::interruption::{check_interruption, is_interrupted};
use super::login::Login;
use super::messages::{Daemon, FileState, Opening, Request, Tried};
use super::nodes::{Node, Search, join};
use crate::output::{print, print_error, warning_text};
use chinthe_config::{self as config, Config, ErrorReport, Failure};
use chinthe_reload::judge_forecasts;
use chinthe_report::admin::{ReloadResult, Reloaded};

/// A valid file, and the nodes that are to get it.
pub(super) struct Change<'a> {
    options: &'a RolloutArguments,
    text: String,
    config: Config,
    /// The first one has a running daemon, which leads the reload.
    pub(super) nodes: Vec<Node>,
    /// The warnings that the operator has seen.
    warnings: Vec<Failure>,
    /// Whether the forecasts have refused the file.
    needs_force: bool,
}

impl<'a> Change<'a> {
    /// Checks the text of the file `name`, and prints its warnings.
    pub(super) fn new(
        text: String,
        name: &str,
        options: &'a RolloutArguments,
    ) -> Result<Self, ErrorReport> {
        let (config, lints) = config::parse(&text, name)?;
        print_error(&config::warnings(name, &lints));
        Ok(Self {
            options,
            text,
            config,
            nodes: Vec::new(),
            needs_force: false,
            warnings: lints.iter().map(config::Lint::with_line).collect(),
        })
    }

    /// Starts the appliers, which lock the nodes' files.
    pub(super) fn connect(&mut self, login: &mut Login) -> Result<(), ErrorReport> {
        let mut search = Search {
            config: &self.config,
            opening: Opening::Change {
                path: self.options.config.clone(),
                text: self.text.clone(),
            },
            without: &self.options.without,
            login,
        };
        search.connect(&mut self.nodes)
    }

    /// Ends the appliers before any file has changed.
    pub(super) fn cancel(mut self) {
        self.finish(false);
    }

    /// Ends the appliers after an error before the installation. A node whose file has the refused text
    /// already gets a problem in its status.
    pub(super) fn refuse(mut self, error: ErrorReport) -> ErrorReport {
        if !is_interrupted() {
            // The error matters more than a daemon that can't record it.
            let _ = self.request_all::<()>(&Request::Refuse {
                error: error.first_message().to_owned(),
                needs_force: self.needs_force,
            });
        }
        self.finish(false);
        error.with_hint(&self.unchanged_hint())
    }

    /// Runs the trial on all nodes, and prints the changes and the findings.
    pub(super) fn try_file(&mut self) -> Result<(), ErrorReport> {
        for node in &self.nodes {
            let name = node
                .description
                .daemon
                .as_ref()
                .map_or(node.name(), |daemon| &daemon.node)
                .to_owned();
            node.connection.send(&Request::Try {
                name,
                running_text: self.running_text(node),
            });
        }
        let results: Vec<Tried> = self.receive_all()?;
        let names = || self.nodes.iter().map(Node::name);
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
        let verdict = judge_forecasts(&forecasts, self.options.force);
        self.needs_force = verdict.is_err();
        let mut warnings = verdict?;
        warnings.extend(self.judge_new_name(&results)?);
        if results.iter().any(|tried| !tried.findings.is_empty()) {
            warnings.push(Failure::new(
                "the findings about the firewall don't stop this change",
                "clients can't use a new port until the firewall admits it on each node",
            ));
        }
        self.print_new_warnings(warnings)?;
        Ok(check_interruption()?)
    }

    /// The warning for a change of `cluster.name`, or the error if it can't be made in this way.
    fn judge_new_name(&self, results: &[Tried]) -> Result<Option<Failure>, Failure> {
        let new = &self.config.cluster.name;
        let mut names = self
            .nodes
            .iter()
            .filter_map(|node| node.description.cluster.as_ref());
        let Some(old) = names.find(|old| *old != new) else {
            return Ok(None);
        };
        let message =
            format!("the file is for the cluster `{new}`, but the nodes belong to `{old}`");
        // With further changes, this is more probably the file of another cluster.
        let mut changes = results.iter().filter_map(|tried| tried.changes.as_ref());
        if changes.any(|changes| changes.len() > 1) {
            return Err(Failure::new(
                message,
                "to rename the cluster, change only `cluster.name`",
            ));
        }
        if !self.options.without.is_empty() {
            let hint = "renaming the cluster needs all nodes, because one with the old name would take the VIPs, too";
            return Err(Failure::new(message, hint));
        }
        Ok(Some(Failure::new(
            format!(
                "while the cluster `{old}` is renamed to `{new}`, the nodes ignore each other for some seconds"
            ),
            "the VIPs can move meanwhile, and with a majority they can be without a holder",
        )))
    }

    /// The file that the daemon of `node` runs with. If the operator has edited it in place, another
    /// node has a copy. A machine that only a daemon has reported is no source for it.
    fn running_text(&self, node: &Node) -> Option<String> {
        let digest = &node.description.daemon.as_ref()?.digest;
        let mut descriptions = [node]
            .into_iter()
            .chain(self.nodes.iter().filter(|other| other.target.is_named))
            .map(|node| &node.description);
        let has_it = |daemon: &Daemon| daemon.runs_its_file && daemon.digest == *digest;
        let found =
            descriptions.find(|description| description.daemon.as_ref().is_some_and(has_it))?;
        Some(found.text.clone())
    }

    pub(super) fn install_and_reload(mut self) -> Result<(), ErrorReport> {
        let installed = self.request_all::<()>(&Request::Install);
        let reloaded = match installed.and_then(|_| Ok(check_interruption()?)) {
            // Without a result the connections are closed, and each applier follows its daemon.
            Ok(()) => self.reload()?,
            Err(error) => Err(error),
        };
        let states = self.finish(reloaded.is_ok());
        // After an edit in place, a node's previous file is not the previous configuration.
        let has_way_back = |(node, state): &(&Node, &Result<FileState, ErrorReport>)| {
            let daemon = node.description.daemon.as_ref();
            **state == Ok(FileState::Replaced) && daemon.is_some_and(|daemon| daemon.runs_its_file)
        };
        let way_back = self
            .nodes
            .iter()
            .zip(&states)
            .find(has_way_back)
            .map(|(node, _)| node.name().to_owned());
        let previous = format!("{}{PREVIOUS}", self.options.config.display());
        let mut errors = Vec::new();
        for (node, state) in self.nodes.iter().zip(states) {
            let name = node.name();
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
        if let Some(name) = way_back {
            let mut command = format!("chinthe apply {previous}");
            // The way back fails, too, as long as these nodes are off.
            if !self.options.without.is_empty() {
                command = format!("{command} --without {}", self.options.without.join(","));
            }
            print(&format!("to go back, run on {name}: {command}\n"))?;
        }
        Ok(())
    }

    /// Reloads the cluster. Fails if the result is unknown.
    fn reload(&mut self) -> Result<ReloadResult, ErrorReport> {
        let mut without = self.options.without.clone();
        without.extend(self.stopped_nodes().map(str::to_owned));
        let hint = format!(
            "{} may have reloaded; each keeps the file that its daemon uses. Repeat the command to be sure",
            self.names()
        );
        let (first, force) = (&mut self.nodes[0], self.options.force);
        let result: ReloadResult = first
            .request(&Request::Reload { without, force })
            .map_err(|error| error.of_node(first.name()).with_hint(&hint))?;
        let digest = config::hex(&config::digest(&self.config));
        if result.is_err() && self.have_all_reloaded(&digest) {
            return Ok(Ok(Reloaded {
                config: digest,
                ..Reloaded::default()
            }));
        }
        if result
            .as_ref()
            .is_ok_and(|reloaded| !digest.starts_with(&reloaded.config))
        {
            let message = format!("the daemons don't read `{}`", self.options.config.display());
            return Ok(Err(Failure::new(
                message,
                "name their file with `--config`",
            )
            .into()));
        }
        Ok(result)
    }

    /// Whether all running nodes have changed to the configuration with this digest. The first daemon
    /// can miss their answers, for example if they have another `cluster.name` by then.
    fn have_all_reloaded(&mut self, digest: &str) -> bool {
        let mut daemons = self
            .nodes
            .iter()
            .filter_map(|node| node.description.daemon.as_ref());
        if daemons.all(|daemon| digest.starts_with(&daemon.digest)) {
            return false;
        }
        let mut running = self
            .nodes
            .iter_mut()
            .filter(|node| node.description.daemon.is_some());
        running.all(|node| node.request(&Request::Verify) == Ok(true))
    }

    /// Ends the appliers. Returns the state of each node's file.
    fn finish(&mut self, is_applied: bool) -> Vec<Result<FileState, ErrorReport>> {
        for node in &self.nodes {
            node.connection.send(&Request::Finish { is_applied });
        }
        self.nodes
            .iter_mut()
            .map(|node| node.connection.receive())
            .collect()
    }

    fn request_all<T: DeserializeOwned>(
        &mut self,
        request: &Request,
    ) -> Result<Vec<T>, ErrorReport> {
        for node in &self.nodes {
            node.connection.send(request);
        }
        self.receive_all()
    }

    /// Waits for the reply of each node, also after an error.
    fn receive_all<T: DeserializeOwned>(&mut self) -> Result<Vec<T>, ErrorReport> {
        let mut replies = Vec::new();
        let mut errors = Vec::new();
        for node in &mut self.nodes {
            match node.connection.receive() {
                Ok(reply) => replies.push(reply),
                Err(error) => errors.push(error.of_node(node.name())),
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
            node.description.text == self.text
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
            .map(Node::name)
            .collect();
        if edited.is_empty() {
            return "nothing has changed: each node keeps its old file".to_owned();
        }
        format!(
            "nothing has changed, but the file was edited in place on {}, and a restart there would use it",
            edited.join(", ")
        )
    }

    fn stopped_nodes(&self) -> impl Iterator<Item = &str> {
        let stopped = self
            .nodes
            .iter()
            .filter(|node| node.description.daemon.is_none());
        stopped.map(Node::name)
    }

    pub(super) fn names(&self) -> String {
        let names: Vec<_> = self.nodes.iter().map(Node::name).collect();
        names.join(", ")
    }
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
