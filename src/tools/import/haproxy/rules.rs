//! The rules of `tcp-check` and `http-check`. Each word of a rule is converted, or the rule is
//! refused.

use std::net::IpAddr;

use chinthe_config::Pattern;

use super::formats::Formats;
use super::request::Request;
use super::rule_words::{OTHER_CHECK, Words};
use super::values;
use crate::input::line::Line;
use crate::input::patterns::{from_pcre, literal};
use crate::input::words::bytes;
use crate::model::value::{Cell, Value, cell, step, step_with};

const CONNECT: &str = "default port addr send-proxy ssl sni alpn linger comment";

/// The rules that are converted, each with the keywords that it can have. No other keyword is read.
const RULES: [(&str, &str); 16] = [
    ("tcp-check connect", CONNECT),
    ("tcp-check send", "comment"),
    ("tcp-check send-lf", "comment"),
    ("tcp-check send-binary", "comment"),
    ("tcp-check send-binary-lf", "comment"),
    (
        "tcp-check expect",
        "! min-recv comment ok-status error-status tout-status on-success on-error status-code string rstring binary",
    ),
    ("tcp-check comment", ""),
    ("tcp-check set-var", ""),
    ("tcp-check unset-var", ""),
    ("http-check connect", CONNECT),
    (
        "http-check send",
        "meth uri uri-lf ver hdr body body-lf comment",
    ),
    (
        "http-check expect",
        "! min-recv comment ok-status error-status tout-status on-success on-error status-code status rstatus string rstring \
         hdr fhdr name name-lf value value-lf -m str beg end sub reg",
    ),
    ("http-check comment", ""),
    ("http-check set-var", ""),
    ("http-check unset-var", ""),
    ("http-check disable-on-404", ""),
];

/// All rules, alone and with each of their keywords.
pub(super) fn keywords() -> impl Iterator<Item = String> {
    RULES.iter().flat_map(|(rule, words)| {
        std::iter::once((*rule).to_owned()).chain(
            words
                .split_whitespace()
                .map(move |word| format!("{rule} {word}")),
        )
    })
}

/// A converted rule.
#[derive(Debug, Clone)]
pub(super) enum Rule {
    Connect(Connect),
    Request(Request),
    /// The accepted status codes of HTTP.
    Status(Vec<u16>),
    /// An entry of `steps`.
    Step(Value),
}

/// The options of a connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Connect {
    /// Whether the server's parameters for TLS and for the PROXY header apply.
    pub(super) is_default: bool,
    pub(super) address: Option<IpAddr>,
    pub(super) port: Option<u16>,
    pub(super) has_header: bool,
    pub(super) tls: bool,
    pub(super) server_name: Option<String>,
    pub(super) alpn: Option<String>,
}

/// The status codes that an answer can have.
pub(super) const CODES: std::ops::Range<u16> = 100..1000;

/// Converts one line. The error is the reason why chinthe can't carry it out.
pub(super) fn read(line: &Line, formats: &mut Formats<'_>) -> Result<Vec<Rule>, &'static str> {
    let action = line.word(1).split('(').next().unwrap_or_default();
    let name = format!("{} {action}", line.word(0));
    let (_, keywords) = RULES
        .iter()
        .find(|(known, _)| *known == name)
        .ok_or(OTHER_CHECK)?;
    let mut words = Words {
        rest: line.after(2).collect(),
        keywords,
    };
    words.rest.reverse();
    let is_http = line.word(0) == "http-check";
    let rules = match action {
        "connect" => return Ok(vec![Rule::Connect(read_connect(words)?)]),
        "send" if is_http => return Ok(vec![Rule::Request(Request::of_rule(words, formats)?)]),
        "expect" => return read_expect(words, is_http, formats),
        "send" => vec![send_step(words.value()?)],
        "send-lf" => vec![send_step(&formats.expand(words.value()?)?)],
        "send-binary" | "send-binary-lf" => {
            vec![step("send_hex", &formats.expand(words.value()?)?)]
        }
        "set-var" => formats
            .assign(line.word(1), Some(words.value()?))
            .map(|()| Vec::new())?,
        "unset-var" => formats.assign(line.word(1), None).map(|()| Vec::new())?,
        "comment" => words.value().map(|_| Vec::new())?,
        _ => Vec::new(),
    };
    // Only comments are left.
    while words.keyword()?.is_some() {
        words.value()?;
    }
    Ok(rules.into_iter().map(Rule::Step).collect())
}

/// Reads `addr`: an IP address, with or without a port.
pub(super) fn parse_address(text: &str) -> Result<(IpAddr, Option<u16>), &'static str> {
    const NO_ADDRESS: &str = "the address of a health check has to be an IP address";
    let (host, port) =
        values::parse_address(&text.replacen("localhost", "127.0.0.1", 1), 1).ok_or(NO_ADDRESS)?;
    let address = host
        .trim_matches(['[', ']'])
        .parse()
        .map_err(|_| NO_ADDRESS)?;
    Ok((address, values::split_port(text).1.map(|_| port)))
}

