//! The loop of the guard process. The [`Guard`](chinthe_election::guard::Guard) decides, the parts
//! work, and the loop only routes between them.
//!
//! Each round has the same steps:
//!
//! 1. Carry out the daemon's [`orders`]. They come first, because an unread one may renew a hold.
//! 2. Let each [`Part`](super::part::Part) do what is due, [in order](Parts::in_order).
//! 3. Carry out the [`actions`] that the state machine has decided on meanwhile.
//! 4. Wait for an order, for an event of a part, or for the earliest deadline.

mod actions;
mod orders;
mod parts;
mod start;

use std::future::poll_fn;
use std::io;
use std::os::fd::OwnedFd;
use std::task::Poll;
use std::time::Duration;

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::io::unix::AsyncFd;

use self::parts::Parts;
use crate::clock::now;
use crate::guard::kernel::InterfaceEvent;
use crate::guard::network::ResignationSender;
use crate::guard::network::direct_requests::DirectArpNdRequests;
use crate::guard::part::{FollowUp, Shared};
use crate::launcher::channel::{Channel, register_with_tokio};
use chinthe_election::guard::{InterfaceIndex, Report};
use chinthe_model::Time;
use chinthe_model::timing::LEASE_RENEWAL;

pub(super) use self::start::main;

struct GuardProcess {
    orders: AsyncFd<Channel>,
    shared: Shared,
    parts: Parts,
    direct_requests: DirectArpNdRequests,
    peers: ResignationSender,
    has_ended: bool,
}

impl GuardProcess {
    /// Runs the loop until the daemon is gone.
    async fn run(mut self) -> io::Result<()> {
        // A timer of tokio wakes the thread once for each level of its wheel.
        let flags = TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK;
        let timer = register_with_tokio(timerfd_create(TimerfdClockId::Monotonic, flags)?)?;
        loop {
            self.read_orders().await?;
            if self.has_ended {
                return Ok(());
            }
            for position in 0..Parts::COUNT {
                let follow_up = self.parts.in_order()[position].work(&mut self.shared).await;
                self.follow_up(follow_up).await?;
            }
            self.carry_out_actions().await;
            let follow_up = self.await_event(&timer).await?;
            self.follow_up(follow_up).await?;
        }
    }

    /// Waits for an order, an event of a part or a deadline, with that precedence.
    async fn await_event(&mut self, timer: &AsyncFd<OwnedFd>) -> io::Result<FollowUp> {
        let mut parts = self.parts.in_order();
        let deadlines = parts.iter().filter_map(|part| part.deadline(&self.shared));
        set_timer(
            timer.get_ref(),
            deadlines.fold(now() + LEASE_RENEWAL, Ord::min),
        )?;
        let event_of_part = poll_fn(|context| {
            parts
                .iter_mut()
                .map(|part| part.poll_event(context, &mut self.shared))
                .find(Poll::is_ready)
                .unwrap_or(Poll::Pending)
        });
        tokio::select! {
            biased;
            ready = self.orders.readable() => ready?.clear_ready(),
            follow_up = event_of_part => return Ok(follow_up),
            ready = timer.readable() => ready?.clear_ready(),
        }
        Ok(FollowUp::None)
    }

    async fn follow_up(&mut self, follow_up: FollowUp) -> io::Result<()> {
        match follow_up {
            FollowUp::None => {}
            FollowUp::CarryOutActions => self.carry_out_actions().await,
            FollowUp::ReadAllInterfaces => self.handle_interface_changes(None).await,
            FollowUp::ReadInterfaces(events) => self.handle_interface_changes(Some(&events)).await,
            FollowUp::Fail(error) => return Err(error),
        }
        Ok(())
    }

    /// Reads the state of the interfaces that `changes` concern, or with `None` of all VIPs'
    /// interfaces. Updates the VIPs' addresses and the fence accordingly, and reports the state to
    /// the daemon.
    async fn handle_interface_changes(&mut self, changes: Option<&[InterfaceEvent]>) {
        let affected = match changes {
            Some(changes) => self
                .shared
                .interfaces
                .apply_events_and_list_affected(changes),
            None => InterfaceIndex::all(&self.shared.interfaces.all).collect(),
        };
        if !affected.is_empty() {
            self.parts.spreading.schedule_update();
        }
        let changes = changes.unwrap_or_default();
        for change in changes {
            self.parts
                .firewall
                .fence
                .schedule_install_if_new_interface(change, now());
            self.parts.routing.schedule_early_table_read();
        }
        let mut is_replaced = changes.contains(&InterfaceEvent::Unknown);
        let mut newly_usable = Vec::new();
        for at in affected {
            let Some(update) = self.shared.interfaces.reread_interface(at).await else {
                continue;
            };
            self.parts
                .leases
                .handle_interface_update(
                    at,
                    &update,
                    &mut self.shared.guard,
                    &self.shared.interfaces,
                )
                .await;
            is_replaced |= update.is_replaced;
            if update.is_replaced || update.comes_up {
                newly_usable.push(at);
            }
        }
        if is_replaced {
            self.parts
                .firewall
                .install_fence(self.shared.guard.vips(), &self.shared.interfaces)
                .await;
        }
        for at in newly_usable {
            self.shared
                .interfaces
                .remove_unresolved_neighbours(at)
                .await;
        }
        // Report the changed network before the links, so that the daemon opens its sockets on the
        // interface before it takes a VIP there.
        if is_replaced
            || changes
                .iter()
                .any(|change| matches!(change, InterfaceEvent::Address { .. }))
        {
            self.parts.foreign.schedule_search();
            self.shared.reporter.queue_report(&Report::NetworkChanged);
        }
        self.shared.interfaces.report_link_states();
    }
}

/// Lets the timer expire at `deadline`, but not within the next millisecond. So a deadline that
/// stays in the past can't make this real-time thread spin.
fn set_timer(timer: &OwnedFd, deadline: Time) -> io::Result<()> {
    let time = deadline.since(now()).max(Duration::from_millis(1));
    let once = Itimerspec {
        it_interval: Timespec::default(),
        it_value: time.try_into().map_err(io::Error::other)?,
    };
    timerfd_settime(timer, TimerfdTimerFlags::empty(), &once)?;
    Ok(())
}
