//! What `chinthe status` reports when something is wrong: the kind, the names and the reason, on
//! each node that can know it.

use std::fs;
use std::io::{self, Write};
use std::net::TcpStream;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use chinthe_lab::{LabError, Node, Sandbox, TARGET, holds_within};
use rustix::process::{Gid, Pid, Resource, Rlimit, Uid, prlimit};
use rustix::thread::{set_thread_gid, set_thread_uid};

use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG, VIP, WAIT_TIMEOUT};
use crate::support::edit::{Edit, toml};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::problems::{await_none, await_problem, problems};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_cluster_that_is_well_has_none_from_its_start_through_a_move),
    test_fn!(a_service_without_a_usable_backend_is_named_with_the_reasons),
    test_fn!(a_node_that_was_never_started_is_missing_until_it_appears).long(),
    test_fn!(a_node_with_another_secret_is_named_on_both_sides),
    test_fn!(two_machines_with_one_name_report_each_other).long(),
    test_fn!(a_check_that_fails_on_one_node_is_named_on_all_with_its_reason).long(),
    test_fn!(a_machine_outside_the_cluster_that_has_the_vip_is_named),
    test_fn!(messages_that_arrive_in_one_direction_only_are_reported).long(),
    test_fn!(a_service_with_all_its_connections_in_use_is_full),
    test_fn!(a_backend_with_all_its_connections_in_use_is_full).long(),
    test_fn!(a_vip_that_loses_its_holder_soon_after_the_start_has_the_reason).long(),
    test_fn!(status_and_page_of_a_backup_show_the_connections_of_the_holder).long(),
    test_fn!(a_node_without_file_descriptors_reports_itself_and_no_backend).long(),
    test_fn!(a_reload_that_one_node_refuses_is_reported_on_all).long(),
];

fn operate(node: &Node, words: &[&str]) -> Outcome {
    node.command().args(words).succeed()?;
    Ok(())
}

fn a_cluster_that_is_well_has_none_from_its_start_through_a_move(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    await_none(&cluster.lab, &["ha1", "ha2"])?;
    let mut seen = Vec::new();
    let mut watch = |duration: Duration| {
        holds_within(duration, || {
            seen.extend(
                cluster
                    .lab
                    .nodes()
                    .iter()
                    .flat_map(|node| problems(node).unwrap_or_default()),
            );
            false
        });
    };
    watch(Duration::from_secs(6));
    cluster.moves_to("ha2", |lab| {
        operate(lab.node("ha1")?, &["move", "vi_1", "ha2"]).map_err(|error| LabError::Answer {
            node: "ha1".into(),
            problem: error.to_string(),
        })
    })?;
    watch(Duration::from_secs(3));
    assert_eq!(seen, []);
    Ok(())
}

fn a_service_without_a_usable_backend_is_named_with_the_reasons(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    await_none(&cluster.lab, &["ha1", "ha2"])?;
    operate(ha1, &["drain", "myweb/web1"])?;
    let note = (
        "drained".into(),
        "taken out of service by an operator (drain or maint): `myweb/web1`".into(),
    );
    assert_eq!(problems(ha1)?, [note], "web2 is left");
    operate(ha1, &["weight", "myweb/web2", "0", "--force"])?;
    let reasons = ["`myweb`", "`web1` is drained", "`web2` has the weight 0"];
    await_problem(&cluster.lab, "ha1", "service_without_backend", &reasons)?;
    await_problem(&cluster.lab, "ha2", "service_without_backend", &reasons)?;

    // `ready --wait` doesn't trust the verdict from before a restart.
    cluster.lab.web("web1")?.stop()?;
    let mut ready = ha1
        .command()
        .args(["ready", "myweb/web1", "--wait"])
        .spawn()?;
    await_problem(&cluster.lab, "ha1", "backend_down", &["web1"])?;
    assert!(ready.try_wait()?.is_none());
    cluster.lab.web("web1")?.start()?;
    assert!(ready.wait()?.success());
    await_none(&cluster.lab, &["ha1", "ha2"])?;

    crate::support::reload::force(
        ha1,
        &DEFAULT_CONFIG.with("service.0.listen.0", "192.168.56.96:81"),
    )?;
    crate::support::problems::await_listed(
        &cluster.lab,
        "ha1",
        "listen_address_unknown",
        &["192.168.56.69"],
    )?;
    await_problem(&cluster.lab, "ha1", "listener_missing", &["192.168.56.96"])
}

