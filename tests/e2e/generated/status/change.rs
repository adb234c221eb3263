//! Property 11: the operator reloads a valid but mistaken file, perhaps while a node is off.

use std::error::Error;
use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use chinthe_lab::{Node, TARGET_IPV6};

use super::cluster::Planned;
use super::files::{self, BACKEND_PORT, PROCESS_NAME};
use super::plan::{CHECKED_PORT, Check, FIRST_HOLDER, Mistake, Plan};
use super::violation::{Violation, Violations};
use super::wire::{Wire, forget_holder};
use super::{OBSERVATION_TIME, SETTLE_TIME, bystander, let_pass};
use crate::support::cluster::{Cluster, VIP};
use crate::support::edit::{Edit, toml};
use crate::support::harness::Outcome;

/// No machine listens at this port.
const WRONG_PORT: u16 = 8001;

/// Reloads the mistaken file, and then the right one again.
pub(super) fn check(
    cluster: &Cluster<Planned>,
    wire: &Wire,
    mistake: Mistake,
    found: &mut Violations,
) -> Outcome {
    let plan = &cluster.plan;
    let node = cluster.lab.node(FIRST_HOLDER)?;
    // A warning that each reload prints tells the operator nothing about this change.
    let (_, usual) = reload_cluster(plan, node, found)?;
    wire.log("the file changes");
    write_files(cluster, &mistaken_file(plan, mistake))?;
    let (is_accepted, output) = reload_cluster(plan, node, found)?;
    let is_new_warning = |line: &str| line.contains("warning") && !usual.contains(line);
    let has_warned = is_accepted && output.lines().any(is_new_warning);

    let_pass(SETTLE_TIME);
    forget_holder(&cluster.lab)?;
    if !has_warned && !wire.is_served_within(2 * OBSERVATION_TIME, &plan.destinations()) {
        let violation = if is_accepted {
            Violation::ReloadFailsSilently
        } else {
            Violation::RefusedReloadHasEffect
        };
        found.insert(violation, output);
    }
    write_files(cluster, &files::configuration(plan))?;
    let (is_accepted, output) = reload_cluster(plan, node, found)?;
    if !is_accepted {
        found.insert(Violation::NoWayBack, output);
    }
    Ok(())
}

fn write_files(cluster: &Cluster<Planned>, text: &str) -> Outcome {
    for name in cluster.plan.running_members() {
        fs::write(cluster.lab.node(name)?.config(), text)?;
    }
    Ok(())
}

/// Runs `reload --cluster`, and again with `--without` if a node is off and the command fails.
/// Returns whether it has succeeded, and its output.
fn reload_cluster(
    plan: &Plan,
    node: &Node,
    found: &mut Violations,
) -> Result<(bool, String), Box<dyn Error>> {
    let run = |options: &[&str]| -> Result<(bool, String), Box<dyn Error>> {
        let mut command = node.command();
        command
            .args(["reload", "--cluster"])
            .args(options)
            .arg("--config")
            .arg(node.config());
        let output = command.output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        println!("reload --cluster {options:?}: {}\n{text}", output.status);
        Ok((output.status.success(), text))
    };
    let (is_accepted, output) = run(&[])?;
    if let Some(absent) = plan.faulty.first() {
        if !is_accepted {
            return run(&["--without", absent]);
        }
        if !output.contains(absent) {
            found.insert(Violation::ReloadOmitsNode, output.clone());
        }
    }
    Ok((is_accepted, output))
}

fn mistaken_file(plan: &Plan, mistake: Mistake) -> String {
    let right = files::without_bystander(plan);
    let with_listeners = |change: fn(SocketAddr) -> SocketAddr| {
        let listeners = files::listeners(plan);
        let mut changed: Vec<_> = listeners.iter().copied().map(change).collect();
        changed.sort();
        changed.dedup();
        right.with("service.0.listen", toml(&files::array(changed)))
    };
    let wrong = match mistake {
        Mistake::BackendPort => {
            right.with_text(&format!(":{BACKEND_PORT}"), &format!(":{WRONG_PORT}"))
        }
        Mistake::BackendAddress => right
            .replace("pool.test", "poll.test")
            .replace(".56.1", ".56.11")
            .replace("::1", "::11"),
        Mistake::ListenAddress => {
            with_listeners(|address| (Ipv4Addr::LOCALHOST, address.port()).into())
        }
        Mistake::ListenVersion if plan.vip_addresses()[0].is_ipv4() => {
            with_listeners(|address| (Ipv6Addr::UNSPECIFIED, address.port()).into())
        }
        Mistake::ListenVersion => {
            with_listeners(|address| (Ipv4Addr::UNSPECIFIED, address.port()).into())
        }
        Mistake::CheckPort if plan.setup.is_service() => {
            right.with_options("service.0.check", &format!("port = {WRONG_PORT}"))
        }
        Mistake::CheckPort if plan.check == Check::Process => {
            right.with_text(PROCESS_NAME, "myapd")
        }
        Mistake::CheckPort => {
            let (before, after) = right
                .rsplit_once(&CHECKED_PORT.to_string())
                .expect("the check has this port");
            format!("{before}{WRONG_PORT}{after}")
        }
        Mistake::VipAddress => right
            .replace(&VIP.to_string(), "192.168.56.13")
            .replace(&TARGET_IPV6.to_string(), "fd56::13"),
    };
    // A plan has only some of the names and addresses that are replaced above.
    assert_ne!(wrong, right);
    wrong + &bystander::configuration(plan)
}
