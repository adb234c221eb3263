//! The admin server (HTTP over TCP and a Unix socket), and the client for it.
//!
//! ```text
//!   client ──HTTP──> server ──> routes ──> endpoints (*_api, page) ──> Daemon
//!                    connections  paths                                implemented by the node
//! ```
//!
//! The server shows the state of the daemon and passes on what operators ask for. It decides
//! nothing itself. `access` decides what each request may do and see.

mod access;
mod bind;
mod client;
mod context;
mod daemon;
mod event_store;
mod events;
mod events_api;
mod history_api;
mod host_names;
mod http;
mod local_node;
mod monitoring_api;
mod openapi;
mod operator_api;
mod overrides;
mod page;
mod reader;
mod routes;
mod server;
mod tls;
mod waiting;

pub use self::local_node::{DEFAULT_SOCKET, local_target};
pub use access::{Operator, parse_token, read_token};
pub use bind::{BindError, SocketListener, bind_socket, bind_tcp, tcp_failure};
pub use client::{
    AdminServer, ClientError, ServerAddress, adopt, fetch_baseline, fetch_clients,
    fetch_connections, fetch_events, fetch_service_status, fetch_status, fetch_status_json,
    fetch_status_of, fetch_usage, follow_events, forget, reload, report_refusal, set_override,
    upgrade,
};
pub use daemon::{
    AdoptRequest, AdoptResult, Daemon, Listed, OverrideRefused, OverrideResult, QUESTION_TIMEOUT,
    ReloadResult, ReloadScope, Reloaded, RequestCounts, Sources,
};
pub use event_store::{LogPosition, VersionVector};
pub use events::{EventList, EventLog, LogChanges, StoredEvent};
pub use host_names::HostNames;
pub use overrides::{
    OverrideEntry, OverrideList, OverrideReply, OverrideRequest, OverrideSetting, network_text,
    parse_backend, parse_blocked_network, parse_client, parse_close_after, parse_node,
    parse_override_duration, parse_owner, parse_reason, parse_vip, target_text,
};
pub use server::{Listeners, NodeListener, serve};
pub use tls::Certificate;

/// The fuzzing target: reads the bytes as the body and as the query of a request, and as a problem
/// document.
pub fn fuzz(bytes: &[u8]) {
    let _ = (OverrideRequest::parse(bytes), http::problem_detail(bytes));
    let _ = http::parameter(&String::from_utf8_lossy(bytes), "vip");
}
