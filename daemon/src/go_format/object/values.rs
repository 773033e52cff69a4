//! The types of fields: texts, numbers, durations, lists and maps.

use super::{FieldContext, JsonError, JsonErrorKind, JsonType, NameMatching, go_type};
use crate::go_format::duration;
use crate::go_format::json::{Kind, Value};
use base64::{DecodeError, Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value as Schema, json};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

impl<'j> JsonType<'j> for Cow<'j, [u8]> {
    fn read(value: Value<'j>, field: FieldContext) -> Result<Cow<'j, [u8]>, JsonError> {
        value.string().ok_or_else(|| field.type_mismatch::<Cow<'j, [u8]>>(value))
    }

    fn schema() -> Schema {
        json!({ "type": "string" })
    }
}

impl JsonType<'_> for String {
    fn read(value: Value<'_>, field: FieldContext) -> Result<String, JsonError> {
        Ok(String::from_utf8_lossy(&Cow::<[u8]>::read(value, field)?).into_owned())
    }

    fn schema() -> Schema {
        Cow::<[u8]>::schema()
    }
}

impl JsonType<'_> for bool {
    fn read(value: Value<'_>, field: FieldContext) -> Result<bool, JsonError> {
        value.bool().ok_or_else(|| field.type_mismatch::<bool>(value))
    }

    fn schema() -> Schema {
        json!({ "type": "boolean" })
    }
}

macro_rules! impl_json_integer {
    ($type:ty, $schema:tt) => {
        impl JsonType<'_> for $type {
            fn read(value: Value<'_>, field: FieldContext) -> Result<$type, JsonError> {
                let number = field.number::<$type>(value)?;
                number.try_into().map_err(|_| {
                    let name = field.name.to_ascii_lowercase();
                    let min = <$type>::MIN;
                    let max = <$type>::MAX;
                    JsonError::invalid(value, format!("Invalid {name} {number}; use {min} to {max}"))
                })
            }

            fn schema() -> Schema {
                json!($schema)
            }
        }
    };
}

impl_json_integer!(i64, { "type": "integer", "format": "int64" });
impl_json_integer!(u64, { "type": "integer", "format": "int64", "minimum": 0 });
impl_json_integer!(u32, { "type": "integer", "minimum": 0, "maximum": u32::MAX });
impl_json_integer!(u16, { "type": "integer", "minimum": 0, "maximum": u16::MAX });

/// A duration in nanoseconds: text with a unit, or a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Nanos(pub(crate) i64);

/// In a file, a smaller number is meant as seconds or milliseconds. Programs that write files use nanoseconds.
const PLAUSIBLE_FILE_NANOS_MIN: i64 = 100_000_000;

/// A negative duration counts as zero.
impl From<Nanos> for Duration {
    fn from(Nanos(nanos): Nanos) -> Duration {
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
    }
}

impl JsonType<'_> for Nanos {
    /// Reads a number of nanoseconds, or a text such as `10s`. In a file, a small number other than 0 is refused, because it probably lacks
    /// its unit.
    fn read(value: Value<'_>, field: FieldContext) -> Result<Nanos, JsonError> {
        if value.kind() == Kind::Number {
            let nanos = i64::read(value, field)?;
            if field.name_matching == NameMatching::DefinitionInFile && nanos != 0 && nanos < PLAUSIBLE_FILE_NANOS_MIN {
                let text = format!("`{}` is {nanos} without a unit; write a duration such as \"10s\"", field.name);
                return Err(JsonError::invalid(value, text));
            }
            return Ok(Nanos(nanos));
        }
        let nanos = duration::parse(&String::read(value, field)?);
        nanos.map(Nanos).map_err(|why| JsonError::new(value, JsonErrorKind::Syntax(why)))
    }

    fn schema() -> Schema {
        json!({ "type": "string", "example": "10s" })
    }
}

/// Reads a duration that may be an empty text, which counts as zero.
pub(crate) fn parse_nanos_or_empty(value: Value<'_>, field: FieldContext) -> Result<Nanos, JsonError> {
    if value.text() == br#""""# { Ok(Nanos(0)) } else { Nanos::read(value, field) }
}

/// Bytes in base64.
impl JsonType<'_> for Vec<u8> {
    fn read(value: Value<'_>, field: FieldContext) -> Result<Vec<u8>, JsonError> {
        let mut text = Cow::<[u8]>::read(value, field)?;
        if text.iter().any(|byte| matches!(byte, b'\r' | b'\n')) {
            // Go ignores line breaks in base64.
            text.to_mut().retain(|byte| !matches!(byte, b'\r' | b'\n'));
        }
        STANDARD.decode(&text).map_err(|error| {
            let at = match error {
                DecodeError::InvalidByte(at, _) | DecodeError::InvalidLastSymbol { offset: at, .. } => at,
                DecodeError::InvalidLength(_) | DecodeError::InvalidPadding => text.len(),
            };
            JsonError::new(value, JsonErrorKind::Syntax(format!("illegal base64 data at input byte {at}")))
        })
    }

    fn schema() -> Schema {
        json!({ "type": "string", "format": "byte" })
    }
}

impl<'j, T: JsonType<'j>> JsonType<'j> for Vec<T> {
    const NULL_REPLACES_DEFAULT: bool = true;

    fn read(value: Value<'j>, field: FieldContext) -> Result<Vec<T>, JsonError> {
        // In files, a single block of HCL is an object.
        if value.kind() == Kind::Object
            && field.name_matching != NameMatching::AnyCase
            && go_type(&T::schema()) == "object"
        {
            return Ok(vec![T::read(value, field)?]);
        }
        let mut elements = value.elements().ok_or_else(|| field.type_mismatch::<Vec<T>>(value))?;
        std::iter::from_fn(|| elements.next_element()).map(|element| T::read(element, field)).collect()
    }

    fn schema() -> Schema {
        json!({ "type": "array", "items": T::schema() })
    }
}

impl<'j, T: JsonType<'j>> JsonType<'j> for Option<T> {
    fn read(value: Value<'j>, field: FieldContext) -> Result<Option<T>, JsonError> {
        T::read(value, field).map(Some)
    }

    fn schema() -> Schema {
        T::schema()
    }
}

/// Sorted by name, so that the same data results in the same rows regardless of its order in the body.
impl<'j, T: JsonType<'j>> JsonType<'j> for BTreeMap<String, T> {
    fn read(value: Value<'j>, field: FieldContext) -> Result<BTreeMap<String, T>, JsonError> {
        // In files, several blocks of HCL with the same name are a list.
        if field.name_matching == NameMatching::DefinitionInFile && value.kind() == Kind::Array {
            return Ok(Vec::<BTreeMap<String, T>>::read(value, field)?.into_iter().flatten().collect());
        }
        let mut members = value.fields().ok_or_else(|| field.type_mismatch::<BTreeMap<String, T>>(value))?;
        let named = std::iter::from_fn(|| members.next_field());
        named.map(|(name, value)| Ok((String::from_utf8_lossy(&name).into_owned(), T::read(value, field)?))).collect()
    }

    fn schema() -> Schema {
        json!({ "type": "object", "additionalProperties": T::schema() })
    }
}

/// Any value. It is not read.
impl JsonType<'_> for () {
    fn read(_: Value<'_>, _: FieldContext) -> Result<(), JsonError> {
        Ok(())
    }

    fn schema() -> Schema {
        json!({})
    }
}
