//! A node's problems in gossip.

use std::sync::Arc;

use serde_json::Value;

use crate::status::{MemberValues, Problem};
use chinthe_cluster::publish::{Pair, Values, keys, to_ascii_json};
use chinthe_cluster::{ClusterView, Subject};
use chinthe_config::Confidential;
use chinthe_core::Members;

/// The longest published problem, in bytes of JSON.
const MAX_TEXT_LENGTH: usize = 1500;
/// A configuration error is cut to this many characters. JSON needs up to six bytes for one.
const MAX_ERROR_LENGTH: usize = 200;

/// The values for the first of this node's problems. One that is too long is left out.
pub(crate) fn problem_values(problems: &[Problem]) -> Vec<Pair> {
    let shared = problems.iter().filter(|problem| problem.kind().is_shared());
    let shortened = shared.cloned().map(|problem| match problem {
        Problem::ReloadRefused { error, is_applied } => Problem::ReloadRefused {
            is_applied,
            error: Confidential::new(
                error.chars().take(MAX_ERROR_LENGTH).collect::<String>(),
                error.brief(),
            ),
        },
        other => other,
    });
    let fitting = shortened.filter(|problem| to_ascii_json(problem).len() <= MAX_TEXT_LENGTH);
    keys::PROBLEMS.write(fitting.filter_map(|problem| serde_json::to_value(problem).ok()))
}

/// The problems that a member has published. Of one that this version can't parse, only the kind is left.
pub fn parse_problems(values: &Values) -> Vec<Problem> {
    let parse = |json: Value| {
        let kind = json
            .as_object()
            .and_then(|json| json.keys().next().cloned());
        serde_json::from_value(json)
            .ok()
            .or(kind.map(Problem::Other))
    };
    let published = keys::PROBLEMS.read(values).into_iter();
    published.filter_map(parse).collect()
}

/// A problem for each table that stays different from another node's.
pub fn problems_of_tables(view: &ClusterView, members: &Members) -> Vec<Problem> {
    let problem = |(member, subject)| {
        let table = if subject == Subject::Events {
            "events"
        } else {
            "overrides"
        };
        Some(Problem::TablesDiffer {
            member: members.get(member)?.name().into(),
            table: table.into(),
        })
    };
    view.differing_tables().filter_map(problem).collect()
}

/// Copies from the `view` what the status shows of the other members.
pub fn update_member_values(others: &mut MemberValues, view: &ClusterView) {
    others.check_results.clone_from(view.check_results());
    others
        .passed_on_several
        .clone_from(view.passed_on_several());
    if Arc::ptr_eq(&others.directory, view.directory()) {
        return;
    }
    others.directory = Arc::clone(view.directory());
    (others.problems, others.secret_ids) = Default::default();
    let members = view.directory().members.iter();
    for (name, entry) in members.filter(|(_, entry)| !entry.has_left()) {
        let secret_ids = keys::SECRETS.read(&entry.values).unwrap_or_default();
        others.secret_ids.insert(name.clone(), secret_ids);
        others
            .problems
            .insert(name.clone(), parse_problems(&entry.values));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_published_problem_is_read_by_the_others_and_a_long_one_is_shortened() {
        let fails = Problem::NotifyFailed {
            vip: "vi_1".into(),
            reason: "exit status \"1\"".into(),
        };
        let long = Problem::ReloadRefused {
            error: "\"é\n".repeat(3000).into(),
            is_applied: false,
        };
        let seen_by_all = Problem::NodeStarting {};
        let values: Values = problem_values(&[fails.clone(), seen_by_all, long])
            .into_iter()
            .collect();
        assert_eq!(values.len(), keys::PROBLEMS.count());
        assert!(
            values
                .values()
                .all(|value| value.len() <= MAX_TEXT_LENGTH && value.is_ascii())
        );
        let read = parse_problems(&values);
        assert_eq!((read.len(), &read[0]), (2, &fails));
        let message = read[1].describe("ha1").message;
        assert!(message.contains("\"?\n\"?"), "{message}");
    }

    #[test]
    fn a_problem_of_a_newer_version_is_shown_by_its_kind() {
        let values = [(
            "pb/0".to_owned(),
            r#"{"moon_is_full":{"phase":1}}"#.to_owned(),
        )];
        assert_eq!(
            parse_problems(&values.into()),
            [Problem::Other("moon_is_full".into())]
        );
    }
}
