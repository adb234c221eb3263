//! Combines frontends with their backends, and `listen` sections, into services.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use chinthe_config::options as key;

use super::health_check::{HealthCheck, Timeouts};
use super::keywords::{
    self, ANY, BACK, BACK_CHECK, Context, FRONT, HEALTHCHECK, NO_ROUTING, Row, SERVER_WITH_VALUE,
    UNKNOWN,
};
use super::logs::is_log_server;
use super::parameters::Parameters;
use super::proxy::{CHECKS, Proxy};
use super::server_names::{self, Conditions};
use super::surroundings::Surroundings;
use super::values::parse_duration;
use super::{access, bind, server};
use crate::input::line::Line;
use crate::input::report::{Report, Severity, contains};
use crate::input::words::Names;
use crate::model::options::Options;
use crate::model::services::Service;
use crate::model::value::list;

/// Without this timeout, haproxy waits until the kernel gives up after about two minutes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Up to this many ports become services of their own, each with its own health checks.
const MAX_SERVICES: usize = 64;

/// A backend of a frontend.
struct Route<'p, 's> {
    back: &'p Proxy<'s>,
    /// The `use_backend` lines whose conditions lead to it, or instead of it to another one.
    conditions: Vec<&'s Line>,
    /// The TLS server names that lead to it. They replace the conditions.
    server_names: Vec<String>,
}

/// `globals` has the options of `[proxy]` and `[log]`, and gets those that frontends set.
pub(super) fn services(
    proxies: &[Proxy<'_>],
    surroundings: Surroundings<'_>,
    globals: &mut Options,
    report: &mut Report,
) -> Vec<Service> {
    // haproxy refuses two backends with the same name. Here the first one is used.
    let mut backends: HashMap<&str, &Proxy<'_>> = HashMap::new();
    for proxy in proxies.iter().filter(|proxy| proxy.kind() != "frontend") {
        backends.entry(proxy.name()).or_insert(proxy);
    }
    // The positions of the services that each backend has become.
    let mut used: HashMap<&str, Vec<usize>> = HashMap::new();
    let mut services: Vec<Service> = Vec::new();
    let mut names = Names::default();
    for front in proxies.iter().filter(|proxy| proxy.kind() != "backend") {
        let lines = front.lines(report);
        let conditions = Conditions::new(&lines);
        let routes = routes(front, (&lines, &conditions), &backends, report);
        if routes.is_empty() {
            report_without_backend(front, report);
            continue;
        }
        let mut common = Service::new(report.file, front.header().number, front.title());
        bind::read(front, &lines, &mut common, report);
        if common.listen.is_empty() {
            report.left_out(
                common.line,
                format!("{}: there is no address to listen on", front.title()),
            );
            continue;
        }
        let has_log_server = lines
            .iter()
            .filter(|line| line.word(0) == "log")
            .any(|line| {
                let is_global = line.word(1) == "global" && globals.get(key::LOG_SYSLOG).is_some();
                is_global || is_log_server(&line.after(1).collect::<Vec<_>>())
            });
        let first = services.len();
        // The first service reports the lines that choose a backend. There can be thousands.
        let shared_lines = without_routing(&lines);
        let tls_lines = [&lines, &shared_lines].map(|lines| conditions.for_tls_clients(lines));
        for (index, route) in routes.iter().enumerate() {
            let has_names = !route.server_names.is_empty();
            let suffix = if index == 0 && !has_names {
                String::new()
            } else {
                format!("-{}", route.back.name())
            };
            common.name = format!("{}{suffix}", front.name());
            let own_lines = match index {
                _ if has_names => &tls_lines[index.min(1)],
                0 => &lines,
                _ => &shared_lines,
            };
            for mut service in service(
                front,
                own_lines,
                route,
                &common,
                (has_log_server, surroundings),
                report,
            ) {
                service.name = names.take(&service.name);
                globals.extend(service.options.take(key::PROXY));
                globals.extend(service.options.take(key::LOG));
                used.entry(route.back.name())
                    .or_default()
                    .push(services.len());
                services.push(service);
            }
        }
        let is_limited = |service: &Service| {
            let limits = [
                key::SERVICE_MAX_CONNECTIONS,
                key::SERVICE_MAX_CONNECTIONS_PER_SOURCE,
            ];
            limits
                .into_iter()
                .any(|limit| service.options.get(limit).is_some())
        };
        report_shared_limit(
            front,
            "its `maxconn` or its limit per client",
            services[first..].iter(),
            is_limited,
            report,
        );
    }
    for (name, positions) in &used {
        let Some(back) = backends.get(name) else {
            continue;
        };
        let sharing = positions.iter().map(|position| &services[*position]);
        report_shared_limit(
            back,
            "the `maxconn` of its servers",
            sharing,
            has_queue,
            report,
        );
    }
    for proxy in proxies
        .iter()
        .filter(|proxy| proxy.kind() == "backend" && !used.contains_key(proxy.name()))
    {
        report.note(
            proxy.header().number,
            format!("{}: not needed, because no frontend uses it", proxy.title()),
        );
    }
    services
}

/// The lines of a frontend without `use_backend`, and without the `acl` lines that no access rule
/// names.
fn without_routing<'s>(lines: &[&'s Line]) -> Vec<&'s Line> {
    let rules = lines.iter().filter(|line| line.word(0) == "tcp-request");
    let named: HashSet<&str> = rules
        .flat_map(|rule| rule.after(1))
        .map(|word| word.trim_start_matches('!'))
        .collect();
    let is_routing = |line: &Line| match line.word(0) {
        "use_backend" => true,
        "acl" => !named.contains(line.word(1)),
        _ => false,
    };
    let mut kept = lines.to_vec();
    kept.retain(|line| !is_routing(line));
    kept
}

