//! The same backends are checked by chinthe and by haproxy. Both must see the same changes, after
//! the same checks.
//!
//! What differs on purpose:
//!
//! * Until the first check has ended, haproxy sends clients to the backend. chinthe waits for the
//!   result.
//! * When maintenance ends, haproxy uses the backend at once. chinthe checks it first.
//! * After a client's failed connection, chinthe checks the backend at once, and uses the others
//!   until then, but no backup. haproxy does the first with `observe layer4`, and the second not at
//!   all.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write as _;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use chinthe_lab::{Lab, LabError, Machine, Node, Sandbox, holds_within};

use crate::support::cluster::{self, WAIT_TIMEOUT};
use crate::support::echo::{listen_on, serve_each};
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::servers::run;

pub(super) const TESTS: &[Test] = &[
    test_fn!(answers_have_the_same_effect_after_the_same_checks).heavy(),
    test_fn!(a_dead_backend_is_noticed_after_the_same_time).heavy(),
    test_fn!(agents_have_the_same_effect).long(),
    test_fn!(an_agent_sets_and_removes_the_limit_of_connections).long(),
];

const INTERVAL: Duration = Duration::from_millis(300);
const INTERVAL_DOWN: Duration = Duration::from_millis(900);

/// What a backend does with one request after the other: `o` answers 200, `r` answers 503, `c`
/// closes the connection, and `s` answers too late. After the last one it answers 200.
const SCRIPTS: [(&str, &str); 6] = [
    ("flapping", "ororrorroo"),
    ("fall-and-rise", "orrrrorooo"),
    ("closed", "occcoo"),
    ("slow", "osssoo"),
    ("first-fails", "rroo"),
    ("one-success", "orrroroo"),
];

/// Starts chinthe on `ha1` and haproxy on `ha2` with one service per backend. Their ports begin
/// at 8001.
fn start(sandbox: Sandbox, names: &[&str], kind: &str) -> Result<(Lab, Haproxy), Box<dyn Error>> {
    let interval = INTERVAL.as_millis();
    let interval_down = INTERVAL_DOWN.as_millis();
    let mut chinthe =
        "[cluster]\nname = \"checks\"\nseeds = []\nsecret_file = \"/etc/chinthe/secret\"\n"
            .to_owned();
    let mut haproxy = format!(
        "defaults\n  mode tcp\n  timeout connect 5s\n  timeout client 5m\n  timeout server 5m\n  timeout queue 5m\n  \
         default-server inter {interval}ms downinter {interval_down}ms fall 3 rise 2\n"
    );
    let option = if kind == "http" {
        "  option httpchk GET /\n"
    } else {
        ""
    };
    let [agent, port] = match kind {
        "agent" => [
            format!(" agent-check agent-port 7001 agent-inter {interval}ms"),
            ", port = 7001".into(),
        ],
        _ => [String::new(), String::new()],
    };
    for (name, number) in names.iter().zip(8001..) {
        write!(
            chinthe,
            "[[service]]\nname = \"{name}\"\nlisten = [\"0.0.0.0:{number}\"]\n\
             timeout = {{ client = \"5m\", server = \"5m\", queue = \"5m\" }}\n\
             check = {{ type = \"{kind}\", interval = \"{interval}ms\", interval_down = \"{interval_down}ms\"{port} }}\n\
             [[service.backend]]\nname = \"b\"\naddress = \"192.168.56.11:{number}\"\n"
        )?;
        write!(
            haproxy,
            "listen {name}\n  bind :{number}\n{option}  server b 192.168.56.11:{number} check{agent}\n"
        )?;
    }
    let lab = cluster::with_file(sandbox, chinthe).backends(1);
    let lab = lab.without_daemons().start()?;
    let directory = lab.machine("ha2")?.run_directory().to_owned();
    let socket = directory.join("stats.sock");
    fs::write(
        directory.join("haproxy.cfg"),
        format!("global\n  stats socket {}\n{haproxy}", socket.display()),
    )?;
    Ok((lab, Haproxy { directory, socket }))
}

