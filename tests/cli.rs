//! Tests of the program as a process: its output and its exit status.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::thread;

use chinthe_report::admin::{
    Daemon, EventLog, HostNames, Listeners, OverrideEntry, OverrideList, OverrideRefused,
    OverrideReply, OverrideRequest, OverrideResult, ReloadResult, Reloaded, RequestCounts, Sources,
    bind_socket, parse_backend, serve,
};
use chinthe_report::status::{Problem, Status};
use chinthe_report::telemetry::MetricsFormat;
use serde_json::json;
use tokio::sync::{oneshot, watch};

fn chinthe(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_chinthe"));
    command.args(arguments).stdin(Stdio::null());
    command
}

fn run(arguments: &[&str]) -> Output {
    chinthe(arguments).output().expect("the program starts")
}

fn exit_status(output: &Output) -> i32 {
    output.status.code().expect("no signal ended it")
}

/// An admin server on a Unix socket, with a daemon that has fixed answers.
struct Node {
    socket: PathBuf,
    _directory: tempfile::TempDir,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<thread::JoinHandle<()>>,
}

impl Node {
    fn start(daemon: TestDaemon) -> Self {
        let directory = tempfile::Builder::new()
            .permissions(fs::Permissions::from_mode(0o700))
            .tempdir()
            .expect("a temporary directory can be created");
        let socket = directory.path().join("run/admin.sock");
        let listeners = Listeners {
            tcp: None,
            socket: Some(bind_socket(&socket, None).expect("the path is free")),
            node: None,
        };
        let names = HostNames::new(&[], "");
        let sources = Sources {
            daemon: Box::new(daemon),
            events: EventLog::default(),
            names,
            owed_replies: watch::Sender::default(),
        };
        let (stop, stopped) = oneshot::channel();
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            runtime.expect("a runtime").block_on(async {
                tokio::select! {
                    ended = serve(listeners, sources) => panic!("it ended: {ended:?}"),
                    _ = stopped => {}
                }
            });
        });
        Self {
            socket,
            _directory: directory,
            stop: Some(stop),
            thread: Some(thread),
        }
    }

    fn path(&self) -> &str {
        self.socket.to_str().expect("a valid path")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        drop(self.stop.take());
        let ended = self.thread.take().map(thread::JoinHandle::join);
        assert!(
            thread::panicking() || ended.is_some_and(|ended| ended.is_ok()),
            "the server panicked"
        );
    }
}

/// A daemon that knows only the backend `myweb/web1`.
struct TestDaemon {
    /// A daemon that is not ready also refuses reloads.
    ready: bool,
}

const READY: TestDaemon = TestDaemon { ready: true };
const NOT_READY: TestDaemon = TestDaemon { ready: false };

impl Daemon for TestDaemon {
    fn status(&self) -> Status {
        let status = json!({
            "cluster": "myweb", "node": "ha1", "ready": self.ready, "quorum": "none",
            "members": [{
                "name": "ha1", "address": "192.0.2.1", "state": "alive", "version": "0.1.0", "config": "5f2c",
                "self": true,
            }],
            "vips": [], "services": [], "age_ms": 0,
            "problems": Vec::from_iter((!self.ready).then(|| Problem::NodeNotReady { unmet: Vec::new() }.describe("ha1"))),
        });
        serde_json::from_value(status).expect("a valid status")
    }

    fn metrics(&self, _format: MetricsFormat, _requests: RequestCounts) -> Vec<String> {
        Vec::new()
    }

    fn scrape_targets(&self) -> BTreeMap<String, String> {
        BTreeMap::new()
    }

    fn overrides(&self) -> OverrideList {
        OverrideList::default()
    }

    fn set_override(
        &self,
        request: OverrideRequest,
        _operator: chinthe_report::admin::Operator,
    ) -> oneshot::Receiver<OverrideResult> {
        let entry = |setting| OverrideEntry {
            owner: None,
            close_after: None,
            target: request.target.clone(),
            setting,
            since: "2026-11-22T10:00:00Z".parse().expect("a valid timestamp"),
            expires: request
                .duration
                .map(|_| "2026-11-22T10:30:00Z".parse().expect("a valid timestamp")),
            by: "ha1".into(),
            author: None,
            reason: None,
        };
        answer(
            if parse_backend("myweb/web1").is_ok_and(|known| known == request.target) {
                Ok(OverrideReply {
                    owner: None,
                    ended: None,
                    overrides: OverrideList {
                        entries: request.settings.iter().cloned().map(entry).collect(),
                    },
                    warnings: Vec::new(),
                })
            } else {
                Err(OverrideRefused::UnknownTarget(
                    "there is no such backend: did you mean `web1`?".into(),
                ))
            },
        )
    }

