//! Web servers that stop, disappear and return while clients send requests.

use std::error::Error;
use std::fs;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use chinthe_lab::{Client, ClientPlan, Exchange, ExchangeFailure, Lab, LabError, Sandbox, TARGET};

use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG, WAIT_TIMEOUT, backend, sum};
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::host;
use crate::support::program::Program;
use crate::support::sniffer::Sniffer;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_stopped_web_server_is_down_after_three_checks_and_up_after_two),
    test_fn!(no_request_fails_when_a_web_server_stops_and_comes_back),
    test_fn!(no_request_fails_when_a_web_server_loses_its_cable).long(),
    test_fn!(without_any_backend_a_client_is_accepted_and_closed).long(),
    test_fn!(the_vip_stays_where_it_is_when_all_nodes_lose_the_backends_again_and_again).long(),
    test_fn!(clients_wait_for_the_first_health_checks_after_a_start_a_reload_and_maintenance)
        .long(),
    test_fn!(clients_wait_while_the_only_backend_restarts).long(),
    test_fn!(at_500_requests_per_second_no_request_waits_for_a_backend_without_a_cable).heavy(),
];

fn is(cluster: &Cluster, node: &str, web: &str, health: &str) -> bool {
    cluster
        .node(node)
        .and_then(|node| backend(node, web))
        .is_ok_and(|backend| backend["health"] == health)
}

/// Without clients, each connection that a web server receives is a health check. Only one node
/// runs: when a holder loses a backend, the other nodes check it once more.
fn a_stopped_web_server_is_down_after_three_checks_and_up_after_two(sandbox: Sandbox) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .without_daemons()
        .start()?;
    let node = lab.node("ha2")?;
    node.start()?;
    let is = |health: &str| backend(node, "web1").is_ok_and(|backend| backend["health"] == health);
    lab.wait_for("the first check", WAIT_TIMEOUT, || is("up"))?;
    let web = lab.machine("web1")?;
    let ha2 = lab.machine("ha2")?.address();
    let mut sniffer = Sniffer::at(web)?;
    let mut probes = || {
        sniffer
            .heard()
            .iter()
            .filter(|p| p.opens() && p.from == ha2 && p.port == 80)
            .count()
    };

    // Right after a check, so that none is running when the server stops.
    let mut seen = 0;
    lab.wait_for("a probe", WAIT_TIMEOUT, || {
        seen = probes();
        seen > 0
    })?;
    lab.web("web1")?.stop()?;
    let mut failed = 0;
    lab.wait_for("web1 to be down", WAIT_TIMEOUT, || {
        failed += probes();
        is("down")
    })?;
    // The last check may have arrived after the counter was read.
    failed += probes();
    assert_eq!(failed, 3, "probes until it was out");

    lab.web("web1")?.start()?;
    let mut good = 0;
    lab.wait_for("web1 to be up", WAIT_TIMEOUT, || {
        good += probes();
        is("up")
    })?;
    good += probes();
    assert_eq!(good, 2, "probes until it was back");
    let downtime = || -> Result<f64, Box<dyn std::error::Error>> {
        let text = node.metrics()?;
        let series = |line: &&str| {
            line.starts_with("chinthe_backend_downtime_seconds_total{")
                && line.contains("backend=\"web1\"")
        };
        Ok(text
            .lines()
            .find(series)
            .and_then(|line| line.rsplit(' ').next())
            .ok_or("no series")?
            .parse()?)
    };
    let down = downtime()?;
    assert!(down > 0.0, "{down}");
    assert_eq!(
        downtime()?.to_bits(),
        down.to_bits(),
        "it ended with the second good probe"
    );
    Ok(())
}

fn no_request_fails_when_a_web_server_stops_and_comes_back(sandbox: Sandbox) -> Outcome {
    let mut cluster = cluster::start(sandbox)?;
    cluster.lab.web("web1")?.stop()?;
    // Its connections ended with it. New ones get another backend.
    let stopped = Instant::now();
    cluster.wait_for("web1 to be down", || is(&cluster, "ha1", "web1", "down"))?;
    let down = Instant::now();
    cluster.lab.web("web1")?.start()?;
    cluster.wait_for("web1 to be up", || is(&cluster, "ha1", "web1", "up"))?;
    let back = Instant::now();
    cluster.wait_for("web1 to answer clients", || {
        cluster.client.tally(back).answers.contains_key("web1")
            && cluster.client.tally(stopped).answered() > 100
    })?;
    cluster.parts.client.finish();
    let tally = cluster.client.tally(stopped);
    assert_eq!(tally.failed(), 0, "{tally:?}");
    let early = cluster
        .client
        .exchanges(stopped)
        .into_iter()
        .filter(|e| e.ended < down)
        .find(|exchange| exchange.outcome.as_deref() == Ok("web1"));
    assert!(
        early.is_none(),
        "a stopped server can't have answered: {early:?}"
    );
    cluster.assert_one_answerer();
    assert!(
        sum(
            cluster.node("ha1")?,
            "chinthe_service_connections_rejected_total",
            &[]
        )? < 0.5
    );
    assert!(
        sum(
            cluster.node("ha1")?,
            "chinthe_backend_connect_failures_total",
            &["backend=\"web1\"", "reason=\"refused\""]
        )? > 0.0
    );
    Ok(())
}

