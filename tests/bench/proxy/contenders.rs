//! The contenders: chinthe and other proxies in good configurations, and haproxy's defaults.

use std::fs::{self, File, Permissions};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use chinthe_lab::Machine;
use rustix::process::{Pid, Signal, kill_process};

use crate::current_haproxy::is_installed;
use crate::load::{ANSWER, Job, REQUEST};
use crate::process::Family;

/// A contender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contender {
    /// No proxy: the limit of the load generator.
    Direct,
    /// With its defaults, it copies all data through buffers of 16 kB.
    Haproxy,
    /// `option splice-auto` with pipes as large as chinthe's: the reference for the ratios of TCP.
    HaproxyTuned,
    /// `stream`, with `reuseport`: the reference for the ratios of UDP.
    Nginx,
    /// `tokio::io::copy_bidirectional` with a task per connection.
    Tokio,
    Chinthe,
    /// `congestion_control = "cubic"`, if the kernel's default is another one.
    ChintheCubic,
    /// This option of the service, for `--costs`. The number is unique among the running nodes.
    ChintheWith(u8, &'static str),
}

impl Contender {
    pub(crate) const ALL: [Self; 7] = [
        Self::Direct,
        Self::Haproxy,
        Self::HaproxyTuned,
        Self::Nginx,
        Self::Tokio,
        Self::Chinthe,
        Self::ChintheCubic,
    ];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Haproxy => "haproxy",
            Self::HaproxyTuned => "haproxy-tuned",
            Self::Nginx => "nginx",
            Self::Tokio => "tokio",
            Self::Chinthe => "chinthe",
            Self::ChintheCubic => "chinthe-cubic",
            Self::ChintheWith(_, option) => option,
        }
    }

    /// Whether this variant differs in this mode.
    pub(crate) fn is_for(self, job: Job) -> bool {
        match self {
            Self::ChintheCubic => matches!(job, Job::Down | Job::Up),
            Self::Haproxy => matches!(job, Job::Down | Job::Up | Job::Requests),
            Self::ChintheWith(..) => job == Job::Connections,
            Self::Direct => job != Job::Idle,
            Self::HaproxyTuned | Self::Nginx | Self::Tokio | Self::Chinthe => true,
        }
    }

    fn program(self) -> &'static str {
        match self {
            Self::Haproxy | Self::HaproxyTuned => "haproxy",
            Self::Nginx => "nginx",
            Self::Direct
            | Self::Tokio
            | Self::Chinthe
            | Self::ChintheCubic
            | Self::ChintheWith(..) => "",
        }
    }

    /// Whether its program is installed.
    pub(crate) fn is_here(self) -> bool {
        self.program().is_empty() || is_installed(self.program())
    }
}

/// Starts haproxy or nginx with one thread, at port 80 of a lab's machine.
pub(crate) fn start_on(
    machine: &Machine,
    contender: Contender,
    is_udp: bool,
    backend: SocketAddr,
) -> Result<Running> {
    let address = SocketAddr::from((machine.address(), 80));
    let directory = machine.run_directory();
    let plain = if contender.program() == "haproxy" {
        haproxy(contender, &[], 1, address, &[backend], directory)?
    } else if is_udp {
        let additions = ["multi_accept on;", "udp", "proxy_responses 1;"];
        nginx(additions, 1, address, &[backend], directory)?
    } else {
        nginx(
            ["", "", "tcp_nodelay on;"],
            1,
            address,
            &[backend],
            directory,
        )?
    };
    let mut command = machine.command(plain.get_program());
    command.args(plain.get_args());
    Running::spawn(contender, address, command, directory)
}

/// Reports a missing program, which is an error if all programs are required.
pub(crate) fn missing(program: &str) -> Result<()> {
    if std::env::var_os("CHINTHE_REQUIRE_PEERS").is_some_and(|value| value == "1") {
        bail!("{program} isn't installed");
    }
    eprintln!("{program} isn't installed: left out");
    Ok(())
}

