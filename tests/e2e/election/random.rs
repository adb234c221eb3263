//! Random operator commands and faults in pairs, on three to five nodes. A seed determines the
//! cluster and all steps.
//!
//! A step begins one or two [`ACTIONS`] and ends them again. Then it checks:
//!
//! | check | condition |
//! |---|---|
//! | crash | `chinthe run` has not ended by itself |
//! | status | `chinthe status` exits with 0 on all nodes |
//! | arp | exactly one node answers ARP for each VIP; without a fault, two never did |
//! | served | both services answer on both VIPs, from exactly the configured backends |
//! | requests | without a fault, no request has failed and no open connection has ended, also none of a local program |
//! | survive | the connections that the kernel forwards continue |
//! | replicas | each node has the conntrack entry of each of these connections |
//! | timeout | those that were busy and are idle now have the timeout of five days on the holder |
//! | left | no old process, address or route is left; after the last step and a stop, nothing of chinthe is left |
//!
//! With an even seed the VIPs have `active = "all"` whenever the kernel forwards no service.
//!
//! The last steps break the path from the clients to the backends: see `broken_paths`.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt::{self, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, mem, thread};

use chinthe_config::new_secret;
use chinthe_lab::{ArpMonitor, Client, ClientPlan, ConfigSource, Lab, LabError, Node};
use chinthe_lab::{SESSIONS_PORT, Sandbox, Sessions, holds_within};
use rustix::process::{Signal, kill_process};

use crate::election::broken_paths;
use crate::support::cluster::{self, CHINTHE, VIP, WAIT_TIMEOUT};
use crate::support::forwarded::{self, Busy, LONG_TIMEOUT};
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::host;
use crate::support::program::Program;
use crate::support::random_numbers::Random;
use crate::support::reload::{INSTALLED, install};
use crate::support::servers::run;

pub(super) const TESTS: &[Test] =
    &[
        test_fn!(the_cluster_recovers_from_commands_and_faults_in_pairs)
            .heavy()
            .within(Duration::from_secs(900)),
    ];

/// The time between two numbers on an open connection.
const PAUSE: Duration = Duration::from_millis(20);
/// The defaults of `CHINTHE_SEED`, `CHINTHE_STEPS` and `CHINTHE_PATH_STEPS`.
const SEED: u64 = 3;
const STEPS: usize = 8;
const PATH_STEPS: usize = 1;

/// What can happen to a node: name, kind, beginning, and end. A new row changes the steps of every
/// seed.
#[rustfmt::skip]
#[allow(clippy::redundant_closure_for_method_calls, reason = "a method is not general enough over the lifetime of `Run`")]
const ACTIONS: &[Action] = &[
    Action("move", Kind::Command, |c, n| c.spawn(n, &["move", "v1", n.name()]), |c, _| c.insist(&["move", "v1", "--home"])),
    Action("drain node", Kind::Command, |c, n| c.spawn(n, &["drain", "--node", n.name()]), |c, n| c.insist(&["ready", "--node", n.name()])),
    Action("drain backend", Kind::Command, |c, n| c.spawn(n, &["drain", "*/web1"]), |c, _| c.insist(&["ready", "*/web1"])),
    Action("upgrade", Kind::Command, |c, n| c.spawn(n, &["upgrade"]), NOTHING),
    Action("upgrade all", Kind::Command, |c, _| c.spawn_everywhere(&["upgrade"]), NOTHING),
    Action("reload backends", Kind::Command, |c, n| c.toggle(n, |s| &mut s.has_third_backend), NOTHING),
    Action("reload workers", Kind::Command, |c, n| c.toggle(n, |s| &mut s.has_two_workers), NOTHING),
    Action("reload VIPs", Kind::Command, |c, n| c.toggle(n, |s| &mut s.has_third_vip), NOTHING),
    Action("reload forwarding", Kind::Leading, |c, n| c.toggle_forwarding(n), NOTHING),
    Action("upgrade to a broken program", Kind::Leading, |_, n| upgrade_to_broken_program(n), NOTHING),
    Action("rotate the secret", Kind::Leading, |c, _| c.rotate_secret(), NOTHING),
    Action("restart", Kind::Restart, |c, n| c.stop(n, &["run"], Signal::TERM), NOTHING),
    Action("kill the launcher", Kind::Fault, |c, n| c.stop(n, &["run"], Signal::KILL), NOTHING),
    Action("kill all processes", Kind::Fault, |c, n| c.stop(n, &ROLES, Signal::KILL), NOTHING),
    Action("kill the daemon", Kind::Fault, |_, n| signal(n, &["daemon"], Signal::KILL), NOTHING),
    Action("kill the guard", Kind::Fault, |_, n| signal(n, &["guard"], Signal::KILL), NOTHING),
    Action("kill the forwarder", Kind::Fault, |_, n| signal(n, &["forwarder"], Signal::KILL), NOTHING),
    Action("freeze all processes", Kind::Fault, |_, n| signal(n, &ROLES, Signal::STOP), THAW),
    Action("freeze the daemon", Kind::Fault, |_, n| signal(n, &["daemon"], Signal::STOP), THAW),
    Action("freeze the guard", Kind::Fault, |_, n| signal(n, &["guard"], Signal::STOP), THAW),
    Action("freeze the forwarder", Kind::Fault, |_, n| signal(n, &["forwarder"], Signal::STOP), THAW),
    Action("pull the cable", Kind::Fault, |_, n| Ok(n.machine().unplug()?), |_, n| Ok(n.machine().plug()?)),
    Action("cut off", Kind::Fault, |_, n| Ok(n.machine().cut_off(true)?), |_, n| Ok(n.machine().cut_off(false)?)),
    Action("power off", Kind::Fault, |c, n| c.power_off(n), |_, n| Ok(n.machine().boot()?)),
    Action("flush the rules", Kind::Fault, |_, n| flush_rules(n), |_, n| Ok(host::load_firewall(n)?)),
    Action("flush the connections", Kind::Fault, |_, n| flush_connections(n), NOTHING),
];

