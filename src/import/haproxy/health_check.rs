//! The health check of a `backend` or `listen` section: `option httpchk` and its relatives with their rules.

use std::time::Duration;

use chinthe_config::Pattern;

use super::super::options::Options;
use super::super::report::{FileReport, Severity, contains};
use super::super::services::Service;
use super::super::toml_text::{list, step};
use super::http_check::{Answer, Request};
use super::parse_duration;
use super::proxy::CHECKS;
use super::server::Parameters;
use super::syntax::Line;
use chinthe_config::options as key;

/// haproxy's default interval between health checks.
const INTERVAL: Duration = Duration::from_secs(2);

const OTHER_ADDRESS: &str = "chinthe checks the address that clients are sent to";
pub(super) const OTHER_CHECK: &str = "chinthe has no health check that does the same";
const UNUSED: &str = "haproxy ignores it, because the section has another kind of health check";

/// What all servers of a section have in common.
#[derive(Debug, Default)]
pub(super) struct HealthCheck {
    /// Options of `service.check`.
    options: Options,
    /// Whether the connection is encrypted, if the servers' `check-ssl` doesn't decide.
    tls: Option<bool>,
    connect_timeout: Duration,
    /// `timeout check`.
    answer_timeout: Option<Duration>,
}

impl HealthCheck {
    /// Reads the lines of a section whose servers have health checks.
    pub(super) fn read(
        lines: &[&Line],
        (connect_timeout, answer_timeout): (Duration, Option<Duration>),
        service: &mut Service,
        report: &mut FileReport<'_>,
    ) -> Self {
        let mut check = Self { connect_timeout, answer_timeout, ..Self::default() };
        let option =
            lines.iter().copied().rfind(|line| line.word(0) == "option" && contains(CHECKS, line.word(1)));
        let name = option.map_or("", |line| line.word(1));
        let rules = if name == "httpchk" { "http-check" } else { name };
        let is_rule = |line: &&Line| matches!(line.word(0), "tcp-check" | "http-check" | "external-check");
        let (rules, unused): (Vec<&Line>, Vec<&Line>) =
            lines.iter().copied().filter(is_rule).partition(|line| line.word(0) == rules);
        for line in unused {
            report.note(line.number, format!("{}: {UNUSED}", line.quote()));
        }
        let arguments: Vec<&str> = option.map(|line| line.after(2).collect()).unwrap_or_default();
        let unsupported = match name {
            "tcp-check" => check.read_steps(&rules),
            "httpchk" => check.read_http(&arguments, &rules),
            "external-check" => check.read_command(&rules, service),
            "" => None,
            _ => (!check.set_preset(name, &arguments)).then_some(OTHER_CHECK).map(|reason| (None, reason)),
        };
        let invalid = || (!check.options.is_valid_check()).then_some((None, OTHER_CHECK));
        if let Some((line, reason)) = unsupported.or_else(invalid)
            && let Some(line) = line.or(option)
        {
            service.remark(line.number, Severity::Decide, &line.quote(), reason, report);
            check.options = Options::default();
        }
        check
    }

    /// The health checks of other protocols. Returns whether there is one.
    fn set_preset(&mut self, name: &str, arguments: &[&str]) -> bool {
        let kind = match name {
            "ssl-hello-chk" => "tls",
            "smtpchk" => "smtp",
            "mysql-check" => "mysql",
            "pgsql-check" => "postgres",
            "redis-check" => "redis",
            "ldap-check" => {
                // An anonymous bind, and its successful result (RFC 4511 section 4.2).
                let bind = step("send_hex", "30 0c 02 01 01 60 07 02 01 03 04 00 80 00");
                return self.options.set_steps(&[bind, step("expect", r"(?s-u)^\x30.+\x61.\x0a\x01\x00")]);
            }
            _ => return false,
        };
        self.options.set_text(key::SERVICE_CHECK_TYPE, kind);
        match arguments {
            ["user", user, ..] => self.options.set_text(key::SERVICE_CHECK_USER, user),
            _ => true,
        }
    }

