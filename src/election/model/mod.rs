//! The data that all parts of the election share: ids, times, messages, and the causes of moves.

mod ids;
mod link;
mod message;
mod reason;
mod reports;
mod settings;
mod time;
pub mod timing;
mod transition;
mod voters;

pub use self::ids::*;
pub use self::link::*;
pub use self::message::*;
pub use self::reason::*;
pub use self::reports::*;
pub use self::settings::*;
pub use self::time::*;
pub use self::transition::*;
pub use self::voters::*;
