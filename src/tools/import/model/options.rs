//! Options of chinthe with their values, as the importer collects them.

use std::collections::BTreeMap;

use chinthe_config as config;
use chinthe_config::options::{self as key, Setting};

use super::value::Value;

/// Values by the option's path in the table of options: `service.check.interval`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Options(BTreeMap<&'static str, Value>);

impl Options {
    /// Sets an option. Returns whether chinthe accepts the value; otherwise the option keeps its
    /// previous one.
    pub(crate) fn set(
        &mut self,
        key: impl Into<&'static Setting>,
        value: impl Into<Value>,
    ) -> bool {
        let setting = key.into();
        let value = value.into();
        let is_valid = config::accepts(setting, &value.to_string());
        if is_valid {
            self.0.insert(setting.path, value);
        }
        is_valid
    }

    /// Sets an option to the decimal number in a word of an imported file.
    pub(crate) fn set_number(&mut self, key: impl Into<&'static Setting>, word: &str) -> bool {
        word.parse()
            .is_ok_and(|number| self.set(key, Value::Integer(number)))
    }

    /// Sets the `steps` of the health check, unless there are none.
    pub(crate) fn set_steps(&mut self, steps: Vec<Value>) -> bool {
        steps.is_empty() || self.set(key::SERVICE_CHECK_STEPS, Value::List(steps))
    }

    /// Adds texts to the end of a list. Returns whether chinthe accepts them.
    pub(crate) fn append(&mut self, key: impl Into<&'static Setting>, texts: &[String]) -> bool {
        let setting = key.into();
        let more: Vec<Value> = texts.iter().map(Value::from).collect();
        let is_valid = config::accepts(setting, &Value::List(more.clone()).to_string());
        match self.0.get_mut(setting.path) {
            _ if !is_valid => {}
            Some(Value::List(items)) => items.extend(more),
            _ => drop(self.0.insert(setting.path, Value::List(more))),
        }
        is_valid
    }

    pub(crate) fn get(&self, key: impl Into<&'static Setting>) -> Option<&Value> {
        self.0.get(key.into().path)
    }

    /// The value of an option, if it is a text.
    pub(crate) fn text(&self, key: impl Into<&'static Setting>) -> Option<&str> {
        match self.get(key)? {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Whether an option has this value.
    pub(crate) fn is(&self, key: impl Into<&'static Setting>, value: impl Into<Value>) -> bool {
        self.get(key) == Some(&value.into())
    }

    pub(crate) fn remove(&mut self, key: impl Into<&'static Setting>) -> Option<Value> {
        self.0.remove(key.into().path)
    }

    /// Removes and returns the options in a table.
    pub(crate) fn take(&mut self, table: impl Into<&'static Setting>) -> Self {
        let path = table.into().path;
        let is_below = |option: &str| {
            option
                .strip_prefix(path)
                .is_some_and(|rest| rest.starts_with('.'))
        };
        let (below, others) = std::mem::take(&mut self.0)
            .into_iter()
            .partition(|(option, _)| is_below(option));
        self.0 = others;
        Self(below)
    }

    /// The options that `other` has with the same values.
    pub(crate) fn common(mut self, other: &Self) -> Self {
        self.0
            .retain(|path, value| other.0.get(path) == Some(value));
        self
    }

    /// The options that `other` doesn't have with the same values.
    pub(crate) fn without(mut self, other: &Self) -> Self {
        self.0
            .retain(|path, value| other.0.get(path) != Some(value));
        self
    }

    /// Adds the options of `other`, which replace existing ones.
    pub(crate) fn extend(&mut self, other: Self) {
        self.0.extend(other.0);
    }
}
