//! Operator overrides, and their effect on connections and health checks.

use std::error::Error;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use chinthe_lab::{Lab, LabError, Node, Sandbox, TARGET};

use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG, WAIT_TIMEOUT, backend, is_ready};
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::sniffer::Sniffer;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_drained_backend_gets_no_new_connection_and_keeps_its_open_ones),
    test_fn!(the_last_usable_backend_needs_force_and_then_gets_a_warning),
    test_fn!(health_checks_continue_in_drain_and_stop_in_maint).long(),
    test_fn!(after_maint_a_backend_is_checked_at_once).long(),
    test_fn!(after_a_drain_a_backend_gets_clients_only_when_a_new_check_has_passed).long(),
    test_fn!(an_override_ends_after_its_time).long(),
    test_fn!(a_weight_of_0_gets_nothing_until_it_is_the_default_again).long(),
    test_fn!(a_drained_node_hands_its_vip_over_and_gets_it_back),
    test_fn!(changes_over_tcp_need_the_token),
    test_fn!(a_token_that_others_can_read_stops_the_start).long(),
    test_fn!(a_wrong_name_changes_nothing_and_gets_a_suggestion).long(),
];

/// The longest time from the end of a command to the last new connection that it forbids.
const TAKES_EFFECT: Duration = Duration::from_secs(1);

/// Runs a command on `node`. Returns its exit status and output.
fn say(node: &Node, words: &[&str]) -> Result<(Option<i32>, String), Box<dyn Error>> {
    let output = node.command().args(words).output()?;
    let said = [output.stdout, output.stderr].concat();
    Ok((output.status.code(), String::from_utf8(said)?))
}

/// Like [`say`], but the command must succeed.
fn well(node: &Node, words: &[&str]) -> Result<String, Box<dyn Error>> {
    let (status, said) = say(node, words)?;
    if status == Some(0) {
        Ok(said)
    } else {
        Err(format!("{words:?}: {status:?}: {said}").into())
    }
}

fn shows(node: &Node, web: &str, admin: &str, health: &str) -> bool {
    backend(node, web).is_ok_and(|backend| backend["admin"] == admin && backend["health"] == health)
}

fn admin_metric(node: &Node, web: &str, state: &str) -> Result<Option<f64>, LabError> {
    node.metric(&format!(
        "chinthe_backend_admin_state{{service=\"myweb\",backend=\"{web}\",state=\"{state}\"}}"
    ))
}

/// Waits for so many answers to requests after `since`. Returns the number per backend.
fn answers(cluster: &Cluster, since: Instant) -> Result<[u64; 2], LabError> {
    const ENOUGH: u64 = 50;
    cluster.wait_for("the client's answers", || {
        cluster.client.tally(since).answered() >= ENOUGH
    })?;
    let tally = cluster.client.tally(since);
    assert_eq!(tally.failed(), 0, "{tally:?}");
    Ok(["web1", "web2"].map(|web| tally.answers.get(web).copied().unwrap_or_default()))
}

/// Connections to the VIP with an incomplete request.
fn open_connections(lab: &Lab) -> Result<Vec<TcpStream>, Box<dyn Error>> {
    const MANY: usize = 8;
    let open = || {
        let mut stream = TcpStream::connect(TARGET)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        stream.write_all(b"GET / HTTP/1.0\r\n")?;
        Ok(stream)
    };
    let space = lab.machine("client")?.namespace();
    Ok((0..MANY)
        .map(|_| space.within(open))
        .collect::<Result<_, _>>()?)
}

