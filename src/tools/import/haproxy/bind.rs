//! `bind` lines: the addresses of a service.

use std::collections::HashSet;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use chinthe_config::{MAX_RANGE_PORTS, options as key, parse_listen};

use super::access::{EVERYWHERE, set_networks};
use super::keywords::{BIND, BIND_WITH_VALUE, Context};
use super::parameters::Parameters;
use super::proxy::Proxy;
use crate::input::line::Line;
use crate::input::report::{Report, Severity};
use crate::model::options::Options;
use crate::model::services::{Listener, Service};

/// Reads all addresses of `front` into `service`.
pub(super) fn read(front: &Proxy<'_>, lines: &[&Line], service: &mut Service, report: &mut Report) {
    let header = front.header();
    // Old files have the address in the header: `listen web 0.0.0.0:80`.
    let has_address = header.words.len() > 2 && header.word(2) != "from";
    let old_style = has_address.then_some((header, 2));
    let binds = lines
        .iter()
        .filter(|line| line.word(0) == "bind")
        .map(|line| (*line, 1));
    let limited = lines
        .iter()
        .filter(|line| matches!(line.word(0), "bind" | "maxconn"))
        .count();
    let mut with_header = Vec::new();
    let mut has_plain = false;
    for (line, position) in old_style.into_iter().chain(binds) {
        let addresses = line.word(position);
        let mut parameters = Parameters::default();
        parameters.add(line, position + 1, BIND_WITH_VALUE);
        if parameters.has("accept-proxy") {
            with_header.push((line.number, addresses));
        } else {
            has_plain = true;
        }
        let is_ipv6_only = parameters.has("v6only");
        let mut options = Options::default();
        parameters.apply(
            (&[BIND], Context::default()),
            &format!("`bind {addresses}`"),
            service,
            &mut options,
            report,
        );
        let has_others =
            addresses.contains([',', '-']) || limited > usize::from(line.word(0) == "bind");
        if has_others && options.remove(key::SERVICE_MAX_CONNECTIONS).is_some() {
            let reason =
                "chinthe limits the connections of a whole service, not those of one address";
            report.left_out(
                line.number,
                format!("`maxconn` of `bind {addresses}`: {reason}"),
            );
        }
        service.options.extend(options);
        for text in addresses.split(',').filter(|text| !text.is_empty()) {
            add_addresses(text, is_ipv6_only, line.number, service, report);
        }
    }
    for (line, addresses) in with_header {
        if has_plain {
            let reason = "`accept_proxy` applies to all addresses of a service: write a second service for this one";
            service.remark(
                line,
                Severity::Decide,
                &format!("`accept-proxy` of `bind {addresses}`"),
                reason,
                report,
            );
        } else {
            set_networks(key::SERVICE_ACCEPT_PROXY, &EVERYWHERE, service);
        }
    }
    let explicit: HashSet<SocketAddr> = service
        .listen
        .iter()
        .filter(|at| !at.is_implied)
        .map(|at| at.address)
        .collect();
    let mut seen = HashSet::new();
    service.listen.retain(|listener| {
        !(listener.is_implied && explicit.contains(&listener.address))
            && seen.insert(listener.address)
    });
}

fn add_addresses(
    text: &str,
    is_ipv6_only: bool,
    line: usize,
    service: &mut Service,
    report: &mut Report,
) {
    let Some(HostPorts { host, first, last }) = split(text) else {
        report.left_out(line, format!("`{text}`: not an address with a TCP port"));
        return;
    };
    let parsed = parse_listen(&format!("{host}:{first}"));
    let ip = parsed.map_or(Ipv4Addr::UNSPECIFIED.into(), |address| address.ip());
    // A range that is too long, or an address that is not one, has to be written by hand.
    let is_too_long =
        first < last && service.listen.len() + usize::from(last - first) >= MAX_RANGE_PORTS;
    for port in first..=(if is_too_long { first } else { last }) {
        service.listen.push(Listener {
            address: SocketAddr::new(ip, port),
            is_implied: false,
        });
        // With Linux' usual settings, such a socket accepts IPv4 as well. chinthe has one for each.
        if ip == Ipv6Addr::UNSPECIFIED && !is_ipv6_only {
            let address = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port);
            service.listen.push(Listener {
                address,
                is_implied: true,
            });
        }
    }
    let written = SocketAddr::new(ip, first);
    let reason = if parsed.is_none() {
        format!("not an IP address; `listen` has {written} instead")
    } else if is_too_long {
        format!("too many ports; `listen` only has {written}")
    } else {
        return;
    };
    let quoted = format!("`{text}`");
    service.remark(line, Severity::Decide, &quoted, &reason, report);
}

/// A host in chinthe's format, with the first and the last port of a range.
struct HostPorts {
    host: String,
    first: u16,
    last: u16,
}

/// Splits an address in haproxy's format into the host in chinthe's format and the range of ports.
fn split(text: &str) -> Option<HostPorts> {
    let (family, text) = text.split_once('@').unwrap_or(("", text));
    if !matches!(family, "" | "ipv4" | "ipv6" | "tcp" | "tcp4" | "tcp6") {
        return None;
    }
    let (host, ports) = text.rsplit_once(':')?;
    let host = match host {
        "" | "*" if family.ends_with('6') => "[::]".to_owned(),
        "" | "*" => "0.0.0.0".to_owned(),
        "localhost" => "127.0.0.1".to_owned(),
        // `:::80` is the port 80 at `::`.
        host if host.contains(':') && !host.starts_with('[') => format!("[{host}]"),
        host => host.to_owned(),
    };
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    let first = first.parse::<u16>().ok()?;
    let last = last.parse::<u16>().ok()?;
    (first > 0 && first <= last).then_some(HostPorts { host, first, last })
}
