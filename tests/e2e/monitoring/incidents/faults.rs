//! What happens in the incidents. Each function returns when the nodes have noticed it.

use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::OpenOptionsExt;
use std::process::Stdio;
use std::thread;
use std::time::{Duration, Instant};

use socket2::SockRef;

use super::recording::Recording;
use crate::election::wall_clock;
use crate::support::alerting::{Scrape, target};
use crate::support::cluster::{Cluster, VIP, WAIT_TIMEOUT};
use crate::support::edit::Edit;
use crate::support::firewall::drop_packets;
use crate::support::harness::Outcome;
use crate::support::host;
use crate::support::problems::{await_listed, await_problem};
use crate::support::program::Program;
use crate::support::reload::change;
use crate::support::shop::{Behaviour, CONFIG, Shop};

const ALL: &[&str] = &["ha1", "ha2", "ha3"];

/// The port of the service `quiet`, which has no clients but those of this file.
const QUIET_PORT: u16 = 83;

/// Longer than a backend needs to count as silent.
const LONG_ENOUGH: Duration = Duration::from_secs(11);

/// The time between two clients of `quiet`.
const CLIENT_PAUSE: Duration = Duration::from_millis(300);

/// How long a client waits for a reply. Only one that waits for over a second makes a backend silent.
const HASTY: Duration = Duration::from_millis(200);
const PATIENT: Duration = Duration::from_millis(1200);

/// What a client does after its connect.
type Habit = fn(&mut TcpStream) -> io::Result<()>;

/// Sends a request, and reads until the backend closes the connection.
pub(super) fn ask(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    only_wait(stream)
}

pub(super) fn ask_and_reset(stream: &mut TcpStream) -> io::Result<()> {
    SockRef::from(&*stream).set_linger(Some(Duration::ZERO))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    stream.read(&mut [0; 1024]).map(drop)
}

pub(super) fn only_wait(stream: &mut TcpStream) -> io::Result<()> {
    io::copy(stream, &mut io::sink()).map(drop)
}

/// Sends one client to `quiet`. Only its connect has to succeed.
fn visit(it: &Recording<'_>, habit: Habit, patience: Duration) -> io::Result<()> {
    let client = it.cluster.lab.machine("client").map_err(io::Error::other)?;
    let connect = || TcpStream::connect_timeout(&(VIP, QUIET_PORT).into(), WAIT_TIMEOUT);
    let mut stream = client.namespace().within(connect)?;
    stream.set_read_timeout(Some(patience))?;
    let _ = habit(&mut stream);
    Ok(())
}

/// Sends clients to `quiet`, one after the other, for [`LONG_ENOUGH`].
pub(super) fn serve(it: &Recording<'_>, behaviour: Behaviour, habit: Habit) -> Outcome {
    it.cluster.set_spare(behaviour);
    let began = Instant::now();
    let mut clients = 0;
    while began.elapsed() < LONG_ENOUGH || clients < 20 {
        visit(it, habit, HASTY)?;
        clients += 1;
        #[expect(
            clippy::disallowed_methods,
            reason = "this sets the rate of the clients"
        )]
        thread::sleep(CLIENT_PAUSE);
    }
    Ok(())
}

pub(super) fn fail_quiet(it: &Recording<'_>, behaviour: Behaviour, habit: Habit) -> Outcome {
    it.cluster.set_spare(behaviour);
    let lab = &it.cluster.lab;
    let ha1 = lab.node("ha1")?;
    let series = "chinthe_service_silent{service=\"quiet\"}";
    Ok(lab.wait_for(series, 2 * WAIT_TIMEOUT, || {
        #[expect(
            clippy::disallowed_methods,
            reason = "this sets the rate of the clients"
        )]
        thread::sleep(CLIENT_PAUSE);
        visit(it, habit, PATIENT).is_ok()
            && ha1.metric(series).is_ok_and(|silent| silent == Some(1.0))
    })?)
}

pub(super) fn fail_one_client(it: &mut Recording<'_>) -> Outcome {
    visit(it, ask, HASTY)?;
    it.cluster.set_spare(Behaviour::Resets);
    Ok(visit(it, ask, HASTY)?)
}

pub(super) fn fail_app2(it: &Recording<'_>, behaviour: Behaviour) -> Outcome {
    it.cluster.set_app2(behaviour);
    it.await_problem(&["ha1"], "backend_refuses", "app/app2")
}

fn stop_all_backends(it: &mut Recording<'_>) -> Outcome {
    it.set_web("web1", false)?;
    it.set_web("web2", false)
}

pub(super) fn restart_prometheus_without_backends(it: &mut Recording<'_>) -> Outcome {
    stop_all_backends(it)?;
    it.record(6);
    it.restart = Some(it.scrapes.len());
    Ok(())
}

