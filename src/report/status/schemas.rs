//! The JSON schemas of types from other crates, for `#[schemars(with)]`.

use std::borrow::Cow;
use std::marker::PhantomData;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::Serialize;
use strum::VariantArray;

/// An enum that is one of several words in JSON.
pub(crate) struct Word<T>(PhantomData<T>);

impl<T: VariantArray + Serialize> JsonSchema for Word<T> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        std::any::type_name::<T>().into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "string", "enum": T::VARIANTS })
    }
}

/// A [`jiff::Timestamp`].
pub(crate) struct DateTime;

impl JsonSchema for DateTime {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "DateTime".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "string", "format": "date-time" })
    }
}

/// The counters of the proxy. They have the figures of the metrics, and can change with each version.
pub(crate) type Counters = serde_json::Map<String, serde_json::Value>;

/// A remark about a change that was made.
#[derive(JsonSchema)]
#[allow(dead_code, reason = "it only describes `chinthe_config::Failure`")]
pub(crate) struct Warning {
    /// What may be wrong.
    message: String,
    /// The next step.
    hint: Option<String>,
}