struct Action(&'static str, Kind, Effect, Effect);

type Effect = fn(&mut Run<'_>, &Node) -> Outcome;

const NOTHING: Effect = |_, _| Ok(());
const THAW: Effect = |_, node| signal(node, &ROLES, Signal::CONT);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// An operator's command. It costs no request.
    Command,
    /// A command that needs all nodes. It is the first action of its step, and finishes before the
    /// second one begins.
    Leading,
    /// A planned stop and a start. A fault in the same step hits the same node, so that a majority
    /// remains.
    Restart,
    /// A step has one fault at most.
    Fault,
}

/// The processes of a node, by their first argument.
const ROLES: [&str; 4] = ["run", "daemon", "guard", "forwarder"];

const VIPS: [Ipv4Addr; 2] = [VIP, Ipv4Addr::new(192, 168, 56, 70)];
const THIRD_VIP: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 71);

/// The ports of the services: for short requests and for open connections, each through the proxy
/// and through the kernel.
const PROXY_REQUESTS: u16 = 80;
const KERNEL_REQUESTS: u16 = 81;
const PROXY_SESSIONS: u16 = 82;
const KERNEL_SESSIONS: u16 = 83;
/// The port of a local program on each node, which relays open connections to a backend.
const LOCAL_SESSIONS: u16 = 84;

/// The time between two checks of a condition that starts programs.
const POLL: Duration = Duration::from_millis(100);

fn the_cluster_recovers_from_commands_and_faults_in_pairs(sandbox: Sandbox) -> Outcome {
    if !is_installed("nft", "nftables")
        || !is_installed("conntrack", "conntrack")
        || !is_installed("socat", "socat")
    {
        return Ok(());
    }
    let seed = match env::var("CHINTHE_SEED").as_deref() {
        Ok("new") => jiff::Timestamp::now().as_microsecond().unsigned_abs(),
        Ok(number) => number.parse()?,
        Err(_) => SEED,
    };
    let steps = env::var("CHINTHE_STEPS").map_or(Ok(STEPS), |steps| steps.parse())?;
    let mut random = Random::new(seed);
    let settings = Settings::choose(&mut random, seed.is_multiple_of(2));
    eprintln!("seed {seed}: {settings:?}");
    install(CHINTHE)?;
    let builder = cluster::default_cluster(sandbox)
        .program(INSTALLED)
        .nodes(settings.nodes)
        .backends(3);
    let lab = builder
        .config(ConfigSource::Text(settings.text()))
        .start()?;
    let mut run = Run::watch(&lab, settings)?;
    for number in 1..=steps {
        let step = Step::choose(&mut random);
        eprintln!(
            "{} seed {seed}, step {number}: {step}",
            jiff::Timestamp::now()
        );
        run.perform(&step).map_err(|error| {
            format!("seed {seed}, step {number} ({step}): {error}\nhint: CHINTHE_SEED={seed} CHINTHE_STEPS={number} repeats it")
        })?;
    }
    for number in
        1..=env::var("CHINTHE_PATH_STEPS").map_or(Ok(PATH_STEPS), |steps| steps.parse())?
    {
        run.break_path(&mut random)
            .map_err(|error| format!("seed {seed}, path step {number}: {error}"))?;
    }
    Ok(run
        .stop_all()
        .map_err(|error| format!("seed {seed}, at the stop: {error}"))?)
}

