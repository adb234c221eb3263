//! How clients reach the backends: through the proxy or through the kernel, also after a VIP has moved.

pub(crate) mod connection_log;
pub(crate) mod draining;
pub(crate) mod forwarding;
pub(crate) mod pools;
pub(crate) mod worker_watch;
