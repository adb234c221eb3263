//! Reads the text of a configuration file against the table of options.
//!
//! Reading goes on after a mistake, so that one run reports all of them. The result has a value for
//! each option that the file sets correctly or that has a default. An option with a wrong value is
//! missing in it.

use std::ops::Range;

use toml::Spanned;
use toml::de::{DeArray, DeString, DeTable, DeValue};

use super::section::{At, ByNode, Entry, Section, Value};
use super::syntax;
use super::values::{self, Scalar, default_scalar};
use crate::errors::{Failure, Findings, MistakeKind, did_you_mean, shown};
use crate::model::MAX_RANGE_PORTS;
use crate::options::{Absent, Kind, REMOVED, SETTINGS, Setting};

/// Reads the whole text and records every mistake in `findings`.
pub(crate) fn read(text: &str, findings: &mut Findings<'_>) -> Section {
    let (table, errors) = DeTable::parse_recoverable(text);
    syntax::note(&errors, findings);
    Reader {
        findings,
        range_ports: 0,
    }
    .section("", table.get_ref(), 0..0)
}

/// Whether an option accepts `value`, written as in the file.
pub fn accepts(setting: &'static Setting, value: &str) -> bool {
    let Ok(value) = DeValue::parse(value) else {
        return false;
    };
    let mut findings = Findings::new("");
    Reader {
        findings: &mut findings,
        range_ports: 0,
    }
    .value(setting, &value)
    .is_some()
        && !findings.any()
}

struct Reader<'f, 't> {
    findings: &'f mut Findings<'t>,
    /// The number of ports in all ranges so far.
    range_ports: usize,
}

impl Reader<'_, '_> {
    fn section(&mut self, path: &str, table: &DeTable<'_>, span: Range<usize>) -> Section {
        let mut section = self.set_options(path, table, span);
        for setting in Setting::below(path) {
            if !table.contains_key(setting.key()) {
                self.absent(setting, path, &mut section);
            }
        }
        section
    }

    /// Reads the options that `table` sets, without the defaults of the others.
    fn set_options(&mut self, path: &str, table: &DeTable<'_>, span: Range<usize>) -> Section {
        let mut section = Section::new(span);
        for (key, value) in table {
            match Setting::accepted_in(path).find(|setting| setting.key() == key.get_ref().as_ref())
            {
                Some(setting) => {
                    section.mentioned.push(setting.path);
                    if let Some(found) = self.value(setting, value) {
                        section.entries.push(Entry {
                            setting,
                            span: value.span(),
                            value: found,
                        });
                    }
                }
                None => self.unknown_key(path, key),
            }
        }
        section
    }

