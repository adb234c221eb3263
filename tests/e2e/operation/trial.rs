//! The trial of a file before a reload, in `doctor`, and for the problem of a refused file.

use std::error::Error;
use std::fs;
use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use chinthe_lab::{Lab, Node, Sandbox};

use crate::support::cluster::{self, DEFAULT_CONFIG, VIP, WAIT_TIMEOUT, is_ready};
use crate::support::echo::{ask, listen_on, serve_echo};
use crate::support::edit::{Edit, toml};
use crate::support::firewall::drop_packets;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::problems::{await_problem, problems};
use crate::support::program::Program;
use crate::support::reload::{answers, change, digest, force, ready, reload};

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_file_that_would_cause_an_outage_is_refused_unless_it_is_forced),
    test_fn!(the_removal_of_an_address_or_port_in_use_needs_force),
    test_fn!(a_backup_refuses_a_file_that_would_harm_the_clients_of_the_holder),
    test_fn!(an_allow_that_refuses_a_client_needs_force_and_only_operators_see_that_client).long(),
    test_fn!(an_address_whose_machine_answers_only_arp_is_in_use).long(),
    test_fn!(failures_that_leave_the_clients_served_and_removals_are_only_warnings).long(),
    test_fn!(reload_doctor_and_status_agree_about_a_port_of_another_program).long(),
    test_fn!(the_trial_of_1000_silent_backends_takes_two_timeouts).heavy(),
];

/// Turns the health check of a file into an HTTP check with these further options.
fn with_http_check(file: &str, options: &str) -> String {
    file.with("service.0.check.type", "http")
        .with_options("service.0.check", options)
}

/// Gives all nodes the file, and reloads the cluster from the backup.
fn reload_all(lab: &Lab, file: &str, status: i32) -> Result<String, Box<dyn Error>> {
    for node in lab.nodes() {
        fs::write(node.config(), file)?;
    }
    Ok(lab
        .node("ha2")?
        .command()
        .args(["reload", "--cluster"])
        .exit_with(&[status])?)
}

fn doctor_with_errors(node: &Node) -> Result<String, Box<dyn Error>> {
    Ok(node
        .command()
        .args(["doctor", "--config"])
        .arg(node.config())
        .exit_with(&[1])?)
}

/// The default file, in which the VIP needs this shell command to succeed.
fn with_required_check(script: &str) -> String {
    let file = DEFAULT_CONFIG.with_item("vip.0.track.0", toml("{ check = 'new', weight = 0 }"));
    format!("{file}[[check]]\nname = 'new'\ncommand = ['sh', '-c', '{script}']\n")
}

#[track_caller]
fn assert_has(output: &str, words: &str) {
    assert!(output.contains(words), "{words:?} is missing in:\n{output}");
}

fn await_no_refusal(lab: &Lab) -> Outcome {
    let ha1 = lab.node("ha1")?;
    Ok(lab.wait_for("the end of the refusal", WAIT_TIMEOUT, || {
        problems(ha1).is_ok_and(|found| found.iter().all(|(kind, _)| kind != "reload_refused"))
    })?)
}

