//! The parameters of `bind` and `server` lines.

use std::net::IpAddr;

use super::keywords::{self, Context, Row, SERVER_WITH_VALUE};
use crate::input::line::Line;
use crate::input::report::{Report, contains};
use crate::model::options::Options;
use crate::model::services::Service;

/// A server, as far as its health check depends on it.
pub(super) struct Server<'s> {
    pub(super) name: &'s str,
    /// The server's `id`, or its position in the section from 1 on.
    pub(super) id: usize,
    /// `None` if the server has a host name.
    pub(super) ip: Option<IpAddr>,
    pub(super) port: u16,
    /// Whether SRV records have the real port.
    pub(super) is_record: bool,
    pub(super) parameters: Parameters<'s>,
}

/// The parameters of a `bind` or `server` line. A later one replaces an earlier one with the same
/// name.
#[derive(Debug, Clone, Default)]
pub(super) struct Parameters<'s>(Vec<Parameter<'s>>);

impl<'s> Parameters<'s> {
    /// Adds the parameters that start at the word `start`. Those in `with_value` are followed by a
    /// value.
    pub(super) fn add(&mut self, line: &'s Line, start: usize, with_value: &str) {
        let is_default = line.word(0) == "default-server";
        let mut words = line.after(start);
        while let Some(name) = words.next() {
            let value = if contains(with_value, name) {
                words.next()
            } else {
                None
            };
            let removed = if name == "enabled" {
                Some("disabled")
            } else {
                name.strip_prefix("no-")
            };
            let removed =
                removed.filter(|name| with_value == SERVER_WITH_VALUE && contains(REMOVABLE, name));
            self.remove(removed.unwrap_or(name));
            if removed.is_none() {
                let words = std::iter::once(name).chain(value).collect();
                self.0.push(Parameter {
                    line: line.number,
                    is_default,
                    words,
                });
            }
        }
    }

    pub(super) fn remove(&mut self, name: &str) {
        self.0.retain(|parameter| parameter.words[0] != name);
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.iter().any(|parameter| parameter.words[0] == name)
    }

    pub(super) fn is_checked(&self) -> bool {
        self.has("check") || self.has("agent-check")
    }

    pub(super) fn value(&self, name: &str) -> Option<&'s str> {
        self.0
            .iter()
            .find(|parameter| parameter.words[0] == name)?
            .words
            .get(1)
            .copied()
    }

    /// The number of the line that has the parameter.
    pub(super) fn line_of(&self, name: &str) -> Option<usize> {
        let parameter = self.0.iter().find(|parameter| parameter.words[0] == name)?;
        Some(parameter.line)
    }

    /// Converts or reports all parameters of `owner` with the help of `tables`.
    pub(super) fn apply(
        &self,
        (tables, context): (&[&[Row]], Context),
        owner: &str,
        service: &mut Service,
        options: &mut Options,
        report: &mut Report,
    ) {
        for Parameter {
            line,
            is_default,
            words,
        } in &self.0
        {
            let owner = if *is_default {
                "`default-server`"
            } else {
                owner
            };
            let quoted = format!("`{}` of {owner}", words.join(" "));
            if let Some((severity, reason)) = keywords::convert(tables, words, context, options) {
                service.remark(*line, severity, &quoted, reason, report);
            }
        }
    }
}

/// The parameters of a server that `no-…` or `enabled` removes.
const REMOVABLE: &str =
    "agent-check backup check check-ssl check-send-proxy disabled send-proxy* ssl tfo verifyhost";

#[derive(Debug, Clone)]
struct Parameter<'s> {
    line: usize,
    /// Whether the parameter is from a `default-server` line.
    is_default: bool,
    /// The name, and the value if there is one.
    words: Vec<&'s str>,
}
