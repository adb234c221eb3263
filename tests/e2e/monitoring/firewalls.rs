//! What `status`, `doctor` and `reload` know about a firewall before clients fail.

use std::fs;
use std::io::ErrorKind;
use std::net::TcpStream;

use chinthe_lab::{Node, Sandbox};

use crate::support::cluster::{self, DEFAULT_CONFIG, VIP, WAIT_TIMEOUT};
use crate::support::edit::Edit;
use crate::support::firewall::nft;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::problems::{await_none, await_problem};
use crate::support::program::{Program, WELL_OR_DEGRADED};

pub(super) const TESTS: &[Test] = &[
    test_fn!(only_rules_that_admit_the_forwarded_clients_satisfy_doctor).long(),
    test_fn!(a_limit_in_input_needs_force_and_the_commands_of_doctor_keep_a_blocklist).long(),
    test_fn!(a_limit_in_the_firewall_of_another_node_needs_force).long(),
    test_fn!(a_change_of_forward_is_refused_if_the_firewall_would_drop_the_clients).long(),
    test_fn!(doctor_names_a_blocked_ping_and_blocked_outgoing_multicast).long(),
    test_fn!(the_command_that_opens_a_port_keeps_a_blocklist),
    test_fn!(a_backup_that_would_drop_forwarded_clients_is_a_problem)
        .rewrites_packets()
        .long(),
    test_fn!(a_reload_names_a_closed_new_port_and_the_status_names_only_its_service).long(),
];

/// The rules that Docker adds for one container with a published port.
const DOCKER: &str = "iptables -P FORWARD DROP; iptables -N DOCKER; iptables -N DOCKER-USER
    iptables -A DOCKER-USER -j RETURN; iptables -A FORWARD -j DOCKER-USER
    iptables -A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
    iptables -A FORWARD -o docker0 -j DOCKER; iptables -A FORWARD -i docker0 ! -o docker0 -j ACCEPT
    iptables -A DOCKER -d 172.17.0.2 ! -i docker0 -o docker0 -p tcp --dport 80 -j ACCEPT";

fn forwarded() -> String {
    let cluster = DEFAULT_CONFIG.without("service");
    format!(
        "{cluster}[[service]]\nname = 'myweb'\nlisten = ['0.0.0.0:80']\nforward = 'kernel'\n\
        backend = [{{ name = 'web1', address = '192.168.56.11:80' }}, {{ name = 'web2', address = '192.168.56.12:80' }}]\n"
    )
}

/// The file of [`forwarded`] for one node. `doctor` would wait for the answer of another one.
fn alone() -> String {
    forwarded()
        .without("cluster.seeds.1")
        .without("cluster.nodes.ha2")
        .without("vip.0.priority.ha2")
}

fn shell(node: &Node, script: &str) -> Outcome {
    node.machine()
        .command("sh")
        .args(["-ec", script])
        .succeed()?;
    Ok(())
}

/// A script for a forward chain with these rules.
fn chain(policy: &str, rules: &str) -> String {
    format!(
        "nft 'table inet host {{ chain forward {{ type filter hook forward priority 0; policy {policy}; {rules}; }}; }}'"
    )
}

fn doctor(node: &Node) -> Result<String, Box<dyn std::error::Error>> {
    let report = node
        .command()
        .args(["doctor", "--node", node.name(), "--config"])
        .arg(node.config())
        .exit_with(&[0, 1])?;
    Ok(report)
}

/// The level of `doctor`'s finding about the forwarded clients, and the first command of its hint.
fn finding(node: &Node) -> Result<(String, String), Box<dyn std::error::Error>> {
    let report = doctor(node)?;
    let mut lines = report
        .lines()
        .skip_while(|line| !line.contains("forwarded clients"));
    let level = lines
        .next()
        .and_then(|line| line.split(' ').next())
        .ok_or(report.clone())?;
    let command = lines.nth(1).unwrap_or_default();
    Ok((
        level.into(),
        command.trim().trim_start_matches("sudo ").into(),
    ))
}

