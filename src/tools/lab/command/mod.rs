//! `chinthe lab`: runs a cluster with interactive commands or a script.

pub(super) mod demo;
mod interactive;
pub(super) mod runner;
pub(super) mod script;
mod terminal;
mod views;

use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use chinthe_config::{self as config, ErrorReport, Failure, LARGEST_FILE, Text};
use chinthe_model::Tracked;

use self::runner::Runner;
use self::script::Line;
use crate::cluster::client::ClientPlan;
use crate::cluster::sandbox::{Sandbox, enter};
use crate::cluster::settings;
use crate::cluster::{ConfigSource, Lab};
use crate::error::{LabError, MOST_NODES};
use crate::system::logs::show_logs;
use crate::system::port_forward;

/// The default port on 127.0.0.1.
const USUAL_PORT: u16 = 8080;
/// The time between two requests of the client in a lab without a script.
const TRAFFIC_INTERVAL: Duration = Duration::from_millis(100);

/// The options of `chinthe lab`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// The number of nodes.
    pub nodes: usize,
    /// The number of web servers.
    pub backends: usize,
    /// Configuration files: none for the default cluster, one for all nodes, or one per node.
    pub configs: Vec<PathBuf>,
    /// The forwarded port on 127.0.0.1; `None` for 8080.
    pub port: Option<u16>,
    /// `demo`, `survive`, `scale`, `views` or the path of a script; `None` for interactive commands on
    /// standard input.
    pub script: Option<String>,
}

/// Runs a lab until its script ends or it gets a signal. The exit status is 0 on success, else 1.
///
/// Call this while the process has one thread.
pub fn run(options: &Options) -> ExitCode {
    let prepared = match prepare(options) {
        Ok(prepared) => prepared,
        Err(report) => return fail(&report),
    };
    // A signal can end the lab while its prompt has the terminal in raw mode. Only the outer process
    // returns from `enter`, and restores the terminal then.
    let _settings = options.script.is_none().then(terminal::SavedSettings::read);
    enter(|sandbox| match run_inside(sandbox, options, prepared) {
        Ok(()) => 0,
        Err(e) => {
            // The logs help to find the cause. An error while printing them is ignored.
            let _ = show_logs(&mut io::stderr());
            eprintln!("error: {e}");
            1
        }
    })
    .unwrap_or_else(|error| fail(&Failure::without_hint(error).into()))
}

/// Everything that is read and opened in the host's namespaces.
struct Prepared {
    config: ConfigSource,
    target: SocketAddr,
    script: Option<Vec<Line>>,
    listener: Option<TcpListener>,
    /// For the status page.
    page: TcpListener,
}

fn prepare(options: &Options) -> Result<Prepared, ErrorReport> {
    if options.nodes > MOST_NODES {
        let message = format!("{} nodes are more than a cluster can have", options.nodes);
        return Err(Failure::new(message, format!("use --nodes {MOST_NODES} or less")).into());
    }
    let read = |path: &PathBuf, hint| {
        let text = fs::File::open(path).and_then(|file| Text::read(file, LARGEST_FILE));
        let text = text.and_then(|text| text.into_toml().map_err(io::Error::other));
        text.map_err(|error| {
            Failure::new(format!("can't read `{}`: {error}", path.display()), hint)
        })
    };
    let no_config =
        "--config needs a chinthe file; `chinthe import` converts those of keepalived and haproxy";
    let no_script = "--script needs `demo`, `survive`, `scale`, `views` or a file with actions; `help` in a lab lists them";
    let texts = options
        .configs
        .iter()
        .map(|path| read(path, no_config))
        .collect::<Result<Vec<_>, _>>()?;
    let target = match options.configs.first().zip(texts.first()) {
        Some((path, text)) => first_target(path, text)?,
        None => settings::TARGET.into(),
    };
    let config = match options.script.as_deref() {
        _ if !texts.is_empty() => ConfigSource::Texts(texts),
        Some("demo") => ConfigSource::Demo,
        Some("survive") => ConfigSource::Kernel,
        Some("scale") => ConfigSource::AllActive,
        Some("views") => ConfigSource::Views,
        Some(_) | None => ConfigSource::Default,
    };
    let script = match options.script.as_deref() {
        None => None,
        Some("demo") if config == ConfigSource::Demo => None,
        Some("demo") => Some(script::FAILOVERS.to_owned()),
        Some("survive") => Some(script::SURVIVE.to_owned()),
        Some("scale") => Some(script::SCALE.to_owned()),
        Some("views") if config == ConfigSource::Views => None,
        Some("views") => {
            let message = "the script `views` needs the lab's own configuration";
            return Err(Failure::new(message, "leave out --config").into());
        }
        Some(file) => Some(read(&file.into(), no_script)?),
    };
    let script = script
        .map(|text| script::parse(&text))
        .transpose()
        .map_err(|errors| {
            let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
            Failure::without_hint(format!(
                "{}: {}",
                options.script.as_deref().unwrap_or_default(),
                errors.join("\n  ")
            ))
        })?;
    let listener = open_listener(options.port, options.script.is_some())?;
    let page =
        TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).map_err(|error| listen_failure(0, &error))?;
    Ok(Prepared {
        config,
        target,
        script,
        listener,
        page,
    })
}

