//! Each option has a keyword, and no input makes the import fail in an unexpected way.

use super::*;

#[test]
fn every_line_that_is_not_carried_over_is_reported() {
    let keepalived = format!(
        "{INSTANCE}  frobnicate 1\n  notify_deleted /bin/x\n  use_vmac\n}}\nvirtual_server_group g {{\n}}\nblah\n"
    );
    let haproxy = "orphan\nglobal\n  magic 1\nfrontend f\n  bind *:80\n  acl a path /\n  default_backend b\nbackend b\n  balance hdr(x)\n  timeout server-fin 5s\n  server s1 10.0.0.3:80 check slowstart 5s fastinter 1s\n  server s2 10.0.0.4:80 check inter 5s\npeers p\n";
    let imported = import_texts(&keepalived, haproxy).expect("the files have a VIP and a service");
    let expected = [
        "left out: keepalived-n1.conf:9: `frobnicate 1`: unknown keyword",
        "left out: keepalived-n1.conf:10: `notify_deleted /bin/x`: not supported; `chinthe events` reports when a VIP moves",
        "left out: keepalived-n1.conf:11: `use_vmac`: not supported",
        "left out: keepalived-n1.conf:13: `virtual_server_group g`: not supported; `listen` of a `[[service]]` can have several addresses",
        "left out: keepalived-n1.conf:15: `blah`: unknown keyword",
        "left out: haproxy.cfg:1: `orphan`: it is before the first section",
        "left out: haproxy.cfg:3: `magic 1`: unknown keyword",
        "left out: haproxy.cfg:9: `balance hdr(x)`: not supported; the default applies",
        "left out: haproxy.cfg:10: `timeout server-fin 5s`: not supported; `timeout server` ends these connections",
        "left out: haproxy.cfg:13: `peers p`: not supported",
    ];
    assert_eq!(remarks(&imported, Severity::LeftOut), expected);
    assert_eq!(config(&imported).services.len(), 1);
}

/// Options without a counterpart in the files of keepalived and haproxy.
const ONLY_IN_CHINTHE: &[&str] = &[
    "admin",
    "cluster.expected_nodes",
    "cluster.quorum",
    "cluster.witness",
    "cluster.hang_timeout",
    "metrics",
    "service.backend.addresses",
    "service.backend.register",
    "service.check.body",
    "service.check.database",
    "service.check.host",
    "service.check.method",
    "service.check.passes_on",
    "service.check.path",
    "service.check.tests_role",
    "service.drain_timeout",
    "service.forward",
    "service.min_backends",
    "service.path_check",
    "service.replies",
    "service.send_proxy",
    "service.max_rate_per_source",
    "service.timeout.check",
    "user",
    "vip.drain_timeout",
    "vip.local_ports",
    "vip.notify_timeout",
    "vip.active",
    "vip.spread_by",
    "vip.path_check",
    "vip.announce",
    "vip.placement",
    "vip.preempt_damping",
    "vip.probe",
];

/// Adds the paths of all keys in a table, as in the table of options.
fn add_paths(table: &DeTable<'_>, parent: &str, found: &mut Vec<String>) {
    for (key, value) in table {
        let path = format!("{parent}{}", key.get_ref());
        let values = match value.get_ref() {
            DeValue::Array(items) => items.iter().collect(),
            _ => vec![value],
        };
        for value in values {
            if let DeValue::Table(inner) = value.get_ref() {
                add_paths(inner, &format!("{path}."), found);
            }
        }
        found.push(path);
    }
}

