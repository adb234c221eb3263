//! Pipelines, an operator and fail2ban operate one cluster at the same time.

use std::collections::VecDeque;
use std::error::Error;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::{Child, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use chinthe_lab::{ClientPlan, Lab, Node, Sandbox, TARGET};
use socket2::{Domain, Socket, Type};

use crate::support::cluster::{self, Cluster, SEED, WAIT_TIMEOUT, is_ready, requests_to};
use crate::support::fail2ban::Fail2ban;
use crate::support::harness::{Outcome, Test, endurance, is_installed, test_fn};
use crate::support::program::Program;
use crate::support::random_numbers::Random;

pub(super) const TESTS: &[Test] =
    &[
        test_fn!(no_client_fails_while_pipelines_an_operator_and_fail2ban_share_a_cluster)
            .long()
            .within(Duration::from_secs(900)),
    ];

const SERVERS: usize = 6;
/// The server with the operator's `maint`. The pipelines deploy it, too.
const BROKEN: &str = "web6";
/// Both jails ban this client. The short ban ends again and again.
const BANNED: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 130);
const JAILS: &[(&str, &str)] = &[("long", "1h"), ("short", "2s")];
const FAIL2BAN_NODE: usize = 1;

enum Step {
    /// A command on this node, or on any running one.
    Command(Option<usize>, String),
    StopServer(usize),
    StartServer(usize),
    Pause(Duration),
    Reboot(usize),
}

/// A pipeline, or the operator.
#[derive(Default)]
struct Actor {
    steps: VecDeque<Step>,
    /// The running command, with its node and its words.
    command: Option<(usize, String, Child)>,
    paused_until: Option<Instant>,
}

impl Actor {
    /// Whether the previous step has ended.
    fn is_free(&mut self) -> Result<bool, Box<dyn Error>> {
        if let Some((_, _, child)) = &mut self.command
            && child.try_wait()?.is_none()
        {
            return Ok(false);
        }
        if let Some((node, words, child)) = self.command.take() {
            let output = child.wait_with_output()?;
            let text = String::from_utf8([output.stdout, output.stderr].concat())?;
            if text.contains("`min_backends` is 3") {
                // The pipeline leaves this server alone.
                self.steps.clear();
            } else if !output.status.success() && !text.contains("stays out of service") {
                return Err(format!("`{words}` has failed on ha{}: {text}", node + 1).into());
            }
        }
        Ok(self.paused_until.is_none_or(|at| at <= Instant::now()))
    }
}

fn deployment(pipeline: usize, server: usize) -> VecDeque<Step> {
    let command = |verb| {
        let words = format!("{verb} myweb/web{} --wait --owner p{pipeline}", server + 1);
        Step::Command(None, words)
    };
    VecDeque::from([
        command("drain"),
        Step::StopServer(server),
        Step::Pause(Duration::from_millis(300)),
        Step::StartServer(server),
        command("ready"),
    ])
}

fn maintenance(node: usize) -> VecDeque<Step> {
    let name = format!("ha{}", node + 1);
    VecDeque::from([
        Step::Command(Some(node), "upgrade".into()),
        Step::Pause(Duration::from_secs(1)),
        Step::Command(Some(node), format!("drain --node {name} --wait")),
        Step::Reboot(node),
        Step::Command(Some(node), format!("ready --node {name}")),
        Step::Pause(Duration::from_secs(2)),
    ])
}

fn reboot(lab: &Lab, node: &Node) -> Outcome {
    node.terminate()?;
    node.wait_exit(WAIT_TIMEOUT)?;
    node.power_off()?;
    node.power_on()?;
    Ok(lab.wait_for("the node to be ready", WAIT_TIMEOUT, || is_ready(node))?)
}

fn is_banned_client_served(lab: &Lab) -> Result<bool, Box<dyn Error>> {
    let answer = lab.machine("client")?.namespace().within(|| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&SocketAddr::from((BANNED, 0)).into())?;
        socket.connect_timeout(&TARGET.into(), Duration::from_millis(200))?;
        let mut stream = TcpStream::from(socket);
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        stream.read(&mut [0])
    });
    Ok(answer.is_ok_and(|length| length > 0))
}

fn start(sandbox: Sandbox) -> Result<Cluster, Box<dyn Error>> {
    let backend = |number| {
        format!("[[service.backend]]\nname = 'web{number}'\naddress = '192.168.56.1{number}:80'\n")
    };
    let file = cluster::file(&[SEED, "192.168.56.22"], "200ms", "")
        .replace("listen =", "min_backends = 3\nlisten =");
    let file = file + &(3..=SERVERS).map(backend).collect::<String>();
    let builder = cluster::with_file(sandbox, file);
    let cluster = Cluster::of(builder.nodes(3).backends(SERVERS))?;
    cluster.lab.machine("client")?.add_address(BANNED, 32)?;
    Ok(cluster)
}

