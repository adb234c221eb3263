//! A node's results of health checks and of `[[check]]`s in gossip.

use std::collections::{BTreeMap, BTreeSet};

use strum::VariantArray;

use super::encoding::{parse_json_value, to_ascii_json};
use crate::setup::Node;
use chinthe_config::Config;
use chinthe_core::{CheckId, CheckResult, Service, Services, Verdict};
use chinthe_wire::member_id;

const DIGEST: &str = "cfg";
const CHECKS: &str = "chk";
const HEALTH: &str = "h";
const NUMBERS: &str = "num";
const PASSED_ON_SEVERAL: &str = "many";

/// The most ids of checks that a node publishes. Each has up to 21 bytes.
const MAX_CHECK_IDS: usize = 400;

/// This node's results, and the digest of the configuration that gives their order.
pub(super) fn health_gossip_values(services: &Services, node: &Node) -> BTreeMap<String, String> {
    let Node {
        config,
        identity,
        digest,
    } = node;
    let me = member_id(&identity.name);
    let mut values = BTreeMap::from([(DIGEST.to_owned(), digest.to_owned())]);
    if !config.checks.is_empty() {
        let results = config
            .checks
            .iter()
            .map(|check| services.check_result(check.id));
        values.insert(
            CHECKS.to_owned(),
            results
                .clone()
                .map(|result| verdict_to_letter(result.verdict))
                .collect(),
        );
        values.insert(
            NUMBERS.to_owned(),
            to_ascii_json(&results.map(|result| result.number).collect::<Vec<_>>()),
        );
    }
    let mut services = Vec::from_iter(services);
    services.sort_by_key(|service| service.id());
    let backends = services.into_iter().flat_map(Service::backends);
    values.insert(
        HEALTH.to_owned(),
        backends
            .map(|backend| verdict_to_letter(backend.member_verdicts().get(me)))
            .collect(),
    );
    values
}

/// The gossip key and value for the checks that have passed on two nodes at once.
pub(crate) fn passed_on_several_gossip_value(checks: &BTreeSet<CheckId>) -> (String, String) {
    let checks: Vec<_> = checks.iter().take(MAX_CHECK_IDS).collect();
    let value = if checks.is_empty() {
        String::new()
    } else {
        to_ascii_json(&checks)
    };
    (PASSED_ON_SEVERAL.into(), value)
}

pub(crate) fn parse_passed_on_several(values: &BTreeMap<String, String>) -> Vec<CheckId> {
    parse_json_value(values, PASSED_ON_SEVERAL).unwrap_or_default()
}

/// Whether a member's gossip `values` show that it runs the configuration with this `digest`.
fn has_config_digest(values: &BTreeMap<String, String>, digest: &str) -> bool {
    values.get(DIGEST).is_some_and(|theirs| theirs == digest)
}

/// Parses a member's health check results for all backends from its gossip values. The services are
/// in the order of their ids. `None` if the value is missing or invalid, or if the member's
/// configuration doesn't have this `digest`.
pub(crate) fn parse_health_views(
    values: &BTreeMap<String, String>,
    config: &Config,
    digest: &str,
) -> Option<Vec<Verdict>> {
    parse_verdict_letters(
        values,
        HEALTH,
        config
            .services
            .iter()
            .map(|service| service.backends.len())
            .sum(),
        digest,
    )
}

/// Parses a member's result of each `[[check]]` from its gossip values. `None` if these are missing
/// or invalid, or if the member's configuration doesn't have this `digest`.
pub(crate) fn parse_check_results(
    values: &BTreeMap<String, String>,
    config: &Config,
    digest: &str,
) -> Option<BTreeMap<CheckId, CheckResult>> {
    let verdicts = parse_verdict_letters(values, CHECKS, config.checks.len(), digest)?;
    let numbers: Vec<Option<i16>> = parse_json_value(values, NUMBERS)?;
    let results = verdicts
        .into_iter()
        .zip(numbers)
        .map(|(verdict, number)| CheckResult { verdict, number });
    Some(
        config
            .checks
            .iter()
            .map(|check| check.id)
            .zip(results)
            .collect(),
    )
}

fn parse_verdict_letters(
    values: &BTreeMap<String, String>,
    key: &str,
    count: usize,
    digest: &str,
) -> Option<Vec<Verdict>> {
    let values = has_config_digest(values, digest).then_some(values)?;
    let verdicts: Vec<Verdict> = values
        .get(key)?
        .chars()
        .map(letter_to_verdict)
        .collect::<Option<_>>()?;
    (verdicts.len() == count).then_some(verdicts)
}

fn verdict_to_letter(verdict: Verdict) -> char {
    match verdict {
        Verdict::Unknown => '?',
        Verdict::Up => 'U',
        Verdict::Down => 'D',
    }
}

fn letter_to_verdict(letter: char) -> Option<Verdict> {
    Verdict::VARIANTS
        .iter()
        .copied()
        .find(|verdict| self::verdict_to_letter(*verdict) == letter)
}
