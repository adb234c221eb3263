//! A new daemon replaces the running one while clients send requests and keep connections open.

use std::env;
use std::error::Error;
use std::fs;
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use chinthe_lab::{ClientPlan, ConfigSource, Node, Sandbox, TARGET};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use crate::operation::reload_vips::with_second_vip;
use crate::support::cluster::{self, CHINTHE, Cluster, DEFAULT_CONFIG, WAIT_TIMEOUT, backend};
use crate::support::echo::{assert_all_survive, listen_on};
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::problems::{await_none, await_problem};
use crate::support::program::Program;
use crate::support::reload::tell;
use crate::support::reload::{INSTALLED, install, previous_release};
use crate::support::reload::{answers, change, digest, file, ready, term};
use crate::support::strace::disturb_thread;

pub(super) const TESTS: &[Test] = &[
    test_fn!(upgrades_of_all_nodes_lose_no_request_and_no_connection),
    test_fn!(twenty_upgrades_in_a_row_lose_nothing_under_load).heavy(),
    test_fn!(a_reload_that_opens_hundreds_of_ports_moves_no_vip).heavy(),
    test_fn!(the_grants_of_a_majority_stay_valid).long(),
    test_fn!(connections_that_the_kernel_forwards_outlast_reload_upgrade_and_restart)
        .rewrites_packets()
        .long(),
    test_fn!(a_single_node_reloads_all_options_and_keeps_overrides_and_health).long(),
    test_fn!(a_broken_program_changes_nothing_and_a_working_one_replaces_all_processes).long(),
    test_fn!(connections_outlast_upgrades_also_on_a_former_holder_and_with_a_short_drain_timeout)
        .rewrites_packets()
        .long(),
    test_fn!(a_cluster_gets_new_daemons_on_all_nodes_or_on_none).long(),
    test_fn!(a_refused_file_is_applied_by_no_reload_no_upgrade_and_no_crash).long(),
    test_fn!(a_new_binary_starts_with_the_running_configuration_if_the_file_is_refused),
    test_fn!(an_old_daemon_that_is_slow_to_answer_still_reports_its_upgrade),
    test_fn!(events_continue_through_two_upgrades).long(),
    test_fn!(a_long_interval_keeps_vip_and_connections).long(),
    test_fn!(a_rolling_upgrade_from_the_previous_release_loses_nothing).long(),
    test_fn!(a_majority_keeps_its_vip_in_a_rolling_upgrade).long(),
    test_fn!(a_backup_removes_no_port_while_the_holder_has_the_previous_release).long(),
    test_fn!(an_upgrade_from_the_previous_release_applies_only_an_accepted_file).long(),
];

/// Runs a command of this version on a node. Returns its output, or its error message.
fn run(node: &Node, words: &[&str]) -> Result<String, String> {
    let output = node
        .machine()
        .command(CHINTHE)
        .args(words)
        .output()
        .expect("the program starts");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(
        matches!(output.status.code(), Some(0 | 1 | 3)),
        "{words:?}: {}\n{text}",
        output.status
    );
    if output.status.success() {
        Ok(text)
    } else {
        Err(text)
    }
}

/// Returns the old daemon.
fn upgrade(node: &Node) -> Result<Pid, Box<dyn Error>> {
    let old = node.daemon()?;
    run(node, &["upgrade"])?;
    assert_ne!(node.daemon()?, old);
    Ok(old)
}

fn has_ended(process: Pid) -> bool {
    test_kill_process(process).is_err()
}

