//! Reads health checks: a service's `check` with the values that a backend replaces, or the same
//! options in a `[[check]]`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use chinthe_model::ProxyHeader;

use super::steps;
use crate::errors::{Findings, shown};
use crate::file::{At, FromValue, Section, parse_endpoint};
use crate::model::{
    AgentCheck, Authorities, CheckHeader, CheckType, ClientCertificate, Endpoint, Expected,
    HealthCheck, HealthCheckKind, HttpCheck, PassesOn, Protocol, Step, TlsOptions, Word,
};
use crate::options::{self as key, Key, Setting};

/// Options that need one of these types. All others fit every type.
const ONLY_FOR: &[(&Setting, &[CheckType])] = {
    use CheckType::{Agent, Exec, Http, Mysql, Postgres, Redis, Smtp, Tcp, Tls, TlsHello, Udp};
    const NETWORK: &[CheckType] = &[
        Tcp, Udp, Http, Tls, TlsHello, Redis, Smtp, Mysql, Postgres, Agent,
    ];
    const STREAM: &[CheckType] = &[Tls, Tcp, Http, TlsHello, Redis, Smtp, Mysql, Postgres];
    const WITHOUT_AGENT: &[CheckType] = &[
        Tcp,
        Udp,
        Http,
        Tls,
        TlsHello,
        Redis,
        Smtp,
        Mysql,
        Postgres,
        Exec,
        CheckType::None,
    ];
    &[
        (key::SERVICE_CHECK_METHOD.setting, &[Http]),
        (key::SERVICE_CHECK_PATH.setting, &[Http]),
        (key::SERVICE_CHECK_HOST.setting, &[Http]),
        (key::SERVICE_CHECK_REQUEST.setting, &[Http]),
        (key::SERVICE_CHECK_STATUS.setting, &[Http]),
        (key::SERVICE_CHECK_DRAIN_STATUS.setting, &[Http]),
        (key::SERVICE_CHECK_BODY.setting, &[Http]),
        (key::SERVICE_CHECK_MAX_BYTES.setting, &[Http, Tcp]),
        (
            key::SERVICE_CHECK_TLS.setting,
            &[Http, Tcp, TlsHello, Redis, Smtp, Mysql, Postgres],
        ),
        (key::SERVICE_CHECK_SERVER_NAME.setting, STREAM),
        (key::SERVICE_CHECK_CA_FILE.setting, STREAM),
        (key::SERVICE_CHECK_ALPN.setting, STREAM),
        (key::SERVICE_CHECK_CERTIFICATE_FILE.setting, STREAM),
        (key::SERVICE_CHECK_KEY_FILE.setting, STREAM),
        (key::SERVICE_CHECK_SEND_PROXY.setting, STREAM),
        (key::SERVICE_CHECK_CONNECT_TIMEOUT.setting, STREAM),
        (key::SERVICE_CHECK_STEPS.setting, &[Tcp, Udp, Http]),
        (key::SERVICE_CHECK_USER.setting, &[Mysql, Postgres]),
        (key::SERVICE_CHECK_DATABASE.setting, &[Mysql, Postgres]),
        (key::SERVICE_CHECK_LOGIN.setting, &[Mysql]),
        (key::SERVICE_CHECK_COMMAND.setting, &[Exec]),
        (key::SERVICE_CHECK_ADDRESS.setting, NETWORK),
        (key::SERVICE_CHECK_PORT.setting, NETWORK),
        (key::SERVICE_CHECK_AGENT_PORT.setting, WITHOUT_AGENT),
    ]
};

