//! Texts that can quote the configuration file, a command's output or a client's address.

use std::fmt::{self, Display};
use std::ops::Deref;

use chinthe_model::{CheckFailure, CommandFailure, NOT_SHOWN};
use serde::{Deserialize, Serialize, Serializer};

/// A text in two wordings: the full one for readers with the right `read`, and a brief one for all others.
///
/// Nothing is ever cut out of the full text. The brief one is made from typed facts, so a plain text
/// that is converted has none.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "Json")]
pub struct Confidential {
    full: String,
    brief: String,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Json {
    Plain(String),
    Both { full: String, brief: String },
}

impl Confidential {
    /// `brief` must be fit for each local user.
    pub fn new(full: impl Display, brief: impl Display) -> Self {
        Self {
            full: full.to_string(),
            brief: brief.to_string(),
        }
    }

    /// The wording for readers without a right.
    pub fn brief(&self) -> &str {
        &self.brief
    }

    /// Drops the full wording.
    pub fn conceal(&mut self) {
        self.full.clone_from(&self.brief);
    }

    /// Writes a field as one plain text, for `#[serde(serialize_with)]`.
    #[allow(clippy::ref_option, reason = "serde passes a reference to the field")]
    pub fn serialize_as_text<S: Serializer>(text: &Option<Self>, to: S) -> Result<S::Ok, S::Error> {
        text.as_deref().serialize(to)
    }
}

impl Deref for Confidential {
    type Target = str;

    fn deref(&self) -> &str {
        &self.full
    }
}

impl Display for Confidential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.full.fmt(f)
    }
}

impl From<Json> for Confidential {
    fn from(json: Json) -> Self {
        match json {
            Json::Plain(full) => full.into(),
            Json::Both { full, brief } => Self { full, brief },
        }
    }
}

impl From<String> for Confidential {
    fn from(full: String) -> Self {
        Self::new(full, NOT_SHOWN)
    }
}

impl From<&str> for Confidential {
    fn from(full: &str) -> Self {
        Self::new(full, NOT_SHOWN)
    }
}

impl From<&CheckFailure> for Confidential {
    fn from(failure: &CheckFailure) -> Self {
        let mut brief = failure.clone();
        brief.conceal();
        Self::new(failure, brief)
    }
}

impl From<&CommandFailure> for Confidential {
    fn from(failure: &CommandFailure) -> Self {
        let mut brief = failure.clone();
        brief.conceal();
        Self::new(failure, brief)
    }
}
