//! Describes the bodies of requests for the OpenAPI document.

use super::Param;
use crate::go_format::object::JsonType;
use serde_json::{Map, Value, json};

/// The body of a request.
#[derive(Debug, Clone, Copy)]
pub enum RequestBody {
    /// No body.
    None,
    /// Raw bytes, such as a value or an archive.
    Bytes {
        /// A description of the bytes.
        description: &'static str,
    },
    /// A form, as browsers and OAuth clients send it.
    Form {
        /// The fields of the form. Each is a text.
        fields: &'static [Param],
    },
    /// JSON.
    Json {
        /// The schema of the body.
        schema: fn() -> Value,
        /// Whether the body is required.
        is_required: bool,
    },
}

impl RequestBody {
    /// JSON that is read as a `T`.
    pub(crate) const fn json<T: JsonType<'static>>() -> RequestBody {
        RequestBody::Json { schema: T::schema, is_required: true }
    }

    /// The same, but the request may have no body.
    pub(crate) const fn optional_json<T: JsonType<'static>>() -> RequestBody {
        RequestBody::Json { schema: T::schema, is_required: false }
    }

    /// The body of a request that restores saved state.
    pub(crate) const ARCHIVE: RequestBody = RequestBody::Bytes { description: "The archive." };

    /// Returns OpenAPI's `requestBody`, or `None` if there is no body.
    pub(crate) fn to_openapi(self) -> Option<Value> {
        let (media_type, schema, is_required) = match self {
            RequestBody::None => return None,
            RequestBody::Bytes { description } => {
                let schema = json!({ "type": "string", "format": "binary", "description": description });
                ("application/octet-stream", schema, true)
            }
            RequestBody::Form { fields } => {
                let text = |member: &Param| json!({ "type": "string", "description": member.description });
                let properties: Map<_, _> = fields.iter().map(|one| (one.name.to_owned(), text(one))).collect();
                ("application/x-www-form-urlencoded", json!({ "type": "object", "properties": properties }), true)
            }
            RequestBody::Json { schema, is_required } => ("application/json", schema(), is_required),
        };
        Some(json!({ "required": is_required, "content": { media_type: { "schema": schema } } }))
    }
}
