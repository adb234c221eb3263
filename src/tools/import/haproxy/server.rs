//! `server` lines: backends with their health check.

use std::net::IpAddr;

use chinthe_config::options as key;

use super::health_check::{HealthCheck, Refusal};
use super::keywords::{Context, OWN_ALGORITHMS, SERVER, SERVER_CHECK, SERVER_WITH_VALUE};
use super::parameters::{Parameters, Server};
use super::surroundings::Surroundings;
use super::tls::is_verified;
use super::values::{parse_address, split_family, split_port};
use crate::input::line::Line;
use crate::input::report::{Report, Severity};
use crate::model::options::Options;
use crate::model::services::Service;

/// Whether a `server`, `server-template` or `dispatch` line leaves the port, or a part of it, to
/// the listener.
pub(super) fn has_relative_port(line: &Line) -> bool {
    let (_, port) = split_port(address(line));
    port.is_none_or(|port| port.starts_with(['+', '-']))
}

/// Whether a `server` line leaves the whole port to the listener.
pub(super) fn has_no_port(line: &Line) -> bool {
    let (_, address) = split_family(address(line));
    split_port(address).1.is_none() && !address.starts_with('_')
}

/// The parameters of a server, with those of the `default-server` lines above it.
pub(super) fn parameters<'s>(line: &'s Line, defaults: &Parameters<'s>) -> Parameters<'s> {
    let start = match line.word(0) {
        "server" => 3,
        "server-template" => 4,
        // `dispatch` has no parameters.
        _ => return Parameters::default(),
    };
    let mut parameters = defaults.clone();
    parameters.add(line, start, SERVER_WITH_VALUE);
    parameters
}

fn address(line: &Line) -> &str {
    line.word(match line.word(0) {
        "server" => 2,
        "server-template" => 3,
        _ => 1,
    })
}

