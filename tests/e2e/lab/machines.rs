//! The lab itself: its faults have the intended effect, and its tools notice them.

use std::collections::BTreeSet;
use std::net::{SocketAddr, SocketAddrV4, TcpStream};
use std::process::Stdio;
use std::time::{Duration, Instant};
use std::{fs, io};

use chinthe_lab::{ClientPlan, ExchangeFailure, Lab, LabError, Machine, Sandbox};

use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::racks::on_hub;

pub(super) const TESTS: &[Test] = &[
    test_fn!(two_machines_reach_each_other).long(),
    test_fn!(an_unplugged_machine_has_no_carrier).long(),
    test_fn!(a_cut_is_silent_and_one_sided),
    test_fn!(a_refused_machine_is_unreachable_at_once).long(),
    test_fn!(isolated_machines_reach_all_but_each_other).long(),
    test_fn!(the_arp_monitor_sees_who_answers).long(),
    test_fn!(the_arp_monitor_sees_two_answerers),
    test_fn!(an_address_is_removed_also_if_a_program_removes_it_at_the_same_time).long(),
    test_fn!(the_client_counts_failures_of_a_stopped_web_server).long(),
    test_fn!(the_client_measures_the_gap_of_a_pulled_cable),
    test_fn!(a_machine_boots_with_an_empty_run_directory).long(),
    test_fn!(the_hub_keeps_its_mac_address_when_machines_leave).long(),
    test_fn!(more_machines_than_addresses_are_refused).long(),
    test_fn!(a_big_lab_comes_up).long(),
];

const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

fn machines_alone(sandbox: Sandbox) -> Result<Lab, LabError> {
    Lab::builder(sandbox).without_daemons().start()
}

/// Tries to connect from a machine to the web server of another one.
fn connect(from: &Machine, to: &Machine) -> io::Result<()> {
    let target = SocketAddr::from((to.address(), 80));
    from.namespace()
        .within(|| TcpStream::connect_timeout(&target, Duration::from_millis(500)).map(drop))
}

/// Waits until a connection succeeds. A lost ARP request is only repeated after a second.
fn reach(lab: &Lab, from: &Machine, to: &Machine) -> Result<(), LabError> {
    let what = format!("{} to reach {}", from.name(), to.name());
    lab.wait_for(&what, WAIT_TIMEOUT, || connect(from, to).is_ok())
}

fn refusal(from: &Machine, to: &Machine) -> Option<io::ErrorKind> {
    connect(from, to).err().map(|e| e.kind())
}

fn two_machines_reach_each_other(sandbox: Sandbox) -> Outcome {
    let lab = machines_alone(sandbox)?;
    reach(&lab, lab.machine("ha1")?, lab.machine("web1")?)?;
    reach(&lab, lab.machine("client")?, lab.machine("web2")?)?;
    // The kernel has already accepted the connection; the web server counts it later.
    let web1 = lab.web("web1")?;
    lab.wait_for("web1 to count it", WAIT_TIMEOUT, || web1.accepted() >= 1)?;
    Ok(())
}

fn an_unplugged_machine_has_no_carrier(sandbox: Sandbox) -> Outcome {
    let lab = machines_alone(sandbox)?;
    let ha1 = lab.machine("ha1")?;
    let web1 = lab.machine("web1")?;
    lab.wait_for("a carrier", WAIT_TIMEOUT, || {
        ha1.carrier().is_ok_and(|carrier| carrier)
    })?;
    ha1.unplug()?;
    lab.wait_for("no carrier", WAIT_TIMEOUT, || {
        ha1.carrier().is_ok_and(|carrier| !carrier)
    })?;
    assert!(connect(ha1, web1).is_err());
    ha1.plug()?;
    reach(&lab, ha1, web1)?;
    Ok(())
}

fn a_cut_is_silent_and_one_sided(sandbox: Sandbox) -> Outcome {
    let lab = machines_alone(sandbox)?;
    let ha1 = lab.machine("ha1")?;
    let ha2 = lab.machine("ha2")?;
    let web1 = lab.machine("web1")?;
    reach(&lab, ha1, web1)?;
    lab.cut("ha1", "web1")?;
    assert_eq!(refusal(ha1, web1), Some(io::ErrorKind::TimedOut));
    reach(&lab, ha2, web1)?;
    lab.heal("ha1", "web1")?;
    reach(&lab, ha1, web1)?;
    Ok(())
}