/// Reports a limit of `proxy` that counts for all of `services` together in haproxy.
fn report_shared_limit<'v>(
    proxy: &Proxy<'_>,
    limit: &str,
    services: impl Iterator<Item = &'v Service>,
    is_limited: impl Fn(&Service) -> bool,
    report: &mut Report,
) {
    let limited = services.filter(|service| service.is_enabled() && is_limited(service));
    let names: Vec<String> = limited
        .map(|service| format!("`{}`", service.name))
        .collect();
    if names.len() > 1 {
        let text = format!(
            "{}: {limit} now counts for each of {} alone; divide it",
            proxy.title(),
            names.join(", ")
        );
        report.left_out(proxy.header().number, text);
    }
}

fn has_queue(service: &Service) -> bool {
    service.backends.iter().any(|backend| {
        backend
            .options
            .get(key::SERVICE_BACKEND_MAX_CONNECTIONS)
            .is_some()
    })
}

/// The backends of `front`: first the one for all clients, then those that depend on conditions.
fn routes<'p, 's>(
    front: &'p Proxy<'s>,
    (lines, tests): (&[&'s Line], &Conditions<'s>),
    backends: &HashMap<&str, &'p Proxy<'s>>,
    report: &mut Report,
) -> Vec<Route<'p, 's>> {
    let mut conditional: Vec<Route<'_, '_>> = Vec::new();
    let mut positions: HashMap<&str, usize> = HashMap::new();
    let mut unconditional = None;
    // A `default_backend` replaces the servers of a `listen` section.
    let mut default = front.has_servers().then_some(front);
    // The backend's name can be an expression.
    let mut unknown = Vec::new();
    for line in lines
        .iter()
        .filter(|line| matches!(line.word(0), "use_backend" | "default_backend"))
    {
        let Some(&back) = backends.get(line.word(1)) else {
            line.remark(
                Severity::LeftOut,
                "there is no backend with this name",
                report,
            );
            unknown.push(*line);
            continue;
        };
        let has_condition = !matches!(
            line.after(2).collect::<Vec<_>>()[..],
            [] | ["if", "TRUE"] | ["if", "{", "always_true", "}"]
        );
        match positions.get(back.name()) {
            _ if line.word(0) == "default_backend" => default = Some(back),
            _ if !has_condition => {
                // Later rules have no effect.
                unconditional = Some(back);
                break;
            }
            Some(&position) => conditional[position].conditions.push(line),
            None => {
                positions.insert(back.name(), conditional.len());
                conditional.push(Route {
                    back,
                    conditions: vec![line],
                    server_names: Vec::new(),
                });
            }
        }
    }
    if let ([only], Some(other)) = (&conditional[..], unconditional.or(default))
        && std::ptr::eq(only.back, other)
    {
        for line in &only.conditions {
            line.remark(
                Severity::Note,
                "all other clients get this backend, too",
                report,
            );
        }
        conditional.clear();
    }
    if unknown.is_empty() {
        route_by_names(
            &mut conditional,
            unconditional.or(default),
            (lines, tests),
            report,
        );
    }
    let conditions = conditional
        .iter()
        .flat_map(|route| route.conditions.iter().copied());
    let conditions = conditions.chain(unknown).collect();
    let first = unconditional.or(default).map(|back| Route {
        back,
        conditions,
        server_names: Vec::new(),
    });
    first.into_iter().chain(conditional).collect()
}

/// Replaces the conditions of `routes` by server names, if all of them test only those. `default` is
/// the backend of all other clients.
fn route_by_names<'s>(
    routes: &mut Vec<Route<'_, 's>>,
    default: Option<&Proxy<'s>>,
    (lines, tests): (&[&Line], &Conditions<'s>),
    report: &mut Report,
) {
    let mut rules: Vec<&Line> = routes
        .iter()
        .flat_map(|route| route.conditions.iter().copied())
        .collect();
    rules.sort_by_key(|rule| rule.number);
    let Some(mut names) = tests
        .names_of(&rules, report)
        .filter(|names| !names.is_empty())
    else {
        return;
    };
    server_names::report_differences(lines, &rules, report);
    for route in routes.iter_mut() {
        let rules = route.conditions.drain(..);
        route.server_names = rules
            .filter_map(|rule| names.remove(&rule.number))
            .flatten()
            .collect();
    }
    // The default backend needs a second service only for exceptions from another one's `*.`.
    let is_default =
        |route: &Route<'_, 's>| default.is_some_and(|back| std::ptr::eq(back, route.back));
    let mut others = routes
        .iter()
        .filter(|route| !is_default(route))
        .flat_map(|route| &route.server_names);
    let has_wildcard = others.any(|name| name.starts_with('*'));
    routes.retain(|route| !route.server_names.is_empty() && (has_wildcard || !is_default(route)));
}

fn report_without_backend(front: &Proxy<'_>, report: &mut Report) {
    let line = front.header().number;
    let title = front.title();
    if front.has("stats")
        || front
            .lines(report)
            .iter()
            .any(|line| line.word(2) == "prometheus-exporter")
    {
        let text = "its port is closed; use chinthe's status page and `/metrics` at `admin.listen`";
        report.for_operator(line, format!("{title}: {text}"));
    } else if front.has("monitor-uri") {
        let text =
            "its `monitor-uri` is gone; point its clients to chinthe's `/readyz` or `/active`";
        report.left_out(line, format!("{title}: {text}"));
    } else {
        report.left_out(line, format!("{title}: it has no server and no backend"));
    }
}

/// Combines a frontend with one of its backends. Both are the same section if that has its own
/// servers.
///
/// The result is one service, or one for each port if the servers' ports depend on it.
fn service(
    front: &Proxy<'_>,
    front_lines: &[&Line],
    route: &Route<'_, '_>,
    common: &Service,
    (has_log_server, surroundings): (bool, Surroundings<'_>),
    report: &mut Report,
) -> Vec<Service> {
    let back = route.back;
    let is_one = std::ptr::eq(front, back);
    let mut back_lines = if is_one {
        front_lines.to_vec()
    } else {
        back.lines(report)
    };
    // These rules of a `listen` section concern only the clients of its own addresses.
    back_lines.retain(|line| {
        is_one
            || !matches!(
                (line.word(0), line.word(1)),
                ("tcp-request", "connection" | "session")
            )
    });
    let mut service = common.clone();
    if !is_one {
        service.origin = format!("{}, {}", front.title(), back.title());
    }
    if !route.server_names.is_empty() {
        service
            .options
            .set(key::SERVICE_SERVER_NAMES, list(&route.server_names));
    }
    let servers = read_servers(&back_lines, report);
    let context = Context {
        is_http: argument(front_lines, "mode") == "http" || argument(&back_lines, "mode") == "http",
        is_checked: servers.iter().any(|(_, own)| own.is_checked()),
        has_log_server,
        ..Context::default()
    };
    if context.is_http {
        let text = format!(
            "{}: `mode http` becomes TCP; chinthe relays HTTP without reading it",
            service.origin
        );
        report.left_out(service.line, text);
    }
    for line in &route.conditions {
        service.remark(
            line.number,
            Severity::Decide,
            &line.quote(),
            NO_ROUTING,
            report,
        );
    }
    let check_timeouts = set_timeouts(front_lines, &back_lines, &mut service, report);
    if is_one {
        read_lines(
            front,
            front_lines,
            &[FRONT, BACK, BACK_CHECK, ANY],
            context,
            &mut service,
            report,
        );
    } else {
        read_lines(
            front,
            front_lines,
            &[FRONT, ANY],
            context,
            &mut service,
            report,
        );
        read_lines(
            back,
            &back_lines,
            &[BACK, BACK_CHECK, ANY],
            context,
            &mut service,
            report,
        );
    }
    if has_log_server && service.options.get(key::SERVICE_LOG).is_none() {
        service.options.set(key::SERVICE_LOG, "connections");
        report.for_operator(
            0,
            "the log server gets connections in chinthe's format; adapt what parses them",
        );
    }
    // Each server reads these lines, so they must not include those of all other servers.
    let mut check_lines = back_lines.clone();
    check_lines.retain(|line| HealthCheck::depends_on(line));
    let read_check = |(line, own): &(&Line, Parameters<'_>)| {
        if !own.has("check") {
            return HealthCheck::plain(check_timeouts);
        }
        let mut lines = check_lines.clone();
        if let Some(name) = own.value("healthcheck") {
            lines.retain(|line| !line.word(0).ends_with("-check"));
            lines.extend(read_named_check(
                (line, name),
                back,
                (context, surroundings),
                &mut service,
                report,
            ));
        }
        HealthCheck::read(line, (back, &lines), check_timeouts, &mut service, report)
    };
    let checks: Vec<HealthCheck> = servers.iter().map(read_check).collect();
    report_differences(&servers, &back_lines, &service, report);
    report_templates(&servers, report);
    let ports: BTreeSet<u16> = common
        .listen
        .iter()
        .map(|listener| listener.address.port())
        .collect();
    let mut is_port_relative = ports.len() > 1
        && servers
            .iter()
            .any(|(line, _)| server::has_relative_port(line));
    if is_port_relative && ports.len() > MAX_SERVICES {
        is_port_relative = false;
        if servers.iter().all(|(line, _)| server::has_no_port(line)) {
            service.options.set(key::SERVICE_KEEP_PORT, true);
        } else {
            let reason = "the servers' ports depend on the client's port; `keep_port` can only keep it for all servers";
            service.remark(
                common.line,
                Severity::Decide,
                &common.origin,
                reason,
                report,
            );
        }
    }
    let mut services = Vec::new();
    for &port in &ports {
        let mut service = service.clone();
        if is_port_relative {
            service.name = format!("{}-{port}", service.name);
            service
                .listen
                .retain(|listener| listener.address.port() == port);
        }
        for (((line, own), check), position) in servers.iter().zip(&checks).zip(1..) {
            server::read(
                line,
                own.clone(),
                (position, port),
                (check, surroundings),
                &mut service,
                report,
            );
        }
        if back_lines
            .iter()
            .any(|line| line.after(0).take(3).eq(["stick", "on", "dst"]))
            && !service.use_one_writer()
        {
            service.disable(
                "`stick on dst` needs a `server` line for each server",
                report,
            );
        }
        if has_static_weights(&back_lines) {
            remove_slow_starts(&mut service, report);
        }
        service.share_checks();
        // An agent can set a limit, too.
        let is_limited =
            has_queue(&service) || servers.iter().any(|(_, own)| own.has("agent-check"));
        if is_limited && service.options.get(key::SERVICE_TIMEOUT_QUEUE).is_none() {
            // haproxy's default is the connect timeout.
            service.options.set(
                key::SERVICE_TIMEOUT_QUEUE,
                check_timeouts[0].unwrap_or(CONNECT_TIMEOUT),
            );
        }
        if service.backends.is_empty() && service.is_enabled() {
            service.disable("there is no server that can be used", report);
        }
        services.push(service);
        if !is_port_relative {
            break;
        }
    }
    services
}

/// The servers of a backend that get clients, each with its parameters.
fn read_servers<'l>(
    back_lines: &[&'l Line],
    report: &mut Report,
) -> Vec<(&'l Line, Parameters<'l>)> {
    // Each server has the `default-server` lines above it.
    let mut defaults = Parameters::default();
    let mut servers = Vec::new();
    for line in back_lines {
        match line.word(0) {
            "default-server" => defaults.add(line, 1, SERVER_WITH_VALUE),
            "server" | "server-template" | "dispatch" => {
                servers.push((*line, server::parameters(line, &defaults)));
            }
            _ => {}
        }
    }
    if back_lines.iter().any(|line| line.word(0) == "dispatch") {
        // haproxy uses either the servers or the address of `dispatch`.
        let is_balanced = back_lines.iter().any(|line| line.word(0) == "balance");
        let reason = if is_balanced {
            "with `balance`"
        } else {
            "beside `dispatch` without `balance`"
        };
        servers.retain(|(line, _)| {
            let is_used = (line.word(0) == "dispatch") != is_balanced;
            if !is_used {
                line.remark(Severity::Note, &format!("gets no clients {reason}"), report);
            }
            is_used
        });
    }
    for line in back_lines
        .iter()
        .filter(|line| line.word(0) == "default-server")
    {
        if servers
            .last()
            .is_some_and(|(last, _)| last.number < line.number)
        {
            line.remark(
                Severity::Note,
                "has no effect below the last server",
                report,
            );
        }
    }
    servers
}

/// Reports the parameters of servers that have another effect in chinthe.
fn report_differences(
    servers: &[(&Line, Parameters<'_>)],
    back_lines: &[&Line],
    service: &Service,
    report: &mut Report,
) {
    if servers.iter().any(|(_, own)| own.has("on-marked-up")) {
        let backups = servers.iter().filter(|(_, own)| own.has("backup")).count();
        // In haproxy the parameter has no effect on a backup. The last backup replaces no other
        // one.
        let mut others = servers
            .iter()
            .filter(|(_, own)| !own.has("backup") && !own.has("on-marked-up"));
        let first_backup = || {
            servers
                .iter()
                .find(|(_, own)| backups > 1 && own.has("backup"))
        };
        let other = if backups > 0 { others.next() } else { None };
        if let Some((line, _)) = other.or_else(first_backup) {
            let reason = "its return closes the connections to backups, too, because `on-marked-up` applies to all backends of a service";
            report.left_out(line.number, format!("server {}: {reason}", line.word(1)));
        }
    }
    if servers.iter().any(|(_, own)| own.has("on-marked-down")) {
        for (line, _) in servers
            .iter()
            .filter(|(_, own)| own.has("check") && !own.has("on-marked-down"))
        {
            let reason = "its connections are closed, too, because `on-marked-down` applies to all backends of a service";
            report.left_out(line.number, format!("server {}: {reason}", line.word(1)));
        }
    }
    let is_first = service.options.is(key::SERVICE_BALANCE, "first");
    if let Some((line, _)) = servers.iter().find(|(_, own)| is_first && own.has("id")) {
        let reason =
            "`balance first` follows the order in the file; sort the backends by their `id`";
        report.left_out(
            line.number,
            format!("`id` of server {}: {reason}", line.word(1)),
        );
    }
    // At the weight 1, an agent can only choose between all and nothing in both programs.
    let has_share = |own: &Parameters<'_>| {
        own.has("agent-check") && own.value("weight").is_some_and(|weight| weight != "1")
    };
    if has_static_weights(back_lines)
        && let Some((line, _)) = servers.iter().find(|(_, own)| has_share(own))
    {
        let reason = "a share such as `75%` now applies; haproxy ignores it with this `balance`";
        report.left_out(
            line.number,
            format!("`agent-check` of server {}: {reason}", line.word(1)),
        );
    }
}

/// Reports the `server-template` lines that are backups. In haproxy each address is a server, and in
/// chinthe all are one backend.
fn report_templates(servers: &[(&Line, Parameters<'_>)], report: &mut Report) {
    for (line, own) in servers {
        if line.word(0) == "server-template" && own.has("backup") && !own.has("disabled") {
            let reason =
                "as a backup, all its addresses get clients at once; haproxy uses one of them";
            line.remark(Severity::LeftOut, reason, report);
        }
    }
}

/// Returns the lines of the `healthcheck` section that `server` names, and reports those that are
/// not converted.
fn read_named_check<'s>(
    (server, name): (&Line, &str),
    back: &Proxy<'_>,
    (context, surroundings): (Context, Surroundings<'s>),
    service: &mut Service,
    report: &mut Report,
) -> Vec<&'s Line> {
    let named = surroundings
        .lines("healthcheck")
        .filter(|(header, _)| header.word(1) == name);
    let lines: Vec<&Line> = named.map(|(_, line)| line).collect();
    if !lines
        .iter()
        .any(|line| line.word(0) == "type" && contains(CHECKS, line.word(1)))
    {
        let reason = "there is no such section with a known `type`";
        service.remark(
            server.number,
            Severity::Decide,
            &format!("`healthcheck {name}`"),
            reason,
            report,
        );
    }
    read_lines(
        back,
        &lines,
        &[HEALTHCHECK, BACK_CHECK],
        context,
        service,
        report,
    );
    lines
}

/// The first argument of the last line with this keyword, or an empty text.
fn argument<'s>(lines: &[&'s Line], keyword: &str) -> &'s str {
    lines
        .iter()
        .rfind(|line| line.word(0) == keyword)
        .map_or("", |line| line.word(1))
}

/// Whether haproxy can't change the weights of a section's servers while it runs.
fn has_static_weights(lines: &[&Line]) -> bool {
    matches!(
        (argument(lines, "balance"), argument(lines, "hash-type")),
        ("static-rr", _) | ("source" | "hash", "" | "map-based")
    )
}

/// Removes the slow starts of a section in which haproxy can't change weights. There they only raise
/// a server's `maxconn` gradually.
fn remove_slow_starts(service: &mut Service, report: &mut Report) {
    for backend in &mut service.backends {
        let options = &mut backend.options;
        if options.remove(key::SERVICE_CHECK_SLOW_START).is_none() {
            continue;
        }
        let has_limit = options.get(key::SERVICE_BACKEND_MAX_CONNECTIONS).is_some();
        let (severity, reason) = if has_limit {
            (
                Severity::LeftOut,
                "with this `balance`, `slowstart` only raises `maxconn` gradually; chinthe applies the whole limit at once",
            )
        } else {
            (
                Severity::Note,
                "haproxy ignores `slowstart` with this `balance`",
            )
        };
        let text = format!("server {}: {reason}", backend.name);
        report.add(service.line, severity, text);
    }
}

fn read_lines(
    proxy: &Proxy<'_>,
    lines: &[&Line],
    tables: &[&[Row]],
    context: Context,
    service: &mut Service,
    report: &mut Report,
) {
    for line in access::read(lines, service, report) {
        let words: Vec<&str> = line.after(0).collect();
        let remark = keywords::convert(tables, &words, context, &mut service.options);
        if remark == Some(UNKNOWN) && keywords::find(&[FRONT, BACK, BACK_CHECK], &words).is_some() {
            if proxy.contains(line) {
                report.note(
                    line.number,
                    format!("{}: has no effect in a `{}`", line.quote(), proxy.kind()),
                );
            }
            continue;
        }
        if let Some((severity, reason)) = remark {
            service.remark(line.number, severity, &line.quote(), reason, report);
        } else if let Some(name) = &line.unknown_variable {
            service.remark(
                line.number,
                Severity::Decide,
                &line.quote(),
                &format!("{name} has no value"),
                report,
            );
        }
    }
}

/// Returns the timeouts that concern health checks.
fn set_timeouts(
    front: &[&Line],
    back: &[&Line],
    service: &mut Service,
    report: &mut Report,
) -> Timeouts {
    let mut timeout = |lines: &[&Line], name: &str| {
        let line = lines
            .iter()
            .find(|line| line.word(0) == "timeout" && line.word(1) == name)?;
        let timeout = if line.words.len() == 3 {
            parse_duration(line.word(2))
        } else {
            None
        };
        if timeout.is_none() {
            line.remark(Severity::LeftOut, "not a duration", report);
        }
        timeout.filter(|timeout| !timeout.is_zero())
    };
    // With TCP, the tunnel timeout replaces the others as soon as both sides are connected.
    let tunnel = timeout(back, "tunnel");
    let [connect, check] = ["connect", "check"].map(|name| timeout(back, name));
    let client = tunnel.or_else(|| timeout(front, "client"));
    let server = tunnel.or_else(|| timeout(back, "server"));
    for (name, value) in [("client", client), ("server", server)] {
        if value.is_none() {
            let text = format!(
                "{}: no `timeout {name}`: idle connections stay open, as with haproxy",
                service.origin
            );
            report.note(service.line, text);
        }
    }
    if connect.is_none() {
        let text = format!(
            "{}: no `timeout connect`: set to 5s, then another backend is tried",
            service.origin
        );
        report.note(service.line, text);
    }
    service.set_timeouts(connect.unwrap_or(CONNECT_TIMEOUT), client, server);
    [connect, check]
}
