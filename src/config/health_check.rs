//! The health check of a backend: the service's `check`, with the values that the backend replaces.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::ProxyHeader;
use super::file::{At, FromScalar, Section};
use super::pattern::Pattern;
use super::report::{Findings, shown};

/// `service.check`, with the values of `service.backend.check`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthCheck {
    /// What a check does.
    pub kind: HealthCheckKind,
    /// The port that is checked; `None` for the backend's own.
    pub port: Option<u16>,
    /// From the end of one check to the start of the next.
    pub interval: Duration,
    /// The same while the backend is down.
    pub interval_down: Duration,
    /// The same while the backend is going down or coming up.
    pub interval_fast: Duration,
    /// The longest check.
    pub timeout: Duration,
    /// Successes in a row after which a backend is up.
    pub rise: u32,
    /// Failures in a row after which a backend is down.
    pub fall: u32,
    /// The header with which a check begins that sends something.
    pub proxy_header: Option<ProxyHeader>,
    /// How long the share of a backend grows after it is up again; zero for not at all.
    pub slow_start: Duration,
}

/// `service.check.type`
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HealthCheckKind {
    /// SYN, SYN-ACK, RST: the backend's program doesn't see a connection.
    Connect,
    /// A conversation over a connection.
    Talk {
        /// Whether the connection is encrypted.
        tls: bool,
        /// What is sent and expected.
        protocol: Protocol,
    },
    /// Datagrams and their answers; may be empty.
    Udp(Vec<Step>),
    /// A request and its answer.
    Http(HttpCheck),
    /// As `Connect`. In addition, an agent on this port decides.
    Agent(u16),
    /// A command, which succeeds with exit status 0. Never empty.
    Exec(Vec<String>),
    /// No check: the backend counts as up.
    None,
}

/// What is sent and expected in [`HealthCheckKind::Talk`]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Protocol {
    /// `service.check.steps`; may be empty.
    Steps(Vec<Step>),
    /// `PING`.
    Redis,
    /// `EHLO`.
    Smtp,
    /// The greeting, and a login without a password if there is a user.
    Mysql(Option<String>),
    /// The start of a session as this user.
    Postgres(String),
}

/// One entry of `service.check.steps`
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Send these bytes.
    Send(Vec<u8>),
    /// Wait until the backend's answer matches.
    Expect(Pattern),
}

/// The options of `type = "http"`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpCheck {
    /// The method.
    pub method: String,
    /// Path and query.
    pub path: String,
    /// The `Host` header; `None` for the backend's host.
    pub host: Option<String>,
    /// The accepted status codes.
    pub status: Vec<RangeInclusive<u16>>,
    /// What the body must match.
    pub body: Option<Pattern>,
    /// Whether the connection is encrypted.
    pub tls: bool,
}

/// Options that need one of these types. All others fit every type.
const ONLY_FOR: [(&str, &[&str]); 10] = [
    ("method", &["http"]),
    ("path", &["http"]),
    ("host", &["http"]),
    ("status", &["http"]),
    ("body", &["http"]),
    ("tls", &["http", "tcp", "redis", "smtp"]),
    ("steps", &["tcp", "udp"]),
    ("user", &["mysql", "postgres"]),
    ("command", &["exec"]),
    ("port", &["tcp", "udp", "http", "tls", "redis", "smtp", "mysql", "postgres", "agent"]),
];

/// Every `PostgreSQL` server has this user at first.
const POSTGRES_USER: &str = "postgres";

/// Reads the health check of a backend with its own `check`, or that of all other backends.
pub(super) fn health_check(
    service: &Section,
    backend: Option<&Section>,
    findings: &mut Findings<'_>,
) -> HealthCheck {
    let absent = Section::default();
    let options = Options::new(service.section("check").unwrap_or(&absent), backend);
    let timeout = service.section("timeout").and_then(|timeouts| timeouts.get("check"));
    options.report_unused(findings);
    let interval = options.get("interval").unwrap_or_default();
    let count = |key| options.get::<i64>(key).and_then(|count| u32::try_from(count).ok()).unwrap_or_default();
    let kind = kind(&options, findings);
    HealthCheck {
        // An agent has the port for itself.
        port: options.port().filter(|_| !matches!(kind, HealthCheckKind::Agent(_))),
        kind,
        interval,
        interval_down: options.get("interval_down").unwrap_or(interval),
        interval_fast: options.get("interval_fast").unwrap_or(interval),
        timeout: options.get("timeout").or(timeout).unwrap_or(interval),
        rise: count("rise"),
        fall: count("fall"),
        proxy_header: None,
        slow_start: options.get("slow_start").unwrap_or_default(),
    }
}