/// A running contender, which ends on drop.
pub(crate) struct Running {
    pub(crate) contender: Contender,
    /// The address for clients.
    pub(crate) address: SocketAddr,
    child: Option<Child>,
}

impl Running {
    /// Starts a contender with so many threads and its files in `directory`.
    pub(crate) fn start(
        contender: Contender,
        threads: usize,
        backends: &[SocketAddr],
        directory: &Path,
    ) -> Result<Self> {
        let address = free_address()?;
        let directory = directory.join(contender.name());
        fs::create_dir_all(&directory)?;
        let command = match contender {
            Contender::Direct => {
                let address = *backends.first().context("no backend")?;
                return Ok(Self {
                    contender,
                    address,
                    child: None,
                });
            }
            Contender::Haproxy | Contender::HaproxyTuned => {
                haproxy(contender, &[], threads, address, backends, &directory)?
            }
            Contender::Nginx => nginx(
                ["", "", "tcp_nodelay on;"],
                threads,
                address,
                backends,
                &directory,
            )?,
            Contender::Tokio => tokio(threads, address, backends)?,
            Contender::Chinthe => chinthe(["", ""], 1, threads, address, backends, &directory)?,
            Contender::ChintheCubic => chinthe(
                ["congestion_control = \"cubic\"", ""],
                2,
                threads,
                address,
                backends,
                &directory,
            )?,
            Contender::ChintheWith(number, option) => {
                chinthe(["", option], number, threads, address, backends, &directory)?
            }
        };
        Self::spawn(contender, address, command, &directory)
    }

    /// Starts haproxy, nginx or chinthe with one thread. Only TLS clients with `name` get a backend.
    pub(crate) fn start_by_name(
        contender: Contender,
        name: &str,
        backends: &[SocketAddr],
        directory: &Path,
    ) -> Result<Self> {
        let address = free_address()?;
        let directory = directory.join(contender.name());
        fs::create_dir_all(&directory)?;
        let replace = |file: &str, old: &str, new: &str| {
            let file = directory.join(file);
            fs::write(&file, fs::read_to_string(&file)?.replace(old, new))
        };
        let command = match contender {
            Contender::Haproxy => {
                let command = haproxy(contender, &[], 1, address, backends, &directory)?;
                let rules = format!(
                    "frontend tls\n bind {address}\n tcp-request inspect-delay 5s\n tcp-request content accept if {{ req.ssl_hello_type 1 }}\n \
                     use_backend web if {{ req.ssl_sni -i {name} }}\nbackend web"
                );
                replace(
                    "haproxy.cfg",
                    &format!("listen web\n    bind {address}"),
                    &rules,
                )?;
                command
            }
            Contender::Nginx => {
                let command = nginx(
                    ["", "", "tcp_nodelay on; ssl_preread on;"],
                    1,
                    address,
                    backends,
                    &directory,
                )?;
                replace(
                    "nginx.conf",
                    "stream {",
                    &format!("stream {{ map $ssl_preread_server_name $site {{ {name} web; }}"),
                )?;
                replace("nginx.conf", "proxy_pass web", "proxy_pass $site")?;
                command
            }
            _ => chinthe(
                ["", &format!("server_names = ['{name}']")],
                1,
                1,
                address,
                backends,
                &directory,
            )?,
        };
        Self::spawn(contender, address, command, &directory)
    }

    /// Starts nginx or chinthe as a proxy for UDP. nginx gets the configuration that is fastest for
    /// `job`.
    pub(crate) fn start_udp(
        contender: Contender,
        job: Job,
        threads: usize,
        backends: &[SocketAddr],
        directory: &Path,
    ) -> Result<Self> {
        let address = free_address()?;
        let directory = directory.join(contender.name());
        fs::create_dir_all(&directory)?;
        let command = if contender == Contender::Nginx {
            // The usual setting for DNS ends a session with its reply. Clients that keep their
            // socket are faster without it.
            let server = if job == Job::Connections {
                "proxy_responses 1;"
            } else {
                ""
            };
            nginx(
                ["multi_accept on;", "udp", server],
                threads,
                address,
                backends,
                &directory,
            )?
        } else {
            let service = "protocol = \"udp\"\ncheck = { type = \"none\" }";
            chinthe(["", service], 1, threads, address, backends, &directory)?
        };
        Self::spawn(contender, address, command, &directory)
    }

