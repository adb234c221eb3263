//! Probes of connections whose peers may be dead.

use std::io::{ErrorKind, Read};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use socket2::{SockFilter, SockRef};

use super::harness::{Backend, LONG, Service, Setup, exchange_byte, read_error, reset, wait_until};
use chinthe_model::BackendId;

/// Lets the kernel drop all packets that arrive for `stream`.
fn silence(stream: &TcpStream) {
    let drop_all = SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, 0);
    SockRef::from(stream).attach_filter(&[drop_all]).unwrap();
}

/// The proxy's socket that is connected to `peer`.
fn proxy_side(peer: &TcpStream) -> TcpStream {
    use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};
    let process = pidfd_open(getpid(), PidfdFlags::empty()).unwrap();
    let copy = |entry: std::io::Result<std::fs::DirEntry>| {
        let number = entry.ok()?.file_name().to_str()?.parse().ok()?;
        let socket = TcpStream::from(pidfd_getfd(&process, number, PidfdGetfdFlags::empty()).ok()?);
        let addresses = (socket.peer_addr().ok()?, socket.local_addr().ok()?);
        (addresses == (peer.local_addr().ok()?, peer.peer_addr().ok()?)).then_some(socket)
    };
    std::fs::read_dir("/proc/self/fd")
        .unwrap()
        .find_map(copy)
        .unwrap()
}

/// Closes `peer` with a reset that doesn't reach the proxy.
fn vanish(peer: TcpStream) {
    let proxy = proxy_side(&peer);
    silence(&proxy);
    // On the loopback interface the reset has arrived when the call returns.
    reset(peer);
    SockRef::from(&proxy).detach_filter().unwrap();
}

#[test]
fn a_probe_ends_the_selected_connections_whose_client_or_backend_is_dead() {
    let (backend, connections) = Backend::manual();
    let service = Service::start(&[(backend.address, 1)]);
    let open = || (service.connect(), connections.recv_timeout(LONG).unwrap());
    let [
        (mut stranded, dead_backend),
        (dead_client, mut orphan),
        _alive,
    ] = [(); 3].map(|()| open());
    wait_until(|| service.backend_counters(0).connections == 3);
    vanish(dead_backend);
    vanish(dead_client);

    service.proxy.probe_connections(Some(BackendId(1)), &[]);
    service
        .proxy
        .probe_connections(None, &[service.address.ip()]);
    stranded
        .set_read_timeout(Some(Duration::from_secs(2)))
        .unwrap();
    assert_eq!(
        stranded.read(&mut [0]).unwrap_err().kind(),
        ErrorKind::WouldBlock
    );
    assert_eq!(service.backend_counters(0).active, 3);

    service.proxy.probe_connections(Some(BackendId(0)), &[]);
    wait_until(|| service.backend_counters(0).active == 1);
    for peer in [&mut stranded, &mut orphan] {
        assert_eq!(read_error(peer), Some(ErrorKind::ConnectionReset));
    }
}

#[test]
fn probes_leave_a_silent_client_the_time_of_keepalive() {
    let keepalive = Duration::from_secs(3);
    let echo = Backend::echo();
    let setup = Setup {
        keepalive: Some(keepalive),
        ..Setup::default()
    };
    let service = setup.start(&[(echo.address, 1)]);
    let mut client = service.connect();
    let start = Instant::now();
    exchange_byte(&mut client);
    // Keepalive doesn't run while data is unacknowledged.
    let proxy = proxy_side(&client);
    wait_until(|| crate::socket::side::unacknowledged_bytes(&proxy).unwrap() == 0);
    drop(proxy);
    silence(&client);
    service.proxy.probe_connections(None, &[]);
    service.wait_until_idle();
    let lasted = start.elapsed();
    assert!(
        (2 * keepalive..3 * keepalive).contains(&lasted),
        "{lasted:?}"
    );
}

#[test]
fn the_probes_of_a_service_without_keepalive_end() {
    let echo = Backend::echo();
    let service = Service::start(&[(echo.address, 1)]);
    let mut client = service.connect();
    exchange_byte(&mut client);
    let proxy = proxy_side(&client);
    service.proxy.probe_connections(None, &[]);
    for is_on in [true, false] {
        wait_until(|| SockRef::from(&proxy).keepalive().unwrap() == is_on);
    }
    exchange_byte(&mut client);
}
