//! The health check of a `backend` or `listen` section: `option httpchk` and its relatives, and the
//! parameters of each server.

use std::time::Duration;

use chinthe_config::options as key;

use super::command::Command;
use super::formats::Formats;
use super::parameters::{Parameters, Server};
use super::proxy::{CHECKS, Proxy};
use super::request::Request;
use super::rule_words::OTHER_CHECK;
use super::rules::{self, CODES, Connect, Rule, codes_text, parse_address, send_step};
use super::surroundings::Surroundings;
use super::tls::add_tls;
use super::values::parse_duration;
use crate::input::line::Line;
use crate::input::report::{Report, Severity, contains};
use crate::input::words::bytes;
use crate::model::options::Options;
use crate::model::services::Service;
use crate::model::toml_lines::is_valid_check;
use crate::model::value::{Value, cell, list, step, step_with};

/// haproxy's default interval between health checks, and between questions to an agent.
const INTERVAL: Duration = Duration::from_secs(2);

const UNUSED: &str = "haproxy ignores it, because the section has another kind of health check";

/// `timeout connect` and `timeout check`.
pub(super) type Timeouts = [Option<Duration>; 2];

/// The parameter of a server that can't be carried over, with the reason.
pub(super) struct Refusal {
    pub(super) parameter: &'static str,
    pub(super) reason: &'static str,
}

impl Refusal {
    pub(super) fn new(parameter: &'static str, reason: &'static str) -> Self {
        Self { parameter, reason }
    }
}

/// The health check of a server, before its parameters apply.
#[derive(Debug, Clone)]
pub(super) struct HealthCheck {
    /// Options of `service.check`.
    options: Options,
    /// The first connection.
    connect: Connect,
    /// What follows on it, and on further connections.
    rules: Vec<Rule>,
    command: Option<Command>,
    timeouts: Timeouts,
}

impl HealthCheck {
    /// A connection to the server.
    pub(super) fn plain(timeouts: Timeouts) -> Self {
        let connect = Connect {
            is_default: true,
            ..Connect::default()
        };
        Self {
            options: Options::default(),
            connect,
            rules: Vec::new(),
            command: None,
            timeouts,
        }
    }

    /// Whether [`read`](Self::read) needs this line of a section.
    pub(super) fn depends_on(line: &Line) -> bool {
        let keyword = line.word(0);
        matches!(keyword, "option" | "http-send-name-header") || keyword.ends_with("-check")
    }

