//! The parts of the guard's loop, in their order.

use std::io;
use std::task::{Context, Poll};

use async_trait::async_trait;
use futures_util::stream::LocalBoxStream;
use futures_util::{Stream, StreamExt};

use crate::clock::now;
use crate::guard::addresses::foreign::ForeignVipAddressRemover;
use crate::guard::addresses::leases::AddressLeases;
use crate::guard::addresses::own_clients::OwnClientRouting;
use crate::guard::addresses::routing::Routing;
use crate::guard::addresses::tunnel::VxlanTunnel;
use crate::guard::connections::ConnectionResetter;
use crate::guard::connections::waiting_clients::WaitingClients;
use crate::guard::firewall::Firewall;
use crate::guard::firewall::spreading::ClientSpreading;
use crate::guard::kernel::InterfaceEvent;
use crate::guard::network::packet_reader::PacketReader;
use crate::guard::part::{FollowUp, Part, Shared};
use chinthe_election::guard::GuardEvent;
use chinthe_model::Time;

/// The maximum number of netlink notifications about interfaces and addresses that are handled as
/// one batch.
const MAX_CHANGES: usize = 256;

pub(super) struct Parts {
    pub(super) leases: AddressLeases,
    pub(super) packets: PacketReader,
    pub(super) timers: StateMachineTimers,
    pub(super) interface_watch: InterfaceWatch,
    pub(super) routing: Routing,
    pub(super) own_clients: OwnClientRouting,
    pub(super) connections: ConnectionResetter,
    pub(super) waiting_clients: WaitingClients,
    pub(super) foreign: ForeignVipAddressRemover,
    pub(super) tunnel: VxlanTunnel,
    pub(super) spreading: ClientSpreading,
    pub(super) firewall: Firewall,
}

impl Parts {
    pub(super) const COUNT: usize = 12;

    /// The order in which the parts work in each round. If several have an event, the first one
    /// gets its turn.
    pub(super) fn in_order(&mut self) -> [&mut dyn Part; Self::COUNT] {
        [
            // Before the packets, so that a flood of them can't hide the result of a renewal.
            &mut self.leases,
            // Before the timers: a probe whose reply has arrived must not count as unanswered.
            &mut self.packets,
            // Before all that can wait for the kernel, so that an expired hold ends first.
            &mut self.timers,
            &mut self.interface_watch,
            &mut self.routing,
            &mut self.own_clients,
            &mut self.connections,
            &mut self.waiting_clients,
            &mut self.foreign,
            &mut self.tunnel,
            // After the tunnel, whose new interface changes the rules.
            &mut self.spreading,
            // Last, because it reports on the tables that the others have written.
            &mut self.firewall,
        ]
    }
}

/// Lets the state machine act on the time, for example at the end of a hold.
pub(super) struct StateMachineTimers;

#[async_trait(?Send)]
impl Part for StateMachineTimers {
    async fn work(&mut self, shared: &mut Shared) -> FollowUp {
        shared.guard.handle(GuardEvent::Deadline, now());
        FollowUp::CarryOutActions
    }

    fn deadline(&self, shared: &Shared) -> Option<Time> {
        shared.guard.next_deadline()
    }
}

/// Has the interfaces read again after the kernel's events, and when a recheck is due.
pub(super) struct InterfaceWatch(LocalBoxStream<'static, Vec<InterfaceEvent>>);

impl InterfaceWatch {
    pub(super) fn new(events: impl Stream<Item = InterfaceEvent> + 'static) -> Self {
        Self(events.ready_chunks(MAX_CHANGES).boxed_local())
    }
}

#[async_trait(?Send)]
impl Part for InterfaceWatch {
    async fn work(&mut self, shared: &mut Shared) -> FollowUp {
        if self.deadline(shared).is_some_and(|at| now() >= at) {
            FollowUp::ReadAllInterfaces
        } else {
            FollowUp::None
        }
    }

    fn deadline(&self, shared: &Shared) -> Option<Time> {
        shared.interfaces.recheck_at
    }

    fn poll_event(&mut self, context: &mut Context<'_>, _: &mut Shared) -> Poll<FollowUp> {
        self.0.poll_next_unpin(context).map(|events| match events {
            Some(events) => FollowUp::ReadInterfaces(events),
            None => FollowUp::Fail(io::Error::other("the kernel's stream of changes has ended")),
        })
    }
}
