//! *Publish*: the small values that each node shows to all others. chitchat carries them.
//!
//! A value is printable ASCII. Its key, in [`keys`], gives it a type.

mod directory;
mod encoding;
pub mod keys;

pub use self::directory::{Directory, Entry, LEFT};
pub use self::encoding::{Json, MAX_VALUE_LENGTH, Pair, Slots, Text, Values, to_ascii_json};
