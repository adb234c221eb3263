//! A hint is right if it is followed: slips in the value of each option, corrected as the hint says.

use chinthe_config::options::{Kind, SETTINGS, Setting};
use chinthe_config::{Problem, accepts, parse};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};
use toml::de::DeValue;

/// What people type instead of the right value. `VALUE` is that value without its first quotes and
/// brackets.
const SLIPS: &[&str] = &[
    "VALUE",
    "\"VALUE\"",
    "[VALUE]",
    "[\"VALUE\"]",
    "\" VALUE\"",
    "[\"VALUE \"]",
    "\"VALUE, VALUE\"",
    "\"VALUE --quick 'a b'\"",
    "'VALUE | \"x\"'",
    "\"http://VALUE\"",
    "\"https://VALUE/a\"",
    "no",
    "Yes",
    "\"off\"",
    "1",
    "80",
    "[80]",
    "\"80\"",
    "\":80\"",
    "[\":80\"]",
    "1.5",
    "\"5\"",
    "\"5 s\"",
    "1h",
    "99999",
    "\"db1\"",
    "\"fd00::1\"",
    "\"fd00::1:80\"",
    "[\":::80\"]",
    "\"a b\"",
    "\"NONE\"",
    "C:\\x",
];

/// A file that sets one option, in its last line. `is_inline` puts the option into braces.
fn file(setting: &Setting, value: &str, is_inline: bool) -> String {
    let mut tables = Vec::new();
    let mut line = format!("{} = {value}", setting.key());
    let mut path = setting.table();
    while let Some(table) = SETTINGS.iter().find(|table| table.path == path) {
        match table.kind {
            Kind::Inline if is_inline && tables.is_empty() => {
                line = format!("{} = {{ {line} }}", table.key());
            }
            Kind::Tables | Kind::Rows => tables.insert(0, format!("[[{path}]]\n")),
            _ => tables.insert(0, format!("[{path}]\n")),
        }
        path = table.table();
    }
    tables.concat() + &line
}

/// The mistakes in the syntax of the last line, or in the value of `setting` itself.
fn mistakes(setting: &Setting, text: &str) -> Vec<Problem> {
    let has_syntax_error = toml::de::DeTable::parse(text).is_err();
    let mut list = parse(text, "F").err().map_or(Vec::new(), |all| all.list);
    list.retain(|mistake| {
        mistake.line == text.lines().count()
            && (has_syntax_error
                || mistake
                    .message
                    .starts_with(&format!("`{}`: ", setting.path)))
    });
    list
}

/// The values that a hint proposes, and whether they replace the option's whole value.
fn proposals<'h>(setting: &Setting, hint: &'h str) -> (Vec<&'h str>, bool) {
    if let Some(example) = hint.strip_prefix(&format!("for example `{} = ", setting.key())) {
        return (vec![example.trim_end_matches('`')], true);
    }
    let values = match hint.strip_prefix("did you mean ") {
        Some(word) => word.trim_end_matches('?'),
        None => hint.split_once(": ").map_or("", |(_, values)| values),
    };
    let values = values
        .split(" or ")
        .filter(|value| DeValue::parse(value).is_ok());
    (values.collect(), false)
}

/// Follows each proposal for a slip, and returns their number.
fn follow_hints(setting: &'static Setting, slip: &str, is_inline: bool) -> usize {
    let text = file(setting, slip, is_inline);
    let [Problem { hint, column, .. }] = &mistakes(setting, &text)[..] else {
        return 0;
    };
    let hint = hint.as_deref().expect("each mistake has a hint");
    let (values, is_whole) = proposals(setting, hint);
    let line = text.lines().last().unwrap_or_default();
    let is_item = !is_whole && slip.starts_with('[') && line.chars().nth(column - 1) != Some('[');
    for value in &values {
        let value = if is_item {
            format!("[{value}]")
        } else {
            (*value).to_owned()
        };
        assert!(accepts(setting, &value), "{line}\nhint: {hint}");
    }
    values.len()
}

fn options() -> Vec<&'static Setting> {
    let has_value = |setting: &&Setting| {
        !matches!(
            setting.kind,
            Kind::Table
                | Kind::Tables
                | Kind::Inline
                | Kind::Override(_)
                | Kind::Rows
                | Kind::ByNode(_)
        )
    };
    SETTINGS.iter().copied().filter(has_value).collect()
}

#[test]
fn each_value_that_a_hint_proposes_for_a_common_slip_is_accepted() {
    let mut followed = 0;
    for (index, setting) in options().into_iter().enumerate() {
        let sample = setting.sample();
        let value = sample.split('"').nth(1).unwrap_or(&sample);
        for slip in SLIPS {
            followed += follow_hints(setting, &slip.replace("VALUE", value), index % 2 == 0);
        }
    }
    assert!(followed > 1000, "{followed}");
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), cases: 1000, ..Config::default() })]

    #[test]
    fn each_value_that_a_hint_proposes_for_a_random_slip_is_accepted(
        setting in prop::sample::select(options()),
        slip in prop::sample::select(&SLIPS[..11]),
        value in "(10\\.0\\.0\\.1|db|fd00|80|1|on|ms|[-:./ ]|::){1,4}",
        is_inline: bool,
    ) {
        follow_hints(setting, &slip.replace("VALUE", &value), is_inline);
    }
}
