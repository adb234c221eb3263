//! The shape that all parts of the guard's loop have.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use async_trait::async_trait;
use tokio::task::JoinHandle;

use crate::guard::interfaces::Interfaces;
use crate::guard::kernel::InterfaceEvent;
use crate::guard::nft_tables::GuardNftTables;
use crate::guard::reporter::Reporter;
use chinthe_election::guard::Guard;
use chinthe_model::Time;

/// One job of the guard process, with the state that it needs. No part calls another one.
#[async_trait(?Send)]
pub(crate) trait Part {
    /// Does what is due. The loop calls this in each round, whatever has woken it.
    async fn work(&mut self, _shared: &mut Shared) -> FollowUp {
        FollowUp::None
    }

    /// When the next round has to begin at the latest. Work that can wait for
    /// [`LEASE_RENEWAL`](chinthe_model::timing::LEASE_RENEWAL) needs no deadline.
    fn deadline(&self, _shared: &Shared) -> Option<Time> {
        None
    }

    /// Takes the next event of the part's socket or task. An event begins a new round.
    fn poll_event(&mut self, _context: &mut Context<'_>, _shared: &mut Shared) -> Poll<FollowUp> {
        Poll::Pending
    }
}

/// The state that the parts have in common.
pub(crate) struct Shared {
    pub(crate) guard: Guard,
    pub(crate) interfaces: Interfaces,
    pub(crate) tables: GuardNftTables,
    pub(crate) reporter: Reporter,
}

/// What the loop has to do for a [`Part`] before it continues with the next one.
#[must_use]
pub(crate) enum FollowUp {
    None,
    /// Carry out the actions of the state machine at once, and not only at the end of the round.
    CarryOutActions,
    /// Read all interfaces of the VIPs again, and adapt to their state.
    ReadAllInterfaces,
    /// The same, for the interfaces that these events concern.
    ReadInterfaces(Vec<InterfaceEvent>),
    /// End the process with this error.
    Fail(io::Error),
}

/// Polls for the result of a task, and then forgets the task. Pending if there is none.
pub(crate) fn poll_task<T>(task: &mut Option<JoinHandle<T>>, context: &mut Context<'_>) -> Poll<T> {
    let Some(running) = task else {
        return Poll::Pending;
    };
    let result = ready!(Pin::new(running).poll(context));
    *task = None;
    Poll::Ready(result.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic())))
}
