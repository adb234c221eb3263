//! The recipe for LVS with direct routing. web1 is the director, with keepalived and IPVS.

use std::collections::BTreeSet;
use std::error::Error;
use std::io;
use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use chinthe_lab::{Lab, Machine, Sandbox};

use super::{
    POLL_INTERVAL, await_well, machines, read, start_keepalived, stop_keepalived, wait_for,
};
use crate::support::cluster::{VIP, has_address};
use crate::support::echo::{ask_within, listen_on, serve_number};
use crate::support::harness::{Outcome, is_installed};
use crate::support::program::Program;

/// A client repeats its SYN for this long.
const TIMEOUT: Duration = Duration::from_secs(40);
const ADD_TO_LOOPBACK: &str = "ip address add 192.168.56.69/32 dev lo";

fn run(machine: &Machine, script: &str) -> Outcome {
    machine.command("sh").args(["-ec", script]).succeed()?;
    Ok(())
}

/// Answers each byte of `client` with `number`, and those of other addresses with 0.
fn serve(machine: &Machine, number: u8, client: IpAddr) -> Outcome {
    let listener = listen_on(machine, (Ipv4Addr::UNSPECIFIED, 80))?;
    serve_number(
        listener,
        move |peer| if peer == client { number } else { 0 },
    );
    Ok(())
}

fn connect() -> io::Result<TcpStream> {
    TcpStream::connect_timeout(&(VIP, 80).into(), TIMEOUT)
}

/// The numbers of the servers that answer on these connections.
fn servers(open: &[TcpStream]) -> io::Result<BTreeSet<u8>> {
    open.iter()
        .map(|stream| ask_within(stream, TIMEOUT))
        .collect()
}

/// Opens connections until both servers answer some of them, and see the client's address.
fn open_to_both(lab: &Lab) -> Result<Vec<TcpStream>, Box<dyn Error>> {
    wait_for("both servers", || {
        let open: Vec<_> = lab
            .machine("client")?
            .namespace()
            .within(|| (0..20).map(|_| connect()).collect())?;
        let servers = servers(&open)?;
        (servers == [1, 2].into())
            .then_some(open)
            .ok_or(format!("{servers:?}").into())
    })
}

fn start_director(lab: &Lab) -> Result<std::process::Child, Box<dyn Error>> {
    let director = lab.machine("web1")?;
    let keepalived = start_keepalived(lab, director, &read("lvs/keepalived.conf")?)?;
    lab.wait_for("the director", TIMEOUT, || {
        has_address(director, IpAddr::from(VIP))
    })?;
    Ok(keepalived)
}

fn go_back(lab: &Lab) -> Outcome {
    lab.node("ha1")?
        .command()
        .args(["drain", "--node", "ha1", "--wait"])
        .succeed()?;
    for node in lab.nodes() {
        node.terminate()?;
        node.wait_exit(TIMEOUT)?;
        run(node.machine(), ADD_TO_LOOPBACK)?;
    }
    let last = lab.machine("ha2")?;
    run(last, "ip address add 192.168.56.69/32 dev eth1")?;
    start_director(lab)?;
    run(last, "ip address del 192.168.56.69/32 dev eth1")?;
    open_to_both(lab).map(drop)
}

pub(super) fn keeps_connections_through_the_switch_and_new_clients_on_the_way_back(
    sandbox: Sandbox,
) -> Outcome {
    if !is_installed("keepalived", "keepalived") {
        return Ok(());
    }
    let lab = machines(sandbox, "lvs", 1)?;
    if run(
        lab.machine("web1")?,
        "test -e /proc/net/ip_vs || modprobe ip_vs",
    )
    .is_err()
    {
        println!("skipped: this kernel has no IPVS; `tests/run --kernels` runs the test");
        return Ok(());
    }
    assert!(read("lvs/README.md")?.contains(ADD_TO_LOOPBACK));
    let client = lab.machine("client")?;
    for (number, node) in (1..).zip(lab.nodes()) {
        run(
            node.machine(),
            "sysctl -q net.ipv4.conf.all.arp_ignore=1 net.ipv4.conf.all.arp_announce=2",
        )?;
        run(node.machine(), ADD_TO_LOOPBACK)?;
        serve(node.machine(), number, client.address().into())?;
    }
    let director = start_director(&lab)?;
    let open = open_to_both(&lab)?;
    for node in lab.nodes() {
        node.start()?;
        lab.wait_for("the start", TIMEOUT, || {
            node.status().is_ok_and(|status| status["ready"] == true)
        })?;
        assert_eq!(servers(&open)?, [1, 2].into());
    }
    stop_keepalived(director)?;
    await_well(&lab)?;
    assert_eq!(servers(&open)?, [1, 2].into());
    drop(open);
    open_to_both(&lab)?;

    let (stop, stopped) = mpsc::channel::<()>();
    let connect_until_stopped = move || {
        let mut count = 0;
        while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            match connect() {
                Ok(_) => count += 1,
                // This one was open, and has ended with the last server. A failed handshake gives
                // a refusal or a timeout.
                Err(e) if e.kind() == io::ErrorKind::ConnectionReset => {}
                Err(e) => return Err(e),
            }
        }
        Ok(count)
    };
    let namespace = client.namespace();
    thread::scope(|scope| {
        let clients = scope.spawn(|| namespace.within(connect_until_stopped));
        let result = go_back(&lab);
        drop(stop);
        let count = clients.join().map_err(|_| "the clients have panicked")??;
        println!("{count} new clients have connected on the way back");
        assert!(count > 0);
        result
    })
}
