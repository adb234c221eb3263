//! Reads the text of a configuration file against the table of options.
//!
//! Reading goes on after a mistake, so that one run reports all of them. The result has a value for
//! each option that the file sets correctly or that has a default. An option with a wrong value is
//! missing in it.

use std::ops::Range;

use toml::Spanned;
use toml::de::{DeArray, DeString, DeTable, DeValue};

use super::corrections::{Typed, correction, split_command};
use super::section::{At, ByNode, Entry, Section, Value};
use super::syntax::{NEEDS_QUOTES, SyntaxErrors};
use super::values::{self, Scalar, default_scalar};
use crate::errors::{Failure, Findings, Invisible, MistakeKind, did_you_mean, shown};
use crate::model::MAX_RANGE_PORTS;
use crate::options::{Absent, Kind, REMOVED, SETTINGS, Setting};

/// Reads the whole text and records every mistake in `findings`.
pub(crate) fn read(text: &str, findings: &mut Findings<'_>) -> Section {
    let (table, errors) = DeTable::parse_recoverable(text);
    let mut reader = Reader::new(findings, SyntaxErrors::new(&errors));
    let file = reader.section("", table.get_ref(), 0..0);
    reader.syntax.record(reader.findings);
    file
}

/// Reads only the table `name`, also from a file with mistakes. A wrong value counts as absent.
pub(crate) fn read_table(text: &str, name: &str) -> Section {
    let (mut table, _) = DeTable::parse_recoverable(text);
    let table = table
        .get_mut()
        .remove(name)
        .and_then(|value| match value.into_inner() {
            DeValue::Table(table) => Some(table),
            _ => None,
        });
    let mut findings = Findings::new(text);
    Reader::new(&mut findings, SyntaxErrors::default()).section(
        name,
        &table.unwrap_or_default(),
        0..0,
    )
}

/// Whether an option accepts `value`, written as in the file.
pub fn accepts(setting: &'static Setting, value: &str) -> bool {
    DeValue::parse(value).is_ok_and(|value| is_valid(setting, &value))
}

fn is_valid(setting: &'static Setting, value: &Spanned<DeValue<'_>>) -> bool {
    let mut findings = Findings::new("");
    let found = Reader::new(&mut findings, SyntaxErrors::default()).value(setting, value);
    found.is_some() && !findings.any()
}

struct Reader<'f, 't> {
    findings: &'f mut Findings<'t>,
    /// The errors of the parser that no option has explained yet.
    syntax: SyntaxErrors<'f>,
    /// The number of ports in all ranges so far.
    range_ports: usize,
}