    /// Reads `tcp-check` rules. Returns the first one that chinthe can't carry out, with the reason.
    fn read_steps<'s>(&mut self, rules: &[&'s Line]) -> Unsupported<'s> {
        let mut steps = Vec::new();
        let mut is_connected = false;
        for line in rules {
            let arguments: Vec<&str> = line.after(2).collect();
            let step = match (line.word(1), &arguments[..]) {
                ("comment" | "set-var" | "unset-var", _) => continue,
                ("connect", _) if is_connected || !steps.is_empty() => {
                    return Some((Some(line), "chinthe's health checks have one connection"));
                }
                ("connect", options) => {
                    is_connected = true;
                    if let Err(reason) = self.read_connect(options) {
                        return Some((Some(line), reason));
                    }
                    continue;
                }
                ("send" | "send-lf", [text, ..]) if !text.contains("%[") => Some(send_step(text)),
                ("send-binary", [hex, ..]) => Some(step("send_hex", hex)),
                ("expect", options) => Expect::read(options).and_then(Expect::into_step),
                _ => None,
            };
            let Some(step) = step else { return Some((Some(line), OTHER_CHECK)) };
            steps.push(step);
        }
        (!self.options.set_steps(&steps)).then_some((None, OTHER_CHECK))
    }

    /// Reads the options of a `connect` rule.
    fn read_connect(&mut self, options: &[&str]) -> Result<(), &'static str> {
        let mut words = options.iter();
        let mut is_like_server = options.is_empty();
        while let Some(word) = words.next() {
            match *word {
                "default" => is_like_server = true,
                "linger" => {}
                "comment" | "alpn" => drop(words.next()),
                "ssl" => self.tls = Some(true),
                "sni" => drop(words.next().map(|name| self.options.set_text(key::SERVICE_CHECK_HOST, name))),
                "port" => {
                    let port = words.next().copied().unwrap_or_default();
                    if !self.options.set(key::SERVICE_CHECK_PORT, port) {
                        return Err(OTHER_CHECK);
                    }
                }
                "addr" => return Err(OTHER_ADDRESS),
                _ => return Err(OTHER_CHECK),
            }
        }
        if !is_like_server {
            // Without `default`, the server's `check-ssl` doesn't count.
            self.tls.get_or_insert(false);
        }
        Ok(())
    }

    /// Reads `option httpchk` with its `http-check` rules. Returns the first one that chinthe can't carry out, with the reason.
    fn read_http<'s>(&mut self, arguments: &[&str], rules: &[&'s Line]) -> Unsupported<'s> {
        let mut request = Request::new(arguments);
        let mut answer = Answer::default();
        let mut has_request = false;
        for line in rules {
            let words: Vec<&str> = line.after(2).collect();
            let result = match line.word(1) {
                "connect" if !has_request => self.read_connect(&words),
                "send" if !has_request => {
                    has_request = true;
                    request.read(&words)
                }
                "connect" | "send" => Err("chinthe's health checks have one request"),
                "expect" => Expect::read(&words).and_then(|expect| answer.add(&expect)).ok_or(OTHER_CHECK),
                "send-state" | "disable-on-404" | "comment" | "set-var" | "unset-var" => Ok(()),
                _ => Err(OTHER_CHECK),
            };
            if let Err(reason) = result {
                return Some((Some(line), reason));
            }
        }
        let is_set = if request.is_simple() {
            self.options.set_text(key::SERVICE_CHECK_TYPE, "http");
            if request.method != "GET" {
                self.options.set_text(key::SERVICE_CHECK_METHOD, &request.method);
            }
            let host = request
                .headers
                .first()
                .is_none_or(|(_, host)| self.options.set_text(key::SERVICE_CHECK_HOST, host));
            let status = answer
                .status()
                .is_none_or(|status| self.options.set_text(key::SERVICE_CHECK_STATUS, &status));
            let body = answer.body.is_none_or(|body| self.options.set_text(key::SERVICE_CHECK_BODY, &body));
            host && status && body && self.options.set_text(key::SERVICE_CHECK_PATH, &request.path)
        } else {
            // Only a conversation can have other headers, or a body.
            let mut steps = vec![send_step(&request.text()), step("expect", &answer.status_line())];
            steps.extend(answer.body.map(|body| step("expect", &body)));
            self.options.set_steps(&steps)
        };
        (!is_set).then_some((None, OTHER_CHECK))
    }

    /// Reads `external-check command`. haproxy gives the addresses of the listener and of the server to the command.
    fn read_command<'s>(&mut self, rules: &[&'s Line], service: &Service) -> Unsupported<'s> {
        let command = rules.iter().rfind(|line| line.word(1) == "command").map(|line| line.word(2));
        let Some(command) = command.filter(|command| !command.is_empty()) else {
            return Some((None, OTHER_CHECK));
        };
        // In a `backend`, there is no listener.
        let listener = service.listen.first().filter(|_| service.origin.starts_with("listen "));
        let (host, port) = listener.map_or(("NOT_USED".to_owned(), "NOT_USED".to_owned()), |listener| {
            (listener.address.ip().to_string(), listener.address.port().to_string())
        });
        let script = r#"exec "$0" "$@" "$CHINTHE_ADDRESS" "$CHINTHE_PORT""#;
        let command = ["/bin/sh", "-c", script, command, &host, &port];
        self.options.set_text(key::SERVICE_CHECK_TYPE, "exec");
        (!self.options.set(key::SERVICE_CHECK_COMMAND, list(command))).then_some((None, OTHER_CHECK))
    }

    /// Adds the health check of a server to its `options`, which already have the intervals.
    ///
    /// `host` and `port` are the server's own. Returns the parameter that can't be carried over, with the reason.
    pub(super) fn add_to(
        &self,
        parameters: &Parameters<'_>,
        (host, port): (&str, u16),
        options: &mut Options,
    ) -> Option<(&'static str, &'static str)> {
        let own = std::mem::replace(options, self.options.clone());
        options.extend(own);
        if let Some(value) =
            parameters.value("port").filter(|_| self.options.get(key::SERVICE_CHECK_PORT).is_none())
        {
            options.set(key::SERVICE_CHECK_PORT, value);
        }
        if options.get(key::SERVICE_CHECK_PORT) == Some(&port.to_string()) {
            options.remove(key::SERVICE_CHECK_PORT);
        }
        if let Some(name) =
            parameters.value("check-sni").filter(|_| options.get(key::SERVICE_CHECK_HOST).is_none())
        {
            options.set_text(key::SERVICE_CHECK_HOST, name);
        }
        let kind = options.get(key::SERVICE_CHECK_TYPE).unwrap_or("\"tcp\"").trim_matches('"').to_owned();
        let is_connection = kind == "tcp" && options.get(key::SERVICE_CHECK_STEPS).is_none();
        let mut unsupported =
            parameters.value("addr").filter(|address| *address != host).map(|_| ("addr", OTHER_ADDRESS));
        if parameters.has("agent-check") {
            let port = parameters.value("agent-port").unwrap_or_default();
            let is_agent = is_connection
                && options.set(key::SERVICE_CHECK_PORT, port)
                && options.set_text(key::SERVICE_CHECK_TYPE, "agent");
            unsupported = unsupported.or((!is_agent).then_some(("agent-check", OTHER_CHECK)));
        }
        if self.tls.unwrap_or(parameters.has("check-ssl") || parameters.has("ssl")) {
            let is_encrypted = match &*kind {
                "tcp" if is_connection => options.set_text(key::SERVICE_CHECK_TYPE, "tls"),
                "tcp" | "http" | "redis" | "smtp" => options.set(key::SERVICE_CHECK_TLS, true),
                "tls" | "exec" => true,
                _ => false,
            };
            unsupported = unsupported.or((!is_encrypted).then_some(("check-ssl", OTHER_CHECK)));
        }
        if kind != "http" {
            options.remove(key::SERVICE_CHECK_HOST);
        }
        if kind == "exec" {
            // The command gets the server's own port.
            options.remove(key::SERVICE_CHECK_PORT);
        }
        self.limit(is_connection, options);
        unsupported
    }

    /// Without `timeout check`, a health check may take a whole interval, which is chinthe's default. With it, the connection
    /// may take as long as that of a client, but not longer than the interval, and the answer as long as it says.
    fn limit(&self, is_connection: bool, options: &mut Options) {
        let Some(answer) = self.answer_timeout else { return };
        let interval = options.get(key::SERVICE_CHECK_INTERVAL).map(|text| text.trim_matches('"'));
        let interval = interval.and_then(parse_duration).unwrap_or(INTERVAL);
        let limit = if is_connection { self.connect_timeout.min(interval) } else { answer };
        if limit != interval {
            options.set_duration(key::SERVICE_CHECK_TIMEOUT, limit);
        }
    }
}

