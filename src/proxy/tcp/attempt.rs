//! One attempt to connect to one backend.

use crate::limits::load::BackendPermit;
use crate::ports::Lease;
use crate::socket::side::Side;
use chinthe_model::{PoolTarget, Time};

/// A connect that the backend has not answered yet.
#[derive(Debug)]
pub(crate) struct ConnectAttempt {
    pub(crate) target: PoolTarget,
    pub(crate) permit: BackendPermit,
    pub(crate) side: Side,
    /// Only if the backend is busy.
    pub(crate) source_port: Option<Box<Lease>>,
    pub(crate) started: Time,
    /// When the answer takes much longer than usual. `None` after that was reported.
    pub(crate) overdue_at: Option<Time>,
    pub(crate) times_out_at: Time,
}

impl ConnectAttempt {
    pub(crate) fn is_overdue(&self) -> bool {
        self.overdue_at.is_none()
    }

    /// Ends the attempt. The backend may have accepted the connection by now. A reset frees the
    /// local port at once; an end of stream would keep it for a minute (`TIME_WAIT`).
    pub(crate) fn abandon(self) {
        self.side.reset();
    }
}