/// The first address of the first VIP, with the port of the service that it tracks, else of the
/// first service.
fn first_target(path: &Path, text: &str) -> Result<SocketAddr, ErrorReport> {
    let (config, _) = config::parse(text, &path.display().to_string())?;
    let of = |vip: &config::Vip| {
        let ip = vip.addresses.first()?.ip;
        let tracked = vip.track.iter().find_map(|track| {
            config
                .services
                .iter()
                .find(|service| track.what == Tracked::Service(service.id))
        });
        let service = tracked.or(config.services.first())?;
        Some(SocketAddr::new(ip, service.listen.first()?.port()))
    };
    config.vips.iter().find_map(of).ok_or_else(|| {
        Failure::new(
            format!("{}: no VIP with a service", path.display()),
            "the client needs a service to send requests to",
        )
        .into()
    })
}

/// Opens the forwarded port. A script also runs without it, unless the port was given explicitly.
fn open_listener(port: Option<u16>, scripted: bool) -> Result<Option<TcpListener>, Failure> {
    let number = port.unwrap_or(USUAL_PORT);
    match TcpListener::bind((Ipv4Addr::LOCALHOST, number)) {
        Ok(listener) => Ok(Some(listener)),
        Err(_) if scripted && port.is_none() => Ok(None),
        Err(e) if e.kind() == io::ErrorKind::AddrInUse => Err(Failure::new(
            format!("127.0.0.1:{number} is in use"),
            "another lab may be running; use another port with --port",
        )),
        Err(error) => Err(listen_failure(number, &error)),
    }
}

fn listen_failure(port: u16, error: &io::Error) -> Failure {
    Failure::without_hint(format!("listen on 127.0.0.1:{port}: {error}"))
}

fn fail(report: &ErrorReport) -> ExitCode {
    eprintln!("{report}");
    ExitCode::FAILURE
}

