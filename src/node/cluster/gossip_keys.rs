//! The keys and values that nodes publish by gossip.
//!
//! | key | value |
//! |---|---|
//! | `st` | `up` or `left` |
//! | `addr` | address of the admin server, if other nodes can reach it |
//! | `cfg` | first 16 digits of the configuration's digest |
//! | `chk` | results of the `[[check]]` commands: one letter for each check, `?`, `U` or `D` |
//! | `h` | health views: one letter for each backend; the services in the order of their ids |
//! | `num` | the number in the file of each check, if it has one |
//! | `sec` | the ids of the accepted secrets |
//! | `off/N` | the roster's records of absent nodes |
//! | `orph` | the stamps of the overrides whose target this node doesn't have |
//! | `t0` | when the cluster started |
//! | `ev` | a fingerprint of the events that this node has; a node without this key exchanges none |
//! | `pb/N` | a [`Problem`] that only this node may see |
//! | `rl` | this node's request in a reload of all nodes |
//! | `out` | the nodes that this request leaves out |
//! | `rl/N` | its answer to the request of another node, with that node's name |
//! | `work/N` | the id of each service and backend that has connections, with the open ones and their total |
//! | `adm/N` | an operator override, with its target |
//!
//! The values from `num` on are JSON, or empty if there is none any more. The letters are not, because
//! those of 10,000 backends have to fit into one value. They are only read by a node with the same
//! configuration. Keys and values that this version does not know are ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use strum::VariantArray;

use crate::cluster::former_problems::LegacyProblem;
use crate::cluster::reload_messages::{ReloadStepAnswer, ReloadStepRequest};
use crate::setup::Node;
use chinthe_config::{Config, MAX_NODES, is_name};
use chinthe_core::{
    CheckId, CheckResult, Core, Member, MemberGossip, MemberId, NodeRecord, Override, OverrideKind,
    OverrideStamp, OverrideTarget, OverrideValue, Overrides, Service, Time, Verdict,
};
use chinthe_peers::gossip::STATE;
use chinthe_report::admin::{parse_backend, parse_node, parse_vip, target_text};
use chinthe_report::status::Problem;
use chinthe_wire::member_id;

const DIGEST: &str = "cfg";
const CHECKS: &str = "chk";
const HEALTH: &str = "h";
const NUMBERS: &str = "num";
const SECRETS: &str = "sec";
const ABSENT: &str = "off/";
const ORPHANED: &str = "orph";
const RELOAD_ANSWER: &str = "rl/";
const CLUSTER_START: &str = "t0";
const EVENTS: &str = "ev";
const LEFT_OUT: &str = "out";
const RELOAD: &str = "rl";
const OVERRIDE: &str = "adm/";
const PROBLEM: &str = "pb/";
const ADMIN_ADDRESS: &str = "addr";

/// How many records of absent nodes one gossip value has. `RECORD_SLOTS` such values are enough for
/// 64 nodes that the configuration file names, and 64 others.
const RECORDS_PER_SLOT: usize = 24;
const RECORD_SLOTS: usize = 6;

/// The maximum number of problems that a node publishes by gossip. It chooses the most urgent ones.
const MAX_PROBLEMS: usize = 10;
/// The maximum length, in bytes of JSON, of a problem or of a reload answer in gossip.
const MAX_TEXT_LENGTH: usize = 1500;
/// A configuration error is cut to this many characters for gossip. JSON needs up to six bytes for
/// one character.
const MAX_ERROR_LENGTH: usize = 200;
/// The maximum size in gossip, in bytes, of a node's forecast of what a new configuration file
/// would do. Findings that don't fit are left out.
const MAX_FORECAST_LENGTH: usize = 4000;
/// The end of the year 9999, in milliseconds since the epoch. An override with a later timestamp is
/// ignored, because no newer override could ever replace it.
const LATEST_STAMP: u64 = 253_402_300_799_999;

/// The current time on this node's clocks, and the offsets of the other members' wall clocks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClusterClocks<'a> {
    /// This node's wall clock, in milliseconds since the epoch.
    pub(crate) wall: u64,
    /// This node's monotonic clock.
    pub(crate) now: Time,
    /// How many milliseconds the wall clocks of other members are ahead of this node's.
    pub(crate) ahead: &'a BTreeMap<MemberId, i64>,
}

/// The current time of this node's wall clock, in milliseconds since the epoch.
pub(crate) fn wall_clock_unix_ms() -> u64 {
    u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or_default()
}

