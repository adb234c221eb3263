//! Options and services of chinthe, as both readers collect them.

pub(crate) mod options;
pub(crate) mod services;
pub(crate) mod toml_lines;
pub(crate) mod value;
