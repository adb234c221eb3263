//! The steps from the configuration files to a validated configuration and its open listeners.
//! Start, reload and upgrade share them.

pub(crate) mod errors;
#[cfg(test)]
pub(crate) mod example;
pub(crate) mod instance;
pub(crate) mod kernel;
pub(crate) mod listeners;
pub(crate) mod ports;
pub(crate) mod validation;
pub(crate) mod vrf;

pub(crate) use chinthe_config::Node;
