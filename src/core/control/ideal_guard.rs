//! A stand-in for the guard process that has no delays and no faults, for the tests of a core.

use super::Input;
use crate::output::Output;
use crate::vip::VipInput;
use chinthe_election::guard::VipOrder;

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
        VipOrder::Reset(reset) => Some(Input::Vip(vip, VipInput::ResetConfirmed { reset })),
        VipOrder::Hold { until, .. } => Some(Input::Vip(vip, VipInput::Held { until })),
        VipOrder::Release { .. } => Some(Input::Vip(vip, VipInput::Released)),
        VipOrder::Probe(_, requested_at) => Some(Input::Vip(
            vip,
            VipInput::AddressProbed {
                requested_at,
                competitors: Vec::new(),
            },
        )),
        VipOrder::SetRing(_)
        | VipOrder::SetPeer(_)
        | VipOrder::Route { .. }
        | VipOrder::Announce { .. } => None,
    }
}
