//! `service.check.steps`: what a health check sends and expects.

use std::ops::RangeInclusive;

use super::pattern::Pattern;

/// One entry of `service.check.steps`
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Continue on a new connection.
    Connect {
        /// The port, at the check's address.
        port: u16,
        /// Whether the connection is encrypted.
        tls: bool,
    },
    /// Send these bytes.
    Send(Vec<u8>),
    /// Wait for the backend's answer, and compare it.
    Expect(Expect),
}

impl From<Expected> for Step {
    fn from(expected: Expected) -> Self {
        Self::Expect(Expect {
            expected,
            is_negated: false,
            min_bytes: None,
        })
    }
}

/// A condition for the answer to the latest [`Step::Send`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expect {
    /// What is compared.
    pub expected: Expected,
    /// Whether a match is a failure.
    pub is_negated: bool,
    /// The number of bytes that decide; `None` to wait for a match or the end of the answer.
    pub min_bytes: Option<usize>,
}

/// A part of an answer, and what it has to match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Expected {
    /// All bytes.
    Bytes(Pattern),
    /// The status of an HTTP answer.
    Status(Vec<RangeInclusive<u16>>),
    /// One header of an HTTP answer.
    Header {
        /// Matches the whole name.
        name: Pattern,
        /// `None` for any value.
        value: Option<Pattern>,
        /// Whether `value` is compared with each item between commas.
        is_list: bool,
    },
    /// The body of an HTTP answer.
    Body(Pattern),
}
