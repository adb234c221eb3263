//! Edits of configuration files. Each returns the new text, and panics if it misses its target.
//!
//! A path has keys and indexes with dots between them, such as `service.0.backend.1.address`.
//! Before the last part, `*` stands for all items of an array.

use toml_edit::{Document, Item, Value};

pub(crate) trait Edit {
    /// Replaces an existing value.
    fn with(&self, path: &str, value: impl Into<Value>) -> String;

    /// Adds lines of TOML to an existing table, which must not have their keys yet.
    fn with_options(&self, path: &str, lines: &str) -> String;

    /// Inserts a value into an array. The path ends with the new item's index.
    fn with_item(&self, path: &str, value: impl Into<Value>) -> String;

    /// Removes a key, or a value of an array.
    fn without(&self, path: &str) -> String;

    /// Gives a key another name. It keeps its place in the table.
    fn renamed(&self, path: &str, name: &str) -> String;

    /// Replaces each occurrence of a text. This is for other formats than TOML, for parts of
    /// values, and for a table that needs a certain place.
    fn with_text(&self, from: &str, to: &str) -> String;

    /// Replaces the `address` of the first VIP by `addresses` with these items, which are TOML.
    fn with_addresses(&self, items: &str) -> String {
        self.renamed("vip.0.address", "addresses")
            .with("vip.0.addresses", toml(&format!("[{items}]")))
    }
}

/// Parses a value, such as an array or an inline table.
pub(crate) fn toml(text: &str) -> Value {
    text.parse().expect("the value is TOML")
}

impl Edit for str {
    fn with(&self, path: &str, value: impl Into<Value>) -> String {
        let value = value.into();
        edit(self, path, &|parent, key| {
            *child(parent, key)?.as_value_mut()? = value.clone();
            Some(())
        })
    }

    fn with_options(&self, path: &str, lines: &str) -> String {
        let options: Document = lines.parse().expect("the options are TOML");
        let mut text = self.to_owned();
        for (key, value) in options.iter() {
            text = edit(&text, &format!("{path}.{key}"), &|parent, key| {
                let old = parent.as_table_like_mut()?.insert(key, value.clone());
                old.is_none().then_some(())
            });
        }
        text
    }

    fn with_item(&self, path: &str, value: impl Into<Value>) -> String {
        let value = value.into();
        edit(self, path, &|parent, index| {
            let array = parent.as_array_mut()?;
            array.insert(index.parse().ok()?, value.clone());
            Some(())
        })
    }

    fn without(&self, path: &str) -> String {
        edit(self, path, &|parent, key| {
            match key.parse() {
                Ok(index) => drop(parent.as_array_mut()?.remove(index)),
                Err(_) => drop(parent.as_table_like_mut()?.remove(key)?),
            }
            Some(())
        })
    }

    fn renamed(&self, path: &str, name: &str) -> String {
        edit(self, path, &|parent, old| {
            let table = parent.as_table_like_mut()?;
            if !table.contains_key(old) || table.contains_key(name) {
                return None;
            }
            // A table can only append, so all keys are inserted again.
            let keys: Vec<_> = table.iter().map(|(key, _)| key.to_owned()).collect();
            for key in &keys {
                let value = table.remove(key)?;
                table.insert(if key == old { name } else { key }, value);
            }
            Some(())
        })
    }

    fn with_text(&self, from: &str, to: &str) -> String {
        assert!(self.contains(from), "`{from}` is missing in:\n{self}");
        self.replace(from, to)
    }
}

/// Gets the last part of a path, and the table or array that has it. Returns `None` if it misses.
type Change<'a> = &'a dyn Fn(&mut Item, &str) -> Option<()>;

fn edit(text: &str, path: &str, change: Change<'_>) -> String {
    let mut document: Document = text.parse().expect("the file is TOML");
    let result = visit(document.as_item_mut(), path, change);
    assert!(result.is_some(), "cannot edit `{path}` in:\n{text}");
    document.to_string()
}

fn visit(item: &mut Item, path: &str, change: Change<'_>) -> Option<()> {
    match path.split_once('.') {
        None => change(item, path),
        Some(("*", rest)) => {
            let mut index = 0;
            while let Some(next) = item.get_mut(index) {
                visit(next, rest, change)?;
                index += 1;
            }
            (index > 0).then_some(())
        }
        Some((key, rest)) => visit(child(item, key)?, rest, change),
    }
}

fn child<'a>(item: &'a mut Item, key: &str) -> Option<&'a mut Item> {
    match key.parse::<usize>() {
        Ok(index) => item.get_mut(index),
        Err(_) => item.as_table_like_mut()?.get_mut(key),
    }
}