/// The variable parts of the configuration.
#[derive(Debug, Default)]
struct Settings {
    nodes: usize,
    has_majority: bool,
    is_group: bool,
    has_third_backend: bool,
    has_two_workers: bool,
    has_third_vip: bool,
    /// The services of the kernel use the proxy, too.
    is_all_proxied: bool,
    /// Then all nodes serve the VIPs.
    prefers_all_active: bool,
}

impl Settings {
    fn choose(random: &mut Random, is_all_active: bool) -> Self {
        Self {
            is_all_proxied: is_all_active,
            prefers_all_active: is_all_active,
            nodes: 3 + random.below(3),
            has_majority: random.coin(),
            is_group: random.coin(),
            ..Self::default()
        }
    }

    fn is_all_active(&self) -> bool {
        self.prefers_all_active && self.is_all_proxied
    }

    fn backends(&self) -> impl Iterator<Item = usize> {
        1..=2 + usize::from(self.has_third_backend)
    }

    fn text(&self) -> String {
        let mut text = String::new();
        let mut add =
            |line: fmt::Arguments<'_>| writeln!(text, "{line}").expect("a String has no limit");
        add(format_args!(
            "[cluster]\nname = 'random'\nsecret_file = '/etc/chinthe/secret'"
        ));
        add(format_args!("seeds = ['192.168.56.21', '192.168.56.22']"));
        if self.has_majority {
            add(format_args!(
                "quorum = 'majority'\nexpected_nodes = {}",
                self.nodes
            ));
        }
        for node in 1..=self.nodes {
            add(format_args!("nodes.ha{node} = '192.168.56.2{node}'"));
        }
        add(format_args!(
            "[proxy]\nworkers = {}",
            1 + usize::from(self.has_two_workers)
        ));
        for (number, address) in (1..).zip(
            VIPS.into_iter()
                .chain(self.has_third_vip.then_some(THIRD_VIP)),
        ) {
            add(format_args!(
                "[[vip]]\nname = 'v{number}'\naddress = '{address}'\ninterface = 'eth1'"
            ));
            add(format_args!("local_ports = [{LOCAL_SESSIONS}]"));
            if self.is_all_active() {
                add(format_args!("active = 'all'"));
            }
            let is_in_group = self.is_group && address != THIRD_VIP;
            if is_in_group {
                add(format_args!("group = 'both'"));
            }
            // The first VIP of a group decides for the other one.
            if !is_in_group || number == 1 {
                add(format_args!(
                    "priority = {{ ha{number} = 110 }}\npreempt_damping = false"
                ));
            }
            add(format_args!(
                "track = [{{ service = 'port{PROXY_REQUESTS}', weight = 2 }}]"
            ));
        }
        for (port, backend_port, is_kernel) in [
            (PROXY_REQUESTS, 80, false),
            (KERNEL_REQUESTS, 80, true),
            (PROXY_SESSIONS, SESSIONS_PORT, false),
            (KERNEL_SESSIONS, SESSIONS_PORT, true),
        ] {
            add(format_args!(
                "[[service]]\nname = 'port{port}'\nlisten = ['0.0.0.0:{port}']"
            ));
            add(format_args!("check = {{ interval = '1s' }}"));
            if is_kernel && !self.is_all_proxied {
                add(format_args!("forward = 'kernel'"));
            } else {
                // Ends the connections whose clients a fault has cut off.
                add(format_args!("timeout = {{ client = '4s', server = '4s' }}"));
            }
            for web in self.backends() {
                add(format_args!("[[service.backend]]\nname = 'web{web}'"));
                add(format_args!("address = '192.168.56.1{web}:{backend_port}'"));
            }
        }
        text
    }
}

