//! A primary with a backup: clients stay with one of them, also when the VIP gets a new holder.

use std::error::Error;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::{Duration, Instant};
use std::{fs, thread};

use chinthe_lab::{Lab, Machine, Sandbox, TARGET};

use crate::support::cluster::{self, DEFAULT_CONFIG, WAIT_TIMEOUT, backend, holder, sum};
use crate::support::echo::listen_on;
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::host;
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_former_holder_keeps_no_session_at_the_backup_while_the_new_one_uses_the_primary)
        .rewrites_packets(),
    test_fn!(a_node_that_starts_gives_the_primary_no_client_before_its_rise).long(),
    test_fn!(clients_that_use_up_the_source_ports_do_not_mark_the_primary_as_down).long(),
    test_fn!(moved_sessions_are_closed_at_an_address_that_a_reload_removes).long(),
];

const INTERVAL: Duration = Duration::from_millis(200);
pub(super) const PORT: u16 = 5432;

/// Creates two nodes with the primary on web1 and the backup on web2. Only the backup's server
/// runs.
fn create(sandbox: Sandbox, rise: u32) -> Result<Lab, Box<dyn Error>> {
    let cluster = DEFAULT_CONFIG.without("service");
    let config = format!(
        "{cluster}[[service]]\nname = 'myweb'\nlisten = ['0.0.0.0:80']\n\
         timeout = {{ client = 'never', server = 'never' }}\n\
         when_backend_down = 'close'\nwhen_backend_returns = 'close'\n\
         check = {{ interval = '{}ms', timeout = '1s', rise = {rise} }}\n\
         backend = [{{ name = 'web1', address = '192.168.56.11:{PORT}' }}, \
         {{ name = 'web2', address = '192.168.56.12:{PORT}', backup = true }}]\n",
        INTERVAL.as_millis()
    );
    let lab = cluster::with_file(sandbox, config)
        .without_daemons()
        .start()?;
    serve(lab.machine("web2")?)?;
    Ok(lab)
}

/// Starts a server that sends its machine's name, and keeps the connections open.
pub(super) fn serve(machine: &Machine) -> Outcome {
    let listener = listen_on(machine, (Ipv4Addr::UNSPECIFIED, PORT))?;
    let name = machine.name().to_owned();
    thread::spawn(move || {
        let clients = listener.incoming().flatten();
        clients
            .filter(|mut client| client.write_all(name.as_bytes()).is_ok())
            .collect::<Vec<_>>()
    });
    Ok(())
}

/// Opens sessions through the VIP until one reaches `server`.
pub(super) fn await_session(lab: &Lab, server: &str) -> Result<TcpStream, Box<dyn Error>> {
    let client = lab.machine("client")?.namespace();
    let mut found = None;
    let open = || {
        let mut session = client
            .within(|| TcpStream::connect_timeout(&TARGET.into(), INTERVAL))
            .ok()?;
        let mut name = [0; 4];
        session
            .set_read_timeout(Some(WAIT_TIMEOUT))
            .and_then(|()| session.read_exact(&mut name))
            .ok()?;
        (name == server.as_bytes()).then_some(session)
    };
    lab.wait_for(&format!("a session at {server}"), WAIT_TIMEOUT, || {
        found = open();
        found.is_some()
    })?;
    Ok(found.ok_or("no session")?)
}

/// Only ha1 doesn't reach the primary. It uses the backup, until ha2 starts and gets the VIP.
fn a_former_holder_keeps_no_session_at_the_backup_while_the_new_one_uses_the_primary(
    sandbox: Sandbox,
) -> Outcome {
    let lab = create(sandbox, 2)?;
    let ha1 = lab.node("ha1")?;
    let ha2 = lab.node("ha2")?;
    let primary = lab.machine("web1")?;
    serve(primary)?;
    ha1.machine().reject_packets_to(primary)?;
    ha1.start()?;
    let session = await_session(&lab, "web2")?;
    ha2.start()?;
    lab.wait_for("a move to ha2", WAIT_TIMEOUT, || {
        ha1.command()
            .args(["move", "vi_1", "ha2"])
            .succeed()
            .is_ok()
    })?;
    await_session(&lab, "web1")?;
    assert_ends(session);
    Ok(())
}

pub(super) fn assert_ends(mut session: TcpStream) {
    let end = session.read(&mut [0]).map_err(|error| error.kind());
    assert!(
        matches!(end, Ok(0) | Err(std::io::ErrorKind::ConnectionReset)),
        "{end:?}"
    );
}

fn clients_that_use_up_the_source_ports_do_not_mark_the_primary_as_down(
    sandbox: Sandbox,
) -> Outcome {
    const PORTS: usize = 40;
    let lab = create(sandbox, 2)?;
    let ha1 = lab.node("ha1")?;
    serve(lab.machine("web1")?)?;
    ha1.start()?;
    await_session(&lab, "web1")?;
    host::set(
        ha1.machine(),
        "ipv4/ip_local_port_range",
        &format!("50000 {}", 50_000 + PORTS - 1),
    )?;
    let _open = (0..PORTS)
        .map(|_| await_session(&lab, "web1"))
        .collect::<Result<Vec<_>, _>>()?;
    let checks = || sum(ha1, "chinthe_backend_checks_total", &[]).unwrap_or_default();
    let before = checks();
    lab.wait_for("more checks than `fall`", WAIT_TIMEOUT, || {
        checks() > before + 20.0
    })?;
    assert_eq!(backend(ha1, "web1")?["health"], "up");
    Ok(())
}

/// The primary moves to the other machine, first alone and then with another name for the service.
fn moved_sessions_are_closed_at_an_address_that_a_reload_removes(sandbox: Sandbox) -> Outcome {
    let lab = create(sandbox, 2)?;
    let ha1 = lab.node("ha1")?;
    serve(lab.machine("web1")?)?;
    let first =
        fs::read_to_string(ha1.config())?.with("service.0.backend.1.address", "192.168.56.12:5433");
    let moved = first.with("service.0.backend.0.address", "192.168.56.12:5432");
    fs::write(ha1.config(), &first)?;
    ha1.start()?;
    for (server, next) in [
        ("web1", moved),
        ("web2", first.with_text("myweb", "renamed")),
    ] {
        let session = await_session(&lab, server)?;
        ha1.command().arg("upgrade").succeed()?;
        fs::write(ha1.config(), next)?;
        ha1.command().arg("reload").succeed()?;
        assert_ends(session);
    }
    Ok(())
}

/// The primary returns while ha2 is the holder, and the better node starts right after it.
fn a_node_that_starts_gives_the_primary_no_client_before_its_rise(sandbox: Sandbox) -> Outcome {
    const RISE: u32 = 40;
    let lab = create(sandbox, RISE)?;
    let ha1 = lab.node("ha1")?;
    let ha2 = lab.node("ha2")?;
    ha2.start()?;
    await_session(&lab, "web2")?;
    assert_eq!(backend(ha2, "web1")?["health"], "down");
    let returned = Instant::now();
    serve(lab.machine("web1")?)?;
    ha1.start()?;
    await_session(&lab, "web1")?;
    // A few checks follow at once when the nodes' verdicts differ.
    assert!(
        returned.elapsed() > INTERVAL * (RISE - 5),
        "a client after {:?}",
        returned.elapsed()
    );
    Ok(lab.wait_for("ha1 to hold the VIP", WAIT_TIMEOUT, || {
        holder(ha2).as_deref() == Some("ha1")
    })?)
}
