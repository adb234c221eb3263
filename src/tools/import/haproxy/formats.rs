//! Log formats in the rules of health checks, as far as their text is the same in every check of a
//! server.

use std::collections::HashMap;

const NO_FORMAT: &str = "chinthe evaluates only `be_name`, `srv_name`, `str()` and `var(check.…)`";

/// The values that the expressions in a rule have.
pub(super) struct Formats<'s> {
    backend: &'s str,
    /// `None` for a template, which stands for servers with different names.
    server: Option<&'s str>,
    /// What the rules so far have set. haproxy begins each check without variables of the scope
    /// `check`.
    variables: HashMap<String, String>,
}

impl<'s> Formats<'s> {
    pub(super) fn new(backend: &'s str, server: Option<&'s str>) -> Self {
        Self {
            backend,
            server,
            variables: HashMap::new(),
        }
    }

    /// The text of a format such as `/ready/%[srv_name]`.
    pub(super) fn expand(&self, mut format: &str) -> Result<String, &'static str> {
        let mut text = String::new();
        while let Some((before, after)) = format.split_once('%') {
            let (value, rest) = match after
                .strip_prefix('[')
                .and_then(|after| after.split_once(']'))
            {
                Some((expression, rest)) => (self.evaluate(expression)?, rest),
                None => ("%", after.strip_prefix('%').ok_or(NO_FORMAT)?),
            };
            text.extend([before, value]);
            format = rest;
        }
        Ok(text + format)
    }

    /// Carries out `set-var(…)` with its expression, or `unset-var(…)` without one.
    pub(super) fn assign(
        &mut self,
        action: &str,
        expression: Option<&str>,
    ) -> Result<(), &'static str> {
        let name = split_call(action)
            .and_then(|(_, name)| name.strip_prefix("check."))
            .ok_or(NO_FORMAT)?;
        let value = expression
            .map_or(Ok(""), |expression| self.evaluate(expression))?
            .to_owned();
        self.variables.insert(name.to_owned(), value);
        Ok(())
    }

    fn evaluate<'v>(&'v self, expression: &'v str) -> Result<&'v str, &'static str> {
        let value = match split_call(expression) {
            None if expression == "be_name" => Some(self.backend),
            None if expression == "srv_name" => self.server,
            Some(("str", text)) => Some(text),
            Some(("var", name)) => name
                .strip_prefix("check.")
                .map(|name| self.variables.get(name).map_or("", String::as_str)),
            _ => None,
        };
        value.ok_or(NO_FORMAT)
    }
}

/// Splits `name(argument)`. `None` if there are further arguments, quotes or converters.
fn split_call(text: &str) -> Option<(&str, &str)> {
    let call = text.strip_suffix(')')?.split_once('(');
    call.filter(|(_, argument)| !argument.contains([',', ')', '"', '\'', '\\']))
}
