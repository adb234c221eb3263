//! `virtual_server`: a service of the kernel's load balancer (IPVS).

use std::net::SocketAddr;
use std::time::Duration;

use super::super::options::Options;
use super::super::report::Severity::{Decide, LeftOut, Note};
use super::super::report::{FileReport, Unconverted, contains};
use super::super::services::{Backend, Listener, Service};
use super::super::toml_text::{list, step};
use super::super::words::{quote, unique_name, valid_name};
use super::syntax::Statement;
use super::{parse_seconds, script};
use chinthe_config::options::{self as key, Setting};

/// After this time without traffic, the kernel forgets a connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(900);
const UDP_TIMEOUT: Duration = Duration::from_secs(300);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// keepalived's default interval between health checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

const OTHER_CHECK: &str = "chinthe has no health check that does the same";

const SETTINGS: &Unconverted = &[
    (Note, "chinthe relays connections itself", "lb_kind lvs_method"),
    (
        LeftOut,
        "only single client addresses keep their backend",
        "persistence_engine persistence_granularity",
    ),
    (LeftOut, "all datagrams of a client's port get the same backend", "ops"),
    (
        LeftOut,
        "not supported; see `chinthe events` and the metrics",
        "notify_up notify_down quorum_up quorum_down smtp_alert",
    ),
    (LeftOut, "not supported", "quorum hysteresis"),
    (Note, "after a failure, chinthe waits for the usual `interval`", "delay_before_retry"),
    (
        Note,
        "not needed",
        "alpha omega ha_suspend no_ha_suspend inhibit_on_failure sorry_server_inhibit sorry_server_lvs_method warmup log_all_failures no_smtp_alert snmp_name bindto \
         bind_if bind_port fwmark http_protocol fast_recovery enable_sni helo_name user regex_stack",
    ),
];

const SERVER_SETTINGS: &Unconverted = &[
    (Note, "a backend gets connections again as soon as it is below its limit", "lthreshold"),
    (Decide, OTHER_CHECK, "DNS_CHECK BFD_CHECK FILE_CHECK"),
];

const CHECK_SETTINGS: &Unconverted = &[(
    Decide,
    OTHER_CHECK,
    "digest regex_no_match regex_options misc_dynamic connect_ip require_reply min_reply_length max_reply_length",
)];

