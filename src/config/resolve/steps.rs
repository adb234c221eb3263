//! Reads `service.check.steps`.

use std::ops::RangeInclusive;

use crate::errors::{Findings, shown};
use crate::file::{At, Section};
use crate::model::{Expect, Expected, Pattern, Step};
use crate::options::{self as key, Key, Setting};

/// The key that names the action of an entry, and the keys that can be beside it.
const ACTIONS: [(&Setting, &[&Setting]); 8] = {
    const NEGATE: &Setting = key::SERVICE_CHECK_STEPS_NEGATE.setting;
    const OF_BYTES: &[&Setting] = &[NEGATE, key::SERVICE_CHECK_STEPS_MIN_BYTES.setting];
    const OF_HEADER: &[&Setting] = &[
        NEGATE,
        key::SERVICE_CHECK_STEPS_VALUE.setting,
        key::SERVICE_CHECK_STEPS_LIST.setting,
    ];
    [
        (key::SERVICE_CHECK_STEPS_SEND.setting, &[]),
        (key::SERVICE_CHECK_STEPS_SEND_HEX.setting, &[]),
        (key::SERVICE_CHECK_STEPS_EXPECT.setting, OF_BYTES),
        (key::SERVICE_CHECK_STEPS_EXPECT_HEX.setting, OF_BYTES),
        (key::SERVICE_CHECK_STEPS_EXPECT_STATUS.setting, &[NEGATE]),
        (key::SERVICE_CHECK_STEPS_EXPECT_HEADER.setting, OF_HEADER),
        (key::SERVICE_CHECK_STEPS_EXPECT_BODY.setting, OF_BYTES),
        (
            key::SERVICE_CHECK_STEPS_CONNECT.setting,
            &[key::SERVICE_CHECK_STEPS_TLS.setting],
        ),
    ]
};

/// Reads the `steps` of a check. Datagrams have neither connections nor HTTP.
pub(super) fn steps(check: &Section, is_udp: bool, findings: &mut Findings<'_>) -> Vec<Step> {
    let actions = if is_udp { &ACTIONS[..4] } else { &ACTIONS[..] };
    let mut steps = Vec::new();
    for row in check.sections(key::SERVICE_CHECK_STEPS) {
        let mentioned = || {
            Setting::below(key::SERVICE_CHECK_STEPS.setting.path).filter(|key| row.mentions(*key))
        };
        let fits = |(action, beside): &(&Setting, &[&Setting])| {
            mentioned().any(|key| key == *action)
                && mentioned().all(|key| key == *action || beside.contains(&key))
        };
        if actions.iter().any(fits) {
            steps.extend(step(row, findings));
        } else {
            let names: Vec<String> = actions
                .iter()
                .map(|(action, _)| format!("`{action}`"))
                .collect();
            let message = "`steps`: an entry needs exactly one key for its action, and no option of another action";
            findings.problem(
                &row.span,
                message,
                format!("use one of {}", names.join(", ")),
            );
        }
    }
    steps
}

fn step(row: &Section, findings: &mut Findings<'_>) -> Option<Step> {
    if let Some(port) = row.get(key::SERVICE_CHECK_STEPS_CONNECT) {
        return Some(Step::Connect {
            port,
            tls: row.get(key::SERVICE_CHECK_STEPS_TLS).unwrap_or(false),
        });
    }
    let text = row
        .get(key::SERVICE_CHECK_STEPS_SEND)
        .map(String::into_bytes);
    if let Some(bytes) = text.or_else(|| hex(row, key::SERVICE_CHECK_STEPS_SEND_HEX, findings)) {
        return Some(Step::Send(bytes));
    }
    let expected = if let Some(bytes) = hex(row, key::SERVICE_CHECK_STEPS_EXPECT_HEX, findings) {
        Expected::Bytes(Pattern::exactly(&bytes))
    } else if let Some(codes) = row.get_at(key::SERVICE_CHECK_STEPS_EXPECT_STATUS) {
        status(&codes, "expect_status", findings)
    } else if let Some(name) = row.get_at(key::SERVICE_CHECK_STEPS_EXPECT_HEADER) {
        let name = pattern(Some(name), "expect_header", findings)?;
        Expected::Header {
            name: Pattern::new(&format!("^(?i:{})$", name.as_str())).unwrap_or(name),
            value: pattern(
                row.get_at(key::SERVICE_CHECK_STEPS_VALUE),
                "value",
                findings,
            ),
            is_list: row.get(key::SERVICE_CHECK_STEPS_LIST).unwrap_or(false),
        }
    } else if let Some(body) = row.get_at(key::SERVICE_CHECK_STEPS_EXPECT_BODY) {
        Expected::Body(pattern(Some(body), "expect_body", findings)?)
    } else {
        Expected::Bytes(pattern(
            row.get_at(key::SERVICE_CHECK_STEPS_EXPECT),
            "expect",
            findings,
        )?)
    };
    Some(Step::Expect(Expect {
        expected,
        is_negated: row.get(key::SERVICE_CHECK_STEPS_NEGATE).unwrap_or(false),
        min_bytes: row.get(key::SERVICE_CHECK_STEPS_MIN_BYTES),
    }))
}

pub(super) fn status(codes: &At<String>, key: &str, findings: &mut Findings<'_>) -> Expected {
    let ranges = status_ranges(&codes.value);
    if ranges.is_none() {
        let message = format!(
            "`{key}`: {} is no list of status codes",
            shown(&codes.value)
        );
        findings.problem(
            &codes.span,
            message,
            "write it like \"200\", \"200-399\" or \"200,204\"",
        );
    }
    Expected::Status(ranges.unwrap_or_default())
}

/// Reads `200,204,300-399`.
fn status_ranges(text: &str) -> Option<Vec<RangeInclusive<u16>>> {
    let code = |text: &str| {
        text.trim()
            .parse()
            .ok()
            .filter(|code| (100..=999).contains(code))
    };
    text.split(',')
        .map(|part| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let first = code(first)?;
            let last = code(last)?;
            (first <= last).then_some(first..=last)
        })
        .collect()
}

fn hex(row: &Section, key: Key<Option<String>>, findings: &mut Findings<'_>) -> Option<Vec<u8>> {
    let at = row.get_at(key)?;
    let key = key.setting;
    let bytes = bytes_of_hex(&at.value);
    if bytes.is_none() {
        let message = format!("`{key}`: {} is not hexadecimal", shown(&at.value));
        findings.problem(&at.span, message, "write two digits per byte: \"0a 00 ff\"");
    }
    bytes
}

fn bytes_of_hex(text: &str) -> Option<Vec<u8>> {
    let digits: Vec<u8> = text
        .chars()
        .filter(|c| !c.is_whitespace())
        .map(|c| c.to_digit(16).map(|digit| digit as u8))
        .collect::<Option<_>>()?;
    let is_whole = !digits.is_empty() && digits.len().is_multiple_of(2);
    is_whole.then(|| {
        digits
            .chunks(2)
            .map(|pair| pair[0] << 4 | pair[1])
            .collect()
    })
}

pub(super) fn pattern(
    text: Option<At<String>>,
    key: &str,
    findings: &mut Findings<'_>,
) -> Option<Pattern> {
    let at = text?;
    match Pattern::new(&at.value) {
        Ok(pattern) => Some(pattern),
        Err(reason) => {
            let message = format!(
                "`{key}`: {} is no regular expression: {reason}",
                shown(&at.value)
            );
            findings.problem(
                &at.span,
                message,
                "put a backslash before special characters",
            );
            None
        }
    }
}
