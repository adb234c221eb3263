//! Frontends, backends and servers of HAProxy.

use super::*;

#[test]
fn bind_takes_all_notations_of_addresses() {
    for (bind, listens) in [
        (":80", "0.0.0.0:80"),
        ("ipv4@*:80", "0.0.0.0:80"),
        (":::80", "[::]:80 0.0.0.0:80"),
        ("[::]:80 v4v6", "[::]:80 0.0.0.0:80"),
        (":::80 v6only", "[::]:80"),
        ("ipv6@:80", "[::]:80 0.0.0.0:80"),
        ("*:80,:::80", "0.0.0.0:80 [::]:80"),
        ("2001:db8::1:80", "[2001:db8::1]:80"),
        (
            "localhost:80,10.0.0.1:81-83",
            "127.0.0.1:80 10.0.0.1:81 10.0.0.1:82 10.0.0.1:83",
        ),
    ] {
        let imported = import_texts(
            "",
            &format!("listen web\n bind {bind}\n server s 10.0.0.3:80 check\n"),
        );
        let service = only_service(&imported.expect("the file has a service"));
        let all: Vec<String> = service.listen.iter().map(ToString::to_string).collect();
        assert_eq!(all.join(" "), listens, "{bind}");
    }
    // IPv4 of the first service belongs to the second one, which has it explicitly.
    let text = "listen a\n bind :::80\n server s 10.0.0.3:80 check\nlisten b\n bind *:80\n server s 10.0.0.3:81 check\n";
    let config = config(&import_texts("", text).expect("the file has services"));
    assert_eq!(
        config
            .services
            .iter()
            .map(|service| service.listen.len())
            .collect::<Vec<_>>(),
        [1, 1]
    );
}

#[test]
fn servers_without_a_port_make_a_service_for_each_port() {
    let text =
        "listen web\n bind *:80-81\n server a 10.0.0.3 check\n server b 10.0.0.3:+8000 check\n";
    let config = config(&import_texts("", text).expect("the file has a service"));
    let backends = |index: usize| {
        config.services[index]
            .backends
            .iter()
            .map(|backend| backend.address.clone())
    };
    let address = |text: &str| config::parse_endpoint(text, None).map(config::AddressSource::from);
    assert_eq!(
        backends(0).map(Some).collect::<Vec<_>>(),
        [address("10.0.0.3:80"), address("10.0.0.3:8080")]
    );
    assert_eq!(
        backends(1).map(Some).collect::<Vec<_>>(),
        [address("10.0.0.3:81"), address("10.0.0.3:8081")]
    );
    assert_eq!(
        (&*config.services[0].name, &*config.services[1].name),
        ("web-80", "web-81")
    );
}

#[test]
fn backup_servers_stay_backups() {
    let backups = |service: Service| {
        service
            .backends
            .iter()
            .map(|backend| backend.backup)
            .collect::<Vec<_>>()
    };
    let imported = listen(" server a 10.0.0.3:80 check\n server b 10.0.0.4:80 check backup");
    assert!(imported.is_complete());
    assert_eq!(backups(only_service(&imported)), [false, true]);
    let text = "virtual_server 10.0.0.9 80 {\n sorry_server 10.0.0.5 80\n real_server 10.0.0.3 80 {\n}\n}\n";
    assert_eq!(
        backups(only_service(
            &import_texts(text, "").expect("it has a service")
        )),
        [true, false]
    );
}

#[test]
fn a_stick_table_becomes_the_balance_by_source_and_is_reported() {
    let imported = listen(
        " stick-table type ip size 1m\n stick on src\n balance roundrobin\n server s 10.0.0.3:80 check",
    );
    assert_eq!(only_service(&imported).balance, Balance::Source);
    assert_eq!(remarks(&imported, Severity::LeftOut).len(), 1);
}

#[test]
fn servers_keep_their_limits_of_connections() {
    let servers = " default-server maxconn 7\n server a 10.0.0.3:80\n server b 10.0.0.4:80 maxconn 8\n server c 10.0.0.5:80 maxconn 0";
    let service = only_service(&listen(servers));
    let limits: Vec<_> = service
        .backends
        .iter()
        .map(|backend| backend.max_connections)
        .collect();
    assert_eq!(
        (limits, service.max_connections),
        (vec![Some(7), Some(8), None], None)
    );
}

#[test]
fn the_balance_of_haproxy_is_kept() {
    for balance in ["leastconn", "source", "first", "random"] {
        let imported = listen(&format!(" balance {balance}\n server a 10.0.0.3:80"));
        assert!(
            imported.toml.contains(&format!("balance = \"{balance}\"")),
            "{}",
            imported.toml
        );
    }
}

