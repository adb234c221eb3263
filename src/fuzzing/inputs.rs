//! The target `core`: two connected cores get a sequence of inputs of all kinds.
//!
//! Each step has a byte for the kind, a byte for the node and the circumstances, and then the values
//! of the input in postcard's encoding.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::de::DeserializeOwned;
use strum::{EnumCount, VariantArray};

use chinthe_core::GuardInput;
use chinthe_core::HealthInput;
use chinthe_core::NodeInput;
use chinthe_core::PathInput;
use chinthe_core::PeerInput;
use chinthe_core::VipInput;
use chinthe_core::path_checks::{ClientActivity, Host, PathCheckOutcome};
use chinthe_core::{
    CheckFailure, CheckId, Core, FailureKind, Incarnation, Input, LinkState, MemberGossip,
    MemberId, Message, Output, OverrideTarget, ResolvedAddress, Time, ideal_guard_reply,
};
use chinthe_wire::{member_id, message};

/// The `[[check]]` that the VIP tracks.
pub(super) const CHECK: CheckId = CheckId(1);

// The bits of a step's second byte. The upper four select the time that passes.
const SECOND_NODE: u8 = 1;
const LOSES_MESSAGES: u8 = 2;
const GUARD_IS_SILENT: u8 = 4;
const CHANGES_MESSAGES: u8 = 8;

/// Each input without its values. The corpus depends on their order, so a new one goes last.
#[derive(Clone, Copy, VariantArray)]
enum InputKind {
    Received,
    OtherVersion,
    Contact,
    SeedResolved,
    Gossip,
    Forget,
    GuardResigned,
    Resolved,
    HealthChecked,
    HealthRepeated,
    CommandChecked,
    FileChecked,
    HealthViews,
    Override,
    Synced,
    Transfers,
    Notified,
    ConnectOverdue,
    ConnectSucceeded,
    ConnectFailed,
    Advised,
    Listening,
    ConnectionsCounted,
    ResetConfirmed,
    ConnectionsListed,
    Hidden,
    NotDraining,
    RingRefused,
    Reached,
    Held,
    Released,
    HoldLost,
    AddressProbed,
    AddressAnswered,
    Link,
    Neighbour,
    Gateway,
    PathChecked,
    Host,
    Clients,
    Adopt,
    Addition,
    Offer,
    OwnAddress,
    GuardIncarnation,
    GuardRuns,
    FenceInstalled,
    Paused,
    Shutdown,
    BecomesWitness,
    BackendLoads,
    OwnClientStayed,
    OverrideTable,
    Command,
    Writer,
}

