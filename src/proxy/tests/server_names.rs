//! Services that share a listener, and are chosen by the TLS server name.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::clients::block;
use super::harness::{Backend, Service, Setup, read_error, wait_until};
use super::source_limits::{SECOND, try_connect};
use crate::{
    Listeners, Plan, Pool, PoolTarget, Pools, Rejection, example_hello, listen,
    receive_connections, send_connections,
};
use chinthe_config::{Config, HELLO_TIMEOUT};
use chinthe_model::{Block, ClientOrders, MemberId, OverrideStamp};
use chinthe_wire::service_id;

/// A proxy with a service for each letter. Its backend sends that letter, and then returns all bytes.
struct Sites {
    service: Service,
    backends: Vec<Backend>,
    setup: Setup,
}

const NAMED: [(&str, &str); 3] = [
    ("a", "server_names = ['a.org', '*.a.org']"),
    ("b", "server_names = ['b.a.org', '*.b.a.org']"),
    ("c", "server_names = ['c.a.org']\nenabled = false"),
];

fn config(address: SocketAddr, services: &[(&str, &str)]) -> Config {
    let mut text = "[cluster]\nname = 'a'\nseeds = []\n".to_owned();
    for (name, options) in services {
        text = format!(
            "{text}[[service]]\nname = '{name}'\nlisten = ['{address}']\nbackend = [{{ name = 'b', address = '192.0.2.1:1' }}]\n{options}\n"
        );
    }
    chinthe_config::parse(&text, "test").unwrap().0
}

impl Sites {
    fn start(services: &[(&str, &str)], max_connections: Option<usize>) -> Self {
        let bind = |socket: &socket2::Socket, address: SocketAddr| socket.bind(&address.into());
        let listener = listen((Ipv4Addr::LOCALHOST, 0).into(), 4096, None, bind).unwrap();
        let address = listener.local_addr().unwrap().as_socket().unwrap();
        let config = config(address, services);
        let mut setup = Setup::default();
        setup.settings.max_connections = max_connections;
        let backends = (b'a'..=b'd').map(|letter| {
            Backend::new(move |mut stream| {
                let _ = stream
                    .write_all(&[letter])
                    .and_then(|()| std::io::copy(&mut &stream, &mut &stream));
            })
        });
        let listeners = vec![vec![(owner(&config), listener)]];
        let sites = Self {
            service: setup.start_proxy(Plan::new(&config), listeners, address),
            backends: backends.collect(),
            setup,
        };
        sites
            .service
            .apply(|proxy| proxy.set_pools(sites.pools(&config)));
        sites
    }

    fn pools(&self, config: &Config) -> Pools {
        let pools = config.services.iter().map(|service| {
            let backend = &self.backends[usize::from(service.name.as_bytes()[0] - b'a')];
            let targets = vec![PoolTarget::new(service.backends[0].id, backend.address, 1)];
            (
                service.id,
                Pool {
                    targets,
                    ..Pool::default()
                }
                .into(),
            )
        });
        pools.collect()
    }

    fn send(&self, bytes: &[u8]) -> TcpStream {
        let mut client = self.service.connect();
        client.set_nodelay(true).unwrap();
        client.write_all(bytes).unwrap();
        client
    }

    fn site_of(&self, name: &str) -> Result<char, ErrorKind> {
        site(&mut self.send(&hello(name)))
    }

    fn counters(&self, service: &str) -> crate::ServiceCounters {
        self.service
            .counters()
            .services
            .remove(&service_id(service))
            .unwrap()
    }

    fn await_places(&self, node: usize, queued: usize) {
        wait_until(
            || matches!(self.service.proxy.count_places(), [open, _, _, waiting] if (open, waiting) == (node, queued)),
        );
    }

    fn await_idle(&self) {
        wait_until(|| self.service.proxy.count_places() == [0; 4]);
        self.service.wait_until_idle();
        assert!(
            self.service
                .proxy
                .loads()
                .values()
                .all(|load| !load.clients_wait)
        );
    }
}

fn owner(config: &Config) -> chinthe_model::ServiceId {
    config
        .services
        .iter()
        .find(|one| one.borrowed.is_empty())
        .unwrap()
        .id
}

fn hello(name: &str) -> Vec<u8> {
    example_hello(name, Vec::new()).unwrap()
}

