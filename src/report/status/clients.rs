//! Who uses each service and who is refused, for `chinthe clients`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::connections::notes_text;
use super::model::MissingNode;
use super::phrases::duration_text;
use super::schemas::DateTime;
use super::table::Table;

/// The document of `/api/v1/clients`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct ClientList {
    /// Ordered by service, and then the busiest first.
    pub clients: Vec<Client>,
    /// Whether there are further clients, which are among the first in no respect.
    pub truncated: bool,
    /// The selected services whose clients the kernel forwards. Those are not listed.
    pub not_relayed: Vec<String>,
    /// The nodes that were not asked, or have not answered.
    pub missing: Vec<MissingNode>,
}

/// One address at one service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Client {
    /// The name of the service.
    pub service: String,
    /// The client's address, from the PROXY header if there was one.
    pub address: IpAddr,
    /// Up to [`Client::MAX_NAMES`] of the TLS server names that it has asked for.
    pub server_names: BTreeSet<String>,
    /// Its open connections and UDP sessions.
    pub open: u64,
    /// Those that it has begun in the last minute, without those refused because of its address.
    pub new: u64,
    /// How often it was refused since it has been among the latest refused addresses.
    pub refused: u64,
    /// `None` if it is not among these.
    pub last_refusal: Option<LastRefusal>,
    /// The nodes that have counted any of this.
    pub nodes: BTreeSet<String>,
}

/// Why and when a client was last refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LastRefusal {
    /// As in the connection log and the metrics, such as `source_limit`.
    pub reason: String,
    /// Milliseconds since then.
    pub age_ms: u64,
    /// The time, on the clock of the node that answers.
    #[schemars(with = "DateTime")]
    pub at: Timestamp,
}

impl Client {
    /// A client can invent any number of server names.
    pub const MAX_NAMES: usize = 3;

    /// Whether it has a connection, or has had one in the last minute.
    pub const fn is_present(&self) -> bool {
        self.open > 0 || self.new > 0
    }

    /// Such as `source_limit, 12s ago`.
    pub(crate) fn refusal_text(&self) -> String {
        self.last_refusal.as_ref().map_or_else(
            || "-".to_owned(),
            |last| format!("{}, {} ago", last.reason, duration_text(last.age_ms / 1000)),
        )
    }

    pub(crate) fn nodes_text(&self) -> String {
        super::phrases::list("", &self.nodes, ",")
    }

    fn add(&mut self, other: Self) {
        self.open = self.open.saturating_add(other.open);
        self.new = self.new.saturating_add(other.new);
        self.refused = self.refused.saturating_add(other.refused);
        let refusals = self
            .last_refusal
            .take()
            .into_iter()
            .chain(other.last_refusal);
        self.last_refusal = refusals.min_by_key(|last| last.age_ms);
        self.nodes.extend(other.nodes);
        self.server_names.extend(other.server_names);
        while self.server_names.len() > Self::MAX_NAMES {
            self.server_names.pop_last();
        }
    }
}

impl ClientList {
    /// Adds up the rows of each address. Of each service it keeps the first `count` addresses by open
    /// connections, by new ones, and by the time of their last refusal.
    pub fn of_first(rows: impl IntoIterator<Item = Client>, count: usize) -> Self {
        let mut rows = Vec::from_iter(rows);
        rows.sort_by(|a, b| (&a.service, a.address).cmp(&(&b.service, b.address)));
        let mut services: BTreeMap<String, Vec<Client>> = BTreeMap::new();
        for row in rows {
            let clients = services.entry(row.service.clone()).or_default();
            match clients
                .last_mut()
                .filter(|last| last.address == row.address)
            {
                Some(last) => last.add(row),
                None => clients.push(row),
            }
        }
        let mut list = Self::default();
        for mut clients in services.into_values() {
            let ranks: [fn(&Client) -> u64; 3] = [
                |client| (client.last_refusal.as_ref()).map_or(0, |last| u64::MAX - last.age_ms),
                |client| client.new,
                |client| client.open,
            ];
            let mut kept = BTreeSet::new();
            // The sort is stable, so the earlier ranks break the ties of the last one.
            for rank in ranks {
                clients.sort_by_key(|client| Reverse(rank(client)));
                let first = clients.iter().take(count).filter(|client| rank(client) > 0);
                kept.extend(first.map(|client| client.address));
            }
            list.truncated |= kept.len() < clients.len();
            clients.retain(|client| kept.contains(&client.address));
            list.clients.append(&mut clients);
        }
        list
    }

