//! Targets for fuzzing: everything that reads bytes from files, other nodes or other machines.
//!
//! A target may return any result, but must not panic, loop or use much memory. `tests/fuzz.rs`
//! runs all of them for a moment; `tests/README.md` has the command for a long run with
//! `cargo fuzz`.

mod cluster;
mod inputs;

use std::net::{IpAddr, Ipv4Addr};
use std::sync::LazyLock;

use chinthe_config::{self as config, Config, Identity};
use chinthe_core::{CheckSettings, Core, Incarnation, Mac, MemberId, Time, Tracked, Weight};
use chinthe_health as health;
use chinthe_import as import;
use chinthe_peers as peers;
use chinthe_privileged::forwarding;
use chinthe_report::admin;
use chinthe_wire::proxy_header::{self, Header};
use chinthe_wire::seal::{Channel, Envelope, Keyring, Route};
use chinthe_wire::{arp, message, ndp, vrrp};

/// The names of the targets.
pub const TARGETS: &[&str] = &[
    "config",
    "keepalived",
    "haproxy",
    "message",
    "envelope",
    "neighbours",
    "vrrp",
    "core",
    "gossip",
    "gossip_values",
    "endpoint",
    "replication",
    "health",
    "admin",
    "proxy_header",
    "hello",
];

/// Gives `data` to a target.
///
/// # Panics
///
/// If there is no such target, or if the target has a mistake.
pub fn run(target: &str, data: &[u8]) {
    match target {
        "config" => drop(config::parse(&text(data), "file")),
        "keepalived" => drop(import::import(
            &[("keepalived.conf".into(), text(data))],
            &[],
            "ha1",
        )),
        "haproxy" => drop(import::import(
            &[],
            &[("haproxy.cfg".into(), text(data))],
            "ha1",
        )),
        "message" => read_message(data),
        "envelope" => open_datagram(data),
        "neighbours" => {
            let _ = (arp::read(data), ndp::read(data, Mac::default()));
        }
        "gossip" => peers::gossip::fuzz(data),
        "gossip_values" => cluster::read_values(&text(data)),
        "endpoint" => cluster::receive_messages(data),
        "replication" => forwarding::fuzz(data),
        "health" => health::fuzz(data),
        "admin" => admin::fuzz(data),
        "proxy_header" => read_proxy_header(data),
        "hello" => read_hello(data),
        "vrrp" => read_vrrp(data),
        "core" => inputs::run([example_core(1), example_core(2)], START, data),
        other => panic!("there is no target `{other}`"),
    }
}

/// Examples for a target. Changes of them reach deeper than random bytes.
pub fn examples(target: &str) -> Vec<Vec<u8>> {
    match target {
        "config" => vec![config::example().into_bytes()],
        "core" => vec![(0..=255).collect(), inputs::start()],
        "endpoint" => vec![cluster::MESSAGES.into()],
        "message" => {
            let mut core = example_core(1);
            let advertisement = core.build_extra_advertisement(START);
            let encoded = message::encode(&chinthe_core::Message::Advertisement(advertisement));
            vec![encoded]
        }
        "envelope" => [&b"a message"[..], &[0; 2000]]
            .map(|body| example_envelope(1).seal(body, ROUTE))
            .concat(),
        "proxy_header" => {
            let addresses = ["192.0.2.1:80", "[2001:db8::1]:80"]
                .map(|text| text.parse().ok().map(|at| (at, at)));
            [
                addresses.map(proxy_header::version_1),
                addresses.map(proxy_header::version_2),
            ]
            .concat()
        }
        "hello" => Vec::from_iter(chinthe_proxy::example_hello("a.example.org", Vec::new())),
        "vrrp" => [0x21, 0x31]
            .map(|kind| [&[kind, 51, 100, 1][..], &[1; 40]].concat())
            .into(),
        _ => vec![Vec::new()],
    }
}

static EXAMPLE: LazyLock<Config> = LazyLock::new(|| {
    config::parse(&config::example(), "example")
        .expect("the example is valid")
        .0
});
const START: Time = Time::from_nanos(1_000_000_000);
const ROUTE: Route = Route {
    from: IpAddr::V4(Ipv4Addr::LOCALHOST),
    to: IpAddr::V4(Ipv4Addr::LOCALHOST),
};

fn text(data: &[u8]) -> String {
    String::from_utf8_lossy(data).into_owned()
}

/// The bytes after a complete hello must not change its name.
fn read_hello(data: &[u8]) {
    let whole = chinthe_proxy::read_hello(data);
    if let named @ chinthe_proxy::Hello::Named(_) =
        chinthe_proxy::read_hello(&data[..data.len() / 2])
    {
        assert_eq!(named, whole);
    }
}

/// A message that can be read has to survive being written and read again.
fn read_message(data: &[u8]) {
    if let Ok(read) = message::decode(data) {
        let again = message::decode(&message::encode(&read));
        assert_eq!(again.as_ref().ok(), Some(&read));
    }
}

/// A header ends within the data, and its addresses can be passed on in both versions.
fn read_proxy_header(data: &[u8]) {
    if let Header::Complete { length, addresses } = proxy_header::read(data) {
        assert_eq!(
            proxy_header::read(&data[..length]),
            Header::Complete { length, addresses }
        );
        for written in [
            proxy_header::version_1(addresses),
            proxy_header::version_2(addresses),
        ] {
            assert_eq!(
                proxy_header::read(&written),
                Header::Complete {
                    length: written.len(),
                    addresses
                }
            );
        }
    }
}

fn read_vrrp(data: &[u8]) {
    let _ = vrrp::Advertisement::decode_ipv4_packet(data);
    for is_ipv6 in [false, true] {
        if let Some(read) = vrrp::Advertisement::decode(data, is_ipv6) {
            assert_eq!(
                vrrp::Advertisement::decode(&read.encode(ROUTE.from, ROUTE.to), is_ipv6),
                Some(read)
            );
        }
    }
}

fn example_envelope(node: u8) -> Envelope {
    let keyring = Keyring::new(&[7; 32], "myweb");
    let id = MemberId(node.into());
    let incarnation = Incarnation([node; 16]);
    Envelope::new(keyring, Channel::Advertisement, id, incarnation, [node; 32])
}

fn open_datagram(data: &[u8]) {
    let mut envelope = example_envelope(2);
    envelope.accept_incarnation(MemberId(1), Incarnation([1; 16]), START);
    let _ = envelope.open(data, ROUTE, START);
}

/// The core of `ha1` or `ha2`.
fn example_core(number: u8) -> Core {
    let identity = Identity {
        name: format!("ha{number}"),
        address: Ipv4Addr::new(192, 168, 56, 20 + number).into(),
    };
    let mut settings = config::core_settings(&EXAMPLE, &identity, &[0; 32]);
    settings.checks.push(CheckSettings {
        id: inputs::CHECK,
        rise: 1,
        fall: 2,
    });
    let weight = Weight {
        weight: -5,
        reverse: false,
    };
    settings.vips[0]
        .track
        .push((Tracked::Check(inputs::CHECK), weight));
    Core::new(settings, START)
}
