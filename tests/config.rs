//! Validation of the configuration file: accepted values, and the message and hint for each kind of
//! mistake.

#[path = "config/hints.rs"]
mod hints;

use std::fmt::Write as _;
use std::net::IpAddr;
use std::time::Duration;

use chinthe_config::options::{Absent, SETTINGS, Setting};
use chinthe_config::{
    self as config, Balance, Config, Detail, Endpoint, LARGEST_FILE, MAX_NODES, MAX_VIP_ADDRESSES,
    MAX_VIPS, PerNode, Track, example, parse, warnings,
};
use chinthe_core::Tracked;
use proptest::prelude::*;

/// A valid configuration. The tables of mistakes and warnings replace one part of it.
const GOOD: &str = r#"[cluster]
name = "myweb"
seeds = ["192.168.56.21", "192.168.56.22"]

[cluster.nodes]
ha1 = "192.168.56.21"
ha2 = "192.168.56.22"

[[check]]
name = "chk_disk"
command = ["/bin/true"]

[[vip]]
name = "vi_1"
address = "192.168.56.69/24"
interface = "eth1"
priority = { ha1 = 101, ha2 = 100 }
track = [{ service = "myweb", weight = 2 }, { check = "chk_disk", weight = -10 }]

[[service]]
name = "myweb"
listen = ["0.0.0.0:80"]

[[service.backend]]
name = "web1"
address = "192.168.56.11:80"

[[service.backend]]
name = "web2"
address = "web2.example.net:80"
"#;

fn good() -> Config {
    valid(GOOD)
}

fn valid(text: &str) -> Config {
    match parse(text, "test.toml") {
        Ok((config, _)) => config,
        Err(problems) => panic!("refused:\n{problems}\n{text}"),
    }
}

fn errors(text: &str) -> String {
    match parse(text, "F").map(|(_, lints)| lints) {
        Ok(lints) => panic!("accepted with {lints:?}:\n{text}"),
        Err(problems) => problems.to_string(),
    }
}

fn lints(text: &str) -> String {
    let (_, lints) =
        parse(text, "F").unwrap_or_else(|problems| panic!("refused:\n{problems}\n{text}"));
    warnings("F", &lints)
}

/// `GOOD` with one part replaced.
fn with(from: &str, to: &str) -> String {
    assert!(GOOD.contains(from), "nothing to replace: {from}");
    GOOD.replacen(from, to, 1)
}

#[test]
fn a_single_writer_excludes_all_that_is_not_one_server_behind_the_proxy() {
    let file = |service: &str, backend: &str| {
        format!(
            "{GOOD}[[service]]\nname = 'db'\nlisten = ['0.0.0.0:5432']\n{service}\n\
             backend = [{{ name = 'a', address = '192.0.2.11:5432' }}, {{ name = 'b', {backend} }}]\n"
        )
    };
    let host = "address = 'db.example.net:5432'";
    valid(&file("balance = 'single'\nrejoin = true", host));
    assert!(errors(&file("rejoin = true", host)).contains("`rejoin` needs"));
    for (service, backend, excluded) in [
        ("protocol = 'udp'", host, "`protocol"),
        ("forward = 'kernel'", host, "`forward"),
        ("", "address = '192.0.2.12:1', backup = true", "`backup`"),
        ("", "addresses = ['192.0.2.12:1']", "`addresses`"),
        ("", "register = { from = ['192.0.2.0/24'] }", "`register`"),
        ("", "address = '_db._tcp.example.net'", "SRV"),
    ] {
        let found = errors(&file(&format!("balance = 'single'\n{service}"), backend));
        let expected = format!("`balance = \"single\"` excludes {excluded}");
        assert!(found.contains(&expected), "{found}");
    }
}

#[test]
fn a_valid_file_has_no_errors_and_no_warnings() {
    assert_eq!(lints(GOOD), "");
}

#[test]
fn the_proxy_serves_a_udp_service_with_forward_kernel_after_one_warning() {
    let service = "[[service]]\nname = 'dns'\nlisten = ['0.0.0.0:53']\nprotocol = 'udp'\ncheck = { type = 'udp' }\n\
                   backend = [{ name = 'a', address = '192.0.2.11:53' }]\n";
    let proxied = format!("{GOOD}{service}");
    let forwarded = format!("{GOOD}{service}forward = 'kernel'\n");
    assert_eq!(valid(&forwarded).services, valid(&proxied).services);
    let warnings = lints(&forwarded);
    assert!(
        warnings.matches("warning").count() == 1 && warnings.contains("is for TCP"),
        "{warnings}"
    );
}

#[test]
fn a_disabled_service_is_validated_but_takes_no_port_and_no_part_in_an_election() {
    let other = "[[service]]\nname = \"old\"\nenabled = false\nlisten = [\"0.0.0.0:80\"]\n";
    let tracked = with("weight = 2 }", "weight = 2 }, { service = \"old\" }");
    let config = valid(&format!("{tracked}{other}"));
    assert_eq!(config.services, good().services);
    assert_eq!(config.vips, good().vips);
    assert_eq!(config.disabled_services, ["old"]);
    let mistake = errors(&format!("{GOOD}{}", other.replace("0.0.0.0:80", "nowhere")));
    assert!(mistake.contains("`service.listen`"), "{mistake}");
}

