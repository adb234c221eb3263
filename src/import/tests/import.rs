//! `import`: the files of a tutorial about keepalived and haproxy, and keywords that real files
//! contain.

use std::fmt::Write as _;

use chinthe_config::options::SETTINGS;
use chinthe_config::{
    self as config, Balance, CheckKind, Config, Endpoint, HealthCheck, HealthCheckKind, Service,
};
use chinthe_core::Tracked;
use chinthe_import::{Host, HostFile, ImportError, Imported, Severity};
use proptest::prelude::*;
use toml::de::{DeTable, DeValue};

const HAPROXY: &str = include_str!("../../../tests/fixtures/tutorial/haproxy.cfg");
const HA1: &str = include_str!("../../../tests/fixtures/tutorial/keepalived-ha1.conf");
const HA2: &str = include_str!("../../../tests/fixtures/tutorial/keepalived-ha2.conf");

fn files(files: &[(&str, &str)]) -> Vec<(String, String)> {
    files
        .iter()
        .map(|(name, text)| ((*name).to_owned(), (*text).to_owned()))
        .collect()
}

/// Imports on a machine called `this-host`.
fn import(
    keepalived: &[(String, String)],
    haproxy: &[(String, String)],
) -> Result<Imported, ImportError> {
    chinthe_import::import(keepalived, haproxy, "this-host")
}

/// Imports the files of the tutorial.
fn import_tutorial() -> Imported {
    let keepalived = files(&[("keepalived-ha1.conf", HA1), ("keepalived-ha2.conf", HA2)]);
    import(&keepalived, &files(&[("haproxy.cfg", HAPROXY)])).expect("the files make a cluster")
}

/// Imports one file of each kind. An empty text stands for no file.
fn import_texts(keepalived: &str, haproxy: &str) -> Result<Imported, ImportError> {
    let file = |name, text: &str| {
        if text.is_empty() {
            Vec::new()
        } else {
            files(&[(name, text)])
        }
    };
    import(
        &file("keepalived-n1.conf", keepalived),
        &file("haproxy.cfg", haproxy),
    )
}

fn config(imported: &Imported) -> Config {
    config::parse(&imported.toml, "imported")
        .unwrap_or_else(|problems| panic!("{problems}\n{}", imported.toml))
        .0
}

fn remarks(imported: &Imported, severity: Severity) -> Vec<String> {
    imported
        .report
        .iter()
        .filter(|line| line.severity == severity)
        .map(ToString::to_string)
        .collect()
}

#[track_caller]
fn assert_reported(imported: &Imported, expected: &str) {
    let all: Vec<String> = imported.report.iter().map(ToString::to_string).collect();
    assert!(
        all.iter().any(|line| line == expected),
        "missing: {expected}\n{}",
        all.join("\n")
    );
}

/// The best result for the keepalived.conf of a single node.
#[track_caller]
fn assert_lacks_only_priorities(imported: &Imported) {
    let open = [Severity::LeftOut, Severity::Decide]
        .map(|severity| remarks(imported, severity))
        .concat();
    assert!(
        matches!(&open[..], [line] if line.contains("priority of the other nodes")),
        "{open:#?}"
    );
}

#[test]
fn the_files_of_the_tutorial_become_the_shipped_example() {
    let imported = import_tutorial();
    if imported.toml != include_str!("../../../config/post.toml") {
        let new = std::env::temp_dir().join("chinthe-post.toml");
        std::fs::write(&new, &imported.toml).expect("the temporary directory is writable");
        panic!(
            "config/post.toml is out of date; the new text is in {}",
            new.display()
        );
    }
    let (_, lints) =
        config::parse(&imported.toml, "post.toml").expect("the configuration is valid");
    assert_eq!(lints, []);
}

#[test]
fn the_files_of_the_tutorial_are_carried_over_completely() {
    let imported = import_tutorial();
    assert_eq!(remarks(&imported, Severity::LeftOut), Vec::<String>::new());
    assert!(imported.is_complete());
}

#[test]
fn mistakes_in_the_tutorial_are_repaired_and_reported() {
    let expected = |file: &str, state: &str| {
        [
            format!(
                "repaired: {file}:3: `killall -0 haproxy`: replaced the typographic quotes, which keepalived reads as part of the text"
            ),
            format!(
                "repaired: {file}:11: removed `state {state}`, which keepalived ignores: it only accepts `{}`; the priorities decide",
                state.to_uppercase()
            ),
            format!(
                "repaired: {file}:22: shortened the password from 14 to 8 characters: keepalived ignores the others"
            ),
        ]
    };
    let expected = [
        expected("keepalived-ha1.conf", "master"),
        expected("keepalived-ha2.conf", "backup"),
    ]
    .concat();
    assert_eq!(remarks(&import_tutorial(), Severity::Repaired), expected);
}

#[test]
fn lines_of_the_tutorial_that_are_not_needed_are_explained() {
    let imported = import_tutorial();
    for line in [
        "note: keepalived-ha1.conf:2: script chk_haproxy: replaced by tracking `myweb`, which also notices that all backends are down",
        "note: keepalived-ha1.conf:13: `advert_int 2`: chinthe nodes use 100ms; kept as a comment",
        "note: keepalived-ha1.conf:14: `virtual_router_id 101`: only `chinthe adopt` needs it; kept as a comment",
        "note: haproxy.cfg:4: `chroot /var/lib/haproxy`: only concerns haproxy's own process",
        "note: haproxy.cfg:23: `option httplog`: haproxy's logs only; see `chinthe events` and the metrics",
    ] {
        assert_reported(&imported, line);
    }
}

#[test]
fn the_nodes_of_the_tutorial_keep_their_priorities() {
    let config = config(&import_tutorial());
    let vip = &config.vips[0];
    assert_eq!(
        (vip.priority.on("ha1"), vip.priority.on("ha2")),
        (Some(&101), Some(&100))
    );
    assert_eq!(
        (vip.track[0].what, vip.track[0].weight),
        (Tracked::Service(config.services[0].id), 2)
    );
}

#[test]
fn the_file_of_one_node_makes_a_cluster_with_its_peers_as_seeds() {
    let imported = import(&files(&[("/etc/keepalived/keepalived-ha1.conf", HA1)]), &[])
        .expect("the file has a VIP");
    let config = config(&imported);
    assert_eq!(config.cluster.seeds.len(), 2);
    assert_eq!(config.cluster.nodes.keys().collect::<Vec<_>>(), ["ha1"]);
    // Without haproxy.cfg there is no service that could replace the script.
    assert_eq!(config.checks[0].kind, CheckKind::Process("haproxy".into()));
    assert_lacks_only_priorities(&imported);
}

#[test]
fn haproxy_cfg_alone_makes_services_without_seeds() {
    let imported = import_texts("", HAPROXY).expect("the file has a service");
    assert_reported(
        &imported,
        "to do: haproxy.cfg: no node's address is known, so each node runs alone; import again with `--node NAME=ADDRESS` for each node",
    );
    let config = config(&imported);
    assert!(config.vips.is_empty() && config.cluster.seeds.is_empty());
    assert_eq!(config.services[0].backends.len(), 2);
}

