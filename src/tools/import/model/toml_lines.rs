//! Options as lines of TOML, in the order of the option reference.

use std::fmt::{Display, Write as _};

use chinthe_config as config;
use chinthe_config::options::{self as key, Kind, Setting};

use super::options::Options;
use super::value::{Cell, Value, assignment, cell};

/// In bytes, with the braces. With its key, the line stays within 100 columns.
const LONGEST_INLINE_TABLE: usize = 89;

/// The lines of a table, as in the new file.
pub(crate) fn options_text(table: &str, options: &Options) -> String {
    let mut out = Lines(String::new());
    out.options(table, options);
    out.0
}

pub(crate) struct Lines(pub(crate) String);

impl Lines {
    pub(crate) fn line(&mut self, text: impl Display) {
        writeln!(self.0, "{text}").expect("writing to a String doesn't fail");
    }

    pub(crate) fn header(&mut self, header: &str) {
        self.line("");
        self.line(header);
    }

    pub(crate) fn value(&mut self, key: &str, value: impl Into<Value>) {
        self.line(assignment(&cell(key, value)));
    }

    /// Writes nothing if there are no cells.
    pub(crate) fn inline_table(&mut self, key: &str, cells: Vec<Cell>) {
        if !cells.is_empty() {
            self.value(key, Value::Table(cells));
        }
    }

    /// Writes the options of a table in the order of the option reference. Inner tables that are
    /// too long for one line follow with their own headers.
    pub(crate) fn options(&mut self, table: &str, options: &Options) {
        let mut long_tables = Vec::new();
        for setting in Setting::below(table) {
            let inner = match setting.kind {
                Kind::Inline => Some(setting.path),
                Kind::Override(overridden) => Some(overridden),
                _ => None,
            };
            if let Some(inner) = inner {
                let cells: Vec<Cell> = Setting::below(inner)
                    .filter_map(|inner| Some(cell(inner.key(), options.get(inner)?.clone())))
                    .collect();
                let is_long = Value::Table(cells.clone()).to_string().len() > LONGEST_INLINE_TABLE;
                if is_long || cells.iter().any(|cell| several_steps(cell).is_some()) {
                    long_tables.push((setting.path, cells));
                } else {
                    self.inline_table(setting.key(), cells);
                }
            } else if let Some(value) = options.get(setting) {
                self.value(setting.key(), value.clone());
            }
        }
        for (path, cells) in long_tables {
            self.header(&format!("[{path}]"));
            for cell in &cells {
                self.long_cell(cell);
            }
        }
    }

    /// Several steps of a health check have a line each.
    fn long_cell(&mut self, cell: &Cell) {
        let Some(steps) = several_steps(cell) else {
            return self.line(assignment(cell));
        };
        self.line(format_args!("{} = [", cell.0));
        for step in steps {
            self.line(format_args!("    {step},"));
        }
        self.line("]");
    }
}

fn several_steps((name, value): &Cell) -> Option<&[Value]> {
    match value {
        Value::List(steps) if name == key::SERVICE_CHECK_STEPS.setting.key() && steps.len() > 1 => {
            Some(steps)
        }
        _ => None,
    }
}

/// Whether the options of `service.check` fit together.
pub(crate) fn is_valid_check(options: &Options) -> bool {
    let service = "[cluster]\nname = \"x\"\nseeds = []\n[[service]]\nname = \"x\"\nlisten = [\"0.0.0.0:80\"]\n";
    let check = options.clone().take(key::SERVICE_CHECK);
    config::parse(&format!("{service}{}", options_text("service", &check)), "").is_ok()
}