fn only_rules_that_admit_the_forwarded_clients_satisfy_doctor(sandbox: Sandbox) -> Outcome {
    if !is_installed("iptables", "iptables") {
        return Ok(());
    }
    let lab = cluster::with_file(sandbox, alone())
        .nodes(1)
        .without_daemons()
        .start()?;
    let ha1 = lab.node("ha1")?;
    let replies = "ct state established,related accept";
    let dropping = |rule: &str| chain("drop", &format!("{replies}; {rule}"));
    let iptables = |rule: &str| {
        format!(
            "iptables -A FORWARD -m state --state ESTABLISHED -j ACCEPT; iptables -A FORWARD {rule} -j ACCEPT; iptables -A FORWARD -j REJECT"
        )
    };
    // A limit of the sources gets no command, because that would undo the limit.
    shell(
        ha1,
        &format!(
            "nft flush ruleset; {}",
            chain("accept", "ip saddr 192.0.2.1 drop")
        ),
    )?;
    assert_eq!(finding(ha1)?.0, "note");
    for (rules, expected) in [
        (chain("accept", "tcp dport 80 drop"), "error"),
        (
            dropping("tcp dport 80 reject; ct status dnat accept"),
            "error",
        ),
        (
            chain("accept", "counter reject; ct status dnat accept"),
            "error",
        ),
        (
            chain(
                "drop",
                "ct state vmap { established : accept, invalid : drop }",
            ),
            "error",
        ),
        (chain("drop", "ip daddr 192.168.56.0/24 accept"), "note"),
        (
            dropping("iifname \"wg*\" accept; oifname \"wg0\" accept; udp dport 80 accept"),
            "error",
        ),
        (
            dropping("ip daddr 192.168.56.11 tcp dport 80 accept"),
            "error",
        ),
        (
            dropping("iif eth1 oif eth1 ip daddr 192.168.56.8/29 tcp dport 70-90 accept"),
            "ok",
        ),
        (dropping("ip saddr 192.168.56.0/24 accept"), "note"),
        (DOCKER.into(), "error"),
        (
            iptables("-d 192.168.56.0/24 -p tcp --dport 80 -m comment --comment web"),
            "ok",
        ),
        (iptables("-d 192.168.56.0/24 -p tcp --dport 81"), "error"),
        ("iptables -t mangle -P FORWARD DROP".into(), "error"),
        ("iptables-legacy -P FORWARD DROP".into(), "error"),
    ] {
        shell(ha1, &format!("nft flush ruleset; {rules}"))?;
        let (level, command) = finding(ha1)?;
        assert_eq!(level, expected, "{rules}");
        if expected != "ok" {
            shell(ha1, &command)?;
            assert_eq!(finding(ha1)?.0, "ok", "{rules}\n{command}");
        }
    }
    Ok(())
}

fn a_change_of_forward_is_refused_if_the_firewall_would_drop_the_clients(
    sandbox: Sandbox,
) -> Outcome {
    let proxied = alone().with("service.0.forward", "proxy");
    let lab = cluster::with_file(sandbox, proxied.clone())
        .nodes(1)
        .start()?;
    let ha1 = lab.node("ha1")?;
    let reload = |options: &[&str], status| {
        ha1.command()
            .args(["reload", "--config"])
            .arg(ha1.config())
            .args(options)
            .exit_with(&[status])
    };
    let closed_forward = chain("drop", "ct state established accept");
    let closed_input =
        "nft delete table inet host; nft insert rule inet firewall input tcp dport 80 drop";
    for (file, rules) in [(alone(), closed_forward.as_str()), (proxied, closed_input)] {
        lab.wait_for("a holder", WAIT_TIMEOUT, || cluster::is_ready(ha1))?;
        shell(ha1, rules)?;
        fs::write(ha1.config(), file)?;
        let printed = reload(&[], 1)?;
        for words in ["the firewall drops all clients of `myweb`", "sudo nft "] {
            assert!(printed.contains(words), "{printed}");
        }
        let printed = reload(&["--force"], 0)?;
        assert!(printed.contains("myweb: forward"), "{printed}");
    }
    Ok(())
}

