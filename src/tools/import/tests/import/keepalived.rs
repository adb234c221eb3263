//! Instances and virtual servers of keepalived.

use super::*;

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
