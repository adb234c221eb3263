//! Backends and their health checks: the service's `check`, with the values that the backend replaces.

use std::ops::RangeInclusive;
use std::time::Duration;

use chinthe_core::{BackendAddress, BackendId, BackendSettings};
use chinthe_wire::backend_id;

use super::file::{At, FromValue, Section};
use super::options::{self as key, Key, Setting};
use super::pattern::Pattern;
use super::report::{Findings, shown};
use super::resolve::unique_names;
use super::words::{CheckType, Word};
use super::{Endpoint, ProxyHeader};

/// `[[service.backend]]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backend {
    /// The hash of the service's name and the backend's.
    pub id: BackendId,
    /// The name, unique within the service.
    pub name: String,
    /// Host and port.
    pub address: Endpoint,
    /// The share of new connections, 0 to 256; 0 for none.
    pub weight: u16,
    /// Whether the backend is used only while no other backend is usable.
    pub backup: bool,
    /// Open connections from one node; `None` for no limit.
    pub max_connections: Option<usize>,
    /// The header that tells the backend the client's address.
    pub proxy_header: Option<ProxyHeader>,
    /// The backend's health check.
    pub check: HealthCheck,
}

impl Backend {
    /// What the core needs.
    pub fn settings(&self) -> BackendSettings {
        let check = &self.check;
        BackendSettings {
            id: self.id,
            name: self.name.clone(),
            address: match &self.address {
                Endpoint::Address(address) => BackendAddress::Fixed(*address),
                name @ (Endpoint::Name(..) | Endpoint::Service(_)) => BackendAddress::Name(name.to_string()),
            },
            check_interval: check.interval.max(check.interval_down).max(check.interval_fast) + check.timeout,
            rise: check.rise,
            fall: check.fall,
            slow_start: check.slow_start,
            has_agent: matches!(check.kind, HealthCheckKind::Agent(_)),
        }
    }
}

/// `service.check`, with the values of `service.backend.check`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthCheck {
    /// What a check does.
    pub kind: HealthCheckKind,
    /// The port that is checked; `None` for the backend's own.
    pub port: Option<u16>,
    /// From the end of one check to the start of the next.
    pub interval: Duration,
    /// The interval while the backend is down.
    pub interval_down: Duration,
    /// The interval while the backend is going down or coming up.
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
const ONLY_FOR: [(&Setting, &[CheckType]); 10] = {
    use CheckType::{Agent, Exec, Http, Mysql, Postgres, Redis, Smtp, Tcp, Tls, Udp};
    [
        (key::SERVICE_CHECK_METHOD.setting, &[Http]),
        (key::SERVICE_CHECK_PATH.setting, &[Http]),
        (key::SERVICE_CHECK_HOST.setting, &[Http]),
        (key::SERVICE_CHECK_STATUS.setting, &[Http]),
        (key::SERVICE_CHECK_BODY.setting, &[Http]),
        (key::SERVICE_CHECK_TLS.setting, &[Http, Tcp, Redis, Smtp]),
        (key::SERVICE_CHECK_STEPS.setting, &[Tcp, Udp]),
        (key::SERVICE_CHECK_USER.setting, &[Mysql, Postgres]),
        (key::SERVICE_CHECK_COMMAND.setting, &[Exec]),
        (key::SERVICE_CHECK_PORT.setting, &[Tcp, Udp, Http, Tls, Redis, Smtp, Mysql, Postgres, Agent]),
    ]
};

/// Every `PostgreSQL` server has this user at first.
const POSTGRES_USER: &str = "postgres";

pub(super) fn backends(service: &Section, findings: &mut Findings<'_>) -> Vec<Backend> {
    let (sections, common) = (service.sections(key::SERVICE_BACKEND), health_check(service, None, findings));
    unique_names("backend", sections, key::SERVICE_BACKEND_NAME, findings);
    sections.iter().map(|section| read_backend(section, service, &common, findings)).collect()
}

fn read_backend(
    backend: &Section,
    service: &Section,
    common: &HealthCheck,
    findings: &mut Findings<'_>,
) -> Backend {
    let own = backend.has(key::SERVICE_BACKEND_CHECK).then(|| backend.section(key::SERVICE_BACKEND_CHECK));
    let mut check = if own.is_some() { health_check(service, own, findings) } else { common.clone() };
    let proxy_header = backend.get(key::SERVICE_BACKEND_SEND_PROXY).or(service.get(key::SERVICE_SEND_PROXY));
    check.proxy_header = proxy_header.filter(|_| check.port.is_none());
    let name = backend.get(key::SERVICE_BACKEND_NAME);
    Backend {
        id: backend_id(&service.get(key::SERVICE_NAME), &name),
        name,
        address: backend.get(key::SERVICE_BACKEND_ADDRESS),
        weight: backend.get(key::SERVICE_BACKEND_WEIGHT),
        backup: backend.get(key::SERVICE_BACKEND_BACKUP),
        max_connections: backend.get(key::SERVICE_BACKEND_MAX_CONNECTIONS),
        proxy_header,
        check,
    }
}