#[test]
fn router_id_names_a_node_unless_two_nodes_have_the_same() {
    let names = |ids: [&str; 2]| {
        let [first, second] =
            [HA1, HA2].map(|text| format!("global_defs {{\n  router_id ID\n}}\n{text}"));
        let nodes = [first.replace("ID", ids[0]), second.replace("ID", ids[1])];
        let imported = import(
            &files(&[
                ("a/keepalived.conf", &nodes[0]),
                ("b/keepalived.conf", &nodes[1]),
            ]),
            &[],
        );
        let imported = imported.expect("the files have a VIP");
        config(&imported)
            .cluster
            .nodes
            .into_keys()
            .collect::<Vec<_>>()
    };
    assert_eq!(names(["lb-1", "lb-2"]), ["lb-1", "lb-2"]);
    // Both have the name of keepalived's example.
    assert_eq!(names(["LVS_DEVEL", "LVS_DEVEL"]), ["a", "b"]);
}

#[test]
fn a_node_without_a_name_has_the_hostname_and_the_report_says_what_depends_on_it() {
    let text = format!("{INSTANCE}}}\n").replace("unicast_src_ip 10.0.0.1", "");
    let imported =
        import(&files(&[("/etc/keepalived/keepalived.conf", &text)]), &[]).expect("it has a VIP");
    assert_eq!(
        config(&imported).vips[0].priority.on("this-host"),
        Some(&150)
    );
    assert_reported(
        &imported,
        "to do: /etc/keepalived/keepalived.conf: this node is called `this-host`, which must be its hostname; otherwise start chinthe with `--node this-host`, or rename it in the new file",
    );
}

/// An instance whose block is still open.
const INSTANCE: &str = "vrrp_instance VI_1 {\n  interface eth0\n  priority 150\n  unicast_src_ip 10.0.0.1\n  unicast_peer {\n    10.0.0.2\n  }\n  virtual_ipaddress { 10.0.0.9/24 dev eth0 }\n";

#[test]
fn scripts_that_do_not_check_haproxy_become_checks() {
    let text = format!(
        "vrrp_script apiserver {{\n script \"/usr/local/bin/check arg\"\n interval 3\n weight -20\n fall 10\n rise 2\n timeout 2\n}}\n{INSTANCE}  track_script {{\n    apiserver\n    missing\n  }}\n}}\n"
    );
    let imported = import_texts(&text, "").expect("the file has a VIP");
    let config = config(&imported);
    let check = &config.checks[0];
    assert_eq!(
        check.kind,
        CheckKind::Command(vec!["/usr/local/bin/check".into(), "arg".into()])
    );
    assert_eq!(
        (
            check.interval.as_secs(),
            check.timeout.as_secs(),
            check.fall,
            check.rise
        ),
        (3, 2, 10, 2)
    );
    assert_eq!(
        (config.vips[0].track[0].what, config.vips[0].track[0].weight),
        (Tracked::Check(check.id), -20)
    );
    assert_reported(
        &imported,
        "repaired: keepalived-n1.conf:19: removed `missing`: there is no such script, so keepalived ignores it, too",
    );
    assert_eq!(remarks(&imported, Severity::LeftOut), [""; 0]);
    let open = remarks(&imported, Severity::Decide);
    assert!(
        matches!(&open[..], [_priorities, script] if script.contains("script apiserver")),
        "{open:#?}"
    );
}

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

/// Imports a `listen` section with one server. The last line is the start of the `server` line.
fn listen(lines: &str) -> Imported {
    let text = format!(
        "listen web\n bind *:80\n timeout connect 1s\n timeout client 1s\n timeout server 1s\n{lines}"
    );
    import_texts("", &text).expect("the file has a service")
}

#[track_caller]
fn only_service(imported: &Imported) -> Service {
    let config = config(imported);
    assert_eq!(
        (config.services.len(), config.disabled_services.len()),
        (1, 0),
        "{}",
        imported.toml
    );
    config.services.into_iter().next().expect("there is one")
}

#[test]
fn a_line_that_protects_something_disables_its_service_and_is_named_in_the_new_file() {
    let server = " server s 10.0.0.3:5432 check";
    for (lines, named) in [
        (
            " option httpchk GET /\n http-check expect string-lf %[srv_name]\n server s 10.0.0.3:5432 check",
            "`http-check expect string-lf %[srv_name]`",
        ),
        (
            " option tcp-check\n tcp-check connect\n tcp-check connect addr 10.0.0.4\n server s 10.0.0.3:5432 check",
            "`check` of server s",
        ),
        (
            " option redis-check now\n server s 10.0.0.3:5432 check",
            "`option redis-check now`",
        ),
        (
            " option tcp-check\n tcp-check send \"${PASSWORD}\"\n server s 10.0.0.3:5432 check",
            "PASSWORD has no value",
        ),
        (
            " option spop-check\n server s 10.0.0.3:5432 check",
            "`option spop-check`",
        ),
        (
            " server s 10.0.0.3:5432 check addr db.example",
            "`addr` of server s",
        ),
        (
            " option mysql-check\n server s 10.0.0.3:5432 check check-ssl",
            "`check-ssl` of server s",
        ),
        (
            " default-server agent-check\n server s 10.0.0.3:5432 check",
            "`agent-check` of server s",
        ),
        (
            " server s 10.0.0.3:5432 send-proxy-v2-ssl",
            "`send-proxy-v2-ssl` of server s",
        ),
        (
            " server s 10.0.0.3:5432 ssl verify none",
            "`ssl` of server s",
        ),
        (" server s $DB:5432", "server s: `${DB}:5432`"),
        (
            " acl inside src -f /etc/inside\n tcp-request connection reject if !inside\n server s 10.0.0.3:5432",
            "`tcp-request connection reject if !inside`",
        ),
        (
            " tcp-request connection accept if { src 10.0.0.5 }\n server s 10.0.0.3:5432",
            "`tcp-request connection accept if { src 10.0.0.5 }`",
        ),
        (
            " bind *:81 interface eth0\n server s 10.0.0.3:5432",
            "`interface eth0` of `bind *:81`",
        ),
        (
            " bind *:81 accept-proxy\n server s 10.0.0.3:5432",
            "`accept-proxy` of `bind *:81`",
        ),
        (
            " bind db.example.net:81\n server s 10.0.0.3:5432",
            "`db.example.net:81`: not an IP address",
        ),
        (
            " mode http\n http-request deny if { path /admin }\n server s 10.0.0.3:5432",
            "`http-request deny if { path /admin }`",
        ),
        (
            " use_backend %[path,map(/x)]\n server s 10.0.0.3:5432",
            "`use_backend %[path,map(/x)]`",
        ),
        (
            " wizardry on\n server s 10.0.0.3:5432",
            "`wizardry on`: unknown keyword",
        ),
    ] {
        let imported = listen(lines);
        let config = config(&imported);
        assert_eq!(
            (config.services.len(), &config.disabled_services[..]),
            (0, &["web".to_owned()][..]),
            "{lines}"
        );
        let comment = imported
            .toml
            .lines()
            .any(|line| line.starts_with('#') && line.contains(named));
        assert!(comment, "no comment names {named}:\n{}", imported.toml);
        assert!(
            remarks(&imported, Severity::Decide)
                .iter()
                .any(|line| line.contains(named)),
            "{lines}"
        );
        assert!(!imported.is_complete());
        // Once the operator has decided, the service is complete.
        let decided = imported.toml.replace("enabled = false\n", "");
        assert!(
            config::parse(&decided, "decided").is_ok_and(|(config, _)| config.services.len() == 1),
            "{decided}"
        );
    }
    assert!(listen(server).is_complete());
}