struct Haproxy {
    directory: PathBuf,
    socket: PathBuf,
}

impl Haproxy {
    fn start(&self, machine: &Machine) -> Outcome {
        run(
            machine
                .command("haproxy")
                .args(["-db", "-f"])
                .arg(self.directory.join("haproxy.cfg")),
            &self.directory.join("log"),
        )?;
        Ok(())
    }

    /// Whether each service's backend is up.
    fn states(&self) -> io::Result<BTreeMap<String, bool>> {
        let states = self.words()?.into_iter();
        Ok(states
            .map(|(name, state)| (name, state.starts_with("UP")))
            .collect())
    }

    /// The state of each service's backend, without those that are still unchecked, which haproxy
    /// calls up.
    fn words(&self) -> io::Result<BTreeMap<String, String>> {
        let mut stream = UnixStream::connect(&self.socket)?;
        stream.write_all(b"show stat\n")?;
        let mut table = String::new();
        stream.read_to_string(&mut table)?;
        let mut rows = table
            .lines()
            .map(|line| line.split(',').collect::<Vec<_>>());
        let titles = rows.next().unwrap_or_default();
        let column = |name| {
            titles
                .iter()
                .position(|title| *title == name)
                .ok_or(io::ErrorKind::InvalidData)
        };
        let status = column("status")?;
        let result = column("check_status")?;
        let checked = rows.filter(|row| row.get(1) == Some(&"b") && !row[result].ends_with("INI"));
        Ok(checked
            .map(|row| (row[0].to_owned(), row[status].to_owned()))
            .collect())
    }
}

/// Whether each service's backend is up. Unchecked ones are missing.
fn states(node: &Node) -> Result<BTreeMap<String, bool>, LabError> {
    let status = node.status()?;
    let services = status["services"].as_array().cloned().unwrap_or_default();
    let state = |service: &serde_json::Value| {
        let health = service["backends"][0]["health"]
            .as_str()
            .filter(|health| *health != "unknown")?;
        Some((service["name"].as_str()?.to_owned(), health == "up"))
    };
    Ok(services.iter().filter_map(state).collect())
}

/// A backend that follows a script for each client.
#[derive(Default)]
struct Actor(Mutex<BTreeMap<IpAddr, Vec<Instant>>>);

impl Actor {
    fn start(web: &Machine, port: u16, script: &'static str) -> io::Result<Arc<Self>> {
        let listener = listen_on(web, (Ipv4Addr::UNSPECIFIED, port))?;
        let actor = Arc::new(Self::default());
        let own = Arc::clone(&actor);
        serve_each(listener, move |client| own.answer(client, script));
        Ok(actor)
    }

    fn answer(&self, mut client: TcpStream, script: &str) -> io::Result<()> {
        let address = client.peer_addr()?.ip();
        if client.read(&mut [0; 1024])? == 0 {
            return Ok(());
        }
        let number = {
            let mut requests = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let requests = requests.entry(address).or_default();
            requests.push(Instant::now());
            requests.len() - 1
        };
        match script.as_bytes().get(number) {
            Some(b'c') => Ok(()),
            Some(b's') => {
                // The client closes the connection first.
                client.read(&mut [0; 1]).map(drop)
            }
            Some(b'r') => client.write_all(b"HTTP/1.0 503 Service Unavailable\r\n\r\n"),
            _ => client.write_all(b"HTTP/1.0 200 OK\r\n\r\n"),
        }
    }

    fn requests(&self, client: &Machine) -> Vec<Instant> {
        let requests = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        requests
            .get(&client.address().into())
            .cloned()
            .unwrap_or_default()
    }
}

/// What one of the programs does with a backend.
#[derive(Debug, PartialEq, Eq)]
struct Course {
    /// The changes between up and down, each with the number of requests until then.
    changes: Vec<(usize, bool)>,
    /// The times between the requests, in whole intervals.
    gaps: Vec<u128>,
}

