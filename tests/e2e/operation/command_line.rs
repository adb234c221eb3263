//! The command line with the programs around it: a terminal, a shell, `man`, a validator of
//! schemas, an HTTP client.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use chinthe_lab::{Sandbox, TARGET};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use toml::de::{DeTable, DeValue};

use crate::support::cluster::{self, CHINTHE, DEFAULT_CONFIG, WAIT_TIMEOUT};
use crate::support::edit::Edit;
use crate::support::firewall::drop_packets;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::program::{Program, WELL_OR_DEGRADED};

pub(super) const TESTS: &[Test] = &[
    test_fn!(only_a_terminal_gets_colour_and_lines_of_its_width).long(),
    test_fn!(watch_outlives_a_restart_and_since_omits_older_events).long(),
    test_fn!(the_drain_of_a_backend_waits_for_the_connections_of_another_node).long(),
    test_fn!(the_drain_of_a_backend_waits_for_a_stopping_node)
        .long()
        .rewrites_packets(),
    test_fn!(a_wait_fails_on_a_node_that_is_cut_off_and_for_a_backend_that_is_gone).long(),
    test_fn!(a_running_node_that_stops_answering_is_named_instead_of_counted_as_idle).long(),
    test_fn!(each_command_has_completions_a_manual_page_and_help_in_80_columns),
    test_fn!(the_schema_accepts_the_examples_and_finds_mistakes),
    test_fn!(outside the_lab_shows_page_and_status_also_after_moves_and_a_failover_and_quits)
        .long(),
    test_fn!(outside the_lab_has_a_prompt_with_history_and_restores_the_terminal_after_a_signal)
        .long(),
    test_fn!(outside the_demo_observes_six_steps_and_counts_the_requests),
];

fn fits(text: &str) -> bool {
    text.lines().all(|line| line.chars().count() <= 80)
}

fn only_a_terminal_gets_colour_and_lines_of_its_width(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let statuses = |arguments: &str| {
        if arguments.contains("nonexistent") {
            &[1]
        } else {
            WELL_OR_DEGRADED
        }
    };
    let on_terminal = |arguments: &str, no_colour: &str| {
        let line = format!("stty cols 80; '{CHINTHE}' {arguments}");
        let mut script = ha1.machine().command("script");
        script
            .args(["-qec", &line, "/dev/null"])
            .env("TERM", "xterm")
            .env("NO_COLOR", no_colour)
            .exit_with(statuses(arguments))
    };
    for arguments in [
        "status",
        "explain vi_1",
        "explain",
        "status --socket /nonexistent",
    ] {
        let text = on_terminal(arguments, "1")?;
        assert!(
            text.lines().count() > 2 && fits(&text) && !text.contains('\x1b'),
            "{text}"
        );
    }
    for arguments in ["events", "--help", "status --socket /nonexistent"] {
        assert!(on_terminal(arguments, "")?.contains("\x1b["), "{arguments}");
        let piped = ha1
            .command()
            .args(arguments.split(' '))
            .exit_with(statuses(arguments))?;
        assert!(!piped.contains('\x1b'), "{arguments}");
    }
    Ok(())
}

fn watch_outlives_a_restart_and_since_omits_older_events(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    let began = jiff::Timestamp::now().to_string();
    let mut watch = ha1
        .command()
        .args(["status", "--watch", "--json"])
        .stdout(Stdio::piped())
        .spawn()?;
    let lines = BufReader::new(watch.stdout.take().ok_or("no pipe")?)
        .lines()
        .map_while(Result::ok);
    let mut shown = lines
        .take(30)
        .map(|line| serde_json::from_str::<Value>(&line).expect("each line is JSON"));
    assert!(shown.any(|status| status["node"] == "ha1"));
    ha1.terminate()?;
    assert!(shown.any(|status| status["error"].is_string()));
    ha1.start()?;
    assert!(shown.any(|status| status["node"] == "ha1"));
    drop(shown);
    assert!(watch.wait()?.success(), "it ends with its reader");

    let events = |since: &str| {
        ha2.command()
            .args(["events", "--node", "ha2", "--since", since])
            .succeed()
    };
    assert!(events("1h")?.contains("node.started"));
    assert!(!events("1ms")?.contains("node.started"));
    let later = events(&began)?;
    assert!(
        later.contains(" vip.") && !later.contains("node.started"),
        "{later}"
    );
    Ok(())
}

