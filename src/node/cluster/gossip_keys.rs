//! The keys and values that nodes publish by gossip.
//!
//! | key | value |
//! |---|---|
//! | `st` | `up` or `left` |
//! | `addr` | address of the admin server, if other nodes can reach it |
//! | `cfg` | first 16 digits of the configuration's digest |
//! | `chk` | results of the `[[check]]` commands: one letter for each check, `?`, `U` or `D` |
//! | `num` | the numbers in the files of these checks, separated by commas; nothing for a check without one |
//! | `sec` | the ids of the accepted secrets, separated by commas |
//! | `h` | health views: one letter for each backend, `?`, `U` or `D`; the services in the order of their ids |
//! | `pb/N` | a problem that only this node may see, as JSON; empty if there is none any more |
//! | `rl` | this node's request in a reload of all nodes, as JSON; empty if there is none any more |
//! | `rl/ID` | its answer to the request of another node, in the same way |
//! | `work/N` | the connections of services and backends: `ID:OPEN:TOTAL;` for each one that has some |
//! | `adm/SLOT` | an operator override: `TARGET;KIND;VALUE;EXPIRES;STAMP;WRITER` |
//!
//! `ID` is the hash of a name, 16 digits, so that keys stay short. Keys and values that this
//! version does not know are ignored.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use strum::VariantArray;

use crate::cluster::reload_messages::{Answer, Request};
use crate::setup::Node;
use chinthe_config::Config;
use chinthe_core::{
    CheckResult, Core, Health, Member, MemberId, Override, OverrideKind, OverrideTarget,
    OverrideValue, Service, Stamp, Time, Verdict,
};
use chinthe_peers::gossip::STATE;
use chinthe_report::admin::{parse_backend, parse_node, parse_vip, target_text};
use chinthe_report::status::ProblemText;
use chinthe_wire::member_id;

const DIGEST: &str = "cfg";
const CHECKS: &str = "chk";
const HEALTH: &str = "h";
const NUMBERS: &str = "num";
const SECRETS: &str = "sec";
const RELOAD: &str = "rl";
const OVERRIDE: &str = "adm/";
const PROBLEM: &str = "pb/";
pub(crate) const ADMIN_ADDRESS: &str = "addr";

/// A node publishes no more problems than this, the most urgent ones.
const MAX_PROBLEMS: usize = 10;
/// The longest problem, and the longest answer in a reload. In bytes.
const MAX_TEXT_LENGTH: usize = 512;

/// The end of the year 9999. A later stamp of an override is ignored: none could follow it. In
/// milliseconds.
const LATEST_STAMP: u64 = 253_402_300_799_999;

/// One moment on the clocks of all nodes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clocks<'a> {
    /// Milliseconds since the epoch.
    pub(crate) wall: u64,
    /// This node's monotonic clock.
    pub(crate) now: Time,
    /// How many milliseconds the wall clocks of other members are ahead of this node's.
    pub(crate) ahead: &'a BTreeMap<MemberId, i64>,
}

/// Milliseconds since the epoch.
pub(crate) fn wall_clock() -> u64 {
    u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or_default()
}

/// How many milliseconds a member's wall clock is ahead of this node's, which is `wall_clock` at
/// the time `now`.
pub(crate) fn milliseconds_ahead(member: &Member, wall_clock: u64, now: Time) -> i64 {
    let age = now.since(member.advertised_at()).as_millis() as u64;
    let difference =
        i128::from(member.advertisement().wall_clock) - i128::from(wall_clock.saturating_sub(age));
    i64::try_from(difference).unwrap_or(i64::MAX)
}

/// The values that follow from the state of the core and from the configuration.
pub(crate) fn node_values(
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
    values.extend(admin.map(|address| (ADMIN_ADDRESS.to_owned(), address.to_string())));
    if !config.checks.is_empty() {
        let verdicts = config
            .checks
            .iter()
            .map(|check| core.checks().get(&check.id));
        let letters =
            verdicts.map(|health| letter(health.map(Health::verdict).unwrap_or_default()));
        values.insert(CHECKS.to_owned(), letters.collect());
        let numbers = config
            .checks
            .iter()
            .map(|check| core.check_result(check.id).number);
        let numbers: Vec<_> = numbers
            .map(|number| number.map_or(String::new(), |n| n.to_string()))
            .collect();
        values.insert(
            NUMBERS.to_owned(),
            numbers.join(",").trim_end_matches(',').to_owned(),
        );
    }
    let mut services = Vec::from_iter(core.services());
    services.sort_by_key(|service| service.id());
    let backends = services.into_iter().flat_map(Service::backends);
    values.insert(
        HEALTH.to_owned(),
        backends
            .map(|backend| letter(backend.views().get(me)))
            .collect(),
    );
    // An override that is replaced leaves its slot to another one: the other nodes read a limited
    // number of keys.
    let overrides = core.overrides().iter().enumerate();
    values.extend(overrides.map(|(slot, (target, entry))| {
        (format!("{OVERRIDE}{slot}"), override_value(target, entry))
    }));
    values
}

