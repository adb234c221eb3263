//! Reads the text of a file against the table of options. The result is a tree of sections whose
//! single values are valid.

mod corrections;
mod reader;
mod section;
mod syntax;
mod values;

pub(crate) use self::corrections::quote;
pub use self::reader::*;
pub(crate) use self::section::*;
pub use self::values::*;
