//! The limits for chinthe per fault. keepalived has none.

use crate::contender::{Contender, HANG_TIMEOUT, Quorum};
use crate::fault::Fault;

/// A part of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    /// From the fault to the takeover.
    Fault,
    /// From the fault's end to the return of the VIP.
    End,
}

/// The limits of a row.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Limits {
    /// The client's gap in milliseconds: median and maximum.
    pub(crate) gap_ms: Option<(f64, f64)>,
    /// The longest time between failed requests in milliseconds, if only requests in flight may
    /// fail.
    pub(crate) failed_for_ms: Option<f64>,
    /// The number of failed requests.
    pub(crate) failed: Option<usize>,
    /// The seconds with two holders.
    pub(crate) two_answerers_s: Option<f64>,
    /// The number of takeovers.
    pub(crate) takeovers: Option<u64>,
    /// The number of ARP broadcasts.
    pub(crate) broadcasts: Option<u64>,
    /// The only node that may take the VIP.
    pub(crate) successor: Option<&'static str>,
    /// The median gap, as a multiple of that of two nodes.
    pub(crate) times_two_nodes: Option<f64>,
    /// By how many milliseconds the gap may be longer than the longest stall.
    pub(crate) beyond_stall_ms: Option<f64>,
}

/// The duration of a planned move: release, message and announcement.
const MOMENT_MS: f64 = 20.0;
/// What a failover takes beyond `hang_timeout`: without and with a majority.
const BEYOND_HANG_MS: f64 = 150.0;
const BEYOND_GRANTS_MS: f64 = 350.0;
/// The same without a fence: the lease, the kernel's delay, and the takeover.
const LEASE_MS: f64 = 3250.0;

impl Limits {
    /// Only one holder at any time; no other limits.
    const ONE_ANSWERER: Self = Self {
        gap_ms: None,
        failed_for_ms: None,
        failed: None,
        two_answerers_s: Some(0.0),
        takeovers: None,
        broadcasts: None,
        successor: None,
        times_two_nodes: None,
        beyond_stall_ms: None,
    };
    const IN_FLIGHT: Self = Self {
        failed_for_ms: Some(MOMENT_MS),
        ..Self::ONE_ANSWERER
    };

    const fn gap(most: f64) -> Self {
        Self {
            gap_ms: Some((most, most)),
            ..Self::ONE_ANSWERER
        }
    }

    /// The limits of this row; `None` if there are none.
    pub(crate) fn of(contender: &Contender, fault: Fault, part: Part) -> Option<Self> {
        if !contender.is_ours() {
            return None;
        }
        let majority = contender.quorum() == Quorum::Majority;
        let hang_ms = contender.hang_timeout.as_secs_f64() * 1000.0;
        let grants_ms = hang_ms + BEYOND_GRANTS_MS;
        // The grants to the old holder have to expire first.
        let or_grants = |none: (f64, f64)| {
            if majority {
                (grants_ms, grants_ms)
            } else {
                none
            }
        };
        let of_a_hang = || match (contender.fenced(), majority) {
            (_, true) => grants_ms,
            (true, false) => hang_ms + BEYOND_HANG_MS,
            (false, false) => hang_ms + LEASE_MS,
        };
        Some(match (part, fault) {
            (Part::Fault, Fault::PowerOff) if contender.is_fast() => Self {
                gap_ms: Some((30.0, f64::INFINITY)),
                ..Self::ONE_ANSWERER
            },
            (Part::Fault, Fault::Cable) if contender.is_fast() => Self::ONE_ANSWERER,
            (Part::Fault, Fault::Terminate) => Self {
                failed_for_ms: Some(MOMENT_MS),
                ..Self::gap(20.0)
            },
            (Part::Fault, Fault::Kill) => Self::gap(20.0),
            (Part::Fault, Fault::NoBackends) => Self::gap(100.0),
            (Part::Fault, Fault::Restart) => {
                // One takeover and one return.
                Self {
                    takeovers: Some(2),
                    ..Self::gap(50.0)
                }
            }
            (Part::Fault, Fault::KillBoth | Fault::Freeze | Fault::FreezeBoth) => {
                Self::gap(of_a_hang())
            }
            (Part::Fault, Fault::PowerOff | Fault::Cable) => Self {
                gap_ms: Some(or_grants((150.0, 220.0))),
                ..Self::ONE_ANSWERER
            },
            (Part::Fault, Fault::CutOff) if majority => Self::gap(grants_ms),
            // With `quorum = "none"` each side has a holder, as with VRRP.
            (Part::Fault, Fault::CutOff) => Self::default(),
            (Part::End, Fault::CutOff) => Self {
                failed: Some(1),
                two_answerers_s: majority.then_some(0.0),
                ..Self::default()
            },
            (Part::Fault, Fault::Loss | Fault::HeavyLoss | Fault::Busy) => Self {
                takeovers: Some(0),
                ..Self::ONE_ANSWERER
            },
            (Part::Fault, Fault::Scale) => {
                let time = if majority {
                    Self::gap(hang_ms + 400.0)
                } else {
                    Self {
                        times_two_nodes: Some(1.5),
                        ..Self::ONE_ANSWERER
                    }
                };
                Self {
                    broadcasts: Some(40),
                    successor: Some("ha2"),
                    ..time
                }
            }
            // The stalls are longer than this contender's `hang_timeout`.
            (Part::Fault, Fault::Stalls | Fault::Quota | Fault::StallsPowerOff)
                if contender.hang_timeout < HANG_TIMEOUT =>
            {
                Self::ONE_ANSWERER
            }
            (Part::Fault, Fault::Stalls) => Self {
                takeovers: Some(0),
                failed: Some(0),
                ..Self::ONE_ANSWERER
            },
            (Part::Fault, Fault::Quota) => Self {
                takeovers: Some(0),
                ..Self::ONE_ANSWERER
            },
            (Part::Fault, Fault::StallsPowerOff) => Self {
                beyond_stall_ms: (!majority).then_some(300.0),
                ..Self::ONE_ANSWERER
            },
            (Part::End, Fault::Freeze | Fault::FreezeBoth) => Self::ONE_ANSWERER,
            (
                Part::End,
                Fault::Terminate
                | Fault::Kill
                | Fault::KillBoth
                | Fault::NoBackends
                | Fault::PowerOff
                | Fault::Cable,
            ) => Self::IN_FLIGHT,
            (_, Fault::Idle | Fault::NoProxy)
            | (
                Part::End,
                Fault::Loss
                | Fault::HeavyLoss
                | Fault::Busy
                | Fault::Restart
                | Fault::Scale
                | Fault::Stalls
                | Fault::Quota
                | Fault::StallsPowerOff,
            ) => return None,
        })
    }
}