    fn value(&mut self, setting: &'static Setting, value: &Spanned<DeValue<'_>>) -> Option<Value> {
        match (setting.kind, value.get_ref()) {
            (Kind::Table | Kind::Inline, DeValue::Table(table)) => Some(Value::Section(
                self.section(setting.path, table, value.span()),
            )),
            (Kind::Override(path), DeValue::Table(table)) => {
                Some(Value::Section(self.set_options(path, table, value.span())))
            }
            (Kind::Table, DeValue::Array(list)) => {
                let key = setting.key();
                self.findings.problem(
                    &value.span(),
                    format!("`[[{key}]]` must be `[{key}]`, because a file has only one"),
                    format!("write `[{key}]`"),
                );
                let table = list.iter().find_map(|item| item.get_ref().as_table())?;
                Some(Value::Section(self.section(
                    setting.path,
                    table,
                    value.span(),
                )))
            }
            (Kind::Tables | Kind::Rows, DeValue::Array(list)) => {
                Some(Value::Sections(self.rows(setting, list)))
            }
            (Kind::Tables, DeValue::Table(table)) => {
                let path = setting.path;
                self.findings.problem(
                    &value.span(),
                    format!("`[{path}]` must be `[[{path}]]`, because a file can have several"),
                    format!("write `[[{path}]]` before each one"),
                );
                Some(Value::Sections(vec![self.section(
                    path,
                    table,
                    value.span(),
                )]))
            }
            (Kind::List(kind) | Kind::NonEmpty(kind), DeValue::Array(list)) => {
                if list.is_empty() && matches!(setting.kind, Kind::NonEmpty(_)) {
                    let failure = Failure {
                        message: "must not be empty".into(),
                        hint: example(setting),
                    };
                    self.invalid(setting, &value.span(), failure);
                    return None;
                }
                let items = list
                    .iter()
                    .filter_map(|item| self.scalar(setting, *kind, item));
                Some(Value::List(items.collect()))
            }
            (Kind::PerNode(_), DeValue::Table(table))
                if table.is_empty()
                    && matches!(setting.absent, Absent::Required(_) | Absent::Optional(_)) =>
            {
                let failure = Failure {
                    message: "has no node".into(),
                    hint: example(setting),
                };
                self.invalid(setting, &value.span(), failure);
                None
            }
            (Kind::PerNode(kind) | Kind::ByNode(kind), DeValue::Table(table)) => {
                let nodes = self.by_node(setting, *kind, table);
                // Nodes that the table doesn't name have the default.
                Some(Value::Nodes {
                    all: default_scalar(setting),
                    nodes,
                })
            }
            (Kind::PerNode(kind), _) => {
                let all = self.scalar(setting, *kind, value)?.value;
                Some(Value::Nodes {
                    all: Some(all),
                    nodes: Vec::new(),
                })
            }
            (kind, _) => Some(Value::Scalar(self.scalar(setting, kind, value)?.value)),
        }
    }

    fn rows(&mut self, setting: &'static Setting, list: &DeArray<'_>) -> Vec<Section> {
        let mut rows = Vec::new();
        for item in list {
            if let DeValue::Table(table) = item.get_ref() {
                rows.push(self.section(setting.path, table, item.span()));
            } else {
                let message = "each entry must be a table in braces".to_owned();
                self.invalid(
                    setting,
                    &item.span(),
                    Failure {
                        message,
                        hint: example(setting),
                    },
                );
            }
        }
        rows
    }

    fn by_node(
        &mut self,
        setting: &'static Setting,
        kind: Kind,
        table: &DeTable<'_>,
    ) -> ByNode<Scalar> {
        let mut nodes = Vec::new();
        for (key, value) in table {
            match values::name(key.get_ref()) {
                // TOML reads `ha1.example = …` as a table `ha1` with the key `example`.
                Ok(name) if matches!(value.get_ref(), DeValue::Table(_)) => {
                    let message = format!("{} is a table", shown(&name));
                    let hint = format!("put a name with dots in quotes: \"{name}.…\"");
                    self.invalid(setting, &key.span(), Failure::new(message, hint));
                }
                Ok(name) => {
                    let found = self.scalar(setting, kind, value);
                    nodes.extend(found.map(|found| {
                        (
                            At {
                                value: name,
                                span: key.span(),
                            },
                            found,
                        )
                    }));
                }
                Err(failure) => self.invalid(setting, &key.span(), failure),
            }
        }
        nodes
    }

    fn scalar(
        &mut self,
        setting: &'static Setting,
        kind: Kind,
        value: &Spanned<DeValue<'_>>,
    ) -> Option<At<Scalar>> {
        match values::scalar(kind, value.get_ref()).and_then(|scalar| self.count_ports(scalar)) {
            Ok(scalar) => Some(At {
                value: scalar,
                span: value.span(),
            }),
            Err(failure) => {
                let hint = failure.hint.or_else(|| example(setting));
                self.invalid(setting, &value.span(), Failure { hint, ..failure });
                None
            }
        }
    }

    fn count_ports(&mut self, scalar: Scalar) -> Result<Scalar, Failure> {
        if let Scalar::Ports(ports) = scalar
            && ports.is_range()
        {
            self.range_ports += ports.addresses().len();
            if self.range_ports > MAX_RANGE_PORTS {
                let message = format!(
                    "the ranges of this file have more than {MAX_RANGE_PORTS} ports together"
                );
                return Err(Failure::new(
                    message,
                    "use fewer ports: each needs a socket for each worker",
                ));
            }
        }
        Ok(scalar)
    }

