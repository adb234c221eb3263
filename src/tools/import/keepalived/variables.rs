//! The variables of keepalived.conf: `$NAME=value` defines one, and `$NAME` or `${NAME}` uses it
//! (keepalived.conf(5), "Parameter substitution").

use std::collections::BTreeMap;

use chinthe_config::LARGEST_FILE;

/// Ends the expansion of a variable that contains itself.
const MAX_REPLACEMENTS_PER_LINE: usize = 100;

/// The variables that the lines so far have defined.
#[derive(Default)]
pub(super) struct Variables<'t> {
    values: BTreeMap<&'t str, &'t str>,
    /// How many bytes all replacements have inserted.
    inserted: usize,
}

impl<'t> Variables<'t> {
    /// Returns the next line with the values of its variables, or an empty text for a definition.
    /// Unknown variables stay. `None` if the replacements are too many or too long.
    pub(super) fn expand(&mut self, line: &'t str) -> Option<String> {
        if let Some((name, value)) = parse_definition(line) {
            self.values.insert(name, value);
            return Some(String::new());
        }
        let mut line = line.to_owned();
        for _ in 0..MAX_REPLACEMENTS_PER_LINE {
            let first = line.match_indices('$').find_map(|(start, _)| {
                let (name, rest) = parse_use(&line[start + 1..])?;
                Some((start..line.len() - rest.len(), *self.values.get(name)?))
            });
            let Some((range, value)) = first else {
                return Some(line);
            };
            self.inserted += value.len();
            if self.inserted > LARGEST_FILE {
                break;
            }
            line.replace_range(range, value);
        }
        None
    }
}

/// The name and the value, without a comment. `None` also for a value of several lines.
fn parse_definition(line: &str) -> Option<(&str, &str)> {
    let (name, rest) = split_name(line.trim_start().strip_prefix('$')?)?;
    let rest = rest.trim_start().strip_prefix('=')?;
    let mut is_quoted = false;
    let starts_comment = |c: char| {
        is_quoted ^= c == '"';
        !is_quoted && matches!(c, '#' | '!')
    };
    let value = rest.split(starts_comment).next()?.trim();
    (!value.ends_with('\\')).then_some((name, value))
}

/// Splits the text after a `$` into a variable's name and the rest.
fn parse_use(text: &str) -> Option<(&str, &str)> {
    if let Some(inner) = text.strip_prefix('{') {
        let (name, rest) = split_name(inner)?;
        return Some((name, rest.strip_prefix('}')?));
    }
    split_name(text).filter(|(_, rest)| rest.is_empty() || rest.starts_with([' ', '\t']))
}

fn split_name(text: &str) -> Option<(&str, &str)> {
    let rest = text.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_');
    let length = text.len() - rest.len();
    (length > 0).then(|| text.split_at(length))
}
