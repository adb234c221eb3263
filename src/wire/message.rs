//! Messages between nodes as bytes. They are the body of a sealed envelope.
//!
//! ```text
//!  | version | the entries of the VIPs, if it is an advertisement | the message | extensions |
//!  each extension: | tag | length | value |
//! ```
//!
//! All parts are encoded with postcard. A reader skips each extension whose tag it doesn't have, and
//! uses the default for a missing one. So a later version can add extensions to any message, or leave
//! some out, without a new [`VERSION`].

use std::net::IpAddr;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use strum::VariantArray;

use crate::loads;
use crate::seal::Reject;
use chinthe_model::timing::LONGEST_HANG_TIMEOUT;
use chinthe_model::{
    Advertisement, Cause, Extension, Fitness, HandOverRefusal, Holder, Mac, MemberId, Message,
    Reason, Verdict, VipAdvertisement, VipId, VipState,
};

/// The version of the format. Nodes with different ones can't work in one cluster.
pub const VERSION: u8 = 7;

// The tags of the fields of [`Extension`]. Never use a tag again for something else.
const LISTENERS: u16 = 1;
const OTHER_ADDRESS: u16 = 2;
const ONLY_MULTICAST_FROM: u16 = 3;
const DRAINED_BACKENDS: u16 = 4;
const UNSTEADY_SERVICES: u16 = 10;
const NEWEST_GENERATION: u16 = 11;
const FILE_GENERATIONS: u16 = 12;
const BACKEND_LOADS: u16 = 13;
const STEADY_BACKENDS: u16 = 16;
const LOST_BACKENDS: u16 = 17;
const WALL_CLOCK_MICROSECONDS: u16 = 19;
const BACKEND_LOAD_DETAILS: u16 = 20;
const WRITERS: u16 = 24;

/// The longest name or version in bytes.
const MAX_TEXT: usize = 63;
/// The shortest and the longest advertisement interval that a node accepts from another.
const MIN_INTERVAL: Duration = Duration::from_millis(1);
const MAX_INTERVAL: Duration = Duration::from_secs(60);
/// The unit in which the age of a hold is sent.
const TENTH: Duration = Duration::from_millis(100);

/// The number of single bits in [`Entry::flags`].
const FLAGS: usize = 16;

/// Encodes a message.
pub fn encode(message: &Message) -> Vec<u8> {
    let Message::Advertisement(advertisement) = message else {
        return to_bytes(&(VERSION, Vec::<Entry>::new(), message));
    };
    let entries: Vec<Entry> = advertisement.vips.iter().map(Entry::pack).collect();
    let mut bytes = to_bytes(&(VERSION, entries, message));
    let Extension {
        listeners,
        other_address,
        only_multicast_from,
        drained_backends,
        unsteady_services,
        newest_generation,
        file_generations,
        backend_loads,
        steady_backends,
        lost_backends,
        writers,
    } = &advertisement.extension;
    add_extension(&mut bytes, LISTENERS, listeners);
    add_extension(&mut bytes, OTHER_ADDRESS, other_address);
    add_extension(&mut bytes, ONLY_MULTICAST_FROM, only_multicast_from);
    add_extension(&mut bytes, DRAINED_BACKENDS, drained_backends);
    add_extension(&mut bytes, UNSTEADY_SERVICES, unsteady_services);
    add_extension(&mut bytes, NEWEST_GENERATION, newest_generation);
    add_extension(&mut bytes, FILE_GENERATIONS, file_generations);
    let (load_counts, load_details) = loads::split(backend_loads);
    add_extension(&mut bytes, BACKEND_LOADS, &load_counts);
    add_extension(&mut bytes, STEADY_BACKENDS, steady_backends);
    add_extension(&mut bytes, LOST_BACKENDS, lost_backends);
    add_extension(
        &mut bytes,
        WALL_CLOCK_MICROSECONDS,
        &advertisement.wall_clock_microseconds,
    );
    add_extension(&mut bytes, BACKEND_LOAD_DETAILS, &load_details);
    add_extension(&mut bytes, WRITERS, writers);
    bytes
}

fn to_bytes(value: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(value).expect("postcard has all types of a message")
}

fn add_extension<T: Serialize + Default + PartialEq>(bytes: &mut Vec<u8>, tag: u16, value: &T) {
    if *value != T::default() {
        bytes.extend(to_bytes(&(tag, to_bytes(value))));
    }
}

