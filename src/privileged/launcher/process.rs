//! The launcher's own process: it starts the daemon, replaces one that was killed, and carries out
//! the daemon's requests.

use std::env;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::AddressFamily;
use rustix::net::sockopt::{socket_domain, socket_protocol};
use rustix::process::{Signal, WaitStatus};
use socket2::{Domain, Socket, Type};
use tokio::io::unix::AsyncFd;
use tokio::signal::unix::{Signal as SignalStream, SignalKind, signal};
use tokio::time::{Instant, timeout};

use super::accepted::{AcceptedFile, state_directory};
use super::channel::{Channel, Received, register_with_tokio};
use super::children::{Child, HelperProcesses};
use super::decoy::tproxy_decoy_address;
use super::files::{ConfigFileStore, FilesDigest, from_memory_file, to_memory_file};
use super::privileges::helper_user_and_group_ids;
use super::program::{
    CHILDREN, DECOYS, FILES, Program, installed_binary_path, set_signals_blocked,
};
use super::scope::Scope;
use super::start::{self, short_digest};
use super::{Reply, Request, Role, Signals, ignore_signals, log};
use crate::netlink::IpVersion;
use chinthe_wire::vrrp;

/// A daemon that dies within this time after its start is restarted only after `RESTART_PAUSE`.
const SHORT_LIFE: Duration = Duration::from_secs(10);
/// The pause before a restart of a daemon that has died within `SHORT_LIFE`.
const RESTART_PAUSE: Duration = Duration::from_secs(1);
/// The time that a daemon gets after a second signal to reset the clients that wait for data. Its
/// death would send them an end of stream, which looks like a complete reply.
const RESET_TIME: Duration = Duration::from_millis(200);
/// The maximum number of guard processes at the same time, and likewise of forwarder processes. All
/// but the newest one are about to end.
const MAX_HELPERS: usize = 8;

/// Runs the launcher until the daemon exits by itself or is stopped, and returns the daemon's exit
/// status. The daemon gets the arguments of this process, which is `chinthe run …`. `config` and
/// `node` are the configuration file and the node's name in them.
pub fn main(config: PathBuf, node: Option<&str>) -> ExitCode {
    // Ignore two signals that would kill the node; all child processes inherit this. Log rotation
    // tools send `SIGUSR1`, and a log that exceeds `ulimit -f` causes `SIGXFSZ`.
    ignore_signals(&[libc::SIGUSR1, libc::SIGXFSZ]);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let run = |runtime: tokio::runtime::Runtime| {
        runtime.block_on(async { LauncherProcess::new(config, node)?.run().await })
    };
    runtime.and_then(run).unwrap_or_else(|error| {
        log::error(format!(
            "can't start the daemon: {error}\nhint: see `ulimit -n` and `ulimit -u`"
        ));
        ExitCode::from(2)
    })
}

struct LauncherProcess {
    config: PathBuf,
    files: ConfigFileStore,
    accepted: AcceptedFile,
    attempt: Attempt,
    signals: Signals,
    child_ended: SignalStream,
    helpers: HelperProcesses,
    /// The user and the group of guard and forwarder.
    helper_ids: Option<(u32, u32)>,
    /// The channel on which the latest forwarder process gets its new scope (the addresses that the
    /// configuration allows) after each reload. A guard process needs none, because a reload that
    /// changes its scope replaces it.
    forwarder: Option<Channel>,
    /// The decoys: dummy TCP listeners, one for each IP version. The `tproxy` rules that pass
    /// packets on to other nodes need them to recognize packets that belong to no local connection.
    decoys: Vec<OwnedFd>,
    /// The binary of the running daemon, from which further processes are started.
    program: Program,
    installed: PathBuf,
    /// A daemon that is starting in order to replace the running one, and its binary if that is
    /// another one.
    new_daemon: Option<(Daemon, Option<Program>)>,
    /// The launcher has received `SIGTERM` or `SIGINT`, so it starts no further daemon.
    is_stopping: bool,
    /// A daemon has crashed, and no other one has completed its start since then.
    is_recovering: bool,
}