fn the_drain_of_a_backend_waits_for_the_connections_of_another_node(sandbox: Sandbox) -> Outcome {
    let lab = cluster::default_cluster(sandbox).start()?;
    let ha1 = lab.node("ha1")?;
    let ha2 = lab.node("ha2")?;
    lab.wait_for("ha1 to hold the VIP", WAIT_TIMEOUT, || {
        cluster::has_vip(ha1.machine()) && cluster::is_ready(ha2)
    })?;
    ha1.command().args(["drain", "myweb/web2"]).succeed()?;
    let mut client = TcpStream::connect(TARGET)?;
    client.write_all(b"GET")?;

    // The connection outlasts the first drain. ha2 has not received its count yet.
    let drain = ["drain", "myweb/web1", "--wait", "--force"];
    let printed = ha2
        .command()
        .args(drain)
        .args(["--for", "5s"])
        .exit_with(&[1])?;
    assert!(printed.contains("is no longer drained"), "{printed}");

    let mut second = ha2.command().args(drain).stdout(Stdio::piped()).spawn()?;
    let output = BufReader::new(second.stdout.take().ok_or("no pipe")?);
    let mut lines = output.lines().map_while(Result::ok);
    assert!(lines.any(|line| line.starts_with("open connections") && !line.ends_with(": 0")));
    drop(client);
    assert_eq!(
        lines.last().as_deref(),
        Some("open connections to myweb/web1: 0")
    );
    assert!(second.wait()?.success());
    Ok(())
}

fn the_drain_of_a_backend_waits_for_a_stopping_node(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let (ha1, ha2) = (cluster.node("ha1")?, cluster.node("ha2")?);
    cluster.await_all("the start", cluster::is_ready)?;
    let mut client = TcpStream::connect(TARGET)?;
    client.write_all(b"GET")?;
    ha1.terminate()?;
    (cluster.lab).wait_for("the move", WAIT_TIMEOUT, || cluster::has_vip(ha2.machine()))?;
    let listed = ha2
        .command()
        .args(["connections", "--node", "ha1"])
        .succeed()?;
    let backend = if listed.contains("web1") {
        "myweb/web1"
    } else {
        "myweb/web2"
    };
    let drain = ["drain", backend, "--wait", "--force", "--for", "5s"];
    let printed = ha2.command().args(drain).exit_with(&[1])?;
    assert!(printed.contains("is no longer drained"), "{printed}");
    Ok(())
}

fn a_running_node_that_stops_answering_is_named_instead_of_counted_as_idle(
    sandbox: Sandbox,
) -> Outcome {
    let lab = cluster::default_cluster(sandbox).start()?;
    let (ha1, ha2) = (lab.node("ha1")?, lab.node("ha2")?);
    lab.wait_for("ha1 to hold the VIP", WAIT_TIMEOUT, || {
        cluster::has_vip(ha1.machine()) && cluster::is_ready(ha2)
    })?;
    // Its multicast advertisements still show that ha1 runs.
    drop_packets(ha1.machine(), "output", "udp dport 7780")?;
    let url = "http://localhost/api/v1/usage?backend=myweb/web1";
    let arguments = ["-sS", "--unix-socket", "/run/chinthe/admin.sock", url];
    let reply = ha2.machine().command("curl").args(arguments).succeed()?;
    let usage: Value = serde_json::from_str(&reply)?;
    assert_eq!(usage["unreachable"], json!(["ha1"]), "{usage}");
    Ok(())
}

fn a_wait_fails_on_a_node_that_is_cut_off_and_for_a_backend_that_is_gone(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = cluster::Cluster::of(cluster::default_cluster(sandbox).nodes(3))?;
    let ha3 = cluster.node("ha3")?;
    cluster.await_all("all nodes", |node| {
        cluster::is_ready(node) && cluster::members(node).len() == 3
    })?;
    ha3.machine().unplug()?;
    cluster.lab.wait_for("the loss", WAIT_TIMEOUT, || {
        (ha3.get("/api/v1/usage?backend=myweb/web1"))
            .is_ok_and(|usage| usage.contains("ha1") && usage.contains("ha2"))
    })?;
    let drain = ["drain", "myweb/web1", "--wait", "--force"];
    let printed = ha3.command().args(drain).exit_with(&[1])?;
    assert!(printed.contains("most nodes are unreachable"), "{printed}");

    let file = fs::read_to_string(ha3.config())?;
    fs::write(ha3.config(), file.with("service.0.backend.0.name", "other"))?;
    ha3.command().args(["reload", "--force"]).succeed()?;
    let printed = (ha3.command().args(["ready", "myweb/web1", "--wait"])).exit_with(&[1])?;
    assert!(printed.contains("no `myweb/web1` any more"), "{printed}");
    Ok(())
}