fn read_connect(mut words: Words<'_>) -> Result<Connect, &'static str> {
    let mut connect = Connect::default();
    while let Some(word) = words.keyword()? {
        match word {
            "default" => connect.is_default = true,
            "ssl" => connect.tls = true,
            "send-proxy" => connect.has_header = true,
            "sni" => connect.server_name = Some(words.value()?.to_owned()),
            "alpn" => connect.alpn = Some(words.value()?.to_owned()),
            "port" => connect.port = Some(words.value()?.parse().map_err(|_| OTHER_CHECK)?),
            "addr" => {
                let (address, port) = parse_address(words.value()?)?;
                connect.address = Some(address);
                connect.port = connect.port.or(port);
            }
            "comment" => _ = words.value()?,
            // chinthe always ends a conversation in an orderly way.
            _ => {}
        }
    }
    Ok(connect)
}

fn read_expect(
    mut words: Words<'_>,
    is_http: bool,
    formats: &Formats<'_>,
) -> Result<Vec<Rule>, &'static str> {
    let mut is_negated = false;
    let mut least = None;
    let mut test = None;
    let mut cells = Vec::new();
    while let Some(word) = words.keyword()? {
        match word {
            "!" => is_negated = !is_negated,
            "min-recv" => {
                least =
                    usize::try_from(words.value()?.parse::<i32>().map_err(|_| OTHER_CHECK)?).ok();
            }
            "ok-status" if words.value()? == "L7OKC" => {
                return Err("chinthe drains only by `http-check disable-on-404`");
            }
            "ok-status" => {}
            // These only change haproxy's logs.
            "comment" | "error-status" | "tout-status" | "on-success" | "on-error"
            | "status-code" => {
                _ = words.value()?;
            }
            _ if test.is_some() => return Err(OTHER_CHECK),
            "hdr" | "fhdr" => {
                test = Some((
                    word,
                    read_header(&mut words, word == "hdr", formats, &mut cells)?,
                ));
            }
            _ => test = Some((word, words.value()?.to_owned())),
        }
    }
    let (kind, pattern) = test.ok_or(OTHER_CHECK)?;
    let key = if is_http { "expect_body" } else { "expect" };
    // haproxy doesn't decide before the answer is as long as a fixed text.
    let (key, value, length) = match kind {
        "status" | "rstatus" => {
            return Ok(vec![Rule::Status(
                codes(kind, &pattern, is_negated).ok_or(OTHER_CHECK)?,
            )]);
        }
        "hdr" | "fhdr" => ("expect_header", pattern, None),
        "string" => (key, literal(&pattern), Some(bytes(&pattern).len())),
        "rstring" => (
            key,
            from_pcre(&pattern).ok_or("chinthe can't read this regular expression")?,
            Some(1),
        ),
        "binary" => ("expect_hex", pattern.clone(), Some(pattern.len() / 2)),
        _ => return Err(OTHER_CHECK),
    };
    cells.extend(is_negated.then(|| cell("negate", true)));
    cells.extend(
        least
            .zip(length)
            .map(|(least, length)| cell("min_bytes", least.max(length).max(1))),
    );
    // An answer without a body fails every rule about the body.
    let accepts_empty =
        Pattern::new(&value).is_ok_and(|pattern| pattern.is_match(b"") != is_negated);
    let any_body = (key == "expect_body" && accepts_empty).then(|| step(key, "(?s-u)."));
    Ok(any_body
        .into_iter()
        .chain([step_with(key, &value, cells)])
        .map(Rule::Step)
        .collect())
}