/// The options of a service's `check`, replaced by those of a backend.
struct Options<'s> {
    service: &'s Section,
    backend: Option<&'s Section>,
    kind: String,
    /// The backend has another type, so the options of the service's type don't apply.
    has_other_type: bool,
}

impl<'s> Options<'s> {
    fn new(service: &'s Section, backend: Option<&'s Section>) -> Self {
        let common: String = service.get("type").unwrap_or_default();
        let kind = backend.and_then(|own| own.get("type")).unwrap_or_else(|| common.clone());
        Self { service, backend, has_other_type: kind != common, kind }
    }

    fn section(&self, key: &str) -> Option<&'s Section> {
        let own = self.backend.filter(|own| own.mentions(key));
        let is_shared = !self.has_other_type || ONLY_FOR.iter().all(|(only, _)| *only != key);
        own.or(is_shared.then_some(self.service))
    }

    fn get<T: FromScalar>(&self, key: &str) -> Option<T> {
        self.section(key)?.get(key)
    }

    fn get_at<T: FromScalar>(&self, key: &str) -> Option<At<T>> {
        self.section(key)?.get_at(key)
    }

    fn port(&self) -> Option<u16> {
        self.get::<i64>("port").and_then(|port| u16::try_from(port).ok())
    }

    fn report_unused(&self, findings: &mut Findings<'_>) {
        let written = self.backend.unwrap_or(self.service);
        for (key, types) in ONLY_FOR {
            if written.mentions(key) && !types.contains(&self.kind.as_str()) {
                let message = format!("`{key}` has no meaning for a check of type {}", shown(&self.kind));
                let hint = format!("remove it, or use `type = \"{}\"`", types[0]);
                findings.problem(&written.span_of(key), message, hint);
            }
        }
    }

    /// Reports an option that this type needs.
    fn report_missing(&self, key: &str, example: &str, findings: &mut Findings<'_>) {
        let section = self.backend.unwrap_or(self.service);
        if !self.section(key).is_some_and(|section| section.mentions(key)) {
            let message = format!("a check of type {} needs `{key}`", shown(&self.kind));
            findings.absence(&section.span, message, format!("for example `{key} = {example}`"));
        }
    }
}

fn kind(options: &Options<'_>, findings: &mut Findings<'_>) -> HealthCheckKind {
    let talk = |protocol| HealthCheckKind::Talk { tls: options.get("tls").unwrap_or_default(), protocol };
    match options.kind.as_str() {
        "http" => HealthCheckKind::Http(http(options, findings)),
        "tls" => HealthCheckKind::Talk { tls: true, protocol: Protocol::Steps(Vec::new()) },
        "udp" => HealthCheckKind::Udp(steps(options, findings)),
        "redis" => talk(Protocol::Redis),
        "smtp" => talk(Protocol::Smtp),
        "mysql" => talk(Protocol::Mysql(user(options, findings))),
        "postgres" => {
            let user = user(options, findings).unwrap_or_else(|| POSTGRES_USER.to_owned());
            talk(Protocol::Postgres(user))
        }
        "exec" => {
            options.report_missing("command", "[\"/usr/local/bin/backend-ok\"]", findings);
            let command = options.section("command").map(|section| section.list("command"));
            HealthCheckKind::Exec(command.into_iter().flatten().map(|at| at.value).collect())
        }
        "agent" => {
            options.report_missing("port", "8009", findings);
            HealthCheckKind::Agent(options.port().unwrap_or_default())
        }
        "none" => HealthCheckKind::None,
        _ => match talk(Protocol::Steps(steps(options, findings))) {
            HealthCheckKind::Talk { tls: false, protocol: Protocol::Steps(steps) } if steps.is_empty() => {
                HealthCheckKind::Connect
            }
            talk => talk,
        },
    }
}

