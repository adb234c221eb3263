//! The data that all parts of the core share.

mod balance;
mod failure;
mod health;
mod ids;
mod indicator;
mod link;
mod load;
mod message;
mod overrides;
mod reason;
mod settings;
mod time;
pub mod timing;
mod transition;
mod voters;

pub use self::balance::*;
pub use self::failure::*;
pub use self::health::*;
pub use self::ids::*;
pub use self::indicator::*;
pub use self::link::*;
pub use self::load::*;
pub use self::message::*;
pub use self::overrides::*;
pub use self::reason::*;
pub use self::settings::*;
pub use self::time::*;
pub use self::transition::*;
pub use self::voters::*;
