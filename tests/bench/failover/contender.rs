//! The contenders: chinthe in several modes, and keepalived + haproxy in two configurations.

use std::fmt;
use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

use chinthe_lab::TARGET;
use serde::{Deserialize, Serialize};

use crate::fault::Fault;

/// The programs of a contender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// chinthe.
    Chinthe {
        /// The quorum.
        quorum: Quorum,
        /// Whether the kernel supports the fence.
        fenced: bool,
    },
    /// keepalived and haproxy as in a tutorial.
    Tutorial,
    /// keepalived and haproxy, tuned for fast failovers, at the interval of the contender.
    Expert,
}

/// When a node may hold the VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Quorum {
    /// Always, as with VRRP.
    None,
    /// With the grants of a majority.
    Majority,
}

impl fmt::Display for Quorum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::None => "none",
            Self::Majority => "majority",
        })
    }
}

/// A contender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Contender {
    /// The name on the command line and in the table.
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    /// The number of nodes.
    pub(crate) nodes: usize,
    /// The advertisement interval.
    pub(crate) interval: Duration,
    /// keepalived's `down_timer_adverts`: for how many intervals a backup waits. RFC 9568 demands 3.
    pub(crate) down_timer_adverts: u8,
    /// chinthe's `cluster.hang_timeout`.
    pub(crate) hang_timeout: Duration,
    /// Whether the VIP is an IPv6 address.
    pub(crate) ipv6: bool,
}

/// All contenders, in the order of the table.
pub(crate) const CONTENDERS: [Contender; 33] = [
    Contender {
        interval: Duration::from_secs(2),
        ..contender("tutorial", Kind::Tutorial, 2)
    },
    contender("expert", Kind::Expert, 2),
    Contender {
        down_timer_adverts: 2,
        ..contender("expert-down2", Kind::Expert, 2)
    },
    contender("none-2", Kind::FENCED, 2),
    contender("none-3", Kind::FENCED, 3),
    contender("majority-3", Kind::MAJORITY, 3),
    contender("majority-5", Kind::MAJORITY, 5),
    Contender {
        hang_timeout: SHORT_HANG_TIMEOUT,
        ..contender("none-2-250ms", Kind::FENCED, 2)
    },
    Contender {
        hang_timeout: SHORT_HANG_TIMEOUT,
        ..contender("none-3-250ms", Kind::FENCED, 3)
    },
    Contender {
        hang_timeout: SHORT_HANG_TIMEOUT,
        ..contender("majority-3-250ms", Kind::MAJORITY, 3)
    },
    contender("expert-3", Kind::Expert, 3),
    Contender {
        interval: Duration::from_secs(1),
        ..contender("expert-3-1s", Kind::Expert, 3)
    },
    contender("expert-8", Kind::Expert, 8),
    contender("none-8", Kind::FENCED, 8),
    contender("majority-8", Kind::MAJORITY, 8),
    Contender {
        hang_timeout: SHORT_HANG_TIMEOUT,
        ..contender("majority-8-250ms", Kind::MAJORITY, 8)
    },
    contender("expert-16", Kind::Expert, 16),
    contender("none-16", Kind::FENCED, 16),
    contender("majority-16", Kind::MAJORITY, 16),
    Contender {
        hang_timeout: SHORT_HANG_TIMEOUT,
        ..contender("majority-16-250ms", Kind::MAJORITY, 16)
    },
    contender("expert-32", Kind::Expert, 32),
    contender("none-32", Kind::FENCED, 32),
    contender("majority-32", Kind::MAJORITY, 32),
    Contender {
        hang_timeout: SHORT_HANG_TIMEOUT,
        ..contender("majority-32-250ms", Kind::MAJORITY, 32)
    },
    contender("unfenced-2", Kind::UNFENCED, 2),
    contender("unfenced-3", Kind::UNFENCED, 3),
    Contender {
        interval: FAST,
        ..contender("expert-10ms", Kind::Expert, 2)
    },
    Contender {
        interval: FAST,
        down_timer_adverts: 2,
        ..contender("expert-10ms-down2", Kind::Expert, 2)
    },
    Contender {
        interval: FAST,
        ..contender("none-2-10ms", Kind::FENCED, 2)
    },
    Contender {
        interval: FAST,
        ..contender("none-3-10ms", Kind::FENCED, 3)
    },
    Contender {
        ipv6: true,
        ..contender("none-2-ipv6", Kind::FENCED, 2)
    },
    Contender {
        ipv6: true,
        ..contender("none-3-ipv6", Kind::FENCED, 3)
    },
    Contender {
        ipv6: true,
        ..contender("majority-3-ipv6", Kind::MAJORITY, 3)
    },
];

const fn contender(name: &'static str, kind: Kind, nodes: usize) -> Contender {
    Contender {
        name,
        kind,
        nodes,
        interval: USUAL,
        down_timer_adverts: 3,
        hang_timeout: HANG_TIMEOUT,
        ipv6: false,
    }
}