    /// Starts haproxy or chinthe with one backend that gets at most `places` connections at a time.
    /// In both programs a further client waits for up to 5 s.
    pub(crate) fn start_with_limit(
        contender: Contender,
        threads: usize,
        backend: SocketAddr,
        places: usize,
        directory: &Path,
    ) -> Result<Self> {
        let address = free_address()?;
        let directory = directory.join(contender.name());
        fs::create_dir_all(&directory)?;
        let command = if contender == Contender::Haproxy {
            let limit = format!("default-server maxconn {places}");
            haproxy(
                contender,
                &["timeout queue 5s", &limit],
                threads,
                address,
                &[backend],
                &directory,
            )?
        } else {
            let service = format!(
                "backend = [{{ name = 'web', address = '{backend}', max_connections = {places} }}]"
            );
            chinthe(["", &service], 1, threads, address, &[], &directory)?
        };
        Self::spawn(contender, address, command, &directory)
    }

    /// Starts a cluster of three nodes without a VIP, so that all serve. Their one backend gets at
    /// most `places` connections at a time from all of them.
    pub(crate) fn start_three_with_limit(
        threads: usize,
        backend: SocketAddr,
        places: usize,
        directory: &Path,
    ) -> Result<Vec<Self>> {
        let run = std::process::id() % 250;
        let hosts = [1, 2, 3].map(|host| format!("n{host} = '127.78.{run}.{host}'"));
        let nodes = lines(hosts.into_iter());
        let mut running = Vec::new();
        for name in ["n1", "n2", "n3"] {
            let address = free_address()?;
            let directory = directory.join(name).join(Contender::Chinthe.name());
            fs::create_dir_all(&directory)?;
            let text = format!(
                "[cluster]\nname = 'three'\nseeds = []\nsecret_file = '{}'\n[cluster.nodes]\n{nodes}\
                 [admin]\nlisten = ''\nsocket = ''\n[proxy]\nworkers = {threads}\n\
                 [[service]]\nname = 'web'\nlisten = ['{address}']\n\
                 backend = [{{ name = 'web', address = '{backend}', max_connections = {places} }}]\n",
                write_secret(&directory)?.display()
            );
            let command = run_chinthe(name, &text, &directory)?;
            running.push(Self::spawn(
                Contender::Chinthe,
                address,
                command,
                &directory,
            )?);
        }
        Ok(running)
    }

    fn spawn(
        contender: Contender,
        address: SocketAddr,
        mut command: Command,
        directory: &Path,
    ) -> Result<Self> {
        let words = File::create(directory.join("words"))?;
        command
            .stdin(Stdio::null())
            .stdout(words.try_clone()?)
            .stderr(words);
        let child = command
            .spawn()
            .with_context(|| format!("{} can't be started", contender.name()))?;
        Ok(Self {
            contender,
            address,
            child: Some(child),
        })
    }

    /// The contender's processes; none for direct connections.
    pub(crate) fn family(&self) -> Option<Family> {
        self.child.as_ref().map(|child| Family::of(child.id()))
    }

    /// Waits until `serves` is true. The error has the contender's output, from its files in
    /// `directory`.
    pub(crate) fn wait_until(
        &mut self,
        mut serves: impl FnMut() -> Result<bool>,
        directory: &Path,
    ) -> Result<()> {
        let deadline = Instant::now() + Duration::from_secs(30);
        while !serves()? {
            if !self.is_alive() || Instant::now() > deadline {
                let words = fs::read_to_string(directory.join(self.contender.name()).join("words"));
                bail!(
                    "{} doesn't serve:\n{}",
                    self.contender.name(),
                    words.unwrap_or_default()
                );
            }
        }
        Ok(())
    }