fn read_extensions(mut bytes: &[u8], advertisement: &mut Advertisement) -> Result<(), Reject> {
    /// A value that only a later version can read counts as missing.
    fn read<T: DeserializeOwned + Default>(value: &[u8]) -> T {
        postcard::from_bytes(value).unwrap_or_default()
    }
    let extension = &mut advertisement.extension;
    let (mut load_counts, mut load_details) = Default::default();
    while !bytes.is_empty() {
        let ((tag, value), rest) =
            postcard::take_from_bytes(bytes).map_err(|_| Reject::Malformed)?;
        match tag {
            LISTENERS => extension.listeners = read(value),
            OTHER_ADDRESS => extension.other_address = read(value),
            ONLY_MULTICAST_FROM => extension.only_multicast_from = read(value),
            DRAINED_BACKENDS => extension.drained_backends = read(value),
            UNSTEADY_SERVICES => extension.unsteady_services = read(value),
            NEWEST_GENERATION => extension.newest_generation = read(value),
            FILE_GENERATIONS => extension.file_generations = read(value),
            BACKEND_LOADS => load_counts = read(value),
            BACKEND_LOAD_DETAILS => load_details = read(value),
            STEADY_BACKENDS => extension.steady_backends = read(value),
            LOST_BACKENDS => extension.lost_backends = read(value),
            WRITERS => extension.writers = read(value),
            WALL_CLOCK_MICROSECONDS => advertisement.wall_clock_microseconds = read(value),
            _unknown => {}
        }
        bytes = rest;
    }
    extension.backend_loads = loads::join(load_counts, load_details);
    Ok(())
}

/// The bytes of a body that follow its version.
fn strip_version(body: &[u8]) -> Result<&[u8], Reject> {
    match body {
        [VERSION, rest @ ..] => Ok(rest),
        [] => Err(Reject::Malformed),
        _ => Err(Reject::Version),
    }
}

/// Decodes a message. Fails with [`Reject::Version`] if it has another version, and with
/// [`Reject::Malformed`] if it is too short or has a field out of its range.
pub fn decode(body: &[u8]) -> Result<Message, Reject> {
    let parts = postcard::take_from_bytes::<(Vec<Entry>, Message)>(strip_version(body)?);
    let ((entries, mut message), rest) = parts.map_err(|_| Reject::Malformed)?;
    if let Message::Advertisement(advertisement) = &mut message {
        advertisement.vips = entries.iter().map(Entry::unpack).collect();
        read_extensions(rest, advertisement)?;
        advertisement.hang_timeout = advertisement.hang_timeout.min(LONGEST_HANG_TIMEOUT);
        if !is_valid(advertisement) {
            return Err(Reject::Malformed);
        }
    }
    Ok(message)
}

/// Encodes the body of a beacon: the version, the sender's own address, and then its advertisement as
/// a message. The source of the packet can be the address of another interface, or a VIP.
pub fn encode_beacon(sender: IpAddr, advertisement: Advertisement) -> Vec<u8> {
    [
        to_bytes(&(VERSION, sender)),
        encode(&Message::Advertisement(advertisement)),
    ]
    .concat()
}

/// Splits the body of a beacon, or its beginning, into the sender's own address and the message.
pub fn split_beacon(body: &[u8]) -> Result<(IpAddr, &[u8]), Reject> {
    postcard::take_from_bytes(strip_version(body)?).map_err(|_| Reject::Malformed)
}

fn is_valid(advertisement: &Advertisement) -> bool {
    let is_printable = |text: &str| text.len() <= MAX_TEXT && !text.contains(char::is_control);
    is_printable(&advertisement.name)
        && is_printable(&advertisement.version)
        && (MIN_INTERVAL..=MAX_INTERVAL).contains(&advertisement.interval)
        && advertisement
            .vips
            .iter()
            .all(|vip| vip.effective_priority > 0)
}

/// A [`VipAdvertisement`] in fewer bytes. In its own form, the advertisement of 500 VIPs would be over
/// a third longer, and a cause or a reason that a newer version has added would make it malformed.
#[derive(Serialize, Deserialize)]
struct Entry {
    /// As bytes, because an id has no leading zeros that postcard could leave out.
    vip: [u8; 8],
    state: VipState,
    effective_priority: u8,
    /// The first flag is the lowest bit.
    flags: u16,
    term: u32,
    mac: Mac,
    position: u16,
    held_for_tenths: u32,
    reported_holder: Option<([u8; 8], u32)>,
    faults: u8,
    faults_from_marks: u8,
    failed_checks: u8,
    base_priority: u8,
    points: i32,
    preempt_delay_milliseconds: u32,
    neighbour: Option<IpAddr>,
    path: Verdict,
    /// The number of a [`Cause`].
    ineligibility: Option<u8>,
    /// The number of a [`Reason`], as in `hand_over_refusal`.
    not_ready: Option<u8>,
    hand_over_refusal: Option<(MemberId, u8, u16)>,
    draining_connections: Option<u32>,
}