fn a_file_that_would_cause_an_outage_is_refused_unless_it_is_forced(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    ready(&cluster)?;
    let lab = &cluster.lab;
    let ha1 = cluster.node("ha1")?;
    let began = Instant::now();
    let before = digest(ha1)?;
    let wrong_check = with_http_check(DEFAULT_CONFIG, "status = '204'");
    for node in lab.nodes() {
        node.machine()
            .command("ip")
            .args("link add unused type veth".split(' '))
            .succeed()?;
    }
    for (file, reason) in [
        (
            DEFAULT_CONFIG.with("vip.0.interface", "unused"),
            "`unused` is down",
        ),
        (
            with_required_check("echo broken; exit 7"),
            "exit status 7, output: broken",
        ),
        (
            DEFAULT_CONFIG.with("vip.0.address", "192.168.56.11"),
            "outside the cluster",
        ),
        (
            DEFAULT_CONFIG.with("service.0.listen.0", "[::]:80"),
            "listens at no address of `vi_1`",
        ),
        (
            DEFAULT_CONFIG.with("service.0.listen.0", "192.168.56.96:80")
                + "[[service]]\nname = 'other'\nlisten = ['0.0.0.0:81']\n\
                   backend = [{ name = 'web1', address = '192.168.56.11:80' }]\n",
            "`myweb` listens at no address of `vi_1`",
        ),
        (
            DEFAULT_CONFIG
                .with("service.0.listen.0", "192.168.56.96:80")
                .with_options("vip.0", "local_ports = [443]"),
            "`myweb` listens at no address of `vi_1`",
        ),
        (
            DEFAULT_CONFIG
                .with("service.0.backend.0.address", "192.168.56.11:81")
                .with("service.0.backend.1.address", "192.168.56.12:81"),
            "(192.168.56.11:81): refused",
        ),
        (
            DEFAULT_CONFIG
                .with("service.0.backend.0.address", "192.168.56.21:80")
                .with("service.0.backend.1.address", "192.168.56.22:80"),
            "(192.168.56.21:80): only chinthe itself listens there",
        ),
        (
            wrong_check
                .with("service.0.name", "renamed")
                .with("vip.0.track.0.service", "renamed"),
            "`renamed`",
        ),
        (wrong_check, "HTTP status 200"),
    ] {
        assert_has(&reload_all(lab, &file, 1)?, reason);
    }
    await_problem(lab, "ha1", "reload_refused", &["HTTP status 200"])?;
    assert_has(
        &doctor_with_errors(ha1)?,
        "fails its health check: HTTP status 200",
    );
    assert_eq!(reload(ha1)?.0, Some(1));
    assert_eq!(digest(ha1)?, before);
    answers(&cluster, began, 10)?;

    let printed = ha1
        .command()
        .args(["reload", "--cluster", "--force"])
        .succeed()?;
    assert_has(&printed, "warning: on `ha1`, `ha2`: no backend of `myweb`");
    assert_ne!(digest(ha1)?, before);
    await_no_refusal(lab)?;
    fs::write(ha1.config(), with_required_check("false"))?;
    assert_has(
        &ha1.command().arg("upgrade").exit_with(&[1])?,
        "check `new` fails",
    );
    Ok(())
}

fn a_backup_refuses_a_file_that_would_harm_the_clients_of_the_holder(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    ready(&cluster)?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    let before = digest(ha2)?;
    answers(&cluster, Instant::now(), 1)?;
    let other_port = DEFAULT_CONFIG.with("service.0.listen.0", "0.0.0.0:8");
    for (file, reason) in [
        (other_port.clone(), "the file removes 192.168.56.69:80/tcp"),
        (
            DEFAULT_CONFIG.with("vip.0.address", "192.168.56.96"),
            "the file removes 192.168.56.69:80/tcp",
        ),
        (
            DEFAULT_CONFIG.with_options("service.0", "allow = ['192.168.65.0/24']"),
            "`allow` of `myweb` refuses clients",
        ),
    ] {
        fs::write(ha2.config(), file)?;
        for words in [
            "reload",
            "upgrade --if-new",
            "reload --cluster --without ha1",
        ] {
            let output = ha2.command().args(words.split(' ')).exit_with(&[1])?;
            assert_has(&output, &format!("on `ha1`: {reason}"));
        }
    }
    // A check that fails on all nodes is an outage only in the holder's forecast.
    for node in [ha1, ha2] {
        fs::write(node.config(), with_required_check("false"))?;
    }
    let (status, output) = reload(ha2)?;
    assert_eq!(status, Some(1), "{output}");
    assert_has(&output, "on `ha1`, `ha2`: the node can't hold `vi_1`");
    assert_eq!(digest(ha2)?, before);

    // The holder has cut these clients off already.
    force(ha1, &other_port)?;
    change(ha2, &other_port)?;
    Ok(())
}

