//! The data that all other crates share: ids, time, settings, and the messages between nodes. Nothing
//! in here decides.
//!
//! An advertisement has fields for the election and fields for the policy. Both are defined here, so
//! the election can carry the policy's fields without reading them.

mod balance;
mod client_orders;
mod endpoint;
mod failure;
mod health;
mod ids;
mod link;
mod load;
mod message;
mod nodes;
mod pool;
mod priority;
mod reason;
mod reports;
mod settings;
mod time;
pub mod timing;
mod transfers;
mod transition;
mod trial;
mod voters;
mod writer;

pub use self::balance::*;
pub use self::client_orders::*;
pub use self::endpoint::*;
pub use self::failure::*;
pub use self::health::*;
pub use self::ids::*;
pub use self::link::*;
pub use self::load::*;
pub use self::message::*;
pub use self::nodes::*;
pub use self::pool::*;
pub use self::priority::*;
pub use self::reason::*;
pub use self::reports::*;
pub use self::settings::*;
pub use self::time::*;
pub use self::transfers::*;
pub use self::transition::*;
pub use self::trial::*;
pub use self::voters::*;
pub use self::writer::*;
