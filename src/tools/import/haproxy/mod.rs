//! Reads haproxy.cfg: frontends with their backends, and `listen` sections, become TCP services.
//!
//! ```text
//!   syntax ── sections ──> proxy (inherits from `defaults`) ──> service ──┬── bind, access, server_names
//!                                                  keywords (tables) ─────┴── server ── health_check ── rules, formats, command
//! ```

mod access;
mod bind;
mod command;
mod formats;
mod health_check;
mod keywords;
mod logs;
mod parameters;
mod proxy;
mod request;
mod rule_words;
mod rules;
mod server;
mod server_names;
mod service;
mod surroundings;
mod syntax;
mod tls;
mod values;

use std::collections::{BTreeSet, HashSet};
use std::path::Path;

use self::keywords::{Context, GLOBAL};
use self::logs::is_log_server;
use self::surroundings::Surroundings;
use self::syntax::Section;
use crate::input::host::Host;
use crate::input::report::{Report, Severity};
use crate::model::options::Options;
use crate::model::services::Service;

/// See [`crate::check_keywords`].
pub(super) fn check_keywords() -> Vec<String> {
    let of_sections =
        keywords::converted(keywords::BACK_CHECK).map(|keyword| keyword.replace('/', " "));
    let of_servers =
        keywords::converted(keywords::SERVER_CHECK).map(|keyword| format!("server {keyword}"));
    of_sections
        .chain(of_servers)
        .chain(rules::keywords())
        .collect()
}

/// A path and the text of its file.
type File = (String, String);

/// Splits `files` into the configurations of nodes. Each but the first has the proxy that shows its
/// beginning: haproxy refuses a configuration that has a proxy twice.
pub(super) fn split_by_node(files: &[File]) -> Vec<(&[File], Option<String>)> {
    let mut nodes = Vec::new();
    let mut start = 0;
    let mut end = 0;
    let mut reason = None;
    let mut known = HashSet::new();
    for (index, (_, text)) in files.iter().enumerate() {
        let proxies = syntax::proxy_titles(text);
        if let Some(repeated) = proxies.iter().find(|title| known.contains(*title)) {
            // The files before this one in its directory belong to it, unless they have that proxy.
            let directory = |at: usize| Path::new(&files[at].0).parent();
            let is_of_earlier_node = |at: &usize| {
                directory(*at) != directory(index)
                    || syntax::proxy_titles(&files[*at].1).contains(repeated)
            };
            let first = (start..index).rfind(is_of_earlier_node).map(|at| at + 1);
            let first = first.filter(|first| directory(first - 1) != directory(index));
            end = end.min(first.unwrap_or(end));
            nodes.push((&files[start..end], reason.replace(repeated.clone())));
            start = end;
            known = files[start..index]
                .iter()
                .flat_map(|(_, text)| syntax::proxy_titles(text))
                .collect();
        }
        // A file with only `global` and `defaults` belongs to the proxies after it.
        if !proxies.is_empty() {
            end = index + 1;
        }
        known.extend(proxies);
    }
    nodes.extend((start < files.len()).then(|| (&files[start..], reason)));
    nodes
}

/// What the haproxy files of one node become.
pub(crate) struct HaproxyFiles {
    pub(crate) services: Vec<Service>,
    /// The options of `[proxy]` and `[log]`.
    pub(crate) globals: Options,
    /// The ports at which haproxy listens and no service does, such as that of its stats page.
    pub(crate) closed_ports: BTreeSet<u16>,
}

/// Reads the files of one node.
pub(super) fn read(files: &[File], host: Host<'_>, report: &mut Report) -> HaproxyFiles {
    let sections = syntax::read(
        files.iter().flat_map(|(_, text)| text.lines()),
        host,
        report,
    );
    let mut options = Options::default();
    for section in &sections {
        let header = &section.header;
        match header.word(0) {
            "global" => read_globals(section, &mut options, report),
            "defaults" | "frontend" | "backend" | "listen" | "healthcheck" => {}
            "resolvers" => {
                header.remark(Severity::Note, "chinthe uses the host's resolver", report);
            }
            "userlist" | "cache" | "http-errors" | "crt-store" | "acme" | "ring"
            | "log-profile" | "traces" => {
                header.remark(Severity::Note, "not needed for TCP", report);
            }
            _ => header.remark(Severity::LeftOut, "not supported", report),
        }
    }
    let proxies = proxy::inherit(&sections, report);
    // Each server searches these sections.
    let others = sections
        .iter()
        .filter(|section| !proxy::is_proxy(section))
        .cloned()
        .collect::<Vec<_>>();
    let services = service::services(
        &proxies,
        Surroundings {
            host,
            sections: &others,
        },
        &mut options,
        report,
    );
    logs::report_differences(&sections, &options, report);
    let mut closed_ports = bound_ports(&sections);
    for listener in services.iter().flat_map(|service| &service.listen) {
        closed_ports.remove(&listener.address.port());
    }
    HaproxyFiles {
        services,
        globals: options,
        closed_ports,
    }
}

/// The single ports of all `bind` lines.
fn bound_ports(sections: &[Section]) -> BTreeSet<u16> {
    let lines = sections.iter().flat_map(|section| &section.lines);
    let binds = lines.filter(|line| line.word(0) == "bind");
    let addresses = binds.flat_map(|line| line.word(1).split(','));
    addresses
        .filter_map(|address| address.rsplit_once(':')?.1.parse().ok())
        .collect()
}

fn read_globals(section: &Section, options: &mut Options, report: &mut Report) {
    for line in &section.lines {
        let words: Vec<&str> = line.after(0).collect();
        let context = Context {
            has_log_server: is_log_server(words.get(1..).unwrap_or_default()),
            ..Context::default()
        };
        if let Some((severity, reason)) = keywords::convert(&[GLOBAL], &words, context, options) {
            // An unknown keyword in `global` disables no service.
            line.remark(severity.min(Severity::LeftOut), reason, report);
        }
    }
}
