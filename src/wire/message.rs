//! Messages between nodes as bytes. They are the body of a sealed envelope.
//!
//! ```text
//!  | version 1 | kind 1 | fields of this kind … |
//! ```
//!
//! Numbers are big-endian. A duration is a number of microseconds in four bytes. A text has its
//! length in one byte in front, a list the number of its items in two. Bytes after the last known
//! field are ignored, so that a newer version can add fields.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use strum::VariantArray;

use crate::seal::Reject;
use chinthe_core::timing::LONGEST_HANG_TIMEOUT;
use chinthe_core::{
    Abilities, Advertisement, Cause, Findings, Grant, Holder, Incarnation, LastSeen, Mac, MemberId,
    Message, Objection, PathFailure, PortId, Reason, RequestedAddress, Resignation, Verdict,
    VipAdvertisement, VipId, VipState, VoteRequest, Voters,
};

const VERSION: u8 = 5;

/// The longest list. Items beyond it are not sent.
pub const MAX_ITEMS: usize = 2048;
/// The longest text in bytes. A longer one is sent without its end.
const MAX_TEXT: usize = 63;
/// The shortest and the longest advertisement interval that a node accepts from another.
const MIN_INTERVAL: Duration = Duration::from_millis(1);
const MAX_INTERVAL: Duration = Duration::from_secs(60);
/// The time since something that never happened. Longer times can't be sent either.
const NEVER: Duration = Duration::from_micros(u32::MAX as u64);
/// The broadcast sequence number of an advertisement that has none.
const NO_BROADCAST: u64 = u64::MAX;

const ADVERTISEMENT: u8 = 1;
const QUERY: u8 = 2;
const RESIGNATION: u8 = 3;
const ACKNOWLEDGEMENT: u8 = 4;
const VOTE_REQUEST: u8 = 5;
const GRANT: u8 = 6;

/// Encodes a message.
pub fn encode(message: &Message) -> Vec<u8> {
    let mut out = Vec::with_capacity(256);
    out.push(VERSION);
    match message {
        Message::Advertisement(advertisement) => {
            out.push(ADVERTISEMENT);
            put_advertisement(&mut out, advertisement);
        }
        Message::Query => out.push(QUERY),
        Message::Resignation(resignation) => {
            out.push(RESIGNATION);
            out.extend(resignation.id.to_be_bytes());
            out.extend(resignation.vip.0.to_be_bytes());
            out.extend(resignation.term.to_be_bytes());
            out.push(u8::from(resignation.successor.is_some()));
            out.extend(resignation.successor.map_or(0, |id| id.0).to_be_bytes());
        }
        Message::Acknowledgement(id) => {
            out.push(ACKNOWLEDGEMENT);
            out.extend(id.to_be_bytes());
        }
        Message::VoteRequest(request) => {
            out.push(VOTE_REQUEST);
            out.extend(request.requested_at.to_be_bytes());
            put_duration(&mut out, request.valid_for);
            put_voters(&mut out, &request.voters);
            put_list(&mut out, &request.addresses, |out, requested| {
                put_address(out, requested.address);
                out.extend(requested.vip.0.to_be_bytes());
                out.extend(requested.term.to_be_bytes());
            });
            put_list(&mut out, &request.unused, |out, address| {
                put_address(out, *address);
            });
        }
        Message::Grant(grant) => {
            out.push(GRANT);
            out.extend(grant.requested_at.to_be_bytes());
            put_duration(&mut out, grant.valid_for);
            put_list(&mut out, &grant.other_lists, put_voters);
            put_list(&mut out, &grant.addresses, |out, address| {
                put_address(out, *address);
            });
        }
    }
    out
}