    /// Reads the lines of a section for one of its servers.
    pub(super) fn read(
        server: &Line,
        (back, lines): (&Proxy<'_>, &[&Line]),
        timeouts: Timeouts,
        service: &mut Service,
        report: &mut Report,
    ) -> Self {
        let mut check = Self::plain(timeouts);
        let option = lines.iter().copied().rfind(|line| {
            matches!(line.word(0), "option" | "type") && contains(CHECKS, line.word(1))
        });
        let name = option.map_or("", |line| line.word(1));
        let rules = if name == "httpchk" {
            "http-check"
        } else {
            name
        };
        let is_rule = |line: &&Line| {
            matches!(line.word(0), "tcp-check" | "http-check" | "external-check")
                && line.word(1) != "send-state"
        };
        let (rules, unused): (Vec<&Line>, Vec<&Line>) = lines
            .iter()
            .copied()
            .filter(is_rule)
            .partition(|line| line.word(0) == rules);
        for line in unused {
            line.remark(Severity::Note, UNUSED, report);
        }
        let changes_headers = |line: &&&Line| {
            line.word(0) == "http-send-name-header" || line.word(1) == "h1-case-adjust-bogus-server"
        };
        if name == "httpchk" {
            for line in lines.iter().filter(changes_headers) {
                line.remark(
                    Severity::LeftOut,
                    "change the headers in `request` of the check",
                    report,
                );
            }
        }
        let Some(option) = option else { return check };
        let arguments: Vec<&str> = option.after(2).collect();
        let mut formats = Formats::new(
            back.name(),
            (server.word(0) == "server").then(|| server.word(1)),
        );
        let outcome = match (name, &arguments[..]) {
            ("tcp-check", []) => rules.iter().try_for_each(|line| {
                check
                    .rules
                    .extend(rules::read(line, &mut formats).map_err(|reason| (*line, reason))?);
                Ok(())
            }),
            ("httpchk", _) => check.read_http(back, option, &rules, &mut formats),
            ("external-check", []) => {
                check.command = Command::read(back, lines, service, report);
                check
                    .command
                    .as_ref()
                    .map(drop)
                    .ok_or((option, "it has no `external-check command`"))
            }
            _ => check
                .set_preset(name, &arguments)
                .then_some(())
                .ok_or((option, OTHER_CHECK)),
        };
        if let Some(Rule::Connect(first)) = check.rules.first() {
            check.connect = first.clone();
            check.rules.remove(0);
        }
        if let Err((line, reason)) = outcome {
            service.remark(line.number, Severity::Decide, &line.quote(), reason, report);
            return Self::plain(timeouts);
        }
        check
    }

    /// The health checks of other protocols. Returns whether there is one with these arguments.
    fn set_preset(&mut self, name: &str, arguments: &[&str]) -> bool {
        let (kind, user, login) = match (name, arguments) {
            ("ssl-hello-chk", []) => ("tls-hello", None, None),
            ("redis-check", []) => ("redis", None, None),
            ("pgsql-check", ["user", user]) => ("postgres", Some(user), None),
            ("mysql-check", []) => ("mysql", None, Some("none")),
            ("mysql-check", ["user", user]) => ("mysql", Some(user), Some("post-41")),
            ("mysql-check", ["user", user, login @ ("pre-41" | "post-41")]) => {
                ("mysql", Some(user), Some(*login))
            }
            ("smtpchk", [verb @ ("HELO" | "EHLO"), domain]) => {
                return self.set_steps(smtp_steps(verb, domain));
            }
            // haproxy ignores other arguments.
            ("smtpchk", [] | [_] | [_, _]) => {
                return self.set_steps(smtp_steps("HELO", "localhost"));
            }
            ("ldap-check", []) => return self.set_steps(ldap_steps()),
            _ => return false,
        };
        self.options.set(key::SERVICE_CHECK_TYPE, kind)
            && user.is_none_or(|user| self.options.set(key::SERVICE_CHECK_USER, *user))
            && login.is_none_or(|login| self.options.set(key::SERVICE_CHECK_LOGIN, login))
    }

    fn set_steps(&mut self, steps: Vec<Value>) -> bool {
        self.rules = steps.into_iter().map(Rule::Step).collect();
        true
    }

    /// Reads `option httpchk` with its `http-check` rules. Returns the first line that chinthe
    /// can't carry out, with the reason.
    fn read_http<'s>(
        &mut self,
        back: &Proxy<'_>,
        option: &'s Line,
        lines: &[&'s Line],
        formats: &mut Formats<'_>,
    ) -> Result<(), (&'s Line, &'static str)> {
        let mut rules = Vec::new();
        // The rules of a section replace the request of an inherited `option httpchk`, too.
        // A `healthcheck` section, which has `type` in its place, inherits nothing.
        let mut is_inherited = option.word(0) == "option" && !back.contains(option);
        let mut first_request = None;
        for line in lines {
            let own = rules::read(line, formats).map_err(|reason| (*line, reason))?;
            if line.word(1) == "disable-on-404" {
                self.options.set(key::SERVICE_CHECK_DRAIN_STATUS, 404);
            } else if !back.contains(line) {
                is_inherited = false;
            }
            first_request = first_request.or((line.word(1) == "send").then_some(*line));
            rules.extend(own);
        }
        let is_replaced = is_inherited && !rules.is_empty();
        let of_option = Request::of_option(&option.after(2).collect::<Vec<_>>(), formats)
            .map_err(|reason| (option, reason))?;
        let start = usize::from(matches!(rules.first(), Some(Rule::Connect(_))));
        let request = match (rules.get(start).cloned(), first_request) {
            (Some(Rule::Request(request)), Some(line)) => {
                rules.remove(start);
                match (is_replaced, line.number < option.number) {
                    (true, _) => request,
                    (false, true) => of_option.or(request),
                    (false, false) => request.or(of_option),
                }
            }
            _ if is_replaced => {
                let reason = "haproxy sends no request, because the section has its own rules: repeat this line there";
                return Err((option, reason));
            }
            _ => of_option,
        };
        if matches!(rules.last(), Some(Rule::Request(_))) {
            rules.push(Rule::Status((200..400).collect()));
        }
        // The first answer's status is an option. Without any rule about that answer, its default
        // is haproxy's.
        let count = rules[start..]
            .iter()
            .take_while(|rule| matches!(rule, Rule::Status(_) | Rule::Step(_)))
            .count();
        let mut codes: Vec<u16> = CODES.collect();
        for rule in rules.extract_if(start..start + count, |rule| matches!(rule, Rule::Status(_))) {
            codes.retain(|code| matches!(&rule, Rule::Status(accepted) if accepted.contains(code)));
        }
        let text = request.text();
        let is_set = bytes(&text) == text.as_bytes()
            && self.options.set(key::SERVICE_CHECK_TYPE, "http")
            && self.options.set(key::SERVICE_CHECK_REQUEST, &text)
            && self.options.set(key::SERVICE_CHECK_STRICT, true)
            && (count == 0
                || self
                    .options
                    .set(key::SERVICE_CHECK_STATUS, &codes_text(&codes)));
        self.rules = rules;
        is_set.then_some(()).ok_or((option, OTHER_CHECK))
    }

    /// Adds the health check of a server to its `options`, which already have the intervals.
    pub(super) fn add_to(
        &self,
        server: &Server<'_>,
        surroundings: Surroundings<'_>,
        options: &mut Options,
    ) -> Result<(), Refusal> {
        let mut check = options.clone();
        if !server.parameters.has("check") {
            check.set(key::SERVICE_CHECK_TYPE, "none");
        } else if let Some(command) = &self.command {
            check.set(key::SERVICE_CHECK_TYPE, "exec");
            check.set(key::SERVICE_CHECK_COMMAND, list(command.words(server)));
        } else {
            check.extend(self.options.clone());
            self.add_connections(server, surroundings, &mut check)?;
            self.add_buffer(surroundings, &mut check)?;
        }
        self.limit(&mut check)?;
        if server.parameters.has("agent-check") {
            add_agent(&server.parameters, &mut check)?;
        }
        if check != *options && !is_valid_check(&check) {
            return Err(Refusal::new("check", OTHER_CHECK));
        }
        *options = check;
        Ok(())
    }

    /// The connections of the check for a server. Its parameters apply where the rules leave
    /// something open.
    fn connections(&self, parameters: &Parameters<'_>) -> Result<Vec<Connect>, Refusal> {
        let address = parameters
            .value("addr")
            .map(parse_address)
            .transpose()
            .map_err(|reason| Refusal::new("addr", reason))?;
        let port = parameters
            .value("port")
            .map(str::parse::<u16>)
            .transpose()
            .map_err(|_| Refusal::new("port", OTHER_CHECK))?;
        // With its own address or port, a check is not like the connections of clients.
        let is_like_clients = address.is_none() && port.is_none();
        let sends_header = parameters.has("send-proxy") || parameters.has("send-proxy-v2");
        let further = self.rules.iter().filter_map(|rule| {
            if let Rule::Connect(connect) = rule {
                Some(connect)
            } else {
                None
            }
        });
        let resolve = |connect: &Connect| {
            let mut connect = connect.clone();
            connect.address = connect.address.or(address.map(|(address, _)| address));
            connect.port = connect.port.or(port).or(address.and_then(|(_, port)| port));
            if connect.is_default {
                connect.tls |=
                    parameters.has("check-ssl") || is_like_clients && parameters.has("ssl");
                connect.has_header |=
                    parameters.has("check-send-proxy") || is_like_clients && sends_header;
                connect.server_name = connect
                    .server_name
                    .or(parameters.value("check-sni").map(str::to_owned));
                connect.alpn = connect
                    .alpn
                    .or(parameters.value("check-alpn").map(str::to_owned));
            }
            connect
        };
        Ok(std::iter::once(&self.connect)
            .chain(further)
            .map(resolve)
            .collect())
    }

    /// Whether the check of a server speaks TLS.
    pub(super) fn is_encrypted(&self, parameters: &Parameters<'_>) -> bool {
        let is_connection = parameters.has("check") && self.command.is_none();
        is_connection
            && self
                .connections(parameters)
                .is_ok_and(|all| all.iter().any(|connect| connect.tls))
    }

    fn add_connections(
        &self,
        server: &Server<'_>,
        surroundings: Surroundings<'_>,
        check: &mut Options,
    ) -> Result<(), Refusal> {
        let parameters = &server.parameters;
        let connections = self.connections(parameters)?;
        let first = &connections[0];
        let encrypted = connections.iter().find(|connect| connect.tls);
        let other_address = |connect: &Connect| {
            connect
                .address
                .filter(|address| server.ip != Some(*address))
        };
        let is_alike = |other: &Connect| {
            let has_same_names =
                |tls: &Connect| (&tls.server_name, &tls.alpn) == (&other.server_name, &other.alpn);
            (other_address(other), other.has_header) == (other_address(first), first.has_header)
                && (!other.tls || encrypted.is_some_and(has_same_names))
        };
        if !connections.iter().all(is_alike) {
            return Err(Refusal::new(
                "check",
                "the connections of chinthe's health checks differ only in their port and in TLS",
            ));
        }
        let mut further = connections[1..].iter();
        let steps = self.rules.iter().filter_map(|rule| match rule {
            Rule::Connect(_) => further.next().map(|Connect { port, tls, .. }| {
                let tls = tls.then(|| cell("tls", true));
                step_with("connect", port.unwrap_or(server.port), tls)
            }),
            Rule::Request(request) => Some(send_step(&request.text())),
            Rule::Status(codes) => Some(step("expect_status", &codes_text(codes))),
            Rule::Step(step) => Some(step.clone()),
        });
        let port = first
            .port
            .filter(|port| *port != server.port || server.is_record);
        let address = other_address(first).map(|address| address.to_string());
        let is_like_clients = port.is_none() && address.is_none();
        let header = match (first.has_header, parameters.has("send-proxy-v2")) {
            (true, true) => Some("v2"),
            (true, false) => Some("v1"),
            (false, is_v2) => {
                (is_like_clients && (is_v2 || parameters.has("send-proxy"))).then_some("none")
            }
        };
        let is_set = check.set_steps(steps.collect())
            && port.is_none_or(|port| check.set(key::SERVICE_CHECK_PORT, port))
            && address.is_none_or(|address| check.set(key::SERVICE_CHECK_ADDRESS, &address))
            && header.is_none_or(|header| check.set(key::SERVICE_CHECK_SEND_PROXY, header));
        if !is_set {
            return Err(Refusal::new("check", OTHER_CHECK));
        }
        let kind = self
            .options
            .text(key::SERVICE_CHECK_TYPE)
            .unwrap_or_default();
        let protocols = ["check-proto", "proto"]
            .into_iter()
            .filter_map(|name| Some((name, parameters.value(name)?)));
        let offered = encrypted
            .and_then(|tls| tls.alpn.as_deref())
            .map(|alpn| ("check-alpn", alpn));
        let is_other =
            |(_, names): &(&str, &str)| names.split(',').any(|name| matches!(name, "h2" | "fcgi"));
        if let Some((parameter, _)) = protocols.chain(offered).find(is_other)
            && kind == "http"
        {
            return Err(Refusal::new(
                parameter,
                "chinthe's health checks speak HTTP/1",
            ));
        }
        match (first.tls, kind) {
            (false, _) => {}
            (true, "mysql" | "postgres") => {
                return Err(Refusal::new(
                    "check-ssl",
                    "chinthe asks a database for TLS, and haproxy doesn't",
                ));
            }
            (true, "") if self.rules.is_empty() => {
                _ = check.set(key::SERVICE_CHECK_TYPE, "tls");
            }
            (true, _) => _ = check.set(key::SERVICE_CHECK_TLS, true),
        }
        encrypted.map_or(Ok(()), |connect| {
            add_tls(connect, server, surroundings, check)
        })
    }

    /// haproxy compares as much of an answer as fits into its buffer. The usual size is chinthe's
    /// default.
    fn add_buffer(
        &self,
        surroundings: Surroundings<'_>,
        check: &mut Options,
    ) -> Result<(), Refusal> {
        let is_http = self.options.get(key::SERVICE_CHECK_REQUEST).is_some();
        if is_http
            && surroundings
                .global("tune.http.maxhdr")
                .is_some_and(|count| count != "101")
        {
            return Err(Refusal::new(
                "check",
                "`strict` has haproxy's usual limit of headers, not `tune.http.maxhdr`",
            ));
        }
        let size = if is_http || !self.rules.is_empty() {
            surroundings.global("tune.bufsize")
        } else {
            None
        };
        let bytes = |size: &str| match size.strip_suffix(['k', 'K']) {
            Some(kibibytes) => kibibytes.parse::<usize>().ok()?.checked_mul(1024),
            None => size.parse().ok(),
        };
        let is_set = size.is_none_or(|size| {
            bytes(size).is_some_and(|bytes| check.set(key::SERVICE_CHECK_MAX_BYTES, bytes))
        });
        is_set.then_some(()).ok_or(Refusal::new(
            "check",
            "`max_bytes` can't have the value of `tune.bufsize`",
        ))
    }

    /// Without `timeout check`, a health check may take a whole interval, which is chinthe's
    /// default. With it, the connection may take as long as that of a client, but not longer than
    /// the interval, and the answer as long as it says.
    fn limit(&self, check: &mut Options) -> Result<(), Refusal> {
        let [connect, Some(answer)] = self.timeouts else {
            return Ok(());
        };
        let interval = check.text(key::SERVICE_CHECK_INTERVAL);
        let interval = interval.and_then(parse_duration).unwrap_or(INTERVAL);
        let waits_for_answer = self.options != Options::default()
            || self.rules.iter().any(|rule| matches!(rule, Rule::Step(_)));
        let connect = connect.unwrap_or(interval).min(interval);
        let limit = if waits_for_answer { answer } else { connect };
        let is_set = (limit == interval || check.set(key::SERVICE_CHECK_TIMEOUT, limit))
            && (!waits_for_answer || check.set(key::SERVICE_CHECK_CONNECT_TIMEOUT, connect));
        is_set
            .then_some(())
            .ok_or(Refusal::new("check", "`timeout check` is too long"))
    }
}

fn add_agent(parameters: &Parameters<'_>, check: &mut Options) -> Result<(), Refusal> {
    // Without `agent-addr`, the agent is at the address of the health check.
    let address = parameters.value("agent-addr").or(parameters.value("addr"));
    let address = address
        .map(parse_address)
        .transpose()
        .map_err(|reason| Refusal::new("agent-addr", reason))?;
    let interval = parameters
        .value("agent-inter")
        .map_or(Some(INTERVAL), parse_duration);
    let is_set = check.set_number(
        key::SERVICE_CHECK_AGENT_PORT,
        parameters.value("agent-port").unwrap_or_default(),
    ) && address.is_none_or(|(address, _)| {
        check.set(key::SERVICE_CHECK_AGENT_ADDRESS, &address.to_string())
    }) && parameters
        .value("agent-send")
        .is_none_or(|text| check.set(key::SERVICE_CHECK_AGENT_SEND, text))
        && check.set(key::SERVICE_CHECK_STRICT, true)
        && interval.is_some_and(|interval| check.set(key::SERVICE_CHECK_AGENT_INTERVAL, interval));
    is_set
        .then_some(())
        .ok_or(Refusal::new("agent-check", OTHER_CHECK))
}

/// haproxy accepts every code of success, but a greeting of one line only.
fn smtp_steps(verb: &str, domain: &str) -> Vec<Value> {
    let first_line = |pattern| step_with("expect", pattern, [cell("min_bytes", 4)]);
    vec![
        first_line(r"^2[0-9][0-9][ \r]"),
        send_step(&format!("{verb} {domain}\r\n")),
        step("expect", r"(?-u)^(2[0-9][0-9]-.*\n)*2[0-9][0-9][ \r]"),
        send_step("QUIT\r\n"),
        first_line(r"^2[0-9][0-9][ \r-]"),
    ]
}

/// An anonymous bind, and its successful result (RFC 4511 section 4.2). A length is one byte, or a
/// count and further bytes.
fn ldap_steps() -> Vec<Value> {
    const LENGTH: &str = r"([\x00-\x7f]|\x81.|\x82..|\x83...|\x84....)";
    vec![
        step("send_hex", "30 0c 02 01 01 60 07 02 01 03 04 00 80 00"),
        step(
            "expect",
            &format!(r"(?s-u)^\x30{LENGTH}\x02\x01\x01\x61{LENGTH}\x0a\x01\x00"),
        ),
    ]
}
