//! What becomes of each keyword of haproxy.cfg.
//!
//! A keyword that chinthe has an option for `Sets` it. To support a keyword, give it a row of this kind; the option must be
//! in the table of `config::options`. All other rows say what the reader of the report has to know.

use super::super::options::Options;
use super::super::report::Severity::{self, Decide, LeftOut, Note};
use super::parse_duration;

/// A row of a table: the fate of keywords, which are separated by spaces.
///
/// `option/httpchk` is a line that starts with these two words. A keyword that ends in `*` stands for all that start so.
pub(super) type Row = (Fate, &'static str);

/// What becomes of a keyword.
#[derive(Clone, Copy)]
pub(super) enum Fate {
    /// The keyword sets options of chinthe. The function gets the words after the keyword and returns whether they are valid.
    Sets(fn(&[&str], &mut Options) -> bool),
    /// Like `Sets`, for a line that protects the service: if it can't be converted, the service is disabled.
    Protects(fn(&[&str], &mut Options) -> bool),
    /// Like `Sets`, for a line about logs. It is reported with this explanation if they aren't sent to a log server.
    Logs(fn(&[&str], &mut Options) -> bool, &'static str),
    /// The keyword is reported with this explanation. [`Severity::Decide`] disables the service.
    Reported(Severity, &'static str),
    /// Like `Reported`, but the keyword has no effect without `mode http`.
    Http(Severity, &'static str),
    /// Like `Reported`, but the keyword has no effect unless a server has `check`.
    Check(Severity, &'static str),
    /// `health_check` reads it. It has no effect unless a server has `check`.
    HealthCheck,
    /// The other files of this module read it.
    Structure,
}

use Fate::{Check, HealthCheck, Http, Logs, Protects, Reported, Sets, Structure};
use chinthe_config::options::{self as key, Setting};

/// What decides whether a keyword has an effect.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Context {
    /// Whether the proxy has `mode http`.
    pub(super) is_http: bool,
    /// Whether servers have health checks.
    pub(super) is_checked: bool,
    /// Whether logs are sent to a log server.
    pub(super) has_log_server: bool,
}

/// A known keyword at the start of a line or parameter.
#[derive(Clone, Copy)]
pub(super) struct Keyword<'w> {
    fate: Fate,
    arguments: &'w [&'w str],
}

impl<'w> Keyword<'w> {
    /// Finds the longest keyword that `words` start with.
    pub(super) fn find(tables: &[&[Row]], words: &'w [&'w str]) -> Option<Self> {
        (1..=words.len().min(3)).rev().find_map(|length| {
            let keyword = words[..length].join("/");
            let is_known = |known: &str| match known.strip_suffix('*') {
                Some(start) => length == start.matches('/').count() + 1 && keyword.starts_with(start),
                None => keyword == known,
            };
            let mut rows = tables.iter().copied().flatten();
            let (fate, _) = rows.find(|(_, keywords)| keywords.split_whitespace().any(is_known))?;
            Some(Self { fate: *fate, arguments: &words[length..] })
        })
    }

    /// Sets the keyword's options. Otherwise returns what the report says about it.
    pub(super) fn convert(self, context: Context, options: &mut Options) -> Option<(Severity, &'static str)> {
        match self.fate {
            Sets(set) | Protects(set) if set(self.arguments, options) => None,
            Logs(set, _) if context.has_log_server && set(self.arguments, options) => None,
            Protects(_) => Some((Decide, NO_ROUTING)),
            Logs(_, reason) => Some((Note, reason)),
            Sets(_) => Some((LeftOut, "not supported; the default applies")),
            Http(..) if !context.is_http => Some((Note, "has no effect without `mode http`")),
            Check(..) | HealthCheck if !context.is_checked => Some((Note, "has no effect without `check`")),
            Reported(severity, reason) | Http(severity, reason) | Check(severity, reason) => {
                Some((severity, reason))
            }
            Structure | HealthCheck => None,
        }
    }
}

/// A line that neither this version nor the reader of the report can judge.
pub(super) const UNKNOWN: (Severity, &str) = (Decide, "unknown keyword");

fn first<'w>(words: &[&'w str]) -> &'w str {
    words.first().copied().unwrap_or_default()
}

