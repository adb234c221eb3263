//! The result of comparing another candidate with the holder of a VIP.

use serde::{Deserialize, Serialize};

use crate::model::{Cause, Time};

/// How another candidate compares with the VIP's holder, and since when the result has been the
/// same. The delay of a failback counts from that time.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Standing {
    pub(super) lead: LeadOverHolder,
    pub(super) since: Time,
}

/// How another candidate for a VIP compares with the holder: worse, equal or better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum LeadOverHolder {
    Behind,
    /// The candidate is as good as the holder. The holder wins such a tie.
    Equal,
    /// The candidate is better, and the holder has no confirmed failure. The candidate can get the
    /// VIP by a failback, after its delay.
    Ahead,
    /// The holder can *escape* to the candidate: that is better, and passes an indicator that is
    /// proven to fail on the holder. The value is the cause for the hand-over if the candidate has
    /// fewer faults, and `None` if it only has a higher priority.
    Escape(Option<Cause>),
}
