//! The results of health checks and of `[[check]]`s as published values.
//!
//! A result is one letter, because those of 10,000 backends have to fit into one value. Only its position
//! names the backend, so the letters of a node with another configuration don't count.

use std::collections::{BTreeMap, BTreeSet};

use crate::publish::{Directory, Pair, Text, Values, keys};
use chinthe_config::hex;
use chinthe_core::{
    CheckId, CheckResult, Core, HealthInput, Input, MemberId, Service, Time, Verdict,
};

/// The most ids of checks that a node publishes. Each has up to 21 bytes.
const MAX_CHECK_IDS: usize = 400;
const LETTERS: [(Verdict, char); 3] = [
    (Verdict::Unknown, '?'),
    (Verdict::Up, 'U'),
    (Verdict::Down, 'D'),
];

#[derive(Debug, Clone, Default)]
pub(super) struct HealthViews {
    /// Each member's verdicts on all backends, as last passed to the core.
    pub(super) backends: BTreeMap<MemberId, Vec<Verdict>>,
    pub(super) check_results: BTreeMap<MemberId, BTreeMap<CheckId, CheckResult>>,
    pub(super) passed_on_several: BTreeSet<CheckId>,
}

impl HealthViews {
    pub(super) fn own_values(&self, core: &Core) -> Vec<Pair> {
        let settings = core.settings();
        let backends = services_by_id(core).into_iter().flat_map(Service::backends);
        let verdicts = backends.map(|backend| backend.member_verdicts().get(settings.me));
        let passed = self.passed_on_several.iter().copied().take(MAX_CHECK_IDS);
        let mut values = vec![
            keys::CONFIG.write(hex(&settings.config)),
            keys::HEALTH.write(to_letters(verdicts)),
            if self.passed_on_several.is_empty() {
                keys::PASSED_ON_SEVERAL.clear()
            } else {
                keys::PASSED_ON_SEVERAL.write(&passed.collect())
            },
        ];
        if !settings.checks.is_empty() {
            let results = (settings.checks.iter()).map(|one| core.services().check_result(one.id));
            values.push(keys::CHECKS.write(to_letters(results.clone().map(|one| one.verdict))));
            values.push(keys::CHECK_NUMBERS.write(&results.map(|one| one.number).collect()));
        }
        values
    }

    /// Returns an input for each service on which the verdicts of `member` have changed.
    pub(super) fn read_backends(
        &mut self,
        member: MemberId,
        values: &Values,
        core: &Core,
    ) -> Vec<Input> {
        let services = services_by_id(core);
        let count = services.iter().map(|one| one.backends().len()).sum();
        let before = self.backends.get(&member);
        let verdicts = match read_letters(&keys::HEALTH, values, count, core) {
            Some(verdicts) => verdicts,
            // The member has another configuration now, so its earlier views are no longer valid.
            None if before.is_some() => vec![Verdict::Unknown; count],
            None => return Vec::new(),
        };
        let mut inputs = Vec::new();
        let mut start = 0;
        for service in services {
            let range = start..start + service.backends().len();
            start = range.end;
            if before.and_then(|before| before.get(range.clone())) != verdicts.get(range.clone()) {
                inputs.push(Input::Health(HealthInput::HealthViews {
                    member,
                    service: service.id(),
                    verdicts: verdicts[range].to_vec(),
                }));
            }
        }
        self.backends.insert(member, verdicts);
        inputs
    }

    pub(super) fn read_checks(&mut self, member: MemberId, values: &Values, core: &Core) {
        let checks = &core.settings().checks;
        let verdicts = read_letters(&keys::CHECKS, values, checks.len(), core);
        if let Some((verdicts, numbers)) = verdicts.zip(keys::CHECK_NUMBERS.read(values)) {
            let results = verdicts.into_iter().zip(numbers);
            let results = results.map(|(verdict, number)| CheckResult { verdict, number });
            let ids = checks.iter().map(|check| check.id);
            self.check_results
                .insert(member, ids.zip(results).collect());
        }
    }

    /// The nodes pass this set on, so it outlasts the restart of one. Returns whether it has changed.
    pub(super) fn update_passed_on_several(
        &mut self,
        directory: &Directory,
        core: &Core,
        now: Time,
    ) -> bool {
        let before = std::mem::take(&mut self.passed_on_several);
        let entries = directory.members.values();
        let reported = entries.filter_map(|entry| keys::PASSED_ON_SEVERAL.read(&entry.values));
        let reported: BTreeSet<_> = reported.flatten().collect();
        let has_passed = |id: &CheckId| {
            let members = self.check_results.iter();
            let results = members
                .filter(|(member, _)| core.members().is_running(**member, now))
                .filter_map(|(_, results)| results.get(id).copied())
                .chain([core.services().check_result(*id)]);
            let passing = results.filter(|result| result.verdict == Verdict::Up);
            before.contains(id) || reported.contains(id) || passing.count() >= 2
        };
        let checks = core.settings().checks.iter().map(|check| check.id);
        self.passed_on_several = checks.filter(has_passed).collect();
        self.passed_on_several != before
    }
}

fn services_by_id(core: &Core) -> Vec<&Service> {
    let mut services = Vec::from_iter(core.services());
    services.sort_by_key(|service| service.id());
    services
}

fn to_letters(verdicts: impl Iterator<Item = Verdict>) -> String {
    let row = |verdict| LETTERS.into_iter().find(|row| row.0 == verdict);
    verdicts.filter_map(row).map(|(_, letter)| letter).collect()
}

/// `None` if the node has another configuration, or if the value doesn't have `count` valid letters.
fn read_letters(key: &Text, values: &Values, count: usize, core: &Core) -> Option<Vec<Verdict>> {
    let has_same_file = keys::CONFIG.read(values)? == hex(&core.settings().config);
    let letters = key
        .read(values)
        .filter(|letters| has_same_file && letters.len() == count)?;
    let verdict = |letter| Some(LETTERS.into_iter().find(|row| row.1 == letter)?.0);
    letters.chars().map(verdict).collect()
}
