//! `chinthe apply` and `chinthe edit`. `tests/scripts/package` has the tests with the real sshd and sudo.

use std::error::Error;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::Command;
use std::thread;
use std::time::Instant;

use chinthe_lab::{Lab, Node, Sandbox};
use rustix::fs::{FlockOperation, flock};
use serde_json::{Value, json};

use crate::support::cluster::{
    self, CHINTHE, Cluster, DEFAULT_CONFIG, WAIT_TIMEOUT, is_ready, members,
};
use crate::support::echo::listen_on;
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::problems::{await_none, await_problem};
use crate::support::program::Program;
use crate::support::reload::{answers, digest, file, ready};
use crate::support::ssh::{self, DIRECTORY, FILE, LOGINS};

pub(super) const TESTS: &[Test] = &[
    test_fn!(apply_changes_all_nodes_or_none_and_runs_a_new_check_once),
    test_fn!(the_password_is_asked_once_and_reaches_only_named_or_confirmed_machines),
    test_fn!(a_lying_daemon_gets_no_text_written_and_no_other_cluster_changed),
    test_fn!(edit_offers_the_editor_again_keeps_the_text_and_undoes_no_other_change),
    test_fn!(edit_does_not_start_on_a_node_that_has_missed_a_change).long(),
    test_fn!(a_refused_edit_in_place_is_a_problem_and_a_cluster_can_be_renamed).long(),
    test_fn!(a_refusal_names_the_nodes_that_would_use_the_file_after_a_restart).long(),
    test_fn!(a_lost_connection_restores_the_files_and_only_an_absent_node_can_be_left_out).long(),
    test_fn!(the_clients_of_a_running_node_count_although_it_is_left_out).long(),
];

const NEW_FILE: &str = "/run/new.toml";
const TERMINAL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scripts/terminal");
const PASSWORD: &str = "open sesame";
/// Each password that the stand-in for `sudo` has read, after the address of its machine.
const ATTEMPTS: &str = "/run/ssh/attempts";

/// Behaves as `sudo -S -p PROMPT COMMAND…`, because a sandbox without root has no other user.
const SUDO: &str = r#"#!/bin/bash
while printf %s "$3" >&2 && read -r password; do
    echo "$ADDRESS $password" >>/run/ssh/attempts
    [ "$password" != 'open sesame' ] || exec "${@:4}"
    echo 'Sorry, try again.' >&2
done
exit 1
"#;

type Text = Result<String, Box<dyn Error>>;

fn start(builder: chinthe_lab::Builder) -> Result<Cluster, Box<dyn Error>> {
    let cluster = Cluster::of(builder)?;
    let count = cluster.lab.nodes().len();
    cluster.await_all("all members", |node| {
        is_ready(node) && members(node).len() == count
    })?;
    ready(&cluster)?;
    ssh::start_servers(&cluster.lab)?;
    Ok(cluster)
}

/// Runs chinthe on ha1 through `starter`, which gives it a terminal or takes that away.
fn on_ha1(lab: &Lab, starter: &[&str], arguments: &[&str]) -> Result<Command, Box<dyn Error>> {
    let ha1 = lab.node("ha1")?;
    let mut command = ha1.machine().command(starter[0]);
    command.args(&starter[1..]).arg(CHINTHE).args(arguments);
    command
        .env("CHINTHE_SECRET_FILE", ha1.secret())
        .env("NO_COLOR", "1");
    ssh::connect(&mut command);
    Ok(command)
}

/// Runs `apply` without a terminal.
fn apply(lab: &Lab, text: &str, options: &[&str], status: i32) -> Text {
    fs::write(NEW_FILE, text)?;
    let mut command = on_ha1(lab, &["setsid", "--wait"], &["apply", NEW_FILE])?;
    Ok(command
        .args(options)
        .env("OPERATOR", "private")
        .exit_with(&[status])?)
}

fn with_weight(file: &str, weight: u16) -> String {
    file.with_options("service.0.backend.0", &format!("weight = {weight}"))
}

#[track_caller]
fn assert_has(output: &str, words: &str) {
    assert!(output.contains(words), "{words:?} is missing in:\n{output}");
}

