//! Operator overrides: drained or paused backends and nodes, weights, VIPs that are pinned to a
//! node, and blocked clients. The addresses that commands add to backends are rows of the same table,
//! and so are the writers of services.
//!
//! Every node has all overrides, stores them on its disk, and passes them on. Of two overrides for the
//! same target, kind and owner the one with the later stamp applies, also if it arrives first. So all
//! nodes that have received the same overrides agree. Of several owners' overrides, the strictest counts.

mod command;
mod history;
mod owner;
mod portable;
mod table;
mod writer;

use std::net::SocketAddr;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use strum::{EnumString, IntoStaticStr, VariantArray};

pub use self::command::{CommandRefusal, OverrideCommand, SwitchRefusal, TargetedOverride};
pub use self::history::OverrideHistory;
pub use self::owner::{Caller, MAX_OWNER_LABEL, Owner};
pub use self::portable::{ConfiguredBackend, PortableOverride, StoredOverrides};
pub use self::table::{AddressOverrides, MAX_OVERRIDES, MAX_TABLE_ENTRIES, Overrides};
pub use self::writer::{WriterCause, WriterChoice};

use crate::model::{MemberId, OverrideStamp, ServerId, Time};

/// The longest time in an override.
pub const MAX_OVERRIDE_DURATION: Duration = Duration::from_secs(366 * 24 * 3600);
/// The longest reason or author of an override, in bytes of UTF-8. Each node has those of all overrides.
pub const MAX_OVERRIDE_TEXT: usize = 200;

/// The `writer` of a tombstone, which no operator has set. It is the lowest id, so an operator's
/// override with the same time wins.
const NO_WRITER: MemberId = MemberId(0);

/// The backend, node, VIP or client to which an operator override applies, by name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[allow(
    missing_docs,
    reason = "the description of a variant covers its fields"
)]
pub enum OverrideTarget {
    /// One backend of one service.
    Backend { service: String, backend: String },
    /// The backends with this name in all services.
    Everywhere { backend: String },
    /// The node with this name.
    Node { node: String },
    /// The VIP with this name.
    Vip { vip: String },
    /// One address of a backend that can have several. It is independent of the overrides of its backend.
    Address {
        service: String,
        backend: String,
        address: SocketAddr,
    },
    /// The clients from a network, which has no host bits: in one service, or with `None` in all.
    Client {
        network: IpNet,
        service: Option<String>,
    },
    /// The writer of a service with `balance = "single"`, or with `server` the stale mark of that one.
    Writer {
        service: String,
        server: Option<ServerId>,
    },
}

impl OverrideTarget {
    /// The same backend or clients in all services, such as `*/BACKEND` for `SERVICE/BACKEND`.
    fn in_all_services(&self) -> Option<Self> {
        match self {
            Self::Backend { backend, .. } => Some(Self::Everywhere {
                backend: backend.clone(),
            }),
            Self::Client {
                network,
                service: Some(_),
            } => Some(Self::Client {
                network: *network,
                service: None,
            }),
            _ => None,
        }
    }

    const fn is_for_all_services(&self) -> bool {
        matches!(
            self,
            Self::Everywhere { .. } | Self::Client { service: None, .. }
        )
    }