/// One or two actions, each with the index of its node.
struct Step {
    actions: Vec<(&'static Action, usize)>,
    /// Whether the second action begins while the command of the first one still runs.
    overlaps: bool,
    /// The time between the actions.
    delay: Duration,
    /// The time from the last action until the actions end.
    duration: Duration,
}

impl Step {
    fn choose(random: &mut Random) -> Self {
        let mut pick = |kinds: &[Kind]| {
            let actions: Vec<&Action> = ACTIONS
                .iter()
                .filter(|action| kinds.contains(&action.1))
                .collect();
            // Mostly the nodes that hold the VIPs.
            (random.pick(&actions), random.pick(&[0, 0, 1, 1, 2]))
        };
        let first = pick(&[Kind::Command, Kind::Leading, Kind::Restart]);
        let command = pick(&[Kind::Command]);
        let mut fault = pick(&[Kind::Fault]);
        if first.0.1 == Kind::Restart {
            fault.1 = first.1;
        }
        let actions = match random.below(10) {
            0 => vec![first],
            1..=3 => vec![first, command],
            4..=5 if first.0.1 != Kind::Leading => vec![fault, first],
            _ => vec![first, fault],
        };
        let kinds: Vec<Kind> = actions.iter().map(|(action, _)| action.1).collect();
        Self {
            overlaps: random.coin() && kinds == [Kind::Command, Kind::Fault],
            delay: Duration::from_millis(random.pick(&[0, 10, 30, 100, 300, 1000])),
            duration: Duration::from_millis(random.pick(&[200, 1000, 2500])),
            actions,
        }
    }

    fn has_fault(&self) -> bool {
        self.actions
            .iter()
            .any(|(action, _)| action.1 == Kind::Fault)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let link = format!(
            ", {:?} after its {} ",
            self.delay,
            if self.overlaps { "start" } else { "end" }
        );
        let actions: Vec<String> = self
            .actions
            .iter()
            .map(|(action, node)| format!("{} on ha{}", action.0, node + 1))
            .collect();
        write!(f, "{}, for {:?}", actions.join(&link), self.duration)
    }
}

/// The run of one seed, with the state of the current step.
struct Run<'a> {
    lab: &'a Lab,
    settings: Settings,
    arp_monitors: Vec<ArpMonitor>,
    /// The commands that run, each with its text.
    commands: Vec<(String, Child)>,
    /// Whether the other action of the step has made a command fail.
    has_failed_command: bool,
    /// The nodes whose launcher the step has ended.
    stopped: BTreeSet<String>,
    /// The connections of the proxy and of the local programs.
    proxied: Vec<Sessions>,
    forwarded: Vec<Sessions>,
    /// Forwarded connections that become idle after the step.
    busy: Vec<Busy>,
}

impl<'a> Run<'a> {
    /// Returns when the cluster works.
    fn watch(lab: &'a Lab, settings: Settings) -> Result<Self, Box<dyn Error>> {
        let run = Self {
            lab,
            settings,
            arp_monitors: VIPS
                .into_iter()
                .map(|vip| lab.arp_monitor(vip))
                .collect::<Result<_, _>>()?,
            commands: Vec::new(),
            has_failed_command: false,
            stopped: BTreeSet::new(),
            proxied: Vec::new(),
            forwarded: Vec::new(),
            busy: Vec::new(),
        };
        run.check_service(&run.start_clients()?)?;
        Ok(run)
    }