#[test]
fn a_check_of_a_local_port_needs_a_weight_unless_it_tests_a_role() {
    for (check, weight, has_warning) in [
        ("port = 443", "0", true),
        ("port = 443", "-10", false),
        ("port = 179", "0", false),
        ("port = 443\npasses_on = 'one'", "0", false),
        ("port = 443\naddress = '192.0.2.1'", "0", false),
    ] {
        let text = with(
            "command = [\"/bin/true\"]",
            &format!("type = 'tcp'\n{check}"),
        );
        let text = text.replace("-10 }]", &format!("{weight} }}]\nlocal_ports = [443]"));
        assert_eq!(
            lints(&text).contains("has no weight"),
            has_warning,
            "{check}, {weight}"
        );
    }
}

#[test]
fn the_vips_of_a_group_cannot_have_different_rules() {
    let first = with("[[vip]]", "[[vip]]\ngroup = 'g'");
    let text = |line| {
        format!(
            "{first}[[vip]]\nname = 'z'\naddress = '10.0.0.1'\ninterface = 'eth2'\ngroup = 'g'\n{line}"
        )
    };
    assert_eq!(lints(&text("")), "");
    assert!(lints(&text("priority = 7")).contains("`priority` has no effect"));
    assert!(errors(&text("priority = 255")).contains("can't move with a `group`"));
    assert!(errors(&text("placement = 'spread'")).contains("exclude each other"));
    assert!(errors(&text("track = [{ service = 'myweb' }]")).contains("with another weight"));
}

#[test]
fn only_a_holder_that_spreads_can_do_so_by_source() {
    let text = |lines| {
        with(
            "interface = \"eth1\"",
            &format!("spread_by = 'source'\n{lines}"),
        )
    };
    assert_eq!(lints(&text("active = 'all'")), "");
    assert!(lints(&text("")).contains("`spread_by` has no effect"));
    assert!(
        errors(&text("active = 'all'\nannounce = 'route'")).contains("the router's multipath hash")
    );
}

#[test]
fn the_example_file_is_generated_from_the_table_of_options() {
    let committed = include_str!("../config/example.toml");
    if committed != example() {
        let fresh = std::env::temp_dir().join("chinthe-example.toml");
        std::fs::write(&fresh, example()).expect("the temp directory takes a file");
        panic!(
            "config/example.toml is out of date; to update it: cp {} config/example.toml",
            fresh.display()
        );
    }
    assert_eq!(lints(committed), "");
}

#[test]
fn options_with_their_default_value_can_be_left_out() {
    let whole = valid(&example());
    let mut without = example();
    for setting in SETTINGS {
        if let Absent::Default(text) = setting.absent {
            without = without.replace(&format!("\n{} = {text}\n", setting.key()), "\n");
        }
    }
    assert!(without.len() < example().len());
    assert_eq!(valid(&without), whole);
    let inline = without
        .replace("timeout = { connect = \"5s\", queue = \"5s\" }\n", "")
        .replace(
            "check = { type = \"tcp\", interval = \"2s\", fall = 3, rise = 2 }\n",
            "",
        );
    assert!(inline.len() + 100 < without.len());
    assert_eq!(valid(&inline), whole);
}

#[test]
fn the_example_file_has_every_option() {
    for setting in SETTINGS {
        let there = example().contains(setting.key());
        assert!(there, "{}", setting.path);
        assert!(setting.meaning.ends_with('.'), "{}", setting.path);
        let parent = setting
            .path
            .rsplit_once('.')
            .map_or("", |(parent, _)| parent);
        assert!(
            Setting::below(parent).any(|s| s.path == setting.path),
            "{}",
            setting.path
        );
    }
}

#[test]
fn the_names_of_a_forwarded_service_prefer_the_family_of_its_listeners() {
    use chinthe_config::Family;
    for (listen, expected) in [
        ("'0.0.0.0:80'", Family::PreferIpv4),
        ("'[::]:80'", Family::PreferIpv6),
        ("'0.0.0.0:80', '[::]:80'", Family::Any),
    ] {
        let config = valid(&format!(
            "[cluster]\nname = 'a'\nseeds = []\n\
             [[vip]]\nname = 'v'\naddresses = ['192.0.2.69', '2001:db8::69']\ninterface = 'eth1'\n\
             [[service]]\nname = 'db'\nlisten = [{listen}]\nforward = 'kernel'\n\
             backend = [{{ name = 'db', address = 'db.example:80' }}]"
        ));
        assert_eq!(config.services[0].backends[0].family, expected);
    }
}

