//! `import`: the files of a tutorial about keepalived and haproxy, and keywords that real files
//! contain.

mod access;
mod completeness;
mod haproxy;
mod health_checks;
mod keepalived;
mod nodes;
mod saved_files;
mod scripts;
mod server_names;
mod tutorial;

use std::fmt::Write as _;

use chinthe_config::options::SETTINGS;
use chinthe_config::{
    self as config, Balance, CheckKind, Config, Endpoint, HealthCheck, HealthCheckKind, Service,
};
use chinthe_import::{Host, HostFile, ImportError, Imported, Severity};
use chinthe_model::Tracked;
use proptest::prelude::*;
use toml::de::{DeTable, DeValue};

const HAPROXY: &str = include_str!("../../../../../tests/fixtures/tutorial/haproxy.cfg");
const HA1: &str = include_str!("../../../../../tests/fixtures/tutorial/keepalived-ha1.conf");
const HA2: &str = include_str!("../../../../../tests/fixtures/tutorial/keepalived-ha2.conf");

fn files(files: &[(&str, &str)]) -> Vec<(String, String)> {
    files
        .iter()
        .map(|(name, text)| ((*name).to_owned(), (*text).to_owned()))
        .collect()
}

/// Imports on a machine called `this-host`.
fn import(
    keepalived: &[(String, String)],
    haproxy: &[(String, String)],
) -> Result<Imported, ImportError> {
    chinthe_import::import(keepalived, haproxy, "this-host")
}

/// Imports one file of each kind. An empty text stands for no file.
fn import_texts(keepalived: &str, haproxy: &str) -> Result<Imported, ImportError> {
    let file = |name, text: &str| {
        if text.is_empty() {
            Vec::new()
        } else {
            files(&[(name, text)])
        }
    };
    import(
        &file("keepalived-n1.conf", keepalived),
        &file("haproxy.cfg", haproxy),
    )
}

fn config(imported: &Imported) -> Config {
    config::parse(&imported.toml, "imported")
        .unwrap_or_else(|problems| panic!("{problems}\n{}", imported.toml))
        .0
}

fn remarks(imported: &Imported, severity: Severity) -> Vec<String> {
    imported
        .report
        .iter()
        .filter(|line| line.severity == severity)
        .map(ToString::to_string)
        .collect()
}

#[track_caller]
fn assert_reported(imported: &Imported, expected: &str) {
    let all: Vec<String> = imported.report.iter().map(ToString::to_string).collect();
    assert!(
        all.iter().any(|line| line == expected),
        "missing: {expected}\n{}",
        all.join("\n")
    );
}

/// The best result for the keepalived.conf of a single node.
#[track_caller]
fn assert_lacks_only_priorities(imported: &Imported) {
    let open = [Severity::LeftOut, Severity::Decide]
        .map(|severity| remarks(imported, severity))
        .concat();
    assert!(
        matches!(&open[..], [line] if line.contains("priority of the other nodes")),
        "{open:#?}"
    );
}

/// An instance whose block is still open.
const INSTANCE: &str = "vrrp_instance VI_1 {\n  interface eth0\n  priority 150\n  unicast_src_ip 10.0.0.1\n  unicast_peer {\n    10.0.0.2\n  }\n  virtual_ipaddress { 10.0.0.9/24 dev eth0 }\n";

/// Imports a `listen` section with one server. The last line is the start of the `server` line.
fn listen(lines: &str) -> Imported {
    let text = format!(
        "listen web\n bind *:80\n timeout connect 1s\n timeout client 1s\n timeout server 1s\n{lines}"
    );
    import_texts("", &text).expect("the file has a service")
}

#[track_caller]
fn only_service(imported: &Imported) -> Service {
    let config = config(imported);
    assert_eq!(
        (config.services.len(), config.disabled_services.len()),
        (1, 0),
        "{}",
        imported.toml
    );
    config.services.into_iter().next().expect("there is one")
}

/// The health checks of a `listen` section's servers, as options of the service or of the backends.
#[track_caller]
fn checks(lines: &str) -> Vec<HealthCheck> {
    let imported = listen(lines);
    assert!(imported.is_complete(), "{lines}: {:?}", imported.report);
    only_service(&imported)
        .backends
        .into_iter()
        .map(|backend| (*backend.check).clone())
        .collect()
}

const UDP_SERVER: &str = "virtual_server 10.0.0.9 53 {\n protocol UDP\n persistence_timeout 9\n real_server 10.0.0.3 53 {\n UDP_CHECK {\n payload 01 02\n require_reply\n }\n }\n}\n";