/// Reads `name [-m METHOD] NAME [value [-m METHOD] VALUE]`. Returns the expression for the name,
/// and adds those for the value. `name-lf` and `value-lf` are followed by a format.
fn read_header(
    words: &mut Words<'_>,
    is_list: bool,
    formats: &Formats<'_>,
    cells: &mut Vec<Cell>,
) -> Result<String, &'static str> {
    // Returns the expression, and whether it has to be at the start and at the end.
    let read = |words: &mut Words<'_>, keyword: &str| {
        let is_format = words.take(&format!("{keyword}-lf"));
        if !is_format && !words.take(keyword) {
            return Ok(None);
        }
        let method = if words.take("-m") {
            words.keyword()?
        } else {
            Some("str")
        };
        let text = words.value()?;
        let text = &if is_format {
            formats.expand(text)?
        } else {
            text.to_owned()
        };
        Ok(Some(match method {
            Some("str") => (literal(text), true, true),
            Some("beg") => (literal(text), true, false),
            Some("end") => (literal(text), false, true),
            Some("sub") => (literal(text), false, false),
            Some("reg") => (
                format!("(?:{})", from_pcre(text).ok_or(OTHER_CHECK)?),
                false,
                false,
            ),
            _ => return Err(OTHER_CHECK),
        }))
    };
    let (name, starts, ends) = read(words, "name")?.ok_or(OTHER_CHECK)?;
    // haproxy rewrites this header of the answer before it looks at it.
    if name.eq_ignore_ascii_case("connection") {
        return Err(OTHER_CHECK);
    }
    if let Some((value, starts, ends)) = read(words, "value")? {
        let value = [
            if starts { "^" } else { "" },
            &value,
            if ends { "$" } else { "" },
        ]
        .concat();
        cells.push(cell("value", &value));
        cells.extend(is_list.then(|| cell("list", true)));
    }
    Ok([
        if starts { "" } else { ".*" },
        &name,
        if ends { "" } else { ".*" },
    ]
    .concat())
}

/// The codes that `status` or `rstatus` accepts.
fn codes(kind: &str, pattern: &str, is_negated: bool) -> Option<Vec<u16>> {
    if kind == "rstatus" {
        let pattern = Pattern::new(&from_pcre(pattern)?).ok()?;
        return Some(
            CODES
                .filter(|code| pattern.is_match(code.to_string().as_bytes()) != is_negated)
                .collect(),
        );
    }
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.trim().parse::<u16>().ok()?..=last.trim().parse().ok()?)
    };
    let ranges = pattern.split(',').map(range).collect::<Option<Vec<_>>>()?;
    Some(
        CODES
            .filter(|code| ranges.iter().any(|range| range.contains(code)) != is_negated)
            .collect(),
    )
}

/// The codes as numbers and ranges: `200,300-399`.
pub(super) fn codes_text(codes: &[u16]) -> String {
    let ranges = codes
        .chunk_by(|one, next| one + 1 == *next)
        .map(|range| match range {
            [first, .., last] => format!("{first}-{last}"),
            _ => range[0].to_string(),
        });
    ranges.collect::<Vec<_>>().join(",")
}

/// The step that sends `text`: as hexadecimal bytes if escapes such as `\xff` have made it binary,
/// or if it is blank. An option can't be a blank text.
pub(super) fn send_step(text: &str) -> Value {
    let bytes = bytes(text);
    if bytes == text.as_bytes() && !text.trim().is_empty() {
        return step("send", text);
    }
    step(
        "send_hex",
        &bytes
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<Vec<_>>()
            .join(" "),
    )
}
