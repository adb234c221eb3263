//! The data that all parts of the proxy share.

pub(crate) mod clock;
pub(crate) mod ending;
pub(crate) mod hello;
pub(crate) mod plan;
pub(crate) mod record;
pub(crate) mod reply_times;
pub(crate) mod report;
pub(crate) mod routes;
pub(crate) mod source;
pub(crate) mod ticket;
pub(crate) mod unanswered;