#[test]
fn every_option_has_its_keyword_in_one_of_the_files() {
    let keepalived = "vrrp_script disk {\n script x\n interval 3\n timeout 2\n fall 4\n rise 5\n weight 2 reverse\n}\nvrrp_instance v {\n interface eth0\n priority 120\n preempt_delay 30\n unicast_src_ip 10.0.0.1\n unicast_peer { 10.0.0.2 }\n virtual_router_id 1\n authentication { auth_pass x }\n virtual_ipaddress { 10.0.0.9 dev eth1 }\n virtual_ipaddress_excluded { 10.0.0.6 dev eth1 }\n virtual_routes {\n default via 10.0.0.254 metric 5\n }\n track_script { disk }\n notify a\n notify_master b\n notify_backup c\n notify_fault d\n notify_stop e\n}\nvrrp_script proxy {\n script \"pidof haproxy\"\n}\nvrrp_instance x {\n nopreempt\n virtual_ipaddress { 10.0.0.7 }\n}\nvrrp_instance w {\n interface eth0\n virtual_ipaddress { 10.0.0.8 }\n track_script { proxy }\n track_interface { eth2 }\n track_file { f }\n track_process { p }\n}\ntrack_process p { process p }\ntrack_file f { file /f }\nvrrp_sync_group g { group { v w } }\n";
    let haproxy = r"
global
 maxconn 9000
 nbthread 2
 tune.bufsize 32768
 log 10.0.0.9:1514 local0
frontend tls
 bind *:8443
 use_backend site if { req.ssl_sni site.example.org }
backend site
 server site 10.0.0.4:443
listen web
 log global
 option tcplog
 clitcpka-idle 30s
 bind *:80 backlog 99 cc cubic
 maxconn 500
 tcp-request connection reject if { src_conn_cur ge 50 }
 tcp-request connection reject unless { src 10.0.0.0/8 }
 tcp-request connection reject if { src 10.9.0.0/16 }
 balance roundrobin
 timeout connect 1s
 timeout check 1s
 timeout queue 1s
 option httpchk HEAD /ready HTTP/1.1\r\nHost:\ a
 http-check connect default
 http-check send
 http-check expect status 200
 http-check expect min-recv 9 ! string broken
 http-check expect hdr name a value b
 http-check connect default port 82
 http-check send
 http-check disable-on-404
 default-server check-sni a check-alpn http/1.1 crt /client.pem ca-file /ca.pem addr 10.0.0.5 check-send-proxy
 default-server agent-check agent-port 84 agent-send a
 default-server check port 81 check-ssl inter 3s downinter 4s fastinter 1s rise 5 slowstart 5s on-marked-down shutdown-sessions on-marked-up shutdown-backup-sessions
 server s 10.0.0.3:80 weight 6 backup maxconn 20 send-proxy
 server t 10.0.0.4:80 fall 4
listen redis
 bind *:6379
 option tcp-check
 tcp-check send PING\r\n
 tcp-check expect string PONG
 tcp-check send-binary 00
 tcp-check expect binary 00
 server s ipv4@redis:6379 check
listen pool
 bind *:84
 server-template s 3 pool.example.org:80 check
listen mysql
 bind *:3306
 option mysql-check user haproxy
 server s 10.0.0.3:3306 check
listen writer
 bind *:5432
 stick-table type ip size 1
 stick on dst
 server s 10.0.0.3:5432 check
listen script
 bind *:82
 option external-check
 external-check command /bin/true
 server s 10.0.0.3:82 check port 83
listen ftp
 bind *:2000-2099 accept-proxy
 server s 10.0.0.3
listen old
 disabled
 bind *:81
 server s 10.0.0.3:81
";
    let keepalived = files(&[("keepalived-n1.conf", &format!("{keepalived}{UDP_SERVER}"))]);
    let host = Host {
        file: |_| Some(HostFile::default()),
        .."this-host".into()
    };
    let imported = chinthe_import::import(&keepalived, &files(&[("haproxy.cfg", haproxy)]), host)
        .expect("the files make a configuration");
    let mut found = Vec::new();
    let text = imported.toml.replace("# vrrp", "vrrp");
    config::parse(&text, "with vrrp").expect("the comment is a valid option");
    let toml = DeTable::parse(&text).expect("it is TOML");
    add_paths(toml.get_ref(), "", &mut found);
    for setting in SETTINGS {
        let is_excepted = ONLY_IN_CHINTHE.iter().any(|path| {
            setting
                .path
                .strip_prefix(path)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        });
        let is_found = found.iter().any(|path| path == setting.path);
        assert!(
            is_found != is_excepted,
            "`{}` has no keyword: add it to src/tools/import, and to this test's files or its exceptions\n{}",
            setting.path,
            imported.toml
        );
    }
}