/// How many milliseconds a member's wall clock is ahead of this node's, judged by its latest
/// advertisement. `wall_clock` is this node's time in milliseconds since the epoch, read at the
/// monotonic time `now`.
pub(crate) fn member_clock_offset_ms(member: &Member, wall_clock: u64, now: Time) -> i64 {
    let age = now.since(member.advertised_at()).as_millis() as u64;
    let difference =
        i128::from(member.advertisement().wall_clock) - i128::from(wall_clock.saturating_sub(age));
    i64::try_from(difference).unwrap_or(i64::MAX)
}

/// The gossip keys and values that this node derives from the state of the core and from the
/// configuration.
pub(crate) fn own_gossip_values(
    core: &Core,
    node: &Node,
    admin: Option<SocketAddr>,
) -> BTreeMap<String, String> {
    let Node {
        config,
        identity,
        digest,
    } = node;
    let me = member_id(&identity.name);
    let mut values = BTreeMap::from([
        (STATE.to_owned(), "up".to_owned()),
        (DIGEST.to_owned(), digest.to_owned()),
    ]);
    let admin = admin.map(|address| address.to_string());
    values.insert(ADMIN_ADDRESS.to_owned(), admin.unwrap_or_default());
    values.insert(
        ORPHANED.to_owned(),
        to_ascii_json(&core.orphaned_overrides()),
    );
    let absent: Vec<_> = core.roster().absent_node_records().collect();
    values.extend(encode_numbered_values(
        ABSENT,
        RECORD_SLOTS,
        absent.chunks(RECORDS_PER_SLOT),
    ));
    if !config.checks.is_empty() {
        let results = config
            .checks
            .iter()
            .map(|check| core.check_result(check.id));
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
    let mut services = Vec::from_iter(core.services());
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

/// The operator overrides that this node has published by gossip, each with the number N of its key
/// `adm/N`.
///
/// The numbers are reused, because the other nodes read only a limited number of keys. An override
/// keeps its number, so that gossip sends only the one that has changed.
#[derive(Default)]
pub(crate) struct OverrideSlots(BTreeMap<(OverrideStamp, OverrideTarget, OverrideKind), usize>);

impl OverrideSlots {
    /// Assigns a gossip key to each new override, and returns these keys with their values. The
    /// table of overrides never shrinks, so a key that becomes free always gets a new value and
    /// needn't be cleared.
    pub(crate) fn assign_gossip_keys(&mut self, overrides: &Overrides) -> Vec<(String, String)> {
        let before = std::mem::take(&mut self.0);
        let mut added = Vec::new();
        for (target, entry) in overrides.iter() {
            let id = (entry.stamp, target.clone(), entry.value.kind());
            match before.get(&id) {
                Some(slot) => _ = self.0.insert(id, *slot),
                None => added.push((id, to_ascii_json(&(target, entry)))),
            }
        }
        let used: BTreeSet<usize> = self.0.values().copied().collect();
        let free = (0..).filter(|slot| !used.contains(slot));
        let mut values = Vec::new();
        for ((id, value), slot) in added.into_iter().zip(free) {
            self.0.insert(id, slot);
            values.push((format!("{OVERRIDE}{slot}"), value));
        }
        values
    }
}

/// The gossip key and value for the time of the cluster's start, in milliseconds since the epoch.
pub(crate) fn cluster_start_time_gossip_value(started: u64) -> (String, String) {
    (CLUSTER_START.into(), to_ascii_json(&started))
}

/// The time of the cluster's start that another node has published with
/// [`cluster_start_time_gossip_value`].
pub(crate) fn parse_cluster_start_time(values: &BTreeMap<String, String>) -> Option<u64> {
    parse_json_value(values, CLUSTER_START)
}

/// The gossip key and value for this node's `fingerprint`, a hash that identifies the set of events
/// that it has stored.
pub(crate) fn events_fingerprint_gossip_value(fingerprint: u64) -> (String, String) {
    (EVENTS.into(), to_ascii_json(&fingerprint))
}

/// The hash of its stored events that another node has published with
/// [`events_fingerprint_gossip_value`].
/// `None` if that node doesn't exchange events.
pub(crate) fn parse_events_fingerprint(values: &BTreeMap<String, String>) -> Option<u64> {
    parse_json_value(values, EVENTS)
}

/// Encodes a value as JSON for gossip. Gossip accepts only printable ASCII, so other characters are
/// replaced with `?`.
fn to_ascii_json(value: &impl Serialize) -> String {
    let json = serde_json::to_string(value).unwrap_or_default();
    json.replace(|c: char| !(c == ' ' || c.is_ascii_graphic()), "?")
}

fn parse_json_value<T: DeserializeOwned>(
    values: &BTreeMap<String, String>,
    key: &str,
) -> Option<T> {
    serde_json::from_str(values.get(key)?).ok()
}

/// Returns `slots` gossip keys, `prefix` followed by a number, each with one of the `entries` as
/// JSON. Surplus entries are left out, and surplus keys get an empty value.
pub(super) fn encode_numbered_values(
    prefix: &str,
    slots: usize,
    entries: impl IntoIterator<Item = impl Serialize>,
) -> impl Iterator<Item = (String, String)> {
    let values = entries
        .into_iter()
        .map(|entry| to_ascii_json(&entry))
        .chain(std::iter::repeat(String::new()));
    (0..slots)
        .map(move |slot| format!("{prefix}{slot}"))
        .zip(values)
}

/// Parses the JSON of each gossip value whose key begins with `prefix`. Empty and invalid values
/// are skipped.
pub(super) fn parse_numbered_values<T: DeserializeOwned>(
    values: &BTreeMap<String, String>,
    prefix: &str,
) -> impl Iterator<Item = T> {
    let slots = values
        .range(prefix.to_owned()..)
        .take_while(move |(key, _)| key.starts_with(prefix));
    slots.filter_map(|(_, value)| serde_json::from_str(value).ok())
}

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
    let sent = shortened.map(
        |problem| match LegacyProblem::from_current_problem(&problem) {
            Some(former) => serde_json::json!(former),
            None => serde_json::json!(problem),
        },
    );
    encode_numbered_values(
        PROBLEM,
        MAX_PROBLEMS,
        sent.filter(|problem| to_ascii_json(problem).len() <= MAX_TEXT_LENGTH),
    )
}

fn truncate_error(error: &str) -> String {
    error.chars().take(MAX_ERROR_LENGTH).collect()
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
        parse_json_value(values, &key)
            .or_else(|| parse_json_value::<LegacyProblem>(values, &key).map(Problem::from))
            .or_else(|| kind().map(Problem::Other))
    };
    (0..MAX_PROBLEMS).filter_map(in_slot).collect()
}

