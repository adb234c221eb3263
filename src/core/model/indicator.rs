//! Indicators: the pass/fail tests that each node runs on itself, such as whether its gateway
//! answers. The policy compares the nodes by them to choose a VIP's holder; see `policy/POLICY.md`.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::model::{Cause, CheckId, PortId, ServiceId, Tracked, Verdict, VipId, splitmix64};

/// A pass/fail test that each node runs on itself in the same way. The nodes compare their results
/// to choose the holder of a VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Indicator {
    /// The gateway on this VIP's interface answers.
    Gateway(VipId),
    /// The node has a default route for the clients of this address of a VIP.
    DefaultRoute(IpAddr),
    /// A local program listens at this address and port of a VIP.
    Listener(SocketAddr),
    /// Other nodes can connect to the port that clients use at this address. The port belongs to
    /// this service, or with `None` to a local program.
    Port(Option<ServiceId>, SocketAddr),
    /// The service has a usable backend.
    Service(ServiceId),
    /// The `[[check]]` passes.
    Check(CheckId),
}

/// Identifies an [`Indicator`] (a pass/fail test that each node runs on itself) in messages. The id
/// is the same on every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct IndicatorId(pub u32);

impl Indicator {
    /// The indicator's id in messages: a hash of its kind and of the VIP, address, service or check
    /// that it tests.
    pub fn id(self) -> IndicatorId {
        let port = |service: Option<_>, at| PortId::new(service.unwrap_or_default(), at).0;
        let (kind, subject) = match self {
            Self::Gateway(vip) => (0, vip.0),
            Self::DefaultRoute(ip) => (1, port(None, (ip, 0).into()).into()),
            Self::Listener(address) => (2, port(None, address).into()),
            Self::Port(service, address) => (3, port(service, address).into()),
            Self::Service(service) => (4, service.0),
            Self::Check(check) => (5, check.0),
        };
        IndicatorId(splitmix64(splitmix64(kind) ^ subject) as u32)
    }

    /// The cause that is reported when a VIP moves because this indicator (a node's test of itself)
    /// fails on the holder.
    pub(crate) fn failover_cause(self) -> Cause {
        match self {
            Self::Gateway(_) => Cause::GatewaySilent,
            Self::DefaultRoute(_) => Cause::NoDefaultRoute,
            Self::Listener(_) => Cause::NoListener,
            Self::Port(..) => Cause::PathFailed,
            Self::Service(_) => Cause::NoBackend,
            Self::Check(_) => Cause::CheckFailed,
        }
    }
}

impl From<Tracked> for Indicator {
    fn from(tracked: Tracked) -> Self {
        match tracked {
            Tracked::Service(service) => Self::Service(service),
            Tracked::Check(check) => Self::Check(check),
        }
    }
}

/// A node's result of one indicator (a pass/fail test that each node runs on itself), as sent in
/// its advertisement. The ages are in microseconds, and stop growing after 71 minutes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndicatorReport {
    /// The test that this result belongs to.
    pub id: IndicatorId,
    /// Whether the test passes or fails, after the thresholds `rise` and `fall` are applied.
    pub verdict: Verdict,
    /// The number that a `[[check]]` has read from its file; `None` for other tests.
    pub number: Option<i16>,
    /// For how many microseconds the node has had this result, without a run of the test that
    /// contradicts it.
    pub age: u32,
    /// How many microseconds ago the latest run of the test began. `None` unless that run confirms
    /// the result.
    pub run_age: Option<u32>,
}

impl IndicatorReport {
    /// A copy of the report with its ages set to zero, so that a comparison of two reports finds
    /// only real changes.
    pub(crate) fn without_ages(&self) -> Self {
        Self {
            age: 0,
            run_age: self.run_age.and(Some(0)),
            ..*self
        }
    }
}