fn the_removal_of_an_address_or_port_in_use_needs_force(sandbox: Sandbox) -> Outcome {
    let service = |name: &str, options: &str| {
        format!(
            "[[service]]\nname = '{name}'\n{options}\nbackend = [{{ name = 'web1', address = '192.168.56.11:80' }}]\n"
        )
    };
    let vip = |host: u8| {
        format!(
            "[[vip]]\nname = 'v{host}'\naddress = '192.168.56.{host}'\ninterface = 'eth1'\npriority = {{ ha1 = 101 }}\nlocal_ports = [90]\n"
        )
    };
    // Each part of the file, and what its removal would cut off. Only path checks reach the last three.
    let parts = [
        (
            service("tcp", "listen = ['*:81']"),
            Some("192.168.56.69:81/tcp"),
        ),
        (
            service("udp", "listen = ['*:82']\nprotocol = 'udp'"),
            Some("192.168.56.69:82/udp"),
        ),
        (
            service("kernel", "listen = ['*:83']\nforward = 'kernel'"),
            Some("192.168.56.69:83/tcp"),
        ),
        (vip(70), Some("192.168.56.70")),
        (vip(71), Some("192.168.56.71:90/tcp")),
        (vip(72), None),
        (
            service("idle", "listen = ['*:84']")
                + &service("idle_udp", "listen = ['*:84']\nprotocol = 'udp'"),
            None,
        ),
        (
            service("idle_kernel", "listen = ['*:85']\nforward = 'kernel'"),
            None,
        ),
    ];
    let file = |is_kept: &dyn Fn(usize) -> bool| -> String {
        let kept = parts
            .iter()
            .enumerate()
            .filter(|(index, _)| is_kept(*index));
        kept.fold(DEFAULT_CONFIG.to_owned(), |file, (_, (part, _))| {
            file + part
        })
    };
    let lab = cluster::with_file(sandbox, file(&|_| true))
        .without_daemons()
        .start()?;
    for node in lab.nodes() {
        serve_echo(listen_on(node.machine(), "0.0.0.0:90")?);
        node.start()?;
    }
    let cluster = cluster::Cluster::watch(lab)?;
    let lab = &cluster.lab;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    cluster.wait_for("ha1 to hold all VIPs, and the path checks", || {
        let vips = ha2
            .status()
            .ok()
            .and_then(|status| status["vips"].as_array().cloned());
        let is_checked = |service| {
            let label = format!("service=\"{service}\"");
            cluster::sum(ha2, "chinthe_vip_path_up", &[&label]).is_ok_and(|up| up >= 4.0)
        };
        vips.is_some_and(|vips| vips.iter().all(|vip| vip["holder"] == "ha1"))
            && ["idle", "idle_udp", "idle_kernel"]
                .into_iter()
                .all(is_checked)
    })?;
    let client = lab.machine("client")?.namespace();
    let _open = client.within(|| {
        for port in [81, 83] {
            let mut stream = TcpStream::connect((VIP, port))?;
            stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
            stream.read_exact(&mut [0; 5])?;
        }
        UdpSocket::bind("0.0.0.0:0")?.send_to(b"query", (VIP, 82))?;
        ask(&TcpStream::connect("192.168.56.70:90")?, 1)?;
        let open = TcpStream::connect("192.168.56.71:90")?;
        ask(&open, 1).map(|_| open)
    })?;

    reload_all(lab, &file(&|index| parts[index].1.is_some()), 0)?;
    // A new daemon inherits the clients of the last minutes.
    ha1.command().arg("upgrade").succeed()?;
    let output = reload_all(lab, DEFAULT_CONFIG, 1)?;
    let error = output
        .lines()
        .find(|line| line.starts_with("error: on `ha1`"))
        .ok_or(output.clone())?;
    for lost in parts.iter().filter_map(|(_, lost)| *lost) {
        assert_has(error, lost);
    }
    assert_has(&reload(ha1)?.1, "`--force` applies it anyway");

    let before = digest(ha1)?;
    for words in [&["upgrade", "--if-new"][..], &["upgrade"]] {
        let output = ha1.command().args(words).exit_with(&[1])?;
        assert_has(&output, "192.168.56.69:81/tcp");
        assert_has(&output, "`chinthe reload --force`");
    }
    let refusals = || cluster::sum(ha1, "chinthe_config_reloads_total", &["result=\"failure\""]);
    let earlier = refusals()?;
    ha1.reload()?;
    cluster.wait_for("the refusal of SIGHUP", || {
        refusals().is_ok_and(|now| now > earlier)
    })?;
    assert_eq!(digest(ha1)?, before);
    assert_has(
        &force(ha1, DEFAULT_CONFIG)?,
        "warning: on `ha1`: the file removes",
    );
    Ok(())
}

