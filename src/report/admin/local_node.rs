//! Where a command finds the admin server of the node on its own machine.

use super::client::ServerAddress;
use chinthe_config::Admin;

/// The socket of a node without a readable configuration.
pub const DEFAULT_SOCKET: &str = "/run/chinthe/admin.sock";

/// The Unix socket, otherwise the TCP address.
pub fn local_target(admin: &Admin) -> Option<ServerAddress> {
    let socket = admin.socket.clone().map(ServerAddress::Socket);
    socket.or_else(|| {
        admin
            .listen
            .map(|address| ServerAddress::Tcp(address.ip().to_string(), address.port()))
    })
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    #[test]
    fn a_node_without_a_socket_is_asked_over_tcp() {
        let listen = Some("127.0.0.1:7781".parse().expect("an address"));
        let mut admin = Admin {
            listen,
            socket: Some(PathBuf::from("/run/a")),
            token_file: None,
            tokens: Vec::new(),
            node_access: chinthe_config::Access::Metrics,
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