pub(crate) fn reload_request_gossip_value(request: Option<ReloadStepRequest>) -> (String, String) {
    (
        RELOAD.to_owned(),
        request.as_ref().map(to_ascii_json).unwrap_or_default(),
    )
}

/// The gossip value with the nodes that the next reload request leaves out (`--without`). It
/// arrives before that request, because gossip delivers a node's values in order.
pub(crate) fn reload_excluded_nodes_gossip_value(names: &[String]) -> (String, String) {
    let value = if names.is_empty() {
        String::new()
    } else {
        to_ascii_json(&names)
    };
    (LEFT_OUT.to_owned(), value)
}

/// The reload request in another node's gossip values, unless that request leaves `node` out.
pub(crate) fn parse_reload_request(
    values: &BTreeMap<String, String>,
    node: &str,
) -> Option<ReloadStepRequest> {
    let left_out: Vec<String> = parse_json_value(values, LEFT_OUT).unwrap_or_default();
    if left_out.iter().all(|name| name != node) {
        parse_json_value(values, RELOAD)
    } else {
        None
    }
}

/// The gossip keys and values of this node's answers to reload requests, by the name of the node that
/// has asked. A long error is truncated.
pub(crate) fn reload_answer_gossip_values(
    mut answers: BTreeMap<String, ReloadStepAnswer>,
) -> Vec<(String, String)> {
    for answer in answers.values_mut() {
        if let Err(error) = &mut answer.outcome {
            *error = truncate_error(error);
        }
        let mut length =
            answer.forecast.outlooks.len() + to_ascii_json(&answer.forecast.cutoff).len();
        answer.forecast.findings.retain(|finding| {
            length += to_ascii_json(finding).len();
            length <= MAX_FORECAST_LENGTH
        });
    }
    encode_numbered_values(RELOAD_ANSWER, MAX_NODES, answers).collect()
}

