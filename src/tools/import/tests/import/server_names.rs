//! `use_backend` rules about the TLS server name.

use super::*;

const WAIT: &str =
    " tcp-request inspect-delay 5s\n tcp-request content accept if { req.ssl_hello_type 1 }\n";

fn frontend(rules: &str) -> Imported {
    let backends =
        ["a", "b", "c"].map(|name| format!("backend {name}\n server s 10.0.0.3:443 check\n"));
    let text = format!("frontend tls\n bind *:443\n{rules}\n{}", backends.concat());
    import_texts("", &text).expect("the file has services")
}

/// The enabled services, each as `NAME=SERVER_NAMES`.
fn services(imported: &Imported) -> String {
    let services = config(imported).services.into_iter();
    let texts =
        services.map(|service| format!("{}={}", service.name, service.server_names.join(",")));
    texts.collect::<Vec<_>>().join(" ")
}

#[test]
fn the_usual_spellings_of_a_server_name_are_converted() {
    for (rules, expected) in [
        (
            " use_backend a if { req.ssl_sni -i A.org b.org }",
            "tls-a=a.org,b.org",
        ),
        (
            " use_backend a if { req_ssl_sni a.org } || { req.ssl_sni,lower -m str b.org }",
            "tls-a=a.org,b.org",
        ),
        (
            " use_backend a if { req.ssl_sni -m end -i .a.org }\n default_backend b",
            "tls= tls-a=*.a.org",
        ),
        (
            " use_backend a if { req.ssl_sni -i a.org a.org. }",
            "tls-a=a.org",
        ),
        (
            " acl x req.ssl_sni -i a.org\n acl x req.ssl_sni -m end .a.org\n use_backend a if x",
            "tls-a=a.org,*.a.org",
        ),
        (
            " acl tls req.ssl_hello_type 1\n use_backend a if tls { req.ssl_sni a.org }\n use_backend b",
            "tls= tls-a=a.org",
        ),
        (
            " use_backend a if { req.ssl_sni a.org }\n use_backend b if { req.ssl_sni b.org }\n default_backend b",
            "tls= tls-a=a.org",
        ),
        (
            " tcp-request content reject\n use_backend a if { req.ssl_sni a.org }",
            "tls-a=a.org",
        ),
    ] {
        let imported = frontend(&format!("{WAIT}{rules}"));
        assert_eq!(services(&imported), expected, "{rules}");
        assert!(imported.is_complete(), "{rules}: {:?}", imported.report);
    }
}

#[test]
fn a_pattern_that_matches_other_names_than_in_haproxy_makes_the_import_incomplete() {
    for (test, expected, reason) in [
        (
            "req.ssl_sni -i -m end a.org",
            "tls-a=*.a.org,a.org",
            "whole labels",
        ),
        ("req.ssl_sni A.org", "tls-a=a.org", "letter case"),
        (
            "req.ssl_sni,lower -m end .A.org",
            "tls-a=*.a.org",
            "letter case",
        ),
    ] {
        for rules in [
            format!(" use_backend a if {{ {test} }}"),
            format!(" acl X {test}\n use_backend a if X"),
        ] {
            let imported = frontend(&format!("{WAIT}{rules}"));
            assert_eq!(services(&imported), expected, "{rules}");
            let left_out = remarks(&imported, Severity::LeftOut);
            assert!(
                matches!(&left_out[..], [line] if line.contains(reason)),
                "{rules}: {left_out:?}"
            );
        }
    }
}

#[test]
fn the_first_rule_that_matches_a_name_keeps_it() {
    let wide = " use_backend a if { req.ssl_sni -m end .a.org }\n";
    let narrow = " use_backend b if { req.ssl_sni x.a.org }\n";
    let of = |rules: [&str; 3]| services(&frontend(&rules.concat()));
    assert_eq!(of([WAIT, wide, narrow]), "tls-a=*.a.org");
    assert_eq!(of([WAIT, narrow, wide]), "tls-b=x.a.org tls-a=*.a.org");
    assert_eq!(
        of([narrow, wide, " default_backend b"]),
        "tls= tls-b=x.a.org tls-a=*.a.org"
    );
}

#[test]
fn a_rule_that_refuses_other_protocols_concerns_only_the_default_service() {
    let imported = frontend(
        " tcp-request content reject if !{ req.ssl_hello_type 1 }\n use_backend a if { req.ssl_sni a.org }\n default_backend b",
    );
    assert_eq!(services(&imported), "tls-a=a.org");
    let imported = frontend(
        " tcp-request content reject if { req.ssl_hello_type 1 }\n use_backend a if { req.ssl_sni a.org }",
    );
    assert_eq!(services(&imported), "");
}

#[test]
fn any_other_condition_disables_all_services_of_the_frontend() {
    for condition in [
        "if { req.ssl_sni -m reg ^a }",
        "if { req.ssl_sni -f /etc/names }",
        "if { req.ssl_sni *.a.org }",
        "if { req.ssl_sni a.org:443 }",
        "if !{ req.ssl_sni a.org }",
        "unless { req.ssl_sni a.org }",
        "if { req.ssl_sni a.org } { src 10.0.0.0/8 }",
        "if { req.ssl_hello_type 1 }",
    ] {
        let rules = format!(
            "{WAIT} use_backend a {condition}\n use_backend b if {{ req.ssl_sni b.org }}\n default_backend c"
        );
        assert_eq!(services(&frontend(&rules)), "", "{condition}");
    }
}

#[test]
fn a_shorter_wait_for_the_hello_is_reported() {
    for (delay, count) in [("500ms", 1), ("5s", 0)] {
        let imported = frontend(&format!(
            " tcp-request inspect-delay {delay}\n use_backend a if {{ req.ssl_sni a.org }}\n default_backend b"
        ));
        let tasks = remarks(&imported, Severity::ToDo);
        let found = tasks.iter().filter(|line| line.contains("waits 5 s"));
        assert_eq!(found.count(), count, "{delay}");
    }
}
