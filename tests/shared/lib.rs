//! What several benchmarks share, with each other or with the end-to-end tests.

#![allow(clippy::print_stderr, reason = "no node runs this code")]

pub mod current_haproxy;
pub mod lateness;
pub mod mixed_traffic;
pub mod process;
pub mod tls;