/// Whether the backend was up, by the number of requests until then. The last look before the next
/// request counts, because haproxy shows a check's result a moment before it changes the state.
type Verdicts = BTreeMap<usize, bool>;

impl Course {
    fn new(verdicts: &Verdicts, requests: &[Instant], count: usize) -> Self {
        let mut changes: Vec<_> = verdicts
            .iter()
            .map(|(requests, is_up)| (*requests, *is_up))
            .collect();
        changes.dedup_by_key(|(_, is_up)| *is_up);
        // Rounded, because the backend can notice either request late.
        let intervals = |pair: &[Instant]| {
            (pair[1] - pair[0] + INTERVAL / 2).as_millis() / INTERVAL.as_millis()
        };
        Self {
            changes,
            gaps: requests.windows(2).take(count).map(intervals).collect(),
        }
    }
}

fn answers_have_the_same_effect_after_the_same_checks(sandbox: Sandbox) -> Outcome {
    if !is_installed("haproxy", "haproxy") {
        return Ok(());
    }
    let (lab, haproxy) = start(sandbox, &SCRIPTS.map(|(name, _)| name), "http")?;
    let ha1 = lab.node("ha1")?;
    let ha2 = lab.machine("ha2")?;
    let web = lab.machine("web1")?;
    let mut actors = Vec::new();
    for ((name, script), port) in SCRIPTS.iter().zip(8001..) {
        actors.push((*name, *script, Actor::start(web, port, script)?));
    }
    haproxy.start(ha2)?;
    ha1.start()?;
    let mut verdicts: BTreeMap<&str, [Verdicts; 2]> = BTreeMap::new();
    lab.wait_for("the scripts to end", WAIT_TIMEOUT, || {
        let seen = [
            states(ha1).unwrap_or_default(),
            haproxy.states().unwrap_or_default(),
        ];
        let mut is_over = true;
        for (name, script, actor) in &actors {
            for (program, machine) in [ha1.machine(), ha2].into_iter().enumerate() {
                let count = actor.requests(machine).len();
                let verdict = seen[program].get(*name).map(|is_up| (count, *is_up));
                verdicts.entry(name).or_default()[program].extend(verdict);
                is_over &= count > script.len() + 1;
            }
        }
        is_over
    })?;
    for (name, script, actor) in &actors {
        let [mut ours, mut theirs] = verdicts[name].clone();
        // On a busy machine a program's first status can come after its second check. The comparison then
        // begins there for both programs.
        if !(ours.contains_key(&1) && theirs.contains_key(&1)) {
            ours.remove(&1);
            theirs.remove(&1);
        }
        let ours = Course::new(&ours, &actor.requests(ha1.machine()), script.len());
        let theirs = Course::new(&theirs, &actor.requests(ha2), script.len());
        eprintln!("{name} {script}: {ours:?}");
        assert_eq!(
            ours, theirs,
            "{name} {script}: chinthe is left, haproxy right"
        );
    }
    Ok(())
}

