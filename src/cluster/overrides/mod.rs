//! The operators' overrides between nodes: their table, and the turn and the confirmation of a command.

mod confirmations;
mod table;
mod turn;
mod validity;

pub use self::confirmations::CONFIRMATION_TIMEOUT;
pub(crate) use self::confirmations::Confirmations;
pub(crate) use self::table::OverrideTable;
pub(crate) use self::turn::Turn;
pub use self::turn::{TURN_TIMEOUT, TurnRequest};
pub use self::validity::{is_valid_history, is_valid_override};