/// Completes the request. Returns the backend that answers.
fn finish(mut stream: TcpStream) -> Result<String, Box<dyn Error>> {
    stream.write_all(b"\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let (_, body) = answer.split_once("\r\n\r\n").ok_or("no answer")?;
    Ok(body.trim().to_owned())
}

fn a_drained_backend_gets_no_new_connection_and_keeps_its_open_ones(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    cluster.wait_for("both backends to be up", || {
        ["web1", "web2"]
            .into_iter()
            .all(|web| shows(ha1, web, "ready", "up"))
    })?;
    let accepted = cluster.lab.web("web1")?.accepted();
    let open = open_connections(&cluster.lab)?;
    cluster.wait_for("web1 to have some of them", || {
        cluster
            .lab
            .web("web1")
            .is_ok_and(|web| web.accepted() > accepted)
            && backend(ha1, "web1").is_ok_and(|b| b["connections_active"].as_u64() >= Some(2))
    })?;

    assert_eq!(well(ha1, &["drain", "myweb/web1"])?, "myweb/web1: drain\n");
    let told = Instant::now();
    assert!(shows(ha1, "web1", "drain", "up"));
    let [web1, web2] = answers(&cluster, told + TAKES_EFFECT)?;
    assert_eq!(web1, 0, "beside {web2} of web2's");
    assert_eq!(admin_metric(ha1, "web1", "drain")?, Some(1.0));
    assert_eq!(admin_metric(ha1, "web1", "ready")?, Some(0.0));
    let up = "chinthe_backend_up{service=\"myweb\",backend=\"web1\"}";
    assert_eq!(ha1.metric(up)?, Some(0.0));

    // The connections stayed open, and the same backends answer them.
    let answers_to_open: Vec<String> = open.into_iter().map(finish).collect::<Result<_, _>>()?;
    for web in ["web1", "web2"] {
        assert!(
            answers_to_open.iter().any(|answer| answer == web),
            "{answers_to_open:?}"
        );
    }

    assert_eq!(well(ha1, &["ready", "myweb/web1"])?, "myweb/web1: ready\n");
    let [web1, _] = answers(&cluster, Instant::now() + TAKES_EFFECT)?;
    assert!(web1 > 0);
    let log = ha1.log_text();
    assert!(
        log.contains(
            "override.set target=\"myweb/web1\" value=\"drain\" duration=\"until changed\" by=\"user "
        ),
        "{log}"
    );
    Ok(())
}

fn the_last_usable_backend_needs_force_and_then_gets_a_warning(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    cluster.wait_for("web2 to be up", || shows(ha1, "web2", "ready", "up"))?;
    assert_eq!(well(ha1, &["drain", "myweb/web1"])?, "myweb/web1: drain\n");
    let lasts = ["weight myweb/web2 0", "drain myweb/web2", "maint */web2"];
    for last in lasts {
        let (status, printed) = say(ha1, &last.split(' ').collect::<Vec<_>>())?;
        assert!(
            status == Some(1)
                && printed.contains("`min_backends` is 1")
                && printed.contains("--force"),
            "{printed}"
        );
        assert!(shows(ha1, "web2", "ready", "up"));
    }
    for last in lasts {
        let printed = well(ha1, &last.split(' ').chain(["--force"]).collect::<Vec<_>>())?;
        assert!(
            printed.contains("warning: `myweb` has no usable backend left"),
            "{printed}"
        );
    }
    Ok(())
}

/// On the node without clients, each connection that a web server receives is a health check.
fn health_checks_continue_in_drain_and_stop_in_maint(sandbox: Sandbox) -> Outcome {
    let config = DEFAULT_CONFIG.with("service.0.check.interval", "200ms");
    let cluster = Cluster::of(cluster::with_file(sandbox, config))?;
    let ha2 = cluster.node("ha2")?;
    let address = cluster.lab.machine("ha2")?.address();
    let mut at = ["web1", "web2"].map(|web| cluster.lab.machine(web).map(Sniffer::at));
    let [Ok(Ok(web1)), Ok(Ok(web2))] = &mut at else {
        return Err("no sniffers".into());
    };
    let probes = |sniffer: &mut Sniffer| {
        sniffer
            .heard()
            .iter()
            .filter(|p| p.opens() && p.from == address && p.port == 80)
            .count()
    };
    cluster.wait_for("web1 to be up", || shows(ha2, "web1", "ready", "up"))?;

    well(ha2, &["drain", "myweb/web1"])?;
    probes(web1);
    let mut seen = 0;
    cluster.wait_for("probes of a drained backend", || {
        seen += probes(web1);
        seen >= 3
    })?;
    assert!(shows(ha2, "web1", "drain", "up"));

    well(ha2, &["maint", "myweb/web1"])?;
    // A check that had already started.
    cluster.wait_for("probes of web2", || probes(web2) > 0)?;
    probes(web1);
    let mut paused = 0;
    let mut others = 0;
    cluster.wait_for("probes of web2", || {
        paused += probes(web1);
        others += probes(web2);
        others >= 10
    })?;
    assert_eq!(paused, 0, "beside {others} of web2");
    assert!(shows(ha2, "web1", "maint", "unknown"));
    assert_eq!(admin_metric(ha2, "web1", "maint")?, Some(1.0));
    Ok(())
}

fn after_maint_a_backend_is_checked_at_once(sandbox: Sandbox) -> Outcome {
    // The interval is so long that only an immediate check is in time.
    let config = DEFAULT_CONFIG.with("service.0.check.interval", "10m");
    let cluster = Cluster::of(cluster::with_file(sandbox, config))?;
    let ha1 = cluster.node("ha1")?;
    cluster.wait_for("web1 to be up", || shows(ha1, "web1", "ready", "up"))?;
    assert_eq!(well(ha1, &["maint", "*/web1"])?, "*/web1: maint\n");
    assert!(shows(ha1, "web1", "maint", "unknown"));
    assert_eq!(
        well(ha1, &["weight", "myweb/web1", "2"])?,
        "myweb/web1: weight 2, maint\n"
    );
    well(ha1, &["ready", "*/web1"])?;
    cluster.wait_for("web1 to be up", || shows(ha1, "web1", "ready", "up"))?;
    let log = ha1.log_text();
    assert!(
        log.contains("backend.up service=\"myweb\" backend=\"web1\" from=\"unknown\""),
        "{log}"
    );
    // The backend was never down in between.
    assert!(!log.contains("backend.down"), "{log}");

    // An override doesn't bring a dead backend back.
    well(ha1, &["maint", "myweb/web1"])?;
    cluster.lab.web("web1")?.stop()?;
    well(ha1, &["ready", "myweb/web1"])?;
    cluster.wait_for("web1 to be down", || shows(ha1, "web1", "ready", "down"))?;
    Ok(())
}

fn an_override_ends_after_its_time(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let said = well(ha1, &["drain", "myweb/web1", "--for", "1s"])?;
    assert!(
        said.starts_with("myweb/web1: drain until 20") && said.ends_with("Z\n"),
        "{said}"
    );
    cluster.wait_for("it to run out", || shows(ha1, "web1", "ready", "up"))?;
    assert_eq!(ha1.get("/api/v1/administration")?, "{\"overrides\":[]}\n");
    let [web1, _] = answers(&cluster, Instant::now() + TAKES_EFFECT)?;
    assert!(web1 > 0);
    Ok(())
}

fn a_weight_of_0_gets_nothing_until_it_is_the_default_again(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let weighs =
        |weight: u64| backend(ha1, "web1").is_ok_and(|backend| backend["weight"] == weight);
    assert_eq!(
        well(ha1, &["weight", "myweb/web1", "0"])?,
        "myweb/web1: weight 0\n"
    );
    assert!(weighs(0));
    let [web1, _] = answers(&cluster, Instant::now() + TAKES_EFFECT)?;
    assert_eq!(web1, 0);
    well(ha1, &["weight", "myweb/web1", "3"])?;
    assert!(weighs(3));
    let [web1, web2] = answers(&cluster, Instant::now() + TAKES_EFFECT)?;
    assert!(web1 > 2 * web2 && web2 > 0, "{web1} and {web2}");
    assert_eq!(
        well(ha1, &["weight", "myweb/web1", "default"])?,
        "myweb/web1: weight as configured\n"
    );
    assert!(weighs(1));
    Ok(())
}

fn a_drained_node_hands_its_vip_over_and_gets_it_back(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let say = |words: &'static [&'static str]| {
        move |lab: &Lab| {
            let said = well(lab.node("ha1")?, words);
            said.map(drop).map_err(|e| LabError::Answer {
                node: "ha1".into(),
                problem: e.to_string(),
            })
        }
    };
    let (began, _) = cluster.moves_to("ha2", say(&["drain", "--node", "ha1"]))?;
    cluster.assert_only_in_flight_failed(began);
    let ha1 = cluster.node("ha1")?;
    let status = ha1.status()?;
    assert_eq!(
        (&status["vips"][0]["state"], &status["ready"]),
        (&"initialize".into(), &true.into())
    );
    assert_eq!(status["members"][0]["admin"], "drain", "{status}");
    cluster.wait_for("the other node to show it, too", || {
        let status = cluster.node("ha2").and_then(Node::status);
        status.is_ok_and(|status| status["members"][0]["admin"] == "drain")
    })?;
    assert!(
        ha1.log_text().contains("to=\"initialize\" cause=\"drain\""),
        "{}",
        ha1.log_text()
    );
    let (code, table) = self::say(ha1, &["status"])?;
    assert!(code.is_some() && table.contains("alive (drain)"), "{table}");
    cluster.moves_to("ha1", say(&["ready", "--node", "ha1"]))?;
    cluster.await_home()?;
    cluster.assert_one_answerer();
    Ok(())
}