/// What the first daemon starts with. All are `Ordinary` once a daemon runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    Ordinary,
    /// A reload has found that the file doesn't suit the host. If the start fails, the copy follows.
    Doubtful,
    AfterFailure,
    /// The file needs `--force`, but there is no copy. It doesn't become the accepted one by the start.
    Refused,
}

/// A running daemon process, and the launcher's connection to it.
struct Daemon {
    process: Child,
    channel: AsyncFd<Channel>,
}

impl Daemon {
    /// Starts a daemon process. In an upgrade, `old_daemon` is its connection to the daemon that it
    /// replaces.
    fn start(program: &Program, old_daemon: Option<OwnedFd>) -> io::Result<Self> {
        let (channel, socket) = Channel::pair()?;
        if let Some(old_daemon) = old_daemon {
            channel.send(&Reply(Ok(())), Some(old_daemon.as_fd()))?;
        }
        let channel = register_with_tokio(channel)?;
        Ok(Self {
            process: Child::start(
                program
                    .command("daemon", socket)
                    .args(env::args_os().skip(2)),
            )?,
            channel,
        })
    }

    /// Waits for the daemon's next request; each one has a packet of its own. Never returns if the
    /// daemon has closed the connection or has sent something invalid.
    async fn next_request(&mut self) -> io::Result<(Request, Option<OwnedFd>)> {
        loop {
            match self.channel.get_mut().receive() {
                Ok(Received::Messages(mut requests, attached)) => {
                    if let Some(request) = requests.pop() {
                        return Ok((request, attached));
                    }
                }
                Ok(Received::Nothing) => self.channel.readable().await?.clear_ready(),
                Ok(Received::Closed) | Err(_) => return std::future::pending().await,
            }
        }
    }
}

impl LauncherProcess {
    fn new(config: PathBuf, node: Option<&str>) -> io::Result<Self> {
        let signals = Signals::new()?;
        set_signals_blocked(false);
        Ok(Self {
            accepted: AcceptedFile::open(state_directory(), &config, node),
            attempt: Attempt::Ordinary,
            config,
            files: ConfigFileStore::default(),
            signals,
            child_ended: signal(SignalKind::child())?,
            helpers: HelperProcesses::default(),
            helper_ids: helper_user_and_group_ids(),
            forwarder: None,
            decoys: open_tproxy_decoy_listeners(),
            program: Program::Running,
            installed: installed_binary_path()?,
            new_daemon: None,
            is_stopping: false,
            is_recovering: false,
        })
    }

    async fn run(mut self) -> io::Result<ExitCode> {
        let mut inherited = self.inherit_children()?;
        loop {
            let started_at = Instant::now();
            let mut daemon = inherited
                .take()
                .map_or_else(|| Daemon::start(&self.program, None), Ok)?;
            let status = self.supervise(&mut daemon).await?;
            drop(daemon);
            let was_short = started_at.elapsed() < SHORT_LIFE;
            self.new_daemon = None;
            self.helpers.clean_up_after_daemon_exit().await;
            let has_failed = status.exit_status().is_some_and(|code| code != 0);
            if has_failed && self.attempt == Attempt::Doubtful && !self.is_stopping {
                self.attempt = Attempt::AfterFailure;
                continue;
            }
            // If the daemon has exited by itself, exit with its status. The exception is a failed
            // start after a crash: the node has run with these files, and what is missing on the
            // host, such as an address or a port, may come back. So keep retrying.
            if let Some(code) = status
                .exit_status()
                .filter(|code| *code == 0 || !self.is_recovering)
            {
                return Ok(ExitCode::from(code as u8));
            }
            if self.is_stopping {
                return Ok(ExitCode::SUCCESS);
            }
            if let Some(signal) = status.terminating_signal() {
                log::error(format!(
                    "the daemon was killed by signal {signal}; another one starts"
                ));
            }
            self.is_recovering = self.files.last_applied_files().is_some();
            if was_short && self.receives_sigterm_within(RESTART_PAUSE).await {
                return Ok(ExitCode::SUCCESS);
            }
        }
    }

