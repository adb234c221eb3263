//! The steps of the random test that break the way from the clients to the backends.
//!
//! | check | limit with `CHINTHE_STRICT=1` |
//! |---|---|
//! | while clients get no answer, `chinthe status` exits with 3 on all nodes | from 5 s after the fault |
//! | after a fault of the holder alone, they get answers again, unless it shows only at the VIP and leaves some ports working | 5 s |
//! | after the repair, `chinthe status` exits with 0 on all nodes | 10 s |
//!
//! A fault that shows only on a holder can't be seen to end after the hand-over. Then the repair
//! includes the `chinthe move` that the status recommends.
//!
//! A busy machine can't keep such limits, so they are four times as long by default.

use std::env;
use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use chinthe_lab::{Client, Lab, Machine, Node, holds_within};
use rustix::net::netlink::NETFILTER;
use rustix::net::{AddressFamily, SendFlags, SocketType, send, socket};

use crate::support::cluster;
use crate::support::firewall::{accept_packets, drop_packets};
use crate::support::harness::Outcome;
use crate::support::program::Program;
use crate::support::random_numbers::Random;

const NOTICE_LIMIT: Duration = Duration::from_secs(5);
const RECOVERY_LIMIT: Duration = Duration::from_secs(10);
/// How long after the limit the status has to stay right.
const WATCH_TIME: Duration = Duration::from_secs(3);
/// A larger table of connections takes too much time and memory to fill.
const LARGEST_TABLE: u32 = 262_144;

const FROM_VIPS: &str = "192.168.56.64/28";
const BACKENDS: &str = "192.168.56.8/29";

/// The fault that no check of a node's own address shows.
const SEEN_ONLY_AT_VIP: &str = "no route from the VIPs";

/// After this fault the VIP can wait for a minute, because the other nodes' health checks may have
/// failed in an earlier step.
const LOSES_BACKENDS: &str = "no route to the backends";

type Effect = fn(&Machine) -> Outcome;

/// A fault: its name, where it can be, its beginning and its end.
#[rustfmt::skip]
const FAULTS: &[(&str, &[Place], Effect, Effect)] = &[
    ("drop at input", NODES, |machine| drop_packets(machine, "input", "tcp dport 80-83"), accept_packets),
    ("drop at forward", NODES, |machine| drop_packets(machine, "forward", ""), accept_packets),
    ("drop at output", NODES, |machine| drop_packets(machine, "output", "tcp sport 80-83"), accept_packets),
    (SEEN_ONLY_AT_VIP, NODES, |machine| ip(machine, &["rule", "add", "from", FROM_VIPS, "blackhole"]),
        |machine| ip(machine, &["rule", "delete", "from", FROM_VIPS, "blackhole"])),
    (LOSES_BACKENDS, NODES, |machine| ip(machine, &["route", "add", "blackhole", BACKENDS]),
        |machine| ip(machine, &["route", "delete", "blackhole", BACKENDS])),
    ("drop packets from the VIPs", &[Place::Backends], |machine| drop_packets(machine, "input", &format!("ip saddr {FROM_VIPS}")), accept_packets),
    // The last row, because it slows down the tests in all other namespaces.
    ("a full table", &[Place::Holder], fill_table, |machine| Ok(machine.command("conntrack").arg("--flush").succeed().map(drop)?)),
];

/// The faults that also show on a backup, so that the VIP returns without an operator.
const SEEN_ON_BACKUPS: [&str; 3] = ["drop at input", "drop at output", LOSES_BACKENDS];

const NODES: &[Place] = &[Place::Holder, Place::Holder, Place::AllNodes];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    /// The holder of the first VIP.
    Holder,
    AllNodes,
    Backends,
}