/// When a backend stops to listen or to answer, and when it returns.
fn a_dead_backend_is_noticed_after_the_same_time(sandbox: Sandbox) -> Outcome {
    if !is_installed("haproxy", "haproxy") {
        return Ok(());
    }
    let (lab, haproxy) = start(sandbox, &["backend"], "tcp")?;
    let ha1 = lab.node("ha1")?;
    let ha2 = lab.machine("ha2")?;
    let web = lab.machine("web1")?;
    let listen = || {
        web.namespace()
            .within(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 8001)))
    };
    let mut listener = Some(listen()?);
    haproxy.start(ha2)?;
    ha1.start()?;
    // Waits until both have noticed the change. Returns how long each of them took.
    let wait = |is_up: bool| -> Result<[Duration; 2], LabError> {
        let began = Instant::now();
        let mut noticed = [None; 2];
        lab.wait_for(
            &format!("the backend to be up: {is_up}"),
            WAIT_TIMEOUT,
            || {
                let states = [
                    states(ha1).unwrap_or_default(),
                    haproxy.states().unwrap_or_default(),
                ];
                for (noticed, states) in noticed.iter_mut().zip(states) {
                    if noticed.is_none() && states.get("backend") == Some(&is_up) {
                        *noticed = Some(began.elapsed());
                    }
                }
                noticed.iter().all(Option::is_some)
            },
        )?;
        Ok(noticed.map(Option::unwrap_or_default))
    };
    wait(true)?;
    // The next check follows up to an interval after the change, and the others after an interval
    // each.
    let expect = |what: &str, times: [Duration; 2], least: Duration, spread: Duration| {
        eprintln!("{what}: chinthe {:?}, haproxy {:?}", times[0], times[1]);
        for time in times {
            let (least, most) = (least.saturating_sub(MOMENT), least + spread + PAUSE);
            assert!(
                least <= time && time <= most,
                "{what}: {time:?} is not between {least:?} and {most:?}"
            );
        }
    };
    listener.take();
    expect("refused", wait(false)?, INTERVAL * 2, INTERVAL);
    listener = Some(listen()?);
    expect("back", wait(true)?, INTERVAL, INTERVAL_DOWN);
    for node in [ha1.machine(), ha2] {
        web.drop_packets_to(node)?;
    }
    // Each of the three checks takes an interval until its timeout.
    expect("no answer", wait(false)?, INTERVAL * 5, INTERVAL);
    for node in [ha1.machine(), ha2] {
        web.restore_packets_to(node)?;
    }
    expect(
        "answers again",
        wait(true)?,
        INTERVAL,
        INTERVAL_DOWN + INTERVAL,
    );
    drop(listener);
    Ok(())
}

fn agents_have_the_same_effect(sandbox: Sandbox) -> Outcome {
    if !is_installed("haproxy", "haproxy") {
        return Ok(());
    }
    let (lab, haproxy) = start(sandbox, &["backend"], "agent")?;
    let ha1 = lab.node("ha1")?;
    let ha2 = lab.machine("ha2")?;
    let web = lab.machine("web1")?;
    let listen = |port| {
        web.namespace()
            .within(move || TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)))
    };
    let _backend = listen(8001)?;
    let agent = listen(7001)?;
    let line = Arc::new(Mutex::new(""));
    let own = Arc::clone(&line);
    thread::spawn(move || {
        for mut client in agent.incoming().flatten() {
            let line = *own.lock().unwrap_or_else(PoisonError::into_inner);
            // An agent that says nothing is like one that can't be reached.
            let _ = client.write_all(line.as_bytes());
        }
    });
    haproxy.start(ha2)?;
    ha1.start()?;
    let drained = Some("drained by its agent");
    for (says, health, reason, state) in [
        ("", "up", None, "UP"),
        (
            "down # disk full\n",
            "down",
            Some("its agent says: down, disk full"),
            "DOWN",
        ),
        ("", "down", Some("its agent says: down, disk full"), "DOWN"),
        (
            "75%\n",
            "down",
            Some("its agent says: down, disk full"),
            "DOWN",
        ),
        ("up\n", "up", None, "UP"),
        ("drain\n", "up", drained, "DRAIN"),
        ("up 50%\n", "up", drained, "DRAIN"),
        ("ready\n", "up", None, "UP"),
        ("stopped\n", "down", Some("its agent says: stopped"), "DOWN"),
        ("up maint\n", "up", drained, "MAINT"),
        ("ready up\n", "up", None, "UP"),
    ] {
        *line.lock().unwrap_or_else(PoisonError::into_inner) = says;
        let mut found = String::new();
        let mut is_right = || {
            let backend = ha1.status().unwrap_or_default()["services"][0]["backends"][0].clone();
            let theirs = haproxy
                .words()
                .unwrap_or_default()
                .remove("backend")
                .unwrap_or_default();
            found = format!(
                "{} {}, haproxy {theirs}",
                backend["health"], backend["reason"]
            );
            backend["health"] == health
                && backend["reason"].as_str() == reason
                && theirs.starts_with(state)
        };
        let result = lab.wait_for(says, WAIT_TIMEOUT, &mut is_right);
        // Nothing must change until the agent says something else.
        let remains = !holds_within(INTERVAL * 3, || !is_right());
        assert!(result.is_ok() && remains, "{says:?}: {found}");
    }
    Ok(())
}