fn an_old_daemon_that_is_slow_to_answer_still_reports_its_upgrade(sandbox: Sandbox) -> Outcome {
    if !is_installed("strace", "strace") {
        return Ok(());
    }
    let lab = cluster::default_cluster(sandbox).nodes(1).start()?;
    let ha1 = lab.node("ha1")?;
    lab.wait_for("ha1 to be ready", WAIT_TIMEOUT, || cluster::is_ready(ha1))?;
    // As on a full processor: the thread of the admin server runs long after each wake-up.
    let late = "/^epoll_p?wait$:delay_exit=900ms";
    let mut strace = disturb_thread((&lab, ha1), "background", late, |_| ())?;
    let old = upgrade(ha1)?;
    lab.wait_for("the end of the old daemon", WAIT_TIMEOUT, || has_ended(old))?;
    strace.wait()?;
    Ok(())
}

/// Checks that no request has failed since `began`, and that ha1 has held the VIP all the time.
fn assert_untouched(cluster: &Cluster, began: Instant, first_term: u64) -> Outcome {
    answers(cluster, Instant::now(), 40)?;
    eprintln!(
        "answers {:?}, longest gap {:?}",
        answers(cluster, began, 40)?,
        cluster.client.gap(began)
    );
    cluster.await_home()?;
    assert_eq!(term(cluster.node("ha1")?)?, first_term);
    cluster.assert_one_answerer();
    Ok(())
}

fn start(
    sandbox: Sandbox,
    nodes: usize,
    config: ConfigSource,
) -> Result<(Cluster, Instant, u64), Box<dyn Error>> {
    install(CHINTHE)?;
    let cluster = Cluster::of(
        cluster::default_cluster(sandbox)
            .program(INSTALLED)
            .nodes(nodes)
            .config(config),
    )?;
    ready(&cluster)?;
    let term = term(cluster.node("ha1")?)?;
    Ok((cluster, Instant::now(), term))
}

fn upgrades_of_all_nodes_lose_no_request_and_no_connection(sandbox: Sandbox) -> Outcome {
    upgrade_repeatedly(sandbox, 1, cluster::requests_to(TARGET))
}

fn twenty_upgrades_in_a_row_lose_nothing_under_load(sandbox: Sandbox) -> Outcome {
    upgrade_repeatedly(sandbox, 20, ClientPlan::of(TARGET))
}

/// Upgrades the holder so many times, and then each node once.
fn upgrade_repeatedly(sandbox: Sandbox, upgrades: usize, plan: ClientPlan) -> Outcome {
    let (mut cluster, began, term) = start(sandbox, 3, ConfigSource::Proxied)?;
    cluster.parts.client = cluster.lab.client(plan)?;
    let ha1 = cluster.node("ha1")?;
    let mut sessions = Vec::new();
    let mut old = Vec::new();
    for node in std::iter::repeat_n(ha1, upgrades).chain(cluster.lab.nodes().iter().rev()) {
        sessions.push(cluster.lab.sessions(5)?);
        old.push(upgrade(node)?);
    }
    cluster.wait_for("the old daemons to end", || {
        old.iter().copied().all(has_ended)
    })?;
    let open = || cluster::sum(ha1, "chinthe_service_connections_active", &[]).unwrap_or_default();
    cluster.wait_for("the moved connections to be counted", || {
        open() >= 5.0 * sessions.len() as f64
    })?;
    assert_untouched(&cluster, began, term)?;
    std::thread::scope(|scope| {
        for sessions in sessions {
            scope.spawn(|| assert_all_survive(sessions));
        }
    });
    cluster.wait_for("a status without problems", || {
        run(ha1, &["status"]).is_ok()
    })?;
    // `doctor` reads the limits and the priority of the new process.
    let config = ha1.config().display().to_string();
    let (Ok(findings) | Err(findings)) = run(ha1, &["doctor", "--config", &config]);
    assert!(findings.contains("the daemon may open"), "{findings}");
    cluster.moves_to("ha2", |_| ha1.kill9_daemon())?;
    Ok(())
}