fn no_request_fails_when_a_web_server_loses_its_cable(sandbox: Sandbox) -> Outcome {
    let mut cluster = cluster::start(sandbox)?;
    cluster.lab.machine("web2")?.unplug()?;
    let unplugged = Instant::now();
    cluster.wait_for("web2 to be down", || is(&cluster, "ha1", "web2", "down"))?;
    cluster.lab.machine("web2")?.plug()?;
    cluster.wait_for("web2 to be up", || is(&cluster, "ha1", "web2", "up"))?;
    let back = Instant::now();
    cluster.wait_for("web2 to answer clients", || {
        cluster.client.tally(back).answers.contains_key("web2")
    })?;
    cluster.parts.client.finish();
    let tally = cluster.client.tally(unplugged);
    assert_eq!(tally.failed(), 0, "{tally:?}");
    cluster.assert_one_answerer();
    Ok(())
}

fn without_any_backend_a_client_is_accepted_and_closed(sandbox: Sandbox) -> Outcome {
    let mut cluster = cluster::start(sandbox)?;
    for web in ["web1", "web2"] {
        cluster.lab.web(web)?.stop()?;
    }
    for node in ["ha1", "ha2"] {
        for web in ["web1", "web2"] {
            cluster.wait_for("both backends to be down", || {
                is(&cluster, node, web, "down")
            })?;
        }
    }
    // The last clients that wait are closed when the queue timeout is over.
    let waiting = Instant::now();
    // A client gets a reset if its request has arrived by then.
    let closed =
        |kind: &ExchangeFailure| matches!(kind, ExchangeFailure::Empty | ExchangeFailure::Reset);
    cluster.wait_for("the end of the queue timeout", || {
        cluster.client.tally(waiting).failures.keys().any(closed)
    })?;
    let down = Instant::now();
    cluster.wait_for("clients to be turned away", || {
        cluster.client.tally(down).failed() > 20
    })?;
    cluster.parts.client.finish();
    let tally = cluster.client.tally(down);
    assert!(
        tally.answered() == 0 && tally.failures.keys().all(closed),
        "{tally:?}"
    );
    let holder = cluster
        .lab
        .nodes()
        .iter()
        .find(|node| cluster.arp_monitor.holder().as_deref() == Some(node.name()));
    let holder = holder.ok_or("no node holds the VIP")?;
    assert!(
        sum(
            holder,
            "chinthe_service_connections_rejected_total",
            &["reason=\"no_backend\""]
        )? >= 20.0
    );
    let log = holder.log_text();
    assert!(
        log.contains("service.no_backend service=\"myweb\""),
        "{log}"
    );
    assert!(
        log.matches("no backend").count() < 50,
        "a flood of clients is no flood of lines"
    );
    for node in cluster.lab.nodes() {
        assert_eq!(node.get("/livez")?, "ok\n");
    }
    cluster.assert_one_answerer();
    Ok(())
}

/// The nodes notice each loss and each end of it at different times.
fn the_vip_stays_where_it_is_when_all_nodes_lose_the_backends_again_and_again(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let nodes = cluster.lab.nodes();
    let transitions = || {
        nodes
            .iter()
            .map(cluster::transitions)
            .sum::<Result<f64, chinthe_lab::LabError>>()
    };
    let all_are = |health: &str| {
        let pairs = nodes
            .iter()
            .flat_map(|node| ["web1", "web2"].map(|web| (node.name(), web)));
        pairs
            .into_iter()
            .all(|(node, web)| is(&cluster, node, web, health))
    };
    cluster.wait_for("the backends to be up", || all_are("up"))?;
    let before = transitions()?;
    for (refuse, until_down) in [(true, false), (true, false), (true, true), (false, true)] {
        let began = Instant::now();
        for web in ["web1", "web2"] {
            if refuse {
                cluster.lab.web(web)?.stop()?;
            } else {
                cluster.lab.machine(web)?.unplug()?;
            }
        }
        cluster.wait_for("clients to fail", || {
            cluster.client.tally(began).failed() > 20
        })?;
        if until_down {
            cluster.wait_for("the backends to be down", || all_are("down"))?;
        }
        for web in ["web1", "web2"] {
            if refuse {
                cluster.lab.web(web)?.start()?;
            } else {
                cluster.lab.machine(web)?.plug()?;
            }
        }
        let back = Instant::now();
        cluster.wait_for("the client to be served", || {
            cluster.client.answered_since(back)
        })?;
        cluster.wait_for("the backends to be up", || all_are("up"))?;
        assert!((transitions()? - before).abs() < 0.5, "the VIP has moved");
    }
    assert_eq!(cluster.arp_monitor.holder().as_deref(), Some("ha1"));
    Ok(())
}

