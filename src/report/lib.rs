//! What a node reports: one status model, the admin server that shows it, and metrics, logs and
//! traces.

pub mod admin;
pub mod status;
pub mod telemetry;