fn a_limit_in_input_needs_force_and_the_commands_of_doctor_keep_a_blocklist(
    sandbox: Sandbox,
) -> Outcome {
    if !is_installed("iptables", "iptables") {
        return Ok(());
    }
    let proxied = alone().with("service.0.forward", "proxy");
    let lab = cluster::with_file(sandbox, proxied).nodes(1).start()?;
    let ha1 = lab.node("ha1")?;
    lab.wait_for("the start", WAIT_TIMEOUT, || cluster::is_ready(ha1))?;
    let stranger = lab.machine("web2")?.address();
    shell(
        ha1,
        &format!("nft insert rule inet firewall input ip saddr {stranger} tcp dport 80 drop"),
    )?;
    fs::write(ha1.config(), alone())?;
    let warning = format!("warning  the firewall's chain `inet firewall input` keeps {stranger}");
    ha1.reload()?;
    let refusal = "opens `myweb` to sources that the firewall keeps out";
    await_problem(&lab, "ha1", "reload_refused", &[refusal])?;
    let printed = ha1.command().arg("upgrade").exit_with(&[1])?;
    assert!(printed.contains(refusal), "{printed}");
    for (words, status) in [("reload", 1), ("reload --force", 0)] {
        let printed = ha1
            .command()
            .args(words.split(' '))
            .arg("--config")
            .arg(ha1.config())
            .exit_with(&[status])?;
        assert!(printed.contains(&warning), "{printed}");
    }

    let client = lab.machine("client")?.namespace();
    let other = lab.machine("web2")?.namespace();
    let connect = || TcpStream::connect_timeout(&(VIP, 80).into(), WAIT_TIMEOUT / 10);
    let block = format!("ip saddr {stranger} tcp dport 80 reject with tcp reset");
    let iptables = format!(
        "iptables -A FORWARD -s {stranger} -p tcp --dport 80 -j REJECT --reject-with tcp-reset"
    );
    for rules in [
        chain("drop", &block),
        chain("accept", &format!("{block}; counter; drop")),
        format!("{iptables}; iptables -P FORWARD DROP"),
        format!("{iptables}; iptables -A FORWARD -j DROP"),
    ] {
        shell(ha1, &format!("nft flush ruleset; {rules}"))?;
        let (_, command) = finding(ha1)?;
        shell(ha1, &command)?;
        lab.wait_for(&command, WAIT_TIMEOUT, || client.within(connect).is_ok())?;
        let refusal = other.within(connect).err().map(|error| error.kind());
        assert_eq!(refusal, Some(ErrorKind::ConnectionRefused), "{command}");
    }
    Ok(())
}

fn a_limit_in_the_firewall_of_another_node_needs_force(sandbox: Sandbox) -> Outcome {
    let lab =
        cluster::with_file(sandbox, forwarded().with("service.0.forward", "proxy")).start()?;
    await_none(&lab, &["ha1", "ha2"])?;
    shell(
        lab.node("ha2")?,
        "nft insert rule inet firewall input ip saddr 192.0.2.1 tcp dport 80 drop",
    )?;
    for node in lab.nodes() {
        fs::write(node.config(), forwarded())?;
    }
    let mut reload = lab.node("ha1")?.command();
    let printed = reload.args(["reload", "--cluster"]).exit_with(&[1])?;
    let refusal = "on `ha2`: `forward = \"kernel\"` opens `myweb`";
    assert!(printed.contains(refusal), "{printed}");
    Ok(())
}

fn the_command_that_opens_a_port_keeps_a_blocklist(sandbox: Sandbox) -> Outcome {
    let proxied = alone().with("service.0.forward", "proxy");
    let lab = cluster::with_file(sandbox, proxied).nodes(1).start()?;
    let ha1 = lab.node("ha1")?;
    let client = lab.machine("client")?.namespace();
    let stranger = lab.machine("web2")?;
    let connect = || TcpStream::connect_timeout(&(VIP, 80).into(), WAIT_TIMEOUT / 10);
    let block = format!("ip saddr {} reject with tcp reset", stranger.address());
    for rule in [&block, "jump banned"] {
        let table = format!(
            "table inet host {{ chain banned {{ {block}; }}; chain input {{ type filter hook input priority 0; \
             ct state established accept; udp dport 0-65535 accept; iif lo accept; {rule}; drop; }}; }}"
        );
        shell(ha1, &format!("nft 'flush ruleset; {table}'"))?;
        let report = doctor(ha1)?;
        let line = report
            .lines()
            .find(|line| line.ends_with("tcp dport 80 accept"));
        let command = line.ok_or(report.clone())?.replace("sudo ", "");
        shell(ha1, &command)?;
        lab.wait_for(&command, WAIT_TIMEOUT, || client.within(connect).is_ok())?;
        let refusal = stranger
            .namespace()
            .within(connect)
            .err()
            .map(|error| error.kind());
        assert_eq!(refusal, Some(ErrorKind::ConnectionRefused), "{command}");
    }
    Ok(())
}