/// Reads one virtual server. Returns `None` if it has no address.
pub(super) fn read(block: &Statement, report: &mut FileReport<'_>) -> Option<Service> {
    let quoted = quote(&block.words);
    let Some(address) = read_address(block) else {
        report.left_out(block.line, format!("{quoted}: not an address and a port"));
        return None;
    };
    let mut service = Service::new(report.file, block.line, quoted.trim_matches('`').to_owned());
    service.name = valid_name(&format!("virtual-{}-{}", address.ip(), address.port()));
    service.listen.push(Listener { address, is_implied: false });
    service.set_timeouts(CONNECT_TIMEOUT, Some(IDLE_TIMEOUT), Some(IDLE_TIMEOUT));
    // keepalived repeats a failed check once.
    service.options.set(key::SERVICE_CHECK_FALL, 2);
    service.options.set(key::SERVICE_CHECK_RISE, 1);
    service.options.set_duration(key::SERVICE_CHECK_INTERVAL, CHECK_INTERVAL);
    let host = setting(block, "virtualhost");
    for statement in block.children() {
        let (line, argument, quoted) = (statement.line, statement.argument(), quote(&statement.words));
        let is_valid = match statement.keyword() {
            "delay_loop" | "connect_timeout" | "retry" => read_check_setting(statement, &mut service.options),
            "lb_algo" | "lvs_sched" => service.options.set_text(key::SERVICE_BALANCE, algorithm(argument)),
            "protocol" if argument == "TCP" => true,
            "protocol" if argument == "UDP" => {
                service.name = valid_name(&format!("{}-udp", service.name));
                service.set_timeouts(CONNECT_TIMEOUT, Some(UDP_TIMEOUT), Some(UDP_TIMEOUT));
                service.options.set_text(key::SERVICE_PROTOCOL, "udp")
            }
            "virtualhost" | "persistence_timeout" => true,
            "protocol" => {
                service.remark(line, Decide, &quoted, "chinthe only relays TCP and UDP", report);
                true
            }
            "sorry_server" => {
                let number = service.backends.len();
                read_server(statement, None, &mut service, report);
                if let Some(backend) = service.backends.get_mut(number) {
                    backend.options.set(key::SERVICE_BACKEND_BACKUP, true);
                }
                true
            }
            "real_server" => {
                read_server(statement, host, &mut service, report);
                true
            }
            keyword => {
                remark(statement, keyword, SETTINGS, &mut service, report);
                true
            }
        };
        if !is_valid {
            service.remark(line, LeftOut, &quoted, "not supported; the default applies", report);
        }
    }
    if setting(block, "persistence_timeout").is_some_and(|seconds| seconds != "0") {
        service.options.set_text(key::SERVICE_BALANCE, "source");
    }
    service.share_checks();
    if service.backends.is_empty() && service.is_enabled() {
        service.remark(block.line, Decide, &quoted, "there is no server that can be used", report);
    }
    let reason = "backends see the node's address, not the client's";
    service.remark(block.line, LeftOut, &quoted, reason, report);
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

/// `host` is the name that an HTTP check asks for.
fn read_server(block: &Statement, host: Option<&str>, service: &mut Service, report: &mut FileReport<'_>) {
    let quoted = quote(&block.words);
    let Some(address) = read_address(block) else {
        service.remark(block.line, Decide, &quoted, "not an address and a port", report);
        return;
    };
    let host = setting(block, "virtualhost").or(host);
    let mut options = Options::default();
    options.set_text(key::SERVICE_BACKEND_ADDRESS, &address.to_string());
    let mut is_checked = false;
    for statement in block.children() {
        let argument = statement.argument();
        match statement.keyword() {
            "weight" if options.set(key::SERVICE_BACKEND_WEIGHT, argument) => {}
            "uthreshold"
                if argument == "0" || options.set(key::SERVICE_BACKEND_MAX_CONNECTIONS, argument) => {}
            "virtualhost" => {}
            "delay_loop" | "connect_timeout" | "retry" if read_check_setting(statement, &mut options) => {}
            "TCP_CHECK" | "UDP_CHECK" | "HTTP_GET" | "SSL_GET" | "SMTP_CHECK" | "MISC_CHECK"
            | "PING_CHECK" => {
                if options.get(key::SERVICE_CHECK_TYPE).is_some() {
                    let reason = "chinthe has one health check for a backend";
                    service.remark(statement.line, Decide, &quote(&statement.words), reason, report);
                    continue;
                }
                is_checked = true;
                read_check(statement, host, address, &mut options, service, report);
            }
            keyword => remark(statement, keyword, SERVER_SETTINGS, service, report),
        }
    }
    if !is_checked {
        report.note(
            block.line,
            format!("{quoted}: it has no check; chinthe tests at most that it accepts connections"),
        );
    }
    let is_taken = |name: &str| service.backends.iter().any(|known| known.name == name);
    let name = unique_name(&valid_name(&address.ip().to_string()), is_taken);
    service.backends.push(Backend { name, is_checked, options });
}

/// The value of a setting in the block itself.
fn setting<'s>(block: &'s Statement, keyword: &str) -> Option<&'s str> {
    block.children().iter().find(|child| child.keyword() == keyword).map(Statement::argument)
}

/// Reads a setting that servers, virtual servers and their checks can have. Returns whether it is valid.
fn read_check_setting(statement: &Statement, options: &mut Options) -> bool {
    let argument = statement.argument();
    let mut set_duration = |option: &'static Setting| {
        parse_seconds(argument).is_some_and(|duration| options.set_duration(option, duration))
    };
    match statement.keyword() {
        "delay_loop" => set_duration(key::SERVICE_CHECK_INTERVAL.setting),
        "connect_timeout" | "misc_timeout" => set_duration(key::SERVICE_CHECK_TIMEOUT.setting),
        _ => {
            let failures = argument.parse::<u32>().map_or(0, |retries| retries.saturating_add(1));
            options.set(key::SERVICE_CHECK_FALL, failures)
        }
    }
}