    /// Whether this is for all services, and `other` is the same backend or network in one.
    pub fn includes(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Everywhere { backend: name }, Self::Backend { backend, .. }) => backend == name,
            (
                Self::Client {
                    network: own,
                    service: None,
                },
                Self::Client { network, service },
            ) => network == own && service.is_some(),
            _ => false,
        }
    }

    /// Whether the target is this backend of this service, or one of its addresses.
    pub fn names_backend(&self, of_service: &str, name: &str) -> bool {
        match self {
            Self::Backend { service, backend }
            | Self::Address {
                service, backend, ..
            } => service == of_service && backend == name,
            Self::Everywhere { backend } => backend == name,
            Self::Node { .. } | Self::Vip { .. } | Self::Client { .. } | Self::Writer { .. } => {
                false
            }
        }
    }

    /// Whether the target, which names a backend, includes this address of it.
    pub fn covers(&self, used: SocketAddr) -> bool {
        match self {
            Self::Address { address, .. } => {
                used.ip() == address.ip() && [0, used.port()].contains(&address.port())
            }
            _ => true,
        }
    }

    /// The only service that the target concerns.
    pub fn service(&self) -> Option<&str> {
        match self {
            Self::Backend { service, .. }
            | Self::Address { service, .. }
            | Self::Writer { service, .. } => Some(service),
            Self::Client { service, .. } => service.as_deref(),
            Self::Everywhere { .. } | Self::Node { .. } | Self::Vip { .. } => None,
        }
    }

    /// Whether the target is that of a block.
    pub const fn is_client(&self) -> bool {
        matches!(self, Self::Client { .. })
    }

    /// Whether the target is a backend, or one of its addresses.
    pub const fn is_backend(&self) -> bool {
        matches!(
            self,
            Self::Backend { .. } | Self::Everywhere { .. } | Self::Address { .. }
        )
    }
}

/// The property that an operator override changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub enum OverrideKind {
    /// The state of a backend or node.
    State,
    /// The weight of a backend.
    Weight,
    /// The holder of a VIP.
    Holder,
    /// Whether a client is refused.
    Blocked,
    /// Whether a backend with `register` has an address.
    Registered,
    /// The writer of a service.
    Writer,
    /// Whether a former writer may lack writes.
    Stale,
}

impl OverrideKind {
    /// The value that ends an override of this kind.
    pub(crate) const fn default_value(self) -> OverrideValue {
        match self {
            Self::State => OverrideValue::State(AdminState::Ready),
            Self::Weight => OverrideValue::Weight(None),
            Self::Holder => OverrideValue::Holder(None),
            Self::Blocked => OverrideValue::Blocked(false),
            Self::Registered => OverrideValue::Registered(false),
            Self::Writer => OverrideValue::Writer(None),
            Self::Stale => OverrideValue::Stale(false),
        }
    }

    /// Whether each owner has its own override of this kind. Otherwise the last command wins.
    pub const fn has_owner(self) -> bool {
        matches!(self, Self::State | Self::Blocked)
    }
}

/// The value that an operator override sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OverrideValue {
    /// The state of a backend or node.
    State(AdminState),
    /// The weight of a backend, 0 to 256. `None` restores the configured weight.
    Weight(Option<u16>),
    /// The node that holds the VIP whenever it can. `None` restores the normal election.
    Holder(Option<MemberId>),
    /// Whether a client is refused.
    Blocked(bool),
    /// Whether a backend with `register` has the address.
    Registered(bool),
    /// The writer of a service. `None` ends the row.
    Writer(Option<WriterChoice>),
    /// Whether a former writer may lack writes.
    Stale(bool),
}

impl OverrideValue {
    /// Whether the value restores the normal behaviour, and so only ends an earlier operator
    /// override.
    pub const fn is_default(self) -> bool {
        matches!(
            self,
            Self::State(AdminState::Ready)
                | Self::Weight(None)
                | Self::Holder(None)
                | Self::Blocked(false)
                | Self::Registered(false)
                | Self::Writer(None)
                | Self::Stale(false)
        )
    }

    /// The property that this value overrides.
    pub const fn kind(self) -> OverrideKind {
        match self {
            Self::State(_) => OverrideKind::State,
            Self::Weight(_) => OverrideKind::Weight,
            Self::Holder(_) => OverrideKind::Holder,
            Self::Blocked(_) => OverrideKind::Blocked,
            Self::Registered(_) => OverrideKind::Registered,
            Self::Writer(_) => OverrideKind::Writer,
            Self::Stale(_) => OverrideKind::Stale,
        }
    }
}

