//! The clients of all nodes, and the blocks. The script fetches them with the token.

use std::cmp::Reverse;

use maud::{Markup, html};

use super::controls::{May, allowed};
use super::phrases::{sort_button, until, with_names};
use crate::admin::overrides::{OverrideEntry, OverrideList, OverrideSetting, network_text};
use crate::status::{Client, ClientList, list};
use chinthe_config::IpNet;
use chinthe_core::OverrideTarget;

/// A block in force.
struct Block<'a> {
    network: IpNet,
    /// `None` for all services.
    service: Option<&'a str>,
    /// The services in which the owner has ended a block for all.
    except: Vec<&'a String>,
    entry: &'a OverrideEntry,
}

impl Block<'_> {
    fn covers(&self, client: &Client) -> bool {
        self.network.contains(&client.address)
            && self.service.is_none_or(|name| name == client.service)
            && !self.except.contains(&&client.service)
    }
}

/// `sort` names a column. Without one, the client with the most open connections comes first.
pub(super) fn section(
    mut list: ClientList,
    overrides: &OverrideList,
    sort: &str,
    may: May<'_>,
) -> Markup {
    list.clients.sort_by_key(|client| {
        let rank = match sort {
            "address" => (0, 0),
            "new" => (client.new, client.open),
            "refused" => (client.refused, client.open),
            _ => (client.open, client.new),
        };
        (Reverse(rank), client.address)
    });
    let blocks = blocks(overrides);
    html! {
        details #client-list {
            summary { h2 { "Clients of all nodes" } }
            (block_table(&blocks, may))
            div #client-table.wide tabindex="0" role="region" aria-label="Clients" hidden[list.clients.is_empty()] {
                table {
                    thead {
                        tr {
                            th { (sort_button("address", "Client", sort)) }
                            th { "Service" }
                            th { (sort_button("", "Open", sort)) }
                            th { (sort_button("new", "New in a minute", sort)) }
                            th { (sort_button("refused", "Refused", sort)) }
                            th { "Last refusal" } th { "Nodes" } td {}
                        }
                    }
                    tbody {
                        @for client in &list.clients {
                            @let is_blocked = blocks.iter().any(|block| block.covers(client));
                            tr id=(format!("client-{}-{}", client.service, client.address)) {
                                th scope="row" { (client.address) @if is_blocked { " " span.changed { "blocked" } } }
                                td { (client.service) }
                                td data-label="Open" { (client.open) }
                                td data-label="New in a minute" { (client.new) }
                                td data-label="Refused" { (client.refused) }
                                td data-label="Last refusal" { (client.refusal_text()) }
                                td data-label="Nodes" { (client.nodes_text()) }
                                td.action { @if !is_blocked { (menu(true, client.address.into(), Some(&client.service), may)) } }
                            }
                        }
                    }
                }
            }
            @for note in list.notes() { p.remark { (with_names(&note)) } }
        }
    }
}

fn blocks(overrides: &OverrideList) -> Vec<Block<'_>> {
    let blocks = overrides
        .entries
        .iter()
        .filter_map(|entry| match &entry.target {
            OverrideTarget::Client { network, service }
                if entry.setting == OverrideSetting::Blocked(true) =>
            {
                Some(Block {
                    network: *network,
                    service: service.as_deref(),
                    except: if service.is_none() {
                        exceptions(entry, overrides)
                    } else {
                        Vec::new()
                    },
                    entry,
                })
            }
            _ => None,
        });
    blocks.collect()
}

fn block_table(blocks: &[Block<'_>], may: May<'_>) -> Markup {
    html! {
        div #blocks.wide tabindex="0" role="region" aria-label="Blocks" hidden[blocks.is_empty()] {
            table {
                thead {
                    tr { @for title in ["Blocked", "Service", "Until", "Owner", "By", "Reason"] { th { (title) } } td {} }
                }
                tbody {
                    @for Block { network, service, except, entry } in blocks {
                        tr id=(format!("block-{}-{network}{}", service.unwrap_or("*"), list("-", &entry.owner, ""))) {
                            th scope="row" { (network_text(network)) }
                            td { (service.unwrap_or("all")) (list(", except ", except, ", ")) }
                            td data-label="Until" { (until(entry.expires)) }
                            td data-label="Owner" { (entry.owner.as_deref().unwrap_or("–")) }
                            td.text data-label="By" { (entry.author.as_deref().unwrap_or("an operator")) }
                            td.text data-label="Reason" { (entry.reason.as_deref().unwrap_or("–")) }
                            td.action { (menu(false, *network, *service, may)) }
                        }
                    }
                }
            }
        }
    }
}

/// The services that a block for all services leaves out.
fn exceptions<'a>(block: &OverrideEntry, overrides: &'a OverrideList) -> Vec<&'a String> {
    let ended = overrides
        .entries
        .iter()
        .filter(|entry| entry.owner == block.owner && entry.since >= block.since)
        .filter_map(|entry| match (&block.target, &entry.target) {
            (
                OverrideTarget::Client { network: own, .. },
                OverrideTarget::Client { network, service },
            ) if network == own && entry.setting == OverrideSetting::Blocked(false) => {
                service.as_ref()
            }
            _ => None,
        });
    ended.collect()
}

fn menu(blocks: bool, network: IpNet, service: Option<&str>, may: May<'_>) -> Markup {
    let target = OverrideTarget::Client {
        network,
        service: service.map(str::to_owned),
    };
    let offer = (
        if blocks { "block" } else { "unblock" },
        OverrideSetting::Blocked(blocks),
    );
    let name = network_text(&network);
    html! {
        @if let Some(actions) = allowed(&target, [offer], may) {
            button.menu data-kind="client" data-name=(name) data-service=[service] data-actions=(actions)
                aria-label=(format!("actions for {name} in {}", service.unwrap_or("all services"))) {}
        }
    }
}
