//! chinthe beside keepalived and haproxy: the same behaviour from imported files, and the change
//! from them to chinthe.

mod from_keepalived;
mod import;
mod same_checks;
mod same_health;
mod same_traffic;

use crate::support::harness::Test;

pub(crate) const TESTS: &[&[Test]] = &[
    from_keepalived::TESTS,
    import::TESTS,
    same_traffic::TESTS,
    same_health::TESTS,
    same_checks::TESTS,
];
