//! The three kinds of keys, which turn a value into text and back.

use std::collections::BTreeMap;
use std::marker::PhantomData;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The longest value, in bytes: the health views have a letter for each backend.
pub const MAX_VALUE_LENGTH: usize = chinthe_config::MAX_BACKENDS;

/// A key with its value. An empty value withdraws the earlier one.
pub type Pair = (String, String);
/// The values of one node, by key.
pub type Values = BTreeMap<String, String>;

/// A key whose value is plain text.
pub struct Text(&'static str);

impl Text {
    pub(super) const fn new(name: &'static str) -> Self {
        Self(name)
    }

    /// The key itself.
    pub const fn name(&self) -> &'static str {
        self.0
    }

    /// The pair that publishes `text`.
    pub fn write(&self, text: impl Into<String>) -> Pair {
        (self.0.into(), text.into())
    }

    /// The text among a node's `values`.
    pub fn read<'a>(&self, values: &'a Values) -> Option<&'a str> {
        values.get(self.0).map(String::as_str)
    }
}

/// A key whose value is a `T` as JSON.
pub struct Json<T>(&'static str, PhantomData<fn() -> T>);

impl<T: Serialize + DeserializeOwned> Json<T> {
    pub(super) const fn new(name: &'static str) -> Self {
        Self(name, PhantomData)
    }

    /// The pair that publishes `value`.
    pub fn write(&self, value: &T) -> Pair {
        (self.0.into(), to_ascii_json(value))
    }

    /// The pair that withdraws the value.
    pub fn clear(&self) -> Pair {
        (self.0.into(), String::new())
    }

    /// The value among a node's `values`. `None` if it is missing or invalid.
    pub fn read(&self, values: &Values) -> Option<T> {
        serde_json::from_str(values.get(self.0)?).ok()
    }
}

/// `COUNT` numbered keys, such as `pb/0`, for a list that is too long for one value.
pub struct Slots<T, const COUNT: usize>(&'static str, PhantomData<fn() -> T>);

impl<T: Serialize + DeserializeOwned, const COUNT: usize> Slots<T, COUNT> {
    pub(super) const fn new(prefix: &'static str) -> Self {
        Self(prefix, PhantomData)
    }

    /// The number of keys.
    pub const fn count(&self) -> usize {
        COUNT
    }

    /// The pairs that publish the first `COUNT` of the `items`, and withdraw the other slots.
    pub fn write(&self, items: impl IntoIterator<Item = T>) -> Vec<Pair> {
        let texts = items.into_iter().map(|item| to_ascii_json(&item));
        let texts = texts.chain(std::iter::repeat(String::new()));
        self.keys().zip(texts).collect()
    }

    /// The valid items among a node's `values`.
    pub fn read(&self, values: &Values) -> Vec<T> {
        let parse = |key: String| serde_json::from_str(values.get(&key)?).ok();
        self.keys().filter_map(parse).collect()
    }

    /// The pair that publishes one `item`, or with `None` withdraws it.
    pub fn write_slot(&self, slot: usize, item: Option<&T>) -> Pair {
        let text = item.map(to_ascii_json).unwrap_or_default();
        (format!("{}{slot}", self.0), text)
    }

    /// The valid items among a node's `values` that differ from those `before`, each with its slot.
    pub fn read_changed(&self, values: &Values, before: &Values) -> Vec<(usize, T)> {
        let parse = |(slot, key): (usize, String)| {
            let text = values
                .get(&key)
                .filter(|text| before.get(&key) != Some(*text))?;
            Some((slot, serde_json::from_str(text).ok()?))
        };
        self.keys().enumerate().filter_map(parse).collect()
    }

    fn keys(&self) -> impl Iterator<Item = String> {
        (0..COUNT).map(|slot| format!("{}{slot}", self.0))
    }
}

/// JSON in which each character that is not printable ASCII has become a `?`.
pub fn to_ascii_json(value: &impl Serialize) -> String {
    let json = serde_json::to_string(value).unwrap_or_default();
    json.replace(|c: char| !(c == ' ' || c.is_ascii_graphic()), "?")
}