#[allow(
    clippy::needless_pass_by_value,
    reason = "all tests have this signature"
)]
fn each_command_has_completions_a_manual_page_and_help_in_80_columns(sandbox: Sandbox) -> Outcome {
    if !is_installed("man", "man-db") {
        return Ok(());
    }
    let complete = |words: &[&str]| {
        let script = r#"source <("$0" completions bash); COMP_WORDS=(chinthe "$@"); COMP_CWORD=$#
            _chinthe chinthe "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"; echo "${COMPREPLY[@]}""#;
        Command::new("bash")
            .args(["-c", script, CHINTHE])
            .args(words)
            .succeed()
    };
    assert_eq!(complete(&["status", "--wa"])?, "--watch\n");
    let commands = complete(&[""])?;
    assert!(
        commands.contains(" status ") && !commands.contains("guard"),
        "{commands}"
    );
    Command::new(CHINTHE)
        .arg("man")
        .arg(sandbox.directory())
        .succeed()?;
    for command in commands.split_whitespace() {
        let help = Command::new(CHINTHE).args([command, "--help"]).succeed()?;
        assert!(fits(&help), "{help}");
        assert!(
            command.starts_with('-')
                || sandbox
                    .directory()
                    .join(format!("man1/chinthe-{command}.1"))
                    .exists()
        );
    }
    let page = |name: &str| {
        Command::new("man")
            .arg("-M")
            .arg(sandbox.directory())
            .arg(name)
            .succeed()
    };
    assert!(page("chinthe-events")?.contains("--since"));
    assert!(page("chinthe.toml")?.contains("vip.priority (default: 100)"));
    Ok(())
}

fn to_json(value: &DeValue<'_>) -> Value {
    match value {
        DeValue::String(text) => json!(text),
        DeValue::Integer(number) => json!(number.as_str().parse::<i64>().ok()),
        DeValue::Boolean(flag) => json!(flag),
        DeValue::Array(items) => items.iter().map(|item| to_json(item.get_ref())).collect(),
        DeValue::Table(table) => table
            .iter()
            .map(|(key, value)| (key.get_ref().to_string(), to_json(value.get_ref())))
            .collect(),
        DeValue::Float(_) | DeValue::Datetime(_) => Value::Null,
    }
}

#[allow(
    clippy::needless_pass_by_value,
    reason = "all tests have this signature"
)]
fn the_schema_accepts_the_examples_and_finds_mistakes(sandbox: Sandbox) -> Outcome {
    const VALIDATOR: &str = "/usr/bin/jsonschema";
    if !is_installed(VALIDATOR, "python3-jsonschema") {
        return Ok(());
    }
    let schema = sandbox.directory().join("schema.json");
    let file = sandbox.directory().join("file.json");
    fs::write(&schema, Command::new(CHINTHE).arg("schema").succeed()?)?;
    for (text, is_valid) in [
        (DEFAULT_CONFIG.to_owned(), true),
        (chinthe_config::example(), true),
        (
            DEFAULT_CONFIG.renamed("service.0.balance", "balanse"),
            false,
        ),
        (DEFAULT_CONFIG.with("service.0.balance", "round"), false),
        (DEFAULT_CONFIG.with("vip.0.priority.ha1", 300), false),
        (
            DEFAULT_CONFIG.with("vip.0.advertisement_interval", "100"),
            false,
        ),
        (DEFAULT_CONFIG.without("vip.0.interface"), false),
        (
            DEFAULT_CONFIG
                .without("vip.0.interface")
                .with_options("vip.0", "announce = 'route'"),
            true,
        ),
    ] {
        fs::write(
            &file,
            to_json(&DeValue::Table(DeTable::parse(&text)?.into_inner())).to_string(),
        )?;
        let mut validator = Command::new(VALIDATOR);
        let result = validator
            .arg("-i")
            .args([&file, &schema])
            .exit_with(&[i32::from(!is_valid)]);
        assert!(result.is_ok(), "{result:?}\n{text}");
    }
    Ok(())
}

