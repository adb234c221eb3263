//! The replacement of the daemon by a new one: for an upgrade, and for a reload with options that
//! only a start applies.
//!
//! ```text
//!   old daemon                                    new daemon
//!   works as usual        ── Socket …, Prepare ──>  reads the configuration, opens what is missing, starts its threads
//!                         <── Ready, or Failed ───
//!   decides nothing       ── Offer, State ──────>  is too late: sends `Ready` again, while the old daemon works as usual
//!                         <── Accepted ───────────  from here on there is no way back
//!                         <── Running ────────────  a new guard inherits the holds
//!   still serves clients  ── connections ───────>  continues them
//!   ends                                          accepts clients
//! ```
//!
//! The new daemon sends nothing to the network before `Accepted`. If it fails until then, the old
//! one continues. The other nodes see the same incarnation, terms and grants before and after.
//!
//! The connections move only after `Running`, in small batches; `chinthe_proxy` describes that.
//!
//! Between its `State` and the answer, the old daemon must decide nothing: the state would be out
//! of date, and both daemons would use the same sequence numbers. So an offer lasts only some
//! milliseconds. Only a daemon that has shown that it runs gets a longer one.
//!
//! The two daemons can be adjacent versions. So the messages are JSON, and a new field needs a
//! default.

mod admin_listeners;
mod attempt;
mod connections;
mod inherited;
mod link;
mod sockets;

use std::io;
use std::time::Duration;

use chinthe_config::Failure;

pub(crate) use self::admin_listeners::{AdminListeners, check_admin_node_port_is_free};
pub(crate) use self::attempt::{
    NewDaemon, NewDaemonReason, Replacement, Requester, UpgradeAttempt,
};
pub(crate) use self::connections::{
    IncomingConnections, ReplacedDaemon, await_running, check_room_for_connections,
};
pub(crate) use self::inherited::InheritedFromOldDaemon;
pub(crate) use self::link::{Predecessor, UpgradeLink, UpgradeMessage};
pub(crate) use self::sockets::{HandoverSockets, SocketPurpose};

/// How long a new daemon may take to become ready. `reload --cluster` allows for that time.
pub(crate) const PREPARE_TIMEOUT: Duration = chinthe_reload::NEW_DAEMON_TIMEOUT;

/// The error for an upgrade in which the new daemon has not replaced the old one.
pub(crate) fn upgrade_failure(error: &io::Error) -> Failure {
    let reason = match error.kind() {
        io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => {
            "it has ended or could not be started".to_owned()
        }
        _ => error.to_string(),
    };
    Failure::new(
        format!("the new daemon has not taken over: {reason}"),
        "the old daemon continues; its log may show more",
    )
}

/// Refuses an upgrade if `message_version`, the other daemon's version of the protocol between
/// nodes, differs from that of this binary. The node would lose its contact with the cluster.
pub(crate) fn check_same_peer_protocol_version(message_version: u8) -> Result<(), Failure> {
    if message_version == chinthe_wire::message::VERSION {
        return Ok(());
    }
    Err(Failure::new(
        "the installed version of chinthe can't take over from the running one, because their messages between nodes are incompatible",
        "the old daemon continues to serve. Install the same version on all nodes, then run `systemctl restart chinthe` on each one, the holders of VIPs last",
    ))
}
