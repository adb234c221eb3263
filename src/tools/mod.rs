//! The operator's tools. They are in the same binary as the daemon, which uses none of them.
//!
//! `import` and `lab` in this directory are crates of their own.

pub(crate) mod doctor;

pub(crate) mod apply;
