//! The promises of `config/guide/compatibility.md`: this program accepts the stored examples of
//! each version.
//!
//! `README.md` in this directory describes the files.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use serde_json::Value;
use strum::VariantArray;

use chinthe_config::options::{REMOVED, SETTINGS};
use chinthe_config::{self as config, hex};
use chinthe_core::{Cause, Incarnation, Time};
use chinthe_privileged::forwarding::{Connection, ConnectionChange, ReplicationMessage};
use chinthe_report::status::{ProblemKind, Status};
use chinthe_report::telemetry::VOCABULARY;
use chinthe_wire::seal::{Channel, Envelope, Keyring, Opened, Route};
use chinthe_wire::{backend_id, check_id, member_id, secret_id, service_id, vip_id};

const DIRECTORY: &str = "tests/versions";
const CHANGELOG: &str = include_str!("../../CHANGELOG.md");

/// The present form of a stored line, by the changelog's table of changed names. A row such as
/// ``| event | `old` | `new` |`` applies to the lines that begin with its first word.
fn with_present_names(line: &str) -> String {
    let mut words: Vec<&str> = line.split(' ').collect();
    let start = format!("| {} ", words[0]);
    for row in CHANGELOG.lines().filter(|row| row.starts_with(&start)) {
        let names: Vec<&str> = row.split('`').skip(1).step_by(2).collect();
        let [old, new, ..] = names[..] else { continue };
        for word in &mut words {
            if *word == old {
                *word = new;
            }
        }
    }
    words.join(" ")
}

/// The path and the text of this file in the directory of each version that has it.
fn stored(name: &str) -> Vec<(String, String)> {
    let entries = fs::read_dir(DIRECTORY)
        .expect("a directory")
        .map(|entry| entry.expect("an entry").path());
    let read = |directory: PathBuf| {
        let path = directory.join(name).display().to_string();
        let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"));
        (path, text)
    };
    let files: Vec<_> = entries
        .filter(|path| path.join(name).exists())
        .map(read)
        .collect();
    assert!(!files.is_empty(), "no version has {name}");
    files
}

/// Asserts that each stored line has a present one with the same two first words, and with all its
/// other words. Also writes the present lines beside the build, for the directory of the next
/// version.
fn assert_lines_are_kept(name: &str, present: &[String]) {
    let fresh = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    fs::write(&fresh, present.join("\n") + "\n").expect("the build's directory is writable");
    let is_kept = |old: &str| {
        let old = with_present_names(old);
        let mut same = present
            .iter()
            .filter(|new| new.split(' ').take(2).eq(old.split(' ').take(2)));
        same.any(|new| {
            old.split(' ')
                .all(|word| new.split(' ').any(|kept| kept == word))
        })
    };
    for (path, text) in stored(name) {
        let lost: Vec<&str> = text.lines().filter(|line| !is_kept(line)).collect();
        assert!(
            !text.is_empty() && lost.is_empty(),
            "{path}: {} lacks {lost:#?}",
            fresh.display()
        );
    }
}

#[test]
fn the_present_version_has_stored_examples_and_a_section_in_the_changelog() {
    let version = concat!(
        env!("CARGO_PKG_VERSION_MAJOR"),
        ".",
        env!("CARGO_PKG_VERSION_MINOR"),
        ".0"
    );
    assert!(
        Path::new(DIRECTORY).join(version).is_dir(),
        "follow {DIRECTORY}/README.md for {version}"
    );
    assert!(CHANGELOG.contains(concat!("\n## [", env!("CARGO_PKG_VERSION"), "]")));
}

/// Nodes compare their digests during an upgrade. A changed default changes the digest, too.
#[test]
fn the_file_of_each_version_is_valid_and_has_the_same_digest() {
    for (path, text) in stored("chinthe.toml") {
        let (config, _) = config::parse(&text, &path).unwrap_or_else(|errors| panic!("{errors:?}"));
        let digest = format!("# digest {}", hex(&config::digest(&config)));
        assert_eq!(text.lines().next(), Some(&*digest), "{path}");
    }
}

#[test]
fn the_options_commands_metrics_and_events_of_each_version_exist() {
    let mut names: Vec<String> = SETTINGS
        .iter()
        .map(|setting| format!("option {}", setting.path))
        .collect();
    names.extend(REMOVED.map(|(path, _)| format!("option {path}")));
    for (words, command) in crate::public_commands() {
        let options = command.get_arguments().filter_map(clap::Arg::get_long);
        let options: String = options.map(|option| format!(" --{option}")).collect();
        names.push(format!("command {}{options}", words.join("-")));
    }
    let scrape = crate::example_scrape();
    for (name, _, labels) in crate::metrics(&scrape) {
        let begin = format!("# TYPE {name} ");
        let kind = scrape
            .lines()
            .find_map(|line| line.strip_prefix(&begin))
            .expect("a metric has a type");
        names.push([&["metric", name, kind], &labels[..]].concat().join(" "));
    }
    names.extend(
        VOCABULARY
            .iter()
            .map(|event| [&["event", event.name], event.fields].concat().join(" ")),
    );
    names.extend(ProblemKind::ALL.map(|kind| format!("problem {}", kind.as_str())));
    names.extend(
        Cause::VARIANTS
            .iter()
            .map(|cause| format!("cause {}", cause.as_str())),
    );
    assert_lines_are_kept("names.txt", &names);
}

