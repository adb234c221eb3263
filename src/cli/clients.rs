//! `chinthe connections` and `chinthe clients`: the clients of all nodes.

use std::net::IpAddr;

use super::admin_target;
use super::arguments::{ClientsArguments, ConnectionsArguments};
use crate::output::{Screen, print};
use chinthe_config::{ErrorReport, Failure, parse_network};
use chinthe_report::admin::{fetch_clients, fetch_connections};
use chinthe_report::status::ClientFilter;

pub(super) fn connections(arguments: &ConnectionsArguments) -> Result<(), ErrorReport> {
    let common = &arguments.common;
    let mut filter = filter(common)?;
    filter.backend.clone_from(&arguments.backend);
    // The other commands name a backend in this form.
    if let Some((service, backend)) = arguments
        .backend
        .as_ref()
        .and_then(|name| name.split_once('/'))
    {
        filter.service = filter
            .service
            .or((service != "*").then(|| service.to_owned()));
        filter.backend = Some(backend.to_owned());
    }
    let (json, list) =
        fetch_connections(&admin_target::target_with_token(&common.target)?, &filter)?;
    print(&if common.json {
        json
    } else {
        list.render(width())
    })
}

pub(super) fn clients(arguments: &ClientsArguments) -> Result<(), ErrorReport> {
    let filter = filter(arguments)?;
    let (json, list) = fetch_clients(
        &admin_target::target_with_token(&arguments.target)?,
        &filter,
    )?;
    print(&if arguments.json {
        json
    } else {
        list.render(width())
    })
}

fn filter(arguments: &ClientsArguments) -> Result<ClientFilter, Failure> {
    if let Some(address) = arguments
        .service
        .as_ref()
        .filter(|name| name.parse::<IpAddr>().is_ok())
    {
        return Err(Failure::new(
            format!("`{address}` is not the name of a service"),
            format!("use `--client {address}`"),
        ));
    }
    Ok(ClientFilter {
        service: arguments.service.clone(),
        client: arguments.client.as_deref().map(parse_network).transpose()?,
        node: arguments.node.clone(),
        ..ClientFilter::default()
    })
}

fn width() -> usize {
    Screen::of(&std::io::stdout()).width
}