    fn invalid(&mut self, setting: &Setting, span: &Range<usize>, failure: Failure) {
        let Failure { message, hint } = failure;
        let message = format!("`{}`: {message}", setting.path);
        self.findings.add(MistakeKind::Value, span, message, hint);
    }

    fn unknown_key(&mut self, path: &str, key: &Spanned<DeString<'_>>) {
        let option = format!("{path}.{}", key.get_ref());
        if let Some((_, instead)) = REMOVED.iter().find(|(removed, _)| *removed == option) {
            let message = format!("`{option}` was removed in 0.3.0, and has no effect");
            return self
                .findings
                .lint(&key.span(), message, format!("delete the line: {instead}"));
        }
        let known = || Setting::accepted_in(path).map(Setting::key);
        let mut elsewhere = SETTINGS
            .iter()
            .filter(|setting| setting.key() == key.get_ref());
        let only_table = match (elsewhere.next(), elsewhere.next()) {
            (Some(setting), None) => Some(setting.table()),
            _ => None,
        };
        let hint = match (did_you_mean(key.get_ref(), known()), only_table) {
            // HAProxy's keyword. The only `mode` of this file is that of VRRP.
            _ if option == "service.mode" => {
                "delete the line: a service always works like HAProxy's `mode tcp`, which also carries HTTP; `check = { type = \"http\" }` checks the backends by HTTP".into()
            }
            (Some(meant), _) => format!("did you mean `{meant}`?"),
            (None, Some("")) => {
                "it belongs at the beginning of the file, before the first table".into()
            }
            (None, Some(table)) => format!("it belongs in `{table}`"),
            (None, None) => {
                format!(
                    "known keys: {}",
                    known()
                        .map(|k| format!("`{k}`"))
                        .collect::<Vec<_>>()
                        .join(", ")
                )
            }
        };
        let place = if path.is_empty() {
            String::new()
        } else {
            format!(" in `{path}`")
        };
        self.findings.problem(
            &key.span(),
            format!("unknown key {}{place}", shown(key.get_ref())),
            hint,
        );
    }

    fn absent(&mut self, setting: &'static Setting, path: &str, section: &mut Section) {
        let value = match (setting.kind, setting.absent) {
            (Kind::Table, Absent::Required(_)) => {
                let keys = Setting::below(setting.path)
                    .filter(|key| matches!(key.absent, Absent::Required(_)));
                let keys: Vec<String> = keys.map(|key| format!("`{}`", key.key())).collect();
                let hint = format!("add it, with {}", keys.join(" and "));
                self.findings
                    .absence(&section.span, format!("missing `[{}]`", setting.path), hint);
                return;
            }
            (_, Absent::Commented(_)) => return,
            // An omitted table has the defaults of its keys.
            (Kind::Table | Kind::Inline, _) => {
                Value::Section(self.section(setting.path, &DeTable::new(), section.span.clone()))
            }
            (_, Absent::Required(_)) => {
                let message = format!("missing `{}` in `{path}`", setting.key());
                self.findings.add(
                    MistakeKind::Absence,
                    &section.span,
                    message,
                    example(setting),
                );
                return;
            }
            (_, Absent::Optional(_)) => return,
            (Kind::PerNode(_), Absent::Default(_)) => Value::Nodes {
                all: default_scalar(setting),
                nodes: Vec::new(),
            },
            (_, Absent::Default(_)) => match default_scalar(setting) {
                Some(scalar) => Value::Scalar(scalar),
                None => return,
            },
        };
        section.entries.push(Entry {
            setting,
            span: section.span.clone(),
            value,
        });
    }
}

fn example(setting: &Setting) -> Option<String> {
    let sample = setting.sample();
    match setting.kind {
        _ if sample.is_empty() => None,
        // The keys of this table are node names.
        Kind::ByNode(_) => Some(format!(
            "for example `{}`",
            sample.lines().next().unwrap_or_default()
        )),
        _ => Some(format!("for example `{} = {sample}`", setting.key())),
    }
}