fn http(options: &Options<'_>, findings: &mut Findings<'_>) -> HttpCheck {
    /// Characters that have to be written as `%` and two digits (RFC 3986).
    const NOT_IN_PATH: &str = "\"#<>\\^`{|}";
    let mut word = |key: &str, default: &str, is_allowed: fn(char) -> bool| {
        let Some(at) = options.get_at::<String>(key) else { return default.to_owned() };
        if let Some(character) = at.value.chars().find(|c| !c.is_ascii_graphic() || !is_allowed(*c)) {
            let message =
                format!("`{key}`: {} has a character that HTTP doesn't allow here", shown(&at.value));
            let hint = match character {
                ' '..='~' if key == "path" => {
                    format!("write %{:02X} instead of `{character}`", character as u32)
                }
                ' '..='~' => format!("remove `{character}`"),
                _ => "use visible ASCII characters".to_owned(),
            };
            findings.problem(&at.span, message, hint);
        }
        at.value
    };
    let method = word("method", "GET", |c| c.is_ascii_alphanumeric() || "-_".contains(c));
    let path = word("path", "/", |c| !NOT_IN_PATH.contains(c));
    let host = word("host", "", |_| true);
    if !path.starts_with('/') && path != "*" {
        let span = options.get_at::<String>("path").map(|at| at.span).unwrap_or_default();
        findings.problem(
            &span,
            format!("`path`: {} has no slash at its start", shown(&path)),
            format!("write \"/{path}\""),
        );
    }
    let status = options.get_at::<String>("status").map(|at| {
        let ranges = status_ranges(&at.value);
        if ranges.is_none() {
            let message = format!("`status`: {} is no list of status codes", shown(&at.value));
            findings.problem(
                &at.span,
                message,
                "write it like \"200\", \"200-399\" or \"200,204\"".to_owned(),
            );
        }
        ranges.unwrap_or_default()
    });
    HttpCheck {
        method,
        path,
        host: Some(host).filter(|host| !host.is_empty()),
        status: status.unwrap_or_else(|| vec![200..=399]),
        body: pattern(options.get_at("body"), "body", findings),
        tls: options.get("tls").unwrap_or(false),
    }
}

/// Reads `200,204,300-399`.
fn status_ranges(text: &str) -> Option<Vec<RangeInclusive<u16>>> {
    let code = |text: &str| text.trim().parse().ok().filter(|code| (100..=999).contains(code));
    text.split(',')
        .map(|part| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let (first, last) = (code(first)?, code(last)?);
            (first <= last).then_some(first..=last)
        })
        .collect()
}

fn steps(options: &Options<'_>, findings: &mut Findings<'_>) -> Vec<Step> {
    let rows = options.section("steps").map(|section| section.sections("steps")).unwrap_or_default();
    rows.iter().filter_map(|row| step(row, findings)).collect()
}

fn step(row: &Section, findings: &mut Findings<'_>) -> Option<Step> {
    const KEYS: [&str; 4] = ["send", "send_hex", "expect", "expect_hex"];
    if KEYS.iter().filter(|key| row.mentions(key)).count() != 1 {
        let message = "`steps`: an entry needs exactly one key".to_owned();
        findings.problem(&row.span, message, "use `send`, `send_hex`, `expect` or `expect_hex`".to_owned());
        return None;
    }
    let mut hex = |key: &str| {
        let at = row.get_at::<String>(key)?;
        let bytes = bytes_of_hex(&at.value);
        if bytes.is_none() {
            let message = format!("`{key}`: {} is not hexadecimal", shown(&at.value));
            findings.problem(&at.span, message, "write two digits per byte: \"0a 00 ff\"".to_owned());
        }
        bytes
    };
    if let Some(bytes) = hex("send_hex") {
        Some(Step::Send(bytes))
    } else if let Some(bytes) = hex("expect_hex") {
        Some(Step::Expect(Pattern::exactly(&bytes)))
    } else if let Some(text) = row.get::<String>("send") {
        Some(Step::Send(text.into_bytes()))
    } else {
        pattern(row.get_at("expect"), "expect", findings).map(Step::Expect)
    }
}

fn bytes_of_hex(text: &str) -> Option<Vec<u8>> {
    let digits: Vec<u8> = text
        .chars()
        .filter(|c| !c.is_whitespace())
        .map(|c| c.to_digit(16).map(|digit| digit as u8))
        .collect::<Option<_>>()?;
    let is_whole = !digits.is_empty() && digits.len().is_multiple_of(2);
    is_whole.then(|| digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect())
}

fn pattern(text: Option<At<String>>, key: &str, findings: &mut Findings<'_>) -> Option<Pattern> {
    let at = text?;
    match Pattern::new(&at.value) {
        Ok(pattern) => Some(pattern),
        Err(reason) => {
            let message = format!("`{key}`: {} is no regular expression: {reason}", shown(&at.value));
            findings.problem(&at.span, message, "put a backslash before special characters".to_owned());
            None
        }
    }
}