// Six variants of `Input` stand for the inputs of a part.
const _: () = assert!(
    InputKind::VARIANTS.len()
        == Input::COUNT - 6
            + PeerInput::COUNT
            + NodeInput::COUNT
            + GuardInput::COUNT
            + VipInput::COUNT
            + HealthInput::COUNT
            + PathInput::COUNT,
    "an input has no kind"
);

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
    Input::Peer(PeerInput::Received {
        from: member(node),
        address: IpAddr::from([192, 168, 56, 21 + node as u8]),
        incarnation: Incarnation([1; 16]),
        message,
        age: Duration::ZERO,
    })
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
            Kind::OtherVersion => Input::Node(NodeInput::OtherVersion),
            Kind::Contact => Input::Node(NodeInput::Contact(self.read()?)),
            Kind::SeedResolved => Input::Node(NodeInput::SeedResolved {
                host: self.read()?,
                addresses: self.read()?,
            }),
            Kind::Gossip => Input::Gossip {
                member,
                values: MemberGossip {
                    admin: self.read()?,
                    absent_nodes: self.read()?,
                    orphaned_overrides: self.read()?,
                    dead_addresses: self.read()?,
                },
                wall_clock: self.read()?,
            },
            Kind::Forget => Input::Node(NodeInput::Forget(member)),
            Kind::GuardResigned => Input::Peer(PeerInput::GuardResigned {
                of: member,
                resignation: chinthe_core::Resignation {
                    vip,
                    ..self.read()?
                },
            }),
            Kind::Resolved
            | Kind::HealthChecked
            | Kind::HealthRepeated
            | Kind::ConnectFailed
            | Kind::ConnectOverdue
            | Kind::ConnectSucceeded
            | Kind::Advised => self.input_of_backend(kind, core, now)?,
            Kind::CommandChecked => Input::Health(HealthInput::CommandChecked {
                check: CHECK,
                failure: self.read()?,
                age: self.duration()?,
                is_extra: self.read()?,
            }),
            Kind::FileChecked => Input::Health(HealthInput::FileChecked {
                check: CHECK,
                number: self.read()?,
            }),
            Kind::HealthViews => Input::Health(HealthInput::HealthViews {
                member,
                service,
                verdicts: self.read()?,
            }),
            Kind::Override => Input::Override {
                target: self.target(core)?,
                entry: {
                    let (value, stamp, expires_unix_ms) = self.read()?;
                    chinthe_core::Override {
                        expires_unix_ms,
                        ..chinthe_core::Override::new(value, stamp)
                    }
                },
            },
            Kind::Command => Input::Command {
                target: self.target(core)?,
                entry: self.read()?,
            },
            Kind::Writer => Input::Writer(self.read()?),
            Kind::OverrideTable => Input::OverrideTable {
                history: self.read()?,
                stamps: self.read()?,
            },
            Kind::Notified => Input::Vip(
                vip,
                VipInput::Notified {
                    has_failed: self.read()?,
                },
            ),
            Kind::Synced => Input::Node(NodeInput::Synced),
            Kind::Transfers => Input::Node(NodeInput::Transfers(self.read()?)),
            Kind::Listening => Input::Health(HealthInput::Listening {
                service,
                listening: self.read()?,
            }),
            Kind::ConnectionsCounted => Input::Vip(
                vip,
                VipInput::ConnectionsCounted {
                    connections: self.read()?,
                },
            ),
            Kind::ResetConfirmed => Input::Vip(
                vip,
                VipInput::ResetConfirmed {
                    reset: self.read()?,
                },
            ),
            Kind::ConnectionsListed => Input::Guard(GuardInput::ConnectionsListed(self.read()?)),
            Kind::Hidden => Input::Vip(vip, VipInput::HiddenFromArp),
            Kind::OwnClientStayed => Input::Vip(vip, VipInput::OwnClientStayed),
            Kind::NotDraining => Input::Vip(vip, VipInput::NotDraining),
            Kind::RingRefused => Input::Guard(GuardInput::RingRefused(self.read()?)),
            Kind::Reached => Input::Vip(
                vip,
                VipInput::SpreadChecked {
                    reached: self.read()?,
                },
            ),
            Kind::Held => Input::Vip(
                vip,
                VipInput::Held {
                    until: now + self.duration()?,
                },
            ),
            Kind::Released => Input::Vip(vip, VipInput::Released),
            Kind::HoldLost => Input::Vip(
                vip,
                VipInput::HoldLost {
                    cause: self.read()?,
                },
            ),
            Kind::AddressProbed => Input::Vip(
                vip,
                VipInput::AddressProbed {
                    requested_at: now - self.duration()?,
                    competitors: self.read()?,
                },
            ),
            Kind::AddressAnswered => Input::Vip(
                vip,
                VipInput::AddressAnswered {
                    mac: self.read()?,
                    by_ip: self.read()?,
                },
            ),
            Kind::Link => Input::Vip(
                vip,
                VipInput::Link {
                    state: self.read()?,
                    mac: self.read()?,
                },
            ),
            Kind::Neighbour => Input::Vip(
                vip,
                VipInput::Neighbour {
                    address: self.read()?,
                },
            ),
            Kind::Gateway => Input::Vip(
                vip,
                VipInput::Gateway {
                    answers: self.read()?,
                },
            ),
            Kind::PathChecked => Input::Path(PathInput::Checked {
                number: self.read()?,
                outcome: self.pick(&[
                    PathCheckOutcome::Works,
                    PathCheckOutcome::Lossy,
                    PathCheckOutcome::Fails(FailureKind::Timeout),
                    PathCheckOutcome::Fails(FailureKind::Refused),
                    PathCheckOutcome::NoBackend,
                    PathCheckOutcome::Impossible,
                ])?,
            }),
            Kind::Host => Input::Path(PathInput::Host(Host {
                sources: self.read()?,
                without_default_route: self.read()?,
                full_vips: self.pick(&[[].into(), [vip].into()])?,
                is_table_full: self.read()?,
                listeners: self.read()?,
                other_address: self.read()?,
            })),
            Kind::Clients => Input::Path(PathInput::Clients(ClientActivity {
                total: self.read()?,
                served: self.read()?,
                last_served: [(self.read()?, self.duration()?)].into(),
            })),
            Kind::BackendLoads => {
                let backend = core.services()[0].backends().first()?;
                let address = backend.endpoints().first()?.address()?;
                Input::BackendLoads([((address, backend.id()).into(), self.read()?)].into())
            }
            Kind::Adopt => Input::Vip(vip, VipInput::Adopt),
            Kind::Addition => Input::Vip(
                vip,
                VipInput::AddedAddresses {
                    report: self.read()?,
                },
            ),
            Kind::Offer => Input::Vip(
                vip,
                VipInput::Offered {
                    is_offered: self.read()?,
                },
            ),
            Kind::OwnAddress => Input::Node(NodeInput::OwnAddress(self.read()?)),
            Kind::GuardIncarnation => Input::Guard(GuardInput::Incarnation(self.read()?)),
            Kind::GuardRuns => Input::Guard(GuardInput::Runs(self.read()?)),
            Kind::FenceInstalled => Input::Guard(GuardInput::FenceInstalled),
            Kind::Paused => Input::Paused(self.duration()?),
            Kind::Shutdown => Input::Node(NodeInput::Shutdown),
            Kind::BecomesWitness => Input::Node(NodeInput::BecomesWitness(self.read()?)),
        })
    }

    fn input_of_backend(&mut self, kind: InputKind, core: &Core, now: Time) -> Option<Input> {
        let chosen = self.pick(core.services()[0].backends())?;
        let backend = chosen.id();
        let address: SocketAddr = chosen.endpoints().first()?.address()?;
        let failure = self.pick(&[None, Some(CheckFailure::Refused)])?;
        Some(match kind {
            InputKind::Resolved => Input::Health(HealthInput::Resolved {
                backend,
                name: self.read()?,
                addresses: vec![ResolvedAddress {
                    priority: self.read()?,
                    address,
                    share: self.read()?,
                }],
                failure: self.read()?,
            }),
            InputKind::HealthChecked => Input::Health(HealthInput::HealthChecked {
                backend,
                address: Some(address),
                failure,
                age: self.duration()?,
                is_extra: self.read()?,
            }),
            InputKind::HealthRepeated => Input::Health(HealthInput::HealthRepeated {
                backend,
                address: Some(address),
                failure,
                at: now - self.duration()?,
                duration: self.duration()?,
            }),
            InputKind::Advised => Input::Health(HealthInput::AgentReported {
                backend,
                address,
                advice: self.read()?,
                failure,
            }),
            InputKind::ConnectOverdue => {
                Input::Health(HealthInput::ConnectOverdue { backend, address })
            }
            InputKind::ConnectSucceeded => {
                Input::Health(HealthInput::ConnectSucceeded { backend, address })
            }
            _ => Input::Health(HealthInput::ConnectFailed { backend, address }),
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