fn the_lab_has_a_prompt_with_history_and_restores_the_terminal_after_a_signal() -> Outcome {
    let line = format!(
        "stty cols 80; stty -g; sh -c 'echo $$; exec \"$0\" lab --port 0' '{CHINTHE}'; echo; stty -g"
    );
    let mut terminal = Command::new("timeout")
        .args(["40", "script", "-qec", &line, "/dev/null"])
        .envs([("TERM", "xterm"), ("SHELL", "/bin/sh")])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut keys = terminal.stdin.take().ok_or("no pipe")?;
    let mut screen = BufReader::new(terminal.stdout.take().ok_or("no pipe")?).bytes();
    let mut read_until = |end: &str| {
        let mut text = String::new();
        while !text.ends_with(end) {
            let byte = screen.next().and_then(Result::ok);
            text.push(
                byte.unwrap_or_else(|| panic!("no `{end}` in {text}"))
                    .into(),
            );
        }
        text
    };
    let settings = read_until("\n");
    let lab = Pid::from_raw(read_until("\n").trim().parse()?).ok_or("no process")?;
    assert!(read_until("lab> ").lines().count() < 8);
    let arrow_up = "\x1b[A";
    for (typed, expected) in [
        ("chinthe explain", "`vi_1`"),
        (arrow_up, "`vi_1`"),
        ("chinthe block 192.0.2.7 --for 1h", "until"),
        ("reboot holder", "holds the VIP;"),
    ] {
        write!(keys, "{typed}\r")?;
        read_until(expected);
        read_until("lab> ");
    }
    kill_process(lab, Signal::TERM)?;
    read_until(&settings);
    assert!(terminal.wait()?.success());
    Ok(())
}

fn the_lab_shows_page_and_status_also_after_moves_and_a_failover_and_quits() -> Outcome {
    if !is_installed("curl", "curl") {
        return Ok(());
    }
    // The time limit ends the lab if this test fails.
    let mut lab = Command::new("timeout");
    let mut lab = lab
        .args(["40", CHINTHE, "lab", "--port", "0"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut input = lab.stdin.take().ok_or("no pipe")?;
    let mut lines = BufReader::new(lab.stdout.take().ok_or("no pipe")?)
        .lines()
        .map_while(Result::ok);
    let url = lines
        .find_map(|line| line.strip_prefix("Its status page is ").map(str::to_owned))
        .ok_or("no page")?;
    let (url, _token) = url.split_once('#').ok_or("no token")?;
    let get = |path: &str| {
        Command::new("curl")
            .args(["-sf", "--noproxy", "*", &format!("{url}{path}")])
            .succeed()
    };
    for (action, holder) in [
        ("", "ha1"),
        ("chinthe drain --node holder", "ha2"),
        ("ready victim", "ha1"),
        ("move ha2 --for 1h", "ha2"),
        ("move --home", "ha1"),
        ("unplug ha1", "ha2"),
    ] {
        writeln!(input, "{action}\nexpect holder {holder} within 20s\nstatus")?;
        assert!(lines.any(|line| line.starts_with(&format!("cluster myweb, seen from {holder}"))));
        assert!(get("")?.contains("<html"));
        assert_eq!(
            serde_json::from_str::<Value>(&get("api/v1/status")?)?["node"],
            holder
        );
    }
    writeln!(input, "quit")?;
    assert!(lab.wait()?.success());
    Ok(())
}

fn the_demo_observes_six_steps_and_counts_the_requests() -> Outcome {
    let printed = Command::new(CHINTHE)
        .args(["lab", "--script", "demo"])
        .succeed()?;
    let steps = printed
        .lines()
        .filter_map(|line| line.split_once(". ")?.0.parse::<u8>().ok());
    assert!(
        steps.eq(1..=6) && fits(&printed) && printed.contains("web1 web2 web1 web2"),
        "{printed}"
    );
    let last = printed.lines().last().unwrap_or_default();
    let numbers: Vec<u64> = last
        .split(' ')
        .filter_map(|word| word.parse().ok())
        .collect();
    let [answered, all, _interruption] = numbers[..] else {
        return Err(printed.into());
    };
    assert!(answered <= all && answered * 100 >= all * 95, "{printed}");
    Ok(())
}
