//! What a node reports: one status model, the admin server that shows it, and metrics, logs and
//! traces.
//!
//! A module imports only from those that are declared before it.

mod runtime;
pub mod status;
pub mod telemetry;

pub mod admin;

pub mod observe;

pub mod exchange;

pub mod reporter;