/// Causes a random fault, checks the status, and repairs the fault.
pub(crate) fn perform(lab: &Lab, clients: &[Client], random: &mut Random) -> Outcome {
    let factor = if env::var("CHINTHE_STRICT").is_ok_and(|value| value == "1") {
        1
    } else {
        4
    };
    let has_table = table_size()? <= LARGEST_TABLE;
    if !has_table {
        eprintln!(
            "no step fills the table of connections: it has more than {LARGEST_TABLE} entries"
        );
    }
    let (name, places, cause, repair) =
        random.pick(&FAULTS[..FAULTS.len() - usize::from(!has_table)]);
    let place = random.pick(places);
    let machines: Vec<&Machine> = match place {
        Place::Holder => vec![lab.machine(&cluster::holder(&lab.nodes()[0]).ok_or("no holder")?)?],
        Place::AllNodes => lab.nodes().iter().map(Node::machine).collect(),
        Place::Backends => lab
            .machines()
            .filter(|machine| machine.name().starts_with("web"))
            .collect(),
    };
    eprintln!(
        "{} {name} on {:?}",
        jiff::Timestamp::now(),
        machines
            .iter()
            .map(|machine| machine.name())
            .collect::<Vec<_>>()
    );
    machines.iter().try_for_each(|machine| cause(machine))?;
    let began = Instant::now();
    let are_served = || clients.iter().all(|client| client.answered_since(began));
    let is_well = |node: &&Node| {
        node.status().is_ok_and(|status| {
            status["problems"]
                .as_array()
                .is_some_and(|all| all.iter().all(is_note))
        })
    };
    // A VIP that serves anything isn't moved on a guess. The kernel still forwards with this fault.
    let may_stay = || {
        let serves_some = clients.iter().any(|client| client.answered_since(began));
        place != Place::Holder || name == SEEN_ONLY_AT_VIP && serves_some
    };
    let is_noticed =
        || are_served() || may_stay() && !lab.nodes().iter().any(|node| is_well(&node));
    let mut limit = NOTICE_LIMIT * factor;
    if name == LOSES_BACKENDS && place == Place::Holder {
        limit += Duration::from_secs(60);
    }
    if !holds_within(limit, is_noticed) {
        let well: Vec<&str> = lab.nodes().iter().filter(is_well).map(Node::name).collect();
        let explanation = lab.nodes()[0].command().args(["explain", "v1"]).succeed()?;
        return Err(format!(
            "{name}: clients are not served, and the status is 0 on {well:?}\n{explanation}"
        )
        .into());
    }
    eprintln!(
        "{} after {:?}",
        if are_served() { "served" } else { "degraded" },
        began.elapsed()
    );
    holds_within(
        (NOTICE_LIMIT * factor)
            .saturating_sub(began.elapsed())
            .min(NOTICE_LIMIT),
        are_served,
    );
    if factor == 1 && holds_within(WATCH_TIME, || !is_noticed()) {
        return Err(
            format!("{name}: the status is 0 again, although clients are not served").into(),
        );
    }

    machines.iter().try_for_each(|machine| repair(machine))?;
    let repaired = Instant::now();
    let succeeds = |node: &Node| node.command().arg("status").succeed().is_ok();
    if !holds_within(RECOVERY_LIMIT * factor, || {
        if !SEEN_ON_BACKUPS.contains(&name) {
            // The next round repeats a command that has failed.
            let _ = lab.nodes().iter().try_for_each(move_avoided_vips_back);
        }
        lab.nodes()
            .iter()
            .all(|node| is_well(&node) && succeeds(node))
    }) {
        lab.nodes()
            .iter()
            .try_for_each(|node| node.command().arg("status").succeed().map(drop))?;
        return Err(
            format!("{name}: the status was degraded for too long after the repair").into(),
        );
    }
    eprintln!("well {:?} after the repair", repaired.elapsed());
    Ok(())
}

/// Follows the hint of `path_avoided`.
fn move_avoided_vips_back(node: &Node) -> Outcome {
    let status = node.status()?;
    let problems = crate::support::problems::reports(&status).into_iter();
    for problem in problems.filter(|problem| problem["kind"] == "path_avoided") {
        let vip = problem["subject"]
            .as_str()
            .ok_or("the problem has no subject")?;
        if problem["hint"]
            .as_str()
            .is_some_and(|hint| hint.contains(&format!("move {vip} {}", node.name())))
        {
            node.command().args(["move", vip, node.name()]).succeed()?;
            node.command().args(["move", vip, "--home"]).succeed()?;
        }
    }
    Ok(())
}

fn is_note(problem: &serde_json::Value) -> bool {
    let kind =
        serde_json::from_value::<chinthe_report::status::ProblemKind>(problem["kind"].clone());
    kind.is_ok_and(|kind| !kind.degrades())
}

fn ip(machine: &Machine, arguments: &[&str]) -> Outcome {
    machine.command("ip").args(arguments).succeed()?;
    Ok(())
}

/// The limit of tracked connections. Without the file, the kernel tracks none.
fn table_size() -> Result<u32, std::num::ParseIntError> {
    fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_max")
        .map_or(Ok(u32::MAX), |text| text.trim().parse())
}

/// Adds entries of UDP sessions until the kernel's table is full. conntrack(8) would need minutes.
fn fill_table(machine: &Machine) -> Outcome {
    const NESTED: u16 = 0x8000;
    let attribute = |kind: u16, value: &[u8]| {
        let mut bytes = [
            &(value.len() as u16 + 4).to_ne_bytes(),
            &kind.to_ne_bytes(),
            value,
        ]
        .concat();
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    };
    let tuple = |kind: u16, from: Ipv4Addr, to: Ipv4Addr| {
        let addresses = [attribute(1, &from.octets()), attribute(2, &to.octets())].concat();
        let ports = [
            attribute(1, &[17]),
            attribute(2, &[0, 9]),
            attribute(3, &[0, 9]),
        ]
        .concat();
        attribute(
            NESTED | kind,
            &[
                attribute(NESTED | 1, &addresses),
                attribute(NESTED | 2, &ports),
            ]
            .concat(),
        )
    };
    // The kernel makes room by removing entries without answers, so these have the status
    // "assured". They last 40 s.
    let first = Ipv4Addr::new(100, 64, 0, 0);
    let server = Ipv4Addr::new(198, 51, 100, 1);
    let status = attribute(3, &14_u32.to_be_bytes());
    let timeout = attribute(7, &40_u32.to_be_bytes());
    let body = [
        vec![2, 0, 0, 0],
        tuple(1, first, server),
        tuple(2, server, first),
        status,
        timeout,
    ]
    .concat();
    let header = [
        &(body.len() as u32 + 16).to_ne_bytes()[..],
        &0x100_u16.to_ne_bytes(),
        &0x601_u16.to_ne_bytes(),
        &[0; 8],
    ];
    let mut message = [header.concat(), body].concat();
    let places: Vec<usize> = (0..message.len())
        .filter(|at| message[*at..].starts_with(&first.octets()))
        .collect();
    let kernel = machine.namespace().within(|| {
        Ok(socket(
            AddressFamily::NETLINK,
            SocketType::RAW,
            Some(NETFILTER),
        )?)
    })?;
    for number in 0..table_size()? {
        for at in &places {
            message[*at..at + 4].copy_from_slice(&(first.to_bits() + number).to_be_bytes());
        }
        send(&kernel, &message, SendFlags::empty()).map_err(io::Error::from)?;
    }
    Ok(())
}
