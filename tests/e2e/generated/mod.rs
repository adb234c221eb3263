//! Tests that generate their configuration and their events from a seed.

mod age;
mod beside_haproxy;
mod seeds;
mod status;
mod typing_errors;

use crate::support::harness::Test;

/// One test for each selected seed of each generator.
pub(crate) fn tests() -> Vec<Test> {
    let generators: &[seeds::Generator] = &[
        age::GENERATOR,
        beside_haproxy::GENERATOR,
        beside_haproxy::frontends::GENERATOR,
        beside_haproxy::pools::GENERATOR,
        status::GENERATOR,
        typing_errors::GENERATOR,
    ];
    generators
        .iter()
        .flat_map(seeds::Generator::tests)
        .collect()
}