/// All slots for problems. Those that are not needed are empty.
pub(crate) fn problem_values(problems: &[ProblemText]) -> impl Iterator<Item = (String, String)> {
    let shared = problems
        .iter()
        .filter(|problem| problem.kind.is_shared())
        .map(problem_value);
    let values = shared
        .chain(std::iter::repeat_with(String::new))
        .take(MAX_PROBLEMS);
    values
        .enumerate()
        .map(|(index, value)| (format!("{PROBLEM}{index}"), value))
}

/// A problem as JSON. Gossip accepts short lines of ASCII, so a long message loses its end.
fn problem_value(problem: &ProblemText) -> String {
    let mut problem = ProblemText {
        kind: problem.kind,
        subject: ascii(&problem.subject),
        message: ascii(&problem.message),
        hint: ascii(&problem.hint),
        nodes: Vec::new(),
    };
    loop {
        let value = serde_json::to_string(&problem).expect("text can be written as JSON");
        let excess = value.len().saturating_sub(MAX_TEXT_LENGTH);
        if excess == 0 {
            return value;
        }
        if problem.message.is_empty() {
            return String::new();
        }
        problem
            .message
            .truncate(problem.message.len().saturating_sub(excess));
    }
}

fn ascii(text: &str) -> String {
    text.replace(|c: char| !(c == ' ' || c.is_ascii_graphic()), "?")
}

/// The problems that a member sees.
pub(crate) fn problems(values: &BTreeMap<String, String>) -> Vec<ProblemText> {
    let values = values
        .range(PROBLEM.to_owned()..)
        .take_while(|(key, _)| key.starts_with(PROBLEM));
    values
        .take(MAX_PROBLEMS)
        .filter_map(|(_, value)| serde_json::from_str(value).ok())
        .collect()
}

pub(crate) fn reload_request(request: Option<Request>) -> (String, String) {
    (
        RELOAD.to_owned(),
        request
            .and_then(|request| serde_json::to_string(&request).ok())
            .unwrap_or_default(),
    )
}

pub(crate) fn parse_reload_request(values: &BTreeMap<String, String>) -> Option<Request> {
    serde_json::from_str(values.get(RELOAD)?).ok()
}

/// The answer to a request of `node`. A long error loses its end.
pub(crate) fn reload_answer(node: &str, mut answer: Option<Answer>) -> (String, String) {
    if let Some(Answer {
        outcome: Err(error),
        ..
    }) = &mut answer
    {
        *error = ascii(error);
        // JSON needs two bytes for some characters, and less than 100 for the other fields.
        error.truncate((MAX_TEXT_LENGTH - 100) / 2);
    }
    (
        reload_answer_key(node),
        answer
            .and_then(|answer| serde_json::to_string(&answer).ok())
            .unwrap_or_default(),
    )
}

pub(crate) fn parse_reload_answer(values: &BTreeMap<String, String>, node: &str) -> Option<Answer> {
    serde_json::from_str(values.get(&reload_answer_key(node))?).ok()
}

fn reload_answer_key(node: &str) -> String {
    format!("{RELOAD}/{}", id(node))
}

/// Whether a member runs with the configuration of `digest`.
pub(crate) fn has_digest(values: &BTreeMap<String, String>, digest: &str) -> bool {
    values.get(DIGEST).is_some_and(|theirs| theirs == digest)
}