/// The state that operators set for a backend or node.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Default,
    Serialize,
    Deserialize,
    IntoStaticStr,
    VariantArray,
    EnumString,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum AdminState {
    /// The normal state: the backend or node is in use while it is healthy.
    #[default]
    Ready,
    /// A backend gets no new connections, a node holds no VIP. Open connections and health checks
    /// continue.
    Drain,
    /// Maintenance: a backend gets no new connections and a node holds no VIP, as with `Drain`. In
    /// addition, a backend's health checks stop.
    Maint,
}

impl AdminState {
    /// The state's name in the status and in commands.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// A setting that an operator has made at run time, such as a drain, a weight or the move of a VIP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Override {
    /// What the operator has set.
    pub value: OverrideValue,
    /// When and where the override was made.
    pub stamp: OverrideStamp,
    /// `None` for a weight and a move. Any owner but a named token can end a drain, a maintenance or a
    /// block without one, which comes from the stored format 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
    /// When the override expires, in milliseconds since the Unix epoch on its writer's clock.
    pub expires_unix_ms: Option<u64>,
    /// When the override expires on this node's monotonic clock, which does not jump when the wall
    /// clock is set.
    #[serde(skip)]
    pub expires_at: Option<Time>,
    /// `expires_at` rests on a wall clock that may be wrong, such as this node's after a boot. Another
    /// node's copy of the override can correct it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_expiry_estimated: bool,
    /// The operator, such as `alice (user 0 over the socket)`. Empty if unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub author: String,
    /// The operator's `--reason`. Empty if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// For the drain or maintenance of a backend: the time after which its connections are closed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub close_after: Option<Duration>,
    /// For the weight of a backend: its weight in the file of the node that took the command. A node
    /// whose file changes to this one only catches up, which doesn't end the override.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight_in_file: Option<u16>,
}

impl Override {
    /// An override without an owner, an end, an author or a reason.
    pub const fn new(value: OverrideValue, stamp: OverrideStamp) -> Self {
        Self {
            value,
            stamp,
            owner: None,
            expires_unix_ms: None,
            expires_at: None,
            is_expiry_estimated: false,
            author: String::new(),
            reason: String::new(),
            close_after: None,
            weight_in_file: None,
        }
    }

    /// Whether the override differs from the default, and has not expired.
    pub fn is_in_force(&self, now: Time) -> bool {
        !self.value.is_default() && self.expires_at.is_none_or(|at| now < at)
    }

    /// The tombstone that ends this override: an entry with the default value and a slightly later
    /// stamp. All nodes derive the same tombstone, and each later command of an operator replaces
    /// it.
    pub(crate) fn to_tombstone(&self) -> Self {
        let value = self.value.kind().default_value();
        let stamp = OverrideStamp {
            milliseconds: self.stamp.milliseconds.saturating_add(1),
            writer: NO_WRITER,
        };
        Self {
            owner: self.owner.clone(),
            ..Self::new(value, stamp)
        }
    }

    /// Whether this entry, which is for the single service of `target`, applies there instead of the
    /// entry `for_all` services. A later block in one service is no exception from a block, also after
    /// its time is over.
    fn is_exception_from(&self, for_all: &Self, target: &OverrideTarget) -> bool {
        (&self.owner, self.value.kind()) == (&for_all.owner, for_all.value.kind())
            && self.stamp > for_all.stamp
            && (!target.is_client() || self.value.is_default() && !self.is_tombstone())
    }

    /// Takes from another `copy` of the same override what that one has more exactly. Returns whether
    /// anything has changed.
    fn complete_from(&mut self, copy: &Self) -> bool {
        // Of two estimates neither counts, so one wrong clock changes nothing on the other nodes.
        let has_better_expiry = self.is_expiry_estimated && !copy.is_expiry_estimated;
        if has_better_expiry {
            self.expires_at = copy.expires_at;
            self.is_expiry_estimated = false;
        }
        has_better_expiry
    }

    /// Whether the entry is a tombstone: it was not set by an operator, and only ends an override
    /// whose backend, node or VIP no longer exists.
    pub fn is_tombstone(&self) -> bool {
        self.stamp.writer == NO_WRITER && self.value.is_default()
    }
}

#[cfg(test)]
mod tests;