    /// Forwards signals to the daemon and carries out its requests until the daemon has ended.
    /// Returns its exit status.
    async fn supervise(&mut self, daemon: &mut Daemon) -> io::Result<WaitStatus> {
        loop {
            self.helpers.reap_ended();
            if let Some(status) = daemon.process.try_reap()? {
                // Read the dead daemon's last requests: it may have applied other files just before
                // it died, and the next daemon has to start with those.
                while let Ok(Received::Messages(requests, _)) = daemon.channel.get_mut().receive() {
                    match &requests[..] {
                        [Request::KeepFiles(digest)] => self.keep_config_files_for_restart(*digest),
                        [Request::StoreRefusal(refusal)] => self.accepted.refuse(refusal.clone()),
                        _ => {}
                    }
                }
                return Ok(status);
            }
            let of_new_daemon = async { self.new_daemon.as_mut()?.0.next_request().await.ok() };
            tokio::select! {
                biased;
                Some((request, attached)) = of_new_daemon => self.handle_request_of_new_daemon(request, attached, daemon),
                _ = self.child_ended.recv() => {}
                signal = self.signals.next() => self.forward_signal_to_daemon(signal, daemon.process),
                request = daemon.next_request() => match request? {
                    (Request::Upgrade, _) => self.exec_upgraded_binary(daemon).await,
                    (request, attached) => self.handle_daemon_request(request, attached, daemon.channel.get_ref()),
                },
            }
        }
    }