#[test]
fn a_family_selects_addresses_and_only_a_preference_falls_back_to_the_others() {
    let four = "192.0.2.1:80".parse().unwrap();
    let six = "[2001:db8::1]:80".parse().unwrap();
    let file = |address: &str, family: &str| {
        format!(
            "{GOOD}[[service.backend]]\nname = 'x'\naddress = '{address}'\nfamily = '{family}'\n"
        )
    };
    for (word, found, expected) in [
        ("any", vec![four, six], Some(vec![four, six])),
        ("ipv4", vec![four, six], Some(vec![four])),
        ("ipv6", vec![four, six], Some(vec![six])),
        ("prefer-ipv4", vec![four, six], Some(vec![four])),
        ("prefer-ipv6", vec![four, six], Some(vec![six])),
        ("ipv4", vec![six], None),
        ("ipv6", vec![four], None),
        ("prefer-ipv4", vec![six], Some(vec![six])),
        ("prefer-ipv6", vec![four], Some(vec![four])),
    ] {
        let config = valid(&file("db:80", word));
        let family = config.services[0].backends.last().unwrap().family;
        assert_eq!(family.select("db", found).ok(), expected, "{word}");
    }
    let error = parse(&file("192.0.2.1:80", "ipv6"), "F").unwrap_err();
    assert!(error.to_string().contains("not of this family"), "{error}");
}

#[test]
fn options_have_the_documented_defaults() {
    let config = valid(
        "[cluster]\nname = \"c\"\nseeds = []\n[[check]]\nname = \"k\"\ncommand = [\"x\"]\n\
         [[vip]]\nname = \"v\"\naddress = \"10.0.0.1\"\ninterface = \"e\"\n\
         [[service]]\nname = \"s\"\nlisten = [\"*:80\"]\n[[service.backend]]\nname = \"b\"\naddress = \"h:1\"\n",
    );
    let Config {
        cluster,
        admin,
        metrics,
        proxy,
        checks,
        vips,
        services,
        ..
    } = config;
    assert_eq!(cluster.secret_file.to_str(), Some("/etc/chinthe/secret"));
    assert!(!cluster.needs_majority);
    assert!(cluster.nodes.is_empty());
    assert_eq!(
        admin.listen.map(|at| at.to_string()).as_deref(),
        Some("127.0.0.1:7781")
    );
    assert_eq!(
        admin.socket.as_deref().and_then(|p| p.to_str()),
        Some("/run/chinthe/admin.sock")
    );
    assert_eq!(admin.token_file, None);
    let shown = (
        metrics.detail,
        metrics.haproxy_compat,
        metrics.keepalived_compat,
    );
    assert_eq!(shown, (Detail::Full, false, false));
    assert_eq!(
        (
            proxy.workers,
            proxy.max_connections,
            proxy.congestion_control
        ),
        (None, None, None)
    );
    assert_eq!(proxy.backlog, 4096);
    let seconds = Duration::from_secs;
    assert_eq!(
        (checks[0].interval, checks[0].timeout),
        (seconds(2), seconds(2))
    );
    assert_eq!((checks[0].fall, checks[0].rise), (3, 2));
    assert_eq!(vips[0].priority, PerNode::all(100));
    assert_eq!(vips[0].preempt, PerNode::all(true));
    assert_eq!(vips[0].advertisement_interval, Duration::from_millis(100));
    assert_eq!(
        (vips[0].addresses[0].prefix, vips[0].track.len()),
        (None, 0)
    );
    let service = &services[0];
    assert_eq!(service.balance, Balance::RoundRobin);
    assert_eq!(service.listen[0].to_string(), "0.0.0.0:80");
    assert_eq!(service.max_connections, None);
    let timeout = service.timeout;
    assert_eq!(
        (timeout.connect, timeout.client, timeout.server),
        (seconds(5), seconds(3600), seconds(3600))
    );
    assert_eq!(
        (
            service.backends[0].check.interval,
            service.backends[0].check.timeout
        ),
        (seconds(2), seconds(2))
    );
    assert_eq!(
        (
            service.backends[0].check.fall,
            service.backends[0].check.rise
        ),
        (3, 2)
    );
    assert_eq!(service.backends[0].weight, 1);
    assert_eq!(
        service.backends[0].address,
        Endpoint::Name("h".into(), 1).into()
    );
}

#[test]
fn the_timeout_of_a_check_is_its_interval_by_default() {
    let text = with(
        "command = [\"/bin/true\"]",
        "command = [\"/bin/true\"]\ninterval = \"7s\"",
    );
    assert_eq!(valid(&text).checks[0].timeout, Duration::from_secs(7));
    let text = with(
        "[[service.backend]]",
        "check.interval = \"1500ms\"\n\n[[service.backend]]",
    );
    assert_eq!(
        valid(&text).services[0].backends[0].check.timeout,
        Duration::from_millis(1500)
    );
    let text = with(
        "[[service.backend]]",
        "check = { interval = \"2s\", timeout = \"1s\" }\n\n[[service.backend]]",
    );
    assert_eq!(
        valid(&text).services[0].backends[0].check.timeout,
        Duration::from_secs(1)
    );
}

