//! Reloads of a daemon that holds its VIP and serves clients.

use std::error::Error;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Instant;

use chinthe_lab::{ClientPlan, LabError, Node, Sandbox, TARGET};

use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG, WAIT_TIMEOUT, backend};
use crate::support::echo::listen_on;
use crate::support::edit::{Edit, toml};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::host;
use crate::support::problems::await_problem;
use crate::support::program::Program;
use crate::support::reload::{answers, change, digest, file, force, ready, reload, shows, term};

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_hundred_reloads_under_load_lose_no_request_and_move_no_vip).heavy(),
    test_fn!(a_new_priority_moves_the_vip_when_both_nodes_have_the_file).long(),
    test_fn!(backends_come_go_and_change_their_share_while_clients_ask),
    test_fn!(an_open_connection_outlives_the_removal_of_its_backend).long(),
    test_fn!(a_file_with_a_mistake_changes_nothing_and_is_reported),
    test_fn!(another_name_for_the_node_is_refused).long(),
    test_fn!(a_new_weight_in_the_file_ends_its_override_and_the_reload_says_so),
    test_fn!(operator_overrides_stay).long(),
    test_fn!(a_check_that_is_added_counts_and_one_that_is_removed_does_not).long(),
    test_fn!(services_come_and_go_and_listen_elsewhere_while_clients_ask).long(),
    test_fn!(with_cluster_every_node_reloads_its_own_file_once).long(),
];

fn reloads(node: &Node, result: &str) -> Result<Option<f64>, LabError> {
    node.metric(&format!(
        "chinthe_config_reloads_total{{result=\"{result}\"}}"
    ))
}

/// Each reload changes a weight. Every tenth one is triggered by a signal.
fn a_hundred_reloads_under_load_lose_no_request_and_move_no_vip(sandbox: Sandbox) -> Outcome {
    const MANY: u32 = 100;
    let mut cluster = cluster::start(sandbox)?;
    cluster.parts.client = cluster.lab.client(ClientPlan::of(TARGET))?;
    ready(&cluster)?;
    let ha1 = cluster.node("ha1")?;
    let original = file(ha1)?;
    let other = original.with_options("service.0.backend.0", "weight = 2");
    let began = Instant::now();
    let first_term = term(ha1)?;
    let descriptors = || ha1.metric("process_open_fds");
    let connections = "chinthe_backend_connections_total{service=\"myweb\",backend=\"web2\"}";
    let mut counted = ha1.metric(connections)?;
    // The number of file descriptors that stay open.
    change(ha1, &original)?;
    let before = descriptors()?.ok_or("no descriptors")?;
    for round in 1..=MANY {
        let text = if round % 2 == 0 { &original } else { &other };
        if round % 10 == 0 {
            let done = reloads(ha1, "success")?;
            fs::write(ha1.config(), text)?;
            ha1.reload()?;
            cluster.wait_for("the signal's reload", || {
                reloads(ha1, "success").is_ok_and(|now| now > done)
            })?;
        } else {
            change(ha1, text)?;
        }
        let now = ha1.metric(connections)?;
        assert!(now >= counted, "a counter went back: {counted:?}, {now:?}");
        counted = now;
    }
    answers(&cluster, began, 50)?;
    assert_eq!(term(ha1)?, first_term, "there was no election");
    assert_eq!(reloads(ha1, "success")?, Some(f64::from(MANY + 1)));
    // A few descriptors belong to current clients.
    let after = descriptors()?.ok_or("no descriptors")?;
    assert!(
        after < before + 30.0,
        "{before} descriptors before, {after} after"
    );
    cluster.wait_for("the log to have the last signal's reload", || {
        ha1.log_text().matches("by=\"SIGHUP\"").count() == MANY as usize / 10
    })?;
    let log = ha1.log_text();
    assert!(
        !log.contains("vip.released") && !log.contains("node.not_ready"),
        "{log}"
    );
    cluster.assert_one_answerer();
    Ok(())
}