    fn forward_signal_to_daemon(&mut self, signal: Signal, daemon: Child) {
        if signal == Signal::TERM && std::mem::replace(&mut self.is_stopping, true) {
            log::warn("second signal: stopping without a handover");
            daemon.signal(signal);
            #[expect(
                clippy::disallowed_methods,
                reason = "the daemon may hang, and then tells nothing"
            )]
            std::thread::sleep(RESET_TIME);
            daemon.signal(Signal::KILL);
        } else {
            daemon.signal(signal);
        }
    }

    /// Starts a guard or a forwarder. Refuses the daemon roles: such a process would read its
    /// configuration, including `user`, from `socket`, which the requesting daemon controls.
    fn start_helper(&mut self, role: Role, socket: Option<OwnedFd>) -> io::Result<()> {
        if !matches!(role, Role::Guard | Role::Forwarder) || self.helpers.count(role) >= MAX_HELPERS
        {
            return Err(permission_denied_error());
        }
        let (channel, input) = Channel::pair()?;
        channel.send(&self.helper_ids, Some(require_unix_socket(socket)?.as_fd()))?;
        self.send_allowed_scope_to_helper(&channel)?;
        self.helpers.add(
            role,
            Child::start(&mut self.program.command(role.subcommand_name(), input))?,
        );
        if role == Role::Forwarder {
            self.forwarder = Some(channel);
        }
        Ok(())
    }

    /// Starts a firewall trial. Its only input are the launcher's own copies of the running files and
    /// of the new ones, so the daemon can't make it read anything else.
    fn start_firewall_trial(
        &mut self,
        new: FilesDigest,
        output: Option<OwnedFd>,
    ) -> io::Result<()> {
        let output = require_unix_socket(output)?;
        let files = self.files.last_applied_files().zip(self.files.find(new));
        let role = Role::FirewallTrial;
        let Some(files) = files.filter(|_| self.helpers.count(role) < MAX_HELPERS) else {
            return Err(permission_denied_error());
        };
        let input = to_memory_file(&files)?;
        let mut command = self.program.command(role.subcommand_name(), input.into());
        command.args(env::args_os().skip(2)).stdout(output);
        self.helpers.add(role, Child::start(&mut command)?);
        Ok(())
    }

    fn send_allowed_scope_to_helper(&self, helper: &Channel) -> io::Result<()> {
        helper.send(
            &Reply(Ok(())),
            Some(to_memory_file(&Scope::from_configs(self.files.usable_configs()))?.as_fd()),
        )
    }

    fn read_config_into_memory_file(&mut self) -> io::Result<File> {
        let files = to_memory_file(self.files.read_new_candidate(&self.config).0);
        if let Some(forwarder) = &self.forwarder {
            // Send the forwarder its new scope before the daemon gets the files and can order
            // anything new. The send fails only if the forwarder has ended.
            let _ = self.send_allowed_scope_to_helper(forwarder);
        }
        files
    }

    fn choose_start_files(&mut self) -> io::Result<File> {
        if self.files.last_applied_files().is_some() {
            return Err(permission_denied_error());
        }
        let has_failed = self.attempt == Attempt::AfterFailure;
        let start = start::choose(&self.config, &mut self.files, &self.accepted, has_failed);
        self.attempt = match start.refusal.as_ref().filter(|_| !start.is_copy) {
            Some(refusal) if refusal.needs_force => Attempt::Refused,
            Some(_) if !has_failed && self.accepted.text().is_some() => Attempt::Doubtful,
            _ => Attempt::Ordinary,
        };
        to_memory_file(&start)
    }

    fn start_new_daemon(&mut self, upgrade: bool, old_daemon: Option<OwnedFd>) -> io::Result<()> {
        let old_daemon = Some(require_unix_socket(old_daemon)?);
        self.helpers.kill_all_with_role(Role::NewDaemon);
        let program = upgrade
            .then(|| File::open(&self.installed))
            .transpose()?
            .map(Program::Opened);
        let daemon = Daemon::start(program.as_ref().unwrap_or(&self.program), old_daemon)?;
        self.helpers.add(Role::NewDaemon, daemon.process);
        self.new_daemon = Some((daemon, program));
        // Read the files, so that the launcher allows what they name. The new daemon reads them
        // itself, because it may be a version with other options.
        self.files.read_new_candidate(&self.config);
        Ok(())
    }

    fn handle_request_of_new_daemon(
        &mut self,
        request: Request,
        attached: Option<OwnedFd>,
        daemon: &mut Daemon,
    ) {
        let Some((new, program)) = self.new_daemon.take() else {
            return;
        };
        if !matches!(request, Request::TakeOver) {
            self.handle_daemon_request(request, attached, new.channel.get_ref());
            self.new_daemon = Some((new, program));
        } else if self.helpers.remove(new.process) {
            self.helpers
                .add(Role::OldDaemon, std::mem::replace(daemon, new).process);
            if let Some(program) = program {
                self.program = program;
            }
            if self.is_stopping {
                // The operator's stop has reached the old daemon after it had handed over, so stop
                // the new one too.
                daemon.process.signal(Signal::TERM);
            }
        }
    }

    /// Executes the daemon's binary in the launcher's process. Process id, privileges and child
    /// processes stay.
    async fn exec_upgraded_binary(&mut self, daemon: &Daemon) {
        self.accepted.flush();
        set_signals_blocked(true);
        // Pass on the signals that tokio has already caught, because they would be lost in the
        // `exec`.
        while let Ok(signal) = timeout(Duration::from_millis(1), self.signals.next()).await {
            self.forward_signal_to_daemon(signal, daemon.process);
        }
        let execute = || -> io::Result<()> {
            let children = serde_json::to_string(&(daemon.process, &self.helpers))?;
            let mut command = self
                .program
                .command("run", daemon.channel.as_fd().try_clone_to_owned()?);
            let files = to_memory_file(&self.files)?;
            fcntl_setfd(&files, FdFlags::empty())?;
            command.env(FILES, files.as_raw_fd().to_string());
            // Duplicate the decoy listeners without `CLOEXEC`, so that they stay open across the
            // `exec`.
            let decoys = self
                .decoys
                .iter()
                .map(rustix::io::dup)
                .collect::<Result<Vec<_>, _>>()?;
            command.env(
                DECOYS,
                decoys
                    .iter()
                    .map(|decoy| format!("{} ", decoy.as_raw_fd()))
                    .collect::<String>(),
            );
            Err(command
                .arg0(&self.installed)
                .args(env::args_os().skip(2))
                .env(CHILDREN, children)
                .exec())
        };
        if matches!(self.program, Program::Opened(_))
            && !self.is_stopping
            && let Err(error) = execute()
        {
            log::warn(format!("the launcher stays the old program: {error}"));
        }
        set_signals_blocked(false);
    }

    /// After the `exec` of an [upgrade](Self::exec_upgraded_binary), takes over the child processes
    /// and the stored configuration files. Returns the running daemon; `None` at an ordinary start.
    fn inherit_children(&mut self) -> io::Result<Option<Daemon>> {
        let Ok(children) = env::var(CHILDREN) else {
            return Ok(None);
        };
        let process;
        (process, self.helpers) = serde_json::from_str(&children)?;
        // If the stored files can't be inherited, start with none. The launcher then reads them
        // again when the daemon sends `KeepFiles`.
        let files = take_inherited_descriptors(FILES)
            .pop()
            .and_then(|file| from_memory_file(file.into()).ok());
        self.files = files.unwrap_or_default();
        let channel = Channel::new(io::stdin().as_fd().try_clone_to_owned()?);
        Ok(Some(Daemon {
            process,
            channel: register_with_tokio(channel)?,
        }))
    }

    fn handle_daemon_request(
        &mut self,
        request: Request,
        attached: Option<OwnedFd>,
        channel: &Channel,
    ) {
        let result = match request {
            Request::Start(role) => {
                // No reply is needed: after a failure the attached socket is closed, which the
                // daemon notices.
                if let Err(error) = self.start_helper(role, attached) {
                    log::error(format!("can't start a {}: {error}", role.subcommand_name()));
                }
                return;
            }
            Request::StartNewDaemon { upgrade } => {
                if let Err(error) = self.start_new_daemon(upgrade, attached) {
                    log::error(format!(
                        "can't start `{}`: {error}",
                        self.installed.display()
                    ));
                }
                return;
            }
            Request::TryFirewall(files) => {
                if let Err(error) = self.start_firewall_trial(files, attached) {
                    log::error(format!("can't start a firewall trial: {error}"));
                }
                return;
            }
            Request::Kill(role) => return self.helpers.kill_all_with_role(role),
            Request::KeepFiles(digest) => return self.keep_config_files_for_restart(digest),
            Request::StoreRefusal(refusal) => return self.accepted.refuse(refusal),
            Request::TakeOver | Request::Upgrade => return,
            Request::StartFiles => self.choose_start_files().map(Some),
            Request::CheckProgram if self.program.is_same_file_as(&self.installed) => Ok(None),
            Request::CheckProgram => Err(io::ErrorKind::NotFound.into()),
            Request::Bind(address) => self
                .bind_socket_if_configured(attached, address)
                .map(|()| None),
            Request::OpenVrrp(vip) => self
                .open_vrrp_socket(&vip)
                .map(|socket| Some(socket.into())),
            Request::ReadFiles => self.read_config_into_memory_file().map(Some),
            Request::WorkingFiles => self
                .files
                .last_applied_files()
                .map(to_memory_file)
                .transpose(),
        };
        let (reply, file) = match result {
            Ok(file) => (Reply(Ok(())), file),
            Err(error) => (Reply(Err(error.raw_os_error().unwrap_or(libc::EIO))), None),
        };
        // If the daemon doesn't read its replies and the socket is full, this reply is dropped.
        let _ = channel.send(&reply, file.as_ref().map(AsFd::as_fd));
    }

    fn bind_socket_if_configured(
        &self,
        socket: Option<OwnedFd>,
        address: SocketAddr,
    ) -> io::Result<()> {
        let socket = socket.ok_or_else(permission_denied_error)?;
        let protocol = socket_protocol(&socket)?.map(|protocol| protocol.as_raw().get());
        let services = self
            .files
            .usable_configs()
            .flat_map(|config| &config.services);
        let mut services =
            services.filter(|service| protocol == Some(service.transport.number().into()));
        if !services.any(|service| service.listeners.contains(&address)) {
            return Err(permission_denied_error());
        }
        rustix::net::bind(&socket, &address)?;
        // Set `IP_TRANSPARENT` only after the bind, because with it the daemon could bind the
        // socket to any address. It fails without `CAP_NET_ADMIN`, but such a node has no VIP and
        // doesn't need it.
        let _ = super::set_ip_transparent(socket.as_fd());
        Ok(())
    }

    /// Opens a raw socket for VRRP. The daemon gets one only if the configuration has `vrrp` for
    /// the VIP `name`.
    fn open_vrrp_socket(&self, name: &str) -> io::Result<OwnedFd> {
        let vips = self.files.usable_configs().flat_map(|config| &config.vips);
        let vrrp = vips
            .filter(|vip| vip.name == name)
            .find_map(|vip| vip.vrrp.as_ref())
            .ok_or_else(permission_denied_error)?;
        let domain = if vrrp.is_ipv6() {
            Domain::IPV6
        } else {
            Domain::IPV4
        };
        Ok(Socket::new(
            domain,
            Type::RAW.nonblocking(),
            Some(i32::from(vrrp::PROTOCOL).into()),
        )?
        .into())
    }

    fn keep_config_files_for_restart(&mut self, digest: FilesDigest) {
        self.is_recovering = false;
        let attempt = std::mem::replace(&mut self.attempt, Attempt::Ordinary);
        if !self.files.mark_as_applied(digest, &self.config) {
            log::warn(
                "the files have changed while the daemon read them; after a crash it would start with other ones",
            );
        } else if attempt != Attempt::Refused
            && let Some((text, config)) = self.files.last_applied_config()
        {
            self.accepted.accept(text, short_digest(config));
        }
    }

    async fn receives_sigterm_within(&mut self, pause: Duration) -> bool {
        timeout(pause, async {
            while self.signals.next().await != Signal::TERM {}
        })
        .await
        .is_ok()
    }
}

