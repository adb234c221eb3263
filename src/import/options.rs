//! Options of chinthe with their values, as the importer collects them.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use chinthe_config::options::{self as key, Setting};
use chinthe_config::{self as config, duration_text};

use super::toml_text::{list, options_text, quoted};

/// Values as TOML, by the option's path in the table of options: `service.check.interval`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Options(BTreeMap<&'static str, String>);

impl Options {
    /// Sets an option. Returns whether chinthe accepts the value; otherwise the option keeps its
    /// previous one.
    pub(super) fn set(&mut self, key: impl Into<&'static Setting>, value: impl Display) -> bool {
        let setting = key.into();
        let value = value.to_string();
        let is_valid = config::accepts(setting, &value);
        if is_valid {
            self.0.insert(setting.path, value);
        }
        is_valid
    }

    pub(super) fn set_text(&mut self, key: impl Into<&'static Setting>, text: &str) -> bool {
        self.set(key, quoted(text))
    }

    pub(super) fn set_duration(
        &mut self,
        key: impl Into<&'static Setting>,
        duration: Duration,
    ) -> bool {
        self.set_text(key, &duration_text(duration))
    }

    /// Sets the `steps` of the health check, unless there are none. Several steps have a line each.
    pub(super) fn set_steps(&mut self, steps: &[String]) -> bool {
        match steps {
            [] => true,
            [step] => self.set(key::SERVICE_CHECK_STEPS, format!("[{step}]")),
            _ => self.set(
                key::SERVICE_CHECK_STEPS,
                format!("[\n    {},\n]", steps.join(",\n    ")),
            ),
        }
    }

    /// Adds texts to the end of a list. Returns whether chinthe accepts the result.
    pub(super) fn append(&mut self, key: impl Into<&'static Setting>, texts: &[String]) -> bool {
        let setting = key.into();
        let added = list(texts);
        let known = self
            .get(setting)
            .and_then(|known| known.strip_suffix(']'))
            .filter(|known| *known != "[");
        let all = known.map_or(added.clone(), |known| format!("{known}, {}", &added[1..]));
        self.set(setting, all)
    }

    pub(super) fn get(&self, key: impl Into<&'static Setting>) -> Option<&str> {
        self.0.get(key.into().path).map(String::as_str)
    }

    pub(super) fn remove(&mut self, key: impl Into<&'static Setting>) -> Option<String> {
        self.0.remove(key.into().path)
    }

    /// Whether the options of `service.check` fit together.
    pub(super) fn is_valid_check(&self) -> bool {
        let service = "[cluster]\nname = \"x\"\nseeds = []\n[[service]]\nname = \"x\"\nlisten = [\"0.0.0.0:80\"]\n";
        let check = self.clone().take(key::SERVICE_CHECK);
        config::parse(&format!("{service}{}", options_text("service", &check)), "").is_ok()
    }

    /// Removes and returns the options in a table.
    pub(super) fn take(&mut self, table: impl Into<&'static Setting>) -> Self {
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
    pub(super) fn common(mut self, other: &Self) -> Self {
        self.0
            .retain(|path, value| other.0.get(path) == Some(value));
        self
    }

    /// The options that `other` doesn't have with the same values.
    pub(super) fn without(mut self, other: &Self) -> Self {
        self.0
            .retain(|path, value| other.0.get(path) != Some(value));
        self
    }

    /// Adds the options of `other`, which replace existing ones.
    pub(super) fn extend(&mut self, other: Self) {
        self.0.extend(other.0);
    }
}
