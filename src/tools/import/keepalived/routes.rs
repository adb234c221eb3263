//! `virtual_routes`: they become the `routes` of a VIP.

use std::net::IpAddr;

use chinthe_config::{IpNet, MAX_ROUTES};

use super::file::Instance;
use super::values::{parse_host, without_prefix};
use crate::input::line::Line;
use crate::input::report::Report;
use crate::model::value::{Value, cell};

/// A line of `virtual_routes`.
#[derive(Default)]
struct Route<'s> {
    /// `None` for a default route.
    to: Option<IpNet>,
    is_ipv6: bool,
    via: Option<IpAddr>,
    source: Option<IpAddr>,
    device: Option<&'s str>,
    metric: Option<u32>,
}

/// Adds the routes in the `block` of an instance to its VIPs.
pub(super) fn read(block: &Line, vips: &mut [Instance], report: &mut Report) {
    let lists = block
        .children()
        .iter()
        .filter(|statement| statement.keyword() == "virtual_routes");
    for statement in lists.flat_map(Line::children) {
        let line = statement.number;
        let quoted = statement.quote();
        match parse(statement).and_then(|route| add(&route, vips)) {
            Ok(None) => {}
            Ok(Some((source, is_same))) => {
                let text =
                    format!("route {quoted}: the node's own connections on it come from {source}");
                if is_same {
                    report.note(line, text);
                } else {
                    report.left_out(line, text);
                }
            }
            Err(reason) => report.left_out(line, format!("route {quoted}: {reason}")),
        }
    }
}

fn parse(statement: &Line) -> Result<Route<'_>, String> {
    let mut words = statement.after(0);
    let mut route = Route::default();
    let mut has_destination = false;
    let address = |word: Option<&str>| word.and_then(parse_host).ok_or("not a valid address");
    while let Some(word) = words.next() {
        match word {
            "to" | "unicast" | "inet" => {}
            "inet6" => route.is_ipv6 = true,
            "via" | "gw" => {
                route.via = Some(address(words.find(|word| !word.starts_with("inet")))?);
            }
            "src" => route.source = Some(address(words.next())?),
            "dev" | "oif" => route.device = words.next(),
            "metric" | "priority" | "preference" => {
                let metric = words
                    .next()
                    .and_then(|word| word.parse().ok())
                    .ok_or("not a valid metric")?;
                route.metric = Some(metric).filter(|metric| *metric > 0);
            }
            "table" if matches!(words.next(), Some("main" | "254")) => {}
            "scope" if matches!(words.next(), Some("link" | "global" | "universe")) => {}
            _ if std::mem::replace(&mut has_destination, true) => {
                return Err(format!("`{word}` is not supported"));
            }
            "default" | "any" | "all" => {}
            "default6" => route.is_ipv6 = true,
            _ => {
                let network = word
                    .parse::<IpNet>()
                    .or_else(|_| word.parse::<IpAddr>().map(IpNet::from));
                route.to = Some(
                    network
                        .map_err(|_| format!("`{word}` is not supported"))?
                        .trunc(),
                );
            }
        }
    }
    let addresses = [route.to.map(|to| to.addr()), route.via, route.source]
        .into_iter()
        .flatten();
    route.is_ipv6 |= addresses.clone().any(|address| address.is_ipv6());
    if !has_destination
        || addresses
            .clone()
            .any(|address| address.is_ipv6() != route.is_ipv6)
    {
        return Err("it needs a destination, and addresses of one IP version".into());
    }
    Ok(route)
}

/// Adds a route to the VIP that suits it best. If the route gets a source address that its line
/// doesn't have, returns this address and whether the kernel has probably chosen the same one.
fn add(route: &Route<'_>, vips: &mut [Instance]) -> Result<Option<(IpAddr, bool)>, String> {
    let source_of = |vip: &Instance| {
        let mut addresses = vip
            .addresses
            .iter()
            .filter_map(|text| without_prefix(text).parse::<IpAddr>().ok());
        addresses.find(|address| address.is_ipv6() == route.is_ipv6)
    };
    // The kernel finds the interface of a gateway by itself.
    let has_gateway = route
        .via
        .is_some_and(|via| !matches!(via, IpAddr::V6(via) if via.is_unicast_link_local()));
    let is_on = |vip: &Instance| route.device.is_none_or(|device| device == vip.interface);
    let subnet_of = |vip: &Instance| {
        let mut subnets = vip
            .addresses
            .iter()
            .filter_map(|text| text.parse::<IpNet>().ok());
        subnets.find(|subnet| route.via.is_some_and(|via| subnet.contains(&via)))
    };
    let possible = vips.iter_mut().filter(|vip| has_gateway || is_on(vip));
    let (source, vip) = possible
        .filter_map(|vip| Some((source_of(vip)?, vip)))
        .min_by_key(|(_, vip)| (subnet_of(vip).is_none(), !is_on(vip)))
        .ok_or("the instance has no address of its IP version on its interface")?;
    if route
        .source
        .is_some_and(|own| own != source || route.is_ipv6)
    {
        return Err("only the first IPv4 address of a VIP can be the `src`".into());
    }
    let default = if route.is_ipv6 { "::/0" } else { "0.0.0.0/0" };
    let to = route
        .to
        .filter(|to| to.prefix_len() > 0)
        .map(|to| to.to_string());
    let to = to.unwrap_or_else(|| {
        if route.via.is_some() {
            "default"
        } else {
            default
        }
        .to_owned()
    });
    let mut cells = vec![cell("to", &to)];
    cells.extend(route.via.map(|via| cell("via", &via.to_string())));
    cells.extend(route.metric.map(|metric| cell("metric", metric)));
    let row = Value::Table(cells);
    if vip.routes.len() >= MAX_ROUTES {
        return Err(format!("chinthe has at most {MAX_ROUTES} routes"));
    }
    if !vip.routes.contains(&row) {
        vip.routes.push(row);
    }
    // The kernel chooses an address in the gateway's subnet, and prefers the node's own one.
    let is_same = subnet_of(vip).is_some_and(|subnet| {
        subnet.contains(&source)
            && !vip
                .source
                .iter()
                .chain(&vip.peers)
                .any(|node| subnet.contains(node))
    });
    Ok((!route.is_ipv6 && route.source.is_none()).then_some((source, is_same)))
}
