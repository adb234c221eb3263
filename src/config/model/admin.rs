//! `[admin]`: the listeners of the admin server.

use std::net::SocketAddr;
use std::path::PathBuf;

use super::words::Access;

/// `[admin]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Admin {
    /// The TCP address of the HTTP server; `None` for `""`.
    pub listen: Option<SocketAddr>,
    /// The server's Unix socket; `None` for `""`.
    pub socket: Option<PathBuf>,
    /// The file with the token for changes over TCP; `None` refuses them.
    pub token_file: Option<PathBuf>,
    /// What the clients of `node_port` may do, and other machines without the token at `listen`.
    pub node_access: Access,
    /// The listener on each node's own address.
    pub node_port: Option<NodePort>,
}

/// `admin.node_port` with its options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodePort {
    /// The TCP port.
    pub port: u16,
    /// The files of certificate and key, if it uses TLS.
    pub tls_files: Option<[PathBuf; 2]>,
}