/// Decodes a message. It is [malformed](Reject::Malformed) if it has another version, is too short,
/// or has a field out of its range.
pub fn decode(body: &[u8]) -> Result<Message, Reject> {
    let mut input = Input(body);
    if input.u8()? != VERSION {
        return Err(Reject::Malformed);
    }
    Ok(match input.u8()? {
        ADVERTISEMENT => Message::Advertisement(take_advertisement(&mut input)?),
        QUERY => Message::Query,
        RESIGNATION => {
            let id = input.u32()?;
            let vip = VipId(input.u64()?);
            let term = input.u32()?;
            let has_successor = input.bool()?;
            let successor = MemberId(input.u64()?);
            Message::Resignation(Resignation {
                id,
                vip,
                term,
                successor: has_successor.then_some(successor),
            })
        }
        ACKNOWLEDGEMENT => Message::Acknowledgement(input.u32()?),
        VOTE_REQUEST => Message::VoteRequest(VoteRequest {
            requested_at: input.u64()?,
            valid_for: input.duration()?,
            voters: take_voters(&mut input)?,
            addresses: input.list(|input| {
                Ok(RequestedAddress {
                    address: input.address()?,
                    vip: VipId(input.u64()?),
                    term: input.u32()?,
                })
            })?,
            unused: input.list(Input::address)?,
        }),
        GRANT => Message::Grant(Grant {
            requested_at: input.u64()?,
            valid_for: input.duration()?,
            other_lists: input.list(take_voters)?,
            addresses: input.list(Input::address)?,
        }),
        _other => return Err(Reject::Malformed),
    })
}

fn put_advertisement(out: &mut Vec<u8>, advertisement: &Advertisement) {
    out.extend(advertisement.sequence.to_be_bytes());
    out.extend(
        advertisement
            .broadcast_sequence
            .unwrap_or(NO_BROADCAST)
            .to_be_bytes(),
    );
    put_text(out, &advertisement.name);
    put_text(out, &advertisement.version);
    out.extend(advertisement.config);
    put_duration(out, advertisement.interval);
    put_duration(out, advertisement.hang_timeout);
    out.extend(advertisement.wall_clock.to_be_bytes());
    out.push(u8::from(advertisement.leaving));
    out.extend(advertisement.guard.0);
    out.push(u8::from(advertisement.guard_runs));
    out.extend(advertisement.usable_services.to_be_bytes());
    put_list(out, &advertisement.vips, put_vip);
    put_list(out, &advertisement.last_seen, |out, seen| {
        out.extend(seen.member.0.to_be_bytes());
        put_address(out, seen.address);
        put_duration(out, seen.age);
    });
    let Advertisement {
        abilities,
        findings,
        ..
    } = advertisement;
    out.push(abilities.default_routes);
    out.extend([abilities.awaits_check, abilities.is_busy].map(u8::from));
    put_ports(out, abilities.closed_ports.as_ref());
    put_ports(out, Some(&abilities.served_ports));
    put_list(out, &findings.closed_ports, |out, (member, ports)| {
        out.extend(member.0.to_be_bytes());
        put_ports(out, ports.as_ref());
    });
    put_list(out, &findings.failed_checks, |out, (member, port)| {
        out.extend(member.0.to_be_bytes());
        out.extend(port.0.to_be_bytes());
    });
    put_voters(out, &advertisement.voters);
    out.push(u8::from(advertisement.can_vote));
}

fn put_voters(out: &mut Vec<u8>, voters: &Voters) {
    put_list(out, voters.ids(), |out, id| out.extend(id.0.to_be_bytes()));
}

fn take_voters(input: &mut Input<'_>) -> Result<Voters, Reject> {
    let ids = input.list(|input| Ok(MemberId(input.u64()?)))?;
    Ok(ids.into_iter().collect())
}

/// Writes whether the ports are known, and their list.
fn put_ports(out: &mut Vec<u8>, ports: Option<&BTreeSet<PortId>>) {
    out.push(ports.is_some().into());
    put_list(
        out,
        &ports.into_iter().flatten().collect::<Vec<_>>(),
        |out, port| {
            out.extend(port.0.to_be_bytes());
        },
    );
}