#[test]
fn nodes_without_a_value_of_their_own_have_the_default() {
    let vip = &good().vips[0];
    assert_eq!(vip.priority.on("ha1"), Some(&101));
    assert_eq!(vip.priority.on("ha9"), Some(&100));
    let text = with(
        "interface = \"eth1\"",
        "interface = { ha1 = \"eth1\", ha3 = \"ens3\" }\npreempt = { ha2 = false }",
    );
    let vip = &valid(&text).vips[0];
    assert_eq!(vip.interface.on("ha3").map(String::as_str), Some("ens3"));
    assert_eq!(vip.interface.on("ha2"), None);
    assert_eq!(
        (vip.preempt.on("ha1"), vip.preempt.on("ha2")),
        (Some(&true), Some(&false))
    );
}

#[test]
fn track_refers_to_services_and_checks() {
    let Config {
        vips,
        services,
        checks,
        ..
    } = good();
    let track = &vips[0].track;
    let service = &services[0];
    let check = &checks[0];
    assert_eq!(
        track[0],
        Track {
            what: Tracked::Service(service.id),
            name: service.name.clone(),
            weight: 2,
            reverse: false
        }
    );
    assert_eq!(
        track[1],
        Track {
            what: Tracked::Check(check.id),
            name: check.name.clone(),
            weight: -10,
            reverse: false
        }
    );
}