/// Pairs of options that exclude each other.
const CONFLICTS: [(&Setting, &Setting); 5] = [
    (
        key::SERVICE_CHECK_REQUEST.setting,
        key::SERVICE_CHECK_METHOD.setting,
    ),
    (
        key::SERVICE_CHECK_REQUEST.setting,
        key::SERVICE_CHECK_PATH.setting,
    ),
    (
        key::SERVICE_CHECK_REQUEST.setting,
        key::SERVICE_CHECK_HOST.setting,
    ),
    (
        key::SERVICE_CHECK_LOGIN.setting,
        key::SERVICE_CHECK_TLS.setting,
    ),
    (
        key::SERVICE_CHECK_LOGIN.setting,
        key::SERVICE_CHECK_DATABASE.setting,
    ),
];

/// Every `PostgreSQL` server has this user at first.
const POSTGRES_USER: &str = "postgres";

/// Reads the health check of a backend with its own `check`, or that of all other backends. A check
/// that no backend uses can lack options.
pub(super) fn of_backend(
    service: &Section,
    backend: Option<&Section>,
    is_used: bool,
    findings: &mut Findings<'_>,
) -> HealthCheck {
    let options = Options::new(service.section(key::SERVICE_CHECK), backend, is_used);
    let timeout = service
        .section(key::SERVICE_TIMEOUT)
        .get(key::SERVICE_TIMEOUT_CHECK);
    let interval = options.get(key::SERVICE_CHECK_INTERVAL);
    HealthCheck {
        interval_down: options
            .get(key::SERVICE_CHECK_INTERVAL_DOWN)
            .unwrap_or(interval),
        interval_fast: options
            .get(key::SERVICE_CHECK_INTERVAL_FAST)
            .unwrap_or(interval),
        timeout: options
            .get(key::SERVICE_CHECK_TIMEOUT)
            .or(timeout)
            .unwrap_or(interval),
        rise: options.get(key::SERVICE_CHECK_RISE),
        fall: options.get(key::SERVICE_CHECK_FALL),
        slow_start: options
            .get(key::SERVICE_CHECK_SLOW_START)
            .unwrap_or_default(),
        ..without_times(&options, interval, findings)
    }
}

/// Reads a `[[check]]` that asks a server.
pub(super) fn of_server(
    section: &Section,
    interval: Duration,
    findings: &mut Findings<'_>,
) -> HealthCheck {
    let options = Options::new(section, None, true);
    let mut check = without_times(&options, interval, findings);
    match options.kind {
        // There is no backend beside the agent.
        CheckType::Agent => check.kind = HealthCheckKind::None,
        CheckType::None => {}
        _ if check.port.is_none() && !section.mentions(key::SERVICE_CHECK_PORT) => {
            options.report_missing(key::SERVICE_CHECK_PORT.setting, "8008", findings);
        }
        _ => {}
    }
    check
}

fn without_times(
    options: &Options<'_>,
    interval: Duration,
    findings: &mut Findings<'_>,
) -> HealthCheck {
    options.report_unused(findings);
    let (address, port) = target(options, findings);
    let header = options.get(key::SERVICE_CHECK_SEND_PROXY);
    let kind = kind(options, findings);
    // An agent has the port for itself.
    let (port, agent_port) = if options.kind == CheckType::Agent {
        (None, port)
    } else {
        (port, options.get(key::SERVICE_CHECK_AGENT_PORT))
    };
    if options.kind == CheckType::Agent && agent_port.is_none() {
        options.report_missing(key::SERVICE_CHECK_PORT.setting, "8009", findings);
    }
    HealthCheck {
        address,
        port,
        interval,
        connect_timeout: options.get(key::SERVICE_CHECK_CONNECT_TIMEOUT),
        proxy_header: match header {
            Some(CheckHeader::V1) => Some(ProxyHeader::V1),
            Some(CheckHeader::V2) => Some(ProxyHeader::V2),
            Some(CheckHeader::None) | None => None,
        },
        has_header_of_backend: header.is_none() && address.is_none() && port.is_none(),
        tls: tls_options(options, &kind, findings),
        agent: agent(options, agent_port, interval, findings),
        drain_status: options.get(key::SERVICE_CHECK_DRAIN_STATUS),
        max_bytes: options.get(key::SERVICE_CHECK_MAX_BYTES),
        is_strict: options.get(key::SERVICE_CHECK_STRICT).unwrap_or(false),
        passes_on_one: options.get(key::SERVICE_CHECK_PASSES_ON) == Some(PassesOn::One),
        tests_role: options.get(key::SERVICE_CHECK_TESTS_ROLE).unwrap_or(false),
        kind,
        ..HealthCheck::default()
    }
}