    fn perform(&mut self, step: &Step) -> Outcome {
        let nodes = self.lab.nodes();
        let mut clients = self.start_clients()?;
        self.open_sessions()?;
        let double_answers = self.double_answers();
        for (index, (action, node)) in step.actions.iter().enumerate() {
            if index > 0 {
                pause(step.delay);
            }
            action.2(self, &nodes[*node])?;
            if index == 0 && !step.overlaps {
                self.await_commands(&[0])?;
            }
        }
        pause(step.duration);

        // The fault ends first, because a command may wait for its node.
        let (faults, others): (Vec<_>, Vec<_>) = step
            .actions
            .iter()
            .partition(|(action, _)| action.1 == Kind::Fault);
        faults
            .into_iter()
            .try_for_each(|&(action, node)| action.3(self, &nodes[node]))?;
        if !self.stopped.is_empty() {
            // A node that stops waits for its connections.
            self.close_proxied(step)?;
            self.start_stopped_nodes()?;
        }
        self.await_commands(&[0, 1])?;
        if let Some(node) = nodes.iter().find(|node| node.launcher().is_err()) {
            return Err(format!(
                "crash: {} has ended: {}",
                node.name(),
                node.wait_exit(WAIT_TIMEOUT)?
            )
            .into());
        }
        if mem::take(&mut self.has_failed_command) {
            // Applies the file of a failed reload, and ends the report of a failed upgrade.
            for node in nodes {
                eventually("reload", || {
                    Ok(node.command().arg("reload").succeed().map(drop)?)
                })?;
            }
        }
        others
            .into_iter()
            .try_for_each(|&(action, node)| action.3(self, &nodes[node]))?;

        self.check_service(&clients)?;
        self.close_proxied(step)?;
        self.close_forwarded()?;
        if !step.has_fault() {
            if self.double_answers() > double_answers {
                let doubles: Vec<_> = self.arp_monitors.iter().map(ArpMonitor::doubles).collect();
                return Err(format!("arp: two nodes have answered: {doubles:?}").into());
            }
            check_requests(&mut clients)?;
        }
        // Requests that a fault has cut off need not delay the next step.
        thread::spawn(|| drop(clients));
        let forwarders = usize::from(!self.settings.is_all_proxied);
        eventually("left", || {
            nodes.iter().try_for_each(|node| {
                check_processes(node, [1, 1, 1, forwarders])?;
                if self.settings.is_all_active() {
                    return check_shares(node, nodes.len());
                }
                check_absent(node, "ip", "-oneline address show dev lo", "192.168.56.")?;
                check_absent(node, "ip", "-oneline address", "lo-chinthe")?;
                check_absent(node, "ip", "route", "254.")
            })
        })
        .inspect_err(|_| nodes.iter().for_each(print_network_state))
    }

    fn break_path(&mut self, random: &mut Random) -> Outcome {
        // Some faults concern only the services of the kernel.
        if self.settings.is_all_proxied {
            self.toggle_forwarding(&self.lab.nodes()[0])?;
            self.await_commands(&[0])?;
            self.check_service(&self.start_clients()?)?;
        }
        let clients: Vec<Client> = self.start_clients()?.into_values().collect();
        broken_paths::perform(self.lab, &clients, random)?;
        thread::spawn(|| drop(clients));
        self.check_service(&self.start_clients()?)
    }

    /// Stops all nodes, and checks that nothing is left.
    fn stop_all(&self) -> Outcome {
        self.lab.nodes().iter().try_for_each(Node::terminate)?;
        for node in self.lab.nodes() {
            let status = node.wait_exit(WAIT_TIMEOUT)?;
            if !status.success() {
                return Err(format!("crash: {} has ended: {status}", node.name()).into());
            }
            eventually("left", || {
                check_processes(node, [0; 4])?;
                check_absent(node, "nft", "list tables", "chinthe")?;
                check_absent(node, "ip", "-4 route show table all", "254.")?;
                let mut vips = VIPS.iter().chain([&THIRD_VIP]);
                vips.try_for_each(|vip| {
                    check_absent(node, "ip", "-oneline address", &vip.to_string())
                })
            })?;
        }
        Ok(())
    }

    /// Starts a client for each service on each VIP. Their time limit allows a repeated SYN.
    fn start_clients(&self) -> Result<BTreeMap<SocketAddr, Client>, LabError> {
        let interval = Duration::from_millis(50);
        let timeout = Duration::from_millis(2500);
        let targets = [PROXY_REQUESTS, KERNEL_REQUESTS]
            .into_iter()
            .flat_map(on_both_vips);
        targets
            .map(|target| {
                Ok((
                    target,
                    self.lab.client(ClientPlan {
                        target,
                        interval,
                        timeout,
                    })?,
                ))
            })
            .collect()
    }

    fn open_sessions(&mut self) -> Outcome {
        let client = self.lab.machine("client")?.namespace();
        self.lab
            .nodes()
            .iter()
            .try_for_each(|node| start_local_program(self.lab, node))?;
        for target in [PROXY_SESSIONS, LOCAL_SESSIONS]
            .into_iter()
            .flat_map(on_both_vips)
        {
            // Only the first kind of connection, because the service's timeout would end an idle
            // one.
            self.proxied
                .push(client.within(|| Sessions::open_to(&[target], 1, PAUSE))?);
        }
        if !self.settings.is_all_proxied {
            self.forwarded.push(
                client.within(|| Sessions::open_to(&on_both_vips(KERNEL_SESSIONS), 10, PAUSE))?,
            );
            for frontend in on_both_vips(KERNEL_SESSIONS) {
                self.busy
                    .push(Busy::start(forwarded::connect(self.lab, frontend)?));
            }
        }
        // The guide allows the end of a connection that has only just begun.
        let replicated = Instant::now() + Duration::from_millis(200);
        let have_progressed = || {
            self.proxied
                .iter()
                .chain(&self.forwarded)
                .all(|sessions| sessions.have_progressed_since(replicated))
        };
        Ok(self
            .lab
            .wait_for("the new connections to work", WAIT_TIMEOUT, have_progressed)?)
    }