fn a_node_that_was_never_started_is_missing_until_it_appears(sandbox: Sandbox) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .without_daemons()
        .start()?;
    lab.node("ha1")?.start()?;
    await_problem(&lab, "ha1", "member_missing", &["`ha2` (192.168.56.22)"])?;
    lab.node("ha2")?.start()?;
    await_none(&lab, &["ha1", "ha2"])?;
    // A node that leaves in an orderly way is not missing.
    lab.node("ha2")?.terminate()?;
    lab.node("ha2")?.wait_exit(WAIT_TIMEOUT)?;
    await_problem(&lab, "ha1", "no_spare", &["`ha1`"])?;
    let kinds: Vec<_> = problems(lab.node("ha1")?)?
        .into_iter()
        .map(|(kind, _)| kind)
        .collect();
    assert_eq!(kinds, ["node_stopped", "no_spare"]);
    Ok(())
}

fn a_node_with_another_secret_is_named_on_both_sides(sandbox: Sandbox) -> Outcome {
    // Only ha2 knows the address of the other node.
    let text = DEFAULT_CONFIG
        .without("cluster.seeds.1")
        .without("cluster.nodes");
    let lab = cluster::with_file(sandbox, text)
        .without_daemons()
        .start()?;
    let ha1 = lab.node("ha1")?;
    let ha2 = lab.node("ha2")?;
    let secret: PathBuf = ha2.secret().with_extension("other");
    let mut file = fs::OpenOptions::new()
        .create_new(true)
        .write(true)
        .mode(0o600)
        .open(&secret)?;
    file.write_all(b"another secret of more than thirty-two bytes")?;
    ha1.start()?;
    ha2.start_with(|command| {
        command
            .env("CHINTHE_SECRET_FILE", &secret)
            .args(["run", "--node", "ha2", "--config"])
            .arg(ha2.config());
    })?;
    await_problem(
        &lab,
        "ha1",
        "peer_refused",
        &["192.168.56.22", "another secret"],
    )?;
    let events = lab.node("ha1")?.command().arg("events").succeed()?;
    assert!(
        events
            .lines()
            .any(|line| line.contains("peer.refused") && line.contains("from 192.168.56.22")),
        "{events}"
    );
    await_problem(
        &lab,
        "ha2",
        "peer_refused",
        &["192.168.56.21", "another secret"],
    )
}

fn two_machines_with_one_name_report_each_other(sandbox: Sandbox) -> Outcome {
    let text = DEFAULT_CONFIG.without("cluster.nodes");
    let lab = cluster::with_file(sandbox, text)
        .without_daemons()
        .start()?;
    for node in lab.nodes() {
        node.start_with(|command| {
            command
                .args(["run", "--node", "web", "--config"])
                .arg(node.config());
        })?;
    }
    await_problem(
        &lab,
        "ha1",
        "peer_refused",
        &["same name as `web`", "192.168.56.22"],
    )?;
    await_problem(
        &lab,
        "ha2",
        "peer_refused",
        &["same name as `web`", "192.168.56.21"],
    )
}

fn a_check_that_fails_on_one_node_is_named_on_all_with_its_reason(sandbox: Sandbox) -> Outcome {
    let check = "[[check]]\nname = \"disk\"\ncommand = [\"/bin/sh\", \"-c\", \"exit $(cat /run/chinthe/result || echo 0)\"]\n\
                 interval = \"200ms\"\nfall = 2\nrise = 1\n";
    let track = toml("{ check = 'disk', weight = -10 }");
    let text = DEFAULT_CONFIG.with_item("vip.0.track.1", track) + check;
    let cluster = Cluster::of(cluster::with_file(sandbox, text))?;
    await_none(&cluster.lab, &["ha1", "ha2"])?;
    cluster.wait_for("the first result of the check", || {
        cluster
            .node("ha1")
            .is_ok_and(|ha1| ha1.status().unwrap_or_default()["checks"][0]["health"] == "up")
    })?;
    let result = cluster
        .node("ha1")?
        .machine()
        .run_directory()
        .join("result");
    fs::write(&result, "7")?;
    for node in ["ha1", "ha2"] {
        await_problem(
            &cluster.lab,
            node,
            "check_fails",
            &["check `disk` fails on `ha1`: exit status 7"],
        )?;
    }
    let log = cluster.node("ha1")?.log_text();
    assert!(
        log.contains("check.down check=\"disk\" from=\"up\" reason=\"exit status 7\""),
        "{log}"
    );
    fs::write(&result, "0")?;
    await_none(&cluster.lab, &["ha1", "ha2"])
}

