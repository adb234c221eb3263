//! The inputs about services, backends and checks.

use std::net::SocketAddr;
use std::time::Duration;

use super::{CheckRun, Services};
use crate::model::{
    AgentAdvice, BackendId, CheckFailure, CheckId, CommandFailure, MemberId, ResolvedAddress,
    ServiceId, Time, Verdict,
};
use crate::output::Effects;

/// A result of a check, of a lookup, or of a client's connect to a backend.
#[derive(Debug, Clone, PartialEq, Eq, strum::EnumCount)]
#[allow(
    missing_docs,
    reason = "the description of a variant covers its obvious fields"
)]
pub enum HealthInput {
    /// The lookup of a backend's configured name has found these addresses.
    Resolved {
        backend: BackendId,
        name: String,
        addresses: Vec<ResolvedAddress>,
        /// Why the lookup has failed, if it has.
        failure: Option<String>,
    },
    /// The result of a backend's health check.
    HealthChecked {
        backend: BackendId,
        /// The address that was checked; `None` if the backend's name has none yet.
        address: Option<SocketAddr>,
        /// Why the health check has failed; `None` if it has succeeded.
        failure: Option<CheckFailure>,
        /// How long ago the check began.
        age: Duration,
        /// The health check ran between two regular ones, so a failure doesn't count towards
        /// `fall`, the number of failures after which a backend is down.
        is_extra: bool,
    },
    /// A health check has had the same result as several times before. Such a result doesn't wake
    /// the control loop, so `at` tells when the check began.
    HealthRepeated {
        backend: BackendId,
        address: Option<SocketAddr>,
        /// Why the health check has failed; `None` if it has succeeded.
        failure: Option<CheckFailure>,
        at: Time,
        /// How long the check took.
        duration: Duration,
    },
    /// The result of an agent check (as in HAProxy) at one address of a backend.
    AgentReported {
        backend: BackendId,
        address: SocketAddr,
        advice: AgentAdvice,
        /// Set if the agent check (as in HAProxy) reports the backend's address as down.
        failure: Option<CheckFailure>,
    },
    /// A client's connection to a backend was refused, or has reached `timeout.connect`.
    ConnectFailed {
        backend: BackendId,
        address: SocketAddr,
    },
    /// A client's connect to a backend takes much longer than usual.
    ConnectOverdue {
        backend: BackendId,
        address: SocketAddr,
    },
    /// A client has been connected to a backend's address in
    /// [`Pool::avoided`](crate::Pool::avoided), that is, one at which an earlier connect had failed
    /// or was overdue.
    ConnectSucceeded {
        backend: BackendId,
        address: SocketAddr,
    },
    /// The verdicts (up, down or unknown) of another member's health checks on the backends of a
    /// service.
    HealthViews {
        member: MemberId,
        service: ServiceId,
        /// One health verdict for each backend of the service, in the order of the configuration
        /// file.
        verdicts: Vec<Verdict>,
    },
    /// A service's listeners started or stopped accepting connections.
    Listening { service: ServiceId, listening: bool },
    /// The result of a `[[check]]` command.
    CommandChecked {
        check: CheckId,
        failure: Option<CommandFailure>,
        /// How long ago the `[[check]]` command was started.
        age: Duration,
        /// [`Output::RunCheck`](crate::Output::RunCheck) has caused this run outside the schedule. So it doesn't count
        /// towards `rise` and `fall`, the numbers of equal results that change the check's verdict.
        is_extra: bool,
    },
    /// The number that a `[[check]]` has read from its file. The check succeeds with 0.
    FileChecked { check: CheckId, number: i16 },
}

impl HealthInput {
    /// The health check of a backend that this input reports, if it does so.
    pub(crate) fn as_check_run(&self, now: Time) -> Option<(BackendId, CheckRun<'_>)> {
        let (backend, address, failure, time, is_extra) = match self {
            Self::HealthChecked {
                backend,
                address,
                failure,
                age,
                is_extra,
            } => (backend, address, failure, now - *age..now, *is_extra),
            Self::HealthRepeated {
                backend,
                address,
                failure,
                at,
                duration,
            } => (
                backend,
                address,
                failure,
                *at..now.min(*at + *duration),
                false,
            ),
            _ => return None,
        };
        let run = CheckRun {
            address: *address,
            failure: failure.as_ref(),
            time,
            is_extra,
        };
        Some((*backend, run))
    }

    /// Whether the input is one of the frequent ones. Those wake the VIPs only if a verdict changes.
    fn is_frequent(&self) -> bool {
        matches!(
            self,
            Self::HealthChecked { .. }
                | Self::HealthRepeated { .. }
                | Self::ConnectOverdue { .. }
                | Self::ConnectSucceeded { .. }
                | Self::CommandChecked { .. }
                | Self::FileChecked { .. }
        )
    }
}

impl Services {
    pub(crate) fn record(&mut self, input: HealthInput, now: Time, effects: &mut Effects) {
        effects.wake_all_vips_if(!input.is_frequent());
        match input {
            HealthInput::Resolved {
                backend,
                name,
                addresses,
                failure,
            } => {
                self.record_dns_lookup(backend, &name, &addresses, failure, effects);
            }
            HealthInput::HealthChecked { .. } | HealthInput::HealthRepeated { .. } => {
                if let Some((backend, run)) = input.as_check_run(now) {
                    self.record_health_check(backend, &run, effects);
                }
            }
            HealthInput::AgentReported {
                backend,
                address,
                advice,
                failure,
            } => {
                self.record_agent_report(backend, address, advice, failure.as_ref(), effects);
            }
            HealthInput::ConnectFailed { backend, address } => {
                self.eject_after_failed_connect(backend, address, now, effects);
            }
            HealthInput::ConnectOverdue { backend, address } => {
                self.record_overdue_connect(backend, address, effects);
            }
            HealthInput::ConnectSucceeded { backend, address } => {
                self.record_successful_connect(backend, address, now, effects);
            }
            HealthInput::HealthViews {
                member,
                service,
                verdicts,
            } => {
                self.record_member_verdicts(member, service, &verdicts, effects);
            }
            HealthInput::Listening { service, listening } => {
                effects.revision += 1;
                if let Some(service) = self.get_mut(service) {
                    service.set_listening(listening);
                }
            }
            HealthInput::CommandChecked {
                check,
                failure,
                age,
                is_extra,
            } => {
                let passes = failure.is_none();
                if !is_extra {
                    self.record_check_result(check, failure, None, effects);
                }
                self.record_check_run(check, passes, now - age, effects);
            }
            HealthInput::FileChecked { check, number } => {
                self.record_check_result(
                    check,
                    (number != 0).then_some(CommandFailure::Number(number)),
                    Some(number),
                    effects,
                );
                self.record_check_run(check, number == 0, now, effects);
            }
        }
    }
}
