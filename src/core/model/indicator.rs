//! Indicators: the pass/fail tests that each node runs on itself, such as whether its gateway
//! answers. The policy compares the nodes by them to choose a VIP's holder; see `policy/POLICY.md`.

use std::net::{IpAddr, SocketAddr};

use crate::model::{Cause, CheckId, IndicatorId, PortId, ServiceId, Tracked, VipId, splitmix64};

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