/// A daemon whose token file has this mode.
fn with_token(sandbox: Sandbox, mode: u32) -> Result<Lab, Box<dyn Error>> {
    let lab = cluster::default_cluster(sandbox)
        .nodes(1)
        .without_daemons()
        .start()?;
    let ha1 = lab.node("ha1")?;
    let path = ha1.config().with_extension("token");
    fs::write(&path, format!("{TOKEN}\n"))?;
    fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
    let admin = format!("[admin]\ntoken_file = \"{}\"\n", path.display());
    fs::write(ha1.config(), format!("{DEFAULT_CONFIG}{admin}"))?;
    ha1.start()?;
    Ok(lab)
}

const TOKEN: &str = "0123456789abcdef-of-the-lab";
const URL: &str = "http://127.0.0.1:7781";

fn changes_over_tcp_need_the_token(sandbox: Sandbox) -> Outcome {
    let lab = with_token(sandbox, 0o600)?;
    let ha1 = lab.node("ha1")?;
    lab.wait_for("the node to be ready", WAIT_TIMEOUT, || is_ready(ha1))?;
    let right = ha1.config().with_extension("token");
    let wrong = ha1.config().with_extension("wrong");
    fs::write(&wrong, format!("{TOKEN}x"))?;
    fs::set_permissions(&wrong, fs::Permissions::from_mode(0o600))?;
    let [right, wrong] = [&right, &wrong].map(|path| path.to_string_lossy().into_owned());

    let drain = ["drain", "myweb/web1", "--admin", URL];
    let (status, said) = say(ha1, &[&drain[..], &["--token-file", &wrong]].concat())?;
    assert!(
        status == Some(1) && said.contains("the token is wrong"),
        "{said}"
    );
    let (status, said) = say(ha1, &drain)?;
    assert!(
        status == Some(1)
            && said.contains("hint: give the file with the token: `--token-file FILE`"),
        "{said}"
    );
    assert!(backend(ha1, "web1")?["admin"] == "ready");

    well(ha1, &[&drain[..], &["--token-file", &right]].concat())?;
    assert!(backend(ha1, "web1")?["admin"] == "drain");
    // The configuration also has the path of the token.
    let config = ha1.config().to_string_lossy().into_owned();
    well(
        ha1,
        &["ready", "myweb/web1", "--admin", URL, "--config", &config],
    )?;
    assert!(backend(ha1, "web1")?["admin"] == "ready");
    assert!(
        ha1.log_text().contains("by=\"token from 127.0.0.1\""),
        "{}",
        ha1.log_text()
    );
    Ok(())
}