fn run_inside(sandbox: Sandbox, options: &Options, prepared: Prepared) -> Result<(), LabError> {
    let Prepared {
        config,
        target,
        script,
        listener,
        page,
    } = prepared;
    if config == ConfigSource::AllActive && sandbox.forbids_packet_rewriting() {
        return Err(LabError::Other(
            "`scale` needs nftables rules that rewrite packets, and this kernel forbids them without root\n\
             hint: run the lab with sudo"
                .into(),
        ));
    }
    let began = Instant::now();
    let url = listener
        .as_ref()
        .and_then(|listener| listener.local_addr().ok())
        .map(|address| format!("http://{address}"));
    let not_forwarded = LabError::system("start the port forward");
    // An interrupted script has failed. Nothing needs cleaning up, because the sandbox ends with
    // this process.
    let status = i32::from(options.script.is_some());
    port_forward::start(listener, target, move || std::process::exit(status))
        .map_err(not_forwarded)?;

    let is_demo = config == ConfigSource::Demo;
    let is_views = config == ConfigSource::Views;
    let (least_nodes, least_backends) = match config {
        ConfigSource::Demo => (demo::NODES, demo::BACKENDS),
        ConfigSource::AllActive => (script::SCALE_NODES, 0),
        ConfigSource::Views => (views::NODES, views::BACKENDS),
        _ => (0, 0),
    };
    let nodes = options.nodes.max(least_nodes);
    let backends = options.backends.max(least_backends);
    // A user's own file keeps its own tokens.
    let has_token = config == ConfigSource::Default && script.is_none();
    let token = has_token.then(new_token).transpose()?;
    let config = token.clone().map_or(config, ConfigSource::WithToken);
    let lab = Lab::builder(sandbox)
        .nodes(nodes)
        .backends(backends)
        .config(config)
        .start()?;
    if is_demo {
        return demo::run(&lab, backends);
    }
    let mut runner = Runner::new(lab, target, began)?;
    if is_views {
        println!("views: {}", views::run(&mut runner)?);
        return Ok(());
    }
    if let Some(script) = script {
        let summary = runner.play(&script)?;
        println!(
            "{}: {summary}",
            options.script.as_deref().unwrap_or("script")
        );
        Ok(())
    } else {
        let page = serve_page(&runner, page).map_err(not_forwarded)?;
        interactive::print_overview(target, url.as_deref(), page, token.as_deref());
        // The plots of the page need some traffic.
        let _traffic = runner.lab.client(ClientPlan {
            interval: TRAFFIC_INTERVAL,
            ..ClientPlan::of(target)
        })?;
        interactive::run_commands(&mut runner)
    }
}

/// A token that other users of the host can't guess.
fn new_token() -> Result<String, LabError> {
    let secret = config::new_secret().map_err(LabError::system("make a token"))?;
    Ok(config::hex(&config::Token::hash(secret.as_bytes())[..16]))
}

/// Shows the status page of the VIP's holder, else of another node that runs. Returns its address
/// on the host.
fn serve_page(runner: &Runner, listener: TcpListener) -> io::Result<SocketAddr> {
    let address = listener.local_addr()?;
    let monitor = Arc::clone(&runner.monitor);
    let nodes: Vec<_> = runner
        .lab
        .nodes()
        .iter()
        .map(|node| (node.name().to_owned(), node.admin_socket()))
        .collect();
    port_forward::start_page(listener, move || {
        let holder = monitor.holder();
        let first = nodes
            .iter()
            .filter(|(name, _)| holder.as_ref() == Some(name));
        first
            .chain(&nodes)
            .map(|(_, socket)| socket.clone())
            .collect()
    })?;
    Ok(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(text: &str) -> Result<SocketAddr, ErrorReport> {
        first_target(Path::new("a.toml"), text)
    }

    #[test]
    fn the_target_is_the_first_vip_with_the_port_of_its_service() {
        let text = include_str!("../../../../config/two-nodes.toml");
        assert_eq!(target(text).unwrap(), settings::TARGET.into());
        let other = text
            .replace("192.168.56.69", "192.168.56.70")
            .replace("0.0.0.0:80", "0.0.0.0:8081");
        assert_eq!(
            target(&other).unwrap(),
            "192.168.56.70:8081".parse().unwrap()
        );
        let ipv6 = text
            .replace("192.168.56.69/24", "fd56::69/64")
            .replace("192.168.56.69", "fd56::69");
        assert_eq!(target(&ipv6).unwrap(), "[fd56::69]:80".parse().unwrap());
    }

    #[test]
    fn an_invalid_configuration_or_one_without_a_vip_is_refused() {
        let error = |text| target(text).unwrap_err().to_string();
        assert!(error("[cluster]\nnam = \"a\"\n").contains("unknown key `nam`"));
        assert!(error("[cluster]\nname = \"a\"\nseeds = []\n").contains("no VIP with a service"));
    }
}
