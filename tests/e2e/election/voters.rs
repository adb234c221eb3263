//! Changes of the list of voters, and their restarts.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::symlink;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use chinthe_lab::{Lab, Node, Sandbox};

use crate::support::cluster::{
    self, CHINTHE, Cluster, DEFAULT_CONFIG, FAILOVER, LONG_HANG_TIMEOUT, WAIT_TIMEOUT, has_vip,
    members,
};
use crate::support::edit::{Edit, toml};
use crate::support::guide;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::problems::{await_listed, await_none, await_problem};
use crate::support::program::Program;
use crate::support::{reload, ssh};

pub(super) const TESTS: &[Test] = &[
    test_fn!(three_voters_become_five_and_three_again_by_the_guide_without_a_gap).long(),
    test_fn!(unsafe_steps_are_refused_and_a_wrong_list_stops_no_other_node),
    test_fn!(a_reload_and_the_status_say_what_the_next_step_would_cost).long(),
    test_fn!(all_nodes_report_a_node_that_does_not_vote_yet).long(),
];

const GUIDE: &str = include_str!("../../../config/guide/procedures.md");

/// A little longer than a vote is valid with the default `hang_timeout`.
const VOTE_VALIDITY: Duration = Duration::from_secs(3);

/// The operator's directory. It also has the program under its usual name.
const DIRECTORY: &str = "/run/operator";

/// The guide's `ssh`, `scp` and `chinthe` print their arguments, and wait until the test has carried them out.
const REMOTE_COMMANDS: &str = r#"
exec 3<&0
ssh() { echo "ssh $*"; read -r <&3; }
scp() { echo "scp $*"; read -r <&3; }
chinthe() { echo "chinthe $*"; read -r <&3; }
"#;

/// The file of three nodes, without a quorum.
fn three_nodes() -> String {
    DEFAULT_CONFIG.with_options("cluster.nodes", "ha3 = \"192.168.56.23\"")
}

fn with_majority(file: &str) -> String {
    file.with_options("cluster", "quorum = \"majority\"")
}

/// Starts ha1 to ha3 in a lab with five machines.
fn start(sandbox: Sandbox, file: String) -> Result<Cluster, Box<dyn std::error::Error>> {
    let builder = cluster::with_file(sandbox, file);
    let lab = builder.nodes(5).without_daemons().start()?;
    lab.nodes()[..3].iter().try_for_each(Node::start)?;
    Ok(Cluster::watch(lab)?)
}

/// The commands below a heading of the guide.
fn commands(heading: &str) -> &'static str {
    guide::block(GUIDE, &format!("# {heading}\n"), "sh")
}

/// Runs a task of the guide. The variable `nodes` keeps its value for the next one.
fn follow(lab: &Lab, heading: &str) -> Outcome {
    eprintln!("task: {heading}");
    let prepare = commands("Prepare");
    let task = commands(heading);
    let script = format!("{REMOTE_COMMANDS}{prepare}. ./saved\n{task}declare -p nodes >saved");
    let mut shell = Command::new("bash")
        .args(["-ec", &script])
        .current_dir(DIRECTORY)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut replies = shell.stdin.take().expect("it is a pipe");
    let requests = shell.stdout.take().expect("it is a pipe");
    for request in BufReader::new(requests).lines() {
        run_remotely(lab, &request?.split(' ').collect::<Vec<_>>())?;
        writeln!(replies)?;
    }
    assert!(shell.wait()?.success());
    Ok(())
}

/// Carries out `ssh`, `scp` or `chinthe apply`. The lab has installed program and secret, and stands in for systemd.
fn run_remotely(lab: &Lab, words: &[&str]) -> Outcome {
    let node = |host: &str| lab.node(if host == "spare" { "ha4" } else { host });
    // Without `--node`, a node finds its name by its address.
    let start = |node: &Node| {
        node.start_with(|command| _ = command.args(["run", "--config"]).arg(node.config()))
    };
    let stop = |node: &Node| node.terminate().and_then(|()| node.wait_exit(WAIT_TIMEOUT));
    match *words {
        ["chinthe", "apply", file] => {
            // The operator's machine is no node.
            let mut command = lab.machine("client")?.command(CHINTHE);
            ssh::connect(command.arg("apply").arg(format!("{DIRECTORY}/{file}"))).succeed()?;
        }
        ["ssh", host, "install", .., "/etc/chinthe/chinthe.toml"] => {
            fs::copy(format!("{DIRECTORY}/chinthe.toml"), node(host)?.config())?;
        }
        ["scp", "chinthe.deb", _] | ["ssh", _, "dpkg" | "install", ..] => {}
        ["ssh", host, "systemctl", "enable", "--now", "chinthe"] => start(node(host)?)?,
        ["ssh", host, "systemctl", "disable", "--now", "chinthe"] => _ = stop(node(host)?)?,
        ["ssh", host, "systemctl", "restart", "chinthe"] => {
            stop(node(host)?)?;
            start(node(host)?)?;
        }
        ["ssh", host, "chinthe", ref arguments @ ..] => {
            let node = node(host)?;
            let mut command = node.command();
            command.args(arguments).arg("--config").arg(node.config());
            command.succeed()?;
        }
        ["ssh", host, ref line @ ..] => {
            let script = format!("PATH={DIRECTORY}:$PATH; {}", line.join(" "));
            let mut shell = node(host)?.machine().command("sh");
            shell.args(["-c", &script]).succeed()?;
        }
        _ => return Err(format!("unknown command {words:?}").into()),
    }
    Ok(())
}