fn a_refused_machine_is_unreachable_at_once(sandbox: Sandbox) -> Outcome {
    let lab = machines_alone(sandbox)?;
    let ha1 = lab.machine("ha1")?;
    let ha2 = lab.machine("ha2")?;
    let web1 = lab.machine("web1")?;
    ha1.reject_packets_to(web1)?;
    assert_eq!(refusal(ha1, web1), Some(io::ErrorKind::HostUnreachable));
    reach(&lab, ha2, web1)?;
    ha1.accept_packets_to(web1)?;
    reach(&lab, ha1, web1)?;
    Ok(())
}

fn isolated_machines_reach_all_but_each_other(sandbox: Sandbox) -> Outcome {
    let lab = machines_alone(sandbox)?;
    let ha1 = lab.machine("ha1")?;
    let web1 = lab.machine("web1")?;
    let web2 = lab.machine("web2")?;
    ha1.isolate(true)?;
    web1.isolate(true)?;
    assert!(connect(ha1, web1).is_err());
    reach(&lab, ha1, web2)?;
    reach(&lab, web2, web1)?;
    ha1.isolate(false)?;
    reach(&lab, ha1, web1)?;
    Ok(())
}

fn the_arp_monitor_sees_who_answers(sandbox: Sandbox) -> Outcome {
    let lab = machines_alone(sandbox)?;
    let vip = *chinthe_lab::TARGET.ip();
    let arp_monitor = lab.arp_monitor(vip)?;
    let start = Instant::now();
    assert_eq!(arp_monitor.holder(), None);
    lab.machine("ha1")?.add_address(vip, 32)?;
    lab.wait_for("ha1 to answer", WAIT_TIMEOUT, || {
        arp_monitor.holder().as_deref() == Some("ha1")
    })?;
    lab.machine("ha1")?.remove_address(vip)?;
    lab.wait_for("no answer for the VIP", WAIT_TIMEOUT, || {
        arp_monitor.holder().is_none()
    })?;
    lab.machine("ha2")?.add_address(vip, 32)?;
    lab.wait_for("ha2 to answer", WAIT_TIMEOUT, || {
        arp_monitor.holder().as_deref() == Some("ha2")
    })?;
    assert_eq!(
        arp_monitor.answerers(start),
        BTreeSet::from(["ha1".into(), "ha2".into()])
    );
    assert_eq!(
        arp_monitor
            .spans()
            .iter()
            .map(|span| &*span.answerer)
            .collect::<Vec<_>>(),
        ["ha1", "ha2"]
    );
    assert_eq!(arp_monitor.double_answers(), 0);
    Ok(())
}

fn the_arp_monitor_sees_two_answerers(sandbox: Sandbox) -> Outcome {
    let lab = machines_alone(sandbox)?;
    let vip = *chinthe_lab::TARGET.ip();
    let arp_monitor = lab.arp_monitor(vip)?;
    for name in ["ha1", "ha2"] {
        lab.machine(name)?.add_address(vip, 32)?;
    }
    lab.wait_for("a double answer", WAIT_TIMEOUT, || {
        arp_monitor.double_answers() > 0
    })?;
    let mut both = arp_monitor.doubles()[0].answerers.clone();
    both.sort();
    assert_eq!(both, ["ha1", "ha2"]);
    Ok(())
}

/// A daemon that loses one address of a VIP removes the others.
fn an_address_is_removed_also_if_a_program_removes_it_at_the_same_time(
    sandbox: Sandbox,
) -> Outcome {
    let commands = sandbox.directory().join("commands");
    let lab = machines_alone(sandbox)?;
    let (ha1, vip) = (lab.machine("ha1")?, *chinthe_lab::TARGET.ip());
    let round = format!("address add {vip}/32 dev eth1\naddress delete {vip}/32 dev eth1\n");
    fs::write(&commands, round.repeat(5000))?;
    let mut ip = ha1.command("ip");
    // With `-force`, `ip` goes on when the lab has removed the address first.
    ip.args(["-force", "-batch"]).arg(commands);
    let mut program = ip.stderr(Stdio::null()).spawn()?;
    let mut failures = Vec::new();
    while program.try_wait()?.is_none() {
        failures.extend(ha1.remove_address(vip).err());
    }
    assert!(failures.is_empty(), "{}", failures[0]);
    Ok(())
}