fn a_new_priority_moves_the_vip_when_both_nodes_have_the_file(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    ready(&cluster)?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    let original = file(ha1)?;
    let lower = original.with("vip.0.priority.ha1", 90);
    let before = digest(ha1)?;
    let reload_ha2 = |text: &str| {
        change(ha2, text)
            .map(drop)
            .map_err(|error| LabError::Answer {
                node: "ha2".into(),
                problem: error.to_string(),
            })
    };
    let said = change(ha1, &lower)?;
    assert!(
        said.starts_with("reloaded: vi_1: priority.ha1 101 -> 90 (config "),
        "{said}"
    );
    let now = digest(ha1)?;
    assert_ne!(before, now);
    assert_eq!(ha1.status()?["vips"][0]["effective_priority"], 92);
    cluster.wait_for("ha2 to see what ha1 runs by", || {
        ha2.status()
            .is_ok_and(|status| status["members"].to_string().contains(&now))
    })?;
    assert_eq!(cluster::holder(ha1).as_deref(), Some("ha1"));
    let (began, _) = cluster.moves_to("ha2", |_| reload_ha2(&lower))?;
    cluster.assert_only_in_flight_failed(began);
    // Health views of a member with another configuration are ignored. With the same one they count
    // again.
    cluster.wait_for("ha1 to know what ha2 sees", || {
        backend(ha1, "web1").is_ok_and(|backend| backend["views"]["ha2"] == "up")
    })?;
    // The reload back makes the first text the newer file, and that doesn't prevent a failback.
    change(ha1, &original)?;
    cluster.await_holder("ha1", WAIT_TIMEOUT)?;
    await_problem(
        &cluster.lab,
        "ha1",
        "configuration_differs",
        &["`ha2` has the older file"],
    )?;
    let explanation = ha1.command().args(["explain", "vi_1"]).succeed()?;
    assert!(
        explanation.contains("older than that of `ha1`"),
        "{explanation}"
    );
    reload_ha2(&original)?;
    assert_eq!(digest(ha1)?, before);
    cluster.assert_one_answerer();
    Ok(())
}

fn backends_come_go_and_change_their_share_while_clients_ask(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    ready(&cluster)?;
    let ha1 = cluster.node("ha1")?;
    let original = file(ha1)?;
    let began = Instant::now();

    let web2 = original
        .find("\n[[service.backend]]\nname = \"web2\"")
        .ok_or("no web2")?;
    let alone = &original[..web2];
    let said = change(ha1, alone)?;
    assert!(
        said.starts_with("reloaded: backend myweb/web2 removed at 192.168.56.12:80 (config "),
        "{said}"
    );
    assert!(backend(ha1, "web2").is_err());
    assert!(
        !ha1.metrics()?.contains("backend=\"web2\""),
        "its series are gone with it"
    );
    let [_, web2] = answers(&cluster, Instant::now(), 50)?;
    assert_eq!(web2, 0);

    let said = change(ha1, &original)?;
    assert!(
        said.starts_with("reloaded: backend myweb/web2 added at 192.168.56.12:80 (config "),
        "{said}"
    );
    cluster.wait_for("web2 to be up", || shows(ha1, "web2", "up"))?;
    let [web1, web2] = answers(&cluster, Instant::now(), 50)?;
    assert!(web1.abs_diff(web2) <= 2, "{web1} and {web2}");

    let heavy = original.with_options("service.0.backend.0", "weight = 3");
    change(ha1, &heavy)?;
    let [web1, web2] = answers(&cluster, Instant::now(), 80)?;
    assert!(web1.abs_diff(3 * web2) <= 6, "{web1} and {web2}");

    // The two backends swap their addresses, so their health is checked again.
    let one = cluster.lab.machine("web1")?.address();
    let two = cluster.lab.machine("web2")?.address();
    let third = original
        .with("service.0.backend.0.address", format!("{two}:80"))
        .with("service.0.backend.1.address", format!("{one}:80"))
        .with_options("service.0.backend.0", "weight = 0");
    change(ha1, &original)?;
    answers(&cluster, began, 50)?;
    let said = change(ha1, &third)?;
    assert!(
        said.contains(&format!("myweb/web1: address {one}:80 -> {two}:80, myweb/web2: address {two}:80 -> {one}:80, myweb/web1: weight 1 -> 0")),
        "{said}"
    );
    cluster.wait_for("both to be up again", || {
        ["web1", "web2"]
            .into_iter()
            .all(|web| shows(ha1, web, "up"))
    })?;
    // web2 now has the address of web1.
    let [web1, web2] = answers(&cluster, Instant::now(), 20)?;
    assert!(web1 > 0 && web2 == 0, "{web1} and {web2}");
    Ok(())
}