#[test]
fn a_template_is_recognized_in_one_sentence() {
    let text = "vrrp_instance x {\n  # {{ a comment }}\n  priority {{ priority }}\n}\n";
    let error = import_texts(text, "").expect_err("it is a template");
    assert_eq!(
        error.to_string(),
        "keepalived-n1.conf:3 has a placeholder, `{{ priority }}`: this is a template, not a configuration"
    );
}

#[test]
fn files_without_vip_and_service_are_an_error_with_a_report() {
    let error = import_texts("vrrp_instance x {\n}\n", "global\n daemon\n")
        .expect_err("there is nothing to import");
    assert!(error.to_string().starts_with("nothing to import"));
    assert_eq!(error.report.len(), 2);
    assert!(import(&[], &[]).is_err_and(|error| error.to_string() == "no file to import"));
    let large = "#".repeat(config::LARGEST_FILE + 1);
    assert!(
        import_texts(&large, "").is_err_and(|error| error.to_string().contains("is too large"))
    );
}

#[test]
fn a_line_that_behaves_differently_is_named_and_makes_the_import_incomplete() {
    let server = "server s 10.0.0.3:80 check";
    for (lines, named) in [
        ("option abortonclose", "abortonclose"),
        ("balance random(3)", "random(3)"),
        ("balance first\n server t 10.0.0.4:80 id 9", "`id`"),
        ("balance roundrobin extra", "extra"),
        ("maxconn 5 6", "maxconn 5 6"),
        ("timeout check 1s 2s", "1s 2s"),
        ("mode health", "mode health"),
        (
            "use_backend other unless TRUE\n SERVER\nbackend other",
            "unless TRUE",
        ),
        ("bind *:81 maxconn 5", "`maxconn` of `bind *:81`"),
        ("maxconn 5\n bind *:81\n server t 10.0.0.4", "`maxconn`"),
        (
            "default-server maxconn 5\n SERVER\nfrontend second\n bind *:81\n default_backend web\nbackend unused",
            "`maxconn`",
        ),
        ("default-server maxconn 5 minconn 1", "minconn"),
        ("default-server no-such-thing", "no-such-thing"),
        ("default-server check-ssl", "`verify`"),
        (
            "default-server check-ssl verify none ssl-max-ver TLSv1.1",
            "ssl-max-ver",
        ),
        (
            "default-server check-ssl verify none crt client.pem",
            "`crt`",
        ),
        (
            "balance source\n default-server weight 10 agent-check agent-port 81",
            "`75%`",
        ),
        ("default-server observe layer4", "observe"),
        ("option httpchk\n http-check send hdr TE gzip", "hdr TE"),
        (
            "option httpchk\n http-check send hdr Connection close,x",
            "hdr Connection",
        ),
        (
            "option httpchk\n http-check expect hdr name Connection",
            "expect hdr",
        ),
        (
            "option httpchk\n http-send-name-header a",
            "http-send-name-header",
        ),
        (
            "option httpchk\n option h1-case-adjust-bogus-server",
            "h1-case-adjust",
        ),
        (
            "SERVER check-ssl verify none\nglobal\n ssl-default-server-ciphers a\nbackend unused",
            "ssl-default-server",
        ),
        (
            "option tcp-check\n tcp-check expect rstring a\\vb",
            "rstring",
        ),
        (
            "SERVER\nbackend unused\n.if 0\nlisten second\n bind *:81\n SERVER\nbackend last\n.endif",
            "`.if 0`",
        ),
        ("default-server healthcheck h", "`healthcheck h`"),
        (
            "SERVER healthcheck h\nhealthcheck h\n type httpchk\n http-check send-state\nbackend unused",
            "send-state",
        ),
        (
            "option tcp-check\n tcp-check send-lf %[srv_name,upper]",
            "send-lf",
        ),
        (
            "option tcp-check\n tcp-check send-lf %[var(proc.a)]",
            "send-lf",
        ),
        (
            "option tcp-check\n tcp-check set-var(check.a,ifnotset) str(a)",
            "set-var",
        ),
        (
            "option tcp-check\n tcp-check send-lf %[srv_name]\n server-template t 2 a.example:80 check",
            "send-lf",
        ),
        ("default-server init-addr libc,10.0.0.9", "init-addr"),
        ("default-server interface eth1", "interface"),
        ("server t 0.0.0.0:80", "0.0.0.0:80"),
        (
            "server t 10.0.0.4:80 check on-marked-down shutdown-sessions",
            "on-marked-down",
        ),
        (
            "server t db.example:80 resolvers r\nresolvers r\n nameserver a 10.0.0.2:8600\nbackend unused",
            "resolvers r",
        ),
        (
            "tcp-request connection reject if { src_conn_cur ge 10 }",
            "track-sc",
        ),
        (
            "stick-table type ip size 1k store conn_cur\n tcp-request connection reject if { sc0_conn_cur ge 3 }\n tcp-request connection track-sc0 src",
            "fills this counter",
        ),
        (
            "stick-table type ip size 1k store conn_cur\n tcp-request connection track-sc1 src\n tcp-request connection reject if { sc0_conn_cur ge 3 }",
            "fills this counter",
        ),
        (
            "stick-table type ip size 1k store conn_rate(3s)\n tcp-request connection reject if { src_conn_cur ge 2 }\n tcp-request connection track-sc0 src",
            "store conn_cur",
        ),
        (
            "log 10.0.0.8 local0\n log 10.0.0.9 local0",
            "one log server",
        ),
        (
            "SERVER\nlog-forward relay\n dgram-bind *:514\n log 10.0.0.8 local0\nbackend unused",
            "log-forward",
        ),
        ("log 10.0.0.8 sample 1:10 local0", "sample"),
        ("log tcp@10.0.0.8:514 local0", "UDP"),
        ("log 10.0.0.8 local0\n log-format %ci", "log-format"),
        (
            "option tcp-check\n tcp-check connect via-socks4",
            "via-socks4",
        ),
        ("option tcp-check\n tcp-check send a b", "send a b"),
        ("option tcp-check\n tcp-check send-lf %ci", "send-lf"),
        (
            "option tcp-check\n tcp-check expect string a b",
            "string a b",
        ),
        (
            "option tcp-check\n tcp-check expect ok-status L7OKC string a",
            "L7OKC",
        ),
        (
            "option httpchk\n default-server check-proto h2",
            "check-proto",
        ),
        (
            "option httpchk\n SERVER\nglobal\n tune.http.maxhdr 200\nbackend unused",
            "maxhdr",
        ),
        (
            "option httpchk\n http-check connect ssl alpn h2\n default-server verify none",
            "HTTP/1",
        ),
        (
            "SERVER\ndefaults\n option httpchk\nlisten second\n bind *:81\n http-check expect status 200",
            "sends no request",
        ),
    ] {
        let imported = listen(&format!(" {}\n {server}", lines.replace("SERVER", server)));
        let reported = [Severity::LeftOut, Severity::Decide]
            .map(|severity| remarks(&imported, severity))
            .concat();
        assert!(
            reported.iter().any(|line| line.contains(named)),
            "{lines}: {reported:#?}"
        );
    }
}