fn take_ports(input: &mut Input<'_>) -> Result<Option<BTreeSet<PortId>>, Reject> {
    let is_known = input.bool()?;
    let ports = input.list(|input| Ok(PortId(input.u32()?)))?;
    Ok(is_known.then(|| ports.into_iter().collect()))
}

fn take_advertisement(input: &mut Input<'_>) -> Result<Advertisement, Reject> {
    let advertisement = Advertisement {
        sequence: input.u64()?,
        broadcast_sequence: Some(input.u64()?).filter(|sequence| *sequence != NO_BROADCAST),
        name: input.text()?,
        version: input.text()?,
        config: input.bytes()?,
        interval: input.duration()?,
        hang_timeout: input.duration()?.min(LONGEST_HANG_TIMEOUT),
        wall_clock: input.u64()?,
        leaving: input.bool()?,
        guard: Incarnation(input.bytes()?),
        guard_runs: input.bool()?,
        usable_services: input.u16()?,
        vips: input.list(take_vip)?,
        last_seen: input.list(|input| {
            Ok(LastSeen {
                member: MemberId(input.u64()?),
                address: input.address()?,
                age: input.duration()?,
            })
        })?,
        abilities: Abilities {
            default_routes: input.u8()?,
            awaits_check: input.bool()?,
            is_busy: input.bool()?,
            closed_ports: take_ports(input)?,
            served_ports: take_ports(input)?.unwrap_or_default(),
        },
        findings: Findings {
            closed_ports: input.list(|input| Ok((MemberId(input.u64()?), take_ports(input)?)))?,
            failed_checks: input
                .list(|input| Ok((MemberId(input.u64()?), PortId(input.u32()?))))?,
        },
        voters: take_voters(input)?,
        can_vote: input.bool()?,
    };
    let is_valid = (MIN_INTERVAL..=MAX_INTERVAL).contains(&advertisement.interval);
    if is_valid {
        Ok(advertisement)
    } else {
        Err(Reject::Malformed)
    }
}

fn put_vip(out: &mut Vec<u8>, vip: &VipAdvertisement) {
    out.extend(vip.vip.0.to_be_bytes());
    out.push(vip.state as u8);
    out.push(vip.effective_priority);
    let held_for = u32::try_from(vip.held_for.as_millis() / 100).unwrap_or(u32::MAX);
    // The first flag is the lowest bit.
    let flags = [
        vip.position > 0,
        held_for > 0,
        vip.claims,
        vip.objection.is_some(),
        vip.reported_holder.is_some(),
        vip.address_answered,
        vip.pinned,
        vip.neighbour.is_some(),
    ];
    out.push(
        flags
            .iter()
            .rev()
            .fold(0, |byte, flag| byte << 1 | u8::from(*flag)),
    );
    out.extend(vip.term.to_be_bytes());
    out.extend(vip.mac.0);
    if vip.position > 0 {
        out.extend(vip.position.to_be_bytes());
    }
    if held_for > 0 {
        out.extend(held_for.to_be_bytes());
    }
    if let Some(holder) = vip.reported_holder {
        out.extend(holder.member.0.to_be_bytes());
        out.extend(holder.term.to_be_bytes());
    }
    out.extend(vip.reached_backends.to_be_bytes());
    put_duration(out, vip.backends_reached_ago.unwrap_or(NEVER));
    if let Some(address) = vip.neighbour {
        put_address(out, address);
    }
    out.push(vip.obstacle.map_or(0, |cause| cause as u8 + 1));
    // One bit for the ring, two each for the path checks and for their failure, and one each for
    // the share, the start and the comparison.
    let failure = vip.path_failure.map_or(0, |failure| failure as u8 + 1);
    let last_bits =
        u8::from(vip.serves) << 5 | u8::from(vip.starting) << 6 | u8::from(vip.is_worse) << 7;
    out.push(u8::from(vip.in_ring) | (vip.path as u8) << 1 | failure << 3 | last_bits);
    // Two bits for the gateway, and one that shows whether a number of connections follows.
    let gateway = vip
        .reaches_gateway
        .map_or(0, |answers| u8::from(answers) + 1);
    out.push(gateway | u8::from(vip.draining_connections.is_some()) << 2);
    out.extend(
        vip.draining_connections
            .into_iter()
            .flat_map(u32::to_be_bytes),
    );
    out.push(vip.restraint.map_or(0, |reason| reason as u8 + 1));
    if let Some(Objection {
        candidate,
        reason,
        seconds,
    }) = vip.objection
    {
        out.extend(candidate.0.to_be_bytes());
        out.push(reason as u8);
        out.extend(seconds.to_be_bytes());
    }
}

