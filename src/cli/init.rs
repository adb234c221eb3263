//! `chinthe init`: writes the first configuration and the secret of a node.
//!
//! All nodes run the same command. The first `--node` creates the secret, unless its standard
//! input has one. The others read it from standard input.

use std::fs::{self, File};
use std::io::{self, BufRead, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

use nix::unistd::Group;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::geteuid;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use super::arguments::{HostArguments, InitArguments};
use crate::output::{print_error, print_report};
use chinthe_config::identity::{Host as _, ThisHost};
use chinthe_config::{self as config, Config, ErrorReport, Failure, files, interfaces};
use chinthe_privileged::launcher::privileges::User;

/// The limit for the secret on standard input, in bytes.
const LONGEST_LINE: u64 = 64 * 1024;

/// After this time without input, the operator is told what the command waits for.
const QUIET_TIME: Timespec = Timespec {
    tv_sec: 1,
    tv_nsec: 0,
};

pub(super) fn run(arguments: &InitArguments) -> Result<(), ErrorReport> {
    let file = &arguments.config;
    if file.symlink_metadata().is_ok() {
        let hint = "change it with `chinthe edit`, or move it away first";
        return Err(Failure::new(format!("`{}` exists already", file.display()), hint).into());
    }
    let text = configuration(arguments)?;
    let (config, node) = check(&text)?;
    let secret_file = config::secret_path(&config);
    let first = &arguments.node[0].0;
    let has_secret = secret_file.symlink_metadata().is_ok();
    let is_needed = !has_secret && node != *first;
    let given = read_secret(first, &secret_file, is_needed)?;
    if has_secret {
        let is_kept =
            |given: Vec<u8>| fs::read(&secret_file).is_ok_and(|kept| kept.trim_ascii() == given);
        if !given.is_none_or(is_kept) {
            let message = format!(
                "`{}` has another secret than standard input",
                secret_file.display()
            );
            return Err(
                Failure::new(message, "remove that file if its secret is the wrong one").into(),
            );
        }
        print_report(&format!("kept the secret in `{}`\n", secret_file.display()))?;
    } else {
        let which = if given.is_some() { "the" } else { "a new" };
        let secret = match given {
            Some(secret) => secret,
            None => super::secret::create()?.into(),
        };
        let user = User::find(None).map_err(|error| {
            Failure::new(
                format!("no user for the daemon: {error}"),
                "create the user `chinthe`",
            )
        })?;
        write_new(
            &secret_file,
            &[&secret[..], b"\n"].concat(),
            0o600,
            user.owner_for_private_files(),
        )?;
        print_report(&format!(
            "wrote {which} secret to `{}`\n",
            secret_file.display()
        ))?;
    }
    // The file can get passwords later. The systemd unit reads it through the group.
    let owner = configuration_owner();
    let mode = if owner.is_some() { 0o640 } else { 0o600 };
    write_new(file, text.as_bytes(), mode, owner)?;
    print_report(&format!(
        "wrote the configuration to `{}`\n\n",
        file.display()
    ))?;
    let host = HostArguments {
        config: file.clone(),
        node: None,
    };
    let names = arguments.node.iter().map(|(name, _)| name.clone());
    let later_nodes = names.skip_while(|name| *name != node).skip(1).collect();
    let has_error = super::doctor::report(&host, later_nodes)?;
    if node == *first && arguments.node.len() > 1 {
        let words = std::env::args().skip(1).collect::<Vec<_>>().join(" ");
        let secret_file = secret_file.display();
        print_report(&format!(
            "\nOn each of the other nodes, run:\n  sudo chinthe {words}\n\
             It asks for the secret. This command shows it here:\n  sudo cat {secret_file}\n"
        ))?;
    }
    print_report(&last_steps(has_error, file, &secret_file))
}

/// Root and the group `chinthe`. `None` if that group is missing, or this process can't assign it.
fn configuration_owner() -> Option<files::Owner> {
    let group = Group::from_name("chinthe").ok()??.gid.as_raw();
    (geteuid().is_root() && files::is_mapped(group)).then_some(files::Owner { user: 0, group })
}

/// What the operator has to do until this node runs.
fn last_steps(has_error: bool, file: &Path, secret_file: &Path) -> String {
    let repair = if has_error {
        "Repair the errors above; `sudo chinthe doctor` checks again."
    } else {
        "Run the firewall commands above, if there are any."
    };
    let start = if crate::tools::doctor::has_systemd_unit() {
        "Then start this node:".into()
    } else {
        format!(
            "Then install the missing systemd unit and its user, and start this node:\n  \
             id chinthe || sudo useradd --system --user-group --shell /usr/sbin/nologin chinthe\n  \
             sudo chown chinthe: {}\n  \
             sudo chgrp chinthe {file} && sudo chmod 640 {file}\n  \
             chinthe systemd-unit | sudo tee /etc/systemd/system/chinthe.service >/dev/null",
            secret_file.display(),
            file = file.display()
        )
    };
    format!("\n{repair}\n{start}\n  sudo systemctl enable --now chinthe\n")
}

/// The file of two nodes and two backends, for the manual page.
pub(super) fn example() -> String {
    let arguments = InitArguments {
        vip: "192.0.2.69".into(),
        node: vec![
            ("ha1".into(), [192, 0, 2, 21].into()),
            ("ha2".into(), [192, 0, 2, 22].into()),
        ],
        listen: vec!["80".into()],
        backend: vec!["192.0.2.11".into(), "192.0.2.12".into()],
        name: "myweb".into(),
        ..InitArguments::default()
    };
    configuration(&arguments).expect("80 is a port")
}

/// The text of the configuration file.
fn configuration(arguments: &InitArguments) -> Result<String, Failure> {
    let InitArguments {
        name, vip, node, ..
    } = arguments;
    // TOML reads a dot in a bare key as the start of a table.
    let key = |name: &String| {
        if name.contains('.') {
            format!("{name:?}")
        } else {
            name.clone()
        }
    };
    let mut lines = vec![
        "# The same file on every node. To change it, run `chinthe edit`.".into(),
        "# `man chinthe.toml` lists all options.".into(),
        format!("\n[cluster]\nname = {name:?}"),
        "\n# Each node recognizes itself by its address.\n[cluster.nodes]".into(),
    ];
    lines.extend(
        node.iter()
            .map(|(name, address)| format!("{} = \"{address}\"", key(name))),
    );
    lines.push(format!("\n[[vip]]\nname = \"vi_1\"\naddress = {vip:?}"));
    lines.extend(
        arguments
            .interface
            .iter()
            .map(|interface| format!("interface = {interface:?}")),
    );
    lines.push(
        "# The node with the highest priority holds the virtual IP. The default is 100.".into(),
    );
    lines.push(format!("priority = {{ {} = 101 }}", key(&node[0].0)));
    let listeners = listeners(arguments)?;
    match (&listeners[..], &arguments.backend[..]) {
        ([], _) => {}
        (_, []) => lines.extend(local_program_lines(&listeners)?),
        (_, backends) => lines.extend(service_lines(name, &listeners, backends)),
    }
    Ok(lines.join("\n") + "\n")
}

/// The addresses of `--listen`. A port alone is for all addresses of the VIP's IP version.
fn listeners(arguments: &InitArguments) -> Result<Vec<SocketAddr>, Failure> {
    let any = if arguments.vip.contains(':') {
        IpAddr::from(Ipv6Addr::UNSPECIFIED)
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    };
    let parse = |listen: &String| {
        let with_any = listen.parse().map(|port| SocketAddr::new(any, port));
        with_any
            .ok()
            .or(config::parse_listen(listen))
            .ok_or_else(|| {
                Failure::new(
                    format!("`--listen {listen}` has no valid port"),
                    "write 80, or 192.0.2.1:80",
                )
            })
    };
    arguments.listen.iter().map(parse).collect()
}

/// The end of the VIP's table, and the service.
fn service_lines(name: &str, listeners: &[SocketAddr], backends: &[String]) -> Vec<String> {
    let listen: Vec<_> = listeners.iter().map(ToString::to_string).collect();
    let mut lines = vec![
        "# A node gets 20 more while it reaches all healthy backends, and a part of that for some of them.".into(),
        format!("track = [{{ service = {name:?}, weight = 20 }}]"),
        format!("\n[[service]]\nname = {name:?}\nlisten = {listen:?}"),
    ];
    let port = listeners[0].port();
    let has_several_ports = listeners.iter().any(|address| address.port() != port);
    let has_port = |backend: &String| config::parse_endpoint(backend, None).is_some();
    if has_several_ports && !backends.iter().any(has_port) {
        lines.push("# Each client gets the port that it has used. The port of a backend is for its health check.\nkeep_port = true".into());
    }
    for (backend, number) in backends.iter().zip(1..) {
        // The check of the file reports an invalid one.
        let backend = config::parse_endpoint(backend, Some(port))
            .map_or(backend.clone(), |valid| valid.to_string());
        lines.push(format!(
            "\n[[service.backend]]\nname = \"web{number}\"\naddress = {backend:?}"
        ));
    }
    lines
}

/// The end of the VIP's table, and a check for each port of a program on the nodes.
fn local_program_lines(listeners: &[SocketAddr]) -> Result<Vec<String>, Failure> {
    if let Some(address) = listeners
        .iter()
        .find(|address| !address.ip().is_unspecified())
    {
        return Err(Failure::new(
            format!("`--listen {address}` has an address, but there is no `--backend`"),
            "for a program on the nodes, write only its port; it has to listen on all addresses",
        ));
    }
    let ports: Vec<_> = listeners.iter().map(SocketAddr::port).collect();
    let tracks: Vec<_> = ports
        .iter()
        .map(|port| format!("{{ check = \"port_{port}\" }}"))
        .collect();
    let mut lines = vec![
        "# Only a node on which the program accepts connections can hold the virtual IP.".into(),
        format!("track = [{}]", tracks.join(", ")),
        "# When the virtual IP moves, the program's connections get a reset, so that only one node serves.".into(),
        "# With this line they continue on the old node. That is right for a proxy or a web server, and".into(),
        "# wrong for a database or a message broker. With it, add `weight = 10` to each entry of `track`:".into(),
        "# otherwise an overload that fails the checks on all nodes leaves no holder.".into(),
        format!("# local_ports = {ports:?}"),
    ];
    for address in listeners {
        let port = address.port();
        lines.push(format!(
            "\n[[check]]\nname = \"port_{port}\"\ntype = \"tcp\"\nport = {port}"
        ));
        // With the default interval, a stopped program would refuse clients for up to 6 s. The
        // timeout stays long, because a slow program must not cost all nodes the VIP.
        lines.push("interval = \"500ms\"\ntimeout = \"2s\"".into());
        lines.extend(address.is_ipv6().then(|| "address = \"::1\"".into()));
    }
    Ok(lines)
}

/// Checks that the text is a configuration for this host. Returns it with the name of this node.
fn check(text: &str) -> Result<(Config, String), ErrorReport> {
    // The operator has not seen the text, so its line numbers would not help.
    let (mut config, _) = config::parse(text, "").map_err(|problems| {
        let failures = problems.list.into_iter().map(|problem| Failure {
            message: problem.message,
            hint: problem.hint,
        });
        failures.collect::<ErrorReport>()
    })?;
    let identity = config::identify(&config, None, &ThisHost).map(|identity| identity.name);
    let Some(node) = identity.ok().filter(|name| {
        config
            .cluster
            .nodes
            .get(name)
            .is_some_and(|ip| ThisHost.is_local(*ip))
    }) else {
        let message = "exactly one `--node` has to have an address of this host";
        return Err(Failure::new(
            message,
            "`ip -brief address` lists the addresses of this host",
        )
        .into());
    };
    let defaults = interfaces::find_defaults(&config);
    interfaces::set_defaults(&mut config, &defaults);
    if let Err(failure) = interfaces::of_vip(&config.vips[0], &node) {
        return Err(ErrorReport::from(failure).with_hint("`--interface NAME` sets it"));
    }
    Ok((config, node))
}

/// Reads the secret from one line of standard input. A terminal is only asked if the secret
/// `is_needed`, and doesn't show it. `None` if there is none, and none is needed.
fn read_secret(first_node: &str, file: &Path, is_needed: bool) -> Result<Option<Vec<u8>>, Failure> {
    let source = format!("`sudo cat {}` on {first_node} shows it", file.display());
    let terminal = tcgetattr(io::stdin()).ok();
    if let Some(mut hidden) = terminal.clone() {
        if !is_needed {
            return Ok(None);
        }
        hidden.local_modes = (hidden.local_modes - LocalModes::ECHO) | LocalModes::ECHONL;
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &hidden);
        print_error(&format!("The cluster's secret ({source}): "));
    } else if !is_needed
        && poll(
            &mut [PollFd::new(&io::stdin(), PollFlags::IN)],
            Some(&QUIET_TIME),
        ) == Ok(0)
    {
        // `ssh` passes its own terminal on as a pipe. But the secret may also just be late.
        print_error(
            "Waiting for the cluster's secret on standard input. If there is none, press Enter.\n",
        );
    }
    let mut line = Vec::new();
    // After an error the line is too short.
    let _ = io::stdin()
        .lock()
        .take(LONGEST_LINE)
        .read_until(b'\n', &mut line);
    if let Some(visible) = terminal {
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &visible);
    }
    if line.trim_ascii().is_empty() && !is_needed {
        return Ok(None);
    }
    let secret = config::Secret::new(line.trim_ascii()).ok_or_else(|| {
        let hint = format!("run `chinthe init` on {first_node} first; then {source}");
        Failure::new(
            "standard input has no secret of at least 32 characters",
            hint,
        )
    })?;
    secret.refuse_invisible_characters()?;
    Ok(Some(secret.as_bytes().to_vec()))
}

/// Creates a file and its directory, or leaves no file.
fn write_new(
    path: &Path,
    content: &[u8],
    mode: u32,
    owner: Option<files::Owner>,
) -> Result<(), Failure> {
    let write = || {
        let (directory, name) = files::Handle::create_directory_of(path, None)?;
        let path = directory.path().join(name);
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        fchown(
            &file,
            owner.map(|owner| owner.user),
            owner.map(|owner| owner.group),
        )
        // The daemon's user has to read the configuration, regardless of the umask.
        .and_then(|()| file.set_permissions(fs::Permissions::from_mode(mode)))
        .and_then(|()| file.write_all(content))
        .and_then(|()| file.sync_all())
        .inspect_err(|_| drop(fs::remove_file(&path)))
    };
    write().map_err(|error| {
        Failure::new(
            format!("can't write `{}`: {error}", path.display()),
            "run the command with `sudo`",
        )
    })
}
