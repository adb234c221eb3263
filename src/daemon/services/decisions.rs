//! The parts of the core that proxy, forwarder and path checks follow.

use chinthe_core::path_checks::PathCheckResults;
use chinthe_core::timing::Timing;
use chinthe_core::{Holders, Services};

/// What the services compare their own state with in each round.
#[derive(Clone, Copy)]
pub(crate) struct Decisions<'a> {
    pub(crate) backends: &'a Services,
    pub(crate) holders: Holders<'a>,
    pub(crate) paths: &'a PathCheckResults,
    pub(crate) timing: Timing,
}
