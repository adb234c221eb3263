//! Reads the text of a configuration file against the table of options.
//!
//! Reading goes on after a mistake, so that one run reports all of them. The result has a value for
//! each option that the file sets correctly or that has a default. An option with a wrong value is
//! missing in it.

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use toml::Spanned;
use toml::de::{DeArray, DeString, DeTable, DeValue};

use super::options::{Absent, Key, Kind, REMOVED, Setting, Table, Tables};
use super::ports::Ports;
use super::report::{self, Findings, did_you_mean, shown};
use super::values::{self, Scalar};
use super::{Endpoint, Failure, MAX_RANGE_PORTS, PerNode, VipAddress, syntax};

/// A value with its position in the text, in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct At<T> {
    pub(super) value: T,
    pub(super) span: Range<usize>,
}

/// Values by node name.
pub(super) type ByNode<T> = Vec<(At<String>, At<T>)>;

/// One table of the file.
#[derive(Debug)]
pub(super) struct Section {
    /// The position of the table's header.
    pub(super) span: Range<usize>,
    pub(super) entries: Vec<Entry>,
    /// The paths of the options that the file sets, correctly or not.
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
    Nodes {
        all: Option<Scalar>,
        nodes: ByNode<Scalar>,
    },
    Section(Section),
    Sections(Vec<Section>),
}

