//! The example file and the JSON schema, both made from the table of options.

mod schema;
mod text;

pub use self::schema::schema;
pub use self::text::example;