    fn upgrade(&self, operator: String, _if_new: bool) -> oneshot::Receiver<ReloadResult> {
        self.reload(
            operator,
            chinthe_report::admin::ReloadScope::Node { force: false },
        )
    }

    fn reload(
        &self,
        _operator: String,
        _scope: chinthe_report::admin::ReloadScope,
    ) -> oneshot::Receiver<ReloadResult> {
        answer(if self.ready {
            Ok(Reloaded {
                config: "5f2c00ab12345678".into(),
                ..Reloaded::default()
            })
        } else {
            Err(chinthe_config::ErrorReport::from_lines(
                "error: a.toml:1:2: unknown key\nhint: remove it",
            ))
        })
    }

    fn adopt(
        &self,
        _: chinthe_report::admin::AdoptRequest,
        _: String,
    ) -> oneshot::Receiver<chinthe_report::admin::AdoptResult> {
        oneshot::channel().1
    }

    fn dropped_events(&self) -> u64 {
        0
    }
}

fn answer<T>(result: T) -> oneshot::Receiver<T> {
    let (sender, receiver) = oneshot::channel();
    let _ = sender.send(result);
    receiver
}

#[test]
fn status_of_a_healthy_cluster_exits_with_0() {
    let node = Node::start(READY);
    let output = run(&["status", "--socket", node.path()]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(exit_status(&output), 0, "{output:?}");
    assert!(
        text.starts_with(
            "`ha1` has no VIP. No problems are known.\n\ncluster myweb, seen from ha1 (ready), quorum none\n"
        ),
        "{text}"
    );
    assert!(output.stderr.is_empty(), "{output:?}");
}

#[test]
fn status_of_a_cluster_with_a_problem_exits_with_3() {
    let node = Node::start(NOT_READY);
    let output = run(&["status", "--socket", node.path()]);
    assert_eq!(exit_status(&output), 3, "{output:?}");
    assert!(
        String::from_utf8_lossy(&output.stdout)
            .contains("\ndegraded: `ha1` is not ready, because it is shutting down\n  hint: "),
        "{output:?}"
    );
    let output = run(&["status", "--json", "--socket", node.path()]);
    assert_eq!(exit_status(&output), 3, "{output:?}");
    assert!(
        serde_json::from_slice::<Status>(&output.stdout).is_ok(),
        "{output:?}"
    );
}

#[test]
fn commands_that_set_an_override_print_it_in_one_line() {
    let node = Node::start(READY);
    for (arguments, line) in [
        (
            &["drain", "myweb/web1", "--for", "30m"][..],
            "myweb/web1: drain until 2026-11-22T10:30:00Z\n",
        ),
        (&["maint", "myweb/web1"], "myweb/web1: maint\n"),
        (&["ready", "myweb/web1"], "myweb/web1: ready\n"),
        (&["weight", "myweb/web1", "5"], "myweb/web1: weight 5\n"),
        (
            &["weight", "myweb/web1", "default"],
            "myweb/web1: weight as configured\n",
        ),
    ] {
        let output = run(&[arguments, &["--socket", node.path()]].concat());
        assert_eq!(exit_status(&output), 0, "{output:?}");
        assert_eq!(String::from_utf8_lossy(&output.stdout), line);
        assert!(output.stderr.is_empty(), "{output:?}");
    }
}

#[test]
fn an_override_that_is_invalid_or_refused_is_an_error_with_a_hint() {
    let node = Node::start(READY);
    for (arguments, reason) in [
        (&["drain", "myweb/web9"][..], "did you mean `web1`?"),
        (&["drain", "web1"], "`SERVICE/BACKEND`"),
        (&["drain", "ha1"], "`chinthe drain --node ha1`"),
        (&["ready", "ha1"], "`chinthe ready --node ha1`"),
        (
            &["drain", "--node", "a b"],
            "`a b` is not a valid node name",
        ),
        (
            &["maint", "myweb/web1", "--for", "soon"],
            "`soon` is not a duration",
        ),
        (
            &["ready", "myweb/web1", "--token-file", "/nonexistent"],
            "cannot read the token file `/nonexistent`",
        ),
    ] {
        let output = run(&[arguments, &["--socket", node.path()]].concat());
        assert_eq!(exit_status(&output), 1, "{output:?}");
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(
            text.starts_with("error: ") && text.contains(reason) && text.contains("\nhint: "),
            "{text}"
        );
        assert!(output.stdout.is_empty(), "{output:?}");
    }
}

#[test]
fn a_missing_admin_socket_is_an_error_with_a_hint() {
    let output = run(&["status", "--socket", "/nonexistent/admin.sock"]);
    assert_eq!(exit_status(&output), 1, "{output:?}");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(
        text.starts_with("error: cannot connect to `/nonexistent/admin.sock`: "),
        "{text}"
    );
    assert!(text.contains("\nhint: "), "{text}");
    assert!(output.stdout.is_empty(), "{output:?}");
}

#[test]
fn a_missing_file_is_an_error_with_a_hint() {
    for (arguments, expected) in [
        (["check", "/nonexistent/chinthe.toml"].as_slice(), 1),
        (&["check", "--config", "/nonexistent/chinthe.toml"], 1),
        (
            &["import", "--keepalived", "/nonexistent/keepalived.conf"],
            2,
        ),
    ] {
        let output = run(arguments);
        assert_eq!(exit_status(&output), expected, "{output:?}");
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(
            text.starts_with("error: ") && text.contains("`/nonexistent/"),
            "{text}"
        );
        assert!(text.contains("\nhint: "), "{text}");
    }
}

#[test]
fn a_scrape_configuration_can_be_added_to_an_existing_file() {
    let directory = tempfile::tempdir().expect("a temporary directory can be created");
    let config = directory.path().join("chinthe.toml");
    let file = directory.path().join("prometheus.yml");
    let listen = "[admin]\nlisten = \"0.0.0.0:7781\"\n";
    fs::write(
        &config,
        format!("[cluster]\nname = \"a\"\nseeds = [\"ha1\"]\n{listen}"),
    )
    .expect("it can be written");
    fs::write(&file, "scrape_configs:\n  - job_name: node\n").expect("it can be written");
    let append = || {
        let output = File::options()
            .append(true)
            .open(&file)
            .expect("the file exists");
        let config = config.to_str().expect("the path is text");
        chinthe(&["prometheus-config", "--config", config])
            .stdout(output)
            .status()
            .expect("the program starts")
    };
    assert!(append().success());
    let text = fs::read_to_string(&file).expect("the file exists");
    assert!(
        text.starts_with("scrape_configs:\n  - job_name: node\n  # All nodes of `a`."),
        "{text}"
    );
    assert_eq!(text.matches("scrape_configs:").count(), 1, "{text}");
    assert_eq!(append().code(), Some(1), "the job is there already");
    assert_eq!(fs::read_to_string(&file).expect("the file exists"), text);
}

#[test]
fn invalid_arguments_exit_with_2() {
    for arguments in [
        [].as_slice(),
        &["fly"],
        &["import"],
        &["run", "--log", "xml"],
        &["drain"],
        &["weight", "a/b"],
    ] {
        let output = run(arguments);
        assert_eq!(exit_status(&output), 2, "{output:?}");
        assert!(
            output.stdout.is_empty() && !output.stderr.is_empty(),
            "{output:?}"
        );
    }
}

#[test]
fn check_without_a_file_reads_the_default_one() {
    let output = run(&["check"]);
    let printed = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&printed);
    assert!(text.contains("/etc/chinthe/chinthe.toml"), "{text}");
}

