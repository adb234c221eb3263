//! The node that a client command asks, and the token for it.

use std::path::{Path, PathBuf};

use super::arguments::{ChangeArguments, TargetArguments};
use chinthe_config::{self as config, Admin, Config, Failure};
use chinthe_report::admin::{ServerAddress, read_token};

/// The socket of a node without a readable configuration.
pub(super) const DEFAULT_SOCKET: &str = "/run/chinthe/admin.sock";

/// The node of `--admin` or `--socket`, otherwise the local node.
pub(super) fn target(arguments: &TargetArguments) -> Result<ServerAddress, Failure> {
    if let Some(url) = &arguments.admin {
        let target = url.parse().map_err(|failure: Failure| Failure {
            message: format!("`--admin`: {failure}"),
            ..failure
        })?;
        return match (target, &arguments.ca_file) {
            (target, None) => Ok(target),
            (ServerAddress::Tls(host, port, _), Some(file)) => {
                Ok(ServerAddress::Tls(host, port, file.clone()))
            }
            (_, Some(_)) => Err(Failure::new(
                "`--ca-file` needs TLS",
                "begin the URL with `https://`",
            )),
        };
    }
    if let Some(socket) = &arguments.socket {
        return Ok(ServerAddress::Socket(socket.clone()));
    }
    // The daemon may run although its file is missing or invalid by now.
    let configured = load_config(&arguments.config).and_then(|config| local_target(&config.admin));
    Ok(configured.unwrap_or_else(|| ServerAddress::Socket(PathBuf::from(DEFAULT_SOCKET))))
}

/// The node, and the token in `--token-file`. For TCP, the default is the file that the
/// configuration names.
pub(super) fn target_with_token(
    arguments: &ChangeArguments,
) -> Result<(ServerAddress, Option<String>), Failure> {
    let target = target(&arguments.target)?;
    let file = arguments.token_file.clone().or_else(|| match target {
        ServerAddress::Tcp(..) | ServerAddress::Tls(..) => {
            load_config(&arguments.target.config)?.admin.token_file
        }
        ServerAddress::Socket(_) => None,
    });
    Ok((
        target,
        file.as_deref()
            .map(|path| read_token(path, config::files::open(path)))
            .transpose()?,
    ))
}

fn load_config(file: &Path) -> Option<Config> {
    config::load(file).ok().map(|(config, _)| config)
}

/// The Unix socket, otherwise the TCP address.
pub(super) fn local_target(admin: &Admin) -> Option<ServerAddress> {
    let socket = admin.socket.clone().map(ServerAddress::Socket);
    socket.or_else(|| {
        admin
            .listen
            .map(|address| ServerAddress::Tcp(address.ip().to_string(), address.port()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arguments() -> TargetArguments {
        TargetArguments {
            config: PathBuf::from("/nonexistent"),
            socket: None,
            admin: None,
            ca_file: None,
        }
    }

    #[test]
    fn the_target_is_the_local_socket_unless_the_arguments_name_another() {
        assert_eq!(
            target(&arguments()).ok(),
            Some(ServerAddress::Socket(PathBuf::from(DEFAULT_SOCKET)))
        );
        let socket = TargetArguments {
            socket: Some(PathBuf::from("/run/a")),
            ..arguments()
        };
        assert_eq!(
            target(&socket).ok(),
            Some(ServerAddress::Socket(PathBuf::from("/run/a")))
        );
        let admin = TargetArguments {
            admin: Some("http://ha2:7781".to_owned()),
            ..arguments()
        };
        assert_eq!(
            target(&admin).ok(),
            Some(ServerAddress::Tcp("ha2".to_owned(), 7781))
        );
        let wrong = TargetArguments {
            admin: Some("ftp://ha2".to_owned()),
            ..arguments()
        };
        assert!(target(&wrong).is_err());
    }

    #[test]
    fn a_node_without_a_socket_is_asked_over_tcp() {
        let listen = Some("127.0.0.1:7781".parse().expect("an address"));
        let mut admin = Admin {
            listen,
            socket: Some(PathBuf::from("/run/a")),
            token_file: None,
            node_port: None,
        };
        assert_eq!(
            local_target(&admin),
            Some(ServerAddress::Socket(PathBuf::from("/run/a")))
        );
        admin.socket = None;
        assert_eq!(
            local_target(&admin),
            Some(ServerAddress::Tcp("127.0.0.1".to_owned(), 7781))
        );
        admin.listen = None;
        assert_eq!(local_target(&admin), None);
    }
}
