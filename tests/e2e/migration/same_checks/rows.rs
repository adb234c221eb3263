//! The table: a part of haproxy.cfg or keepalived.conf, the script of its server, and the verdict
//! of both programs.
//!
//! ` | ` separates lines. `PORT` is the server's port, and `PORT2` and `ADDRESS2` are other places
//! of the same server. `PEM` is a file with a key and its certificate. `COMMAND` is a program that
//! gets its exit status from the server.

use super::Verdict::{self, Down, Drained, Up};
use super::script::Act::{self, Close, Pause, Read, Repeat, Reset, Send, Tls};
use super::script::Script;

/// Without a script, no program listens.
pub(super) type Row = (&'static str, Option<Script>, Verdict);

/// The server answers the first bytes of one connection.
macro_rules! answers {
    ($($act:expr),*) => { Some(&[&[Read, $($act),*]]) };
}

/// The server acts on one connection.
macro_rules! acts {
    ($($act:expr),*) => { Some(&[&[$($act),*]]) };
}

/// The server accepts connections. Its program need not see them.
const LISTENS: Option<Script> = Some(&[]);

const OK: Act =
    Send(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\nX-Role: primary, first\r\n\r\nready");
const GOOD: &[Act] = &[Read, OK, Close];
const BAD: &[Act] = &[
    Read,
    Send(b"HTTP/1.1 503 No\r\nContent-Length: 0\r\n\r\n"),
    Close,
];
const MISSING: &[Act] = &[
    Read,
    Send(b"HTTP/1.1 404 No\r\nContent-Length: 0\r\n\r\n"),
    Close,
];
const WEB: Option<Script> = Some(&[GOOD]);
/// A node with a VIP runs an extra check when it has learned the state of its link. The failures come
/// after that, because only regular checks count for `fall`.
const FAILS_TWICE_LATER: Option<Script> = Some(&{
    let mut replies = [GOOD; 22];
    replies[20] = BAD;
    replies[21] = BAD;
    replies
});
const SECURE_WEB: Option<Script> = Some(&[&[Tls, Read, OK, Close]]);
const STATUS: Act = Send(b"HTTP/1.1 200 OK\r\n");
const UNTIL_END: Act = Send(b"HTTP/1.0 200 OK\r\n\r\nready");
const ALERT: Act = Send(b"\x15\x03\x03\x00\x02\x02\x28");
const SUCCEEDS: &[Act] = &[Read, Send(b"0\n")];
const FAILS: &[Act] = &[Read, Send(b"1\n")];
const MAIL: Option<Script> = acts![
    Send(b"220 a\r\n"),
    Read,
    Send(b"250 a\r\n"),
    Read,
    Send(b"221 a\r\n")
];
const MYSQL_GREETING: Act = Send(b"\x05\0\0\0\x0a8.0\0");
const MYSQL_OK: Act = Send(b"\x03\0\0\x02\0\0\0");

/// A line that begins with `defaults` is in that section. Without a `server` line, the server has
/// only `check`.
#[rustfmt::skip]
pub(super) const HAPROXY: &[Row] = &[
    // Where a check connects, and how it begins.
    ("server check", LISTENS, Up),
    ("server check", None, Down),
    ("server weight 2", None, Up),
    ("default-server check | server no-check", None, Up),
    ("server check port 9", LISTENS, Down),
    ("option httpchk | server check port PORT2", WEB, Up),
    ("option httpchk | server check addr ADDRESS2", WEB, Up),
    ("server check send-proxy", acts![Read], Up),
    ("option httpchk | server check send-proxy", WEB, Up),
    ("option httpchk | server check send-proxy-v2", WEB, Up),
    ("option httpchk | server check send-proxy port PORT2", WEB, Up),
    ("option httpchk | server check send-proxy addr 192.168.56.11", WEB, Up),
    ("option httpchk | server check check-send-proxy", WEB, Up),
    ("option httpchk | server check send-proxy-v2 check-send-proxy port PORT2", WEB, Up),
    // Intervals and counts.
    ("option httpchk | server check inter 1s fall 3", Some(&[GOOD, BAD, BAD, GOOD, BAD, BAD]), Up),
    ("option httpchk | server check inter 1s fall 2", Some(&[GOOD, BAD, BAD]), Down),
    ("option httpchk | server check downinter 100ms fastinter 100ms rise 3", Some(&[BAD, GOOD, GOOD]), Down),
    ("option httpchk | server check downinter 100ms fastinter 100ms rise 3", Some(&[BAD, GOOD, GOOD, GOOD]), Up),
    ("option httpchk | timeout check 300ms", acts![Read], Down),
    // TLS.
    ("option httpchk | server check check-ssl verify none", SECURE_WEB, Up),
    ("option httpchk | server check check-ssl verify none check-sni a.example check-alpn http/1.1", SECURE_WEB, Up),
    ("option httpchk | http-check send hdr Host a.example | server check check-ssl verify none crt PEM", SECURE_WEB, Up),
    ("option httpchk | server check check-ssl ca-file PEM", SECURE_WEB, Up),
    ("option httpchk | server check check-ssl verify required ca-file PEM check-sni a.example verifyhost b.example", SECURE_WEB, Up),
    ("option httpchk | server check check-ssl verify none ca-file PEM verifyhost b.example", SECURE_WEB, Up),
    ("option httpchk | default-server check-ssl | server check no-check-ssl", WEB, Up),
    ("option httpchk | http-check expect string ready | server check check-ssl verify none", acts![Tls, Read, UNTIL_END, Close], Up),
    ("option httpchk | http-check expect ! string broken | server check check-ssl verify none", acts![Tls, Read, UNTIL_END, Close], Up),
    ("option redis-check | server check check-ssl verify none", acts![Tls, Read, Send(b"+PONG\r\n")], Up),
    ("option ssl-hello-chk", answers![ALERT], Up),
    ("option ssl-hello-chk", answers![Send(b"\x16\x03"), Pause, Send(b"\x00\x00\x2a")], Up),
    ("option ssl-hello-chk", answers![Send(b"HTTP/1.1 400 Bad\r\n\r\n")], Down),
    ("option ssl-hello-chk", answers![Close], Down),
    // Requests of HTTP.
    ("option httpchk", WEB, Up),
    ("option httpchk /ready", WEB, Up),
    ("option httpchk POST /a?b=%20 HTTP/1.1", WEB, Up),
    ("option httpchk GET / http/1.0", WEB, Up),
    ("option httpchk GET / HTTP/2", WEB, Up),
    (r"option httpchk GET / HTTP/1.1\nHost:\ a", WEB, Up),
    ("option httpchk GET http://a.example/b HTTP/1.1 | http-check send hdr Host c", WEB, Up),
    ("option httpchk OPTIONS * HTTP/1.1 | http-check send hdr Host www", WEB, Up),
    (r"option httpchk GET / HTTP/1.1\r\nHost:\ a\r\nConnection:\ keep-alive\r\nUser-Agent:\ b", WEB, Up),
    (r"option httpchk POST / HTTP/1.0\r\nA:\ b\r\n\r\nab", WEB, Up),
    ("option httpchk GET /a | http-check send meth PUT uri /b ver HTTP/1.1 hdr X-A 1%% hdr Connection upgrade body é comment c", WEB, Up),
    ("option httpchk GET /a | http-check comment c | http-check send uri-lf /b%% body-lf c%%", WEB, Up),
    ("option httpchk GET /a | http-check set-var(check.a) str(b) | http-check send hdr Host %[srv_name].%[be_name] body-lf %[var(check.a)]", WEB, Up),
    ("option httpchk | http-check set-var(check.a) str(b) | http-check unset-var(check.a) | http-check send uri-lf %[var(check.a)] hdr A %[var(check.a)]", WEB, Up),
    ("http-check send meth PUT uri /b hdr A b | option httpchk GET /a", WEB, Up),
    ("option httpchk | http-check connect port PORT2 linger comment c | server check send-proxy", WEB, Up),
    ("option httpchk | http-check connect addr ADDRESS2 send-proxy", WEB, Up),
    ("option httpchk | http-check connect ssl sni a.example alpn http/1.1 | server check verify none", SECURE_WEB, Up),
    ("option httpchk | http-check connect default | server check check-ssl check-sni a.example verify none", SECURE_WEB, Up),
    ("option httpchk | http-check connect | http-check send uri /a | http-check expect status 200 | http-check connect port PORT2 | http-check send uri /b", Some(&[GOOD, BAD]), Down),
    ("option httpchk | http-check connect | http-check send uri /a | http-check expect status 503 | http-check connect | http-check send uri /b | http-check expect string ready", Some(&[BAD, GOOD]), Up),
    // Inheritance.
    ("defaults option httpchk GET /a | defaults http-check expect status 503", WEB, Down),
    ("defaults option httpchk GET /a | defaults http-check expect status 503 | option httpchk GET /b", WEB, Up),
    ("defaults option httpchk GET /a | defaults http-check expect status 503 | http-check send hdr A b", WEB, Up),
    ("defaults option httpchk | defaults http-check disable-on-404 | option httpchk /a", Some(&[MISSING]), Drained),
    ("defaults option httpchk /a | http-check disable-on-404", Some(&[MISSING]), Drained),
    ("defaults option httpchk | option tcp-check | tcp-check send a", acts![Read], Up),
    ("defaults option tcp-check | defaults tcp-check send a | tcp-check send b", acts![Read], Up),
    ("defaults option tcp-check | defaults tcp-check send a | option tcp-check", acts![Read], Up),
    ("option httpchk | http-check expect status 200 | option ssl-hello-chk", answers![ALERT], Up),
    // Awkward answers of HTTP.
    ("option httpchk", acts![OK], Up),
    ("option httpchk | http-check expect string ready", acts![UNTIL_END, Close], Up),
    ("option httpchk", answers![OK, Pause, Reset], Up),
    ("option httpchk", answers![Reset], Down),
    ("option httpchk", answers![Close], Down),
    ("option httpchk", answers![Send(b"SSH-2.0-a\r\n")], Down),
    ("option httpchk", answers![Send(b"HTTP/1.1 200 OK\r\n"), Close], Down),
    ("option httpchk", answers![Send(b"HTTP/1.1 302\nA: b\n c\n\n")], Up),
    ("option httpchk", answers![Send(b"HTTP/1.1 100 Go on\r\n\r\n"), Pause, OK], Down),
    ("option httpchk", answers![Send(b"HTTP/1.1 200 \xe9\r\nContent-Length: 40\r\n\r\nshort"), Pause, Close], Up),
    ("option httpchk | http-check expect string ready", answers![Pause, Send(b"HTTP/1."), Pause, Send(b"0 200 OK\r\n\r\nre"), Pause, Send(b"ady")], Up),
    ("option httpchk | http-check expect string ready", answers![Send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2;a=b\r\nre\r\n03\r\nady\r\n0\r\n\r\n")], Up),
    ("option httpchk | http-check expect string ready", answers![Send(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nready")], Down),
    ("option httpchk HEAD / | http-check expect string ready", answers![Send(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n")], Down),
    // Malformed answers of HTTP, and unusual ones that are valid.
    ("option httpchk", answers![Send(b"HTTP/2 200 OK\r\n\r\n")], Down),
    ("option httpchk", answers![Send(b"HTTP/1.10 200 OK\r\n\r\n")], Down),
    ("option httpchk", answers![Send(b" HTTP/1.1 200 OK\r\n\r\n")], Down),
    ("option httpchk", answers![Send(b"HTTP/1.1 +200 OK\r\n\r\n")], Down),
    ("option httpchk", answers![Send(b"HTTP/1.1 200 O\rK\r\n\r\n")], Down),
    ("option httpchk", answers![Send(b"\r\n\nHTTP/2.0\t 200\tOK\r\n\r\n")], Up),
    ("option httpchk", answers![Send(b"RTSP/1.0 200 OK\r\n\r\n")], Up),
    ("option httpchk", answers![Send(b"HTTP/1.1 200 OK\r\ntext\r\n\r\n")], Down),
    ("option httpchk", answers![Send(b"HTTP/1.1 200 OK\r\nA b: c\r\n\r\n")], Down),
    ("option httpchk", answers![Send(b"HTTP/1.1 200 OK\r\nA : b\r\n\r\n")], Down),
    ("option httpchk", answers![Send(b"HTTP/1.1 200 OK\r\n: a\r\n\r\n")], Down),
    ("option httpchk", answers![Send(b"HTTP/1.1 200 OK\r\n\xe9: a\r\n\r\n")], Down),
    ("option httpchk", answers![Send(b"HTTP/1.1 200 OK\r\n A: b\r\n\r\n")], Down),
    ("option httpchk", answers![Send(b"HTTP/1.1 200 OK\r\nA: b\rc\r\n\r\n")], Down),
    ("option httpchk", answers![Send(b"HTTP/1.1 200 OK\r\nA_b: \x01\xe9\r\n\r\n")], Up),
    ("option httpchk", answers![Send(b"HTTP/1.1 200 OK\r\nContent-Length: a\r\n\r\n")], Down),
    ("option httpchk", answers![Send(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nContent-Length: 1\r\n\r\n")], Down),
    ("option httpchk", answers![Send(b"HTTP/1.1 200 OK\r\nContent-Length: 0, 00\r\nContent-Length: 0\r\n\r\n")], Up),
    ("option httpchk", answers![Send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: identity\r\n\r\n")], Down),
    ("option httpchk", answers![Send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n")], Down),
    ("option httpchk | http-check expect string ready", answers![Send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nready\r\nzz\r\n")], Down),
    ("option httpchk | http-check expect string ready", answers![Send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nreadyzz\r\n0\r\n\r\n")], Down),
    ("option httpchk | http-check expect string ready", answers![Send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nContent-Length: 1\r\n\r\n5\r\nready\r\n0\r\n\r\n")], Up),
    ("option httpchk | http-check expect fhdr name a value 'b   c'", answers![Send(b"HTTP/1.1 200 OK\r\nA: b\r\n c\r\n\r\n")], Up),
    // Long answers.
    ("option httpchk", answers![STATUS, Repeat(100, b"A: b\r\n"), Send(b"\r\n")], Up),
    ("option httpchk", answers![STATUS, Repeat(101, b"A: b\r\n"), Send(b"\r\n")], Down),
    ("option httpchk", answers![STATUS, Send(b"A: "), Repeat(17_000, b"b"), Send(b"\r\n\r\n")], Down),
    ("option httpchk | http-check expect string ready", answers![STATUS, Send(b"\r\n"), Repeat(15_000, b"a"), Send(b"ready"), Close], Up),
    ("option httpchk | http-check expect string ready", answers![STATUS, Send(b"\r\n"), Repeat(17_000, b"a"), Send(b"ready"), Close], Down),
    ("option httpchk | http-check expect ! string ready", answers![STATUS, Send(b"\r\n"), Repeat(17_000, b"a"), Send(b"ready"), Close], Up),
    ("option tcp-check | tcp-check expect string ready", acts![Repeat(15_000, b"a"), Send(b"ready")], Up),
    ("option tcp-check | tcp-check expect string ready", acts![Repeat(17_000, b"a"), Send(b"ready")], Down),
    // Rules about answers of HTTP.
    ("option httpchk", Some(&[BAD]), Down),
    ("option httpchk | http-check expect status 200-204,503", Some(&[BAD]), Up),
    ("option httpchk | http-check expect ! status 200", WEB, Down),
    ("option httpchk | http-check expect ! rstatus ^5", answers![Send(b"HTTP/1.1 799 Own\r\n\r\n")], Up),
    ("option httpchk | http-check expect rstatus ^[23] | http-check expect status 204", WEB, Down),
    ("option httpchk | http-check expect string ready", answers![Send(b"HTTP/1.1 500 No\r\n\r\nready")], Up),
    ("option httpchk | http-check expect string X-Role", WEB, Down),
    ("option httpchk | http-check expect ! string ready", WEB, Down),
    ("option httpchk | http-check expect ! string broken", Some(&[BAD]), Down),
    ("option httpchk | http-check expect rstring ^a.{1}{b}$", answers![Send(b"HTTP/1.1 200 OK\r\n\r\na\xff{b}\n")], Up),
    ("option httpchk | http-check expect min-recv 2 ! rstring ^no", answers![UNTIL_END], Up),
    ("option httpchk | http-check expect comment a ok-status L7OK error-status L7STS tout-status L7TOUT on-success b on-error c status-code int(1) status 200", WEB, Up),
    ("option httpchk | http-check expect hdr name x-ROLE", WEB, Up),
    ("option httpchk | http-check expect hdr name x-rol", WEB, Down),
    ("option httpchk | http-check expect ! hdr name -m sub rol", WEB, Down),
    ("option httpchk | http-check expect hdr name -m beg x- value -m str first", WEB, Up),
    ("option httpchk | http-check expect hdr name -m end role value -m beg fir", WEB, Up),
    ("option httpchk | http-check expect hdr name -m reg ^X-r value -m reg ^pri.*y$", WEB, Up),
    ("option httpchk | http-check expect hdr name x-role value Primary", WEB, Down),
    ("option httpchk | http-check expect hdr name-lf %[str(x-role)] value-lf -m end %[srv_name]t", WEB, Up),
    ("option httpchk | http-check expect fhdr name x-role value first", WEB, Down),
    ("option httpchk | http-check expect fhdr name x-role value -m sub 'y, f'", WEB, Up),
    ("option httpchk | http-check disable-on-404 | server check inter 1s fall 1", Some(&[GOOD, MISSING]), Drained),
    ("option httpchk | http-check disable-on-404 | server check inter 1s", Some(&[MISSING, GOOD]), Up),
    ("option httpchk | http-check disable-on-404 | server check downinter 100ms rise 1", Some(&[BAD, MISSING]), Down),
    // Conversations.
    (r"option tcp-check | tcp-check comment c | tcp-check send é\xff\r\n comment c | tcp-check expect string \xfe+", answers![Send(b"a\xfe+")], Up),
    ("option tcp-check | tcp-check send-binary 00Ff comment c | tcp-check expect binary 0aFE", answers![Send(b"a\n\xfe")], Up),
    ("option tcp-check | tcp-check send-lf 1%% comment c | tcp-check send-binary-lf 00 comment c | tcp-check expect string a", answers![Send(b"a")], Up),
    (r"option tcp-check | tcp-check send a\r\n | tcp-check send \r\n | tcp-check expect string b", answers![Pause, Send(b"b")], Up),
    (r#"option tcp-check | tcp-check send "\$" | tcp-check expect rstring a\$"#, answers![Send(b"a$b")], Up),
    ("option tcp-check | tcp-check set-var(check.a) srv_name | tcp-check unset-var(check.b) | tcp-check send-lf %[var(check.a)]-%[var(check.b)]", acts![Read], Up),
    (r#"option tcp-check | tcp-check send "${CHINTHE_UNSET-a}" | tcp-check expect rstring ^b.c$"#, answers![Send(b"b"), Pause, Send(b"\xffc\n")], Up),
    ("option tcp-check | tcp-check expect string b | tcp-check expect string a", acts![Send(b"a b")], Up),
    ("option tcp-check | tcp-check expect string a | tcp-check send b | tcp-check expect string a", acts![Send(b"a a"), Read, Close], Down),
    ("option tcp-check | tcp-check expect string a", acts![Send(b"a"), Pause, Reset], Up),
    ("option tcp-check | tcp-check expect ! string bad", acts![Send(b"good"), Close], Up),
    ("option tcp-check | tcp-check expect ! string bad", acts![Send(b"good"), Pause, Send(b"bad")], Down),
    ("option tcp-check | tcp-check expect ! string bad", acts![Close], Down),
    ("option tcp-check | timeout check 300ms | tcp-check expect !rstring ^bad", acts![Send(b"good")], Down),
    ("option tcp-check | tcp-check expect min-recv 4 !rstring ^bad", acts![Send(b"good")], Up),
    ("option tcp-check | tcp-check expect min-recv 1 string good", acts![Send(b"go"), Pause, Send(b"od")], Up),
    ("option tcp-check | tcp-check expect min-recv 2 rstring good", acts![Send(b"bad")], Down),
    ("option tcp-check | tcp-check expect min-recv 1 ! rstring bad | tcp-check expect string good", acts![Send(b"a"), Pause, Send(b"bad good")], Down),
    ("option tcp-check | tcp-check expect comment a ok-status L7OK error-status L7STS tout-status L7TOUT on-success b on-error c status-code int(1) string a", acts![Send(b"a")], Up),
    ("option tcp-check | tcp-check connect | tcp-check send a | server check send-proxy check-ssl verify none port PORT2", acts![Read], Up),
    ("option tcp-check | tcp-check connect default linger comment c | tcp-check send a | server check send-proxy", acts![Read], Up),
    ("option tcp-check | tcp-check connect addr ADDRESS2 send-proxy | tcp-check send a", acts![Read], Up),
    ("option tcp-check | tcp-check connect | tcp-check expect string a | tcp-check connect addr 192.168.56.11 port PORT2 | tcp-check expect string b",
        Some(&[&[Send(b"a")], &[Send(b"b")]]), Up),
    ("option tcp-check | tcp-check connect | tcp-check expect string a | tcp-check connect port PORT2 ssl sni a.example alpn other,x | tcp-check expect string b | server check verify none",
        Some(&[&[Send(b"a")], &[Tls, Send(b"b")]]), Up),
    ("option tcp-check | tcp-check connect | tcp-check connect port 9", LISTENS, Down),
    ("option tcp-check | tcp-check connect port 9 | tcp-check connect", LISTENS, Down),
    // Protocols.
    ("option redis-check", answers![Send(b"+PO"), Pause, Send(b"NG\r\n")], Up),
    ("option redis-check", answers![Send(b"-LOADING a\r\n"), Close], Down),
    ("option smtpchk", MAIL, Up),
    ("option smtpchk EHLO a.example", acts![Send(b"220 a\r\n"), Read, Send(b"250-\xe9\r\n"), Pause, Send(b"252 b\r\n"), Read, Send(b"250 a\r\n")], Up),
    ("option smtpchk", acts![Send(b"421 later\r\n")], Down),
    ("option smtpchk", acts![Send(b"220-a\r\n220 b\r\n")], Down),
    ("option smtpchk", acts![Send(b"220 a\r\n"), Read, Send(b"550 no\r\n"), Close], Down),
    ("option pgsql-check user a", answers![Send(b"R\0\0\0\x08\0\0\0\0E\0\0\0\x08Mno\0"), Pause, Close], Up),
    ("option pgsql-check user a", answers![Send(b"R\0\0\0\x17\0\0\0\x0aSCRAM-SHA-256\0\0")], Up),
    ("option pgsql-check user a", answers![Send(b"E\0\0\0\x08Mno\0")], Down),
    ("option pgsql-check user a", answers![Send(b"not a database")], Down),
    ("option mysql-check", acts![MYSQL_GREETING], Up),
    ("option mysql-check", acts![Send(b"\x05\0\0\0\xff\x10\x04no")], Down),
    ("option mysql-check user a", acts![MYSQL_GREETING, Read, MYSQL_OK], Up),
    ("option mysql-check user a pre-41", acts![MYSQL_GREETING, Read, Pause, MYSQL_OK], Up),
    ("option mysql-check user a post-41", acts![MYSQL_GREETING, Read, Send(b"\x02\0\0\x02\xfea")], Up),
    ("option mysql-check user a", acts![MYSQL_GREETING, Read, Send(b"\x05\0\0\x02\xff\x15\x04no")], Down),
    ("option ldap-check", answers![Send(b"\x30\x0c\x02\x01\x01\x61\x07\x0a\x01\0\x04\0\x04\0")], Up),
    ("option ldap-check", answers![Send(b"\x30\x84\0\0\0\x10\x02\x01\x01\x61\x84\0\0\0\x07\x0a\x01\0\x04\0\x04\0")], Up),
    ("option ldap-check", answers![Send(b"\x30\x0c\x02\x01\x01\x61\x07\x0a\x01\x31\x04\0\x04\0"), Close], Down),
    // Commands.
    ("option external-check | external-check command COMMAND | external-check path /bin | server check maxconn 7 id 9", Some(&[SUCCEEDS]), Up),
    ("defaults option external-check | defaults external-check command COMMAND | defaults external-check path /sbin | server check port 9", Some(&[FAILS]), Down),
    // Agents. The health check goes to the web server of the lab, so that the script is for the
    // agent alone.
    ("server check port 80 weight 100 agent-check agent-port PORT2", acts![Send(b"up 100%\r\n")], Up),
    ("server check port 80 agent-check agent-port PORT2 agent-send a", answers![Send(b"DOWN #b\n")], Down),
    ("server agent-check agent-addr ADDRESS2 agent-port PORT", acts![Send(b"drain\n")], Drained),
    ("server check port 80 addr ADDRESS2 agent-check agent-port PORT", acts![Send(b"stopped\n")], Down),
    ("timeout check 1s | server check port 80 agent-check agent-port PORT2", acts![Send(b"down"), Close], Up),
    ("server check port 80 agent-check agent-port PORT2 agent-inter 2s", Some(&[&[Send(b"fail\n")], &[Send(b"up\n")]]), Up),
    ("server check port 9 agent-check agent-port PORT2", acts![Send(b"ready\n")], Down),
    ("server check port 80 agent-check agent-port PORT2", acts![Send(b"99%\n")], Drained),
    ("server check agent-check agent-port 9", LISTENS, Up),
];

/// The lines are in a `real_server`, or they are a `vrrp_script`. `; ` separates lines, too.
#[rustfmt::skip]
pub(super) const KEEPALIVED: &[Row] = &[
    ("TCP_CHECK { }", LISTENS, Up),
    ("TCP_CHECK { }", None, Down),
    ("TCP_CHECK { connect_port 9 }", LISTENS, Down),
    ("HTTP_GET { url { path /a?b } }", WEB, Up),
    ("HTTP_GET { url { path / } | connect_ip ADDRESS2 | http_protocol 1.1 }", WEB, Up),
    ("virtualhost a | HTTP_GET { url { path / } | connect_port PORT2 | http_protocol 1.0C }", WEB, Up),
    ("HTTP_GET { url { path / } }", answers![Send(b"HTTP/1.1 302 Moved\r\n\r\n"), Close], Down),
    ("HTTP_GET { url { path / | status_code 200-204 503 } }", Some(&[BAD]), Up),
    ("HTTP_GET { url { path / } }", acts![OK, Close], Up),
    ("HTTP_GET { url { path / } }", answers![Close], Down),
    ("HTTP_GET { url { path / } | connect_timeout 1.5 }", acts![Read], Down),
    ("HTTP_GET { url { path / | regex re.dy } }", answers![Pause, UNTIL_END, Close], Up),
    ("HTTP_GET { url { path / | regex ready } }", answers![STATUS, Send(b"\r\n"), Repeat(200_000, b"a"), Repeat(3, b"ready"), Close], Up),
    ("HTTP_GET { url { path / } }", answers![Send(b"HTTP/2 200 OK\r\ntext\r\nA b: c\r\n\r\n"), Close], Up),
    ("HTTP_GET { url { path / | regex X-Role } }", WEB, Up),
    ("HTTP_GET { url { path / | regex done } }", WEB, Down),
    ("HTTP_GET { url { path / | regex ready | regex_no_match } }", WEB, Down),
    ("HTTP_GET { url { path / | regex broken | regex_no_match } }", WEB, Up),
    ("HTTP_GET { virtualhost a | url { path /a } | url { path /b | virtualhost b } | delay_loop 0.1 }", Some(&[GOOD, BAD]), Down),
    ("HTTP_GET { url { path / } | delay_loop 0.1 | retry 2 | delay_before_retry 0.1 }", FAILS_TWICE_LATER, Up),
    ("HTTP_GET { url { path / } | delay_loop 0.1 | nb_get_retry 1 | delay_before_retry 0.1 }", FAILS_TWICE_LATER, Down),
    ("HTTP_GET { url { path / } | delay_loop 0.1 | delay_before_retry 0.1 }", Some(&[BAD, GOOD]), Down),
    ("HTTP_GET { url { path / } | delay_loop 0.1 | delay_before_retry 0.1 }", Some(&[BAD, GOOD, GOOD]), Up),
    ("SSL_GET { url { path / } | virtualhost a.example }", SECURE_WEB, Up),
    ("SSL_GET { url { path / } | virtualhost a.example | enable_sni }", SECURE_WEB, Up),
    ("SMTP_CHECK { }", MAIL, Up),
    ("SMTP_CHECK { helo_name a.example | host { connect_ip ADDRESS2 | connect_timeout 60 } }", MAIL, Up),
    ("SMTP_CHECK { }", acts![Send(b"220 a\r\n"), Read, Send(b"252 a\r\n"), Close], Down),
    ("SMTP_CHECK { }", acts![Send(b"220 a\r\n"), Read, Send(b"250 a\r\n"), Read, Send(b"500 a\r\n")], Up),
    ("UDP_CHECK { payload 01 02 | require_reply }", acts![Send(b"a")], Up),
    ("UDP_CHECK { payload 01 | require_reply | connect_timeout 1.5 }", acts![], Down),
    ("UDP_CHECK { payload 01 }", None, Down),
    ("MISC_CHECK { misc_path \"COMMAND 'a b' c\" }", Some(&[SUCCEEDS]), Up),
    ("MISC_CHECK { misc_path COMMAND }", Some(&[FAILS]), Down),
    ("MISC_CHECK { misc_path COMMAND | misc_timeout 3 }", acts![Read], Down),
    ("vrrp_script { script \"COMMAND 'a b' c\"; weight 7 }", Some(&[SUCCEEDS]), Up),
    ("vrrp_script { script COMMAND; weight -7 }", Some(&[FAILS]), Down),
    ("vrrp_script { script COMMAND; timeout 3 }", acts![Read], Down),
    ("vrrp_script { script COMMAND; interval 1; timeout 60; fall 3 }", Some(&[SUCCEEDS, FAILS, FAILS]), Up),
    ("vrrp_script { script COMMAND; interval 1; timeout 60; rise 2 }", Some(&[FAILS, SUCCEEDS, SUCCEEDS]), Up),
];
