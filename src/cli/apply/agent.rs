//! The part of `apply` that runs as root on each node, and reads its requests from standard input.
//!
//! An agent that loses its connection decides alone: its node keeps the file that the daemon runs with.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::config_file::ConfigFile;
use super::interruption::catch_signals;
use super::messages::{Daemon, Description, FileState, Opening, REPLY_MARK, Request, Tried};
use crate::cli::admin_target::DEFAULT_SOCKET;
use crate::cli::output::print;
use crate::doctor;
use chinthe_config::identity::ThisHost;
use chinthe_config::{self as config, Config, ErrorReport, Failure};
use chinthe_node::trial::{self, Baseline, Forecast, Trial};
use chinthe_report::admin::{self, ClientError, ReloadResult, ReloadScope, ServerAddress};

/// A connection without a request for this time counts as lost.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The longest reload of a cluster.
const RELOAD_TIME: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(in crate::cli) fn run() -> Result<(), ErrorReport> {
    catch_signals();
    let (sender, lines) = mpsc::sync_channel(0);
    thread::spawn(move || {
        io::stdin()
            .lines()
            .map_while(Result::ok)
            .try_for_each(|line| sender.send(line))
    });
    let mut agent = match receive(&lines).and_then(Agent::open) {
        Ok(agent) => agent,
        Err(error) => {
            reply::<()>(&Err(error));
            return Ok(());
        }
    };
    reply(&agent.describe());
    while let Ok(request) = receive(&lines) {
        match request {
            Request::Try { name, running_text } => reply(&agent.try_file(&name, running_text)),
            Request::Install => reply(&agent.install()),
            Request::Reload { without, force } => {
                reply(&agent.reload(&ReloadScope::Cluster { without, force }));
            }
            Request::Finish { is_applied } => {
                let state = agent.finish(is_applied);
                // Release the lock first, because the next command can follow at once.
                drop(agent);
                reply(&state);
                return Ok(());
            }
        }
    }
    agent.finish_alone()
}

fn receive<T: DeserializeOwned>(lines: &mpsc::Receiver<String>) -> Result<T, ErrorReport> {
    let line = lines
        .recv_timeout(IDLE_TIMEOUT)
        .map_err(Failure::without_hint)?;
    serde_json::from_str(&line).map_err(|error| {
        Failure::new(
            format!("invalid request: {error}"),
            "install the same version of chinthe on all nodes",
        )
        .into()
    })
}

fn reply<T: Serialize>(result: &Result<T, ErrorReport>) {
    let json = serde_json::to_string(result).unwrap_or_default();
    // A lost connection also shows as the end of standard input.
    let _ = print(&format!("\n{REPLY_MARK}{json}\n"));
}

struct Agent {
    path: PathBuf,
    file: ConfigFile,
    text: String,
    config: Config,
    /// The text for the way back. It differs from the file's if the operator has edited that in place.
    previous_text: String,
    daemon: LocalDaemon,
    /// The daemon ran another configuration than the new one when this agent started.
    awaits_reload: bool,
    is_installed: bool,
}

/// The addresses at which this node's daemon may answer, before and after the change.
struct LocalDaemon(Vec<ServerAddress>);

impl LocalDaemon {
    fn find(&self) -> Option<(&ServerAddress, Baseline)> {
        self.0
            .iter()
            .find_map(|server| Some((server, admin::fetch_baseline(server).ok()?)))
    }

    fn runs(&self, config: &Config) -> bool {
        self.find()
            .is_some_and(|(_, baseline)| baseline.runs(config))
    }

    fn accepts_connections(&self) -> bool {
        self.0.iter().any(|server| matches!(server, ServerAddress::Socket(path) if UnixStream::connect(path).is_ok()))
    }
}

impl Agent {
    fn open(Opening { path, text }: Opening) -> Result<Self, ErrorReport> {
        let file = ConfigFile::open(&path)?;
        let config = parse(&text)?;
        let installed = parse(&file.text).ok();
        let mut servers: Vec<_> = installed
            .iter()
            .chain([&config])
            .flat_map(doctor::admin_servers)
            .collect();
        if installed.is_none() {
            servers.push(ServerAddress::Socket(DEFAULT_SOCKET.into()));
        }
        let daemon = LocalDaemon(servers);
        Ok(Self {
            path,
            previous_text: file.text.clone(),
            file,
            text,
            awaits_reload: !daemon.runs(&config),
            config,
            daemon,
            is_installed: false,
        })
    }

    fn describe(&self) -> Result<Description, ErrorReport> {
        let daemon = self.daemon.find().map(|(_, baseline)| Daemon {
            runs_its_file: parse(&self.file.text).is_ok_and(|installed| baseline.runs(&installed)),
            node: baseline.node,
            digest: baseline.digest,
            expected: baseline.expected,
        });
        if daemon.is_none() && self.daemon.accepts_connections() {
            return Err(no_daemon().into());
        }
        Ok(Description {
            text: self.file.text.clone(),
            daemon,
        })
    }

