//! Hints that propose a value in place of a wrong one.
//!
//! Each rule only guesses what was meant. A guess is proposed only if the option accepts it.

use std::net::Ipv6Addr;

use toml::de::DeValue;
use toml_writer::{ToTomlValue, TomlStringBuilder};

use super::values::parse_scalar;
use crate::options::{Kind, Setting};

/// A longer value is no help in a hint, in bytes.
const LONGEST_VALUE: usize = 500;

/// A wrong value.
#[derive(Clone, Copy)]
pub(super) struct Typed<'t> {
    /// Without its quotes.
    pub(super) text: &'t str,
    pub(super) has_quotes: bool,
}

/// The hint for a value that `kind` refuses: an advice, a colon, and one or two values.
pub(super) fn correction(setting: &Setting, kind: Kind, typed: Typed<'_>) -> Option<String> {
    if typed.text.len() > LONGEST_VALUE {
        return None;
    }
    let (advice, values) = match kind {
        Kind::List(item) | Kind::NonEmpty(item) => {
            let list = list(setting, *item, typed.text)?;
            ("put it in brackets", vec![list])
        }
        _ => accepted_guess(kind, typed)?,
    };
    Some(format!("{advice}: {}", values.join(" or ")))
}

/// The hint for a command whose only word is a whole command line.
pub(super) fn split_command(setting: &Setting, word: &DeValue<'_>) -> Option<String> {
    let text = word.as_str()?;
    let has_words = is_command(setting) && text.trim().contains(' ') && text.len() <= LONGEST_VALUE;
    let list = has_words.then(|| list(setting, Kind::Text, text))??;
    Some(format!("write each argument as an item: {list}"))
}

fn is_command(setting: &Setting) -> bool {
    setting.key() == "command" || setting.key().starts_with("notify")
}

/// The items of `text` as a list, if each one is accepted or can be corrected in one way.
fn list(setting: &Setting, kind: Kind, text: &str) -> Option<String> {
    const SHELL_SYNTAX: [char; 14] = [
        '|', '&', ';', '<', '>', '(', ')', '$', '`', '*', '?', '~', '#', '\n',
    ];
    let sets_variable = text.split(' ').next()?.contains('=');
    let words = if !is_command(setting) {
        let words = text.split([',', ' ']).filter(|word| !word.is_empty());
        words.map(str::to_owned).collect()
    } else if text.contains(SHELL_SYNTAX) || sets_variable {
        vec!["/bin/sh".to_owned(), "-c".to_owned(), text.to_owned()]
    } else {
        shlex::split(text)?
    };
    let item = |text: &String| {
        let has_quotes = false;
        let (_, values) = accepted_guess(kind, Typed { text, has_quotes })?;
        <[String; 1]>::try_from(values).ok().map(|[value]| value)
    };
    let items: Vec<String> = words.iter().map(item).collect::<Option<_>>()?;
    (!items.is_empty()).then(|| format!("[{}]", items.join(", ")))
}

fn accepted_guess(kind: Kind, typed: Typed<'_>) -> Option<(&'static str, Vec<String>)> {
    let mut guesses = guesses(kind, typed).into_iter();
    guesses.find_map(|(advice, mut values)| {
        values.retain(|value| parse_scalar(kind, value).is_some());
        (!values.is_empty()).then_some((advice, values))
    })
}

/// Each advice with its values in TOML, the most likely one first.
fn guesses(kind: Kind, typed: Typed<'_>) -> Vec<(&'static str, Vec<String>)> {
    let text = typed.text.trim();
    if text.is_empty() {
        return Vec::new();
    }
    let lower = text.to_lowercase();
    let one = |advice, text: &str| (advice, vec![quote(text)]);
    let advice = if typed.has_quotes {
        "remove the spaces"
    } else {
        "put it in quotes"
    };
    let mut guesses = vec![one(advice, text)];
    match kind {
        Kind::OrOff(kind) => guesses.extend(self::guesses(*kind, typed)),
        Kind::Flag => {
            let flag = match lower.as_str() {
                "true" | "yes" | "on" | "1" => "true",
                "false" | "no" | "off" | "0" => "false",
                _ => return Vec::new(),
            };
            guesses.push(("write it like this", vec![flag.to_owned()]));
        }
        Kind::Integer(..) => {
            let number = text.parse::<i64>().map(|number| number.to_string());
            guesses.push(("write it like this", Vec::from_iter(number)));
        }
        Kind::Duration(..) if text.parse::<f64>().is_ok() => {
            let values = ["s", "ms"].map(|unit| quote(&format!("{text}{unit}")));
            guesses.push(("add the unit, in quotes", values.into()));
        }
        Kind::Duration(..) => guesses.push(one("write it like this", &text.replace(' ', ""))),
        Kind::Word(_) => guesses.push(one("write it like this", &lower)),
        Kind::Endpoint(_) | Kind::Listen | Kind::ListenOrNone => {
            guesses.extend(socket_guesses(kind, text));
        }
        _ => {}
    }
    guesses
}

fn socket_guesses(kind: Kind, text: &str) -> Vec<(&'static str, Vec<String>)> {
    if let Some((scheme, rest)) = text.split_once("://") {
        let host = rest.split('/').next().unwrap_or(rest);
        let port = match scheme {
            "http" => ":80",
            "https" => ":443",
            _ => "",
        };
        let advice = "write only the host and the port";
        let values = [host.to_owned(), format!("{host}{port}")];
        return values.map(|value| (advice, vec![quote(&value)])).into();
    }
    if let Ok(port) = text.strip_prefix(':').unwrap_or(text).parse::<u16>() {
        // The admin server must not become public by a hint.
        let address = match kind {
            Kind::Listen => "0.0.0.0",
            Kind::ListenOrNone => "127.0.0.1",
            _ => return Vec::new(),
        };
        return vec![("add the address", vec![quote(&format!("{address}:{port}"))])];
    }
    // The last group of an IPv6 address may be meant as the port.
    let mut ipv6 = Vec::from_iter(
        text.rsplit_once(':')
            .map(|(address, port)| quote(&format!("[{address}]:{port}"))),
    );
    if text.parse::<Ipv6Addr>().is_ok() {
        ipv6.push(quote(&format!("[{text}]:80")));
    }
    vec![
        ("add the port", vec![quote(&format!("{text}:80"))]),
        ("put the address in brackets", ipv6),
    ]
}

/// `text` as a string of TOML.
pub(crate) fn quote(text: &str) -> String {
    TomlStringBuilder::new(text).as_basic().to_toml_value()
}
