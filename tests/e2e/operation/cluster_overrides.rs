//! Operator overrides on a cluster of three nodes: each one reaches all nodes.

use std::error::Error;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::process::Stdio;
use std::thread;
use std::time::{Duration, Instant};

use chinthe_lab::{Lab, Node, Sandbox, TARGET, holds_within};

use crate::support::cluster::{self, SEED, WAIT_TIMEOUT, backend, file, is_ready, members};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;
use crate::support::reload::previous_release;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_drain_reaches_all_nodes_and_survives_their_restarts),
    test_fn!(a_deployment_leaves_the_maintenance_of_another_owner),
    test_fn!(of_two_drains_at_the_same_moment_one_leaves_the_last_backend),
    test_fn!(an_override_ends_on_all_nodes_after_its_time).long(),
    test_fn!(of_two_opposite_overrides_the_same_one_wins_on_all_nodes).long(),
    test_fn!(a_command_fails_and_names_a_running_node_that_does_not_confirm_it).long(),
    test_fn!(a_timed_override_needs_force_to_replace_one_without_an_end).long(),
    test_fn!(the_wait_for_a_drained_backend_outlasts_an_upgrade_and_fails_without_the_other_node)
        .long(),
    test_fn!(a_thousand_overrides_apply_and_their_evicted_ends_reach_a_node_that_was_off).heavy(),
    test_fn!(beside_the_previous_release_its_many_overrides_cost_no_view_and_no_count).long(),
];

/// Requests per node, enough to reach both backends if both were used.
const REQUESTS: usize = 6;

fn three(sandbox: Sandbox) -> Result<Lab, Box<dyn Error>> {
    let text = file(&[SEED], "500ms", "");
    let lab = cluster::with_file(sandbox, text).nodes(3).start()?;
    await_all(&lab)?;
    Ok(lab)
}

fn await_all(lab: &Lab) -> Outcome {
    for node in lab.nodes() {
        let name = node.name();
        lab.wait_for(
            &format!("{name} to be ready and to know all three"),
            WAIT_TIMEOUT,
            || {
                is_ready(node)
                    && members(node)
                        .values()
                        .filter(|state| *state == "alive")
                        .count()
                        == 3
            },
        )?;
    }
    Ok(())
}

fn well(node: &Node, words: &[&str]) -> Outcome {
    node.command().args(words).succeed()?;
    Ok(())
}

fn all_show(lab: &Lab, web: &str, admin: &str) -> bool {
    lab.nodes()
        .iter()
        .all(|node| backend(node, web).is_ok_and(|backend| backend["admin"] == admin))
}

/// Sends a request to an address of the service. Returns the name of the web server.
fn ask(lab: &Lab, at: Ipv4Addr) -> Result<String, Box<dyn Error>> {
    let space = lab.machine("client")?.namespace();
    let mut stream = space.within(|| TcpStream::connect((at, TARGET.port())))?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let (_, body) = answer.split_once("\r\n\r\n").ok_or("no answer")?;
    Ok(body.trim().to_owned())
}

/// The web servers that answer requests through every node's own address.
fn met(lab: &Lab) -> Result<Vec<(String, String)>, Box<dyn Error>> {
    let mut met = Vec::new();
    for node in lab.nodes() {
        for _ in 0..REQUESTS {
            met.push((node.name().to_owned(), ask(lab, node.machine().address())?));
        }
    }
    Ok(met)
}

