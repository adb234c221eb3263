//! The search for the problems of a service with `balance = "single"`.

use super::backend::Examined;
use super::context::Search;
use crate::status::problems::Problem;
use chinthe_config as config;
use chinthe_core::{Admission, ServiceObservation, Verdict, WriterCause};

pub(super) fn find_writer_problems(
    search: &mut Search<'_>,
    configured: &config::Service,
    observed: &ServiceObservation,
) {
    let Some(writer) = observed.writer else {
        return;
    };
    let backends = || Examined::all(configured, observed);
    let service = || configured.name.clone();
    if writer.admission == Admission::Waiting {
        (search.found).push(Problem::WriterPending { service: service() });
    }
    if writer.choice.cause == WriterCause::SplitBrain {
        (search.found).push(Problem::WritersDiverged { service: service() });
    }
    for stale in backends().filter(|one| one.observed.is_stale) {
        let backend = stale.name();
        search.found.push(Problem::BackendStale { backend });
    }
    let primaries = backends().filter(|one| {
        one.configured.check.tests_role
            && one.observed.verdict == Verdict::Up
            && !one.observed.has_failed_last_checks
    });
    let primaries: Vec<_> = primaries.map(|one| one.configured.name.clone()).collect();
    if primaries.len() > 1 {
        search.found.push(Problem::SeveralPrimaries {
            service: service(),
            backends: primaries.into_iter().collect(),
        });
    }
}