    fn is_alive(&mut self) -> bool {
        self.child
            .as_mut()
            .is_none_or(|child| matches!(child.try_wait(), Ok(None)))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let Some(child) = &mut self.child else { return };
        // nginx ends its workers itself. chinthe stops at once on the second signal.
        let _ = kill_process(Pid::from_child(child), Signal::TERM);
        #[expect(
            clippy::disallowed_methods,
            reason = "two signals without a pause would count as one"
        )]
        std::thread::sleep(Duration::from_millis(20));
        if matches!(child.try_wait(), Ok(None)) {
            let _ = kill_process(Pid::from_child(child), Signal::TERM);
        }
        let deadline = Instant::now() + Duration::from_secs(5);
        while matches!(child.try_wait(), Ok(None)) && Instant::now() < deadline {
            #[expect(clippy::disallowed_methods, reason = "polling needs a pause")]
            std::thread::sleep(Duration::from_millis(5));
        }
        let _ = child.kill();
        let _ = child.wait();
    }
}

/// Waits until every contender forwards a request and its answer. `turn` runs the backends.
pub(crate) fn wait_until_up(
    all: &mut [Running],
    mut turn: impl FnMut() -> Result<()>,
    directory: &Path,
) -> Result<()> {
    for running in all {
        let address = running.address;
        running.wait_until(|| serves(address, &[b'?'; REQUEST], &mut turn), directory)?;
    }
    Ok(())
}

/// Whether a request gets an answer.
pub(crate) fn serves(
    address: SocketAddr,
    request: &[u8],
    turn: &mut impl FnMut() -> Result<()>,
) -> Result<bool> {
    turn()?;
    let Ok(mut client) = TcpStream::connect_timeout(&address, Duration::from_secs(1)) else {
        return Ok(false);
    };
    client.set_read_timeout(Some(Duration::from_millis(10)))?;
    if client.write_all(request).is_err() {
        return Ok(false);
    }
    let mut received = 0;
    for _ in 0..20 {
        turn()?;
        match client.read(&mut [0; ANSWER]) {
            Ok(0) => return Ok(false),
            Ok(count) => received += count,
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
            Err(_) => return Ok(false),
        }
        if received == ANSWER {
            return Ok(true);
        }
    }
    Ok(false)
}

/// An address whose TCP and UDP ports are free. The port is below the range from which the kernel
/// chooses, so that no client or other contender gets it before its program has started.
fn free_address() -> Result<SocketAddr> {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(20_000);
    let ports = (0..1_000).map(|_| NEXT_PORT.fetch_add(1, Ordering::Relaxed));
    ports
        .map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
        .find(|address| TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok())
        .context("no port is free")
}

/// `defaults` are further lines of that section.
fn haproxy(
    contender: Contender,
    defaults: &[&str],
    threads: usize,
    address: SocketAddr,
    backends: &[SocketAddr],
    directory: &Path,
) -> Result<Command> {
    let (pipes, splice) = if contender == Contender::HaproxyTuned {
        (
            "    maxpipes 64\n    tune.pipesize 1048576\n",
            "    option splice-auto\n",
        )
    } else {
        ("", "")
    };
    let defaults = lines(defaults.iter().map(|line| format!("    {line}")));
    let servers = lines(
        backends
            .iter()
            .enumerate()
            .map(|(i, backend)| format!("    server web{i} {backend}")),
    );
    let text = format!(
        "global\n    nbthread {threads}\n    maxconn 9800\n{pipes}\
         defaults\n    mode tcp\n    timeout connect 5s\n    timeout client 5m\n    timeout server 5m\n{splice}{defaults}\
         listen web\n    bind {address}\n    balance roundrobin\n{servers}"
    );
    let file = directory.join("haproxy.cfg");
    fs::write(&file, text)?;
    let mut command = Command::new("haproxy");
    command.arg("-db").arg("-f").arg(file);
    Ok(command)
}