pub(super) fn stop_a_second_backend(it: &mut Recording<'_>) -> Outcome {
    it.set_web("web1", false)?;
    it.record(6);
    answer_503(it)
}

pub(super) fn answer_503(it: &mut Recording<'_>) -> Outcome {
    it.cluster.set_app2(Behaviour::Unavailable);
    await_problem(&it.cluster.lab, "ha1", "backend_down", &["app/app2", "503"])?;
    it.await_problem(ALL, "backend_down", "app/app2")
}

/// A kernel whose accept queue is full drops SYNs, and their senders repeat them after a second.
pub(super) fn accept_slowly(it: &mut Recording<'_>) -> Outcome {
    // With the checks of all nodes in the count, each seventh SYN can be a client's, and then most
    // of their connects do fail.
    let some_syns = "ip saddr 192.168.56.21 tcp dport 81 tcp flags syn numgen inc mod 7 0";
    drop_packets(it.cluster.lab.machine("web2")?, "input", some_syns)?;
    it.cluster.set_app2(Behaviour::Slow);
    it.await_count("chinthe_service_connect_retries_total{service=\"app\"}")
}

pub(super) fn remove_name(it: &mut Recording<'_>) -> Outcome {
    it.set_hosts("")?;
    it.await_problem(ALL, "lookup_fails", "quiet/spare")
}

fn open_connections(it: &mut Recording<'_>, count: usize) -> Outcome {
    let connect = || (0..count).map(|_| TcpStream::connect((VIP, 80))).collect();
    it.open = it
        .cluster
        .lab
        .machine("web1")?
        .namespace()
        .within(connect)?;
    Ok(())
}

pub(super) fn approach_limit(it: &mut Recording<'_>) -> Outcome {
    open_connections(it, 41)
}

pub(super) fn flood(it: &mut Recording<'_>) -> Outcome {
    open_connections(it, 200)?;
    await_problem(&it.cluster.lab, "ha2", "port_full", &[])
}

pub(super) fn lose_all_power(it: &mut Recording<'_>) -> Outcome {
    for node in it.cluster.lab.nodes() {
        node.power_off()?;
    }
    it.record(1);
    it.hold(70);
    Ok(())
}

pub(super) fn lose_node_and_backend(it: &mut Recording<'_>) -> Outcome {
    it.set_web("web1", false)?;
    lose_power(it)
}

pub(super) fn stop_cleanly(it: &mut Recording<'_>) -> Outcome {
    let ha3 = it.cluster.lab.node("ha3")?;
    ha3.terminate()?;
    ha3.wait_exit(WAIT_TIMEOUT)?;
    ha3.machine().remove_interface()?;
    it.cluster
        .await_metric("chinthe_member_stopped{member=\"ha3\"}", 1.0)
}

pub(super) fn crash_repeatedly(it: &mut Recording<'_>) -> Outcome {
    let ha3 = it.cluster.lab.node("ha3")?;
    for _ in 0..5 {
        let started_at = || ha3.metric("process_start_time_seconds").ok().flatten();
        let before = started_at();
        // The metric has whole seconds.
        while started_at() == before {
            ha3.kill9_both()?;
            ha3.start()?;
            it.cluster.await_healthy()?;
        }
        it.record(1);
        it.hold(1);
    }
    Ok(())
}

pub(super) fn hide_holder(scrape: &mut Scrape) {
    let ha1 = target("ha1", "ha1");
    scrape.retain(|series, _| !series.contains(&ha1));
    scrape.insert(format!("up{{{ha1}}}"), "0".into());
}

pub(super) fn add_second_cluster(scrape: &mut Scrape) {
    for (series, value) in scrape.clone() {
        let series = series.with_text("chinthe\",cluster=\"shop", "chinthe-test\",cluster=\"test");
        scrape.insert(series, value);
    }
}

/// Prometheus keeps the last list of targets that it got from the dead machine.
pub(super) fn replace_node(it: &mut Recording<'_>) -> Outcome {
    let lab = &it.cluster.lab;
    let ha3 = lab.node("ha3")?;
    let config = CONFIG.with_text("192.168.56.23", "192.168.56.24");
    ha3.power_off()?;
    it.await_problem(&["ha1", "ha2"], "member_lost", "ha3")?;
    for name in ["ha1", "ha2"] {
        change(lab.node(name)?, &config)?;
    }
    fs::write(ha3.config(), config)?;
    let machine = ha3.machine();
    machine.boot()?;
    machine.remove_address(machine.address())?;
    machine.add_address(Ipv4Addr::new(192, 168, 56, 24), 24)?;
    ha3.start()?;
    it.cluster.await_healthy()?;
    it.alter_with(|scrape| {
        scrape.insert(format!("up{{{}}}", target("ha3", "old")), "0".into());
    })
}