/// Each value that is no list and no object, with its JSON pointer.
fn json_values(path: &str, json: &Value) -> BTreeSet<String> {
    let below =
        |key: &dyn ToString, value| json_values(&format!("{path}/{}", key.to_string()), value);
    match json {
        Value::Object(fields) => fields
            .iter()
            .flat_map(|(key, value)| below(key, value))
            .collect(),
        Value::Array(items) => items
            .iter()
            .enumerate()
            .flat_map(|(at, item)| below(&at, item))
            .collect(),
        value => [format!("{path} {value}")].into(),
    }
}

#[test]
fn the_status_of_each_version_is_read_and_written_without_loss() {
    for (path, text) in stored("status.json") {
        let status: Status =
            serde_json::from_str(&text).unwrap_or_else(|error| panic!("{path}: {error}"));
        let new = json_values(
            "",
            &serde_json::to_value(status).expect("JSON has all types"),
        );
        let old = json_values("", &text.parse().expect("it is JSON"));
        let lost: Vec<&String> = old.difference(&new).collect();
        assert!(lost.is_empty(), "{path}: lost {lost:#?}");
    }
}

#[test]
fn ids_envelopes_and_copies_of_connections_have_the_bytes_of_each_version() {
    assert_lines_are_kept(
        "bytes.txt",
        &[ids(), envelopes(), copies_of_connections()].concat(),
    );
}

const SECRET: &[u8] = b"0123456789abcdef0123456789abcdef";

fn ids() -> Vec<String> {
    let ids = [
        ("member", member_id("ha1").0),
        ("vip", vip_id("vi_1").0),
        ("service", service_id("myweb").0),
        ("backend", backend_id("myweb", "web1").0),
        ("check", check_id("disk").0),
        ("secret", secret_id(SECRET).into()),
    ];
    ids.map(|(kind, id)| format!("id {kind} {id:x}")).into()
}

/// A datagram of each channel, the handshake, and a message in two parts.
fn envelopes() -> Vec<String> {
    let envelope = |channel, node: &str, seed: u8| {
        let keyring = Keyring::new(SECRET, "myweb");
        Envelope::new(
            keyring,
            channel,
            member_id(node),
            Incarnation([seed; 16]),
            [seed; 32],
        )
    };
    let first = IpAddr::from([192, 0, 2, 1]);
    let second = IpAddr::from([192, 0, 2, 2]);
    let there = Route {
        from: first,
        to: second,
    };
    let back = Route {
        from: second,
        to: first,
    };
    let reply = |envelope: &mut Envelope, datagram: &[u8], route| {
        let Ok(Opened::Reply(reply)) = envelope.open(datagram, route, Time::ZERO) else {
            panic!("no reply")
        };
        reply
    };
    let mut ha1 = envelope(Channel::Gossip, "ha1", 1);
    let mut ha2 = envelope(Channel::Gossip, "ha2", 2);
    let challenge = reply(&mut ha2, &ha1.seal(b"hello", there).concat(), there);
    let proof = reply(&mut ha1, &challenge, back);
    let parts = ha1.seal(&[7; 1100], there);
    // The tag at the end of a datagram depends on all its bytes.
    let tags = parts
        .iter()
        .flat_map(|part| part[part.len() - 16..].to_vec())
        .collect();
    let mut datagrams = vec![
        ("challenge", challenge),
        ("proof", proof),
        ("tags_of_parts", tags),
    ];
    for channel in [
        Channel::Advertisement,
        Channel::Beacon,
        Channel::Guard,
        Channel::Gossip,
        Channel::Connections,
    ] {
        let route = if channel == Channel::Beacon {
            Route::BEACON
        } else {
            there
        };
        datagrams.push((
            channel.as_str(),
            envelope(channel, "ha1", 1).seal(b"hello", route).concat(),
        ));
    }
    datagrams
        .iter()
        .map(|(name, bytes)| format!("envelope {name} {}", hex(bytes)))
        .collect()
}

fn copies_of_connections() -> Vec<String> {
    let address = |text: &str| text.parse::<SocketAddr>().expect("an address");
    let tcp = Connection {
        client: address("192.0.2.7:50123"),
        frontend: address("192.0.2.69:80"),
        backend: address("192.0.2.11:8080"),
        source_port: 40000,
    };
    let ipv6 = Connection {
        client: address("[2001:db8::7]:50123"),
        ..tcp
    };
    let changes = vec![
        ConnectionChange::Held([tcp.frontend.ip()].into()),
        ConnectionChange::Begin,
        ConnectionChange::Open(tcp),
        ConnectionChange::Closed(ipv6.key()),
        ConnectionChange::Complete,
    ];
    let messages = [
        ("start", ReplicationMessage::Start { stream: 300 }),
        (
            "next",
            ReplicationMessage::Next {
                stream: 300,
                number: 2,
            },
        ),
        ("unknown", ReplicationMessage::Unknown { stream: 300 }),
        (
            "changes",
            ReplicationMessage::Changes {
                stream: 300,
                number: 2,
                changes,
            },
        ),
    ];
    let encode = |message: &ReplicationMessage| {
        hex(&postcard::to_stdvec(message).expect("postcard has all types"))
    };
    messages
        .iter()
        .map(|(name, message)| format!("connections {name} {}", encode(message)))
        .collect()
}