/// Waits until these nodes have no problem, and checks that they are all voters.
fn await_voters(lab: &Lab, machines: &[&str]) -> Outcome {
    await_none(lab, machines)?;
    for name in machines {
        let majority = &lab.node(name)?.status()?["majority"];
        assert_eq!(majority["expected_nodes"], machines.len(), "{name}");
        assert_eq!(majority["present"], machines.len(), "{name}");
    }
    Ok(())
}

fn three_voters_become_five_and_three_again_by_the_guide_without_a_gap(
    sandbox: Sandbox,
) -> Outcome {
    let file = three_nodes().with_addresses("\"192.168.56.69\", \"fd56::69\"");
    let cluster = start(sandbox, file.clone())?;
    let lab = &cluster.lab;
    let all = ["ha1", "ha2", "ha3", "ha4", "ha5"];
    ssh::start_servers(lab)?;
    fs::create_dir(DIRECTORY)?;
    symlink(CHINTHE, format!("{DIRECTORY}/chinthe"))?;
    fs::write(format!("{DIRECTORY}/chinthe.toml"), file)?;
    fs::write(format!("{DIRECTORY}/secret"), "")?;
    fs::write(format!("{DIRECTORY}/saved"), "")?;
    follow(lab, "Turn the quorum on")?;
    await_voters(lab, &all[..3])?;
    cluster.await_home()?;

    let began = Instant::now();
    follow(lab, "Add a voter")?;
    await_voters(lab, &all)?;
    follow(lab, "Restart all voters")?;
    follow(lab, "Remove a voter")?;
    let removed_at = Instant::now();
    await_voters(lab, &all[..3])?;
    cluster.await_home()?;
    // Until then the holder also needs a majority of the former lists, and so the vote of ha3 (R20
    // of `PROTOCOL.md`). No status shows that.
    lab.wait_for("the votes of the former lists to end", WAIT_TIMEOUT, || {
        removed_at.elapsed() > VOTE_VALIDITY
    })?;
    let ha1 = cluster.node("ha1")?;
    cluster.node("ha3")?.power_off()?;
    lab.wait_for("ha3 to be dead", WAIT_TIMEOUT, || {
        members(ha1).get("ha3").is_some_and(|state| state == "dead")
    })?;
    follow(lab, "Replace a voter")?;
    await_voters(lab, &["ha1", "ha2", "ha4"])?;

    // A wait for votes would take `hang_timeout`.
    let gap = cluster.client.gap(began);
    let mut spans = cluster.arp_monitor.spans();
    spans.retain(|span| span.last >= began);
    let silences = spans.windows(2).map(|two| two[1].first - two[0].last);
    let silence = silences.max().unwrap_or_default();
    eprintln!("longest time between two answers: {gap:?} for HTTP, {silence:?} for ARP");
    assert!(gap.max(silence) < FAILOVER);
    let holders: Vec<&str> = spans.iter().map(|span| &*span.answerer).collect();
    assert_eq!(
        holders.len(),
        3,
        "only the restart of ha1 moves the VIP: {holders:?}"
    );
    cluster.assert_one_answerer();
    Ok(())
}

fn unsafe_steps_are_refused_and_a_wrong_list_stops_no_other_node(sandbox: Sandbox) -> Outcome {
    let three = with_majority(&three_nodes());
    let four = three.with_options("cluster.nodes", "ha4 = \"192.168.56.24\"");
    let five = four.with_options("cluster.nodes", "ha5 = \"192.168.56.25\"");
    let cluster = start(sandbox, three.clone())?;
    let lab = &cluster.lab;
    let ha1 = cluster.node("ha1")?;
    let ha3 = cluster.node("ha3")?;
    let began = Instant::now();
    let term = reload::term(ha1)?;

    fs::write(ha3.config(), &five)?;
    for command in ["reload", "upgrade"] {
        let output = ha3.command().arg(command).exit_with(&[1])?;
        let steps = "start `ha4` and add it; then start `ha5`";
        assert!(output.contains(steps), "{output}");
    }
    fs::write(ha3.config(), &four)?;
    let output = ha3.command().arg("reload").exit_with(&[1])?;
    assert!(output.contains("start that node"), "{output}");
    let ha4 = cluster.node("ha4")?;
    let priority = toml("{ ha1 = 101, ha4 = 200 }");
    fs::write(ha4.config(), four.with("vip.0.priority", &priority))?;
    ha4.start()?;
    lab.wait_for("the new voter", WAIT_TIMEOUT, || {
        ha3.command().arg("reload").succeed().is_ok()
    })?;
    fs::write(ha3.config(), &five)?;
    let output = ha3.command().arg("reload").exit_with(&[1])?;
    assert!(output.contains("list: `ha1`, `ha2`"), "{output}");
    ha4.terminate()?;

    // Nothing checks a start.
    ha3.terminate()?;
    ha3.start()?;
    await_problem(lab, "ha1", "voters_differ", &["`ha3`", "differ by"])?;
    await_problem(lab, "ha3", "voters_differ", &["`ha1`", "differ by"])?;

    fs::write(ha4.config(), three.with("vip.0.priority", priority))?;
    ha4.start()?;
    await_problem(lab, "ha1", "voters_differ", &["`ha4` is not in"])?;
    await_problem(lab, "ha4", "voters_differ", &["`ha4` is not in"])?;
    let output = ha1.command().args(["explain", "vi_1"]).succeed()?;
    assert!(
        output.contains("it is not in `[cluster.nodes]`"),
        "{output}"
    );
    assert!(!has_vip(ha4.machine()));
    assert_eq!(reload::term(ha1)?, term);
    reload::answers(&cluster, began, 40)?;
    Ok(())
}