fn doctor_names_a_blocked_ping_and_blocked_outgoing_multicast(sandbox: Sandbox) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .without_daemons()
        .start()?;
    let ha1 = lab.node("ha1")?;
    let table = "table inet host {
        chain input { type filter hook input priority 0; ip protocol icmp drop; }
        chain output { type filter hook output priority 0; ct state new ip daddr 224.0.0.0/4 drop; }
    }";
    nft(ha1.machine(), &[table])?;
    let report = doctor(ha1)?;
    assert!(report.contains("input`) blocks ping"), "{report}");
    assert!(report.contains("output`) blocks 7781/udp"), "{report}");
    for command in report
        .lines()
        .filter_map(|line| line.trim().strip_prefix("sudo nft "))
    {
        nft(ha1.machine(), &[command])?;
    }
    let report = doctor(ha1)?;
    assert!(!report.contains("`) blocks"), "{report}");
    Ok(())
}

fn a_backup_that_would_drop_forwarded_clients_is_a_problem(sandbox: Sandbox) -> Outcome {
    let lab = cluster::with_file(sandbox, forwarded()).start()?;
    let ha2 = lab.node("ha2")?;
    await_none(&lab, &["ha1", "ha2"])?;
    shell(ha2, &chain("drop", "ct state established accept"))?;
    await_problem(
        &lab,
        "ha1",
        "forwarding_blocked",
        &["`ha2`", "`myweb`", "`inet host forward`"],
    )?;
    nft(
        ha2.machine(),
        &["insert rule inet host forward ct status dnat accept"],
    )?;
    let report = doctor(ha2)?;
    assert!(!report.contains("`inet host forward`"), "{report}");
    await_none(&lab, &["ha1", "ha2"])?;
    Ok(
        lab.wait_for("the end of the problem in the log", WAIT_TIMEOUT, || {
            ha2.log_text()
                .contains("This problem has ended: the firewall of `ha2`")
        })?,
    )
}

fn a_reload_names_a_closed_new_port_and_the_status_names_only_its_service(
    sandbox: Sandbox,
) -> Outcome {
    let lab = cluster::default_cluster(sandbox).start()?;
    let ha1 = lab.node("ha1")?;
    await_none(&lab, &["ha1", "ha2"])?;
    let added = "[[service]]\nname = 'db'\nlisten = ['0.0.0.0:5432']\nbackend = [{ name = 'db1', address = '192.168.56.11:80' }]\n";
    for node in lab.nodes() {
        fs::write(node.config(), format!("{DEFAULT_CONFIG}{added}"))?;
        shell(
            node,
            "nft 'table inet host { chain input { type filter hook input priority 0; tcp dport 0-1023 accept; udp dport 0-65535 accept; \
                     ct state established accept; meta l4proto { icmp, ipv6-icmp } accept; iif lo accept; drop; }; }'",
        )?;
    }
    let reload = || {
        ha1.command()
            .args(["reload", "--cluster", "--config"])
            .arg(ha1.config())
            .succeed()
    };
    let printed = reload()?;
    assert!(
        printed.contains("sudo nft insert rule inet host input tcp dport 5432 accept"),
        "{printed}"
    );
    assert!(!reload()?.contains("5432"), "the port is not new any more");
    let mut status = String::new();
    let found = lab.wait_for("the first line", WAIT_TIMEOUT, || {
        status = ha1
            .command()
            .arg("status")
            .exit_with(WELL_OR_DEGRADED)
            .unwrap_or_default();
        status.starts_with(
            "`db` is down: the other nodes' test connections to a port at the VIP all fail.\n",
        )
    });
    assert!(
        found.is_ok() && !status.contains("path_check = false"),
        "{status}"
    );
    Ok(())
}