fn a_reload_that_opens_hundreds_of_ports_moves_no_vip(sandbox: Sandbox) -> Outcome {
    let (cluster, began, term) = start(sandbox, 2, ConfigSource::Text(DEFAULT_CONFIG.into()))?;
    let ha1 = cluster.node("ha1")?;
    change(
        ha1,
        &file(ha1)?.with_item("service.0.listen.1", "0.0.0.0:20000-20799"),
    )?;
    upgrade(ha1)?;
    ha1.machine()
        .namespace()
        .within(|| TcpStream::connect("192.168.56.21:20799"))?;
    assert_untouched(&cluster, began, term)
}

fn the_grants_of_a_majority_stay_valid(sandbox: Sandbox) -> Outcome {
    // Both nodes are needed for a majority.
    let config = DEFAULT_CONFIG
        .with_options("cluster", "quorum = 'majority'")
        .with_options("cluster.nodes", "ha3 = '192.168.56.23'");
    let (cluster, began, term) = start(sandbox, 2, ConfigSource::Text(config))?;
    for node in cluster.lab.nodes() {
        upgrade(node)?;
        change(node, &with_second_vip(&file(node)?))?;
        answers(&cluster, Instant::now(), 40)?;
    }
    assert_untouched(&cluster, began, term)
}

fn connections_that_the_kernel_forwards_outlast_reload_upgrade_and_restart(
    sandbox: Sandbox,
) -> Outcome {
    let (cluster, began, term) = start(sandbox, 2, ConfigSource::Kernel)?;
    let ha1 = cluster.node("ha1")?;
    let sessions = cluster.lab.sessions(20)?;
    for node in cluster.lab.nodes() {
        change(node, &with_second_vip(&file(node)?))?;
        upgrade(node)?;
    }
    assert_untouched(&cluster, began, term)?;
    let restarted = Instant::now();
    cluster.moves_to("ha2", |_| ha1.terminate())?;
    cluster.moves_to("ha1", |_| ha1.start())?;
    // A request whose first packet is lost fails after a second.
    answers(&cluster, Instant::now() + Duration::from_secs(1), 1)?;
    assert_eq!(cluster.client.tally(restarted).failed(), 0);
    assert_all_survive(sessions);
    Ok(())
}

fn a_single_node_reloads_all_options_and_keeps_overrides_and_health(sandbox: Sandbox) -> Outcome {
    let config = DEFAULT_CONFIG.with("service.0.check.fall", 100);
    let udp = "[[service]]\nname = 'dns'\nprotocol = 'udp'\nlisten = ['*:53']\ncheck = { type = 'none' }\n\
               [[service.backend]]\nname = 'local'\naddress = '127.0.0.1:5353'\n";
    let (cluster, _, term) = start(sandbox, 1, ConfigSource::Text(config + udp))?;
    let ha1 = cluster.node("ha1")?;
    run(ha1, &["drain", "myweb/web2", "--for", "1h"])?;
    answers(&cluster, Instant::now(), 50)?;
    // A daemon without the old health state would decide by its first check.
    cluster.lab.web("web2")?.stop()?;
    ha1.machine().add_address([192, 168, 56, 31], 24)?;
    let began = Instant::now();
    let original = file(ha1)?;
    let output = change(
        ha1,
        &format!(
            "{original}[proxy]\nworkers = 5\n[metrics]\nhaproxy_compat = true\n[admin]\nlisten = '0.0.0.0:7781'\n"
        ),
    )?;
    assert!(
        output.starts_with(
            "reloaded: admin.listen 127.0.0.1:7781 -> 0.0.0.0:7781, proxy.workers none -> 5, "
        ),
        "{output}"
    );
    assert_eq!(ha1.metric("haproxy_process_nbthread")?, Some(5.0));
    let reaches_admin = || {
        ha1.machine()
            .namespace()
            .within(|| TcpStream::connect("192.168.56.21:7781"))
            .is_ok()
    };
    assert!(reaches_admin());
    answers(&cluster, Instant::now(), 50)?;

    let other = original
        .with_text("56.21", "56.31")
        .with("cluster.name", "other");
    change(
        ha1,
        &format!("{other}[proxy]\nworkers = 1\nbacklog = 500\n"),
    )?;
    let status = ha1.status()?;
    let web2 = || backend(ha1, "web2");
    assert!(
        status["cluster"] == "other" && status["members"][0]["address"] == "192.168.56.31",
        "{status}"
    );
    cluster.wait_for("the old admin address to close", || !reaches_admin())?;
    assert!(
        web2()?["admin"] == "drain" && web2()?["health"] == "up",
        "{}",
        web2()?
    );
    let socket = ha1
        .machine()
        .namespace()
        .within(|| UdpSocket::bind("127.0.0.1:5353"))?;
    socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
    socket.send_to(b"query", "127.0.0.1:53")?;
    assert_eq!(socket.recv(&mut [0; 16])?, 5);
    assert_untouched(&cluster, began, term)?;
    change(
        ha1,
        &file(ha1)?.with("service.0.listen.0", "192.168.56.69:80"),
    )?;
    Ok(cluster.await_home()?)
}

