//! Health checks of HAProxy and of virtual servers.

use super::*;

/// The health check that a service with `check = { … }` has.
fn check_of(check: &str) -> HealthCheck {
    let text = format!(
        "[cluster]\nname = 'c'\nseeds = []\n[[service]]\nname = 's'\nlisten = ['*:80']\ncheck = {{ {check} }}\n[[service.backend]]\nname = 'b'\naddress = '10.0.0.3:80'\n"
    );
    let (config, _) = config::parse(&text, "check").unwrap_or_else(|problems| panic!("{problems}"));
    (*config.services[0].backends[0].check).clone()
}

#[test]
fn health_checks_of_haproxy_ask_the_same_questions() {
    for (lines, expected) in [
        (
            "option httpchk",
            r#"type = 'http', request = "OPTIONS / HTTP/1.0\r\n\r\n", strict = true"#,
        ),
        (
            r"option httpchk HEAD /x?y=1 HTTP/1.1\r\nHost:\ db.example\r\nUser-Agent:\ haproxy",
            r#"type = 'http', request = "HEAD /x?y=1 HTTP/1.1\r\nhost: db.example\r\nuser-agent: haproxy\r\nconnection: close\r\n\r\n", strict = true"#,
        ),
        // Since haproxy 3.1.
        (
            "option httpchk GET / HTTP/1.0 a\n http-check connect ssl port 8443\n http-check expect ! rstatus ^5\n default-server verify none",
            r#"type = 'http', port = 8443, tls = true, request = "GET / HTTP/1.0\r\nhost: a\r\n\r\n", status = '100-499,600-999', strict = true"#,
        ),
        (
            r#"option tcp-check
 tcp-check connect
 tcp-check send PING\r\n
 tcp-check expect string +PONG
 tcp-check send "info replication\r\n"
 tcp-check expect rstring ^role:\ ?master$
 tcp-check send-binary 00ff
 tcp-check expect binary 0a"#,
            r#"steps = [{ send = "PING\r\n" }, { expect = '\+PONG' }, { send = "info replication\r\n" }, { expect = '^role: ?master\n?$' }, { send_hex = '00ff' }, { expect_hex = '0a' }]"#,
        ),
        (
            "option tcp-check\n tcp-check connect port 8008",
            "port = 8008",
        ),
        ("option mysql-check", "type = 'mysql', login = 'none'"),
        (
            "option mysql-check user u",
            "type = 'mysql', user = 'u', login = 'post-41'",
        ),
        ("option pgsql-check user u", "type = 'postgres', user = 'u'"),
        ("option redis-check", "type = 'redis'"),
        // The last option counts.
        (
            "option httpchk GET /healthz\n option ssl-hello-chk",
            "type = 'tls-hello'",
        ),
        ("option tcp-check\n no option tcp-check", ""),
    ] {
        assert_eq!(
            checks(&format!(" {lines}\n server s 10.0.0.3:80 check")),
            [check_of(expected)],
            "{lines}"
        );
    }
}

#[test]
fn a_health_check_compares_as_many_bytes_as_fit_into_the_buffer_of_haproxy() {
    for (option, size, expected) in [
        ("option httpchk", "32768", Some(32_768)),
        (
            "option tcp-check\n tcp-check expect string a",
            "8k",
            Some(8192),
        ),
        ("option redis-check", "32768", None),
        ("", "32768", None),
    ] {
        let checks = checks(&format!(
            " {option}\n server s 10.0.0.3:80 check\nglobal\n tune.bufsize {size}"
        ));
        assert_eq!(checks[0].max_bytes, expected, "{option}");
    }
}

