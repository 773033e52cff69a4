//! Definitions of services and checks in requests and files, with Consul's field names.

mod check;
mod document;
mod feasibility;
mod job;
mod repeated_members;
mod service;
pub(crate) mod status_word;

pub use crate::go_format::object::JsonError;
pub use check::CheckDefinition;
pub(super) use document::{DefinitionFile, DefinitionFileError, InFile};
pub use job::{HttpProbe, Job, Probe, Thresholds, TlsVerification};
pub use service::{ServiceDefinition, TaggedAddress, Weights};

use crate::go_format::json::Value;
use crate::go_format::object::{FieldContext, JsonType, NameMatching, is_zero_value};
use serde_json::Value as Schema;
use std::borrow::Cow;

/// Where a definition is written. As in Consul, some rules differ between both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DefinedIn {
    Request,
    File,
}

/// A table of a definition, and where it stands, so that later errors can name the line in a file.
#[derive(Debug, Clone, Copy)]
struct FieldsWithSource<'j, T> {
    fields: T,
    source_object: Value<'j>,
}

impl<T> FieldsWithSource<'_, T> {
    /// Returns whether all its values are those that a client sends for fields that it has not set.
    fn is_empty(&self) -> bool {
        serde_json::from_slice(self.source_object.text()).is_ok_and(|table| is_zero_value(&table))
    }
}

impl<'j, T: JsonType<'j>> JsonType<'j> for FieldsWithSource<'j, T> {
    fn read(value: Value<'j>, place: FieldContext) -> Result<FieldsWithSource<'j, T>, JsonError> {
        Ok(FieldsWithSource { fields: T::read(value, place)?, source_object: value })
    }

    fn schema() -> Schema {
        T::schema()
    }
}

fn object_fields(table: Value<'_>) -> impl Iterator<Item = (Cow<'_, [u8]>, Value<'_>)> {
    let mut members = table.fields();
    std::iter::from_fn(move || members.as_mut()?.next_field())
}

/// Returns an error for a value that is well-formed but invalid. It points at the field, or at the table if the field is missing.
fn invalid_field_error(table: Value<'_>, name: &str, text: impl Into<String>) -> JsonError {
    let field = object_fields(table).filter(|(given, _)| NameMatching::DefinitionInFile.are_same(name, given)).last();
    match field {
        Some((_, value)) => JsonError::invalid(value, text),
        None => JsonError::invalid(table, text),
    }
}
