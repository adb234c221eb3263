//! A stand-in for the guard process that has no delays and no faults, for the tests of a core.

use crate::event::{Input, Output};
use crate::guard::VipOrder;

/// For tests: the input with which a faultless guard process would answer an output of the core at
/// once, on a network where no other machine has the address. `None` if the output gets no answer
/// from the guard.
pub fn ideal_guard_reply(output: &Output) -> Option<Input> {
    let (vip, order) = match *output {
        Output::Order(vip, order) => (vip, order),
        Output::CountConnections { vip, reset } => (vip, VipOrder::Reset(reset)),
        _ => return None,
    };
    match order {
        VipOrder::Reset(reset) => Some(Input::ResetConfirmed { vip, reset }),
        VipOrder::Hold { until, .. } => Some(Input::Held { vip, until }),
        VipOrder::Release { .. } => Some(Input::Released { vip }),
        VipOrder::Probe(_, requested_at) => Some(Input::AddressProbed {
            vip,
            requested_at,
            competitors: Vec::new(),
        }),
        VipOrder::SetRing(_)
        | VipOrder::SetPeer(_)
        | VipOrder::Route { .. }
        | VipOrder::Announce { .. } => None,
    }
}