fn a_broken_program_changes_nothing_and_a_working_one_replaces_all_processes(
    sandbox: Sandbox,
) -> Outcome {
    let (cluster, began, term) = start(sandbox, 2, ConfigSource::Proxied)?;
    let ha1 = cluster.node("ha1")?;
    let daemon = ha1.daemon()?;
    let original = file(ha1)?;
    assert!(run(ha1, &["upgrade", "--if-new"])?.starts_with("reloaded: no changes"));
    // The failback at the end needs equal files.
    let changed = format!("{original}[admin]\nnode_port = 7782\n");
    change(cluster.node("ha2")?, &changed)?;
    for broken in ["/bin/false", "/nonexistent", "/etc/passwd"] {
        install(broken)?;
        let error = run(ha1, &["upgrade", "--if-new"]).expect_err("it is no daemon");
        assert!(
            error.starts_with("error: the new daemon has not taken over")
                && error.contains("\nhint: "),
            "{error}"
        );
    }
    // Another name of the same file: a copy would not fit into the sandbox.
    let next = PathBuf::from("/run/next");
    fs::write(&next, "")?;
    ha1.machine()
        .command("mount")
        .args(["--bind", CHINTHE])
        .arg(&next)
        .succeed()?;
    install(&next)?;
    fs::write(ha1.config(), "[cluster")?;
    assert!(run(ha1, &["upgrade"]).is_err_and(|error| error.starts_with("error: ")));
    cluster.wait_for("only the old daemon to be left", || {
        ha1.daemon().ok() == Some(daemon)
    })?;

    change(ha1, &changed)?;
    kill_process(ha1.launcher()?, Signal::USR2)?;
    let is_new = |process: Pid| {
        fs::read_link(format!("/proc/{process}/exe")).is_ok_and(|program| program == next)
    };
    let are_new = || {
        [ha1.launcher(), ha1.daemon(), ha1.guard()]
            .into_iter()
            .all(|process| process.is_ok_and(is_new))
    };
    cluster.wait_for("all processes to be the new program", || {
        are_new() && has_ended(daemon)
    })?;
    assert_untouched(&cluster, began, term)?;
    assert!(ha1.is_named()?);
    ha1.machine()
        .namespace()
        .within(|| TcpStream::connect("192.168.56.21:7782"))?;

    cluster.moves_to("ha2", |_| ha1.crash())?;
    cluster.await_home()?;
    upgrade(ha1)?;
    ha1.terminate()?;
    assert!(ha1.wait_exit(WAIT_TIMEOUT)?.success());
    Ok(())
}

