//! The errors of a lab, and the limits of its size.

use std::io;
use std::time::Duration;

/// The largest number of nodes: they have the addresses from .21 to .85, except the VIP's.
pub const MOST_NODES: usize = chinthe_config::MAX_NODES;

/// The largest number of web servers: ten have the addresses from .11 on, the others from .111 on.
pub const MOST_BACKENDS: usize = 80;

/// An error in a lab.
#[derive(Debug, thiserror::Error)]
pub enum LabError {
    /// The process has several threads. Only a process with one thread can change its user
    /// namespace.
    #[error("the lab has to start before the program's first thread")]
    Threads,
    /// More machines than the network has addresses for.
    #[error(
        "{nodes} nodes and {backends} backends are too many: the network has addresses for {MOST_NODES} and {MOST_BACKENDS}"
    )]
    TooMany {
        /// The requested nodes.
        nodes: usize,
        /// The requested backends.
        backends: usize,
    },
    /// A system call failed, or the kernel refused a change of the network.
    #[error("{doing}: {source}")]
    System {
        /// The attempted action.
        doing: String,
        /// The kernel's error.
        source: io::Error,
    },
    /// The daemon already runs.
    #[error("{node} already runs")]
    Running {
        /// The daemon's node.
        node: String,
    },
    /// The daemon didn't answer, or answered with an error.
    #[error("{node}: {problem}")]
    Answer {
        /// The daemon's node.
        node: String,
        /// What was wrong.
        problem: String,
    },
    /// Any other error, as its message.
    #[error("{0}")]
    Other(String),
}

impl LabError {
    /// Converts the error of a system call, for `map_err`.
    pub(crate) fn system(doing: &str) -> impl Fn(io::Error) -> Self + Copy {
        move |source| Self::System {
            doing: doing.into(),
            source,
        }
    }

    pub(crate) fn timed_out(what: &str, after: Duration) -> Self {
        Self::Other(format!("waited {after:?} for {what}"))
    }
}