/// Reads the health check of a backend with its own `check`, or that of all other backends.
fn health_check(service: &Section, backend: Option<&Section>, findings: &mut Findings<'_>) -> HealthCheck {
    let options = Options::new(service.section(key::SERVICE_CHECK), backend);
    let timeout = service.section(key::SERVICE_TIMEOUT).get(key::SERVICE_TIMEOUT_CHECK);
    options.report_unused(findings);
    let interval = options.get(key::SERVICE_CHECK_INTERVAL);
    HealthCheck {
        kind: kind(&options, findings),
        // An agent has the port for itself.
        port: options.get(key::SERVICE_CHECK_PORT).filter(|_| options.kind != CheckType::Agent),
        interval,
        interval_down: options.get(key::SERVICE_CHECK_INTERVAL_DOWN).unwrap_or(interval),
        interval_fast: options.get(key::SERVICE_CHECK_INTERVAL_FAST).unwrap_or(interval),
        timeout: options.get(key::SERVICE_CHECK_TIMEOUT).or(timeout).unwrap_or(interval),
        rise: options.get(key::SERVICE_CHECK_RISE),
        fall: options.get(key::SERVICE_CHECK_FALL),
        proxy_header: None,
        slow_start: options.get(key::SERVICE_CHECK_SLOW_START).unwrap_or_default(),
    }
}

/// The options of a service's `check`, replaced by those of a backend.
struct Options<'s> {
    service: &'s Section,
    /// The backend's `check` if it has one, else the service's.
    own: &'s Section,
    kind: CheckType,
}

impl<'s> Options<'s> {
    fn new(service: &'s Section, backend: Option<&'s Section>) -> Self {
        let own = backend.unwrap_or(service);
        let typed = if own.has(key::SERVICE_CHECK_TYPE) { own } else { service };
        Self { service, own, kind: typed.get(key::SERVICE_CHECK_TYPE) }
    }