    fn try_file(&mut self, name: &str, running_text: Option<String>) -> Result<Tried, ErrorReport> {
        let (server, baseline) = self.daemon.find().unzip();
        let is_previous_known = running_text.is_some() || baseline.is_none();
        if let Some(text) = running_text {
            self.previous_text = text;
        }
        let mut previous = if is_previous_known {
            parse(&self.previous_text).ok()
        } else {
            None
        };
        let mut config = self.config.clone();
        // A node that was never heard is known only by its entry in `seeds`.
        let is_name = baseline.is_some() || config.cluster.nodes.contains_key(name);
        let identity = config::identify(&config, is_name.then_some(name), &ThisHost)?;
        trial::check_host(&mut config, &identity, baseline.as_ref())?;
        let mut tried = Tried {
            changes: None,
            findings: Vec::new(),
            forecast: Forecast::default(),
        };
        if let Some(previous) = &mut previous {
            if previous.cluster.secret_file != config.cluster.secret_file {
                config::read_secret(&config::secret_path(&config))?;
            }
            // A check whose old certificate is gone counts as changed.
            let _ = chinthe_health::read_client_certificates(previous, config::files::open);
            let difference = config::difference(previous, &config, &identity);
            tried.changes = Some(difference.into_list());
        }
        if let Some((server, baseline)) = server.zip(baseline) {
            let trial = Trial {
                config: &config,
                running: previous.as_ref(),
            };
            tried.forecast = doctor::as_daemon(&self.path, &config, || trial.forecast(&baseline))?;
            let (_, status) = admin::fetch_status(server)?;
            let additions = doctor::examine_additions(&self.path, config.clone(), &status)?;
            tried
                .forecast
                .add_blocked_services(&config, &additions.blocked);
            tried.findings = additions.findings.iter().map(ToString::to_string).collect();
        }
        Ok(tried)
    }

    fn install(&mut self) -> Result<(), ErrorReport> {
        // A repeated command must not overwrite the way back.
        if self.file.text == self.text && self.previous_text == self.text {
            return Ok(());
        }
        if self.previous_text == self.text {
            self.previous_text.clone_from(&self.file.text);
        }
        self.is_installed = true;
        Ok(self.file.install(&self.text, &self.previous_text)?)
    }

    fn reload(&self, scope: &ReloadScope) -> Result<ReloadResult, ErrorReport> {
        let (server, _) = self.daemon.find().ok_or_else(no_daemon)?;
        let token = match (server, &self.config.admin.token_file) {
            (ServerAddress::Tcp(..), Some(path)) => {
                Some(admin::read_token(path, config::files::open(path))?)
            }
            _ => None,
        };
        match admin::reload(server, token.as_deref(), scope) {
            Ok(reloaded) => Ok(Ok(reloaded)),
            Err(ClientError::Declined(refused)) => Ok(Err(refused)),
            Err(error) => Err(error.into()),
        }
    }

    fn finish(&mut self, is_applied: bool) -> Result<FileState, ErrorReport> {
        if !self.is_installed {
            return Ok(FileState::Unchanged);
        }
        if is_applied || self.awaits_reload && self.daemon.runs(&self.config) {
            self.file.commit()?;
            return Ok(FileState::Replaced);
        }
        self.file.restore()?;
        Ok(FileState::Unchanged)
    }

    /// Restores the old file at once. A reload may be under way for which the daemon has already
    /// read the new one. If it succeeds, the new file is installed again.
    fn finish_alone(mut self) -> Result<(), ErrorReport> {
        if self.finish(false)? == FileState::Replaced || !self.is_installed || !self.awaits_reload {
            return Ok(());
        }
        let restored = self.file.text.clone();
        drop(self.file);
        let deadline = Instant::now() + RELOAD_TIME;
        while !self.daemon.runs(&self.config) {
            if Instant::now() > deadline {
                return Ok(());
            }
            thread::park_timeout(POLL_INTERVAL);
        }
        // A later `apply` may have replaced the file, and must not find it locked.
        if std::fs::read_to_string(&self.path).is_ok_and(|text| text == restored) {
            let mut file = ConfigFile::open(&self.path)?;
            if self.daemon.runs(&self.config) {
                file.install(&self.text, &self.previous_text)?;
                file.commit()?;
            }
        }
        Ok(())
    }
}

/// Parses a configuration, and finds the interfaces of its VIPs on this host.
fn parse(text: &str) -> Result<Config, ErrorReport> {
    let (mut config, _) = config::parse(text, "the new file")?;
    let defaults = config::interfaces::find_defaults(&config);
    config::interfaces::set_defaults(&mut config, &defaults);
    Ok(config)
}

pub(super) fn no_daemon() -> Failure {
    Failure::new(
        "the daemon doesn't answer, or is an earlier version",
        "`chinthe doctor` on the node shows more",
    )
}