#[test]
fn the_systemd_unit_starts_and_reloads_the_binary_that_has_printed_it() {
    let output = run(&["systemd-unit"]);
    let unit = String::from_utf8_lossy(&output.stdout);
    let binary = std::fs::canonicalize(env!("CARGO_BIN_EXE_chinthe")).expect("the binary exists");
    for setting in ["ExecStart", "ExecReload"] {
        let line = format!("\n{setting}={} ", binary.display());
        assert!(unit.contains(&line), "{unit}");
    }
}

#[test]
fn a_reader_that_closes_the_pipe_is_no_error() {
    let node = Node::start(READY);
    for arguments in [["--help"].as_slice(), &["status", "--socket", node.path()]] {
        let (reader, writer) = io::pipe().expect("a pipe");
        drop(reader);
        let child = chinthe(arguments)
            .stdout(writer)
            .stderr(Stdio::piped())
            .spawn();
        let output = child
            .expect("the program starts")
            .wait_with_output()
            .expect("it ends");
        assert_eq!(exit_status(&output), 0, "{output:?}");
        assert!(output.stderr.is_empty(), "{output:?}");
    }
}

#[test]
fn help_and_version_are_spellings_of_the_options() {
    for (word, option) in [
        (&["help"][..], &["--help"][..]),
        (&["help", "drain"], &["drain", "--help"]),
        (
            &["help", "secret", "rotate"],
            &["secret", "rotate", "--help"],
        ),
        (&["version"], &["--version"]),
    ] {
        assert_eq!(run(word), run(option));
    }
}