pub(super) const NO_ROUTING: &str = "chinthe doesn't look into connections to choose or refuse them";
const HTTP_UNREAD: &str = "chinthe relays HTTP without reading it";
const PROXY_HEADER: &str = "chinthe's PROXY header has only addresses";
const KEEPALIVE: &str = "not needed; chinthe sends TCP keepalives where the timeouts are long";
const HAPROXYS_LOGS: &str = "haproxy's logs only; see `chinthe events` and the metrics";
const DAEMONS_LOG: &str = "chinthe logs to standard error; `log.syslog` is for connections";
const RETRIES: &str = "not needed; after a failed connect chinthe always tries the next backend";
const TERMINATION: &str = "chinthe doesn't decrypt TLS. Either the servers do it: send clients to a port where they speak TLS, which passes through unchanged. Or a TLS server does it: put it between chinthe and the servers, as the backend";
const ONLY_WITH_TLS: &str = "only concerns TLS";
const NOT_NEEDED: &str = "not needed";

/// Lines of `frontend`.
pub(super) const FRONT: &[Row] = &[
    (Structure, "bind default_backend use_backend timeout/client"),
    (
        Sets(|words, options| words == ["0"] || options.set(key::SERVICE_MAX_CONNECTIONS, first(words))),
        "maxconn",
    ),
    (Sets(|words, options| options.set(key::PROXY_BACKLOG, first(words))), "backlog"),
    (Reported(LeftOut, "not supported; `timeout client` ends these connections"), "timeout/client-fin"),
    (Http(LeftOut, "an outer load balancer can ask chinthe's `/readyz` or `/active`"), "monitor-uri monitor"),
    (Reported(Note, NOT_NEEDED), "monitor-net option/tcp-smart-accept"),
    (Sets(|words, options| set_duration(key::SERVICE_KEEPALIVE, words, options)), "clitcpka-idle"),
    (Reported(Note, KEEPALIVE), "option/clitcpka clitcpka-*"),
    (Reported(Decide, "chinthe doesn't limit the rate of connections"), "rate-limit"),
    (Http(Note, "only concerns logs"), "capture unique-id-format unique-id-header option/http-ignore-probes"),
];

/// Lines of `backend`.
pub(super) const BACK: &[Row] = &[
    (
        Structure,
        "server server-template dispatch default-server timeout/connect timeout/server timeout/check timeout/tunnel \
         option/tcp-check",
    ),
    (Sets(set_balance), "balance"),
    (Reported(Note, RETRIES), "retries retry-on redispatch option/redispatch"),
    (Check(Note, NOT_NEEDED), "tcp-check/comment http-check/comment external-check/path"),
    (Check(Note, "a server with this status gets no new connections"), "http-check/disable-on-404"),
    (Check(LeftOut, "servers don't learn their own state"), "http-check/send-state"),
    (
        HealthCheck,
        "option/httpchk option/ssl-hello-chk option/smtpchk option/mysql-check option/pgsql-check option/redis-check \
         option/ldap-check option/external-check option/spop-check tcp-check http-check external-check",
    ),
    (Reported(LeftOut, "chinthe uses one backup at a time"), "option/allbackups"),
    (
        Sets(|_, options| options.set_text(key::SERVICE_BALANCE, "source")),
        "stick/on/src stick/match/src stick/store-request/src",
    ),
    // The id of a TLS session. A client that keeps its server can resume its sessions.
    (
        Sets(|_, options| options.set_text(key::SERVICE_BALANCE, "source")),
        "stick/on/payload_lv(43,1) stick/store-response/payload_lv(43,1)",
    ),
    (Reported(Decide, "chinthe doesn't remember which server a client had"), "stick"),
    (Http(Decide, "chinthe doesn't remember which server a client had"), "cookie appsession"),
    (Reported(Decide, NO_ROUTING), "use-server"),
    (
        Reported(Decide, "backends see the node's address, not the client's"),
        "source/0.0.0.0/usesrc option/transparent",
    ),
    (Reported(LeftOut, "connections to servers have the node's own address"), "source"),
    (Reported(LeftOut, "not supported; `timeout server` ends these connections"), "timeout/server-fin"),
    (Sets(|words, options| set_duration(key::SERVICE_KEEPALIVE, words, options)), "srvtcpka-idle"),
    (Reported(Note, KEEPALIVE), "option/srvtcpka srvtcpka-*"),
    (Reported(LeftOut, "chinthe sends no mail; use its metrics for alerts"), "email-alert"),
    (Sets(|words, options| set_duration(key::SERVICE_TIMEOUT_QUEUE, words, options)), "timeout/queue"),
    (
        Reported(Note, NOT_NEEDED),
        "option/tcp-smart-connect option/abortonclose option/prefer-last-server option/persist \
         fullconn hash-type hash-balance-factor load-server-state-from-file force-persist ignore-persist persist \
         max-keep-alive-queue",
    ),
    (Http(Note, NOT_NEEDED), "http-reuse http-send-name-header"),
    (Http(Decide, HTTP_UNREAD), "use-fcgi-app"),
];

