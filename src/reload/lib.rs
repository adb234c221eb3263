//! The trial of a new configuration file.

mod trial;

pub use self::trial::*;