fn the_client_counts_failures_of_a_stopped_web_server(sandbox: Sandbox) -> Outcome {
    let lab = machines_alone(sandbox)?;
    let (web1, target) = (
        lab.web("web1")?,
        SocketAddrV4::new(lab.machine("web1")?.address(), 80),
    );
    let client = lab.client(ClientPlan::of(target))?;
    lab.wait_for("answers", WAIT_TIMEOUT, || {
        client.total().answers.get("web1").is_some_and(|&n| n >= 20)
    })?;
    web1.stop()?;
    let stopped = Instant::now();
    lab.wait_for("refusals", WAIT_TIMEOUT, || {
        client
            .tally(stopped)
            .failures
            .get(&ExchangeFailure::Refused)
            .is_some_and(|&n| n >= 20)
    })?;
    assert_eq!(
        client.tally(stopped).answered(),
        0,
        "a stopped server gives no answers"
    );
    web1.start()?;
    let started = Instant::now();
    lab.wait_for("answers again", WAIT_TIMEOUT, || {
        client.answered_since(started)
    })?;
    let gap = client.gap(stopped);
    assert!(
        gap > Duration::from_millis(4 * 19) && gap < stopped.elapsed() + WAIT_TIMEOUT,
        "{gap:?}"
    );
    // The web server counts an answer after sending it, so the client may have it earlier.
    let answered = client.total().answered();
    lab.wait_for("web1 to count them all", WAIT_TIMEOUT, || {
        web1.answered() >= answered
    })?;
    Ok(())
}

fn the_client_measures_the_gap_of_a_pulled_cable(sandbox: Sandbox) -> Outcome {
    let lab = machines_alone(sandbox)?;
    let (web1, target) = (
        lab.machine("web1")?,
        SocketAddrV4::new(lab.machine("web1")?.address(), 80),
    );
    let plan = ClientPlan {
        timeout: Duration::from_millis(100),
        ..ClientPlan::of(target)
    };
    let client = lab.client(plan)?;
    lab.wait_for("answers", WAIT_TIMEOUT, || client.total().answered() >= 20)?;
    web1.unplug()?;
    let unplugged = Instant::now();
    lab.wait_for("failures", WAIT_TIMEOUT, || {
        client.tally(unplugged).failed() >= 5
    })?;
    web1.plug()?;
    let plugged = Instant::now();
    lab.wait_for("answers again", WAIT_TIMEOUT, || {
        client.answered_since(plugged)
    })?;
    assert!(client.gap(unplugged) >= plugged - unplugged);
    Ok(())
}

fn a_machine_boots_with_an_empty_run_directory(sandbox: Sandbox) -> Outcome {
    let lab = machines_alone(sandbox)?;
    let ha1 = lab.node("ha1")?;
    let vip = *chinthe_lab::TARGET.ip();
    let arp_monitor = lab.arp_monitor(vip)?;
    ha1.machine().add_address(vip, 32)?;
    std::fs::write(ha1.machine().run_directory().join("stale"), "")?;
    lab.wait_for("ha1 to answer", WAIT_TIMEOUT, || {
        arp_monitor.holder().as_deref() == Some("ha1")
    })?;
    ha1.power_off()?;
    lab.wait_for("silence", WAIT_TIMEOUT, || arp_monitor.holder().is_none())?;
    assert!(ha1.power_off().is_err(), "it is off already");
    ha1.power_on()?;
    reach(&lab, ha1.machine(), lab.machine("web1")?)?;
    let asked = arp_monitor.requests();
    lab.wait_for("ten questions", WAIT_TIMEOUT, || {
        arp_monitor.requests() > asked + 10
    })?;
    assert_eq!(arp_monitor.holder(), None);
    assert!(!ha1.machine().run_directory().join("stale").exists());
    Ok(())
}

/// The hub is the router in some tests. Machines would send to its former address for half a
/// minute.
fn the_hub_keeps_its_mac_address_when_machines_leave(sandbox: Sandbox) -> Outcome {
    let lab = machines_alone(sandbox)?;
    let address = || on_hub("ip -o link show switch | grep -o 'link/ether [^ ]*'");
    // Ports have random addresses, and a bridge prefers the lowest.
    on_hub("ip link set ha1 address 00:00:00:00:00:01")?;
    let before = address()?;
    lab.machine("ha1")?.remove_interface()?;
    assert_eq!(address()?, before);
    Ok(())
}

fn more_machines_than_addresses_are_refused(sandbox: Sandbox) -> Outcome {
    match Lab::builder(sandbox).nodes(65).without_daemons().start() {
        Err(LabError::TooMany { nodes: 65, .. }) => Ok(()),
        Err(e) => Err(e.into()),
        Ok(_) => Err("65 nodes have found an address".into()),
    }
}

fn a_big_lab_comes_up(sandbox: Sandbox) -> Outcome {
    let lab = Lab::builder(sandbox)
        .nodes(64)
        .backends(12)
        .without_daemons()
        .start()?;
    reach(&lab, lab.machine("ha64")?, lab.machine("web12")?)?;
    Ok(())
}
