//! What the proxy knows of its clients' addresses. No number of clients makes it need more memory.

pub(crate) mod arrivals;
pub(crate) mod orders;
pub(crate) mod refusals;
pub(crate) mod sample;