#[test]
fn on_marked_up_closes_the_backups_connections_and_a_wider_effect_is_reported() {
    let servers = " server a 10.0.0.3:80 check on-marked-up shutdown-backup-sessions\n server b 10.0.0.4:80 check backup";
    for (more, is_same) in [
        ("", true),
        ("\n server c 10.0.0.5:80 check", false),
        ("\n server c 10.0.0.5:80 check backup", false),
    ] {
        let imported = listen(&format!("{servers}{more}"));
        assert!(only_service(&imported).close_when_backend_returns);
        let is_reported = remarks(&imported, Severity::LeftOut)
            .iter()
            .any(|text| text.contains("on-marked-up"));
        assert_eq!(!is_reported, is_same, "{more}");
    }
}

#[test]
fn a_long_range_of_ports_stays_one_service() {
    let imported = listen(" bind *:2000-2999\n server a 10.0.0.3 check port 21");
    assert!(
        imported
            .toml
            .contains("\"0.0.0.0:2000-2999\"]\nkeep_port = true"),
        "{}",
        imported.toml
    );
    assert_eq!(only_service(&imported).listen.len(), 1001);
}

#[test]
fn default_server_applies_to_the_servers_below_it() {
    let service = only_service(&listen(
        " server a 10.0.0.3:80\n default-server backup\n server b 10.0.0.4:80",
    ));
    assert_eq!(
        [service.backends[0].backup, service.backends[1].backup],
        [false, true]
    );
}

#[test]
fn dispatch_and_server_template_are_backends() {
    assert_eq!(
        only_service(&listen(" dispatch 10.0.0.3:80"))
            .backends
            .len(),
        1
    );
    let service = only_service(&listen(
        " server-template web 1-3 web.example.net:80 check weight 7",
    ));
    assert_eq!(
        (&*service.backends[0].name, service.backends[0].weight),
        ("web", 7)
    );
    assert!(service.backends[0].weight_per_address);
    let service = only_service(&listen(
        " server-template db 3 _db._tcp.example.net resolvers dns check",
    ));
    assert_eq!(
        service.backends[0].address,
        Endpoint::Service("_db._tcp.example.net".into()).into()
    );
}

#[test]
fn a_pool_whose_addresses_get_other_clients_than_in_haproxy_makes_the_import_incomplete() {
    const POOL: &str = " server-template p 9 pool.test:80 check resolvers dns";
    const ONE: &str = "\n server s 10.0.0.3:80 check";
    const DNS: &str = "\nresolvers dns\n parse-resolv-conf\n hold";
    for (rest, reason) in [
        (String::new(), None),
        (format!("{ONE} backup"), None),
        (format!("{DNS} valid 10s"), None),
        (ONE.to_owned(), None),
        (format!(" backup{ONE}"), Some("haproxy uses one of them")),
        (format!("{DNS} nx 3s"), Some("keeps the last ones")),
        (format!("{DNS} obsolete 30s"), Some("drops an address")),
    ] {
        let left_out = remarks(&listen(&format!("{POOL}{rest}")), Severity::LeftOut);
        let is_expected = match reason {
            Some(reason) => matches!(&left_out[..], [line] if line.contains(reason)),
            None => left_out.is_empty(),
        };
        assert!(is_expected, "{rest}: {left_out:?}");
    }
}

#[test]
fn the_address_family_of_a_name_is_carried_over() {
    let prefer = "default-server resolve-prefer ipv6\n";
    for (defaults, line, expected) in [
        ("", "server a db:80", None),
        (
            "",
            "server a db:80 resolve-prefer ipv4",
            Some("prefer-ipv4"),
        ),
        ("", "server a db:80 maxconn 10", Some("prefer-ipv6")),
        ("balance source\n", "server a db:80", Some("prefer-ipv6")),
        ("", "server a ipv4@db:80", Some("ipv4")),
        ("", "server a tcp6@db", Some("ipv6")),
        ("", "server-template a 3 ipv6@db:80", Some("ipv6")),
        ("", "server-template a 3 ipv4@_db._tcp.test", Some("ipv4")),
        (prefer, "server a db:80", Some("prefer-ipv6")),
        (
            prefer,
            "server a db:80 resolve-prefer ipv4",
            Some("prefer-ipv4"),
        ),
        (prefer, "server a ipv4@db:80", Some("ipv4")),
        (
            prefer,
            "server-template a 3 _db._tcp.test",
            Some("prefer-ipv6"),
        ),
        (prefer, "server a ipv4@10.0.0.3:80", None),
    ] {
        let imported = listen(&format!("{defaults}{line} check resolvers dns"));
        assert_eq!(
            imported.is_complete(),
            !line.contains("maxconn"),
            "{line}: {:?}",
            imported.report
        );
        let written = imported.toml.split_once("family = \"");
        let family = written.and_then(|(_, rest)| rest.split('"').next());
        assert_eq!(family, expected, "{defaults}{line}");
    }
}

