//! UDP sessions whose backends fail.

use std::net::{Ipv4Addr, UdpSocket};

use super::harness::{LONG, Setup, wait_until};
use crate::Bytes;

fn socket(address: Ipv4Addr, port: u16) -> UdpSocket {
    let socket = UdpSocket::bind((address, port)).unwrap();
    socket.set_read_timeout(Some(LONG)).unwrap();
    socket
}

#[test]
fn a_session_follows_backends_that_fail_in_turn_and_its_traffic_is_counted() {
    let client = socket(Ipv4Addr::LOCALHOST, 0);
    // A socket keeps its port through a disconnect only if `bind` has named that port.
    let port = client.local_addr().unwrap().port();
    let backends = [2, 3].map(|host| socket(Ipv4Addr::new(127, 0, 0, host), port));
    let addresses = backends
        .each_ref()
        .map(|backend| backend.local_addr().unwrap());
    let setup = Setup {
        is_udp: true,
        ..Setup::default()
    };
    let service = setup.start(&addresses.map(|address| (address, 1)));
    client.connect(service.address).unwrap();
    for (open, closed) in [(0, 1), (1, 0), (0, 1), (1, 0)] {
        // A connected socket refuses the datagrams of all other senders.
        backends[closed].connect(addresses[closed]).unwrap();
        rustix::net::connect_unspec(&backends[open]).unwrap();
        let mut buffer = [0; 16];
        client.send(b"query").unwrap();
        let (length, proxy) = backends[open].recv_from(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], b"query");
        backends[open].send_to(b"yes", proxy).unwrap();
        let length = client.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], b"yes");
    }
    let bytes = Bytes {
        received: 4 * 5,
        sent: 4 * 3,
    };
    wait_until(|| service.service_counters().bytes == bytes);
    wait_until(|| [0, 1].map(|id| service.backend_counters(id).bytes.sent) == [2 * 3; 2]);
    let counters = service.service_counters();
    assert_eq!(
        (counters.connections, counters.active, counters.retries),
        (1, 1, 3)
    );
    assert_eq!(service.shares(), [2, 2]);
    assert_eq!([0, 1].map(|id| service.backend_counters(id).active), [0, 1]);
}
