//! Scripts and other things that keepalived tracks or runs.

use super::*;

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

const PROXY: &str = "listen web\n  bind *:80\n  server a 10.0.0.5:80\n";

#[test]
fn a_vip_waits_as_long_as_keepalived_if_a_needless_failover_can_do_harm() {
    let elsewhere = PROXY.replace('*', "10.0.0.8");
    for (lines, haproxy, seconds, severity) in [
        ("", PROXY, None, Severity::Chosen),
        ("notify_master /bin/true", PROXY, Some(3), Severity::Chosen),
        ("advert_int 2", "", Some(6), Severity::Chosen),
        ("", &elsewhere, Some(3), Severity::Chosen),
        ("advert_int 4", "", Some(10), Severity::LeftOut),
    ] {
        let imported = import_texts(&format!("{INSTANCE}{lines}\n}}\n"), haproxy);
        let imported = imported.expect("the file has a VIP");
        let dead_interval = config(&imported).vips[0].dead_interval;
        assert_eq!(dead_interval.map(|time| time.as_secs()), seconds, "{lines}");
        let mut reported = remarks(&imported, severity);
        reported.retain(|line| line.contains("dead_interval"));
        assert_eq!(reported.len(), 1, "{lines}: {reported:?}");
    }
}

#[test]
fn a_required_haproxy_script_gets_no_weight_without_preemption() {
    let text = format!(
        "vrrp_script up {{\n script \"killall -0 haproxy\"\n}}\n{INSTANCE}  nopreempt\n  track_script {{\n    up\n  }}\n}}\n"
    );
    let imported = import_texts(&text, PROXY).expect("the file has a VIP");
    assert_eq!(config(&imported).vips[0].track, []);
}

#[test]
fn a_script_that_asks_the_stats_port_of_haproxy_is_replaced_by_its_services() {
    let haproxy = format!("{PROXY}frontend stats\n  mode http\n  bind *:1967\n  stats enable\n");
    for (port, checks) in [(1967, 0), (19670, 1), (80, 1)] {
        let text = format!(
            "vrrp_script up {{\n script \"/usr/bin/curl http://localhost:{port}/health\"\n weight -20\n}}\n{INSTANCE}  track_script {{\n    up\n  }}\n}}\n"
        );
        let config = config(&import_texts(&text, &haproxy).expect("the file has a VIP"));
        assert_eq!(config.checks.len(), checks, "{port}");
        assert_eq!(config.vips[0].track[0].weight, -20);
    }
}
