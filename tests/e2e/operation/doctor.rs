//! `chinthe doctor` on a healthy cluster, and the typical mistakes: the first command that an
//! operator runs names the cause.

use std::error::Error;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use chinthe_lab::{Lab, LabError, Node, Sandbox};

use crate::election::wall_clock;
use crate::support::cluster::{self, DEFAULT_CONFIG, VIP, WAIT_TIMEOUT, has_vip, is_ready};
use crate::support::echo::listen_on;
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::host;
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_host_without_mistakes_has_no_errors_before_and_after_the_start),
    test_fn!(a_wrong_interface_is_named_by_doctor).long(),
    test_fn!(a_port_in_use_is_named_by_doctor).long(),
    test_fn!(a_published_port_in_local_ports_is_named_by_doctor).long(),
    test_fn!(another_secret_is_named_by_doctor).long(),
    test_fn!(a_clock_that_is_wrong_is_named_by_doctor).long(),
    test_fn!(a_typo_and_a_missing_priority_are_named_by_check).long(),
    test_fn!(a_vip_of_another_subnet_is_named_by_doctor).long(),
    test_fn!(a_firewall_between_the_nodes_is_named_by_doctor).long(),
    test_fn!(a_closed_port_is_named_by_doctor_with_a_command_that_opens_it),
    test_fn!(a_vip_that_is_used_elsewhere_is_named_by_doctor).long(),
    test_fn!(the_warning_about_ping_ends_when_its_hint_is_followed).long(),
    test_fn!(two_nodes_with_one_name_are_named_by_doctor).long(),
];

/// Two nodes without running daemons.
fn prepare(sandbox: Sandbox) -> Result<Lab, LabError> {
    cluster::default_cluster(sandbox).without_daemons().start()
}

/// Runs a command on a node. Returns its exit status and its output.
fn run(node: &Node, words: &[&str]) -> Result<(Option<i32>, String), Box<dyn Error>> {
    let output = node.command().args(words).output()?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    eprintln!("{} $ chinthe {}\n{text}", node.name(), words.join(" "));
    Ok((output.status.code(), text))
}

fn doctor(node: &Node) -> Result<(Option<i32>, String), Box<dyn Error>> {
    let file = node.config().to_str().ok_or("the path is text")?;
    run(node, &["doctor", "--config", file, "--node", node.name()])
}

/// `chinthe doctor` on ha1 must end with `status`, and with a line of this level that contains the
/// words and has a hint.
fn assert_finds(lab: &Lab, status: i32, level: &str, words: &str) -> Outcome {
    let (code, text) = doctor(lab.node("ha1")?)?;
    let mut lines = text
        .lines()
        .skip_while(|line| !(line.starts_with(level) && line.contains(words)));
    assert!(
        lines.next().is_some(),
        "no {level} with {words:?} in:\n{text}"
    );
    assert!(
        lines
            .find(|line| !line.trim_start().starts_with("also: "))
            .is_some_and(|line| line.trim_start().starts_with("hint: ")),
        "{text}"
    );
    assert_eq!(code, Some(status), "{text}");
    Ok(())
}

fn rewrite(lab: &Lab, text: String) -> Outcome {
    Ok(fs::write(lab.node("ha1")?.config(), text)?)
}

/// Starts ha2 and waits until it holds the VIP.
fn start_ha2(lab: &Lab) -> Outcome {
    let ha2 = lab.node("ha2")?;
    ha2.start()?;
    lab.wait_for("ha2 to hold the VIP", WAIT_TIMEOUT, || {
        has_vip(ha2.machine())
    })?;
    Ok(())
}

fn a_host_without_mistakes_has_no_errors_before_and_after_the_start(sandbox: Sandbox) -> Outcome {
    let lab = prepare(sandbox)?;
    let ha1 = lab.node("ha1")?;
    let (status, text) = doctor(ha1)?;
    assert_eq!(status, Some(0), "{text}");
    for words in [
        "`eth1` is up, with 192.168.56.21/24",
        "port 0.0.0.0:80, service `myweb`: free",
        "node `ha2`, 192.168.56.22: chinthe doesn't run there",
        "`vi_1`: 192.168.56.69 is free",
        "service `myweb`: all 2 backends pass their health check",
        "no other VRRP router",
    ] {
        assert!(text.contains(words), "{words:?} is missing in:\n{text}");
    }

    start_ha2(&lab)?;
    let (status, text) = doctor(ha1)?;
    assert_eq!(status, Some(0), "{text}");
    assert!(text.contains("datagrams pass in both directions"), "{text}");
    assert!(
        text.contains("`vi_1`: 192.168.56.69 is held by node `ha2`"),
        "{text}"
    );
    assert!(
        text.contains("multicast advertisements of `ha2` arrive on `eth1`"),
        "{text}"
    );

    ha1.start()?;
    lab.wait_for("ha1 to hold the VIP", WAIT_TIMEOUT, || {
        has_vip(ha1.machine()) && is_ready(ha1)
    })?;
    for node in lab.nodes() {
        let (status, text) = doctor(node)?;
        assert_eq!(status, Some(0), "{text}");
        assert!(text.contains("datagrams pass in both directions"), "{text}");
        assert!(
            text.contains("port 0.0.0.0:80, service `myweb`: used by the running daemon"),
            "{text}"
        );
    }
    Ok(())
}