#[test]
fn seeds_are_addresses_or_names_with_or_without_port() {
    let seeds = r#"["10.0.0.1", "10.0.0.2:7000", "ha3", "ha4.example.net:7001", "2001:db8::1", "[2001:db8::2]:7002", "[2001:db8::3]"]"#;
    let text = with(r#"["192.168.56.21", "192.168.56.22"]"#, seeds);
    let address = |text: &str| Endpoint::Address(text.parse().expect("an address"));
    assert_eq!(
        valid(&text).cluster.seeds,
        [
            address("10.0.0.1:7780"),
            address("10.0.0.2:7000"),
            Endpoint::Name("ha3".into(), 7780),
            Endpoint::Name("ha4.example.net".into(), 7001),
            address("[2001:db8::1]:7780"),
            address("[2001:db8::2]:7002"),
            address("[2001:db8::3]:7780"),
        ]
    );
}

#[test]
fn a_backend_can_have_the_name_of_service_records() {
    let text = with("\"192.168.56.11:80\"", "\"_postgresql._tcp.db.example\"");
    let address = &valid(&text).services[0].backends[0].address;
    assert_eq!(
        *address,
        Endpoint::Service("_postgresql._tcp.db.example".into()).into()
    );
    assert_eq!(address.host().as_deref(), Some("db.example"));
}

#[test]
fn empty_text_turns_the_admin_addresses_off() {
    let text = format!("[admin]\nlisten = \"\"\nsocket = \"\"\n{GOOD}");
    let admin = valid(&text).admin;
    assert_eq!((admin.listen, admin.socket), (None, None));
}

#[test]
fn a_vip_can_have_several_addresses() {
    let text = with(
        "address = \"192.168.56.69/24\"",
        "addresses = [\"192.168.56.69\", \"192.168.56.70/32\"]",
    );
    let addresses = &valid(&text).vips[0].addresses;
    let ips: Vec<IpAddr> = addresses.iter().map(|address| address.ip).collect();
    assert_eq!(
        ips,
        [
            "192.168.56.69".parse::<IpAddr>().expect("one"),
            "192.168.56.70".parse().expect("one")
        ]
    );
    assert_eq!((addresses[0].prefix, addresses[1].prefix), (None, Some(32)));
}

#[test]
fn the_outer_addresses_of_a_subnet_without_broadcast_can_be_vips() {
    for address in [
        "192.0.2.0/31",
        "192.0.2.255/31",
        "192.0.2.0/32",
        "192.0.3.0/23",
        "2001:db8::/127",
        "2001:db8::ffff/112",
    ] {
        assert_eq!(
            valid(&with("192.168.56.69/24", address)).vips[0]
                .addresses
                .len(),
            1,
            "{address}"
        );
    }
}

#[test]
fn only_the_address_owner_can_share_its_own_address() {
    let own = with("192.168.56.69/24", "192.168.56.21/24");
    assert_eq!(
        errors(&own.replace("ha2 = 100", "ha2 = 255"))
            .lines()
            .count(),
        2,
        "this is not the address of ha2"
    );
    assert_eq!(
        valid(&own.replace("ha1 = 101", "ha1 = 255")).vips[0]
            .priority
            .on("ha1"),
        Some(&255)
    );
    let unnamed = own.replace("ha1 = \"192.168.56.21\"\n", "");
    assert!(errors(&unnamed).contains("a node in `seeds`"));
    assert!(errors(&unnamed.replace("ha2 = 100", "ha2 = 255")).contains("a node in `seeds`"));
    valid(&unnamed.replace("ha1 = 101", "ha1 = 255"));
}

#[test]
fn the_numbers_of_backends_and_of_checks_are_limited() {
    let backend = |n| {
        format!(
            "[[service.backend]]\nname = 'x{n}'\naddress = '10.0.0.1:{}'\n",
            1 + n
        )
    };
    let service = "[[service]]\nname = 'many'\nlisten = ['0.0.0.0:2000']\n";
    let others: usize = good()
        .services
        .iter()
        .map(|service| service.backends.len())
        .sum();
    let backends = |count| {
        [
            GOOD,
            service,
            &(others..count).map(backend).collect::<String>(),
        ]
        .concat()
    };
    valid(&backends(config::MAX_BACKENDS));
    assert!(
        errors(&backends(config::MAX_BACKENDS + 1))
            .contains("10001 backends are more than the limit of 10000")
    );
    let checks =
        (0..=config::MAX_CHECKS).map(|n| format!("[[check]]\nname = 'x{n}'\ncommand = ['true']\n"));
    assert!(
        errors(&(GOOD.to_owned() + &checks.collect::<String>()))
            .contains("checks are more than the limit of 1000")
    );
}

#[test]
fn the_number_of_vips_and_of_their_addresses_is_limited() {
    let vips = |count: usize| {
        let vip = |n: usize| {
            format!(
                "[[vip]]\nname = \"v{n}\"\naddress = \"10.0.{}.{}\"\ninterface = \"e\"\n",
                n / 200,
                1 + n % 200
            )
        };
        GOOD.to_owned() + &(1..count).map(vip).collect::<String>()
    };
    assert_eq!(valid(&vips(MAX_VIPS)).vips.len(), MAX_VIPS);
    assert!(errors(&vips(MAX_VIPS + 1)).contains("the limit of 500"));
    let addresses = |count: usize| {
        let all: Vec<String> = (0..count)
            .map(|n| format!("\"10.0.{}.{}\"", n / 200, 1 + n % 200))
            .collect();
        with(
            "address = \"192.168.56.69/24\"",
            &format!("addresses = [{}]", all.join(", ")),
        )
    };
    assert_eq!(
        valid(&addresses(MAX_VIP_ADDRESSES)).vips[0].addresses.len(),
        MAX_VIP_ADDRESSES
    );
    assert!(errors(&addresses(MAX_VIP_ADDRESSES + 1)).contains("the limit of 1000"));
}

#[test]
fn each_mistake_has_its_message_and_hint() {
    // Each case: the replaced part, its replacement, and the expected messages.
    let table = include_str!("config/mistakes.txt");
    let mut wrong = String::new();
    let mut count = 0;
    for case in table
        .split("\n====\n")
        .map(str::trim)
        .filter(|case| !case.is_empty())
    {
        let [from, to, expected] = case.split("\n--\n").collect::<Vec<_>>()[..] else {
            panic!("a case has three parts:\n{case}");
        };
        count += 1;
        let found = errors(&with(&from.replace("\\n", "\n"), &to.replace("\\n", "\n")));
        if found.trim() != expected.trim() {
            let _ = writeln!(wrong, "{from}\n--\n{to}\n--\n{}\n====", found.trim());
        }
    }
    assert!(count > 60, "{count}");
    assert!(wrong.is_empty(), "found instead:\n{wrong}");
}

#[test]
fn each_warning_has_its_message_and_hint() {
    let table = include_str!("config/warnings.txt");
    let mut wrong = String::new();
    for case in table
        .split("\n====\n")
        .map(str::trim)
        .filter(|case| !case.is_empty())
    {
        let [from, to, expected] = case.split("\n--\n").collect::<Vec<_>>()[..] else {
            panic!("a case has three parts:\n{case}");
        };
        let found = lints(&with(&from.replace("\\n", "\n"), &to.replace("\\n", "\n")));
        if found.trim() != expected.trim() {
            let _ = writeln!(wrong, "{from}\n--\n{to}\n--\n{}\n====", found.trim());
        }
    }
    assert!(wrong.is_empty(), "found instead:\n{wrong}");
}

#[test]
fn a_deny_that_leaves_no_client_and_a_network_with_host_bits_are_warnings() {
    const ALL: &str = "refuses all clients";
    const BITS: &str = "10.9.3.1/2 has host bits: it stands for all of 0.0.0.0/2";
    for (options, expected) in [
        ("allow = ['10.9.3.0/24']\ndeny = ['0.0.0.0/0']", Some(ALL)),
        (
            "allow = ['10.0.0.0/24', 'fd00::/8']\ndeny = ['10.0.0.128/25', '10.0.0.0/25']",
            Some(ALL),
        ),
        ("deny = ['0.0.0.0/0']", Some(ALL)),
        ("deny = ['0.0.0.0/0']\naccept_proxy = ['10.0.0.1']", None),
        ("allow = ['10.0.0.0/24']\ndeny = ['10.0.0.0/25']", None),
        (
            "allow = ['10.0.0.0/24', '10.1.0.1']\ndeny = ['10.0.0.0/16']",
            None,
        ),
        ("allow = ['10.9.3.1/2']", Some(BITS)),
        ("deny = ['10.9.3.1/2']", Some(BITS)),
        ("accept_proxy = ['10.9.3.1/2']", Some(BITS)),
    ] {
        let found = lints(&format!(
            "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 'web'\nlisten = ['0.0.0.0:80']\n\
             backend = [{{ name = 'b', address = '10.0.0.3:80' }}]\n{options}\n"
        ));
        assert!(
            expected.map_or(found.is_empty(), |text| found.contains(text)),
            "{options}: {found}"
        );
    }
}

#[test]
fn an_address_without_a_listener_is_a_warning_if_its_vip_is_meant_for_services() {
    for (listen, options, is_reported) in [
        ("[::]:80", "track = [{ service = 'web' }]", true),
        ("10.0.0.8:80", "", true),
        ("0.0.0.0:80", "track = [{ service = 'web' }]", false),
        ("10.0.0.8:80", "local_ports = [443]", false),
        ("[::]:80", "", false),
    ] {
        let found = lints(&format!(
            "cluster = {{ name = 'c', seeds = [] }}\nservice = [{{ name = 'web', listen = ['{listen}'] }}]\n\
             [[vip]]\nname = 'v'\naddresses = ['10.0.0.8', '10.0.0.9']\n{options}"
        ));
        assert_eq!(
            found.contains("no service listens at 10.0.0.9"),
            is_reported,
            "{listen} {options}: {found}"
        );
    }
}

#[test]
fn all_mistakes_are_reported_in_the_files_order() {
    let text = with("name = \"myweb\"", "nmae = \"myweb\"")
        .replace("weight = 2", "weight = 300")
        .replace("192.168.56.11:80", "192.168.56.11")
        .replace("interface = \"eth1\"", "interface = 1")
        .replace("listen = [\"0.0.0.0:80\"]", "listen = []");
    let problems = parse(&text, "F").expect_err("five mistakes");
    let lines: Vec<usize> = problems.list.iter().map(|problem| problem.line).collect();
    assert_eq!(lines, [1, 2, 16, 18, 22, 26]);
    assert!(
        problems.list.iter().all(|problem| problem.hint.is_some()),
        "{problems}"
    );
}

#[test]
fn a_syntax_error_hides_no_other_mistake_and_causes_no_wrong_one() {
    let text = with("name = \"myweb\"", "name = myweb")
        .replace("interface = \"eth1\"", "interfaze = \"eth1\"");
    assert_eq!(
        errors(&text),
        "error: F:2:8: string values must be quoted\n\
         hint: put it in quotes: \"myweb\"\n\
         error: F:16:1: unknown key `interfaze` in `vip`\n\
         hint: did you mean `interface`?\n"
    );
}

#[test]
fn a_too_large_file_is_refused() {
    let text = format!("{GOOD}#{}", "x".repeat(LARGEST_FILE));
    let text = errors(&text);
    assert!(
        text.starts_with("error: F:1:1: the file has more than 8388608 bytes"),
        "{text}"
    );
}

#[test]
fn a_large_file_with_many_mistakes_is_validated_quickly() {
    let mut text = GOOD.to_owned();
    while text.len() < 200_000 {
        text.push_str(
            "[[vip]]\nname = \"v\"\ntrack = [{ service = \"mywep\" }, { check = \"no\" }]\nx = 1\n",
        );
    }
    assert!(errors(&text).len() > 100_000);
    let deep = "a.".repeat(100_000) + "a = 1";
    errors(&deep);
    errors(&format!("a = {}", "[".repeat(100_000)));
}

#[test]
fn the_idle_timeouts_depend_on_the_protocol_and_a_value_in_the_file_always_applies() {
    let seconds = Duration::from_secs;
    let service = |options: &str| {
        let head = "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 's'\nlisten = ['*:80']";
        valid(&format!("{head}\n{options}")).services.remove(0)
    };
    let tcp = service("timeout.server = '1h'").timeout;
    assert_eq!(
        (tcp.client, tcp.client_before_data),
        (seconds(3600), Some(seconds(50)))
    );
    assert_eq!((tcp.server, tcp.server_before_data), (seconds(3600), None));
    let udp = service("protocol = 'udp'").timeout;
    assert_eq!((udp.client, udp.server), (seconds(50), seconds(50)));
    for (options, half_closed) in [
        ("", Some(3600)),
        ("timeout = { client = '50s', server = '50s' }", None),
        ("timeout = { client = '50s' }", Some(3600)),
        ("timeout = { client = '2s', server = '9s' }", Some(9)),
    ] {
        assert_eq!(
            service(options).half_closed_timeout(),
            half_closed.map(seconds),
            "{options}"
        );
    }
}

#[test]
fn ten_thousand_backends_fit_with_the_longest_names_and_with_options() {
    let host = ["a".repeat(62).as_str(); 4].join(".");
    let backend = |number| {
        format!(
            "\n[[service.backend]]\nname = '{number:063}'\naddress = '{host}:{number}'\nweight = 100\n\
             max_connections = 10000\nbackup = false\nfamily = 'prefer-ipv4'\nsend_proxy = 'v2'\n\
             check = {{ port = 8008, interval = '500ms' }}\n"
        )
    };
    let backends: String = (3..=config::MAX_BACKENDS).map(backend).collect();
    let config = parse(&(GOOD.to_owned() + &backends), "F").map(|(config, _)| config);
    let count = config.map(|config| config.services[0].backends.len());
    assert_eq!(count, Ok(config::MAX_BACKENDS));
}

#[test]
fn each_of_40000_mistakes_in_a_line_has_its_column() {
    let list = format!("deny = [{}]\nlisten", "'ü',".repeat(40_000));
    let problems = parse(&with("listen", &list), "F").expect_err("no entry is an address");
    let columns = problems.list.iter().map(|problem| problem.column);
    assert!(columns.eq((9..).step_by(4).take(40_000)));
    let report = config::ErrorReport::from(problems).to_string();
    assert_eq!(report.lines().count(), 80_000);
}

#[test]
fn a_file_of_millions_of_signs_or_with_too_many_mistakes_is_not_read_to_its_end() {
    assert!(
        errors(&",".repeat(2_000_000)).starts_with("error: F:1:1: the file has more than 1500000")
    );
    let text = errors(&format!("cluster.seeds = [{}]", "1,".repeat(60_000)));
    assert_eq!(text.matches("error: ").count(), 50_001);
    assert!(text.contains("the search has stopped after 50000 mistakes"));
}

#[test]
fn an_empty_file_is_named() {
    assert!(errors(" \r\n").starts_with("error: F:1:1: the file is empty"));
}

#[test]
fn a_duration_can_have_a_fraction_and_a_port_needs_no_address() {
    let service = |lines: &str| valid(&with("listen = [\"0.0.0.0:80\"]", lines));
    assert_eq!(
        service("listen = ['80', '90-91']\ntimeout = { connect = '1.5s', client = '0.025h' }"),
        service(
            "listen = ['0.0.0.0:80', '*:90-91']\ntimeout = { connect = '1500ms', client = '90s' }"
        ),
    );
}

#[test]
fn a_duration_can_have_days_several_units_and_their_longer_names() {
    let parse = |text| config::parse_duration(text, Duration::ZERO, Duration::from_secs(1 << 30));
    for (text, milliseconds) in [
        ("7d", 604_800_000),
        ("1h30m", 5_400_000),
        ("1h 30min", 5_400_000),
        ("30min", 1_800_000),
        ("100000s", 100_000_000),
        ("0.30000000000000004s", 300),
    ] {
        assert_eq!(
            parse(text),
            Ok(Duration::from_millis(milliseconds)),
            "{text}"
        );
    }
    for text in [
        "", "-1s", "1s ago", "1,500ms", "1:30:00", "1mo", "1h30", "PT1H", "1.s", "1é",
    ] {
        assert!(parse(text).is_err(), "{text}");
    }
}

#[test]
fn an_ipv4_client_in_the_notation_of_ipv6_is_that_ipv4_client() {
    let lists = "allow = ['::ffff:10.0.0.0/104']\ndeny = ['::ffff:10.0.0.1']\n\
                 accept_proxy = ['::ffff:a00:2']\nlisten";
    let config = valid(&with("listen", lists));
    let service = &config.services[0];
    let admitted = [[10, 0, 0, 1], [10, 0, 0, 2], [10, 0, 0, 3], [11, 0, 0, 3]]
        .map(|client| service.admits_directly(client.into()));
    assert_eq!(admitted, [false, false, true, false]);
}

#[test]
fn the_digest_has_32_bytes() {
    let digest = config::digest(&good());
    assert_eq!(config::hex(&digest).len(), 64);
}

proptest! {
    #[test]
    fn no_text_causes_a_panic(text in ".{0,400}") {
        let _ = parse(&text, "F").map_err(|problems| problems.to_string());
    }

    #[test]
    fn no_change_of_a_valid_file_causes_a_panic(
        at in 0..GOOD.len(), cut in 0_usize..40, insert in "[\\[\\]{}=\"'a-z0-9.:/#\n é-]{0,12}"
    ) {
        let end = (at + cut).min(GOOD.len());
        let text = format!("{}{insert}{}", &GOOD[..at], &GOOD[end..]);
        if let Err(problems) = parse(&text, "F") {
            prop_assert!(!problems.list.is_empty());
            for problem in &problems.list {
                prop_assert!(problem.line >= 1 && problem.column >= 1);
            }
            prop_assert!(problems.to_string().starts_with("error: F:"));
        }
    }
}

#[test]
fn a_file_can_name_64_nodes() {
    let nodes = |count: usize| {
        let lines: Vec<String> = (1..=count)
            .map(|node| format!("ha{node} = '192.0.2.{node}'"))
            .collect();
        format!(
            "[cluster]\nname = 'a'\nseeds = []\n[cluster.nodes]\n{}\n",
            lines.join("\n")
        )
    };
    assert_eq!(valid(&nodes(MAX_NODES)).cluster.nodes.len(), 64);
    assert!(errors(&nodes(MAX_NODES + 1)).contains("65 nodes are more than the limit of 64"));
}

#[test]
fn a_file_with_removed_options_loads_with_a_warning_for_each() {
    let file = |[proxy, vip]: [&str; 2]| {
        let text = format!(
            "[cluster]\nname = 'c'\nseeds = ['192.0.2.1']\n[proxy]\n{proxy}\n\
             [[vip]]\nname = 'v'\naddress = '192.0.2.9'\ninterface = 'eth1'\n{vip}\n"
        );
        parse(&text, "F").expect("the file loads")
    };
    let (config, warnings) = file([
        "spin = '50us'\nsplice = false",
        "preempt_when_connections_below = 5",
    ]);
    assert_eq!(config, file(["", ""]).0);
    assert_eq!(
        warnings
            .iter()
            .map(|warning| warning.line)
            .collect::<Vec<_>>(),
        [5, 6, 11]
    );
    assert_eq!(
        warnings[0].message,
        "`proxy.spin` was removed in 0.3.0, and has no effect"
    );
}

#[test]
fn an_address_owner_is_refused_with_a_majority() {
    let owner = with("ha1 = 101", "ha1 = 255");
    valid(&owner);
    let text = owner.replace("[cluster.nodes]", "quorum = 'majority'\n[cluster.nodes]");
    assert!(errors(&text).starts_with("error: F:18:12: priority 255 excludes `quorum"));
}

#[test]
fn the_hang_timeout_covers_the_longest_dead_interval_and_a_group_shares_its_longest() {
    let parse = |cluster: &str, dead_interval: &str| {
        let text = format!(
            "[cluster]\nname = 'c'\nseeds = []\n{cluster}\n\
             [[vip]]\nname = 'a'\naddress = '10.0.0.1'\ninterface = 'eth0'\ngroup = 'g'\n\
             [[vip]]\nname = 'b'\naddress = '10.0.0.2'\ninterface = 'eth0'\ngroup = 'g'\n\
             dead_interval = '{dead_interval}'"
        );
        chinthe_config::parse(&text, "F").map(|(config, _)| config)
    };
    for (cluster, dead_interval, seconds) in [
        ("", "1s", 2),
        ("", "6s", 6),
        ("hang_timeout = '7s'", "6s", 7),
    ] {
        let config = parse(cluster, dead_interval).expect("the file is valid");
        assert_eq!(config.cluster.hang_timeout.as_secs(), seconds);
        assert_eq!(config.vips[0].dead_interval, config.vips[1].dead_interval);
    }
    let error = parse("hang_timeout = '2s'", "3s").expect_err("the timeout is too short");
    let expected =
        "F:4:16: `hang_timeout` is shorter than the longest `dead_interval`, which is 3s";
    assert!(error.to_string().contains(expected), "{error}");
}

#[test]
fn a_vip_with_a_notify_command_and_its_group_wait_three_seconds_by_default() {
    let notify = "notify_master = ['/bin/true']";
    for (cluster, first, second, expected) in [
        ("", "", "", (None, 2000)),
        ("", "", notify, (Some(3000), 3000)),
        ("hang_timeout = '5s'", notify, "", (Some(3000), 5000)),
        ("hang_timeout = '1s'", notify, "", (Some(1000), 1000)),
        ("hang_timeout = '100ms'", notify, "", (None, 100)),
        ("", "dead_interval = '150ms'", notify, (Some(150), 2000)),
    ] {
        let text = format!(
            "[cluster]\nname = 'c'\nseeds = []\n{cluster}\n\
             [[vip]]\nname = 'a'\naddress = '10.0.0.1'\ninterface = 'eth0'\ngroup = 'g'\n{first}\n\
             [[vip]]\nname = 'b'\naddress = '10.0.0.2'\ninterface = 'eth0'\ngroup = 'g'\n{second}\n\
             [[vip]]\nname = 'c'\naddress = '10.0.0.3'\ninterface = 'eth0'"
        );
        let (config, _) = chinthe_config::parse(&text, "F").expect("the file is valid");
        let waits = config
            .vips
            .iter()
            .map(|vip| vip.dead_interval.map(|wait| wait.as_millis()));
        assert_eq!(
            waits.collect::<Vec<_>>(),
            [expected.0, expected.0, None],
            "{text}"
        );
        assert_eq!(
            config.cluster.hang_timeout.as_millis(),
            expected.1,
            "{text}"
        );
    }
}

#[test]
fn a_port_after_a_colon_gets_the_hint_to_listen_at_all_addresses() {
    let text =
        errors("[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 's'\nlisten = [':80']\n");
    assert!(text.contains("add the address: \"0.0.0.0:80\""), "{text}");
}