fn user(options: &Options<'_>, findings: &mut Findings<'_>) -> Option<String> {
    /// More than any of the servers accepts.
    const LONGEST: usize = 128;
    let at = options.get_at::<String>("user")?;
    // The protocols end the name with a zero byte.
    if at.value.len() > LONGEST || at.value.contains('\0') {
        let message = format!("`user`: {} can't be the name of a user", shown(&at.value));
        findings.problem(&at.span, message, format!("use at most {LONGEST} visible characters"));
    }
    Some(at.value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse;

    /// The health checks of the two backends of a service, or the mistakes.
    fn checks(service: &str, backend: &str) -> Result<Vec<HealthCheck>, String> {
        let text = format!(
            "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 's'\nlisten = ['*:80']\n{service}\n\
             [[service.backend]]\nname = 'b1'\naddress = '192.0.2.1:80'\n\
             [[service.backend]]\nname = 'b2'\naddress = '192.0.2.2:80'\n{backend}\n"
        );
        let (config, _) = parse(&text, "F").map_err(|problems| problems.to_string())?;
        Ok(config.services[0].backends.iter().map(|backend| backend.check.clone()).collect())
    }

    #[test]
    fn a_backend_replaces_single_values_of_the_service() {
        let checks = checks(
            "check = { type = 'http', path = '/a', interval = '1s', fall = 5 }",
            "check = { port = 8008, fall = 3 }",
        );
        let [common, own] = &checks.unwrap()[..] else { panic!("two backends") };
        assert_eq!((common.port, common.fall, common.timeout), (None, 5, Duration::from_secs(1)));
        assert_eq!((own.port, own.fall, &own.kind), (Some(8008), 3, &common.kind));
    }

    #[test]
    fn a_backend_with_another_type_does_not_get_the_options_of_the_service_s_type() {
        let checks =
            checks("check = { type = 'http', path = '/a', port = 81, rise = 7 }", "check = { type = 'tcp' }");
        let own = &checks.unwrap()[1];
        assert_eq!((&own.kind, own.port, own.rise), (&HealthCheckKind::Connect, None, 7));
    }

    #[test]
    fn the_service_has_the_timeout_of_checks_without_their_own() {
        let checks =
            checks("timeout = { check = '7s' }\nkeepalive = 'off'", "check = { timeout = '1s' }").unwrap();
        assert_eq!([checks[0].timeout, checks[1].timeout], [7, 1].map(Duration::from_secs));
    }

    #[test]
    fn mistakes_of_a_check_are_explained() {
        for (check, expected) in [
            ("path = '/a'", "`path` has no meaning for a check of type `tcp`"),
            ("type = 'http', path = 'a'", "`path`: `a` has no slash at its start"),
            ("type = 'http', path = '/a b'", "write %20 instead of ` `"),
            ("type = 'http', path = '/#a'", "write %23 instead of `#`"),
            ("type = 'http', method = 'GET /'", "remove ` `"),
            ("type = 'http', status = '2xx'", "`status`: `2xx` is no list of status codes"),
            ("type = 'http', status = '300-200'", "is no list of status codes"),
            ("type = 'http', body = '('", "`body`: `(` is no regular expression: unclosed group"),
            ("type = 'http', host = \"a\\r\\nb\"", "has a character that HTTP doesn't allow here"),
            ("type = 'exec'", "a check of type `exec` needs `command`"),
            ("type = 'agent'", "a check of type `agent` needs `port`"),
            ("steps = [{ send = 'a', expect = 'b' }]", "an entry needs exactly one key"),
            ("steps = [{ send_hex = '0' }]", "`send_hex`: `0` is not hexadecimal"),
        ] {
            let report = checks(&format!("check = {{ {check} }}"), "").unwrap_err();
            assert!(report.contains(expected), "{check}:\n{report}");
            assert_eq!(report.matches("error:").count(), 1, "{report}");
        }
    }

    #[test]
    fn steps_are_text_or_bytes() {
        let checks =
            checks("check = { steps = [{ expect = '^220 ' }, { send_hex = '0D 0a' }] }", "").unwrap();
        let steps = vec![Step::Expect(Pattern::new("^220 ").unwrap()), Step::Send(b"\r\n".to_vec())];
        let protocol = Protocol::Steps(steps);
        assert_eq!(checks[0].kind, HealthCheckKind::Talk { tls: false, protocol });
    }
}