#[test]
fn a_slow_start_is_carried_over_only_if_haproxy_applies_it() {
    for (balance, expected) in [
        ("roundrobin", true),
        ("static-rr", false),
        ("source", false),
        ("source\n hash-type consistent", true),
    ] {
        let imported = listen(&format!(
            "balance {balance}\n server a 10.0.0.3:80 check slowstart 9s"
        ));
        assert_eq!(imported.toml.contains("slow_start"), expected, "{balance}");
    }
}

#[test]
fn a_slow_start_that_raises_only_a_limit_is_reported_as_left_out() {
    for (limit, expected) in [("", Severity::Note), ("maxconn 10", Severity::LeftOut)] {
        let imported = listen(&format!(
            "balance static-rr\n server a 10.0.0.3:80 check slowstart 9s {limit}"
        ));
        let about_slow_start = imported
            .report
            .iter()
            .filter(|line| line.text.contains("`slowstart`"));
        let severities: Vec<_> = about_slow_start.map(|line| line.severity).collect();
        assert_eq!(severities, [expected], "{limit}");
    }
}

#[test]
fn dispatch_replaces_the_servers_unless_there_is_a_balance() {
    for (balance, expected) in [
        ("", "10.0.0.3:80"),
        (" balance roundrobin\n", "10.0.0.4:80"),
    ] {
        let service = only_service(&listen(&format!(
            "{balance} dispatch 10.0.0.3:80\n server a 10.0.0.4:80"
        )));
        let addresses: Vec<_> = service
            .backends
            .iter()
            .map(|backend| backend.address.to_string())
            .collect();
        assert_eq!(addresses, [expected], "{balance}");
    }
}

#[test]
fn a_backend_that_is_chosen_by_a_condition_becomes_a_disabled_service() {
    let text = "frontend web\n bind *:80\n use_backend a if { req.ssl_ver 3 }\n use_backend b\n default_backend a\nbackend a\n server a 10.0.0.3:80 check\nbackend b\n server b 10.0.0.4:80 check\nbackend unused\n server c 10.0.0.5:80\n";
    let imported = import_texts("", text).expect("the file has services");
    assert_eq!(config(&imported).disabled_services, ["web", "web-a"]);
    assert_reported(
        &imported,
        "note: haproxy.cfg:10: backend unused: not needed, because no frontend uses it",
    );
    // Without a condition, `use_backend` has precedence over `default_backend`.
    let imported = import_texts(
        "",
        &text
            .replace(" if { req.ssl_ver 3 }", "")
            .replace("use_backend b", ""),
    );
    assert_eq!(
        only_service(&imported.expect("the file has a service")).backends[0].name,
        "a"
    );
}

#[test]
fn timeouts_have_the_meaning_that_they_have_in_haproxy() {
    let service = |timeouts: &str, server: &str| {
        let text =
            format!("listen web\n bind *:80\n{timeouts} server s 10.0.0.3:80 check {server}\n");
        only_service(&import_texts("", &text).expect("the file has a service"))
    };
    let seconds = |text: &str, server: &str| {
        let service = service(text, server);
        let timeout = service.timeout;
        [
            timeout.connect,
            timeout.client,
            timeout.server,
            service.backends[0].check.timeout,
        ]
        .map(|timeout| timeout.as_secs())
    };
    let never = chinthe_config::options::NEVER.as_secs();
    assert_eq!(seconds("", ""), [5, never, never, 2]);
    assert_eq!(
        seconds(
            " contimeout 4000\n clitimeout 60000\n srvtimeout 70000\n",
            ""
        ),
        [4, 60, 70, 2]
    );
    assert_eq!(
        seconds(" timeout client 1m\n timeout server 0\n", ""),
        [5, 60, never, 2]
    );
    // `timeout check` concerns the answer, not the connection.
    assert_eq!(
        seconds(" timeout connect 3s\n timeout check 10s\n", "inter 20s"),
        [3, never, never, 3]
    );
    assert_eq!(
        seconds(" timeout connect 3s\n timeout check 10s\n", ""),
        [3, never, never, 2]
    );
    assert_eq!(
        seconds(" timeout connect 3s\n", "inter 20s"),
        [3, never, never, 20]
    );
    for (timeouts, server, expected) in [
        (
            " timeout connect 3s\n timeout check 10s\n",
            "inter 20s",
            (Some(3), 10),
        ),
        (
            " timeout connect 3s\n timeout check 10s\n",
            "",
            (Some(2), 10),
        ),
        (" timeout check 1s\n", "inter 20s", (Some(20), 1)),
        (" timeout connect 3s\n", "inter 20s", (None, 20)),
    ] {
        let check = &service(&format!(" option httpchk\n{timeouts}"), server).backends[0].check;
        let connect = check.connect_timeout.map(|timeout| timeout.as_secs());
        assert_eq!(
            (connect, check.timeout.as_secs()),
            expected,
            "{timeouts} {server}"
        );
    }
    assert_eq!(
        seconds(
            " timeout client 5s\n timeout server 6s\n timeout tunnel 1h\n",
            ""
        ),
        [5, 3600, 3600, 2]
    );
}