#[test]
fn each_server_has_its_own_port_and_intervals() {
    let lines = " option httpchk GET /\n timeout check 4s\n default-server inter 1s downinter 3s fall 2\n server a 10.0.0.3:80 check port 81 check-ssl verify none\n server b 10.0.0.4:80 check port 80 rise 1\n server c 10.0.0.5:80";
    let common = r#"type = 'http', request = "GET / HTTP/1.0\r\n\r\n", strict = true, interval = '1s', interval_down = '3s', connect_timeout = '1s', timeout = '4s', fall = 2"#;
    let expected = [
        format!("{common}, port = 81, tls = true"),
        format!("{common}, rise = 1"),
    ];
    let all = checks(lines);
    assert_eq!(all[..2], expected.map(|check| check_of(&check)));
    // The request is meant for the servers with `check` only.
    assert_eq!(all[2].kind, HealthCheckKind::None);
    let plain = checks(
        " server a 10.0.0.3:80 check\n server b 10.0.0.4:80\n server c 10.0.0.5:80 check check-ssl verify none",
    );
    assert_eq!(plain, ["", "type = 'none'", "type = 'tls'"].map(check_of));
}

#[test]
fn a_check_that_asks_for_a_role_gets_tests_role() {
    for (lines, port, expected) in [
        ("option httpchk GET /primary", 8008, true),
        (
            "option httpchk OPTIONS /replica?lag=1MB\n http-check expect status 200",
            8009,
            true,
        ),
        ("option httpchk\n http-check expect status 200", 8008, true),
        (
            "option httpchk\n http-check send meth GET uri /master",
            8008,
            true,
        ),
        (
            "option tcp-check\n tcp-check send info\\r\\n\n tcp-check expect string role:master",
            6379,
            true,
        ),
        ("option httpchk GET /health", 8008, false),
        ("option httpchk", 80, false),
    ] {
        let text = format!(
            "listen db\n bind *:5000\n {lines}\n server s 10.0.0.3:5432 check port {port}\n"
        );
        let config = config(&import_texts("", &text).expect("the file has a service"));
        assert_eq!(
            config.services[0].backends[0].check.tests_role, expected,
            "{lines}"
        );
    }
}

#[test]
fn health_checks_of_virtual_servers_ask_the_same_questions() {
    let import = |check: &str| {
        let text = format!(
            "virtual_server 10.0.0.9 80 {{\n delay_loop 6\n virtualhost v\n real_server 10.0.0.3 80 {{\n{check}\n}}\n}}\n"
        );
        import_texts(&text, "").expect("the file has a service")
    };
    for (check, expected) in [
        (
            "TCP_CHECK {\n retry 3\n connect_port 81\n}",
            "port = 81, rise = 1, fall = 4, timeout = '5s', interval_fast = '1s'",
        ),
        (
            "connect_timeout 9\n HTTP_GET {\n url {\n path /a\n status_code 200 301-302\n regex ^ok\n}\n connect_timeout 3\n nb_get_retry 2\n}",
            r#"type = 'http', request = "GET /a HTTP/1.0\r\nUser-Agent: KeepAliveClient\r\nHost: v\r\n\r\n", status = '200,301-302', body = '^ok', max_bytes = 1048576, timeout = '3s', fall = 3, interval_fast = '3s'"#,
        ),
        (
            "MISC_CHECK {\n misc_path \"/bin/check 'a b' c\"\n misc_timeout 5\n}",
            "type = 'exec', command = ['/bin/check', 'a b', 'c'], timeout = '5s', rise = 1, fall = 1",
        ),
        (
            "MISC_CHECK {\n misc_path /bin/check\n}\n retry 2",
            "type = 'exec', command = ['/bin/check'], rise = 1, fall = 3, interval_fast = '1s'",
        ),
    ] {
        let service = only_service(&import(check));
        assert_eq!(
            *service.backends[0].check,
            check_of(&format!("interval = '6s', {expected}")),
            "{check}"
        );
    }
    for check in [
        "HTTP_GET {\n url {\n path /\n digest 9b3a\n}\n}",
        "HTTP_GET {\n}",
        "MISC_CHECK {\n misc_path /bin/check\n misc_dynamic\n}",
        "MISC_CHECK {\n}",
        "DNS_CHECK {\n}",
    ] {
        assert_eq!(config(&import(check)).disabled_services.len(), 1, "{check}");
    }
}