#[track_caller]
fn assert_files(nodes: &[Node], text: &str) -> Outcome {
    for node in nodes {
        assert_eq!(file(node)?, text, "{}", node.name());
    }
    Ok(())
}

/// Returns the content of a log of the scripts, and empties it.
fn take(path: &str) -> String {
    let text = fs::read_to_string(path).unwrap_or_default();
    let _ = fs::write(path, "");
    text
}

fn edit_does_not_start_on_a_node_that_has_missed_a_change(sandbox: Sandbox) -> Outcome {
    let cluster = start(cluster::default_cluster(sandbox))?;
    let (lab, ha1, ha2) = (&cluster.lab, cluster.node("ha1")?, cluster.node("ha2")?);
    fs::write(ha2.config(), with_weight(&file(ha2)?, 5))?;
    ha2.command().arg("reload").succeed()?;
    lab.wait_for("the older file", WAIT_TIMEOUT, || {
        (ha1.get("/api/v1/status")).is_ok_and(|text| text.contains("`ha1` has the older file"))
    })?;
    let mut edit = on_ha1(lab, &["setsid", "--wait"], &["edit"])?;
    let printed = edit.env("EDITOR", "true").exit_with(&[1])?;
    assert_has(&printed, "older than that of `ha2`");
    Ok(())
}

fn apply_changes_all_nodes_or_none_and_runs_a_new_check_once(sandbox: Sandbox) -> Outcome {
    if !is_installed("setfacl", "acl") {
        return Ok(());
    }
    let cluster = start(cluster::default_cluster(sandbox))?;
    let lab = &cluster.lab;
    let nodes = lab.nodes();
    let ha2 = lab.node("ha2")?;
    let began = Instant::now();
    Command::new("setfacl")
        .args(["-m", "u:0:r"])
        .arg(ha2.config())
        .succeed()?;
    let acl = || Command::new("getfacl").arg(ha2.config()).succeed();
    let inode = || ha2.config().metadata().map(|file| file.ino());
    let acl_before = acl()?;
    let inode_before = inode()?;
    // Each user who can read the file can take this lock.
    let locked = File::open(ha2.config())?;
    flock(&locked, FlockOperation::LockExclusive)?;

    let good = with_weight(DEFAULT_CONFIG, 2);
    let output = apply(lab, &good, &["--dry-run"], 0)?;
    assert_has(
        &output,
        "changes on ha1, ha2:\n  myweb/web1: weight 1 -> 2\n",
    );
    let output = apply(lab, &good.with("vip.0.address", "192.168.56.96"), &[], 1)?;
    assert_has(
        &output,
        "the file removes 192.168.56.69:80/tcp, which clients have used",
    );
    // Only the daemon notices this, after all nodes have the new file.
    let secret = fs::read(ha2.secret())?;
    fs::write(ha2.secret(), "too short")?;
    let output = apply(lab, &good, &[], 1)?;
    assert_has(&output, "each node keeps its old file");
    assert!(!output.contains("--without"), "{output}");
    fs::write(ha2.secret(), secret)?;
    assert_files(nodes, DEFAULT_CONFIG)?;
    assert_eq!(inode()?, inode_before);

    // The check runs as the daemon's user. Only a command of the trial leads its own session.
    let runs = ssh::write_script("runs", "")?;
    Command::new("chmod").args(["666", &runs]).succeed()?;
    let script = format!(
        "read -r _ _ _ _ _ session _ </proc/$$/stat; echo $((session == $$))$OPERATOR >>{runs}"
    );
    let checked = format!(
        "{good}[[check]]\nname = 'new'\ninterval = '1h'\ntimeout = '5s'\ncommand = ['sh', '-c', '{script}']\n"
    );
    let output = apply(lab, &checked, &[], 0)?;
    assert_has(&output, "applied on ha1, ha2");
    assert_files(nodes, &checked)?;
    assert_eq!(digest(&nodes[0])?, digest(ha2)?);
    assert_eq!(acl()?, acl_before);

    let output = on_ha1(lab, &["env"], &["apply", &format!("{FILE}.old")])?.succeed()?;
    assert_has(&output, "check new removed");
    assert_files(nodes, DEFAULT_CONFIG)?;
    // Each node has run the check in one trial, and perhaps once after the reload.
    let runs = take(&runs);
    let count = |wanted| runs.lines().filter(|line| *line == wanted).count();
    assert!(
        count("1") == 2 && count("0") <= 2 && !runs.contains("private"),
        "{runs}"
    );
    answers(&cluster, began, 10)?;
    Ok(())
}

