//! The data that all parts of the core share, besides that of the election.

mod balance;
mod failure;
mod health;
mod ids;
mod indicator;
mod load;
mod overrides;
mod settings;

pub use chinthe_election::model::*;

pub use self::balance::*;
pub use self::failure::*;
pub use self::health::*;
pub use self::ids::*;
pub use self::indicator::*;
pub use self::load::*;
pub use self::overrides::*;
pub use self::settings::*;