pub(super) fn take_address(it: &mut Recording<'_>) -> Outcome {
    it.cluster.lab.machine("web2")?.add_address(VIP, 32)?;
    it.await_problem(&["ha1"], "vip_used_elsewhere", "vi_1")
}

pub(super) fn flap_check(it: &mut Recording<'_>) -> Outcome {
    let lab = &it.cluster.lab;
    let ha1 = lab.node("ha1")?;
    for (number, is_up) in [("1", 0.0), ("0", 1.0)].repeat(3) {
        fs::write(ha1.machine().run_directory().join("demote"), number)?;
        let result = || {
            ha1.metric("chinthe_check_up{check=\"demote\"}")
                .ok()
                .flatten()
        };
        lab.wait_for("the result of the check", WAIT_TIMEOUT, || {
            result() == Some(is_up)
        })?;
        it.record(1);
    }
    Ok(())
}

pub(super) fn switch_forwarding_off(it: &mut Recording<'_>) -> Outcome {
    for node in it.cluster.lab.nodes() {
        // This is the fault.
        host::set(node.machine(), "ipv4/ip_forward", "0")?;
    }
    ALL.iter()
        .try_for_each(|node| it.await_problem(&[node], "forwarding_missing", node))
}

pub(super) fn close_port_beside_empty_service(it: &mut Recording<'_>) -> Outcome {
    stop_all_backends(it)?;
    it.record(6);
    // Otherwise the VIP tries each node first, and the replay would stretch one try to minutes.
    it.cluster.operate("drain --node ha2")?;
    it.cluster.operate("drain --node ha3")?;
    for node in it.cluster.lab.nodes() {
        drop_packets(
            node.machine(),
            "input",
            "ip daddr 192.168.56.70 tcp dport 5432",
        )?;
    }
    let series = r#"chinthe_outage{vip="vi_2",service="db",cause="port_closed"}"#;
    let lab = &it.cluster.lab;
    let has_outage =
        |node: &chinthe_lab::Node| node.metric(series).is_ok_and(|value| value == Some(1.0));
    Ok(lab.wait_for(series, 2 * WAIT_TIMEOUT, || {
        lab.nodes().iter().all(has_outage)
    })?)
}

/// ha1 accepts a second secret, and waits for the other nodes.
pub(super) fn begin_rotation(it: &mut Recording<'_>) -> Outcome {
    let ha1 = it.cluster.lab.node("ha1")?;
    let mut command = ha1.command();
    command
        .args(["secret", "rotate", "-", "--config"])
        .arg(ha1.config());
    let mut rotation = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut input = rotation.stdin.take().ok_or("no input")?;
    input.write_all(b"a new secret of more than thirty-two bytes")?;
    drop(input);
    let output = rotation.stdout.as_mut().ok_or("no output")?;
    BufReader::new(output).read_line(&mut String::new())?;
    rotation.kill()?;
    rotation.wait()?;
    await_listed(&it.cluster.lab, "ha2", "secret_rotating", &[])?;
    it.record(1);
    it.hold(10);
    Ok(())
}

pub(super) fn reboot_each_node(it: &mut Recording<'_>) -> Outcome {
    let cluster = it.cluster;
    for node in cluster.lab.nodes() {
        let name = node.name();
        node.command().args(["drain", "--node", name]).succeed()?;
        it.record(1);
        node.terminate()?;
        node.wait_exit(WAIT_TIMEOUT)?;
        node.machine().remove_interface()?;
        it.record(1);
        it.hold(2);
        node.power_on()?;
        let is_ready = || {
            node.metric("chinthe_ready")
                .is_ok_and(|ready| ready == Some(1.0))
        };
        cluster.wait_for("the node to be ready", is_ready)?;
        node.command().args(["ready", "--node", name]).succeed()?;
        cluster.await_healthy()?;
        it.record(1);
    }
    Ok(())
}

fn lose_power(it: &mut Recording<'_>) -> Outcome {
    it.cluster.lab.node("ha1")?.power_off()?;
    await_problem(
        &it.cluster.lab,
        "ha2",
        "member_lost",
        &["`ha1` is unreachable"],
    )
}

/// Each side keeps a backend, so both hold the VIPs.
pub(super) fn split(it: &mut Recording<'_>) -> Outcome {
    let lab = &it.cluster.lab;
    ["ha1", "web2"]
        .into_iter()
        .try_for_each(|name| lab.machine(name)?.cut_off(true))?;
    it.cluster
        .await_metric("chinthe_vip_active{vip=\"vi_2\"}", 1.0)?;
    await_problem(lab, "ha1", "member_lost", &["`ha2` is unreachable"])?;
    await_problem(lab, "ha2", "member_lost", &["`ha1` is unreachable"])?;
    it.await_problem(&["ha1"], "backend_down", "app/app1")?;
    it.await_problem(&["ha2", "ha3"], "backend_down", "app/app2")
}