#[test]
fn sections_inherit_from_the_latest_defaults_or_from_named_ones() {
    let text = "defaults slow\n timeout server 1h\n timeout client 2m\n timeout connect 1500\n option httpchk\ndefaults\n timeout connect 3s\n timeout client 50s\n default-server inter 5s fall 4 rise 1\nlisten one\n bind :::80 v6only\n bind *:81,10.0.0.1:82\n server a 10.0.0.3:80 check weight 7\n server a web.example.net:80 check\nlisten two from slow\n bind :90\n option tcp-check\n server b ipv4@10.0.0.3 check\n";
    let imported = import_texts("", text).expect("the file has two services");
    let config = config(&imported);
    let [one, two] = &config.services[..] else {
        panic!("expected two services: {}", imported.toml)
    };
    assert_eq!(
        (one.timeout.connect.as_secs(), one.timeout.client.as_secs()),
        (3, 50)
    );
    assert_eq!(
        (
            one.backends[0].check.interval.as_secs(),
            one.backends[0].check.fall,
            one.backends[0].check.rise
        ),
        (5, 4, 1)
    );
    assert_eq!((&*one.backends[1].name, one.listen.len()), ("a-2", 3));
    assert_eq!(
        (
            two.timeout.connect.as_millis(),
            two.timeout.server.as_secs()
        ),
        (1500, 3600)
    );
    assert_eq!(
        (
            two.backends[0].check.interval.as_secs(),
            two.backends[0].check.fall,
            two.backends[0].check.rise
        ),
        (2, 3, 2)
    );
}

#[test]
fn http_becomes_tcp_and_the_report_says_so() {
    let text = "defaults\n mode http\n timeout connect 1s\n timeout client 1s\n timeout server 1s\nfrontend f\n bind *:80\n http-request set-header A b\n default_backend b\nbackend b\n server s 10.0.0.3:80 check\nlisten stats\n bind *:8404\n stats enable\n";
    let imported = import_texts("", text).expect("the file has a service");
    let expected = [
        "left out: haproxy.cfg:6: frontend f, backend b: `mode http` becomes TCP; chinthe relays HTTP without reading it",
        "left out: haproxy.cfg:8: `http-request set-header A b`: chinthe relays HTTP without reading it",
    ];
    assert_eq!(remarks(&imported, Severity::LeftOut), expected);
    assert_reported(
        &imported,
        "to do: haproxy.cfg:12: listen stats: its port is closed; use chinthe's status page and `/metrics` at `admin.listen`",
    );
    only_service(&imported);
}

#[test]
fn a_log_server_gets_the_connections_with_every_format() {
    for (line, expected) in [
        ("", "connections"),
        ("log-format %ci", "connections"),
        ("option httplog", "tcplog"),
    ] {
        let imported = listen(&format!(
            " log 10.0.0.8 local0\n {line}\n server s 10.0.0.3:80"
        ));
        assert!(
            imported.toml.contains(&format!("\nlog = \"{expected}\"")),
            "{line}: {}",
            imported.toml
        );
    }
}