const USUAL: Duration = Duration::from_millis(100);
/// The default of `cluster.hang_timeout`, and the value for the fastest failovers.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_secs(2);
const SHORT_HANG_TIMEOUT: Duration = Duration::from_millis(250);
/// Larger clusters have only the fault `scale`.
const SMALL: usize = 5;
/// The IPv6 VIP.
const VIP6: Ipv6Addr = Ipv6Addr::new(0xfd56, 0, 0, 0, 0, 0, 0, 0x69);
const FAST: Duration = Duration::from_millis(10);

impl Kind {
    const FENCED: Self = Self::Chinthe {
        quorum: Quorum::None,
        fenced: true,
    };
    const UNFENCED: Self = Self::Chinthe {
        quorum: Quorum::None,
        fenced: false,
    };
    const MAJORITY: Self = Self::Chinthe {
        quorum: Quorum::Majority,
        fenced: true,
    };
}

impl Contender {
    /// The contender with this name.
    pub(crate) fn named(name: &str) -> Option<Self> {
        CONTENDERS
            .into_iter()
            .find(|contender| contender.name == name)
    }

    /// Whether this is chinthe.
    pub(crate) fn is_ours(&self) -> bool {
        matches!(self.kind, Kind::Chinthe { .. })
    }

    /// The quorum; keepalived has none.
    pub(crate) fn quorum(&self) -> Quorum {
        match self.kind {
            Kind::Chinthe { quorum, .. } => quorum,
            Kind::Tutorial | Kind::Expert => Quorum::None,
        }
    }

    /// Whether the kernel supports the fence.
    pub(crate) fn fenced(&self) -> bool {
        matches!(self.kind, Kind::Chinthe { fenced: true, .. })
    }

    /// The address of the VIP.
    pub(crate) fn target(&self) -> SocketAddr {
        if self.ipv6 {
            SocketAddr::from((VIP6, TARGET.port()))
        } else {
            TARGET.into()
        }
    }

    /// Whether the advertisement interval is the shortest one of VRRP.
    pub(crate) fn is_fast(&self) -> bool {
        self.interval == FAST
    }

    /// Whether this contender can have the fault.
    pub(crate) fn suffers(&self, fault: Fault) -> bool {
        let chosen = match fault {
            // chinthe's proxy is part of the daemon.
            Fault::NoProxy => !self.is_ours(),
            // keepalived has no guard.
            Fault::KillBoth => self.is_ours(),
            Fault::Busy => self.is_ours() && self.is_fast(),
            Fault::HeavyLoss => self.is_ours(),
            Fault::Scale => {
                self.nodes > SMALL
                    || ["expert", "none-2", "majority-3", "majority-3-250ms"].contains(&self.name)
            }
            Fault::Stalls | Fault::Quota | Fault::StallsPowerOff => self.nodes == 3 && !self.ipv6,
            Fault::Terminate
            | Fault::Kill
            | Fault::NoBackends
            | Fault::PowerOff
            | Fault::Cable
            | Fault::Freeze
            | Fault::FreezeBoth
            | Fault::CutOff
            | Fault::Loss
            | Fault::Restart
            | Fault::Idle => true,
        };
        chosen && self.has_a_row(fault)
    }

    /// Whether this variant behaves differently with this fault.
    fn has_a_row(&self, fault: Fault) -> bool {
        let unfenced = self.is_ours() && !self.fenced();
        if self.nodes > SMALL {
            fault == Fault::Scale
        } else if self.down_timer_adverts < 3 {
            fault == Fault::PowerOff
        } else if self.kind == Kind::Expert && self.nodes == 3 {
            fault.is_overload()
        } else if self.hang_timeout == SHORT_HANG_TIMEOUT {
            let is_hang = matches!(fault, Fault::KillBoth | Fault::Freeze | Fault::FreezeBoth);
            let is_silence = matches!(
                fault,
                Fault::PowerOff | Fault::Cable | Fault::CutOff | Fault::Loss | Fault::Scale
            );
            is_hang || is_silence || (fault.is_overload() && self.quorum() == Quorum::None)
        } else if self.is_fast() {
            matches!(
                fault,
                Fault::PowerOff | Fault::Cable | Fault::Loss | Fault::Busy | Fault::Idle
            )
        } else if unfenced {
            matches!(fault, Fault::KillBoth | Fault::Freeze | Fault::FreezeBoth)
        } else {
            true
        }
    }

    /// The time limit for a failover.
    pub(crate) fn timeout(&self) -> Duration {
        match self.kind {
            // Three intervals, the skew time, and the interval of the check script.
            Kind::Tutorial => Duration::from_secs(9),
            // The lease and the kernel's delay.
            Kind::Chinthe { .. } => self.hang_timeout + Duration::from_millis(4250),
            Kind::Expert => Duration::from_secs(3).max(self.interval * 6),
        }
    }
}