fn connections_outlast_upgrades_also_on_a_former_holder_and_with_a_short_drain_timeout(
    sandbox: Sandbox,
) -> Outcome {
    let (cluster, ..) = start(sandbox, 2, ConfigSource::Proxied)?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    let lasting = cluster.lab.sessions(10)?;
    upgrade(ha1)?;
    cluster.moves_to("ha2", |lab| tell(lab, &["move", "vi_1", "ha2"]))?;
    upgrade(ha1)?;

    change(
        ha2,
        &file(ha2)?.with_options("service.*", "drain_timeout = '2s'"),
    )?;
    let later = cluster.lab.sessions(10)?;
    let old = upgrade(ha2)?;
    cluster.wait_for("the old daemon to end", || has_ended(old))?;
    answers(&cluster, Instant::now() + Duration::from_secs(3), 1)?;
    assert_all_survive(lasting);
    assert_all_survive(later);
    cluster.assert_one_answerer();
    Ok(())
}

fn a_cluster_gets_new_daemons_on_all_nodes_or_on_none(sandbox: Sandbox) -> Outcome {
    let (cluster, began, term) = start(sandbox, 2, ConfigSource::Text(DEFAULT_CONFIG.into()))?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    let before = digest(ha1)?;
    let config = file(ha1)? + "[proxy]\nworkers = 3\n[admin]\nlisten = '127.0.0.1:7799'\n";
    for node in [ha1, ha2] {
        fs::write(node.config(), &config)?;
    }
    let occupied = listen_on(ha2.machine(), "127.0.0.1:7799")?;
    let error = run(ha1, &["reload", "--cluster"]).expect_err("the port is in use on ha2");
    assert!(error.contains("ha2") && error.contains("7799"), "{error}");
    assert!(digest(ha1)? == before && digest(ha2)? == before);
    drop(occupied);
    run(ha1, &["reload", "--cluster"])?;
    assert!(digest(ha1)? != before && digest(ha2)? == digest(ha1)?);
    assert_untouched(&cluster, began, term)
}

fn a_refused_file_is_applied_by_no_reload_no_upgrade_and_no_crash(sandbox: Sandbox) -> Outcome {
    let (cluster, ..) = start(sandbox, 1, ConfigSource::Text(DEFAULT_CONFIG.into()))?;
    let ha1 = cluster.node("ha1")?;
    // The launcher has to keep the files of a reload, also when it becomes another program.
    let working = file(ha1)?.with("vip.0.priority.ha1", 102);
    change(ha1, &working)?;
    upgrade(ha1)?;
    let before = digest(ha1)?;
    let secret = fs::read_to_string(ha1.secret())?;
    let _occupied = ha1.machine().namespace().within(|| {
        fs::write("/proc/sys/net/ipv4/conf/eth1/forwarding", "0")?;
        TcpListener::bind("0.0.0.0:8081")
    })?;
    let crash_and_expect = |reason: &str| -> Outcome {
        let daemon = ha1.daemon()?;
        ha1.crash()?;
        cluster.wait_for("another daemon to report the file", || {
            ha1.daemon().is_ok_and(|other| other != daemon)
                && run(ha1, &["status"])
                    .is_err_and(|text| text.contains("has refused") && text.contains(reason))
        })?;
        assert_eq!(digest(ha1)?, before);
        Ok(())
    };
    let kernel = "[[service]]\nname = 'k'\nforward = 'kernel'\nlisten = ['192.168.56.69:81']\n\
                  [[service.backend]]\nname = 'b'\naddress = '192.168.56.11:80'\n";
    for (path, content, reason) in [
        (
            ha1.config(),
            working.renamed("vip.0.priority", "priorty"),
            "unknown key",
        ),
        (ha1.secret(), "short".to_owned(), "needs at least"),
        (
            ha1.config(),
            format!("{working}[admin]\ntoken_file = '/run/none'\n"),
            "/run/none",
        ),
        (
            ha1.config(),
            working.with("vip.0.interface", "eth7"),
            "no interface `eth7`",
        ),
        (
            ha1.config(),
            working.with("service.0.listen.0", "0.0.0.0:8081"),
            "is in use",
        ),
        (
            ha1.config(),
            format!("{working}{kernel}"),
            "does not forward",
        ),
    ] {
        fs::write(path, content)?;
        for command in [&["reload"][..], &["reload", "--cluster"], &["upgrade"]] {
            let error = run(ha1, command).expect_err("the file is refused");
            assert!(error.contains(reason), "{command:?}: {error}");
        }
        crash_and_expect(reason)?;
        fs::write(ha1.config(), &working)?;
        fs::write(ha1.secret(), &secret)?;
    }
    // A crash does not apply a valid file either.
    fs::write(ha1.config(), working.with("vip.0.priority.ha1", 103))?;
    crash_and_expect("the files differ")?;
    cluster.await_home()?;
    run(ha1, &["reload"])?;
    assert_ne!(digest(ha1)?, before);
    Ok(())
}