pub(crate) fn parse_reload_answer(
    values: &BTreeMap<String, String>,
    node: &str,
) -> Option<ReloadStepAnswer> {
    let mut answers = parse_numbered_values::<(String, ReloadStepAnswer)>(values, RELOAD_ANSWER);
    answers
        .find(|(name, _)| name == node)
        .map(|(_, answer)| answer)
}

/// Whether a member's gossip `values` show that it runs the configuration with this `digest`.
pub(crate) fn has_config_digest(values: &BTreeMap<String, String>, digest: &str) -> bool {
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

/// Parses the valid operator overrides in a member's gossip values, whichever node they were set
/// on. Their expiry times are converted to this node's monotonic clock.
pub(crate) fn parse_overrides(
    values: &BTreeMap<String, String>,
    clocks: ClusterClocks<'_>,
) -> impl Iterator<Item = (OverrideTarget, Override)> {
    let valid = parse_numbered_values(values, OVERRIDE)
        .filter(|(target, entry)| is_valid_override(target, entry));
    valid.map(move |(target, mut entry): (OverrideTarget, Override)| {
        // The expiry is a time on the wall clock of the node where the operator set the override,
        // so correct it by that node's clock offset.
        let ahead = clocks.ahead.get(&entry.stamp.writer).copied().unwrap_or(0);
        let wall = clocks.wall.saturating_add_signed(ahead);
        entry.expires_at = entry
            .expires_unix_ms
            .map(|at| clocks.now + Duration::from_millis(at.saturating_sub(wall)));
        (target, entry)
    })
}

/// Whether an operator could have set this override from gossip: the target's name is valid, the
/// value suits that kind of target, and the timestamp is in range.
fn is_valid_override(target: &OverrideTarget, entry: &Override) -> bool {
    let parsed = match (target, entry.value) {
        (OverrideTarget::Vip { vip }, OverrideValue::Holder(_)) => parse_vip(vip).ok(),
        (OverrideTarget::Node { node }, OverrideValue::State(_)) => parse_node(node).ok(),
        (_, OverrideValue::State(_) | OverrideValue::Weight(None | Some(..=256))) => {
            parse_backend(&target_text(target)).ok()
        }
        _ => None,
    };
    parsed.as_ref() == Some(target) && entry.stamp.milliseconds < LATEST_STAMP
}

/// The fuzzing target: reads a member's values from lines of the form `key=value`.
pub fn fuzz_gossip_values(text: &str, config: &Config) {
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    let values = pairs
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect();
    let clocks = ClusterClocks {
        wall: 1_000_000_000_000,
        now: Time::ZERO,
        ahead: &BTreeMap::new(),
    };
    let _ = (
        parse_overrides(&values, clocks).count(),
        parse_health_views(&values, config, ""),
    );
    let _ = (
        parse_member_gossip(&values),
        parse_problems(&values),
        parse_check_results(&values, config, ""),
    );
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

/// Parses those gossip values of a member that the core needs: the address of its admin server, its
/// records of absent nodes, and the overrides whose target its configuration lacks.
pub(crate) fn parse_member_gossip(values: &BTreeMap<String, String>) -> MemberGossip {
    let admin = values
        .get(ADMIN_ADDRESS)
        .and_then(|text| text.parse::<SocketAddr>().ok());
    let records = parse_numbered_values::<Vec<NodeRecord>>(values, ABSENT).flatten();
    let valid = records.filter(|record| is_name(&record.name));
    MemberGossip {
        admin: admin.filter(|address| address.port() != 0),
        absent_nodes: valid
            .map(|record| (member_id(&record.name), record))
            .collect(),
        orphaned_overrides: parse_json_value(values, ORPHANED).unwrap_or_default(),
    }
}

pub(crate) fn secret_ids_gossip_value(ids: &[u32]) -> (String, String) {
    (SECRETS.into(), to_ascii_json(&ids))
}

/// The ids of the cluster secrets that a member accepts, from its gossip values.
pub(crate) fn parse_secret_ids(values: &BTreeMap<String, String>) -> Vec<u32> {
    parse_json_value(values, SECRETS).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use super::*;
    use chinthe_core::{AdminState, OverrideStamp};
    use proptest::prelude::*;

    const CLOCKS: ClusterClocks<'static> = ClusterClocks {
        wall: 1_000_000_000_000,
        now: Time::from_nanos(5_000_000_000),
        ahead: &BTreeMap::new(),
    };

    fn override_value(target: &OverrideTarget, entry: &Override) -> String {
        to_ascii_json(&(target, entry))
    }

    fn parse_override(
        value: &str,
        clocks: ClusterClocks<'_>,
    ) -> Option<(OverrideTarget, Override)> {
        parse_overrides(&[(format!("{OVERRIDE}0"), value.to_owned())].into(), clocks).next()
    }

    fn entry(setting: OverrideValue, expires: Option<u64>) -> Override {
        let stamp = OverrideStamp {
            milliseconds: CLOCKS.wall - 5,
            writer: MemberId(0xabc),
        };
        let ends = expires.map(|at| CLOCKS.now + Duration::from_millis(at - CLOCKS.wall));
        Override {
            value: setting,
            stamp,
            expires_unix_ms: expires,
            expires_at: ends,
        }
    }

    #[test]
    fn a_published_override_has_the_stored_text_and_parses_to_the_same_override() {
        let mut stored = include_str!("../../../tests/versions/0.6.0/overrides.txt").lines();
        let backend = OverrideTarget::Backend {
            service: "myweb".into(),
            backend: "web1".into(),
        };
        let everywhere = OverrideTarget::Everywhere {
            backend: "web1".into(),
        };
        let node = OverrideTarget::Node { node: "ha1".into() };
        let vip = OverrideTarget::Vip { vip: "vi_1".into() };
        for (target, setting, expires) in [
            (
                backend.clone(),
                OverrideValue::State(AdminState::Drain),
                None,
            ),
            (
                everywhere.clone(),
                OverrideValue::State(AdminState::Maint),
                Some(CLOCKS.wall + 1_800_000),
            ),
            (node, OverrideValue::State(AdminState::Ready), None),
            (backend, OverrideValue::Weight(Some(256)), None),
            (everywhere, OverrideValue::Weight(None), None),
            (
                vip.clone(),
                OverrideValue::Holder(Some(MemberId(7))),
                Some(CLOCKS.wall + 1),
            ),
            (vip, OverrideValue::Holder(None), None),
        ] {
            let entry = entry(setting, expires);
            let value = override_value(&target, &entry);
            assert_eq!(Some(&*value), stored.next());
            assert_eq!(parse_override(&value, CLOCKS), Some((target, entry)));
        }
    }

    #[test]
    fn an_override_lasts_equally_long_on_nodes_whose_clocks_differ() {
        let expires = Some(CLOCKS.wall + 60_000);
        let drain = entry(OverrideValue::State(AdminState::Drain), expires);
        let value = override_value(&OverrideTarget::Node { node: "ha1".into() }, &drain);
        for ahead in [-3_600_000, 3_600_000] {
            let wall = CLOCKS.wall.saturating_add_signed(-ahead);
            let clocks = ClusterClocks {
                wall,
                ahead: &[(drain.stamp.writer, ahead)].into(),
                ..CLOCKS
            };
            let (_, parsed) = parse_override(&value, clocks).expect("it is valid");
            assert_eq!(parsed.expires_at, drain.expires_at, "{ahead}");
        }
    }

    #[test]
    fn an_override_that_has_expired_before_it_arrives_ends_at_once() {
        let drain = entry(OverrideValue::State(AdminState::Drain), Some(CLOCKS.wall));
        let value = override_value(&OverrideTarget::Node { node: "ha1".into() }, &drain);
        let later = ClusterClocks {
            wall: CLOCKS.wall + 60_000,
            ..CLOCKS
        };
        assert_eq!(
            parse_override(&value, later).and_then(|(_, entry)| entry.expires_at),
            Some(CLOCKS.now)
        );
    }

    #[test]
    fn a_new_override_changes_one_key_also_in_a_full_table() {
        let mut table = Overrides::default();
        let mut slots = OverrideSlots::default();
        let mut published = BTreeMap::new();
        for number in 0..300 {
            let node = format!("n{}", number * 37 % 130);
            let mut ready = entry(OverrideValue::State(AdminState::Ready), None);
            ready.stamp.milliseconds += number;
            assert_eq!(
                table.insert_if_newer(OverrideTarget::Node { node }, ready),
                Ok(true)
            );
            let changed = slots.assign_gossip_keys(&table);
            assert_eq!(changed.len(), 1);
            published.extend(changed);
        }
        let received: BTreeMap<_, _> = parse_overrides(&published, CLOCKS).collect();
        assert!(received.iter().eq(table.iter()));
    }

    #[test]
    fn invalid_overrides_are_ignored() {
        let value = |target: &str, value: &str, stamp: u64| {
            format!(
                r#"[{target},{{"value":{value},"stamp":{{"milliseconds":{stamp},"writer":10}}}}]"#
            )
        };
        let node = r#"{"Node":{"node":"ha1"}}"#;
        let backend = r#"{"Backend":{"service":"a","backend":"b"}}"#;
        let drain = r#"{"State":"drain"}"#;
        assert!(parse_override(&value(node, drain, 5), CLOCKS).is_some());
        for value in [
            String::new(),
            value(node, r#"{"State":"sleep"}"#, 5),
            value(node, r#"{"Weight":5}"#, 5),
            value(backend, r#"{"Holder":10}"#, 5),
            value(backend, r#"{"Weight":257}"#, 5),
            value(r#"{"Vip":{"vip":"vi_1"}}"#, drain, 5),
            value(r#"{"Backend":{"service":"a","backend":"b/c"}}"#, drain, 5),
            value(r#"{"Node":{"node":"a b"}}"#, drain, 5),
            value(r#"{"Everywhere":{"backend":"*"}}"#, drain, 5),
            value(node, drain, 999_999_999_999_999),
        ] {
            assert_eq!(parse_override(&value, CLOCKS), None, "{value}");
        }
    }

    #[test]
    fn a_long_answer_to_a_reload_request_fits_into_a_value() {
        let request = ReloadStepRequest {
            id: u64::MAX,
            step: crate::cluster::reload_messages::ReloadStep::Check,
            is_tried: false,
        };
        let answer = ReloadStepAnswer {
            request,
            outcome: Err(format!("é\n{}", "\"".repeat(900))),
            secret_ids: Vec::new(),
            admin_listeners: None,
            forecast: crate::cluster::reload_messages::ReloadForecast::default(),
        };
        let values = BTreeMap::from([
            reload_request_gossip_value(Some(request)),
            reload_answer_gossip_values([("ha1".to_owned(), answer)].into()).remove(0),
        ]);
        assert!(
            values
                .values()
                .all(|value| value.len() <= MAX_TEXT_LENGTH && value.is_ascii())
        );
        assert_eq!(parse_reload_request(&values, "ha1"), Some(request));
        assert_eq!(
            parse_reload_answer(&values, "ha1").map(|answer| answer.request),
            Some(request)
        );
        assert_eq!(parse_reload_answer(&values, "ha2"), None);
        assert_eq!(
            parse_reload_request(&[reload_request_gossip_value(None)].into(), "ha1"),
            None
        );
    }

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
    fn the_merged_kinds_are_read_and_sent_in_the_form_of_version_0_6_0() {
        for (json, kind, message) in [
            (
                r#"{"service_silent":{"service":"web"}}"#,
                "service_without_backend",
                "no backend of `web` replies to the clients of `ha1`",
            ),
            (
                r#"{"backend_silent":{"backend":{"service":"web","backend":"a"},"only_at":null}}"#,
                "backend_refuses",
                "`web/a` has sent no reply to the last 10 clients of `ha1`",
            ),
            (
                r#"{"backend_address_down":{"backend":{"service":"web","backend":"a"},"address":"192.0.2.1:80","failure":"Refused"}}"#,
                "backend_down",
                "192.0.2.1:80 of `web/a` is down for `ha1`: it refuses connections",
            ),
        ] {
            let value = (format!("{PROBLEM}0"), json.to_owned());
            let read = parse_problems(&[value.clone()].into());
            let text = read[0].describe("ha1");
            assert_eq!((text.kind.as_str(), &*text.message), (kind, message));
            assert_eq!(problem_gossip_values(&read).next(), Some(value));
        }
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

    static EXAMPLE: LazyLock<Config> = LazyLock::new(|| {
        chinthe_config::parse(&chinthe_config::example(), "example")
            .unwrap()
            .0
    });

    proptest! {
        #[test]
        fn parsing_never_panics(value in "[ -~]{0,80}", values in prop::collection::btree_map("[a-z/0-9]{0,20}", "[ -~]{0,20}", 0..4)) {
            let _ = parse_override(&value, CLOCKS);
            let _ = parse_overrides(&values, CLOCKS).count();
            let _ = parse_health_views(&values, &EXAMPLE, "");
            let _ = parse_problems(&values);
        }
    }
}