impl Entry {
    fn pack(vip: &VipAdvertisement) -> Self {
        let flags: [bool; FLAGS] = [
            vip.claims,
            vip.in_ring,
            vip.serves,
            vip.pinned,
            vip.starting,
            vip.address_answered,
            vip.path_may_serve,
            vip.has_answered,
            vip.is_marked,
            vip.is_full,
            vip.fitness.preempts,
            vip.fitness.is_destination,
            vip.fitness.is_partial,
            vip.fitness.has_extra_fault,
            vip.fitness.has_extra_failed_check,
            vip.fitness.has_older_file,
        ];
        Self {
            vip: vip.vip.0.to_be_bytes(),
            state: vip.state,
            effective_priority: vip.effective_priority,
            flags: flags
                .iter()
                .rev()
                .fold(0, |bits, flag| bits << 1 | u16::from(*flag)),
            term: vip.term,
            mac: vip.mac,
            position: vip.position,
            held_for_tenths: u32::try_from(vip.held_for.as_millis() / TENTH.as_millis())
                .unwrap_or(u32::MAX),
            reported_holder: vip
                .reported_holder
                .map(|holder| (holder.member.0.to_be_bytes(), holder.term)),
            faults: vip.fitness.faults,
            faults_from_marks: vip.fitness.faults_from_marks,
            failed_checks: vip.failed_checks,
            base_priority: vip.fitness.base_priority,
            points: vip.fitness.points,
            preempt_delay_milliseconds: u32::try_from(vip.fitness.preempt_delay.as_millis())
                .unwrap_or(u32::MAX),
            neighbour: vip.neighbour,
            draining_connections: vip.draining_connections,
            path: vip.path,
            ineligibility: vip.ineligibility.map(|cause| cause as u8),
            not_ready: vip.fitness.not_ready.map(|reason| reason as u8),
            hand_over_refusal: vip.hand_over_refusal.map(|hand_over_refusal| {
                (
                    hand_over_refusal.candidate,
                    hand_over_refusal.reason as u8,
                    hand_over_refusal.seconds,
                )
            }),
        }
    }