fn a_new_binary_starts_with_the_running_configuration_if_the_file_is_refused(
    sandbox: Sandbox,
) -> Outcome {
    // The copy needs a file system of its own, because it would not fit into that of the sandbox.
    // A machine sees only the mounts from before its start.
    let copy = "/run/copy/chinthe";
    fs::create_dir("/run/copy")?;
    let mut mount = std::process::Command::new("mount");
    mount.args(["-t", "tmpfs", "none", "/run/copy"]).succeed()?;
    fs::copy(CHINTHE, copy)?;
    let (cluster, began, term) = start(sandbox, 2, ConfigSource::Text(DEFAULT_CONFIG.into()))?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    let before = digest(ha1)?;
    let update = |node: &Node, text: &str| -> Result<String, Box<dyn Error>> {
        let daemon = node.daemon()?;
        let runs_copy = fs::read_link(format!("/proc/{daemon}/exe"))?.as_os_str() == copy;
        install(if runs_copy { CHINTHE } else { copy })?;
        fs::write(node.config(), text)?;
        let printed = run(node, &["upgrade", "--if-new"])?;
        assert_ne!(node.daemon()?, daemon);
        Ok(printed)
    };
    let other_port = DEFAULT_CONFIG.with("service.0.listen.0", "0.0.0.0:8");
    for (node, text, reason) in [
        (ha2, other_port.clone(), "removes 192.168.56.69:80/tcp"),
        (ha1, other_port, "removes 192.168.56.69:80/tcp"),
        (
            ha1,
            DEFAULT_CONFIG.renamed("vip.0.priority", "priorty"),
            "unknown key",
        ),
    ] {
        let printed = update(node, &text)?;
        assert!(
            printed.contains("with the running configuration") && printed.contains(reason),
            "{printed}"
        );
        let status = run(node, &["status"]).expect_err("the file is a problem");
        assert!(
            status.contains("has refused") && status.contains(reason),
            "{status}"
        );
        assert_eq!(digest(node)?, before);
    }
    for node in [ha1, ha2] {
        update(node, &DEFAULT_CONFIG.with("vip.0.priority.ha1", 102))?;
        assert_ne!(digest(node)?, before);
    }
    await_none(&cluster.lab, &["ha1", "ha2"])?;
    assert_untouched(&cluster, began, term)
}

fn a_long_interval_keeps_vip_and_connections(sandbox: Sandbox) -> Outcome {
    let (cluster, began, term) = start(sandbox, 2, ConfigSource::Proxied)?;
    let ha1 = cluster.node("ha1")?;
    let sessions = cluster.lab.sessions(5)?;
    change(
        ha1,
        &file(ha1)?.with_options("vip.0", "advertisement_interval = '40s'"),
    )?;
    // The fence of a new guard is open for less than this.
    let outlast_fence = || answers(&cluster, Instant::now() + Duration::from_secs(2), 1);
    outlast_fence()?;
    upgrade(ha1)?;
    outlast_fence()?;
    assert_untouched(&cluster, began, term)?;
    assert_all_survive(sessions);
    Ok(())
}