/// A client whose requests may take long.
fn patient(
    lab: &Lab,
    target: impl Into<SocketAddr>,
    interval: Duration,
) -> Result<Client, LabError> {
    let plan = ClientPlan::of(target);
    lab.client(ClientPlan {
        timeout: Duration::from_secs(10),
        interval,
        ..plan
    })
}

/// A patient client that starts when ha1 holds the VIP. Earlier requests would all arrive at the
/// same moment.
fn client_of_the_vip(lab: &Lab, interval: Duration) -> Result<Client, LabError> {
    let ha1 = lab.node("ha1")?;
    lab.wait_for("ha1 to hold the VIP", WAIT_TIMEOUT, || {
        cluster::holder(ha1).as_deref() == Some("ha1")
    })?;
    patient(lab, TARGET, interval)
}

/// The requests since `since` that failed although the node has accepted the connection.
fn lost(client: &Client, since: Instant) -> Vec<Exchange> {
    let is_lost = |exchange: &Exchange| {
        exchange
            .outcome
            .as_ref()
            .is_err_and(|f| *f != ExchangeFailure::Refused)
    };
    client
        .exchanges(since)
        .into_iter()
        .filter(is_lost)
        .collect()
}

/// Each health check takes 0.3 s, so that many clients arrive before its result.
fn clients_wait_for_the_first_health_checks_after_a_start_a_reload_and_maintenance(
    sandbox: Sandbox,
) -> Outcome {
    const CHECK: Duration = Duration::from_millis(300);
    let config = DEFAULT_CONFIG
        .with("service.0.check.type", "exec")
        .with_options("service.0.check", "command = ['sleep', '0.3']");
    let builder = cluster::with_file(sandbox, config.clone()).nodes(1);
    let lab = builder.without_daemons().start()?;
    let ha1 = lab.node("ha1")?;
    let address = ha1.machine().address();
    host::open(ha1, &["tcp dport 81".into()])?;
    let began = Instant::now();
    let mut client = patient(&lab, (address, 80), PACE)?;
    let mut other = patient(&lab, (address, 81), PACE)?;
    let has_waited = |client: &Client, since| {
        let waited = |exchange: &Exchange| {
            exchange.outcome.is_ok() && exchange.ended - exchange.started > CHECK / 2
        };
        client.exchanges(since).iter().any(waited)
    };
    ha1.start()?;
    lab.wait_for("the first clients to be served", WAIT_TIMEOUT, || {
        has_waited(&client, began)
    })?;

    let more = "\n[[service]]\nname = \"new\"\nlisten = [\"0.0.0.0:81\"]\ncheck = { type = \"exec\", command = [\"sleep\", \"0.3\"] }\n\
                [[service.backend]]\nname = \"web1\"\naddress = \"192.168.56.11:80\"\n";
    fs::write(ha1.config(), config + more)?;
    ha1.reload()?;
    lab.wait_for(
        "the new service's clients to be served",
        WAIT_TIMEOUT,
        || has_waited(&other, began),
    )?;
    other.finish();

    let maintained = Instant::now();
    for state in ["maint", "ready"] {
        for web in ["myweb/web1", "myweb/web2"] {
            ha1.command().args([state, web, "--force"]).succeed()?;
        }
    }
    lab.wait_for("clients to be served after it", WAIT_TIMEOUT, || {
        has_waited(&client, maintained)
    })?;
    client.finish();
    for client in [&client, &other] {
        assert!(lost(client, began).is_empty(), "{:?}", lost(client, began));
    }
    Ok(())
}

