//! The node that a client command asks, and the token for it.

use std::path::{Path, PathBuf};

use super::arguments::TargetArguments;
use chinthe_config::{self as config, Failure};
use chinthe_report::admin::{AdminServer, DEFAULT_SOCKET, ServerAddress, local_target, read_token};

/// The node, with the token in `--token-file`. Without that option, a command that only reads sends
/// no token.
pub(super) fn target(arguments: &TargetArguments) -> Result<AdminServer, Failure> {
    Ok(AdminServer {
        address: address(arguments)?,
        token: arguments.token_file.as_deref().map(token_in).transpose()?,
    })
}

/// The same for a command that needs an operator's rights. For TCP, the default token is that of
/// the configuration.
pub(super) fn target_with_token(arguments: &TargetArguments) -> Result<AdminServer, Failure> {
    let mut target = target(arguments)?;
    if target.token.is_none() && !matches!(target.address, ServerAddress::Socket(_)) {
        let file = config::load_admin(&arguments.config).and_then(|admin| admin.token_file);
        target.token = file.as_deref().map(token_in).transpose()?;
    }
    Ok(target)
}

fn token_in(file: &Path) -> Result<String, Failure> {
    read_token(file, config::files::open(file))
}

/// The node of `--admin` or `--socket`, otherwise the local node.
fn address(arguments: &TargetArguments) -> Result<ServerAddress, Failure> {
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
    let configured = config::load_admin(&arguments.config).and_then(|admin| local_target(&admin));
    Ok(configured.unwrap_or_else(|| ServerAddress::Socket(PathBuf::from(DEFAULT_SOCKET))))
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
            token_file: None,
        }
    }

    #[test]
    fn the_target_is_the_local_socket_unless_the_arguments_name_another() {
        assert_eq!(
            address(&arguments()).ok(),
            Some(ServerAddress::Socket(PathBuf::from(DEFAULT_SOCKET)))
        );
        let socket = TargetArguments {
            socket: Some(PathBuf::from("/run/a")),
            ..arguments()
        };
        assert_eq!(
            address(&socket).ok(),
            Some(ServerAddress::Socket(PathBuf::from("/run/a")))
        );
        let admin = TargetArguments {
            admin: Some("http://ha2:7781".to_owned()),
            ..arguments()
        };
        assert_eq!(
            address(&admin).ok(),
            Some(ServerAddress::Tcp("ha2".to_owned(), 7781))
        );
        let wrong = TargetArguments {
            admin: Some("ftp://ha2".to_owned()),
            ..arguments()
        };
        assert!(address(&wrong).is_err());
    }
}
