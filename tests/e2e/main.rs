//! End-to-end tests: real daemons in network namespaces, with a client and an ARP monitor.
//!
//! Each test runs in its own process, because only a process with one thread can enter a sandbox.
//! `cargo e2e -- WORD` runs the tests whose names contain the word. The options are those of Rust's
//! own harness; `--include-ignored` adds the long tests.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "no node runs this code"
)]

mod continuity;
mod election;
mod generated;
mod kernels;
mod lab;
mod migration;
mod monitoring;
mod network;
mod operation;
mod proxy;
mod recipes;
mod security;
mod support;

use std::process::ExitCode;

use support::{harness, session_process};

fn main() -> ExitCode {
    if let Some(part) = lab::stand_in::part() {
        return part.play();
    }
    if let Some(status) = session_process::main() {
        return status;
    }
    let generated = generated::tests();
    let topics = [
        continuity::TESTS,
        election::TESTS,
        operation::TESTS,
        migration::TESTS,
        monitoring::TESTS,
        network::TESTS,
        proxy::TESTS,
        security::TESTS,
        kernels::TESTS,
        lab::TESTS,
        &[recipes::TESTS, generated.as_slice()],
    ];
    harness::main(&topics.concat().concat())
}