/// Adds the backend of a `server`, `server-template` or `dispatch` line to `service`. `position` is
/// its number in the section, and `port` that of the listener.
pub(super) fn read(
    line: &Line,
    mut parameters: Parameters<'_>,
    (position, port): (usize, u16),
    (check, surroundings): (&HealthCheck, Surroundings<'_>),
    service: &mut Service,
    report: &mut Report,
) {
    let name = if line.word(0) == "dispatch" {
        "dispatch"
    } else {
        line.word(1)
    };
    let owner = format!("server {name}");
    if parameters.has("disabled") {
        report.for_operator(
            line.number,
            format!("{owner}: not carried over, because it is `disabled`: add it when it is back"),
        );
        return;
    }
    let Some((host, port)) = parse_address(address(line), port) else {
        let reason = format!(
            "`{}` is not an address with a TCP port; add it as a backend",
            address(line)
        );
        service.remark(line.number, Severity::Decide, &owner, &reason, report);
        return;
    };
    if parameters.has("send-proxy-v2") {
        parameters.remove("send-proxy");
    }
    let mut options = Options::default();
    let (required_family, _) = split_family(address(line));
    let is_record = host.starts_with('_') && split_port(address(line)).1.is_none();
    // A service record (SRV) has the ports.
    let address = if is_record {
        host.clone()
    } else {
        format!("{host}:{port}")
    };
    options.set(key::SERVICE_BACKEND_ADDRESS, &address);
    let is_checked = parameters.is_checked();
    let is_encrypted = check.is_encrypted(&parameters);
    let context = Context {
        is_http: true,
        is_checked,
        is_encrypted,
        ..Context::default()
    };
    parameters.apply(
        (&[SERVER, SERVER_CHECK], context),
        &owner,
        service,
        &mut options,
        report,
    );
    let ip: Option<IpAddr> = host.trim_matches(['[', ']']).parse().ok();
    let is_name = ip.is_none();
    // chinthe treats each address as a server. A dual-stack server would get its limit twice, and a
    // sticky client could get different servers in services that use different families.
    let needs_one_family = options.get(key::SERVICE_BACKEND_MAX_CONNECTIONS).is_some()
        || service.options.is(key::SERVICE_BALANCE, "source");
    if !is_name {
        options.remove(key::SERVICE_BACKEND_FAMILY);
    } else if let Some(family) = required_family {
        options.set(key::SERVICE_BACKEND_FAMILY, family);
    } else if needs_one_family && options.get(key::SERVICE_BACKEND_FAMILY).is_none() {
        // haproxy uses one family, and its own resolver prefers IPv6.
        let family = if parameters.value("resolvers").is_some() {
            "prefer-ipv6"
        } else {
            "prefer-ipv4"
        };
        options.set(key::SERVICE_BACKEND_FAMILY, family);
    }
    if is_name
        && let Some(header) = parameters
            .value("resolvers")
            .and_then(|name| surroundings.resolvers_with_name_servers(name))
    {
        let reason = "chinthe asks the host's resolver, not these name servers; make sure that it finds the servers' names";
        header.remark(Severity::LeftOut, reason, report);
    }
    if is_name && let Some(name) = parameters.value("resolvers") {
        for hold in surroundings.holds_of_lost_addresses(name) {
            let reason = "chinthe drops an address as soon as a reply lacks it, and keeps the last ones while the name has none and they pass their checks";
            hold.remark(Severity::LeftOut, reason, report);
        }
    }
    if is_encrypted {
        let text = "TLS checks offer fewer ciphers and groups than haproxy's: no CBC, DHE, RSA key exchange or P-521; `chinthe doctor` tries each server, and `type = \"tls-hello\"` accepts any";
        report.for_operator(0, text);
    }
    if is_encrypted && is_verified(&parameters, surroundings) {
        let text = "chinthe verifies only certificates of version 3, finds their names only in subjectAltName, and sends the name that it verifies (SNI); `chinthe doctor` tries each server";
        let line = parameters.line_of("ca-file").unwrap_or(line.number);
        report.add(line, Severity::ToDo, format!("`verify`: {text}"));
    }
    for (_, line) in surroundings
        .lines("global")
        .filter(|(_, line)| is_encrypted && line.word(0).starts_with("ssl-default-server-"))
    {
        line.remark(Severity::LeftOut, OWN_ALGORITHMS, report);
    }
    if line.word(0) == "server-template" {
        if is_name {
            options.set(key::SERVICE_BACKEND_WEIGHT_PER_ADDRESS, true);
        }
        let (severity, text) = if is_name {
            (
                Severity::Note,
                "one backend, which has all addresses of the name",
            )
        } else {
            (
                Severity::LeftOut,
                "one backend instead of several with the same address",
            )
        };
        line.remark(severity, text, report);
    } else if is_name && options.get(key::SERVICE_BACKEND_MAX_CONNECTIONS).is_some() {
        let text = format!(
            "{owner}: `maxconn` now counts for each address of its name; if one machine has several of them, write one address instead of the name"
        );
        report.add(line.number, Severity::Decide, text);
    } else if is_name {
        report.note(
            line.number,
            format!(
                "{owner}: if its name has several addresses, chinthe uses all that `family` allows"
            ),
        );
    }
    let id = parameters
        .value("id")
        .and_then(|id| id.parse().ok())
        .unwrap_or(position);
    let server = Server {
        name,
        id,
        ip,
        port,
        is_record,
        parameters,
    };
    if is_checked
        && let Err(Refusal { parameter, reason }) =
            check.add_to(&server, surroundings, &mut options)
    {
        service.remark(
            line.number,
            Severity::Decide,
            &format!("`{parameter}` of {owner}"),
            reason,
            report,
        );
    }
    let mut own = options.take(key::SERVICE_BACKEND);
    own.extend(options.take(key::SERVICE_CHECK));
    service.options.extend(options);
    service.add_backend(name, is_checked, own);
}