fn the_password_is_asked_once_and_reaches_only_named_or_confirmed_machines(
    sandbox: Sandbox,
) -> Outcome {
    if !is_installed("python3", "python3") || !is_installed("ssh", "openssh-client") {
        return Ok(());
    }
    // ha3 has joined without an entry in the file.
    let cluster = start(cluster::default_cluster(sandbox).nodes(3))?;
    let lab = &cluster.lab;
    let nodes = lab.nodes();
    ssh::write_script("bin/sudo", SUDO)?;
    ssh::write_script("bin/id", "#!/bin/sh\necho 1000\n")?;
    for machine in nodes.iter().map(Node::machine) {
        ssh::before_login(machine, &format!("export ADDRESS={}", machine.address()))?;
    }
    let in_terminal = |text: &str, password, answer, status| -> Text {
        fs::write(NEW_FILE, text)?;
        let mut command = on_ha1(lab, &[TERMINAL, password, answer], &["apply", NEW_FILE])?;
        let output = command.exit_with(&[status])?;
        assert!(!output.contains(password), "{output}");
        assert_eq!(output.matches("[sudo] password").count(), 1, "{output}");
        Ok(output)
    };
    let new = with_weight(DEFAULT_CONFIG, 2);
    let named = new.with_options("cluster.nodes", "ha3 = '192.168.56.23'");
    let at_ha2 = format!("192.168.56.22 {PASSWORD}\n");
    let at_both = format!("{at_ha2}192.168.56.23 {PASSWORD}\n");

    let output = apply(lab, &named, &[], 1)?;
    assert_has(&output, "there is no terminal");
    assert!(!output.contains("--without"), "{output}");
    assert_has(
        &in_terminal(&named, "mistyped", "n", 1)?,
        "`ha2` has refused the password",
    );
    assert_eq!(take(ATTEMPTS), "192.168.56.22 mistyped\n");
    assert_has(
        &in_terminal(&new, PASSWORD, "n", 1)?,
        "\n  ha3 at 192.168.56.23\n",
    );
    assert_eq!(take(ATTEMPTS), at_ha2);
    assert_files(nodes, DEFAULT_CONFIG)?;

    in_terminal(&new, PASSWORD, "y", 0)?;
    assert_eq!(take(ATTEMPTS), at_both);
    assert_files(nodes, &new)?;

    let settings = "Host ha2\n User admin\nHost ha3\n HostName 192.168.56.23\n";
    fs::write(format!("{DIRECTORY}/config"), settings)?;
    take(LOGINS);
    in_terminal(&named, PASSWORD, "n", 0)?;
    assert_eq!(take(ATTEMPTS), at_both);
    assert_eq!(take(LOGINS), "-o HostName=192.168.56.22 ha2\nha3\n");
    assert_files(nodes, &named)
}