/// The options of a service's `check`, replaced by those of a backend.
struct Options<'s> {
    service: &'s Section,
    /// The backend's `check` if it has one, else the service's.
    own: &'s Section,
    kind: CheckType,
    /// Whether the check runs with just these options.
    is_used: bool,
}

impl<'s> Options<'s> {
    fn new(service: &'s Section, backend: Option<&'s Section>, is_used: bool) -> Self {
        let own = backend.unwrap_or(service);
        let typed = if own.has(key::SERVICE_CHECK_TYPE) {
            own
        } else {
            service
        };
        Self {
            service,
            own,
            kind: typed.get(key::SERVICE_CHECK_TYPE),
            is_used,
        }
    }

    /// The table whose value of `key` applies.
    fn source(&self, key: &'static Setting) -> &'s Section {
        // A backend with another type doesn't get the options of the service's type.
        let has_other_type = self.kind != self.service.get(key::SERVICE_CHECK_TYPE);
        let is_withheld = has_other_type && ONLY_FOR.iter().any(|(only, _)| *only == key);
        if is_withheld || self.own.mentions(key) {
            self.own
        } else {
            self.service
        }
    }

    fn get<T: FromValue>(&self, key: Key<T>) -> T {
        self.source(key.setting).get(key)
    }

    fn get_at<T: FromValue>(&self, key: Key<T>) -> Option<At<T::Item>> {
        self.source(key.setting).get_at(key)
    }

    fn mentions(&self, key: &'static Setting) -> bool {
        self.source(key).mentions(key)
    }

    /// Reports those of `keys` that this table sets. They have no effect, for this `reason`.
    fn report_any(
        &self,
        keys: &[&'static Setting],
        reason: &str,
        hint: &str,
        findings: &mut Findings<'_>,
    ) {
        for &key in keys
            .iter()
            .filter(|key| self.is_used && self.own.mentions(**key))
        {
            findings.problem(&self.own.span_of(key), format!("`{key}` {reason}"), hint);
        }
    }

    fn report_unused(&self, findings: &mut Findings<'_>) {
        // A wrong type is reported already.
        let typed = self.source(key::SERVICE_CHECK_TYPE.setting);
        if typed.mentions(key::SERVICE_CHECK_TYPE) && !typed.has(key::SERVICE_CHECK_TYPE) {
            return;
        }
        for (one, other) in CONFLICTS {
            if self.mentions(one) && self.mentions(other) {
                let message = format!("`{one}` and `{other}` exclude each other");
                findings.problem(
                    &self.source(other).span_of(other),
                    message,
                    "remove one of them",
                );
            }
        }
        for &(key, types) in ONLY_FOR {
            if self.own.mentions(key) && !types.contains(&self.kind) {
                let message = format!(
                    "`{key}` has no meaning for a check of type `{}`",
                    self.kind.word()
                );
                let hint = format!("remove it, or use `type = \"{}\"`", types[0].word());
                findings.problem(&self.own.span_of(key), message, hint);
            }
        }
    }

    /// Reports an option that this type needs.
    fn report_missing(&self, key: &'static Setting, example: &str, findings: &mut Findings<'_>) {
        if self.is_used && !self.mentions(key) {
            let message = format!("a check of type `{}` needs `{key}`", self.kind.word());
            findings.absence(
                &self.own.span,
                message,
                format!("for example `{key} = {example}`"),
            );
        }
    }
}

fn target(options: &Options<'_>, findings: &mut Findings<'_>) -> (Option<IpAddr>, Option<u16>) {
    let port = options.get(key::SERVICE_CHECK_PORT);
    match options.get_at(key::SERVICE_CHECK_ADDRESS) {
        Some(At {
            value: Endpoint::Address(address),
            ..
        }) => (
            Some(address.ip()),
            port.or(Some(address.port()).filter(|port| *port != 0)),
        ),
        Some(At { value, span }) => {
            let message = format!("`address`: {} is no IP address", shown(&value.host()));
            findings.problem(
                &span,
                message,
                "write it like \"127.0.0.1\" or \"127.0.0.1:8008\"",
            );
            (None, port)
        }
        None => (None, port),
    }
}

fn kind(options: &Options<'_>, findings: &mut Findings<'_>) -> HealthCheckKind {
    let tls = options.get(key::SERVICE_CHECK_TLS).unwrap_or(false);
    let talk = |protocol| HealthCheckKind::Talk { tls, protocol };
    let is_udp = options.kind == CheckType::Udp;
    let steps = steps::steps(
        options.source(key::SERVICE_CHECK_STEPS.setting),
        is_udp,
        findings,
    );
    let has_header = matches!(
        options.get(key::SERVICE_CHECK_SEND_PROXY),
        Some(CheckHeader::V1 | CheckHeader::V2)
    );
    let user = login_name(options, key::SERVICE_CHECK_USER, findings);
    let database = login_name(options, key::SERVICE_CHECK_DATABASE, findings);
    match options.kind {
        CheckType::Tcp if steps.is_empty() && !tls && !has_header => HealthCheckKind::Connect,
        CheckType::Tcp => talk(Protocol::Steps(steps)),
        CheckType::Http => talk(Protocol::Http(http(options, steps, findings))),
        CheckType::Tls => HealthCheckKind::Talk {
            tls: true,
            protocol: Protocol::Steps(Vec::new()),
        },
        CheckType::TlsHello => talk(Protocol::TlsHello),
        CheckType::Udp => HealthCheckKind::Udp(steps),
        CheckType::Redis => talk(Protocol::Redis),
        CheckType::Smtp => talk(Protocol::Smtp),
        CheckType::Mysql => talk(Protocol::Mysql {
            user,
            database,
            login: options.get(key::SERVICE_CHECK_LOGIN),
        }),
        CheckType::Postgres => talk(Protocol::Postgres {
            user: user.unwrap_or_else(|| POSTGRES_USER.to_owned()),
            database,
        }),
        CheckType::Exec => {
            options.report_missing(
                key::SERVICE_CHECK_COMMAND.setting,
                "[\"/usr/local/bin/backend-ok\"]",
                findings,
            );
            HealthCheckKind::Exec(options.get(key::SERVICE_CHECK_COMMAND))
        }
        CheckType::Agent => HealthCheckKind::Connect,
        CheckType::None => HealthCheckKind::None,
    }
}

fn tls_options(
    options: &Options<'_>,
    kind: &HealthCheckKind,
    findings: &mut Findings<'_>,
) -> TlsOptions {
    /// Names in DNS and in ALPN have their length in one byte.
    const LONGEST: usize = 253;
    let name_key = key::SERVICE_CHECK_SERVER_NAME;
    let ca_key = key::SERVICE_CHECK_CA_FILE;
    let alpn_key = key::SERVICE_CHECK_ALPN;
    let chain_key = key::SERVICE_CHECK_CERTIFICATE_FILE;
    let key_key = key::SERVICE_CHECK_KEY_FILE;
    let is_encrypted = match kind {
        HealthCheckKind::Talk { tls: true, .. } => true,
        HealthCheckKind::Talk {
            protocol: Protocol::Steps(steps) | Protocol::Http(HttpCheck { steps, .. }),
            ..
        } => steps
            .iter()
            .any(|step| matches!(step, Step::Connect { tls: true, .. })),
        _ => false,
    };
    if !is_encrypted {
        let keys = [
            name_key.setting,
            ca_key.setting,
            alpn_key.setting,
            chain_key.setting,
            key_key.setting,
        ];
        options.report_any(
            &keys,
            "has no meaning without TLS",
            "remove it, or add `tls = true`",
            findings,
        );
        return TlsOptions::default();
    }
    let name = options.get(name_key);
    let alpn = options.get(alpn_key);
    let chain = options.get(chain_key);
    if !options.mentions(chain_key.setting) {
        options.report_any(
            &[key_key.setting],
            "needs `certificate_file`",
            "add it",
            findings,
        );
    }
    if name.as_ref().is_some_and(|name| {
        name.len() > LONGEST
            || parse_endpoint(name, Some(0)).is_none_or(|host| host.host() != name.as_str())
    }) {
        options.report_any(
            &[name_key.setting],
            "is no host name",
            "write it like \"www.example.net\"",
            findings,
        );
    }
    if alpn.iter().any(|protocol| protocol.len() > LONGEST) {
        options.report_any(
            &[alpn_key.setting],
            "has a name that is too long",
            "write it like [\"h2\"]",
            findings,
        );
    }
    let certificate = chain.map(|chain| ClientCertificate {
        files: [chain.clone(), options.get(key_key).unwrap_or(chain)],
        contents: Default::default(),
    });
    TlsOptions {
        server_name: name.map(|name| if name == "off" { String::new() } else { name }),
        alpn,
        certificate,
        authorities: options.get(ca_key).map(|file| Authorities {
            file,
            certificates: Arc::default(),
        }),
    }
}

fn agent(
    options: &Options<'_>,
    port: Option<u16>,
    interval: Duration,
    findings: &mut Findings<'_>,
) -> Option<AgentCheck> {
    let address = key::SERVICE_CHECK_AGENT_ADDRESS;
    let send = key::SERVICE_CHECK_AGENT_SEND;
    let own_interval = key::SERVICE_CHECK_AGENT_INTERVAL;
    if options.kind != CheckType::Agent && !options.mentions(key::SERVICE_CHECK_AGENT_PORT.setting)
    {
        let keys = [address.setting, send.setting, own_interval.setting];
        options.report_any(
            &keys,
            "needs `agent_port`",
            "for example `agent_port = 8009`",
            findings,
        );
    }
    Some(AgentCheck {
        address: options.get(address),
        port: port?,
        send: options.get(send).unwrap_or_default(),
        interval: options.get(own_interval).unwrap_or(interval),
    })
}

fn http(options: &Options<'_>, further: Vec<Step>, findings: &mut Findings<'_>) -> HttpCheck {
    /// Characters that have to be written as `%` and two digits (RFC 3986).
    const NOT_IN_PATH: &str = "\"#<>\\^`{|}";
    let mut word = |key: Key<Option<String>>, default: &str, is_allowed: fn(char) -> bool| {
        let Some(at) = options.get_at(key) else {
            return default.to_owned();
        };
        let key = key.setting;
        if let Some(character) = at
            .value
            .chars()
            .find(|c| !c.is_ascii_graphic() || !is_allowed(*c))
        {
            let message = format!(
                "`{key}`: {} has a character that HTTP doesn't allow here",
                shown(&at.value)
            );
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
    let method = word(key::SERVICE_CHECK_METHOD, "GET", |c| {
        c.is_ascii_alphanumeric() || "-_".contains(c)
    });
    let path = word(key::SERVICE_CHECK_PATH, "/", |c| !NOT_IN_PATH.contains(c));
    let host = word(key::SERVICE_CHECK_HOST, "", |_| true);
    if !path.starts_with('/') && path != "*" {
        let span = options
            .get_at(key::SERVICE_CHECK_PATH)
            .map(|at| at.span)
            .unwrap_or_default();
        let relative = match path.split_once("://") {
            Some((_, rest)) => rest.split_once('/').map_or("", |(_host, path)| path),
            None => &path,
        };
        findings.problem(
            &span,
            format!("`path`: {} has no slash at its start", shown(&path)),
            format!("write {}", crate::file::quote(&format!("/{relative}"))),
        );
    }
    let status = options
        .get_at(key::SERVICE_CHECK_STATUS)
        .map(|codes| steps::status(&codes, "status", findings));
    let body = steps::pattern(options.get_at(key::SERVICE_CHECK_BODY), "body", findings)
        .map(Expected::Body);
    let expected =
        std::iter::once(status.unwrap_or_else(|| Expected::Status(vec![200..=399]))).chain(body);
    HttpCheck {
        method,
        path,
        host: Some(host).filter(|host| !host.is_empty()),
        request: options.get(key::SERVICE_CHECK_REQUEST),
        steps: expected.map(Step::from).chain(further).collect(),
    }
}

/// The name of a user or of a database.
fn login_name(
    options: &Options<'_>,
    key: Key<Option<String>>,
    findings: &mut Findings<'_>,
) -> Option<String> {
    /// More than any of the servers accepts.
    const LONGEST: usize = 128;
    let at = options.get_at(key)?;
    let key = key.setting;
    // The protocols end the name with a zero byte.
    if at.value.len() > LONGEST || at.value.contains('\0') {
        let message = format!("`{key}`: {} can't be the name of a {key}", shown(&at.value));
        findings.problem(
            &at.span,
            message,
            format!("use at most {LONGEST} visible characters"),
        );
    }
    Some(at.value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Pattern, parse};

    /// The health checks of the two backends of a service, or the mistakes.
    fn checks(service: &str, backend: &str) -> Result<Vec<HealthCheck>, String> {
        let text = format!(
            "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 's'\nlisten = ['*:80']\n{service}\n\
             [[service.backend]]\nname = 'b1'\naddress = '192.0.2.1:80'\n\
             [[service.backend]]\nname = 'b2'\naddress = '192.0.2.2:80'\n{backend}\n"
        );
        let (config, _) = parse(&text, "F").map_err(|problems| problems.to_string())?;
        Ok(config.services[0]
            .backends
            .iter()
            .map(|backend| (*backend.check).clone())
            .collect())
    }

    #[test]
    fn a_backend_replaces_single_values_of_the_service() {
        let checks = checks(
            "check = { type = 'http', path = '/a', interval = '1s', fall = 5 }",
            "check = { port = 8008, fall = 3 }",
        );
        let [common, own] = &checks.unwrap()[..] else {
            panic!("two backends")
        };
        assert_eq!(
            (common.port, common.fall, common.timeout),
            (None, 5, Duration::from_secs(1))
        );
        assert_eq!(
            (own.port, own.fall, &own.kind),
            (Some(8008), 3, &common.kind)
        );
    }

    #[test]
    fn a_backend_with_another_type_does_not_get_the_options_of_the_service_s_type() {
        let checks = checks(
            "check = { type = 'http', path = '/a', port = 81, rise = 7 }",
            "check = { type = 'tcp' }",
        );
        let own = &checks.unwrap()[1];
        assert_eq!(
            (&own.kind, own.port, own.rise),
            (&HealthCheckKind::Connect, None, 7)
        );
    }

    #[test]
    fn the_service_has_the_timeout_of_checks_without_their_own() {
        let checks = checks(
            "timeout = { check = '7s' }\nkeepalive = 'off'",
            "check = { timeout = '1s' }",
        )
        .unwrap();
        assert_eq!(
            [checks[0].timeout, checks[1].timeout],
            [7, 1].map(Duration::from_secs)
        );
    }

    #[test]
    fn mistakes_of_a_check_are_explained() {
        for (check, expected) in [
            (
                "path = '/a'",
                "`path` has no meaning for a check of type `tcp`",
            ),
            (
                "type = 'http', path = 'a'",
                "`path`: `a` has no slash at its start",
            ),
            ("type = 'http', path = '/a b'", "write %20 instead of ` `"),
            ("type = 'http', path = '/#a'", "write %23 instead of `#`"),
            ("type = 'http', method = 'GET /'", "remove ` `"),
            (
                "type = 'http', status = '2xx'",
                "`status`: `2xx` is no list of status codes",
            ),
            (
                "type = 'http', status = '300-200'",
                "is no list of status codes",
            ),
            (
                "type = 'http', body = '('",
                "`body`: `(` is no regular expression: unclosed group",
            ),
            (
                "type = 'http', host = \"a\\r\\nb\"",
                "has a character that HTTP doesn't allow here",
            ),
            ("type = 'exec'", "a check of type `exec` needs `command`"),
            ("type = 'agent'", "a check of type `agent` needs `port`"),
            (
                "steps = [{ send = 'a', expect = 'b' }]",
                "an entry needs exactly one key",
            ),
            (
                "steps = [{ send = 'a', negate = true }]",
                "no option of another action",
            ),
            (
                "type = 'udp', steps = [{ connect = 53 }]",
                "an entry needs exactly one key",
            ),
            (
                "type = 'http', server_name = 'a'",
                "`server_name` has no meaning without TLS",
            ),
            (
                "type = 'tls', key_file = '/k'",
                "`key_file` needs `certificate_file`",
            ),
            ("ca_file = '/ca'", "`ca_file` has no meaning without TLS"),
            ("agent_send = 'a'", "`agent_send` needs `agent_port`"),
            (
                "type = 'http', request = 'a', path = '/'",
                "`request` and `path` exclude each other",
            ),
            (
                "type = 'mysql', login = 'none', tls = true",
                "`login` and `tls` exclude each other",
            ),
            ("address = 'db.example'", "is no IP address"),
            (
                "steps = [{ send_hex = '0' }]",
                "`send_hex`: `0` is not hexadecimal",
            ),
        ] {
            let report = checks(&format!("check = {{ {check} }}"), "").unwrap_err();
            assert!(report.contains(expected), "{check}:\n{report}");
            assert_eq!(report.matches("error:").count(), 1, "{report}");
        }
    }

    #[test]
    fn steps_are_text_or_bytes() {
        let checks = checks(
            "check = { steps = [{ expect = '^220 ' }, { send_hex = '0D 0a' }] }",
            "",
        )
        .unwrap();
        let steps = vec![
            Expected::Bytes(Pattern::new("^220 ").unwrap()).into(),
            Step::Send(b"\r\n".to_vec()),
        ];
        assert_eq!(
            checks[0].kind,
            HealthCheckKind::Talk {
                tls: false,
                protocol: Protocol::Steps(steps)
            }
        );
    }

    #[test]
    fn each_backend_can_have_its_own_command_or_agent() {
        for (service, own) in [("exec", "command = ['true']"), ("agent", "port = 8009")] {
            let text = format!(
                "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 's'\nlisten = ['*:80']\ncheck = {{ type = '{service}' }}\n\
                 [[service.backend]]\nname = 'b'\naddress = '192.0.2.1:80'\ncheck = {{ {own} }}\n"
            );
            assert!(parse(&text, "F").is_ok(), "{text}");
        }
    }

    #[test]
    fn a_check_has_the_backend_s_proxy_header_only_at_the_backend_s_port() {
        for (check, expected) in [
            ("type = 'smtp'", Some(ProxyHeader::V1)),
            ("type = 'smtp', port = 26", None),
            ("type = 'smtp', address = '192.0.2.9'", None),
            ("type = 'smtp', send_proxy = 'none'", None),
            ("port = 26, send_proxy = 'v2'", Some(ProxyHeader::V2)),
        ] {
            let checks = checks(&format!("send_proxy = 'v1'\ncheck = {{ {check} }}"), "").unwrap();
            assert_eq!(checks[0].proxy_header, expected, "{check}");
        }
    }
}