    /// The table whose value of `key` applies.
    fn source(&self, key: &'static Setting) -> &'s Section {
        // A backend with another type doesn't get the options of the service's type.
        let has_other_type = self.kind != self.service.get(key::SERVICE_CHECK_TYPE);
        let is_withheld = has_other_type && ONLY_FOR.iter().any(|(only, _)| *only == key);
        if is_withheld || self.own.mentions(key) { self.own } else { self.service }
    }

    fn get<T: FromValue>(&self, key: Key<T>) -> T {
        self.source(key.setting).get(key)
    }

    fn get_at<T: FromValue>(&self, key: Key<T>) -> Option<At<T::Item>> {
        self.source(key.setting).get_at(key)
    }

    fn report_unused(&self, findings: &mut Findings<'_>) {
        // A wrong type is reported already.
        if !self.source(key::SERVICE_CHECK_TYPE.setting).has(key::SERVICE_CHECK_TYPE) {
            return;
        }
        for (key, types) in ONLY_FOR {
            if self.own.mentions(key) && !types.contains(&self.kind) {
                let message = format!("`{key}` has no meaning for a check of type `{}`", self.kind.word());
                let hint = format!("remove it, or use `type = \"{}\"`", types[0].word());
                findings.problem(&self.own.span_of(key), message, hint);
            }
        }
    }

    /// Reports an option that this type needs.
    fn report_missing(&self, key: &'static Setting, example: &str, findings: &mut Findings<'_>) {
        if !self.source(key).mentions(key) {
            let message = format!("a check of type `{}` needs `{key}`", self.kind.word());
            findings.absence(&self.own.span, message, format!("for example `{key} = {example}`"));
        }
    }
}

fn kind(options: &Options<'_>, findings: &mut Findings<'_>) -> HealthCheckKind {
    let tls = options.get(key::SERVICE_CHECK_TLS).unwrap_or(false);
    let talk = |protocol| HealthCheckKind::Talk { tls, protocol };
    match options.kind {
        CheckType::Tcp => match steps(options, findings) {
            steps if steps.is_empty() && !tls => HealthCheckKind::Connect,
            steps => talk(Protocol::Steps(steps)),
        },
        CheckType::Http => HealthCheckKind::Http(http(options, findings)),
        CheckType::Tls => HealthCheckKind::Talk { tls: true, protocol: Protocol::Steps(Vec::new()) },
        CheckType::Udp => HealthCheckKind::Udp(steps(options, findings)),
        CheckType::Redis => talk(Protocol::Redis),
        CheckType::Smtp => talk(Protocol::Smtp),
        CheckType::Mysql => talk(Protocol::Mysql(user(options, findings))),
        CheckType::Postgres => {
            let user = user(options, findings).unwrap_or_else(|| POSTGRES_USER.to_owned());
            talk(Protocol::Postgres(user))
        }
        CheckType::Exec => {
            options.report_missing(
                key::SERVICE_CHECK_COMMAND.setting,
                "[\"/usr/local/bin/backend-ok\"]",
                findings,
            );
            HealthCheckKind::Exec(options.get(key::SERVICE_CHECK_COMMAND))
        }
        CheckType::Agent => {
            options.report_missing(key::SERVICE_CHECK_PORT.setting, "8009", findings);
            HealthCheckKind::Agent(options.get(key::SERVICE_CHECK_PORT).unwrap_or_default())
        }
        CheckType::None => HealthCheckKind::None,
    }
}

fn http(options: &Options<'_>, findings: &mut Findings<'_>) -> HttpCheck {
    /// Characters that have to be written as `%` and two digits (RFC 3986).
    const NOT_IN_PATH: &str = "\"#<>\\^`{|}";
    let mut word = |key: Key<Option<String>>, default: &str, is_allowed: fn(char) -> bool| {
        let Some(at) = options.get_at(key) else { return default.to_owned() };
        let key = key.setting;
        if let Some(character) = at.value.chars().find(|c| !c.is_ascii_graphic() || !is_allowed(*c)) {
            let message =
                format!("`{key}`: {} has a character that HTTP doesn't allow here", shown(&at.value));
            let hint = match character {
                ' '..='~' if key == key::SERVICE_CHECK_PATH.setting => {
                    format!("write %{:02X} instead of `{character}`", character as u32)
                }
                ' '..='~' => format!("remove `{character}`"),
                _ => "use visible ASCII characters".to_owned(),
            };
            findings.problem(&at.span, message, hint);
        }
        at.value
    };
    let method = word(key::SERVICE_CHECK_METHOD, "GET", |c| c.is_ascii_alphanumeric() || "-_".contains(c));
    let path = word(key::SERVICE_CHECK_PATH, "/", |c| !NOT_IN_PATH.contains(c));
    let host = word(key::SERVICE_CHECK_HOST, "", |_| true);
    if !path.starts_with('/') && path != "*" {
        let span = options.get_at(key::SERVICE_CHECK_PATH).map(|at| at.span).unwrap_or_default();
        findings.problem(
            &span,
            format!("`path`: {} has no slash at its start", shown(&path)),
            format!("write \"/{path}\""),
        );
    }
    let status = options.get_at(key::SERVICE_CHECK_STATUS).map(|at| {
        let ranges = status_ranges(&at.value);
        if ranges.is_none() {
            let message = format!("`status`: {} is no list of status codes", shown(&at.value));
            findings.problem(&at.span, message, "write it like \"200\", \"200-399\" or \"200,204\"");
        }
        ranges.unwrap_or_default()
    });
    HttpCheck {
        method,
        path,
        host: Some(host).filter(|host| !host.is_empty()),
        status: status.unwrap_or_else(|| vec![200..=399]),
        body: pattern(options.get_at(key::SERVICE_CHECK_BODY), "body", findings),
        tls: options.get(key::SERVICE_CHECK_TLS).unwrap_or(false),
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
    let rows = options.source(key::SERVICE_CHECK_STEPS.setting).sections(key::SERVICE_CHECK_STEPS);
    rows.iter().filter_map(|row| step(row, findings)).collect()
}

fn step(row: &Section, findings: &mut Findings<'_>) -> Option<Step> {
    if Setting::below(key::SERVICE_CHECK_STEPS.setting.path).filter(|key| row.mentions(*key)).count() != 1 {
        let message = "`steps`: an entry needs exactly one key";
        findings.problem(&row.span, message, "use `send`, `send_hex`, `expect` or `expect_hex`");
        return None;
    }
    let mut hex = |key: Key<Option<String>>| {
        let (at, key) = (row.get_at(key)?, key.setting);
        let bytes = bytes_of_hex(&at.value);
        if bytes.is_none() {
            let message = format!("`{key}`: {} is not hexadecimal", shown(&at.value));
            findings.problem(&at.span, message, "write two digits per byte: \"0a 00 ff\"");
        }
        bytes
    };
    if let Some(bytes) = hex(key::SERVICE_CHECK_STEPS_SEND_HEX) {
        Some(Step::Send(bytes))
    } else if let Some(bytes) = hex(key::SERVICE_CHECK_STEPS_EXPECT_HEX) {
        Some(Step::Expect(Pattern::exactly(&bytes)))
    } else if let Some(text) = row.get(key::SERVICE_CHECK_STEPS_SEND) {
        Some(Step::Send(text.into_bytes()))
    } else {
        pattern(row.get_at(key::SERVICE_CHECK_STEPS_EXPECT), "expect", findings).map(Step::Expect)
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
            findings.problem(&at.span, message, "put a backslash before special characters");
            None
        }
    }
}

fn user(options: &Options<'_>, findings: &mut Findings<'_>) -> Option<String> {
    /// More than any of the servers accepts.
    const LONGEST: usize = 128;
    let at = options.get_at(key::SERVICE_CHECK_USER)?;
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