    /// The services of which this list has at least two present clients, and `others` has none.
    pub fn services_without_others<'a>(&'a self, others: &Self) -> Vec<&'a str> {
        let mut present: BTreeMap<&str, usize> = BTreeMap::new();
        for client in self.clients.iter().filter(|client| client.is_present()) {
            *present.entry(&client.service).or_default() += 1;
        }
        for other in others.clients.iter().filter(|client| client.is_present()) {
            present.remove(&*other.service);
        }
        present.retain(|_, count| *count >= 2);
        present.into_keys().collect()
    }

    /// What the list lacks.
    pub(crate) fn notes(&self) -> impl Iterator<Item = String> {
        let notes = [
            (self.clients.is_empty()).then(|| "no client was found; `chinthe status` shows blocks, and full services whose clients wait unseen".to_owned()),
            self.truncated.then(|| {
                "only the busiest and the latest refused addresses are listed; `chinthe clients --client` finds another one".to_owned()
            }),
        ];
        let forwarded = (self.not_relayed.iter()).map(|name| {
            format!("the kernel forwards the clients of `{name}`, so they are not listed")
        });
        let missing = self.missing.iter().map(MissingNode::note);
        notes.into_iter().flatten().chain(forwarded).chain(missing)
    }

    /// The list as a table that is `width` characters wide at most.
    pub fn render(&self, width: usize) -> String {
        let mut table = Table::new([
            "SERVICE",
            "CLIENT",
            "OPEN",
            "NEW/MIN",
            "REFUSED",
            "LAST REFUSAL",
            "NODES",
            "SERVER NAMES",
        ]);
        for client in &self.clients {
            table.row([
                client.service.clone(),
                client.address.to_string(),
                client.open.to_string(),
                client.new.to_string(),
                client.refused.to_string(),
                client.refusal_text(),
                client.nodes_text(),
                super::phrases::list("", &client.server_names, ","),
            ]);
        }
        table.omit_if_all("SERVER NAMES", "");
        let mut text = String::new();
        table.write(&mut text, width);
        text + &notes_text(self.notes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `refused_ms` is the age of a refusal, and also its reason.
    fn row(
        service: &str,
        host: u8,
        node: &str,
        [open, new]: [u64; 2],
        refused_ms: Option<u64>,
    ) -> Client {
        Client {
            service: service.into(),
            address: [192, 0, 2, host].into(),
            server_names: BTreeSet::new(),
            open,
            new,
            refused: refused_ms.is_some().into(),
            last_refusal: refused_ms.map(|age_ms| LastRefusal {
                reason: age_ms.to_string(),
                age_ms,
                at: Timestamp::UNIX_EPOCH,
            }),
            nodes: [node.to_owned()].into(),
        }
    }

    #[test]
    fn the_numbers_of_all_nodes_add_up_and_the_last_refusal_counts() {
        let rows = [
            row("db", 1, "ha1", [2, 10], Some(500)),
            row("web", 1, "ha1", [1, 1], None),
            row("db", 1, "ha2", [3, 20], Some(100)),
        ];
        let expected = Client {
            refused: 2,
            nodes: ["ha1".into(), "ha2".into()].into(),
            ..row("db", 1, "", [5, 30], Some(100))
        };
        let list = ClientList::of_first(rows.clone(), 1);
        assert_eq!(list.clients, [expected, rows[1].clone()]);
        assert!(!list.truncated);
    }

    #[test]
    fn a_service_keeps_its_first_clients_by_open_and_new_connections_and_by_refusals() {
        let rows = [
            row("db", 1, "ha1", [1, 1], Some(900)),
            row("db", 2, "ha1", [0, 0], Some(100)),
            row("db", 3, "ha1", [0, 50], None),
            row("db", 4, "ha1", [8, 0], None),
        ];
        let list = ClientList::of_first(rows.clone(), 1);
        assert_eq!(list.clients, [3, 2, 1].map(|at| rows[at].clone()));
        assert!(list.truncated);
    }

    #[test]
    fn a_network_has_all_clients_of_a_service_if_two_are_present_and_no_other_is() {
        let list = |rows: &[(&str, u8, [u64; 2])]| {
            let row = |(service, host, counts): &(&str, u8, _)| {
                row(service, *host, "ha1", *counts, Some(1))
            };
            ClientList::of_first(rows.iter().map(row), 10)
        };
        let inside = list(&[
            ("all", 1, [1, 0]),
            ("all", 2, [0, 1]),
            ("one", 1, [5, 5]),
            ("one", 2, [0, 0]),
            ("some", 1, [1, 1]),
            ("some", 2, [1, 1]),
        ]);
        let outside = list(&[("all", 9, [0, 0]), ("some", 9, [0, 1])]);
        assert_eq!(inside.services_without_others(&outside), ["all"]);
    }
}