/// The line that chinthe can't carry out, or the whole check, with the reason.
type Unsupported<'s> = Option<(Option<&'s Line>, &'static str)>;

/// The step that sends `text`: as hexadecimal bytes if escapes such as `\xff` have made it binary.
fn send_step(text: &str) -> String {
    let bytes: Option<Vec<u8>> = text.chars().map(|c| u8::try_from(c).ok()).collect();
    let Some(bytes) = bytes.filter(|bytes| !bytes.is_ascii()) else { return step("send", text) };
    step("send_hex", &bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(" "))
}

/// An `expect` rule: `! status 500`, or `string PONG`.
pub(super) struct Expect<'w> {
    pub(super) is_negated: bool,
    pub(super) kind: &'w str,
    pub(super) pattern: &'w str,
}

impl<'w> Expect<'w> {
    fn read(words: &[&'w str]) -> Option<Self> {
        const WITH_VALUE: &str =
            "min-recv comment ok-status error-status tout-status on-success on-error status-code";
        let mut words = words.iter().copied().peekable();
        while words.next_if(|word| contains(WITH_VALUE, word)).is_some() {
            words.next();
        }
        let is_negated = words.next_if_eq(&"!").is_some();
        Some(Self { is_negated, kind: words.next()?, pattern: words.next()? })
    }

    /// The regular expression for `string` and `rstring`.
    pub(super) fn expression(&self) -> Option<String> {
        match self.kind {
            _ if self.is_negated => None,
            "string" => Some(Pattern::escape(self.pattern)),
            "rstring" => Pattern::new(self.pattern).is_ok().then(|| self.pattern.to_owned()),
            _ => None,
        }
    }

    fn into_step(self) -> Option<String> {
        match self.kind {
            "binary" if !self.is_negated => Some(step("expect_hex", self.pattern)),
            _ => Some(step("expect", &self.expression()?)),
        }
    }
}