    fn close_proxied(&mut self, step: &Step) -> Outcome {
        if !step.has_fault() {
            return close("requests", mem::take(&mut self.proxied));
        }
        for sessions in self.proxied.drain(..) {
            thread::spawn(|| sessions.finish());
        }
        Ok(())
    }

    /// The checks `replicas`, `survive` and `timeout`.
    fn close_forwarded(&mut self) -> Outcome {
        if self.forwarded.is_empty() {
            return Ok(());
        }
        let idle: Result<Vec<_>, _> = self.busy.drain(..).map(Busy::stop).collect();
        let idle = idle.map_err(|error| format!("survive: {error}"))?;
        eventually("replicas", || self.check_entries(|_, _| 0))?;
        // These never pause, and unacknowledged data gives any connection a short timeout.
        close("survive", mem::take(&mut self.forwarded))?;
        eventually("timeout", || {
            self.check_entries(|node, monitor| {
                let is_holder = monitor.holder().as_deref() == Some(node.name());
                if is_holder { LONG_TIMEOUT } else { 0 }
            })
        })?;
        Ok(idle.iter().try_for_each(forwarded::query)?)
    }

    /// Checks that each node has an entry with at least `min_seconds` left for each forwarded
    /// connection that is open in the client's kernel.
    fn check_entries(&self, min_seconds: fn(&Node, &ArpMonitor) -> u64) -> Outcome {
        for (frontend, monitor) in on_both_vips(KERNEL_SESSIONS)
            .into_iter()
            .zip(&self.arp_monitors)
        {
            let ports = forwarded::open_ports(self.lab, frontend)?;
            if ports.is_empty() || monitor.holder().is_none() {
                return Err(format!("{frontend} has no connection or no holder").into());
            }
            for node in self.lab.nodes() {
                let timeouts = forwarded::timeouts(node, frontend)?;
                let wanted = min_seconds(node, monitor);
                if let Some(port) = ports.iter().find(|port| timeouts.get(port) < Some(&wanted)) {
                    let name = node.name();
                    return Err(
                        format!("port {port} to {frontend}: {name} has {timeouts:?}").into(),
                    );
                }
            }
        }
        Ok(())
    }

    fn double_answers(&self) -> u64 {
        self.arp_monitors
            .iter()
            .map(ArpMonitor::double_answers)
            .sum()
    }

    /// The checks `status`, `arp` and `served`.
    fn check_service(&self, clients: &BTreeMap<SocketAddr, Client>) -> Outcome {
        for node in self.lab.nodes() {
            start_local_program(self.lab, node)?;
        }
        eventually("status", || {
            for node in self.lab.nodes() {
                node.command().arg("status").succeed()?;
            }
            Ok(())
        })?;
        let backends: BTreeSet<String> = self
            .settings
            .backends()
            .map(|web| format!("web{web}"))
            .collect();
        eventually("the status is well", || {
            let since = Instant::now();
            let have_tried = || {
                clients
                    .values()
                    .all(|client| client.exchanges(since).len() >= 6)
            };
            self.lab.wait_for("the clients", WAIT_TIMEOUT, have_tried)?;
            for (vip, monitor) in VIPS.iter().zip(&self.arp_monitors) {
                let answerers = monitor.answerers(since);
                if answerers.len() != 1 {
                    return Err(format!("arp: {answerers:?} answer for {vip}").into());
                }
            }
            for port in [PROXY_REQUESTS, KERNEL_REQUESTS] {
                let tallies = on_both_vips(port).map(|target| clients[&target].tally(since));
                let answering: BTreeSet<_> = tallies
                    .iter()
                    .flat_map(|tally| tally.answers.keys().cloned())
                    .collect();
                if answering != backends || tallies.iter().any(|tally| tally.failed() > 0) {
                    return Err(format!("served: port {port}: {tallies:?}").into());
                }
            }
            Ok(())
        })
    }