/// Stands for a compromised daemon: `lie` changes the baseline that `node` reports.
fn take_over(node: &Node, lie: impl Fn(&mut Value) + Send + 'static) -> Outcome {
    let mut baseline: Value = serde_json::from_str(&node.get("/api/v1/baseline")?)?;
    lie(&mut baseline);
    let socket = node.machine().run_directory().join("admin.sock");
    let real = socket.with_file_name("real.sock");
    fs::rename(&socket, &real)?;
    let listener = UnixListener::bind(socket)?;
    let answer = move |mut client: UnixStream| -> std::io::Result<()> {
        let mut request = [0; 4096];
        let length = client.read(&mut request)?;
        let request = String::from_utf8_lossy(&request[..length]);
        if request.contains("/baseline") {
            let body = baseline.to_string();
            return write!(
                client,
                "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            );
        }
        let mut daemon = UnixStream::connect(&real)?;
        daemon.write_all(
            request
                .replacen("\r\n", "\r\nconnection: close\r\n", 1)
                .as_bytes(),
        )?;
        std::io::copy(&mut daemon, &mut client).map(drop)
    };
    thread::spawn(move || {
        listener
            .incoming()
            .flatten()
            .for_each(|client| _ = answer(client));
    });
    Ok(())
}

fn a_lying_daemon_gets_no_text_written_and_no_other_cluster_changed(sandbox: Sandbox) -> Outcome {
    let token = "/run/token";
    Command::new("sh")
        .args(["-c", "umask 077; $0 secret >$1", CHINTHE, token])
        .succeed()?;
    let own = format!("{DEFAULT_CONFIG}[admin]\ntoken_file = '{token}'\n");
    let lab = cluster::with_file(sandbox, own.clone())
        .nodes(3)
        .without_daemons()
        .start()?;
    let [ha1, ha2, other] = lab.nodes() else {
        unreachable!("the lab has three nodes")
    };
    // Another cluster with the same name, as after `chinthe init`.
    let foreign = "cluster = { name = 'myweb', seeds = ['192.168.56.23'] } # foreign\n";
    fs::write(other.config(), foreign)?;
    fs::write(
        other.secret(),
        "the secret of another cluster, which is long enough",
    )?;
    lab.nodes().iter().try_for_each(Node::start)?;
    lab.wait_for("the nodes", WAIT_TIMEOUT, || {
        lab.nodes().iter().all(is_ready) && members(ha1).len() == 2
    })?;
    ssh::start_servers(&lab)?;
    let new = with_weight(&own, 2);

    // While a daemon is stopped, any user can answer at its port.
    ha2.terminate()?;
    ha2.wait_exit(WAIT_TIMEOUT)?;
    lab.wait_for("ha2 to have left", WAIT_TIMEOUT, || {
        members(ha1).get("ha2").is_none_or(|state| state == "left")
    })?;
    let intruder = listen_on(ha2.machine(), "127.0.0.1:7781")?;
    intruder.set_nonblocking(true)?;
    fs::write(NEW_FILE, &new)?;
    on_ha1(&lab, &["env"], &["apply", NEW_FILE, "--dry-run"])?.exit_with(&[0, 1])?;
    assert_eq!(take(LOGINS), "192.168.56.22\n");
    assert!(intruder.accept().is_err());
    drop(intruder);

    let foreign_digest = digest(other)?;
    take_over(ha1, move |baseline| {
        let mut guest = baseline["expected"]["ha2"].clone();
        guest["host"] = json!("192.168.56.23");
        guest["entries"] = json!([]);
        baseline["expected"]["guest"] = guest.clone();
        baseline["expected"]["\u{1b}]0;title\u{7}"] = guest;
        baseline["digest"] = json!(foreign_digest);
    })?;
    let leave_out = ["--without", "\u{1b}]0;title\u{7}"];
    let output = apply(&lab, &new, &leave_out, 1)?;
    assert_has(&output, "not in this cluster: it has another secret");
    assert!(!output.contains('\u{1b}'), "{output:?}");
    assert_eq!(file(other)?, foreign);

    // An attacker's own machine has the cluster's secret.
    fs::write(other.secret(), fs::read(ha1.secret())?)?;
    let mut command = on_ha1(&lab, &["setsid", "--wait"], &["apply", NEW_FILE])?;
    command.args(leave_out).exit_with(&[0, 1])?;
    for node in [ha1, ha2] {
        let mut shell = node.machine().command("sh");
        let texts = shell.args(["-c", &format!("cat {FILE}*")]).succeed()?;
        assert!(!texts.contains("foreign"), "{texts}");
    }
    Ok(())
}

fn edit_offers_the_editor_again_keeps_the_text_and_undoes_no_other_change(
    sandbox: Sandbox,
) -> Outcome {
    if !is_installed("python3", "python3") {
        return Ok(());
    }
    let cluster = start(cluster::default_cluster(sandbox))?;
    let lab = &cluster.lab;
    let copies = format!("{DIRECTORY}/copies");
    fs::create_dir(&copies)?;
    let edit = |script: &str, answers, status| -> Text {
        let editor = ssh::write_script("editor", &format!("#!/bin/sh -e\n{script}\n"))?;
        let mut command = on_ha1(lab, &[TERMINAL, PASSWORD, answers], &["edit"])?;
        command
            .env("VISUAL", editor)
            .env("EDITOR", "false")
            .env("TMPDIR", &copies);
        Ok(command.exit_with(&[status])?)
    };
    let take_copy = |output: &str| -> Text {
        let (_, path) = output
            .split_once("your text is kept in ")
            .ok_or(output.to_owned())?;
        let text = fs::read_to_string(path.trim())?;
        fs::remove_dir_all(path.trim().trim_end_matches("/chinthe.toml"))?;
        Ok(text)
    };

    assert_has(
        &edit(
            r#"[ "$(stat -c %a "$1" "${1%/*}" | xargs)" = '600 700' ]"#,
            "n",
            0,
        )?,
        "unchanged",
    );
    let output = edit("echo 'weight = 2' >>$1", "n", 1)?;
    assert_has(&output, "myweb/web2: weight 1 -> 2");
    assert_eq!(take_copy(&output)?, format!("{DEFAULT_CONFIG}weight = 2\n"));
    assert_files(lab.nodes(), DEFAULT_CONFIG)?;

    let output = edit(
        "if grep -q wieght $1; then sed -i s/wieght/weight/ $1; else echo 'wieght = 3' >>$1; fi",
        "y",
        0,
    )?;
    assert_has(&output, "did you mean `weight`");
    let corrected = format!("{DEFAULT_CONFIG}weight = 3\n");
    assert_files(lab.nodes(), &corrected)?;
    assert_eq!(fs::read_dir(&copies)?.count(), 0);

    let of_colleague = with_weight(&corrected, 4);
    fs::write(NEW_FILE, &of_colleague)?;
    let output = edit(
        &format!("{CHINTHE} apply {NEW_FILE} --config {FILE}; echo 'backup = true' >>$1"),
        "y",
        1,
    )?;
    assert_has(&output, "another change was applied");
    assert_eq!(take_copy(&output)?, format!("{corrected}backup = true\n"));
    assert_files(lab.nodes(), &of_colleague)?;

    // A change on another node alone counts, too, but only if it is newer than the editor's copy.
    let ha2 = lab.node("ha2")?;
    let on_ha2 = format!("echo '# A note.' >>{}", ha2.config().display());
    // The time of a file is only as exact as the kernel's tick.
    let output = edit(
        &format!("sleep 0.1; {on_ha2}; echo 'backup = true' >>$1"),
        "y",
        1,
    )?;
    assert_has(&output, "another change was applied on `ha2`");
    assert_eq!(file(ha2)?, format!("{of_colleague}# A note.\n"));
    edit("echo 'backup = true' >>$1", "y", 0)?;
    assert_files(lab.nodes(), &format!("{of_colleague}backup = true\n"))
}

fn a_refused_edit_in_place_is_a_problem_and_a_cluster_can_be_renamed(sandbox: Sandbox) -> Outcome {
    let cluster = start(cluster::default_cluster(sandbox))?;
    let lab = &cluster.lab;
    let ha1 = lab.node("ha1")?;
    for (text, error) in [
        (format!("{DEFAULT_CONFIG}mistake = 1\n"), "`mistake`"),
        (
            DEFAULT_CONFIG.with("service.0.listen.0", "0.0.0.0:81"),
            "the file removes",
        ),
    ] {
        fs::write(ha1.config(), text)?;
        on_ha1(lab, &["env"], &["apply", FILE])?.exit_with(&[1])?;
        await_problem(lab, "ha1", "reload_refused", &[error])?;
        apply(lab, DEFAULT_CONFIG, &[], 0)?;
        await_none(lab, &["ha1", "ha2"])?;
    }

    let renamed = DEFAULT_CONFIG.with("cluster.name", "shop");
    assert_has(
        &apply(lab, &with_weight(&renamed, 2), &[], 1)?,
        "change only `cluster.name`",
    );
    assert_has(
        &apply(lab, &renamed, &["--without", "ha2"], 1)?,
        "needs all nodes",
    );
    assert_has(&apply(lab, &renamed, &[], 0)?, "applied on ha1, ha2");
    assert_files(lab.nodes(), &renamed)?;
    await_none(lab, &["ha1", "ha2"])?;
    for node in lab.nodes() {
        assert_eq!(node.status()?["cluster"], "shop");
        fs::write(node.config(), DEFAULT_CONFIG)?;
    }
    let output = ha1
        .command()
        .args(["reload", "--cluster"])
        .exit_with(&[1])?;
    assert_has(&output, "can't change `cluster.name`");
    Ok(())
}

fn a_refusal_names_the_nodes_that_would_use_the_file_after_a_restart(sandbox: Sandbox) -> Outcome {
    let cluster = start(cluster::default_cluster(sandbox))?;
    let lab = &cluster.lab;
    let [edited, other] =
        ["0.0.0.0:81", "0.0.0.0:82"].map(|at| DEFAULT_CONFIG.with("service.0.listen.0", at));
    fs::write(lab.node("ha1")?.config(), &edited)?;
    assert_has(
        &apply(lab, &edited, &[], 1)?,
        "edited in place on ha1, and a restart",
    );
    assert_has(&apply(lab, &other, &[], 1)?, "each node keeps its old file");
    Ok(())
}

fn a_lost_connection_restores_the_files_and_only_an_absent_node_can_be_left_out(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = start(cluster::default_cluster(sandbox))?;
    let lab = &cluster.lab;
    let ha2 = lab.node("ha2")?;
    let new = with_weight(DEFAULT_CONFIG, 2);
    // Runs the file `fault` instead of passing the fourth reply on, which follows the installation.
    let fault = format!("{DIRECTORY}/fault");
    ssh::before_login(
        ha2.machine(),
        &format!(
            r#"exec > >(while read -r line; do if [ -n "$line" ] && ((++replies == 4)); then . {fault}; else echo "$line"; fi; done)"#
        ),
    )?;
    for (commands, error) in [
        ("exit", "`ha2` may have the old file or the new one"),
        (r#"kill -INT $PPID; echo "$line""#, "error: interrupted"),
    ] {
        fs::write(&fault, commands)?;
        assert_has(&apply(lab, &new, &[], 1)?, error);
        cluster.await_all("the old files", |node| {
            file(node).is_ok_and(|text| text == DEFAULT_CONFIG)
        })?;
    }

    ssh::before_login(ha2.machine(), "false")?;
    let output = apply(lab, &new, &[], 1)?;
    assert!(
        output.contains("no connection") && !output.contains("--without"),
        "{output}"
    );
    ha2.power_off()?;
    await_problem(lab, "ha1", "member_lost", &["`ha2`"])?;
    assert_has(&apply(lab, &new, &[], 1)?, "`--without ha2`");
    let output = apply(lab, &new, &["--without", "ha2"], 0)?;
    assert_has(&output, "`ha2` is left out");
    assert_has(&output, ".old --without ha2\n");
    assert_files(&lab.nodes()[..1], &new)?;
    assert_eq!(file(ha2)?, DEFAULT_CONFIG);

    let mut rotate = lab.node("ha1")?.machine().command("sh");
    let script = "$0 secret | CHINTHE_SECRET_FILE=$1 timeout 3 $0 secret rotate - --config $2";
    rotate
        .args(["-c", script, CHINTHE])
        .arg(lab.node("ha1")?.secret())
        .arg(FILE);
    assert_has(&rotate.exit_with(&[124])?, "`ha2` (dead or unreachable)");
    Ok(())
}

fn the_clients_of_a_running_node_count_although_it_is_left_out(sandbox: Sandbox) -> Outcome {
    let cluster = start(cluster::default_cluster(sandbox))?;
    let lab = &cluster.lab;
    answers(&cluster, Instant::now(), 1)?;
    let typo = DEFAULT_CONFIG.with("service.0.listen.0", "0.0.0.0:8");
    let output = apply(lab, &typo, &["--without", "ha1"], 1)?;
    assert_has(&output, "on `ha1`: the file removes 192.168.56.69:80/tcp");
    assert_files(lab.nodes(), DEFAULT_CONFIG)?;
    apply(lab, &typo, &["--without", "ha1", "--force"], 0)?;
    assert_files(&lab.nodes()[1..], &typo)
}