/// Lines of all kinds of proxies.
pub(super) const ANY: &[Row] = &[
    (Structure, "mode"),
    (Sets(|_, options| options.set(key::SERVICE_ENABLED, false)), "disabled"),
    (Reported(Note, "has an effect only through the lines that use it"), "acl stick-table declare"),
    (
        Reported(Note, "chinthe has its own status page and metrics"),
        "stats http-request/use-service/prometheus-exporter",
    ),
    (
        Reported(Note, "accepts connections, as chinthe always does"),
        "tcp-request/inspect-delay tcp-request/content/accept tcp-response/inspect-delay tcp-response/content/accept",
    ),
    // With a condition, it is an exception from the lines that follow.
    (Protects(|words, _| words.is_empty()), "tcp-request/connection/accept tcp-request/session/accept"),
    (
        Reported(Note, "has an effect only through the lines that use it"),
        "tcp-request/connection/track-sc* tcp-request/session/track-sc* tcp-request/content/track-sc*",
    ),
    (Protects(limit_source), "tcp-request/connection/reject"),
    (Reported(Decide, NO_ROUTING), "tcp-request tcp-response filter"),
    (Reported(Note, KEEPALIVE), "option/tcpka"),
    (Reported(LeftOut, "data in either direction restarts both timeouts"), "option/independent-streams"),
    (Reported(Note, HAPROXYS_LOGS), "tcp-request/content/capture tcp-request/content/set-log-level"),
    (
        Logs(
            |_, options| options.set_text(key::SERVICE_LOG, "tcplog"),
            "`log = \"tcplog\"` in a service writes the same lines",
        ),
        "option/tcplog",
    ),
    (Logs(set_log_server, HAPROXYS_LOGS), "log"),
    (Reported(Note, HAPROXYS_LOGS), "log-format* log-tag log-steps error-log-format"),
    (
        Reported(Note, HAPROXYS_LOGS),
        "option/httplog option/dontlognull option/dontlog-normal option/log-separate-errors \
         option/logasap option/httpslog option/log-health-checks option/http-no-delay",
    ),
    (
        Reported(Note, NOT_NEEDED),
        "description id guid enabled grace bind-process option/socket-stats option/contstats option/splice-* \
         option/nolinger option/idle-close-on-response timeout/http-request timeout/http-keep-alive timeout/tarpit",
    ),
    (
        Http(Decide, HTTP_UNREAD),
        "http-request/deny http-request/auth http-request/tarpit http-request/reject http-request/silent-drop \
         http-request/redirect http-request/return http-request/set-path http-request/replace-* http-request/set-uri \
         http-request/set-dst* http-request/lua* http-response/deny redirect block reqdeny reqideny reqtarpit \
         reqitarpit reqpass reqrep reqirep",
    ),
    (
        Http(LeftOut, HTTP_UNREAD),
        "http-request http-response http-after-response reqadd rspadd rsp* req* compression http-error \
         option/forwardfor option/forwarded option/originalto",
    ),
    (
        Http(Note, HTTP_UNREAD),
        "errorfile errorfiles errorloc* option/httpclose option/http-server-close option/http-keep-alive \
         option/forceclose option/http-pretend-keepalive option/http-buffer-request option/http-use-htx \
         option/accept-* option/disable-h2-upgrade option/http-use-proxy-header option/h1-case-* \
         option/http-restrict-req-hdr-names option/http-drop-*",
    ),
    (Http(Decide, HTTP_UNREAD), "option/http_proxy"),
];