/// Reads the whole text and records every mistake in `findings`.
pub(super) fn read(text: &str, findings: &mut Findings<'_>) -> Section {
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

impl Section {
    /// The value of `key`, from the file or by default. A wrong value counts as missing.
    pub(super) fn get<T: FromValue>(&self, key: Key<T>) -> T {
        T::from_value(self.value(key.setting), key.setting)
    }

    /// Whether `key` has its default value, also if the file sets it.
    pub(super) fn is_default<T: FromValue + PartialEq>(&self, key: Key<T>) -> bool {
        self.get(key) == T::from_value(None, key.setting)
    }

    /// The single value of `key` with its position, unless it is missing or wrong.
    pub(super) fn get_at<T: FromValue>(&self, key: Key<T>) -> Option<At<T::Item>> {
        let Value::Scalar(scalar) = self.value(key.setting)? else {
            return None;
        };
        Some(At {
            value: FromScalar::from_scalar(scalar)?,
            span: self.span_of(key),
        })
    }

    /// The items of a list with their positions, without wrong ones.
    pub(super) fn list_at<T: FromScalar>(&self, key: Key<Vec<T>>) -> Vec<At<T>> {
        let Some(Value::List(list)) = self.value(key.setting) else {
            return Vec::new();
        };
        list.iter().filter_map(At::read).collect()
    }

    /// The values for named nodes with their positions.
    pub(super) fn nodes_at<T: FromScalar>(&self, key: Key<PerNode<T>>) -> ByNode<T> {
        let Some(Value::Nodes { nodes, .. }) = self.value(key.setting) else {
            return Vec::new();
        };
        nodes
            .iter()
            .filter_map(|(name, at)| Some((name.clone(), at.read()?)))
            .collect()
    }

    /// The table `key`. A missing or wrong one has no entries.
    pub(super) fn section(&self, key: Key<Table>) -> &Section {
        static EMPTY: Section = Section::new(0..0);
        match self.value(key.setting) {
            Some(Value::Section(section)) => section,
            _ => &EMPTY,
        }
    }

    /// The tables `key`.
    pub(super) fn sections(&self, key: Key<Tables>) -> &[Section] {
        match self.value(key.setting) {
            Some(Value::Sections(sections)) => sections,
            _ => &[],
        }
    }

    /// Whether `key` has a value, from the file or by default.
    pub(super) fn has(&self, key: impl Into<&'static Setting>) -> bool {
        self.entry(key.into()).is_some()
    }

    /// The position of the value of `key`, or of the table's header if the file doesn't set it.
    pub(super) fn span_of(&self, key: impl Into<&'static Setting>) -> Range<usize> {
        self.entry(key.into())
            .map_or(&self.span, |entry| &entry.span)
            .clone()
    }

    /// Whether the file sets `key`, correctly or not.
    pub(super) fn mentions(&self, key: impl Into<&'static Setting>) -> bool {
        self.mentioned.contains(&key.into().path)
    }

    const fn new(span: Range<usize>) -> Self {
        Self {
            span,
            entries: Vec::new(),
            mentioned: Vec::new(),
        }
    }

    fn value(&self, setting: &Setting) -> Option<&Value> {
        self.entry(setting).map(|entry| &entry.value)
    }

    fn entry(&self, setting: &Setting) -> Option<&Entry> {
        // A `[[check]]` also has options of `service.check`.
        let is_own = |entry: &Entry| {
            entry.setting.table().ends_with(setting.table())
                || setting.table().ends_with(entry.setting.table())
        };
        debug_assert!(
            self.entries.first().is_none_or(is_own),
            "`{}` is in another table",
            setting.path
        );
        self.entries
            .iter()
            .find(|entry| entry.setting.path == setting.path)
    }
}

impl At<Scalar> {
    fn read<T: FromScalar>(&self) -> Option<At<T>> {
        Some(At {
            value: T::from_scalar(&self.value)?,
            span: self.span.clone(),
        })
    }
}

/// The type of a [`Key`].
pub(super) trait FromValue: Clone {
    /// The type of a single value.
    type Item: FromScalar;

    fn from_value(value: Option<&Value>, setting: &Setting) -> Self;
}

impl<T: FromScalar> FromValue for T {
    type Item = T;

    fn from_value(value: Option<&Value>, setting: &Setting) -> T {
        // The mistake is recorded, so the file will be refused. With the table's sample, the search
        // for more mistakes goes on.
        let sample = || T::from_scalar(&parse_scalar(setting.kind, &setting.sample())?);
        Option::from_value(value, setting)
            .or_else(sample)
            .expect("a test checks the types in the table")
    }
}

impl<T: FromScalar> FromValue for Option<T> {
    type Item = T;

    fn from_value(value: Option<&Value>, _: &Setting) -> Self {
        let Some(Value::Scalar(scalar)) = value else {
            return None;
        };
        T::from_scalar(scalar)
    }
}

impl<T: FromScalar> FromValue for Vec<T> {
    type Item = T;

    fn from_value(value: Option<&Value>, _: &Setting) -> Self {
        let Some(Value::List(list)) = value else {
            return Vec::new();
        };
        list.iter()
            .filter_map(|at| T::from_scalar(&at.value))
            .collect()
    }
}

impl<T: FromScalar> FromValue for PerNode<T> {
    type Item = T;

    fn from_value(value: Option<&Value>, _: &Setting) -> Self {
        let Some(Value::Nodes { all, nodes }) = value else {
            return Self {
                default: None,
                nodes: [].into(),
            };
        };
        let nodes = nodes
            .iter()
            .filter_map(|(name, at)| Some((name.value.clone(), at.read()?.value)));
        Self {
            default: all.as_ref().and_then(T::from_scalar),
            nodes: nodes.collect(),
        }
    }
}

/// A type that a [`Scalar`] can contain.
pub(super) trait FromScalar: Clone {
    fn from_scalar(scalar: &Scalar) -> Option<Self>;
}

macro_rules! from_scalar {
    ($($pattern:pat => $value:expr, for $($type:ty),*;)*) => {
        $($(impl FromScalar for $type {
            fn from_scalar(scalar: &Scalar) -> Option<Self> {
                if let $pattern = scalar { $value } else { None }
            }
        })*)*
    };
}

from_scalar! {
    Scalar::Text(text) => Some(text.clone()), for String;
    Scalar::Text(text) => (!text.is_empty()).then(|| text.into()), for PathBuf;
    Scalar::Whole(number) => Self::try_from(*number).ok(), for u8, u16, u32, u64, usize, i16;
    Scalar::Flag(flag) => Some(*flag), for bool;
    Scalar::Time(duration) => Some(*duration), for Duration;
    Scalar::Ip(ip) => Some(*ip), for IpAddr;
    Scalar::Vip(address) => Some(*address), for VipAddress;
    Scalar::Network(network) => Some(*network), for IpNet;
    Scalar::Destination(to) => Some(*to), for super::routes::Destination;
    Scalar::Socket(address) => *address, for SocketAddr;
    Scalar::Ports(ports) => Some(*ports), for Ports;
    Scalar::Endpoint(endpoint) => Some(endpoint.clone()), for Endpoint;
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
        self.findings.add(report::Kind::Value, span, message, hint);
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
        let mut elsewhere = crate::options::SETTINGS
            .iter()
            .filter(|setting| setting.key() == key.get_ref());
        let only_table = elsewhere
            .next()
            .filter(|_| elsewhere.next().is_none())
            .map(|setting| setting.table());
        let hint = match (did_you_mean(key.get_ref(), known()), only_table) {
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
                    report::Kind::Absence,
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

/// Reads a value of the table of options.
fn parse_scalar(kind: Kind, text: &str) -> Option<Scalar> {
    values::scalar(kind, DeValue::parse(text).ok()?.get_ref()).ok()
}

/// The default of an option, for all nodes if it has a value per node. A test checks that every
/// default can be read.
pub(super) fn default_scalar(setting: &Setting) -> Option<Scalar> {
    match (setting.absent, setting.kind) {
        (Absent::Default(text), Kind::PerNode(&kind) | kind) => parse_scalar(kind, text),
        (Absent::Required(_) | Absent::Optional(_) | Absent::Commented(_), _) => None,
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

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// The type of any key, tables included.
    pub(crate) trait KeyType: Clone {
        fn holds(kind: Kind, sample: &str) -> bool;
    }

    impl KeyType for Table {
        fn holds(kind: Kind, _: &str) -> bool {
            matches!(kind, Kind::Table | Kind::Inline | Kind::Override(_))
        }
    }

    impl KeyType for Tables {
        fn holds(kind: Kind, _: &str) -> bool {
            matches!(kind, Kind::Tables | Kind::Rows)
        }
    }

    impl<T: FromValue> KeyType for T {
        fn holds(kind: Kind, sample: &str) -> bool {
            let (shape, kind) = match kind {
                Kind::List(item) | Kind::NonEmpty(item) => ("Vec<", *item),
                Kind::PerNode(item) | Kind::ByNode(item) => ("PerNode<", *item),
                single => ("", single),
            };
            let has_shape = |name| std::any::type_name::<T>().contains(name) == (name == shape);
            let values = match kind {
                Kind::Integer(least, most) => vec![Scalar::Whole(least), Scalar::Whole(most)],
                Kind::Word(words, _) => words
                    .iter()
                    .map(|word| Scalar::Text((*word).into()))
                    .collect(),
                _ => {
                    let first = sample
                        .split('"')
                        .nth(1)
                        .map_or(sample.into(), |text| format!("{text:?}"));
                    vec![parse_scalar(kind, &first).expect("the sample is valid")]
                }
            };
            ["Vec<", "PerNode<"].into_iter().all(has_shape)
                && values
                    .iter()
                    .all(|value| T::Item::from_scalar(value).is_some())
        }
    }

    pub(crate) fn check_type<T: KeyType>(key: Key<T>) {
        assert!(
            T::holds(key.setting.kind, &key.setting.sample()),
            "{}",
            key.setting.path
        );
    }
}