fn site(client: &mut TcpStream) -> Result<char, ErrorKind> {
    let mut letter = [0];
    client
        .read_exact(&mut letter)
        .map_err(|error| error.kind())?;
    Ok(letter[0].into())
}

const RESET: Result<char, ErrorKind> = Err(ErrorKind::ConnectionReset);

#[test]
fn the_most_specific_name_wins_and_the_names_of_a_disabled_service_get_a_reset() {
    let sites = Sites::start(&[&NAMED[..], &[("d", "")]].concat(), None);
    for (name, expected) in [
        ("a.org", Ok('a')),
        ("X.y.A.Org", Ok('a')),
        ("b.a.org", Ok('b')),
        ("x.b.a.org", Ok('b')),
        ("xb.a.org", Ok('a')),
        ("c.a.org", RESET),
        ("xa.org", Ok('d')),
        ("192.0.2.1", Ok('d')),
    ] {
        assert_eq!(sites.site_of(name), expected, "{name}");
    }
    sites.await_idle();
    assert_eq!(
        ["a", "b", "d"].map(|name| sites.counters(name).connections),
        [3, 2, 3]
    );
    assert_eq!(
        sites.counters("d").rejected[Rejection::ServerName as usize],
        1
    );
}

#[test]
fn the_sample_and_the_lists_have_the_requested_name_as_visible_text() {
    let sites = Sites::start(&NAMED, None);
    let proxy = &sites.service.proxy;
    let mut hostile = hello("x-y.a.org");
    let at = hostile
        .windows(3)
        .position(|bytes| bytes == b"x-y")
        .unwrap();
    hostile[at + 1] = b'\n';
    let mut open = sites.send(&hostile);
    assert_eq!(site(&mut open), Ok('a'));
    assert_eq!(sites.site_of("c.a.org"), RESET);

    let [sampled] = &proxy.take_sample()[..] else {
        panic!("only the served client belongs to the sample");
    };
    let name = sampled.server_name.as_ref().unwrap();
    assert_eq!((&*name.text, name.key()), ("x?y.a.org", ".a.org"));
    assert_eq!(sampled.frontend, open.peer_addr().unwrap());
    let listed = proxy.list_connections().recv().unwrap();
    assert_eq!(listed.server_name.as_deref(), Some("x?y.a.org"));
    let refusals = proxy.refusals().into_iter().flat_map(|(_, all)| all);
    let refused: Vec<_> = refusals.filter_map(|one| one.server_name).collect();
    assert_eq!(refused, ["c.a.org".into()]);
}

#[test]
fn the_backend_gets_every_byte_of_a_hello_in_many_segments_after_a_proxy_header() {
    let options = NAMED.map(|(name, options)| {
        (
            name,
            format!("{options}\naccept_proxy = ['127.0.0.1']\ndeny = ['192.0.2.9']"),
        )
    });
    let sites = Sites::start(
        &options
            .each_ref()
            .map(|(name, options)| (*name, &**options)),
        None,
    );
    let header = |client: &str| format!("PROXY TCP4 {client} 192.0.2.1 5 443\r\n").into_bytes();
    let hello = hello("b.a.org");
    let mut client = sites.send(&[]);
    for segment in [header("192.0.2.7"), hello.clone()].concat().chunks(7) {
        client.write_all(segment).unwrap();
        sites
            .service
            .apply(|proxy| drop(proxy.count_connections(&[])));
    }
    assert_eq!(site(&mut client), Ok('b'));
    let mut returned = vec![0; hello.len()];
    client.read_exact(&mut returned).unwrap();
    assert_eq!(returned, hello);
    assert_eq!(
        site(&mut sites.send(&[header("192.0.2.9"), hello.clone()].concat())),
        RESET
    );
    assert_eq!(site(&mut sites.send(&hello)), RESET);
    assert_eq!(
        sites.counters("b").rejected[Rejection::NotAllowed as usize],
        1
    );
}