#[test]
fn lines_without_an_effect_disable_nothing() {
    for lines in [
        // Without `check` there is no health check.
        " option httpchk GET /\n server s 10.0.0.3:80",
        // The last one counts.
        " option httpchk GET /\n option tcp-check\n tcp-check connect port 80\n server s 10.0.0.3:80 check port 80",
        " default-server backup\n server s 10.0.0.3:80 check no-backup",
        " http-request deny\n cookie A insert\n server s 10.0.0.3:80 cookie a check",
        " tcp-request inspect-delay 5s\n tcp-request content accept if WAIT_END\n server s 10.0.0.3:80 check",
        " stats enable\n stats uri /stats\n server s 10.0.0.3:80 check",
    ] {
        let imported = listen(lines);
        assert_eq!(only_service(&imported).backends.len(), 1, "{lines}");
        assert!(imported.is_complete(), "{lines}: {:?}", imported.report);
    }
}

#[test]
fn tls_termination_names_the_two_other_ways() {
    let imported = import_texts(
        "",
        "listen web\n bind *:443 ssl crt /x.pem\n server s 10.0.0.3:80 check\n",
    );
    let toml = imported.expect("the file has a service").toml;
    let comment = toml
        .lines()
        .find(|line| line.contains("`ssl` of `bind *:443`"))
        .expect("a comment has the reason");
    assert!(
        comment.contains("passes through") && comment.contains("a TLS server"),
        "{comment}"
    );
    assert!(
        toml.contains("enabled = false\nlisten = [\"0.0.0.0:443\"]"),
        "{toml}"
    );
}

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
    let address = |text: &str| config::parse_endpoint(text, None);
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

/// The health checks of a `listen` section's servers, as options of the service or of the backends.
#[track_caller]
fn checks(lines: &str) -> Vec<HealthCheck> {
    let imported = listen(lines);
    assert!(imported.is_complete(), "{lines}: {:?}", imported.report);
    only_service(&imported)
        .backends
        .into_iter()
        .map(|backend| backend.check)
        .collect()
}