/// The link of the holder fails for a moment, three times.
///
/// `vi_1` tracks a service, so its failback can come later than that of `vi_2`. A scrape in between
/// would stretch that to a minute.
pub(super) fn flap(it: &mut Recording<'_>) -> Outcome {
    let cluster = it.cluster;
    let machine = it.cluster.lab.machine("ha1")?;
    let await_both_on = |node: &str| {
        let series = |vip| format!("chinthe_vip_holder_info{{vip=\"{vip}\",holder=\"{node}\"}}");
        ["vi_1", "vi_2"]
            .into_iter()
            .try_for_each(|vip| cluster.await_metric(&series(vip), 1.0))
    };
    for _ in 0..3 {
        machine.unplug()?;
        await_both_on("ha2")?;
        machine.plug()?;
        await_both_on("ha1")?;
        cluster.await_healthy()?;
        it.record(1);
    }
    Ok(())
}

pub(super) fn close_port(it: &mut Recording<'_>) -> Outcome {
    drop_packets(it.cluster.lab.machine("ha1")?, "input", "tcp dport 80")?;
    await_problem(&it.cluster.lab, "ha2", "path_avoided", &[])
}

/// Starts ha3 again, with variables in its environment.
fn restart_ha3(cluster: &Cluster<Shop>, variables: &[(&str, &str)]) -> Outcome {
    let ha3 = cluster.lab.node("ha3")?;
    ha3.terminate()?;
    ha3.wait_exit(WAIT_TIMEOUT)?;
    Ok(ha3.start_with(|command| {
        command
            .envs(variables.iter().copied())
            .args(["run", "--node", "ha3", "--config"])
            .arg(ha3.config());
    })?)
}

pub(super) fn use_wrong_secret(it: &mut Recording<'_>) -> Outcome {
    let secret = it.cluster.lab.node("ha3")?.secret().with_extension("other");
    let mut file = fs::OpenOptions::new()
        .create_new(true)
        .write(true)
        .mode(0o600)
        .open(&secret)?;
    file.write_all(b"another secret of more than thirty-two bytes")?;
    restart_ha3(
        it.cluster,
        &[("CHINTHE_SECRET_FILE", &secret.to_string_lossy())],
    )?;
    await_problem(&it.cluster.lab, "ha1", "peer_refused", &[])?;
    await_problem(&it.cluster.lab, "ha3", "vip_used_elsewhere", &[])
}

pub(super) fn set_clock_ahead(it: &mut Recording<'_>) -> Outcome {
    let library = wall_clock::library().ok_or("libfaketime is missing")?;
    let variables = [
        ("LD_PRELOAD", &*library),
        ("FAKETIME", "+1h"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ];
    restart_ha3(it.cluster, &variables)?;
    await_problem(&it.cluster.lab, "ha1", "clocks_differ", &[])
}

pub(super) fn change_one_file(it: &mut Recording<'_>) -> Outcome {
    change(
        it.cluster.lab.node("ha3")?,
        &CONFIG.with("service.0.max_connections", 60),
    )
    .map(drop)
}

pub(super) fn work_on_backends(it: &mut Recording<'_>) -> Outcome {
    // The service refuses this address. The reset may arrive before `connect` returns.
    let _ = it
        .cluster
        .lab
        .machine("web2")?
        .namespace()
        .within(|| TcpStream::connect((VIP, 80)));
    it.await_count(
        "chinthe_service_connections_rejected_total{service=\"web\",reason=\"not_allowed\"}",
    )?;
    it.cluster.operate("drain web/web1")?;
    it.set_web("web1", false)?;
    it.record(4);
    it.set_web("web1", true)?;
    it.cluster.operate("ready web/web1")?;
    for _ in 0..3 {
        it.record(1);
        it.set_web("web2", false)?;
        it.record(1);
        it.set_web("web2", true)?;
    }
    Ok(())
}

pub(super) fn work_on_nodes(it: &mut Recording<'_>) -> Outcome {
    for node in it.cluster.lab.nodes() {
        node.command().arg("upgrade").succeed()?;
        it.record(1);
    }
    it.cluster.operate("drain --node ha1")?;
    it.record(1);
    let ha1 = it.cluster.lab.node("ha1")?;
    ha1.terminate()?;
    ha1.wait_exit(WAIT_TIMEOUT)?;
    Ok(ha1.machine().remove_interface()?)
}
