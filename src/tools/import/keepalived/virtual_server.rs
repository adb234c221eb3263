//! `virtual_server`: a service of the kernel's load balancer (IPVS).

use std::net::SocketAddr;
use std::time::Duration;

use chinthe_config::options as key;

use super::checker::{self, CHECKERS, INHERITED, OTHER_CHECK};
use super::unconverted::{SETTINGS, remark};
use crate::input::line::{Line, Unconverted};
use crate::input::report::Severity::{Decide, LeftOut, Note};
use crate::input::report::{Report, contains};
use crate::input::words::valid_name;
use crate::model::options::Options;
use crate::model::services::{Listener, Service};

/// After this time without traffic, the kernel forgets a connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(900);
const UDP_TIMEOUT: Duration = Duration::from_secs(300);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

const SERVER_SETTINGS: &Unconverted = &[
    (
        Note,
        "a backend gets connections again as soon as it is below its limit",
        "lthreshold",
    ),
    (Decide, OTHER_CHECK, "DNS_CHECK BFD_CHECK FILE_CHECK"),
];

/// Reads one virtual server. Returns `None` if it has no address.
pub(super) fn read(block: &Line, report: &mut Report) -> Option<Service> {
    let quoted = block.quote();
    let Some(address) = read_address(block) else {
        report.left_out(block.number, format!("{quoted}: not an address and a port"));
        return None;
    };
    let mut service = Service::new(
        report.file,
        block.number,
        quoted.trim_matches('`').to_owned(),
    );
    service.name = valid_name(&format!("virtual-{}-{}", address.ip(), address.port()));
    service.listen.push(Listener {
        address,
        is_implied: false,
    });
    service.set_timeouts(CONNECT_TIMEOUT, Some(IDLE_TIMEOUT), Some(IDLE_TIMEOUT));
    // Each checker searches the settings that it inherits.
    let mut settings = block.clone();
    if let Some(lines) = &mut settings.block {
        lines.retain(|line| line.keyword() != "real_server");
    }
    for statement in block.children() {
        let line = statement.number;
        let argument = statement.argument();
        let quoted = statement.quote();
        match statement.keyword() {
            keyword if contains(INHERITED, keyword) => {}
            "lb_algo" | "lvs_sched" => {
                if !service
                    .options
                    .set(key::SERVICE_BALANCE, algorithm(argument))
                {
                    service.remark(
                        line,
                        LeftOut,
                        &quoted,
                        "not supported; the default applies",
                        report,
                    );
                }
            }
            "lb_kind" | "lvs_method" if argument == "DR" => {
                let reason = "this service is a proxy; to keep direct routing, run chinthe on the real servers: see `config/recipes/lvs`";
                service.remark(line, Note, &quoted, reason, report);
            }
            "protocol" if argument == "TCP" => {}
            "protocol" if argument == "UDP" => {
                service.name = valid_name(&format!("{}-udp", service.name));
                service.set_timeouts(CONNECT_TIMEOUT, Some(UDP_TIMEOUT), Some(UDP_TIMEOUT));
                service.options.set(key::SERVICE_PROTOCOL, "udp");
            }
            "persistence_timeout" => {}
            "protocol" => service.remark(
                line,
                Decide,
                &quoted,
                "chinthe only relays TCP and UDP",
                report,
            ),
            "sorry_server" => {
                let number = service.backends.len();
                read_server(statement, &settings, &mut service, report);
                if let Some(backend) = service.backends.get_mut(number) {
                    backend.options.set(key::SERVICE_BACKEND_BACKUP, true);
                }
            }
            "real_server" => read_server(statement, &settings, &mut service, report),
            _ => remark(statement, SETTINGS, &mut service, report),
        }
    }
    if setting(block, "persistence_timeout").is_some_and(|seconds| seconds != "0") {
        service.options.set(key::SERVICE_BALANCE, "source");
    }
    service.share_checks();
    if service.backends.is_empty() && service.is_enabled() {
        service.remark(
            block.number,
            Decide,
            &quoted,
            "there is no server that can be used",
            report,
        );
    }
    let reason = "backends see the node's address, not the client's";
    service.remark(block.number, LeftOut, &quoted, reason, report);
    Some(service)
}

/// The balance that corresponds to a scheduler of the kernel.
fn algorithm(scheduler: &str) -> &str {
    match scheduler {
        "rr" | "wrr" => "roundrobin",
        "lc" | "wlc" => "leastconn",
        "sh" | "mh" => "source",
        other => other,
    }
}

/// `parent` is the block of the virtual server.
fn read_server(block: &Line, parent: &Line, service: &mut Service, report: &mut Report) {
    let quoted = block.quote();
    let Some(address) = read_address(block) else {
        service.remark(
            block.number,
            Decide,
            &quoted,
            "not an address and a port",
            report,
        );
        return;
    };
    let mut options = Options::default();
    options.set(key::SERVICE_BACKEND_ADDRESS, &address.to_string());
    let mut is_checked = false;
    for statement in block.children() {
        let argument = statement.argument();
        match statement.keyword() {
            "weight" if options.set_number(key::SERVICE_BACKEND_WEIGHT, argument) => {}
            "uthreshold"
                if argument == "0"
                    || options.set_number(key::SERVICE_BACKEND_MAX_CONNECTIONS, argument) => {}
            keyword if contains(INHERITED, keyword) => {}
            "PING_CHECK" => {
                service.remark(
                    statement.number,
                    LeftOut,
                    "`PING_CHECK`",
                    "chinthe sends no ping; it checks the server's port",
                    report,
                );
                if !is_checked {
                    options.set(
                        key::SERVICE_CHECK_TYPE,
                        if service.is_udp() { "udp" } else { "tcp" },
                    );
                }
            }
            keyword if CHECKERS.iter().any(|(name, _)| *name == keyword) => {
                if is_checked {
                    let reason = "chinthe has one health check for a backend";
                    service.remark(statement.number, Decide, &statement.quote(), reason, report);
                    continue;
                }
                is_checked = true;
                options.extend(checker::read(
                    [statement, block, parent],
                    address,
                    service,
                    report,
                ));
            }
            _ => remark(statement, SERVER_SETTINGS, service, report),
        }
    }
    let is_checked = options.get(key::SERVICE_CHECK_TYPE).is_some();
    service.add_backend(&address.ip().to_string(), is_checked, options);
}

/// The value of a setting in the block itself.
fn setting<'s>(block: &'s Line, keyword: &str) -> Option<&'s str> {
    block
        .children()
        .iter()
        .find(|child| child.keyword() == keyword)
        .map(Line::argument)
}

/// The address and port after the keyword.
fn read_address(block: &Line) -> Option<SocketAddr> {
    let [_, host, port, ..] = &block.words[..] else {
        return None;
    };
    Some(SocketAddr::new(
        host.text.parse().ok()?,
        port.text.parse().ok().filter(|port| *port > 0)?,
    ))
}
