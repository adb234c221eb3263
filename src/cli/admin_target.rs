//! The node that a client command asks, and the token for it.

use std::path::{Path, PathBuf};

use super::arguments::TargetArguments;
use chinthe_config::{self as config, Failure};
use chinthe_report::admin::{
    AdminServer, DEFAULT_SOCKET, ServerAddress, local_target, parse_token, read_token,
};

const ADMIN_VARIABLE: &str = "CHINTHE_ADMIN";
const TOKEN_VARIABLE: &str = "CHINTHE_TOKEN";

/// The node, with the token of `--token-file` or of the environment. Without these, a command that only
/// reads sends no token.
pub(super) fn target(arguments: &TargetArguments) -> Result<AdminServer, Failure> {
    let token = match &arguments.token_file {
        Some(file) => Some(token_in(file)),
        None => variable(TOKEN_VARIABLE).map(|text| parse_token(&text, TOKEN_VARIABLE)),
    };
    let mut spares = addresses(arguments, variable(ADMIN_VARIABLE).as_deref())?;
    Ok(AdminServer::new(
        spares.remove(0),
        spares,
        token.transpose()?,
    ))
}

/// The same for a command that needs a right. For TCP, the default token is that of the configuration.
pub(super) fn target_with_token(arguments: &TargetArguments) -> Result<AdminServer, Failure> {
    with_default_token(target(arguments)?, &arguments.config)
}

/// Whether the command asks the node on this machine.
pub(super) fn is_local(arguments: &TargetArguments) -> bool {
    arguments.socket.is_some() || arguments.admin.is_empty() && variable(ADMIN_VARIABLE).is_none()
}

/// The node on this machine, whatever the environment has.
pub(super) fn local_with_token(config: &Path) -> Result<AdminServer, Failure> {
    with_default_token(local_address(config).into(), config)
}

fn with_default_token(mut target: AdminServer, config: &Path) -> Result<AdminServer, Failure> {
    if target.token.is_none() && !matches!(target.address, ServerAddress::Socket(_)) {
        let file = config::load_admin(config).and_then(|admin| admin.token_file);
        target.token = file.as_deref().map(token_in).transpose()?;
    }
    Ok(target)
}

fn token_in(file: &Path) -> Result<String, Failure> {
    read_token(file, config::files::open(file))
}

/// An empty variable counts as not set.
fn variable(name: &str) -> Option<String> {
    let text = std::env::var_os(name)?.to_string_lossy().into_owned();
    (!text.trim().is_empty()).then_some(text)
}

/// The nodes of `--socket`, `--admin` or its `variable`, otherwise the local node. Never empty.
fn addresses(
    arguments: &TargetArguments,
    variable: Option<&str>,
) -> Result<Vec<ServerAddress>, Failure> {
    let (source, text) = match (&arguments.socket, &arguments.admin[..], variable) {
        (None, [_, ..], _) => ("--admin", arguments.admin.join(",")),
        (None, [], Some(text)) => (ADMIN_VARIABLE, text.to_owned()),
        _ if arguments.ca_file.is_some() => return Err(ca_file_needs_tls()),
        (Some(socket), ..) => return Ok(vec![ServerAddress::Socket(socket.clone())]),
        (None, [], None) => return Ok(vec![local_address(&arguments.config)]),
    };
    let urls: Vec<_> = text
        .split([',', ' ', '\n'])
        .filter(|url| !url.is_empty())
        .collect();
    if urls.is_empty() {
        return Err(Failure::new(
            format!("`{source}` names no node"),
            "for example `ha1,ha2`",
        ));
    }
    let parse = |url: &str| {
        let target = url.parse().map_err(|failure: Failure| Failure {
            message: format!("`{source}`: {failure}"),
            ..failure
        })?;
        match (target, &arguments.ca_file) {
            (target, None) => Ok(target),
            (ServerAddress::Tls(host, port, _), Some(file)) => {
                Ok(ServerAddress::Tls(host, port, file.clone()))
            }
            (_, Some(_)) => Err(ca_file_needs_tls()),
        }
    };
    urls.into_iter().map(parse).collect()
}

fn ca_file_needs_tls() -> Failure {
    Failure::new(
        "`--ca-file` needs TLS",
        "begin the URL of `--admin` with `https://`",
    )
}

fn local_address(config: &Path) -> ServerAddress {
    // The daemon may run although its file is missing or invalid by now.
    let configured = config::load_admin(config).and_then(|admin| local_target(&admin));
    configured.unwrap_or_else(|| ServerAddress::Socket(PathBuf::from(DEFAULT_SOCKET)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arguments() -> TargetArguments {
        TargetArguments {
            config: PathBuf::from("/nonexistent"),
            socket: None,
            admin: Vec::new(),
            ca_file: None,
            token_file: None,
        }
    }

    fn address(arguments: &TargetArguments) -> Result<ServerAddress, Failure> {
        Ok(addresses(arguments, None)?.remove(0))
    }

    #[test]
    fn the_variable_has_several_nodes_and_gives_way_to_the_options() {
        let at = |host: &str| ServerAddress::Tcp(host.to_owned(), 7781);
        let found = |arguments| addresses(&arguments, Some("ha1, http://ha2 ha3")).ok();
        assert_eq!(
            found(arguments()),
            Some(vec![at("ha1"), at("ha2"), at("ha3")])
        );
        let admin = vec!["a,b".into(), "c".into()];
        assert_eq!(
            found(TargetArguments {
                admin,
                ..arguments()
            }),
            Some(vec![at("a"), at("b"), at("c")])
        );
        let socket = Some(PathBuf::from("/run/a"));
        assert_eq!(
            found(TargetArguments {
                socket,
                ..arguments()
            }),
            Some(vec![ServerAddress::Socket("/run/a".into())])
        );
        assert_eq!(
            found(TargetArguments {
                admin: vec![",".into()],
                ..arguments()
            }),
            None
        );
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
            admin: vec!["http://ha2:7781".to_owned()],
            ..arguments()
        };
        assert_eq!(
            address(&admin).ok(),
            Some(ServerAddress::Tcp("ha2".to_owned(), 7781))
        );
        let wrong = TargetArguments {
            admin: vec!["ftp://ha2".to_owned()],
            ..arguments()
        };
        assert!(address(&wrong).is_err());
    }
}
