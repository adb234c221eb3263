//! Reads the text of a configuration file against the table of options.
//!
//! Reading goes on after a mistake, so that one run reports all of them. The result has a value for each option that the
//! file sets correctly or that has a default. An option with a wrong value is missing in it.

use std::ops::Range;

use toml::Spanned;
use toml::de::{DeArray, DeString, DeTable, DeValue};

use super::options::{Absent, Kind, SETTINGS, Setting};
use super::report::{Findings, did_you_mean, shown};
use super::values::{self, Scalar};
use super::{Failure, MAX_RANGE_PORTS, syntax};

/// A value with its position in the text, in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct At<T> {
    pub(super) value: T,
    pub(super) span: Range<usize>,
}

/// Values by node name.
pub(super) type ByNode<T> = Vec<(At<String>, At<T>)>;

/// One table of the file.
#[derive(Debug, Default)]
pub(super) struct Section {
    /// The position of the table's header.
    pub(super) span: Range<usize>,
    pub(super) entries: Vec<Entry>,
    /// The options that the file sets, correctly or not.
    mentioned: Vec<&'static str>,
}

/// One option of a table.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) setting: &'static Setting,
    /// The position of the value, or of the table's header for a default.
    span: Range<usize>,
    pub(super) value: Value,
}

#[derive(Debug)]
pub(super) enum Value {
    Scalar(Scalar),
    List(Vec<At<Scalar>>),
    Nodes { all: Option<Scalar>, nodes: ByNode<Scalar> },
    Section(Section),
    Sections(Vec<Section>),
}

/// Reads the whole text and records every mistake in `findings`.
pub(super) fn read(text: &str, findings: &mut Findings<'_>) -> Section {
    let (table, errors) = DeTable::parse_recoverable(text);
    syntax::note(&errors, findings);
    Reader { findings, range_ports: 0 }.section("", table.get_ref(), 0..0)
}

/// Whether the option `path` exists and accepts `value`, written as in the file.
pub fn accepts(path: &str, value: &str) -> bool {
    let setting = SETTINGS.iter().find(|setting| setting.path == path);
    let (Some(setting), Ok(value)) = (setting, DeValue::parse(value)) else { return false };
    let mut findings = Findings::new("");
    Reader { findings: &mut findings, range_ports: 0 }.value(setting, &value).is_some() && !findings.any()
}

impl Section {
    /// The value of `key`, unless it is missing or wrong.
    pub(super) fn get<T: FromScalar>(&self, key: &str) -> Option<T> {
        match &self.entry(key)?.value {
            Value::Scalar(scalar) => T::from_scalar(scalar),
            Value::List(_) | Value::Nodes { .. } | Value::Section(_) | Value::Sections(_) => None,
        }
    }

    /// The value of `key` with its position.
    pub(super) fn get_at<T: FromScalar>(&self, key: &str) -> Option<At<T>> {
        Some(At { value: self.get(key)?, span: self.span_of(key) })
    }

    /// The items of the list `key`, without wrong ones.
    pub(super) fn list<T: FromScalar>(&self, key: &str) -> Vec<At<T>> {
        match self.entry(key).map(|entry| &entry.value) {
            Some(Value::List(list)) => list
                .iter()
                .filter_map(|at| Some(At { value: T::from_scalar(&at.value)?, span: at.span.clone() }))
                .collect(),
            _ => Vec::new(),
        }
    }

    /// The value for all nodes and the values for named nodes.
    pub(super) fn nodes<T: FromScalar>(&self, key: &str) -> (Option<T>, ByNode<T>) {
        match self.entry(key).map(|entry| &entry.value) {
            Some(Value::Nodes { all, nodes }) => {
                let read = |(name, at): &(At<String>, At<Scalar>)| {
                    Some((name.clone(), At { value: T::from_scalar(&at.value)?, span: at.span.clone() }))
                };
                (all.as_ref().and_then(T::from_scalar), nodes.iter().filter_map(read).collect())
            }
            _ => (None, Vec::new()),
        }
    }

