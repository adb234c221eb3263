//! The indicators by which the policy compares nodes; see `policy/POLICY.md`.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::model::{Cause, CheckId, PortId, ServiceId, Tracked, Verdict, VipId, hash};

/// Something that each node measures about itself in the same way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Indicator {
    /// The gateway on this VIP's interface answers.
    Gateway(VipId),
    /// The node has a default route for the clients of this address of a VIP.
    DefaultRoute(IpAddr),
    /// A local program listens at this address and port of a VIP.
    Listener(SocketAddr),
    /// Other nodes reach the port of this service, or with `None` of a local program, which clients
    /// use at this address.
    Port(Option<ServiceId>, SocketAddr),
    /// The service has a usable backend.
    Service(ServiceId),
    /// The `[[check]]` passes.
    Check(CheckId),
}

/// Identifies a [`Indicator`] in messages. It is the same on every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct IndicatorId(pub u32);

impl Indicator {
    /// The hash of the indicator's kind and subject.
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
        IndicatorId(hash(hash(kind) ^ subject) as u32)
    }

    /// The cause of a move from a holder that fails this indicator.
    pub(crate) fn cause(self) -> Cause {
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

/// A node's result of one indicator, in its advertisement. The ages are in microseconds, and stop
/// growing after 71 minutes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndicatorReport {
    /// The indicator.
    pub id: IndicatorId,
    /// The result, after `rise` and `fall`.
    pub verdict: Verdict,
    /// The number in the file of a `[[check]]`.
    pub number: Option<i16>,
    /// For how long the node has had this result, and no run that contradicts it.
    pub age: u32,
    /// How long ago the latest run began. `None` unless that run confirms the result.
    pub run_age: Option<u32>,
}

impl IndicatorReport {
    /// The parts that don't change with time alone.
    pub(crate) fn without_ages(&self) -> Self {
        Self {
            age: 0,
            run_age: self.run_age.and(Some(0)),
            ..*self
        }
    }
}