/// A member's verdicts on all backends, by the ids of their services. `None` if its configuration
/// is not the one of `digest`.
pub(crate) fn health_views(
    values: &BTreeMap<String, String>,
    config: &Config,
    digest: &str,
) -> Option<Vec<Verdict>> {
    verdicts(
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

/// A member's results of the checks, in the file's order. `None` if its configuration is not the
/// one of `digest`.
pub(crate) fn check_results(
    values: &BTreeMap<String, String>,
    config: &Config,
    digest: &str,
) -> Option<Vec<CheckResult>> {
    let mut numbers = values.get(NUMBERS).map_or("", String::as_str).split(',');
    let result = |verdict| CheckResult {
        verdict,
        number: numbers.next().and_then(|text| text.parse().ok()),
    };
    Some(
        verdicts(values, CHECKS, config.checks.len(), digest)?
            .into_iter()
            .map(result)
            .collect(),
    )
}

fn verdicts(
    values: &BTreeMap<String, String>,
    key: &str,
    count: usize,
    digest: &str,
) -> Option<Vec<Verdict>> {
    let values = has_digest(values, digest).then_some(values)?;
    let verdicts: Vec<Verdict> = values
        .get(key)?
        .chars()
        .map(verdict)
        .collect::<Option<_>>()?;
    (verdicts.len() == count).then_some(verdicts)
}

/// All overrides that a member publishes, its own and those of other nodes.
pub(crate) fn overrides(
    values: &BTreeMap<String, String>,
    clocks: Clocks<'_>,
) -> impl Iterator<Item = (OverrideTarget, Override)> {
    let values = values
        .range(OVERRIDE.to_owned()..)
        .take_while(|(key, _)| key.starts_with(OVERRIDE));
    values.filter_map(move |(key, value)| {
        let parsed = parse_override(value, clocks);
        if parsed.is_none() {
            tracing::debug!(key, value, "ignored an invalid override");
        }
        parsed
    })
}

pub(crate) fn override_value(target: &OverrideTarget, entry: &Override) -> String {
    let name = match target {
        OverrideTarget::Node { node } => node.clone(),
        other => target_text(other),
    };
    let (kind, value) = match entry.value {
        OverrideValue::State(state) => ("state", state.as_str().to_owned()),
        OverrideValue::Weight(Some(weight)) => ("weight", weight.to_string()),
        OverrideValue::Weight(None) => ("weight", "-".to_owned()),
        OverrideValue::Holder(Some(node)) => ("holder", format!("{:016x}", node.0)),
        OverrideValue::Holder(None) => ("holder", "-".to_owned()),
    };
    let expires = entry
        .expires_unix_ms
        .map_or("-".to_owned(), |at| at.to_string());
    let Stamp {
        milliseconds,
        writer,
    } = entry.stamp;
    format!(
        "{name};{kind};{value};{expires};{milliseconds};{:016x}",
        writer.0
    )
}

pub(crate) fn parse_override(
    value: &str,
    clocks: Clocks<'_>,
) -> Option<(OverrideTarget, Override)> {
    let fields: Vec<&str> = value.split(';').collect();
    let [name, kind, setting, expires, milliseconds, writer] = fields[..] else {
        return None;
    };
    let target = match kind {
        "holder" => parse_vip(name).ok()?,
        _ => parse_backend(name).or_else(|_| parse_node(name)).ok()?,
    };
    let setting = match kind {
        "state" => OverrideValue::State(setting.parse().ok()?),
        "weight" if setting == "-" => OverrideValue::Weight(None),
        "weight" => {
            OverrideValue::Weight(Some(setting.parse().ok().filter(|weight| *weight <= 256)?))
        }
        "holder" if setting == "-" => OverrideValue::Holder(None),
        "holder" => OverrideValue::Holder(Some(parse_member(setting)?)),
        _ => return None,
    };
    if matches!(
        (&target, setting.kind()),
        (OverrideTarget::Node { .. }, OverrideKind::Weight)
    ) {
        return None;
    }
    let expires = match expires {
        "-" => None,
        at => Some(at.parse::<u64>().ok()?),
    };
    let milliseconds = milliseconds.parse().ok().filter(|at| *at < LATEST_STAMP)?;
    let stamp = Stamp {
        milliseconds,
        writer: parse_member(writer)?,
    };
    // The time is that of the node on which the operator set the override.
    let wall = clocks
        .wall
        .saturating_add_signed(clocks.ahead.get(&stamp.writer).copied().unwrap_or(0));
    let ends = expires.map(|at| clocks.now + Duration::from_millis(at.saturating_sub(wall)));
    Some((
        target,
        Override {
            value: setting,
            stamp,
            expires_unix_ms: expires,
            expires_at: ends,
        },
    ))
}

fn parse_member(id: &str) -> Option<MemberId> {
    u64::from_str_radix(id, 16).ok().map(MemberId)
}

/// The fuzzing target: reads a member's values from lines of the form `key=value`.
pub fn fuzz_gossip_values(text: &str, config: &Config) {
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    let values = pairs
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect();
    let clocks = Clocks {
        wall: 1_000_000_000_000,
        now: Time::ZERO,
        ahead: &BTreeMap::new(),
    };
    let _ = (
        overrides(&values, clocks).count(),
        health_views(&values, config, ""),
    );
    let _ = (problems(&values), check_results(&values, config, ""));
}

fn letter(verdict: Verdict) -> char {
    match verdict {
        Verdict::Unknown => '?',
        Verdict::Up => 'U',
        Verdict::Down => 'D',
    }
}

fn verdict(letter: char) -> Option<Verdict> {
    Verdict::VARIANTS
        .iter()
        .copied()
        .find(|verdict| self::letter(*verdict) == letter)
}

fn id(name: &str) -> String {
    format!("{:016x}", member_id(name).0)
}

pub(crate) fn secret_value(ids: &[u32]) -> (String, String) {
    (
        SECRETS.into(),
        ids.iter().map(u32::to_string).collect::<Vec<_>>().join(","),
    )
}

/// The ids of the secrets that a member accepts.
pub(crate) fn secret_ids(values: &BTreeMap<String, String>) -> Vec<u32> {
    values
        .get(SECRETS)
        .into_iter()
        .flat_map(|ids| ids.split(','))
        .map_while(|id| id.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use super::*;
    use chinthe_core::AdminState;
    use chinthe_report::status::ProblemKind;
    use proptest::prelude::*;

    const CLOCKS: Clocks<'static> = Clocks {
        wall: 1_000_000_000_000,
        now: Time::from_nanos(5_000_000_000),
        ahead: &BTreeMap::new(),
    };

    fn entry(setting: OverrideValue, expires: Option<u64>) -> Override {
        let stamp = Stamp {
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
    fn a_published_override_has_the_text_of_version_0_2_0_and_parses_to_the_same_override() {
        let mut stored = include_str!("../../../tests/versions/0.3.0/overrides.txt").lines();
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
            let clocks = Clocks {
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
        let later = Clocks {
            wall: CLOCKS.wall + 60_000,
            ..CLOCKS
        };
        assert_eq!(
            parse_override(&value, later).and_then(|(_, entry)| entry.expires_at),
            Some(CLOCKS.now)
        );
    }

    #[test]
    fn invalid_overrides_are_ignored() {
        for value in [
            "",
            "ha1;state;drain;-;5",
            "ha1;state;drain;-;5;zz",
            "ha1;state;sleep;-;5;0a",
            "ha1;weight;5;-;5;0a",
            "a/b;holder;0a;-;5;0a",
            "vi_1;holder;moon;-;5;0a",
            "a/b;weight;257;-;5;0a",
            "a/b/c;state;drain;-;5;0a",
            "a b;state;drain;-;5;0a",
            "*/*;state;drain;-;5;0a",
            "ha1;state;drain;-;999999999999999;0a",
            "ha1;state;drain;soon;5;0a",
        ] {
            assert_eq!(parse_override(value, CLOCKS), None, "{value}");
        }
    }

    #[test]
    fn a_long_answer_to_a_reload_request_fits_into_a_value() {
        let request = Request {
            id: u64::MAX,
            step: crate::cluster::reload_messages::Step::Check,
        };
        let answer = Answer {
            request,
            outcome: Err(format!("é\n{}", "\"".repeat(900))),
            admin_listeners: None,
        };
        let values = BTreeMap::from([
            reload_request(Some(request)),
            reload_answer("ha1", Some(answer)),
        ]);
        assert!(
            values
                .values()
                .all(|value| value.len() <= MAX_TEXT_LENGTH && value.is_ascii())
        );
        assert_eq!(parse_reload_request(&values), Some(request));
        assert_eq!(
            parse_reload_answer(&values, "ha1").map(|answer| answer.request),
            Some(request)
        );
        assert_eq!(parse_reload_answer(&values, "ha2"), None);
        assert_eq!(parse_reload_request(&[reload_request(None)].into()), None);
    }

    #[test]
    fn a_published_problem_is_read_by_the_others_and_a_long_one_is_shortened() {
        let problem = |kind, message: &str| ProblemText {
            nodes: Vec::new(),
            kind,
            subject: "disk".into(),
            message: message.into(),
            hint: "run it by hand".into(),
        };
        let fails = problem(
            ProblemKind::CheckFails,
            "check `disk` fails: exit status \"1\"",
        );
        let long = problem(ProblemKind::ReloadRefused, &"\"é\n".repeat(300));
        let seen_by_all = problem(ProblemKind::VipWithoutHolder, "no node holds `vi_1`");
        let values: BTreeMap<String, String> =
            problem_values(&[fails.clone(), seen_by_all, long]).collect();
        assert_eq!(values.len(), MAX_PROBLEMS);
        assert!(
            values
                .values()
                .all(|value| value.len() <= MAX_TEXT_LENGTH && value.is_ascii())
        );
        let read = problems(&values);
        assert_eq!((read.len(), &read[0]), (2, &fails));
        assert!(
            read[1].message.starts_with("\"??\"??"),
            "{}",
            read[1].message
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
            let _ = overrides(&values, CLOCKS).count();
            let _ = health_views(&values, &EXAMPLE, "");
            let _ = problems(&values);
        }
    }
}
