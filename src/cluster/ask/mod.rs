//! *Ask*: a question to some nodes, and the answer of each or the reason why there is none.
//!
//! ```text
//!   asker                          responder
//!     ── Request 0, question ──>     passes the question to its application
//!     ── Request 0, question ──>     (repeated)
//!     <── Wait ─────────────────     the answer isn't made yet
//!     <── Page 0 ───────────────     as soon as it is
//!     ── Request 4096 ─────────>
//!     <── Page 4096 ────────────     and so on
//! ```
//!
//! Only the asker repeats. An answer shares its socket with the advertisements, so the asker fetches a
//! long one page by page.

mod asker;
mod message;
mod responder;

pub(crate) use self::asker::{Answer, Asker};
pub use self::asker::{Answers, AskId, NoAnswer};
pub use self::message::Subject;
pub(crate) use self::message::{Header, Outbox, to_json};
pub(crate) use self::responder::Responder;
pub use self::responder::{Question, QuestionId};