#[test]
fn each_public_command_is_in_one_group_of_the_help() {
    let output = run(&["--help"]);
    let text = String::from_utf8_lossy(&output.stdout);
    for command in chinthe::cli::definition().get_subcommands() {
        let name = command.get_name();
        let rows = text.matches(&format!("\n  {name} ")).count();
        assert_eq!(rows, usize::from(!command.is_hide_set()), "{name}");
    }
}

#[test]
fn help_does_not_list_internal_commands() {
    let output = run(&["--help"]);
    assert_eq!(exit_status(&output), 0, "{output:?}");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        text.contains("  status ") && !text.contains("guard") && !text.contains("lab-machine"),
        "{text}"
    );
}

#[test]
fn reload_prints_the_changes_or_the_report_of_the_node() {
    let accepts = Node::start(READY);
    let refuses = Node::start(NOT_READY);
    let output = run(&["reload", "--socket", accepts.path()]);
    assert_eq!(exit_status(&output), 0);
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "reloaded: no changes (config 5f2c00ab)\n"
    );
    let output = run(&["reload", "--socket", refuses.path()]);
    assert_eq!(exit_status(&output), 1);
    assert_eq!(
        String::from_utf8_lossy(&output.stderr),
        "error: a.toml:1:2: unknown key\nhint: remove it\n"
    );
    let output = run(&["reload", "--socket", "/nonexistent"]);
    assert_eq!(exit_status(&output), 1);
}

#[test]
fn an_import_that_cannot_write_to_standard_output_exits_as_one_that_has_written_nothing() {
    let mut import = chinthe(&[
        "import",
        "--keepalived",
        "tests/fixtures/tutorial/keepalived-ha1.conf",
    ]);
    let output = import
        .stdout(File::create("/dev/full").expect("it exists"))
        .output()
        .expect("the program starts");
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("standard output"),
        "{output:?}"
    );
    assert_eq!(exit_status(&output), 2);
}

#[test]
fn an_import_warns_if_it_writes_a_password_to_a_file_that_others_can_read() {
    const SENDS: &str = "listen db\n bind :1\n option tcp-check\n tcp-check send AUTH\\ a\n server s 10.0.0.3:1 check\n";
    const VRRP: &str = "vrrp_instance a {\n interface eth0\n virtual_router_id 1\n authentication {\n auth_type PASS\n auth_pass a\n }\n virtual_ipaddress {\n 10.0.0.9\n }\n}\n";
    let directory = tempfile::tempdir().expect("it can be created");
    let [input, result] = ["input", "result"].map(|name| directory.path().join(name));
    for (option, text, mode, warns) in [
        ("--haproxy", SENDS.to_owned(), 0o644, true),
        ("--haproxy", SENDS.to_owned(), 0o640, false),
        ("--haproxy", format!("{SENDS} disabled\n"), 0o644, true),
        (
            "--haproxy",
            SENDS.replace("send", "expect string"),
            0o644,
            false,
        ),
        ("--keepalived", VRRP.to_owned(), 0o644, true),
    ] {
        fs::write(&input, &text).expect("it can be written");
        let file = File::create(&result).expect("it can be created");
        file.set_permissions(fs::Permissions::from_mode(mode))
            .expect("it is ours");
        let output = chinthe(&["import", option])
            .arg(&input)
            .stdout(file)
            .output();
        let output = output.expect("the program starts");
        let report = String::from_utf8_lossy(&output.stderr);
        assert_eq!(
            report.contains("warning: all users can read the new file"),
            warns,
            "{text}{report}"
        );
    }
}

#[test]
fn an_import_names_the_file_that_it_has_written_and_the_vips() {
    let file = "tests/fixtures/tutorial/keepalived-ha1.conf";
    let output = run(&["import", "--keepalived", file, "--output", "/dev/null"]);
    let report = String::from_utf8_lossy(&output.stderr);
    assert_eq!(
        report.lines().next(),
        Some("Wrote `/dev/null`, with the VIP `vi_1`.")
    );
}

#[test]
fn the_report_of_an_import_ends_with_numbered_tasks_and_has_notes_only_on_request() {
    let report = |more: &[&str]| {
        let output = run(&[
            &["import", "--haproxy", "tests/fixtures/tutorial/haproxy.cfg"],
            more,
        ]
        .concat());
        assert_eq!(exit_status(&output), 0, "{output:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let short = report(&[]);
    let verbose = report(&["--verbose"]);
    let starts: Vec<&str> = short
        .lines()
        .filter_map(|line| line.split(':').next())
        .collect();
    assert_eq!(
        starts,
        ["What you have to do or decide", "1. to do", "2. to do"],
        "{short}"
    );
    assert!(
        verbose.starts_with("note: ") && verbose.ends_with(&short),
        "{verbose}"
    );
}
