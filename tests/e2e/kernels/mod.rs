//! What differs between kernels. `tests/run --kernels` runs these tests in emulated machines,
//! because the kernel of a build machine often lacks the modules.

mod features;
mod networks;

use crate::support::harness::Test;

pub(crate) const TESTS: &[&[Test]] = &[features::TESTS, networks::TESTS];
