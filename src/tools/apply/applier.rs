//! The part of `apply` that runs as root on each node, and reads its requests from standard input.
//!
//! An applier that loses its connection decides alone: its node keeps the file that the daemon runs with.
//! It writes no other text than the operator's and that of the node's own file.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{io, thread};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::config_file::{ConfigFile, read_text};
use super::interruption::catch_signals;
use super::messages::{Daemon, Description, FileState, Opening, REPLY_MARK, Request, Tried};
use crate::output::print;
use crate::tools::doctor;
use chinthe_config::files::{self, Handle};
use chinthe_config::identity::ThisHost;
use chinthe_config::{self as config, Config, ErrorReport, Failure};
use chinthe_daemon::reload::{run_trial, validate_config_on_host};
use chinthe_reload::{Baseline, Forecast, Trial};
use chinthe_report::admin::{
    self, AdminServer, ClientError, DEFAULT_SOCKET, ReloadResult, ReloadScope, ServerAddress,
    local_target,
};

/// A connection without a request for this time counts as lost.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The longest reload of a cluster.
const RELOAD_TIME: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) fn run() -> Result<(), ErrorReport> {
    catch_signals();
    let (sender, lines) = mpsc::sync_channel(0);
    thread::spawn(move || {
        io::stdin()
            .lines()
            .map_while(Result::ok)
            .try_for_each(|line| sender.send(line))
    });
    reply(&Ok(()));
    let opened = match receive(&lines) {
        Ok(Opening::Change { path, text }) => Applier::open(path, text),
        Ok(Opening::Read(path)) => {
            reply(&read(&path));
            return Ok(());
        }
        Err(error) => Err(error),
    };
    let mut applier = match opened {
        Ok(applier) => applier,
        Err(error) => {
            reply::<()>(&Err(error));
            return Ok(());
        }
    };
    reply(&applier.describe());
    while let Ok(request) = receive(&lines) {
        match request {
            Request::Try { name, running_text } => reply(&applier.try_file(&name, running_text)),
            Request::Refuse { error, needs_force } => {
                reply(&applier.report_refusal(&error, needs_force));
            }
            Request::Install => reply(&applier.install()),
            Request::Reload { without, force } => reply(&applier.reload(without, force)),
            Request::Verify => reply(&Ok(applier.runs_new_file())),
            Request::Finish { is_applied } => {
                let state = applier.finish(is_applied);
                // Release the lock first, because the next command can follow at once.
                drop(applier);
                reply(&state);
                return Ok(());
            }
        }
    }
    applier.finish_alone()
}