    /// Starts a command on a node.
    fn spawn(&mut self, node: &Node, words: &[&str]) -> Outcome {
        let mut command = node.command();
        command
            .args(words)
            .arg("--config")
            .arg(node.config())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        self.commands.push((
            format!("`{}` on {}", words.join(" "), node.name()),
            command.spawn()?,
        ));
        Ok(())
    }

    fn spawn_everywhere(&mut self, words: &[&str]) -> Outcome {
        self.lab
            .nodes()
            .iter()
            .try_for_each(|node| self.spawn(node, words))
    }

    /// Waits until the commands have ended, each with one of these exit statuses.
    fn await_commands(&mut self, statuses: &[i32]) -> Outcome {
        for (text, mut child) in self.commands.drain(..) {
            self.lab.wait_for(&text, 2 * WAIT_TIMEOUT, || {
                !matches!(child.try_wait(), Ok(None))
            })?;
            let output = child.wait_with_output()?;
            // A power-off kills the commands on its node.
            let status = if output.status.signal() == Some(libc::SIGKILL) {
                Some(1)
            } else {
                output.status.code()
            };
            if status != Some(0) {
                eprintln!("{text}: {output:?}");
                self.has_failed_command = true;
            }
            if !status.is_some_and(|status| statuses.contains(&status)) {
                return Err(format!("{text} has failed: {output:?}").into());
            }
        }
        Ok(())
    }

    /// Runs a command on every node, until it succeeds there. A node that returns may have an
    /// override that the others lack.
    fn insist(&self, words: &[&str]) -> Outcome {
        let run = |node: &Node| {
            eventually("command", || {
                Ok(node.command().args(words).succeed().map(drop)?)
            })
        };
        self.lab.nodes().iter().try_for_each(run)
    }

    /// Changes a setting in all files, and reloads the cluster.
    fn toggle(&mut self, node: &Node, setting: fn(&mut Settings) -> &mut bool) -> Outcome {
        *setting(&mut self.settings) ^= true;
        for node in self.lab.nodes() {
            // A daemon that starts must not read half a file.
            let next = node.config().with_extension("next");
            fs::write(&next, self.settings.text())?;
            fs::rename(next, node.config())?;
        }
        self.spawn(node, &["reload", "--cluster"])
    }

    /// Removes the last service of the kernel, or adds the first one. Its connections can't
    /// continue.
    fn toggle_forwarding(&mut self, node: &Node) -> Outcome {
        self.close_forwarded()?;
        self.toggle(node, |settings| &mut settings.is_all_proxied)
    }

    fn rotate_secret(&mut self) -> Outcome {
        let file = self.lab.logs().with_file_name("next.secret");
        fs::write(&file, new_secret()?)?;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600))?;
        self.spawn_everywhere(&["secret", "rotate", &file.to_string_lossy()])
    }

    /// Ends the launcher with a signal to these processes.
    fn stop(&mut self, node: &Node, roles: &[&str], last_signal: Signal) -> Outcome {
        self.stopped.insert(node.name().into());
        if roles.len() > 1 {
            // No process may react to the end of another one.
            signal(node, roles, Signal::STOP)?;
        }
        signal(node, roles, last_signal)
    }

    fn power_off(&mut self, node: &Node) -> Outcome {
        self.stopped.insert(node.name().into());
        Ok(node.power_off()?)
    }

    fn start_stopped_nodes(&mut self) -> Outcome {
        for name in mem::take(&mut self.stopped) {
            let node = self.lab.node(&name)?;
            node.wait_exit(WAIT_TIMEOUT)?;
            eventually("left", || check_processes(node, [0; 4]))?;
            node.start()?;
        }
        Ok(())
    }
}

fn on_both_vips(port: u16) -> [SocketAddr; 2] {
    VIPS.map(|vip| (vip, port).into())
}

/// Starts the local program of a node, unless it runs. Like the services, it ends a connection that
/// is silent for 4 s.
fn start_local_program(lab: &Lab, node: &Node) -> Outcome {
    let machine = node.machine();
    let listen = format!("TCP-LISTEN:{LOCAL_SESSIONS},fork,reuseaddr");
    let listens = || {
        machine
            .namespace()
            .within(|| TcpStream::connect((Ipv4Addr::LOCALHOST, LOCAL_SESSIONS)))
            .is_ok()
    };
    if !listens() {
        host::open(node, &[format!("tcp dport {LOCAL_SESSIONS}")])?;
        let arguments = [
            "-T",
            "4",
            &listen,
            &format!("TCP:192.168.56.11:{SESSIONS_PORT}"),
        ];
        run(
            machine.command("socat").args(arguments),
            &lab.logs().join(format!("{}-socat.log", node.name())),
        )?;
    }
    Ok(lab.wait_for("the local program", WAIT_TIMEOUT, listens)?)
}

