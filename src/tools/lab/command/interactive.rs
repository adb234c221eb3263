//! The lab without a script: commands from a prompt or from a pipe.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::runner::Runner;
use super::{script, terminal};
use crate::cluster::Lab;
use crate::cluster::node::Node;
use crate::error::LabError;
use crate::network::arp_monitor::ArpMonitor;
use crate::system::logs::show_logs;
use crate::system::wait::found_within;

/// The time limit for the start of the cluster.
const START_TIMEOUT: Duration = Duration::from_secs(15);

/// The longest single wait for a change of the holder.
const WATCH: Duration = Duration::from_secs(3600);

/// The commands of chinthe that work on a node of the lab, besides those that are actions of a
/// script. The others need `ssh`, or would change the files of the host.
const COMMANDS: [&str; 13] = [
    "status",
    "explain",
    "events",
    "connections",
    "clients",
    "block",
    "unblock",
    "doctor",
    "check",
    "weight",
    "reload",
    "forget",
    "upgrade",
];

/// Prints what a user needs for the first step.
pub(super) fn print_overview(
    target: SocketAddr,
    url: Option<&str>,
    page: SocketAddr,
    token: Option<&str>,
) {
    println!("A test cluster runs on this machine. Its VIP is {target}.");
    let fragment = token.map(|token| format!("#token={token}"));
    println!(
        "Its status page is http://{page}/{}",
        fragment.unwrap_or_default()
    );
    if let Some(url) = url {
        println!("To reach the VIP from another terminal: curl {url}");
    }
    println!("Try `chinthe status` or `poweroff holder`. `help` lists more, `quit` ends it.");
}

fn print_machines(lab: &Lab) {
    println!("The machines are on one switch, 192.168.56.0/24:");
    for machine in lab.machines() {
        println!("  {:8} {}", machine.name(), machine.address());
    }
    let ways = lab.how_to_enter();
    if !ways.is_empty() {
        println!("\nEnter a machine from another terminal:");
        for (name, way) in ways {
            println!("  {name:8} {way}");
        }
    }
    println!(
        "\nThe daemons' logs, on every machine: {}/ha1.log and so on.",
        lab.logs().display()
    );
}

/// Runs commands from standard input and reports each change of the VIP's holder.
pub(super) fn run_commands(runner: &mut Runner) -> Result<(), LabError> {
    let monitor = Arc::clone(&runner.monitor);
    if let Some(holder) = found_within(START_TIMEOUT, || monitor.holder()) {
        println!("{holder} holds the VIP.");
    } else {
        // The lab continues, so that the cause can be examined.
        println!("No node holds the VIP after {START_TIMEOUT:?}. The logs:");
        let _ = show_logs(&mut io::stdout());
    }
    let quiet = Arc::new(AtomicBool::new(false));
    let watch = watch(monitor, Arc::clone(&quiet))?;
    for line in terminal::lines() {
        let outcome = match script::parse_line(&line) {
            Ok(Some(action)) => {
                // The runner itself reports the effects of the action.
                quiet.store(true, Ordering::Relaxed);
                let outcome = runner.run(&action);
                quiet.store(false, Ordering::Relaxed);
                outcome
            }
            Ok(None) => Ok(()),
            Err(problem) => match script::words(&line)[..] {
                ["quit" | "exit"] => return Ok(()),
                ref words => run_other(runner, words, &problem),
            },
        };
        if let Err(error) = outcome {
            println!("{error}");
        }
    }
    // After the end of the input the lab runs until a signal ends it.
    let _ = watch.join();
    Ok(())
}

/// Runs a line that is no action of a script. `problem` says why it is none.
fn run_other(runner: &Runner, words: &[&str], problem: &str) -> Result<(), LabError> {
    match words {
        ["help"] => print!("{}", script::HELP),
        ["machines"] => print_machines(&runner.lab),
        ["status"] | ["status", "holder"] => run_chinthe(runner.node_for_commands()?, &["status"])?,
        ["status", name] => run_chinthe(runner.lab.node(name)?, &["status"])?,
        ["chinthe", arguments @ ..] => run_chinthe(runner.node_for_commands()?, arguments)?,
        _ => println!("{problem}; `help` lists the commands"),
    }
    Ok(())
}

fn run_chinthe(node: &Node, arguments: &[&str]) -> Result<(), LabError> {
    let mut command = node.command();
    command.args(arguments);
    match arguments {
        // These only print a text, or name their own file.
        []
        | ["help" | "version" | "--version" | "-V", ..]
        | [_, "--help" | "-h"]
        | ["--help" | "-h"]
        | ["check", _, ..] => {}
        [name, ..] if COMMANDS.contains(name) || script::OVERRIDES.contains(name) => {
            command.arg("--config").arg(node.config());
        }
        [name, ..] => {
            let known = [&COMMANDS[..], &script::OVERRIDES].concat().join(", ");
            return Err(LabError::Other(format!(
                "the lab doesn't run `chinthe {name}`; it runs {known}"
            )));
        }
    }
    let failed = LabError::system("run `chinthe`");
    let is_endless = |word: &&str| matches!(*word, "--follow" | "-f" | "--watch" | "-w");
    if arguments.iter().any(is_endless) {
        return command
            .spawn()
            .and_then(terminal::stop_at_key)
            .map_err(failed);
    }
    // The command explains its own errors, but not a crash.
    let status = command.status().map_err(failed)?;
    match status.code() {
        Some(0..=3) => Ok(()),
        Some(_) | None => Err(failed(io::Error::other(status.to_string()))),
    }
}

/// Starts a thread that reports each change of the VIP's holder, except while `quiet` is set.
fn watch(monitor: Arc<ArpMonitor>, quiet: Arc<AtomicBool>) -> Result<JoinHandle<()>, LabError> {
    let mut last = monitor.holder();
    let watch = move || {
        loop {
            // During a takeover there may be no holder for a moment; only the next one is reported.
            let next = || {
                monitor
                    .holder()
                    .filter(|holder| Some(holder) != last.as_ref())
            };
            let Some(holder) = found_within(WATCH, next) else {
                continue;
            };
            if !quiet.load(Ordering::Relaxed) {
                terminal::print_above_prompt(&format!("{holder} holds the VIP."));
            }
            last = Some(holder);
        }
    };
    thread::Builder::new()
        .name("lab-watch".into())
        .spawn(watch)
        .map_err(LabError::system("start a thread"))
}