fn no_client_fails_while_pipelines_an_operator_and_fail2ban_share_a_cluster(
    sandbox: Sandbox,
) -> Outcome {
    if !is_installed("fail2ban-server", "fail2ban") {
        return Ok(());
    }
    let mut cluster = start(sandbox)?;
    cluster.parts.client.finish();
    let (lab, nodes) = (&cluster.lab, cluster.lab.nodes());
    let maint = format!("maint myweb/{BROKEN} --owner operator");
    nodes[0].command().args(maint.split(' ')).succeed()?;
    let fail2ban = Fail2ban::install(lab, &nodes[FAIL2BAN_NODE], JAILS)?;
    fail2ban.start()?;
    assert!(is_banned_client_served(lab)?);
    fail2ban.log_failure("long", BANNED)?;
    cluster.await_all("the long ban", |node| {
        (node.status())
            .is_ok_and(|status| status["overrides"].to_string().contains("fail2ban-long"))
    })?;
    let mut client = lab.client(ClientPlan {
        // A move of the VIP can lose a SYN, which the client sends again after a second.
        timeout: Duration::from_secs(5),
        ..requests_to(TARGET)
    })?;

    let (mut random, end) = (Random::new(1), Instant::now() + endurance()?);
    let mut actors: [Actor; 5] = Default::default();
    let (mut deployments, mut reboots, mut banned_at) = (0, 0, Instant::now());
    // How many pipelines have stopped each server.
    let mut stops = [0; SERVERS];
    while Instant::now() < end || reboots < nodes.len() {
        for index in 0..actors.len() {
            if !actors[index].is_free()? {
                continue;
            }
            // No command begins on a node that is about to reboot, and the reboot waits for the others.
            let leaving = match actors[0].steps.front() {
                Some(Step::Reboot(node)) => Some(*node),
                _ => None,
            };
            let mut commands = actors.iter().flat_map(|actor| &actor.command);
            if index == 0 && commands.any(|(node, ..)| Some(*node) == leaving) {
                continue;
            }
            let actor = &mut actors[index];
            match actor.steps.pop_front() {
                None if index == 0 => actor.steps = maintenance(reboots % nodes.len()),
                None => actor.steps = deployment(index, random.below(SERVERS)),
                Some(Step::Command(node, words)) => {
                    let running: Vec<_> =
                        (0..nodes.len()).filter(|n| Some(*n) != leaving).collect();
                    let node = node.unwrap_or_else(|| random.pick(&running));
                    let mut command = nodes[node].command();
                    command.stdout(Stdio::piped()).stderr(Stdio::piped());
                    let child = command.args(words.split(' ')).spawn()?;
                    actor.command = Some((node, words, child));
                }
                Some(Step::StopServer(server)) => {
                    stops[server] += 1;
                    lab.web(&format!("web{}", server + 1))?.stop()?;
                }
                Some(Step::StartServer(server)) => {
                    deployments += 1;
                    stops[server] -= 1;
                    if stops[server] == 0 {
                        lab.web(&format!("web{}", server + 1))?.start()?;
                    }
                }
                Some(Step::Pause(time)) => actor.paused_until = Some(Instant::now() + time),
                Some(Step::Reboot(node)) => {
                    reboot(lab, &nodes[node])?;
                    reboots += 1;
                    if node == FAIL2BAN_NODE {
                        fail2ban.start()?;
                    }
                }
            }
        }
        if banned_at.elapsed() > Duration::from_secs(4) {
            banned_at = Instant::now();
            fail2ban.log_failure("short", BANNED)?;
        }
        assert!(!is_banned_client_served(lab)?);
        #[expect(
            clippy::disallowed_methods,
            reason = "the actors take steps for a fixed time"
        )]
        thread::sleep(Duration::from_millis(50));
    }

    client.finish();
    let total = client.total();
    eprintln!("{deployments} deployments, {reboots} upgrades and reboots: {total:?}");
    assert_eq!(total.failed(), 0, "{total:?}");
    assert!(deployments >= SERVERS && total.answers.len() == SERVERS - 1);
    assert!(!total.answers.contains_key(BROKEN), "{total:?}");
    let events = nodes[0].command().arg("events").succeed()?;
    assert!(events.contains("fail2ban-short"), "{events}");
    Ok(())
}