fn a_backup_removes_no_port_while_the_holder_has_the_previous_release(sandbox: Sandbox) -> Outcome {
    let Some(previous) = previous_release() else {
        return Ok(());
    };
    install(&previous)?;
    let cluster = Cluster::of(cluster::with_file(sandbox, DEFAULT_CONFIG).program(INSTALLED))?;
    ready(&cluster)?;
    let ha2 = cluster.node("ha2")?;
    let before = digest(ha2)?;
    install(CHINTHE)?;
    upgrade(ha2)?;
    let assert_refused = |words: &[&str], reason: &str| {
        let error = run(ha2, words).expect_err("ha1 can't answer");
        let has_cause = error.contains("`ha1`") && error.contains("another version");
        assert!(has_cause && error.contains(reason), "{error}");
    };
    fs::write(
        ha2.config(),
        DEFAULT_CONFIG.with("service.0.listen.0", "0.0.0.0:8"),
    )?;
    let removal = "removes an address, a port or a server name";
    assert_refused(&["reload"], removal);
    await_problem(&cluster.lab, "ha2", "reload_refused", &[removal])?;
    assert_refused(&["reload", "--cluster", "--without", "ha1"], removal);
    assert_refused(&["reload", "--cluster", "--force"], "no node has reloaded");
    assert_eq!(digest(ha2)?, before);
    run(ha2, &["reload", "--force"])?;
    assert_ne!(digest(ha2)?, before);

    // A file that only adds a port needs no answer.
    let with_both = DEFAULT_CONFIG.with_item("service.0.listen.1", "0.0.0.0:8");
    fs::write(ha2.config(), with_both)?;
    run(ha2, &["reload"])?;
    Ok(())
}

fn an_upgrade_from_the_previous_release_applies_only_an_accepted_file(sandbox: Sandbox) -> Outcome {
    let Some(previous) = previous_release() else {
        return Ok(());
    };
    install(&previous)?;
    let cluster = Cluster::of(cluster::with_file(sandbox, DEFAULT_CONFIG).program(INSTALLED))?;
    ready(&cluster)?;
    let began = Instant::now();
    answers(&cluster, began, 10)?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    install(CHINTHE)?;
    fs::write(
        ha1.config(),
        DEFAULT_CONFIG.with("service.0.listen.0", "0.0.0.0:8"),
    )?;
    upgrade(ha1)?;
    await_problem(
        &cluster.lab,
        "ha1",
        "reload_refused",
        &["removes 192.168.56.69:80/tcp"],
    )?;
    fs::write(
        ha2.config(),
        DEFAULT_CONFIG.with_options("service.0.backend.0", "weight = 7"),
    )?;
    upgrade(ha2)?;
    cluster.wait_for("the new weight", || {
        backend(ha2, "web1").is_ok_and(|web1| web1["weight"] == 7)
    })?;
    answers(&cluster, began, 20)?;
    Ok(())
}

fn a_rolling_upgrade_from_the_previous_release_loses_nothing(sandbox: Sandbox) -> Outcome {
    upgrade_from_previous_release(sandbox, Duration::ZERO, |file| file)
}

/// The grants of a majority last 3 s here, so each mix of versions has to outlast several of them.
fn a_majority_keeps_its_vip_in_a_rolling_upgrade(sandbox: Sandbox) -> Outcome {
    upgrade_from_previous_release(sandbox, Duration::from_secs(7), |file| {
        assert!(!file.contains("hang_timeout") && !file.contains("dead_interval"));
        file.with_options("cluster", "quorum = 'majority'")
            .with_options("vip.0", "notify_master = ['/bin/true']")
    })
}