#[test]
fn a_backslash_escapes_a_dollar_sign_only_in_double_quotes() {
    let send = |text| {
        checks(&format!(
            " option tcp-check\n tcp-check send {text}\n server s 10.0.0.3:80 check"
        ))
    };
    assert_eq!(
        [send(r"a\$"), send(r#""a\$""#)],
        [send(r"'a\$'"), send("a$")]
    );
}

#[test]
fn a_default_backend_replaces_the_servers_of_its_section() {
    let imported = listen(
        " default_backend new\n server old 10.0.0.3:80\nbackend new\n server new 10.0.0.4:80",
    );
    assert_eq!(only_service(&imported).backends[0].name, "new");
}

#[test]
fn a_log_server_keeps_its_facility_and_gets_only_the_levels_that_it_asks_for() {
    for (lines, expected) in [
        ("log 10.0.0.9 len 2048 local2 info", Some(18)),
        ("log 10.0.0.9 daemon\n log 10.0.0.8 local1 notice", Some(3)),
        ("log 10.0.0.9 local2 notice", None),
        ("log 10.0.0.9 local2\n no log", None),
    ] {
        let imported = listen(&format!(" {lines}\n option tcplog\n server s 10.0.0.3:80"));
        let config = config(&imported);
        assert_eq!(
            config.syslog.map(|_| config.facility.0),
            expected,
            "{lines}"
        );
        assert!(imported.is_complete(), "{lines}");
    }
}

#[test]
fn variables_have_the_values_of_the_file_or_of_the_environment() {
    let text = r#"global
 presetenv PORT 1
 setenv WORD "a${PORT}"
listen web
 bind *:$PORT
 option tcp-check
 tcp-check send "$WORD ${OTHER-b} \$PORT "'$PORT '$PORT
 server s "10.0.0.3:${PORT}" check
"#;
    let host = Host {
        variable: |name| (name == "PORT").then(|| "81".to_owned()),
        .."this-host".into()
    };
    let imported = chinthe_import::import(&[], &files(&[("haproxy.cfg", text)]), host)
        .expect("it has a service");
    assert!(imported.is_complete(), "{:?}", imported.report);
    for expected in ["0.0.0.0:81", "10.0.0.3:81", "\"a81 b $PORT $PORT $PORT\""] {
        assert!(
            imported.toml.contains(expected),
            "{expected}:\n{}",
            imported.toml
        );
    }
}

#[test]
fn the_limit_of_a_server_with_a_name_is_a_line_to_decide() {
    for (lines, expected) in [
        ("server a db.test:80 maxconn 5", 1),
        ("default-server maxconn 5\n server a db.test:80", 1),
        ("server a db.test:80", 0),
        ("server a 10.0.0.1:80 maxconn 5", 0),
    ] {
        let imported = import_texts("", &format!("listen db\n bind :80\n {lines}\n"))
            .expect("it has a service");
        assert_eq!(
            remarks(&imported, Severity::Decide).len(),
            expected,
            "{lines}"
        );
        assert_eq!(config(&imported).services.len(), 1, "it stays enabled");
    }
}

#[test]
fn a_local_log_of_connections_that_stops_is_a_task_for_the_operator() {
    for (lines, expected) in [
        ("log /dev/log local0", 1),
        (
            "log global\nglobal\n log /dev/log local0\n log /dev/log local1 notice",
            1,
        ),
        // No proxy logs its connections.
        ("global\n log /dev/log local0", 0),
    ] {
        let imported = listen(&format!(" server s 10.0.0.3:80\n {lines}"));
        let tasks = remarks(&imported, Severity::ToDo);
        assert_eq!(
            tasks
                .iter()
                .filter(|task| task.contains("no longer logged"))
                .count(),
            expected,
            "{lines}"
        );
        assert!(imported.is_complete(), "{lines}");
    }
}

#[test]
fn stick_on_dst_becomes_one_writer_with_the_backups_last() {
    let servers = " server c 10.0.0.5:80 check backup\n server a 10.0.0.3:80 check\n server b 10.0.0.4:80 check";
    let imported = listen(&format!(
        " stick-table type ip size 1\n stick on dst\n balance leastconn\n{servers}"
    ));
    let service = only_service(&imported);
    let backends: Vec<_> = service
        .backends
        .iter()
        .map(|backend| (&*backend.name, backend.backup))
        .collect();
    assert_eq!(backends, [("a", false), ("b", false), ("c", false)]);
    assert!(service.balance == chinthe_config::Balance::Single && service.rejoin);
    assert!(
        matches!(&remarks(&imported, Severity::LeftOut)[..], [line] if line.contains("rejoin"))
    );
    assert_eq!(
        config(&listen(&format!(" stick on dst if FALSE\n{servers}"))).disabled_services,
        ["web"]
    );
}
