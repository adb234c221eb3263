//! The clients of all nodes, and the blocks. The script fetches them with the token.

use maud::{Markup, html};

use super::with_names;
use crate::admin::overrides::{OverrideEntry, OverrideList, OverrideSetting, network_text};
use crate::status::{ClientList, list};
use chinthe_core::OverrideTarget;

pub(super) fn section(mut list: ClientList, overrides: &OverrideList) -> Markup {
    // An order by the numbers would move the rows at each update.
    list.clients
        .sort_by(|a, b| (&a.service, a.address).cmp(&(&b.service, b.address)));
    html! {
        section #clients aria-label="Clients" {
            details #client-list {
                summary { h2 { "Clients of all nodes" } }
                div.wide tabindex="0" role="region" aria-label="Clients" hidden[list.clients.is_empty()] {
                    table {
                        thead {
                            tr { @for title in ["Client", "Service", "Open", "New in a minute", "Refused", "Last refusal", "Nodes", "Action"] { th scope="col" { (title) } } }
                        }
                        tbody {
                            @for client in &list.clients {
                                tr id=(format!("client-{}-{}", client.service, client.address)) {
                                    th scope="row" { (client.address) }
                                    td { (client.service) }
                                    td data-label="Open" { (client.open) }
                                    td data-label="New in a minute" { (client.new) }
                                    td data-label="Refused" { (client.refused) }
                                    td data-label="Last refusal" { (client.refusal_text()) }
                                    td data-label="Nodes" { (client.nodes_text()) }
                                    td { (button("block", &client.address.to_string(), Some(&client.service))) }
                                }
                            }
                        }
                    }
                }
                @for note in list.notes() { p.more { (with_names(&note)) } }
                (blocks(overrides))
            }
        }
    }
}

fn blocks(overrides: &OverrideList) -> Markup {
    let blocks = overrides
        .entries
        .iter()
        .filter_map(|entry| match &entry.target {
            OverrideTarget::Client { network, service }
                if entry.setting == OverrideSetting::Blocked(true) =>
            {
                Some((network_text(network), service.as_deref(), entry))
            }
            _ => None,
        });
    let blocks: Vec<_> = blocks.collect();
    html! {
        div #blocks.wide tabindex="0" role="region" aria-label="Blocks" hidden[blocks.is_empty()] {
            table {
                thead {
                    tr { @for title in ["Blocked", "Service", "Until", "Owner", "Reason", "Action"] { th scope="col" { (title) } } }
                }
                tbody {
                    @for (network, service, entry) in &blocks {
                        tr id=(format!("block-{}-{network}{}", service.unwrap_or("*"), list("-", &entry.owner, ""))) {
                            th scope="row" { (network) }
                            td { (service.map_or_else(|| all_services(entry, overrides), str::to_owned)) }
                            td data-label="Until" { (entry.expires.map_or_else(|| "no end".into(), |until| format!("{until:.0}"))) }
                            td data-label="Owner" { (entry.owner.as_deref().unwrap_or("-")) }
                            td data-label="Reason" { (entry.reason.as_deref().unwrap_or("-")) }
                            td { (button("unblock", network, *service)) }
                        }
                    }
                }
            }
        }
    }
}

/// The services of a block for all services.
fn all_services(block: &OverrideEntry, overrides: &OverrideList) -> String {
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
    format!("all{}", list(", except ", ended, ", "))
}

fn button(action: &str, network: &str, service: Option<&str>) -> Markup {
    html! {
        button type="button" data-kind="client" data-name=(network) data-service=[service] data-state=(action)
            aria-label=(format!("{action} {network} in {}", service.unwrap_or("all services"))) { (action) }
    }
}