    /// The table `key`.
    pub(super) fn section(&self, key: &str) -> Option<&Section> {
        match &self.entry(key)?.value {
            Value::Section(section) => Some(section),
            Value::Scalar(_) | Value::List(_) | Value::Nodes { .. } | Value::Sections(_) => None,
        }
    }

    /// The tables `key`.
    pub(super) fn sections(&self, key: &str) -> &[Section] {
        match self.entry(key).map(|entry| &entry.value) {
            Some(Value::Sections(sections)) => sections,
            _ => &[],
        }
    }

    /// Whether `key` has a value, from the file or by default.
    pub(super) fn has(&self, key: &str) -> bool {
        self.entry(key).is_some()
    }

    /// The position of the value of `key`, or of the table's header if the file doesn't set it.
    pub(super) fn span_of(&self, key: &str) -> Range<usize> {
        self.entry(key).map_or(&self.span, |entry| &entry.span).clone()
    }

    /// Whether the file sets `key`, correctly or not.
    pub(super) fn mentions(&self, key: &str) -> bool {
        self.mentioned.contains(&key)
    }

    fn entry(&self, key: &str) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.setting.key() == key)
    }
}

/// A type that a [`Scalar`] can contain.
pub(super) trait FromScalar: Sized {
    fn from_scalar(scalar: &Scalar) -> Option<Self>;
}

macro_rules! from_scalar {
    ($($type:ty, $variant:ident;)*) => {
        $(impl FromScalar for $type {
            fn from_scalar(scalar: &Scalar) -> Option<Self> {
                if let Scalar::$variant(value) = scalar { Some(value.clone()) } else { None }
            }
        })*
    };
}

