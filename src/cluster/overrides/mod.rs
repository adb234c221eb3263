//! The operators' overrides between nodes: their table, and the confirmation of a command.

mod confirmations;
mod table;
mod validity;

pub use self::confirmations::CONFIRMATION_TIMEOUT;
pub(crate) use self::confirmations::Confirmations;
pub(crate) use self::table::OverrideTable;
pub use self::validity::{is_valid_history, is_valid_override};
