//! Reads the ARP, ND and ICMP packets of other machines, such as the replies to probes.

use std::collections::BTreeSet;
use std::task::{Context, Poll};

use async_trait::async_trait;

use crate::clock::now;
use crate::guard::interfaces::Interfaces;
use crate::guard::part::{FollowUp, Part, Shared};
use chinthe_election::guard::{GuardEvent, InterfaceIndex};
use chinthe_model::Time;
use chinthe_wire::AddressUse;

/// Reads a limited number of packets in each round, so that a flood can't stop the loop.
pub(crate) struct PacketReader {
    may_have_packets: bool,
}

impl PacketReader {
    pub(crate) fn new() -> Self {
        Self {
            may_have_packets: true,
        }
    }
}

#[async_trait(?Send)]
impl Part for PacketReader {
    async fn work(&mut self, shared: &mut Shared) -> FollowUp {
        self.may_have_packets = self.may_have_packets && pass_packets_to_guard(shared);
        FollowUp::None
    }

    fn deadline(&self, _: &Shared) -> Option<Time> {
        self.may_have_packets.then(now)
    }

    fn poll_event(&mut self, context: &mut Context<'_>, shared: &mut Shared) -> Poll<FollowUp> {
        let mut poll = Poll::Pending;
        for open in shared
            .interfaces
            .all
            .iter()
            .filter_map(|interface| interface.open.as_ref())
        {
            if open.neighbours.poll_readable(context).is_ready() {
                self.may_have_packets = true;
                poll = Poll::Ready(FollowUp::None);
            }
        }
        poll
    }
}

/// Passes the packets that have arrived to the state machine. Returns true if more may be queued.
pub(crate) fn pass_packets_to_guard(shared: &mut Shared) -> bool {
    let (events, more) = read_packets(&shared.interfaces);
    for event in events {
        shared.guard.handle(event, now());
    }
    more
}

/// Reads the ARP, ND and ICMP packets of all interfaces. Returns the events for the guard, with
/// each pair of a VIP and a MAC address that claims it only once, and whether more packets may be
/// queued.
fn read_packets(interfaces: &Interfaces) -> (Vec<GuardEvent>, bool) {
    let mut events = Vec::new();
    let mut claims = BTreeSet::new();
    let mut more = false;
    for (at, interface) in InterfaceIndex::enumerate(&interfaces.all) {
        let Some(open) = &interface.open else {
            continue;
        };
        let vip_with = |address| {
            interfaces
                .vip_with_address(address)
                .filter(|vip| interfaces.vips[*vip].interface == at)
        };
        events.extend(
            open.echo
                .read_replies()
                .into_iter()
                .filter_map(vip_with)
                .map(GuardEvent::EchoReply),
        );
        let (packets, has_more) = open.neighbours.read_packets();
        more |= has_more;
        for (shown, mac) in packets
            .into_iter()
            .filter(|(_, mac)| !interfaces.is_own_mac(*mac))
        {
            match shown {
                AddressUse::Claimed(address) => match vip_with(address) {
                    Some(vip) => drop(claims.insert((vip, mac))),
                    None => events.push(GuardEvent::Heard(at, address, mac)),
                },
                AddressUse::Probed(address) => {
                    events.extend(vip_with(address).map(|vip| GuardEvent::Probed(vip, mac)));
                }
            }
        }
    }
    events.extend(
        claims
            .into_iter()
            .map(|(vip, mac)| GuardEvent::Claimed(vip, mac)),
    );
    (events, more)
}
