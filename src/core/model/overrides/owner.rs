//! The owner of a drain, a maintenance or a block.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The longest label of an owner, in bytes of UTF-8.
pub const MAX_OWNER_LABEL: usize = 64;

/// How a node has verified the sender of a command.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Caller {
    /// The sender may open the admin socket of a node.
    Socket,
    /// The sender has the token of `admin.token_file`.
    Token,
    /// The sender has the `[[admin.token]]` with this name.
    NamedToken(String),
}

/// The person or program that has set an override. An owner is the same on all nodes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Owner {
    /// The verified part. The same label of another caller is another owner.
    pub caller: Caller,
    /// The name that the caller has chosen. Empty if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub label: String,
}

/// Such as `socket:alice`, `token` without a label, or `token/pipeline:job-7`.
impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.caller {
            Caller::Socket => f.write_str("socket")?,
            Caller::Token => f.write_str("token")?,
            Caller::NamedToken(name) => write!(f, "token/{name}")?,
        }
        if self.label.is_empty() {
            return Ok(());
        }
        write!(f, ":{}", self.label)
    }
}