fn read_check(
    block: &Statement,
    host: Option<&str>,
    server: SocketAddr,
    options: &mut Options,
    service: &mut Service,
    report: &mut FileReport<'_>,
) {
    let kind = match block.keyword() {
        "HTTP_GET" | "SSL_GET" => "http",
        "SMTP_CHECK" => "smtp",
        "MISC_CHECK" => "exec",
        "UDP_CHECK" => "udp",
        "PING_CHECK" if service.is_udp() => "udp",
        _ => "tcp",
    };
    options.set_text(key::SERVICE_CHECK_TYPE, kind);
    if block.keyword() == "PING_CHECK" {
        report.note(block.line, "`PING_CHECK`: chinthe checks that the server accepts connections");
    }
    if kind == "udp" && !set_datagrams(block, options) {
        service.remark(block.line, Decide, &quote(&block.words), OTHER_CHECK, report);
    }
    if kind == "exec" {
        options.set(key::SERVICE_CHECK_FALL, 1);
    }
    if kind == "http" {
        options.set_text(key::SERVICE_CHECK_STATUS, "200-299");
        host.map(|host| options.set_text(key::SERVICE_CHECK_HOST, host));
    }
    if block.keyword() == "SSL_GET" {
        options.set(key::SERVICE_CHECK_TLS, true);
    }
    let is_group = |statement: &&Statement| matches!(statement.keyword(), "url" | "host");
    for group in block.children().iter().filter(is_group).skip(1) {
        service.remark(group.line, Decide, &quote(&group.words), "a health check has one request", report);
    }
    let group = block.children().iter().find(is_group).map_or(&[][..], Statement::children);
    for statement in block.children().iter().filter(|statement| !is_group(statement)).chain(group) {
        let (argument, quoted) = (statement.argument(), quote(&statement.words));
        let is_valid = match statement.keyword() {
            "delay_loop" | "connect_timeout" | "misc_timeout" | "retry" | "nb_get_retry" => {
                read_check_setting(statement, options)
            }
            "connect_port" if argument.parse() == Ok(server.port()) => true,
            "connect_port" => options.set(key::SERVICE_CHECK_PORT, argument),
            "connect_ip" if argument.parse() == Ok(server.ip()) => true,
            "require_reply" if statement.words.len() == 1 => true,
            "payload" => true,
            "path" => options.set_text(key::SERVICE_CHECK_PATH, argument),
            "virtualhost" => options.set_text(key::SERVICE_CHECK_HOST, argument),
            "regex" => options.set_text(key::SERVICE_CHECK_BODY, argument),
            "status_code" => {
                let codes: Vec<&str> = statement.words[1..].iter().map(|word| &*word.text).collect();
                options.set_text(key::SERVICE_CHECK_STATUS, &codes.join(","))
            }
            "misc_path" => {
                let (command, _) = script::read_command(&statement.words[1..]);
                options.set(key::SERVICE_CHECK_COMMAND, list(command))
            }
            keyword => {
                remark(statement, keyword, CHECK_SETTINGS, service, report);
                true
            }
        };
        if !is_valid {
            service.remark(statement.line, Decide, &quoted, OTHER_CHECK, report);
        }
    }
    if !options.is_valid_check() {
        options.take(key::SERVICE_CHECK);
        service.remark(block.line, Decide, &quote(&block.words), OTHER_CHECK, report);
    }
}

/// Reads `payload` and `require_reply` of a `UDP_CHECK`. Returns whether they are valid.
fn set_datagrams(block: &Statement, options: &mut Options) -> bool {
    let payload = block.children().iter().find(|child| child.keyword() == "payload");
    let hex = payload.map(|payload| payload.words[1..].iter().map(|word| &*word.text).collect::<String>());
    let send = hex.map(|hex| step("send_hex", &hex));
    let expect = setting(block, "require_reply").map(|_| step("expect", "^"));
    options.set_steps(&send.into_iter().chain(expect).collect::<Vec<_>>())
}

fn remark(
    statement: &Statement,
    keyword: &str,
    table: &Unconverted,
    service: &mut Service,
    report: &mut FileReport<'_>,
) {
    let row = table.iter().chain(SETTINGS).find(|(_, _, keywords)| contains(keywords, keyword));
    let (severity, reason) =
        row.map_or((Decide, "unknown keyword"), |(severity, reason, _)| (*severity, *reason));
    service.remark(statement.line, severity, &quote(&statement.words), reason, report);
}

/// The address and port after the keyword.
fn read_address(block: &Statement) -> Option<SocketAddr> {
    let [_, host, port, ..] = &block.words[..] else { return None };
    Some(SocketAddr::new(host.text.parse().ok()?, port.text.parse().ok().filter(|port| *port > 0)?))
}
