//! A table of the file as it was read, and the typed access to its values.

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;

use super::values::{Scalar, parse_scalar};
use crate::model::{Destination, Endpoint, PerNode, Ports, VipAddress, Word, canonical_network};
use crate::options::{Key, Setting, Table, Tables};

/// A value with its position in the text, in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct At<T> {
    pub(crate) value: T,
    pub(crate) span: Range<usize>,
}

impl At<Scalar> {
    fn read<T: FromScalar>(&self) -> Option<At<T>> {
        Some(At {
            value: T::from_scalar(&self.value)?,
            span: self.span.clone(),
        })
    }
}

/// Values by node name.
pub(crate) type ByNode<T> = Vec<(At<String>, At<T>)>;

/// One table of the file.
#[derive(Debug)]
pub(crate) struct Section {
    /// The position of the table's header.
    pub(crate) span: Range<usize>,
    pub(crate) entries: Vec<Entry>,
    /// The paths of the options that the file sets, correctly or not.
    pub(super) mentioned: Vec<&'static str>,
}

impl Section {
    /// The value of `key`, from the file or by default. A wrong value counts as missing.
    pub(crate) fn get<T: FromValue>(&self, key: Key<T>) -> T {
        T::from_value(self.value(key.setting), key.setting)
    }

    /// The single value of `key` with its position, unless it is missing or wrong.
    pub(crate) fn get_at<T: FromValue>(&self, key: Key<T>) -> Option<At<T::Item>> {
        let Value::Scalar(scalar) = self.value(key.setting)? else {
            return None;
        };
        Some(At {
            value: FromScalar::from_scalar(scalar)?,
            span: self.span_of(key),
        })
    }

    /// The items of a list with their positions, without wrong ones.
    pub(crate) fn list_at<T: FromScalar>(&self, key: Key<Vec<T>>) -> Vec<At<T>> {
        let Some(Value::List(list)) = self.value(key.setting) else {
            return Vec::new();
        };
        list.iter().filter_map(At::read).collect()
    }

    /// The values for named nodes with their positions.
    pub(crate) fn nodes_at<T: FromScalar>(&self, key: Key<PerNode<T>>) -> ByNode<T> {
        let Some(Value::Nodes { nodes, .. }) = self.value(key.setting) else {
            return Vec::new();
        };
        nodes
            .iter()
            .filter_map(|(name, at)| Some((name.clone(), at.read()?)))
            .collect()
    }

    /// The names of the nodes that have a value of their own, with their positions.
    pub(crate) fn node_names_at<T: FromScalar>(&self, key: Key<PerNode<T>>) -> Vec<At<String>> {
        let nodes = self.nodes_at(key).into_iter();
        nodes.map(|(name, _)| name).collect()
    }

    /// The table `key`. A missing or wrong one has no entries.
    pub(crate) fn section(&self, key: Key<Table>) -> &Section {
        static EMPTY: Section = Section::new(0..0);
        match self.value(key.setting) {
            Some(Value::Section(section)) => section,
            _ => &EMPTY,
        }
    }

    /// The tables `key`.
    pub(crate) fn sections(&self, key: Key<Tables>) -> &[Section] {
        match self.value(key.setting) {
            Some(Value::Sections(sections)) => sections,
            _ => &[],
        }
    }

    /// Whether `key` has a value, from the file or by default.
    pub(crate) fn has(&self, key: impl Into<&'static Setting>) -> bool {
        self.entry(key.into()).is_some()
    }

    /// The position of the value of `key`, or of the table's header if the file doesn't set it.
    pub(crate) fn span_of(&self, key: impl Into<&'static Setting>) -> Range<usize> {
        self.entry(key.into())
            .map_or(&self.span, |entry| &entry.span)
            .clone()
    }

    /// Whether the file sets `key`, correctly or not.
    pub(crate) fn mentions(&self, key: impl Into<&'static Setting>) -> bool {
        self.mentioned.contains(&key.into().path)
    }

    pub(super) const fn new(span: Range<usize>) -> Self {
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
        self.entries.iter().find(|entry| entry.setting == setting)
    }
}

/// One option of a table.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) setting: &'static Setting,
    /// The position of the value, or of the table's header for a default.
    pub(crate) span: Range<usize>,
    pub(crate) value: Value,
}

#[derive(Debug)]
pub(crate) enum Value {
    Scalar(Scalar),
    List(Vec<At<Scalar>>),
    Nodes {
        all: Option<Scalar>,
        nodes: ByNode<Scalar>,
    },
    Section(Section),
    Sections(Vec<Section>),
}

/// The type of a [`Key`].
pub(crate) trait FromValue: Clone {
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
pub(crate) trait FromScalar: Clone {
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
    Scalar::Network(network) => Some(canonical_network(*network)), for IpNet;
    Scalar::Destination(to) => Some(*to), for Destination;
    Scalar::Socket(address) => *address, for SocketAddr;
    Scalar::Ports(ports) => Some(*ports), for Ports;
    Scalar::Endpoint(endpoint) => Some(endpoint.clone()), for Endpoint;
}

impl<T: Word> FromScalar for T {
    fn from_scalar(scalar: &Scalar) -> Option<Self> {
        let Scalar::Text(text) = scalar else {
            return None;
        };
        Self::from_word(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::{Kind, for_each_key};

    /// The type of any key, tables included.
    trait KeyType: Clone {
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
                Kind::Word(words) => words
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

    fn check_type<T: KeyType>(key: Key<T>) {
        assert!(
            T::holds(key.setting.kind, &key.setting.sample()),
            "{}",
            key.setting.path
        );
    }

    #[test]
    fn the_type_of_each_key_holds_the_values_of_its_kind() {
        for_each_key!(check_type);
    }
}