/// The health check that a service with `check = { … }` has.
fn check_of(check: &str) -> HealthCheck {
    let text = format!(
        "[cluster]\nname = 'c'\nseeds = []\n[[service]]\nname = 's'\nlisten = ['*:80']\ncheck = {{ {check} }}\n[[service.backend]]\nname = 'b'\naddress = '10.0.0.3:80'\n"
    );
    let (config, _) = config::parse(&text, "check").unwrap_or_else(|problems| panic!("{problems}"));
    config.services[0].backends[0].check.clone()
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
fn a_rule_that_limits_the_connections_of_one_client_is_converted_and_other_rules_disable_the_service()
 {
    let limited = |condition: &str| {
        listen(&format!(
            " tcp-request connection reject if {condition}\n server a 10.0.0.3:80"
        ))
    };
    for condition in [
        "{ src_conn_cur ge 10 }",
        "{ src_conn_cur gt 9 }",
        "{ sc0_conn_cur gt 10 }",
        "{ sc_conn_cur(0) ge 11 }",
    ] {
        assert_eq!(
            only_service(&limited(condition)).max_connections_per_source,
            Some(10),
            "{condition}"
        );
    }
    for condition in [
        "{ src_conn_rate ge 10 }",
        "{ src_conn_cur ge 10 } !friend",
        "{ src_conn_cur lt 10 }",
        "{ src_conn_cur ge 0 }",
    ] {
        assert_eq!(
            remarks(&limited(condition), Severity::Decide).len(),
            1,
            "{condition}"
        );
    }
}

#[test]
fn the_limit_per_client_includes_the_new_connection_once_that_is_tracked() {
    for (rules, limit) in [
        (
            "connection track-sc0 src; connection reject if { src_conn_cur ge 3 }",
            2,
        ),
        (
            "connection reject if { src_conn_cur ge 3 }; connection track-sc0 src",
            3,
        ),
        (
            "content track-sc0 src; connection reject if { src_conn_cur ge 3 }",
            3,
        ),
        (
            "connection track-sc1 src; connection reject if { sc_conn_cur(1) gt 3 }",
            3,
        ),
        (
            "connection track-sc0 src; connection reject if { sc0_conn_cur gt 3 }; connection reject if { sc0_conn_cur gt 9 }",
            3,
        ),
    ] {
        let rules = rules.replace("; ", "\n tcp-request ");
        let imported = listen(&format!(
            " stick-table type ip size 1k store gpc0,conn_cur\n tcp-request {rules}\n server a 10.0.0.3:80"
        ));
        assert_eq!(
            only_service(&imported).max_connections_per_source,
            Some(limit),
            "{rules}"
        );
        assert!(imported.is_complete(), "{rules}: {:?}", imported.report);
    }
}

#[test]
fn rules_about_addresses_become_lists_only_if_they_mean_the_same() {
    let with = |rules: &str| {
        let rules = rules.replace("; ", "\n tcp-request ");
        listen(&format!(
            " acl in src 10.0.0.0/8\n acl in src ::1\n tcp-request {rules}\n server a 10.0.0.3:80"
        ))
    };
    let text = |networks: Vec<config::IpNet>| {
        networks
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(" ")
    };
    for rules in [
        "connection reject if !in",
        "content reject unless in",
        "session reject if ! { src 10.0.0.0/8 ::1 }",
        "connection accept if in; connection reject",
    ] {
        assert_eq!(
            text(only_service(&with(rules)).allow),
            "10.0.0.0/8 ::1/128",
            "{rules}"
        );
    }
    for (rules, allow, deny) in [
        (
            "connection reject if in; content reject if { src 192.0.2.1 }",
            "",
            "10.0.0.0/8 ::1/128 192.0.2.1/32",
        ),
        (
            "connection reject if { src 10.0.0.1 }; connection reject if !in",
            "10.0.0.0/8 ::1/128",
            "10.0.0.1/32",
        ),
        (
            "connection reject if { src 192.0.2.1 }\n default_backend b\nbackend b; content reject if { src 192.0.2.2 }",
            "",
            "192.0.2.1/32 192.0.2.2/32",
        ),
        (
            "connection reject if { src ::ffff:127.0.0.1 }",
            "",
            "::ffff:127.0.0.1/128 127.0.0.1/32",
        ),
        (
            "connection reject if { src ::ffff:10.0.0.0/104 }",
            "",
            "::ffff:10.0.0.0/104 10.0.0.0/8",
        ),
        (
            "connection reject unless { src ::/0 }",
            "::/0 0.0.0.0/0",
            "",
        ),
        (
            "connection reject unless { src 2001:db8::/32 }",
            "2001:db8::/32",
            "",
        ),
        (
            "connection reject if { src 0.0.0.0/0 }\n bind ::1:80",
            "",
            "0.0.0.0/0 ::/96 2002::/16",
        ),
        (
            "connection reject unless { src 192.0.2.0/24 }\n bind ::1:80",
            "192.0.2.0/24 ::c000:200/120 2002:c000:200::/40",
            "",
        ),
    ] {
        let service = only_service(&with(rules));
        assert_eq!(
            [text(service.allow), text(service.deny)],
            [allow, deny],
            "{rules}"
        );
    }
    assert_eq!(
        text(only_service(&with("connection expect-proxy layer4 if in")).accept_proxy),
        "10.0.0.0/8 ::1/128"
    );
    for rules in [
        "connection accept if { src 10.0.0.1 }; connection reject if in",
        "connection reject if !unknown",
        "connection reject if !in; connection reject if !{ src 10.0.0.1 }",
        "connection reject if !in; content reject if !{ src 10.0.0.1 }",
        "content accept if WAIT_END; content reject if !in",
        "connection expect-proxy layer4; connection reject if !in",
    ] {
        assert_eq!(config(&with(rules)).disabled_services, ["web"], "{rules}");
    }
}

#[test]
fn virtual_routes_become_routes_and_each_difference_is_reported() {
    for (line, expected, is_same) in [
        (
            "default via 203.0.113.9 dev eth1",
            "default via 203.0.113.9",
            true,
        ),
        (
            "src 203.0.113.10 to 10.1.2.3/16 gw 10.0.0.254 dev eth0",
            "10.1.0.0/16 via 10.0.0.254",
            true,
        ),
        ("default6 via fe80::1 dev eth1", "default via fe80::1", true),
        (
            "10.1.0.0/16 via 10.0.0.254",
            "10.1.0.0/16 via 10.0.0.254",
            false,
        ),
        ("10.1.0.0/16 dev eth0", "", false),
        ("default via 203.0.113.9 table 7", "", false),
        ("default via 203.0.113.9 or 203.0.113.11", "", false),
        ("blackhole 10.1.0.0/16", "", false),
    ] {
        let text = format!(
            "vrrp_instance v {{\n interface eth1\n virtual_routes {{\n {line}\n }}\n\
             virtual_ipaddress {{\n 203.0.113.10/29\n 2001:db8::10/64\n }}\n}}\n"
        );
        let imported = import_texts(&text, "").expect("the file has a VIP");
        let routes: String = config(&imported).vips[0]
            .routes
            .iter()
            .map(ToString::to_string)
            .collect();
        let is_reported = remarks(&imported, Severity::LeftOut)
            .iter()
            .any(|text| text.contains("route "));
        assert_eq!(
            (routes.as_str(), !is_reported),
            (expected, is_same),
            "{line}"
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

const UDP_SERVER: &str = "virtual_server 10.0.0.9 53 {\n protocol UDP\n persistence_timeout 9\n real_server 10.0.0.3 53 {\n UDP_CHECK {\n payload 01 02\n require_reply\n }\n }\n}\n";

#[test]
fn a_virtual_server_for_udp_shares_its_port_with_one_for_tcp() {
    let tcp = "virtual_server 10.0.0.9 53 {\n real_server 10.0.0.3 53 {\n }\n}\n";
    let services =
        config(&import_texts(&format!("{tcp}{UDP_SERVER}"), "").expect("it has services")).services;
    assert_eq!(
        (services[1].transport, services[1].balance),
        (config::Transport::Udp, config::Balance::Source)
    );
    assert!(
        matches!(&services[1].backends[0].check.kind, HealthCheckKind::Udp(steps) if steps.len() == 2)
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
    let service = only_service(&listen(
        " server-template db 3 _db._tcp.example.net resolvers dns check",
    ));
    assert_eq!(
        service.backends[0].address,
        Endpoint::Service("_db._tcp.example.net".into())
    );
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
fn a_global_maxconn_that_now_limits_a_virtual_server_is_reported() {
    let keepalived =
        "virtual_server 10.0.0.9 53 {\n protocol UDP\n real_server 10.0.0.3 53 {\n }\n}\n";
    let haproxy = "global\n maxconn 100\nlisten a\n bind :80\n server a 10.0.0.3:80\n";
    for (keepalived, expected) in [(keepalived, true), ("", false)] {
        let imported = import_texts(keepalived, haproxy).expect("the files have a service");
        let mut lines = imported.report.iter().map(ToString::to_string);
        assert_eq!(
            lines.any(|line| line.contains("`proxy.max_connections`")),
            expected
        );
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
    let text = "frontend web\n bind *:80\n use_backend a if { req.ssl_sni a }\n use_backend b\n default_backend a\nbackend a\n server a 10.0.0.3:80 check\nbackend b\n server b 10.0.0.4:80 check\nbackend unused\n server c 10.0.0.5:80\n";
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
            .replace(" if { req.ssl_sni a }", "")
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

/// Options without a counterpart in the files of keepalived and haproxy.
const ONLY_IN_CHINTHE: &[&str] = &[
    "admin",
    "cluster.expected_nodes",
    "cluster.quorum",
    "cluster.witness",
    "cluster.hang_timeout",
    "metrics",
    "service.check.body",
    "service.check.database",
    "service.check.host",
    "service.check.method",
    "service.check.passes_on",
    "service.check.path",
    "service.check.tests_role",
    "service.drain_timeout",
    "service.forward",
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
 default-server check-sni a check-alpn http/1.1 crt /client.pem addr 10.0.0.5 check-send-proxy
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
listen mysql
 bind *:3306
 option mysql-check user haproxy
 server s 10.0.0.3:3306 check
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
            "`{}` has no keyword: add it to src/import, and to this test's files or its exceptions\n{}",
            setting.path,
            imported.toml
        );
    }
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
fn a_template_is_recognized_in_one_sentence() {
    let text = "vrrp_instance x {\n  # {{ a comment }}\n  priority {{ priority }}\n}\n";
    let error = import_texts(text, "").expect_err("it is a template");
    assert_eq!(
        error.to_string(),
        "keepalived-n1.conf:3 has a placeholder, `{{ priority }}`: this is a template, not a configuration"
    );
}

#[test]
fn addresses_belong_to_the_interface_that_they_name() {
    let text = "vrrp_instance v {\n virtual_ipaddress {\n 10.0.0.9 dev eth1\n 10.0.0.8 dev eth1 label eth1:1\n 10.1.0.9\n }\n interface eth0\n}\n";
    let imported = import_texts(text, "").expect("the file has VIPs");
    let vips = config(&imported).vips;
    let on = |index: usize| {
        (
            vips[index].interface.on("n1").cloned(),
            vips[index].addresses.len(),
        )
    };
    assert_eq!(
        (on(0), on(1)),
        ((Some("eth1".into()), 2), (Some("eth0".into()), 1))
    );
    // keepalived's default interface is eth0.
    let other = text.replace("interface eth0", "");
    assert_eq!(
        import_texts(&other, "").expect("it has VIPs").toml,
        imported.toml
    );
    let other = format!("global_defs {{\n default_interface eth1\n}}\n{other}");
    assert_eq!(
        config(&import_texts(&other, "").expect("it has a VIP"))
            .vips
            .len(),
        1
    );
}

#[test]
fn everything_that_keepalived_can_track_becomes_a_check() {
    let text = format!(
        "vrrp_track_process web {{\n process nginx\n weight 5\n}}\nvrrp_track_file pause {{\n file /run/pause\n weight 0\n}}\n{INSTANCE} track_interface {{\n eth9 weight -20\n}}\n track_process {{ web }}\n track_file {{\n pause\n pause2 weight -1\n}}\n}}\n"
    );
    let imported = import_texts(&text, "").expect("the file has a VIP");
    let config = config(&imported);
    let tracks: Vec<String> = config.vips[0]
        .track
        .iter()
        .map(|track| {
            let index = config.position(track.what).expect("a check");
            format!(
                "{:?} {} {}",
                config.checks[index].kind, track.weight, track.reverse
            )
        })
        .collect();
    assert_eq!(
        tracks,
        [
            r#"Interface("eth9") -20 false"#,
            r#"Process("nginx") 5 false"#,
            r#"File("/run/pause") 0 false"#
        ]
    );
}

#[test]
fn notify_keeps_its_arguments_but_not_its_user_and_each_command_names_the_way_to_root() {
    let lines = " notify /bin/all root\n notify_master \"/bin/one 'a b' c\"\n notify_backup \"systemctl stop x\"\n";
    let imported = import_texts(&format!("{INSTANCE}{lines}}}\n"), "").expect("the file has a VIP");
    let notify = &config(&imported).vips[0].notify;
    assert_eq!(notify.always, ["/bin/all"]);
    assert_eq!(notify.master, ["/bin/one", "a b", "c"]);
    assert_eq!(notify.backup, ["systemctl", "stop", "x"]);
    let decisions = remarks(&imported, Severity::Decide);
    assert_eq!(
        decisions
            .iter()
            .filter(|line| line.contains("chinthe-notify@.service"))
            .count(),
        3
    );
}

#[test]
fn the_instances_of_a_sync_group_become_a_group_with_all_their_interfaces() {
    let group = "vrrp_sync_group G {\n group {\n VI_1\n VI_2\n }\n track_interface { eth9 }\n notify_master /bin/up\n}\n";
    let second = "vrrp_instance VI_2 {\n priority 150\n virtual_ipaddress {\n 10.1.0.9 dev eth1\n 10.2.0.9 dev eth2\n }\n}\n";
    let imported =
        import_texts(&format!("{group}{INSTANCE}}}\n{second}"), "").expect("the file has VIPs");
    assert_eq!(remarks(&imported, Severity::LeftOut), [""; 0]);
    let vips = config(&imported).vips;
    let found: Vec<_> = vips
        .iter()
        .map(|vip| (vip.elected_as(), vip.track.len(), vip.notify.master.len()))
        .collect();
    assert_eq!(found, [("VI_1", 1, 1), ("VI_1", 1, 0), ("VI_1", 1, 0)]);
}

#[test]
fn a_keyword_that_keepalived_only_logs_is_reported_and_switches_no_service_off() {
    let import = |line: &str| {
        let server = format!("real_server 10.0.0.3 80 {{\n TCP_CHECK {{\n {line}\n }}\n }}");
        import_texts(
            &format!("virtual_server 10.0.0.9 80 {{\n {server}\n}}\n"),
            "",
        )
        .expect("the file has a service")
    };
    let ignored = import("nb_get_retry 3");
    assert_eq!(config(&ignored).services.len(), 1);
    let reported = remarks(&ignored, Severity::LeftOut);
    assert!(
        reported
            .iter()
            .any(|line| line.contains("`nb_get_retry 3`")),
        "{reported:?}"
    );
    // keepalived does read these lines, and they can have any effect.
    for line in ["include check.conf", "@ha1 connect_port 81", "$CHECK"] {
        assert_eq!(config(&import(line)).services.len(), 0, "{line}");
    }
}

/// Imports an instance with these further `lines`, after the lines `before`.
fn import_instance(before: &str, lines: &str) -> Imported {
    let instance = format!("interface eth0\n{lines}\nvirtual_ipaddress {{\n10.0.0.9/24\n}}");
    let text = format!("{before}\nvrrp_instance a {{\n{instance}\n}}\n");
    import_texts(&text, "").expect("the file has a VIP")
}

#[test]
fn the_variables_of_keepalived_are_replaced_by_their_values() {
    let definitions = "$P=1\n$P=120\n$OWN=${NET}.1\n$NET=10.0.0 # the subnet\n$LINE=priority $P";
    let imported = import_instance(definitions, "$LINE\nunicast_src_ip $OWN");
    let plain = import_instance("", "priority 120\nunicast_src_ip 10.0.0.1");
    assert_eq!(config(&imported), config(&plain));
    assert_lacks_only_priorities(&imported);
    for (definition, expected) in [
        ("$P=${P}${P}", "contain themselves"),
        ("$P= \\\n120", "several lines"),
        ("$PP=120", "`priority $P`"),
    ] {
        let imported = import_instance(definition, "priority $P");
        let reported = remarks(&imported, Severity::LeftOut).concat();
        assert!(reported.contains(expected), "{reported}");
    }
}

#[test]
fn a_prefix_length_at_a_unicast_address_is_ignored() {
    let lines = "unicast_src_ip 10.0.0.1/24\nunicast_peer {\n10.0.0.2/24\n}";
    let plain = lines.replace("/24", "");
    assert_eq!(import_instance("", lines), import_instance("", &plain));
}

#[test]
fn mail_settings_leave_something_out_only_with_smtp_alert() {
    let is_complete = |alert: &str| {
        let mail = "notification_email {\n a@example.net\n }\n smtp_server 10.0.0.1\n smtp_connect_timeout 30";
        let instance =
            format!("interface eth0\n {alert}\n virtual_ipaddress {{\n 10.0.0.9/24\n }}");
        let text = format!("global_defs {{\n {mail}\n}}\nvrrp_instance a {{\n {instance}\n}}\n");
        let imported = import_texts(&text, "").expect("the file has a VIP");
        remarks(&imported, Severity::LeftOut).is_empty()
    };
    assert!(is_complete(""));
    assert!(!is_complete("smtp_alert"));
}

#[test]
fn a_virtual_server_becomes_a_service() {
    let text = "virtual_server 10.0.0.9 80 {\n delay_loop 6\n lb_algo wrr\n lb_kind NAT\n protocol TCP\n real_server 10.0.0.3 8080 {\n weight 3\n TCP_CHECK {\n connect_timeout 3\n retry 2\n }\n }\n real_server 2001:db8::4 80 {\n }\n}\n";
    let service = only_service(&import_texts(text, "").expect("the file has a service"));
    assert_eq!(
        (&*service.name, service.listen[0].to_string()),
        ("virtual-10.0.0.9-80", "10.0.0.9:80".to_owned())
    );
    assert_eq!((service.backends.len(), service.backends[0].weight), (2, 3));
    let check = &service.backends[0].check;
    assert_eq!(
        (
            check.interval.as_secs(),
            check.timeout.as_secs(),
            check.fall,
            check.rise
        ),
        (6, 3, 3, 1)
    );
    for line in ["protocol SCTP", "real_server web 80"] {
        let imported =
            import_texts(&text.replace("protocol TCP", line), "").expect("the file has a service");
        assert_eq!(config(&imported).disabled_services.len(), 1, "{line}");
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
            service.backends[0].check,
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
fn a_service_that_is_down_everywhere_never_takes_the_vip_from_the_last_node() {
    // In keepalived, the script has no weight: without a running haproxy, the node releases the
    // address.
    let haproxy = "listen a\n bind *:80\n server s 10.0.0.3:80 check\nlisten b\n bind *:81\n server s 10.0.0.3:81 check\n";
    let keepalived = format!(
        "vrrp_script c {{\n script 'killall -0 haproxy'\n}}\n{INSTANCE} track_script {{\n c\n }}\n}}\n"
    );
    let imported = import_texts(&keepalived, haproxy).expect("the files have a VIP and services");
    let vip = &config(&imported).vips[0];
    // More than the distance to a node with the default priority 100.
    assert_eq!(
        vip.track
            .iter()
            .map(|track| track.weight)
            .collect::<Vec<_>>(),
        [-51, -51]
    );

    // No check waits for the haproxy process, which chinthe replaces as soon as the service is
    // enabled.
    let imported = import_texts(
        &keepalived,
        &haproxy.replace(" check", " check send-proxy-v2-ssl"),
    );
    let imported = imported.expect("the files have a VIP and services");
    assert_eq!(
        (
            config(&imported).services.len(),
            config(&imported).checks.len()
        ),
        (0, 0)
    );
    assert!(
        imported
            .toml
            .contains("track = [{ service = \"a\", weight = -51 }"),
        "{}",
        imported.toml
    );
}

#[test]
fn interface_and_nopreempt_are_kept_per_node() {
    let other = HA2
        .replace("eth1", "ens3")
        .replace("state backup", "nopreempt");
    let nodes = files(&[("ha1.conf", HA1), ("ha2.conf", &other)]);
    let imported = import(&nodes, &[]).expect("the files have a VIP");
    let vip = &config(&imported).vips[0];
    assert_eq!(vip.interface.on("ha1").map(String::as_str), Some("eth1"));
    assert_eq!(vip.interface.on("ha2").map(String::as_str), Some("ens3"));
    assert_eq!(
        (vip.preempt.on("ha1"), vip.preempt.on("ha2")),
        (Some(&true), Some(&false))
    );
}

#[test]
fn the_same_haproxy_cfg_on_two_nodes_makes_one_service() {
    let keepalived = files(&[("keepalived-ha1.conf", HA1), ("keepalived-ha2.conf", HA2)]);
    let haproxy = files(&[("ha1/haproxy.cfg", HAPROXY), ("ha2/haproxy.cfg", HAPROXY)]);
    let imported = import(&keepalived, &haproxy).expect("the files make a cluster");
    assert!(imported.is_complete());
    assert_eq!(config(&imported).services.len(), 1);
}

#[test]
fn weights_that_would_exceed_the_highest_priority_become_negative() {
    let haproxy = "listen a\n bind *:80\n server s 10.0.0.3:80 check\nlisten b\n bind *:81\n server s 10.0.0.3:81 check\n";
    let keepalived = format!(
        "vrrp_script c {{\n script 'pidof haproxy'\n weight 60\n}}\n{INSTANCE} track_script {{\n c\n }}\n}}\n"
    );
    let imported = import_texts(&keepalived, haproxy).expect("the files have a VIP and services");
    let weights: Vec<i16> = config(&imported).vips[0]
        .track
        .iter()
        .map(|track| track.weight)
        .collect();
    assert_eq!(weights, [-60, -60]);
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
        ("default-server check-ssl ca-file /ca.pem", "`verify`"),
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
        .map(|backend| backend.check)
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
fn a_script_that_needs_a_shell_or_haproxy_is_reported() {
    let file = |path: &str| {
        let script = match path {
            "/proxy" => "#!/bin/sh\npidof haproxy",
            "/plain" => {
                "#!/bin/sh\n# Not for haproxy, and without sudo.\nsystemctl is-active nginx"
            }
            _ => return None,
        };
        Some(HostFile {
            script: script.to_owned(),
            ..HostFile::default()
        })
    };
    for (name, command, expected) in [
        ("haproxy", "/plain", None),
        ("c", "/missing", None),
        ("c", "/proxy", Some("haproxy no longer runs")),
        ("haproxy", "/missing", Some("haproxy no longer runs")),
        ("c", "/plain | grep x", Some("shell")),
        ("c", "killall -0 -r ng.*", Some("by its name")),
        ("c", "pkill -0 ^web$", Some("by its name")),
    ] {
        let text = format!(
            "vrrp_script {name} {{\n script \"{command}\"\n}}\n{INSTANCE} track_script {{ {name} }}\n}}\n"
        );
        let keepalived = files(&[("n1.conf", &text)]);
        let haproxy = files(&[("haproxy.cfg", HAPROXY)]);
        let imported = chinthe_import::import(
            &keepalived,
            &haproxy,
            Host {
                file,
                .."n1".into()
            },
        )
        .expect("it has a VIP");
        let reported = remarks(&imported, Severity::LeftOut);
        assert_eq!(
            reported.len(),
            usize::from(expected.is_some()),
            "{command}: {reported:?}"
        );
        assert!(
            expected.is_none_or(|text| reported[0].contains(text)),
            "{command}: {reported:?}"
        );
    }
}

#[test]
fn each_script_that_is_not_converted_is_one_line_to_decide() {
    for (command, expected) in [
        ("/check", 1),
        ("ping -c 1 gateway", 1),
        ("pidof nginx || killall keepalived", 1),
        ("killall -0 nginx", 0),
    ] {
        let text = format!(
            "vrrp_script c {{\n script \"{command}\"\n}}\n{INSTANCE} track_script {{ c }}\n}}\n"
        );
        let mut lines = remarks(
            &import_texts(&text, "").expect("it has a VIP"),
            Severity::Decide,
        );
        lines.retain(|line| line.contains("without root") && line.contains("exit status"));
        assert_eq!(lines.len(), expected, "{command}");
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
fn an_instance_tracks_its_interface_if_no_address_is_on_it() {
    for (device, line, is_tracked) in [
        ("dev eth1", "", true),
        ("dev eth1", "track_interface { eth2 }", true),
        ("dev eth1", "dont_track_primary", false),
        ("dev eth2", "", false),
        ("", "", false),
    ] {
        let text = format!(
            "vrrp_instance v {{\n interface eth2\n {line}\n virtual_ipaddress {{\n 10.0.0.1 {device}\n}}\n}}"
        );
        let toml = import_texts(&text, "").expect("it has a VIP").toml;
        let track = r#"track = [{ check = "interface-eth2", weight = 0 }]"#;
        assert_eq!(toml.contains(track), is_tracked, "{toml}");
    }
}

/// Imports two files with the priorities 150 and 100. The first one also has `line`. Each of the
/// `nodes` is a name and the last byte of an address.
fn import_pair(line: &str, address: &str, nodes: &[(&str, u8)]) -> Result<Imported, ImportError> {
    let text = |priority, line| {
        format!(
            "vrrp_instance v {{\n interface eth1\n priority {priority}\n {line}\n virtual_ipaddress {{\n {address}\n}}\n}}"
        )
    };
    let keepalived = files(&[("one.conf", &text(150, line)), ("two.conf", &text(100, ""))]);
    let node = |(name, host): &(&str, u8)| ((*name).to_owned(), [10, 0, 0, *host].into());
    let nodes: Vec<_> = nodes.iter().map(node).collect();
    chinthe_import::import_for_nodes(&nodes, &keepalived, &[], "this-host".into())
}

#[test]
fn a_file_belongs_to_the_node_that_it_shows_or_else_to_the_next_one() {
    for (line, nodes, first) in [
        ("", [("a", 1), ("b", 2)], "a"),
        ("", [("two", 1), ("b", 2)], "b"),
        ("unicast_src_ip 10.0.0.2", [("a", 1), ("b", 2)], "b"),
        ("unicast_peer { 10.0.0.1 }", [("a", 1), ("b", 2)], "b"),
    ] {
        let imported = import_pair(line, "10.0.0.9", &nodes).expect("it has a VIP");
        assert!(
            imported
                .report
                .iter()
                .all(|line| line.severity == Severity::Note)
        );
        let config = config(&imported);
        assert_eq!(config.vips[0].priority.on(first), Some(&150), "{line}");
        assert_eq!(config.cluster.nodes["b"].to_string(), "10.0.0.2");
    }
}

#[test]
fn too_few_or_repeated_nodes_are_refused() {
    for nodes in [
        &[("a", 1)][..],
        &[("a", 1), ("a", 2)],
        &[("a", 1), ("b", 1)],
    ] {
        let error = import_pair("", "10.0.0.9", nodes).expect_err("the nodes are wrong");
        assert!(error.to_string().contains("`--node"), "{error}");
    }
}

#[test]
fn the_addresses_of_the_nodes_are_needed_where_multicast_may_not_connect_them() {
    for (address, has_multicast) in [
        ("10.0.0.9", true),
        ("10.1.0.9 dev eth2", false),
        ("fd00::9", false),
    ] {
        let is_complete = |nodes| {
            import_pair("", address, nodes)
                .expect("it has a VIP")
                .is_complete()
        };
        assert_eq!(is_complete(&[]), has_multicast, "{address}");
        assert!(is_complete(&[("a", 1), ("b", 2)]), "{address}");
    }
}

#[test]
fn what_keepalived_ignores_is_reported() {
    for (lines, named) in [
        (
            "track_script {\n c\n}\n}\nvrrp_script c {\n script /a",
            "is defined below",
        ),
        ("}\nvrrp_script c {\n script /a b", "outside its quotes"),
        ("notify_master /a master", "user and group"),
        ("virtual_ipaddress {\n 10.0.0.2 10.0.0.3\n}", "`10.0.0.3`"),
        ("virtual_ipaddress {\n fd00::2\n}", "`fd00::2`"),
    ] {
        let text = format!("vrrp_instance v {{\n virtual_ipaddress {{\n 10.0.0.1\n}}\n{lines}\n}}");
        let reported = remarks(
            &import_texts(&text, "").expect("it has a VIP"),
            Severity::LeftOut,
        );
        assert!(
            matches!(&reported[..], [line] if line.contains(named)),
            "{lines}: {reported:#?}"
        );
    }
}

#[test]
fn of_repeated_lines_the_one_counts_that_keepalived_uses() {
    let text = "vrrp_instance v {\n nopreempt\n preempt\n notify_master /first\n notify_master /second\n virtual_ipaddress {\n 10.0.0.1\n}\n}";
    let toml = import_texts(text, "").expect("it has a VIP").toml;
    assert!(
        toml.contains("\nnotify_master = [\"/first\"]") && !toml.contains("\npreempt ="),
        "{toml}"
    );
}

#[test]
fn a_pattern_of_pkill_stays_a_pattern() {
    let pgrep = |name: &str| CheckKind::Command(vec!["pgrep".into(), "-x".into(), name.into()]);
    for (arguments, expected) in [
        ("-x web.", pgrep("web.")),
        ("-x my-long-service-daemon", pgrep("my-long-service-daemon")),
        ("--exact web", CheckKind::Process("web".into())),
    ] {
        let text = format!(
            "vrrp_script c {{\n script \"pkill -0 {arguments}\"\n}}\n{INSTANCE} track_script {{ c }}\n}}\n"
        );
        let imported = import_texts(&text, "").expect("it has a VIP");
        assert_eq!(config(&imported).checks[0].kind, expected, "{arguments}");
        assert_lacks_only_priorities(&imported);
    }
}

#[test]
fn a_file_of_this_machine_that_chinthe_would_not_run_or_read_is_reported() {
    use std::os::unix::fs::PermissionsExt;
    let path = std::env::temp_dir().join(format!("chinthe-tracked-{}", std::process::id()));
    let script = "vrrp_script c {\n script PATH\n}\nINSTANCE track_script { c }\n}\n";
    let argument = &*script.replace("PATH", "\"/bin/sh PATH\"");
    let notify = "INSTANCE notify PATH\n}\n";
    let number = "track_file c {\n file PATH\n}\nINSTANCE track_file { c }\n}\n";
    for (text, content, mode, expected) in [
        (script, "#!/bin/sh\n", 0o755, None),
        (script, "#!/bin/sh\n", 0o775, Some("chmod go-w")),
        (script, "#!/bin/sh\n", 0o757, Some("chmod go-w")),
        (script, "exit 0\n", 0o755, Some("first line")),
        (argument, "exit 0\n", 0o755, None),
        (argument, "#!/bin/sh\n", 0o775, Some("chmod go-w")),
        (notify, "exit 0\n", 0o755, Some("first line")),
        (number, "0\n", 0o666, None),
        (number, "0\n", 0o600, Some("may read")),
    ] {
        std::fs::write(&path, content).expect("the temporary directory is writable");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode))
            .expect("the file is ours");
        let text = text
            .replace("INSTANCE", INSTANCE)
            .replace("PATH", &path.to_string_lossy());
        let imported = chinthe_import::import(&files(&[("n1.conf", &text)]), &[], Host::this("n1"));
        std::fs::remove_file(&path).expect("the file is ours");
        let reported = remarks(&imported.expect("it has a VIP"), Severity::LeftOut);
        assert_eq!(
            reported.len(),
            usize::from(expected.is_some()),
            "{mode:o} {text}: {reported:?}"
        );
        assert!(
            expected.is_none_or(|text| reported[0].contains(text)),
            "{mode:o} {text}: {reported:?}"
        );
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
fn several_files_of_haproxy_are_one_configuration_until_a_proxy_occurs_again() {
    let node = [
        (
            "haproxy.cfg",
            "global\n maxconn 500\ndefaults\n option httpchk\n default-server inter 7s",
        ),
        ("empty.cfg", ""),
        (
            "front.cfg",
            "frontend db\n bind *:5000\n default_backend db\n",
        ),
        ("back.cfg", "backend db\n server a 10.0.0.3:5432 check\n"),
    ];
    let whole = import_texts("", &node.map(|(_, text)| text).join("\n")).expect("it has a service");
    for nodes in [1, 2] {
        let imported = import(&[], &files(&node.repeat(nodes))).expect("they have a service");
        assert_eq!(only_service(&imported), only_service(&whole));
        assert!(imported.is_complete(), "{:?}", imported.report);
        let tasks = remarks(&imported, Severity::ToDo);
        assert_eq!(
            tasks
                .iter()
                .filter(|task| task.contains("another node"))
                .count(),
            nodes - 1
        );
    }
}

#[test]
fn a_difference_between_the_files_of_two_nodes_is_reported_and_opens_no_service() {
    let db = "listen db\n bind *:5000\n server a 10.0.0.3:5432\n";
    let guarded = "defaults named\n tcp-request connection reject unless { src 10.0.0.0/8 }\n";
    let directories = [
        ("n1/a.cfg", db),
        ("n2/a.cfg", guarded),
        (
            "n2/b.cfg",
            "listen own\n bind *:5001\n server a 10.0.0.3:5432\n",
        ),
        ("n2/c.cfg", db),
    ];
    let imported = import(&[], &files(&directories)).expect("they have a service");
    assert_eq!(
        config(&imported).disabled_services,
        ["db"],
        "{:?}",
        imported.report
    );

    let [one, two] = [1000, 2000].map(|limit| format!("global\n maxconn {limit}\n{db}"));
    let imported =
        import(&[], &files(&[("a.cfg", &one), ("b.cfg", &two)])).expect("they have a service");
    assert!(
        remarks(&imported, Severity::LeftOut)
            .iter()
            .any(|line| line.contains("`global`"))
    );
}

#[test]
fn a_remark_names_the_file_and_the_line_among_several_files() {
    let haproxy = [
        ("a.cfg", "defaults\n magic"),
        ("b.cfg", "listen db\n bind *:80\n server a 10.0.0.3:80 ssl"),
    ];
    let imported = import(&[], &files(&haproxy)).expect("they have a service");
    for place in ["a.cfg:2: `magic`", "b.cfg:3: `ssl`"] {
        assert!(
            remarks(&imported, Severity::Decide)
                .iter()
                .any(|line| line.contains(place)),
            "{place}"
        );
        assert!(imported.toml.contains(place), "{}", imported.toml);
    }
}

#[test]
fn nodes_without_a_file_get_the_same_options_and_their_priority_has_to_be_decided() {
    let vip = |line: &str| {
        let imported = import_texts(&format!("{INSTANCE} {line}\n}}\n"), "").expect("it has a VIP");
        assert_lacks_only_priorities(&imported);
        config(&imported).vips.remove(0)
    };
    assert_eq!(vip("nopreempt").preempt.on("other"), Some(&false));
    assert!(format!("{:?}", vip("preempt_delay 30").preempt_delay.on("other")).contains("30s"));
    // Both files name a third node.
    let [ha1, ha2] =
        [HA1, HA2].map(|text| text.replace("unicast_peer {", "unicast_peer {\n 192.168.56.23"));
    let imported = import(&files(&[("ha1.conf", &ha1), ("ha2.conf", &ha2)]), &[]);
    assert_lacks_only_priorities(&imported.expect("they have a VIP"));
}

#[test]
fn a_virtual_server_leaves_its_port_to_real_servers_that_may_be_the_nodes() {
    for (listen, server, expected) in [
        ("10.0.0.9 53", "10.0.0.3 53", 1),
        ("10.0.0.9 53", "10.0.0.3 5353", 0),
        ("10.0.0.9 53", "10.0.0.9 53", 0),
        // Only the port of a VIP can be shared.
        ("10.0.0.8 53", "10.0.0.3 53", 0),
    ] {
        let masks = "nat_mask 255.255.255.0\n net_mask 255.255.255.0";
        let text = format!(
            "{INSTANCE}}}\nvirtual_server {listen} {{\n {masks}\n real_server {server} {{\n}}\n}}\n"
        );
        let service = only_service(&import_texts(&text, "").expect("it has a service"));
        assert_eq!(service.shared_ports.len(), expected, "{listen} to {server}");
    }
}

#[test]
fn stick_on_dst_becomes_one_writer_and_the_failback_is_reported() {
    let servers = " server c 10.0.0.5:80 check backup\n server a 10.0.0.3:80 check\n server b 10.0.0.4:80 check";
    let imported = listen(&format!(
        " stick-table type ip size 1\n stick on dst\n{servers}"
    ));
    let service = only_service(&imported);
    let backends: Vec<_> = service
        .backends
        .iter()
        .map(|backend| (&*backend.name, backend.backup))
        .collect();
    assert_eq!(backends, [("a", false), ("b", true), ("c", true)]);
    assert!(service.close_when_backend_returns && service.close_when_backend_down);
    assert!(
        matches!(&remarks(&imported, Severity::LeftOut)[..], [line] if line.contains("when_backend_returns"))
    );
    assert_eq!(
        config(&listen(&format!(" stick on dst if FALSE\n{servers}"))).disabled_services,
        ["web"]
    );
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

#[test]
fn the_cluster_is_not_named_after_a_role_or_one_of_several_services() {
    for (services, expected) in [
        ("shop", "shop"),
        ("master", "chinthe"),
        ("pg_primary", "chinthe"),
        ("a b", "chinthe"),
    ] {
        let section =
            |(name, port)| format!("listen {name}\n bind *:{port}\n server s 10.0.0.3:80\n");
        let text: String = services.split(' ').zip(80..).map(section).collect();
        assert_eq!(
            config(&import_texts("", &text).expect("it has a service"))
                .cluster
                .name,
            expected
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

#[test]
fn a_preempt_delay_that_is_no_number_makes_the_import_incomplete() {
    for (delay, is_complete) in [("0", true), ("30s", false)] {
        let instance = format!(
            "vrrp_instance v {{\n interface eth0\n preempt_delay {delay}\n virtual_ipaddress {{ 10.0.0.9 }}\n}}"
        );
        let imported = import_texts(&instance, "").expect("the file has a VIP");
        assert_eq!(
            remarks(&imported, Severity::LeftOut).is_empty(),
            is_complete,
            "{:?}",
            imported.report
        );
    }
}
