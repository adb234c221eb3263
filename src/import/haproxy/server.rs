//! `server` lines: backends with their health check.

use std::net::IpAddr;

use chinthe_config::{Endpoint, parse_endpoint};

use super::super::line::Line;
use super::super::options::Options;
use super::super::report::{Report, Severity, contains};
use super::super::services::{Backend, Service};
use super::super::words::{unique_name, valid_name};
use super::Surroundings;
use super::health_check::HealthCheck;
use super::keywords::{
    self, Context, OWN_ALGORITHMS, Row, SERVER, SERVER_CHECK, SERVER_WITH_VALUE,
};
use chinthe_config::options as key;

/// A server, as far as its health check depends on it.
pub(super) struct Server<'s> {
    pub(super) name: &'s str,
    /// The server's `id`, or its position in the section from 1 on.
    pub(super) id: usize,
    /// `None` if the server has a host name.
    pub(super) ip: Option<IpAddr>,
    pub(super) port: u16,
    /// Whether SRV records have the real port.
    pub(super) is_record: bool,
    pub(super) parameters: Parameters<'s>,
}

/// The parameters of a `bind` or `server` line. A later one replaces an earlier one with the same
/// name.
#[derive(Debug, Clone, Default)]
pub(super) struct Parameters<'s>(Vec<Parameter<'s>>);

/// The parameters of a server that `no-…` or `enabled` removes.
const REMOVABLE: &str =
    "agent-check backup check check-ssl check-send-proxy disabled send-proxy* ssl tfo verifyhost";

#[derive(Debug, Clone)]
struct Parameter<'s> {
    line: usize,
    /// Whether the parameter is from a `default-server` line.
    is_default: bool,
    /// The name, and the value if there is one.
    words: Vec<&'s str>,
}

impl<'s> Parameters<'s> {
    /// Adds the parameters that start at the word `start`. Those in `with_value` are followed by a
    /// value.
    pub(super) fn add(&mut self, line: &'s Line, start: usize, with_value: &str) {
        let is_default = line.word(0) == "default-server";
        let mut words = line.after(start);
        while let Some(name) = words.next() {
            let value = if contains(with_value, name) {
                words.next()
            } else {
                None
            };
            let removed = if name == "enabled" {
                Some("disabled")
            } else {
                name.strip_prefix("no-")
            };
            let removed =
                removed.filter(|name| with_value == SERVER_WITH_VALUE && contains(REMOVABLE, name));
            let replaced = removed.unwrap_or(name);
            self.0.retain(|known| known.words[0] != replaced);
            if removed.is_none() {
                let words = std::iter::once(name).chain(value).collect();
                self.0.push(Parameter {
                    line: line.number,
                    is_default,
                    words,
                });
            }
        }
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.iter().any(|parameter| parameter.words[0] == name)
    }

    pub(super) fn is_checked(&self) -> bool {
        self.has("check") || self.has("agent-check")
    }

    pub(super) fn value(&self, name: &str) -> Option<&'s str> {
        self.0
            .iter()
            .find(|parameter| parameter.words[0] == name)?
            .words
            .get(1)
            .copied()
    }

    /// Converts or reports all parameters of `owner` with the help of `tables`.
    pub(super) fn apply(
        &self,
        (tables, context): (&[&[Row]], Context),
        owner: &str,
        service: &mut Service,
        options: &mut Options,
        report: &mut Report,
    ) {
        for Parameter {
            line,
            is_default,
            words,
        } in &self.0
        {
            let owner = if *is_default {
                "`default-server`"
            } else {
                owner
            };
            let quoted = format!("`{}` of {owner}", words.join(" "));
            if let Some((severity, reason)) = keywords::convert(tables, words, context, options) {
                service.remark(*line, severity, &quoted, reason, report);
            }
        }
    }
}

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
        parameters
            .0
            .retain(|parameter| parameter.words != ["send-proxy"]);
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
    if !is_name {
        options.remove(key::SERVICE_BACKEND_FAMILY);
    } else if let Some(family) = required_family {
        options.set(key::SERVICE_BACKEND_FAMILY, family);
    } else if options.get(key::SERVICE_BACKEND_MAX_CONNECTIONS).is_some()
        && options.get(key::SERVICE_BACKEND_FAMILY).is_none()
    {
        // The limit counts for each address, so a dual-stack server would get it twice. haproxy
        // uses one family, and its own resolver prefers IPv6.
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
    if is_encrypted
        && parameters
            .value("verify")
            .or(surroundings.global("ssl-server-verify"))
            != Some("none")
    {
        report.left_out(
            line.number,
            format!("{owner}: haproxy's `verify` checks its certificate, and chinthe doesn't"),
        );
    }
    for (_, line) in surroundings
        .lines("global")
        .filter(|(_, line)| is_encrypted && line.word(0).starts_with("ssl-default-server-"))
    {
        line.remark(Severity::LeftOut, OWN_ALGORITHMS, report);
    }
    if line.word(0) == "server-template" {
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
        && let Err((parameter, reason)) = check.add_to(&server, surroundings, &mut options)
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
    let name = unique_name(&valid_name(name), |name| {
        service.backends.iter().any(|known| known.name == name)
    });
    service.backends.push(Backend {
        name,
        is_checked,
        options: own,
    });
}

/// Splits `host:port`. `2001:db8::11:80` is the port 80 at `2001:db8::11`.
pub(super) fn split_port(text: &str) -> (&str, Option<&str>) {
    match text.rsplit_once(':') {
        Some((host, port)) if !port.is_empty() && !port.contains(']') => (host, Some(port)),
        Some((host, _)) if !text.ends_with(']') => (host, None),
        _ => (text, None),
    }
}

/// Splits a prefix such as `ipv4@` from an address. Returns the `family` that the prefix requires,
/// and the rest.
fn split_family(text: &str) -> (Option<&'static str>, &str) {
    match text.split_once('@') {
        Some(("ipv4" | "tcp4", rest)) => (Some("ipv4"), rest),
        Some(("ipv6" | "tcp6", rest)) => (Some("ipv6"), rest),
        Some(("tcp", rest)) => (None, rest),
        _ => (None, text),
    }
}

/// Converts an address from haproxy's format into a host and a port.
pub(super) fn parse_address(text: &str, listener: u16) -> Option<(String, u16)> {
    let (_, text) = split_family(text);
    let (host, port) = split_port(text);
    let port = match port {
        None => listener,
        Some(offset) if offset.starts_with(['+', '-']) => {
            listener.checked_add_signed(offset.parse().ok()?)?
        }
        Some(port) => port.parse().ok()?,
    };
    let host = if host.contains(':') && !host.starts_with('[') {
        format!("[{host}]")
    } else {
        host.to_owned()
    };
    // With an unspecified address, haproxy connects to the address that the client has used.
    let is_usable = |endpoint: &Endpoint| !matches!(endpoint, Endpoint::Address(at) if at.ip().is_unspecified());
    parse_endpoint(&format!("{host}:{port}"), None)
        .filter(is_usable)
        .map(|_| (host, port))
}