fn all_nodes_report_a_node_that_does_not_vote_yet(sandbox: Sandbox) -> Outcome {
    let timeout = format!("hang_timeout = '{}s'", LONG_HANG_TIMEOUT.as_secs());
    let file = with_majority(&three_nodes()).with_options("cluster", &timeout);
    let cluster = start(sandbox, file)?;
    let lab = &cluster.lab;
    let ha3 = cluster.node("ha3")?;
    ha3.terminate()?;
    ha3.wait_exit(WAIT_TIMEOUT)?;
    let started_at = Instant::now();
    ha3.start()?;
    await_problem(lab, "ha1", "voter_starting", &["`ha3`"])?;
    lab.wait_for("ha3 to lack nothing but its vote", WAIT_TIMEOUT, || {
        let refusal = ha3.get("/readyz").err();
        refusal.is_some_and(|error| error.to_string().contains("not ready: voting"))
    })?;
    ha3.command().arg("status").exit_with(&[3])?;
    await_none(lab, &["ha3"])?;
    assert!(started_at.elapsed() > LONG_HANG_TIMEOUT);
    ha3.get("/readyz")?;
    await_none(lab, &["ha1", "ha2"])
}

fn a_reload_and_the_status_say_what_the_next_step_would_cost(sandbox: Sandbox) -> Outcome {
    let three = with_majority(&three_nodes());
    let cluster = start(sandbox, three.clone())?;
    let lab = &cluster.lab;
    let [ha1, ha2, ha3, ..] = lab.nodes() else {
        unreachable!("the lab has five nodes")
    };
    let write = |file: &str| {
        lab.nodes()
            .iter()
            .try_for_each(|node| fs::write(node.config(), file))
    };
    let reload = |status| {
        ha2.command()
            .args(["reload", "--cluster"])
            .exit_with(&[status])
    };
    await_voters(lab, &["ha1", "ha2", "ha3"])?;

    write(&three.renamed("cluster.quorum", "qorum"))?;
    reload(1)?;
    fs::write(ha2.config(), &three)?;
    await_problem(lab, "ha2", "reload_refused", &["`ha3`"])?;
    write(&three)?;
    await_none(lab, &["ha2"])?;

    let secret = "another secret of more than 32 bytes";
    fs::write(ha2.secret(), secret)?;
    assert!(reload(1)?.contains("secret file differs"));
    for node in lab.nodes() {
        fs::write(node.secret(), secret)?;
    }
    reload(0)?;
    await_voters(lab, &["ha1", "ha2", "ha3"])?;
    cluster.await_home()?;

    let with_witness = three.with_options("cluster", "witness = ['ha1']");
    write(&with_witness)?;
    reload(0)?;
    await_voters(lab, &["ha1", "ha2", "ha3"])?;
    assert!(
        ha1.log_text()
            .lines()
            .any(|line| line.contains("vip.released") && line.contains("ineligible"))
    );

    // A node that starts later learns of the stop from the others.
    ha3.terminate()?;
    await_problem(lab, "ha1", "no_spare", &["`ha1` or `ha2`"])?;
    ha2.command()
        .args(["drain", "--node", "ha1"])
        .exit_with(&[1])?;
    ha1.terminate()?;
    ha1.start()?;
    await_listed(lab, "ha1", "node_stopped", &["`ha3`"])?;
    await_problem(lab, "ha2", "no_spare", &["`ha1` or `ha2`"])?;

    write(&with_witness.without("cluster.nodes.ha3"))?;
    let output = reload(0)?;
    assert!(
        output.contains("warning: line") && output.contains("with 2 nodes"),
        "{output}"
    );
    await_voters(lab, &["ha1", "ha2"])?;
    assert!(!members(ha2).contains_key("ha3"));
    Ok(())
}