#[test]
fn a_format_in_a_health_check_has_the_names_of_its_server() {
    let servers = "server a 10.0.0.3:80 check\n server b 10.0.0.4:80 check";
    let with = |rules: &str| checks(&format!(" option tcp-check\n {rules}\n {servers}"));
    let [a, b] = ["a", "b"].map(|name| with(&format!("tcp-check send web/{name}/x%")).remove(0));
    let rules = "tcp-check set-var(check.v) str(x)\n tcp-check send-lf %[be_name]/%[srv_name]/%[var(check.v)]%%";
    assert_eq!(with(rules), [a, b]);
}

#[test]
fn a_healthcheck_section_replaces_the_check_of_a_backend_for_its_servers() {
    let rules = "httpchk GET /a HTTP/1.1 %[srv_name]\n http-check expect status 204";
    let text = format!(
        "healthcheck h\n type {rules}\nlisten web\n bind *:80\n option tcp-check\n tcp-check send b\n http-check expect string c\n \
         server a 10.0.0.3:80 check healthcheck h\n server b 10.0.0.4:80 check"
    );
    let imported = import_texts("", &text).expect("the file has a service");
    assert!(imported.is_complete(), "{:?}", imported.report);
    let found: Vec<_> = only_service(&imported)
        .backends
        .into_iter()
        .map(|backend| (*backend.check).clone())
        .collect();
    let expected = [rules, "tcp-check\n tcp-check send b"]
        .map(|lines| checks(&format!(" option {lines}\n server a 10.0.0.3:80 check")).remove(0));
    assert_eq!(found, expected);
}

#[test]
fn rules_that_haproxy_never_reaches_have_no_effect() {
    let imported = listen(
        " tcp-request session set-var(sess.a) src\n tcp-request session accept\n tcp-request session reject\n server s 10.0.0.3:80",
    );
    assert!(
        imported.is_complete() && only_service(&imported).allow.is_empty(),
        "{:?}",
        imported.report
    );
    // Only rules about the content apply to the clients of another frontend.
    let imported = listen(
        " tcp-request connection expect-proxy layer4\n tcp-request session reject if { src 10.0.0.1 }\n server s 10.0.0.3:80\n\
         frontend other\n bind *:81\n default_backend web",
    );
    let has_rules =
        |service: &Service| (!service.accept_proxy.is_empty(), !service.deny.is_empty());
    let found: Vec<_> = config(&imported).services.iter().map(has_rules).collect();
    assert_eq!(found, [(true, true), (false, false)]);
}

#[test]
fn an_http_check_has_the_request_line_of_haproxy() {
    for (arguments, expected) in [
        ("/ http/1.0", r"GET / http/1.0\r\n\r\n"),
        (r"/ HTTP/1.1\nHost:\ a", r"GET / HTTP/1.1\nHost: a\r\n\r\n"),
        (
            r"http://a/b HTTP/1.0\r\nHost:\ c",
            r"GET http://c/b HTTP/1.0\r\nhost: c\r\n\r\n",
        ),
    ] {
        let found = checks(&format!(
            " option httpchk GET {arguments}\n server s 10.0.0.3:80 check"
        ));
        let expected = check_of(&format!(
            "type = 'http', request = \"{expected}\", strict = true"
        ));
        assert_eq!(found[0].kind, expected.kind, "{arguments}");
    }
}

#[test]
fn a_long_check_is_a_table_and_a_missing_one_has_no_intervals() {
    let rules = " option tcp-check\n tcp-check send PING\n tcp-check expect string PONG";
    let toml = listen(&format!("{rules}\n server a 10.0.0.3:80 check")).toml;
    let steps = "steps = [\n    { send = \"PING\" },\n    { expect = \"PONG\" },\n]\n";
    assert!(
        toml.contains("\n[service.check]\ntype = \"tcp\"\n") && toml.contains(steps),
        "{toml}"
    );
    let toml = listen(" server a 10.0.0.3:80").toml;
    assert!(toml.contains("\ncheck = { type = \"none\" }\n"), "{toml}");
}