from_scalar! {
    String, Text;
    i64, Whole;
    bool, Flag;
    std::time::Duration, Time;
    std::net::IpAddr, Ip;
    super::VipAddress, Vip;
    super::Network, Network;
    Option<std::net::SocketAddr>, Socket;
    super::ports::Ports, Ports;
    super::Endpoint, Endpoint;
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
        let mut section = Section { span, ..Section::default() };
        for (key, value) in table {
            match Setting::below(path).find(|setting| setting.key() == key.get_ref().as_ref()) {
                Some(setting) => {
                    section.mentioned.push(setting.key());
                    if let Some(found) = self.value(setting, value) {
                        section.entries.push(Entry { setting, span: value.span(), value: found });
                    }
                }
                None => self.unknown_key(path, key),
            }
        }
        section
    }

    fn value(&mut self, setting: &'static Setting, value: &Spanned<DeValue<'_>>) -> Option<Value> {
        match (setting.kind, value.get_ref()) {
            (Kind::Table | Kind::Inline, DeValue::Table(table)) => {
                Some(Value::Section(self.section(setting.path, table, value.span())))
            }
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
                Some(Value::Section(self.section(setting.path, table, value.span())))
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
                Some(Value::Sections(vec![self.section(path, table, value.span())]))
            }
            (Kind::List(kind) | Kind::NonEmpty(kind), DeValue::Array(list)) => {
                if list.is_empty() && matches!(setting.kind, Kind::NonEmpty(_)) {
                    let failure = Failure { message: "must not be empty".into(), hint: example(setting) };
                    self.invalid(setting, &value.span(), failure);
                    return None;
                }
                let items = list.iter().filter_map(|item| self.scalar(setting, *kind, item));
                Some(Value::List(items.collect()))
            }
            (Kind::PerNode(_), DeValue::Table(table))
                if table.is_empty() && matches!(setting.absent, Absent::Required(_)) =>
            {
                let failure = Failure { message: "has no node".into(), hint: example(setting) };
                self.invalid(setting, &value.span(), failure);
                None
            }
            (Kind::PerNode(kind) | Kind::ByNode(kind), DeValue::Table(table)) => {
                let nodes = self.by_node(setting, *kind, table);
                // Nodes that the table doesn't name have the default.
                let all = match setting.absent {
                    Absent::Default(text) => default_scalar(*kind, text),
                    Absent::Required(_) | Absent::Optional(_) | Absent::Commented(_) => None,
                };
                Some(Value::Nodes { all, nodes })
            }
            (Kind::PerNode(kind), _) => {
                let all = self.scalar(setting, *kind, value)?.value;
                Some(Value::Nodes { all: Some(all), nodes: Vec::new() })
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
                self.invalid(setting, &item.span(), Failure { message, hint: example(setting) });
            }
        }
        rows
    }

    fn by_node(&mut self, setting: &'static Setting, kind: Kind, table: &DeTable<'_>) -> ByNode<Scalar> {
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
                    nodes.extend(found.map(|found| (At { value: name, span: key.span() }, found)));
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
            Ok(scalar) => Some(At { value: scalar, span: value.span() }),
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
                let message =
                    format!("the ranges of this file have more than {MAX_RANGE_PORTS} ports together");
                return Err(Failure::new(message, "use fewer ports: each needs a socket for each worker"));
            }
        }
        Ok(scalar)
    }

    fn invalid(&mut self, setting: &Setting, span: &Range<usize>, failure: Failure) {
        let Failure { message, hint } = failure;
        let message = format!("`{}`: {message}", setting.path);
        self.findings.problem(span, message, hint);
    }

    fn unknown_key(&mut self, path: &str, key: &Spanned<DeString<'_>>) {
        let known = || Setting::below(path).map(Setting::key);
        let hint = match did_you_mean(key.get_ref(), known()) {
            Some(meant) => format!("did you mean `{meant}`?"),
            None => {
                format!("known keys: {}", known().map(|k| format!("`{k}`")).collect::<Vec<_>>().join(", "))
            }
        };
        let place = if path.is_empty() { String::new() } else { format!(" in `{path}`") };
        self.findings.problem(&key.span(), format!("unknown key {}{place}", shown(key.get_ref())), hint);
    }

    fn absent(&mut self, setting: &'static Setting, path: &str, section: &mut Section) {
        let value = match (setting.kind, setting.absent) {
            (Kind::Table, Absent::Required(_)) => {
                let keys =
                    Setting::below(setting.path).filter(|key| matches!(key.absent, Absent::Required(_)));
                let keys: Vec<String> = keys.map(|key| format!("`{}`", key.key())).collect();
                let hint = format!("add it, with {}", keys.join(" and "));
                self.findings.absence(&section.span, format!("missing `[{}]`", setting.path), hint);
                return;
            }
            (_, Absent::Commented(_)) => return,
            // An omitted table has the defaults of its keys.
            (Kind::Table | Kind::Inline, _) => {
                Value::Section(self.section(setting.path, &DeTable::new(), section.span.clone()))
            }
            (_, Absent::Required(_)) => {
                let message = format!("missing `{}` in `{path}`", setting.key());
                self.findings.absence(&section.span, message, example(setting));
                return;
            }
            (_, Absent::Optional(_)) => return,
            (Kind::PerNode(kind), Absent::Default(text)) => {
                Value::Nodes { all: default_scalar(*kind, text), nodes: Vec::new() }
            }
            (kind, Absent::Default(text)) => match default_scalar(kind, text) {
                Some(scalar) => Value::Scalar(scalar),
                None => return,
            },
        };
        section.entries.push(Entry { setting, span: section.span.clone(), value });
    }
}

/// The default of an option. A test checks that every default in the table can be read.
pub(super) fn default_scalar(kind: Kind, text: &'static str) -> Option<Scalar> {
    values::scalar(kind, DeValue::parse(text).ok()?.get_ref()).ok()
}

fn example(setting: &Setting) -> Option<String> {
    let sample = setting.sample();
    match setting.kind {
        _ if sample.is_empty() => None,
        // The keys of this table are node names.
        Kind::ByNode(_) => Some(format!("for example `{}`", sample.lines().next().unwrap_or_default())),
        _ => Some(format!("for example `{} = {sample}`", setting.key())),
    }
}
