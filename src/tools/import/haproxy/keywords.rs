//! What becomes of each keyword of haproxy.cfg.
//!
//! A keyword that chinthe has an option for `Sets` it. To support a keyword, give it a row of this
//! kind; the option must be in the table of `config::options`. All other rows say what the reader
//! of the report has to know.

use chinthe_config::options::{self as key, Setting};

use super::logs::set_log_server;
use super::rule_words::OTHER_CHECK;
use super::values::parse_duration;
use crate::input::report::Severity::{self, Decide, LeftOut, Note};
use crate::model::options::Options;

/// A row of a table: the fate of keywords, which are separated by spaces.
///
/// `option/httpchk` is a line that starts with these two words. A keyword that ends in `*` stands
/// for all that start so.
pub(super) type Row = (Fate, &'static str);

/// What becomes of a keyword.
#[derive(Clone, Copy)]
pub(super) enum Fate {
    /// The keyword sets options of chinthe. The function gets the words after the keyword and
    /// returns whether they are valid.
    Sets(fn(&[&str], &mut Options) -> bool),
    /// Like `Sets`, for a line that protects the service: if it can't be converted, the service is
    /// disabled.
    Protects(fn(&[&str], &mut Options) -> bool),
    /// Like `Sets`, but chinthe then behaves only similarly. The keyword is reported with this
    /// explanation.
    Approximates(fn(&[&str], &mut Options) -> bool, &'static str),
    /// Like `Sets`, for a line about logs. It is reported with this explanation if they aren't sent
    /// to a log server.
    Logs(fn(&[&str], &mut Options) -> bool, &'static str),
    /// The keyword is reported with this explanation. [`Severity::Decide`] disables the service.
    Reported(Severity, &'static str),
    /// Like `Reported`, but the keyword has no effect without `mode http`.
    Http(Severity, &'static str),
    /// Like `Reported`, but the keyword has no effect unless a server has `check`.
    Check(Severity, &'static str),
    /// Is left out with this explanation, but has no effect unless a health check speaks TLS.
    Tls(&'static str),
    /// Changes the lines about connections. That is left out if a log server gets them.
    LogLines,
    /// `health_check` reads it. It has no effect unless a server has `check`.
    HealthCheck,
    /// The other files of this module read it.
    Structure,
}

use Fate::{
    Approximates, Check, HealthCheck, Http, LogLines, Logs, Protects, Reported, Sets, Structure,
    Tls,
};

/// What decides whether a keyword has an effect.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Context {
    /// Whether the proxy has `mode http`.
    pub(super) is_http: bool,
    /// Whether servers have health checks.
    pub(super) is_checked: bool,
    /// Whether the health check of a server speaks TLS.
    pub(super) is_encrypted: bool,
    /// Whether logs are sent to a log server.
    pub(super) has_log_server: bool,
}

/// Finds the longest keyword that `words` start with. Returns its fate and the words after it.
pub(super) fn find<'w>(tables: &[&[Row]], words: &'w [&'w str]) -> Option<(Fate, &'w [&'w str])> {
    (1..=words.len().min(3)).rev().find_map(|length| {
        let keyword = words[..length].join("/");
        let is_known = |known: &str| match known.strip_suffix('*') {
            Some(start) => length == start.matches('/').count() + 1 && keyword.starts_with(start),
            None => keyword == known,
        };
        let mut rows = tables.iter().copied().flatten();
        let (fate, _) = rows.find(|(_, keywords)| keywords.split_whitespace().any(is_known))?;
        Some((*fate, &words[length..]))
    })
}

/// Sets the options of a line or parameter. Otherwise returns the remark for the report.
pub(super) fn convert(
    tables: &[&[Row]],
    words: &[&str],
    context: Context,
    options: &mut Options,
) -> Option<(Severity, &'static str)> {
    let Some((fate, arguments)) = find(tables, words) else {
        return Some(UNKNOWN);
    };
    match fate {
        Sets(set) | Protects(set) if set(arguments, options) => None,
        Logs(set, _) if context.has_log_server && set(arguments, options) => None,
        Approximates(set, reason) if set(arguments, options) => Some((LeftOut, reason)),
        Protects(_) | Approximates(..) => Some((Decide, NO_ROUTING)),
        Tls(reason) if context.is_encrypted => Some((LeftOut, reason)),
        Tls(_) => Some((Note, ONLY_WITH_TLS)),
        LogLines if context.has_log_server => Some((
            LeftOut,
            "chinthe logs every connection, in a format of its own",
        )),
        LogLines => Some((Note, HAPROXYS_LOGS)),
        Logs(_, reason) => Some((Note, reason)),
        Sets(_) => Some((LeftOut, "not supported; the default applies")),
        Http(..) if !context.is_http => Some((Note, "has no effect without `mode http`")),
        Check(..) | HealthCheck if !context.is_checked => {
            Some((Note, "has no effect without `check`"))
        }
        Reported(severity, reason) | Http(severity, reason) | Check(severity, reason) => {
            Some((severity, reason))
        }
        Structure | HealthCheck => None,
    }
}

/// A line that neither this version nor the reader of the report can judge.
pub(super) const UNKNOWN: (Severity, &str) = (Decide, "unknown keyword");

/// The keywords of a table that are carried over.
pub(super) fn converted(table: &[Row]) -> impl Iterator<Item = &'static str> {
    let rows = table
        .iter()
        .filter(|(fate, _)| matches!(fate, Sets(_) | HealthCheck | Structure));
    rows.flat_map(|(_, keywords)| keywords.split_whitespace())
}

/// The only word. It is empty if there are several, so that no word is ignored.
fn only<'w>(words: &[&'w str]) -> &'w str {
    if let [word] = words { word } else { "" }
}

pub(super) const NO_ROUTING: &str = "chinthe refuses a connection only by lists of client addresses, and chooses a backend only by TLS server names that the rule itself lists";
const HTTP_UNREAD: &str = "chinthe relays HTTP without reading it";
const PROXY_HEADER: &str = "chinthe's PROXY header has only addresses";
const KEEPALIVE: &str = "not needed; chinthe sends TCP keepalives where the timeouts are long";
const HAPROXYS_LOGS: &str = "haproxy's logs only; see `chinthe events` and the metrics";
const DAEMONS_LOG: &str = "chinthe logs to standard error; `log.syslog` is for connections";
const RETRIES: &str = "not needed; after a failed connect chinthe tries the next backend. A sticky client first waits for a silent server, for three connect timeouts at most. A client of a primary waits until the health check has decided";
const TERMINATION: &str = "chinthe doesn't decrypt TLS. Either the servers do it: send clients to a port where they speak TLS, which passes through unchanged. Or a TLS server does it: put it between chinthe and the servers, as the backend";
const ONLY_WITH_TLS: &str = "only concerns TLS";
pub(super) const OWN_ALGORITHMS: &str =
    "health checks offer TLS 1.2 and 1.3 with chinthe's own choice of algorithms";
const NOT_NEEDED: &str = "not needed";

/// Lines of `frontend`.
pub(super) const FRONT: &[Row] = &[
    (Structure, "bind default_backend use_backend timeout/client"),
    (
        Sets(|words, options| {
            words == ["0"] || options.set_number(key::SERVICE_MAX_CONNECTIONS, only(words))
        }),
        "maxconn",
    ),
    (
        Sets(|words, options| options.set_number(key::PROXY_BACKLOG, only(words))),
        "backlog",
    ),
    (
        Reported(
            LeftOut,
            "not supported; `timeout client` ends these connections",
        ),
        "timeout/client-fin",
    ),
    (
        Http(
            LeftOut,
            "an outer load balancer can ask chinthe's `/readyz` or `/active`",
        ),
        "monitor-uri monitor",
    ),
    (Reported(Note, NOT_NEEDED), "option/tcp-smart-accept"),
    (
        Reported(LeftOut, "these clients reach the servers, too"),
        "monitor-net",
    ),
    (
        Sets(|words, options| set_duration(key::SERVICE_KEEPALIVE, words, options)),
        "clitcpka-idle",
    ),
    (Reported(Note, KEEPALIVE), "option/clitcpka clitcpka-*"),
    (
        Reported(Decide, "chinthe doesn't limit the rate of connections"),
        "rate-limit",
    ),
    (
        Http(Note, "only concerns logs"),
        "capture unique-id-format unique-id-header option/http-ignore-probes",
    ),
];

/// Lines of `backend`.
pub(super) const BACK: &[Row] = &[
    (
        Structure,
        "server server-template dispatch default-server timeout/connect timeout/server timeout/tunnel",
    ),
    (Sets(set_balance), "balance"),
    (
        Reported(Note, RETRIES),
        "retries retry-on redispatch option/redispatch",
    ),
    (
        Reported(LeftOut, "chinthe uses one backup at a time"),
        "option/allbackups",
    ),
    // The last two are the id of a TLS session. A client that keeps its server can resume its
    // sessions.
    (
        Approximates(
            |_, options| options.set(key::SERVICE_BALANCE, "source"),
            "chinthe has no stick tables. With `balance = \"source\"`, a client keeps its server until one fails or returns",
        ),
        "stick/on/src stick/match/src stick/store-request/src stick/on/payload_lv(43,1) stick/store-response/payload_lv(43,1)",
    ),
    // `service` sets the options, because this decides before `balance`.
    (
        Approximates(
            |words, _| matches!(words, [] | ["table", _]),
            "with `balance = \"single\"`, all nodes send all clients to one server, and close the connections to the former one. Remove `rejoin` unless a failed server catches up by itself",
        ),
        "stick/on/dst",
    ),
    (
        Reported(Decide, "chinthe doesn't remember which server a client had"),
        "stick",
    ),
    (
        Http(Decide, "chinthe doesn't remember which server a client had"),
        "cookie appsession",
    ),
    (Reported(Decide, NO_ROUTING), "use-server"),
    (
        Reported(Decide, "backends see the node's address, not the client's"),
        "source/0.0.0.0/usesrc option/transparent",
    ),
    (
        Reported(
            LeftOut,
            "connections to servers have the node's own address",
        ),
        "source",
    ),
    (
        Reported(
            LeftOut,
            "not supported; `timeout server` ends these connections",
        ),
        "timeout/server-fin",
    ),
    (
        Sets(|words, options| set_duration(key::SERVICE_KEEPALIVE, words, options)),
        "srvtcpka-idle",
    ),
    (Reported(Note, KEEPALIVE), "option/srvtcpka srvtcpka-*"),
    (
        Reported(LeftOut, "chinthe sends no mail; use its metrics for alerts"),
        "email-alert",
    ),
    (
        Sets(|words, options| set_duration(key::SERVICE_TIMEOUT_QUEUE, words, options)),
        "timeout/queue",
    ),
    (
        Reported(Note, NOT_NEEDED),
        "option/tcp-smart-connect option/prefer-last-server fullconn hash-type load-server-state-from-file/none \
         max-keep-alive-queue",
    ),
    (
        Reported(
            LeftOut,
            "a server also gets the data of a client that has closed its side while it waited",
        ),
        "option/abortonclose",
    ),
    (
        Reported(
            LeftOut,
            "chinthe doesn't remember which server a client had",
        ),
        "option/persist force-persist ignore-persist persist",
    ),
    (
        Reported(LeftOut, "a client keeps its server under any load"),
        "hash-balance-factor",
    ),
    (
        Reported(
            LeftOut,
            "chinthe doesn't read the states of servers from a file",
        ),
        "load-server-state-from-file",
    ),
    (Http(Note, NOT_NEEDED), "http-reuse http-send-name-header"),
    (Http(Decide, HTTP_UNREAD), "use-fcgi-app"),
];

/// Lines of `backend` about health checks. `rules` has the words of `tcp-check` and `http-check`.
pub(super) const BACK_CHECK: &[Row] = &[
    (Structure, "option/tcp-check timeout/check"),
    (
        HealthCheck,
        "option/httpchk option/ssl-hello-chk option/smtpchk option/mysql-check option/pgsql-check option/redis-check \
         option/ldap-check option/external-check tcp-check http-check external-check/command external-check/path",
    ),
    (
        Check(LeftOut, "servers don't learn their own state"),
        "http-check/send-state",
    ),
    (Check(Decide, OTHER_CHECK), "option/spop-check"),
];

/// Lines of `healthcheck`, beside the rules in [`BACK_CHECK`].
pub(super) const HEALTHCHECK: &[Row] = &[(Structure, "type")];

/// Lines of all kinds of proxies.
pub(super) const ANY: &[Row] = &[
    (Structure, "mode/tcp mode/http"),
    (
        Sets(|words, options| words.is_empty() && options.set(key::SERVICE_ENABLED, false)),
        "disabled",
    ),
    (
        Reported(Note, "has an effect only through the lines that use it"),
        "acl stick-table declare",
    ),
    (
        Reported(Note, "chinthe has its own status page and metrics"),
        "stats http-request/use-service/prometheus-exporter",
    ),
    (
        Reported(Note, "accepts connections, as chinthe always does"),
        "tcp-request/inspect-delay tcp-request/content/accept tcp-response/inspect-delay tcp-response/content/accept",
    ),
    // With a condition, it is an exception from the lines that follow.
    (
        Protects(|words, _| words.is_empty()),
        "tcp-request/connection/accept tcp-request/session/accept",
    ),
    (
        Reported(Note, "has an effect only through the lines that use it"),
        "tcp-request/connection/track-sc* tcp-request/session/track-sc* tcp-request/content/track-sc* \
         tcp-request/connection/set-var* tcp-request/session/set-var* tcp-request/content/set-var* tcp-response/content/set-var*",
    ),
    (
        Reported(Decide, NO_ROUTING),
        "tcp-request tcp-response filter",
    ),
    (Reported(Note, KEEPALIVE), "option/tcpka"),
    (
        Reported(LeftOut, "data in either direction restarts both timeouts"),
        "option/independent-streams",
    ),
    (
        Reported(Note, HAPROXYS_LOGS),
        "tcp-request/content/capture tcp-request/content/set-log-level",
    ),
    (
        Logs(
            |words, options| words.is_empty() && options.set(key::SERVICE_LOG, "tcplog"),
            "`log = \"tcplog\"` in a service writes the same lines",
        ),
        "option/tcplog",
    ),
    // In TCP mode, haproxy reads it as `option tcplog`.
    (
        Logs(
            |_, options| options.set(key::SERVICE_LOG, "tcplog"),
            HAPROXYS_LOGS,
        ),
        "option/httplog",
    ),
    (Logs(set_log_server, HAPROXYS_LOGS), "log"),
    (
        LogLines,
        "log-format* log-tag log-steps error-log-format option/dontlog-normal option/logasap option/tcplog/clf",
    ),
    (
        Reported(
            LeftOut,
            "chinthe ends connections in an orderly way, not with a reset",
        ),
        "option/nolinger",
    ),
    (
        Reported(Note, HAPROXYS_LOGS),
        "option/dontlognull option/log-separate-errors \
         option/httpslog option/log-health-checks option/http-no-delay",
    ),
    (
        Reported(Note, NOT_NEEDED),
        "description id guid enabled grace bind-process option/socket-stats option/contstats option/splice-* \
         option/idle-close-on-response timeout/http-request timeout/http-keep-alive timeout/tarpit",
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
    (
        Sets(|words, options| options.set_number(key::PROXY_MAX_CONNECTIONS, only(words))),
        "maxconn",
    ),
    (
        Sets(|words, options| options.set_number(key::PROXY_WORKERS, only(words))),
        "nbthread",
    ),
    (Logs(set_log_server, DAEMONS_LOG), "log"),
    (Reported(Note, DAEMONS_LOG), "log-tag log-send-hostname"),
    (Reported(Note, "chinthe has its own admin socket"), "stats"),
    (
        Reported(Note, "chinthe relays TLS without decrypting it"),
        "ca-base crt-base key-base issuers-chain-path ssl-* tune.ssl* maxsslconn maxsslrate",
    ),
    (
        Reported(
            LeftOut,
            "the PROXY header of a health check has the command LOCAL",
        ),
        "pp2-never-send-local",
    ),
    (
        Reported(LeftOut, "chinthe doesn't limit the rate of connections"),
        "maxconnrate maxsessrate",
    ),
    (
        Reported(Note, "only concerns haproxy's own process"),
        "chroot user group uid gid daemon pidfile master-worker nbproc cpu-map cpu-policy thread-groups ulimit-n quiet \
         debug node description hard-stop-after presetenv setenv resetenv unsetenv unix-bind localpeer \
         mworker-max-reloads server-state-file server-state-base insecure-* stats-file set-dumpable zero-warning \
         strict-limits spread-checks maxpipes external-check h1-* h2-* fd-hard-limit noepoll nokqueue noevports nopoll \
         nogetaddrinfo nosplice busy-polling noreuseport no-memory-trimming no-quic tune.* lua-* grace \
         expose-* default-path prealloc-fd profiling.* shm-stats-* thread-hard-limit numa-cpu-mapping \
         limited-quic close-spread-time cluster-secret force-cfg-parser-pause harden.* \
         http-err-codes http-fail-codes wurfl-* 51degrees-* deviceatlas-* dns-accept-family max-spread-checks",
    ),
];

/// Parameters of `bind`.
pub(super) const BIND: &[Row] = &[
    (Structure, "v4v6 v6only accept-proxy"),
    (
        Sets(|words, options| options.set_number(key::SERVICE_MAX_CONNECTIONS, only(words))),
        "maxconn",
    ),
    (
        Sets(|words, options| options.set_number(key::PROXY_BACKLOG, only(words))),
        "backlog",
    ),
    (
        Sets(|words, options| options.set(key::PROXY_CONGESTION_CONTROL, only(words))),
        "cc",
    ),
    (Reported(Decide, TERMINATION), "ssl"),
    (
        Reported(
            Decide,
            "chinthe would relay this header of its clients to the servers",
        ),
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
    // `healthcheck` only chooses the lines of a check. haproxy 2.6, with which the tests compare
    // checks, doesn't have it.
    (Structure, "disabled healthcheck"),
    (Sets(set_server_limit), "maxconn"),
    (
        Sets(|words, options| options.set_number(key::SERVICE_BACKEND_WEIGHT, only(words))),
        "weight",
    ),
    (
        Sets(|words, options| words.is_empty() && options.set(key::SERVICE_BACKEND_BACKUP, true)),
        "backup",
    ),
    (
        Reported(Note, "only concerns the queue of `maxconn`"),
        "maxqueue",
    ),
    (
        Reported(LeftOut, "the limit is always that of `maxconn`"),
        "minconn",
    ),
    (
        Reported(Decide, "chinthe doesn't encrypt connections to backends"),
        "ssl",
    ),
    (
        Sets(|words, options| {
            words.is_empty() && options.set(key::SERVICE_BACKEND_SEND_PROXY, "v1")
        }),
        "send-proxy",
    ),
    (
        Sets(|words, options| {
            words.is_empty() && options.set(key::SERVICE_BACKEND_SEND_PROXY, "v2")
        }),
        "send-proxy-v2",
    ),
    (Reported(Decide, PROXY_HEADER), "send-proxy* set-proxy-v2-*"),
    (Reported(Decide, "chinthe connects directly"), "socks4"),
    (
        Reported(Decide, "chinthe connects from its own network namespace"),
        "namespace",
    ),
    (Sets(set_when_down), "on-marked-down/shutdown-sessions"),
    (
        Sets(|_, options| options.set(key::SERVICE_WHEN_BACKEND_RETURNS, "close")),
        "on-marked-up/shutdown-backup-sessions",
    ),
    (
        Sets(|words, options| set_duration(key::SERVICE_CHECK_SLOW_START, words, options)),
        "slowstart",
    ),
    (
        Reported(
            Decide,
            "chinthe checks each backend itself: give this one a `check` like that of the other server",
        ),
        "track",
    ),
    (
        Reported(Decide, "backends see the node's address, not the client's"),
        "usesrc",
    ),
    (
        Reported(
            LeftOut,
            "connections to backends have the node's own address",
        ),
        "source interface",
    ),
    (
        Sets(|words, _| {
            only(words)
                .split(',')
                .all(|method| matches!(method, "last" | "libc" | "none"))
        }),
        "init-addr",
    ),
    (
        Reported(LeftOut, "chinthe uses all addresses of a name"),
        "resolve-net",
    ),
    (
        Reported(Note, "names are resolved regularly by the host's resolver"),
        "resolvers resolve-opts",
    ),
    (
        Sets(|words, options| {
            options.set(
                key::SERVICE_BACKEND_FAMILY,
                &format!("prefer-{}", only(words)),
            )
        }),
        "resolve-prefer",
    ),
    (
        Reported(Note, ONLY_WITH_TLS),
        "allow-0rtt crl-file renegotiate no-renegotiate sni sni-auto ssl-reuse no-ssl-reuse tls-tickets no-tls-tickets \
         no-sslv3 no-tlsv10 no-tlsv11",
    ),
    (Reported(LeftOut, "not supported"), "tcp-ut cc"),
    (
        Reported(Note, NOT_NEEDED),
        "cookie guid hash-key id idle-ping log-bufsize log-proto max-reuse non-stick \
         pool-* proto redir shard strict-maxconn tfo ws",
    ),
];

/// Parameters of `server` and `default-server` about health checks.
pub(super) const SERVER_CHECK: &[Row] = &[
    (Structure, "check"),
    (
        Sets(|words, options| set_duration(key::SERVICE_CHECK_INTERVAL, words, options)),
        "inter",
    ),
    (
        Sets(|words, options| options.set_number(key::SERVICE_CHECK_FALL, only(words))),
        "fall",
    ),
    (
        Sets(|words, options| options.set_number(key::SERVICE_CHECK_RISE, only(words))),
        "rise",
    ),
    (
        Sets(|words, options| set_duration(key::SERVICE_CHECK_INTERVAL_DOWN, words, options)),
        "downinter",
    ),
    (
        Sets(|words, options| set_duration(key::SERVICE_CHECK_INTERVAL_FAST, words, options)),
        "fastinter",
    ),
    (
        HealthCheck,
        "port addr check-ssl check-sni check-alpn check-send-proxy crt verify ca-file verifyhost agent-check agent-port \
         agent-addr agent-inter agent-send",
    ),
    (
        Tls(OWN_ALGORITHMS),
        "alpn ciphers ciphersuites client-sigalgs curves force-* no-tlsv12 no-tlsv13 npn sigalgs ssl-max-ver ssl-min-ver",
    ),
    (
        Check(
            LeftOut,
            "after a failed connection of a client, chinthe checks the backend at once",
        ),
        "observe",
    ),
    (
        Reported(Note, "has an effect only with `observe`"),
        "on-error error-limit",
    ),
    (
        Check(LeftOut, "the first health check decides"),
        "init-state",
    ),
    (
        Check(Decide, "chinthe connects directly"),
        "check-via-socks4",
    ),
    (
        Check(LeftOut, "not supported in health checks"),
        "agent-* check-*",
    ),
];

/// Parameters of `server` that are followed by a value.
pub(super) const SERVER_WITH_VALUE: &str = "addr agent-addr agent-inter agent-port agent-send alpn ca-file cc check-alpn check-proto check-sni ciphers ciphersuites \
     client-sigalgs cookie crl-file crt curves downinter error-limit fall fastinter guid hash-key id idle-ping init-addr \
     init-state inter interface log-bufsize log-proto max-reuse maxconn maxqueue minconn namespace npn observe on-error \
     on-marked-down on-marked-up pool-conn-name pool-low-conn pool-max-conn pool-purge-delay port proto redir resolve-net \
     resolve-opts resolve-prefer resolvers rise shard sigalgs slowstart sni socks4 source ssl-max-ver ssl-min-ver tcp-ut \
     track usesrc verify verifyhost weight ws proxy-v2-options healthcheck";

fn set_balance(words: &[&str], options: &mut Options) -> bool {
    if options.is(key::SERVICE_BALANCE, "source") {
        // `stick on src` decides before the algorithm.
        return true;
    }
    let algorithm = match words {
        [] | ["static-rr"] => "roundrobin",
        ["hash", "src"] => "source",
        ["random(2)"] => "random",
        words => only(words),
    };
    options.set(key::SERVICE_BALANCE, algorithm)
}

/// 0 means no limit.
fn set_server_limit(words: &[&str], options: &mut Options) -> bool {
    words == ["0"] || options.set_number(key::SERVICE_BACKEND_MAX_CONNECTIONS, only(words))
}

fn set_duration(
    option: impl Into<&'static Setting>,
    words: &[&str],
    options: &mut Options,
) -> bool {
    parse_duration(only(words)).is_some_and(|duration| options.set(option, duration))
}

fn set_when_down(_: &[&str], options: &mut Options) -> bool {
    options.set(key::SERVICE_WHEN_BACKEND_DOWN, "close")
}
