//! Skips a unit test that this machine can't run. Each crate with such a test includes this file.

use std::io::{self, Write as _};

/// Reports that the calling test ends without a result, or fails it with `CHINTHE_REQUIRE_PEERS=1`.
///
/// Rust's harness can't skip a test that has begun, and counts it as passed. So `tests/run` reads
/// this line, and corrects the count.
#[track_caller]
pub(crate) fn skip(reason: &str) {
    let is_required = std::env::var("CHINTHE_REQUIRE_PEERS").is_ok_and(|value| value == "1");
    assert!(!is_required, "this test can't run here: {reason}");
    let place = std::panic::Location::caller();
    let line = format!("\nskipped unit test: {place} ({reason})\n");
    // The harness would hide the text of `eprintln!`.
    io::stderr()
        .write_all(line.as_bytes())
        .expect("standard error is open");
}