fn take_vip(input: &mut Input<'_>) -> Result<VipAdvertisement, Reject> {
    let vip = VipId(input.u64()?);
    let state = *VipState::VARIANTS
        .get(usize::from(input.u8()?))
        .ok_or(Reject::Malformed)?;
    let effective_priority = input.u8()?;
    if effective_priority == 0 {
        return Err(Reject::Malformed);
    }
    let flags = input.u8()?;
    let [
        has_position,
        is_held,
        claims,
        has_objection,
        has_holder,
        address_answered,
        pinned,
        has_neighbour,
    ] = [0, 1, 2, 3, 4, 5, 6, 7].map(|bit| flags >> bit & 1 == 1);
    let term = input.u32()?;
    let mac = Mac(input.bytes()?);
    let position = if has_position { input.u16()? } else { 0 };
    let held_for = Duration::from_millis(100) * if is_held { input.u32()? } else { 0 };
    let reported_holder = if has_holder {
        Some(Holder {
            member: MemberId(input.u64()?),
            term: input.u32()?,
        })
    } else {
        None
    };
    let reached_backends = input.u16()?;
    let backends_reached_ago = Some(input.duration()?).filter(|age| *age < NEVER);
    let neighbour = if has_neighbour {
        Some(input.address()?)
    } else {
        None
    };
    let obstacle = match input.u8()? {
        0 => None,
        // A newer version may have more causes.
        number => Some(
            Cause::VARIANTS
                .get(usize::from(number) - 1)
                .copied()
                .unwrap_or(Cause::Ineligible),
        ),
    };
    let more = input.u8()?;
    let in_ring = more & 1 == 1;
    let path = verdict(more >> 1 & 3);
    let serves = more >> 5 & 1 == 1;
    let path_failure = [
        None,
        Some(PathFailure::Unresolved),
        Some(PathFailure::Avoided),
        None,
    ][usize::from(more >> 3 & 3)];
    let last = input.u8()?;
    let reaches_gateway = (last & 3).checked_sub(1).map(|answers| answers > 0);
    let draining_connections = (last >> 2 & 1 == 1).then(|| input.u32()).transpose()?;
    let restraint = input.u8()?.checked_sub(1).map(reason);
    let objection = if has_objection {
        Some(Objection {
            candidate: MemberId(input.u64()?),
            reason: reason(input.u8()?),
            seconds: input.u16()?,
        })
    } else {
        None
    };
    Ok(VipAdvertisement {
        vip,
        state,
        effective_priority,
        position,
        restraint,
        term,
        mac,
        held_for,
        pinned,
        claims,
        starting: more >> 6 & 1 == 1,
        is_worse: more >> 7 == 1,
        reaches_gateway,
        reported_holder,
        address_answered,
        reached_backends,
        backends_reached_ago,
        neighbour,
        in_ring,
        draining_connections,
        serves,
        path,
        path_failure,
        obstacle,
        objection,
    })
}

/// A newer version may have more reasons.
fn reason(number: u8) -> Reason {
    Reason::VARIANTS
        .get(usize::from(number))
        .copied()
        .unwrap_or(Reason::Pending)
}

fn verdict(number: u8) -> Verdict {
    Verdict::VARIANTS
        .get(usize::from(number))
        .copied()
        .unwrap_or_default()
}