#[test]
fn other_protocols_and_silent_clients_get_the_default_service_or_a_reset() {
    let with_default = Sites::start(&[NAMED[0], ("d", "")], None);
    let without = Sites::start(&NAMED, None);
    let behind_proxy = Sites::start(
        &[(
            "a",
            "server_names = ['a.org']\naccept_proxy = ['127.0.0.1']",
        )],
        None,
    );
    let began = Instant::now();
    let mut without_header = behind_proxy.send(&[]);
    let silent = [&with_default, &without].map(|sites| sites.send(&hello("a.org")[..20]));
    for (sites, expected) in [(&with_default, Ok('d')), (&without, RESET)] {
        assert_eq!(site(&mut sites.send(b"?")), expected);
        let mut ended = sites.send(&[]);
        ended.shutdown(Shutdown::Write).unwrap();
        assert_eq!(site(&mut ended), expected);
    }
    assert!(
        began.elapsed() < Duration::from_secs(5),
        "those need no timeout"
    );
    assert_eq!(site(&mut without_header), RESET);
    assert_eq!(silent.map(|mut client| site(&mut client)), [Ok('d'), RESET]);
    assert!(began.elapsed() >= Duration::from_secs(5));
    without.await_idle();
    let refused = |name| without.counters(name).rejected[Rejection::ServerName as usize];
    assert_eq!(refused("a") + refused("b"), 2);
}

#[test]
fn the_rules_of_the_default_service_do_not_apply_to_the_named_ones() {
    let sites = Sites::start(&[NAMED[0], ("d", "allow = ['192.0.2.1']")], None);
    assert_eq!(
        [sites.site_of("a.org"), sites.site_of("d.org")],
        [Ok('a'), RESET]
    );
}

/// Whether a silent client from the second address is reset before its time for a hello is over.
fn is_silent_client_reset(sites: &Sites) -> bool {
    let began = Instant::now();
    let client = try_connect(SECOND, &sites.service).map_err(|error| error.kind());
    client.and_then(|mut client| site(&mut client)) == RESET && began.elapsed() < HELLO_TIMEOUT
}

#[test]
fn a_client_that_all_services_refuse_takes_no_place_among_the_undecided_ones() {
    let sites = Sites::start(&[NAMED[0], ("d", "")], None);
    let mut early = try_connect(SECOND, &sites.service).unwrap();
    sites.await_places(1, 0);
    let began = Instant::now();
    block(&sites.service, &[SECOND]);
    assert_eq!(site(&mut early), RESET);
    assert!(began.elapsed() < HELLO_TIMEOUT / 2);
    assert!(is_silent_client_reset(&sites));
    sites.await_idle();

    let denying = Sites::start(
        &[("a", "server_names = ['a.org']\ndeny = ['127.0.0.2']")],
        None,
    );
    assert!(is_silent_client_reset(&denying));
}

#[test]
fn a_client_that_one_service_blocks_reaches_the_others_but_displaces_no_client() {
    let sites = Sites::start(&[NAMED[0], ("d", "")], Some(4));
    let block = Block {
        network: std::net::IpAddr::from(SECOND).into(),
        service: Some(service_id("d")),
        exceptions: Vec::new(),
        stamp: OverrideStamp {
            milliseconds: 1,
            writer: MemberId(1),
        },
    };
    let orders = Arc::new(ClientOrders {
        blocks: vec![block],
        ..ClientOrders::default()
    });
    sites
        .service
        .apply(|proxy| proxy.set_client_orders(&orders));
    let mut blocked = try_connect(SECOND, &sites.service).unwrap();
    blocked.write_all(&hello("a.org")).unwrap();
    assert_eq!(site(&mut blocked), Ok('a'));
    drop(blocked);
    sites.await_idle();

    let mut slow = sites.send(&[]);
    sites.await_places(1, 0);
    assert!(is_silent_client_reset(&sites));
    slow.write_all(&hello("a.org")).unwrap();
    assert_eq!(site(&mut slow), Ok('a'));
}

#[test]
fn silent_clients_beyond_a_quarter_of_the_places_give_way_to_the_others() {
    let sites = Sites::start(&[NAMED[0], ("d", "")], Some(12));
    let mut silent: Vec<_> = (0..40).map(|_| sites.send(&[])).collect();
    assert_eq!(sites.site_of("a.org"), Ok('a'));
    for client in &mut silent[..37] {
        assert_eq!(read_error(client), Some(ErrorKind::ConnectionReset));
    }
    silent[39].write_all(&hello("a.org")).unwrap();
    assert_eq!(site(&mut silent[39]), Ok('a'));
    drop(silent);
    sites.await_idle();
}

