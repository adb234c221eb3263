//! The kinds of problems that version 0.6.0 has, and that are now a part of other kinds. Gossip still
//! carries them in their former form, so that nodes of both versions show the same problems and outages.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use chinthe_core::CheckFailure;
use chinthe_report::status::{BackendName, Excerpt, Problem};

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum LegacyProblem {
    ServiceSilent {
        service: String,
    },
    BackendSilent {
        backend: BackendName,
        only_at: Option<SocketAddr>,
    },
    BackendAddressDown {
        backend: BackendName,
        address: SocketAddr,
        failure: CheckFailure,
    },
}

impl LegacyProblem {
    /// Converts a problem to the form in which version 0.6.0 sends it by gossip. `None` if the
    /// problem has the same kind in that version, and needs no conversion.
    pub(super) fn from_current_problem(problem: &Problem) -> Option<Self> {
        match problem {
            Problem::ServiceWithoutBackend {
                service,
                is_silent: true,
                ..
            } => Some(Self::ServiceSilent {
                service: service.clone(),
            }),
            Problem::BackendRefuses {
                backend,
                only_at,
                is_silent: true,
            } => Some(Self::BackendSilent {
                backend: backend.clone(),
                only_at: *only_at,
            }),
            Problem::BackendDown {
                backend,
                failure: Some(failure),
                only_at: Some(address),
                ..
            } => Some(Self::BackendAddressDown {
                backend: backend.clone(),
                address: *address,
                failure: failure.clone(),
            }),
            _ => None,
        }
    }
}

impl From<LegacyProblem> for Problem {
    fn from(former: LegacyProblem) -> Self {
        match former {
            LegacyProblem::ServiceSilent { service } => Self::ServiceWithoutBackend {
                service,
                backends: Excerpt::default(),
                is_silent: true,
            },
            LegacyProblem::BackendSilent { backend, only_at } => Self::BackendRefuses {
                backend,
                only_at,
                is_silent: true,
            },
            LegacyProblem::BackendAddressDown {
                backend,
                address,
                failure,
            } => Self::BackendDown {
                backend,
                address: address.to_string(),
                failure: Some(failure),
                is_reached_elsewhere: false,
                has_other_role: false,
                only_at: Some(address),
            },
        }
    }
}