    fn unpack(&self) -> VipAdvertisement {
        let [
            claims,
            in_ring,
            serves,
            pinned,
            starting,
            address_answered,
            path_may_serve,
            has_answered,
            is_marked,
            is_full,
            preempts,
            is_destination,
            is_partial,
            has_extra_fault,
            has_extra_failed_check,
            has_older_file,
        ] = std::array::from_fn(|bit| self.flags >> bit & 1 == 1);
        // A newer version may have more causes and reasons.
        let cause = |number: u8| {
            *Cause::VARIANTS
                .get(usize::from(number))
                .unwrap_or(&Cause::Ineligible)
        };
        let reason = |number: u8| {
            *Reason::VARIANTS
                .get(usize::from(number))
                .unwrap_or(&Reason::Pending)
        };
        VipAdvertisement {
            vip: VipId(u64::from_be_bytes(self.vip)),
            state: self.state,
            effective_priority: self.effective_priority,
            term: self.term,
            mac: self.mac,
            position: self.position,
            held_for: TENTH * self.held_for_tenths,
            reported_holder: self.reported_holder.map(|(member, term)| Holder {
                member: MemberId(u64::from_be_bytes(member)),
                term,
            }),
            fitness: Fitness {
                faults: self.faults,
                faults_from_marks: self.faults_from_marks,
                has_extra_fault,
                has_extra_failed_check,
                has_older_file,
                base_priority: self.base_priority,
                points: self.points,
                is_destination,
                is_partial,
                preempts,
                preempt_delay: Duration::from_millis(self.preempt_delay_milliseconds.into()),
                not_ready: self.not_ready.map(reason),
            },
            neighbour: self.neighbour,
            draining_connections: self.draining_connections,
            path: self.path,
            ineligibility: self.ineligibility.map(cause),
            hand_over_refusal: self.hand_over_refusal.map(|(candidate, number, seconds)| {
                HandOverRefusal {
                    candidate,
                    reason: reason(number),
                    seconds,
                }
            }),
            claims,
            in_ring,
            serves,
            pinned,
            starting,
            path_may_serve,
            has_answered,
            is_marked,
            is_full,
            address_answered,
            failed_checks: self.failed_checks,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use chinthe_model::{
        ConnectionList, Grant, Incarnation, IndicatorId, IndicatorReport, LastSeen, ListenerState,
        Listeners, PathCheckFindings, PortId, PortReachability, RequestedAddress, Resignation,
        TcpConnection, VoteRequest, Voters,
    };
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
            wall_clock_microseconds: 0,
            leaving: false,
            guard: Incarnation([9; 16]),
            guard_runs: true,
            abilities: PortReachability {
                closed_ports: Some([PortId(7)].into()),
                awaits_check: false,
                served_ports: [PortId(8)].into(),
                is_busy: true,
            },
            indicators: vec![IndicatorReport {
                id: IndicatorId(70_000),
                verdict: Verdict::Down,
                number: Some(-3),
                age: 2_000_000,
                run_age: Some(700),
            }],
            voters: voters(),
            can_vote: true,
            extension: Extension::default(),
            findings: PathCheckFindings {
                closed_ports: vec![(MemberId(9), None)],
                failed_checks: vec![(MemberId(9), PortId(8))],
            },
            hang_timeout: Duration::from_millis(250),
            vips: vec![VipAdvertisement {
                vip: VipId(42),
                state: VipState::Active,
                effective_priority: 103,
                fitness: Fitness {
                    faults: 2,
                    faults_from_marks: 1,
                    has_extra_fault: false,
                    has_extra_failed_check: true,
                    has_older_file: false,
                    base_priority: 113,
                    points: -10,
                    is_destination: true,
                    is_partial: false,
                    preempts: false,
                    preempt_delay: Duration::from_secs(30),
                    not_ready: Some(Reason::PortUnchecked),
                },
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
                path_may_serve: true,
                has_answered: false,
                is_full: false,
                neighbour: Some("2001:db8::7".parse().expect("an address")),
                in_ring: true,
                draining_connections: Some(70_000),
                serves: true,
                failed_checks: 0,
                path: Verdict::Down,
                is_marked: true,
                ineligibility: Some(Cause::LinkDown),
                hand_over_refusal: Some(HandOverRefusal {
                    candidate: MemberId(9),
                    reason: Reason::BackOff,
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
                    fitness: Fitness {
                        preempts: true,
                        has_extra_fault: true,
                        ..Fitness::default()
                    },
                    has_answered: true,
                    neighbour: None,
                    in_ring: false,
                    draining_connections: None,
                    serves: false,
                    path: Verdict::Unknown,
                    is_marked: false,
                    ineligibility: None,
                    hand_over_refusal: None,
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
            Message::Connections(ConnectionList {
                vip: VipId(2),
                connections: vec![TcpConnection {
                    server: ([192, 0, 2, 2].into(), 443),
                    client: ([198, 51, 100, 7].into(), 50_000),
                }],
            }),
            Message::Advertisement(Advertisement {
                extension: Extension {
                    listeners: Listeners(
                        [
                            (80, ListenerState::OnlyAtVip),
                            (81, ListenerState::Missing),
                            (82, ListenerState::Blocked),
                            (443, ListenerState::Full),
                        ]
                        .map(|(port, state)| (([192, 0, 2, 2], port).into(), state))
                        .into(),
                    ),
                    other_address: Some([192, 0, 2, 1].into()),
                    only_multicast_from: vec![MemberId(9)],
                    drained_backends: 300,
                    ..Extension::default()
                },
                ..advertisement()
            }),
            Message::Advertisement(advertisement_with_backends()),
            Message::Advertisement(advertisement_with_writer()),
        ]
    }

    #[test]
    fn each_message_is_decoded_as_it_was_encoded() {
        for message in examples() {
            assert_eq!(decode(&encode(&message)), Ok(message));
        }
    }

    #[test]
    fn a_node_can_advertise_that_it_is_starting_and_that_checks_fail() {
        let mut advertisement = advertisement();
        advertisement.vips[0].starting = true;
        advertisement.vips[0].failed_checks = 127;
        let message = Message::Advertisement(advertisement);
        assert_eq!(decode(&encode(&message)), Ok(message));
    }

    /// An advertisement with the optional fields for backends, files and the wall clock.
    fn advertisement_with_backends() -> Advertisement {
        let mut advertisement = advertisement();
        advertisement.extension.unsteady_services = vec![IndicatorId(70_000)];
        advertisement.extension.newest_generation = 3;
        let service = chinthe_model::ServiceId(u64::MAX);
        advertisement.extension.steady_backends.insert(service, 0);
        advertisement.extension.lost_backends.insert(service, 999);
        advertisement.wall_clock_microseconds = 999;
        advertisement.extension.file_generations = vec![chinthe_model::FileGeneration {
            file: [7; 8],
            generation: 3,
        }];
        advertisement.vips[0].fitness.has_older_file = true;
        let load = chinthe_model::LoadReport {
            limit: 300,
            reserved: 200,
            is_changing: true,
            ..Default::default()
        };
        advertisement.extension.backend_loads.insert(70_000, load);
        advertisement
    }

    fn advertisement_with_writer() -> Advertisement {
        let mut advertisement = advertisement();
        advertisement.extension.writers = vec![chinthe_model::WriterReport {
            service: 70_000,
            choice: Some(chinthe_model::OverrideStamp {
                milliseconds: 999,
                writer: MemberId(9),
            }),
            server: Some(chinthe_model::ServerId(5)),
            stage: chinthe_model::WriterStage::Open,
            vote: chinthe_model::WriterVote::Absent,
            closed: 1,
            side_clients: 4,
            clients: 300,
        }];
        advertisement
    }

    #[test]
    fn the_stored_messages_are_read_and_written() {
        assert_read_and_written(include_str!("../../tests/versions/0.7.0/messages.txt"));
        assert_read_and_written(include_str!("../../tests/versions/0.8.0/messages.txt"));
        assert_read_and_written(include_str!("../../tests/versions/0.9.0/messages.txt"));
    }

    #[test]
    fn each_value_of_a_report_about_a_backend_arrives() {
        let mut advertisement = advertisement_with_backends();
        let report = chinthe_model::LoadReport {
            limit: 1,
            load: chinthe_model::BackendLoad {
                open: 2,
                waiting: 3,
                longest_wait: Duration::from_millis(4),
            },
            reserved: 5,
            is_changing: true,
            requested: 6,
            turn: 7,
            server: 8,
            cut_off_for: Some(Duration::from_millis(9)),
        };
        advertisement.extension.backend_loads.insert(1, report);
        let message = Message::Advertisement(advertisement);
        assert_eq!(decode(&encode(&message)), Ok(message));
    }

    /// An earlier version reads a message of this one if the new bytes only follow the old ones.
    fn assert_read_and_written(stored: &str) {
        let hex = |message: &Message| {
            encode(message)
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect()
        };
        let present: Vec<String> = examples().iter().map(hex).collect();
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

    /// Each VIP has an entry in every advertisement, so these bytes count up to 500 times.
    #[test]
    fn the_entry_of_a_vip_at_rest_has_few_bytes() {
        let holder = VipAdvertisement {
            vip: VipId(u64::MAX),
            state: VipState::Active,
            effective_priority: 101,
            term: 7,
            held_for: Duration::from_secs(86_400),
            fitness: Fitness {
                preempts: true,
                points: 2,
                ..Fitness::default()
            },
            neighbour: Some([192, 0, 2, 1].into()),
            has_answered: true,
            ..VipAdvertisement::default()
        };
        let backup = VipAdvertisement {
            state: VipState::Backup,
            held_for: Duration::ZERO,
            reported_holder: Some(Holder {
                member: MemberId(u64::MAX),
                term: 7,
            }),
            ..holder
        };
        let sizes =
            [holder, backup].map(|vip| postcard::to_stdvec(&Entry::pack(&vip)).unwrap().len());
        assert!(sizes[0] <= 44 && sizes[1] <= 52, "{sizes:?}");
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
    fn an_unknown_extension_is_skipped_wherever_it_stands() {
        let message = examples().pop().unwrap();
        let bytes = encode(&message);
        let first_extension = encode(&Message::Advertisement(advertisement())).len();
        for at in [first_extension, bytes.len()] {
            let longer = [&bytes[..at], &[99, 2, 1, 1], &bytes[at..]].concat();
            assert_eq!(decode(&longer).as_ref(), Ok(&message));
        }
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
        assert_eq!(decode(&[VERSION, 0, 1]), Ok(Message::Query));
        assert_eq!(decode(&[2, 0, 1]), Err(Reject::Version));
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
}