#[test]
fn clients_wait_in_their_order_at_the_limit_of_their_service_and_leave_places_for_the_others() {
    let sites = Sites::start(
        &[
            ("a", "server_names = ['a.org']\nmax_connections = 1"),
            ("d", "max_connections = 1"),
        ],
        Some(12),
    );
    let mut first = sites.send(&hello("a.org"));
    assert_eq!(site(&mut first), Ok('a'));
    let [second, gone, third] = [1, 2, 3].map(|count| {
        let client = sites.send(&hello("a.org"));
        sites.await_places(1 + count, count);
        client
    });
    assert!(sites.service.proxy.loads()[&service_id("a")].clients_wait);
    assert_eq!(
        [sites.site_of("a.org"), sites.site_of("d.org")],
        [RESET, Ok('d')]
    );
    super::harness::reset(gone);
    sites.await_places(3, 2);
    for mut next in [second, third] {
        drop(first);
        assert_eq!(site(&mut next), Ok('a'));
        assert_eq!(sites.counters("a").active, 1);
        first = next;
    }
    drop(first);
    sites.await_idle();
}

#[test]
fn a_client_that_waits_at_a_full_listener_gets_the_service_that_a_reload_adds_for_its_name() {
    let default = ("d", "max_connections = 1");
    let sites = Sites::start(&[default], None);
    let mut first = sites.send(b"?");
    assert_eq!(site(&mut first), Ok('d'));
    let mut waiting = sites.send(&hello("a.org"));
    sites.await_places(1, 1);
    let config = config(sites.service.address, &[NAMED[0], default]);
    sites.service.proxy.replan(
        Plan::new(&config),
        sites.pools(&config),
        Listeners::default(),
    );
    assert_eq!(site(&mut waiting), Ok('a'));
    drop((first, waiting));
    sites.await_idle();
}

#[test]
fn a_client_waits_at_the_limit_of_the_node_before_its_name_is_read() {
    let sites = Sites::start(&NAMED, Some(1));
    let mut first = sites.send(&hello("a.org"));
    assert_eq!(site(&mut first), Ok('a'));
    let mut second = sites.send(&hello("b.a.org"));
    wait_until(|| {
        sites
            .service
            .proxy
            .loads()
            .values()
            .any(|load| load.clients_wait)
    });
    drop(first);
    assert_eq!(site(&mut second), Ok('b'));
    drop(second);
    sites.await_idle();
}

#[test]
fn undecided_and_waiting_clients_continue_through_an_upgrade() {
    let services = [
        ("a", "server_names = ['a.org']\nmax_connections = 1"),
        NAMED[1],
    ];
    let mut sites = Sites::start(&services, None);
    let mut first = sites.send(&hello("a.org"));
    assert_eq!(site(&mut first), Ok('a'));
    let mut waiting = sites.send(&hello("a.org"));
    let hello = hello("b.a.org");
    let mut undecided = sites.send(&hello[..20]);
    sites.await_places(3, 1);

    let config = config(sites.service.address, &services);
    let new = sites
        .setup
        .start_proxy(Plan::new(&config), vec![Vec::new()], sites.service.address);
    let sockets = sites.service.proxy.copy_listeners().into_iter();
    let opened = vec![
        sockets
            .map(|socket| (owner(&config), socket.unwrap()))
            .collect(),
    ];
    new.proxy.pause();
    new.proxy.replan(
        Plan::new(&config),
        sites.pools(&config),
        Listeners {
            opened,
            closed: Vec::new(),
        },
    );
    let (sender, receiver) = UnixStream::pair().unwrap();
    let old = &sites.service.proxy;
    std::thread::scope(|scope| {
        scope.spawn(move || send_connections(old, &sender).unwrap());
        receive_connections(&new.proxy, &receiver, || {}).unwrap();
    });
    new.proxy.resume();
    sites.service = new;

    sites.await_places(3, 1);
    // The new daemon samples the open connections, which have kept their names.
    wait_until(|| {
        let sample = sites.service.proxy.take_sample().into_iter();
        (sample.filter_map(|client| client.server_name)).any(|name| name.key() == "a.org")
    });
    undecided.write_all(&hello[20..]).unwrap();
    assert_eq!(site(&mut undecided), Ok('b'));
    drop(first);
    assert_eq!(site(&mut waiting), Ok('a'));
    drop((waiting, undecided));
    sites.await_idle();
}
