//! Node names, priorities and the files of several nodes.

use super::*;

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
                .all(|line| line.severity <= Severity::Chosen)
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
        let mut open = imported
            .report
            .iter()
            .filter(|line| line.severity >= Severity::LeftOut);
        assert!(
            open.all(|line| line.file == "empty.cfg"),
            "{:?}",
            imported.report
        );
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

#[test]
fn a_limit_of_a_server_is_left_to_decide_if_the_vips_prefer_different_nodes() {
    let decisions = |second_priority: u8, limit: &str| {
        let second = |priority| {
            format!(
                "vrrp_instance vi_2 {{\n interface eth1\n virtual_router_id 102\n priority {priority}\n virtual_ipaddress {{ 192.168.56.70 }}\n}}\n"
            )
        };
        let nodes = [
            HA1.to_owned() + &second(101),
            HA2.to_owned() + &second(second_priority),
        ];
        let haproxy = HAPROXY.replace("192.168.56.11:80", &format!("192.168.56.11:80 {limit}"));
        let imported = import(
            &files(&[
                ("keepalived-ha1.conf", &nodes[0]),
                ("keepalived-ha2.conf", &nodes[1]),
            ]),
            &files(&[("haproxy.cfg", &haproxy)]),
        );
        let imported = imported.expect("the files have a VIP");
        assert_eq!(config(&imported).services.len(), 1);
        remarks(&imported, Severity::Decide)
    };
    assert_eq!(decisions(100, "maxconn 20"), [""; 0]);
    assert_eq!(decisions(102, ""), [""; 0]);
    let lines = decisions(102, "maxconn 20");
    assert!(
        matches!(&lines[..], [line] if line.contains("`maxconn` now counts for all nodes together")),
        "{lines:?}"
    );
}

#[test]
fn a_vip_outside_the_subnet_of_the_nodes_is_said_to_lose_its_prefix() {
    for (address, count) in [
        ("203.0.113.1/24", 1),
        ("203.0.113.1/32", 0),
        ("10.0.0.9/24", 0),
    ] {
        let imported = import_pair("", address, &[("a", 1), ("b", 2)]).unwrap();
        let tasks = remarks(&imported, Severity::ToDo);
        let found = tasks.iter().filter(|line| line.contains("as a /32"));
        assert_eq!(found.count(), count, "{address}");
    }
}