fn an_address_whose_machine_answers_only_arp_is_in_use(sandbox: Sandbox) -> Outcome {
    if !is_installed("nft", "nftables") {
        return Ok(());
    }
    let cluster = cluster::start(sandbox)?;
    ready(&cluster)?;
    let lab = &cluster.lab;
    let web2 = lab.machine("web2")?;
    let address = "address add 192.168.56.96/24 dev eth1";
    web2.command("ip").args(address.split(' ')).succeed()?;
    drop_packets(web2, "input", "ip daddr 192.168.56.96")?;
    let file = DEFAULT_CONFIG.with("vip.0.address", "192.168.56.96");
    assert_has(
        &reload_all(lab, &file, 1)?,
        "192.168.56.96 of `vi_1` is used by a machine outside the cluster",
    );
    Ok(())
}

fn an_allow_that_refuses_a_client_needs_force_and_only_operators_see_that_client(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    ready(&cluster)?;
    let lab = &cluster.lab;
    answers(&cluster, Instant::now(), 10)?;
    let allow =
        |network| DEFAULT_CONFIG.with_options("service.0", &format!("allow = ['{network}']"));
    let output = reload_all(lab, &allow("192.168.65.0/24"), 1)?;
    let client = lab.machine("client")?.address();
    assert_has(&output, "`allow` of `myweb` refuses clients");
    assert_has(
        &output,
        &format!("one such client is {client}, at {VIP}:80/tcp"),
    );
    await_problem(lab, "ha1", "reload_refused", &["`allow` of `myweb`"])?;
    for path in ["/api/v1/status", "/api/v1/events", "/api/v1/baseline"] {
        let mut curl = lab.machine("ha1")?.command("curl");
        curl.args(["--silent", "--fail", "--noproxy", "*"]);
        let public = curl.arg(format!("http://127.0.0.1:7781{path}")).succeed()?;
        let mut words = public.split(|one: char| one != '.' && !one.is_ascii_digit());
        assert!(
            public.len() > 100 && words.all(|word| word != client.to_string()),
            "{public}"
        );
    }
    reload_all(lab, &allow("192.168.56.0/24"), 0)?;
    answers(&cluster, Instant::now(), 10)?;
    Ok(())
}

