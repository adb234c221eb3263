//! Converts keepalived.conf and haproxy.cfg of one or several nodes into one chinthe configuration,
//! and reports every line that is not carried over.
//!
//! ```text
//!   keepalived.conf ──▶ keepalived ──▶ nodes ─────┐
//!                                                 ├──▶ merge ──▶ toml_text ──▶ config::parse
//!   haproxy.cfg ──────▶ haproxy ─────▶ services ──┘
//! ```
//!
//! To convert a keyword of haproxy.cfg, give it a row in `haproxy/keywords.rs`. A line that
//! protects something and can't be converted disables its service ([`Severity::Decide`]).
//!
//! # Modules
//!
//! A module imports only from those above it in this table.
//!
//! | module | has |
//! |---|---|
//! | `input` | what both file formats share: words, lines, patterns, the host, and the report |
//! | `model` | options and services of chinthe, as both readers collect them |
//! | `keepalived` | the reader of keepalived.conf |
//! | `haproxy` | the reader of haproxy.cfg |
//! | `merge` | one cluster from the files of several nodes |
//! | `toml_text` | the text of the new file |
//! | `convert` | [`import`], which runs these steps |

mod input;

mod model;

mod keepalived;

mod haproxy;

mod merge;

mod toml_text;

mod convert;

pub use self::convert::{ImportError, Imported, check_keywords, import, import_for_nodes};
pub use self::input::host::{Host, HostFile};
pub use self::input::report::{ReportLine, Severity};