fn a_wrong_interface_is_named_by_doctor(sandbox: Sandbox) -> Outcome {
    let lab = prepare(sandbox)?;
    let text = DEFAULT_CONFIG.with("vip.0.address", "fd56::69");
    rewrite(&lab, text.with("vip.0.interface", "eth7"))?;
    let (_, text) = doctor(lab.node("ha1")?)?;
    assert!(!text.contains("IPv6 is off"), "{text}");
    assert_finds(&lab, 1, "error", "this host has no interface `eth7`")
}

fn a_port_in_use_is_named_by_doctor(sandbox: Sandbox) -> Outcome {
    let lab = prepare(sandbox)?;
    let _web_server = listen_on(lab.machine("ha1")?, (Ipv4Addr::UNSPECIFIED, 80))?;
    assert_finds(
        &lab,
        1,
        "error",
        "port 0.0.0.0:80, service `myweb`: in use by another program",
    )
}

fn a_published_port_in_local_ports_is_named_by_doctor(sandbox: Sandbox) -> Outcome {
    if !is_installed("nft", "nftables") || !is_installed("iptables-nft", "iptables") {
        return Ok(());
    }
    let lab = prepare(sandbox)?;
    let text = DEFAULT_CONFIG.with_options("vip.0", "local_ports = [443, 444, 445]");
    rewrite(&lab, text)?;
    let ha1 = lab.node("ha1")?;
    host::prepare(ha1)?;
    // Docker's rules for one port, and a rule of nft(8) for another.
    let script = "iptables-nft -t nat -N DOCKER
        iptables-nft -t nat -A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER
        iptables-nft -t nat -A DOCKER ! -i docker0 -p tcp --dport 443 -j DNAT --to 172.17.0.2:445
        nft 'table ip other { chain published { type nat hook prerouting priority -100;
            tcp dport 444 dnat to 172.17.0.3; }; }'";
    ha1.machine()
        .command("sh")
        .args(["-ec", script])
        .succeed()?;
    assert_finds(&lab, 0, "warning", "port 443 of `local_ports`")?;
    let (_, text) = doctor(ha1)?;
    assert!(
        text.contains("port 444 of") && !text.contains("port 445 of"),
        "{text}"
    );
    Ok(())
}

fn another_secret_is_named_by_doctor(sandbox: Sandbox) -> Outcome {
    let lab = prepare(sandbox)?;
    let ha2 = lab.node("ha2")?;
    let secret = ha2.config().with_extension("secret");
    fs::write(&secret, "another secret, which is long enough")?;
    fs::set_permissions(&secret, fs::Permissions::from_mode(0o600))?;
    ha2.start_with(|command| {
        command.env("CHINTHE_SECRET_FILE", &secret);
        command
            .args(["run", "--node", "ha2", "--config"])
            .arg(ha2.config());
    })?;
    lab.wait_for("ha2 to hold the VIP", WAIT_TIMEOUT, || {
        has_vip(ha2.machine())
    })?;
    assert_finds(
        &lab,
        1,
        "error",
        "refuses the messages of `ha2` (192.168.56.22): it has another secret",
    )
}

fn a_clock_that_is_wrong_is_named_by_doctor(sandbox: Sandbox) -> Outcome {
    let Some(library) = wall_clock::library() else {
        println!("skipped: libfaketime is missing; `apt-get install faketime` has it");
        return Ok(());
    };
    let lab = prepare(sandbox)?;
    let ha2 = lab.node("ha2")?;
    ha2.start_with(|command| {
        command
            .env("LD_PRELOAD", library)
            .env("FAKETIME", "+3600s")
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        command
            .args(["run", "--node", "ha2", "--config"])
            .arg(ha2.config());
    })?;
    lab.wait_for("ha2 to hold the VIP", WAIT_TIMEOUT, || {
        has_vip(ha2.machine())
    })?;
    assert_finds(
        &lab,
        1,
        "error",
        "the clocks of `ha1` and `ha2` differ by 60 min",
    )
}

fn a_typo_and_a_missing_priority_are_named_by_check(sandbox: Sandbox) -> Outcome {
    let lab = prepare(sandbox)?;
    let ha1 = lab.node("ha1")?;
    let file = ha1.config().to_str().ok_or("the path is text")?;
    rewrite(
        &lab,
        DEFAULT_CONFIG.renamed("vip.0.interface", "interfaces"),
    )?;
    let (status, text) = run(ha1, &["check", file])?;
    assert!(
        status == Some(1) && text.contains("did you mean `interface`"),
        "{text}"
    );
    rewrite(&lab, DEFAULT_CONFIG.without("vip.0.priority"))?;
    let (status, text) = run(ha1, &["check", file])?;
    assert!(
        status == Some(0) && text.contains("has no `priority`"),
        "{text}"
    );
    Ok(())
}