impl<'f, 't> Reader<'f, 't> {
    fn new(findings: &'f mut Findings<'t>, syntax: SyntaxErrors<'f>) -> Self {
        Self {
            findings,
            syntax,
            range_ports: 0,
        }
    }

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
                    self.findings.record_option(value.span(), setting.path);
                    if let Some(found) = self.value(setting, value) {
                        section.entries.push(Entry {
                            setting,
                            span: value.span(),
                            value: found,
                        });
                    }
                }
                None => self.unknown_key(path, table, key, value),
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
                if let [only] = &list[..]
                    && let Some(hint) = split_command(setting, only.get_ref())
                {
                    let message = format!(
                        "`{}`: the spaces count as part of the program's name",
                        setting.path
                    );
                    self.findings.lint(&value.span(), message, hint);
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
            if self.findings.is_full() {
                break;
            }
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
                Ok(name)
                    if matches!(setting.kind, Kind::ByNode(_))
                        && values::scalar(kind, value.get_ref()).is_err()
                        && Setting::below(setting.table())
                            .any(|other| other.key() == name && is_valid(other, value)) =>
                {
                    let (table, path) = (setting.table(), setting.path);
                    let message =
                        format!("`{name}` is an option of `{table}`, but its line is in `{path}`");
                    let hint = format!("move the line above `[{path}]`");
                    self.findings.problem(&key.span(), message, hint);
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
        let span = value.span();
        let written = self.findings.text(&span);
        if self.syntax.take_bare_word(&span, self.findings) {
            self.bare_word(setting, kind, &span);
            return None;
        }
        let invisible = Invisible::find(&written.replace("\r\n", "\n"));
        match values::scalar(kind, value.get_ref()).and_then(|scalar| self.count_ports(scalar)) {
            Ok(value) => {
                if let Some(invisible) = invisible {
                    let message = format!("`{}`: the text has {invisible}", setting.path);
                    let hint =
                        "remove it; if it is intended, write it like `\\u00a0` in double quotes";
                    self.findings.lint(&span, message, hint);
                }
                Some(At { value, span })
            }
            Err(failure) => {
                let typed = match value.get_ref() {
                    DeValue::String(text) => Some((&**text, true)),
                    DeValue::Array(_) | DeValue::Table(_) => None,
                    _ => Some((written, false)),
                };
                let corrected = || {
                    let (text, has_quotes) =
                        typed.filter(|_| self.range_ports <= MAX_RANGE_PORTS)?;
                    correction(setting, kind, Typed { text, has_quotes })
                };
                let hint = invisible.map(Invisible::hint).or_else(corrected);
                let hint = hint.or(failure.hint).or_else(|| example(setting));
                self.invalid(setting, &span, Failure { hint, ..failure });
                None
            }
        }
    }

    /// Records a value that is neither in quotes, nor a number, nor `true` or `false`.
    fn bare_word(&mut self, setting: &Setting, kind: Kind, span: &Range<usize>) {
        let text = self.findings.text(span);
        let message = if matches!(kind, Kind::Flag | Kind::Integer(..)) {
            let expected = values::expects(kind);
            format!(
                "`{}`: expected {expected}, found {}",
                setting.path,
                shown(text)
            )
        } else {
            NEEDS_QUOTES.to_owned()
        };
        let has_quotes = false;
        let hint =
            correction(setting, kind, Typed { text, has_quotes }).or_else(|| example(setting));
        self.findings
            .add(MistakeKind::Syntax, span, &message, hint.as_deref());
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
        self.findings
            .add(MistakeKind::Value, span, &message, hint.as_deref());
    }

    fn unknown_key(
        &mut self,
        path: &str,
        table: &DeTable<'_>,
        key: &Spanned<DeString<'_>>,
        value: &Spanned<DeValue<'_>>,
    ) {
        let option = format!("{path}.{}", key.get_ref());
        if let Some((_, instead)) = REMOVED.iter().find(|(removed, _)| *removed == option) {
            let message = format!("`{option}` was removed in 0.3.0, and has no effect");
            return self
                .findings
                .lint(&key.span(), message, format!("delete the line: {instead}"));
        }
        let hint = if option == "service.mode" {
            // HAProxy's keyword. The only `mode` of this file is that of VRRP.
            "delete the line: a service always works like HAProxy's `mode tcp`, which also carries HTTP; `check = { type = \"http\" }` checks the backends by HTTP".into()
        } else {
            unknown_key_hint(path, table, key.get_ref(), value)
        };
        let place = if path.is_empty() {
            String::new()
        } else {
            format!(" in `{path}`")
        };
        let message = format!("unknown key {}{place}", shown(key.get_ref()));
        (self.findings).add(MistakeKind::UnknownKey, &key.span(), &message, Some(&hint));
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
                    &message,
                    example(setting).as_deref(),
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

/// The hint for a key that the table at `path` can't have.
fn unknown_key_hint(
    path: &str,
    table: &DeTable<'_>,
    key: &str,
    value: &Spanned<DeValue<'_>>,
) -> String {
    let belongs_in = |table: &str| match table {
        "" => "it belongs at the beginning of the file, before the first table".to_owned(),
        _ => format!("it belongs in `{table}`"),
    };
    let named = SETTINGS.iter().filter(|setting| setting.key() == key);
    let tables: Vec<&str> = named.map(|setting| setting.table()).collect();
    // A line that is added at the end of a service lands in its last backend.
    let parent = path.rsplit_once('.').map(|(parent, _)| parent);
    if let Some(parent) = parent.filter(|parent| tables.contains(parent)) {
        return belongs_in(parent);
    }
    let has_tables = match value.get_ref() {
        DeValue::Array(list) => list.iter().any(|item| item.get_ref().is_table()),
        other => other.is_table(),
    };
    let fits = |setting: &&'static Setting| {
        has_tables
            || setting.key().eq_ignore_ascii_case(key)
            || !table.contains_key(setting.key()) && is_valid(setting, value)
    };
    let similar =
        Setting::accepted_in(path).filter(|setting| did_you_mean(key, [setting.key()]).is_some());
    match (
        did_you_mean(key, similar.filter(fits).map(Setting::key)),
        &tables[..],
    ) {
        (Some(meant), _) => format!("did you mean `{meant}`?"),
        (None, [table]) => belongs_in(table),
        (None, _) => {
            let known = Setting::accepted_in(path).map(|setting| format!("`{}`", setting.key()));
            format!("known keys: {}", known.collect::<Vec<_>>().join(", "))
        }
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
