//! Namespaces, processes, threads and sockets of the machine that runs the lab.

pub(super) mod background;
pub(super) mod emulation;
pub(super) mod http;
pub(super) mod logs;
pub(super) mod namespace;
pub(super) mod port_forward;
pub(super) mod preflight;
pub(super) mod processes;
pub(super) mod signals;
pub(super) mod wait;