fn an_open_connection_outlives_the_removal_of_its_backend(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    ready(&cluster)?;
    let ha1 = cluster.node("ha1")?;
    let original = file(ha1)?;
    let space = cluster.lab.machine("client")?.namespace();
    let open = || {
        let mut stream = TcpStream::connect(TARGET)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        stream.write_all(b"GET / HTTP/1.0\r\n")?;
        Ok::<_, std::io::Error>(stream)
    };
    let streams: Vec<TcpStream> = (0..4)
        .map(|_| space.within(open))
        .collect::<Result<_, _>>()?;
    cluster.wait_for("web2 to have some of them", || {
        backend(ha1, "web2").is_ok_and(|backend| backend["connections_active"].as_u64() >= Some(2))
    })?;
    let web2 = original
        .find("\n[[service.backend]]\nname = \"web2\"")
        .ok_or("no web2")?;
    change(ha1, &original[..web2])?;
    let mut answers = Vec::new();
    for mut stream in streams {
        stream.write_all(b"\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        answers.push(
            answer
                .trim()
                .rsplit('\n')
                .next()
                .unwrap_or_default()
                .to_owned(),
        );
    }
    assert!(answers.iter().any(|answer| answer == "web2"), "{answers:?}");
    assert!(
        answers.iter().all(|answer| answer.starts_with("web")),
        "{answers:?}"
    );
    Ok(())
}

fn a_file_with_a_mistake_changes_nothing_and_is_reported(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    ready(&cluster)?;
    let ha1 = cluster.node("ha1")?;
    let original = file(ha1)?;
    let began = Instant::now();
    let before = digest(ha1)?;
    let first_term = term(ha1)?;
    fs::write(
        ha1.config(),
        original.renamed("service.0.backend.0.name", "nam"),
    )?;
    // Without a readable configuration the command uses the default socket.
    let socket = node_socket(&original);
    let said = ha1
        .command()
        .args(["reload", "--socket", &socket])
        .exit_with(&[1])?;
    assert!(
        said.starts_with("error: ") && said.contains(": unknown key `nam`"),
        "{said}"
    );
    assert!(said.contains("\nhint: did you mean `name`?"), "{said}");
    cluster.wait_for("the log to have it", || {
        ha1.log_text().contains("config.reload_failed error=")
    })?;
    assert_eq!(reloads(ha1, "failure")?, Some(1.0));
    assert_eq!(
        ha1.metric("chinthe_config_last_reload_successful")?,
        Some(0.0)
    );

    fs::remove_file(ha1.config())?;
    let said = ha1
        .command()
        .args(["reload", "--socket", &socket])
        .exit_with(&[1])?;
    assert!(said.contains("the file doesn't exist\nhint: "), "{said}");

    answers(&cluster, began, 50)?;
    assert_eq!((digest(ha1)?, term(ha1)?), (before, first_term));
    change(ha1, &original)?;
    assert_eq!(
        ha1.metric("chinthe_config_last_reload_successful")?,
        Some(1.0)
    );
    Ok(())
}

