//! The message and the hint of each problem, in one file for each subject.
//!
//! Each row of the table in `problems.rs` names its function here. The function gets the name of
//! the node that reports the problem, and then the row's fields in their order.

#![allow(
    clippy::ref_option,
    clippy::trivially_copy_pass_by_ref,
    reason = "the table of problems passes each field by reference"
)]

pub(super) mod backend;
pub(super) mod check;
pub(super) mod cluster;
pub(super) mod message;
pub(super) mod node;
pub(super) mod path_checks;
pub(super) mod service;
pub(super) mod vip;
