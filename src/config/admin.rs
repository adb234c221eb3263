//! The table `[admin]`: the listeners of the admin server, and what their clients may do.

use std::net::SocketAddr;
use std::path::PathBuf;

use super::file::Section;
use super::report::Findings;

/// `[admin]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Admin {
    /// The TCP address of the HTTP server; `None` for `""`.
    pub listen: Option<SocketAddr>,
    /// Its Unix socket; `None` for `""`.
    pub socket: Option<PathBuf>,
    /// The file with the token for changes over TCP; `None` refuses them.
    pub token_file: Option<PathBuf>,
    /// The listener on each node's own address.
    pub node_port: Option<NodePort>,
}

/// `admin.node_port` with its options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodePort {
    /// The TCP port.
    pub port: u16,
    /// What its clients may do.
    pub access: Access,
    /// The files of certificate and key, if it uses TLS.
    pub tls_files: Option<[PathBuf; 2]>,
}

/// What clients of the admin server may do. Each level includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// Get metrics and health.
    Metrics,
    /// See everything.
    Read,
    /// Make changes.
    Write,
}

pub(super) fn admin(section: &Section, findings: &mut Findings<'_>) -> Admin {
    let path = |key| section.get::<String>(key).filter(|path| !path.is_empty()).map(PathBuf::from);
    let listen = section.get::<Option<SocketAddr>>("listen").flatten();
    let port = section.get::<i64>("node_port").and_then(|port| u16::try_from(port).ok());
    let access = match section.get::<String>("node_access").as_deref() {
        Some("write") => Access::Write,
        Some("read") => Access::Read,
        Some(_) | None => Access::Metrics,
    };
    // Otherwise the file would suggest a protection that no listener has.
    for (key, is_set, needed) in [
        ("node_access", access != Access::Metrics, "node_port"),
        ("certificate_file", section.has("certificate_file"), "node_port"),
        ("key_file", section.has("key_file"), "certificate_file"),
    ] {
        if is_set && !section.mentions(needed) {
            let message = format!("`admin.{key}` has no effect without `{needed}`");
            findings.absence(&section.span_of(key), message, format!("add `{needed}`, or remove `{key}`"));
        }
    }
    if listen.is_some_and(|listen| Some(listen.port()) == port && !listen.ip().is_loopback()) {
        let hint = "remove `listen`: its default is the loopback address".to_owned();
        findings.problem(
            &section.span_of("node_port"),
            "`admin.node_port` is also the port of `admin.listen`".into(),
            hint,
        );
    }
    let tls_files = path("certificate_file").map(|file| [file.clone(), path("key_file").unwrap_or(file)]);
    let node_port = port.map(|port| NodePort { port, access, tls_files });
    Admin { listen, socket: path("socket"), token_file: path("token_file"), node_port }
}