fn a_machine_outside_the_cluster_that_has_the_vip_is_named(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    await_none(&cluster.lab, &["ha1", "ha2"])?;
    let web1 = cluster.lab.machine("web1")?;
    web1.add_address(VIP, 32)?;
    let mac = web1.mac().map(|byte| format!("{byte:02x}")).join(":");
    for node in ["ha1", "ha2"] {
        await_problem(&cluster.lab, node, "vip_used_elsewhere", &["`vi_1`", &mac])?;
    }
    web1.remove_address(VIP)?;
    await_none(&cluster.lab, &["ha1", "ha2"])
}

fn messages_that_arrive_in_one_direction_only_are_reported(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    await_none(&cluster.lab, &["ha1", "ha2"])?;
    cluster.lab.cut("ha2", "ha1")?;
    await_problem(
        &cluster.lab,
        "ha2",
        "one_way_traffic",
        &["`ha1` receives nothing from `ha2`"],
    )?;
    await_problem(
        &cluster.lab,
        "ha1",
        "member_lost",
        &["`ha2` is unreachable"],
    )?;
    cluster.lab.heal("ha2", "ha1")?;
    await_none(&cluster.lab, &["ha1", "ha2"])
}

fn a_service_with_all_its_connections_in_use_is_full(sandbox: Sandbox) -> Outcome {
    let text = DEFAULT_CONFIG.with_options("service.0", "max_connections = 6");
    let lab = cluster::with_file(sandbox, text).start()?;
    await_none(&lab, &["ha1", "ha2"])?;
    let client = lab.machine("client")?.namespace();
    let open =
        || client.within(|| TcpStream::connect_timeout(&TARGET.into(), Duration::from_secs(1)));
    let connections: Vec<_> = (0..12).filter_map(|_| open().ok()).collect();
    let source = format!("most of them from {}", lab.machine("client")?.address());
    for node in ["ha1", "ha2"] {
        await_problem(
            &lab,
            node,
            "connection_limit",
            &["`myweb`", "`ha1`", &source],
        )?;
    }
    drop(connections);
    await_none(&lab, &["ha1", "ha2"])
}

fn a_node_without_file_descriptors_reports_itself_and_no_backend(sandbox: Sandbox) -> Outcome {
    let text = DEFAULT_CONFIG
        .with("service.0.check.interval", "200ms")
        .with("service.0.check.fall", 2);
    let lab = cluster::with_file(sandbox, text).start()?;
    await_none(&lab, &["ha1", "ha2"])?;
    let daemon = lab.node("ha1")?.daemon()?;
    let is_free =
        |number: &u64| !Path::new(&format!("/proc/{}/fd/{number}", daemon.as_raw_pid())).exists();
    // Each connection needs two descriptors, and stays open because its request is incomplete.
    // Three take them all.
    let current = (0..).filter(is_free).nth(6);
    let limit = |limit| as_user_of(daemon, || prlimit(Some(daemon), Resource::Nofile, limit));
    let before = limit(Rlimit {
        current,
        maximum: Some(20_000),
    })??;
    let client = lab.machine("client")?.namespace();
    let connect =
        || client.within(|| TcpStream::connect_timeout(&TARGET.into(), Duration::from_secs(1)));
    let connections: Vec<_> = (0..10).filter_map(|_| connect().ok()).collect();
    for node in ["ha1", "ha2"] {
        await_problem(&lab, node, "out_of_resources", &["`ha1`"])?;
    }
    // Several health checks could not be started meanwhile.
    holds_within(Duration::from_secs(2), || false);
    let reported = problems(lab.node("ha2")?)?;
    assert!(
        reported.iter().all(|(kind, _)| kind != "backend_down"),
        "{reported:?}"
    );
    drop(connections);
    limit(before)??;
    await_none(&lab, &["ha1", "ha2"])
}

/// Runs `action` in a thread with the user of another process. In a container, root may not change
/// the limits of other users.
fn as_user_of<T: Send>(process: Pid, action: impl FnOnce() -> T + Send) -> io::Result<T> {
    let status = fs::read_to_string(format!("/proc/{process}/status"))?;
    let id = |field| {
        let ids = status
            .lines()
            .find_map(|line| line.strip_prefix(field))
            .unwrap_or_default();
        ids.split_whitespace()
            .next()
            .and_then(|id| id.parse().ok())
            .unwrap_or_default()
    };
    let user = Uid::from_raw(id("Uid:"));
    let group = Gid::from_raw(id("Gid:"));
    thread::scope(|scope| {
        let thread = scope.spawn(|| {
            set_thread_gid(group)?;
            set_thread_uid(user)?;
            Ok(action())
        });
        thread.join().expect("it does not panic")
    })
}

