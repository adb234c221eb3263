//! Reads `[admin]`.

use std::collections::BTreeSet;

use super::unique::unique_names;
use crate::errors::{Findings, did_you_mean, shown};
use crate::file::Section;
use crate::model::{Access, Admin, NodePort, Right, Rights, Token};
use crate::options as key;

pub(super) fn admin(section: &Section, findings: &mut Findings<'_>) -> Admin {
    let listen = section.get(key::ADMIN_LISTEN);
    let port = section.get(key::ADMIN_NODE_PORT);
    let access = section.get(key::ADMIN_NODE_ACCESS);
    let certificate = section.get(key::ADMIN_CERTIFICATE_FILE);
    let is_open = listen.is_some_and(|listen| !listen.ip().is_loopback());
    // Otherwise the file would suggest a protection that no listener has.
    for (key, is_set, needed) in [
        (
            key::ADMIN_NODE_ACCESS.setting,
            access != Access::Metrics && !is_open,
            key::ADMIN_NODE_PORT.setting,
        ),
        (
            key::ADMIN_CERTIFICATE_FILE.setting,
            certificate.is_some(),
            key::ADMIN_NODE_PORT.setting,
        ),
        (
            key::ADMIN_KEY_FILE.setting,
            section.has(key::ADMIN_KEY_FILE),
            key::ADMIN_CERTIFICATE_FILE.setting,
        ),
    ] {
        if is_set && !section.mentions(needed) {
            let message = format!("`admin.{key}` has no effect without `{needed}`");
            findings.absence(
                &section.span_of(key),
                message,
                format!("add `{needed}`, or remove `{key}`"),
            );
        }
    }
    if is_open && listen.map(|listen| listen.port()) == port {
        let hint = "remove `listen`: its default is the loopback address";
        findings.problem(
            &section.span_of(key::ADMIN_NODE_PORT),
            "`admin.node_port` is also the port of `admin.listen`",
            hint,
        );
    }
    let tls_files = certificate.map(|file| {
        [
            file.clone(),
            section.get(key::ADMIN_KEY_FILE).unwrap_or(file),
        ]
    });
    let node_port = port.map(|port| NodePort { port, tls_files });
    Admin {
        listen,
        socket: section.get(key::ADMIN_SOCKET),
        token_file: section.get(key::ADMIN_TOKEN_FILE),
        tokens: tokens(section, findings),
        node_access: access,
        node_port,
    }
}

fn tokens(admin: &Section, findings: &mut Findings<'_>) -> Vec<Token> {
    let sections = admin.sections(key::ADMIN_TOKEN);
    unique_names("token", sections, key::ADMIN_TOKEN_NAME, findings);
    let mut hashes = BTreeSet::new();
    let mut tokens = Vec::new();
    for section in sections {
        let Some(text) = section.get_at(key::ADMIN_TOKEN_SHA256) else {
            continue;
        };
        // No message quotes the value, because it may be the token itself.
        let mistake = match parse_hash(&text.value) {
            None => "expected 64 hexadecimal digits",
            Some(hash) if [Token::hash(b""), Token::hash(b"\n")].contains(&hash) => {
                "this is the hash of an empty text"
            }
            Some(hash) if !hashes.insert(hash) => "another token has the same hash",
            Some(sha256) => {
                tokens.push(Token {
                    name: Some(section.get(key::ADMIN_TOKEN_NAME)),
                    sha256,
                    rights: Rights {
                        may: section.get(key::ADMIN_TOKEN_MAY),
                        services: section.get(key::ADMIN_TOKEN_SERVICES),
                    },
                });
                continue;
            }
        };
        findings.problem(
            &text.span,
            format!("`admin.token.sha256`: {mistake}"),
            "`chinthe token NAME` prints a new token, and its table for this file",
        );
    }
    tokens
}

fn parse_hash(text: &str) -> Option<[u8; 32]> {
    let digits: Option<Vec<_>> = text.chars().map(|digit| digit.to_digit(16)).collect();
    let digits = digits.filter(|digits| digits.len() == 64)?;
    Some(std::array::from_fn(|at| {
        (digits[2 * at] * 16 + digits[2 * at + 1]) as u8
    }))
}

/// Reports the `services` of a token that the file lacks, and those that limit none of its rights.
pub(super) fn check_services_of_tokens(file: &Section, findings: &mut Findings<'_>) {
    let services = file.sections(key::SERVICE).iter();
    let known: BTreeSet<_> = services.map(|one| one.get(key::SERVICE_NAME)).collect();
    for token in file.section(key::ADMIN).sections(key::ADMIN_TOKEN) {
        let named = token.list_at(key::ADMIN_TOKEN_SERVICES);
        for name in named.iter().filter(|name| !known.contains(&name.value)) {
            let hint = match did_you_mean(&name.value, known.iter().map(String::as_str)) {
                Some(meant) => format!("did you mean `{meant}`?"),
                None => "use the `name` of a `[[service]]`".into(),
            };
            let message = format!(
                "`admin.token.services`: there is no service {}",
                shown(&name.value)
            );
            findings.absence(&name.span, message, hint);
        }
        if !named.is_empty() && token.get(key::ADMIN_TOKEN_MAY).contains(&Right::All) {
            findings.lint(
                &token.span_of(key::ADMIN_TOKEN_SERVICES),
                "`services` doesn't limit the right \"all\"",
                "list the single rights in `may`, or remove `services`",
            );
        }
    }
}
