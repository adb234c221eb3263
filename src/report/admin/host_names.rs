//! The names by which clients reach this node over TCP.
//!
//! A web page can let its own name resolve to the node's address (DNS rebinding). The browser then
//! treats the node's replies as the page's own and lets it read them. The `Host` header still has
//! the page's name.

use std::collections::BTreeSet;
use std::net::IpAddr;

use hyper::header::{self, HeaderValue};
use hyper::http::uri::Authority;
use hyper::{Request, StatusCode};

use super::http::{Reply, closing, problem};

/// The host names of this node, in lower case. IP addresses are always accepted and not listed,
/// because DNS rebinding needs a name.
#[derive(Debug, Clone)]
pub struct HostNames(BTreeSet<String>);

impl HostNames {
    /// Accepts `localhost`, and each of `names` in three forms: as it is, without its domain, and
    /// with each search domain of `resolv_conf`.
    pub fn new(names: &[&str], resolv_conf: &str) -> Self {
        let mut all = BTreeSet::from(["localhost".to_owned()]);
        for name in names {
            let short = name.split('.').next().unwrap_or_default();
            all.extend([*name, short].map(str::to_ascii_lowercase));
            all.extend(
                search_domains(resolv_conf)
                    .map(|domain| format!("{short}.{domain}").to_ascii_lowercase()),
            );
        }
        Self(all)
    }

    /// The refusal for a request whose `Host` is not this node; `None` if it is. A request without
    /// `Host` is accepted, because browsers always send one.
    pub(super) fn refuse<B>(&self, request: &Request<B>) -> Option<Reply> {
        let mut hosts = request
            .headers()
            .get_all(header::HOST)
            .iter()
            .map(HeaderValue::as_bytes);
        let target = request
            .uri()
            .authority()
            .map(|authority| authority.as_str().as_bytes());
        if target.is_none_or(|target| self.contains(target))
            && hosts.all(|host| self.contains(host))
        {
            return None;
        }
        let names: Vec<String> = self.0.iter().map(|name| format!("`{name}`")).collect();
        let detail = format!(
            "the `Host` of the request is no name of this node: use its IP address, or {}",
            names.join(", ")
        );
        Some(closing(problem(StatusCode::MISDIRECTED_REQUEST, &detail)))
    }

    /// Whether a host, with or without a port, is an IP address or a name of this node.
    fn contains(&self, host: &[u8]) -> bool {
        if host.is_empty() {
            return true;
        }
        let Ok(authority) = Authority::try_from(host) else {
            return false;
        };
        let host = authority.host().trim_end_matches('.').to_ascii_lowercase();
        let address = host.trim_start_matches('[').trim_end_matches(']');
        address.parse::<IpAddr>().is_ok() || self.0.contains(&host)
    }
}

/// The domains of the `search` and `domain` lines; see resolv.conf(5).
fn search_domains(resolv_conf: &str) -> impl Iterator<Item = &str> {
    let lines = resolv_conf.lines().map(str::split_whitespace);
    let domains = lines
        .filter_map(|mut words| matches!(words.next(), Some("search" | "domain")).then_some(words));
    domains
        .flatten()
        .map(|domain| domain.trim_matches('.'))
        .filter(|domain| !domain.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_accepted(uri: &str, host: Option<&str>) -> bool {
        let names = HostNames::new(
            &["ha1", "Box7.lan"],
            "nameserver 192.0.2.1\nsearch example.net .\n",
        );
        let request = Request::get(uri);
        let request = host
            .into_iter()
            .fold(request, |request, host| request.header(header::HOST, host));
        names
            .refuse(&request.body(()).expect("a valid request"))
            .is_none()
    }

    #[test]
    fn addresses_and_the_names_of_the_node_are_accepted() {
        for host in [
            "127.0.0.1:7781",
            "192.0.2.7",
            "[::1]:7781",
            "[2001:db8::1]",
            "localhost:7781",
            "LocalHost",
            "ha1:7781",
            "HA1.",
            "ha1.example.net:7781",
            "box7",
            "box7.lan",
            "box7.example.net",
            "",
        ] {
            assert!(is_accepted("/", Some(host)), "{host}");
        }
        assert!(is_accepted("/", None), "a program of HTTP/1.0");
    }

    #[test]
    fn all_other_names_are_refused() {
        for host in [
            "rebind.example",
            "rebind.example:7781",
            "ha1.rebind.example",
            "localhost.rebind.example",
            "127.0.0.1.rebind.example",
            "ha2",
            "lan",
            "ha1@rebind.example",
            "a b",
            "[::1",
        ] {
            assert!(!is_accepted("/", Some(host)), "{host}");
        }
        assert!(
            !is_accepted("http://rebind.example/", Some("localhost")),
            "the request line has precedence"
        );
    }
}