fn a_vip_of_another_subnet_is_named_by_doctor(sandbox: Sandbox) -> Outcome {
    let lab = prepare(sandbox)?;
    rewrite(&lab, DEFAULT_CONFIG.with("vip.0.address", "192.168.57.69"))?;
    assert_finds(
        &lab,
        0,
        "warning",
        "192.168.57.69 is in no network of `eth1`",
    )
}

fn the_warning_about_ping_ends_when_its_hint_is_followed(sandbox: Sandbox) -> Outcome {
    let lab = prepare(sandbox)?;
    let ha1 = lab.node("ha1")?;
    // Whether the real ping has privileges depends on the distribution.
    let ping = ha1.config().with_file_name("ping");
    fs::copy("/bin/true", &ping)?;
    fs::set_permissions(&ping, fs::Permissions::from_mode(0o4755))?;
    let check = format!(
        "[[check]]\nname = 'gateway'\ncommand = ['{}']\n",
        ping.display()
    );
    fs::write(ha1.config(), format!("{DEFAULT_CONFIG}{check}"))?;
    assert!(doctor(ha1)?.1.contains("ping_group_range"));
    // A user namespace has only the group 0.
    let permit = |groups| fs::write("/proc/sys/net/ipv4/ping_group_range", groups);
    ha1.machine()
        .namespace()
        .within(|| permit("0 65535").or_else(|_| permit("0 0")))?;
    assert!(!doctor(ha1)?.1.contains("ping_group_range"));
    Ok(())
}

fn a_firewall_between_the_nodes_is_named_by_doctor(sandbox: Sandbox) -> Outcome {
    let lab = prepare(sandbox)?;
    start_ha2(&lab)?;
    lab.cut("ha1", "ha2")?;
    assert_finds(
        &lab,
        1,
        "error",
        "its datagrams arrive here, but it doesn't answer",
    )?;
    lab.heal("ha1", "ha2")?;
    lab.cut("ha2", "ha1")?;
    assert_finds(&lab, 1, "error", "the machine runs, but nothing answers")
}

fn a_closed_port_is_named_by_doctor_with_a_command_that_opens_it(sandbox: Sandbox) -> Outcome {
    if !is_installed("nft", "nftables") {
        return Ok(());
    }
    let lab = prepare(sandbox)?;
    let ha1 = lab.node("ha1")?;
    host::prepare(ha1)?;
    rewrite(
        &lab,
        DEFAULT_CONFIG.with("service.0.listen.0", "0.0.0.0:81"),
    )?;
    assert_finds(
        &lab,
        1,
        "error",
        "nftables (chain `inet firewall input`) blocks 81/tcp",
    )?;
    let server = listen_on(ha1.machine(), "192.168.56.21:81")?;
    let client = lab.machine("client")?.namespace();
    let address = server.local_addr()?;
    assert!(
        client
            .within(|| TcpStream::connect_timeout(&address, Duration::from_millis(300)))
            .is_err()
    );
    for command in doctor(ha1)?
        .1
        .lines()
        .filter_map(|line| line.trim().strip_prefix("sudo "))
    {
        ha1.machine()
            .command("sh")
            .args(["-c", command])
            .succeed()?;
    }
    client.within(|| TcpStream::connect_timeout(&address, WAIT_TIMEOUT))?;
    drop(server);
    assert_eq!(doctor(ha1)?.0, Some(0));
    Ok(())
}

fn a_vip_that_is_used_elsewhere_is_named_by_doctor(sandbox: Sandbox) -> Outcome {
    let lab = prepare(sandbox)?;
    let web1 = lab.machine("web1")?;
    web1.add_address(VIP, 24)?;
    let mac = web1.mac().map(|byte| format!("{byte:02x}")).join(":");
    assert_finds(
        &lab,
        1,
        "error",
        &format!("`vi_1`: {VIP} is used by another machine, {mac}"),
    )?;
    web1.remove_address(VIP)?;
    lab.machine("ha1")?.add_address(IpAddr::from(VIP), 24)?;
    assert_finds(
        &lab,
        1,
        "error",
        "on `eth1` of this host, but chinthe doesn't hold it here",
    )
}

fn two_nodes_with_one_name_are_named_by_doctor(sandbox: Sandbox) -> Outcome {
    let lab = prepare(sandbox)?;
    let ha2 = lab.node("ha2")?;
    // A copy of ha1 that was given another address.
    fs::write(
        ha2.config(),
        DEFAULT_CONFIG
            .with("cluster.nodes.ha1", "192.168.56.22")
            .with("cluster.nodes.ha2", "192.168.56.21"),
    )?;
    ha2.start_with(|command| {
        command
            .args(["run", "--node", "ha1", "--config"])
            .arg(ha2.config());
    })?;
    lab.wait_for("ha2 to hold the VIP", WAIT_TIMEOUT, || {
        has_vip(ha2.machine())
    })?;
    assert_finds(&lab, 1, "error", "has the same name as `ha1`")
}
