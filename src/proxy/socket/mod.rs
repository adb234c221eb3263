//! Non-blocking sockets, and the transfer of bytes between them.

pub(crate) mod attachments;
pub(crate) mod connect;
pub(crate) mod datagram;
pub(crate) mod flow;
pub(crate) mod listener;
mod neighbour;
mod read_ahead;
pub(crate) mod replies;
pub(crate) mod side;
pub(crate) mod token;
