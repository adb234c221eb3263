//! The value of an option. It stays typed until the new file is written.

use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use chinthe_config::duration_text;
use toml_writer::{ToTomlKey, TomlStringBuilder, TomlWrite};

/// Is displayed as TOML, on one line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Value {
    Boolean(bool),
    Integer(i128),
    Text(String),
    List(Vec<Value>),
    /// The cells are in the order of the new file.
    Table(Vec<Cell>),
}

/// A key of a table, with its value.
pub(crate) type Cell = (String, Value);

pub(crate) fn cell(key: &str, value: impl Into<Value>) -> Cell {
    (key.to_owned(), value.into())
}

/// A list of texts.
pub(crate) fn list(items: impl IntoIterator<Item: Display>) -> Value {
    let texts = items.into_iter().map(|item| Value::Text(item.to_string()));
    Value::List(texts.collect())
}

/// An entry of a health check's `steps`.
pub(crate) fn step(key: &str, value: &str) -> Value {
    step_with(key, value, [])
}

/// An entry of `steps` with further cells, such as `negate = true`.
pub(crate) fn step_with(
    key: &str,
    value: impl Into<Value>,
    further: impl IntoIterator<Item = Cell>,
) -> Value {
    Value::Table([cell(key, value)].into_iter().chain(further).collect())
}

impl Value {
    /// This text, or all texts in this list or table.
    pub(crate) fn texts(&self) -> Vec<&str> {
        match self {
            Self::Boolean(_) | Self::Integer(_) => Vec::new(),
            Self::Text(text) => vec![text],
            Self::List(items) => items.iter().flat_map(Self::texts).collect(),
            Self::Table(cells) => cells.iter().flat_map(|(_, value)| value.texts()).collect(),
        }
    }
}

impl Display for Value {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Boolean(value) => out.value(value),
            Self::Integer(value) => out.value(value),
            // The other kinds of strings would put a request's line breaks into the file.
            Self::Text(text) => out.value(TomlStringBuilder::new(text).as_basic()),
            Self::List(items) => {
                let items: Vec<String> = items.iter().map(Self::to_string).collect();
                write!(out, "[{}]", items.join(", "))
            }
            Self::Table(cells) => {
                let cells: Vec<String> = cells.iter().map(assignment).collect();
                write!(out, "{{ {} }}", cells.join(", "))
            }
        }
    }
}

/// A cell as `key = value`. The key has quotes where it needs them.
pub(crate) fn assignment((key, value): &Cell) -> String {
    format!("{} = {value}", key.as_str().to_toml_key())
}

impl From<bool> for Value {
    fn from(value: bool) -> Self {
        Self::Boolean(value)
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<&String> for Value {
    fn from(text: &String) -> Self {
        Self::Text(text.clone())
    }
}

impl From<Duration> for Value {
    fn from(duration: Duration) -> Self {
        Self::Text(duration_text(duration))
    }
}

macro_rules! from_integers {
    ($($integer:ty),*) => {$(
        impl From<$integer> for Value {
            fn from(number: $integer) -> Self {
                Self::Integer(number.into())
            }
        }
    )*};
}

from_integers!(u8, u16, u32, u64, i16, i32);

impl From<usize> for Value {
    fn from(number: usize) -> Self {
        Self::Integer(number as i128)
    }
}
