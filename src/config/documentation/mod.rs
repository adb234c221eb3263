//! The example file, the reference and the JSON schema, all made from the table of options.

mod schema;
mod text;

pub use self::schema::schema;
pub use self::text::{example, reference};
