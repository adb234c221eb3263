//! The health check of a backend, or of a `[[check]]` that asks a server.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use chinthe_model::{CheckFailure, ProxyHeader};

use super::steps::Step;
use super::words::MysqlLogin;

/// `service.check`, with the values of `service.backend.check`
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HealthCheck {
    /// What a check does.
    pub kind: HealthCheckKind,
    /// The address that is checked; `None` for the backend's own.
    pub address: Option<IpAddr>,
    /// The port that is checked; `None` for the backend's own.
    pub port: Option<u16>,
    /// From the end of one check to the start of the next.
    pub interval: Duration,
    /// The interval while the backend is down.
    pub interval_down: Duration,
    /// The interval while the backend is going down or coming up.
    pub interval_fast: Duration,
    /// The longest check; with `connect_timeout`, the longest time after a connect.
    pub timeout: Duration,
    /// The longest connect, with its TLS handshake; `None` if it is a part of `timeout`.
    pub connect_timeout: Option<Duration>,
    /// Successes in a row after which a backend is up.
    pub rise: u32,
    /// Failures in a row after which a backend is down.
    pub fall: u32,
    /// The header with which a check begins that sends something.
    pub proxy_header: Option<ProxyHeader>,
    /// Whether the header is the one that the backend's clients get.
    pub has_header_of_backend: bool,
    /// The options of encrypted connections.
    pub tls: TlsOptions,
    /// The agent that is asked in addition.
    pub agent: Option<AgentCheck>,
    /// The HTTP status with which a backend asks for no new connections.
    pub drain_status: Option<u16>,
    /// How many bytes of an answer the steps compare; `None` for the default.
    pub max_bytes: Option<usize>,
    /// Whether malformed HTTP fails, and an agent's share is rounded to a whole weight.
    pub is_strict: bool,
    /// Whether the check is meant to succeed on one node only.
    pub passes_on_one: bool,
    /// Whether the check asks for a role, so that some backends are meant to fail it.
    pub tests_role: bool,
    /// How long the share of a backend grows after it is up again; zero for not at all.
    pub slow_start: Duration,
}

impl HealthCheck {
    /// Whether the check has failed only because the server has another role than the check asks for,
    /// such as replica instead of primary. That needs `tests_role` or `passes_on = "one"`, and a reply.
    pub fn shows_other_role(&self, failure: &CheckFailure) -> bool {
        (self.tests_role || self.passes_on_one)
            && failure.is_unexpected_reply()
            && !failure.is_broken_command()
    }
}

/// `service.check.type`
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum HealthCheckKind {
    /// SYN, SYN-ACK, RST: the backend's program doesn't see a connection.
    #[default]
    Connect,
    /// A conversation over a connection.
    Talk {
        /// Whether the connection is encrypted.
        tls: bool,
        /// What is sent and expected.
        protocol: Protocol,
    },
    /// Datagrams and their answers; may be empty. Has only [`Step::Send`] and
    /// [`Expected::Bytes`](super::Expected::Bytes).
    Udp(Vec<Step>),
    /// A command, which succeeds with exit status 0. Never empty.
    Exec(Vec<String>),
    /// No check: the backend counts as up.
    None,
}

/// What is sent and expected in [`HealthCheckKind::Talk`]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Protocol {
    /// `service.check.steps`; may be empty.
    Steps(Vec<Step>),
    /// A request and its answer.
    Http(HttpCheck),
    /// The first message of SSL 3.0.
    TlsHello,
    /// `PING`.
    Redis,
    /// `EHLO`.
    Smtp,
    /// The greeting, and a login without a password.
    Mysql {
        /// `None` if a refused login is enough.
        user: Option<String>,
        /// The database that the login names.
        database: Option<String>,
        /// `None` for a complete login.
        login: Option<MysqlLogin>,
    },
    /// The start of a session.
    Postgres {
        /// The user of the session.
        user: String,
        /// `None` if the answer to the user's name is enough.
        database: Option<String>,
    },
}

/// The options of `type = "http"`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpCheck {
    /// The method.
    pub method: String,
    /// Path and query.
    pub path: String,
    /// The `Host` header; `None` for the backend's host.
    pub host: Option<String>,
    /// The whole request, which replaces the three fields above.
    pub request: Option<String>,
    /// What follows the request: `status`, `body`, and then `steps`.
    pub steps: Vec<Step>,
}

/// The options of a check's encrypted connections
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TlsOptions {
    /// The name of the server (SNI): empty for none, `None` for the host of the request or of the
    /// backend.
    pub server_name: Option<String>,
    /// The offered protocols.
    pub alpn: Vec<String>,
    /// What the check shows to a server that asks for it.
    pub certificate: Option<ClientCertificate>,
    /// The issuers of which the server needs a certificate; `None` to accept any certificate.
    pub authorities: Option<Authorities>,
}

impl TlsOptions {
    /// The files that these options name.
    pub fn files(&self) -> impl Iterator<Item = &PathBuf> {
        let own = self.certificate.iter().flat_map(|own| &own.files);
        own.chain(self.authorities.iter().map(|trusted| &trusted.file))
    }
}

/// `service.check.ca_file`
#[derive(Clone, PartialEq, Eq)]
pub struct Authorities {
    /// The PEM file.
    pub file: PathBuf,
    /// The file's certificates in DER, shared by all checks that name the file. Empty until the
    /// daemon has read them.
    pub certificates: Arc<[Vec<u8>]>,
}

/// Leaves out the certificates, which can be hundreds.
impl fmt::Debug for Authorities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file.fmt(f)
    }
}

/// `service.check.certificate_file` and `key_file`
#[derive(Clone, PartialEq, Eq)]
pub struct ClientCertificate {
    /// The files with the chain and with the key. They can be the same.
    pub files: [PathBuf; 2],
    /// The contents of both files. They are empty until the daemon has read them.
    pub contents: [Vec<u8>; 2],
}

/// Leaves out the key.
impl fmt::Debug for ClientCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.files.fmt(f)
    }
}

/// `service.check.agent_port` and its options
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentCheck {
    /// `None` for the backend's address.
    pub address: Option<IpAddr>,
    /// The agent's port.
    pub port: u16,
    /// What the agent gets first; may be empty.
    pub send: String,
    /// The time between two questions, and the time for an answer.
    pub interval: Duration,
}
