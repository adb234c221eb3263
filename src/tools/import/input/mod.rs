//! What both file formats share: words, lines, patterns, the host, and the report on the lines.

pub(crate) mod host;
pub(crate) mod line;
pub(crate) mod patterns;
pub(crate) mod report;
pub(crate) mod text;
pub(crate) mod words;
