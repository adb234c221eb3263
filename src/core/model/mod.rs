//! The data that all parts of the core share, besides that of [`chinthe_model`].

mod indicator;
mod overrides;

pub use chinthe_model::*;

pub use self::indicator::*;
pub use self::overrides::*;