/// The path of the admin socket in a configuration.
fn node_socket(config: &str) -> String {
    let line = config
        .lines()
        .find_map(|line| line.trim().strip_prefix("socket = "));
    line.map_or_else(
        || "/run/chinthe/admin.sock".into(),
        |line| line.trim_matches('"').to_owned(),
    )
}

fn another_name_for_the_node_is_refused(sandbox: Sandbox) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .without_daemons()
        .start()?;
    for node in lab.nodes() {
        // Without `--node`, the name follows from the file.
        node.start_with(|command| {
            command.args(["run", "--config"]).arg(node.config());
        })?;
    }
    let cluster = Cluster::watch(lab)?;
    ready(&cluster)?;
    let ha1 = cluster.node("ha1")?;
    let original = file(ha1)?;
    let began = Instant::now();
    let before = digest(ha1)?;
    // The permitted change in the same file isn't applied either.
    fs::write(
        ha1.config(),
        original
            .with("vip.0.priority.ha1", 90)
            .renamed("vip.0.priority.ha1", "ha7")
            .renamed("cluster.nodes.ha1", "ha7"),
    )?;
    let (status, said) = reload(ha1)?;
    assert_eq!(status, Some(1), "{said}");
    assert!(
        said.starts_with(
            "error: the name of a running node cannot change: `ha1` would become `ha7`\nhint: "
        ),
        "{said}"
    );
    answers(&cluster, began, 50)?;
    assert_eq!(digest(ha1)?, before);
    assert_eq!(ha1.status()?["vips"][0]["base_priority"], 101);
    Ok(())
}

fn a_new_weight_in_the_file_ends_its_override_and_the_reload_says_so(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    ready(&cluster)?;
    let [ha1, ha2] = [cluster.node("ha1")?, cluster.node("ha2")?];
    ha2.command()
        .args(["weight", "myweb/web1", "5"])
        .succeed()?;
    fs::write(
        ha1.config(),
        file(ha1)?.with_options("service.0.backend.0", "weight = 0"),
    )?;
    let printed = ha1.command().arg("reload").exit_with(&[0])?;
    assert!(
        printed.contains("ends the override of `myweb/web1`"),
        "{printed}"
    );
    assert_eq!(backend(ha1, "web1")?["weight"], 0);
    cluster.wait_for("the end on the other node, and its event", || {
        backend(ha2, "web1").is_ok_and(|web1| web1["weight"] == 1)
            && ha1.log_text().contains("override.ended")
    })?;
    Ok(())
}

fn operator_overrides_stay(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    ready(&cluster)?;
    let ha1 = cluster.node("ha1")?;
    let original = file(ha1)?;
    ha1.command().args(["drain", "myweb/web1"]).succeed()?;
    ha1.command()
        .args(["maint", "myweb/web2", "--force"])
        .succeed()?;
    let is = |web: &str, admin: &str, health: &str| {
        backend(ha1, web)
            .is_ok_and(|backend| backend["admin"] == admin && backend["health"] == health)
    };
    // Health checks start again, except for a backend in maintenance.
    change(ha1, &original.with("service.0.check.fall", 4))?;
    assert!(
        is("web1", "drain", "up") && is("web2", "maint", "unknown"),
        "{:?}",
        ha1.status()?
    );
    change(ha1, &original)?;
    assert!(
        is("web1", "drain", "up") && is("web2", "maint", "unknown"),
        "{:?}",
        ha1.status()?
    );
    let ready = ha1.command().args(["ready", "*/web2"]).output()?;
    assert!(
        !ready.status.success() || !is("web2", "maint", "unknown"),
        "{ready:?}"
    );
    ha1.command().args(["ready", "myweb/web2"]).succeed()?;
    cluster.wait_for("web2 to be up by a new probe", || is("web2", "ready", "up"))?;
    let [web1, web2] = answers(&cluster, Instant::now(), 30)?;
    assert!(web1 == 0 && web2 > 0, "{web1} and {web2}");
    Ok(())
}