/// Takes over the file descriptors whose numbers this process has put into an environment variable
/// before the `exec` of its upgrade. Each variable must be read only once.
#[allow(unsafe_code)]
fn take_inherited_descriptors(variable: &str) -> Vec<OwnedFd> {
    let numbers = env::var(variable).unwrap_or_default();
    let numbers = numbers
        .split(' ')
        .filter_map(|number| number.parse::<RawFd>().ok());
    let open =
        numbers.filter(|number| std::fs::read_link(format!("/proc/self/fd/{number}")).is_ok());
    // SAFETY: the descriptor is open, as its entry in `/proc/self/fd` has shown. The launcher has
    // left it open across its `exec` for this function alone.
    open.map(|number| unsafe { OwnedFd::from_raw_fd(number) })
        .collect()
}

/// Opens the dummy TCP listeners at [`tproxy_decoy_address`], which the `tproxy` rules need to
/// recognize packets without a local connection. After an upgrade of the launcher, reuses those
/// that it had before.
fn open_tproxy_decoy_listeners() -> Vec<OwnedFd> {
    let mut inherited = take_inherited_descriptors(DECOYS);
    inherited.retain(|decoy| fcntl_setfd(decoy, FdFlags::CLOEXEC).is_ok());
    if !inherited.is_empty() {
        return inherited;
    }
    let open = |address: SocketAddr| {
        // Skip the decoy if the kernel lacks IPv6, or if the launcher lacks `CAP_NET_ADMIN`. A node
        // without that capability has no VIP.
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None).ok()?;
        super::set_ip_transparent(socket.as_fd()).ok()?;
        // Use `SO_REUSEPORT`, because other instances in this network namespace bind the same
        // address.
        let result = socket
            .set_reuse_port(true)
            .and_then(|()| socket.bind(&address.into()));
        if let Err(error) = result.and_then(|()| socket.listen(0)) {
            log::warn(format!(
                "a move ends the connections of other programs: can't listen at {address}: {error}"
            ));
        }
        Some(socket.into())
    };
    IpVersion::ALL
        .map(tproxy_decoy_address)
        .into_iter()
        .filter_map(open)
        .collect()
}

/// Accepts only a Unix socket from the daemon. A privileged process will write to it, and if it
/// were a netlink socket, the kernel would execute those bytes with that process's capabilities.
fn require_unix_socket(socket: Option<OwnedFd>) -> io::Result<OwnedFd> {
    socket
        .filter(|socket| socket_domain(socket) == Ok(AddressFamily::UNIX))
        .ok_or_else(permission_denied_error)
}

fn permission_denied_error() -> io::Error {
    io::Error::from_raw_os_error(libc::EACCES)
}
