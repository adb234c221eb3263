//! A node's problems in gossip.

use std::collections::BTreeMap;

use super::encoding::{
    MAX_TEXT_LENGTH, encode_numbered_values, parse_json_value, to_ascii_json, truncate_error,
};
use chinthe_report::status::Problem;

const PROBLEM: &str = "pb/";

/// The maximum number of problems that a node publishes by gossip. It chooses the most urgent ones.
const MAX_PROBLEMS: usize = 10;

/// The gossip keys and values for this node's problems. A problem that is too long for one value is
/// left out.
pub(crate) fn problem_gossip_values(
    problems: &[Problem],
) -> impl Iterator<Item = (String, String)> {
    let shared = problems
        .iter()
        .filter(|problem| problem.kind().is_shared())
        .cloned();
    let shortened = shared.map(|problem| match problem {
        Problem::ReloadRefused { error } => Problem::ReloadRefused {
            error: truncate_error(&error),
        },
        other => other,
    });
    encode_numbered_values(
        PROBLEM,
        MAX_PROBLEMS,
        shortened.filter(|problem| to_ascii_json(problem).len() <= MAX_TEXT_LENGTH),
    )
}

/// Parses the problems that a member has published by gossip. If this version can't parse one, only
/// its kind is returned.
pub(crate) fn parse_problems(values: &BTreeMap<String, String>) -> Vec<Problem> {
    let in_slot = |slot| {
        let key = format!("{PROBLEM}{slot}");
        let kind = || {
            parse_json_value::<BTreeMap<String, serde_json::Value>>(values, &key)?
                .into_keys()
                .next()
        };
        parse_json_value(values, &key).or_else(|| kind().map(Problem::Other))
    };
    (0..MAX_PROBLEMS).filter_map(in_slot).collect()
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
            error: "\"é\n".repeat(3000),
        };
        let seen_by_all = Problem::NodeStarting {};
        let values: BTreeMap<String, String> =
            problem_gossip_values(&[fails.clone(), seen_by_all, long]).collect();
        assert_eq!(values.len(), MAX_PROBLEMS);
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
            format!("{PROBLEM}0"),
            r#"{"moon_is_full":{"phase":1}}"#.to_owned(),
        )];
        assert_eq!(
            parse_problems(&values.into()),
            [Problem::Other("moon_is_full".into())]
        );
    }
}