fn a_check_that_is_added_counts_and_one_that_is_removed_does_not(sandbox: Sandbox) -> Outcome {
    let config =
        format!("{DEFAULT_CONFIG}[[check]]\nname = 'old'\ncommand = ['true']\ninterval = '50ms'\n");
    let cluster = Cluster::of(cluster::with_file(sandbox, config))?;
    ready(&cluster)?;
    let ha1 = cluster.node("ha1")?;
    let original = file(ha1)?;
    let up = |check: &str| ha1.metric(&format!("chinthe_check_up{{check=\"{check}\"}}"));
    cluster.wait_for("the old check", || {
        up("old").is_ok_and(|up| up == Some(1.0))
    })?;
    let other = original
        .with("check.0.name", "new")
        .with(
            "check.0.command",
            toml("['test', '-e', '/run/chinthe/well']"),
        )
        .with_item("vip.0.track.0", toml("{ check = 'new', weight = -10 }"));
    let said = change(ha1, &other)?;
    assert!(
        said.starts_with("reloaded: check new added, check old removed, vi_1: track ["),
        "{said}"
    );
    assert_eq!(up("old")?, None);
    let ha2 = cluster.node("ha2")?;
    fs::write(ha2.machine().run_directory().join("well"), "")?;
    change(ha2, &other)?;
    // 103 - 10 is less than 102, the priority of the other node.
    cluster.await_holder("ha2", WAIT_TIMEOUT)?;
    assert_eq!(up("new")?, Some(0.0));
    change(ha1, &original)?;
    change(ha2, &original)?;
    cluster.await_home()?;
    assert_eq!(up("new")?, None);
    cluster.assert_one_answerer();
    Ok(())
}

fn with_cluster_every_node_reloads_its_own_file_once(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    ready(&cluster)?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    let began = Instant::now();
    let original = file(ha1)?;
    let reload_cluster = |node: &Node| -> Result<(Option<i32>, String), Box<dyn Error>> {
        let output = node
            .command()
            .args(["reload", "--cluster", "--config"])
            .arg(node.config())
            .output()?;
        Ok((
            output.status.code(),
            String::from_utf8([output.stdout, output.stderr].concat())?,
        ))
    };
    // If the node itself refuses its file, the other nodes don't reload.
    fs::write(
        ha2.config(),
        original.with("vip.0.address", "192.168.56.70"),
    )?;
    assert_eq!(reload_cluster(ha2)?.0, Some(1));

    let other = original.with_options("service.0.backend.0", "weight = 2");
    fs::write(ha1.config(), &other)?;
    fs::write(ha2.config(), &other)?;
    let (status, said) = reload_cluster(ha1)?;
    assert_eq!(status, Some(0), "{said}");
    assert!(
        said.starts_with("reloaded: myweb/web1: weight 1 -> 2 (config ")
            && said.contains("\nalso reloaded: ha2 "),
        "{said}"
    );
    cluster.wait_for("ha2 to follow", || {
        reloads(ha2, "success").is_ok_and(|n| n == Some(1.0))
    })?;
    cluster.wait_for("ha2 to show the same file", || {
        digest(ha1).is_ok_and(|it| digest(ha2).is_ok_and(|is| is == it))
    })?;
    cluster.wait_for("ha2 to log the origin of the reload", || {
        ha2.log_text().contains("over the socket on ha1\"")
    })?;

    // The same from the other node. The requesting node doesn't reload a second time.
    fs::write(ha1.config(), &original)?;
    fs::write(ha2.config(), &original)?;
    assert_eq!(reload_cluster(ha2)?.0, Some(0));
    cluster.wait_for("ha1 to follow", || {
        digest(ha1).is_ok_and(|it| digest(ha2).is_ok_and(|is| is == it))
    })?;
    answers(&cluster, began, 50)?;
    assert_eq!(
        (reloads(ha1, "success")?, reloads(ha2, "success")?),
        (Some(2.0), Some(2.0))
    );
    cluster.assert_one_answerer();
    Ok(())
}