fn a_reload_that_one_node_refuses_is_reported_on_all(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha2 = cluster.node("ha2")?;
    await_none(&cluster.lab, &["ha1", "ha2"])?;
    fs::write(
        ha2.config(),
        DEFAULT_CONFIG.renamed("vip.0.interface", "interfaces"),
    )?;
    ha2.reload()?;
    for node in ["ha1", "ha2"] {
        await_problem(
            &cluster.lab,
            node,
            "reload_refused",
            &["`ha2`", "unknown key `interfaces`"],
        )?;
    }
    fs::write(ha2.config(), DEFAULT_CONFIG)?;
    ha2.reload()?;
    await_none(&cluster.lab, &["ha1", "ha2"])
}

fn a_backend_with_all_its_connections_in_use_is_full(sandbox: Sandbox) -> Outcome {
    let service = "\n[[service]]\nname = 'db'\nlisten = ['0.0.0.0:81']\ntimeout = { queue = '100ms' }\n\
                   backend = [{ name = 'b1', address = '192.168.56.11:80', max_connections = 1 }]\n";
    let cluster = Cluster::of(cluster::with_file(
        sandbox,
        format!("{DEFAULT_CONFIG}{service}"),
    ))?;
    let ha1 = cluster.node("ha1")?;
    let mut clients = Vec::new();
    let is_full =
        |(_, message): &(String, String)| message.contains("`b1` has as many connections as");
    Ok(cluster.wait_for("the status to name the limit", || {
        // The first client that is served keeps its connection.
        if clients.len() < 200 {
            clients.extend(
                ha1.machine()
                    .namespace()
                    .within(|| TcpStream::connect("127.0.0.1:81")),
            );
        }
        problems(ha1).is_ok_and(|problems| problems.iter().any(is_full))
    })?)
}

fn a_vip_that_loses_its_holder_soon_after_the_start_has_the_reason(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha2 = cluster.node("ha2")?;
    await_none(&cluster.lab, &["ha2"])?;
    operate(ha2, &["drain", "--node", "ha2"])?;
    cluster.node("ha1")?.kill9_daemon()?;
    let mut kinds = Vec::new();
    cluster.wait_for("the VIP to be reported", || {
        kinds.extend(
            problems(ha2)
                .unwrap_or_default()
                .into_iter()
                .map(|(kind, _)| kind),
        );
        kinds.iter().any(|kind| kind == "vip_without_holder")
    })?;
    assert!(
        kinds.iter().all(|kind| kind != "node_starting"),
        "{kinds:?}"
    );
    Ok(())
}

fn status_and_page_of_a_backup_show_the_connections_of_the_holder(sandbox: Sandbox) -> Outcome {
    let lab = cluster::default_cluster(sandbox).start()?;
    await_none(&lab, &["ha1", "ha2"])?;
    let ha1 = lab.node("ha1")?;
    let ha2 = lab.node("ha2")?;
    let shows = |open: usize| {
        let text = ha2
            .command()
            .arg("status")
            .output()
            .map(|output| output.stdout)
            .unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let rows = text
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>());
        let of_backends = rows
            .clone()
            .filter(|row| row.len() > 3 && row[0].starts_with("web"));
        of_backends
            .filter_map(|row| row[3].parse::<usize>().ok())
            .sum::<usize>()
            == open
            && rows
                .into_iter()
                .any(|row| row.starts_with(&["myweb", "80/tcp", &open.to_string()]))
            && ha2
                .get("/")
                .is_ok_and(|page| page.contains(&format!("<b>{open}</b> open connection")))
    };
    let connect = |_| {
        ha1.machine()
            .namespace()
            .within(|| TcpStream::connect("127.0.0.1:80"))
    };
    let clients = (0..3).map(connect).collect::<Result<Vec<_>, _>>()?;
    lab.wait_for("ha2 to show three connections", WAIT_TIMEOUT, || shows(3))?;
    drop(clients);
    Ok(lab.wait_for("ha2 to show none", WAIT_TIMEOUT, || shows(0))?)
}