fn a_token_that_others_can_read_stops_the_start(sandbox: Sandbox) -> Outcome {
    let lab = with_token(sandbox, 0o644)?;
    let ha1 = lab.node("ha1")?;
    assert_eq!(ha1.wait_exit(WAIT_TIMEOUT)?.code(), Some(2));
    lab.wait_for("its last words", WAIT_TIMEOUT, || {
        ha1.log_text().contains("hint: run `chmod 640` on it")
    })?;
    Ok(())
}

fn a_wrong_name_changes_nothing_and_gets_a_suggestion(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    for (words, part) in [
        (
            &["drain", "myweb/wep1"][..],
            "there is no backend of `myweb` called `wep1`: did you mean `web1`?",
        ),
        (
            &["drain", "mywep/web1"],
            "there is no service called `mywep`: did you mean `myweb`?",
        ),
        (
            &["maint", "*/web11"],
            "there is no backend called `web11`: did you mean `web1`?",
        ),
        (
            &["drain", "--node", "ha3"],
            "there is no node called `ha3`: did you mean `ha1`?",
        ),
        (&["drain", "web1"], "`SERVICE/BACKEND`"),
        (&["drain", "myweb/web1", "--for", "30"], "has no unit"),
        // Without a configured token, changes over TCP are refused.
        (&["drain", "myweb/web1", "--admin", URL], "admin.token_file"),
    ] {
        let (status, said) = say(ha1, words)?;
        assert_eq!(status, Some(1), "{words:?}: {said}");
        assert!(
            said.starts_with("error: ") && said.contains(part) && said.contains("\nhint: "),
            "{said}"
        );
    }
    assert_eq!(ha1.get("/api/v1/administration")?, "{\"overrides\":[]}\n");
    assert!(shows(ha1, "web1", "ready", "up"));
    Ok(())
}

fn after_a_drain_a_backend_gets_clients_only_when_a_new_check_has_passed(
    sandbox: Sandbox,
) -> Outcome {
    let file = DEFAULT_CONFIG.with("service.0.check.interval", "10m");
    let cluster = Cluster::of(cluster::with_file(sandbox, file))?;
    let [ha1, ha2] = [cluster.node("ha1")?, cluster.node("ha2")?];
    let web1 = cluster.lab.web("web1")?;
    well(ha2, &["drain", "myweb/web1", "--wait"])?;
    web1.stop()?;
    well(ha2, &["ready", "myweb/web1"])?;
    assert_eq!(answers(&cluster, Instant::now())?[0], 0);
    assert!(shows(ha1, "web1", "ready", "down"));
    assert!(!ha1.log_text().contains("backend.connect_failed"));

    well(ha2, &["drain", "myweb/web1"])?;
    web1.start()?;
    assert!(well(ha2, &["ready", "myweb/web1", "--wait"])?.ends_with("myweb/web1 is up\n"));
    assert!(shows(ha1, "web1", "ready", "up"));
    Ok(())
}