fn services_come_and_go_and_listen_elsewhere_while_clients_ask(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    ready(&cluster)?;
    let ha1 = cluster.node("ha1")?;
    let original = file(ha1)?;
    let began = Instant::now();
    let first_term = term(ha1)?;
    let web1 = cluster.lab.machine("web1")?.address();
    let space = cluster.lab.machine("client")?.namespace();
    let ask = |port: u16| -> Result<String, std::io::Error> {
        let mut stream = space.within(|| TcpStream::connect((cluster::VIP, port)))?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer
            .trim()
            .rsplit('\n')
            .next()
            .unwrap_or_default()
            .to_owned())
    };
    host::open(ha1, &["tcp dport 8080".into()])?;
    assert!(ask(8080).is_err());

    // Before the existing service, so that the order changes.
    let second = format!(
        "[[service]]\nname = \"second\"\nlisten = [\"0.0.0.0:8080\"]\n\n\
         [[service.backend]]\nname = \"web1\"\naddress = \"{web1}:80\"\n\n"
    );
    let both = original.with_text("[[service]]", &format!("{second}[[service]]"));
    let said = change(ha1, &both)?;
    assert!(
        said.starts_with("reloaded: service second added at ["),
        "{said}"
    );
    cluster.wait_for("the second service", || {
        ask(8080).is_ok_and(|who| who == "web1")
    })?;
    let counted = |service: &str| {
        ha1.metric(&format!(
            "chinthe_service_connections_total{{service=\"{service}\"}}"
        ))
    };
    assert!(counted("second")? >= Some(1.0) && counted("myweb")? >= Some(1.0));
    assert!(
        !ha1.log_text().contains("node.not_ready"),
        "{}",
        ha1.log_text()
    );

    let elsewhere = both.with("service.0.listen.0", "0.0.0.0:8081");
    let said = force(ha1, &elsewhere)?;
    assert!(said.starts_with("reloaded: second: listen ["), "{said}");
    cluster.wait_for("the new port", || ask(8081).is_ok_and(|who| who == "web1"))?;
    cluster.wait_for("the old port to be closed", || ask(8080).is_err())?;

    let disabled = elsewhere.with_options("service.0", "enabled = false");
    let said = force(ha1, &disabled)?;
    assert!(
        said.starts_with("reloaded: second: enabled true -> false (config "),
        "{said}"
    );
    cluster.wait_for("the disabled service to be closed", || ask(8081).is_err())?;
    let services = &ha1.status()?["services"];
    assert!(
        services[0].get("enabled").is_none() && services[1]["name"] == "second",
        "{services}"
    );
    assert_eq!(services[1]["enabled"], false);
    assert_eq!(counted("second")?, None);
    change(ha1, &elsewhere)?;
    cluster.wait_for("the enabled service", || {
        ask(8081).is_ok_and(|who| who == "web1")
    })?;

    // If another program uses the port, the reload is refused and no listener changes.
    let theirs = listen_on(cluster.lab.machine("ha1")?, ("0.0.0.0", 8082))?;
    fs::write(
        ha1.config(),
        both.with("service.0.listen.0", "0.0.0.0:8082"),
    )?;
    let (status, said) = reload(ha1)?;
    assert_eq!(status, Some(1), "{said}");
    assert!(
        said.starts_with("error: 0.0.0.0:8082 is in use\nhint: "),
        "{said}"
    );
    drop(theirs);
    assert_eq!(ask(8081)?, "web1");

    let said = force(ha1, &original)?;
    assert!(
        said.starts_with("reloaded: service second removed at ["),
        "{said}"
    );
    cluster.wait_for("its port to be closed", || ask(8081).is_err())?;
    assert_eq!(counted("second")?, None);
    let [web1, web2] = answers(&cluster, began, 100)?;
    assert!(web1 > 0 && web2 > 0);
    assert_eq!(term(ha1)?, first_term);
    Ok(())
}
