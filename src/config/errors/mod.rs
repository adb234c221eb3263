//! Errors for operators, each with a hint, and the mistakes of a file with their positions.

mod characters;
mod confidential;
mod failure;
mod phrases;
mod report;

pub use self::characters::{Invisible, is_control, printable, printable_lines};
pub use self::confidential::Confidential;
pub use self::failure::*;
pub use self::phrases::*;
pub use self::report::*;
