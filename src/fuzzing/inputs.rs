//! The target `core`: two connected cores get a sequence of inputs of all kinds.
//!
//! Each step has a byte for the kind, a byte for the node and the circumstances, and then the values
//! of the input in postcard's encoding.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::de::DeserializeOwned;
use strum::VariantArray;

use chinthe_core::path_checks::{ClientActivity, Host, PathCheckOutcome};
use chinthe_core::{
    CheckFailure, CheckId, Core, FailureKind, Incarnation, Input, InputKind, LinkState,
    MemberGossip, MemberId, Message, Output, OverrideTarget, ResolvedAddress, Time,
    ideal_guard_reply,
};
use chinthe_wire::{member_id, message};

/// The `[[check]]` that the VIP tracks.
pub(super) const CHECK: CheckId = CheckId(1);

// The bits of a step's second byte. The upper four select the time that passes.
const SECOND_NODE: u8 = 1;
const LOSES_MESSAGES: u8 = 2;
const GUARD_IS_SILENT: u8 = 4;
const CHANGES_MESSAGES: u8 = 8;

pub(super) fn run(mut cores: [Core; 2], mut now: Time, data: &[u8]) {
    let mut values = Values(data);
    while let Some([kind, bits]) = values.read::<[u8; 2]>() {
        let kind = InputKind::VARIANTS[usize::from(kind) % InputKind::VARIANTS.len()];
        let node = usize::from(bits & SECOND_NODE);
        now = now + Duration::from_micros(500 << (bits >> 4));
        if let Some(input) = values.input(kind, &cores[node], node, now) {
            cores[node].record(input, now);
        }
        cores[node].decide(now);
        while let Some(output) = cores[node].poll_output() {
            if bits & GUARD_IS_SILENT == 0
                && let Some(answer) = ideal_guard_reply(&output)
            {
                cores[node].record(answer, now);
            }
            let mut message = match output {
                Output::Advertise(advertisement) => Message::Advertisement(advertisement),
                Output::Send { message, .. } => message,
                _ => continue,
            };
            if bits & CHANGES_MESSAGES != 0 {
                message = values.change(&message).unwrap_or(message);
            }
            if bits & LOSES_MESSAGES == 0 {
                cores[1 - node].record(received(node, message), now);
            }
        }
        let _ = cores[node].next_deadline(now);
    }
}

/// Steps that make both nodes ready, and leave time for an election.
pub(super) fn start() -> Vec<u8> {
    const PAUSE: u8 = 6 << 4;
    let steps: [(InputKind, &[u8]); 6] = [
        (InputKind::Link, &[LinkState::Up as u8, 2, 0, 0, 0, 0, 1]),
        (InputKind::Listening, &[1]),
        (InputKind::HealthChecked, &[0, 0, 0, 0]),
        (InputKind::HealthChecked, &[1, 0, 0, 0]),
        (InputKind::FileChecked, &[0]),
        (InputKind::GuardRuns, &[1]),
    ];
    let mut data = Vec::new();
    for (kind, values) in steps.into_iter().chain([(InputKind::Synced, &[][..]); 40]) {
        for node in [0, SECOND_NODE] {
            data.extend([kind as u8, node | PAUSE]);
            data.extend(values);
        }
    }
    data
}

fn member(node: usize) -> MemberId {
    member_id(&format!("ha{}", node + 1))
}

fn received(node: usize, message: Message) -> Input {
    Input::Received {
        from: member(node),
        address: IpAddr::from([192, 168, 56, 21 + node as u8]),
        incarnation: Incarnation([1; 16]),
        message,
        age: Duration::ZERO,
    }
}

/// The bytes that are not used yet. A method returns `None` if they aren't a valid value.
struct Values<'a>(&'a [u8]);