/// Whether the importer has written an invalid configuration. Lists the other errors, so that a new
/// text can't hide this one.
fn is_refused(error: &ImportError) -> bool {
    let message = error.to_string();
    !message.starts_with("nothing to import")
        && message != "no file to import"
        && !message.ends_with("a template, not a configuration")
}

/// Any input gives a valid configuration, or an error because there is nothing to convert.
fn assert_never_refused(keepalived: &str, haproxy: &str) -> Result<(), TestCaseError> {
    match import_texts(keepalived, haproxy) {
        Err(error) if is_refused(&error) => Err(TestCaseError::fail(error.to_string())),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Replaces about `length` bytes at `position` by `insert`.
fn mutate(text: &str, position: usize, length: usize, insert: &str) -> String {
    let boundary = |position: usize| {
        (0..=position)
            .rev()
            .find(|at| text.is_char_boundary(*at))
            .unwrap_or(0)
    };
    let start = boundary(position % text.len());
    let end = boundary((start + length).min(text.len())).max(start);
    format!("{}{insert}{}", &text[..start], &text[end..])
}

proptest! {
    #[test]
    fn no_text_causes_a_panic(keepalived in ".{0,200}", haproxy in ".{0,200}") {
        let _ = import_texts(&keepalived, &haproxy);
    }

    #[test]
    fn a_changed_file_never_gives_an_invalid_configuration(
        position in any::<usize>(), length in 0_usize..60, insert in "[a-z0-9{}#!\"'“ \n./:-]{0,16}"
    ) {
        assert_never_refused(&mutate(HA1, position, length, &insert), HAPROXY)?;
        assert_never_refused(HA1, &mutate(HAPROXY, position, length, &insert))?;
    }

    #[test]
    fn any_instances_on_two_nodes_give_a_valid_configuration(
        instances in proptest::collection::vec((0_usize..2, 0..3_u8, 1..4_u8, 1..4_u8, 0..3_i16, any::<bool>()), 1..6)
    ) {
        let scripts = "vrrp_script s0 {\n script x\n}\nvrrp_script s1 {\n script \"pidof haproxy\"\n}\n";
        let mut texts = [scripts.to_owned(), scripts.to_owned()];
        for (node, name, address, source, weight, nopreempt) in instances {
            let preempt = if nopreempt { "nopreempt" } else { "preempt" };
            let _ = write!(
                texts[node],
                "vrrp_instance v{name} {{\n interface e{source}\n priority 25{name}\n {preempt}\n unicast_src_ip 10.0.1.{source}\n virtual_ipaddress {{\n 10.0.0.{address}\n 10.0.0.{}/8\n}}\n track_script {{\n s{} weight {weight}\n}}\n}}\n",
                address + 1,
                name % 2
            );
        }
        let nodes = files(&[("n1.conf", &texts[0]), ("n2.conf", &texts[1])]);
        let imported = import(&nodes, &files(&[("haproxy.cfg", HAPROXY)])).expect("haproxy.cfg has a service");
        prop_assert!(config(&imported).vips.len() <= 6);
    }

    #[test]
    fn keywords_in_any_order_never_give_an_invalid_configuration(
        keepalived in proptest::collection::vec(proptest::sample::select(vec![
            "vrrp_instance", "a", "b.c", "é é", "{", "}", "\n", "\n", "virtual_ipaddress", "10.0.0.1/24", "127.0.0.1", "fe80::1",
            "priority", "255", "interface", "eth0", "track_script", "weight", "-3", "vrrp_script", "script", "\"x y\"", "unicast_peer",
            "unicast_src_ip", "router_id", "global_defs", "advert_int", "0.01", "virtual_router_id", "7", "nopreempt",
        ]), 0..80),
        haproxy in proptest::collection::vec(proptest::sample::select(vec![
            "listen", "frontend", "backend", "defaults", "x", "y.z", "\n", "\n", "\n", "bind", "*:80", ":::80", "10.0.0.1:7781", "*:1-9",
            "server", "use_backend", "if", "option", "httpchk", "dispatch", "server-template", "10.0.0.2:80", "host", "[::1]:9", "check", "inter", "1", "5s", "999h", "fall", "0", "rise", "weight", "300",
            "default_backend", "timeout", "client", "connect", "tunnel", "mode", "http", "tcp", "balance", "from", "ssl", "backup",
        ]), 0..80),
    ) {
        assert_never_refused(&keepalived.join(" "), &haproxy.join(" "))?;
        // Three nodes whose files have parts in common.
        let (first, second) = keepalived.split_at(keepalived.len() / 2);
        let nodes = files(&[("a.conf", &second.join(" ")), ("b.conf", &keepalived.join(" ")), ("c.conf", &first.join(" "))]);
        if let Some(error) = import(&nodes, &[]).err().filter(is_refused) {
            return Err(TestCaseError::fail(error.to_string()));
        }
    }
}