/// Writes the length of an address, which is 4 or 16, and its bytes.
fn put_address(out: &mut Vec<u8>, address: IpAddr) {
    let octets = super::octets(address);
    out.push(octets.len() as u8);
    out.extend(octets);
}

fn put_list<T>(out: &mut Vec<u8>, items: &[T], put_item: impl Fn(&mut Vec<u8>, &T)) {
    let items = &items[..items.len().min(MAX_ITEMS)];
    out.extend((items.len() as u16).to_be_bytes());
    for item in items {
        put_item(out, item);
    }
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    let mut length = text.len().min(MAX_TEXT);
    while !text.is_char_boundary(length) {
        length -= 1;
    }
    out.push(length as u8);
    out.extend(&text.as_bytes()[..length]);
}

fn put_duration(out: &mut Vec<u8>, duration: Duration) {
    out.extend(
        u32::try_from(duration.as_micros())
            .unwrap_or(u32::MAX)
            .to_be_bytes(),
    );
}

/// The bytes that are not decoded yet.
struct Input<'a>(&'a [u8]);

impl Input<'_> {
    fn bytes<const N: usize>(&mut self) -> Result<[u8; N], Reject> {
        let (bytes, rest) = self.0.split_first_chunk().ok_or(Reject::Malformed)?;
        self.0 = rest;
        Ok(*bytes)
    }

    fn u8(&mut self) -> Result<u8, Reject> {
        self.bytes().map(u8::from_be_bytes)
    }

    fn u16(&mut self) -> Result<u16, Reject> {
        self.bytes().map(u16::from_be_bytes)
    }

    fn u32(&mut self) -> Result<u32, Reject> {
        self.bytes().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Result<u64, Reject> {
        self.bytes().map(u64::from_be_bytes)
    }

    fn bool(&mut self) -> Result<bool, Reject> {
        self.u8().map(|byte| byte != 0)
    }

    fn address(&mut self) -> Result<IpAddr, Reject> {
        match self.u8()? {
            4 => self.bytes::<4>().map(IpAddr::from),
            16 => self.bytes::<16>().map(IpAddr::from),
            _other => Err(Reject::Malformed),
        }
    }

    fn duration(&mut self) -> Result<Duration, Reject> {
        self.u32()
            .map(|microseconds| Duration::from_micros(microseconds.into()))
    }

    fn text(&mut self) -> Result<String, Reject> {
        let length = usize::from(self.u8()?);
        let (text, rest) = self.0.split_at_checked(length).ok_or(Reject::Malformed)?;
        self.0 = rest;
        let text = std::str::from_utf8(text).map_err(|_| Reject::Malformed)?;
        let is_valid = length <= MAX_TEXT && !text.chars().any(char::is_control);
        if is_valid {
            Ok(text.into())
        } else {
            Err(Reject::Malformed)
        }
    }

    fn list<T>(
        &mut self,
        take_item: impl Fn(&mut Self) -> Result<T, Reject>,
    ) -> Result<Vec<T>, Reject> {
        let count = usize::from(self.u16()?);
        if count > MAX_ITEMS {
            return Err(Reject::Malformed);
        }
        (0..count).map(|_| take_item(self)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn voters() -> Voters {
        [3, 5, 9].map(MemberId).into_iter().collect()
    }

    fn advertisement() -> Advertisement {
        Advertisement {
            sequence: 7,
            broadcast_sequence: Some(5),
            name: "ha1".into(),
            version: "0.1.0".into(),
            config: [1, 2, 3, 4, 5, 6, 7, 8],
            interval: Duration::from_millis(100),
            wall_clock: 1_700_000_000_000,
            leaving: false,
            guard: Incarnation([9; 16]),
            guard_runs: true,
            abilities: Abilities {
                default_routes: 2,
                closed_ports: Some([PortId(7)].into()),
                awaits_check: false,
                served_ports: [PortId(8)].into(),
                is_busy: true,
            },
            usable_services: 0,
            voters: voters(),
            can_vote: true,
            findings: Findings {
                closed_ports: vec![(MemberId(9), None)],
                failed_checks: vec![(MemberId(9), PortId(8))],
            },
            hang_timeout: Duration::from_millis(250),
            vips: vec![VipAdvertisement {
                vip: VipId(42),
                state: VipState::Active,
                effective_priority: 103,
                restraint: Some(Reason::PreemptDelay),
                position: 513,
                term: 4,
                mac: Mac([2, 0, 0, 0, 0, 1]),
                held_for: Duration::from_millis(12_300),
                claims: true,
                pinned: true,
                reported_holder: Some(Holder {
                    member: MemberId(3),
                    term: 3,
                }),
                address_answered: true,
                starting: false,
                is_worse: true,
                reaches_gateway: Some(false),
                reached_backends: 300,
                backends_reached_ago: Some(Duration::from_millis(7)),
                neighbour: Some("2001:db8::7".parse().expect("an address")),
                in_ring: true,
                draining_connections: None,
                serves: true,
                path: Verdict::Down,
                path_failure: Some(PathFailure::Avoided),
                obstacle: Some(Cause::LinkDown),
                objection: Some(Objection {
                    candidate: MemberId(9),
                    reason: Reason::FailbackDelayed,
                    seconds: 30,
                }),
            }],
            last_seen: ["192.0.2.1", "2001:db8::1"]
                .map(|address| LastSeen {
                    member: MemberId(5),
                    address: address.parse().expect("an address"),
                    age: Duration::from_micros(1234),
                })
                .into(),
        }
    }

    fn request() -> Message {
        Message::VoteRequest(VoteRequest {
            requested_at: 1 << 40,
            valid_for: Duration::from_millis(500),
            voters: voters(),
            addresses: vec![RequestedAddress {
                address: [192, 0, 2, 2].into(),
                vip: VipId(2),
                term: 3,
            }],
            unused: vec![[192, 0, 2, 4].into()],
        })
    }

    /// Add new examples at the end: the stored messages have this order.
    fn examples() -> Vec<Message> {
        vec![
            Message::Advertisement(advertisement()),
            Message::Advertisement(Advertisement {
                broadcast_sequence: None,
                leaving: true,
                vips: vec![],
                last_seen: vec![],
                ..advertisement()
            }),
            Message::Advertisement(Advertisement {
                vips: vec![VipAdvertisement {
                    reported_holder: None,
                    position: 0,
                    restraint: None,
                    backends_reached_ago: None,
                    neighbour: None,
                    in_ring: false,
                    draining_connections: None,
                    serves: false,
                    path: Verdict::Unknown,
                    path_failure: None,
                    obstacle: None,
                    objection: None,
                    ..advertisement().vips[0]
                }],
                ..advertisement()
            }),
            Message::Query,
            Message::Resignation(Resignation {
                id: 1,
                vip: VipId(2),
                term: 3,
                successor: Some(MemberId(0)),
            }),
            Message::Resignation(Resignation {
                id: u32::MAX,
                vip: VipId(2),
                term: 3,
                successor: None,
            }),
            Message::Acknowledgement(77),
            request(),
            Message::Grant(Grant {
                requested_at: u64::MAX,
                valid_for: Duration::from_millis(500),
                other_lists: vec![voters()],
                addresses: vec![
                    [192, 0, 2, 2].into(),
                    [0x2001, 0xdb8, 0, 0, 0, 0, 0, 3].into(),
                ],
            }),
        ]
    }

    #[test]
    fn each_message_is_decoded_as_it_was_encoded() {
        for message in examples() {
            assert_eq!(decode(&encode(&message)), Ok(message));
        }
    }

    #[test]
    fn a_node_can_advertise_that_it_is_starting() {
        let mut advertisement = advertisement();
        advertisement.vips[0].starting = true;
        let message = Message::Advertisement(advertisement);
        assert_eq!(decode(&encode(&message)), Ok(message));
    }

    /// That version reads a message of this one if the new bytes only follow the old ones.
    #[test]
    fn the_messages_of_version_0_2_0_are_read_and_written() {
        let hex = |message: &Message| {
            encode(message)
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect()
        };
        let present: Vec<String> = examples().iter().map(hex).collect();
        let stored = include_str!("../../tests/versions/0.3.0/messages.txt");
        assert!(!stored.is_empty() && stored.lines().count() <= present.len());
        for ((old, new), message) in stored.lines().zip(&present).zip(examples()) {
            assert!(
                new.starts_with(old),
                "the present messages are:\n{}",
                present.join("\n")
            );
            let bytes = (0..old.len())
                .step_by(2)
                .map(|at| u8::from_str_radix(&old[at..at + 2], 16).unwrap());
            assert_eq!(decode(&bytes.collect::<Vec<u8>>()), Ok(message));
        }
    }

    #[test]
    fn an_incomplete_message_is_malformed() {
        for message in [Message::Advertisement(advertisement()), request()] {
            let bytes = encode(&message);
            for length in 0..bytes.len() {
                assert_eq!(
                    decode(&bytes[..length]),
                    Err(Reject::Malformed),
                    "{length} bytes"
                );
            }
        }
    }

    #[test]
    fn additional_fields_of_a_newer_version_are_ignored() {
        let mut bytes = encode(&Message::Advertisement(advertisement()));
        bytes.extend([1, 2, 3]);
        assert_eq!(decode(&bytes), Ok(Message::Advertisement(advertisement())));
    }

    #[test]
    fn the_numbers_of_states_and_causes_do_not_change() {
        let states: Vec<&str> = VipState::VARIANTS.iter().map(Into::into).collect();
        assert_eq!(states, ["initialize", "backup", "active"]);
        let causes: Vec<&str> = Cause::VARIANTS.iter().map(Into::into).collect();
        assert_eq!(
            causes[..20].join(" "),
            "ready vacant holder_silent resignation priority moved ineligible link_down without_address \
             address_refused clients_unreachable isolated conflict no_majority hold_expired guard_lost \
             address_removed drain shutdown group"
        );
    }

    #[test]
    fn another_version_is_refused() {
        assert_eq!(decode(&[VERSION, QUERY]), Ok(Message::Query));
        assert_eq!(decode(&[2, QUERY]), Err(Reject::Malformed));
    }

    #[test]
    fn priority_0_and_an_interval_of_0_are_refused() {
        let mut none = advertisement();
        none.vips[0].effective_priority = 0;
        assert_eq!(
            decode(&encode(&Message::Advertisement(none))),
            Err(Reject::Malformed)
        );
        let zero = Advertisement {
            interval: Duration::ZERO,
            ..advertisement()
        };
        assert_eq!(
            decode(&encode(&Message::Advertisement(zero))),
            Err(Reject::Malformed)
        );
    }

    proptest! {
        #[test]
        fn random_bytes_are_decoded_without_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..512)) {
            let _ = decode(&bytes);
        }

        #[test]
        fn a_changed_message_is_decoded_without_a_panic(at in 0usize..150, value: u8, cut in 0usize..150) {
            let mut bytes = encode(&Message::Advertisement(advertisement()));
            let length = bytes.len();
            bytes[at % length] = value;
            bytes.truncate(length - cut % length);
            if let Ok(message) = decode(&bytes) {
                prop_assert_eq!(decode(&encode(&message)), Ok(message));
            }
        }
    }

    #[test]
    fn an_advertisement_has_the_number_of_draining_connections() {
        let message = Message::Advertisement(Advertisement {
            vips: vec![VipAdvertisement {
                effective_priority: 100,
                reaches_gateway: Some(true),
                draining_connections: Some(70_000),
                ..VipAdvertisement::default()
            }],
            ..advertisement()
        });
        assert_eq!(decode(&encode(&message)), Ok(message));
    }
}