/// The first argument has additions to the `events` block, the `listen` directive and the `server`
/// block.
fn nginx(
    [events, listen, server]: [&str; 3],
    threads: usize,
    address: SocketAddr,
    backends: &[SocketAddr],
    directory: &Path,
) -> Result<Command> {
    let servers = lines(
        backends
            .iter()
            .map(|backend| format!("        server {backend};")),
    );
    let module = ["/usr/lib/nginx/modules", "/usr/lib64/nginx/modules"]
        .iter()
        .map(|modules| Path::new(modules).join("ngx_stream_module.so"))
        .find(|module| module.is_file());
    // Without this file the module is built in.
    let module = module
        .map(|module| format!("load_module {};\n", module.display()))
        .unwrap_or_default();
    let directory = directory.display();
    let text = format!(
        "{module}daemon off;\nworker_processes {threads};\nworker_rlimit_nofile 20000;\n\
         pid {directory}/pid;\nerror_log {directory}/errors;\n\
         events {{\n    worker_connections 20000;\n    {events}\n}}\n\
         stream {{\n    upstream web {{\n{servers}    }}\n    server {{\n        listen {address} {listen} reuseport;\n\
         \x20       proxy_pass web;\n        {server}\n        proxy_timeout 5m;\n    }}\n}}\n"
    );
    let file = format!("{directory}/nginx.conf");
    fs::write(&file, text)?;
    let mut command = Command::new("nginx");
    command
        .arg("-p")
        .arg(directory.to_string())
        .arg("-e")
        .arg("stderr")
        .arg("-c")
        .arg(file);
    Ok(command)
}

fn tokio(threads: usize, address: SocketAddr, backends: &[SocketAddr]) -> Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command
        .arg(crate::copy::ROLE)
        .arg(threads.to_string())
        .arg(address.to_string());
    command.args(backends.iter().map(SocketAddr::to_string));
    Ok(command)
}

fn chinthe(
    [option, service_option]: [&str; 2],
    number: u8,
    threads: usize,
    address: SocketAddr,
    backends: &[SocketAddr],
    directory: &Path,
) -> Result<Command> {
    let secret = write_secret(directory)?;
    let servers = lines(backends.iter().enumerate().map(|(i, backend)| {
        format!("[[service.backend]]\nname = \"web{i}\"\naddress = \"{backend}\"")
    }));
    // Its own loopback address, because another node or benchmark may use the same ports.
    let run = std::process::id() % 250;
    let text = format!(
        "[cluster]\nname = \"bench{number}\"\nseeds = []\nsecret_file = \"{}\"\n\
         [cluster.nodes]\nbench = \"127.77.{run}.{number}\"\n\
         [admin]\nlisten = \"\"\nsocket = \"\"\n\
         [proxy]\nworkers = {threads}\n{option}\n\
         [[service]]\nname = \"web\"\nlisten = [\"{address}\"]\n\
         timeout = {{ client = \"5m\", server = \"5m\" }}\n{service_option}\n{servers}",
        secret.display()
    );
    run_chinthe("bench", &text, directory)
}

fn write_secret(directory: &Path) -> Result<PathBuf> {
    let secret = directory.join("secret");
    fs::write(&secret, [b's'; 32])?;
    fs::set_permissions(&secret, Permissions::from_mode(0o600))?;
    Ok(secret)
}

/// The binary in `CHINTHE_PROGRAM`, or else this build.
pub(crate) fn chinthe_program() -> String {
    std::env::var("CHINTHE_PROGRAM").unwrap_or(env!("CARGO_BIN_EXE_chinthe").into())
}

fn run_chinthe(node: &str, config: &str, directory: &Path) -> Result<Command> {
    let file = directory.join("chinthe.toml");
    fs::write(&file, config)?;
    let mut command = Command::new(chinthe_program());
    command.args(["run", "--node", node, "--config"]).arg(file);
    command.env("STATE_DIRECTORY", directory.join("state"));
    Ok(command)
}

fn lines(lines: impl Iterator<Item = String>) -> String {
    lines.fold(String::new(), |all, line| all + &line + "\n")
}
