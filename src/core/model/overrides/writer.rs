//! The rows for `balance = "single"`: the choice of each service's writer, and the marks of stale servers.

use serde::{Deserialize, Serialize};

use super::{Override, OverrideKind, OverrideTarget, OverrideValue, Overrides};
use crate::model::{OverrideStamp, ServerId};

/// The writer of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterChoice {
    /// The server that gets all clients.
    pub server: ServerId,
    /// Why it was chosen.
    pub cause: WriterCause,
}

/// Why a server has become the writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum WriterCause {
    /// The service had no writer.
    First,
    /// The service has another name, and keeps its writer.
    Renamed,
    /// Most nodes have found the former writer down.
    Down,
    /// The former writer has entered maintenance.
    Maint,
    /// The former writer has left the file.
    Removed,
    /// An operator has run `chinthe switch`.
    Switch,
    /// The sides of a partition had different writers, and the other one had no clients.
    Partition,
    /// The sides of a partition had different writers, and both had clients.
    SplitBrain,
}

impl OverrideValue {
    /// The value of `chinthe switch`, whose target is a backend. The core fills in the server.
    pub const SWITCH: Self = Self::Writer(Some(WriterChoice {
        server: ServerId(0),
        cause: WriterCause::Switch,
    }));
}

impl OverrideTarget {
    /// Whether the target is that of a choice or of a stale mark. Operators don't see these rows as overrides.
    pub const fn is_of_writer(&self) -> bool {
        matches!(self, Self::Writer { .. })
    }

    pub(crate) fn of_writer(service: &str, server: Option<ServerId>) -> Self {
        Self::Writer {
            service: service.into(),
            server,
        }
    }
}

impl Overrides {
    /// The choice of each service that has one.
    pub(crate) fn writers(&self) -> impl Iterator<Item = (&str, OverrideStamp, WriterChoice)> {
        self.writer_rows()
            .filter_map(|row| match (row.0, row.1.value) {
                (OverrideTarget::Writer { service, .. }, OverrideValue::Writer(Some(choice))) => {
                    Some((&**service, row.1.stamp, choice))
                }
                _ => None,
            })
    }

    /// The row that has made the present writer of a service.
    pub fn choice_of_writer(&self, service: &str) -> Option<&Override> {
        let target = OverrideTarget::of_writer(service, None);
        let row = self.entries_of(&target, OverrideKind::Writer).next();
        row.map(|(_, entry)| entry)
    }

    /// Whether this server has failed as the service's writer, and no operator has released it since.
    pub(crate) fn is_stale(&self, service: &str, server: ServerId) -> bool {
        let target = OverrideTarget::of_writer(service, Some(server));
        let mut rows = self.entries_of(&target, OverrideKind::Stale);
        rows.any(|(_, entry)| !entry.value.is_default())
    }

    /// Whether `entry` is a choice that a renamed service has taken over.
    pub(crate) fn has_heir(&self, entry: &Override) -> bool {
        let OverrideValue::Writer(Some(own)) = entry.value else {
            return false;
        };
        self.writers().any(|(_, stamp, choice)| {
            (choice.server, choice.cause) == (own.server, WriterCause::Renamed)
                && stamp > entry.stamp
        })
    }
}