/// Lines of `global`.
pub(super) const GLOBAL: &[Row] = &[
    (Sets(|words, options| options.set(key::PROXY_MAX_CONNECTIONS, first(words))), "maxconn"),
    (Sets(|words, options| options.set(key::PROXY_WORKERS, first(words))), "nbthread"),
    (Sets(|_, options| options.set(key::PROXY_SPLICE, false)), "nosplice"),
    (Sets(|_, options| options.set_text(key::PROXY_SPIN, "1ms")), "busy-polling"),
    (Logs(set_log_server, DAEMONS_LOG), "log"),
    (Reported(Note, DAEMONS_LOG), "log-tag log-send-hostname"),
    (Reported(Note, "chinthe has its own admin socket"), "stats"),
    (
        Reported(Note, "chinthe relays TLS without decrypting it"),
        "ca-base crt-base key-base issuers-chain-path ssl-* tune.ssl* maxsslconn maxsslrate",
    ),
    (Reported(LeftOut, "chinthe doesn't limit the rate of connections"), "maxconnrate maxsessrate"),
    (
        Reported(Note, "only concerns haproxy's own process"),
        "chroot user group uid gid daemon pidfile master-worker nbproc cpu-map cpu-policy thread-groups ulimit-n quiet \
         debug node description hard-stop-after presetenv setenv resetenv unsetenv unix-bind localpeer \
         mworker-max-reloads server-state-file server-state-base insecure-* stats-file set-dumpable zero-warning \
         strict-limits spread-checks maxpipes external-check h1-* h2-* fd-hard-limit noepoll nokqueue noevports nopoll \
         nogetaddrinfo noreuseport no-memory-trimming no-quic tune.* lua-* grace \
         expose-* default-path prealloc-fd profiling.* shm-stats-* thread-hard-limit numa-cpu-mapping \
         limited-quic close-spread-time cluster-secret pp2-never-send-local force-cfg-parser-pause harden.* \
         http-err-codes http-fail-codes wurfl-* 51degrees-* deviceatlas-* dns-accept-family max-spread-checks",
    ),
];

/// Parameters of `bind`.
pub(super) const BIND: &[Row] = &[
    (Structure, "v4v6 v6only accept-proxy"),
    (Sets(|words, options| options.set(key::SERVICE_MAX_CONNECTIONS, first(words))), "maxconn"),
    (Sets(|words, options| options.set(key::PROXY_BACKLOG, first(words))), "backlog"),
    (Sets(|words, options| options.set_text(key::PROXY_CONGESTION_CONTROL, first(words))), "cc"),
    (Reported(Decide, TERMINATION), "ssl"),
    (
        Reported(Decide, "chinthe would relay this header of its clients to the servers"),
        "accept-netscaler-cip",
    ),
    (
        Reported(
            Decide,
            "chinthe listens on addresses, not on interfaces: put the interface's address into `listen`",
        ),
        "interface namespace",
    ),
    (
        Reported(Note, ONLY_WITH_TLS),
        "allow-0rtt alpn ca-* cert-* ciphers ciphersuites client-sigalgs crl-file crt crt-list crt-ignore-err curves ecdhe \
         ecdsa-* generate-certificates no-alpn no-ca-names no-sslv3 no-tls* no-strict-sni force-* npn prefer-client-ciphers \
         sigalgs ssl-max-ver ssl-min-ver strict-sni tls-* verify ktls",
    ),
    (Reported(LeftOut, "not supported"), "mss tcp-ut tcp-md5sig"),
    (
        Reported(Note, NOT_NEEDED),
        "defer-accept gid group id idle-ping level mode name nbconn nice process proto quic-* severity-output shards tfo \
         thread transparent uid user guid-prefix label default-crt expose-fd",
    ),
];

