//! The lab itself: its machines, its control of daemons, and what it leaves behind.

mod cleanup;
mod daemons;
mod machines;
pub(crate) mod stand_in;

use crate::support::harness::Test;

pub(crate) const TESTS: &[&[Test]] = &[machines::TESTS, daemons::TESTS, cleanup::TESTS];