fn a_drain_reaches_all_nodes_and_survives_their_restarts(sandbox: Sandbox) -> Outcome {
    let lab = three(sandbox)?;
    // A request that started earlier, through another node than the one with the command.
    let space = lab.machine("client")?.namespace();
    let ha3 = lab.node("ha3")?.machine().address();
    let mut open = Vec::new();
    for _ in 0..4 {
        let mut stream = space.within(|| TcpStream::connect((ha3, TARGET.port())))?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        stream.write_all(b"GET / HTTP/1.0\r\n")?;
        open.push(stream);
    }
    lab.wait_for("web1 to have some of them", WAIT_TIMEOUT, || {
        lab.node("ha3").is_ok_and(|node| {
            backend(node, "web1").is_ok_and(|web| web["connections_active"].as_u64() >= Some(2))
        })
    })?;

    well(lab.node("ha2")?, &["drain", "myweb/web1"])?;
    lab.wait_for("all nodes to drain web1", WAIT_TIMEOUT, || {
        all_show(&lab, "web1", "drain")
    })?;
    for (node, heard) in [("ha1", 1.0), ("ha2", 0.0), ("ha3", 1.0)] {
        let node = lab.node(node)?;
        assert_eq!(
            node.metric("chinthe_gossip_convergence_seconds_count")?,
            Some(heard),
            "{}",
            node.name()
        );
        // Bytes are counted once per round of the worker, which may not be over yet.
        lab.wait_for(
            &format!("{} to have had bytes", node.name()),
            WAIT_TIMEOUT,
            || {
                let gossip = node.metric("chinthe_gossip_bytes_total{direction=\"in\"}");
                gossip.is_ok_and(|bytes| bytes > Some(1000.0))
            },
        )?;
    }
    let strays: Vec<_> = met(&lab)?
        .into_iter()
        .filter(|(_, web)| web != "web2")
        .collect();
    assert!(strays.is_empty(), "{strays:?}");
    let mut finished = Vec::new();
    for mut stream in open {
        stream.write_all(b"\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        finished.push(answer);
    }
    assert!(
        finished.iter().any(|answer| answer.ends_with("web1\n")),
        "open ones go on: {finished:?}"
    );

    // All nodes restart one after the other, also the one with the command.
    for node in lab.nodes() {
        node.terminate()?;
        node.wait_exit(WAIT_TIMEOUT)?;
        node.start()?;
        lab.wait_for(&format!("{} to be back", node.name()), WAIT_TIMEOUT, || {
            is_ready(node)
        })?;
        assert_eq!(
            backend(node, "web1")?["admin"],
            "drain",
            "{}, as soon as it serves",
            node.name()
        );
    }
    await_all(&lab)?;
    assert!(all_show(&lab, "web1", "drain"));
    let strays: Vec<_> = met(&lab)?
        .into_iter()
        .filter(|(_, web)| web != "web2")
        .collect();
    assert!(strays.is_empty(), "{strays:?}");
    Ok(())
}

fn a_deployment_leaves_the_maintenance_of_another_owner(sandbox: Sandbox) -> Outcome {
    let lab = three(sandbox)?;
    let [ha1, ha2] = [lab.node("ha1")?, lab.node("ha2")?];
    let mut maint = ha1.command();
    maint.args(["maint", "myweb/web1", "--reason", "corrupt disk"]);
    maint.env("SUDO_USER", "alice").succeed()?;
    let deploy = |words: &str, status| {
        let mut command = ha2.command();
        command
            .args(words.split(' '))
            .args(["myweb/web1", "--owner", "ci"]);
        command.exit_with(&[status])
    };
    assert_eq!(
        deploy("drain", 0)?,
        "myweb/web1: maint by socket:alice, drain\n"
    );
    let status = ha1.status()?;
    let owners = [0, 1].map(|row| status["overrides"][row]["owner"].as_str());
    assert_eq!(owners, [Some("socket:alice"), Some("socket:ci")]);
    for (words, status) in [
        ("ready", 0),
        ("ready", 1),
        ("drain", 0),
        ("ready --wait", 1),
    ] {
        let printed = deploy(words, status)?;
        let is_named = printed.contains("`socket:alice`") && printed.contains("corrupt disk");
        assert!(is_named || words == "drain", "{printed}");
        assert!(all_show(&lab, "web1", "maint"));
    }
    assert_eq!(deploy("ready --force", 0)?, "myweb/web1: ready\n");
    assert!(all_show(&lab, "web1", "ready"));
    assert!(
        deploy("drain --wait --for 1h30m", 0)?.ends_with("open connections to myweb/web1: 0\n")
    );
    let events = |filter: [&str; 2]| ha2.command().arg("events").args(filter).succeed();
    let of_service = events(["--service", "myweb"])?;
    assert!(
        of_service.contains("owner socket:ci") && !of_service.contains("member."),
        "{of_service}"
    );
    let mistyped = ["events", "--service", "mywep"];
    let printed = ha2.command().args(mistyped).exit_with(&[1])?;
    assert!(
        printed.contains("`mywep`") && printed.contains("myweb"),
        "{printed}"
    );
    assert_eq!(events(["--until", "1d"])?, "");
    Ok(())
}

fn of_two_drains_at_the_same_moment_one_leaves_the_last_backend(sandbox: Sandbox) -> Outcome {
    let lab = three(sandbox)?;
    for _ in 0..10 {
        let mut drains = Vec::new();
        for (node, web) in [("ha2", "web1"), ("ha3", "web2")] {
            let mut drain = lab.node(node)?.command();
            drain.args(["drain", &format!("myweb/{web}")]);
            drains.push((
                web,
                drain.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?,
            ));
        }
        let mut drained = Vec::new();
        for (web, mut drain) in drains {
            let has_succeeded = drain.wait()?.success();
            assert!(all_show(
                &lab,
                web,
                if has_succeeded { "drain" } else { "ready" }
            ));
            drained.extend(has_succeeded.then_some(web));
        }
        assert_eq!(drained.len(), 1, "{drained:?}");
        well(
            lab.node("ha1")?,
            &["ready", &format!("myweb/{}", drained[0])],
        )?;
    }
    Ok(())
}

fn an_override_ends_on_all_nodes_after_its_time(sandbox: Sandbox) -> Outcome {
    let lab = three(sandbox)?;
    let lasting = Duration::from_secs(3);
    let said = Instant::now();
    well(lab.node("ha2")?, &["drain", "*/web2", "--for", "3s"])?;
    lab.wait_for("all nodes to drain web2", WAIT_TIMEOUT, || {
        all_show(&lab, "web2", "drain")
    })?;
    lab.wait_for("all nodes to use web2 again", WAIT_TIMEOUT, || {
        all_show(&lab, "web2", "ready")
    })?;
    assert!(said.elapsed() >= lasting, "after {:?}", said.elapsed());
    let webs: Vec<String> = met(&lab)?.into_iter().map(|(_, web)| web).collect();
    assert!(webs.iter().any(|web| web == "web2"));
    Ok(())
}

fn of_two_opposite_overrides_the_same_one_wins_on_all_nodes(sandbox: Sandbox) -> Outcome {
    let lab = three(sandbox)?;
    let mut commands = [("ha1", "drain"), ("ha3", "ready")].map(|(node, word)| {
        lab.node(node).map(|node| {
            let mut command = node.command();
            command.args([word, "myweb/web1"]);
            command
        })
    });
    thread::scope(|scope| {
        let said: Vec<_> = commands
            .iter_mut()
            .map(|command| scope.spawn(|| command.as_mut().map(|c| c.succeed().is_ok())))
            .collect();
        said.into_iter()
            .all(|said| matches!(said.join(), Ok(Ok(true))))
    })
    .then_some(())
    .ok_or("a command failed")?;
    let states = || -> Vec<String> {
        let state = |node: &Node| {
            backend(node, "web1")
                .map(|web| web["admin"].to_string())
                .unwrap_or_default()
        };
        lab.nodes().iter().map(state).collect()
    };
    lab.wait_for("all nodes to agree", WAIT_TIMEOUT, || {
        let states = states();
        states
            .iter()
            .all(|state| *state == states[0] && !state.is_empty())
    })?;
    // This is stable: the same override has won on all nodes.
    let first = states();
    lab.wait_for("some rounds of gossip", WAIT_TIMEOUT, || {
        lab.nodes().iter().all(|node| {
            node.metric("chinthe_peer_messages_total{channel=\"gossip\",direction=\"in\"}")
                .is_ok_and(|count| count >= Some(50.0))
        })
    })?;
    assert_eq!(states(), first);
    Ok(())
}

fn a_command_fails_and_names_a_running_node_that_does_not_confirm_it(sandbox: Sandbox) -> Outcome {
    let lab = three(sandbox)?;
    let [ha1, ha3] = [lab.node("ha1")?, lab.node("ha3")?];
    let nft = |rules: &str| ha3.machine().command("nft").arg(rules).succeed();
    nft(
        "table inet cut { chain input { type filter hook input priority 0; udp dport 7780 drop; }; }",
    )?;
    let error = ha1
        .command()
        .args(["maint", "myweb/web1"])
        .exit_with(&[1])?;
    assert!(
        error.contains("the override is set, but `ha3` has not confirmed it"),
        "{error}"
    );
    nft("delete table inet cut")?;
    lab.wait_for("all to have it", WAIT_TIMEOUT, || {
        all_show(&lab, "web1", "maint")
    })?;

    // A dead node isn't waited for.
    ha3.power_off()?;
    let output = ha1
        .command()
        .args(["ready", "myweb/web1"])
        .exit_with(&[0])?;
    assert!(
        output.contains("warning: the override has not reached `ha3`"),
        "{output}"
    );
    Ok(())
}

fn a_timed_override_needs_force_to_replace_one_without_an_end(sandbox: Sandbox) -> Outcome {
    let lab = three(sandbox)?;
    let [ha1, ha2] = [lab.node("ha1")?, lab.node("ha2")?];
    let mut maint = ha1.command();
    maint
        .args(["maint", "*/web1", "--reason", "restore"])
        .env("SUDO_USER", "alice")
        .succeed()?;
    let timed = ["drain", "myweb/web1", "--for", "1h", "--owner", "alice"];
    let error = ha2.command().args(timed).exit_with(&[1])?;
    for part in [
        "`*/web1` has maint without an end",
        "by alice (",
        "on `ha1`: restore",
        "--force",
    ] {
        assert!(error.contains(part), "{error}");
    }
    assert!(all_show(&lab, "web1", "maint"));
    let json = ha2
        .command()
        .args(timed)
        .args(["--force", "--wait", "--json"])
        .succeed()?;
    let reply: serde_json::Value = serde_json::from_str(&json)?;
    assert_eq!(reply["overrides"][0]["state"], "drain");
    assert!(all_show(&lab, "web1", "drain"));
    Ok(())
}

fn the_wait_for_a_drained_backend_outlasts_an_upgrade_and_fails_without_the_other_node(
    sandbox: Sandbox,
) -> Outcome {
    let lab = three(sandbox)?;
    let [ha1, ha3] = [lab.node("ha1")?, lab.node("ha3")?];
    lab.wait_for("ha1 to hold the VIP", WAIT_TIMEOUT, || {
        cluster::has_vip(ha1.machine())
    })?;
    let client = lab.machine("client")?.namespace();
    let connect = |_| client.within(|| TcpStream::connect(TARGET));
    let _open = (0..2).map(connect).collect::<Result<Vec<_>, _>>()?;
    let mut drain = ha3.command();
    drain
        .args(["drain", "myweb/web1", "--wait"])
        .stdout(Stdio::null());
    let mut drain = drain.stderr(Stdio::piped()).spawn()?;
    let mut has_ended = |seconds| {
        holds_within(Duration::from_secs(seconds), || {
            drain.try_wait().is_ok_and(|status| status.is_some())
        })
    };
    assert!(!has_ended(5));
    well(ha1, &["upgrade"])?;
    assert!(!has_ended(4));
    ha3.machine().cut_off(true)?;
    let output = drain.wait_with_output()?;
    let error = String::from_utf8(output.stderr)?;
    assert!(
        output.status.code() == Some(1) && error.contains("has become unreachable"),
        "{error}"
    );
    Ok(())
}

/// The usual file, and a service `many` with this number of backends that have no check.
fn with_many_backends(count: usize) -> String {
    let backend = |n| {
        format!(
            "{{ name = \"b{n}\", address = \"192.168.56.11:{}\" }}",
            1000 + n
        )
    };
    let backends: Vec<_> = (0..count).map(backend).collect();
    format!(
        "{}[[service]]\nname = \"many\"\nlisten = [\"0.0.0.0:81\"]\ncheck = {{ type = \"none\" }}\nbackend = [{}]\n",
        file(&[SEED], "500ms", ""),
        backends.join(", ")
    )
}

/// Sends these `settings` for the first `count` backends of `many` to the API, several at a time.
fn set_many(node: &Node, count: usize, settings: &str) -> Outcome {
    let mut curl = node.machine().command("curl");
    curl.args([
        "--parallel",
        "--parallel-immediate",
        "--parallel-max",
        "16",
        "--no-progress-meter",
    ]);
    for n in 0..count {
        let body = format!(r#"{{"target":{{"backend":"many/b{n}"}},{settings}}}"#);
        curl.args((n > 0).then_some("--next"));
        curl.args([
            "--unix-socket",
            "/run/chinthe/admin.sock",
            "--header",
            "Content-Type: application/json",
        ]);
        curl.args(["--data", &body, "http://localhost/api/v1/administration"]);
    }
    let replies = curl.succeed()?;
    assert_eq!(replies.matches("\"overrides\"").count(), count, "{replies}");
    Ok(())
}

fn count_overrides(node: &Node) -> Option<usize> {
    Some(node.status().ok()?["overrides"].as_array()?.len())
}

fn a_thousand_overrides_apply_and_their_evicted_ends_reach_a_node_that_was_off(
    sandbox: Sandbox,
) -> Outcome {
    let lab = cluster::with_file(sandbox, with_many_backends(501))
        .nodes(3)
        .start()?;
    await_all(&lab)?;
    let [ha1, ha2, ha3] = [lab.node("ha1")?, lab.node("ha2")?, lab.node("ha3")?];
    set_many(ha1, 500, r#""state":"drain","weight":2"#)?;
    assert_eq!([ha2, ha3].map(count_overrides), [Some(1000); 2]);
    let error = ha2
        .command()
        .args(["maint", "myweb/web1"])
        .exit_with(&[1])?;
    assert!(
        error.contains("maximum number of overrides, 1000"),
        "{error}"
    );
    well(ha3, &["drain", "--node", "ha3"])?;
    well(ha3, &["move", "vi_1", "ha2"])?;

    ha3.terminate()?;
    ha3.wait_exit(WAIT_TIMEOUT)?;
    set_many(ha1, 500, r#""state":"ready","weight":null"#)?;
    let stored = ha1
        .machine()
        .state_directory()
        .join("ha1@myweb.overrides.json");
    assert!(
        !std::fs::read_to_string(stored)?.contains("\"b0\""),
        "its end is evicted"
    );
    ha1.power_off()?;
    ha2.power_off()?;
    ha3.start()?;
    lab.wait_for("the stored overrides", WAIT_TIMEOUT, || {
        count_overrides(ha3) == Some(1002)
    })?;
    ha1.power_on()?;
    ha2.power_on()?;
    await_all(&lab)?;
    lab.wait_for("only the drain of ha3 and the move", WAIT_TIMEOUT, || {
        [ha1, ha2, ha3].map(count_overrides) == [Some(2); 3]
    })?;
    Ok(())
}

fn beside_the_previous_release_its_many_overrides_cost_no_view_and_no_count(
    sandbox: Sandbox,
) -> Outcome {
    const INSTALLED: &str = "/run/chinthe/previous";
    let Some(previous) = previous_release() else {
        return Ok(());
    };
    let lab = cluster::with_file(sandbox, with_many_backends(300))
        .without_daemons()
        .start()?;
    let [ha1, ha2] = [lab.node("ha1")?, lab.node("ha2")?];
    std::fs::copy(previous, ha1.machine().run_directory().join("previous"))?;
    let mut old = ha1.machine().command(INSTALLED);
    old.args(["run", "--node", "ha1", "--config"])
        .arg(ha1.config());
    ha1.start_with(|command| {
        old.env("CHINTHE_SECRET_FILE", ha1.secret());
        *command = old;
    })?;
    ha2.start()?;
    crate::support::problems::await_none(&lab, &["ha1", "ha2"])?;
    // The old node publishes each of these, although the new one confirms none.
    ha2.terminate()?;
    ha2.wait_exit(WAIT_TIMEOUT)?;
    set_many(ha1, 300, r#""weight":2"#)?;
    ha2.start()?;
    crate::support::problems::await_none(&lab, &["ha1", "ha2"])?;
    assert_eq!([ha1, ha2].map(count_overrides), [Some(300), None]);
    let _open = lab
        .machine("client")?
        .namespace()
        .within(|| TcpStream::connect(TARGET))?;
    lab.web("web1")?.stop()?;
    let _second = lab
        .machine("client")?
        .namespace()
        .within(|| TcpStream::connect(TARGET))?;
    lab.wait_for("both views, and the holder's count", WAIT_TIMEOUT, || {
        let sees_count = |node: &Node| {
            let status = node.status();
            status.is_ok_and(|one| one["services"][0]["connections_elsewhere"].as_u64() > Some(0))
        };
        let sees_view =
            |node, of: &str| backend(node, "web1").is_ok_and(|web1| web1["views"][of] == "down");
        (sees_count(ha1) || sees_count(ha2)) && sees_view(ha1, "ha2") && sees_view(ha2, "ha1")
    })?;
    Ok(())
}