fn failures_that_leave_the_clients_served_and_removals_are_only_warnings(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    ready(&cluster)?;
    let lab = &cluster.lab;
    let ha1 = cluster.node("ha1")?;
    // The check runs as the daemon's user, who has to be able to write there.
    let directory = tempfile::tempdir()?;
    fs::set_permissions(&directory, fs::Permissions::from_mode(0o777))?;
    let marker = directory.path().join("marker");
    fs::write(
        ha1.config(),
        with_required_check(&format!("! mkdir {}", marker.display())),
    )?;
    let (status, printed) = reload(ha1)?;
    assert!(
        status == Some(0) && !printed.contains("warning"),
        "only the first run fails: {printed}"
    );

    let new_service = "[[service]]\nname = 'db'\nlisten = ['127.0.0.1:81']\nbackend = [{ name = 'db1', address = '192.168.56.11:81' }]\n";
    let only_on = |address| with_required_check(&format!("grep -qF {address} /proc/net/fib_trie"));
    assert_has(
        &reload_all(lab, &format!("{DEFAULT_CONFIG}{new_service}"), 0)?,
        "no backend of `db`",
    );
    fs::remove_dir(marker)?;
    let mistyped = new_service.with_text("127.0.0.1", "192.168.56.96");
    assert_has(
        &reload_all(lab, &format!("{DEFAULT_CONFIG}{mistyped}"), 0)?,
        "`db` listens at 192.168.56.96:81, which is neither a VIP",
    );
    let circle = DEFAULT_CONFIG
        .with("service.0.backend.1.address", "192.168.56.69:80")
        .with("service.0.backend.0.address", "192.168.56.69:80");
    assert_has(
        &reload_all(lab, &circle, 1)?,
        "only chinthe itself listens there",
    );
    let wrong_port = DEFAULT_CONFIG.with("service.0.backend.0.address", "192.168.56.11:81");
    assert_has(
        &reload_all(lab, &wrong_port, 0)?,
        "some backends of `myweb` fail",
    );
    assert_has(
        &reload_all(lab, &only_on("192.168.56.21"), 0)?,
        "warning: on `ha2`: check `new` fails",
    );

    // A drained node can't replace a holder that fails the check.
    // The command runs on `ha2`: it is ineligible already, so `ha1` couldn't tell when it has the drain.
    let ha2 = cluster.node("ha2")?;
    ha2.command().args(["drain", "--node", "ha2"]).succeed()?;
    assert_has(
        &reload_all(lab, &only_on("192.168.56.22"), 1)?,
        "error: on `ha1`: the node can't hold `vi_1`",
    );
    reload_all(lab, DEFAULT_CONFIG, 0)?;
    ha2.command().args(["ready", "--node", "ha2"]).succeed()?;
    cluster.await_home()?;
    assert_has(
        &reload_all(lab, &only_on("192.168.56.22"), 0)?,
        "warning: on `ha1`: the node can't hold `vi_1`",
    );
    cluster.await_holder("ha2", WAIT_TIMEOUT)?;

    ha2.command().args(["maint", "myweb/web1"]).succeed()?;
    let renamed = DEFAULT_CONFIG.with("service.0.backend.0.name", "first");
    assert_has(
        &reload_all(lab, &renamed, 1)?,
        "loses it under its new name `myweb/first`",
    );
    let swapped = DEFAULT_CONFIG
        .with("service.0.backend.0.name", "web2")
        .with("service.0.backend.1.name", "web1");
    assert_has(&reload_all(lab, &swapped, 1)?, "its new name `myweb/web2`");
    reload_all(lab, DEFAULT_CONFIG, 0)?;

    assert_has(
        &reload_all(lab, &DEFAULT_CONFIG.without("service.0.backend"), 1)?,
        "removes the last usable backend",
    );
    Ok(())
}

fn reload_doctor_and_status_agree_about_a_port_of_another_program(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let lab = &cluster.lab;
    let ha1 = cluster.node("ha1")?;
    for (address, file) in [
        (
            "0.0.0.0:443",
            DEFAULT_CONFIG.with_item("service.0.listen.0", "0.0.0.0:443"),
        ),
        (
            "127.0.0.1:7799",
            format!("{DEFAULT_CONFIG}[admin]\nlisten = '127.0.0.1:7799'\n"),
        ),
    ] {
        let other_program = listen_on(ha1.machine(), address)?;
        assert_has(&reload_all(lab, &file, 1)?, "is in use");
        await_problem(lab, "ha1", "reload_refused", &["is in use"])?;
        let printed = doctor_with_errors(ha1)?;
        assert_has(&printed, &format!("error    port {address}"));
        assert_has(&printed, "ok       port 0.0.0.0:80,");
        drop(other_program);
        await_no_refusal(lab)?;
    }
    Ok(())
}

fn the_trial_of_1000_silent_backends_takes_two_timeouts(sandbox: Sandbox) -> Outcome {
    const TIMEOUT: Duration = Duration::from_secs(2);
    let backends = (3..=1000).map(|number| {
        format!("[[service.backend]]\nname = 'web{number}'\naddress = '192.168.56.11:80'\n")
    });
    let file = DEFAULT_CONFIG.to_owned() + &backends.collect::<String>();
    let lab = cluster::with_file(sandbox, file.clone()).start()?;
    lab.wait_for("the nodes to be ready", WAIT_TIMEOUT, || {
        lab.nodes().iter().all(is_ready)
    })?;
    let _silent = listen_on(lab.machine("web1")?, "0.0.0.0:81")?;
    let silent = with_http_check(&file, &format!("port = 81\ntimeout = '{TIMEOUT:?}'"));
    let began = Instant::now();
    let errors = reload_all(&lab, &silent, 1)?;
    let duration = began.elapsed();
    println!("the trial took {duration:?}");
    assert_has(&errors, "on `ha1`, `ha2`: no backend of `myweb`");
    assert!((2 * TIMEOUT..2 * TIMEOUT + Duration::from_secs(3)).contains(&duration));
    Ok(())
}
