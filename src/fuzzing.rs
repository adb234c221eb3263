//! Targets for fuzzing: everything that reads bytes from files, other nodes or other machines.
//!
//! A target may return any result, but must not panic, loop or use much memory. `tests/fuzz.rs`
//! runs all of them for a moment; `tests/README.md` has the command for a long run with
//! `cargo fuzz`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::LazyLock;
use std::time::Duration;

use chinthe_config::{self as config, Config, Identity};
use chinthe_core::{Cause, Core, Incarnation, Input, LinkState, Mac, MemberId, Settings, Time};
use chinthe_health as health;
use chinthe_import as import;
use chinthe_node as node;
use chinthe_peers as peers;
use chinthe_privileged::forwarding;
use chinthe_report::admin;
use chinthe_wire::proxy_header::{self, Header};
use chinthe_wire::seal::{Channel, Envelope, Keyring, Route};
use chinthe_wire::{arp, member_id, message, ndp, vrrp};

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
    "replication",
    "health",
    "admin",
    "proxy_header",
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
        "gossip_values" => node::fuzz_gossip_values(&text(data), &EXAMPLE),
        "replication" => forwarding::fuzz(data),
        "health" => health::fuzz(data),
        "admin" => admin::fuzz(data),
        "proxy_header" => read_proxy_header(data),
        "vrrp" => read_vrrp(data),
        "core" => run_core(data),
        other => panic!("there is no target `{other}`"),
    }
}

/// Examples for a target. Changes of them reach deeper than random bytes.
pub fn examples(target: &str) -> Vec<Vec<u8>> {
    match target {
        "config" => vec![config::example().into_bytes()],
        "message" | "core" => {
            let mut core = example_core();
            let advertisement = core.introduce(START);
            let encoded = message::encode(&chinthe_core::Message::Advertisement(advertisement));
            vec![[&[0][..], &encoded].concat(), encoded]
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

fn example_core() -> Core {
    static SETTINGS: LazyLock<Settings> = LazyLock::new(|| {
        let identity = Identity {
            name: "ha1".into(),
            address: Ipv4Addr::new(192, 168, 56, 21).into(),
        };
        node::core_settings(&EXAMPLE, &identity, &[0; 32])
    });
    Core::new(SETTINGS.clone(), START)
}

/// Gives the core a sequence of inputs: a byte for the kind, and what the kind needs. The time
/// passes between them.
fn run_core(data: &[u8]) {
    let mut core = example_core();
    let vip = core.vips()[0].id();
    let backend = core.services()[0].backends()[0].id();
    let service = core.services()[0].id();
    let address: SocketAddr = ([192, 168, 56, 11], 80).into();
    let mut now = START;
    let mut rest = data;
    while let Some((kind, more)) = rest.split_first() {
        rest = more;
        let flag = kind & 0x80 == 0;
        let input = match kind % 16 {
            0 => {
                let Ok(message) = message::decode(rest) else {
                    return;
                };
                rest = &[];
                let from = Ipv4Addr::new(192, 168, 56, 22).into();
                Input::Received {
                    age: Duration::ZERO,
                    from: member_id("ha2"),
                    address: from,
                    incarnation: Incarnation([2; 16]),
                    message,
                }
            }
            1 => Input::HealthChecked {
                age: Duration::ZERO,
                backend,
                address: Some(address),
                failure: (!(flag)).then_some(chinthe_core::CheckFailure::Refused),
            },
            2 => Input::Listening {
                service,
                listening: flag,
            },
            3 => Input::Synced,
            4 => Input::ConnectFailed { backend, address },
            5 => Input::Held {
                vip,
                until: now + Duration::from_millis(300),
            },
            6 => Input::Released { vip },
            7 => Input::HoldLost {
                vip,
                cause: Cause::AddressRemoved,
            },
            8 => Input::AddressProbed {
                vip,
                requested_at: now,
                competitors: if flag { Vec::new() } else { vec![Mac([9; 6])] },
            },
            9 => Input::AddressAnswered {
                vip,
                mac: Mac([*kind; 6]),
                by_ip: flag,
            },
            10 => {
                let state = if flag { LinkState::Up } else { LinkState::Down };
                Input::Link {
                    vip,
                    state,
                    mac: Mac([1; 6]),
                }
            }
            11 => Input::Paused(Duration::from_secs(1)),
            12 => Input::Neighbour {
                vip,
                address: flag.then_some(address.ip()),
            },
            13 => Input::Shutdown,
            _ => {
                now = now + Duration::from_micros(100 << (kind >> 4));
                Input::Host(chinthe_core::paths::Host {
                    listeners: chinthe_core::Listeners(
                        flag.then_some((([0; 4], 80).into(), chinthe_core::ListenerState::Full))
                            .into_iter()
                            .collect(),
                    ),
                    ..Default::default()
                })
            }
        };
        core.handle(input, now);
        while core.poll_output().is_some() {}
        let _ = core.next_deadline(now);
    }
}
