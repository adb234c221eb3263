//! How a check reaches a server, and reads its reply.

mod certificate_errors;
pub(super) mod connection;
pub(super) mod conversation;
pub(super) mod datagrams;
pub(super) mod failure;
pub(super) mod http;
pub(super) mod stream;
pub(super) mod tls;
mod verification;
