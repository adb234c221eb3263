//! The open connections of a node's proxy, for `chinthe connections`.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::phrases::duration_text;
use super::table::Table;
use super::text::bytes_text;

/// The document of `/api/v1/connections`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ProxyConnections {
    /// The connections, the oldest first.
    pub connections: Vec<Connection>,
    /// Whether the list is incomplete, because the node has more than [`ProxyConnections::MAX`]
    /// connections.
    pub truncated: bool,
    /// The number of this node's UDP sessions and kernel-forwarded connections. They are not
    /// listed.
    pub not_relayed: u64,
    /// The number of open connections on the other nodes.
    pub elsewhere: u64,
}

/// An open TCP connection of a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    /// The name of the service; `None` if a reload has removed it.
    pub service: Option<String>,
    /// The client's address, from the PROXY header if there was one.
    pub client: SocketAddr,
    /// The name of the backend; `None` while the client waits for one, or if a reload has removed
    /// it.
    pub backend: Option<String>,
    /// The backend's address; `None` while the client waits for one.
    pub backend_address: Option<SocketAddr>,
    /// Milliseconds since the client was accepted.
    pub age_ms: u64,
    /// Bytes from the client.
    pub bytes_in: u64,
    /// Bytes to the client that it has acknowledged.
    pub bytes_out: u64,
}

impl ProxyConnections {
    /// The most connections in a list. Their JSON has about 4 MB.
    pub const MAX: usize = 20_000;

    /// The list as a table that is `width` characters wide at most.
    pub fn render(&self, width: usize) -> String {
        let mut table = Table::new([
            "SERVICE", "CLIENT", "BACKEND", "ADDRESS", "AGE", "IN", "OUT",
        ]);
        let or_dash = |value: Option<String>| value.unwrap_or_else(|| "-".to_owned());
        for connection in &self.connections {
            table.row([
                or_dash(connection.service.clone()),
                connection.client.to_string(),
                or_dash(connection.backend.clone()),
                or_dash(
                    connection
                        .backend_address
                        .map(|address| address.to_string()),
                ),
                duration_text(connection.age_ms / 1000),
                bytes_text(connection.bytes_in),
                bytes_text(connection.bytes_out),
            ]);
        }
        let mut text = String::new();
        table.write(&mut text, width);
        let mut notes = Vec::new();
        if self.connections.is_empty() {
            notes.push("no TCP client is connected to the proxy of this node".to_owned());
            if self.elsewhere > 0 {
                notes.push(format!(
                    "other nodes have open connections: {}; run this command there",
                    self.elsewhere
                ));
            }
        }
        if self.not_relayed > 0 {
            notes.push(format!(
                "UDP sessions and connections that the kernel forwards are not listed: {}",
                self.not_relayed
            ));
        }
        if self.truncated {
            notes.push("the node has more connections than this list can have".into());
        }
        if !notes.is_empty() {
            text.push('\n');
        }
        text.extend(notes.iter().map(|note| format!("note: {note}\n")));
        text
    }
}