impl Values<'_> {
    fn read<T: DeserializeOwned>(&mut self) -> Option<T> {
        let (value, rest) = postcard::take_from_bytes(self.0).ok()?;
        self.0 = rest;
        Some(value)
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> Option<T> {
        Some(choices[usize::from(self.read::<u8>()?) % choices.len()].clone())
    }

    fn duration(&mut self) -> Option<Duration> {
        Some(Duration::from_millis(self.read::<u16>()?.into()))
    }

    /// Replaces one byte of a message.
    fn change(&mut self, original: &Message) -> Option<Message> {
        let mut bytes = message::encode(original);
        *bytes.get_mut(self.read::<usize>()?)? = self.read()?;
        message::decode(&bytes).ok()
    }

    /// An input for `core`, which is that of `node`. It names things that this core has.
    fn input(&mut self, kind: InputKind, core: &Core, node: usize, now: Time) -> Option<Input> {
        use InputKind as Kind;
        let vip = core.vips()[0].id();
        let service = core.services()[0].id();
        let member = member(1 - node);
        Some(match kind {
            Kind::Received => received(1 - node, message::decode(&self.read::<Vec<u8>>()?).ok()?),
            Kind::OtherVersion => Input::OtherVersion,
            Kind::Contact => Input::Contact(self.read()?),
            Kind::SeedResolved => Input::SeedResolved {
                host: self.read()?,
                addresses: self.read()?,
            },
            Kind::Gossip => Input::Gossip {
                member,
                values: MemberGossip {
                    admin: self.read()?,
                    absent_nodes: self.read()?,
                    orphaned_overrides: self.read()?,
                },
                wall_clock: self.read()?,
            },
            Kind::Forget => Input::Forget(member),
            Kind::GuardResigned => Input::GuardResigned {
                of: member,
                resignation: chinthe_core::Resignation {
                    vip,
                    ..self.read()?
                },
            },
            Kind::Resolved
            | Kind::HealthChecked
            | Kind::HealthRepeated
            | Kind::ConnectFailed
            | Kind::ConnectOverdue
            | Kind::ConnectSucceeded
            | Kind::Advised => self.input_of_backend(kind, core, now)?,
            Kind::CommandChecked => Input::CommandChecked {
                check: CHECK,
                failure: self.read()?,
                age: self.duration()?,
                is_extra: self.read()?,
            },
            Kind::FileChecked => Input::FileChecked {
                check: CHECK,
                number: self.read()?,
            },
            Kind::HealthViews => Input::HealthViews {
                member,
                service,
                verdicts: self.read()?,
            },
            Kind::Override => Input::Override {
                target: self.target(core)?,
                entry: self.read()?,
            },
            Kind::Notified => Input::Notified {
                vip,
                has_failed: self.read()?,
            },
            Kind::Synced => Input::Synced,
            Kind::Transfers => Input::Transfers(self.read()?),
            Kind::Listening => Input::Listening {
                service,
                listening: self.read()?,
            },
            Kind::ConnectionsCounted => Input::ConnectionsCounted {
                vip,
                connections: self.read()?,
            },
            Kind::ResetConfirmed => Input::ResetConfirmed {
                vip,
                reset: self.read()?,
            },
            Kind::ConnectionsListed => Input::ConnectionsListed(self.read()?),
            Kind::Hidden => Input::Hidden { vip },
            Kind::NotDraining => Input::NotDraining { vip },
            Kind::RingRefused => Input::RingRefused(self.read()?),
            Kind::Reached => Input::Reached {
                vip,
                reached: self.read()?,
            },
            Kind::Held => Input::Held {
                vip,
                until: now + self.duration()?,
            },
            Kind::Released => Input::Released { vip },
            Kind::HoldLost => Input::HoldLost {
                vip,
                cause: self.read()?,
            },
            Kind::AddressProbed => Input::AddressProbed {
                vip,
                requested_at: now - self.duration()?,
                competitors: self.read()?,
            },
            Kind::AddressAnswered => Input::AddressAnswered {
                vip,
                mac: self.read()?,
                by_ip: self.read()?,
            },
            Kind::Link => Input::Link {
                vip,
                state: self.read()?,
                mac: self.read()?,
            },
            Kind::Neighbour => Input::Neighbour {
                vip,
                address: self.read()?,
            },
            Kind::Gateway => Input::Gateway {
                vip,
                answers: self.read()?,
            },
            Kind::PathChecked => Input::PathChecked {
                number: self.read()?,
                outcome: self.pick(&[
                    PathCheckOutcome::Works,
                    PathCheckOutcome::Lossy,
                    PathCheckOutcome::Fails(FailureKind::Timeout),
                    PathCheckOutcome::Fails(FailureKind::Refused),
                    PathCheckOutcome::NoBackend,
                    PathCheckOutcome::Impossible,
                ])?,
            },
            Kind::Host => Input::Host(Host {
                sources: self.read()?,
                without_default_route: self.read()?,
                full_vips: self.pick(&[[].into(), [vip].into()])?,
                is_table_full: self.read()?,
                listeners: self.read()?,
                other_address: self.read()?,
            }),
            Kind::Clients => Input::Clients(ClientActivity {
                total: self.read()?,
                served: self.read()?,
                last_served: [(self.read()?, self.duration()?)].into(),
            }),
            Kind::BackendLoads => {
                let backend = core.services()[0].backends().first()?;
                let address = backend.endpoints().first()?.address()?;
                Input::BackendLoads([((address, backend.id()).into(), self.read()?)].into())
            }
            Kind::Adopt => Input::Adopt(vip),
            Kind::Addition => Input::Addition {
                vip,
                report: self.read()?,
            },
            Kind::Offer => Input::Offer {
                vip,
                is_offered: self.read()?,
            },
            Kind::OwnAddress => Input::OwnAddress(self.read()?),
            Kind::GuardIncarnation => Input::GuardIncarnation(self.read()?),
            Kind::GuardRuns => Input::GuardRuns(self.read()?),
            Kind::FenceInstalled => Input::FenceInstalled,
            Kind::Paused => Input::Paused(self.duration()?),
            Kind::Shutdown => Input::Shutdown,
            Kind::BecomesWitness => Input::BecomesWitness(self.read()?),
        })
    }

    fn input_of_backend(&mut self, kind: InputKind, core: &Core, now: Time) -> Option<Input> {
        let chosen = self.pick(core.services()[0].backends())?;
        let backend = chosen.id();
        let address: SocketAddr = chosen.endpoints().first()?.address()?;
        let failure = self.pick(&[None, Some(CheckFailure::Refused)])?;
        Some(match kind {
            InputKind::Resolved => Input::Resolved {
                backend,
                name: self.read()?,
                addresses: vec![ResolvedAddress {
                    priority: self.read()?,
                    address,
                    share: self.read()?,
                }],
                failure: self.read()?,
            },
            InputKind::HealthChecked => Input::HealthChecked {
                backend,
                address: Some(address),
                failure,
                age: self.duration()?,
                is_extra: self.read()?,
            },
            InputKind::HealthRepeated => Input::HealthRepeated {
                backend,
                address: Some(address),
                failure,
                at: now - self.duration()?,
                duration: self.duration()?,
            },
            InputKind::Advised => Input::Advised {
                backend,
                address,
                advice: self.read()?,
                failure,
            },
            InputKind::ConnectOverdue => Input::ConnectOverdue { backend, address },
            InputKind::ConnectSucceeded => Input::ConnectSucceeded { backend, address },
            _ => Input::ConnectFailed { backend, address },
        })
    }

    fn target(&mut self, core: &Core) -> Option<OverrideTarget> {
        let service = &core.services()[0];
        self.pick(&[
            OverrideTarget::Node { node: "ha1".into() },
            OverrideTarget::Vip {
                vip: core.vips()[0].name().into(),
            },
            OverrideTarget::Backend {
                service: service.name().into(),
                backend: service.backends()[0].name().into(),
            },
        ])
    }
}
