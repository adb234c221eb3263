//! The checks that need only this host.

pub(super) mod access;
pub(super) mod files;
pub(super) mod interfaces;
pub(super) mod kernel;
pub(super) mod passwords;
pub(super) mod ports;
pub(super) mod programs;
pub(super) mod unit;