/// A backup goes first. So each version is once the holder beside a backup of the other version.
/// `edit` changes the file, and each mix of versions runs for at least `pause`.
fn upgrade_from_previous_release(
    sandbox: Sandbox,
    pause: Duration,
    edit: fn(String) -> String,
) -> Outcome {
    let Some(previous) = previous_release() else {
        return Ok(());
    };
    install(&previous)?;
    let builder = cluster::default_cluster(sandbox).program(INSTALLED);
    let builder = builder.nodes(3).config(ConfigSource::Proxied);
    let lab = builder.without_daemons().start()?;
    for node in lab.nodes() {
        // The sessions reach the limit of this backend, and then go to the other ones.
        let text = file(node)?
            .with("vip.0.track.0.weight", 30)
            .with_options("service.1.backend.0", "max_connections = 2");
        fs::write(node.config(), edit(text))?;
        node.start()?;
    }
    let cluster = Cluster::watch(lab)?;
    ready(&cluster)?;
    let began = Instant::now();
    let first_term = term(cluster.node("ha1")?)?;
    run(cluster.node("ha3")?, &["weight", "myweb/web1", "7"])?;
    run(cluster.node("ha1")?, &["block", "198.51.100.7"])?;
    // An upgraded node gets no events from the others until they are upgraded, too.
    cluster.await_all("the event on all nodes", |node| {
        run(node, &["events"]).is_ok_and(|events| events.contains("override.set"))
    })?;
    install(CHINTHE)?;
    let mut sessions = Vec::new();
    let mut upgraded = Vec::new();
    for name in ["ha2", "ha1", "ha3"] {
        sessions.push(cluster.lab.sessions(5)?);
        upgrade(cluster.node(name)?)?;
        upgraded.push(name);
        answers(&cluster, Instant::now() + pause, 1)?;
        for node in cluster.lab.nodes() {
            let is_upgraded = upgraded.contains(&node.name());
            let program = if is_upgraded {
                CHINTHE.as_ref()
            } else {
                previous.as_os_str()
            };
            let output = |command| {
                let output = node.machine().command(program).arg(command).output().ok()?;
                let text = String::from_utf8(output.stdout).ok()?;
                output.status.success().then_some(text)
            };
            let what = format!("the status of {} after the upgrade of {name}", node.name());
            cluster.wait_for(&what, || {
                output("status").is_some_and(|status| {
                    status.matches(env!("CARGO_PKG_VERSION")).count() >= upgraded.len()
                        && status.contains("weight 7")
                        && status.contains("198.51.100.7")
                })
            })?;
            let what = format!("the events of {} after the upgrade of {name}", node.name());
            cluster.wait_for(&what, || {
                output("events").is_some_and(|events| {
                    // Events pass only between nodes of one version.
                    let known = if is_upgraded { upgraded.len() } else { 0 };
                    events.contains("override.set")
                        && events.matches("node.upgraded").count() == known
                })
            })?;
        }
        assert_untouched(&cluster, began, first_term)?;
    }
    for sessions in sessions {
        assert_all_survive(sessions);
    }
    Ok(())
}

fn events_continue_through_two_upgrades(sandbox: Sandbox) -> Outcome {
    let lab = cluster::default_cluster(sandbox).start()?;
    await_none(&lab, &["ha1", "ha2"])?;
    let ha1 = lab.node("ha1")?;
    let own_events = ["events", "--node", "ha1"];
    let events = run(ha1, &own_events)?;
    assert!(events.contains("vip.acquired"), "{events}");
    for _ in 0..2 {
        upgrade(ha1)?;
    }
    let mut later = String::new();
    lab.wait_for("the events of both upgrades", WAIT_TIMEOUT, || {
        later = run(ha1, &own_events).unwrap_or_default();
        later.matches("node.upgraded").count() == 2 && later.matches("config.reloaded").count() == 2
    })?;
    assert!(
        later.starts_with(&events)
            && later.matches("member.joined").count() == events.matches("member.joined").count(),
        "{later}"
    );
    Ok(())
}