fn clients_wait_while_the_only_backend_restarts(sandbox: Sandbox) -> Outcome {
    let (one, _) = DEFAULT_CONFIG
        .split_once("\n[[service.backend]]\nname = \"web2\"")
        .ok_or("no web2")?;
    let lab = cluster::with_file(sandbox, one).nodes(1).start()?;
    let mut client = client_of_the_vip(&lab, PACE)?;
    lab.wait_for("the client to be served", WAIT_TIMEOUT, || {
        client.first_answer().is_some()
    })?;
    let ha1 = lab.node("ha1")?;
    lab.web("web1")?.stop()?;
    // Requests that it has already received are lost.
    let stopped = Instant::now();
    lab.wait_for("clients to wait", WAIT_TIMEOUT, || {
        sum(ha1, "chinthe_service_connections_waiting", &[]).is_ok_and(|waiting| waiting > 100.0)
    })?;
    lab.web("web1")?.start()?;
    let back = Instant::now();
    lab.wait_for("clients to be served again", WAIT_TIMEOUT, || {
        client.answered_since(back)
    })?;
    lab.wait_for("no client to wait", WAIT_TIMEOUT, || {
        sum(ha1, "chinthe_service_connections_waiting", &[]).is_ok_and(|waiting| waiting < 0.5)
    })?;
    client.finish();
    let slowest = client
        .exchanges(stopped)
        .iter()
        .map(|e| e.ended - back.max(e.started))
        .max();
    eprintln!(
        "{:?}, the slowest {slowest:?} after the return",
        client.tally(stopped)
    );
    assert!(
        lost(&client, stopped).is_empty(),
        "{:?}",
        client.tally(stopped)
    );
    Ok(())
}

/// One failure of a web server.
struct Outage {
    began: Instant,
    /// The requests that were open when it began, and those that started before its end.
    requests: Vec<Exchange>,
}

/// Lets each of three web servers fail while a client sends 500 requests per second.
fn fail_each(
    sandbox: Sandbox,
    fail: impl Fn(&Lab, &str) -> Result<(), LabError>,
    repair: impl Fn(&Lab, &str) -> Result<(), LabError>,
) -> Result<Vec<Outage>, Box<dyn Error>> {
    let third = "\n[[service.backend]]\nname = \"web3\"\naddress = \"192.168.56.13:80\"\n";
    let config = format!("{DEFAULT_CONFIG}{third}");
    let lab = cluster::with_file(sandbox, config)
        .nodes(1)
        .backends(3)
        .start()?;
    let mut client = client_of_the_vip(&lab, PACE / 2)?;
    let mut outages = Vec::new();
    let first = Instant::now();
    for web in ["web1", "web2", "web3"] {
        let since = Instant::now();
        lab.wait_for("all backends to answer", WAIT_TIMEOUT, || {
            client.tally(since).answers.len() == 3
        })?;
        fail(&lab, web)?;
        let began = Instant::now();
        lab.wait_for("500 answers without it", WAIT_TIMEOUT, || {
            client.tally(began).answered() >= 500
        })?;
        outages.push((began, Instant::now()));
        repair(&lab, web)?;
    }
    client.finish();
    let all = client.exchanges(first);
    let outage = |(began, ended)| {
        let is_during =
            |request: &&Exchange| request.ended + PACE >= began && request.started < ended;
        Outage {
            began,
            requests: all.iter().filter(is_during).cloned().collect(),
        }
    };
    Ok(outages.into_iter().map(outage).collect())
}

/// The time from one request to the next: 250 per second.
const PACE: Duration = Duration::from_millis(4);
/// The interval of the health checks in the example.
const INTERVAL: Duration = Duration::from_secs(2);

fn at_500_requests_per_second_no_request_waits_for_a_backend_without_a_cable(
    sandbox: Sandbox,
) -> Outcome {
    let outages = fail_each(
        sandbox,
        |lab, web| lab.machine(web)?.unplug(),
        |lab, web| lab.machine(web)?.plug(),
    )?;
    for Outage { began, requests } in outages {
        let new: Vec<_> = requests
            .iter()
            .filter(|request| request.started >= began)
            .collect();
        let slowest = new
            .iter()
            .map(|request| request.ended - request.started)
            .max()
            .unwrap_or_default();
        let failed = new
            .iter()
            .filter(|request| request.outcome.is_err())
            .count();
        eprintln!(
            "{failed} of {} requests failed, the slowest took {slowest:?}",
            new.len()
        );
        // A failed health check ends the wait, before the 5 s of `timeout.connect` do.
        assert!(
            failed == 0 && slowest < INTERVAL * 2,
            "{failed}, {slowest:?}"
        );
    }
    Ok(())
}
