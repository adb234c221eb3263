//! Errors for operators, each with a hint, and the mistakes of a file with their positions.

mod failure;
mod report;

pub use self::failure::*;
pub use self::report::*;