fn receive<T: DeserializeOwned>(lines: &mpsc::Receiver<String>) -> Result<T, ErrorReport> {
    let line = lines
        .recv_timeout(IDLE_TIMEOUT)
        .map_err(Failure::without_hint)?;
    // The parser's error could quote a password that `sudo` has not read.
    serde_json::from_str(&line).map_err(|_| {
        Failure::new(
            "invalid request",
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

fn read(path: &Path) -> Result<String, ErrorReport> {
    let text = files::open(path).and_then(|file| read_text(&file));
    Ok(text.map_err(Failure::without_hint)?)
}

struct Applier {
    path: PathBuf,
    file: ConfigFile,
    /// The configuration in `file`; `None` if it is invalid.
    installed: Option<Config>,
    text: String,
    /// The configuration in `text`; `None` if it is invalid.
    config: Option<Config>,
    daemon: LocalDaemon,
    /// The daemon ran another configuration than the new one when this applier started.
    awaits_reload: bool,
    is_installed: bool,
}

/// The addresses at which this node's daemon may answer.
struct LocalDaemon(Vec<AdminServer>);

impl LocalDaemon {
    /// The daemon of the node's file. That may have been edited in place, so the socket of the new
    /// file counts, too. TCP counts only without a socket: while the daemon is stopped, any user can
    /// listen at its port, and would get the token.
    fn before(installed: Option<&Config>, new: Option<&Config>) -> Self {
        let own = installed
            .or(new)
            .and_then(|config| local_target(&config.admin));
        let new_socket = new.and_then(|config| config.admin.socket.clone());
        let default_socket = installed.is_none().then(|| DEFAULT_SOCKET.into());
        let sockets = new_socket.into_iter().chain(default_socket);
        // Without the token, the trial would get no clients.
        let token_file = installed
            .or(new)
            .and_then(|one| one.admin.token_file.as_ref());
        let server = |address| {
            let file = token_file.filter(|_| matches!(address, ServerAddress::Tcp(..)));
            let token = file.and_then(|path| admin::read_token(path, files::open(path)).ok());
            AdminServer::new(address, Vec::new(), token)
        };
        Self(
            sockets
                .map(ServerAddress::Socket)
                .chain(own)
                .map(server)
                .collect(),
        )
    }

    fn find(&self) -> Option<(AdminServer, Baseline)> {
        self.0.iter().find_map(|server| {
            let baseline = admin::fetch_baseline(server).ok()?;
            Some((server.clone(), baseline))
        })
    }

    fn runs(&self, config: &Config) -> bool {
        self.find()
            .is_some_and(|(_, baseline)| baseline.is_running_config(config))
    }

    fn accepts_connections(&self) -> bool {
        let accepts = |path: &Path| {
            Handle::of(path)
                .and_then(|socket| UnixStream::connect(socket.path()))
                .is_ok()
        };
        self.0
            .iter()
            .any(|server| matches!(&server.address, ServerAddress::Socket(path) if accepts(path)))
    }
}

impl Applier {
    fn open(path: PathBuf, text: String) -> Result<Self, ErrorReport> {
        let file = ConfigFile::open(&path)?;
        let config = parse(&text).ok();
        let installed = parse(&file.text).ok();
        let daemon = LocalDaemon::before(installed.as_ref(), config.as_ref());
        Ok(Self {
            path,
            file,
            installed,
            text,
            awaits_reload: config.as_ref().is_none_or(|config| !daemon.runs(config)),
            config,
            daemon,
            is_installed: false,
        })
    }

    /// The configuration that names the node's secret and token.
    fn own_config(&self) -> Option<&Config> {
        self.installed.as_ref().or(self.config.as_ref())
    }

    fn describe(&self) -> Result<Description, ErrorReport> {
        let installed = self.installed.as_ref();
        let daemon = self.daemon.find().map(|(_, baseline)| Daemon {
            runs_its_file: installed.is_some_and(|installed| baseline.is_running_config(installed)),
            node: baseline.node,
            digest: baseline.digest,
            newer_file_on: baseline.newer_file_on,
            expected: baseline.expected,
        });
        if daemon.is_none() && self.daemon.accepts_connections() {
            return Err(no_daemon().into());
        }
        let secret_files = self.own_config().into_iter().flat_map(|config| {
            let path = doctor::secret_file(&self.path, config);
            [config::next_secret_path(&path), path]
        });
        let secrets = secret_files.filter_map(|path| config::read_secret(&path).ok());
        Ok(Description {
            text: self.file.text.clone(),
            age: self.file.age(),
            cluster: installed.map(|config| config.cluster.name.clone()),
            secrets: secrets.map(|secret| secret.fingerprint()).collect(),
            daemon,
        })
    }

    fn try_file(&self, name: &str, running_text: Option<String>) -> Result<Tried, ErrorReport> {
        let (server, baseline) = self.daemon.find().unzip();
        let mut previous = match baseline {
            Some(_) => running_text.and_then(|text| parse(&text).ok()),
            None => self.installed.clone(),
        };
        let mut config = parse(&self.text)?;
        // A node that was never heard is known only by its entry in `seeds`.
        let is_name = baseline.is_some() || config.cluster.nodes.contains_key(name);
        let identity = config::identify(&config, is_name.then_some(name), &ThisHost)?;
        validate_config_on_host(&mut config, &identity, baseline.as_ref())?;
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
            let _ = chinthe_health::read_tls_files(previous, config::files::open);
            let difference = config::difference(previous, &config, &identity);
            tried.changes = Some(difference.into_list());
        }
        if let Some((server, mut baseline)) = server.zip(baseline) {
            if matches!(server.address, ServerAddress::Tcp(..)) {
                // Only an operator gets the node's clients.
                baseline = admin::fetch_baseline(&self.server_with_token()?)?;
            }
            let trial = Trial {
                config: &config,
                running: previous.as_ref(),
            };
            tried.forecast =
                doctor::as_daemon(&self.path, &config, || run_trial(trial, &baseline))?;
            let additions =
                doctor::examine_additions(&self.path, config.clone(), &server, &baseline)?;
            tried
                .forecast
                .add_firewall_effects(&config, &baseline, &additions.effects);
            tried.findings = additions.findings.iter().map(ToString::to_string).collect();
        }
        Ok(tried)
    }

    fn report_refusal(&self, error: &str, needs_force: bool) -> Result<(), ErrorReport> {
        if self.file.text == self.text && self.awaits_reload {
            let server = self.server_with_token()?;
            admin::report_refusal(&server, error, needs_force)?;
        }
        Ok(())
    }

    fn install(&mut self) -> Result<(), ErrorReport> {
        // A repeated command must not overwrite the way back.
        if self.file.text == self.text {
            return Ok(());
        }
        self.is_installed = true;
        Ok(self.file.install(&self.text)?)
    }

    fn server_with_token(&self) -> Result<AdminServer, Failure> {
        let (mut server, _) = self.daemon.find().ok_or_else(no_daemon)?;
        let token_file = self
            .own_config()
            .and_then(|config| config.admin.token_file.as_ref());
        server.token = match (&server.address, token_file) {
            (ServerAddress::Tcp(..), Some(path)) => {
                Some(admin::read_token(path, files::open(path))?)
            }
            _ => None,
        };
        Ok(server)
    }

    fn reload(&self, without: Vec<String>, force: bool) -> Result<ReloadResult, ErrorReport> {
        let server = self.server_with_token()?;
        // `apply` has judged the trials. The daemon only asks the nodes that are left out.
        let scope = &ReloadScope::Cluster {
            without,
            force,
            is_tried: true,
        };
        match admin::reload(&server, scope) {
            Ok(reloaded) => Ok(Ok(reloaded)),
            Err(ClientError::Declined(refused)) => Ok(Err(refused)),
            Err(error) => Err(error.into()),
        }
    }

    /// Whether the daemon runs with the new configuration, perhaps at a new admin address.
    fn runs_new_file(&self) -> bool {
        self.config.as_ref().is_some_and(|config| {
            self.daemon.runs(config) || LocalDaemon::before(Some(config), None).runs(config)
        })
    }

    fn finish(&mut self, is_applied: bool) -> Result<FileState, ErrorReport> {
        if !self.is_installed {
            // An edit in place has overwritten the previous file. The stored one is older.
            if is_applied && self.awaits_reload && self.daemon.find().is_some() {
                self.file.remove_previous();
            }
            return Ok(FileState::Unchanged);
        }
        if is_applied || self.awaits_reload && self.runs_new_file() {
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
        let Some(config) = &self.config else {
            return Ok(());
        };
        let deadline = Instant::now() + RELOAD_TIME;
        while !self.daemon.runs(config) {
            if Instant::now() > deadline {
                return Ok(());
            }
            thread::park_timeout(POLL_INTERVAL);
        }
        // A later `apply` may have replaced the file, and must not find it locked.
        if read(&self.path).is_ok_and(|text| text == restored) {
            let mut file = ConfigFile::open(&self.path)?;
            if file.text == restored && self.daemon.runs(config) {
                file.install(&self.text)?;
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