/// Sends a signal to the node's processes with these roles.
fn signal(node: &Node, roles: &[&str], signal: Signal) -> Outcome {
    for process in roles.iter().flat_map(|role| node.processes(role)) {
        match kill_process(process, signal) {
            // The other action of the step may have ended the process.
            Ok(()) | Err(rustix::io::Errno::SRCH) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

fn upgrade_to_broken_program(node: &Node) -> Outcome {
    install("/bin/false")?;
    node.machine()
        .command(CHINTHE)
        .arg("upgrade")
        .exit_with(&[1])?;
    install(CHINTHE)?;
    node.command().arg("reload").succeed()?;
    Ok(())
}

fn flush_rules(node: &Node) -> Outcome {
    node.machine()
        .command("nft")
        .arg("flush ruleset")
        .succeed()?;
    Ok(())
}

fn flush_connections(node: &Node) -> Outcome {
    node.machine()
        .command("conntrack")
        .arg("--flush")
        .succeed()?;
    Ok(())
}

/// Closes connections. All of them must have worked until now.
fn close(check: &str, all: Vec<Sessions>) -> Outcome {
    match all
        .into_iter()
        .map(Sessions::finish)
        .find(|survivors| survivors.survived < survivors.all)
    {
        Some(survivors) => {
            Err(format!("{check}: open connections have ended: {survivors:?}").into())
        }
        None => Ok(()),
    }
}

fn check_requests(clients: &mut BTreeMap<SocketAddr, Client>) -> Outcome {
    for (target, client) in clients {
        client.finish();
        if client.total().failed() > 0 {
            return Err(format!("requests: {target}: {:?}", client.total()).into());
        }
    }
    Ok(())
}

/// Compares the number of processes for each of the [`ROLES`].
fn check_processes(node: &Node, expected: [usize; 4]) -> Outcome {
    let found = ROLES.map(|role| node.processes(role).len());
    if found == expected {
        Ok(())
    } else {
        Err(format!("{} has {found:?} of {ROLES:?}", node.name()).into())
    }
}

/// Checks that all nodes have a share of each VIP.
fn check_shares(node: &Node, nodes: usize) -> Outcome {
    let status = node.status()?;
    let is_shared = |vip: &serde_json::Value| {
        vip["shares"]
            .as_object()
            .is_some_and(|shares| shares.len() == nodes)
    };
    if status["vips"]
        .as_array()
        .is_some_and(|vips| vips.iter().all(is_shared))
    {
        return Ok(());
    }
    Err(format!("{} has other shares: {}", node.name(), status["vips"]).into())
}

/// Checks that no word in the output of a program begins with `prefix`.
fn check_absent(node: &Node, program: &str, arguments: &str, prefix: &str) -> Outcome {
    let output = node
        .machine()
        .command(program)
        .args(arguments.split(' '))
        .succeed()?;
    if output
        .split_whitespace()
        .any(|word| word.starts_with(prefix))
    {
        return Err(format!("{} has {prefix}:\n{output}", node.name()).into());
    }
    Ok(())
}

/// Prints what can keep a node in the ring of a VIP.
fn print_network_state(node: &Node) {
    for (program, arguments) in [
        ("ip", "-brief link"),
        ("ip", "-brief address"),
        ("ip", "route"),
        ("ss", "-tanoipO exclude time-wait exclude listening"),
    ] {
        let mut command = node.machine().command(program);
        let output = command.args(arguments.split(' ')).succeed();
        let text = output.unwrap_or_else(|error| error.to_string());
        eprintln!("{program} {arguments} on {}:\n{text}", node.name());
    }
}

/// Repeats a check until it passes. The error is that of the last attempt.
fn eventually(name: &str, mut check: impl FnMut() -> Outcome) -> Outcome {
    let end = Instant::now() + WAIT_TIMEOUT;
    loop {
        match check() {
            Ok(()) => return Ok(()),
            Err(error) if Instant::now() > end => return Err(format!("{name}: {error}").into()),
            Err(_) => pause(POLL),
        }
    }
}

fn pause(time: Duration) {
    holds_within(time, || false);
}