/// Parameters of `bind` that are followed by a value.
pub(super) const BIND_WITH_VALUE: &str = "alpn backlog ca-file ca-ignore-err ca-sign-file ca-sign-pass ca-verify-file cc ciphers ciphersuites client-sigalgs \
     crl-file crt crt-ignore-err crt-list curves default-crt ecdhe expose-fd gid group guid-prefix id idle-ping interface \
     ktls label level maxconn mode mss name namespace nbconn nice npn process proto quic-cc-algo quic-socket \
     severity-output shards sigalgs ssl-max-ver ssl-min-ver tcp-md5sig tcp-ut thread tls-ticket-keys uid user verify";

/// Parameters of `server` and `default-server`.
pub(super) const SERVER: &[Row] = &[
    (Structure, "check disabled"),
    (Sets(set_server_limit), "maxconn"),
    (Sets(|words, options| options.set(key::SERVICE_BACKEND_WEIGHT, first(words))), "weight"),
    (Sets(|words, options| set_duration(key::SERVICE_CHECK_INTERVAL, words, options)), "inter"),
    (Sets(|words, options| options.set(key::SERVICE_CHECK_FALL, first(words))), "fall"),
    (Sets(|words, options| options.set(key::SERVICE_CHECK_RISE, first(words))), "rise"),
    (Sets(|_, options| options.set(key::SERVICE_BACKEND_BACKUP, true)), "backup"),
    (Reported(Note, "only concerns the queue of `maxconn`"), "maxqueue minconn"),
    (Reported(Decide, "chinthe doesn't encrypt connections to backends"), "ssl"),
    (Sets(|_, options| options.set_text(key::SERVICE_BACKEND_SEND_PROXY, "v1")), "send-proxy"),
    (Sets(|_, options| options.set_text(key::SERVICE_BACKEND_SEND_PROXY, "v2")), "send-proxy-v2"),
    (Reported(Decide, PROXY_HEADER), "send-proxy* set-proxy-v2-*"),
    (Reported(Decide, "chinthe connects directly"), "socks4"),
    (Reported(Decide, "chinthe connects from its own network namespace"), "namespace"),
    (HealthCheck, "port addr check-ssl check-sni agent-check agent-port"),
    (Check(Decide, "only health checks of the server's own port have its PROXY header"), "check-send-proxy"),
    (Sets(set_when_down), "on-marked-down/shutdown-sessions"),
    (Check(LeftOut, "open connections stay where they are"), "on-marked-up/shutdown-backup-sessions"),
    (Sets(|words, options| set_duration(key::SERVICE_CHECK_INTERVAL_DOWN, words, options)), "downinter"),
    (Sets(|words, options| set_duration(key::SERVICE_CHECK_SLOW_START, words, options)), "slowstart"),
    (Sets(|words, options| set_duration(key::SERVICE_CHECK_INTERVAL_FAST, words, options)), "fastinter"),
    (
        Reported(
            Decide,
            "chinthe checks each backend itself: give this one a `check` like that of the other server",
        ),
        "track",
    ),
    (Reported(Note, RETRIES), "observe on-error error-limit on-marked-down on-marked-up"),
    (Check(LeftOut, "not supported in health checks"), "agent-* check-*"),
    (Reported(Decide, "backends see the node's address, not the client's"), "usesrc"),
    (Reported(LeftOut, "connections to backends have the node's own address"), "source"),
    (Reported(Note, "names are resolved regularly by the host's resolver"), "resolvers init-addr resolve-* "),
    (
        Reported(Note, ONLY_WITH_TLS),
        "allow-0rtt alpn ca-file ciphers ciphersuites client-sigalgs crl-file crt curves force-* npn renegotiate sigalgs sni \
         sni-auto ssl-max-ver ssl-min-ver ssl-reuse tls-tickets verify verifyhost no-renegotiate",
    ),
    (Reported(LeftOut, "not supported"), "tcp-ut cc"),
    (
        Reported(Note, NOT_NEEDED),
        "cookie enabled guid hash-key id idle-ping init-state interface log-bufsize log-proto max-reuse non-stick \
         pool-* proto redir shard strict-maxconn tfo ws",
    ),
];

