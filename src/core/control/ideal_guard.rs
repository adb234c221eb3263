//! A guard without delays and faults, for the tests of a core.

use crate::event::{Input, Output};
use crate::guard::VipOrder;

/// The answer of a guard that does at once what it is asked to do, on a network where no other
/// machine has the address.
pub fn ideal_answer(output: &Output) -> Option<Input> {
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
