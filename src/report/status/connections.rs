//! The open connections of the nodes' proxies, for `chinthe connections`.

use std::cmp::Reverse;
use std::net::{IpAddr, SocketAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::model::MissingNode;
use super::phrases::duration_text;
use super::table::Table;
use super::text::bytes_text;
use chinthe_config::{IpNet, printable};

/// Selects clients or their connections. A field without a value selects all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientFilter {
    /// The name of the service.
    pub service: Option<String>,
    /// The client's network.
    pub client: Option<IpNet>,
    /// A network whose clients are left out.
    pub except: Option<IpNet>,
    /// The name of the backend. Only for connections.
    pub backend: Option<String>,
    /// The name of the node.
    pub node: Option<String>,
}

impl ClientFilter {
    /// Whether the filter selects the service with this name.
    pub fn has_service(&self, name: &str) -> bool {
        self.service
            .as_ref()
            .is_none_or(|selected| selected == name)
    }

    /// Whether the filter selects a client with this address.
    pub fn has_client(&self, address: IpAddr) -> bool {
        self.client.is_none_or(|network| network.contains(&address))
            && self
                .except
                .is_none_or(|network| !network.contains(&address))
    }
}

/// The document of `/api/v1/connections`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct ConnectionList {
    /// The connections, the oldest first.
    pub connections: Vec<Connection>,
    /// Whether the filter selects more than [`ConnectionList::MAX`] connections.
    pub truncated: bool,
    /// The number of connections that the kernel forwards. They are not listed.
    pub not_relayed: u64,
    /// The number of open connections that the missing nodes have reported, if they run.
    pub elsewhere: u64,
    /// A node is being upgraded, and has not listed the connections that its old daemon still has.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_incomplete: bool,
    /// The nodes that were not asked, or have not answered.
    pub missing: Vec<MissingNode>,
    /// Those of them that have ignored each repetition of the question.
    #[serde(skip)]
    pub silent: Vec<String>,
}

/// An open TCP connection or a UDP session of a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Connection {
    /// The node that relays it.
    pub node: String,
    /// The name of the service; `None` if a reload has removed it.
    pub service: Option<String>,
    /// `tcp` or `udp`.
    pub protocol: String,
    /// The client's address, from the PROXY header if there was one.
    pub client: SocketAddr,
    /// The TLS server name that the client has asked for; `None` unless names choose the service.
    pub server_name: Option<String>,
    /// The name of the backend; `None` while the client waits for one, or if a reload has removed
    /// it.
    pub backend: Option<String>,
    /// The backend's address; `None` while the client waits for one.
    pub backend_address: Option<SocketAddr>,
    /// The address and port from which the backend sees the connection.
    pub seen_as: Option<SocketAddr>,
    /// Milliseconds since the client was accepted.
    pub age_ms: u64,
    /// Milliseconds since the last byte in either direction.
    pub idle_ms: u64,
    /// Bytes from the client.
    pub bytes_in: u64,
    /// Bytes to the client; with TCP, those that it has acknowledged.
    pub bytes_out: u64,
}

impl ConnectionList {
    /// The most connections in a list. Their JSON has about 5 MB.
    pub const MAX: usize = 20_000;

    /// Adds connections, and keeps the oldest ones.
    pub fn extend(&mut self, connections: impl IntoIterator<Item = Connection>) {
        let mut connections = connections.into_iter().peekable();
        while connections.peek().is_some() {
            self.connections
                .extend(connections.by_ref().take(Self::MAX));
            self.connections.sort_by_key(|one| Reverse(one.age_ms));
            self.truncated |= self.connections.len() > Self::MAX;
            self.connections.truncate(Self::MAX);
        }
    }

    /// The list as a table that is `width` characters wide at most.
    pub fn render(&self, width: usize) -> String {
        let mut table = Table::new([
            "SERVICE",
            "CLIENT",
            "NODE",
            "SEEN AS",
            "BACKEND",
            "ADDRESS",
            "AGE",
            "IDLE",
            "IN",
            "OUT",
            "SERVER NAME",
        ]);
        let or_dash = |value: Option<String>| value.unwrap_or_else(|| "-".to_owned());
        let address = |address: Option<SocketAddr>| or_dash(address.map(|one| one.to_string()));
        for connection in &self.connections {
            table.row([
                or_dash(connection.service.clone()),
                connection.client.to_string(),
                connection.node.clone(),
                address(connection.seen_as),
                or_dash(connection.backend.clone()),
                address(connection.backend_address),
                duration_text(connection.age_ms / 1000),
                duration_text(connection.idle_ms / 1000),
                bytes_text(connection.bytes_in),
                bytes_text(connection.bytes_out),
                connection.server_name.clone().unwrap_or_default(),
            ]);
        }
        table.omit_if_all("SERVER NAME", "");
        let mut text = String::new();
        table.write(&mut text, width);
        let notes = [
            (self.connections.is_empty()).then(|| "no open connection was found".to_owned()),
            (self.not_relayed > 0).then(|| {
                format!("connections that the kernel forwards are not listed: {}", self.not_relayed)
            }),
            self.truncated.then(|| {
                format!(
                    "the list is cut short after the oldest {}; select with a service, `--client`, `--backend` or `--node`",
                    Self::MAX
                )
            }),
        ];
        let missing = self.missing.iter().map(MissingNode::note);
        text + &notes_text(notes.into_iter().flatten().chain(missing))
    }
}

impl MissingNode {
    /// The sentence below a list.
    pub fn note(&self) -> String {
        format!(
            "the clients of `{}` are not listed: {}",
            self.node, self.reason
        )
    }
}

/// The lines below a table.
pub(super) fn notes_text(notes: impl Iterator<Item = String>) -> String {
    let lines: String = notes
        .map(|note| format!("note: {}\n", printable(&note)))
        .collect();
    if lines.is_empty() {
        lines
    } else {
        format!("\n{lines}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connection(age_ms: u64) -> Connection {
        Connection {
            node: "ha1".into(),
            service: Some("db".into()),
            protocol: "tcp".into(),
            client: ([192, 0, 2, 7], 50000).into(),
            server_name: None,
            backend: Some("db1".into()),
            backend_address: Some(([192, 0, 2, 11], 5432).into()),
            seen_as: Some(([192, 0, 2, 21], 43732).into()),
            age_ms,
            idle_ms: 2000,
            bytes_in: 1,
            bytes_out: 2,
        }
    }

    #[test]
    fn a_list_keeps_the_oldest_connections_and_says_when_it_is_cut_short() {
        let (mut list, max) = (ConnectionList::default(), ConnectionList::MAX as u64);
        list.extend((0..max).map(connection));
        assert!(!list.truncated && !list.render(200).contains("note"));
        list.extend([connection(max)]);
        let ages = list.connections.iter().map(|one| one.age_ms);
        assert!(ages.eq((1..=max).rev()));
        assert!(list.render(200).contains("note: the list is cut short"));
    }

    #[test]
    fn the_text_leads_from_what_the_backend_sees_to_the_client_and_names_a_missing_node() {
        let list = ConnectionList {
            connections: vec![connection(61_000)],
            missing: vec![MissingNode {
                node: "ha2".into(),
                reason: "it doesn't answer".into(),
            }],
            ..ConnectionList::default()
        };
        let text = list.render(200);
        let row: Vec<_> = text.lines().nth(1).unwrap().split_whitespace().collect();
        assert_eq!(
            row[..4],
            ["db", "192.0.2.7:50000", "ha1", "192.0.2.21:43732"]
        );
        assert!(text.ends_with("note: the clients of `ha2` are not listed: it doesn't answer\n"));
    }
}