/// Parameters of `server` that are followed by a value.
pub(super) const SERVER_WITH_VALUE: &str = "addr agent-addr agent-inter agent-port agent-send alpn ca-file cc check-alpn check-proto check-sni ciphers ciphersuites \
     client-sigalgs cookie crl-file crt curves downinter error-limit fall fastinter guid hash-key id idle-ping init-addr \
     init-state inter interface log-bufsize log-proto max-reuse maxconn maxqueue minconn namespace npn observe on-error \
     on-marked-down on-marked-up pool-conn-name pool-low-conn pool-max-conn pool-purge-delay port proto redir resolve-net \
     resolve-opts resolve-prefer resolvers rise shard sigalgs slowstart sni socks4 source ssl-max-ver ssl-min-ver tcp-ut \
     track usesrc verify verifyhost weight ws proxy-v2-options";

/// The first word is the address. chinthe uses one log server, and sends it only the lines about connections.
fn set_log_server(words: &[&str], options: &mut Options) -> bool {
    let address = first(words);
    let address =
        ["udp@", "ipv4@", "ipv6@"].iter().find_map(|kind| address.strip_prefix(kind)).unwrap_or(address);
    options.set_text(key::LOG_SYSLOG, &format!("udp://{address}"))
}

/// Whether a `log` line with these arguments names a server that chinthe can send logs to.
pub(super) fn is_log_server(words: &[&str]) -> bool {
    set_log_server(words, &mut Options::default())
}

fn set_balance(words: &[&str], options: &mut Options) -> bool {
    if options.get(key::SERVICE_BALANCE) == Some("\"source\"") {
        // `stick on src` decides before the algorithm.
        return true;
    }
    let words = if words == ["hash", "src"] { &["source"] } else { words };
    let algorithm = words.first().copied().unwrap_or("roundrobin");
    let algorithm = algorithm.split('(').next().unwrap_or(algorithm);
    options.set_text(key::SERVICE_BALANCE, if algorithm == "static-rr" { "roundrobin" } else { algorithm })
}

/// 0 means no limit.
fn set_server_limit(words: &[&str], options: &mut Options) -> bool {
    words.first() == Some(&"0") || options.set(key::SERVICE_BACKEND_MAX_CONNECTIONS, first(words))
}

fn set_duration(option: impl Into<&'static Setting>, words: &[&str], options: &mut Options) -> bool {
    let duration = words.first().and_then(|text| parse_duration(text));
    duration.is_some_and(|duration| options.set_duration(option, duration))
}

/// `if { src_conn_cur ge 100 }`. The `sc…` counters include the new connection.
fn limit_source(words: &[&str], options: &mut Options) -> bool {
    let ["if", "{", counter, operator @ ("ge" | "gt"), number, "}"] = words else { return false };
    let includes_new = match counter.split('(').next() {
        Some("src_conn_cur") => 0,
        Some("sc_conn_cur" | "sc0_conn_cur" | "sc1_conn_cur" | "sc2_conn_cur") => 1,
        _ => return false,
    };
    let Ok(number) = number.parse::<u32>() else { return false };
    let limit = number.saturating_add((*operator == "gt").into()).saturating_sub(includes_new);
    options.set(key::SERVICE_MAX_CONNECTIONS_PER_SOURCE, limit)
}

fn set_when_down(_: &[&str], options: &mut Options) -> bool {
    options.set_text(key::SERVICE_WHEN_BACKEND_DOWN, "close")
}
