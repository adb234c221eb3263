//! The faults and how they end.

use chinthe_lab::LabError;

use crate::cluster::{Cluster, HOLDER};
use crate::switch;

/// A fault of `ha1`, which is the holder because of its priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    Terminate,
    Kill,
    KillBoth,
    NoProxy,
    NoBackends,
    PowerOff,
    Cable,
    Freeze,
    FreezeBoth,
    CutOff,
    Loss,
    Restart,
    Idle,
    HeavyLoss,
    Busy,
    Scale,
    Stalls,
    Quota,
    StallsPowerOff,
}

/// All faults, in the order of the table.
pub(crate) const FAULTS: [Fault; 19] = [
    Fault::Terminate,
    Fault::Kill,
    Fault::KillBoth,
    Fault::NoProxy,
    Fault::NoBackends,
    Fault::PowerOff,
    Fault::Cable,
    Fault::Freeze,
    Fault::FreezeBoth,
    Fault::CutOff,
    Fault::Loss,
    Fault::Restart,
    Fault::Idle,
    Fault::HeavyLoss,
    Fault::Busy,
    Fault::Scale,
    Fault::Stalls,
    Fault::Quota,
    Fault::StallsPowerOff,
];

impl Fault {
    /// The fault with this name.
    pub(crate) fn named(name: &str) -> Option<Self> {
        FAULTS.into_iter().find(|fault| fault.name() == name)
    }

    /// The name on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Terminate => "sigterm",
            Self::Kill => "kill",
            Self::KillBoth => "kill-both",
            Self::NoProxy => "no-proxy",
            Self::NoBackends => "no-backends",
            Self::PowerOff => "power-off",
            Self::Cable => "cable",
            Self::Freeze => "freeze",
            Self::FreezeBoth => "freeze-both",
            Self::CutOff => "cut-off",
            Self::Loss => "loss",
            Self::Restart => "restart",
            Self::Idle => "idle",
            Self::HeavyLoss => "heavy-loss",
            Self::Busy => "busy",
            Self::Scale => "scale",
            Self::Stalls => "stalls",
            Self::Quota => "quota",
            Self::StallsPowerOff => "stalls-power-off",
        }
    }

    /// The description of the fault.
    pub(crate) fn sentence(self) -> &'static str {
        match self {
            Self::Terminate => "SIGTERM of the holder's daemon",
            Self::Kill => "kill -9 of the holder's daemon",
            Self::KillBoth => "kill -9 of the holder's daemon and guard",
            Self::NoProxy => "kill -9 of the holder's haproxy",
            Self::NoBackends => "backends unreachable from the holder alone",
            Self::PowerOff => "power-off of the holder",
            Self::Cable => "the holder's cable pulled",
            Self::Freeze => "SIGSTOP of the holder's daemon for 20 s",
            Self::FreezeBoth => {
                "SIGSTOP of the holder's daemon and guard (keepalived and haproxy) for 20 s"
            }
            Self::CutOff => "the holder cut off from the other nodes",
            Self::Loss => "20 % loss between nodes for 60 s",
            Self::Restart => "kill -9 of the holder's daemon, which is started again at once",
            Self::Idle => "nothing",
            Self::HeavyLoss => "30 % loss between nodes for 300 s",
            Self::Busy => "every core kept busy for 600 s",
            Self::Scale => "power-off of the holder, with 2 to 32 nodes",
            Self::Stalls => {
                "all programs of each node stall for 0.2 to 0.9 s again and again, for 60 s"
            }
            Self::Quota => {
                "each node has 5 % of a core beside busy loops, without real-time priority, for 60 s"
            }
            Self::StallsPowerOff => "power-off of the holder during such stalls",
        }
    }

    /// The description of its end.
    pub(crate) fn undoing(self) -> &'static str {
        match self {
            Self::Terminate | Self::Kill | Self::KillBoth => "started again",
            Self::NoProxy => "haproxy started again",
            Self::NoBackends => "backends reachable again",
            Self::PowerOff => "machine back",
            Self::Cable => "cable back",
            Self::Freeze | Self::FreezeBoth => "SIGCONT",
            Self::CutOff => "healed",
            Self::Loss
            | Self::HeavyLoss
            | Self::Restart
            | Self::Idle
            | Self::Busy
            | Self::Scale
            | Self::Stalls
            | Self::Quota
            | Self::StallsPowerOff => "",
        }
    }

    /// Whether the fault takes minutes and only runs on request.
    pub(crate) fn is_long(self) -> bool {
        matches!(self, Self::HeavyLoss | Self::Busy)
    }

    /// Whether the VIP has to move.
    pub(crate) fn moves_the_vip(self) -> bool {
        !matches!(
            self,
            Self::Loss
                | Self::HeavyLoss
                | Self::Busy
                | Self::Idle
                | Self::Restart
                | Self::Stalls
                | Self::Quota
        )
    }

    /// Whether the nodes are overloaded.
    pub(crate) fn is_overload(self) -> bool {
        matches!(self, Self::Stalls | Self::Quota | Self::StallsPowerOff)
    }

    /// Whether the fault needs nft(8).
    pub(crate) fn needs_nft(self) -> bool {
        matches!(self, Self::CutOff | Self::Loss | Self::HeavyLoss)
    }

    /// Causes the fault.
    pub(crate) fn inflict(self, cluster: &mut Cluster) -> Result<(), LabError> {
        match self {
            Self::Terminate => cluster.terminate(HOLDER),
            Self::Kill => cluster.kill_daemon(HOLDER),
            Self::KillBoth => cluster.kill_both(HOLDER),
            Self::NoProxy => cluster.kill_proxy(HOLDER),
            Self::NoBackends => cluster.set_backends_reachable(HOLDER, false),
            Self::PowerOff | Self::Scale | Self::StallsPowerOff => cluster.power_off(HOLDER),
            Self::Cable => cluster.lab().machine(HOLDER)?.unplug(),
            Self::Freeze => cluster.stop_daemon(HOLDER),
            Self::FreezeBoth => cluster.stop_both(HOLDER),
            Self::CutOff => cluster.cut_off(HOLDER),
            Self::Loss => cluster.lose(20),
            Self::HeavyLoss => cluster.lose(30),
            Self::Restart => cluster
                .kill_daemon(HOLDER)
                .and_then(|()| cluster.start_node(HOLDER)),
            Self::Busy => cluster.keep_busy(),
            Self::Quota => cluster.limit_cpu().and_then(|()| cluster.keep_busy()),
            // The stalls have begun before.
            Self::Idle | Self::Stalls => Ok(()),
        }
    }

    /// Ends the fault.
    pub(crate) fn undo(self, cluster: &mut Cluster) -> Result<(), LabError> {
        match self {
            Self::Terminate | Self::Kill | Self::KillBoth | Self::NoProxy => {
                cluster.start_node(HOLDER)
            }
            Self::NoBackends => cluster.set_backends_reachable(HOLDER, true),
            Self::PowerOff => cluster.power_on(HOLDER),
            Self::Cable => cluster.lab().machine(HOLDER)?.plug(),
            Self::Freeze | Self::FreezeBoth => cluster.cont(HOLDER),
            Self::CutOff => switch::heal(),
            Self::Loss
            | Self::HeavyLoss
            | Self::Restart
            | Self::Idle
            | Self::Busy
            | Self::Scale
            | Self::Stalls
            | Self::Quota
            | Self::StallsPowerOff => Ok(()),
        }
    }
}
