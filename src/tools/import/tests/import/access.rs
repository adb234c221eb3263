//! Rules that protect a service.

use super::*;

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
            " server s 10.0.0.3:5432 check check-ssl",
            "`verify` of server s",
        ),
        (
            " server s 10.0.0.3:5432 check check-ssl ca-file @system-ca",
            "`verify` of server s",
        ),
        (
            " server s 10.0.0.3:5432 check check-ssl ca-file ca.pem",
            "`ca-file` of server s",
        ),
        (
            " server s 10.0.0.3:5432 check check-ssl ca-file /ca.pem crl-file /crl.pem",
            "`crl-file` of server s",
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
            "127.0.0.1/32",
        ),
        (
            "connection reject if { src ::ffff:10.0.0.0/104 }",
            "",
            "10.0.0.0/8",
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
fn a_check_verifies_the_authority_and_the_name_that_haproxy_verifies() {
    let base = "\nglobal\n ca-base /certs/";
    let unverified = "\nglobal\n ssl-server-verify none";
    for (parameters, global, file, name) in [
        ("ca-file /ca", "", Some("/ca"), None),
        (
            "ca-file ca verifyhost a",
            base,
            Some("/certs/ca"),
            Some("a"),
        ),
        (
            "ca-file /ca verifyhost a check-sni b",
            base,
            Some("/ca"),
            Some("b"),
        ),
        ("ca-file /ca verifyhost a verify none", "", None, None),
        ("ca-file /ca", unverified, None, None),
        ("ca-file /ca verify required", unverified, Some("/ca"), None),
    ] {
        let server = format!(" server s 10.0.0.3:443 check check-ssl {parameters}{global}");
        let service = only_service(&listen(&server));
        let tls = &service.backends[0].check.tls;
        let found = tls.authorities.as_ref().and_then(|ca| ca.file.to_str());
        assert_eq!(
            (found, tls.server_name.as_deref()),
            (file, name),
            "{server}"
        );
    }
}
