//! Why a health check or a `[[check]]` has failed.

use std::fmt;

use serde::{Deserialize, Serialize};
use strum::{Display, EnumDiscriminants, IntoStaticStr, VariantArray};

/// Why a health check failed. The text is for the status and for events.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display, EnumDiscriminants,
)]
#[strum_discriminants(
    name(FailureKind),
    derive(IntoStaticStr, VariantArray),
    strum(serialize_all = "snake_case"),
    doc = "A [`CheckFailure`] without its details: the `result` in the metrics."
)]
pub enum CheckFailure {
    /// No program listens on the port.
    #[strum(to_string = "refused")]
    Refused,
    /// No answer within the check's `timeout`.
    #[strum(to_string = "timeout")]
    Timeout,
    /// No route, no neighbour, or a firewall that rejects the connection.
    #[strum(to_string = "unreachable")]
    Unreachable,
    /// The name has no address, or the lookup took longer than the check's `timeout`.
    #[strum(to_string = "the name does not resolve")]
    Resolve,
    /// This node has no file descriptor or memory left. The backend may be healthy.
    #[strum(to_string = "resources")]
    Resources,
    /// The backend closed the connection before its answer was complete.
    #[strum(to_string = "connection closed")]
    Closed,
    /// The TLS handshake has failed, with this error.
    #[strum(to_string = "no TLS: {0}")]
    Tls(String),
    /// An HTTP status that is not accepted.
    #[strum(to_string = "HTTP status {0}")]
    Status(u16),
    /// The reply doesn't match what the check expects. The text is the beginning of the reply.
    #[strum(to_string = "unexpected answer: {0}")]
    Answer(String),
    /// The command of an `exec` check has failed.
    #[strum(to_string = "{0}")]
    Command(CommandFailure),
    /// The backend's agent (HAProxy's `agent-check`) reports the backend as down, with this text.
    #[strum(to_string = "its agent says: {0}")]
    Agent(String),
    /// Any other error.
    #[strum(to_string = "other")]
    Other,
    /// The server has refused the TLS handshake, as it does if it has no algorithm in common with the
    /// check.
    #[strum(to_string = "no TLS: the server refuses the handshake")]
    TlsRefused,
    /// The address leads to the proxy, so one client would open connections without end.
    #[strum(to_string = "only chinthe itself listens there")]
    Loop,
    /// No command has added an address to the backend.
    #[strum(to_string = "it has no address")]
    NoAddress,
}

/// Stands for a text that only some readers get.
pub const NOT_SHOWN: &str = "(not shown)";

impl CheckFailure {
    /// Removes what a server or a command has written, because it can repeat a password.
    pub fn conceal(&mut self) {
        match self {
            Self::Answer(text) | Self::Agent(text) => NOT_SHOWN.clone_into(text),
            Self::Command(failure) => failure.conceal(),
            Self::Refused
            | Self::Timeout
            | Self::Unreachable
            | Self::Resolve
            | Self::Resources
            | Self::Closed
            | Self::Tls(_)
            | Self::Status(_)
            | Self::Other
            | Self::TlsRefused
            | Self::Loop
            | Self::NoAddress => {}
        }
    }

    /// The kind of the failure. A command that takes too long counts as a timeout.
    pub fn kind(&self) -> FailureKind {
        match self {
            Self::Command(CommandFailure::Timeout(_)) => FailureKind::Timeout,
            Self::TlsRefused => FailureKind::Tls,
            Self::Loop | Self::NoAddress => FailureKind::Other,
            other => other.into(),
        }
    }

    /// Whether the backend's program has sent nothing. A refusal can come from a firewall.
    pub fn is_silence(&self) -> bool {
        matches!(
            self.kind(),
            FailureKind::Timeout | FailureKind::Unreachable | FailureKind::Refused
        )
    }

    /// Whether the health check got a reply, but not the expected one: a wrong HTTP status, a wrong
    /// text, or a failed command other than by a timeout.
    pub fn is_unexpected_reply(&self) -> bool {
        matches!(
            self.kind(),
            FailureKind::Status | FailureKind::Answer | FailureKind::Command
        )
    }

    /// Whether the check's command has not come to a verdict. `timeout` exits with 124, and a shell with
    /// more if its program is missing or was killed.
    pub fn is_broken_command(&self) -> bool {
        use CommandFailure::{Signal, Start, Status};
        matches!(
            self,
            Self::Command(Status(124.., _) | Signal(..) | Start(_))
        )
    }
}

/// Why a command or another `[[check]]` failed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
pub enum CommandFailure {
    /// The command ended with a status other than 0.
    #[strum(to_string = "exit status {0}{1}")]
    Status(i32, LastLines),
    /// A signal ended the command.
    #[strum(to_string = "killed by signal {0}{1}")]
    Signal(i32, LastLines),
    /// The command was killed because it took too long.
    #[strum(to_string = "no result within the check's `timeout`{0}")]
    Timeout(LastLines),
    /// The command did not start.
    #[strum(to_string = "the command can't be started: {0}")]
    Start(String),
    /// This node has no file descriptor, process or memory left. The checked service may be
    /// healthy.
    #[strum(to_string = "resources")]
    Resources,
    /// Other users can write to this file or directory in the command's path, so the daemon does
    /// not run the command.
    #[strum(to_string = "others can write `{0}`: `chmod go-w` on it allows the command")]
    Writable(String),
    /// The `[[check]]` connects to a server, and that health check has failed for this reason.
    #[strum(to_string = "{0}")]
    Server(Box<CheckFailure>),
    /// The checked process does not run.
    #[strum(to_string = "no process has the name `{0}`")]
    NoProcess(String),
    /// The checked interface is not usable.
    #[strum(to_string = "the interface `{0}` is missing, is down, or has no carrier")]
    LinkDown(String),
    /// The file that the `[[check]]` reads contains this number, and only 0 means success.
    #[strum(to_string = "the file has the number {0}")]
    Number(i16),
    /// The checked file can't be read.
    #[strum(to_string = "the file can't be read: {0}")]
    Unreadable(String),
    /// The daemon may not see all processes. The text is the option or the program that searches them.
    #[strum(
        to_string = "`hidepid` of /proc hides other users' processes, so `{0}` can't find them"
    )]
    Hidden(String),
}

impl CommandFailure {
    /// Removes the command's output, and each part of the command itself.
    pub fn conceal(&mut self) {
        match self {
            Self::Status(_, output) | Self::Signal(_, output) | Self::Timeout(output) => {
                output.0.clear();
            }
            Self::Writable(text) | Self::Hidden(text) => NOT_SHOWN.clone_into(text),
            Self::Server(failure) => failure.conceal(),
            Self::Start(_)
            | Self::Resources
            | Self::NoProcess(_)
            | Self::LinkDown(_)
            | Self::Number(_)
            | Self::Unreadable(_) => {}
        }
    }
}

/// The last lines of a command's output, as one short line without control characters.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LastLines(pub String);

/// Writes the end of a sentence about a command's failure: its last output, or nothing if it has
/// printed nothing.
impl fmt::Display for LastLines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            Ok(())
        } else {
            write!(f, ", output: {}", self.0)
        }
    }
}