fn an_agent_sets_and_removes_the_limit_of_connections(sandbox: Sandbox) -> Outcome {
    if !is_installed("haproxy", "haproxy") {
        return Ok(());
    }
    let (lab, haproxy) = start(sandbox, &["backend"], "agent")?;
    let ha1 = lab.node("ha1")?;
    let ha2 = lab.machine("ha2")?;
    let web = lab.machine("web1")?;
    let listen = |port| {
        web.namespace()
            .within(move || TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)))
    };
    let backend = listen(8001)?;
    let agent = listen(7001)?;
    let line = Arc::new(Mutex::new("down maxconn:2\n"));
    let own = Arc::clone(&line);
    thread::spawn(move || {
        for mut client in agent.incoming().flatten() {
            let _ = client.write_all(
                own.lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .as_bytes(),
            );
        }
    });
    // The address of each proxy, once for each of its connections that has a client's byte.
    let served = Arc::new(Mutex::new(Vec::new()));
    let own = Arc::clone(&served);
    thread::spawn(move || {
        while let Ok((mut stream, proxy)) = backend.accept() {
            let own = Arc::clone(&own);
            thread::spawn(move || {
                if stream.read_exact(&mut [0]).is_ok() {
                    own.lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .push((proxy.ip(), stream));
                }
            });
        }
    });
    haproxy.start(ha2)?;
    ha1.start()?;
    let are_both = |ours: &str, theirs: &str| {
        let backend = &ha1.status().unwrap_or_default()["services"][0]["backends"][0];
        backend["health"] == ours
            && haproxy
                .words()
                .unwrap_or_default()
                .get("backend")
                .is_some_and(|state| state.starts_with(theirs))
    };
    lab.wait_for("the agent's first line", WAIT_TIMEOUT, || {
        are_both("down", "DOWN")
    })?;
    *line.lock().unwrap_or_else(PoisonError::into_inner) = "up\n";
    lab.wait_for("the agent's second line", WAIT_TIMEOUT, || {
        are_both("up", "UP")
    })?;
    let proxies = [lab.machine("ha1")?.address(), ha2.address()];
    let mut clients = Vec::new();
    for proxy in proxies.repeat(4) {
        let mut client = web
            .namespace()
            .within(move || TcpStream::connect((proxy, 8001)))?;
        client.write_all(b"a")?;
        clients.push(client);
    }
    let counts = || {
        let served = served.lock().unwrap_or_else(PoisonError::into_inner);
        proxies.map(|proxy| {
            served
                .iter()
                .filter(|(address, _)| *address == proxy)
                .count()
        })
    };
    for (says, count) in [("up\n", 2), ("maxconn:3\n", 3)] {
        *line.lock().unwrap_or_else(PoisonError::into_inner) = says;
        let result = lab.wait_for(says, WAIT_TIMEOUT, || counts() == [count; 2]);
        let remains = !holds_within(INTERVAL * 2, || counts() != [count; 2]);
        assert!(result.is_ok() && remains, "{says:?}: {:?}", counts());
    }
    // Without a limit, haproxy 2.6 leaves a waiting client in its queue.
    *line.lock().unwrap_or_else(PoisonError::into_inner) = "maxconn:0\n";
    Ok(lab.wait_for("the last client", WAIT_TIMEOUT, || counts()[0] == 4)?)
}

/// For the start of the measurement.
const MOMENT: Duration = Duration::from_millis(50);
/// The longest pause of a program on a busy machine.
const PAUSE: Duration = Duration::from_millis(500);
